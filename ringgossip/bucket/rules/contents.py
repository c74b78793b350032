"""What this peer believes the bucket to have: each artifact's newest version, and older ones on request.

A passive table, which placement, history and repair query. `bucket/rules/discovery.py` fills it. In a
cluster without a bucket it is empty.
"""

from collections.abc import Iterable
from typing import Final, cast

from ringgossip.bucket.rules.key_holders import KeyHolders
from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.interfaces.bucket import WantingOf
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.replicas.holdings.bucket_holder import StoredVersions
from ringgossip.protocol.replicas.holdings.replica_map import entry_of, fingerprint, version_of
from ringgossip.protocol.replicas.holdings.required_copies import Holder
from ringgossip.protocol.timers import Deadlines

_MAX_DESCRIBED: Final = 1024


class Contents:
    """The entries of the stored versions, by key hash."""

    def __init__(self, catalog: Catalog, membership: Membership, wanting_of: WantingOf) -> None:
        self._catalog = catalog
        self.key_holders = KeyHolders(membership, wanting_of)
        self.fetching: dict[ArtifactKey, Record] = {}  # the downloads that come from the bucket
        self.fetch_checks = Deadlines()  # by key hash: when to decide whether another one does
        self.newest: dict[bytes, bytes] = {}
        self.digest = 0  # the XOR of the entries' fingerprints
        self._described: dict[bytes, StoredVersions] = {}  # valid until the newest version changes
        # Of databases: the older versions that are kept for their games, and the newest version at the time
        # when they were read. Unlike a description, these outlast the next upload.
        self._kept: dict[bytes, dict[Record, None]] = {}
        self._kept_up_to: dict[bytes, Record] = {}
        self.describing: dict[bytes, float] = {}  # key hash -> when we stop waiting for its description
        self.audited: set[bytes] = set()  # entries whose objects were found during the latest drain
        self.is_probed = False  # A drain is checking whether our failing or untried access works.

    def put(self, key_hash: bytes, entry: bytes) -> bytes:
        """Set an artifact's newest entry, or remove it if `entry` is empty; return the previous one."""
        before = self.newest.get(key_hash, b"")
        if before != entry:
            self._described.pop(key_hash, None)
            self.digest ^= (fingerprint(before) if before else 0) ^ (fingerprint(entry) if entry else 0)
            if entry:
                self.newest[key_hash] = entry
            else:
                del self.newest[key_hash]
                self.forget_description(key_hash)
        return before

    def describe(self, versions: StoredVersions) -> None:
        """Remember the verified records of an artifact's stored versions."""
        key_hash, records = versions.key_hash, versions.records
        self._described[key_hash] = versions
        if records and KINDS[records[0].kind].live:
            has_conflict = any(one.sequence == records[0].sequence for one in records[1:])
            self._kept[key_hash] = dict.fromkeys(records if has_conflict else records[1:])
            self._kept_up_to[key_hash] = records[0]
        elif records:
            self._kept.pop(key_hash, None)  # The description of a file has all its versions.
        if len(self._described) > _MAX_DESCRIBED:
            del self._described[next(iter(self._described))]

    def forget_description(self, key_hash: bytes) -> None:
        """Forget the older versions of an artifact, because one of them is gone."""
        self.outdate(key_hash)
        self._kept.pop(key_hash, None)

    def outdate(self, key_hash: bytes) -> None:
        """Have the older versions of an artifact read again, because there may be more."""
        self._described.pop(key_hash, None)
        self._kept_up_to.pop(key_hash, None)

    def add_kept(self, records: Iterable[Record]) -> None:
        """Remember that the bucket has these older versions of databases."""
        for record in records:
            self._kept.setdefault(record.key.hash, {})[record] = None

    def kept(self, key_hash: bytes) -> list[Record]:
        """Return the known older versions of a database that may have games which the newest one lacks."""
        return list(self._kept.get(key_hash, ()))

    def kept_up_to(self, key_hash: bytes) -> Record | None:
        """Return the version that was the newest when `kept` was read; None if it is unread or outdated."""
        return self._kept_up_to.get(key_hash)

    def described(self, key_hash: bytes) -> StoredVersions | None:
        """Return the stored versions of an artifact, if their records have been read."""
        return self._described.get(key_hash)

    def sequence(self, key: ArtifactKey) -> int:
        """Return the sequence of the newest stored version or withdrawal; 0 if there is none."""
        return version_of(self.newest.get(key.hash, b""))[0]

    def has(self, record: Record) -> bool:
        """Return whether the bucket has this version or a later one."""
        entry = self.newest.get(record.key.hash) if self.newest else None
        if entry is None or entry == entry_of(record):
            return entry is not None
        newest, sequence = self._catalog.get(record.key), version_of(entry)[0]
        return newest is not None and record.sequence < sequence <= newest.sequence - newest.withdrawn

    def has_exactly(self, record: Record) -> bool:
        """Return whether the bucket has this very version."""
        if not self.newest or (entry := self.newest.get(record.key.hash)) is None:
            return False
        if entry == entry_of(record) or record in self._kept.get(record.key.hash, ()):
            return True
        described = self._described.get(record.key.hash)
        return described is not None and record in described.records

    def evidence(self, record: Record, *, is_exact: bool) -> Holder:
        """Return how sure the bucket's copy of a version is; `NONE` if there is none.

        Unless `is_exact`, a later version stands in for it. `replicas/holdings/required_copies.py` says what
        suffices.
        """
        if not (self.has_exactly(record) if is_exact else self.has(record)):
            return Holder.NONE
        if not self.key_holders.can_read(record.kind):
            return Holder.BUCKET_LISTED
        entry = entry_of(record) if is_exact else self.newest[record.key.hash]
        if self.key_holders.reads_here(record.kind) and entry not in self.audited:
            return Holder.BUCKET_READABLE
        return Holder.BUCKET_TRUSTED if self.key_holders.is_trusted(record.kind) else Holder.BUCKET_AUDITED

    def records(self, key: ArtifactKey) -> tuple[Record, ...]:
        """Return the known records of an artifact's stored versions."""
        described = self._described.get(key.hash)
        return tuple(dict.fromkeys((*(() if described is None else described.records), *self.kept(key.hash))))

    def is_source_of(self, key: ArtifactKey) -> bool:
        """Return whether the bucket has any version of an artifact, and a live member can fetch it."""
        return bool(self.newest) and key.hash in self.newest and self.key_holders.can_read(key.kind)

    def serves(self, record: Record) -> bool:
        """Return whether a live member can fetch this very version from the bucket."""
        return self.has_exactly(record) and self.key_holders.can_read(record.kind)

    def takes_offload(self, kind: str) -> bool:
        """Return whether this kind is uploaded, and can be read back by this node or an enrolled one."""
        return self.takes(kind) and self.key_holders.is_trusted(kind)

    def takes(self, kind: str) -> bool:
        """Return whether a live member uploads this kind."""
        return self.key_holders.can_write(kind)

    def is_fetching(self, record: Record) -> bool:
        """Return whether the download of this version comes from the bucket."""
        return bool(self.fetching) and self.fetching.get(record.key) == record

    def check(self, key: ArtifactKey, now: float) -> None:
        """Check an artifact soon, if the bucket has it: its download waits, or has ended."""
        if self.newest and (key.hash in self.newest or key in self.fetching):
            self.fetch_checks.set(("", key.hash), now)


def contents_of(context: Context) -> Contents:
    """Return a peer's table, of which its core knows only a part."""
    return cast("Contents", context.placement.bucket)
