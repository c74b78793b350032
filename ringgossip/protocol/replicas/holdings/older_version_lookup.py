"""List the older versions that the cluster still holds, get their signed records, and fetch one on request.

A user wants to roll `model.pth` back from version 9 to 7. To download 7, we need its record, but the catalog
has only the record of 9. The replica map shows which members hold 7, but only by its entry.

Unless this peer still knows that record (`older_records.py`), it requests it with `VersionsWanted`, or from
the bucket. A peer replies with an ordinary `Records` message, verified like any other. An older record never
enters the catalog or a digest.

This runs only for a caller (`versions`, `wait --version`, `rollback`), so an idle peer pays only for the
bounded cache. It keeps no files: `undo_copies.py` and `history/trash.py` do.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import (
    LINK,
    NEVER,
    BucketVersionsNeeded,
    OlderVersionKnown,
    Out,
    Send,
    WantChanged,
)
from ringgossip.protocol.replicas.holdings.bucket_holder import BUCKET
from ringgossip.protocol.replicas.holdings.replica_map import entries_of, entry_of, key_hash_of, version_of
from ringgossip.wire.messages import MAX_VERSIONS_WANTED, News, Offer, Records, VersionsWanted

_TIMEOUTS = (1.0, 2.0, 4.0, 8.0)  # reply timeout in seconds for each successive round of a query
_FANOUT = 2  # peers per round and missing record
# Seconds after the last `fetch` call until the request expires and the newest version is downloaded again.
_FETCH_LIFETIME = 3.0


@dataclass(slots=True)
class _Query:
    """The search for the missing records of one artifact."""

    rounds: int = 0
    retry_at: float = NEVER
    queried: dict[PeerId, None] = field(default_factory=dict)


class _Fetch(NamedTuple):
    """A caller's request for one version, which lapses at `until`."""

    record: Record
    until: float


class OlderVersionLookup:
    """The state machine that lists, looks up and fetches older versions."""

    def __init__(self, context: Context) -> None:
        self._bucket = context.placement.bucket
        self._catalog = context.catalog
        self._membership = context.membership
        self._dialing = context.dialing
        self._outbox = context.unsent
        self._wants = context.wants
        self._versions = context.versions
        self._replica_map = context.replica_map
        self._transfer = context.transfer
        self._older_records = context.older_records
        self._queries: dict[ArtifactKey, _Query] = {}
        self._fetches: dict[ArtifactKey, _Fetch] = {}
        self._due = NEVER

    # --- what is available ------------------------------------------------------------------------

    def available_versions(
        self, key: ArtifactKey, *, across_tombstones: bool = False
    ) -> list[tuple[Record, list[PeerId]]]:
        """Return the known versions that can be downloaded, newest first, each with its living holders.

        The holders may include this peer and `BUCKET`. Versions from before the name was last withdrawn or
        expired are included only with `across_tombstones`: a user may request them, but they must never be
        chosen automatically in place of a newer version.
        """
        newest = self._catalog.get(key)
        last_ended_sequence = 0 if newest is None else self._older_records.last_ended_sequence(newest)
        held_here = self._versions.whole_claimed_versions(key)
        other_holders = self._live_holders(key)
        newest_first = sorted(
            self._older_records.known_records(key).values(), key=lambda record: record.sequence, reverse=True
        )
        versions = []
        for record in newest_first:
            has_ended = record.sequence <= last_ended_sequence
            holders = list(other_holders.get(entry_of(record), ()))
            if record in held_here:
                holders.append(self._membership.me)
            if self._bucket.serves(record) and not has_ended:
                holders.append(BUCKET)
            if holders and (across_tombstones or not has_ended):
                versions.append((record, holders))
        return versions

    def has_enough_later_versions(self, record: Record) -> bool:
        """Return whether the cluster holds N distinct later versions, for the artifact's `versions: N`."""
        key = record.key
        newest = self._catalog.get(key) or record
        entries = [entry for entry, peers in self._live_holders(key).items() if peers]
        entries += map(entry_of, self._versions.whole_claimed_versions(key))
        entries += map(entry_of, self._bucket.records(key))
        later_roots = {root for sequence, root in map(version_of, entries) if sequence > record.sequence}
        return len(later_roots) >= max(1, newest.attrs.versions)

    def _live_holders(self, key: ArtifactKey) -> dict[bytes, list[PeerId]]:
        """Return the other living members that hold each version, by entry."""
        alive = self._membership.alive()
        me = self._membership.me
        holders = {}
        for entry, peers in self._replica_map.versions_of(key.hash).items():
            holders[entry] = [peer for peer in peers if peer != me and peer in alive]
        return holders

    def _missing_records(self, key: ArtifactKey) -> dict[bytes, list[PeerId]]:
        """Return the older versions that living members hold and whose records we lack, newest first."""
        older_sequences = self._older_records.fetchable_sequences(key)[:-1]
        known = self._older_records.known_records(key)
        missing = {}
        for entry, holders in self._live_holders(key).items():
            sequence, _ = version_of(entry)
            if holders and entry not in known and sequence in older_sequences:
                missing[entry] = holders
        newest_first = sorted(missing, reverse=True)  # An artifact's entries sort by sequence.
        return {entry: missing[entry] for entry in newest_first[:MAX_VERSIONS_WANTED]}

    # --- queries ----------------------------------------------------------------------------------

    def request_missing_records(self, key: ArtifactKey, now: float) -> Out:
        """Query peers for the older records that we lack; `OlderVersionKnown` follows for each."""
        out: Out = []
        if self._bucket.is_source_of(key):
            out.append(BucketVersionsNeeded(key))
        if key not in self._queries:
            out += self._start_round(key, _Query(), now)
        return out

    def is_pending(self, key: ArtifactKey, sequence: int | None = None) -> bool:
        """Return whether a running query may still find version `sequence`; with None, any version."""
        if key.hash in self._bucket.describing:
            return True  # We are waiting for the list of the artifact's versions in the bucket.
        if key not in self._queries:
            return False
        if sequence is None:
            return True
        missing_versions = map(version_of, self._missing_records(key))
        return any(missing_sequence == sequence for missing_sequence, _ in missing_versions)

    def _start_round(self, key: ArtifactKey, query: _Query, now: float) -> Out:
        """Start the next round, or end the query if nothing is missing or no peer or round is left."""
        self._queries.pop(key, None)
        if query.rounds >= len(_TIMEOUTS):
            return []
        wanted: dict[PeerId, list[bytes]] = {}  # the entries to request from each peer
        for entry, holders in self._missing_records(key).items():
            for peer in self._peers_to_query(holders, query)[:_FANOUT]:
                wanted.setdefault(peer, []).append(entry)
        if not wanted:
            return []
        query.queried.update(dict.fromkeys(wanted))
        query.retry_at = now + _TIMEOUTS[query.rounds]
        query.rounds += 1
        self._queries[key] = query
        self._due = min(self._due, query.retry_at)
        out: Out = []
        for peer, entries in wanted.items():
            out += self._outbox.say(peer, VersionsWanted(b"".join(entries)))
        return out

    def _peers_to_query(self, holders: list[PeerId], query: _Query) -> list[PeerId]:
        """Return who may know a version's record: its linked holders, its other holders, other neighbours."""
        linked_first = sorted(holders, key=lambda peer: not self._dialing.linked(peer))
        candidates = dict.fromkeys((*linked_first, *self._dialing.peers()))
        unqueried = [peer for peer in candidates if peer not in query.queried]
        if unqueried:
            return unqueried
        # Once all peers were queried, retry only holders: their reply may have been lost with a link,
        # whereas silence from another peer means that it lacks the record.
        return linked_first

    def on_versions_wanted(self, message: VersionsWanted, sender: PeerId) -> Out:
        """Reply with those of the requested records that we know."""
        histories: dict[bytes, dict[bytes, Record]] = {}  # key hash -> that artifact's records, by entry
        packed_records: dict[bytes, bytes] = {}  # by entry, so that a repeated entry gets one record
        for entry in entries_of(message.entries):
            key_hash = key_hash_of(entry)
            if key_hash not in histories:
                newest = self._catalog.with_key_hash(key_hash)
                histories[key_hash] = {} if newest is None else self._older_records.known_records(newest.key)
            record = histories[key_hash].get(entry)
            if record is not None:
                packed_records[entry] = record.packed
        if not packed_records:
            return []
        return [Send(sender, Records(tuple(packed_records.values())), LINK)]

    def awaits(self, record: Record) -> bool:
        """Return whether a record that is older than the catalog's is worth verifying."""
        return record.key in self._queries and bool(self._replica_map.holders(record))

    def on_record_verified(self, record: Record) -> Out:
        """Cache an older record whose signature was verified, and report it, if a query waits for it."""
        if not self.awaits(record) or entry_of(record) in self._older_records.known_records(record.key):
            return []
        self._older_records.add(record)
        if not self._missing_records(record.key):
            del self._queries[record.key]
        return [OlderVersionKnown(record)]

    # --- fetching ---------------------------------------------------------------------------------

    def fetch(self, record: Record, now: float, lease: bool = True) -> Out:
        """Download exactly this version. The caller repeats this until the version is here.

        The request lapses after `_FETCH_LIFETIME`. With `lease`, an older version is kept for ten minutes,
        instead of being dropped on arrival.

        An artifact has one download at a time, and this one displaces that of the newest version. There is
        one exception. A user requests version 3 of `model.pth` while we hold none, and 5 is downloading. If 3
        came first, it would be stored as `model.pth`, and lose that path moments later. So 5 comes first.
        """
        key = record.key
        newest = self._catalog.get(key)
        if lease and (record != newest or self._catalog.is_unlisted(key)):
            self._versions.lease(record, now)
        if newest is None or record in self._versions.whole_claimed_versions(key):
            return []
        if key in self._fetches and self._fetches[key].record != record:
            return []  # another caller's version comes first
        out: Out = []
        visible = self._versions.visible(key)
        would_be_our_newest = visible is None or visible.sequence < record.sequence
        if record != newest and would_be_our_newest:
            out += self._start_newest_first(newest, now)
            if self._is_downloading_later_version(record):
                return out
        return out + self._download_instead(record, now)

    def _start_newest_first(self, newest: Record, now: float) -> Out:
        """Download the newest version if we want it, unless a fetch already has the artifact's download."""
        if newest.key in self._fetches or not self._wants.our_verdict(newest):
            return []
        return self._transfer.want(newest, now)

    def _is_downloading_later_version(self, record: Record) -> bool:
        downloading = self._transfer.under_way(record.key)
        return downloading is not None and downloading.sequence > record.sequence

    def _download_instead(self, record: Record, now: float) -> Out:
        """Give an artifact's one download to this version, for the next `_FETCH_LIFETIME` seconds."""
        key = record.key
        out: Out = []
        wanted = self._transfer.wanted(key)
        if wanted is not None and wanted != record:
            out += self._transfer.unwant(key, now)
        self._fetches[key] = _Fetch(record, now + _FETCH_LIFETIME)
        self._due = min(self._due, now + _FETCH_LIFETIME)
        return out + self._transfer.want(record, now)

    def is_fetching(self, record: Record) -> bool:
        """Return whether a caller waits for exactly this version."""
        fetch = self._fetches.get(record.key)
        return fetch is not None and fetch.record == record

    def on_version_completed(self, record: Record, now: float) -> None:
        """Handle a completed version: if it was fetched, free the artifact's download slot."""
        if self.is_fetching(record):
            self._fetches[record.key] = _Fetch(record, until=now)  # The next `wake` ends it.
            self._due = now

    def offer_rollback(self, record: Record, sources: list[PeerId]) -> Out:
        """Offer our rollback to the peers that hold its content, even if their roles would not take it."""
        out: Out = []
        for peer in sources:
            if peer in self._membership.alive():
                out += self._outbox.say(peer, News((record.packed,)))
                offer = Offer(entry_of(record), PRIORITIES.index("high"), asked=True, rate=0)
                out += self._outbox.say(peer, offer)
        return out

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Retry due queries. After the fetch of an older version, resume downloading the newest."""
        out: Out = []
        for key, query in list(self._queries.items()):
            if now >= query.retry_at:
                out += self._start_round(key, query, now)
        lapsed = [key for key, fetch in self._fetches.items() if now >= fetch.until]
        for key in lapsed:
            del self._fetches[key]
            newest = self._catalog.get(key)
            if newest is not None and self._wants.our_verdict(newest):
                out.append(WantChanged(newest, wanted=True))
        deadlines = [query.retry_at for query in self._queries.values()]
        deadlines += [fetch.until for fetch in self._fetches.values()]
        self._due = min(deadlines, default=NEVER)
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due
