"""Decide which pending items an inbox places now.

An item never replaces one that waits at its path. Lines that pile up meanwhile are joined into one file, so
a program that takes one file at each step does not fall behind. The files of a folder are placed together,
once all have arrived.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from ringgossip.content.order import folders_above
from ringgossip.content.record import Record
from ringgossip.queues.rules.numbers import Block, bit_of, blocks_between
from ringgossip.queues.rules.received import Entry, Group, Place, Received, State


class Placement(NamedTuple):
    """What appears by one rename."""

    files: list[list[Entry]]  # Several entries of one file are consecutive lines.
    root: str = ""  # the folder's path, if it is one

    @property
    def entries(self) -> list[Entry]:
        return [entry for file in self.files for entry in file]

    @property
    def place(self) -> Place:
        first = self.files[0][0]
        return first.folder, self.root or first.path


class Hindrance(Enum):
    """Why an item is not placed now."""

    NOT_HERE = "this node's copy was lost, and has yet to be downloaded again"
    UNDECIDED = "another inbox has had it taken, and may be the one that this inbox replaces"
    INCOMPLETE = "the rest of its folder has yet to arrive"
    PATH_IN_USE = "it waits until your program has taken the earlier item with its name"


@dataclass(frozen=True, slots=True)
class Conditions:
    """What a plan has to know of the peer."""

    done: Callable[[Block], int]  # the numbers that must not be delivered
    undecided: Callable[[Block], int]
    is_held: Callable[[Record], bool]
    is_lost: Callable[[Record], bool]
    has_failed: Callable[[Place], bool]  # lately


class Plan:
    """What to place now, in order: about `limit` files at most, but each folder whole."""

    def __init__(self, received: Received, conditions: Conditions, limit: int) -> None:
        self.due: list[Placement] = []
        self.needless: list[Entry] = []  # They are done, or repeat what was taken.
        self.hindered: dict[Place, Hindrance] = {}
        self._received = received
        self._conditions = conditions
        self._claimed: set[Place] = set()  # by an earlier item
        self._joinable: dict[Place, list[Entry]] = {}
        self._roots: set[Place] = set()  # of the renamed folders that are due
        self._placed: set[Entry] = set()
        self._plan(limit)

    def _plan(self, limit: int) -> None:
        groups: dict[Group, list[Entry]] | None = None
        for entry in self._received.pending:
            if len(self._placed) >= limit:
                return
            if (group := entry.group) is None:
                self._plan_file(entry)
                continue
            if groups is None:
                groups = self._pending_groups()
            if group in groups:
                self._plan_folder(group, groups.pop(group))

    def _pending_groups(self) -> dict[Group, list[Entry]]:
        groups: dict[Group, list[Entry]] = {}
        for entry in self._received.pending:
            if (group := entry.group) is not None:
                groups.setdefault(group, []).append(entry)
        return groups

    def _is_needless(self, entry: Entry) -> bool:
        if self._conditions.done(entry.block) & bit_of(entry.number):
            return True
        if entry.spans == []:  # Until the earlier lines are taken, its file may be their only other copy.
            return not self._is_in_use(entry.place)
        return any(original.state is State.TAKEN for original in self._received.originals(entry))

    def _is_under_way(self, entry: Entry) -> bool:
        """Return whether the same file is in the inbox, or is due, perhaps under another worker's name."""
        originals = self._received.originals(entry)
        return any(original.state is State.WAITING or original in self._placed for original in originals)

    def _is_in_use(self, place: Place) -> bool:
        return place in self._claimed or self._received.is_waiting_at(place)

    def _is_in_renamed_folder(self, top: str, path: str) -> bool:
        """A program that deletes that folder would delete a late file with it, unread."""
        received = self._received
        places = ((top, folder[:-1]) for folder in folders_above(path))
        return any(
            place in received.arrivals or place in received.emptied or place in self._roots
            for place in places
        )

    def _own_hindrance(self, entry: Entry) -> Hindrance | None:
        if self._conditions.undecided(entry.block) & bit_of(entry.number):
            return Hindrance.UNDECIDED
        if not any(self._conditions.is_held(batch) for batch, _ in entry.copies):
            return Hindrance.NOT_HERE
        return None

    def _plan_file(self, entry: Entry) -> None:
        place = entry.place
        if self._is_needless(entry):
            self.needless.append(entry)
            return
        hindrance = self._own_hindrance(entry)
        file = self._joinable.pop(place, None)
        if hindrance is None and file is not None and _continues(file[-1], entry):
            file.append(entry)
            self._joinable[place] = file
            return
        if self._is_in_use(place) or self._is_in_renamed_folder(*place) or self._is_under_way(entry):
            hindrance = Hindrance.PATH_IN_USE
        # An item that may never return must not block its name. Any other keeps lines in order.
        copies = (batch for batch, _ in entry.copies)
        if hindrance is not Hindrance.NOT_HERE or not all(map(self._conditions.is_lost, copies)):
            self._claimed.add(place)
        if hindrance is not None:
            self.hindered.setdefault(place, hindrance)
        elif not self._conditions.has_failed(place):
            self._joinable[place] = [entry]
            self.due.append(Placement([self._joinable[place]]))
            self._placed.add(entry)

    def _plan_folder(self, group: Group, entries: list[Entry]) -> None:
        place = group.top, group.root
        members = []
        for entry in entries:
            if self._is_needless(entry):
                self.needless.append(entry)
            else:
                members.append(entry)
        if not members:
            return
        if not self._is_complete(group):
            self.hindered.setdefault(place, Hindrance.INCOMPLETE)
            return
        hindrance = next(filter(None, map(self._own_hindrance, members)), None)
        is_in_use = any(self._is_in_use(entry.place) or self._is_under_way(entry) for entry in members)
        if is_in_use or self._is_in_renamed_folder(group.top, f"{group.root}/file"):
            hindrance = Hindrance.PATH_IN_USE
        if hindrance is not Hindrance.NOT_HERE:
            self._claimed.update(entry.place for entry in members)
        if hindrance is not None:
            self.hindered.setdefault(place, hindrance)
        elif not self._conditions.has_failed(place):
            self.due.append(Placement([[entry] for entry in members], group.root))
            self._placed.update(members)
            if group.folder.is_renamed:
                self._roots.add(place)

    def _is_complete(self, group: Group) -> bool:
        blocks = blocks_between(group.author, group.stream, group.folder.first, group.folder.last)
        return not any(
            bits & ~self._received.known(block) & ~self._conditions.done(block) for block, bits in blocks
        )


def _continues(earlier: Entry, entry: Entry) -> bool:
    if earlier.lines is None or entry.lines is None or earlier.block.author != entry.block.author:
        return False
    return 0 < entry.lines.start == earlier.lines.end
