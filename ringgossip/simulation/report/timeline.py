"""Collect a run's report data as plain values that can be saved and sent between processes.

Most of it comes from the events that peers emitted. The runner samples uplink traffic between calls to
`World.run`, because a sampling event in the queue would change the run.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ringgossip import events
from ringgossip.simulation.faults import fault_text
from ringgossip.simulation.world import World

BUSY = 10_000.0  # bytes per second above which a link counts as busy

_MEMBERSHIP = {
    events.PeerJoined: "joined",
    events.PeerSuspected: "suspected",
    events.PeerRecovered: "recovered",
    events.PeerRestarted: "restarted",
    events.PeerLost: "lost",
    events.PeerLeft: "left",
}


@dataclass(frozen=True, slots=True)
class Published:
    """One publication, and when each peer first had a copy of it or of a later version."""

    artifact: str
    sequence: int
    size: int
    by: str
    at: float
    copies: tuple[tuple[float, str], ...]  # (time, peer), in order of time


@dataclass(frozen=True, slots=True)
class Seen:
    """A membership change (`what`) of the member `about`, as observed by the peer `by`.

    The member joined, was suspected, recovered, restarted, was lost or left.
    """

    at: float
    by: str
    about: str
    what: str
    false: bool  # a false alarm: the member was running and reachable


@dataclass(frozen=True, slots=True)
class FaultBar:
    """A fault's description and time span."""

    text: str
    begin: float
    end: float


@dataclass(frozen=True, slots=True)
class Timeline:
    """The report data of one run.

    Each traffic sample has three totals per peer: chunk bytes sent (`sent`), chunk bytes received (`got`),
    and all bytes sent (`left`).
    """

    seconds: float
    faults_stop_at: float
    peers: tuple[str, ...]
    uplinks: tuple[float | None, ...]  # bytes per second; None: no limit
    downlinks: tuple[float | None, ...]
    publications: tuple[Published, ...]
    seen: tuple[Seen, ...]
    faults: tuple[FaultBar, ...]
    sample_times: tuple[float, ...]
    sent: tuple[tuple[int, ...], ...]
    got: tuple[tuple[int, ...], ...]
    left: tuple[tuple[float, ...], ...]

    def copy_seconds(self) -> list[float]:
        """Return how long each copy took, from publication to completion, shortest first."""
        return sorted(at - one.at for one in self.publications for at, _ in one.copies)


@dataclass(frozen=True, slots=True)
class RunReport:
    """One run as the report shows it: the object that `simulate --json` prints, and its timeline."""

    result: Mapping[str, Any]
    timeline: Timeline
    command: str
    about: str = ""
    flows: Mapping[tuple[int, int], int] = field(default_factory=dict)  # chunk bytes from one peer to another
    alone: str = ""  # the command that runs only this seed


class _Counted:
    """Accumulates one counter per peer across restarts, which reset it to 0."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._total = Counter[int]()
        self._last = Counter[int]()

    def read(self, world: World) -> tuple[int, ...]:
        for index, node in enumerate(world.nodes):
            value = node.core.counters.get(self._name, 0) if node.core else 0
            self._total[index] += value if value < self._last[index] else value - self._last[index]
            self._last[index] = value
        return tuple(self._total.values())


class Samples:
    """Periodic samples of each peer's traffic counters."""

    def __init__(self) -> None:
        self.times: list[float] = []
        self.sent: list[tuple[int, ...]] = []
        self.got: list[tuple[int, ...]] = []
        self.left: list[tuple[float, ...]] = []
        self._sent = _Counted("chunk_bytes_sent")
        self._got = _Counted("chunk_bytes_received")

    def take(self, world: World) -> None:
        """Read the counters now."""
        self.times.append(world.now)
        self.left.append(tuple(world.carrier.sent(index) for index in range(len(world.nodes))))
        self.sent.append(self._sent.read(world))
        self.got.append(self._got.read(world))


def collect(
    world: World,
    samples: Samples,
    faults_stop_at: float,
    false_alarms: Collection[tuple[float, int, str]] = (),  # Each is (time, observer, member).
) -> Timeline:
    """Extract the timeline from a finished world."""
    copies: dict[str, list[tuple[float, str, int]]] = {}
    seen: list[Seen] = []
    for node in world.nodes:
        for at, event in node.events:
            what = _MEMBERSHIP.get(type(event))
            if what is not None:
                about: str = getattr(event, "name")  # noqa: B009 - every one of these events has a name
                false = what in ("suspected", "lost") and (at, node.index, about) in false_alarms
                seen.append(Seen(at, node.name, about, what, false))
            elif isinstance(event, events.ArtifactCompleted):
                copies.setdefault(event.artifact, []).append((at, node.name, event.sequence))
    publications = [
        Published(
            one.key.text,
            one.record.sequence,
            one.record.size,
            world.nodes[one.peer].name,
            one.asked_at,
            _first_copies(copies.get(one.key.text, ()), one.record.sequence, world.nodes[one.peer].name),
        )
        for one in world.publications.values()
        if one.record is not None
    ]
    names = [node.name for node in world.nodes]
    return Timeline(
        seconds=world.now,
        faults_stop_at=faults_stop_at,
        peers=tuple(node.name for node in world.nodes),
        uplinks=tuple(spec.up for spec in world.specs),
        downlinks=tuple(spec.down for spec in world.specs),
        publications=tuple(publications),
        seen=tuple(sorted(seen, key=lambda one: (one.at, one.by, one.about))),
        faults=tuple(
            FaultBar(
                fault_text(span.fault, names)[:120], span.begin, world.now if span.end is None else span.end
            )
            for span in world.faults.log
        ),
        sample_times=tuple(samples.times),
        sent=tuple(samples.sent),
        got=tuple(samples.got),
        left=tuple(samples.left),
    )


def _first_copies(
    copies: Sequence[tuple[float, str, int]], sequence: int, origin: str
) -> tuple[tuple[float, str], ...]:
    """Return when each peer other than the origin first had this version or a later one."""
    first: dict[str, float] = {}
    for at, name, has in sorted(copies):
        if has >= sequence and name != origin:
            first.setdefault(name, at)
    return tuple((at, name) for name, at in first.items())


@dataclass(frozen=True, slots=True)
class Use:
    """Traffic on one uplink or downlink: total bytes, mean rate while busy, peak rate and limit."""

    peer: str
    total: float
    mean: float
    highest: float
    limit: float | None
    course: tuple[float, ...]  # The rate over time: bytes per second in each equal interval of the run.


def uses(timeline: Timeline, down: bool = False, steps: int = 96) -> list[Use]:
    """Return the traffic on every uplink, or with `down` the chunk traffic on every downlink."""
    return [_use(timeline, down, index, steps) for index in range(len(timeline.peers))]


def _use(timeline: Timeline, down: bool, index: int, steps: int) -> Use:
    moved_until = timeline.got if down else timeline.left
    limits = timeline.downlinks if down else timeline.uplinks
    times, width = timeline.sample_times, timeline.seconds / steps
    course = [0.0] * steps
    highest = busy = moved = 0.0
    for number in range(1, len(times)):
        begin, end = times[number - 1], times[number]
        amount = moved_until[number][index] - moved_until[number - 1][index]
        if end <= begin or amount <= 0:
            continue
        rate = amount / (end - begin)
        highest = max(highest, rate)
        # Probe traffic alone does not count as busy.
        if rate > BUSY:
            busy, moved = busy + end - begin, moved + amount
        first, last = int(begin / width), min(steps - 1, int(end / width))
        for step in range(first, last + 1):
            shared = min(end, (step + 1) * width) - max(begin, step * width)
            course[step] += rate * max(0.0, shared) / width
    total = moved_until[-1][index] if moved_until else 0.0
    mean = moved / busy if busy else 0.0
    return Use(timeline.peers[index], total, mean, highest, limits[index], tuple(course))
