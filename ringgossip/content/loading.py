"""What a program opens to load a model, and which files it then reads. Only names decide.

| weights | a loader opens | series |
|---|---|---|
| `step-5/actor/model.pt` | `step-5` | `step-*` |
| `sync_2/adapter_model.safetensors` | `sync_2` | `sync_*` |
| `actor-5.pt` | `actor-5.pt` | `actor-*.pt` |
| `policy/model.safetensors` beside a `config.json`, or its shards | `policy` | `policy` |
| `pipe/unet/diffusion_pytorch_model.safetensors`, below a `model_index.json` | `pipe` | `pipe` |
| `model.pt` | `model.pt` | `model.pt` |
"""

import re
from collections.abc import Callable, Iterable
from enum import Enum, auto
from fnmatch import fnmatchcase
from posixpath import basename, dirname, join
from typing import Final, NamedTuple

import msgpack

from ringgossip.content.chunks import hash_tagged
from ringgossip.content.counted import checkpoint_folder, usual_folder
from ringgossip.content.order import folders_above
from ringgossip.content.series import numbering_of, possible_series
from ringgossip.content.shards import index_of

_IDENTITY_BYTES: Final = 8
_PIPELINE_FILES: Final = ("model_index.json", "modules.json")  # diffusers, sentence-transformers
_PRETRAINED_CONFIGS: Final = ("config.json", "adapter_config.json")
_PRETRAINED_WEIGHTS: Final = re.compile(
    r"(adapter_|(diffusion_)?pytorch_|tf_|flax_)?model(-\d+-of-\d+)?\.(safetensors|bin|h5|msgpack)"
)
_CONFIGURATION: Final = re.compile(
    r"(.*config.*|h?params|model_index|modules|.*\.index)\.(json|ya?ml|toml)"
    r"|(tokenizer|vocab|merges|spiece|sentencepiece|special_tokens|added_tokens|chat_template).*"
    r"|(modeling|configuration|tokenization)_.*\.py"
)
_LOG: Final = re.compile(r"\.(jsonl|log|out|err|csv)$|\.tfevents\.")
_TEXT: Final = re.compile(r"\.(json|ya?ml|toml|txt|md|py|sh|sha256)$")
_TRAINING_STATE: Final = re.compile(
    r"optim|^opt(?![a-z])|sched|scaler|rng|random_state|training_args|replay|\.examples$|vecnormalize",
    re.IGNORECASE,
)
_SHARD_OF: Final = re.compile(r"-\d{5}-of-(\d{5,6})")  # The padding tells it from `epoch-3-of-10.pt`.
_COUNTER: Final = re.compile(r"\d{1,9}")  # CleanRL ends the folder of a run with the Unix time.
_RANK: Final = re.compile(r"(?<![a-z])((?:rank|shard|part)[-_=]?)\d+", re.IGNORECASE)
_NUMBER_IN_WORD: Final = re.compile(r"[a-z]\d+(\.\w+)*(/|$)", re.IGNORECASE)
_VERSION_NUMBER: Final = re.compile(r"(?<![a-z])v\d+(\.\w+)*(/|$)", re.IGNORECASE)
_SUFFIXES: Final = re.compile(r"(\.[a-z]\w*)+$", re.IGNORECASE)
_WORD: Final = re.compile(r"[a-z][a-z\d]*", re.IGNORECASE)
_COMMON_WORD: Final = re.compile(
    r"(final|model|weights|checkpoint|ckpt|global|steps?|epoch|ep|iter|iteration|episode|update)\d*"
)


class Shape(Enum):
    """Which files a loader reads."""

    FILE = auto()  # The file, and those of its other ranks or shards.
    FOLDER = auto()  # One model's files in the folder. Its subfolders may hold other checkpoints.
    TREE = auto()  # Everything below the folder.


class Location(NamedTuple):
    """Where a loader finds one checkpoint of a model."""

    path: str  # without a slash at its end; empty for the top folder
    shape: Shape
    series: str  # the same for all checkpoints of the model
    step: int | None = None
    is_labelled: bool = False  # A word such as `step` confirms that the number in `path` counts saves.
    possible_series: str = ""  # of `net5.pt`, which only other names can tell from one like `square8.pt`

    @property
    def folder(self) -> str:
        """The folder that has the model's configuration."""
        return dirname(self.path) if self.shape is Shape.FILE else self.path

    def below(self, prefix: str) -> Location:
        """Return the location in a subfolder. `prefix` is empty, or ends in a slash."""
        if not prefix:
            return self
        return self._replace(
            path=(prefix + self.path).removesuffix("/"),
            series=(prefix + self.series).removesuffix("/"),
            possible_series=self.possible_series and prefix + self.possible_series,
        )

    def narrowed(self, path: str, is_file: bool) -> Location:
        """Return the location of one model inside this folder, such as `step-5/actor`."""
        inner = path.removeprefix(self.path).removeprefix("/")
        shape = Shape.FILE if is_file else Shape.TREE
        return self._replace(path=path, shape=shape, series=join(self.series, inner), possible_series="")

    def as_step_of(self, series: str) -> Location:
        """Return the location, now that other names have confirmed its `possible_series`."""
        return self._replace(series=series, step=_step(self.path))


def locate(name: str, is_listed: Callable[[str], bool] = lambda _: False) -> Location:
    """Return the location of the checkpoint that has these weights. `is_listed` tests other names."""
    folder = dirname(name)
    if step_folder := checkpoint_folder(name) or _counted_folder(name):
        return _location(step_folder, Shape.TREE)
    if name.endswith("/"):
        return _location(name, Shape.TREE)
    if _PRETRAINED_WEIGHTS.fullmatch(basename(name)):
        for above in ["", *folders_above(name)]:
            if any(is_listed(above + file) for file in _PIPELINE_FILES):
                return _location(above, Shape.TREE)
        has_config = any(is_listed(join(folder, file)) for file in _PRETRAINED_CONFIGS)
        # The series is the folder's in any case, since the next save may have shards or a configuration.
        of_folder = _location(join(folder, ""), Shape.FOLDER)
        return of_folder if has_config or index_of(name) else of_folder._replace(path=name, shape=Shape.FILE)
    if name.endswith(".distcp"):
        return _location(join(folder, ""), Shape.FOLDER)
    of_file = _location(_without_rank(name), Shape.FILE)._replace(path=name)
    if index_of(name):
        return of_file._replace(path=folder, shape=Shape.FOLDER, is_labelled=False)
    return of_file


def _counted_folder(name: str) -> str:
    """Return the `sync_2/` that directly holds a file, whose own name has no step; else ""."""
    numbering = numbering_of(name)
    is_counted = bool(numbering.step) and all(map(_COUNTER.fullmatch, numbering.step))
    return numbering.checkpoint if is_counted and numbering.checkpoint == f"{dirname(name)}/" else ""


def _location(name: str, shape: Shape) -> Location:
    """Return the location of a file, or of a folder whose name ends in a slash."""
    path = name.removesuffix("/")
    numbering = numbering_of(name)
    has_decimal = any("." in number for number in numbering.step)
    is_in_plain_folder = numbering.checkpoint.endswith("/") and not usual_folder(f"{name}file")
    if has_decimal and is_in_plain_folder and not numbering.is_labelled:
        return Location(path, shape, path)  # `Qwen2.5-0.5B/` and `lr_0.01/` name experiments.
    if numbering.step:
        depth = len(numbering.checkpoint.removesuffix("/").split("/"))
        masked = numbering.series.split("/")[:depth] + path.split("/")[depth:]
        return Location(path, shape, "/".join(masked), _step(numbering.checkpoint), numbering.is_labelled)
    possible = possible_series(name).removesuffix("/")
    if _VERSION_NUMBER.search(name):
        return Location(path, shape, possible, _step(name))
    return Location(path, shape, path, possible_series=possible if _NUMBER_IN_WORD.search(name) else "")


def _step(path: str) -> int:
    """Return the 400 of `epoch=3-step=400-loss=0.25.ckpt`; 0 if the path has only scores and ids."""
    for pattern in r"step[-_=]?(\d+)", r"(?<![\d.])(?<!of-)(\d+)(?![a-z\d]|\.\d)":
        if found := re.findall(pattern, _SUFFIXES.sub("", path), re.IGNORECASE):
            return int(found[-1])
    return 0


def _without_rank(name: str) -> str:
    return join(dirname(name), _RANK.sub(r"\1", _SHARD_OF.sub("", basename(name))))


# --- the files of a model -------------------------------------------------------------------------


def is_configuration(name: str) -> bool:
    """Return whether a loader reads this file beside the weights, as it does `config.json`."""
    return _CONFIGURATION.fullmatch(basename(name)) is not None


def is_log(name: str) -> bool:
    """Return whether programs usually append to a file of this name."""
    return _LOG.search(name) is not None


def is_log_or_text(name: str) -> bool:
    """Return whether a file's name says that it cannot be a model."""
    return is_log(name) or _TEXT.search(name) is not None


def is_training_state(name: str) -> bool:
    """Return whether only a trainer that resumes needs this file."""
    return _TRAINING_STATE.search(basename(name)) is not None


def is_same_model(name: str, other: str) -> bool:
    """Return whether two files are shards or ranks of one model, or `other` is the external data of ONNX."""
    if other in (f"{name}.data", f"{name}_data"):
        return True
    if name.endswith(".distcp") and other.endswith(".distcp"):
        return dirname(name) == dirname(other)
    has_same_count = _SHARD_OF.findall(basename(name)) == _SHARD_OF.findall(basename(other))
    return has_same_count and _without_rank(name) == _without_rank(other)


def shard_total(name: str) -> int:
    """Return the 3 of `model-00001-of-00003.gguf`; 0 if the name is no shard's."""
    found = _SHARD_OF.search(basename(name))
    return 0 if found is None else int(found[1])


def identity_of(contents: Iterable[tuple[str, bytes]]) -> str:
    """Return a checkpoint's identity, given the name and content hash of its weights and configuration."""
    packed = msgpack.packb(sorted(contents))
    return hash_tagged("ringgossip checkpoint identity", packed)[:_IDENTITY_BYTES].hex()


# --- what users call a model ----------------------------------------------------------------------


def own_words(path: str) -> frozenset[str]:
    """Return the words of a path's last component that tell models apart: `actor` of `actor-step5.pt`."""
    words = _WORD.findall(_SUFFIXES.sub("", basename(path)).lower())
    return frozenset(word for word in words if not _COMMON_WORD.fullmatch(word))


def matched_path(path: str, chosen: str) -> str | None:
    """Return `path` up to the components that `chosen` names; None if it names none.

    `chosen` is a path or a glob of one or more components. `actor` also names `actor-5.pt` and `actor.pt`.
    """
    components = path.split("/")
    wanted = [part for part in chosen.split("/") if part not in ("", ".")]
    if not wanted:
        return "" if len(components) == 1 else None  # `.` is the model at the top.
    for end in range(len(wanted), len(components) + 1):
        if all(map(_is_named, components[end - len(wanted) : end], wanted)):
            return "/".join(components[:end])
    return None


def _is_named(component: str, chosen: str) -> bool:
    if component == chosen or fnmatchcase(component, chosen):
        return True
    if not component.startswith(chosen):
        return False
    rest = component.removeprefix(chosen)
    if _SUFFIXES.fullmatch(rest):
        return True
    # `run-2` and `actor_ref` are other models than `run` and `actor`.
    is_of_a_run = bool(numbering_of(component).step) or "final" in rest
    return rest[0] in "-_=" and is_of_a_run and not own_words(rest)
