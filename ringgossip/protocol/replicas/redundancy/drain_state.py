"""The state of a running drain (`drain.py`): a `DrainRun`, with a `DrainItem` for each version to secure."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.policy.receiving_rules import Candidate
from ringgossip.protocol.policy.weights import quality_of, risk_sort_key
from ringgossip.protocol.replicas.holdings.placement import StandIn
from ringgossip.protocol.replicas.holdings.required_copies import (
    Purpose,
)
from ringgossip.protocol.timers import Deadlines

TICK: Final = 0.5  # seconds between checks of the members that we rely on, and of the handover


class OfferState(Enum):
    """What has become of our offer to one peer."""

    SENT = auto()  # unanswered or accepted
    DECLINED = auto()


class PledgeRequest(NamedTuple):
    """Our last request for one holder's pledge."""

    entry: bytes  # names the version to pledge: key hash, sequence and content hash
    overdue_at: float


class RequestBatch(NamedTuple):
    """What the pledge requests in one message have in common."""

    holder: PeerId
    is_exact: bool
    has_records: bool


@dataclass(slots=True, eq=False)
class DrainItem:
    """A version that the drain covers."""

    record: Record
    since: float  # when it began to lack copies
    # Usually a holder's later version can stand in for ours. An exact item needs copies of this very one.
    is_exact: bool
    is_own: bool  # This node published it.
    is_original: bool = False  # It stands for an unpublished file, and counts as our own. We cannot send it.
    confirmed_copies: int = 0  # the number of failure domains that have confirmed it
    expected_copies: int = 0  # the same, plus the holders that still have time to answer
    # The copies that existed before the drain made any; None until its holders are first asked.
    expected_at_first: int | None = None
    asked: dict[PeerId, PledgeRequest] = field(default_factory=dict)
    answers: dict[PeerId, bool] = field(default_factory=dict)  # holder -> whether it pledged; overdue: False
    offers: dict[PeerId, OfferState] = field(default_factory=dict)  # those of this round
    without_room: dict[PeerId, None] = field(default_factory=dict)  # They declined for their disk or quota.
    offered_at: float = -NEVER

    @property
    def awaits_answer(self) -> bool:
        """Whether its holders have yet to be asked, or one of them still has time to answer."""
        if self.expected_at_first is None:
            return True
        return any(peer not in self.answers for peer in self.asked)

    def is_older_version(self, catalog: Catalog) -> bool:
        """Return whether it is exact and not the catalog's newest, and so needs an `EarlierOffer`."""
        return self.is_exact and self.record != catalog.get(self.record.key)

    def pledged_holders(self) -> list[PeerId]:
        """Return the holders that have granted a pledge."""
        return [peer for peer, is_granted in self.answers.items() if is_granted]

    def unanswered_holders(self) -> list[PeerId]:
        """Return the holders that were asked for a pledge, and still have time to answer."""
        return [peer for peer in self.asked if peer not in self.answers]


class SampledGroup(NamedTuple):
    """Versions with the same announced copies, of which a stop covers only a sample."""

    holders: tuple[PeerId, ...]
    sample: list[Record]
    rest: list[Record]


@dataclass(slots=True)
class DrainRun:
    """A running drain. Requests that overlap share it, and each is answered by its own deadline."""

    began: float
    is_brief: bool = True  # whether all requests were for a brief drain
    is_stop: bool = False  # whether any request came from a stop
    deadlines: dict[int, float] = field(default_factory=dict)  # by ticket, the id of a caller's request
    awaits_more: dict[int, bool] = field(default_factory=dict)  # by ticket: more is about to be published
    items: dict[bytes, list[DrainItem]] = field(default_factory=dict)  # by key hash
    recount: Deadlines = field(default_factory=Deadlines)  # see `schedule_recount`
    sampled: list[SampledGroup] = field(default_factory=list)
    # Whether each version given to `Drain.rely_on` has enough copies; None while that is undecided.
    originals: dict[Record, bool | None] = field(default_factory=dict)
    # Each of these four is a subset of the one before, except that an item with enough copies is
    # `pending` while a stop waits for a node that wants it.
    lacking_copies: dict[DrainItem, None] = field(default_factory=dict)  # They have too few confirmed copies.
    pending: dict[DrainItem, None] = field(default_factory=dict)  # They can get more, so the drain waits.
    to_offer: dict[DrainItem, None] = field(default_factory=dict)  # They need new holders, not only pledges.
    window: dict[DrainItem, None] = field(default_factory=dict)  # They are being offered.
    sole_copy_waits: bool = False  # whether a version with no other copy did not fit into the window
    relied_on: dict[PeerId, None] = field(default_factory=dict)  # the members whose pledges we have counted
    copied: set[Record] = field(default_factory=set)  # the versions that gained a copy, for the report
    queued_requests: dict[RequestBatch, list[StandIn]] = field(default_factory=dict)
    tick_at: float = -NEVER
    wake_at: float = NEVER

    def schedule_recount(self, key_hash: bytes, at: float) -> None:
        """Set when the copies of an artifact's items are counted next."""
        self.recount.set(("", key_hash), at)  # There is only one sort of timer, so it needs no name.

    def recount_now(self, key_hash: bytes, now: float) -> None:
        """Wake the drain at once to count an artifact again, if it has items."""
        if key_hash in self.items:
            self.schedule_recount(key_hash, now)
            self.wake_at = now

    def pop_due_recount(self, now: float) -> bytes | None:
        """Remove and return the key hash of an artifact whose count is due; None if there is none."""
        timer = self.recount.pop_due(now)
        if timer is None:
            return None
        _, key_hash = timer
        assert isinstance(key_hash, bytes)
        return key_hash


def purpose_of(run: DrainRun, *, is_own: bool) -> Purpose:
    """Return which row of `required_copies.NEEDS` applies to a version."""
    if run.is_brief:
        return Purpose.STOP
    if is_own:
        return Purpose.DRAIN_OWN
    return Purpose.DRAIN_HELD


def by_risk(run: DrainRun, items: Iterable[DrainItem]) -> list[DrainItem]:
    """Sort items by fewest expected copies, highest quality, then age. A brief drain puts our own first."""
    ordered = sorted(
        items, key=lambda item: risk_sort_key(item.expected_copies, quality_of(item.record), -item.since)
    )
    if run.is_brief:
        ordered.sort(key=lambda item: not item.is_own)
    return ordered


def linked_and_staying(context: Context, peers: Iterable[PeerId]) -> list[Candidate]:
    """Return those of these peers that have a link to us, are not leaving, and are on another disk."""
    return context.placement.staying_members(filter(context.dialing.linked, peers))
