"""The batches of one outbox: publish them, keep them usable, and end them. `rules/batching.py` decides."""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip._base.text import count_text, names_text
from ringgossip.config import ShareFolder
from ringgossip.content.batches import batch_name
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused
from ringgossip.net.thread_pools import Workers
from ringgossip.queues.batch_files import Origins, is_intact, pack, read_items
from ringgossip.queues.host import Host, Publish
from ringgossip.queues.reserve import Reserve
from ringgossip.queues.rules import batching
from ringgossip.queues.rules.batching import FULL_BYTES, OwnBatch
from ringgossip.queues.rules.items import Item, numbers_of
from ringgossip.queues.rules.numbers import Block, batch_metadata, bit_of, bits_of
from ringgossip.queues.rules.sent import FileState, Sent, SentItems
from ringgossip.queues.stuck_batches import StuckBatches
from ringgossip.storage.files.disk import free_bytes, remove

NO_ROOM: Final = "has no room for a copy of the next item"
_REUSE_SECONDS: Final = 2.0  # If a new batch takes a slot in this time, the old one needs no tombstone.
_PARTLY_DONE_SECONDS: Final = 3.0
_LOST_SECONDS: Final = 60.0  # for a holder of a batch to make itself known
_RETRY: Final = 5.0
_MIN_BYTES: Final = 1 << 20  # The index needs some room too.


class OwnBatches:
    """The batches that this node has not ended, of one kind."""

    def __init__(
        self,
        share: ShareFolder,
        host: Host,
        items: SentItems,
        *,
        thread: Workers,
        publish: Publish,
        send_anew: Callable[[str], None],
    ) -> None:
        self.no_room = ""  # why the next batch cannot be written
        self.lacking: dict[Block, int] = {}  # the open numbers that no usable batch has
        self._share = share
        self._host = host
        self._query = host.core.query
        self._items = items
        self._thread = thread
        self._publish = publish
        self._send_anew = send_anew
        self._batches: dict[str, OwnBatch] = {}  # by name
        self._stuck = StuckBatches(share.kind, host, thread)
        self._reserve = Reserve(host.store.data, share.kind)
        self._ages = count()
        self._last_name = ""
        self._free_since: dict[str, float] = {}  # of the obsolete batches
        self._unreadable: dict[Sent, float] = {}  # when we try again to pack it
        self._lost_since: dict[tuple[Block, int], float] = {}
        self._repaired: set[str] = set()  # the batches that were packed again since `verify`

    def __len__(self) -> int:
        return len(self._batches)

    # --- following the catalog --------------------------------------------------------------------

    async def follow_catalog(self) -> None:
        """Make our batches those of the catalog. The records of a lost data folder may come back late."""
        records = self._host.queues.unended(self._share.kind, self._query.name)
        known, self._batches = self._batches, {}
        new = []
        for record in records:
            batch = known.get(record.name)
            if batch is not None and batch.record.root == record.root:  # A pin keeps the root.
                batch.record = record
                self._batches[record.name] = batch
            else:
                new.append(record)
        for record in sorted(new, key=lambda record: (numbers_of(record).turn, record.attrs.published_at)):
            await self._adopt(record)
        self.refresh()

    async def _adopt(self, record: Record) -> None:
        """Add a batch from before the start, and those of its items that the ledger lacks."""
        block, bits, turn = numbers_of(record)
        batch = self._add(record)
        done = self._host.queues.stated_by_author(record.kind, block).taken
        missing = bits & ~done & ~self._items.known_numbers(block)
        self._items.next_number = max(self._items.next_number, turn + bits.bit_length())
        if not missing:
            return
        items = await self._thread.call(partial(self._items_in, record))
        batch.is_unknown = not items
        self._items.add_unknown(block, missing)
        wall = self._query.wall(trio.current_time())
        for item in items:
            if missing & bit_of(item.number):
                state = FileState(item.end, item.modified_ns)
                place = turn + item.number - items[0].number
                self._items.add(Sent(block, item, place, item.path, state, wall, was_packed=True))

    def _items_in(self, record: Record) -> list[Item]:
        with suppress(OSError, ArtifactRefused):
            if (file := self._host.store.path_of(record)) is not None:
                return [item for item, _ in read_items(file, record)]
        return []

    def _add(self, record: Record) -> OwnBatch:
        now = trio.current_time()
        self._free_since.pop(record.name, None)
        self._batches[record.name] = OwnBatch(record, next(self._ages), now)
        return self._batches[record.name]

    def refresh(self) -> None:
        """Note where each batch is now, and what is open in it."""
        now = trio.current_time()
        for batch in self._batches.values():
            is_listed = not self._query.unlisted(batch.record)
            batch.is_here = is_listed and self._query.holds(batch.record)
            batch.is_elsewhere = is_listed and self._host.queues.is_elsewhere(batch.record)
            still_open = batch.bits & self._items.open.get(batch.block, 0)
            if still_open != batch.open:
                batch.open = still_open
                batch.changed_at = now
            if still_open != batch.bits:
                batch.partly_done_at = min(batch.partly_done_at, now)
        blocks = {batch.block for batch in self._batches.values()}
        self._items.closed = {block: bits for block, bits in self._items.closed.items() if block in blocks}
        self.lacking = batching.unpacked(self._items, self._batches.values())

    def ended_by_an_inbox(self) -> list[tuple[Block, int]]:
        ended = self._host.queues.was_ended_by_an_inbox
        return [(batch.block, batch.bits) for batch in self._batches.values() if ended(batch.record)]

    def partly_done(self) -> list[tuple[Block, int]]:
        """Return the numbers of the batches that stay listed, although some of their items are done.

        Most are wholly done a moment later, and their end says that.
        """
        since = trio.current_time() - _PARTLY_DONE_SECONDS
        batches = (batch for batch in self._batches.values() if batch.open and batch.partly_done_at <= since)
        return [(batch.block, batch.bits) for batch in batches]

    def is_last_under_way(self) -> bool:
        """Return whether our latest batch has yet to reach another node."""
        last = self._batches.get(self._last_name)
        return last is not None and bool(last.open) and not self._host.queues.is_elsewhere(last.record)

    # --- publishing -------------------------------------------------------------------------------

    def to_pack(self, now: float) -> list[Sent]:
        """Return the oldest items that no usable batch has. They are of one block."""
        for block, bits in self.lacking.items():
            items = self._items.items(block, bits)
            if due := [sent for sent in items if now >= self._unreadable.get(sent, now)]:
                return due
        return []

    async def pack(self, items: list[Sent], in_memory: Mapping[Sent, bytes]) -> bool:
        """Publish as many of these items as fit; return False if none does. Raises `OperationFailed`."""
        allowed = await self._allowance(items[0].item.size)
        if allowed < FULL_BYTES:
            await self._release_caches()
        chosen = batching.first_batch(items, min(allowed, FULL_BYTES))
        if chosen[0].item.size > allowed:
            self.no_room = f"{self._host.store.data} {NO_ROOM}"
            return False
        self.no_room = ""
        store, block = self._host.store, chosen[0].block
        absent = bits_of(sent.item.number for sent in chosen if sent not in in_memory)
        of_block = (batch for batch in self._batches.values() if batch.block == block)
        records = [batch.record for batch in of_block if batch.is_here and batch.bits & absent]
        temporary = store.temporary_path()
        try:
            origins = Origins(in_memory, records, self._share.folder)
            packed = await self._thread.call(partial(pack, temporary, chosen, origins, store))
            if packed:
                bits = bits_of(sent.item.number for sent in packed)
                metadata = batch_metadata(block, bits)
                if "mask" not in metadata:  # There is no room for both.
                    metadata = {**self._share.metadata, **metadata}
                batch = self._add(await self._publish(temporary, self._free_name(), metadata))
                self._note_packed(batch, packed)
        finally:
            self._thread.submit(partial(remove, temporary), lambda _: None, lambda _: None)
        self._note_unreadable(set(chosen).difference(packed))
        return True

    async def _allowance(self, wanted: int) -> int:
        """Return how many bytes the next batch may have. Give up the reserve if that is below `wanted`."""
        store = self._host.store
        cached = sum(batch.record.size for batch in self._batches.values() if batch.is_here and batch.open)

        def allowance() -> int:
            return batching.allowance(room=store.room(), free=free_bytes(store.data), cached=cached)

        allowed = await self._thread.call(allowance)
        if allowed < max(wanted, _MIN_BYTES) and not cached:
            await self._thread.call(self._reserve.release)
            return await self._thread.call(allowance)
        return allowed

    async def keep_reserve(self) -> None:
        await self._thread.call(lambda: self._reserve.keep(self._host.store.room()))

    async def _release_caches(self) -> None:
        """Give up our copies of the batches that an inbox has, and whose files are still in the outbox."""
        batches = [batch for batch in self._batches.values() if batch.is_here and batch.is_elsewhere]
        for batch in batches:
            items = self._items.items(batch.block, batch.open)
            are_in_outbox = await self._thread.call(partial(self._are_in_outbox, items))
            if items and are_in_outbox:
                self._host.perform(self._host.core.source_deleted(batch.record, trio.current_time()))

    def _are_in_outbox(self, items: list[Sent]) -> bool:
        return all(sent.source and (self._share.folder / sent.source).exists() for sent in items)

    def _free_name(self) -> str:
        """Skip a slot whose cutoff would end the new batch too, because our clock was set back."""
        kind, now_ms = self._share.kind, 1000 * self._query.wall(trio.current_time())
        for slot in count():
            name = batch_name(self._query.name, slot)
            is_free = name not in self._batches or name in self._free_since
            if is_free and all(
                cutoff.attrs.cutoff < now_ms for cutoff in self._host.queues.cutoffs(kind, name)
            ):
                break
        return name

    def _note_packed(self, batch: OwnBatch, packed: list[Sent]) -> None:
        batch.open = batch.bits
        self._last_name = batch.record.name
        self._repaired.discard(batch.record.name)
        if any(sent.was_packed for sent in packed) and batch.bits & self.lacking.get(batch.block, 0):
            self._repaired.add(batch.record.name)
        for sent in packed:
            sent.was_packed = True
            self._items.changed[sent] = None
            self._unreadable.pop(sent, None)
        self._note_usable(batch.block, batch.bits)

    def note_new(self, sent: Sent) -> None:
        self.lacking[sent.block] = self.lacking.get(sent.block, 0) | bit_of(sent.item.number)

    def _note_usable(self, block: Block, bits: int) -> None:
        self.lacking[block] = self.lacking.get(block, 0) & ~bits
        if not self.lacking[block]:
            del self.lacking[block]

    def _note_unreadable(self, items: set[Sent]) -> None:
        """If a file has changed before its first batch, only its next state is sent. Nothing was promised."""
        for sent in items:
            if sent.was_packed:
                self._unreadable[sent] = trio.current_time() + _RETRY
            else:
                self._give_up(sent.block, bit_of(sent.item.number))

    def _give_up(self, block: Block, bits: int) -> None:
        for sent in self._items.items(block, bits):
            self._unreadable.pop(sent, None)
            if path := sent.source:
                self._items.release_file(path)
                self._send_anew(path)
        self._items.close(block, bits)
        self._note_usable(block, bits)

    # --- upkeep -----------------------------------------------------------------------------------

    async def tidy(self, inboxes: list[str], *, is_resending: bool) -> None:
        """Hash a batch that does not leave, pack what is left of others, and end those that are obsolete.

        After a lost data folder, the inboxes must remember a batch's items while we are sending them again.
        """
        now = trio.current_time()
        living = [inbox for inbox in inboxes if self._query.is_living(inbox, now)]
        await self._stuck.check_one((batch.record for batch in self._batches.values() if batch.open), now)
        self._give_up_lost(now, are_all_here=len(living) == len(inboxes))
        rest = batching.rests(self._items, self._batches.values(), now)
        if rest := [sent for sent in rest if now >= self._unreadable.get(sent, now)]:
            no_room = self.no_room
            await self.pack(rest, {})
            self.no_room = no_room
        obsolete = batching.obsolete(self._batches.values())
        names = [batch.record.name for batch in obsolete if not (batch.is_unknown and is_resending)]
        self._free_since = {name: self._free_since.get(name, now) for name in names}
        self.end_obsolete(now - _REUSE_SECONDS)

    def end_obsolete(self, free_by: float = math.inf) -> None:
        names = (name for name, since in self._free_since.items() if since <= free_by)
        self._host.expire([self._batches[name].record for name in names])

    def _give_up_lost(self, now: float, *, are_all_here: bool) -> None:
        """Close the items whose files are gone, and whose batches neither we nor any inbox has."""
        self._unreadable = {sent: at for sent, at in self._unreadable.items() if not sent.is_done}
        lost = []
        for block, bits in self.lacking.items() if are_all_here else ():
            packable = (sent for sent in self._items.items(block, bits) if sent not in self._unreadable)
            if bits := bits & ~bits_of(sent.item.number for sent in packable):
                lost.append((block, bits))
        self._lost_since = {key: self._lost_since.get(key, now) for key in lost}
        for (block, bits), since in self._lost_since.items():
            if now >= since + _LOST_SECONDS:
                if paths := [
                    str(self._share.folder / sent.item.path) for sent in self._items.items(block, bits)
                ]:
                    what = f"{count_text(len(paths), 'item')} of {self._share.kind}"
                    why = "the files were deleted or rewritten, and no node has an intact copy"
                    log.warning("%s will never arrive (%s): %s", what, names_text(paths), why)
                self._give_up(block, bits)

    # --- for the verbs ----------------------------------------------------------------------------

    async def verify(self) -> None:
        """Hash the batches that only we have, so that a drain relies on no damaged one."""
        self._repaired.clear()
        for batch in list(self._batches.values()):
            if batch.is_here and batch.open and not batch.is_elsewhere:
                await self._thread.call(partial(is_intact, self._host.store, batch.record))

    def unpacked(self) -> list[Sent]:
        """Return the items that no usable batch has."""
        return [sent for block, bits in self.lacking.items() for sent in self._items.items(block, bits)]

    def is_unreadable(self, sent: Sent) -> bool:
        return sent in self._unreadable

    def overlooked(self) -> list[Sent]:
        """Return the items that a drain may have overlooked, because their batch was lost while it ran."""
        self.refresh()
        repaired = (batch for name, batch in self._batches.items() if name in self._repaired)
        only_here = (batch for batch in repaired if not batch.is_elsewhere)
        return [
            *self.unpacked(),
            *(sent for batch in only_here for sent in self._items.items(batch.block, batch.open)),
        ]
