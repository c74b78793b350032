"""Find the end of a pickle by reading its opcodes. Nothing is executed."""

import os
import pickletools
from typing import BinaryIO, Final

from ringgossip.content.kinds import Verdict

STOP: Final = b"."
_OPCODES: Final = {opcode.code.encode("latin-1"): opcode for opcode in pickletools.opcodes}

_FRAME: Final = b"\x95"
_MAX_OPCODES: Final = 200_000  # A frame has 64 KiB, so this covers 8 GiB and the opcodes of the last frame.
_MAX_SINGLE_OPCODES: Final = 1_000_000
_MIN_OPCODES: Final = 3  # Any file may begin with fewer by chance.
_MAX_LINE: Final = 4096
_LENGTH_BYTES: Final = {
    pickletools.TAKEN_FROM_ARGUMENT1: 1,
    pickletools.TAKEN_FROM_ARGUMENT4: 4,
    pickletools.TAKEN_FROM_ARGUMENT4U: 4,
    pickletools.TAKEN_FROM_ARGUMENT8U: 8,
}


def check(file: BinaryIO, size: int) -> Verdict:
    """Check the first pickle of a file. Anything may follow it, such as a log's next pickle."""
    file.seek(size - 1)
    if file.read(1) == STOP:
        return Verdict.UNKNOWN  # This spares joblib's files, which have raw arrays between their opcodes.
    file.seek(0)
    for count in range(_MAX_SINGLE_OPCODES):
        code = file.read(1)
        if code == STOP:
            return Verdict.WHOLE
        if code not in _OPCODES:
            return Verdict.TRUNCATED if count >= _MIN_OPCODES else Verdict.UNKNOWN
        _skip_argument(file, _OPCODES[code], size)
    return Verdict.UNKNOWN


def has_end(file: BinaryIO, size: int) -> bool:
    """Return whether the pickle that fills the rest of a file is whole. Seeks only forward.

    The last byte of a truncated pickle may look like STOP, so this follows the opcodes, and skips all frames
    but the last (PEP 3154). If there are too many, as in a long pickle without frames, the last byte decides.
    """
    for _ in range(_MAX_OPCODES):
        code = file.read(1)
        if code == STOP or code not in _OPCODES:
            return code == STOP
        if code == _FRAME:
            length = int.from_bytes(file.read(8), "little")
            if file.tell() + length < size:
                file.seek(length, os.SEEK_CUR)
        else:
            _skip_argument(file, _OPCODES[code], size)
    file.seek(max(file.tell(), size - 1))
    return file.read(1) == STOP


def _skip_argument(file: BinaryIO, opcode: pickletools.OpcodeInfo, size: int) -> None:
    """Seek instead of reading: an argument may have gigabytes."""
    if opcode.arg is None:
        return
    length = opcode.arg.n
    if length == pickletools.UP_TO_NEWLINE:
        for _ in range(2 if opcode.name in ("GLOBAL", "INST") else 1):
            file.readline(_MAX_LINE)
        return
    if length in _LENGTH_BYTES:
        length = int.from_bytes(file.read(_LENGTH_BYTES[length]), "little")
    file.seek(min(length, size), os.SEEK_CUR)
