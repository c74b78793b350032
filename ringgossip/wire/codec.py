"""Encode, decode and frame messages, and check received messages against their limits."""

import re
import sys
import types
from collections.abc import Callable
from dataclasses import MISSING, dataclass, fields
from operator import attrgetter
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

import msgpack
import msgspec
from msgspec.structs import astuple

from ringgossip.errors import PeerMisbehaved
from ringgossip.wire.messages import MESSAGES, TAGS, Bytes, Items, Message, Text, Whole

# --- messages ---------------------------------------------------------------------------------
# A message is the msgpack array `[tag, field, ...]`. Its limits are declared in the annotations in
# `messages`, from which a msgspec decoder is made at first use. Decoding has these steps:
#
# 1. Read only the tag. An unknown tag yields `UnknownMessage`, which is not an error.
# 2. Reject input that is longer than the message's maximum size, before unpacking anything.
# 3. Unpack with msgspec, which checks each type, range and array length as it goes, so a megabyte of input
#    cannot expand to a hundred megabytes of objects. Extra fields come from a newer peer and are skipped.
# 4. Check what msgspec cannot express: lengths that must be multiples, and the length of text in bytes.
#    Escape non-printable characters in text.
#
# Any failure raises `PeerMisbehaved` with the reason, and no other exception. Bytes fields with nested
# encodings (records, node metadata) are copied, never unpacked here.

# Headroom for unknown fields that newer peers append.
SPARE_BYTES = 4096


@dataclass(frozen=True, slots=True)
class UnknownMessage:
    """A message with a tag that this version does not know; the caller counts it."""

    tag: int


def encode(message: Message) -> bytes:
    """Return the wire form of `message`."""
    tag, values = _ENCODERS[type(message)]
    return _pack(tag + values(message))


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
    parts: tuple[Shape, ...] = ()
    optional: bool = False

    @property
    def max_bytes(self) -> int:
        """The maximum encoded size in bytes, assuming the longest headers."""
        if isinstance(self.limits, Items):
            return 5 + self.limits.max * self.parts[0].max_bytes
        if isinstance(self.limits, Bytes | Text):
            return 5 + self.limits.max
        return 9 + sum(part.max_bytes for part in self.parts)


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


def _msgspec_type(shape: Shape) -> Any:
    """Return the type that makes msgspec enforce `shape`, as far as it can."""
    limits = shape.limits
    parts = tuple(map(_msgspec_type, shape.parts))
    kind: Any = shape.type
    if isinstance(limits, Whole):
        kind = Annotated[int, msgspec.Meta(ge=limits.min, le=limits.max)]
    elif isinstance(limits, Bytes):
        kind = Annotated[bytes, msgspec.Meta(min_length=limits.min, max_length=limits.max)]
    elif isinstance(limits, Items):
        kind = Annotated[types.GenericAlias(tuple, (*parts, ...)), msgspec.Meta(max_length=limits.max)]
    elif kind is tuple:
        kind = types.GenericAlias(tuple, parts)
    elif kind is float:  # The range excludes infinity and NaN.
        kind = Annotated[float, msgspec.Meta(ge=-sys.float_info.max, le=sys.float_info.max)]
    return kind | None if shape.optional else kind


def _own_check(shape: Shape, name: str) -> Callable[[Any], None] | None:
    """Return a check of the limits of the field `name` that msgspec cannot express; None if it has none."""
    limits = shape.limits
    if isinstance(limits, Bytes) and limits.multiple > 1:

        def check(value: Any) -> None:
            if len(value) % limits.multiple:
                raise PeerMisbehaved(f"{name} has {len(value)} bytes, not a multiple of {limits.multiple}")

    elif isinstance(limits, Text):

        def check(value: Any) -> None:
            if (size := len(value.encode())) > limits.max:
                raise PeerMisbehaved(f"{name} has {size} bytes, at most {limits.max} are allowed")

    elif inner := [(at, own) for at, part in enumerate(shape.parts) if (own := _own_check(part, name))]:

        def check(value: Any) -> None:
            for at, own in inner:
                for item in value if limits else (value[at],):
                    if item:
                        own(item)

    else:
        return None
    return check


# --- one decoder and one encoder per message ------------------------------------------


class Decoder:
    """Decodes one message type, and checks the limits in its annotations."""

    def __init__(self, message: type[Message], tag: int) -> None:
        shapes = shapes_of(message)
        self.name = message.__name__
        self.message = message
        self.max_bytes = 8 + sum(shape.max_bytes for shape in shapes.values()) + SPARE_BYTES
        self._names = [f"{self.name}.{name}" for name in shapes]
        self._header = 0x90 + min(15, 1 + len(shapes))  # the first byte, unless there are extra fields
        self._checks = [
            (at, check, shape.limits.max if isinstance(shape.limits, Text) else 0)
            for at, shape in enumerate(shapes.values())
            if (check := _own_check(shape, self._names[at]))
        ]
        declared = [
            (each.name, _msgspec_type(shape), msgspec.NODEFAULT if each.default is MISSING else each.default)
            for each, shape in zip(fields(message), shapes.values())
        ]
        struct = msgspec.defstruct(self.name, declared, array_like=True, tag=tag, tag_field="_tag", gc=False)
        self._unpack = msgspec.msgpack.Decoder(struct).decode

    def read(self, data: bytes | memoryview) -> Message:
        """Return the message, or raise `PeerMisbehaved`."""
        try:
            if len(data) > SPARE_BYTES:
                self._check_long(data)
            values = astuple(self._unpack(data))
        except (ValueError, RecursionError, msgspec.DecodeError, msgpack.UnpackException) as error:
            raise PeerMisbehaved(self._reason(error)) from None
        for at, check, max_text in self._checks:
            if value := values[at]:
                check(value)
                # Text ends up in terminals and logs, where a control character could do harm or forge a line.
                if max_text and not value.isprintable():
                    values = (*values[:at], ascii(value)[1:-1][:max_text], *values[at + 1 :])
        return self.message(*values)

    def _check_long(self, data: bytes | memoryview) -> None:
        if len(data) > self.max_bytes:
            raise PeerMisbehaved(f"{self.name} of {len(data)} bytes, at most {self.max_bytes} are allowed")
        if data[0] > self._header:
            # msgspec skips extra fields recursively, which could overflow the C stack of a program that has
            # raised the recursion limit. msgpack's `skip` refuses deep nesting without recursing.
            unpacker = msgpack.Unpacker(max_buffer_size=len(data))
            unpacker.feed(data)
            unpacker.skip()

    def _reason(self, error: Exception) -> str:
        """Describe a decoding error in one line, with the field's name instead of its position."""
        reason = " ".join(str(error).split()) or type(error).__name__
        if found := re.fullmatch(r"(.*) - at `\$\[([1-9]\d*)\](.*)`", reason):
            return f"{self._names[int(found[2]) - 1]}{found[3]} is invalid: {found[1]:.100}"
        return f"{self.name} is damaged: {reason:.100}"


class _Decoders(dict[int, "Decoder | None"]):
    """Tag -> decoder, made at first use. Unknown tags are not cached: a peer could send many."""

    def __missing__(self, tag: int) -> Decoder | None:
        message = MESSAGES.get(tag)
        if message is None:
            return None
        decoder = self[tag] = Decoder(message, tag)
        return decoder


_Values = Callable[[Message], tuple[Any, ...]]


def _values_of(message: type[Message]) -> _Values:
    """Return a function that returns the fields of such a message, in order."""
    names = [field.name for field in fields(message)]
    if len(names) == 1:  # `attrgetter` returns a tuple only for several names.
        return lambda one: (getattr(one, names[0]),)
    return attrgetter(*names) if names else lambda one: ()


def _plain(value: object) -> object:
    """Convert a subclass that came from user code, such as `numpy.str_`, which msgspec does not encode."""
    kinds: tuple[Any, ...] = (str, bytes, int, float)
    for kind in kinds:
        if isinstance(value, kind):
            return kind(value)
    raise NotImplementedError(f"no wire encoding for {type(value).__name__}")


_DECODERS = _Decoders()
_ENCODERS = {message: ((tag,), _values_of(message)) for message, tag in TAGS.items()}
_pack = msgspec.msgpack.Encoder(enc_hook=_plain).encode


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

    __slots__ = ("_buffer", "_end", "_need", "_start", "body_left", "limit")

    def __init__(self, limit: int = MAX_FRAME_BYTES) -> None:
        """Create a reader. `limit` is the maximum frame size, and may be changed between frames."""
        self.limit = limit
        self._buffer = memoryview(bytearray(_BUFFER_BYTES))
        self._start = 0  # `_buffer[_start:_end]` is received but not yet consumed
        self._end = 0
        self._need = 0  # length of the current frame; 0 while its header is incomplete
        # The number of bytes of the current body that have not been taken or received yet.
        self.body_left = 0

    @property
    def between_frames(self) -> bool:
        """Whether the stream may end cleanly here, with no partial frame or body."""
        return self._start == self._end and not self._need and not self.body_left

    def writable(self) -> memoryview:
        """Return the non-empty buffer to receive into next. Invalidates frames returned earlier.

        Must not be called during a body, whose bytes go directly to their destination.
        """
        if self.body_left:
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
        if self.body_left:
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
        if self._need or self.body_left:
            raise RuntimeError("a body can be expected only after a complete frame")
        if not 0 < length <= MAX_BODY_BYTES:
            raise PeerMisbehaved(f"body of {length} bytes, 1 to {MAX_BODY_BYTES} are allowed")
        self.body_left = length

    def take_body(self) -> memoryview:
        """Return the body bytes that are already buffered. Valid until the next call of `writable`."""
        count = min(self.body_left, self._end - self._start)
        early = self._buffer[self._start : self._start + count]
        self._start += count
        self.body_left -= count
        return early

    def body_received(self, count: int) -> None:
        """Record that `count` more body bytes were received directly into their destination."""
        if self._start != self._end:
            raise RuntimeError("take the buffered bytes of the body first")
        if not 0 <= count <= self.body_left:
            raise RuntimeError(f"{count} bytes are more than the body has left")
        self.body_left -= count
