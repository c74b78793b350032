"""The listed records of each series that have consented to `authors: all`; see `content/cutoffs.py`.

A position is a hybrid logical clock (Kulkarni et al. 2014): the time of publication, or one more than any
position or cutoff that the author has seen. A wrong wall clock therefore cannot place a new checkpoint below
an old one.
"""

from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Life, Record
from ringgossip.protocol.core import Expired, Out

_MAX_POSITION: Final = 2**63 - 1


class Series:
    """Tracks the members of each series, and notices those that a cutoff ends."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._members: dict[tuple[str, int], dict[ArtifactKey, None]] = {}

    def restore(self) -> None:
        """Find the members in the catalog: at startup, and after the signer of a cutoff was retired."""
        for record in self._catalog.records():
            if record.series and not record.withdrawn:
                self._add(record)

    def _add(self, record: Record) -> None:
        if record.life.newest and not self._catalog.unlisted(record):
            self._members.setdefault((record.kind, record.series), {})[record.key] = None

    def admitted(self, record: Record) -> Out:
        """Handle a new record; return `Expired` for each member that its cutoff ends."""
        if not record.series:
            return []
        self._add(record)
        if not record.life.cutoff:
            return []
        ended = [one for one in self._known(record.kind, record.series) if self._catalog.cutoffs.ends(one)]
        for one in ended:
            del self._members[record.kind, record.series][one.key]
        return [Expired(one) for one in ended]

    def _known(self, kind: str, series: int) -> list[Record]:
        found = filter(None, map(self._catalog.get, self._members.pop((kind, series), ())))
        records = [one for one in found if one.series == series and not one.withdrawn]
        if records:
            self._members[kind, series] = {record.key: None for record in records}
        return records

    def members(self, kind: str, series: int) -> list[Record]:
        """Return the listed members of a series, of all authors."""
        return [record for record in self._known(kind, series) if not self._catalog.unlisted(record)]

    def position_of(self, kind: str, name: str, life: Life) -> int:
        """Return the position of a new publication. A leftover takes the time of its file."""
        if life.preexisting:
            return max(1, life.saved_at)
        seen = [record.life.position for record in self.members(kind, life.series)]
        highest = max([self._catalog.cutoffs.highest(kind, life.series, name), *seen])
        return min(max(life.published_at, highest + 1), _MAX_POSITION)
