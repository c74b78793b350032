"""Keep a delivered pointer and its target consistent, so that a reader can open what the pointer names.

A trainer shares `latest.txt` with `after:`, so its record has the name and the hash of `model.pt`. The
pointer waits until that content is delivered. The target then stays until the pointer names another. The two
may be in different delivery folders.
"""

from collections.abc import Callable, Iterable

from ringgossip.config.settings import DeliverRule
from ringgossip.content.named_paths import is_within, named_path
from ringgossip.content.pointers import Target
from ringgossip.content.record import Record
from ringgossip.folders.rules.delivery.folder import FolderInterface
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot, WhenMissing


class PointerDeliveries:
    """Tracks which slots of one delivery folder wait for a target, or stay for a pointer."""

    def __init__(self, folder: FolderInterface, all_: Callable[[], Iterable[PointerDeliveries]]) -> None:
        """`all_` returns this object and its counterparts for the peer's other folders."""
        self._folder = folder
        self._query = folder.query
        self._all = all_
        self._awaiting: dict[Slot, list[Target]] = {}  # pointer -> its targets that are not delivered
        self._kept_for: dict[Slot, dict[Slot, None]] = {}  # a `latest` file -> the slots that it names

    def is_waiting(self, slot: Slot) -> bool:
        """Return whether a slot is a pointer whose new target is not delivered."""
        return slot in self._awaiting

    def forget(self, slot: Slot) -> None:
        """Forget a slot that has no rule any more."""
        self._awaiting.pop(slot, None)

    def schedule_all_waiting(self) -> None:
        """Schedule a check of every waiting pointer, in all folders."""
        for pointers in self._all():
            for pointer in pointers._awaiting:
                pointers._folder.schedule(pointer)

    def may_have_earlier_version(self, slot: Slot) -> bool:
        """Return whether a slot is a pointer that waits for its target, and may have earlier versions."""
        only_first_version = [1]  # one author, at sequence 1
        return (
            slot in self._awaiting
            and [version.sequence for version in self._query.versions_by_author(slot)] != only_first_version
        )

    def choose(
        self,
        slot: Slot,
        rule: DeliverRule,
        entry: DeliveredPath | None,
        pointers: list[DeliveredPath],
        now: float,
    ) -> Record | WhenMissing:
        """Return the catalog's choice, given the delivered `pointers` that name the slot's present content.

        If the slot is itself a pointer, note the targets that it waits for. When those change, search for an
        earlier version of the pointer, whose target may be here.
        """
        awaited = self._awaiting.pop(slot, None)
        missing: list[Target] = []

        def is_there(target: Target) -> bool:
            if self._folder.is_there(target):
                return True
            missing.append(target)
            return False

        chosen = self._query.delivery(slot, entry, now, once=rule.once, is_there=is_there, pointers=pointers)
        if missing:
            self._awaiting[slot] = missing
            self._folder.notes[slot.path] = f"waits until its target {missing[0].name} is delivered"
            if missing != awaited:
                self._folder.may_have_older[slot] = None
        return chosen

    def pointing_to(self, slot: Slot) -> list[DeliveredPath]:
        """Return the delivered pointers that name a slot, in all delivery folders of this peer."""
        return [
            entry
            for pointers in self._all()
            for entry in pointers._folder.entries.pointers(slot.kind, slot.name)
        ]

    def keep_for_latest(self, slot: Slot) -> Slot | None:
        """Return the slot of a `latest` file that names this slot, or a folder above it; None if none does.

        This slot is then checked again when that file changes. Trainers such as DeepSpeed write a `latest`
        into their mirror. Unlike a pointer's record, its record states only a path (`named_path`), no root.
        """
        paths = self._query.named_paths(slot.kind).items()
        naming = (self._folder.slot_of(key) for key, path in paths if is_within(slot.name, path))
        if (latest := next(filter(None, naming), None)) is not None:
            self._kept_for.setdefault(latest, {})[slot] = None
        return latest

    def checked(self, slot: Slot, before: DeliveredPath | None) -> None:
        """Schedule the pointers that wait for this slot and, if it is a pointer, its old and new target."""
        after = self._folder.entry(slot)
        has_changed = after != before
        if has_changed:
            self._follow_latest(slot, after)
        named = [Target.parse(entry.target) for entry in (before, after) if entry is not None]
        for pointers in self._all():
            pointers._mark_waiting_pointers(self._folder, slot, has_changed)
            for target in filter(None, named):
                pointers._mark_target(target, slot, has_changed)

    def _follow_latest(self, slot: Slot, entry: DeliveredPath | None) -> None:
        """If this changed slot is a `latest` file, mark the slots that it named before and names now.

        It has moved from `step-5/` to `step-6/`. So `step-5/` may go if it has expired, and any link in
        `step-6/` must become a copy.
        """
        for old in self._kept_for.pop(slot, ()):
            self._folder.mark(old)
        record = entry and self._query.record(entry.key)
        if record and (path := named_path(record)):
            for other in list(self._folder.entries.values()):
                if other.is_link and is_within(other.key.name, path):
                    self._folder.mark(self._folder.slot_of(other.key))

    def _mark_waiting_pointers(self, folder: FolderInterface, slot: Slot, has_changed: bool) -> None:
        """Schedule our pointers whose target has arrived in a slot of `folder`.

        If another file of the target's kind has arrived instead, an earlier version of the pointer may name
        that file, so search for one.
        """
        for pointer, missing in self._awaiting.items():
            targets = [target for target in missing if (target.kind, target.name) == (slot.kind, slot.name)]
            if any(folder.has(slot, target.root) and self._folder.is_there(target) for target in targets):
                self._folder.mark(pointer)
            elif has_changed and missing[0].kind == slot.kind:
                self._folder.may_have_older[pointer] = None

    def _mark_target(self, target: Target, pointer: Slot, has_changed: bool) -> None:
        """Schedule the slots of this folder that hold a pointer's old or new target."""
        for slot in sorted(self._query.target_slots(self._folder, target) - {pointer}):
            entry = self._folder.entry(slot)
            is_pointer = entry is not None and entry.target
            # Two pointers that name each other must not wake each other for ever.
            if has_changed or not is_pointer:
                self._folder.mark(slot)
