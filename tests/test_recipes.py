"""The recipes in `ringgossip/CONTRIBUTING.md` for adding a kind or a strategy.

Each test registers one as a program would, then uses it in the simulator or on real peers, some of which
do not know it.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

import ringgossip
from ringgossip.errors import ArtifactRefused
from ringgossip.identity.member import MemberMetadata
from ringgossip.kinds import KINDS, Kind, register_kind
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from ringgossip.strategies import PLANS, Plan, register_strategy
from tests.helpers.peers import make_cluster, write_config
from tests.helpers.waiting import TIMEOUT, until

# The validator module for the new kind: a replay starts with the line "REPLAY".
REPLAYS = """
from ringgossip.content.kinds import Inspection
from ringgossip.errors import ArtifactRefused

def inspect_source(path):
    if problem := check_arrival(path):
        raise ArtifactRefused(f"{path} {problem}")
    return Inspection({"moves": path.read_bytes().count(b"\\n") - 1})

def check_arrival(path):
    return None if path.read_bytes().startswith(b"REPLAY\\n") else "is no replay"
"""


@pytest.fixture(autouse=True)
def restored() -> Iterator[None]:
    """Forget what a test registered."""
    before = [(rows, dict(rows)) for rows in (KINDS, PLANS)]
    yield
    for rows, known in before:
        rows.clear()  # type: ignore[attr-defined]
        rows.update(known)  # type: ignore[attr-defined]


def add_replays() -> None:
    register_kind(Kind("replays", checks="replays", aliases=("replay",), chunk_size=1 << 16))


# --- a kind ---------------------------------------------------------------------------------


def test_a_new_kind_is_replicated_in_the_simulator_beside_a_peer_that_lacks_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    add_replays()
    metadata_of = World.metadata_of

    def without_replays_on_the_last(world: World, index: int) -> MemberMetadata:
        facts = metadata_of(world, index)
        return replace(facts, abilities=facts.abilities - {"kind:replays"}) if index == 3 else facts

    monkeypatch.setattr(World, "metadata_of", without_replays_on_the_last)
    rules = RuleSettings(copies=1)  # so that a returning peer is not offered what others already hold
    specs = [PeerSpec(name, "training", rules=rules) for name in ("a", "b", "c")]
    world = World([*specs, PeerSpec("plain", "training", rules=rules)], seed=1)
    world.start()
    world.run(3.0)
    ticket = world.publish(0, "replays", "final.txt", size=300_000)
    world.run(10.0)
    # A fresh peer waits for one catalog comparison, which must succeed: its fallback takes a minute.
    assert world.publications[ticket].answered_at is not None
    assert [len(node.disk.holdings) for node in world.nodes] == [1, 1, 1, 0]
    # A restarted member catches up, and the last peer still exchanges the kinds that it knows.
    world.crash(1)
    world.publish(0, "replays", "second.txt", size=300_000)
    world.run(60.0)
    world.restart(1)
    world.publish(3, "models", "best.pth", size=300_000)
    assert world.settle(60.0) is not None
    assert [len(node.disk.holdings) for node in world.nodes] == [3, 3, 3, 1]
    for node in world.nodes:
        assert node.core is not None
        assert not {"records_of_unknown_kinds", "protocol_errors"} & node.core.counters.keys()


def test_a_peer_that_starts_without_the_kind_keeps_its_files_for_the_next_start() -> None:
    add_replays()
    world = World([PeerSpec("a", "training"), PeerSpec("b", "training")], seed=1)
    world.start()
    world.run(3.0)
    world.publish(0, "replays", "final.txt", size=300_000)
    world.run(3.0)
    for known in (0, 1):
        world.crash(1)
        if known:
            add_replays()
        else:
            del KINDS["replays"]
        world.restart(1)
        world.run(10.0)
        core = world.nodes[1].core
        assert core is not None
        assert len(core.machines.catalog) == known
        assert len(world.nodes[1].disk.holdings) == 1


@pytest.mark.slow
def test_a_new_kind_is_replicated_between_real_peers_beside_one_that_lacks_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "replays.py").write_text(REPLAYS)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "final.txt").write_text("REPLAY\ne4\ne5\n")
    (tmp_path / "torn.txt").write_text("LAY\ne4\ne5\n")
    (tmp_path / "any.pth").write_bytes(b"x" * 1000)
    make_cluster(tmp_path, "old", "a", "b")

    with ExitStack() as stack:

        def start(name, **keys):
            return stack.enter_context(ringgossip.run_in_thread(write_config(tmp_path, name, **keys)))

        old = start("old")  # Its process starts before the kind is registered.
        add_replays()
        seeds = [old.status()["address"]]
        want = ["models", "replays"]
        a, b = start("a", seeds=seeds, want=want), start("b", seeds=seeds, want=want)
        for peer in (old, a, b):
            until(lambda peer=peer: peer.status()["members"]["alive"] == 3)

        receipt = a.publish("replay", tmp_path / "final.txt", copies=1, timeout=TIMEOUT)
        assert receipt.holders == ("b",)
        [held] = b.artifacts("replays")
        assert Path(held.path or "").read_text() == "REPLAY\ne4\ne5\n"
        assert held.metadata["moves"] == 2
        with pytest.raises(ArtifactRefused, match="is no replay"):
            a.publish("replays", tmp_path / "torn.txt")

        # Common kinds replicate to all three, and `status` reports the differing ones.
        assert len(old.publish("models", tmp_path / "any.pth", copies=2, timeout=TIMEOUT).holders) == 2
        status = old.status()
        assert status["kinds"] == {"unknown_here": {"replays": ["a", "b"]}, "unknown_at": {}}
        assert a.status()["kinds"] == {"unknown_here": {}, "unknown_at": {"replays": ["old"]}}
        assert "records_of_unknown_kinds" not in status["counters"]


# --- a strategy -----------------------------------------------------------------------------


def add_careful() -> None:
    """Register a strategy with two immediate copies, no direct announcements, and retries every 3 s."""
    register_strategy(Plan("careful", fanout=0, interval=3.0, copies=2))


def test_a_new_strategy_makes_its_copies_in_the_simulator() -> None:
    add_careful()
    rules = RuleSettings(copies=0, want=(), strategy="careful")
    world = World([PeerSpec(f"n{index}", rules=rules) for index in range(4)], seed=1)
    world.start()
    world.run(3.0)
    world.publish(0, "games", "games.db", size=300_000)
    world.run(10.0)
    assert sum(len(node.disk.holdings) for node in world.nodes) == 3  # its own and two copies


@pytest.mark.slow
def test_a_new_strategy_makes_its_copies_on_real_peers_and_status_shows_it(tmp_path: Path) -> None:
    add_careful()
    make_cluster(tmp_path, "a", "b", "c")
    (tmp_path / "any.pth").write_bytes(b"x" * 1000)
    keys = {"strategy": "careful", "copies": 0, "want": []}
    with ExitStack() as stack:
        peers = []
        for name in ("a", "b", "c"):
            seeds = [peer.status()["address"] for peer in peers[:1]]
            config = write_config(tmp_path, name, seeds=seeds, **keys)
            peers.append(stack.enter_context(ringgossip.run_in_thread(config)))
        until(lambda: peers[0].status()["members"]["alive"] == 3)
        assert peers[0].status()["sync"]["plans"]["models"] == {
            "plan": "careful", "interval_seconds": 3.0, "told_at_once": 0, "copies_at_once": 2
        }  # fmt: skip
        assert len(peers[0].publish("models", tmp_path / "any.pth", copies=2, timeout=TIMEOUT).holders) == 2
