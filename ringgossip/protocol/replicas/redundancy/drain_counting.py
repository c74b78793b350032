"""Count the copies on which a drain (`drain.py`) may rely, and decide what it still has to wait for.

An announced copy is not enough, because its holder may be leaving too. So the drain requests a pledge: an
answer that the holder has checked its copy, and stays. A copy is confirmed if it is pledged, or is in the
bucket. Each failure domain counts once. `holdings/required_copies.py` says how many are enough.

We cannot send an original (`drain.py`), so we only count its copies. With too few, our file is published.

A stop has no second try, so it also waits for a receiver that is expected to appear (`_awaits_receiver`), and
until a node that wants our latest changes has them (`_awaits_consumer`).
"""

from collections.abc import Hashable, Iterable
from itertools import chain
from typing import Final

from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Out
from ringgossip.protocol.replicas.holdings.bucket_holder import BUCKET
from ringgossip.protocol.replicas.holdings.placement import StandIn
from ringgossip.protocol.replicas.holdings.replica_map import ENTRIES_PER_MESSAGE, entry_of
from ringgossip.protocol.replicas.holdings.required_copies import (
    READABLE_BUCKET,
    Copy,
    Holder,
    Purpose,
    are_enough,
    useful_domains,
)
from ringgossip.protocol.replicas.holdings.unsent_versions import UnsentVersions
from ringgossip.protocol.replicas.redundancy.drain_coverage import DrainCoverage
from ringgossip.protocol.replicas.redundancy.drain_offers import DrainOffers
from ringgossip.protocol.replicas.redundancy.drain_state import (
    TICK,
    DrainItem,
    DrainRun,
    PledgeRequest,
    RequestBatch,
    linked_and_staying,
    purpose_of,
)
from ringgossip.wire.messages import MAX_PLEDGE_RECORDS, PledgeWanted

_RECENT: Final = 300.0  # seconds; a node that still lacks an older version has probably evicted it


class DrainCounting:
    """Requests pledges, and sorts the items of a `DrainRun` into its lists of open work."""

    def __init__(
        self, context: Context, *, coverage: DrainCoverage, offers: DrainOffers, unsent: UnsentVersions
    ) -> None:
        self._context = context
        self._settings = context.settings.replicas
        self._rules = context.rules
        self._wants = context.wants
        self._placement = context.placement
        self._coverage = coverage
        self._offers = offers
        self._unsent = unsent

    # --- versions that we hold ----------------------------------------------------------------------

    def count_item(self, run: DrainRun, item: DrainItem, now: float) -> None:
        """Count the copies of a version, and enter it into the lists of open work where it belongs."""
        was_in_window = item in run.window
        self._coverage.clear_open_work(run, item)
        self._coverage.update_exactness(item)
        if not self._coverage.must_secure(item):
            return
        confirmed = self._recount_confirmed(run, item)
        if not self._are_enough(run, item, confirmed):
            self._seek_more_copies(run, item, confirmed, now)
            if was_in_window and item in run.to_offer:
                run.window[item] = None
        elif self._awaits_consumer(run, item, now):
            run.pending[item] = None
            run.schedule_recount(item.record.key.hash, now + TICK)

    def _recount_confirmed(self, run: DrainRun, item: DrainItem) -> list[Copy]:
        """Return the pledged copies and the bucket's, and note them in the item and the run."""
        record = item.record
        holders = self._placement.staying_members(item.pledged_holders())
        run.relied_on |= {holder.peer: None for holder in holders}
        copies = self._placement.copies_on_nodes(record, holders, as_ours=item.is_original)
        copies.append(Copy(BUCKET, self._placement.bucket.evidence(record, is_exact=item.is_exact)))
        item.confirmed_copies = len(self._useful_domains(run, item, copies))
        if item.expected_at_first is not None and item.confirmed_copies > item.expected_at_first:
            run.copied.add(record)
        return copies

    def _seek_more_copies(self, run: DrainRun, item: DrainItem, confirmed: list[Copy], now: float) -> None:
        """Request pledges for a version with too few copies, and decide whether it needs offers too.

        The `confirmed` copies are pledged or in the bucket. The `expected` ones add the holders that still
        have time to answer. The `possible` ones add every node, or the bucket, that could get a copy.

        The item is put into `run.lacking_copies`, for the report. If more copies are possible, it is also
        `pending`, so the drain waits. If they need new holders, it is also in `to_offer`.
        """
        stand_ins = self._stand_ins(item)
        expected = self._request_pledges(run, item, stand_ins, confirmed, now)
        expected_domains = self._useful_domains(run, item, expected)
        self._note_expected(item, expected_domains)
        if self._are_enough(run, item, expected):
            possible = expected_domains  # No new holder is needed.
        else:
            # `bucket/rules/audit.py` verifies these.
            self._placement.short_in_drain[item.record] = item.is_exact
            possible = expected_domains | self._possible_domains(item, stand_ins)

        without_room = self._placement.staying_members(item.without_room)
        full_disks = {member.failure_domain for member in without_room if member.peer not in stand_ins}
        has_all_possible = item.confirmed_copies >= len(possible - full_disks)
        if has_all_possible and self._suffice_in_small_cluster(item, confirmed):
            return
        if run.is_brief and not item.is_own:
            possible -= full_disks  # A restart does not wait for others to make room.

        run.lacking_copies[item] = None
        if item.confirmed_copies < len(possible) or self._awaits_receiver(run, item, possible):
            run.pending[item] = None
        if item.expected_copies < len(possible):
            run.to_offer[item] = None
        run.schedule_recount(item.record.key.hash, now + self._settings.drain_patience)

    def _note_expected(self, item: DrainItem, domains: set[Hashable]) -> None:
        """Store an item's number of expected copies. The first such number is the report's baseline."""
        item.expected_copies = len(domains)
        if item.expected_at_first is not None:
            return
        item.expected_at_first = len(domains)
        if BUCKET not in domains and self._placement.bucket.serves(item.record):
            # A copy in the bucket that has yet to be verified must not be reported as made by this drain.
            item.expected_at_first += 1

    def _possible_domains(self, item: DrainItem, holders: Iterable[PeerId]) -> set[Hashable]:
        """Return the failure domains that have a version or could get it."""
        if self._context.ended_versions.unlisted_reason(item.record):
            return set()  # Only our pin keeps it, and no node would take it.
        members = (*self._placement.staying_members(holders), *self._offers.receivers(item))
        domains: set[Hashable] = {member.failure_domain for member in members}
        bucket = self._placement.bucket
        if bucket.takes(item.record.kind) or bucket.serves(item.record):
            domains.add(BUCKET)
        return domains

    def _awaits_receiver(self, run: DrainRun, item: DrainItem, possible: set[Hashable]) -> bool:
        """Return whether a receiver may yet appear that is worth waiting for.

        A short job publishes a file and stops before it has joined the cluster. It knows no member that could
        take the file, but is likely to reach one in a moment.
        """
        if self._placement.bucket.is_probed:
            return True  # We are still testing whether our access to the bucket works.
        is_stranded = run.is_stop and not possible and item.record.key in self._unsent
        return is_stranded and self._unsent.expects_receiver(item.record.kind)

    def _awaits_consumer(self, run: DrainRun, item: DrainItem, now: float) -> bool:
        """Return whether a stop waits for a node that wants a version of ours which only backups have.

        A worker writes its last games and stops. Another worker has a backup copy, which is enough for a
        stop. But the trainer is linked and lacks them, so we wait for it, if the version is at most `_RECENT`
        seconds old.
        """
        record = item.record
        placement = self._placement
        if not run.is_brief:
            return False
        if not item.is_own or item.is_exact:
            return False
        age = self._context.clock.wall(now) - record.attrs.published_at / 1000
        if age > _RECENT:
            return False
        holders = placement.staying_members(placement.other_holders(record))
        announced_copies = placement.copies_with_bucket(record, holders)
        if any(copy.holder & (Holder.CONSUMER | READABLE_BUCKET) for copy in announced_copies):
            return False
        downloaders = linked_and_staying(self._context, self._wants.chosen_holder_ids(record))
        future_copies = placement.copies_on_nodes(record, downloaders)
        return any(copy.holder is Holder.CONSUMER for copy in future_copies)

    # --- originals ----------------------------------------------------------------------------------

    def count_original(self, run: DrainRun, item: DrainItem, now: float) -> None:
        """Count an original's copies, and decide whether they are enough once no further answer is expected.

        If a holder departs after that, it is too late to publish the file, so the drain reports the version.
        """
        record = item.record
        was_confirmed = run.originals[record]
        if was_confirmed is False:
            return  # Our own file is published instead.
        run.lacking_copies.pop(item, None)
        run.pending.pop(item, None)
        confirmed = self._recount_confirmed(run, item)
        stand_ins = self._stand_ins(item)
        if self._is_original_secure(run, item, confirmed, stand_ins):
            run.originals[record] = True
            return

        expected = self._request_pledges(run, item, stand_ins, confirmed, now)
        awaits_pledge = len(expected) > len(confirmed)
        # Half of the time must remain for publishing the file, in case the bucket does not answer.
        halfway = (item.since + max(run.deadlines.values())) / 2
        awaits_audit = now < halfway and Copy(BUCKET, Holder.BUCKET_READABLE) in confirmed
        if awaits_audit:
            self._placement.short_in_drain.setdefault(record, item.is_exact)
        if awaits_pledge or awaits_audit:
            run.pending[item] = None
        elif was_confirmed is None:  # It was undecided, so our file can still be published.
            run.originals[record] = False
            item.answers.clear()
            item.asked.clear()
            return
        run.lacking_copies[item] = None
        run.schedule_recount(record.key.hash, now + self._settings.drain_patience)

    def _is_original_secure(
        self, run: DrainRun, item: DrainItem, confirmed: list[Copy], holders: Iterable[PeerId]
    ) -> bool:
        """Return whether an original has enough copies, or all that a small cluster can hold."""
        if self._are_enough(run, item, confirmed):
            return True
        if not self._suffice_in_small_cluster(item, confirmed):
            return False
        return item.confirmed_copies >= len(self._possible_domains(item, holders))

    # --- how many copies are enough -----------------------------------------------------------------

    def _are_enough(self, run: DrainRun, item: DrainItem, copies: list[Copy]) -> bool:
        """Return whether these copies secure an item, by this drain's row of `required_copies.NEEDS`."""
        if not item.is_own and self._is_replaced_by_other_author(item.record):
            target = 1  # Its author has often replaced its file too, and cannot take it back.
        else:
            target = self._coverage.target_copies(item.record)
        return are_enough(purpose_of(run, is_own=item.is_own), copies, target=target)

    def _is_replaced_by_other_author(self, record: Record) -> bool:
        """Return whether we also hold another author's newer file of this name, which replaces this one.

        Trainer B takes over from A, and publishes its own `best.pth`. A's file is then superseded, unless we
        are A, or it is pinned or offloaded.
        """
        context = self._context
        is_kept = record.attrs.offloaded or record.attrs.pinned or context.flags.is_pinned(record.key)
        if is_kept or self._coverage.is_own(record):
            return False
        if not context.catalog.newer_author(record):
            return False
        latest = context.catalog.latest(record.kind, record.name)
        return latest is not None and context.inventory.holds(latest)

    def _useful_domains(self, run: DrainRun, item: DrainItem, copies: list[Copy]) -> set[Hashable]:
        """Return the failure domains of those of these copies that count for an item."""
        return useful_domains(purpose_of(run, is_own=item.is_own), copies)

    def _suffice_in_small_cluster(self, item: DrainItem, confirmed: list[Copy]) -> bool:
        """Return whether these copies will do in a cluster that cannot hold more.

        A cluster has one worker and one trainer. The worker can drain once the trainer, a non-ephemeral node
        that wants the data, has it. That holds only if the user has not set `copies`.
        """
        is_default = self._rules.settings.has_default_copies(item.record.kind)
        return is_default and are_enough(Purpose.DRAIN_SMALL, confirmed)

    # --- pledges ------------------------------------------------------------------------------------

    def _stand_ins(self, item: DrainItem) -> dict[PeerId, StandIn]:
        """Return the members to ask for a pledge, each with the version that it should pledge."""
        record = item.record
        stand_ins = self._placement.stand_ins(record, item.is_exact)
        author = self._context.membership.peer_named(record.origin)
        if author is not None and not item.is_exact and author not in item.answers:
            # We may not have heard yet what the author holds.
            stand_ins.setdefault(author, _stand_in_at_author(record))
        offloader = self._placement.author_as_last_resort(record)
        if offloader is not None and self._context.replica_map.has_copy(offloader.peer, record):
            # The author has taken an offloaded version back.
            stand_ins.setdefault(offloader.peer, StandIn(entry_of(record), is_exact=True))
        return stand_ins

    def _request_pledges(
        self,
        run: DrainRun,
        item: DrainItem,
        stand_ins: dict[PeerId, StandIn],
        confirmed: list[Copy],
        now: float,
    ) -> list[Copy]:
        """Queue pledge requests to as many holders as needed, or to all once one has refused or timed out.

        Returns the expected copies: `confirmed`, and those of the holders that still have time to answer. An
        overdue answer counts as a refusal, and its request is repeated.
        """
        linked = self._context.dialing.linked
        not_pledged = (peer for peer in stand_ins if not item.answers.get(peer))
        holders = self._placement.staying_members(not_pledged)
        # Prefer the holders that were asked already, then linked ones, then those that are not ephemeral.
        holders.sort(
            key=lambda holder: (holder.peer not in item.asked, not linked(holder.peer), holder.ephemeral)
        )
        expected = list(confirmed)
        for holder in holders:
            peer = holder.peer
            if peer not in item.asked:
                none_refused = all(item.answers.values())
                if none_refused and self._are_enough(run, item, expected):
                    continue
                self._queue_pledge_request(run, item, peer, stand_ins[peer], now)
            elif now >= item.asked[peer].overdue_at:
                item.answers[peer] = False
                self._queue_pledge_request(run, item, peer, stand_ins[peer], now)
            if peer not in item.answers:
                expected += self._placement.copies_on_nodes(item.record, [holder])
        return expected

    def _queue_pledge_request(
        self, run: DrainRun, item: DrainItem, peer: PeerId, stand_in: StandIn, now: float
    ) -> None:
        item.asked[peer] = PledgeRequest(stand_in.entry, now + self._settings.drain_patience)
        batch = RequestBatch(peer, stand_in.is_exact, has_records=bool(stand_in.records))
        run.queued_requests.setdefault(batch, []).append(stand_in)

    def send_pledge_requests(self, run: DrainRun) -> Out:
        """Send the queued pledge requests, batched by holder."""
        out: Out = []
        for batch, stand_ins in run.queued_requests.items():
            per_message = MAX_PLEDGE_RECORDS if batch.has_records else ENTRIES_PER_MESSAGE
            for start in range(0, len(stand_ins), per_message):
                part = stand_ins[start : start + per_message]
                entries = b"".join(stand_in.entry for stand_in in part)
                records = tuple(chain.from_iterable(stand_in.records for stand_in in part))
                request = PledgeWanted(entries, batch.is_exact, binding=False, records=records)
                out += self._context.unsent.say(batch.holder, request)
        run.queued_requests.clear()
        return out

    def forget_departed(self, run: DrainRun, now: float) -> None:
        """Discard the pledges of members that have since begun to leave, died, or lost their link."""
        staying = linked_and_staying(self._context, run.relied_on)
        if len(staying) == len(run.relied_on):
            return
        relied_on_before = run.relied_on
        run.relied_on = {member.peer: None for member in staying}
        for peer in relied_on_before:
            if peer not in run.relied_on:
                self._discard_pledges_of(run, peer, now)

    def _discard_pledges_of(self, run: DrainRun, peer: PeerId, now: float) -> None:
        """Turn a member's pledges into refusals, and count those items again."""
        for key_hash, items in run.items.items():
            for item in items:
                if item.answers.get(peer):
                    item.answers[peer] = False
                    run.lacking_copies[item] = None
                    run.pending[item] = None
                    run.recount_now(key_hash, now)


def _stand_in_at_author(record: Record) -> StandIn:
    """Return what a version's author should pledge if we do not know what it holds."""
    if KINDS[record.kind].has_games:
        # A later version will do only if it continues ours. The author needs our record to check that.
        return StandIn(entry_of(record), is_exact=True, records=(record.packed,))
    return StandIn(entry_of(record), is_exact=False)
