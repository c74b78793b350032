"""Peer health: aggregate the peer's events into facts, and derive a health status from them."""

import itertools
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

import trio

from ringgossip._base.text import bytes_text, names_text
from ringgossip.events import (
    ArtifactAnnounced,
    ArtifactCompleted,
    ArtifactExpired,
    ArtifactLost,
    ArtifactRejected,
    ArtifactWithdrawn,
    BadChunk,
    CertificateExpires,
    CopyConfirmed,
    Event,
    GossipKeysRefused,
    SnapshotDeferred,
    StorageTrouble,
    StrangerRefused,
    TransferStalled,
    TransferStarted,
    VersionLost,
)
from ringgossip.node.status import Monitor
from ringgossip.protocol.download.transfer import NO_HOLDER
from ringgossip.protocol.membership.membership import Member
from ringgossip.protocol.policy.quotas import FullAccount
from ringgossip.protocol.replicas.survivors import FORGET_EPHEMERAL
from ringgossip.protocol.upload.budget import SPENT
from ringgossip.results import Health

# --- the verdict ------------------------------------------------------------------------------
# Decide from a few facts whether a peer is healthy, and if not, what the operator should do.
#
# `Judgement.healthy` means "leave it running": it is true for a degraded peer, and false only for one that
# cannot work at all. The message names the most severe problem and its fix.

HEALTHY = "healthy"
DEGRADED = "degraded"
UNHEALTHY = "unhealthy"


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The inputs of the health check, all available from memory. Times are in seconds."""

    node: str
    now: float
    started: float
    interval: float
    members_alive: int  # Number of live members, including this node.
    members_lost: tuple[str, ...]
    seeds: int  # Number of configured seeds other than this node.
    artifacts: int  # Number of listed artifacts.
    here: int  # listed artifacts whose newest version is readable locally
    missing: int  # wanted artifacts with no complete local copy
    moving: bool  # chunks are arriving
    last_completed: float | None
    succeeded: int  # How many of the most recent downloads succeeded.
    failed: int
    proven: int
    disproven: int
    worst_server: str  # the member that served the most bad chunks, or empty
    stalled: tuple[str, str] | None  # (artifact, reason)
    # (artifact whose holders are all blocked by circuit breakers, reason and fix)
    held_back: tuple[str, str] | None
    storage: tuple[str, float] | None  # (last storage error, its time)
    refused: tuple[str, ...]  # kinds refused because of the `disk:` limits
    certificate: tuple[str, bool] | None  # (problem with our certificate and its fix, whether it has expired)
    keys_refused: str  # a member that accepts none of our gossip keys, or empty
    seed_refused: tuple[str, str] | None  # (seed whose handshake was recently refused, reason)
    budget: str  # says until when the send budget is exhausted; empty if it is not
    deferred: tuple[str, float] | None  # (why a snapshot is deferred, since when)
    skipped: int  # files in shared folders that are not published
    stopped: str  # why the peer stopped; empty while it runs
    checking: int = 0  # copies in a moved or restored data folder that await verification
    lost: int = 0  # listed artifacts that no live member holds
    quotas: Sequence[FullAccount] = ()  # the origins and tokens whose new versions wait for room
    blocked: str = ""  # why the download queue is blocked
    # Our own artifacts that no other node holds: (count, the oldest one, its age in seconds).
    only_here: tuple[int, str, float] | None = None
    membership: str = ""  # a problem with our address, or a token that is about to end
    collecting: str = ""  # why games are not being collected
    bucket: str = ""  # what is wrong with the bucket
    seeds_from_bucket: bool = False  # no `seeds:` are configured, but a bucket is
    delivering: str = ""  # the first problem of `deliver:`


@dataclass(frozen=True, slots=True)
class Judgement:
    """`status` is healthy, degraded or unhealthy; `message` is one line."""

    status: str
    message: str

    @property
    def healthy(self) -> bool:
        return self.status != UNHEALTHY


def judge(facts: Facts) -> Judgement:
    """Return the status and message for the most severe problem in `facts`."""
    # A full disk is reported on every attempt, so three intervals without a report mean that it recovered.
    window = 3 * facts.interval
    if facts.stopped:
        return Judgement(UNHEALTHY, f"stopped: {facts.stopped}")
    if facts.certificate is not None and facts.certificate[1]:
        return Judgement(UNHEALTHY, facts.certificate[0])
    if facts.keys_refused and facts.members_alive <= 1:
        return Judgement(
            UNHEALTHY,
            f"no member accepts our gossip key ({facts.keys_refused} said so): copy gossip.keys from a "
            "healthy node's credentials to this node's, and restart this peer; or correct `seeds:`, if "
            "another cluster answers there",
        )
    if facts.storage is not None and facts.now - facts.storage[1] <= window:
        state = UNHEALTHY if facts.missing and not facts.moving else DEGRADED
        return Judgement(state, f"the disk: {facts.storage[0]}")
    if facts.disproven > 0.1 * (facts.proven + facts.disproven):
        served = f", most of them from {facts.worst_server}: check its disk" if facts.worst_server else ""
        return Judgement(
            DEGRADED,
            f"{facts.disproven} of the last {facts.proven + facts.disproven} verifications failed{served}",
        )
    if facts.held_back:
        artifact, why = facts.held_back
        return Judgement(DEGRADED, f"{artifact} cannot be received: {why}")
    if facts.blocked:
        return Judgement(DEGRADED, f"downloads are blocked: {facts.blocked}; check the nodes that hold them")
    if facts.quotas:
        return Judgement(DEGRADED, _quota_reached(facts.quotas))
    if facts.only_here:
        total, artifact, seconds = facts.only_here
        what = f"{artifact} and {total - 1} more have" if total > 1 else f"{artifact} has"
        return Judgement(
            DEGRADED,
            f"{what} had no other copy for {seconds / 60:.0f} min although a member could hold one; "
            f"`ringgossip explain {artifact} NODE` says why",
        )
    if facts.bucket:
        return Judgement(DEGRADED, facts.bucket)
    if facts.collecting or facts.delivering:
        return Judgement(DEGRADED, facts.collecting or facts.delivering)
    quiet = facts.now - (facts.started if facts.last_completed is None else facts.last_completed)
    if facts.missing and not facts.moving and quiet > window:
        why = f"{facts.stalled[0]}: {facts.stalled[1]}" if facts.stalled else "no reachable node serves them"
        remedy = "bring a holder back: `ringgossip artifacts` lists the holders"
        if facts.stalled and SPENT in facts.stalled[1]:
            remedy = "wait, or raise `budget:` there and send SIGHUP"
        return Judgement(
            DEGRADED,
            f"nothing arrived for {quiet:.0f} s while {_things(facts.missing)} missing ({why}); {remedy}",
        )
    if facts.failed > facts.succeeded / 2 and facts.missing:
        why = f"; {facts.stalled[0]}: {facts.stalled[1]}" if facts.stalled else ""
        return Judgement(
            DEGRADED, f"{facts.failed} of the last {facts.succeeded + facts.failed} transfers failed{why}"
        )
    return _alone(facts, window) or _non_urgent(facts, window) or Judgement(HEALTHY, _good(facts))


def _quota_reached(quotas: Sequence[FullAccount]) -> str:
    account, used, limit, origins, waiting = quotas[0]
    who = f"{account.name} ({names_text(origins)})" if account.is_token else account.name
    others = f", as did {names_text([full.account.name for full in quotas[1:]])}" if quotas[1:] else ""
    return (
        f"{who} reached its quota{others}: {bytes_text(used)} of {bytes_text(limit)} are stored, and "
        f"{_things(waiting)} waiting; raise `quota: {{{account.setting}: ...}}`, or remove some of its data"
    )


def _alone(facts: Facts, window: float) -> Judgement | None:
    if facts.members_alive > 1 or facts.now - facts.started <= min(window, 30.0):
        return None
    if facts.seed_refused is not None:
        seed, why = facts.seed_refused
        return Judgement(
            DEGRADED,
            f"alone: the seed {seed} and this peer refuse each other: {why}; check our credentials, `seeds:` "
            "and this machine's clock",
        )
    if facts.seeds and facts.seeds_from_bucket:
        who = "no member that the bucket lists answers; if one still runs, check that its"
    elif facts.seeds == 1:
        who = "the seed does not answer; check that it runs, and that its"
    elif facts.seeds:
        who = f"none of {facts.seeds} seeds answers; check that they run, and that their"
    elif facts.members_lost:
        who = f"none of {len(facts.members_lost)} members answers; check that they run, and that their"
    else:
        return None
    return Judgement(DEGRADED, f"alone: {who} port is open for TCP and UDP")


def _non_urgent(facts: Facts, window: float) -> Judgement | None:
    """Return a problem that is not urgent, but needs attention within days; None if there is none."""
    if facts.refused:
        kinds = " and ".join(facts.refused)
        return Judgement(
            DEGRADED, f"the disk is too full to receive {kinds}; free space, or change `disk:` in node.yaml"
        )
    if facts.budget:
        return Judgement(DEGRADED, f"{facts.budget}: only critical artifacts are uploaded; see `budget:`")
    if facts.deferred is not None and facts.now - facts.deferred[1] > window:
        waited = facts.now - facts.deferred[1]
        return Judgement(DEGRADED, f"no snapshot for {waited:.0f} s: {facts.deferred[0]}")
    if facts.certificate is not None:
        return Judgement(DEGRADED, facts.certificate[0])
    return Judgement(DEGRADED, facts.membership) if facts.membership else None


def _good(facts: Facts) -> str:
    parts = [
        f"{facts.members_alive} members alive" if facts.members_alive != 1 else "alone, with no seeds to ask"
    ]
    if facts.members_alive == 1 and facts.seeds:
        parts = ["no other member is alive"]
    if facts.members_lost:
        names = ", ".join(facts.members_lost[:3]) + (", ..." if len(facts.members_lost) > 3 else "")
        parts.append(f"{len(facts.members_lost)} lost ({names})")
    parts.append(_coming(facts) if facts.missing else _held(facts.artifacts, facts.here))
    if facts.lost:
        parts.append(f"{_things(facts.lost)} lost: `ringgossip artifacts` names them")
    if facts.skipped:
        files = "1 shared file is" if facts.skipped == 1 else f"{facts.skipped} shared files are"
        parts.append(f"but {files} not published: `ringgossip status` names them")
    if facts.checking:
        parts.append(f"{facts.checking} copies of a moved data folder are being checked")
    return f"{facts.node} is healthy: " + ", ".join(parts)


def _coming(facts: Facts) -> str:
    why = f" ({facts.stalled[0]} is stalled: {facts.stalled[1]})" if facts.stalled else ""
    return f"{_things(facts.missing)} on the way{why}"


def _held(count: int, here: int) -> str:
    if count == 0:
        return "no artifacts yet"
    if here < count:
        return f"{here} of {count} artifacts here, the rest unwanted"
    return "the only artifact here" if count == 1 else f"all {count} artifacts here"


def _things(count: int) -> str:
    return "1 artifact is" if count == 1 else f"{count} artifacts are"


# --- the facts --------------------------------------------------------------------------------
# Each peer has one `Tally` that counts its events; health and metrics are computed from it. Everything is
# answered from memory, so monitoring a fully loaded peer never waits for the disk or scans a catalog of
# 200,000 records.

_ACTIVITY_WINDOW = 10.0
_REPORT_INTERVAL = 5.0
_FORGET_EVERY = 12  # Stale metric labels are dropped once in this many report intervals.
# Seconds for which a seed's refused handshake is reported. The seed is always redialled within this time,
# even if its circuit breaker is open.
_SEED_REFUSAL_TTL = 900.0
_STATES = ("alive", "suspect", "dead", "left")


class Watch:
    """Monitors one peer. Keep `run` running for the peer's lifetime."""

    def __init__(self, peer: Monitor) -> None:
        self._peer = peer
        self.tally = Tally(trio.current_time)
        self._received = 0
        self._moved_at = trio.current_time()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Count events until the peer stops."""
        async with self._peer.listen(opening=True) as events:
            task_status.started()
            async for event in events:
                self.tally.hear(event)

    async def report(self) -> None:
        """Periodically update the problem reported to cluster status viewers, and drop stale labels."""
        for turn in itertools.count(1):
            if turn % _FORGET_EVERY == 0:
                self.tally.forget_all_but({member.name for member in self._peer.recent_members()})
            if self._peer.is_asked:
                self._peer.report_problem()
            await trio.sleep(_REPORT_INTERVAL)

    def health(self) -> Health:
        """Return this peer's health. The message says how to fix any problem."""
        peer, tally = self._peer, self.tally
        members = peer.recent_members()
        tally.flows(peer.flowing())
        stalled = next(iter(tally.stalled.items()), None)
        listed, here = peer.listed_here
        facts = Facts(
            node=peer.name,
            now=trio.current_time(),
            started=tally.started,
            interval=peer.config.interval_seconds,
            members_alive=sum(member.state == "alive" for member in members),
            members_lost=tuple(member.name for member in members if member.state == "dead"),
            seeds=peer.other_seeds,
            seeds_from_bucket=peer.config.bucket is not None and not peer.config.seeds,
            artifacts=listed,
            here=here,
            missing=peer.missing,
            moving=self._moving(),
            last_completed=tally.last_completed,
            succeeded=sum(tally.outcomes.values()),
            failed=len(tally.outcomes) - sum(tally.outcomes.values()),
            proven=sum(tally.proofs),
            disproven=len(tally.proofs) - sum(tally.proofs),
            worst_server=max(tally.bad_chunks, key=tally.bad_chunks.__getitem__, default=""),
            stalled=None if stalled is None else (stalled[0], stalled[1].text),
            refused=self._refused(members),
            certificate=self._certificate(),
            keys_refused="" if tally.keys is None else tally.keys.text,
            seed_refused=self._seed_refused(),
            budget=peer.budget_spent(),
            deferred=tally.deferral(),
            held_back=peer.held_back(),
            lost=peer.lost,
            blocked=peer.blocked(),
            quotas=peer.full_quotas(),
            only_here=peer.only_here(),
            membership=next(iter(peer.membership_problems()), ""),
            bucket=peer.bucket_problem(),
            collecting=peer.collecting_problem(),
            delivering=peer.deliveries.problem(),
            storage=None if tally.storage is None else (tally.storage.text, tally.storage.at),
            skipped=len(peer.skipped.files()),
            stopped="it was closed" if peer.closed else "",
            checking=peer.checking[0],
        )
        judgement = judge(facts)
        details = {
            "members_alive": facts.members_alive,
            "members_lost": list(facts.members_lost),
            "artifacts": facts.artifacts,
            "missing": facts.missing,
            "lost": facts.lost,
            "recent_successes": facts.succeeded,
            "recent_failures": facts.failed,
            "recent_bad": facts.disproven,
            "disk": None if facts.storage is None else facts.storage[0],
        }
        return Health(judgement.healthy, judgement.status, judgement.message, time.time(), details)

    def _certificate(self) -> tuple[str, bool] | None:
        note = self.tally.certificate
        if note is None or 0 < note[1] < self._peer.certificate_ends:  # The token was extended since.
            return None
        return note[0], note[1] <= time.time()

    def _seed_refused(self) -> tuple[str, str] | None:
        """Return (seed, reason) for the latest refused handshake with a seed, unless that is stale."""
        now, strangers = trio.current_time(), self.tally.strangers
        found = [
            (note.at, seed, note.text)
            for seed in map(str, self._peer.config.seeds)
            if (note := strangers.get(seed)) is not None and now - note.at < _SEED_REFUSAL_TTL
        ]
        return max(found)[1:] if found else None

    def _refused(self, members: Iterable[Member]) -> tuple[str, ...]:
        """Return the kinds that our own node metadata refuses for lack of disk space."""
        own = next((member.facts for member in members if member.name == self._peer.name), None)
        return () if own is None else tuple(kind for kind, code in own.refuses if code == "disk")

    def _moving(self) -> bool:
        """Return whether chunks have arrived since the last check, or within `_ACTIVITY_WINDOW`."""
        now, received = trio.current_time(), self._peer.counters.get("chunk_bytes_received", 0)
        if received != self._received:
            self._received, self._moved_at = received, now
        return now - self._moved_at < _ACTIVITY_WINDOW

    # --- for metrics ---------------------------------------------------------------------------

    def gauges(self) -> Mapping[str, tuple[str, float]]:
        """Return the gauges, as name -> (help text, value)."""
        peer = self._peer
        states = Counter(member.state for member in peer.recent_members())
        healthy = self.health()
        ages = peer.missing_copies
        below, oldest = len(ages), max(ages, default=0.0)
        breakers = Counter(breaker.state for breaker in peer.breakers())
        return {
            "artifacts_below_copies": ("Artifacts with too few copies on other nodes", float(below)),
            "oldest_below_copies_seconds": ("Longest time that an artifact has had too few copies", oldest),
            **{f"members_{state}": (f"Members that are {state}", float(states[state])) for state in _STATES},
            "breakers_open": ("Routes to peers whose circuit breaker is open", float(breakers["open"])),
            "breakers_half_open": ("Routes whose breaker is half open", float(breakers["half_open"])),
            **self._disk_gauges(),
            "certificate_expiry_timestamp_seconds": (
                "When this node's certificate expires, in Unix time",
                float(peer.certificate_ends),
            ),
            "token_node": ("1 if this node joined with a token", float(peer.is_token_node)),
            "healthy": ("1 unless this peer cannot do its work", float(healthy.healthy)),
            "degraded": ("1 if this peer needs attention", float(healthy.status != "healthy")),
            "artifacts": ("Artifacts that are listed", float(healthy.details["artifacts"])),
            "artifacts_missing": ("Artifacts wanted here and not complete", float(peer.missing)),
            "artifacts_lost": (
                "Listed artifacts that no living member holds",
                float(healthy.details["lost"]),
            ),
            "shared_files_skipped": (
                "Files of shared folders that are not published",
                float(len(peer.skipped.files())),
            ),
            "transfer_bytes_per_second": (
                "Total rate of all downloads in progress",
                sum(transfer.bytes_per_second for transfer in peer.transfers()),
            ),
        }

    def _disk_gauges(self) -> Mapping[str, tuple[str, float]]:
        """Return the free and total bytes of the disk that holds `data:`; NaN until first measured."""
        use = self._peer.disk_use
        free, size = (math.nan, math.nan) if use is None else (float(use.free), float(use.free + use.used))
        return {
            "disk_free_bytes": ("Free bytes on the disk of the data folder", free),
            "disk_size_bytes": ("Size of the disk of the data folder", size),
        }

    def queue(self) -> Mapping[str, int]:
        """Return the number of downloads in progress, by kind."""
        return Counter(transfer.artifact.partition("/")[0] for transfer in self._peer.transfers())


# --- counting events ------------------------------------------------------------------------------

_T = TypeVar("_T")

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
class Told:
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

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.started = clock()
        self.operations: Counter[Labels] = Counter()
        self.bytes: Counter[Labels] = Counter()
        self.failures: Counter[Labels] = Counter()
        self.durations: dict[str, Durations] = {}
        self.events: Counter[str] = Counter()
        self.outcomes: dict[str, bool] = {}  # recent downloads, by artifact; True if completed
        self.proofs: deque[bool] = deque(maxlen=_RECENT)  # True: verified artifact; False: bad chunk or file
        self.last_completed: float | None = None
        self.stalled: dict[str, Told] = {}
        self.storage: Told | None = None
        self.strangers: dict[str, Told] = {}  # why a handshake was refused, by address; newest last
        self.keys: Told | None = None  # the last member that accepted none of our gossip keys
        self.certificate: tuple[str, int] | None = None  # (expiry warning, expiry time) of our certificate
        self._deferred: dict[str, tuple[Told, float]] = {}  # path -> (latest reason, first deferred at)
        self.bad_chunks: Counter[str] = Counter()
        self._began: dict[str, float] = {}
        self._sizes: dict[str, int] = {}
        self._counted_at: dict[str, float] = {}  # peer label -> time of its last update

    def hear(self, event: Event) -> None:
        """Count one event."""
        now = self._clock()
        self.events[type(event).__name__] += 1
        match event:
            case ArtifactAnnounced():
                _keep(self._sizes, event.artifact, event.size)
            case TransferStarted():
                _keep(self._began, event.artifact, now)
            case ArtifactWithdrawn() | ArtifactExpired() | ArtifactLost() | VersionLost():
                self._began.pop(event.artifact, None)
                self.stalled.pop(event.artifact, None)
                self.outcomes.pop(event.artifact, None)
            case ArtifactCompleted():
                self._completed(event, now)
            case ArtifactRejected():
                self.proofs.append(False)
                self._failed(event.artifact)
                self._began.pop(event.artifact, None)
                self.stalled.pop(event.artifact, None)
            case TransferStalled():
                self._failed(event.artifact, counts=not _is_benign_stall(event.reason))
                _keep(self.stalled, event.artifact, Told(event.reason, now))
            case CopyConfirmed():
                self._count(self.operations, (_kind(event.artifact), event.holder, SENT), 1)
                size = self._sizes.get(event.artifact, 0)
                self._count(self.bytes, (_kind(event.artifact), event.holder, SENT), size)
            case BadChunk():
                self.proofs.append(False)
                self._count(self.failures, (_kind(event.artifact), event.name, RECEIVED), 1)
                if len(self.bad_chunks) < _MAX_LABELS:
                    self.bad_chunks[event.name] += 1
            case StorageTrouble():
                self.storage = Told(event.reason, now)
            case StrangerRefused(addresses=1):
                _keep(self.strangers, event.address, Told(event.reason, now))
            case GossipKeysRefused():
                self.keys = Told(event.name, now)
            case CertificateExpires():
                self.certificate = (event.reason, event.not_after)
            case SnapshotDeferred():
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

    def _note_deferred(self, event: SnapshotDeferred, now: float) -> None:
        before = self._deferred.get(event.path)
        if before is None and len(self._deferred) >= _MAX_LABELS:
            return
        again = before is not None and now - before[0].at <= _DEFERRED
        since = before[1] if before is not None and again else now
        self._deferred[event.path] = (Told(event.reason, now), since)

    def deferral(self) -> tuple[str, float] | None:
        """Return (reason, since when) for the snapshot deferred the longest; None if none is deferred."""
        now = self._clock()
        still = [(since, note.text) for note, since in self._deferred.values() if now - note.at <= _DEFERRED]
        return None if not still else (min(still)[1], min(still)[0])

    def _completed(self, event: ArtifactCompleted, now: float) -> None:
        kind, origin = _kind(event.artifact), _origin(event.artifact)
        _keep(self.outcomes, event.artifact, True, _RECENT)
        self.proofs.append(True)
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
            _keep(self.outcomes, artifact, False, _RECENT)
        self._count(self.failures, (_kind(artifact), _origin(artifact), RECEIVED), 1)

    def _count(self, counter: Counter[Labels], labels: Labels, amount: int) -> None:
        if labels in counter or len(counter) < _MAX_LABELS:
            counter[labels] += amount
            self._counted_at[labels[1]] = self._clock()


def _keep(table: dict[str, _T], key: str, value: _T, limit: int = _MAX_TRANSFERS) -> None:
    """Store `value` as the newest entry, and evict the oldest if the table exceeds `limit` entries."""
    table.pop(key, None)
    table[key] = value
    if len(table) > limit:
        del table[next(iter(table))]


def _is_benign_stall(reason: str) -> bool:
    """Return whether a stall is not a failure: there is no holder, or all holders are out of send budget."""
    return reason == NO_HOLDER or all(f": {SPENT} " in part for part in reason.split("; "))


def _kind(artifact: str) -> str:
    return artifact.split("/", 1)[0]


def _origin(artifact: str) -> str:
    return artifact.split("/", 2)[1]
