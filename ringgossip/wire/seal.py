"""Authenticated encryption ("sealing") of datagrams, with replay protection.

Packet format:

    version 1 | key id 2 | sender 16 | boot nonce 8 | counter 6 | ciphertext | tag 16

The cipher is AES-256-GCM, with a subkey derived by HKDF from the gossip key, the sender and its boot nonce.
The counter is the GCM nonce. It is never reused with a subkey, because a node draws a new boot nonce at every
start, and when its clock shows that it was resumed from a snapshot (`net/datagrams.py`). The cluster name and
the whole header are authenticated.

Packets are filled up to 1232 bytes (`messages.MAX_DATAGRAM_PLAINTEXT`) to avoid fragmentation. Up to 1400
bytes are allowed, because one node's metadata may exceed 1232 bytes and cannot be split.

Replay protection is a sliding window of 1024 counters per sender and boot. Only an authentic packet creates
or advances a window, so an attacker that replays packets can create at most one window per real boot. The
16,384 most recently active windows are kept. A peer that has restarted accepts a recorded packet once more,
so every datagram message must be harmless if it arrives late.

Sources: RFC 5869 (HKDF), RFC 4303 section 3.4.3 (window), RFC 9001 section 9.
"""

from collections import OrderedDict
from dataclasses import dataclass

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import PEER_ID_BYTES, PeerId
from ringgossip.identity.keyring import KEY_ID_BYTES, KeyRing

MAX_PACKET_BYTES = 1400  # the limit on receipt; senders fill to `messages.MAX_DATAGRAM_PLAINTEXT`
BOOT_NONCE_BYTES = 8
COUNTER_BYTES = 6
TAG_BYTES = 16

_VERSION = b"\x01"
_SENDER = 1 + KEY_ID_BYTES
_BOOT = _SENDER + PEER_ID_BYTES
_COUNTER = _BOOT + BOOT_NONCE_BYTES
_TEXT = _COUNTER + COUNTER_BYTES
OVERHEAD_BYTES = _TEXT + TAG_BYTES
MAX_PLAINTEXT_BYTES = MAX_PACKET_BYTES - OVERHEAD_BYTES

_NONCE_PAD = bytes(12 - COUNTER_BYTES)
_DOMAIN = b"ringgossip datagram 1\0"

WINDOW = 1024
MAX_WINDOWS = 16_384
# Maximum number of cached subkeys. Each takes 2.4 KB, and an evicted one takes 7 us to derive again.
MAX_SUBKEYS = 2048

_WINDOW_MASK = (1 << WINDOW) - 1


@dataclass(frozen=True, slots=True)
class Opened:
    """A decrypted packet."""

    sender: PeerId
    plaintext: bytes
    key_ended: bool = False  # it used a rotated-out key, so the sender missed a key rotation


class Sealer:
    """Encrypts one peer's outgoing datagrams."""

    def __init__(self, cluster: str, keys: KeyRing, peer_id: PeerId, boot_nonce: bytes) -> None:
        """`boot_nonce` must be 8 new random bytes at every start, or GCM nonces would be reused."""
        if len(peer_id) != PEER_ID_BYTES or len(boot_nonce) != BOOT_NONCE_BYTES:
            raise ValueError("a sealer needs a peer id of 16 bytes and a boot nonce of 8")
        self._keys = keys
        self._peer_id = peer_id
        self._who = peer_id + boot_nonce
        self._bound = _bound(cluster)
        self._counter = 0
        self._used = b""
        self._head = b""
        self._subkey: AESGCM | None = None

    def reset(self, boot_nonce: bytes) -> None:
        """Reset the counter and switch to `boot_nonce`, which must never have been used before."""
        self._who = self._peer_id + boot_nonce
        self._counter = 0
        self._subkey = None

    def seal(self, plaintext: bytes) -> bytes:
        """Return the packet for at most 1351 bytes of plaintext; raises `ValueError` for more."""
        if len(plaintext) > MAX_PLAINTEXT_BYTES:
            raise ValueError(f"a datagram carries {MAX_PLAINTEXT_BYTES} bytes, not {len(plaintext)}")
        used = self._keys.used
        subkey = self._subkey
        if subkey is None or used != self._used:
            key = self._keys.get(used)
            assert key is not None  # a ring always holds the key in use
            subkey = self._subkey = _subkey(key, self._who)
            self._used = used
            self._head = _VERSION + used + self._who
        self._counter += 1
        counter = self._counter.to_bytes(COUNTER_BYTES, "big")  # OverflowError after 2^48 packets
        header = self._head + counter
        return header + subkey.encrypt(_NONCE_PAD + counter, plaintext, self._bound + header)


class Opener:
    """Decrypts incoming datagrams and rejects replays."""

    def __init__(self, cluster: str, keys: KeyRing, max_windows: int = MAX_WINDOWS) -> None:
        self._keys = keys
        self._bound = _bound(cluster)
        self._max_windows = max_windows
        self._windows: OrderedDict[bytes, _Window] = OrderedDict()
        self._subkeys: OrderedDict[bytes, tuple[bytes, AESGCM]] = OrderedDict()

    def open(self, packet: bytes) -> Opened:
        """Decrypt a packet, or raise `PeerMisbehaved` with the reason.

        Any holder of the gossip key can forge the sender id, so data that needs an authenticated author must
        be signed.
        """
        if len(packet) > MAX_PACKET_BYTES:
            raise PeerMisbehaved(f"datagram of {len(packet)} bytes, at most {MAX_PACKET_BYTES} are allowed")
        if len(packet) < OVERHEAD_BYTES or packet[:1] != _VERSION:
            raise PeerMisbehaved("datagram is not ringgossip's")
        key = self._keys.get(packet[1:_SENDER])
        if key is None:
            raise PeerMisbehaved("datagram is sealed with an unknown gossip key")
        who = packet[_SENDER:_COUNTER]
        counter = int.from_bytes(packet[_COUNTER:_TEXT], "big")
        window = self._windows.get(who)
        if window is not None and window.heard(counter):
            raise PeerMisbehaved("datagram is a replay, or is too old")
        head = packet[:_COUNTER]
        cached = self._subkeys.get(head)
        # Compare the key itself, because it may have been replaced by another key with the same id.
        subkey = cached[1] if cached is not None and cached[0] is key else _subkey(key, who)
        try:
            nonce = _NONCE_PAD + packet[_COUNTER:_TEXT]
            plaintext = subkey.decrypt(nonce, packet[_TEXT:], self._bound + packet[:_TEXT])
        except InvalidTag:
            raise PeerMisbehaved("datagram is damaged, or sealed for another cluster") from None
        # Store state only after authentication, so that forged packets cannot fill these tables.
        if cached is None or cached[0] is not key:
            self._subkeys[head] = (key, subkey)
            if len(self._subkeys) > MAX_SUBKEYS:
                self._subkeys.popitem(last=False)
        if window is None:
            window = self._windows[who] = _Window()
            if len(self._windows) > self._max_windows:
                self._windows.popitem(last=False)
        else:
            self._windows.move_to_end(who)
        window.note(counter)
        ended = not self._keys.opens(packet[1:_SENDER])
        return Opened(PeerId(who[:PEER_ID_BYTES]), plaintext, ended)


class _Window:
    """The replay window of one sender and boot: bit i is set if counter `highest - i` was received."""

    __slots__ = ("bits", "highest")

    def __init__(self) -> None:
        self.highest = -1
        self.bits = 0

    def heard(self, counter: int) -> bool:
        age = self.highest - counter
        return age >= 0 and (age >= WINDOW or bool(self.bits >> age & 1))

    def note(self, counter: int) -> None:
        age = self.highest - counter
        if age >= 0:
            self.bits |= 1 << age
            return
        # Avoid shifting by a huge jump, such as 2^47 bits.
        self.bits = (self.bits << -age | 1) & _WINDOW_MASK if -age < WINDOW else 1
        self.highest = counter


def _bound(cluster: str) -> bytes:
    """Return the associated data that is authenticated with every packet but not sent."""
    return _DOMAIN + cluster.encode() + b"\0"


def _subkey(key: bytes, who: bytes) -> AESGCM:
    return AESGCM(HKDF(algorithm=SHA256(), length=32, salt=None, info=_DOMAIN + who).derive(key))
