"""Warn of delivered checkpoints that a job may be unable to resume from.

These are guesses from names and times, so they only warn. A path gets the first that applies:

1. Its step has fewer files than an earlier one in its folder.
2. It is a folder that lacks files of an earlier one.
3. Several machines save its job, and the share of one is missing or outdated.
4. It is in a folder like `step_5`, of which fewer files have arrived than of an earlier one.
"""

from collections.abc import Iterable, Mapping
from posixpath import basename, dirname

from ringgossip._base.text import names_text
from ringgossip.content.checkpoints import (
    Step,
    is_log,
    is_shard,
    is_step_folder,
    optimizer_stem,
    step_of,
    step_of_file,
)
from ringgossip.content.order import numbers, template
from ringgossip.content.parts import is_note, is_thinner
from ringgossip.content.record import Record
from ringgossip.problems import Problem, problem
from ringgossip.protocol.sharing.ranks import SAME_SAVE, JobSaves, is_of_ranks

_OUTDATED = "is older than the files that other machines have saved beside it, so steps may be mixed"


def torn_steps(delivered: Mapping[str, Record], models: Iterable[Record]) -> dict[str, str]:
    """Return a warning for each suspect path. `models` are the listed ones of all authors."""
    fewer = _with_fewer_files(delivered)
    jobs = JobSaves(models)
    warnings = {
        path: fewer.get(path) or _why_thinner(path, delivered) or _why_partial(path, record, jobs)
        for path, record in delivered.items()
    }
    return _in_partial_folders(delivered) | {path: warning for path, warning in warnings.items() if warning}


def mixed_steps(models: Iterable[Record], wall_time: float) -> list[Problem]:
    """Return one problem for all shards that have missed a save, once they have had time to follow."""
    outdated = JobSaves(models).outdated.items()
    late = [shard for shard, since in outdated if 1000 * wall_time > since + SAME_SAVE]
    if not late:
        return []
    authors = names_text(sorted({shard.origin for shard in late}))
    more = f" (and {len(late) - 1} more)" if len(late) > 1 else ""
    remedy = f"do not resume from it; check {authors}, and give each step a folder of its own"
    return [problem("delivery_incomplete", f"{late[0].name}{more} {_OUTDATED}", remedy)]


def _with_fewer_files(delivered: Mapping[str, Record]) -> dict[str, str]:
    """Return a warning for each file that is later than its folder's last step with all ranks and state."""
    folders: dict[str, dict[tuple[int, ...], list[str]]] = {}
    for path, record in delivered.items():
        if record.kind == "models" and (step := step_of_file(step_of(basename(path)))):
            folders.setdefault(dirname(path), {}).setdefault(step, []).append(path)
    warnings: dict[str, str] = {}
    for steps in folders.values():
        fullest: list[str] = []
        for _, paths in sorted(steps.items()):
            has_parts = any(is_shard(file) or optimizer_stem(file) is not None for file in fullest)
            is_alike = template(basename(paths[0])) in map(template, fullest)
            if len(paths) >= len(fullest):
                fullest = [basename(path) for path in paths]
            elif has_parts and is_alike:
                text = f"the step of {paths[0]} has fewer files than that of {fullest[0]}"
                warnings |= dict.fromkeys(paths, f"{text}, so its save or upload may have been interrupted")
    return warnings


def _in_partial_folders(delivered: Mapping[str, Record]) -> dict[str, str]:
    """Return a warning for the single files of each step folder that lacks names of the last full one."""
    folders: dict[str, set[str]] = {}
    for path, record in delivered.items():
        file = basename(path)
        is_in_a_step = record.kind == "models" and is_step_folder(basename(dirname(record.name)))
        if is_in_a_step and not (is_note(file) or is_log(file)):
            folders.setdefault(dirname(path), set()).add(file)
    warnings: dict[str, str] = {}
    last_full: dict[tuple[str, str], str] = {}
    for folder in sorted(folders, key=numbers):
        run = dirname(folder), template(basename(folder))
        earlier = last_full.get(run, folder)
        has_parts = any(is_shard(file) or optimizer_stem(file) is not None for file in folders[earlier])
        if has_parts and folders[folder] < folders[earlier]:
            text = f"{folder} lacks files of {earlier}, so its save or upload may have been interrupted"
            warnings |= {f"{folder}/{file}": text for file in folders[folder]}
        else:
            last_full[run] = folder
    return warnings


def _why_thinner(path: str, delivered: Mapping[str, Record]) -> str:
    record = delivered[path]
    if not record.life.parts:
        return ""
    step = Step.of(record.kind, record.name)
    unlike = [other for other in delivered if delivered[other].life.parts != record.life.parts]
    for other in reversed(unlike):
        earlier = delivered[other]
        if is_thinner(record, earlier) and step.succeeds(Step.of(record.kind, earlier.name)):
            return f"{path} lacks files of {other}, so its save may have been interrupted"
    return ""


def _why_partial(path: str, record: Record, jobs: JobSaves) -> str:
    if not is_of_ranks(record):
        return ""
    if record.is_folder and jobs.files_of(record):
        remedy = "set `folders: false`, see `ringgossip help pipelines`"
        return f"{path} has the files of only one machine; {remedy}"
    if record in jobs.outdated:
        return f"{path} {_OUTDATED}"
    if (earlier := jobs.fuller_step(record)) is not None:
        return f"{path} is of a save that lacks the files of other machines, unlike {earlier}"
    return ""
