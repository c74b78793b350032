"""What `newest` in `retention:` counts as one checkpoint. The names are released behaviour, and frozen."""

import re
from typing import Final

from ringgossip.content.checkpoints import last_file
from ringgossip.content.order import numbers

_STEP: Final = re.compile(r"(?<![a-z])(step|epoch|iter|iteration|checkpoint|ckpt)s?[-_=]?\d", re.IGNORECASE)
_RUN: Final = re.compile(r"(run|exp|experiment|seed|trial|job)(?![a-z])", re.IGNORECASE)
_SHARD: Final = re.compile(r"(rank|shard|part|states?|-of)[-_=]?\d|\.distcp$", re.IGNORECASE)


def checkpoint_of(name: str) -> str:
    """Return the outermost checkpoint folder in a name, with its slash; the name itself if it has none."""
    folders = (name[: slash.end()] for slash in re.finditer("/", name))
    return next((folder for folder in folders if last_file(folder) is not None), name)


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
