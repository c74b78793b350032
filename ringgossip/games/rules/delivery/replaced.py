"""Follow the decisions about the games of lost data folders (`content/successions.py`) in one folder.

A path may show a file that no longer is the one for its slot: its name has a later file, or a decision has
replaced it. Such a *leftover* stays until its games are delivered again, at that path or at others. The
second paths of 0.11 and 0.12 are leftovers that no decision ends.
"""

from collections.abc import Callable
from enum import Enum, auto

from ringgossip._base.remainder_names import is_second_path, source_name
from ringgossip.config.settings import DeliverRule
from ringgossip.content.catalog import Unlisted
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.successions import (
    author_of,
    decision_in,
    file_id,
    folder_apart,
    is_apart,
    numbered_file,
)
from ringgossip.folders.rules.delivery.folder import FolderInterface
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot, WhenMissing


class Verdict(Enum):
    """Whether a file of games may get its first path in a folder."""

    DELIVER = auto()
    WAIT = auto()  # A decision is due, or files are being compared.
    APART = auto()  # No node can decide, and the path has the other games of an earlier file.
    SKIP = auto()  # It is from an earlier machine of our name, and programs here have or need none of it.


def _is_file_of(entry: DeliveredPath | None, record: Record) -> bool:
    return entry is not None and (entry.key, entry.began_at) == (record.key, record.attrs.began_at)


class ReplacedFiles:
    """The slots of games in one delivery folder."""

    def __init__(self, folder: FolderInterface) -> None:
        self._folder = folder
        self._query = folder.query
        self._successions = folder.query.successions
        # A driver that compares files replaces these two.
        self.verdict: Callable[[Record], Verdict] = self._without_comparing
        self.has_fallback: Callable[[ArtifactKey], bool] = lambda _: False  # whether it may say `APART`
        self.waiting: dict[Slot, None] = {}  # leftovers whose successors are not all delivered

    def _without_comparing(self, record: Record) -> Verdict:
        return Verdict.SKIP if author_of(record) == self._query.name else Verdict.DELIVER

    def _current(self, key: ArtifactKey) -> Record | None:
        return self._query.visible(key) or self._query.record(key)

    # --- paths ------------------------------------------------------------------------------------

    def slot_of(self, rule: DeliverRule, key: ArtifactKey) -> Slot:
        """Return the slot of an artifact's current file."""
        by_node = Slot.of(key, by_node=True)
        usual = by_node if rule.is_by_node or key.origin == self._query.name else Slot.of(key, by_node=False)
        name = source_name(key.name)
        may_differ = (
            name in self._successions.by_name or key.origin == self._query.name or self.has_fallback(key)
        )
        if not may_differ or (record := self._current(key)) is None:
            return usual
        if second_path := self._second_path(record):
            return by_node._replace(at=second_path)
        folder = self._successions.folder_of(record)
        if self.has_fallback(key) and self.verdict(record) is Verdict.APART:
            folder = folder_apart(key.origin, file_id(record))
        if not folder:
            return usual
        if not rule.is_by_node and not is_apart(folder):
            if decision_in(record) is None:
                return usual
            if self._may_take_top(name, folder):
                return by_node._replace(at=name)
        is_inherited = folder.partition("+")[0] != author_of(record)
        if is_inherited and _is_file_of(self._folder.entry(by_node), record):
            return by_node  # It was delivered before the decision, and programs have read it there.
        path = f"{folder}/{name}"
        return by_node if path == by_node.path else by_node._replace(at=path)

    def _second_path(self, record: Record) -> str:
        """Return the second path that has this content already, if any."""
        if record.origin != self._query.name and decision_in(record) is None:
            return ""
        name = source_name(record.name)
        entries = self._folder.entries
        for entry in entries.with_root(record.root.hex()):
            if entry.is_of(record.kind, name):
                for path in filter(is_second_path, entries.paths_of(entry.key)):
                    if entries.get(path) == entry:
                        return path
        return ""

    def _may_take_top(self, name: str, origin: str) -> bool:
        """Without `by_node`, a remainder gets its source's path, unless another author's file has that."""
        top = Slot("games", "", name)
        if origin == self._query.name:
            return False  # Our own program may be about to write there.
        if (entry := self._folder.entry(top)) is None:
            return not self._query.versions_by_author(top)
        record = self._query.record(entry.key)
        return record is not None and author_of(record) == origin

    def is_leftover(self, path: str, entry: DeliveredPath) -> bool:
        """Return whether a path shows a file that no longer belongs there, or should no longer be shown."""
        record = self._current(entry.key) if entry.key.kind == "games" and not entry.subject else None
        slot = None if record is None else self._folder.slot_of(entry.key)
        if record is None or slot is None:
            return False
        if slot.path != path or not _is_file_of(entry, record):
            return True
        return self._query.is_replaced(record) or self._is_own(record)

    def is_misplaced(self, path: str, entry: DeliveredPath) -> bool:
        """Return whether only a change of `by_node` explains why games are not at their slot's path."""
        record = self._current(entry.key)
        if is_second_path(path) or is_apart(path) or source_name(entry.key.name) in self._successions.by_name:
            return False
        return record is not None and _is_file_of(entry, record)

    def leftovers(self, key: ArtifactKey) -> list[Slot]:
        """Return the slots of the paths other than its own that have a file of an artifact."""
        own = self._folder.slot_of(key)
        paths = [path for path in self._folder.entries.paths_of(key) if own is not None and path != own.path]
        by_node = Slot.of(key, by_node=True)
        return [by_node if path == by_node.path else by_node._replace(at=path) for path in paths]

    # --- contents ---------------------------------------------------------------------------------

    def amend(
        self, slot: Slot, entry: DeliveredPath | None, chosen: Record | WhenMissing
    ) -> Record | WhenMissing:
        """Return what becomes of a path, given the catalog's choice."""
        self.waiting.pop(slot, None)
        if isinstance(chosen, Record):
            if self._may_put(slot, entry, chosen):
                return chosen
            chosen = WhenMissing.LEAVE
        if entry is None or not self.is_leftover(slot.path, entry):
            return chosen
        if self._has_ended(entry) or self._is_delivered_elsewhere(slot, entry):
            return WhenMissing.REMOVE
        if not entry.contents:
            return WhenMissing.REMOVE if is_second_path(slot.path) else WhenMissing.LEAVE
        held = self._last_held(slot, entry)
        if held is None:
            return WhenMissing.REMOVE if entry.is_link else WhenMissing.LEAVE
        rule = self._folder.rule_for(slot)
        return WhenMissing.LEAVE if rule is None or rule.once else held

    def _may_put(self, slot: Slot, entry: DeliveredPath | None, record: Record) -> bool:
        own = self._folder.slot_of(record.key)
        if own is None or own.path != slot.path or self._query.is_replaced(record):
            return False
        return _is_file_of(entry, record) or self.verdict(record) in (Verdict.DELIVER, Verdict.APART)

    def is_skipped(self, slot: Slot) -> bool:
        """Return whether a slot with the games of an earlier machine of our name will stay empty."""
        record = self._current(slot.key) if slot.kind == "games" and slot.origin else None
        if record is None or author_of(record) != self._query.name or self._folder.entry(slot) is not None:
            return False
        return self._query.is_lost(record) or self.verdict(record) is Verdict.SKIP

    def is_final(self, record: Record) -> bool:
        """Return whether a link to a version must not follow the artifact's next one."""
        newest = self._query.record(record.key) or record
        return newest.attrs.began_at != record.attrs.began_at or record != self._current(record.key)

    def _is_own(self, record: Record) -> bool:
        """Return whether a version is of a file that our own program has."""
        if record.origin != self._query.name or decision_in(record) is not None:
            return False
        return not self._query.is_from_earlier_data_folder(record)

    def _has_ended(self, entry: DeliveredPath) -> bool:
        newest = self._query.record(entry.key)
        assert newest is not None
        if decision := decision_in(newest):
            source = self._query.record(ArtifactKey("games", decision.origin, source_name(newest.name)))
            if source is not None and decision.sequence <= source.attrs.since:
                return True
        if 0 < entry.sequence <= newest.attrs.since or self._query.unlisted(newest) is Unlisted.EXPIRED:
            return True
        expires_at = newest.attrs._replace(published_at=entry.saved_ns // 10**6).expires_at
        return 0 < expires_at <= self._query.expired_until()

    def _is_delivered_elsewhere(self, slot: Slot, entry: DeliveredPath) -> bool:
        """Return whether programs find all games of a leftover at other paths."""
        record = self._current(entry.key)
        assert record is not None
        if is_second_path(slot.path):
            return False
        file = file_id(record) if _is_file_of(entry, record) else numbered_file(entry.key, entry.began_at)
        successors: list[Record | None] = []
        if _is_file_of(entry, record) and not self._query.is_replaced(record):
            successors = [record]
        elif found := self._successions.about(entry.key.name, file):
            successors = [found[0], self._successions.heir_of(found[1])]
        if not all(successor is not None and self._is_elsewhere(successor, slot) for successor in successors):
            self.waiting[slot] = None
        return bool(successors) and slot not in self.waiting

    def _is_elsewhere(self, successor: Record, leftover: Slot) -> bool:
        if self._query.unlisted(successor) or (slot := self._folder.slot_of(successor.key)) is None:
            return decision_in(successor) is not None
        if (shown := self._current(slot.key) if slot.origin else successor) is None:
            return False
        if self._is_own(shown) or self._query.is_replaced(shown):
            return True
        entry = self._folder.entry(slot)
        return slot.path != leftover.path and (_is_file_of(entry, shown) or slot.path in self._folder.users)

    def _last_held(self, slot: Slot, entry: DeliveredPath) -> Record | None:
        held = [record for record in self._query.claimed_versions(entry.key) if _is_file_of(entry, record)]
        if is_second_path(slot.path):
            held = list(filter(entry.holds, held))
        return max(held, key=lambda record: record.sequence, default=None)

    def schedule_waiting(self) -> None:
        """Check the leftovers again whose successors may have arrived."""
        waiting, self.waiting = self.waiting, {}
        for slot in waiting:
            self._folder.schedule(slot)
