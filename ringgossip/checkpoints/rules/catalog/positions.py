"""Give each of our publications its position, by which `content/order.py` sorts the names of a series.

A position is the time at which the file was saved. A record states it only where it differs:

1. A name keeps its position while its content does, also on another trainer, and when files are added
   or pruned.
2. With `authors: all` it is a hybrid logical clock (Kulkarni et al. 2014), above every position and cutoff of
   other authors. A wrong wall clock therefore cannot place a new checkpoint below an old one.
3. Among names that were found together, none is above one with higher numbers: copying changes file times.
"""

from bisect import bisect
from typing import Final, NamedTuple

from ringgossip.checkpoints.rules.catalog.series import Series
from ringgossip.content.catalog import Catalog
from ringgossip.content.order import numbers, pattern_of, position
from ringgossip.content.parts import BULK
from ringgossip.content.pruned import PRUNED_FROM
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Draft

_MAX_POSITION: Final = 2**63 - 1


class _NameBatch(NamedTuple):
    """Names of one pattern whose files all existed when the first of them was published."""

    found_at: int
    names: list[tuple[tuple[int, ...], int]]  # the numbers and the position of each, sorted


class Positions:
    """Places our new versions among the names that the catalog had, and those that are being signed."""

    def __init__(self, *, name: str, catalog: Catalog, series: Series) -> None:
        self._name = name
        self._catalog = catalog
        self._series = series
        self._highest: dict[str, int] = {}  # by kind
        self._batches: dict[tuple[str, str], _NameBatch] = {}  # the last one, by kind and pattern
        # The same for the files that were there at this start. A new save may overtake some of them.
        self._at_start: dict[tuple[str, str], _NameBatch] = {}

    def assign(self, draft: Draft, attrs: VersionAttributes) -> int:
        """Return `attrs.position` for a new version with these terms; 0 if the record need not state it."""
        is_checkpoint = attrs.series or draft.kind == "models"
        if KINDS[draft.kind].has_games or not is_checkpoint:
            return 0
        if draft.kind not in self._highest:
            self._restore(draft.kind)
        batch = self._batch_for(draft.kind, draft.name, attrs)
        if attrs.preexisting and numbers(draft.name) and attrs.saved_at > 0:
            batch = self._at_start.setdefault((draft.kind, pattern_of(draft.name)), batch)
        at = self._choose(draft, attrs, batch)
        self._add(draft.kind, draft.name, batch, at)
        is_implied = at == attrs.saved_at and not attrs.newest
        return 0 if is_implied else at

    def _choose(self, draft: Draft, attrs: VersionAttributes, batch: _NameBatch) -> int:
        """Apply the three rules."""
        known = self._catalog.named(draft.kind, draft.name)
        own = [record for record in known if record.origin == self._name]
        related = own if KINDS[draft.kind].live else known  # Each author's log is a file of its own.
        kept = next((position(record)[0] for record in related if self._continues(draft, record)), 0)
        if kept:
            return kept
        cutoff = self._catalog.cutoffs.highest(draft.kind, attrs.series, draft.name) if attrs.newest else 0
        at = min(self._by_time(draft.kind, attrs, cutoff), _MAX_POSITION)
        if own:
            return at  # It was saved again, not copied here.
        ceiling = max(_next_higher(batch, draft.name), cutoff)  # Below the cutoff it would end at once.
        return min(at, ceiling)

    def _restore(self, kind: str) -> None:
        self._highest[kind] = 0
        own = (
            record
            for record in self._catalog.records(kind)
            if record.origin == self._name and not record.withdrawn
        )
        for record in sorted(own, key=lambda record: record.attrs.published_at):
            batch = self._batch_for(kind, record.name, record.attrs)
            self._add(kind, record.name, batch, position(record)[0])

    def _continues(self, draft: Draft, known: Record) -> bool:
        """Return whether a draft is the checkpoint of a known record, copied, added to or pruned."""
        if known.withdrawn and not known.attrs.position:
            return False
        if PRUNED_FROM in draft.metadata:
            return known.origin == self._name
        if known.root == draft.root:
            is_own_current = (
                known.origin == self._name and self._catalog.latest(known.kind, known.name) == known
            )
            if draft.revive and is_own_current:
                return True  # The user's `publish` neither brings the name back nor takes it over.
            # A file in a subfolder may be a part of another run's checkpoint, such as its configuration.
            return not draft.revive and (known.is_folder or "/" not in known.name)
        # Clocks differ between nodes, but a delivered file has exactly the time in its record.
        earliest = 0 if known.origin == self._name else known.attrs.modified_ns
        untouched = sum(size for time, size in draft.files if earliest <= time <= known.attrs.modified_ns)
        listing = draft.size - sum(size for _, size in draft.files)
        return untouched > max(0, BULK * (known.size - listing))

    def _by_time(self, kind: str, attrs: VersionAttributes, cutoff: int) -> int:
        """Return the time of the save, corrected for wrong clocks."""
        now = attrs.published_at
        at = attrs.saved_at
        is_leftover = attrs.newest and attrs.preexisting
        if not is_leftover and self._highest[kind] > now:  # A clock was ahead, ours or another author's.
            at = self._highest[kind] + 1
        if not attrs.newest:
            return at
        if not is_leftover:
            at = max(at, now, cutoff + 1)
        limits = []
        for member in self._series.members(kind, attrs.series):
            theirs = member.attrs
            is_own = member.origin == self._name
            if is_own and attrs.saved_at < min(theirs.saved_at, theirs.position) <= now:
                limits.append(theirs.position - 1)  # An old file stays below our newer ones.
            elif is_own or not is_leftover:
                at = max(at, theirs.position + 1)
        return max(1, min([at, *limits]))

    def _batch_for(self, kind: str, name: str, attrs: VersionAttributes) -> _NameBatch:
        """Return the last batch if this file existed when that was found; otherwise begin a new one."""
        key = (kind, pattern_of(name))
        last = self._batches.get(key)
        if last is not None and numbers(name) and 0 < attrs.saved_at <= last.found_at <= attrs.published_at:
            return last
        self._batches[key] = _NameBatch(attrs.published_at, [])
        return self._batches[key]

    def _add(self, kind: str, name: str, batch: _NameBatch, at: int) -> None:
        batch.names.insert(_index_after(batch, name), (numbers(name), at))
        self._highest[kind] = max(self._highest[kind], at)


def _index_after(batch: _NameBatch, name: str) -> int:
    return bisect(batch.names, (numbers(name), _MAX_POSITION))


def _next_higher(batch: _NameBatch, name: str) -> int:
    """Return the position of the name with the next higher numbers; the maximum if there is none."""
    index = _index_after(batch, name)
    if index == len(batch.names):
        return _MAX_POSITION
    _, at = batch.names[index]
    return at
