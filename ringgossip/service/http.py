"""A small HTTP server: GET and HEAD, with limits on sizes, time and connections.

A page is a function that answers from memory: nothing here waits for a disk or a
lock, so a monitor gets its answer from a peer under full load. There is no password,
and no way to change anything. A `Feed` goes on telling what is new, as server-sent events.

A web page can make a browser on this machine ask us, under a name of the page's own
that leads here (DNS rebinding), and would then read the answer. So a request is
answered only if it names us as we are called: see `HostCheck`. The exception is
`MONITOR_PAGES` on a port that other machines can reach: monitors use DNS names that we cannot know.
"""

import ipaddress
import json
import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol
from urllib.parse import parse_qsl

import h11
import trio

from ringgossip.errors import OperationFailed
from ringgossip.identity import Address
from ringgossip.log import log

MONITOR_PAGES = ("/health", "/metrics")
MOST_CONNECTIONS = 32
_LONGEST_HEAD = 16 * 1024
_LONGEST_BODY = 64 * 1024  # Nobody needs to send one; what is longer is hung up on.
_REQUEST_SECONDS = 10.0  # From the first byte of a request, or of silence, to its end.
_SEND_SECONDS = 10.0
_SENT_AT_ONCE = 256 * 1024  # of a long answer; a line that takes less in so many seconds is given up:
_STALLED_SECONDS = 60.0
_CONNECTION_SECONDS = 300.0  # Then it may be opened anew: nobody holds a place for ever.
_READ = 16 * 1024
_SIGN_OF_LIFE = 15.0  # A feed without news says so: whoever went away is noticed then.
_HOST = re.compile(r"(?:\[(?P<six>[0-9A-Fa-f:.]+)\]|(?P<name>[^\s:@/\[\]]+))(?::[0-9]*)?")


@dataclass(frozen=True, slots=True)
class Page:
    """What is answered."""

    status: int
    content_type: str
    body: bytes
    headers: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Feed:
    """What is answered again and again: `latest` gives one line, which is sent if it is a new one."""

    latest: Callable[[], Awaitable[bytes]]
    seconds: float = 1.0  # between two looks


@dataclass(frozen=True, slots=True)
class Download:
    """A long answer: `pieces` gives `length` bytes, or ends the connection by `BrokenOff`."""

    status: int
    headers: tuple[tuple[str, str], ...]
    length: int
    pieces: Callable[[], AsyncGenerator[memoryview, None]]


class BrokenOff(Exception):
    """The rest of an answer cannot be had: its receiver sees by the length that it is not whole."""


class Stream(Protocol):
    """A connection, plain or encrypted; it raises what trio's streams do."""

    async def receive_some(self, max_bytes: int) -> bytes | bytearray: ...

    async def send_all(self, data: bytes | memoryview) -> None: ...


Query = Mapping[str, str]
Pages = Mapping[str, Callable[[Query], Awaitable[Page | Feed]]]
Answer = Callable[[h11.Request], Awaitable[Page | Feed | Download]]
NoteFault = Callable[[str, Exception], None]
Places = dict[trio.CancelScope, float]  # a place for each connection, and since when it waits for a request


class HostCheck:
    """Decides by its `Host` and `Origin` whether a request is meant for us.

    An IP address can only be written by who knows where we are, so it is no name of somebody else's.
    """

    def __init__(self, local: bool, names: Iterable[str] = ()) -> None:
        """`local`: only this machine reaches us; `names`: those under which we answer beside `localhost`."""
        self._local = local
        self._names = {"localhost", *(_plain_name(name) for name in names)}

    def refusal(self, path: str, headers: Iterable[tuple[bytes, bytes]]) -> "Page | None":
        """Return what is answered to a request that is not for us; None: it is."""
        if path in MONITOR_PAGES and not self._local:
            return None
        for header, status in ((b"host", 421), (b"origin", 403)):
            for name, value in headers:
                text = value.decode("ascii", "replace")
                # Monitors that speak HTTP/1.0 send neither; browsers always send a host.
                if name == header and not self._knows(text.partition("://")[2] if status == 403 else text):
                    return text_page(f"{_REFUSED} ({header.decode()}: {text[:100]!a})", status)
        return None

    def _knows(self, host: str) -> bool:
        found = _HOST.fullmatch(host)
        if found is None:
            return False
        name = found["six"] or _plain_name(found["name"])
        try:
            return ipaddress.ip_address(name).is_loopback or not self._local
        except ValueError:
            return name in self._names


_REFUSED = "this peer does not answer under that name: if it is yours, add it to `status_names:` in node.yaml"


def _plain_name(name: str) -> str:
    return name.removesuffix(".").casefold()


def json_page(data: Any, status: int = 200) -> Page:
    """Return `data` as a page."""
    return Page(status, "application/json", json.dumps(data, default=str).encode() + b"\n")


def text_page(text: str, status: int = 200) -> Page:
    """Return a line of text as a page."""
    return Page(status, "text/plain; charset=utf-8", text.encode() + b"\n")


@dataclass(frozen=True, slots=True)
class _Site:
    """What one listener serves, to whom, and its connections."""

    pages: Pages
    check: HostCheck
    note_fault: NoteFault
    places: Places


@asynccontextmanager
async def serving_pages(
    address: Address,
    pages: Pages,
    nursery: trio.Nursery,
    note_fault: NoteFault | None = None,
    *,
    names: Iterable[str] = (),
    outside: Iterable[str] = (),
    warn: Callable[[str], None] = lambda text: None,
) -> AsyncIterator[Address]:
    """Serve pages by their path, with tasks of `nursery`; give the address, with the port that was chosen.

    `note_fault` hears of exceptions that are bugs: each ends one page or connection. We answer under
    `names` beside `localhost`. If other machines can reach us, `warn` is told so, and we answer under
    the names that we have `outside` too.
    Raises `OperationFailed` if nobody can listen there.
    """
    try:
        listeners = await trio.open_tcp_listeners(address.port, host=address.host)
    except (OSError, UnicodeError) as error:
        raise OperationFailed(
            f"status: cannot listen on {address} ({getattr(error, 'strerror', None) or error}): "
            "end what uses it, or choose another `status:`"
        ) from error
    bound = [listener.socket.getsockname() for listener in listeners]
    local = all(ipaddress.ip_address(host.partition("%")[0]).is_loopback for host, *_ in bound)
    if not local:
        warn(
            f"status: {address} answers everybody who can reach it, without a password: if that is not "
            "wanted, bind it to 127.0.0.1"
        )
    site = _Site(pages, HostCheck(local, names if local else (*names, *outside)), note_fault or _log, {})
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
    places = site.places
    async with listener:
        with scope:
            while True:
                try:
                    stream = await listener.accept()
                except OSError:
                    await trio.sleep(0.1)
                    continue
                if len(places) >= MOST_CONNECTIONS:
                    # Who does nothing for longest makes room: a monitor must get in, whatever others hold.
                    longest = min(places, key=places.__getitem__)
                    del places[longest]
                    longest.cancel()
                place = trio.CancelScope()
                places[place] = trio.current_time()
                nursery.start_soon(_connection, stream, site, place)


async def _connection(stream: trio.SocketStream, site: _Site, place: trio.CancelScope) -> None:
    ends = trio.current_time() + _CONNECTION_SECONDS
    places = site.places

    def rested() -> None:
        if place in places:
            places[place] = trio.current_time()

    try:
        with place:
            async with stream:
                await converse(stream, partial(_answer, site=site), ends, rested)
    except Exception as error:
        site.note_fault("a connection to the status pages", error)
    finally:
        places.pop(place, None)


async def converse(stream: Stream, answer: Answer, ends: float, rested: Callable[[], None]) -> None:
    """Answer one request after the other until `ends`, or until the other side hangs up.

    `rested` is called whenever the next request is waited for. The caller closes the stream.
    """
    http = h11.Connection(h11.SERVER, max_incomplete_event_size=_LONGEST_HEAD)
    try:
        while await _exchange(http, stream, answer, ends) and trio.current_time() < ends:
            http.start_next_cycle()
            rested()
    except (
        trio.BrokenResourceError,
        trio.ClosedResourceError,
        trio.TooSlowError,
        h11.LocalProtocolError,
        BrokenOff,
    ):
        pass  # It hung up, or reads too slowly, or we have no more to say.


async def _exchange(http: h11.Connection, stream: Stream, ask: Answer, ends: float) -> bool:
    """Answer one request, a feed until `ends`; return whether another may follow."""
    try:
        with trio.fail_after(_REQUEST_SECONDS):
            request = await _request(http, stream)
    except h11.RemoteProtocolError as error:
        if http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            await _respond(http, stream, text_page("this is no HTTP request", error.error_status_hint), False)
        return False
    if request is None:
        return False
    answer, head = await ask(request), request.method == b"HEAD"
    if isinstance(answer, Feed):
        await _tell(http, stream, answer, head, ends)
    elif isinstance(answer, Download):
        await _send_pieces(http, stream, answer, head)
    else:
        await _respond(http, stream, answer, head)
    return http.our_state is h11.DONE and http.their_state is h11.DONE


async def _request(http: h11.Connection, stream: Stream) -> h11.Request | None:
    """Return the next request with its body read away, or None when none comes."""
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
            if body > _LONGEST_BODY:
                raise h11.RemoteProtocolError("too long", error_status_hint=413)
        elif isinstance(event, h11.EndOfMessage):
            return request
        else:
            return None


async def _answer(request: h11.Request, site: _Site) -> Page | Feed | Download:
    """Return the page that is asked for."""
    path, _, query = request.target.decode("ascii", "replace").partition("?")
    refusal = site.check.refusal(path, request.headers)
    if refusal is not None:
        return refusal
    page = site.pages.get(path)
    if page is None:
        return text_page(f"there is no such page; there are {' '.join(site.pages)}", 404)
    if request.method not in (b"GET", b"HEAD"):
        return text_page("only GET and HEAD", 405)
    try:
        return await page(dict(parse_qsl(query)))
    except Exception as error:
        site.note_fault(f"the page {path}", error)
        return text_page(f"a bug: {type(error).__name__}; the peer's log says more", 500)


def _log(what: str, error: Exception) -> None:
    log.error("a bug of ringgossip ended %s", what, exc_info=error)


# A browser must not take names that somebody chose for a script or a page.
_EVERYWHERE = (("cache-control", "no-store"), ("x-content-type-options", "nosniff"))


async def _tell(http: h11.Connection, stream: Stream, feed: Feed, head: bool, ends: float) -> None:
    """Send what is new until `ends`; a browser comes again by itself."""

    async def send(*events: h11.Event) -> None:
        with trio.fail_after(_SEND_SECONDS):
            await stream.send_all(b"".join(http.send(event) or b"" for event in events))

    await send(h11.Response(status_code=200, headers=[("content-type", "text/event-stream"), *_EVERYWHERE]))
    last, said_at = b"", trio.current_time()
    while not head and (now := trio.current_time()) < ends:
        if (line := await feed.latest()) != last:
            last, said_at = line, now
            await send(h11.Data(data=b"data: " + line + b"\n\n"))
        elif now >= said_at + _SIGN_OF_LIFE:
            said_at = now
            await send(h11.Data(data=b": nothing new\n\n"))
        await trio.sleep(feed.seconds)
    await send(h11.EndOfMessage())


async def _send_pieces(http: h11.Connection, stream: Stream, answer: Download, head: bool) -> None:
    """Send a long answer as fast as its receiver takes it; one that takes nothing for long is hung up on."""
    headers = [("content-length", str(answer.length)), *answer.headers]
    begin = h11.Response(status_code=answer.status, headers=headers)
    async with aclosing(answer.pieces()) as pieces:
        try:
            # Before anything is promised: perhaps it cannot be read at all.
            piece = None if head else await anext(pieces, None)
        except BrokenOff as error:
            await _respond(http, stream, text_page(str(error), 503), head)
            return
        with trio.fail_after(_SEND_SECONDS):
            await stream.send_all(http.send(begin) or b"")
        while piece is not None:
            # Only the length is counted; h11 documents that anything which has one will do.
            http.send_with_data_passthrough(h11.Data(data=piece))  # type: ignore[arg-type]
            for start in range(0, len(piece), _SENT_AT_ONCE):
                with trio.fail_after(_STALLED_SECONDS):
                    await stream.send_all(piece[start : start + _SENT_AT_ONCE])
            piece = await anext(pieces, None)
    http.send(h11.EndOfMessage())


async def _respond(http: h11.Connection, stream: Stream, page: Page, head: bool) -> None:
    headers = [
        ("content-type", page.content_type),
        ("content-length", str(len(page.body))),
        *_EVERYWHERE,
        *page.headers,
    ]
    if page.status == 304:  # says nothing but what is the same
        headers = list(page.headers)
    if page.status == 405:
        headers.append(("allow", "GET, HEAD"))
    out = http.send(h11.Response(status_code=page.status, headers=headers)) or b""
    if not head:
        out += http.send(h11.Data(data=page.body)) or b""
    out += http.send(h11.EndOfMessage()) or b""
    with trio.fail_after(_SEND_SECONDS):
        await stream.send_all(out)
