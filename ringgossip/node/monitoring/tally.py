"""Count a peer's events, for its health check and its metrics.

Everything is answered from memory, so monitoring a fully loaded peer never waits for the disk.
"""

from collections import Counter, deque
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field

from ringgossip import events
from ringgossip._base.bounded import put_newest
from ringgossip.protocol.replicas.redundancy.lost_versions import FORGET_EPHEMERAL
from ringgossip.protocol.status.explaining import Stall

RECEIVED = "receive"
SENT = "send"
# Label values come from other nodes, so cap the series per metric. This is sized for about 1000 nodes.
_MAX_LABELS = 4096
_MAX_TRANSFERS = 10_000
_RECENT = 50  # Health considers only this many recent outcomes, so that old failures age out.
# Seconds. If a snapshot is not reported as deferred again within this time, assume that it succeeded.
_DEFERRED = 60.0
# Upper bounds of the `sync_duration_seconds` histogram buckets.
BUCKETS = (0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0, 1000.0, 3000.0)


@dataclass(frozen=True, slots=True)
class TimedProblem:
    """A problem's description, and when it was reported (monotonic time)."""

    text: str
    at: float


@dataclass(slots=True)
class Durations:
    """A histogram of durations: a non-cumulative count for each of `BUCKETS` plus overflow, and the sum."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(BUCKETS) + 1))
    total: float = 0.0

    def add(self, seconds: float) -> None:
        """Record one duration."""
        bucket = next((index for index, bound in enumerate(BUCKETS) if seconds <= bound), len(BUCKETS))
        self.counts[bucket] += 1
        self.total += seconds


Labels = tuple[str, str, str]  # data type, peer, direction


class Tally:
    """Aggregates the events passed to `hear`. `clock` returns monotonic seconds."""

    def __init__(
        self, clock: Callable[[], float], stall_cause: Callable[[str], Stall] = lambda _: Stall.FAILURE
    ) -> None:
        self._clock = clock
        self._stall_cause = stall_cause
        self.operations: Counter[Labels] = Counter()
        self.bytes: Counter[Labels] = Counter()
        self.failures: Counter[Labels] = Counter()
        self.durations: dict[str, Durations] = {}
        self.events: Counter[str] = Counter()
        self.outcomes: dict[str, bool] = {}  # recent downloads, by artifact; True if completed
        # True for a verified artifact, False for a bad chunk or file.
        self.verifications: deque[bool] = deque(maxlen=_RECENT)
        self.last_completed: float | None = None
        self.stalled: dict[str, TimedProblem] = {}
        self.storage: TimedProblem | None = None
        self.strangers: dict[str, TimedProblem] = {}  # why a handshake was refused, by address; newest last
        self.keys: TimedProblem | None = None  # the last member that accepted none of our gossip keys
        self._deferred: dict[str, tuple[TimedProblem, float]] = {}  # path -> (latest reason, deferred since)
        self.bad_chunks: Counter[str] = Counter()
        self._began: dict[str, float] = {}
        self._sizes: dict[str, int] = {}
        self._counted_at: dict[str, float] = {}  # peer label -> time of its last update

    def hear(self, event: events.Event) -> None:
        """Count one event."""
        now = self._clock()
        self.events[type(event).__name__] += 1
        match event:
            case events.ArtifactAnnounced():
                put_newest(self._sizes, event.artifact, event.size, _MAX_TRANSFERS)
            case events.TransferStarted():
                put_newest(self._began, event.artifact, now, _MAX_TRANSFERS)
            case (
                events.ArtifactWithdrawn()
                | events.ArtifactExpired()
                | events.ArtifactLost()
                | events.VersionLost()
            ):
                self._began.pop(event.artifact, None)
                self.stalled.pop(event.artifact, None)
                self.outcomes.pop(event.artifact, None)
            case events.ArtifactCompleted():
                self._completed(event, now)
            case events.ArtifactRejected():
                self.verifications.append(False)
                self._failed(event.artifact)
                self._began.pop(event.artifact, None)
                self.stalled.pop(event.artifact, None)
            case events.TransferStalled():
                self._failed(event.artifact, counts=self._stall_cause(event.artifact) is Stall.FAILURE)
                put_newest(self.stalled, event.artifact, TimedProblem(event.reason, now), _MAX_TRANSFERS)
            case events.CopyConfirmed():
                self._count(self.operations, (_kind(event.artifact), event.holder, SENT), 1)
                size = self._sizes.get(event.artifact, 0)
                self._count(self.bytes, (_kind(event.artifact), event.holder, SENT), size)
            case events.BadChunk():
                self.verifications.append(False)
                self._count(self.failures, (_kind(event.artifact), event.name, RECEIVED), 1)
                if len(self.bad_chunks) < _MAX_LABELS:
                    self.bad_chunks[event.name] += 1
            case events.StorageTrouble():
                self.storage = TimedProblem(event.reason, now)
            case events.StrangerRefused(addresses=1):
                put_newest(self.strangers, event.address, TimedProblem(event.reason, now), _MAX_TRANSFERS)
            case events.GossipKeysRefused() if event.name == event.address:
                # It showed no name, so it is of another cluster, as a seed is that has lost its data folder.
                put_newest(self.strangers, event.address, TimedProblem(event.reason, now), _MAX_TRANSFERS)
            case events.GossipKeysRefused():
                self.keys = TimedProblem(event.name, now)
            case events.SnapshotDeferred():
                self._note_deferred(event, now)

    def flows(self, artifacts: Iterable[str]) -> None:
        """Clear the earlier stalls and failures of `artifacts`, whose chunks are arriving again."""
        for artifact in artifacts:
            self.stalled.pop(artifact, None)
            if self.outcomes.get(artifact) is False:
                del self.outcomes[artifact]

    def forget_all_but(self, names: Container[str]) -> None:
        """Drop the metric labels of nodes that are not in `names` and have had no updates for an hour."""
        horizon = self._clock() - FORGET_EPHEMERAL
        gone = {name for name, at in self._counted_at.items() if at <= horizon and name not in names}
        for name in gone:
            del self._counted_at[name]
            self.bad_chunks.pop(name, None)
        for counter in (self.operations, self.bytes, self.failures) if gone else ():
            for labels in [labels for labels in counter if labels[1] in gone]:
                del counter[labels]

    def _note_deferred(self, event: events.SnapshotDeferred, now: float) -> None:
        before = self._deferred.get(event.path)
        if before is None and len(self._deferred) >= _MAX_LABELS:
            return
        again = before is not None and now - before[0].at <= _DEFERRED
        since = before[1] if before is not None and again else now
        self._deferred[event.path] = (TimedProblem(event.reason, now), since)

    def deferral(self) -> tuple[str, float] | None:
        """Return (reason, since when) for the snapshot deferred the longest; None if none is deferred."""
        now = self._clock()
        still = [(since, note.text) for note, since in self._deferred.values() if now - note.at <= _DEFERRED]
        return None if not still else (min(still)[1], min(still)[0])

    def _completed(self, event: events.ArtifactCompleted, now: float) -> None:
        kind, origin = _kind(event.artifact), _origin(event.artifact)
        put_newest(self.outcomes, event.artifact, True, _RECENT)
        self.verifications.append(True)
        self.last_completed = now
        # A completed download shows that the disk works again.
        self.storage = None
        self.stalled.pop(event.artifact, None)
        self._count(self.operations, (kind, origin, RECEIVED), 1)
        self._count(self.bytes, (kind, origin, RECEIVED), event.size)
        began = self._began.pop(event.artifact, None)
        if began is not None:
            self.durations.setdefault(kind, Durations()).add(now - began)

    def _failed(self, artifact: str, counts: bool = True) -> None:
        if counts:
            # Repeated failures of one artifact count as one for the health check.
            put_newest(self.outcomes, artifact, False, _RECENT)
        self._count(self.failures, (_kind(artifact), _origin(artifact), RECEIVED), 1)

    def _count(self, counter: Counter[Labels], labels: Labels, amount: int) -> None:
        if labels in counter or len(counter) < _MAX_LABELS:
            counter[labels] += amount
            self._counted_at[labels[1]] = self._clock()


def _kind(artifact: str) -> str:
    return artifact.split("/", 1)[0]


def _origin(artifact: str) -> str:
    return artifact.split("/", 2)[1]
