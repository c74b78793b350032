"""What holders say about a download: the chunks that they have, manifest pages, and refusals."""

from ringgossip._base.bit_set import full_set
from ringgossip.content.manifest import changed_page
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.core import LinkId, Out, RandomSource
from ringgossip.protocol.download.lifecycle import Lifecycle
from ringgossip.protocol.download.phases import Phases
from ringgossip.protocol.download.pull import ALL, Pull
from ringgossip.protocol.download.request_scheduler import RequestScheduler
from ringgossip.protocol.download.slots import Slots
from ringgossip.protocol.download.source_availability import SourceAvailability
from ringgossip.protocol.download.sources import ChunkSource, HolderSearch
from ringgossip.wire.messages import EXCLUDED_FROM, Busy, Have, HaveMore, Message, NoChunks, Page

_WITHHELD = 60.0  # seconds until a peer that excludes us from a kind is asked for it again


class Replies:
    """Handles every message from a holder except chunks."""

    def __init__(
        self,
        *,
        slots: Slots,
        availability: SourceAvailability,
        lifecycle: Lifecycle,
        phases: Phases,
        scheduler: RequestScheduler,
        search: HolderSearch,
        rng: RandomSource,
    ) -> None:
        self._slots = slots
        self._availability = availability
        self._lifecycle = lifecycle
        self._phases = phases
        self._scheduler = scheduler
        self._search = search
        self._rng = rng

    def receive(self, message: Message, sender: PeerId, source: Address | LinkId, now: float) -> Out:
        """Handle a message from a holder."""
        giver = self._scheduler.sources.get(sender)
        if giver is None:
            return []
        match message:
            case Have():
                return self._heard_have(giver, message, now)
            case HaveMore():
                pull = self._slots.by_root.get(message.root)
                if pull is not None:
                    pull.add_to_holder(sender, message.indices)
                    return self._has_more(giver, pull, now)
            case Page():
                return self._heard_page(giver, message, now)
            case Busy():
                return self._heard_busy(giver, message, now)
            case NoChunks():
                return self._scheduler.answered(giver) + self._heard_no(giver, message, now)
        return []

    def holder_known(self, root: bytes, peer: PeerId, now: float) -> Out:
        """Handle a peer's announcement of a complete copy."""
        pull = self._slots.by_root.get(root)
        if pull is None:
            return []
        source = self._scheduler.sources.get(peer)
        if source is not None:
            if not self._search.is_welcome(pull, peer):
                return []
            pull.set_holder(peer, ALL)
            return self._has_more(source, pull, now)
        pull.search_at = now
        return self._search.add_holders(pull, now)

    def _heard_have(self, giver: ChunkSource, message: Have, now: float) -> Out:
        pull = self._slots.by_root.get(message.root)
        if pull is None:
            return []
        if message.state == 2:
            pull.set_holder(giver.peer, ALL)
        elif message.state == 0:
            pull.drop_holder(giver.peer)
            return self._declined(pull, now)
        elif not pull.verified:
            pull.hear_some(giver.peer, 0)
        elif message.offset % 8 == 0 and message.offset < pull.count:
            chunks = int.from_bytes(message.bitmap, "little") << message.offset
            pull.hear_some(giver.peer, chunks & full_set(pull.count))
        return self._has_more(giver, pull, now)

    def _has_more(self, source: ChunkSource, pull: Pull, now: float) -> Out:
        """Send requests to a source that has announced more chunks.

        If every chunk is already requested, it can only get hedges, so other sources need no rescheduling.
        """
        self._scheduler.schedule_hedge_scan(pull, now)
        return self._scheduler.refill(source, now, alone=pull.verified and not pull.needed)

    def _heard_page(self, giver: ChunkSource, message: Page, now: float) -> Out:
        pending = giver.requests.get(message.request)
        position = (message.level, message.index)
        if pending is None or position not in pending.pages:
            return []
        giver.progressed(pending, now)
        giver.answered(pending, pending.pages.index(position))
        out = self._scheduler.answered(giver)
        pull = self._slots.by_root.get(pending.root)
        if pull is None or pull.builder is None:
            return out + self._scheduler.fill(now)
        if pull.pages_asked.get(position) == giver.peer:
            del pull.pages_asked[position]
        data: bytes | None = message.data
        if message.changes:
            before = None if pull.base is None else pull.base.find_page(*position)
            data = None if before is None else changed_page(before, message.data)
        if data is None or not pull.builder.add(message.level, message.index, data):
            # Until the top page verifies, the record may be at fault rather than the sender.
            if pull.builder.begun or giver.peer in self._availability.holders(pull.record):
                giver.lied(pull.root, now)
            pull.drop_holder(giver.peer)
            return out + self._scheduler.fill(now)
        pull.last_progress = now
        return out + self._phases.manifest_progress(pull, now, searched=message.level == 0)

    def _heard_busy(self, giver: ChunkSource, message: Busy, now: float) -> Out:
        pending = giver.requests.get(message.request)
        if pending is None:
            return self._scheduler.answered(giver) + self._scheduler.fill(now)
        pause = min(max(message.retry_after, 0.05), 60.0)
        until = now + pause * (1 + 0.5 * self._rng.random())
        giver.refuses(message.reason, now)
        if message.reason and not pending.critical:
            giver.spent_until = until
        else:
            giver.busy_until = until
        self._scheduler.refused(giver, pending)
        out = self._scheduler.answered(giver) + self._scheduler.fill(now)
        pull = self._slots.by_root.get(pending.root)
        return out + self._if_stalled(pull, now) if message.reason and pull is not None else out

    def _if_stalled(self, pull: Pull, now: float) -> Out:
        """After a refusal with a reason, report the stall at once if no other holder is available."""
        others = any(
            peer in self._scheduler.sources and self._scheduler.sources[peer].may_be_asked(now)
            for peer in pull.holders
        )
        return [] if others or pull.asked else self._availability.report_stall(pull)

    def _heard_no(self, giver: ChunkSource, message: NoChunks, now: float) -> Out:
        pending = giver.requests.get(message.request)
        pull = self._slots.by_root.get(message.root)
        if pending is not None and pending.root == message.root:
            if message.indices and not pending.pages:
                lost = [index for index in message.indices if index in pending.waiting]
                self._scheduler.refund(giver, pending.root, sum(pending.waiting[index] for index in lost))
                for index in message.indices:
                    giver.answered(pending, index)
                if pull is not None:
                    pull.give_back(lost)
            else:
                self._scheduler.give_back(giver, pending)
        if pull is None:
            return self._scheduler.fill(now)
        if message.reason == EXCLUDED_FROM + pull.record.kind:
            if pull.record.kind in giver.withheld and pull.awaits_top_page:
                pull.stall_reported = True  # Report the exclusion once, not at every retry.
            giver.withheld[pull.record.kind] = now + _WITHHELD
        pull.remove_from_holder(giver.peer, message.indices)
        if message.others:
            out = self._search.ask_others(pull, giver.peer, _ids(message.others), now)
            return out + self._scheduler.fill(now)
        # Search again soon, backing off the longer there is no progress.
        pull.search_at = min(pull.search_at, now + 1.0 + 0.1 * max(0.0, now - pull.last_progress))
        return self._declined(pull, now)

    def _declined(self, pull: Pull, now: float) -> Out:
        """Continue with other peers, or another version, after a peer turned out not to have the data."""
        out = self._scheduler.fill(now)
        return out + (
            self._lifecycle.park_if_unserved(pull, now, 0.0) or self._lifecycle.leave_unserved(pull, now, 0.0)
        )


def _ids(joined: bytes) -> list[PeerId]:
    return [PeerId(joined[start : start + 16]) for start in range(0, len(joined), 16)]
