"""Per-artifact flags that survive a restart: requested, expected, pinned and evicted.

The priority of a request is stored alongside. A requested artifact is wanted regardless of this node's role,
for as long as it is listed. An evicted version, or an older one, is not pulled again unless it is
under-replicated or requested.
"""

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.core import Effect, Notice, Remember
from ringgossip.protocol.flag_rows import FlagRows, replaced_models, store_replaced_model

ASKED = "asked"
EVICTED = "evicted"
EXPECTED = "expected"  # requested before it was published; an empty origin matches any origin
URGENCY = "priority"  # flag for a request's priority, stored as its index in `PRIORITIES` plus one
PINNED = "pinned"  # exempt from expiry and `keep:` on this node; the stored value is always 1
DETACHED = "offloaded"  # a version of ours whose file is not here: offloaded, or lost with a disk
OVERTAKEN = "overtaken"  # what this disk published before it was restored; stored as a prefix of the root

# Entries per flag. Equals the artifact limit per origin, and bounds what a peer's offers can store here.
_MAX_ENTRIES = 200_000
# Evictions are local decisions and get a higher limit, equal to that of versions in `replica_map`. A
# forgotten eviction would be pulled and evicted again, and would push out the next one.
_MAX_EVICTED = 2_000_000
_MAX_REPLACED = 10_000  # a week of one save a minute


def _number_of(root: bytes) -> int:
    return int.from_bytes(root[:7], "big") + 1  # It must fit an SQLite integer, and 0 deletes the row.


def _digest(key: ArtifactKey, root: bytes) -> str:
    return hash_bytes(key.hash + root)[:8].hex()


class PersistedFlags:
    """One table per flag, mapping an artifact to a number (usually a sequence)."""

    def __init__(self, restored: FlagRows = ()) -> None:
        self._tables: dict[str, dict[ArtifactKey, int]] = {
            flag: {} for flag in (ASKED, EVICTED, EXPECTED, URGENCY, PINNED, DETACHED, OVERTAKEN)
        }
        rows = list(restored)
        self._replaced = replaced_models(rows)
        for key, flag, sequence in rows:
            if flag in self._tables:
                self._tables[flag][key] = sequence

    def table(self, flag: str) -> list[tuple[ArtifactKey, int]]:
        """Return every artifact that has this flag, with its number."""
        return list(self._tables[flag].items())

    def is_evicted(self, record: Record) -> bool:
        """Return whether this version, or a later one, was evicted from this node."""
        return self._tables[EVICTED].get(record.key, 0) >= record.sequence

    def is_pinned(self, key: ArtifactKey) -> bool:
        """Return whether a user pinned this artifact on this node."""
        return key in self._tables[PINNED]

    def pin(self, key: ArtifactKey, pinned: bool) -> list[Effect | Notice]:
        """Set or clear a pin."""
        return self._put(PINNED, key, 1) if pinned else self._forget(PINNED, key)

    def is_detached(self, key: ArtifactKey) -> bool:
        """Return whether the next file of this name will not descend from our newest version."""
        return key in self._tables[DETACHED]

    def detach(self, key: ArtifactKey, sequence: int) -> list[Effect | Notice]:
        """Record that the file of this version is not here; with 0, that another has taken its name."""
        return self._put(DETACHED, key, sequence) if sequence else self._forget(DETACHED, key)

    def overtake(self, key: ArtifactKey, root: bytes) -> list[Effect | Notice]:
        """Record that this node has published a later version than the file with `root` on this disk."""
        return [] if self.is_overtaken(key) else self._put(OVERTAKEN, key, _number_of(root))

    def forget_overtaken(self, key: ArtifactKey) -> list[Effect | Notice]:
        """Record that this disk has published new content under a name."""
        return self._forget(OVERTAKEN, key)

    def is_overtaken(self, key: ArtifactKey) -> bool:
        """Return whether the file that this disk last published is older than our newest version."""
        return key in self._tables[OVERTAKEN]

    def is_overtaken_content(self, key: ArtifactKey, root: bytes) -> bool:
        """Return whether `root` is the content of that file."""
        return self._tables[OVERTAKEN].get(key) == _number_of(root)

    def note_replaced(self, record: Record) -> list[Effect | Notice]:
        """Record that this node has overwritten a model, so that it recognises a backup of it."""
        digest = _digest(record.key, record.root)
        rank = next(reversed(self._replaced.values()), 0) + 1
        self._replaced.pop(digest, None)
        self._replaced[digest] = rank
        out: list[Effect | Notice] = [store_replaced_model(digest, rank)]
        if len(self._replaced) > _MAX_REPLACED:
            oldest = next(iter(self._replaced))
            del self._replaced[oldest]
            out.append(store_replaced_model(oldest, 0))
        return out

    def was_replaced(self, key: ArtifactKey, root: bytes) -> bool:
        """Return whether an earlier version of one of our models had this content."""
        return _digest(key, root) in self._replaced

    def ask(self, record: Record, priority: str = "normal") -> list[Effect | Notice]:
        """Record a request for this version or a later one, and cancel any earlier eviction."""
        level = PRIORITIES.index(priority) + 1
        urgency = [] if priority == "normal" else self._put(URGENCY, record.key, level)
        return [*self._put(ASKED, record.key, record.sequence), *urgency, *self._forget(EVICTED, record.key)]

    def was_asked(self, key: ArtifactKey) -> bool:
        """Return whether any version of an artifact was requested here."""
        return key in self._tables[ASKED]

    def expect(self, key: ArtifactKey, sequence: int) -> list[Effect | Notice]:
        """Record a request for a version that is not published yet; an empty origin matches any."""
        return self._put(EXPECTED, key, sequence)

    def met(self, record: Record) -> tuple[bool, list[Effect | Notice]]:
        """Clear the expectations that `record` satisfies; return whether there were any, and effects."""
        table = self._tables[EXPECTED]
        out: list[Effect | Notice] = []
        for key in (record.key, record.key._replace(origin="")) if table else ():
            if 0 < table.get(key, 0) <= record.sequence:
                out += self._forget(EXPECTED, key)
        return bool(out), out

    def asked(self) -> list[tuple[ArtifactKey, int, str]]:
        """Return the requests as (artifact, sequence, priority)."""
        urgency, normal = self._tables[URGENCY], PRIORITIES.index("normal") + 1
        return [
            (key, sequence, PRIORITIES[(urgency.get(key, normal) - 1) % len(PRIORITIES)])
            for key, sequence in self._tables[ASKED].items()
        ]

    def evict(self, record: Record) -> list[Effect | Notice]:
        """Record an eviction, and clear any earlier request for the artifact."""
        return [*self._put(EVICTED, record.key, record.sequence), *self.forget_request(record.key)]

    def forget_eviction(self, key: ArtifactKey) -> list[Effect | Notice]:
        """Clear an eviction, so that an under-replicated artifact can be pulled again."""
        return self._forget(EVICTED, key)

    def forget(self, key: ArtifactKey) -> list[Effect | Notice]:
        """Clear an artifact's request and eviction flags."""
        return [*self.forget_request(key), *self._forget(EVICTED, key)]

    def forget_request(self, key: ArtifactKey) -> list[Effect | Notice]:
        """Clear an artifact's request."""
        return [*self._forget(ASKED, key), *self._forget(URGENCY, key)]

    def _put(self, flag: str, key: ArtifactKey, sequence: int) -> list[Effect | Notice]:
        table = self._tables[flag]
        if table.get(key, 0) >= sequence:
            return []
        # When the table is full, drop the oldest entry, so that new flags still take effect.
        limit = _MAX_EVICTED if flag == EVICTED else _MAX_ENTRIES
        oldest = next(iter(table)) if key not in table and len(table) >= limit else None
        out = [] if oldest is None else self._forget(flag, oldest)
        table[key] = sequence
        return [*out, Remember(key, flag, sequence)]

    def _forget(self, flag: str, key: ArtifactKey) -> list[Effect | Notice]:
        if self._tables[flag].pop(key, None) is None:
            return []
        return [Remember(key, flag, 0)]
