"""Explain why a node has, lacks or will get an artifact, and when.

Any peer can answer for any other, because who wants what follows from node metadata, which every peer has.
The exceptions are another node's explicit requests and `keep:` evictions, which only that node knows.
"""

from collections.abc import Iterator
from enum import Enum, auto
from itertools import islice

from ringgossip._base.text import names_text, rate_text
from ringgossip.content.catalog import Unlisted
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import OperationFailed
from ringgossip.identity import PeerId
from ringgossip.identity.member import MemberState
from ringgossip.problems import Problem, problem
from ringgossip.protocol.bucket.contents import BUCKET_NAME
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import BY_DIALLING, NEVER
from ringgossip.protocol.download.pull import ASKING, Pull
from ringgossip.protocol.download.supply import NO_HOLDER
from ringgossip.protocol.policy.eligibility import No, Verdict, may_receive
from ringgossip.protocol.policy.wanting import Wanted
from ringgossip.protocol.policy.weights import push_weight
from ringgossip.protocol.replicas.shared_storage import SharedStorage
from ringgossip.results import Explanation as Explanation
from ringgossip.results import WaitingView as WaitingView

# --- one artifact at one node -----------------------------------------------------------------

_GONE = {MemberState.LEFT: "left", MemberState.DEAD: "lost"}


class Stall(Enum):
    """Why a download has stalled."""

    NO_HOLDER = auto()
    BUDGET = auto()  # Every holder has spent its send budget.
    FAILURE = auto()


class Explainer:
    """Read-only queries that explain the state of a single artifact."""

    def __init__(self, context: Context, shared_storage: SharedStorage) -> None:
        self._me = context.membership.me
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._membership = context.membership
        self._name_of = context.membership.name_of
        self._breakers = context.breakers
        self._rules = context.rules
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
        own, origin, name = peer == self._me, record.origin, candidate.name
        holders = [*self._replica_map.holders(record), *([self._me] if self._inventory.holds(record) else [])]
        held = peer in holders
        stored = self._placement.bucket.has_exactly(record)
        ended = self._catalog.unlisted(record)
        verdict = self._verdict(record, peer)
        wanted = not ended and (bool(verdict) or name == origin)
        code = verdict.why if isinstance(verdict, Wanted) else verdict.code if isinstance(verdict, No) else ""
        reason = verdict.sentence if isinstance(verdict, Wanted | No) else ""
        left = self._gone(peer)
        coming = wanted and not held and not left
        copies = 0 if ended else self._rules.settings.copies_of(record.kind)

        # What blocks the transfer; the first that applies is reported.
        held_back = self._held_back(record, now) if own and not held else ""
        all_gone = "" if held else self._all_gone(record)
        spent = self._serving.account.spent_until() if coming and not own and self._me in holders else ""
        hindrance = "breaker" if held_back else "absent" if all_gone else "budget" if spent else ""

        said: list[str] = []
        if ended:
            said.append(f"No node wants it any more: {reason.removeprefix(f'{record.key.text}: ')}.")
            said.append(
                "Its replicas and unmodified delivered files are removed, except where it is pinned, or is "
                "the newest checkpoint of its series. The author's own file stays."
                if ended is Unlisted.EXPIRED
                else "Its files stay where they are, unless a `keep:` rule removes them."
            )
        else:
            if name == origin:
                code = "origin"
                said.append(f"{name} published it{'' if held else ', but no copy there is known here'}.")
            else:
                said.append(self._state(record, peer, _of_the_node(reason, name), held, wanted, all_gone))
            if left and held:
                said.append(f"But {name} is gone ({left}): its copy is unavailable.")
            said.append(self._transfer.progress.progress_of(key, now) if own and not all_gone else "")
            said += [held_back, all_gone or self._other_holders(record, holders, peer)]
            said += [self._in_bucket(record), self._survivor(record)]
            said.append(
                _copies(origin, stored + self._confirmed(record, self._placement.living(holders)), copies)
            )
            if spent:
                said.append(f"This node sends it only if it is asked for as critical: {spent}.")
            elif not own and not left and (held or wanted):
                said.append(self._limit(peer, name))
            if coming and not own:
                said.append("" if all_gone else f"For the progress, ask {name} itself.")

        sources = [*self._placement.sources(record), *([self._me] if self._me in holders else [])]
        urgency = self._rules.weights.urgency(record, [each for each in sources if each != peer], now)
        return Explanation(
            record.key.text,
            name,
            code,
            wanted,
            held,
            tuple(sorted({*map(self._name_of, self._placement.living(holders)), *[BUCKET_NAME] * stored})),
            copies,
            self._rules.plan(record.kind).name if origin == self._rules.myself().name else "",
            push_weight(candidate).value,
            urgency[1].value if urgency is not None and coming else None,
            None if own else self._rules.limit_of(peer).rate,
            hindrance,
            " ".join(sentence for sentence in said if sentence),
        )

    def why_not_here(self, record: Record, now: float) -> str:
        """Return a short reason why an awaited version has not arrived, or its progress."""
        verdict = self._verdict(record, self._me)
        if isinstance(verdict, No):
            return f"{self._name_of(self._me)} does not take it: {verdict.sentence}"
        said = (
            self._all_gone(record)
            or self._survivor(record)
            or self._held_back(record, now)
            or self._transfer.progress.progress_of(record.key, now)
        )
        return said.removesuffix(".") or f"version {record.sequence} is known"

    def held_back(self, now: float) -> tuple[str, str] | None:
        """Return an artifact whose holders are all blocked by circuit breakers, with cause and advice."""
        found = self._unreachable(now)
        return found and (found[0], f"{found[1]} Check that its port is open")

    def _unreachable(self, now: float) -> tuple[str, str] | None:
        waiting = [pull.record for pull in self._transfer.pulls()]
        waiting += [parked.record for parked in islice(self._transfer.unserved, 64)]
        return next(((one.key.text, why) for one in waiting if (why := self._held_back(one, now))), None)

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
                f"no answer from {names}" if names else NO_HOLDER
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
        holders = [] if record is None else list(self._placement.living(self._placement.sources(record)))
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

    def _verdict(self, record: Record, peer: PeerId) -> Wanted | Verdict:
        """Return why a node wants a version, or why not, using local details if it is this node."""
        rules = self._rules
        if peer != self._me:
            return rules.wanting_of(peer, record)
        verdict = rules.wanting(record)
        on_request = isinstance(verdict, No) and verdict.code in ("not_wanted", "evicted")
        if (verdict or on_request) and not (fits := self._transfer.quotas.verdict(record)):
            return fits
        if verdict and rules.is_asked(record):
            # Prefer a standing rule as the reason: it still applies after the request is fulfilled.
            return rules.wanting_of(peer, record) or verdict
        if isinstance(verdict, No):
            # Our metadata has only the code; our settings and disk give the actual numbers.
            precise = may_receive(rules.myself(), record.kind, rules.settings.disk)
            if isinstance(precise, No) and precise.code == verdict.code:
                return precise
        return verdict

    def _gone(self, peer: PeerId) -> str:
        """Return `left` or `lost` for a departed member; empty if it is live or unknown."""
        member = self._membership.member(peer)
        return "" if member is None else _GONE.get(member.state, "")

    def _confirmed(self, record: Record, holders: list[PeerId]) -> int:
        """Count the failure domains of `holders`, excluding the origin's. A shared disk counts once."""
        found = [candidate for peer in holders if (candidate := self._rules.candidate(peer)) is not None]
        home = self._membership.peer_named(record.origin)
        origin = None if home is None else self._rules.candidate(home)
        places = dict.fromkeys(candidate.place for candidate in found if candidate.name != record.origin)
        return len(places) - (origin is not None and origin.place in places)

    # --- sentences --------------------------------------------------------------------------------

    def _state(
        self, record: Record, peer: PeerId, reason: str, held: bool, wanted: bool, all_gone: str
    ) -> str:
        name = self._name_of(peer)
        shown = self._shared_storage.shown(record.key) if peer == self._me else None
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
        current = self._placement.current(record)
        if current is None:
            return "It is lost until a holder returns."
        return f"Version {current.sequence} is used instead." if current.sequence < record.sequence else ""

    def _limit(self, peer: PeerId, name: str) -> str:
        """Describe our upload limit for a node; empty if there is none."""
        limit = self._rules.limit_of(peer)
        if limit.rate is None:
            return ""
        return f"This node sends at most {rate_text(limit.rate)} to {name} ({limit.rule})."

    def _held_back(self, record: Record, now: float) -> str:
        """Describe the open breakers if they block every live holder of a version; otherwise empty."""
        holders = self._placement.living(self._placement.sources(record))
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
        for pull in self._transfer.pulls():
            if _waits(pull):
                reason, seconds = self._why(
                    pull.record, self._transfer.progress.refusals(pull), pull.search_at, now
                )
                yield WaitingView(
                    pull.record.key.text, pull.record.sequence, pull.record.size, reason, seconds
                )
        for record, _, _, refusals in self._transfer.unserved:
            reason, seconds = self._why(record, refusals, self._transfer.unserved.check_at, now)
            yield WaitingView(record.key.text, record.sequence, record.size, reason, seconds)
        for due, record, reason in self._transfer.progress.refused():
            seconds = max(0.0, due - now)
            yield WaitingView(record.key.text, record.sequence, record.size, reason, seconds)
        for record in self._transfer.progress.queued():
            yield WaitingView(record.key.text, record.sequence, record.size, _TURN, None)

    def _why(self, record: Record, refusals: str, due: float, now: float) -> tuple[str, float | None]:
        """Return why no peer is serving a version, and the seconds until the next attempt."""
        name_of = self._membership.name_of
        sources = self._placement.sources(record)
        if not sources:
            return NO_HOLDER, None
        here = [peer for peer in sources if self._is_live(peer)]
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

    def _is_live(self, peer: PeerId) -> bool:
        member = self._membership.member(peer)
        return member is not None and member.is_live


def _waits(pull: Pull) -> bool:
    return (
        pull.phase in ASKING
        and not pull.asked
        and not pull.copying
        and (pull.stall_reported or not pull.holders)
    )
