"""Decide whether a file that was deleted from a mirror may expire on the other nodes too.

A trainer saves `step-6.pt` and deletes `step-5.pt`. After such a rotation, the old name should expire
everywhere. After `rm -r`, or a save that was killed halfway, the other nodes must keep their copies.

Files that were saved together and deleted together get one `Replacement`, whose `ReplacementState` says how
far their successors have got.

This module gathers the facts: `settling.seen` has the files in the folder, and `absences.deleted` the
deletions, each with the save during which it happened (None if the peer was down). `replacing.py` finds the
successors, and `joint_steps.py` has the rule for checkpoints that several machines save.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial

from ringgossip.checkpoints.rules.mirror.absences import GRACE, Absences, Deletion
from ringgossip.checkpoints.rules.mirror.additions import Additions
from ringgossip.checkpoints.rules.mirror.joint_steps import step_of_deleted, with_other_machines
from ringgossip.checkpoints.rules.mirror.replacing import (
    File,
    NewSave,
    Replacement,
    ReplacementState,
    Successors,
)
from ringgossip.checkpoints.rules.mirror.save import LONGEST_WAIT, Save
from ringgossip.config import ShareFolder
from ringgossip.content.order import folders_above, pattern_of
from ringgossip.content.parts import is_text
from ringgossip.content.pointers import Target
from ringgossip.content.record import Record
from ringgossip.content.series import series_of
from ringgossip.content.steps import Step
from ringgossip.folders.rules.sharing.settling import Seen, Settling
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.replicas.holdings.required_copies import Purpose

# Returns what must be safe before a deleted name ends; None while its deletion does not count.
StandIns = Callable[[str], list[Record] | None]


class DeletionPolicy:
    """Gives the verdicts on the deletions from one mirrored folder."""

    def __init__(self, share: ShareFolder, core: PeerCore, absences: Absences) -> None:
        self._share = share
        self._core = core
        self._query = core.query
        self._absences = absences
        self._additions = Additions()
        self._current_save: Save | None = None
        self.stand_ins: StandIns | None = None  # set if the mirror has a tree
        self._unpublished: dict[str, None] = {}  # names in the folder that `_additions` still lacks
        self._past_deletions: set[str] = set()  # names that it may have to forget

    def scanned(
        self, settling: Settling, found: Iterable[str], missing: Collection[str], save: Save | None
    ) -> None:
        """Note the current save, and when each file was added, including the just deleted `missing` ones."""
        self._current_save = save
        for deletion in filter(None, map(self._absences.deleted.get, missing)):
            self._additions.note(deletion.record)
        unpublished: dict[str, None] = {}
        for name in (*self._unpublished, *found):
            if name in self._additions.times or name not in settling.seen:
                continue
            if (record := self._record_on_disk(settling, name)) is not None:
                self._additions.note(record)
            else:
                unpublished[name] = None
        self._unpublished = unpublished
        self._past_deletions.update(missing)
        for name in [name for name in self._past_deletions if name not in self._absences.deleted]:
            self._past_deletions.remove(name)
            if name not in settling.seen:
                self._additions.forget(name)

    # --- whether deleted files are replaced -------------------------------------------------------

    def decide(self, settling: Settling, deleted: list[Record], now: float) -> list[Replacement]:
        """Return a verdict for each group of files that were saved together and deleted together.

        Also marks the deletions that took several saves at once, for `is_outside_a_save`.
        """
        verdicts = list(self._verdicts(settling, deleted, now)) if deleted else []
        self._mark_several_saves(verdicts)
        return verdicts

    def _verdicts(self, settling: Settling, deleted: list[Record], now: float) -> Iterator[Replacement]:
        """Group the deleted records, and yield a verdict for each group."""
        if in_the_way := self._in_the_way(settling, deleted):
            yield Replacement(list(in_the_way), ReplacementState.REPLACED, [])._replace(is_of_series=False)
            deleted = [record for record in deleted if record not in in_the_way]
        if self.stand_ins is not None:
            yield from self._verdicts_of_tree(deleted, self.stand_ins)
            return
        related = self._related(deleted)
        present = filter(None, (self._record_on_disk(settling, name) for name in related))
        files = {record.name: self._file(record) for record in (*present, *deleted)}
        is_data = self._share.kind != "models"
        successors = Successors(files.values(), partial(self._records_in, settling), is_data=is_data)

        # A folder that changed while the peer was down may be from a backup, and so older than what it lacks.
        # For such deletions, the files that were there at startup (`preexisting`) are no successors.
        was_down = any(self._absences.deleted[record.name].save is None for record in deleted)
        saved = (
            file
            for name, file in files.items()
            if name not in settling.seen or not settling.seen[name].preexisting
        )
        since_start = Successors(saved if was_down else (), lambda folder: (), is_data=is_data)
        # By author, the save that added them, and the save that deleted them. `moment` is 0, except in a
        # folder that is never quiet: that has one endless save, so the time of deletion separates groups.
        groups: dict[tuple[str, int, Save | None, float], list[File]] = {}
        for record in deleted:
            file, deletion = files[record.name], self._absences.deleted[record.name]
            groups.setdefault((record.origin, file.added_at, deletion.save, deletion.moment), []).append(file)
        latest = self._latest_by_series(settling, related)
        for (author, _added_at, save, _moment), gone in groups.items():
            verdict = (since_start if save is None else successors).later_in_series(gone)
            deletion = self._absences.deleted[gone[0].record.name]
            if author != self._core.name and save is not None:
                deletion.has_earlier = successors.has_earlier(gone)
            if verdict.state <= ReplacementState.SUCCESSOR_UNSENT or now < deletion.at + GRACE:
                yield verdict
                continue

            series = {series_of(file.record.name) for file in gone}
            is_followed = any(latest.get(series_of(file.record.name), 0) > file.added_at for file in gone)
            # Remember a new series: the program may delete its first checkpoint before that is uploaded.
            for new_save in () if deletion.replaced_by else self._new_saves(settling, deletion, files):
                # If a killed save has followed, the folder was not emptied, and another job replaces nothing.
                if not is_followed or any(series_of(new.record.name) in series for new in new_save.files):
                    deletion.replaced_by = deletion.replaced_by or successors.in_new_save(gone, new_save)
            if deletion.replaced_by:
                yield self._replaced_by(verdict, deletion.replaced_by)._replace(is_of_series=False)
                continue

            # A trainer that keeps its best step may delete its last one first, and then save the next.
            may_be_saving = is_followed or save is None or now < deletion.at + LONGEST_WAIT
            if not may_be_saving and (earlier := successors.earlier_in_series(gone)):
                verdict = self._replaced_by(verdict, earlier)._replace(is_earlier=True)
            yield verdict

    def decide_pruned(self, settling: Settling, pruned: list[Record]) -> Iterator[Replacement]:
        """Yield a verdict for each version of a folder that has lost files, as if all of it were deleted."""
        patterns = dict.fromkeys(pattern_of(record.name) for record in pruned)
        alike = (name for pattern in patterns for name in self._additions.by_pattern.get(pattern, ()))
        present = list(filter(None, (self._record_on_disk(settling, name) for name in alike)))
        gone = [self._file(record)._replace(is_deleted=True) for record in pruned]
        for file in gone:
            # A folder that has lost files while the peer was down may be from a backup: wait for a new save.
            was_down = settling.seen[file.record.name].preexisting
            saved = (
                record for record in present if not (was_down and settling.seen[record.name].preexisting)
            )
            successors = Successors([*gone, *map(self._file, saved)], lambda folder: (), is_data=False)
            yield successors.later_in_series([file])

    def _in_the_way(self, settling: Settling, deleted: list[Record]) -> dict[Record, None]:
        """Return the deleted data whose path a new file needs, as when a folder has become a file.

        That file cannot be published before they have ended.
        """
        refused = settling.refused if is_named_kind(self._share.kind) else ()
        blocked = {f"{name}/" for name in refused if settling.seen[name].had_name_conflict}
        needed = {above for name in blocked for above in folders_above(name)}
        return dict.fromkeys(
            record
            for record in (deleted if blocked else ())
            if f"{record.name}/" in needed or not blocked.isdisjoint(folders_above(record.name))
        )

    def _verdicts_of_tree(self, deleted: list[Record], stand_ins: StandIns) -> Iterator[Replacement]:
        """A data set's tree decides which deletions count. What was written with them must be safe first."""
        groups: dict[int, tuple[list[Record] | None, list[Record]]] = {}
        for record in deleted:
            written = stand_ins(record.name)
            groups.setdefault(id(written), (written, []))[1].append(record)
        for written, records in groups.values():
            verdict = Replacement(records, ReplacementState.NO_SUCCESSOR, [])
            if written is not None:
                verdict = self._replaced_by(verdict, written)._replace(is_of_series=False)
            yield verdict

    def _related(self, deleted: list[Record]) -> list[str]:
        """Return the names that may stand in for deleted ones. The folder may have 200,000 others."""
        names = dict(self._unpublished)
        for pattern in dict.fromkeys(pattern_of(record.name) for record in deleted):
            names |= self._additions.by_pattern.get(pattern, {})
        saves = (self._absences.deleted[record.name].save for record in deleted)
        for save in filter(None, dict.fromkeys([*saves, self._current_save])):
            names |= dict.fromkeys(save.files)
        return list(names)

    def _records_in(self, settling: Settling, folder: str) -> Iterator[Record]:
        names = (name for name in settling.seen if name.startswith(folder) and not is_text(name))
        return filter(None, (self._record_on_disk(settling, name) for name in names))

    def _new_saves(self, settling: Settling, deletion: Deletion, files: dict[str, File]) -> Iterator[NewSave]:
        """Yield the save that deleted a file, and the latest one, if they are whole and published."""
        if deletion.save is None and self._share.kind != "models":
            return  # The disk with the data may not have been mounted at the start.
        for save in filter(None, dict.fromkeys([deletion.save, self._current_save])):
            if save.truncated or not save.files.keys() <= files.keys():
                continue
            began_at = max(save.began_at, deletion.at - LONGEST_WAIT)
            yield NewSave(
                files=[files[name] for name in save.files if name in settling.seen],
                lacking=save.lacking,
                deleted_at=self._milliseconds(deletion.at - GRACE),
                began_at=self._milliseconds(began_at) if save is deletion.save else None,
            )

    def _milliseconds(self, time: float) -> int:
        return int(1000 * self._query.wall(time))

    def _replaced_by(self, verdict: Replacement, successors: list[Record]) -> Replacement:
        current = (self._query.record(record.key) or record for record in successors)
        is_copied = all(record.attrs.expired or self.is_copied(record) for record in current)
        state = ReplacementState.REPLACED if is_copied else ReplacementState.SUCCESSOR_UNSENT
        return Replacement(verdict.records, state, successors)

    def _latest_by_series(self, settling: Settling, names: Iterable[str]) -> dict[str, float]:
        """Return when each series in the folder last got a name. An unpublished one is later than all."""
        latest: dict[str, float] = {}
        for name in filter(settling.seen.__contains__, names):
            added_at = math.inf if settling.why_withheld(name) else self._additions.times.get(name, math.inf)
            latest[series_of(name)] = max(added_at, latest.get(series_of(name), 0))
        return latest

    def _file(self, record: Record) -> File:
        """Return the facts about a record that `Successors` needs, noting when it was added if it is new."""
        self._additions.note(record)
        return File(
            record=record,
            added_at=self._additions.times[record.name],
            home=self._additions.home_of(record.name),
            series_began_at=self._additions.series_began_at(record.name),
            is_deleted=record.name in self._absences.deleted,
            is_copied=self.is_copied(record),
        )

    def _mark_several_saves(self, verdicts: list[Replacement]) -> None:
        """Mark the checkpoints that were deleted together with their successor, and that successor.

        A user deletes `step-5` and `step-6` with `rm -r`, and starts a new run within a minute. That would
        look like a rotation. Other nodes keep only the last rotated checkpoint for a rollback, so the new
        run's rotations would soon displace `step-6`. The mark prevents that.
        """
        for verdict in verdicts:
            deletion = self._absences.deleted[verdict.records[0].name]
            for later in filter(None, (self._absences.deleted.get(new.name) for new in verdict.successors)):
                if later.save is deletion.save:
                    deletion.is_of_several_saves = later.is_of_several_saves = True

    def before_interrupted_saves(self, settling: Settling, verdicts: list[Replacement]) -> list[Record]:
        """Return the deleted checkpoints that are followed only by incomplete or truncated ones.

        A trainer deletes step 5 to make room, and is killed while it writes step 6. Step 5 has no successor,
        yet a later file is of its series. It is the checkpoint to resume from.
        """
        last = [verdict.records for verdict in verdicts if verdict.state is ReplacementState.NO_SUCCESSOR]
        if not last:
            return []
        latest = self._latest_by_series(settling, self._related([old for records in last for old in records]))
        return [
            record
            for records in last
            if any(latest.get(series_of(old.name), 0) > self._additions.times[old.name] for old in records)
            for record in records
        ]

    def is_copied(self, record: Record) -> bool:
        """Return whether another node or the bucket has a version."""
        return self._query.is_safe(record, Purpose.ROTATION)

    def joint_step(self, settling: Settling, verdict: Replacement) -> Step | None:
        """Return the folder, such as `step-5/`, that these files shared with other machines; else None."""
        return step_of_deleted(verdict, self._query.steps, partial(self._is_our_file, settling))

    def with_other_machines(
        self, settling: Settling, verdict: Replacement, step: Step, now: float
    ) -> Replacement:
        """Return a new verdict on our files in `step`, by the later steps of all machines of the job.

        A later step replaces them only once every machine's files in it have a copy. If a machine is gone
        with its files unsent, that step is no successor at all.
        """

        def state_of(files: Iterable[Record]) -> ReplacementState:
            unsent = [file for file in files if not self.is_copied(file)]
            if not all(self._query.is_living(file.origin, now) for file in unsent):
                return ReplacementState.NO_SUCCESSOR
            return ReplacementState.SUCCESSOR_UNSENT if unsent else ReplacementState.REPLACED

        def is_in_folder(file: Record) -> bool:
            return self._record_on_disk(settling, file.name) is not None

        # Deleted while the peer was down, and without a successor here: the folder may be from a backup.
        was_down = self._absences.deleted[verdict.records[0].name].save is None
        if was_down and verdict.state > ReplacementState.SUCCESSOR_UNSENT:
            return verdict
        steps = self._query.steps
        return with_other_machines(verdict, step, steps, is_in_folder=is_in_folder, state_of=state_of)

    # --- whether they may end ---------------------------------------------------------------------

    def may_end(self, settling: Settling, verdict: Replacement, now: float) -> bool:
        """Return whether the names of a verdict can expire now.

        Nothing expires while the save that deleted them is still writing their successors. Otherwise:

        - Replaced files expire at once in a rotation, and else after `GRACE` seconds, in which an `rm -r`
          would reach the successors too.
        - Files with unsent successors expire after that time too, if no node is downloading them and one of
          them never reached another node; or if the successors lack only backups of files that readers skip.
        - All others stay.
        """
        # A trainer that deletes step 5 first may yet be killed while it writes step 6. Wait for the outcome:
        # after a kill the deletion is no rotation, and other nodes keep step 5 for longer.
        if self._is_writing_successors(settling, verdict, now):
            return False
        if verdict.state is ReplacementState.REPLACED and self._is_rotation(verdict):
            return True
        if now < self._absences.deleted_at(verdict) + GRACE:
            return False
        if verdict.state is not ReplacementState.SUCCESSOR_UNSENT:
            return verdict.state is ReplacementState.REPLACED
        # A worker that skips `optimizer.pt` may get only every tenth as a backup. It keeps the last one by
        # itself (`copies/undo_copies.py`), so its folder need not keep the steps in between.
        unsent = [new for new in verdict.successors if not self.is_copied(new)]
        if unsent and all(map(self._query.has_only_skipping_holders, unsent)):
            return True
        # The trainer saves faster than we can send. Skip this checkpoint, or a slow node would fall ever
        # further behind.
        is_downloading = any(self._query.is_pulled(record.root) for record in verdict.records)
        return not is_downloading and any(map(self._has_reached_nobody, verdict.records))

    def _is_writing_successors(self, settling: Settling, verdict: Replacement, now: float) -> bool:
        """Return whether the save that deleted these files still has unpublished files of their patterns."""
        save = self._absences.deleted[verdict.records[0].name].save
        if save is None or save is not self._current_save or save.is_endless:
            return False
        alike = (name for name in _like_deleted(save.files, verdict) if name in settling.seen)
        unsent = (name for name in alike if self._record_on_disk(settling, name) is None)
        return now < save.changed_at + LONGEST_WAIT and any(unsent)

    def _is_rotation(self, verdict: Replacement) -> bool:
        """Return whether these files were deleted as part of a complete save, and so not by `rm -r`.

        That save must have been sent with all its usual files, at most `GRACE` seconds before the deletion,
        and none of those may have been deleted.
        """
        save = self._absences.deleted[verdict.records[0].name].save
        if save is None or not save.sent or self._absences.deleted_at(verdict) > save.sent_at + GRACE:
            return False
        return self._absences.deleted.keys().isdisjoint(save.sent) and not save.lacking

    def _has_reached_nobody(self, record: Record) -> bool:
        """Return whether we know that neither another node nor the bucket has a deleted version."""
        holders = set(self._query.holders_of_this_or_later(record)) - {self._core.me}
        return self._absences.deleted[record.name].was_held and not (holders or self.is_copied(record))

    def may_be_a_mistake(self, settling: Settling, verdict: Replacement) -> bool:
        """Return whether to ignore this deletion of another author's files.

        Our trainer deletes a checkpoint that trainer A wrote. If a node other than the author ends a name,
        the other nodes keep no protected copy, only one in their trash. So spread the deletion only if
        the files are replaced, and it was part of a save or has left an earlier checkpoint, unlike `rm -r`.
        """
        record = verdict.records[0]
        if record.origin == self._core.name:
            return False
        if verdict.state is not ReplacementState.REPLACED:
            return True
        return not self._absences.deleted[record.name].has_earlier and self.is_outside_a_save(
            settling, verdict
        )

    def is_outside_a_save(self, settling: Settling, verdict: Replacement) -> bool:
        """Return whether these files were deleted without a complete save that we observed.

        That is so if the peer was down, or the save was killed. A deletion with no writes around it still
        belongs to a save if its largest successor appeared within a minute of it, unless it removed several
        checkpoints at once.
        """
        deletion = self._absences.deleted[verdict.records[0].name]
        if deletion.save is None or verdict.is_earlier or self._was_killed(settling, deletion.save, verdict):
            return True
        if deletion.save.files or deletion.save.sent:
            return False
        if any(self._absences.deleted[record.name].is_of_several_saves for record in verdict.records):
            return True
        largest = verdict.successors[:1]  # If there is none in the folder, the result is True.
        found = (settling.seen[new.name].first_found for new in largest if new.name in settling.seen)
        return all(abs(found_at - deletion.at) > LONGEST_WAIT for found_at in found)

    def _was_killed(self, settling: Settling, save: Save, verdict: Replacement) -> bool:
        """Return whether the program was killed in `save` while it wrote the successors of deleted files.

        That is so if the save left a truncated file with one of their patterns, and published no such file.
        """
        truncated = (settling.seen.get(name) for name in _like_deleted(save.truncated, verdict))
        # None: the file is gone, perhaps deleted by the next run. If it has changed since the save instead,
        # its writer had only paused.
        was_left_truncated = any(seen is None or seen.since <= save.changed_at for seen in truncated)
        if not was_left_truncated:
            return False
        alike = _like_deleted({*save.files, *save.sent}, verdict)
        return not any(self._query.named(self._share.kind, name) for name in alike)

    # --- what is in the folder --------------------------------------------------------------------

    def _is_our_file(self, settling: Settling, record: Record) -> bool:
        return record.origin == self._core.name and record.name in settling.seen

    def is_renamed(self, settling: Settling, record: Record) -> bool:
        """Return whether a deleted name's content is safe under a new name."""
        moved = self._record_on_disk(settling, settling.renames.pending.get(record.name, ""))
        return moved is not None and moved.root == record.root and self._query.is_safe(moved)

    def _is_unfinished(self, seen: Seen) -> bool:
        """Return whether a file may be incomplete.

        It may if its present state is not yet published or refused (`done`). Some kinds are published while
        they grow (`appends`), so their files must also have been unchanged for `settle_seconds`.
        """
        is_recent = seen.last_found < seen.since + self._share.settle_seconds
        return seen.done != seen.signature or (is_recent and KINDS[self._share.kind].appends)

    def _record_on_disk(self, settling: Settling, name: str) -> Record | None:
        """Return the listed record, of any author, that has the content of a file in the folder.

        Return None if the file is missing, unpublished, or may still be being written.
        """
        seen = settling.seen.get(name)
        if seen is None or self._is_unfinished(seen):
            return None
        for record in self._query.named(self._share.kind, name):
            is_this_file = Target.of(record.kind, name, record.root.hex()) == seen.content
            if is_this_file and not self._query.unlisted(record):
                return record
        return None


def _like_deleted(names: Iterable[str], verdict: Replacement) -> list[str]:
    """Return the names that have the pattern of one of the deleted files."""
    patterns = {pattern_of(record.name) for record in verdict.records}
    return [name for name in names if pattern_of(name) in patterns]
