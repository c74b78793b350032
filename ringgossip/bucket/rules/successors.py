"""The rule that a name ends in the bucket only after what replaces it is stored there.

Members may have the newer checkpoints of a series, or a file's new name, long before a slow bucket does. If
the old name were withdrawn or pruned there first, a cluster that starts from the bucket would have neither.

A mirror's tombstone states what replaces it, and the bucket must have that save whole, with the parts of
other machines (`content/steps.py`). Old tombstones and those of `newest` rules state nothing. They wait
for a later name of their series, and for every other file that may be a part of the successor.

Likewise a pointer must not get there before its target.
"""

from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from functools import partial
from itertools import filterfalse
from typing import Final

from ringgossip.bucket.rules.contents import Contents
from ringgossip.content.catalog import Catalog
from ringgossip.content.markers import is_marker_for_data
from ringgossip.content.order import is_mirrored, mirror_series, position
from ringgossip.content.parts import lacks_parts
from ringgossip.content.pointers import target_of
from ringgossip.content.record import Record
from ringgossip.content.saves import members_of, partners_of
from ringgossip.content.sidecars import is_bundle, subject_of

_MIRRORED: Final = ""  # the label of all that mirrors list
_SLACK: Final = 1000  # changes of the catalog, beyond its size, until the index is dropped


class Presence(Enum):
    """Whether the bucket has what a tombstone or a pointer waits for."""

    STORED = auto()
    AWAITED = auto()
    NONE = auto()  # There is nothing to wait for.


class Successors:
    """Finds the tombstones and pointers that must wait."""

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

    def are_missing(self, record: Record) -> bool:
        """Return whether a record ends a name in favour of others, none of which the bucket has yet."""
        catalog = self._catalog
        if is_bundle(record) and catalog.unlisted(record):  # Sidecars stay with their file.
            record = catalog.get(record.key._replace(name=subject_of(record.name))) or record
        if record.withdrawn and record.attrs.partners:
            return self._awaits_stated_successors(record)
        is_renamed = catalog.is_renamed(record) or (record.attrs.renamed and catalog.is_rotated_out(record))
        if not (is_renamed or catalog.is_rotated_out(record)):
            return False
        group = self._group(record.root if is_renamed else record.series)
        if self._awaits(group, record, is_renamed=is_renamed):
            return True
        return record.withdrawn and not is_renamed and self._awaits_possible_successors(record)

    def _awaits_stated_successors(self, tombstone: Record) -> bool:
        """Follow a mirror's successors from tombstone to tombstone, until the bucket has one whole save."""
        visited = set()
        while tombstone.withdrawn and tombstone not in visited:
            visited.add(tombstone)
            successors = self._partners(tombstone)
            if self._has_save(successors):
                return False
            ended = [file for file in successors if file.withdrawn]
            if not ended:
                return True
            tombstone = ended[0]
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

    def _awaits_possible_successors(self, ended: Record) -> bool:
        """A tombstone without partners may stand for any listed file, of any machine of its job."""
        if _is_rotated(ended):
            possible = self._group(_MIRRORED, with_tombstones=False)
        else:
            own = self._group(ended.origin, with_tombstones=False)
            possible = (other for other in own if other.attrs.published_at < ended.attrs.published_at)
        listed = (file for file in possible if file.kind == ended.kind and not self._catalog.unlisted(file))
        return any(map(self._is_held, filterfalse(self.has_content, listed)))

    def _awaits(self, others: Iterable[Record], ended: Record, *, is_renamed: bool) -> bool:
        """Return whether some of `others` replace a name, and the bucket has none of those."""
        is_awaited = False
        for other in others:
            presence = self._as_successor(other, ended, is_renamed=is_renamed)
            if presence is Presence.STORED and not is_renamed and not self._has_with_its_step(other, ended):
                presence = Presence.NONE if self._catalog.unlisted(other) else Presence.AWAITED
            if presence is Presence.STORED:
                return False
            is_awaited |= presence is Presence.AWAITED
        return is_awaited

    def _has_with_its_step(self, other: Record, ended: Record) -> bool:
        """The file of another rank is of the same series too."""
        step = self._catalog.steps.of(other)
        if step is not None and ended.name.startswith(step.folder):
            return other.origin == ended.origin  # Then the steps are files, side by side.
        return self._has_save([other])

    def _as_successor(self, other: Record, ended: Record, *, is_renamed: bool) -> Presence:
        """Return whether the bucket has `other`; `NONE` unless that replaces the name which ends."""
        if other.kind != ended.kind or is_bundle(other) or is_marker_for_data(other, ended):
            return Presence.NONE
        is_rotated = _is_rotated(ended)
        if is_rotated and not is_renamed and position(other)[0] < ended.attrs.position:
            return Presence.NONE  # An older checkpoint that the trainer keeps, such as its best.
        if lacks_parts(other.attrs.parts, of=ended.attrs.parts):
            return Presence.NONE  # A killed save.
        if self._catalog.unlisted(other):
            # A bucket that never catches up has only expired names. The last one to expire stays.
            stays = self.has_content(other) and self._expired_later(other, ended)
            return Presence.STORED if stays else Presence.NONE
        is_own = other.origin == ended.origin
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

    def _expired_later(self, other: Record, ended: Record) -> bool:
        if other.origin != ended.origin or not (ended.withdrawn and other.withdrawn):
            return False
        return other.attrs.published_at > ended.attrs.published_at and self._catalog.is_rotated_out(other)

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


def _is_rotated(ended: Record) -> bool:
    return ended.series == mirror_series(ended.kind, ended.name)


def _labels(record: Record) -> tuple[int | bytes | str, ...]:
    if not record.series:
        return (record.root,)
    return record.series, record.root, _MIRRORED if is_mirrored(record) else record.origin
