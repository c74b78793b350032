"""What `keep:` and `newest` in `retention:` count as one checkpoint. In doubt it is more files, not fewer.

| files | are one checkpoint if |
|---|---|
| `step-5/model.pt`, `step-5/optimizer.pt` | always: the folder names the step |
| `actor-5.pt`, `critic-5.pt` | they have one step, and were saved together |
| `model.pt`, `optimizer.pt` | they were saved together; beside `step-5.pt` they belong to that |

A trainer writes `config.json` only with its first checkpoint, but all later ones need it. Such a *companion*
stays for as long as the newest weights in or below its folder.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from ringgossip.content.checkpoints import last_file
from ringgossip.content.kinds.models import has_checkpoint_suffix
from ringgossip.content.order import folders_above, numbers
from ringgossip.content.record import Record
from ringgossip.content.saves import partners_of
from ringgossip.content.series import numbering_of
from ringgossip.content.shards import index_of

MAX_COMPANION_BYTES: Final = 64 << 20  # The largest `tokenizer.json` has about half of that.
_RUN: Final = re.compile(r"(run|exp|experiment|seed|trial|job)(?![a-z])", re.IGNORECASE)


class Checkpoint(NamedTuple):
    """What the files of one checkpoint have in common: a path, or else a save and a step."""

    origin: str = ""  # empty for a folder, which several machines may write
    path: str = ""
    published_at: int = 0
    step: tuple[str | int, ...] = ()


def usual_folder(name: str) -> str:
    """Return the outermost folder above a name that a known program writes as a checkpoint; else ""."""
    return next((folder for folder in folders_above(name) if last_file(folder) is not None), "")


def checkpoint_folder(name: str) -> str:
    """Return the checkpoint folder above a name; "" if it has none. A bare number may name a seed."""
    numbering = numbering_of(name)
    is_in_step_folder = numbering.is_labelled and numbering.checkpoint != name
    return usual_folder(name) or (numbering.checkpoint if is_in_step_folder else "")


def checkpoint_of(record: Record, folder_of: Callable[[str], str] = checkpoint_folder) -> Checkpoint:
    """Return the checkpoint of a version. `folder_of` replaces `checkpoint_folder`."""
    name = record.name
    if record.attrs.partners and not folder_of(name) and not numbering_of(name).step:
        steps = (partner for partner in partners_of(record) if numbering_of(partner).step)
        name = max(steps, key=numbers, default=name)
    if folder := folder_of(name):
        return Checkpoint(path=folder)
    if not record.attrs.partners:
        return Checkpoint(record.origin, name)
    step: tuple[str | int, ...] = numbering_of(name).step
    if not step and record.attrs.preexisting and index_of(name) is None:
        step = numbers(name)  # `v1.pt` and `v2.pt` were only found together.
    return Checkpoint(record.origin, published_at=record.attrs.published_at, step=step)


def checkpoint_in(folder: str, name: str) -> str:
    """Return the checkpoint of a name below a folder, which may be one checkpoint or a run with several.

    `run-1/step-5.pth` is a checkpoint, but `epoch-5/rank-1.pth` only a file of one. Neither `folder` nor the
    result ends in a slash.
    """
    title = folder.rpartition("/")[2]
    if numbering_of(title).is_labelled:
        return folder
    path = folder
    for part in name.removeprefix(folder).strip("/").split("/"):
        path = f"{path}/{part}"
        numbering = numbering_of(part)
        if numbering.is_labelled or (numbering.step and _RUN.match(title)):
            return path
    return folder


def has_weights(record: Record) -> bool:
    """Return whether a version may be a model by itself, going by its suffix and size."""
    if record.kind != "models":
        return False
    return record.is_folder or record.size > MAX_COMPANION_BYTES or has_checkpoint_suffix(record.name)


def may_be_companion(record: Record) -> bool:
    """Return whether a version is a companion, provided that its folder has weights."""
    if record.kind != "models" or not record.size:
        return False
    return not has_weights(record) and not numbering_of(record.name).step


def folders_of(name: str) -> list[str]:
    """Return the folders whose companions these weights need: "" for the top, and last their own."""
    return ["", *folders_above(name)]
