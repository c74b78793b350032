"""The listed records of each series that have consented to `authors: all`, and the pointers to records."""

from ringgossip.content.catalog import Catalog
from ringgossip.content.named_paths import named_path
from ringgossip.content.order import is_mirrored
from ringgossip.content.pointers import Target, target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import bundle_key
from ringgossip.protocol.core import Expired, Out


class Series:
    """Tracks the members of each series, and notices those that a cutoff ends."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._members: dict[tuple[str, int], dict[ArtifactKey, None]] = {}
        self._pointers: dict[ArtifactKey, Target] = {}
        self._named_paths: dict[ArtifactKey, str] = {}

    def restore(self) -> None:
        """Find the members in the catalog: at startup, and after the signer of a cutoff was retired."""
        for record in self._catalog.records():
            self._add(record)

    def _add(self, record: Record) -> None:
        self._pointers.pop(record.key, None)
        if not record.withdrawn and (target := target_of(record)) is not None:
            self._pointers[record.key] = target
        self._named_paths.pop(record.key, None)
        if not record.withdrawn and (path := named_path(record)):
            self._named_paths[record.key] = path
        if record.series and record.attrs.newest and not self._catalog.unlisted(record):
            self._members.setdefault((record.kind, record.series), {})[record.key] = None

    def on_record_admitted(self, record: Record) -> Out:
        """Handle a new record; return `Expired` for each member that its cutoff ends."""
        self._add(record)
        if not (record.series and record.attrs.cutoff):
            return []
        if is_mirrored(record):
            names = (record.name, bundle_key(record.key).name)
            named = (other for name in names for other in self._catalog.by_precedence(record.kind, name))
            return [Expired(other) for other in named if self._catalog.cutoffs.is_cut_off(other)]
        ended = [
            member
            for member in self._known(record.kind, record.series)
            if self._catalog.cutoffs.is_cut_off(member)
        ]
        for member in ended:
            del self._members[record.kind, record.series][member.key]
        return [Expired(member) for member in ended]

    def on_record_archived(self, key: ArtifactKey) -> None:
        """Forget a pointer that has ended."""
        self._pointers.pop(key, None)
        self._named_paths.pop(key, None)

    def _known(self, kind: str, series: int) -> list[Record]:
        found = filter(None, map(self._catalog.get, self._members.pop((kind, series), ())))
        records = [record for record in found if record.series == series and not record.withdrawn]
        if records:
            self._members[kind, series] = {record.key: None for record in records}
        return records

    def members(self, kind: str, series: int) -> list[Record]:
        """Return the listed members of a series, of all authors."""
        return [record for record in self._known(kind, series) if not self._catalog.unlisted(record)]

    def pointers(self) -> dict[ArtifactKey, Target]:
        """Return the target of each pointer that counts."""
        return {key: target for key, target in self._pointers.items() if self._counts(key)}

    def named_paths(self, kind: str) -> dict[ArtifactKey, str]:
        """Return the path that each `latest` of a mirror names, if that file counts."""
        return {
            key: path for key, path in self._named_paths.items() if key.kind == kind and self._counts(key)
        }

    def _counts(self, key: ArtifactKey) -> bool:
        record = self._catalog.get(key)
        return record is not None and not (
            self._catalog.unlisted(record) or self._catalog.newer_author(record)
        )
