"""A rename must not end the earlier files of a name, also after their author has let go of them."""

from dataclasses import replace

from artifacts import Origin, manifest_of
from cores import core, publish_with, quiet, world_of

from ringgossip._base.signature import Signature
from ringgossip.content.catalog import Unlisted
from ringgossip.content.record import EPOCH, Life
from ringgossip.folders.sharing.continuations import possible_continuations
from ringgossip.folders.sharing.renames import InodeRenames, has_earlier_files, likely_files
from ringgossip.protocol.catalog.drafts import draft_of, following, with_epoch


def test_record_of_json_lines_shows_that_its_name_had_an_earlier_file():
    origin, known, verdicts = Origin(), None, []
    for sequence, file in enumerate(("first", "first", "second", "second"), 1):
        content = manifest_of(sequence)
        found = origin.record(content, "s.jsonl", metadata={EPOCH: file})
        draft = with_epoch(known, draft_of(0, found), sequence, is_source_gone=False)
        known = origin.record(content, "s.jsonl", sequence=sequence, metadata=draft.metadata)
        verdicts.append(has_earlier_files(known, held=()))
    assert verdicts == [False, False, True, True]


def test_author_sees_that_a_holder_keeps_an_earlier_version():
    world, verdicts = world_of(*quiet(3, copies=2)), []
    for games in (20, 30, 5):
        record = publish_with(world, 0, "games", "g.db", games)
        world.run(5.0)
        verdicts.append(core(world, 0).query.has_kept_versions(record.key.hash))
    assert verdicts == [False, False, True]


def test_amendment_does_not_carry_the_mark_of_a_rename_to_the_next_file():
    origin = Origin()
    renamed = origin.record(manifest_of(1), "g.db", life=Life(renamed=True))
    next_file = origin.record(manifest_of(2), "g.db", sequence=2)
    pin = replace(draft_of(0, renamed), amends=True)
    assert [following(known, pin, Unlisted.NO).life.renamed for known in (renamed, next_file)] == [
        True,
        False,
    ]


def test_other_names_are_compared_only_around_a_nodes_end():
    gone, living = Origin("gone"), Origin("living")
    names = [(gone, name) for name in "abcde"] + [(living, name) for name in "vwxya"]
    files = [
        origin.record(manifest_of(1), name, life=Life(published_at=at))
        for at, (origin, name) in enumerate(names, 1)
    ]
    pairs = possible_continuations(files, lambda node: node == "living")
    found = {old.name: "".join(new.name for new in later) for old, later in pairs}
    assert found == {"e": "vwx", "d": "evwx", "c": "devwx", "a": "a"}


def test_file_of_a_gone_node_is_compared_with_its_rotated_names():
    names = ["g.jsonl", "g.jsonl.2", "g.jsonl.1", "a.jsonl", "b.jsonl", "c.jsonl"]
    files = [
        Origin().record(manifest_of(1), name, metadata={EPOCH: name}, life=Life(published_at=at))
        for at, name in enumerate(names, 1)
    ]
    assert dict(possible_continuations(files, lambda node: False))[files[0]] == files[1:3]


def test_renamed_file_is_told_from_others_with_its_mtime():
    record = Origin().record(manifest_of(1), "old.jsonl", metadata={EPOCH: "x"}, life=Life(modified_ns=5))
    extra_bytes = {"b.jsonl": 9, "c.jsonl.1": 0, "d.jsonl": -1}
    files = {name: Signature(record.size + extra, 5, 5, 1) for name, extra in extra_bytes.items()}
    assert likely_files(record, files, 3) == ["c.jsonl.1", "b.jsonl"]


def rotated_twice() -> InodeRenames:
    renames = InodeRenames()
    for files in ({"g.db": 1}, {"first.db": 1, "g.db": 2}, {"first.db": 1, "second.db": 2}):
        renames.scanned({"g.db"} - files.keys(), files)
    return renames


def test_each_file_that_a_name_has_had_is_a_candidate():
    renames, candidates = rotated_twice(), []
    while renames.pending:
        candidates.append(renames.pending["g.db"])
        renames.rule_out("g.db")
        renames.scanned([], {})
    assert candidates == ["second.db", "first.db"]


def test_earlier_file_is_followed_once_the_last_one_is_deleted():
    renames = rotated_twice()
    for _ in range(4):
        renames.scanned(["second.db"], {})
    assert renames.pending == {"g.db": "first.db"}
