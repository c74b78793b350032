"""Deliver the files of a joint save together (`content/joint_saves.py`).

A folder gets the newest save that this node has in full, in one batch. Files that it does not deliver or want
are not waited for. If part of the newest save was lost with its author, the last whole one is fetched from
the previous versions that other nodes or the bucket keep.

Weights are useful without their optimizer. So a file goes ahead of its partners, with a warning, if

- the folder lacks it, and the cluster has no whole save;
- its partners have failed to keep up for several saves and minutes, as on a slow link.
"""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from ringgossip._base.backoff import Backoff
from ringgossip.content.joint_saves import last_whole, partners_of
from ringgossip.content.order import is_older
from ringgossip.content.record import Record
from ringgossip.protocol.catalog.choice import Slot
from ringgossip.protocol.delivering_versions import FolderVersions, Swap
from ringgossip.protocol.peer.queries import Queries

_SEARCH: Final = Backoff(5.0, 600.0)  # A search may cost requests to the bucket.
_SEARCH_SECONDS: Final = 60.0  # until a folder without the file gives up on a whole save
_MAX_LAG: Final = 600_000  # milliseconds between the delivered save and the newest one


class Joint(NamedTuple):
    """What a slot should hold."""

    record: Record | None  # None: whatever it has
    swap: Swap = Swap()
    note: str = ""  # unless it gets the newest version together with its partners
    is_torn: bool = False  # No download will complete the newest save.


class _Search(NamedTuple):
    began_at: float
    tries: int = 0
    due: float = 0.0


class JointSaves:
    """Chooses the versions of the files with partners in one delivery folder."""

    def __init__(self, *, query: Queries, versions: FolderVersions) -> None:
        self._query = query
        self._versions = versions
        self._folder = versions.folder
        self._waiting: dict[Slot, tuple[Record, Joint]] = {}  # the newest version here, and the decision
        self._searches: dict[Slot, _Search] = {}
        self._sought: dict[Slot, Slot] = {}  # for each file that is searched for, a slot that waits for it

    def choose(self, slot: Slot, newest: Record, now: float) -> Joint:
        """Return what to deliver in place of the newest version on this node."""
        joint = self._decide(slot, newest, now)
        if joint.note:
            self._waiting[slot] = newest, joint
        return joint

    def forget(self, slot: Slot) -> None:
        """Drop the last decision about a slot, which is being checked again."""
        self._waiting.pop(slot, None)

    def check_all(self, now: float) -> None:
        """Mark the waiting slots whose decision is outdated."""
        for slot, (newest, joint) in self._waiting.items():
            if self._decide(slot, newest, now) != joint:
                self._folder.mark(slot)

    def _decide(self, slot: Slot, newest: Record, now: float) -> Joint:
        if self._versions.is_saved_here(newest):
            return Joint(newest)
        files = self._files(slot, newest)
        here = {name: self._here(file, self._versions.at_hand(file, now)) for name, file in files.items()}
        here[slot.name] = self._here(slot, newest)
        whole = last_whole(here, lambda name, root: self._folder.has(files[name], root.hex()))
        due = tuple(files[name] for name in whole if self._versions.lacks(files[name], whole[name]))
        swap = Swap(due if slot in due else ())
        record = whole.get(slot.name)
        if record == newest:
            return Joint(record, swap)
        is_torn = slot.name not in self._whole_of(files, self._counting)
        if record is None and self._goes_ahead(slot, files, here[slot.name], now, is_torn=is_torn):
            return Joint(newest, note="is of a later save than other files of its folder", is_torn=is_torn)
        if record is not None and self._folder.stays_away(slot, record):
            record = None
        why = "no living node has" if is_torn else "are still to arrive"
        return Joint(record, swap, f"waits for other files of its newest save, which {why}", is_torn)

    def _goes_ahead(
        self, slot: Slot, files: dict[str, Slot], here: list[Record], now: float, *, is_torn: bool
    ) -> bool:
        if self._folder.has(slot, here[0].root.hex()):
            return True  # It has done so before.
        if not is_torn:
            entries = map(self._folder.entry, files.values())
            delivered_at = min(0 if entry is None else entry.saved_ns // 10**6 for entry in entries)
            return len(here) > 1 and here[1].life.saved_at > delivered_at + _MAX_LAG
        if self._versions.is_delivered(slot) or slot.name in self._whole_of(files, self._versions.obtainable):
            return False
        return now >= self._searches.get(slot, _Search(now)).began_at + _SEARCH_SECONDS

    # --- an earlier save from other nodes ---------------------------------------------------------

    def to_search(self, now: float) -> Iterator[Slot]:
        """Yield the slots whose earlier versions other nodes are to be asked for."""
        stranded = {
            slot: newest
            for slot, (newest, joint) in self._waiting.items()
            if joint.is_torn and joint.record in (None, newest)
        }
        self._searches = {slot: self._searches.get(slot, _Search(now)) for slot in stranded}
        self._sought = {
            file: slot for slot in stranded for file in self._files(slot, stranded[slot]).values()
        }
        for slot, (began_at, tries, due) in self._searches.items():
            if now >= due:
                self._searches[slot] = _Search(began_at, tries + 1, now + _SEARCH.delay(tries))
                yield from self._files(slot, stranded[slot]).values()

    def is_sought(self, slot: Slot) -> bool:
        """Return whether an earlier save with this file is being searched for."""
        return self._sought.get(slot) in self._waiting

    def to_fetch(self, slot: Slot) -> Record | None:
        """Return a sought slot's version in the last whole save that the cluster is known to have."""
        waiting = self._sought[slot]
        newest, _ = self._waiting[waiting]
        return self._whole_of(self._files(waiting, newest), self._versions.obtainable).get(slot.name)

    # --- lookups ----------------------------------------------------------------------------------

    def _files(self, slot: Slot, record: Record) -> dict[str, Slot]:
        """Return a slot, and those of its version's partners that this folder is to have."""
        partners = (slot._replace(name=name) for name in partners_of(record))
        return {file.name: file for file in (slot, *filter(self._is_needed, partners))}

    def _is_needed(self, partner: Slot) -> bool:
        listed = self._query.rivals(partner)
        if self._folder.rule_for(partner) is None or not listed:
            return False
        return self._versions.is_delivered(partner) or any(map(self._query.wanting, listed))

    def _here(self, slot: Slot, newest: Record | None) -> list[Record]:
        held = self._versions.held(slot)
        return held if newest is None else [newest, *(older for older in held if is_older(older, newest))]

    def _counting(self, slot: Slot) -> list[Record]:
        return list(filter(None, [self._versions.counting(slot)]))

    def _whole_of(
        self, files: dict[str, Slot], versions: Callable[[Slot], list[Record]]
    ) -> dict[str, Record]:
        return last_whole({name: versions(file) for name, file in files.items()})
