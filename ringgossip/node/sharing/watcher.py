"""Publish the finished files in shared folders, once per distinct content.

A thread scans each folder twice a second, without reading files. A file is finished once it has been
unchanged for the settle time. A file that was renamed into place after its last write is finished at the
second scan. File times cannot show a rename within the clock tick of that write, so a file that has replaced
another and has no writer counts as renamed too. The store checks the file again after hashing it, which
catches a writer that was merely slow. A live database is never finished: it is published whenever it or its
WAL has changed, as often as the snapshot pacer allows, and at once for a drain (`flush`).

A file of the kind `files` that only grows counts as unchanged, and so is published while it is written.

Matching files that cannot be published are logged, and a refused file is retried when it changes.

With `folders: true` whole folders are published instead. Models and npz that finish in one scan are
published in order of their modification times; with `as:`, one at a time as versions of one name.
"""

import math
import os
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from itertools import islice
from pathlib import Path

import trio

from ringgossip._base.log import log
from ringgossip.config import ShareFolder
from ringgossip.content.chunks import TINY_BYTES
from ringgossip.content.pointers import KEPT_VERSIONS, Target, newest_until
from ringgossip.errors import (
    OperationFailed,
    PeerGone,
    SnapshotPostponed,
    StoreError,
    TimedOut,
    UsageError,
)
from ringgossip.events import Event, SnapshotDeferred, StorageTrouble
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers
from ringgossip.node.delivery.deliveries import Deliveries
from ringgossip.node.publisher import Outcome, Postponed, Publication
from ringgossip.node.sharing.records import ShareRecords
from ringgossip.node.sharing.renames import Look, Renames, identity
from ringgossip.node.sharing.scanning import has_no_writer, reason, scan_folder
from ringgossip.node.sharing.sidecars import Sidecars
from ringgossip.node.sharing.skipped import MAX_SKIPPED, Skipped
from ringgossip.node.sharing.whole_folders import FoundFolders
from ringgossip.storage.snapshots.helper import SnapshotPacer

POLL_INTERVAL = 0.5
# Scanning 100,000 files is slow, so spend at most this fraction of the time on scans.
_MAX_SCAN_DUTY = 0.1
_RETRY_SECONDS = 5.0
_UNSETTLED_SECONDS = 30.0  # A file that is still changing this long after its settle time is reported.
_MAX_SNAPSHOT_DUTY = 0.2  # the fraction of time for the snapshots of one growing file
_FLUSH_POLL = 0.05
_MAX_PUBLICATIONS = 8  # Most publications in progress at once; more than the store has threads.
_TINY_BATCH = 64  # Most tiny files that are published in one batch.
_TINY_BATCHES = 2  # Concurrent batches of tiny files: one is read while the other waits for the disk.


Publish = Callable[[Sequence[Publication]], Awaitable[Sequence[Outcome]]]


@dataclass(slots=True)
class _Seen:
    """The scanner's state for one file."""

    look: Look
    since: float  # when this signature was first seen
    looks: int = 1
    unsettled_since: float = math.inf  # the first scan that found it unfinished, since it was last finished
    done: Look | None = None  # its signature when it was published or refused
    tried_at: float = -math.inf  # when the last completed attempt to publish it began
    done_at: float = -math.inf  # the same, for the last attempt that set `done`
    busy: bool = False
    not_before: float = 0.0
    noted: bool = False  # its publication warnings were logged
    preexisting: bool = False  # found by the first scan, and not changed since
    last_found: float = 0.0  # the time of the last scan that found it
    after: trio.Event | None = None  # `after` and `signed` make files get signed in order; see `Publication`.
    signed: trio.Event | None = None
    content: Target | None = None  # what it held when `done` was set, unless it was refused
    target: Target | None = None  # what it points to, with `after:`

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
        skipped: Skipped | None = None,
        ended: Callable[[], object] = lambda: None,
        publish_tiny: Publish | None = None,
        deliveries: Deliveries | None = None,
        sidecars: Sidecars | None = None,
        others: Iterable["SharedFolder"] = (),
    ) -> None:
        """`contain` receives any unexpected exception that aborts the publication of a file.

        `skipped` records the files that are not published. When the result of `ended()` changes (this node
        was retired), earlier publications are void and the folder is rescanned as at startup. `publish_tiny`
        publishes tiny files, so that they never wait behind large ones. What `deliveries` put into the
        folder is not published, and `sidecars` is notified of each published file. The targets of `after:`
        are found by the `others` that share the same folder.
        """
        self._others = others
        self._deliveries = deliveries
        self._sidecars = sidecars
        self._described: set[str] = set()  # unpublished files whose writer has gone on to their sidecars
        self._top = share.folder  # with symlinks resolved, as of the last scan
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
        self._live = KINDS[share.kind].has_games
        self._appends = KINDS[share.kind].appends and not share.after
        self._unsettled: list[str] = []  # the files that never settle, as of the last scan
        self._seen: dict[str, _Seen] = {}
        self._folders = FoundFolders(share) if share.folders else None
        self._renamed: dict[str, int] = {}  # inodes of the files that were renamed into place, by name
        self._replaced: dict[str, Look] = {}  # files that replaced another one, and had no writer
        self._pacers: dict[str, SnapshotPacer] = {}
        self._skipped = skipped or Skipped()
        self._refused: dict[str, str] = {}  # name -> reason, until it is published or gone
        self._complained = False
        self._scanned_at = -math.inf  # when the last completed scan began
        self._flushed_at = -math.inf  # when `flush` was last called
        self._scan_now = trio.Event()

    async def run(self) -> None:
        """Scan and publish until cancelled."""
        ended, first = self._ended(), True
        async with trio.open_nursery() as nursery:
            usual = _Backlog(nursery, self.publish, 1 if self._share.as_ else _MAX_PUBLICATIONS, 1)
            tiny = _Backlog(nursery, self.publish, _TINY_BATCHES, _TINY_BATCH)
            while True:
                started, self._scan_now = trio.current_time(), trio.Event()
                try:
                    found, skipped = await self._workers.call(self._look)
                except (OSError, RuntimeError) as error:  # a symlink loop raises RuntimeError
                    self._complain(error)
                    found, skipped = {}, {"": f"the folder cannot be read: {reason(error)}"}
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
                self._scanned_at = started
                if self._records is not None:
                    self._records.withdraw_renamed(self._renames, nursery)
                skipped.update(islice(self._refused.items(), MAX_SKIPPED))
                skipped.update(dict.fromkeys(self._unsettled[:MAX_SKIPPED], self._why_unsettled()))
                folder = self._share.folder
                self._skipped.update(self, {str(folder / name): why for name, why in skipped.items()})
                # Rescan as soon as a database's next snapshot is allowed.
                due = [pacer.due - now for pacer in self._pacers.values() if pacer.due > now]
                with trio.move_on_after(max(min([POLL_INTERVAL, *due]), (now - started) / _MAX_SCAN_DUTY)):
                    await self._scan_now.wait()

    async def flush(self, deadline: float) -> list[Path]:
        """Publish what the folder holds now; return the paths that are still unpublished at `deadline`.

        Databases skip their pacing. Other files keep their settle time, because a torn file must never
        become the newest version. Files that appear later are not waited for.
        """
        began = self._flushed_at = trio.current_time()
        self._scan_now.set()
        pending: list[str] | None = None
        with trio.move_on_at(deadline):
            while self._scanned_at < began:
                await trio.sleep(_FLUSH_POLL)
            pending = self._unpublished(self._seen, began)
            settle = 0.0 if self._live else self._share.settle_seconds
            while any(
                seen.busy or seen.looks < 2 or seen.since + settle < deadline
                for seen in map(self._seen.__getitem__, pending)
            ):
                await trio.sleep(_FLUSH_POLL)
                pending = self._unpublished(pending, began)
            if self._sidecars is not None:
                await self._sidecars.flush()
        if pending is None:
            return [self._share.folder]
        return [self._share.folder / name for name in self._unpublished(pending, began)]

    def _unpublished(self, names: Iterable[str], since: float) -> list[str]:
        """Return the files that have changes from before `since` and are neither published nor refused."""
        files = ((name, self._seen[name]) for name in names if name in self._seen)
        return [name for name, seen in files if seen.done != seen.look and seen.done_at < since]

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
            if self._sidecars is not None:
                self._sidecars.unchanged({name: found[name] for name in done})
        elif found and self._records is not None:
            # With `as:`, all files are versions of one name. If several have the same mtime, only the last in
            # sort order can be the current version, so mark the others as done.
            last = {self._modified(name, found[name]): name for name in self._in_order(found, found)}
            done = found.keys() - last.values()
        for name, look in found.items():
            seen = _Seen(look, now, looks=0, done=look if name in done else None, preexisting=True)
            if name in done and self._records is not None and not self._share.as_:
                seen.content = self._records.as_target(name)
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
        self._top = self._share.folder.resolve()
        if self._folders is not None:
            return self._folders.scan_folder(skipped), skipped
        is_delivered = None if self._deliveries is None else self._deliveries.knows
        scan = scan_folder(self._share, self._renamed, skipped, is_delivered)
        found = {name: look for name, look in scan if not name.endswith(self._share.sidecars)}
        for name, look in found.items() if not self._live else ():
            seen = self._seen.get(name)
            if seen is not None and seen.look[3] != look[3] and has_no_writer(self._top / name):
                self._replaced[name] = look
        if self._sidecars is not None:
            waiting = (name for name in found if name in self._seen and self._seen[name].done != found[name])
            self._described = {name for name in waiting if self._sidecars.follow(name, found[name])}
        return found, skipped

    def finished(self, found: Mapping[str, Look], now: float) -> list[str]:
        """Process one scan, and return the names that are ready to publish."""
        gone = [name for name, seen in self._seen.items() if name not in found and not seen.busy]
        if not self._live and not self._share.as_:
            self._follow_renames(gone, found)
        for name in gone:
            del self._seen[name]
            self._pacers.pop(name, None)
            self._renamed.pop(name, None)
            self._replaced.pop(name, None)
            self._refused.pop(name, None)
        ready, settling, self._unsettled = [], [], []
        for name, look in found.items():
            seen = self._seen.get(name)
            if seen is None:
                seen = self._seen[name] = _Seen(look, now)
            elif seen.look != look:
                seen.preexisting = seen.preexisting and identity(seen.look) == identity(look)
                has_grown = self._appends and look[3] == seen.look[3] and look[0] > seen.look[0]
                seen.look, seen.since, seen.looks = look, seen.since if has_grown else now, 1
            else:
                seen.looks += 1
            seen.last_found = now
            # A flush grants each file one attempt without pacing.
            is_urgent = self._flushed_at > seen.tried_at
            if seen.busy or seen.done == look or (now < seen.not_before and not is_urgent):
                continue
            if (self._live and is_urgent) or self._is_finished(name, seen, now):
                ready.append(name)
                seen.unsettled_since = math.inf
                continue
            seen.unsettled_since = min(seen.unsettled_since, now)
            if (
                not self._live
                and now > seen.unsettled_since + self._share.settle_seconds + _UNSETTLED_SECONDS
            ):
                self._unsettled.append(name)
            if seen.preexisting:
                settling.append(self._modified(name, look))
        # Keep the files found at startup in mtime order: hold back those that are ready while an older one is
        # still waiting for its settle time.
        if settling:
            oldest = min(settling)
            early = {name for name in ready if self._modified(name, found[name]) > oldest}
            ready = [name for name in ready if not (name in early and self._seen[name].preexisting)]
        return ready if self._live else self._in_order(ready, found)

    def _why_unsettled(self) -> str:
        remedy = "rename it into place" if self._appends else "share a growing file with `kind: files`"
        return (
            f"it is never unchanged for {self._share.settle_seconds:g} s; lower `settle_seconds`, or {remedy}"
        )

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
        marked = renamed or self._replaced.get(name) == seen.look or name in self._described
        return (marked and seen.looks >= 2) or now - seen.since >= self._share.settle_seconds

    def _is_tiny(self, look: Look) -> bool:
        return not (self._live or self._share.as_) and self._folders is None and look[0] <= TINY_BYTES

    async def publish(self, files: Mapping[str, Look]) -> None:
        """Publish finished files together."""
        started = trio.current_time()
        publish = self._publish_tiny if all(map(self._is_tiny, files.values())) else self._publish
        files = {name: look for name, look in files.items() if not self._skip_superseded(name, look)}
        if self._deliveries and files:
            real = await self._workers.call(partial(_resolve, self._top, files))
            files = {
                one: look
                for one, look in files.items()
                if not await self._skip_delivered(one, look, real[one])
            }
        if self._share.after:
            files = {name: look for name, look in files.items() if self._find_target(name, look, started)}
        if not files:
            return
        batch = [self._publication(name, look) for name, look in files.items()]
        try:
            outcomes = await publish(batch)
        except Exception as error:
            outcomes = [error] * len(batch)
        for (name, look), outcome in zip(files.items(), outcomes, strict=True):
            self._note(name, look, outcome, started)

    def _find_target(self, name: str, look: Look, now: float) -> bool:
        """Set a pointer's target. If that is not published, return False and try again later."""
        share, seen = self._share, self._seen[name]
        # After a restart, the target of an unchanged pointer may have been deleted or modified.
        records = self._records
        seen.target = None if records is None else records.target_then(share.name_of(name), look[1])
        others = [one for one in self._others if one is not self and one._share.folder == share.folder]
        if seen.target is None and all(one._scanned_at >= seen.since for one in others):
            pattern = share.after.removesuffix("/")
            found = {
                path: one
                for one in others
                for path in one._seen
                if fnmatchcase(path.removesuffix("/"), pattern)
            }
            times = {path: one._modified(path, one._seen[path].look) for path, one in found.items()}
            newest = newest_until(times, look[1])
            its = None if newest is None else found[newest]._seen[newest]
            is_done = its is None or its.done == its.look
            seen.target = its.content if its is not None and is_done else None
            if seen.target is None and is_done:
                missing = f"no match of `after: {share.after}` is as old as it"
                self._refused[name] = f"its target {newest} is not published" if newest else missing
                seen.done_at = now  # A drain does not wait for it.
        if seen.target is None:
            seen.release()
        return seen.target is not None

    def _publication(self, name: str, look: Look) -> Publication:
        share, seen = self._share, self._seen[name]
        return Publication(
            share.kind,
            share.folder / name,
            share.name_of(name),
            share.metadata if seen.target is None else {**share.metadata, **seen.target.metadata},
            replace=bool(share.as_),
            # An unchanged file does not undo a withdrawal or expiry, unless it was renamed to this name.
            revive=name in self._renames.targets and not seen.preexisting,
            inside=share.folder,
            preexisting=seen.preexisting,
            versions=KEPT_VERSIONS if share.after else 0,
            modified_ns=max(0, look[1]) if share.after else None,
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
        seen.done, seen.content = look, None
        seen.release()
        return True

    async def _skip_delivered(self, name: str, look: Look, real: Path) -> bool:
        """Skip a file that `deliver:` put there: publishing it would send it around in circles."""
        seen = self._seen[name]
        try:
            paths = dict.fromkeys((self._top / name, real))
            if self._deliveries is None or not any([await self._deliveries.owns(one) for one in paths]):
                return False
        except OperationFailed as error:
            self._note(name, look, error, trio.current_time())
        else:
            seen.done, seen.content = look, self._deliveries.content_at(real)
            seen.release()
            self._refused.pop(name, None)
        return True

    def _note(self, name: str, look: Look, outcome: Outcome, started: float) -> None:
        """Record the outcome of a file's publication, and when to retry it."""
        seen = self._seen[name]
        seen.tried_at, seen.content = started, None
        reading: float | None = None  # seconds spent reading a database; None: the whole attempt
        try:
            if isinstance(outcome, Exception):
                raise outcome
            published, prepared = outcome
            if self._records is not None:
                self._records.published(name, published.record, published.leftover)
            if self._sidecars is not None and prepared.root == published.record.root:
                self._sidecars.published(name, look, published.record)
            seen.done, seen.done_at = look, started
            seen.content = Target.of(self._share.kind, self._share.name_of(name), prepared.root.hex())
            pause = prepared.snapshot_seconds / _MAX_SNAPSHOT_DUTY if self._appends else 0.0
            seen.not_before = started + max(self._min_interval, pause)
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
        except Postponed as error:
            self._refused[name] = str(error).partition(" was not published: ")[2]
            seen.not_before = trio.current_time() + _RETRY_SECONDS
        except (StoreError, TimedOut) as error:
            self._tell(StorageTrouble(f"{self._share.folder / name} is not published yet: {error}"))
            seen.not_before = trio.current_time() + _RETRY_SECONDS
        except (OperationFailed, UsageError) as error:
            # The file is corrupt or unsafe, or its name is taken: retry only when it changes.
            path = f"{self._share.folder / name} "
            text = str(error)
            self._refused[name] = f"it {text.removeprefix(path)}" if text.startswith(path) else text
            seen.done, seen.done_at = look, started
        except Exception as error:
            if self._contain is None:
                raise
            self._contain(f"the publication of {self._share.folder / name}", error)
            seen.done, seen.done_at = look, started
        finally:
            seen.release()
            if self._live:
                now = trio.current_time()
                seconds = now - started if reading is None else reading
                self._pacers.setdefault(name, SnapshotPacer()).finished(now, seconds)

    def _complain(self, error: OSError | RuntimeError) -> None:
        if not self._complained:
            self._complained = True
            self._tell(StorageTrouble(f"shared folder {self._share.folder} cannot be read: {reason(error)}"))


def _resolve(top: Path, names: Iterable[str]) -> dict[str, Path]:
    return {name: Path(os.path.realpath(top / name)) for name in names}


async def flush_all(folders: Iterable[SharedFolder], deadline: float) -> list[str]:
    """Flush these folders concurrently; return the paths that are still unpublished at `deadline`."""
    unpublished: list[Path] = []

    async def flush(folder: SharedFolder) -> None:
        unpublished.extend(await folder.flush(deadline))

    async with trio.open_nursery() as nursery:
        for folder in folders:
            nursery.start_soon(flush, folder)
    return sorted(map(str, unpublished))[:MAX_SKIPPED]
