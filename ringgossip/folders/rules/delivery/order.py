"""Under a user's own kind names, deliver a share's files in the order in which they were finished.

A job writes `part-0`, `part-1` and then `_SUCCESS`, which is empty and so arrives first. Its author signs
them in order (`folders/rules/sharing/saves.py`). So a file waits while an earlier one of its author is still
to be delivered here. What a log appends does not wait.

A file that is lost, or for which this node has no room, holds up the later ones only for `_STUCK_SECONDS`.
But an empty file says that its folder is complete, so it waits on for the skipped files of that folder.
A file that this node does not want, or cannot write to its path, holds up none.
"""

import math
from dataclasses import dataclass, field
from heapq import heappop, heappush
from posixpath import dirname
from typing import Final

from ringgossip.content.order import is_mirrored
from ringgossip.content.record import Record
from ringgossip.content.saves import is_committed
from ringgossip.folders.rules.delivery.folder import FolderInterface
from ringgossip.kind_names import is_named_kind
from ringgossip.protocol.catalog.delivered import may_append
from ringgossip.protocol.catalog.version_choice import Slot, WhenMissing

_STUCK_SECONDS: Final = 60.0
_FRESH_SECONDS: Final = 5.0  # An older record came by a comparison of catalogs, which follows no order.
_COMPARISON_SECONDS: Final = 30.0  # A busy node may always be comparing.
_RELEASED: Final = 64  # files that are scheduled together, so that small ones can share a batch

_Turn = tuple[int, int, int]


def _turn_of(record: Record) -> _Turn:
    """Return the sort key of a version. The files of a save have one, and wait for each other anyway."""
    attrs = record.attrs
    if attrs.partners:
        return attrs.published_at, 0, 0
    return attrs.published_at, attrs.modified_ns, -record.size


@dataclass(slots=True)
class _Line:
    """The undelivered files of one kind and author."""

    due: dict[Slot, Record] = field(default_factory=dict)
    by_turn: list[tuple[_Turn, Slot]] = field(default_factory=list)  # a heap of `due`, and of outdated items
    waiting: set[Slot] = field(default_factory=set)  # those that are on this node, and were held back
    stuck_since: float = math.inf
    # The files that later ones have overtaken, in order, under each folder that contains them.
    skipped: dict[str, dict[Slot, Record]] = field(default_factory=dict)
    markers: dict[tuple[Slot, Record], set[Slot]] = field(default_factory=dict)  # by the file that they await

    def skip(self, slot: Slot, record: Record) -> None:
        folder = record.name.removesuffix("/")
        while folder:
            folder = dirname(folder)
            self.skipped.setdefault(folder, {})[slot] = record


class DeliveryOrder:
    """Holds back the files of one folder that would overtake an earlier one."""

    def __init__(self, folder: FolderInterface) -> None:
        self._folder = folder
        self._query = folder.query
        self._lines: dict[tuple[str, str], _Line] = {}
        self._comparing_since = math.inf

    def marked(self, slot: Slot) -> None:
        """Note that a slot may have a new version."""
        for record in self._ordered_versions(slot):
            line = self._lines.setdefault((record.kind, record.origin), _Line())
            if line.due.get(slot) != record and not self._folder.has(slot, record.root.hex()):
                line.due[slot] = record
                heappush(line.by_turn, (_turn_of(record), slot))

    def hold(self, slot: Slot, record: Record, now: float) -> WhenMissing | None:
        """Return why a version must not be put into its slot yet; None if it may."""
        line = self._lines.get((record.kind, record.origin))
        if line is None or self._folder.has(slot, record.root.hex()):
            return None
        if slot not in line.due:
            return self._hold_marker(line, slot, record, now)
        entry = self._folder.entry(slot)
        if entry is not None and may_append(entry, record, once=False):
            return None
        if self._may_lack_records(record, now):
            return WhenMissing.LATER
        if self._is_next(line, _turn_of(record), now):
            return self._hold_marker(line, slot, record, now)
        line.waiting.add(slot)
        return WhenMissing.HELD

    def _hold_marker(self, line: _Line, slot: Slot, record: Record, now: float) -> WhenMissing | None:
        """Hold an empty file whose folder lacks an earlier one. It leaves the line, so that others go on."""
        if record.size:
            return None
        missing = self._first_skipped(line, dirname(record.name), now)
        if missing is None:
            return None
        part_slot, part = missing
        if _turn_of(part) > _turn_of(record):
            return None
        line.markers.setdefault(missing, set()).add(slot)
        self._folder.notes[slot.path] = f"waits for {part_slot.path}, which was written before it"
        self.decided(slot, now)
        return WhenMissing.HELD

    def _first_skipped(self, line: _Line, folder: str, now: float) -> tuple[Slot, Record] | None:
        """Return the earliest skipped file that a folder still lacks, and forget those before it."""
        skipped = line.skipped.get(folder, {})
        while skipped:
            slot, record = next(iter(skipped.items()))
            if self._is_lacking(slot, record, now):
                return slot, record
            del skipped[slot]
        return None

    def decided(self, slot: Slot, now: float) -> None:
        """Note that a slot does not wait for its turn. If its version is here, later files may follow."""
        for record in self._ordered_versions(slot):
            line = self._lines.get((record.kind, record.origin))
            if line is not None and self._query.is_readable_here(record):
                line.due.pop(slot, None)
                line.waiting.discard(slot)
                self._release(line, now)

    def check_all(self, now: float) -> None:
        """Schedule the files whose predecessors have ended, or are stuck."""
        for author, line in list(self._lines.items()):
            self._release(line, now)
            for part in [part for part in line.markers if not self._is_lacking(*part, now)]:
                for marker in sorted(line.markers.pop(part)):
                    self._folder.schedule(marker)
            if self._first_skipped(line, "", now) is None:
                line.skipped.clear()
            if not line.due and not line.skipped:
                del self._lines[author]

    def _ordered_versions(self, slot: Slot) -> list[Record]:
        if not is_named_kind(slot.kind):
            return []
        others = (
            record for record in self._query.versions_by_author(slot) if not self._query.is_ours(record)
        )
        return [record for record in others if not is_mirrored(record) and not is_committed(record)]

    def _may_lack_records(self, record: Record, now: float) -> bool:
        """Return whether the records of earlier files may still be on their way, as after joining."""
        if record.attrs.published_at > 1000 * (self._query.wall(now) - _FRESH_SECONDS):
            return False
        if not self._query.is_learning_catalog() and not self._query.may_be_outdated():
            self._comparing_since = math.inf
            return False
        self._comparing_since = min(self._comparing_since, now)
        return now < self._comparing_since + _COMPARISON_SECONDS

    def _release(self, line: _Line, now: float) -> None:
        """Schedule the waiting files at the head of the line. Any other would only be held back again."""
        released: list[tuple[_Turn, Slot]] = []
        while line.waiting and line.by_turn and len(released) < _RELEASED:
            turn, slot = line.by_turn[0]
            record = line.due.get(slot)
            if record is None or _turn_of(record) != turn:
                heappop(line.by_turn)
            elif slot in line.waiting:
                line.waiting.remove(slot)
                released.append(heappop(line.by_turn))
            elif released or slot in self._folder.dirty or self._holds_up(line, slot, record, now):
                break
            else:
                del line.due[slot]
        for turn, slot in released:
            heappush(line.by_turn, (turn, slot))
            self._folder.schedule(slot)

    def _is_next(self, line: _Line, turn: _Turn, now: float) -> bool:
        """Return whether no file is due before this turn. Drop those from the line that no longer are."""
        while line.by_turn and line.by_turn[0][0] < turn:
            first_turn, slot = line.by_turn[0]
            record = line.due.get(slot)
            if record is not None and _turn_of(record) == first_turn:
                if self._holds_up(line, slot, record, now):
                    return False
                del line.due[slot]
                if slot in line.waiting:
                    line.waiting.remove(slot)
                    self._folder.schedule(slot)
            heappop(line.by_turn)
        return True

    def _is_lacking(self, slot: Slot, record: Record, now: float) -> bool:
        """Return whether a version belongs into its slot, and is not there yet."""
        query = self._query
        if self._folder.slot_of(record.key) != slot or self._folder.has(slot, record.root.hex()):
            return False
        if record not in query.delivery_candidates(slot, self._folder.entry(slot), now, all_here=True):
            return False
        return query.is_readable_here(record) or query.wants_now_or_later(record)

    def _is_coming(self, record: Record) -> bool:
        """Return whether a version has a living holder, and this node accepts it and can store it."""
        query = self._query
        if query.failed_tries(record.key) or not query.our_verdict(record):
            return False
        return query.winning_version([record]) == record

    def _holds_up(self, line: _Line, slot: Slot, record: Record, now: float) -> bool:
        if not self._is_lacking(slot, record, now):
            return False
        if self._query.is_readable_here(record) or self._is_coming(record):
            line.stuck_since = math.inf
            return True
        line.stuck_since = min(line.stuck_since, now)
        if now < line.stuck_since + _STUCK_SECONDS:
            return True
        self._folder.notes[slot.path] = "cannot be fetched, so later files are delivered without it"
        line.skip(slot, record)
        return False
