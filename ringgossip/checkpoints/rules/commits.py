"""Decide what a commit contains, when it is published, and when its deletions take effect.

A trainer has a mirror with `commits: true`. It saves `step-200.pt`, deletes `step-100.pt`, and calls
`commit`, so nothing here guesses when a save is complete.

1. The driver (`checkpoints/commits/`, which does all I/O) scans the commit's scope. It makes private copies
of the
   changed files, and stores `to_json` before it answers the trainer.
2. The commit is signed: its files get their records, as one save, which readers get together
   (`content/saves.py`). `TRANSITIONS` has the states up to here.
3. `step-100.pt` stays listed until another machine has `step-200.pt`. Then it ends, and readers remove it.

The last signed commit of each scope is remembered as `Sent`:

| a signed commit is | while | the next commit | its deleted names |
|---|---|---|---|
| in transit | a node downloads it, or is about to | waits | stay |
| stalled | no other machine has it or downloads it | is signed, with the unsent files in its save | stay |
| arrived | other machines have all its files | is signed | end |

If a commit is already waiting, a new one is merged into it. So on a slow link each commit that starts does
arrive, those in between are skipped, and the author keeps copies of at most two.

A commit with the next step of a series *passes* the earlier steps: it neither waits for them nor needs them.
Readers choose the newest (`checkpoints/rules/copies/turns.py`), and a deleted step ends once a later one is
copied. Nor does a commit wait for a model that it overwrites, once the download of that has begun. When the
disk `is_tight`, the steps that were passed lose their private copies, even if an inbox has yet to get them.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from heapq import nlargest
from itertools import filterfalse
from typing import Any, Final, NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.tombstones import (
    Replaced,
    is_owed_to_an_inbox,
    is_protected,
    tombstone_attrs,
)
from ringgossip.content.catalog import Unlisted
from ringgossip.content.counted import checkpoint_folder
from ringgossip.content.order import folders_above, pattern_of
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.content.saves import MAX_NAMED, is_committed
from ringgossip.content.series import numbering_of, series_of
from ringgossip.content.steps import Step
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.replicas.holdings.required_copies import Purpose

WHOLE_FOLDER: Final = ""  # the scope that covers the whole mirror
_NEXT_REQUEST: Final = 3.0  # seconds in which a node that downloads a commit goes on to its next file


class State(Enum):
    """How far a commit has got on its author."""

    FOUND = auto()  # A scan has listed its changes.
    WAITING = auto()  # It is copied and checked, and outlasts a restart.
    SIGNING = auto()  # The driver publishes its files, so no later commit can join it.
    MERGED = auto()  # The commit that was waiting has taken over its changes.
    SIGNED = auto()
    REFUSED = auto()  # Its changes count as uncommitted again.


class Event(Enum):
    """What happens to a commit."""

    ADDED = auto()
    JOINED = auto()  # It is added while another commit of its scope waits, and both fit into one save.
    DUE = auto()  # It is the first of its scope, and nothing is in transit or another commit is behind it.
    POSTPONED = auto()  # The peer cannot sign yet.
    SIGNED = auto()
    REFUSED = auto()  # It, or a commit that it builds on, cannot be stored or published.


TRANSITIONS: Final = {
    (State.FOUND, Event.ADDED): State.WAITING,
    (State.FOUND, Event.JOINED): State.MERGED,
    (State.WAITING, Event.DUE): State.SIGNING,
    (State.WAITING, Event.REFUSED): State.REFUSED,
    (State.SIGNING, Event.POSTPONED): State.WAITING,
    (State.SIGNING, Event.SIGNED): State.SIGNED,
    (State.SIGNING, Event.REFUSED): State.REFUSED,
}


class FileState(NamedTuple):
    """A file, a whole folder or a symlink, as a scan or a commit has found it."""

    signature: Signature
    modified_ns: int
    link_to: str = ""  # the folder of the mirror that a symlink leads to
    copy: str = ""  # the file name of its private copy; empty if it has none
    is_growing: bool = False  # It was being written, so the private copy may have only its beginning.


@dataclass(eq=False, slots=True)
class Commit:
    """The changes in one scope, until they are signed."""

    scope: str  # with its slash; empty for the whole folder
    files: dict[str, FileState]
    deleted: set[str]
    made_at: int = 0  # Unix milliseconds
    state: State = State.FOUND

    @property
    def is_being_signed(self) -> bool:
        """Whether the driver is publishing its files."""
        return self.state is State.SIGNING

    def advance(self, event: Event) -> None:
        """Go to the next state. Raises `KeyError` if the event cannot happen in this one."""
        self.state = TRANSITIONS[self.state, event]


@dataclass(slots=True)
class Sent:
    """The last signed commit of a scope, plus the unsent files and pending deletions of earlier ones."""

    names: list[str] = field(default_factory=list)
    unsent: dict[str, None] = field(default_factory=dict)  # the names that no other machine is known to have
    # The names to end, each with the `published_at` of the deleted version, and what replaced it.
    deleted: dict[str, tuple[int, Replaced]] = field(default_factory=dict)
    signed_at: float = -math.inf
    moved_at: float = -math.inf  # when one of its files was last signed, being sent, or confirmed


def overlaps(path: str, other: str) -> bool:
    """Return whether two scopes or names are the same, or one is a folder with the other in it.

    A folder ends with a slash. The empty string is the whole mirror, and so overlaps everything.
    """
    outer, inner = sorted((path, other), key=len)
    return inner == outer or (outer[-1:] in ("", "/") and inner.startswith(outer))


class Commits:
    """The commits of one `share:` entry."""

    def __init__(self, kind: str, core: PeerCore) -> None:
        self._kind = kind
        self._node = core.name
        self._query = core.query
        self.committed: dict[str, FileState] = {}  # each file as its last commit has found it
        self.waiting: list[Commit] = []
        self.sent: dict[str, Sent] = {}  # by scope; the latest is last
        self.is_tight = False  # The next commit might have no room for its copies. The driver sets this.
        self._seen: set[str] = set()  # in the folder since the start, so their absence is a deletion
        self._first_scan: Mapping[str, FileState] | None = None  # of the whole folder
        self._only_here: set[str] = set()  # new names since the start that have reached no other machine

    def _record(self, name: str) -> Record | None:
        return self._query.record(ArtifactKey(self._kind, self._node, name))

    def listed(self, name: str) -> Record | None:
        """Return our record of a name, unless it has ended."""
        record = self._record(name)
        return None if record is None or self._query.unlisted(record) else record

    def is_copied(self, record: Record) -> bool:
        """Return whether another machine or the bucket has a version. Our private copy does not count."""
        return self._query.is_safe(record, Purpose.ROTATION)

    # --- what a commit contains -------------------------------------------------------------------

    def scanned(self, scope: str, found: Mapping[str, FileState]) -> None:
        """Note the files that a scan of a scope has found, so that their later absence counts as a deletion.

        Those that are published already are noted as committed. A missing name is forgotten if it is neither
        listed nor in a waiting commit, because there is nothing to delete.
        """
        if self._first_scan is None and not scope:
            self._first_scan = dict(found)
        for name, file in found.items():
            self._adopt(name, file)
        self._seen.update(found)
        missing = self._missing(scope, found) - self._unsigned()
        self._forget({name for name in missing if self.listed(name) is None})

    def changes(self, scope: str, found: Mapping[str, FileState]) -> Commit:
        """Return what a commit of a scope would contain now. Pass the same scan to `scanned` first.

        That is the files which differ from their last commit or which the cluster has lost, and the names
        that were deleted. Nothing is committed until `add`.
        """
        unsigned = self._unsigned()
        changed = {
            name: file
            for name, file in found.items()
            if self._differs(name, file) or (name not in unsigned and self._is_lost(name))
            if not self.is_leftover(name, file)
        }
        deleted = {name for name in self._missing(scope, found) if not self._is_protected(name)}
        return Commit(scope, changed, deleted)

    def _missing(self, scope: str, found: Mapping[str, FileState]) -> set[str]:
        """Return the names in a scope that an earlier scan has found, and this one has not."""
        return {name for name in self._seen.difference(found) if overlaps(scope, name)}

    def _unsigned(self) -> set[str]:
        return {name for commit in self.waiting for name in commit.files}

    def _adopt(self, name: str, file: FileState) -> None:
        """Note a file as committed if it only seems to have changed, so that it is not sent again.

        Its size and mtime must match its entry in `committed`, or our record. Inode and ctime are ignored
        here: a volume may have other inodes after a restart, and we never stored them for a file that was
        sent by `publish` or while `commits` was off. A file that the user has overridden with a rollback is
        noted as committed too.
        """
        if not self._differs(name, file):
            return
        last, record = self.committed.get(name), self.listed(name)
        sizes_and_mtimes = set()
        if last is not None and name not in self._seen:  # It was committed before the restart.
            sizes_and_mtimes.add((last.signature.size, last.modified_ns))
        # If `committed` lacks the file, or no commit made the record, the record says which file was sent.
        lacks_entry = (last is None and name not in self._seen) or self._is_inherited(name, file)
        if record is not None and (lacks_entry or not is_committed(record)):
            sizes_and_mtimes.add((record.size, record.attrs.modified_ns))
        is_known = (file.signature.size, file.modified_ns) in sizes_and_mtimes
        is_overridden = last is None and record is not None and _was_rolled_back(file, record)
        if (is_known or is_overridden) and not self.is_deleted(name):
            self.committed[name] = file

    def _is_inherited(self, name: str, file: FileState) -> bool:
        """Return whether a file is *inherited*: unchanged since the first scan, and not in `committed`.

        A container comes back with its checkpoints, but without the data folder that recorded its commits.
        Peers send the records of those files only after the first scan. If the container joins with a token,
        it has a new node name, so those records seem to be another author's.
        """
        return name not in self.committed and (self._first_scan or {}).get(name) == file

    def is_leftover(self, name: str, file: FileState) -> bool:
        """Return whether an inherited file has since been rolled back, or replaced by another trainer's.

        Commits leave such a file out. A trainer comes back with an old `best.pt`, and its first commit must
        not displace the version that the cluster has moved on to.
        """
        latest = self._query.latest(self._kind, name) if self._is_inherited(name, file) else None
        if latest is None or _is_file_of(latest, file):
            return False
        versions = filterfalse(self._query.unlisted, self._query.named(self._kind, name))
        was_sent = any(_is_file_of(record, file) and self.is_copied(record) for record in versions)
        return was_sent or _was_rolled_back(file, latest)

    def is_sent_already(self, name: str, file: FileState) -> bool:
        """Return whether an inherited file is the cluster's latest version, and has a copy elsewhere.

        It is then not reported as uncommitted. The next commit only publishes it under our node's name.
        """
        latest = self._query.latest(self._kind, name) if self._is_inherited(name, file) else None
        return latest is not None and _is_file_of(latest, file) and self.is_copied(latest)

    def _differs(self, name: str, file: FileState) -> bool:
        last = self.committed.get(name)
        return last is None or (last.signature, last.link_to) != (file.signature, file.link_to)

    def _is_lost(self, name: str) -> bool:
        """Return whether the cluster lacks a committed file, although no rule or command has ended it.

        The next commit then includes the file although it is unchanged. There are three cases:

        - we have no record of it;
        - this node was taken for gone, so it was retired, or another trainer ran `expire` on its files;
        - no copy of its bytes is left.
        """
        record = self._record(name)
        if record is None:
            return True
        if unlisted := self._query.unlisted(record):
            # "Cut off" means ended by another author. With `attrs.newest`, a retention rule allowed that.
            is_taken_for_gone = self._query.is_cut_off(record) and not (
                record.withdrawn or record.attrs.newest
            )
            return unlisted is Unlisted.RETIRED or is_taken_for_gone
        return not self._query.holds(record) and self._query.is_lost(record)

    def _is_protected(self, name: str) -> bool:
        """Return whether a name stays listed when its file is deleted, because it is pinned or offloaded."""
        record = self.listed(name)
        return record is not None and is_protected(self._query, record)

    def is_deleted(self, name: str) -> bool:
        """Return whether a commit has deleted a name, and that has yet to take effect."""
        is_waiting = any(name in commit.deleted for commit in self.waiting)
        return is_waiting or any(name in sent.deleted for sent in self.sent.values())

    def _forget(self, names: Collection[str]) -> None:
        self._seen.difference_update(names)
        for name in names:
            self.committed.pop(name, None)

    # --- when it is signed ------------------------------------------------------------------------

    def add(self, commit: Commit, now: float) -> Commit:
        """Queue a commit whose files are copied and checked; return it, or the one that it was merged into.

        It is merged into the last waiting commit that overlaps its scope, unless that is being signed, or has
        a file that this one deletes and an inbox takes.
        """
        self.committed |= commit.files
        self._forget(commit.deleted)
        commit.made_at = int(1000 * self._query.wall(now))
        if waiting := self.waiting_in(commit.scope):
            last = waiting[-1]
            files = {
                name: file for name, file in last.files.items() if name not in commit.deleted
            } | commit.files
            skipped = commit.deleted.intersection(last.files)
            is_owed = any(self._query.has_inbox_for(self._kind, name) for name in skipped)
            if not (last.is_being_signed or is_owed):
                # One scope contains the other, so the shorter covers both.
                last.scope = min(last.scope, commit.scope, key=len)
                last.files, last.made_at = files, commit.made_at
                last.deleted = last.deleted.difference(files) | commit.deleted
                commit.advance(Event.JOINED)
                return last
        commit.advance(Event.ADDED)
        self.waiting.append(commit)
        return commit

    @contextmanager
    def adding(self, commit: Commit, now: float) -> Iterator[Commit]:
        """`add` a commit, and take it back if the block raises, as when the journal cannot be written.

        A commit that it was merged into has been promised to its caller, so that gets its own files back.
        """
        before = {waiting: replace(waiting) for waiting in self.waiting_in(commit.scope)}
        joined = self.add(commit, now)
        try:
            yield joined
        except Exception:
            if commit in self.waiting:
                self.refused(commit)
            elif joined in self.waiting:
                own = before[joined]
                joined.scope, joined.made_at = own.scope, own.made_at
                joined.files, joined.deleted = own.files, own.deleted
                self._uncommit(commit)
                self.committed |= own.files
            raise

    def waiting_in(self, scope: str) -> list[Commit]:
        """Return the unsigned commits that overlap a scope, the oldest first."""
        return [commit for commit in self.waiting if overlaps(scope, commit.scope)]

    def _sent_in(self, scope: str) -> list[Sent]:
        return [sent for other, sent in self.sent.items() if overlaps(scope, other)]

    def take_due(self, now: float) -> list[Commit]:
        """Move the commits that can be signed now to `SIGNING`, and return them.

        The oldest commit of a scope is due when it passes all that is in transit there. It is also due as
        soon as a second commit of that scope, which `add` could not merge, waits behind it. The driver must
        report each outcome with `signed`, `postponed` or `refused`.
        """
        due = []
        for commit in self.waiting:
            first, *later = self.waiting_in(commit.scope)
            if commit is not first or commit.is_being_signed:
                continue
            has_backlog = any(other.scope == commit.scope for other in later)  # Commits must not pile up.
            unsent = {name for sent in self._sent_in(commit.scope) for name in sent.unsent}
            overwritten = filter(None, map(self.listed, unsent.intersection(commit.files)))
            unsent -= {record.name for record in overwritten if self._is_reserved(record)}
            passes_all = unsent == self._passed(unsent, commit.files)
            if has_backlog or passes_all or not self.is_in_transit(commit.scope, now):
                commit.advance(Event.DUE)
                due.append(commit)
        return due

    def _is_reserved(self, record: Record) -> bool:
        """Return whether a node has begun to download a model, so that we keep it although it is replaced."""
        return self._kind == "models" and self._query.is_pulled(record.root)

    def is_in_transit(self, scope: str, now: float) -> bool:
        """Return whether a node is downloading the first copy of a commit, or is about to."""
        is_moving = any(sent.unsent and now < sent.moved_at + _NEXT_REQUEST for sent in self._sent_in(scope))
        return is_moving and self._query.has_receiver(self._kind)

    def earlier(self, commit: Commit) -> list[str]:
        """Return the files of earlier commits in this scope that no other machine has yet.

        Files that `commit` overwrites, deletes or passes are left out. The records of `commit` will name the
        returned files as part of their save, so that no reader gets this commit without them.
        """
        names = [name for sent in self._sent_in(commit.scope) for name in sent.unsent]
        left_out = self._passed(names, commit.files).union(commit.files, commit.deleted)
        return [name for name in names if name not in left_out and overlaps(commit.scope, name)]

    def _passed(self, names: Iterable[str], later: Collection[str]) -> set[str]:
        """Return the models among `names` that have a step, provided that `later` has another of each."""
        stepped = {name for name in names if self._kind == "models" and numbering_of(name).step}
        if not stepped or not stepped.isdisjoint(later):
            return set()
        is_joint = any(map(self.joint_step, filter(None, map(self.listed, stepped))))
        is_continued = set(map(series_of, later)).issuperset(map(series_of, stepped))
        return stepped if is_continued and not is_joint else set()

    def in_the_way(self, commit: Commit) -> list[tuple[Record, VersionAttributes]]:
        """Return the deleted names that must end first, because a file has become a folder or the reverse.

        For example, the file `last` and the file `last/model.pt` cannot both be listed. Each record comes
        with the `VersionAttributes` to sign in its withdrawal.
        """
        # Give every path a slash, so that the file `last` equals the folder `last/`.
        paths = {name.removesuffix("/") + "/" for name in commit.files}
        folders = {folder for name in commit.files for folder in folders_above(name)}
        deleted = commit.deleted.union(*(sent.deleted for sent in self.sent.values())).difference(
            commit.files
        )
        taken = paths | folders
        names = (
            name
            for name in sorted(deleted)
            if name.removesuffix("/") + "/" in taken or not paths.isdisjoint(folders_above(name))
        )
        records = filter(None, (self.listed(name) for name in names if not self._is_protected(name)))
        return [(record, tombstone_attrs(record, Replaced.BY_NOTHING, successors=())) for record in records]

    def signed(self, commit: Commit, now: float) -> None:
        """Note that all files of a commit have their records, and make it the `Sent` of its scope.

        Its deleted names do not end yet. Each is noted with what replaces it: a new name that differs only in
        numbers or ids, other new names, or nothing. That decides how long holders keep the deleted file.
        """
        commit.advance(Event.SIGNED)
        self.waiting.remove(commit)
        names = [*commit.files, *self.earlier(commit)]
        for other in self._sent_in(commit.scope):
            # A name that was deleted and is now saved again must no longer end.
            other.deleted = {name: end for name, end in other.deleted.items() if name not in commit.files}
        # Reinsert the scope, so that the latest is last.
        sent = self.sent[commit.scope] = self.sent.pop(commit.scope, Sent())
        sent.names, sent.unsent = names, dict.fromkeys(names)
        sent.signed_at = sent.moved_at = now
        records = filter(None, map(self.listed, commit.files))
        # A name is new if this is its first version after `since`: the sequence at which it last ended, or 0.
        added = {record.name for record in records if record.sequence == record.attrs.since + 1}
        self._only_here = self._only_here.difference(commit.files) | added
        patterns = set(map(pattern_of, added))
        otherwise = Replaced.BY_OTHER_NAMES if added else Replaced.BY_NOTHING
        for record in filter(None, map(self.listed, sorted(commit.deleted))):
            how = Replaced.BY_PATTERN if pattern_of(record.name) in patterns else otherwise
            sent.deleted[record.name] = record.attrs.published_at, how

    def postponed(self, commit: Commit) -> None:
        """Let a commit that could not be signed yet become due again."""
        commit.advance(Event.POSTPONED)

    def refused(self, commit: Commit) -> None:
        """Make the changes of a commit uncommitted again, with those of the commits that build on it."""
        later = self.waiting[self.waiting.index(commit) :]
        for void in (other for other in later if overlaps(commit.scope, other.scope)):
            void.advance(Event.REFUSED)
            self.waiting.remove(void)
            self._uncommit(void)

    def _uncommit(self, commit: Commit) -> None:
        self._forget(commit.files)
        self._seen.update(commit.files, commit.deleted)

    # --- when it has arrived ----------------------------------------------------------------------

    def recount(self, now: float) -> None:
        """Note which files other machines have by now. Call this before any decision."""
        for sent in self.sent.values():
            unsent = list(filterfalse(self.is_copied, filter(None, map(self.listed, sent.unsent))))
            names = dict.fromkeys(record.name for record in unsent)
            if len(names) < len(sent.unsent) or any(self._query.is_pulled(record.root) for record in unsent):
                sent.moved_at = now
            self._only_here -= sent.unsent.keys() - names.keys()
            sent.unsent = names

    def has_arrived(self, scope: str, but: Collection[str] = ()) -> bool:
        """Return whether other machines have all that was committed in a scope, but for these names."""
        return not self.waiting_in(scope) and not any(
            sent.unsent.keys() - but for sent in self._sent_in(scope)
        )

    def destroyed_by(self, commit: Commit) -> set[str]:
        """Return the names that `commit` changes or deletes, and of which we have no private copy.

        The previous commit had no room to copy `model.pt`, and the program has now overwritten that file. The
        previous version can no longer be sent, so the caller must not wait for it to arrive.
        """
        changed = commit.deleted.union(commit.files)
        return {name for name in changed if name not in self.committed or not self.committed[name].copy}

    @property
    def is_idle(self) -> bool:
        """Whether there is nothing to do until the next commit."""
        return not self.waiting and not any(sent.unsent or sent.deleted for sent in self.sent.values())

    def records_in(self, scope: str) -> list[Record]:
        """Return our listed versions of the committed files in a scope."""
        return list(filter(None, (self.listed(name) for name in self.committed if overlaps(scope, name))))

    def poll_tombstones(self) -> list[tuple[Record, VersionAttributes]]:
        """Return the records of the deleted names to withdraw now, each with the attributes to sign.

        A name is returned again until its tombstone is signed. This also forgets deletions that are done or
        no longer apply, and the finished scopes. The latest of those stays, because `status` reports it.
        """
        due = [tombstone for scope, sent in self.sent.items() for tombstone in self._poll_scope(scope, sent)]
        finished = [scope for scope, sent in self.sent.items() if not (sent.unsent or sent.deleted)]
        for scope in finished[:-1]:
            del self.sent[scope]
        return due

    def _poll_scope(self, scope: str, sent: Sent) -> Iterator[tuple[Record, VersionAttributes]]:
        """Yield one scope's due tombstones, and forget the deletions that are done or no longer apply.

        A deleted name ends once the scope's last commit has arrived, or an earlier one that passes it; or at
        once if it never reached another machine. Nothing ends while a commit is being signed there, or if no
        file would remain.
        """
        if not sent.deleted or any(commit.is_being_signed for commit in self.waiting_in(scope)):
            return
        names = [name for name in sent.deleted if not sent.unsent or self._has_reached_nobody(name)]
        if names:
            # A reader must have the successors before it removes the deleted file. They are the commit's
            # files or, if the commit only deletes, the files that remain in the scope.
            staying = list(filter(None, map(self.listed, sent.names))) or self.records_in(scope)
            yield from self._tombstones(sent, names, staying)
        if waiting := [name for name in sent.deleted.keys() - names if numbering_of(name).step]:
            arrived = self._last_arrived(scope, sent)
            arrived_at = arrived[0].attrs.published_at if arrived else 0
            # Of a checkpoint that was deleted in part, readers keep all until they have that commit.
            staying_folders = set(map(checkpoint_folder, self.committed)) - {""}
            whole = (name for name in waiting if checkpoint_folder(name) not in staying_folders)
            older = [name for name in whole if sent.deleted[name][0] < arrived_at]
            passed = self._passed(older, {record.name for record in arrived})
            yield from self._tombstones(sent, sorted(passed), arrived)

    def _last_arrived(self, scope: str, sent: Sent) -> list[Record]:
        """Return the listed files of the latest commit of which other machines have them all.

        Only the last commit waits for the backups of files that its readers skip: a slow one omits most.
        """
        commits: dict[int, list[Record]] = {}
        for record in (*self.records_in(scope), *filter(None, map(self.listed, sent.deleted))):
            commits.setdefault(record.attrs.published_at, []).append(record)
        for time in sorted(commits, reverse=True):
            unsent = filterfalse(self.is_copied, commits[time])
            if all(time < max(commits) and self._query.has_only_skipping_holders(file) for file in unsent):
                return commits[time]
        return []

    def _tombstones(
        self, sent: Sent, names: list[str], staying: list[Record]
    ) -> Iterator[tuple[Record, VersionAttributes]]:
        # A record has room to name only a few, so take the latest and largest.
        successors = nlargest(MAX_NAMED, staying, key=lambda record: (record.attrs.published_at, record.size))
        for name in names:
            published_at, how = sent.deleted[name]
            record = self.listed(name)
            # It has ended, was published again, or is now pinned or offloaded.
            if record is None or record.attrs.published_at != published_at or self._is_protected(name):
                del sent.deleted[name]
                self._only_here.discard(name)
            elif not self.is_tight and is_owed_to_an_inbox(self._query, record):
                continue
            elif successors and not self._awaits_other_machines(record, successors):
                yield record, tombstone_attrs(record, how, successors)

    def _has_reached_nobody(self, name: str) -> bool:
        """Return whether a name has ended, or no other machine has it or is downloading it.

        Its deletion need not wait for the commit to arrive. Otherwise a trainer that is alone for a day would
        keep every checkpoint.
        """
        record = self.listed(name)
        if record is None:
            return True
        return name in self._only_here and not (self.is_copied(record) or self._query.is_pulled(record.root))

    def may_release_copy(self, record: Record) -> bool:
        """Return whether a version may be served from the user's file, so that its private copy can go.

        Another machine must have the version, or the disk is tight and a later commit has passed it.
        A file in a `joint_step` also needs two later steps to exist.
        Say that the job deletes `step-5/` as it saves `step-6/`, and the only other holder of our file is one
        of its machines, which dies in that save. The job must then resume from our private copy.
        """
        is_passed = not any(record.name in sent.unsent for sent in self.sent.values())
        if not (self.is_copied(record) or (self.is_tight and is_passed)):
            return False
        if (step := self.joint_step(record)) is None:
            return True
        later_steps = sum(other.time > step.time for other in self._query.steps.like(step.folder).values())
        return later_steps >= 2

    def joint_step(self, record: Record) -> Step | None:
        """Return the step of a file, if several machines save it.

        A step that lacks files of the step before is returned too, since another machine may have yet to
        commit its part. For any other file, the result is None.
        """
        step = self._query.steps.of(record)
        return step if step is not None and (step.is_joint or step.lacks_files) else None

    def _awaits_other_machines(self, record: Record, successors: list[Record]) -> bool:
        """Return whether our deleted file of a `joint_step` must stay until a later step is fully replicated.

        Machines A and B each save half of every step. Suppose that A ended its half of `step-5/` as soon as
        its half of `step-6/` had arrived. If B then died before sending its own, neither step would be
        complete (rule 7 of `mirror-rules.md`). A file replaced within its own step does not wait.
        """
        step = self.joint_step(record)
        if step is None or any(new.name.startswith(step.folder) for new in successors):
            return False
        later = self._query.steps.replacing(step, successors)
        return not any(all(map(self.is_copied, other.saved)) for other in later)

    # --- across restarts --------------------------------------------------------------------------

    def to_json(self) -> dict[str, Any]:
        """Return a copy of what has to outlast a restart."""
        waiting = [
            {
                "scope": commit.scope,
                "files": dict(commit.files),
                "deleted": sorted(commit.deleted),
                "made_at": commit.made_at,
            }
            for commit in self.waiting
        ]
        sent = {
            scope: {
                "names": sent.names,
                "deleted": {name: (at, how.name) for name, (at, how) in sent.deleted.items()},
            }
            for scope, sent in self.sent.items()
        }
        return {"committed": dict(self.committed), "waiting": waiting, "sent": sent}

    def restore(self, stored: Mapping[str, Any]) -> None:
        """Load the result of `to_json`. A commit whose signing was interrupted is signed again, whole."""
        self.committed = _read_files(stored["committed"])
        for scope, row in stored["sent"].items():
            deleted = {name: (at, Replaced[how]) for name, (at, how) in row["deleted"].items()}
            self.sent[scope] = Sent(row["names"], unsent=dict.fromkeys(row["names"]), deleted=deleted)
        for row in stored["waiting"]:
            self.waiting.append(
                Commit(
                    row["scope"],
                    _read_files(row["files"]),
                    set(row["deleted"]),
                    row["made_at"],
                    State.WAITING,
                )
            )

    def is_outdated(self, commit: Commit) -> bool:
        """Return whether we have published a newer version of any file since this restored commit was made.

        The peer ran without `commits` meanwhile, or its data folder has come back from a backup. Signing the
        commit now would replace the newer file with an older one.
        """
        ours = filter(None, map(self._record, commit.files))
        later = (record for record in ours if record.attrs.published_at > commit.made_at)
        return any(record.attrs.modified_ns > commit.files[record.name].modified_ns for record in later)


def _is_file_of(record: Record, file: FileState) -> bool:
    """Return whether a record describes this file, judging by size and mtime."""
    # A symlink is published with a relative target, so its size may differ from the record's.
    size_matches = record.size == file.signature.size or bool(file.link_to)
    return size_matches and record.attrs.modified_ns == file.modified_ns


def _was_rolled_back(file: FileState, record: Record) -> bool:
    """Return whether `record` is a rollback that was made after the file last changed.

    The user rolls a bad model back, and then turns commits on. The bad file is still in the folder, and the
    first commit must not send it again.
    """
    return (
        is_rollback(record)
        and max(file.signature.ctime, file.modified_ns) < 10**6 * record.attrs.published_at
    )


def _read_files(rows: Mapping[str, Iterable[Any]]) -> dict[str, FileState]:
    return {name: FileState(Signature(*signature), *rest) for name, (signature, *rest) in rows.items()}
