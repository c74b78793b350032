"""A peer's health: the problems that only its events reveal, and the summary of a healthy peer."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import trio

from ringgossip._base.clock import wall_time
from ringgossip._base.installation import replacement
from ringgossip._base.text import count_text, seconds_text
from ringgossip.content.record import ArtifactKey
from ringgossip.identity.member import MemberState
from ringgossip.node.monitoring.tally import Tally
from ringgossip.problems import HEALTHY, THROUGH_ANOTHER_MEMBER, UNHEALTHY, Problem, problem, urgency, verdict
from ringgossip.protocol.membership.membership import Member
from ringgossip.protocol.membership.node_metadata import DRAINED
from ringgossip.protocol.status.explaining import Stall
from ringgossip.results import Health
from ringgossip.runtime.engine import Engine

_ACTIVITY_WINDOW = 10.0
# Seconds for which a seed's refused handshake is reported. The seed is always redialled within this time,
# even if its circuit breaker is open.
_SEED_REFUSAL_TTL = 900.0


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
    missing: int  # wanted artifacts with no complete local copy
    moving: bool  # chunks are arriving
    last_completed: float | None  # or when nothing was missing, if that is later
    succeeded: int  # How many of the most recent downloads succeeded.
    failed: int
    verified: int
    rejected: int
    worst_server: str  # the member that served the most bad chunks, or empty
    stalled: tuple[str, str, Stall] | None  # (artifact, reason, cause)
    storage: tuple[str, float] | None  # (last storage error, its time)
    refused: tuple[str, ...]  # kinds refused because of the `disk:` limits
    keys_refused: str  # a member that accepts none of our gossip keys, or empty
    seed_refused: tuple[str, str] | None  # (seed whose handshake was recently refused, reason)
    deferred: tuple[str, float] | None  # (why a snapshot is deferred, since when)
    replacement: str = ""  # what has become of the package, if work fails since it was replaced
    checking: int = 0  # copies in a moved or restored data folder that await verification
    seeds_from_bucket: bool = False  # no `seeds:` are configured, but a bucket is
    disk_wait: float | None = None  # the time of a sync, if all running downloads wait for our disk
    refuses_members: bool = False  # `peer_too_old` then says why this node may be alone


def problems_in(facts: Facts) -> Iterator[Problem]:
    """Yield the problems that `facts` show."""
    # A full disk is reported on every attempt, so three intervals without a report mean that it recovered.
    window = 3 * facts.interval
    if facts.keys_refused and facts.members_alive <= 1:
        yield problem(
            "gossip_key_refused",
            f"no member accepts our gossip key ({facts.keys_refused} said so)",
            "copy gossip.keys from a healthy node's credentials to this node's, and restart this peer; or "
            "correct `seeds:`, if another cluster answers there",
        )
    elif (
        facts.members_alive <= 1
        and not facts.refuses_members
        and facts.now - facts.started > min(window, 30.0)
    ):
        yield from _alone(facts)
    if facts.replacement:
        text = f"{facts.replacement} while this peer was running, so some of its work fails"
        yield problem("package_replaced", text, "restart the peer")
    if facts.storage is not None and facts.now - facts.storage[1] <= window:
        text, remedy = f"the disk: {facts.storage[0]}", "the peer resumes once the disk works"
        yield problem("disk_failed" if facts.missing and not facts.moving else "disk_error", text, remedy)
    if facts.rejected > 0.1 * (facts.verified + facts.rejected):
        text = f"{facts.rejected} of the last {facts.verified + facts.rejected} verifications failed"
        if facts.worst_server:
            yield problem("bad_chunks", f"{text}, most of them from {facts.worst_server}", "check its disk")
        else:
            yield problem("bad_chunks", text, "the log names the files; check them at their authors")
    if facts.missing:
        yield from _not_arriving(facts, window)
    if facts.refused:
        text = f"the disk is too full to receive {' and '.join(facts.refused)}"
        yield problem("disk_limit", text, "free space, or change `disk:` in node.yaml")
    if facts.deferred is not None and (waited := facts.now - facts.deferred[1]) > window:
        text = f"no snapshot for {waited:.0f} s: {facts.deferred[0]}"
        yield problem("snapshot_deferred", text, "see `ringgossip help share-live-databases`")


def _not_arriving(facts: Facts, window: float) -> Iterator[Problem]:
    why = f"{facts.stalled[0]}: {facts.stalled[1]}" if facts.stalled else ""
    quiet = facts.now - (facts.started if facts.last_completed is None else facts.last_completed)
    if not facts.moving and quiet > window:
        remedy = "bring a holder back: `ringgossip artifacts` lists the holders"
        if facts.stalled and facts.stalled[2] is Stall.BUDGET:
            remedy = "wait, or raise `budget:` there and send SIGHUP"
        if facts.disk_wait is not None:
            why = (
                f"the downloads wait for this node's disk, where a sync takes {seconds_text(facts.disk_wait)}"
            )
            remedy = "check that disk and its load"
        text = f"nothing arrived for {quiet:.0f} s while {_artifacts_are(facts.missing)} missing"
        yield problem("nothing_arrives", f"{text} ({why or 'no reachable node serves them'})", remedy)
    elif facts.failed > facts.succeeded / 2:
        text = f"{facts.failed} of the last {facts.succeeded + facts.failed} transfers failed"
        yield problem("transfers_fail", f"{text} ({why})" if why else text, "`ringgossip watch` shows why")


def _alone(facts: Facts) -> Iterator[Problem]:
    if facts.seed_refused is not None:
        seed, why = facts.seed_refused
        text = f"alone: the seed {seed} and this peer refuse each other: {why}"
        remedy = "check our credentials, `seeds:` and this machine's clock"
        yield problem(
            "seed_refused",
            text,
            f"{remedy}; if the seed lost its data, see `ringgossip help back-up-keys-and-recover`",
        )
        return
    if facts.seeds and facts.seeds_from_bucket:
        who, check = "no member that the bucket lists answers", "if one still runs, check that its"
    elif facts.seeds == 1:
        who, check = "the seed does not answer", "check that it runs, and that its"
    elif facts.seeds:
        who, check = f"none of {facts.seeds} seeds answers", "check that they run, and that their"
    elif len(facts.members_lost) == 1:
        who, check = f"{facts.members_lost[0]} does not answer", "check that it runs, and that its"
    elif facts.members_lost:
        who, check = (
            f"none of {len(facts.members_lost)} members answers",
            "check that they run, and that their",
        )
    else:
        return
    yield problem("alone", f"alone: {who}", f"{check} TCP port is open; {THROUGH_ANOTHER_MEMBER}")


def summary_of(facts: Facts, listed: int, here: int, unpublished: int = 0, is_scanning: bool = False) -> str:
    """Return the message of a healthy peer that can read `here` of the `listed` artifacts."""
    parts = [
        f"{facts.members_alive} members alive" if facts.members_alive != 1 else "alone, with no seeds to ask"
    ]
    if facts.members_alive == 1 and facts.seeds:
        parts = ["no other member is alive"]
    if facts.members_lost:
        names = ", ".join(facts.members_lost[:3]) + (", ..." if len(facts.members_lost) > 3 else "")
        parts.append(f"{len(facts.members_lost)} lost ({names})")
    if facts.missing or not (unpublished or is_scanning):
        parts.append(_coming(facts) if facts.missing else _held(listed, here))
    if is_scanning:
        parts.append("scanning its shared folders")
    elif unpublished:
        parts.append(f"{count_text(unpublished, 'file is', 'files are')} unpublished")
    if facts.checking:
        parts.append(f"checking {count_text(facts.checking, 'copy', 'copies')} of a moved data folder")
    return f"{facts.node} is healthy: " + ", ".join(parts)


def _coming(facts: Facts) -> str:
    why = f" ({facts.stalled[0]} is stalled: {facts.stalled[1]})" if facts.stalled else ""
    return f"{_artifacts_are(facts.missing)} on the way{why}"


def _held(count: int, here: int) -> str:
    if count == 0:
        return "no artifacts yet"
    if here < count:
        return f"{here} of {count} artifacts here, the rest unwanted"
    return "the only artifact here" if count == 1 else f"all {count} artifacts here"


def _artifacts_are(count: int) -> str:
    return count_text(count, "artifact is", "artifacts are")


def health_of(problems: Iterable[Problem], summary: str, details: dict[str, Any]) -> Health:
    """Return the health of a peer with these problems.

    Its message is the worst one. A healthy peer's is `summary`, unless it lacks what no member has, or lags.
    """
    found = sorted(problems, key=urgency)
    status = verdict(found)
    if status == HEALTHY:
        warnings = (warning.message for warning in found if warning.code in ("artifacts_lost", "lagging"))
        message = next(warnings, summary)
    else:
        message = found[0].message
    return Health(
        status != UNHEALTHY, status, message, wall_time(), details, tuple(map(Problem.to_json, found))
    )


# --- the facts --------------------------------------------------------------------------------


def _is_lost(member: Member) -> bool:
    """A machine that was drained and then switched off was given back on purpose."""
    return member.state is MemberState.DEAD and DRAINED not in member.facts.abilities


class Watch:
    """Collects the `Facts` of one peer."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.tally = Tally(trio.current_time, self._stall_cause)
        self._received = 0
        self._moved_at = self._complete_at = engine.started_at

    def facts(self) -> Facts:
        """Return the current facts, without scanning the catalog."""
        engine, query, tally = self._engine, self._engine.core.query, self.tally
        members = query.shown_members(trio.current_time())
        tally.flows(query.flowing_downloads())
        stalled = next(iter(tally.stalled.items()), None)
        if not (missing := query.missing_version_count()):
            self._complete_at = trio.current_time()
        return Facts(
            node=engine.core.name,
            now=trio.current_time(),
            started=engine.started_at,
            interval=engine.config.interval_seconds,
            members_alive=sum(member.state is MemberState.ALIVE for member in members),
            members_lost=tuple(member.name for member in members if _is_lost(member)),
            seeds=query.seeds(),
            seeds_from_bucket=engine.config.bucket is not None and not engine.config.seeds,
            refuses_members=bool(query.refused_members()),
            missing=missing,
            moving=self._moving(),
            disk_wait=self._disk_wait(),
            last_completed=max(tally.last_completed or self._complete_at, self._complete_at),
            succeeded=sum(tally.outcomes.values()),
            failed=len(tally.outcomes) - sum(tally.outcomes.values()),
            verified=sum(tally.verifications),
            rejected=len(tally.verifications) - sum(tally.verifications),
            worst_server=max(tally.bad_chunks, key=tally.bad_chunks.__getitem__, default=""),
            stalled=None if stalled is None else (stalled[0], stalled[1].text, self._stall_cause(stalled[0])),
            refused=self._refused(members),
            keys_refused="" if tally.keys is None else tally.keys.text,
            seed_refused=self._seed_refused(),
            deferred=tally.deferral(),
            replacement=engine.faults.replacement if tally.deferral() is None else replacement(),
            storage=None if tally.storage is None else (tally.storage.text, tally.storage.at),
            checking=engine.store.unsure()[0],
        )

    def _stall_cause(self, artifact: str) -> Stall:
        return self._engine.core.query.stall_cause(ArtifactKey.of_text(artifact))

    def _seed_refused(self) -> tuple[str, str] | None:
        """Return (seed, reason) for the latest refused handshake with a seed, unless that is stale."""
        now, strangers = trio.current_time(), self.tally.strangers
        found = [
            (note.at, seed, note.text)
            for seed in map(str, self._engine.config.seeds)
            if (note := strangers.get(seed)) is not None and now - note.at < _SEED_REFUSAL_TTL
        ]
        return max(found)[1:] if found else None

    def _refused(self, members: Iterable[Member]) -> tuple[str, ...]:
        """Return the kinds that our own node metadata refuses for lack of disk space."""
        own = next((member.facts for member in members if member.name == self._engine.core.name), None)
        return () if own is None else tuple(kind for kind, code in own.refuses if code == "disk")

    def _disk_wait(self) -> float | None:
        pulls = self._engine.core.query.pulls()
        if pulls and all(pull.awaits_disk for pull in pulls):
            return self._engine.store.sync_seconds()
        return None

    def _moving(self) -> bool:
        """Return whether chunks have arrived since the last check, or within `_ACTIVITY_WINDOW`."""
        now, received = trio.current_time(), self._engine.counters.get("chunk_bytes_received", 0)
        if received != self._received:
            self._received, self._moved_at = received, now
        return now - self._moved_at < _ACTIVITY_WINDOW
