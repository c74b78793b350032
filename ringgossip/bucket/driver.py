"""The driver of the bucket: runs the core's jobs in threads of their own, and reports to `status`.

Nothing here shares a thread pool with replication, so a bucket that hangs delays nothing else.
"""

import os
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

import trio

from ringgossip._base.clock import monotonic
from ringgossip._base.text import count_text, names_text, printable, seconds_text
from ringgossip.bucket.backend import Backend, BucketError, Counted
from ringgossip.bucket.index import Index
from ringgossip.bucket.marker import FileMemory, Marker, has_used_a_bucket
from ringgossip.bucket.rules.jobs import Failed, FailureSource, FetchChunks, JobProgress, Result
from ringgossip.bucket.s3 import NoKeys
from ringgossip.bucket.upload import Ledger
from ringgossip.bucket.worker import LocalStore, Worker, open_bucket
from ringgossip.config import PeerConfig
from ringgossip.content.record import Record, verify_record
from ringgossip.errors import PeerGone, PeerMisbehaved
from ringgossip.net.core_host import CoreHost
from ringgossip.net.thread_pools import Mailbox, Workers
from ringgossip.problems import Problem, problem
from ringgossip.protocol.core import NEVER, Signer, UseBucket
from ringgossip.protocol.interfaces.bucket import BucketView

_THREADS: Final = 48  # more than the core ever runs jobs; they start on demand
_YIELDS: Final = 3
_STOP_POLL: Final = 0.5
_SIGN_OF_LIFE: Final = 1.0  # seconds between a job's reports of progress
# Under a rate limit, bytes are charged in portions of this many seconds, so that a base does not hold up a
# patch. A download makes one request per portion, so its portions are longer.
_SEND_SECONDS, _RECEIVE_SECONDS = 0.25, 1.0
_MIN_PORTION: Final = 4096
_BUDGET_SPENT: Final = "this node's send budget is used up: raise `budget:`, or wait for the next day"


class BucketDriver:
    """Performs `UseBucket`. On a node without `bucket:` it is only asked for the status."""

    def __init__(
        self,
        config: PeerConfig,
        host: CoreHost,
        store: LocalStore,
        data: Path,
        mailbox: Mailbox,
        *,
        signer: Signer,
        authority: bytes,
        open_ledger: Callable[[Path], Ledger],
        note_bug: Callable[[str, Exception], None],
    ) -> None:
        """`authority` is the cluster's public key. `open_ledger` gets the folder for the ledger's files."""
        self._config = config
        self._settings = host.core.query.settings.rules.bucket
        self._host = host
        self._store = store
        self._folder = data / "bucket"
        self._is_dropped = self._settings is None and has_used_a_bucket(self._folder)
        self._signer = signer
        self._authority = authority
        self._mailbox = mailbox
        self._open_ledger = open_ledger
        self._note_bug = note_bug
        self._threads = Workers("bucket", _THREADS, mailbox)
        self._stopped = threading.Event()
        self._backend = Counted(self._open, self._pace)
        self._lacks_keys = False
        self.expects_data = False  # This node was restored, and has yet to learn what exists.

    def _open(self) -> Backend:
        try:
            backend = open_bucket(self._settings)
        except BucketError as error:
            self._lacks_keys = isinstance(error, NoKeys)
            raise
        self._lacks_keys = False
        return backend

    @cached_property
    def _worker(self) -> Worker:
        ledger = self._open_ledger(self._folder)
        return Worker(self._backend, self._config.node, self._store, self._folder, self._verify, ledger)

    @cached_property
    def _marker(self) -> Marker:
        settings, index = self._settings, Index(self._backend, self._verify, threads=1)
        assert settings is not None
        address = f"{self._authority.hex()} {settings.endpoint} {settings.url.rstrip('/')}"
        memory = FileMemory(self._folder, address)
        seed = os.urandom(16)
        return Marker(index, self._authority, memory, settings.write, seed, lambda: self.expects_data)

    def perform(self, effect: UseBucket) -> None:
        """Start a job; its result becomes an input of the core."""
        core, job = self._host.core, effect.job

        def done(result: Result) -> None:
            if isinstance(result, Failed) and result.is_foreign:
                vars(self).pop("_worker", None)  # Its caches may describe either bucket.
            self._host.perform(core.bucket_done(effect.ticket, result, trio.current_time()))

        def failed(error: Exception) -> None:
            self._note_bug(f"the bucket's job {type(job).__name__}", error)
            why = f"{type(error).__name__} in ringgossip; its log has the traceback"
            done(Failed(FailureSource.LOCAL, why))

        def copied(chunks: int) -> None:
            assert isinstance(job, FetchChunks)
            if self._stopped.is_set():
                raise PeerGone("this peer was closed")
            root = job.record.root
            self._mailbox.post(
                lambda: self._host.perform(core.chunks_copied(root, chunks, 0, trio.current_time()))
            )

        report_at = monotonic() + _SIGN_OF_LIFE

        def throttle(length: int) -> int:
            nonlocal report_at
            if length:
                return self._take_turn(partial(self._charge_received, effect.ticket, length))
            if monotonic() >= report_at:
                report_at = monotonic() + _SIGN_OF_LIFE
                self._mailbox.post(lambda: done(JobProgress()))
            return 0

        run = partial(self._worker.run, job, copied, throttle)
        self._threads.submit(partial(self._marker.guarded, job, run), done, failed)

    def close(self) -> None:
        """End the running transfers. A request that hangs is not waited for."""
        self._stopped.set()
        self._threads.close()

    def _verify(self, record: Record, der: bytes) -> str | None:
        try:
            return verify_record(record, self._config.cluster, self._signer.read_certificate(der))
        except PeerMisbehaved as error:
            return str(error)

    # --- rate limits ------------------------------------------------------------------------------

    def _pace(self, length: int) -> int:
        """Block an uploading thread until `bandwidth:` allows some of `length` bytes; return how many."""
        return self._take_turn(partial(self._charge_sent, length))

    def _take_turn(self, charge: Callable[[bool], tuple[int, float]]) -> int:
        """Block a job's thread until `charge(insist)` grants bytes; return how many.

        `charge` runs in the event loop, and also returns the seconds to wait. Peers go first, but only
        `_YIELDS` times in a row, so that neither they nor the bucket starve.
        """
        answers: queue.SimpleQueue[tuple[int, float]] = queue.SimpleQueue()
        turn = granted = 0
        while not granted:
            self._mailbox.post(partial(lambda insist: answers.put(charge(insist)), turn >= _YIELDS))
            turn, wait = turn + 1, -1.0
            while wait < 0 and not self._stopped.is_set():
                with suppress(queue.Empty):
                    granted, wait = answers.get(timeout=_STOP_POLL)
            if wait == NEVER:
                raise BucketError(_BUDGET_SPENT)
            if self._stopped.wait(max(0.0, wait)):
                raise PeerGone("this peer was closed")
        return granted

    def _charge_sent(self, length: int, insist: bool) -> tuple[int, float]:
        core, now = self._host.core, trio.current_time()
        wait = core.query.seconds_until_may_send(now)
        if wait == NEVER or (wait and not insist):
            return 0, wait
        length = _portion(length, core.query.rule_settings().bandwidth.send_bytes_per_second, _SEND_SECONDS)
        self._host.perform(core.sent(length, now))
        return length, wait

    def _charge_received(self, ticket: int, length: int, insist: bool) -> tuple[int, float]:
        core, now = self._host.core, trio.current_time()
        wait = core.query.seconds_until_may_receive(now)
        if wait == NEVER:  # The limit is 0, until the configuration is reloaded.
            return 0, _RECEIVE_SECONDS
        if wait and not insist:
            return 0, wait
        if (rate := core.query.rule_settings().bandwidth.receive_bytes_per_second) is not None:
            length = _portion(length, rate, _RECEIVE_SECONDS)
            self._host.perform(core.bucket_done(ticket, JobProgress(length), now))
        return length, wait

    # --- status -----------------------------------------------------------------------------------

    def problems(self) -> list[Problem]:
        """Return what is wrong with the bucket."""
        view = self._host.core.query.bucket_view(trio.current_time())
        found = self._failure(view)
        if self._is_dropped and not view.writers:
            text = "nothing is uploaded: an earlier run had a bucket, but this one has no `bucket:`"
            remedy = f"restart the peer with its node.yaml; or delete {self._folder} and restart it"
            found.append(problem("bucket_dropped", text, remedy))
        if (delay := view.delay) is not None:
            text = f"{delay.artifact} is {seconds_text(delay.seconds)} ahead of the bucket: {delay.cause}"
            found.append(
                problem("lagging", text, "if this lasts, check the link to the bucket and `bandwidth:`")
            )
        if view.unproven:
            bases = count_text(sum(view.unproven.values()), "old base", "old bases")
            text = (
                f"the bucket keeps {bases} of {names_text(sorted(view.unproven))}: "
                "`prune` cannot prove that later versions have all their games"
            )
            remedy = (
                "that needs a table `games` whose finished games do not change, and one writer that saw each "
                "version; delete them by hand if you know better"
            )
            found.append(problem("not_pruned", text, remedy))
        return found

    def _failure(self, view: BucketView) -> list[Problem]:
        """Return why the bucket fails: the first fault, if there are several."""
        settings = self._settings
        # One node.yaml may serve all nodes, so lacking keys is fine while another member has them.
        why = "" if self._lacks_keys and view.readers else view.problem
        if settings is None or not (why := why or next(iter(view.faults), "")):
            return []
        remedy = (
            "see `ringgossip help back-up-to-a-bucket`; "
            "the peer keeps retrying, and still replicates with its members"
        )
        return [problem("bucket_failing", printable(f"the bucket {settings.url}: {why}"), remedy)]

    def to_json(self) -> dict[str, Any] | None:
        """Return the `bucket` section of `status`; None if no member has a bucket."""
        settings, view = self._settings, self._host.core.query.bucket_view(trio.current_time())
        if settings is None and not view.readers and not view.artifacts:
            return None
        return {
            "url": None if settings is None else settings.url,
            "access": view.access,
            "problem": next((failure.text for failure in self._failure(view)), None),
            "faults": [printable(line) for line in view.faults],
            "readers": list(view.readers),
            "writers": list(view.writers),
            "artifacts": view.artifacts,
            "waiting": view.waiting,
            "requests": dict(self._backend.requests),
            "bytes_uploaded": self._backend.bytes_uploaded,
            "bytes_downloaded": self._backend.bytes_downloaded,
        }


def _portion(length: int, rate: float | None, seconds: float) -> int:
    """Return how many of `length` bytes to charge at once."""
    return length if rate is None else min(length, max(_MIN_PORTION, int(rate * seconds)))
