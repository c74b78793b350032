"""How a message travels in the simulation: its size, and what a peer of another version makes of it.

`real` packs every message with the codec of production and unpacks it at the
other side, so that a message that breaks its own limits is found. `sized` only
computes how long it would be, without packing it: an expression is compiled for each
kind of message from the annotations of its fields. `tests/simulation/test_sizes.py`
compares it with the real codec. Source: msgpack's specification of formats.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgpack

from ringgossip.identity import PeerId
from ringgossip.wire.codec import Shape, encode, shapes_of
from ringgossip.wire.frames import HEADER_BYTES
from ringgossip.wire.messages import (
    MAX_DATAGRAM_PLAINTEXT,
    TAGS,
    CancelChunks,
    HaveMore,
    Message,
    Nack,
    NewsKnown,
    Placed,
    PlaceWanted,
    SetRoots,
)
from ringgossip.wire.seal import OVERHEAD_BYTES

# --- how long a message would be ------------------------------------------------------------------


def packed_size(message: Message) -> int:
    """Return `len(encode(message))`."""
    return _SIZES[type(message)](message)


def _whole(value: int) -> int:
    if value < 0x80:
        return 1
    if value < 0x10000:
        return 2 if value < 0x100 else 3
    return 5 if value < 0x100000000 else 9


def _bytes(length: int) -> int:
    if length < 0x100:
        return length + 2
    return length + (3 if length < 0x10000 else 5)


def _text(value: str) -> int:
    length = len(value.encode())
    return length + 1 if length < 32 else _bytes(length)


def _array(length: int) -> int:
    if length < 16:
        return 1
    return 3 if length < 0x10000 else 5


def _expression(shape: Shape, value: str, depth: int = 0) -> str:
    """Return the Python expression for the packed size of `value`."""
    if shape.type is int:
        size = f"whole({value})"
    elif shape.type is bytes:
        size = f"data(len({value}))"
    elif shape.type is str:
        size = f"text({value})"
    elif shape.type is bool:
        size = "1"
    elif shape.type is float:
        # Whoever makes the message may write 1 for 1.0.
        size = f"(9 if type({value}) is float else whole({value}))"
    elif shape.limits is not None:
        item = f"v{depth}"
        each = _expression(shape.parts[0], item, depth + 1)
        size = f"(array(len({value})) + sum([{each} for {item} in {value}]))"
    else:
        parts = (_expression(part, f"{value}[{n}]", depth) for n, part in enumerate(shape.parts))
        size = f"({' + '.join([str(_array(len(shape.parts))), *parts])})"
    return f"(1 if {value} is None else {size})" if shape.optional else size


def _compiled(kind: type[Message]) -> Callable[[Any], int]:
    shapes = shapes_of(kind)
    terms = [str(_array(1 + len(shapes)) + _whole(TAGS[kind]))]
    terms += [_expression(shape, f"message.{name}") for name, shape in shapes.items()]
    space: dict[str, Any] = {"whole": _whole, "data": _bytes, "text": _text, "array": _array}
    exec(f"def size(message): return {' + '.join(terms)}", space)
    size: Callable[[Any], int] = space["size"]
    return size


class _Sizes(dict[type[Message], Callable[[Any], int]]):
    def __missing__(self, kind: type[Message]) -> Callable[[Any], int]:
        size = self[kind] = _compiled(kind)
        return size


_SIZES = _Sizes()


# --- peers of another version ---------------------------------------------------------------------

# Messages that only make things faster, so that an older peer may lack them.
_LUXURIES = frozenset({NewsKnown, Nack, HaveMore, CancelChunks, PlaceWanted, Placed, SetRoots})


@dataclass(frozen=True, slots=True)
class Dialect:
    """What a version knows."""

    name: str
    lacks: frozenset[type[Message]] = frozenset()
    more_fields: bool = False

    def spoken(self, packed: bytes) -> bytes:
        """Return a packed message as this version packs it."""
        if not self.more_fields:
            return packed
        fields = msgpack.unpackb(packed, use_list=True)
        longer: bytes = msgpack.packb([*fields, 7, b"new"])
        return longer


CURRENT = Dialect("current")
DIALECTS: dict[str, Dialect] = {
    "current": CURRENT,
    "older": Dialect("older", lacks=_LUXURIES),
    "newer": Dialect("newer", more_fields=True),
}


# --- what the network carries ---------------------------------------------------------------------

# What UDP, TCP and IP add: a datagram's headers, and a share of a segment's.
UDP_BYTES = 28
_DATAGRAM_BYTES = OVERHEAD_BYTES + UDP_BYTES


class BrokenLimit(AssertionError):
    """A machine made a message that its own wire refuses."""


Packet = tuple[PeerId, str, Any, int]
"""A sealed datagram: who sealed it, under which gossip key, what is in it, and the tag of that."""


class Wire:
    """Turns messages into what the network carries and back."""

    __slots__ = ("real",)

    def __init__(self, real: bool) -> None:
        self.real = real

    def datagram(self, message: Message, dialect: Dialect = CURRENT) -> tuple[Any, int]:
        """Return what to carry and its length on the wire, seal and headers included."""
        if self.real and dialect is CURRENT:
            carried: Any = encode(message)
            size = len(carried)
        else:
            carried, size = self._said(message, dialect)
        if size > MAX_DATAGRAM_PLAINTEXT:
            name = type(message).__name__
            raise BrokenLimit(f"{name} of {size} bytes: a datagram holds {MAX_DATAGRAM_PLAINTEXT}")
        return carried, size + _DATAGRAM_BYTES

    def frame(self, message: Message, dialect: Dialect = CURRENT) -> tuple[Any, int]:
        """Return what to carry on a link and its length."""
        carried, size = self._said(message, dialect)
        return carried, size + HEADER_BYTES

    def _said(self, message: Message, dialect: Dialect) -> tuple[Any, int]:
        # A version that knows more fields says them on either wire.
        if not self.real and not dialect.more_fields:
            return message, packed_size(message)
        packed = encode(message)
        if dialect is not CURRENT:
            packed = dialect.spoken(packed)
        return packed, len(packed)
