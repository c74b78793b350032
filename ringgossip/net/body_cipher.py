"""Encrypt the frames of a bulk connection: a header (`Head`), then a chunk body or a segment of one.

The cipher is AES-256, with one key for each direction of each connection. Every header and payload has its
own counter nonce. A receiver accepts only increasing counters, which rejects replays. Output goes to a second
buffer, because `cryptography` refuses overlapping ones. This is twice as fast as TLS, which works in records
of 16 KiB.

The mode is GCM. Older releases may also dial with OCB (RFC 7253), which is accepted.
"""

import struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESOCB3

from ringgossip.errors import PeerMisbehaved
from ringgossip.net.segments import Head
from ringgossip.wire.codec import MAX_BODY_BYTES

TAG_BYTES = 16
KEY_BYTES = 32

_COUNTER = struct.Struct(">Q")
_MAX_COUNTER = 2**63
# The fields of `Head`. Releases up to 0.2.0 send whole bodies, with the first three fields only.
_SEGMENT_HEAD = struct.Struct(">IQIIIQQQ?")
_BODY_HEAD = struct.Struct(">IQI")

Cipher = type[AESGCM] | type[AESOCB3]
# Keyed by the byte that selects the cipher at the start of a bulk connection.
GCM = b"g"
CIPHERS: dict[bytes, Cipher] = {GCM: AESGCM, b"o": AESOCB3}


def _nonce(counter: int) -> bytes:
    return b"body" + _COUNTER.pack(counter)


class BodySealer:
    """Encrypts one direction, in one thread: call `head`, then `seal` once for its payload."""

    def __init__(self, key: bytes, cipher: Cipher, segmented: bool = True) -> None:
        self._aead = cipher(key)
        self._segmented = segmented
        self._next = 0

    def head(self, head: Head) -> bytes:
        """Return an encrypted header."""
        counter = self._next + self._next % 2  # Headers use even counters, even after one with no payload.
        self._next = counter + 1
        plain = _SEGMENT_HEAD.pack(*head) if self._segmented else _BODY_HEAD.pack(*head[:3])
        return _COUNTER.pack(counter) + self._aead.encrypt(_nonce(counter), plain, None)

    def seal(self, plain: memoryview, sealed: memoryview) -> None:
        """Encrypt the last header's payload into `sealed`, which is `TAG_BYTES` longer."""
        self._next += 1
        self._aead.encrypt_into(_nonce(self._next - 1), plain, None, sealed)


class BodyOpener:
    """Decrypts one direction, in one thread: call `read_head`, then `open` for its payload."""

    def __init__(self, key: bytes, cipher: Cipher, segmented: bool = True) -> None:
        self._aead = cipher(key)
        self._format = _SEGMENT_HEAD if segmented else _BODY_HEAD
        self._next = 0
        self.head_bytes = _COUNTER.size + self._format.size + TAG_BYTES

    def read_head(self, data: bytes) -> Head:
        """Decrypt and validate a header, or raise `PeerMisbehaved`."""
        [counter] = _COUNTER.unpack_from(data)
        if not self._next <= counter < _MAX_COUNTER:
            raise PeerMisbehaved("a chunk was replayed")
        try:
            plain = self._aead.decrypt(_nonce(counter), data[_COUNTER.size :], None)
        except InvalidTag:
            raise PeerMisbehaved("the head of a body is damaged") from None
        fields = self._format.unpack(plain)
        head = Head(*fields) if self._format is _SEGMENT_HEAD else Head(*fields)._replace(length=fields[2])
        if head.total > MAX_BODY_BYTES:
            raise PeerMisbehaved(f"body of {head.total} bytes, at most {MAX_BODY_BYTES} are allowed")
        if head.offset + head.length > head.total or (head.whole and head.length != head.total):
            raise PeerMisbehaved("sent a segment that does not fit its chunk")
        self._next = counter + 2
        return head

    def open(self, sealed: memoryview, plain: memoryview) -> bool:
        """Decrypt the last header's payload into `plain`; return False if authentication fails."""
        try:
            self._aead.decrypt_into(_nonce(self._next - 1), sealed, None, plain)
        except InvalidTag:
            return False
        return True
