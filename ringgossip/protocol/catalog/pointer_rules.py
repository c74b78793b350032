"""What `deliver:` does about pointers (`content/pointers.py`) and their targets.

A pointer is delivered only after its target. The target then stays until the pointer is replaced: it is not
removed when it expires, and its author's next version of that name waits for a pointer of its own.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from ringgossip.content.order import Stamped, is_older, latest, precedence
from ringgossip.content.pointers import Target, taken_mark, target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.catalog.version_choice import Choice, Slot, WhenMissing
from ringgossip.protocol.context import Context

# Returns whether a target is delivered on this node, or no rule here delivers it.
IsThere = Callable[[Target], bool]


class FolderRules(Protocol):
    """A folder of `deliver:`, with the rules that name it."""

    def slot_of(self, key: ArtifactKey) -> Slot | None:
        """Return the slot in which an artifact is delivered here; None if no rule matches."""

    def expected_slot(self, key: ArtifactKey) -> Slot | None:
        """Like `slot_of`, but also for a folder whose files may turn out to match."""

    def has(self, slot: Slot, root: str) -> bool:
        """Return whether a content whose root begins like this, in hex, was put into a slot."""

    def since(self, slot: Slot) -> float:
        """Return the Unix time at which a slot's rule first applied, also in an earlier run; else inf."""


def first_usable(versions: Iterable[Record], delivered: Stamped | None, is_there: IsThere) -> Record | None:
    """Return the newest version whose target is there, unless that would be a step back."""
    for record in sorted(versions, key=precedence):
        if delivered is not None and is_older(record, delivered):
            continue
        if (target := target_of(record)) is None or is_there(target):
            return record
    return None


class PointerRules:
    """Amends the decisions of `Choice.delivery`. It has no state of its own."""

    def __init__(self, context: Context, *, choice: Choice) -> None:
        self._choice = choice
        self._versions = context.versions
        self._older_records = context.older_records

    def delivery(
        self,
        slot: Slot,
        delivered: DeliveredPath | None,
        now: float = 0.0,
        *,
        once: bool = False,
        is_there: IsThere = lambda _: True,
        pointers: Sequence[Stamped] = (),
    ) -> Record | WhenMissing:
        """Return what belongs at a slot's path. `pointers` are the delivered ones that name `delivered`."""
        chosen = self._choice.delivery(slot, delivered, now, once=once)
        if delivered is not None and pointers and self._is_held(chosen, delivered, pointers):
            return WhenMissing.HELD
        if not isinstance(chosen, Record):
            return chosen
        target = target_of(chosen)
        if target is None or is_there(target):
            return chosen
        stand_in = first_usable(self._stand_ins(slot, chosen), delivered, is_there)
        if stand_in is None:
            return WhenMissing.LEAVE
        is_taken = once and delivered is not None and taken_mark(stand_in) in delivered.taken_before(stand_in)
        return WhenMissing.LEAVE if is_taken else stand_in

    def target_slots(self, folder: FolderRules, target: Target) -> set[Slot]:
        """Return the slots in a folder that some author's artifact of the target's name has."""
        records = self._choice.records(Slot(target.kind, "", target.name))
        return {slot for record in records if (slot := folder.slot_of(record.key))}

    def is_target_there(self, here: FolderRules, folders: Iterable[FolderRules], target: Target) -> bool:
        """Return whether a target is in the folder `here` or, without a rule there, in each that gets it."""
        key = ArtifactKey(target.kind, "", target.name)
        getting = [folder for folder in folders if folder.expected_slot(key)]
        return all(
            any(folder.has(slot, target.root) for slot in self.target_slots(folder, target))
            for folder in ([here] if here in getting else getting)
        )

    def _stand_ins(self, slot: Slot, pointer: Record) -> list[Record]:
        """Return the versions that may take the place of a pointer whose target is missing."""
        held = [version for newest in self._choice.versions_by_author(slot) for version in self._held(newest)]
        if KINDS[slot.kind].live:
            return held  # Its first author keeps the path, but a later one may have replaced the target.
        return [version for version in held if is_older(version, pointer)]

    def _held(self, newest: Record) -> list[Record]:
        since = self._older_records.last_ended_sequence(newest)
        found = (*self._versions.claimed_versions(newest.key), self._choice.readable(newest))
        return [version for version in found if version is not None and version.sequence > since]

    def _is_held(
        self, chosen: Record | WhenMissing, delivered: DeliveredPath, pointers: Sequence[Stamped]
    ) -> bool:
        if not isinstance(chosen, Record):
            return chosen is WhenMissing.REMOVE and not delivered.is_link
        # No pointer follows a rollback, a withdrawal or another author's version, so those do not wait.
        if chosen.key != delivered.key or is_rollback(chosen) or delivered.sequence <= chosen.attrs.since:
            return False
        wanted = Target.of(chosen.kind, chosen.name, chosen.root.hex())
        return not any(self._lets_in(pointer, wanted) for pointer in pointers)

    def _lets_in(self, pointer: Stamped, wanted: Target) -> bool:
        """Return whether a delivered pointer has ended, or a version of it here allows `wanted`."""
        listed = self._choice.listed(Slot(pointer.key.kind, "", pointer.key.name))
        held = [
            version for newest in listed for version in self._held(newest) if not is_older(version, pointer)
        ]
        if (last := latest(held)) is None:  # `keep:` may have evicted the replica of a pointer that stands.
            return all(is_older(newest, pointer) for newest in listed)
        target = target_of(last)
        return target is None or target[:2] != wanted[:2] or wanted in map(target_of, held)
