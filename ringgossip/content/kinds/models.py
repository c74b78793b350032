"""Check that a checkpoint is complete.

`torch.save` writes a zip, whose directory and CRCs are checked. A `.safetensors` file must have the size that
its header states. Other files, such as the `.pth` and `.pt` of old torch versions, are accepted unchecked
with a warning. Nothing is ever unpickled.
"""

import re
from pathlib import Path
from typing import BinaryIO

from ringgossip.content.kinds import Inspection, open_steady
from ringgossip.content.kinds.zips import check_members, is_concatenation, read_directory
from ringgossip.errors import ArtifactRefused

_ZIP = b"PK\x03\x04"
_ZIP_SUFFIXES = (".zip", ".npz", ".keras", ".pt2")
# An empty file with any other name may be a marker, such as `READY`.
_NEVER_EMPTY = (
    *_ZIP_SUFFIXES,
    ".safetensors",
    ".pth",
    ".pt",
    ".ckpt",
    ".bin",
    ".pkl",
    ".tar",
    ".h5",
    ".distcp",
)


def has_checkpoint_suffix(name: str) -> bool:
    """Return whether a file of this name cannot be whole if it is empty."""
    return Path(name).suffix in _NEVER_EMPTY


def inspect_source(path: Path) -> Inspection:
    """Check `path` as thoroughly as its format allows, CRCs included; warnings say what was not checked.

    Raises `ArtifactRefused` with the reason when it is torn, damaged, or empty and named like a checkpoint.
    """
    with open_steady(path) as (file, size):
        if size == 0 and has_checkpoint_suffix(path.name):
            raise ArtifactRefused(f"{path} is empty: publish it when it is written")
        head = file.read(9)
        try:
            if head.startswith(_ZIP) and is_concatenation(file, size):
                return Inspection(warnings=(f"{path.name} is a row of zips: their contents are unchecked",))
            if head.startswith(_ZIP):
                return Inspection(warnings=_check_zip(file, size, path.name, from_torch=True))
            if looks_like_safetensors(head):
                check_size(file, size)
                return Inspection()
        except ArtifactRefused as refusal:
            raise ArtifactRefused(f"{path} is not a complete checkpoint: {refusal}") from None
    expected = "safetensors file" if path.suffix == ".safetensors" else "zip"
    return Inspection(warnings=(f"{path.name} is not a {expected}: accepted unchecked, it may be torn",))


def inspect_if_zip(path: Path) -> tuple[str, ...]:
    """Check `path` if it is a zip archive, and return warnings. Raises `ArtifactRefused`."""
    with open_steady(path) as (file, size):
        if size == 0 and path.suffix in _ZIP_SUFFIXES:
            raise ArtifactRefused(f"{path} is empty: publish it when it is written")
        try:
            return _check_zip(file, size, path.name, from_torch=False) if file.read(4) == _ZIP else ()
        except ArtifactRefused as refusal:
            raise ArtifactRefused(f"{path} is not a complete zip: {refusal}") from None


def check_arrival(path: Path) -> str | None:
    """Return why a downloaded model is incomplete, or None. Checks only the structure, not the CRCs."""
    try:
        with open_steady(path) as (file, size):
            head = file.read(9)
            if head.startswith(_ZIP) and not is_concatenation(file, size):
                read_directory(file, size)
            elif looks_like_safetensors(head):
                check_size(file, size)
    except ArtifactRefused as refusal:
        return str(refusal)
    return None


def _check_zip(file: BinaryIO, size: int, name: str, *, from_torch: bool) -> tuple[str, ...]:
    members = read_directory(file, size)
    # torch writes CRC 0 where it computed none (`compute_crc32=False`, `skip_data`), and reads no CRCs.
    summed = [member for member in members if member.crc or not member.size]
    warnings = check_members(file, summed)
    if len(summed) < len(members):
        without = f"{len(members) - len(summed)} of its {len(members)} members have no checksum"
        warnings = (*warnings, f"{name}: {without}: accepted, these are unchecked")
    if from_torch and not any(member.name.endswith("data.pkl") for member in members):
        warnings = (*warnings, f"{name} is a whole zip, but not laid out as torch.save does")
    return warnings


# --- safetensors ----------------------------------------------------------------------------------
#
# A file is 8 bytes with the header's length, the header in JSON, and the tensors.
# There are no checksums. Source: the format's description in its README.

MAX_HEADER_BYTES = 100_000_000  # the format's own limit

# Matches the end offset of each tensor in the header; parsing the JSON would take many times the memory. It
# cannot match inside a string, such as a value of `__metadata__`, because quotes are escaped there.
_END_OF_TENSOR = re.compile(rb'"data_offsets"\s*:\s*\[\s*[0-9]{1,20}\s*,\s*([0-9]{1,20})\s*\]')


def looks_like_safetensors(head: bytes) -> bool:
    """Return whether `head`, the first 9 or more bytes of a file, looks like safetensors."""
    return int.from_bytes(head[:8], "little") <= MAX_HEADER_BYTES and head[8:9] == b"{"


def check_size(file: BinaryIO, size: int) -> None:
    """Raise `ArtifactRefused` unless `size`, in bytes, is what the header of `file` needs."""
    file.seek(0)
    length = int.from_bytes(file.read(8), "little")
    header = file.read(length)
    if len(header) < length:
        raise ArtifactRefused("its header is truncated")
    needed = 8 + length + max((int(end[1]) for end in _END_OF_TENSOR.finditer(header)), default=0)
    if size != needed:
        raise ArtifactRefused(f"it has {size} bytes, its header needs {needed}")
