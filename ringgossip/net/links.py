"""All links of a peer: accept and dial them, and attach bulk connections.

One listening socket, one TLS connection per peer. Strangers cost a bounded
amount: only so many handshakes at a time, each of a few seconds, and a source whose
handshakes fail waits longer and longer for the next (promise S7).
"""

import errno
import ipaddress
import math
import socket
import time
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial

import trio
from cryptography.exceptions import UnsupportedAlgorithm

from ringgossip.config.settings import Streams
from ringgossip.errors import PeerMisbehaved
from ringgossip.events import RouteUnavailable, StorageTrouble
from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import expired
from ringgossip.identity.credentials import Credentials
from ringgossip.net.body_cipher import CIPHERS
from ringgossip.net.bulk_connection import MAGIC, TOKEN_BYTES
from ringgossip.net.chunk_bodies import BufferPool, ChunkReader, Inbox, Outbox
from ringgossip.net.core_host import CoreHost
from ringgossip.net.link import Link, Way
from ringgossip.net.path import BlackHoles, peer_host
from ringgossip.net.ports import plain_address
from ringgossip.net.routes import Ranking, Route, RouteDown
from ringgossip.net.routes.direct import GREETING, DirectRoute, knock
from ringgossip.net.routes.relay import LEG, Relays
from ringgossip.net.sockets import Resolver, receive_exactly
from ringgossip.net.streams import StreamBudget
from ringgossip.net.thread_pools import Workers
from ringgossip.net.tls import HANDSHAKE_TIMEOUT, Handshaker, HttpsPort, Refused, TlsStream, Verified
from ringgossip.protocol.core import Dial, Knock, LinkId, SendChunk, Tell
from ringgossip.wire.codec import encode, pack_frame
from ringgossip.wire.messages import GetChunks, Interest, Message, merged

# --- the limit on handshakes ------------------------------------------------------------------
#
# Limit how many handshakes are under way at once, so that strangers cannot keep members out.
#
# A successful handshake costs its source nothing, so fifty peers behind one address can join at once; a
# failed one costs a token. A source whose handshakes take seconds to fail may have only a few at a time for
# the next minute. While all places are taken and somebody waits, a handshake that takes longer than a member
# needs is cut off.

MAX_HANDSHAKES = 32
MAX_SOURCES = 1024
FAILURES = 20.0  # in a row that a source may have
FORGIVEN = 5.0  # failures a second: a member that was enrolled wrongly shares its address with good ones
SUSPECT_HANDSHAKES = 4  # at a time, for a source that failed lately
# Seconds. A refusal takes milliseconds; who takes so long says nothing until we give up.
SLOW = 2.0
SLOW_REMEMBERED = 60.0
# Seconds. A member needs a few round trips; if one is cut off all the same, it dials again.
LONG_ENOUGH = 1.0


@dataclass(slots=True)
class _Source:
    begun: deque[float] = field(default_factory=deque)  # when those under way began, the earliest first
    failures: float = 0.0
    seen: float = 0.0
    slow_until: float = 0.0


class AcceptLimiter:
    """Counts handshakes under way, by source."""

    def __init__(self) -> None:
        self._sources: OrderedDict[str, _Source] = OrderedDict()
        self._busy = 0
        self._left = trio.Event()
        self._under_way: dict[trio.CancelScope, float] = {}  # since when, the earliest first

    async def wait_for_room(self) -> None:
        """Return when another handshake may begin; until then connections wait in the kernel's queue."""
        while self._busy >= MAX_HANDSHAKES:
            self._left = trio.Event()
            now = trio.current_time()
            scope, since = next(iter(self._under_way.items()), (None, now))
            if scope is not None and now - since >= LONG_ENOUGH:
                del self._under_way[scope]
                scope.cancel()
            with trio.move_on_at(since + LONG_ENOUGH if now - since < LONG_ENOUGH else now + LONG_ENOUGH):
                await self._left.wait()

    @contextmanager
    def place(self) -> Iterator[trio.CancelScope]:
        """Let the block run, but cancel it if it takes too long while others wait."""
        with trio.CancelScope() as scope:
            self._under_way[scope] = trio.current_time()
            try:
                yield scope
            finally:
                self._under_way.pop(scope, None)

    def enter(self, host: str, now: float) -> bool:
        """Say whether somebody from `host` may try; if so `leave` must follow."""
        source = self._source(host, now)
        busy = len(source.begun)
        failed_lately = source.failures >= 1
        if busy >= SUSPECT_HANDSHAKES and (failed_lately or now < source.slow_until):
            return False
        if source.failures + busy * failed_lately >= FAILURES:
            return False
        source.begun.append(now)
        self._busy += 1
        return True

    def leave(self, host: str, welcome: bool, now: float) -> None:
        """A handshake has ended."""
        source = self._source(host, now)
        self._busy -= 1
        if welcome:
            # Successes are quick, so most likely it was one of the latest.
            if source.begun:
                source.begun.pop()
        else:
            source.failures = min(FAILURES, source.failures + 1)
            if source.begun and now - source.begun.popleft() >= SLOW:
                source.slow_until = now + SLOW_REMEMBERED
        self._left.set()

    def _source(self, host: str, now: float) -> _Source:
        host = _network(host)
        source = self._sources.get(host)
        if source is None:
            source = self._sources[host] = _Source(seen=now, slow_until=now)
            if len(self._sources) > MAX_SOURCES:
                self._sources.popitem(last=False)
        else:
            self._sources.move_to_end(host)
        source.failures = max(0.0, source.failures - (now - source.seen) * FORGIVEN)
        source.seen = now
        return source


def _network(host: str) -> str:
    """Return whose address it is: one machine may have all of an IPv6 /64."""
    if ":" not in host:
        return host
    try:
        return str(ipaddress.ip_network((host.partition("%")[0], 64), strict=False))
    except ValueError:
        return host


# --- the links --------------------------------------------------------------------------------

MAX_DIALS = 64
_WATCH_INTERVAL = 2.0
_WHEN_RESTING = 4  # times as long, since such wake-ups are most of what an idle peer costs
_OFFER_POLL = 0.02
_SHORTEN_INTERVAL = 15.0
# Out of descriptors: let some links end before the next is accepted.
_NO_MORE_FILES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
_STARVED_TOLD_AGAIN = 30.0


class Links:
    """All links of one peer. Methods other than `run` and `listen` never wait."""

    def __init__(
        self,
        credentials: Credentials,
        host: CoreHost,
        resolver: Resolver,
        inbox: Inbox,
        reader: ChunkReader,
        readers: Workers,
        sending: BufferPool,
        nursery: trio.Nursery,
        ranking: Ranking | None = None,
        streams: Streams | None = None,
        black_holes: BlackHoles | None = None,
    ) -> None:
        self._handshaker = Handshaker(credentials, lambda: host.core.hides_names())
        self._host = host
        self._black_holes = black_holes or BlackHoles()
        self._direct = DirectRoute(resolver, self._black_holes)
        self._ranking = ranking or Ranking([self._direct])
        self._inbox = inbox
        self._reader = reader
        self._readers = readers
        self._sending = sending
        self._nursery = nursery
        self._last = 0
        self._links: dict[LinkId, Link] = {}
        self._unflushed: dict[Link, Message] = {}  # the last one of each link, which the next may join
        # Of each peer the links in the order of opening; the last is current.
        self._current: dict[PeerId, list[Link]] = {}
        self._limiter = AcceptLimiter()
        self._budget = StreamBudget(streams or Streams(), lambda: host.core.lag.slack > 0)
        self._dials = trio.CapacityLimiter(MAX_DIALS)
        self.bridges = Relays(host, self.current, self._accept_relayed, nursery)
        self._starved_told = -math.inf
        self._rest: trio.CancelScope | None = None  # of `watch`, while nothing moves
        self._framed: tuple[Message, bytes] | None = None

    # --- effects ------------------------------------------------------------------------

    def dial(self, effect: Dial) -> None:
        """Open a link; `link_opened` or `dial_failed` answers."""
        self._nursery.start_soon(self._contained, effect.address, self._dial, effect)

    async def _contained(self, address: Address, work: Callable[..., Awaitable[None]], *told: object) -> None:
        try:
            await work(*told)
        except Exception as error:
            self._host.contain(f"a connection with {address}", error)

    def send(self, message: Message, peer: PeerId) -> None:
        """Queue a message on the peer's current link until `flush`; dropped without one."""
        link = self.current(peer)
        if link is None:
            return
        if isinstance(message, GetChunks):
            self._inbox.expect(message)
            link.requested(trio.current_time())
        elif isinstance(message, Interest) and message.wanted:
            link.expect_bodies()
        before = self._unflushed.get(link)
        both = None if before is None else merged(before, message)
        if before is not None and both is None:
            self._queue(link, before)
        self._unflushed[link] = both or message

    def _queue(self, link: Link, message: Message) -> None:
        try:
            # One message often goes to many peers, one after the other.
            if self._framed is None or self._framed[0] is not message:
                self._framed = (message, pack_frame(encode(message)))
            link.queue(self._framed[1])
        except Exception as error:
            self._host.contain("Send", error)

    def flush(self) -> None:
        """Send what was queued since the last time."""
        if self._unflushed:
            unflushed, self._unflushed = self._unflushed, {}
            for link, last in unflushed.items():
                self._queue(link, last)
                link.flush()

    def send_chunk(self, effect: SendChunk) -> None:
        """Queue a body on the peer's current link."""
        link = self.current(effect.peer)
        if link is not None:
            link.send_chunk(effect)
            if self._rest is not None:  # A stall is noticed sooner.
                self._rest.cancel()

    def close(self, number: LinkId, reason: str) -> None:
        """End a link; the core will not hear of it again."""
        link = self._links.pop(number, None)
        if link is not None:
            if link in self._unflushed:
                self._queue(link, self._unflushed.pop(link))
            self._uncurrent(link)
            link.close(reason)

    # --- questions --------------------------------------------------------------------------

    def current(self, peer: PeerId) -> Link | None:
        """Return the link that is used for this peer."""
        links = self._current.get(peer)
        return links[-1] if links else None

    def all(self) -> list[Link]:
        """Return the open links."""
        return list(self._links.values())

    def flushed(self) -> bool:
        """Whether no control message waits to be sent on any link."""
        return not any(link.has_control for link in self._links.values())

    # --- accepting -----------------------------------------------------------------------------

    async def listen(self, sock: socket.socket, web: HttpsPort | None = None) -> None:
        """Accept links for ever; at the HTTPS port (`web`) also those who speak HTTP."""
        # Whoever crowds one port keeps nobody out of the other.
        limiter = self._limiter if web is None else AcceptLimiter()
        self._black_holes.listeners.append(sock)
        while True:
            await limiter.wait_for_room()
            try:
                accepted, place = sock.accept()
            except BlockingIOError:
                # Wait only when nobody is there: a turn of the loop for each of many would be slow.
                await trio.lowlevel.wait_readable(sock)
                continue
            except OSError as error:
                if error.errno in _NO_MORE_FILES:
                    self._starved(error)
                await trio.sleep(0.1 if error.errno in _NO_MORE_FILES else 0.0)
                continue
            address = plain_address(place)
            if not limiter.enter(address.host, trio.current_time()):
                accepted.close()
                self._host.count("connections_turned_away")
                await trio.lowlevel.checkpoint()
                continue
            self._nursery.start_soon(self._contained, address, self._accept, accepted, address, limiter, web)

    def _starved(self, error: OSError) -> None:
        """No link can be accepted for lack of descriptors or memory: report it, but not each time."""
        self._host.count("links_not_accepted")
        now = trio.current_time()
        if now >= self._starved_told + _STARVED_TOLD_AGAIN:
            self._starved_told = now
            what = (error.strerror or str(error)).lower()
            reason = f"no link can be accepted: {what}; raise ulimit -n, or close what else is open"
            self._host.perform([Tell(StorageTrouble(reason))])

    async def _accept(
        self, sock: socket.socket, address: Address, limiter: AcceptLimiter, web: HttpsPort | None
    ) -> None:
        welcome = False
        opened: Verified | Refused | TlsStream | None = Refused(
            "it was too slow, and others waited", stranger=False
        )
        try:
            with limiter.place():
                if await self._is_bulk(sock):
                    opened = await self._accept_bulk(sock)
                elif web is not None:
                    opened = await self._handshaker.receive(sock, address, web.context)
                else:
                    opened = await self._handshaker.run_handshake(sock, address, server=True)
            welcome = not isinstance(opened, Refused)
        finally:
            if not welcome:
                sock.close()
            limiter.leave(address.host, welcome, trio.current_time())
        if opened is None:
            return
        if isinstance(opened, Refused):
            # Somebody who connects and goes away counts as a stranger too.
            core = self._host.core
            tell = core.packet_refused if not opened.keyless else core.outsider_refused
            self._host.perform(tell(str(address), opened.reason, trio.current_time()))
            return
        if isinstance(opened, TlsStream):
            assert web is not None
            await web.welcome(opened, address)
            return
        await self._run_link(opened, address)

    # --- bulk connections -------------------------------------------------------------------

    async def _is_bulk(self, sock: socket.socket) -> bool:
        """Look at the first byte without taking it: TLS begins with another."""
        sock.setblocking(False)
        with trio.move_on_after(HANDSHAKE_TIMEOUT):
            await trio.lowlevel.wait_readable(sock)
        try:
            return sock.recv(1, socket.MSG_PEEK) == MAGIC[:1]
        except OSError:
            return False

    async def _accept_bulk(self, sock: socket.socket) -> Refused | None:
        """Attach a bulk connection to the link that announced it; return the refusal if none did."""
        attached = False
        try:
            with trio.fail_after(HANDSHAKE_TIMEOUT):
                words = await receive_exactly(sock, len(MAGIC) + 1 + TOKEN_BYTES)
                if words[:-TOKEN_BYTES] == GREETING:
                    return self._answer_knock(sock, words[-TOKEN_BYTES:])
                if words[:-TOKEN_BYTES] == LEG:
                    await self.bridges.arrived(sock, words[-TOKEN_BYTES:])
                    attached = True
                    return None
                letter, token = words[len(MAGIC) : -TOKEN_BYTES], words[-TOKEN_BYTES:]
                if not words.startswith(MAGIC) or letter.lower() not in CIPHERS:
                    return Refused("it spoke plain text, not TLS", stranger=True)
                # The token goes over the link, which may take longer than this connection.
                while not (found := [link for link in self.all() if token in link.streams.offers]):
                    await trio.sleep(_OFFER_POLL)
                attached = await found[0].streams.accept(sock, letter, token)
            return None
        except (OSError, trio.TooSlowError, PeerMisbehaved, UnsupportedAlgorithm, ValueError):
            return Refused("it opened a connection for chunks that no link announced", stranger=True)
        finally:
            if not attached:
                sock.close()

    async def _accept_relayed(self, sock: socket.socket, address: Address) -> None:
        """Somebody comes through a third member."""
        opened = await self._handshaker.run_handshake(sock, address, server=True)
        if isinstance(opened, Verified):
            await self._run_link(opened, address, bridged=True)

    def _answer_knock(self, sock: socket.socket, token: bytes) -> Refused | None:
        """Show a member that we asked to knock that it found us."""
        answer = self._host.core.answer_to_knock(token)
        if not answer:
            return Refused("it knocked, and nobody asked it to", stranger=True)
        sock.send(answer)
        return None

    # --- dialling ----------------------------------------------------------------------------------

    async def _dial(self, dial: Dial) -> None:
        address, peer = dial.address, dial.peer
        opened, way = await self._connect(dial)
        if isinstance(opened, Refused):
            core, now = self._host.core, trio.current_time()
            if opened.keyless:
                self._host.perform(core.keys_refused(str(address), opened.keyless, opened.reason, now))
            elif opened.stranger:
                self._host.perform(core.outsider_refused(str(address), opened.reason, now))
            self._host.perform(core.dial_failed(address, peer, opened.reason, now))
            return
        await self._run_link(opened, address, way)

    def knock(self, effect: Knock) -> None:
        """Look for a member at an address; `knocked` answers."""
        self._nursery.start_soon(self._contained, effect.address, self._knock, effect)

    async def _knock(self, effect: Knock) -> None:
        async with self._dials:
            reason = await knock(effect.address, effect.token, self._direct)
        core, now = self._host.core, trio.current_time()
        self._host.perform(core.knocked(effect.peer, effect.request, reason, int(time.time()), now))

    async def _connect(self, dial: Dial) -> tuple[Verified | Refused, Way | None]:
        """Try one way after the other until somebody answers who is a member, or says why we are none."""
        failed: dict[str, str] = {}
        verdict: Refused | None = None  # of somebody else who answered
        resting = self._ranking.resting(dial, trio.current_time())
        for route in self._ranking.order(dial, trio.current_time()):
            opened = await self._open_by(route, dial)
            if isinstance(opened, Refused):
                if opened.stranger or opened.keyless:
                    if not opened.foreign:
                        return opened, None
                    verdict = verdict or opened
                failed[route.name] = opened.reason
                continue
            way = Way(route, dial, self._ranking.passed_over(route, dial) | failed)
            if dial.peer in (None, opened.certificate.peer_id):
                return opened, way
            # Private addresses are not unique: another machine of ours has it too. Its link is welcome.
            failed[route.name] = f"{opened.certificate.name} answered there"
            self._way_failed(route, dial, failed[route.name])
            self._nursery.start_soon(self._contained, dial.address, self._run_link, opened, dial.address, way)
        failed |= resting
        reasons = list(failed.values()) if len(failed) == 1 else [f"{way}: {failed[way]}" for way in failed]
        return replace(verdict or Refused("", stranger=False), reason="; ".join(reasons)), None

    async def _open_by(self, route: Route, dial: Dial) -> Verified | Refused:
        """Try one way, and remember how that went."""
        # A way that rests may be slow, and must not take the place of others.
        async with nullcontext() if route.rests else self._dials:
            try:
                sock = await route.open(dial)
            except (OSError, OverflowError, UnicodeError) as error:
                reason = getattr(error, "strerror", None) or str(error)
                self._way_failed(route, dial, reason, isinstance(error, RouteDown))
                return Refused(reason, stranger=False)
            host = peer_host(sock)
            opened = await self._handshaker.run_handshake(sock, dial.address, server=False)
        if isinstance(opened, Refused) and opened.lost_packets:
            self._black_holes.found(host, trio.current_time())
        if isinstance(opened, Verified):
            self._ranking.worked(route, dial)
        elif opened.foreign or not (opened.stranger or opened.keyless):
            self._way_failed(route, dial, opened.reason)
        return opened

    def _way_failed(self, route: Route, dial: Dial, reason: str, itself: bool = False) -> None:
        """Let other ways go first for a while; a way that is down for everybody is told once."""
        if self._ranking.failed(route, dial, reason, trio.current_time(), itself) and itself:
            self._host.perform([Tell(RouteUnavailable(route.name, reason))])

    async def shorten(self) -> None:
        """Look whether a cheaper way leads by now to whom we reached by a detour, for ever."""
        while True:
            await trio.sleep(_SHORTEN_INTERVAL)
            for link in self.all():
                if link.way is not None and link is self.current(link.peer):
                    await self._contained(link.address, self._shorten, link, link.way)

    async def _shorten(self, link: Link, way: Way) -> None:
        for route in self._ranking.cheaper(way.route, way.dial, trio.current_time()):
            opened = await self._open_by(route, way.dial)
            if not isinstance(opened, Verified):
                continue
            if opened.certificate.peer_id == link.peer and not link.ended:
                # The core ends the old link, and goes on with what was asked on it.
                there = way.dial.address
                new = Way(route, way.dial, self._ranking.passed_over(route, way.dial))
                self._nursery.start_soon(self._contained, there, self._run_link, opened, there, new)
                return
            opened.stream.send_close_notify()
            opened.stream.close()

    # --- links ----------------------------------------------------------------------------------------

    async def _run_link(
        self, opened: Verified, address: Address, way: Way | None = None, bridged: bool = False
    ) -> None:
        self._last += 1
        number = LinkId(self._last)
        certificate = opened.certificate
        outbox = partial(
            Outbox, self._reader, self._readers, self._sending, compressed=self._inbox.compressed
        )
        shared = self._host, self._inbox, outbox, self._budget, self._black_holes
        link = Link(number, opened.stream, opened.reader, certificate, address, way, *shared)
        link.on_relay_message = self.bridges.hear
        link.bridged |= bridged
        self._links[number] = link
        self._current.setdefault(link.peer, []).append(link)
        self._host.perform(
            self._host.core.link_opened(
                number, link.peer, certificate, address, link.dialled, trio.current_time()
            )
        )
        self._host.core.link_measured(link.peer, link.rtt.seconds, trio.current_time())
        try:
            reason = await link.run()
        finally:
            told = self._links.pop(number, None) is not None
            self._uncurrent(link)
        if told:
            self._host.perform(self._host.core.link_broken(number, reason, trio.current_time()))

    def _uncurrent(self, link: Link) -> None:
        links = self._current.get(link.peer, [])
        if link in links:
            links.remove(link)
        if not links:
            self._current.pop(link.peer, None)

    async def watch(self) -> None:
        """Break off links that stall or have expired, and free unused memory, for ever."""
        resting = False
        while True:
            if resting:
                with trio.move_on_after(_WATCH_INTERVAL * (_WHEN_RESTING - 1)) as self._rest:
                    await trio.sleep_forever()
                self._rest = None
            await trio.sleep(_WATCH_INTERVAL)
            resting = self._sending.rest() & self._inbox.rest() & self._budget.channels.plain.rest()
            now, wall = trio.current_time(), time.time()
            self._black_holes.expire(now)
            for link in self.all():
                try:
                    resting &= not link.watch(now)
                except Exception as error:
                    self._host.contain(f"the link to {link.certificate.name}", error)
                    link.abort("a bug of ringgossip ended it")
                if expired(link.certificate, wall):
                    reason = f"the certificate of {link.certificate.name!r} has expired (is a clock wrong?)"
                    self._host.perform(self._host.core.outsider_refused(str(link.address), reason, now))
                    link.abort(reason)
