"""Record a run, compute its measures, and summarise its final state.

Recording does not affect the run: it draws no random numbers and queues no events. The additional data for
HTML reports is collected by `report.timeline`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil, fsum
from typing import Any

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import ArtifactCompleted, Event, TransferStarted
from ringgossip.protocol.core import AcceptBody, DiscardBody, Emit, Persist, Published
from ringgossip.simulation.checks.invariants import queries_of, running
from ringgossip.simulation.checks.periodic import MemberChecks, domain_of, may_hold
from ringgossip.simulation.node import Node
from ringgossip.simulation.specs import Publication
from ringgossip.simulation.stories.workload import Requests
from ringgossip.simulation.world import World

# A distribution time is compared with its lower bound only if that is at least this many seconds.
_MIN_BOUND = 0.5


@dataclass(frozen=True, slots=True)
class Copy:
    """The time at which a peer (the origin included) got a complete copy, or learned of a record."""

    at: float
    peer: int
    artifact: str
    sequence: int
    size: int


@dataclass(slots=True)
class History:
    """The recorded history of a run. `flows` holds the total chunk bytes per (sender, receiver)."""

    copies: list[Copy] = field(default_factory=list)
    records: list[Copy] = field(default_factory=list)  # when each peer learned of each record
    flows: dict[tuple[int, int], int] = field(default_factory=dict)
    # (peer, content root) -> bytes received, counting each chunk once.
    parts: dict[tuple[int, bytes], int] = field(default_factory=dict)
    between_zones: int = 0  # chunk bytes, including those that the receiver discarded
    seen: dict[str, int] = field(default_factory=dict)  # counts of events, faults and `SEEN` conditions


class Recorder:
    """Records the history of a world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._index = {node.certificate.peer_id: node.index for node in world.nodes}
        self._received: dict[tuple[int, bytes], int] = {}  # (peer, root) -> bitmap of received chunks
        self.history = History()
        world.checks.watch(Persist, self._persists)
        world.checks.watch(Emit, self._on_event)
        world.checks.watch(AcceptBody, self._accepted)
        world.checks.watch(DiscardBody, self._arrived)
        world.checks.watch(Published, self._published)

    def _count(self, what: str) -> None:
        self.history.seen[what] = self.history.seen.get(what, 0) + 1

    def _persists(self, node: Node, effect: Persist) -> None:
        record, now = effect.record, self._world.now
        self.history.records.append(Copy(now, node.index, record.key.text, record.sequence, record.size))

    def _on_event(self, node: Node, effect: Emit) -> None:
        event: Event = effect.event
        self._count(type(event).__name__)
        if isinstance(event, ArtifactCompleted):
            copy = Copy(self._world.now, node.index, event.artifact, event.sequence, event.size)
            self.history.copies.append(copy)
        elif isinstance(event, TransferStarted) and self._resumes(node, event):
            self._count("resumed_transfer")

    def _resumes(self, node: Node, event: TransferStarted) -> bool:
        key = ArtifactKey.of_text(event.artifact)
        for partial in node.disk.partials.values():
            record = partial.record
            if (record.key, record.sequence) == (key, event.sequence):
                return partial.synced.bit_count() > 0
        return False

    def _arrived(self, node: Node, effect: AcceptBody | DiscardBody) -> None:
        specs, source = self._world.specs, self._index.get(effect.peer, node.index)
        here, there = specs[node.index].zone, specs[source].zone
        if here and there and here != there:
            self.history.between_zones += effect.length

    def _accepted(self, node: Node, effect: AcceptBody) -> None:
        self._arrived(node, effect)
        source = self._index.get(effect.peer)
        if source is None:
            return
        flows, flow = self.history.flows, (source, node.index)
        flows[flow] = flows.get(flow, 0) + effect.length
        for chunk in effect.split():
            part, bit = (node.index, chunk.root), 1 << chunk.index
            came = self._received.get(part, 0)
            if not came & bit:
                self._received[part] = came | bit
                self.history.parts[part] = self.history.parts.get(part, 0) + chunk.length
        core = node.core
        pulled = core.query.available_chunks(effect.root) if core is not None else None
        if pulled is not None and pulled[0].origin != self._world.nodes[source].name:
            self._count("copied_from_third")

    def _published(self, node: Node, effect: Published) -> None:
        record = effect.record
        copy = Copy(self._world.now, node.index, record.key.text, record.sequence, record.size)
        self.history.copies.append(copy)

    def finish(self) -> History:
        """Return the history of the whole run."""
        world, seen = self._world, self.history.seen
        for span in world.faults.log:
            self._count(span.fault.word)
        for what, counter in (
            ("chunk_refused", "bad_chunks"),
            ("packet_refused", "strangers_refused"),
            ("rule_broken", "protocol_errors"),
        ):
            if world.counter(counter):
                seen[what] = world.counter(counter)
        return self.history


# --- copy times, traffic, and the theoretical lower bound -----------------------------------------


def fluid_bound(
    size: float, source: float | None, ups: Sequence[float | None], downs: Sequence[float | None]
) -> float:
    """Return the minimum time to distribute `size` bytes to all receivers. None is an unlimited rate.

    `source` is the origin's uplink rate; `ups` and `downs` are the receivers' rates.
    Source: Kumar and Ross 2006, "Peer-assisted file distribution: the minimum distribution time".
    """
    if not downs:
        return 0.0
    least = max((size / rate for rate in (source, *downs) if rate is not None), default=0.0)
    if source is not None and all(up is not None for up in ups):
        together = source + fsum(up for up in ups if up is not None)
        least = max(least, len(downs) * size / together)
    return least


def percentile(values: Sequence[float], share: float) -> float:
    """Return the `share` quantile of sorted `values` (nearest rank)."""
    return values[rank(len(values), share)]


def rank(count: int, share: float) -> int:
    """Return the 0-based index of the `share` quantile among `count` sorted values."""
    return max(0, ceil(round(share * count, 9)) - 1)


def copy_times(world: World, copies: Iterable[Copy]) -> dict[int, list[tuple[int, float]]]:
    """Return, per publication ticket, (peer, seconds until it had this version or a later one).

    Pass `History.records` as `copies` to time the record instead of the data. For a machine that arrived
    after the publication, the time counts from its arrival.
    """
    found: dict[int, list[tuple[int, float]]] = {}
    by_artifact: dict[str, list[tuple[float, int, int]]] = {}
    for copy in copies:
        by_artifact.setdefault(copy.artifact, []).append((copy.at, copy.peer, copy.sequence))
    for ticket, publication in world.publications.items():
        if publication.record is None:
            continue
        first: dict[int, float] = {}
        for at, peer, sequence in by_artifact.get(publication.key.text, ()):
            if sequence >= publication.record.sequence and peer != publication.peer:
                came = max((start for start, _ in world.specs[peer].there if start <= at), default=0.0)
                first.setdefault(peer, at - max(publication.asked_at, came))
        found[ticket] = list(first.items())
    return found


def _record_seconds(world: World, history: History) -> dict[str, float]:
    """Return the seconds until half, 99 % and all members knew a record; omit levels never reached."""
    there = {node.index for node in world.nodes if node.running and not node.stranger}
    known, wanted = [], 0
    for ticket, heard in copy_times(world, history.records).items():
        wanted += len(there - {world.publications[ticket].peer})
        known += [seconds for peer, seconds in heard if peer in there]
    known.sort()
    shares = (("half", 0.5), ("99", 0.99), ("all", 1.0))
    indices = {f"record_seconds_{name}": rank(wanted, share) for name, share in shares if wanted}
    return {name: known[index] for name, index in indices.items() if index < len(known)}


def measure(
    world: World, history: History, members: MemberChecks, requests: Requests, took: dict[str, float]
) -> dict[str, float]:
    """Return the measures in `story.MEASURES` that apply to this run."""
    times = copy_times(world, history.copies)
    seconds = sorted(taken for copies in times.values() for _, taken in copies)
    chunk_bytes = sum(history.flows.values())
    roots = {(each.key.text, each.sequence): each.root for each in _records(world)}
    whole = {(copy.peer, roots.get((copy.artifact, copy.sequence))) for copy in history.copies}
    useful = sum(size for part, size in history.parts.items() if part in whole)
    packets, ran = sum(world.network.packets_sent), fsum(node.seconds_run for node in world.nodes)
    found: dict[str, float] = {
        "events": world.kernel.events,
        "virtual_seconds": world.now,
        "chunk_bytes": chunk_bytes,
        "useful_bytes": useful,
        "datagram_bytes": sum(world.network.bytes_sent),
        "datagrams_per_peer_second": packets / ran if ran else 0.0,
        "message_bytes": world.links.message_bytes,
        "suspicions": members.suspicions,
        "false_suspicions": members.false_suspicions,
        "false_deaths": members.false_deaths,
        "deaths_across_walls": members.deaths_across_walls,
        "copies": len(seconds),
        "copies_lost_with_machines": _lost_with_machines(world),
        **requests.measures(times),
        **_record_seconds(world, history),
    }
    if "L1" in took and "L2" in took:
        found["settle_seconds"] = max(took["L1"], took["L2"])
    if any(spec.zone for spec in world.specs):
        found["bytes_between_zones"] = history.between_zones
    if useful:
        found["overhead"] = max(0.0, chunk_bytes / useful - 1.0)
    # Copies that never arrived count as infinitely slow, so the median may exist but not the 90th percentile.
    wanted = len(seconds) + _still_wanted(world, times) if seconds else 0
    for name, share in (("median", 0.5), ("90", 0.9), ("last", 1.0)):
        if wanted and (index := rank(wanted, share)) < len(seconds):
            found[f"copy_seconds_{name}"] = seconds[index]
    measured = (_ratio(world, world.publications[ticket], copies) for ticket, copies in times.items())
    if ratios := [ratio for ratio in measured if ratio is not None]:
        found["bound_ratio"] = max(ratios)
    return {name: round(value, 6) for name, value in found.items()}


def _records(world: World) -> Iterator[Record]:
    return (each.record for each in world.publications.values() if each.record is not None)


def _newest(world: World) -> dict[ArtifactKey, Record]:
    """Return the newest version of each artifact, in the order of their first publications."""
    newest: dict[ArtifactKey, Record] = {}
    for record in _records(world):
        if record.key not in newest or newest[record.key].sequence < record.sequence:
            newest[record.key] = record
    return newest


def _still_wanted(world: World, times: Mapping[int, Sequence[tuple[int, float]]]) -> int:
    """Return the number of wanted copies that never arrived, not even as a later version."""
    newest = {record.key: record for record in sorted(_records(world), key=lambda record: record.sequence)}
    lacking: dict[ArtifactKey, list[int]] = {}
    for key, record in newest.items():
        lacking[key] = [
            node.index
            for node, query in queries_of(running(world)).items()
            if not query.is_unlisted(key) and node.name != record.origin
            if not node.disk.holds(key, record.sequence) and query.our_verdict(record)
        ]
    return sum(
        len(set(lacking[publication.key]) - {peer for peer, _ in times.get(ticket, ())})
        for ticket, publication in world.publications.items()
        if publication.record is not None
    )


def _ratio(world: World, publication: Publication, copies: list[tuple[int, float]]) -> float | None:
    earlier = (each for each in world.publications.values() if each.asked_at < publication.asked_at)
    if not copies or any(
        each.key == publication.key or each.manifest.root == publication.manifest.root for each in earlier
    ):
        return None  # Chunks of an earlier publication can be reused, so the lower bound does not apply.
    specs = world.specs
    bound = fluid_bound(
        publication.manifest.size,
        specs[publication.peer].up,
        [specs[peer].up for peer, _ in copies],
        [specs[peer].down for peer, _ in copies],
    )
    # For small files the ratio would only measure gossip latency.
    return max(taken for _, taken in copies) / bound if bound >= _MIN_BOUND else None


def _lost_with_machines(world: World) -> int:
    """Return how many artifacts lost their newest version with the machines that held it."""
    newest = _newest(world)
    there = [node for node in world.nodes if node.index not in world.gone]
    return sum(
        not any(node.disk.holds(record.key, record.sequence) for node in there)
        for record in _records(world)
        if record.sequence == newest[record.key].sequence
        if not any(node.core is not None and node.core.query.is_unlisted(record.key) for node in there)
    )


# --- final state: dead nodes, lost artifacts, missing copies --------------------------------------
# This answers "what happens to my cluster if ...?". Promises report that something broke; the outcome names
# the affected nodes and artifacts.


@dataclass(frozen=True, slots=True)
class Outcome:
    """The final state of a run. `lost` and `short` map an artifact to an explanation."""

    gone: tuple[str, ...]  # members that are not running
    lost: dict[str, str]  # Artifacts whose newest version is on no running member.
    short: dict[str, str]  # Artifacts with fewer copies than their target.
    whole: int  # number of artifacts at their target
    full: tuple[str, ...] = ()  # members that refuse artifacts because their disk is too full
    slowest: str = ""  # A description of the copy that took longest to arrive.

    def as_dict(self) -> dict[str, Any]:
        """Return the outcome as JSON-compatible data."""
        said: dict[str, Any] = {"gone": list(self.gone), "lost": self.lost, "short": self.short}
        return said | {"whole": self.whole, "full": list(self.full), "slowest": self.slowest}


def outcome(world: World, history: History) -> Outcome:
    """Return the final state of the newest version of every published artifact."""
    members = {node.name: node for node in world.nodes if not node.stranger}
    there = [node for node in members.values() if node.running]
    newest = {key.text: record for key, record in _newest(world).items() if record.origin in members}
    lost: dict[str, str] = {}
    short: dict[str, str] = {}
    ended = {
        record.key.text
        for query in queries_of(there).values()
        for record in query.with_archived()
        if record.withdrawn or query.unlisted(record) == "expired"
    }
    for name, record in newest.items():
        if name in ended:
            continue
        holders = [node for node in there if node.disk.holds(record.key, record.sequence)]
        if not holders:
            lost[name] = _lost(there, record)
            continue
        wanted, have = _copies(world, there, members[record.origin], record, holders)
        if have < wanted:
            names = _some([node.name for node in holders])
            short[name] = f"version {record.sequence} has {have} of {wanted} copies; it is at {names}"
    gone = tuple(node.name for node in members.values() if not node.running)
    whole = len(newest) - len(lost) - len(short) - len(ended & set(newest))
    full = tuple(
        node.name
        for node, query in queries_of(there).items()
        if any(getattr(query.our_verdict(record), "code", "") == "disk" for record in newest.values())
    )
    return Outcome(gone, lost, short, whole, full, _slowest(world, history))


def _slowest(world: World, history: History) -> str:
    took = [
        (seconds, ticket, peer)
        for ticket, copies in copy_times(world, history.copies).items()
        for peer, seconds in copies
    ]
    if not took:
        return ""
    seconds, ticket, peer = max(took)
    publication = world.publications[ticket]
    name, at = publication.key.text, publication.asked_at
    return f"{name}, published at {at:.0f} s, reached {world.nodes[peer].name} after {seconds:.1f} s"


def _lost(there: list[Node], record: Record) -> str:
    older = [number for node in there for key, number in node.disk.holdings if key == record.key]
    text = f"version {record.sequence} of {record.origin} was lost with its holders"
    if older:
        holders = [node.name for node in there if node.disk.holds(record.key, max(older))]
        text += f"; version {max(older)} is at {_some(holders)}"
    return text


def _copies(
    world: World, there: list[Node], origin: Node, record: Record, holders: list[Node]
) -> tuple[int, int]:
    """Return the achievable target and the actual number of copies outside the origin's failure domain.

    A storage group counts as one copy.
    """
    here = domain_of(world, origin)
    may = {domain_of(world, node) for node in there if may_hold(world.specs[node.index], record)} - {here}
    have = {domain_of(world, node) for node in holders} - {here}
    return min(world.specs[origin.index].rules.copies_of(record.kind), len(may | have)), len(have)


def _some(names: list[str]) -> str:
    return ", ".join(names[:4]) + (f" and {len(names) - 4} more" if len(names) > 4 else "")
