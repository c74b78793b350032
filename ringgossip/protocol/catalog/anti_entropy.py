"""Anti-entropy: find the records that differ between our catalog and one peer's at a time.

Every probe carries the catalog's root hash. If a peer's root differs from ours for longer than rumors take to
spread, both sides walk their Merkle trees over a link, set by set. Certificates go first, because records are
verified against them. Each side then requests the entries that it lacks. Peers that agree exchange nothing
beyond the root.

That root excludes the optional sets: kinds that not every release knows, and the records of token nodes. Two
members that share optional sets exchange those roots when they connect, and periodically afterwards.

Routine versions reach most nodes late on purpose, so probes carry the root of the outline, which ignores them
(`live/rules/outline.py`). A root that matches our outline starts no walk. New links, and the
periodic rounds of a quiet node, compare exact roots.

A walk finds records in the order of their key hashes, so a newcomer to an old cluster would get the models
late, among many games and ended records. A peer that is far behind is therefore sent listed records first.
Models lead, and an empty `Records` follows the last of them.

Source: Demers et al. 1987, sections 1.3 and 1.5; Merkle walk as in Dynamo, section 4.7.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import batched, islice

from ringgossip.content.catalog import Catalog
from ringgossip.content.digest import HASHES, DigestEntry, Payload, Step, Walk, answer
from ringgossip.content.record import Record
from ringgossip.content.sets import CERTIFICATES, JOINED, SETS, kind_of
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import Address, PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.backlog import BATCH, RecordBacklog
from ringgossip.protocol.core import (
    LINK,
    NEVER,
    LimitHit,
    LinkId,
    NeedLink,
    Out,
    RandomSource,
    Send,
    SendArchived,
)
from ringgossip.protocol.interfaces.live import OutlineRules
from ringgossip.protocol.links.rate_limits import PeerQuota
from ringgossip.protocol.settings import AntiEntropySettings
from ringgossip.wire.messages import (
    CatalogRoot,
    Certificates,
    CertificatesWanted,
    DigestStep,
    Message,
    Records,
    RecordsWanted,
    SetRoots,
)

_LIMIT = "comparisons of its catalog"
_SET_ROOTS_TIMEOUT = 2.0  # seconds after the catalog root; only a linked peer sends them
_FAR_BEHIND = 256  # records that one step of a walk finds missing
_SENT_FIRST = 4000  # listed records; as many as may wait for their certificates at the receiver


@dataclass(slots=True)
class _Walking:
    partner: PeerId
    number: int
    sets: list[str]
    ends: float  # hard deadline, so that one slow partner cannot block walks with the others
    current: str = ""
    walk: Walk | None = None
    open_steps: dict[int, None] = field(default_factory=dict)
    next_step: int = 0
    deadline: float = NEVER


class AntiEntropy:
    """The state machine that compares catalogs. Missing records arrive as `Records` messages."""

    def __init__(
        self,
        *,
        settings: AntiEntropySettings,
        catalog: Catalog,
        outline: OutlineRules,
        rng: RandomSource,
        now: float,
        shared: Callable[[PeerId], Sequence[str]] = lambda peer: (),
        unverified: Callable[[], int] = lambda: 0,
    ) -> None:
        """`shared` returns the optional sets that both a member and this node support."""
        self._settings = settings
        self._shared = shared
        self._catalog = catalog
        self._outline = outline
        self._routine_until = -NEVER  # Until then, other nodes may lack routine records that we have.
        self._exact_at = now + settings.exact_interval
        self._rng = rng
        self.backlog = RecordBacklog(catalog, unverified)
        self._linked: dict[PeerId, bool] = {}  # -> whether it was sent the listed records
        # Peers whose catalog root differs from ours: peer -> (time it first differed, its root).
        self._differs: dict[PeerId, tuple[float, bytes]] = {}
        # Linked peers that disagree with us on an optional record set: peer -> time it first differed.
        self._apart: dict[PeerId, float] = {}
        self._agreed: dict[PeerId, float] = {}
        self._walking: _Walking | None = None
        self._wanted_until = -NEVER
        self._pause_until = now
        self._next_round = now + settings.interval * rng.random()
        self._number = rng.getrandbits(31)
        self._credit_at = NEVER
        # `backlog.taken` once all is requested that the walk to be counted, and the latest walk, have found.
        self._credit_after = self._walk_after = 0
        self._quota = PeerQuota(settings.units_each_second, settings.units_at_once)
        self.exchanges = 0  # completed comparisons, including those where the roots matched
        self._sets_due: float | None = None  # until when the first comparison waits for the optional sets

    # --- detecting differences --------------------------------------------------------------------

    def agrees(self, peer: PeerId, root: bytes, now: float) -> bool:
        """Count a completed comparison if the peer's catalog root still matches ours.

        Return False if the root differs or a difference is already recorded. This changes no deadline.
        The root says nothing of logs, folders and token nodes, so the first comparison waits for their roots.
        """
        if root != self._catalog.root or peer in self._differs:
            return False
        self._agreed[peer] = now
        if self._sets_due is None:
            self._sets_due = now + _SET_ROOTS_TIMEOUT if self._shared(peer) else now
        if self.exchanges or now >= self._sets_due:
            self.exchanges += 1
        return True

    def expect_differences(self, until: float) -> None:
        """Compare only outlines for a while, because a routine version is on its way to the others."""
        self._routine_until = until

    def matches_outline(self, root: bytes) -> bool:
        """Return whether a root is that of our outline, and so says nothing about routine versions."""
        return root != self._catalog.root and root == self._outline.root()

    def _root(self, is_exact: bool) -> CatalogRoot:
        return CatalogRoot(self._catalog.root if is_exact else self._outline.root())

    def acquainted(self, now: float) -> None:
        """Wait for no optional set: the members of a formed cluster have already compared them."""
        self._sets_due = now

    def is_settled(self) -> bool:
        """Return whether a comparison has ended, and none is running or due for the optional sets."""
        is_idle = self._walking is None and not self._apart and not self.backlog
        return self.exchanges > 0 and is_idle and self._credit_at == NEVER

    def in_step(self) -> list[PeerId]:
        """Return the linked peers whose catalogs are not known to differ from ours."""
        return [peer for peer in self._linked if peer not in self._differs]

    def heard_root(self, peer: PeerId, root: bytes, now: float) -> Out:
        """Handle a peer's catalog root, from a ping, an ack or a `CatalogRoot` message."""
        if root == self._catalog.root:
            self._differs.pop(peer, None)
            self.agrees(peer, root, now)
            return []
        if self.matches_outline(root):
            return []
        since = self._differs.get(peer)
        # Store the latest root, but keep the time at which the roots first differed.
        if since is None or since[1] != root:
            self._differs[peer] = (since[0] if since is not None else now, root)
        return self.wake(now)

    def greeted(self, peer: PeerId, is_exact: bool = True) -> Out:
        """Send the roots of the optional sets to a peer whose abilities are now known."""
        shared = self._shared(peer) if peer in self._linked else ()
        # Omit empty token-node and folder sets: a peer that has such records announces them itself.
        listed = [set_ for set_ in shared if len(self._catalog.digest(set_)) or set_ in self._catalog.kinds]
        root_of = self._catalog.added_root if is_exact else self._outline.set_root
        roots = tuple((set_, root_of(set_)) for set_ in listed)
        return [Send(peer, SetRoots(roots), LINK)] if roots else []

    def _heard_set_roots(self, message: SetRoots, peer: PeerId, now: float) -> Out:
        shared = self._shared(peer)
        differing = [
            (set_, root)
            for set_, root in message.roots
            if set_ in shared and root != self._catalog.added_root(set_)
        ]
        if not differing:
            self._apart.pop(peer, None)
            if not self._apart:
                self._sets_due = now
                if not self.exchanges and peer in self._agreed:
                    self.agrees(peer, self._catalog.root, now)
            return []
        if all(root == self._outline.set_root(set_) for set_, root in differing):
            return []
        self._sets_due = now + self._settings.walk_timeout
        self._apart.setdefault(peer, now)
        return self.wake(now)

    def link_opened(self, peer: PeerId, now: float) -> Out:
        """Send our catalog root over the new link."""
        self._linked[peer] = False
        return [Send(peer, CatalogRoot(self._catalog.root), LINK), *self.wake(now)]

    def link_broken(self, peer: PeerId, now: float) -> Out:
        """Abort any walk with this peer."""
        self._linked.pop(peer, None)
        self.backlog.forget(peer)
        self._apart.pop(peer, None)
        if self._walking is not None and self._walking.partner == peer:
            self._walking = None
        return []

    def member_down(self, peer: PeerId) -> None:
        """Forget a member that is down."""
        self._differs.pop(peer, None)
        self._agreed.pop(peer, None)

    def wake(self, now: float) -> Out:
        """Time out a stalled walk, and start one with a peer whose root has differed for long enough."""
        out = self.backlog.wake(now)
        if now >= self._credit_at and self.backlog.taken < self._credit_after:
            self._credit_at = now + 2.0
        elif now >= self._credit_at:
            self._credit_at = NEVER
            self.exchanges += 1
        if self._walking is not None:
            if now < self._walking.deadline:
                return out
            self._differs.pop(self._walking.partner, None)
            self._apart.pop(self._walking.partner, None)
            self._walking = None
        if now >= self._next_round:
            self._next_round = now + self._settings.interval * (0.75 + 0.5 * self._rng.random())
            out += self._ask_roots(now)
        if self.backlog.taken < self._walk_after:
            self._pause_until = now + self._settings.again  # A walk would find the same again.
        if now < self._pause_until:
            return out
        return out + self._start_if_due(now)

    def _start_if_due(self, now: float) -> Out:
        """Walk with a peer that has differed for long enough, or request a link to one."""
        due = [peer for peer, (since, _) in self._differs.items() if now >= since + self._settings.settle]
        due += [peer for peer, since in self._apart.items() if now >= since + self._settings.settle]
        linked = [peer for peer in due if peer in self._linked]
        if linked:
            return self._start(self._any_of(linked), now)
        if not due or now < self._wanted_until:
            return []
        self._wanted_until = now + 2.0
        return [NeedLink(self._any_of(due))]

    def _any_of(self, peers: Sequence[PeerId]) -> PeerId:
        return peers[self._rng.getrandbits(16) * len(peers) >> 16]

    def expedite(self, now: float) -> Out:
        """Send our root to all linked peers now, so that those that differ start a comparison."""
        self._pause_until = now
        return [Send(peer, CatalogRoot(self._catalog.root), LINK) for peer in self._linked]

    def _ask_roots(self, now: float) -> Out:
        """Send our root to one linked peer that probes have not covered (UDP blocked, large cluster)."""
        out: Out = []
        is_exact = now >= self._routine_until or now >= self._exact_at
        if is_exact:
            self._exact_at = now + self._settings.exact_interval
        sharing = [peer for peer in self._linked if self._shared(peer)]
        if sharing:
            out += self.greeted(self._any_of(sharing), is_exact)
        quiet = [
            peer
            for peer in self._linked
            if now - self._agreed.get(peer, -NEVER) > self._settings.interval and peer not in self._differs
        ]
        if not quiet:
            return out
        peer = self._any_of(quiet)
        return [*out, Send(peer, self._root(is_exact), LINK)]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        walking = self._walking
        due = self._next_round if walking is None else walking.deadline
        due = min(due, self._credit_at, self.backlog.next_wakeup())
        if walking is not None:
            return due
        for since in self._apart.values():
            due = min(due, max(since + self._settings.settle, self._pause_until))
            break  # The first entry is the oldest, so no other is due sooner.
        for peer, (since, _) in self._differs.items():
            ready = max(since + self._settings.settle, self._pause_until)
            if peer in self._linked:
                # Entries are ordered by when they began to differ, so no later one is ready sooner.
                return min(due, ready)
            due = min(due, max(ready, self._wanted_until))
        return due

    # --- Merkle walk ------------------------------------------------------------------------------

    def _start(self, peer: PeerId, now: float) -> Out:
        self._number = self._number % (2**32 - 2) + 1
        sets = [
            *(SETS if peer in self._differs else ()),
            *(self._shared(peer) if peer in self._apart else ()),
        ]
        self._walking = _Walking(peer, self._number, sets, now + self._settings.longest_walk)
        return self._next_set(self._walking, now)

    def _next_set(self, walking: _Walking, now: float) -> Out:
        if not walking.sets:
            return self._finish(walking, now)
        walking.current = walking.sets.pop(0)
        walking.walk = Walk(self._catalog.digest(walking.current))
        return self._send_steps(walking, walking.walk.open(self._rng.getrandbits(8)), now)

    def _send_steps(self, walking: _Walking, payloads: list[Payload], now: float) -> Out:
        out: Out = []
        walking.deadline = min(now + self._settings.walk_timeout, walking.ends)
        for payload in payloads:
            walking.next_step += 1
            walking.open_steps[walking.next_step] = None
            message = DigestStep(walking.number, walking.current, walking.next_step, True, False, *payload)
            out.append(Send(walking.partner, message, LINK))
        return out

    def _finish(self, walking: _Walking, now: float) -> Out:
        self._walking = None
        self._differs.pop(walking.partner, None)
        self._apart.pop(walking.partner, None)
        self._pause_until = now + self._settings.again * (0.5 + 0.5 * self._rng.random())
        # Count the exchange after a delay, since its records are still in flight. Do not wait for equal
        # roots: under constant publishing they may never match.
        self._walk_after = self.backlog.taken + len(self.backlog)
        if self._credit_at == NEVER:
            self._credit_at, self._credit_after = now + 2.0, self._walk_after
        is_exact = now >= self._routine_until
        return [Send(walking.partner, self._root(is_exact), LINK), *self.greeted(walking.partner, is_exact)]

    def receive(self, message: Message, sender: PeerId, source: Address | LinkId, now: float) -> Out:
        """Handle an anti-entropy message. May raise `PeerMisbehaved`, which `PeerCore` handles."""
        match message:
            case CatalogRoot():
                differed = message.root not in (self._catalog.root, self._outline.root())
                aware = self._agreed.get(sender) == now or sender in self._differs
                out = self.heard_root(sender, message.root, now)
                if differed and not aware and sender in self._linked:
                    # Reply with our root, since the peer may not know that we differ.
                    out.append(Send(sender, CatalogRoot(self._catalog.root), LINK))
                return out
            case SetRoots():
                return self._heard_set_roots(message, sender, now)
            case DigestStep():
                if message.opener:
                    return self._answer(message, sender, now)
                return self._heard_answer(message, sender, now)
            case RecordsWanted():
                return self._send_records(message, sender, now)
            case CertificatesWanted():
                return self._send_certificates(message, sender, now)
        return []

    def _answer(self, message: DigestStep, sender: PeerId, now: float) -> Out:
        step = Step()
        # A member over its quota gets an empty reply, so it ends the walk and retries later. An unknown set
        # gets the same reply.
        if self._catalog.has_set(message.set) and self._quota.has(sender, now):
            asked = _payload(message)
            step = answer(self._catalog.digest(message.set), asked)
            self._quota.spend(sender, sum(map(_units, (asked, *step.replies))), now)
        replies = step.replies or [Payload(3, message.salt, 0, 0, b"", b"", b"")]
        out = self._listed_first(step, sender, now)
        out += [
            Send(
                sender,
                DigestStep(message.walk, message.set, message.step, False, number < len(replies) - 1, *reply),
                LINK,
            )
            for number, reply in enumerate(replies)
        ]
        if self._quota.is_spent(sender):
            out.append(LimitHit(sender, _LIMIT))
        return out + self._ask_for(message.set, step.theirs, sender, now)

    def _heard_answer(self, message: DigestStep, sender: PeerId, now: float) -> Out:
        walking = self._walking
        if (
            walking is None
            or walking.walk is None
            or sender != walking.partner
            or message.walk != walking.number
            or message.set != walking.current
            or message.step not in walking.open_steps
        ):
            return []
        try:
            step = walking.walk.receive(_payload(message))
        except PeerMisbehaved:
            self._walking = None
            self._differs.pop(sender, None)
            raise
        if not message.more:
            del walking.open_steps[message.step]
        out = self._listed_first(step, sender, now) + self._send_steps(walking, step.replies, now)
        out += self._ask_for(message.set, step.theirs, sender, now)
        if not walking.open_steps:
            out += self._next_set(walking, now)
        return out

    def _listed_first(self, step: Step, peer: PeerId, now: float) -> Out:
        """Send our listed records to a peer that lacks many, once per link."""
        catalog = self._catalog
        if self._linked.get(peer, True) or len(step.ours) < _FAR_BEHIND:
            return []
        self._linked[peer] = True
        sets, room, out = {*SETS, *self._shared(peer)}, _SENT_FIRST, Out()
        for kind in sorted(catalog.kinds, key=lambda kind: not KINDS[kind].has_checkpoints):
            packed = (record.packed for record in self._in_play(kind) if catalog.set_of(record) in sets)
            chosen = list(islice(packed, room))
            out += self._batches(chosen, peer)
            if KINDS[kind].has_checkpoints and len(chosen) < room:
                out.append(Send(peer, Records(()), LINK))
            room -= len(chosen)
        self._quota.spend(peer, _SENT_FIRST - room, now)
        return out

    def _in_play(self, kind: str) -> Iterator[Record]:
        """Yield the listed records, the latest arrivals first, and what can end one of them."""
        catalog, names = self._catalog, set[str]()
        for record in reversed(list(catalog.records(kind))):
            if record.series and catalog.unlisted(record) and record.attrs.cutoff:
                yield record
            elif record.name not in names and not catalog.unlisted(record):
                names.add(record.name)
                yield from catalog.by_precedence(kind, record.name)

    def _batches(self, packed: list[bytes], peer: PeerId) -> Out:
        parts = batched(packed, self._settings.batch, strict=False)
        return [Send(peer, Records(part), LINK) for part in parts]

    def _ask_for(self, set_: str, entries: list[DigestEntry], peer: PeerId, now: float) -> Out:
        if len(entries) >= _FAR_BEHIND and peer in self._linked and kind_of(set_) != CERTIFICATES:
            self.backlog.add(peer, set_, entries, now)
            return []
        parts = batched((key for key, _ in entries), BATCH, strict=False)
        return [Send(peer, RecordsWanted(set_, b"".join(part)), LINK) for part in parts]

    def _send_records(self, message: RecordsWanted, sender: PeerId, now: float) -> Out:
        if not self._quota.has(sender, now):
            # The requester is over its quota. Its next catalog comparison finds these records again.
            return [LimitHit(sender, _LIMIT)]
        self._quota.spend(sender, len(message.keys) / 32, now)
        keys = [message.keys[start : start + 32] for start in range(0, len(message.keys), 32)]
        if message.set in (CERTIFICATES, JOINED[CERTIFICATES]):
            found = [self._catalog.certificate_by_hash(key) for key in keys]
            ders = [certificate.der for certificate in found if certificate is not None]
            return [Send(sender, Certificates(part), LINK) for part in batched(ders, 200, strict=False)]
        if not self._catalog.has_set(message.set):
            return []
        records = [self._catalog.by_hash(message.set, key) for key in keys]
        out = self._batches([record.packed for record in records if record is not None], sender)
        digest, size = self._catalog.digest(message.set), self._settings.batch
        archived = [*filter(None, (digest.get(key) for key, record in zip(keys, records) if record is None))]
        return out + [SendArchived(sender, part) for part in batched(archived, size, strict=False)]

    def _send_certificates(self, message: CertificatesWanted, sender: PeerId, now: float) -> Out:
        if not self._quota.has(sender, now):
            return [LimitHit(sender, _LIMIT)]
        self._quota.spend(sender, len(message.peers) / 16, now)
        ders = []
        for start in range(0, len(message.peers), 16):
            certificate = self._catalog.certificate(PeerId(message.peers[start : start + 16]))
            if certificate is not None:
                ders.append(certificate.der)
        return [Send(sender, Certificates(tuple(ders)), LINK)] if ders else []


def _units(payload: Payload) -> float:
    """Return the cost of reading or building a payload, in `PeerQuota` units."""
    return 1 + len(payload.body) / (4 if payload.stage == HASHES else 64)


def _payload(message: DigestStep) -> Payload:
    return Payload(
        message.stage, message.salt, message.bits, message.width, message.nodes, message.counts, message.body
    )
