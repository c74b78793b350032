"""Observe the saves in a mirrored folder, and decide when each leaves: rules 1 to 3 of `docs/mirrors.md`.

A *save* is what changes between two quiet moments. Its files are published in one batch, and name each other
(`content/saves.py`). It leaves

| when | if |
|---|---|
| at once | it has all that is usual (`usual.py`), and every file is closed |
| after the settle time | it has a new pattern, or we cannot see whether its files are closed |
| after the settle time for each save that had more, at most a minute | it lacks a usual file |
| after a minute, and then each settle time | the folder is never quiet; then only its finished files leave |

A program may go on after its save has left, with a copy of its best model, say. Such files continue the save.
If they are complete on their own, the program saves faster than the settle time, and they are the next save.

A file that fails its check is *cut*. It holds back the files of its save that are usually saved with it.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain, filterfalse
from typing import Final, NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip._base.signature import Signature
from ringgossip._base.text import names_text
from ringgossip.content.order import pattern_of
from ringgossip.content.record import Record
from ringgossip.folders.mirror.additions import folders_above
from ringgossip.folders.mirror.bystanders import Habit
from ringgossip.folders.mirror.rhythm import Rhythm
from ringgossip.folders.mirror.usual import MAX_PATTERNS, Shape, Usual, last_part, shape_of, total
from ringgossip.folders.sharing.early import QUIET_SECONDS
from ringgossip.folders.sharing.folders import PARTLY_DELETED
from ringgossip.folders.sharing.reading import Evidence, Reading
from ringgossip.folders.sharing.settling import Settling

LONGEST_WAIT: Final = 60.0
# The files of a larger save travel one by one. Nothing is sent until all are hashed, and with thousands the
# readers would spend their time on finding out what is still missing.
MAX_TOGETHER: Final = 256
_MAX_LOG_BYTES: Final = 64 << 20  # A log is copied for each save. A larger one waits until it settles.
_MAX_SENT: Final = 10_000  # files that are remembered of a save that never ends


@dataclass(slots=True, eq=False)
class Save:
    """What has changed in the folder between two quiet moments."""

    began_at: float = -math.inf
    changed_at: float = -math.inf
    files: dict[str, Shape] = field(default_factory=dict)  # A folder that is one artifact has many patterns.
    sent: dict[str, Shape] = field(default_factory=dict)  # those that have left
    sent_at: float = -math.inf
    lacking: Shape = field(default_factory=Shape)  # the usual files without which it has left
    cut: set[str] = field(default_factory=set)  # those of `files` that were cut when it last had them
    rhythm: Rhythm = field(default_factory=Rhythm)
    paused: float = 0.0  # seconds between its changes, without those in which a file was being written
    is_endless: bool = False  # Files have left because the folder is never quiet.
    is_preexisting: bool = False  # It was saved before the start.

    @property
    def shape(self) -> Shape:
        return total(self.files.values())

    def forget_folders(self, folders: set[str]) -> None:
        """These may have been one artifact until now. Their files must not count as a second save."""
        for folder in folders:
            self.files.pop(folder, None)
            self.sent.pop(folder, None)
        self.cut -= folders
        self.rhythm.forget(folders)


class Batch(NamedTuple):
    """Files that are published together."""

    names: list[str]  # the oldest first
    earlier: Collection[str] = ()  # the files of their save that have left before them
    left_at: float | None = None  # of a file whose save is too large for one batch


class Saves:
    """Follows the saves in the folder of one mirror. `listed` returns the mirrored records of its kind."""

    def __init__(
        self, settling: Settling, listed: Callable[[], Iterable[Record]] = tuple, node: str = ""
    ) -> None:
        self._node = node
        self._settling = settling
        self._marks = settling.scanner
        self._settle = settling.share.settle_seconds
        self._listed = listed
        self._usual = Usual()
        self._has_read_catalog = False
        self._states: dict[str, Signature] = {}  # as of the last scan
        self._habits: dict[str, Habit] = {}
        self._was_open: Collection[str] = ()
        self._closed_patterns: dict[str, None] = {}  # of the files that have left without a writer
        self._unsent: dict[str, Save] = {}  # each changed file, with its save
        self._first_cuts: dict[str, Save] = {}  # by pattern, for those that no save has taught
        self._restless_sent_at = -math.inf
        self.current = Save()
        self._last_sent = Save()
        self.last_published = Save()
        self._held: dict[str, str] = {}  # name -> the cut file
        self._released_at = -math.inf  # when a file last ceased to be held
        self.held: dict[str, str] = {}  # name -> reason, for `status`
        self.waiting: dict[str, str] = {}

    @property
    def logs(self) -> set[str]:
        return {name for name, habit in self._habits.items() if habit.is_log}

    def scanned(self, ready: list[str], now: float) -> list[Batch]:
        """Process one scan, and return what leaves. `ready` are the files that `Settling` calls finished."""
        settling = self._settling
        self._observe(now)
        if self._unsent.keys().isdisjoint(self._last_sent.sent):
            self.last_published = self._last_sent
        was_held, self._held = self._held, self._held_by_cut_files()
        if was_held.keys() - self._held.keys():
            self._released_at = now
        self.held = {
            name: f"it was saved with {cut}, which is cut; to send it anyway, publish it"
            for name, cut in self._held.items()
            if self._has_settled(cut, now)  # Until then its writer may go on.
        }
        self.waiting = {}
        restless = [name for name in self._unsent if self._habits[name].is_restless and self._is_due(name)]
        alone = [name for name in ready if name not in self._unsent]
        before_start = list(self._from_before_start(ready, now))
        leaving = list(self._leaving(now))
        batches = [*before_start, *leaving, *self._restless(restless, now)]
        alone += self._logs_to_take_along(alone, now) if leaving else ()
        for batch in batches:
            for name in batch.names:
                settling.seen[name].take_as_finished()
                self._habits[name].rewrites = 0
        parts = (part for batch in batches for part in _within_limit(batch, now))
        return [*parts, *(Batch([name]) for name in alone)]

    # --- rule 1: what a save is -------------------------------------------------------------------

    def _observe(self, now: float) -> None:
        seen = self._settling.seen
        before, self._states = self._states, {name: file.signature for name, file in seen.items()}
        gone = before.keys() - seen.keys()
        changed = [name for name, state in self._states.items() if not _is_same(before.get(name), state)]
        for name in changed:
            habit = self._habits.setdefault(name, Habit(self._states[name], now))
            if name in before:
                was_closed = name not in self._was_open
                habit.changed(before[name], self._states[name], now, self._settle, was_closed=was_closed)
        self._note_preexisting([name for name in changed if name not in before and seen[name].preexisting])
        written = [name for name in changed if not seen[name].preexisting and not self._goes_alone(name, now)]
        restless = [name for name in written if self._habits[name].is_restless]
        self._unsent |= dict.fromkeys(restless, self.current)
        written = [name for name in written if not self._habits[name].is_restless]
        deleted = [name for name in gone if not self._habits.pop(name).is_restless]
        self._forget(gone, now)
        if any(name in self._was_open and name not in self._marks.being_written for name in written):
            self.current.rhythm.closed(now)
        if written or deleted:
            self._add(written, now)
        self._was_open = self._marks.being_written

    def _goes_alone(self, name: str, now: float) -> bool:
        """Return whether a file is no part of any save, like a log. `Settling` then decides about it."""
        seen = self._settling.seen[name]
        habit = self._habits[name]
        if name in self._marks.deliveries:
            self._has_read_catalog = False  # Another trainer is at work, and this one may take over.
            return True
        if self._settling.unfinished.get(name) == PARTLY_DELETED:
            return True  # verl deletes `actor/` from the last checkpoint, as part of each save.
        if name not in self._marks.may_be_logs:
            habit.is_log &= seen.done == seen.signature  # An empty file may have got a header since.
        elif not habit.is_log:
            # The writer of a checkpoint may pause with the file open, but has closed the earlier ones.
            is_open = name in self._marks.being_written and pattern_of(name) not in self._closed_patterns
            habit.is_log = habit.looks_like_a_log(seen.signature, now, self._settling.share, is_open=is_open)
        is_database = name in self._marks.databases or seen.evidence is Evidence.SNAPSHOT
        return habit.is_log or is_database

    def _forget(self, gone: Collection[str], now: float) -> None:
        """Take the files out of their saves that have turned out to be no part of one."""
        for name, save in list(self._unsent.items()):
            if name in gone or self._goes_alone(name, now):
                del self._unsent[name]
                save.files.pop(name, None)
                continue
            seen = self._settling.seen[name]
            if name in save.cut and not self._is_cut(name) and seen.since <= save.changed_at:
                save.cut.discard(name)  # Its writer has gone on to the index.
            habit = self._habits[name]
            if habit.is_restless:
                save.files.pop(name, None)
            if seen.done == seen.signature and not seen.is_cut:
                del self._unsent[name]

    def _add(self, written: list[str], now: float) -> None:
        """Add changes to the current save, or begin the next."""
        shapes = {name: shape_of(self._marks.paths_of(name)) for name in written}
        if not self._continues(shapes, now):
            self._learn(self.current)
            self.current = Save(began_at=now)
        elif not any(name in self._was_open for name in written):
            self.current.paused += now - self.current.changed_at
        if not self._has_read_catalog:
            self._read_catalog()
        self.current.forget_folders({folder for name in written for folder in folders_above(name)})
        self.current.files |= shapes
        self.current.cut -= shapes.keys()
        self.current.changed_at = now
        self._take_over_recent(shapes)
        self._unsent |= dict.fromkeys(written, self.current)
        # A file that is open in two scans is still being written, and not written again.
        self.current.rhythm.note({name: shapes[name] for name in written if name not in self._was_open}, now)
        if not self.current.sent and (repeated := self.current.rhythm.split(self._states)):
            shape, files = repeated
            self._usual.learn(shape)
            self.current = Save(now, now, files={name: files[name] for name in files if name in self._states})
            self._unsent |= dict.fromkeys(self.current.files, self.current)

    def _take_over_recent(self, written: Mapping[str, Shape]) -> None:
        """Let the files from just before the start leave with the current save, which they may be part of.

        The peer may have started in the middle of a save, and times do not show how long a file was written.
        They are part of it unless the program has begun to write such files again.
        """
        modified = self._settling.modified
        since = max(map(modified, written), default=math.inf) - LONGEST_WAIT * 1e9
        begun = total(shape for name, shape in written.items() if name not in self._was_open)
        recent = (
            save for name, save in self._unsent.items() if save.is_preexisting and modified(name) > since
        )
        for save in list(dict.fromkeys(recent))[::-1]:
            save.is_preexisting = False
            unsent = {name: shape for name, shape in save.files.items() if self._unsent.get(name) is save}
            if begun.keys().isdisjoint(save.shape):
                self.current.files = unsent | self.current.files
                self._unsent |= dict.fromkeys(unsent, self.current)
                begun += save.shape

    def _continues(self, written: Mapping[str, Shape], now: float) -> bool:
        """After a pause, a save goes on if it waits for just these files, or if files are only deleted."""
        save = self.current
        if now < save.changed_at + self._settle:
            return True
        if now >= save.changed_at + LONGEST_WAIT:
            return False
        paused = [name for name in save.files if self._unsent.get(name) is save]
        if not written or any(name in written and name in self._was_open for name in paused):
            return True
        lacking = self._usual.beside(save.shape) - save.shape
        is_waiting = bool(paused) and not any(map(self._is_cut, paused))
        return is_waiting and total(written.values()).keys() <= lacking.keys()

    def _learn(self, save: Save) -> None:
        """One large save may take minutes too. Unlike many small ones, it spends that time writing."""
        is_many_saves = save.is_endless and save.paused >= LONGEST_WAIT / 2
        if save.files and not (save.cut or is_many_saves):
            self._usual.learn(save.shape)

    def _read_catalog(self) -> None:
        """Learn the unknown patterns from what is published: by an earlier run, or by another trainer."""
        # The files from before the start teach too, but only once they are published.
        from_before = (name for name in self._unsent if self._settling.seen[name].preexisting)
        self._has_read_catalog = not any(map(self._is_due, from_before))
        by_author: dict[str, dict[str, int]] = {}
        records = list(self._listed())
        finished = _finishing_times(records)
        for record in records:
            if record.life.partners:
                put_newest(self._closed_patterns, pattern_of(record.name), None, MAX_PATTERNS)
            habit = self._habits.get(record.name)
            is_whole_folder = record.name.endswith("/") and record.name not in self._states
            if not (is_whole_folder or (habit and (habit.is_log or habit.is_restless))):
                by_author.setdefault(record.origin, {})[record.name] = finished[record]
        # Our own come first. A new machine of a job learns what the shares of the others have in common.
        for authors in ([by_author.pop(self._node, {})], list(by_author.values())):
            saves = (names for times in authors for names in by_quiet_moments(times, self._settle))
            shapes = [shape_of(self._paths(names)) for names in saves]
            if (
                len(authors) > 1
            ):  # Otherwise the many saves of rank 0 would make a smaller share an exception.
                shapes = list({frozenset(shape.items()): shape for shape in shapes}.values())
            for shape in [shape for shape in shapes if not any(map(self._usual.examples, shape))]:
                self._usual.learn(shape)

    def _paths(self, names: Iterable[str]) -> list[str]:
        return [path for name in names for path in self._marks.paths_of(name)]

    def _note_preexisting(self, names: list[str]) -> None:
        """Only their times show which of the files that were found at the start were saved together."""
        seen = self._settling.seen
        if all(seen[name].done is not None for name in names):
            return
        self._read_catalog()
        self._has_read_catalog = False  # It may be incomplete so soon.
        for together in self._saves_among(names):
            files = {
                name: shape_of(self._marks.paths_of(name)) for name in together if seen[name].done is None
            }
            sent = {name: Shape() for name in together if name not in files}  # by the last run of the peer
            self._unsent |= dict.fromkeys(files, Save(files=files, sent=sent, is_preexisting=True))

    def _saves_among(self, names: list[str]) -> list[list[str]]:
        """Group files by their times. A long gap splits no save that still lacks its usual files."""
        saves: list[list[str]] = []
        for later in by_quiet_moments({name: self._settling.modified(name) for name in names}, self._settle):
            shape = shape_of(self._paths(saves[-1] if saves else ()))
            lacking = (self._usual.beside(shape) - shape).keys()
            patterns = shape_of(self._paths(later)).keys()
            if patterns & lacking and patterns & shape.keys() <= lacking:
                saves[-1] += later
            else:
                saves.append(later)
        return saves

    # --- rule 2: when it leaves -------------------------------------------------------------------

    def _is_due(self, name: str) -> bool:
        """Return whether a file is still to be published as it is, and nothing keeps it on this machine."""
        seen = self._settling.seen[name]
        is_kept = name in self._held or name in self._settling.unfinished
        return seen.done != seen.signature and not is_kept

    def _has_left(self, name: str) -> bool:
        seen = self._settling.seen.get(name)
        return seen is not None and seen.done == seen.signature and name not in self._settling.refused

    def _was_refused(self, name: str) -> bool:
        """A file that waits for a name, a right or a token is retried on its own, and holds nothing up."""
        seen = self._settling.seen[name]
        return name in self._settling.refused and seen.tried == seen.signature

    def _may_try(self, names: Iterable[str], now: float) -> bool:
        return all(self._settling.may_try(name, now) for name in names)

    def _from_before_start(self, ready: list[str], now: float) -> Iterable[Batch]:
        """Yield the saves from before the start, and the files whose publication is tried again."""
        saves: dict[Save, list[str]] = {}
        for name in ready:
            save = self._unsent.get(name)
            if save is None or name in self._held or self._habits[name].is_restless:
                continue
            if save.is_preexisting or self._was_refused(name):
                saves.setdefault(save if save.is_preexisting else Save(), []).append(name)
        paused = filter(self._has_paused_writer, chain.from_iterable(saves.values()))
        finished = set(ready) - {
            name for name in paused if now < self._settling.seen[name].since + LONGEST_WAIT
        }
        for save, names in saves.items():
            coming = (name for name in save.files if self._unsent.get(name) is save and self._is_due(name))
            if all(name in finished or self._was_refused(name) for name in coming):
                earlier = list(filter(self._has_left, save.sent))
                yield Batch(names, earlier if len(names) + len(earlier) <= MAX_TOGETHER else ())

    def _leaving(self, now: float) -> Iterable[Batch]:
        """Yield the current save if it is due. It takes along what earlier ones have left unsent."""
        settling = self._settling
        due = [
            name
            for name, save in self._unsent.items()
            if not (save.is_preexisting or self._habits[name].is_restless) and self._is_due(name)
            if not self._was_refused(name)
        ]
        if not due or all(settling.seen[name].busy for name in due):
            return
        why = self._why_waiting(due, now)
        if why and self._is_overdue(due, now):
            due = self._finished_among(due, now)
        elif why:
            self.waiting = dict.fromkeys(due, why)
            return
        if not due or not self._may_try(due, now):
            return
        save = self.current
        # In a folder that is never quiet, a new reader would otherwise wait for all that was ever written.
        earlier = [] if why else [name for name in save.sent.keys() - due if self._has_left(name)]
        save.sent |= {name: save.files[name] for name in due if name in save.files}
        save.sent_at = now
        save.is_endless |= bool(why)
        save.lacking = self._usual.beside(save.shape) - save.shape
        self._last_sent = save
        for name in filterfalse(self._marks.being_written.__contains__, due):
            put_newest(self._closed_patterns, pattern_of(name), None, MAX_PATTERNS)
        if why and len(save.sent) > _MAX_SENT:
            save.files = {name: shape for name, shape in save.files.items() if name not in save.sent}
            save.sent = {}
        yield Batch(settling.in_order(due, self._states), sorted(earlier))

    def _logs_to_take_along(self, ready: Collection[str], now: float) -> list[str]:
        """A log that never pauses would otherwise stay here. In a mirror of `files` it travels anyway."""
        settling = self._settling
        logs = self.logs.difference(ready) if settling.share.mirrors_models else ()
        due = [name for name in sorted(logs) if settling.may_try(name, now)]
        small = [name for name in due if settling.seen[name].signature.size <= _MAX_LOG_BYTES]
        for name in small:
            settling.seen[name].reading = Reading(as_far_as_written=True)
        return small

    def _why_waiting(self, due: list[str], now: float) -> str:
        """Return why the current save cannot leave yet; empty if it can."""
        quiet = now - self.current.changed_at
        is_closed = quiet >= QUIET_SECONDS and all(map(self._is_closed, due))
        if is_closed and self._is_complete(due):
            return ""
        if quiet < self._settle:
            return "it is being written"
        if quiet >= LONGEST_WAIT:
            return ""
        if paused := [name for name in due if self._has_paused_writer(name)]:
            return f"{names_text(paused)} is still open for writing"
        shape = self.current.shape
        if self._settling.flushed_at >= self.current.began_at or quiet >= self._settle * self._usual.doubt(
            shape
        ):
            return ""
        return f"it lacks the usual {names_text(sorted(self._usual.beside(shape) - shape))}"

    def _has_settled(self, name: str, now: float) -> bool:
        return now >= self._settling.seen[name].since + self._settle

    def _is_closed(self, name: str) -> bool:
        seen = self._settling.seen[name]
        if self._marks.is_marked(name, seen.signature):
            return True
        return self._settling.share.finishes_early and name in self._marks.without_writer

    def _has_paused_writer(self, name: str) -> bool:
        """A writer alone shows nothing: a mapped or growing file stays open between its saves."""
        seen = self._settling.seen[name]
        is_shorter = seen.done is not None and seen.signature.size < seen.done.size
        return name in self._marks.being_written and (is_shorter or pattern_of(name) in self._closed_patterns)

    def _is_complete(self, due: list[str]) -> bool:
        """Return whether the unsent files complete the current save, or are a complete save of their own."""
        save = self.current
        changed = (name for name in due if self._settling.seen[name].since > save.sent_at)
        fresh = {name: save.files[name] for name in changed if name in save.files}
        shape = total(fresh.values())
        if not fresh or not save.sent or shape.keys().isdisjoint(total(save.sent.values())):
            return not self._usual.doubt(save.shape)
        if self._usual.doubt(shape):
            return False
        self._usual.learn(total(save.sent.values()))
        self.current = Save(save.sent_at, save.changed_at, files=fresh)
        self._unsent |= dict.fromkeys(fresh, self.current)
        return True

    def _is_overdue(self, due: list[str], now: float) -> bool:
        oldest = min(self._settling.seen[name].changed_at for name in due)
        is_draining = self._settling.flushed_at >= oldest and now >= self._settling.flushed_at + self._settle
        is_never_quiet = now - self.current.changed_at < self._settle
        # On a busy machine, each scan may come so late that it seems to begin a new save.
        # But the time for which a cut file has held another one says nothing about the next save.
        began_at = min(self.current.began_at, max(oldest, self._released_at))
        is_late = now >= max(began_at + LONGEST_WAIT, self._last_sent.sent_at + self._settle)
        return is_never_quiet and (is_draining or is_late)

    def _finished_among(self, due: list[str], now: float) -> list[str]:
        """Return the files that are closed or have settled, except beside a usual partner that is neither."""
        seen = self._settling.seen

        def is_finished(name: str) -> bool:
            quiet = now - seen[name].since
            return quiet >= self._settle or (quiet >= QUIET_SECONDS and self._is_closed(name))

        finished = list(filter(is_finished, due))
        awaited = self._usual.beside(shape_of(self._paths(set(due).difference(finished))))
        awaited |= self._beside_unbegun(due, now)
        return [name for name in finished if awaited.keys().isdisjoint(shape_of(self._paths([name])))]

    def _beside_unbegun(self, due: list[str], now: float) -> Shape:
        """Return the usual files of a save that is between two of them. A large one takes over a minute.

        A program that has changed its layout repeats its files, or adds none for a minute.
        """
        unsent = shape_of(self._paths(due))
        usual = self._usual.beside(self._usual.beside(unsent) - unsent)
        written = [name for name in due if not usual.keys().isdisjoint(shape_of(self._paths([name])))]
        begun_at = max((self._settling.seen[name].changed_at for name in written), default=-math.inf)
        return usual if now < begun_at + LONGEST_WAIT and shape_of(self._paths(written)) <= usual else Shape()

    def _restless(self, names: list[str], now: float) -> Iterable[Batch]:
        """They leave together, in a moment in which none is being written, and once in a settle time."""
        # A folder that is one artifact would be copied whole each time, for the sake of a log in it.
        names = [name for name in names if not name.endswith("/") or self._has_settled(name, now)]
        quiet = now - max((self._settling.seen[name].since for name in names), default=now)
        is_closed = quiet >= QUIET_SECONDS and all(map(self._is_closed, names))
        is_due = (
            now >= self._restless_sent_at + self._settle or self._settling.flushed_at > self._restless_sent_at
        )
        if names and is_due and (is_closed or quiet >= self._settle) and self._may_try(names, now):
            self._restless_sent_at = now
            yield Batch(self._settling.in_order(names, self._states))

    # --- rule 3: cut files ------------------------------------------------------------------------

    def _is_cut(self, name: str) -> bool:
        seen = self._settling.seen.get(name)
        is_refused = seen is not None and seen.is_cut and seen.done == seen.signature
        return is_refused or name in self._settling.unfinished

    def _held_by_cut_files(self) -> dict[str, str]:
        """Return the files that stay on this machine, each with the cut one that it was saved with."""
        held: dict[str, str] = {}
        for cut in filter(self._is_cut, self._unsent):
            save = self._unsent[cut]
            if cut not in save.files:
                continue
            save.cut.add(cut)
            held |= dict.fromkeys(filterfalse(self._is_cut, self._partners_of_cut(cut, save)), cut)
        return held

    def _partners_of_cut(self, cut: str, save: Save) -> list[str]:
        """Without an example, a cut file holds all of its save. Only once: it may be cut in every save."""
        if not self._has_read_catalog:
            self._read_catalog()
        if usual := self._usual.beside(save.files[cut]):
            rest = {name: shape for name, shape in save.files.items() if not self._is_cut(name)}
            if usual <= total(rest.values()):
                return self._left_over_before(cut, rest, usual)
            return self._unsent_beside(cut, usual)
        first = self._first_cuts.get(pattern_of(cut), save)
        put_newest(self._first_cuts, pattern_of(cut), first, MAX_PATTERNS)
        partners = self._unsent_beside(cut, save.shape) if first is save else []
        # Of a series of folders that are one artifact each, every one is a save of its own.
        return [name for name in partners if not (name.endswith("/") and pattern_of(name) == pattern_of(cut))]

    def _unsent_beside(self, cut: str, patterns: Shape) -> list[str]:
        """Include an earlier save that has yet to leave, and has lost this file to the later one."""
        return [
            name
            for name, save in self._unsent.items()
            if cut in save.files and not patterns.keys().isdisjoint(save.files.get(name, ()))
        ]

    def _left_over_before(self, cut: str, rest: Mapping[str, Shape], usual: Shape) -> list[str]:
        """Return the files of a killed save that no quiet moment separates from a whole one.

        A program that saves often is killed in step 3 just after step 2, or is restarted at once and saves
        step 4. Those steps must leave. What remains of step 3 was written last before the cut file.
        """
        modified = self._settling.modified
        before = [name for name in rest if name in self._states and modified(name) <= modified(cut)]
        left_over = last_part({name: rest[name] for name in sorted(before, key=modified)}, usual)
        others = total(shape for name, shape in rest.items() if name not in left_over)
        return [name for name in left_over if name in self._unsent] if usual <= others else []


def _within_limit(batch: Batch, now: float) -> list[Batch]:
    if len(batch.names) + len(batch.earlier) <= MAX_TOGETHER:
        return [batch]
    return [Batch([name], left_at=now) for name in batch.names]


def _is_same(old: Signature | None, new: Signature) -> bool:
    """A further hard link, or another mode, changes only the ctime."""
    return old is not None and old.same_file(new)


def _finishing_times(records: list[Record]) -> dict[Record, int]:
    """Return for each file the time of the last one that left with it. Large files finish minutes apart."""
    batches: dict[tuple[str, int] | Record, list[Record]] = {}
    for record in records:
        batch = (record.origin, record.life.published_at) if record.life.partners else record
        batches.setdefault(batch, []).append(record)
    last = ((max(file.life.modified_ns for file in files), files) for files in batches.values())
    return {file: time for time, files in last for file in files}


def by_quiet_moments(times: Mapping[str, int], settle: float) -> list[list[str]]:
    """Group names by their modification times, in nanoseconds; the oldest first."""
    saves: list[list[str]] = []
    for name in sorted(times, key=times.__getitem__):
        if not saves or times[name] - times[saves[-1][-1]] >= settle * 1e9:
            saves.append([])
        saves[-1].append(name)
    return saves
