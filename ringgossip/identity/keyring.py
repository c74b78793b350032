"""The gossip keys that we know, and the one that we encrypt with.

A cluster changes its gossip key in three steps, each done everywhere before
the next: `add` the new key, `use` it, `end_others`. A key that was ended opens no
packet; links accept it still, where a certificate has proven who comes, so that who
was away during the change comes back. As a file: one key a line in hexadecimal, the
one in use first, and a minus before those that were ended.

A token holds none of these keys, so a lost one gives none away, and none that changes ends a token.
Source: the keyring of memberlist and Serf.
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
    """Return the 2 bytes by which packets name `key`; they tell nothing of it."""
    return hashlib.sha256(b"ringgossip key id\0" + key).digest()[:KEY_ID_BYTES]


class KeyRing:
    """At most 8 keys of 32 bytes, of which one is in use. Sealers and openers see changes at once."""

    __slots__ = ("_ended", "_keys", "_used")

    def __init__(self, keys: Iterable[bytes]) -> None:
        """Take one or more keys; the first one is in use. Raises `UsageError`."""
        self._keys: dict[bytes, bytes] = {}
        self._ended: dict[bytes, None] = {}  # of these, in the order in which they ended
        self._used = b""
        for key in keys:
            self.add(key)
        if not self._keys:
            raise UsageError("a key ring needs at least one gossip key")

    @classmethod
    def generate(cls) -> "KeyRing":
        """Return a ring with one new random key."""
        return cls([secrets.token_bytes(KEY_BYTES)])

    @classmethod
    def parse(cls, text: str) -> "KeyRing":
        """Read the form that `text` writes; raises `UsageError` without showing a key."""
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

    @property
    def used(self) -> bytes:
        """The id of the key that new packets are sealed with."""
        return self._used

    def get(self, name: bytes) -> bytes | None:
        """Return the key with this id, or None."""
        return self._keys.get(name)

    def ids(self) -> list[bytes]:
        """Return the ids of all keys that links accept."""
        return list(self._keys)

    def opens(self, name: bytes) -> bool:
        """Tell whether packets may be sealed with the key of this id."""
        return name in self._keys and name not in self._ended

    def add(self, key: bytes) -> bytes:
        """Open packets sealed with `key` too; returns its id. Adding a key twice changes nothing."""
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
        """Forget what keeps `key` out: another with its id, and the oldest if the ring is full.

        The key in use stays.
        """
        name = key_id(key)
        if self._keys.get(name, key) != key and name != self._used:
            self.remove(name)
        if name not in self._keys and len(self._keys) >= MAX_KEYS:
            self.remove(next(each for each in (*self._ended, *self._keys) if each != self._used))

    def use(self, name: bytes) -> None:
        """Seal with the key of this id from now on."""
        if name not in self._keys:
            raise UsageError(f"no gossip key has the id {name.hex()}: add it first")
        self._used = name

    def remove(self, name: bytes) -> None:
        """Open nothing sealed with this key any more. The key in use cannot be removed."""
        if name == self._used:
            raise UsageError(f"gossip key {name.hex()} is in use: use another one first")
        self._keys.pop(name, None)
        self._ended.pop(name, None)

    def end_others(self) -> None:
        """Open packets sealed with the key in use, and with no other."""
        for name in self._keys:
            if name != self._used:
                self._ended.setdefault(name)

    def take_over(self, kept: "KeyRing") -> None:
        """Be as `kept` is; a key of ours that it lacks still opens packets.

        Unless `kept` is full: then it has forgotten the key, and other members tell of newer ones.
        """
        ours, self._keys = self._keys, dict(kept._keys)
        self._ended, self._used = dict(kept._ended), kept._used
        for key in ours.values():
            if key_id(key) not in self._keys and len(self._keys) < MAX_KEYS:
                self.add(key)


# --- orders for a new key ---------------------------------------------------------------------
#
# An order of the authority: seal with this gossip key from now on.
#
# It holds the key itself, so it travels on links between members only, and is neither printed nor replicated.
# Of two orders the one with the higher number holds.
#
#     msgpack [number, key, signature]      the signature covers a domain tag, the cluster, number and key

MAX_ORDER_BYTES = 128
_DOMAIN = b"ringgossip gossip key 1\0"


@dataclass(frozen=True, slots=True)
class KeyOrder:
    """The order as it travels (`packed`), and what it says."""

    number: int
    key: bytes = field(repr=False)
    packed: bytes = field(repr=False)

    @classmethod
    def sign(cls, cluster: str, number: int, key: bytes, sign: Callable[[bytes], bytes]) -> "KeyOrder":
        """Make an order; `sign` is the authority's."""
        signature = sign(_signed_bytes(cluster, number, key))
        return cls(number, key, msgpack.packb([number, key, signature]))

    @classmethod
    def read(cls, packed: bytes, cluster: str, verify: Callable[[bytes, bytes], bool]) -> "KeyOrder":
        """Read an order; raises `PeerMisbehaved`.

        `verify(signature, data)` tells whether the authority signed.
        """
        try:
            number, key, signature = msgpack.unpackb(packed, use_list=False)
        except (ValueError, TypeError, msgpack.UnpackException):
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
    return _DOMAIN + cluster.encode() + b"\0" + number.to_bytes(8) + key
