"""Decide when an item of a queue is done with, from the batches and receipts in the catalog.

A trainer and an evaluator each have an inbox for `rollouts`. An item is *done* once both have had it taken or
have skipped it, and one has had it taken. Its author then deletes the file, and ends a batch whose items are
all done. If the author is gone, an inbox ends that batch with a cutoff (`content/cutoffs.py`).

| an inbox whose node is | counts |
|---|---|
| alive | yes |
| absent | for `repair_after_seconds`; if we have never met it, from its last heartbeat |
| drained, retired, or ephemeral and absent | no |

What an inbox has had taken stays taken when it no longer counts. `content/batches.py` has the formats.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from ringgossip.content.batches import (
    CHUNK_BYTES,
    HEARTBEAT_NAME,
    Receipt,
    all_items,
    batch_id,
    is_batch,
    is_page,
    pack_receipts,
    page_name,
    receipts_in,
)
from ringgossip.content.manifest import root_hash
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.identity import PeerId
from ringgossip.identity.member import Member
from ringgossip.protocol.catalog.authorship import REPUBLICATION
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Draft
from ringgossip.protocol.membership.node_metadata import DRAINED
from ringgossip.protocol.policy.census import inbox_filter

HEARTBEAT_SECONDS: Final = 60.0
_RATE_SECONDS: Final = 60.0  # over which a worker's rate is averaged
_MIN_RATE_SECONDS: Final = 5.0
_NO_CONTENT: Final = (0, CHUNK_BYTES, root_hash(0, CHUNK_BYTES, b""))


class _Page(NamedTuple):
    record: Record
    receipts: Mapping[bytes, Receipt]


class _Rate:
    """The items that one worker has lately published."""

    def __init__(self) -> None:
        self._batches: deque[tuple[float, int]] = deque()  # the Unix time and the items of each
        self._began = math.inf

    def add(self, batch: Record) -> None:
        published_at = batch.attrs.published_at / 1000
        self._began = min(self._began, published_at)
        self._batches.append((published_at, all_items(batch).bit_count()))
        while self._batches[0][0] < published_at - _RATE_SECONDS:
            self._batches.popleft()

    def per_second(self, wall: float) -> float:
        seconds = min(_RATE_SECONDS, max(_MIN_RATE_SECONDS, wall - self._began))
        items = sum(count for published_at, count in self._batches if published_at >= wall - _RATE_SECONDS)
        return round(items / seconds, 3)


class Queues:
    """An index of the catalog's batches and receipts. It has no timers and no effects."""

    def __init__(self, context: Context, may_return: Callable[[PeerId], bool]) -> None:
        self._may_return = may_return
        self._context = context
        self._catalog = context.catalog
        self._rules = context.rules
        self._membership = context.membership
        self._batches: dict[str, dict[ArtifactKey, Record]] = {}  # by kind
        self._pages: dict[tuple[str, str], dict[str, _Page]] = {}  # by kind and name, and then by inbox
        self._rates: dict[str, dict[str, _Rate]] = {}  # by kind and worker

    def on_record_admitted(self, record: Record) -> None:
        """Note a record that is new in the catalog, or was stored before the start."""
        if is_batch(record.name):
            batches = self._batches.setdefault(record.kind, {})
            before = batches.pop(record.key, None)
            if not record.withdrawn:
                batches[record.key] = record
                if before is None or before.root != record.root:
                    self._rates.setdefault(record.kind, {}).setdefault(record.origin, _Rate()).add(record)
        elif is_page(record) and self._may_read(record):
            pages = self._pages.setdefault((record.kind, record.name), {})
            pages[record.origin] = _Page(record, receipts_in(record))
            if not record.attrs.receipts:
                del pages[record.origin]
            if not pages:
                del self._pages[record.kind, record.name]

    def _may_read(self, record: Record) -> bool:
        """Return whether a record's signer could have an inbox. Only then may it cause deletions."""
        reader = self._rules.reader(record.signer)
        return reader is None or reader.may_read_kind(record.kind)

    # --- batches ----------------------------------------------------------------------------------

    def kinds(self) -> list[str]:
        """Return the kinds that have, or since the start have had, a batch."""
        return list(self._batches)

    def batches(self, kind: str) -> list[Record]:
        """Return the listed batches of a kind."""
        batches = self._batches.get(kind, {})
        for key in [key for key, batch in batches.items() if self._catalog.unlisted(batch)]:
            del batches[key]
        return list(batches.values())

    def was_ended_by_an_inbox(self, batch: Record) -> bool:
        """Return whether an inbox has ended a batch in the absence of its author, so that it is all done."""
        if not self._catalog.cutoffs.is_cut_off(batch):
            return False
        others = self._catalog.unarchived_records_named(batch.kind, batch.name)
        cutoffs = (other for other in others if other.attrs.cutoff > batch.attrs.published_at)
        return any(map(self._may_read, cutoffs))

    # --- receipts ---------------------------------------------------------------------------------

    def receipts(self, batch: Record, before: float | None = None) -> dict[str, Receipt]:
        """Return each inbox's receipt for a batch; with `before`, if it was signed by that Unix time."""
        id_ = batch_id(batch)
        return {
            inbox: page.receipts[id_]
            for inbox, page in self._pages.get((batch.kind, page_name(batch)), {}).items()
            if id_ in page.receipts and (before is None or page.record.attrs.published_at < 1000 * before)
        }

    def done(self, batch: Record, inboxes: Iterable[str]) -> int:
        """Return `done_items` by the current receipts."""
        return done_items(batch, self.receipts(batch), inboxes)

    def own_pages(self, kind: str) -> dict[str, Mapping[bytes, Receipt]]:
        """Return the receipts that this node has signed, by the name of their page."""
        name = self._context.name
        return {
            page: by_inbox[name].receipts
            for (page_kind, page), by_inbox in self._pages.items()
            if page_kind == kind and page != HEARTBEAT_NAME and name in by_inbox
        }

    # --- inboxes ----------------------------------------------------------------------------------

    def inboxes(self, kind: str, now: float) -> list[str]:
        """Return the nodes whose inboxes count, by the module's table."""
        members = self._membership.members()
        counted = [member.name for member in members if self._counts(member, kind, now)]
        known = {member.name for member in members}
        horizon = (
            self._context.clock.wall(now) - self._rules.settings.repair_after_seconds - HEARTBEAT_SECONDS
        )
        for name, (heartbeat, _) in self._pages.get((kind, HEARTBEAT_NAME), {}).items():
            is_recent = heartbeat.attrs.published_at > 1000 * horizon
            if is_recent and name not in known and not self._catalog.retired(name):
                counted.append(name)
        return counted

    def _counts(self, member: Member, kind: str, now: float) -> bool:
        candidate = self._rules.candidate(member.peer)
        if candidate is None or inbox_filter(candidate.filters, kind) is None:
            return False
        if DRAINED in member.facts.abilities or not (
            candidate.reader is None or candidate.reader.may_read_kind(kind)
        ):
            return False
        if member.is_live:
            return True
        if not self._may_return(member.peer):
            return False
        return now < self._membership.gone_since(member.peer) + self._rules.settings.repair_after_seconds

    # --- for people -------------------------------------------------------------------------------

    def to_json(self, now: float) -> list[dict[str, Any]]:
        """Return the `queues` of `status`: for each kind, the items that are not done, and who adds them."""
        rows = []
        wall = self._context.clock.wall(now)
        for kind in self.kinds():
            inboxes = self.inboxes(kind, now)
            waiting = Counter[str]()
            oldest = math.inf
            for batch in self.batches(kind):
                if count := (all_items(batch) & ~self.done(batch, inboxes)).bit_count():
                    waiting[batch.origin] += count
                    oldest = min(oldest, batch.attrs.published_at / 1000)
            workers = [
                {"node": name, "waiting": waiting[name], "items_per_second": rate.per_second(wall)}
                for name, rate in sorted(self._rates.get(kind, {}).items())
            ]
            rows.append(
                {
                    "kind": kind,
                    "waiting": waiting.total(),
                    "oldest_seconds": round(max(0.0, wall - oldest), 1) if waiting else None,
                    "inboxes": inboxes,
                    # A living worker that has stopped producing stays, with a rate of 0.
                    "workers": [
                        row
                        for row in workers
                        if row["waiting"] or row["items_per_second"] or self._is_live(str(row["node"]))
                    ],
                }
            )
        return rows

    def _is_live(self, name: str) -> bool:
        peer = self._membership.peer_named(name)
        return peer is not None and self._membership.is_live(peer)


def done_items(batch: Record, receipts: Mapping[str, Receipt], inboxes: Iterable[str]) -> int:
    """Return the bit set of the items that are done, given the `inboxes` that count."""
    done = 0
    for receipt in receipts.values():
        done |= receipt.taken & all_items(batch)
    for inbox in inboxes:
        receipt = receipts.get(inbox, Receipt())
        done &= receipt.taken | receipt.skipped
    return done


def page_draft(kind: str, name: str, receipts: Mapping[bytes, Receipt]) -> Draft:
    """Return the draft of a page with these receipts."""
    attrs = VersionAttributes(expired=True, receipts=pack_receipts(receipts))
    return Draft(REPUBLICATION, kind, name, *_NO_CONTENT, {}, withdrawn=True, attrs=attrs, forced=True)


def heartbeat_draft(kind: str) -> Draft:
    """Return the draft of a heartbeat. It has a receipt for no batch, because an empty page is archived."""
    return page_draft(kind, HEARTBEAT_NAME, {b"": Receipt(skipped=1)})
