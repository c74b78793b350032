"""Decide what happens to a file that was deleted from a mirrored folder: rule 5 of `mirror-rules.md`.

A trainer saves `step-6.pt` and deletes `step-5.pt`. Once another node or the bucket has that successor, we
sign a tombstone that makes `step-5.pt` expire on all nodes. After `rm -r`, no successor remains, so other
nodes keep it. We also decide when to release our copy, usually a descriptor that keeps the file open.

| `ReplacementState` | the deleted file | its name ends | our copy |
|---|---|---|---|
| `REPLACED` | is replaced | now | is released with the name |
| `SUCCESSOR_UNSENT` | has a successor that is only here | if it was never sent | is released once idle |
| `SUCCESSOR_DELETED` | has only successors that were deleted too | no | is released once idle |
| `NO_SUCCESSOR` | has no successor | no | stays: it is the last complete checkpoint |

In the second row, the trainer saves faster than we can send. If a file of the deleted save has reached no
other node, and none is downloading that save, they should fetch its successor instead. The name also ends if
the successor lacks only backups of files that readers skip. A file that was only renamed ends once it is safe
under its new name.

Files that were saved and deleted together get one row of this table, but each name gets its own tombstone:
expiring everything up to `step-5.pt` would also end an older checkpoint that the trainer keeps as its best.

A checkpoint folder that is one artifact may lose only some files. Once it is `REPLACED`, the rest is
published as its next version (`content/pruned.py`).

`absences.py` finds the deleted files, `deletion_policy.py` gives the verdicts, and `own_copies.py` says when
our copy is idle. `MirrorReport.hold` decides nothing: it only notes for `status` why a name stays.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import filterfalse
from typing import Final, NamedTuple

from ringgossip._base.tree_names import is_tree_part
from ringgossip.checkpoints.rules.mirror.absences import GRACE, Absences
from ringgossip.checkpoints.rules.mirror.deletion_policy import DeletionPolicy, StandIns
from ringgossip.checkpoints.rules.mirror.mirror_report import NAMED, NOT_OURS, OWED, REASONS, MirrorReport
from ringgossip.checkpoints.rules.mirror.own_copies import OwnCopies, lacks_room_for_a_save
from ringgossip.checkpoints.rules.mirror.replacing import Replacement, ReplacementState
from ringgossip.checkpoints.rules.mirror.save import Save
from ringgossip.checkpoints.rules.tombstones import (
    Replaced,
    is_owed_to_an_inbox,
    is_protected,
    tombstone_attrs,
)
from ringgossip.config import ShareFolder
from ringgossip.content.named_paths import is_within
from ringgossip.content.order import folders_above, mirror_series
from ringgossip.content.parts import may_be_model
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.content.saves import MAX_NAMED
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.peer import PeerCore

# These pace the passes over a large folder.
_KNOWN_PER_SECOND: Final = 50_000
_DELETED_PER_SECOND: Final = 1000
_BATCH: Final = 1000  # records signed per pass


class Decisions(NamedTuple):
    """The names that the caller is to end after a scan, and the copies that it is to release."""

    ends: list[tuple[Record, VersionAttributes]]  # names to expire, each with the attributes of its tombstone
    releases: list[Record]  # versions of which our own copy goes


class Mirror:
    """Follows the deletions in the folder of one `share:` entry. Without `mirror`, it only counts them."""

    def __init__(self, share: ShareFolder, *, core: PeerCore, listed: Callable[[str], Record | None]) -> None:
        self._share = share
        self._core = core
        self._query = core.query
        self.absences = Absences(share, core=core, listed=listed)
        self._policy = DeletionPolicy(share, core, self.absences)
        self._copies = OwnCopies(share, core.query, self.absences, self._policy)
        self._report = MirrorReport(share, self.absences)
        self.problems = self._report.problems
        self._due = -math.inf
        self.judged_at = -math.inf  # the time of the last pass
        self.soon_ending: set[str] = set()  # as of then: the deleted names that end now, or may in seconds
        self.is_tight = False  # The disk has no room for another save.
        # Deleted files that a job on several machines may need. We keep our copy even if other nodes have it.
        self.needed_by_job: set[Record] = set()
        self.last_good: list[Record] = []  # deleted for a save that was then interrupted
        # Those of `needed_by_job` that must outlast a restart. The caller copies them into the store.
        self.stranded: list[Record] = []

    def follow_tree(self, stand_ins: StandIns) -> None:
        """Let the mirror's tree decide which deletions count."""
        self._policy.stand_ins = stand_ins

    @property
    def may_hold_space(self) -> bool:
        """Whether our copies of deleted files may occupy the disk, so that `scanned` needs its free space."""
        return self._share.mirror and bool(self.absences.deleted or self._copies.ending)

    def scanned(
        self,
        settling: Settling,
        missing: Collection[str],
        now: float,
        free: float = math.inf,
        save: Save | None = None,
        found: Iterable[str] | None = None,
    ) -> Decisions:
        """Process one scan, and return the names to end and the copies to release.

        `missing` are the names that were deleted since the last scan, `free` is the free space of the disk in
        bytes, and `save` is what the program is writing. `found` are the files that the scan has examined, by
        default all. Deletions are always recorded, but thousands are judged less often than the folder is
        scanned; in between, the result is empty.
        """
        if missing:
            self.absences.note_deletions(missing, save or Save(), now)
        if self._share.mirror:
            # Note which save has added each file. That decides later which can succeed which.
            self._policy.scanned(settling, settling.seen if found is None else found, missing, save)
        if now < self._due:
            return Decisions(ends=[], releases=[])
        self._due = (
            now
            + len(self.absences.known) / _KNOWN_PER_SECOND
            + len(self.absences.deleted) / _DELETED_PER_SECOND
        )
        self._report.begin_pass(settling)
        self.judged_at = now
        self.soon_ending = set()
        self.last_good = []
        self.stranded = []
        self.needed_by_job = set()
        self.is_tight = self._share.mirrors_models and lacks_room_for_a_save(settling, free)
        self._copies.forget_released()
        # Drop the deletions of names that have ended or got new content since.
        self.absences.forget_outdated()
        # Our own files, and those that we had received from a trainer that is now gone. No other node would
        # end that trainer's names, so we judge them like ours.
        deleted = self.absences.deleted_records() + self.absences.deleted_deliveries(now)
        remnants = self._prune(settling, now)
        if not self.may_hold_space:  # This is no mirror, or no deletion is left to decide.
            return Decisions(ends=remnants, releases=[])
        ends, releases = self._decide(settling, deleted, now, free)
        return Decisions(ends + remnants, releases)

    def _prune(self, settling: Settling, now: float) -> list[tuple[Record, VersionAttributes]]:
        """Have the rest of each partly deleted folder published once it is replaced; return the names to end.

        A name ends if its rest has no weights and cannot be published, like an index without its shards.
        """
        names = dict.fromkeys([*settling.partly_deleted, *settling.prunings])
        listed = filter(None, map(self.absences.listed, names))
        pruned = [record for record in listed if self._has_lost_files(settling, record, now)]
        if not pruned:
            return []
        pointers = self._pointers_by_target(settling)
        ends = []
        for verdict in self._policy.decide_pruned(settling, pruned):
            [record] = verdict.records
            if verdict.state is not ReplacementState.REPLACED or self._must_stay_whole(record, pointers):
                continue
            if settling.scanner.is_linked(record.name):
                continue  # Readers would lose those files from their copy of `best` too.
            if record.name not in settling.prunings:
                settling.prune(record.name, [successor.name for successor in verdict.successors])
            elif _is_useless(settling, record.name):
                ends.append((record, _tombstone_attrs(record, verdict, is_rotation=True)))
        return ends

    def _has_lost_files(self, settling: Settling, record: Record, now: float) -> bool:
        """Return whether a folder's files were deleted from this version, and `rm -r` has ended."""
        seen = settling.seen.get(record.name)
        if seen is None or now < seen.since + GRACE:
            return False
        if seen.preexisting:
            return not is_rollback(record)
        # A later version is the rest itself, or a rollback that has brought the files back.
        return record.attrs.published_at <= 1000 * self._query.wall(seen.since)

    def _must_stay_whole(self, record: Record, pointers: Mapping[str, set[ArtifactKey]]) -> bool:
        """Return whether a pin, an offload, an inbox, a pointer or a `latest` needs all of a folder."""
        query = self._query
        if is_protected(query, record) or is_owed_to_an_inbox(query, record) or _is_named([record], pointers):
            return True
        return any(is_within(record.name, path) for path in query.named_paths(record.kind).values())

    def _decide(self, settling: Settling, deleted: list[Record], now: float, free: float) -> Decisions:
        """Apply the table at the top to the `deleted` records, and note for `status` why any of them stay.

        There are three exceptions:

        - A checkpoint stays while a pointer names it, or an inbox can get it only from us.
        - Another author's file stays unless a save has deleted it, or an earlier step is left.
        - Our part of a checkpoint of several machines is not released when idle.
        """
        policy = self._policy
        pointers = self._pointers_by_target(settling)
        ours = (record for record in deleted if record.origin == self._core.name)
        renamed = [record for record in ours if policy.is_renamed(settling, record)]
        not_named = (record for record in renamed if not _is_named([record], pointers))
        to_end = {record: _tombstone_of_renamed(record) for record in not_named}
        # `unseen` names were published without `mirror`, and this mirror has never found their files. The
        # user may have offloaded them, so their absence ends nothing.
        to_judge = [
            record for record in deleted if record not in to_end and record.name not in self.absences.unseen
        ]
        verdicts = policy.decide(settling, to_judge, now)
        # A trainer deletes step 5 to make room, and is killed while it writes step 6. It needs step 5 back.
        self.last_good = policy.before_interrupted_saves(settling, verdicts)
        idle: list[Record] = []
        for verdict in verdicts:
            joint_step = policy.joint_step(settling, verdict)
            if joint_step is not None:
                # Several machines have each saved their part of a folder such as `step-5/`. A copy of our
                # part of `step-6/` is not enough to replace it: every machine's part needs a copy.
                verdict = policy.with_other_machines(settling, verdict, joint_step, now)
            # A copy is not idle while it is downloaded, may be a delta base, or has no successor.
            self._copies.note_use(verdict, now)
            if _is_named(verdict.records, pointers):
                self._report.hold(verdict, NAMED, now)
            elif any(is_owed_to_an_inbox(self._query, record) for record in verdict.records):
                self._report.hold(verdict, OWED, now)
            elif policy.may_end(settling, verdict, now) and not policy.may_be_a_mistake(settling, verdict):
                # `may_end` is the table's third column. Our own files end even if they were deleted by hand
                # or while the peer was down, but that is no rotation: see `_tombstone_attrs`.
                is_rotation = not policy.is_outside_a_save(settling, verdict)
                for record in verdict.records:
                    to_end[record] = _tombstone_attrs(record, verdict, is_rotation=is_rotation)
            elif verdict.state is ReplacementState.REPLACED:
                # A user has deleted a lost trainer's checkpoint by hand, say: it stays, so report it. Other
                # replaced files only wait, for a few seconds or for the save in progress.
                if policy.may_be_a_mistake(settling, verdict):
                    self._report.hold(verdict, NOT_OURS, now)
            elif joint_step is None:
                self._report.hold(verdict, REASONS[verdict.state], now)
                if self._copies.is_idle(verdict, now):
                    idle += verdict.records
            else:
                self._keep_our_part(verdict, now)
        self._keep_beside_other_trainers(to_judge)
        in_grace = (record for record in to_judge if now < self.absences.deleted[record.name].at + GRACE)
        self.soon_ending = {record.name for record in (*to_end, *in_grace)}
        # The idle copies, or all of them if the next save would not fit on the disk.
        releases = self._copies.releasable(settling, to_judge, idle, free)
        self._copies.note_ended(record for record in to_judge if record in to_end)
        return Decisions(list(to_end.items())[:_BATCH], releases)

    def _keep_beside_other_trainers(self, deleted: list[Record]) -> None:
        """Keep our copies of deleted files if another trainer saved similar names at about the same time.

        That trainer may be another rank of our job, and its machine may fail with the only other copy. Files
        whose names have already ended also go into `stranded`.
        """
        query = self._query
        self.needed_by_job.update(filter(query.has_other_trainer, filter(query.is_ours, deleted)))
        ended = list(filter(query.has_other_trainer, filter(query.is_ours, self._copies.ending)))
        self.needed_by_job.update(ended)
        self.stranded += ended

    def _keep_our_part(self, verdict: Replacement, now: float) -> None:
        """Keep our copy of our part of a deleted checkpoint that several machines have saved together.

        We and machine B each save half of `step-5/`, and our trainer deletes our half. B's copy of it is not
        enough: if B fails before it has sent its half of `step-6/`, the job must resume from `step-5/`.
        """
        self._report.hold(verdict, REASONS[verdict.state], now)
        ours = list(filter(self._query.is_ours, verdict.records))
        self.needed_by_job.update(ours)
        if verdict.state is ReplacementState.NO_SUCCESSOR:
            self.stranded += filterfalse(self._query.is_held_elsewhere, ours)

    def _pointers_by_target(self, settling: Settling) -> dict[str, set[ArtifactKey]]:
        """Return target name -> the pointers that name it, including those of ours that are unpublished."""
        pointers: dict[str, set[ArtifactKey]] = {}
        for key, target in self._query.pointers().items():
            if target.kind == self._share.kind:
                pointers.setdefault(target.name, set()).add(key)
        # `sighted` has the pointers that our scans have found but not yet published, by `share:` entry.
        for share, targets in settling.sighted.items():
            for name, target in targets.items():
                key = ArtifactKey(share.kind, self._core.name, name)
                pointers.setdefault(target.name, set()).add(key)
        return pointers


def _is_useless(settling: Settling, folder: str) -> bool:
    """Return whether what is left of a folder has failed its check, and has no weights."""
    has_failed = settling.seen[folder].failed_check and folder in settling.refused
    return has_failed and not any(map(may_be_model, settling.scanner.paths_of(folder)))


def _is_named(records: list[Record], pointers: Mapping[str, set[ArtifactKey]]) -> bool:
    """Return whether a pointer names one of these records, and would not end together with them."""
    keys = {record.key for record in records}
    names = (name for record in records for name in (record.name, *folders_above(record.name)))
    return any(pointers.get(name.removesuffix("/"), set()) - keys for name in names)


def _tombstone_attrs(record: Record, verdict: Replacement, *, is_rotation: bool) -> VersionAttributes:
    """Return the attributes of the tombstone for a deleted name.

    Other nodes keep the last rotated checkpoint for a rollback, until the next rotation displaces it. Any
    other deletion may be a mistake, so it is marked `BY_NOTHING`, and later deletions do not displace it.
    """
    how = Replaced.BY_PATTERN if verdict.is_of_series else Replaced.BY_OTHER_NAMES
    # Holders wait for these, and a reader may never need a pack.
    successors = [later for later in verdict.successors if not is_tree_part(later.name)][:MAX_NAMED]
    is_replaced = is_rotation and (verdict.is_of_series or bool(successors))
    return tombstone_attrs(record, how if is_replaced else Replaced.BY_NOTHING, successors)


def _tombstone_of_renamed(record: Record) -> VersionAttributes:
    """Return the attributes of the tombstone for the old name of a renamed file."""
    if record.attrs.versions > 1:  # The user has set `versions`, so the earlier ones must not expire.
        return VersionAttributes(renamed=True)
    series = record.series or mirror_series(record.kind, record.name)
    return VersionAttributes(expired=True, series=series, parts=record.attrs.parts, renamed=True)
