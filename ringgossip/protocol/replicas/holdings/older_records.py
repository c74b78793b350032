"""The signed records that we know of each artifact's older versions.

The catalog has only the newest record of an artifact. Older ones come from our own copies, from the bucket,
and from a bounded cache of those that the catalog has replaced or `older_version_lookup.py` has requested.
"""

from ringgossip._base.bounded import put_newest
from ringgossip.content.catalog import Catalog, Unlisted
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.replicas.holdings.bucket_holder import BucketHolder
from ringgossip.protocol.replicas.holdings.inventory import Versions
from ringgossip.protocol.replicas.holdings.replica_map import ReplicaMap, entry_of

MAX_CACHED = 20_000  # records, about 1 kB each
# This many of an artifact's most recently replaced records stay cached even with no known holder, because a
# peer may still be downloading one.
_ALWAYS_CACHED = 4


def _discards_history(record: Record) -> bool:
    """Return whether a record withdraws its name in a way that leaves no older version to go back to."""
    if not record.withdrawn:
        return False
    keeps_history = record.attrs.renamed or record.attrs.undoable or record.attrs.history_from
    return not keeps_history


class OlderRecords:
    """Lists the known records of an artifact, and keeps the cache."""

    def __init__(
        self, catalog: Catalog, versions: Versions, replica_map: ReplicaMap, bucket: BucketHolder
    ) -> None:
        self._catalog = catalog
        self._versions = versions
        self._replica_map = replica_map
        self._bucket = bucket
        # Records of older versions per artifact, with the least recently changed artifact first.
        self._cache: dict[ArtifactKey, list[Record]] = {}
        self._cache_size = 0  # the number of records in `_cache`
        # Sequence of the last withdrawal that we saw per artifact. Old records that follow it do
        # not state it.
        self._withdrawal_sequences: dict[ArtifactKey, int] = {}

    def known_records(self, key: ArtifactKey) -> dict[bytes, Record]:
        """Return the verified records of an artifact's history, by entry."""
        sequences = self.fetchable_sequences(key)
        newest = self._catalog.get(key)
        if newest is None:
            return {}
        records: dict[bytes, Record] = {}
        for record in (
            *self._cache.get(key, ()),
            *self._versions.claimed_versions(key),
            *self._bucket.records(key),
        ):
            # An older version's own lifetime does not count: the newest record decides on expiry.
            if record.withdrawn or self._catalog.unlisted(record) not in (Unlisted.NO, Unlisted.EXPIRED):
                continue
            if record.sequence < newest.sequence and record.sequence in sequences:
                records[entry_of(record)] = record
        if newest.sequence in sequences and not newest.withdrawn:
            records[entry_of(newest)] = newest
        return records

    def fetchable_sequences(self, key: ArtifactKey) -> range:
        """Return the sequences that users can fetch: those since the artifact's last withdrawal or expiry.

        Renaming the file does not discard its history. Nor does deleting it from a mirror, even if it is
        saved again: `attrs.history_from` then gives the start.
        """
        newest = self._catalog.get(key)
        if newest is None or not self._catalog.has_history(newest):
            return range(0)
        if newest.attrs.history_from:
            return range(newest.attrs.history_from, newest.sequence + 1)
        return range(self.last_ended_sequence(newest) + 1, newest.sequence + 1)

    def last_ended_sequence(self, newest: Record) -> int:
        """Return the sequence of the last withdrawal or expiry before this newest record; 0: none."""
        stated_by_author = newest.attrs.since
        seen_here = self._withdrawal_sequences.get(newest.key, 0)
        return max(stated_by_author, seen_here)

    # --- the cache ----------------------------------------------------------------------------------

    def on_record_replaced(self, before: Record, record: Record) -> None:
        """Update the cache after the catalog has replaced `before` with `record`."""
        if before.withdrawn:
            self._on_withdrawal_replaced(withdrawal=before, successor=record)
        elif _discards_history(record):
            self._drop_from_cache(record.key)
        else:
            self.add(before)

    def _on_withdrawal_replaced(self, withdrawal: Record, successor: Record) -> None:
        """Forget the versions from before a withdrawal, unless it only reported that the file was renamed."""
        key = successor.key
        self._withdrawal_sequences.pop(key, None)
        if withdrawal.attrs.renamed:
            if _discards_history(successor):
                self._drop_from_cache(key)
            return
        self._drop_from_cache(key)
        stated_by_author = successor.attrs.since  # the sequence at which the name last ended
        if stated_by_author < withdrawal.sequence:
            put_newest(self._withdrawal_sequences, key, withdrawal.sequence, MAX_CACHED)

    def add(self, record: Record) -> None:
        """Add a record to the cache, and trim the cache.

        An artifact keeps its `_ALWAYS_CACHED` latest additions, and those that a peer holds. Beyond
        `MAX_CACHED`, the least recently changed artifact loses all its records.
        """
        records = [cached for cached in self._cache.get(record.key, ()) if cached != record]
        records.append(record)
        if len(records) > _ALWAYS_CACHED:
            held_entries = self._replica_map.versions_of(record.key.hash)
            still_held = [older for older in records[:-_ALWAYS_CACHED] if entry_of(older) in held_entries]
            records = still_held + records[-_ALWAYS_CACHED:]
        self._drop_from_cache(record.key)  # The artifact moves to the end.
        self._cache[record.key] = records
        self._cache_size += len(records)
        while self._cache_size > MAX_CACHED:
            least_recently_changed = next(iter(self._cache))
            self._drop_from_cache(least_recently_changed)

    def _drop_from_cache(self, key: ArtifactKey) -> None:
        records = self._cache.pop(key, ())
        self._cache_size -= len(records)
