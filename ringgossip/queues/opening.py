"""Read the batches that an inbox has downloaded, each author's in order, and add their items."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from ringgossip.config import DeliverRule
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused
from ringgossip.net.thread_pools import Workers
from ringgossip.queues.batch_files import is_intact, read_items
from ringgossip.queues.host import Host
from ringgossip.queues.rules.inheritance import DETECTION_SECONDS
from ringgossip.queues.rules.items import NO_TEXT, Item, numbers_of
from ringgossip.queues.rules.numbers import STREAM_BYTES, Block, Marks, bit_of
from ringgossip.queues.rules.received import Entry, Lines, Received, Source, State
from ringgossip.queues.rules.repeats import new_spans, of_same_text, overlapping
from ringgossip.queues.sources import crc_of

_GAP_SECONDS: Final = 2.0  # for the record of an author's earlier batch to arrive


def source_of(batch: Record) -> Source:
    return Source(batch.origin, batch.name, batch.root[:STREAM_BYTES], batch.store)


class Opener:
    """Opens the batches of one kind."""

    def __init__(
        self,
        kind: str,
        host: Host,
        received: Received,
        thread: Workers,
        rule_for: Callable[[str], DeliverRule | None],
    ) -> None:
        self.invalid: dict[Record, str] = {}  # with the reason
        self._kind = kind
        self._host = host
        self._query = host.core.query
        self._received = received
        self._thread = thread
        self._rule_for = rule_for
        self._opened: set[bytes] = set()  # roots
        self._next_turn: dict[str, int] = {}  # by author
        self._seen_at: dict[bytes, float] = {}  # of the batches that are not opened

    def is_opened(self, batch: Record) -> bool:
        return batch.root in self._opened

    async def open_new(self, listed: list[Record], now: float) -> bool:
        """Open the batches whose turn it is; return whether there were any."""
        self._opened.intersection_update(batch.root for batch in listed)
        self.invalid = {batch: self.invalid[batch] for batch in listed if batch in self.invalid}
        unopened = [batch for batch in listed if batch.root not in self._opened and batch not in self.invalid]
        due = self._due(unopened, now)
        if not due:
            return False
        held_up: set[str] = set()
        for batch, items in zip(
            due, await self._thread.call(lambda: list(map(self._read, due))), strict=True
        ):
            if isinstance(items, str):
                self.invalid[batch] = items
            elif batch.origin in held_up:
                continue
            elif not items or (spans := await self._spans(batch, items, unopened, now)) is None:
                held_up.add(batch.origin)
            else:
                self._opened.add(batch.root)
                self._add(batch, items, spans)
        return True

    def _due(self, unopened: list[Record], now: float) -> list[Record]:
        self._seen_at = {batch.root: self._seen_at.get(batch.root, now) for batch in unopened}
        due = []
        held_up: set[str] = set()
        for batch in sorted(unopened, key=lambda batch: numbers_of(batch).turn):
            author = batch.origin
            if author in held_up:
                continue
            if not self._query.holds(batch):
                if not self._host.queues.is_lost(batch):
                    held_up.add(author)
                continue
            _, bits, turn = numbers_of(batch)
            next_turn = self._next_turn.get(author, 0)
            if turn > next_turn and now < self._seen_at[batch.root] + _GAP_SECONDS:
                held_up.add(author)
                continue
            due.append(batch)
            span = bits.bit_length() - (bits & -bits).bit_length() + 1
            self._next_turn[author] = max(next_turn, turn + span)
        return due

    def _read(self, batch: Record) -> list[tuple[Item, int]] | str:
        """Return the items with their offsets, none if our copy is gone, or why it is invalid. Blocks."""
        store = self._host.store
        try:
            file = store.path_of(batch)
            return [] if file is None else read_items(file, batch)
        except FileNotFoundError:
            is_intact(store, batch)
            return []
        except ArtifactRefused as error:
            return str(error) if is_intact(store, batch) else []

    async def _spans(
        self, batch: Record, items: list[tuple[Item, int]], unopened: list[Record], now: float
    ) -> dict[int, list[range] | None] | None:
        """Return the new bytes of texts that are sent again, by number; None if it is too early to say."""
        block = numbers_of(batch).block
        spans = {}
        for item, offset in items:
            earlier = [] if item.crc == NO_TEXT else overlapping(item, self._received.texts_like(block, item))
            if not earlier:
                continue
            ends = sorted({lines.end for _, lines in earlier if lines.end <= item.end})
            crcs = await self._thread.call(partial(self._crcs, batch, offset, item, ends))
            same = of_same_text(item, earlier, crcs)
            # Only a matching CRC ties an item to the file of another author.
            same = [
                (entry, lines)
                for entry, lines in same
                if entry.block.author == block.author or lines.end in crcs
            ]
            authors = {entry.block.author for entry, _ in same}
            living = {author for author in authors - {block.author} if self._query.is_living(author, now)}
            if living and now < self._seen_at[batch.root] + DETECTION_SECONDS:
                return None
            others = (other for other in unopened if other.origin in authors and other != batch)
            lacks_batches = not all(map(self.is_opened, others))
            same = [(entry, lines) for entry, lines in same if entry.block.author not in living]
            spans[item.number] = new_spans(item, same, lacks_batches=lacks_batches)
        return spans

    def _add(
        self, batch: Record, items: list[tuple[Item, int]], spans: dict[int, list[range] | None]
    ) -> None:
        block, source = numbers_of(batch).block, source_of(batch)
        own = self._host.queues.acknowledged(self._kind, block).get(self._query.name, Marks())
        for item, offset in items:
            entry = self._received.get(block, item.number)
            if entry is None:
                entry = self._entry(block, item, source, is_skipped=bool(own.left & bit_of(item.number)))
                self._received.add(entry)
            else:
                self._received.set_source(entry, source)
            if entry.state in (State.PENDING, State.WAITING):
                if entry.item is None:
                    entry.spans = spans.get(item.number)
                entry.item = item
                entry.copies = [(batch, offset), *(copy for copy in entry.copies if self.is_opened(copy[0]))]

    def _entry(self, block: Block, item: Item, source: Source, *, is_skipped: bool) -> Entry:
        entry = Entry(block, item.number, item.id, source, modified_ns=item.modified_ns, inode=item.inode)
        rule = self._rule_for(item.path)
        if rule is None or is_skipped:
            entry.state = State.SKIPPED
            return entry
        prefix = f"{block.author}/" if rule.is_by_node else ""
        entry.folder = str(rule.folder)
        entry.path = prefix + item.path
        if item.folder is not None and item.folder.is_renamed:
            entry.renamed_folder = prefix + item.folder.path
        if item.crc != NO_TEXT:
            entry.lines = Lines.of(item)
        return entry

    def _crcs(self, batch: Record, offset: int, item: Item, ends: list[int]) -> dict[int, int]:
        """Return the CRC of an item's file up to each of these offsets. Blocks, and raises `OSError`."""
        file = self._host.store.path_of(batch)
        if file is None:
            raise FileNotFoundError(batch.key.text)
        crcs = {}
        at, crc = item.start, item.crc_before
        with file.open("rb", buffering=0) as source:
            for end in ends:
                crcs[end] = crc = crc_of(source, offset + at - item.start, end - at, crc)
                at = end
            if crc_of(source, offset + at - item.start, item.end - at, crc) != item.crc:
                with suppress(OSError):
                    is_intact(self._host.store, batch)
                raise OSError("this node's copy of an item is damaged")
        return crcs
