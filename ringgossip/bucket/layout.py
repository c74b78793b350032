"""The keys of the objects in a bucket, and the format of a record object.

    files/KIND/NODE/NAME@SEQUENCE/ROOT/FILE            a plain file, or each file of a folder
    patches/KIND/NODE/NAME@SEQUENCE/ROOT-PARENT.gz     a database's changes since the content PARENT
    records/KEYHASH/COUNTDOWN-ROOT.FORM                the signed record and the manifest; written last
    records/KEYHASH/-kept-SEQUENCE                     empty: later versions do not replace this one
    identity/AUTHORITY-ID                              the marker; see `marker.py`
    orders/HASH                                        an order of the authority
    members/NODE                                       signed node metadata; it changes
    restore.py                                         restores a database without ringgossip

Keys name their content, so two uploaders of one version write the same bytes. No artifact name ends in `@`
and digits, so no key is the folder of another. COUNTDOWN falls as the sequence rises: a listing starts with
the newest version, and can skip the rest of a long history.

A record object is the length of its description (4 bytes), the description (msgpack), and then the chunk
hashes and a folder's listing. For a patch it has (index, hash) of only the chunks that changed.
"""

import re
from enum import Enum
from typing import Final, NamedTuple

import msgpack

from ringgossip.content.record import MAX_SEQUENCE, ArtifactKey, Record, unpack_record
from ringgossip.content.stored_names import name_in_bucket, path_in_bucket
from ringgossip.errors import PeerMisbehaved

FILES, RECORDS, ORDERS, MEMBERS, SCRIPT = "files", "records", "orders", "members", "restore.py"
IDENTITY: Final = "identity"
MAX_DESCRIPTION: Final = 16 * 1024
MAX_KEPT: Final = 1000
MAX_KEY_BYTES: Final = 1024  # S3's limit

_FORMAT: Final = 1
_LAST: Final = 10**16 - 1
_RECORD_KEY: Final = re.compile(
    r"records/([0-9a-f]{64})/([0-9]{16})-([0-9a-f]{64})\.(file|same|withdrawn|patch-([0-9a-f]{16}))"
    r"(\.v2)?"
)
_MARK_KEY: Final = re.compile(r"records/([0-9a-f]{64})/-kept-([0-9]{16})")
_FILE_KEY: Final = re.compile(r"files/([^/]+)/([^/]+)/(.+?)@[0-9]{16}/[0-9a-f]{16}/")


class ObjectFormat(Enum):
    """How the content of a version is stored."""

    FILE = "file"  # whole; for a database this is a base
    PATCH = "patch"
    SAME = "same"  # An older version has the same content.
    WITHDRAWN = "withdrawn"


class RecordObject(NamedTuple):
    """A record object, as far as its key describes it. `parent` is a patch's base content, as `short`."""

    key_hash: bytes
    sequence: int
    root: bytes
    form: ObjectFormat
    parent: str = ""
    modified: float = 0.0
    suffix: str = ""  # see `suffix_of`

    @property
    def key(self) -> str:
        form = f"patch-{self.parent}" if self.form is ObjectFormat.PATCH else self.form.value
        return (
            f"{records_of(self.key_hash)}/{_LAST - self.sequence:016}-{self.root.hex()}.{form}{self.suffix}"
        )

    @property
    def entry(self) -> bytes:
        """The version's entry, as in the replica map."""
        return self.key_hash + self.sequence.to_bytes(8, "big") + self.root

    @classmethod
    def parse(cls, key: str, modified: float = 0.0) -> RecordObject | None:
        """Parse a key; return None if it is not that of a record object."""
        found = _RECORD_KEY.fullmatch(key)
        if found is None or not 1 <= (sequence := _LAST - int(found[2])) <= MAX_SEQUENCE:
            return None
        form = ObjectFormat(found[4].partition("-")[0])
        return cls(
            bytes.fromhex(found[1]),
            sequence,
            bytes.fromhex(found[3]),
            form,
            found[5] or "",
            modified,
            found[6] or "",
        )


def suffix_of(record: Record) -> str:
    """Return the end of a record's key. `.v2` marks games that are no SQLite database."""
    return ".v2" if record.is_jsonl and not record.name.endswith(".jsonl") else ""


def short(root: bytes) -> str:
    """Return the prefix of a root that keys use."""
    return root[:8].hex()


def records_of(key_hash: bytes) -> str:
    """Return the folder of an artifact's record objects."""
    return f"{RECORDS}/{key_hash.hex()}"


def mark_key(key_hash: bytes, sequence: int) -> str:
    """Return the key that marks a version as kept. It sorts before the artifact's record objects."""
    return f"{records_of(key_hash)}/-kept-{sequence:016}"


def parse_mark(key: str) -> tuple[bytes, int] | None:
    """Return the key hash and the sequence of a mark; None for any other key."""
    found = _MARK_KEY.fullmatch(key)
    return None if found is None else (bytes.fromhex(found[1]), int(found[2]))


def _version(key: ArtifactKey, sequence: int, root: bytes) -> str:
    name = name_in_bucket(key.name.removesuffix("/"))
    return f"{key.kind}/{key.origin}/{name}@{sequence:016}/{short(root)}"


def version_folder(key: ArtifactKey, version: Record | RecordObject) -> str:
    """Return the folder of a version's plain files."""
    return f"{FILES}/{_version(key, version.sequence, version.root)}"


def files_of(record: Record) -> str:
    """Like `version_folder`, for a record."""
    return version_folder(record.key, record)


def artifact_of(key: str) -> ArtifactKey | None:
    """Return the artifact that a plain file belongs to, without the `/` of a folder's name."""
    found = _FILE_KEY.match(key)
    return None if found is None else ArtifactKey(*found.groups())


def file_key(record: Record, path: str = "") -> str:
    """Return the key of a version's plain file, or of the file `path` of a folder."""
    file = path_in_bucket(path) or name_in_bucket(record.name.rpartition("/")[2])
    return f"{files_of(record)}/{file}"


def patch_key(key: ArtifactKey, patch: RecordObject) -> str:
    """Return the key of the patch that belongs to a record object."""
    return f"patches/{_version(key, patch.sequence, patch.root)}-{patch.parent}.gz"


class Description(NamedTuple):
    """The start of a record object. Only the record is signed; the rest can hide data, but not forge any."""

    record: Record
    certificate: bytes
    # Sequences of older versions of a database that may have games which this one lacks.
    kept: tuple[int, ...] = ()
    manifest_bytes: int = 0  # the length of the rest of this object
    patch_bytes: int = 0
    # In a base: the first and last sequence of a chain whose games are all in this or a later version.
    covers: tuple[int, ...] = ()

    def pack(self) -> bytes:
        """Return the description with its length in front."""
        packed: bytes = msgpack.packb((_FORMAT, self.record.packed, *self[1:]))
        return len(packed).to_bytes(4, "big") + packed


def unpack_description(data: bytes) -> tuple[Description, int]:
    """Parse the start of a record object; also return where its manifest begins. Raises `PeerMisbehaved`."""
    end = 4 + int.from_bytes(data[:4], "big")
    if end > min(len(data), MAX_DESCRIPTION):
        raise PeerMisbehaved("it is truncated, or is not a record object")
    try:
        fields = msgpack.unpackb(data[4:end], use_list=False, max_map_len=0)
    except ValueError, TypeError, RecursionError, msgpack.UnpackException:
        raise PeerMisbehaved("it is not valid msgpack") from None
    match fields:  # Later releases may append fields.
        case (1, bytes(packed), bytes(certificate), tuple(kept), int(manifest), int(patch), *more) if len(
            kept
        ) <= MAX_KEPT and all(type(one) is int and one >= 0 for one in (*kept, manifest, patch)):
            is_note = more and type(more[0]) is tuple and [*map(type, more[0])] == [int, int]
            covers = more[0] if is_note else ()
            return Description(unpack_record(packed), certificate, kept, manifest, patch, covers), end
    raise PeerMisbehaved("it has an unknown format")


def pack_member(meta: bytes, certificate: bytes) -> bytes:
    """Return the content of a member object."""
    return len(meta).to_bytes(2, "big") + meta + certificate


def unpack_member(data: bytes) -> tuple[bytes, bytes]:
    """Split a member object into node metadata and certificate, neither of which is checked here."""
    end = 2 + int.from_bytes(data[:2], "big")
    return data[2:end], data[end:]
