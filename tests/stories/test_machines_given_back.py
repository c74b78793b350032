"""Machines that are given back: which copies a drain, `keep:`, `gc` and `offload` count."""

import pytest

from ringgossip.config.settings import Bandwidth
from ringgossip.errors import OperationFailed
from ringgossip.problems import Problem
from ringgossip.protocol.membership.absences import why_spared
from ringgossip.protocol.replicas.redundancy.drain import Drain
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from tests.helpers.cores import ask, core, drain, give_input, holders, publish_with, quiet, world_of
from tests.helpers.lifecycle_stories import Ending, play

BUCKET = "bucket: {url: 'file:///bucket'}"


def story(peers: str, *tasks: str, more: str = "") -> Ending:
    """Run tasks on the author `w` and these peers, with `copies: 1`."""
    workload = ", ".join(f"{{{task}}}" for task in tasks)
    return play(f"{{peers: [{{name: w, want: []}}, {peers}], copies: 1, workload: [{workload}], {more}}}")


def lacking(ending: Ending, name: str) -> list[str]:
    return [short.artifact for short in ending.answers(name, "drain")[-1].below]


def problems(ending: Ending, name: str) -> dict[str, Problem]:
    node = ending.node(name)
    return {one.code: one for one in node.core.query.problems(node.clock())}


def two_drains(gap: float) -> Ending:
    return story(
        "{name: a, want: all}, {name: b, want: all}, {name: n, want: []}",
        "publish: {by: w, kind: games, games: 50}",
        "terminate: {peers: w, at: 8}",
        "drain: {peers: a, at: 30}",
        f"drain: {{peers: b, at: {30 + gap}}}",
        "terminate: {peers: [a, b], at: 39}",
    )


@pytest.mark.parametrize("gap", [0, 0.01, 0.03, 3])
def test_two_drained_nodes_do_not_rely_on_each_other(gap: float) -> None:
    ending = two_drains(gap)
    assert (lacking(ending, "a"), lacking(ending, "b"), ending.held("n")) == ([], [], ["w/file@1"])


def test_oracle_catches_nodes_that_rely_on_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Drain, "set_leaving", lambda *_, **__: [])
    with pytest.raises(AssertionError, match=r"drain .*only copy"):
        two_drains(3)


@pytest.mark.parametrize("at", [10.1, 28])
def test_drain_does_not_count_a_dead_holder(at: float) -> None:
    tasks = (
        "publish: {by: w}",
        "terminate: {peers: a, at: 10}",
        f"drain: {{peers: w, at: {at}, seconds: 5}}",
    )
    assert lacking(story("{name: a, want: all}", *tasks), "w") == ["models/w/file"]


@pytest.mark.parametrize("gap", [0, 5])
def test_all_nodes_can_drain_into_the_bucket(gap: float) -> None:
    ending = story(
        f"{{name: a, want: [], {BUCKET}}}, {{name: b, want: all}}",
        "publish: {by: w, kind: games, games: 20, every: 4, until: 16, at: 7}",
        f"drain: {{peers: a, at: {15.05 - gap}}}",
        "drain: {peers: [w, b], at: 15.05}",
    )
    assert [lacking(ending, name) for name in "wab"] == [[], [], []]


HISTORY = ("publish: {by: w, keep_versions: 3, every: 2, at: 5, until: 12}", "terminate: {peers: w, at: 14}")


def test_drain_hands_over_the_versions_that_the_author_asked_to_keep() -> None:
    peers = "{name: a, want: all}, {name: n, want: [], stay: {at: 16}}"
    ending = story(peers, *HISTORY, "drain: {peers: a, at: 25, destroy: true}")
    assert not ending.node("a").running
    assert ending.held("n") == ["w/file@2", "w/file@3", "w/file@4"]
    assert not ending.node("n").core.query.kept_predecessors()


def test_last_nodes_drain_kept_versions_into_a_new_bucket() -> None:
    peers = f"{{name: a, want: all}}, {{name: n, want: [], stay: {{at: 16}}, {BUCKET}}}"
    ending = story(peers, *HISTORY, "drain: {peers: [a, n], at: 25}", more="safety: 60")
    assert (lacking(ending, "a"), lacking(ending, "n")) == ([], [])
    assert {one.sequence for _, one in ending.node("n").shared.bucket.uploads} == {2, 3, 4}


@pytest.mark.parametrize("drained", ["a", "[a, n]"])
def test_drain_covers_an_offloaded_version_whose_name_was_reused(drained: str) -> None:
    ending = story(
        f"{{name: a, want: all}}, {{name: n, want: [], stay: {{at: 16}}, {BUCKET}}}",
        "publish: {by: w}",
        "offload: {by: w, copies: 1, at: 8}",
        "publish: {by: w, at: 14}",
        f"drain: {{peers: {drained}, at: 20}}",
    )
    assert lacking(ending, "a") == []
    assert any(one.attrs.offloaded for _, one in ending.node("n").shared.bucket.uploads)


OFFLOAD = ("publish: {by: w}", "offload: {by: w, copies: 1, at: 8}")


@pytest.mark.parametrize("reused_at", [None, 14, 30])
def test_last_holder_returns_an_offloaded_version_to_its_author(reused_at: int | None) -> None:
    reuse = [] if reused_at is None else [f"publish: {{by: w, at: {reused_at}}}"]
    ending = story("{name: a, want: all}", *OFFLOAD, *reuse, "drain: {peers: a, at: 20, destroy: true}")
    assert not ending.node("a").running
    assert "w/file@2" in ending.held("w")


def test_offloaded_version_goes_to_any_other_node_before_its_author() -> None:
    peers = "{name: a, want: all}, {name: n, want: [], stay: {at: 12}}"
    ending = story(peers, *OFFLOAD, "drain: {peers: a, at: 20, destroy: true}")
    assert (ending.held("w"), ending.held("n")) == ([], ["w/file@2"])


def test_author_gives_up_a_returned_version_once_it_has_enough_copies() -> None:
    peers = "{name: a, want: all}, {name: n, want: all, stay: {at: 30}}"
    ending = story(peers, *OFFLOAD, "drain: {peers: a, at: 20, destroy: true}", more="safety: 100")
    assert (ending.held("w"), ending.held("n")) == ([], ["w/file@2"])


def test_offloaded_games_spare_their_author_from_retirement_after_their_name_is_reused() -> None:
    ending = story(
        "{name: a, want: all}",
        "publish: {by: w, kind: games, games: 30}",
        "offload: {by: w, kind: games, copies: 1, at: 8}",
        "publish: {by: w, kind: games, games: 5, at: 15}",
    )
    query = ending.node("a").core.query
    assert (
        why_spared(query.listed(), query.is_pinned, query.is_unlisted)
        == "games/w/file has an offloaded version"
    )


def test_drain_names_unlisted_versions_without_failing() -> None:
    tasks = ("publish: {by: w}", "withdraw: {by: w, at: 8}", "drain: {peers: w}", "drain: {peers: a, at: 20}")
    [report] = story("{name: a, want: all}", *tasks).answers("a", "drain")
    assert (report.below, report.not_covered) == ((), ("models/w/file@1",))


@pytest.mark.parametrize(
    ("more", "is_leaving"),
    [("", True), ("safety: 100", False), ("faults: [{crash: {peer: b, at: 12, seconds: 1}}]", False)],
)
def test_keep_does_not_rely_on_a_drained_node_until_it_stays_again(more: str, is_leaving: bool) -> None:
    peers = "{name: a, want: all, keep: [{kind: models, newest: 1}]}, {name: b, want: all}"
    tasks = ("publish: {by: w, name: old}", "drain: {peers: b}", "publish: {by: w, name: new, at: 11}")
    ending = story(peers, *tasks, more=more)
    assert ("leaving" in problems(ending, "b")) == ("w/old@1" in ending.held("a")) == is_leaving
    assert "w/new@1" in ending.held("b")


def test_blocked_keep_advises_only_what_would_help() -> None:
    peers = f"{{name: a, want: all, keep: [{{kind: models, newest: 1}}], {BUCKET}}}"
    ending = story(peers, "publish: {by: w, name: old}", "publish: {by: w, name: new, at: 11}")
    advice = problems(ending, "a")["keep_blocked"].remedy.partition(";")[0]
    assert "bucket" not in advice and "`copies`" not in advice


def test_offload_does_not_rely_on_a_drained_node() -> None:
    tasks = ("publish: {by: w}", "drain: {peers: a}", "offload: {by: w, copies: 1, at: 15}")
    [answer] = story("{name: a, want: all}", *tasks).answers("w", "offload")
    assert isinstance(answer, OperationFailed)


def test_gc_does_not_rely_on_the_authors_snapshot_of_an_earlier_database() -> None:
    ending = story(
        "{name: a, want: all}",
        "publish: {by: w, kind: games, games: 30}",
        "publish: {by: w, kind: games, games: 10, begin_again: true, at: 10}",
        "withdraw: {by: w, kind: games, at: 11}",
        "gc: {peers: a, at: 25}",
        more="faults: [{crash: {peer: a, at: 8, seconds: 6}}]",
    )
    assert ending.held("a") == ["w/file@1"]


def test_later_database_stands_in_only_if_its_record_shows_all_games() -> None:
    world = world_of(*quiet(4))
    records = []
    for holder, games in ((1, 30), (2, 5), (3, 40)):
        records.append(publish_with(world, 0, "games", "g.db", games))
        world.run(2.0)
        ask(world, holder, records[-1])
        world.run(3.0)
    m = core(world, 1).machines
    assert sorted(map(m.membership.name_of, m.placement.other_holders(records[0]))) == ["n0", "n2", "n3"]
    assert sorted(map(m.membership.name_of, m.guard.other_holders(records[0]))) == ["n0", "n3"]


def test_spot_that_wants_games_finishes_its_download_after_a_lasting_node():
    ending = play("""
        peers:
          - {name: a}
          - {name: b, want: [{kind: games, match: "g*"}], ephemeral: true, down: 8 Mbit/s}
          - {name: c, want: all}
        copies: 1
        workload:
          - publish: {by: a, kind: games, name: g.db, size: 4 MiB, games: 10, at: 30}
    """)
    assert ending.held("b") == ["a/g.db@1"]


def test_drain_copies_requested_history_after_keep_evicted_the_newest():
    ending = story(
        "{name: a, keep: [{kind: models, seconds: 60}]}, {name: b}",
        "publish: {by: w, kind: models, name: best, keep_versions: 3, at: 10}",
        "publish: {by: w, kind: models, name: best, keep_versions: 3, at: 15}",
        "wait: {by: a, kind: models, name: best, back: 1, at: 40}",
        "drain: {peers: a, at: 150}",
        more="faults: [{crash: {peer: b, at: 5, seconds: 20}}], safety: 180",
    )
    assert lacking(ending, "a") == [] and "w/best@2" not in ending.held("a")
    assert sorted(ending.held("b")) == ["w/best@1", "w/best@2"]


@pytest.mark.parametrize(
    ("role", "is_given", "is_complete"),
    [("training", False, True), ("training", True, False), ("selfplay", False, False)],
)
def test_two_machines_drain_under_default_copies_if_the_other_wants_the_data(role, is_given, is_complete):
    world = world_of(PeerSpec("p", rules=RuleSettings(copies_given=is_given)), PeerSpec("t", role=role))
    publish_with(world, 0, "games", "g.db", games=20)
    assert (not drain(world, 0, seconds=8.0).below) == is_complete


def test_drain_fails_with_the_last_copy_of_an_ended_version_that_is_pinned():
    ending = story(
        "{name: a, want: all}",
        "publish: {by: w}",
        "pin: {by: a, origin: w, at: 7}",
        "withdraw: {by: w, at: 8}",
        "drain: {peers: w}",
        "drain: {peers: a, at: 20}",
    )
    assert lacking(ending, "a") == ["models/w/file"]


def stop(world, index):
    node, ticket = world.nodes[index], 77
    give_input(node, core(world, index).drain, ticket, seconds=8.0, is_stop=True, is_brief=True)
    assert world.run_until(lambda: ticket in node.answers, 9.0, 0.05) is not None
    world.crash(index)
    return [short.artifact for short in node.answers[ticket].below]


def test_players_that_stop_in_turn_pass_on_the_last_copy_and_the_last_names_it():
    world = world_of(*quiet(3, copies=1))
    record = publish_with(world, 0, "games", "g.db", games=20)
    first, second = (1, 2) if "n1" in holders(world, *record.key) else (2, 1)
    assert [stop(world, index) for index in (0, first, second)] == [[], [], ["games/n0/g.db"]]


def test_stop_waits_for_the_slow_node_that_wants_its_games():
    slow = RuleSettings(bandwidth=Bandwidth(receive_bytes_per_second=10**6))
    world = world_of(PeerSpec("p"), PeerSpec("q"), PeerSpec("t", role="training", rules=slow))
    world.publish(0, "games", "g.db", size=4 * 10**6)
    world.run(0.5)
    assert stop(world, 0) == [] and "t" in holders(world, "games", "p", "g.db")
