"""The upload queue: the next requester and chunk, and the number of chunks in flight."""

from collections import Counter
from collections.abc import Iterable
from random import Random

import pytest

from ringgossip.identity import PeerId
from ringgossip.protocol.links.rate_limits import TokenBucket
from ringgossip.protocol.upload.concurrency import ConcurrencyLimit
from ringgossip.protocol.upload.upload_queue import QueuedChunk, Requester, UploadQueue
from tests.helpers.artifacts import peer

ROOT = b"r" * 32
CHUNK = 65536
MIB = 2**20
A, B, C = peer(1), peer(2), peer(3)


def requester(who: PeerId, *, indices: Iterable[int] = (), rank: int = 1, length: int = CHUNK) -> Requester:
    free = TokenBucket(None, 0.0)
    return Requester(who, free, free, queue=[QueuedChunk(1, ROOT, index, length, rank) for index in indices])


def a_queue(seed: int = 1, weights: dict[PeerId, float] | None = None) -> UploadQueue:
    return UploadQueue(5.0, lambda who: (weights or {}).get(who, 1.0), Random(seed))


def serve(queue: UploadQueue, requesters: list[Requester], count: int) -> list[tuple[PeerId, int]]:
    """Serve `count` chunks instantly, one at a time; return (peer, index) for each."""
    done = []
    for _ in range(count):
        found = queue.take([each for each in requesters if each.queue], 0.0)
        assert found is not None
        one, wanted = found
        queue.granted(one, [wanted], 64, 0.0)
        queue.settled(one.peer, wanted.request, wanted.index)
        done.append((one.peer, wanted.index))
    return done


# --- upload order ---------------------------------------------------------------------------------


def test_least_sent_chunk_breaks_ties_between_requesters() -> None:
    a, b, c = (requester(who, indices=[0, 1, 2]) for who in (A, B, C))
    chunks = [index for _, index in serve(a_queue(), [a, b, c], 9)]
    assert [sorted(chunks[start : start + 3]) for start in (0, 3, 6)] == [[0, 1, 2]] * 3


def test_ties_are_broken_randomly() -> None:
    runs = [
        serve(a_queue(seed), [requester(who, indices=[0]) for who in (A, B, C)], 1) for seed in range(300)
    ]
    first = Counter(run[0][0] for run in runs)
    assert all(70 <= first[who] <= 130 for who in (A, B, C))


def test_rare_chunk_advantage_is_at_most_one_chunk() -> None:
    queue = a_queue()
    a, b = requester(A, indices=range(32)), requester(B, indices=[0] * 32)
    for _ in range(40):
        serve(queue, [a, b], 1)
        assert abs(a.virtual_time - b.virtual_time) <= CHUNK


def test_weights_hold_although_rare_chunks_go_first() -> None:
    a, b = requester(A, indices=[0] * 60), requester(B, indices=range(60))
    given = Counter(who for who, _ in serve(a_queue(weights={A: 2.0}), [a, b], 60))
    assert 39 <= given[A] <= 41


def test_only_chunks_of_the_same_content_are_compared() -> None:
    a = requester(A, indices=[3, 3])
    # another, larger artifact: this index does not exist in the first
    a.queue.append(QueuedChunk(2, b"s" * 32, 900, CHUNK, 1))
    assert serve(a_queue(), [a], 2) == [(A, 3), (A, 3)]


# --- priority -------------------------------------------------------------------------------------


def test_checkpoint_upload_is_exclusive_and_never_waits() -> None:
    queue = a_queue()
    games, model = requester(A, indices=[0, 1]), requester(B, indices=[0], rank=0)
    one, wanted = queue.take([games], 0.0) or pytest.fail("nobody is served")
    queue.granted(one, [wanted], None, 0.0)
    one, wanted = queue.take([games, model], 0.1) or pytest.fail("it waits for games")
    assert one is model
    queue.granted(one, [wanted], None, 0.1)
    queue.settled(A, 1, 0)
    assert queue.take([games], 0.2) is None
    assert queue.again_at > 0.2
    queue.settled(B, 1, 0)
    assert queue.take([games], 0.3) is not None


@pytest.mark.parametrize(("of_models", "of_games"), [(MIB, CHUNK), (2**18, MIB), (MIB, MIB)])
@pytest.mark.parametrize("readers", [1, 40])
def test_starved_requesters_get_at_most_a_ninth_after_five_seconds(
    readers: int, of_models: int, of_games: int
) -> None:
    queue, now, sent = a_queue(), 0.0, Counter[int]()
    model = requester(A, indices=[0], rank=0, length=of_models)
    games = [requester(peer(10 + number), indices=[0], length=of_games) for number in range(readers)]
    began = 0.0
    while now < 300.0:
        one, wanted = queue.take([model, *games], now) or pytest.fail("the uplink is idle")
        one.queue.append(wanted)  # the requester never runs out of requests
        queue.granted(one, [wanted], None, now)
        began = began or (now if wanted.rank else 0.0)
        now += wanted.length / 1e6
        sent[wanted.rank] += wanted.length
        queue.settled(one.peer, 1, 0)
        queue.sent(A, wanted.length, now)
    assert began >= 5.0
    assert 1 / 18 <= sent[1] / sent.total() <= 1 / 9 + 0.001


def test_backup_copy_gets_a_ninth_beside_its_holder_s_own_downloads() -> None:
    queue, now, sent = a_queue(), 0.0, Counter[bool]()
    holder = requester(A, indices=[0])
    holder.queue.append(QueuedChunk(2, ROOT, 0, CHUNK, 1, is_backup=True))
    while now < 100.0:
        _, wanted = queue.take([holder], now) or pytest.fail("the uplink is idle")
        holder.queue.insert(wanted.is_backup, wanted)
        queue.granted(holder, [wanted], None, now)
        queue.settled(A, wanted.request, 0)
        sent[wanted.is_backup] += 1
        now += 0.1
    assert 1 / 18 <= sent[True] / sent.total() <= 1 / 9


# --- concurrency limit ----------------------------------------------------------------------------


class Uplink:
    """A model uplink that keeps every slot busy, limited by `rate` in total and `max_each` per chunk."""

    def __init__(self, limit: ConcurrencyLimit, rate: float, max_each: float) -> None:
        self.limit, self.rate, self.max_each = limit, rate, max_each
        self.now = 0.0
        self.count = 0
        self.queue: list[tuple[PeerId, int, int]] = []

    def turn(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:
            while self.limit.allows(1, self.now):
                key = (A, 1, self.count)
                self.count += 1
                self.limit.granted(key, MIB, 1, self.now)
                self.queue.append(key)
            self.now += MIB / min(self.rate, self.max_each * len(self.queue))
            self.limit.settled(self.queue.pop(0))
            self.limit.sent(MIB, self.now)


def test_slow_uplink_sends_one_chunk_at_a_time() -> None:
    uplink = Uplink(ConcurrencyLimit(), rate=2.0 * MIB, max_each=2.0 * MIB)
    uplink.turn(200.0)
    alone = 0
    for _ in range(200):
        uplink.turn(1.0)
        alone += len(uplink.queue) == 0
    assert alone >= 180, "it tries seldom when trying brings nothing"


def test_concurrency_grows_while_throughput_grows() -> None:
    limit = ConcurrencyLimit()
    Uplink(limit, rate=16.0 * MIB, max_each=1.0 * MIB).turn(60.0)
    assert limit.rate > 15.0 * MIB


def test_fifty_milliseconds_of_data_stay_in_flight() -> None:
    uplink = Uplink(ConcurrencyLimit(), rate=200.0 * MIB, max_each=200.0 * MIB)
    uplink.turn(0.9)
    assert 190 * MIB < uplink.limit.rate < 210 * MIB
    assert 9 <= len(uplink.queue) <= 10


def test_very_slow_receiver_does_not_block_others() -> None:
    limit = ConcurrencyLimit()
    uplink = Uplink(limit, rate=10.0 * MIB, max_each=10.0 * MIB)
    uplink.turn(0.95)
    now = uplink.now
    limit.granted((B, 1, 0), MIB, 1, now)
    assert not limit.allows(1, now + 0.1)
    assert now + 0.1 < limit.again_at < now + 0.2
    assert limit.allows(1, limit.again_at)


def test_a_chunk_in_slow_start_on_a_long_link_does_not_keep_the_uplink_idle() -> None:
    def granted_at_once(limit: ConcurrencyLimit, now: float, rtt: float) -> int:
        count = 0
        while limit.allows(1, now, rtt=rtt):
            limit.granted((B, 1, count), MIB, 1, now)
            count += 1
        return count

    assert granted_at_once(ConcurrencyLimit(), 0.0, rtt=0.0) == 1
    assert granted_at_once(ConcurrencyLimit(), 0.0, rtt=0.1) == 4
    thin = Uplink(ConcurrencyLimit(), rate=2.0 * MIB, max_each=2.0 * MIB)
    thin.turn(0.9)
    assert granted_at_once(thin.limit, thin.now, rtt=0.1) == 1
