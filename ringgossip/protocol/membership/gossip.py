"""Membership gossip: the broadcast queues, and when and to whom they are sent.

Each broadcast is sent a bounded number of times to a few random members: on arrival, then once per interval.
A newer broadcast about the same member replaces it. Pings and acks piggyback state updates too. A gossip
datagram carries both state updates and node metadata; while both are queued, each is limited to its
share of the datagram. Broadcasts are serialized once and then concatenated.

Source: SWIM (Das et al. 2002), section 4.1.
"""

from collections.abc import Callable
from math import ceil, log10
from struct import Struct

from ringgossip.protocol.core import NEVER, Choose, Out, RandomSource
from ringgossip.protocol.membership.member_table import (
    ALIVE,
    DEAD,
    SUSPECT,
    UPDATE_BYTES,
    MemberEntry,
    MemberTable,
)
from ringgossip.protocol.membership.node_metadata import NodeMetadata
from ringgossip.protocol.membership.routes import Routes
from ringgossip.protocol.settings import GossipSettings
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT, Ack, Gossip, Ping

PULSE = Struct(">QIIQ8s")  # heartbeat: boot, incarnation, metadata version, member-list digest, catalog root
NO_ROOT = bytes(8)

_ROOM = MAX_DATAGRAM_PLAINTEXT - 16
_UPDATES_SHARE = 500  # bytes per datagram for state updates while metadata is queued too
_PING_ROOM = 600  # keeps probes small enough to get through a saturated uplink

# This many unsent metadata broadcasts indicate a mass join. Gossip then slows down, because push-pull sync
# delivers the metadata for a third of the work.
_MASS_JOIN = 8
_MASS_JOIN_PAUSE = 2.5  # gossip intervals between rounds during a mass join


class BroadcastQueue[Item]:
    """A broadcast queue with at most one entry per member. O(1) per entry put or taken."""

    __slots__ = ("_by_send_count", "waiting")

    def __init__(self) -> None:
        # The queued broadcasts, grouped by transmit count: item n holds those sent n times.
        self._by_send_count: list[dict[bytes, tuple[int, Item]]] = []
        self.waiting: dict[bytes, int] = {}  # member key -> transmit count

    def __len__(self) -> int:
        return len(self.waiting)

    @property
    def unsent(self) -> int:
        """The number of broadcasts that have never been sent."""
        return len(self._by_send_count[0]) if self._by_send_count else 0

    def put(self, key: bytes, size: int, item: Item) -> None:
        """Queue a broadcast of `size` bytes about a member, replacing any earlier one."""
        self.discard(key)
        self.waiting[key] = 0
        if not self._by_send_count:
            self._by_send_count.append({})
        self._by_send_count[0][key] = (size, item)

    def discard(self, key: bytes) -> None:
        """Drop the queued broadcast about a member, if any."""
        times = self.waiting.pop(key, None)
        if times is not None:
            del self._by_send_count[times][key]

    def known(self, key: bytes, times: int, limit: int) -> None:
        """Add `times` to a broadcast's transmit count, because a peer is spreading it too."""
        before = self.waiting.get(key)
        if before is not None:
            self._requeue(key, self._by_send_count[before].pop(key), before + times, limit)

    def _requeue(self, key: bytes, entry: tuple[int, Item], after: int, limit: int) -> None:
        if after >= limit:
            del self.waiting[key]
            return
        while after >= len(self._by_send_count):
            self._by_send_count.append({})
        self._by_send_count[after][key] = entry
        self.waiting[key] = after

    def take(self, room: int, limit: int) -> list[Item]:
        """Return up to `room` bytes of broadcasts, least sent first; drop each after `limit` sends."""
        taken: list[tuple[int, bytes, tuple[int, Item]]] = []
        for times, level in enumerate(self._by_send_count):
            while level:
                key, entry = level.popitem()
                if entry[0] > room:
                    level[key] = entry
                    break
                room -= entry[0]
                taken.append((times, key, entry))
        for times, key, entry in taken:
            self._requeue(key, entry, times + 1, limit)
        return [entry[1] for _, _, entry in taken]


class Broadcaster:
    """Owns the broadcast queues, and builds pings, acks and gossip messages from them."""

    def __init__(
        self,
        *,
        member_table: MemberTable,
        me: MemberEntry,
        factor: int,
        buddy: bool = True,
        heard_too: int = 0,
        root: Callable[[], bytes] = lambda: NO_ROOT,
    ) -> None:
        """Each broadcast is sent `factor` * ceil(log10(members + 1)) times.

        Receiving a broadcast that is already queued here counts as `heard_too` sends. With `buddy`
        (Lifeguard's buddy system), a ping or ack to a suspect carries the suspicion before any other update.
        """
        self.buddy = buddy
        self.me = me
        self._root = root  # the catalog root
        self.tag = me.meta.key[:4]
        self._member_table = member_table
        self._factor = factor
        self._heard_too = heard_too
        self._updates: BroadcastQueue[bytes] = BroadcastQueue()
        # Node metadata broadcasts have their own queue, because they are large.
        self.metas: BroadcastQueue[tuple[bytes, bytes]] = BroadcastQueue()
        self._pulse: bytes | None = None
        self._limit_of = (0, 0)

    def changed(self) -> None:
        """Invalidate the cached heartbeat."""
        self._pulse = None

    @property
    def pulse(self) -> bytes:
        """Our heartbeat, which every ping and ack carries."""
        pulse = self._pulse
        if pulse is None:
            me, digest = self.me, self._member_table.digest
            pulse = self._pulse = PULSE.pack(
                me.meta.boot, me.incarnation, me.meta.version, digest, self._root()
            )
        return pulse

    # --- broadcasts -------------------------------------------------------------------------------

    def broadcast(self, entry: MemberEntry, accuser: bytes) -> None:
        """Queue a broadcast of a member's current state."""
        self._updates.put(entry.meta.key, UPDATE_BYTES, entry.pack(accuser))

    def introduce(self, meta: NodeMetadata, certificate: bytes) -> None:
        """Queue a broadcast of a member's metadata. Pass `certificate` if the member is new."""
        size = len(meta.packed) + len(certificate) + 6
        if size > _ROOM:
            # Too large for one datagram: send the metadata without the certificate.
            size, certificate = min(len(meta.packed) + 3, _ROOM), b""
        self.metas.put(meta.key, size, (meta.packed, certificate))

    def forget(self, key: bytes) -> None:
        """Drop all queued broadcasts about this member."""
        self._updates.discard(key)
        self.metas.discard(key)

    def meta_known(self, key: bytes) -> None:
        """Count a duplicate of this member's metadata toward its transmit limit."""
        self.metas.known(key, self._heard_too, self._limit)

    def beginning_known(self, key: bytes) -> None:
        """Count a duplicate of this member's first "alive" update toward its transmit limit."""
        self._updates.known(key, self._heard_too, self._limit)

    def metas_known(self) -> None:
        """Drop the queued metadata, because other members already have it."""
        self.metas = BroadcastQueue()

    @property
    def has_news(self) -> bool:
        """Whether any broadcast is queued."""
        return bool(self._updates.waiting or self.metas.waiting)

    @property
    def _limit(self) -> int:
        """The transmit limit per broadcast. Source: SWIM section 4.1, memberlist's RetransmitMult."""
        members = self._member_table.live
        if self._limit_of[0] != members:
            self._limit_of = (members, self._factor * ceil(log10(members + 1)))
        return self._limit_of[1]

    # --- messages -----------------------------------------------------------------------

    def accuse(self, entry: MemberEntry) -> bytes:
        """Return the update that notifies a member of its state in our view, so that it can refute."""
        return entry.pack(self.tag)

    def updates(self, to: MemberEntry | None) -> bytes:
        """Return packed updates for `to`, starting with any accusation against it."""
        if (to is None or to.state == ALIVE) and not self._updates.waiting:
            return b""  # Fast path: most probes carry nothing.
        first = b""
        if to is not None and to.state != ALIVE and (self.buddy or to.state != SUSPECT):
            first = self.accuse(to)
        return first + self._take_updates(_PING_ROOM - len(first))

    def _take_updates(self, room: int) -> bytes:
        return b"".join(self._updates.take(room, self._limit)) if self._updates.waiting else b""

    def ping(self, number: int, to: MemberEntry) -> Ping:
        """Return a ping for `to`, with piggybacked updates."""
        return Ping(number, to.meta.key, self.pulse, self.updates(to))

    def ack(self, number: int, to: MemberEntry | None) -> Ack:
        """Return the ack for ping `number`, with piggybacked updates."""
        return Ack(number, self.pulse, self.updates(to))

    def gossip(self) -> Gossip | None:
        """Return the next gossip message, or None if nothing is queued."""
        updates = self._take_updates(_UPDATES_SHARE if self.metas.waiting else _ROOM)
        taken = self.metas.take(_ROOM - len(updates), self._limit) if self.metas.waiting else []
        metas = tuple(meta for meta, _ in taken)
        certificates = tuple(certificate for _, certificate in taken if certificate)
        return Gossip(updates, metas, certificates) if updates or metas else None


class Gossiper:
    """Runs gossip rounds while broadcasts are queued."""

    def __init__(
        self,
        *,
        settings: GossipSettings,
        member_table: MemberTable,
        routes: Routes,
        broadcaster: Broadcaster,
        rng: RandomSource,
        choose: Choose | None = None,
    ) -> None:
        self._settings = settings
        self._member_table = member_table
        self._routes = routes
        self._broadcaster = broadcaster
        self._rng = rng
        self._choose = choose
        self._started = 0.0
        self._last = -NEVER
        self._rounds = 0
        self.due = NEVER

    def start(self, now: float) -> None:
        """Set the time from which gossip intervals are counted."""
        self._started = now

    def expedite(self, now: float) -> None:
        """Schedule a round soon, because a new broadcast was queued."""
        settings = self._settings
        if settings.forward:
            self._rounds = 0
            at = max(now, self._last + (self._pause() if self._is_mass_join() else settings.forward_gap))
        else:
            # Keep to the fixed schedule; rounds with nothing to send are skipped.
            at = now + settings.interval - (now - self._started) % settings.interval
        self.due = min(self.due, at)

    def wake(self, now: float) -> Out:
        """Run one round: send queued broadcasts to `fanout` members."""
        settings = self._settings
        self._last = now
        self._rounds += 1
        out: Out = []
        member_table = self._member_table
        if self._choose is None:
            chosen = member_table.sample(self._rng, settings.fanout)
        else:
            known = {name: key for name, key in member_table.names.items() if key != member_table.me}
            others = [name for name, key in known.items() if member_table.by_key[key].state < DEAD]
            chosen = [known[name] for name in self._choose(others, settings.fanout)]
        for key in chosen:
            entry = self._member_table.by_key[key]
            message = self._broadcaster.gossip()
            if message is not None:
                out += self._routes.send(entry, message)
        if not self._broadcaster.has_news:
            self.due = NEVER
        elif not settings.forward:
            self.due = now + settings.interval
        else:
            # Rounds two and three follow quickly, to reach the members that the first one missed.
            pause = self._pause() * (0.3 if self._rounds <= 2 else 1.0)
            self.due = now + pause * (0.9 + 0.2 * self._rng.random())
        return out

    def _is_mass_join(self) -> bool:
        return self._settings.forward and self._broadcaster.metas.unsent >= _MASS_JOIN

    def _pause(self) -> float:
        return self._settings.interval * (_MASS_JOIN_PAUSE if self._is_mass_join() else 1.0)
