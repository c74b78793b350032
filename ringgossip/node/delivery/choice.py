"""Decide from the core's state what a delivered path should hold. Nothing here does I/O."""

from enum import Enum, auto
from typing import NamedTuple

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import belongs_to, bundle_key, is_bundle
from ringgossip.kinds import KINDS
from ringgossip.node.waiting import is_older, latest, readable
from ringgossip.protocol.peer.queries import Queries
from ringgossip.storage.delivery.ledger import Entry


class Slot(NamedTuple):
    """The artifacts that compete for one path: all of a name, or for a database only its author's."""

    kind: str
    origin: str  # empty unless the kind is live
    name: str  # without a folder's trailing slash

    @classmethod
    def of(cls, key: ArtifactKey) -> "Slot":
        """Return the slot of an artifact."""
        return cls(key.kind, key.origin if KINDS[key.kind].live else "", key.name.removesuffix("/"))

    @property
    def path(self) -> str:
        """Its path below the delivery folder."""
        return f"{self.origin}/{self.name}" if self.origin else self.name


class Otherwise(Enum):
    """What to do with a path for which there is no version to deliver."""

    LEAVE = auto()
    REMOVE = auto()


def choose(query: Queries, me: str, slot: Slot, entry: Entry | None) -> Record | Otherwise:
    """Return the version that belongs in a slot, where `entry` describes what was delivered last."""
    listed = _listed(query, me, slot)
    counting = latest([query.current(record) for record in listed])
    # An older version by the same author will do, or an author that publishes faster than we download would
    # never be delivered. Another author's will not: it may be a leftover.
    local = latest([readable(query, one) for one in listed if counting is None or one.key == counting.key])
    if entry is None:
        return local or Otherwise.LEAVE
    newest = query.record(entry.key)
    if newest is None:
        return local or Otherwise.LEAVE  # The index was lost, and the record has yet to come back.
    copy = query.visible(entry.key) or query.shared_copy(entry.key)
    dangles = entry.is_link and copy is None
    if local is not None:
        # A delivered copy outlives its replica, so it can be newer than anything that is left here.
        is_valid = newest in listed and entry.sequence > query.ended_at(newest)
        if dangles or not (is_valid and is_older(local, entry)):
            return local
    # The core removes an expired replica only when it is sure: after a catalog exchange, and unless pinned.
    expired = query.unlisted(newest) == "expired" and not query.is_pinned(entry.key)
    return Otherwise.REMOVE if dangles or (expired and copy is None and counting is None) else Otherwise.LEAVE


def _listed(query: Queries, me: str, slot: Slot) -> list[Record]:
    """Return each author's newest record, if listed. As in `wait_for`, a file hides a folder of its name."""
    if slot.origin:
        # This node's own databases are on this machine already; a second path would count their games twice.
        found = [] if slot.origin == me else [query.record(ArtifactKey(*slot))]
    else:
        found = [*query.named(slot.kind, slot.name), *query.named(slot.kind, f"{slot.name}/")]
    listed = [one for one in found if one and not query.unlisted(one) and not is_bundle(one)]
    return [record for record in listed if record.name == listed[0].name]


def bundle_of(query: Queries, record: Record) -> tuple[Record | None, Record | None]:
    """Return the newest listed bundle of an artifact, and the newest local one that belongs to `record`."""
    newest = query.record(bundle_key(record.key))
    if newest is None or query.unlisted(newest) or not is_bundle(newest):
        return None, None
    local = [readable(query, newest), *query.held_of(newest.key)]
    fitting = [bundle for bundle in local if bundle is not None and belongs_to(bundle, record)]
    return newest, max(fitting, key=lambda bundle: bundle.sequence, default=None)
