"""News of members: what is said, how often, when and to whom.

Each piece of news is told a bounded number of times, on arrival and then each
interval, to a few members drawn at random; a newer one about the same member
replaces it. Probes and their answers carry news too. A datagram of gossip has
room for two kinds, updates and cards; while both wait, neither gets more than
its share. What is told is packed once and spliced. Of those who joined by a token
only members are told that know of such (an ability): their news waits in queues of its own.
Source: SWIM (Das et al. 2002), section 4.1.
"""

from collections.abc import Callable
from math import ceil, log10
from struct import Struct
from typing import Generic, TypeVar

from ringgossip.protocol.core import NEVER, Choose, Draw, Out
from ringgossip.protocol.membership.member_table import (
    ALIVE,
    DEAD,
    SUSPECT,
    UPDATE_BYTES,
    MemberTable,
    Standing,
)
from ringgossip.protocol.membership.node_metadata import Card
from ringgossip.protocol.membership.routes import Routes
from ringgossip.protocol.settings import GossipSettings
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT, Ack, Gossip, Ping

Item = TypeVar("Item")

PULSE = Struct(">QIIQ8s")  # boot, incarnation, card version, digest of the list, root of the catalog
NO_ROOT = bytes(8)

_ROOM = MAX_DATAGRAM_PLAINTEXT - 16
_UPDATES_SHARE = 500  # bytes of a datagram that updates get while cards wait too
_PING_ROOM = 600  # probes stay short: they must get through on a full uplink

# So many cards never told yet are of members that came at once: lists bring them for a third of the work.
_CROWD = 8
_CROWD_PAUSE = 2.5  # intervals between two rounds then


class BroadcastQueue(Generic[Item]):
    """A queue of news, by member. O(1) for each piece put or taken."""

    __slots__ = ("_told", "waiting")

    def __init__(self) -> None:
        self._told: list[dict[bytes, tuple[int, Item]]] = []  # by how often it was told
        self.waiting: dict[bytes, int] = {}  # of whom there is news, and how often it was told

    def __len__(self) -> int:
        return len(self.waiting)

    @property
    def untold(self) -> int:
        """How many pieces were never taken."""
        return len(self._told[0]) if self._told else 0

    def put(self, key: bytes, size: int, item: Item) -> None:
        """Add news about a member, `size` bytes long, in place of what was said before."""
        self.discard(key)
        self.waiting[key] = 0
        if not self._told:
            self._told.append({})
        self._told[0][key] = (size, item)

    def discard(self, key: bytes) -> None:
        """Say nothing more about a member."""
        times = self.waiting.pop(key, None)
        if times is not None:
            del self._told[times][key]

    def known(self, key: bytes, times: int, limit: int) -> None:
        """Somebody tells us this too: count it as told so many times more."""
        before = self.waiting.get(key)
        if before is None:
            return
        entry = self._told[before].pop(key)
        after = before + times
        if after >= limit:
            del self.waiting[key]
            return
        while after >= len(self._told):
            self._told.append({})
        self._told[after][key] = entry
        self.waiting[key] = after

    def take(self, room: int, limit: int) -> list[Item]:
        """Return news of at most `room` bytes; each is forgotten once it was taken `limit` times."""
        taken: list[tuple[int, bytes, tuple[int, Item]]] = []
        for times, level in enumerate(self._told):
            while level:
                key, entry = level.popitem()
                if entry[0] > room:
                    level[key] = entry
                    break
                room -= entry[0]
                taken.append((times, key, entry))
        for times, key, entry in taken:
            times += 1
            if times >= limit:
                del self.waiting[key]
                continue
            if times == len(self._told):
                self._told.append({})
            self._told[times][key] = entry
            self.waiting[key] = times
        return [entry[1] for _, _, entry in taken]


class Broadcaster:
    """Keeps the broadcast queues, and packs their news into probes and answers."""

    __slots__ = (
        "_factor",
        "_heard_too",
        "_joined_cards",
        "_joined_updates",
        "_limit_of",
        "_member_table",
        "_old_pulse",
        "_pulse",
        "_updates",
        "buddy",
        "cards",
        "me",
        "root",
        "tag",
    )  # fmt: skip

    def __init__(
        self, member_table: MemberTable, me: Standing, factor: int, buddy: bool = True, heard_too: int = 0
    ) -> None:
        """`factor` times the logarithm of the number of members is how often news is told.

        Whoever tells us news that we tell too counts as `heard_too` tellings.

        With `buddy`, who is suspected hears that before all other news.
        """
        self.buddy = buddy
        self.me = me
        self.root: Callable[[], bytes] = lambda: NO_ROOT  # of the catalog
        self.tag = me.card.key[:4]
        self._member_table = member_table
        self._factor = factor
        self._heard_too = heard_too
        self._updates: BroadcastQueue[bytes] = BroadcastQueue()
        self.cards: BroadcastQueue[tuple[bytes, bytes]] = BroadcastQueue()  # they are large
        self._joined_updates: BroadcastQueue[bytes] = BroadcastQueue()
        self._joined_cards: BroadcastQueue[tuple[bytes, bytes]] = BroadcastQueue()
        self._pulse: bytes | None = None
        self._old_pulse: bytes | None = None
        self._limit_of = (0, 0)

    def changed(self) -> None:
        """Something that the pulse says is different now."""
        self._pulse = self._old_pulse = None

    @property
    def pulse(self) -> bytes:
        """What we say of ourselves all the time."""
        pulse = self._pulse
        if pulse is None:
            pulse = self._pulse = self._pack_pulse(self._member_table.digest)
        return pulse

    def _pulse_for(self, to: Card | None) -> bytes:
        """Return it with the digest that this member compares with."""
        if to is not None and to.hears_of_joined:
            return self._pulse or self.pulse
        if self._old_pulse is None:
            self._old_pulse = self._pack_pulse(self._member_table.digest_with(None))
        return self._old_pulse

    def _pack_pulse(self, digest: int) -> bytes:
        me = self.me
        return PULSE.pack(me.card.boot, me.incarnation, me.card.version, digest, self.root())

    # --- news ---------------------------------------------------------------------------

    def tell(self, standing: Standing, accuser: bytes) -> None:
        """Spread what we now believe of a member."""
        queue = self._joined_updates if standing.card.joined else self._updates
        queue.put(standing.card.key, UPDATE_BYTES, standing.pack(accuser))

    def introduce(self, card: Card, certificate: bytes) -> None:
        """Spread a card; with its certificate, if its owner is new."""
        size = len(card.packed) + len(certificate) + 6
        if size > _ROOM:
            # A card that fills more than a datagram should hold goes alone.
            size, certificate = min(len(card.packed) + 3, _ROOM), b""
        queue = self._joined_cards if card.joined else self.cards
        queue.put(card.key, size, (card.packed, certificate))

    def forget(self, key: bytes) -> None:
        """Say nothing more of this member."""
        for queue in (self._updates, self._joined_updates):
            queue.discard(key)
        for cards in (self.cards, self._joined_cards):
            cards.discard(key)

    def card_known(self, key: bytes) -> None:
        """Somebody tells us of a card that we have."""
        self.cards.known(key, self._heard_too, self._limit)
        self._joined_cards.known(key, self._heard_too, self._limit)

    def beginning_known(self, key: bytes) -> None:
        """Somebody tells us that one began, as we know."""
        self._updates.known(key, self._heard_too, self._limit)
        self._joined_updates.known(key, self._heard_too, self._limit)

    def cards_known(self) -> None:
        """Say no card again that waits: others have them."""
        self.cards = BroadcastQueue()

    @property
    def has_news(self) -> bool:
        """Tell whether anything waits to be told."""
        return bool(
            self._updates.waiting
            or self.cards.waiting
            or self._joined_updates.waiting
            or self._joined_cards.waiting
        )

    @property
    def untold(self) -> int:
        """How many cards were never told."""
        return self.cards.untold

    @property
    def _limit(self) -> int:
        """How often news is told; source: SWIM section 4.1, memberlist's RetransmitMult."""
        members = self._member_table.live
        if self._limit_of[0] != members:
            self._limit_of = (members, self._factor * ceil(log10(members + 1)))
        return self._limit_of[1]

    # --- messages -----------------------------------------------------------------------

    def accuse(self, standing: Standing) -> bytes:
        """Return the update that tells a member what is said of it."""
        return standing.pack(self.tag)

    def updates(self, to: Standing | None, room: int = _PING_ROOM) -> bytes:
        """Return updates for `to`; if it is accused, it must hear that first."""
        first = b""
        if to is not None and to.state != ALIVE and (self.buddy or to.state != SUSPECT):
            first = self.accuse(to)
        return first + self._take_updates(to, room - len(first))

    def _take_updates(self, to: Standing | None, room: int) -> bytes:
        taken = b"".join(self._updates.take(room, self._limit)) if self._updates.waiting else b""
        if self._joined_updates.waiting and _hears(to):
            taken += b"".join(self._joined_updates.take(room - len(taken), self._limit))
        return taken

    def _is_silent(self, to: Standing | None) -> bool:
        """Tell whether there is nothing to say to this member beside the pulse."""
        return (
            (to is None or to.state == ALIVE)
            and not self._updates.waiting
            and not (self._joined_updates.waiting and _hears(to))
        )

    def ping(self, number: int, to: Standing) -> Ping:
        """Return a probe of `to`."""
        updates = b"" if self._is_silent(to) else self.updates(to)
        return Ping(number, to.card.key, self._pulse_for(to.card), updates)

    def ack(self, number: int, to: Standing | None) -> Ack:
        """Return the answer to the ping of that number."""
        updates = b"" if self._is_silent(to) else self.updates(to)
        return Ack(number, self._pulse_for(None if to is None else to.card), updates)

    def gossip(self, to: Standing | None = None) -> Gossip | None:
        """Return the next datagram of news for this member, or None if there is none."""
        joined = bool(self._joined_cards.waiting) and _hears(to)
        updates = self._take_updates(to, _UPDATES_SHARE if joined or self.cards.waiting else _ROOM)
        room = _ROOM - len(updates)
        taken = self.cards.take(room, self._limit) if self.cards.waiting else []
        if joined:
            room -= sum(len(card) + len(certificate) + 6 for card, certificate in taken)
            taken += self._joined_cards.take(room, self._limit)
        cards = tuple(card for card, _ in taken)
        certificates = tuple(certificate for _, certificate in taken if certificate)
        return Gossip(updates, cards, certificates) if updates or cards else None


def _hears(to: Standing | None) -> bool:
    """Tell whether this member may hear of those who joined by a token; nobody knows it of a stranger."""
    return to is not None and to.card.hears_of_joined


class Gossiper:
    """Holds rounds while there is news."""

    __slots__ = (
        "_broadcaster",
        "_last",
        "_member_table",
        "_rng",
        "_rounds",
        "_routes",
        "_settings",
        "_started",
        "choose",
        "due",
    )  # fmt: skip

    def __init__(
        self,
        settings: GossipSettings,
        member_table: MemberTable,
        routes: Routes,
        broadcaster: Broadcaster,
        rng: Draw,
    ) -> None:
        self._settings = settings
        self._member_table = member_table
        self._routes = routes
        self._broadcaster = broadcaster
        self._rng = rng
        self.choose: Choose | None = None
        self._started = 0.0
        self._last = -NEVER
        self._rounds = 0
        self.due = NEVER

    def start(self, now: float) -> None:
        """Begin the count of intervals."""
        self._started = now

    def stop(self) -> None:
        """Say nothing more."""
        self.due = NEVER

    def hurry(self, now: float) -> None:
        """Something is new: hold a round soon."""
        settings = self._settings
        if settings.forward:
            self._rounds = 0
            at = max(now, self._last + (self._pause() if self._crowded() else settings.forward_gap))
        else:
            # Rounds run all the time; only those with news are held.
            at = now + settings.interval - (now - self._started) % settings.interval
        self.due = min(self.due, at)

    def wake(self, now: float) -> Out:
        """Tell a few members what is new."""
        settings = self._settings
        self._last = now
        self._rounds += 1
        out: Out = []
        member_table = self._member_table
        if self.choose is None:
            chosen = member_table.sample(self._rng, settings.fanout)
        else:
            known = {name: key for name, key in member_table.names.items() if key != member_table.me}
            others = [name for name, key in known.items() if member_table.by_key[key].state < DEAD]
            chosen = [known[name] for name in self.choose(others, settings.fanout)]
        for key in chosen:
            standing = self._member_table.by_key[key]
            message = self._broadcaster.gossip(standing)
            if message is not None:
                out += self._routes.send(standing, message)
        if not self._broadcaster.has_news:
            self.due = NEVER
        elif not settings.forward:
            self.due = now + settings.interval
        else:
            # The next two soon after the first: they reach those whom the first missed by chance.
            pause = self._pause() * (0.3 if self._rounds <= 2 else 1.0)
            self.due = now + pause * (0.9 + 0.2 * self._rng.random())
        return out

    def _crowded(self) -> bool:
        return self._settings.forward and self._broadcaster.untold >= _CROWD

    def _pause(self) -> float:
        return self._settings.interval * (_CROWD_PAUSE if self._crowded() else 1.0)
