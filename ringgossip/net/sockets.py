"""Plain socket helpers: name resolution, connecting, and exact-length reads."""

import errno
import ipaddress
import os
import socket
from collections import OrderedDict
from collections.abc import Callable
from functools import lru_cache
from typing import Protocol

import trio

from ringgossip._base.bounded import put_newest
from ringgossip.identity import Address
from ringgossip.net.tcp import limit_mss
from ringgossip.net.thread_pools import Workers

# --- connecting and reading -------------------------------------------------------------------


async def connect(address: Address, mss: int = 0) -> socket.socket:
    """Return a socket that is connected to an IP address, or raise `OSError`. `mss` limits its packets."""
    if address.host == "::":  # a local peer's `address`. Containers often have no `::1`.
        address = Address("127.0.0.1", address.port)
    sock = socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        if mss:
            limit_mss(sock, mss)
        try:
            sock.connect(address)
        except BlockingIOError:
            await trio.lowlevel.wait_writable(sock)
            problem = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if problem:
                raise OSError(problem, _words(problem)) from None
    except BaseException:
        sock.close()
        raise
    return sock


def _words(problem: int) -> str:
    return "connection refused" if problem == errno.ECONNREFUSED else os.strerror(problem)


async def receive_exactly(sock: socket.socket, length: int) -> bytes:
    """Read exactly `length` bytes; raises `OSError` if the stream ends first."""
    received = b""
    while len(received) < length:
        try:
            more = sock.recv(length - len(received))
        except BlockingIOError:
            await trio.lowlevel.wait_readable(sock)
            continue
        if not more:
            raise OSError("it ended")
        received += more
    return received


# --- names ------------------------------------------------------------------------------------
# Resolve host names in a thread, and cache the results.
#
# Seeds and advertised addresses may be names. A slow lookup must not block a probe, so a few datagrams per
# name are queued here until it completes.

KEPT = 60.0  # cache lifetime in seconds; short, because rented machines change addresses
KEPT_FAILURE = 5.0
# A failure is cached longer by this multiple of its duration, so slow lookups cannot occupy all threads.
FAILURE_FACTOR = 10.0
MAX_NAMES = 1024
MAX_WAITING = 16  # datagrams queued per pending lookup


@lru_cache(maxsize=MAX_NAMES)  # called for every datagram
def is_literal(host: str) -> bool:
    """Return whether `host` is a literal IP address without a zone (an arbitrary, untrusted string).

    Sockets use a literal as it is; anything else would make them do a blocking lookup in trio's thread.
    """
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return "%" not in host


def look_up(host: str) -> str:
    """Return the first address of a name, IPv4 preferred; blocks; raises `OSError`."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    found.sort(key=lambda row: row[0] != socket.AF_INET)
    return str(found[0][4][0])


class Finder(Protocol):
    """Resolves a host name to an IP address."""

    async def find(self, address: Address) -> Address:
        """Return `address` with a literal host, or raise `OSError`."""


class Resolver:
    """A resolver with a bounded cache."""

    def __init__(self, workers: Workers, ask: Callable[[str], str] = look_up) -> None:
        self._workers = workers
        self._ask = ask
        self._known: OrderedDict[str, tuple[float, str | OSError]] = OrderedDict()
        self._waiting: dict[str, list[Callable[[str | OSError], None]]] = {}

    def known(self, host: str) -> str | OSError | None:
        """Return the cached IP address or recent error for `host`; None if it must be looked up."""
        if is_literal(host):
            return host
        entry = self._known.get(host)
        if entry is None or entry[0] < trio.current_time():
            return None
        return entry[1]

    def resolve(self, host: str, then: Callable[[str | OSError], None]) -> bool:
        """Call `then` with the result, now or later; return False instead if too many are waiting."""
        answer = self.known(host)
        if answer is not None:
            then(answer)
            return True
        waiting = self._waiting.get(host)
        if waiting is not None:
            if len(waiting) >= MAX_WAITING:
                return False
            waiting.append(then)
            return True
        if len(self._waiting) >= MAX_NAMES:
            return False
        self._waiting[host] = [then]
        asked = trio.current_time()
        self._workers.submit(
            lambda: self._ask(host),
            lambda literal: self._answered(host, literal, asked),
            lambda error: self._answered(
                host, error if isinstance(error, OSError) else OSError(str(error)), asked
            ),
        )
        return True

    def _answered(self, host: str, answer: str | OSError, asked: float) -> None:
        now = trio.current_time()
        kept = KEPT if isinstance(answer, str) else KEPT_FAILURE + FAILURE_FACTOR * (now - asked)
        put_newest(self._known, host, (now + kept, answer), MAX_NAMES)
        for then in self._waiting.pop(host, ()):
            then(answer)

    async def find(self, address: Address) -> Address:
        """Return `address` with a literal host, or raise `OSError`."""
        send, receive = trio.open_memory_channel[str | OSError](1)
        if not self.resolve(address.host, send.send_nowait):
            raise OSError(f"too many pending name lookups to resolve {address.host}")
        answer = await receive.receive()
        if isinstance(answer, OSError):
            raise answer
        return Address(answer, address.port)
