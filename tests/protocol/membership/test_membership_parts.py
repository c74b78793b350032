"""Membership components: deadlines, the broadcast queue, the member table and paged member lists."""

import itertools
from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringgossip.identity import Address
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.membership.failure_detector import LocalHealth
from ringgossip.protocol.membership.gossip import Broadcaster, BroadcastQueue
from ringgossip.protocol.membership.member_table import ALIVE, DEAD, SUSPECT, MemberTable, entry_of
from ringgossip.protocol.membership.node_metadata import MAX_META_BYTES
from ringgossip.protocol.membership.push_pull import DATAGRAM_ROOM, compare, pack_metas, pages
from ringgossip.protocol.timers import Deadlines
from ringgossip.wire.codec import encode
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT
from ringgossip.wire.seal import MAX_PLAINTEXT_BYTES
from tests.helpers.member_network import metadata_of


def table_of(size: int) -> MemberTable:
    member_table = MemberTable(metadata_of("me"), 5000)
    for number in range(size):
        member_table.put(entry_of(metadata_of(f"peer-{number}"), 0, ALIVE), 0.0)
    return member_table


def test_a_deadline_that_was_moved_or_cancelled_is_not_due_at_its_old_time() -> None:
    deadlines = Deadlines()
    deadlines.set(("a", 1), 1.0)
    deadlines.set(("b", 1), 2.0)
    deadlines.set(("a", 1), 3.0)
    deadlines.set(("c", 1), 1.5)
    deadlines.cancel(("c", 1))
    assert deadlines.next() == 2.0
    assert [deadlines.pop_due(2.5), deadlines.pop_due(2.5), deadlines.pop_due(3.0)] == [
        ("b", 1),
        None,
        ("a", 1),
    ]
    assert deadlines.next() == NEVER


def test_moving_a_deadline_often_takes_no_more_memory() -> None:
    deadlines = Deadlines()
    for number in range(10_000):
        deadlines.set(("a", 1), float(number))
    assert len(deadlines.heap) < 200
    assert deadlines.next() == 9999.0


def test_broadcasts_are_limited_and_ordered_by_fewest_sends_then_newest() -> None:
    news: BroadcastQueue[str] = BroadcastQueue()
    for name in ("old", "new"):
        news.put(name.encode(), 10, name)
    assert news.take(10, 3) == ["new"]
    assert news.take(10, 3) == ["old"]
    news.put(b"last", 10, "last")
    told = Counter(name for _ in range(20) for name in news.take(20, 3))
    assert told == {"old": 2, "new": 2, "last": 3}
    assert len(news) == 0


def test_update_heard_from_others_is_sent_less_often() -> None:
    news: BroadcastQueue[str] = BroadcastQueue()
    news.put(b"a", 10, "a")
    news.put(b"b", 10, "b")
    news.known(b"a", 2, 4)
    news.known(b"c", 2, 4)  # not in the queue
    assert [news.take(10, 4) for _ in range(7)] == [["b"], ["b"], ["b"], ["a"], ["a"], ["b"], []]
    news.put(b"a", 10, "a")
    news.known(b"a", 9, 4)
    assert not news


def test_newer_update_replaces_older() -> None:
    news: BroadcastQueue[str] = BroadcastQueue()
    news.put(b"bob", 10, "suspect")
    news.take(10, 3)
    news.put(b"bob", 10, "alive")
    assert news.take(100, 3) == ["alive"]


@given(st.lists(st.tuples(st.integers(0, 9), st.integers(1, 50)), max_size=30), st.integers(0, 120))
def test_broadcasts_fit_the_size_limit(items: list[tuple[int, int]], room: int) -> None:
    news: BroadcastQueue[int] = BroadcastQueue()
    for key, size in items:
        news.put(bytes([key]), size, size)
    for _ in range(5):
        assert sum(news.take(room, 4)) <= room


def test_each_member_is_probed_once_per_round_including_newcomers() -> None:
    rng, member_table = Random(1), table_of(20)
    for _ in range(3):
        drawn = [member_table.next_target(rng) for _ in range(20)]
        assert sorted(map(bytes, drawn)) == sorted(member_table.others())  # type: ignore[arg-type]
    before = set(member_table.others())
    [member_table.next_target(rng) for _ in range(5)]
    for number in range(30):
        member_table.put(entry_of(metadata_of(f"new-{number}"), 0, ALIVE), 1.0)
    rest = [member_table.next_target(rng) for _ in range(45)]
    assert len(set(rest)) == 45
    new = [index for index, key in enumerate(rest) if key not in before]
    assert min(new) < 10 and max(new) > 35


def test_bulk_fill_equals_adding_members_one_by_one() -> None:
    metas = tuple(metadata_of(name) for name in ("me", "ann", "bob"))
    filled, met = MemberTable(metas[0], 5000), MemberTable(metas[0], 5000)
    filled.fill(metas)
    for meta in metas:
        met.put(entry_of(meta, 0, ALIVE), 0.0)
    assert (filled.by_key, filled.names, filled.digest, filled.live) == (
        met.by_key, met.names, met.digest, met.live,
    )  # fmt: skip
    assert sorted(filled.others()) == sorted(met.others())


@given(st.lists(st.tuples(st.integers(0, 9), st.sampled_from([ALIVE, SUSPECT, DEAD])), max_size=40))
def test_ring_digest_and_count_follow_the_table(changes: list[tuple[int, int]]) -> None:
    rng, member_table = Random(1), MemberTable(metadata_of("me"), 5000)
    for at, (number, state) in enumerate(changes):
        member_table.put(entry_of(metadata_of(f"peer-{number}"), at, state), float(at))
        member_table.next_target(rng)
        live = [key for key, entry in member_table.by_key.items() if entry.state < DEAD]
        assert sorted(member_table.others()) == sorted(set(live) - {member_table.me})
        assert member_table.live == len(live)
        digest = 0
        for key in live:
            digest ^= member_table.by_key[key].meta.fingerprint
        assert member_table.digest == digest
        assert set(member_table.fallen) == set(member_table.by_key) - set(live)


@pytest.mark.parametrize("size", [0, 2, 3, 4, 5, 30])
def test_sample_is_distinct_and_excludes_self(size: int) -> None:
    rng, member_table = Random(2), table_of(size)
    for _ in range(50):
        but = metadata_of("peer-1").key
        found = member_table.sample(rng, 3, but=but)
        assert len(found) == len(set(found)) == min(3, size - (size > 1))
        assert member_table.me not in found and but not in found


def test_pages_cover_every_key_once_and_fit_into_datagrams() -> None:
    member_table = table_of(130)
    parts = pages(member_table, False)
    assert len(parts) == 3
    assert all(len(encode(page)) <= MAX_DATAGRAM_PLAINTEXT for page in parts)
    assert parts[0].low == bytes(8) and parts[-1].high == b"\xff" * 8
    for earlier, later in itertools.pairwise(parts):
        assert int.from_bytes(earlier.high, "big") + 1 == int.from_bytes(later.low, "big")


@given(st.integers(0, 60), st.integers(0, 60), st.integers(0, 60))
def test_page_comparison_finds_all_differences(common: int, ours: int, theirs: int) -> None:
    mine, yours = table_of(common), table_of(common)
    for number in range(ours):
        mine.put(entry_of(metadata_of(f"mine-{number}"), 0, ALIVE), 0.0)
    for number in range(theirs):
        yours.put(entry_of(metadata_of(f"yours-{number}"), 0, ALIVE), 0.0)
    better, strangers = [], []
    for page in pages(yours, False):
        found = compare(page, mine)
        better += [entry.meta.name for entry, _, _ in found.better]
        strangers += found.strangers
    assert sorted(better) == sorted(f"mine-{number}" for number in range(ours))
    assert sorted(strangers) == sorted(metadata_of(f"yours-{number}").key for number in range(theirs))


def test_metadata_and_certificates_are_packed_into_datagrams_with_states() -> None:
    found = [
        (entry_of(metadata_of(f"peer-{n}"), 0, DEAD), metadata_of(f"peer-{n}").packed, b"c" * 270)
        for n in range(9)
    ]
    found.append((entry_of(metadata_of("big"), 0, ALIVE), b"b" * 1100, b"c" * 1000))
    messages = list(pack_metas(found, DATAGRAM_ROOM))
    assert all(len(encode(message)) <= MAX_DATAGRAM_PLAINTEXT for message in messages)
    assert sum(len(message.metas) for message in messages) == 10
    assert sum(len(message.certificates) for message in messages) == 10
    assert all(len(m.states) == 25 * len(m.metas) for m in messages)


def test_oversized_metadata_is_sent_in_its_own_message() -> None:
    big, small = entry_of(metadata_of("big"), 0, ALIVE), entry_of(metadata_of("small"), 0, ALIVE)
    messages = list(pack_metas([(big, b"b" * 1200, b""), (small, b"s" * 100, b"")], DATAGRAM_ROOM))
    assert [message.metas for message in messages] == [(b"b" * 1200,), (b"s" * 100,)]
    assert all(len(encode(message)) <= MAX_PLAINTEXT_BYTES for message in messages)


def test_oversized_metadata_is_still_gossiped() -> None:
    hosts = [f"{number}.{'w' * 20}.{'x' * 60}.{'y' * 60}.{'z' * 60}" for number in range(5)]
    meta = metadata_of("gpu", addresses=tuple(Address(host, 7946) for host in hosts))
    assert MAX_DATAGRAM_PLAINTEXT < len(meta.packed) <= MAX_META_BYTES
    broadcaster = Broadcaster(member_table=table_of(3), me=entry_of(metadata_of("me"), 0, ALIVE), factor=3)
    broadcaster.introduce(meta, b"c" * 250)
    told = broadcaster.gossip()
    assert told is not None and told.metas == (meta.packed,)
    assert len(encode(told)) <= MAX_PLAINTEXT_BYTES


def test_local_health_is_clamped() -> None:
    health = LocalHealth(8)
    health.note(-1)
    assert health.score == 0
    health.note(20)
    assert health.score == 8
    off = LocalHealth(0)
    off.note(3)
    assert off.score == 0
