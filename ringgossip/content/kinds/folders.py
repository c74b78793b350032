"""Check a folder: each file by the checks of its kind, and that no index names a missing shard.

A zip archive is checked whatever its name. Other files, such as settings and vocabularies, are
taken as they are. Checks that older publishers do not make are not made on arrival either.
"""

import json
from collections.abc import Collection, Mapping
from pathlib import Path, PurePosixPath
from typing import Final

from ringgossip.content.folders import Listing
from ringgossip.content.kinds import Inspection, check_arrival, distcp, inspect_source
from ringgossip.content.kinds.models import inspect_if_zip
from ringgossip.content.metadata import Value
from ringgossip.errors import ArtifactRefused
from ringgossip.kinds import KINDS

# Of other kinds every file is looked at.
_CHECKED: Final = {"models": (".safetensors", ".pth", ".pt", ".ckpt", ".bin"), "npz": (".npz",)}
_INDEXES: Final = (".safetensors.index.json", ".bin.index.json")  # of Hugging Face
_MOST_INDEX_BYTES: Final = 64 * 2**20
_MOST_WARNINGS: Final = 5


def inspect_folder(kind: str, top: Path, listing: Listing, unchanged: Collection[str] = ()) -> Inspection:
    """Check what is about to be published, but for files that are `unchanged` since they were checked.

    Raises `ArtifactRefused` with the name of what is not whole.
    """
    if (reason := _missing(top, listing)) is not None:
        raise ArtifactRefused(f"{top} is not a complete checkpoint: {reason}")
    facts: Mapping[str, Value] = {}
    sizes = {one.path: one.size if one.is_file else None for one in listing.entries if not one.is_folder}
    warnings = list(distcp.check_shards(top, sizes))
    checked = _checked(kind, listing)
    for path in checked:
        if path in unchanged:
            continue
        found = inspect_source(kind, top / path)
        warnings += found.warnings
        if len(checked) == 1:
            facts = found.facts
    skipped = {*checked, *unchanged}
    for path, size in sizes.items():
        # A .distcp shard begins like a zip, but is many of them joined.
        if size is not None and path not in skipped and not path.endswith(".distcp"):
            warnings += inspect_if_zip(top / path)
    if len(warnings) > _MOST_WARNINGS:
        more = len(warnings) - _MOST_WARNINGS
        warnings = [*warnings[:_MOST_WARNINGS], f"{more} more of its files have such notes"]
    return Inspection(facts, tuple(warnings))


def check_arrived_folder(kind: str, top: Path, listing: Listing) -> str | None:
    """Return why a folder that has arrived must not become visible, or None."""
    if KINDS[kind].live:
        return f"{kind} come one by one, not as a folder"
    if (reason := _missing(top, listing)) is not None:
        return reason
    for path in _checked(kind, listing):
        if (reason := check_arrival(kind, top / path)) is not None:
            return f"{path}: {reason}"
    return None


def _checked(kind: str, listing: Listing) -> list[str]:
    endings = _CHECKED.get(kind, ("",))
    return [entry.path for entry in listing.entries if entry.is_file and entry.path.endswith(endings)]


def _missing(top: Path, listing: Listing) -> str | None:
    """Return which file another one says there is, and there is not; or None."""
    names = {entry.path for entry in listing.entries if not entry.is_folder}
    for path in sorted(names):
        if path.endswith(_INDEXES):
            for shard in _shards(top / path):
                if str(PurePosixPath(path).parent / shard) not in names:
                    return f"{path} names {shard!r}, which is missing"
        elif path.endswith(".distcp") and not distcp.has_metadata(path, names):
            return f"{path} has no .metadata beside it: publish it when its writer is done"
    return None


def _shards(index: Path) -> list[str]:
    """Return the files in which an index finds its tensors. Raises `ArtifactRefused` for a torn one."""
    try:
        with index.open("rb") as file:
            found = json.loads(file.read(_MOST_INDEX_BYTES))
    except OSError as problem:
        raise ArtifactRefused(f"{index} cannot be read: {problem.strerror}") from None
    except (ValueError, RecursionError):
        raise ArtifactRefused(f"{index} is no whole JSON: publish it when it is written") from None
    shards = found.get("weight_map") if isinstance(found, dict) else None
    return sorted(set(map(str, shards.values()))) if isinstance(shards, dict) else []
