"""Publish the finished files in a shared folder, once per distinct content.

A thread scans the folder (`scans.py`) twice a second, and when a model is saved. Each scan shows which files
are finished (`folders/rules/sharing/`). They queue up (`backlog.py`) and go to the publisher (`attempts.py`).
Matching files that cannot be published are logged (`skipped.py`).

While no file waits, and events report all changes, the next scan waits for one of them.
"""

import math
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.folders.rules.sharing.early import QUIET_SECONDS, is_candidate
from ringgossip.folders.rules.sharing.saves import SaveBatch, ShareSaves
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.rules.sharing.targets import note_targets
from ringgossip.folders.rules.sharing.touches import Touches
from ringgossip.folders.sharing.attempts import Attempts, Publish
from ringgossip.folders.sharing.backlog import PublishBacklog
from ringgossip.folders.sharing.file_formats import DATABASES
from ringgossip.folders.sharing.interfaces import CopyFinder, DeliveredFiles, Follower
from ringgossip.folders.sharing.names import SharedNames
from ringgossip.folders.sharing.scanner import Scanner
from ringgossip.folders.sharing.scanning import reason, selected_among
from ringgossip.folders.sharing.scans import MANY_FILES, PartialScans, Scan, Scans, WholeScans, judges_touches
from ringgossip.folders.sharing.sidecars import Sidecars
from ringgossip.folders.sharing.skipped import DUCKDB_WAL, UNREADABLE_FOLDER, Skipped
from ringgossip.folders.sharing.tree import Tree
from ringgossip.folders.sharing.withheld import WithheldFiles
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers
from ringgossip.protocol.core import Emit
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.sqlite_files import JOURNAL_SUFFIXES

POLL_INTERVAL = 0.5
# A program often checkpoints right after its commit. A snapshot in between would be followed by an equal one.
_EVENT_DELAY = 0.15
_FLUSH_POLL = 0.05


class FolderParts(NamedTuple):
    """What the folder of one `share:` entry works with."""

    engine: Engine
    names: SharedNames
    publish: Publish
    publish_tiny: Publish  # so that tiny files never wait behind large ones
    workers: Workers  # With a `tree`, this must be the one thread that all its entries use.
    tree: Tree | None  # With one, scans are partial.
    new_tree: Callable[[], Tree] | None  # A mirror calls it once it has many files.
    entries: Iterable[Settling]  # of all shared folders
    deliveries: DeliveredFiles  # What they put into the folder is not published.
    skipped: Skipped  # It records the files that are not published.
    sidecars: Sidecars | None  # They are notified of each published file.
    copies: CopyFinder | None  # with `dedupe`
    follower: Callable[[Attempts], Follower]
    scans: Callable[[Attempts, Callable[[], None]], Scans] | None = None  # if another scanner finds the files


class SharedFolder:
    """Scans and publishes the folder of one `share:` entry. `checkpoints/observed_folder.py` extends it."""

    def __init__(self, share: ShareFolder, parts: FolderParts) -> None:
        engine, records, tree = parts.engine, parts.names.records, parts.tree
        self.share = share
        self.scanner = Scanner(share, parts.deliveries, parts.sidecars)
        self.settling = Settling(share, self.scanner)
        self._share_saves = ShareSaves(self.settling)
        self.attempts = Attempts(
            share=share,
            scanner=self.scanner,
            settling=self.settling,
            entries=parts.entries,
            publish_usual=parts.publish,
            publish_tiny=parts.publish_tiny,
            workers=parts.workers,
            emit=lambda event: engine.perform([Emit(event)]),
            min_interval=engine.config.min_interval_seconds,
            records=records,
            contain=engine.contain,
            deliveries=parts.deliveries,
            sidecars=parts.sidecars,
            copies=parts.copies,
        )
        self._follower = parts.follower(self.attempts)
        if tree is not None:
            self._follower.listen_to(tree.events)
        self._sidecars = parts.sidecars
        self.copies = parts.copies
        # If earlier credentials of this node are revoked, what they published is void. The folder is then
        # rescanned as at startup.
        self._ended = partial(engine.core.query.retired_certificates, engine.core.name)
        self._workers = parts.workers
        self._names = parts.names
        self.scanner.folders.in_pieces = records.in_pieces()
        self.scanner.folders.stay_whole = records.whole_folders()
        self.scanner.folders.links = records.links()
        self._withheld = WithheldFiles(self.attempts, parts.skipped)
        self._unreadable: dict[str, str] = {}  # what the last scan found but had to skip, with the reasons
        self._scan_now = trio.Event()
        self._scanned = trio.Event()
        self._changed = trio.Event()
        self._scans: Scans
        if parts.scans is not None:
            self._scans = parts.scans(self.attempts, self._wake)
        elif tree is not None:
            self._scans = PartialScans(self.attempts, self._follower, tree, self._wake)
        else:
            self._scans = WholeScans(self.attempts, self._follower)
        self._new_tree = parts.new_tree
        self._touches = Touches()
        self._listen()
        self._sweep = self._demanded_sweep = 0  # see `Scan.sweep`
        self._has_new_save = False  # since the last scan began
        self._pause = trio.CancelScope()
        self._rested_at = -math.inf  # Until then, a save starts no scan.

    def _listen(self) -> None:
        self._scans.events.listeners.append(self._on_event)
        if judges_touches(self.share):
            self._scans.events.add_touches(self._touches)

    def _keep_listing_if_large(self) -> bool:
        """Change to partial scans if whole ones have become slow; return whether that happened."""
        if self._new_tree is None or not isinstance(self._scans, WholeScans):
            return False
        in_folders = sum(len(folder.files) for folder in self.scanner.folders.found.values())
        if len(self.settling.seen) + in_folders < MANY_FILES:
            return False
        self._scans.stop()
        self._scans = PartialScans(self.attempts, self._follower, self._new_tree(), self._wake)
        self._listen()
        return True

    async def run(self) -> None:
        """Scan and publish until cancelled."""
        with closing(self._follower):
            await self._follower.restore()
            async with trio.open_nursery() as nursery:
                self._scans.start(nursery)
                if self.copies is not None:
                    nursery.start_soon(self.copies.watch_losses, self.settling, self._scan_at_once)
                await self._run(nursery)

    async def _run(self, nursery: trio.Nursery) -> None:
        ended, is_first, poll_at = self._ended(), True, -math.inf
        is_far_ahead = self._names.records.is_far_ahead
        backlog = PublishBacklog(self.settling, nursery, self._publish, is_far_ahead, self.copies)
        while True:
            started = trio.current_time()
            is_extra = started < poll_at and not self._scan_now.is_set()
            follows_save, self._has_new_save = self._has_new_save, False
            self._scan_now = trio.Event()
            is_void, ended = self._ended() != ended, self._ended()
            has_new_listing = self._keep_listing_if_large()
            scan = await self._scan(nursery, is_first=is_first or is_void or has_new_listing)
            now = trio.current_time()
            if is_void:
                is_first = True
                self.settling.forget_idle()
            if is_first and scan.error is None:
                is_first = False
                await self._first_scan(scan.found, now)
            await self._before_settling(scan)
            backlog.take_back(scan.found, scan.gone or ())
            self._queue_finished(scan, backlog, nursery, now, is_extra=is_extra)
            self.settling.scanned_at, self._sweep = started, scan.sweep
            await self._follow_up(scan, nursery)
            self._scanned.set()
            self._scanned = trio.Event()
            if not is_extra:
                poll_at = trio.current_time() + max(self._poll_interval(scan, now), scan.cooldown)
            if self._sweep < self._demanded_sweep:
                continue
            if scan.error is None and self._is_idle():
                poll_at = max(poll_at, await self._await_change())
            await self._await_next_scan(poll_at, now, scan.cooldown, follows_save=follows_save)

    async def _publish(
        self,
        files: Mapping[str, Signature],
        after: trio.Event | None,
        signed: trio.Event | None,
        earlier: Collection[str] | None,
        is_batch: bool,
    ) -> None:
        is_save = earlier is not None
        if is_save:
            await self._before_save(files)
        await self.attempts.publish(files, after, signed, earlier, is_batch)

    async def _before_save(self, files: Mapping[str, Signature]) -> None:
        """For a subclass: these files are about to be published together."""

    def _missing_at_start(self, names: Iterable[str]) -> None:
        """For a subclass: earlier runs have published these names, whose files have changed or gone."""

    async def _scan(self, nursery: trio.Nursery, *, is_first: bool) -> Scan:
        """Scan the folder, and begin to publish the last games of the files that have left it."""
        self._follower.begin_scan()
        scan = await self._scans.scan(is_first=is_first)
        if judges_touches(self.share):
            self._scans.events.read()  # The scan may have seen a change whose event is still queued.
            self.scanner.touched, self.scanner.written = self._touches.on_scan(self.scanner.new_mtimes)
        self._unreadable = dict(scan.skipped)
        if scan.error is not None:
            scan.skipped = {"": f"{UNREADABLE_FOLDER}: {reason(scan.error)}"}
            # A folder that has vanished may have been renamed, with its program still writing to it.
            self._unreadable = (
                {} if is_first and isinstance(scan.error, FileNotFoundError) else dict(scan.skipped)
            )
        self._leave_out_aliases(scan)
        await self._follower.scanned(scan.examined or (), nursery)
        return scan

    async def _before_settling(self, scan: Scan) -> None:
        settling, found = self.settling, scan.found
        if KINDS[self.share.kind].has_games:
            gone = [name for name in settling.seen if name not in found] if scan.gone is None else scan.gone
            if self.copies is not None:
                self.copies.scanned(settling, found, gone)
            await self._follower.before_settling(found, gone)

    def _queue_finished(
        self, scan: Scan, backlog: PublishBacklog, nursery: trio.Nursery, now: float, *, is_extra: bool
    ) -> None:
        """Hand a scan's finished files to the backlog."""
        for name in self.scanner.still_saving:
            self.settling.restart_settle_time(name, now)
        ready = self.settling.process_scan(scan.found, now, gone=scan.gone, is_extra=is_extra)
        backlog.add(self._batches(scan, ready, now))

    def _batches(self, scan: Scan, ready: list[str], now: float) -> list[SaveBatch]:
        return self._share_saves.scanned(ready)

    async def _follow_up(self, scan: Scan, nursery: trio.Nursery) -> None:
        """Deal with pointers and renames, and report the files that are not published."""
        if self.share.after:
            note_targets(self.settling, self.attempts.entries)
        self._names.scanned(self.settling, nursery)
        if not self.share.mirror and scan.error is None:
            self._names.withdraw_markers(scan.gone or (), nursery)
        self._withheld.report(scan.skipped)

    def left_out(self) -> list[Path]:
        """Return what the last scan has left out on purpose, apart from excluded and temporary names."""
        return [
            self.share.folder / name
            for name in self._withheld.kept_here()
            if name not in self.scanner.odd.aliases
        ]

    def _leave_out_aliases(self, scan: Scan) -> None:
        """A link such as `latest.db` would double games. One that is listed may have readers, so it stays."""
        for link, target in self.scanner.odd.aliases.items():
            if self._names.records.listed(link) is None:
                scan.found.pop(link, None)
                if scan.gone is not None:
                    scan.gone.append(link)
                self.scanner.left_out[link] = f"it is a link to {target}, which travels under that name"

    def games_in_doubt(self) -> list[Path]:
        """Return the WALs that may have games which this peer cannot publish."""
        return [self.share.folder / name for name in self._withheld.lone_wals()]

    def _poll_interval(self, scan: Scan, now: float) -> float:
        """Rescan as soon as a database's next snapshot is allowed."""
        pacers = filter(None, map(self.settling.pacers.get, scan.found))
        due = [pacer.due - now for pacer in pacers if pacer.due > now]
        return min([POLL_INTERVAL, *due])

    def _is_idle(self) -> bool:
        """Return whether the next scan would have nothing to do, unless an event comes first."""
        return bool(self._scans.idle_seconds()) and not (self._scan_now.is_set() or self.settling.needs_scans)

    async def _await_change(self) -> float:
        """Wait for an event, a flush or the slow poll; return when the scan may begin."""
        self._changed = trio.Event()
        with trio.move_on_after(self._scans.idle_seconds()):
            await self._changed.wait()
            return trio.current_time() + _EVENT_DELAY
        return trio.current_time()

    async def _await_next_scan(
        self, poll_at: float, scanned_at: float, cooldown: float, *, follows_save: bool
    ) -> None:
        """A save gets two scans: the second shows that its writer has left it alone."""
        self._rested_at = scanned_at + max(cooldown, QUIET_SECONDS if follows_save else 0.0)
        is_due = follows_save or self._has_new_save
        with trio.move_on_at(self._rested_at if is_due else poll_at) as self._pause:
            await self._scan_now.wait()

    def publish_again(self, name: str) -> None:
        """Have a file published although it has not changed."""
        if name in self.settling.seen:
            self.settling.try_again(name)
            self._scan_at_once()

    def _wake(self) -> None:
        self._changed.set()

    def _scan_at_once(self) -> None:
        self._scan_now.set()
        self._wake()

    def _scan_afresh(self) -> int:
        """Start a scan that trusts no event; it is complete when `_sweep` reaches the result."""
        self._demanded_sweep = self._scans.demand_sweep()
        self._scan_at_once()
        return self._demanded_sweep

    def _on_event(self, name: str, is_save: bool) -> None:
        self._wake()
        if is_save and self.share.finishes_early and self._may_end_save(name):
            self._has_new_save = True
            self._pause.deadline = min(self._pause.deadline, self._rested_at)

    def _may_end_save(self, name: str) -> bool:
        selection = self.scanner.selection
        if not selection.matches(name) or selection.ignores(name):
            return False
        if not self.share.sends_saves:
            return is_candidate(name)
        return name not in self.settling.logs and not name.endswith((*DATABASES, *JOURNAL_SUFFIXES))

    async def flush(self, deadline: float) -> list[Path]:
        """Publish what the folder holds now; return the paths that are still unpublished at `deadline`.

        The changes that are known go first, while the rest of the folder is checked. If that check does not
        end in time, the result includes the folder itself.

        Databases skip their pacing. Other files keep their settle time, because a torn file must never
        become the newest version. Files that appear later are not waited for. Nor are refused and unreadable
        ones, but those are returned, because they would be lost with the machine.
        """
        began = self.settling.flushed_at = trio.current_time()
        sweep = self._scan_afresh()
        pending: list[str] | None = None
        with trio.move_on_at(deadline):
            while self.settling.scanned_at < began or self._sweep < sweep:
                await trio.sleep(_FLUSH_POLL)
            unreadable = await self._workers.call(partial(selected_among, self.share, self._unreadable))
            unjudged = self.settling.unpublished(self.settling.open_names(), began)
            await self._confirm_copies(self.settling.seen)
            pending = self.settling.unpublished(self.settling.open_names(), began)
            await self._await_published(pending, began, deadline)
            # Some of those have turned out to be copies. Until they are confirmed, the check is unfinished.
            judged, pending = [*unjudged, *pending], None
            unconfirmed = await self._confirm_copies(judged)
            pending = judged
            await self._await_published(unconfirmed, began, deadline)
            if self._sidecars is not None:
                await self._sidecars.flush()
            await self._follower.flush()
        if pending is None:
            log.warning(
                "the last scan of %s did not finish: it may have unnoticed changes", self.share.folder
            )
            known = self.settling.unpublished(self.settling.open_names(), began)
            return [self.share.folder / name for name in ("", *known)]
        refused = (name for name in self.settling.refused if not self._is_of_another_kind(name))
        names = {*self.settling.unpublished(pending, began), *refused, *unreadable}
        # A writer that was killed leaves its last rows there.
        names.update(name for name, why in self.scanner.left_out.items() if why == DUCKDB_WAL)
        names.update(self._names.records.unpublished_leftovers())
        return [self.share.folder / name for name in names]

    async def _confirm_copies(self, names: Iterable[str]) -> list[str]:
        if self.copies is None:
            return []
        return await self.copies.confirm(self.settling, names, self._scan_at_once)

    async def _await_published(self, names: list[str], since: float, deadline: float) -> None:
        while self.settling.can_finish(names := self.settling.unpublished(names, since), deadline):
            await trio.sleep(_FLUSH_POLL)

    def _is_of_another_kind(self, name: str) -> bool:
        """Return whether a file among games, such as an array, has another entry, whose flush covers it."""
        path = self.share.folder.absolute() / name
        others = (other for other in self.attempts.entries if not KINDS[other.share.kind].has_games)
        return KINDS[self.share.kind].has_games and any(
            os.path.relpath(path, other.share.folder) in other.seen for other in others
        )

    async def judged(self) -> None:
        """Wait until each file that is at rest now is published or refused, and the mirror has seen that."""
        await self.next_scan()
        states = {name: self.settling.seen[name].signature for name, _ in self.settling.changes()}
        while any(self.settling.is_untried(name, signature) for name, signature in states.items()):
            await self._scanned.wait()
        if states:
            await self.next_scan()

    async def all_published(self, report: Callable[[str], None]) -> str:
        """Wait until what the folder holds now is published; return a file that cannot be, with the reason.

        Unlike `flush`, this hurries nothing, and waits for a writer however long that takes. `report` gets
        the reason for waiting. Excluded files and secrets do not count.
        """
        settling = self.settling
        began = trio.current_time()
        await self.next_scan()
        for name in await self._workers.call(partial(selected_among, self.share, self._unreadable)):
            return f"{name or 'its folder'}: {self._unreadable.get(name, UNREADABLE_FOLDER)}"
        names = settling.open_names()
        while True:
            for name in settling.refused:
                if settling.seen[name].refused == settling.seen[name].signature:
                    return f"{name}: {settling.refused[name]}"
            if not (names := settling.unpublished(names, began)):
                return ""
            why = "is open for writing" if settling.seen[names[0]].awaits_writer else "is not published yet"
            report(f"{names[0]} {why}" + f", and {len(names) - 1} more wait" * (len(names) > 1))
            await self._scanned.wait()

    def tree_changes(self) -> tuple[list[str], int, float]:
        """For a subclass: return some paths that wait for its tree, how many do, and since when."""
        return [], 0, math.inf

    def unreadable_files(self) -> list[str]:
        """Return the selected files that the last scan had to skip."""
        return [name for name in self._unreadable if name and self.scanner.selection.matches(name)]

    def why_withheld(self, name: str) -> str:
        """Return why a file stays on this machine; empty if nothing keeps it."""
        return self.settling.why_withheld(name)

    async def next_scan(self) -> None:
        """Scan the whole folder afresh, and wait until that is processed."""
        began = trio.current_time()
        sweep = self._scan_afresh()
        await self._scanned.wait()
        while self.settling.scanned_at <= began or self._sweep < sweep:
            await self._scanned.wait()

    async def _first_scan(self, found: Mapping[str, Signature], now: float) -> None:
        """Note which files existed at startup, and which of them are already published."""
        if KINDS[self.share.kind].has_games:
            await self._names.first_scan_of_games(self.settling, found, now)
        else:
            done = await self._names.first_scan(self.settling, found, now, self._missing_at_start)
            for name in done:
                self._names.records.check_overruled(name)
            if self._sidecars is not None:
                self._sidecars.unchanged(done)
        if self.copies is not None:
            await self.copies.first_scan(self.settling, found, now)
