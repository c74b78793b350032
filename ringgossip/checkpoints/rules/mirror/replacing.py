"""Find what stands in for the files deleted from a mirrored folder: rule 5 of `mirror-rules.md`.

A trainer deletes `step-5/rank0.pt` and `step-5/rank1.pt`. The other nodes must keep them until the folder has
*successors*, so that no reader loses its last checkpoint. These are, in order of preference:

1. A later checkpoint of the series, with a counterpart for each file: `step-6/rank0.pt` alone is not enough.
2. A save that begins a new series in their place, as an adapter does in an emptied `final/`.
3. A whole save of the checkpoint that they were deleted from: of the same model with other shards, or of the
   weights that are left beside them.
4. An earlier checkpoint of the series, as when a user has deleted the steps that diverged.

A file that is no checkpoint, such as `notes.txt`, goes with any save into its folder. Sizes play no part.
Data is written in many saves, so for other kinds than models all later files count
together, and any new save will do.

`gone` is always a group of files that were saved together and deleted together.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum, auto
from heapq import merge
from posixpath import basename, dirname, splitext
from typing import Final, NamedTuple

from ringgossip.checkpoints.rules.mirror.expected_files import Shape, shape_of
from ringgossip.content.counted import checkpoint_folder
from ringgossip.content.markers import is_marker
from ringgossip.content.named_paths import is_pointer_name
from ringgossip.content.order import folders_above, pattern_of, position
from ringgossip.content.parts import is_text, is_thinner, may_be_model
from ringgossip.content.record import Record
from ringgossip.content.saves import is_same_save, partners_of
from ringgossip.content.series import numbering_of, possible_series, series_of
from ringgossip.content.shards import unsharded
from ringgossip.content.sidecars import CHECKSUMS
from ringgossip.folders.rules.sharing.early import has_checkpoint_suffix

_EVIDENCE: Final = 3  # names, each written once, which show that the number in which they differ is a step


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
    series_began_at: int = 0  # when the first name of its series appeared
    is_deleted: bool = False
    is_copied: bool = False  # Another node or the bucket has it.


class Replacement(NamedTuple):
    """Deleted files that expire together, and what replaces them."""

    records: list[Record]
    state: ReplacementState
    successors: list[Record]  # of the nearest save, so that a slow reader can follow them; the largest first
    is_of_series: bool = True  # False if the successors begin a new series
    is_earlier: bool = False  # The successors are older than the deleted files.


class NewSave(NamedTuple):
    """A published save that was made with or after a deletion. Times are Unix milliseconds."""

    files: list[File]
    lacking: Shape  # the usual files that it lacks
    deleted_at: int  # a moment before the deletion
    began_at: int | None = None  # set if it is the save that deleted the files


class _Index:
    """Some files of a mirror, by series and by the save that added them."""

    def __init__(self, files: Iterable[File], series: dict[Record, str], *, is_data: bool) -> None:
        self._series = series
        self._is_data = is_data
        self._by_series: dict[str, list[File]] = {}
        self._saves: dict[tuple[str, int], list[File]] = {}
        for file in files:
            self._by_series.setdefault(series[file.record], []).append(file)
            self._saves.setdefault(_save_of(file), []).append(file)

    def later(self, gone: list[File]) -> list[Record]:
        """Return one file for each deleted one, from the nearest later saves that have enough; else none.

        If no single save has them all, each series may come from a different one: a program may add
        `best-6.pt` after the rest of step 6 was sent. Several interrupted saves still do not pass for a
        complete one, because they all lack the files that are written last.
        """
        if matching := self._in_later_save(gone):
            return matching
        by_series: dict[str, list[File]] = {}
        for file in gone:
            by_series.setdefault(self._series[file.record], []).append(file)
        parts = list(map(self._in_later_save, by_series.values())) if len(by_series) > 1 else []
        return [record for part in parts for record in part] if all(parts) else []

    def earlier(self, gone: list[File]) -> list[Record]:
        """Return a counterpart for each deleted file, from the last checkpoint that has them all."""
        checkpoints = set(map(_checkpoint_of, gone))
        for save in dict.fromkeys(map(_save_of, reversed(min(self._of_series(gone), key=len)))):
            others = (file for file in self._saves[save] if _checkpoint_of(file) not in checkpoints)
            if matching := self._matching(gone, others):
                return matching
        return []

    def has_before(self, gone: list[File]) -> bool:
        """Return whether each series of the deleted files has a file that was added before them."""
        return all(files and files[0].added_at < gone[0].added_at for files in self._of_series(gone))

    def _of_series(self, gone: list[File]) -> list[list[File]]:
        names = dict.fromkeys(self._series[file.record] for file in gone)
        return [self._by_series.get(name, []) for name in names]

    def _in_later_save(self, gone: list[File]) -> list[Record]:
        added_at = gone[0].added_at
        if self._is_data:
            later = merge(*(_after(files, added_at) for files in self._of_series(gone)), key=_added_at)
            return self._matching(gone, later)

        # Steps 5 and 6 get the same `added_at` if they are saved only seconds apart. The `- 1` includes that
        # time, and `_follows` then orders them. A matching save has every series, so it is enough to try the
        # saves that have the rarest one.
        tried = set()
        for file in _after(min(self._of_series(gone), key=len), added_at - 1):
            if (save := _save_of(file)) not in tried:
                tried.add(save)
                later = (new for new in self._saves[save] if new.added_at > added_at or _follows(new, gone))
                if matching := self._matching(gone, later):
                    return matching
        return []

    def _matching(self, gone: list[File], others: Iterable[File]) -> list[Record]:
        """Return one other file of the same series for each deleted one; none unless there are enough."""
        unmatched: dict[str, list[Record]] = {}
        for file in gone:
            unmatched.setdefault(self._series[file.record], []).append(file.record)

        matching = []
        for new in others:
            candidates = unmatched.get(self._series[new.record], [])
            fitting = (at for at, old in enumerate(candidates) if _may_replace(new, old))
            if (at := next(fitting, None)) is not None:
                del candidates[at]
                matching.append(new.record)
            if len(matching) == len(gone):
                return matching
        return []


class Successors:
    """The files of one mirror, as successors of those that were deleted."""

    def __init__(
        self, files: Iterable[File], records_in: Callable[[str], Iterable[Record]], *, is_data: bool
    ) -> None:
        """`files` has the deleted ones and all like them. `records_in` yields all files below a folder."""
        self._records_in = records_in
        self._is_data = is_data
        ordered = sorted(files, key=_added_at)
        deleted = (file.record for file in ordered if file.is_deleted)
        self._deleted_weights = list(filter(_may_be_weights, deleted))
        records = [file.record for file in ordered]
        self._series = (
            {record: pattern_of(record.name) for record in records} if is_data else _series(ordered)
        )
        self._lengths = Counter(self._series.values())
        self._all = _Index(ordered, self._series, is_data=is_data)
        self._present = _Index(
            (file for file in ordered if not file.is_deleted), self._series, is_data=is_data
        )
        self._copied = _Index((file for file in ordered if file.is_copied), self._series, is_data=is_data)

    def later_in_series(self, gone: list[File]) -> Replacement:
        """Judge deleted files by the later checkpoints of their series.

        They are `REPLACED` if successors are in the folder, and successors have a copy elsewhere. These need
        not be the same: on a slow link, step 6 may be copied but already deleted, and step 7 not yet copied.
        """
        records = [file.record for file in gone]
        nearest = _largest_first(self._all.later(gone))
        if not self._present.later(gone):
            state = ReplacementState.SUCCESSOR_DELETED if nearest else ReplacementState.NO_SUCCESSOR
        elif self._copied.later(gone):
            state = ReplacementState.REPLACED
        else:
            state = ReplacementState.SUCCESSOR_UNSENT
        return Replacement(records, state, nearest)

    def earlier_in_series(self, gone: list[File]) -> list[Record]:
        """Return the files of the checkpoint that is the newest now that `gone` are deleted; else none.

        `board_8.pt` is no earlier checkpoint of `board_19.pt`, so a number without a label needs evidence.
        """
        largest = max(gone, key=lambda file: file.record.size).record
        is_step = numbering_of(largest.name).is_labelled or self._lengths[self._series[largest]] >= _EVIDENCE
        return _largest_first(self._present.earlier(gone)) if is_step and not self._is_data else []

    def has_earlier(self, gone: list[File]) -> bool:
        """Return whether the folder still has a checkpoint of this series from before the deleted one."""
        return self._present.has_before(gone)

    def in_new_save(self, gone: list[File], save: NewSave) -> list[Record]:
        """Return the files of a save that takes the place of deleted ones under other names; else none."""
        later = [file for file in save.files if file.record.attrs.published_at > gone[0].added_at]
        if self._is_data:
            return _largest_first([file.record for file in later])
        saved = [file.record for file in later]
        if self._continues_checkpoint([file.record for file in gone], saved, is_whole=not save.lacking):
            return _largest_first(saved)

        old = shape_of(file.record.name for file in gone)
        new = shape_of(file.record.name for file in later)
        # A save with other patterns may lack only those of the deleted files, as when the program has changed
        # its names. And it must not have just some of those, which is what a killed save looks like.
        is_whole = old <= new or (save.lacking.keys() <= old.keys() and not new < old)
        if not is_whole:
            return []
        largest = max(gone, key=lambda file: file.record.size)
        if not any(_may_be_weights(file.record) for file in gone):
            return self._beside(largest.record, later)
        alike = (file for file in later if _is_like_weights(file.record, largest.record))
        weights = [file for file in alike if not _is_nondescript(file.record, largest.record)]
        if any(self._takes_place(file, largest, save) for file in weights):
            return _largest_first([file.record for file in later])
        return []

    def _continues_checkpoint(self, gone: list[Record], saved: list[Record], *, is_whole: bool) -> bool:
        """Return whether the `saved` files are a later save of the checkpoint that `gone` were deleted from.

        `is_whole` is False if they lack a usual file, as after a kill.
        """
        models = [record for record in saved if _is_model(record)]
        # `model.safetensors` is saved again in two shards. A set of shards is sent only if it is whole.
        weights = list(filter(_may_be_weights, gone)) or gone
        if {unsharded(record.name) for record in weights} <= {unsharded(model.name) for model in models}:
            return True
        steps = {checkpoint_folder(record.name) for record in gone}
        if not (is_whole and models) or len(steps) > 1:
            return False
        if step := steps.pop():
            # `step-5/export.onnx` has no counterpart in `step-6/`, but the weights that are left have.
            left = {series_of(record.name) for record in self._records_in(step) if _is_model(record)}
            later = {series_of(model.name) for model in models if not model.name.startswith(step)}
            return bool(left) and left <= later
        # The trainer goes on overwriting `model.pt`, but without the `optimizer.pt` that it has deleted.
        return all(any(_was_saved_beside(record, model) for model in models) for record in weights)

    def _beside(self, old: Record, saved: list[File]) -> list[Record]:
        """Return the `saved` files in the folder of a deleted file that is no checkpoint, such as a config.

        It stays for as long as deleted weights in that folder do, because they may need it.
        """
        folder = "".join(folders_above(old.name)[-1:])
        if any(weights.name.startswith(folder) for weights in self._deleted_weights):
            return []
        return _largest_first([file.record for file in saved if file.record.name.startswith(folder)])

    def _takes_place(self, new: File, old: File, save: NewSave) -> bool:
        """Return whether `new` begins a series where that of `old` was.

        A second job that goes on saving into the same folder begins nothing.
        """
        is_alike = pattern_of(new.record.name) == pattern_of(old.record.name)
        if is_alike and is_thinner(new.record, old.record):
            return False
        is_new = new.series_began_at >= save.deleted_at
        if is_new and self._was_emptied(old.record, new.record, save.deleted_at):
            return True
        # A program rotates names that form no series, such as `otter.pt` and `heron.pt`.
        if old.series_began_at < old.added_at or not old.record.name.startswith(new.home):
            return False
        if is_alike:
            return is_new
        return save.began_at is not None and new.series_began_at >= save.began_at

    def _was_emptied(self, old: Record, new: Record, deleted_at: int) -> bool:
        """Return whether the deletion left no checkpoint in the innermost folder that has both files."""
        above_both = [folder for folder in folders_above(old.name) if new.name.startswith(folder)]
        folder = "".join(above_both[-1:])
        beside = self._records_in(folder)
        return not any(
            other.attrs.published_at < deleted_at and _is_like_weights(other, old) for other in beside
        )


def _series(files: list[File]) -> dict[Record, str]:
    """Return each file's series. A file that is overwritten replaces none by a number without a label."""
    steps = {file.record for file in files if file.is_deleted or not _is_overwritten(file.record)}
    possible = Counter(possible_series(record.name) for record in steps)
    series = {}
    for record in (file.record for file in files):
        if record in steps and possible[possible_series(record.name)] >= _EVIDENCE:
            series[record] = possible_series(record.name)
        elif record in steps or numbering_of(record.name).is_labelled:
            series[record] = series_of(record.name)
        else:
            series[record] = record.name
    return series


def _is_overwritten(record: Record) -> bool:
    """Return whether a file has had an earlier version. A folder also gets one when files are added."""
    return record.sequence > record.attrs.since + 1 and not record.is_folder


def _may_be_weights(record: Record) -> bool:
    """Return False for what only accompanies a checkpoint: text, checksums, pointers and markers."""
    name = record.name
    return not (is_text(name) or name.endswith(CHECKSUMS) or is_pointer_name(name) or is_marker(record))


def _is_model(record: Record) -> bool:
    """Return whether a file may have the weights that a worker loads, unlike an optimizer's state."""
    return _may_be_weights(record) and may_be_model(record.name)


def _was_saved_beside(record: Record, model: Record) -> bool:
    """Return whether a file was last saved into one folder with an earlier version of a model."""
    if record.attrs.preexisting or numbering_of(record.name).step:
        return False  # It was only found with that model, or is a checkpoint of its own series.
    return dirname(record.name) == dirname(model.name) and model.name in partners_of(record)


def _is_like_weights(record: Record, old: Record) -> bool:
    """Return whether a file is a checkpoint by its looks, unlike the script with which a run begins."""
    has_same_suffix = splitext(record.name)[1] == splitext(old.name)[1]
    is_named_so = has_checkpoint_suffix(record.name) or numbering_of(record.name).is_labelled
    return _may_be_weights(record) and (record.is_folder or has_same_suffix or is_named_so)


def _is_nondescript(record: Record, old: Record) -> bool:
    """Return whether only its lack of a suffix makes a file look like `old`, as with `README`."""
    name = record.name
    if record.is_folder or splitext(name)[1] or numbering_of(name).step:
        return False
    return basename(name) != basename(old.name)


def _largest_first(records: list[Record]) -> list[Record]:
    return sorted(records, key=lambda record: -record.size)


def _added_at(file: File) -> int:
    return file.added_at


def _save_of(file: File) -> tuple[str, int]:
    return file.record.origin, file.added_at


def _checkpoint_of(file: File) -> tuple[object, ...]:
    return numbering_of(file.record.name).step or _save_of(file)


def _after(files: list[File], added_at: int) -> Iterator[File]:
    """Iterate over the files that were added after this time. `files` is sorted by it."""
    return map(files.__getitem__, range(bisect_right(files, added_at, key=_added_at), len(files)))


def _follows(file: File, gone: list[File]) -> bool:
    """Return whether `file` still exists, is in the same folder as the `gone` files, and is newer."""
    if file.is_deleted or folders_above(file.record.name) != folders_above(gone[0].record.name):
        return False
    return all(position(file.record) > position(old.record) for old in gone)


def _may_replace(new: File, old: Record) -> bool:
    """Return whether `new` can stand in for `old`, which is of the same series.

    `old` must be below the home of `new`. If they are folders that are one artifact each, `new` must not lack
    files that `old` has.
    """
    # A program is killed after `rank0.pt`, restarts, and saves both ranks. `rank1.pt` is of the same series
    # and was added later, but is part of the same checkpoint. If both are deleted, it is no successor.
    if new.is_deleted and is_same_save(new.record, old):
        return False
    return old.name.startswith(new.home) and not is_thinner(new.record, old)
