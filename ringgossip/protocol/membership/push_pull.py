"""Push-pull sync: compare member lists with seeds, with members, and with those declared dead."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.core import DATAGRAM, LINK, NEVER, Dial, Draw, LinkId, NeedLink, Out, Send
from ringgossip.protocol.membership.failure_detector import Prober
from ringgossip.protocol.membership.gossip import Broadcaster
from ringgossip.protocol.membership.local_node import LocalNode
from ringgossip.protocol.membership.member_states import MemberStates, Origin, Statement
from ringgossip.protocol.membership.member_table import (
    ALIVE,
    DEAD,
    SUSPECT,
    UPDATE_BYTES,
    MemberTable,
    Standing,
    Update,
    read_updates,
)
from ringgossip.protocol.membership.node_metadata import Card, read_card
from ringgossip.protocol.membership.routes import Routes
from ringgossip.protocol.settings import MembershipSettings
from ringgossip.protocol.timers import Deadlines
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT, Cards, CardsWanted, Gossip, MembersPage, Message

# --- push-pull --------------------------------------------------------------------------------
#
# News brings statements; cards that are missing are asked for. Whole lists are compared with whom we join,
# and with whoever shows another digest than ours for longer than news takes to go round: pages of states
# there, what the other lacks back. A page says all that the sender knows of a range of keys, so each is
# answered by itself. It takes O(members), and is for those whose digests differ. Members that know of none
# who joined by a token hear nothing of these.
#
# "Dead" of a member that we hold alive, or began to suspect just now, is taken as an accusation, which the
# accused hears and can refute: the teller may have been on the other side of a partition that has healed. Who
# hears of a death in his own half has heard of the suspicion seconds before; what stands in a list is older,
# and no more than an accusation even then.

LOWEST = bytes(8)
HIGHEST = b"\xff" * 8

_PAGE_ENTRIES = (MAX_DATAGRAM_PLAINTEXT - 32) // UPDATE_BYTES
DATAGRAM_ROOM = MAX_DATAGRAM_PLAINTEXT - 16
LINK_ROOM = 60_000
_MAX_CARDS = 100

Source = Address | LinkId

_MAX_ASKED = 512
_ASK_AGAIN = 0.3  # seconds after which the same card is asked for again
_ASK_AT_ONCE = 60  # cards in one question by datagram
_MOST_PAGES = 24  # datagrams that one list may take; longer ones wait for a link
# While many join, so many cards answer a list that came by datagram; from another place for each who asks.
_A_START = 8
_YOUNG = 5.0  # seconds after the start in which all we hear is known elsewhere
_NO_NEWS = 4  # members that show our digest; cards that we would still tell are no news then
_FEW_CARDS = 16  # so many new cards in a list may be news elsewhere; more are not
_GREETED = 64  # members that hear from ourselves that we are back


@dataclass(slots=True)
class Difference:
    """What a page shows. Keys and standings, in the order of keys."""

    better: list[tuple[Standing, bool, bool]] = field(default_factory=list)  # send its card, its certificate
    wanted: list[bytes] = field(default_factory=list)
    strangers: list[bytes] = field(default_factory=list)
    heard: list[Update] = field(default_factory=list)


def pages(member_table: MemberTable, whole: bool, to: Card | None) -> list[MembersPage]:
    """Return our list for a member, as one page for a link or as pages of one datagram."""
    listed = member_table.list_entries(LOWEST, HIGHEST, to)
    entries = [(key, standing.list_entry()) for key, standing in listed.items()]
    if whole:
        return [MembersPage(LOWEST, HIGHEST, b"".join(entry for _, entry in entries))]
    found = []
    low = LOWEST
    for start in range(0, len(entries), _PAGE_ENTRIES):
        part = entries[start : start + _PAGE_ENTRIES]
        last = start + _PAGE_ENTRIES >= len(entries)
        high = HIGHEST if last else part[-1][0]
        found.append(MembersPage(low, high, b"".join(entry for _, entry in part)))
        low = (int.from_bytes(high, "big") + 1).to_bytes(8, "big") if not last else low
    return found


def compare(page: MembersPage, member_table: MemberTable, sender: Card | None) -> Difference:
    """Find what the sender of a page lacks, and what we lack."""
    found = Difference()
    ours = member_table.list_entries(page.low, page.high, sender)
    for update in read_updates(page.states):
        key, boot, incarnation, state, tail = update
        version = int.from_bytes(tail, "big")
        mine = ours.pop(key, None)
        if mine is None:
            if key not in member_table.by_key and state < DEAD:
                found.strangers.append(key)
            continue
        card = mine.card
        older_card = (boot, version) < (card.boot, card.version)
        if (boot, version) > (card.boot, card.version):
            found.wanted.append(key)
        if (card.boot, mine.incarnation, mine.state) > (boot, incarnation, state):
            found.better.append((mine, older_card, False))
            continue
        if older_card:
            found.better.append((mine, True, False))
        found.heard.append(update)
    found.better += [(mine, True, True) for mine in ours.values()]
    return found


def pack_cards(found: Iterable[tuple[Standing, bytes, bytes]], room: int) -> Iterator[Cards]:
    """Put standings, each with a card and a certificate or `b""`, into messages of at most `room` bytes.

    A state travels with its card, so that a dead stranger is never taken for a live one.
    """
    cards: list[bytes] = []
    certificates: list[bytes] = []
    states: list[bytes] = []
    left = room
    for standing, card, certificate in found:
        size = UPDATE_BYTES + len(card) + 3 + len(certificate) + 3
        if certificate and size > room:
            yield Cards((), (certificate,), b"")
            size, certificate = size - len(certificate), b""
        if states and (size > left or len(states) >= _MAX_CARDS):
            yield Cards(tuple(cards), tuple(certificates), b"".join(states))
            cards, certificates, states, left = [], [], [], room
        left -= size
        states.append(standing.list_entry())
        if card:
            cards.append(card)
        if certificate:
            certificates.append(certificate)
    if states:
        yield Cards(tuple(cards), tuple(certificates), b"".join(states))


class PushPull:
    """Reads and answers what is said of members."""

    __slots__ = (
        "_agreed",
        "_agreed_on",
        "_asked",
        "_broadcaster",
        "_differs_since",
        "_exchanged_at",
        "_greeted",
        "_local_node",
        "_member_table",
        "_routes",
        "_settings",
        "_started_at",
        "_states",
        "_table",
        "_waiting",
    )  # fmt: skip

    def __init__(
        self,
        settings: MembershipSettings,
        member_table: MemberTable,
        routes: Routes,
        broadcaster: Broadcaster,
        states: MemberStates,
        local_node: LocalNode,
    ) -> None:
        self._settings = settings
        self._member_table = member_table
        self._table = member_table.by_key
        self._routes = routes
        self._broadcaster = broadcaster
        self._states = states
        self._local_node = local_node
        self._asked: dict[bytes, float] = {}
        self._differs_since = NEVER
        self._exchanged_at = -NEVER
        self._waiting: dict[bytes, None] = {}  # with whom to compare as soon as there is a link
        self._started_at = -NEVER
        self._agreed_on = 0  # a digest,
        self._agreed: dict[bytes, None] = {}  # and who has shown the same
        # We are back from an earlier life, and said so to these; None: we are new, or were here all the time.
        self._greeted: dict[bytes, None] | None = None

    def start(self, now: float) -> None:
        """Begin as one who knows little."""
        self._started_at = now

    def is_young(self, now: float) -> bool:
        """Tell whether we started only just now."""
        return now - self._started_at < _YOUNG

    # --- statements -------------------------------------------------------------------------

    def hear_gossip(self, message: Gossip, sender: PeerId, source: Source, now: float) -> Out:
        """Take in a datagram of news."""
        out: Out = []
        if message.cards:
            # Whom one meets who begins, and has a link, most others know: lists bring it to the rest.
            spread = not (self._routes.linked and self.is_young(now))
            out += self._hear_packed(message.cards, message.certificates, {}, Origin(sender, spread), now)
        if message.updates:
            out += self.hear_updates(message.updates, sender, source, now)
        return out

    def hear_updates(self, packed: bytes, sender: PeerId, source: Source, now: float) -> Out:
        """Take in statements."""
        out: Out = []
        wanted: list[bytes] = []
        strangers: list[bytes] = []
        for update in read_updates(packed):
            key, boot, incarnation, state, accuser = update
            standing = self._table.get(key)
            if standing is None:
                if state < DEAD:
                    strangers.append(key)
            elif boot > standing.card.boot and key != self._member_table.me:
                wanted.append(key)
            elif state == ALIVE and incarnation == 0 and standing.has_begun(boot):
                self._broadcaster.beginning_known(key)
            else:
                if state == DEAD and self._doubts(standing, now):
                    update = (key, boot, incarnation, SUSPECT, accuser)
                out += self._weigh(standing, update, accuser, sender, source, now)
        if wanted or strangers:
            out += self.want(wanted, strangers, sender, source, now)
        return out

    def _doubts(self, standing: Standing, now: float) -> bool:
        """Tell whether "dead" is no more than an accusation: who dies was suspected for a while.

        What waited for us while we were away is as old as that.
        """
        since = max(self._states.suspected_since(standing.card.key), self._states.back_at)
        return self._settings.doubt_deaths and standing.state < DEAD and now < since + self._settings.doubt

    def _hear_states(self, updates: Iterable[Update], sender: PeerId, source: Source, now: float) -> Out:
        """Take in entries of somebody's list."""
        out: Out = []
        for key, boot, incarnation, state, tail in updates:
            standing = self._table.get(key)
            if standing is not None:
                if state == DEAD and standing.state < DEAD:
                    state = SUSPECT
                update = (key, boot, incarnation, state, tail)
                out += self._weigh(standing, update, sender[:4], sender, source, now)
        return out

    def _weigh(
        self, standing: Standing, update: Update, accuser: bytes, sender: PeerId, source: Source, now: float
    ) -> Out:
        key, boot, incarnation, state, _ = update
        if key == self._member_table.me:
            refuted = self._local_node.hear(boot, incarnation, state, now)
            me = self._broadcaster.me
            if refuted or (state in (SUSPECT, DEAD) and boot == me.card.boot and me.state == ALIVE):
                # Whoever accuses hears the answer first, also if he missed an earlier one.
                return [answer(sender, source, Gossip(self._broadcaster.me.pack(), (), ()))]
            return []
        out = self._states.hear(standing, (boot, incarnation, state), accuser, now)
        return out + self.echo(standing)

    def echo(self, before: Standing) -> Out:
        """If this member became a suspect just now, tell it, so that it can answer."""
        after = self._table[before.card.key]
        if self._broadcaster.buddy and before.state == ALIVE and after.state == SUSPECT:
            return self.warn(after)
        return []

    def warn(self, suspect: Standing) -> Out:
        """Tell a member what is said of it."""
        return [*self._routes.send(suspect, Gossip(self._broadcaster.accuse(suspect), (), ()))]

    # --- cards ------------------------------------------------------------------------------------

    def want(
        self, known: Iterable[bytes], strangers: Iterable[bytes], sender: PeerId, source: Source, now: float
    ) -> Out:
        """Ask for cards, and for the certificates of strangers; each not more often than makes sense."""
        asked = self._asked
        first = [key for key in known if now >= asked.get(key, -NEVER) + _ASK_AGAIN]
        second = [key for key in strangers if now >= asked.get(key, -NEVER) + _ASK_AGAIN]
        if not first and not second:
            return []
        if isinstance(source, Address):
            first, second = first[:_ASK_AT_ONCE], second[:_ASK_AT_ONCE]
        for key in (*first, *second):
            asked.pop(key, None)
            asked[key] = now
        while len(asked) > _MAX_ASKED:
            del asked[next(iter(asked))]
        return [answer(sender, source, CardsWanted(b"".join(first), b"".join(second)))]

    def hear_wishes(self, message: CardsWanted, sender: PeerId, source: Source, now: float) -> Out:
        """Send cards that somebody lacks."""
        asker = self._card_of(sender)
        hears = asker is not None and asker.hears_of_joined
        found: list[tuple[Standing, bool, bool]] = []
        for keys, with_certificate in ((message.known, False), (message.strangers, True)):
            for at in range(0, len(keys), 8):
                standing = self._table.get(keys[at : at + 8])
                if standing is not None and (hears or not standing.card.joined):
                    found.append((standing, True, with_certificate))
        if isinstance(source, Address):
            del found[2 * _ASK_AT_ONCE :]
        out = self._send_cards(found, sender, source)
        if message.known == self._member_table.me and self._greeted is None:
            self._greeted = {}
        return out + self._greet(now)

    def _greet(self, now: float) -> Out:
        """If somebody knows us from an earlier life, say to all at once that we are back.

        Who comes for the first time is told of by those it joins: where fifty do, lists cost less.
        """
        greeted = self._greeted
        if greeted is None or not self.is_young(now):
            return []
        hello = Gossip(b"", (self._broadcaster.me.card.packed,), ())
        out: Out = []
        for key in self._member_table.others():
            if key not in greeted and len(greeted) < _GREETED:
                greeted[key] = None
                out += self._routes.send(self._table[key], hello)
        return out

    def _send_cards(self, found: list[tuple[Standing, bool, bool]], sender: PeerId, source: Source) -> Out:
        def parts() -> Iterable[tuple[Standing, bytes, bytes]]:
            for standing, with_card, with_certificate in found:
                card = standing.card
                certificate = self._states.certificate_of(card.peer) if with_certificate else None
                der = certificate.der if certificate is not None else b""
                yield standing, card.packed if with_card else b"", der

        room = DATAGRAM_ROOM if isinstance(source, Address) else LINK_ROOM
        return [answer(sender, source, message) for message in pack_cards(parts(), room)]

    def _hear_packed(
        self,
        packed: tuple[bytes, ...],
        certificates: tuple[bytes, ...],
        stated: dict[bytes, Statement],
        origin: Origin,
        now: float,
    ) -> Out:
        out: Out = []
        cards: list[Card] = []
        for each in packed:
            try:
                cards.append(read_card(each))
            except PeerMisbehaved as error:
                out += self._states.complain(origin.peer, str(error), now)
        if certificates and any(self._states.certificate_of(card.peer) is None for card in cards):
            out += self._states.learn(certificates, origin.peer, now)
        for card in cards:
            known = self._table.get(card.key)
            if card.key == self._member_table.me:
                out += self._local_node.meet(card, None, now)
            elif known is not None and known.card.packed == card.packed:
                self._broadcaster.card_known(card.key)
            else:
                # What one says of itself is news, whatever it came with; so is what changes by gossip.
                news = card.peer == origin.peer or (card.key in self._table and not stated)
                told = Origin(origin.peer) if news else origin
                out += self._states.admit(card, stated.get(card.key), told, now)
        return out

    def hear_cards(self, message: Cards, sender: PeerId, source: Source, now: float) -> Out:
        """Take in a part of somebody's list."""
        if not message.cards and message.certificates:
            return self._states.learn(message.certificates, sender, now)
        updates = read_updates(message.states)
        stated = {key: (boot, incarnation, state) for key, boot, incarnation, state, _ in updates}
        spread = len(message.cards) <= _FEW_CARDS and not self.is_young(now)
        out = self._hear_packed(message.cards, message.certificates, stated, Origin(sender, spread), now)
        return out + self._hear_states(updates, sender, source, now) + self._greet(now)

    # --- lists --------------------------------------------------------------------------------------

    def list_for(self, peer: PeerId) -> Out:
        """Send our whole list on the link to `peer`; what it knows better comes back."""
        return [Send(peer, page, LINK) for page in pages(self._member_table, True, self._card_of(peer))]

    def _card_of(self, peer: PeerId) -> Card | None:
        standing = self._table.get(peer[:8])
        return None if standing is None else standing.card

    def knock(self, dialled: Out) -> Out:
        """Ask seeds that are dialled by datagram too: a handshake takes its time where many begin at once."""
        if self._routes.by_link_alone:
            return []
        seeds = [item.address for item in dialled if isinstance(item, Dial)]
        return [Send(address, page, DATAGRAM) for address in seeds for page in self._few_pages(None)]

    def _few_pages(self, to: Card | None) -> list[MembersPage]:
        """Return our list in datagrams, or nothing if it takes too many."""
        parts = pages(self._member_table, False, to)
        return parts if len(parts) <= _MOST_PAGES else []

    def hear_page(self, message: MembersPage, sender: PeerId, source: Source, now: float) -> Out:
        """Compare somebody's list with ours."""
        difference = compare(message, self._member_table, self._card_of(sender))
        out = self._hear_states(difference.heard, sender, source, now)
        better = difference.better
        crowded = self._broadcaster.untold >= _A_START
        if isinstance(source, Address) and crowded and len(better) > _A_START:
            # Enough to begin with; a link is being opened, and brings the rest at a third of the price.
            first = next((at for at, (mine, *_) in enumerate(better) if mine.card.key > sender[:8]), 0)
            better = (better[first:] + better[:first])[:_A_START]
        out += self._send_cards(better, sender, source)
        if difference.wanted or difference.strangers:
            out += self.want(difference.wanted, difference.strangers, sender, source, now)
        return out

    def agree(self, key: bytes) -> None:
        """A member's digest is ours: it has every card that we tell, or says so."""
        self._differs_since = NEVER
        if self._broadcaster.cards.waiting:
            if self._agreed_on != self._member_table.digest:
                self._agreed_on, self._agreed = self._member_table.digest, {}
            self._agreed[key] = None
            if len(self._agreed) >= _NO_NEWS:
                self._broadcaster.cards_known()

    def differ(self, standing: Standing, now: float) -> Out:
        """Another's digest is not ours: if that lasts longer than news takes, compare."""
        settle = self._settings.list_settle
        if self._differs_since == NEVER:
            self._differs_since = now
        lasting = now - self._differs_since
        if (
            lasting < settle
            or now - self._exchanged_at < self._settings.list_gap
            # Where something always changes, nothing ever settles.
            or (now - self._states.changed_at < settle and lasting < 8 * settle)
        ):
            return []
        self._exchanged_at = now
        key, peer = standing.card.key, standing.card.peer
        if key in self._routes.linked:
            return self.list_for(peer)
        parts = self._few_pages(standing.card)
        address = self._routes.address(standing)
        if parts and address is not None:
            return [Send(address, page, DATAGRAM) for page in parts]
        if len(self._waiting) < _MAX_ASKED:
            self._waiting[key] = None
        return [NeedLink(peer)]

    def awaited(self, key: bytes) -> bool:
        """Tell, once, whether lists were to be compared with this member as soon as there is a link."""
        if key in self._waiting:
            del self._waiting[key]
            return True
        return False


def answer(sender: PeerId, source: Source, message: Message) -> Send:
    """Return the way back to where something came from."""
    return Send(source, message, DATAGRAM) if isinstance(source, Address) else Send(sender, message, LINK)


# --- joining and reconnecting -----------------------------------------------------------------
#
# Find the others at first, and find them again: seeds, and members that were declared dead.
#
# A seed that does not answer is tried again within a second, then more slowly, for as long as we run; one
# that is known and alive needs no more. One of the dead is asked now and then, so that a partition heals: the
# question says of what it is accused, and if it lives it refutes that.

_LINK_SHARE = 0.25  # so many visits also try to open a link: datagrams may be blocked
_REVISIT = ("revisit", 0)


class Seeds:
    """The addresses we were given."""

    __slots__ = ("_due", "_failures", "_peers", "_rng", "_settings")

    def __init__(self, addresses: tuple[Address, ...], settings: MembershipSettings, rng: Draw) -> None:
        self._due: dict[Address, float] = dict.fromkeys(addresses, NEVER)
        self._failures: dict[Address, int] = {}
        self._peers: dict[Address, bytes] = {}  # who answered there
        self._settings = settings
        self._rng = rng

    def __len__(self) -> int:
        """Return how many there are, ourselves not counted."""
        return len(self._due)

    def start(self, now: float) -> None:
        """Dial all at once."""
        for address in self._due:
            self._due[address] = now

    def drop(self, address: Address) -> None:
        """This one is ourselves."""
        self._due.pop(address, None)

    def wake(self, now: float) -> Out:
        """Dial those that are due."""
        out: Out = []
        for address, due in self._due.items():
            if due <= now:
                # Silence comes from links that are not kept; it grows longer each time.
                failures = self._failures.get(address, 0)
                self._failures[address] = min(failures + 1, 16)
                self._due[address] = now + self._settings.seed_answer_within * 2 ** min(failures, 3)
                out.append(Dial(address, None))
        return out

    def due(self, now: float) -> list[Address]:
        """Return which are about to be dialled."""
        return [address for address, due in self._due.items() if due <= now]

    def failed(self, address: Address, now: float) -> None:
        """Nobody answered there."""
        if address in self._due:
            failures = max(1, self._failures.get(address, 0))
            delay = min(
                self._settings.seed_longest_retry, self._settings.seed_first_retry * 1.6 ** (failures - 1)
            )
            self._due[address] = now + delay * (0.7 + 0.6 * self._rng.random())

    def answered(self, address: Address, key: bytes) -> bool:
        """A member answered there; return whether that is one of the seeds."""
        if address not in self._due:
            return False
        self._failures.pop(address, None)
        self._peers[address] = key
        self._due[address] = NEVER
        return True

    def lost(self, key: bytes, now: float) -> None:
        """The member that answered at a seed's address is gone: another may start there."""
        for address, peer in list(self._peers.items()):
            if peer == key:
                del self._peers[address]
                self.failed(address, now)

    def next_wakeup(self) -> float:
        """Return when the next seed is due."""
        return min(self._due.values(), default=NEVER)


class Reconnecting:
    """Goes round among the dead, the youngest first."""

    __slots__ = (
        "_broadcaster",
        "_dead",
        "_deadlines",
        "_member_table",
        "_prober",
        "_rng",
        "_routes",
        "_settings",
    )

    def __init__(
        self,
        settings: MembershipSettings,
        member_table: MemberTable,
        routes: Routes,
        broadcaster: Broadcaster,
        prober: Prober,
        deadlines: Deadlines,
        rng: Draw,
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
        """This member was declared dead."""
        if key in self._dead:
            self._dead.remove(key)
        self._dead.insert(0, key)
        self._within(self._settings.revisit_interval, now)

    def _within(self, seconds: float, now: float) -> None:
        at = now + seconds * (0.75 + 0.5 * self._rng.random())
        self._deadlines.set(_REVISIT, min(at, self._deadlines.get(_REVISIT)))

    def wake(self, now: float) -> Out:
        """Ask the next one."""
        for _ in range(len(self._dead)):
            key = self._dead.pop(0)
            standing = self._member_table.by_key.get(key)
            if standing is None or standing.state != DEAD:
                continue
            self._dead.append(key)
            recent = now - self._member_table.fallen[key] < self._settings.revisit_recent
            self._within(
                self._settings.revisit_interval if recent else self._settings.revisit_late_interval, now
            )
            ping = self._broadcaster.ping(self._prober.next_number(), standing)
            addresses = self._routes.datagram_addresses(standing)
            out: Out = [Send(address, ping, DATAGRAM) for address in addresses[:2]]
            if not addresses or self._rng.random() < _LINK_SHARE:
                out.append(NeedLink(standing.card.peer))
            return out
        return []
