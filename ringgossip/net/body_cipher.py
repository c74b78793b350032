"""Encrypt the frames of a bulk connection: a header (`Head`), then a chunk body or a segment of one.

The cipher is AES-256, with one key for each direction of each connection. Every header and payload has its
own counter nonce. A receiver accepts only increasing counters, which rejects replays. Output goes to a second
buffer, because `cryptography` refuses overlapping ones. This is twice as fast as TLS, which works in records
of 16 KiB.

The mode is GCM or OCB (RFC 7253), whichever is faster on this CPU. OpenSSL's GCM reaches 13 GB/s with AVX-512
and 2.3 GB/s without, where OCB reaches 4 GB/s (measured on an EPYC 7003).
"""

import struct
import time
from functools import cache

from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESOCB3

from ringgossip._base.log import log
from ringgossip.errors import PeerMisbehaved
from ringgossip.net.segments import Head
from ringgossip.wire.codec import MAX_BODY_BYTES

TAG_BYTES = 16
KEY_BYTES = 32

_COUNTER = struct.Struct(">Q")
_MAX_COUNTER = 2**63
_HEAD = struct.Struct(">IQIIIQQQ?")  # the fields of `Head`

Cipher = type[AESGCM] | type[AESOCB3]
# Keyed by the byte that selects the cipher at the start of a bulk connection.
CIPHERS: dict[bytes, Cipher] = {b"G": AESGCM, b"O": AESOCB3}
_TRIAL_BYTES, _TRIALS = 2**16, 5


@cache
def quickest_cipher() -> bytes:
    """Return the name of the fastest cipher on this machine, from a one-time benchmark of about 1 ms.

    Raises `OSError` if no cipher passes an encrypt-decrypt round trip.
    """
    times, problem = {}, "this machine has no cipher for it"
    for name, cipher in CIPHERS.items():
        try:
            times[name] = min(_seconds(cipher) for _ in range(_TRIALS))
        except UnsupportedAlgorithm:
            continue
        except Exception as error:  # Another release of the library may behave differently.
            problem = f"{cipher.__name__} fails: {error}"
            log.warning("cipher %s failed its self-test and is not used", cipher.__name__, exc_info=error)
    if not times:
        raise OSError(problem)
    return min(times, key=times.__getitem__)


def _seconds(cipher: Cipher) -> float:
    """Encrypt and decrypt a test body; return the time that encryption took."""
    plaintext, opened = memoryview(bytes(_TRIAL_BYTES)), memoryview(bytearray(b"x" * _TRIAL_BYTES))
    sealed = memoryview(bytearray(_TRIAL_BYTES + TAG_BYTES))
    sealer, opener = BodySealer(bytes(KEY_BYTES), cipher), BodyOpener(bytes(KEY_BYTES), cipher)
    opener.read_head(sealer.head(Head(0, 0, _TRIAL_BYTES, _TRIAL_BYTES)))
    start = time.perf_counter()
    sealer.seal(plaintext, sealed)
    seconds = time.perf_counter() - start
    if not opener.open(sealed, opened) or opened != plaintext:
        raise ValueError("the cipher failed its self-test")
    return seconds


def _nonce(counter: int) -> bytes:
    return b"body" + _COUNTER.pack(counter)


class BodySealer:
    """Encrypts one direction, in one thread: call `head`, then `seal` once for its payload."""

    def __init__(self, key: bytes, cipher: Cipher) -> None:
        self._aead = cipher(key)
        self._next = 0

    def head(self, head: Head) -> bytes:
        """Return an encrypted header."""
        counter = self._next + self._next % 2  # Headers use even counters, even after one with no payload.
        self._next = counter + 1
        return _COUNTER.pack(counter) + self._aead.encrypt(_nonce(counter), _HEAD.pack(*head), None)

    def seal(self, plaintext: memoryview, sealed: memoryview) -> None:
        """Encrypt the last header's payload into `sealed`, which is `TAG_BYTES` longer."""
        self._next += 1
        self._aead.encrypt_into(_nonce(self._next - 1), plaintext, None, sealed)


class BodyOpener:
    """Decrypts one direction, in one thread: call `read_head`, then `open` for its payload."""

    def __init__(self, key: bytes, cipher: Cipher) -> None:
        self._aead = cipher(key)
        self._next = 0
        self.head_bytes = _COUNTER.size + _HEAD.size + TAG_BYTES

    def read_head(self, data: bytes) -> Head:
        """Decrypt and validate a header, or raise `PeerMisbehaved`."""
        [counter] = _COUNTER.unpack_from(data)
        if not self._next <= counter < _MAX_COUNTER:
            raise PeerMisbehaved("a chunk was replayed")
        try:
            plaintext = self._aead.decrypt(_nonce(counter), data[_COUNTER.size :], None)
        except InvalidTag:
            raise PeerMisbehaved("the head of a body is damaged") from None
        head = Head(*_HEAD.unpack(plaintext))
        if head.total > MAX_BODY_BYTES:
            raise PeerMisbehaved(f"body of {head.total} bytes, at most {MAX_BODY_BYTES} are allowed")
        if head.offset + head.length > head.total or (head.whole and head.length != head.total):
            raise PeerMisbehaved("sent a segment that does not fit its chunk")
        self._next = counter + 2
        return head

    def open(self, sealed: memoryview, plaintext: memoryview) -> bool:
        """Decrypt the last header's payload into `plaintext`; return False if authentication fails."""
        try:
            self._aead.decrypt_into(_nonce(self._next - 1), sealed, None, plaintext)
        except InvalidTag:
            return False
        return True
