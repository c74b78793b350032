"""Cutoffs: how one author ends the checkpoints of others, under `retention:` with `authors: all`.

Such a record consents by stating `newest` and its `position` in the series. Any record of the series may
carry a `cutoff`, which says that `cutoff_count` names at or above that position are safe. It ends a record if

- that record is another author's, has consented to at most `cutoff_count` names, and is not pinned;
- its position is below the cutoff;
- the signer of the cutoff may publish its name, and has not been retired.

In the series of a mirror, a cutoff covers only its carrier's own name, and is a time of publication. That is
how `expire` ends what a lost trainer left: the mirrored versions of that name from before then, with their
sidecars, unless they are pinned or offloaded.

Like all of the catalog, the result depends only on the set of records and certificates.
"""

from collections.abc import Callable, Container, Iterator
from itertools import chain
from typing import NamedTuple

from ringgossip.content.order import is_mirrored
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.content.sidecars import subject_of


class _Cutoff(NamedTuple):
    position: int
    names: int
    carrier: Record


class Cutoffs:
    """The cutoffs that the catalog's records carry."""

    def __init__(self, may_end: Callable[[Record, str], bool]) -> None:
        """`may_end(carrier, name)` returns whether the signer of `carrier` has the right to that name."""
        self._may_end = may_end
        self._by_series: dict[tuple[str, int], dict[ArtifactKey, _Cutoff]] = {}
        self._sorted: dict[tuple[str, int], list[_Cutoff]] = {}  # cache: the highest first
        self._by_name: dict[tuple[int, str], dict[str, Record]] = {}  # a mirror's carriers, by origin

    def replace(self, before: Record | None, record: Record | None) -> None:
        """Note that `record` has taken the place of `before` in the catalog."""
        if before is not None and before.key in self._by_series.get((before.kind, before.series), ()):
            del self._by_series[before.kind, before.series][before.key]
            self._sorted.pop((before.kind, before.series), None)
        if before is not None:
            self._by_name.get((before.series, before.name), {}).pop(before.origin, None)
        if record is None or not record.series or not (attrs := record.attrs).cutoff:
            return
        if is_mirrored(record):
            self._by_name.setdefault((record.series, record.name), {})[record.origin] = record
        else:
            series = record.kind, record.series
            self._by_series.setdefault(series, {})[record.key] = _Cutoff(
                attrs.cutoff, attrs.cutoff_count, record
            )
            self._sorted.pop(series, None)

    def _of(self, kind: str, series: int) -> Iterator[_Cutoff]:
        if (kind, series) in self._by_series:
            if (kind, series) not in self._sorted:
                found = self._by_series[kind, series].values()
                self._sorted[kind, series] = sorted(found, key=lambda cutoff: -cutoff.position)
            yield from self._sorted[kind, series]

    def is_any_by(self, authors: Container[str]) -> bool:
        """Return whether one of these nodes has signed a cutoff."""
        by_series = (key.origin for carriers in self._by_series.values() for key in carriers)
        by_name = (origin for carriers in self._by_name.values() for origin in carriers)
        return any(origin in authors for origin in chain(by_series, by_name))

    def highest(self, kind: str, series: int, name: str) -> int:
        """Return the highest cutoff that could end a record of this name; 0 if there is none."""
        return next((one.position for one in self._of(kind, series) if self._may_end(one.carrier, name)), 0)

    def is_cut_off(self, record: Record) -> bool:
        """Return whether a cutoff ends this record."""
        if record.withdrawn or not (self._by_name or self._by_series):
            return False  # Spares decoding the attributes.
        return self._ends_by_name(record) or self.ends_by_count(record, record.attrs)

    def _ends_by_name(self, record: Record) -> bool:
        carriers = self._by_name.get((record.series, subject_of(record.name))) if self._by_name else None
        if not carriers:
            return False
        attrs = record.attrs
        if attrs.pinned or attrs.offloaded or attrs.is_exempt:
            return False
        others = (carrier for carrier in carriers.values() if carrier.origin != record.origin)
        later = (carrier for carrier in others if attrs.published_at < carrier.attrs.cutoff)
        return any(self._may_end(carrier, carrier.name) for carrier in later)

    def ends_by_count(self, record: Record, attrs: VersionAttributes) -> bool:
        """Return whether the cutoff of a `newest` rule ends a version, if it has the terms `attrs`."""
        if (record.kind, record.series) not in self._by_series:
            return False
        for position, names, carrier in self._of(record.kind, record.series):
            if position <= attrs.position or attrs.pinned or not attrs.newest:
                break
            if (
                names >= attrs.newest
                and carrier.origin != record.origin
                and self._may_end(carrier, record.name)
            ):
                return True
        return False
