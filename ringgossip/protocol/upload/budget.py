"""Account the bytes that this node sends against its daily and monthly budgets.

The driver supplies the current day, as days since the epoch. Usage is persisted every 16 MiB, or more often
for a small budget, which bounds what a crash can forget.
"""

from dataclasses import replace
from datetime import date

from ringgossip.config.settings import Budget, Forward
from ringgossip.events import BudgetSpent
from ringgossip.protocol.core import NEVER, BudgetUsed, Effect, Emit, Notice, PersistSpent
from ringgossip.protocol.links.rate_limits import TokenBucket

SPENT = "byte budget spent until"

_WRITE_EVERY = 16 * 2**20
_PARTS = 64  # A crash forgets at most 1/64 of the budget.


class Account:
    """This node's send budget and its usage."""

    def __init__(self, budget: Budget, spent: BudgetUsed) -> None:
        self.budget = budget
        self._spent = spent
        self._day = spent.day
        self._unwritten = 0
        self._is_reported = False

    @property
    def spent(self) -> BudgetUsed:
        """The bytes sent, as of the latest known day."""
        return roll_over(self._spent, self._day)

    def left(self) -> int | None:
        """Return the bytes that may still be sent, or None if there is no limit."""
        return left(self.budget, self._spent, self._day)

    def spent_until(self) -> str:
        """Return a message saying when the budget renews; empty unless it is used up."""
        return spent_until(self.budget, self._spent, self._day)

    def change(self, budget: Budget) -> list[Effect | Notice]:
        """Switch to a new budget."""
        if budget == self.budget:
            return []
        self.budget, self._is_reported = budget, False
        return self.emit_if_spent()

    def day_changed(self, day: int) -> list[Effect | Notice]:
        """Handle the driver's report of the current day."""
        if self._day - 1 <= day <= self._day:
            return []
        if day < self._day:
            # The clock was far ahead and has been corrected. Keep the usage but move the date back, or the
            # budget would not renew until that future day.
            self._spent = replace(self._spent, day=day)
        else:
            self._spent = roll_over(self._spent, day)
            self._is_reported = False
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
        """Charge `amount` sent bytes to the budget."""
        if not self._limited:
            return []
        self._spent = spend(self._spent, amount, self._day)
        self._unwritten += amount
        out: list[Effect | Notice] = []
        is_spent = self.left() == 0
        out += self.emit_if_spent()
        if is_spent or self._unwritten >= min(_WRITE_EVERY, self._smallest // _PARTS):
            self._unwritten = 0
            out.append(PersistSpent(self._spent))
        return out

    def emit_if_spent(self) -> list[Effect | Notice]:
        """Emit `BudgetSpent` once per exhaustion, and again on the first request after a restart."""
        if self._is_reported or self.left() != 0:
            return []
        self._is_reported = True
        month, spent = self.budget.send_bytes_per_month, self.spent
        if month is not None and spent.this_month >= month:
            return [Emit(BudgetSpent("month", spent.this_month))]
        return [Emit(BudgetSpent("day", spent.today))]

    def close(self) -> list[Effect | Notice]:
        """Persist any unwritten usage before shutdown."""
        unwritten, self._unwritten = self._unwritten, 0
        return [PersistSpent(self._spent)] if unwritten else []


# --- the account, day by day -----------------------------------------------------


def roll_over(spent: BudgetUsed, day: int) -> BudgetUsed:
    """Return the usage as of `day`: the counters restart with each new day and month.

    A clock that goes backwards does not restore any budget.
    """
    if day <= spent.day:
        return spent
    return BudgetUsed(day, 0, spent.this_month if _month(day) == _month(spent.day) else 0)


def spend(spent: BudgetUsed, amount: int, day: int) -> BudgetUsed:
    """Return the usage after sending `amount` bytes on `day`."""
    now = roll_over(spent, day)
    return BudgetUsed(now.day, now.today + amount, now.this_month + amount)


def left(budget: Budget, spent: BudgetUsed, day: int) -> int | None:
    """Return the bytes that may still be sent on `day` (at least 0), or None if there is no limit."""
    if budget.send_bytes_per_day is None and budget.send_bytes_per_month is None:
        return None  # Fast path: this runs for every chunk.
    now = roll_over(spent, day)
    limits = (
        (budget.send_bytes_per_day, now.today),
        (budget.send_bytes_per_month, now.this_month),
    )
    return min(max(0, limit - used) for limit, used in limits if limit is not None)


def spent_until(budget: Budget, spent: BudgetUsed, day: int) -> str:
    """Return a message saying when the budget renews; empty unless it is used up."""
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
    # Clamp, so that an out-of-range day number cannot crash the peer.
    return date.fromordinal(min(max(1, day + date(1970, 1, 1).toordinal()), date.max.toordinal()))


def _month(day: int) -> tuple[int, int]:
    at = _date(day)
    return at.year, at.month


# --- traffic relayed between two other peers (`net/routes/relay.py`) ------------------------------


class Forwarding:
    """This node's limits on relayed traffic, and today's usage."""

    def __init__(self, settings: Forward, now: float) -> None:
        self._settings = settings
        self._bucket = TokenBucket(settings.bytes_per_second, now)
        self._day = 0
        self.today = 0  # bytes relayed today; not persisted across restarts

    def change(self, settings: Forward, now: float) -> None:
        """Switch to new limits."""
        self._settings = settings
        self._bucket.set_rate(settings.bytes_per_second, now)

    def day_changed(self, day: int) -> None:
        """Handle the driver's report of the current day."""
        if day != self._day:
            self._day, self.today = day, 0

    def ready(self, now: float) -> float:
        """Return the seconds until more may be relayed; `NEVER` if disabled or today's limit is reached."""
        if not self._settings.enabled or self.today >= self._settings.bytes_per_day:
            return NEVER
        return max(0.0, self._bucket.ready_at(now) - now)

    def passed(self, length: int, now: float) -> None:
        """Charge `length` relayed bytes to the limits."""
        self.today += length
        self._bucket.take(length, now)
