"""The jobs that the core gives to the bucket's driver, and their results.

The effect `UseBucket(ticket, job)` is answered by the input `bucket_done(ticket, result)`, where the result
is the one that the job's docstring names, or `Failed`. `JobProgress` may arrive the same way before it.
"""

from enum import Enum
from typing import Final

from ringgossip._base.frozen import frozen
from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.protocol.replicas.holdings.bucket_holder import StoredVersions

UNCOUNTED: Final = 2**31  # the bases of a history whose end a scan has skipped: there may be any number


@frozen
class Scan:
    """List the bucket, and read the orders and members that are new. The result is `Scanned`."""


@frozen
class ListNames:
    """List the names of a kind's artifacts, without reading their records. The result is `Names`."""

    kind: str


@frozen
class Announce:
    """Store our signed node metadata with its certificate, and these orders. The result is None."""

    meta: bytes
    certificate: bytes
    orders: tuple[bytes, ...]


@frozen
class Describe:
    """Read the newest valid record of these artifacts; with `history`, older ones too. Gives `Described`."""

    key_hashes: tuple[bytes, ...]
    history: bool = False


@frozen
class Upload:
    """Store a version that we hold, or a withdrawal. The result is `Uploaded`.

    `previous` is the entry of the newest version that the core believes to be stored, or empty. With `repair`
    nothing that the bucket already has is relied on. `kept` has the sequences of the older versions that we
    keep because a later one shrank; the game count does not show that once the database has grown again.
    With `is_earlier` the version is itself such a one. `is_urgent` means that a drain waits for it.
    """

    record: Record
    certificate: bytes
    previous: bytes = b""
    repair: bool = False
    kept: tuple[int, ...] = ()
    is_earlier: bool = False
    is_urgent: bool = False


@frozen
class Rebase:
    """Store a version of a database whole, which the bucket has as a patch. The result is None.

    Uploads of later versions may run meanwhile; their patches then build on the new base.
    """

    record: Record


@frozen
class FetchManifest:
    """Read and verify the manifest of a version. The result is the `Manifest`."""

    record: Record


@frozen
class FetchChunks:
    """Download a bit set of chunks into the open partial file, reporting `chunks_copied`. Gives None."""

    record: Record
    chunks: int


@frozen
class Verify:
    """Download a version and check every byte, without keeping it. The result is None."""

    record: Record


@frozen
class Audit:
    """Check that the objects of a version exist and can be read. The result is the number of requests."""

    record: Record


@frozen
class Prune:
    """Delete the superseded bases of an artifact, or with `expired` all its content.

    The result is `Unproven` if superseded bases stay for lack of proof, and otherwise None.
    """

    record: Record
    expired: bool
    is_abandoned: bool = False  # Instead, delete only what an unfinished upload of this version has left.
    keep_from: int = 0  # This version and all later ones stay: other files of their saves may be behind.


Job = (
    Scan
    | ListNames
    | Announce
    | Describe
    | Upload
    | Rebase
    | FetchManifest
    | FetchChunks
    | Verify
    | Audit
    | Prune
)


@frozen
class Head:
    """The newest version of an artifact that a listing names. Nothing about it is verified yet."""

    entry: bytes  # key hash, sequence and root, as in the replica map
    bases: int  # the number of whole copies of this artifact in the bucket, or `UNCOUNTED`
    kept: int = 0  # the number of older versions that are marked as having games of their own

    @property
    def key_hash(self) -> bytes:
        return self.entry[:HASH_BYTES]


@frozen
class Scanned:
    """The result of `Scan`. `requests` is its cost; orders and members are not verified yet."""

    heads: tuple[Head, ...]  # the most recently written first
    orders: tuple[bytes, ...]
    members: tuple[tuple[bytes, bytes], ...]  # (metadata, certificate), the most recently written first
    requests: int
    readable: tuple[bytes, ...] = ()  # key hashes of the artifacts whose unreadable object can be read again
    marker: str = ""  # the id of the bucket, if it has one
    is_own_marker: bool = False  # This run of the peer created it.


@frozen
class Names:
    """The result of `ListNames`: (name, key hash) for each author. A name is both a file's and a folder's."""

    names: tuple[tuple[str, bytes], ...]


@frozen
class JobProgress:
    """A job is still running, and is about to download `length` bytes of content."""

    length: int = 0


@frozen
class Described:
    """The result of `Describe`, with the certificates of the records' signers and the invalid objects."""

    artifacts: tuple[StoredVersions, ...]
    certificates: tuple[bytes, ...]
    problems: tuple[str, ...] = ()


@frozen
class Uploaded:
    """The result of `Upload`. `problem` names damage that made a new base necessary."""

    is_base: bool
    problem: str = ""
    needs_base: bool = False  # The chain has become long: `Rebase` should follow.
    kept: Record | None = None  # the version before, if it lost games although the records do not show it


@frozen
class Unproven:
    """A result of `Prune`: the number of old bases whose games are not known to be in later versions."""

    bases: int


class FailureSource(Enum):
    """What is at fault for a failed job."""

    BUCKET = "bucket"  # it is unreachable, or refuses us; every other job would fail too
    OBJECT = "object"  # an object of this version is missing or damaged
    LOCAL = "local"  # our own copy, disk or budget


@frozen
class Failed:
    """The result of a job that failed. `reason` is one line for the user."""

    cause: FailureSource
    reason: str
    is_foreign: bool = False  # The bucket answers, but its marker is gone or is not ours.


Result = Scanned | Names | Described | Uploaded | Unproven | Manifest | JobProgress | int | Failed | None
