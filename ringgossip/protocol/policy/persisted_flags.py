"""Per-artifact flags that survive a restart: requested, expected, pinned and evicted.

The priority of a request is stored alongside. A requested artifact is wanted regardless of this node's role,
for as long as it is listed. An evicted version, or an older one, is not pulled again unless it is
under-replicated or requested.

Three more tables describe this node's own publications: the versions whose files are not here (`DETACHED`),
the outdated files of a disk that was restored (`OVERTAKEN`), and the models that it has overwritten.
"""

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.core import Effect, Notice, PersistFlag
from ringgossip.protocol.flag_rows import FlagRows, replaced_models, store_replaced_model

ASKED = "asked"
EVICTED = "evicted"
EXPECTED = "expected"  # requested before it was published; an empty origin matches any origin
PRIORITY = "priority"  # of a request; stored as `_priority_as_number`
PINNED = "pinned"  # exempt from expiry and `keep:` on this node
DETACHED = "offloaded"  # a version of ours whose file is not here: offloaded, or lost with a disk
LOST = "lost"  # one of those that was not offloaded
OVERTAKEN = "overtaken"  # what this disk published before it was restored; stored as a prefix of the root

# Entries per flag. Equals the artifact limit per origin, and bounds what a peer's offers can store here.
_MAX_ENTRIES = 200_000
# Evictions are local decisions and get a higher limit, equal to that of versions in `replica_map`. A
# forgotten eviction would be pulled and evicted again, and would push out the next one.
_MAX_EVICTED = 2_000_000
_MAX_REPLACED = 10_000  # a week of one save a minute

_DELETE_ROW = 0  # Storing this number deletes a flag's row, so all real values are positive.
_IS_SET = 1  # the value of a flag that needs no number


def _root_as_number(root: bytes) -> int:
    """Return a prefix of a root as a flag's value, which must be positive and fit an SQLite integer."""
    return int.from_bytes(root[:7], "big") + 1


def _priority_as_number(priority: str) -> int:
    """Return a priority as a flag's value, which must be positive."""
    return PRIORITIES.index(priority) + 1


def _content_digest(key: ArtifactKey, root: bytes) -> str:
    """Return a short id for one content of one artifact."""
    return hash_bytes(key.hash + root)[:8].hex()


class PersistedFlags:
    """One table per flag, mapping an artifact to a number (usually a sequence)."""

    def __init__(self, restored: FlagRows = ()) -> None:
        self._tables: dict[str, dict[ArtifactKey, int]] = {
            flag: {} for flag in (ASKED, EVICTED, EXPECTED, PRIORITY, PINNED, DETACHED, LOST, OVERTAKEN)
        }
        rows = list(restored)
        self._replaced = replaced_models(rows)  # `_content_digest` -> serial number, oldest first
        for key, flag, number in rows:
            if flag in self._tables:
                self._tables[flag][key] = number

    def entries_of(self, flag: str) -> list[tuple[ArtifactKey, int]]:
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
        if pinned:
            return self._put(PINNED, key, _IS_SET)
        return self._forget(PINNED, key)

    def is_detached(self, key: ArtifactKey) -> bool:
        """Return whether the next file of this name will not descend from our newest version."""
        return key in self._tables[DETACHED]

    def mark_detached(self, key: ArtifactKey, sequence: int) -> list[Effect | Notice]:
        """Record that the file of this version is not here."""
        return self._put(DETACHED, key, sequence)

    def forget_detached(self, key: ArtifactKey) -> list[Effect | Notice]:
        """Record that another file has taken the name of the one that was not here."""
        return self._forget(DETACHED, key) + self._forget(LOST, key)

    def is_lost(self, key: ArtifactKey) -> bool:
        """Return whether our newest version is of a file that this data folder never had."""
        return key in self._tables[LOST]

    def mark_lost(self, key: ArtifactKey, sequence: int) -> list[Effect | Notice]:
        """Record that a version with our store id is from a lost disk, or from after a backup."""
        return self.mark_detached(key, sequence) + self._put(LOST, key, sequence)

    def mark_overtaken(self, key: ArtifactKey, root: bytes) -> list[Effect | Notice]:
        """Record that this node has published a later version than the file with `root` on this disk."""
        if self.is_overtaken(key):
            return []
        return self._put(OVERTAKEN, key, _root_as_number(root))

    def forget_overtaken(self, key: ArtifactKey) -> list[Effect | Notice]:
        """Record that this disk has published new content under a name."""
        return self._forget(OVERTAKEN, key)

    def is_overtaken(self, key: ArtifactKey) -> bool:
        """Return whether the file that this disk last published is older than our newest version."""
        return key in self._tables[OVERTAKEN]

    def is_overtaken_content(self, key: ArtifactKey, root: bytes) -> bool:
        """Return whether `root` is the content of the outdated file that this disk last published."""
        return self._tables[OVERTAKEN].get(key) == _root_as_number(root)

    def note_replaced(self, record: Record) -> list[Effect | Notice]:
        """Record that this node has overwritten a model, so that it recognises a backup of it."""
        digest = _content_digest(record.key, record.root)
        last_serial = next(reversed(self._replaced.values()), 0)
        serial = last_serial + 1
        self._replaced.pop(digest, None)  # A known digest moves to the end.
        self._replaced[digest] = serial
        out: list[Effect | Notice] = [store_replaced_model(digest, serial)]
        if len(self._replaced) > _MAX_REPLACED:
            oldest = next(iter(self._replaced))
            del self._replaced[oldest]
            out.append(store_replaced_model(oldest, _DELETE_ROW))
        return out

    def was_replaced(self, key: ArtifactKey, root: bytes) -> bool:
        """Return whether an earlier version of one of our models had this content."""
        return _content_digest(key, root) in self._replaced

    def mark_requested(self, record: Record, priority: str = "normal") -> list[Effect | Notice]:
        """Record a request for this version or a later one, and cancel any earlier eviction."""
        out = self._put(ASKED, record.key, record.sequence)
        if priority != "normal":
            out += self._put(PRIORITY, record.key, _priority_as_number(priority))
        out += self._forget(EVICTED, record.key)
        return out

    def was_requested(self, key: ArtifactKey) -> bool:
        """Return whether any version of an artifact was requested here."""
        return key in self._tables[ASKED]

    def expect(self, key: ArtifactKey, sequence: int) -> list[Effect | Notice]:
        """Record a request for a version that is not published yet; an empty origin matches any."""
        return self._put(EXPECTED, key, sequence)

    def take_expectations(self, record: Record) -> tuple[bool, list[Effect | Notice]]:
        """Clear the expectations that `record` satisfies; return whether there were any, and effects."""
        expected = self._tables[EXPECTED]
        if not expected:
            return False, []
        key_of_any_origin = record.key._replace(origin="")
        out: list[Effect | Notice] = []
        for key in (record.key, key_of_any_origin):
            if 0 < expected.get(key, 0) <= record.sequence:
                out += self._forget(EXPECTED, key)
        was_expected = bool(out)
        return was_expected, out

    def requests(self) -> list[tuple[ArtifactKey, int, str]]:
        """Return the requests as (artifact, sequence, priority)."""
        return [(key, sequence, self._priority_of(key)) for key, sequence in self._tables[ASKED].items()]

    def _priority_of(self, key: ArtifactKey) -> str:
        number = self._tables[PRIORITY].get(key)
        if number is None:
            return "normal"
        return PRIORITIES[(number - 1) % len(PRIORITIES)]  # A stored number out of range wraps around.

    def mark_evicted(self, record: Record) -> list[Effect | Notice]:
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
        return [*self._forget(ASKED, key), *self._forget(PRIORITY, key)]

    def _put(self, flag: str, key: ArtifactKey, number: int) -> list[Effect | Notice]:
        """Set a flag, unless it already has this number or a higher one. Return the effects that store it."""
        table = self._tables[flag]
        if table.get(key, 0) >= number:
            return []
        out: list[Effect | Notice] = []
        limit = _MAX_EVICTED if flag == EVICTED else _MAX_ENTRIES
        if key not in table and len(table) >= limit:
            # Drop the oldest entry of a full table, so that new flags still take effect.
            oldest = next(iter(table))
            out += self._forget(flag, oldest)
        table[key] = number
        out.append(PersistFlag(key, flag, number))
        return out

    def _forget(self, flag: str, key: ArtifactKey) -> list[Effect | Notice]:
        table = self._tables[flag]
        if key not in table:
            return []
        del table[key]
        return [PersistFlag(key, flag, _DELETE_ROW)]
