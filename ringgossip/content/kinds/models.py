"""Check that a checkpoint is complete.

A zip, as `torch.save` writes it, must have its directory and match its CRCs. A safetensors file must have the
size that its header states. Any other file is accepted, with a warning unless it is known to be whole:
`publish` is how the user overrides the verdict of `formats.py`. Nothing is ever unpickled.
"""

from pathlib import Path
from typing import BinaryIO

from ringgossip.content.kinds import Inspection, Verdict, open_steady
from ringgossip.content.kinds.formats import HEAD_BYTES, SAFETENSORS, format_of, judge
from ringgossip.content.kinds.safetensors import stated_size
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
    ".gguf",
    ".onnx",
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
        head = file.read(HEAD_BYTES)
        try:
            if head.startswith(_ZIP) and is_concatenation(file, size):
                return Inspection(warnings=(f"{path.name} is a row of zips: their contents are unchecked",))
            if head.startswith(_ZIP):
                from_torch = path.suffix not in _ZIP_SUFFIXES  # These formats have layouts of their own.
                return Inspection(warnings=_check_zip(file, size, path.name, from_torch=from_torch))
            if format_of(head, path.suffix) is SAFETENSORS:
                _check_size(file, size)
                return Inspection()
        except ArtifactRefused as refusal:
            raise ArtifactRefused(f"{path} is not a complete checkpoint: {refusal}") from None
        verdict, flaw = judge(file, size, path.name)
    if verdict is Verdict.WHOLE:
        return Inspection()
    if verdict is Verdict.TRUNCATED:
        return Inspection(warnings=(f"{path.name} {flaw}: accepted as it is",))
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
            head = file.read(HEAD_BYTES)
            if head.startswith(_ZIP) and not is_concatenation(file, size):
                read_directory(file, size)
            elif format_of(head, path.suffix) is SAFETENSORS:
                _check_size(file, size)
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


def _check_size(file: BinaryIO, size: int) -> None:
    needed = stated_size(file)
    if size != needed:
        raise ArtifactRefused(f"it has {size} bytes, its header needs {needed}")
