"""Compressed npz files like those of training exporters: board planes, of which nine tenths are zeros."""

import io
import struct
import zlib
from pathlib import Path

import numpy as np
from isal import isal_zlib

_ROW = 1_000_000  # values
_NAME = b"features.npy"
_IN_ZIP64 = 0xFFFFFFFF


def _blocks(data: bytes) -> bytes:
    """Return deflate blocks that refer to nothing before them, and do not end their stream."""
    deflater = zlib.compressobj(wbits=-zlib.MAX_WBITS)
    return deflater.compress(data) + deflater.flush(zlib.Z_FULL_FLUSH)


def save_compressed(path: Path, size: int, *, seed: int) -> None:
    """Write about `size` bytes, below 4 GB. `savez_compressed` takes minutes, so this repeats one row.

    `zipfile` accepts no compressed data, so the three records are written here: PKWARE APPNOTE, section 4.3.
    """
    rng = np.random.default_rng(seed)
    row = np.where(rng.random(_ROW) < 0.1, rng.random(_ROW), 0).astype("<f4").tobytes()
    deflated = _blocks(row)
    rows = max(1, size // len(deflated))
    np.lib.format.write_array_header_1_0(
        header := io.BytesIO(), {"descr": "<f4", "fortran_order": False, "shape": (rows, _ROW)}
    )
    crc = isal_zlib.crc32(header.getvalue())
    for _ in range(rows):
        crc = isal_zlib.crc32(row, crc)
    pieces = [_blocks(header.getvalue()), *[deflated] * rows, zlib.compress(b"", wbits=-zlib.MAX_WBITS)]
    sizes = struct.pack("<HHQQ", 1, 16, header.tell() + rows * len(row), sum(map(len, pieces)))
    member = struct.pack("<5H3I2H", 45, 0, 8, 0, 33, crc, _IN_ZIP64, _IN_ZIP64, len(_NAME), len(sizes))
    directory = b"PK\1\2" + struct.pack("<H", 45) + member + bytes(14) + _NAME + sizes
    with path.open("wb") as file:
        file.writelines([b"PK\3\4" + member + _NAME + sizes, *pieces])
        file.write(directory + b"PK\5\6" + struct.pack("<4H2IH", 0, 0, 1, 1, len(directory), file.tell(), 0))
