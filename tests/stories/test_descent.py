"""A version replaces only what it descends from: offloaded files, restored disks, and changed lifetimes."""

import pytest

from ringgossip.content.record import EPOCH, ArtifactKey
from ringgossip.protocol.core import Published, PublishRefused
from tests.helpers.cores import give_input
from tests.helpers.lifecycle_stories import play

REUSE = """
    peers: [{name: a}, {name: b, want: [KIND]}, {name: c, want: [KIND], stay: {at: 30}}]
    safety: 70
    workload:
      - publish: {by: a, kind: KIND, size: 4 KiB}
      - offload: {by: a, kind: KIND, copies: 1}
      - replace: {peers: a, at: 12}
      - publish: {by: a, kind: KIND, size: 4 KiB, every: 2, at: 20, until: 23 TERMS}
      - gc: {peers: b, at: 60}
"""


def reuse(kind="models", terms=""):
    return play(REUSE.replace("KIND", kind).replace("TERMS", terms))


@pytest.mark.parametrize("kind", ["models", "files"])
def test_offloaded_file_survives_its_machine_and_its_name_and_is_repaired(kind):
    ending = reuse(kind)
    assert ending.held("b") == ending.held("c") == ["a/file@2", "a/file@4"]


def test_offloaded_file_is_repaired_after_the_lifetime_of_the_next_one():
    ending = reuse(terms=", expires: 5")
    assert ending.held("b") == ending.held("c") == ["a/file@2", "a/file@4"]


@pytest.mark.parametrize("term", ["seconds: 20", "newest: 1", "newest: 1, authors: all"])
def test_later_rule_spares_offloaded_files_until_they_are_ended(term):
    ending = play(f"""
        peers: [{{name: a}}, {{name: b, want: all}}]
        workload:
          - publish: {{by: a, name: gone, size: 4 KiB}}
          - publish: {{by: a, name: reused, size: 4 KiB}}
          - offload: {{by: a, name: gone, copies: 1, at: 8}}
          - offload: {{by: a, name: reused, copies: 1, at: 8}}
          - change: {{peers: a, retention: [{{kind: models, {term}}}], at: 12}}
          - publish: {{by: a, name: reused, size: 4 KiB, at: 15}}
          - publish: {{by: a, name: forced, size: 4 KiB, at: 16}}
          - offload: {{by: a, name: forced, copies: 1, force: true, at: 18}}
          - publish: {{by: a, name: last, size: 4 KiB, expires: 9999, at: 30}}
    """)
    assert ending.listed("b") == ["a/gone@2", "a/last@1", "a/reused@3"]
    assert ending.held("b") == ["a/gone@2", "a/last@1", "a/reused@2", "a/reused@3"]
    author, key = ending.node("a"), ArtifactKey("models", "a", "reused")
    author.awaited[-1] = lambda answer: None
    give_input(author, author.core.withdraw, ticket=-1, key=key, up_to=2)
    ending.world.run(10.0)
    assert ending.listed("b") == ["a/gone@2", "a/last@1"]


def test_offloaded_file_ends_by_a_withdrawal_that_spares_the_newest():
    ending, answers = reuse(), []
    author, key = ending.node("a"), ArtifactKey("models", "a", "file")
    for up_to in (4, 2):
        author.awaited[-up_to] = answers.append
        give_input(author, author.core.withdraw, ticket=-up_to, key=key, up_to=up_to)
        ending.world.run(5.0)
        ending.user("b").gc(force=True)
        ending.world.run(5.0)
        assert ("a/file@2" in ending.held("b")) == (up_to == 4)
    assert list(map(type, answers)) == [PublishRefused, Published]
    assert ending.held("b") == ending.listed("b") == ["a/file@5"]


@pytest.mark.parametrize(("lost", "new"), [(1, 1), (3, 1), (1, 3)], ids=["tied", "behind", "ahead"])
@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize("name", ["g.db", "g.jsonl"])
def test_restored_worker_loses_neither_its_earlier_games_nor_its_new_ones(name, lost, new, seed):
    games = f"by: a, kind: games, name: {name}, size: 4 KiB, metadata: {{{EPOCH}: e}}"
    story = f"""
        peers: [{{name: a}}, {{name: b, want: all}}]
        workload:
          - publish: {{{games}, games: 10, at: 4, every: 2, until: {5 + 2 * lost}}}
          - replace: {{peers: a, backup: 5, at: 14, seconds: 1}}
          - publish: {{{games}, games: 50, at: 17, every: 1, until: {16.5 + new}}}
        faults: [{{partition: {{group: [a], at: 13, seconds: 8}}}}]
    """
    ending = play(story, seed)
    held = [ending.world.games[one.record.root] for one in ending.node("b").disk.holdings.values()]
    assert len(frozenset().union(*held)) == 10 + 10 * lost + 50 * new
    epochs = {one.record.metadata.get(EPOCH) for one in ending.node("b").disk.holdings.values()}
    assert len(epochs) == 2, "the collector tells reused ids apart by the epoch"


def test_file_of_a_restored_trainer_is_a_leftover():
    ending = play("""
        peers: [{name: a, share: [{kind: models}]}, {name: b, want: all}]
        workload:
          - save: {by: a, size: 4 KiB, at: 4}
          - save: {by: a, size: 4 KiB, at: 8.5}
          - save: {by: a, size: 4 KiB, at: 16}
          - replace: {peers: a, backup: 8.51, at: 22}
    """)
    assert ending.listed("b") == ["a/file@3"]
    assert ending.held("b") == ["a/file@1", "a/file@2", "a/file@3"]  # with its history


@pytest.mark.parametrize("rules", ["[{kind: models, seconds: 3600}]", "[]"], ids=["raised", "removed"])
def test_changed_lifetime_reaches_only_what_got_it_from_the_rule(rules):
    ending = play(f"""
        peers: [{{name: a, retention: [{{kind: models, seconds: 20}}]}}, {{name: b, want: all}}]
        workload:
          - publish: {{by: a, name: ruled, size: 4 KiB}}
          - publish: {{by: a, name: given, size: 4 KiB, expires: 20}}
          - change: {{peers: a, retention: {rules}, at: 12}}
    """)
    assert ending.held("b") == ["a/ruled@2"]


def test_author_keeps_an_offloaded_version_that_its_user_has_fetched():
    ending = play("""
        peers: [{name: a}, {name: b, want: [files]}]
        copies: 1
        safety: 70
        workload:
          - publish: {by: a, kind: files, size: 4 KiB}
          - offload: {by: a, kind: files, copies: 1}
          - publish: {by: a, kind: files, size: 4 KiB, at: 14}
          - offload: {by: a, kind: files, copies: 1, at: 18}
          - wait: {by: a, kind: files, origin: a, back: 1, at: 25}
    """)
    assert ending.held("a") == ["a/file@2"]
