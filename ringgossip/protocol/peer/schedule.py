"""The deadlines of one peer: when to wake next, and which state machines are due.

The driver asks for the next wakeup after every input, and asking two dozen state machines each time would
cost more than most inputs do. The earliest deadline is therefore cached in nested scopes, and each input
names the widest scope whose deadlines it may have moved. `tests/simulation/test_waking.py` checks the cache.
"""

from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum

from ringgossip.protocol.core import Machine
from ringgossip.protocol.requests.tasks import Tasks


class Scope(IntEnum):
    """A set of state machines; each scope includes the ones before it."""

    MEMBERSHIP = 0  # never cached, so this is also the scope of inputs that move no deadline
    TRANSFERS = 1  # the state machines that chunk traffic affects
    ALL = 2


MEMBERSHIP, TRANSFERS, ALL = Scope


class Schedule:
    """Finds the earliest deadline of all state machines, and those that are due."""

    def __init__(
        self,
        *,
        membership: Machine,
        timed: Sequence[Machine],
        of_transfers: Sequence[Machine],
        extra: Callable[[], float],
        tasks: Tasks,
    ) -> None:
        """`timed` is in wake order and includes `of_transfers`. `extra` is a deadline of the caller's."""
        self._membership = membership
        self._tasks = tasks
        self._machines = {
            MEMBERSHIP: (membership,),
            TRANSFERS: tuple(of_transfers),
            ALL: (membership, *timed),
        }
        self._transfer_deadlines = tuple(machine.next_wakeup for machine in of_transfers)
        self._other_deadlines = (
            extra,
            *(machine.next_wakeup for machine in timed if machine not in of_transfers),
        )
        self._due: float | None = None  # the earliest deadline outside MEMBERSHIP; None if unknown
        self._others_due: float | None = None  # the same outside TRANSFERS

    def touch(self, scope: Scope) -> None:
        """Note that the deadlines in `scope` may have moved."""
        if scope:
            self._due = None
            if scope is ALL:
                self._others_due = None
                self._tasks.changed = True

    def next_wakeup(self) -> float:
        """Return the earliest deadline."""
        due, rest = self._membership.next_wakeup(), self._due
        if rest is None:
            rest = self._refresh()
        if self._tasks.running:
            rest = min(rest, self._tasks.next_wakeup())
        return due if due < rest else rest

    def to_wake(self, now: float) -> tuple[Iterator[Machine], Scope]:
        """Return the state machines that are due, in wake order, and the scope that they are taken from.

        Each deadline is read only when its turn comes, because waking an earlier machine may move it.
        """
        rest = self._refresh() if self._due is None else self._due
        if self._membership.next_wakeup() <= now:
            scope = MEMBERSHIP if now < rest else ALL
        else:
            scope = TRANSFERS if self._others_due is not None and now < self._others_due else ALL
        return (machine for machine in self._machines[scope] if machine.next_wakeup() <= now), scope

    def _refresh(self) -> float:
        due = self._others_due
        if due is None:
            due = self._others_due = min([deadline() for deadline in self._other_deadlines])
        for deadline in self._transfer_deadlines:
            if (when := deadline()) < due:
                due = when
        self._due = due
        return due
