"""Link management: which peers to keep links to, when to dial, and messages waiting for a link.

Other state machines emit `NeedLink(peer)`, and `Dialing` handles the retries. It tries addresses in the order
that membership ranks them. If none answers, it asks the peer by datagram to dial us, since the peer may be
behind NAT. It then backs off exponentially, or until the circuit breaker allows a trial.

If two peers dial each other simultaneously, the link dialled by the smaller peer id survives. A link that
arrives later replaces the old one, because a peer dials only when it has lost its end of the link.

Holdings, progress and catalog roots are announced over links, so `Overlay` keeps some open even when there is
nothing to transfer. A small cluster is a full mesh. A large one is a random graph of bounded degree that both
ends compute alike: a pair keeps a link if its hash is among the smallest for either peer. The nodes of one
zone share chunks among themselves, so they are a full mesh in any cluster, up to the same size.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial

from ringgossip._base.backoff import Backoff
from ringgossip.content.chunks import hash_bytes
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.core import (
    BY_DIALLING,
    DATAGRAM,
    LINK,
    NEVER,
    CloseLink,
    Dial,
    Effect,
    LinkId,
    NeedLink,
    Notice,
    Out,
    RandomSource,
    RouteFailed,
    Send,
)
from ringgossip.protocol.settings import LinkSettings
from ringgossip.wire.messages import DialMe, Message

# --- neighbours -------------------------------------------------------------------------------
# Each pair of peers has a hash distance that both can compute and neither can choose. Linking every peer to
# its nearest neighbours gives a stable random graph, in which a message reaches all peers within a few hops.


@lru_cache(maxsize=4096)
def distance(one: PeerId, other: PeerId) -> bytes:
    """Return the symmetric hash distance between two peers; only its order is meaningful."""
    return hash_bytes(min(one, other) + max(one, other))


def nearest(me: PeerId, others: Iterable[PeerId], count: int) -> list[PeerId]:
    """Return the `count` nearest of `others`, the nearest first."""
    return sorted(others, key=partial(distance, me))[:count]


# --- links ------------------------------------------------------------------------------------

_REDIAL = Backoff(0.2, 12.8, jitter=0.5)  # seconds until a closed link is dialled again

_MAX_UNSENT = 64  # queued messages per peer

# Max concurrent overlay dials. When many nodes start together, each handshake finishes before the next.
AT_ONCE = 1
SLOW_DIAL = 1.0  # seconds after which a pending dial no longer holds up the next
PACE = 0.2  # seconds between checks while links are missing
LINKS_PER_PACE = 16  # With more missing links than this, the check interval `PACE` grows in proportion.
REDIAL_SECONDS = 30.0  # seconds before a link is requested again; `Dialing` keeps retrying meanwhile
MAX_JOINS_WITHOUT_HOLD = 4  # if more members than this join together, dialling waits until the joins stop
QUIET = 1.0  # seconds without a join that end the wait
# Max seconds that a burst of joins may delay dialling, and the minimum gap before the next such delay.
MAX_HOLD = 6.0
# A member counts as established if its boot number is this much lower than ours, which usually means that it
# started this many seconds earlier.
ESTABLISHED_SECONDS = 30
AT_ONCE_OLD = 4  # max concurrent overlay dials to members that started well before us


@dataclass(slots=True)
class _LinkState:
    link: LinkId | None = None
    dialled: bool = False
    opened_at: float = -NEVER
    trying: list[Address] | None = None  # addresses left to try; None if no attempt is in progress
    failures: int = 0
    greeted: bool = False  # the peer has sent its hello on this link
    hung_up: int = 0  # consecutive links that closed without a hello
    retry_at: float = -NEVER
    needed_until: float = -NEVER


class Dialing:
    """The state machine that dials peers and tracks the current link to each."""

    def __init__(
        self,
        *,
        settings: LinkSettings,
        me: PeerId,
        rng: RandomSource,
        addresses: Callable[[PeerId], Sequence[Address]],
        # when the peer's circuit breaker next allows a dial
        held_until: Callable[[PeerId, float], float] = lambda peer, now: -NEVER,
        tried: Callable[[PeerId, float], None] = lambda peer, now: None,
    ) -> None:
        self._settings = settings
        self._me = me
        self._rng = rng
        self._addresses = addresses
        self._held_until = held_until
        self._tried = tried
        self._lines: dict[PeerId, _LinkState] = {}
        self._links: dict[LinkId, PeerId] = {}
        self._next: float | None = NEVER  # cached next deadline; None if it must be recomputed

    # --- queries ----------------------------------------------------------------------------------

    def linked(self, peer: PeerId) -> bool:
        """Return whether a link to this peer is open."""
        state = self._lines.get(peer)
        return state is not None and state.link is not None

    def peers(self) -> list[PeerId]:
        """Return the peers with an open link."""
        return list(self._links.values())

    def peer_of(self, link: LinkId) -> PeerId | None:
        """Return the peer at the other end of a link, or None if the link is not in use."""
        return self._links.get(link)

    def retry_in(self, peer: PeerId, now: float) -> float:
        """Return the seconds until this peer may be dialled again."""
        state = self._lines.get(peer)
        return 0.0 if state is None else max(0.0, state.retry_at - now)

    # --- dialling -----------------------------------------------------------------------

    def need(self, peer: PeerId, now: float) -> Out:
        """Handle `NeedLink`: dial the peer unless it is linked, being dialled, or in backoff."""
        if peer == self._me:
            return []
        state = self._lines.setdefault(peer, _LinkState())
        if state.link is not None:
            return []
        state.needed_until = now + self._settings.wanted
        self._next = None
        if state.trying is not None or now < state.retry_at:
            return []
        return self._begin(peer, state, now)

    def _begin(self, peer: PeerId, state: _LinkState, now: float) -> Out:
        until = self._held_until(peer, now)
        if now < until:
            state.retry_at = until
            return []
        self._tried(peer, now)
        state.trying = list(self._addresses(peer))
        return self._try_next(peer, state, "", now)

    def _try_next(self, peer: PeerId, state: _LinkState, reason: str, now: float) -> Out:
        """Dial the next address of this round; `reason` is why the one before it failed."""
        if state.trying:
            address = state.trying.pop(0)
            return [Dial(address, peer, last_resort=state.failures > 0 and not state.trying)]
        self._next = None
        state.trying = None
        state.failures += 1
        backoff = Backoff(self._settings.first_retry, self._settings.longest_retry)
        state.retry_at = now + backoff.delay(state.failures, self._rng)
        out: Out = [Send(address, DialMe(), DATAGRAM) for address in self._addresses(peer)[:2]]
        return [*out, RouteFailed(peer, BY_DIALLING, reason)] if reason else out

    def dial_failed(self, address: Address, peer: PeerId | None, reason: str, now: float) -> Out:
        """Try the next address after a dial got no answer or reached the wrong peer."""
        state = self._lines.get(peer) if peer is not None else None
        if peer is None or state is None or state.trying is None or state.link is not None:
            return []
        return self._try_next(peer, state, reason or "failed", now)

    # --- links -----------------------------------------------------------------------------

    def link_opened(self, link: LinkId, peer: PeerId, dialled: bool, now: float) -> tuple[Out, bool]:
        """Handle a verified link; return effects, and whether it is now the peer's current link.

        If it replaced another link, the caller must first report that one as broken to the other state
        machines, so that they discard its state.
        """
        if peer == self._me:
            return [CloseLink(link, "this is ourselves")], False
        self._next = None
        state = self._lines.setdefault(peer, _LinkState())
        out: Out = []
        if state.link is not None:
            at_once = now - state.opened_at < self._settings.simultaneous
            ours_wins = self._me < peer
            if at_once and state.dialled == ours_wins and dialled != ours_wins:
                return [CloseLink(link, "another link was dialled at the same time")], False
            out.append(CloseLink(state.link, "replaced by a newer link"))
            del self._links[state.link]
        elif len(self._links) >= self._settings.most_links:
            self.no_room(peer, now)
            return [CloseLink(link, "too many links")], False
        state.link, state.dialled, state.opened_at = link, dialled, now
        state.trying, state.failures, state.retry_at, state.greeted = None, 0, -NEVER, False
        self._links[link] = peer
        return out, True

    def no_room(self, peer: PeerId, now: float) -> None:
        """Back off from a peer because the link limit has been reached."""
        state = self._lines.get(peer)
        if state is not None:
            state.trying, state.retry_at = None, now + self._settings.longest_retry
            self._next = None

    def greeted(self, peer: PeerId) -> None:
        """Record the peer's hello, which shows that it accepted the link."""
        state = self._lines.get(peer)
        if state is not None:
            state.greeted = True

    def link_broken(self, link: LinkId, now: float) -> PeerId | None:
        """Handle a closed link; return its peer, or None if the link was not in use."""
        peer = self._links.pop(link, None)
        if peer is None:
            return None
        self._next = None
        state = self._lines[peer]
        state.link = None
        # Back off if the peer hung up without a hello: that means it has no room for our link.
        state.hung_up = 0 if state.greeted else state.hung_up + 1
        state.retry_at = now + _REDIAL.delay(1 + state.hung_up, self._rng)
        return peer

    def hang_up(self, peer: PeerId, reason: str) -> Out:
        """Close the link to a peer that is no longer a member."""
        state = self._lines.get(peer)
        if state is None or state.link is None:
            return []
        link, state.link, state.needed_until, self._next = state.link, None, -NEVER, None
        del self._links[link]
        return [CloseLink(link, reason)]

    def forget(self, peer: PeerId) -> None:
        """Drop the dial state of a departed member, unless a link or dial is still active."""
        state = self._lines.get(peer)
        if state is not None and state.link is None and state.trying is None:
            del self._lines[peer]
            self._next = None

    def member_up(self, peer: PeerId, now: float) -> None:
        """Reset the backoff for a member that is back, possibly at a new address."""
        state = self._lines.get(peer)
        if state is not None and state.link is None:
            state.failures, state.hung_up, state.retry_at = 0, 0, now
            self._next = None

    def wake(self, now: float) -> Out:
        """Redial the peers that are still needed and whose backoff has ended."""
        out: Out = []
        self._next = None
        for peer, state in list(self._lines.items()):
            if self._due(state) <= now:
                if now < state.needed_until:
                    out += self._begin(peer, state, now)
                else:
                    state.retry_at = -NEVER
                    state.needed_until = -NEVER
        return out

    def _due(self, state: _LinkState) -> float:
        waits = state.link is None and state.trying is None and state.needed_until > -NEVER
        return state.retry_at if waits else NEVER

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if self._next is None:
            self._next = min((self._due(state) for state in self._lines.values()), default=NEVER)
        return self._next


class Unsent:
    """Messages for peers that are not linked yet."""

    def __init__(self, linked: Callable[[PeerId], bool]) -> None:
        self._linked = linked
        self._waiting: dict[PeerId, list[Message]] = {}

    def say(self, peer: PeerId, message: Message) -> Out:
        """Send a message on the link, or ask for a link and send it then."""
        if self._linked(peer):
            return [Send(peer, message, LINK)]
        waiting = self._waiting.setdefault(peer, [])
        if len(waiting) < _MAX_UNSENT:
            waiting.append(message)
        return [NeedLink(peer)]

    def link_opened(self, peer: PeerId) -> Out:
        """Send the messages that were queued for this peer."""
        return [Send(peer, message, LINK) for message in self._waiting.pop(peer, ())]


class Overlay:
    """The state machine that keeps the overlay's links open.

    Links are requested one at a time, and only after a burst of joins has ended. When fifty peers start
    together, their 1,200 concurrent handshakes would otherwise starve each other, and the peers would never
    discover one another. Members that started long before us do not count toward a burst: a node that rejoins
    49 others causes only 49 handshakes.
    """

    def __init__(
        self,
        *,
        settings: LinkSettings,
        me: PeerId,
        rng: RandomSource,
        alive: Callable[[], Sequence[PeerId]],
        linked: Callable[[PeerId], bool],
        now: float,
        boot: int = 0,
        is_inside: Callable[[PeerId], bool] = lambda peer: False,
    ) -> None:
        """`is_inside` returns whether a member is in our zone."""
        self._is_inside = is_inside
        self._settings = settings
        self._me = me
        self._rng = rng
        self._alive = alive
        self._linked = linked
        self._boot = boot
        self._next = now + settings.look_interval * rng.random()
        self._chosen: list[PeerId] = []
        self._chosen_of: Sequence[PeerId] | None = None
        self._seen: dict[PeerId, float] = {}  # since when each link has been missing
        self._asked: dict[PeerId, float] = {}  # when each link was last requested
        self._old: dict[PeerId, None] = {}  # members that started well before us
        self._burst: dict[PeerId, None] = {}  # members in the current burst of joins
        self._burst_began = self._burst_grew = -NEVER

    def chosen(self) -> list[PeerId]:
        """Return the members that this node keeps links to."""
        members = self._alive()
        if members is not self._chosen_of:  # the identity check avoids rehashing an unchanged list
            alive = [peer for peer in members if peer != self._me]
            few = len(alive) < self._settings.full_mesh
            self._chosen = alive if few else nearest(self._me, alive, self._settings.degree)
            if not few:
                zone = nearest(self._me, filter(self._is_inside, alive), self._settings.full_mesh)
                self._chosen = list(dict.fromkeys([*self._chosen, *zone]))
            self._chosen_of = members
        return self._chosen

    def metadata_changed(self) -> None:
        """Choose the links again, because a member may have moved to another zone."""
        self._chosen_of = None

    def member_up(self, peer: PeerId, boot: int, now: float) -> None:
        """Schedule a link to a new member, with jitter so that not all peers dial it at once."""
        self._asked.pop(peer, None)
        if boot < self._boot - ESTABLISHED_SECONDS:
            self._old[peer] = None
            self._next = min(self._next, now + PACE * self._rng.random())
            return
        self._old.pop(peer, None)
        # A flapping member counts once, and bursts in quick succession count as one.
        if now > self._burst_grew + QUIET and now > self._burst_began + 2 * MAX_HOLD:
            self._burst, self._burst_began = {}, now
        self._burst[peer], self._burst_grew = None, now
        self._next = min(self._next, now + 0.2 + 0.8 * self._rng.random())
        if len(self._burst) > MAX_JOINS_WITHOUT_HOLD:
            hold = min(now + QUIET, self._burst_began + MAX_HOLD)
            self._next = max(self._next, hold + QUIET * self._rng.random())

    def wake(self, now: float) -> list[Effect | Notice]:
        """Request the overlay links that are missing."""
        if now < self._next:
            return []
        missing = [peer for peer in self.chosen() if not self._linked(peer)]
        self._seen = {peer: self._seen.get(peer, now) for peer in missing}
        self._asked = {peer: at for peer, at in self._asked.items() if peer in self._seen}
        self._old = {peer: None for peer in self._old if peer in self._seen}
        due = [peer for peer in missing if self._is_our_turn(peer, now)]
        due.sort(key=lambda peer: (self._asked.get(peer, -NEVER), distance(self._me, peer)))
        if old := [peer for peer in due if peer in self._old]:
            due = old
            at_once = AT_ONCE_OLD
            pace = PACE
        else:
            at_once = AT_ONCE
            pace = PACE * max(1.0, len(due) / LINKS_PER_PACE)
        under_way = sum(now < at + SLOW_DIAL for at in self._asked.values())
        begun = due[: max(0, at_once - under_way)]
        self._asked.update(dict.fromkeys(begun, now))
        wait = pace if len(begun) < len(due) else self._settings.look_interval
        self._next = now + wait * (0.75 + 0.5 * self._rng.random())
        return [NeedLink(peer) for peer in begun]

    def _is_our_turn(self, peer: PeerId, now: float) -> bool:
        """Return whether to dial. The smaller id dials first; the other only if the link stays missing."""
        if now < self._asked.get(peer, -NEVER) + REDIAL_SECONDS:
            return False
        return self._me < peer or now >= self._seen[peer] + self._settings.look_interval

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._next
