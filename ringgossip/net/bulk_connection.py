"""One extra TCP connection next to a TLS link, which carries only encrypted chunk bodies.

The side that dialled the link opens it, after sending a token and the keys over the link. The token
identifies the new connection, and both sides prove that they have the keys. `bulk_channel.py` moves bodies
over all such connections of a link.
"""

import contextlib
import hashlib
import os
import select
import socket
import struct
import sys
import threading

import trio

from ringgossip._base.processes import close_in_children
from ringgossip.errors import PeerMisbehaved
from ringgossip.net.body_cipher import KEY_BYTES, TAG_BYTES, BodyOpener, BodySealer, Cipher
from ringgossip.net.segments import Head
from ringgossip.net.sockets import receive_exactly
from ringgossip.net.tcp import limit_unsent, limit_wakeups, tune

# The first bytes on a bulk connection, distinct from a TLS handshake. A letter for the cipher and the token
# follow.
MAGIC = b"ringlane"
TOKEN_BYTES = 16

# On macOS `MSG_DONTWAIT` does not keep a send from blocking. There the socket never blocks, and `poll` waits.
_BLOCKS = sys.platform == "linux"
_RECHECK_SECONDS = 5  # A thread blocked in the kernel checks this often whether it should exit.


def new_token_and_keys() -> tuple[bytes, bytes]:
    """Return the token of a new bulk connection, and its keys."""
    return os.urandom(TOKEN_BYTES), os.urandom(2 * KEY_BYTES)


class BulkConnection:
    """After `run_handshake`, one thread may send and one receive; any thread may `close`."""

    def __init__(self, sock: socket.socket, keys: bytes, cipher: Cipher, dialled: bool) -> None:
        tune(sock)
        ours, theirs = keys[:KEY_BYTES], keys[KEY_BYTES:]
        if not dialled:
            ours, theirs = theirs, ours
        self.sealer = BodySealer(ours, cipher)
        self.opener = BodyOpener(theirs, cipher)
        self.name = hashlib.sha256(keys).digest()  # the same on both sides
        self.socket = sock
        self.fileno = sock.fileno()
        close_in_children(sock)
        self.closed = False
        self.used_at = trio.current_time()  # when data last moved, in either direction
        self.unsent: list[memoryview] = []  # the part of the last segment not yet handed to the kernel
        # While an unsegmented body is being sent, the time at which it last made progress.
        self.blocked_since: float | None = None
        self.arriving_since: float | None = None  # When the current payload began to arrive.
        self._max_unsent, self._low_water = 0, 1
        self._head: Head | None = None  # The header of the payload that is being received.
        self._head_buffer = memoryview(bytearray(self.opener.head_bytes))
        self._buffer, self._filled = self._head_buffer, 0
        # Held during system calls, so that the descriptor is not closed and reused under them.
        self._sending, self._receiving = threading.Lock(), threading.Lock()

    async def run_handshake(self) -> None:
        """Exchange proofs that both sides have the keys; raises `OSError` or `PeerMisbehaved`."""
        await trio.lowlevel.checkpoint()
        self.socket.sendall(self.sealer.head(Head(0, 0, 0)))
        try:
            self.opener.read_head(await receive_exactly(self.socket, self.opener.head_bytes))
        except OSError as error:
            raise OSError(f"the bulk connection ended during its handshake ({error})") from None
        self.socket.setblocking(_BLOCKS)
        timeout = struct.pack("@ll", _RECHECK_SECONDS, 0)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeout)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeout)

    def close(self) -> None:
        """Close the connection; blocked calls return at once."""
        self.closed = True
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        with self._sending, self._receiving:
            self.socket.close()

    def _await(self, event: int) -> None:
        if not (_BLOCKS or self.closed):
            poll = select.poll()
            poll.register(self.socket, event)
            poll.poll(1000 * _RECHECK_SECONDS)

    # --- sending ---------------------------------------------------------------------------------

    def limit_unsent(self, amount: int) -> None:
        """Let the kernel hold about `amount` bytes that TCP cannot send yet."""
        if amount != self._max_unsent:
            self._max_unsent = amount
            with self._sending:
                limit_unsent(self.socket, amount)

    def seal(self, head: Head, plaintext: memoryview, buffer: memoryview) -> None:
        """Encrypt a payload into `buffer`, and make it `unsent`."""
        sealed = buffer[: head.length + TAG_BYTES]
        first = self.sealer.head(head)
        self.sealer.seal(plaintext, sealed)
        self.unsent = [memoryview(first), sealed]

    def push(self, wait: bool) -> bool:
        """Write as much of `unsent` as the kernel accepts; return whether it accepted anything."""
        rest = self.unsent
        try:
            with self._sending:
                if wait:
                    self._await(select.POLLOUT)
                count = self.socket.sendmsg(rest, (), 0 if wait else socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        while rest and count >= len(rest[0]):
            count -= len(rest.pop(0))
        if count:
            rest[0] = rest[0][count:]
        return True

    # --- receiving: all of these raise `OSError` at the end of the stream ----------------------------

    def read_head(self) -> Head | None:
        """Return the head of the payload under way, or None if it has not arrived yet. Does not wait."""
        if self._head is None and self._read_some():
            self._head = self.opener.read_head(bytes(self._head_buffer))
            if not self._head.length:
                raise PeerMisbehaved("sent a chunk of no bytes")
        return self._head

    def read_segment(self) -> memoryview | None:
        """Return the decrypted payload, or None if not all of it has arrived yet. Does not wait."""
        assert self._head is not None
        if self._buffer is self._head_buffer:
            self._buffer = memoryview(bytearray(self._head.length + TAG_BYTES))
        whole = self._read_some()
        # Wake this thread only when the rest of the payload has arrived, not for every packet.
        self._wake_for(1 if whole else len(self._buffer) - self._filled)
        if not whole:
            return None
        sealed, self._buffer = self._buffer, self._head_buffer
        return self.open(sealed, memoryview(bytearray(self._head.length)))

    def read_whole(self, sealed: memoryview) -> None:
        """Fill `sealed` with the payload, waiting for it; `open` must follow."""
        done = 0
        while done < len(sealed):
            done += self._receive(sealed[done:], socket.MSG_WAITALL)

    def open(self, sealed: memoryview, plaintext: memoryview) -> memoryview:
        """Decrypt the payload into `plaintext`, and return that."""
        self._head = None
        if not self.opener.open(sealed, plaintext):
            # As with TLS, corruption in transit ends the connection and is not held against the peer.
            raise OSError("a chunk was damaged on its way")
        return plaintext

    def _wake_for(self, count: int) -> None:
        if count != self._low_water:
            self._low_water = count
            with self._receiving:
                limit_wakeups(self.socket, count)

    def _read_some(self) -> bool:
        self._filled += self._receive(self._buffer[self._filled :], socket.MSG_DONTWAIT)
        if self._filled < len(self._buffer):
            return False
        self._filled = 0
        return True

    def _receive(self, buffer: memoryview, flags: int) -> int:
        try:
            with self._receiving:
                if flags == socket.MSG_WAITALL:
                    self._await(select.POLLIN)
                count = self.socket.recv_into(buffer, 0, flags)
        except BlockingIOError:
            return 0
        if not count:
            raise OSError(
                "the other side closed it" if self._head is None else "it ended in the middle of a chunk"
            )
        return count
