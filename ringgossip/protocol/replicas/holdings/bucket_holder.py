"""The bucket as one more holder: what placement, history and repair may ask. `bucket/rules/` answers it."""

from typing import Final, Protocol

from ringgossip._base.frozen import frozen
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.protocol.replicas.holdings.required_copies import Holder

BUCKET: Final = PeerId(bytes(16))  # the bucket in a list of holders


@frozen
class StoredVersions:
    """Records of one artifact with valid signatures, newest first; none if the bucket has no valid one."""

    key_hash: bytes
    records: tuple[Record, ...]  # Of a database, the older ones are those that may have games of their own.


class BucketMembers(Protocol):
    """The live members that have keys to the bucket."""

    @property
    def ours(self) -> object: ...
    def ranked(self, record: Record, *, writes: bool) -> list[PeerId]: ...


class BucketHolder(Protocol):
    """What this peer believes the bucket to have. In a cluster without one, it is empty."""

    newest: dict[bytes, bytes]  # each artifact's newest entry, by key hash
    describing: dict[bytes, float]
    is_probed: bool

    @property
    def key_holders(self) -> BucketMembers: ...
    def evidence(self, record: Record, *, is_exact: bool) -> Holder: ...
    def records(self, key: ArtifactKey) -> tuple[Record, ...]: ...
    def has_exactly(self, record: Record) -> bool: ...
    def described(self, key_hash: bytes) -> StoredVersions | None: ...
    def sequence(self, key: ArtifactKey) -> int: ...
    def serves(self, record: Record) -> bool: ...
    def has(self, record: Record) -> bool: ...
    def is_source_of(self, key: ArtifactKey) -> bool: ...
    def takes(self, kind: str) -> bool: ...
    def takes_offload(self, kind: str) -> bool: ...
