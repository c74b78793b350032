"""The state of each item in an inbox, which lets its program get each exactly once.

    PENDING ──▶ WAITING ──▶ TAKEN        or SKIPPED from the start

An item is `WAITING` while it is in the folder, and `TAKEN` once its path is empty. Each file of a folder
has its own number, so a program may take them one by one.

A worker that has lost its data folder sends the files in its outbox again, under new numbers. If it has
joined with a token, it has a new name too. So a taken item is remembered while its file may be there.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from ringgossip.content.record import Record
from ringgossip.queues.rules.items import Folder, Item
from ringgossip.queues.rules.numbers import Block, Marks, bit_of

Place = tuple[str, str]  # a rule's folder, and a path below it


class State(Enum):
    PENDING = auto()
    WAITING = auto()
    TAKEN = auto()
    SKIPPED = auto()


class Source(NamedTuple):
    """The latest batch that has had an item."""

    author: str
    name: str
    root: bytes  # its start
    store: bytes  # the id of its author's data folder


class Lines(NamedTuple):
    """Which part of which text an item is."""

    path: str  # in the outbox
    inode: int
    start: int
    end: int
    crc: int

    @classmethod
    def of(cls, item: Item) -> Lines:
        return cls(item.path, item.inode, item.start, item.end, item.crc)


@dataclass(slots=True, eq=False)
class Entry:
    """One item."""

    block: Block
    number: int
    id: bytes
    source: Source
    folder: str = ""  # of the rule that delivers it
    path: str = ""  # below that
    state: State = State.PENDING
    changed_at: float = 0.0  # when it arrived, or was taken, in Unix seconds
    modified_ns: int = 0
    inode: int = 0  # of its file in the outbox
    renamed_folder: str = ""  # the path of the folder that it is part of, if the writer has renamed that in
    lines: Lines | None = None
    lane: int = 0  # the number in the name under which it was staged
    staged_from: str = ""  # the path of the folder that this name stood for; "" if for the file itself
    # These are not stored, and only known while a listed batch has the item.
    item: Item | None = None
    copies: list[tuple[Record, int]] = field(default_factory=list)  # batches, with the item's offset
    spans: list[range] | None = None  # of its bytes, if other items have had the rest

    @property
    def place(self) -> Place:
        return self.folder, self.path

    @property
    def group(self) -> Group | None:
        folder = None if self.item is None else self.item.folder
        if self.item is None or folder is None:
            return None
        return Group(self.folder, self.path.removesuffix(self.item.path), *self.block[:2], folder)


class Group(NamedTuple):
    """Those files of a folder that go to one rule's folder."""

    top: str
    prefix: str  # of their paths there
    author: str
    stream: bytes
    folder: Folder

    @property
    def root(self) -> str:
        return self.prefix + self.folder.path


@dataclass(slots=True)
class Arrival:
    """A file in the inbox, or a folder that its writer has renamed in."""

    first: Entry
    arrived_at: float  # Unix seconds
    modified_ns: int = 0
    entries: int = 0  # that are waiting


class Received:
    """The items of one kind on this node."""

    def __init__(self, stored: Iterable[Entry]) -> None:
        self.arrivals: dict[Place, Arrival] = {}  # oldest first
        self.emptied: dict[Place, None] = {}  # renamed folders whose files are taken, until they are removed
        self.waiting: dict[Place, dict[str, list[Entry]]] = {}  # by the parent's path, and then by name
        self.by_source: dict[Source, dict[Entry, None]] = {}
        self._entries: dict[Block, dict[int, Entry]] = {}
        self._known: dict[Block, int] = {}
        self._marks: dict[Block, Marks] = {}
        self.pending: dict[Entry, None] = {}  # in the order of their delivery
        self._alike: dict[bytes, list[Entry]] = {}  # by item id; several if the item was sent again
        # By each of `_text_keys`, and then by stream.
        self._texts: dict[tuple[str, str | int], dict[bytes, dict[Entry, None]]] = {}
        self._has_first_ids = False  # Some items were delivered by 0.13.0, which has stored no inode.
        for entry in stored:
            self._has_first_ids |= not entry.inode
            self.add(entry)
            if entry.renamed_folder and (entry.folder, entry.renamed_folder) not in self.arrivals:
                self.emptied[entry.folder, entry.renamed_folder] = None

    # --- entries ----------------------------------------------------------------------------------

    def get(self, block: Block, number: int) -> Entry | None:
        return self._entries.get(block, {}).get(number)

    def marks(self, block: Block) -> Marks:
        """Return the numbers that were taken, and those that were skipped."""
        return self._marks.get(block, Marks())

    def known(self, block: Block) -> int:
        return self._known.get(block, 0)

    def is_waiting_at(self, place: Place) -> bool:
        parent, _, name = place[1].rpartition("/")
        return name in self.waiting.get((place[0], parent), ())

    def add(self, entry: Entry) -> None:
        self._entries.setdefault(entry.block, {})[entry.number] = entry
        self._known[entry.block] = self._known.get(entry.block, 0) | bit_of(entry.number)
        self.by_source.setdefault(entry.source, {})[entry] = None
        self._alike.setdefault(entry.id, []).append(entry)
        for key in _text_keys(entry.block.author, entry.lines):
            self._texts.setdefault(key, {}).setdefault(entry.block.stream, {})[entry] = None
        self._enter(entry)

    def set_source(self, entry: Entry, source: Source) -> None:
        _discard(self.by_source, entry.source, entry)
        entry.source = source
        self.by_source.setdefault(source, {})[entry] = None

    def forget(self, entry: Entry) -> None:
        """Forget an item that is not in the folder."""
        block, others = entry.block, ~bit_of(entry.number)
        self.pending.pop(entry, None)
        _discard(self.by_source, entry.source, entry)
        _discard(self._entries, block, entry.number)
        self._known[block] &= others
        self._marks[block] = Marks(*(bits & others for bits in self.marks(block)))
        if block not in self._entries:
            del self._known[block], self._marks[block]
        self._alike[entry.id].remove(entry)
        if not self._alike[entry.id]:
            del self._alike[entry.id]
        for key in _text_keys(block.author, entry.lines):
            _discard(self._texts[key], block.stream, entry)
            if not self._texts[key]:
                del self._texts[key]

    def move(self, entry: Entry, state: State) -> None:
        """Change the state of an item that is pending or waiting."""
        self.pending.pop(entry, None)
        if entry.state is State.WAITING:
            self._leave_folder(entry)
        entry.state = state
        self._enter(entry)

    def _enter(self, entry: Entry) -> None:
        marks, bit = self.marks(entry.block), bit_of(entry.number)
        match entry.state:
            case State.PENDING:
                self.pending[entry] = None
            case State.WAITING:
                parent, _, name = entry.path.rpartition("/")
                self.waiting.setdefault((entry.folder, parent), {}).setdefault(name, []).append(entry)
                place = entry.folder, entry.renamed_folder or entry.path
                self.emptied.pop(place, None)
                arrival = self.arrivals.setdefault(place, Arrival(entry, entry.changed_at))
                arrival.entries += 1
                arrival.modified_ns = max(arrival.modified_ns, entry.modified_ns)
            case State.TAKEN:
                self._marks[entry.block] = Marks(marks.taken | bit, marks.left)
                entry.item = None
                entry.copies = []
            case State.SKIPPED:
                self._marks[entry.block] = Marks(marks.taken, marks.left | bit)

    def _leave_folder(self, entry: Entry) -> None:
        parent, _, name = entry.path.rpartition("/")
        entries = self.waiting[entry.folder, parent][name]
        entries.remove(entry)
        if not entries:
            _discard(self.waiting, (entry.folder, parent), name)
        place = entry.folder, entry.renamed_folder or entry.path
        self.arrivals[place].entries -= 1
        if not self.arrivals[place].entries:
            del self.arrivals[place]
            if entry.renamed_folder:
                self.emptied[place] = None

    # --- items that are sent again ----------------------------------------------------------------

    def texts_like(self, block: Block, item: Item) -> list[Entry]:
        """Return the items of other streams that may have lines of the same file."""
        *of_author, of_any = _text_keys(block.author, Lines.of(item))
        found: dict[Entry, None] = {}
        for key in of_author if item.start else (*of_author, of_any):
            for stream, entries in self._texts.get(key, {}).items():
                if stream != block.stream:
                    found |= entries
        # A pending folder may never be complete, and so stands in for nothing.
        are_certain = (other for other in found if other.state is not State.PENDING or other.group is None)
        id_ = item.id if found else b""
        return [other for other in are_certain if other.id != id_ and other.state is not State.SKIPPED]

    def originals(self, entry: Entry) -> list[Entry]:
        """Return the items of other streams that are the same file."""
        if entry.item is None:
            return []
        alike = self._alike[entry.id]
        if self._has_first_ids:
            alike = [*alike, *self._alike.get(entry.item.first_id, ())]
        others = (other for other in alike if other.block.stream != entry.block.stream)
        # Two workers may each unpack the same archive, whose files then have the same times.
        return [
            other
            for other in others
            if other.block.author == entry.block.author or other.inode in (0, entry.inode)
        ]


def _text_keys(author: str, lines: Lines | None) -> list[tuple[str, str | int]]:
    """A rotated file has another path, one on a volume may get another inode, and a worker another name."""
    if lines is None:
        return []
    return [(author, lines.path), (author, lines.inode), (f"/{lines.path}", lines.inode)]


def _discard[K, M, V](table: dict[K, dict[M, V]], key: K, member: M) -> None:
    del table[key][member]
    if not table[key]:
        del table[key]
