"""What the parts of the planner may read and change of their delivery folder."""

from typing import Protocol

from ringgossip.config import DeliverRule
from ringgossip.content.pointers import Target
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.folders.rules.delivery.dirty_slots import DirtySlots
from ringgossip.protocol.catalog.delivered import DeliveredPath, Entries
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.peer.queries import Queries


class FolderInterface(Protocol):
    """A delivery folder, in which a `Slot` is one path. `Planner` implements and documents these methods."""

    query: Queries
    entries: Entries
    dirty: DirtySlots
    began: dict[str, float]
    notes: dict[str, str]
    users: dict[str, Record]
    may_have_older: dict[Slot, None]

    def slot_of(self, key: ArtifactKey) -> Slot | None: ...
    def expected_slot(self, key: ArtifactKey) -> Slot | None: ...
    def entry(self, slot: Slot) -> DeliveredPath | None: ...
    def has(self, slot: Slot, root: str) -> bool: ...
    def has_like(self, slot: Slot) -> bool: ...
    def stays_away(self, slot: Slot, record: Record) -> bool: ...
    def since(self, slot: Slot) -> float: ...
    def rule_for(self, name: Slot | ArtifactKey) -> DeliverRule | None:
        """Return the first rule that matches a name."""

    def is_excluded(self, key: ArtifactKey) -> bool: ...
    def is_there(self, target: Target) -> bool: ...
    def mark(self, slot: Slot | None) -> None: ...
    def schedule(self, slot: Slot) -> None: ...
