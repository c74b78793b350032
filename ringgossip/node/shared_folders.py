"""Publish the finished files in shared folders, once per distinct content.

A thread scans each folder twice a second, without opening files. A file is finished once it has been
unchanged for the settle time. A file that was renamed into place after its last write is finished at the
second scan. The store checks the file again after hashing it, which catches a writer that was merely slow. A
live database is never finished: it is published whenever it or its WAL has changed, as often as the snapshot
pacer allows.

Symlinks are followed only within the folder, and the store checks this again when it opens a file
(`storage.inside`). Matching files that cannot be published are logged, and a refused file is retried when it
changes. Files that fit no `match:` are logged too, because a typo in a pattern would otherwise be noticed
only after the machine is gone.

With `folders: true` whole folders are published instead. Models and npz that finish in one scan are
published in order of their modification times; with `as:`, one at a time as versions of one name.
"""

import os
import shlex
import stat
import subprocess
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from itertools import islice
from os import scandir
from pathlib import Path
from typing import Any, Final

import trio

from ringgossip._base.log import log
from ringgossip.config import ShareFolder
from ringgossip.config.settings import SshHost
from ringgossip.content.chunks import TINY_BYTES
from ringgossip.content.folders import Entry
from ringgossip.content.kinds.distcp import METADATA
from ringgossip.content.metadata import check_artifact_name
from ringgossip.errors import (
    ArtifactRefused,
    OperationFailed,
    PeerGone,
    SnapshotPostponed,
    StoreError,
    TimedOut,
    UsageError,
)
from ringgossip.events import Event, SnapshotDeferred, StorageTrouble
from ringgossip.kinds import KINDS
from ringgossip.net.routes.ssh import complaint, login_of
from ringgossip.net.thread_pools import Workers
from ringgossip.node.publisher import Outcome, Publication
from ringgossip.node.renames import Look, Renames, identity
from ringgossip.node.share_records import ShareRecords
from ringgossip.storage.disk import Signature
from ringgossip.storage.folders import list_folder, scan, signature
from ringgossip.storage.snapshots.helper import SnapshotPacer

# --- whole folders ----------------------------------------------------------------------------
# Find the finished subfolders of a shared folder, so that each can be published as one version.
#
# Every matching folder is scanned with all its files. It is finished when it was renamed into place, when its
# newest file is the top-level `.metadata` of torch.distributed.checkpoint, or after the settle time. A
# complete Hugging Face index or a `.metadata` in a subfolder is not enough: the Trainer writes the optimizer
# state after them. Files that a writer adds later become the next version.

# A rename sets the entry's ctime and its parent's mtime one after the other, from a clock that ticks every 1
# to 10 ms. Timestamps this close together are taken to come from the same rename.
_CLOCK_TICK_NS: Final = 10_000_000


class FoundFolders:
    """The matching subfolders of one `share:`, as of the last scan. Not thread-safe."""

    def __init__(self, share: ShareFolder) -> None:
        self.whole: dict[str, Look] = {}  # signatures of folders that need not wait for the settle time
        self.modified: dict[str, int] = {}  # the mtime of each folder's newest file
        self._share = share
        self._chunk_size = KINDS[share.kind].chunk_size
        self._known: dict[str, tuple[int, Look]] = {}  # name -> (hash of its files' stats, signature)

    def scan_folder(self, skipped: dict[str, str]) -> dict[str, Look]:
        """Return name -> stat signature for every matching folder. Blocks.

        Adds name -> reason to `skipped` for folders that cannot be published. Raises `OSError` if the shared
        folder itself is unreadable.
        """
        found: dict[str, Look] = {}
        for name, top, changed in self._matching(skipped):
            with suppress(OSError):  # It is being written or renamed; the next scan retries.
                try:
                    look = self._look(name, top, changed)
                except ArtifactRefused as problem:
                    skipped[name] = str(problem)
                else:
                    if look is not None:
                        found[name] = look
        for name in self._known.keys() - found.keys():
            del self._known[name]
            del self.modified[name]
            self.whole.pop(name, None)
        return found

    def _matching(self, skipped: dict[str, str]) -> Iterator[tuple[str, Path, int]]:
        """Yield (name, path, mtime of its parent) for every matching folder."""
        top = self._share.folder.resolve(strict=True)
        pending = [""]
        while pending:
            below = pending.pop()
            try:
                changed = (top / below).stat().st_mtime_ns
                with scandir(top / below) as entries:
                    folders = [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]
            except OSError:
                if not below:
                    raise
                continue  # It was removed meanwhile.
            for folder in folders:
                name = f"{below}{folder}/"
                if not fnmatchcase(name[:-1], self._share.match):
                    pending.append(name)
                elif (why := check_artifact_name(name)) is not None:
                    skipped[name] = why
                else:
                    yield name, top / name, changed

    def _look(self, name: str, top: Path, changed: int) -> Look | None:
        """Return a folder's stat signature, or None if it contains no file yet."""
        found = dict(scan(top))
        if not any(entry.is_file for entry in found):
            return None
        state = top.stat()
        files = frozenset((entry, Signature.of(state)) for entry, state in found.items())
        digest = hash((state.st_ino, files))
        before = self._known.get(name)
        if before is not None and before[0] == digest:
            return before[1]  # unchanged, the common case: skip rebuilding the listing
        listing, looks = list_folder(top, self._chunk_size)
        look = tuple(signature(top, listing, looks))
        self._known[name] = digest, look
        self.modified[name] = max((file.mtime for file in looks), default=0)
        last_written = max(max(file.mtime, file.ctime) for file in looks)
        # It was renamed into place if its ctime follows all writes and matches its parent's mtime.
        renamed = state.st_ctime_ns > max(state.st_mtime_ns, last_written)
        if (renamed and abs(state.st_ctime_ns - changed) < _CLOCK_TICK_NS) or _is_marked(found):
            self.whole[name] = look
        return look


def _is_marked(files: Mapping[Entry, os.stat_result]) -> bool:
    """Return whether this is a torch.distributed.checkpoint folder whose `.metadata` was written last."""
    times = {entry.path: state.st_mtime_ns for entry, state in files.items() if entry.is_file}
    return times.get(METADATA) == max(times.values()) and any(name.endswith(".distcp") for name in times)


# --- shared folders ---------------------------------------------------------------------------

FETCHING = ".ringgossip-fetching"  # staging subfolder for files that rsync has not finished
POLL_INTERVAL = 0.5
# Scanning 100,000 files is slow, so spend at most this fraction of the time on scans.
_MAX_SCAN_DUTY = 0.1
_RETRY_SECONDS = 5.0
_MAX_PUBLICATIONS = 8  # Most publications in progress at once; more than the store has threads.
_TINY_BATCH = 64  # Most tiny files that are published in one batch.
_TINY_BATCHES = 2  # Concurrent batches of tiny files: one is read while the other waits for the disk.
_SIDECARS = ("-wal", "-shm", "-journal")


Publish = Callable[[Sequence[Publication]], Awaitable[Sequence[Outcome]]]


@dataclass(slots=True)
class _Seen:
    """The scanner's state for one file."""

    look: Look
    since: float  # when this signature was first seen
    looks: int = 1
    done: Look | None = None  # its signature when it was published or refused
    busy: bool = False
    not_before: float = 0.0
    noted: bool = False  # its publication warnings were logged
    preexisting: bool = False  # found by the first scan, and not changed since
    last_found: float = 0.0  # the time of the last scan that found it
    after: trio.Event | None = None  # `after` and `signed` make files get signed in order; see `Publication`.
    signed: trio.Event | None = None

    def release(self) -> None:
        """Mark this file's publication as over, even if it failed, so that the next file can be signed."""
        if self.signed is not None:
            self.signed.set()
        self.busy, self.after, self.signed = False, None, None


class _Backlog:
    """A publication queue with a bounded number of tasks: a task each for 20,000 files would take 100 MB."""

    def __init__(
        self,
        nursery: trio.Nursery,
        publish: Callable[[Mapping[str, Look]], Awaitable[None]],
        tasks: int,
        batch: int,
    ) -> None:
        self._batch = batch
        self._nursery = nursery
        self._publish = publish
        self._free = tasks
        self._waiting: deque[tuple[str, Look]] = deque()

    def add(self, name: str, look: Look) -> None:
        self._waiting.append((name, look))
        if self._free:
            self._free -= 1
            self._nursery.start_soon(self._work)

    async def _work(self) -> None:
        while self._waiting:
            count = min(self._batch, len(self._waiting))
            await self._publish(dict(self._waiting.popleft() for _ in range(count)))
        self._free += 1


class SharedFolder:
    """Scans and publishes the folder of one `share:` entry."""

    def __init__(
        self,
        share: ShareFolder,
        publish: Publish,
        workers: Workers,
        tell: Callable[[Event], None],
        min_interval: float = 0.0,
        records: ShareRecords | None = None,
        contain: Callable[[str, Exception], None] | None = None,
        skipped: "Skipped | None" = None,
        ended: Callable[[], object] = lambda: None,
        publish_tiny: Publish | None = None,
    ) -> None:
        """`contain` receives any unexpected exception that aborts the publication of a file.

        `skipped` records the files that are not published. When the result of `ended()` changes (this node
        was retired), earlier publications are void and the folder is rescanned as at startup. `publish_tiny`
        publishes tiny files, so that they never wait behind large ones.
        """
        self._ended = ended
        self._share = share
        self._publish = publish
        self._publish_tiny = publish_tiny or publish
        self._workers = workers
        self._tell = tell
        self._records = records
        self._renames = Renames()
        self._contain = contain
        self._min_interval = min_interval  # Minimum seconds between two publications of the same file.
        self._live = KINDS[share.kind].live
        self._seen: dict[str, _Seen] = {}
        self._folders = FoundFolders(share) if share.folders else None
        self._renamed: dict[str, int] = {}  # inodes of the files that were renamed into place, by name
        self._pacers: dict[str, SnapshotPacer] = {}
        self._skipped = skipped or Skipped()
        self._refused: dict[str, str] = {}  # name -> reason, until it is published or gone
        self._complained = False

    async def run(self) -> None:
        """Scan and publish until cancelled."""
        ended, first = self._ended(), True
        async with trio.open_nursery() as nursery:
            usual = _Backlog(nursery, self.publish, 1 if self._share.as_ else _MAX_PUBLICATIONS, 1)
            tiny = _Backlog(nursery, self.publish, _TINY_BATCHES, _TINY_BATCH)
            while True:
                started = trio.current_time()
                try:
                    found, skipped = await self._workers.call(self._look)
                except (OSError, RuntimeError) as error:  # a symlink loop raises RuntimeError
                    self._complain(error)
                    found, skipped = {}, {"": f"the folder cannot be read: {_reason(error)}"}
                else:
                    self._complained = False
                now = trio.current_time()
                if self._ended() != ended:
                    ended, first = self._ended(), True
                    self._seen = {name: seen for name, seen in self._seen.items() if seen.busy}
                if first and not self._complained:
                    first = False
                    await self._first_scan(found, now)
                self._enqueue(self.finished(found, now), usual, tiny)
                if self._records is not None:
                    self._records.withdraw_renamed(self._renames, nursery)
                skipped.update(islice(self._refused.items(), MAX_SKIPPED))
                folder = self._share.folder
                self._skipped.update(self, {str(folder / name): why for name, why in skipped.items()})
                # Rescan as soon as a database's next snapshot is allowed.
                due = [pacer.due - now for pacer in self._pacers.values() if pacer.due > now]
                await trio.sleep(max(min([POLL_INTERVAL, *due]), (now - started) / _MAX_SCAN_DUTY))

    async def _first_scan(self, found: Mapping[str, Look], now: float) -> None:
        """Note which files existed at startup, and which of them are already published."""
        if self._live:
            return
        done: set[str] = set()
        if found and self._records is not None and not self._share.as_:
            modified = {name: self._modified(name, look) for name, look in found.items()}
            # If the index cannot be queried, every file is read and published as usual.
            with suppress(StoreError):
                done.update(await self._records.first_scan(found, modified, self._renames))
        elif found and self._records is not None:
            # With `as:`, all files are versions of one name. If several have the same mtime, only the last in
            # sort order can be the current version, so mark the others as done.
            last = {self._modified(name, found[name]): name for name in self._in_order(found, found)}
            done = found.keys() - last.values()
        for name, look in found.items():
            seen = _Seen(look, now, looks=0, done=look if name in done else None, preexisting=True)
            self._seen.setdefault(name, seen)

    def _modified(self, name: str, look: Look) -> int:
        return look[1] if self._folders is None else self._folders.modified.get(name, 0)

    def _in_order(self, names: Iterable[str], found: Mapping[str, Look]) -> list[str]:
        """Sort by mtime. Break ties so that `step-9` comes before `step-10`."""
        return sorted(names, key=lambda name: (self._modified(name, found[name]), len(name), name))

    def _enqueue(self, names: list[str], usual: _Backlog, tiny: _Backlog) -> None:
        """Queue the finished files of one scan. Each is signed after the one before it in its queue."""
        previous: dict[_Backlog, trio.Event] = {}
        for name in names:
            seen = self._seen[name]
            seen.busy = True
            backlog = tiny if self._is_tiny(seen.look) else usual
            if not self._live:
                seen.after = previous.get(backlog)
                seen.signed = previous[backlog] = trio.Event()
            backlog.add(name, seen.look)

    def _look(self) -> tuple[dict[str, Look], dict[str, str]]:
        """Scan the folder; return (name -> stat signature, skipped name -> reason). Blocks."""
        skipped: dict[str, str] = {}
        if self._folders is not None:
            return self._folders.scan_folder(skipped), skipped
        return dict(scan_folder(self._share, self._renamed, skipped)), skipped

    def finished(self, found: Mapping[str, Look], now: float) -> list[str]:
        """Process one scan, and return the names that are ready to publish."""
        gone = [name for name, seen in self._seen.items() if name not in found and not seen.busy]
        if not self._live and not self._share.as_:
            self._follow_renames(gone, found)
        for name in gone:
            del self._seen[name]
            self._pacers.pop(name, None)
            self._renamed.pop(name, None)
            self._refused.pop(name, None)
        ready, settling = [], []
        for name, look in found.items():
            seen = self._seen.get(name)
            if seen is None:
                seen = self._seen[name] = _Seen(look, now)
            elif seen.look != look:
                seen.preexisting = seen.preexisting and identity(seen.look) == identity(look)
                seen.look, seen.since, seen.looks = look, now, 1
            else:
                seen.looks += 1
            seen.last_found = now
            if seen.busy or seen.done == look or now < seen.not_before:
                continue
            if self._is_finished(name, seen, now):
                ready.append(name)
            elif seen.preexisting:
                settling.append(self._modified(name, look))
        # Keep the files found at startup in mtime order: hold back those that are ready while an older one is
        # still waiting for its settle time.
        if settling:
            oldest = min(settling)
            early = {name for name in ready if self._modified(name, found[name]) > oldest}
            ready = [name for name in ready if not (name in early and self._seen[name].preexisting)]
        return ready if self._live else self._in_order(ready, found)

    def _follow_renames(self, gone: list[str], found: Mapping[str, Look]) -> None:
        names: dict[Look, list[str]] = {}
        for name, seen in self._seen.items() if gone else ():
            names.setdefault(identity(seen.look), []).append(name)
        for name in gone:
            old = self._seen[name]
            if old.done is not None:
                same_file = names.get(identity(old.done), ())
                links = [other for other in same_file if self._seen[other].since < old.last_found]
                self._renames.disappeared(name, old.done, links)
        self._renames.update(found)

    def _is_finished(self, name: str, seen: _Seen, now: float) -> bool:
        if self._live:
            return self._pacers.setdefault(name, SnapshotPacer()).allowed(now)
        if self._folders is not None and self._folders.whole.get(name) == seen.look and seen.looks >= 2:
            return True
        _, mtime, ctime, inode, *_ = seen.look
        # A rename leaves ctime later than mtime. If they are equal, the file was written after the rename.
        renamed = ctime > mtime and self._renamed.get(name) == inode
        return (renamed and seen.looks >= 2) or now - seen.since >= self._share.settle_seconds

    def _is_tiny(self, look: Look) -> bool:
        return not (self._live or self._share.as_) and self._folders is None and look[0] <= TINY_BYTES

    async def publish(self, files: Mapping[str, Look]) -> None:
        """Publish finished files together."""
        started = trio.current_time()
        publish = self._publish_tiny if all(map(self._is_tiny, files.values())) else self._publish
        files = {name: look for name, look in files.items() if not self._skip_superseded(name, look)}
        if not files:
            return
        batch = [self._publication(name) for name in files]
        try:
            outcomes = await publish(batch)
        except Exception as error:
            outcomes = [error] * len(batch)
        for (name, look), outcome in zip(files.items(), outcomes, strict=True):
            self._note(name, look, outcome, started)

    def _publication(self, name: str) -> Publication:
        share, seen = self._share, self._seen[name]
        return Publication(
            share.kind,
            share.folder / name,
            share.name_of(name),
            share.metadata,
            replace=bool(share.as_),
            # An unchanged file does not undo a withdrawal or expiry, unless it was renamed to this name.
            revive=name in self._renames.targets and not seen.preexisting,
            inside=share.folder,
            preexisting=seen.preexisting,
            after=seen.after,
            signed=seen.signed,
        )

    def _skip_superseded(self, name: str, look: Look) -> bool:
        """With `as:`, skip a file that is older than the source of the current version."""
        share, seen = self._share, self._seen[name]
        if not share.as_ or self._records is None:
            return False
        if not self._records.is_superseded(share.name_of(name), self._modified(name, look)):
            return False
        if not seen.preexisting:
            log.info("%s is not published: it is older than the current %s", share.folder / name, share.as_)
        seen.done = look
        seen.release()
        return True

    def _note(self, name: str, look: Look, outcome: Outcome, started: float) -> None:
        """Record the outcome of a file's publication, and when to retry it."""
        seen = self._seen[name]
        reading: float | None = None  # seconds spent reading a database; None: the whole attempt
        try:
            if isinstance(outcome, Exception):
                raise outcome
            published, prepared = outcome
            if self._records is not None:
                self._records.published(name, published.record)
            seen.done = look
            seen.not_before = started + self._min_interval
            self._refused.pop(name, None)
            reading = prepared.snapshot_seconds
            if self._live and prepared.warnings and not seen.noted:
                seen.noted = True
                notes = "; ".join(prepared.warnings)
                log.warning("%s is published. Note: %s", self._share.folder / name, notes)
        except PeerGone:
            return
        except SnapshotPostponed as error:
            self._tell(SnapshotDeferred(str(self._share.folder / name), str(error)))
            now = trio.current_time()
            seen.not_before = now + max(_RETRY_SECONDS, now - started)
            reading = 0.0  # most of the attempt was spent waiting, not reading
        except (StoreError, TimedOut) as error:
            self._tell(StorageTrouble(f"{self._share.folder / name} is not published yet: {error}"))
            seen.not_before = trio.current_time() + _RETRY_SECONDS
        except (OperationFailed, UsageError) as error:
            # The file is corrupt or unsafe, or its name is taken: retry only when it changes.
            path = f"{self._share.folder / name} "
            text = str(error)
            self._refused[name] = f"it {text.removeprefix(path)}" if text.startswith(path) else text
            seen.done = look
        except Exception as error:
            if self._contain is None:
                raise
            self._contain(f"the publication of {self._share.folder / name}", error)
            seen.done = look
        finally:
            seen.release()
            if self._live:
                now = trio.current_time()
                seconds = now - started if reading is None else reading
                self._pacers.setdefault(name, SnapshotPacer()).finished(now, seconds)

    def _complain(self, error: OSError | RuntimeError) -> None:
        if not self._complained:
            self._complained = True
            self._tell(StorageTrouble(f"shared folder {self._share.folder} cannot be read: {_reason(error)}"))


def _reason(error: OSError | RuntimeError) -> str:
    return str(getattr(error, "strerror", None) or error)


def scan_folder(
    share: ShareFolder, renamed: dict[str, int] | None = None, skipped: dict[str, str] | None = None
) -> Iterator[tuple[str, Look]]:
    """Yield (name, stat signature) for every matching file. Blocks.

    Adds name -> inode to `renamed` for files that were just renamed into place, and name -> reason to
    `skipped` for files and folders that should be published but cannot be. Raises `OSError` if the shared
    folder itself is unreadable.
    """
    top = share.folder.resolve(strict=True)
    live = KINDS[share.kind].live
    pending = [""]

    def skip(name: str, why: str) -> None:
        if skipped is not None and len(skipped) < MAX_SKIPPED:
            skipped[name] = why

    while pending:
        below = pending.pop()
        try:
            # Stat before listing, so that a concurrent rename is recognised by the next scan.
            changed = (top / below).stat().st_mtime_ns
            entries = list(os.scandir(top / below))
        except OSError as error:
            if not below:
                raise
            if not isinstance(error, FileNotFoundError | NotADirectoryError):
                skip(below, f"it cannot be read: {error.strerror}")
            continue
        for entry in entries:
            if entry.name == FETCHING:
                continue
            name = f"{below}/{entry.name}" if below else entry.name
            with suppress(OSError):  # `_examine` reports the error below.
                if entry.is_dir(follow_symlinks=False):
                    pending.append(name)
                    continue
            matches = not entry.name.endswith(_SIDECARS) and fnmatchcase(name, share.match)
            if not matches and not entry.is_symlink():
                continue
            found, why = _examine(entry, name, top, matches)
            if why is not None:
                skip(name, why)
            elif found is not None:
                look = Signature.of(found)
                if renamed is None:
                    pass
                elif look.ctime <= look.mtime:
                    # The file's last change was a write. Forget the rename, so a later chmod is not taken for
                    # one.
                    renamed.pop(name, None)
                elif abs(look.ctime - changed) < _CLOCK_TICK_NS:
                    renamed[name] = look.inode
                # The WAL is next to the real file, not next to a symlink to it.
                real = os.path.realpath(entry.path) if live and entry.is_symlink() else entry.path
                yield name, look + (_sidecar(real + "-wal") if live else ())


def _examine(
    entry: "os.DirEntry[str]", name: str, top: Path, matches: bool
) -> tuple[os.stat_result | None, str | None]:
    """Return (stat, None) for a publishable file, (None, reason) to skip it, or (None, None) to ignore it.

    A symlink to a folder under `top` is ignored, because its files are published under their real paths.
    """
    try:
        found = entry.stat()
        is_folder = stat.S_ISDIR(found.st_mode)
        if not is_folder and not (matches and stat.S_ISREG(found.st_mode)):
            return None, None
        if entry.is_symlink() and not Path(entry.path).resolve(strict=True).is_relative_to(top):
            return None, "it is a link that leads out of the shared folder"
    except FileNotFoundError:
        return None, "it is a broken symlink" if matches and entry.is_symlink() else None
    except (OSError, RuntimeError) as error:  # a symlink loop raises RuntimeError
        return None, f"it cannot be read: {_reason(error)}" if matches else None
    why = None if is_folder else check_artifact_name(name)
    return (None, why) if is_folder or why else (found, None)


def _sidecar(path: str) -> Look:
    try:
        return Signature.of(os.stat(path))  # noqa: PTH116  Called for every database in every scan.
    except OSError:
        return ()


# --- skipped files --------------------------------------------------------------------------------

MAX_SKIPPED = 1000  # Most skipped files that are tracked for one `share:` entry.
MAX_LISTED = 100  # Most skipped files that are listed in `status` and in the log.


class Skipped:
    """The files that a peer skips in its shared folders. Each is logged once, and listed in `status`.

    Both lists are bounded, because a misconfigured folder can hold millions of files.
    """

    def __init__(self) -> None:
        self._found: dict[Hashable, Mapping[str, str]] = {}  # by `share:`; path -> reason
        self._logged: dict[str, str] = {}
        self._more = False  # whether the "more than N files" warning was logged

    def update(self, share: Hashable, found: Mapping[str, str]) -> None:
        """Replace the skipped files (path -> reason) of one `share:`, and log the new ones."""
        if found == self._found.get(share, {}):
            return
        self._found[share] = found
        now = self.files()
        self._logged = {path: why for path, why in self._logged.items() if path in now}
        if not now:
            self._more = False
        for path, why in now.items():
            if self._logged.get(path) == why:
                continue
            if path not in self._logged and len(self._logged) >= MAX_LISTED:
                if not self._more:
                    log.warning(
                        "more than %d shared files are not published: see `ringgossip status`", MAX_LISTED
                    )
                self._more = True
                return
            self._logged[path] = why
            log.warning("%s is not published: %s", path, why)

    def files(self) -> dict[str, str]:
        """Return path -> reason for all currently skipped files."""
        return {path: why for found in self._found.values() for path, why in found.items()}

    def shape(self) -> dict[str, Any]:
        """Return the `shared` section of `status`: the number of skipped files, and the first few."""
        files = self.files()
        listed = [{"path": path, "reason": why} for path, why in islice(files.items(), MAX_LISTED)]
        return {"skipped": len(files), "files": listed}


# --- files that fit no `match:` -------------------------------------------------------------------

_UNSHARED_INTERVAL = 60.0
_MAX_UNSHARED = 1000  # a scan stops counting at this many files


class Unshared:
    """Finds the files in one folder that fit none of its `share:` rules.

    The folder is scanned once a minute. Files that are unchanged between two scans are counted, and a new
    warning is logged each time their number has doubled.
    """

    def __init__(self, shares: list[ShareFolder]) -> None:
        self._shares = shares
        self._before: dict[str, Look] = {}
        self._logged = 0

    def look(self) -> str | None:
        """Scan the folder; return a warning to log, or None. Blocks; raises `OSError`."""
        everything = replace(self._shares[0], match="*")
        found: dict[str, Look] = {}
        for name, look in scan_folder(everything):
            last = name.rpartition("/")[2]
            marks = last.startswith(".") or last.endswith(".writing")
            if not marks and not any(fnmatchcase(name, share.match) for share in self._shares):
                found[name] = look
                if len(found) >= _MAX_UNSHARED:
                    break
        still = [name for name, look in found.items() if self._before.get(name) == look]
        self._before = found
        if not still:
            self._logged = 0
        if not still or len(still) < 2 * self._logged:
            return None
        self._logged = len(still)
        files = f"{len(still)} files fit" if len(still) > 1 else "1 file fits"
        return (
            f"not published from {self._shares[0].folder}: {files} no `match:` of `share:`, "
            f"for example {min(still)}"
        )


def by_folder(shares: Iterable[ShareFolder]) -> list[Unshared]:
    """Group `shares` by folder, and return one `Unshared` per folder."""
    folders: dict[Path, list[ShareFolder]] = {}
    for share in shares:
        folders.setdefault(share.folder, []).append(share)
    for folder in [folder for folder, rules in folders.items() if any(rule.folders for rule in rules)]:
        del folders[folder]  # Other files are expected next to folder artifacts.
    return [Unshared(rules) for rules in folders.values()]


async def warn_of_unshared(shares: Iterable[ShareFolder], workers: Workers) -> None:
    """Periodically log a warning about files that fit no `match:`."""
    folders = by_folder(shares)
    while True:
        for folder in folders:
            try:
                told = await workers.call(folder.look)
            except (OSError, RuntimeError):
                continue  # `SharedFolder` reports errors of the folder itself
            if told is not None:
                log.warning("%s", told)
        await trio.sleep(_UNSHARED_INTERVAL)


# --- fetching with rsync --------------------------------------------------------------------------
# Use rsync to copy finished files from a machine without a peer into a shared folder, which publishes them.
#
# They are published under this node's name, because the remote machine signs nothing. From then on they are
# verified like any other artifact. A file counts as finished when two consecutive rsync runs leave it
# unchanged; until then it stays in a staging folder.

POLL_SECONDS = 30.0  # Delay between two rsync runs.
_MAX_BACKOFF = 900.0  # Longest delay, in seconds, before a failed rsync run is retried.
_PARTIAL = ".rsync-partial"  # holds interrupted transfers, which the next run resumes
_SOME_FAILED = (23, 24)  # rsync exit codes: some files were unreadable, or vanished
_NOISE = (
    "rsync error:",
    "rsync: connection unexpectedly closed",
    "rsync: [Receiver] write error: Broken pipe",
)


def command_of(share: ShareFolder, hosts: Sequence[SshHost]) -> list[str]:
    """Return the rsync command. The login comes from `hosts`, or else from the user's ssh configuration."""
    name, _, there = share.fetch.partition(":")
    host = next((each for each in hosts if each.node == name), None) or SshHost(node=name)
    # Let rsync filter by `match:` only if the pattern has no slash, because only then does rsync interpret it
    # as we do. Otherwise fetch all files.
    only = (
        [f"--include={share.match}", "--exclude=*"] if share.match != "*" and "/" not in share.match else []
    )
    return [
        *("rsync", "--recursive", "--times", "--secluded-args", f"--partial-dir={_PARTIAL}", "--timeout=60"),
        *("--rsh", shlex.join(login_of(host)), f"--compare-dest={share.folder.absolute()}"),
        *("--exclude=.*", "--include=*/", *only, "--prune-empty-dirs"),
        *(f"{host.host or name}:{there.rstrip('/')}/", f"{share.folder.absolute() / FETCHING}/"),
    ]


class FetchedFolder:
    """Runs rsync for one `share:` entry with `fetch:`."""

    def __init__(
        self, share: ShareFolder, hosts: Sequence[SshHost], workers: Workers, skipped: Skipped
    ) -> None:
        """Fetch failures are recorded in `skipped`."""
        self._share = share
        self._command = command_of(share, hosts)
        self._workers = workers
        self._skipped = skipped
        self._before: dict[Path, Signature] = {}

    async def run(self) -> None:
        """Fetch new files until cancelled, with exponential backoff after failures."""
        pause = POLL_SECONDS
        while True:
            why = await self._fetch()
            pause = min(2 * pause, _MAX_BACKOFF) if why else POLL_SECONDS
            self._skipped.update(self, {self._share.fetch: f"it cannot be fetched: {why}"} if why else {})
            await trio.sleep(pause)

    async def _fetch(self) -> str:
        """Run rsync once; return the error, or an empty string on success."""
        staging = self._share.folder / FETCHING
        try:
            await self._workers.call(lambda: staging.mkdir(parents=True, exist_ok=True))
            done = await trio.run_process(
                self._command, check=False, capture_stderr=True, stdout=subprocess.DEVNULL
            )
        except OSError as error:
            return f"{error.filename or 'rsync'}: {error.strerror or error}"
        why = complaint(done.stderr, _NOISE) or f"rsync ended with code {done.returncode}"
        if done.returncode in (0, *_SOME_FAILED):
            try:
                await self._workers.call(self._take)
            except OSError as error:
                return f"{error.filename}: {error.strerror or error}"
        return why if done.returncode else ""

    def _take(self) -> None:
        """Move the staged files that the last rsync run left unchanged into the shared folder. Blocks."""
        staging = self._share.folder / FETCHING
        found = {}
        for folder, _, names in os.walk(staging, topdown=False):
            for name in names if Path(folder).name != _PARTIAL else ():
                path = Path(folder, name)
                found[path] = Signature.of(path.stat())
                if self._before.get(path) == found[path]:
                    place = self._share.folder / path.relative_to(staging)
                    place.parent.mkdir(parents=True, exist_ok=True)
                    path.replace(place)
                    del found[path]
            with suppress(OSError):  # fails if the folder is not empty
                Path(folder).rmdir()
        self._before = found
