"""The rule that a name ends in the bucket only after what replaces it is stored there.

Members may have the newer checkpoints of a series, or a file's new name, long before a slow bucket does. If
the old name were withdrawn or pruned there first, a cluster that starts from the bucket would have neither.

A mirror's end states what replaces it, and the bucket must have that save whole, with the shares of other
machines (`content/steps.py`). The ends of 0.6.0 and of `newest` rules state nothing. They wait for a later
name of their series, and for every other file that may be a part of the successor.

Likewise a pointer must not get there before its target.
"""

from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from functools import partial
from itertools import filterfalse
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.markers import is_marker_for_data
from ringgossip.content.order import is_mirrored, mirror_series, position
from ringgossip.content.parts import lacks_parts
from ringgossip.content.pointers import target_of
from ringgossip.content.record import Record
from ringgossip.content.saves import members_of, partners_of
from ringgossip.content.shards import INDEXES, index_of, save_of, shard_names
from ringgossip.content.sidecars import is_bundle, subject_of
from ringgossip.protocol.bucket.contents import Contents

_MIRRORED: Final = ""  # the label of all that mirrors list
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
        # Series, root or author -> key hashes. Built on demand; its records may have changed since.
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
        if end.withdrawn and end.attrs.partners:
            return self._awaits_stated_successors(end)
        if self._awaits_new_shards(end):
            return True
        is_renamed = catalog.is_renamed(end) or (end.attrs.renamed and catalog.is_rotated_out(end))
        if not (is_renamed or catalog.is_rotated_out(end)):
            return False
        if self._awaits(self._group(end.root if is_renamed else end.series), end, is_renamed=is_renamed):
            return True
        return end.withdrawn and not is_renamed and self._awaits_possible_successors(end)

    def _awaits_stated_successors(self, end: Record) -> bool:
        """Follow what a mirror says replaces a name, from end to end, until the bucket has one whole save."""
        visited = set()
        while end.withdrawn and end not in visited:
            visited.add(end)
            successors = self._partners(end)
            if self._has_save(successors):
                return False
            ended = [file for file in successors if file.withdrawn]
            if not ended:
                return True
            end = ended[0]
        return False

    def _partners(self, record: Record) -> list[Record]:
        newest = (self._partner(record, name) for name in partners_of(record))
        return [
            file
            for file in newest
            if file is not None and (file.withdrawn or not self._catalog.unlisted(file))
        ]

    def _partner(self, record: Record, name: str) -> Record | None:
        """The successor of one rank's file may be that of another, which was delivered into its folder."""
        own = self._catalog.get(record.key._replace(name=name))
        if own is not None or not record.withdrawn:
            return own
        return next(iter(self._catalog.named(record.kind, name)), None)

    def _has_save(self, files: list[Record]) -> bool:
        """Return whether the bucket has these files, those that they were saved with, and their step."""
        steps = self._catalog.steps
        of_each_step = {steps.of(file): file for file in files}
        if not all(map(self.has_content, files)):
            return False
        if not all(steps.is_whole(file, self.has_content) for file in of_each_step.values()):
            return False
        saved: set[Record] = set()
        for file in files:
            if not file.withdrawn and file not in saved:
                saved.update(members_of(file, partial(self._listed_beside, file)).files.values())
        # A member may be `latest`, whose stored version would otherwise name the step that ends.
        return all(map(self._contents.has, saved.difference(files)))

    def _listed_beside(self, record: Record, name: str) -> list[Record]:
        newest = self._catalog.get(record.key._replace(name=name))
        return [] if newest is None or self._catalog.unlisted(newest) else [newest]

    def _awaits_possible_successors(self, end: Record) -> bool:
        """A mirror of 0.6.0 may have replaced a name by any listed file, of any machine of its job."""
        if _is_rotated(end):
            possible = self._group(_MIRRORED, with_tombstones=False)
        else:
            own = self._group(end.origin, with_tombstones=False)
            possible = (other for other in own if other.attrs.published_at < end.attrs.published_at)
        listed = (other for other in possible if other.kind == end.kind and not self._catalog.unlisted(other))
        return any(map(self._is_held, filterfalse(self.has_content, listed)))

    def _awaits(self, others: Iterable[Record], end: Record, *, is_renamed: bool) -> bool:
        """Return whether some of `others` replace a name, and the bucket has none of those."""
        is_awaited = False
        for other in others:
            presence = self._as_successor(other, end, is_renamed=is_renamed)
            if presence is Presence.STORED and not is_renamed and not self._has_with_its_step(other, end):
                presence = Presence.NONE if self._catalog.unlisted(other) else Presence.AWAITED
            if presence is Presence.STORED:
                return False
            is_awaited |= presence is Presence.AWAITED
        return is_awaited

    def _has_with_its_step(self, other: Record, end: Record) -> bool:
        """The file of another rank is of the same series too."""
        step = self._catalog.steps.of(other)
        if step is not None and end.name.startswith(step.folder):
            return other.origin == end.origin  # Then the steps are files, side by side.
        return self._has_save([other])

    def _awaits_new_shards(self, end: Record) -> bool:
        """Return whether a model has expired for one in another number of files, which the bucket lacks."""
        name = index_of(end.name) or f"{end.name}.index.json"
        if not (end.attrs.expired and name.endswith(INDEXES)):
            return False
        catalog = self._catalog
        index = catalog.get(end.key._replace(name=name))
        save = None if index is None else save_of(index)
        names = [name.removesuffix(".index.json"), name, *shard_names(name, save.shards if save else 0)]
        files = filter(None, (catalog.get(end.key._replace(name=file)) for file in names))
        return any(not (catalog.unlisted(file) or self._contents.has(file)) for file in files)

    def _as_successor(self, other: Record, end: Record, *, is_renamed: bool) -> Presence:
        """Return whether the bucket has `other`; `NONE` unless that replaces the name which ends."""
        if other.kind != end.kind or is_bundle(other) or is_marker_for_data(other, end):
            return Presence.NONE
        is_rotated = _is_rotated(end)
        if is_rotated and not is_renamed and position(other)[0] < end.attrs.position:
            return Presence.NONE  # An older checkpoint that the trainer keeps, such as its best.
        if lacks_parts(other.attrs.parts, of=end.attrs.parts):
            return Presence.NONE  # A killed save.
        if self._catalog.unlisted(other):
            # A bucket that never catches up has only expired names. The last one to expire stays.
            stays = self.has_content(other) and self._expired_later(other, end)
            return Presence.STORED if stays else Presence.NONE
        is_own = other.origin == end.origin
        if is_renamed:
            replaces = is_own
            is_stored = self._contents.has(other)
        else:
            replaces = (is_own or is_rotated or bool(other.attrs.newest)) and not other.attrs.pinned
            is_stored = self.has_content(other)
        if not replaces:
            return Presence.NONE
        return Presence.STORED if is_stored else Presence.AWAITED

    def has_content(self, newest: Record) -> bool:
        """Return whether the bucket's newest record of an artifact is a version of its present life."""
        last_version = newest.sequence - 1 if newest.withdrawn else newest.sequence
        return newest.attrs.since < self._contents.sequence(newest.key) <= last_version

    def _expired_later(self, other: Record, end: Record) -> bool:
        if other.origin != end.origin or not (end.withdrawn and other.withdrawn):
            return False
        return other.attrs.published_at > end.attrs.published_at and self._catalog.is_rotated_out(other)

    def target(self, pointer: Record) -> Presence:
        """Return whether the bucket has a pointer's target; `NONE` if there is none that it will get."""
        target = target_of(pointer)
        if target is None or not self._contents.takes(target.kind):
            return Presence.NONE
        candidates = [
            record
            for name in (target.name, f"{target.name}/")
            for record in self._catalog.by_precedence(target.kind, name)
            if record.root.hex().startswith(target.root) and not self._catalog.unlisted(record)
        ]
        if any(map(self._contents.has, candidates)):
            return Presence.STORED
        return Presence.AWAITED if any(map(self._is_held, candidates)) else Presence.NONE

    def _add(self, record: Record) -> None:
        for label in _labels(record):
            self._index.setdefault(label, []).append(record.key.hash)

    def _group(self, label: int | bytes | str, *, with_tombstones: bool = True) -> Iterator[Record]:
        """Yield the records of a series or author, or with a root; the most recently changed first."""
        if not self._index:
            for record in self._catalog.records():
                self._add(record)
            self._changes_left = len(self._index) + _SLACK
        records = filter(None, map(self._catalog.in_memory, _distinct(reversed(self._index.get(label, ())))))
        wanted = (record for record in records if with_tombstones or not record.withdrawn)
        return (
            record for record in wanted if label in _labels(record) and self._catalog.is_permitted(record)
        )


def _distinct(key_hashes: Iterable[bytes]) -> Iterator[bytes]:
    """Skip repetitions lazily: most searches of a long series end early."""
    seen = set()
    for key_hash in key_hashes:
        if key_hash not in seen:
            seen.add(key_hash)
            yield key_hash


def _is_rotated(end: Record) -> bool:
    return end.series == mirror_series(end.kind, end.name)


def _labels(record: Record) -> tuple[int | bytes | str, ...]:
    if not record.series:
        return (record.root,)
    return record.series, record.root, _MIRRORED if is_mirrored(record) else record.origin
