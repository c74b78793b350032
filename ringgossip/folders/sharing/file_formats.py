"""Read a file's format, and whether it is whole. CRCs are left to its publication."""

import os
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from ringgossip._base.signature import Signature
from ringgossip.content.kinds import Verdict, open_steady
from ringgossip.content.kinds.formats import HEAD_BYTES, SAFETENSORS, format_of, judge
from ringgossip.content.kinds.zips import read_directory
from ringgossip.errors import ArtifactRefused
from ringgossip.folders.rules.sharing.early import Completeness

DATABASES: Final = (".db", ".sqlite", ".sqlite3")


def has_checkpoint_format(path: Path) -> bool:
    """Return whether a file, which may be growing, begins like a checkpoint. Blocks."""
    with (
        suppress(OSError),
        os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file,
    ):
        found = format_of(file.read(HEAD_BYTES), path.suffix)
        return found is not None and found.is_checkpoint
    return False


def read_form(path: Path, signature: Signature) -> Completeness:
    """Return what this state of a file shows about itself. Blocks."""
    try:
        with open_steady(path) as (file, size):
            if Signature.of(os.fstat(file.fileno())) != signature:
                return Completeness.UNVERIFIED
            form = _form_of(file, size, path.suffix)
            # A program may preallocate a file, and fill in the tensors later.
            has_holes = os.lseek(file.fileno(), 0, os.SEEK_HOLE) < size
            return Completeness.UNVERIFIED if has_holes else form
    except ArtifactRefused:
        return Completeness.UNVERIFIED


def _form_of(file: BinaryIO, size: int, suffix: str) -> Completeness:
    if judge(file, size, suffix).verdict is not Verdict.WHOLE:
        return Completeness.UNVERIFIED
    file.seek(0)
    if format_of(file.read(HEAD_BYTES), suffix) is SAFETENSORS:
        return Completeness.SEALED
    members = read_directory(file, size)  # This refuses all other formats.
    has_pickle = any(member.name.endswith("/data.pkl") for member in members)
    return Completeness.SEALED if has_pickle else Completeness.EXTENSIBLE
