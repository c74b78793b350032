"""Decide from successive scans when a file of a shared folder is finished.

A scan may find `step-100.pt` while the trainer is still writing it. So a file must *settle*: its *signature*
(size, times and inode) must stay the same for `settle_seconds`. The store checks the file again after hashing
it, which catches a writer that was merely slow. Some files need not settle:

- A file that its writer has *marked* as final, as by renaming it into place, is finished at the second scan.
- A whole zip or safetensors file is usually finished at once: see `early.py`.
- A database, or any file of games, is never finished. It is published whenever it or its WAL has changed, as
  often as its `SnapshotPacer` allows.
- With `kind: files`, an unfinished file is offered to the store, which takes it if it is a database or has
  only grown, like `train.log`. For a name of the user's own, see `finished_files.py`.

The store may check a growing or open file only by sampled chunks or file times, and so miss a change. The
file is then *in doubt*: it is hashed again when it stops changing, and when its writer closes it.

A drain flushes each folder: changed files then wait for neither a pacer nor a retry delay.

In a mirror, `checkpoints/rules/mirror/saves.py` decides instead about the files that belong to a save.

The state of a file changes in two places: here with each scan, and in `folders/sharing/` with each attempt to
publish it. Other packages read it, and ask for a change through the methods of `Settling`.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.signature import FINE_TICK, Signature
from ringgossip.config import ShareFolder
from ringgossip.content.order import Position, pattern_of, position_at
from ringgossip.content.pointers import Target
from ringgossip.folders.rules.sharing.early import Change, Completeness, EarlyFinish
from ringgossip.folders.rules.sharing.renames import Renames
from ringgossip.kinds import KINDS
from ringgossip.live.rules.pacing import SnapshotPacer
from ringgossip.storage.published.reading import AS_IT_IS, Evidence, Reading

_UNSETTLED_SECONDS = 30.0  # A file that is still changing this long after its settle time is reported.
_REWRITE_SECONDS = 60.0  # After this long, a rewritten file of the kind `files` is published unfinished.
_PAUSE_SECONDS = 3.0  # The writer of a database that is unchanged for this long has paused; an estimate.
_OPEN_SECONDS = 120.0  # After this long, a model is published although its writer still has it open.
_REST_SECONDS = 60.0  # Linux hides further writes to a mapped page until it is written back, within 35 s.
_REHASH_RATE = 2e6  # bytes per second; limits the rehashing of a log whose writer pauses after every line
_DRAIN_REHASH_BYTES = 256 << 20  # A drain has no time to hash a larger log again.
_NEWLY_MADE_NS = 60 * 10**9  # A save may rename its files into place well after it wrote them.
_SAME_SAVE_SECONDS = 10.0
_MAX_EMPTY_PATTERNS = 4096


class PointerTarget(NamedTuple):
    """The target of a pointer when a scan first found the pointer in this state: its newest `after` match."""

    pointer: Signature
    path: str = ""  # of the target; empty if nothing matched
    modified: int = 0  # the target's mtime
    content: Target | None = None  # the target's name and hash, once it is published


@dataclass(slots=True)
class Seen:
    """The state of one file in a shared folder."""

    signature: Signature
    since: float  # when this signature was first seen
    scans: int = 1  # how many regular scans in a row found this signature
    unsettled_since: float = math.inf  # the first scan that found it unfinished, since it was last finished
    done: Signature | None = None  # its signature when it was last published or refused
    tried_at: float = -math.inf  # when the last completed attempt to publish it began
    refused: Signature | None = None  # the state that was last refused
    done_at: float = -math.inf  # when the last attempt began that set `done`
    busy: bool = False  # it is queued for publication, or being published
    not_before: float = 0.0  # the earliest time for the next attempt
    had_name_conflict: bool = False  # with a published name, as `step-5/` has with `step-5/a.pt`
    is_truncated: bool = False  # it was refused as the remains of an interrupted save
    awaits_writer: bool = False  # its last attempt found it open for writing, and not to be sent like that
    is_growing: bool = False  # its last attempt published a snapshot: see `finished_files.py`
    failed_check: bool = False  # it failed any check of its content

    noted: bool = False  # its publication warnings were logged
    preexisting: bool = False  # found by the first scan, and not changed since
    written_at: float = -math.inf  # the last scan that found another size or mtime than the one before
    file_id: int | None = None  # see `ScanFindings.file_id`
    is_original: bool = False  # It is the very file that we published, and was at most touched since.
    last_found: float = 0.0  # the time of the last scan that found it
    content: Target | None = None  # its name and hash when `done` was set, unless it was refused
    target: Target | None = None  # for a pointer: the version that it refers to
    pointer_target: PointerTarget | None = None
    changed_at: float = field(init=False)  # when its oldest unpublished change was first seen
    failure: str = ""  # why the last attempt to publish it failed
    first_found: float = field(init=False)
    rewritten_at: float = math.inf  # when the store first called it `Unfinished`, since it was last published
    rehashed_at: float = -math.inf  # when the last successful `thorough` reading began
    evidence: Evidence = Evidence.HASHES  # of its last publication
    reading: Reading = AS_IT_IS  # for its next publication

    def __post_init__(self) -> None:
        self.changed_at = self.first_found = self.since

    def may_hide_a_write(self, signature: Signature, read_at: float) -> bool:
        """Return whether a database may have been written after `read_at` without changing its signature.

        On vfat, file times advance in ticks of 2 s, so a second write in the same tick does not show.
        """
        return signature.tick > FINE_TICK and read_at < self.since + signature.tick / 1e9

    @property
    def is_active(self) -> bool:
        """Whether a program has written it since it was first found. `chown -R` changes only ctimes."""
        is_same = self.done is not None and self.done.same_file(self.signature)
        return self.since > self.first_found and not is_same

    @property
    def is_written(self) -> bool:
        """Whether a program has written or touched it since its last publication.

        A new ctime or inode number does not show that: `chown -R` changes the first, and a remount of some
        file systems the second. Nor is it a save if `cp -p` of a backup brings back the size and the mtime
        that the file had: it must not replace another trainer's newer model.
        """
        return self.written_at > self.done_at and not (self.preexisting or self._is_as_published)

    @property
    def _is_as_published(self) -> bool:
        state = self.signature.size, self.signature.mtime
        return self.done is not None and state == (self.done.size, self.done.mtime)

    @property
    def is_copied_over(self) -> bool:
        """Whether a program has put a copy in its place, with the size and the mtime that it had."""
        return self._is_as_published and not (self.is_original or self.preexisting)

    @property
    def is_overwritten(self) -> bool:
        """Whether it is a save even if it has the bytes of our version.

        A trainer takes over from another one again, and writes its earlier model or its `config.json` once
        more. A `touch` of the file that was published must not have that effect.
        """
        return self.is_written and not self.is_original

    @property
    def is_in_doubt(self) -> bool:
        """Whether to read it again even with the same signature: it may differ, or may be finished by now."""
        return self.is_growing or self.evidence in (Evidence.SAMPLES, Evidence.TIMES)


class ScannedFile(NamedTuple):
    """One file at one moment, as a value for the rules of mirrors. See `Seen` and `ScanFindings`."""

    name: str
    signature: Signature
    since: float
    done: Signature | None
    is_marked: bool
    has_writer: bool
    has_no_writer: bool  # Neither is true if the kernel cannot say.
    awaits_writer: bool
    may_be_log: bool
    is_database: bool
    # It has changed only by a delivery, or because files inside it were deleted. For example, the trainer
    # verl deletes `actor/` from an older checkpoint folder in each save.
    is_delivered_or_pruned: bool


class ScannedFolder(NamedTuple):
    """What a scan found in a folder."""

    signature: Signature  # the sizes, times and inodes of all its files, combined
    files: Mapping[str, Signature]
    modified: int  # the mtime of its newest file
    is_marked: bool  # its writer has shown that it is final
    name: str  # for a symlink, that of its target
    spans_machines: bool = False  # Other ranks have saved their shards elsewhere.
    # Its metadata allows for shards that are not here: they are on other machines, or still being copied.
    may_lack_shards: bool = False
    newest_has_checkpoint_format: bool = True  # False if its newest file is a log, for example.
    # The files that its last change gave a new mtime, each with whether its times suggest a `touch`.
    new_mtimes: Mapping[str, bool] = {}
    excluded: Mapping[str, Signature] = {}  # the files that `exclude:` leaves out
    secrets: tuple[str, ...] = ()  # those that are left out as secrets


class Pruning(NamedTuple):
    """A mirror's decision to publish what is left of a checkpoint folder: see `content/pruned.py`."""

    signature: Signature  # the state of the folder that was judged
    successors: list[str]


class ScanFindings:
    """The scanner's interface: its findings other than signatures. This base class reports none."""

    closed: Collection[str] = ()  # the files in doubt that have no writer
    being_written: Collection[str] = ()  # the unpublished files that have a writer
    touched: Collection[str] = ()  # the published files whose new mtime is from a `touch`, not from a write
    written: Collection[str] = ()  # those that an event has just shown to be written
    forms: Mapping[str, Completeness] = {}  # for `early.py`: of closed files that may not need to settle
    in_renamed_folders: Mapping[str, str] = {}  # the new files that came with a folder, each with that folder
    still_saving: Collection[str] = ()  # the folders in which an excluded checkpoint file has just changed
    # Of a mirror's unpublished files:
    without_writer: Collection[str] = ()
    may_be_logs: Collection[str] = ()  # They have no checkpoint's format.
    databases: Collection[str] = ()
    deliveries: Collection[str] = ()  # `deliver:` has put them there.

    def paths_of(self, name: str) -> list[str]:
        """Return the files of a folder that is one artifact; for a file, only itself."""
        return [name]

    def secrets_of(self, name: str) -> list[str]:
        """Return the files that are left out of such a folder, because they are secret."""
        return []

    def is_linked(self, name: str) -> bool:
        """Return whether a symlink that travels as a copy leads to such a folder."""
        return False

    def is_marked(self, name: str, signature: Signature) -> bool:
        """Return whether the writer has shown that this state of the file is final."""
        return False

    def modified(self, name: str, signature: Signature) -> int:
        """Return the mtime of a file, or of a folder's newest file."""
        return signature.mtime

    def file_id(self, name: str, signature: Signature) -> int:
        """Return a number that changes when a file, or any file of a folder, is replaced by a new one."""
        return signature.inode

    def forget(self, name: str) -> None:
        """Drop the marks of a file that is gone."""


class Settling:
    """Follows the files of one `share:` entry from scan to scan."""

    def __init__(self, share: ShareFolder, scanner: ScanFindings) -> None:
        self._seen: dict[str, Seen] = {}
        self.seen: Mapping[str, Seen] = self._seen  # Only this package changes a `Seen`.
        self.refused: dict[str, str] = {}  # name -> reason, until it is published or gone
        self._new_file_at = -math.inf  # the last scan that found a file that a program had just made
        self.secrets: dict[str, str] = {}  # the same, for tokens and keys, which are meant to stay
        self.unfinished: Mapping[str, str] = {}  # name -> reason, for saves that no settle time finishes
        self.unfinished_models: dict[str, str] = {}  # those of them from `mirror/unfinished_models.py`
        self.partly_deleted: list[str] = []  # a mirror's whole folders that have only lost files
        self.prunings: dict[str, Pruning] = {}  # for those that are replaced, and so not `unfinished`
        self.held: Mapping[str, str] = {}  # the same, for the files that were saved with a truncated one
        self.departing: set[str] = set()  # names whose earlier files have left, and are published first
        self.logs: Collection[str] = ()  # a mirror's log files, which are expected to keep changing
        self.pacers: dict[str, SnapshotPacer] = {}  # of the files for which `is_database` holds
        self.renames = Renames()
        # For each other entry with `after:`: unpublished pointer -> its target, if that is of our kind.
        self.sighted: dict[ShareFolder, dict[str, Target]] = {}
        self.scanned_at = -math.inf  # when the last completed scan began
        self.flushed_at = -math.inf  # when a drain last asked for every file
        self.share = share
        self.scanner = scanner
        self._pending: dict[str, Seen] = {}  # includes each file that is unpublished, busy or in doubt
        self._leaving: set[str] = set()  # files that disappeared while they were being published
        self._last_scan = -math.inf
        self._models_changed_at = -math.inf  # the last change among `unfinished_models`
        # Files of games are published while they are written, and never settle.
        self._has_games = KINDS[share.kind].has_games
        # Whether a file may be published while it grows. A pointer (an entry with `after:`) may not.
        self._appends = KINDS[share.kind].appends and not share.after
        # Whether `early.py` applies. A mirror that sends whole saves has its own rules.
        self._finishes_singly = share.finishes_early and not share.sends_saves
        self._unsettled: list[str] = []  # the files that never settle, as of the last scan
        # By pattern: when an empty file was first tried.
        self._first_empty: dict[str, float] = {}
        self._early = EarlyFinish(share.settle_seconds, lambda name: self.seen[name].done is not None)

    def forget_idle(self) -> None:
        """Forget every file that is not being published, so that the next scan finds it anew."""
        self.seen = self._seen = {name: seen for name, seen in self.seen.items() if seen.busy}
        self._pending = dict(self.seen)

    def try_again(self, name: str) -> None:
        """Have a file published although it has not changed."""
        if name in self.seen:
            self.seen[name].done = None
            self._pending[name] = self.seen[name]

    def judge_again(self, name: str, *, is_preexisting: bool) -> None:
        """Like `try_again`, as if no attempt had been made. A preexisting file displaces nothing newer."""
        if (seen := self.seen.get(name)) is not None:
            seen.done_at = seen.tried_at = -math.inf
            seen.preexisting |= is_preexisting
            self.try_again(name)

    def restore(self, name: str, seen: Seen) -> Seen:
        """Begin with this state of a file from before the start, unless it has one; return its state."""
        return self._seen.setdefault(name, seen)

    def restore_copy(self, name: str, signature: Signature, content: Target, now: float) -> None:
        """Take a file from before the start for done, because another author has published its content."""
        seen = self.restore(name, Seen(signature, now))
        if seen.signature == signature and not seen.busy:
            seen.done, seen.content = signature, content

    def note_original(self, name: str) -> None:
        """Note that a file from before the start is the very one that we have published."""
        self.seen[name].is_original = True

    def take_as_finished(self, name: str) -> None:
        """Have a file's next publication read the state that the last scan found."""
        seen = self.seen[name]
        state = seen.signature.size, seen.signature.mtime
        seen.reading = seen.reading._replace(finished=state, as_far_as_written=False)
        seen.unsettled_since = math.inf

    def take_as_far_as_written(self, name: str) -> None:
        """Have a log's next publication read all that it has by then."""
        self.seen[name].reading = Reading(as_far_as_written=True)

    def hold_unfinished(self, reasons: Mapping[str, str]) -> None:
        """Set `unfinished`, before a scan is processed."""
        self.unfinished = reasons

    def note_unfinished_models(self, reasons: dict[str, str]) -> None:
        """Set `unfinished_models`, before a scan is processed."""
        self.unfinished_models = reasons

    def hold_with_saves(self, held: Mapping[str, str], logs: Collection[str]) -> None:
        """Set `held` and `logs`, once a mirror has grouped a scan's files into saves."""
        self.held, self.logs = held, logs

    def file(self, name: str) -> ScannedFile:
        """Return what the scans and the publications have shown of a file so far."""
        seen, scanner = self.seen[name], self.scanner
        return ScannedFile(
            name=name,
            signature=seen.signature,
            since=seen.since,
            done=seen.done,
            is_marked=scanner.is_marked(name, seen.signature),
            has_writer=name in scanner.being_written,
            has_no_writer=name in scanner.without_writer,
            awaits_writer=seen.awaits_writer,
            may_be_log=name in scanner.may_be_logs,
            is_database=name in scanner.databases or seen.evidence is Evidence.SNAPSHOT,
            is_delivered_or_pruned=name in scanner.deliveries or name in self.partly_deleted,
        )

    def restart_settle_time(self, name: str, now: float) -> None:
        """Let an unpublished folder wait on, because its program is writing an excluded file in it."""
        seen = self.seen.get(name)
        if seen is not None and seen.done != seen.signature:
            seen.since = now

    def prune(self, name: str, successors: list[str]) -> None:
        """Have a partly deleted folder published as it is now, with the names that readers need first."""
        seen = self.seen[name]
        seen.preexisting = False  # It is no leftover, although its files are older than our version.
        self.prunings[name] = Pruning(seen.signature, successors)

    def note_partly_deleted(self, folders: list[str], found: Mapping[str, Signature]) -> None:
        """Set `partly_deleted`, and forget the prunings of folders that have changed, gone or been sent."""
        self.partly_deleted = folders
        self.prunings = {
            name: pruning
            for name, pruning in self.prunings.items()
            if found.get(name) == pruning.signature and (name in self.partly_deleted or name in self.refused)
        }

    def open_names(self) -> list[str]:
        """Return the files that may be unpublished or in doubt."""
        return list(self._pending)

    def to_examine(self) -> list[str]:
        """Return the files that the next partial scan has to cover, even if they have not changed."""
        return [*[name for name, seen in self._pending.items() if not seen.busy], *self.renames.targets]

    @property
    def needs_scans(self) -> bool:
        """Whether scans must go on even if nothing changes, for example to see a settle time run out.

        A file of games that is only in doubt can wait for an idle folder's slow poll: its lines are
        published.
        """
        return any(self.changes()) if self._has_games else bool(self._pending) or self.renames.is_following

    def unpublished(self, names: Iterable[str], since: float) -> list[str]:
        """Return the files that have changes from before `since` and are neither published nor refused."""
        files = ((name, self.seen[name]) for name in names if name in self.seen)
        return [
            name
            for name, seen in files
            if (seen.busy or seen.done != seen.signature) and seen.done_at < since
        ]

    def changes(self) -> Iterator[tuple[str, float]]:
        """Yield each file that waits for publication, with the time of its oldest unpublished change."""
        waiting = (name for name, seen in self._pending.items() if seen.done != seen.signature)
        return ((name, self.seen[name].changed_at) for name in waiting if not self._is_held_back(name))

    def is_flushed(self, name: str) -> bool:
        """Return whether a flush has published a file, which shows no change since.

        This is only about a database with coarse file times (`Seen.may_hide_a_write`). Its `done` gets an
        mtime of 0, so that it stays among the `changes` and is read once more. It is not unsent, though.
        """
        seen = self.seen[name]
        return -math.inf < self.flushed_at <= seen.done_at and seen.done == seen.signature._replace(mtime=0)

    def is_untried(self, name: str, signature: Signature) -> bool:
        """Return whether a file still has this signature, and this state awaits its first attempt."""
        seen = self.seen.get(name)
        if seen is None or seen.signature != signature or self._is_held_back(name):
            return False
        return seen.done != signature and max(seen.tried_at, seen.done_at) < seen.since

    def note_empty(self, name: str, now: float) -> None:
        """Note that a program has finished a file without any content."""
        pattern = pattern_of(name)
        put_newest(self._first_empty, pattern, self._first_empty.get(pattern, now), _MAX_EMPTY_PATTERNS)

    def was_empty_before(self, name: str) -> bool:
        """Return whether a file of this pattern was finished empty before this one was written."""
        return self._first_empty.get(pattern_of(name), math.inf) < self.seen[name].since

    def _is_held_back(self, name: str) -> bool:
        return name in self.unfinished or name in self.held

    def never_settles(self, name: str) -> bool:
        """Return whether a file has kept changing for so long that `status` reports it."""
        return name in self._unsettled

    def refuse(self, name: str, signature: Signature, reason: str) -> None:
        """Note why this state of a file was not published."""
        self.refused[name], self.seen[name].refused = reason, signature

    def why_withheld(self, name: str) -> str:
        """Return why a file is not published as it is now; empty if it is, or may yet be."""
        seen = self.seen.get(name)
        is_final = seen is not None and seen.done == seen.signature
        return (
            self.refused.get(name, "") if is_final else self.unfinished.get(name) or self.held.get(name, "")
        )

    def can_finish(self, names: Iterable[str], deadline: float) -> bool:
        """Return whether any of these files may still be published before `deadline`."""
        settle = 0.0 if self._has_games else self.share.settle_seconds
        files = (self.seen[name] for name in names if not (self.is_abandoned(name) or name in self.held))
        # A file that may grow waits for the settle time only once. Any other waits anew after each change.
        start = attrgetter("first_found" if self._appends else "since")
        # Before its second scan, a file may still turn out to be marked.
        return any(seen.busy or seen.scans < 2 or start(seen) + settle < deadline for seen in files)

    def skipped(self, limit: int) -> dict[str, str]:
        """Return name -> reason for the files that were refused or never settle."""
        changing = (name for name in self._unsettled if name not in self.logs)
        unsettled = {name: self._why_unsettled(name) for name in islice(changing, limit)}
        unsettled |= {name: why for name, why in self.unfinished.items() if self.is_abandoned(name)}
        return dict(islice(self.refused.items(), limit)) | unsettled | dict(islice(self.held.items(), limit))

    def _why_unsettled(self, name: str) -> str:
        if name.endswith("/"):
            remedy = "if a log grows in it, move that out of this folder"
        else:
            remedy = "lower `settle_seconds`, or share a growing file with `kind: files`"
        return f"it is never unchanged for {self.share.settle_seconds:g} s; {remedy}"

    def process_scan(
        self,
        found: Mapping[str, Signature],
        now: float,
        *,
        gone: Iterable[str] | None = None,
        is_extra: bool = False,
    ) -> list[str]:
        """Process one scan, and return the names that are ready to publish.

        If `gone` is None, `found` has every file. Otherwise `found` has the changed files and those of
        `to_examine`, `gone` has those that disappeared, and all others are unchanged and cost nothing. An
        extra scan, between two regular polls, comes too soon to serve as the second scan of a marked file.
        """
        self._forget_gone(found, [name for name in self.seen if name not in found] if gone is None else gone)
        self._last_scan = now
        self._unsettled = []
        ready = []
        settling = []
        for name, signature in found.items():
            self._observe(name, signature, now).scans += not is_extra
        changes = (self.seen[name].since for name in self.unfinished_models)
        self._models_changed_at = max(changes, default=-math.inf)
        early = self._finished_early(found, now) if self._finishes_singly else ()
        for name, signature in found.items():
            seen = self.seen[name]
            if not self.may_try(name, now) or self._has_paused_writer(name, seen, now):
                continue
            if seen.done != signature and self.is_database(name):
                self._pace(name, seen, now)
            reading = self._reading(name, seen, now, is_early=name in early)
            if reading is not None:
                seen.reading = reading
                seen.unsettled_since = math.inf
                ready.append(name)
            elif seen.done != signature:
                self._note_unsettled(name, seen, now)
                settling.append(name)
        ready = self._without_overtaking(ready, settling)
        return ready if self._has_games else self.in_order(ready, found)

    def _finished_early(self, found: Mapping[str, Signature], now: float) -> set[str]:
        """Pass a scan to `EarlyFinish`, and return the changed files that need not settle."""
        changes = {
            name: Change(
                signature=seen.signature,
                since=seen.since,
                form=self.scanner.forms.get(name),
                is_marked=self.scanner.is_marked(name, seen.signature),
                preexisting=seen.preexisting,
            )
            for name, seen in ((name, self.seen[name]) for name in found)
            if now < seen.since + self.share.settle_seconds and seen.done != seen.signature and not seen.busy
        }
        # A whole zip file may have to wait for the other files in its folder, which a partial scan lacks.
        folders = tuple({name[: name.rfind("/") + 1] for name, change in changes.items() if change.is_whole})
        beside = (name for name in self.seen if name.startswith(folders)) if folders else ()
        # `EarlyFinish` watches a file that looked whole for the settle time (`on_trial`). If we left that
        # file out, it would seem deleted, and later files named like it would have to settle.
        names = (name for name in (*beside, *self._early.on_trial()) if name in self.seen)
        present = {name: self.seen[name].signature for name in names if name not in self._leaving}
        return self._early.process_scan(present, changes, now)

    def _forget_gone(self, found: Mapping[str, Signature], missing: Iterable[str]) -> None:
        """Drop the state of the `missing` files, after checking whether they were renamed.

        One that is still being published is kept in `_leaving`.
        """
        known = [name for name in missing if name in self.seen]
        for name in set(known) - self._leaving:
            self.seen[name].last_found = self._last_scan
        gone = [name for name in known if not self.seen[name].busy]
        self._leaving = {name for name in (*self._leaving, *known) if name not in found}.difference(gone)
        if not self._has_games and not self.share.as_:
            self._follow_renames(gone, found)
        for name in gone:
            del self._seen[name]
            self._pending.pop(name, None)
            self.scanner.forget(name)
            self.pacers.pop(name, None)
            self.refused.pop(name, None)
            self.secrets.pop(name, None)

    def is_overwritten(self, name: str) -> bool:
        """Like `Seen.is_overwritten`, but also for a copy that belongs to a new save.

        `cp -p` of a backup is no save. But a trainer may copy its `config.json` beside new weights.
        """
        seen = self.seen[name]
        is_beside_new_file = self._new_file_at >= seen.since - _SAME_SAVE_SECONDS
        return seen.is_overwritten or (seen.is_copied_over and is_beside_new_file)

    def _note_write(self, name: str, signature: Signature, now: float) -> None:
        is_restored = signature.ctime - signature.mtime >= _NEWLY_MADE_NS
        known = self.seen[name].done
        is_as_published = known is not None and known.mtime == signature.mtime
        if not (is_restored or is_as_published or name in self.logs):
            self._new_file_at = now

    def _observe(self, name: str, signature: Signature, now: float) -> Seen:
        """Update the state of a file that a scan has found."""
        seen = self.seen.get(name)
        if seen is None:
            seen = self._seen[name] = Seen(signature, now, scans=0)
            self._note_write(name, signature, now)
        elif seen.signature != signature:
            if seen.done == seen.signature:
                seen.changed_at = now
            if (signature.size, signature.mtime) != (seen.signature.size, seen.signature.mtime):
                seen.written_at = now
                self._note_write(name, signature, now)
                seen.is_original &= name in self.scanner.touched
            seen.preexisting = seen.preexisting and signature.same_file(seen.signature)
            seen.signature = signature
            seen.since = now
            seen.scans = 0
            seen.is_original &= seen.file_id == self.scanner.file_id(name, signature)
            seen.file_id = None
        if name in self.scanner.written and seen.done != signature:
            seen.is_original = False  # With coarse file times, a write after a touch changes no signature.
        if seen.file_id is None:
            seen.file_id = self.scanner.file_id(name, signature)
        seen.last_found = now
        if seen.done != signature or seen.busy or seen.is_in_doubt:
            self._pending[name] = seen
        else:
            self._pending.pop(name, None)
        return seen

    def may_try(self, name: str, now: float) -> bool:
        """Return whether a file is changed or in doubt, and is not busy, `unfinished` or delayed."""
        seen = self.seen[name]
        if seen.busy or name in self.unfinished or name in self.departing:
            return False
        if seen.done == seen.signature and not seen.is_in_doubt:
            return False
        return now >= seen.not_before or self._is_wanted_by_drain(seen)

    def _has_paused_writer(self, name: str, seen: Seen, now: float) -> bool:
        """Return whether a file is open for writing and shorter than its last version, and so must wait.

        A trainer that overwrites `best.pt` may pause for longer than the settle time. Some programs never
        close their files, so the wait is limited to `_OPEN_SECONDS`.
        """
        if name not in self.scanner.being_written or self.scanner.is_marked(name, seen.signature):
            return False
        # A writer alone shows nothing: a mapped or growing file stays open between its saves.
        is_shorter = seen.done is not None and seen.signature.size < seen.done.size
        return is_shorter and now < seen.changed_at + _OPEN_SECONDS

    def _is_wanted_by_drain(self, seen: Seen) -> bool:
        """Return whether a drain has asked for a file since its last attempt. It then skips all pacing."""
        return self.flushed_at > seen.tried_at

    def _note_unsettled(self, name: str, seen: Seen, now: float) -> None:
        """Note that a file is not finished yet, and have `status` report it if that has lasted too long."""
        seen.unsettled_since = min(seen.unsettled_since, now)
        is_overdue = now > seen.unsettled_since + self.share.settle_seconds + _UNSETTLED_SECONDS
        if is_overdue and not (self._has_games or self._appends):
            self._unsettled.append(name)

    def _without_overtaking(self, ready: list[str], settling: list[str]) -> list[str]:
        """Keep the files found at startup in mtime order: none is ready while an older one still settles."""
        times = [self.modified(name) for name in settling if self.seen[name].preexisting]
        if not times:
            return ready
        oldest = min(times)
        return [name for name in ready if not self.seen[name].preexisting or self.modified(name) <= oldest]

    def modified(self, name: str) -> int:
        """Return the mtime of a file, or of a folder's newest file, as of the last scan."""
        return self.scanner.modified(name, self.seen[name].signature)

    def in_order(self, names: Iterable[str], found: Mapping[str, Signature]) -> list[str]:
        """Sort names in the order of publication: the oldest first."""

        def order(name: str) -> Position:
            seen_at = round(1000 * self.seen[name].since) if name in self.seen else 0
            return position_at(self.scanner.modified(name, found[name]), name, seen_at)

        return sorted(names, key=order)

    def is_database(self, name: str) -> bool:
        """Return whether a file is a database or has games. Such files follow a pacer, in no order."""
        return self._has_games or (self._appends and self.seen[name].evidence is Evidence.SNAPSHOT)

    def revives(self, name: str) -> bool:
        """Return whether a file undoes the withdrawal or expiry of its name even with the same content.

        It does if it was renamed to this name since startup, or if a conflicting name has kept it from being
        published (`Seen.had_name_conflict`).
        """
        seen = self.seen[name]
        if marked_folder(name):
            return not seen.preexisting  # The folder was filled, and is empty again.
        return seen.had_name_conflict or (name in self.renames.targets and not seen.preexisting)

    def is_abandoned(self, name: str) -> bool:
        """Return whether an unfinished save has been unchanged for so long that its writer seems gone."""
        seen = self.seen.get(name) if name in self.unfinished else None
        if seen is None:
            return False
        # The first shard of a large model is finished minutes before the last.
        changed_at = self._models_changed_at if name in self.unfinished_models else seen.since
        return seen.last_found > changed_at + _UNSETTLED_SECONDS

    def _follow_renames(self, gone: list[str], found: Mapping[str, Signature]) -> None:
        """Report the published files that are `gone` to `renames`, and let it look for their new names.

        A name that the same file had while the old one still existed is a link, and not a new name.
        """
        # By identity: the size, mtime and inode, all of which a rename keeps.
        names: dict[tuple[int, int, int], list[str]] = {}
        inodes = {done.inode for name in gone if (done := self.seen[name].done) is not None}
        if inodes:
            for name, seen in self.seen.items():
                if seen.signature.inode in inodes:
                    names.setdefault(seen.signature.identity(), []).append(name)
        for name in gone:
            old = self.seen[name]
            if old.done is not None:
                same_file = names.get(old.done.identity(), ())
                links = [other for other in same_file if self.seen[other].since < old.last_found]
                self.renames.disappeared(name, old.done, links)
        # If the previous scan found the new name already, a partial scan may lack it now.
        others = {name for group in names.values() for name in group}.difference(gone, self._leaving, found)
        self.renames.update({**found, **{name: self.seen[name].signature for name in sorted(others)}})

    def _pace(self, name: str, seen: Seen, now: float) -> None:
        """Give a changed database a pacer, and notify the pacer if the writer has paused."""
        pacer = self.pacers.setdefault(name, SnapshotPacer())
        if now - seen.since >= _PAUSE_SECONDS:
            pacer.came_to_rest(now)

    def _reading(self, name: str, seen: Seen, now: float, *, is_early: bool) -> Reading | None:
        """Return how to read a file that has changed or is in doubt; None if it has to wait."""
        state = seen.signature
        is_done = seen.done == state  # It looks unchanged, and is read only because it is in doubt.
        is_marked = seen.scans >= 2 and self.scanner.is_marked(name, state)
        is_finished = is_done or is_marked or is_early or now - seen.since >= self.share.settle_seconds
        if not self._is_due(name, seen, now, is_finished):
            return None
        pacer = self.pacers.get(name)
        has_changed_again = seen.since > seen.tried_at and not seen.awaits_writer
        return Reading(
            guarded=self._is_guarded(seen, now),
            is_restless=has_changed_again and not self._is_guarded(seen, now),
            finished=(state.size, state.mtime) if is_finished else None,
            thorough=is_done or self._drain_needs_full_hash(seen),
            may_pass=pacer is None or is_done or self._is_wanted_by_drain(seen) or pacer.may_pass(now),
        )

    def _is_due(self, name: str, seen: Seen, now: float, is_finished: bool) -> bool:
        """Return whether to read a file now.

        A database follows its pacer. Any other changed file must be finished, unless its kind is published
        while it grows.
        """
        if seen.done == seen.signature:  # It is only in doubt.
            return self._drain_needs_full_hash(seen) or self._has_rested(name, seen, now)
        if self.is_database(name):
            return self._is_wanted_by_drain(seen) or self.pacers[name].allowed(now)
        if is_finished:
            return True
        was_called_unfinished = seen.rewritten_at < math.inf and seen.since <= seen.tried_at
        if was_called_unfinished and self._is_guarded(seen, now):
            return False  # The store would call this state unfinished again.
        return self._appends and now >= seen.first_found + self.share.settle_seconds

    def _is_guarded(self, seen: Seen, now: float) -> bool:
        """Return whether the store is to refuse this file if it was rewritten and is not finished."""
        return self._appends and now < seen.rewritten_at + _REWRITE_SECONDS

    def _drain_needs_full_hash(self, seen: Seen) -> bool:
        """Return whether to hash a file in full because a drain is the last chance to find a change."""
        if seen.is_growing and seen.evidence is Evidence.SNAPSHOT:
            return False  # The snapshot of a database is exact.
        is_worth_it = seen.evidence is Evidence.TIMES or seen.signature.size <= _DRAIN_REHASH_BYTES
        return self._is_wanted_by_drain(seen) and is_worth_it

    def _has_rested(self, name: str, seen: Seen, now: float) -> bool:
        """Return whether a file in doubt has been unchanged for long enough to be hashed again.

        That is the settle time if it is closed. If it may be open, it is hashed once, after `_REST_SECONDS`.
        """
        if (
            seen.evidence is not Evidence.TIMES
            and now < seen.rehashed_at + seen.signature.size / _REHASH_RATE
        ):
            return False
        if name in self.scanner.closed:
            # Many programs connect to a database anew for each commit.
            rest = _REST_SECONDS if self.is_database(name) else self.share.settle_seconds
            return now >= seen.since + rest
        return now >= seen.since + _REST_SECONDS > seen.rehashed_at
