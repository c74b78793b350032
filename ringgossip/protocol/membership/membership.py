"""The membership state machine: SWIM with Lifeguard, plus list repair and partition healing.

This module dispatches messages and timers to the others in the package:

- `failure_detector` probes members, and suspects them before declaring them dead.
- `gossip` spreads state updates and node metadata.
- `member_table` orders updates, so that all views converge.
- `push_pull` compares member lists on joining, and when digests differ for longer than gossip takes. It also
  retries dead members, so that partitions heal.
- `releases` says which members are refused as too old.
- `seeds` dials the addresses through which this node joins.
- `member_states` tracks the other members, and `local_node` tracks this node.

Source: SWIM (Das et al. 2002); Lifeguard (Dadgar et al. 2018).
"""

from collections.abc import Callable, Iterable

from ringgossip.errors import PeerMisbehaved
from ringgossip.events import DatagramsBlocked
from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.member import Member
from ringgossip.protocol.core import (
    DATAGRAM,
    LINK,
    NEVER,
    Choose,
    Emit,
    HeartbeatReceived,
    MemberDown,
    MemberReached,
    Out,
    RandomSource,
    Send,
    Signer,
    Source,
    Stop,
)
from ringgossip.protocol.lag import Lag
from ringgossip.protocol.membership.failure_detector import LocalHealth, Prober
from ringgossip.protocol.membership.gossip import NO_ROOT, PULSE, Broadcaster, Gossiper
from ringgossip.protocol.membership.local_node import LocalNode
from ringgossip.protocol.membership.member_states import Expiry, MemberStates, Origin
from ringgossip.protocol.membership.member_table import (
    ALIVE,
    DEAD,
    LEFT,
    NOBODY,
    SUSPECT,
    MemberEntry,
    MemberTable,
    entry_of,
)
from ringgossip.protocol.membership.node_metadata import MemberMetadata, NodeMetadata, make_meta, read_meta
from ringgossip.protocol.membership.push_pull import PushPull, Reconnecting
from ringgossip.protocol.membership.routes import Routes, answer
from ringgossip.protocol.membership.seeds import CONFIGURED, Seeds
from ringgossip.protocol.settings import GossipSettings, MembershipSettings
from ringgossip.protocol.timers import Deadlines
from ringgossip.wire.messages import (
    Ack,
    Gossip,
    IndirectAck,
    MembersPage,
    Message,
    Metadata,
    MetadataWanted,
    Nack,
    Ping,
    PingRequest,
)

__all__ = ["Member", "Membership"]


_LEAVE_FANOUT = 64  # random members notified directly when this node leaves


class Membership:
    """The membership state machine. Inputs return effects and notices; queries return snapshots."""

    def __init__(
        self,
        *,
        cluster: str,
        signer: Signer,
        facts: MemberMetadata,
        seeds: tuple[Address, ...],
        boot: int,
        nonce: bytes,
        settings: MembershipSettings,
        gossip: GossipSettings,
        rng: RandomSource,
        certificates: Callable[[PeerId], NodeCertificate | None],
        ended: Callable[[NodeCertificate], NodeCertificate | None] = lambda certificate: None,
        extended: Callable[[NodeCertificate], NodeCertificate] = lambda certificate: certificate,
        catalog_root: Callable[[], bytes] = lambda: NO_ROOT,
        choose: Choose | None = None,
    ) -> None:
        """Raise `UsageError` if `facts` is invalid or too large for the node metadata.

        `ended` returns the certificate that revoked a given one, or None if it is valid. `extended` returns a
        certificate with the end that is in force. `choose` replaces the random choice of gossip partners.
        """
        meta = make_meta(signer, cluster, facts, boot, nonce, 1)
        me = entry_of(meta, 0, ALIVE)
        self.me = meta.peer
        self._member_table = MemberTable(meta, settings.most_members)
        self._routes = Routes(by_link_alone=meta.joined)
        self._table = self._member_table.by_key
        self._alive: tuple[PeerId, ...] | None = None  # cached result of `alive`
        self._members: tuple[Member, ...] = ()
        self._members_of: tuple[PeerId, ...] = ()  # the `_alive` value that `_members` was built from
        self._key = meta.key
        self._certificates = certificates
        self._settings = settings
        self._rng = rng
        self._deadlines = Deadlines()
        self._health = LocalHealth(settings.worst_health)
        self._broadcaster = Broadcaster(
            member_table=self._member_table,
            me=me,
            factor=gossip.retransmit,
            buddy=settings.buddy,
            heard_too=gossip.heard_too,
            root=catalog_root,
        )
        self._prober = Prober(
            settings=settings,
            member_table=self._member_table,
            routes=self._routes,
            broadcaster=self._broadcaster,
            health=self._health,
            deadlines=self._deadlines,
            rng=rng,
        )
        self._states = MemberStates(
            cluster=cluster,
            signer=signer,
            member_table=self._member_table,
            routes=self._routes,
            broadcaster=self._broadcaster,
            deadlines=self._deadlines,
            settings=settings,
            certificates=certificates,
            rng=rng,
            ended=ended,
            extended=extended,
        )
        self._local_node = LocalNode(
            cluster=cluster,
            signer=signer,
            member_table=self._member_table,
            broadcaster=self._broadcaster,
            health=self._health,
            deadlines=self._deadlines,
            next_number=self._prober.next_number,
        )
        self._seeds = Seeds(facts.addresses, settings, rng)
        self._seeds.replace(CONFIGURED, seeds, NEVER)
        self._push_pull = PushPull(
            settings=settings,
            member_table=self._member_table,
            routes=self._routes,
            broadcaster=self._broadcaster,
            states=self._states,
            local_node=self._local_node,
        )
        self._gossiper = Gossiper(
            settings=gossip,
            member_table=self._member_table,
            routes=self._routes,
            broadcaster=self._broadcaster,
            rng=rng,
            choose=choose,
        )
        self._reconnecting = Reconnecting(
            settings=settings,
            member_table=self._member_table,
            routes=self._routes,
            broadcaster=self._broadcaster,
            prober=self._prober,
            deadlines=self._deadlines,
            rng=rng,
        )
        self._expiry = Expiry(self._member_table, self._routes, self._states)
        self._closed = False
        self._handlers: dict[type[Message], Callable[..., Out]] = {
            Ping: self._hear_ping,
            Ack: self._hear_ack,
            PingRequest: self._prober.help,
            IndirectAck: self._on_indirect_ack,
            Nack: self._hear_nack,
            Gossip: self._push_pull.hear_gossip,
            MembersPage: self._push_pull.hear_page,
            MetadataWanted: self._push_pull.hear_wishes,
            Metadata: self._push_pull.hear_metas,
        }

    # --- queries ----------------------------------------------------------------------------------

    def name_of(self, peer: PeerId) -> str:
        """Return a peer's name, or a prefix of its id if the name is unknown."""
        entry = self._entry(peer)
        if entry is not None:
            return entry.meta.name
        certificate = self._certificates(peer)
        return certificate.name if certificate is not None else peer.hex()[:12]

    @property
    def own_meta(self) -> bytes:
        """Our packed metadata, as sent in a hello."""
        return self._table[self._key].meta.packed

    @property
    def state_digest(self) -> bytes:
        """The digest of all alive and suspect members; equal digests mean equal lists."""
        return self._member_table.digest.to_bytes(8, "big")

    def members(self) -> tuple[Member, ...]:
        """Return the current owner of every name, including this node and dead members, sorted by name."""
        alive = self.alive()
        if alive is self._members_of and alive:
            return self._members
        # Skip keys whose name was taken over, so that no name appears twice.
        owner, me = self._member_table.names, self._member_table.me
        found = [
            self._as_member(entry)
            for key, entry in self._table.items()
            if key == me or owner.get(entry.meta.name, key) == key
        ]
        self._members = tuple(sorted(found, key=lambda member: (member.name, member.peer)))
        self._members_of = alive
        return self._members

    def member(self, peer: PeerId) -> Member | None:
        """Return the member with this id, or None if it is unknown."""
        entry = self._entry(peer)
        return self._as_member(entry) if entry is not None else None

    def suspected(self, peer: PeerId) -> bool:
        """Return whether this member is currently suspected."""
        entry = self._table.get(peer[:8])
        return entry is not None and entry.state == SUSPECT

    def peer_named(self, name: str) -> PeerId | None:
        """Return the id of the member that owns a name."""
        key = self._member_table.names.get(name)
        return self._table[key].meta.peer if key is not None else None

    def addresses(self, peer: PeerId) -> list[Address]:
        """Return a member's addresses, starting with the one that last worked."""
        entry = self._entry(peer)
        return self._routes.addresses(entry) if entry is not None else []

    def datagram_address(self, peer: PeerId) -> Address | None:
        """Return a member's best datagram address, or None if datagrams cannot reach it."""
        entry = self._entry(peer)
        return self._routes.address(entry) if entry is not None else None

    def is_refused(self, peer: PeerId) -> bool:
        """Return whether this member's release is too old."""
        entry = self._entry(peer)
        return entry is not None and entry.meta.is_too_old

    def refused(self) -> list[Member]:
        """Return the refused members that seem to be running. Like all muted members, they show as left."""
        entries = filter(None, map(self._table.get, self._states.refused))
        return [self._as_member(entry) for entry in entries]

    def is_running_refused(self, name: str) -> bool:
        """Return whether the node of this name is among `refused`."""
        return self._member_table.names.get(name) in self._states.refused

    def is_muted(self, peer: PeerId) -> bool:
        """Return whether a peer is refused, or its certificate has expired or been revoked."""
        key = peer[:8]
        if key in self._table:
            return key in self._member_table.muted
        certificate = self._certificates(peer)
        return certificate is not None and self._states.ended(certificate) is not None

    def gone_since(self, peer: PeerId) -> float:
        """Return when this node learned that a member had died or left; `NEVER` for a living one."""
        return self._member_table.fallen.get(peer[:8], NEVER)

    def token_nodes(self) -> list[tuple[NodeCertificate, float]]:
        """Return each token node that has neither left nor been revoked, and when it died (or `NEVER`)."""
        return [
            (certificate, self._member_table.fallen.get(key, NEVER))
            for key, entry in self._table.items()
            if entry.meta.joined and entry.state != LEFT
            if (certificate := self._states.certificate_of(entry.meta.peer)) is not None
            if self._states.ended(certificate) is None
        ]

    def is_live(self, peer: PeerId) -> bool:
        """Return whether a peer is an alive or suspect member."""
        return peer in self.alive()

    def live_count(self) -> int:
        """Return the number of alive and suspect members."""
        return len(self.alive())

    def alive(self) -> tuple[PeerId, ...]:
        """Return all alive and suspect members, starting with this node unless it has left."""
        if self._alive is None:
            ours = (self.me,) if self._table[self._member_table.me].state < DEAD else ()
            # Use the table's insertion order, so that the result does not depend on when it is queried.
            me, muted = self._member_table.me, self._member_table.muted
            self._alive = (
                *ours,
                *[
                    entry.meta.peer
                    for key, entry in self._table.items()
                    if entry.state < DEAD and key != me and key not in muted
                ],
            )
        return self._alive

    def _entry(self, peer: PeerId) -> MemberEntry | None:
        entry = self._table.get(peer[:8])
        return entry if entry is not None and entry.meta.peer == peer else None

    def _as_member(self, entry: MemberEntry) -> Member:
        meta = entry.meta
        if meta.key in self._member_table.muted:
            return entry.as_member(LEFT)
        if entry.member is None:
            entry.member = entry.as_member(entry.state)
        return entry.member

    # --- joining and leaving ----------------------------------------------------------------------

    def start(self, now: float) -> Out:
        """Start probing and dial the seeds."""
        self._local_node.start(now)
        self._prober.start(now)
        self._gossiper.start(now)
        self._push_pull.start(now)
        self._seeds.start(now)
        return self._seeds_due(now)

    def acquaint(self, metas: tuple[NodeMetadata, ...]) -> None:
        """Load these members as alive without a join, for simulations that start with a formed cluster."""
        self._member_table.fill(metas)
        self._alive = None
        self._broadcaster.changed()

    def leave(self, now: float) -> Out:
        """Announce our departure to linked members and a random sample, which gossip it to the rest."""
        self._local_node.leave(now)
        self._alive = None
        goodbye = Gossip(self._broadcaster.me.pack(), (), ())
        out: Out = [Send(peer, goodbye, LINK) for peer in self._routes.linked.values()]
        for key in self._member_table.sample(self._rng, _LEAVE_FANOUT):
            out += self._routes.send(self._table[key], goodbye)
        self._closed = True
        return out

    def change_metadata(self, facts: MemberMetadata, now: float) -> Out:
        """Update this node's metadata; raise `UsageError` if it is invalid or too large."""
        self._local_node.change_metadata(facts, now)
        return self._finish([], now)

    def clock_read(self, wall: int, now: float) -> Out:
        """Check certificates for expiry; `wall` is the current time in Unix seconds."""
        self._states.wall = wall
        return self._finish(self._expiry.recheck(now), now)

    def credentials_changed(self, now: float) -> Out:
        """Recheck certificates after a revocation or an extension, and mute or unmute members."""
        return self._finish(self._expiry.recheck(now), now)

    def catalog_changed(self) -> None:
        """Have the next heartbeat carry the new root of the catalog."""
        self._broadcaster.changed()

    # --- links -------------------------------------------------------------------------------

    def link_opened(self, peer: PeerId, address: Address, now: float) -> Out:
        """Handle a newly opened link to `peer`. Our hello has already been sent on it."""
        key = peer[:8]
        is_seed = self.seed_answered(address, peer)
        if peer == self.me:
            return []
        self._routes.linked[key] = peer
        out: Out = []
        entry = self._entry(peer)
        if self._push_pull.awaited(key) or entry is None or is_seed:
            out += self._push_pull.list_for(peer)
            if self._push_pull.is_young(now):
                for number, delay in enumerate(self._settings.list_follow_up):
                    self._deadlines.set((f"follow {number}", key), now + delay)
        if entry is not None and entry.state != ALIVE:
            out.append(Send(peer, Gossip(self._broadcaster.accuse(entry), (), ()), LINK))
        return out + self._prober.link_opened(key)

    def seeds(self) -> int:
        """Return the number of seeds, excluding this node."""
        return len(self._seeds)

    def is_seed(self, address: Address) -> bool:
        """Return whether an address is a seed, and not this node."""
        return address in self._seeds

    def seeds_answered(self) -> bool:
        """Return whether every configured seed has answered."""
        return self._seeds.all_answered()

    def seeds_failed(self) -> bool:
        """Return whether every seed has failed at least once."""
        return self._seeds.all_failed()

    def usurper(self) -> tuple[Address, str] | None:
        """Return an address that we advertise and the name of another member that answers there, if any."""
        found = self._seeds.usurper()
        entry = None if found is None else self._table.get(found[1])
        return None if found is None or entry is None else (found[0], entry.meta.name)

    def set_seeds(self, source: str, addresses: Iterable[Address], now: float) -> Out:
        """Replace the seeds of one source, and dial the new ones."""
        self._seeds.replace(source, addresses, now)
        return [] if self._closed else self._seeds_due(now)

    def seed_answered(self, address: Address, peer: PeerId) -> bool:
        """Record which peer answered at `address`, even on a dropped link; return whether it is a seed."""
        is_seed = self._seeds.answered(address, peer[:8])
        if peer == self.me:
            self._seeds.drop(address)
        self._schedule_seeds()
        return is_seed

    def link_broken(self, peer: PeerId, now: float) -> Out:
        """Handle a closed link by probing `peer` right away, since it may have crashed."""
        key = peer[:8]
        self._routes.linked.pop(key, None)
        entry = self._table.get(key)
        if entry is not None and entry.state < DEAD:
            self._prober.expedite(key, now)
        elif entry is None:
            # A seed that has no room for us closes the link before it sends its metadata.
            self._seeds.lost(key, now)
            self._schedule_seeds()
        return []

    def dial_failed(self, address: Address, peer: PeerId | None, now: float) -> Out:
        """Handle a failed dial; seeds are retried with backoff."""
        if peer is None:
            self._seeds.failed(address, now)
            if address in self._table[self._key].meta.facts.addresses and len(self.alive()) > 1:
                self._seeds.drop(address)  # It is ours, behind a NAT that does not loop connections back.
            self._schedule_seeds()
        return []

    def meta_heard(self, packed: bytes, from_peer: PeerId, now: float) -> Out:
        """Handle the metadata in a peer's hello."""
        try:
            meta = read_meta(packed)
        except PeerMisbehaved as error:
            return self._states.complain(from_peer, str(error), now)
        if meta.peer == self.me:
            where = str(meta.facts.addresses[0]) if meta.facts.addresses else ""
            return self._finish(
                self._local_node.meet(meta, where if from_peer == self.me else None, now), now
            )
        return self._finish(self._states.admit(meta, None, Origin(from_peer), now), now)

    def refused_heard(self, peer: PeerId, now: float) -> Out:
        """Handle a hello or a datagram of a peer whose release is too old."""
        self._seeds.refused(peer[:8], now)
        self._schedule_seeds()
        entry = self._entry(peer)
        if entry is None or not entry.meta.is_too_old:
            return []
        return self._states.refused_is_running(entry, now)

    def certificate_arrived(self, certificate: NodeCertificate, now: float) -> Out:
        """Handle a verified certificate, which pending metadata may be waiting for."""
        return self._finish(self._states.certificate_arrived(certificate, now), now)

    # --- messages ----------------------------------------------------------------------------

    def receive(self, message: Message, sender: PeerId, source: Source, now: float) -> Out:
        """Handle a message from a verified sender, ignoring types meant for other state machines."""
        handler = self._handlers.get(type(message))
        if handler is None or self._closed:
            return []
        if now > self._prober.due + self._settings.stalled_after:
            self._states.back_at = now  # after a stall, buffered messages may arrive before `wake` runs
        if sender == self.me:
            return self._finish(self._hear_ourselves(message, source, now), now)
        out: Out = handler(message, sender, source, now)
        return self._finish(out, now) if self._states.dirty or self._local_node.dirty else out

    def _finish(self, out: Out, now: float) -> Out:
        """Invalidate caches and schedule gossip and reconnects if the last input changed any state."""
        if not (self._states.dirty or self._local_node.dirty):
            return out
        self._states.dirty = self._local_node.dirty = False
        self._alive = None
        if self._broadcaster.has_news:
            self._gossiper.expedite(now)
        for item in out:
            if isinstance(item, MemberDown):
                self._seeds.lost(item.peer[:8], now)
                self._schedule_seeds()
                if not item.left:
                    self._reconnecting.add(item.peer[:8], now)
            elif isinstance(item, Stop):
                self._closed = True
        return out

    def _hear_ourselves(self, message: Message, source: Source, now: float) -> Out:
        """Handle a message sent with our own key: either our own message looped back, or a clone's."""
        if isinstance(message, Metadata):
            return self._push_pull.hear_metas(message, self.me, source, now)
        if isinstance(message, MetadataWanted):
            return self._push_pull.hear_wishes(message, self.me, source, now)
        if isinstance(message, Ping | Ack) and isinstance(source, Address):
            boot, mine = PULSE.unpack(message.pulse)[0], self._broadcaster.me.meta.boot
            if boot > mine:
                out = self._local_node.answered(boot, source, now)
                return out or self._push_pull.want((self._key,), (), self.me, source, now)
            if boot < mine and isinstance(message, Ping):
                return [
                    Send(source, Metadata((self.own_meta,), (), b""), DATAGRAM),
                    Send(source, self._broadcaster.ack(message.number, None), DATAGRAM),
                ]
        return []

    def _hear_ping(self, message: Ping, sender: PeerId, source: Source, now: float) -> Out:
        if message.target != self._key:
            return []  # meant for the previous owner of our address
        out: Out = []
        if message.updates:
            out += self._push_pull.hear_updates(message.updates, sender, source, now)
        entry = self._hear_heartbeat(message.pulse, sender, source, now, out)
        if entry is not None and type(source) is Address:
            self._routes.heard_from(entry, source, now)
        out.append(answer(sender, source, self._broadcaster.ack(message.number, entry)))
        return out

    def _hear_ack(self, message: Ack, sender: PeerId, source: Source, now: float) -> Out:
        out: Out = []
        if message.updates:
            out += self._push_pull.hear_updates(message.updates, sender, source, now)
        entry = self._hear_heartbeat(message.pulse, sender, source, now, out)
        ours = self._prober.acked(message.number, sender)
        if not ours:
            out += self._prober.relay_ack(message.number, sender[:8], message.pulse)
        if entry is not None:
            if isinstance(source, Address):
                if self._routes.answered(entry, source, now):
                    out.append(MemberReached(sender))
            elif ours and self._routes.answered_on_link(entry, now):
                out.append(Emit(DatagramsBlocked(entry.meta.name)))
        return out

    def _on_indirect_ack(self, message: IndirectAck, sender: PeerId, source: Source, now: float) -> Out:
        key = self._prober.acked_indirectly(message.number)
        entry = self._table.get(key) if key is not None else None
        if entry is None:
            return []
        self._routes.reached_through(entry, sender[:8])
        boot, incarnation, *_ = PULSE.unpack(message.pulse)
        return self._states.hear(entry, (boot, incarnation, ALIVE), NOBODY, now)

    def _hear_nack(self, message: Nack, sender: PeerId, source: Source, now: float) -> Out:
        self._prober.hear_nack(message.number)
        return []

    def _hear_heartbeat(
        self, pulse: bytes, sender: PeerId, source: Source, now: float, out: Out
    ) -> MemberEntry | None:
        """Apply the sender's heartbeat; return its updated state, or None if the sender is unknown."""
        boot, incarnation, version, digest, root = PULSE.unpack(pulse)
        key = sender[:8]
        entry = self._table.get(key)
        if entry is None or entry.meta.peer != sender:
            out += self._push_pull.want((), (key,), sender, source, now)
            return None
        meta = entry.meta
        if boot < meta.boot:
            # An older boot is a replay or a clone. Send the newer metadata, which makes a clone stop.
            out.append(answer(sender, source, Metadata((meta.packed,), (), b"")))
            return entry
        if boot > meta.boot or version > meta.version:
            out += self._push_pull.want((key,), (), sender, source, now)
        elif incarnation > entry.incarnation:
            out += self._states.hear(entry, (boot, incarnation, ALIVE), NOBODY, now)
            entry = self._table[key]
        if digest == self._member_table.digest:
            self._push_pull.agree(key)
        else:
            out += self._push_pull.differ(entry, now)
        if root != NO_ROOT:
            out.append(HeartbeatReceived(sender, root))
        return entry

    # --- timers -----------------------------------------------------------------------------------

    @property
    def lag(self) -> Lag:
        """How late this node's timers fire."""
        return self._health.lag

    def measure_lag(self, now: float) -> None:
        """Note how late our timers fire. Call before `wake`."""
        if (due := self.next_wakeup()) <= now:
            self._health.lag.timer_fired(due, now)

    def wake(self, now: float) -> Out:
        """Run the timers that are due."""
        out: Out = []
        if self._closed:
            return out
        if now >= self._prober.due:
            late = now - self._prober.due
            if late > self._settings.stalled_after:
                self._states.came_back(late, now)
            silent = self._prober.silent(now)
            if silent is not None:
                out += self._states.suspect(silent, now)
                out += self._push_pull.echo(silent)
            out += self._prober.wake(now)
        if now >= self._gossiper.due:
            out += self._gossiper.wake(now)
        while self._deadlines.heap and (name := self._deadlines.pop_due(now)) is not None:
            out += self._due(name[0], name[1], now)
        return self._finish(out, now)

    def _due(self, what: str, whom: bytes | int, now: float) -> Out:
        if isinstance(whom, bytes):
            if what == "suspicion":
                return self._states.suspicion_due(whom, now)
            if what == "refused":
                return self._states.check_refused(whom, now)
            if what == "warning":
                return self._push_pull.warn(self._table[whom])
            peer = self._routes.linked.get(whom)
            return self._push_pull.list_for(peer) if peer is not None else []
        if what == "nack":
            return self._prober.nack_due(whom, now)
        if what == "seeds":
            return self._seeds_due(now)
        if what == "revisit":
            return self._reconnecting.wake(now)
        if what == "challenge":
            return self._local_node.challenge_over(now)
        if what == "relay":
            self._prober.relay_over(whom)
        else:
            self._states.forget_old(now)
        return []

    def _seeds_due(self, now: float) -> Out:
        for address in self._seeds.due(now):
            # Do not dial a seed address that belongs to a live member.
            for key in self._member_table.others():
                entry = self._table[key]
                if entry.state == ALIVE and address in entry.meta.facts.addresses:
                    self._seeds.answered(address, key)
                    break
        out = self._seeds.wake(now)
        self._schedule_seeds()
        return out + self._push_pull.send_list_to_seeds(out)

    def _schedule_seeds(self) -> None:
        self._deadlines.set(("seeds", 0), self._seeds.next_wakeup())

    def next_wakeup(self) -> float:
        """Return when `wake` must next be called."""
        if self._closed:
            return NEVER
        probe, gossip = self._prober.due, self._gossiper.due
        due = gossip if gossip < probe else probe
        deadline = self._deadlines.next() if self._deadlines.heap else NEVER
        return deadline if deadline < due else due
