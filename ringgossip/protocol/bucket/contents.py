"""What this peer believes the bucket to have: each artifact's newest version, and older ones on request.

A passive table, which placement, history and survivors query. `discovery.py` fills it. In a cluster without a
bucket it is empty.
"""

from typing import Final

from ringgossip._base.text import BUCKET_NAME as BUCKET_NAME
from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.protocol.bucket.jobs import StoredVersions
from ringgossip.protocol.bucket.key_holders import KeyHolders
from ringgossip.protocol.replicas.replica_map import entry_of, fingerprint, version_of

BUCKET: Final = PeerId(bytes(16))  # the bucket in a list of holders

_MAX_DESCRIBED: Final = 1024


class Contents:
    """The entries of the stored versions, by key hash."""

    def __init__(self, catalog: Catalog, key_holders: KeyHolders) -> None:
        self._catalog = catalog
        self.key_holders = key_holders
        self.newest: dict[bytes, bytes] = {}
        self.digest = 0  # the XOR of the entries' fingerprints
        self._described: dict[bytes, StoredVersions] = {}  # valid until the newest version changes
        self.describing: dict[bytes, float] = {}  # key hash -> when we stop waiting for its description
        self.audited: set[bytes] = set()  # entries whose objects were found during the latest drain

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
        return before

    def describe(self, versions: StoredVersions) -> None:
        """Remember the verified records of an artifact's stored versions."""
        self._described[versions.key_hash] = versions
        if len(self._described) > _MAX_DESCRIBED:
            del self._described[next(iter(self._described))]

    def forget_description(self, key_hash: bytes) -> None:
        """Forget the older versions of an artifact, because one of them is gone."""
        self._described.pop(key_hash, None)

    def described(self, key_hash: bytes) -> StoredVersions | None:
        """Return the stored versions of an artifact, if their records have been read."""
        return self._described.get(key_hash)

    def sequence(self, key: ArtifactKey) -> int:
        """Return the sequence of the newest stored version or withdrawal; 0 if there is none."""
        return version_of(self.newest.get(key.hash, b""))[0]

    def has(self, record: Record) -> bool:
        """Return whether the bucket has this version or a later one, so that it counts as a copy."""
        entry = self.newest.get(record.key.hash) if self.newest else None
        if entry is None or entry == entry_of(record):
            return entry is not None
        newest, sequence = self._catalog.get(record.key), version_of(entry)[0]
        return newest is not None and record.sequence < sequence <= newest.sequence - newest.withdrawn

    def is_confirmed(self, record: Record) -> bool:
        """Like `has`, for a drain: a live member can read the bucket, and if we can, an audit has passed."""
        if not self.has(record) or not self.key_holders.can_read(record.kind):
            return False
        return not self.key_holders.reads_here(record.kind) or self.newest[record.key.hash] in self.audited

    def has_exactly(self, record: Record) -> bool:
        """Return whether the bucket has this very version."""
        if not self.newest or (entry := self.newest.get(record.key.hash)) is None:
            return False
        return entry == entry_of(record) or record in self.records(record.key)

    def records(self, key: ArtifactKey) -> tuple[Record, ...]:
        """Return the known records of an artifact's stored versions."""
        described = self._described.get(key.hash)
        return () if described is None else described.records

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
