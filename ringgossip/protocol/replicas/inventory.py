"""The inventory: which versions this peer holds, and which of them replaces which.

The one table that serving, transfer and the replica map share. Roots are content:
several versions, names or origins may have the same one.

A superseded version is dropped once nobody pulls it, unless the newer one was lost
meanwhile: then the old one is all there is. A version that does not
follow from its predecessor (another store made it, or it has fewer completed
games, or fewer games where none is told to be completed) does not replace it:
the predecessor stays, pinned, under `name@sequence`.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER, Drop, Effect, Notice
from ringgossip.protocol.download.chunk_picker import ChunkSet

MOST_SUPERSEDED = 2
_LOOK = 5.0


@dataclass(slots=True)
class Inventory:
    """Complete roots with the records that name them, and the chunks here of roots being pulled."""

    _complete: dict[bytes, list[Record]] = field(default_factory=dict)
    partial: dict[bytes, tuple[Record, ChunkSet]] = field(default_factory=dict)
    # Of the same roots: the chunks that others are known to have, as bit sets.
    elsewhere: dict[bytes, Mapping[PeerId, int]] = field(default_factory=dict)

    def add(self, record: Record) -> None:
        """A verified, visible copy of this version is here."""
        records = self._complete.setdefault(record.root, [])
        if record not in records:
            records.append(record)
        self.partial.pop(record.root, None)

    def remove(self, record: Record) -> None:
        """This version is no longer here."""
        records = self._complete.get(record.root)
        if records and record in records:
            records.remove(record)
            if not records:
                del self._complete[record.root]

    def holds(self, record: Record) -> bool:
        """Tell whether this very version is complete here."""
        return record in self._complete.get(record.root, ())

    def holds_content(self, record: Record) -> bool:
        """Tell whether another version of the same artifact with the same content is here."""
        return any(
            (held.key, held.size, held.chunk_size) == (record.key, record.size, record.chunk_size)
            for held in self._complete.get(record.root, ())
        )

    def complete(self, root: bytes) -> Record | None:
        """Return some record whose complete content has this root."""
        records = self._complete.get(root)
        return records[0] if records else None

    def with_content(self, root: bytes) -> list[Record]:
        """Return every version held that has this root."""
        return list(self._complete.get(root, ()))

    def versions(self) -> list[Record]:
        """Return every version held, in the order in which they came."""
        return [record for records in self._complete.values() for record in records]

    def available(self, root: bytes) -> tuple[Record, ChunkSet | None] | None:
        """Return a record with this root and the chunks here: None for all; None if it is unknown here."""
        whole = self.complete(root)
        if whole is not None:
            return whole, None
        return self.partial.get(root)


class Versions:
    """The machine that lets old versions go."""

    def __init__(self, inventory: Inventory, is_pulled: Callable[[bytes], bool]) -> None:
        self._inventory = inventory
        self._is_pulled = is_pulled
        self._visible: dict[ArtifactKey, Record] = {}
        self._superseded: dict[ArtifactKey, list[Record]] = {}
        self._alone: dict[ArtifactKey, None] = {}  # of these, the newer one was lost
        self._look_at = NEVER

    def restore(self, holdings: tuple[Record, ...]) -> None:
        """What the store held when the peer started: the newest of a key is visible, others are pinned.

        (A version that was only kept because somebody pulled it when we stopped
        cannot be told from a pinned one here: the store drops it.)
        """
        for record in holdings:
            self._inventory.add(record)
            known = self._visible.get(record.key)
            if known is None or known.sequence < record.sequence:
                self._visible[record.key] = record

    def visible(self, key: ArtifactKey) -> Record | None:
        """Return the newest whole version here."""
        return self._visible.get(key)

    def all_visible(self) -> list[Record]:
        """Return the newest whole version of every artifact here."""
        return list(self._visible.values())

    def kept(self) -> list[Record]:
        """Return the versions that stay beside the newest, pinned."""
        return [
            record
            for record in self._inventory.versions()
            if self._visible.get(record.key) != record and record not in self._superseded.get(record.key, ())
        ]

    def stays(self, entry: bytes) -> Record | None:
        """Return the very version that an entry names, if it is here and not superseded."""
        for record in self._inventory.with_content(entry[40:]):
            if (record.key.hash, record.sequence) == (entry[:32], int.from_bytes(entry[32:40])):
                return None if record in self._superseded.get(record.key, ()) else record
        return None

    def shrinks(self, record: Record) -> str | None:
        """Return why this version does not follow from the visible one, or None if it does."""
        before = self._visible.get(record.key)
        if before is None or before.root == record.root:
            return None
        if before.store != record.store:
            return "its origin published it from another data folder"
        # All games count where a database does not tell which are completed.
        for fact, games in (("games_completed", "completed games"), ("games_total", "games")):
            had, has = before.metadata.get(fact), record.metadata.get(fact)
            if not isinstance(had, int):
                continue
            if isinstance(has, int) and has >= had:
                return None
            return f"it has {has if isinstance(has, int) else 'an unknown number of'} {games}, not {had}"
        return None

    def became_visible(self, record: Record, pinned: bool, now: float) -> Record | None:
        """A whole version is here; the one before it is superseded, or pinned.

        Returns the one that it took the place of: of two records with one sequence
        (their origin equivocated) only one is kept, under the same path.
        """
        before = self._visible.get(record.key)
        self._inventory.add(record)
        if before == record:
            return None
        if before is not None and before.sequence > record.sequence:
            # It took longer than a newer one: it is superseded already.
            self._supersede(record, now)
            return None
        self._visible[record.key] = record
        if record.key in self._alone:
            del self._alone[record.key]
            self._look_at = now
        if before is not None and before.sequence == record.sequence:
            self._inventory.remove(before)
            return before
        if before is not None and not pinned:
            self._supersede(before, now)
        return None

    def _supersede(self, record: Record, now: float) -> None:
        self._superseded.setdefault(record.key, []).append(record)
        self._look_at = now

    def lost(self, record: Record, *, let_go: bool = False) -> None:
        """The copy is damaged or gone; or we let it go, and older ones with it."""
        key = record.key
        self._inventory.remove(record)
        superseded = self._superseded.get(key, [])
        if record in superseded:
            superseded.remove(record)
            if not superseded:
                del self._superseded[key]
                self._alone.pop(key, None)
        if self._visible.get(key) == record:
            del self._visible[key]
            if superseded and not let_go:
                self._alone[key] = None

    def drop_unpulled(self, now: float) -> tuple[list[Effect | Notice], list[Record]]:
        """Drop superseded versions that nobody pulls; return effects and what is no longer held."""
        if now < self._look_at:
            return [], []
        self._look_at = NEVER
        gone: list[Record] = []
        for key, versions in list(self._superseded.items()):
            if key in self._alone:
                continue
            keep = [record for record in versions if self._is_pulled(record.root)][-MOST_SUPERSEDED:]
            gone += [record for record in versions if record not in keep]
            if keep:
                self._superseded[key] = keep
                self._look_at = now + _LOOK
            else:
                del self._superseded[key]
        for record in gone:
            self._inventory.remove(record)
        return [Drop(record) for record in gone], gone

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._look_at
