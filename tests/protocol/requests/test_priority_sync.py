"""A sync with `only_wanted`: the facade's priority sync without a source."""

from pathlib import Path
from typing import Any

import pytest

from ringgossip.config.settings import DeliverRule, Keep
from ringgossip.content.record import ArtifactKey
from ringgossip.filters import Filter
from ringgossip.protocol.requests.answers import SyncRequest
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.cores import KB, core, give_input, quiet, rows, sync, world_of

GAMES = ["old.db", "merged.db", "new.db"]


def caller(role: str, **rules: Any) -> PeerSpec:
    return PeerSpec("caller", role=role, rules=RuleSettings(**{"copies": 0, **rules}))


def hurrying(kind: str) -> dict[str, Any]:
    return {"data_type": kind, "targets": ("caller",), "priority": "critical", "only_wanted": True}


def held(world: World) -> list[str]:
    return [name for name in GAMES if world.nodes[-1].disk.holds(ArtifactKey("games", "n0", name), 1)]


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        pytest.param(caller("selfplay", want_filters=(Filter("models", "*"),)), [], id="player"),
        pytest.param(
            caller("training", want=(), want_filters=(Filter("games", "*", exclude=("merged.db",)),)),
            ["old.db", "new.db"],
            id="exclude",
        ),
        pytest.param(caller("training", keep=(Keep(kind="games", newest=1),)), ["new.db"], id="keep"),
        pytest.param(caller("selfplay"), GAMES, id="no rules"),
        pytest.param(caller("training", want=()), GAMES, id="wants nothing"),
    ],
)
def test_node_gets_what_its_rules_select(spec: PeerSpec, expected: list[str]) -> None:
    world = world_of(*quiet(1), PeerSpec("archive", role="training", rules=RuleSettings(copies=0)), spec)
    for name in GAMES:
        world.publish(0, "games", name, size=10 * KB)
        world.run(3.0)
    world.run(120.0)
    report = sync(world, 2, **hurrying("games"))
    assert report.success and sorted(name for name, _ in rows(report)) == sorted(expected)
    assert held(world) == expected


def test_backup_copy_is_not_hurried() -> None:
    world = world_of(*quiet(1, copies=1), caller("selfplay", copies=1, want=("models",)))
    world.publish(0, "games", "new.db", size=10 * KB)
    world.run(60.0)
    assert held(world) == ["new.db"]
    assert sync(world, 1, **hurrying("games")).rows == ()


def test_download_becomes_critical_and_is_awaited_but_no_request_is_stored() -> None:
    delivers = {
        "deliver": (DeliverRule(kind="models", folder=Path("models")),),
        "want_filters": (Filter("models", "*"),),
    }
    world = world_of(*quiet(1), caller("selfplay", **delivers), carrier="pieces")
    world.limit(0, up=100.0 * KB, down=None)
    world.publish(0, "models", "best.pth", size=2000 * KB)
    world.run(3.0)
    give_input(world.nodes[1], core(world, 1).sync, ticket=7, asked=SyncRequest(**hurrying("models")))
    world.run(3.0)
    machines, key = core(world, 1).machines, ArtifactKey("models", "n0", "best.pth")
    assert machines.demand.priority_of(machines.catalog.get(key)) == "critical"
    world.run(60.0)
    assert rows(world.nodes[1].answers[7]) == {("best.pth", "caller"): "moved"}
    assert not machines.flags.was_requested(key)
