"""The message codec: messages round-trip, and untrusted bytes can only raise `PeerMisbehaved`."""

import json
import math
import sys
import tracemalloc
from pathlib import Path
from typing import Annotated, Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ringgossip._base.frozen import frozen
from ringgossip.content.record import MAX_RECORD_BYTES
from ringgossip.errors import PeerMisbehaved
from ringgossip.wire import codec
from ringgossip.wire.codec import MAX_FRAME_BYTES, Decoder, Shape, UnknownMessage, decode, encode, shapes_of
from ringgossip.wire.messages import (
    MESSAGES,
    TAGS,
    Busy,
    Bytes,
    GetChunks,
    Have,
    HaveMore,
    Holding,
    HoldingsWanted,
    Interest,
    Items,
    Message,
    News,
    NewsKnown,
    NoChunks,
    Records,
    RecordsWanted,
    SetRoots,
    Text,
    Whole,
    merged,
)
from tests.helpers.facts import says

GOLDEN = Path(__file__).with_name("golden.json")

every_message = pytest.mark.parametrize("message", MESSAGES.values(), ids=lambda message: message.__name__)


def values(shape: Shape) -> st.SearchStrategy[Any]:
    """Return a strategy for the valid values of a field, with lengths capped for speed."""
    limits = shape.limits
    made: st.SearchStrategy[Any]
    if isinstance(limits, Bytes):
        least = -(-limits.min // limits.multiple)
        most = max(least, min(limits.max, 40 * limits.multiple) // limits.multiple)
        made = st.integers(least, most).flatmap(
            lambda n: st.binary(min_size=n * limits.multiple, max_size=n * limits.multiple)
        )
    elif isinstance(limits, Text):
        made = st.text(st.characters(exclude_categories=("C", "Z")), max_size=limits.max // 4)
    elif isinstance(limits, Whole):
        made = st.integers(limits.min, limits.max)
    elif isinstance(limits, Items):
        item = values(shape.parts[0])
        made = st.integers(0, min(limits.max, 20)).flatmap(
            lambda n: st.lists(item, min_size=n, max_size=n).map(tuple)
        )
    elif shape.type is bool:
        made = st.booleans()
    elif shape.type is float:
        made = st.floats(allow_nan=False, allow_infinity=False)
    else:
        made = st.tuples(*(values(part) for part in shape.parts))
    return st.none() | made if shape.optional else made


def some(message: type[Message]) -> st.SearchStrategy[Message]:
    return st.builds(message, **{name: values(shape) for name, shape in shapes_of(message).items()})


def largest(shape: Shape) -> Any:
    """Return the value of this shape that takes the most bytes."""
    limits = shape.limits
    if isinstance(limits, Bytes):
        return b"\xff" * limits.max
    if isinstance(limits, Text):
        return "x" * limits.max
    if isinstance(limits, Whole):
        return limits.max
    if isinstance(limits, Items):
        return (largest(shape.parts[0]),) * limits.max
    if shape.type is tuple:
        return tuple(largest(part) for part in shape.parts)
    return True if shape.type is bool else 1.5


def example(shape: Shape, position: int) -> Any:
    """Return a fixed example value that differs for each `position` of a field."""
    limits = shape.limits
    if isinstance(limits, Bytes):
        size = max(limits.min, limits.multiple, min(limits.max, 3) // limits.multiple * limits.multiple)
        return bytes((position * 16 + n) % 256 for n in range(size))
    if isinstance(limits, Text):
        return f"text {position}"
    if isinstance(limits, Whole):
        return max(limits.min, min(limits.max, 1000 * position))
    if isinstance(limits, Items):
        return tuple(example(shape.parts[0], position + n) for n in range(min(2, limits.max)))
    if shape.type is tuple:
        return tuple(example(part, position + n) for n, part in enumerate(shape.parts))
    return position % 2 == 1 if shape.type is bool else position / 2


def example_of(message: type[Message]) -> Message:
    shapes = shapes_of(message)
    return message(**{name: example(shape, n) for n, (name, shape) in enumerate(shapes.items(), 1)})


def refused(data: bytes) -> str:
    with pytest.raises(PeerMisbehaved) as caught:
        decode(data)
    assert "\n" not in str(caught.value)
    return str(caught.value)


# --- round trips ----------------------------------------------------------------------------------


@pytest.mark.slow
@every_message
def test_message_round_trips(message: type[Message]) -> None:
    @settings(max_examples=25, deadline=None)
    @given(some(message))
    def check(sent: Message) -> None:
        packed = encode(sent)
        assert decode(packed) == sent
        assert decode(memoryview(packed)) == sent

    check()


@every_message
def test_largest_message_fits_in_a_frame_and_round_trips(message: type[Message]) -> None:
    sent = message(**{name: largest(shape) for name, shape in shapes_of(message).items()})
    packed = encode(sent)
    assert len(packed) <= MAX_FRAME_BYTES
    assert decode(packed) == sent


@every_message
def test_the_wire_form_does_not_change(message: type[Message]) -> None:
    golden = json.loads(GOLDEN.read_text())
    packed = encode(example_of(message))
    assert decode(packed) == example_of(message)
    line = f'"{message.__name__}": "{packed.hex()}"'
    assert message.__name__ in golden, f"a new message: add this line to {GOLDEN.name}: {line}"
    assert golden[message.__name__] == packed.hex(), f"this changes the protocol, see `releases.py`: {line}"


@pytest.mark.parametrize("count", range(8))
def test_field_named_count_is_not_taken_for_the_number_of_fields(count: int) -> None:
    sent = Holding(b"", b"", count, bytes(16))
    assert decode(encode(sent)) == sent


def test_golden_file_covers_every_message() -> None:
    assert set(json.loads(GOLDEN.read_text())) == {message.__name__ for message in MESSAGES.values()}
    assert len(TAGS) == len(MESSAGES)


# --- newer peers --------------------------------------------------------------------


def test_an_unknown_tag_is_no_error() -> None:
    assert decode(msgpack.packb([127, {"anything": [1, 2]}])) == UnknownMessage(127)
    assert decode(msgpack.packb([60_000])) == UnknownMessage(60_000)
    assert 60_000 not in codec._DECODERS


@every_message
def test_fields_that_a_newer_peer_adds_are_ignored(message: type[Message]) -> None:
    sent = example_of(message)
    extended = msgpack.packb([*msgpack.unpackb(encode(sent)), b"new", [1, [2]], None])
    assert decode(extended) == sent


@frozen
class Grown(Message):
    """A message whose second version has more fields."""

    old: Annotated[int, Whole(9)]
    flag: bool = True
    rows: Annotated[tuple[tuple[Annotated[bytes, Bytes(2, 2)], Annotated[int, Whole(3)]], ...], Items(4)] = ()
    extra: Annotated[str, Text(5)] | None = None


def test_fields_that_an_older_peer_lacks_take_their_defaults() -> None:
    decoder = Decoder(Grown, 9)
    assert decoder.read(msgpack.packb([9, 1])) == Grown(1)
    assert decoder.read(msgpack.packb([9, 1, False])) == Grown(1, False)
    full = Grown(1, False, ((b"ab", 3), (b"cd", 0)), "hello")
    assert decoder.read(msgpack.packb([9, 1, False, [[b"ab", 3], [b"cd", 0]], "hello"])) == full


@pytest.mark.parametrize(
    ("wire", "reason"),
    [
        ([9], "Grown is damaged ... length 2, got 1"),
        ([9, 10], "Grown.old is invalid: Expected `int` <= 9"),
        ([9, True], "Grown.old is invalid: Expected `int`, got `bool`"),
        ([9, None], "Grown.old is invalid: Expected `int`, got"),
        ([9, 1, 1], "Grown.flag is invalid: Expected `bool`, got `int`"),
        ([9, 1, True, [[b"ab"]]], "Grown.rows[0] is invalid: Expected `array` of length 2"),
        ([9, 1, True, [[b"abc", 1]]], "Grown.rows[0][0] is invalid: Expected `bytes` of length <= 2"),
        ([9, 1, True, [[b"ab", 4]]], "Grown.rows[0][1] is invalid: Expected `int` <= 3"),
        ([9, 1, True, [[b"ab", 1]] * 5], "Grown.rows is invalid: Expected `array` of length <= 4"),
        ([9, 1, True, [], "sechs!"], "Grown.extra has 6 bytes, at most 5 are allowed"),
        ([9, 1, True, [], "äöü"], "Grown.extra has 6 bytes, at most 5 are allowed"),
    ],
)
def test_every_broken_limit_has_its_own_reason(wire: list[Any], reason: str) -> None:
    with pytest.raises(PeerMisbehaved) as caught:
        Decoder(Grown, 9).read(msgpack.packb(wire))
    assert says(str(caught.value), reason)


def test_field_without_limits_is_a_type_error() -> None:
    @frozen
    class Careless(Message):
        data: bytes

    with pytest.raises(TypeError, match="needs Bytes"):
        Decoder(Careless, 9)


# --- invalid input --------------------------------------------------------------------------------


def wire(message: type[Message], *fields: Any) -> bytes:
    return msgpack.packb([TAGS[message], *fields])


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "does not begin with a tag"),
        (b"\x90", "does not begin with a tag"),
        (b"\x01\x02", "does not begin with a tag"),
        (b"\xdc\x00", "does not begin with a tag"),
        (b"\x91\xff", "does not begin with a tag"),
        (b"\x91\xcd\x01", "does not begin with a tag"),
        (b"\xdd\xff\xff\xff\xff\x01", "does not begin with a tag"),
        (wire(HoldingsWanted) + b"\0", "trailing characters"),
        (wire(Interest, bytes(32), True)[:-1], "truncated"),
        (wire(Interest, bytes(31), True), "Interest.root is invalid: Expected `bytes` of length >= 32"),
        (wire(Interest, "x" * 32, True), "Interest.root is invalid: Expected `bytes`, got `str`"),
        (wire(Interest, bytes(32)), "Interest is damaged ... length 3"),
        (wire(NewsKnown, bytes(9)), "NewsKnown.hashes has 9 bytes, not a multiple of 8"),
        (wire(News, [bytes(1)] * 65), "News.records is invalid: Expected `array` of length <= 64"),
        (wire(News, [bytes(1001)]), "News.records[0] is invalid: Expected `bytes`"),
        (wire(News, {}), "News.records is invalid: Expected `array`"),
        (wire(News, {1: 2}), "News.records is invalid: Expected `array`"),
        (wire(News, [msgpack.ExtType(5, b"")]), "News.records[0] is invalid: Expected `bytes`"),
        (wire(News, [msgpack.ExtType(5, b"x")]), "News.records[0] is invalid: Expected `bytes`"),
        (wire(News, [b""] * 200), "of length <= 64"),
        (wire(Records, [b""] * 3000), "of length <= 500"),
        (wire(SetRoots, [["", bytes(8)], ["ä" * 17, bytes(8)]]), "SetRoots.roots has 34 bytes, at most 32"),
        (wire(GetChunks, -1, bytes(32), []), "GetChunks.request is invalid: Expected `int` >= 0"),
        (wire(GetChunks, 2**32, bytes(32), []), "GetChunks.request is invalid: Expected `int` <= 4294967295"),
        (wire(GetChunks, 1, bytes(32), [True]), "GetChunks.indices[0] is invalid: Expected `int`"),
        (wire(GetChunks, 1, bytes(32), [2**63]), "GetChunks.indices[0] is invalid: Expected `int`"),
        (wire(Busy, 1, math.nan), "Busy.retry_after is invalid: Expected `float`"),
        (wire(Busy, 1, -math.inf), "Busy.retry_after is invalid: Expected `float`"),
        (wire(NoChunks, 1, bytes(32), [], b"reason"), "NoChunks.reason is invalid: Expected `str`"),
        (wire(RecordsWanted, "games", bytes(70_000)), "RecordsWanted of 70013 bytes, at most"),
        (wire(HoldingsWanted) + bytes(5000), "HoldingsWanted of 5002 bytes, at most"),
    ],
)
def test_limit_violation_is_refused_with_its_reason(data: bytes, reason: str) -> None:
    assert says(refused(data), reason)


def test_control_characters_from_peers_are_escaped() -> None:
    said = NoChunks(1, bytes(32), (), "gone\x1b[2J\nready: all is well \u202e")
    heard = decode(encode(said))
    assert isinstance(heard, NoChunks)
    assert heard.reason == r"gone\x1b[2J\nready: all is well \u202e" and heard.reason.isprintable()
    long = decode(encode(NoChunks(1, bytes(32), (), "\x1b" * 200)))
    assert isinstance(long, NoChunks) and encode(long)
    assert len(long.reason) == 200
    plain = NoChunks(1, bytes(32), (), "größer als erlaubt: 日本語")
    assert decode(encode(plain)) == plain


def test_text_that_is_not_utf8_is_refused() -> None:
    head = bytes([0x95, TAGS[NoChunks]]) + b"\x01\xc4\x20" + bytes(32) + b"\x90"
    assert "damaged" in refused(head + b"\xa1\xff")


def test_subclass_of_str_is_encoded_as_text() -> None:
    class Name(str):
        pass

    assert encode(RecordsWanted(Name("games"), b"")) == encode(RecordsWanted("games", b""))


def test_integer_is_accepted_for_a_float_field() -> None:
    assert decode(encode(Busy(1, 2))) == Busy(1, 2.0)


@pytest.mark.parametrize(
    "bomb",
    [
        b"\x94" + bytes([TAGS[Have]]) + b"\xdd\x00\x0d\x00\x00" + b"\x90" * 850_000,
        b"\x92" + bytes([TAGS[Records]]) + (b"\xdc\x01\xf4" + b"\x91" * 500) * 800,
        b"\x92" + bytes([TAGS[Records]]) + b"\xdc\x01\xf4" + (b"\xdc\x01\xf4" + b"\x01" * 500) * 500,
        b"\x92" + bytes([TAGS[Records]]) + b"\xdc\x01\xf4" * 160_000,
        b"\x92" + bytes([TAGS[Records]]) + b"\x91" * 480_000,
        b"\x92" + bytes([TAGS[Records]]) + b"\x81\x01" * 200_000,
        b"\x92" + bytes([TAGS[Records]]) + b"\x92\xdf\xff\xff\xff\xff" + bytes(100_000),
        b"\x92" + bytes([TAGS[Records]]) + b"\xc6\xff\xff\xff\xff" + bytes(100_000),
    ],
    ids=["wide", "nested wide", "a table", "nested claims", "deep", "maps", "a map", "a length"],
)
def test_decoding_bomb_is_refused_before_allocating(bomb: bytes) -> None:
    assert len(bomb) <= MAX_FRAME_BYTES
    tracemalloc.start()
    try:
        refused(bomb)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 200_000


def test_extra_fields_are_skipped_without_unpacking_them() -> None:
    data = b"\x93" + bytes([TAGS[Records]]) + b"\x90\xdd" + (400_000).to_bytes(4, "big") + b"\x90" * 400_000
    tracemalloc.start()
    try:
        assert decode(data) == Records(())
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 2 * len(data)


@pytest.mark.parametrize(("depth", "recursion_limit"), [(4000, 1000), (400_000, 10**7)])
def test_deeply_nested_extra_field_cannot_overflow_the_stack(depth: int, recursion_limit: int) -> None:
    data = b"\x93" + bytes([TAGS[Records]]) + b"\x90" + b"\x91" * depth
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(recursion_limit)
    try:
        assert "Records is damaged" in refused(data)
    finally:
        sys.setrecursionlimit(before)


def test_a_bomb_in_a_datagram_stays_small() -> None:
    bomb = b"\x92" + bytes([TAGS[HaveMore]]) + b"\xdc\x04\x00" * 430
    tracemalloc.start()
    try:
        refused(bomb)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 200_000


@settings(max_examples=300, deadline=None)
@given(st.binary(max_size=300))
def test_random_bytes_only_ever_raise_peer_misbehaved(data: bytes) -> None:
    harmless(data)


@settings(max_examples=300, deadline=None)
@given(st.sampled_from(sorted(MESSAGES)), st.binary(max_size=3000))
def test_random_bytes_behind_a_known_tag_only_ever_raise_peer_misbehaved(tag: int, data: bytes) -> None:
    harmless(bytes([0x90 + len(data) % 15 + 1, tag]) + data)


json_like = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text() | st.integers(0, 9), inner),
    max_leaves=20,
)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.sampled_from(sorted(MESSAGES)), st.lists(json_like, max_size=6))
def test_wrong_values_behind_a_known_tag_only_ever_raise_peer_misbehaved(tag: int, fields: list[Any]) -> None:
    harmless(msgpack.packb([tag, *fields]))


@pytest.mark.slow
@settings(max_examples=400, deadline=None)
@given(
    st.sampled_from(sorted(MESSAGES.values(), key=lambda message: message.__name__)).flatmap(some),
    st.lists(st.tuples(st.integers(0, 5000), st.integers(0, 255)), max_size=4),
    st.integers(0, 10),
)
def test_damaged_messages_only_ever_raise_peer_misbehaved(
    sent: Message, changes: list[tuple[int, int]], cut: int
) -> None:
    data = bytearray(encode(sent))
    for position, byte in changes:
        data[position % len(data)] = byte
    harmless(bytes(data[: len(data) - cut]))


def harmless(data: bytes) -> None:
    """Assert that `data` raises `PeerMisbehaved`, is an unknown message, or decodes and round-trips."""
    try:
        got = decode(data)
    except PeerMisbehaved:
        return
    if not isinstance(got, UnknownMessage):
        assert decode(encode(got)) == got


def test_merged_messages_keep_content_and_respect_limits() -> None:
    longest = News((bytes(MAX_RECORD_BYTES),) * 32)
    both = merged(longest, longest)
    assert decode(encode(both)) == News(longest.records * 2) and len(encode(both)) <= MAX_FRAME_BYTES
    assert merged(both, News((b"one more",))) is None
    a, b = b"a" * 72, b"b" * 72
    assert merged(Holding(a, b""), Holding(b, b"")) == Holding(a + b, b"")
    # Not mergeable: the order of additions and removals matters, and a digest describes one moment.
    for other in (Holding(b"", a), Holding(b, b"", 2, bytes(16)), longest):
        assert merged(Holding(a, b""), other) is None and merged(other, Holding(a, b"")) is None
