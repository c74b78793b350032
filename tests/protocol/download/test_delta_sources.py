"""A download prefers the source that sends deltas, while that makes progress."""

from collections import Counter
from math import inf

import pytest

from ringgossip.protocol.core import AcceptBody
from tests.helpers.artifacts import Origin, manifest_of, peer
from tests.helpers.puller import Puller

TRAINER, PLAYER = peer(1), peer(2)
CHUNKS, TICK = 600, 0.01
OLD, NEW = manifest_of(CHUNKS), manifest_of(CHUNKS, "new")


def share_of_trainer(*, ratio: float = 0.02, ticks_per_delta: int = 2, silent_from: float = inf) -> float:
    """The trainer sends a whole chunk at each tick. The player's chunks shrink to `ratio`."""
    puller, sent = Puller(), Counter()
    puller.bases[NEW.root], puller.manifests[NEW.root] = OLD, NEW
    puller.link(TRAINER, PLAYER)
    puller.want(Origin().record(NEW), TRAINER, PLAYER)

    def answer(source, length: int) -> None:
        bodies, requests = puller.transfer.bodies, puller.transfer.scheduler.sources[source].requests.values()
        if pending := next((pending for pending in requests if pending.waiting), None):
            index = next(iter(pending.waiting))
            verdict, *_ = puller.see(bodies.body_arrives(source, pending.request, index, length, puller.now))
            assert isinstance(verdict, AcceptBody)
            puller.see(bodies.chunk_stored(source, pending.request, NEW.root, index, length, puller.now))
            sent[source] += 1

    for tick in range(3 * CHUNKS):
        puller.wake(tick * TICK)
        answer(TRAINER, NEW.chunk_size)
        if tick % ticks_per_delta == 0 and puller.now < silent_from:
            answer(PLAYER, int(NEW.chunk_size * ratio))
    assert puller.finished
    return sent[TRAINER] / CHUNKS


def test_source_without_the_base_gets_only_its_first_requests() -> None:
    assert share_of_trainer() < 0.1


@pytest.mark.parametrize("player", [{"ratio": 0.8}, {"ticks_per_delta": 30}, {"silent_from": 1.0}], ids=str)
def test_source_of_large_slow_or_no_more_deltas_holds_nothing_up(player: dict) -> None:
    assert share_of_trainer(**player) > 0.6


def requests_for_a_model(ratio: float, sources: int) -> int:
    """Return how many requests fetch a GiB from sources that each send a chunk in `ratio` of its bytes."""
    old, new = manifest_of(1024, chunk=2**20), manifest_of(1024, "new", chunk=2**20)
    puller, holders, requests = Puller(), [peer(number + 1) for number in range(sources)], set()
    puller.bases[new.root], puller.manifests[new.root] = old, new
    puller.link(*holders)
    puller.want(Origin().record(new, "model.pth", "models"), *holders)
    bodies, length = puller.transfer.bodies, int(ratio * 2**20)
    for tick in range(2048):
        puller.wake(tick * 0.005)
        for holder in holders:
            asked = puller.transfer.scheduler.sources[holder].requests.values()
            if pending := next((pending for pending in asked if pending.waiting), None):
                index = next(iter(pending.waiting))
                requests.add(pending.request)
                puller.see(bodies.body_arrives(holder, pending.request, index, length, puller.now))
                puller.see(bodies.chunk_stored(holder, pending.request, new.root, index, length, puller.now))
    assert puller.finished
    return len(requests)


@pytest.mark.parametrize("sources", [1, 3])
def test_sparse_deltas_take_far_fewer_requests_than_large_ones(sources: int) -> None:
    assert 2 * requests_for_a_model(0.01, sources) < requests_for_a_model(0.2, sources)
