"""Read how long a GGUF file says it is.

A file has a header, key-value pairs, a table with the shape, type and offset of each tensor, and then the
tensors. Each part of a split model is such a file. Source: ggml's `docs/gguf.md`, versions 2 and 3.

The table does not state the length of a tensor. That follows from its type, but ggml adds types every year,
and its forks give the same numbers other meanings. So the file's own layout has the last word: tensors lie
back to back, and the distance to the next offset shows how many bytes the others of that type take.
"""

import math
import os
from itertools import pairwise
from typing import BinaryIO, Final, Literal, NamedTuple

from ringgossip.content.kinds import Verdict

_STRING: Final = 8
_ARRAY: Final = 9
_VALUE_BYTES: Final = {0: 1, 1: 1, 2: 2, 3: 2, 4: 4, 5: 4, 6: 4, 7: 1, 10: 8, 11: 8, 12: 8}
_ALIGNMENT_KEY: Final = b"general.alignment"
_DEFAULT_ALIGNMENT: Final = 32
_MAX_NUMBERS: Final = 4_000_000  # A large vocabulary with its merges has 800,000 strings.
_MAX_DIMENSIONS: Final = 64

_MAX_EXTRA_BYTES: Final = 256  # Some types add a scale to each tensor, whatever its size.

# ggml type -> (elements, bytes) of a block, as in gguf 0.19. Q8_1 is left out, because it has had two sizes.
_BLOCKS: Final = {
    0: (1, 4), 1: (1, 2), 2: (32, 18), 3: (32, 20), 6: (32, 22), 7: (32, 24), 8: (32, 34), 10: (256, 84),
    11: (256, 110), 12: (256, 144), 13: (256, 176), 14: (256, 210), 15: (256, 292), 16: (256, 66),
    17: (256, 74), 18: (256, 98), 19: (256, 50), 20: (32, 18), 21: (256, 110), 22: (256, 82), 23: (256, 136),
    24: (1, 1), 25: (1, 2), 26: (1, 4), 27: (1, 8), 28: (1, 8), 29: (256, 56), 30: (1, 2), 34: (256, 54),
    35: (256, 66), 39: (32, 17), 40: (64, 36), 41: (128, 18),
}  # fmt: skip


class _Tensor(NamedTuple):
    offset: int  # among the data
    type: int
    row: int  # the length of its first dimension
    elements: int

    def bytes_by_table(self) -> int | None:
        if self.type not in _BLOCKS:
            return None
        block_elements, block_bytes = _BLOCKS[self.type]
        return self.elements // block_elements * block_bytes


def check(file: BinaryIO, size: int) -> Verdict:
    """Compare a file's size with its table of tensors."""
    start = file.read(8)
    if not any(start):
        return Verdict.TRUNCATED  # `llama-quantize` reserves the header with zeros, and writes it last.
    try:
        return _Header(file, size, "little" if start[4] else "big").check()
    except EOFError:
        return Verdict.TRUNCATED
    except ValueError, RecursionError:
        return Verdict.UNKNOWN


def _end_of(tensors: list[_Tensor], alignment: int) -> tuple[int, bool]:
    """Return where the last of these sorted tensors ends, and whether that is more than a lower bound."""
    if not tensors:
        return 0, True
    last = tensors[-1]
    # The other tensors of its type, each with the bytes until the next begins.
    alike = [
        (tensor, after.offset - tensor.offset)
        for tensor, after in pairwise(tensors)
        if tensor.type == last.type
    ]
    length = last.bytes_by_table()
    if length is not None and all((tensor.bytes_by_table() or 0) <= room for tensor, room in alike):
        return last.offset + length, True
    # A type may have a scale for each row, so only a tensor with rows of the same length can be scaled.
    estimates = (
        (room - alignment - _MAX_EXTRA_BYTES) * last.elements // tensor.elements
        for tensor, room in alike
        if tensor.row == last.row
    )
    return last.offset + max(1, min(estimates, default=0)), False


class _Header:
    """Reads what follows the version. Raises `EOFError` at the file's end, `ValueError` for the unknown."""

    def __init__(self, file: BinaryIO, size: int, order: Literal["little", "big"]) -> None:
        self._file = file
        self._size = size
        self._order = order
        self._numbers = 0

    def check(self) -> Verdict:
        count = self._number(8)
        alignment = self._read_alignment(pairs=self._number(8))
        tensors = sorted(tensor for _ in range(count) if (tensor := self._read_tensor()).elements)
        end, is_exact = _end_of(tensors, alignment)
        padding = -self._file.tell() % alignment if end else 0
        if self._size < self._file.tell() + padding + end:
            return Verdict.TRUNCATED
        return Verdict.WHOLE if is_exact else Verdict.UNKNOWN

    def _read_alignment(self, pairs: int) -> int:
        """Read past the key-value pairs, and return the alignment of the tensors."""
        alignment = _DEFAULT_ALIGNMENT
        for _ in range(pairs):
            length = self._number(8)
            key = self._file.read(min(length, len(_ALIGNMENT_KEY) + 1))
            self._skip(length - len(key))
            value_type = self._number(4)
            if key == _ALIGNMENT_KEY and value_type in _VALUE_BYTES:
                alignment = max(1, self._number(_VALUE_BYTES[value_type]))
            else:
                self._skip_values(value_type, 1)
        return alignment

    def _read_tensor(self) -> _Tensor:
        self._skip_values(_STRING, 1)
        dimensions = self._number(4)
        if dimensions > _MAX_DIMENSIONS:
            raise ValueError("too many dimensions")
        shape = [self._number(8) for _ in range(dimensions)]
        tensor_type = self._number(4)
        return _Tensor(self._number(8), tensor_type, math.prod(shape[:1]), math.prod(shape))

    def _skip_values(self, value_type: int, count: int) -> None:
        if value_type == _STRING:
            for _ in range(count):
                self._skip(self._number(8))
        elif value_type == _ARRAY:
            for _ in range(count):
                self._skip_values(self._number(4), self._number(8))
        elif value_type in _VALUE_BYTES:
            self._skip(count * _VALUE_BYTES[value_type])
        else:
            raise ValueError("an unknown type of value")

    def _number(self, width: int) -> int:
        self._numbers += 1
        if self._numbers > _MAX_NUMBERS:
            raise ValueError("too long a header")
        data = self._file.read(width)
        if len(data) < width:
            raise EOFError
        return int.from_bytes(data, self._order)

    def _skip(self, length: int) -> None:
        if length > self._size or self._file.seek(length, os.SEEK_CUR) > self._size:
            raise EOFError
