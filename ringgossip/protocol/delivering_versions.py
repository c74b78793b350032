"""Look up the versions that a delivery folder has or can get, for files that must change together."""

from typing import NamedTuple, Protocol

from ringgossip.config.settings import DeliverRule
from ringgossip.content.record import Record
from ringgossip.protocol.catalog.choice import Slot
from ringgossip.protocol.catalog.delivered import Entry
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.peer.queries import Queries


class _Folder(Protocol):
    """What these lookups and their callers need of a `Planner`."""

    def rule_for(self, name: Slot) -> DeliverRule | None: ...

    def entry(self, slot: Slot) -> Entry | None: ...

    def has(self, slot: Slot, root: str) -> bool: ...

    def stays_away(self, slot: Slot, record: Record) -> bool: ...

    def mark(self, slot: Slot) -> None: ...


class Swap(NamedTuple):
    """Files that are delivered in one batch."""

    slots: tuple[Slot, ...] = ()
    index_path: str = ""  # removed once they are staged


class FolderVersions:
    """The versions of the slots of one folder."""

    def __init__(self, *, query: Queries, folder: _Folder) -> None:
        self._query = query
        self.folder = folder

    def obtainable(self, slot: Slot) -> list[Record]:
        """Return the versions that living nodes or the bucket are known to hold, the latest first."""
        return [record for record, _ in self._query.obtainable(slot)]

    def held(self, slot: Slot) -> list[Record]:
        """Return the versions on this node, the latest first."""
        return list(filter(self._query.holds, self.obtainable(slot)))

    def at_hand(self, slot: Slot, now: float) -> Record | None:
        """Return the version that counts, unless the folder still needs its download."""
        counting = self.counting(slot)
        if self.folder.rule_for(slot) is None:
            return counting
        if counting is not None and self.folder.has(slot, counting.root.hex()):
            return counting  # `keep:` may have evicted its replica.
        return self.local(slot, now)

    def counting(self, slot: Slot) -> Record | None:
        """Return the latest version that a living node holds."""
        return self._query.counting_of(self._query.rivals(slot))

    def local(self, slot: Slot, now: float) -> Record | None:
        """Return the version that would be delivered on its own."""
        chosen = self._query.delivery(slot, None, now)
        return chosen if isinstance(chosen, Record) else None

    def is_delivered(self, slot: Slot) -> bool:
        """Return whether a slot holds any version."""
        entry = self.folder.entry(slot)
        is_there = entry is not None and bool(entry.contents) and not entry.is_away
        return is_there and self.folder.rule_for(slot) is not None

    def lacks(self, slot: Slot, record: Record) -> bool:
        """Return whether a version has yet to be put into a slot."""
        entry = self.folder.entry(slot)
        if self.folder.rule_for(slot) is None:
            return False
        if self.is_saved_here(record):
            return False  # Our own program may have saved it over the delivery.
        if entry is not None and entry.is_away and entry.was_taken(record):
            return False  # Our own program has deleted it.
        return not self.folder.has(slot, record.root.hex())

    def is_saved_here(self, record: Record) -> bool:
        """Return whether our own program has saved a version."""
        return self._query.is_ours(record) and not is_rollback(record)
