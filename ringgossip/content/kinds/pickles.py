"""Find the end of a pickle by reading its opcodes. Nothing is executed."""

import os
import pickletools
from typing import BinaryIO, Final

STOP: Final = b"."
OPCODES: Final = {opcode.code.encode("latin-1"): opcode for opcode in pickletools.opcodes}

_FRAME: Final = b"\x95"
_MAX_OPCODES: Final = 200_000  # A frame has 64 KiB, so this covers 8 GiB and the opcodes of the last frame.
_MAX_LINE: Final = 4096
_LENGTH_BYTES: Final = {
    pickletools.TAKEN_FROM_ARGUMENT1: 1,
    pickletools.TAKEN_FROM_ARGUMENT4: 4,
    pickletools.TAKEN_FROM_ARGUMENT4U: 4,
    pickletools.TAKEN_FROM_ARGUMENT8U: 8,
}


def has_end(file: BinaryIO, size: int) -> bool:
    """Return whether the pickle that fills the rest of a file is whole. Seeks only forward.

    The last byte of a truncated pickle may look like STOP, so this follows the opcodes, and skips all frames
    but the last (PEP 3154). If there are too many, as in a long pickle without frames, the last byte decides.
    """
    for _ in range(_MAX_OPCODES):
        code = file.read(1)
        if code == STOP or code not in OPCODES:
            return code == STOP
        if code == _FRAME:
            length = int.from_bytes(file.read(8), "little")
            if file.tell() + length < size:
                file.seek(length, os.SEEK_CUR)
        else:
            skip_argument(file, OPCODES[code], size)
    file.seek(max(file.tell(), size - 1))
    return file.read(1) == STOP


def skip_argument(file: BinaryIO, opcode: pickletools.OpcodeInfo, size: int) -> None:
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
