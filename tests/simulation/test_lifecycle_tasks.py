"""Each task in which users work with files and lifecycle commands has the effect of the real command."""

import pytest
import yaml

from ringgossip.errors import ConfigError, OperationFailed
from ringgossip.simulation.stories.schema import story_of
from tests.helpers.lifecycle_stories import Ending, play, short

SHARES = "share: [{kind: models}, {kind: games}]"


def story(*tasks: str, a: str = "", b: str = "", c: str = "", faults: str = "", copies: int = 2) -> Ending:
    """Run tasks on the peers a, b and c, each of which gets the keys of its argument."""
    peers = [
        {"name": name, "want": "all"} | yaml.safe_load(f"{{{keys}}}") for name, keys in zip("abc", (a, b, c))
    ]
    workload = ", ".join(f"{{{task}}}" for task in tasks)
    return play(f"{{peers: {peers}, copies: {copies}, workload: [{workload}], faults: [{faults}]}}")


def games_on(ending: Ending, name: str) -> list[int]:
    disk = ending.node(name).disk
    return sorted(len(disk.games[one.record.root]) for one in disk.holdings.values())


def test_saved_file_is_published_only_from_a_shared_folder() -> None:
    ending = story(
        "save: {by: [a, b], name: m}",
        "save: {by: c, name: x}",
        a=SHARES,
        c="share: [{kind: models, match: m*}]",
    )
    assert ending.listed("c") == ["a/m@1"]


def test_unchanged_publishes_the_file_as_it_is() -> None:
    ending = story(
        "save: {by: a}",
        "publish: {by: a, unchanged: true, at: 6}",
        "publish: {by: a, unchanged: true, at: 9}",
    )
    assert [answer.unchanged for answer in ending.answers("a", "publish")] == [False, True]


def test_restart_rescans_without_reviving_a_withdrawn_file() -> None:
    tasks = ("save: {by: a, name: old}", "withdraw: {by: a, name: old}", "save: {by: a, name: new, at: 14}")
    ending = story(*tasks, a=SHARES, faults="{crash: {peer: a, at: 12, seconds: 4}}")
    assert ending.listed("b") == ["a/new@1"]
    assert [short(answer.record) for answer in ending.answers("a", "publish") if answer.unchanged] == [
        "a/old@2"
    ]
    assert ending.answers("a", "publish")[-1].record.attrs.preexisting


def test_age_sets_the_time_that_orders_a_series() -> None:
    tasks = ("publish: {by: a, name: first}", "publish: {by: a, name: copied, age: 3600, at: 10}")
    assert story(*tasks, a="retention: [{kind: models, newest: 1}]").listed("b") == ["a/first@1"]


def test_terms_of_one_publication_apply() -> None:
    ending = story(
        "publish: {by: a, keep_versions: 2, every: 2, until: 9}", "publish: {by: a, name: x, expires: 10}"
    )
    assert ending.held("b") == ["a/file@2", "a/file@3"]


def test_deleted_source_is_released_and_stays_listed() -> None:
    ending = story("publish: {by: a}", "delete: {by: a}")
    assert (ending.held("a"), ending.held("b"), ending.listed("a")) == ([], ["a/file@1"], ["a/file@1"])


def test_source_deleted_while_the_peer_is_down_is_not_downloaded_again() -> None:
    ending = story("publish: {by: a}", "delete: {by: a}", faults="{crash: {peer: a, at: 8}}")
    assert ending.held("a") == []
    assert "ArtifactEvicted" not in ending.run.history.seen


def test_rename_in_a_shared_folder_withdraws_the_old_name() -> None:
    assert story("save: {by: a}", "rename: {by: a, to: better}", a=SHARES).listed("b") == ["a/better@1"]


def test_predecessor_goes_once_its_games_are_in_another_version() -> None:
    tasks = ["publish: {by: a, kind: games, games: 30}"]
    tasks += [f"publish: {{by: a, kind: games, delete_games: 5, at: {at}}}" for at in (7, 9)]
    assert games_on(story(*tasks), "b") == [20, 30]


def test_database_that_is_recreated_has_only_new_games() -> None:
    ending = story(
        "publish: {by: a, kind: games, games: 30}",
        "publish: {by: a, kind: games, games: 10, begin_again: true, at: 9}",
        b="collect: true",
    )
    assert games_on(ending, "b") == [10, 30]
    assert len(ending.chores("b").collected) == 40


@pytest.mark.parametrize(
    ("unpin", "held"), [((), ["a/file@1"]), (("unpin: {by: b, origin: a, at: 30}",), [])]
)
def test_pin_keeps_an_expired_copy_until_unpin(unpin: tuple[str, ...], held: list[str]) -> None:
    ending = story("publish: {by: a, expires: 15}", "pin: {by: b, origin: a}", *unpin)
    assert (ending.held("b"), ending.held("c")) == (held, [])


@pytest.mark.parametrize(("force", "left"), [("false", 1), ("true", 0)])
def test_gc_removes_the_last_copy_only_by_force(force: str, left: int) -> None:
    tasks = (
        "publish: {by: a}",
        "withdraw: {by: a}",
        "terminate: {peers: a, at: 11}",
        "gc: {peers: b, at: 12}",
    )
    ending = story(*tasks, f"gc: {{peers: c, force: {force}, at: 25}}")
    assert (ending.held("b"), len(ending.held("c"))) == ([], left)


def test_offload_deletes_the_file_once_others_have_verified_it() -> None:
    ending = story("save: {by: a}", "offload: {by: a}")
    assert ending.answers("a", "offload") == [["b", "c"]]
    assert (ending.user("a").files.all, ending.held("a")) == ({}, [])


def test_offload_leaves_the_file_without_enough_lasting_nodes() -> None:
    ending = story("save: {by: a}", "offload: {by: a}", c="ephemeral: true")
    assert [type(answer) for answer in ending.answers("a", "offload")] == [OperationFailed]
    assert list(ending.user("a").files.all) == [("models", "file")]


def test_rollback_makes_the_older_content_count_and_be_delivered() -> None:
    tasks = ("publish: {by: a, keep_versions: 3, every: 2, until: 9}", "rollback: {by: b, back: 2, at: 12}")
    ending = story(*tasks, c="deliver: [{kind: models}]")
    [delivered] = ending.chores("c").delivered.values()
    assert (short(delivered), delivered.root) == ("b/file@4", ending.answers("a", "publish")[0].record.root)


@pytest.mark.parametrize(("back", "version"), [(0, "a/file@2"), (1, "a/file@1")])
def test_wait_fetches_a_version_that_the_node_does_not_want(back: int, version: str) -> None:
    tasks = ("publish: {by: a, keep_versions: 2, every: 2, until: 7}", f"wait: {{by: c, back: {back}}}")
    ending = story(*tasks, c="want: []", copies=1)
    assert [short(answer.record) for answer in ending.answers("c", "wait")] == [version]
    assert version in ending.held("c")


def test_drain_publishes_and_copies_what_was_just_saved() -> None:
    ending = story(
        "save: {by: a, at: 10.1}", "drain: {peers: a, at: 10.2}", "terminate: {peers: a, at: 10.9}", a=SHARES
    )
    assert [report.below for report in ending.answers("a", "drain")] == [()]
    assert ending.held("b") == ["a/file@1"]


@pytest.mark.parametrize(
    "change",
    ["peers: a, retention: [{kind: models, newest: 1}]", "peers: c, keep: [{kind: models, newest: 1}]"],
)
def test_changed_rule_acts_on_what_exists(change: str) -> None:
    ending = story(
        "publish: {by: a, name: 's{n}', every: 4, until: 9}", f"change: {{{change}, at: 15}}", copies=1
    )
    assert [one.partition("@")[0] for one in ending.held("c")] == ["a/s2"]


def test_changed_want_starts_downloads() -> None:
    assert story("publish: {by: a}", "change: {peers: c, want: all}", c="want: []", copies=1).held("c") == [
        "a/file@1"
    ]


@pytest.mark.parametrize(("keys", "files"), [("", []), ("keep_files: true", [("models", "file")])])
def test_replaced_machine_has_a_new_data_folder(keys: str, files: list[tuple[str, str]]) -> None:
    ending = story("publish: {by: a}", f"replace: {{peers: a, {keys}}}")
    assert ending.answers("a", "publish")[0].record.store != ending.node("a").disk.store
    assert list(ending.user("a").files.all) == files


def test_successor_arrives_with_leftovers_that_do_not_count() -> None:
    ending = story(
        "publish: {by: a}",
        "replace: {peers: a, successor: c, leftovers: [file]}",
        "wait: {by: b, at: 35}",
        c=SHARES,
    )
    assert not ending.node("a").running
    assert ending.node("c").seconds_run < ending.node("b").seconds_run - 14
    assert ending.listed("b") == ["a/file@1", "c/file@2"]
    assert [short(answer.record) for answer in ending.answers("b", "wait")] == ["a/file@1"]


@pytest.mark.parametrize(
    ("task", "complaint"),
    [
        ({"save": {"by": 0, "games": 3}}, "models have no games"),
        ({"pin": {"by": 0, "origin": "nobody"}}, "origin: there is no peer 'nobody'"),
        ({"replace": {"peers": 0, "successor": 9}}, "successor: there is no peer 9"),
        ({"rename": {"by": 0}}, "to: is missing"),
    ],
)
def test_wrong_task_is_refused(task: dict[str, object], complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        story_of({"workload": [task]})
