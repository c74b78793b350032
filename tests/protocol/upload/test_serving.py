"""Serving chunks: upload order, how many are granted ahead, and which requests are refused."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringgossip._base.bit_set import BitSet
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import LINK, NEVER, LimitHit, LinkId, Send, SendChunk, SendPages
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.protocol.settings import UploadSettings
from ringgossip.protocol.upload.serving import Out, Serving
from ringgossip.protocol.upload.upload_queue import BACKGROUND, CRITICAL
from ringgossip.wire.messages import (
    Busy,
    CancelChunks,
    GetChunks,
    GetPages,
    Have,
    HaveMore,
    Interest,
    Message,
    NoChunks,
)
from tests.helpers.artifacts import Origin, manifest_of, peer

A, B, C = peer(1), peer(2), peer(3)
ON = LinkId(1)
ORIGIN = Origin()
CONTENT = manifest_of(100)
RECORD = ORIGIN.record(CONTENT, "m.pth", "models")
GAMES = ORIGIN.record(manifest_of(8, "games"))


def serving(*records: Record, rate: float | None = None, **settings: float) -> Serving:
    inventory = Inventory()
    for record in records:
        inventory.add(record)
    machine = Serving(
        settings=UploadSettings(**settings), inventory=inventory, rng=Random(1), now=0.0, rate=rate
    )  # type: ignore[arg-type]
    for one in (A, B, C):
        machine.link_opened(one, 0.0)
    return machine


def hear(machine: Serving, who: PeerId, message: Message, now: float = 0.0) -> Out:
    return machine.receive(message, who, ON, now)


def granted(out: Out) -> list[tuple[PeerId, int]]:
    return [(effect.peer, effect.index) for effect in out if isinstance(effect, SendChunk)]


def serve(machine: Serving, out: Out, steps: int) -> list[tuple[PeerId, int]]:
    """Complete up to `steps` sends one at a time and return every grant."""
    sends = [effect for effect in out if isinstance(effect, SendChunk)]
    done: list[tuple[PeerId, int]] = granted(out)
    for step in range(steps):
        if not sends:
            break
        first = sends.pop(0)
        now = 0.01 * step
        more = machine.chunk_sent(first.peer, first.request, first.index, first.length, now)
        sends += [effect for effect in more if isinstance(effect, SendChunk)]
        done += granted(more)
    return done


def test_chunks_are_sent_one_at_a_time_initially() -> None:
    machine = serving(RECORD)
    assert granted(hear(machine, A, GetChunks(1, RECORD.root, (5, 6, 7)))) == [(A, 5)]
    assert granted(hear(machine, B, GetChunks(1, RECORD.root, (5, 6, 7)))) == []
    assert granted(machine.chunk_sent(A, 1, 5, 65536, 0.1)) == [(B, 5)]


def test_stalled_receiver_blocks_others_only_until_timeout() -> None:
    machine = serving(RECORD)
    hear(machine, A, GetChunks(1, RECORD.root, (5, 6, 7)))
    hear(machine, B, GetChunks(1, RECORD.root, (5, 6, 7)))
    assert machine.next_wakeup() == 10.0, "nothing is known of the uplink yet"
    assert granted(machine.wake(10.0)) == [(B, 5)]


def test_broken_link_frees_its_upload_slot() -> None:
    machine = serving(RECORD)
    for who in (A, B):
        hear(machine, who, GetChunks(1, RECORD.root, (5, 6, 7)))
    assert granted(machine.link_broken(A, 0.1)) == [(B, 5)]


def test_fast_link_is_granted_twenty_milliseconds_ahead(monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.protocol.upload.serving._MAX_CHUNK_IN_SPAN", 0)  # one chunk a body
    machine = serving(RECORD)
    out = hear(machine, A, GetChunks(1, RECORD.root, tuple(range(64))))
    out += hear(machine, A, GetChunks(2, RECORD.root, tuple(range(64))))
    sends = [effect for effect in out if isinstance(effect, SendChunk)]
    for step in range(1, 100):  # 64 KiB each millisecond: 20 chunks in 20 ms
        chunk = sends.pop(0)
        more = machine.chunk_sent(A, chunk.request, chunk.index, chunk.length, 0.001 * step)
        sends += [effect for effect in more if isinstance(effect, SendChunk)]
    assert 18 <= len(sends) <= 21


def test_uploads_report_receiver_roots_and_rate() -> None:
    machine = serving(RECORD, GAMES, rate=200_000)
    assert machine.uploads(0.0) == []
    out = hear(machine, A, GetChunks(1, RECORD.root, tuple(range(64))))
    for step in range(1, 500):
        now = 0.01 * step
        for effect in out:
            if isinstance(effect, SendChunk):  # the link is much faster than the limit
                machine.chunk_sent(A, 1, effect.index, effect.length, now)
        out = machine.wake(now)
    [(who, roots, rate)] = machine.uploads(5.0)
    assert (who, roots) == (A, [RECORD.root]) and 150_000 < rate < 250_000
    hear(machine, B, GetChunks(1, GAMES.root, (3,)))
    assert machine.uploads(5.0)[1] == (B, [GAMES.root], 0.0)
    assert machine.uploads(60.0)[0][2] < rate / 10, "nothing leaves any more"
    machine.link_broken(A, 61.0)
    assert [upload[0] for upload in machine.uploads(61.0)] == [B]


def test_models_overtake_waiting_games() -> None:
    machine = serving(RECORD, GAMES, ahead_least=1)
    hear(machine, A, GetChunks(1, GAMES.root, (0, 1, 2)))
    hear(machine, B, GetChunks(2, GAMES.root, (3, 4)))
    out = hear(machine, C, GetChunks(3, RECORD.root, (0,)))
    assert [effect.root for effect in out if isinstance(effect, SendChunk)] == [RECORD.root]


def test_no_games_are_granted_beside_a_model() -> None:
    machine = serving(RECORD, GAMES)
    assert granted(hear(machine, A, GetChunks(1, GAMES.root, (0, 1, 2)))) == [(A, 0)]
    assert granted(hear(machine, B, GetChunks(2, RECORD.root, (0, 1)))) == [(B, 0)], "it waits for no games"
    assert granted(machine.chunk_sent(A, 1, 0, 65536, 0.5)) == []
    assert granted(machine.chunk_sent(B, 2, 0, 65536, 0.7)) == [(B, 1)]
    assert granted(machine.chunk_sent(B, 2, 1, 65536, 0.9)) == [(A, 1)]


def test_stalled_model_upload_does_not_block_games() -> None:
    machine = serving(RECORD, GAMES)
    hear(machine, B, GetChunks(2, RECORD.root, (0,)))
    assert granted(hear(machine, A, GetChunks(1, GAMES.root, (0, 1, 2)))) == []
    assert granted(machine.wake(10.0)) == [(A, 0)]


def test_previously_idle_requester_does_not_starve_others() -> None:
    machine = serving(RECORD, rate=655360.0)
    out = hear(machine, A, GetChunks(1, RECORD.root, tuple(range(60))))
    seen, now, asked = granted(out), 0.0, False
    sends = [effect for effect in out if isinstance(effect, SendChunk)]
    while now < 6.0:
        for effect in sends:
            out = machine.chunk_sent(effect.peer, effect.request, effect.index, effect.length, now)
            seen += granted(out)
            sends = [effect for effect in out if isinstance(effect, SendChunk)]
        if len(seen) > 30 and not asked:
            asked = True
            out = hear(machine, B, GetChunks(2, RECORD.root, tuple(range(60))), now)
            seen += granted(out)
            sends += [effect for effect in out if isinstance(effect, SendChunk)]
        due = machine.next_wakeup()
        assert due > now or due == NEVER
        now = min(due, now + 0.5)
        out = machine.wake(now)
        seen += granted(out)
        sends += [effect for effect in out if isinstance(effect, SendChunk)]
    after = [who for who, _ in seen[32:52]]
    assert 7 <= after.count(A) <= 13


def test_distinct_chunks_are_sent_first_to_a_swarm() -> None:
    machine = serving(RECORD)
    out: Out = []
    for number, who in enumerate((A, B, C)):
        hear(machine, who, Interest(RECORD.root, True))
        out += hear(machine, who, GetChunks(number, RECORD.root, tuple(range(30))))
    first = serve(machine, out, 24)
    assert len({index for _, index in first[:24]}) == 24


def test_request_beyond_the_queue_limit_gets_busy() -> None:
    machine = serving(RECORD, queue=70)
    out = hear(machine, A, GetChunks(1, RECORD.root, tuple(range(64))))
    assert hear(machine, A, GetChunks(2, RECORD.root, tuple(range(64)))) == [
        Send(A, Busy(2, 1.0), LINK),
        LimitHit(A, "chunks that it waits for"),
    ]
    assert len(serve(machine, out, 200)) == 64


def test_missing_chunks_are_refused_and_the_rest_served() -> None:
    inventory = Inventory()
    inventory.partial[RECORD.root] = (RECORD, BitSet.of(100, 0b110))
    machine = Serving(settings=UploadSettings(), inventory=inventory, rng=Random(1), now=0.0)
    machine.link_opened(A, 0.0)
    out = hear(machine, A, GetChunks(1, RECORD.root, (1, 3, 2, 100, 2**62)))
    assert serve(machine, out, 9) == [(A, 1), (A, 2)]
    assert Send(A, NoChunks(1, RECORD.root, (3, 100, 2**62), "not here"), LINK) in out
    assert isinstance(hear(machine, A, GetChunks(2, GAMES.root, (0,)))[0], Send)


def test_a_chunk_named_twice_in_one_request_is_sent_once() -> None:
    machine = serving(RECORD)
    out = hear(machine, A, GetChunks(1, RECORD.root, (5, 5, 5)))
    assert serve(machine, out, 9) == [(A, 5)]
    assert machine._requesters[A].granted_bytes == 0


def test_cancelled_chunk_is_not_sent() -> None:
    machine = serving(RECORD)
    out = hear(machine, A, GetChunks(1, RECORD.root, (0, 1, 2, 3)))
    hear(machine, A, CancelChunks(1, (2, 77)))
    assert serve(machine, out, 9) == [(A, 0), (A, 1), (A, 3)]


def test_page_requests_go_to_the_store_and_are_rate_limited() -> None:
    machine = serving(RECORD, page_bytes_per_second=6400.0)
    pages = GetPages(1, RECORD.root, (0, 9, 0), (0, 2**60, 0))
    assert hear(machine, A, pages) == [SendPages(A, 1, RECORD.root, ((0, 0), (9, 2**60)))]
    assert hear(machine, A, pages) == [Send(A, Busy(1, 1.0), LINK)]
    assert isinstance(hear(machine, A, pages, 5.0)[0], SendPages)
    uneven = hear(machine, A, GetPages(2, RECORD.root, (0,), ()))
    assert isinstance(uneven[0], Send) and isinstance(uneven[0].message, NoChunks)


def test_downloading_peer_serves_the_manifest() -> None:
    inventory = Inventory()
    inventory.partial[RECORD.root] = (RECORD, BitSet(100))
    machine = Serving(settings=UploadSettings(), inventory=inventory, rng=Random(1), now=0.0)
    machine.link_opened(A, 0.0)
    nothing_yet = Send(A, Have(RECORD.root, 1, 0, bytes(13)), LINK)
    assert hear(machine, A, Interest(RECORD.root, True)) == [nothing_yet]
    assert isinstance(hear(machine, A, GetPages(1, RECORD.root, (0,), (0,)))[0], SendPages)


def test_progress_goes_only_to_interested_peers() -> None:
    inventory = Inventory()
    inventory.partial[RECORD.root] = (RECORD, BitSet(100))
    machine = Serving(settings=UploadSettings(), inventory=inventory, rng=Random(1), now=0.0)
    for one in (A, B):
        machine.link_opened(one, 0.0)
    hear(machine, A, Interest(RECORD.root, True))
    machine.chunk_held(RECORD.root, 4, 0.0)
    assert machine.wake(0.0) == [Send(A, HaveMore(RECORD.root, (4,)), LINK)]
    machine.chunk_held(RECORD.root, 9, 0.01)
    machine.chunk_held(RECORD.root, 7, 0.015)
    assert machine.next_wakeup() == 0.02, "at once, but no more often than once in 20 ms"
    assert machine.wake(0.02) == [Send(A, HaveMore(RECORD.root, (9, 7)), LINK)]
    assert machine.next_wakeup() == NEVER
    inventory.add(RECORD)
    assert machine.root_completed(RECORD.root, 1.0) == [Send(A, Have(RECORD.root, 2, 0, b""), LINK)]
    hear(machine, A, Interest(RECORD.root, False))
    assert machine.root_completed(RECORD.root, 1.0) == []


def test_lost_version_is_refused_and_announced() -> None:
    machine = serving(RECORD)
    hear(machine, A, Interest(RECORD.root, True))
    hear(machine, A, GetChunks(1, RECORD.root, tuple(range(10))))
    machine._inventory.remove(RECORD)
    out = machine.root_lost(RECORD.root, 1.0)
    assert Send(A, Have(RECORD.root, 0, 0, b""), LINK) in out
    assert Send(A, NoChunks(1, RECORD.root, (), "no longer here"), LINK) in out
    assert granted(machine.chunk_sent(A, 1, 0, 65536, 1.0)) == []


def test_queued_chunk_of_abandoned_download_is_refused() -> None:
    inventory = Inventory()
    inventory.partial[RECORD.root] = (RECORD, BitSet.of(100, 0b1111))
    machine = Serving(settings=UploadSettings(), inventory=inventory, rng=Random(1), now=0.0)
    machine.link_opened(A, 0.0)
    hear(machine, A, GetChunks(1, RECORD.root, (0, 2)))
    del inventory.partial[RECORD.root]
    out = machine.chunk_sent(A, 1, 0, 65536, 1.0)
    assert out == [Send(A, NoChunks(1, RECORD.root, (2,), "no longer here"), LINK)]


def test_unreadable_chunk_refusal_leaks_no_local_details() -> None:
    machine = serving(RECORD)
    hear(machine, A, GetChunks(1, RECORD.root, (0, 1, 2)))
    refusal = Send(A, NoChunks(1, RECORD.root, (1,), "it cannot be read here"), LINK)
    assert refusal in machine.chunk_unreadable(A, 1, RECORD.root, 1, 1.0)


def test_a_bitmap_too_large_for_one_message_comes_in_parts() -> None:
    inventory = Inventory()
    huge = ORIGIN.record(manifest_of(1), size=8_000_000 * 4096, chunk_size=4096)
    inventory.partial[huge.root] = (huge, BitSet.of(8_000_000, 1 << 7_999_999))
    machine = Serving(settings=UploadSettings(), inventory=inventory, rng=Random(1), now=0.0)
    machine.link_opened(A, 0.0)
    out = hear(machine, A, Interest(huge.root, True))
    parts = [effect.message for effect in out if isinstance(effect, Send)]
    assert [(part.offset, len(part.bitmap)) for part in parts if isinstance(part, Have)] == [
        (0, 900_000),
        (7_200_000, 100_000),
    ]


@pytest.mark.slow
@given(st.lists(st.integers(1, 64), min_size=1, max_size=8), st.floats(1e4, 1e7))
def test_the_send_limit_holds_and_everything_is_sent_in_the_end(counts: list[int], rate: float) -> None:
    machine = serving(RECORD, rate=rate)
    out: Out = []
    for number, count in enumerate(counts):
        out += hear(machine, (A, B, C)[number % 3], GetChunks(number, RECORD.root, tuple(range(count))))
    sends, now, sent = [e for e in out if isinstance(e, SendChunk)], 0.0, 0
    for _ in range(2000):
        if not sends:
            due = machine.next_wakeup()
            if due == NEVER:
                break
            assert due > now
            now = due
            out = machine.wake(now)
        else:
            chunk = sends.pop()
            sent += chunk.length
            out = machine.chunk_sent(chunk.peer, chunk.request, chunk.index, chunk.length, now)
        sends += [e for e in out if isinstance(e, SendChunk)]
        assert sent <= rate * now + rate * 0.1 + 65536
    assert sent == sum(counts) * 65536
    assert all(requester.granted_bytes == 0 for requester in machine._requesters.values())


# --- backup copies --------------------------------------------------------------------------------


def serving_trainer_and_backups() -> Serving:
    """C is a lasting node that wants everything."""
    machine = serving(RECORD, GAMES)
    machine._is_wanted_by = lambda who, record: who == C
    machine._is_lasting = lambda who: True
    return machine


@pytest.mark.parametrize("backup", [GAMES, RECORD], ids=["games", "model"])
def test_wanted_games_overtake_backup_copies(backup: Record) -> None:
    machine = serving_trainer_and_backups()
    out = hear(machine, A, GetChunks(1, backup.root, (0, 1, 2), priority=BACKGROUND))
    wanted = hear(machine, C, GetChunks(1, GAMES.root, (7, 5, 3)))
    assert granted(wanted) == [(C, 7)], "it does not wait for the chunk in flight"
    assert [who for who, _ in serve(machine, out + wanted, 9)] == [A, C, C, C, A, A]


def test_stop_sends_its_last_games_to_the_trainer_before_a_backup() -> None:
    machine = serving_trainer_and_backups()
    machine.give_first([GAMES.root], 0.0)
    out = hear(machine, A, GetChunks(1, GAMES.root, (0, 2, 4), priority=CRITICAL))
    out += hear(machine, C, GetChunks(1, GAMES.root, (7, 5, 3)))
    assert [who for who, _ in serve(machine, out, 9)] == [A, C, C, C, A, A]


@pytest.mark.parametrize(("size", "levels"), [(100, 1), (30_000, 2), (60_000, 3)])
def test_tiny_files_of_a_drain_are_equally_urgent(size: int, levels: int) -> None:
    """Only chunks of one level may be in flight together."""
    records = [ORIGIN.record(manifest_of(1, name, size), name) for name in "abcd"]
    machine = serving(*records)
    machine.give_first([record.root for record in records], 0.0)
    for request, record in enumerate(records, 1):
        hear(machine, A, GetChunks(request, record.root, (0,), priority=CRITICAL))
    assert len({wanted.level for wanted in machine._requesters[A].queue}) == levels
