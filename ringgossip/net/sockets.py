"""Plain sockets: connect one, and read or wait for so many bytes and no more."""

import errno
import fcntl
import os
import select
import socket
import sys
import termios

import trio

from ringgossip.identity import Address


async def connect(place: Address) -> socket.socket:
    """Return a socket that is connected to an IP address, or raise `OSError`."""
    sock = socket.socket(socket.AF_INET6 if ":" in place.host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        try:
            sock.connect(place)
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
    return "nobody listens there" if problem == errno.ECONNREFUSED else os.strerror(problem)


async def receive_exactly(sock: socket.socket, length: int) -> bytes:
    """Return the next `length` bytes, and leave the rest; raises `OSError` if the stream ends before."""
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


def wait_for_bytes(sock: socket.socket, length: int, seconds: float) -> bool:
    """Block until `length` bytes can be read at once; False if they are not there in time, or do not fit.

    Sources: socket(7), `SO_RCVLOWAT`; tcp(7), `FIONREAD`.
    """

    def are_there() -> bool:
        return int.from_bytes(fcntl.ioctl(sock, termios.FIONREAD, bytes(4)), sys.byteorder) >= length

    try:
        if are_there():
            return True
        if sys.platform != "linux":  # which alone wakes us when its buffer is full before that
            return False
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, length)
    except OSError:
        return False
    readable = select.poll()
    readable.register(sock, select.POLLIN)
    readable.poll(1000 * seconds)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
    return are_there()
