"""A small read-only HTTP server: GET and HEAD, with limits on sizes, time and connections.

Page handlers answer from memory and never wait for a disk or a lock, so monitoring
works on a fully loaded peer. A `Feed` streams updates as server-sent events.

There is no authentication, so other machines get only `MONITOR_PAGES`, unless they
use a host name that the user has listed.

With DNS rebinding, a web page can point its own domain at this machine and read our
responses through the user's browser. `HostCheck` therefore rejects unknown host names.
`MONITOR_PAGES` are exempt on a port that other machines can reach, because monitoring
systems use DNS names that we cannot know.
"""

import ipaddress
import json
import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol
from urllib.parse import parse_qsl

import h11
import trio

from ringgossip._base.log import log
from ringgossip.errors import OperationFailed
from ringgossip.identity import Address
from ringgossip.problems import Problem, problem

MONITOR_PAGES = ("/health", "/metrics")
MAX_CONNECTIONS = 32
_MAX_HEAD = 16 * 1024
_MAX_BODY = 64 * 1024  # No request needs a body; a longer one closes the connection.
_REQUEST_SECONDS = 10.0  # to receive a whole request, including the idle time before it
_SEND_SECONDS = 10.0
_WRITE_SIZE = 256 * 1024  # A download is aborted if one such write takes over `_STALLED_SECONDS`.
_STALLED_SECONDS = 60.0
_CONNECTION_SECONDS = 300.0  # maximum lifetime of a connection, so that no client holds a slot forever
_READ = 16 * 1024
_KEEPALIVE_SECONDS = 3.0  # An idle feed sends an event, so that each side notices when the other is gone.
_HOST = re.compile(r"(?:\[(?P<six>[0-9A-Fa-f:.]+)\]|(?P<name>[^\s:@/\[\]]+))(?::[0-9]*)?")


@dataclass(frozen=True, slots=True)
class Page:
    """A complete HTTP response."""

    status: int
    content_type: str
    body: bytes
    headers: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Feed:
    """A stream of server-sent events. `latest` is polled for a line, which is sent whenever it changes."""

    latest: Callable[[], Awaitable[bytes]]
    seconds: float = 1.0  # poll interval


@dataclass(frozen=True, slots=True)
class Download:
    """A streamed response. `pieces` yields `length` bytes, or raises `BrokenOff` to abort the connection."""

    status: int
    headers: tuple[tuple[str, str], ...]
    length: int
    pieces: Callable[[], AsyncGenerator[memoryview]]


class BrokenOff(Exception):
    """The rest of a response cannot be read. The client detects the truncation from `Content-Length`."""


class Stream(Protocol):
    """A plain or encrypted connection that raises the same exceptions as trio's streams."""

    async def receive_some(self, max_bytes: int) -> bytes | bytearray: ...

    async def send_all(self, data: bytes | memoryview) -> None: ...


Query = Mapping[str, str]
Pages = Mapping[str, Callable[[Query], Awaitable[Page | Feed]]]
Answer = Callable[[h11.Request], Awaitable[Page | Feed | Download]]
NoteFault = Callable[[str, Exception], None]
Slots = dict[trio.CancelScope, float]  # each connection's cancel scope -> when it last became idle


class HostCheck:
    """Checks the `Host` and `Origin` headers of a request, to block DNS rebinding.

    IP addresses are accepted because they cannot be rebound; on a loopback port, only loopback addresses are.
    """

    def __init__(self, local: bool, listed: Iterable[str], ours: Iterable[str]) -> None:
        """`local`: the port is bound to loopback. `listed`: `status_names`. `ours`: this machine's names."""
        self._local = local
        self._listed = set(map(_plain_name, listed))
        self._names = {"localhost", *self._listed, *map(_plain_name, ours)}

    def refusal(self, path: str, headers: Sequence[tuple[bytes, bytes]], is_remote: bool) -> Page | None:
        """Return the page to send instead of the requested one; None if the request is accepted."""
        if path in MONITOR_PAGES and not self._local:
            return None
        by_name = {name: value.decode("ascii", "replace") for name, value in headers}
        if is_remote and _name_in(by_name.get(b"host", "")) not in self._listed:
            # Kubernetes restarts a pod whose liveness probe fails, so that probe cannot use `/health`.
            if path == "/status" and by_name.get(b"user-agent", "").startswith("kube-probe/"):
                return text_page("running")
            return text_page(_NOT_LISTED, 403)
        for header, status in ((b"host", 421), (b"origin", 403)):
            for name, value in headers:
                text = value.decode("ascii", "replace")
                # HTTP/1.0 monitors may send neither header; browsers always send `Host`.
                if name == header and not self._knows(text.partition("://")[2] if status == 403 else text):
                    return text_page(f"{_REFUSED} ({header.decode()}: {text[:100]!a})", status)
        return None

    def _knows(self, host: str) -> bool:
        name = _name_in(host)
        if name is None:
            return False
        try:
            return ipaddress.ip_address(name).is_loopback or not self._local
        except ValueError:
            return name in self._names


_REFUSED = "unknown host name: if it is this machine's, add it to `status_names:` in node.yaml"
_NOT_LISTED = (
    "other machines get only /health and /metrics: use an ssh tunnel, or add this host to `status_names:` "
    "in node.yaml, which opens all pages without a password"
)


def _name_in(host: str) -> str | None:
    """Return the name or IP address in a `Host` header; None if it is malformed."""
    found = _HOST.fullmatch(host)
    if found is None:
        return None
    return found["six"] or _plain_name(found["name"])


def _plain_name(name: str) -> str:
    return name.removesuffix(".").casefold()


def json_page(data: Any, status: int = 200) -> Page:
    """Return `data` as a JSON page."""
    return Page(status, "application/json", json.dumps(data, default=str).encode() + b"\n")


def text_page(text: str, status: int = 200) -> Page:
    """Return a line of text as a page."""
    return Page(status, "text/plain; charset=utf-8", text.encode() + b"\n")


@dataclass(frozen=True, slots=True)
class _Site:
    """The pages, host check and open connections of one server."""

    pages: Pages
    check: HostCheck
    note_fault: NoteFault
    slots: Slots


class StatusPort(NamedTuple):
    """A bound port, on which nothing is served yet."""

    address: Address
    listeners: list[trio.SocketListener]


@asynccontextmanager
async def status_port(address: Address) -> AsyncIterator[StatusPort]:
    """Listen on `address` until the block ends. Raises `OperationFailed` if it cannot be bound."""
    try:
        listeners = await trio.open_tcp_listeners(address.port, host=address.host)
    except (OSError, UnicodeError) as error:
        raise OperationFailed(
            f"status: cannot listen on {address} ({getattr(error, 'strerror', None) or error}): "
            "stop the program that uses it, or choose another `status:`"
        ) from error
    try:
        yield StatusPort(address, listeners)
    finally:
        for listener in listeners:
            listener.socket.close()


@asynccontextmanager
async def serving_pages(
    port: StatusPort,
    pages: Pages,
    nursery: trio.Nursery,
    note_fault: NoteFault | None = None,
    *,
    names: Sequence[str] = (),
    outside: Iterable[str] = (),
    warn: Callable[[Problem], None] = lambda _: None,
) -> AsyncIterator[Address]:
    """Serve `pages` by path in `nursery`; yield the bound address, with the actual port.

    An unexpected exception fails only one page or connection, and is passed to `note_fault`. The accepted
    host names are `localhost` and `names`. If the port is not on loopback, this machine may also use the
    names in `outside`, and `warn` is called if `names` open all pages to other machines.
    """
    address, listeners = port
    bound = [listener.socket.getsockname() for listener in listeners]
    local = all(ipaddress.ip_address(host.partition("%")[0]).is_loopback for host, *_ in bound)
    if names and not local:
        text = f"status: all pages at {address} are open to other machines, without a password"
        warn(problem("status_port_open", text, "to open only /health and /metrics, remove `status_names:`"))
    site = _Site(pages, HostCheck(local, names, () if local else outside), note_fault or _log, {})
    scopes = [trio.CancelScope() for _ in listeners]
    for listener, scope in zip(listeners, scopes):
        nursery.start_soon(_accept, listener, site, scope, nursery)
    try:
        yield Address(address.host, bound[0][1])
    finally:
        for scope in scopes:
            scope.cancel()


async def _accept(
    listener: trio.SocketListener, site: _Site, scope: trio.CancelScope, nursery: trio.Nursery
) -> None:
    open_slots = site.slots
    async with listener:
        with scope:
            while True:
                try:
                    stream = await listener.accept()
                except OSError:
                    await trio.sleep(0.1)
                    continue
                if len(open_slots) >= MAX_CONNECTIONS:
                    # Evict the longest-idle connection, so that other clients cannot lock out a monitor.
                    longest = min(open_slots, key=open_slots.__getitem__)
                    del open_slots[longest]
                    longest.cancel()
                slot = trio.CancelScope()
                open_slots[slot] = trio.current_time()
                nursery.start_soon(_connection, stream, site, slot)


async def _connection(stream: trio.SocketStream, site: _Site, slot: trio.CancelScope) -> None:
    ends = trio.current_time() + _CONNECTION_SECONDS
    open_slots = site.slots

    def on_idle() -> None:
        if slot in open_slots:
            open_slots[slot] = trio.current_time()

    try:
        with slot:
            async with stream:
                answer = partial(_answer, site=site, is_remote=_is_remote(stream))
                await converse(stream, answer, ends, on_idle)
    except Exception as error:
        site.note_fault("a connection to the status pages", error)
    finally:
        open_slots.pop(slot, None)


def _is_remote(stream: trio.SocketStream) -> bool:
    """Return whether the client is on another machine, or behind a service mesh's proxy on this one."""
    try:
        ours, theirs = stream.socket.getsockname()[0], stream.socket.getpeername()[0]
    except OSError:  # The client has disconnected.
        return True
    return theirs != ours and not ipaddress.ip_address(ours).is_loopback


async def converse(stream: Stream, answer: Answer, ends: float, on_idle: Callable[[], None]) -> None:
    """Serve requests on `stream` until the deadline `ends`, or until the client disconnects.

    `on_idle` is called between requests. The caller closes the stream.
    """
    http = h11.Connection(h11.SERVER, max_incomplete_event_size=_MAX_HEAD)
    try:
        while await _exchange(http, stream, answer, ends) and trio.current_time() < ends:
            http.start_next_cycle()
            on_idle()
    except (
        trio.BrokenResourceError,
        trio.ClosedResourceError,
        trio.TooSlowError,
        h11.LocalProtocolError,
        BrokenOff,
    ):
        pass  # The client disconnected or reads too slowly, or the response was aborted.


async def _exchange(http: h11.Connection, stream: Stream, ask: Answer, ends: float) -> bool:
    """Serve one request (a feed until the deadline `ends`); return whether the connection can be reused."""
    try:
        with trio.fail_after(_REQUEST_SECONDS):
            request = await _request(http, stream)
    except h11.RemoteProtocolError as error:
        if http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            await _respond(http, stream, text_page("invalid HTTP request", error.error_status_hint), False)
        return False
    if request is None:
        return False
    answer, head = await ask(request), request.method == b"HEAD"
    if isinstance(answer, Feed):
        await _send_feed(http, stream, answer, head, ends)
    elif isinstance(answer, Download):
        await _send_pieces(http, stream, answer, head)
    else:
        await _respond(http, stream, answer, head)
    return http.our_state is h11.DONE and http.their_state is h11.DONE


async def _request(http: h11.Connection, stream: Stream) -> h11.Request | None:
    """Return the next request and discard its body; return None if the client closed the connection."""
    request: h11.Request | None = None
    body = 0
    while True:
        event = http.next_event()
        if event is h11.NEED_DATA:
            http.receive_data(bytes(await stream.receive_some(_READ)))
        elif isinstance(event, h11.Request):
            request = event
        elif isinstance(event, h11.Data):
            body += len(event.data)
            if body > _MAX_BODY:
                raise h11.RemoteProtocolError("too long", error_status_hint=413)
        elif isinstance(event, h11.EndOfMessage):
            return request
        else:
            return None


async def _answer(request: h11.Request, site: _Site, is_remote: bool) -> Page | Feed | Download:
    """Route a request to its page handler."""
    path, _, query = request.target.decode("ascii", "replace").partition("?")
    refusal = site.check.refusal(path, request.headers, is_remote)
    if refusal is not None:
        return refusal
    page = site.pages.get(path)
    if page is None:
        return text_page(f"no such page; available: {' '.join(site.pages)}", 404)
    if request.method not in (b"GET", b"HEAD"):
        return text_page("only GET and HEAD", 405)
    try:
        return await page(dict(parse_qsl(query)))
    except Exception as error:
        site.note_fault(f"the page {path}", error)
        return text_page(f"a bug: {type(error).__name__}; see the peer's log", 500)


def _log(what: str, error: Exception) -> None:
    log.error("a bug in ringgossip ended %s", what, exc_info=error)


# `nosniff` stops browsers from interpreting user-chosen names in a response as HTML or script.
_HEADERS = (("cache-control", "no-store"), ("x-content-type-options", "nosniff"))


async def _send_feed(http: h11.Connection, stream: Stream, feed: Feed, head: bool, ends: float) -> None:
    """Stream the updates of `feed` until the deadline `ends`; browsers then reconnect automatically."""

    async def send(*events: h11.Event) -> None:
        with trio.fail_after(_SEND_SECONDS):
            await stream.send_all(b"".join(http.send(event) or b"" for event in events))

    await send(h11.Response(status_code=200, headers=[("content-type", "text/event-stream"), *_HEADERS]))
    last, sent_at = b"", trio.current_time()
    # A browser may reuse a connection that is about to end. An empty feed would look like a failure.
    while not head and ((now := trio.current_time()) < ends or not last):
        if (line := await feed.latest()) != last:
            last, sent_at = line, now
            await send(h11.Data(data=b"data: " + line + b"\n\n"))
        elif now >= sent_at + _KEEPALIVE_SECONDS:
            sent_at = now
            await send(h11.Data(data=b"event: unchanged\ndata:\n\n"))
        await trio.sleep(feed.seconds)
    await send(h11.EndOfMessage())


async def _send_pieces(http: h11.Connection, stream: Stream, answer: Download, head: bool) -> None:
    """Stream a download as fast as the client reads it; disconnect a client that stalls."""
    headers = [("content-length", str(answer.length)), *answer.headers]
    begin = h11.Response(status_code=answer.status, headers=headers)
    async with aclosing(answer.pieces()) as pieces:
        try:
            # Read before sending the headers, so that an unreadable file still gets an error status.
            piece = None if head else await anext(pieces, None)
        except BrokenOff as error:
            await _respond(http, stream, text_page(str(error), 503), head)
            return
        with trio.fail_after(_SEND_SECONDS):
            await stream.send_all(http.send(begin) or b"")
        while piece is not None:
            # Only let h11 count the bytes; we send them below. Its documentation allows any object with a
            # length as `data` here.
            http.send_with_data_passthrough(h11.Data(data=piece))  # type: ignore[arg-type]
            for start in range(0, len(piece), _WRITE_SIZE):
                with trio.fail_after(_STALLED_SECONDS):
                    await stream.send_all(piece[start : start + _WRITE_SIZE])
            piece = await anext(pieces, None)
    http.send(h11.EndOfMessage())


async def _respond(http: h11.Connection, stream: Stream, page: Page, head: bool) -> None:
    headers = [
        ("content-type", page.content_type),
        ("content-length", str(len(page.body))),
        *_HEADERS,
        *page.headers,
    ]
    if page.status == 304:  # Not Modified carries only the cache headers.
        headers = list(page.headers)
    if page.status == 405:
        headers.append(("allow", "GET, HEAD"))
    out = http.send(h11.Response(status_code=page.status, headers=headers)) or b""
    if not head:
        out += http.send(h11.Data(data=page.body)) or b""
    out += http.send(h11.EndOfMessage()) or b""
    with trio.fail_after(_SEND_SECONDS):
        await stream.send_all(out)
