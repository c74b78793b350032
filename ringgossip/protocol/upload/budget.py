"""Count what leaves this node against its byte budgets for a day and a month.

The day comes from the world, as a number. What has left is written down every
few MiB, of a small budget more often: a crash forgets at most so much.
"""

from dataclasses import replace
from datetime import date

from ringgossip.config.settings import Budget, Forward
from ringgossip.events import BudgetSpent
from ringgossip.protocol.core import NEVER, Effect, Notice, PersistSpent, Spent, Tell
from ringgossip.protocol.rate_limits import TokenBucket

SPENT = "byte budget spent until"

_WRITE_EVERY = 16 * 2**20
_PARTS = 64  # of a budget: no crash forgets more than one


class Account:
    """The budget of this node and what has left of it."""

    def __init__(self, budget: Budget, spent: Spent) -> None:
        self.budget = budget
        self._spent = spent
        self._day = spent.day
        self._unwritten = 0
        self._told = False

    @property
    def spent(self) -> Spent:
        """What has left, as of the last day we know."""
        return roll_over(self._spent, self._day)

    def left(self) -> int | None:
        """Return how many bytes may leave; None: as many as you like."""
        return left(self.budget, self._spent, self._day)

    def spent_until(self) -> str:
        """Say until when nothing more may leave; empty while something may."""
        return spent_until(self.budget, self._spent, self._day)

    def change(self, budget: Budget) -> list[Effect | Notice]:
        """Another budget holds from now on."""
        if budget == self.budget:
            return []
        self.budget, self._told = budget, False
        return self.emit_if_spent()

    def day_changed(self, day: int) -> list[Effect | Notice]:
        """The world says which day it is."""
        if self._day - 1 <= day <= self._day:
            return []
        if day < self._day:
            # It was told a far day once, by a clock that is right now: what has left counts on, but
            # the next day must not be that one.
            self._spent = replace(self._spent, day=day)
        else:
            self._spent = roll_over(self._spent, day)
            self._told = False
        self._day = day
        out: list[Effect | Notice] = [PersistSpent(self._spent)] if self._limited else []
        return out + self.emit_if_spent()

    @property
    def _smallest(self) -> int:
        budgets = (self.budget.send_bytes_per_day, self.budget.send_bytes_per_month)
        return min(budget for budget in budgets if budget is not None)

    @property
    def _limited(self) -> bool:
        return self.left() is not None

    def take(self, amount: int) -> list[Effect | Notice]:
        """So many bytes leave."""
        if not self._limited:
            return []
        self._spent = spend(self._spent, amount, self._day)
        self._unwritten += amount
        out: list[Effect | Notice] = []
        over = self.left() == 0
        out += self.emit_if_spent()
        if over or self._unwritten >= min(_WRITE_EVERY, self._smallest // _PARTS):
            self._unwritten = 0
            out.append(PersistSpent(self._spent))
        return out

    def emit_if_spent(self) -> list[Effect | Notice]:
        """Tell that nothing may leave any more: once, and again when somebody asks after a restart."""
        if self._told or self.left() != 0:
            return []
        self._told = True
        month, spent = self.budget.send_bytes_per_month, self.spent
        if month is not None and spent.this_month >= month:
            return [Tell(BudgetSpent("month", spent.this_month))]
        return [Tell(BudgetSpent("day", spent.today))]

    def close(self) -> list[Effect | Notice]:
        """We are about to stop."""
        unwritten, self._unwritten = self._unwritten, 0
        return [PersistSpent(self._spent)] if unwritten else []


# --- the account, day by day -----------------------------------------------------


def roll_over(spent: Spent, day: int) -> Spent:
    """Return the account as it stands on `day`: a new day starts at 0, so does a new month.

    A clock that goes back gives nothing back: the account stays on its day.
    """
    if day <= spent.day:
        return spent
    return Spent(day, 0, spent.this_month if _month(day) == _month(spent.day) else 0)


def spend(spent: Spent, amount: int, day: int) -> Spent:
    """Return the account after `amount` bytes left on `day`."""
    now = roll_over(spent, day)
    return Spent(now.day, now.today + amount, now.this_month + amount)


def left(budget: Budget, spent: Spent, day: int) -> int | None:
    """Return how many bytes may still leave on `day`, 0 or more; None: as many as you like."""
    if budget.send_bytes_per_day is None and budget.send_bytes_per_month is None:
        return None  # asked for every chunk
    now = roll_over(spent, day)
    limits = (
        (budget.send_bytes_per_day, now.today),
        (budget.send_bytes_per_month, now.this_month),
    )
    return min(max(0, limit - used) for limit, used in limits if limit is not None)


def spent_until(budget: Budget, spent: Spent, day: int) -> str:
    """Say until when nothing more may leave; empty while something may."""
    if left(budget, spent, day) != 0:
        return ""
    now = roll_over(spent, day)
    month = budget.send_bytes_per_month
    nights = 1
    if month is not None and now.this_month >= month:
        while _month(now.day + nights) == _month(now.day) and nights < 31:
            nights += 1
    return f"{SPENT} {_date(now.day + nights)} 00:00 UTC"


def _date(day: int) -> date:
    # A stored or wild day number beyond the calendar must not stop the peer.
    return date.fromordinal(min(max(1, day + date(1970, 1, 1).toordinal()), date.max.toordinal()))


def _month(day: int) -> tuple[int, int]:
    at = _date(day)
    return at.year, at.month


# --- what we pass on between two others (`net/routes/relay.py`) ----------------------------------------


class Forwarding:
    """The bound of one node, and what has passed today."""

    def __init__(self, settings: Forward, now: float) -> None:
        self._settings = settings
        self._bucket = TokenBucket(settings.bytes_per_second, now)
        self._day = 0
        self.today = 0  # bytes; a restart forgets them

    def change(self, settings: Forward, now: float) -> None:
        """Another bound holds from now on."""
        self._settings = settings
        self._bucket.set_rate(settings.bytes_per_second, now)

    def day_changed(self, day: int) -> None:
        """The world says which day it is."""
        if day != self._day:
            self._day, self.today = day, 0

    def ready(self, now: float) -> float:
        """Return in how many seconds more may pass; `NEVER`: not today."""
        if not self._settings.enabled or self.today >= self._settings.bytes_per_day:
            return NEVER
        return max(0.0, self._bucket.ready_at(now) - now)

    def passed(self, length: int, now: float) -> None:
        """So many bytes were passed on."""
        self.today += length
        self._bucket.take(length, now)

    @property
    def settings(self) -> Forward:
        """The bound."""
        return self._settings
