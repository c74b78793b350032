"""A download that no peer serves holds no slot and no space, and resumes when a source appears."""

from dataclasses import replace

import pytest

from ringgossip.config.settings import Keep
from ringgossip.events import ArtifactEvicted, TransferStarted
from ringgossip.protocol.core import NEVER, Abandon
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from ringgossip.wire.messages import Busy, GetChunks
from tests.helpers.artifacts import manifest_of, peer
from tests.helpers.cores import KB, core, holders, told, world_of
from tests.helpers.puller import Puller

A, B = peer(1), peer(2)
TAKER = RuleSettings(want=("models",), copies=0)
IDLE = RuleSettings(want=(), copies=0)


def orphans(count: int) -> World:
    """n2 wants `count` models whose only holder, n0, is dead."""
    world = world_of(PeerSpec("n0", rules=IDLE), PeerSpec("n1", rules=IDLE), PeerSpec("n2", rules=TAKER))
    world.crash(2)
    for number in range(count):
        world.publish(0, "models", f"{number}.pth", size=300 * KB)
    world.run(10.0)
    world.crash(0)
    world.run(40.0)
    world.restart(2)
    assert (
        world.run_until(lambda: core(world, 2).machines.transfer.progress.missing() == count, 10.0)
        is not None
    )
    return world


def test_artifacts_of_a_dead_node_take_no_slot_and_cause_no_wakeup() -> None:
    world = orphans(80)
    transfer = core(world, 2).machines.transfer
    assert transfer.pulls() == []
    assert transfer.next_wakeup() == NEVER and len(transfer.unserved) == 80
    world.publish(1, "models", "new.pth", size=300 * KB)
    world.run(1.0)
    assert "n2" in holders(world, "models", "n1", "new.pth")


def test_downloads_resume_when_the_holder_returns() -> None:
    world = orphans(20)
    world.crash(2)
    world.restart(2)
    world.run(10.0)
    world.restart(0)
    assert world.run_until(lambda: len(world.nodes[2].disk.holdings) == 20, 10.0) is not None


def test_download_whose_holder_dies_is_parked_and_keeps_its_chunks() -> None:
    slow = replace(TAKER, bandwidth=replace(TAKER.bandwidth, receive_bytes_per_second=2e6))
    world = world_of(PeerSpec("n0", rules=IDLE), PeerSpec("n1", rules=slow), PeerSpec("n2", rules=IDLE))
    world.publish(0, "models", "big.pth", size=20_000 * KB)
    world.run(5.0)
    world.crash(0)
    world.run(60.0)
    transfer = core(world, 1).machines.transfer
    assert transfer.pulls() == []
    world.restart(0)
    assert world.run_until(lambda: world.nodes[1].disk.holdings, 30.0) is not None
    first, second = told(world, 1, TransferStarted)
    assert 0 < second.missing < first.missing


def test_holder_without_budget_does_not_block_other_holders() -> None:
    puller = Puller(active=2)
    puller.link(A, B)
    for number in range(60):
        manifest = manifest_of(2, f"old {number}")
        puller.manifests[manifest.root] = manifest
        puller.want(puller.origin.record(manifest, f"{number}.db"), A)
    for send in puller.sent(GetChunks):
        puller.hear(A, Busy(send.message.request, 60.0, "byte budget spent"))
    new = manifest_of(2, "new")
    puller.manifests[new.root] = new
    puller.want(puller.origin.record(new, "new.db"), B)
    puller.wake(6.0)
    assert puller.asked_of(B)
    assert len(puller.transfer.unserved) >= 58
    assert any(isinstance(effect, Abandon) and effect.keep for effect in puller.log)
    before = len(puller.asked_of(A))
    puller.wake(100.0)
    assert len(puller.asked_of(A)) > before


def test_queue_behind_silent_holder_is_reported_as_blocked() -> None:
    puller = Puller(active=1)
    puller.link(A)
    for number in range(30):
        puller.want(puller.origin.record(manifest_of(2, str(number)), f"{number}.db"), A)
    assert puller.transfer.progress.blocked() is None
    for second in range(400):
        puller.transfer.heard(A, float(second))
        puller.wake(float(second))
    blocked = puller.transfer.progress.blocked()
    assert blocked is not None and blocked[0] == 30 - len(puller.transfer.pulls())


def test_own_artifact_without_a_copy_is_reported_after_ten_minutes_if_a_member_could_hold_it() -> None:
    rules = RuleSettings(copies=1)
    stuck = replace(rules, bandwidth=replace(rules.bandwidth, receive_bytes_per_second=1000.0))
    world = world_of(PeerSpec("n0", rules=rules), PeerSpec("n1", rules=stuck))
    world.publish(0, "models", "a.pth", size=50_000 * KB)

    def alone() -> list[str]:
        return [
            record.name
            for record, _ in core(world, 0).machines.repair.long_without_other_copy(world.nodes[0].clock())
        ]

    world.run(590.0)
    assert alone() == []
    world.run(20.0)
    assert alone() == ["a.pth"]
    world.crash(1, machine=True)
    world.run(100.0)
    assert alone() == []


@pytest.mark.slow
def test_retiring_the_origin_does_not_let_keep_delete_the_last_copies() -> None:
    rules = RuleSettings(want=("models",), copies=1, keep=(Keep(kind="models", newest=1),))
    world = world_of(PeerSpec("n0", rules=IDLE), PeerSpec("n1", rules=rules), PeerSpec("n2", rules=rules))
    for name in "abc":
        world.publish(0, "models", f"{name}.pth", size=100 * KB)
        world.run(1.0)
    world.crash(0, machine=True)
    world.retire("n0", by=1)
    world.run(1500.0)
    assert told(world, 1, ArtifactEvicted) or told(world, 2, ArtifactEvicted)
    assert all(holders(world, "models", "n0", f"{name}.pth") - {"n0"} for name in "abc")
