"""Decide what an inbox does with each item of a queue, so that its program gets each exactly once.

    PENDING ──▶ PLACING ──▶ WAITING ──▶ TAKEN        or SKIPPED from the start

The driver stores `PLACING` before it renames the staged file into the folder. After a kill, the item was
delivered exactly if that file is gone. An item is `TAKEN` once its path is empty. A later item with the same
path is `PENDING` until then, so it replaces none.

A worker that has lost its data folder sends the files in its outbox again. Such an item follows the one that
it repeats. So the batches that their own data folder has not ended are remembered for a week.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

from ringgossip.content.batches import Receipt, batch_id, number_of
from ringgossip.content.record import ArtifactKey, Record

_GAP_SECONDS: Final = 2.0  # for the record of an author's earlier batch to arrive
MEMORY_SECONDS: Final = 7 * 86400.0


class State(IntEnum):
    """How far an item has got. The values are stored."""

    PENDING = 0
    PLACING = 1
    WAITING = 2
    TAKEN = 3
    SKIPPED = 4


@dataclass(slots=True, eq=False)
class Entry:
    """One item."""

    id: bytes
    folder: str  # of the rule that has delivered it
    path: str  # below that
    state: State = State.PENDING


@dataclass(slots=True, eq=False)
class Opened:
    """A batch whose items are known."""

    id: bytes
    key: ArtifactKey
    store: bytes  # the id of its author's data folder
    entries: list[Entry]
    ended_at: float = 0.0  # Unix seconds

    @property
    def receipt(self) -> Receipt:
        taken = skipped = 0
        for index, entry in enumerate(self.entries):
            taken |= (entry.state is State.TAKEN) << index
            skipped |= (entry.state is State.SKIPPED) << index
        return Receipt(taken, skipped)


class Placement(NamedTuple):
    """An item to put into the folder."""

    batch: Opened
    position: int

    @property
    def entry(self) -> Entry:
        return self.batch.entries[self.position]

    @property
    def lane(self) -> int:
        """The number in the name of its staged file."""
        return int.from_bytes(self.batch.id, "big") << 8 | self.position


class InboxItems:
    """The items of one kind on this node."""

    def __init__(self, stored: Iterable[Opened]) -> None:
        self.batches: dict[bytes, Opened] = {}  # by id, in the order of their delivery
        self.changed: dict[Opened, None] = {}  # for the driver to store
        self.waiting: dict[tuple[str, str], dict[Entry, Opened]] = {}  # by folder and path
        self._pending: dict[Opened, None] = {}
        self._alike: dict[bytes, list[Entry]] = {}  # by item id; several if the item was sent again
        self._last_number: dict[str, int] = {}  # by author
        self._seen_at: dict[bytes, float] = {}  # of the batches that are not opened
        for batch in stored:
            self._add(batch)

    def _add(self, batch: Opened) -> None:
        self.batches[batch.id] = batch
        for entry in batch.entries:
            self._alike.setdefault(entry.id, []).append(entry)
            if entry.state is State.WAITING:
                self.waiting.setdefault((entry.folder, entry.path), {})[entry] = batch
        if not batch.ended_at:
            self._pending[batch] = None

    # --- batches ----------------------------------------------------------------------------------

    def to_open(self, unopened: Iterable[Record], here: set[Record], now: float) -> list[Record]:
        """Return the batches to open, each author's in order. `unopened` has all that can be obtained."""
        due = []
        held_up: set[str] = set()
        seen_at = {}
        for batch in sorted(unopened, key=number_of):
            since = seen_at[batch_id(batch)] = self._seen_at.get(batch_id(batch), now)
            is_next = number_of(batch) <= self._last_number.get(batch.origin, 0) + 1
            if batch in here and batch.origin not in held_up and (is_next or now >= since + _GAP_SECONDS):
                due.append(batch)
                self._last_number[batch.origin] = number_of(batch)
            else:
                held_up.add(batch.origin)
        self._seen_at = seen_at
        return due

    def open(self, batch: Record, entries: list[Entry], own: Receipt, taken_earlier: int) -> None:
        """Add a batch. `own` is our signed receipt, which a lost data folder may have left."""
        for index, entry in enumerate(entries):
            if own.taken >> index & 1:
                entry.state = State.TAKEN
            elif (own.skipped | taken_earlier) >> index & 1:
                entry.state = State.SKIPPED
        opened = Opened(batch_id(batch), batch.key, batch.store, entries)
        self._add(opened)
        self.changed[opened] = None

    def end(self, batch: Opened, wall: float) -> None:
        """Note that a batch is no longer listed, and keep it in memory."""
        batch.ended_at = wall
        self._pending.pop(batch, None)
        self.changed[batch] = None

    def forget(self, batch: Opened) -> None:
        """Forget a batch. Its files stay in the folder."""
        del self.batches[batch.id]
        self._pending.pop(batch, None)
        self.changed.pop(batch, None)
        for entry in batch.entries:
            self._leave_path(entry)
            self._alike[entry.id].remove(entry)
            if not self._alike[entry.id]:
                del self._alike[entry.id]

    # --- items ------------------------------------------------------------------------------------

    def pending(self) -> Iterator[Placement]:
        """Yield the items that are to be delivered and whose paths are free, in order."""
        claimed = set()
        for batch in list(self._pending):
            indexes = [index for index, entry in enumerate(batch.entries) if entry.state <= State.PLACING]
            if not indexes:
                del self._pending[batch]
            for placement in (Placement(batch, index) for index in indexes):
                entry = placement.entry
                if not self._follows_original(placement):
                    path = entry.folder, entry.path
                    if path not in self.waiting and path not in claimed:
                        claimed.add(path)
                        yield placement

    def _follows_original(self, placement: Placement) -> bool:
        """If an item was delivered from another batch, give it that path and state, and return True."""
        entry = placement.entry
        original = next((other for other in self._alike[entry.id] if other.state > State.PLACING), None)
        if original is None:
            return False
        entry.folder = original.folder
        entry.path = original.path
        self.move(placement.batch, entry, original.state)
        return True

    def move(self, batch: Opened, entry: Entry, state: State) -> None:
        """Change an item's state."""
        self._leave_path(entry)
        entry.state = state
        self.changed[batch] = None
        if state is State.WAITING:
            self.waiting.setdefault((entry.folder, entry.path), {})[entry] = batch
        elif state is State.PENDING and not batch.ended_at:
            self._pending[batch] = None

    def vacated(self, folder: str, path: str, *, is_taken: bool) -> None:
        """Note that a delivered file is gone. Unless a program took it, it is delivered again."""
        for entry, batch in list(self.waiting.get((folder, path), {}).items()):
            self.move(batch, entry, State.TAKEN if is_taken else State.PENDING)

    def _leave_path(self, entry: Entry) -> None:
        path = entry.folder, entry.path
        if entry in self.waiting.get(path, ()):
            del self.waiting[path][entry]
            if not self.waiting[path]:
                del self.waiting[path]
