"""Hedged requests: when a late chunk is requested from other sources, and which requests are cancelled."""

from ringgossip.identity import PeerId
from ringgossip.wire.messages import CancelChunks, GetChunks
from tests.helpers.artifacts import manifest_of, peer
from tests.helpers.puller import Puller, pulling

A, B, C = peer(1), peer(2), peer(3)


def begin(puller: Puller, entry: tuple[PeerId, int, int]) -> None:
    """Deliver the first byte of a chunk."""
    who, request, index = entry
    puller.see(puller.transfer.bodies.body_arrives(who, request, index, 65536, puller.now))


def entry_of(puller: Puller, who: PeerId, index: int) -> tuple[PeerId, int, int]:
    """Return the latest request to `who` for chunk `index`."""
    return next(entry for entry in reversed(puller.asked()) if (entry[0], entry[2]) == (who, index))


def cancelled(puller: Puller) -> list[tuple[object, tuple[int, ...]]]:
    return [
        (send.to, send.message.indices)
        for send in puller.sent(CancelChunks)
        if isinstance(send.message, CancelChunks)
    ]


def test_unstarted_chunk_is_hedged_to_at_most_eight_idle_sources() -> None:
    puller, _ = pulling(manifest_of(1), *(peer(number) for number in range(1, 13)))
    assert len(puller.asked()) == 1
    puller.wake(0.01)
    assert len(puller.asked()) == 1, "not at once"
    puller.wake(1.0)
    assert len(puller.asked()) == len({who for who, _, _ in puller.asked()}) == 8
    puller.check()


def test_hedging_waits_longer_after_many_duplicate_bytes() -> None:
    puller, _ = pulling(manifest_of(1), A, B)
    puller.pull.delay = 3.0
    puller.pull.bytes_received, puller.pull.bytes_twice = 100, 50
    puller.wake(5.0)
    assert len(puller.asked()) == 1
    puller.wake(7.0)
    assert len(puller.asked()) == 2
    puller.check()


def test_first_byte_cancels_the_other_requests() -> None:
    puller, record = pulling(manifest_of(1), A, B, C)
    puller.wake(0.3)
    assert {who for who, _, _ in puller.asked()} == {A, B, C}
    fast = entry_of(puller, B, 0)
    begin(puller, fast)
    assert sorted(cancelled(puller)) == [(A, (0,)), (C, (0,))]
    assert puller.transfer.scheduler.bytes_in_flight() == 65536
    puller.check()
    puller.wake(puller.now + 0.2)
    assert len(puller.asked()) == 3, "it is on its way: nobody is asked again"
    puller.see(puller.transfer.bodies.chunk_stored(B, fast[1], record.root, 0, 65536, puller.now))
    assert puller.finished == [record]


def test_stalled_body_is_hedged_once() -> None:
    puller, _ = pulling(manifest_of(1), A, B, C)
    begin(puller, puller.asked()[0])
    puller.wake(3.0)
    assert len(puller.asked()) == 1, "what a chunk takes is not known: two guesses must have passed"
    puller.wake(6.0)
    assert len(puller.asked()) == 2
    puller.check()


def test_hedge_delay_follows_measured_chunk_time() -> None:
    puller, record = pulling(manifest_of(2), A, B)
    first, slow = puller.asked()
    begin(puller, first)
    puller.now += 20.0  # a slow link: each chunk takes this long
    puller.see(puller.transfer.bodies.chunk_stored(*first[:2], record.root, first[2], 65536, puller.now))
    begin(puller, slow)
    start = puller.now
    puller.wake(start + 39.0)
    assert [entry for entry in puller.asked() if entry[2] == slow[2]] == [slow], "not even after a silence"
    puller.wake(start + 61.0)
    assert len({who for who, _, index in puller.asked() if index == slow[2]}) == 2
    puller.check()


def test_timed_out_source_that_starts_first_is_used_again() -> None:
    puller, _ = pulling(manifest_of(1), A, B)
    slow = puller.asked()[0]
    other = B if slow[0] == A else A
    source = puller.transfer.scheduler.sources[slow[0]]
    # Simulate a timeout: the chunk may be requested elsewhere, but a late reply is still accepted.
    puller.see(puller.transfer.scheduler.silent(source, puller.now))
    puller.see(puller.transfer.wake(puller.now))
    assert puller.asked()[-1][0] == other
    begin(puller, slow)
    assert cancelled(puller)[-1] == (other, (0,))
    assert source.outstanding == 65536
    puller.check()


def test_chunk_after_two_timeouts_is_accepted_and_cancels_duplicates() -> None:
    puller, record = pulling(manifest_of(2), A, B, silence=2.0)
    who, request, index = puller.asked()[0]
    begin(puller, (who, request, index))
    source = puller.transfer.scheduler.sources[who]
    for _ in range(2):
        puller.now += 5.0
        puller.see(puller.transfer.scheduler.silent(source, puller.now))
        puller.see(puller.transfer.wake(puller.now))
    assert request in source.requests, "however late, it must not come in vain"
    puller.see(puller.transfer.bodies.chunk_stored(who, request, record.root, index, 65536, puller.now))
    if record not in puller.finished:
        puller.check()
    sources = puller.transfer.scheduler.sources.values()
    assert all(index not in pending.waiting for each in sources for pending in each.requests.values())


def test_chunk_stored_since_the_last_scan_is_not_hedged() -> None:
    puller, record = pulling(manifest_of(4), A, request_chunks=1)
    late = puller.asked()
    puller.known[record.root] += [B, C]
    puller.now = 3.0
    puller.link(B)
    taken = puller.asked()[len(late) :]
    [(who, _, first)] = taken
    assert who == B
    came = next(entry for entry in late if entry[2] != first)
    begin(puller, came)
    puller.see(puller.transfer.bodies.chunk_stored(A, came[1], record.root, came[2], 65536, puller.now))
    puller.link(C)
    assert came[2] not in [index for who, _, index in puller.asked() if who == C]
    puller.check()


def test_idle_source_is_considered_for_every_download() -> None:
    puller, first = pulling(manifest_of(1, "one"), A)
    other = manifest_of(1, "two")
    second = puller.origin.record(other, "two.db")
    puller.manifests[second.root] = other
    puller.link(B)
    puller.want(second, B)
    begin(puller, puller.asked()[0])  # A sends slowly; B never starts
    for record in (first, second):
        puller.known[record.root].append(C)
    puller.link(C)
    puller.wake(1.0)
    [pending] = [send.message for send in puller.sent(GetChunks) if send.to == C]
    assert isinstance(pending, GetChunks) and pending.root == second.root
    puller.check()
