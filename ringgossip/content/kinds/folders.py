"""Check a folder: run its kind's checks on each file, and make sure that no shard is missing.

Zip archives are checked whatever their names. Other files, such as configs and vocabularies, are accepted
unchecked. Checks that a published folder may never have had are skipped after download.
"""

import json
from collections.abc import Collection, Mapping
from pathlib import Path, PurePosixPath
from typing import Final

from ringgossip.content.folders import BLOCK_BYTES, DISK_BYTES, Listing
from ringgossip.content.kinds import Inspection, check_arrival, distcp, inspect_source
from ringgossip.content.kinds.models import inspect_if_zip
from ringgossip.content.shards import INDEXES
from ringgossip.content.user_metadata import Value
from ringgossip.errors import ArtifactRefused
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS

# File suffixes that are checked, by kind. For other kinds, every file is checked.
_CHECKED: Final = {"models": (".safetensors", ".pth", ".pt", ".ckpt", ".bin"), "npz": (".npz",)}
_MAX_INDEX_BYTES: Final = 64 * 2**20
_MAX_WARNINGS: Final = 5


def inspect_folder(kind: str, top: Path, listing: Listing, unchanged: Collection[str] = ()) -> Inspection:
    """Check a folder before publication, skipping the files that are `unchanged` since their last check.

    Raises `ArtifactRefused` with the name of the incomplete file.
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
        # A .distcp shard starts like a zip, but is a concatenation of many zips.
        if size is not None and path not in skipped and not path.endswith(".distcp"):
            warnings += inspect_if_zip(top / path)
    if len(warnings) > _MAX_WARNINGS:
        more = len(warnings) - _MAX_WARNINGS
        warnings = [*warnings[:_MAX_WARNINGS], f"{more} more of its files have warnings"]
    # Quotas decide before the listing arrives. The size is enough if it is within a tenth, or a few blocks.
    if (on_disk := listing.disk_bytes()) > max(1.1 * listing.size, 8 * BLOCK_BYTES):
        facts = {**facts, DISK_BYTES: on_disk}
    return Inspection(facts, tuple(warnings))


def check_arrived_folder(kind: str, top: Path, listing: Listing) -> str | None:
    """Return why a downloaded folder must not become visible, or None."""
    if KINDS[kind].live and not is_named_kind(kind):
        return f"{kind} must be published as single files, not as a folder"
    if listing.gaps is None and (reason := _missing(top, listing)) is not None:
        return reason
    for path in _checked(kind, listing):
        if (reason := check_arrival(kind, top / path)) is not None:
            return f"{path}: {reason}"
    return None


def _checked(kind: str, listing: Listing) -> list[str]:
    endings = _CHECKED.get(kind, ("",))
    here = (entry for entry, published in zip(listing.entries, listing.published) if entry == published)
    return [entry.path for entry in here if entry.is_file and entry.path.endswith(endings)]


def _missing(top: Path, listing: Listing) -> str | None:
    """Return a message if a shard named by an index, or a shard's metadata, is missing; else None."""
    names = {entry.path for entry in listing.entries if not entry.is_folder}
    for path in sorted(names):
        if path.endswith(INDEXES):
            for shard in _shards(top / path):
                if str(PurePosixPath(path).parent / shard) not in names:
                    return f"{path} names {shard!r}, which is missing"
        elif path.endswith(".distcp") and not distcp.has_metadata(path, names):
            return f"{path} has no .metadata beside it: publish it when its writer is done"
    return None


def _shards(index: Path) -> list[str]:
    """Return the shard names in an index file. Raises `ArtifactRefused` if it is truncated."""
    try:
        with index.open("rb") as file:
            found = json.loads(file.read(_MAX_INDEX_BYTES))
    except OSError as problem:
        raise ArtifactRefused(f"{index} cannot be read: {problem.strerror}") from None
    except ValueError, RecursionError:
        raise ArtifactRefused(f"{index} is not complete JSON: publish it when it is written") from None
    shards = found.get("weight_map") if isinstance(found, dict) else None
    return sorted(set(map(str, shards.values()))) if isinstance(shards, dict) else []
