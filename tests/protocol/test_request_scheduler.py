"""Request scheduling: sparing the seed when other downloaders have a chunk, and finding late chunks."""

import pytest
from artifacts import Origin, manifest_of, peer

from ringgossip._base.bit_set import full_set
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.download.pull import ALL, Phase, Pull
from ringgossip.protocol.download.request_scheduler import LateChunks, find_late_chunks, leave_to_pullers
from ringgossip.protocol.download.sources import Ask, Source

COUNT = 20
SEED, BOB, CAROL = peer(1), peer(2), peer(3)
BOBS, CAROLS = 0b1111, 0b110000


@pytest.fixture
def swarm() -> tuple[Pull, dict[PeerId, Source]]:
    pull = Pull(Origin().record(manifest_of(COUNT)), 1, started_at=0.0, phase=Phase.PREPARING)
    pull.begin(0, 0, 0.0)
    sources = {one: Source(one, outstanding=65536, chunks=1, last_progress=0.0) for one in (SEED, BOB, CAROL)}
    for source in sources.values():
        source.meter.rate = 1e6
    for one, chunks in ((SEED, ALL), (BOB, BOBS), (CAROL, CAROLS)):
        pull.set_holder(one, chunks)
    return pull, sources


def left(swarm: tuple[Pull, dict[PeerId, Source]], now: float = 0.5) -> int:
    pull, sources = swarm
    return leave_to_pullers(pull.needed, pull, sources[SEED], sources, now)


def test_a_seed_is_asked_only_for_what_no_puller_has(swarm) -> None:
    assert left(swarm) == full_set(COUNT) ^ BOBS ^ CAROLS


def test_much_faster_seed_is_asked_for_everything(swarm) -> None:
    swarm[1][SEED].meter.rate = 1.6e6
    assert left(swarm) == full_set(COUNT)


def test_seed_with_unknown_rate_is_probed(swarm) -> None:
    pull, sources = swarm
    pull.set_holder(BOB, full_set(COUNT))
    sources[BOB].meter.rate, sources[SEED].meter.rate, sources[SEED].outstanding = 1e4, 0.0, 0
    assert left(swarm) == full_set(COUNT), "else one slow puller that has it all would keep us from it"
    sources[SEED].outstanding = 65536
    assert left(swarm) == 0


def test_idle_or_busy_downloaders_do_not_replace_the_seed(swarm) -> None:
    swarm[1][CAROL].outstanding = 0
    assert left(swarm) == full_set(COUNT) ^ BOBS
    swarm[1][BOB].busy_until = 5.0
    assert left(swarm) == full_set(COUNT)


def test_recently_silent_downloaders_do_not_replace_the_seed(swarm) -> None:
    swarm[1][BOB].last_progress = 1.5
    assert left(swarm, now=2.0) == full_set(COUNT) ^ BOBS
    assert left(swarm, now=3.0) == full_set(COUNT)


# --- hedged requests ---------------------------------------------------------------

PAUSE, PATIENCE, ASKED_OF = 1.0, 5.0, 3


def a_pull(*asked: tuple[float, dict[int, float]]) -> tuple[Pull, list[Source]]:
    """Return a pull and a source per (request time, {chunk: time its body began, or NEVER})."""
    pull = Pull(Origin().record(manifest_of(8)), 1, started_at=0.0, phase=Phase.PREPARING)
    pull.begin(0, 0, 0.0)
    sources = []
    for number, (when, begun) in enumerate(asked):
        source = Source(peer(number))
        source.asked(Ask(number, pull.root, {index: pull.length(index) for index in begun}, when), when)
        source.asks[number].begun = {index: at for index, at in begun.items() if at < NEVER}
        pull.take(list(begun))
        sources.append(source)
    return pull, sources


def late(pull: Pull, sources: list[Source], now: float) -> LateChunks:
    return find_late_chunks(pull, sources, now, PAUSE, PATIENCE, ASKED_OF)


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
