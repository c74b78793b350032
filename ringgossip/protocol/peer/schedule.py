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

    MEMBERSHIP = 0  # the failure detector, whose deadline is never cached
    TRANSFERS = 1  # the state machines that chunk traffic affects
    ALL = 2


MEMBERSHIP, TRANSFERS, ALL = Scope
NOTHING_CACHED = MEMBERSHIP  # the scope of an input that moves no cached deadline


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
        """Take the state machines that have timers.

        `timed` has all but `membership`, in wake order. `of_transfers` are those among them that belong to
        the scope `TRANSFERS`. `extra` returns one more deadline, whose work the caller does itself.
        """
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
        if scope is NOTHING_CACHED:
            return
        self._due = None
        if scope is ALL:
            self._others_due = None
            self._tasks.changed = True

    def next_wakeup(self) -> float:
        """Return the earliest deadline."""
        membership_due = self._membership.next_wakeup()
        due = self._due
        if due is None:
            due = self._refresh()
        if self._tasks.running:
            due = min(due, self._tasks.next_wakeup())
        if membership_due < due:
            return membership_due
        return due

    def to_wake(self, now: float) -> tuple[Iterator[Machine], Scope]:
        """Return the state machines that are due, in wake order, and the scope that they are taken from.

        Each deadline is read only when its turn comes, because waking an earlier machine may move it.
        """
        due = self._due
        if due is None:
            due = self._refresh()
        scope = ALL
        if self._membership.next_wakeup() <= now:
            if now < due:
                scope = MEMBERSHIP  # Nothing else is due.
        elif self._others_due is not None and now < self._others_due:
            scope = TRANSFERS  # Only these can be due.
        due_machines = (machine for machine in self._machines[scope] if machine.next_wakeup() <= now)
        return due_machines, scope

    def _refresh(self) -> float:
        """Fill the cache, and return the earliest deadline outside `MEMBERSHIP`."""
        if self._others_due is None:
            self._others_due = min([next_wakeup() for next_wakeup in self._other_deadlines])
        earliest = self._others_due
        for next_wakeup in self._transfer_deadlines:
            deadline = next_wakeup()
            if deadline < earliest:
                earliest = deadline
        self._due = earliest
        return earliest
