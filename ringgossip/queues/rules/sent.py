"""What an outbox knows of the items that it has numbered.

An item is *open* until it is done. A done one is remembered while its file is still in the outbox: the file
must not be sent again, and lines that a program appends are sent alone.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.queues.rules.items import Folder, Item, is_json_lines
from ringgossip.queues.rules.numbers import Block, Marks, bit_of, bits_of, block_of, blocks_between


class FileState(NamedTuple):
    """A file when it was read. For a database, this covers its journal too."""

    size: int
    modified_ns: int

    @classmethod
    def of(cls, signature: Signature) -> FileState:
        return cls(signature.size, signature.mtime)


@dataclass(slots=True, eq=False)
class Sent:
    """A numbered item."""

    block: Block
    item: Item
    turn: int  # orders it among the items of all streams
    source: str  # its file's path now; "" once that is deleted or rewritten
    state: FileState | None  # None if the file has bytes that no item has
    read_at: float  # Unix seconds
    is_renamed: bool = False  # into place, so it is known to be closed
    is_snapshot: bool = False  # of a database whose writer was killed
    was_packed: bool = False
    is_done: bool = False
    inode: int | None = None  # of its file in this run. A volume's may change at a restart.


class SentItems:
    """The numbered items of one outbox."""

    def __init__(self, author: str, stream: bytes) -> None:
        self._author = author
        self._stream = stream
        self.next_number = 0
        self.open: dict[Block, int] = {}  # bit sets; they include items of which we know only the number
        self.closed: dict[Block, int] = {}  # the numbers that are done, while a batch of ours has them
        self.changed: dict[Sent, None] = {}  # for the driver to store, or to delete unless `is_needed`
        self._open_items: dict[Block, dict[int, Sent]] = {}
        self._files: dict[str, list[Sent]] = {}  # by source, in order: the open items, and the last done one
        self._last_done: dict[str, Sent] = {}  # by source
        self._lines: dict[int, str] = {}  # the files of JSON Lines, by inode
        self._folders: dict[tuple[bytes, Folder], int] = {}  # by stream: how many of their files are open

    # --- adding -----------------------------------------------------------------------------------

    def take_numbers(self, count: int) -> int:
        """Return the first of `count` new numbers."""
        self.next_number += count
        return self.next_number - count

    def block_of(self, number: int) -> Block:
        return block_of(self._author, self._stream, number)

    def add(self, sent: Sent) -> None:
        """Add an item that is new, stored, or found in a batch of ours."""
        self.next_number = max(self.next_number, sent.turn + 1)
        self.changed[sent] = None
        if not sent.is_done:
            self.add_unknown(sent.block, bit_of(sent.item.number))
            self._open_items.setdefault(sent.block, {})[sent.item.number] = sent
            self._count_in_folder(sent, 1)
        path, latest = sent.source, self.latest(sent.source)
        if not path:
            return
        if latest is not None and latest.turn > sent.turn:
            sent.source = ""
            return
        if latest is not None and not sent.item.start:
            self.release_file(path)
        self._files.setdefault(path, []).append(sent)
        if is_json_lines(path):
            self._lines[sent.item.inode] = path
        if sent.is_done:
            self._last_done[path] = sent

    def add_unknown(self, block: Block, bits: int) -> None:
        """Add numbers of a batch that we have no copy of, as after a lost data folder."""
        if bits:
            self.open[block] = self.open.get(block, 0) | bits

    def _count_in_folder(self, sent: Sent, change: int) -> None:
        if sent.item.folder is not None:
            key = sent.block.stream, sent.item.folder
            self._folders[key] = self._folders.get(key, 0) + change
            if not self._folders[key]:
                del self._folders[key]

    # --- files ------------------------------------------------------------------------------------

    def latest(self, path: str) -> Sent | None:
        """Return the last item of the file at this path."""
        items = self._files.get(path)
        return items[-1] if items else None

    def is_known(self, path: str, signature: Signature) -> bool:
        """Return whether all of this state of a file has a number."""
        latest = self.latest(path)
        if latest is None or latest.state != FileState.of(signature):
            return False
        if latest.inode is None:
            latest.inode = signature.inode
        return latest.inode == signature.inode

    def paths(self) -> list[str]:
        """Return the paths of the files that have items."""
        return list(self._files)

    def path_of_lines(self, inode: int) -> str | None:
        """Return under which path the lines of the file with this inode were sent."""
        return self._lines.get(inode)

    def move_file(self, old: str, new: str) -> None:
        """Note that a program has renamed a file of JSON Lines. Its lines must not be sent again."""
        self.release_file(new)
        items = self._files[new] = self._files.pop(old)
        self._last_done.pop(old, None)
        for sent in items:
            sent.source = new
            self.changed[sent] = None
            self._lines[sent.item.inode] = new
        self._tidy(new)

    def release_file(self, path: str) -> None:
        """Note that a file is deleted or rewritten. From now on, only batches have its items."""
        self._last_done.pop(path, None)
        for sent in self._files.pop(path, ()):
            sent.source = ""
            self.changed[sent] = None
            if self._lines.get(sent.item.inode) == path:
                del self._lines[sent.item.inode]

    def set_state(self, sent: Sent, state: FileState | None) -> None:
        sent.state = state
        self.changed[sent] = None

    def deletable(self) -> list[Sent]:
        """Return the last item of each file whose items are all done."""
        return [sent for path, sent in self._last_done.items() if len(self._files[path]) == 1]

    def _tidy(self, path: str) -> None:
        """Of a file's done items, keep only the last."""
        items = self._files[path]
        done = [sent for sent in items if sent.is_done]
        for sent in done[:-1]:
            items.remove(sent)
            sent.source = ""
            self.changed[sent] = None
        if done:
            self._last_done[path] = done[-1]

    # --- numbers ----------------------------------------------------------------------------------

    def items(self, block: Block, bits: int) -> list[Sent]:
        """Return those of these numbers that are open, and whose items we know."""
        known = self._open_items.get(block, {})
        return [known[number] for number in block.numbers(bits & self.open.get(block, 0)) if number in known]

    def known_numbers(self, block: Block) -> int:
        """Return the numbers that are open, or known to be done."""
        kept = (sent.item.number for sent in self._last_done.values() if sent.block == block)
        return self.open.get(block, 0) | self.closed.get(block, 0) | bits_of(kept)

    def close(self, block: Block, bits: int) -> None:
        """Note that these numbers are done, or will never be delivered."""
        if not bits:
            return
        self.closed[block] = self.closed.get(block, 0) | bits
        closed = self.items(block, bits)
        for sent in closed:
            sent.is_done = True
            self.changed[sent] = None
            del self._open_items[block][sent.item.number]
            self._count_in_folder(sent, -1)
        for path in dict.fromkeys(sent.source for sent in closed if sent.source):
            self._tidy(path)
        self.open[block] = self.open.get(block, 0) & ~bits
        if not self.open[block]:
            del self.open[block]
            self._open_items.pop(block, None)

    def is_folder_open(self, sent: Sent) -> bool:
        return (sent.block.stream, sent.item.folder) in self._folders

    def statements(self, published: Iterable[tuple[Block, int]]) -> dict[Block, Marks]:
        """Return what an inbox has to know, given the numbers of our batches that are partly done.

        It skips the done items of those. It delivers a folder without its done files. And it remembers the
        done items whose files are still here.
        """
        done: dict[Block, int] = {}
        for block, bits in (*published, *self._numbers_of_folders()):
            done[block] = done.get(block, 0) | bits & ~self.open.get(block, 0)
        kept: dict[Block, int] = {}
        for sent in self._last_done.values():
            kept[sent.block] = kept.get(sent.block, 0) | bit_of(sent.item.number)
            done[sent.block] = done.get(sent.block, 0) | kept[sent.block]
        return {block: Marks(bits, kept.get(block, 0)) for block, bits in done.items() if bits}

    def _numbers_of_folders(self) -> Iterator[tuple[Block, int]]:
        for stream, folder in self._folders:
            yield from blocks_between(self._author, stream, folder.first, folder.last)


def is_needed(sent: Sent) -> bool:
    """Return whether the ledger must keep an item."""
    return not sent.is_done or bool(sent.source)
