"""The record: an origin's signed description of one version of an artifact.

A record consists of a body, encoded once by its author, and the author's signature. Peers forward both
unchanged, so every peer sees exactly the signed bytes.

    body   = msgpack [kind, origin, name, sequence, stamp, store, size, chunk_size,
                      root, metadata, signer, ...]      metadata = bin(msgpack map)
           then: withdrawn (a bool, since 0.2.0), life (an array, see `VersionAttributes`, since 0.3.0)
    packed = msgpack [bin(body), bin(signature)]        at most 1,000 bytes

A withdrawal repeats the content fields of the version that it withdraws, so a peer that does not know
`withdrawn` sees only a new sequence of content that it already has. Fields appended by later releases are
ignored here, but stay in the body and under the signature.

The Ed25519 signature covers a domain tag, the cluster name and the body, so neither other signed data nor
another cluster's record can pass as a record. All limits are checked here, so that admission depends on the
bytes alone.
"""

import math
import struct
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import field
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack

from ringgossip._base.frozen import frozen
from ringgossip.content.chunks import (
    HASH_BYTES,
    MAX_CHUNKS,
    MAX_SIZE,
    RootHash,
    chunk_count,
    chunk_size_problem,
    hash_bytes,
    hash_tagged,
)
from ringgossip.content.manifest import root_hash
from ringgossip.errors import PeerMisbehaved, UsageError
from ringgossip.identity import PEER_ID_BYTES, PeerId, check_node_name
from ringgossip.kind_names import all_kinds, is_named_kind
from ringgossip.kinds import KINDS, MAX_VERSIONS, is_kind_name

if TYPE_CHECKING:
    from ringgossip.identity.certificate import NodeCertificate

from ringgossip.content.names import check_artifact_name, is_folder_name
from ringgossip.content.user_metadata import MAX_METADATA_BYTES

Scalar = str | int | float | bool | None

MAX_RECORD_BYTES: Final = 1000
_RUN: Final = struct.Struct(">QQ")
_MAX_EARLIER_RUNS: Final = 8
MAX_SEQUENCE: Final = 2**53 - 1  # The largest integer that JSON represents exactly.
MAX_STAMP: Final = 2**48
STORE_BYTES: Final = 8
SIGNATURE_BYTES: Final = 64
# Stands in for a preview's signature. Its scalar is out of range, so it verifies under no key.
NO_SIGNATURE: Final = b"preview".ljust(SIGNATURE_BYTES, b"\xff")
JSONL_EPOCH: Final = "jsonl_epoch"  # the metadata key that marks games in JSON Lines
# Databases mark their epoch with the same key.
EPOCH: Final = JSONL_EPOCH
FILE_EPOCH: Final = "file_epoch"  # The same for the kind `files`, whose predecessors are not kept.
GROWING: Final = "growing"  # marks a snapshot of an unfinished file under a name of the user's own
EXECUTABLE: Final = "executable"  # marks a file with that bit, likewise
FROM_RULE: Final = 1
FROM_PUBLISHER: Final = 2

_DOMAIN: Final = b"ringgossip record 1\0"
_KEY_CONTEXT: Final = "ringgossip artifact key"
_SERIES_CONTEXT: Final = "ringgossip series"
_FIELDS: Final = 11
_FIRST_TERMS: Final = (
    8  # the fields of `VersionAttributes` in 0.3.0; later ones are left out while they have their defaults
)
_ATTRS: Final = 12  # index of the `attrs` field in the body


@lru_cache(maxsize=4096)
def _key_hash(kind: str, origin: str, name: str) -> bytes:
    return hash_tagged(_KEY_CONTEXT, f"{kind}/{origin}/{name}".encode())


class ArtifactKey(NamedTuple):
    """The identity of an artifact: its kind, the one node that may publish it, and its name."""

    kind: str
    origin: str
    name: str

    @property
    def text(self) -> str:
        """The key as text: `kind/origin/name`."""
        return f"{self.kind}/{self.origin}/{self.name}"

    @property
    def hash(self) -> bytes:
        """The artifact's 32-byte key in a digest. Recent results are cached."""
        return _key_hash(*self)

    @classmethod
    def of_text(cls, text: str) -> ArtifactKey:
        """Return the key whose `text` this is, as in an event."""
        return cls(*text.split("/", 2))

    @classmethod
    def parse(cls, text: str, named: Iterable[str] = ()) -> ArtifactKey:
        """Parse a user's `kind/origin/name`, given the peer's named kinds. Raises `UsageError`."""
        parts = text.split("/", 2)
        if len(parts) != 3:
            raise UsageError(f"{text!r} is not an artifact: write kind/origin/name")
        problem = _unknown_kind(parts[0], all_kinds(named)) or _key_problem(*parts)
        if problem is not None:
            raise UsageError(f"{text!r} is not an artifact: {problem}")
        return cls(*parts)


class VersionAttributes(NamedTuple):
    """A version's signed attributes: when it was made, how long it stays, and how it relates to others.

    The order of the fields is their encoding, so add new ones at the end. A record of an earlier release
    lacks the last ones, which then have their defaults.

    The source:
        published_at: Unix milliseconds; 0: unknown.
        modified_ns: The mtime of the source, or of a folder's newest file; 0: unknown.
        preexisting: The source was already there when its shared folder was first scanned.
        anchor: Marks a routine version (`live/rules/`), and names the last one that was not.

    Expiry and withdrawal:
        lifetime: Seconds from `published_at` until the artifact expires; 0: never.
        lifetime_from: `FROM_RULE` or `FROM_PUBLISHER`; 0: unknown.
        pinned: The author exempts the artifact from expiry.
        expired: In a withdrawal: the author expired the artifact, so replicas are removed.
        since: The sequence of the last withdrawal or expiry. Versions up to it are no longer valid.
        renamed: The file has another name now. A withdrawn name then keeps its history. A name of games may
            stay listed instead, for the sake of its earlier files, and is only no longer delivered.

    Series, such as `step-100` and `step-200`, which a `newest` rule counts:
        series: Identifies that rule: see `series_id`.
        position: Its position in the series; 0: `saved_at`. See `checkpoints/rules/catalog/positions.py`.
        newest: With `authors: all`, the rule's N.
        newest_files: For games, the rule's N: each holder keeps that many files of a name that is rotated.
        cutoff, cutoff_count: End the older names of other authors too: see `content/cutoffs.py`.

    Earlier versions:
        versions: How many versions of the artifact each holder keeps.
        one_version: The publisher asked for one version, so no rule raises `versions`.
        undoable: Holders keep what this version or tombstone replaces: `undo_copies.py`.
        history_from: Holders may keep the versions from this sequence on (`replicas/history/trash.py`);
            0: none. Unlike `since`, it stays when a mirror ends the name. In a draft, any value but 0
            requests that.
        went_back_from, went_back_at: The version that an older file replaced, and when:
            `protocol/catalog/reverted_models.py`.

    Offloads, after which the author has no file:
        offloaded: No later version replaces this one. Games have epochs instead.
        last_offloaded: The latest earlier sequence that was offloaded for good, and has not ended.
        has_offloaded_games: In this epoch or an earlier one. `retire --gone-for` spares them.

    Restarts, for live kinds and shared models (`content/descent.py`):
        resumed_from: The last sequence that the author knew after its latest restart.
        resumed_at: When it went on from there, in Unix milliseconds.
        earlier_runs: Those two for the runs before, newest first.
        began_at: When this file of games began, in Unix milliseconds. With that its author claims to follow
            the name's earlier files (`content/successions.py`); 0: before 0.13.
        rotations: How many files of this name were offloaded or replaced since a data folder was last lost.

    Saves of several files:
        partners: The other files of its save; in a tombstone, its successors: `content/saves.py`.
        parts: The parts of a checkpoint folder that a scan found: `content/parts.py`.
        file_names: Like `parts`, but of the exact names, which tell the folders of two ranks apart.
        folder_length: In a withdrawal of 0.6.0: this many characters of the name are a folder whose files
            end together.

    Deleted games (`content/descent.py`):
        deleted_games: The sum of all `Deletion`s from a database so far.
        deleted_since: Their highest `since`.

    Queues:
        receipts: In a statement, the items that were taken or are done: `queues/rules/statements.py`.
    """

    published_at: int = 0
    modified_ns: int = 0
    versions: int = 1
    lifetime: int = 0
    pinned: bool = False
    expired: bool = False
    since: int = 0
    preexisting: bool = False
    series: int = 0
    newest: int = 0
    position: int = 0
    cutoff: int = 0
    cutoff_count: int = 0
    renamed: bool = False
    one_version: bool = False
    lifetime_from: int = 0
    offloaded: bool = False
    resumed_from: int = 0
    resumed_at: int = 0
    last_offloaded: int = 0
    earlier_runs: bytes = b""
    undoable: bool = False
    anchor: int = 0
    parts: bytes = b""
    folder_length: int = 0
    has_offloaded_games: bool = False
    deleted_games: int = 0
    deleted_since: int = 0
    partners: bytes = b""
    went_back_from: int = 0
    went_back_at: int = 0
    file_names: bytes = b""
    history_from: int = 0
    receipts: bytes = b""
    began_at: int = 0
    rotations: int = 0
    newest_files: int = 0

    @property
    def is_rotated(self) -> bool:
        """Whether the file before this one was offloaded or replaced, and not lost with a data folder."""
        return self.rotations > 0

    @property
    def kept_files(self) -> int:
        """How many files of a rotated name stay; 0: all."""
        return 0 if self.pinned else self.newest_files

    @property
    def runs(self) -> list[tuple[int, ...]]:
        """`resumed_from` and `resumed_at` of the author's latest runs, newest first."""
        return [(self.resumed_from, self.resumed_at), *_RUN.iter_unpack(self.earlier_runs)]

    def resumed(self, last: int) -> VersionAttributes:
        """Return the attributes of a run's first version, which follows the sequence `last`."""
        runs = _RUN.pack(self.resumed_from, self.resumed_at) + self.earlier_runs if last else b""
        runs = runs[: _MAX_EARLIER_RUNS * _RUN.size]
        return self._replace(resumed_from=last, resumed_at=self.published_at, earlier_runs=runs)

    @property
    def is_offloaded_for_good(self) -> bool:
        """Whether the version was offloaded while no term would end it."""
        return self.offloaded and (self.pinned or not (self.lifetime or self.series))

    @property
    def is_exempt(self) -> bool:
        """Whether the author must not let the name expire, because that would end an offloaded version."""
        return bool(self.last_offloaded) or (self.offloaded and not (self.lifetime or self.series))

    def without_expiry(self) -> VersionAttributes:
        """Return these terms without those that end the name. A cutoff of other names keeps its series."""
        series = self.series if self.cutoff else 0
        return self._replace(lifetime=0, lifetime_from=0, series=series, newest=0, position=0)

    @property
    def saved_at(self) -> int:
        """When the source was modified, in Unix milliseconds, but no later than its publication."""
        return min(self.modified_ns // 10**6, self.published_at)

    @property
    def given_lifetime(self) -> int:
        """The lifetime, unless it came from a rule."""
        return 0 if self.lifetime_from == FROM_RULE else self.lifetime

    @property
    def expires_at(self) -> int:
        """When the artifact expires, in Unix seconds; 0: never."""
        if self.pinned or not self.lifetime or not self.published_at:
            return 0
        return -(-self.published_at // 1000) + self.lifetime


NO_ATTRS: Final = VersionAttributes()


@lru_cache(maxsize=256)
def series_id(kind: str, pattern: str) -> int:
    """Return the number that stands for a `newest` rule in records. It is never 0."""
    return int.from_bytes(hash_tagged(_SERIES_CONTEXT, f"{kind}/{pattern}".encode())[:7], "big") | 1


def _encoded(attrs: VersionAttributes) -> tuple[int | bytes, ...]:
    length = len(attrs)
    while length > _FIRST_TERMS and attrs[length - 1] == NO_ATTRS[length - 1]:
        length -= 1
    return attrs[:length]


def _is_in_range(value: Any) -> bool:
    return type(value) is bytes or bool(0 <= value < 2**63)


def _attrs(fields: tuple[Any, ...]) -> VersionAttributes:
    """Read a body's attributes. Malformed ones are ignored, since the record may be stored already."""
    if len(fields) <= _ATTRS or type(fields[_ATTRS]) is not tuple:
        return NO_ATTRS
    values = fields[_ATTRS][: len(NO_ATTRS)]
    valid = [
        value is usual or (type(value) is type(usual) and _is_in_range(value))  # Most have their default.
        for value, usual in zip(values, NO_ATTRS)
    ]
    if not all(valid):
        if not all(valid[:_FIRST_TERMS]):
            return NO_ATTRS
        values = values[:_FIRST_TERMS]  # as 0.3.0 reads it
    attrs = VersionAttributes(*values)
    if len(attrs.earlier_runs) % _RUN.size:
        attrs = VersionAttributes(*values[:_FIRST_TERMS])
    return attrs if 1 <= attrs.versions <= MAX_VERSIONS else NO_ATTRS


class _Protection(NamedTuple):
    """Attributes that are kept or dropped together, and what the user loses without them."""

    fields: tuple[str, ...]
    loss: str


_TIMES: Final = _Protection(
    ("published_at", "modified_ns", "since", "preexisting"), "an old file or a withdrawn version may count"
)
# The most important first: those without which data is deleted, then those that keep a save whole.
_PROTECTIONS: Final = (
    _Protection(("last_offloaded", "has_offloaded_games"), "its offloaded versions may expire or be retired"),
    _Protection(("deleted_games", "deleted_since"), "holders may not keep its deleted games"),
    _Protection(("began_at", "rotations"), "readers may miss the games of a file that it replaces"),
    _Protection(("undoable",), "holders keep no step back for `rollback`"),
    _Protection(("resumed_from", "resumed_at"), "a restore of its author may replace later data"),
    _Protection(
        ("resumed_from", "resumed_at", "earlier_runs"), "a restore before a restart may go unnoticed"
    ),
    _Protection(("went_back_from", "went_back_at"), "the model that an older file replaced is not kept"),
    _Protection(("folder_length",), "the files of its checkpoint may end one by one"),
    _Protection(("parts",), "a checkpoint that lacks files may replace it"),
    _Protection(("partners",), "it may be delivered without the files that were saved with it"),
    _Protection(("file_names",), "it is not merged with the files that other machines save into it"),
    _Protection(("history_from",), "holders keep no further history of it"),
    _Protection(("lifetime_from",), "a rule may change its lifetime"),
    _Protection(("newest_files",), "`newest` does not end the earlier files of its name"),
    _Protection(("series",), "it is not marked as one of a series"),
    _Protection(("position",), "it may take another place in its series"),
    _Protection(("modified_ns",), "its file's time is unknown"),
)


def _taken(attrs: VersionAttributes, source: VersionAttributes, protection: _Protection) -> VersionAttributes:
    """Return `attrs` with the values that `source` has for a protection."""
    return attrs._replace(**{name: getattr(source, name) for name in protection.fields})


def _without_extras(attrs: VersionAttributes, runs: int = 1) -> VersionAttributes:
    """Return `attrs` without what protects nothing, but with up to `runs` of its earlier runs.

    The anchor only saves messages. One earlier run is enough: holders keep every version from before the
    oldest run that a record names (`Descent.UNKNOWN`).
    """
    return attrs._replace(anchor=0, earlier_runs=attrs.earlier_runs[: runs * _RUN.size])


def _terms(attrs: VersionAttributes, withdrawn: bool) -> VersionAttributes:
    """Return what no record drops: without it, peers would disagree on when the artifact ends."""
    terms = attrs._replace(anchor=0)
    for protection in _PROTECTIONS:
        terms = _taken(terms, NO_ATTRS, protection)
    return terms._replace(
        series=attrs.series if attrs.newest or attrs.cutoff else 0,
        position=attrs.position if attrs.newest else 0,
        modified_ns=attrs.modified_ns if attrs.newest or not withdrawn else 0,
    )


def _fitted(
    attrs: VersionAttributes, withdrawn: bool, fits: Callable[[VersionAttributes], bool]
) -> VersionAttributes:
    """Return as much of `attrs` as fits, rather than refuse a name and metadata that an earlier release took.

    If not even the terms fit, they are returned all the same, and the record is refused.
    """
    if fits(attrs):
        return attrs
    for runs in range(_MAX_EARLIER_RUNS, 0, -1):
        if fits(lean := _without_extras(attrs, runs)):
            return lean
    kept = _terms(attrs, withdrawn)
    if not fits(kept):
        return NO_ATTRS if _taken(kept, NO_ATTRS, _TIMES) == NO_ATTRS else kept
    for protection in _PROTECTIONS:
        if fits(more := _taken(kept, lean, protection)):
            kept = more
    return kept


def dropped_protections(wanted: VersionAttributes, signed: VersionAttributes) -> list[str]:
    """Return what the user loses because a record had room only for `signed`, the worst first."""
    if wanted == signed:
        return []
    wanted, signed = _without_extras(wanted), _without_extras(signed)
    losses = []
    for protection in (*_PROTECTIONS, _TIMES):
        if (restored := _taken(signed, wanted, protection)) != signed:
            losses.append(protection.loss)
            signed = restored
    return losses


@lru_cache(maxsize=16384)  # Many rules go through the files of a save, and through those of the one before.
def _attrs_of(body: bytes) -> VersionAttributes:
    return _attrs(msgpack.unpackb(body, use_list=False, strict_map_key=False))


@frozen
class Record:
    """A signed description of one version of an artifact. Create with `make_record` or `unpack_record`."""

    kind: str
    origin: str
    name: str
    sequence: int
    stamp: int
    store: bytes
    size: int
    chunk_size: int
    root: RootHash
    signer: PeerId
    packed_metadata: bytes
    body: bytes
    signature: bytes
    withdrawn: bool = False  # the origin has withdrawn the artifact
    expires_at: int = 0  # `attrs.expires_at`, decoded once because every listing checks it
    series: int = 0  # `attrs.series`, likewise
    key: ArtifactKey = field(init=False, repr=False, compare=False)
    # The hash of the body, which represents this record in the catalog's Merkle digest.
    hash: bytes = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "key", ArtifactKey(self.kind, self.origin, self.name))
        object.__setattr__(self, "hash", hash_bytes(self.body))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Record) and self.body == other.body and self.signature == other.signature

    def __hash__(self) -> int:
        return hash(self.body)

    @property
    def metadata(self) -> dict[str, Scalar]:
        """The artifact's metadata. Decoded on each access, because most records never need it."""
        decoded: dict[str, Scalar] = msgpack.unpackb(self.packed_metadata)
        return decoded

    @property
    def attrs(self) -> VersionAttributes:
        """The timestamps and retention settings. Decoded on access; recent results are cached."""
        return _attrs_of(self.body)

    @property
    def is_undoable_tombstone(self) -> bool:
        """Whether a mirror has ended the name, so that its last version may still be kept."""
        return self.withdrawn and self.attrs.undoable

    @property
    def is_routine(self) -> bool:
        """Whether it only continues a live file, and is not gossiped (`live/rules/`)."""
        return self.attrs.anchor != 0 and KINDS[self.kind].live

    @property
    def is_preview(self) -> bool:
        """Whether it is unsigned, and describes a file of a save that is not finished yet."""
        return self.signature == NO_SIGNATURE

    @property
    def is_overwritten(self) -> bool:
        """Whether its name has had an earlier version since it last ended."""
        return self.sequence > self.attrs.since + 1

    @property
    def is_folder(self) -> bool:
        """Whether its content is a whole folder (`content/folders.py`)."""
        return is_folder_name(self.name)

    @property
    def is_jsonl(self) -> bool:
        """Whether it has games as JSON Lines (`content/kinds/jsonl.py`), and is no database."""
        return is_jsonl_metadata(self.kind, self.metadata)

    @property
    def packed(self) -> bytes:
        """The wire encoding."""
        packed: bytes = msgpack.packb((self.body, self.signature))
        return packed


def is_jsonl_metadata(kind: str, metadata: Mapping[str, Scalar]) -> bool:
    """Return whether a version is JSON Lines. Their epoch is a text, and that of a database is a number."""
    return kind == "games" and isinstance(metadata.get(JSONL_EPOCH), str)


def is_jsonl_name(kind: str, name: str) -> bool:
    """Return whether a name announces JSON Lines."""
    return kind == "games" and name.lower().endswith((".jsonl", ".ndjson"))


def is_executable(record: Record) -> bool:
    """Return whether a single file was executable on its author's machine."""
    return is_named_kind(record.kind) and record.metadata.get(EXECUTABLE) is True


def without_epoch(metadata: Mapping[str, Scalar]) -> dict[str, Scalar]:
    """Return a record's metadata without the mark of its epoch."""
    return {label: value for label, value in metadata.items() if label != EPOCH}


def anchor_of(record: Record) -> int:
    """Return the number that a version shares with the routine versions after it. It is never 0."""
    return record.attrs.anchor or int.from_bytes(record.hash[:7], "big") | 1


def publication_of(record: Record) -> tuple[bytes, int, int]:
    """Return what a version has in common with its amendments, and with a correction of its stamp."""
    published_at = record.attrs.published_at
    return record.root, 0 if published_at else record.stamp, published_at


def make_record(
    *,
    kind: str,
    origin: str,
    name: str,
    sequence: int,
    stamp: int,
    store: bytes,
    size: int,
    chunk_size: int,
    root: bytes,
    metadata: Mapping[str, Scalar],
    signer: PeerId,
    cluster: str,
    sign: Callable[[bytes], bytes],
    withdrawn: bool = False,
    attrs: VersionAttributes = NO_ATTRS,
) -> Record:
    """Encode and sign a record. Raises `UsageError` if members would not admit it.

    `sign` returns the 64-byte Ed25519 signature by the key of `signer`.

    A long name with much metadata may leave no room for all of `attrs`. The caller must then report
    `dropped_protections`.
    """
    for label, value in metadata.items():
        if not isinstance(label, str) or not isinstance(value, str | int | float | bool | None):
            raise UsageError(f"metadata {label!r} must be text, a number, true, false or None")
    try:
        packed_metadata: bytes = msgpack.packb(dict(sorted(metadata.items())))
        fields: tuple[Any, ...] = (
            kind, origin, name, sequence, stamp, store, size, chunk_size, root, packed_metadata, signer,
        )  # fmt: skip
        attrs = _fitted(attrs, withdrawn, partial(_fits, (*fields, withdrawn)))
        extended = (*fields, withdrawn) if attrs == NO_ATTRS else (*fields, withdrawn, _encoded(attrs))
        fields = extended if withdrawn or len(extended) > _ATTRS else fields
        body: bytes = msgpack.packb(fields)
    except (OverflowError, UnicodeEncodeError) as error:
        raise UsageError(f"this cannot be written in a record: {error}") from None
    problem = _problem(fields)
    if problem is not None:
        raise UsageError(f"cannot publish {kind}/{origin}/{name}: {problem}")
    length = _length(body)
    if length > MAX_RECORD_BYTES:
        raise UsageError(
            f"the name and metadata of {name!r} make a record of {length} bytes: "
            f"shorten them, at most {MAX_RECORD_BYTES} are allowed"
        )
    return _record(fields, body, sign(record_signed_bytes(cluster, body)))


def _length(body: bytes) -> int:
    """Return the size of the packed record with this body."""
    return len(msgpack.packb((body, bytes(SIGNATURE_BYTES))))


def _fits(fields: tuple[Any, ...], attrs: VersionAttributes) -> bool:
    """Return whether a record with these fields has room for `attrs`."""
    return _length(msgpack.packb((*fields, _encoded(attrs)))) <= MAX_RECORD_BYTES


def record_signed_bytes(cluster: str, body: bytes) -> bytes:
    """Return the bytes that a record's signature covers."""
    encoded = cluster.encode()
    return b"".join((_DOMAIN, len(encoded).to_bytes(2, "big"), encoded, body))


@lru_cache(maxsize=1024)  # Several peers usually gossip the same record bytes.
def unpack_record(packed: bytes) -> Record:
    """Decode and validate an untrusted record. Raises `PeerMisbehaved` with the reason.

    The signature is not verified here, because that needs the signer's certificate.
    """
    if len(packed) > MAX_RECORD_BYTES:
        raise PeerMisbehaved(f"a record of {len(packed)} bytes: at most {MAX_RECORD_BYTES} are allowed")
    outer = _unpack(packed, "record")
    if not isinstance(outer, tuple) or list(map(type, outer)) != [bytes, bytes]:
        raise PeerMisbehaved("a record is not an array of body and signature")
    body, signature = outer
    if len(signature) != SIGNATURE_BYTES:
        raise PeerMisbehaved(f"a record's signature has {len(signature)} bytes")
    fields = _unpack(body, "record's body")
    if not isinstance(fields, tuple) or len(fields) < _FIELDS:
        raise PeerMisbehaved(f"a record's body is not an array of {_FIELDS} fields")
    problem = _problem(fields)
    if problem is not None:
        raise PeerMisbehaved(f"a record is invalid: {problem}")
    return _record(fields, body, signature)


def verify_record(record: Record, cluster: str, certificate: "NodeCertificate") -> str | None:
    """Verify that the owner of `certificate` signed `record`; return the problem, or None.

    Takes about 100 microseconds; call it in a worker thread.
    """
    problem = signer_problem(record, cluster, certificate)
    if problem is not None:
        return problem
    if not certificate.verify_signature(record.signature, record_signed_bytes(cluster, record.body)):
        return f"the signature on {record.key.text} is not {certificate.name}'s"
    return None


def signer_problem(record: Record, cluster: str, certificate: "NodeCertificate") -> str | None:
    """Return why this certificate may not sign this record, or None. Does not check the signature."""
    if certificate.peer_id != record.signer:
        return f"{record.key.text} names another certificate"
    if certificate.retires:
        return f"{record.key.text} is signed with an order that retires a name"
    if certificate.cluster != cluster:
        return f"the signer of {record.key.text} belongs to cluster {certificate.cluster!r}"
    if certificate.name != record.origin:
        return f"{certificate.name} signed {record.key.text}, which only {record.origin} may publish"
    return None


def _unpack(data: bytes, what: str) -> Any:
    try:
        return msgpack.unpackb(data, use_list=False, strict_map_key=False)
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise PeerMisbehaved(f"a {what} is not valid msgpack: {type(error).__name__}") from None


def _record(fields: tuple[Any, ...], body: bytes, signature: bytes) -> Record:
    kind, origin, name, sequence, stamp, store, size, chunk_size, root, packed_metadata, signer = fields[
        :_FIELDS
    ]
    attrs = _attrs(fields)
    return Record(
        # A few kinds, origins and names recur in many records: intern them to save memory.
        sys.intern(kind),
        sys.intern(origin),
        sys.intern(name),
        sequence,
        stamp,
        store,
        size,
        chunk_size,
        RootHash(root),
        PeerId(signer),
        packed_metadata,
        body,
        signature,
        # Any value other than `true` is treated as an unknown field, not as an error.
        len(fields) > _FIELDS and fields[_FIELDS] is True,
        attrs.expires_at,
        attrs.series,
    )


def _problem(fields: tuple[Any, ...]) -> str | None:
    """Return the first rule that the fields of a body break, or None."""
    kind, origin, name, sequence, stamp, store, size, chunk_size, root, packed_metadata, signer = fields[
        :_FIELDS
    ]
    if type(kind) is not str or type(origin) is not str or type(name) is not str:
        return "kind, origin and name must be text"
    problem = _key_problem(kind, origin, name)
    if problem is not None:
        return problem
    for label, value, lowest, highest in (
        ("sequence", sequence, 1, MAX_SEQUENCE),
        ("stamp", stamp, 0, MAX_STAMP),
        ("size", size, 0, MAX_SIZE),
    ):
        # `isinstance` would accept a bool as an int.
        if type(value) is not int or not lowest <= value <= highest:
            return f"{label} is not a whole number from {lowest} to {highest}"
    if type(chunk_size) is not int:
        return "chunk size is not a whole number"
    problem = chunk_size_problem(chunk_size)
    if problem is not None:
        return problem
    if chunk_count(size, chunk_size) > MAX_CHUNKS:
        return f"a size of {size} needs larger chunks than {chunk_size}"
    for label, value, length in (
        ("store", store, STORE_BYTES),
        ("root", root, HASH_BYTES),
        ("signer", signer, PEER_ID_BYTES),
    ):
        if type(value) is not bytes or len(value) != length:
            return f"{label} is not {length} bytes"
    if size == 0 and root != root_hash(0, chunk_size, b""):
        return "the root is wrong for an empty file"
    if type(packed_metadata) is not bytes or len(packed_metadata) > MAX_METADATA_BYTES:
        return f"metadata is more than {MAX_METADATA_BYTES} bytes"
    return _metadata_problem(packed_metadata)


def _unknown_kind(kind: str, kinds: tuple[str, ...]) -> str | None:
    return None if kind in kinds else f"kind {kind[:20]!r} is none of {', '.join(kinds)}"


def _key_problem(kind: str, origin: str, name: str) -> str | None:
    if not is_kind_name(kind):  # Peers may know kinds that we do not; the catalog skips those.
        return f"{kind[:20]!r} is not a valid kind name"
    try:
        check_node_name(origin)
    except UsageError:
        return "its origin is not a node name"
    problem = check_artifact_name(name)
    return None if problem is None else f"its name is not allowed: {problem}"


def _metadata_problem(packed: bytes) -> str | None:
    try:
        pairs = msgpack.unpackb(packed, object_pairs_hook=list)
    except ValueError, TypeError, RecursionError, msgpack.UnpackException:
        return "metadata is not valid msgpack"
    # An array can also decode to a list of pairs, so check the first byte for a map.
    if not isinstance(pairs, list) or not (0x80 <= packed[0] <= 0x8F or packed[0] in (0xDE, 0xDF)):
        return "metadata is not a map"
    labels = set()
    for label, value in pairs:
        if type(label) is not str or label in labels:
            return "metadata has a duplicate or non-text key"
        labels.add(label)
        if type(value) not in (str, int, float, bool, type(None)):
            return f"metadata {label!r} is not a scalar value"
        if type(value) is float and not math.isfinite(value):
            return f"metadata {label!r} is not a finite number"
    return None
