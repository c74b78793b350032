"""The cluster overview: which nodes are up, what each lacks, and when it will arrive."""

import pytest

from ringgossip.identity.member import MemberState
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.settings import RuleSettings
from ringgossip.protocol.status.overview import (
    Amount,
    Arrival,
    NodeView,
    Overview,
    clauses,
    mood,
    node_lost,
    problems_of,
)
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from tests.helpers.cores import core, give_input, world_of

MB = 2**20


def verdict(nodes: list[NodeView], **more: bool) -> str:
    return "; ".join(clauses(nodes, **more))


def whole(name: str) -> NodeView:
    return NodeView(name, MemberState.ALIVE, reported=True)


def lacking(name: str, size: int, *givers: str, rate: int = MB, kind: str = "games") -> NodeView:
    left = size / rate if rate else None
    arrival = Arrival(f"{kind}/a/b", name, givers, 0, size, rate, left)
    return NodeView(
        name,
        MemberState.ALIVE,
        reported=True,
        lacked=(Amount(kind, 1, size),),
        arriving=(arrival,) if givers else (),
    )


FLEET = [whole(f"gpu-{number}") for number in range(37)]


@pytest.mark.parametrize(
    ("nodes", "facts", "felt"),
    [
        ([NodeView("a", MemberState.LEFT)], ["no node"], "trouble"),
        ([whole("a")], ["1 node", "everything"], "good"),
        (FLEET, ["37 nodes", "all"], "good"),
        (
            [*FLEET, lacking("vast-9913", 14 * MB, "gpu-3", rate=700_000)],
            ["38", "37", "vast-9913", "14.0 MiB", "games", "gpu-3", "21 s"],
            "moving",
        ),
        (
            [whole("a"), lacking("b", MB, "a", rate=0)],
            ["1.0 MiB", "from a"],
            "moving",
        ),
        (
            [whole("a"), lacking("b", MB)],
            ["1.0 MiB", "nothing"],
            "moving",
        ),
        (
            [whole("a"), lacking("b", 0, "a")],
            ["b checks", "games"],
            "moving",
        ),
        (
            [whole("a"), lacking("b", MB, "a"), lacking("c", 90 * MB, "a", "b"), lacking("d", 2 * MB)],
            ["93.0 MiB", "it c", "at d", "1 min 30 s"],
            "moving",
        ),
        (
            [lacking(name, size * MB, "a") for name, size in (("b", 1), ("c", 5), ("d", 2))],
            ["none", "8.0 MiB", "it c", "5 s"],
            "moving",
        ),
        (
            [
                whole("a"),
                NodeView("b", MemberState.DEAD, problems=(node_lost(False),)),
                NodeView("c", MemberState.LEFT),
            ],
            ["1 node", "b is lost"],
            "trouble",
        ),
        (
            [whole("a"), NodeView("b", MemberState.SUSPECT), NodeView("c", MemberState.ALIVE, silence="far")],
            ["3 nodes", "b does not", "1 was not asked"],
            "good",
        ),
    ],
    ids=[
        "none",
        "one",
        "all",
        "issue",
        "begins",
        "stands",
        "checks",
        "several",
        "all lack",
        "lost",
        "silent",
    ],
)
def test_the_verdict_names_its_facts(nodes: list[NodeView], facts: list[str], felt: str) -> None:
    assert [fact for fact in facts if fact not in verdict(nodes)] == []
    assert mood(nodes) == felt


def test_equal_problems_are_listed_once_and_only_errors_are_trouble() -> None:
    stray, full = problem("not_published", "notes.txt", "move it"), problem("disk_error", "full", "free it")
    nodes = [NodeView(name, MemberState.ALIVE, reported=True, problems=(stray,)) for name in "ab"]
    assert mood(nodes) == "good"
    nodes.append(NodeView("c", MemberState.ALIVE, reported=True, problems=(full,)))
    assert (mood(nodes), list(problems_of(nodes).items())) == (
        "trouble",
        [(full, ["c"]), (stray, ["a", "b"])],
    )


def test_verdict_leads_with_the_worst_error() -> None:
    stray, blocked = problem("not_published", "stray", ""), problem("not_delivered", "blocked", "")
    assert verdict(
        [whole("a"), NodeView("b", MemberState.ALIVE, reported=True, problems=(stray,))]
    ).startswith("2 nodes")
    nodes = [whole("a"), NodeView("b", MemberState.ALIVE, reported=True, problems=(stray, blocked))]
    assert verdict(nodes).startswith("degraded on b: blocked; 2 nodes")
    said = verdict([*nodes, NodeView("c", MemberState.DEAD, problems=(node_lost(False),))])
    assert said.startswith("unhealthy: c") and said.count("lost") == 1


def test_lost_node_is_a_problem_unless_it_is_ephemeral() -> None:
    world = world_of(PeerSpec("a"), PeerSpec("b"), PeerSpec("spot", ephemeral=True))
    world.crash(1)
    world.crash(2)
    world.run_until(lambda: sum(node.state == "dead" for node in poll(world, 0).nodes) == 2, 120.0)
    assert [(one.code, names) for one, names in problems_of(poll(world, 0).nodes).items()] == [
        ("node_lost", ["b"])
    ]


@pytest.mark.parametrize(("copies", "severity"), [(2, "note"), (1, "fatal")])
def test_vanished_token_node_is_a_note_unless_data_was_lost(copies: int, severity: str) -> None:
    rules = RuleSettings(copies=copies)
    role = "training" if copies > 1 else "coordinator"
    world = world_of(PeerSpec("a", role, rules=rules), PeerSpec("b", joined=True, rules=rules))
    world.publish(1, "npz", "a.npz", size=1000)
    world.run(10.0)
    world.crash(1)
    world.run(300.0)
    assert [one[:2] for one in poll(world, 0).nodes[1].problems] == [("node_lost", severity)]


def test_target_that_the_cluster_is_too_small_for_is_a_note() -> None:
    for copies, expected in ((1, []), (3, [("cluster_too_small", "note")])):
        world = world_of(*(PeerSpec(name, rules=RuleSettings(copies=copies)) for name in "ab"))
        world.publish(0, "npz", "a.npz", size=1000)
        world.run(10.0)
        assert [one[:2] for one in core(world, 0).query.problems(world.now)] == expected


def poll(world: World, requester: int) -> Overview:
    peer = core(world, requester)
    give_input(world.nodes[requester], peer.poll_reports)
    world.run(0.5)
    return peer.query.overview(world.now)


def test_any_member_sees_other_nodes_transfers() -> None:
    everything, nothing = RuleSettings(want=tuple(KINDS), copies=0), RuleSettings(want=(), copies=0)
    world = world_of(
        PeerSpec("giver", rules=everything, up=1e6),
        PeerSpec("taker", rules=everything),
        PeerSpec("watcher", rules=nothing),
    )
    world.publish(0, "models", "a.pth", size=20_000_000)
    world.run(4.0)
    seen = poll(world, 2)
    assert seen.verdict.startswith("3 nodes, 2 hold everything; taker lacks ")
    assert " of models, arriving from giver, " in seen.verdict
    assert " s left" in seen.verdict
    assert world.run_until(lambda: poll(world, 2).mood == "good", 60.0) is not None
    world.crash(0)
    assert world.run_until(lambda: "giver is lost" in poll(world, 2).verdict, 60.0) is not None


def test_member_is_long_gone_an_hour_after_it_left() -> None:
    world = World(3, seed=1, seeds=(0,))
    world.start()
    world.run(10)
    world.leave(2)
    world.run(10)
    query = world.nodes[0].core.query
    assert query.long_gone_members(3000.0) == set()
    assert query.long_gone_members(4000.0) == {world.nodes[2].name}


def test_note_that_differs_only_in_its_figures_appears_once() -> None:
    def awaits(name: str, text: str) -> NodeView:
        return NodeView(name, MemberState.ALIVE, problems=(Problem("holders_awaited", "note", text, ""),))

    nodes = [
        awaits("a", "1 artifact waits for gpu-2 until 18:34 UTC (in 14 min 57 s)"),
        awaits("b", "1,200 artifacts wait for gpu-2 until 18:35 UTC (in 15 min 00 s)"),
        awaits("c", "1 artifact waits for gpu-3 until 18:34 UTC (in 14 min 57 s)"),
    ]
    assert list(problems_of(nodes).values()) == [["a", "b"], ["c"]]
