"""The overlay: each peer keeps enough links, and opens them without a connection storm."""

from random import Random

from ringgossip.content.chunks import hash_bytes
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NeedLink
from ringgossip.protocol.links.connections import (
    AT_ONCE_OLD,
    MAX_HOLD,
    QUIET,
    SLOW_DIAL,
    Overlay,
)
from ringgossip.protocol.settings import LinkSettings

BOOT = 1_800_000_000
PEERS = [PeerId(hash_bytes(str(number).encode())[:16]) for number in range(200)]


def neighbours(me: PeerId, alive: list[PeerId], linked: set[PeerId]) -> Overlay:
    return Overlay(
        settings=LinkSettings(),
        me=me,
        rng=Random(me),
        alive=lambda: alive,
        linked=linked.__contains__,
        now=0.0,
        boot=BOOT,
    )


def test_a_small_cluster_is_a_full_mesh_within_seconds() -> None:
    alive = sorted(PEERS[:5])
    asked: set[tuple[PeerId, PeerId]] = set()
    for me in alive:
        machine = neighbours(me, alive, set())
        while machine.next_wakeup() < 30.0:
            now = machine.next_wakeup()
            for effect in machine.wake(now):
                assert isinstance(effect, NeedLink)
                asked.add((min(me, effect.peer), max(me, effect.peer)))
            assert machine.next_wakeup() > now
    assert len(asked) == 10


def test_a_large_cluster_is_one_graph_of_bounded_degree() -> None:
    links: dict[PeerId, set[PeerId]] = {me: set() for me in PEERS}
    for me in PEERS:
        chosen = neighbours(me, PEERS, set()).chosen()
        assert len(chosen) == LinkSettings().degree
        for other in chosen:
            links[me].add(other)
            links[other].add(me)
    assert max(map(len, links.values())) < 5 * LinkSettings().degree
    reached, edge = {PEERS[0]}, [PEERS[0]]
    while edge:
        for other in links[edge.pop()] - reached:
            reached.add(other)
            edge.append(other)
    assert len(reached) == len(PEERS)


def test_existing_link_is_not_requested_again() -> None:
    machine = neighbours(PEERS[0], PEERS[:5], set(PEERS[1:5]))
    assert machine.wake(machine.next_wakeup()) == []


def test_a_new_member_is_linked_soon() -> None:
    machine = neighbours(PEERS[0], PEERS[:2], set())
    machine.wake(machine.next_wakeup())
    later = machine.next_wakeup()
    machine.member_up(PEERS[1], BOOT, later - 3.0)
    assert machine.next_wakeup() <= later - 2.0


def test_links_open_one_at_a_time_and_hung_dial_times_out() -> None:
    linked: set[PeerId] = set()
    me, *others = sorted(PEERS[:11])
    machine = neighbours(me, [me, *others], linked)
    hangs, asked = others[3], 0
    while len(linked) < 9:
        now = machine.next_wakeup()
        assert now < 5.0 + 11 * 0.5 + SLOW_DIAL, "all are asked for in seconds"
        begun = [effect.peer for effect in machine.wake(now)]
        assert len(begun) <= 1
        asked += hangs in begun
        linked.update(peer for peer in begun if peer != hangs)
    assert asked == 1


def test_dialing_waits_until_a_join_burst_ends() -> None:
    machine = neighbours(PEERS[0], PEERS[:21], set())
    for number in range(1, 21):
        machine.member_up(PEERS[number], BOOT, 10.0 + number * 0.05)
    last = 11.0
    assert last + QUIET <= machine.next_wakeup() <= last + 2 * QUIET
    assert machine.wake(last + QUIET - 0.01) == []


def test_rejoining_node_does_not_treat_old_members_as_a_join_burst() -> None:
    me, *others = sorted(PEERS[:41])
    linked: set[PeerId] = set()
    machine = neighbours(me, [me, *others], linked)
    for peer in others:
        machine.member_up(peer, BOOT - 3600, 10.0)
    while len(linked) < 40:
        now = machine.next_wakeup()
        assert now < 13.5, "all are asked for in seconds"
        begun = [effect.peer for effect in machine.wake(now)]
        assert len(begun) <= AT_ONCE_OLD
        linked.update(begun)


def test_continuous_joins_delay_dialing_only_up_to_a_limit() -> None:
    machine = neighbours(PEERS[0], PEERS, set())
    for number in range(1, 200):
        machine.member_up(PEERS[number], BOOT, number * 0.1)
        if machine.wake(number * 0.1):
            break
    assert MAX_HOLD <= number * 0.1 <= MAX_HOLD + 2 * QUIET


def first_link(comers: list[tuple[float, PeerId]]) -> float:
    """Return the time of the first link request while `comers` (time, peer) join."""
    here = [PEERS[0]]
    machine = neighbours(PEERS[0], here, set())
    for at, peer in comers:
        while machine.next_wakeup() < at:
            now = machine.next_wakeup()
            if machine.wake(now):
                return now
        here += [peer] if peer not in here else []
        machine.member_up(peer, BOOT, at)
    return comers[-1][0]


def test_one_restarting_member_is_not_a_join_burst() -> None:
    assert first_link([(1.0 + 0.05 * number, PEERS[1]) for number in range(200)]) < 3.0


def test_repeated_join_bursts_do_not_block_dialing() -> None:
    comers = [(1.0 + 1.001 * burst, peer) for burst in range(60) for peer in PEERS[1:9]]
    assert first_link(comers) <= 1.0 + MAX_HOLD + 2 * QUIET


def test_unreachable_old_members_do_not_block_links_to_new_ones() -> None:
    me, *others = sorted(PEERS[:12])
    old, new = others[:10], others[10]
    machine = neighbours(me, [me, *others], set())
    for peer in old:
        machine.member_up(peer, BOOT - 3600, 10.0)
    machine.member_up(new, BOOT, 10.0)
    asked: list[PeerId] = []
    while new not in asked:
        now = machine.next_wakeup()
        assert now < 16.0
        asked += [effect.peer for effect in machine.wake(now)]
