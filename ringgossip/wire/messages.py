"""All peer-to-peer messages, with their tags and limits.

A message is a frozen dataclass, encoded as the msgpack array `[tag, field, ...]`. Fields are int, float,
bool, str, bytes, tuples of these, or `None` if optional. `codec` enforces the limits in the annotations.
Lists of hashes are sent as concatenated bytes. Records, node metadata and certificates are sent
exactly as their author encoded them.

To extend the protocol, give a new message a new tag, and append a new field with a default. Never reuse a
tag. Peers skip and count unknown tags, and ignore unknown trailing fields.
"""

from typing import Annotated

from ringgossip._base.frozen import frozen
from ringgossip.identity.extension import MAX_EXTENSION_BYTES
from ringgossip.identity.keyring import MAX_ORDER_BYTES
from ringgossip.identity.renewals import MAX_RENEWALS_BYTES
from ringgossip.wire.fields import Bytes as Bytes
from ringgossip.wire.fields import Certificate as Certificate
from ringgossip.wire.fields import Count as Count
from ringgossip.wire.fields import Hash as Hash
from ringgossip.wire.fields import Indices as Indices
from ringgossip.wire.fields import Items as Items
from ringgossip.wire.fields import Message as Message
from ringgossip.wire.fields import Packed as Packed
from ringgossip.wire.fields import PackedMetadata as PackedMetadata
from ringgossip.wire.fields import Peer as Peer
from ringgossip.wire.fields import Request as Request
from ringgossip.wire.fields import ShortId as ShortId
from ringgossip.wire.fields import Text as Text
from ringgossip.wire.fields import Whole as Whole
from ringgossip.wire.proof import KeyProven as KeyProven
from ringgossip.wire.proof import KeysOffered as KeysOffered
from ringgossip.wire.proof import KeysUnknown as KeysUnknown

PROTOCOL_VERSION = 1

# Datagrams are filled up to this size, which is 1232 bytes after encryption. With IPv6 and UDP headers that
# fits an MTU of 1280, the IPv6 minimum and Tailscale's MTU.
MAX_DATAGRAM_PLAINTEXT = 1183


# --- link setup -----------------------------------------------------------------------------------


@frozen
class Hello(Message):
    """The first message in each direction of a link."""

    version: Annotated[int, Whole(2**16)]
    boot: Count
    nonce: ShortId
    meta: PackedMetadata


@frozen
class DialMe(Message):
    """A datagram that asks the receiver to dial the sender, which cannot open the link itself."""


@frozen
class CatalogRoot(Message):
    """The root of the sender's catalog, when a link opens and after a comparison."""

    root: ShortId


# --- membership -------------------------------------------------------------------------
# A member key is the first half of a peer id.
#
# A heartbeat (`Pulse`, 32 bytes, big endian) is a member's own state, sent with every ping and ack: boot 8,
# incarnation 4, node metadata version 4, member-list digest 8, catalog root 8 (zeros if not known yet).
#
# An update (25 bytes) describes one member: key 8, boot 8, incarnation 4, state 1 (alive, suspect, dead,
# left), and 4 more bytes. In gossip these are the first half of the accuser's key; in a member list they are
# the node metadata version.

MemberKey = Annotated[bytes, Bytes(8, 8)]
Pulse = Annotated[bytes, Bytes(32, 32)]
Updates = Annotated[bytes, Bytes(25 * 52, multiple=25)]


@frozen
class Ping(Message):
    """A probe of `target`, sent as a datagram or over a link."""

    number: Request
    target: MemberKey
    pulse: Pulse
    updates: Updates


@frozen
class Ack(Message):
    """The reply to the ping with this number, sent back to where the ping came from."""

    number: Request
    pulse: Pulse
    updates: Updates


@frozen
class PingRequest(Message):
    """Asks the receiver to probe `target` on the sender's behalf (an indirect probe)."""

    number: Request
    target: MemberKey


@frozen
class IndirectAck(Message):
    """Reply to `PingRequest`: the target answered with this heartbeat."""

    number: Request
    pulse: Pulse


@frozen
class Nack(Message):
    """Reply to `PingRequest`: the target did not answer. Shows that the sender itself is reachable."""

    number: Request


@frozen
class Gossip(Message):
    """Membership gossip: state updates, changed node metadata, and certificates of new members."""

    updates: Updates
    metas: Annotated[tuple[PackedMetadata, ...], Items(64)]
    certificates: Annotated[tuple[Certificate, ...], Items(64)]


@frozen
class MembersPage(Message):
    """The sender's view of all members with keys from `low` to `high`.

    The receiver replies with `Metadata` for what it has newer, and `MetadataWanted` for what it lacks.
    """

    low: MemberKey
    high: MemberKey
    states: Annotated[bytes, Bytes(25 * 5000, multiple=25)]


@frozen
class MetadataWanted(Message):
    """Requests the node metadata of members, given as concatenated member keys.

    For the members in `strangers`, their certificates are requested too.
    """

    known: Annotated[bytes, Bytes(8 * 5000, multiple=8)]
    strangers: Annotated[bytes, Bytes(8 * 5000, multiple=8)]


@frozen
class Metadata(Message):
    """Node metadata and certificates that the receiver lacks, and states that are newer than its own."""

    metas: Annotated[tuple[PackedMetadata, ...], Items(100)]
    certificates: Annotated[tuple[Certificate, ...], Items(100)]
    states: Annotated[bytes, Bytes(25 * 5000, multiple=25)]


@frozen
class BodyLane(Message):
    """Link-level: the dialer announces a bulk connection for chunks, with its token and two keys.

    Each key encrypts one direction.
    """

    token: Annotated[bytes, Bytes(16, 16)]
    dialler_key: Annotated[bytes, Bytes(32, 32)]
    acceptor_key: Annotated[bytes, Bytes(32, 32)]


@frozen
class StreamsWanted(Message):
    """Link-level: the side that accepted the link asks the dialler for `count` bulk connections in total."""

    count: Annotated[int, Whole(2**16, 1)]


@frozen
class SegmentsReceived(Message):
    """Link-level: acknowledges segments that arrived on bulk connections, by their numbers."""

    numbers: Indices


@frozen
class RoundTrip(Message):
    """Link-level: a probe or its reply; measures the end-to-end round-trip time, even through proxies."""

    reply: bool
    unread_milliseconds: Count = 0  # in a reply: how long the probe waited for the replier's CPU


# --- rumors -------------------------------------------------------------------------


@frozen
class News(Message):
    """Gossip of records that the sender learned recently, sent as a datagram or over a link."""

    records: Annotated[tuple[Packed, ...], Items(64)]


@frozen
class NewsKnown(Message):
    """Feedback to `News`: the sender already had these records (the first 8 bytes of each hash)."""

    hashes: Annotated[bytes, Bytes(64 * 8, multiple=8)]


# --- anti-entropy (links only) ----------------------------------------------------


@frozen
class NewGossipKey(Message):
    """The authority's order for a new gossip key. Sent only to enrolled members that support it."""

    order: Annotated[bytes, Bytes(MAX_ORDER_BYTES)]


MAX_EXTENSIONS = 200
MAX_LEASES = 20_000


@frozen
class Extensions(Message):
    """What keeps token nodes members: the authority's orders, its renewal list, and the sender's leases.

    A token node past its original end also sends its own order first in a handshake.
    """

    orders: Annotated[tuple[Annotated[bytes, Bytes(MAX_EXTENSION_BYTES)], ...], Items(MAX_EXTENSIONS)]
    renewals: Annotated[bytes, Bytes(MAX_RENEWALS_BYTES)] = b""
    leases: Annotated[tuple[tuple[Peer, Count], ...], Items(MAX_LEASES)] = ()  # (node, seconds left)


@frozen
class OutOfDate(Message):
    """Ends a handshake: by the sender's clock, the receiver's certificate has expired or is not valid yet."""


@frozen
class SetRoots(Message):
    """The roots of the catalog sets that `CatalogRoot` omits, as far as the receiver knows their kinds."""

    roots: Annotated[tuple[tuple[Annotated[str, Text(32)], ShortId], ...], Items(64)]


@frozen
class DigestStep(Message):
    """One payload of a Merkle walk over one set. The last seven fields are `content.digest.Payload`.

    Each step from the initiator (`opener`) gets one or more replies with the same `walk` and `step`. All but
    the last reply set `more`.
    """

    walk: Request
    set: Annotated[str, Text(32)]
    step: Request
    opener: bool
    more: bool
    stage: Annotated[int, Whole(3)]
    salt: Annotated[int, Whole(255)]
    bits: Annotated[int, Whole(64)]
    width: Annotated[int, Whole(8)]
    nodes: Annotated[bytes, Bytes(32 * 1024)]
    counts: Annotated[bytes, Bytes(32 * 1024)]
    body: Annotated[bytes, Bytes(32 * 1024)]


@frozen
class RecordsWanted(Message):
    """Requests records that the sender lacks or has an older version of, by concatenated key hashes."""

    set: Annotated[str, Text(32)]
    keys: Annotated[bytes, Bytes(32 * 1000, multiple=32)]


@frozen
class Records(Message):
    """Records that the receiver requested, or that a walk showed it to lack."""

    records: Annotated[tuple[Packed, ...], Items(500)]


@frozen
class BatchWanted(Message):
    """Requests the routine records that the receiver admitted lately, and has not sent on this link.

    With `follow_seconds`, an empty `Batch` ends the answer, and further records are sent at once for so long.
    """

    follow_seconds: Count = 0


@frozen
class Batch(Message):
    """Records of routine versions."""

    records: Annotated[tuple[Packed, ...], Items(500)]


@frozen
class CertificatesWanted(Message):
    """Requests certificates, by concatenated peer ids, to verify records or node metadata."""

    peers: Annotated[bytes, Bytes(16 * 200, multiple=16)]


@frozen
class Certificates(Message):
    """Certificates. The receiver verifies the authority's signature on each."""

    certificates: Annotated[tuple[Certificate, ...], Items(200)]


# --- who holds what (links only) -----------------------------------------------------


@frozen
class Holding(Message):
    """Versions of which the sender gained or lost a verified, fsynced copy.

    Each entry is a key hash (32 bytes), the sequence (8, big endian) and the root (32). If `xor` is set,
    `count` and `xor` summarise the sender's holdings after this change, as in `HoldingsDigest`.
    """

    added: Annotated[bytes, Bytes(72 * 4000, multiple=72)]
    dropped: Annotated[bytes, Bytes(72 * 4000, multiple=72)]
    count: Count = 0
    xor: Annotated[bytes, Bytes(16)] = b""


@frozen
class HoldingsDigest(Message):
    """A summary of the sender's holdings: their count and the XOR of their entries' hashes."""

    count: Count
    xor: Annotated[bytes, Bytes(16, 16)]


ABSENT_KEY_BYTES = 8
MAX_ABSENT_KEYS = 10_000


@frozen
class AbsentHolder(Message):
    """Says that `peer` has been absent for `seconds`, and holds some version of these artifacts.

    `keys` has the first bytes of each key hash.
    """

    peer: Peer
    seconds: Count
    keys: Annotated[bytes, Bytes(ABSENT_KEY_BYTES * MAX_ABSENT_KEYS)]


@frozen
class HoldingsWanted(Message):
    """Requests the receiver's full list of holdings, because the sender's view of them differs.

    The receiver may pause after a few parts. `more` then requests the next ones.
    """

    more: bool = False


@frozen
class HoldingsList(Message):
    """One part of the sender's full list of holdings. `first` starts a new list and `last` ends it."""

    first: bool
    last: bool
    entries: Annotated[bytes, Bytes(72 * 4000, multiple=72)]
    pauses: bool = False  # The next part follows only on request.


# --- replication and user requests (links only) ---------------------------------------------------

# An entry (72 bytes) names a version as in `Holding`: key hash, sequence, root.

Entries = Annotated[bytes, Bytes(72 * 1000, multiple=72)]
PackedEntries = Annotated[bytes, Bytes(72, 72, multiple=72)]


MAX_HISTORY_ROWS = 500


@frozen
class HistoryWanted(Message):
    """Requests a `HistoryList` of one kind; an empty `origin` or `name` stands for any.

    With a name and `sequence`, or a time `near` in Unix milliseconds, the receiver lists nothing. It
    announces those versions of its trash instead, and serves them for a while.
    """

    request: Request
    kind: Annotated[str, Text(64)]
    origin: Annotated[str, Text(256)]
    name: Annotated[bytes, Bytes(1000)]  # UTF-8. The decoder would escape some characters of a text.
    sequence: Count = 0
    near: Count = 0


# A version that is no longer current: origin, name, sequence, size, and the Unix milliseconds at which it was
# published and ended.
HistoryRow = tuple[Annotated[str, Text(256)], Annotated[str, Text(1000)], Count, Count, Count, Count]


@frozen
class HistoryList(Message):
    """A part of the answer to `HistoryWanted`."""

    request: Request
    rows: Annotated[tuple[HistoryRow, ...], Items(MAX_HISTORY_ROWS)]
    last: bool


@frozen
class Preview(Message):
    """The unsigned record of a file that the sender expects to publish; with `ended`, it no longer does."""

    record: Packed
    ended: bool


MAX_VERSIONS_WANTED = 500  # as many as one `Records` carries


@frozen
class VersionsWanted(Message):
    """Requests the records of these older versions. The reply is `Records`, or none if all are unknown."""

    entries: Annotated[bytes, Bytes(72 * MAX_VERSIONS_WANTED, multiple=72)]


@frozen
class Offer(Message):
    """Asks the receiver to store these versions. Answered by `OfferAnswered`, then `Holding` when done.

    `asked` means that a user requested it, so the versions are wanted whatever the receiver's role.
    `priority` is an index into `config.settings.PRIORITIES`. `rate` limits their combined transfer, in bytes
    per second (0: no limit). With `backup`, repair or a drain asked and no user: the receiver may refuse
    for lack of room, and may later give the copy up.
    """

    entries: Entries
    priority: Annotated[int, Whole(4)]
    asked: bool
    rate: Count
    backup: bool = False


@frozen
class OfferAnswered(Message):
    """Reply to `Offer`. `code` is empty (downloading), `present`, `failed: REASON` or a rule's code."""

    entries: Entries
    code: Annotated[str, Text(200)]


@frozen
class EarlierOffer(Message):
    """Offers a version of a database whose games the newest version lacks. Answered by `OfferAnswered`.

    Unless it is `needed` to reach the target number of copies, only a collector takes it.
    """

    record: Packed
    needed: bool


@frozen
class SignalForwarded(Message):
    """Forwards a signal that a program reported about `node`. `kind` is a key of `events.SIGNALS`."""

    kind: Annotated[str, Text(64)]
    node: Annotated[str, Text(128)]
    config_key: Annotated[str, Text(128)]


MAX_PLEDGE_RECORDS = 64


@frozen
class PledgeWanted(Message):
    """Asks the receiver to keep these versions for ten minutes, so that the sender can evict its copies.

    With `exact`, a later version does not count as a substitute. A drain's request is not `binding`: it only
    asks whether the receiver would pledge now.

    `records` is empty, or has the sender's own version for each entry. The receiver may then also pledge any
    version that continues it, such as one whose record the sender has yet to get.

    With `within_keep`, the receiver refuses a version that exceeds its own `keep:`.
    """

    entries: Entries
    exact: bool = False
    binding: bool = True
    records: Annotated[tuple[Packed, ...], Items(MAX_PLEDGE_RECORDS)] = ()
    within_keep: bool = False


@frozen
class Pledged(Message):
    """Reply to `PledgeWanted`: whether the sender promises to keep these versions."""

    entries: Entries
    granted: bool


@frozen
class VerifyWanted(Message):
    """Asks the receiver to re-hash this exact version now, then promise to keep it. Reply: `Verified`."""

    entry: PackedEntries


@frozen
class Verified(Message):
    """Reply to `VerifyWanted`. If `granted`, the copy is intact and will be kept for ten minutes."""

    entry: PackedEntries
    granted: bool


@frozen
class SyncWanted(Message):
    """Requests the receiver's complete versions of a kind (empty: all kinds). Reply: `SyncDone`."""

    request: Request
    kind: Annotated[str, Text(32)]


@frozen
class SyncDone(Message):
    """A part of what the sender holds; `last` ends the list."""

    request: Request
    last: bool
    entries: Entries


MAX_FOLDER_ROWS = 800
MAX_FOLDER_TEXT = 1000


@frozen
class FolderWanted(Message):
    """Requests the receiver's names of a kind, from row `start` on, once its shared folders are published.

    With `ended`, it requests the names that have ended instead, once its mirrors have judged their deletions.
    """

    request: Count
    kind: Annotated[str, Text(32)]
    start: Count
    ended: bool


@frozen
class FolderListed(Message):
    """Reply to `FolderWanted`: a page of (name in UTF-8, sequence). The last page is not full.

    With `state` there is no page yet, for that reason. `failure` names a file that cannot be sent.
    """

    request: Count
    start: Count
    state: Annotated[str, Text(MAX_FOLDER_TEXT)]
    failure: Annotated[str, Text(MAX_FOLDER_TEXT)]
    rows: Annotated[tuple[tuple[Annotated[bytes, Bytes(1000)], Count], ...], Items(MAX_FOLDER_ROWS)]


@frozen
class SharedPathWanted(Message):
    """Requests the path of this exact version on the shared disk. Reply: `SharedPath`."""

    entry: PackedEntries


@frozen
class SharedPath(Message):
    """Reply to `SharedPathWanted`. `place` is relative to the shared disk's root; empty if not stored."""

    entry: PackedEntries
    place: Annotated[str, Text(4096)]


@frozen
class WallClock(Message):
    """The sender's Unix time in seconds. Only enrolled members send it."""

    seconds: Count


# --- status reports (links only, on demand) -------------------------------------------------------

# (kind, number of artifacts, bytes)
Amounts = Annotated[tuple[tuple[Annotated[str, Text(32)], Count, Count], ...], Items(64)]

# A download in progress: (artifact, bytes done, total bytes, bytes per second, source nodes).
Arriving = tuple[
    Annotated[str, Text(1000)],
    Count,
    Count,
    Count,
    Annotated[tuple[Annotated[str, Text(128)], ...], Items(4)],
]

# A problem: (code, severity, text, remedy, about), each of at most this many bytes. See `problems.py`.
PROBLEM_BYTES = (32, 16, 500, 300, 128)
MAX_PROBLEMS = 12
ReportedProblem = tuple[
    Annotated[str, Text(PROBLEM_BYTES[0])],
    Annotated[str, Text(PROBLEM_BYTES[1])],
    Annotated[str, Text(PROBLEM_BYTES[2])],
    Annotated[str, Text(PROBLEM_BYTES[3])],
    Annotated[str, Text(PROBLEM_BYTES[4])],
]

# A delivery folder's checkpoint, with the fields of `Reader` in `checkpoints/rules/catalog/run.py`.
MAX_READERS = 8
HISTORY_POINTS = 60
FOLDER_BYTES = 300
ReportedReader = tuple[
    Annotated[str, Text(32)],
    Annotated[str, Text(FOLDER_BYTES)],
    Count,
    Count,
    Annotated[tuple[Count, ...], Items(HISTORY_POINTS)],
    Annotated[str, Text(128)],
    Annotated[str, Text(1000)],
    Count,
    Count,
    Count | None,
]


@frozen
class ReportWanted(Message):
    """Requests what the receiver holds, lacks and transfers. Reply: `Report`.

    `others` are the concatenated keys of members that the requester has no link to. The receiver relays the
    reports of those that it is linked to.
    """

    others: Annotated[bytes, Bytes(8 * 64, multiple=8)] = b""


@frozen
class Report(Message):
    """A node's replication status.

    `lacked` is what the node wants but does not have yet, counted in remaining bytes. `arriving` lists its
    largest current downloads. `received` and `sent` are chunk bytes since it started, over at most the last
    day. `trouble` is unused, and only keeps the position of the later fields. `of` is the reporting member's
    key if the report was relayed. `problems` has the worst first. `figures` has counts by name, such as
    `delivered` and `pinned`.
    """

    held: Amounts
    lacked: Amounts
    arriving: Annotated[tuple[Arriving, ...], Items(16)]
    sending: Count
    received: Count
    sent: Count
    trouble: Annotated[str, Text(500)]
    of: Annotated[bytes, Bytes(8)] = b""
    problems: Annotated[tuple[ReportedProblem, ...], Items(MAX_PROBLEMS)] = ()
    figures: Annotated[tuple[tuple[Annotated[str, Text(32)], Count], ...], Items(32)] = ()
    readers: Annotated[tuple[ReportedReader, ...], Items(MAX_READERS)] = ()


# --- reachability checks --------------------------------------------------------------------------


@frozen
class Echo(Message):
    """A datagram that the receiver returns at the same size with `answer` set. Answers get no reply."""

    number: Request
    answer: bool
    filler: Annotated[bytes, Bytes(1183)]


@frozen
class DialBackWanted(Message):
    """Requests a dial-back: connect to `address`, present `token` and report the result.

    `address` must be in the sender's node metadata.
    """

    request: Request
    address: Annotated[str, Text(300)]
    token: Annotated[bytes, Bytes(16, 16)]


@frozen
class DialBackResult(Message):
    """The result of a dial-back. `reason` is empty on success; `clock` is the sender's Unix time."""

    request: Request
    reason: Annotated[str, Text(200)]
    clock: Count


# --- relayed links, for two members that cannot reach each other ----------------------------------


@frozen
class RelayWanted(Message):
    """Asks the receiver to relay a link to `peer`, over a second connection that starts with `token`."""

    peer: Peer
    token: Annotated[bytes, Bytes(16, 16)]


@frozen
class RelayOffered(Message):
    """From a relay: `peer` wants a link, over a second connection to the relay that starts with `token`."""

    peer: Peer
    token: Annotated[bytes, Bytes(16, 16)]


# --- relayed messages -----------------------------------------------------------------------------


@frozen
class Relayed(Message):
    """A holdings message from `sender` to `to`, forwarded by at most one other member.

    `body` is an encoded `Holding`, `HoldingsDigest`, `HoldingsWanted` or `HoldingsList`. The sender's
    signature covers all other fields, the cluster name and the recipient's boot. (`boot`, `number`) strictly
    increases, which prevents replay.
    """

    sender: Peer
    to: Peer
    boot: Count
    number: Count
    body: Annotated[bytes, Bytes(80_000)]
    signature: Annotated[bytes, Bytes(64, 64)]


# --- transfer (links only) -----------------------------------------------------------

Bases = Annotated[bytes, Bytes(64 * 32, multiple=32)]


@frozen
class Interest(Message):
    """The sender starts or stops downloading this root. Reply with `Have`, then report progress."""

    root: Hash
    wanted: bool


@frozen
class Have(Message):
    """What the sender has of a root: 0 nothing, 1 the chunks in `bitmap`, 2 all.

    `offset` is the chunk index of the bitmap's first bit (a multiple of 8), least significant bit first.
    """

    root: Hash
    state: Annotated[int, Whole(2)]
    offset: Count
    bitmap: Annotated[bytes, Bytes(900_000)]


@frozen
class HaveMore(Message):
    """Chunks of this root that the sender has verified since its last `Have` or `HaveMore`."""

    root: Hash
    indices: Indices


@frozen
class GetPages(Message):
    """Requests manifest pages. `levels` and `indices` are parallel arrays.

    `bases` has, for each page, the hash of the requester's older page at that position (zeros for none).
    """

    request: Request
    root: Hash
    levels: Annotated[tuple[Annotated[int, Whole(16)], ...], Items(64)]
    indices: Annotated[tuple[Count, ...], Items(64)]
    bases: Bases = b""


@frozen
class Page(Message):
    """One manifest page. With `changes`, `data` is a delta (`content.manifest.page_changes`)."""

    request: Request
    root: Hash
    level: Annotated[int, Whole(16)]
    index: Count
    data: Annotated[bytes, Bytes(32 * 1024)]
    changes: bool = False


@frozen
class GetChunks(Message):
    """Requests chunks. Each is sent as a separate body, normally in this order.

    `priority` is an index into `config.settings.PRIORITIES`. With `compressed`, a body may be a zstd frame;
    it is one exactly if it is shorter than its chunk. The frame may be a delta against the requester's older
    chunk at the same index: `bases` has the hash of each such chunk (zeros for none). A shorter body may also
    be in the encoding of `weights/floats.py`. A longer body holds several chunks (`content/chunk_spans.py`).

    `referred` counts how often this holder has referred the requester to other peers that then delivered too
    little of this content. `is_update` says that the requester lacks only a small change, which goes first.
    """

    request: Request
    root: Hash
    indices: Annotated[tuple[Count, ...], Items(64)]
    priority: Annotated[int, Whole(4)] = 2
    compressed: bool = False
    bases: Bases = b""
    referred: Annotated[int, Whole(2)] = 0
    is_update: bool = False

    def base_of(self, index: int) -> bytes:
        """Return the hash of the requester's delta base for chunk `index`, or empty if it has none."""
        at = 32 * self.indices.index(index) if index in self.indices else len(self.bases)
        base = self.bases[at : at + 32]
        return base if any(base) else b""


@frozen
class ChunkPiece(Message):
    """The header of one piece of a chunk body; `length` raw bytes follow on the stream.

    Only the link layer sees this message. State machines get `body_arrives` instead.
    """

    request: Request
    index: Count
    total: Annotated[int, Whole(2**24)]
    offset: Annotated[int, Whole(2**24)]
    length: Annotated[int, Whole(2**24, 1)]


@frozen
class CancelChunks(Message):
    """Cancels these chunks of a request, unless they are already being sent."""

    request: Request
    indices: Annotated[tuple[Count, ...], Items(64)]


@frozen
class Busy(Message):
    """Retry after `retry_after` seconds. Unless `reason` says otherwise, all upload slots are in use."""

    request: Request
    retry_after: float
    reason: Annotated[str, Text(200)] = ""


@frozen
class NoChunks(Message):
    """The sender cannot serve these chunks of `request`; empty `indices` means all of them.

    `others` are the concatenated ids of peers to try instead, which have the content or are downloading it.
    """

    request: Request
    root: Hash
    indices: Annotated[tuple[Count, ...], Items(64)]
    reason: Annotated[str, Text(200)]
    others: Annotated[bytes, Bytes(16 * 16, multiple=16)] = b""


# A `NoChunks.reason` that is followed by a kind: the sender's `exclude:` withholds that kind from us.
EXCLUDED_FROM = "you are excluded from "


# The bucket. These are sent only to members that advertise access to one, or that have sent one of them.

STORE, HURRY, FETCH, VERIFY = range(4)  # the actions of `BucketWanted`
MAX_BUCKET_VERSIONS = 64

_BucketEntries = Annotated[bytes, Bytes(72 * 1000, multiple=72)]


@frozen
class BucketWanted(Message):
    """Asks a member with keys to upload a version, to do so at once, to fetch it, or to read it back."""

    action: Count
    entry: Annotated[bytes, Bytes(72, 72)]


@frozen
class BucketNews(Message):
    """What the sender has learned first-hand about the bucket. `verified` answers the action `VERIFY`."""

    stored: _BucketEntries
    removed: _BucketEntries
    damaged: _BucketEntries = b""
    verified: Annotated[bytes, Bytes(72, multiple=72)] = b""


@frozen
class BucketListWanted(Message):
    """Requests the bucket's newest entries, unless the XOR of their hashes equals `digest`."""

    digest: Annotated[bytes, Bytes(16, 16)]


@frozen
class BucketList(Message):
    """One part of the answer to `BucketListWanted`. A last part without a first: nothing differs."""

    entries: _BucketEntries
    first: bool
    last: bool


@frozen
class BucketVersionsWanted(Message):
    """Requests the records of the versions that the bucket has of one artifact."""

    key_hash: Hash


@frozen
class BucketVersions(Message):
    """The answer to `BucketVersionsWanted`, newest first."""

    key_hash: Hash
    records: Annotated[tuple[Packed, ...], Items(MAX_BUCKET_VERSIONS)]


@frozen
class BucketBusy(Message):
    """The artifacts that the sender has been uploading or fetching for a while; replaces its last list."""

    key_hashes: Annotated[bytes, Bytes(32 * 64, multiple=32)]


def merged(first: Message, second: Message) -> Message | None:
    """Merge two messages into one if possible, so that many small files need few messages."""
    if isinstance(first, News) and isinstance(second, News) and len(first.records + second.records) <= 64:
        return News(first.records + second.records)
    if isinstance(first, Holding) and isinstance(second, Holding):
        only_adds = not (first.dropped or first.xor or second.dropped or second.xor)
        if only_adds and len(first.added) + len(second.added) <= 72 * 64:
            return Holding(first.added + second.added, b"")
    return None


# Tag -> message. Tags 10 to 19 are reserved for membership.
MESSAGES: dict[int, type[Message]] = {
    1: Hello,
    2: DialMe,
    3: CatalogRoot,
    4: BodyLane,
    5: KeysOffered,
    6: KeyProven,
    7: KeysUnknown,
    8: Echo,
    10: Ping,
    11: Ack,
    12: PingRequest,
    13: IndirectAck,
    14: Nack,
    15: Gossip,
    16: MembersPage,
    17: MetadataWanted,
    18: Metadata,
    20: News,
    21: NewsKnown,
    30: DigestStep,
    31: RecordsWanted,
    32: Records,
    33: CertificatesWanted,
    34: Certificates,
    35: SetRoots,
    36: NewGossipKey,
    37: BatchWanted,
    38: Batch,
    40: Holding,
    41: HoldingsDigest,
    42: HoldingsWanted,
    43: HoldingsList,
    44: Relayed,
    45: AbsentHolder,
    46: HistoryWanted,
    47: HistoryList,
    50: Interest,
    51: Have,
    52: HaveMore,
    53: GetPages,
    54: Page,
    55: GetChunks,
    56: ChunkPiece,
    57: CancelChunks,
    58: Busy,
    59: NoChunks,
    60: Offer,
    61: OfferAnswered,
    62: SignalForwarded,
    63: PledgeWanted,
    64: Pledged,
    65: SyncWanted,
    66: SyncDone,
    67: SharedPathWanted,
    68: SharedPath,
    69: ReportWanted,
    70: Report,
    71: DialBackWanted,
    72: DialBackResult,
    73: RelayWanted,
    74: RelayOffered,
    75: WallClock,
    76: VersionsWanted,
    77: EarlierOffer,
    78: Preview,
    80: VerifyWanted,
    81: Verified,
    86: FolderWanted,
    87: FolderListed,
    90: StreamsWanted,
    91: SegmentsReceived,
    92: RoundTrip,
    100: BucketWanted,
    101: BucketNews,
    102: BucketListWanted,
    103: BucketList,
    104: BucketVersionsWanted,
    105: BucketVersions,
    106: BucketBusy,
    110: Extensions,
    111: OutOfDate,
}

TAGS: dict[type[Message], int] = {message: tag for tag, message in MESSAGES.items()}
