"""Decide which secrets a file is searched for, by its kind and its name.

A token of Hugging Face in a job script is the user's own. In a corpus or a rollout it is somebody else's, and
the file must still be sent. The bytes are the same, so only the place of the file can tell the two apart.
"""

import re
from enum import Enum, auto
from posixpath import basename, splitext
from typing import Final

from ringgossip.kind_names import is_named_kind


class Scope(Enum):
    """What a file is searched for. In all of them, that includes the tokens and keys of ringgossip."""

    DATA = auto()  # only those, and only if it is text
    RUN = auto()  # also the common tokens, if it is text
    LOG = auto()  # likewise, even if it has binary parts
    ARGUMENTS = auto()  # likewise, in the strings of a pickle


_RUN_KINDS: Final = ("models", "files")
# Any other name of the user's own is taken for a data set.
_RUN_KIND_WORD: Final = re.compile(r"(?<![a-z])(log|run|job|script|code|config|setting|output)s?(?![a-z])")
_ARGUMENTS: Final = "training_args.bin"  # The Trainer of transformers pickles `hub_token` into it.
_LOG_FILE: Final = re.compile(r"\.(log|out|err|wandb)(\.\d+)?\Z|tfevents")
_NOT_DATA: Final = re.compile(
    r"(?<![a-z])(log|logging|metric|event|arg|config|hparam|token|secret|credential)s?(?![a-z])|keys?\Z"
)
_TABLES: Final = (".jsonl", ".ndjson", ".csv", ".tsv")
_DOCUMENTS: Final = (".json", ".txt")
_DATA_NAME: Final = re.compile(
    r"(?:\A|/)(data|datasets?|corpus|games|rollouts?|samples|predictions|completions|generations)[-_\d]*(/|\Z)"
)


def secret_scope(kind: str, name: str) -> Scope:
    """Return the scope of an artifact's name, or of a path in a folder that is one artifact."""
    is_of_a_run = kind in _RUN_KINDS or (is_named_kind(kind) and _RUN_KIND_WORD.search(kind))
    if not is_of_a_run:
        return Scope.DATA
    if basename(name) == _ARGUMENTS:
        return Scope.ARGUMENTS
    if _LOG_FILE.search(basename(name)):
        return Scope.LOG
    return Scope.DATA if _is_data_of_a_run(name.lower()) else Scope.RUN


def _is_data_of_a_run(name: str) -> bool:
    """A run folder has data too, such as `train.jsonl` or `rollouts/7.json`, but not `metrics.jsonl`."""
    stem, suffix = splitext(name)
    if suffix not in (*_TABLES, *_DOCUMENTS) or _NOT_DATA.search(basename(stem)):
        return False
    if _DATA_NAME.search(stem):
        return True
    return suffix in _TABLES and not _NOT_DATA.search(stem)
