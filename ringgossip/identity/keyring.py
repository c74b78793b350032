"""The gossip keys that this node accepts, and the one that it encrypts with.

Key rotation has three steps, each completed on all nodes before the next: `add` the new key, `use` it, and
`end_others`. An ended key no longer decrypts packets. Links still accept it, because certificates
authenticate them, so a node that was offline during the rotation can rejoin.

File format: one hexadecimal key per line, the key in use first, ended keys prefixed with a minus sign.

Tokens contain no gossip key, so a leaked token reveals none and rotation does not invalidate tokens. Source:
the keyring of memberlist and Serf.
"""

import hashlib
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import msgpack

from ringgossip.errors import PeerMisbehaved, UsageError

# --- the key ring -----------------------------------------------------------------------------

KEY_BYTES = 32
KEY_ID_BYTES = 2
MAX_KEYS = 8


def key_id(key: bytes) -> bytes:
    """Return the 2-byte id that identifies `key` in packets. It is a hash and does not reveal the key."""
    return hashlib.sha256(b"ringgossip key id\0" + key).digest()[:KEY_ID_BYTES]


class KeyRing:
    """Up to 8 keys of 32 bytes, one of them in use. Changes apply at once to packets sent and received."""

    __slots__ = ("_ended", "_keys", "_used")

    def __init__(self, keys: Iterable[bytes]) -> None:
        """Create a ring from one or more keys and use the first. Raises `UsageError`."""
        self._keys: dict[bytes, bytes] = {}
        self._ended: dict[bytes, None] = {}  # ids of the ended keys, oldest first
        self._used = b""
        for key in keys:
            self.add(key)
        if not self._keys:
            raise UsageError("a key ring needs at least one gossip key")

    @classmethod
    def generate(cls) -> KeyRing:
        """Return a ring with one new random key."""
        return cls([secrets.token_bytes(KEY_BYTES)])

    @classmethod
    def parse(cls, text: str) -> KeyRing:
        """Parse the output of `text()`. Raises `UsageError`, whose message never contains a key."""
        lines = text.split()
        try:
            ring = cls(bytes.fromhex(line.removeprefix("-")) for line in lines)
            for name, line in zip(list(ring._keys), lines, strict=False):
                if line.startswith("-") and name != ring._used:
                    ring._ended[name] = None
            return ring
        except ValueError as error:
            if isinstance(error, UsageError):
                raise
            raise UsageError("a line of the gossip keys is not hexadecimal") from None

    def text(self) -> str:
        """Return the ring as lines, the key in use first."""
        ordered = sorted(self._keys, key=lambda name: name != self._used)
        return "".join(f"{'-' * (name in self._ended)}{self._keys[name].hex()}\n" for name in ordered)

    def has_line(self, line: str) -> bool:
        """Return whether this is one of the keys, as `text` writes it."""
        return len(line) == 2 * KEY_BYTES and any(line == key.hex() for key in list(self._keys.values()))

    @property
    def used(self) -> bytes:
        """The id of the key that encrypts new packets."""
        return self._used

    def get(self, name: bytes) -> bytes | None:
        """Return the key with this id, or None."""
        return self._keys.get(name)

    def ids(self) -> list[bytes]:
        """Return the ids of all keys that links accept."""
        return list(self._keys)

    def opens(self, name: bytes) -> bool:
        """Return whether packets encrypted with this key id are accepted."""
        return name in self._keys and name not in self._ended

    def add(self, key: bytes) -> bytes:
        """Accept packets encrypted with `key`, and return its id. Idempotent."""
        if len(key) != KEY_BYTES:
            raise UsageError(f"a gossip key has {KEY_BYTES} bytes, not {len(key)}")
        name = key_id(key)
        if self._keys.get(name, key) != key:
            raise UsageError(f"this gossip key shares its id {name.hex()} with another: make a new one")
        if name not in self._keys and len(self._keys) >= MAX_KEYS:
            raise UsageError(f"a key ring holds at most {MAX_KEYS} gossip keys: remove one first")
        self._keys[name] = key
        self._ended.pop(name, None)
        self._used = self._used or name
        return name

    def make_room(self, key: bytes) -> None:
        """Make room for `key`: remove a key with the same id, and the oldest key if the ring is full.

        The key in use is never removed.
        """
        name = key_id(key)
        if self._keys.get(name, key) != key and name != self._used:
            self.remove(name)
        if name not in self._keys and len(self._keys) >= MAX_KEYS:
            self.remove(next(each for each in (*self._ended, *self._keys) if each != self._used))

    def use(self, name: bytes) -> None:
        """Encrypt with the key that has this id from now on."""
        if name not in self._keys:
            raise UsageError(f"no gossip key has the id {name.hex()}: add it first")
        self._used = name

    def remove(self, name: bytes) -> None:
        """Remove the key with this id. The key in use cannot be removed."""
        if name == self._used:
            raise UsageError(f"gossip key {name.hex()} is in use: use another one first")
        self._keys.pop(name, None)
        self._ended.pop(name, None)

    def end_others(self) -> None:
        """Stop accepting packets encrypted with any key except the one in use."""
        for name in self._keys:
            if name != self._used:
                self._ended.setdefault(name)

    def take_over(self, kept: KeyRing) -> None:
        """Adopt the state of `kept`, and keep accepting our keys that it lacks.

        If `kept` is full, those keys are dropped: `kept` has evicted them, and other members send us any
        newer key.
        """
        ours, self._keys = self._keys, dict(kept._keys)
        self._ended, self._used = dict(kept._ended), kept._used
        for key in ours.values():
            if key_id(key) not in self._keys and len(self._keys) < MAX_KEYS:
                self.add(key)


# --- orders for a new key ---------------------------------------------------------------------
# A key order is the authority's instruction to encrypt with a new gossip key.
#
# It contains the key itself, so it is sent only over links between members and is never printed or stored in
# the catalog. The order with the higher number wins.
#
#     msgpack [number, key, signature]      the signature covers a domain tag, the cluster, number and key

MAX_ORDER_BYTES = 128
_DOMAIN = b"ringgossip gossip key 1\0"


@dataclass(frozen=True, slots=True)
class KeyOrder:
    """A signed key order: its fields and its wire encoding (`packed`)."""

    number: int
    key: bytes = field(repr=False)
    packed: bytes = field(repr=False)

    @classmethod
    def sign(cls, cluster: str, number: int, key: bytes, sign: Callable[[bytes], bytes]) -> KeyOrder:
        """Create an order, signed with the authority's `sign` function."""
        signature = sign(_signed_bytes(cluster, number, key))
        return cls(number, key, msgpack.packb([number, key, signature]))

    @classmethod
    def read(cls, packed: bytes, cluster: str, verify: Callable[[bytes, bytes], bool]) -> KeyOrder:
        """Decode and verify an order. Raises `PeerMisbehaved`.

        `verify(signature, data)` returns whether the authority signed `data`.
        """
        try:
            number, key, signature = msgpack.unpackb(packed, use_list=False)
        except ValueError, TypeError, msgpack.UnpackException:
            raise PeerMisbehaved("an order for a gossip key is damaged") from None
        fits = type(number) is int and 0 <= number < 2**63 and type(key) is bytes and len(key) == KEY_BYTES
        if (
            not fits
            or type(signature) is not bytes
            or not verify(signature, _signed_bytes(cluster, number, key))
        ):
            raise PeerMisbehaved("an order for a gossip key is not signed by the cluster's authority")
        return cls(number, key, packed)


def _signed_bytes(cluster: str, number: int, key: bytes) -> bytes:
    return _DOMAIN + cluster.encode() + b"\0" + number.to_bytes(8, "big") + key
