"""Every decoder either accepts its input or raises its declared error."""

import contextlib
from collections.abc import Iterator

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.helpers.decoders import Decoder, decoders

NAMES = (
    "message", "frames", "node metadata", "record", "certificate", "grant", "authority", "key order", "token",
    "token's body", "gossip keys", "rights", "server name", "address", "artifact", "changes of a page",
    "tree's gzip", "tree's index", "tree's page",
    "folder", "sidecars", "control line", "compressed chunk", "read rights", "renewal list",
    "token extension", "bucket key", "bucket record", "bucket patch", "bucket patch's pages", "floats",
)  # fmt: skip


@pytest.fixture(scope="module")
def table(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Decoder]:
    found = decoders(tmp_path_factory.mktemp("decoders"))
    assert found.keys() <= set(NAMES), "a decoder that is not tested"
    return found


def damaged(sample: bytes, changes: list[tuple[int, bytes]], cut: int) -> bytes:
    data = bytearray(sample)
    for position, piece in changes:
        position %= len(data) + 1
        data[position : position + len(piece)] = piece
    return bytes(data[: max(0, len(data) - cut)])


def mistyped(value: object) -> Iterator[object]:
    """Yield copies of `value` with one part, or the whole, replaced by each type of msgpack."""
    yield from (None, True, -1, 0.5, "text", b"bytes", [], {}, {"key": 1})
    if isinstance(value, list):
        for position, part in enumerate(value):
            yield from ([*value[:position], other, *value[position + 1 :]] for other in mistyped(part))


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_decoder_accepts_samples_and_raises_only_its_error(table: dict[str, Decoder], name: str) -> None:
    decoder = table[name]

    @settings(max_examples=150)
    @given(
        st.sampled_from(decoder.samples),
        st.lists(st.tuples(st.integers(0, 10_000), st.binary(min_size=1, max_size=6)), max_size=4),
        st.integers(0, 9),
        st.none() | st.binary(max_size=300),
    )
    def read(sample: bytes, changes: list[tuple[int, bytes]], cut: int, instead: bytes | None) -> None:
        with contextlib.suppress(decoder.refuses_with):
            decoder.read(damaged(sample, changes, cut) if instead is None else instead)

    for sample in decoder.samples:
        decoder.read(sample)
        try:
            fields = msgpack.unpackb(sample)
        except ValueError:
            fields = None  # Another format.
        for wrong in mistyped(fields):
            with contextlib.suppress(decoder.refuses_with):
                decoder.read(msgpack.packb(wrong))
    read()
