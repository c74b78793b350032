"""Request scheduling: finding the late chunks to hedge."""

from ringgossip.protocol.core import NEVER
from ringgossip.protocol.download.pull import ALL, Phase, Pull
from ringgossip.protocol.download.request_scheduler import LateChunks, find_late_chunks
from ringgossip.protocol.download.sources import ChunkRequest, ChunkSource
from tests.helpers.artifacts import Origin, manifest_of, peer

COUNT = 20
SEED, BOB, CAROL = peer(1), peer(2), peer(3)
PAUSE, OVERDUE_FACTOR, ASKED_OF = 1.0, 5.0, 3


def a_pull(*asked: tuple[float, dict[int, float]]) -> tuple[Pull, list[ChunkSource]]:
    """Return a pull and a source per (request time, {chunk: time its body began, or NEVER})."""
    pull = Pull(Origin().record(manifest_of(8)), 1, started_at=0.0, phase=Phase.PREPARING)
    pull.begin(0, 0, 0.0)
    sources = []
    for number, (when, begun) in enumerate(asked):
        source = ChunkSource(peer(number))
        source.asked(
            ChunkRequest(number, pull.root, {index: pull.length(index) for index in begun}, when), when
        )
        source.requests[number].begun = {index: at for index, at in begun.items() if at < NEVER}
        pull.take(list(begun))
        sources.append(source)
    return pull, sources


def late(pull: Pull, sources: list[ChunkSource], now: float) -> LateChunks:
    return find_late_chunks(pull, sources, now, PAUSE, OVERDUE_FACTOR, ASKED_OF)


def test_queued_chunk_is_late_sooner_than_started_chunk() -> None:
    pull, sources = a_pull((0.0, {0: NEVER, 1: 0.5}), (0.8, {2: NEVER}))
    found = late(pull, sources, 0.9)
    assert (list(found.overdue), found.slow, found.due) == ([], {}, 1.0)
    found = late(pull, sources, 2.0)
    assert (list(found.overdue), found.slow) == ([0, 2], {})
    found = late(pull, sources, 5.5)
    assert (list(found.overdue), found.slow) == ([0, 2], {1: 0.5})


def test_started_or_fully_hedged_chunk_is_not_overdue() -> None:
    pull, sources = a_pull((0.0, {0: NEVER, 1: NEVER}), (0.0, {0: 0.1}), (0.0, {1: NEVER}), (0.0, {1: NEVER}))
    found = late(pull, sources, 9.0)
    assert list(found.overdue) == []  # chunk 0 has started, and chunk 1 was requested from three sources
    assert found.slow == {}  # chunk 0 is already hedged to two sources


def test_idle_source_gets_only_late_chunks_it_holds_and_not_yet_taken() -> None:
    pull, sources = a_pull((0.0, {0: NEVER, 1: NEVER, 2: NEVER}))
    found = late(pull, sources, 2.0)
    assert found.of(0b101, found.overdue) == [0, 2]
    assert found.of(ALL, found.overdue) == [0, 1, 2]
    assert found.take([0, 1]) == [0, 1]
    assert found.of(ALL, found.overdue) == [2]
