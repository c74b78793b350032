"""Keep a model's previous files, so that a bad save or a mistaken deletion can be undone.

A trainer overwrites `best.pth` with a broken model, or deletes `step-100.pth` from a mirror. Its node cannot
know whether that was a mistake, so it marks the change as `VersionAttributes.undoable`. Each node that had
received the old file then keeps it as an *undo copy*, for `versions`, `wait --version` and `rollback`. An
undo copy is one of two things:

- An overwritten version. `holdings/inventory.py` chooses these (`Claim.UNDO`): the previous version of each
  name, the version that an older file replaced, and the last version before each of the author's latest
  restarts (`protocol/catalog/reverted_models.py`).
- A deleted file. When its tombstone arrives, we set our copy aside. When the trainer later deletes
  `step-200.pth`, that file displaces `step-100.pth` as the undo copy of their series.

An undo copy is also removed a week after the change, when its author is outranked, or when the disk, a quota
or `keep:` needs its room. It may then go into the trash (`trash.py`).

Undo copies stay in the inventory, are announced to peers, and need no budget. The trash goes further back,
but is unannounced and has a budget. The manual calls both "history".
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from ringgossip._base.disk_use import DiskUse
from ringgossip._base.passes import rest_after
from ringgossip.content.markers import is_marker
from ringgossip.content.order import is_older, position
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import partners_of
from ringgossip.content.sidecars import is_bundle
from ringgossip.content.steps import SAME_STEP
from ringgossip.events import ArtifactSetAside
from ringgossip.protocol import flag_rows
from ringgossip.protocol.cluster_clock import ClusterClock
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Cause, Emit, Out, RemoveCopy
from ringgossip.protocol.policy.eligibility import disk_stops
from ringgossip.protocol.replicas.removal.guard import Guard
from ringgossip.protocol.replicas.removal.keep_limits import KeepRules

WEEK: Final = 7 * 86400.0
_DELAY: Final = 0.5  # seconds to wait, so that one check handles many changes
_INTERVAL: Final = 30.0  # seconds between routine checks
_COPIES_OF_NEXT_SAVE: Final = 2  # The next save needs room for a replica and for a delivered copy.
_DELETE_ROW: Final = 0  # stored in place of a sequence, it deletes the artifact's row of flags
ENDED_TOGETHER: Final = 2000  # milliseconds within which an author signs the tombstones of one deletion
_SAVED_TOGETHER: Final = 5000  # milliseconds within which files are taken for one save, if no record says so


def time_for_ageing(clock: ClusterClock, now: float) -> float:
    """Return the Unix seconds against which the age of a copy is measured.

    That is our clock's time if the members confirm it, or if none has sent a clock to compare it with.
    Otherwise it is 0, at which nothing is too old: a wrong clock must not delete copies.
    """
    confirmed_time = clock.confirmed(now)
    if confirmed_time:
        return confirmed_time
    return clock.uncontested(now)  # our time if no member has sent its clock; otherwise 0


class _Findings(NamedTuple):
    """What a check computes once, before it decides about each undo copy."""

    displaced: set[Record]
    too_old: set[Record]
    kinds_beyond_keep: set[str]
    largest_failed_download: int  # bytes
    undo_bytes: int  # of all undo copies, with those removed since the last reading of the disk


class UndoCopies:
    """The state machine that sets deleted checkpoints aside, and proposes the removal of any undo copy."""

    def __init__(self, context: Context, *, guard: Guard, keep: KeepRules) -> None:
        self._context = context
        self._catalog = context.catalog
        self._rules = context.rules
        self._versions = context.versions
        self._guard = guard
        self._keep = keep
        self._ended_versions = context.ended_versions
        self._freed_since_reading = 0  # bytes removed since the last reading of the disk
        self._checked = 0  # copies in the last check
        self._due = NEVER

    def restore(self, flags: flag_rows.FlagRows) -> None:
        """Load what is set aside, so that it is not delivered again. Restore the catalog and copies first."""
        for key, sequence in flag_rows.set_aside(flags).items():
            tombstone = self._catalog.get(key)
            if tombstone is None or tombstone.sequence != sequence:
                continue  # The row is not about the name's newest record.
            if self._versions.visible(key) is not None:
                self._ended_versions.set_aside[key] = tombstone
        if self.copies():
            self.schedule_check(self._context.started_at)

    def copies(self) -> list[Record]:
        """Return all undo copies: the overwritten versions, and the deleted files that are set aside."""
        return [*self._versions.previous_versions(), *self._set_aside_copies()]

    def _set_aside_copies(self) -> Iterator[Record]:
        for key in self._ended_versions.set_aside:
            record = self._versions.visible(key)
            if record is not None:
                yield record

    # --- inputs -----------------------------------------------------------------------------------

    def remove_or_set_aside(self, removal: RemoveCopy, now: float) -> Out:
        """Carry out an expiry that the guard allows: remove the copy, or set it aside.

        If a trainer deletes `step-100.pth` from its mirror, our copy is set aside. One that is no undo copy
        is set aside too, if it is leased. A file that a retention rule has expired is removed.
        """
        record = removal.record
        tombstone = self._catalog.get(record.key)
        if tombstone is None or not self._catalog.has_history(tombstone):
            return [removal]
        if self._versions.visible(record.key) != record:
            return [removal]  # Only our newest copy of a name is set aside.
        if not self._qualifies_as_undo_copy(record, tombstone) and not self._versions.is_leased(record):
            return [removal]
        self._ended_versions.set_aside[record.key] = tombstone
        # If our pledges to a draining trainer stayed in force, the checkpoints that it deletes would pile up.
        self._guard.end_pledge(record)
        self.schedule_check(now)
        return [
            flag_rows.store_set_aside(record.key, tombstone.sequence),
            Emit(ArtifactSetAside(record.key.text, record.sequence)),
        ]

    def _qualifies_as_undo_copy(self, record: Record, tombstone: Record) -> bool:
        """Return whether our copy of a deleted file qualifies as an undo copy.

        An author normally keeps none, since its copy is the very file that the user has deleted. It does if
        two trainers each save a part of every checkpoint. The other trainer may have the only replica of our
        part of `step-100`. If its machine were lost while saving `step-200`, neither would be complete.
        """
        if not tombstone.is_undoable_tombstone:
            return False
        if is_bundle(record):
            # A bundle packs a model's sidecars, such as its checksum. It stays for as long as the model does.
            return False
        if self._versions.is_ours(record):
            return self.has_other_trainer(record)
        return True

    def has_other_trainer(self, record: Record) -> bool:
        """Return whether we hold a file that another node has saved in this series, at about this time."""
        if record.kind != "models":
            return False
        since = record.attrs.published_at - SAME_STEP
        series = self._context.inventory.of_series(record.series)
        return any(other.origin != record.origin and other.attrs.published_at >= since for other in series)

    def forget(self, key: ArtifactKey) -> Out:
        """Stop treating an artifact as set aside: it has a new record, or its copy is gone."""
        if key not in self._ended_versions.set_aside:
            return []
        del self._ended_versions.set_aside[key]
        return [flag_rows.store_set_aside(key, _DELETE_ROW)]

    def schedule_check(self, now: float) -> None:
        """Schedule a check, because there may be a new undo copy.

        Each file of a save asks for one, and a check visits all copies. So thousands get a rest in between.
        """
        self._due = min(self._due, now + _DELAY + rest_after(self._checked))

    def on_disk_measured(self, now: float) -> None:
        """Handle a new reading of the disk: check at once if the undo copies are now in the way."""
        self._freed_since_reading = 0
        if self._due == NEVER:
            return  # There are no undo copies.
        if self._is_disk_short(growth=self._largest_failed_download(), undo_bytes=self._total_bytes()):
            self._due = now

    # --- what goes --------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Propose the removal of the undo copies that are displaced or too old, or whose room is needed."""
        if now < self._due:
            return []
        copies = self.copies()
        self._checked = len(copies)
        self._due = now + _INTERVAL if copies else NEVER
        displaced = self._displaced_copies()
        findings = _Findings(
            displaced=displaced,
            too_old=self._removable_by_age(copies, now),
            kinds_beyond_keep=self._kinds_beyond_keep(copies, displaced),
            largest_failed_download=self._largest_failed_download(),
            undo_bytes=sum(record.size for record in copies) + self._freed_since_reading,
        )
        return self._propose_removals(copies, findings, now)

    def _propose_removals(self, copies: list[Record], findings: _Findings, now: float) -> Out:
        """Return the removals of one check, those of the least valuable copies first."""
        from_earlier_runs = set(self._versions.from_earlier_runs())
        displaced = []  # They go anyway, and may make enough room.
        precautions = []  # the versions from before an author's restarts
        valuable = []
        for record in copies:
            if record in findings.displaced:
                displaced.append(record)
            elif record in from_earlier_runs:
                precautions.append(record)
            else:
                valuable.append(record)

        out = self._remove_largest_first(displaced, findings, now)
        removed_precautions = self._remove_largest_first(precautions, findings, now)
        out += removed_precautions
        if removed_precautions and valuable:
            # That may be enough, but `keep:` and `quota:` show it only at the next check. Spare the valuable
            # copies until then.
            self.schedule_check(now)
        else:
            out += self._remove_largest_first(valuable, findings, now)
        return out

    def _remove_largest_first(self, copies: list[Record], findings: _Findings, now: float) -> Out:
        """Return a removal for each of these copies that has a reason to go, if the guard allows it."""
        out: Out = []
        for record in sorted(copies, key=lambda record: record.size, reverse=True):
            reason = self._reason_to_remove(record, findings, self._freed_since_reading)
            if reason is None:
                continue
            removal = RemoveCopy(record, Cause.UNDO_OVER, reason)
            if not self._guard.obstacle(removal, now):
                out.append(removal)
                self._freed_since_reading += record.size
        return out

    def _reason_to_remove(self, record: Record, findings: _Findings, freed: int) -> str | None:
        """Return why an undo copy should go, or None. `freed` bytes went since the disk was measured."""
        if record in findings.displaced:
            return "it has expired"
        if record in findings.too_old:
            return "the time to undo its replacement has passed"
        if self._has_newer_rollback_target(record):
            return "other nodes have saved this name since"
        if record.kind in findings.kinds_beyond_keep or self._context.transfer.quotas.lacks_room(record):
            return "`keep:` or `quota:` leaves no room for it"
        needed = max(_COPIES_OF_NEXT_SAVE * record.size, findings.largest_failed_download)
        if self._is_disk_short(growth=needed - freed, undo_bytes=findings.undo_bytes):
            return "the disk is short of space"
        return None

    def _removable_by_age(self, copies: list[Record], now: float) -> set[Record]:
        """Return the copies that are too old, except those that may be part of the last whole save.

        If a new model has arrived but its optimizer was lost, readers fall back to the previous pair. Only
        such undo copies are still delivered, repaired and handed over.
        """
        too_old = [record for record in copies if self._is_too_old(record, now)]
        still_needed = self._context.placement.maybe_of_last_whole_save(too_old)
        return set(too_old).difference(still_needed)

    def _displaced_copies(self) -> set[Record]:
        """Return the copies that are set aside, except the last deleted checkpoint of each author's series.

        The tombstone states the series. If a user deletes `best.pth` and no complete save replaces it, the
        author gives that file a series of its own, so that no later deletion displaces it.
        """
        by_author_and_series: dict[tuple[str, int], list[Record]] = {}
        for record in self._set_aside_copies():
            tombstone = self._ended_versions.set_aside[record.key]
            if self._qualifies_as_undo_copy(record, tombstone):
                by_author_and_series.setdefault((record.origin, tombstone.series), []).append(record)
        staying: set[Record] = set()
        for ended in by_author_and_series.values():
            staying.update(self._last_checkpoint(ended))
        return set(self._set_aside_copies()) - staying

    def _last_checkpoint(self, ended: list[Record]) -> list[Record]:
        """Return the files of the checkpoint that ended last; of several that ended at once, the newest.

        `ended` are the set-aside files of one author's series. A user deletes steps 100 and 200 with one
        command: the result is the files of step 200. A marker decides only if there is nothing else.
        """
        ended_at = {record: self._ended_versions.set_aside[record.key].attrs.published_at for record in ended}
        last_ended_at = max(ended_at[record] for record in _prefer_non_markers(ended))
        ended_last = [record for record in ended if ended_at[record] >= last_ended_at - ENDED_TOGETHER]
        newest = max(_prefer_non_markers(ended_last), key=position)
        return self._saved_with(newest, ended_last)

    def _saved_with(self, newest: Record, files: list[Record]) -> list[Record]:
        """Return those of `files` that belong to the save of `newest`."""
        if not newest.attrs.partners:
            # Without partners, compare the files' times.
            earliest = _series_time(newest) - _SAVED_TOGETHER
            return [record for record in files if _series_time(record) >= earliest]
        names_in_save = self._context.placement.save_of(newest).files
        return [
            record
            for record in files
            if record.name in names_in_save or any(name in names_in_save for name in partners_of(record))
        ]

    def _is_too_old(self, record: Record, now: float) -> bool:
        """Return whether this copy was overwritten or deleted at least a week ago.

        A deleted file is also too old once its own lifetime has passed. While the members disagree with our
        clock, no copy is too old.
        """
        wall = time_for_ageing(self._context.clock, now)
        if record.key in self._ended_versions.set_aside:
            successor = self._ended_versions.set_aside[record.key]
        else:
            successor = self._versions.visible(record.key) or record
        # If another trainer has expired the name, its record has the time of the change.
        overwrite_or_deletion = self._catalog.record_governing_history(successor)
        is_deleted = overwrite_or_deletion.withdrawn
        if is_deleted and 0 < record.expires_at <= wall:
            return True  # Its lifetime (`seconds`) would have ended it by now.
        return wall >= overwrite_or_deletion.attrs.published_at / 1000 + WEEK

    def _kinds_beyond_keep(self, copies: list[Record], displaced: set[Record]) -> set[str]:
        """Return the kinds whose `keep:` is exceeded if undo copies count too."""
        limited_kinds = {rule.kind for rule in self._rules.settings.keep}
        kinds = limited_kinds & {record.kind for record in copies}
        if not kinds:
            return set()
        held = dict.fromkeys((*self._versions.all_visible(), *self._versions.kept_older_versions(), *copies))
        staying = [record for record in held if record not in displaced]
        return {kind for kind in kinds if self._keep.is_exceeded_by(kind, staying)}

    def _largest_failed_download(self) -> int:
        failed = self._context.transfer.progress.refused()
        return max((record.size for _, record, _ in failed), default=0)

    def _total_bytes(self) -> int:
        return sum(record.size for record in self.copies())

    def _has_newer_rollback_target(self, record: Record) -> bool:
        """Return whether an outranked version is needless for `rollback`: the runner-up is newer.

        The winning version must be here too.

        Two trainers promote the same bad model, so the next version with other content may be a third
        trainer's of last month. That is no substitute for the good model that the bad one has replaced.
        """
        if not self._rules.is_outranked_for(self._rules.me, record):
            return False
        winner, *runners_up = self._rules.ranking.leading_versions(record)
        if not runners_up:
            return False
        return is_older(record, runners_up[0]) and self._guard.causes.is_any_readable([winner])

    def _is_disk_short(self, growth: int, undo_bytes: int) -> bool:
        """Return whether undo copies must go so that the disk can take `growth` more bytes than measured.

        `undo_bytes` of the measured use are undo copies. A filling disk reaches two limits:

        - At the first (`disk_stops`), the node accepts only models. Undo copies are removed to avoid that,
          unless the disk would be at this limit even without them.
        - Below `floor_bytes` of free space, it accepts nothing. They are always removed to avoid that.
        """
        me = self._rules.myself()
        limits = self._rules.settings.disk
        if me.disk is None:
            return False
        after_growth = _grown(me.disk, growth)
        if after_growth.free < limits.floor_bytes:
            return True  # Not even a model would arrive.
        without_undo_copies = _grown(me.disk, -undo_bytes)
        if disk_stops(me.disk_stopped, without_undo_copies, limits):
            return False  # Other kinds are refused anyway.
        return disk_stops(me.disk_stopped, after_growth, limits)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due


def _prefer_non_markers(files: list[Record]) -> list[Record]:
    """Return the files that are not empty markers, such as `DONE`; all of them if there is nothing else."""
    non_markers = [record for record in files if not is_marker(record)]
    return non_markers or files


def _series_time(record: Record) -> int:
    """Return the Unix milliseconds by which a file is ordered in its series: normally when it was saved."""
    return position(record)[0]


def _grown(disk: DiskUse, growth: int) -> DiskUse:
    """Return a reading with `growth` more bytes in use. Unlike `DiskUse.grown`, it leaves out the inodes."""
    return DiskUse(disk.used + growth, disk.free - growth)
