"""All links of a peer: accept and dial them, and attach bulk connections.

There is one listening socket, and one TLS connection per peer. Unauthenticated peers have a bounded cost:
concurrent handshakes are limited, each times out after a few seconds, and a source whose handshakes fail is
rate-limited (promise S7).
"""

import errno
import ipaddress
import math
import operator
import socket
import time
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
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
from ringgossip.net.buffers import BufferPool
from ringgossip.net.bulk_connection import MAGIC, TOKEN_BYTES
from ringgossip.net.core_host import CoreHost
from ringgossip.net.inbox import Inbox
from ringgossip.net.link import DialedRoute, Link
from ringgossip.net.nearness import connect_within
from ringgossip.net.outbox import ChunkReader, Outbox
from ringgossip.net.path import BlackHoles, peer_host
from ringgossip.net.ports import plain_address
from ringgossip.net.routes import Ranking, Route, RouteDown
from ringgossip.net.routes.direct import GREETING, DirectRoute, dial_back
from ringgossip.net.routes.relay import LEG, Relays
from ringgossip.net.sockets import Resolver, is_literal, receive_exactly
from ringgossip.net.streams import StreamBudget
from ringgossip.net.thread_pools import Workers
from ringgossip.net.tls import HANDSHAKE_TIMEOUT, Handshaker, HttpsPort, Refused, TlsStream, Verified
from ringgossip.protocol.core import Dial, DialBack, Emit, LinkId, SendChunk
from ringgossip.protocol.membership.node_metadata import NEAREST
from ringgossip.wire.codec import encode, pack_frame
from ringgossip.wire.messages import GetChunks, Interest, Message, merged

# --- the limit on handshakes ------------------------------------------------------------------
# Limit concurrent handshakes, so that unauthenticated peers cannot lock members out.
#
# A successful handshake costs its source nothing, so fifty peers behind one address can join at once; a
# failed one costs a token. A source whose handshakes take seconds to fail is limited to a few at a time for
# the next minute. While all slots are taken, a handshake that takes longer than a member would need is
# aborted.

MAX_HANDSHAKES = 32
MAX_SOURCES = 1024
FAILURES = 20.0  # burst of failures allowed per source
FORGIVEN = 5.0  # failures per second; a misconfigured member may share its address with good ones
SUSPECT_HANDSHAKES = 4  # concurrent handshakes for a source that failed recently
# A handshake that fails after this many seconds had a silent client: a refusal takes only milliseconds.
SLOW = 2.0
SLOW_REMEMBERED = 60.0
# While all slots are taken, a handshake is aborted after this many seconds. A member needs only a few round
# trips, and dials again if it is aborted.
LONG_ENOUGH = 1.0


@dataclass(slots=True)
class _Source:
    begun: deque[float] = field(default_factory=deque)  # start times of its handshakes, oldest first
    failures: float = 0.0
    seen: float = 0.0
    slow_until: float = 0.0


class AcceptLimiter:
    """Counts handshakes in progress, by source."""

    def __init__(self) -> None:
        self._sources: OrderedDict[str, _Source] = OrderedDict()
        self._busy = 0
        self._left = trio.Event()
        self._under_way: dict[trio.CancelScope, float] = {}  # start times, oldest first

    async def wait_for_room(self) -> None:
        """Wait for a free handshake slot; meanwhile connections stay in the kernel's accept queue."""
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
    def slot(self) -> Iterator[trio.CancelScope]:
        """Run a handshake in a scope that is cancelled if it is slow while all slots are taken."""
        with trio.CancelScope() as scope:
            self._under_way[scope] = trio.current_time()
            try:
                yield scope
            finally:
                self._under_way.pop(scope, None)

    def enter(self, host: str, now: float) -> bool:
        """Return whether `host` may start a handshake; if so, `leave` must follow."""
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
        """Record the end of a handshake; `welcome` means that it succeeded."""
        source = self._source(host, now)
        self._busy -= 1
        if welcome:
            # Remove the latest start time: successful handshakes are quick, so it is probably this one's.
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
    """Return the rate-limiting key of an address: its /64 for IPv6, as one machine may own all of it."""
    if ":" not in host:
        return host
    try:
        return str(ipaddress.ip_network((host.partition("%")[0], 64), strict=False))
    except ValueError:
        return host


# --- the links --------------------------------------------------------------------------------

MAX_DIALS = 64
_WATCH_INTERVAL = 2.0
_IDLE_FACTOR = 4  # multiplies the interval when idle; these wakeups dominate an idle peer's CPU use
_OFFER_POLL = 0.02
_SHORTEN_INTERVAL = 15.0
# Seconds before each search for a nearer address. The first may come before the member's metadata.
_NEARER_AFTER = (1.0, 4.0, 30.0, 300.0, 3600.0)
# Out of descriptors: let some links end before the next is accepted.
_NO_MORE_FILES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
_STARVED_LOG_INTERVAL = 30.0


class Links:
    """All links of one peer. The synchronous methods never block."""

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
        linked: Callable[[str, bool], None] = lambda host, is_seed: None,
    ) -> None:
        """`linked` gets the IP address at the other end of each new link, and whether that is a seed."""
        self._linked = linked
        self._handshaker = Handshaker(
            credentials,
            extension_of=lambda certificate: host.core.query.extension_of(certificate),
            in_force=lambda certificate: host.core.query.extended(certificate),
        )
        self._host = host
        self._black_holes = black_holes or BlackHoles()
        self._ranking = ranking or Ranking([DirectRoute(resolver, self._black_holes)])
        self._inbox = inbox
        self._reader = reader
        self._readers = readers
        self._sending = sending
        self._nursery = nursery
        self._last = 0
        self._links: dict[LinkId, Link] = {}
        # Each link's last message, held back so that the next message can be merged into it.
        self._unflushed: dict[Link, Message] = {}
        # Each peer's links in opening order; the last is current.
        self._current: dict[PeerId, list[Link]] = {}
        self._limiter = AcceptLimiter()
        self._budget = StreamBudget(streams or Streams(), has_threads=readers.mailbox.executor is None)
        self._dials = trio.CapacityLimiter(MAX_DIALS)
        self.relays = Relays(host=host, current=self.current, accept=self._accept_relayed, nursery=nursery)
        self._starvation_logged_at = -math.inf
        self._rest: trio.CancelScope | None = None  # the idle sleep of `watch`
        self._framed: tuple[Message, bytes] | None = None

    # --- effects ------------------------------------------------------------------------

    def dial(self, effect: Dial) -> None:
        """Open a link; the core gets `link_opened` or `dial_failed`."""
        self._nursery.start_soon(self._contained, effect.address, self._dial, effect)

    async def _contained(
        self, address: Address, work: Callable[..., Awaitable[None]], *arguments: object
    ) -> None:
        try:
            await work(*arguments)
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
            # Cache the encoding: one message often goes to many peers in a row.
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
            if self._rest is not None:  # Wake `watch`, to detect a stall sooner.
                self._rest.cancel()

    def close(self, number: LinkId, reason: str) -> None:
        """Close a link without reporting `link_broken` to the core."""
        link = self._links.pop(number, None)
        if link is not None:
            if link in self._unflushed:
                self._queue(link, self._unflushed.pop(link))
            self._uncurrent(link)
            link.close(reason)

    # --- queries ----------------------------------------------------------------------------------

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
        """Accept links forever; on the HTTPS port (`web`), accept HTTP clients too."""
        # Separate limiters, so that a flood on one port does not block the other.
        limiter = self._limiter if web is None else AcceptLimiter()
        self._black_holes.listeners.append(sock)
        while True:
            await limiter.wait_for_room()
            try:
                accepted, sockaddr = sock.accept()
            except BlockingIOError:
                # Wait only when the queue is empty; one loop iteration per connection would be slow.
                await trio.lowlevel.wait_readable(sock)
                continue
            except OSError as error:
                if error.errno in _NO_MORE_FILES:
                    self._starved(error)
                await trio.sleep(0.1 if error.errno in _NO_MORE_FILES else 0.0)
                continue
            address = plain_address(sockaddr)
            if not limiter.enter(address.host, trio.current_time()):
                accepted.close()
                self._host.count("connections_turned_away")
                await trio.lowlevel.checkpoint()
                continue
            self._nursery.start_soon(self._contained, address, self._accept, accepted, address, limiter, web)

    def _starved(self, error: OSError) -> None:
        """Report, at most every 30 s, that accepting fails for lack of descriptors or memory."""
        self._host.count("links_not_accepted")
        now = trio.current_time()
        if now >= self._starvation_logged_at + _STARVED_LOG_INTERVAL:
            self._starvation_logged_at = now
            what = (error.strerror or str(error)).lower()
            reason = f"no link can be accepted: {what}; raise ulimit -n, or close what else is open"
            self._host.perform([Emit(StorageTrouble(reason))])

    async def _accept(
        self, sock: socket.socket, address: Address, limiter: AcceptLimiter, web: HttpsPort | None
    ) -> None:
        welcome = False
        opened: Verified | Refused | TlsStream | None = Refused(
            "its handshake was too slow while others were waiting", stranger=False
        )
        try:
            with limiter.slot():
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
            # A client that connects and disconnects also counts as unauthenticated.
            core = self._host.core
            on_refused = core.packet_refused if not opened.keyless else core.outsider_refused
            self._host.perform(on_refused(str(address), opened.reason, trio.current_time()))
            return
        if isinstance(opened, TlsStream):
            assert web is not None
            await web.welcome(opened, address)
            return
        await self._run_link(opened, address)

    # --- bulk connections -------------------------------------------------------------------

    async def _is_bulk(self, sock: socket.socket) -> bool:
        """Peek at the first byte to distinguish a bulk connection from TLS."""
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
                    return self._answer_dial_back(sock, words[-TOKEN_BYTES:])
                if words[:-TOKEN_BYTES] == LEG:
                    await self.relays.arrived(sock, words[-TOKEN_BYTES:])
                    attached = True
                    return None
                letter, token = words[len(MAGIC) : -TOKEN_BYTES], words[-TOKEN_BYTES:]
                if not words.startswith(MAGIC) or letter not in CIPHERS:
                    return Refused("it spoke plain text, not TLS", stranger=True)
                # The token is sent over the link and may arrive after this connection.
                while not (found := [link for link in self.all() if token in link.streams.offers]):
                    await trio.sleep(_OFFER_POLL)
                attached = await found[0].streams.accept(sock, letter, token)
            return None
        except OSError, trio.TooSlowError, PeerMisbehaved, UnsupportedAlgorithm, ValueError:
            return Refused("it opened a connection for chunks that no link announced", stranger=True)
        finally:
            if not attached:
                sock.close()

    async def _accept_relayed(self, sock: socket.socket, address: Address) -> None:
        """Accept a link that is relayed by a third member."""
        opened = await self._handshaker.run_handshake(sock, address, server=True)
        if isinstance(opened, Verified):
            await self._run_link(opened, address, is_relayed=True)

    def _answer_dial_back(self, sock: socket.socket, token: bytes) -> Refused | None:
        """Answer a dial-back that we requested, proving to the member that it reached us."""
        answer = self._host.core.query.dial_back_reply(token)
        if not answer:
            return Refused("it sent a dial-back that we did not request", stranger=True)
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

    def dial_back(self, effect: DialBack) -> None:
        """Dial a member back at an address to check that it is reachable; the core gets `dialled_back`."""
        self._nursery.start_soon(self._contained, effect.address, self._dial_back, effect)

    async def _dial_back(self, effect: DialBack) -> None:
        routes = self._ranking.order(Dial(effect.address, None), trio.current_time())
        to_address = [route for route in routes if not route.rests]  # ssh and relays bypass the address.
        async with self._dials:
            reason = await dial_back(effect.address, effect.token, to_address)
        core, now = self._host.core, trio.current_time()
        self._host.perform(core.dialled_back(effect.peer, effect.request, reason, int(time.time()), now))

    async def _connect(self, dial: Dial) -> tuple[Verified | Refused, DialedRoute | None]:
        """Try the routes in order until a member accepts us, or refuses us with a reason."""
        failed: dict[str, str] = {}
        verdict: Refused | None = None  # A refusal from a host that is not in our cluster, if any.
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
            way = DialedRoute(route, dial, self._ranking.passed_over(route, dial) | failed)
            if dial.peer in (None, opened.certificate.peer_id):
                return opened, way
            # A node that we did not know has answered. Keep that link: see `_may_answer`.
            failed[route.name] = f"{opened.certificate.name} answered there"
            self._route_failed(route, dial, failed[route.name])
            self._nursery.start_soon(self._contained, dial.address, self._run_link, opened, dial.address, way)
        failed |= resting
        reasons = list(failed.values()) if len(failed) == 1 else [f"{way}: {failed[way]}" for way in failed]
        return replace(verdict or Refused("", stranger=False), reason="; ".join(reasons)), None

    async def _open_by(self, route: Route, dial: Dial) -> Verified | Refused:
        """Try one route, and record the outcome."""
        # Routes with a cooldown (ssh, relay) may be slow, so they bypass the limit on concurrent dials.
        async with nullcontext() if route.rests else self._dials:
            try:
                sock = await route.open(dial)
            except (OSError, OverflowError, UnicodeError) as error:
                reason = getattr(error, "strerror", None) or str(error)
                self._route_failed(route, dial, reason, isinstance(error, RouteDown))
                return Refused(reason, stranger=False)
            host = peer_host(sock)
            wants = partial(self._may_answer, dial)
            opened = await self._handshaker.run_handshake(sock, dial.address, server=False, wants=wants)
        if isinstance(opened, Refused) and opened.lost_packets:
            self._black_holes.found(host, trio.current_time())
        if isinstance(opened, Verified):
            self._ranking.worked(route, dial)
        elif opened.foreign or not (opened.stranger or opened.keyless):
            self._route_failed(route, dial, opened.reason)
        return opened

    def _may_answer(self, dial: Dial, peer: PeerId) -> bool:
        """Return whether to complete the handshake with the peer that has answered a dial.

        Private addresses are not unique, and a member can advertise a proxy of its own that leads to another
        member. Our link to that one must not move there. But a new node may have taken over the address of
        a lost one, and this dial may be the only way to meet it.
        """
        core = self._host.core
        if dial.peer in (None, peer) or core.query.member(peer) is None:
            return True
        return peer == core.me  # The core closes that link; refusing it would log us as an intruder.

    def _route_failed(self, route: Route, dial: Dial, reason: str, itself: bool = False) -> None:
        """Deprioritise a route for a while; report it once if the route `itself` is down for all peers."""
        if self._ranking.failed(route, dial, reason, trio.current_time(), itself) and itself:
            self._host.perform([Emit(RouteUnavailable(route.name, reason))])

    async def shorten(self) -> None:
        """Periodically try to move links from a fallback route to a cheaper one, forever."""
        while True:
            await trio.sleep(_SHORTEN_INTERVAL)
            for link in self.all():
                if link.way is not None and link is self.current(link.peer):
                    await self._contained(link.address, self._shorten, link, link.way)

    def _shortcuts(self, link: Link, way: DialedRoute) -> Iterator[tuple[Route, Dial]]:
        """Yield what may replace a link's route.

        ssh and relays are tried with a member's last address. Any of its others may work by now, or be new.
        """
        member = self._host.core.query.member(link.peer) if way.route.rests else None
        addresses = () if member is None else member.facts.addresses
        others = [Dial(address, link.peer) for address in addresses if address != way.dial.address]
        for dial in (*others, way.dial):
            for route in self._ranking.cheaper(way.route, dial, trio.current_time()):
                if dial is way.dial or not route.rests:
                    yield route, dial

    async def _shorten(self, link: Link, way: DialedRoute) -> None:
        for route, dial in self._shortcuts(link, way):
            opened = await self._open_by(route, dial)
            if not isinstance(opened, Verified):
                continue
            if opened.certificate.peer_id == link.peer and not link.ended:
                # The core closes the old link and moves its requests to the new one.
                there = dial.address
                new = DialedRoute(route, dial, self._ranking.passed_over(route, dial))
                self._nursery.start_soon(self._contained, there, self._run_link, opened, there, new)
                return
            opened.stream.send_close_notify()
            opened.stream.close()

    async def _seek_nearer(self, link: Link, host: str, while_open: trio.CancelScope) -> None:
        tried: set[Address] = set()
        with while_open:
            for seconds in _NEARER_AFTER:
                await trio.sleep(seconds)
                # The member may close the old link as soon as it has accepted the new one.
                self._nursery.start_soon(self._contained, link.address, self._move_nearer, link, host, tried)

    async def _move_nearer(self, link: Link, host: str, tried: set[Address]) -> None:
        """Replace our link to `host` by one to a nearer address, if the member leaves us that choice.

        Private addresses are not unique, so another machine may answer. `tried` spares it a second handshake.
        """
        core = self._host.core
        member = core.query.member(link.peer)
        if member is None or NEAREST not in member.facts.abilities or link.ended:
            return
        me = core.query.member(core.me)
        tried.update(() if me is None else me.facts.addresses)
        for address in member.facts.addresses:
            if address in tried or address.host == host or not is_literal(address.host):
                continue
            dial, sock = Dial(address, link.peer), None
            route = next(iter(self._ranking.order(dial, trio.current_time())), None)
            seconds = connect_within(link.rtt.seconds, host=host, other=address.host)
            if not seconds or not isinstance(route, DirectRoute):
                continue
            with suppress(OSError), trio.move_on_after(seconds):
                sock = await route.open(dial)
            if sock is None:
                continue
            tried.add(address)
            wants = partial(operator.eq, link.peer)
            opened = await self._handshaker.run_handshake(sock, address, server=False, wants=wants)
            if isinstance(opened, Verified):
                # The core closes the old link and moves its requests to the new one.
                way = DialedRoute(route, dial, {})
                self._nursery.start_soon(self._contained, address, self._run_link, opened, address, way)
                return

    # --- links ----------------------------------------------------------------------------------------

    async def _run_link(
        self, opened: Verified, address: Address, way: DialedRoute | None = None, is_relayed: bool = False
    ) -> None:
        host = peer_host(opened.stream.socket)
        self._linked(host, way is not None and way.dial.peer is None)
        self._last += 1
        number = LinkId(self._last)
        certificate = opened.certificate
        if opened.extension is not None:
            self._host.perform(self._host.core.extension_found(opened.extension.packed, trio.current_time()))
        outbox = partial(
            Outbox,
            self._reader,
            self._readers,
            self._sending,
            compressed=self._inbox.compressed,
            codec=self._inbox.codec,
        )
        shared = self._host, self._inbox, outbox, self._budget, self._black_holes
        link = Link(number, opened.stream, opened.reader, certificate, address, way, *shared)
        link.on_relay_message = self.relays.hear
        link.is_relayed |= is_relayed
        self._links[number] = link
        self._current.setdefault(link.peer, []).append(link)
        self._host.perform(
            self._host.core.link_opened(
                number, link.peer, certificate, address, link.dialled, trio.current_time()
            )
        )
        self._host.core.link_measured(link.peer, link.rtt.seconds, trio.current_time())
        while_open = trio.CancelScope()
        if way is not None and not way.route.rests:  # `shorten` tries all addresses for the others.
            self._nursery.start_soon(self._seek_nearer, link, host, while_open)
        try:
            reason = await link.run()
        finally:
            while_open.cancel()
            was_open = self._links.pop(number, None) is not None
            self._uncurrent(link)
        if was_open:
            self._host.perform(self._host.core.link_broken(number, reason, trio.current_time()))

    def _uncurrent(self, link: Link) -> None:
        links = self._current.get(link.peer, [])
        if link in links:
            links.remove(link)
        if not links:
            self._current.pop(link.peer, None)

    async def watch(self) -> None:
        """Abort stalled links and those with expired certificates, and free unused memory, forever."""
        resting = False
        while True:
            if resting:
                with trio.move_on_after(_WATCH_INTERVAL * (_IDLE_FACTOR - 1)) as self._rest:
                    await trio.sleep_forever()
                self._rest = None
            await trio.sleep(_WATCH_INTERVAL)
            resting = self._sending.rest() & self._inbox.rest() & self._budget.plaintext.rest()
            now, wall = trio.current_time(), time.time()
            self._black_holes.expire(now)
            for link in self.all():
                try:
                    resting &= not link.watch(now)
                except Exception as error:
                    self._host.contain(f"the link to {link.certificate.name}", error)
                    link.abort("a bug in ringgossip ended it")
                if expired(self._host.core.query.extended(link.certificate), wall):
                    reason = f"the certificate of {link.certificate.name!r} has expired (is a clock wrong?)"
                    self._host.perform(self._host.core.outsider_refused(str(link.address), reason, now))
                    link.abort(reason)
