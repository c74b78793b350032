"""Which version of a name counts on this node: for `wait`, for `deliver:` and in the history.

`content/order.py` orders the versions. This module adds what the node knows: which of them have ended, which
a living member holds, and which can be read here.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple, Protocol

from ringgossip.content.catalog import Catalog
from ringgossip.content.order import Stamped, is_older, latest, precedence
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import belongs_to, bundle_key, is_bundle
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.replicas.guard import Guard
from ringgossip.protocol.replicas.history import History
from ringgossip.protocol.replicas.inventory import Versions
from ringgossip.protocol.replicas.placement import Placement
from ringgossip.protocol.replicas.shared_storage import SharedStorage


class Slot(NamedTuple):
    """The artifacts that compete for one name or path."""

    kind: str
    origin: str  # empty: all authors
    name: str  # A folder's trailing slash may be missing.

    @classmethod
    def of(cls, key: ArtifactKey) -> "Slot":
        """Return the slot in which an artifact is delivered: a database has one for each author."""
        return cls(key.kind, key.origin if KINDS[key.kind].live else "", key.name.removesuffix("/"))

    @property
    def path(self) -> str:
        """Its path below the delivery folder."""
        return f"{self.origin}/{self.name}" if self.origin else self.name


class Delivered(Stamped, Protocol):
    """The version that was last delivered to a path."""

    @property
    def is_link(self) -> bool: ...


class Otherwise(Enum):
    """What to do with a path for which there is no version to deliver."""

    LEAVE = auto()
    REMOVE = auto()
    LATER = auto()  # The first read of the bucket may still find a later version.


class Choice:
    """Chooses among the versions of a name. It has no state of its own."""

    def __init__(
        self,
        name: str,
        catalog: Catalog,
        flags: PersistedFlags,
        versions: Versions,
        placement: Placement,
        history: History,
        shared_storage: SharedStorage,
        guard: Guard,
        is_reading: Callable[[str, str, float], bool],
    ) -> None:
        self._is_reading = is_reading
        self._guard = guard
        self._name = name
        self._catalog = catalog
        self._flags = flags
        self._versions = versions
        self._placement = placement
        self._history = history
        self._shared_storage = shared_storage

    def records(self, slot: Slot) -> list[Record]:
        """Return each author's newest record, listed or not: the latest first, and files before folders."""
        named = self._catalog.named
        found = (*named(slot.kind, slot.name), *named(slot.kind, f"{slot.name}/"))
        return [record for record in found if slot.origin in ("", record.origin)]

    def listed(self, slot: Slot) -> list[Record]:
        """Return those of `records` that may count. A file hides a folder of its name."""
        if not slot.origin:
            contenders = self._catalog.contenders
            return contenders(slot.kind, slot.name) or contenders(slot.kind, f"{slot.name}/")
        return [record for record in self.records(slot) if not self._catalog.unlisted(record)][:1]

    def counting(self, listed: list[Record]) -> Record | None:
        """Return the version that counts: the latest one that a living member holds."""
        return latest(map(self._placement.current, listed))

    def readable(self, newest: Record) -> Record | None:
        """Return the newest version of an artifact that can be read here, also on a shared disk."""
        shown = self._shared_storage.shown(newest.key)
        found = filter(None, [self._versions.visible(newest.key), None if shown is None else shown.record])
        since = self._history.ended_at(newest)
        return max((one for one in found if one.sequence > since), key=lambda one: one.sequence, default=None)

    def available(self, slot: Slot) -> list[tuple[Record, list[PeerId]]]:
        """Return the versions that living members hold, the latest first, each with those members."""
        found = [version for newest in self.records(slot) for version in self._history.available(newest.key)]
        return sorted(found, key=lambda version: precedence(version[0]))

    def delivery(self, slot: Slot, delivered: Delivered | None, now: float = 0.0) -> Record | Otherwise:
        """Return the version that belongs at a slot's path."""
        chosen = self._chosen(slot, delivered)
        is_new = isinstance(chosen, Record) and (
            delivered is None or precedence(delivered) != precedence(chosen)
        )
        return Otherwise.LATER if is_new and self._is_reading(slot.kind, slot.name, now) else chosen

    def _chosen(self, slot: Slot, delivered: Delivered | None) -> Record | Otherwise:
        # This node's own databases are on this machine already; a second path would count their games twice.
        listed = [] if slot.origin == self._name else [one for one in self.listed(slot) if not is_bundle(one)]
        counting = self.counting(listed)
        # An older version by the same author will do, or an author that publishes faster than we download
        # would never be delivered. Another author's will not: it may be a leftover.
        local = latest(self.readable(one) for one in listed if counting is None or one.key == counting.key)
        if not listed and slot.origin != self._name and (last := self._last_of_series(slot)) is not None:
            return last if delivered is None or is_older(delivered, last) else Otherwise.LEAVE
        # Without a record the index was lost, and the record has yet to come back.
        if delivered is None or (newest := self._catalog.get(delivered.key)) is None:
            return local or Otherwise.LEAVE
        copy = self._versions.visible(newest.key) or self._shared_storage.shown(newest.key)
        dangles = delivered.is_link and copy is None
        if local is not None:
            # A delivered copy outlives its replica, so it can be newer than anything that is left here.
            is_valid = newest in listed and delivered.sequence > self._history.ended_at(newest)
            if dangles or not (is_valid and is_older(local, delivered)):
                return local
        # A delivery ends with its replica, so the guard decides about both.
        expired = self._catalog.unlisted(newest) == "expired" and not self._flags.is_pinned(newest.key)
        is_over = dangles or (expired and copy is None and counting is None)
        return Otherwise.REMOVE if is_over else Otherwise.LEAVE

    def _last_of_series(self, slot: Slot) -> Record | None:
        """Return the expired checkpoint of this name that we keep until we have a newer one."""
        newest = next(filter(self._catalog.is_counted_out, self.records(slot)), None)
        held = None if newest is None or is_bundle(newest) else self.readable(newest)
        return held if held is not None and self._guard.is_last_of_series(held) else None

    def sidecars(self, record: Record) -> tuple[Record | None, Record | None]:
        """Return an artifact's newest listed bundle, and the newest local one that belongs to `record`."""
        newest = self._catalog.get(bundle_key(record.key))
        if newest is None or not is_bundle(newest):
            return None, None
        if self._catalog.unlisted(newest) and not (
            self._catalog.is_counted_out(newest) and self._catalog.is_over(record.key)
        ):
            return None, None
        local = [self.readable(newest), *self._versions.held(newest.key)]
        fitting = [bundle for bundle in local if bundle is not None and belongs_to(bundle, record)]
        coming = None if self._catalog.unlisted(newest) else newest
        return coming, max(fitting, key=lambda bundle: bundle.sequence, default=None)
