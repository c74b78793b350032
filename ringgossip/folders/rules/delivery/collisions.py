"""Give each worker's file a path, although two workers have used the same name.

Two workers run one program, so each writes `shard-0.npz`. Neither file replaces the other. The first keeps
`DIR/shard-0.npz`, also when its machine has left, and each later one goes to `DIR/NODE/shard-0.npz`. A file
that was delivered stays at its path. Equal bytes are delivered once, because a worker that returns with a new
token publishes its files again.

A worker is an author that may not publish models. If any other author has the name, its versions compete for
one path as usual: a new trainer's data set is meant to replace that of a lost one.
"""

from collections.abc import Callable

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.peer.queries import Queries


class Collisions:
    """Decides this for one delivery folder. `entry_of` is `Planner.entry`."""

    def __init__(self, query: Queries, entry_of: Callable[[Slot], DeliveredPath | None]) -> None:
        self._query = query
        self._entry_of = entry_of

    def slot_of(self, common: Slot, origin: str, *, is_shared: bool) -> Slot:
        """Return the slot of one author's file. `common` is that in which all authors would compete.

        `is_shared` says that this node publishes that kind from this very folder.
        """
        if not self._is_worker(common, origin):
            return common
        if self._has_moved(common, origin):
            return common._replace(origin=origin)
        listed = self._query.versions_by_author(common)
        at_top = self._entry_of(common)
        roots = {record.origin: record.root.hex() for record in listed}
        if at_top is not None:
            roots.setdefault(at_top.key.origin, at_top.root)
        unmoved = [record for record in listed if not self._has_moved(common, record.origin)]
        if len(unmoved) == len(listed) and len(set(roots.values())) < 2:
            return common
        if not all(self._is_worker(common, author) for author in roots):
            return common
        first = self._first_author(unmoved, at_top, is_shared=is_shared)
        if first in roots and roots[first] == roots.get(origin):
            return common._replace(origin=first, is_at_top=True)
        return common._replace(origin=origin)

    def _first_author(self, unmoved: list[Record], at_top: DeliveredPath | None, *, is_shared: bool) -> str:
        if is_shared and any(record.origin == self._query.name for record in unmoved):
            return self._query.name  # Our program's own file is at that path.
        if at_top is not None:
            return at_top.key.origin
        earliest = min(unmoved, key=lambda record: (record.attrs.published_at, record.origin), default=None)
        return "" if earliest is None else earliest.origin

    def _has_moved(self, common: Slot, origin: str) -> bool:
        entry = self._entry_of(common._replace(origin=origin))
        return entry is not None and entry.key.origin == origin and self._is_worker(common, origin)

    def _is_worker(self, common: Slot, origin: str) -> bool:
        key = ArtifactKey(common.kind, origin, common.name)
        record = self._query.record(key) or self._query.record(key._replace(name=f"{key.name}/"))
        return record is not None and self._query.is_by_worker(record)
