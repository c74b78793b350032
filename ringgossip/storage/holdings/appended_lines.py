"""Keep what a program writes to a replica of JSON Lines, as when it appends through a delivered symlink.

A repair or an update replaces the replica's file, and a program that has it open goes on writing to the old
one. So a file that was written to, or has a writer, gets a hard link in `written/` before it can lose its
name. It is watched there, also across restarts, until no program can write to it any more.

Its new lines are passed on to its *heir*: the plain file that has taken the place of a symlink in a shared
folder. Without one, they go to `rescued/lines/`. A crash may pass lines on twice, but never skips any.

Of a file that the program has rewritten, only the lines that its version lacks are rescued. Finding them has
to wait for the repair of the replica (`known_lines.py`). If none comes, all lines are rescued.
"""

import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from enum import Enum, auto
from io import BufferedReader
from pathlib import Path
from secrets import token_hex
from threading import RLock
from typing import BinaryIO, Final

import msgspec

from ringgossip._base.clock import monotonic
from ringgossip._base.durable import sync_file
from ringgossip._base.log import log
from ringgossip._base.paths import exists
from ringgossip.content.chunks import hash_bytes, hash_stream
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import ArtifactRefused
from ringgossip.storage.files.disk import remove, sync_folder
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.stored_files import StoredFile
from ringgossip.storage.holdings.changed_predecessors import ChangedPredecessors
from ringgossip.storage.holdings.known_lines import KnownLines
from ringgossip.storage.holdings.table import StoredFiles
from ringgossip.storage.layout import Layout

_TAIL_BYTES: Final = 4096
_WRITE_BYTES: Final = 1 << 20
_UNSEEN_WRITER_SECONDS: Final = 3600.0  # Where writers cannot be seen, a file must be idle this long.
_REPAIR_SECONDS: Final = 600.0  # for which a rewritten file waits for its version, if another node has that
_WRITER_SECONDS: Final = 60.0  # for which it waits for its writer: half a shuffle has some lines twice
_MAX_NAME_CHARS: Final = 50  # At 4 bytes each, the whole name still fits into 255 bytes.


class WaitFor(Enum):
    """What a rewritten file may wait for, before its lines are rescued."""

    NOTHING = auto()
    WRITER = auto()
    REPAIR = auto()  # and its writer


class _Watched(msgspec.Struct):
    """The state of a watched file, which is stored beside it. Add fields only with defaults."""

    key: ArtifactKey
    inode: int
    # The version that the file was:
    root: bytes
    size: int
    chunk_size: int
    done: int | None = None  # the leading bytes that need no passing on; None until they are compared
    tail: bytes = b""  # the hash of their end, which shows whether the file was recreated since
    heir: str = ""
    heir_inode: int = 0


class WrittenReplicas:
    """The watched files of one store. Thread-safe. Methods block and raise `OSError`, unless noted."""

    def __init__(self, *, table: StoredFiles, layout: Layout, changed: ChangedPredecessors) -> None:
        self._table = table
        self._changed = changed
        self._layout = layout
        self._top = layout.data / "written"
        self._rescued_top = layout.rescued / "lines"
        self._lock = RLock()
        self._files: dict[ArtifactKey, dict[Path, _Watched]] = {}
        self._active_at: dict[Path, float] = {}
        self._waiting_since: dict[Path, float] = {}  # the rewritten files that have yet to be compared
        self._known: dict[Path, KnownLines] = {}  # of those that were, and may get more lines
        self._rescued = sorted(self._rescued_top.glob("*"))
        for link in sorted(self._top.glob("*.lines")):
            try:
                watched = msgspec.json.decode(link.with_suffix(".json").read_bytes(), type=_Watched)
            except OSError, msgspec.DecodeError:
                self._rescued.append(link)  # A crash or a full disk has kept its state from being stored.
            else:
                self._files.setdefault(watched.key, {})[link] = watched

    def __contains__(self, key: ArtifactKey) -> bool:
        return key in self._files

    def artifacts(self) -> list[ArtifactKey]:
        """Return the artifacts with a watched file. Never blocks."""
        return list(self._files)

    def paths(self, key: ArtifactKey) -> list[Path]:
        """Return the watched files of an artifact. Never blocks."""
        return list(self._files.get(key, ()))

    def is_waiting(self, key: ArtifactKey) -> bool:
        """Return whether a rewritten file of an artifact has yet to be compared. Never blocks."""
        return any(link in self._waiting_since for link in self.paths(key))

    def rescued(self) -> list[Path]:
        """Return the files with lines that reach no other node. Never raises."""
        return list(filter(exists, list(self._rescued)))

    # --- finding written files --------------------------------------------------------------------

    def watch_if_written(self, record: Record, stored: StoredFile) -> bool:
        """Watch a copy that a program has changed, or has open for writing; return whether it is watched."""
        if not is_received_lines(record, stored):
            return False
        is_open = has_writer(stored.path)  # before `lstat`, or a writer could finish between the two
        try:
            found = stored.path.lstat()
        except FileNotFoundError, NotADirectoryError:
            return False
        # A replica that was damaged in an earlier run has no signature.
        is_touched = stored.unsure or (stored.signature.inode and found.st_mtime_ns != stored.signature.mtime)
        if not stat.S_ISREG(found.st_mode) or not (is_open or is_touched or found.st_size != record.size):
            return False
        link = self._top / f"{record.root.hex()[:16]}-{found.st_ino}.lines"
        with self._lock:
            self._top.mkdir(mode=0o700, exist_ok=True)
            _link_or_copy(stored.path, link)
            if link not in self._files.get(record.key, ()):
                watched = _Watched(record.key, found.st_ino, record.root, record.size, record.chunk_size)
                self._files.setdefault(record.key, {})[link] = watched
                self._rescued = [path for path in self._rescued if path != link]
                _save(link, watched)
        return True

    def check_all(self) -> None:
        """Watch each replica that was written to, at one `stat` each. Never raises."""
        for stored in self._table.all_files():
            for record in stored.records[:1]:
                with suppress(OSError):
                    is_lines = is_received_lines(record, stored)
                    if is_lines and (stored.unsure or not stored.is_unmodified(None)):
                        self.watch_if_written(record, stored)

    # --- passing their lines on -------------------------------------------------------------------

    def hand_over(self, key: ArtifactKey, staged: Path, put: Callable[[], Path]) -> None:
        """Copy a file with new lines to `staged`, if there is one. `put` moves that to the heir's path."""
        for link, watched in list(self._files.get(key, {}).items()):
            with link.open("rb") as source:
                start = _first_new_byte(source, watched)
                source.seek(start)
                if not source.readline().endswith(b"\n"):
                    continue
                with staged.open("xb", buffering=0) as target:
                    for lines in _read_lines(source, 0, is_final=False):
                        _write(target, lines)
                    sync_file(target.fileno())
                    end = target.tell()
                inode = staged.stat().st_ino
                heir = put()
                watched.done, watched.tail = end, _tail(source, end)
                self._waiting_since.pop(link, None)
            self._name_heir(key, heir, inode)
            return

    def _name_heir(self, key: ArtifactKey, heir: Path, inode: int) -> None:
        for stored in self._table.versions(key):  # A program may just have opened a later version.
            for record in stored.records[:1]:
                self.watch_if_written(record, stored)
        with self._lock:
            for link, watched in self._files[key].items():
                watched.heir, watched.heir_inode = str(heir), inode
                _save(link, watched)

    def pass_on(
        self, key: ArtifactKey, wait_for: WaitFor = WaitFor.NOTHING, *, awaits_heir: bool = False
    ) -> None:
        """Pass an artifact's new lines on, and let go of the files that can get no more.

        With `awaits_heir`, whole lines are left for `hand_over`. The calls of both must be sequential.
        """
        for link, watched in list(self._files.get(key, {}).items()):
            if not exists(link):
                self._release(link, watched)
                continue
            is_reachable = self._is_replica(watched)
            is_closed = self._is_closed(link)
            with link.open("rb") as source:
                start = _first_new_byte(source, watched)
                source.seek(start)
                line = source.readline()
                is_whole, is_final = line.endswith(b"\n"), is_closed and not is_reachable
                if is_whole and awaits_heir:
                    continue
                if is_whole or (line and is_final):
                    if not start and not self._find_known_lines(link, watched, wait_for):
                        continue
                    watched.done = self._copy_new_lines(link, watched, source, start, is_final=is_final)
                    watched.tail = _tail(source, watched.done)
                    self._active_at[link] = monotonic()
                    _save(link, watched)
            self._waiting_since.pop(link, None)
            if is_final:
                self._release(link, watched)

    def _find_known_lines(self, link: Path, watched: _Watched, wait_for: WaitFor) -> bool:
        """Read the version that a rewritten file was; return False if the file has to wait for that."""
        waited = monotonic() - self._waiting_since.setdefault(link, monotonic())
        if wait_for is not WaitFor.NOTHING and waited < _WRITER_SECONDS and has_writer(link):
            return False
        known = self._lines_of_version(watched)
        if known is None and wait_for is WaitFor.REPAIR and waited < _REPAIR_SECONDS:
            return False
        self._known[link] = known or KnownLines()
        return True

    def _lines_of_version(self, watched: _Watched) -> KnownLines | None:
        """Return the lines that a watched file had; None unless a version of that size or more is intact.

        If its author has begun the file again meanwhile, no line is known.
        """
        for stored in self._table.versions(watched.key):
            if stored.own is not None or stored.size < watched.size or not _is_intact(stored):
                continue
            known = KnownLines()
            with suppress(FileNotFoundError), stored.path.open("rb") as version:
                if _begins_with_version(version, watched):
                    known.read(version, watched.size)
                if _is_intact(stored):  # The program may have rewritten this file too.
                    return known
        return None

    def _copy_new_lines(
        self, link: Path, watched: _Watched, source: BufferedReader, start: int, *, is_final: bool
    ) -> int:
        """Pass on the lines from `start` that the version lacks, durably; return the end of what was read."""
        known = self._known.get(link) or KnownLines()
        with ExitStack() as stack:
            target = None  # It is opened for the first line, because an empty file would fail a drain.
            for lines in _read_lines(source, start, is_final=is_final):
                start += len(lines)
                if lacking := known.lacking(lines):
                    target = target or stack.enter_context(self._open_destination(watched))
                    _write(target, lacking)
            if target is not None:
                sync_file(target.fileno())
        return start

    def _is_replica(self, watched: _Watched) -> bool:
        """Return whether the file still has a name in `replicas/`, through which it can be opened."""
        if any(stored.signature.inode == watched.inode for stored in self._table.versions(watched.key)):
            return True
        predecessors = (stored.path for stored in self._changed.of(watched.key).values())
        for path in (self._layout.replica_path(*watched.key), *predecessors):
            with suppress(FileNotFoundError, NotADirectoryError):
                if path.lstat().st_ino == watched.inode:
                    return True
        return False

    def _is_closed(self, link: Path) -> bool:
        is_open = has_writer(link)
        if is_open is None:
            return monotonic() >= self._active_at.setdefault(link, monotonic()) + _UNSEEN_WRITER_SECONDS
        return not is_open

    def _open_destination(self, watched: _Watched) -> BinaryIO:
        if _can_append(Path(watched.heir), watched.heir_inode):
            return Path(watched.heir).open("ab", buffering=0)
        prefix = watched.key.hash.hex()[:8]
        path = next((path for path in self.rescued() if path.name.startswith(prefix)), None)
        if path is None:
            # The user may have moved an earlier one into a shared folder, which this one must not replace.
            name = watched.key.name.rpartition("/")[2][-_MAX_NAME_CHARS:]
            path = self._rescued_top / f"{prefix}{token_hex(3)}-{name}"
            self._rescued_top.mkdir(parents=True, exist_ok=True)
            path.touch()
            sync_folder(path.parent)
            self._rescued.append(path)
            log.warning("a program writes to %s: its lines are kept in %s", watched.key.text, path)
        return path.open("ab", buffering=0)

    def _release(self, link: Path, watched: _Watched) -> None:
        with self._lock:
            remove(link)
            remove(link.with_suffix(".json"))
            self._active_at.pop(link, None)
            self._waiting_since.pop(link, None)
            self._known.pop(link, None)
            del self._files[watched.key][link]
            if not self._files[watched.key]:
                del self._files[watched.key]


def is_received_lines(record: Record, stored: StoredFile) -> bool:
    """Return whether a copy is JSON Lines to which a delivered symlink may have led."""
    return stored.kind.is_received and record.is_jsonl


def _is_intact(stored: StoredFile) -> bool:
    with suppress(OSError):
        return not stored.unsure and stored.is_unmodified(None)
    return False


def _link_or_copy(file: Path, link: Path) -> None:
    if not (exists(link) and link.samefile(file)):
        try:
            os.link(file, link)
        except OSError as problem:
            shutil.copyfile(file, link.with_suffix(".tmp")).rename(link)
            log.warning("%s is copied, which misses later writes to it: %s", file, problem.strerror)


def _save(link: Path, watched: _Watched) -> None:
    with suppress(OSError):  # Lines are then passed on again after a restart.
        with (temporary := link.with_suffix(".new")).open("wb", buffering=0) as file:
            file.write(msgspec.json.encode(watched))
            sync_file(file.fileno())
        temporary.rename(link.with_suffix(".json"))
        sync_folder(link.parent)


def _first_new_byte(source: BufferedReader, watched: _Watched) -> int:
    """Return where the program's new data begins. In a file that it has rewritten, that is the start."""
    if watched.done is None:
        watched.done = watched.size if _begins_with_version(source, watched) else 0
        watched.tail = _tail(source, watched.done)
    return watched.done if _tail(source, watched.done) == watched.tail else 0


def _begins_with_version(source: BufferedReader, watched: _Watched) -> bool:
    with suppress(ArtifactRefused):  # It is shorter.
        hashes = hash_stream(source, watched.size, watched.chunk_size)
        return Manifest(watched.size, watched.chunk_size, hashes).root == watched.root
    return False


def _tail(source: BufferedReader, end: int) -> bytes:
    length = min(end, _TAIL_BYTES)
    return hash_bytes(os.pread(source.fileno(), length, end - length))


def _can_append(heir: Path, inode: int) -> bool:
    """Return whether the heir is still at its path, and no writer is in the middle of a line."""
    with suppress(OSError):
        if (found := heir.lstat()).st_ino == inode and stat.S_ISREG(found.st_mode):
            with heir.open("rb", buffering=0) as file:
                return not found.st_size or os.pread(file.fileno(), 1, found.st_size - 1) == b"\n"
    return False


def _read_lines(source: BufferedReader, start: int, *, is_final: bool) -> Iterator[bytes]:
    """Yield the lines from `start` on, many at a time. With `is_final`, an unfinished one too."""
    while True:
        source.seek(start)
        lines = source.read(_WRITE_BYTES) + source.readline()
        if not is_final:
            lines = lines[: lines.rfind(b"\n") + 1]
        if not lines:
            return
        start += len(lines)
        yield lines


def _write(target: BinaryIO, lines: bytes) -> None:
    """Append whole lines with one write, because the program may be appending to the target as well."""
    if not lines.endswith(b"\n"):
        lines += b"\n"
    while lines:
        lines = lines[target.write(lines) :]
