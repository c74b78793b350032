"""A shared folder without commits: scans show which files are one save, and which have been deleted.

`folders/sharing/watcher.py` scans and publishes. This module adds the rules of `rules/mirror/` to each scan.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import trio

from ringgossip._base import clock
from ringgossip._base.signature import Signature
from ringgossip.checkpoints.commits.folder import CommittedFolder
from ringgossip.checkpoints.deletions import Deletions
from ringgossip.checkpoints.mirror_previews import FolderPreviews
from ringgossip.checkpoints.previews import PreviewOffers
from ringgossip.checkpoints.rules.checkpoint_folders import (
    NOT_ONE_CHECKPOINT,
    PARTLY_DELETED,
    Completion,
    is_misjudged,
)
from ringgossip.checkpoints.rules.mirror.joint_steps import is_only_our_part
from ringgossip.checkpoints.rules.mirror.save_report import guesses, saves_to_json
from ringgossip.checkpoints.rules.mirror.saves import Saves
from ringgossip.checkpoints.rules.mirror.truncated_shards import truncated_shards
from ringgossip.checkpoints.rules.mirror.unfinished_models import UnfinishedModels
from ringgossip.config import ShareFolder
from ringgossip.content.record import Record
from ringgossip.folders.rules.sharing.saves import SaveBatch
from ringgossip.folders.sharing.backlog import PublishBacklog
from ringgossip.folders.sharing.scans import MAX_SAVE_DUTY, DutyCycle, Scan
from ringgossip.folders.sharing.skipped import EMPTY_FOLDER
from ringgossip.folders.sharing.watcher import FolderParts, SharedFolder
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem


class ObservedFolder(SharedFolder):
    """The folder of one `share:` entry. Without `mirror`, deleted files are only counted."""

    def __init__(self, share: ShareFolder, parts: FolderParts, offers: PreviewOffers) -> None:
        super().__init__(share, parts)
        records = self._records = parts.names.records
        self._query = parts.engine.core.query
        self.saves = Saves(self.settling, records.mirrored, records.node) if share.sends_saves else None
        self._deletions = Deletions(share, parts.engine, records)
        self.mirror = self._deletions.mirror
        self._previews = None if KINDS[share.kind].live else FolderPreviews(offers)
        self._completion = Completion(share, records.listed, records.has_ended)
        self._completion.restore(self.scanner.folders.stay_whole)
        self._unfinished_models = UnfinishedModels(self.settling, records, self.scanner.selection.selects)
        self._duty = DutyCycle(MAX_SAVE_DUTY)
        self._absent: list[str] = []  # the listed names that the last scan lacks

    # --- the steps of a scan, which extend those of `SharedFolder` --------------------------------

    def _missing_at_start(self, names: Iterable[str]) -> None:
        self.mirror.absences.restore(names)

    def _queue_finished(
        self, scan: Scan, backlog: PublishBacklog, nursery: trio.Nursery, now: float, *, is_extra: bool
    ) -> None:
        began = clock.monotonic()
        self._absent = self.mirror.absences.scanned(self.settling, scan.found, scan.gone)
        self.settling.hold_unfinished(self._unfinished(scan, now) | self._split_misjudged())
        super()._queue_finished(scan, backlog, nursery, now, is_extra=is_extra)
        if self.saves is not None:
            scan.cooldown += self._duty.cooldown(began)
            if self._previews is not None:
                self._previews.scanned(self.saves, self.attempts, nursery, now)

    async def _before_save(self, files: Mapping[str, Signature]) -> None:
        if self._previews is not None and self.saves is not None:
            await self._previews.before_publishing(files, self.attempts)

    async def _follow_up(self, scan: Scan, nursery: trio.Nursery) -> None:
        await super()._follow_up(scan, nursery)
        if scan.error is None:
            await self._deletions.follow(self.settling, self._absent, self._workers, self.saves, scan.found)

    def _is_idle(self) -> bool:
        return not self.mirror.may_hold_space and super()._is_idle()  # Deletions wait for timers and copies.

    def _batches(self, scan: Scan, ready: list[str], now: float) -> list[SaveBatch]:
        if self.saves is None:
            return super()._batches(scan, ready, now)
        batches = self.saves.scanned(ready, now, scan.examined)
        self.settling.hold_with_saves(self.saves.held, self.saves.logs)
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
        partly_deleted = [name for name, why in folders.items() if why == PARTLY_DELETED]
        settling.note_partly_deleted(partly_deleted, scan.found)
        mixed = truncated_shards(scan.found, scan.gone, settling.seen, self._records)
        settling.note_unfinished_models(self._unfinished_models.scanned(scan.found, scan.gone, now))
        reasons = settling.unfinished_models | folders | mixed
        return {name: why for name, why in reasons.items() if name not in settling.prunings}

    def _split_misjudged(self) -> dict[str, str]:
        """Give up the folders that cannot be published whole, and return name -> reason."""
        if self.share.folders is not None:
            return {}
        folders = self.scanner.folders
        records = self._records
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

    # --- for `status` and the verbs ----------------------------------------------------------------

    def problems(self) -> Iterator[Problem]:
        """Yield the problems of this entry, for `status`."""
        # After a restart, a file that was rolled back is a leftover too.
        outdated = [*self._records.problems(), *self._records.overruled.problems(self.settling)]
        yield from dict.fromkeys(outdated)
        yield from self.mirror.problems()
        if self.copies is not None:
            yield from self.copies.problems(self.settling)
        if self.saves is not None:
            yield from guesses(self.share, self.saves)

    def saves_to_json(self, now: float) -> dict[str, Any] | None:
        """Return a mirror's last save and what waits; None unless this entry sends saves."""
        return None if self.saves is None else saves_to_json(self.share, self.saves, self._records, now)

    async def deletions_judged(self) -> None:
        """Wait until a mirror has ended those of its deleted names that are replaced by now."""
        if not self.share.mirror:
            return
        mirror = self.mirror
        began = trio.current_time()
        names = set(mirror.absences.deleted)
        while names and (mirror.judged_at <= began or not names.isdisjoint(mirror.soon_ending)):
            self._wake()
            await self._scanned.wait()

    async def end_replaced(self) -> None:
        """Let a mirror judge its deleted names now, if it has any."""
        if self.share.mirror and self.mirror.may_hold_space:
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

    def last_good(self) -> list[Record]:
        """Return the checkpoints that were deleted for a save which was then interrupted."""
        return self.mirror.last_good

    def needs_copy(self, record: Record) -> bool:
        """Return whether a job on several machines may need our copy of a deleted file."""
        return record in self.mirror.needed_by_job

    def expirable(self) -> list[Record]:
        """Return what the command `expire` ends."""
        return self.mirror.absences.expirable(trio.current_time())

    async def expire_entries(self, *, dry_run: bool) -> list[str]:
        """For a subclass: end the deleted paths of its tree, and return them."""
        return []

    async def send(self, name: str, deadline: float) -> None:
        """Publish a file that the peer itself has written, with all else that is finished."""
        await self.flush(deadline)


AnyFolder = ObservedFolder | CommittedFolder  # Both have the methods that `drain`, `wait` and `expire` need.
