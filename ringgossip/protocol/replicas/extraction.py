"""When room is short, replace a kept predecessor of a database by an extract (`content/extracts.py`).

1. `begin` chooses a predecessor and the next later version here, which is retained meanwhile.
2. The driver copies the rows that this successor lacks, verifies and syncs them, and publishes them.
3. `succeeded` proposes the removal. The guard requires that the successor and the extract are still here.

Nothing else is stored. After a crash at any step the predecessor is still there, and the work begins again
under the same name. Each holder makes its own extract, because holders have different successors.
An extract ends when its predecessor would have: with that version's expiry, withdrawal or retired author.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from ringgossip._base.text import bytes_text, count_text
from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import Descent, descent
from ringgossip.content.extracts import extract_name, extracted_from, is_extract
from ringgossip.content.record import ArtifactKey, Life, Record
from ringgossip.problems import Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Cause, Out, RemoveCopy
from ringgossip.protocol.membership.node_metadata import BACKUPS
from ringgossip.protocol.policy.wanting import selects
from ringgossip.protocol.replicas.guard import Guard

MIN_BYTES: Final = 2**20  # A smaller predecessor is not worth another artifact.
# A trainer may get three extracts of one version: its own, the author's and a backup holder's.
_MIN_GAIN: Final = 3
_RETRY: Final = 60.0  # seconds after a first failure; it doubles, because each attempt reads two whole files
_MAX_RETRY: Final = 6 * 3600.0
_REMEDY: Final = "free some space; or run `withdraw --up-to` on its author, and then `gc --force` here"


class ExtractJob(NamedTuple):
    """Copy the rows of `predecessor` that `successor` lacks, if they take at most `max_bytes`."""

    predecessor: Record
    successor: Record
    max_bytes: int


class _Failure(NamedTuple):
    reason: str
    retry_at: float
    delay: float


class Extraction:
    """The state machine that chooses predecessors to extract, one at a time, and ends our extracts."""

    def __init__(
        self,
        context: Context,
        *,
        guard: Guard,
        may_publish: Callable[[str, str], bool],
        end: Callable[[Record, Life, float], Out],
        caught_up: Callable[[], bool],
    ) -> None:
        self._context = context
        self._catalog = context.catalog
        self._rules = context.rules
        self._versions = context.versions
        self._guard = guard
        self._may_publish = may_publish
        self._end = end
        self._caught_up = caught_up
        self._failures: dict[Record, _Failure] = {}
        self._stuck: dict[Record, str] = {}  # The disk needs their room, but they stay for this reason.

    # --- choosing ---------------------------------------------------------------------------------

    def candidates(self) -> list[Record]:
        """Return the predecessors that a short disk would extract, each before its successors."""
        found = filter(self._is_candidate, self._versions.predecessors())
        return sorted(found, key=lambda record: record.sequence)

    def _is_candidate(self, record: Record) -> bool:
        if record.kind != "games" or record.is_jsonl or record.is_folder or is_extract(record.key):
            return False
        if record.size < MIN_BYTES:
            return False
        newest = self._catalog.get(record.key)
        if newest is None or self._guard.ended(record) or self._catalog.unlisted(record):
            return False  # An extract would list its games again.
        if record.sequence >= newest.sequence or descent(record, newest) is Descent.FORKED:
            return False  # Its author has yet to learn of it from us.
        is_history = len(self._later(record)) < newest.life.versions and newest.life.versions > 1
        return not (is_history or newest.life.pinned or self._context.flags.is_pinned(record.key))

    def _later(self, record: Record) -> list[Record]:
        """Return the later versions that stay here, the nearest first: it lacks the fewest rows."""
        staying = [*self._versions.predecessors_of(record.key), self._versions.visible(record.key)]
        later = (held for held in staying if held is not None and held.sequence > record.sequence)
        return sorted(later, key=lambda held: held.sequence)

    def needs_successor(self, key: ArtifactKey) -> bool:
        """Return whether an artifact has a predecessor that may yet be compared with its newest version."""
        predecessors = self._versions.predecessors_of(key)
        return any(record not in self._stuck and self._is_candidate(record) for record in predecessors)

    def begin(self, has_file: Callable[[Record], bool], reserved: int, now: float) -> ExtractJob | None:
        """Return the next job; report its end to `succeeded` or `failed`.

        `has_file` is False for a version that is stored as a delta. Downloads leave `reserved` bytes free.
        """
        candidates = self.candidates()
        self._failures = {record: self._failures[record] for record in candidates if record in self._failures}
        self._stuck = {}
        if not candidates or self._rules.is_leaving:
            return None  # A finished drain would not cover the extract.
        # The next clean-up needs room for another whole copy.
        refused = [record for _, record, _ in self._context.transfer.progress.refused()]
        if self._rules.fits("games", reserved + max(record.size for record in candidates + refused)):
            return None
        job = None
        for record in filter(has_file, candidates):
            successor = next(filter(has_file, self._later(record)), None)
            if successor is None:
                self._stuck[record] = "no later version is stored here as a whole file"
            elif obstacle := self._obstacle(record, now):
                self._stuck[record] = obstacle
            elif job is None and not self._guard.obstacle(_removal(record, successor, None), now):
                job = ExtractJob(record, successor, record.size // _MIN_GAIN)
        if job is not None:
            self._versions.retain(job.successor)
        return job

    def _obstacle(self, record: Record, now: float) -> str:
        failure = self._failures.get(record)
        if failure is not None and now < failure.retry_at:
            return failure.reason
        if not self._may_publish(record.kind, extract_name(record)):
            return f"this node may not publish its deleted rows as {extract_name(record)}"
        for member in filter(None, map(self._rules.candidate, self._context.membership.alive())):
            # Extracts came with the same release as this ability.
            if selects(member, record) and not self._context.placement.has_ability(member.peer, BACKUPS):
                return f"{member.name} needs an upgrade, or it would deliver the deleted games again"
        return ""

    # --- results ----------------------------------------------------------------------------------

    def succeeded(self, job: ExtractJob, extract: Record | None, now: float) -> Out:
        """Handle a published extract; None if the successor lacks no row."""
        removal = _removal(job.predecessor, job.successor, extract)
        if obstacle := self._guard.obstacle(removal, now):
            self.failed(job, obstacle, now, is_final=False)
            return []
        self._versions.release(job.successor)
        return [removal]

    def failed(self, job: ExtractJob, reason: str, now: float, *, is_final: bool) -> None:
        """Keep the predecessor. After a final failure, only a restart tries again."""
        self._versions.release(job.successor)
        before = self._failures.get(job.predecessor)
        delay = _RETRY if before is None else min(2 * before.delay, _MAX_RETRY)
        self._failures[job.predecessor] = _Failure(reason, NEVER if is_final else now + delay, delay)

    def problems(self) -> list[Problem]:
        """Return a warning while the disk needs the room of predecessors that stay whole."""
        stuck = list(filter(self._context.inventory.holds, self._stuck))
        if not stuck:
            return []
        largest = max(stuck, key=lambda record: record.size)
        versions = count_text(len(stuck), "earlier database", "earlier databases")
        text = (
            f"the disk is short of space, but keeps {versions} "
            f"({bytes_text(sum(record.size for record in stuck))}) for their deleted games, "
            f"such as {largest.key.text}@{largest.sequence}: {self._stuck[largest]}"
        )
        return [problem("predecessors_kept", text, _REMEDY)]

    # --- the end of an extract --------------------------------------------------------------------

    def end_outdated(self, now: float) -> Out:
        """End those of our extracts whose source has ended. This passes over our copies."""
        if not self._caught_up():
            return []  # The source may have been published again while this peer was down.
        out: Out = []
        for record in self._versions.all_visible():
            if record.origin == self._context.name and (ended := self._source_ended(record)):
                out += self._end(record, Life(expired=ended is Unlisted.EXPIRED), now)
        return out

    def _source_ended(self, extract: Record) -> Unlisted:
        source = extracted_from(extract)
        newest = None if source is None else self._catalog.get(source.key)
        if source is None or newest is None:
            return Unlisted.NO
        if any(map(self._context.flags.is_pinned, (extract.key, source.key))):
            return Unlisted.NO
        if source.sequence <= newest.life.since:
            return Unlisted.WITHDRAWN
        return Unlisted.NO if self._catalog.is_renamed(newest) else self._catalog.unlisted(newest)


def _removal(predecessor: Record, successor: Record, extract: Record | None) -> RemoveCopy:
    if extract is None:
        reason = f"all its rows are in version {successor.sequence}"
        return RemoveCopy(predecessor, Cause.EXTRACTED, reason, within=(successor,))
    reason = f"room is short, and its deleted rows are now in {extract.key.text}"
    return RemoveCopy(predecessor, Cause.EXTRACTED, reason, within=(successor, extract))
