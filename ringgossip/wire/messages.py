"""Every message, with its tag and its limits, in one table.

A message is a frozen dataclass; on the wire it is the msgpack array
`[tag, field, ...]`. Fields are plain: int, float, bool, str, bytes, tuples of
these, and `None` where a field is optional. Limits stand in the annotations
and are checked by `codec` before memory is taken. Lists of hashes travel as flat
bytes; records, cards and certificates as the bytes that their author packed.

A new message gets a new tag; a new field goes to the end with a default. Tags
are never used again for something else. Peers skip and count tags they do not
know, and ignore fields beyond those they know.
"""

from typing import Annotated

from ringgossip.frozen import frozen
from ringgossip.identity.keyring import MAX_ORDER_BYTES
from ringgossip.wire.fields import Bytes as Bytes
from ringgossip.wire.fields import Card as Card
from ringgossip.wire.fields import Certificate as Certificate
from ringgossip.wire.fields import Count as Count
from ringgossip.wire.fields import Hash as Hash
from ringgossip.wire.fields import Indices as Indices
from ringgossip.wire.fields import Items as Items
from ringgossip.wire.fields import Message as Message
from ringgossip.wire.fields import Packed as Packed
from ringgossip.wire.fields import Peer as Peer
from ringgossip.wire.fields import Request as Request
from ringgossip.wire.fields import Short as Short
from ringgossip.wire.fields import Text as Text
from ringgossip.wire.fields import Whole as Whole
from ringgossip.wire.proof import KeyProven as KeyProven
from ringgossip.wire.proof import KeysOffered as KeysOffered
from ringgossip.wire.proof import KeysUnknown as KeysUnknown

PROTOCOL_VERSION = 1

# What a datagram is filled up to: 1232 bytes with its seal, which pass whole through an MTU of 1280
# (the least that IPv6 allows, and Tailscale's) with the headers of IPv6 and UDP.
MAX_DATAGRAM_PLAINTEXT = 1183


# --- links: first words -----------------------------------------------------------


@frozen
class Hello(Message):
    """The first message in each direction of a link."""

    version: Annotated[int, Whole(2**16)]
    boot: Count
    nonce: Short
    card: Card


@frozen
class DialMe(Message):
    """The sender wants a link and cannot open one: please dial it (datagram)."""


@frozen
class CatalogRoot(Message):
    """The root of the sender's catalog, when a link opens and after a comparison."""

    root: Short


# --- membership -------------------------------------------------------------------------
#
# A key is the first half of a peer id. A pulse (32 bytes, big endian) is what a
# member says of itself all the time: boot 8, incarnation 4, version of its card 4,
# digest of its member list 8, root of its catalog 8 (zeros: not known yet).
# An update (25 bytes) is a statement about a member: key 8, boot 8, incarnation 4,
# state 1 (alive, suspect, dead, left), and 4 bytes more: in news the first half of
# the accuser's key, in a list of members the version of the card.

MemberKey = Annotated[bytes, Bytes(8, 8)]
Pulse = Annotated[bytes, Bytes(32, 32)]
Updates = Annotated[bytes, Bytes(25 * 52, multiple=25)]


@frozen
class Ping(Message):
    """Asks whether `target` is there. Either lane."""

    number: Request
    target: MemberKey
    pulse: Pulse
    updates: Updates


@frozen
class Ack(Message):
    """The answer to the ping of that number, where it came from."""

    number: Request
    pulse: Pulse
    updates: Updates


@frozen
class PingRequest(Message):
    """Please ping `target` for me."""

    number: Request
    target: MemberKey


@frozen
class Vouch(Message):
    """The target of that ping request answered, with this pulse."""

    number: Request
    pulse: Pulse


@frozen
class Nack(Message):
    """The target of that ping request has not answered; but I am here."""

    number: Request


@frozen
class Gossip(Message):
    """News of members: updates, changed cards, and certificates of newcomers."""

    updates: Updates
    cards: Annotated[tuple[Card, ...], Items(64)]
    certificates: Annotated[tuple[Certificate, ...], Items(64)]


@frozen
class MembersPage(Message):
    """All members whose keys lie from `low` to `high`, as the sender sees them.

    Answered with `Cards` for what we know better, and `CardsWanted` for what we lack.
    """

    low: MemberKey
    high: MemberKey
    states: Annotated[bytes, Bytes(25 * 5000, multiple=25)]


@frozen
class CardsWanted(Message):
    """Keys, joined: of the first the card is enough, of strangers the certificate is needed too."""

    known: Annotated[bytes, Bytes(8 * 5000, multiple=8)]
    strangers: Annotated[bytes, Bytes(8 * 5000, multiple=8)]


@frozen
class Cards(Message):
    """Cards and certificates that the other side lacks, and states that it holds older."""

    cards: Annotated[tuple[Card, ...], Items(100)]
    certificates: Annotated[tuple[Certificate, ...], Items(100)]
    states: Annotated[bytes, Bytes(25 * 5000, multiple=25)]


@frozen
class BodyLane(Message):
    """For links: the dialler opens a second connection for bodies; its name, a key each way."""

    token: Annotated[bytes, Bytes(16, 16)]
    dialler_key: Annotated[bytes, Bytes(32, 32)]
    acceptor_key: Annotated[bytes, Bytes(32, 32)]


@frozen
class StreamsWanted(Message):
    """For links: the acceptor asks the dialler for this many bulk connections in all."""

    count: Annotated[int, Whole(2**16, 1)]


@frozen
class SegmentsReceived(Message):
    """For links: acknowledges segments that arrived on bulk connections, by their numbers."""

    numbers: Indices


@frozen
class RoundTrip(Message):
    """For links: measures the round-trip time from end to end, also through proxies."""

    reply: bool


# --- rumors -------------------------------------------------------------------------


@frozen
class News(Message):
    """Records that are new to the teller; either lane."""

    records: Annotated[tuple[Packed, ...], Items(64)]


@frozen
class NewsKnown(Message):
    """Feedback: these record hashes (first 8 bytes each) were no news to us."""

    hashes: Annotated[bytes, Bytes(64 * 8, multiple=8)]


# --- anti-entropy (links only) ----------------------------------------------------


@frozen
class NewGossipKey(Message):
    """An order of the authority, with the key in it; said to members that were enrolled and know it."""

    order: Annotated[bytes, Bytes(MAX_ORDER_BYTES)]


@frozen
class SetRoots(Message):
    """The roots of sets that `CatalogRoot` does not cover, since not every version has them.

    Said only to members whose abilities name these sets.
    """

    roots: Annotated[tuple[tuple[Annotated[str, Text(32)], Short], ...], Items(64)]


@frozen
class DigestStep(Message):
    """One payload of a walk over the digests of one set; the last seven fields are content.walk's.

    Every step of the opener is answered by one or more of the other side with the
    same `walk` and `step`, all but the last with `more`.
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
    """Key hashes, joined, of records that we lack or hold older."""

    set: Annotated[str, Text(32)]
    keys: Annotated[bytes, Bytes(32 * 1000, multiple=32)]


@frozen
class Records(Message):
    """Records somebody asked for, or that the walk showed the other side to lack."""

    records: Annotated[tuple[Packed, ...], Items(500)]


@frozen
class CertificatesWanted(Message):
    """Peer ids, joined, whose certificates we need to judge records or cards."""

    peers: Annotated[bytes, Bytes(16 * 200, multiple=16)]


@frozen
class Certificates(Message):
    """Certificates, each proven by the authority's signature in it."""

    certificates: Annotated[tuple[Certificate, ...], Items(200)]


# --- who holds what (links only) -----------------------------------------------------


@frozen
class Holding(Message):
    """Versions of which the sender now has, or no longer has, a verified and synced copy.

    Each entry is a key hash (32), the sequence (8, big endian) and the root (32).
    With `xor`, what the sender holds after it, as in `HoldingsDigest`.
    """

    added: Annotated[bytes, Bytes(72 * 4000, multiple=72)]
    dropped: Annotated[bytes, Bytes(72 * 4000, multiple=72)]
    count: Count = 0
    xor: Annotated[bytes, Bytes(16)] = b""


@frozen
class HoldingsDigest(Message):
    """How many versions the sender holds, and the exclusive or of the hashes of their entries."""

    count: Count
    xor: Annotated[bytes, Bytes(16, 16)]


@frozen
class HoldingsWanted(Message):
    """Tell me all your holdings; our books differ."""


@frozen
class HoldingsList(Message):
    """All holdings of the sender, in parts; `first` empties the book, `last` closes it."""

    first: bool
    last: bool
    entries: Annotated[bytes, Bytes(72 * 4000, multiple=72)]


# --- replication: holding things for others, and what users ask for (links only) ------------------

# An entry (72 bytes) names a version as in `Holding`: key hash, sequence, root.

Entries = Annotated[bytes, Bytes(72 * 1000, multiple=72)]
Entry = Annotated[bytes, Bytes(72, 72, multiple=72)]


MAX_VERSIONS_WANTED = 500  # as many as one `Records` carries


@frozen
class VersionsWanted(Message):
    """Requests the records of these older versions. The reply is `Records`, or none if all are unknown."""

    entries: Annotated[bytes, Bytes(72 * MAX_VERSIONS_WANTED, multiple=72)]


@frozen
class Offer(Message):
    """Please hold these versions; each is answered by `OfferAnswered`, and at the end by `Holding`.

    `asked`: a user wants it, so that it counts as wanted whatever the role says.
    `priority` is a place in `config.words.PRIORITIES`; `rate` limits all of them
    together, in bytes a second, 0: no limit.
    """

    entries: Entries
    priority: Annotated[int, Whole(4)]
    asked: bool
    rate: Count


@frozen
class OfferAnswered(Message):
    """`code` is empty: they are being pulled; `present`: held already; `failed: why`; else a rule's."""

    entries: Entries
    code: Annotated[str, Text(200)]


@frozen
class SignalTold(Message):
    """A program said that this happened at `node`: a word of `events.SIGNALS`."""

    kind: Annotated[str, Text(64)]
    node: Annotated[str, Text(128)]
    config_key: Annotated[str, Text(128)]


@frozen
class PledgeWanted(Message):
    """Asks to keep these for ten minutes: the sender would let its own copies go.

    `exact`: a later version does not stand for one of these.
    """

    entries: Entries
    exact: bool = False


@frozen
class Pledged(Message):
    """These are kept (`granted`), or are not to be counted on."""

    entries: Entries
    granted: bool


@frozen
class VerifyWanted(Message):
    """Asks to hash all of this very version now, and then to pledge it. Answered by `Verified`."""

    entry: Entry


@frozen
class Verified(Message):
    """The copy is intact and is kept for ten minutes (`granted`), or is not to be counted on."""

    entry: Entry
    granted: bool


@frozen
class SyncWanted(Message):
    """Asks for the whole versions held of this kind; empty: of every kind. Answered by `SyncDone`."""

    request: Request
    kind: Annotated[str, Text(32)]


@frozen
class SyncDone(Message):
    """A part of what the sender holds; `last` ends the list."""

    request: Request
    last: bool
    entries: Entries


@frozen
class PlaceWanted(Message):
    """Asks where a copy of this very version lies on the shared disk. Answered by `Placed`."""

    entry: Entry


@frozen
class Placed(Message):
    """`place` is relative to the root of the shared disk, wherever that is mounted; empty: not on it."""

    entry: Entry
    place: Annotated[str, Text(4096)]


@frozen
class WallClock(Message):
    """The sender's wall clock in Unix seconds; enrolled members send it to those with `lifecycle`."""

    seconds: Count


# --- how members are doing (links only, and only while somebody looks) ----------------------------

# Kind, how many artifacts of it, and how many bytes.
Amounts = Annotated[tuple[tuple[Annotated[str, Text(32)], Count, Count], ...], Items(64)]

# An artifact on its way: its name, bytes here, bytes in all, bytes a second, and who gives them.
Arriving = tuple[
    Annotated[str, Text(512)],
    Count,
    Count,
    Count,
    Annotated[tuple[Annotated[str, Text(128)], ...], Items(4)],
]


@frozen
class ReportWanted(Message):
    """Asks what the receiver holds, lacks and transfers. Answered by `Report`.

    `others` are keys, joined, of members that the asker has no link with: what those say who
    are linked with the receiver is passed on.
    """

    others: Annotated[bytes, Bytes(8 * 64, multiple=8)] = b""


@frozen
class Report(Message):
    """How the sender is doing.

    `lacked` is what it wants and has not got, in bytes that are still to come. `arriving` names
    the largest of that which is being pulled. `received` and `sent` are bytes of chunks since
    it started, at most of the last day. `trouble`: what somebody should do there. `of`: the key of
    the member that said so, if that is not the sender.
    """

    held: Amounts
    lacked: Amounts
    arriving: Annotated[tuple[Arriving, ...], Items(16)]
    sending: Count
    received: Count
    sent: Count
    trouble: Annotated[str, Text(500)]
    of: Annotated[bytes, Bytes(8)] = b""


# --- can a member be reached? ---------------------------------------------------------------------


@frozen
class Echo(Message):
    """A datagram that is sent back as long as it came, with `answer` set; answers are not answered."""

    number: Request
    answer: bool
    filler: Annotated[bytes, Bytes(1183)]


@frozen
class KnockWanted(Message):
    """Please connect to `address`, one of those on my card, show this token, and say what came of it."""

    request: Request
    address: Annotated[str, Text(300)]
    token: Annotated[bytes, Bytes(16, 16)]


@frozen
class Knocked(Message):
    """What came of it: `reason` is empty if who asked was found. `clock`: Unix seconds at the sender."""

    request: Request
    reason: Annotated[str, Text(200)]
    clock: Count


# --- a third member connects two that do not reach each other -------------------------------------


@frozen
class BridgeWanted(Message):
    """Please connect me with `peer`; a second connection between us that begins with `token` is for that."""

    peer: Peer
    token: Annotated[bytes, Bytes(16, 16)]


@frozen
class BridgeOffered(Message):
    """`peer` wants a link with you; a second connection between us that begins with `token` leads there."""

    peer: Peer
    token: Annotated[bytes, Bytes(16, 16)]


# --- words through a third member -----------------------------------------------------------------


@frozen
class Relayed(Message):
    """A word about holdings from `sender` to `to`; whoever gets it from `sender` passes it on to `to`, once.

    `body` is packed: `Holding`, `HoldingsDigest`, `HoldingsWanted` or `HoldingsList`. The signature is
    the sender's, over all of this, the cluster and the recipient's boot; (`boot`, `number`) only rises.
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
    """The sender pulls this root (or no longer does): answer with `Have` and tell progress."""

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
    """Chunks the sender verified since its last word about this root."""

    root: Hash
    indices: Indices


@frozen
class GetPages(Message):
    """Manifest pages wanted: levels and indices side by side.

    `bases`: the hash of the page that the asker has in each of these places, zeros for none.
    """

    request: Request
    root: Hash
    levels: Annotated[tuple[Annotated[int, Whole(16)], ...], Items(64)]
    indices: Annotated[tuple[Count, ...], Items(64)]
    bases: Bases = b""


@frozen
class Page(Message):
    """One manifest page; with `changes` only what differs from the asker's (`content.manifest`)."""

    request: Request
    root: Hash
    level: Annotated[int, Whole(16)]
    index: Count
    data: Annotated[bytes, Bytes(32 * 1024)]
    changes: bool = False


@frozen
class GetChunks(Message):
    """Chunks wanted; each comes as a body of its own, in this order if nothing hinders.

    `priority` is the place of a word among `config.settings.PRIORITIES`. With `compressed` a body may be
    a zstd frame: it is one if it is shorter than its chunk. Its dictionary may be the chunk that the asker
    has in that place of an older version: `bases` has the hash of each, zeros for none.

    `referred`: how often this holder has sent the asker to others for this content, who brought too little.
    """

    request: Request
    root: Hash
    indices: Annotated[tuple[Count, ...], Items(64)]
    priority: Annotated[int, Whole(4)] = 2
    compressed: bool = False
    bases: Bases = b""
    referred: Annotated[int, Whole(2)] = 0

    def base_of(self, index: int) -> bytes:
        """Return the hash of the older chunk that the asker has in that place, empty for none."""
        at = 32 * self.indices.index(index) if index in self.indices else len(self.bases)
        base = self.bases[at : at + 32]
        return base if any(base) else b""


@frozen
class ChunkPiece(Message):
    """Header of a piece of a chunk's body: `length` raw bytes follow on the stream.

    Made and read by links alone; machines see `body_arrives`.
    """

    request: Request
    index: Count
    total: Annotated[int, Whole(2**24)]
    offset: Annotated[int, Whole(2**24)]
    length: Annotated[int, Whole(2**24, 1)]


@frozen
class CancelChunks(Message):
    """Chunks of a request that are no longer needed, if not yet begun."""

    request: Request
    indices: Annotated[tuple[Count, ...], Items(64)]


@frozen
class Busy(Message):
    """Ask again after so many seconds: all serving slots are taken, or for another `reason`."""

    request: Request
    retry_after: float
    reason: Annotated[str, Text(200)] = ""


@frozen
class NoChunks(Message):
    """What was asked for under `request` is not to be had here; `indices` empty means all of it.

    `others`: ids of peers that have it or get it now, to be asked instead.
    """

    request: Request
    root: Hash
    indices: Annotated[tuple[Count, ...], Items(64)]
    reason: Annotated[str, Text(200)]
    others: Annotated[bytes, Bytes(16 * 16, multiple=16)] = b""


def merged(first: Message, second: Message) -> Message | None:
    """Return one message that says what these two say, if there is one: many files then cost few."""
    if isinstance(first, News) and isinstance(second, News) and len(first.records + second.records) <= 64:
        return News(first.records + second.records)
    if isinstance(first, Holding) and isinstance(second, Holding):
        only_adds = not (first.dropped or first.xor or second.dropped or second.xor)
        if only_adds and len(first.added) + len(second.added) <= 72 * 64:
            return Holding(first.added + second.added, b"")
    return None


# Tag -> message. Membership owns 10 to 19.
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
    13: Vouch,
    14: Nack,
    15: Gossip,
    16: MembersPage,
    17: CardsWanted,
    18: Cards,
    20: News,
    21: NewsKnown,
    30: DigestStep,
    31: RecordsWanted,
    32: Records,
    33: CertificatesWanted,
    34: Certificates,
    35: SetRoots,
    36: NewGossipKey,
    40: Holding,
    41: HoldingsDigest,
    42: HoldingsWanted,
    43: HoldingsList,
    44: Relayed,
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
    62: SignalTold,
    63: PledgeWanted,
    64: Pledged,
    65: SyncWanted,
    66: SyncDone,
    67: PlaceWanted,
    68: Placed,
    69: ReportWanted,
    70: Report,
    71: KnockWanted,
    72: Knocked,
    73: BridgeWanted,
    74: BridgeOffered,
    75: WallClock,
    76: VersionsWanted,
    80: VerifyWanted,
    81: Verified,
    90: StreamsWanted,
    91: SegmentsReceived,
    92: RoundTrip,
}

TAGS: dict[type[Message], int] = {message: tag for tag, message in MESSAGES.items()}
