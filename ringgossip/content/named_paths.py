"""What a mirror's `latest` names, so that `retention:` spares that checkpoint, and readers keep a copy.

Such a file travels with its save, and waits for nothing else. Its record only states the path that its text
means. The pointers of `after:` state a content, and wait for that (`pointers.py`). The file names here are
released behaviour, and frozen.

A symlink to a folder can travel in the same way, under any name: its content is the path, and readers make a
relative link. That is for a folder that its author cannot send as a copy, because other machines fill it too.
Under a name of the user's own, every symlink that stays inside its folder travels like that.
"""

from posixpath import basename, dirname, join, relpath
from typing import Final

from ringgossip.content.names import check_artifact_name
from ringgossip.content.pointers import IS_SYMLINK
from ringgossip.content.record import Record, Scalar
from ringgossip.kind_names import is_named_kind

NAMED_PATH: Final = "points_to"  # the metadata key
_ENCODED_KEY: Final = NAMED_PATH.encode()


def is_pointer_name(name: str) -> bool:
    """Return whether a file is named like DeepSpeed's `latest` or Detectron2's `last_checkpoint`."""
    return basename(name).startswith("latest") or basename(name) == "last_checkpoint"


def meanings(pointer: str, text: str) -> list[str]:
    """Return the paths in a mirror that a pointer's text may mean, the most likely first."""
    path = text.strip().removeprefix("./").removesuffix("/")
    beside = [path, basename(path)]
    if path.isascii() and path.isdigit():
        beside += [f"iter_{path:0>7}", f"global_step_{path}"]  # Megatron, verl
    names = (
        join(dirname(pointer), meaning) for meaning in beside if meaning and not is_pointer_name(meaning)
    )
    return [name for name in names if check_artifact_name(name) is None]


def named_path(record: Record) -> str:
    """Return the file or folder that a version names; empty if it names none."""
    if _ENCODED_KEY not in record.packed_metadata:  # Spares decoding the metadata of nearly all records.
        return ""
    is_pointer = is_pointer_name(record.name) or IS_SYMLINK in record.metadata
    return str(record.metadata.get(NAMED_PATH, "")) if is_pointer else ""


def link_metadata(folder: str) -> dict[str, Scalar]:
    """Return the metadata of a symlink to this folder of its mirror."""
    return {NAMED_PATH: folder, IS_SYMLINK: True}


def link_text(record: Record) -> str:
    """Return what the symlink of a version contains; empty if it is none. It stays inside the folder."""
    path = named_path(record)
    has_links = record.kind == "models" or is_named_kind(record.kind)
    if not path or not has_links or record.is_folder or IS_SYMLINK not in record.metadata:
        return ""
    return "" if check_artifact_name(path) else relpath(f"/{path}", f"/{dirname(record.name)}")


def is_within(name: str, path: str) -> bool:
    """Return whether an artifact is at a named path, or below it."""
    return f"{name}/".startswith(f"{path}/")
