"""The interface of the protocol's state machines: effects for the driver, and notices for each other.

A state machine takes an input (a message, an I/O result or a user command) together with `now`, and returns a
list of effects. It never blocks, never raises because of what a peer sent, and uses only the random generator
that it was given. The same inputs therefore give the same effects, byte for byte, in production and in
simulation.

The driver (the real node or the simulator) performs the effects in order and waits for none of them. The
results of slow effects come back as inputs of `PeerCore`:

    Dial(address, peer)          link_opened(link, peer, certificate, address, dialled, now)
                                 | dial_failed(address, peer, reason, now)
    DialBack(address, peer, ...) dialled_back(peer, request, reason or empty, Unix seconds, now)
    (a link closes)              link_broken(link, reason, now)
    Send(to, message, lane)      at the other side: receive(message, sender, source, now)
    SendPages(...)               (the driver sends the Page messages itself)
    SendChunk(...)               chunk_sent(peer, request, index, length, now, seconds spent sending)
                                 | chunk_unreadable(peer, request, root, index, now, count)
    (first piece of a body)      body_arrives(peer, request, index, length, now) -> AcceptBody or DiscardBody
    AcceptBody(...)              chunk_stored(peer, request, root, index, length, now)
                                 | chunk_bad(peer, request, root, index, reason, now): the sender's fault
                                 | chunk_unstored(peer, request, root, index, reason, now): our disk's fault
                                 | base_lost(peer, request, root, index, now): its delta base is gone
    VerifyRecords(batch, ...)    records_verified(batch, reasons, now): None for each valid record
    Persist(record)              record_persisted(record, now): on disk | persist_failed(record, reason, now)
    ArchiveRecords(entries)      records_archived(those stored, or None after a failure, now)
    SendArchived(peer, hashes)   (the driver reads the records, and sends the Records message itself)
    Reserve(record)              reserved(root, manifest or None, now, manifest of an older version or None)
                                 | reserve_refused(root, reason, now)
    FindPages(root, pages)       pages_found(root, found, now): {page hash: bytes}
    BeginPartial(record, m)      partial_ready(root, have, copying, now), then while `copying` is not empty:
                                 chunks_copied(root, copied, failed, now)
    ChooseChunks(record)         chunks_chosen(root, those needed next, now) | rejected(record, ...)
    TakeOverPreview(record)      (no result; a preview's failed `Reserve` is answered with `rejected`)
    Finalise(record, ...)        finalised(record, path, now, gaps) | rejected(record, reason, final, now):
                                 `final` if the content is at fault rather than the disk
    (a held copy is damaged)     copy_lost(record, reason, now, whether the user deleted its source)
    (an unknown file is a copy)  copy_found(record, now)
    (the history became deltas)  history_packed(bytes of each such version, now)
    (a source stays deleted)     source_deleted(record, now), repeated while we hold the version
    SendPledges(peer, copies)    (the driver checks the files, and sends the Pledged messages itself)
    CheckLocation(record, place, peer)  looked(record, path or None, reason, now)
    VerifyCopy(record)           copy_verified(record, intact, now)
    CheckCopy(ticket, ...)       copy_checked(ticket, intact or an error, now)
    CompareGames(record, ...)    games_compared(missing game or () or None, problem, now)
    UseBucket(ticket, job)       bucket_done(ticket, result, now); see `bucket/rules/jobs.py`
    SendLocation(peer, entry, ...)  (the driver sends the SharedPath message itself)

User commands are answered by effects that carry the command's ticket:

    (a publication)              Published(ticket, record, unchanged) | PublishRefused(ticket, reason)
    (a sync, a drain)            SyncAnswered(ticket, report) | DrainAnswered(ticket, report)
    (any other request)          Answered(ticket, result)

Conventions:

- A peer's current link is the last one opened that is not closed or broken. The driver makes a link current
  before it calls `link_opened`, and falls back to the older link if the core closes the new one.
- Effects addressed to a peer use its current link. Without one they are dropped; the state machines learn of
  that through `link_broken`.
- The `length` of a body is its length on the wire, so a compressed body is shorter than its chunk.
- Sets of chunk indices are Python integers used as bit sets: bit i is chunk i.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple, NewType, Protocol, get_args

from ringgossip._base.disk_use import DiskUse
from ringgossip._base.frozen import frozen
from ringgossip.content.archive import ArchiveEntry, ArchiveStore
from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.descent import NO_DELETION, Deletion
from ringgossip.content.folders import Gaps
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import NO_ATTRS, ArtifactKey, Record, VersionAttributes
from ringgossip.events import Event
from ringgossip.filters import Skipping
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.requests.answers import DrainReport, SyncReport
from ringgossip.strategies import NEVER as NEVER
from ringgossip.wire.messages import FolderListed, FolderWanted, Message

if TYPE_CHECKING:
    from ringgossip.identity.certificate import NodeCertificate
    from ringgossip.identity.extension import Extension
    from ringgossip.identity.keyring import KeyOrder
    from ringgossip.identity.renewals import Renewals

LinkId = NewType("LinkId", int)  # assigned by the driver; unique within one boot
GameId = tuple[Any, ...]  # the key of a game in its database; empty: none
Source = Address | LinkId  # where a message came from: the address of a datagram, or a link


class Lane(Enum):
    """The transport of a message, named by its delivery guarantee."""

    DATAGRAM = "datagram"  # may be lost, duplicated or delayed
    LINK = "link"  # reliable and ordered until the link breaks


DATAGRAM = Lane.DATAGRAM
LINK = Lane.LINK


# --- network effects ------------------------------------------------------------------------------


@frozen
class Dial:
    """Open a link to `address`. `peer` is the expected peer, or None for a seed."""

    address: Address
    peer: PeerId | None
    # All other addresses failed and the peer did not dial us on request, so costly routes are worth trying.
    last_resort: bool = False


@frozen
class DialBack:
    """Dial back on behalf of `peer`: connect to `address`, present `token`, and check the reply."""

    address: Address
    peer: PeerId
    request: int
    token: bytes


@frozen
class CloseLink:
    """Close a link; no `link_broken` follows."""

    link: LinkId
    reason: str


class Send(NamedTuple):
    """Send a message: with DATAGRAM, `to` is an address; with LINK, it is a peer id.

    A named tuple for speed, since this is the most frequent effect.
    """

    to: PeerId | Address
    message: Message
    lane: Lane


@frozen
class SendPages:
    """Read manifest pages `(level, index)` of `root` and send each as a `Page`, or one `NoChunks`.

    `bases` holds the hash of the page that the peer already has at each position, or empty if none. If we
    have that page too, only the difference is sent. `related_only` is as for `SendChunk`.
    """

    peer: PeerId
    request: int
    root: bytes
    pages: tuple[tuple[int, int], ...]
    bases: tuple[bytes, ...] = ()
    related_only: bool = False


@frozen
class SendChunk:
    """Read one chunk (a user's file is hashed before it is sent) and send its body in pieces.

    With `compress`, it is sent as a zstd frame if that saves the fraction `least_gain` of its length. `base`
    is the hash of an older chunk that the peer has; it is used as the dictionary if we have it too. With
    `related_only`, the peer may not read everything: seek the base only in versions related to `root`.

    With `tries_floats`, it is sent in the encoding of `weights/floats.py` if that is smaller, and in its
    small mode if the fast one would leave more than the share `small_above`.

    With a `count` above 1 the body is an uncompressed span (`content/chunk_spans.py`) of `length` bytes.
    """

    peer: PeerId
    request: int
    root: bytes
    index: int
    length: int
    compress: bool = False
    base: bytes = b""
    least_gain: float = 0.0
    related_only: bool = False
    tries_floats: bool = False
    small_above: float = 1.0
    keep_base: bool = False  # Backup holders will name this base after the store has dropped it.
    count: int = 1


@frozen
class AcceptBody:
    """Receive the announced body, verify it against `hash`, and write it into the partial file.

    For a span, `hash` joins the hashes of its chunks. Unless all were stored, report each of `split`.
    """

    peer: PeerId
    request: int
    root: bytes
    index: int
    length: int
    hash: bytes
    span: tuple[int, ...] = ()  # the length of each chunk, if there are several

    def split(self) -> list[AcceptBody]:
        """Return one body for each chunk."""
        hashes = (self.hash[at : at + HASH_BYTES] for at in range(0, len(self.hash), HASH_BYTES))
        return [
            AcceptBody(self.peer, self.request, self.root, index, length, next(hashes))
            for index, length in enumerate(self.span, self.index)
        ] or [self]


@frozen
class DiscardBody:
    """Read and discard the announced body."""

    peer: PeerId
    request: int
    index: int
    length: int


# --- storage effects ------------------------------------------------------------------------------


@frozen
class VerifyRecords:
    """Verify signatures in worker threads. Each record comes with its signer's DER certificate."""

    batch: int
    records: tuple[tuple[Record, bytes], ...]


@frozen
class Persist:
    """Write a record to the index. Our own records are synced to disk before `record_persisted`."""

    record: Record
    is_received: bool = False  # After a restore, a record from a peer may have our store id too.
    keep_predecessor: bool = False  # Keep our version before this one, even if this one continues it.


@frozen
class ArchiveRecords:
    """Store these ended records with their entries, so that they need not stay in memory."""

    entries: tuple[tuple[Record, ArchiveEntry], ...]


@frozen
class SendArchived:
    """Send a peer the archived records with these hashes."""

    peer: PeerId
    hashes: tuple[bytes, ...]


@frozen
class PersistCertificate:
    """Store a DER certificate that the authority signed. There is no result."""

    certificate: bytes


@frozen
class Reserve:
    """Reserve space for a whole new file. The result includes the manifest if it is already on disk."""

    record: Record


@frozen
class TakeOverPreview:
    """Note that the partial file of a preview, if one is open, now belongs to this signed version."""

    record: Record


@frozen
class FindPages:
    """Look up manifest pages, given as `(level, index, hash)`, among those of older versions."""

    root: bytes
    pages: tuple[tuple[int, int, bytes], ...]


@frozen
class BeginPartial:
    """Open or resume the partial file, and start copying chunks that exist elsewhere in our store.

    `base` identifies the local content that chunks may arrive as deltas of; empty if there is none.
    """

    record: Record
    manifest: Manifest
    base: bytes = b""
    skipping: Skipping | None = None  # the files of a folder that need not be downloaded


@frozen
class ChooseChunks:
    """Find the chunks that a download which skips files needs next. Only the store has a folder's listing."""

    record: Record


@frozen
class Abandon:
    """Release the reservation and close the partial file. With `keep`, retain the verified chunks."""

    root: bytes
    keep: bool


@frozen
class Finalise:
    """Sync the file, check its structure for its kind, rename it into place, and sync the folder.

    With `keep_predecessor`, the previously visible version is kept as `name@sequence`.
    """

    record: Record
    keep_predecessor: bool
    as_predecessor: bool = False  # It is older than the visible version, and is itself kept that way.


@frozen
class Drop:
    """Delete a superseded version that no peer is pulling; never a user's file or a predecessor."""

    record: Record


@frozen
class Evict:
    """Delete a copy that is no longer needed, as others pledged to keep theirs; never a user's file."""

    record: Record


@frozen
class VerifyCopy:
    """Rehash our whole copy now."""

    record: Record


@frozen
class CheckCopy:
    """Check our copy for the request `ticket`: hash it, for up to `seconds`, if it looks changed."""

    ticket: int
    record: Record
    seconds: float


@frozen
class CompareGames:
    """Find a game of `record` that none of `others` has; with `witness`, look for that game only.

    The result is None if one of the copies is no longer intact.
    """

    record: Record
    others: tuple[Record, ...]
    witness: GameId


@frozen
class SendPledges:
    """Pledge to `peer` those of these copies that are intact on disk, and refuse the others."""

    peer: PeerId
    # Pairs of (version entry that the peer requested, our record that satisfies the request).
    copies: tuple[tuple[bytes, Record], ...]
    binding: bool = True  # see `PledgeWanted`


@frozen
class SendLocation:
    """Send `peer`, which shares our disk, the location of our copy; `record` is None if we have none."""

    peer: PeerId
    entry: bytes
    record: Record | None


@frozen
class CheckLocation:
    """Check whether `place`, a location on our shared disk that `peer` named, holds all of `record`."""

    record: Record
    place: str
    peer: PeerId


@frozen
class UseBucket:
    """Run a job against the bucket."""

    ticket: int
    job: Any  # one of `bucket/rules/jobs.py`, which only the driver reads


@frozen
class Published:
    """The result of publication `ticket`: `record` is durable and announced, or was `unchanged`."""

    ticket: int
    record: Record
    unchanged: bool
    leftover: bool = False  # The file was not published, because it is older than `record`.


@frozen
class PublishRefused:
    """Publication `ticket` failed. `again` marks a temporary cause, such as a disk error."""

    ticket: int
    reason: str
    again: bool = False
    by_disk: bool = False  # The cause is this node's disk.


@frozen
class PersistFlag:
    """Persist a flag for one artifact. `sequence` is the flag's value; 0 deletes the flag."""

    key: ArtifactKey
    flag: str
    sequence: int


class KeyStep(Enum):
    """The steps of a key rotation: accept the new key, encrypt with it, then reject older keys."""

    OPEN = "open"
    USE = "use"
    END = "end"


@frozen
class ChangeKeys:
    """Apply and persist one step of the key rotation that the authority ordered."""

    order: bytes
    step: KeyStep


# --- results and events ---------------------------------------------------------------------------


@frozen
class BudgetUsed:
    """Bytes used of the daily and monthly budgets. `day` counts days since 1970-01-01 UTC."""

    day: int = 0
    today: int = 0
    this_month: int = 0


@frozen
class PersistSpent:
    """Persist the byte budget usage. There is no result."""

    spent: BudgetUsed


@frozen
class SyncAnswered:
    """The `sync` with this `ticket` has finished."""

    ticket: int
    report: SyncReport


@frozen
class DrainAnswered:
    """The `drain` with this `ticket` has finished."""

    ticket: int
    report: DrainReport


@frozen
class Answered:
    """The request with this `ticket` has ended. `result` is its answer, or a `RinggossipError`."""

    ticket: int
    result: Any


@frozen
class Emit:
    """Emit an event to the application."""

    event: Event


@frozen
class FolderMessage:
    """Handle a message about shared folders, which only the driver knows: see `node/author_folders.py`."""

    sender: PeerId
    message: FolderWanted | FolderListed


@frozen
class Stop:
    """Stop this peer because it cannot continue; `reason` is a one-line message for the user."""

    reason: str


Effect = (
    Dial
    | DialBack
    | CloseLink
    | Send
    | SendPages
    | SendChunk
    | AcceptBody
    | DiscardBody
    | VerifyRecords
    | Persist
    | PersistCertificate
    | Reserve
    | FindPages
    | ChooseChunks
    | TakeOverPreview
    | BeginPartial
    | Abandon
    | Finalise
    | Drop
    | Evict
    | VerifyCopy
    | CheckCopy
    | CompareGames
    | SendPledges
    | SendLocation
    | CheckLocation
    | UseBucket
    | Published
    | PublishRefused
    | PersistFlag
    | PersistSpent
    | ArchiveRecords
    | SendArchived
    | ChangeKeys
    | SyncAnswered
    | DrainAnswered
    | Answered
    | FolderMessage
    | Emit
    | Stop
)

# --- notices: passed between state machines by `PeerCore`; the driver never sees them -------------

# Routes to a peer; each has its own circuit breaker.
BY_DIALLING = "dial"  # opening a link
BY_ASKING = "link"  # chunk and page requests on the link
BY_BULK = "lane"  # the bulk connection; scripts read this name in `status --json`


@frozen
class NeedLink:
    """A state machine needs a link to `peer`. `link_opened` follows on success; failure is silent."""

    peer: PeerId


@frozen
class MemberUp:
    """A member became reachable: it joined, recovered, or restarted (with a new `boot`)."""

    peer: PeerId
    boot: int


@frozen
class MemberDown:
    """A member left (`left`) or was declared dead. Its data may still be fetched if a link works."""

    peer: PeerId
    left: bool


@frozen
class MemberReached:
    """A member that was suspected, or reachable only indirectly, answers again."""

    peer: PeerId


@frozen
class RouteFailed:
    """An attempt to use a route to a peer failed."""

    peer: PeerId
    route: str
    reason: str
    # The route broke during use and aborted transfers, so one failure opens its breaker.
    in_use: bool = False


@frozen
class RouteWorked:
    """A route that had failed works again."""

    peer: PeerId
    route: str


@frozen
class MetadataChanged:
    """The node metadata of a member, possibly this node, changed."""

    peer: PeerId


@frozen
class WantChanged:
    """The policy re-evaluated a version. If it is not wanted, `code` gives the reason."""

    record: Record
    wanted: bool
    code: str = ""


@frozen
class Retired:
    """An artifact has ended because its author was retired; see `catalog/retirements.py`."""

    record: Record


@frozen
class LimitsReached:
    """These are now the kinds of which there is more than our `keep:` allows."""

    kinds: tuple[str, ...]


@frozen
class Rescanned:
    """A rescan has reached an artifact that we hold, so its holders may have changed."""

    record: Record


@frozen
class SurvivorChanged:
    """An artifact is lost, has another fallback, or is whole again; see `LostVersions`."""

    record: Record


@frozen
class RankChanged:
    """Other authors have outranked a listed artifact, or no longer do; see `policy/outranked_versions.py`."""

    record: Record


@frozen
class OlderVersionKnown:
    """The record of an older version that a living member holds was verified; see `OlderVersionLookup`."""

    record: Record


@frozen
class HeartbeatReceived:
    """A heartbeat in a ping or ack carried the sender's 8-byte catalog root."""

    peer: PeerId
    root: bytes


@frozen
class NeedCertificate:
    """We lack the certificate of `signer`, whose metadata or record `from_peer` sent us."""

    signer: PeerId
    from_peer: PeerId


@frozen
class CertificateReceived:
    """A valid certificate arrived by gossip, and should be stored like a requested one."""

    certificate: "NodeCertificate"


class Cause(Enum):
    """Why a copy is to be removed.

    `replicas/removal/removal_conditions.py` says when each is true, and `replicas/holdings/claims.py` which
    claims it may override.
    """

    SUPERSEDED = auto()
    EXPIRED = auto()
    OUTLIVED = auto()
    GC = auto()
    FORCED_GC = auto()
    KEEP = auto()
    SURPLUS = auto()
    NO_ROOM = auto()
    SOURCE_DELETED = auto()
    ROTATED = auto()
    REDUNDANT = auto()
    UNDO_OVER = auto()


@frozen
class RemoveCopy:
    """Remove a local copy, if the guard agrees. `reason` is for the user."""

    record: Record
    cause: Cause
    reason: str
    holders: tuple[PeerId, ...] = ()  # the peers that pledged to keep their copies
    within: tuple[Record, ...] = ()  # our versions that have its games, the newest first


@frozen
class Expired:
    """The lifetime of this newest record has just ended."""

    record: Record


@frozen
class LimitHit:
    """A member hit a resource limit, which `limit` describes for users.

    For a limit shared by all nodes of one join token, `member` is the token's name.
    """

    member: PeerId | str
    limit: str


@frozen
class ReadableHere:
    """A version that another node stored on our shared disk is readable here."""

    record: Record


@frozen
class UnreadableHere:
    """A version that `holder` stored on our shared disk is unreadable here. `asked`: a user wants it."""

    record: Record
    holder: PeerId
    reason: str
    asked: bool


@frozen
class BucketNeeded:
    """A download needs this bit set of chunks from the bucket or, if it is empty, the manifest."""

    record: Record
    chunks: int


@frozen
class BucketRead:
    """Unverified certificates, orders, records and (metadata, certificate) pairs came from the bucket."""

    certificates: tuple[bytes, ...]
    records: tuple[Record, ...]
    members: tuple[tuple[bytes, bytes], ...]


@frozen
class BucketChanged:
    """We know more about an artifact in the bucket. With `is_new`, its newest entry is no longer `before`."""

    key_hash: bytes
    before: bytes
    is_new: bool = False


@frozen
class BucketVersionsNeeded:
    """The records of an artifact's versions in the bucket are needed."""

    key: ArtifactKey


@frozen
class BucketProgressed:
    """The first read of the bucket has covered more names, has ended, or has stalled."""


Notice = (
    NeedLink
    | MemberUp
    | MemberDown
    | MemberReached
    | RouteFailed
    | RouteWorked
    | MetadataChanged
    | WantChanged
    | RankChanged
    | Retired
    | Rescanned
    | LimitsReached
    | SurvivorChanged
    | OlderVersionKnown
    | HeartbeatReceived
    | NeedCertificate
    | CertificateReceived
    | RemoveCopy
    | Expired
    | LimitHit
    | ReadableHere
    | UnreadableHere
    | BucketNeeded
    | BucketRead
    | BucketChanged
    | BucketVersionsNeeded
    | BucketProgressed
)

# For the hot path: looking up an item's exact type is the cheapest test for a notice.
NOTICES: frozenset[type] = frozenset(get_args(Notice))

# What state machines return: effects for the driver, and notices for each other.
Out = list[Effect | Notice]


class Signer(Protocol):
    """The signer, the state machines' interface to cryptography. The simulator uses a cheap fake."""

    @property
    def certificate(self) -> "NodeCertificate":
        """Our own certificate."""

    def sign(self, data: bytes) -> bytes:
        """Sign with our node key."""

    def read_certificate(self, der: bytes) -> "NodeCertificate":
        """Return a certificate that our authority signed for our cluster, or raise `PeerMisbehaved`."""

    def read_key_order(self, packed: bytes) -> "KeyOrder":
        """Return an order that our authority signed for our cluster, or raise `PeerMisbehaved`."""

    def read_extension(self, packed: bytes) -> "Extension":
        """Return an order that our authority signed for our cluster, or raise `PeerMisbehaved`."""

    def read_renewals(self, packed: bytes) -> "Renewals":
        """Return a list that our authority signed for our cluster, or raise `PeerMisbehaved`."""

    def verify(self, certificate: "NodeCertificate", signature: bytes, data: bytes) -> bool:
        """Return whether the holder of `certificate` signed `data`.

        This takes about 100 us, so records are verified in worker threads instead.
        """


class Machine(Protocol):
    """The interface of a state machine with timers. Other inputs are named verb_object(..., now)."""

    def wake(self, now: float) -> list[Effect | Notice]:
        """Run the timers that are due. An early call does nothing."""

    def next_wakeup(self) -> float:
        """Return when `wake` must next be called, on the clock of `now`; `NEVER` if no timer is set."""


class RandomSource(Protocol):
    """The subset of `random.Random` that state machines use; stable across Python versions."""

    def random(self) -> float:
        """Return a float in [0, 1)."""

    def getrandbits(self, k: int, /) -> int:
        """Return an integer of `k` random bits."""


Choose = Callable[[Sequence[str], int], Sequence[str]]
"""A callback that picks some of the named members, for experiments with other gossip strategies."""


@frozen
class Draft:
    """Content that is ready to publish: hashed, checked, and with its manifest in the index."""

    ticket: int
    kind: str
    name: str
    size: int
    chunk_size: int
    root: bytes
    metadata: Mapping[str, str | int | float | bool | None]
    withdrawn: bool = False  # a withdrawal, with no content
    revive: bool = True  # republish a withdrawn artifact even if its content is unchanged
    attrs: VersionAttributes = NO_ATTRS  # `published_at` defaults to the current time
    # An amendment changes only the terms in `attrs`. The newest version's content, times and stamp stay.
    amends: bool = False
    recreated: bool = False  # a database that has none of the sampled games of our last version
    begins_anew: bool = False  # It has replaced a database of games, which no other name of ours carries on.
    restores: bool = False  # Bring back our expired version, pinned; refused if the content is another.
    forced: bool = False  # Sign it even if nothing has changed.
    stamp: int | None = None  # None: above every stamp of the name
    files: tuple[tuple[int, int], ...] = ()  # (mtime in nanoseconds, size) of each file of a folder
    scanned: bool = False  # A scan of a shared folder found it, so no caller waits for it.
    deletion: Deletion = NO_DELETION
    is_undated: bool = False  # It may be an old copy with a new file time, so it must displace nothing.
    follows_ns: int | None = None  # the mtime of the model that its shared folder had before; 0 for none
    has_runs: bool = False  # A job saves it, which resumes after each start: `catalog/reverted_models.py`.
    is_overwritten: bool = False  # A scan saw a program write the file, so it is a save whatever its bytes.


@frozen
class Restored:
    """The state that a peer loads from its store at startup.

    `holdings` are the versions of which the store has a verified, visible copy, including the user's own
    files. `certificates` are DER-encoded.
    """

    store: bytes
    fresh: bool
    records: tuple[Record, ...]
    certificates: tuple[bytes, ...]
    holdings: tuple[Record, ...]
    flags: tuple[tuple[ArtifactKey, str, int], ...] = ()
    spent: BudgetUsed = BudgetUsed()  # bytes already used of the daily and monthly send budgets
    keys: tuple[bytes, KeyStep] = (b"", KeyStep.END)  # the last key rotation order, and the step reached
    disk: DiskUse | None = None  # usage at startup; None if unknown
    history: frozenset[Record] = frozenset()  # older `holdings` that are kept only as history
    packed: Mapping[Record, int] = field(default_factory=dict)  # the bytes of the `holdings` that are deltas
    gaps: Mapping[Record, Gaps] = field(default_factory=dict)  # of the `holdings` that are thin copies
    archive: ArchiveStore | None = None  # the ended records that `records` leaves out
