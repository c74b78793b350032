"""Settings that make membership follow the SWIM and Lifeguard papers where our defaults differ."""

from typing import Any

from ringgossip.events import PeerSuspected
from ringgossip.protocol.core import NEVER, Emit, Send
from ringgossip.protocol.membership.member_table import SUSPECT, read_updates
from ringgossip.protocol.settings import GossipSettings, MembershipSettings, ProtocolSettings
from ringgossip.wire.messages import Gossip, Ping
from tests.helpers.member_network import Lab, MemberNetwork

QUIET = GossipSettings(fanout=0)


def told(out: list[Any]) -> list[Any]:
    return [item.event for item in out if isinstance(item, Emit)]


def accusations_heard_by_bob(buddy: bool) -> int:
    lab = Lab("bob", settings=ProtocolSettings(MembershipSettings(buddy=buddy), QUIET))
    sent = [effect for _, effect in lab.run(4.9) if isinstance(effect, Send)]
    assert lab.state("bob") == "suspect"
    packed = [each.message.updates for each in sent if isinstance(each.message, Ping | Gossip)]
    return sum(update[0] == lab.metas["bob"].key and update[3] == SUSPECT
               for updates in packed for update in read_updates(updates))  # fmt: skip


def test_without_buddy_system_suspicion_is_gossiped_like_other_updates() -> None:
    limit = 4  # multiplied by the log of the member count (two)
    assert accusations_heard_by_bob(buddy=False) <= limit < accusations_heard_by_bob(buddy=True)


def test_probes_are_synchronized_without_stagger() -> None:
    in_step = ProtocolSettings(MembershipSettings(probe_stagger=0.0))
    for settings, alike in ((in_step, True), (ProtocolSettings(), False)):
        net = MemberNetwork(settings=settings)
        for number in range(4):
            net.add(f"node-{number}", seeds=(0,))
        net.start_all()
        net.packets = []
        net.run(6.5)
        phases = {round(when % 1.0, 1) for when, _, _, message in net.packets
                  if when > 5 and isinstance(message, Ping)}  # fmt: skip
        assert (phases == {0.0}) is alike


def test_without_stall_detection_late_wakeup_suspects_the_target() -> None:
    for stalled_after, events in ((NEVER, [PeerSuspected("bob")]), (2.0, [])):
        settings = ProtocolSettings(MembershipSettings(stalled_after=stalled_after), QUIET)
        lab = Lab("bob", settings=settings)
        at = next(when for when, e in lab.run(1.01) if isinstance(e, Send) and isinstance(e.message, Ping))
        assert told(lab.machine.wake(at + 30.0)) == events
