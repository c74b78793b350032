"""Find the files that replace those deleted from a mirrored folder: rule 5 of `mirror-rules.md`.

A trainer saves `step-5/rank0.pt` and `step-5/rank1.pt`, and later deletes both. The other nodes must keep
them until they have successors, which are found in two ways:

- By pattern. A later save must add as many files of each pattern, so `step-6/rank0.pt` alone is not enough.
- By bytes, for unrelated names such as `otter.pt` and `heron.pt`. The save that deleted the files must be
  complete, and have nine tenths of their bytes.

A successor must be in the same folder or in a new one, so one seed of a sweep does not replace another. A
data set is written in many saves, so for other kinds than models all later saves count together (`adds_up`).

`gone` is always a group of files that were saved together and deleted together.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from enum import IntEnum, auto
from heapq import merge
from typing import NamedTuple

from ringgossip.content.order import folders_above, pattern_of, position
from ringgossip.content.parts import BULK, is_thinner
from ringgossip.content.record import Record
from ringgossip.folders.mirror.expected_files import Shape, shape_of


class ReplacementState(IntEnum):
    """How far deleted files are from being replaced. The lowest is the best."""

    REPLACED = auto()  # Another node or the bucket has successors.
    SUCCESSOR_UNSENT = auto()  # Successors exist, but only on this machine.
    SUCCESSOR_DELETED = auto()  # The successors were deleted too.
    NO_SUCCESSOR = auto()


class File(NamedTuple):
    """A published file that is either complete in the folder, or was deleted from it."""

    record: Record
    added_at: int  # when its name first appeared, in Unix milliseconds; the same for all files of a save
    home: str  # the deepest folder above it that is older than its save; it replaces only files below that
    is_deleted: bool = False
    is_copied: bool = False  # Another node or the bucket has it.
    excluded_bytes: int = 0  # of the files in a folder that `exclude:` leaves out of its successors


class Replacement(NamedTuple):
    """Deleted files that expire together, and what replaces them."""

    records: list[Record]
    state: ReplacementState
    successors: list[Record]  # of the nearest save, so that a slow reader can follow them; the largest first
    is_by_pattern: bool = True


class _Index:
    """Some files of a mirror, by pattern and by the save that added them."""

    def __init__(self, files: Iterable[File], *, adds_up: bool) -> None:
        self._adds_up = adds_up
        self._by_pattern: dict[str, list[File]] = {}
        self._saves: dict[tuple[str, int], list[File]] = {}
        for file in files:
            self._by_pattern.setdefault(pattern_of(file.record.name), []).append(file)
            self._saves.setdefault((file.record.origin, file.added_at), []).append(file)

    def successors(self, gone: list[File]) -> list[Record]:
        """Return one file for each deleted one, from the nearest later saves that have enough; else none.

        If no single save has them all, each pattern may come from a different one: a program may add
        `best-6.pt` after the rest of step 6 was sent. Several interrupted saves still do not pass for a
        complete one, because they all lack the files that are written last.
        """
        if matching := self._in_one_save(gone):
            return matching
        by_pattern: dict[str, list[File]] = {}
        for file in gone:
            by_pattern.setdefault(pattern_of(file.record.name), []).append(file)
        parts = list(map(self._in_one_save, by_pattern.values())) if len(by_pattern) > 1 else []
        return [record for part in parts for record in part] if all(parts) else []

    def _in_one_save(self, gone: list[File]) -> list[Record]:
        """Return a successor for each deleted file, from the nearest save that has them all; else none.

        With `adds_up`, they may come from any number of later saves.
        """
        added_at = gone[0].added_at
        by_pattern = [
            self._by_pattern.get(pattern, []) for pattern in shape_of(file.record.name for file in gone)
        ]
        if self._adds_up:
            return _matching(gone, merge(*(_after(files, added_at) for files in by_pattern), key=_added_at))
        tried = set()
        # Steps 5 and 6 get the same `added_at` if they are saved only seconds apart. The `- 1` includes that
        # time, and `_follows` then orders them. A matching save has every pattern, so it is enough to try the
        # saves that have the rarest one.
        for file in _after(min(by_pattern, key=len), added_at - 1):
            if (save := (file.record.origin, file.added_at)) not in tried:
                tried.add(save)
                later = (new for new in self._saves[save] if new.added_at > added_at or _follows(new, gone))
                if matching := _matching(gone, later):
                    return matching
        return []


class LaterSaves:
    """The files of one mirror, as successors of those that were deleted."""

    def __init__(self, files: Iterable[File], *, adds_up: bool) -> None:
        self._adds_up = adds_up
        self._files = sorted(files, key=_added_at)
        self._all = _Index(self._files, adds_up=adds_up)
        self._present = _Index((file for file in self._files if not file.is_deleted), adds_up=adds_up)
        self._copied = _Index((file for file in self._files if file.is_copied), adds_up=adds_up)

    def by_pattern(self, gone: list[File]) -> Replacement:
        """Judge deleted files by the names of later ones.

        They are `REPLACED` if successors are in the folder, and successors have a copy elsewhere. These need
        not be the same: on a slow link, step 6 may be copied but already deleted, and step 7 not yet copied.
        """
        records = [file.record for file in gone]
        nearest = _largest_first(self._all.successors(gone))
        if not self._present.successors(gone):
            state = ReplacementState.SUCCESSOR_DELETED if nearest else ReplacementState.NO_SUCCESSOR
        elif self._copied.successors(gone):
            state = ReplacementState.REPLACED
        else:
            state = ReplacementState.SUCCESSOR_UNSENT
        return Replacement(records, state, nearest)

    def by_bytes(self, gone: list[File], saved: Iterable[File], lacking: Shape) -> list[Record]:
        """Return the files that replace deleted ones whose names show no successor; none if none do.

        `saved` are files of the save that deleted them. `lacking` counts the files that earlier saves usually
        had, and that this one lacks.
        """
        added_at = gone[0].added_at
        if self._adds_up:
            saved = _after(self._files, added_at)
        later = (file for file in saved if not file.is_deleted and file.record.attrs.published_at > added_at)
        beside = [file.record for file in later if gone[0].record.name.startswith(file.home)]
        old = shape_of(file.record.name for file in gone)
        # The save may lack only patterns of the deleted files, as when the program has changed its names. And
        # it must not be just a subset of their patterns, which is what a killed save looks like.
        is_complete = lacking.keys() <= old.keys() and not shape_of(new.name for new in beside) <= old
        # `BULK` is nine tenths: the rest of a checkpoint is results and notes, which come and go.
        old_bytes = sum(file.record.size - file.excluded_bytes for file in gone)
        has_bytes = sum(new.size for new in beside) >= BULK * old_bytes
        return _largest_first(beside) if has_bytes and (is_complete or self._adds_up) else []


def _largest_first(records: list[Record]) -> list[Record]:
    return sorted(records, key=lambda record: -record.size)


def _added_at(file: File) -> int:
    return file.added_at


def _after(files: list[File], added_at: int) -> Iterator[File]:
    """Iterate over the files that were added after this time. `files` is sorted by it."""
    return map(files.__getitem__, range(bisect_right(files, added_at, key=_added_at), len(files)))


def _follows(file: File, gone: list[File]) -> bool:
    """Return whether `file` still exists, is in the same folder as the `gone` files, and is newer."""
    if file.is_deleted or folders_above(file.record.name) != folders_above(gone[0].record.name):
        return False
    return all(position(file.record) > position(old.record) for old in gone)


def _matching(gone: list[File], later: Iterable[File]) -> list[Record]:
    """Return one later file of the same pattern for each deleted one; none unless there are enough."""
    unmatched: dict[str, list[Record]] = {}
    for file in gone:
        unmatched.setdefault(pattern_of(file.record.name), []).append(file.record)
    matching = []
    for new in later:
        candidates = unmatched.get(pattern_of(new.record.name), [])
        fitting = (at for at, old in enumerate(candidates) if _may_replace(new, old))
        if (at := next(fitting, None)) is not None:
            del candidates[at]
            matching.append(new.record)
        if len(matching) == len(gone):
            return matching
    return []


def _may_replace(new: File, old: Record) -> bool:
    """Return whether `new` can be the successor of `old`, which has the same pattern.

    `old` must be below the home of `new`. If they are folders that are one artifact each, `new` must not lack
    files that `old` has.
    """
    # A program is killed after `rank0.pt`, restarts, and saves both ranks. `rank1.pt` has the same pattern
    # and was added later, but is part of the same checkpoint. If both are deleted, it is no successor.
    if new.is_deleted and _were_sent_together(new.record, old):
        return False
    return old.name.startswith(new.home) and not is_thinner(new.record, old)


def _were_sent_together(record: Record, other: Record) -> bool:
    """Return whether two records were published in one batch. `partners` is empty for a file sent alone."""
    is_simultaneous = (record.origin, record.attrs.published_at) == (other.origin, other.attrs.published_at)
    return is_simultaneous and bool(record.attrs.partners)
