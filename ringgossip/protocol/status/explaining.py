"""Explain why a node has, lacks or will get an artifact, and when.

Any peer can answer for any other, because who wants what follows from node metadata, which every peer has.
The exceptions are another node's explicit requests and `keep:` evictions, which only that node knows.
"""

from collections.abc import Iterator
from enum import Enum, auto
from itertools import islice
from typing import NamedTuple

from ringgossip._base.text import BUCKET_NAME, count_text, names_text, rate_text
from ringgossip.content.catalog import Unlisted
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import OperationFailed
from ringgossip.identity import PeerId
from ringgossip.identity.member import MemberState
from ringgossip.problems import Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import BY_DIALLING, NEVER, Cause
from ringgossip.protocol.download.pull import ASKING, Pull
from ringgossip.protocol.download.source_availability import NO_HOLDER
from ringgossip.protocol.policy.census import WantedBecause
from ringgossip.protocol.policy.receiving_rules import Eligibility, Refusal, may_receive
from ringgossip.protocol.policy.weights import push_weight
from ringgossip.protocol.replicas.holdings.absent_holders import AbsentHolders
from ringgossip.protocol.replicas.holdings.claims import Claim, blocking, claims_text, public_name
from ringgossip.protocol.replicas.holdings.shared_storage import SharedStorage
from ringgossip.protocol.replicas.removal.guard import Guard
from ringgossip.results import Explanation as Explanation
from ringgossip.results import WaitingView as WaitingView

# --- one artifact at one node -----------------------------------------------------------------

_GONE = {MemberState.LEFT: "left", MemberState.DEAD: "lost"}
_MAX_EXPLAINED = 5  # versions of one artifact
# The removals that a user sets up or runs, and may be waiting for.
_USERS_REMOVALS = {
    Cause.EXPIRED: "expiry",
    Cause.KEEP: "`keep:`",
    Cause.GC: "`gc`",
    Cause.FORCED_GC: "`gc --force`",
}


class Stall(Enum):
    """Why a download has stalled."""

    NO_HOLDER = auto()
    BUDGET = auto()  # Every holder has spent its send budget.
    FAILURE = auto()


class _NodeState(NamedTuple):
    """How one node relates to one version."""

    peer: PeerId
    name: str
    is_held: bool
    is_wanted: bool
    reason: str  # why the node wants the version, or why not
    gone: str  # `left`, `lost` or `refused`; empty for a live node

    @property
    def is_coming(self) -> bool:
        return self.is_wanted and not self.is_held and not self.gone


class _Obstacles(NamedTuple):
    """What blocks a transfer, in words. The fields are named by their codes in an `Explanation`."""

    breaker: str = ""
    absent: str = ""
    budget: str = ""

    def first(self) -> str:
        """Return the code of the first obstacle that applies; empty if none does."""
        return next((code for code, text in self._asdict().items() if text), "")


def _code_and_reason(verdict: WantedBecause | Eligibility) -> tuple[str, str]:
    if isinstance(verdict, WantedBecause):
        return verdict.why, verdict.sentence
    if isinstance(verdict, Refusal):
        return verdict.code, verdict.sentence
    return "", ""


def _about_ended(record: Record, ended: Unlisted, reason: str) -> list[str]:
    """Say why an artifact has ended, and what becomes of its files."""
    if ended is Unlisted.EXPIRED:
        files = (
            "Its replicas and unmodified delivered files are removed, except where it is pinned, or is "
            "the newest checkpoint of its series. The author's own file stays."
        )
    else:
        files = "Its files stay where they are, unless a `keep:` rule removes them."
    return [f"No node wants it any more: {reason.removeprefix(f'{record.key.text}: ')}.", files]


def _why_held(record: Record, claims: Claim) -> str:
    """Return a sentence with the claims on a copy, and the removals that they stop."""
    if not (notable := claims & ~Claim.NEWEST):
        return ""
    stopped = [name for cause, name in _USERS_REMOVALS.items() if blocking(claims, cause)]
    effect = f" That stops {names_text(stopped, len(stopped))}." if stopped else ""
    return f"Version {record.sequence} stays here: {claims_text(notable)}.{effect}"


class Explainer:
    """Read-only queries that explain the state of a single artifact."""

    def __init__(
        self, context: Context, shared_storage: SharedStorage, guard: Guard, absent_holders: AbsentHolders
    ) -> None:
        self._me = context.membership.me
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._versions = context.versions
        self._guard = guard
        self._absent_holders = absent_holders
        self._membership = context.membership
        self._name_of = context.membership.name_of
        self._breakers = context.breakers
        self._rules = context.rules
        self._wants = context.wants
        self._demand = context.demand
        self._serving = context.serving
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._transfer = context.transfer
        self._shared_storage = shared_storage
        self._dialing = context.dialing

    # --- queries ----------------------------------------------------------------------------------

    def explain(self, key: ArtifactKey, node: str, now: float) -> Explanation:
        """Explain an artifact's state at a node; raise `OperationFailed` if either is unknown."""
        record, peer = self._record_and_peer(key, node)
        candidate = self._rules.candidate(peer)
        if candidate is None:
            raise OperationFailed(f"there is no member {node} here: see `ringgossip members`")
        is_local = peer == self._me
        is_origin = candidate.name == record.origin
        holders = self._replica_map.holders(record)
        sources = self._placement.sources(record)
        if self._inventory.holds(record):
            holders.append(self._me)
            sources.append(self._me)
        ended = self._catalog.unlisted(record)
        verdict = self._verdict(record, peer)
        code, reason = _code_and_reason(verdict)
        node_state = _NodeState(
            peer=peer,
            name=candidate.name,
            is_held=peer in holders,
            is_wanted=not ended and (bool(verdict) or is_origin),
            reason=reason,
            gone=self._gone(peer),
        )
        obstacles = self._obstacles(record, node_state, now)
        if ended:
            sentences = _about_ended(record, ended, reason)
        else:
            sentences = self._about_node(record, node_state, obstacles, now)
            sentences += self._about_copies(record, node_state, obstacles, holders)
            sentences.append(
                self._absent_holders.explanation(self._placement.current_version(record) or record, now)
            )
            sentences += self._about_sending(node_state, obstacles)
        visible = self._versions.visible(key) if is_local else None
        claims = Claim.NONE if visible is None else self._guard.claims(visible, now)
        sentences += self._about_claims(key, now) if is_local else []

        names = set(map(self._name_of, self._placement.live_peers(holders)))
        if self._placement.bucket.has_exactly(record):
            names.add(BUCKET_NAME)
        urgency = self._rules.weights.least_urgent_holder(
            record, [source for source in sources if source != peer], now
        )
        return Explanation(
            record.key.text,
            candidate.name,
            "origin" if is_origin and not ended else code,
            node_state.is_wanted,
            node_state.is_held,
            tuple(sorted(names)),
            0 if ended else self._rules.copies_for(record),
            self._rules.plan(record.kind).name if record.origin == self._rules.myself().name else "",
            push_weight(candidate).value,
            urgency[1].value if urgency is not None and node_state.is_coming else None,
            None if is_local else self._rules.bandwidth_limit_of(peer).rate,
            obstacles.first(),
            " ".join(filter(None, sentences)),
            tuple(map(public_name, claims)),
        )

    def _obstacles(self, record: Record, node_state: _NodeState, now: float) -> _Obstacles:
        if node_state.is_held:
            return _Obstacles()
        absent = self._all_gone(record)
        if node_state.peer == self._me:
            return _Obstacles(absent=absent, breaker=self._held_back(record, now))
        if node_state.is_coming and self._inventory.holds(record):
            return _Obstacles(absent=absent, budget=self._serving.account.spent_until())
        return _Obstacles(absent=absent)

    def _about_node(
        self, record: Record, node_state: _NodeState, obstacles: _Obstacles, now: float
    ) -> list[str]:
        """Say whether the node has the version, or why not."""
        name = node_state.name
        if name != record.origin:
            reason = _of_the_node(node_state.reason, name)
            state = self._state(
                record, node_state.peer, reason, node_state.is_held, node_state.is_wanted, obstacles.absent
            )
        elif node_state.is_held:
            state = f"{name} published it."
        else:
            state = f"{name} published it, but no copy there is known here."
        sentences = [state]
        if node_state.gone and node_state.is_held:
            sentences.append(f"But {name} is gone ({node_state.gone}): its copy is unavailable.")
        if node_state.peer == self._me and not obstacles.absent:
            sentences.append(self._transfer.progress.progress_of(record.key, now))
        return [*sentences, obstacles.breaker]

    def _about_copies(
        self, record: Record, node_state: _NodeState, obstacles: _Obstacles, holders: list[PeerId]
    ) -> list[str]:
        """Say where else the version is, and whether that is enough."""
        on_nodes = self._confirmed(record, self._placement.live_peers(holders))
        in_bucket = int(self._placement.bucket.has_exactly(record))
        return [
            obstacles.absent or self._other_holders(record, holders, node_state.peer),
            self._in_bucket(record),
            self._survivor(record),
            _copies(record.origin, on_nodes + in_bucket, self._rules.copies_for(record)),
        ]

    def _about_claims(self, key: ArtifactKey, now: float) -> list[str]:
        """Say why this node holds each version, apart from one that is merely the newest."""
        held = sorted(self._versions.held_with_claims(key), key=lambda record: -record.sequence)
        sentences = [_why_held(record, self._guard.claims(record, now)) for record in held[:_MAX_EXPLAINED]]
        more = len(held) - _MAX_EXPLAINED
        return sentences + ([f"It also holds {count_text(more, 'older version')}."] if more > 0 else [])

    def _about_sending(self, node_state: _NodeState, obstacles: _Obstacles) -> list[str]:
        """Say what limits our sending to another node."""
        if node_state.peer == self._me or node_state.gone:
            return []
        sentences = []
        if obstacles.budget:
            sentences.append(f"This node sends it only if it is asked for as critical: {obstacles.budget}.")
        elif node_state.is_held or node_state.is_wanted:
            sentences.append(self._limit(node_state.peer, node_state.name))
        if node_state.is_coming and not obstacles.absent:
            sentences.append(f"For the progress, ask {node_state.name} itself.")
        return sentences

    def why_not_here(self, record: Record, now: float) -> str:
        """Return a short reason why an awaited version has not arrived, or its progress."""
        verdict = self._verdict(record, self._me)
        if isinstance(verdict, Refusal):
            return f"{self._name_of(self._me)} does not take it: {verdict.sentence}"
        said = (
            self._all_gone(record)
            or self._survivor(record)
            or self._held_back(record, now)
            or self._transfer.progress.progress_of(record.key, now)
        )
        return said.removesuffix(".") or f"version {record.sequence} is known"

    def _unreachable(self, now: float) -> tuple[str, str] | None:
        waiting = [pull.record for pull in self._transfer.pulls()]
        waiting += [parked.record for parked in islice(self._transfer.unserved, 64)]
        return next(
            ((record.key.text, why) for record in waiting if (why := self._held_back(record, now))), None
        )

    def problems(self, now: float) -> list[Problem]:
        """Return a download whose holders are all blocked by circuit breakers, and a stalled queue."""
        found = []
        if held := self._unreachable(now):
            text = f"{held[0]} cannot be received: {held[1].removesuffix('.')}"
            found.append(problem("holders_unreachable", text, "check that its port is open"))
        if (blocked := self._transfer.progress.blocked()) is not None:
            queued, pull = blocked
            names = names_text(sorted(map(self._name_of, pull.holders)))
            why = self._transfer.progress.refusals(pull) or (
                f"no answer from {names}" if names else self._transfer.progress.why_unserved(pull.record)
            )
            text = (
                f"downloads are blocked: {queued} queued behind {len(self._transfer.pulls())} stalled "
                f"({pull.record.key.text}: {why})"
            )
            found.append(problem("downloads_blocked", text, "check the nodes that hold them"))
        return found

    def stall_cause(self, key: ArtifactKey) -> Stall:
        """Return why the download of an artifact has stalled."""
        record = self._catalog.get(key)
        holders = [] if record is None else list(self._placement.live_peers(self._placement.sources(record)))
        holders = next(
            (list(pull.holders) for pull in self._transfer.pulls() if pull.record.key == key), holders
        )
        sources = self._transfer.scheduler.sources
        if not holders:
            return Stall.NO_HOLDER
        # A holder gives a reason for being busy only when its budget is spent.
        is_spent = all(peer in sources and sources[peer].busy_because for peer in holders)
        return Stall.BUDGET if is_spent else Stall.FAILURE

    # --- lookups ----------------------------------------------------------------------------------

    def _record_and_peer(self, key: ArtifactKey, node: str) -> tuple[Record, PeerId]:
        record, peer = self._catalog.get(key), self._membership.peer_named(node)
        if record is None:
            raise OperationFailed(f"nobody has published {key.text}: see `ringgossip artifacts`")
        if peer is None:
            raise OperationFailed(f"there is no member {node}: see `ringgossip members`")
        return record, peer

    def _verdict(self, record: Record, peer: PeerId) -> WantedBecause | Eligibility:
        """Return why a node wants a version, or why not, using local details if it is this node."""
        rules = self._rules
        if peer != self._me:
            return self._wants.verdict_for(peer, record)
        verdict = self._wants.our_verdict(record)
        on_request = isinstance(verdict, Refusal) and verdict.code in ("not_wanted", "evicted")
        if (verdict or on_request) and not (fits := self._transfer.quotas.verdict(record)):
            return fits
        if verdict and self._demand.is_requested(record):
            # Prefer a standing rule as the reason: it still applies after the request is fulfilled.
            return self._wants.verdict_for(peer, record) or verdict
        if isinstance(verdict, Refusal):
            # Our metadata has only the code; our settings and disk give the actual numbers.
            precise = may_receive(rules.myself(), record.kind, rules.settings.disk)
            if isinstance(precise, Refusal) and precise.code == verdict.code:
                return precise
        return verdict

    def _gone(self, peer: PeerId) -> str:
        """Return `left`, `lost` or `refused` for a departed member; empty if it is live or unknown."""
        if self._membership.is_refused(peer):
            return "refused"
        member = self._membership.member(peer)
        return "" if member is None else _GONE.get(member.state, "")

    def _confirmed(self, record: Record, holders: list[PeerId]) -> int:
        """Count the failure domains of `holders`, excluding the origin's. A shared disk counts once."""
        members = self._placement.known_members(holders)
        origin = self._placement.author_of(record)
        domains = {member.failure_domain for member in members if member.name != record.origin}
        return len(domains) - (origin is not None and origin.failure_domain in domains)

    # --- sentences --------------------------------------------------------------------------------

    def _state(
        self, record: Record, peer: PeerId, reason: str, held: bool, wanted: bool, all_gone: str
    ) -> str:
        name = self._name_of(peer)
        shown = self._shared_storage.shared_copy(record.key) if peer == self._me else None
        if shown is not None:
            via = self._name_of(shown.via)
            return (
                f"{name} reads version {shown.record.sequence} at {shown.path}, on the disk that it shares "
                f"with {via}, and needs no copy of its own."
            )
        if held and self._gone(peer):
            return f"{name} has it."
        if held:
            still = "" if wanted else " and keeps it, but would not be given it now"
            return f"{name} has it{still}: {reason}."
        return f"{name} {('wants' if all_gone else 'will get') if wanted else 'does not get'} it: {reason}."

    def _other_holders(self, record: Record, holders: list[PeerId], peer: PeerId) -> str:
        """Return a sentence that lists the other holders."""
        departures = {self._name_of(holder): self._gone(holder) for holder in holders if holder != peer}
        names = [f"{name} ({departures[name]})" if departures[name] else name for name in sorted(departures)]
        also = " also" if peer in holders else ""
        return (
            f"Version {record.sequence} is{also} on {names_text(names)}." if names else "No others have it."
        )

    def _in_bucket(self, record: Record) -> str:
        """Describe what the bucket has of an artifact, and who moves it; empty if there is no bucket."""
        bucket = self._placement.bucket
        if bucket.has_exactly(record):
            readers = bucket.key_holders.ranked(record, writes=False)
            if not readers:
                return "The bucket has it, but no live member can read the bucket."
            return f"The bucket has it; {self._name_of(readers[0])} fetches it if no member does."
        has = f"The bucket has version {sequence}" if (sequence := bucket.sequence(record.key)) else ""
        writers = bucket.key_holders.ranked(record, writes=True)
        if not writers:
            return f"{has}." if has else ""
        return f"{has or 'The bucket lacks it'}; {self._name_of(writers[0])} uploads this one."

    def _survivor(self, record: Record) -> str:
        """Describe the fallback for a version that no live member holds; empty if one does."""
        current = self._placement.current_version(record)
        if current is None:
            if self._membership.is_running_refused(record.origin):
                return f"It is unavailable until {record.origin} is upgraded."
            return "It is lost until a holder returns."
        return f"Version {current.sequence} is used instead." if current.sequence < record.sequence else ""

    def _limit(self, peer: PeerId, name: str) -> str:
        """Describe our upload limit for a node; empty if there is none."""
        limit = self._rules.bandwidth_limit_of(peer)
        if limit.rate is None:
            return ""
        return f"This node sends at most {rate_text(limit.rate)} to {name} ({limit.rule})."

    def _held_back(self, record: Record, now: float) -> str:
        """Describe the open breakers if they block every live holder of a version; otherwise empty."""
        holders = self._placement.live_peers(self._placement.sources(record))
        views = [view for peer in holders if (view := self._breakers.open_for(peer, now)) is not None]
        if not views or len(views) < len(holders):
            return ""
        first = min(views, key=lambda view: view.seconds)
        name = self._name_of(first.peer)
        why = f"({first.reason})"
        seconds = first.seconds
        if first.route == BY_DIALLING:
            seconds = min(seconds, self._dialing.retry_in(first.peer, now))
        again = f"is tried again in {seconds:.0f} s"
        if len(views) == 1:
            return f"{name}, the only node that has it, cannot be reached {why}; it {again}."
        return f"None of the {len(views)} nodes that have it can be reached; {name} {why} {again}."

    def _all_gone(self, record: Record) -> str:
        """Return a sentence if all holders of a version have left or are lost; otherwise empty."""
        holders = self._placement.sources(record)
        names = [f"{self._name_of(peer)} ({self._gone(peer)})" for peer in holders if self._gone(peer)]
        if not names or len(names) < len(holders) or self._placement.bucket.serves(record):
            return ""
        return f"All nodes that have it are gone: {names_text(sorted(names))}."


def _of_the_node(text: str, name: str) -> str:
    """Rephrase a reason so that it does not repeat the node's name."""
    if text.startswith(f"{name}: "):
        return text.removeprefix(f"{name}: ")
    return f"it {text.removeprefix(f'{name} ')}" if text.startswith(f"{name} ") else text


def _copies(origin: str, count: int, wanted: int) -> str:
    """Return a sentence that compares the actual and the wanted number of copies."""
    there = ("is no copy", "is 1 copy", f"are {count} copies")[min(count, 2)]
    enough = "enough" if count >= wanted else "wanted"
    need = f"{wanted} {'is' if wanted == 1 else 'are'} {enough}" if wanted else "no more are wanted"
    return f"Beside the one on {origin} there {there}; {need}."


# --- waiting downloads ----------------------------------------------------------------------------
# This list is not persisted. After a restart it is rebuilt from the catalog and from the persisted requests
# and disk failure counts (`policy/persisted_flags.py`), so their limits bound it too.

_TURN = "queued behind other downloads"


class Waiting:
    """A read-only list of the downloads that are waiting, with the reason and the next retry."""

    def __init__(self, context: Context) -> None:
        self._transfer = context.transfer
        self._placement = context.placement
        self._membership = context.membership
        self._breakers = context.breakers
        self._dialing = context.dialing

    def first(self, most: int, now: float) -> list[WaitingView]:
        """Return up to `most` entries: those with no source, then those our disk refused, then queued."""
        return list(islice(self._all(now), most))

    def count(self) -> int:
        """Return the number of waiting downloads."""
        return self._transfer.progress.waiting() + sum(map(_waits, self._transfer.pulls()))

    def _all(self, now: float) -> Iterator[WaitingView]:
        progress = self._transfer.progress
        for pull in filter(_waits, self._transfer.pulls()):
            reason, seconds = self._why(pull.record, progress.refusals(pull), pull.search_at, now)
            yield _waiting_view(pull.record, reason, seconds)
        for record, _, _, refusals in self._transfer.unserved:
            reason, seconds = self._why(record, refusals, self._transfer.unserved.check_at, now)
            yield _waiting_view(record, reason, seconds)
        for due, record, reason in progress.refused():
            yield _waiting_view(record, reason, max(0.0, due - now))
        for record in self._transfer.backlog.queue.records():
            yield _waiting_view(record, _TURN, None)

    def _why(self, record: Record, refusals: str, due: float, now: float) -> tuple[str, float | None]:
        """Return why no peer is serving a version, and the seconds until the next attempt."""
        name_of = self._membership.name_of
        sources = self._placement.sources(record)
        if not sources:
            return NO_HOLDER, None
        here = self._placement.live_peers(sources)
        if not here:
            names = names_text(sorted(map(name_of, sources)))
            return f"{names} left or is lost" if len(sources) == 1 else f"{names} left or are lost", None
        if any(map(self._dialing.linked, here)):
            return refusals or "nobody answers", None if due == NEVER else max(0.0, due - now)
        views = self._breakers.views(now)
        reasons = {view.peer: view.reason for view in views if view.route == BY_DIALLING}
        # Use the redial time, not the breaker's: awaited peers are dialled sooner
        # (`Machines._not_dialled_until`).
        tries = [(self._dialing.retry_in(peer, now), name_of(peer), reasons.get(peer, "")) for peer in here]
        seconds, name, reason = min(tries)
        return f"{name} cannot be reached{f': {reason}' if reason else ''}", seconds


def _waiting_view(record: Record, reason: str, seconds: float | None) -> WaitingView:
    return WaitingView(record.key.text, record.sequence, record.size, reason, seconds)


def _waits(pull: Pull) -> bool:
    return (
        pull.phase in ASKING
        and not pull.asked
        and not pull.copying
        and (pull.stall_reported or not pull.holders)
    )
