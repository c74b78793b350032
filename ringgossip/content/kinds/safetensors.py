"""Read how long a safetensors file says it is.

A file is 8 bytes with the header's length, the header in JSON, and the tensors. There are no checksums.
Source: the format's description in its README.
"""

import re
from typing import BinaryIO, Final

from ringgossip.content.kinds import Verdict

_MAX_HEADER_BYTES: Final = 100_000_000  # the format's own limit

# Matches the end offset of each tensor in the header; parsing the JSON would take many times the memory. It
# cannot match inside a string, such as a value of `__metadata__`, because quotes are escaped there.
_END_OF_TENSOR: Final = re.compile(rb'"data_offsets"\s*:\s*\[\s*[0-9]{1,20}\s*,\s*([0-9]{1,20})\s*\]')


def stated_size(file: BinaryIO) -> int:
    """Return the size of the whole file; a lower bound if its header is truncated."""
    file.seek(0)
    length = int.from_bytes(file.read(8), "little")
    header = file.read(min(length, _MAX_HEADER_BYTES))
    return 8 + length + max((int(end[1]) for end in _END_OF_TENSOR.finditer(header)), default=0)


def check(file: BinaryIO, size: int) -> Verdict:
    """Compare a file's size with its header."""
    needed = stated_size(file)
    return Verdict.UNKNOWN if size > needed else Verdict.whole_if(size == needed)
