"""The record objects, orders and members in a bucket: everything except content.

Nothing read here is trusted. A record object counts only if its key matches its record and the record's
signature is valid. One that is found invalid, or whose content is found damaged, is skipped from then on,
until a writer replaces it. If an object could not be read, each scan tries it again.
"""

import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import islice, takewhile
from typing import Final

from ringgossip.bucket import layout
from ringgossip.bucket.backend import PAGE, Backend, Listed, Missing, listing, prefetched
from ringgossip.bucket.layout import Description, ObjectFormat, RecordObject, short
from ringgossip.bucket.rules.jobs import UNCOUNTED, Announce, Describe, Described, Head, Names, Scanned
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import partners_of
from ringgossip.content.shards import index_of, save_of, shard_count, shard_names
from ringgossip.errors import OperationFailed, PeerMisbehaved
from ringgossip.kinds import KINDS
from ringgossip.protocol.replicas.holdings.bucket_holder import StoredVersions
from ringgossip.protocol.replicas.holdings.replica_map import entry_of, key_hash_of

_MAX_SMALL: Final = 4096  # bytes of an order or a member object
_MAX_MEMBERS: Final = 32  # Only the most recently written member objects are read.
_MEMBER_LIFETIME: Final = 3 * 86400.0  # Writers renew theirs daily, so a much older one is of a dead node.
_MAX_HISTORY: Final = 32  # older versions of a file that `describe` reads
_NEARBY: Final = 4  # versions read on each side of a save that is older than those
_MAX_SKIPPED: Final = 100_000
_MAX_CACHED: Final = 20_000
_MAX_RETRIED: Final = 20  # unreadable objects per scan
_ORDER_KEY: Final = re.compile(f"{layout.ORDERS}/[0-9a-f]{{32}}")

# Called by a job with the bytes of content that it is about to download, or with 0 as a sign of life. It may
# block, and returns how many of those bytes the job may download now.
Throttle = Callable[[int], int]


def unthrottled(length: int) -> int:
    """The `Throttle` that allows everything."""
    return length


class Damaged(OperationFailed):
    """An object of a version is missing or invalid. `stored` is that version's record object, if any."""

    def __init__(self, reason: str, stored: RecordObject | None = None, unreadable: str = "") -> None:
        """`unreadable` is the key of an object that is absent or archived, and so may come back."""
        super().__init__(reason)
        self.unreadable = unreadable
        self.stored = stored


class Index:
    """Finds, verifies and writes record objects. Thread-safe, with one job at a time per artifact."""

    def __init__(self, backend: Backend, verify: Callable[[Record, bytes], str | None], threads: int) -> None:
        """`verify(record, certificate)` returns why a signature is invalid, or None."""
        self.backend = backend
        self.threads = threads
        self._verify = verify
        self._skipped: dict[str, float] = {}  # key -> its modification time when it was found unusable
        self._unreadable: dict[bytes, str] = {}  # key hash -> the object because of which it was skipped
        # (key hash, sequence) -> the versions with that sequence. A database may have hundreds of kept ones.
        self._kept: dict[tuple[bytes, int], list[Description]] = {}
        self._heads: dict[bytes, RecordObject] = {}  # from the last scan; saves `describe` a listing
        self._stored_until: dict[ArtifactKey, int] = {}  # see `_last_published`; until the next scan
        self._orders: dict[str, float] = {}  # key -> its modification time when it was read
        self._intact_orders: set[str] = set()
        self._members: dict[Listed, tuple[bytes, bytes]] = {}

    # --- the whole bucket -------------------------------------------------------------------------

    def scan(self, throttle: Throttle = unthrottled) -> Scanned:
        """List the bucket. The cost grows with the number of artifacts, not with their histories."""
        retried = list(self._unreadable.copy().items())[:_MAX_RETRIED]
        readable = tuple(key_hash for key_hash, key in retried if self._retry(key_hash, key))
        heads, bases, requests, after = dict[bytes, RecordObject](), dict[bytes, int](), len(retried), ""
        marks = Counter[bytes]()
        while True:
            page = self.backend.list(layout.RECORDS, after)
            marks.update(mark[0] for one in page if (mark := layout.parse_mark(one.key)))
            requests += 1
            throttle(0)
            for stored in filter(None, map(self._usable, page)):
                heads.setdefault(stored.key_hash, stored)
                bases[stored.key_hash] = bases.get(stored.key_hash, 0) + (stored.form is ObjectFormat.FILE)
            if len(page) < PAGE or page[-1].key <= after:
                break
            after, last = page[-1].key, RecordObject.parse(page[-1].key)
            if last is not None and last.key_hash in heads:
                after = f"{layout.records_of(last.key_hash)}/z"
                bases[last.key_hash] = UNCOUNTED
        orders = [one for one in listing(self.backend, layout.ORDERS) if _ORDER_KEY.fullmatch(one.key)]
        members = [one for one in listing(self.backend, layout.MEMBERS) if 0 < one.size <= _MAX_SMALL]
        requests += 2 + len(orders) // PAGE + len(members) // PAGE
        metas = self._read_members(members)
        self._heads = heads
        self._stored_until = {}
        latest = sorted(heads.values(), key=lambda stored: -stored.modified)
        found = tuple(Head(one.entry, bases[one.key_hash], marks[one.key_hash]) for one in latest)
        return Scanned(found, self._read_orders(orders), metas, requests, readable)

    def _retry(self, key_hash: bytes, key: str) -> bool:
        """Stop skipping an artifact's versions if their object can be read again; return whether it can."""
        with suppress(Missing):
            self.backend.get(key, 0, 1)
            self._unreadable.pop(key_hash, None)
            for skipped in self._skipped.copy():
                if skipped.startswith(layout.records_of(key_hash)):
                    self._skipped.pop(skipped, None)
            return True
        self._unreadable[key_hash] = self._unreadable.pop(key_hash, key)  # Its next turn comes last.
        return False

    def names(self, kind: str, throttle: Throttle = unthrottled) -> Names:
        """List the files of a kind. Like a scan, this skips the rest of a long history."""
        keys, after = dict[ArtifactKey, None](), ""
        while True:
            page = self.backend.list(f"{layout.FILES}/{kind}", after)
            throttle(0)
            keys |= dict.fromkeys(filter(None, (layout.artifact_of(one.key) for one in page)))
            if len(page) < PAGE or page[-1].key <= after:
                break
            last = layout.artifact_of(page[-1].key)
            after = max(page[-1].key, "" if last is None else f"{layout.FILES}/{last.text}@:")
        both = ((key.name, key._replace(name=key.name + end).hash) for key in keys for end in ("", "/"))
        return Names(tuple(both))

    def _usable(self, listed: Listed) -> RecordObject | None:
        skipped = self._skipped.get(listed.key) == listed.modified
        return None if skipped else RecordObject.parse(listed.key, listed.modified)

    def _read_small(self, listed: Listed) -> bytes:
        try:
            return bytes(self.backend.get(listed.key, 0, _MAX_SMALL))
        except Missing:
            return b""

    def _read_orders(self, listed: list[Listed]) -> tuple[bytes, ...]:
        new = [one for one in listed if self._orders.get(one.key) != one.modified]
        orders = tuple(prefetched(self._read_small, new, self.threads))
        self._orders = {one.key: one.modified for one in listed}
        self._intact_orders &= self._orders.keys() - {one.key for one in new}
        self._intact_orders |= {one.key for one, order in zip(new, orders) if one.key == _order_key(order)}
        return orders

    def _read_members(self, listed: list[Listed]) -> tuple[tuple[bytes, bytes], ...]:
        newest = sorted(listed, key=lambda one: -one.modified)[:_MAX_MEMBERS]
        newest = [one for one in newest if one.modified > newest[0].modified - _MEMBER_LIFETIME]
        new = [one for one in newest if one not in self._members]
        read = map(layout.unpack_member, prefetched(self._read_small, new, self.threads))
        known = self._members | dict(zip(new, read))
        self._members = {one: known[one] for one in newest}
        return tuple(self._members.values())

    def announce(self, job: Announce, name: str) -> None:
        """Write the orders that the last scan did not find intact, and our metadata unless it is empty."""
        for order in job.orders:
            if (key := _order_key(order)) not in self._intact_orders:
                self.put(key, order)
                self._intact_orders.add(key)
        if job.meta:
            self.put(f"{layout.MEMBERS}/{name}", layout.pack_member(job.meta, job.certificate))

    def put(self, key: str, *data: bytes) -> None:
        """Write an object that is in memory."""
        self.backend.put(key, data, sum(map(len, data)))

    # --- one artifact -----------------------------------------------------------------------------

    def versions(self, key_hash: bytes, up_to: int | None = None) -> Iterator[RecordObject]:
        """Yield an artifact's usable record objects, newest first; with `up_to`, from that sequence on."""
        after = ""
        if up_to is not None:
            after = RecordObject(key_hash, up_to, b"", ObjectFormat.FILE).key.partition("-")[0]
        return filter(None, map(self._usable, listing(self.backend, layout.records_of(key_hash), after)))

    def marked(self, key_hash: bytes) -> list[int]:
        """Return the sequences of an artifact's versions that are marked as kept."""
        folder = layout.records_of(key_hash)
        first = takewhile(lambda one: one.key < f"{folder}/0", listing(self.backend, folder))
        return [mark[1] for one in first if (mark := layout.parse_mark(one.key))]

    def mark(self, key_hash: bytes, sequence: int) -> None:
        """Mark a stored version that later ones do not replace: it is offloaded, or has games of its own."""
        self.put(layout.mark_key(key_hash, sequence))

    def chain(self, entry: bytes) -> list[RecordObject]:
        """Return the record objects that make up a version, from its own down to a base. Raises `Damaged`."""
        chain: list[RecordObject] = []
        needed = short(entry[40:])
        for stored in self.versions(key_hash_of(entry), int.from_bytes(entry[32:40], "big")):
            if not chain and stored.entry[:40] != entry[:40]:
                break
            if short(stored.root) != needed or stored.form is ObjectFormat.WITHDRAWN:
                continue
            if chain and stored.form is ObjectFormat.SAME:
                continue
            chain.append(stored)
            if stored.form is ObjectFormat.FILE:
                return chain
            needed = stored.parent or needed
        self.skip(chain)
        raise Damaged("the record of a version that it builds on is missing" if chain else "it is missing")

    def read(self, stored: RecordObject) -> tuple[Description, int, bytes]:
        """Return a verified description, the manifest's offset, and the part of it that was read with it."""
        try:
            data = bytes(self.backend.get(stored.key, 0, layout.MAX_DESCRIPTION))
            description, start = layout.unpack_description(data)
            record = description.record
            is_withdrawal = stored.form is ObjectFormat.WITHDRAWN
            if entry_of(record) != stored.entry or record.withdrawn != is_withdrawal:
                raise PeerMisbehaved("it holds the record of another version")
            if (problem := self._verify(record, description.certificate)) is not None:
                raise PeerMisbehaved(problem)
        except Missing as error:
            raise Damaged(str(error), stored, stored.key) from None
        except PeerMisbehaved as error:
            raise Damaged(f"{stored.key} is invalid: {error}", stored) from None
        return description, start, data[start:]

    def write(
        self, description: Description, form: ObjectFormat, parent: str = "", *manifest: bytes
    ) -> RecordObject:
        """Write a record object, which completes a version."""
        record = description.record
        stored = RecordObject(
            record.key.hash, record.sequence, record.root, form, parent, 0.0, layout.suffix_of(record)
        )
        if record.attrs.offloaded:
            self.mark(stored.key_hash, stored.sequence)
        self.put(stored.key, description._replace(manifest_bytes=sum(map(len, manifest))).pack(), *manifest)
        self._skipped.pop(stored.key, None)
        self._kept.pop((stored.key_hash, stored.sequence), None)
        self._heads.pop(stored.key_hash, None)
        if form is ObjectFormat.FILE:
            self._unreadable.pop(stored.key_hash, None)
        return stored

    def skip(self, objects: Sequence[RecordObject]) -> None:
        """Ignore these record objects until they are written again."""
        if len(self._skipped) > _MAX_SKIPPED:
            self._skipped.clear()
            self._unreadable.clear()
        for stored in objects:
            self._skipped[stored.key] = stored.modified
            self._kept.pop((stored.key_hash, stored.sequence), None)
            self._heads.pop(stored.key_hash, None)

    def condemn(self, chain: Sequence[RecordObject], damage: Damaged) -> None:
        """Skip the damaged link of a chain, and the newer ones that build on it."""
        self.skip(chain[: chain.index(damage.stored) + 1] if damage.stored in chain else chain[:1])
        if damage.unreadable and chain:
            self._unreadable[chain[0].key_hash] = damage.unreadable

    def describe(self, job: Describe, throttle: Throttle = unthrottled) -> Described:
        """Read the newest valid record of each artifact, and with `history` the older ones that matter."""
        problems: list[str] = []

        def valid(objects: Iterator[RecordObject]) -> Iterator[Description]:
            last = b""
            for stored in objects:
                try:
                    if stored.entry != last:
                        yield self.read(stored)[0]
                        last = stored.entry
                except Damaged as error:
                    self.condemn([stored], error)
                    problems.append(str(error))

        def at(key_hash: bytes, sequence: int) -> list[Description]:
            if not (found := self._kept.get((key_hash, sequence))):
                if len(self._kept) >= _MAX_CACHED:
                    self._kept.clear()
                same = takewhile(lambda one: one.sequence == sequence, self.versions(key_hash, sequence))
                found = self._kept[key_hash, sequence] = list(valid(same))
            return found

        def up_to(key_hash: bytes, sequence: int) -> list[Description]:
            """Return the versions with this sequence; if they are damaged, the newest intact one before."""
            if found := at(key_hash, sequence):
                return found
            older = (at(key_hash, one.sequence) for one in self.versions(key_hash, sequence))
            return next(filter(None, older), [])

        def read(key_hash: bytes) -> list[Description]:
            head = None if job.history else self._heads.pop(key_hash, None)
            if head is not None and (found := list(valid(iter([head])))):
                return found
            objects = self.versions(key_hash)
            versions = valid(objects)
            found = list(islice(versions, 1))
            if not found or not job.history:
                return found
            if found[0].record.withdrawn and not found[0].record.is_undoable_tombstone:
                return found
            if not KINDS[found[0].record.kind].live:
                found += islice(versions, _MAX_HISTORY)
                if len(found) <= _MAX_HISTORY:
                    return found
                oldest = found[-1].record
                needed = {*self.marked(key_hash), *self._near_last_whole_save(oldest, objects)}
                needed |= {found[0].record.attrs.went_back_from} - {0}
                older = (sequence for sequence in sorted(needed, reverse=True) if sequence < oldest.sequence)
                return found + [version for sequence in older for version in at(key_hash, sequence)]
            newest = found[0].record
            # The newest sequence may have a second version too, from another data folder.
            same = takewhile(lambda one: one.sequence == newest.sequence, objects)
            found += valid(one for one in same if one.root != newest.root)
            for sequence in sorted(
                {*found[0].kept, *self.marked(key_hash)} - {newest.sequence}, reverse=True
            ):
                found += up_to(key_hash, sequence)
            return list({one.record: one for one in found}.values())

        artifacts, certificates = [], dict[bytes, None]()
        for key_hash, found in zip(job.key_hashes, prefetched(read, job.key_hashes, self.threads)):
            throttle(0)
            records = tuple(one.record for one in found)
            artifacts.append(StoredVersions(key_hash, records))
            certificates |= {one.certificate: None for one in found}
        return Described(tuple(artifacts), tuple(certificates), tuple(problems))

    def _near_last_whole_save(self, record: Record, older: Iterator[RecordObject]) -> list[int]:
        """Return the `older` sequences from the time when another file of the save stopped being uploaded."""
        times = (self._last_published(record.key._replace(name=name)) for name in _saved_with(record))
        stops = {time for time in times if 0 < time <= record.attrs.published_at}
        objects = list(older) if stops else []
        published_at = cache(self._published_at)
        nearby = []
        for stop in stops:  # The earliest may be that of a frozen shard, which is part of every later save.
            at = bisect_left(objects, -stop, key=lambda stored: -published_at(stored))
            nearby += objects[max(0, at - _NEARBY) : at + _NEARBY]
        return [stored.sequence for stored in nearby]

    def _last_published(self, key: ArtifactKey) -> int:
        """Return when an artifact's newest intact version was published; 0 if there is none."""
        known = self._stored_until
        if key not in known:
            known[key] = next(filter(None, map(self._published_at, self.versions(key.hash))), 0)
        return known[key]

    def _published_at(self, stored: RecordObject) -> int:
        with suppress(Damaged):
            return self.read(stored)[0].record.attrs.published_at
        return 0


def _saved_with(record: Record) -> list[str]:
    """Return the names of the files that a version is useful only together with."""
    index = index_of(record.name)
    if index is None:
        return list(partners_of(record))
    save = save_of(record)
    return [index, *shard_names(index, shard_count(record.name) if save is None else save.shards)]


def _order_key(order: bytes) -> str:
    return f"{layout.ORDERS}/{hash_bytes(order)[:16].hex()}"
