"""Decide how an author treats a checkpoint that several machines save: rule 7 of `mirror-rules.md`.

Machine A writes `step-5/rank0.pt` to its disk, and machine B writes `step-5/rank1.pt` to its own. A job needs
both parts to resume.

- If each machine publishes `step-5/` as one artifact, readers get only one part. `must_merge` detects that.
- If A deletes its part, other nodes keep their copies until both parts of `step-6/` have a copy.
"""

from collections.abc import Callable, Iterable

from ringgossip.checkpoints.rules.mirror.replacing import Replacement, ReplacementState
from ringgossip.content.parts import lacks_parts
from ringgossip.content.record import Record
from ringgossip.content.steps import SAME_STEP, Step, Steps
from ringgossip.folders.rules.sharing.records import ShareRecords
from ringgossip.protocol.peer.queries import Queries


def must_merge(ours: Record, theirs: Record, counting: Record | None) -> bool:
    """Return whether two machines have saved different files into a folder that each lists as one artifact.

    Of the folder's versions `ours` and `theirs`, readers get only the latest, `counting`. So if this returns
    True, the caller withdraws `ours` and publishes its files singly.
    """
    # `file_names` has hashes of the names inside a folder. Old records lack it.
    if not (ours.attrs.file_names and theirs.attrs.file_names):
        return False
    if abs(ours.attrs.saved_at - theirs.attrs.saved_at) > SAME_STEP:
        return False  # Another run uses the same names.
    if theirs.withdrawn:
        # The other machine has noticed first. It put `file_names` into its withdrawal to signal that, because
        # we may never see the version that it withdrew.
        return True
    later, earlier = (ours, theirs) if counting == ours else (theirs, ours)
    # Merge if readers would lose a file: the later folder has `rank1.pt`, but not `rank0.pt`.
    return lacks_parts(later.attrs.file_names, of=earlier.attrs.file_names)


def step_of_deleted(verdict: Replacement, steps: Steps, is_our_file: Callable[[Record], bool]) -> Step | None:
    """Return the step that deleted files were in, if their expiry depends on other machines; else None.

    It depends on them if the step is joint, or lacks files that the previous step had: another machine's
    part may be yet to arrive.
    """
    step = next(filter(None, map(steps.of, verdict.records)), None)
    if step is None or not (step.is_joint or step.lacks_files):
        return None
    # After a failover, `run-1/` has `step-5.pt` of one trainer and `step-6.pt` of the next, and so looks
    # joint. A successor of ours in the same folder shows that it holds a whole run, and is no step.
    inside = (new for new in verdict.successors if new.name.startswith(step.folder))
    return None if any(map(is_our_file, inside)) else step


def with_other_machines(
    verdict: Replacement,
    step: Step,
    steps: Steps,
    *,
    is_in_folder: Callable[[Record], bool],
    state_of: Callable[[Iterable[Record]], ReplacementState],
) -> Replacement:
    """Judge deleted files of a step by the later steps of all machines, instead of by our own files.

    Otherwise A would expire its part of `step-5/` once its part of `step-6/` has a copy. If B then failed
    with its part of `step-6/` unsent, half of each step would remain.

    If a job goes on with fewer ranks from `step-6/`, that step stays with the last full one, `step-5/`. It
    shows new readers that the equally small steps after it are complete.

    `is_in_folder` says whether our folder has a file, and `state_of` rates a later step's files.
    """
    # `saved` has the files that the job itself wrote. A later step does not replace other files, such as an
    # evaluator's results, unless they have successors of their own.
    lacks_successors = verdict.state > ReplacementState.SUCCESSOR_UNSENT
    if lacks_successors and not {*verdict.records} <= {*step.saved}:
        return verdict
    # The later steps that have a counterpart for every file of this one, the oldest first.
    full = steps.replacing(step, verdict.successors)
    if not any(is_in_folder(file) for other in full for file in other.saved):
        return verdict._replace(state=ReplacementState.NO_SUCCESSOR)
    # The successors are the same author's files in the nearest of them, or else all of its files.
    part = [file for file in full[0].saved if file.origin == verdict.records[0].origin] or full[0].saved
    # The best state counts: one later step that is fully copied is enough.
    state = min(state_of(other.saved) for other in full)
    return Replacement(verdict.records, state, sorted(part, key=lambda file: -file.size))


def is_only_our_part(records: ShareRecords, query: Queries, folder: str, now: float) -> bool:
    """Return whether a folder that we list as one version is only our part of a checkpoint.

    We publish `step-100/` with `rank0.pt`, and another node publishes it with `rank1.pt`. Readers would
    get only one of the two, so both nodes must send their files singly. A withdrawn version of that node
    matters too, because it may have noticed first. A version that is pinned or offloaded stays as it is.
    """
    ours = records.listed(folder)
    if ours is None or ours.attrs.pinned or ours.attrs.offloaded:
        return False
    versions = query.by_precedence(ours.kind, folder)
    of_other_authors = (version for version in versions if version.origin != ours.origin)
    return any(
        must_merge(ours, theirs, records.counting(folder))
        for theirs in of_other_authors
        if theirs.withdrawn or (query.is_living(theirs.origin, now) and not query.unlisted(theirs))
    )
