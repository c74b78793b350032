"""Keep `Contents` current, and use the bucket as a meeting point.

A node with keys scans the bucket at startup, often while it is alone, and otherwise every ten minutes; a scan
that costs more requests is repeated less often. It reports what it learns first-hand to the linked members
that have keys or have asked. Reports are never forwarded, so none can circulate; a missed one costs at most a
listing. A node without keys copies the table of one member that has them.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from ringgossip._base.backoff import Backoff
from ringgossip._base.bounded import put_newest
from ringgossip.bucket.rules.access import Access
from ringgossip.bucket.rules.contents import Contents
from ringgossip.bucket.rules.first_read import BATCH, FirstRead
from ringgossip.bucket.rules.jobs import Announce, Describe, Described, Failed, Head, Scan, Scanned
from ringgossip.content.record import Record, record_signed_bytes, signer_problem, unpack_record
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, NEVER, BucketChanged, BucketRead, Out, Send
from ringgossip.protocol.replicas.holdings.bucket_holder import StoredVersions
from ringgossip.protocol.replicas.holdings.replica_map import (
    ENTRIES_PER_MESSAGE,
    LIST_PAUSE,
    entries_of,
    entry_of,
    key_hash_of,
    version_of,
)
from ringgossip.wire.messages import (
    MAX_BUCKET_VERSIONS,
    BucketList,
    BucketListWanted,
    BucketNews,
    BucketVersions,
    BucketVersionsWanted,
)

SCAN_INTERVAL: Final = 600.0
_SCAN_REQUESTS: Final = 5  # A scan of up to this many requests keeps that interval: 30 requests an hour.
_FIRST_RESCAN: Final = 3.0  # for a node that is alone; doubles up to `SCAN_INTERVAL`
_ANNOUNCE_INTERVAL: Final = 86400.0  # keeps our member object among the most recently written
_LIST_RETRY: Final = 20.0
_DESCRIBE_TIMEOUT: Final = 30.0
_MAX_DESCRIBING: Final = 256
_MAX_DAMAGED: Final = 1000
_MAX_ENTRIES: Final = 2_000_000


def _is_older(entry: bytes, other: bytes) -> bool:
    """Return whether an entry has a lower sequence than another; an empty one has the lowest."""
    return version_of(entry)[0] < version_of(other)[0]


class Discovery:
    """The state machine for scans, announcements, and the exchange of what the bucket has."""

    def __init__(
        self,
        context: Context,
        *,
        writes: bool,
        contents: Contents,
        access: Access,
        first_read: FirstRead,
        orders: Callable[[], Iterable[bytes]],
    ) -> None:
        """`orders` returns the authority's orders that a writer stores."""
        self._writes = writes
        self._signer = context.signer
        self._catalog = context.catalog
        self._membership = context.membership
        self._dialing = context.dialing
        self._unsent = context.unsent
        self._contents = contents
        self._holders = contents.key_holders
        self._access = access
        self._orders = orders
        self._rng = context.rng
        self.first_read = first_read
        self.marker = ""  # the id of the bucket, from the last scan
        self._scan_at = self._announce_at = self._list_at = NEVER
        self._scan_began = self._scanned_at = -NEVER
        self._alone = Backoff(_FIRST_RESCAN, SCAN_INTERVAL)
        self._announced: tuple[Address, ...] = ()
        self._announced_at = -NEVER
        self._histories: dict[bytes, None] = {}  # key hashes whose older versions we must read
        self._marks: dict[bytes, int] = {}  # key hash -> its number of kept versions in the last scan
        self._foreign: set[bytes] = set()  # entries of kinds that we do not know
        self._reported_at: dict[bytes, float] = {}  # key hash -> time of the last first-hand news
        self.damaged: dict[bytes, bytes] = {}  # key hash -> a stored entry that cannot be fetched
        self._watchers: dict[PeerId, float] = {}  # members that asked us -> when we last sent them our table
        self._askers: dict[bytes, dict[PeerId, None]] = {}  # key hash -> members that await its versions
        self._gateway: PeerId | None = None  # the member whose table we copy
        self._arriving: list[bytes] = []

    @property
    def has_keys(self) -> bool:
        """Whether the bucket has ever answered this node."""
        return self._access.reading.has_worked

    def start(self, now: float) -> None:
        """Schedule the first scan; only for a node that has a bucket configured."""
        self._scan_at = now
        self.first_read.progressed(now)

    # --- scanning ---------------------------------------------------------------------------------

    def scanned(self, result: Scanned | Failed, now: float) -> Out:
        """Handle a scan: take the entries that the catalog vouches for, and read the other records."""
        if isinstance(result, Failed):
            return []
        self._scanned_at = now
        self._schedule_scan(result, now)
        self.marker = result.marker
        for key_hash in result.readable:
            self.damaged.pop(key_hash, None)
            self._contents.forget_description(key_hash)
            self._access.fixed(key_hash)
        marks = {head.key_hash: head.kept for head in result.heads if head.kept}
        outdated = [key_hash for key_hash, count in marks.items() if count != self._marks.get(key_hash)]
        self._marks = marks
        self._foreign &= {head.entry for head in result.heads}
        entries, unread = self._sort_heads(result.heads)
        self.orders_changed(now)
        return [
            BucketRead(result.orders, (), result.members),
            *self._replace(entries, self._scan_began, report=True),
            *self._outdated([*outdated, *result.readable]),
            *self.first_read.scanned(unread, now),
        ]

    def _schedule_scan(self, last: Scanned, now: float) -> None:
        delay = self._alone.failed() if len(self._membership.alive()) <= 1 else SCAN_INTERVAL
        if last.is_own_marker and not self.marker:
            delay = _FIRST_RESCAN  # Another node may have created one at the same time.
        cost = max(1.0, last.requests / _SCAN_REQUESTS)
        jitter = 1 + self._rng.random() / 10
        self._scan_at = now + delay * cost * jitter

    def _sort_heads(self, heads: Iterable[Head]) -> tuple[list[bytes], list[bytes]]:
        """Return the entries that count as stored, and the key hashes whose records must be read first."""
        entries = []
        unread = []
        for head in heads:
            is_new = self._is_new(head.entry)
            if is_new and head.entry not in self._foreign:
                unread.append(head.key_hash)
            if is_new or self.damaged.get(head.key_hash) == head.entry:
                entries.append(self._contents.newest.get(head.key_hash, b""))
            else:
                entries.append(head.entry)
        return entries, unread

    def found_foreign(self) -> Out:
        """Count nothing as stored any longer, unless another member still sees the right bucket."""
        if any(peer != self._membership.me for peer in self._holders.readers()):
            return []
        return self._replace((), NEVER, report=True)

    def _is_new(self, entry: bytes) -> bool:
        """Return whether a stored version may replace the catalog's. This reads no archived record."""
        sequence, root = version_of(entry)
        if (archived := self._catalog.archive.find(key_hash_of(entry))) is not None:
            is_same = archived.sequence == sequence and root.startswith(archived.short_root)
            return archived.sequence <= sequence and not is_same
        known = self._catalog.in_memory(key_hash_of(entry))
        return known is None or (known.sequence <= sequence and entry_of(known) != entry)

    def _outdated(self, key_hashes: list[bytes]) -> Out:
        """Handle databases that have more kept versions than we know."""
        for key_hash in key_hashes:
            self._contents.outdate(key_hash)
        return [BucketChanged(key_hash, b"") for key_hash in key_hashes]

    def _replace(self, entries: Iterable[bytes], since: float, *, report: bool) -> Out:
        """Replace the table, except for artifacts with news after `since`."""
        self._reported_at = {key: at for key, at in self._reported_at.items() if at >= since}
        table = dict.fromkeys(self._contents.newest, b"") | {
            key_hash_of(entry): entry for entry in entries if entry
        }
        unreported = {key: entry for key, entry in table.items() if key not in self._reported_at}
        return self._change(unreported, report=report)

    def _change(self, table: dict[bytes, bytes], *, report: bool) -> Out:
        """Set the newest entries of some artifacts; with `report`, notify the members that watch us."""
        out: Out = []
        stored = []
        removed = []
        for key_hash, entry in table.items():
            before = self._contents.put(key_hash, entry)
            if before == entry:
                continue
            out.append(BucketChanged(key_hash, before, is_new=True))
            if entry:
                stored.append(entry)
            if _is_older(entry, before):
                removed.append(before)
        if not report:
            return out
        for at in range(0, max(len(stored), len(removed)), ENTRIES_PER_MESSAGE):
            out += self._report(
                BucketNews(
                    b"".join(stored[at : at + ENTRIES_PER_MESSAGE]),
                    b"".join(removed[at : at + ENTRIES_PER_MESSAGE]),
                )
            )
        return out

    def _report(self, news: BucketNews) -> Out:
        peers = [
            peer for peer in self._dialing.peers() if peer in self._watchers or peer in self._holders.ours
        ]
        return [Send(peer, news, LINK) for peer in peers]

    def member_down(self, now: float) -> None:
        """Scan soon if the last other member has gone."""
        if self.has_keys and len(self._membership.alive()) <= 1:
            self._alone.reset()
            self._scan_at = min(self._scan_at, max(now, self._scanned_at + SCAN_INTERVAL / 10))

    def orders_changed(self, now: float) -> None:
        """Schedule the upload of any order that the bucket lacks."""
        if self._writes and self.has_keys:
            self._announce_at = now

    def _announce(self, now: float) -> Out:
        member = self._membership.member(self._membership.me)
        addresses = () if member is None else member.facts.addresses
        is_due = addresses != self._announced or now >= self._announced_at + _ANNOUNCE_INTERVAL
        meta = self._membership.own_meta if is_due or not self._access.writing.works else b""
        if meta:
            self._announced = addresses
            self._announced_at = now
        return self._access.run(Announce(meta, self._signer.certificate.der, tuple(self._orders())), now)

    # --- records ----------------------------------------------------------------------------------

    def describe(self, key_hash: bytes, now: float) -> Out:
        """Find the records of an artifact's stored versions; `BucketChanged` follows, also on a timeout."""
        contents = self._contents
        is_known = key_hash not in contents.newest or contents.described(key_hash) is not None
        if is_known or key_hash in contents.describing or len(contents.describing) >= _MAX_DESCRIBING:
            return []
        if self._access.reading.works:
            self._queue_history(key_hash, now)
            return self._read_histories(now)
        readers = [peer for peer in self._holders.readers() if peer != self._membership.me]
        if not readers:
            return []
        contents.describing[key_hash] = now + _DESCRIBE_TIMEOUT
        return self._unsent.say(self._gateway or readers[0], BucketVersionsWanted(key_hash))

    def _queue_history(self, key_hash: bytes, now: float) -> None:
        self._contents.describing[key_hash] = now + _DESCRIBE_TIMEOUT
        self._histories[key_hash] = None

    def _read_histories(self, now: float) -> Out:
        """Start the next `Describe` of older versions, if none is running."""
        access = self._access
        if not (self._histories and access.reading.works):
            return []
        if access.count(lambda job: isinstance(job, Describe) and job.history):
            return []
        return access.run(Describe(tuple(islice(self._histories, BATCH)), history=True), now)

    def described(self, job: Describe, result: Described | Failed, now: float) -> Out:
        """Handle the records that a job read."""
        if isinstance(result, Failed) and not self._access.reading.works:
            return []  # They are read when the bucket is back.
        if job.history:
            for key_hash in job.key_hashes:
                self._histories.pop(key_hash, None)
        progressed = self.first_read.read(job.key_hashes, now)
        if isinstance(result, Failed):
            return self._access.fault(b"", f"its records cannot be read: {result.reason}", now) + progressed
        newest = [versions.records[0] for versions in result.artifacts if versions.records]
        self._foreign |= {entry_of(record) for record in newest if record.kind not in self._catalog.kinds}
        out: Out = [BucketRead(result.certificates, tuple(newest), ())]
        if result.problems:
            first, *others = result.problems
            more = f" (and {len(others)} more)" if others else ""
            out += self._access.fault(b"", f"{first}{more}; it is ignored", now)
        out += self._change(self._newest_entries(result.artifacts), report=True)
        if job.history:
            for versions in result.artifacts:
                out += self._learn(versions)
        return out + progressed

    def _newest_entries(self, artifacts: Iterable[StoredVersions]) -> dict[bytes, bytes]:
        """Return the changes of the table that follow from these records."""
        table = {}
        for versions in artifacts:
            key_hash = versions.key_hash
            usable = (entry for entry in map(entry_of, versions.records) if entry not in self._foreign)
            newest = next(usable, b"")
            if self.damaged.get(key_hash) == newest:
                continue
            if key_hash in self._reported_at and self._is_superseded(key_hash, newest):
                continue  # A later version was uploaded while the job ran.
            table[key_hash] = newest
        return table

    def _is_superseded(self, key_hash: bytes, entry: bytes) -> bool:
        return _is_older(entry, self._contents.newest.get(key_hash, b""))

    def _learn(self, versions: StoredVersions) -> Out:
        key_hash = versions.key_hash
        self._contents.describing.pop(key_hash, None)
        self._contents.describe(versions)
        out: Out = [BucketChanged(key_hash, b"")]
        for peer in self._askers.pop(key_hash, ()):
            out += self._send_versions(peer, versions)
        return out

    def _send_versions(self, peer: PeerId, versions: StoredVersions) -> Out:
        packed = tuple(record.packed for record in versions.records)
        out: Out = []
        for at in range(0, len(packed) or 1, MAX_BUCKET_VERSIONS):
            part = packed[at : at + MAX_BUCKET_VERSIONS]
            out += self._unsent.say(peer, BucketVersions(versions.key_hash, part))
        return out

    # --- first-hand news --------------------------------------------------------------------------

    def uploaded(self, record: Record, now: float) -> Out:
        """Handle a version that we have stored."""
        return self._stored([entry_of(record)], now) + self._report(BucketNews(entry_of(record), b""))

    def uploaded_earlier(self, record: Record) -> Out:
        """Handle a kept version that we have stored, or marked, after a later one."""
        self._contents.outdate(record.key.hash)
        self._contents.add_kept([record])
        is_older = record.sequence < self._contents.sequence(record.key)  # Else it would pass for the newest.
        news = self._report(BucketNews(entry_of(record), b"")) if is_older else []
        return [BucketChanged(record.key.hash, b""), *news]

    def _stored(self, entries: Iterable[bytes], now: float) -> Out:
        table = {}
        for entry in entries:
            key_hash = key_hash_of(entry)
            if not _is_older(entry, self.damaged.get(key_hash, b"")):
                self.damaged.pop(key_hash, None)
                self._access.fixed(key_hash)
            if not self._is_superseded(key_hash, entry):
                table[key_hash] = entry
                self._reported_at[key_hash] = now
        return self._change(table if len(self._contents.newest) < _MAX_ENTRIES else {}, report=False)

    def found_damaged(self, record: Record, reason: str, now: float) -> Out:
        """Handle a stored version that cannot be fetched: report it, and look for an older one."""
        key_hash = record.key.hash
        entry = entry_of(record)
        out = self._access.fault(key_hash, f"{record.key.text}@{record.sequence} is damaged: {reason}", now)
        out += self._damaged([entry]) + self._report(BucketNews(b"", b"", entry))
        self._queue_history(key_hash, now)
        return out

    def _damaged(self, entries: list[bytes]) -> Out:
        for entry in entries:
            key_hash = key_hash_of(entry)
            self._contents.forget_description(key_hash)
            if self._contents.newest.get(key_hash) == entry:
                put_newest(self.damaged, key_hash, max(entry, self.damaged.get(key_hash, b"")), _MAX_DAMAGED)
        return self._removed(entries)

    def _removed(self, entries: Iterable[bytes]) -> Out:
        newest = self._contents.newest
        gone = [key_hash_of(entry) for entry in entries if newest.get(key_hash_of(entry)) == entry]
        return self._change(dict.fromkeys(gone, b""), report=False)

    # --- other members ----------------------------------------------------------------------------

    def watch(self, peer: PeerId) -> None:
        """Report changes to a member from now on; it has shown that it knows the messages."""
        self._watchers.setdefault(peer, -NEVER)

    def member_changed(self, peer: PeerId) -> None:
        """Forget a member that has gone or restarted."""
        self._watchers.pop(peer, None)

    def holders_changed(self, peer: PeerId, now: float) -> Out:
        """Handle a change in a member's access, or a new link to a member with keys."""
        if not self.has_keys and (peer == self._gateway or self._gateway not in self._holders.readers()):
            self._list_at = now
        if self.has_keys and self.damaged and peer in self._holders.ours and self._dialing.linked(peer):
            return [Send(peer, BucketNews(b"", b"", b"".join(self.damaged.values())), LINK)]
        return []

    def _request_list(self, now: float) -> Out:
        readers = [] if self.has_keys else self._holders.readers()
        linked = [peer for peer in readers if self._dialing.linked(peer)] or readers
        if not readers:
            self._gateway = None
            self._list_at = NEVER
            return []
        if self._gateway not in linked or not self._dialing.linked(self._gateway):
            self._gateway = linked[int(self._rng.random() * len(linked))]
        self._list_at = now + _LIST_RETRY
        self._arriving = []
        return self._unsent.say(self._gateway, BucketListWanted(self._contents.digest.to_bytes(16, "big")))

    def list_wanted(self, message: BucketListWanted, sender: PeerId, now: float) -> Out:
        """Send our table, unless the member has the same."""
        self.watch(sender)
        if int.from_bytes(message.digest, "big") == self._contents.digest:
            return [Send(sender, BucketList(b"", first=False, last=True), LINK)]
        if now < self._watchers[sender] + LIST_PAUSE:
            return []
        self._watchers[sender] = now
        entries = list(self._contents.newest.values())
        out: Out = []
        for start in range(0, len(entries) or 1, ENTRIES_PER_MESSAGE):
            stop = start + ENTRIES_PER_MESSAGE
            page = BucketList(b"".join(entries[start:stop]), first=start == 0, last=stop >= len(entries))
            out.append(Send(sender, page, LINK))
        return out

    def list_received(self, message: BucketList, sender: PeerId, now: float) -> Out:
        """Collect the parts of our gateway's table. A last part without a first means that ours is equal."""
        if sender != self._gateway or self.has_keys:
            return []
        if message.first:
            self._arriving = [b""]
        if self._arriving and len(self._arriving) < _MAX_ENTRIES:
            self._arriving += entries_of(message.entries)
        if not message.last:
            return []
        entries = self._arriving
        self._arriving = []
        self._list_at = now + SCAN_INTERVAL
        # Another uploader's news may not have reached the gateway before its next scan.
        return self._replace(entries, now - 2 * SCAN_INTERVAL, report=False) if entries else []

    def news_received(self, news: BucketNews, sender: PeerId, now: float) -> Out:
        """Apply a report from a member with keys."""

        def believed(packed: bytes) -> list[bytes]:
            return [entry for entry in entries_of(packed) if self._believes(sender, key_hash_of(entry))]

        out = self._damaged(believed(news.damaged)) + self._removed(believed(news.removed))
        stored = believed(news.stored)
        older = [key_hash_of(entry) for entry in stored if self._is_superseded(key_hash_of(entry), entry)]
        return out + self._outdated(older) + self._stored(stored, now)

    def _believes(self, sender: PeerId, key_hash: bytes) -> bool:
        """Return whether a member may report on an artifact; a token node only for the kinds it handles."""
        known = self._catalog.with_key_hash(key_hash)
        return self._holders.is_believed(sender, "" if known is None else known.kind)

    def versions_wanted(self, message: BucketVersionsWanted, sender: PeerId, now: float) -> Out:
        """Answer a member that has no keys with the records of an artifact's stored versions."""
        self.watch(sender)
        key_hash = message.key_hash
        out = self.describe(key_hash, now) if self._access.reading.works else []
        if key_hash in self._contents.describing:
            self._askers.setdefault(key_hash, {})[sender] = None
            return out
        return out + self._send_versions(
            sender, self._contents.described(key_hash) or StoredVersions(key_hash, ())
        )

    def versions_received(self, message: BucketVersions, sender: PeerId) -> Out:
        """Handle the answer to `BucketVersionsWanted`. Raises `PeerMisbehaved` for a malformed record."""
        key_hash = message.key_hash
        contents = self._contents
        is_first = key_hash in contents.describing
        if not (is_first or contents.kept_up_to(key_hash)) or not self._believes(sender, key_hash):
            return []
        named = (record for record in map(unpack_record, message.records) if record.key.hash == key_hash)
        records = tuple(filter(self._is_signed, named))
        if is_first:
            return self._learn(StoredVersions(key_hash, records))
        # The rest of a long answer. A repeated answer starts with the newest version, which is not kept.
        if sender != self._gateway or not records or records[0].sequence >= contents.sequence(records[0].key):
            return []
        contents.add_kept(records)
        return [BucketChanged(key_hash, b"")]

    def _is_signed(self, record: Record) -> bool:
        certificate = self._catalog.certificate(record.signer)
        cluster = self._catalog.cluster
        if certificate is None or signer_problem(record, cluster, certificate) is not None:
            return False
        return self._signer.verify(certificate, record.signature, record_signed_bytes(cluster, record.body))

    # --- time -------------------------------------------------------------------------------------

    def advance(self, now: float) -> Out:
        """Start whatever is due."""
        out: Out = []
        if now >= self._next_scan():
            self._scan_began = now
            self._scan_at = NEVER
            out += self._access.run(Scan(), now)
        if now >= self._next_announcement():
            self._announce_at = NEVER
            out += self._announce(now)
        if now >= self._list_at:
            out += self._request_list(now)
        for key_hash in [key for key, until in self._contents.describing.items() if now >= until]:
            del self._contents.describing[key_hash]
            self._askers.pop(key_hash, None)
            out.append(BucketChanged(key_hash, b""))
        return out + self._read_histories(now) + self.first_read.advance(now)

    def _next_scan(self) -> float:
        reading = self._access.reading
        due = reading.retry_at if reading.problem else self._scan_at
        return NEVER if due == NEVER or self._access.count(lambda job: isinstance(job, Scan)) else due

    def _next_announcement(self) -> float:
        writing = self._access.writing
        due = writing.retry_at if writing.problem else self._announce_at
        if due == NEVER or not self._access.reading.works:
            return NEVER
        return NEVER if self._access.count(lambda job: isinstance(job, Announce)) else due

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        due = min(self._next_scan(), self._next_announcement(), self._list_at, self.first_read.next_wakeup())
        return min(due, min(self._contents.describing.values(), default=NEVER))
