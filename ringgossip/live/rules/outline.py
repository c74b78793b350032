"""The outline of a catalog: roots that routine versions do not change.

While databases grow, the exact roots of two catalogs nearly always differ, and every probe would start a
Merkle walk. So probes carry the outline. In it, a set with listed live files is summarised by its size and by
the XOR of those files' anchors. A missed name, epoch, tombstone or explicit publication thus still shows.
Every other set has its exact root.

Only listed records count, because peers move the others to the archive at different times. Anti-entropy
still compares exact roots on each new link and periodically, which finds whatever the outline hides.
"""

from dataclasses import dataclass, field
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.chunks import hash_tagged
from ringgossip.content.digest import ROOT_WIRE_BYTES
from ringgossip.content.record import Record, anchor_of
from ringgossip.content.sets import SETS, kind_of
from ringgossip.kinds import KINDS

_CONTEXT: Final = "ringgossip catalog outline"


@dataclass(slots=True)
class _Anchors:
    """The anchors of the listed live files of one set."""

    by_key: dict[bytes, int] = field(default_factory=dict)
    xor: int = 0


class Outline:
    """Keeps the outline of a catalog up to date. It has no timers and no effects."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._sets: dict[str, _Anchors] = {}

    def update(self, record: Record) -> None:
        """Account for an artifact's newest record, after it was admitted or has ended."""
        if not KINDS[record.kind].live:
            return
        key_hash = record.key.hash
        for set_, anchors in list(self._sets.items()):  # The earlier record may be in another set.
            anchors.xor ^= anchors.by_key.pop(key_hash, 0)
            if not anchors.by_key:
                del self._sets[set_]
        if not self._catalog.unlisted(record):
            anchors = self._sets.setdefault(self._catalog.set_of(record), _Anchors())
            anchors.by_key[key_hash] = anchor = anchor_of(record)
            anchors.xor ^= anchor

    def kinds(self) -> list[str]:
        """Return the kinds that have listed live files."""
        return sorted(set(map(kind_of, self._sets)))

    def is_in_use(self) -> bool:
        """Return whether there can be routine versions. If not, all roots are exact."""
        return bool(self._sets)

    def root(self) -> bytes:
        """Return the counterpart of `Catalog.root`."""
        if self._sets.keys().isdisjoint(SETS):
            return self._catalog.root
        return hash_tagged(_CONTEXT, *map(self.set_root, SETS))[:ROOT_WIRE_BYTES]

    def set_root(self, set_: str) -> bytes:
        """Return the counterpart of `Catalog.added_root`."""
        digest = self._catalog.digest(set_)
        if set_ not in self._sets:
            return digest.root
        return hash_tagged(_CONTEXT, len(digest).to_bytes(8, "big"), self._sets[set_].xor.to_bytes(8, "big"))[
            :ROOT_WIRE_BYTES
        ]
