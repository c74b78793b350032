"""Promises about what a disturbance costs: no needless copy, and a lag that returns to what it was.

Both are judged by the disks and the network themselves, and share no code with the rules that they check.
"""

from bisect import bisect_left
from collections.abc import Collection
from math import inf

from ringgossip.content.record import Record
from ringgossip.events import ArtifactCompleted
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Reserve
from ringgossip.simulation.checks.invariants import queries_of, running
from ringgossip.simulation.checks.periodic import domain_of
from ringgossip.simulation.node import Node
from ringgossip.simulation.world import World

_REJOINING = 45.0  # seconds after its return in which a member may still seem absent: the longest redial
_LAST_SECONDS = 15.0  # The versions of the workload's last seconds give the lag after the disturbances.
_LAG_FACTOR, _LAG_SLACK = 2.0, 1.0


class CostChecks:
    """Checks `no_needless_copy` when a download begins, and `lag_recovers` at the end."""

    def __init__(self, world: World, always: Collection[str]) -> None:
        self._world = world
        # For two peers that could not reach each other: when that began, and when it was last seen.
        self._apart: dict[tuple[int, int], tuple[float, float]] = {}
        self._arrivals: dict[tuple[int, str], list[tuple[int, float]]] = {}  # (sequence, time), in order
        self._checked_at = 0.0  # An absence may have begun right after the last check.
        world.checks.watch_event(ArtifactCompleted, self._arrived)
        if "no_needless_copy" in always:
            world.checks.watch(Reserve, lambda node, effect: self._begins(node, effect.record))

    # --- a member that returns in time causes no whole copy ---------------------------------------

    def check(self) -> None:
        """Note which members are absent, as each peer would see it. One that is down learns it later."""
        world = self._world
        for observer in world.nodes:
            for other in world.nodes:
                if not self._can_reach(observer, other):
                    since, last = self._apart.get((observer.index, other.index), (world.now, -inf))
                    is_new = world.now > last + _REJOINING
                    self._apart[observer.index, other.index] = (
                        self._checked_at if is_new else since,
                        world.now,
                    )
        self._checked_at = world.now

    def _can_reach(self, observer: Node, other: Node) -> bool:
        is_up = other.running and not (other.paused or other.is_leaving or observer.paused)
        return is_up and self._world.network.reachable(observer.index, other.index)

    def _absent_for(self, observer: Node, other: Node) -> float | None:
        """Return for how long a member has been absent; None if it is present, and has been for a while."""
        now = self._world.now
        since, last = self._apart.get((observer.index, other.index), (now, -inf))
        if now <= last + _REJOINING:
            return now - since
        return None if self._can_reach(observer, other) else 0.0

    def _begins(self, node: Node, record: Record) -> None:
        world = self._world
        if node.core is None or node.disk.newest(record.key) or not node.core.query.is_backup_copy(record):
            return
        author = world.checks.node_named(record.origin)
        if world.specs[author.index].ephemeral:
            return  # Its urgent copies wait for no holder.
        rules = world.specs[node.index].rules
        due = 1 if KINDS[record.kind].live else record.sequence
        present, expected = [], []
        for holder in (other for other in world.nodes if other.disk.holds(record.key, due)):
            seconds = self._absent_for(node, holder)
            is_lasting = not world.specs[holder.index].ephemeral and holder.index not in world.gone
            if seconds is None:
                present.append(holder)
            elif is_lasting and seconds < rules.repair_after_seconds and holder is not author:
                expected.append(holder)
        disks = len({domain_of(world, holder) for holder in present})
        is_safe = disks >= (2 if len(expected) == 1 else 3)
        copies = {domain_of(world, holder) for holder in (*present, *expected)} - {domain_of(world, author)}
        if expected and is_safe and len(copies) >= rules.copies_of(record.kind):
            names = ", ".join(holder.name for holder in expected)
            text = f"copies {record.key.text}, although {disks} disks have it and {names} may yet return"
            world.checks.fail("no_needless_copy", node, text)

    # --- after a disturbance the lag returns to what it was ---------------------------------------

    def _arrived(self, node: Node, event: ArtifactCompleted) -> None:
        self._arrivals.setdefault((node.index, event.artifact), []).append((event.sequence, self._world.now))

    def lag_problems(self, world: World) -> list[str]:
        """Compare the lag of the last games with that before the first fault."""
        lags = self._lags()
        first_fault = min((span.begin for span in world.faults.log), default=inf)
        last_game = max((published_at for published_at, _ in lags), default=0.0)
        before = [lag for published_at, lag in lags if published_at + lag < first_fault]
        after = [lag for published_at, lag in lags if published_at >= last_game - _LAST_SECONDS]
        if not before:
            return ["lag_recovers: no update of games arrived before the first fault"]
        if _ninth_decile(after) <= _LAG_FACTOR * _ninth_decile(before) + _LAG_SLACK:
            return []
        return [
            f"lag_recovers: the lag was {_ninth_decile(before):.1f} s, and is {_ninth_decile(after):.1f} s"
        ]

    def _lags(self) -> list[tuple[float, float]]:
        """Return when each update of games was published, and how long it took to a node that wants it."""
        lags = []
        queries = queries_of(running(self._world))
        first_times: dict[Record, float] = {}  # A scan after a restart finds the same version again.
        for publication in self._world.publications.values():
            record = publication.record
            if record is not None and record.sequence > 1 and KINDS[record.kind].has_games:
                first_times.setdefault(record, publication.asked_at)
        for record, published_at in first_times.items():
            for node, query in queries.items():
                if node.name != record.origin and not query.is_backup_copy(record):
                    arrivals = self._arrivals.get((node.index, record.key.text), [])
                    later = arrivals[bisect_left(arrivals, (record.sequence, -inf)) :]
                    lags.append((published_at, (later[0][1] if later else inf) - published_at))
        return lags


def _ninth_decile(values: list[float]) -> float:
    return sorted(values)[len(values) * 9 // 10]
