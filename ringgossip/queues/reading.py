"""Read a finished file of an outbox, check that it may be sent, and describe it as an item. This blocks."""

import json
import os
import stat
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple
from zlib import crc32

from blake3 import blake3

from ringgossip._base.signature import Signature
from ringgossip.content.kinds.formats import judge
from ringgossip.errors import ArtifactRefused
from ringgossip.queues.rules.finishing import Found
from ringgossip.queues.rules.items import NO_TEXT, Item, is_json_lines
from ringgossip.queues.rules.sent import FileState, Sent
from ringgossip.queues.rules.writers import Writer
from ringgossip.queues.sources import copy_hashed, crc_of, opened, pieces, signature_of
from ringgossip.storage.files.disk import read_bytes
from ringgossip.storage.files.secret_scopes import Area, scope_in
from ringgossip.storage.files.secret_search import KeyTest, search
from ringgossip.storage.published.finished_files import SAMPLE_BYTES, is_log

_GZIP: Final = b"\x1f\x8b"
_SEARCH_BYTES: Final = 1 << 16  # at a time, for the end of the last whole line
_MAX_LINE_BYTES: Final = 64 << 20  # of a last line without a line break


class Read(NamedTuple):
    """A file that may be sent."""

    item: Item | None  # without its number. None if earlier items have all its whole lines.
    state: FileState | None  # None if half a line remains
    content: bytes | None = None  # the item's bytes, if they were to be kept
    is_snapshot: bool = False


class Refused(NamedTuple):
    why: str
    is_secret: bool = False


class Reader:
    """Reads the files of one outbox."""

    def __init__(self, outbox: Path, temporary_path: Callable[[], Path], is_gossip_key: KeyTest) -> None:
        self._outbox = outbox
        self._temporary_path = temporary_path
        self._is_gossip_key = is_gossip_key

    def read(self, path: str, found: Found, earlier: Sent | None, *, keep: bool) -> Read | Refused | None:
        """Return None if the file is no longer the finished one. `earlier` is its path's last item.

        Raises `OSError`.
        """
        source = self._outbox / path
        is_snapshot = found.has_journal
        try:
            with opened(self._outbox, path, self._temporary_path() if is_snapshot else None) as file:
                outcome = self._describe(file, path, found, earlier, keep=keep)
            after = signature_of(source, source.lstat(), with_journal=is_snapshot)
        except FileNotFoundError, NotADirectoryError:
            return None
        except ArtifactRefused as error:
            return Refused(str(error).removeprefix(f"{source} ")) if os.path.lexists(source) else None
        # Whole lines stay as they are while their program appends more.
        has_grown = is_json_lines(path) and after.has_grown_from(found.signature)
        if not after.same_file(found.signature) and not has_grown:
            return None
        return outcome._replace(is_snapshot=is_snapshot) if isinstance(outcome, Read) else outcome

    def _describe(
        self, file: BinaryIO, path: str, found: Found, earlier: Sent | None, *, keep: bool
    ) -> Read | Refused:
        fd, signature = file.fileno(), found.signature
        status = os.fstat(fd)
        size = min(status.st_size, signature.size)  # A snapshot is no larger than its database and journal.
        head = os.pread(fd, min(size, SAMPLE_BYTES), 0)
        tail = os.pread(fd, min(size, SAMPLE_BYTES), max(0, size - SAMPLE_BYTES))
        is_lines = is_json_lines(path) and is_log("", head + b"\n", tail)
        # Each `gzip.open(path, "a")` adds a member, which can be read alone.
        is_text = is_lines or is_log("", head, tail) or head.startswith(_GZIP)
        is_open = found.writer in (Writer.CERTAIN, Writer.LIKELY)
        start, crc_before = _sent_part(file, signature, earlier) if is_text else (0, 0)
        end = size
        if is_lines and (start or is_open or not found.is_renamed):
            end = _end_of_lines(file, start, size, is_open=is_open)
        elif is_open and is_json_lines(path):
            end = start
        elif flaw := judge(file, size, path.rpartition("/")[2]).flaw:
            return Refused(f"it {flaw}")
        state = FileState.of(signature) if end == size else None
        if start == end and (size or is_open):
            return Read(None, state if size else None)

        scope = scope_in(Area.DATA_SET, path)
        if secret := search(partial(read_bytes, fd), end, scope, self._is_gossip_key, [range(start, end)]):
            return Refused(secret.reason, is_secret=True)
        hashing = blake3()
        crc = crc_before if is_text else NO_TEXT
        content = []
        for data in pieces(file, start, end - start):
            hashing.update(data)
            if is_text:
                crc = crc32(data, crc)
            if keep:
                content.append(data)
        is_executable = bool(status.st_mode & stat.S_IXUSR)
        item = Item(path, end - start, signature.mtime, signature.inode, is_executable, hashing.digest())
        item = item._replace(start=start, crc_before=crc_before, crc=crc)
        return Read(item, state, b"".join(content) if keep else None)


def _sent_part(file: BinaryIO, found: Signature, earlier: Sent | None) -> tuple[int, int]:
    """Return how many bytes of a text its earlier items have, and the CRC of those bytes."""
    nothing = 0, 0
    if earlier is None or not earlier.item.end:
        return nothing
    item = earlier.item
    is_lines = is_json_lines(item.path)
    has_grown = found.size > item.end
    if earlier.inode is None:  # A volume's inodes may change at a restart.
        is_same_file = has_grown or found.inode == item.inode
    else:
        is_same_file = found.inode == earlier.inode
    if not is_same_file or not (has_grown or is_lines):
        return nothing
    around_end = os.pread(file.fileno(), 3, item.end - 1)
    if not (is_lines or around_end.startswith(b"\n") or around_end[1:] == _GZIP):
        return nothing
    if copy_hashed(file, item.start, item.size) != item.digest:
        return nothing
    crc = item.crc
    if earlier.inode is None or crc == NO_TEXT:
        crc = crc_of(file, 0, item.end)
        if item.crc not in (crc, NO_TEXT):
            return nothing
    if around_end[:1] != b"\n" and around_end[1:2] == b"\n":  # A program that puts it before each line.
        return item.end + 1, crc32(b"\n", crc)
    return item.end, crc


def _end_of_lines(file: BinaryIO, start: int, size: int, *, is_open: bool) -> int:
    """Return where the last whole line ends. In a closed file, that needs no line break."""
    end = size
    while end > start:
        begin = max(start, end - _SEARCH_BYTES)
        end = begin + os.pread(file.fileno(), end - begin, begin).rfind(b"\n") + 1
        if end > begin:
            break
    if end == size or is_open or size - end > _MAX_LINE_BYTES:
        return end
    try:
        json.loads(b"".join(pieces(file, end, size - end)))
    except ValueError, RecursionError:
        return end
    return size
