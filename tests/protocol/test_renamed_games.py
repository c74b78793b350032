"""A rename must not end the earlier files of a name, also after their author has let go of them."""

from artifacts import Origin, manifest_of
from cores import core, publish_with, quiet, world_of

from ringgossip.content.record import EPOCH
from ringgossip.protocol.catalog.drafts import draft_of, with_epoch
from ringgossip.protocol.sharing.renames import has_earlier_files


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
