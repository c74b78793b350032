"""One membership state machine: its replies to each input, and their timing."""

import itertools
from typing import Any

import pytest

from ringgossip.errors import UsageError
from ringgossip.events import (
    ClonedIdentity,
    DatagramsBlocked,
    NameTakenOver,
    PeerJoined,
    PeerLeft,
    PeerLost,
    PeerRecovered,
    PeerRestarted,
    PeerSuspected,
)
from ringgossip.identity import Address
from ringgossip.protocol.core import (
    DATAGRAM,
    LINK,
    NEVER,
    Dial,
    Emit,
    HeartbeatReceived,
    MemberDown,
    MemberUp,
    NeedLink,
    Send,
    Stop,
)
from ringgossip.protocol.membership.gossip import PULSE
from ringgossip.protocol.membership.member_table import (
    ALIVE,
    DEAD,
    LEFT,
    MAX_INCARNATION,
    SUSPECT,
    read_updates,
)
from ringgossip.protocol.membership.node_metadata import MemberMetadata, read_meta
from ringgossip.protocol.membership.push_pull import pages
from ringgossip.protocol.settings import GossipSettings, MembershipSettings, ProtocolSettings
from ringgossip.wire.messages import (
    Ack,
    Gossip,
    IndirectAck,
    MembersPage,
    Message,
    Metadata,
    MetadataWanted,
    Nack,
    Ping,
    PingRequest,
)
from tests.helpers.member_network import Lab, MemberNetwork, certificate, metadata_of, pulse_of, update_of

QUIET = ProtocolSettings(gossip=GossipSettings(fanout=0))


def messages(out: list[Any], kind: type[Message]) -> list[Any]:
    return [item.message for item in out if isinstance(item, Send) and isinstance(item.message, kind)]


def told(out: list[Any]) -> list[Any]:
    return [item.event for item in out if isinstance(item, Emit)]


def first_ping(lab: Lab, until: float = 1.01) -> tuple[float, Send]:
    return next((at, e) for at, e in lab.run(until) if isinstance(e, Send) and isinstance(e.message, Ping))


# --- pings --------------------------------------------------------------------------------


def test_ping_is_acked_to_its_source_with_our_heartbeat() -> None:
    lab = Lab("bob")
    bob = lab.metas["bob"]
    digest = int.from_bytes(lab.machine.state_digest, "big")
    ping = Ping(3, lab.meta.key, pulse_of(bob, digest=digest), b"")
    [answer] = lab.hear(ping, bob, 0.9, source=Address("bob.example", 7946))
    assert (answer.to, answer.lane, answer.message.number) == (Address("bob.example", 7946), DATAGRAM, 3)
    assert PULSE.unpack(answer.message.pulse) == (1000, 0, 1, digest, bytes(8))
    [answer] = lab.hear(ping, bob, 0.9, source=5)
    assert (answer.to, answer.lane) == (bob.peer, LINK)


def test_ping_for_another_member_is_ignored() -> None:
    lab = Lab("bob")
    assert lab.hear(Ping(3, b"somebody", pulse_of(lab.metas["bob"]), b""), lab.metas["bob"], 0.1) == []


def test_catalog_root_is_piggybacked_on_pings_and_acks() -> None:
    lab = Lab("bob")
    bob = lab.metas["bob"]
    lab.catalog_root = b"our root" + bytes(24)
    lab.machine.catalog_changed()
    out = lab.hear(Ping(3, lab.meta.key, pulse_of(bob, root=b"his root"), b""), bob, 0.1)
    assert HeartbeatReceived(bob.peer, b"his root") in out
    assert PULSE.unpack(messages(out, Ack)[0].pulse)[4] == b"our root"


def test_ping_from_unknown_member_is_acked_and_metadata_requested() -> None:
    lab = Lab()
    out = lab.hear(Ping(3, lab.meta.key, pulse_of(metadata_of("dave")), b""), metadata_of("dave"), 0.1)
    assert messages(out, MetadataWanted) == [MetadataWanted(b"", metadata_of("dave").key)]
    assert len(messages(out, Ack)) == 1


def test_a_silent_member_is_probed_by_link_and_through_others_before_it_is_suspected() -> None:
    lab = Lab("bob", "carol", "dave", "erin", settings=QUIET)
    at, ping = first_ping(lab)
    target = next(meta for meta in lab.metas.values() if meta.facts.addresses[0] == ping.to)
    history = lab.run(at + 0.99)
    asked = [(when, e) for when, e in history if isinstance(e, Send) and isinstance(e.message, PingRequest)]
    assert [when - at for when, _ in asked] == pytest.approx([0.5] * 3)
    assert all(e.message.target == target.key and e.to != ping.to for _, e in asked)
    assert NeedLink(target.peer) in [e for _, e in history]
    assert told([e for _, e in history]) == []
    assert told([e for _, e in lab.run(at + 1.01)]) == [PeerSuspected(target.name)]


def test_suspect_is_notified_first() -> None:
    lab = Lab("bob", settings=QUIET)
    first_ping(lab)
    out = [e for _, e in lab.run(2.1)]
    accusations = [m for m in messages(out, Gossip) if read_updates(m.updates)[0][3] == SUSPECT]
    assert accusations
    pings = [m for m in messages(out, Ping) if m.updates]
    assert read_updates(pings[-1].updates)[0][:4] == (lab.metas["bob"].key, 1000, 0, SUSPECT)


@pytest.mark.parametrize("how", ["ack", "indirect ack"])
def test_direct_or_indirect_ack_prevents_suspicion(how: str) -> None:
    lab = Lab("bob", "carol", settings=QUIET)
    at, ping = first_ping(lab)
    target = next(meta for meta in lab.metas.values() if meta.facts.addresses[0] == ping.to)
    other = next(meta for meta in lab.metas.values() if meta is not target)
    lab.run(at + 0.6)
    if how == "ack":
        lab.hear(Ack(ping.message.number, pulse_of(target), b""), target, at + 0.7)
    else:
        lab.hear(IndirectAck(ping.message.number, pulse_of(target)), other, at + 0.7)
    lab.run(at + 1.01)
    assert lab.state(target.name) == "alive"
    assert lab.machine._health.score == 0


def test_indirect_prober_nacks_at_80_percent_of_the_timeout() -> None:
    lab = Lab("bob", "carol")
    bob, carol = lab.metas["bob"], lab.metas["carol"]
    out = lab.hear(PingRequest(77, carol.key), bob, 0.01)
    [ping] = messages(out, Ping)
    nacks = [(at, e) for at, e in lab.run(0.5) if isinstance(e, Send) and isinstance(e.message, Nack)]
    assert nacks == [(pytest.approx(0.41), Send(bob.facts.addresses[0], Nack(77), DATAGRAM))]
    late = lab.hear(Ack(ping.number, pulse_of(carol, 4), b""), carol, 0.6)
    assert [PULSE.unpack(m.pulse)[1] for m in messages(late, IndirectAck)] == [4]


def test_missing_nacks_lower_our_own_health_and_slow_us_down() -> None:
    lab = Lab("bob", "carol", "dave", "erin", settings=QUIET)
    at, _ = first_ping(lab)
    lab.run(at + 1.01)
    assert lab.machine._health.score == 3
    pings = [when for when, e in lab.run(at + 12) if isinstance(e, Send) and isinstance(e.message, Ping)]
    gaps = [later - earlier for earlier, later in itertools.pairwise(pings) if later - earlier > 0.01]
    assert max(gaps) >= 2.0


def test_nacks_preserve_local_health() -> None:
    lab = Lab("bob", "carol", "dave", "erin", settings=QUIET)
    at, ping = first_ping(lab)
    for effect in [e for _, e in lab.run(at + 0.6)]:
        if isinstance(effect, Send) and isinstance(effect.message, PingRequest):
            helper = next(meta for meta in lab.metas.values() if meta.facts.addresses[0] == effect.to)
            lab.hear(Nack(ping.message.number), helper, at + 0.9)
    lab.run(at + 1.01)
    assert lab.machine._health.score == 0


def test_local_stall_causes_no_suspicion() -> None:
    lab = Lab("bob", settings=QUIET)
    at, _ = first_ping(lab)
    assert told(lab.machine.wake(at + 30.0)) == []
    assert lab.state("bob") == "alive"


def test_a_member_at_a_new_address_is_answered_and_probed_there() -> None:
    lab = Lab("bob", settings=QUIET)
    elsewhere = Address("198.51.100.9", 4242)
    lab.hear(Ping(3, lab.meta.key, pulse_of(lab.metas["bob"]), b""), lab.metas["bob"], 0.1, source=elsewhere)
    assert lab.machine.addresses(lab.metas["bob"].peer) == [elsewhere, Address("bob.example", 7946)]
    assert first_ping(lab)[1].to == elsewhere


def test_blocked_datagrams_fall_back_to_link_and_are_reported_once() -> None:
    lab = Lab("bob", settings=QUIET)
    bob = lab.metas["bob"]
    lab.machine.link_opened(bob.peer, bob.facts.addresses[0], 0.0)
    events, at = [], 0.0
    while at < 20.0:
        at = lab.machine.next_wakeup()
        out = lab.machine.wake(at)
        for effect in out:
            if isinstance(effect, Send) and effect.lane is LINK and isinstance(effect.message, Ping):
                events += told(lab.hear(Ack(effect.message.number, pulse_of(bob), b""), bob, at, source=5))
        events += told(out)
    assert events == [DatagramsBlocked("bob")]


def test_link_ack_after_a_pause_is_not_reported_as_blocked_datagrams() -> None:
    lab = Lab("bob", settings=QUIET)
    bob = lab.metas["bob"]
    address = bob.facts.addresses[0]
    lab.machine.link_opened(bob.peer, address, 0.0)
    events, at = [], 0.0
    while at < 20.0:
        at = lab.machine.next_wakeup()
        out = lab.machine.wake(at)
        events += told(out)
        for effect in out:
            # Bob pauses from second 5 to 10, then reads his link's backlog before any datagram.
            if isinstance(effect, Send) and isinstance(effect.message, Ping) and not 5 < at < 10:
                ack = Ack(effect.message.number, pulse_of(bob), b"")
                for source in (5, address) if at < 12 else (address,):
                    events += told(lab.hear(ack, bob, at, source=source))
    assert DatagramsBlocked("bob") not in events


def test_broken_link_triggers_immediate_probe() -> None:
    lab = Lab("bob", "carol", settings=QUIET)
    at, ping = first_ping(lab)
    target = next(meta for meta in lab.metas.values() if meta.facts.addresses[0] == ping.to)
    lab.hear(Ack(ping.message.number, pulse_of(target), b""), target, at + 0.01)
    lab.machine.link_broken(target.peer, at + 0.3)
    when, again = first_ping(lab, at + 0.31)
    assert (again.to, when) == (ping.to, pytest.approx(at + 0.3))


# --- member states --------------------------------------------------------------------------------


def test_member_lifecycle_emits_events() -> None:
    lab = Lab("bob")
    carol = metadata_of("carol")
    assert lab.meet(carol, 1.0) == [
        Emit(PeerJoined("carol", "carol.example:7946")),
        MemberUp(carol.peer, 1000),
    ]
    assert told(lab.gossip(update_of(carol, 0, SUSPECT), now=2.0)) == [PeerSuspected("carol")]
    assert told(lab.gossip(update_of(carol, 1, ALIVE), now=2.1)) == [PeerRecovered("carol")]
    out = lab.gossip(update_of(carol, 1, LEFT), now=3.0)
    assert (told(out), MemberDown(carol.peer, left=True) in out) == ([PeerLeft("carol")], True)
    again = metadata_of("carol", boot=1001, nonce=b"another.")
    out = lab.meet(again, 4.0)
    assert out == [Emit(PeerRestarted("carol", "carol.example:7946")), MemberUp(carol.peer, 1001)]


def test_silent_suspect_is_declared_dead_at_the_timeout() -> None:
    lab = Lab("bob", "carol", "dave", "erin", "fred", settings=QUIET)
    lab.gossip(update_of(lab.metas["carol"], 0, SUSPECT, b"one."), now=0.001)
    for accuser in (b"two.", b"tre.", b"for."):
        lab.gossip(update_of(lab.metas["carol"], 0, SUSPECT, accuser), now=0.002)
    history = lab.run(4.2)
    lost = [(at, e.event) for at, e in history if isinstance(e, Emit) and isinstance(e.event, PeerLost)]
    assert lost[0] == (pytest.approx(4.001), PeerLost("carol"))


def test_members_requested_timeout_delays_its_death() -> None:
    lab = Lab("bob", settings=QUIET)
    lab.meet(metadata_of("carol", patience=15.0), 0.0)
    lab.gossip(update_of(lab.metas["carol"], 0, SUSPECT), now=0.001)
    history = lab.run(15.9)
    assert lab.state("carol") == "suspect"
    warnings = [at for at, e in history if messages([e], Gossip) and e.to == Address("carol.example", 7946)]
    assert warnings[-1] == pytest.approx(15.0, abs=0.01)
    lab.run(16.1)
    assert lab.state("carol") == "dead"


def test_gossiped_boot_number_triggers_metadata_request() -> None:
    lab = Lab("bob", "carol")
    carol = lab.metas["carol"]
    out = lab.gossip(update_of(carol, 0, DEAD, boot=2**63), now=1.0)
    assert lab.state("carol") == "alive"
    assert messages(out, MetadataWanted) == [MetadataWanted(carol.key, b"")]
    assert lab.gossip(update_of(carol, 0, DEAD, boot=999), now=1.1) == []
    assert lab.state("carol") == "alive"


def test_boot_number_in_member_list_is_not_trusted() -> None:
    lab = Lab("bob", "carol")
    carol = lab.metas["carol"]
    for boot in (2**63, 999):
        entry = update_of(carol, 5, LEFT, bytes(4), boot=boot)
        lab.hear(Metadata((), (), entry), lab.metas["bob"], 1.0, source=5)
        lab.hear(MembersPage(carol.key, carol.key, entry), lab.metas["bob"], 1.0, source=5)
    assert lab.state("carol") == "alive"


def test_metadata_of_an_older_boot_is_ignored() -> None:
    lab = Lab("bob")
    lab.meet(metadata_of("carol", boot=2000, nonce=b"new life"), 1.0)
    assert lab.meet(metadata_of("carol", boot=1999, version=9), 2.0) == []
    member = lab.machine.member(lab.metas["carol"].peer)
    assert member is not None and member.boot == 2000


def test_suspicion_is_refuted_to_the_sender_immediately() -> None:
    lab = Lab("bob")
    out = lab.gossip(update_of(lab.meta, 0, SUSPECT), now=1.0)
    [answer] = messages(out, Gossip)
    assert read_updates(answer.updates)[0][:4] == (lab.meta.key, 1000, 1, ALIVE)
    assert lab.machine._health.score == 1
    [again] = messages(lab.gossip(update_of(lab.meta, 0, DEAD), now=1.1), Gossip)
    assert again == answer
    assert lab.machine._health.score == 1


def test_incarnation_overflow_increments_boot_number() -> None:
    lab = Lab("bob")
    lab.gossip(update_of(lab.meta, MAX_INCARNATION, DEAD), now=1.0)
    assert (lab.meta.boot, lab.meta.version) == (1001, 2)
    member = lab.machine.member(lab.machine.me)
    assert member is not None and (member.state, member.incarnation) == ("alive", 0)
    other = Lab("bob")
    other.meet(metadata_of("alice2"), 0.5)
    bumped = metadata_of("carol", boot=1001, version=2)
    other.meet(metadata_of("carol"), 1.0)
    assert told(other.meet(bumped, 2.0)) == []


def test_ack_notifies_a_member_that_it_is_considered_dead() -> None:
    lab = Lab("bob", "carol")
    carol = lab.metas["carol"]
    lab.gossip(update_of(carol, 0, SUSPECT), now=0.0)
    lab.gossip(update_of(carol, 0, DEAD), now=1.0)
    [ack] = messages(lab.hear(Ping(3, lab.meta.key, pulse_of(carol), b""), carol, 2.0), Ack)
    assert read_updates(ack.updates)[0][:4] == (carol.key, 1000, 0, DEAD)
    out = lab.hear(Ping(4, lab.meta.key, pulse_of(carol, 1), b""), carol, 2.1)
    assert told(out) == [PeerRecovered("carol")]


def test_gossiped_death_of_live_member_only_causes_suspicion() -> None:
    """The sender may have been across a partition, so the member is notified and can refute."""
    lab = Lab("bob", "carol")
    carol = lab.metas["carol"]
    out = lab.gossip(update_of(carol, 0, DEAD), now=1.0)
    assert told(out) == [PeerSuspected("carol")]
    [warning] = messages(out, Gossip)
    assert read_updates(warning.updates)[0][:4] == (carol.key, 1000, 0, SUSPECT)
    assert told(lab.gossip(update_of(carol, 0, DEAD), now=1.01)) == [], "said twice it is no truer"
    assert told(lab.gossip(update_of(carol, 1, ALIVE), now=1.1)) == [PeerRecovered("carol")]
    assert told(lab.gossip(update_of(carol, 1, SUSPECT), update_of(carol, 1, DEAD), now=2.0)) == [
        PeerSuspected("carol")
    ]
    lab.run(2.9)
    assert told(lab.gossip(update_of(carol, 1, DEAD), now=3.0)) == [PeerLost("carol")]


def test_deaths_queued_during_local_stall_are_ignored() -> None:
    lab = Lab("bob", "carol", "dave")
    carol, dave = lab.metas["carol"], lab.metas["dave"]
    lab.gossip(update_of(carol, 0, SUSPECT), update_of(dave, 0, SUSPECT), now=0.5)
    lab.run(3.5)
    # The suspicion timeouts passed long ago, and the driver may read the socket before calling `wake`.
    assert told(lab.gossip(update_of(carol, 0, DEAD), now=40.0)) == []
    lab.machine.wake(40.0)
    assert told(lab.gossip(update_of(carol, 0, DEAD), now=40.1)) == [], "said while we were away"
    assert lab.state("carol") == lab.state("dave") == "suspect"
    assert told(lab.gossip(update_of(carol, 1, ALIVE), now=40.4)) == [PeerRecovered("carol")]
    assert told(lab.gossip(update_of(dave, 0, DEAD), now=41.6)) == [PeerLost("dave")]


def test_suspect_gets_a_grace_interval_after_local_stall() -> None:
    lab = Lab("bob", settings=QUIET)
    lab.gossip(update_of(lab.metas["bob"], 0, SUSPECT), now=0.001)
    died = next(at for at, e in lab.run(60.0) if told([e]) == [PeerLost("bob")])
    lab = Lab("bob", settings=QUIET)
    lab.gossip(update_of(lab.metas["bob"], 0, SUSPECT), now=0.001)
    lab.run(died - 0.02)
    back = died + 30.0
    assert told(lab.machine.wake(back)) == []
    [again] = [at for at, e in lab.run(back + 60.0) if told([e]) == [PeerLost("bob")]]
    assert back + 1.0 <= again < back + 3.0


def test_dead_members_are_pinged_at_a_bounded_rate_with_their_state() -> None:
    lab = Lab("bob", settings=QUIET)
    bob = lab.metas["bob"]
    lab.gossip(update_of(bob, 0, SUSPECT), now=0.001)
    lab.gossip(update_of(bob, 0, DEAD), now=1.001)
    visits = [(at, e) for at, e in lab.run(60.0) if isinstance(e, Send) and isinstance(e.message, Ping)]
    assert 22 <= len(visits) <= 40
    assert all(read_updates(visit.message.updates)[0][3] == DEAD for _, visit in visits)


@pytest.mark.slow
def test_tombstones_stay_for_a_day() -> None:
    lab = Lab("bob", "carol", settings=QUIET)
    lab.gossip(update_of(lab.metas["carol"], 0, LEFT), update_of(lab.metas["bob"], 0, LEFT), now=10.0)
    lab.run(86_400.0)
    assert lab.state("carol") == "left"
    lab.run(86_411.0)
    assert lab.state("carol") == "unknown"


# --- names and clones ---------------------------------------------------------------------------


def test_of_two_certificates_with_one_name_the_higher_generation_wins_at_once() -> None:
    lab = Lab("bob")
    old, new = metadata_of("carol"), metadata_of("carol", generation=2)
    lab.meet(old, 1.0)
    out = lab.meet(new, 2.0, generation=2)
    assert NameTakenOver("carol", 2) in told(out)
    assert MemberDown(old.peer, left=True) in out
    assert lab.machine.peer_named("carol") == new.peer
    lab.gossip(update_of(old, 5, ALIVE), now=3.0)
    member = lab.machine.member(old.peer)
    assert member is not None and member.state == "left"
    late = Lab("bob")
    late.meet(new, 1.0, generation=2)
    late.meet(old, 2.0)
    for machine in (lab.machine, late.machine):
        assert [member.peer for member in machine.members() if member.name == "carol"] == [new.peer]
    assert late.machine.peer_named("carol") == new.peer
    assert late.machine.state_digest == lab.machine.state_digest


def test_superseded_node_stops() -> None:
    lab = Lab("bob")
    out = lab.meet(metadata_of("alice", generation=2), 1.0, generation=2)
    [stop] = [item for item in out if isinstance(item, Stop)]
    assert "generation 2" in stop.reason
    assert lab.machine.next_wakeup() == NEVER


def test_a_clone_that_answers_at_its_address_stops_the_older() -> None:
    lab = Lab("bob")
    clone = metadata_of("alice", boot=1005, nonce=b"clone...")
    where = clone.facts.addresses[0]
    out = lab.hear(Gossip(b"", (clone.packed,), ()), lab.metas["bob"], 1.0)
    [challenge] = messages(out, Ping)
    out = lab.hear(Ack(challenge.number, pulse_of(clone), b""), clone, 1.1, source=where)
    assert told(out) == [ClonedIdentity(str(where))]
    [stop] = [item for item in out if isinstance(item, Stop)]
    assert str(where) in stop.reason and "\n" not in stop.reason
    assert lab.machine.next_wakeup() == NEVER


def test_a_clone_met_on_a_link_stops_the_older_at_once_and_not_the_newer() -> None:
    lab = Lab("bob")
    newer = metadata_of("alice", boot=1005, nonce=b"clone...")
    older = metadata_of("alice", boot=995, nonce=b"clone...")
    assert lab.machine.meta_heard(older.packed, lab.machine.me, 1.0) == []
    out = lab.machine.meta_heard(newer.packed, lab.machine.me, 2.0)
    assert any(isinstance(item, Stop) for item in out)


def test_earlier_boot_is_superseded_once_and_a_second_conflict_is_a_clone() -> None:
    lab = Lab("bob", settings=QUIET)
    former = metadata_of("alice", boot=5000, nonce=b"former..")
    lab.hear(Gossip(b"", (former.packed,), ()), lab.metas["bob"], 1.0)
    lab.run(2.1)
    assert lab.meta.boot == 5001
    clone = metadata_of("alice", boot=5002, nonce=b"former..")
    out = lab.hear(Gossip(b"", (clone.packed,), ()), lab.metas["bob"], 3.0)
    assert any(isinstance(item, Stop) for item in out)


def test_established_node_gives_way_to_a_clone_that_insists() -> None:
    lab = Lab("bob")
    for boot, stops in ((1005, False), (1007, True)):
        clone = metadata_of("alice", boot=boot, nonce=b"clone...")
        out = lab.machine.meta_heard(clone.packed, lab.machine.me, 100.0)
        assert any(isinstance(item, Stop) for item in out) == stops


def test_forged_clone_is_ignored() -> None:
    lab = Lab("bob")
    clone = metadata_of("alice", boot=1005, nonce=b"clone...")
    forged = bytes(64) + clone.packed[64:]
    assert lab.hear(Gossip(b"", (forged,), ()), lab.metas["bob"], 1.0) == []
    assert lab.machine.meta_heard(forged, lab.machine.me, 1.0) == []


# --- joining, lists, leaving -----------------------------------------------------------------------


def test_seeds_are_dialled_and_tried_again_within_a_second() -> None:
    from random import Random

    from ringgossip.protocol.membership.membership import Membership
    from tests.helpers.member_network import CLUSTER, FreeSigner

    own, seed = Address("alice.example", 7946), Address("seed.example", 7946)
    machine = Membership(
        cluster=CLUSTER,
        signer=FreeSigner(certificate("alice")),
        facts=MemberMetadata((own,)),
        seeds=(seed,),
        boot=1000,
        nonce=b"alice...",
        settings=MembershipSettings(),
        gossip=GossipSettings(),
        rng=Random(1),
        certificates=lambda peer: None,
    )
    dial, dial_back = machine.start(0.0)
    assert dial == Dial(seed, None)
    assert isinstance(dial_back, Send) and dial_back.to == seed and dial_back.lane is DATAGRAM
    assert isinstance(dial_back.message, MembersPage)
    gaps, now = [], 0.1
    for _ in range(12):
        machine.dial_failed(seed, None, now)
        failed = now
        while True:
            now = machine.next_wakeup()
            if Dial(seed, None) in machine.wake(now):
                break
        gaps.append(now - failed)
    assert gaps[0] < 1.0
    assert max(gaps) <= 15.0 * 1.3
    assert gaps[-1] > 9.0


def test_a_seed_that_is_known_or_is_ourselves_is_dialled_no_more() -> None:
    net = MemberNetwork()
    alice, bob = net.add(), net.add()
    net.start(bob)
    ours = Address("also.alice.example", 1)
    bob.machine.set_seeds("config", (), 0.0)
    dialled = bob.machine.set_seeds("config", (ours, alice.address), 0.0)
    assert dialled[:2] == [Dial(ours, None), Dial(alice.address, None)]
    assert bob.machine.seed_answered(ours, bob.machine.me)
    bob.certificates[alice.peer] = alice.certificate
    bob.machine.meta_heard(alice.machine.own_meta, alice.peer, 1.0)
    assert bob.machine._seeds_due(10.0) == []
    assert bob.machine._seeds.next_wakeup() == NEVER


def test_joiner_sends_its_list_and_receives_missing_members() -> None:
    seed, joiner = Lab("bob", "carol"), metadata_of("dave")
    carol = seed.metas["carol"]
    seed.gossip(update_of(carol, 2, SUSPECT), now=-0.5)
    seed.gossip(update_of(carol, 2, DEAD), now=0.5)
    seed.meet(joiner, 1.0)
    page = MembersPage(bytes(8), b"\xff" * 8, b"")
    [metas] = messages(seed.hear(page, joiner, 1.1, source=5), Metadata)
    assert len(metas.metas) == len(metas.states) // 25 == 4
    late = Lab()
    late.certificates.update({meta.peer: certificate(meta.name) for meta in seed.metas.values()})
    late.hear(metas, seed.metas["bob"], 2.0, source=5)
    states = {member.name: member.state for member in late.machine.members()}
    assert states == {"alice": "alive", "bob": "alive", "carol": "dead", "dave": "alive"}


def test_death_in_stale_list_causes_suspicion_and_notifies_the_member() -> None:
    lab = Lab("bob", "carol")
    carol = lab.metas["carol"]
    entry = update_of(carol, 0, DEAD, (1).to_bytes(4, "big"))
    out = lab.hear(MembersPage(carol.key, carol.key, entry), lab.metas["bob"], 1.0, source=5)
    assert told(out) == [PeerSuspected("carol")]
    assert [item.to for item in out if isinstance(item, Send)] == [carol.facts.addresses[0]]


def test_persistent_digest_mismatch_triggers_rate_limited_sync() -> None:
    lab = Lab("bob", settings=QUIET)
    bob = lab.metas["bob"]
    pages = []
    for tick in range(50):
        now = 5.0 + tick / 10
        out = lab.hear(Ping(tick, lab.meta.key, pulse_of(bob, digest=1), b""), bob, now)
        pages += [now] * len(messages(out, MembersPage))
    assert len(pages) == 5
    assert pages[0] == pytest.approx(5.65, abs=0.1)


def test_leaving_node_notifies_all_and_goes_silent() -> None:
    lab = Lab("bob", "carol", settings=QUIET)
    lab.machine.link_opened(lab.metas["bob"].peer, lab.metas["bob"].facts.addresses[0], 0.1)
    out = lab.machine.leave(1.0)
    assert [read_updates(message.updates)[0][3] for message in messages(out, Gossip)] == [LEFT] * 3
    assert lab.machine.next_wakeup() == NEVER
    assert lab.hear(Ping(3, lab.meta.key, pulse_of(lab.metas["bob"]), b""), lab.metas["bob"], 2.0) == []


def test_changed_metadata_is_gossiped_with_a_new_version() -> None:
    lab = Lab("bob")
    before = lab.machine.state_digest
    lab.machine.change_metadata(MemberMetadata(lab.meta.facts.addresses, training=True), 1.0)
    assert (lab.meta.version, lab.meta.facts.training) == (2, True)
    assert lab.machine.state_digest != before
    out = [e for _, e in lab.run(1.2)]
    assert any(lab.machine.own_meta in message.metas for message in messages(out, Gossip))
    with pytest.raises(UsageError):
        lab.machine.change_metadata(MemberMetadata((), role="r" * 2000), 2.0)


def test_member_views_are_immutable_and_include_self() -> None:
    lab = Lab("bob")
    assert [member.name for member in lab.machine.members()] == ["alice", "bob"]
    assert lab.machine.alive() == (lab.machine.me, lab.metas["bob"].peer)
    assert lab.machine.peer_named("bob") == lab.metas["bob"].peer
    assert lab.machine.peer_named("nobody") is None
    with pytest.raises(AttributeError):
        lab.machine.members()[0].state = "dead"  # type: ignore[misc]


def test_member_list_is_bounded() -> None:
    lab = Lab(settings=ProtocolSettings(MembershipSettings(most_members=4)))
    for number in range(6):
        lab.meet(metadata_of(f"peer-{number}"), 1.0)
    assert len(lab.machine.members()) == 4
    lab.gossip(update_of(lab.metas["peer-0"], 0, LEFT), now=2.0, sender="peer-1")
    lab.meet(metadata_of("peer-9"), 3.0)
    assert lab.machine.peer_named("peer-9") is not None


def test_metadata_is_gossiped_until_several_members_confirm_the_digest() -> None:
    names = ("bob", "carol", "dave", "eve", "frank")
    lab = Lab(*names)
    waiting = len(lab.machine._broadcaster.metas)
    digest = lab.machine._member_table.digest

    def shows_our_digest(name: str) -> None:
        meta = lab.metas[name]
        lab.hear(Ping(3, lab.meta.key, pulse_of(meta, digest=digest), b""), meta, 0.1)

    for _ in range(20):  # one member is not enough: it could just echo our digest
        shows_our_digest("bob")
    assert len(lab.machine._broadcaster.metas) == waiting > 0
    for name in names:
        shows_our_digest(name)
    assert len(lab.machine._broadcaster.metas) == 0


def test_list_reply_by_datagram_is_truncated_during_mass_join() -> None:
    def answered(*names: str) -> int:
        lab, page = Lab("bob", *names), pages(Lab("bob").machine._member_table, False)[0]
        out = lab.hear(page, lab.metas["bob"], 0.1)
        said = [effect.message for effect in out if isinstance(effect, Send)]
        return sum(len(message.metas) for message in said if isinstance(message, Metadata))

    assert answered(*(f"n{number}" for number in range(5))) == 5
    assert answered(*(f"n{number}" for number in range(30))) == 8


def test_gossip_slows_down_during_mass_join() -> None:
    def next_round(count: int) -> float:
        gossiper = Lab(*(f"n{number}" for number in range(count))).machine._gossiper
        gossiper.wake(1.0)
        gossiper.expedite(1.0)
        return gossiper.due - 1.0

    assert next_round(60) > 5 * next_round(3)


def test_hearing_metadata_reduces_retransmits_even_after_cache_eviction() -> None:
    lab = Lab("bob", "carol", "dave")
    lab.machine._broadcaster._heard_too = 3
    carol, told = lab.metas["carol"], lab.machine._broadcaster.metas.waiting
    assert told[carol.key] == 0
    for times, teller in ((3, "bob"), (6, "dave")):
        read_meta.cache_clear()  # as if the cache had overflowed
        lab.hear(Gossip(b"", (carol.packed,), ()), lab.metas[teller], 0.1)
        assert told.get(carol.key, times) == times
    for _ in range(3):
        lab.hear(Gossip(b"", (carol.packed,), ()), lab.metas["bob"], 0.1)
    assert carol.key not in told


def test_poor_local_health_lengthens_probe_timeout() -> None:
    lab = Lab("bob", "carol", "dave", "erin", settings=QUIET)
    lab.machine._health.note(2)
    at, _ = first_ping(lab)
    history = lab.run(at + 2.9)
    asked = [when for when, e in history if isinstance(e, Send) and isinstance(e.message, PingRequest)]
    assert asked[0] - at == pytest.approx(1.5)


def test_member_is_probed_at_its_observed_address() -> None:
    lab, elsewhere = Lab("bob", settings=QUIET), Address("nat.example", 40_000)
    _, ping = first_ping(lab)
    bob = lab.metas["bob"]
    lab.machine._routes.answered(lab.machine._table[bob.key], elsewhere, 1.0)
    assert lab.machine._routes.address(lab.machine._table[bob.key]) == elsewhere != ping.to
    lab.machine._routes.heard_from(lab.machine._table[bob.key], bob.facts.addresses[0], 2.0)
    assert lab.machine._routes.address(lab.machine._table[bob.key]) == ping.to, "until it is there again"
