"""Decide what becomes of a name that a program has deleted from a mirrored folder.

`replacing.py` says how far it is from being replaced. Our own copy, usually an open descriptor, takes up the
space that the program meant to free, so that of a model is released as early as possible:

| the name | it expires | our copy |
|---|---|---|
| is replaced, or renamed and safe | now | goes with it |
| has a successor that no other node has yet | if no other node has or receives it | goes once idle |
| has only successors that were deleted too | no | goes once idle |
| has none | no | stays: it is the last whole one |

A copy is idle while no node or bucket receives it, or a delta against it. If the disk has no room for the
next save, all these copies go at once. A program that deletes and saves in one breath is faster than a
scan, so on such a *tight* disk no model is kept open in the first place.

The share of a step that several machines save is judged by `joint_steps.py`. A delivered model that the
program has deleted is judged like our own once its author is gone, because no one else would end it.

Pinned and offloaded names stay, and so do the targets of pointers. So do names that were *left behind*: no
mirror has seen them in this folder, so their absence says nothing. Each name gets a withdrawal of its own: a
cutoff would also end an older best checkpoint.
"""

import math
import shlex
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import filterfalse
from posixpath import dirname, join
from typing import Final, NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.content.order import is_mirrored, mirror_series, pattern_of
from ringgossip.content.pointers import Target
from ringgossip.content.record import ArtifactKey, Life, Record, publication_of, series_id
from ringgossip.content.saves import MAX_NAMED, SavedFile, pack_successors
from ringgossip.content.steps import Step
from ringgossip.folders.mirror.additions import Additions, folders_above
from ringgossip.folders.mirror.joint_steps import step_of_deleted, with_other_machines
from ringgossip.folders.mirror.replacing import File, LaterSaves, Standing, Verdict
from ringgossip.folders.mirror.save import LONGEST_WAIT, Save, by_quiet_moments
from ringgossip.folders.sharing.folders import PARTLY_DELETED
from ringgossip.folders.sharing.settling import Seen, Settling
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.replicas.copies import Purpose

GRACE: Final = 5.0  # seconds in which `rm -r` reaches the successors too, or the file is written again
_NAMES_PER_SECOND: Final = 1000  # paces the passes over a large folder
_BATCH: Final = 1000  # records signed per pass
_PILE: Final = 10  # deleted checkpoints at which a plain share is reported
_SHOWN: Final = 5
_REPORT_AFTER: Final = 15.0  # seconds since the deletion
_REPORT_UNSENT_AFTER: Final = 60.0
_GROWTH: Final = 1.25  # The next save may be this much larger than the last ones.

_NAMED: Final = "a pointer names them"
_NOT_OURS: Final = "their author is gone, and no save deleted them"
_REASONS: Final = {
    Standing.SUCCESSOR_UNSENT: "their successors still need a copy on another node",
    Standing.SUCCESSOR_DELETED: "no later save in the folder replaces them",
    Standing.NO_SUCCESSOR: "no later save in the folder replaces them",
}


class Decisions(NamedTuple):
    """What one pass gives up."""

    ends: list[tuple[Record, Life]]  # names to expire, each with the terms of its withdrawal
    releases: list[Record]  # versions of which our own copy goes


@dataclass(slots=True)
class _Deletion:
    at: float
    record: Record
    used_at: float  # when our copy was last found not to be idle
    was_held: bool  # We still had it, so we have been running since its deletion, and know who else has it.
    save: Save | None  # the one that it is part of, which may have no files; None while the peer was down
    replaced_by: list[Record] = field(default_factory=list)  # by bytes
    is_of_several_saves: bool = False  # It took a checkpoint together with its successor, as `rm -r` does.

    def is_of(self, listed: Record) -> bool:
        """Return False if the name has come from elsewhere since, or has ended and was rolled back."""
        is_brought_back = is_rollback(listed) and publication_of(listed) != publication_of(self.record)
        return listed.root == self.record.root and not is_brought_back

    @property
    def moment(self) -> float:
        """Separates the deletions of a folder that is never quiet, and so has only one save."""
        is_endless = self.save is not None and self.save.is_endless
        return self.at if is_endless else 0.0


class Mirror:
    """Follows the deletions in the folder of one `share:` entry. Without `mirror`, it only counts them."""

    def __init__(self, share: ShareFolder, *, core: PeerCore, listed: Callable[[str], Record | None]) -> None:
        self._listed = listed
        self._share = share
        self._core = core
        self._query = core.query
        self._is_on = not share.as_ and (share.mirror or share.kind == "models")
        self._known: dict[str, None] = {}  # names that were in the folder, and are not known to be deleted
        self._deleted: dict[str, _Deletion] = {}
        self._unseen: set[str] = set()  # those of both that were in it only before it was mirrored
        self._from_elsewhere: list[Record] = []  # by an earlier data folder, or from an earlier folder
        self._of_lost_trainers: list[Record] = []
        self._ending: dict[Record, None] = {}  # Our copies outlast their names while they are being received.
        self._held: dict[str, list[str]] = {}  # reason -> the names to report
        self._partly_deleted: list[str] = []  # checkpoint folders
        self._not_found_yet: set[str] = set()  # published by an earlier run, and in no scan since
        self._additions = Additions()
        self._current_save: Save | None = None
        self._due = -math.inf
        self.is_tight = False
        self.needed_shares: set[Record] = set()  # deleted, and no later step of their job is safe yet
        self.last_good: list[Record] = []  # deleted for a save that was then interrupted
        self.stranded: list[Record] = []  # those of `needed_shares` whose other copies were on a lost machine

    # --- which names are gone ---------------------------------------------------------------------

    def restore(self, names: Iterable[str]) -> None:
        """Note the names that earlier runs published from this folder, and that the entry still selects."""
        if not self._is_on:
            return
        for record in filter(None, map(self._listed, names)):
            if is_rollback(record):
                continue  # The user has brought it back, and not into the folder.
            self._known[record.name] = None
            self._not_found_yet.add(record.name)
            if not is_mirrored(record):
                self._unseen.add(record.name)  # Until 0.4.0, `offload` left no mark in the record.

    def absent(self, settling: Settling, found: Mapping[str, Signature]) -> list[str]:
        """Return the names that a scan lacks: deleted, or only unreadable. Call this before `Settling`."""
        if not self._is_on:
            return []
        for name, seen in settling.seen.items():
            if seen.done is not None and name not in settling.refused:
                self._known[name] = None
        for name in self._deleted.keys() & found.keys():
            del self._deleted[name]
            self._known[name] = None
        self._unseen = {name for name in self._unseen if name not in found}
        self._not_found_yet = {name for name in self._not_found_yet if name not in found}
        self._from_elsewhere = [record for record in self._from_elsewhere if record.name not in found]
        self._of_lost_trainers = [record for record in self._of_lost_trainers if record.name not in found]
        return [name for name in self._known if name not in found]

    def unaccounted(self, settling: Settling, now: float) -> list[Record]:
        """Return the mirrored records, ours and lost trainers', that this mirror does not follow."""
        names = {*settling.seen, *self._known, *self._deleted}
        patterns = set(map(pattern_of, names)) if self._share.kind == "models" else set()
        found = []
        for record in self._query.listed(self._share.kind):
            if record.name in names or not is_mirrored(record) or self._is_protected(record):
                continue
            is_lost = pattern_of(record.name) in patterns and self._is_abandoned(record, now)
            if is_lost or record.origin == self._core.name:
                found.append(record)
        return found

    def _is_abandoned(self, record: Record, now: float) -> bool:
        """Return whether we may publish a name, and no living author lists it."""
        named = self._query.named(record.kind, record.name)
        authors = (rival.origin for rival in named if not self._query.unlisted(rival))
        is_in_use = any(self._query.is_living(author, now) for author in authors)
        return not is_in_use and self._query.may_publish(record.kind, record.name)

    def reclaim(self, settling: Settling) -> None:
        """Have our files published again whose names another trainer ended, taking us for lost."""
        for record in filter(self._query.is_cut_off, self._query.records(self._share.kind)):
            seen = settling.seen.get(record.name)
            if seen is not None and record.origin == self._core.name and is_mirrored(record):
                seen.done = None

    def left_behind(self, records: Iterable[Record]) -> None:
        """Take those `unaccounted` records that this entry selects, and that no shared folder has."""
        self._from_elsewhere = []
        self._of_lost_trainers = []
        for record in records:
            if record.origin == self._core.name:
                self._from_elsewhere.append(record)
            else:
                self._of_lost_trainers.append(record)

    def expirable(self, now: float) -> list[Record]:
        """Return what the command `expire` ends: what the folder lacks, of ours and of lost trainers."""
        orphans = [record for record in self._orphans() if self._is_abandoned(record, now)]
        return self._own_absent() + self._deleted_deliveries(now) + orphans

    def _orphans(self) -> list[Record]:
        current = (record for record in self._of_lost_trainers if self._query.record(record.key) == record)
        return [
            record for record in current if not (self._query.unlisted(record) or self._is_protected(record))
        ]

    def _own_absent(self) -> list[Record]:
        earlier = (record for record in self._from_elsewhere if self._listed(record.name) == record)
        return self._deleted_records() + [record for record in earlier if not self._is_protected(record)]

    def _deleted_records(self) -> list[Record]:
        return [record for record in self._all_deleted() if record.origin == self._core.name]

    def _deleted_deliveries(self, now: float) -> list[Record]:
        delivered = (record for record in self._all_deleted() if record.origin != self._core.name)
        return [record for record in delivered if self._is_abandoned(record, now)]

    def _record_of(self, name: str) -> Record | None:
        """Return our listed version of a name; without one, that of another trainer's mirror."""
        if (ours := self._listed(name)) is not None or not self._share.mirrors_models:
            return ours
        counting = self._query.latest(self._share.kind, name)
        return counting if counting is not None and is_mirrored(counting) else None

    def _all_deleted(self) -> list[Record]:
        records = []
        for name, deletion in list(self._deleted.items()):
            record = self._record_of(name)
            if record is None or not deletion.is_of(record):
                del self._deleted[name]
            elif not self._is_protected(record):
                records.append(record)
        return records

    def _is_protected(self, record: Record) -> bool:
        life = record.life
        return life.pinned or life.offloaded or life.is_exempt or self._query.is_pinned(record.key)

    # --- one pass ---------------------------------------------------------------------------------

    @property
    def may_hold_space(self) -> bool:
        """Whether `scanned` needs the free space even if no further name is missing."""
        return self._share.mirror and bool(self._deleted or self._ending)

    def scanned(
        self,
        settling: Settling,
        missing: Collection[str],
        now: float,
        free: float = math.inf,
        save: Save | None = None,
    ) -> Decisions:
        """Take the `absent` names that do not exist, the free bytes of the disk, and the current save."""
        self._current_save = save
        if missing:
            self._note_deletions(missing, save or Save(), now)
        if self._share.mirror:
            self._note_additions(settling)
        if now < self._due:
            return Decisions([], [])
        self._due = now + (len(self._known) + len(self._deleted)) / _NAMES_PER_SECOND
        self._held = {}
        self._partly_deleted = [name for name, why in settling.skipped(0).items() if why == PARTLY_DELETED]
        self.last_good = []
        self.stranded = []
        self.needed_shares = set()
        self.is_tight = self._share.mirrors_models and _lacks_room_for_a_save(settling, free)
        self._ending = dict.fromkeys(filter(self._query.holds, self._ending))
        deleted = self._deleted_records() + self._deleted_deliveries(now)
        return self._decide(settling, deleted, now, free) if self.may_hold_space else Decisions([], [])

    def _note_additions(self, settling: Settling) -> None:
        for name in settling.seen:
            if name not in self._additions.times and (record := self._finished(settling, name)) is not None:
                self._additions.note(record)
        if len(self._additions.times) > len(settling.seen) + len(self._deleted):
            self._additions.keep_only({*settling.seen, *self._deleted})

    def _note_deletions(self, names: Collection[str], save: Save, now: float) -> None:
        for name in names:
            del self._known[name]
            if (record := self._record_of(name)) is None:
                continue
            self._additions.note(record)
            self._deleted[name] = _Deletion(
                at=now,
                record=record,
                used_at=now,
                was_held=self._query.holds(record),
                save=None if name in self._not_found_yet else save,
            )

    def _decide(self, settling: Settling, deleted: list[Record], now: float, free: float) -> Decisions:
        pointers = self._pointers_by_target(settling)
        ours = (record for record in deleted if record.origin == self._core.name)
        renamed = [record for record in ours if self._is_renamed(settling, record)]
        ends = {record: _end_of_renamed(record) for record in renamed if not _is_named([record], pointers)}
        rotated = [record for record in deleted if record not in ends and record.name not in self._unseen]
        verdicts = list(self._judge(settling, rotated, now)) if rotated else []
        self._note_several_saves(verdicts)
        self.last_good = self._before_interrupted_saves(settling, verdicts)
        idle: list[Record] = []
        for verdict in verdicts:
            step = step_of_deleted(verdict, self._query.steps, partial(self._is_our_file, settling))
            if step is not None:
                verdict = self._with_other_machines(settling, verdict, step, now)
            self._note_use(verdict, now)
            if _is_named(verdict.records, pointers):
                self._hold(verdict, _NAMED, now)
            elif self._may_end(settling, verdict, now) and not self._may_be_a_mistake(settling, verdict):
                is_rotation = not self._is_outside_a_save(settling, verdict)
                ends |= {record: _end(record, verdict, is_rotation=is_rotation) for record in verdict.records}
            elif verdict.standing is Standing.REPLACED:
                if self._may_be_a_mistake(settling, verdict):
                    self._hold(verdict, _NOT_OURS, now)
            elif step is None:
                self._hold(verdict, _REASONS[verdict.standing], now)
                idle += verdict.records if self._is_idle(verdict, now) else ()
            else:
                self._keep_share(verdict, now)
        is_short = free < _GROWTH * _largest_save([*rotated, *self._ending])
        releases = self._releasable(settling, [*rotated, *self._ending] if is_short else idle)
        self._ending |= dict.fromkeys(record for record in rotated if record in ends)
        return Decisions(list(ends.items())[:_BATCH], releases)

    def _judge(self, settling: Settling, deleted: list[Record], now: float) -> Iterator[Verdict]:
        """Yield a verdict for each group of files that were saved together and deleted together."""
        present = filter(None, (self._finished(settling, name) for name in settling.seen))
        files = {record.name: self._file(record) for record in (*present, *deleted)}
        later = LaterSaves(files.values(), adds_up=self._share.kind != "models")
        # A folder that changed while the peer was down may be from a backup, and so older than what it lacks.
        is_down = any(self._deleted[record.name].save is None for record in deleted)
        saved = (
            file
            for name, file in files.items()
            if name not in settling.seen or not settling.seen[name].preexisting
        )
        since_start = LaterSaves(saved if is_down else (), adds_up=self._share.kind != "models")
        groups: dict[tuple[str, int, Save | None, float], list[File]] = {}
        for record in deleted:
            file, deletion = files[record.name], self._deleted[record.name]
            groups.setdefault((record.origin, file.added_at, deletion.save, deletion.moment), []).append(file)
        for (_, _, save, _), gone in groups.items():
            verdict = (since_start if save is None else later).by_pattern(gone)
            deletion = self._deleted[gone[0].record.name]
            if verdict.standing <= Standing.SUCCESSOR_UNSENT or save is None:
                yield verdict
                continue
            # The result is kept: by the time of its upload, that save may have been deleted too.
            if not deletion.replaced_by and now >= deletion.at + GRACE and save.files.keys() <= files.keys():
                beside = map(files.__getitem__, _may_replace_by_bytes(settling, save, verdict.records))
                deletion.replaced_by = later.by_bytes(gone, beside, save.lacking)
            yield self._by_bytes(verdict, deletion.replaced_by) if deletion.replaced_by else verdict

    def _by_bytes(self, verdict: Verdict, successors: list[Record]) -> Verdict:
        current = (self._query.record(record.key) or record for record in successors)
        is_copied = all(record.life.expired or self._is_copied(record) for record in current)
        standing = Standing.REPLACED if is_copied else Standing.SUCCESSOR_UNSENT
        return Verdict(verdict.records, standing, successors, is_by_pattern=False)

    def _file(self, record: Record) -> File:
        self._additions.note(record)
        return File(
            record=record,
            added_at=self._additions.times[record.name],
            home=self._additions.home_of(record.name),
            is_deleted=record.name in self._deleted,
            is_copied=self._is_copied(record),
        )

    def _is_saving(self, settling: Settling, verdict: Verdict, now: float) -> bool:
        """Return whether the save that has deleted these has yet to send the files that it writes instead."""
        save = self._deleted[verdict.records[0].name].save
        if save is None or save is not self._current_save or save.is_endless:
            return False
        alike = (name for name in _like_deleted(save.files, verdict) if name in settling.seen)
        unsent = (name for name in alike if self._finished(settling, name) is None)
        return now < save.changed_at + LONGEST_WAIT and any(unsent)

    def _was_killed(self, settling: Settling, save: Save, verdict: Verdict) -> bool:
        """Return whether a save has left a cut file in place of the deleted ones, and sent none like them."""
        cut = (settling.seen.get(name) for name in _like_deleted(save.cut, verdict))
        # The next run may have deleted that file. If it has changed since, its writer had only paused.
        if not any(seen is None or seen.since <= save.changed_at for seen in cut):
            return False
        alike = _like_deleted({*save.files, *save.sent}, verdict)
        return not any(self._query.named(self._share.kind, name) for name in alike)

    def _note_several_saves(self, verdicts: list[Verdict]) -> None:
        """Mark the checkpoints that were deleted together with their successor, and that successor.

        A user runs `rm -r` and starts a new run within a minute. Its rotations must not displace the newest.
        """
        for verdict in verdicts:
            deletion = self._deleted[verdict.records[0].name]
            for later in filter(None, (self._deleted.get(new.name) for new in verdict.successors)):
                if later.save is deletion.save:
                    deletion.is_of_several_saves = later.is_of_several_saves = True

    def _is_outside_a_save(self, settling: Settling, verdict: Verdict) -> bool:
        """Return whether we saw no whole save delete these. We may have been down, or the save killed."""
        deletion = self._deleted[verdict.records[0].name]
        if deletion.save is None or self._was_killed(settling, deletion.save, verdict):
            return True
        if deletion.save.files or deletion.save.sent:
            return False
        if any(self._deleted[record.name].is_of_several_saves for record in verdict.records):
            return True
        found = (
            settling.seen[new.name].first_found for new in verdict.successors[:1] if new.name in settling.seen
        )
        return all(abs(found_at - deletion.at) > LONGEST_WAIT for found_at in found)

    def _before_interrupted_saves(self, settling: Settling, verdicts: list[Verdict]) -> list[Record]:
        """Return the deleted checkpoints after which there are only thinner, cut or unfinished ones."""
        last = [verdict.records for verdict in verdicts if verdict.standing is Standing.NO_SUCCESSOR]
        latest: dict[str, float] = {}  # by pattern
        for name in settling.seen if last else ():
            added_at = math.inf if settling.why_withheld(name) else self._additions.times.get(name, 0)
            latest[pattern_of(name)] = max(added_at, latest.get(pattern_of(name), 0))
        return [
            record
            for records in last
            if any(latest.get(pattern_of(old.name), 0) > self._additions.times[old.name] for old in records)
            for record in records
        ]

    def _is_copied(self, record: Record) -> bool:
        return self._query.is_safe(record, Purpose.ROTATION)

    def _with_other_machines(self, settling: Settling, verdict: Verdict, step: Step, now: float) -> Verdict:
        def standing_of(files: Iterable[Record]) -> Standing:
            unsent = [file for file in files if not self._is_copied(file)]
            if not all(self._query.is_living(file.origin, now) for file in unsent):
                return Standing.NO_SUCCESSOR
            return Standing.SUCCESSOR_UNSENT if unsent else Standing.REPLACED

        def is_in_folder(file: Record) -> bool:
            return self._finished(settling, file.name) is not None

        was_down = self._deleted[verdict.records[0].name].save is None
        if was_down and verdict.standing > Standing.SUCCESSOR_UNSENT:
            return verdict
        steps = self._query.steps
        return with_other_machines(verdict, step, steps, is_in_folder=is_in_folder, standing_of=standing_of)

    def _keep_share(self, verdict: Verdict, now: float) -> None:
        """The machine with the copy of our share may be lost before it has sent its own of the next step."""
        self._hold(verdict, _REASONS[verdict.standing], now)
        ours = list(filter(self._query.is_ours, verdict.records))
        self.needed_shares.update(ours)
        if verdict.standing is Standing.NO_SUCCESSOR:
            self.stranded += filterfalse(self._query.is_held_elsewhere, ours)

    def _may_be_a_mistake(self, settling: Settling, verdict: Verdict) -> bool:
        """Holders keep nothing of what another node than its author ends, so only a rotation may do that."""
        record = verdict.records[0]
        if record.origin == self._core.name:
            return False
        return verdict.standing is not Standing.REPLACED or self._is_outside_a_save(settling, verdict)

    def _pointers_by_target(self, settling: Settling) -> dict[str, set[ArtifactKey]]:
        pointers: dict[str, set[ArtifactKey]] = {}
        for key, target in self._query.pointers().items():
            if target.kind == self._share.kind:
                pointers.setdefault(target.name, set()).add(key)
        for share, targets in settling.sighted.items():
            for name, target in targets.items():
                key = ArtifactKey(share.kind, self._core.name, name)
                pointers.setdefault(target.name, set()).add(key)
        return pointers

    def _note_use(self, verdict: Verdict, now: float) -> None:
        """Restart the idle time of the copies that have a use."""
        is_successor_arriving = any(self._query.is_pulled(record.root) for record in verdict.successors)
        for record in verdict.records:
            is_delta_base = is_successor_arriving and self._is_copied(record)
            is_last_whole = verdict.standing is Standing.NO_SUCCESSOR
            if is_last_whole or is_delta_base or self._query.is_pulled(record.root):
                self._deleted[record.name].used_at = now

    def _is_idle(self, verdict: Verdict, now: float) -> bool:
        return all(now >= self._deleted[record.name].used_at + GRACE for record in verdict.records)

    def _deleted_at(self, verdict: Verdict) -> float:
        return max(self._deleted[record.name].at for record in verdict.records)

    def _may_end(self, settling: Settling, verdict: Verdict, now: float) -> bool:
        # A program that deletes first may yet be killed. Holders then keep what it has deleted for longer.
        if self._is_saving(settling, verdict, now):
            return False
        if verdict.standing is Standing.REPLACED and self._is_rotation(verdict):
            return True
        if now < self._deleted_at(verdict) + GRACE:
            return False
        if verdict.standing is not Standing.SUCCESSOR_UNSENT:
            return verdict.standing is Standing.REPLACED
        # Otherwise a slow node would fall ever further behind.
        is_received = any(self._query.is_pulled(record.root) for record in verdict.records)
        return not is_received and any(map(self._has_reached_nobody, verdict.records))

    def _is_rotation(self, verdict: Verdict) -> bool:
        """Return whether files were deleted in the middle of a save that has left, and so not by `rm -r`."""
        save = self._deleted[verdict.records[0].name].save
        if save is None or not save.sent or self._deleted_at(verdict) > save.sent_at + GRACE:
            return False
        return self._deleted.keys().isdisjoint(save.sent) and not save.lacking

    def _has_reached_nobody(self, record: Record) -> bool:
        holders = set(self._query.confirmed_holders(record)) - {self._core.me}
        return self._deleted[record.name].was_held and not (holders or self._is_copied(record))

    def _releasable(self, settling: Settling, records: list[Record]) -> list[Record]:
        """Keep other kinds, whose files do not repeat each other, and renamed files, which take no space."""
        if self._share.kind != "models":
            return []
        held = filter(self._query.holds, dict.fromkeys(filter(self._query.is_ours, records)))
        return [record for record in held if record.name not in settling.renames.pending]

    # --- what is in the folder --------------------------------------------------------------------

    def _is_our_file(self, settling: Settling, record: Record) -> bool:
        return record.origin == self._core.name and record.name in settling.seen

    def _is_renamed(self, settling: Settling, record: Record) -> bool:
        """Return whether a deleted name's content is safe under a new name."""
        moved = self._finished(settling, settling.renames.pending.get(record.name, ""))
        return moved is not None and moved.root == record.root and self._query.is_safe(moved)

    def _is_unfinished(self, seen: Seen) -> bool:
        """Return whether a file may be incomplete. Those of `files` are published while they grow."""
        is_recent = seen.last_found < seen.since + self._share.settle_seconds
        return seen.done != seen.signature or (is_recent and KINDS[self._share.kind].appends)

    def _finished(self, settling: Settling, name: str) -> Record | None:
        """Return the listed record, ours or a delivered one, of a file as it is in the folder."""
        seen = settling.seen.get(name)
        if seen is None or self._is_unfinished(seen):
            return None
        for record in self._query.named(self._share.kind, name):
            is_this_file = Target.of(record.kind, name, record.root.hex()) == seen.content
            if is_this_file and not self._query.unlisted(record):
                return record
        return None

    # --- reporting --------------------------------------------------------------------------------

    def _hold(self, verdict: Verdict, reason: str, now: float) -> None:
        is_usual = reason == _REASONS[Standing.SUCCESSOR_UNSENT]
        if now >= self._deleted_at(verdict) + (_REPORT_UNSENT_AFTER if is_usual else _REPORT_AFTER):
            self._held.setdefault(reason, []).extend(record.name for record in verdict.records)

    def problems(self) -> list[Problem]:
        """Return what a mirror keeps although its folder lacks it, or what piles up under a plain share."""
        return [*self._held_back(), *self._not_followed()] if self._share.mirror else [*self._piled_up()]

    def _held_back(self) -> Iterator[Problem]:
        folder = self._share.folder
        for why, names in self._held.items():
            text = f"names deleted from {folder} stay in the cluster, because {why}: {_some(names)}"
            fetch = f"`ringgossip wait {self._share.kind} {shlex.quote(names[0])}` fetches a copy"
            yield problem("mirror_holds_back", text, f"{fetch}; if you need none of them, {self._remedy()}")
        if pruned := sorted(filter(self._listed, self._partly_deleted)):
            text = (
                f"other nodes keep all files of the partly deleted checkpoints in {folder}: {_some(pruned)}"
            )
            remedy = "delete those folders whole; to mirror each file of later ones, set `folders: false`"
            yield problem("mirror_holds_back", text, remedy)
        gone = filter(None, map(self._listed, self._deleted))
        reused = [record for record in gone if record.life.last_offloaded and not record.life.offloaded]
        for record in reused[:_SHOWN]:
            text = f"{record.name} is gone from {folder}, but stays because an earlier version was offloaded"
            remedy = f"`ringgossip withdraw {shlex.quote(record.key.text)}` ends both versions"
            yield problem("mirror_holds_back", text, remedy)

    def _not_followed(self) -> Iterator[Problem]:
        folder = self._share.folder
        followed = self._deleted.keys() - self._unseen
        if names := [record.name for record in self._own_absent() if record.name not in followed]:
            text = f"names that this node has published stay although {folder} lacks them: {_some(names)}"
            flag = f"--deliver {self._share.kind}={shlex.quote(str(folder))}"
            remedy = (
                f"after a restore they may be your newest, and `{flag}` brings whole saves back; otherwise "
                f"`ringgossip pin` those that you need or have offloaded; for the rest, {self._remedy()}"
            )
            yield problem("left_behind", text, remedy)
        by_author: dict[str, list[str]] = {}
        for record in self._orphans():
            by_author.setdefault(record.origin, []).append(record.name)
        for author, names in list(by_author.items())[:_SHOWN]:
            text = f"{author} is gone, and its checkpoints stay although {folder} lacks them: {_some(names)}"
            remedy = f"`ringgossip pin` those that you need; for the rest, {self._remedy()}"
            yield problem("left_behind", text, remedy)

    def _piled_up(self) -> Iterator[Problem]:
        count = sum(not (record.series or record.expires_at) for record in self._deleted_records())
        if count >= _PILE:
            text = f"other nodes keep {count:,} checkpoints that were deleted from {self._share.folder}"
            remedy = "to let them expire, use --mirror instead of --share, or add a `retention:` rule"
            yield problem("deleted_pile_up", text, remedy)

    def _remedy(self) -> str:
        return f"`ringgossip expire {shlex.quote(str(self._share.folder))}` deletes their last copies"


def _may_replace_by_bytes(settling: Settling, save: Save, deleted: list[Record]) -> list[str]:
    """Only a new name replaces `step-5`: a trainer may delete it to make room while `last` is overwritten."""
    names = [name for name in save.files if name in settling.seen]
    if all(pattern_of(record.name) == record.name for record in deleted):
        return names
    return [name for name in names if settling.seen[name].first_found >= save.began_at]


def _lacks_room_for_a_save(settling: Settling, free: float) -> bool:
    """Return whether the folder's largest save would not fit again."""
    if free >= _GROWTH * sum(seen.signature.size for seen in settling.seen.values()):
        return False
    saves = by_quiet_moments({name: settling.modified(name) for name in settling.seen}, GRACE)
    sizes = (sum(settling.seen[name].signature.size for name in names) for names in saves)
    return free < _GROWTH * max(sizes, default=0)


def _largest_save(records: Iterable[Record]) -> int:
    sizes: Counter[int] = Counter()
    for record in dict.fromkeys(records):
        sizes[record.life.published_at] += record.size
    return max(sizes.values(), default=0)


def _some(names: list[str]) -> str:
    more = f" and {len(names) - _SHOWN:,} more" if len(names) > _SHOWN else ""
    return ", ".join(names[:_SHOWN]) + more


def _is_named(records: list[Record], pointers: Mapping[str, set[ArtifactKey]]) -> bool:
    """Return whether a pointer names one of these records, and would not end together with them."""
    keys = {record.key for record in records}
    names = (name for record in records for name in (record.name, *folders_above(record.name)))
    return any(pointers.get(name.removesuffix("/"), set()) - keys for name in names)


def _like_deleted(names: Iterable[str], verdict: Verdict) -> list[str]:
    patterns = {pattern_of(record.name) for record in verdict.records}
    return [name for name in names if pattern_of(name) in patterns]


def _end(record: Record, verdict: Verdict, *, is_rotation: bool) -> Life:
    """Holders keep the last deleted save of each series for `rollback` (`replicas/undo.py`)."""
    if not is_rotation:
        series = series_id(record.kind, f"\0\0{record.name}")  # It may be a mistake, so it is kept.
    elif verdict.is_by_pattern:
        series = record.series or mirror_series(record.kind, record.name)
    else:
        top = record.name.removesuffix("/")
        sibling = dirname(top) if dirname(top) == dirname(verdict.successors[0].name) else ""
        series = mirror_series(record.kind, join(sibling, "\0"))  # Otherwise each name would be the last.
    partners = pack_successors(record.name, map(SavedFile.of, verdict.successors[:MAX_NAMED]))
    return Life(expired=True, series=series, parts=record.life.parts, partners=partners)


def _end_of_renamed(record: Record) -> Life:
    if record.life.versions > 1:
        return Life(renamed=True)  # The name keeps its history.
    series = record.series or mirror_series(record.kind, record.name)
    return Life(expired=True, series=series, parts=record.life.parts, renamed=True)
