"""A rename must not end the earlier files of a name, also after their author has let go of them."""

from dataclasses import replace

import pytest

from ringgossip.content.catalog import Unlisted
from ringgossip.content.record import EPOCH, VersionAttributes
from ringgossip.games.rules.successors import (
    Comparison,
    Ending,
    NewFiles,
    Period,
    ending,
    has_earlier_files,
)
from ringgossip.protocol.catalog.drafts import draft_of, following, with_epoch
from tests.helpers.artifacts import Origin, manifest_of
from tests.helpers.cores import core, publish_with, quiet, world_of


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
    renamed = origin.record(manifest_of(1), "g.db", attrs=VersionAttributes(renamed=True))
    next_file = origin.record(manifest_of(2), "g.db", sequence=2)
    pin = replace(draft_of(0, renamed), amends=True)
    assert [following(known, pin, Unlisted.NO).attrs.renamed for known in (renamed, next_file)] == [
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("verdict", "same_file", "other_file"),
    [
        (Comparison.HAS_ALL_GAMES, Ending.WITHDRAW, Ending.STOP_DELIVERING),
        (Comparison.CLEANED_UP, Ending.STOP_DELIVERING, Ending.NONE),
        (Comparison.UNKNOWN, Ending.WARN, Ending.WARN),
        (Comparison.OTHER_FILE, Ending.NONE, Ending.NONE),
    ],
)
def test_only_the_same_file_withdraws_a_name(verdict, same_file, other_file):
    assert [ending(verdict, is_same_file=is_same) for is_same in (True, False)] == [same_file, other_file]


def new_files(**appeared):
    files = NewFiles()
    for name, period in appeared.items():
        files.add(name, Period(*period))
        files.set_fingerprints(name, [name, "header"])
    return files


def test_only_files_from_about_the_time_of_the_loss_are_candidates():
    files = new_files(early=(10, 80), slow=(10, 95), queued=(105, 500), late=(120, 121))
    assert list(files.candidates("old", Period(100, 100), ["header"])) == ["slow", "queued"]


def test_file_is_no_copy_of_a_later_one():
    files = new_files(first=(1, 2), second=(3, 4), third=(5, 6))
    assert list(files.candidates("second", Period(7, 7), ["header"])) == ["third"]


def test_file_whose_name_began_to_change_earlier_may_be_a_copy():
    files = new_files(original=(3, 4), copy=(2, 6))
    assert list(files.candidates("original", Period(5, 5), ["header"])) == ["copy"]


def test_renamed_file_is_as_new_as_under_its_old_name():
    files = new_files(early=(1, 2), late=(20, 21), was_early=(22, 22), was_late=(22, 22), was_old=(22, 22))
    for old in "early", "late", "old":
        files.renamed(old, f"was_{old}")
        files.discard(old)
    assert list(files.candidates("lost", Period(23, 23), ["header"])) == ["was_late"]


def test_most_specific_fingerprint_comes_first():
    files = new_files(other=(1, 2), copy=(1, 2))
    assert next(files.candidates("old", Period(3, 3), ["copy", "header"])) == "copy"
