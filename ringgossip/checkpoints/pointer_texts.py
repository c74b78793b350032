"""Read a mirror's `latest` when it is published, and state what it names (`content/named_paths.py`)."""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ringgossip._base.paths import exists
from ringgossip.content.kinds import open_steady
from ringgossip.content.named_paths import NAMED_PATH, is_pointer_name, meanings, named_path
from ringgossip.content.pointers import MAX_POINTER_BYTES
from ringgossip.content.record import Record
from ringgossip.content.user_metadata import with_optional
from ringgossip.errors import ArtifactRefused
from ringgossip.storage.published.prepared import Prepared


def with_named_path(prepared: Prepared, mirror: Path, source: Path, known: Record | None) -> Prepared:
    """Add the statement to a mirror's file, if it is such a pointer. `known` is our last record. Blocks."""
    if not is_pointer_name(prepared.name) or prepared.size > MAX_POINTER_BYTES:
        return prepared
    if known is not None and known.root == prepared.root and (named_path(known) or known.attrs.partners):
        path = named_path(known)  # Other metadata would make a new version, which is of no save.
    else:
        path = _read(mirror, prepared.name, source)
    return (
        replace(prepared, metadata=with_optional(prepared.metadata, NAMED_PATH, path)) if path else prepared
    )


def _read(mirror: Path, name: str, source: Path) -> str:
    # A file that has changed meanwhile is published again.
    with suppress(ArtifactRefused, OSError), open_steady(source) as (file, _):
        text = os.fsdecode(file.read(MAX_POINTER_BYTES))
        return next((path for path in meanings(name, text) if exists(mirror / path)), "")
    return ""
