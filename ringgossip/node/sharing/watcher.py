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
from heapq import nsmallest
from itertools import chain, islice
from pathlib import Path

import trio

from ringgossip._base import clock
from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.checkpoints.mirror_previews import FolderPreviews
from ringgossip.checkpoints.rules.mirror.joint_steps import is_only_our_part
from ringgossip.checkpoints.rules.mirror.saves import Saves
from ringgossip.checkpoints.rules.mirror.truncated_shards import truncated_shards
from ringgossip.checkpoints.rules.mirror.unfinished_models import UnfinishedModels
from ringgossip.config import ShareFolder
from ringgossip.content.record import Record
from ringgossip.folders.rules.sharing.advice import publish_command
from ringgossip.folders.rules.sharing.checkpoint_folders import (
    NOT_ONE_CHECKPOINT,
    PARTLY_DELETED,
    Completion,
    is_misjudged,
)
from ringgossip.folders.rules.sharing.early import QUIET_SECONDS, is_candidate
from ringgossip.folders.rules.sharing.saves import SaveBatch, ShareSaves
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.rules.sharing.targets import note_targets
from ringgossip.folders.rules.sharing.touches import Touches
from ringgossip.folders.sharing.attempts import Attempts, Publish
from ringgossip.folders.sharing.backlog import PublishBacklog
from ringgossip.folders.sharing.file_formats import DATABASES
from ringgossip.folders.sharing.scanner import Scanner
from ringgossip.folders.sharing.scanning import reason, selected_among
from ringgossip.folders.sharing.sidecars import Sidecars
from ringgossip.folders.sharing.skipped import (
    DUCKDB_WAL,
    EMPTY_FOLDER,
    LINKED_FOLDER,
    MAX_LISTED,
    MAX_SKIPPED,
    UNREADABLE_FOLDER,
    Skipped,
)
from ringgossip.folders.sharing.tree import Tree
from ringgossip.games.dedupe.shared import SharedCopies
from ringgossip.games.leaving.departures import Departures
from ringgossip.games.leaving.renamed_games import RenamedGames
from ringgossip.games.leaving.unsent_games import UnsentGames
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers
from ringgossip.node.delivery.deliveries import Deliveries
from ringgossip.node.sharing.names import SharedNames
from ringgossip.node.sharing.scans import (
    MANY_FILES,
    MAX_SAVE_DUTY,
    DutyCycle,
    PartialScans,
    Scan,
    WholeScans,
    follows_departures,
    judges_touches,
)
from ringgossip.protocol.core import Emit
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.sqlite_files import JOURNAL_SUFFIXES

POLL_INTERVAL = 0.5
# A program often checkpoints right after its commit. A snapshot in between would be followed by an equal one.
_EVENT_DELAY = 0.15
_FLUSH_POLL = 0.05


class SharedFolder:
    """Scans and publishes the folder of one `share:` entry."""

    def __init__(
        self,
        share: ShareFolder,
        *,
        engine: Engine,
        publish: Publish,
        publish_tiny: Publish,
        workers: Workers,
        names: SharedNames,
        skipped: Skipped,
        deliveries: Deliveries,
        sidecars: Sidecars | None,
        tree: Tree | None,
        copies: SharedCopies | None,
        renames: RenamedGames | None,
        new_tree: Callable[[], Tree] | None,
        previews: FolderPreviews | None,
        unsent: UnsentGames,
    ) -> None:
        """`skipped` records the files that are not published.

        `publish_tiny` publishes tiny files, so that they never wait behind large ones. What `deliveries` put
        into the folder is not published, and `sidecars` is notified of each published file. With a `tree`,
        scans are partial, and `workers` must be the one thread that all its entries use. A mirror calls
        `new_tree` once it has many files.
        """
        records = names.records
        self.share = share
        self.scanner = Scanner(share, deliveries, sidecars)
        self.settling = Settling(share, self.scanner)
        self.saves = Saves(self.settling, records.mirrored, records.node) if share.sends_saves else None
        self._share_saves = ShareSaves(self.settling)
        self.attempts = Attempts(
            share=share,
            scanner=self.scanner,
            settling=self.settling,
            entries=deliveries.shared_entries.values(),
            publish_usual=publish,
            publish_tiny=publish_tiny,
            workers=workers,
            emit=lambda event: engine.perform([Emit(event)]),
            min_interval=engine.config.min_interval_seconds,
            records=records,
            contain=engine.contain,
            deliveries=deliveries,
            sidecars=sidecars,
            copies=copies,
        )
        self.departures = Departures(self.attempts, engine, unsent)
        if tree is not None and follows_departures(share):
            self.departures.listen_to(tree.events)
        self._sidecars = sidecars
        self.copies = copies
        self._query = engine.core.query
        # If earlier credentials of this node are revoked, what they published is void. The folder is then
        # rescanned as at startup.
        self._ended = partial(engine.core.query.retired_certificates, engine.core.name)
        self._workers = workers
        self._names = names
        self._completion = Completion(share, records.listed, records.has_ended)
        self._unfinished_models = UnfinishedModels(self.settling, records, self.scanner.selection.selects)
        self.scanner.folders.in_pieces = records.in_pieces()
        self.scanner.folders.stay_whole = records.whole_folders()
        self.scanner.folders.links = records.links()
        self._completion.restore(self.scanner.folders.stay_whole)
        self._skipped = skipped
        self._unreadable: dict[str, str] = {}  # what the last scan found but had to skip, with the reasons
        self._scan_now = trio.Event()
        self._scanned = trio.Event()
        self._changed = trio.Event()
        self._scans = (
            WholeScans(self.attempts, self.departures.files)
            if tree is None
            else PartialScans(self.attempts, self.departures.files, tree, self._wake)
        )
        self.renames = renames
        if renames is not None:
            renames.add_entry(self.settling)
            self.attempts.shared_paths = renames.shared_paths
        self._new_tree = new_tree
        self._previews = previews
        self._touches = Touches()
        self._duty = DutyCycle(MAX_SAVE_DUTY)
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
        self._scans = PartialScans(self.attempts, self.departures.files, self._new_tree(), self._wake)
        self._listen()
        return True

    async def run(self) -> None:
        """Scan and publish until cancelled."""
        with closing(self.departures):
            if follows_departures(self.share):
                await self.departures.restore()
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
            absent = await self._queue_finished(scan, backlog, now, is_extra=is_extra)
            if self._previews is not None and self.saves is not None:
                self._previews.scanned(self.saves, self.attempts, nursery, now)
            self.settling.scanned_at, self._sweep = started, scan.sweep
            await self._follow_up(scan, absent, nursery)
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
        if is_save and self._previews is not None and self.saves is not None:
            await self._previews.before_publishing(files, self.attempts)
        await self.attempts.publish(files, after, signed, earlier, is_batch)

    async def _scan(self, nursery: trio.Nursery, *, is_first: bool) -> Scan:
        """Scan the folder, and begin to publish the last games of the files that have left it."""
        self.departures.begin_scan()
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
        if follows_departures(self.share):
            await self.departures.scanned(scan.examined or (), nursery)
        return scan

    async def _queue_finished(
        self, scan: Scan, backlog: PublishBacklog, now: float, *, is_extra: bool
    ) -> list[str]:
        """Hand a scan's finished files to the backlog; return the listed names that the scan lacks."""
        settling, names, found = self.settling, self._names, scan.found
        if KINDS[self.share.kind].has_games:
            gone = [name for name in settling.seen if name not in found] if scan.gone is None else scan.gone
            if self.copies is not None:
                self.copies.scanned(settling, found, gone)
            if self.renames is not None:
                await self.renames.scanned(settling, found, gone, self._workers)
        began = clock.monotonic()
        backlog.take_back(found, scan.gone or ())
        absent = names.absences.scanned(settling, found, scan.gone)
        settling.unfinished = self._unfinished(scan, now) | self._split_misjudged()
        for name in self.scanner.still_saving:
            settling.restart_settle_time(name, now)
        backlog.add(
            self._batches(scan, settling.process_scan(found, now, gone=scan.gone, is_extra=is_extra), now)
        )
        if self.saves is not None:
            scan.cooldown += self._duty.cooldown(began)
        return absent

    async def _follow_up(self, scan: Scan, absent: list[str], nursery: trio.Nursery) -> None:
        """Deal with pointers, renames and deletions, and report the files that are not published."""
        settling, folder = self.settling, self.share.folder
        if self.share.after:
            note_targets(settling, self.attempts.entries)
        self._names.scanned(settling, nursery)
        if not self.share.mirror and scan.error is None:
            self._names.withdraw_markers(scan.gone or (), nursery)
        skipped = dict(nsmallest(MAX_SKIPPED, scan.skipped.items()))
        skipped |= self._with_remedies(settling.skipped(MAX_SKIPPED)) | self._truncated() | self._lone_wals()
        self._skipped.update(self, {str(folder / name): why for name, why in skipped.items()})
        unfinished = self._with_remedies(settling.unfinished)
        left_out = islice(
            chain(unfinished.items(), self._kept_here().items(), self.scanner.left_out.items()), MAX_LISTED
        )
        self._skipped.left_out[self] = {str(folder / name): why for name, why in left_out}
        if scan.error is None:
            await self._names.follow_deletions(settling, absent, self._workers, self.saves, scan.found)

    def _kept_here(self) -> dict[str, str]:
        """Return name -> reason for the secrets, and for the other files that are left out on purpose."""
        files = {
            name: why
            for name, why in self.scanner.left_out.items()
            if why not in (EMPTY_FOLDER, LINKED_FOLDER)
        }
        return files | self.settling.secrets

    def left_out(self) -> list[Path]:
        """Return what the last scan has left out on purpose, apart from excluded and temporary names."""
        return [
            self.share.folder / name for name in self._kept_here() if name not in self.scanner.odd.aliases
        ]

    def _leave_out_aliases(self, scan: Scan) -> None:
        """A link such as `latest.db` would double games. One that is listed may have readers, so it stays."""
        for link, target in self.scanner.odd.aliases.items():
            if self._names.records.listed(link) is None:
                scan.found.pop(link, None)
                if scan.gone is not None:
                    scan.gone.append(link)
                self.scanner.left_out[link] = f"it is a link to {target}, which travels under that name"

    def _with_remedies(self, reasons: Mapping[str, str]) -> dict[str, str]:
        """Add to each hold the command that releases it."""
        holds = reasons.keys() & {*self.settling.held, *self.settling.unfinished}
        commands = {name: publish_command(self.share, name) for name in holds}
        return {**reasons} | {
            name: f"{reasons[name]}; to send it anyway, run `{commands[name]}`" for name in holds
        }

    def games_in_doubt(self) -> list[Path]:
        """Return the WALs that may have games which this peer cannot publish."""
        return [self.share.folder / name for name in self._lone_wals()]

    def _lone_wals(self) -> dict[str, str]:
        """Return name -> reason for the WALs without a database that may have unpublished games."""
        being_read = {wal.inode for wal in self.attempts.stray_wals.by_name.values()}
        reasons = {}
        for name, wal in islice(self.scanner.odd.lone_wals.items(), MAX_SKIPPED):
            if name in self.settling.departing:
                continue
            record = self._names.records.listed(name)
            if wal.inode not in being_read and (record is None or record.attrs.modified_ns < wal.mtime):
                reasons[f"{name}-wal"] = (
                    "it may have the last games of a database that was renamed or deleted while it was open"
                )
        return reasons

    def _truncated(self) -> dict[str, str]:
        """Return name -> reason for the published databases that are empty now. Logs are rotated that way."""
        records = filter(
            None, map(self._names.records.listed, islice(reversed(self.scanner.odd.empty), MAX_SKIPPED))
        )
        return {
            record.name: f"it is empty now, unlike version {record.sequence}, which stays"
            for record in records
            if not record.is_jsonl and not record.attrs.renamed
        }

    def _poll_interval(self, scan: Scan, now: float) -> float:
        """Rescan as soon as a database's next snapshot is allowed."""
        pacers = filter(None, map(self.settling.pacers.get, scan.found))
        due = [pacer.due - now for pacer in pacers if pacer.due > now]
        return min([POLL_INTERVAL, *due])

    def _is_idle(self) -> bool:
        """Return whether the next scan would have nothing to do, unless an event comes first."""
        if self._names.mirror.may_hold_space:
            return False  # Deletions wait for timers and for copies.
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

    def _batches(self, scan: Scan, ready: list[str], now: float) -> list[SaveBatch]:
        if self.saves is None:
            return self._share_saves.scanned(ready)
        batches = self.saves.scanned(ready, now, scan.examined)
        self.settling.held, self.settling.logs = self.saves.held, self.saves.logs
        prunings = self.settling.prunings
        return [
            SaveBatch(names, prunings[names[0]].successors if names[0] in prunings else earlier)
            for names, earlier in batches
        ]

    def _unfinished(self, scan: Scan, now: float) -> dict[str, str]:
        settling = self.settling
        folders = self._completion.scanned(self.scanner.folders.found, settling.seen)
        if not self.share.mirrors_models:
            return folders
        settling.partly_deleted = [name for name, why in folders.items() if why == PARTLY_DELETED]
        settling.keep_prunings(scan.found)
        mixed = truncated_shards(scan.found, scan.gone, settling.seen, self._names.records)
        settling.unfinished_models = self._unfinished_models.scanned(scan.found, scan.gone, now)
        reasons = settling.unfinished_models | folders | mixed
        return {name: why for name, why in reasons.items() if name not in settling.prunings}

    def _split_misjudged(self) -> dict[str, str]:
        """Give up the folders that cannot be published whole, and return name -> reason."""
        if self.share.folders is not None:
            return {}
        folders = self.scanner.folders
        records = self._names.records
        is_models = self.share.kind == "models" and not self.share.as_
        folders.joint_patterns = records.joint_patterns()
        names = []
        for name, folder in folders.found.items():
            if is_models and is_only_our_part(records, self._query, name, trio.current_time()):
                self._names.make_way_for_files(name)
                names.append(name)
            elif records.counting(name) is None and (
                is_misjudged(name, folder, self.settling)
                or records.has_single_metadata(name)
                or (is_models and name == folder.name and records.is_of_a_job(name))
            ):
                names.append(name)
        for name in names:
            folders.split(name)
        for link in folders.links:
            self._names.make_way_for_files(f"{link}/")  # It was a copy until the other machines were known.
        return dict.fromkeys(names, NOT_ONE_CHECKPOINT)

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
            await self.departures.flush()
            if self._sidecars is not None:
                await self._sidecars.flush()
            if self.renames is not None:
                await self.renames.flush()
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

    async def deletions_judged(self) -> None:
        """Wait until a mirror has ended those of its deleted names that are replaced by now."""
        if not self.share.mirror:
            return
        mirror = self._names.mirror
        began = trio.current_time()
        names = set(mirror.absences.deleted)
        while names and (mirror.judged_at <= began or not names.isdisjoint(mirror.soon_ending)):
            self._wake()
            await self._scanned.wait()

    async def end_replaced(self) -> None:
        """Let a mirror judge its deleted names now, if it has any."""
        if self.share.mirror and self._names.mirror.may_hold_space:
            await self.next_scan()

    def truncated_names(self) -> dict[str, str]:
        """Return the reasons for what rule 3 of `mirror-rules.md` keeps here, and for empty folders."""
        settling = self.settling
        empty = (name for name, why in self.scanner.left_out.items() if why == EMPTY_FOLDER)
        truncated = (
            name for name, seen in settling.seen.items() if seen.failed_check or name in settling.unfinished
        )
        reasons = {name: settling.why_withheld(name) for name in (*truncated, *settling.held)}
        reasons |= {name.removesuffix("/") + "/": "it is empty" for name in empty}
        return {name: why for name, why in reasons.items() if why not in ("", NOT_ONE_CHECKPOINT)}

    def unreadable_files(self) -> list[str]:
        """Return the selected files that the last scan had to skip."""
        return [name for name in self._unreadable if name and self.scanner.selection.matches(name)]

    def why_withheld(self, name: str) -> str:
        """Return why a file stays on this machine; empty if nothing keeps it."""
        return self.settling.why_withheld(name)

    def last_good(self) -> list[Record]:
        """Return the checkpoints that were deleted for a save which was then interrupted."""
        return self._names.mirror.last_good

    def needs_copy(self, record: Record) -> bool:
        """Return whether a job on several machines may need our copy of a deleted file."""
        return record in self._names.mirror.needed_by_job

    def expirable(self) -> list[Record]:
        """Return what the command `expire` ends."""
        return self._names.absences.expirable(trio.current_time())

    async def send(self, name: str, deadline: float) -> None:
        """Publish a file that the peer itself has written, with all else that is finished."""
        await self.flush(deadline)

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
            done = await self._names.first_scan(self.settling, found, now)
            for name in done:
                self._names.records.check_overruled(name)
            if self._sidecars is not None:
                self._sidecars.unchanged(done)
        if self.copies is not None:
            await self.copies.first_scan(self.settling, found, now)
