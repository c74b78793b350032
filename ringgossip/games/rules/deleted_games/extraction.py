"""When room is short, replace an old version of a database by just the rows that were deleted from it.

A user deletes 1 % of the games of a 10 GB database. So that they are not lost, each holder keeps the whole
old version, as a predecessor. An extract (`content/extracts.py`) frees the other 99 %.

The contract: no game is lost, and one job runs at a time.

1. `begin` chooses a predecessor and the next later version on this node (`successor`). Each holder makes its
   own extract, because holders have different successors.
2. The caller copies the rows that the successor lacks, verifies and syncs them, and publishes them.
3. `on_job_succeeded` proposes to remove the predecessor. `Guard` requires that the successor and the extract
   are still here.

A job's progress is not stored. After a crash the predecessor is still there, and the job starts again with
the same name for its extract.

The free space decides whether a job is worthwhile (`begin`). A job reads two whole files, so two delays limit
how often that happens. They only postpone work, and never decide what is safe to delete:

| after | the next job waits | see |
|---|---|---|
| a failure | a minute, and twice as long each time, for that predecessor | `on_job_failed` |
| four jobs on one database, without a quiet hour | five minutes, unless room is needed now | `_can_wait` |
"""

from collections.abc import Callable
from itertools import pairwise
from typing import Final, NamedTuple

from ringgossip._base.text import bytes_text, count_text
from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import Descent, deleted_between, deleted_share, descent
from ringgossip.content.extracts import extract_name, is_extract
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.problems import Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Cause, Out, RemoveCopy
from ringgossip.protocol.interfaces.games import ExtractJob
from ringgossip.protocol.replicas.removal.guard import Guard, obstacle_text
from ringgossip.protocol.replicas.removal.removal_conditions import Unmet

MIN_BYTES: Final = 2**20  # A smaller predecessor is not worth another artifact.
# An extract must be this many times smaller than its predecessor, because a trainer may get three extracts of
# one version: its own, the author's and a backup holder's.
_MIN_GAIN: Final = 3
_RETRY: Final = 60.0  # seconds after a first failure; it doubles, because each attempt reads two whole files
_MAX_RETRY: Final = 6 * 3600.0
_BEFORE_ANY_RETRY: Final = 0.0  # a time at which no failed attempt is due again
_COOLDOWN: Final = 300.0  # seconds between attempts on one database; `Extraction._can_wait` says why
_BURST: Final = 4  # attempts before the first cooldown, so that a few deletions in a row cause no delay
_QUIET: Final = 3600.0  # seconds without an attempt until the next burst
_MAX_WASTED_COPIES: Final = 4  # If a database has more, extract even though room is left.
_REMEDY: Final = "free some space; or run `withdraw --up-to` on its author, and then `gc --force` here"


class _Failure(NamedTuple):
    """The last failed attempt to extract a predecessor."""

    reason: str
    retry_at: float
    delay: float  # The next failure doubles it.
    successor: Record  # the one that the attempt used


class _Attempts(NamedTuple):
    """The recent jobs on one database that ran to their end."""

    in_a_row: int = 0
    last_at: float = 0.0


class Extraction:
    """The state machine that chooses predecessors to extract, one at a time, and ends our extracts."""

    def __init__(
        self,
        context: Context,
        *,
        guard: Guard,
        may_publish: Callable[[str, str], bool],
        end_artifact: Callable[[Record, VersionAttributes, float], Out],
        caught_up: Callable[[], bool],
    ) -> None:
        self._context = context
        self._catalog = context.catalog
        self._rules = context.rules
        self._versions = context.versions
        self._guard = guard
        self._may_publish = may_publish
        self._end_artifact = end_artifact
        self._caught_up = caught_up
        self._failures: dict[Record, _Failure] = {}
        self._stuck: dict[Record, str] = {}  # predecessor whose room we need -> why it cannot be extracted
        self._attempts: dict[ArtifactKey, _Attempts] = {}
        self._in_cooldown: set[ArtifactKey] = set()
        # Predecessors whose extract came too late: a new version deleted more of their games during the job.
        self._extracted_too_late: set[Record] = set()

    # --- choosing ---------------------------------------------------------------------------------

    def candidates(self) -> list[Record]:
        """Return the predecessors that we would extract if room were short, the oldest first."""
        candidates = [record for record in self._versions.predecessors() if self._is_candidate(record)]
        return sorted(candidates, key=lambda record: record.sequence)

    def _is_candidate(self, record: Record) -> bool:
        """Return whether a version is of the sort that an extract may replace.

        It must be an older version of a listed database, of at least `MIN_BYTES`. One that the user wants
        whole, by a pin or by `versions: N`, is not.
        """
        if record.kind != "games" or record.is_folder or is_extract(record.key):
            return False
        if record.size < MIN_BYTES:
            return False
        newest = self._catalog.get(record.key)
        if newest is None:
            return False
        if self._context.ended_versions.unlisted_reason(record):
            return False  # An extract would list its games again.
        if self._catalog.unlisted(record):
            return False  # Likewise if only this record has ended, as when its own lifetime has passed.
        if record.sequence >= newest.sequence or descent(record, newest) is Descent.FORKED:
            return False  # The author was restored from a backup, and has yet to learn of this version.
        if newest.attrs.versions > 1 and len(self._later_versions(record)) < newest.attrs.versions:
            return False  # It is among the last N of `versions: N`.
        is_pinned = newest.attrs.pinned or self._context.flags.is_pinned(record.key)
        return not is_pinned

    def _later_versions(self, record: Record) -> list[Record]:
        """Return the later versions that stay here, the nearest first: it lacks the fewest rows."""
        staying = [*self._versions.predecessors_of(record.key), self._versions.visible(record.key)]
        later = (held for held in staying if held is not None and held.sequence > record.sequence)
        return sorted(later, key=lambda held: held.sequence)

    def needs_successor(self, key: ArtifactKey) -> bool:
        """Return whether an artifact has a predecessor that may yet be compared with its newest version."""
        predecessors = self._versions.predecessors_of(key)
        return any(record not in self._stuck and self._is_candidate(record) for record in predecessors)

    def could_extract(self, record: Record) -> bool:
        """Return whether, as far as we know, we could extract a version once it is a predecessor."""
        if not self._is_candidate(record) or self._rules.is_leaving:
            return False
        return not self._obstacle(record, now=_BEFORE_ANY_RETRY)

    def wasted_copies(self, later: Record) -> float:
        """Estimate how many whole copies are wasted on the predecessors of `later`.

        We keep a whole old database for the games that were deleted before the next version here. A copy kept
        for a tenth of its games counts 0.8; for half or more, 0.
        """
        predecessors = self._versions.predecessors_of(later.key)
        kept = [
            held
            for held in predecessors
            if deleted_between(held, later) and descent(held, later).is_same_file
        ]
        kept.sort(key=lambda held: held.sequence)
        deleted_shares = [deleted_share(held, successor) for held, successor in pairwise([*kept, later])]
        return sum(max(0.0, 1 - 2 * share) for share in deleted_shares)

    def _wasteful_candidates(self, candidates: list[Record]) -> list[Record]:
        """Return the candidates whose database wastes too many copies, and is in no cooldown."""
        wasteful: set[ArtifactKey] = set()
        for key in dict.fromkeys(record.key for record in candidates):
            visible = self._versions.visible(key)
            if visible is not None and self.wasted_copies(visible) > _MAX_WASTED_COPIES:
                wasteful.add(key)
        return [
            record for record in candidates if record.key in wasteful and record.key not in self._in_cooldown
        ]

    def begin(self, has_file: Callable[[Record], bool], reserved: int, now: float) -> ExtractJob | None:
        """Start the next job and return it, or None.

        The caller then calls `on_job_succeeded` or `on_job_failed`.

        The free space decides which predecessors are considered:

        - If another whole copy fits, only those of a database that wastes more than `_MAX_WASTED_COPIES`.
        - If the disk is already beyond its limits, all of them.
        - In between, all but those that can wait for a cooldown (`_can_wait`).

        `has_file` is False for a version that is stored as a delta. Downloads leave `reserved` bytes free.
        The job's successor is protected from removal until the job is finished.
        """
        candidates = self.candidates()
        self._failures = {record: self._failures[record] for record in candidates if record in self._failures}
        self._extracted_too_late.intersection_update(candidates)
        self._stuck = {}
        if not candidates or self._rules.is_leaving:
            return None  # A leaving node may have handed over its data already, without the new extract.
        refused = [record for _retry_at, record, _reason in self._context.transfer.progress.refused()]
        self._update_cooldowns(now)
        # The next deletion of games, like a download that our disk has refused, needs room for a whole copy.
        largest_copy = max(record.size for record in candidates + refused)
        if self._rules.fits("games", reserved + largest_copy):
            job = self._choose_job(self._wasteful_candidates(candidates), has_file, now)
            self._stuck = {}  # The disk does not need their room.
        elif not self._rules.fits("games", growth=0):
            job = self._choose_job(candidates, has_file, now)
        else:
            due = [record for record in candidates if not self._can_wait(record, refused)]
            job = self._choose_job(due, has_file, now)
        if job is not None:
            self._versions.retain(job.successor)
        return job

    def _update_cooldowns(self, now: float) -> None:
        """Forget the attempts on databases that have been quiet, and find those that are in a cooldown."""
        self._in_cooldown = set()
        for key, attempts in list(self._attempts.items()):
            if now >= attempts.last_at + _QUIET:
                del self._attempts[key]
            elif attempts.in_a_row >= _BURST and now < attempts.last_at + _COOLDOWN:
                self._in_cooldown.add(key)

    def _can_wait(self, record: Record, refused: list[Record]) -> bool:
        """Return whether to put off the extraction of a predecessor until its database's cooldown is over.

        In a rolling window (`hidden_deletions.py`), one predecessor also has the games that the next versions
        will delete. If we extracted it at once, the next version would only make us keep another whole copy.

        `refused` are the downloads that wait for room. If there are any, we normally extract at once.
        """
        if record.key not in self._in_cooldown or record in self._failures:
            return False
        if refused:
            # The last extract came too late. So would the next, while this database's versions keep arriving.
            keeps_arriving = all(waiting.key != record.key for waiting in refused)
            return record in self._extracted_too_late and keeps_arriving
        visible = self._versions.visible(record.key)
        newest = self._catalog.get(record.key)
        if visible is None or newest is None:
            return False
        if descent(record, visible).may_lack_data:
            return False  # This is no rolling window.
        if descent(visible, newest).may_lack_data:
            return False  # `newest` must be stored beside `visible`, and may be waiting for that much quota.
        return deleted_between(record, visible) > 0

    def _choose_job(
        self, candidates: list[Record], has_file: Callable[[Record], bool], now: float
    ) -> ExtractJob | None:
        """Return a job for the first candidate that can be extracted now; note in `_stuck` why any cannot."""
        job = None
        for record in candidates:
            if not has_file(record):
                continue
            successor = next((later for later in self._later_versions(record) if has_file(later)), None)
            if successor is None:
                self._stuck[record] = "no later version is stored here as a whole file"
                continue
            obstacle = self._obstacle(record, now)
            if obstacle:
                self._stuck[record] = obstacle
                continue
            if job is not None:
                continue  # The remaining candidates are visited only to fill `_stuck`.
            removal = _removal(record, successor, extract=None)
            if not self._guard.obstacle(removal, now):
                job = ExtractJob(record, successor, max_bytes=record.size // _MIN_GAIN)
        return job

    def _obstacle(self, record: Record, now: float) -> str:
        """Return, for people, why a predecessor cannot be extracted now; empty if it can."""
        failure = self._failures.get(record)
        if failure is not None and now < failure.retry_at and not self._successor_grew(record, failure):
            return failure.reason
        if not self._may_publish(record.kind, extract_name(record)):
            return f"this node may not publish its deleted rows as {extract_name(record)}"
        return ""

    def _successor_grew(self, record: Record, failure: _Failure) -> bool:
        """Return whether a failed attempt used a far too small successor, and a large enough one is here.

        A snapshot that was taken while the program rewrote its database lacks most rows, so the extract would
        have been too large. With the completed file, another attempt is worthwhile at once.
        """
        later = self._later_versions(record)
        if not later:
            return False
        max_extract_size = record.size // _MIN_GAIN
        min_successor_size = record.size - max_extract_size
        was_too_small = failure.successor.size < min_successor_size
        return was_too_small and later[0].size >= min_successor_size

    # --- results ----------------------------------------------------------------------------------

    def on_job_succeeded(self, job: ExtractJob, extract: Record | None, now: float) -> Out:
        """Finish a job, and return the removal of its predecessor if that is still safe.

        `extract` is the published extract; None if the successor lacks no row. The predecessor stays if the
        guard objects, if the successor was lost, or if more of its games were deleted during the job: the
        extract lacks those.
        """
        key = job.predecessor.key
        attempts = self._attempts.get(key, _Attempts())
        self._attempts[key] = _Attempts(in_a_row=attempts.in_a_row + 1, last_at=now)
        if self._versions.is_comparison_stale(job.predecessor, job.successor):
            self._versions.release(job.successor)
            self._failures.pop(job.predecessor, None)
            self._attempts[key] = _Attempts(in_a_row=_BURST, last_at=now)  # This begins a cooldown.
            self._extracted_too_late.add(job.predecessor)
            return []
        removal = _removal(job.predecessor, job.successor, extract)
        if self._context.inventory.holds(job.successor):
            obstacle = self._guard.obstacle(removal, now)
        else:
            # The guard would accept a later version instead, but the extract completes only this one.
            obstacle = Unmet.NOT_CONTAINED
        if obstacle:
            self.on_job_failed(job, obstacle_text(obstacle), now, is_final=False)
            return []
        self._versions.release(job.successor)
        return [removal]

    def on_job_failed(self, job: ExtractJob, reason: str, now: float, *, is_final: bool) -> None:
        """Finish a job whose predecessor has to stay, and retry it with exponential backoff.

        With `is_final`, it is retried only after a restart, or once `_successor_grew` is true.
        """
        self._versions.release(job.successor)
        last_failure = self._failures.get(job.predecessor)
        if last_failure is None:
            delay = _RETRY
        else:
            delay = min(2 * last_failure.delay, _MAX_RETRY)
        retry_at = NEVER if is_final else now + delay
        self._failures[job.predecessor] = _Failure(reason, retry_at, delay, job.successor)

    def problems(self) -> list[Problem]:
        """Return a warning while the disk needs the room of predecessors that stay whole."""
        stuck = [record for record in self._stuck if self._context.inventory.holds(record)]
        if not stuck:
            return []
        largest = max(stuck, key=lambda record: record.size)
        versions = count_text(len(stuck), "earlier database", "earlier databases")
        total_size = bytes_text(sum(record.size for record in stuck))
        text = (
            f"the disk is short of space, but keeps {versions} ({total_size}) for their deleted games, "
            f"such as {largest.key.text}@{largest.sequence}: {self._stuck[largest]}"
        )
        return [problem("predecessors_kept", text, _REMEDY)]

    # --- ending an extract ------------------------------------------------------------------------

    def end_outdated_extracts(self, now: float) -> Out:
        """Withdraw or expire each extract of ours if the version that it was made from has ended.

        An extract thus lasts as long as its predecessor would have. This scans all our copies.
        """
        if not self._caught_up():
            return []  # The source may have been published again while this peer was down.
        out: Out = []
        for record in self._versions.all_visible():
            if record.origin != self._context.name:
                continue
            ending = self._context.ended_versions.source_state(record)
            if ending:
                has_expired = ending is Unlisted.EXPIRED
                out += self._end_artifact(record, VersionAttributes(expired=has_expired), now)
        return out


def _removal(predecessor: Record, successor: Record, extract: Record | None) -> RemoveCopy:
    """Return the removal of a predecessor whose rows are all in its successor and its extract, if any."""
    if extract is None:
        reason = f"all its rows are in version {successor.sequence}"
        return RemoveCopy(predecessor, Cause.REDUNDANT, reason, within=(successor,))
    reason = f"room is short, and its deleted rows are now in {extract.key.text}"
    return RemoveCopy(predecessor, Cause.REDUNDANT, reason, within=(successor, extract))
