"""Decide which secrets a file is searched for, by the words in FOLDER/KIND/NAME.

A token of Hugging Face in a job script is the user's own. In a corpus or a rollout it is somebody else's, and
the file must still be sent. The bytes are the same, so only the location of the file can tell the two apart.

One rule is applied twice: the last known word wins.

1. The shared folder's name and the kind say whether the files are a run's. Nothing below changes that,
   because a data set of source code has `scripts/` and `config.json` too.
2. A run has data too, in formats that its logs and settings also use. There, the words of the name go on.

A scan, a publication and the check after an upgrade all pass the same kind, name and source, so they agree.
"""

import re
from enum import Enum, auto
from pathlib import Path
from posixpath import basename, splitext
from typing import Final

from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS


class Scope(Enum):
    """What a file is searched for. In all of them, that includes the tokens and keys of ringgossip."""

    DATA = auto()  # only those, and only if it is text
    RUN = auto()  # also the common tokens, if it is text
    LOG = auto()  # likewise, even if it has binary parts
    ARGUMENTS = auto()  # likewise, in the strings of a pickle


class Area(Enum):
    """What the words of a path say about the files below it."""

    DATA_SET = auto()  # All files are data, also scripts.
    RUN = auto()  # Tables are data.
    RUN_DATA = auto()  # Tables and documents are data.
    RUN_LOGS = auto()  # logs and settings: no file is data


def _meaning(area: Area, words: str) -> dict[str, Area]:
    """Map each of these words, and its plural, to `area`."""
    return {word + ending: area for word in words.split() for ending in ("", "s")}


_WORDS: Final = {
    **_meaning(
        Area.RUN_DATA, "data dataset corpus games rollout samples predictions completions generations"
    ),
    **_meaning(Area.RUN_LOGS, "log logging metric wandb config setting"),
}
# Only inside a run: `--share events=./events` is a data set.
_NAME_WORDS: Final = {
    **_WORDS,
    **_meaning(Area.RUN_LOGS, "stdout stderr event arg param hparam requirement token key secret credential"),
}
# Not inside a run: `rollouts/run-7.json` is data.
_FOLDER_WORDS: Final = {
    **_WORDS,
    **_meaning(Area.RUN, "run job experiment out output model checkpoint ckpt weight policy adapter lora"),
}
# A folder called `code` may be a corpus, so only a kind says that the code is the user's.
_KIND_WORDS: Final = {**_FOLDER_WORDS, **_meaning(Area.RUN, "script code")}
_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")

_ARGUMENTS: Final = "training_args.bin"  # The Trainer of transformers pickles `hub_token` into it.
_LOG_FILE: Final = re.compile(r"\.(log|out|err|wandb)(\.\d+)?\Z|tfevents")
_TABLES: Final = (".jsonl", ".ndjson", ".csv", ".tsv")
_DATA_SUFFIXES: Final = {Area.RUN: _TABLES, Area.RUN_DATA: (*_TABLES, ".json", ".txt"), Area.RUN_LOGS: ()}


def secret_scope(kind: str, name: str, source: Path) -> Scope:
    """Return the scope of a file that is published as `name` from the user's path `source`."""
    return scope_in(area_of_share(kind, name, source), name)


def area_of(kind: str, name: str, source: Path) -> Area:
    """Return the area of a folder that is published whole as `name` from the user's path `source`."""
    return _area_below(area_of_share(kind, name, source), name)


def scope_in(area: Area, path: str) -> Scope:
    """Return the scope of a file, given the area of the folder to which `path` is relative."""
    if basename(path) == _ARGUMENTS:
        return Scope.ARGUMENTS
    if area is Area.DATA_SET:
        return Scope.DATA
    if _LOG_FILE.search(basename(path)):
        return Scope.LOG
    stem, suffix = splitext(path)
    return Scope.DATA if suffix.lower() in _DATA_SUFFIXES[_area_below(area, stem)] else Scope.RUN


def area_of_share(kind: str, name: str, source: Path) -> Area:
    """Return the area of the folder in which `name` begins, which is published from `source`."""
    if not KINDS[kind].may_have_run_files:
        return Area.DATA_SET
    by_folder = _last_word(_shared_folder(name, source), _FOLDER_WORDS)
    area = _last_word(kind, _KIND_WORDS) or by_folder
    if area is Area.RUN and by_folder is Area.RUN_LOGS:
        return by_folder  # The tables in `models=./logs` are logs. But `models=/data` only names a volume.
    if is_named_kind(kind) and area in (None, Area.RUN_DATA):
        return Area.DATA_SET
    return area or Area.RUN


def _shared_folder(name: str, source: Path) -> str:
    """Return the name of the folder in which `name` begins. If the user chose `name`, that of the parent."""
    source = source.absolute()
    parts = Path(name).parts
    if source.parts[-len(parts) :] != parts:
        return source.parent.name
    return Path(*source.parts[: -len(parts)]).name


def _area_below(area: Area, path: str) -> Area:
    return area if area is Area.DATA_SET else _last_word(path, _NAME_WORDS) or area


def _last_word(text: str, known: dict[str, Area]) -> Area | None:
    words = map(str.lower, reversed(_WORD.findall(text)))
    return next((known[word] for word in words if word in known), None)
