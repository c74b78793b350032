"""The table of members: what is believed of each, which statement is newer, whom to probe next.

Statements about one boot of a member are ordered by (incarnation, state), with
alive < suspect < dead < left; boots are ordered before that. The order is total,
so whoever has heard the same statements, in whatever order and however often,
believes the same, and nothing that was overridden comes back. Only the member
itself raises its incarnation: that is how it refutes.

SWIM's table says the same but for one row. There, "dead" overrides every
"alive" of that life, and a member that was wrongly declared dead must come back
under another name; here it refutes that like a suspicion, which heals partitions.

All work here is O(1) but for deaths. A member costs about 100 bytes: everything
that is the same in every view is shared.
Source: SWIM (Das et al. 2002), section 4.2.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, reduce
from struct import Struct
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import expired
from ringgossip.protocol.core import Draw, Out, Remember
from ringgossip.protocol.membership.node_metadata import Card
from ringgossip.results import Member

# --- the table --------------------------------------------------------------------------------

ALIVE: Final = 0
SUSPECT: Final = 1
DEAD: Final = 2
LEFT: Final = 3
STATE_NAMES: Final = ("alive", "suspect", "dead", "left")

MAX_INCARNATION: Final = 2**32 - 1

# key, boot, incarnation, state; then the accuser (4 bytes) or the version of the card.
UPDATE_BYTES: Final = 25
NOBODY: Final = bytes(4)
_HEAD = Struct(">8sQIB")
_UPDATE = Struct(">8sQIB4s")

Update = tuple[bytes, int, int, int, bytes]


class Standing:
    """What is believed about one member. Never changed, so that many views share one."""

    __slots__ = ("card", "incarnation", "member", "state")

    def __init__(self, card: Card, incarnation: int, state: int) -> None:
        self.card = card
        self.incarnation = incarnation
        self.state = state
        self.member: Member | None = None  # the same for other machines, once one has asked

    def as_member(self, state: int) -> Member:
        """Return the member in this state."""
        card = self.card
        return Member(card.peer, card.name, STATE_NAMES[state], card.boot, self.incarnation, card.facts)

    def pack(self, accuser: bytes = NOBODY) -> bytes:
        """Return this as an update for news."""
        card = self.card
        return _HEAD.pack(card.key, card.boot, self.incarnation, self.state) + accuser

    def list_entry(self) -> bytes:
        """Return this as an entry of a list of members."""
        return self.pack(self.card.version.to_bytes(4, "big"))

    def has_begun(self, boot: int) -> bool:
        """Tell whether it lives that life, and nobody was ever heard to doubt it."""
        return self.state == ALIVE and self.incarnation == 0 and self.card.boot == boot

    def is_overridden_by(self, boot: int, incarnation: int, state: int) -> bool:
        """Tell whether a statement says more than this one."""
        return (boot, incarnation, state) > (self.card.boot, self.incarnation, self.state)


@lru_cache(maxsize=4096)
def standing_of(card: Card, incarnation: int, state: int) -> Standing:
    """Return the one standing that says this."""
    return Standing(card, incarnation, state)


def read_updates(packed: bytes) -> list[Update]:
    """Cut joined updates; those with a state that is not known here are left out."""
    return [update for update in _UPDATE.iter_unpack(packed) if update[3] <= LEFT]


def draw_below(rng: Draw, bound: int) -> int:
    """Return a whole number in [0, bound)."""
    return int(rng.random() * bound)


@lru_cache(maxsize=2)
def _crowd(cards: tuple[Card, ...]) -> tuple[dict[bytes, Standing], dict[str, bytes], int]:
    """Return the table, the names and the digest of all of them, alive; once for a whole made world."""
    table = {card.key: standing_of(card, 0, ALIVE) for card in cards}
    names = {card.name: card.key for card in cards}
    return table, names, reduce(lambda digest, card: digest ^ card.fingerprint, cards, 0)


class MemberTable:
    """All members we know, ourselves included, dead ones too until they are forgotten."""

    __slots__ = (
        "_enrolled",
        "_lent",
        "_next",
        "_ring",
        "by_key",
        "digest",
        "fallen",
        "live",
        "me",
        "most",
        "muted",
        "names",
    )  # fmt: skip

    def __init__(self, me: Card, most: int) -> None:
        self.me = me.key
        self.most = most
        self.by_key: dict[bytes, Standing] = {me.key: standing_of(me, 0, ALIVE)}
        self.names: dict[str, bytes] = {me.name: me.key}  # changed only after `_names_of_our_own`
        self._lent = False  # these names are a crowd's, shared until somebody's change
        self.fallen: dict[bytes, float] = {}  # dead or left -> since when, in that order
        self.digest = me.fingerprint  # exclusive or of the fingerprints of all who are alive or suspect
        self._enrolled = 0 if me.joined else me.fingerprint  # the same without those who joined by a token
        self.live = 1  # how many these are
        self.muted: dict[bytes, None] = {}  # whoever is in the table, and still no member to us
        # These without ourselves; up to `_next` those probed in this round, after it those still to come.
        self._ring: list[bytes] = []
        self._next = 0

    def put(self, standing: Standing, now: float) -> None:
        """Believe `standing`: a newer one of a member, or the first."""
        card = standing.card
        key = card.key
        old = self.by_key.get(key)
        was = old is not None and old.state < DEAD
        is_ = standing.state < DEAD
        self.by_key[key] = standing
        if old is None or old.card.name != card.name:
            self._names_of_our_own().setdefault(card.name, key)
        if was and old is not None:
            self._mark(old.card)
        if is_:
            self._mark(card)
        if is_ and not was:
            self.live += 1
            self.fallen.pop(key, None)
            self._insert(key)
        elif was and not is_:
            self.live -= 1
            self.fallen[key] = now
            self._remove(key)
        elif old is None:
            self.fallen[key] = now

    def _mark(self, card: Card) -> None:
        """Put a card into the digests, or take it out."""
        self.digest ^= card.fingerprint
        if not card.joined:
            self._enrolled ^= card.fingerprint

    def digest_with(self, other: Card | None) -> int:
        """Return the digest that this member compares with; of a stranger it is not known what it hears."""
        return self.digest if other is not None and other.hears_of_joined else self._enrolled

    def forget(self, key: bytes) -> None:
        """Drop a fallen member altogether."""
        standing = self.by_key.pop(key)
        del self.fallen[key]
        self.muted.pop(key, None)
        if self.names.get(standing.card.name) == key:
            del self._names_of_our_own()[standing.card.name]

    def fill(self, cards: tuple[Card, ...]) -> None:
        """Know of all these, who were enrolled, and of nobody else. Much faster than `put` for each."""
        table, names, self.digest = _crowd(cards)
        mine = self.by_key[self.me]
        self.by_key.update(table)
        self.by_key[self.me] = mine
        if self.names.items() <= names.items():
            self.names, self._lent = names, True
        else:
            self._names_of_our_own().update(names)
        self.digest ^= 0 if self.me in table else mine.card.fingerprint
        self._enrolled = self.digest
        self._ring = list(self.by_key)
        for key in (self.me, *self.muted):
            if key in self.by_key:
                self._ring.remove(key)
        self.live = len(self.by_key)

    def name(self, name: str, key: bytes) -> None:
        """Let this member own a name, whoever had it."""
        self._names_of_our_own()[name] = key

    def _names_of_our_own(self) -> dict[str, bytes]:
        if self._lent:
            self.names, self._lent = dict(self.names), False
        return self.names

    def has_room(self, joined: bool) -> bool:
        """Tell whether one more may enter; makes room by dropping the oldest fallen.

        Those who `joined` by a token have half of all places, so that others always find one.
        """
        if joined and sum(standing.card.joined for standing in self.by_key.values()) >= self.most // 2:
            gone = next((key for key in self.fallen if self.by_key[key].card.joined), None)
            if gone is None:
                return False
            self.forget(gone)
        if len(self.by_key) >= self.most and self.fallen:
            self.forget(next(iter(self.fallen)))
        return len(self.by_key) < self.most

    def mute(self, key: bytes) -> None:
        """Let somebody, known or not yet, be no member to us; the list stays what it is in every view."""
        standing = self.by_key.get(key)
        if standing is not None and standing.state < DEAD:
            self._remove(key)
        self.muted[key] = None

    def unmute(self, key: bytes) -> None:
        """Let it be one again."""
        del self.muted[key]
        standing = self.by_key.get(key)
        if standing is not None and standing.state < DEAD:
            self._insert(key)

    # --- the order of probing --------------------------------------------------------

    def _insert(self, key: bytes) -> None:
        """Append: one of those still to come, as `next_target` draws them."""
        if key != self.me and key not in self.muted:
            self._ring.append(key)

    def _remove(self, key: bytes) -> None:
        if key != self.me and key not in self.muted:
            place = self._ring.index(key)
            del self._ring[place]
            if place < self._next:
                self._next -= 1

    def next_target(self, rng: Draw) -> bytes | None:
        """Return whom to probe next: everybody once a round, each round in a new order.

        Of those still to come each is as likely, newcomers too: one step of a shuffle.
        Source: Fisher and Yates; Durstenfeld 1964.
        """
        ring = self._ring
        if not ring:
            return None
        place = self._next
        if place >= len(ring):
            place = 0
        other = place + int(rng.random() * (len(ring) - place))
        key = ring[other]
        ring[other], ring[place] = ring[place], key
        self._next = place + 1
        return key

    def sample(self, rng: Draw, count: int, but: bytes | None = None) -> list[bytes]:
        """Return up to `count` different live members, drawn at random, without ourselves and `but`."""
        ring = self._ring
        if len(ring) <= count + 1:
            found = [key for key in ring if key != but]
            while len(found) > count:
                del found[draw_below(rng, len(found))]
            return found
        found = []
        while len(found) < count:
            key = ring[draw_below(rng, len(ring))]
            if key != but and key not in found:
                found.append(key)
        return found

    def is_target(self, key: bytes) -> bool:
        """Tell whether this is a live member that may be probed and asked."""
        standing = self.by_key.get(key)
        return standing is not None and standing.state < DEAD and key != self.me and key not in self.muted

    def others(self) -> Sequence[bytes]:
        """Return all live members but ourselves; not to be kept or changed."""
        return self._ring

    def list_entries(self, low: bytes, high: bytes, other: Card | None) -> dict[bytes, Standing]:
        """Return who lies in a range of keys and may be spoken of to `other`, in the order of keys.

        O(members), for exchanges only.
        """
        table, all_ = self.by_key, other is not None and other.hears_of_joined
        return {
            key: table[key]
            for key in sorted(table)
            if low <= key <= high and (all_ or not table[key].card.joined)
        }


# --- when all have an ability -----------------------------------------------------------------
#
# Find out when all members have an ability, so that it can be demanded of everybody.
#
# Somebody who is away may come back with an old version, and must be let in. So it is asked of all only when
# every node with valid credentials was seen to have the ability. Who was is remembered over a restart.


class Rollout:
    """One ability on its way through the cluster."""

    def __init__(
        self,
        ability: str,
        catalog: Catalog,
        members: Callable[[], Iterable[Member]],
        flags: Iterable[tuple[ArtifactKey, str, int]],
    ) -> None:
        """`flags` are those that `look` had remembered."""
        self.complete = False
        self._ability = ability
        self._flag = f"can {ability}"
        self._catalog = catalog
        self._members = members
        self._able = {PeerId(bytes.fromhex(key.origin)): None for key, flag, _ in flags if flag == self._flag}

    def look(self, wall: float) -> Out:
        """Look who can by now; `wall` is in Unix seconds."""
        catalog = self._catalog
        valid = {
            certificate.peer_id: None
            for certificate in catalog.certificates()
            if not (certificate.retires or expired(certificate, wall) or catalog.ended(certificate))
        }
        out: Out = []
        all_can = True
        for member in self._members():
            able = self._ability in member.facts.abilities
            if member.peer in valid:
                out += self._note(member.peer, able)
            elif not able and catalog.certificate(member.peer) is None:
                all_can = False  # its certificate is still on its way
        for peer in [peer for peer in self._able if peer not in valid]:
            out += self._note(peer, False)
        # Whoever is alone does not know who comes first.
        self.complete = all_can and len(valid) > 1 and all(peer in self._able for peer in valid)
        return out

    def _note(self, peer: PeerId, able: bool) -> Out:
        if able == (peer in self._able):
            return []
        if able:
            self._able[peer] = None
        else:
            del self._able[peer]
        return [Remember(ArtifactKey("", peer.hex(), ""), self._flag, int(able))]
