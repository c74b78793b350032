"""Withdrawal and retirement unlist artifacts on every peer without deleting any file."""

from typing import Any

from ringgossip.config.settings import Keep
from ringgossip.content.record import ArtifactKey
from ringgossip.events import (
    ArtifactAnnounced,
    ArtifactEvicted,
    ArtifactWithdrawn,
    CopiesComplete,
    CopiesMissing,
    NodeRetired,
)
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Draft
from ringgossip.protocol.policy.receiving_rules import Refusal
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.cores import KB, core, give_input, holders, long_world_of, sync, told, wanting_of

KEY = ArtifactKey("models", "n0", "best.pth")


def takers(count: int = 3, **rules: Any) -> World:
    """Return a cluster of peers that want every kind."""
    settings = RuleSettings(**{"want": tuple(KINDS), "copies": 1, **rules})
    return long_world_of(*[PeerSpec(f"n{index}", rules=settings) for index in range(count)])


def listed(world: World, index: int) -> list[str]:
    return [view.record.key.text for view in core(world, index).query.artifacts()]


def files(world: World) -> list[dict[str, tuple[str, bool]]]:
    """Return each node's files (replicas and user files) with their paths."""
    return [
        {f"{key.text}@{n}": (held.path, held.of_user) for (key, n), held in node.disk.holdings.items()}
        for node in world.nodes
    ]


def publish(world: World, name: str = "best.pth", **more: Any) -> None:
    world.publish(0, "models", name, **{"size": 300 * KB, **more})
    world.run(2.0)


def withdraw(world: World, index: int = 0, origin: int = 0, name: str = "best.pth") -> None:
    world.withdraw(index, "models", name)
    world.run(3.0)


def test_withdrawal_unlists_everywhere_and_keeps_files() -> None:
    world = takers()
    publish(world)
    before = files(world)
    withdraw(world)
    for index in range(3):
        assert listed(world, index) == []
        assert [event.sequence for event in told(world, index, ArtifactWithdrawn)] == [2]
        [shown] = core(world, index).query.artifacts(unlisted=True)
        assert (shown.unlisted, shown.record.sequence) == ("withdrawn", 2)
        verdict = wanting_of(core(world, index), KEY, f"n{index}")
        assert isinstance(verdict, Refusal) and verdict.code == "withdrawn"
        assert "its origin withdrew it" in core(world, index).query.explain(KEY, "n0", 0.0).sentence
    assert files(world) == before
    world.crash(1)
    world.restart(1)
    world.run(100.0)
    assert files(world) == before and listed(world, 1) == []


def test_late_peer_learns_of_withdrawal_and_downloads_nothing() -> None:
    world = takers()
    world.crash(2)
    publish(world)
    withdraw(world)
    world.restart(2)
    world.run(20.0)
    assert told(world, 2, ArtifactWithdrawn) and not told(world, 2, ArtifactAnnounced)
    assert holders(world, *KEY) == {"n0", "n1"}
    assert sync(world, 2, data_type="models", targets=("n2",)).rows == ()


def test_republishing_same_bytes_after_withdrawal_gets_new_sequence() -> None:
    world = takers()
    publish(world)
    withdraw(world)
    record = core(world, 0).machines.catalog.get(KEY)
    assert record is not None
    same = (KEY.kind, KEY.name, record.size, record.chunk_size, record.root, record.metadata)
    give_input(world.nodes[0], core(world, 0).publish, Draft(98, *same, revive=False))
    world.run(2.0)
    assert listed(world, 0) == [], "a shared folder that has it as ever does not take it back"
    give_input(world.nodes[0], core(world, 0).publish, Draft(99, *same))
    world.run(2.0)
    assert listed(world, 2) == [KEY.text]
    assert holders(world, *KEY, sequence=3) == {"n0", "n1", "n2"}
    assert world.counter("chunk_bytes_received") == 2 * 300 * KB, "the bytes were there"


def test_withdrawal_cancels_running_transfer() -> None:
    settings = RuleSettings(want=tuple(KINDS), copies=1)
    specs = [PeerSpec(f"n{index}", rules=settings) for index in range(2)]
    world = long_world_of(*specs, carrier="pieces")
    world.limit(0, up=100.0 * KB, down=None)
    publish(world, size=5000 * KB)
    assert core(world, 1).query.transfers()
    withdraw(world)
    assert not core(world, 1).query.transfers()
    world.run(60.0)
    assert world.counter("chunk_bytes_received") <= 2 * 2**20, "what was on its way, and nothing more"
    assert holders(world, *KEY) == {"n0"}


def test_only_the_origin_can_withdraw_a_published_artifact() -> None:
    world = takers()
    publish(world)
    node = world.nodes[1]
    for ticket, key, why in ((1, KEY, "only n0 may"), (2, KEY._replace(origin="n1"), "nobody has published")):
        [refused] = core(world, 1).withdraw(ticket, key, node.clock())
        assert why in refused.reason  # type: ignore[union-attr]
    assert listed(world, 1) == [KEY.text]


def test_withdrawal_is_idempotent() -> None:
    world = takers()
    publish(world)
    withdraw(world)
    withdraw(world)
    record = core(world, 1).machines.catalog.get(KEY)
    assert record is not None and record.sequence == 2


def test_withdrawal_clears_the_missing_copies_alarm() -> None:
    world = takers(want=(), copies=5)
    world.crash(2)
    publish(world)
    world.run(200.0)
    assert core(world, 0).machines.repair.under_replicated(world.nodes[0].clock()) and told(
        world, 0, CopiesMissing
    )
    withdraw(world)
    assert core(world, 0).machines.repair.under_replicated(world.nodes[0].clock()) == []
    world.run(100.0)
    assert told(world, 0, CopiesComplete)


def test_keep_evicts_withdrawn_artifacts_outside_its_rule_without_pledges() -> None:
    specs = [
        PeerSpec(f"n{index}", rules=RuleSettings(want=tuple(KINDS), copies=3, keep=keep))
        for index, keep in enumerate(((), (Keep(kind="models", newest=2),)))
    ]
    world = long_world_of(*specs)
    for name in ("a.pth", "b.pth", "c.pth"):
        publish(world, name)
    world.run(200.0)
    assert not told(world, 1, ArtifactEvicted), "three copies are wanted, so that nobody could pledge enough"
    for name in ("a.pth", "b.pth"):
        withdraw(world, name=name)
    world.run(200.0)
    assert [event.artifact for event in told(world, 1, ArtifactEvicted)] == ["models/n0/a.pth"]
    assert holders(world, "models", "n0", "b.pth") == {"n0", "n1"}


def test_withdrawal_survives_a_wipe_of_the_origin() -> None:
    world = takers()
    publish(world)
    withdraw(world)
    world.crash(0)
    world.wipe(0)
    world.restart(0)
    world.run(20.0)
    assert [listed(world, index) for index in range(3)] == [[], [], []]


def test_retirement_unlists_the_nodes_artifacts_and_keeps_files() -> None:
    world = takers(copies=2)
    publish(world)
    publish(world, "second.pth")
    world.publish(1, "models", "other.pth", size=300 * KB)
    world.run(2.0)
    world.crash(0, machine=True)
    world.run(60.0)
    before = files(world)
    assert core(world, 1).machines.repair.under_replicated(world.nodes[1].clock()) or core(
        world, 2
    ).machines.repair.under_replicated(0.0)
    world.retire("n0", by=1)
    world.run(40.0)
    for index in (1, 2):
        assert listed(world, index) == ["models/n1/other.pth"]
        assert [event.name for event in told(world, index, NodeRetired)] == ["n0"]
        verdict = wanting_of(core(world, index), KEY, f"n{index}")
        assert isinstance(verdict, Refusal) and verdict.code == "retired"
        assert all(
            "n0" not in short.artifact for short in core(world, index).machines.repair.under_replicated(0.0)
        )
    assert files(world) == before
    world.crash(2)
    world.restart(2)
    world.restart(0)
    world.run(20.0)
    assert listed(world, 2) == ["models/n1/other.pth"], "the order is remembered"
    assert listed(world, 0) == ["models/n1/other.pth"], "it comes back, and hears that it is retired"
    ticket = world.publish(0, "models", "late.pth", size=300 * KB)
    world.run(2.0)
    assert "enroll it again" in (world.publications[ticket].refused or "")
    assert files(world)[1:] == before[1:]
