"""Decide with whom we keep a link and when it is dialled, and keep what waits for one.

Machines say `NeedLink(peer)` and forget about it. Addresses are tried in the
order membership ranks them; when none answers, the peer is asked by datagram to
dial us (it may sit behind NAT), and the next round waits longer each time, or
until its breaker lets one through. When two peers dial each other at once, the
link dialled by the smaller peer id survives; a link that arrives later than
that replaces the old one, because a peer that dials has lost its side of it.

News of holdings, progress and roots travels on links, so some are kept although
nothing has to be moved (`Overlay`): a small cluster is fully meshed and a large
one is a random graph of bounded degree, the same at both ends: a pair keeps a
link if its hash is among the smallest of either.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial

from ringgossip.content.chunks import hash_bytes
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.core import (
    BY_DIALLING,
    DATAGRAM,
    LINK,
    NEVER,
    CloseLink,
    Dial,
    Draw,
    Effect,
    LinkId,
    NeedLink,
    Notice,
    Out,
    RouteFailed,
    Send,
)
from ringgossip.protocol.settings import LinkSettings
from ringgossip.wire.messages import DialMe, Message

# --- neighbours -------------------------------------------------------------------------------
#
# Choose the few peers that another one deals with most: always the same, and for both sides.
#
# Every pair has a distance that both compute and nobody can choose, so those nearest to each make a random
# graph. In it what one says reaches all within a few steps.


@lru_cache(maxsize=4096)
def distance(one: PeerId, other: PeerId) -> bytes:
    """Return how far two peers are from each other, to be compared only."""
    return hash_bytes(min(one, other) + max(one, other))


def nearest(me: PeerId, others: Iterable[PeerId], count: int) -> list[PeerId]:
    """Return the `count` nearest of `others`, the nearest first."""
    return sorted(others, key=partial(distance, me))[:count]


# --- links ------------------------------------------------------------------------------------

_MOST_HUNG_UP = 6  # times that double the pause before we dial again: to some 13 seconds

_MOST_UNSENT = 64  # messages for one peer

AT_ONCE = 1  # links asked for and not open yet: where all begin together, a handshake ends before the next
PATIENCE = 1.0  # seconds; after that it is somebody who does not answer, and the next is asked for
PACE = 0.2  # seconds until we look whether it is open,
MANY = 16  # and more in proportion where so many links or more are missing
AGAIN = 30.0  # seconds until the same is asked for again; a need is remembered longer, and tried again
FEW = 4  # members that come together; when more do, links wait until no more come:
QUIET = 1.0  # for so many seconds,
LONGEST_HOLD = 6.0  # but not longer than that where somebody always comes, and then not for as long again
BEFORE = 30  # whose boot number is so much smaller than ours (seconds, mostly) began before us
AT_ONCE_OLD = 4  # links to such members that are asked for and not open yet


@dataclass(slots=True)
class _Line:
    link: LinkId | None = None
    dialled: bool = False
    opened_at: float = -NEVER
    trying: list[Address] | None = None  # addresses left in this round; None: no round under way
    failures: int = 0
    greeted: bool = False  # the other said its hello on this link
    hung_up: int = 0  # so often in a row a link ended without a hello
    retry_at: float = -NEVER
    needed_until: float = -NEVER


class Dialing:
    """The machine that keeps links."""

    __slots__ = (
        "_addresses", "_held_until", "_lines", "_links", "_me", "_next", "_rng", "_settings", "_tried",
    )  # fmt: skip

    def __init__(
        self,
        settings: LinkSettings,
        me: PeerId,
        rng: Draw,
        addresses: Callable[[PeerId], Sequence[Address]],
        held_until: Callable[[PeerId, float], float] = lambda peer, now: -NEVER,
        tried: Callable[[PeerId, float], None] = lambda peer, now: None,
    ) -> None:
        self._settings = settings
        self._me = me
        self._rng = rng
        self._addresses = addresses
        self._held_until = held_until  # its breaker; a time that is over: dial
        self._tried = tried
        self._lines: dict[PeerId, _Line] = {}
        self._links: dict[LinkId, PeerId] = {}
        self._next: float | None = NEVER  # the nearest deadline; None: look for it again

    # --- questions ----------------------------------------------------------------------

    def linked(self, peer: PeerId) -> bool:
        """Tell whether a link to this peer is open."""
        line = self._lines.get(peer)
        return line is not None and line.link is not None

    def peers(self) -> list[PeerId]:
        """Return the peers with an open link."""
        return list(self._links.values())

    def peer_of(self, link: LinkId) -> PeerId | None:
        """Return whose link this is, or None if it is none of those in use."""
        return self._links.get(link)

    def retry_in(self, peer: PeerId, now: float) -> float:
        """Return in how many seconds this peer is dialled again, if somebody needs it."""
        line = self._lines.get(peer)
        return 0.0 if line is None else max(0.0, line.retry_at - now)

    # --- dialling -----------------------------------------------------------------------

    def need(self, peer: PeerId, now: float) -> Out:
        """Some machine wants to talk on a link."""
        if peer == self._me:
            return []
        line = self._lines.setdefault(peer, _Line())
        if line.link is not None:
            return []
        line.needed_until = now + self._settings.wanted
        self._next = None
        if line.trying is not None or now < line.retry_at:
            return []
        return self._begin(peer, line, now)

    def _begin(self, peer: PeerId, line: _Line, now: float) -> Out:
        until = self._held_until(peer, now)
        if now < until:
            line.retry_at = until
            return []
        self._tried(peer, now)
        line.trying = list(self._addresses(peer))
        return self._try_next(peer, line, "", now)

    def _try_next(self, peer: PeerId, line: _Line, reason: str, now: float) -> Out:
        """Dial the next address of this round; `reason` is why the one before it failed."""
        if line.trying:
            address = line.trying.pop(0)
            return [Dial(address, peer, last_resort=line.failures > 0 and not line.trying)]
        self._next = None
        line.trying = None
        delay = min(self._settings.longest_retry, self._settings.first_retry * 2**line.failures)
        line.failures = min(line.failures + 1, 16)
        line.retry_at = now + delay * (0.75 + 0.5 * self._rng.random())
        out: Out = [Send(address, DialMe(), DATAGRAM) for address in self._addresses(peer)[:2]]
        return [*out, RouteFailed(peer, BY_DIALLING, reason)] if reason else out

    def dial_failed(self, address: Address, peer: PeerId | None, reason: str, now: float) -> Out:
        """Nobody (or somebody else) answered there."""
        line = self._lines.get(peer) if peer is not None else None
        if peer is None or line is None or line.trying is None or line.link is not None:
            return []
        return self._try_next(peer, line, reason or "failed", now)

    # --- links -----------------------------------------------------------------------------

    def link_opened(self, link: LinkId, peer: PeerId, dialled: bool, now: float) -> tuple[Out, bool]:
        """A verified link; return effects and whether it is now the one in use.

        If it replaced another, the machines must forget what was said on that
        one: the caller tells them that it broke first.
        """
        if peer == self._me:
            return [CloseLink(link, "this is ourselves")], False
        self._next = None
        line = self._lines.setdefault(peer, _Line())
        out: Out = []
        if line.link is not None:
            at_once = now - line.opened_at < self._settings.simultaneous
            ours_wins = self._me < peer
            if at_once and line.dialled == ours_wins and dialled != ours_wins:
                return [CloseLink(link, "another link was dialled at the same time")], False
            out.append(CloseLink(line.link, "replaced by a newer link"))
            del self._links[line.link]
        elif len(self._links) >= self._settings.most_links:
            self.no_room(peer, now)
            return [CloseLink(link, "too many links")], False
        line.link, line.dialled, line.opened_at = link, dialled, now
        line.trying, line.failures, line.retry_at, line.greeted = None, 0, -NEVER, False
        self._links[link] = peer
        return out, True

    def no_room(self, peer: PeerId, now: float) -> None:
        """There is no place for a link with this peer: later, perhaps."""
        line = self._lines.get(peer)
        if line is not None:
            line.trying, line.retry_at = None, now + self._settings.longest_retry
            self._next = None

    def greeted(self, peer: PeerId) -> None:
        """It said its hello: it has room for our link."""
        line = self._lines.get(peer)
        if line is not None:
            line.greeted = True

    def link_broken(self, link: LinkId, now: float) -> PeerId | None:
        """Return the peer whose link in use this was, or None."""
        peer = self._links.pop(link, None)
        if peer is None:
            return None
        self._next = None
        line = self._lines[peer]
        line.link = None
        # Do not dial a peer that has just hung up in a tight loop: without a hello, it has no room for us.
        line.hung_up = 0 if line.greeted else min(line.hung_up + 1, _MOST_HUNG_UP)
        line.retry_at = now + (0.1 + 0.2 * self._rng.random()) * 2**line.hung_up
        return peer

    def hang_up(self, peer: PeerId, reason: str) -> Out:
        """End the link to a peer that is no member any more."""
        line = self._lines.get(peer)
        if line is None or line.link is None:
            return []
        link, line.link, line.needed_until, self._next = line.link, None, -NEVER, None
        del self._links[link]
        return [CloseLink(link, reason)]

    def forget(self, peer: PeerId) -> None:
        """A member is gone: nobody needs a link to it any more."""
        line = self._lines.get(peer)
        if line is not None and line.link is None and line.trying is None:
            del self._lines[peer]
            self._next = None

    def member_up(self, peer: PeerId, now: float) -> None:
        """It is back, perhaps elsewhere: earlier failures say nothing."""
        line = self._lines.get(peer)
        if line is not None and line.link is None:
            line.failures, line.hung_up, line.retry_at = 0, 0, now
            self._next = None

    def wake(self, now: float) -> Out:
        """Dial again whom somebody still needs."""
        out: Out = []
        self._next = None
        for peer, line in list(self._lines.items()):
            if self._due(line) <= now:
                if now < line.needed_until:
                    out += self._begin(peer, line, now)
                else:
                    line.retry_at = -NEVER
                    line.needed_until = -NEVER
        return out

    def _due(self, line: _Line) -> float:
        waits = line.link is None and line.trying is None and line.needed_until > -NEVER
        return line.retry_at if waits else NEVER

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if self._next is None:
            self._next = min((self._due(line) for line in self._lines.values()), default=NEVER)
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
        if len(waiting) < _MOST_UNSENT:
            waiting.append(message)
        return [NeedLink(peer)]

    def link_opened(self, peer: PeerId) -> Out:
        """Send what waited for this link."""
        return [Send(peer, message, LINK) for message in self._waiting.pop(peer, ())]


class Overlay:
    """The machine that asks for links to keep.

    They are asked for one after the other, and not before a crowd that comes at once
    has come. When fifty peers begin together, their twelve hundred handshakes would
    otherwise keep each other from ever ending, and the fifty from seeing each other.
    Whoever began long before us is of no crowd, however many of them we meet at once:
    one who comes back to forty-nine opens forty-nine links, not twelve hundred.
    """

    def __init__(
        self,
        settings: LinkSettings,
        me: PeerId,
        rng: Draw,
        alive: Callable[[], Sequence[PeerId]],
        linked: Callable[[PeerId], bool],
        now: float,
        boot: int = 0,
    ) -> None:
        self._settings = settings
        self._me = me
        self._rng = rng
        self._alive = alive
        self._linked = linked
        self._boot = boot
        self._next = now + settings.look_interval * rng.random()
        self._chosen: list[PeerId] = []
        self._chosen_of: Sequence[PeerId] | None = None
        self._seen: dict[PeerId, float] = {}  # since when there is no link
        self._asked: dict[PeerId, float] = {}  # when we asked for one last
        self._old: dict[PeerId, None] = {}  # members that began before us
        self._crowd: dict[PeerId, None] = {}  # others that came one soon after the other
        self._crowd_began = self._crowd_grew = -NEVER

    def chosen(self) -> list[PeerId]:
        """Return the members to which a link is kept from our side."""
        members = self._alive()
        if members is not self._chosen_of:  # the very list of last time: a thousand hashes are spared
            alive = [peer for peer in members if peer != self._me]
            few = len(alive) < self._settings.full_mesh
            self._chosen = alive if few else nearest(self._me, alive, self._settings.degree)
            self._chosen_of = members
        return self._chosen

    def member_up(self, peer: PeerId, boot: int, now: float) -> None:
        """Somebody came: link soon, but not everybody in the same instant."""
        self._asked.pop(peer, None)
        if boot < self._boot - BEFORE:
            self._old[peer] = None
            self._next = min(self._next, now + PACE * self._rng.random())
            return
        self._old.pop(peer, None)
        # Who comes again and again is no crowd, and crowds that come again and again are one.
        if now > self._crowd_grew + QUIET and now > self._crowd_began + 2 * LONGEST_HOLD:
            self._crowd, self._crowd_began = {}, now
        self._crowd[peer], self._crowd_grew = None, now
        self._next = min(self._next, now + 0.2 + 0.8 * self._rng.random())
        if len(self._crowd) > FEW:
            hold = min(now + QUIET, self._crowd_began + LONGEST_HOLD)
            self._next = max(self._next, hold + QUIET * self._rng.random())

    def wake(self, now: float) -> list[Effect | Notice]:
        """Ask for the links that are missing."""
        if now < self._next:
            return []
        missing = [peer for peer in self.chosen() if not self._linked(peer)]
        self._seen = {peer: self._seen.get(peer, now) for peer in missing}
        self._asked = {peer: at for peer, at in self._asked.items() if peer in self._seen}
        self._old = {peer: None for peer in self._old if peer in self._seen}
        # Of two that lack a link to each other the smaller dials; the other only if nothing came of it.
        due = [
            peer
            for peer in missing
            if now >= self._asked.get(peer, -NEVER) + AGAIN
            and (self._me < peer or now >= self._seen[peer] + self._settings.look_interval)
        ]
        due.sort(key=lambda peer: (self._asked.get(peer, -NEVER), distance(self._me, peer)))
        under_way = sum(now < at + PATIENCE for at in self._asked.values())
        old = [peer for peer in due if peer in self._old]
        due = old or due
        begun = due[: max(0, (AT_ONCE_OLD if old else AT_ONCE) - under_way)]
        self._asked.update(dict.fromkeys(begun, now))
        busy = 1.0 if old else max(1.0, len(due) / MANY)
        wait = PACE * busy if len(begun) < len(due) else self._settings.look_interval
        self._next = now + wait * (0.75 + 0.5 * self._rng.random())
        return [NeedLink(peer) for peer in begun]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._next
