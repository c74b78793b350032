"""Give each of our publications its position, by which `content/order.py` sorts the names of a series.

A position is the time at which the file was saved. A record states it only where it differs:

1. A name keeps its position while its content does, also on another trainer, and when files are added.
2. With `authors: all` it is a hybrid logical clock (Kulkarni et al. 2014), above every position and cutoff of
   other authors. A wrong wall clock therefore cannot place a new checkpoint below an old one.
3. Among names that were found together, none is above one with higher numbers: copying changes file times.
"""

from bisect import bisect
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.order import numbers, position, template
from ringgossip.content.record import Life, Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.series import Series
from ringgossip.protocol.core import Draft

_MAX_POSITION: Final = 2**63 - 1
MOST: Final = 0.9  # of a checkpoint's bytes. The rest are results and notes, which come and go.


class Positions:
    """Places our new versions among the names that the catalog had, and those that are being signed."""

    def __init__(self, name: str, catalog: Catalog, series: Series) -> None:
        self._name = name
        self._catalog = catalog
        self._series = series
        self._highest: dict[str, int] = {}  # by kind
        # (kind, template) -> when the last batch of names was found, and their sorted (numbers, position).
        self._batches: dict[tuple[str, str], tuple[int, list[tuple[tuple[int, ...], int]]]] = {}

    def assign(self, draft: Draft, life: Life) -> int:
        """Return `Life.position` for a new version with these terms."""
        kind, is_checkpoint = draft.kind, life.series or draft.kind == "models"
        if KINDS[kind].has_games or not is_checkpoint:
            return 0
        if kind not in self._highest:
            self._restore(kind)
        known = [
            one
            for one in self._catalog.named(kind, draft.name)
            if one.origin == self._name or not KINDS[kind].live
        ]
        kept = next((position(one)[0] for one in known if self._continues(draft, one)), 0)
        cutoff = self._catalog.cutoffs.highest(kind, life.series, draft.name) if life.newest else 0
        at = kept or min(self._by_time(kind, life, cutoff), _MAX_POSITION)
        is_new = not kept and all(one.origin != self._name for one in known)
        at = self._add(kind, draft.name, life, at, min(at, cutoff) if is_new else at)
        return at if life.newest or at != life.saved_at else 0

    def _restore(self, kind: str) -> None:
        self._highest[kind] = 0
        own = (one for one in self._catalog.records(kind) if one.origin == self._name and not one.withdrawn)
        for record in sorted(own, key=lambda one: one.life.published_at):
            self._add(kind, record.name, record.life, at := position(record)[0], at)

    def _continues(self, draft: Draft, known: Record) -> bool:
        """Return whether a draft is the checkpoint of a known record, copied or with files added."""
        if known.withdrawn and not known.life.position:
            return False
        if known.root == draft.root:
            # A file in a subfolder may be a part of another run's checkpoint, such as its configuration.
            return not draft.revive and (known.is_folder or "/" not in known.name)
        # Clocks differ between nodes, but a delivered file has exactly the time in its record.
        earliest = 0 if known.origin == self._name else known.life.modified_ns
        untouched = sum(size for time, size in draft.files if earliest <= time <= known.life.modified_ns)
        listing = draft.size - sum(size for _, size in draft.files)
        return untouched > max(0, MOST * (known.size - listing))

    def _by_time(self, kind: str, life: Life, cutoff: int) -> int:
        at, now, limits = life.saved_at, life.published_at, []
        is_leftover = life.newest and life.preexisting
        if not is_leftover and self._highest[kind] > now:  # A clock was ahead, ours or another author's.
            at = self._highest[kind] + 1
        if not life.newest:
            return at
        at = at if is_leftover else max(at, now, cutoff + 1)
        for member in self._series.members(kind, life.series):
            theirs, is_own = member.life, member.origin == self._name
            if is_own and life.saved_at < min(theirs.saved_at, theirs.position) <= now:
                limits.append(theirs.position - 1)  # An old file stays below our newer ones.
            elif is_own or not is_leftover:
                at = max(at, theirs.position + 1)
        return max(1, min([at, *limits]))

    def _add(self, kind: str, name: str, life: Life, at: int, lowest: int) -> int:
        """Add a name to its batch; return `at`, or the position of the next higher name down to `lowest`."""
        key, counters = (kind, template(name)), numbers(name)
        found_at, batch = self._batches.get(key, (0, []))
        if not counters or not 0 < life.saved_at <= found_at <= life.published_at:
            _, batch = self._batches[key] = life.published_at, []
        if (index := bisect(batch, (counters, _MAX_POSITION))) < len(batch):
            at = max(lowest, min(at, batch[index][1]))
        batch.insert(index, (counters, at))
        self._highest[kind] = max(self._highest[kind], at)
        return at
