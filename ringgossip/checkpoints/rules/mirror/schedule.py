"""Decide when a mirrored folder sends a checkpoint: rule 2 of `mirror-rules.md`.

A trainer writes `model-5.pt` and then `optimizer-5.pt`. Readers must get them together, but the trainer does
not say when it has finished. There are two signs of that: nothing has changed for the settle time, by default
5 seconds, or the save has the usual files (`expected_files.py`).

| if the save | it is sent |
|---|---|
| has all usual files, and each is closed | at once |
| has a new pattern, or we cannot see whether its files are closed | after the settle time |
| lacks a usual file | after one settle time for each earlier save that had more; at most a minute |
| is a step with all usual files, and a later save has begun | at once |
| is overdue, as the folder is never quiet | after a minute, then each settle time; only its finished files |

A changed file is *due* unless it is held with a truncated one (`holds.py`), or is itself an unfinished
checkpoint. Its publication may still be refused, for example because this node lacks the right to its name.

A drain shortens these waits. `settling.flushed_at` is when a drain last asked for this folder's files.
"""

import math
from collections.abc import Collection, Iterable
from functools import partial
from itertools import chain, filterfalse
from posixpath import dirname
from typing import Final

from ringgossip._base.text import names_text
from ringgossip.checkpoints.rules.copies.previews import PREVIEW_FROM
from ringgossip.checkpoints.rules.mirror.changes import FileChanges, shape_in
from ringgossip.checkpoints.rules.mirror.expected_files import ExpectedFiles, Shape, total
from ringgossip.checkpoints.rules.mirror.save import LONGEST_WAIT, Save, by_checkpoint
from ringgossip.checkpoints.rules.mirror.unsent import Unsent
from ringgossip.content.checkpoints import last_file
from ringgossip.content.series import numbering_of
from ringgossip.content.shards import shard_set
from ringgossip.folders.rules.sharing.early import QUIET_SECONDS
from ringgossip.folders.rules.sharing.saves import SaveBatch
from ringgossip.folders.rules.sharing.settling import Settling

_MAX_LOG_BYTES: Final = 64 << 20  # A log is copied for each save. A larger one waits until it settles.
_MAX_SENT: Final = 10_000  # files that are remembered of a save that never ends


class Schedule:
    """Chooses the batches that one mirror publishes."""

    def __init__(
        self, settling: Settling, changes: FileChanges, unsent: Unsent, expected: ExpectedFiles
    ) -> None:
        self._settling = settling
        self._shape = partial(shape_in, settling.scanner)
        self._settle = settling.share.settle_seconds
        self._changes = changes
        self._unsent = unsent
        self._expected = expected
        self._restless_sent_at = -math.inf
        self.last_sent = Save()
        self.waiting: dict[str, str] = {}  # name -> reason, for `status`

    def take(self, ready: list[str], now: float) -> list[SaveBatch]:
        """Return the batches to publish now, and note them as sent.

        In order, these are the saves from before startup, the current save, the restless files
        (`unrelated_files.py`), and one batch for each file outside any save. `ready` are the files that
        `Settling` considers finished on their own. If the current save has to wait, `waiting` then says why.
        """
        settling = self._settling
        self.waiting = {}
        restless = [
            name
            for name in self._unsent.saves
            if self._changes.histories[name].is_restless and self._unsent.is_due(name)
        ]
        alone = [name for name in ready if name not in self._unsent.saves]
        before_start = list(self._from_before_start(ready, now))
        current = list(self._take_current(now))
        batches = [*before_start, *current, *self._take_restless(restless, now)]
        if current:
            alone += self._take_logs(alone, now)
        for batch in batches:
            for name in batch.names:
                # The file may not have settled, so declare its present state finished to the store.
                settling.take_as_finished(name)
                # A file that every save overwrites must not add up rewrites until it counts as restless.
                self._changes.histories[name].rewrites = 0
        parts = (part for batch in batches for part in by_checkpoint(batch))
        return [*parts, *(SaveBatch([name]) for name in alone)]

    def worth_a_preview(self, now: float) -> list[str]:
        """Return the large files of the waiting save that seem finished, and so may travel ahead of it."""
        seen = self._settling.seen
        shards = filter(self._unsent.awaits_other_shards, self._settling.unfinished)
        large = (name for name in chain(self.waiting, shards) if seen[name].signature.size >= PREVIEW_FROM)
        return [name for name in large if self._seems_finished(name, now) and not self._may_get_files(name)]

    def _seems_finished(self, name: str, now: float) -> bool:
        seen = self._settling.seen[name]
        # Its hashes are used again if its times stay, and coarse times would hide a write in the same tick.
        if seen.busy or now < seen.since + max(QUIET_SECONDS, seen.signature.tick / 1e9):
            return False
        # A wrong guess costs only bandwidth, so the lack of a writer counts whatever the entry's settings.
        return name in self._settling.scanner.without_writer or self._changes.is_closed(
            self._settling.file(name)
        )

    def _may_get_files(self, name: str) -> bool:
        """Return whether a name is a folder that lacks its last file, or whose save lacks a usual one."""
        if not name.endswith("/"):
            return False
        last = self._settling.share.complete or last_file(name)
        if last and name + last not in self._settling.scanner.paths_of(name):
            return True
        return bool(self._expected.missing_from(self._unsent.current.shape))

    def _may_try(self, names: Iterable[str], now: float) -> bool:
        return all(self._settling.may_try(name, now) for name in names)

    def _from_before_start(self, ready: list[str], now: float) -> Iterable[SaveBatch]:
        """Yield the saves from before the start, and the files whose publication is tried again.

        Such a save waits until all its due files are `ready`. A file that was written since the start and
        refused is retried alone: it gets an empty `Save` of its own.
        """
        saves: dict[Save, list[str]] = {}
        for name in ready:
            save = self._unsent.saves.get(name)
            if save is None or name in self._unsent.held or self._changes.histories[name].is_restless:
                continue
            if save.is_preexisting or self._unsent.was_refused(name):
                saves.setdefault(save if save.is_preexisting else Save(), []).append(name)
        # A file that is still open and seems half written delays its save, for up to a minute.
        files = map(self._settling.file, chain.from_iterable(saves.values()))
        paused = (file.name for file in files if self._changes.has_paused_writer(file))
        finished = set(ready) - {
            name for name in paused if now < self._settling.seen[name].since + LONGEST_WAIT
        }
        for save, names in saves.items():
            coming = (
                name
                for name in save.files
                if self._unsent.saves.get(name) is save and self._unsent.is_due(name)
            )
            if all(name in finished or self._unsent.was_refused(name) for name in coming):
                # The files of this save that were published before the restart. The new records name them.
                yield SaveBatch(names, list(filter(self._unsent.was_sent, save.sent)))

    def _take_current(self, now: float) -> Iterable[SaveBatch]:
        """Yield the current save as one batch if it can be sent; otherwise note the reason in `waiting`.

        The batch includes what earlier saves have left unsent. Of an overdue save, it has only the finished
        files.
        """
        settling = self._settling
        due = [
            name
            for name, save in self._unsent.saves.items()
            if not (save.is_preexisting or self._changes.histories[name].is_restless)
            and self._unsent.is_due(name)
            if not self._unsent.was_refused(name)
        ]
        # A `busy` file is already queued for publication.
        if not due or all(settling.seen[name].busy for name in due):
            return
        is_complete = self._is_complete(due, now)
        if is_complete and (files := self._saved_again(due)):
            self._begin_next_save(files)
        why = "" if is_complete else self._why_waiting(due, now)
        if why and self._is_overdue(due, now):
            due = self._finished_among(due, now)
        elif why:
            steps = list(self._take_earlier_steps(due, now))
            sent = {name for step in steps for name in step.names}
            self.waiting = dict.fromkeys(filterfalse(sent.__contains__, due), why)
            yield from steps
            return
        if not due or not self._may_try(due, now):
            return
        save = self._unsent.current
        is_overdue = bool(why)  # There is a reason to wait, but we send anyway.
        # The new records name the files of this save that were sent earlier, and readers wait for those too.
        # An overdue save names none: it may never end, and a new reader would wait for all it ever wrote.
        earlier = (
            [] if is_overdue else [name for name in save.sent.keys() - due if self._unsent.was_sent(name)]
        )
        self._note_sent(save, due, now, is_overdue=is_overdue)
        yield SaveBatch(settling.in_order(due, self._changes.states), sorted(earlier))

    def _take_earlier_steps(self, due: list[str], now: float) -> Iterable[SaveBatch]:
        """Yield the complete checkpoints that earlier saves have left unsent.

        A trainer saves several steps a second, so each scan finds the newest one being written. It deletes
        them after ten seconds, so none ever becomes overdue.
        """
        unsent, changes = self._unsent, self._changes
        steps: dict[tuple[str, ...], list[str]] = {}
        for name in due:
            if unsent.saves[name] is not unsent.current and (step := numbering_of(name).step):
                steps.setdefault(step, []).append(name)
        for names in steps.values():
            changed_at = max(self._settling.seen[name].since for name in names)
            is_closed = now >= changed_at + QUIET_SECONDS and self._are_closed(names)
            if is_closed and not self._expected.doubt(self._shape(names)) and self._may_try(names, now):
                files = {name: self._shape([name]) for name in names}
                save = Save(began_at=changed_at, changed_at=changed_at, files=files)
                unsent.saves |= dict.fromkeys(names, save)
                self._note_sent(save, names, now, is_overdue=False)
                yield SaveBatch(self._settling.in_order(names, changes.states))

    def _note_sent(self, save: Save, names: list[str], now: float, *, is_overdue: bool) -> None:
        """Record that these files of a save are sent, and what it lacks, for `status` and for later saves."""
        save.sent |= {name: save.files[name] for name in names if name in save.files}
        save.sent_at = now
        save.is_endless |= is_overdue
        save.lacking = self._expected.missing_from(save.shape)
        self.last_sent = save
        for name in filterfalse(self._settling.scanner.being_written.__contains__, names):
            # The program closes such files, so one of this pattern that is open later is unfinished.
            self._changes.note_sent_closed(name)
        if is_overdue and len(save.sent) > _MAX_SENT:
            save.files = {name: shape for name, shape in save.files.items() if name not in save.sent}
            save.sent = {}

    def _take_logs(self, ready: Collection[str], now: float) -> list[str]:
        """Return the changed logs to send along with a save, and have them read as far as they are written.

        In a mirror of `models`, a log that never pauses would otherwise never be sent. In a mirror of `files`
        it is sent as it grows anyway.
        """
        settling = self._settling
        logs = self._changes.logs.difference(ready) if settling.share.mirrors_models else ()
        due = [name for name in sorted(logs) if settling.may_try(name, now)]
        small = [name for name in due if settling.seen[name].signature.size <= _MAX_LOG_BYTES]
        for name in small:
            settling.take_as_far_as_written(name)
        return small

    def _why_waiting(self, due: list[str], now: float) -> str:
        """Return why a save that is not known to be complete cannot be sent yet; empty if it can."""
        quiet = now - self._unsent.current.changed_at
        if quiet < self._settle:
            return "it is being written"
        if quiet >= LONGEST_WAIT:
            return ""
        if paused := [name for name in due if self._changes.has_paused_writer(self._settling.file(name))]:
            return f"{names_text(paused)} is still open for writing"
        shape = self._unsent.current.shape
        is_flushed = self._settling.flushed_at >= self._unsent.current.began_at
        # `doubt` is the number of earlier saves that suggest a missing file; 1 for a new pattern.
        if is_flushed or quiet >= self._settle * self._expected.doubt(shape):
            return ""
        return f"it lacks the usual {names_text(sorted(self._expected.missing_from(shape)))}"

    def _is_complete(self, due: list[str], now: float) -> bool:
        """Return whether the due files are closed, and complete the current save or one of their own."""
        save = self._unsent.current
        if now - save.changed_at < QUIET_SECONDS or not self._are_closed(due):
            return False
        files = self._saved_again(due) or save.files
        shape = total(files.values())
        return self._expected.doubt(shape) == 0  # It has all usual files, and no new pattern.

    def _saved_again(self, due: list[str]) -> dict[str, Shape]:
        """Return the files written since the current save was sent, if they repeat a pattern; else {}.

        Just after `model-5.pt` was sent, the program writes another file. `best.pt` would continue that save.
        `model-6.pt` repeats a pattern, so the new files are the next save if they are complete on their own.
        """
        save = self._unsent.current
        changed = (name for name in due if self._settling.seen[name].since > save.sent_at)
        fresh = {name: save.files[name] for name in changed if name in save.files}
        return {} if total(fresh.values()).keys().isdisjoint(total(save.sent.values())) else fresh

    def _begin_next_save(self, files: dict[str, Shape]) -> None:
        """Begin a new save with `files`, and learn the part that was already sent as a save of its own.

        This happens when the program saves faster than the settle time.
        """
        save = self._unsent.current
        self._expected.learn(total(save.sent.values()))
        self._unsent.begin(Save(began_at=save.sent_at, changed_at=save.changed_at, files=files))

    def _is_overdue(self, due: list[str], now: float) -> bool:
        """Return whether to stop waiting for a folder that is still changing.

        The wait ends a minute after the save began, or one settle time after a drain asked for its files.
        """
        oldest = min(self._settling.seen[name].changed_at for name in due)
        is_draining = self._settling.flushed_at >= oldest and now >= self._settling.flushed_at + self._settle
        is_still_changing = now - self._unsent.current.changed_at < self._settle
        # On a busy machine, each scan may come so late that it seems to begin a new save, and the minute
        # would never pass. So count from the oldest unsent change too. But leave out the time for which files
        # were held back with a truncated one (until `released_at`), or the next save would begin overdue.
        began_at = min(self._unsent.current.began_at, max(oldest, self._unsent.released_at))
        is_late = now >= max(began_at + LONGEST_WAIT, self.last_sent.sent_at + self._settle)
        return is_still_changing and (is_draining or is_late)

    def _finished_among(self, due: list[str], now: float) -> list[str]:
        """Return the files of an overdue save that can be sent: those that are closed or have settled.

        A finished `model.pt` still waits if the `optimizer.pt` that usually comes with it is unfinished.
        Shards wait for each other and for their index even in a first save, and so does their folder.
        """
        seen = self._settling.seen

        def is_finished(name: str) -> bool:
            quiet = now - seen[name].since
            return quiet >= self._settle or (
                quiet >= QUIET_SECONDS and self._changes.is_closed(self._settling.file(name))
            )

        finished = list(filter(is_finished, due))
        awaited = self._expected.expected_with(self._shape(set(due).difference(finished)))
        awaited |= self._shape_awaiting_a_file(due, now)
        writing = set(due).difference(finished)
        for shards in set(filter(None, map(shard_set, due))):
            if any(shard_set(name) == shards or shards.may_be_index(name) for name in writing):
                finished = [name for name in finished if dirname(name) != dirname(shards.stem)]
        return [name for name in finished if awaited.keys().isdisjoint(self._shape([name]))]

    def _shape_awaiting_a_file(self, due: list[str], now: float) -> Shape:
        """Return the usual shape of a save whose next file has yet to appear; else an empty shape.

        A large save takes over a minute, and a scan may fall between two of its files. The finished ones must
        wait then. They stop waiting if the program seems to have changed its layout: it writes more of them
        than usual, or adds none for a minute.
        """
        unsent = self._shape(due)  # say, a model and an unrelated plot
        lacking = self._expected.missing_from(unsent)  # the optimizer
        expected = self._expected.expected_with(lacking)  # the model and the optimizer, but not the plot
        written = [name for name in due if not expected.keys().isdisjoint(self._shape([name]))]
        begun_at = max((self._settling.seen[name].changed_at for name in written), default=-math.inf)
        if now < begun_at + LONGEST_WAIT and self._shape(written) <= expected:
            return expected
        return Shape()

    def _take_restless(self, names: list[str], now: float) -> Iterable[SaveBatch]:
        """Yield one batch of the files that are rewritten all the time, such as heartbeats, if it is due.

        They are sent at a moment when none is being written: once per settle time, and for a drain.
        """
        # A name with a final slash is a folder that is sent as a unit. It must settle or get its last file
        # first, or a log that grows inside it would have the whole folder copied each time. The folders go
        # together, since they may be the model and the optimizer of one save.
        unsettled = {
            name
            for name in names
            if name.endswith("/") and not self._changes.has_settled(self._settling.file(name), now)
        }
        if not all(self._settling.file(name).is_marked for name in unsettled):
            names = [name for name in names if name not in unsettled]
        quiet = now - max((self._settling.seen[name].since for name in names), default=now)
        is_closed = quiet >= QUIET_SECONDS and self._are_closed(names)
        is_due = (
            now >= self._restless_sent_at + self._settle or self._settling.flushed_at > self._restless_sent_at
        )
        if names and is_due and (is_closed or quiet >= self._settle) and self._may_try(names, now):
            self._restless_sent_at = now
            yield SaveBatch(self._settling.in_order(names, self._changes.states))

    def _are_closed(self, names: Iterable[str]) -> bool:
        return all(map(self._changes.is_closed, map(self._settling.file, names)))
