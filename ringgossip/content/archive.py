"""The archive: ended records that stay on disk, each with a summary of 80 bytes in memory.

A summary answers what is asked about most ended records: whether a key or a name is taken, and with which
sequence and stamp. The record itself is read only when a caller asks for that artifact. The catalog decides
what enters the archive, and keeps the digests, which cover archived records like all others.
"""

import struct
from array import array
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from typing import Final, NamedTuple, Protocol

from ringgossip._base.bounded import put_newest
from ringgossip.content.chunks import HASH_BYTES, hash_bytes
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PEER_ID_BYTES, PeerId

# A stored summary is `_NUMBERS` and then its `Group`: signer, reason, may_hide, and its catalog set.
_NUMBERS: Final = struct.Struct(">QQQQ8sI")  # the fields of `ArchiveSummary` from `sequence` to `tag`
_ROW: Final = struct.Struct(f">{HASH_BYTES}sQQQQ8sII")  # in memory: key hash, `_NUMBERS`, index of the group
_CACHED: Final = 4096  # records that stay decoded after a read; about 6 MB


class ArchiveReason(IntEnum):
    """Why a record was archived. The values are stored."""

    WITHDRAWN = 0
    COUNTED_OUT = 1  # withdrawn as expired
    AGED = 2
    RETIRED = 3


class ArchiveEntry(NamedTuple):
    """What the store keeps about an archived record, beside the record."""

    key_hash: bytes
    record_hash: bytes
    summary: bytes


class ArchiveStore(Protocol):
    """The driver's side of the archive."""

    def entries(self) -> Iterable[tuple[bytes, bytes, bytes]]:
        """Yield every stored `ArchiveEntry`, in the order of the key hashes."""

    def record(self, record_hash: bytes) -> Record | None:
        """Return a stored record; None if it is missing or damaged."""


class Group(NamedTuple):
    """What many archived records have in common."""

    set: str
    kind: str
    origin: str
    signer: PeerId
    reason: ArchiveReason
    may_hide: bool  # `Catalog.hides_older` may be true of them


class ArchiveSummary(NamedTuple):
    """What is known about an archived record without reading it."""

    key_hash: bytes
    sequence: int
    stamp: int
    expires_at: int
    size: int
    short_root: bytes  # the first 8 bytes
    tag: int  # a hash of the kind and name
    group: Group

    @property
    def kind(self) -> str:
        """The artifact's kind."""
        return self.group.kind

    @property
    def withdrawn(self) -> bool:
        """Whether the record is a withdrawal, by a user or by a rule."""
        return self.group.reason <= ArchiveReason.COUNTED_OUT


def entry_for(record: Record, set_: str, reason: ArchiveReason) -> ArchiveEntry:
    """Return what to store in order to archive a record."""
    may_hide = bool(record.series) or (record.withdrawn and record.attrs.renamed)
    numbers = _NUMBERS.pack(
        record.sequence,
        record.stamp,
        record.expires_at,
        record.size,
        record.root[:8],
        _tag(record.kind, record.name),
    )
    group = record.signer + bytes((reason, may_hide)) + set_.encode()
    return ArchiveEntry(record.key.hash, record.hash, numbers + group)


def _tag(kind: str, name: str) -> int:
    return int.from_bytes(hash_bytes(f"{kind}/{name}".encode(errors="replace"))[:4], "big")


class Archive:
    """The summaries, by key hash and by name, packed into 65,536 bins to avoid an object for each."""

    def __init__(self, store: ArchiveStore | None, origin_of: Callable[[PeerId, str], str | None]) -> None:
        """`origin_of(signer, set)` returns the signer's name; None if the catalog lacks either."""
        self._store = store
        self._origin_of = origin_of
        self._rows: dict[bytes, bytes] = {}  # by the first two bytes of the key hash
        self._names: dict[int, array[int]] = {}  # tag << 32 | group, by the upper half of the tag
        self._groups: list[Group] = []
        self._counts: list[int] = []
        self._indices: dict[bytes, int | None] = {}  # by the stored form of a group
        self._cache: dict[bytes, Record] = {}
        self.latest_expiry = 0  # no `ArchiveReason.AGED` record expires later
        self.reads = 0

    def __len__(self) -> int:
        return sum(self._counts)

    def counts(self) -> Iterator[tuple[Group, int]]:
        """Yield the groups that have records, each with their number."""
        return (pair for pair in zip(self._groups, self._counts, strict=True) if pair[1])

    def add(self, entries: Iterable[tuple[bytes, bytes, bytes]]) -> dict[str, bytearray]:
        """Add entries, except those of unknown signers or sets. Return their digest entries, by set."""
        rows, names, counts, indices = self._rows, self._names, self._counts, self._indices
        added: dict[str, bytearray] = {}
        length, unpack = _NUMBERS.size, _NUMBERS.unpack_from
        for key_hash, record_hash, summary in entries:  # This loop is most of a long-lived peer's startup.
            index = indices.get(summary[length:])
            if index is None and (index := self._new_group(summary[length:])) is None:
                continue
            group, (_, _, expires_at, _, _, tag) = self._groups[index], unpack(summary)
            prefix = key_hash[:2]
            rows[prefix] = b"".join(
                (rows.get(prefix, b""), key_hash, summary[:length], index.to_bytes(4, "big"))
            )
            if (named := names.get(tag >> 16)) is None:
                named = names[tag >> 16] = array("Q")
            named.append(tag << 32 | index)
            counts[index] += 1
            if expires_at > self.latest_expiry and group.reason is ArchiveReason.AGED:
                self.latest_expiry = expires_at
            if (run := added.get(group.set)) is None:
                run = added[group.set] = bytearray()
            run += key_hash + record_hash
        return added

    def _new_group(self, stored: bytes) -> int | None:
        try:
            reason, may_hide = ArchiveReason(stored[PEER_ID_BYTES]), bool(stored[PEER_ID_BYTES + 1])
            signer, set_ = PeerId(stored[:PEER_ID_BYTES]), stored[PEER_ID_BYTES + 2 :].decode()
        except IndexError, ValueError:
            return None  # The row is damaged. Peers send its record again.
        if (origin := self._origin_of(signer, set_)) is None:
            return None
        self._indices[stored] = len(self._groups)
        self._groups.append(Group(set_, set_.rpartition("/")[2], origin, signer, reason, may_hide))
        self._counts.append(0)
        return len(self._groups) - 1

    def remove(self, key_hash: bytes) -> None:
        """Remove the summary of an archived record."""
        rows = self._rows[key_hash[:2]]
        at = rows.index(key_hash)
        *_, tag, index = _ROW.unpack_from(rows, at)
        self._rows[key_hash[:2]] = rows[:at] + rows[at + _ROW.size :]
        self._names[tag >> 16].remove(tag << 32 | index)
        self._counts[index] -= 1

    def find(self, key_hash: bytes) -> ArchiveSummary | None:
        """Return the summary of an artifact, if its record is archived."""
        rows = self._rows.get(key_hash[:2], b"")
        at = rows.find(key_hash)
        if at % _ROW.size or len(key_hash) != HASH_BYTES:  # not found, or a peer's key that straddles rows
            return None
        return self._summary(_ROW.unpack_from(rows, at))

    def _summary(self, row: tuple[bytes, int, int, int, int, bytes, int, int]) -> ArchiveSummary:
        return ArchiveSummary(*row[:-1], self._groups[row[-1]])

    def named(self, kind: str, name: str, only_hiding: bool = False) -> list[ArchiveSummary]:
        """Return the summaries of all origins that used this name."""
        if not self._names:
            return []
        tag = _tag(kind, name)
        groups = (
            self._groups[one & 0xFFFFFFFF] for one in self._names.get(tag >> 16, ()) if one >> 32 == tag
        )
        origins = dict.fromkeys(group.origin for group in groups if group.may_hide or not only_hiding)
        return list(filter(None, (self.find(ArtifactKey(kind, origin, name).hash) for origin in origins)))

    def select(self, test: Callable[[Group], bool]) -> Iterator[ArchiveSummary]:
        """Yield the summaries of some groups. This passes over all rows, unless no group is selected."""
        wanted = {index for index, group in enumerate(self._groups) if self._counts[index] and test(group)}
        for rows in list(self._rows.values()) if wanted else ():
            yield from [self._summary(row) for row in _ROW.iter_unpack(rows) if row[-1] in wanted]

    def read(self, record_hash: bytes) -> Record | None:
        """Return an archived record; None if the store cannot read it."""
        record = self._cache.pop(record_hash, None)
        if record is None and self._store is not None:
            self.reads += 1
            record = self._store.record(record_hash)
        if record is not None:
            put_newest(self._cache, record_hash, record, _CACHED)
        return record
