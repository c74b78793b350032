"""Find the checkpoint from which a job can resume, for the command `wait --all --delivered`.

Machines A and B each save their part of `step-5/`. B fails before it has sent its part of `step-6/`. The job
must then resume from `step-5/`, and a pointer such as `latest` must name that step again.

`step-6/` has fewer files than the job's previous step, `Step.before`, so its `lacks_files` is set. It is also
partial (`content/steps.py`), and readers wait for the rest, unless the next step shows that the job now has
fewer machines. A step is *broken* if it is partial, or if no living node has one of its files.

`Step.files` is all that the folder has. `Step.saved` leaves out later additions, like an evaluator's results.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final, NamedTuple

from ringgossip._base.text import names_text, quoted
from ringgossip.checkpoints.rules.mirror.expected_files import ExpectedFiles, shape_of
from ringgossip.content.chunks import hash_chunks
from ringgossip.content.manifest import Manifest
from ringgossip.content.order import numbers, pattern_of, position
from ringgossip.content.parts import is_thinner, without_notes
from ringgossip.content.record import Record
from ringgossip.content.saves import partners_of
from ringgossip.content.steps import WHOLE_STEP, Step, Steps, numbered_folders
from ringgossip.problems import Problem, problem
from ringgossip.protocol.peer.queries import Queries

_REPORT_AFTER: Final = 10.0  # seconds since the first machine published its part


class ResumePoint(NamedTuple):
    """The last whole step of a job on several machines."""

    step: Step
    broken: dict[Step, str]  # the steps after it, each with what it lacks

    @property
    def warning(self) -> str:
        """A warning if this step has fewer files than an earlier joint one; else "".

        The job may have become smaller on purpose, or may have lost a machine. Only the user knows.
        """
        step = current = self.step
        # Walk back through the job, to a point at which it became smaller.
        while (previous := current.before) is not None:
            if current.lacks_files and previous.is_joint and not step.has_all_of(previous):
                advice = (
                    "unless the job has fewer ranks now, use that; if it was deleted here, "
                    "`ringgossip wait models NAME --delivered` brings back each file"
                )
                return f"{step.folder} has fewer files than {previous.folder}; {advice}"
            current = previous
        return ""


def why_out_of_reach(query: Queries, record: Record) -> str:
    """Return why a version cannot be fetched, and what to do."""
    if query.is_lost(record):
        earlier = "`rollback` to what `ringgossip versions models` lists, " if record.kind == "models" else ""
        return f"no living node holds it; bring {record.origin} back, {earlier}or go on without it"
    return "only the bucket has it, and no node can read that now; see `ringgossip status`, and try again"


def why_broken(step: Step, is_lost: Callable[[Record], bool]) -> str:
    """Return why no job can resume from a step; empty if one can."""
    if step.is_partial:
        return step.why_partial()
    # Lost files matter here only in a job on several machines, and with an earlier step to go back to.
    # A step before that lacks files counts too: it may have one author only because the other has failed.
    is_of_a_job = step.before is not None and (
        step.is_joint or step.before.is_joint or step.before.lacks_files
    )
    authors = sorted({file.origin for file in step.saved if is_lost(file)}) if is_of_a_job else []
    return f"no living node has the files of {names_text(authors)} in {step.folder}" if authors else ""


def resume_points(steps: Steps, is_lost: Callable[[Record], bool]) -> Iterator[ResumePoint]:
    """Yield the last unbroken step of each job, with the broken steps after it.

    Of several jobs whose steps have one pattern, the latest is always included, and the others only if their
    last step is broken.
    """
    # Each series has the steps of one pattern, the oldest first. `before` links a step to the previous one of
    # its job, so a step that none follows is the last of a job.
    for series in steps.jobs():
        followed = {step.before for step in series}
        for last in (step for step in series if step not in followed):
            step = last
            broken = {}
            while step.before is not None and (why := why_broken(step, is_lost)):
                broken[step] = why
                step = step.before
            if broken or last is series[-1]:
                yield ResumePoint(step, broken)


def broken_step_of(record: Record, point: ResumePoint, steps: Steps) -> str:
    """Return the last broken or expired step with which a file such as `latest` was sent; "" if none.

    A `latest` that was sent with the broken `step-6/` probably names it, and the job cannot resume from
    there. The result is the same if it was sent with `point.step` too: nothing shows which one it names.
    """
    # A first version has overwritten nothing, so there is no earlier content to go back to. `since` is the
    # sequence at which the name was last withdrawn or expired, or 0.
    is_first_version = record.sequence <= record.attrs.since + 1
    if is_first_version or record.attrs.published_at <= _first_published_at(point.step):
        return ""
    pattern = pattern_of(point.step.folder)

    def steps_above(name: str) -> list[str]:
        return [folder for folder in numbered_folders(name) if pattern_of(folder) == pattern]

    # A record's partners are the files that were sent in one save with it.
    folders = {folder for name in partners_of(record) for folder in steps_above(name)}
    if steps_above(record.name):
        return ""  # The file is itself inside a step.
    later = (folder for folder in folders if numbers(folder) > numbers(point.step.folder))
    # `inside` is empty once all files of a folder are withdrawn or expired.
    ended = {folder for folder in later if not steps.inside(folder)}
    return max(ended | (folders & {step.folder for step in point.broken}), key=numbers, default="")


def _first_published_at(step: Step) -> int:
    """Return when the first file of a step was published, in Unix milliseconds."""
    published_at, _saved_at = step.time
    return published_at


def is_content_at(step: Step, name: str, root: bytes) -> bool:
    """Return whether a file outside a step, such as `latest`, had this root when the step was saved."""
    # A record names the files that were sent with it, each with the first bytes of its root.
    prefixes = (partners_of(file).get(name) for file in step.files)
    return any(map(root.startswith, filter(None, prefixes)))


def earlier_pointer(content: bytes, later: Record, broken: str, step: Step) -> bytes | None:
    """Return what a file such as `latest` contained when `step` was saved; None if that is unknown.

    `content` and `later` are the file's present bytes and record, which were sent with the folder `broken`.

    Our trainer has overwritten "step-5" with "step-6". An author keeps no earlier version of its own file, so
    the only copy may have been on the machine that failed. Guess the old content by putting the numbers of
    `step` in place of those of `broken`, and verify the guess by its hash.
    """
    earlier = dict(zip(numbers(broken), numbers(step.folder)))

    def renumber(digits: re.Match[bytes], *, always_pad: bool) -> bytes:
        """Replace one number, and keep its zero padding: `0006` becomes `0005`."""
        number = earlier.get(int(digits[0]), int(digits[0]))
        is_padded = always_pad or digits[0].startswith(b"0")
        return b"%0*d" % (len(digits[0]) if is_padded else 1, number)

    for always_pad in (False, True):  # `1000` may have followed `900` or `0900`.
        guess = re.sub(rb"\d+", partial(renumber, always_pad=always_pad), content)
        # Hash the guess as a publication would. A step's records state the roots of the files sent with them.
        root = Manifest(len(guess), later.chunk_size, hash_chunks(memoryview(guess), later.chunk_size)).root
        if is_content_at(step, later.name, root):
            return guess
    return None


def partial_steps(steps: Steps, wall_time: float, path_of: Callable[[Record], str]) -> list[Problem]:
    """Return a warning for each job whose last step has lacked files for some time.

    `path_of` returns where our mirror has a file, or "" for that of another author.
    """
    return [
        problem("delivery_incomplete", f"{why}, so readers keep {point.step.folder}", _advice(step, path_of))
        for point in resume_points(steps, is_lost=lambda _: False)
        for step, why in point.broken.items()
        if wall_time >= _first_published_at(step) / 1000 + _REPORT_AFTER
    ]


def _advice(step: Step, path_of: Callable[[Record], str]) -> str:
    """Return the advice for a partial step: the command with which the user declares it whole."""
    file = max(step.files, key=lambda file: (bool(path_of(file)), file.size))
    argv = ["ringgossip", "publish", file.kind, path_of(file) or f"./{file.name}", "--name", file.name]
    command = quoted(*argv, "--meta", f"{WHOLE_STEP}=true")
    where = "" if path_of(file) else f" in the mirrored folder of {file.origin}"
    return (
        f"if it is whole as it is, run `{command}`{where}; if a machine of its job is lost, see "
        "`ringgossip help train-on-several-machines`"
    )


def incomplete_save_warnings(models: Iterable[Record]) -> dict[Record, str]:
    """Return a warning for each file of the last step, if that step lacks files that earlier ones have.

    `step-6/` has a model but no optimizer, say. It was sent anyway, because the program may have meant that.
    Files are grouped into steps only by the numbers in their paths, so this is a guess, and only warns.
    """
    # By the pattern of the step's folder ("" if the name itself has the numbers), and the step's numbers.
    by_step: dict[tuple[str, tuple[int, ...]], list[Record]] = {}
    for record in models:
        # A file's step is the innermost numbered folder above it. But if `seed2/step-5/` was published as one
        # artifact, it is the step itself, and `seed2/` is not.
        folder = "" if record.is_folder else "".join(numbered_folders(record.name)[-1:])
        if step := numbers(folder or record.name):
            by_step.setdefault((pattern_of(folder), step), []).append(record)
    series: dict[str, list[list[Record]]] = {}
    for pattern, step in sorted(by_step):
        files = by_step[pattern, step]
        # Leave out notes, such as an evaluator's results: the next step is complete without them.
        if saved := set(without_notes({file.name: file.attrs.modified_ns for file in files})):
            series.setdefault(pattern, []).append([file for file in files if file.name in saved])
    warnings: dict[Record, str] = {}
    for *earlier, last in series.values():
        if lacking := _lacking(last, earlier):
            text = f"the step of {last[0].name} lacks {lacking}, so its save may have been interrupted"
            warnings |= dict.fromkeys(last, text)
    return warnings


def _lacking(last: list[Record], earlier: list[list[Record]]) -> str:
    """Describe the files that the `last` step lacks compared with the `earlier` ones; "" if none."""
    expected = ExpectedFiles()
    for files in earlier:
        expected.learn(shape_of(file.name for file in files))
    shape = shape_of(file.name for file in last)
    if missing := expected.missing_from(shape):
        return f"the usual {names_text(sorted(missing))}"
    # A folder that was published whole has one name, so compare the files inside it with earlier ones.
    alike = (old for files in reversed(earlier) for old in files if pattern_of(old.name) in shape)
    return next((f"files of {old.name}" for old in alike if any(is_thinner(new, old) for new in last)), "")


def supersedes(later: Record, lost: Record) -> bool:
    """Return whether a trainer can resume from `later` instead. Another shard of its step will not do."""
    if lost.kind != "models" or is_thinner(later, lost) or position(later) < position(lost):
        return False
    if pattern_of(later.name) != pattern_of(lost.name) or numbers(later.name) <= numbers(lost.name):
        return False
    # Another file that was written at the same time may be the next rank's.
    if later.origin == lost.origin:
        return later.attrs.published_at > lost.attrs.published_at
    return later.attrs.saved_at > lost.attrs.published_at


def is_of_the_save_before(earlier: Record, lost: Record) -> bool:
    """Return whether a replacement trainer can resume from `earlier`, if any of the next save is lost."""
    if lost.kind != "models" or pattern_of(earlier.name) != pattern_of(lost.name):
        return False
    return numbers(earlier.name) < numbers(lost.name) and earlier.attrs.published_at < lost.attrs.published_at
