"""The state of a file, as far as `stat` shows it."""

import os
import struct
from typing import Final, NamedTuple

_PACKED: Final = struct.Struct("<qqqq")
SIGNATURE_BYTES: Final = _PACKED.size
_COARSE_TICK: Final = 2 * 10**9  # nanoseconds; that of vfat
FINE_TICK: Final = 20 * 10**6  # nanoseconds; twice the longest kernel tick


class Signature(NamedTuple):
    """The `stat` fields that reveal a change to a file without reading it (bytes, nanoseconds)."""

    size: int
    mtime: int
    ctime: int
    inode: int

    @classmethod
    def of(cls, found: os.stat_result) -> Signature:
        return cls(
            found.st_size, _signed(found.st_mtime_ns), _signed(found.st_ctime_ns), _signed(found.st_ino)
        )

    @classmethod
    def unpack(cls, packed: bytes) -> Signature:
        return cls(*_PACKED.unpack(packed))

    @classmethod
    def unpack_all(cls, packed: bytes) -> list[Signature]:
        """Unpack concatenated signatures."""
        return [cls(*fields) for fields in _PACKED.iter_unpack(packed)]

    def pack(self) -> bytes:
        return _PACKED.pack(*self)

    def identity(self) -> tuple[int, int, int]:
        """Return the fields that a rename keeps: all but the ctime. Sidecar bundles store them."""
        return self.size, self.mtime, self.inode

    def same_file(self, other: Signature) -> bool:
        """Return whether the file is unchanged. Ignores ctime, which link, chmod and rename also update."""
        return self.identity() == other.identity()

    @property
    def tick(self) -> int:
        """Nanoseconds for which the file system's clock may stand still. exFAT counts in steps of 10 ms."""
        return FINE_TICK if self.ctime % 10**7 else _COARSE_TICK

    def is_settled(self, now_ns: int) -> bool:
        """Return whether the file system's clock has ticked since the ctime, so a write must change it."""
        return now_ns - self.ctime >= self.tick

    def has_grown_from(self, earlier: Signature) -> bool:
        """Return whether this is the same inode with more bytes. Ignores both times."""
        return self.inode == earlier.inode and self.size > earlier.size

    def without_ctime(self) -> Signature:
        """Return a signature for which `==` compares what `same_file` does."""
        return self._replace(ctime=0)

    def with_wal(self, wal: Signature) -> Signature:
        """Return one signature for a database and its WAL, in which any write to the WAL alters the inode.

        Size and times stay those of the database. Another Python may compute another result.
        The WAL's ctime is left out, because SQLite changes it when root only reads.
        """
        return self._replace(inode=hash((self.inode, wal.without_ctime())))


def _signed(number: int) -> int:
    """Convert a 64-bit number to SQLite's signed range; some overlayfs inodes use all 64 bits."""
    return number if 0 <= number < 2**63 else (number + 2**63) % 2**64 - 2**63
