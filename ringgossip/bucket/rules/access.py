"""This node's own use of the bucket: its running jobs, and backoff while reading or writing fails.

Reading and writing fail separately, because keys may be read-only. While one of them fails, only its probe
runs: a scan, or the announcement of our address. Other members are notified after a few failures, so that
they take over.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from ringgossip._base.backoff import Backoff
from ringgossip._base.bounded import put_newest
from ringgossip.bucket.rules.jobs import (
    Announce,
    Failed,
    FailureSource,
    Job,
    Prune,
    Rebase,
    Result,
    Scan,
    Upload,
)
from ringgossip.bucket.rules.key_holders import FAILS, READS, WRITES
from ringgossip.events import BucketRecovered, BucketTrouble
from ringgossip.protocol.core import NEVER, Emit, Out, RandomSource, UseBucket

_FIRST_RETRY: Final = 2.0
_LONGEST_RETRY: Final = 300.0
_TOLERATED: Final = 3  # consecutive failures before other members take over
_HANGING: Final = 300.0
_MAX_FAULTS: Final = 20
_FAULT_SHOWN: Final = 86400.0


@dataclass(slots=True)
class Health:
    """Whether reading, or writing, works."""

    works: bool = False
    has_worked: bool = False
    problem: str = ""
    retry_at: float = NEVER  # when the probe is due
    failed_job: type | None = None
    backoff: Backoff = field(default_factory=lambda: Backoff(_FIRST_RETRY, _LONGEST_RETRY))

    @property
    def is_advertised(self) -> bool:
        """Whether other members should rely on us."""
        return self.works or (self.has_worked and self.backoff.failures <= _TOLERATED)


def is_probe(job: Job) -> bool:
    """Return whether a job also runs while the bucket fails, to find out whether it works again."""
    return isinstance(job, Scan | Announce)


class Access:
    """Issues jobs to the driver, and keeps track of their results."""

    def __init__(self, rng: RandomSource) -> None:
        self._rng = rng
        self.reading = Health()
        self.writing = Health()
        self.running: dict[int, tuple[Job, float]] = {}  # ticket -> (job, start time)
        self._ticket = 0
        self.is_foreign = False  # from a job that missed our marker, until a scan finds it
        self._faults: dict[bytes, tuple[str, float]] = {}  # key hash -> (what is wrong with it, since when)

    @property
    def mode(self) -> str:
        """The mode to advertise; empty until the bucket has answered once."""
        if self.is_foreign or not self.reading.is_advertised:
            return FAILS if self.reading.has_worked else ""
        return WRITES if self.writing.is_advertised else READS

    def run(self, job: Job, now: float) -> Out:
        """Start a job."""
        self._ticket += 1
        self.running[self._ticket] = job, now
        return [UseBucket(self._ticket, job)]

    def retry(self, at: float) -> None:
        """Make the probes of what fails due by this time."""
        for health in (self.reading, self.writing):
            if health.problem:
                health.retry_at = min(health.retry_at, at)

    def count(self, matches: Callable[[Job], bool]) -> int:
        """Return the number of running jobs that match."""
        return sum(matches(job) for job, _ in self.running.values())

    def done(self, job: Job, result: Result, now: float) -> Out:
        """Update the health of reading or writing with the result of a job."""
        if isinstance(result, Failed) and result.is_foreign:
            self.is_foreign = True
            self.writing.works = False
            self.reading.failed_job = Scan
            return self._failed(self.reading, job, result, now)
        if isinstance(job, Prune | Rebase):
            return []  # Keys that may not delete, or a base that times out, must not stop patches.
        health = self.writing if isinstance(job, Announce | Upload) else self.reading
        if isinstance(result, Failed):
            return self._failed(health, job, result, now)
        if isinstance(job, Scan):
            self.is_foreign = False
        return self._worked(health, job)

    def _failed(self, health: Health, job: Job, failed: Failed, now: float) -> Out:
        if failed.cause is not FailureSource.BUCKET and not is_probe(job):
            return []
        if health.works or is_probe(job):  # Jobs that ran at the same time count as one failure.
            health.retry_at = now + health.backoff.failed(self._rng)
            health.failed_job = health.failed_job or type(job)
        is_new = failed.reason != health.problem
        health.works = False
        health.problem = failed.reason
        return [Emit(BucketTrouble(failed.reason))] if is_new else []

    def _worked(self, health: Health, job: Job) -> Out:
        if not health.works and not is_probe(job):
            return []  # It began before the failure.
        was_failing = bool(health.problem)
        # If the probe works but large uploads time out, the pauses keep growing.
        if health.failed_job in (type(job), Scan, Announce):
            health.backoff.reset()
            health.failed_job = None
        health.works = health.has_worked = True
        health.problem = ""
        health.retry_at = NEVER
        return [Emit(BucketRecovered())] if was_failing and not self.problem else []

    @property
    def problem(self) -> str:
        """Why the bucket cannot be used; empty if it can."""
        return self.reading.problem or self.writing.problem

    def hanging(self, now: float) -> str:
        """Describe a scan that does not end, as on a file server that is down; empty if there is none."""
        began = min((at for job, at in self.running.values() if isinstance(job, Scan)), default=now)
        return (
            f"listing it has not finished in {(now - began) / 60:.0f} min" if now > began + _HANGING else ""
        )

    def fault(self, key_hash: bytes, line: str, now: float) -> Out:
        """Report a problem with one artifact. `status` shows it for a day, or until `fixed`."""
        before = self._faults.pop(key_hash, ("", 0.0))[0]
        put_newest(self._faults, key_hash, (line, now), _MAX_FAULTS)
        return [] if line == before else [Emit(BucketTrouble(line))]

    def fixed(self, key_hash: bytes) -> None:
        """Forget an artifact's problem, because its newest version has been stored."""
        self._faults.pop(key_hash, None)

    def faults(self, now: float) -> list[str]:
        """Return the current problems with single artifacts, the latest first."""
        return [line for line, at in reversed(self._faults.values()) if now < at + _FAULT_SHOWN]
