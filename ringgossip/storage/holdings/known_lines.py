"""Find the lines of a rewritten replica that its version lacks. Everything here blocks.

A loader may shuffle or filter delivered JSON Lines in place. All its lines are then the author's, and nothing
has to be kept. The write has destroyed the replica, so the version is read from its repair.
"""

from collections import Counter
from io import BytesIO
from typing import BinaryIO, Final

from ringgossip.content.chunks import hash_bytes

_MAX_LINES: Final = 2_000_000  # Each takes about 100 bytes of memory.


class KnownLines:
    """The lines of a version. Each excuses one equal line, so a game that was played twice is still kept."""

    def __init__(self) -> None:
        self._counts: Counter[bytes] = Counter()

    def read(self, version: BinaryIO, size: int) -> None:
        """Add the lines of a file's first `size` bytes. Those beyond the limit remain unknown."""
        version.seek(0)
        while size > 0 and len(self._counts) < _MAX_LINES and (line := version.readline(size)):
            self._counts[_digest(line)] += 1
            size -= len(line)

    def lacking(self, lines: bytes) -> bytes:
        """Return those of these lines that are not known, and use the others up."""
        if not self._counts:
            return lines
        lacking = []
        for line in BytesIO(lines):
            digest = _digest(line)
            if self._counts[digest]:
                self._counts[digest] -= 1
            else:
                lacking.append(line)
        return b"".join(lacking)


def _digest(line: bytes) -> bytes:
    return hash_bytes(line.removesuffix(b"\n"))[:16]
