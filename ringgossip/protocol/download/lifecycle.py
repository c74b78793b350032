"""When a download starts, and when it gives up its slot.

- A download that no peer serves is parked, so that it holds no slot and no reserved space.
- A version that is superseded during its download is finished as long as a peer serves it. Of the versions
  published meanwhile, only the newest is queued.
- A live file may be superseded while its download waits for a busy disk, and its author then drops that
  version. Back in the queue, the download could lose this race for ever. So it moves to the newest version,
  in the same slot, and at once tells the holders to keep that one. It moves once in a turn: a file that no
  holder serves must not keep its slot.
- A shard waits while its model's earlier save is being downloaded. On a slow link each shard would otherwise
  skip other saves, and they would never make a whole one.
- For the same reason, a save that has begun is finished: a newer version waits behind each of its queued
  files. Those start even if they outnumber the slots, because a holder keeps an overwritten save only while
  one of its files is being downloaded.
- The download of a preview goes on as that of its signed version, once that has its
  turn. It is never parked or retried.
- An origin with read restrictions must prove that it has the content. It could otherwise publish the root of
  an artifact that it may not read, have us complete that from our own or other copies, and read it back as
  its own. So the manifest's top page, which the root does not reveal, must come from the origin, or from a
  peer that holds that very version.
"""

from collections.abc import Callable
from operator import attrgetter

from ringgossip.content.chunks import TINY_BYTES
from ringgossip.content.descent import Descent, descent
from ringgossip.content.record import Record
from ringgossip.content.saves import is_same_save, partners_of
from ringgossip.content.series import numbering_of
from ringgossip.content.shards import index_of
from ringgossip.events import TransferStalled
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS, kinds_by_rank
from ringgossip.protocol.core import Abandon, Emit, Finalise, Out, Reserve, TakeOverPreview
from ringgossip.protocol.download.backlog import DownloadBacklog
from ringgossip.protocol.download.download_queue import QueueEntry
from ringgossip.protocol.download.pull import ASKING, Phase, Pull
from ringgossip.protocol.download.request_scheduler import RequestScheduler
from ringgossip.protocol.download.slots import Slots
from ringgossip.protocol.download.source_availability import SourceAvailability
from ringgossip.protocol.download.sources import HolderSearch
from ringgossip.protocol.policy.receiving_rules import Refusal
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.protocol.settings import DownloadSettings

# Seconds that a checkpoint's download waits for a chunk. A worker that dropped one shard for its next version
# would hold shards of different saves, and might never get a whole model.
_SLOWEST_CHUNK = 60.0
STALLED = 30.0  # seconds without progress until a download is reported as stalled


class Lifecycle:
    """Moves versions from the backlog into slots, and back."""

    def __init__(
        self,
        *,
        settings: DownloadSettings,
        inventory: Inventory,
        rules: Rules,
        demand: LocalDemand,
        slots: Slots,
        availability: SourceAvailability,
        backlog: DownloadBacklog,
        scheduler: RequestScheduler,
        search: HolderSearch,
        finalising: Callable[[Record], Finalise],
        is_requested: Callable[[Record], bool],
    ) -> None:
        self._settings = settings
        self._inventory = inventory
        self._rules = rules
        self._demand = demand
        self._slots = slots
        self._availability = availability
        self._backlog = backlog
        self._scheduler = scheduler
        self._search = search
        self._finalising = finalising
        self._is_requested = is_requested
        self._kinds = kinds_by_rank(rules.kinds)

    # --- starting ---------------------------------------------------------------------------------

    def advance(self, now: float) -> Out:
        """Start downloads while slots are free, then fill the request windows."""
        out: Out = []
        self._backlog.begin_turns(now)
        for kind in self._kinds if self._backlog.queue else ():
            postponed: list[QueueEntry] = []
            while (
                self._backlog.queue.first_rank(kind) is not None
                and self._slots.has_room(kind)
                and len(postponed) < 64
            ):
                entry = self._backlog.queue.take(kind, may_be_oldest=self._slots.has_regular_slot())
                out += self._give_turn(entry, postponed, now)
                if entry[-1].key not in self._slots.by_key and entry not in postponed:
                    self._backlog.turns.check(entry[-1])  # It waits for a source, a quota or the disk.
            for entry in postponed:
                self._backlog.queue.put_back(entry)
        out += self._start_rest_of_saves(now)
        return out + self._scheduler.fill(now)

    def _start_rest_of_saves(self, now: float) -> Out:
        """Start the queued files of the saves under way, before the next save overwrites them."""
        out: Out = []
        postponed: list[QueueEntry] = []
        for save in list(self._slots.saves):
            while self._slots.may_share_slot(save) and not postponed:
                entry = self._backlog.queue.take_from_save(save)
                if entry is None:
                    break
                out += self._give_turn(entry, postponed, now, shares_slot=True)
                if entry[-1].key not in self._slots.by_key and not postponed:
                    self._backlog.turns.check(entry[-1])
            if postponed:
                self._backlog.queue.put_back(postponed.pop())
        return out

    def _give_turn(
        self, entry: QueueEntry, postponed: list[QueueEntry], now: float, *, shares_slot: bool = False
    ) -> Out:
        """Start a version that was taken from the queue, or let it wait: for another one, in `postponed`."""
        record = entry[-1]
        if not self._availability.is_served(record, holders := self._availability.candidates(record), now):
            self._backlog.await_source(record, holders, now)
            return []
        if isinstance(full := self._backlog.quotas.verdict(record), Refusal):
            is_first = self._backlog.quotas.enqueue(record, now)
            return _stalled(record, full.sentence) if is_first else []
        if self._awaits_earlier_save(record, now):
            postponed.append(entry)
            return []
        same_root = self._slots.by_root.get(record.root)
        if same_root is not None and self._is_preview_of(same_root, record):
            return self._take_over(same_root, record, entry[4], now)
        if same_root is not None and not self._gives_way(same_root, record, now):
            postponed.append(entry)  # The same content is being downloaded under another name.
            return []
        out: Out = []
        if same_root is not None:
            out += self._stop(same_root, True, now)
            if not same_root.record.is_preview:
                self._backlog.enqueue(same_root.record, now)
        verdict = self._demand.may_receive(record)
        if verdict:
            out += self.start(record, entry[4], now, shares_slot=shares_slot)
        elif isinstance(verdict, Refusal):
            # The policy refuses this version for now, and calls `want` again once it is allowed.
            out += _stalled(record, verdict.sentence)
        return out

    def _awaits_earlier_save(self, record: Record, now: float) -> bool:
        index = index_of(record.name)
        partners = partners_of(record)
        if index is None and not partners:
            return False
        by_author = (pull for pull in self._slots.by_key.values() if pull.record.origin == record.origin)
        if partners:
            related = [pull for pull in by_author if self._is_of_same_files(pull.record, record)]
            saved_at = record.attrs.published_at
        else:
            related = [pull for pull in by_author if index_of(pull.record.name) == index]
            saved_at = record.attrs.saved_at  # Without a mirror, each shard is published on its own.
        earlier = (pull for pull in related if pull.record.attrs.published_at < saved_at)
        return any(now < self._last_served(pull, now) + STALLED for pull in earlier)

    def _is_of_same_files(self, pulled: Record, record: Record) -> bool:
        """Return whether two saves have a name in common, as `model_5.pt` and `model_8.pt` have `last.pt`."""
        is_partner = pulled.name in partners_of(record)
        if not (is_partner or self._is_in_save_of(pulled, record)):
            return False
        # This test comes last: it is slow, and each queued file meets each running download.
        return self._demand.is_for_others(record) or not self._demand.is_for_others(pulled)

    def _is_in_save_of(self, pulled: Record, record: Record) -> bool:
        """Return whether the save of `pulled` has a record's name. Its partners are only about a dozen."""
        if record.name in partners_of(pulled):
            return True
        held = self._demand.held_version(record.key)
        return held is not None and is_same_save(held, pulled)

    def _last_served(self, pull: Pull, now: float) -> float:
        """Return when a download last advanced. A model also does while it queues on a link or our limit."""
        if not _is_offered_checkpoint(pull):
            return pull.last_progress
        sources = filter(None, map(self._scheduler.sources.get, pull.holders))
        # The timeout that marks a source as slow also resets its `last_progress`.
        times = (
            source.last_progress if now >= source.slow_until else source.received_at for source in sources
        )
        limited_until = min(now, self._scheduler.limited_until)
        return max([pull.last_progress, limited_until, *times])

    def _is_preview_of(self, pull: Pull, record: Record) -> bool:
        """Return whether a download is of this version's preview, and has fetched what the version needs."""
        preview = pull.record
        if not preview.is_preview or self._availability.from_bucket(record):
            return False
        identity = attrgetter("key", "signer", "size", "chunk_size")
        return identity(preview) == identity(record) and pull.skipping == self._demand.skipping(record)

    def _take_over(self, pull: Pull, record: Record, urgency: float, now: float) -> Out:
        """Make the download of a preview that of its signed version. Its open requests stay valid."""
        self._slots.remove(pull)
        pull.record = record
        pull.newer = self._backlog.queue.take_newer(record)
        pull.urgency = urgency
        pull.rank = self._demand.rank(record, pull.lane)
        pull.reserves_source = _may_go_soon(record)
        pull.last_progress = pull.search_at = now
        self._slots.add(pull)
        out = [*self.delete_partials(self._backlog.quotas.charge_download(record)), TakeOverPreview(record)]
        if pull.phase is not Phase.PULLING:
            return out
        self._inventory.partial[pull.root] = (record, pull.have)
        out.append(Emit(pull.started_event()))
        if pull.complete and not pull.is_choosing:
            pull.phase = Phase.FINISHING
            out.append(self._finalising(record))
        return out

    def start(self, record: Record, urgency: float, now: float, *, shares_slot: bool = False) -> Out:
        """Begin a download by reserving its space."""
        lane = self._demand.lane(record)
        pull = Pull(record, self._demand.rank(record, lane), now, urgency, lane, last_progress=now)
        pull.shares_slot = shares_slot
        if not record.is_preview:
            pull.newer = self._backlog.queue.take_newer(record)
        pull.from_bucket = self._availability.from_bucket(record)
        pull.reserves_source = _may_go_soon(record)
        self._slots.add(pull)
        pull.skipping = self._demand.skipping(record)
        if self._inventory.holds_content(record) and not self._inventory.is_thin(record):
            # Only the metadata is new, so no chunk is transferred or copied.
            pull.phase = Phase.FINISHING
            return [self._finalising(record)]
        if self._needs_proof(record):
            pull.vouches = lambda peer: (
                self._availability.name_of(peer) == record.origin
                or self._availability.confirmed(peer, record)
            )
        if record.is_preview:
            return [Reserve(record)]
        return [*self.delete_partials(self._backlog.quotas.charge_download(record)), Reserve(record)]

    def settle_lane(self, pull: Pull) -> None:
        """Replace the estimated lane, now that the missing chunks are known. `VACUUM` changes them all."""
        pull.lane = self._demand.lane(pull.record, pull.bytes_to_fetch())
        self._slots.set_rank(pull, self._demand.rank(pull.record, pull.lane))

    def _needs_proof(self, record: Record) -> bool:
        """Return whether a record's root might be that of content which its origin may not read."""
        reader = self._rules.reader(record.signer)
        if reader is None or record.signer == self._rules.me:
            return False
        return not any(reader.may_read(*held.key) for held in self._inventory.with_content(record.root))

    def _gives_way(self, pull: Pull, record: Record, now: float) -> bool:
        """Return whether a download yields to another record with the same root.

        A root commits to size and chunk size, so if those differ, one record is false. They alternate until a
        page verifies. A record whose origin does not prove that it has the content yields too. So does one
        whose holders send nothing: they must not hold up another author's equal file.
        """
        if pull.record.is_preview:
            return True
        is_idle = pull.phase in ASKING and not pull.copying and now >= pull.last_progress + STALLED
        holders_of = self._availability.holders
        if is_idle and not set(holders_of(record)) <= set(holders_of(pull.record)):
            return True
        same = (pull.record.size, pull.record.chunk_size) == (record.size, record.chunk_size)
        if same and pull.vouches is None:
            return False
        unverified = pull.phase is Phase.MANIFEST and pull.awaits_top_page
        return unverified and now >= pull.last_progress + self._settings.look_interval

    # --- moving to a newer version ----------------------------------------------------------------

    def may_move(self, pull: Pull) -> bool:
        """Return whether the waiting newer version may take over a download's slot."""
        record, newer = pull.record, pull.newer
        if newer is None or pull.has_moved or pull.from_bucket or not KINDS[record.kind].live:
            return False
        if self._is_requested(record) or record in self._inventory.as_predecessors:
            return False
        return not _is_part_of_save(record) and descent(record, newer) is Descent.CONTINUES

    def move(self, pull: Pull, now: float) -> Out:
        """Replace a download by that of its newer version, ahead of the queue. Its verified chunks stay."""
        key = pull.record.key
        out = self._stop(pull, True, now)
        postponed: list[QueueEntry] = []
        if (entry := self._backlog.queue.take_artifact(key)) is not None:
            out += self._give_turn(entry, postponed, now)
        for entry in postponed:
            self._backlog.queue.put_back(entry)
        successor = self._slots.by_key.get(key)
        if successor is not None and successor.phase is Phase.RESERVING and not successor.from_bucket:
            successor.has_moved = True
            successor.reserves_source = True
            out += self._search.send_interest(successor, now)
        return out + self.advance(now)

    # --- stopping ---------------------------------------------------------------------------------

    def end(self, pull: Pull) -> None:
        """Free a download's slot and request state."""
        self._slots.remove(pull)
        self._backlog.turns.check(pull.record)
        self._inventory.partial.pop(pull.root, None)
        self._inventory.chunks_at_peers.pop(pull.root, None)
        self._scheduler.forget(pull.root)

    def drop(self, pull: Pull, keep: bool, now: float) -> Out:
        """Stop a download and start the next; `keep` keeps its verified chunks."""
        return self._stop(pull, keep, now) + self.advance(now)

    def drop_preview(self, pull: Pull, now: float) -> Out:
        """Stop the download of a preview, and delete its chunks unless a queued version will use them."""
        # Until we open the partial file, any that has this root is from another, interrupted download.
        has_file = pull.phase in (Phase.PREPARING, Phase.PULLING)
        return self._stop(pull, not has_file or self._backlog.has_content(pull.record), now)

    def _stop(self, pull: Pull, keep: bool, now: float) -> Out:
        out: Out = [Abandon(pull.root, keep)]
        out += self._search.withdraw_interest(pull)
        out += self._scheduler.cancel(pull.root)
        self.end(pull)
        if pull.newer is not None:
            self._backlog.enqueue(pull.newer, now)
        return out

    def delete_partials(self, roots: list[bytes]) -> Out:
        """Delete the partial files of these roots, except those of active downloads."""
        return [Abandon(root, keep=False) for root in roots if root not in self._slots.by_root]

    def leave_unserved(self, pull: Pull, now: float, timeout: float) -> Out:
        """Switch to the waiting newer version if no peer serves the missing part of this one."""
        if pull.newer is None or pull.phase not in ASKING or pull.copying:
            return []
        waited = now - self._last_served(pull, now)
        # Abandon the older version after `timeout` seconds without progress if no peer offers it, or after
        # the `longest` wait even if one does.
        longest = _SLOWEST_CHUNK if _is_offered_checkpoint(pull) else self._settings.silence
        if (waited < timeout or pull.offered()) and waited < longest:
            return []
        if self.may_move(pull):
            return self.move(pull, now)
        return self.drop(pull, keep=True, now=now)

    def park_if_unserved(self, pull: Pull, now: float, timeout: float) -> Out:
        """Free the slot and space of a pull that no peer serves; after `timeout` if others are queued."""
        if pull.phase not in ASKING or pull.asked or pull.pages_asked or pull.copying or pull.newer:
            return []
        record = pull.record
        if record.is_preview:
            return []
        excluded = self._availability.exclusions(self._availability.holders(record), record)
        if now < pull.last_progress + (timeout if self._backlog.queue or excluded else STALLED):
            return []
        announced = self._availability.holders(record)
        holders = [peer for peer in announced if self._availability.is_likely(peer, record)]
        if self._is_worth_keeping(pull, holders, now):
            return []
        out = self._availability.report_stall(pull) + self._stop(pull, True, now)
        self._backlog.await_source(record, holders, now, since=pull.last_progress)
        return out + self.advance(now)

    def _is_worth_keeping(self, pull: Pull, holders: list[PeerId], now: float) -> bool:
        """Return whether an idle download keeps its slot. `holders` are those likely to have the version."""
        record = pull.record
        for peer, chunks in pull.holders.items():
            useful = chunks & pull.needed if pull.verified else pull.takes_pages_from(peer)
            if useful and self._availability.may_serve(peer, now, record):
                return True
        is_stalled = now >= pull.last_progress + STALLED
        if not is_stalled and any(self._availability.may_serve(peer, now, record) for peer in holders):
            return True  # A peer that is being dialled, or refers us to others, gets the whole timeout.
        if self._backlog.queue or self._backlog.backoff:
            return False  # Another download needs the slot or the space.
        # Only a request shows whether a linked holder serves again, and keeping the pull is cheaper than
        # reopening its file for every retry.
        linked = filter(None, map(self._scheduler.sources.get, holders))
        return any(not source.withholds(record.kind, now) for source in linked)

    def retry_later(self, pull: Pull, reason: str, now: float) -> Out:
        """Stop a download that failed on the local disk, and schedule a retry."""
        if pull.record.is_preview:
            return self.drop_preview(pull, now)
        key, record = pull.record.key, pull.newer or pull.record
        pull.newer = None
        out: Out = [
            Emit(TransferStalled(key.text, record.sequence, reason)),
            *self._backlog.backoff.park(record, now, reason),
        ]
        return out + self.drop(pull, keep=True, now=now)

    def refuse(self, pull: Pull, reason: str, keep: bool, now: float) -> Out:
        """Stop a download whose content is invalid, and do not retry it."""
        if pull.record.is_preview:
            return self.drop_preview(pull, now)
        out = self._backlog.backoff.clear(pull.record.key)
        out += self.delete_partials(self._backlog.quotas.refund_download(pull.record.key))
        return [*out, *self._backlog.reject(pull.record, reason), *self.drop(pull, keep, now)]


def _may_go_soon(record: Record) -> bool:
    """Return whether a trainer's next save may delete or overwrite a version before it has arrived.

    A tiny file is not worth the extra messages, unless it is part of a save and has no step in its name.
    On a slow link `step.json` arrives as late as the shards, which cannot be delivered without it.
    """
    if not KINDS[record.kind].has_checkpoints or record.is_preview:
        return False
    return record.size > TINY_BYTES or (bool(record.attrs.partners) and not numbering_of(record.name).step)


def _is_offered_checkpoint(pull: Pull) -> bool:
    is_checkpoint = KINDS[pull.record.kind].has_checkpoints or _is_part_of_save(pull.record)
    return is_checkpoint and bool(pull.asked or pull.offered())


def _is_part_of_save(record: Record) -> bool:
    return index_of(record.name) is not None or bool(record.attrs.partners)


def _stalled(record: Record, reason: str) -> Out:
    return [Emit(TransferStalled(record.key.text, record.sequence, reason))]
