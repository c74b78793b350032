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

A node that skips `optimizer.pt` may store that file of only a few steps, as a backup. The last such step is
displaced only by another complete one: it may be all from which a new trainer can resume.

Undo copies also go when their author is outranked, and by whole saves at a limit of the history
(`limits.py`). They may then go into the trash (`trash.py`).

Undo copies stay in the inventory, are announced to peers, and need no budget. The trash goes further back,
but is unannounced and has a budget. The manual calls both "history".
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from ringgossip._base.passes import rest_after
from ringgossip.checkpoints.rules.copies.last_checkpoint import LastCheckpoints
from ringgossip.content.counted import checkpoint_of
from ringgossip.content.markers import is_marker
from ringgossip.content.order import is_older, position
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import partners_of, save_id
from ringgossip.content.sidecars import is_bundle
from ringgossip.content.steps import SAME_STEP
from ringgossip.events import ArtifactSetAside
from ringgossip.protocol import flag_rows
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Cause, Emit, Out, RemoveCopy
from ringgossip.protocol.replicas.history import limits
from ringgossip.protocol.replicas.history.order import (
    ENDED_TOGETHER,
    EndedSave,
    in_order_of_deletion,
    saves_to_delete,
)
from ringgossip.protocol.replicas.history.trash import Trash
from ringgossip.protocol.replicas.removal.guard import Guard

_DELAY: Final = 0.5  # seconds to wait, so that one check handles many changes
_INTERVAL: Final = 30.0  # seconds between routine checks
_DELETE_ROW: Final = 0  # stored in place of a sequence, it deletes the artifact's row of flags
_SAVED_TOGETHER: Final = 5000  # milliseconds within which files are taken for one save, if no record says so


class UndoCopies:
    """The state machine that sets deleted checkpoints aside, and proposes the removal of any undo copy."""

    def __init__(
        self, context: Context, *, guard: Guard, trash: Trash, last_backups: LastCheckpoints
    ) -> None:
        self._last_backups = last_backups
        self._context = context
        self._catalog = context.catalog
        self._rules = context.rules
        self._versions = context.versions
        self._guard = guard
        self._trash = trash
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
        undo_bytes = sum(map(self._trash.bytes_on_disk, self.copies()))
        growth = limits.largest_refused(self._context)
        if limits.are_undo_copies_in_the_way(self._context, growth, undo_bytes):
            self._due = now

    # --- what goes --------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Propose the removal of the undo copies that are displaced or too old, or whose room is needed."""
        if now < self._due:
            return []
        copies = self.copies()
        self._checked = len(copies)
        self._due = now + _INTERVAL if copies else NEVER
        undo_bytes = sum(map(self._trash.bytes_on_disk, copies)) + self._freed_since_reading
        needless = self._needless(copies)
        out: Out = []
        for record, reason in needless.items():
            out += self._remove(record, reason, now)
        saves = self._saves_of([record for record in copies if record not in needless])
        for save, reason in self._beyond_limits(saves, undo_bytes, now):
            for record in save.files:
                out += self._remove(record, reason, now)
        return out

    def _remove(self, record: Record, reason: str, now: float) -> Out:
        removal = RemoveCopy(record, Cause.UNDO_OVER, reason)
        if self._guard.obstacle(removal, now):
            return []
        self._freed_since_reading += self._trash.bytes_on_disk(record)
        return [removal]

    def _needless(self, copies: list[Record]) -> dict[Record, str]:
        """Return the copies that are no longer one step back, each with the reason."""
        displaced = self._displaced_copies()
        reasons = {}
        for record in copies:
            if record in displaced:
                reasons[record] = "it has expired"
            elif self._has_newer_rollback_target(record):
                reasons[record] = "other nodes have saved this name since"
        return reasons

    def _saves_of(self, copies: list[Record]) -> list[EndedSave]:
        """Group the files of each checkpoint that were overwritten or deleted at once."""
        ended_at = {record: self._ended_at(record) for record in copies}
        # If a new model has arrived but its optimizer was lost, readers fall back to the previous pair.
        needed = set(self._context.placement.maybe_of_last_whole_save(copies)) | self._of_last_backups()
        saves: list[EndedSave] = []
        latest: dict[object, EndedSave] = {}
        steps_back: Counter[ArtifactKey] = Counter()  # A name may also have copies from earlier runs.
        for record in sorted(copies, key=lambda record: (ended_at[record], -record.sequence)):
            steps_back[record.key] += 1
            identity = record.origin, record.kind, checkpoint_of(record), steps_back[record.key]
            save = latest.get(identity)
            if save is None or ended_at[record] > save.ended_at + ENDED_TOGETHER:
                save = latest[identity] = EndedSave(ended_at[record])
                saves.append(save)
            save.add(record, self._trash.bytes_on_disk(record))
            save.is_needed |= record in needed
        return saves

    def _ended_at(self, record: Record) -> int:
        """Return when a copy's name was last overwritten or deleted, in its author's Unix milliseconds.

        An earlier successor may have been lost, so that readers have used this copy until now.
        """
        successor = self._ended_versions.set_aside.get(record.key) or self._versions.visible(record.key)
        # If another trainer has expired the name, its record has the time of the change.
        return self._catalog.record_governing_history(successor or record).attrs.published_at

    def _beyond_limits(
        self, saves: list[EndedSave], undo_bytes: int, now: float
    ) -> Iterator[tuple[EndedSave, str]]:
        """Yield the saves that must go, each with the reason. Remove each before asking for the next."""
        context = self._context
        wall = context.clock.wall(now)
        from_earlier_runs = set(self._versions.from_earlier_runs())

        def goes_first(save: EndedSave) -> bool:
            return from_earlier_runs.issuperset(save.files)

        shared = limits.shared_limits(context, saves, self._current_replicas, now, is_charged=True)
        reasons = saves_to_delete(shared, saves, wall, goes_first)
        yield from reasons.items()
        refused = limits.largest_refused(context)
        for save in in_order_of_deletion((save for save in saves if save not in reasons), wall, goes_first):
            growth = max(limits.room_for_next(save), refused) - self._freed_since_reading
            if limits.are_undo_copies_in_the_way(context, growth, undo_bytes):
                yield save, "the disk is short of space"

    def _current_replicas(self) -> set[Record]:
        """Return what counts against `keep:` before undo copies. An old one that a peer reads does not."""
        return {*self._versions.all_visible(), *self._versions.kept_older_versions()}.difference(
            self.copies()
        )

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
        staying = self._of_last_backups()
        for ended in by_author_and_series.values():
            staying.update(self._last_checkpoint(ended))
        return set(self._set_aside_copies()) - staying

    def _of_last_backups(self) -> set[Record]:
        """Return the copies of the deleted steps that are, or are about to be, our last complete backup."""
        if not any(rule.exclude for rule in self._rules.settings.want_filters):
            return set()
        inventory = self._context.inventory
        arriving = (record for record, _chunks in inventory.partial.values())
        skipped = filter(self._rules.skips_part_of, (*inventory.whole_versions(), *arriving))
        backups = set(filter(self._last_backups.is_last_of_series, skipped))
        saves = set(filter(None, map(save_id, backups)))
        return {
            record for record in self._set_aside_copies() if record in backups or save_id(record) in saves
        }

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
