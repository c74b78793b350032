"""Encode, decode and frame messages, and check received messages against their limits."""

import types
from collections.abc import Callable
from dataclasses import MISSING, dataclass, fields
from math import isfinite
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

import msgpack
from msgpack import unpackb

from ringgossip.errors import PeerMisbehaved
from ringgossip.wire.messages import MESSAGES, TAGS, Bytes, Items, Message, Text, Whole

# --- messages ---------------------------------------------------------------------------------
# A message is the msgpack array `[tag, field, ...]`. Its limits are declared in the annotations in
# `messages`, from which one decoder per message is compiled at first use. Decoding has these steps:
#
# 1. Read only the tag. An unknown tag yields `UnknownMessage`, which is not an error.
# 2. Reject input that is longer than the message's maximum size, before unpacking anything.
# 3. For a long message, count its values first. One byte can encode an array, so a megabyte of input could
#    expand to a hundred megabytes of objects.
# 4. Unpack, with no maps, extension types or hooks, and with bounded arrays.
# 5. Check each field's type and limits, and escape non-printable characters in text. Extra fields come from a
#    newer peer and are ignored.
#
# Any failure raises `PeerMisbehaved` with the reason, and no other exception. Bytes fields with nested
# encodings (records, node metadata) are copied, never unpacked here.

# Headroom for unknown fields that newer peers append.
SPARE_BYTES = 4096
SPARE_VALUES = 64

# Input this short cannot expand dangerously, so it is unpacked without counting first.
_SHORT_BYTES = 2048
_MAX_DEPTH = 6


@dataclass(frozen=True, slots=True)
class UnknownMessage:
    """A message with a tag that this version does not know; the caller counts it."""

    tag: int


def encode(message: Message) -> bytes:
    """Return the wire form of `message`."""
    return _ENCODERS[type(message)](message)


def decode(data: bytes | memoryview) -> Message | UnknownMessage:
    """Decode `data`, which must be exactly one message. Raises `PeerMisbehaved` with the reason."""
    # Fast path for the usual encoding: a fixarray with a one-byte tag.
    tag = data[1] if len(data) > 1 and 0x90 < data[0] < 0xA0 and data[1] < 0x80 else _tag(data)
    decoder = _DECODERS[tag]
    if decoder is None:
        return UnknownMessage(tag)
    return decoder.read(data)


def _tag(data: bytes | memoryview) -> int:
    """Parse the array header and return the tag, an unsigned integer of at most 16 bits."""
    if len(data) >= 2:
        first = data[0]
        at = 1 if 0x91 <= first <= 0x9F else 3 if first == 0xDC else 0
        if at and len(data) > at:
            if data[at] <= 0x7F:
                return data[at]
            size = {0xCC: 1, 0xCD: 2}.get(data[at])
            if size is not None and len(data) > at + size:
                return int.from_bytes(data[at + 1 : at + 1 + size], "big")
    raise PeerMisbehaved("message does not begin with a tag")


# --- field schemas from annotations ---------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Shape:
    """The schema of one field: a bounded scalar, a variable-length tuple or a fixed-length tuple."""

    type: type
    limits: Bytes | Text | Whole | Items | None
    parts: tuple["Shape", ...] = ()
    optional: bool = False

    @property
    def max_values(self) -> int:
        """The maximum number of msgpack values in this field, including the field itself."""
        if isinstance(self.limits, Items):
            return 1 + self.limits.max * self.parts[0].max_values
        return 1 + sum(part.max_values for part in self.parts)

    @property
    def max_bytes(self) -> int:
        """The maximum encoded size in bytes, assuming the longest headers."""
        if isinstance(self.limits, Items):
            return 5 + self.limits.max * self.parts[0].max_bytes
        if isinstance(self.limits, Bytes | Text):
            return 5 + self.limits.max
        return 9 + sum(part.max_bytes for part in self.parts)

    @property
    def max_items(self) -> int:
        """The maximum length of any array in this field."""
        own = self.limits.max if isinstance(self.limits, Items) else len(self.parts)
        return max([own, *(part.max_items for part in self.parts)])


def shape_of(hint: Any, limits: Any = None) -> Shape:
    """Convert an annotation to a `Shape`. Raises `TypeError` if it lacks the required limits."""
    origin = get_origin(hint)
    if origin is Annotated:
        inner, *notes = get_args(hint)
        known = [note for note in notes if isinstance(note, Bytes | Text | Whole | Items)]
        return shape_of(inner, known[0] if known else limits)
    if origin in (Union, types.UnionType):
        inner = [part for part in get_args(hint) if part is not type(None)]
        if len(inner) != 1:
            raise TypeError(f"a field's type must be T or Optional[T], not {hint}")
        shape = shape_of(inner[0], limits)
        return Shape(shape.type, shape.limits, shape.parts, optional=True)
    if origin is tuple:
        parts = get_args(hint)
        if len(parts) == 2 and parts[1] is Ellipsis:
            if not isinstance(limits, Items):
                raise TypeError(f"{hint} needs Items(max)")
            return Shape(tuple, limits, (shape_of(parts[0]),))
        return Shape(tuple, None, tuple(shape_of(part) for part in parts))
    needs = {bytes: Bytes, str: Text, int: Whole}.get(hint)
    if needs is not None and not isinstance(limits, needs):
        raise TypeError(f"{hint} needs {needs.__name__}(...)")
    if needs is None and hint not in (bool, float):
        raise TypeError(f"no wire encoding for {hint}")
    return Shape(hint, limits)


def shapes_of(message: type[Message]) -> dict[str, Shape]:
    """Return the schema of each field of a message, in order."""
    hints = get_type_hints(message, include_extras=True)
    return {field.name: shape_of(hints[field.name]) for field in fields(message)}


def _wrong(shape: Shape, value: str, depth: int = 0) -> str:
    """Return a Python expression that is true when `value` violates `shape`."""
    limits = shape.limits
    tests = [f"type({value}) is not {shape.type.__name__}"]
    if isinstance(limits, Whole):
        tests.append(f"not {limits.min} <= {value} <= {limits.max}")
    elif isinstance(limits, Bytes):
        if limits.min == limits.max:
            tests.append(f"len({value}) != {limits.max}")
        elif limits.min:
            tests.append(f"not {limits.min} <= len({value}) <= {limits.max}")
        else:
            tests.append(f"len({value}) > {limits.max}")
        if limits.multiple > 1:
            tests.append(f"len({value}) % {limits.multiple}")
    elif isinstance(limits, Text):
        tests += [f"len({value}) > {limits.max}", f"len({value}.encode()) > {limits.max}"]
    elif isinstance(limits, Items):
        item = f"v{depth}"
        tests.append(f"len({value}) > {limits.max}")
        tests.append(f"any([{_wrong(shape.parts[0], item, depth + 1)} for {item} in {value}])")
    elif shape.type is float:
        # The sender may have encoded 1.0 as the integer 1.
        tests = [f"type({value}) not in (float, int)", f"not isfinite({value})"]
    elif shape.type is tuple:
        tests.append(f"len({value}) != {len(shape.parts)}")
        tests += [_wrong(part, f"{value}[{n}]", depth) for n, part in enumerate(shape.parts)]
    test = "(" + " or ".join(tests) + ")"
    return f"({value} is not None and {test})" if shape.optional else test


# --- one decoder and one encoder per message ------------------------------------------


class Decoder:
    """Decodes one message type, with field checks compiled from its annotations."""

    def __init__(self, message: type[Message]) -> None:
        shapes = shapes_of(message)
        self.name = message.__name__
        self.message = message
        self.max_bytes = 8 + sum(shape.max_bytes for shape in shapes.values()) + SPARE_BYTES
        self.max_values = 2 + sum(shape.max_values for shape in shapes.values()) + SPARE_VALUES
        longest = max([0, *(shape.max_items for shape in shapes.values())])
        self._longest = max(longest, 1 + len(shapes) + SPARE_VALUES)
        self._build = _compile(message, shapes)

    def read(self, data: bytes | memoryview) -> Message:
        """Return the message, or raise `PeerMisbehaved`."""
        size = len(data)
        if size > _SHORT_BYTES:
            if size > self.max_bytes:
                raise PeerMisbehaved(f"{self.name} of {size} bytes, at most {self.max_bytes} are allowed")
            count_through(data, self.max_values, self.name)
        try:
            # Explicit keywords: passing the limits as **kwargs takes longer than unpacking a probe.
            values = unpackb(data, use_list=False, max_array_len=self._longest, max_map_len=0, max_ext_len=0)
        except (ValueError, msgpack.UnpackException) as error:
            reason = " ".join(str(error).split()) or type(error).__name__
            raise PeerMisbehaved(f"{self.name} is damaged: {reason:.100}") from None
        return self._build(values)


def _compile(message: type[Message], shapes: dict[str, Shape]) -> Callable[[tuple[Any, ...]], Message]:
    """Compile a function that builds the message from its unpacked array, with all checks inlined."""
    name = message.__name__
    required = [f.name for f in fields(message) if f.default is MISSING and f.default_factory is MISSING]
    if required != list(shapes)[: len(required)]:
        raise TypeError(f"{name}: fields with a default come last")
    lines = ["def build(values):", " _length = len(values)"]
    lines += [f" if _length < {1 + len(required)}: fail_short(_length)"]
    for number, (field, shape) in enumerate(shapes.items(), 1):
        if number > len(required):
            arguments = ", ".join(list(shapes)[: number - 1])
            lines += [f" if _length == {number}: return message({arguments})"]
        lines += [f" {field} = values[{number}]", f" if {_wrong(shape, field)}: fail({number - 1}, {field})"]
        if isinstance(shape.limits, Text):
            # Text ends up in terminals and logs, where a control character could do harm or forge a line.
            plain = f"ascii({field})[1:-1][:{shape.limits.max}]"
            lines += [f" if {field} and not {field}.isprintable(): {field} = {plain}"]
    lines += [f" return message({', '.join(shapes)})"]
    listed = list(shapes.items())

    def fail(number: int, value: Any) -> None:
        field, shape = listed[number]
        raise PeerMisbehaved(f"{name}.{field} {_complaint(shape, value)}")

    def fail_short(count: int) -> None:
        raise PeerMisbehaved(f"{name} has {count - 1} fields, at least {len(required)} are needed")

    space: dict[str, Any] = {"message": message, "fail": fail, "fail_short": fail_short, "isfinite": isfinite}
    exec(compile("\n".join(lines), f"<decoder of {name}>", "exec"), space)
    build: Callable[[tuple[Any, ...]], Message] = space["build"]
    return build


def _complaint(shape: Shape, value: Any) -> str:
    """Describe how `value` violates `shape`, for an error message."""
    allowed = (float, int) if shape.type is float else (shape.type,)
    if type(value) not in allowed:
        return f"is {type(value).__name__}, not {shape.type.__name__}"
    limits = shape.limits
    if isinstance(limits, Whole) or shape.type is float:
        return f"is {value!r:.30}, out of its range"
    if isinstance(limits, Bytes) and limits.min <= len(value) <= limits.max:
        return f"has {len(value)} bytes, not a multiple of {limits.multiple}"
    if isinstance(limits, Bytes | Text):
        size = len(value.encode()) if isinstance(value, str) else len(value)
        return f"has {size} bytes, {getattr(limits, 'min', 0)} to {limits.max} are allowed"
    if isinstance(limits, Items) and len(value) > limits.max:
        return f"has {len(value)} items, at most {limits.max} are allowed"
    return "has an invalid item"


_PACKER = msgpack.Packer()


def _encoder(message: type[Message]) -> Callable[[Any], bytes]:
    values = "".join(f", message.{field.name}" for field in fields(message))
    # Share one packer, because creating one takes longer than packing. It never calls back into Python, so no
    # other thread can interrupt it.
    space: dict[str, Any] = {"pack": _PACKER.pack}
    exec(f"def encode(message): return pack(({TAGS[message]}{values},))", space)
    encoder: Callable[[Any], bytes] = space["encode"]
    return encoder


class _Decoders(dict[int, "Decoder | None"]):
    """Tag -> decoder, compiled at first use. Unknown tags are not cached: a peer could send many."""

    def __missing__(self, tag: int) -> Decoder | None:
        message = MESSAGES.get(tag)
        if message is None:
            return None
        decoder = self[tag] = Decoder(message)
        return decoder


class _Encoders(dict[type[Message], Callable[[Any], bytes]]):
    def __missing__(self, message: type[Message]) -> Callable[[Any], bytes]:
        encoder = self[message] = _encoder(message)
        return encoder


_DECODERS = _Decoders()
_ENCODERS = _Encoders()


# --- counting without unpacking ---------------------------------------------------------


def _sizes() -> list[int]:
    """Return the size of a msgpack value by its first byte. -n: an n-byte length follows; 0: other."""
    sizes = [1] * 0x80 + [0] * 0x20 + [1 + n for n in range(0x20)] + [0] * 0x20 + [1] * 0x20
    sizes[0xC0] = sizes[0xC2] = sizes[0xC3] = 1
    for first, size in {0xC4: -1, 0xC5: -2, 0xC6: -4, 0xD9: -1, 0xDA: -2, 0xDB: -4}.items():
        sizes[first] = size
    sizes[0xCA], sizes[0xCB] = 5, 9
    for power in range(4):
        sizes[0xCC + power] = sizes[0xD0 + power] = 1 + (1 << power)
    return sizes


_SIZES = _sizes()


def count_through(data: bytes | memoryview, max_values: int, name: str) -> None:
    """Raise `PeerMisbehaved` if `data` has more than `max_values` values or nests more than 6 deep.

    Uses constant memory. Detecting truncated input is left to the unpacker.
    """
    at, end, claimed = 0, len(data), 1
    left = 1  # values left in the innermost open array
    outer: list[int] = []  # values left in each enclosing array
    while at < end:
        while not left:
            if not outer:
                return
            left = outer.pop()
        left -= 1
        first = data[at]
        size = _SIZES[first]
        if size > 0:
            at += size
        elif size < 0:
            at += 1 - size + int.from_bytes(data[at + 1 : at + 1 - size], "big")
        elif 0x90 <= first <= 0x9F or first in (0xDC, 0xDD):
            width = 0 if first <= 0x9F else 2 if first == 0xDC else 4
            count = int.from_bytes(data[at + 1 : at + 1 + width], "big") if width else first & 0x0F
            at += 1 + width
            claimed += count
            if claimed > max_values:
                raise PeerMisbehaved(f"{name} has more than {max_values} values")
            outer.append(left)
            left = count
            if len(outer) > _MAX_DEPTH:
                raise PeerMisbehaved(f"{name} is nested more than {_MAX_DEPTH} deep")
        else:
            raise PeerMisbehaved(f"{name} holds a map or an extension type")


# --- frames -----------------------------------------------------------------------------------
# Framing multiplexes messages and chunk bodies on one stream.
#
# A frame is a 4-byte big-endian length followed by one encoded message of at most 1 MiB. A `ChunkPiece` frame
# is followed by the raw bytes that it announces (at most 16 MiB), and then the next frame.
#
# `FrameReader` does no I/O and avoids copying bodies: frames are received into its own buffer, and the link
# receives bodies directly into their destination.
#
#     while True:
#         frame = reader.next_frame()
#         if frame is None:                                  # incomplete header or frame
#             reader.received(sock.recv_into(reader.writable()))
#             continue
#         message = codec.decode(frame)
#         if isinstance(message, ChunkPiece):
#             reader.expect_body(message.length)
#             early = reader.take_body()                     # received together with the frame
#             target[: len(early)] = early
#             while reader.body_left:
#                 reader.body_received(sock.recv_into(target[-reader.body_left :]))

HEADER_BYTES = 4
MAX_FRAME_BYTES = 1 << 20
MAX_BODY_BYTES = 1 << 24

# The size of one TLS record, which is the most that one read returns.
_BUFFER_BYTES = 16 * 1024


def pack_frame(message: bytes) -> bytes:
    """Return a packed message as a frame; raises `ValueError` if it is empty or over 1 MiB."""
    if not 0 < len(message) <= MAX_FRAME_BYTES:
        raise ValueError(f"a frame holds 1 to {MAX_FRAME_BYTES} bytes, not {len(message)}")
    return len(message).to_bytes(HEADER_BYTES, "big") + message


class FrameReader:
    """Splits an incoming stream into frames and bodies. Buffers 16 KiB, or the current frame if larger."""

    __slots__ = ("_body_left", "_buffer", "_end", "_need", "_start", "limit")

    def __init__(self, limit: int = MAX_FRAME_BYTES) -> None:
        """Create a reader. `limit` is the maximum frame size, and may be changed between frames."""
        self.limit = limit
        self._buffer = memoryview(bytearray(_BUFFER_BYTES))
        self._start = 0  # `_buffer[_start:_end]` is received but not yet consumed
        self._end = 0
        self._need = 0  # length of the current frame; 0 while its header is incomplete
        self._body_left = 0

    @property
    def body_left(self) -> int:
        """The number of bytes of the current body that have not been taken or received yet."""
        return self._body_left

    @property
    def between_frames(self) -> bool:
        """Whether the stream may end cleanly here, with no partial frame or body."""
        return self._start == self._end and not self._need and not self._body_left

    def writable(self) -> memoryview:
        """Return the non-empty buffer to receive into next. Invalidates frames returned earlier.

        Must not be called during a body, whose bytes go directly to their destination.
        """
        if self._body_left:
            raise RuntimeError("a body is being received: receive it into its own buffer")
        held = self._end - self._start
        room = max(_BUFFER_BYTES, self._need)
        if room != len(self._buffer) and held <= room:
            # Allocate a new buffer: resizing fails while the caller holds a view of an old frame.
            fresh = memoryview(bytearray(room))
            fresh[:held] = self._buffer[self._start : self._end]
            self._buffer, self._start, self._end = fresh, 0, held
        elif not held:
            self._start = self._end = 0
        elif self._start and len(self._buffer) - self._end < _BUFFER_BYTES // 4:
            # Compact the buffer before the free space is so small that a frame takes many reads.
            self._buffer[:held] = bytes(self._buffer[self._start : self._end])
            self._start, self._end = 0, held
        return self._buffer[self._end :]

    def received(self, count: int) -> None:
        """Record that `count` bytes were written to the buffer from `writable`."""
        if not 0 <= count <= len(self._buffer) - self._end:
            raise RuntimeError(f"{count} bytes cannot have been received")
        self._end += count

    def next_frame(self) -> memoryview | None:
        """Return the next complete frame, or None if more bytes are needed.

        The frame is valid until the next call of `writable`. Raises `PeerMisbehaved`, before allocating, if
        the length is 0 or above the limit; the stream is then unusable.
        """
        if self._body_left:
            raise RuntimeError("a body is being received: take or receive it first")
        held = self._end - self._start
        if not self._need:
            if held < HEADER_BYTES:
                return None
            need = int.from_bytes(self._buffer[self._start : self._start + HEADER_BYTES], "big")
            if not 0 < need <= self.limit:
                raise PeerMisbehaved(f"frame of {need} bytes, 1 to {self.limit} are allowed")
            self._need = need
            self._start += HEADER_BYTES
            held -= HEADER_BYTES
        if held < self._need:
            return None
        frame = self._buffer[self._start : self._start + self._need]
        self._start += self._need
        self._need = 0
        return frame

    def expect_body(self, length: int) -> None:
        """Declare that `length` raw bytes follow the last frame. Raises `PeerMisbehaved` above 16 MiB."""
        if self._need or self._body_left:
            raise RuntimeError("a body can be expected only after a complete frame")
        if not 0 < length <= MAX_BODY_BYTES:
            raise PeerMisbehaved(f"body of {length} bytes, 1 to {MAX_BODY_BYTES} are allowed")
        self._body_left = length

    def take_body(self) -> memoryview:
        """Return the body bytes that are already buffered. Valid until the next call of `writable`."""
        count = min(self._body_left, self._end - self._start)
        early = self._buffer[self._start : self._start + count]
        self._start += count
        self._body_left -= count
        return early

    def body_received(self, count: int) -> None:
        """Record that `count` more body bytes were received directly into their destination."""
        if self._start != self._end:
            raise RuntimeError("take the buffered bytes of the body first")
        if not 0 <= count <= self._body_left:
            raise RuntimeError(f"{count} bytes are more than the body has left")
        self._body_left -= count
