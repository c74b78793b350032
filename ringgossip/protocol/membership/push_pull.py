"""Push-pull sync: compare member lists with seeds, with members, and with those declared dead.

Gossip delivers state updates, and missing node metadata is requested on demand. Full lists cost
O(members), so they are compared only on joining, and when a peer's digest differs from ours for longer than
gossip takes to converge. One side sends pages of states, and the other replies with what the first lacks. A
page covers a whole key range, so each is answered independently.

A "dead" update about a member that we consider alive, or only just began to suspect, is downgraded to
"suspect" so that the member can refute it: the sender may have been on the other side of a partition that has
healed. A real death on our side is preceded by a suspicion seconds earlier. List entries are older than
gossip, so "dead" in a list is always downgraded.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from ringgossip._base.bounded import put_newest
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.core import DATAGRAM, LINK, NEVER, Dial, NeedLink, Out, RandomSource, Send, Source
from ringgossip.protocol.membership.failure_detector import Prober
from ringgossip.protocol.membership.gossip import Broadcaster
from ringgossip.protocol.membership.local_node import LocalNode
from ringgossip.protocol.membership.member_states import MemberStates, Origin, Statement
from ringgossip.protocol.membership.member_table import (
    ALIVE,
    DEAD,
    SUSPECT,
    UPDATE_BYTES,
    MemberEntry,
    MemberTable,
    Update,
    read_updates,
)
from ringgossip.protocol.membership.node_metadata import NodeMetadata, read_meta
from ringgossip.protocol.membership.routes import Routes, answer
from ringgossip.protocol.settings import MembershipSettings
from ringgossip.protocol.timers import Deadlines
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT, Gossip, MembersPage, Metadata, MetadataWanted

# --- push-pull --------------------------------------------------------------------------------

LOWEST = bytes(8)
HIGHEST = b"\xff" * 8

_PAGE_ENTRIES = (MAX_DATAGRAM_PLAINTEXT - 32) // UPDATE_BYTES
DATAGRAM_ROOM = MAX_DATAGRAM_PLAINTEXT - 16
LINK_ROOM = 60_000
_MAX_METAS = 100


_MAX_ASKED = 512
_REQUEST_RETRY = 0.3  # seconds before the same metadata is requested again
_MAX_REQUEST_KEYS = 60  # max keys per datagram request
_MAX_PAGES = 24  # max datagrams per list; longer lists wait for a link
# During a mass join, a list page received by datagram is answered with only this many entries, starting at a
# different key for each requester.
_STARTER_ENTRIES = 8
_STARTUP_SECONDS = 5.0  # seconds after startup during which everything we learn is assumed known to others
_AGREEING_MEMBERS = 4  # stop broadcasting queued metadata once this many members report our digest
_MAX_REBROADCAST_ENTRIES = 16  # metadata from a sync reply is rebroadcast only up to this many entries
_MAX_GREETED = 64  # max members notified directly after a restart


@dataclass(slots=True)
class Difference:
    """The differences between a received page and our member list, in key order."""

    # Entries to send back: (member, include metadata, include certificate).
    better: list[tuple[MemberEntry, bool, bool]] = field(default_factory=list)
    wanted: list[bytes] = field(default_factory=list)
    strangers: list[bytes] = field(default_factory=list)
    heard: list[Update] = field(default_factory=list)


def pages(member_table: MemberTable, whole: bool) -> list[MembersPage]:
    """Return our member list for a peer: one page if `whole` (for a link), else datagram-sized pages."""
    listed = member_table.list_entries(LOWEST, HIGHEST)
    entries = [(key, entry.list_entry()) for key, entry in listed.items()]
    if whole:
        return [MembersPage(LOWEST, HIGHEST, b"".join(packed for _, packed in entries))]
    found = []
    low = LOWEST
    for start in range(0, len(entries), _PAGE_ENTRIES):
        part = entries[start : start + _PAGE_ENTRIES]
        last = start + _PAGE_ENTRIES >= len(entries)
        high = HIGHEST if last else part[-1][0]
        found.append(MembersPage(low, high, b"".join(packed for _, packed in part)))
        low = (int.from_bytes(high, "big") + 1).to_bytes(8, "big") if not last else low
    return found


def compare(page: MembersPage, member_table: MemberTable) -> Difference:
    """Find what the sender of a page lacks, and what we lack."""
    found = Difference()
    ours = member_table.list_entries(page.low, page.high)
    for update in read_updates(page.states):
        key, boot, incarnation, state, tail = update
        version = int.from_bytes(tail, "big")
        mine = ours.pop(key, None)
        if mine is None:
            if key not in member_table.by_key and state < DEAD:
                found.strangers.append(key)
            continue
        meta = mine.meta
        older_meta = (boot, version) < (meta.boot, meta.version)
        if (boot, version) > (meta.boot, meta.version):
            found.wanted.append(key)
        if (meta.boot, mine.incarnation, mine.state) > (boot, incarnation, state):
            found.better.append((mine, older_meta, False))
            continue
        if older_meta:
            found.better.append((mine, True, False))
        found.heard.append(update)
    found.better += [(mine, True, True) for mine in ours.values()]
    return found


def pack_metas(found: Iterable[tuple[MemberEntry, bytes, bytes]], room: int) -> Iterator[Metadata]:
    """Pack (member, metadata, certificate) entries into messages of at most `room` bytes.

    The metadata and certificate may be `b""`. A state is sent in the same message as its metadata, so that
    the receiver never mistakes an unknown dead member for a live one.
    """
    metas: list[bytes] = []
    certificates: list[bytes] = []
    states: list[bytes] = []
    left = room
    for entry, meta, certificate in found:
        size = UPDATE_BYTES + len(meta) + 3 + len(certificate) + 3
        if certificate and size > room:
            yield Metadata((), (certificate,), b"")
            size, certificate = size - len(certificate), b""
        if states and (size > left or len(states) >= _MAX_METAS):
            yield Metadata(tuple(metas), tuple(certificates), b"".join(states))
            metas, certificates, states, left = [], [], [], room
        left -= size
        states.append(entry.list_entry())
        if meta:
            metas.append(meta)
        if certificate:
            certificates.append(certificate)
    if states:
        yield Metadata(tuple(metas), tuple(certificates), b"".join(states))


class PushPull:
    """Handles received state updates, metadata and member lists."""

    def __init__(
        self,
        *,
        settings: MembershipSettings,
        member_table: MemberTable,
        routes: Routes,
        broadcaster: Broadcaster,
        states: MemberStates,
        local_node: LocalNode,
    ) -> None:
        self._settings = settings
        self._member_table = member_table
        self._routes = routes
        self._broadcaster = broadcaster
        self._states = states
        self._local_node = local_node
        self._table = self._member_table.by_key
        self._asked: dict[bytes, float] = {}
        self._differs_since = NEVER
        self._exchanged_at = -NEVER
        self._waiting: dict[bytes, None] = {}  # members to sync with as soon as a link opens
        self._started_at = -NEVER
        self._agreed_on = 0  # the digest that `_agreed` refers to
        self._agreed: dict[bytes, None] = {}  # members whose member-list digest equals `_agreed_on`
        # Members already notified of our restart; None unless we have learned that this run is a restart.
        self._greeted: dict[bytes, None] | None = None

    def start(self, now: float) -> None:
        """Record the start time."""
        self._started_at = now

    def is_young(self, now: float) -> bool:
        """Return whether this node started within the last few seconds."""
        return now - self._started_at < _STARTUP_SECONDS

    # --- state updates ----------------------------------------------------------------------------

    def hear_gossip(self, message: Gossip, sender: PeerId, source: Source, now: float) -> Out:
        """Handle a gossip message."""
        out: Out = []
        if message.metas:
            # A node that just started and has a link does not rebroadcast: most peers already know these
            # members, and list sync reaches the rest.
            spread = not (self._routes.linked and self.is_young(now))
            out += self._hear_packed(message.metas, message.certificates, {}, Origin(sender, spread), now)
        if message.updates:
            out += self.hear_updates(message.updates, sender, source, now)
        return out

    def hear_updates(self, packed: bytes, sender: PeerId, source: Source, now: float) -> Out:
        """Apply packed state updates, and request any missing metadata."""
        out: Out = []
        wanted: list[bytes] = []
        strangers: list[bytes] = []
        for key, boot, incarnation, state, accuser in read_updates(packed):
            entry = self._table.get(key)
            if entry is None:
                if state < DEAD:
                    strangers.append(key)
            elif boot > entry.meta.boot and key != self._member_table.me:
                wanted.append(key)
            elif state == ALIVE and incarnation == 0 and entry.has_begun(boot):
                self._broadcaster.beginning_known(key)
            else:
                if state == DEAD and self._doubts(entry, now):
                    state = SUSPECT
                out += self._apply_update(entry, (boot, incarnation, state), accuser, sender, source, now)
        if wanted or strangers:
            out += self.want(wanted, strangers, sender, source, now)
        return out

    def _doubts(self, entry: MemberEntry, now: float) -> bool:
        """Return whether to downgrade "dead" to "suspect": a real death follows a period of suspicion.

        The period restarts after a local stall, because messages buffered meanwhile are stale.
        """
        since = max(self._states.suspected_since(entry.meta.key), self._states.back_at)
        return self._settings.doubt_deaths and entry.state < DEAD and now < since + self._settings.doubt

    def _hear_states(self, updates: Iterable[Update], sender: PeerId, source: Source, now: float) -> Out:
        """Apply the entries of a peer's member list."""
        out: Out = []
        for key, boot, incarnation, state, _ in updates:
            entry = self._table.get(key)
            if entry is not None:
                if state == DEAD and entry.state < DEAD:
                    state = SUSPECT
                out += self._apply_update(entry, (boot, incarnation, state), sender[:4], sender, source, now)
        return out

    def _apply_update(
        self,
        entry: MemberEntry,
        stated: Statement,
        accuser: bytes,
        sender: PeerId,
        source: Source,
        now: float,
    ) -> Out:
        boot, incarnation, state = stated
        if entry.meta.key == self._member_table.me:
            refuted = self._local_node.hear(boot, incarnation, state, now)
            me = self._broadcaster.me
            if refuted or (state in (SUSPECT, DEAD) and boot == me.meta.boot and me.state == ALIVE):
                # Reply to the accuser directly, even if we refuted before: it may have missed that.
                return [answer(sender, source, Gossip(self._broadcaster.me.pack(), (), ()))]
            return []
        out = self._states.hear(entry, stated, accuser, now)
        return out + self.echo(entry)

    def echo(self, before: MemberEntry) -> Out:
        """Notify a member that has just become a suspect, so that it can refute."""
        after = self._table[before.meta.key]
        if self._broadcaster.buddy and before.state == ALIVE and after.state == SUSPECT:
            return self.warn(after)
        return []

    def warn(self, suspect: MemberEntry) -> Out:
        """Send a suspect the accusation against it."""
        return [*self._routes.send(suspect, Gossip(self._broadcaster.accuse(suspect), (), ()))]

    # --- node metadata ----------------------------------------------------------------------------

    def want(
        self, known: Iterable[bytes], strangers: Iterable[bytes], sender: PeerId, source: Source, now: float
    ) -> Out:
        """Request metadata, plus certificates for unknown members (`strangers`); rate-limited per key."""
        asked = self._asked
        first = [key for key in known if now >= asked.get(key, -NEVER) + _REQUEST_RETRY]
        second = [key for key in strangers if now >= asked.get(key, -NEVER) + _REQUEST_RETRY]
        if not first and not second:
            return []
        if isinstance(source, Address):
            first, second = first[:_MAX_REQUEST_KEYS], second[:_MAX_REQUEST_KEYS]
        for key in (*first, *second):
            put_newest(asked, key, now, _MAX_ASKED)
        return [answer(sender, source, MetadataWanted(b"".join(first), b"".join(second)))]

    def hear_wishes(self, message: MetadataWanted, sender: PeerId, source: Source, now: float) -> Out:
        """Answer a request for metadata."""
        found: list[tuple[MemberEntry, bool, bool]] = []
        for keys, with_certificate in ((message.known, False), (message.strangers, True)):
            for at in range(0, len(keys), 8):
                entry = self._table.get(keys[at : at + 8])
                if entry is not None:
                    found.append((entry, True, with_certificate))
        if isinstance(source, Address):
            del found[2 * _MAX_REQUEST_KEYS :]
        out = self._send_metas(found, sender, source)
        if message.known == self._member_table.me and self._greeted is None:
            self._greeted = {}
        return out + self._greet(now)

    def _greet(self, now: float) -> Out:
        """Send our metadata directly to other members if a peer knows us from an earlier boot.

        A first-time node is announced by the peers it joins through instead: when fifty nodes join at once,
        list sync is cheaper.
        """
        greeted = self._greeted
        if greeted is None or not self.is_young(now):
            return []
        hello = Gossip(b"", (self._broadcaster.me.meta.packed,), ())
        out: Out = []
        for key in self._member_table.others():
            if key not in greeted and len(greeted) < _MAX_GREETED:
                greeted[key] = None
                out += self._routes.send(self._table[key], hello)
        return out

    def _send_metas(self, found: list[tuple[MemberEntry, bool, bool]], sender: PeerId, source: Source) -> Out:
        def parts() -> Iterable[tuple[MemberEntry, bytes, bytes]]:
            for entry, with_meta, with_certificate in found:
                meta = entry.meta
                certificate = self._states.certificate_of(meta.peer) if with_certificate else None
                der = certificate.der if certificate is not None else b""
                yield entry, meta.packed if with_meta else b"", der

        room = DATAGRAM_ROOM if isinstance(source, Address) else LINK_ROOM
        return [answer(sender, source, message) for message in pack_metas(parts(), room)]

    def _hear_packed(
        self,
        packed: tuple[bytes, ...],
        certificates: tuple[bytes, ...],
        stated: dict[bytes, Statement],
        origin: Origin,
        now: float,
    ) -> Out:
        out: Out = []
        metas: list[NodeMetadata] = []
        for item in packed:
            try:
                metas.append(read_meta(item))
            except PeerMisbehaved as error:
                out += self._states.complain(origin.peer, str(error), now)
        if certificates and any(self._states.certificate_of(meta.peer) is None for meta in metas):
            out += self._states.learn(certificates, origin.peer, now)
        for meta in metas:
            known = self._table.get(meta.key)
            if meta.key == self._member_table.me:
                out += self._local_node.meet(meta, None, now)
            elif known is not None and known.meta.packed == meta.packed:
                self._broadcaster.meta_known(meta.key)
            else:
                # Always rebroadcast the sender's own metadata, and gossiped changes to known members.
                news = meta.peer == origin.peer or (meta.key in self._table and not stated)
                effective_origin = Origin(origin.peer) if news else origin
                out += self._states.admit(meta, stated.get(meta.key), effective_origin, now)
        return out

    def hear_metas(self, message: Metadata, sender: PeerId, source: Source, now: float) -> Out:
        """Handle a reply to a member list or to a metadata request."""
        if not message.metas and message.certificates:
            return self._states.learn(message.certificates, sender, now)
        updates = read_updates(message.states)
        stated = {key: (boot, incarnation, state) for key, boot, incarnation, state, _ in updates}
        spread = len(message.metas) <= _MAX_REBROADCAST_ENTRIES and not self.is_young(now)
        out = self._hear_packed(message.metas, message.certificates, stated, Origin(sender, spread), now)
        return out + self._hear_states(updates, sender, source, now) + self._greet(now)

    # --- member lists -----------------------------------------------------------------------------

    def list_for(self, peer: PeerId) -> Out:
        """Send our whole list over the link to `peer`, which replies with any newer entries."""
        return [Send(peer, page, LINK) for page in pages(self._member_table, True)]

    def send_list_to_seeds(self, dialled: Out) -> Out:
        """Send our list by datagram to the seeds being dialled: handshakes are slow during a mass join."""
        if self._routes.by_link_alone:
            return []
        seeds = [item.address for item in dialled if isinstance(item, Dial)]
        return [Send(address, page, DATAGRAM) for address in seeds for page in self._few_pages()]

    def _few_pages(self) -> list[MembersPage]:
        """Return our list as datagram-sized pages, or no pages if it is too long."""
        parts = pages(self._member_table, False)
        return parts if len(parts) <= _MAX_PAGES else []

    def hear_page(self, message: MembersPage, sender: PeerId, source: Source, now: float) -> Out:
        """Compare a page of a peer's list with ours; send what it lacks and request what we lack."""
        difference = compare(message, self._member_table)
        out = self._hear_states(difference.heard, sender, source, now)
        better = difference.better
        crowded = self._broadcaster.metas.unsent >= _STARTER_ENTRIES
        if isinstance(source, Address) and crowded and len(better) > _STARTER_ENTRIES:
            # Send only enough to get started. The link being opened delivers the rest at a third of the cost.
            first = next((at for at, (mine, *_) in enumerate(better) if mine.meta.key > sender[:8]), 0)
            better = (better[first:] + better[:first])[:_STARTER_ENTRIES]
        out += self._send_metas(better, sender, source)
        return out + self.want(difference.wanted, difference.strangers, sender, source, now)

    def agree(self, key: bytes) -> None:
        """Handle a matching digest, which shows that this member already has our queued metadata."""
        self._differs_since = NEVER
        if self._broadcaster.metas.waiting:
            if self._agreed_on != self._member_table.digest:
                self._agreed_on, self._agreed = self._member_table.digest, {}
            self._agreed[key] = None
            if len(self._agreed) >= _AGREEING_MEMBERS:
                self._broadcaster.metas_known()

    def differ(self, entry: MemberEntry, now: float) -> Out:
        """Handle a digest mismatch: compare lists if it lasts longer than gossip takes to converge."""
        settle = self._settings.list_settle
        if self._differs_since == NEVER:
            self._differs_since = now
        lasting = now - self._differs_since
        if (
            lasting < settle
            or now - self._exchanged_at < self._settings.list_gap
            # Wait for our list to settle, but not forever: under constant churn it never does.
            or (now - self._states.changed_at < settle and lasting < 8 * settle)
        ):
            return []
        self._exchanged_at = now
        key, peer = entry.meta.key, entry.meta.peer
        if key in self._routes.linked:
            return self.list_for(peer)
        parts = self._few_pages()
        address = self._routes.address(entry)
        if parts and address is not None:
            return [Send(address, page, DATAGRAM) for page in parts]
        if len(self._waiting) < _MAX_ASKED:
            self._waiting[key] = None
        return [NeedLink(peer)]

    def awaited(self, key: bytes) -> bool:
        """Return whether a sync with this member was waiting for a link, and clear that flag."""
        if key in self._waiting:
            del self._waiting[key]
            return True
        return False


# --- reconnecting -----------------------------------------------------------------------------

_LINK_SHARE = 0.25  # fraction of retries that also dial a link, in case datagrams are blocked
_REVISIT = ("revisit", 0)


class Reconnecting:
    """Pings dead members in turn, most recent death first, so that partitions heal.

    The ping carries the "dead" update, which a member that is still running refutes.
    """

    def __init__(
        self,
        *,
        settings: MembershipSettings,
        member_table: MemberTable,
        routes: Routes,
        broadcaster: Broadcaster,
        prober: Prober,
        deadlines: Deadlines,
        rng: RandomSource,
    ) -> None:
        self._settings = settings
        self._member_table = member_table
        self._routes = routes
        self._broadcaster = broadcaster
        self._prober = prober
        self._deadlines = deadlines
        self._rng = rng
        self._dead: list[bytes] = []

    def add(self, key: bytes, now: float) -> None:
        """Start retrying a member that was declared dead."""
        if key in self._dead:
            self._dead.remove(key)
        self._dead.insert(0, key)
        self._within(self._settings.revisit_interval, now)

    def _within(self, seconds: float, now: float) -> None:
        at = now + seconds * (0.75 + 0.5 * self._rng.random())
        self._deadlines.set(_REVISIT, min(at, self._deadlines.get(_REVISIT)))

    def wake(self, now: float) -> Out:
        """Ping the next dead member."""
        for _ in range(len(self._dead)):
            key = self._dead.pop(0)
            entry = self._member_table.by_key.get(key)
            if entry is None or entry.state != DEAD:
                continue
            self._dead.append(key)
            recent = now - self._member_table.fallen[key] < self._settings.revisit_recent
            self._within(
                self._settings.revisit_interval if recent else self._settings.revisit_late_interval, now
            )
            ping = self._broadcaster.ping(self._prober.next_number(), entry)
            addresses = self._routes.datagram_addresses(entry)
            out: Out = [Send(address, ping, DATAGRAM) for address in addresses[:2]]
            if not addresses or self._rng.random() < _LINK_SHARE:
                out.append(NeedLink(entry.meta.peer))
            return out
        return []
