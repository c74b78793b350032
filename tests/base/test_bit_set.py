"""Bit sets behave like Python's own sets."""

from hypothesis import given
from hypothesis import strategies as st

from ringgossip._base.bit_set import BitSet, bits_of, set_of, without

COUNT = 2500
CHUNKS = st.sets(st.integers(0, COUNT - 1), max_size=60) | st.builds(
    lambda start, end: set(range(start, end)), st.integers(0, COUNT), st.integers(0, COUNT)
)


@given(CHUNKS)
def test_bitset_round_trip(chunks: set[int]) -> None:
    as_int = sum(1 << index for index in chunks)
    assert set_of(sorted(chunks)) == as_int
    assert list(bits_of(as_int)) == sorted(chunks)


@given(st.lists(st.integers(0, 300), max_size=40))
def test_bitset_accepts_unordered_and_duplicate_chunks(chunks: list[int]) -> None:
    assert set(bits_of(set_of(chunks))) == set(chunks)


@given(CHUNKS, CHUNKS)
def test_without_is_the_difference(chunks: set[int], others: set[int]) -> None:
    assert without(set_of(sorted(chunks)), set_of(sorted(others))) == set_of(sorted(chunks - others))


@given(CHUNKS, CHUNKS, st.lists(st.integers(0, COUNT - 1), max_size=30))
def test_chunk_set_matches_builtin_set(start: set[int], more: set[int], added: list[int]) -> None:
    chunks = BitSet.of(COUNT, set_of(sorted(start)))
    chunks.add_all(set_of(sorted(more)))
    for index in added:
        chunks.add(index)
    expected = start | more | set(added)
    assert chunks.count == len(expected)
    assert chunks.as_int() == set_of(sorted(expected))
    assert int.from_bytes(chunks.packed(), "little") == chunks.as_int()
    assert [index for index in range(COUNT + 9) if index in chunks] == sorted(expected)
    assert list(chunks.missing()) == sorted(set(range(COUNT)) - expected)
    assert BitSet(COUNT, chunks.packed()).as_int() == chunks.as_int()
