"""Nodes that want a part of a kind: they get what matches, and every artifact still gets its copies."""

from dataclasses import replace

import pytest

from ringgossip.content.record import ArtifactKey
from ringgossip.filters import Filter, filters_of, with_filters
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.disk import DiskTimes
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.cores import core, give_input, holders, long_world_of, quiet, sync, wanting_of

KB = 1000
BOARDS = ("hex8", "go19", "square8", "shogi")


def wanting(name: str, *want: object, copies: int = 1, **spec: object) -> PeerSpec:
    return PeerSpec(name, rules=RuleSettings(want=want, copies=copies), **spec)


def publish(world: World, name: str, kind: str = "games", **metadata: object) -> set[str]:
    """Publish on the first peer, and return the other peers that end up with the artifact."""
    world.publish(0, kind, name, size=100 * KB, metadata=metadata)
    world.run(15.0)
    origin = world.nodes[0].name
    return holders(world, kind, origin, name) - {origin}


@pytest.mark.slow
def test_node_gets_what_its_filters_match_and_counts_as_a_copy() -> None:
    world = long_world_of(
        wanting("author"),
        wanting("hex", {"kind": "games", "board_type": "hex8"}, {"kind": "models", "match": "hex8_*"}),
        wanting("run", {"kind": "games", "metadata": {"run": 7}}, role="coordinator"),
        wanting("archive", "models"),
        *(wanting(f"idle-{index}") for index in range(4)),
    )
    assert publish(world, "a.db", board_type="hex8") == {"hex"}
    assert publish(world, "b.db", board_configs="go19_2p,hex8_2p", run=7) == {"hex", "run"}
    assert publish(world, "canonical_hex8_2p.db") == {"hex"}
    assert len(publish(world, "c.db", board_type="go19")) == 1
    assert publish(world, "hex8_best.pth", "models") == {"hex", "archive"}
    assert publish(world, "hex8_best.pth.sidecars", "models") == {"hex", "archive"}
    assert publish(world, "go_best.pth", "models") == {"archive"}
    asked = core(world, 5)  # Any peer can explain the others' filters.
    assert wanting_of(asked, ArtifactKey("games", "author", "a.db"), "hex").sentence == (
        "hex: its `want:` or `deliver:` names games with board_type=hex8"
    )
    refusal = wanting_of(asked, ArtifactKey("models", "author", "go_best.pth"), "hex")
    assert refusal.sentence.startswith("hex pulls only models named hex8_* automatically")
    assert not world.problems()


def test_filter_that_is_too_long_to_advertise_still_applies() -> None:
    name = "x" * 150
    world = long_world_of(
        wanting("author", copies=0), wanting("picky", {"kind": "npz", "match": name}, copies=0)
    )
    assert publish(world, name, "npz") == {"picky"}
    assert publish(world, "other", "npz") == set()


def test_reloaded_filter_fetches_what_was_published_before() -> None:
    world = long_world_of(
        wanting("author", copies=0), wanting("late", {"kind": "npz", "match": "a"}, copies=0)
    )
    assert publish(world, "b", "npz") == set()
    rules = RuleSettings(want=[{"kind": "npz", "match": "b"}], copies=0)
    give_input(world.nodes[1], core(world, 1).change_rules, rules)
    world.run(15.0)
    assert holders(world, "npz", "author", "b") == {"author", "late"}
    assert publish(world, "a", "npz") == set()


def test_one_node_of_a_storage_group_pulls_what_several_want() -> None:
    wish = {"kind": "npz", "match": "a"}
    world = long_world_of(wanting("author"), *(wanting(name, wish, storage_group="nfs") for name in "xy"))
    publish(world, "a", "npz")
    key = ArtifactKey("npz", "author", "a")
    assert sorted(bool(wanting_of(core(world, 0), key, name)) for name in "xy") == [False, True]


@pytest.mark.slow
def test_data_larger_than_any_disk_gets_its_copies_and_keeps_them_after_a_loss() -> None:
    size, count, capacity = 1000 * KB, 48, 36_000 * KB
    assert size * count > capacity
    rules = RuleSettings(copies=2, disk={"floor_bytes": 0, "min_free_bytes": 0})
    disk = DiskTimes(capacity=capacity)
    players = [PeerSpec(f"play-{index}", rules=rules, disk=disk) for index in range(6)]
    trainers = [
        PeerSpec(
            board, "training", rules=replace(rules, want=[{"kind": "games", "board_type": board}]), disk=disk
        )
        for board in BOARDS[:3]  # No node wants the fourth board.
    ]
    world = long_world_of(*players, *trainers)
    games = [(index % 6, f"{index}.db", BOARDS[index % 4]) for index in range(count)]
    for author, name, board in games:
        world.publish(author, "games", name, size=size, metadata={"board_type": board})

    def placed() -> list[set[str]]:
        living = {node.name for node in world.nodes if node.core is not None}
        return [holders(world, "games", f"play-{author}", name) & living for author, name, _ in games]

    world.run(60.0)
    assert [len(found) for found in placed()] == [3] * count
    assert all(board in found for (_, _, board), found in zip(games, placed()) if board != "shogi")
    assert not world.problems()
    world.crash(6, machine=True)
    assert world.run_until(lambda: all(len(found) >= 3 for found in placed()), 1200.0, step=5.0) is not None


def test_advertised_filters_are_bounded_and_unreadable_ones_are_ignored() -> None:
    many = [Filter("games", f"{index}-*", (("board_type", "gö"),)) for index in range(100)]
    words = with_filters(frozenset({"tokens", "want:old"}), many)
    assert "tokens" in words and "want:old" not in words and sum(map(len, words)) < 420
    assert filters_of(words) == tuple(many[: len(words) - 1])
    broken = {"want:", "want:{}", "want:[1,2,3]", 'want:["a","b",{"c":[]}]', "want:" + "[" * 120}
    assert filters_of(frozenset(broken)) == ()


def test_exclude_is_advertised_with_its_filter() -> None:
    plain = Filter("games", "*.db")
    narrow = plain._replace(exclude=("/merged/*",))
    words = with_filters(frozenset(), [narrow])
    assert filters_of(words) == (narrow,)
    assert set(filters_of(with_filters(words, [narrow, plain]))) == {narrow, plain}
    assert not with_filters(words, [plain._replace(exclude=("x" * 200,))])
    assert filters_of(frozenset({'want:["games","*",{},1]'})) == ()


def test_excluded_name_gets_only_its_backup_copies() -> None:
    world = long_world_of(*(wanting(f"n{n}", {"kind": "games", "exclude": ["merged*"]}) for n in range(4)))
    assert [len(publish(world, name)) for name in ("played.db", "merged.db")] == [3, 1]


def test_sync_filters_by_any_metadata_and_fails_if_nothing_matches() -> None:
    world = long_world_of(*quiet(2))
    publish(world, "canonical_go19_2p.db", run="a")
    publish(world, "other.db", run="a")
    report = sync(world, 1, data_type="games", source_node="n0", board_type="go19", metadata=(("run", "a"),))
    assert report.success and [row.artifact for row in report.rows] == ["games/n0/canonical_go19_2p.db"]
    report = sync(world, 1, data_type="games", board_type="go91", metadata=(("run", "a"),))
    assert not report.success
    assert report.errors[0].startswith("no artifact of games matches board_type=go91, run=a")
    assert sync(world, 1, data_type="npz").success
