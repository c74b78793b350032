"""Rule 7 of a mirror, as a table on `Steps`: which folders lack the files of a machine."""

import pytest

from ringgossip.checkpoints.rules.mirror.joint_steps import with_other_machines
from ringgossip.checkpoints.rules.mirror.replacing import Replacement, ReplacementState
from ringgossip.checkpoints.rules.mirror.resuming import broken_step_of, resume_points
from ringgossip.content.order import latest, mirror_series
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.content.saves import SavedFile, pack_save
from ringgossip.content.steps import Steps
from tests.helpers.artifacts import Origin, manifest_of


class Catalog:
    """The records of a script. `a:NAME` is a file of the author `a`, and a number is a pause in seconds."""

    expired_until = 0

    def __init__(self, script: str) -> None:
        self.records: list[Record] = []
        self.steps = Steps(self)
        now = 1000
        for word in script.split():
            if word.isdigit():
                now += 1000 * int(word)
                continue
            author, name = word.split(":")
            attrs = VersionAttributes(
                published_at=now, modified_ns=now * 10**6, series=mirror_series("models", name)
            )
            self.records.append(Origin(author).record(manifest_of(1), name, "models", attrs=attrs, stamp=now))
            self.steps.replace(None, self.records[-1])
            self.withheld()  # Readers ask after each record, and must get no outdated answer later.

    def latest(self, kind: str, name: str) -> Record | None:
        return latest(record for record in self.records if record.name == name)

    def unlisted(self, record: Record) -> bool:
        return False

    def withheld(self, lacking: str = "") -> set[str]:
        """Return the steps that are not whole on a node that has all files except one."""
        waiting = (
            record
            for record in self.records
            if not self.steps.is_whole(record, lambda file: file.name != lacking)
        )
        return {self.steps.of(record).folder for record in waiting}


FIRST = "a:s1/model a:s1/rank0 b:s1/rank1 30 "
HALF = FIRST + "a:s2/model a:s2/rank0 "
CASES = {
    "a first step": (FIRST, ""),
    "one machine is missing": (HALF, "s2/"),
    "it catches up": (HALF + "90 b:s2/rank1", ""),
    "another takes its place": (HALF + "c:s2/rank1", ""),
    "the job moves to one machine": (HALF + "a:s2/rank1", ""),
    "it gets more ranks": (HALF + "a:s2/rank1 b:s2/rank2", ""),
    "it has become smaller": (HALF + "30 a:s3/model a:s3/rank0", ""),
    "it has skipped one part": (HALF + "30 a:s3/model a:s3/rank0 b:s3/rank1", "s2/"),
    "each machine has sent another step": (HALF + "30 b:s3/rank1", "s2/ s3/"),
    "nested steps": ("a:run1/e1/at10/r0 b:run1/e1/at10/r1 30 a:run1/e2/at20/r0", "run1/e2/at20/"),
    "files beside the steps": (
        "a:gpt2/args0 b:gpt2/args1 a:gpt2/s1/r0 b:gpt2/s1/r1 30 a:gpt2/s2/r0",
        "gpt2/s2/",
    ),
    "a slow save's last file": (
        "a:s1/r0 70 a:s1/r1 b:s1/r2 2 a:s1/index 70 a:s2/r0 70 a:s2/r1 b:s2/r2",
        "s2/",
    ),
    "two trainers with like names": ("a:s1/model a:s1/best b:s1/model b:s1/best 30 a:s2/model", ""),
    "an evaluator's results": ("a:s1/model 15 b:s1/scores 30 a:s2/model", ""),
}


@pytest.mark.parametrize(("script", "withheld"), CASES.values(), ids=CASES)
def test_step_is_withheld_while_it_lacks_files_of_the_one_before(script, withheld):
    assert Catalog(script).withheld() == set(withheld.split())


def test_listed_step_is_not_whole_until_each_part_has_arrived():
    assert Catalog(FIRST).withheld(lacking="s1/rank1") == {"s1/"}


def test_reason_names_the_missing_machine():
    catalog = Catalog(HALF)
    assert catalog.steps.of(catalog.records[-1]).why_partial() == "s2/ lacks the files of b"


def test_pointer_that_was_sent_with_two_broken_steps_belongs_to_the_later():
    steps = Catalog("a:s8/model a:s8/rank0 b:s8/rank1 30 a:s9/model a:s9/rank0 30 b:s10/rank1").steps
    (point,) = resume_points(steps, is_lost=lambda _: False)
    save = pack_save([SavedFile(name, bytes(32), 1) for name in ("s9/model", "s10/rank1", "latest")])
    attrs = VersionAttributes(published_at=10**6, partners=save["latest"])
    pointer = Origin("a").record(manifest_of(1), "latest", "models", attrs=attrs, sequence=2)
    assert broken_step_of(pointer, point, steps) == "s10/"


def test_file_inside_a_step_is_no_pointer_to_a_broken_one():
    steps = Catalog(HALF).steps
    (point,) = resume_points(steps, is_lost=lambda _: False)
    save = pack_save([SavedFile(name, bytes(32), 1) for name in ("s1/model", "s2/model")])
    attrs = VersionAttributes(published_at=10**6, partners=save["s1/model"])
    rewritten = Origin("a").record(manifest_of(1), "s1/model", "models", attrs=attrs, sequence=2)
    assert broken_step_of(rewritten, point, steps) == ""


@pytest.mark.parametrize(
    ("deleted", "state"),
    [("s1/rank0", ReplacementState.REPLACED), ("s1/scores", ReplacementState.NO_SUCCESSOR)],
)
def test_later_step_replaces_only_the_files_that_the_job_saved(deleted, state):
    catalog = Catalog(FIRST + "a:s2/model a:s2/rank0 b:s2/rank1 600 a:s1/scores")
    record = catalog.latest("models", deleted)
    verdict = with_other_machines(
        Replacement([record], ReplacementState.NO_SUCCESSOR, []),
        catalog.steps.of(record),
        catalog.steps,
        is_in_folder=lambda file: True,
        state_of=lambda files: ReplacementState.REPLACED,
    )
    assert verdict.state is state
