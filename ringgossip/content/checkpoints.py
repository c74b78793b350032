"""How frameworks name their checkpoints, which file they write last, and which name follows which."""

import re
from typing import Final, NamedTuple

from ringgossip.content.order import is_mirrored, numbers, template
from ringgossip.content.record import Record, series_id

_METRIC: Final = r"(loss|acc|accuracy|ppl|wer|elo|reward|score)"
_LAST_FILES: Final = {
    re.compile(r"checkpoint-\d+"): "trainer_state.json",  # the Hugging Face Trainer
    re.compile(r"global_step_?\d+"): "",  # DeepSpeed
    re.compile(r"iter_\d{7,}"): "metadata.json",  # Megatron
    re.compile(r"checkpoint_(?!20[2-9]\d-?[01]\d-?[0-3]\d(?<!00)$)\d[\d_.-]*"): "",  # Ray; a day names a run
    re.compile(rf"best([-_](model|val|eval|{_METRIC}))*[-_=]+\d+\.\d+"): "",  # named after its score
    re.compile(rf"((model|checkpoint|val|eval)[-_])+{_METRIC}[-_=]+\d+\.\d+"): "",
    re.compile(r"\D*\d+\.\d+\.ckpt"): "",  # Lightning's sharded strategies, with only a score
}
# Orbax uses bare numbers, which also name the folders of seeds and jobs. Only this file tells them apart.
ORBAX_FILE: Final = "_CHECKPOINT_METADATA"
ORBAX_COMMIT: Final = "commit_success.txt"  # written too shortly before the rename for file times to show it
SAFETENSORS_TEMPORARY: Final = ".tmp??????"  # has its full size from the start, and outlives a killed save

_STEP: Final = re.compile(r"(?<![a-z])(step|epoch|iter|iteration|checkpoint|ckpt)s?[-_=]?\d", re.IGNORECASE)
_ONE_STEP: Final = re.compile(
    r"([-_]?(step|epoch|ep|iter|iteration|checkpoint|ckpt)[-_=]?\d+)+", re.IGNORECASE
)
_HAS_STEP: Final = re.compile(rf"(?<![a-z]){_ONE_STEP.pattern}(?![a-z\d])", re.IGNORECASE)
_MEASURED: Final = re.compile(rf"(?<![a-z])({_METRIC}|lr)[-_=]*\d+([._]\d+)?(e-\d+)?", re.IGNORECASE)
_FSDP_PART: Final = re.compile(r"(pytorch_model_fsdp|optimizer)_\d+")  # in one checkpoint of accelerate
_LOG: Final = re.compile(r"\.(out|err|csv|tsv|jsonl|db|sqlite3?)$|tfevents|(?<![a-z])logs?(?![a-z])")
_RUN: Final = re.compile(r"(run|exp|experiment|seed|trial|job)(?![a-z])", re.IGNORECASE)
_RANK: Final = re.compile(r"rank[-_=]?\d+", re.IGNORECASE)
_RANK_OF_JOB: Final = re.compile(rf"{_RANK.pattern}|__\d+_\d+\.distcp$", re.IGNORECASE)
_OPTIMIZER: Final = re.compile(r"(?<![a-z])(optim(i[sz]ers?)?(?![a-z])|opt[-_]?state|opt\.)", re.IGNORECASE)
_MEMBER: Final = re.compile(
    r"(?<![a-z\d])(?:(?:shard|fold|seed|player|agent|worker|expert)[-_=]?\d{1,3}|\dp)(?![a-z\d])",
    re.IGNORECASE,
)
_DAY: Final = re.compile(r"20[2-9]\d-?[01]\d-?[0-3]\d(?<!00)")
_STAGING: Final = re.compile(r"(?<=\d)[-_]te?mp(?=/)|(?<![^/])te?mp[-_](?=[^/]*\d/)")
_FIRST_WORD: Final = re.compile(r"[^\W\d_]*")
_EXTENSION: Final = re.compile(r"\.[a-z][a-z\d]*$|/$")
_SHARD_NUMBER: Final = re.compile(r"(rank|shard|part)[-_=]?\d+|\d+-of-\d+", re.IGNORECASE)
_SHARD: Final = re.compile(r"(rank|shard|part|states?|-of)[-_=]?\d|\.distcp$", re.IGNORECASE)


def last_file(folder: str) -> str | None:
    """Return the file that completes a checkpoint folder: "" if none does, None for any other folder."""
    name = folder.removesuffix("/").rpartition("/")[2]
    return next((file for pattern, file in _LAST_FILES.items() if pattern.fullmatch(name)), None)


def checkpoint_of(name: str) -> str:
    """Return the outermost checkpoint folder in a name, with its slash; the name itself if it has none."""
    folders = (name[: slash.end()] for slash in re.finditer("/", name))
    return next((folder for folder in folders if last_file(folder) is not None), name)


def numbered_folders(name: str) -> list[str]:
    """Return the folders above a name that have a counter of their own, with slashes, the outermost first."""
    return [name[: folder.end()] for folder in re.finditer("[^/]+/(?=.)", name) if numbers(folder[0])]


def checkpoint_in(folder: str, name: str) -> str:
    """Return the checkpoint of a name below a folder, which may be one checkpoint or a run with several.

    `run-1/step-5.pth` is a checkpoint, but `epoch-5/rank-1.pth` only a file of one. In doubt it is the
    folder, because that keeps more. Neither `folder` nor the result ends in a slash.
    """
    title = folder.rpartition("/")[2]
    if _STEP.search(title):
        return folder
    path = folder
    for part in name.removeprefix(folder).strip("/").split("/"):
        path = f"{path}/{part}"
        if _SHARD.search(part):
            break
        if _STEP.search(part) or (numbers(part) and _RUN.match(title)):
            return path
    return folder


def step_of(name: str) -> str:
    """Return what the files of one save share: a numbered folder, or a name without its shard number."""
    if folders := numbered_folders(name):
        outermost = checkpoint_in(folders[0].removesuffix("/"), name)
        return outermost if _STEP.search(outermost) else checkpoint_in(folders[-1].removesuffix("/"), name)
    return _SHARD_NUMBER.sub("*", name)


def step_folder_of(name: str) -> str:
    """Return the folder of the one step that a name is in, like `run/step_5`; empty in doubt."""
    folder = step_of(name)
    title = folder.rpartition("/")[2]
    is_a_step = is_step_folder(title) or _HAS_STEP.search(title)
    is_a_run = _DAY.search(title) or _STEP.search(name.rpartition("/")[2])
    if is_a_run or not is_a_step:
        return ""
    return folder if name.removesuffix("/").startswith(f"{folder}/") else ""


def names_a_rank(name: str) -> bool:
    """Return whether a path has the number of a rank, like `model-rank-1.pth` and `__1_0.distcp`."""
    return _RANK_OF_JOB.search(name) is not None


def optimizer_stem(name: str) -> str | None:
    """Return how the files of an optimizer's save begin: `hex` for `hex_optimizer.pt`; else None."""
    file = name.rpartition("/")[2]
    if file.endswith(".distcp") or names_a_rank(file):
        return ""  # Any shard of a distributed checkpoint may hold that state.
    found = _OPTIMIZER.search(file)
    return None if found is None else file[: found.start()].rstrip("-_.")


def step_of_job(name: str) -> str:
    """Like `step_of`, but the same for all ranks, even if each has a folder of its own."""
    common = _RANK_OF_JOB.sub("rank", name).removesuffix("/")
    step = step_of(common)
    if step_folder_of(common) or not common.startswith(f"{step}/"):
        return _SHARD_NUMBER.sub("*", step)
    # In `gpt2/model_5_rank0.pt` the file counts the steps, and its folder never has a successor.
    has_own_counter = numbers(_SHARD_NUMBER.sub("", common.removeprefix(step)))
    return _SHARD_NUMBER.sub("*", common) if has_own_counter else step


def is_share_of_step(name: str) -> bool:
    """Return whether other ranks may save a name's siblings: `rank1.pt`, or `step_5/rng_state_1.pth`."""
    if names_a_rank(name):
        return True
    if folder := step_folder_of(name):
        return is_of_one_rank(name.removeprefix(folder))
    return is_shard(name) and _STEP.search(name) is not None


def final_name(name: str) -> str:
    """Return a name as it will be once a folder like `step5-tmp/` or `tmp_step5/` is renamed into place."""
    return _STAGING.sub("", name)


def step_of_file(file: str) -> tuple[int, ...]:
    """Return the counters that the files of one save share: those of `G_5.pt`, `D_5.pt` and `5_rank1.pt`."""
    share = _SHARD_NUMBER if _STEP.search(file) else _RANK
    return _counters(share.sub("", file))


def kin_of(name: str) -> str:
    """Return a name's folder, first word and extension: `run-1/epoch/m*.pt` for `run-1/epoch_3/m-x7k.pt`."""
    *folders, file = name.removesuffix("/").split("/")
    path = [_FIRST_WORD.findall(folder)[0] if _STEP.search(folder) else folder for folder in folders]
    return "/".join([*path, _FIRST_WORD.findall(file)[0]]) + "*" + "".join(_EXTENSION.findall(name))


def kin_series(record: Record) -> int:
    """Return the series of an end that says: a later model of its kin replaces this one."""
    return series_id(record.kind, f"\0kin\0{kin_of(record.name)}")


def all_series(record: Record) -> list[int]:
    """Return the series in which a version may replace others."""
    if record.kind == "models" and is_mirrored(record):
        return [record.series, kin_series(record)]
    return [record.series] if record.series else []


def is_shard(file: str) -> bool:
    """Return whether a file's name says that it is one of several parts, like `model-rank-1.pth`."""
    return _SHARD_NUMBER.search(file) is not None


def is_log(file: str) -> bool:
    """Return whether a file's name says that it is a log, a table or a database."""
    return _LOG.search(file) is not None


def is_step_folder(title: str) -> bool:
    """Return whether a folder is named like `step_500`, `000500` or `x.ckpt`. A bare `500` may be a seed."""
    return _ONE_STEP.fullmatch(title) is not None or re.fullmatch(r"0\d{4,}|.+\.ckpt", title) is not None


def is_of_one_rank(path: str) -> bool:
    """Return whether a file of a checkpoint may be one rank's own, like `rng_state_1.pth`. In doubt it is."""
    return bool(numbers(path))


class Step(NamedTuple):
    """What tells whether one name follows another."""

    template: str
    counters: list[tuple[int, ...]]  # of each part of a model's path
    run: str  # the parent of a numbered checkpoint folder: one seed of a sweep does not replace another
    ranks: list[str]  # Nor does the file of one rank, or of one of several models that train side by side.

    @classmethod
    def of(cls, kind: str, name: str) -> "Step":
        """Return the step of a name. Only those of models have an order."""
        if kind != "models":
            return cls(template(name), [], "", [])
        name = final_name(name)
        counters = [_counters(part) for part in name.removesuffix("/").split("/")]
        members = _MEMBER.findall(name) if _STEP.search(name) else []  # In `agent_5.pt`, 5 may be the step.
        return cls(template(name), counters, _run_of(checkpoint_of(name)), _RANK.findall(name) + members)

    def goes_back(self, old: "Step") -> bool:
        """Return whether this is an earlier step of the same name, as after a resume that has failed."""
        return self.template == old.template and self.counters < old.counters

    def succeeds(self, old: "Step") -> bool:
        """No part may go back: `run-2/step-1` is a new run. A folder also succeeds files published singly."""
        is_whole = self.template.endswith("/") and old.template.startswith(self.template)
        rises = [new > before for new, before in zip(self.counters, old.counters) if new != before]
        is_higher = not self.counters or (bool(rises) and all(rises))
        is_same_writer = self.run == old.run and (is_whole or self.ranks == old.ranks)
        return is_higher and is_same_writer and (is_whole or self.template == old.template)


def _counters(part: str) -> tuple[int, ...]:
    """Beside a step, a labelled score is no counter even without a point: `loss_90_epoch_3`."""
    return numbers(_MEASURED.sub("", part) if _STEP.search(part) else part)


def _run_of(checkpoint: str) -> str:
    parent, _, folder = checkpoint.removesuffix("/").rpartition("/")
    if not checkpoint.endswith("/") or not numbers(folder):
        return ""
    above, _, title = parent.rpartition("/")
    is_inside_a_save = _ONE_STEP.fullmatch(title) or _FSDP_PART.fullmatch(folder)  # `epoch_1/global_step9/`
    return above if is_inside_a_save else parent
