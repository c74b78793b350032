"""The rule that a name ends in the bucket only after what replaces it is stored there.

Members may have the newer checkpoints of a series, or a file's new name, long before a slow bucket does. If
the old name were withdrawn or pruned there first, a cluster that starts from the bucket would have neither.
Likewise a pointer must not get there before its target.
"""

from collections.abc import Callable, Iterator
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.order import mirror_series, position
from ringgossip.content.pointers import target_of
from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle, subject_of
from ringgossip.protocol.bucket.contents import Contents

_SLACK: Final = 1000  # changes of the catalog, beyond its size, until the index is dropped


class Successors:
    """Finds the ends and pointers that must wait."""

    def __init__(self, catalog: Catalog, contents: Contents, is_held: Callable[[Record], object]) -> None:
        self._is_held = is_held
        self._catalog = catalog
        self._contents = contents
        # Series or root -> key hashes. Built on demand; it may name records that have changed since.
        self._index: dict[int | bytes, list[bytes]] = {}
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
        is_renamed = catalog.is_renamed(end) or (end.life.renamed and catalog.is_counted_out(end))
        if not (is_renamed or catalog.is_counted_out(end)):
            return False
        is_awaited, is_mirrored = False, end.series == mirror_series(end.kind, end.name)
        for one in self._group(end.root if is_renamed else end.series):
            is_own = one.origin == end.origin
            if one.kind != end.kind or is_bundle(one):
                continue
            if is_mirrored and not is_renamed and position(one)[0] < end.life.position:
                continue  # An older checkpoint that the trainer keeps, such as its best, replaces nothing.
            stored = self._contents.sequence(one.key)
            has_content = one.life.since < stored <= one.sequence - one.withdrawn
            if catalog.unlisted(one):
                # A bucket that never catches up has only expired names. The last one to expire stays.
                is_later = end.withdrawn and one.withdrawn and one.life.published_at > end.life.published_at
                if has_content and is_own and is_later and catalog.is_counted_out(one):
                    return False
            elif is_own if is_renamed else (is_own or is_mirrored or one.life.newest) and not one.life.pinned:
                if self._contents.has(one) if is_renamed else has_content:
                    return False
                is_awaited = True
        return is_awaited

    def has_target(self, pointer: Record) -> bool | None:
        """Return whether the bucket has a pointer's target; None if there is none that it will get."""
        target, found = target_of(pointer), None
        if target is None or not self._contents.takes(target.kind):
            return None
        for name in (target.name, f"{target.name}/"):
            for one in self._catalog.rivals(target.kind, name):
                if one.root.hex().startswith(target.root) and not self._catalog.unlisted(one):
                    if self._contents.has(one):
                        return True
                    found = False if self._is_held(one) else found
        return found

    def _add(self, record: Record) -> None:
        for label in (record.series, record.root) if record.series else (record.root,):
            self._index.setdefault(label, []).append(record.key.hash)

    def _group(self, label: int | bytes) -> Iterator[Record]:
        """Yield the records of a series, or with a root; the most recently changed first."""
        if not self._index:
            for record in self._catalog.records():
                self._add(record)
            self._changes_left = len(self._index) + _SLACK
        records = map(self._catalog.in_memory, reversed(self._index.get(label, ())))
        return (one for one in records if one is not None and label in (one.series, one.root))
