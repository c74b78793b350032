"""The rule that a name ends in the bucket only after what replaces it is stored there.

Members may have the newer checkpoints of a series, or a file's new name, long before a slow bucket does. If
the old name were withdrawn or pruned there first, a cluster that starts from the bucket would have neither.
A mirror's end states what replaces it. Those of 0.6.0 and of `newest` rules do not, nor does an end know the
files of other machines, so the names count too.

The files of one step, in a folder or side by side, replace others only together. `seed1/step3` has the same
series as `seed2/step2`, but does not replace it while `seed2/step3` is awaited.
Likewise a pointer must not get there before its target.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from functools import lru_cache
from posixpath import basename, dirname, split
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.checkpoints import (
    all_series,
    is_of_one_rank,
    is_step_folder,
    kin_of,
    kin_series,
    last_file,
    names_a_rank,
    numbered_folders,
    optimizer_stem,
    step_of,
    step_of_file,
    step_of_job,
)
from ringgossip.content.order import is_mirrored, mirror_series, numbers, position, template
from ringgossip.content.parts import lacks_parts
from ringgossip.content.pointers import target_of
from ringgossip.content.record import Record
from ringgossip.content.saves import partners_of
from ringgossip.content.shards import INDEXES, index_of, save_of, shard_names
from ringgossip.content.sidecars import is_bundle, subject_of
from ringgossip.protocol.bucket.contents import Contents

_SLACK: Final = 1000  # changes of the catalog, beyond its size, until the index is dropped


class Presence(Enum):
    """Whether the bucket has what an end or a pointer waits for."""

    STORED = auto()
    AWAITED = auto()
    NONE = auto()  # There is nothing to wait for.


class Successors:
    """Finds the ends and pointers that must wait."""

    def __init__(self, *, catalog: Catalog, contents: Contents, is_held: Callable[[Record], object]) -> None:
        self._is_held = is_held
        self._catalog = catalog
        self._contents = contents
        # Series, root, folder or step -> key hashes. Built on demand; its records may have changed since.
        self._index: dict[int | bytes | str, list[bytes]] = {}
        self._changes_left = 0

    def changed(self, record: Record) -> None:
        """Handle a record that may be new in the catalog."""
        self._changes_left -= 1
        if self._changes_left > 0:
            self._add(record)
        else:
            self._index.clear()

    def are_missing(self, end: Record) -> bool:
        """Return whether a record ends a name in favour of others, none of which the bucket has yet."""
        catalog = self._catalog
        if is_bundle(end) and catalog.unlisted(end):  # Sidecars stay with their file.
            end = catalog.get(end.key._replace(name=subject_of(end.name))) or end
        if self._awaits_new_shards(end) or self._awaits_stated_successors(end):
            return True
        is_renamed = catalog.is_renamed(end) or (end.life.renamed and catalog.is_counted_out(end))
        if not (is_renamed or catalog.is_counted_out(end)):
            return False
        if self._awaits(self._group(end.root if is_renamed else end.series), end, is_renamed=is_renamed):
            return True
        return not is_renamed and self._awaits_closer_name(end)

    def _awaits_stated_successors(self, end: Record) -> bool:
        """Follow what a mirror says replaces a name, from end to end, until the bucket has one whole save."""
        visited = set()
        while end.withdrawn and end not in visited:
            visited.add(end)
            successors = self._partners(end)
            if all(map(self._has_with_partners, successors)):
                return False
            ended = [file for file in successors if file.withdrawn]
            if not ended:
                return True
            end = ended[0]
        return False

    def _partners(self, record: Record) -> list[Record]:
        newest = (self._catalog.get(record.key._replace(name=name)) for name in partners_of(record))
        return [
            file
            for file in newest
            if file is not None and (file.withdrawn or not self._catalog.unlisted(file))
        ]

    def _has_with_partners(self, newest: Record) -> bool:
        """A partner may be `latest`, whose stored version would otherwise name the step that ends."""
        if not self._has_content(newest):
            return False
        roots = {} if newest.withdrawn else partners_of(newest)
        current = (
            file for file in self._partners(newest) if file.root.startswith(roots.get(file.name, bytes(32)))
        )
        return all(file.withdrawn or self._contents.has(file) for file in current)

    def _awaits_closer_name(self, end: Record) -> bool:
        """Return whether the successors are missing that keep some of a model's numbers, such as its seed."""
        own = _numbers(end.name)
        if end.kind != "models" or len(own) < 2 or not is_mirrored(end):
            return False
        folder = end.name[: end.life.folder_length]  # Another machine may keep its own files in it.
        kept = {
            own & _numbers(other.name)
            for other in self._group(end.series, with_ends=False)
            if not (folder and other.name.startswith(folder))
            and self._as_successor(other, end, is_renamed=False) is not Presence.NONE
        }
        for shared in filter(None, kept - {own}):
            closer = (other for other in self._group(end.series) if shared <= _numbers(other.name))
            if self._awaits(closer, end, is_renamed=False):
                return True
        return False

    def _awaits(self, others: Iterable[Record], end: Record, *, is_renamed: bool) -> bool:
        """Return whether some of `others` replace a name, and the bucket has none of those."""
        catalog = self._catalog
        is_awaited = False
        torn: set[tuple[str, str, bool]] = set()  # A save of many ranks is checked once.
        for other in others:
            presence = self._as_successor(other, end, is_renamed=is_renamed)
            if presence is Presence.STORED and not is_renamed:
                label = _save_label(other, end)
                is_listed = not catalog.unlisted(other)
                if (label, other.origin, is_listed) in torn or not self._has_save(label, other, end):
                    torn.add((label, other.origin, is_listed))
                    presence = Presence.AWAITED if is_listed else Presence.NONE
            if presence is Presence.STORED:
                return False
            is_awaited |= presence is Presence.AWAITED
        return is_awaited

    def _awaits_new_shards(self, end: Record) -> bool:
        """Return whether a model has expired for one in another number of files, which the bucket lacks."""
        name = index_of(end.name) or f"{end.name}.index.json"
        if not (end.life.expired and name.endswith(INDEXES)):
            return False
        catalog = self._catalog
        index = catalog.get(end.key._replace(name=name))
        save = None if index is None else save_of(index)
        names = [name.removesuffix(".index.json"), name, *shard_names(name, save.shards if save else 0)]
        files = filter(None, (catalog.get(end.key._replace(name=file)) for file in names))
        return any(not (catalog.unlisted(file) or self._contents.has(file)) for file in files)

    def _as_successor(self, other: Record, end: Record, *, is_renamed: bool) -> Presence:
        """Return whether the bucket has `other`; `NONE` unless that replaces the name which ends."""
        if other.kind != end.kind or is_bundle(other):
            return Presence.NONE
        is_rotated = _is_rotated(end)
        if is_rotated and not is_renamed and position(other)[0] < end.life.position:
            return Presence.NONE  # An older checkpoint that the trainer keeps, such as its best.
        if lacks_parts(other.life.parts, of=end.life.parts):
            return Presence.NONE  # A killed save.
        if self._catalog.unlisted(other):
            # A bucket that never catches up has only expired names. The last one to expire stays.
            stays = self._has_content(other) and self._expired_later(other, end)
            return Presence.STORED if stays else Presence.NONE
        is_own = other.origin == end.origin
        if is_renamed:
            replaces = is_own
            is_stored = self._contents.has(other)
        else:
            replaces = (is_own or is_rotated or bool(other.life.newest)) and not other.life.pinned
            is_stored = self._has_content(other)
        if not replaces:
            return Presence.NONE
        return Presence.STORED if is_stored else Presence.AWAITED

    def _has_save(self, label: str, other: Record, end: Record) -> bool:
        """Return whether the bucket has all files of the save of `other`, which has this label."""
        catalog = self._catalog
        old = _save_label(end, end)
        if not label or (label == old and not end.life.folder_length):
            return True
        if self._lacks_spread_files(other, end):
            return False
        stored: Counter[str] = Counter()
        for file in self._files(label, other):
            if self._has_content(file):
                stored[_role(file)] += 1
            elif catalog.unlisted(other) or not catalog.unlisted(file):
                return False
        # A file of the later save may be unpublished so far, or have ended and left the memory.
        ending = filter(self._has_content, filter(catalog.is_counted_out, self._files(old, end)))
        return label != old and Counter(_role(file) for file in ending if not file.life.renamed) <= stored

    def _files(self, label: str, like: Record) -> list[Record]:
        return [file for file in self._group(label) if file.key[:2] == like.key[:2] and not is_bundle(file)]

    def _lacks_spread_files(self, other: Record, end: Record) -> bool:
        """Return whether the bucket lacks some of the `_spread_files` of a later save."""
        files = self._spread_files(other)
        stored = {file.name for file in files if self._has_content(file)}
        if any(file.name not in stored and not self._catalog.unlisted(file) for file in files):
            return True
        # Those that ended before their upload may have left the memory.
        ending = {file.name for file in self._spread_files(end) if file.withdrawn and self._has_content(file)}
        return len(stored) < len(ending)

    def _spread_files(self, other: Record) -> list[Record]:
        """Return the files of a save that other ranks have written, or that are in a folder like `optim/`."""
        files = list(self._group(_job_label(other.name)))
        beside = list(self._group(_siblings_label(other.name)))
        if any(optimizer_stem(dirname(file.name)) == "" for file in beside):
            files += beside
        return [file for file in files if not is_bundle(file)]

    def _has_content(self, newest: Record) -> bool:
        """Return whether the bucket's newest record of an artifact is a version of its present life."""
        last_version = newest.sequence - 1 if newest.withdrawn else newest.sequence
        return newest.life.since < self._contents.sequence(newest.key) <= last_version

    def _expired_later(self, other: Record, end: Record) -> bool:
        if other.origin != end.origin or not (end.withdrawn and other.withdrawn):
            return False
        return other.life.published_at > end.life.published_at and self._catalog.is_counted_out(other)

    def target(self, pointer: Record) -> Presence:
        """Return whether the bucket has a pointer's target; `NONE` if there is none that it will get."""
        target = target_of(pointer)
        if target is None or not self._contents.takes(target.kind):
            return Presence.NONE
        candidates = [
            record
            for name in (target.name, f"{target.name}/")
            for record in self._catalog.rivals(target.kind, name)
            if record.root.hex().startswith(target.root) and not self._catalog.unlisted(record)
        ]
        if any(map(self._contents.has, candidates)):
            return Presence.STORED
        return Presence.AWAITED if any(map(self._is_held, candidates)) else Presence.NONE

    def _add(self, record: Record) -> None:
        for label in _labels(record):
            self._index.setdefault(label, []).append(record.key.hash)

    def _group(self, label: int | bytes | str, *, with_ends: bool = True) -> Iterator[Record]:
        """Yield the records of a series or folder, or with a root; the most recently changed first."""
        if not self._index:
            for record in self._catalog.records():
                self._add(record)
            self._changes_left = len(self._index) + _SLACK
        records = filter(None, map(self._catalog.in_memory, _distinct(reversed(self._index.get(label, ())))))
        wanted = (record for record in records if with_ends or not record.withdrawn)
        return (record for record in wanted if label in _labels(record))


def _distinct(key_hashes: Iterable[bytes]) -> Iterator[bytes]:
    """Skip repetitions lazily: most searches of a long series end early."""
    seen = set()
    for key_hash in key_hashes:
        if key_hash not in seen:
            seen.add(key_hash)
            yield key_hash


@lru_cache(1)
def _is_rotated(end: Record) -> bool:
    return end.series in (mirror_series(end.kind, end.name), kin_series(end))


@lru_cache(4096)
def _labels(record: Record) -> tuple[int | bytes | str, ...]:
    if not record.series:
        return (record.root,)
    spread = _spread_labels(record.name) if record.kind == "models" else ()
    return (*all_series(record), record.root, *numbered_folders(record.name), *_steps(record), *spread)


@lru_cache(4096)
def _spread_labels(name: str) -> tuple[str, ...]:
    """Return the labels by which the files of a save find each other across authors and folders."""
    step = step_of_job(name)
    is_share = names_a_rank(name) or (_is_one_step(step) and is_of_one_rank(name.removeprefix(step)))
    return tuple(filter(None, (_job_label(name) if is_share else "", _siblings_label(name))))


def _job_label(name: str) -> str:
    """Return the label of a step, for all ranks. A folder like `resnet50` may hold many steps."""
    step = step_of_job(name)
    return f"\0{step}" if _is_one_step(step) else f"\0{step}{step_of_file(step_of_job(basename(name)))}"


def _is_one_step(folder: str) -> bool:
    return is_step_folder(basename(folder)) or last_file(folder) is not None


def _siblings_label(name: str) -> str:
    """Return the label that `models/5.pt` shares with `optim/5.pt`; empty without a step."""
    step = step_of_file(basename(name))
    return f"{dirname(dirname(name))}/\0/{step}" if step else ""


@lru_cache(4096)
def _numbers(name: str) -> frozenset[tuple[int, int]]:
    """Return the counters of a name, each with its place."""
    return frozenset(enumerate(numbers(name)))


def _save_label(file: Record, end: Record) -> str:
    """Return the label of a file's save: a folder if `end` was deleted with one, otherwise a step, if any."""
    depth = end.name[: end.life.folder_length].count("/")
    return "".join(f"{part}/" for part in file.name.split("/")[:depth]) or "".join(_steps(file))


def _role(file: Record) -> str:
    """Return what a file has in common with its counterpart in another save."""
    return kin_of(template(basename(file.name)))


def _steps(record: Record) -> list[str]:
    """Return the label that `model_5.pt` shares with `optimizer_5.pt`, if a record has one."""
    label = _step_label(record.name) if record.kind == "models" else ""
    return [label] if label else []


@lru_cache(4096)
def _step_label(name: str) -> str:
    folder, file = split(name)
    step = step_of_file(step_of(file))
    return f"{folder}/{step}" if step else ""
