"""Publish the finished files of shared folders, each once per content.

A folder is looked through twice a second, in a thread; nothing is opened for it.
A file counts as finished when it lay still for the settle time, or, at the
second look, when it was renamed into place: a rename is the last thing that
happened to it, after its last write. The store looks once more after hashing,
so a writer that was only slow is found out. A live database is never finished:
it is published when it or its WAL changed, as often as snapshots may cost.

Links are followed inside the folder, never out of it; when it opens a file the
store looks again (`storage.inside`). What matches and is not published is told,
and what was refused is tried again when it changes. So is what no `match:` fits: a
typing error there would otherwise be found when the machine is gone. Source: field
notes, incidents 1, 13, 14 and 21.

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
from ringgossip.log import log
from ringgossip.net.routes.ssh import complaint, login_of
from ringgossip.net.thread_pools import Workers
from ringgossip.node.publisher import Outcome, Publication
from ringgossip.node.renames import Look, Renames, identity
from ringgossip.node.share_records import ShareRecords
from ringgossip.storage.disk import Signature
from ringgossip.storage.folders import list_folder, scan, signature
from ringgossip.storage.snapshots.helper import SnapshotPacer

# --- whole folders ----------------------------------------------------------------------------
#
# Find the folders below a shared one that are whole, so that each can be published as one version.
#
# Every folder whose path matches is looked at with all its files. It is finished when it was renamed into
# place, when its newest file is the top-level `.metadata` of torch.distributed.checkpoint, or after the
# settle time. A complete Hugging Face index or a `.metadata` in a subfolder is not enough: the Trainer writes
# the optimizer state after them. What a writer adds later is the next version.

# A rename gives the folder and the one above their times one after the other, by a clock that ticks.
_ONE_INSTANT: Final = 10_000_000  # nanoseconds


class FoundFolders:
    """The folders of one `share:`, as they looked last. One call at a time."""

    def __init__(self, share: ShareFolder) -> None:
        self.whole: dict[str, Look] = {}  # how those look that need not lie still
        self.modified: dict[str, int] = {}  # the mtime of each folder's newest file
        self._share = share
        self._chunk_size = KINDS[share.kind].chunk_size
        self._known: dict[str, tuple[int, Look]] = {}  # what their files said, and the look made of it

    def look_through(self, skipped: dict[str, str]) -> dict[str, Look]:
        """Return name and look of every folder that matches; blocks. Raises `OSError` for the shared one.

        `skipped` is given name and reason of those that cannot be published.
        """
        found: dict[str, Look] = {}
        for name, top, changed in self._matching(skipped):
            with suppress(OSError):  # What is written or renamed just now is looked at again.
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
        """Yield name and path of every folder that matches, and when names beside it changed."""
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
                continue  # It went.
            for folder in folders:
                name = f"{below}{folder}/"
                if not fnmatchcase(name[:-1], self._share.match):
                    pending.append(name)
                elif (why := check_artifact_name(name)) is not None:
                    skipped[name] = why
                else:
                    yield name, top / name, changed

    def _look(self, name: str, top: Path, changed: int) -> Look | None:
        """Return how a folder looks, None while there is no file in it."""
        found = dict(scan(top))
        if not any(entry.is_file for entry in found):
            return None
        state = top.stat()
        files = frozenset((entry, Signature.of(state)) for entry, state in found.items())
        said = hash((state.st_ino, files))
        before = self._known.get(name)
        if before is not None and before[0] == said:
            return before[1]  # as nearly always: its listing is not made again
        listing, looks = list_folder(top, self._chunk_size)
        look = tuple(signature(top, listing, looks))
        self._known[name] = said, look
        self.modified[name] = max((file.mtime for file in looks), default=0)
        last_written = max(max(file.mtime, file.ctime) for file in looks)
        # A rename is the last thing that happened to it, and the folder above has the same time.
        renamed = state.st_ctime_ns > max(state.st_mtime_ns, last_written)
        if (renamed and abs(state.st_ctime_ns - changed) < _ONE_INSTANT) or _is_marked(found):
            self.whole[name] = look
        return look


def _is_marked(files: Mapping[Entry, os.stat_result]) -> bool:
    """Return whether this is a torch.distributed.checkpoint folder whose `.metadata` was written last."""
    times = {entry.path: state.st_mtime_ns for entry, state in files.items() if entry.is_file}
    return times.get(METADATA) == max(times.values()) and any(name.endswith(".distcp") for name in times)


# --- shared folders ---------------------------------------------------------------------------

FETCHING = ".ringgossip-fetching"  # a folder for what rsync has not brought whole (`node/shared_folders.py`)
LOOK_INTERVAL = 0.5
# A folder of 100,000 files takes long to look through: at most a tenth of the time goes there.
_SHARE_OF_TIME = 0.1
_TRY_AGAIN = 5.0
_AT_ONCE = 8  # publications under way; the store's threads are fewer
_TINY_BATCH = 64  # tiny files that are published together
_TINY_BATCHES = 2  # one is read while the other waits for the disk
_SIDECARS = ("-wal", "-shm", "-journal")
# A rename gives folder and file their times one after the other, by a clock that ticks every 1 to 10 ms.


Publish = Callable[[Sequence[Publication]], Awaitable[Sequence[Outcome]]]


@dataclass(slots=True)
class _Seen:
    """What is known of one file."""

    look: Look
    since: float  # since when it looks like this
    looks: int = 1
    done: Look | None = None  # how it looked when it was published or refused
    busy: bool = False
    not_before: float = 0.0
    noted: bool = False  # what its author should know was logged
    preexisting: bool = False  # found by the first scan, and not changed since
    last_found: float = 0.0  # the time of the last scan that found it
    after: trio.Event | None = None  # see `Publication`
    signed: trio.Event | None = None

    def release(self) -> None:
        """End its publication, whatever the outcome, so that the next file can be signed."""
        if self.signed is not None:
            self.signed.set()
        self.busy, self.after, self.signed = False, None, None


class _Backlog:
    """Files that wait to be published, and the tasks that do it: one for each of 20,000 would take 100 MB."""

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
    """One `share:` of the configuration."""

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
        """`contain` hears of exceptions that are bugs, and ended the publication of one file.

        `skipped` is told what is not published. When the answer of `ended` changes, what was
        published counts no more, and the folder is looked through as at the start.
        `publish_tiny` is for tiny files, which wait for no large one.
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
        self._min_interval = min_interval  # between two publications of one file
        self._live = KINDS[share.kind].live
        self._seen: dict[str, _Seen] = {}
        self._folders = FoundFolders(share) if share.folders else None
        self._renamed: dict[str, int] = {}  # inodes of the files that were renamed into place, by name
        self._pacers: dict[str, SnapshotPacer] = {}
        self._skipped = skipped or Skipped()
        self._refused: dict[str, str] = {}  # name -> why, until it is published or gone
        self._complained = False

    async def run(self) -> None:
        """Publish what is finished, for ever."""
        ended, first = self._ended(), True
        async with trio.open_nursery() as nursery:
            usual = _Backlog(nursery, self.publish, 1 if self._share.as_ else _AT_ONCE, 1)
            tiny = _Backlog(nursery, self.publish, _TINY_BATCHES, _TINY_BATCH)
            while True:
                started = trio.current_time()
                try:
                    found, skipped = await self._workers.call(self._look)
                except (OSError, RuntimeError) as error:  # links in a circle are the latter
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
                skipped.update(islice(self._refused.items(), MOST_SKIPPED))
                folder = self._share.folder
                self._skipped.update(self, {str(folder / name): why for name, why in skipped.items()})
                # A database is looked at as soon as its next snapshot is allowed.
                due = [pacer.due - now for pacer in self._pacers.values() if pacer.due > now]
                await trio.sleep(max(min([LOOK_INTERVAL, *due]), (now - started) / _SHARE_OF_TIME))

    async def _first_scan(self, found: Mapping[str, Look], now: float) -> None:
        """Note which files were there before us, and which of them are published already."""
        if self._live:
            return
        done: set[str] = set()
        if found and self._records is not None and not self._share.as_:
            modified = {name: self._modified(name, look) for name, look in found.items()}
            with suppress(StoreError):  # then every file is read
                done.update(await self._records.first_scan(found, modified, self._renames))
        elif found and self._records is not None:
            # Of files with one mtime only the last can be our current version.
            last = {self._modified(name, found[name]): name for name in self._in_order(found, found)}
            done = found.keys() - last.values()
        for name, look in found.items():
            seen = _Seen(look, now, looks=0, done=look if name in done else None, preexisting=True)
            self._seen.setdefault(name, seen)

    def _modified(self, name: str, look: Look) -> int:
        return look[1] if self._folders is None else self._folders.modified.get(name, 0)

    def _in_order(self, names: Iterable[str], found: Mapping[str, Look]) -> list[str]:
        """Sort by mtime. Where it is coarse, `step-9` comes before `step-10`."""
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
        """Return what `look_through` yields, and what it skips; blocks."""
        skipped: dict[str, str] = {}
        if self._folders is not None:
            return self._folders.look_through(skipped), skipped
        return dict(look_through(self._share, self._renamed, skipped)), skipped

    def finished(self, found: Mapping[str, Look], now: float) -> list[str]:
        """Take one look into account and return the names that are to be published now."""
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
        if settling:  # At a start, a file that looks renamed must not overtake older ones.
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
        # What is written to after the rename has one time for both again.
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
        """Remember what became of a file, and when it is tried again."""
        seen = self._seen[name]
        reading: float | None = None  # seconds for which a database was read; None: as long as it all took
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
            seen.not_before = now + max(_TRY_AGAIN, now - started)
            reading = 0.0  # most of that was waiting
        except (StoreError, TimedOut) as error:
            self._tell(StorageTrouble(f"{self._share.folder / name} is not published yet: {error}"))
            seen.not_before = trio.current_time() + _TRY_AGAIN
        except (OperationFailed, UsageError) as error:
            # Torn, unsafe, or a name that is taken: the next attempt is when it changes.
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


def look_through(
    share: ShareFolder, renamed: dict[str, int] | None = None, skipped: dict[str, str] | None = None
) -> Iterator[tuple[str, Look]]:
    """Yield name and look of every file that matches; blocks. Raises `OSError` for the folder itself.

    `renamed` is given name and inode of each file that was just renamed into place, `skipped` name
    and reason of each file or folder whose content should be published and cannot be.
    """
    top = share.folder.resolve(strict=True)
    live = KINDS[share.kind].live
    pending = [""]

    def skip(name: str, why: str) -> None:
        if skipped is not None and len(skipped) < MOST_SKIPPED:
            skipped[name] = why

    while pending:
        below = pending.pop()
        try:
            # Before the names are read: what is renamed meanwhile is seen to be so next time.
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
            with suppress(OSError):  # It is told below.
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
                    renamed.pop(name, None)  # Written last: a chmod after that is no rename either.
                elif abs(look.ctime - changed) < _ONE_INSTANT:
                    renamed[name] = look.inode
                # A WAL lies beside the file, not beside a link to it.
                real = os.path.realpath(entry.path) if live and entry.is_symlink() else entry.path
                yield name, look + (_sidecar(real + "-wal") if live else ())


def _examine(
    entry: "os.DirEntry[str]", name: str, top: Path, matches: bool
) -> tuple[os.stat_result | None, str | None]:
    """Return how a file looks that can be published, or why one cannot; two times None if there is no file.

    A link to a folder is none: what lies in a folder is shared where it lies, if that is below `top`.
    """
    try:
        found = entry.stat()
        is_folder = stat.S_ISDIR(found.st_mode)
        if not is_folder and not (matches and stat.S_ISREG(found.st_mode)):
            return None, None
        if entry.is_symlink() and not Path(entry.path).resolve(strict=True).is_relative_to(top):
            return None, "it is a link that leads out of the shared folder"
    except FileNotFoundError:
        return None, "it is a link that leads nowhere" if matches and entry.is_symlink() else None
    except (OSError, RuntimeError) as error:  # links in a circle are the latter
        return None, f"it cannot be read: {_reason(error)}" if matches else None
    why = None if is_folder else check_artifact_name(name)
    return (None, why) if is_folder or why else (found, None)


def _sidecar(path: str) -> Look:
    try:
        return Signature.of(os.stat(path))  # noqa: PTH116  Called for every database at every look.
    except OSError:
        return ()


# --- what is not published, and why --------------------------------------------------------

MOST_SKIPPED = 1000  # remembered of one `share:`
MOST_LISTED = 100  # in `status`, and told in the log


class Skipped:
    """What one peer skips in its shared folders: told once in the log, and listed while it lasts.

    Both are bounded: a wrong folder can hold millions of files.
    """

    def __init__(self) -> None:
        self._found: dict[Hashable, Mapping[str, str]] = {}  # by `share:`; path -> why
        self._told: dict[str, str] = {}
        self._more = False  # whether it was said that there are more than the log names

    def update(self, share: Hashable, found: Mapping[str, str]) -> None:
        """Take what is skipped in one `share:` now, path -> why; what is not in it any more is mended."""
        if found == self._found.get(share, {}):
            return
        self._found[share] = found
        now = self.files()
        self._told = {path: why for path, why in self._told.items() if path in now}
        if not now:
            self._more = False
        for path, why in now.items():
            if self._told.get(path) == why:
                continue
            if path not in self._told and len(self._told) >= MOST_LISTED:
                if not self._more:
                    log.warning(
                        "more than %d shared files are not published: see `ringgossip status`", MOST_LISTED
                    )
                self._more = True
                return
            self._told[path] = why
            log.warning("%s is not published: %s", path, why)

    def files(self) -> dict[str, str]:
        """Return path -> why of everything that is skipped now."""
        return {path: why for found in self._found.values() for path, why in found.items()}

    def shape(self) -> dict[str, Any]:
        """Return what `status` shows: how many, and the first of them."""
        files = self.files()
        listed = [{"path": path, "reason": why} for path, why in islice(files.items(), MOST_LISTED)]
        return {"skipped": len(files), "files": listed}


# --- what no `match:` fits -----------------------------------------------------------------

_UNSHARED_INTERVAL = 60.0
_MOST_UNSHARED = 1000  # files that are remembered: more are not told more exactly


class Unshared:
    """One folder, with all the rules that are about it.

    It is looked through once a minute. What lies still from one look to the next is counted,
    and told when there is twice as much as was told.
    """

    def __init__(self, shares: list[ShareFolder]) -> None:
        self._shares = shares
        self._before: dict[str, Look] = {}
        self._told = 0

    def look(self) -> str | None:
        """Look through the folder; return what is to be told. Blocks; raises `OSError`."""
        everything = replace(self._shares[0], match="*")
        found: dict[str, Look] = {}
        for name, look in look_through(everything):
            last = name.rpartition("/")[2]
            marks = last.startswith(".") or last.endswith(".writing")
            if not marks and not any(fnmatchcase(name, share.match) for share in self._shares):
                found[name] = look
                if len(found) >= _MOST_UNSHARED:
                    break
        still = [name for name, look in found.items() if self._before.get(name) == look]
        self._before = found
        if not still:
            self._told = 0
        if not still or len(still) < 2 * self._told:
            return None
        self._told = len(still)
        files = f"{len(still)} files fit" if len(still) > 1 else "1 file fits"
        return (
            f"not published from {self._shares[0].folder}: {files} no `match:` of `share:`, "
            f"for example {min(still)}"
        )


def by_folder(shares: Iterable[ShareFolder]) -> list[Unshared]:
    """Return one for each folder, wherever it is named."""
    folders: dict[Path, list[ShareFolder]] = {}
    for share in shares:
        folders.setdefault(share.folder, []).append(share)
    for folder in [folder for folder, rules in folders.items() if any(rule.folders for rule in rules)]:
        del folders[folder]  # What lies beside whole folders is nobody's mistake.
    return [Unshared(rules) for rules in folders.values()]


async def warn_of_unshared(shares: Iterable[ShareFolder], workers: Workers) -> None:
    """Say so in the log, for ever."""
    folders = by_folder(shares)
    while True:
        for folder in folders:
            try:
                told = await workers.call(folder.look)
            except (OSError, RuntimeError):
                continue  # whoever shares it tells what is the matter with the folder itself
            if told is not None:
                log.warning("%s", told)
        await trio.sleep(_UNSHARED_INTERVAL)


# --- folders that rsync fills -----------------------------------------------------------------
#
# Bring finished files by rsync from a machine without a peer into a shared folder, which publishes them.
#
# They are published under this node's name, since it alone can say what arrived: nobody over there signs
# anything. From then on they are proven like all others. A file counts as finished over there when one look
# after the other finds the same; until then it lies aside.

LOOK_SECONDS = 30.0  # between two looks
_LONGEST_PAUSE = 900.0  # after failures
_PARTIAL = ".rsync-partial"  # in it lies what was broken off; the next look goes on with it
_SOME_FAILED = (23, 24)  # of rsync: not all files could be read, or some vanished meanwhile
_NOISE = (
    "rsync error:",
    "rsync: connection unexpectedly closed",
    "rsync: [Receiver] write error: Broken pipe",
)


def command_of(share: ShareFolder, hosts: Sequence[SshHost]) -> list[str]:
    """Return the whole command; `hosts` say how to log in, or else the user's ssh configuration does."""
    name, _, there = share.fetch.partition(":")
    host = next((each for each in hosts if each.node == name), None) or SshHost(node=name)
    # A pattern without a slash means the same to rsync; with one, all is fetched.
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
    """One `share:` with `fetch:`."""

    def __init__(
        self, share: ShareFolder, hosts: Sequence[SshHost], workers: Workers, skipped: Skipped
    ) -> None:
        """`skipped` is told when nothing can be fetched, and why."""
        self._share = share
        self._command = command_of(share, hosts)
        self._workers = workers
        self._skipped = skipped
        self._before: dict[Path, Signature] = {}

    async def run(self) -> None:
        """Fetch what is new, for ever."""
        pause = LOOK_SECONDS
        while True:
            why = await self._fetch()
            pause = min(2 * pause, _LONGEST_PAUSE) if why else LOOK_SECONDS
            self._skipped.update(self, {self._share.fetch: f"it cannot be fetched: {why}"} if why else {})
            await trio.sleep(pause)

    async def _fetch(self) -> str:
        """Have one look, and return why it failed; empty: it did not."""
        aside = self._share.folder / FETCHING
        try:
            await self._workers.call(lambda: aside.mkdir(parents=True, exist_ok=True))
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
        """Move to its place what the last look left as it was; blocks."""
        aside = self._share.folder / FETCHING
        found = {}
        for folder, _, names in os.walk(aside, topdown=False):
            for name in names if Path(folder).name != _PARTIAL else ():
                path = Path(folder, name)
                found[path] = Signature.of(path.stat())
                if self._before.get(path) == found[path]:
                    place = self._share.folder / path.relative_to(aside)
                    place.parent.mkdir(parents=True, exist_ok=True)
                    path.replace(place)
                    del found[path]
            with suppress(OSError):  # It is not empty.
                Path(folder).rmdir()
        self._before = found
