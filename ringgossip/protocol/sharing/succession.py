"""Whether a name that was deleted from a mirrored folder has been replaced.

A *successor* of a name was published later, and its path differs only in numbers or ids. For models the
numbers are higher, so a run that begins again replaces nothing. A checkpoint folder's successor also has all
its parts (`content/parts.py`), so a killed save replaces nothing either. A deleted name is replaced when

1. a finished successor is in the folder: the program has rotated its files, and not cleared them away;
2. a successor has a copy elsewhere. It may have been deleted too, if rotation is faster than the link;
3. so have the later single files that were there at its deletion, because they may replace it only together.

Of several deleted steps of a model, only the last copied one waits for rule 3: the others may fill the disks
on which the newest needs room.

Scores have no order, so `best-0.25` replaces `best-0.31` only if it was there when that was deleted.

The models of a numbered folder that was deleted whole are replaced only together, and by one other folder.
So are the files of one step that were deleted together, such as `G_5.pt` and `D_5.pt`: see `as_whole_steps`.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import IntEnum, auto
from posixpath import basename, dirname
from typing import Final, NamedTuple

from ringgossip.content.checkpoints import Step, checkpoint_of, final_name, numbered_folders, step_of_file
from ringgossip.content.order import numbers, position, template
from ringgossip.content.parts import is_thinner, lacks_parts, parts_of
from ringgossip.content.record import Record

GRACE: Final = 5.0  # seconds in which `rm -r` reaches the successors too, or the file is written again
_MINOR: Final = 0.1  # A file below this fraction of its step's largest keeps no other file.


class Standing(IntEnum):
    """How far a deleted name is from being replaced."""

    REPLACED = auto()
    SUCCESSOR_UNSENT = auto()
    SUCCESSOR_DELETED = auto()
    SUCCESSOR_THINNER = auto()
    NO_SUCCESSOR = auto()


class Save(NamedTuple):
    """A listed name that is finished in the folder, or was deleted from it."""

    record: Record
    is_deleted: bool
    since: float  # when it was deleted; otherwise when it was first found
    is_copied: bool  # Another node or the bucket has it.
    was_rotated: bool = False  # When it was deleted, the folder had a later file of its `row_of`.


class Verdict(NamedTuple):
    """The standing of deleted names that end together."""

    saves: list[Save]
    standing: Standing
    folder: str = ""  # the numbered folder that was deleted whole, if any
    is_outscored: bool = False  # It is not the last whole one: a later name of its row was deleted too.
    series: Callable[[Record], int] | None = None  # of its ends, if the names do not show what replaces it

    @property
    def records(self) -> list[Record]:
        return [save.record for save in self.saves]

    @property
    def deleted_at(self) -> float:
        return max(save.since for save in self.saves)


def family_of(name: str) -> str:
    """Return what a name has in common with all that may succeed it."""
    return template(checkpoint_of(final_name(name)))


def row_of(name: str) -> tuple[str, str, tuple[int, ...]]:
    """Return what the names in one folder have in common that differ only in scores or ids."""
    return name.removesuffix("/").rpartition("/")[0], template(name), numbers(name)


def judge(saves: list[Save], unfinished: Mapping[str, float], present: Iterable[str]) -> Iterator[Verdict]:
    """Judge the deleted saves. `unfinished` says when each such file was found; `present` are all names."""
    standings = _judge_singly(saves, unfinished)
    remaining = {folder for name in present for folder in numbered_folders(name)}
    by_score = dict(_judge_rows(saves))
    gone: dict[str, list[Save]] = {}
    for save, standing in standings.items():
        folders = numbered_folders(save.record.name) if save.record.kind == "models" else []
        folder = next((folder for folder in folders if folder not in remaining), None)
        if folder is not None:
            gone.setdefault(folder, []).append(save)
        elif standing is Standing.NO_SUCCESSOR and save in by_score:
            yield by_score[save]
        else:
            yield Verdict([save], standing)
    others = _folders_of(saves, unfinished) if gone else []
    for folder, files in gone.items():
        standing = _judge_folder(_Folder.of(folder, files), others)
        if standing is not Standing.SUCCESSOR_THINNER:
            standing = max(standing, *(standings[save] for save in files))
        yield Verdict(files, standing, folder)


# --- single names ---------------------------------------------------------------------------------


class _Frontier:
    """The saves that no later one of them replaces. Comparing with only these keeps a pass linear."""

    def __init__(self) -> None:
        self._saves: list[tuple[Step, Record]] = []

    def add(self, step: Step, record: Record) -> None:
        if not self.replaces(step, record):
            self._saves.append((step, record))

    def follows(self, step: Step) -> bool:
        return any(later.succeeds(step) for later, _ in self._saves)

    def replaces(self, step: Step, record: Record) -> bool:
        return any(later.succeeds(step) and not is_thinner(new, record) for later, new in self._saves)


def _judge_singly(saves: list[Save], unfinished: Mapping[str, float]) -> dict[Save, Standing]:
    families: dict[str, list[Save]] = {}
    for save in saves:
        families.setdefault(family_of(save.record.name), []).append(save)
    oldest: dict[str, float] = {}
    for name, found_at in unfinished.items():
        family = family_of(name)
        oldest[family] = min(found_at, oldest.get(family, math.inf))
    standings: dict[Save, Standing] = {}
    for family, members in families.items():
        standings.update(_sweep(members, oldest.get(family, math.inf)))
    return standings


def _judge_rows(saves: list[Save]) -> Iterator[tuple[Save, Verdict]]:
    """Judge the deleted models that differ from a later file in the folder only in scores or ids."""
    rows: dict[tuple[object, bytes], list[Save]] = {}
    for save in sorted(saves, key=lambda save: save.record.life.published_at):
        rows.setdefault((row_of(save.record.name), save.record.life.parts), []).append(save)
    for *earlier, latest in rows.values():
        if latest.is_deleted or latest.record.kind != "models":
            continue
        deleted = [save for save in earlier if save.is_deleted]
        for save in deleted:
            if save.was_rotated and latest.is_copied:
                yield save, Verdict([save], Standing.REPLACED)
            else:
                yield save, Verdict([save], Standing.NO_SUCCESSOR, is_outscored=save is not deleted[-1])


def _sweep(saves: list[Save], unsent_since: float) -> Iterator[tuple[Save, Standing]]:
    """Judge one family, the latest first. `unsent_since`: when its oldest unfinished file was found."""
    present = _Frontier()
    deleted = _Frontier()
    copied = _Frontier()
    deleted_and_copied = _Frontier()
    for save in sorted(saves, key=lambda save: (save.record.life.published_at, position(save.record)))[::-1]:
        record = save.record
        step = Step.of(record.kind, record.name)
        if not save.is_deleted:
            if not (save.is_copied or record.is_folder):
                unsent_since = min(unsent_since, save.since)
        elif present.replaces(step, record):
            is_replaced = copied.replaces(step, record) and save.since + GRACE < unsent_since
            is_replaced |= _is_one_step(record) and deleted_and_copied.replaces(step, record)
            yield save, Standing.REPLACED if is_replaced else Standing.SUCCESSOR_UNSENT
        elif deleted.replaces(step, record):
            yield save, Standing.SUCCESSOR_DELETED
        else:
            yield save, Standing.SUCCESSOR_THINNER if present.follows(step) else Standing.NO_SUCCESSOR
        (deleted if save.is_deleted else present).add(step, record)
        if save.is_copied:
            copied.add(step, record)
        if save.is_copied and save.is_deleted:
            deleted_and_copied.add(step, record)


def _is_one_step(record: Record) -> bool:
    """Return whether a model's name only counts time, so that a higher one is no other part of its save."""
    file = basename(record.name)
    counters = 2 if "epoch" in file and "step" in file else 1
    return record.kind == "models" and len(step_of_file(file)) <= counters


# --- names whose own next save has failed ---------------------------------------------------------


def before_stumps(verdicts: Iterable[Verdict], saves: list[Save], refused: Iterable[str]) -> list[Verdict]:
    """Keep a model whose closest successor is refused: `net1_step6` does not stand in for `net0_step6`."""
    stumps = {name: Step.of("models", name) for name in refused}

    def is_last_good(old: Record) -> bool:
        step = Step.of(old.kind, old.name)
        failed = [_changed_numbers(old.name, name) for name, stump in stumps.items() if stump.succeeds(step)]
        if not failed:
            return False
        later = (save.record.name for save in saves if Step.of(old.kind, save.record.name).succeeds(step))
        whole = {_changed_numbers(old.name, name) for name in later}
        return any(all(changed > closest for changed in whole if changed & closest) for closest in failed)

    return [
        _held_back(verdict, Standing.SUCCESSOR_THINNER)
        if stumps
        and verdict.standing < Standing.SUCCESSOR_THINNER
        and any(map(is_last_good, verdict.records))
        else verdict
        for verdict in verdicts
    ]


def _changed_numbers(old: str, new: str) -> frozenset[int]:
    return frozenset(
        at for at, (before, after) in enumerate(zip(numbers(old), numbers(new))) if before != after
    )


# --- steps of several files in one folder ---------------------------------------------------------


def as_whole_steps(verdicts: Iterable[Verdict]) -> list[Verdict]:
    """Keep all files of a deleted step while the next save has replaced only some of them.

    Only a folder's latest such step is kept, because a file that never has a successor would keep them all.
    """
    judged = []
    steps: dict[tuple[str, tuple[int, ...]], list[Verdict]] = {}
    for verdict in verdicts:
        record = verdict.records[0]
        step = step_of_file(basename(record.name))
        if step and record.kind == "models" and not verdict.folder:
            steps.setdefault((dirname(record.name), step), []).append(verdict)
        else:
            judged.append(verdict)
    torn = {
        folder: step
        for (folder, step), files in sorted(steps.items())
        if _awaits(files, Standing.NO_SUCCESSOR) or _awaits(files, Standing.SUCCESSOR_THINNER)
    }
    for (folder, step), files in steps.items():
        if torn.get(folder) == step:
            at_least = Standing.SUCCESSOR_THINNER
        elif _awaits(files, Standing.SUCCESSOR_UNSENT):
            at_least = Standing.SUCCESSOR_UNSENT
        else:
            at_least = Standing.REPLACED
        judged += [_held_back(file, at_least) for file in files]
    return judged


def _awaits(files: list[Verdict], standing: Standing) -> bool:
    """Return whether a major file has this standing, while one that was deleted with it has a better one."""
    largest = max(file.records[0].size for file in files)
    behind = (
        file for file in files if file.standing is standing and file.records[0].size >= _MINOR * largest
    )
    ahead = {file.deleted_at for file in files if file.standing < standing}
    return any(abs(file.deleted_at - deleted_at) < GRACE for file in behind for deleted_at in ahead)


def _held_back(file: Verdict, standing: Standing) -> Verdict:
    if standing is Standing.SUCCESSOR_THINNER:  # All its files are the last good save, and return together.
        return file._replace(standing=standing, is_outscored=False)
    return file._replace(standing=max(file.standing, standing))


# --- folders whose files are published singly -----------------------------------------------------


class _Folder(NamedTuple):
    step: Step
    parts: bytes
    is_deleted: bool
    is_copied: bool

    @classmethod
    def of(cls, path: str, saves: list[Save]) -> "_Folder":
        if saves[0].record.name == path:  # It is published whole.
            parts = saves[0].record.life.parts
        else:
            parts = parts_of({save.record.name.removeprefix(path): True for save in saves})
        is_deleted = all(save.is_deleted for save in saves)
        return cls(Step.of("models", path), parts, is_deleted, all(save.is_copied for save in saves))


def _folders_of(saves: list[Save], unfinished: Iterable[str]) -> list[_Folder]:
    """Return the numbered folders in which no file is unfinished."""
    contents: dict[str, list[Save]] = {}
    for save in saves:
        for folder in numbered_folders(save.record.name):
            contents.setdefault(folder, []).append(save)
        if save.record.is_folder:
            contents[save.record.name] = [save]
    in_progress = {folder for name in unfinished for folder in numbered_folders(name)}
    return [_Folder.of(path, files) for path, files in contents.items() if path not in in_progress]


def _judge_folder(old: _Folder, others: list[_Folder]) -> Standing:
    later = [new for new in others if new.step.template == old.step.template and new.step.succeeds(old.step)]
    full = [new for new in later if not lacks_parts(new.parts, of=old.parts)]
    if not full:
        return Standing.SUCCESSOR_THINNER if later else Standing.NO_SUCCESSOR
    if all(new.is_deleted for new in full):
        return Standing.SUCCESSOR_DELETED
    return Standing.REPLACED if any(new.is_copied for new in full) else Standing.SUCCESSOR_UNSENT
