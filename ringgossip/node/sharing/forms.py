"""Read whether a closed file is a whole zip or safetensors file. CRCs are left to its publication."""

import os
from pathlib import Path
from typing import BinaryIO

from ringgossip._base.signature import Signature
from ringgossip.content.kinds import open_steady
from ringgossip.content.kinds.models import check_size, looks_like_safetensors
from ringgossip.content.kinds.stumps import why_stump
from ringgossip.content.kinds.zips import read_directory
from ringgossip.errors import ArtifactRefused
from ringgossip.protocol.sharing.early import Form


def read_form(path: Path, signature: Signature) -> Form:
    """Return what this state of a file shows about itself. Blocks."""
    try:
        with open_steady(path) as (file, size):
            if Signature.of(os.fstat(file.fileno())) != signature:
                return Form.UNVERIFIED
            form = _form_of(file, size)
            # A program may preallocate a file, and fill in the tensors later.
            has_holes = os.lseek(file.fileno(), 0, os.SEEK_HOLE) < size
            return Form.UNVERIFIED if has_holes else form
    except ArtifactRefused:
        return Form.UNVERIFIED


def _form_of(file: BinaryIO, size: int) -> Form:
    if looks_like_safetensors(file.read(9)):
        check_size(file, size)
        return Form.SEALED
    members = read_directory(file, size)
    if not members or why_stump(file, size):
        return Form.UNVERIFIED
    return Form.SEALED if any(member.name.endswith("/data.pkl") for member in members) else Form.EXTENSIBLE
