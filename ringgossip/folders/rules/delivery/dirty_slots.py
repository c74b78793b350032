"""The paths of a delivery folder that need a check, and the order in which they get it."""

from collections import OrderedDict
from heapq import heappop, heappush
from itertools import islice
from typing import Final

from ringgossip.protocol.catalog.version_choice import Slot

_BACKLOG: Final = 128  # With more dirty slots than this, `pick` favours new files.


class DirtySlots(OrderedDict[Slot, None]):
    """An ordered set of slots, in which new files can overtake a backlog."""

    def __init__(self) -> None:
        super().__init__()
        self._newest_first: list[tuple[int, Slot]] = []  # a heap of (-time of saving, dirty slot)
        self._is_turn_of_newest = False

    def has_backlog(self) -> bool:
        """Return whether so many slots wait that new files should go first."""
        return len(self) > _BACKLOG

    def favour(self, slot: Slot, saved_at: int) -> None:
        """Let a slot overtake those whose files were saved earlier."""
        heappush(self._newest_first, (-saved_at, slot))

    def pick(self, count: int) -> list[Slot]:
        """Choose up to `count` dirty slots to check next, normally in the order in which they were marked.

        Behind a backlog, as after a start with 200,000 files, every other call returns those whose files
        were written last. A newly published file would otherwise wait for minutes.
        """
        if len(self) <= count:
            self._newest_first.clear()
        while self._newest_first and self._newest_first[0][1] not in self:
            heappop(self._newest_first)
        self._is_turn_of_newest = bool(self._newest_first) and not self._is_turn_of_newest
        if not self._is_turn_of_newest:
            return list(islice(self, count))
        latest = [heappop(self._newest_first)[1] for _ in range(min(count, len(self._newest_first)))]
        slots = [slot for slot in dict.fromkeys(latest) if slot in self]
        for slot in reversed(slots):  # The driver may leave some for its next batch.
            self.move_to_end(slot, last=False)
        return slots
