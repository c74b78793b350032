"""Many membership state machines on a faulty network.

Every view converges to the set of running members, dead members are not resurrected, a member's
state never moves backwards, and changes are detected within fixed time bounds.
"""

from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ringgossip.events import (
    ClonedIdentity,
    DatagramsBlocked,
    NameTakenOver,
    PeerLeft,
    PeerLost,
    PeerRestarted,
    PeerSuspected,
)
from ringgossip.identity import PeerId
from ringgossip.protocol.membership.member_table import DEAD, LEFT, MAX_INCARNATION, STATE_NAMES
from ringgossip.protocol.membership.node_metadata import MemberMetadata, read_meta
from ringgossip.wire.messages import Gossip
from tests.helpers.member_network import MemberNetwork, Node, update_of

Belief = tuple[int, int, int]


def watch(net: MemberNetwork) -> None:
    """Assert after every step that no running node's view of a member moves backwards."""
    seen: dict[tuple[int, int, PeerId], Belief] = {}

    def check(node: Node) -> None:
        for member in node.machine.members():
            belief = (member.boot, member.incarnation, STATE_NAMES.index(member.state))
            at = (node.number, node.attrs, member.peer)
            assert belief >= seen.get(at, belief), f"{node.number} went back on {member.name}: {belief}"
            seen[at] = belief
        live = sum(m.state in ("alive", "suspect") for m in node.machine.members())
        assert live == len(node.machine.alive())

    net.check = check


def world(size: int, seed: int = 1, *, joined: bool = True, watched: bool = True) -> MemberNetwork:
    net = MemberNetwork(seed)
    for _ in range(size):
        net.add()
    if watched:
        watch(net)
    net.start_all()
    if joined:
        net.run_until(net.agreed, 10.0)
        net.run(net.now + 2.0)
    return net


def all_say(net: MemberNetwork, who: Node, state: str) -> Callable[[], bool]:
    def check() -> bool:
        views = [node.machine.member(who.peer) for node in net.running() if node is not who]
        return all(view is not None and view.state == state for view in views)

    return check


@pytest.mark.slow
def test_fifty_simultaneous_joins_converge() -> None:
    took = []
    for seed in range(5):
        net = world(50, seed, joined=False, watched=False)
        took.append(net.run_until(net.agreed, 5.0))
    assert sorted(took)[2] <= 1.5


def test_fifty_simultaneous_joins_send_few_datagrams_then_stop() -> None:
    net = world(50, joined=False, watched=False)
    net.run_until(net.agreed, 5.0)
    assert sum(node.datagrams for node in net.nodes) <= 18 * 50
    net.run(net.now + 4.0)
    assert not any(node.machine._broadcaster.has_news for node in net.nodes)


@pytest.mark.slow
def test_fifty_joins_converge_under_loss() -> None:
    net = MemberNetwork(3)
    net.loss = 0.2
    for _ in range(50):
        net.add()
    net.start_all()
    assert net.run_until(net.agreed, 10.0) <= 5.0


def test_join_succeeds_by_datagram_when_handshakes_hang() -> None:
    net = MemberNetwork(5)
    net.handshakes_end = False
    for _ in range(20):
        net.add()
    net.start_all()
    assert net.run_until(net.agreed, 10.0) <= 5.0


def test_cluster_forms_when_the_seed_starts_last() -> None:
    net = MemberNetwork(4)
    for _ in range(6):
        net.add()
    for node in net.nodes[1:]:
        net.start(node)
    net.run(20.0)
    net.start(net.nodes[0])
    assert net.run_until(net.agreed, 25.0) <= 25.0


@pytest.mark.slow
def test_idle_traffic_is_low() -> None:
    net = world(50, watched=False)
    net.run(net.now + 5.0)
    before = [(node.datagrams, node.bytes) for node in net.nodes]
    net.run(net.now + 10.0)
    for node, (datagrams, sent) in zip(net.nodes, before):
        assert (node.datagrams - datagrams) / 10 <= 3.0
        assert (node.bytes - sent) / 10 <= 400.0


@pytest.mark.slow
def test_a_crash_is_seen_by_all_in_time() -> None:
    took = []
    for seed in range(5):
        net = world(50, seed, watched=False)
        victim = net.nodes[17]
        net.crash(victim)
        took.append(net.run_until(all_say(net, victim, "dead"), 12.0))
        assert not [node for node in net.running() if len(node.told(PeerLost)) != 1]
    assert sorted(took)[2] <= 8.6


def test_leave_is_seen_quickly_and_not_as_death() -> None:
    net = world(30)
    net.leave(net.nodes[3])
    assert net.run_until(all_say(net, net.nodes[3], "left"), 1.0, step=0.005) <= 0.2
    net.run(net.now + 20.0)
    assert all(node.told(PeerLeft) and not node.told(PeerLost) for node in net.running())
    assert net.agreed()


def test_leaving_is_seen_under_loss() -> None:
    net = world(30)
    net.loss = 0.3
    net.leave(net.nodes[3])
    assert net.run_until(all_say(net, net.nodes[3], "left"), 5.0) <= 2.0


@pytest.mark.slow
@pytest.mark.parametrize("pause", [0.0, 30.0])
def test_restart_is_seen_quickly_before_or_after_declared_death(pause: float) -> None:
    net = world(20)
    victim = net.nodes[5]
    net.crash(victim)
    net.run(net.now + pause)
    net.restart(victim)

    def seen() -> bool:
        views = [node.machine.member(victim.peer) for node in net.running()]
        return net.agreed() and all(view is not None and view.boot == victim.boot for view in views)

    assert net.run_until(seen, 5.0) <= 0.3
    assert all(node.told(PeerRestarted) for node in net.running() if node is not victim)
    net.run(net.now + 30.0)
    assert {len(node.told(PeerLost)) for node in net.running() if node is not victim} == {1 if pause else 0}


def test_probe_of_previous_boot_does_not_cause_suspicion_after_restart() -> None:
    for seed in range(12):
        net = world(8, seed)
        net.handshakes_end = False  # over a link, the restarted node would answer in time
        victim = net.nodes[5]
        net.crash(victim)
        net.run(net.now + 0.5 + 0.04 * seed)
        net.restart(victim)
        net.run_until(all_say(net, victim, "alive"), 5.0)
        before = [len(node.told(PeerSuspected)) for node in net.nodes]
        net.run(net.now + 3.0)
        assert [len(node.told(PeerSuspected)) for node in net.nodes] == before, seed


def test_restarted_node_announces_itself_to_all_directly() -> None:
    net = world(50, watched=False)
    victim = net.nodes[5]
    net.leave(victim)
    net.run(net.now + 1.0)
    net.restart(victim)
    # Request, reply and one announcement per member take at most 2 ms each; gossip takes ten times as long.
    assert net.run_until(all_say(net, victim, "alive"), 1.0, step=0.001) <= 0.01
    assert victim.datagrams < 150


@pytest.mark.slow
def test_false_death_at_max_incarnation_is_refuted_quickly() -> None:
    net = world(20)
    victim, liar = net.nodes[5], net.nodes[9]

    def slander(state: int) -> None:
        view = net.nodes[0].machine.member(victim.peer)
        assert view is not None
        meta = read_meta(victim.machine.own_meta)
        lie = Gossip(update_of(meta, MAX_INCARNATION, state, boot=view.boot), (), ())
        for node in net.running():
            if node not in (victim, liar):
                net._perform(node, node.machine.receive(lie, liar.peer, liar.address, net.now))

    for state in (DEAD, LEFT):
        slander(state)
        assert not all_say(net, victim, "alive")()
        assert net.run_until(all_say(net, victim, "alive"), 5.0) <= 2.5
    for _ in range(40):  # while this lasts, other peers try the victim last; there is no lasting effect
        slander(DEAD)
        net.run(net.now + 0.1)
    assert net.run_until(all_say(net, victim, "alive"), 5.0) <= 2.5
    # The victim's store does not have the boot numbers it used to refute. It learns them from peers and picks
    # a higher one.
    net.crash(victim)
    net.run(net.now + 1.0)
    net.restart(victim)
    assert net.run_until(all_say(net, victim, "alive"), 5.0) <= 2.5
    assert victim.stopped is None


@pytest.mark.slow
def test_metadata_change_spreads_quickly() -> None:
    last = []
    for seed in range(5):
        net = world(50, seed, watched=False)
        teller = net.nodes[9]
        facts = replace(net.nodes[9].machine.members()[0].facts, addresses=(teller.address,), training=True)
        net._perform(teller, teller.machine.change_metadata(facts, net.now))

        def known(net: MemberNetwork = net, peer: PeerId = teller.peer) -> int:
            views = [node.machine.member(peer) for node in net.nodes]
            return sum(view is not None and view.facts.training for view in views)

        net.run_until(lambda known=known: known() >= 25, 0.02, step=0.005)  # type: ignore[misc]
        # In about one run in forty, gossip misses a member, which then catches up by digest comparison.
        last.append(net.run_until(lambda known=known: known() == 50, 3.0, step=0.005))  # type: ignore[misc]
    assert sorted(last)[2] <= 0.2


def test_a_partition_of_20_seconds_is_healed_within_10() -> None:
    net = world(10)
    net.wall_between(set(range(5)), set(range(5, 10)))
    net.run(net.now + 20.0)
    assert all(any(m.state == "dead" for m in node.machine.members()) for node in net.nodes)
    net.heal()
    assert net.run_until(net.agreed, 10.0) <= 10.0
    net.run(net.now + 30.0)
    assert net.agreed()


@pytest.mark.slow
def test_a_long_partition_is_healed_too() -> None:
    net = world(8)
    net.wall_between(set(range(3)), set(range(3, 8)))
    net.run(net.now + 1000.0)
    net.heal()
    net.run_until(net.agreed, 60.0)


def test_no_false_deaths_under_heavy_loss() -> None:
    net = world(10)
    net.loss = 0.5
    net.run(net.now + 30.0)
    assert [node.told(PeerLost) for node in net.nodes] == [[]] * 10


def test_blocked_datagrams_cause_no_suspicion_and_are_reported_once() -> None:
    net = world(6)
    net.udp_blocked = {2}
    net.run(net.now + 60.0)
    assert net.agreed()
    assert [node.told(PeerSuspected) for node in net.nodes] == [[]] * 6
    told = [event.name for node in net.nodes for event in node.told(DatagramsBlocked)]  # type: ignore[attr-defined]
    assert told.count("node-2") == 5
    assert len(net.nodes[2].told(DatagramsBlocked)) == 5
    assert all(
        len(set(map(repr, n.told(DatagramsBlocked)))) == len(n.told(DatagramsBlocked)) for n in net.nodes
    )


def test_undialable_member_stays_a_member() -> None:
    net = MemberNetwork(6)
    net.unreachable = {4}
    for _ in range(6):
        net.add()
    net.start_all()
    net.run_until(net.agreed, 5.0)
    net.run(net.now + 30.0)
    assert net.agreed()


@pytest.mark.slow
@pytest.mark.parametrize("loss", [0.0, 0.02])
def test_members_behind_nat_that_only_others_reach_are_not_suspected(loss: float) -> None:
    net = MemberNetwork(7)
    net.loss = loss
    net.unreachable = set(range(4, 14))
    net.udp_blocked = {12, 13}
    for _ in range(14):
        net.add(seeds=(0, 1))
    net.start_all()
    for closed in net.nodes[4:]:
        for public in net.nodes[:4]:
            net.link(closed, public)
    net.run_until(net.agreed, 5.0)
    net.run(net.now + 180.0)
    assert [node.told(PeerSuspected) for node in net.nodes] == [[]] * 14
    assert net.agreed()
    net.crash(net.nodes[13])
    net.run_until(all_say(net, net.nodes[13], "dead"), 40.0)
    assert {event.name for node in net.nodes for event in node.told(PeerLost)} == {"node-13"}  # type: ignore[attr-defined]


def test_stalled_member_with_long_timeout_is_not_lost() -> None:
    net = MemberNetwork(8)
    net.add()
    net.add(facts=MemberMetadata((), patience=15.0))
    for _ in range(6):
        net.add()
    net.start_all()
    net.run_until(net.agreed, 5.0)
    net.run(net.now + 2.0)
    net.wall_between({1}, {0, 2, 3, 4, 5, 6, 7})
    net.run(net.now + 15.0)
    net.heal()
    net.run_until(net.agreed, 20.0)
    assert not [node for node in net.nodes if node.number != 1 and node.told(PeerLost)]


def test_a_name_enrolled_again_replaces_the_old_node_everywhere() -> None:
    net = world(6)
    new = net.add("node-3", generation=2)
    net.start(new)
    net.run(net.now + 3.0)
    assert net.nodes[3].stopped is not None and "generation 2" in net.nodes[3].stopped
    assert net.agreed()
    assert all(node.machine.peer_named("node-3") == new.peer for node in net.running())
    assert all(node.told(NameTakenOver) for node in net.running() if node is not new)


def test_older_clone_stops_and_reports_the_other_address() -> None:
    net = world(6)
    clone = net.add(clone_of=net.nodes[3], boot=2000)
    net.start(clone)
    net.run(net.now + 5.0)
    assert net.nodes[3].stopped is not None and clone.address.host in net.nodes[3].stopped
    assert len(net.nodes[3].told(ClonedIdentity)) == 1
    assert clone.stopped is None
    net.run_until(net.agreed, 10.0)


def test_clone_of_an_established_node_stops_each_time_it_starts() -> None:
    net = world(6)
    net.run(net.now + 61.0)
    for boot in (2000, 2010):
        clone = net.add(clone_of=net.nodes[3], boot=boot)
        net.start(clone)
        net.run(net.now + 10.0)
        assert net.nodes[3].stopped is None
        assert clone.stopped is not None and net.nodes[3].address.host in clone.stopped
    net.run_until(net.agreed, 10.0)


def test_a_clock_that_went_back_and_a_lost_store_do_not_keep_a_node_out() -> None:
    net = world(6)
    net.restart(net.nodes[3], boot=5)
    net.run(net.now + 5.0)
    assert net.nodes[3].stopped is None
    net.run_until(net.agreed, 10.0)


def test_the_same_seed_gives_the_same_history() -> None:
    def history() -> list[object]:
        net = world(size=8, seed=5, watched=False)
        net.loss, net.packets = 0.2, []
        net.crash(net.nodes[3])
        net.run(net.now + 15.0)
        return [*net.packets, *[node.events for node in net.nodes]]

    assert history() == history()


fault = st.tuples(
    st.sampled_from(["crash", "restart", "wall", "heal", "loss", "block", "facts"]), st.integers(0, 6)
)


@pytest.mark.slow
@settings(max_examples=25)
@given(st.integers(0, 2**32), st.integers(1, 10).flatmap(lambda n: st.lists(fault, min_size=n, max_size=n)))
def test_views_converge_once_faults_stop(seed: int, faults: list[tuple[str, int]]) -> None:
    net = MemberNetwork(seed)
    for _ in range(7):
        net.add(seeds=(0, 1))
    watch(net)
    net.duplication = 0.1
    net.delay = (0.0005, 0.3)
    net.start_all()
    for what, whom in faults:
        net.run(net.now + 4.0 * net.rng.random())
        node = net.nodes[whom]
        if what == "crash" and node.up:
            net.crash(node)
        elif what == "restart":
            net.restart(node)
        elif what == "wall":
            net.wall_between(set(range(whom)), set(range(whom, 7)))
        elif what == "heal":
            net.heal()
        elif what == "loss":
            net.loss = whom / 10
        elif what == "block":
            net.udp_blocked ^= {whom}
        elif what == "facts" and node.up:
            facts = MemberMetadata((node.address,), disk_used=net.rng.random())
            net._perform(node, node.machine.change_metadata(facts, net.now))
    net.heal()
    net.loss, net.udp_blocked, net.delay = 0.0, set(), (0.0005, 0.002)
    net.run_until(lambda: net.agreed() and _same_metadata(net), 60.0, step=0.1)
    net.run(net.now + 20.0)
    assert net.agreed() and _same_metadata(net)


def _same_metadata(net: MemberNetwork) -> bool:
    return len({node.machine.state_digest for node in net.running()}) <= 1
