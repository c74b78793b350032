"""Keep the deltas of recent saves on disk, so that no chunk is encoded twice.

The delta of a model with seven billion weights has over 100 MB. Workers request it at different times, and
the history needs it a save later. This is only a cache: it is never synced, and each start empties it.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple
from zlib import crc32

from ringgossip._base.clock import monotonic
from ringgossip._base.descriptors import open_fd
from ringgossip.weights import frames

_MAX_FRAMES: Final = 2**17  # for 128 GiB of weights; their positions take 40 MB of memory
_MAX_FILES: Final = 1024
_ROOM_CHECK_BYTES: Final = 16 << 20
# How long a content's frames stay after their last use.
_GONE_SECONDS: Final = 30.0  # if the content is not stored whole; it may still be arriving
_UNUSED_SECONDS: Final = 600.0  # if only other workers could use them
_HISTORY_SECONDS: Final = 86400.0  # if the history could


class _Position(NamedTuple):
    offset: int
    length: int
    checksum: int
    is_verified: bool


@dataclass(slots=True)
class _File:
    """The frames of one content."""

    path: Path
    positions: dict[tuple[int, bytes], _Position] = field(
        default_factory=dict
    )  # by chunk and its base's hash
    size: int = 0
    room_until: int = 0  # the size up to which the disk is known to have room
    reversible: int = 0  # frames that the history can store
    used_at: float = 0.0


class FrameFiles:
    """The frames of each content, by chunk and base. Thread-safe; methods block, and raise no `OSError`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.has_room: Callable[[int], bool] = lambda size: True  # for this many more bytes
        self._files: dict[bytes, _File] = {}  # by root, the oldest first
        self._count = 0
        self._lock = Lock()
        self.clear()

    def __bool__(self) -> bool:
        return bool(self._files)

    @property
    def size(self) -> int:
        """The bytes on disk. Never blocks."""
        return sum(file.size for file in list(self._files.values()))

    def has(self, root: bytes, index: int, base: bytes) -> bool:
        """Return whether `get` is likely to find a frame. Never blocks."""
        file = self._files.get(root)
        return file is not None and (index, base) in file.positions

    def get(self, root: bytes, index: int, base: bytes, *, only_verified: bool = False) -> bytes | None:
        """Return the frame that makes a chunk from the one with the hash `base`."""
        file = self._files.get(root)
        position = None if file is None else file.positions.get((index, base))
        if file is None or position is None or (only_verified and not position.is_verified):
            return None
        file.used_at = monotonic()
        with suppress(OSError), open_fd(file.path, os.O_RDONLY | os.O_CLOEXEC) as fd:
            frame = os.pread(fd, position.length, position.offset)
            if crc32(frame) == position.checksum:
                return frame
        return None

    def put(self, root: bytes, index: int, base: bytes, frame: bytes | memoryview, is_verified: bool) -> bool:
        """Keep a frame, in place of an earlier one; return False if there is no room.

        It `is_verified` if it was made from hashed chunks, or has been decoded to a chunk that was hashed.
        """
        checksum = crc32(frame)
        with self._lock, suppress(OSError):
            file = self._files.get(root) or _File(self._folder / os.urandom(8).hex())
            if file.size + len(frame) > file.room_until:
                if not self.has_room(_ROOM_CHECK_BYTES):
                    return False
                file.room_until = file.size + len(frame) + _ROOM_CHECK_BYTES
                self._folder.mkdir(mode=0o700, exist_ok=True)
            self._files[root] = file
            file.used_at = monotonic()
            with open_fd(file.path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600) as fd:
                if os.pwrite(fd, frame, file.size) < len(frame):
                    return False
            if (index, base) not in file.positions:
                self._count += 1
                file.reversible += frames.is_reversible(frame)
            file.positions[index, base] = _Position(file.size, len(frame), checksum, is_verified)
            file.size += len(frame)
            while self._count > _MAX_FRAMES or len(self._files) > _MAX_FILES:
                self._delete(next(iter(self._files)))
            return True
        return False

    def rename(self, old: bytes, root: bytes) -> None:
        """Let the frames that were kept under another key, if any, replace those of a content."""
        with self._lock:
            if (file := self._files.pop(old, None)) is not None:
                self._delete(root)
                file.used_at = monotonic()
                self._files[root] = file

    def stored_in_history(self, root: bytes) -> None:
        """Note that the history has taken a content's frames, and serves those that it could store."""
        with self._lock:
            if (file := self._files.get(root)) is None:
                return
            if file.reversible == len(file.positions):
                self._delete(root)
            else:
                file.reversible = 0

    def expire(self, is_stored: Callable[[bytes], bool]) -> None:
        """Delete the frames that are unlikely to be needed. `is_stored` tests for a content's whole file."""
        for root, file in list(self._files.items()):
            seconds = _HISTORY_SECONDS if file.reversible else _UNUSED_SECONDS
            if monotonic() >= file.used_at + (seconds if is_stored(root) else _GONE_SECONDS):
                with self._lock:
                    self._delete(root)

    def release(self) -> bool:
        """Delete the oldest content's frames, to make room; return whether there were any."""
        with self._lock:
            oldest = next(iter(self._files), None)
            if oldest is not None:
                self._delete(oldest)
        return oldest is not None

    def clear(self) -> None:
        """Delete all frames, also those of an earlier process."""
        with self._lock:
            self._files.clear()
            self._count = 0
            shutil.rmtree(self._folder, ignore_errors=True)

    def _delete(self, root: bytes) -> None:
        if (file := self._files.pop(root, None)) is not None:
            self._count -= len(file.positions)
            with suppress(OSError):
                file.path.unlink()
