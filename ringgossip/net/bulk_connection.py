"""A second TCP connection beside a fast TLS link, which carries encrypted chunk bodies only.

Control messages stay on the TLS link, so they never wait behind a body. The side
that dialled the link opens the bulk connection. It sends a token and the keys over
the link first; the token then names the new connection, and both sides prove that
they have the keys. If it cannot be opened, bodies go on over TLS. If it breaks, the
link ends too.

Two threads do all the work on a body, one for each direction: read, verify, encrypt
and send; or receive, decrypt, verify and write. Trio's thread is told afterwards. This
keeps the bytes in the cache of one core: a GiB takes 4.0 to 6.1 CPU seconds, against 5.7
to 7.9 when it is handed from thread to thread (`benchmarks/one_file.py`).

Where processors are short, the threads of all connections take turns with large bodies: at once they
would get no more done, with a buffer each. Nobody waits for the network during a turn.

Bodies are encrypted whole, with AES-256 and one key for each direction. Every head and
body has a nonce of its own, which is counted; a receiver accepts only counters above the
last, so a replayed body is refused. It goes into a second buffer: `cryptography` refuses
buffers that overlap. This is twice as fast as TLS, which works in records of 16 KiB.

The mode is GCM or OCB (RFC 7253), whichever this processor does faster: GCM in OpenSSL
does 13 GB/s where there is AVX-512 and 2.3 where there is not; OCB does 4 there
(measured on an EPYC 7003).
"""

import contextlib
import errno
import os
import queue
import socket
import struct
import threading
import time
from collections.abc import Callable
from functools import cache, partial

import trio
from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESOCB3

from ringgossip.errors import PeerMisbehaved
from ringgossip.log import log
from ringgossip.net.chunk_bodies import Body, BufferPool, Head, Inbox, Outbox, Verdict
from ringgossip.net.sockets import wait_for_bytes
from ringgossip.net.thread_pools import TurnLock
from ringgossip.net.tls import limit_unsent, tune
from ringgossip.processes import close_in_children
from ringgossip.protocol.core import SendChunk
from ringgossip.wire.codec import MAX_BODY_BYTES

# --- encryption ----------------------------------------------------------------------------

TAG_BYTES = 16
KEY_BYTES = 32

_PLAIN = struct.Struct(">IQI")  # request, index, length
_COUNTER = struct.Struct(">Q")
HEAD_BYTES = _COUNTER.size + _PLAIN.size + TAG_BYTES
_MOST = 2**63

Cipher = type[AESGCM] | type[AESOCB3]
# By the one byte that names them where a bulk connection begins.
CIPHERS: dict[bytes, Cipher] = {b"g": AESGCM, b"o": AESOCB3}
_TRIAL_BYTES, _TRIALS = 2**16, 5


@cache
def quickest_cipher() -> bytes:
    """Return the name of the cipher that seals fastest here; tries them for a millisecond, once.

    Raises `OSError` if none of them opens again what it sealed.
    """
    times, problem = {}, "this machine has no cipher for it"
    for name, cipher in CIPHERS.items():
        try:
            times[name] = min(_seconds(cipher) for _ in range(_TRIALS))
        except UnsupportedAlgorithm:
            continue
        except Exception as error:  # Another release of the library may work in another way.
            problem = f"{cipher.__name__} fails: {error}"
            log.warning("chunk bodies are not sealed with %s", cipher.__name__, exc_info=error)
    if not times:
        raise OSError(problem)
    return min(times, key=times.__getitem__)


def _seconds(cipher: Cipher) -> float:
    """Seal and open a body; return how long sealing took."""
    plain, opened = memoryview(bytes(_TRIAL_BYTES)), memoryview(bytearray(b"x" * _TRIAL_BYTES))
    sealed = memoryview(bytearray(_TRIAL_BYTES + TAG_BYTES))
    sealer, opener = BodySealer(bytes(KEY_BYTES), cipher), BodyOpener(bytes(KEY_BYTES), cipher)
    counter = sealer.reserve()
    start = time.perf_counter()
    sealer.seal(counter, plain, sealed)
    seconds = time.perf_counter() - start
    if not opener.open(Head(counter, 0, 0, _TRIAL_BYTES), sealed, opened) or opened != plain:
        raise ValueError("it does not open what it sealed")
    return seconds


def _nonce(counter: int) -> bytes:
    return b"body" + _COUNTER.pack(counter)


class BodySealer:
    """Seals one direction, in one thread."""

    def __init__(self, key: bytes, cipher: Cipher) -> None:
        self._aead = cipher(key)
        self._next = 0

    def reserve(self) -> int:
        """Return the counter for a body; bodies must leave in the order of their counters."""
        self._next += 2
        return self._next - 2

    def head(self, counter: int, request: int, index: int, length: int) -> bytes:
        """Return the head of a body."""
        plain = _PLAIN.pack(request, index, length)
        return _COUNTER.pack(counter) + self._aead.encrypt(_nonce(counter), plain, None)

    def seal(self, counter: int, plain: memoryview, sealed: memoryview) -> None:
        """Seal a body into another buffer, which is `TAG_BYTES` longer."""
        self._aead.encrypt_into(_nonce(counter + 1), plain, None, sealed)


class BodyOpener:
    """Opens one direction. `read_head` in order; `open` in any thread."""

    def __init__(self, key: bytes, cipher: Cipher) -> None:
        self._aead = cipher(key)
        self._next = 0

    def read_head(self, data: bytes) -> Head:
        """Return what a head says, or raise `PeerMisbehaved`."""
        [counter] = _COUNTER.unpack_from(data)
        if not self._next <= counter < _MOST:
            raise PeerMisbehaved("a body was heard before")
        try:
            plain = self._aead.decrypt(_nonce(counter), data[_COUNTER.size :], None)
        except InvalidTag:
            raise PeerMisbehaved("the head of a body is damaged") from None
        request, index, length = _PLAIN.unpack(plain)
        if length > MAX_BODY_BYTES:
            raise PeerMisbehaved(f"body of {length} bytes, at most {MAX_BODY_BYTES} are allowed")
        self._next = counter + 2
        return Head(counter, request, index, length)

    def open(self, head: Head, sealed: memoryview, plain: memoryview) -> bool:
        """Open a body into another buffer, which is `TAG_BYTES` shorter; False if it is damaged."""
        try:
            self._aead.decrypt_into(_nonce(head.counter + 1), sealed, None, plain)
        except InvalidTag:
            return False
        return True


# --- the connection ------------------------------------------------------------------------

# The first bytes on a bulk connection; a byte for the cipher and the token follow. TLS begins otherwise.
MAGIC = b"ringlane"
TOKEN_BYTES = 16
# Bytes a second. Slower links gain nothing: TLS costs little there, and one connection is fairer to others.
# Where processors are the limit, each link gets a small part of them: with 8 MB/s here none of 15 peers on
# 2 busy cores opened a bulk connection, and a GB took 14 CPU seconds instead of 9.
LEAST_RATE = 1e6

_MOST_UNSENT = 1 << 20
# Chunks on their way through a cipher: few at a time, so that they stay in the processor's cache.
_PLAIN_BYTES = 4 * 2**20
_LARGE_BODY = 256 * 1024
_WHOLE_WITHIN = 1.0  # seconds for which a body may gather in the kernel
_AT_ONCE = contextlib.nullcontext()
_LOOK_SECONDS = 5  # A thread that waits in the kernel looks so often whether it is to end.


class BulkResources:
    """What all bulk connections of a peer share."""

    def __init__(self, lags: Callable[[], bool]) -> None:
        """`lags` tells any thread whether processors are short."""
        self._lags = lags
        self.plain = BufferPool(_PLAIN_BYTES)
        self.sending, self.receiving = TurnLock(), TurnLock()

    def takes_turns(self, length: int) -> bool:
        """Tell whether a body of this length waits for its turn."""
        return length >= _LARGE_BODY and self._lags()


class BulkConnection:
    """One bulk connection: call `shake_hands`, then `start`, and `close` in the end."""

    def __init__(
        self,
        sock: socket.socket,
        keys: bytes,
        cipher: Cipher,
        dialled: bool,
        inbox: Inbox,
        shared: BulkResources,
    ) -> None:
        tune(sock)
        limit_unsent(sock, _MOST_UNSENT)
        ours, theirs = keys[:KEY_BYTES], keys[KEY_BYTES:]
        if not dialled:
            ours, theirs = theirs, ours
        self.sealer = BodySealer(ours, cipher)
        self._opener = BodyOpener(theirs, cipher)
        self._socket = sock
        close_in_children(sock)
        self._inbox = inbox
        self._mailbox = inbox.mailbox
        self._shared, self._plain = shared, shared.plain
        # Threads read the same clock as trio's, but have no trio to ask.
        self._clock_offset = trio.current_time() - time.perf_counter()
        self._sending_at: float | None = None  # when the body under way moved last
        self._receiving_since: float | None = None  # when the one that comes began to
        self._chunks: queue.SimpleQueue[SendChunk | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._threads = 0
        self._closed = False

    # --- its first words ------------------------------------------------------------------

    async def shake_hands(self) -> None:
        """Prove that we have the key and hear the same; raises `OSError` or `PeerMisbehaved`."""
        await trio.lowlevel.checkpoint()
        self._socket.sendall(self.sealer.head(self.sealer.reserve(), 0, 0, 0))
        head = b""
        while len(head) < HEAD_BYTES:
            try:
                more = self._socket.recv(HEAD_BYTES - len(head))
            except BlockingIOError:
                await trio.lowlevel.wait_readable(self._socket)
                continue
            if not more:
                raise OSError("the bulk connection ended before its first word")
            head += more
        self._opener.read_head(head)

    # --- life --------------------------------------------------------------------------------

    def start(
        self,
        outbox: Outbox,
        *,
        sent: Callable[[Body, float, float], None],
        unreadable: Callable[[Body], None],
        received: Callable[[Head, float, float, memoryview | Verdict], None],
        ended: Callable[[str | PeerMisbehaved | OSError], None],
    ) -> None:
        """Send the bodies of `outbox`, and receive those of the other side, from now on.

        Trio's thread calls `sent` with a body and when it began and ended to leave, `unreadable`
        with one that could not be read, `received` with the head of one that came, when it began
        and ended to arrive, and what became of it, and `ended` with the reason, once or twice.

        Raises `OSError` where no more threads may be started.
        """
        self._outbox = outbox
        self._on_sent, self._on_unreadable = sent, unreadable
        self._on_received, self._on_ended = received, ended
        trio.lowlevel.notify_closing(self._socket)
        self._socket.setblocking(True)
        patience = struct.pack("@ll", _LOOK_SECONDS, 0)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, patience)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, patience)
        for work, name in ((self._send, "send"), (self._receive, "receive")):
            with self._lock:
                self._threads += 1
            try:
                threading.Thread(
                    target=self._run, args=(work,), name=f"ringgossip-bulk-{name}", daemon=True
                ).start()
            except RuntimeError as error:
                with self._lock:
                    self._threads -= 1
                raise OSError(errno.EAGAIN, "no more threads may be started here") from error

    def stalled(self, now: float, patience: float) -> bool:
        """Whether a body that leaves does not move, or one that comes is not whole in that time.

        All bulk connections share a few buffers, so one body that trickles in would hold up everybody.
        """
        moved, since = self._sending_at, self._receiving_since
        return any(at is not None and now - at > patience for at in (moved, since))

    def close(self) -> None:
        """End both threads; what they have not sent is for nobody."""
        with self._lock:
            self._closed = True
            if not self._threads:
                self._socket.close()
                return
        # What blocks in the kernel returns at once.
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._chunks.put(None)

    def _run(self, work: Callable[[], str]) -> None:
        try:
            ending: str | PeerMisbehaved | OSError = work()
        except (PeerMisbehaved, OSError) as error:
            ending = error
        except Exception as error:
            log.exception("a bug of ringgossip ends a fast connection for chunks")
            ending = f"a bug of ringgossip: {error!r}; the log has the traceback"
        self._mailbox.post(lambda: self._on_ended(ending))
        with self._lock:
            self._threads -= 1
            if not self._threads:
                self._socket.close()

    def _now(self) -> float:
        return time.perf_counter() + self._clock_offset

    # --- sending, in a thread -------------------------------------------------------------------

    def post(self, chunk: SendChunk) -> None:
        """Read and send a chunk, or tell its problem, when all before it have left."""
        self._chunks.put(chunk)

    def _send(self) -> str:
        while (chunk := self._chunks.get()) is not None and not self._closed:
            self._send_body(chunk)
        return "closed"

    def _send_body(self, chunk: SendChunk) -> None:
        in_turn, body = self._shared.takes_turns(chunk.length), None
        try:
            with self._shared.sending.turn() if in_turn else _AT_ONCE:
                body = self._outbox.borrow(chunk, lambda: self._closed)
                if body is None:
                    return
                rest = self._read_and_seal(body)
                began = self._now()
                if rest and in_turn:
                    self._push(rest, socket.MSG_DONTWAIT)
            self._sending_at = self._now()
            while rest:
                self._push(rest, 0)
            self._sending_at = None
        finally:
            if body is not None:
                self._outbox.give_back(body)
        if body.problem is None:
            self._mailbox.post_later(partial(self._on_sent, body, began, self._now()))
        else:
            self._mailbox.post(partial(self._on_unreadable, body))

    def _read_and_seal(self, body: Body) -> list[memoryview]:
        """Return the head and the sealed body, which lies in its buffer; nothing if it could not be read."""
        plain = self._plain.take_blocking(body.length, lambda: self._closed)
        if plain is None:
            raise OSError("closed")
        try:
            data = self._outbox.read(body, plain[: body.length])
            if body.problem is not None:
                return []
            assert body.buffer is not None
            sealed = body.buffer[: len(data) + TAG_BYTES]
            counter = self.sealer.reserve()
            self.sealer.seal(counter, data, sealed)
            head = self.sealer.head(counter, body.chunk.request, body.chunk.index, body.length)
            return [memoryview(head), sealed]
        finally:
            self._plain.give(plain)

    def _push(self, rest: list[memoryview], flags: int) -> None:
        """Hand bytes to the kernel, and remove from `rest` what it took."""
        try:
            count = self._socket.sendmsg(rest, (), flags)
        except BlockingIOError:
            return  # Nothing moved; others watch over how long that may last.
        self._sending_at = self._now()
        while rest and count >= len(rest[0]):
            count -= len(rest.pop(0))
        if count:
            rest[0] = rest[0][count:]

    # --- receiving, in a thread -----------------------------------------------------------------

    def _receive(self) -> str:
        head_bytes = memoryview(bytearray(HEAD_BYTES))
        while True:
            if not self._fill(head_bytes):
                return "the other side closed it"
            head = self._opener.read_head(bytes(head_bytes))
            if not head.length:
                raise PeerMisbehaved("sent a chunk of no bytes")
            began = self._now()
            in_turn = self._shared.takes_turns(head.length) and wait_for_bytes(
                self._socket, head.length + TAG_BYTES, _WHOLE_WITHIN
            )
            waited = self._now() - began
            with self._shared.receiving.turn() if in_turn else _AT_ONCE:
                if ending := self._receive_body(head, waited):
                    return ending

    def _receive_body(self, head: Head, waited: float) -> str | None:
        """Take in a body that has been coming for `waited` seconds; return None, or why all ends."""
        buffer = self._inbox.borrow(head.length, lambda: self._closed)
        if buffer is None:
            return "closed"
        began = self._receiving_since = self._now() - waited
        kept = False
        try:
            sealed = buffer[: head.length + TAG_BYTES]
            if not self._fill(sealed):
                return "it ended in the middle of a chunk"
            self._receiving_since = None
            ended = self._now()
            verdict = self._open_and_prove(head, sealed)
            kept = verdict is None
        finally:
            if not kept:
                self._inbox.give_back(buffer)
        came = buffer if verdict is None else verdict
        self._mailbox.post_later(partial(self._on_received, head, began, ended, came))
        return None

    def _open_and_prove(self, head: Head, sealed: memoryview) -> Verdict | None:
        """Open a body and write it to its place; None if its request is unknown: it lies in `sealed` then."""
        plain = self._plain.take_blocking(head.length, lambda: self._closed)
        if plain is None:
            raise OSError("closed")
        try:
            body = plain[: head.length]
            if not self._opener.open(head, sealed, body):
                # As with TLS: what was damaged on the way ends the link, and accuses nobody.
                raise OSError("a chunk was damaged on its way")
            verdict = self._inbox.prove(head, body)
            if verdict is None:
                sealed[: head.length] = body
            return verdict
        finally:
            self._plain.give(plain)

    def _fill(self, buffer: memoryview) -> bool:
        done = 0
        while done < len(buffer):
            try:
                count = self._socket.recv_into(buffer[done:], 0, socket.MSG_WAITALL)
            except BlockingIOError:
                continue  # As with sending.
            if not count:
                return False
            done += count
        return True


def new_token_and_keys() -> tuple[bytes, bytes]:
    """Return the token of a new bulk connection, and its keys."""
    return os.urandom(TOKEN_BYTES), os.urandom(2 * KEY_BYTES)
