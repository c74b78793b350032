"""The interface of a protocol machine: the effects that it asks of the world, and its notices to others.

A machine gets inputs (messages, results, verbs) together with `now` and
returns a list of effects. It never waits, never raises for what a peer said,
and draws randomness only from the generator it was given, so that the same
inputs give the same effects, byte for byte, in production and in simulation.

The world performs effects in order and awaits none of them. What is slow comes
back as an input of `PeerCore`:

    Dial(address, peer)          link_opened(link, peer, certificate, address, dialled, now)
                                 | dial_failed(address, peer, reason, now)
    Knock(address, peer, ...)    knocked(peer, request, reason or empty, Unix seconds, now)
    (a link ends)                link_broken(link, reason, now)
    Send(to, message, lane)      at the other side: receive(message, sender, source, now)
    SendPages(...)               (the world answers with Page messages itself)
    SendChunk(...)               chunk_sent(peer, request, index, length, now, seconds that the line took)
                                 | chunk_unreadable(peer, request, root, index, now)
    (first piece of a body)      body_arrives(peer, request, index, length, now) -> AcceptBody or DiscardBody
    AcceptBody(...)              chunk_stored(peer, request, root, index, length, now)
                                 | chunk_bad(peer, request, root, index, reason, now): its sender is to blame
                                 | chunk_unstored(peer, request, root, index, reason, now): our disk is
                                 | base_lost(peer, request, root, index, now): what it is a patch of is gone
    VerifyRecords(batch, ...)    records_verified(batch, reasons, now): None for a good one
    Persist(record)              record_persisted(record, now): on disk | persist_failed(record, reason, now)
    Reserve(record)              reserved(root, manifest or None, now, manifest of an older version or None)
                                 | reserve_refused(root, reason, now)
    FindPages(root, pages)       pages_found(root, found, now): {page hash: bytes}
    BeginPartial(record, m)      partial_ready(root, have, copying, now), then while `copying` is not empty:
                                 chunks_copied(root, copied, failed, now)
    Finalise(record, ...)        finalised(record, path, now) | rejected(record, reason, final, now):
                                 `final` when the content is to blame, not the disk
    (a held copy is damaged)     copy_lost(record, reason, now, whether the user deleted its source)
    (an unknown file is a copy)  copy_found(record, now)
    (a source stays deleted)     source_deleted(record, now), repeated while we hold the version
    SendPledges(peer, copies)    (the world checks the files, and answers with Pledged messages itself)
    LookAt(record, place, peer)  looked(record, path or None, reason, now)
    VerifyCopy(record)           copy_verified(record, intact, now)
    TellPlace(peer, entry, ...)  (the world answers with a Placed message itself)

    (a publication)              Published(ticket, record, unchanged) | PublishRefused(ticket, reason)
    (a sync, a drain)            SyncAnswered(ticket, report) | DrainAnswered(ticket, report)

The current link of a peer is the last one opened that is not closed or broken:
the world makes a link current before it calls `link_opened`, and falls back to
the older one if the core closes the new. The `length` of a body is that of what travels: a
compressed one is shorter than its chunk. Sets of chunk indices are Python
integers used as bit sets: bit i is chunk i. Effects about a peer use its current
link; without one they are dropped, since `link_broken` has told the machines or
is about to.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple, NewType, Protocol, get_args

from ringgossip.content.manifest import Manifest
from ringgossip.content.record import NO_LIFE, ArtifactKey, Life, Record
from ringgossip.events import Event
from ringgossip.frozen import frozen
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.policy.eligibility import DiskUse
from ringgossip.protocol.requests.answers import DrainReport, SyncReport
from ringgossip.strategies import NEVER as NEVER
from ringgossip.wire.messages import Message

if TYPE_CHECKING:
    from ringgossip.identity.certificate import NodeCertificate
    from ringgossip.identity.keyring import KeyOrder

LinkId = NewType("LinkId", int)  # given by the world, never used twice in one boot


class Lane(Enum):
    """How a message travels, named by what is promised."""

    DATAGRAM = "datagram"  # may be lost, doubled, late
    LINK = "link"  # whole and in order until the link breaks


DATAGRAM = Lane.DATAGRAM
LINK = Lane.LINK


# --- talking --------------------------------------------------------------------


@frozen
class Dial:
    """Open a link to `address`; `peer` is whom we expect there, None for a seed."""

    address: Address
    peer: PeerId | None
    # Its other addresses failed too, and it did not dial us though we asked: dear ways are worth it now.
    last_resort: bool = False


@frozen
class Knock:
    """Connect to `address`, show `token`, and see whether the right answer comes; `peer` wants to know."""

    address: Address
    peer: PeerId
    request: int
    token: bytes


@frozen
class CloseLink:
    """End a link; no `link_broken` follows."""

    link: LinkId
    reason: str


class Send(NamedTuple):
    """DATAGRAM goes to an address, LINK to the peer at the other end.

    A tuple, because no effect is made as often.
    """

    to: PeerId | Address
    message: Message
    lane: Lane


@frozen
class SendPages:
    """Read manifest pages `(level, index)` of `root` and send each as a `Page`, or one `NoChunks`.

    `bases` are the hashes of the pages that the peer has in these places, empty for none: only what
    differs need be sent where that page is here too.
    """

    peer: PeerId
    request: int
    root: bytes
    pages: tuple[tuple[int, int], ...]
    bases: tuple[bytes, ...] = ()


@frozen
class SendChunk:
    """Read one chunk (a user's file is hashed before it is sent) and send its body in pieces.

    With `compress` it leaves as a zstd frame if that saves `least_gain` of its length; `base` is the hash of
    an older chunk that the peer has, which serves as dictionary if it is here too.
    """

    peer: PeerId
    request: int
    root: bytes
    index: int
    length: int
    compress: bool = False
    base: bytes = b""
    least_gain: float = 0.0


@frozen
class AcceptBody:
    """Receive the announced body, check it against `hash`, write it to its place in the partial file."""

    peer: PeerId
    request: int
    root: bytes
    index: int
    length: int
    hash: bytes


@frozen
class DiscardBody:
    """Read the announced body and throw it away."""

    peer: PeerId
    request: int
    index: int
    length: int


# --- keeping ----------------------------------------------------------------------


@frozen
class VerifyRecords:
    """Check signatures in worker threads; every record comes with the DER certificate that signed it."""

    batch: int
    records: tuple[tuple[Record, bytes], ...]


@frozen
class Persist:
    """Write a record to the index. For our own records the answer means: synced to disk."""

    record: Record


@frozen
class PersistCertificate:
    """Keep a certificate (DER) that the authority signed. Nothing comes back."""

    certificate: bytes


@frozen
class Reserve:
    """Set space aside for a whole new file. A manifest that is already on disk comes back with the answer."""

    record: Record


@frozen
class FindPages:
    """Look for manifest pages that some older version already gave us: `(level, index, hash)` each."""

    root: bytes
    pages: tuple[tuple[int, int, bytes], ...]


@frozen
class BeginPartial:
    """Open or resume the partial file; start copying chunks that lie elsewhere in our store.

    Chunks may come as patches of the content `base`, which is here; empty for none.
    """

    record: Record
    manifest: Manifest
    base: bytes = b""


@frozen
class Abandon:
    """Give the reservation back and close the partial file; keep what is verified if `keep`."""

    root: bytes
    keep: bool


@frozen
class Finalise:
    """Sync, check the kind's structure, rename into place, sync the folder.

    With `keep_predecessor` the version that was visible stays as `name@sequence`, pinned.
    """

    record: Record
    keep_predecessor: bool


@frozen
class Drop:
    """Delete a superseded version that nobody pulls any more (never the user's file, never a pinned one)."""

    record: Record


@frozen
class Evict:
    """Delete a copy that nobody counts on any more: others pledged to keep theirs (never the user's file)."""

    record: Record


@frozen
class VerifyCopy:
    """Hash all of our copy now."""

    record: Record


@frozen
class SendPledges:
    """Pledge to `peer` those of these copies that are intact on disk, and refuse the others."""

    peer: PeerId
    copies: tuple[tuple[bytes, Record], ...]  # the requested entry, and our version that stands for it


@frozen
class TellPlace:
    """Say to `peer`, who shares our disk, where on it our copy lies; `record` None: nowhere."""

    peer: PeerId
    entry: bytes
    record: Record | None


@frozen
class LookAt:
    """Look whether `place` on the disk that we share, which `peer` named, has the whole of `record`."""

    record: Record
    place: str
    peer: PeerId


@frozen
class Published:
    """The publication that came with `ticket` is this record: durable and told, or known already."""

    ticket: int
    record: Record
    unchanged: bool


@frozen
class PublishRefused:
    """The publication that came with `ticket` was not made; `again`: our disk is to blame, it may be yet."""

    ticket: int
    reason: str
    again: bool = False


@frozen
class Remember:
    """Write down what a user decided about an artifact (a persisted flag); sequence 0 forgets it."""

    key: ArtifactKey
    flag: str
    sequence: int


class KeyStep(Enum):
    """The steps of a change of gossip keys: open packets with the new one, seal with it, end all others."""

    OPEN = "open"
    USE = "use"
    END = "end"


@frozen
class ChangeKeys:
    """Take a step of the change that an order of the authority asks for, and write it down."""

    order: bytes
    step: KeyStep


# --- telling ------------------------------------------------------------------------


@frozen
class Spent:
    """What has left of our byte budgets; `day` counts days since 1970-01-01 UTC."""

    day: int = 0
    today: int = 0
    this_month: int = 0


@frozen
class PersistSpent:
    """Write down how much of the byte budgets has left. Nothing comes back."""

    spent: Spent


@frozen
class SyncAnswered:
    """The `sync` that came with `ticket` is over."""

    ticket: int
    report: SyncReport


@frozen
class DrainAnswered:
    """The `drain` that came with `ticket` is over."""

    ticket: int
    report: DrainReport


@frozen
class Tell:
    """Give an event to the application."""

    event: Event


@frozen
class Stop:
    """This peer must not go on; the world stops it with this one line."""

    reason: str


Effect = (
    Dial
    | Knock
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
    | BeginPartial
    | Abandon
    | Finalise
    | Drop
    | Evict
    | VerifyCopy
    | SendPledges
    | TellPlace
    | LookAt
    | Published
    | PublishRefused
    | Remember
    | PersistSpent
    | ChangeKeys
    | SyncAnswered
    | DrainAnswered
    | Tell
    | Stop
)

# --- notices: what machines say to each other; `peer` carries them, the world never sees them -------------

# Ways to a peer that work or fail each by itself.
BY_DIALLING = "dial"  # opening a link
BY_ASKING = "link"  # what we ask on it: chunks and pages
BY_BULK = "lane"  # the bulk connection beside it, by the word that scripts read in `status --json`


@frozen
class NeedLink:
    """A machine has something to say to `peer` on a link; `link_opened` answers, or nothing does."""

    peer: PeerId


@frozen
class MemberUp:
    """A member became reachable: joined, came back, or restarted (`boot` tells)."""

    peer: PeerId
    boot: int


@frozen
class MemberDown:
    """A member left (`left`) or was declared dead. Its data may still be fetched if a link works."""

    peer: PeerId
    left: bool


@frozen
class MemberReached:
    """A member that only others reached, or that was suspected, answers again."""

    peer: PeerId


@frozen
class RouteFailed:
    """Using a route to a peer came to nothing."""

    peer: PeerId
    route: str
    reason: str
    # It broke while it was in use, and took others along: once is enough to leave it alone for a while.
    in_use: bool = False


@frozen
class RouteWorked:
    """A route that had failed works."""

    peer: PeerId
    route: str


@frozen
class CardChanged:
    """A member, perhaps ourselves, says something else about itself than before."""

    peer: PeerId


@frozen
class WantChanged:
    """The rules decided anew about a version; `code` says why it is no longer wanted."""

    record: Record
    wanted: bool
    code: str = ""


@frozen
class OlderVersionKnown:
    """The record of an older version that a living member holds was verified; see `replicas/history.py`."""

    record: Record


@frozen
class PulseHeard:
    """A probe or its answer carried the root of the sender's catalog (8 bytes)."""

    peer: PeerId
    root: bytes


@frozen
class NeedCertificate:
    """A card or record was signed by somebody whose certificate we lack; `from_peer` relayed it."""

    signer: PeerId
    from_peer: PeerId


@frozen
class CertificateHeard:
    """Gossip brought a certificate, and it is our authority's: to be kept like one that was asked for."""

    certificate: "NodeCertificate"


@frozen
class LetGo:
    """A copy is removed: it expired, or it is beyond `keep` and `holders` pledged to keep theirs."""

    record: Record
    reason: str
    holders: tuple[PeerId, ...]


@frozen
class Expired:
    """The lifetime of this newest record has just ended."""

    record: Record


@frozen
class LimitHit:
    """A member has reached a limit on what it may cost us. `limit` says on what, in words for users.

    Or all have together that joined by one token: then `member` is the token's name.
    """

    member: PeerId | str
    limit: str


@frozen
class ReadableHere:
    """A version can be read where another node put it, on the disk that we share."""

    record: Record


@frozen
class UnreadableHere:
    """`holder` put a version on the disk that we share; it cannot be read here. `asked`: a user wants it."""

    record: Record
    holder: PeerId
    reason: str
    asked: bool


Notice = (
    NeedLink
    | MemberUp
    | MemberDown
    | MemberReached
    | RouteFailed
    | RouteWorked
    | CardChanged
    | WantChanged
    | OlderVersionKnown
    | PulseHeard
    | NeedCertificate
    | CertificateHeard
    | LetGo
    | Expired
    | LimitHit
    | ReadableHere
    | UnreadableHere
)

# For those who look at every item that machines return: a look at its type is cheapest.
NOTICES: frozenset[type] = frozenset(get_args(Notice))

# What machines return: effects for the world, and notices for each other.
Out = list[Effect | Notice]


class Notary(Protocol):
    """Everything a machine may ask of cryptography: real keys in production, free ones in simulation."""

    @property
    def certificate(self) -> "NodeCertificate":
        """Our own certificate."""
        ...

    def sign(self, data: bytes) -> bytes:
        """Sign with our node key."""
        ...

    def read_certificate(self, der: bytes) -> "NodeCertificate":
        """Return a certificate that our authority signed for our cluster, or raise `PeerMisbehaved`."""
        ...

    def read_key_order(self, packed: bytes) -> "KeyOrder":
        """Return an order that our authority signed for our cluster, or raise `PeerMisbehaved`."""
        ...

    def verify(self, certificate: "NodeCertificate", signature: bytes, data: bytes) -> bool:
        """Tell whether the holder of `certificate` signed `data` (about 100 us: records go to workers)."""
        ...


class Machine(Protocol):
    """The shape of every machine that has deadlines; other inputs are named verb_object(..., now)."""

    def wake(self, now: float) -> list[Effect | Notice]:
        """Do what is due. Waking early finds nothing due."""
        ...

    def next_wakeup(self) -> float:
        """Return when to be woken, on the clock of `now`; `NEVER` if there is nothing to wait for."""
        ...


class Draw(Protocol):
    """The part of `random.Random` that machines use: stable across Python versions."""

    def random(self) -> float:
        """Return a float in [0, 1)."""
        ...

    def getrandbits(self, k: int, /) -> int:
        """Return an integer of `k` random bits."""
        ...


Choose = Callable[[Sequence[str], int], Sequence[str]]
"""Chooses some of these members, by name; a program may hand it in to try another way of gossip."""


@frozen
class Draft:
    """Content that is ready to be published: hashed, checked, its manifest in the index."""

    ticket: int
    kind: str
    name: str
    size: int
    chunk_size: int
    root: bytes
    metadata: Mapping[str, str | int | float | bool | None]
    withdrawn: bool = False  # no content at all: the artifact is to end
    revive: bool = True  # what was withdrawn is published again although nothing of it has changed
    life: Life = NO_LIFE  # Without `published_at` it gets the present time.
    # Changes only the terms in `life` of our newest version, whose content, times and stamp stay.
    amends: bool = False


@frozen
class Restored:
    """What a store remembers when its peer starts.

    `holdings` are the versions of which this store has a verified, visible copy
    (the user's own file counts); `certificates` are DER.
    """

    store: bytes
    fresh: bool
    records: tuple[Record, ...]
    certificates: tuple[bytes, ...]
    holdings: tuple[Record, ...]
    paths: Mapping[tuple[str, str, str, int], str]
    flags: tuple[tuple[ArtifactKey, str, int], ...] = ()
    spent: Spent = Spent()  # what has left of the byte budgets
    keys: tuple[bytes, KeyStep] = (
        b"",
        KeyStep.END,
    )  # the last order for a gossip key, and how far it was done
    disk: DiskUse | None = None  # as it is when the peer starts; None: it cannot be told
    unpinned: frozenset[Record] = frozenset()  # of the older `holdings`, those that stay only as history
