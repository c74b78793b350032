"""Check that the games which `keep:` has evicted keep their copies, also those that a clean-up has deleted.

Three trainers have a database, and its player deletes the oldest games. Those are now only in an earlier
state on the trainers. `keep:` evicts that state from one trainer, which relies on the other two, its keepers.
If they are lost one after another, repair must replace the first before the second goes.

The other checks ignore deleted games: without `keep:`, the nodes that had them keep them, and no more is
promised.
"""

from collections.abc import Iterator
from typing import Final

from ringgossip.content.record import Record
from ringgossip.simulation.oracle.ledger import Machine
from ringgossip.simulation.oracle.safety import BUCKET, Oracle, Violation, label

# Seconds without a fault, beyond `repair_after_seconds`, in which a lost holder is noticed and replaced.
_REPAIR_SECONDS: Final = 60.0


class Keepers:
    """Follows the copies of evicted games."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self._ledger = oracle.ledger
        self._evicted: set[int] = set()
        self._short_since: dict[int, float] = {}  # by game
        self._overdue: dict[int, Record] = {}  # games that repair has had the time to copy -> their version

    def evicted(self, name: str, record: Record) -> None:
        """Note that the machine `name` has evicted its copy of a version."""
        here = self._oracle.machines[name]
        if record.kind in here.keeps and record.origin != name:
            self._evicted |= self._games_in(record) - self._games_on(here)

    def check(self) -> None:
        """Raise `Violation` if games are gone that repair should have saved. Call this periodically."""
        if not self._evicted:
            return
        machines, now = self._oracle.machines.values(), self._ledger.now
        existing = {game for machine in machines for game in self._games_on(machine)}
        for game, record in self._overdue.items():
            if game not in existing and not self._ledger.may_be_ended(record):
                raise Violation("nothing_lost", "evicted games went with their last keeper", label(record))
        short = self._short_of_copies()
        self._short_since = {game: self._short_since.get(game, now) for game in short}
        allowed = _REPAIR_SECONDS + max((machine.repair_after for machine in machines), default=0.0)
        self._overdue = {
            game: record
            for game, record in short.items()
            if now > max(self._short_since[game], self._oracle.disturbed_at) + allowed
        }

    def violations(self) -> Iterator[Violation]:
        """Yield the versions whose games lack copies, if the cluster has come to rest."""
        for record in dict.fromkeys(self._short_of_copies().values()):
            yield Violation("epochs_kept", "evicted games have too few copies", label(record))

    def _short_of_copies(self) -> dict[int, Record]:
        """Return the evicted games for which repair has a source and a receiver, each with that source."""
        running = [machine for machine in self._oracle.machines.values() if machine.running]
        if not any("games" in machine.keeps for machine in running):
            return {}
        stores = [*running, *filter(None, [self._oracle.machines.get(BUCKET)])]
        stored = [self._games_on(machine) for machine in stores]
        receivers = [machine.name for machine in running if self._can_receive(machine)]
        short: dict[int, Record] = {}
        for holder in running:
            for record in holder.held:
                owed = self._owed(record)
                wanted = min(holder.copies, sum(name != record.origin for name in receivers))
                short |= {game: record for game in owed if sum(game in games for games in stored) < wanted}
        return short

    def _can_receive(self, machine: Machine) -> bool:
        has_room = not machine.is_short_of_room and machine.name not in self._oracle.leaving
        return machine.lasting and "games" in machine.reads and has_room

    def _owed(self, record: Record) -> list[int]:
        """Return the evicted games of a version that need copies.

        A simulated author signs no count of deleted games. So holders learn of a clean-up only if a later
        version has fewer games.
        """
        ledger, games = self._ledger, self._games_in(record)
        owed = games & self._evicted
        if not owed or ledger.may_be_ended(record):
            return []
        if not any(len(self._games_in(later)) < len(games) for later in ledger.since(record)):
            owed -= ledger.deleted_games
        return sorted(owed)

    def _games_in(self, record: Record) -> frozenset[int]:
        return self._ledger.games.get(record.root, frozenset())

    def _games_on(self, machine: Machine) -> set[int]:
        return {game for record in machine.held for game in self._games_in(record)}
