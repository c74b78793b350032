"""Decide what this node uploads to the bucket, and when; and when it prunes.

The responsible writer (see `key_holders`) uploads the current version of an artifact, and first pulls it from
the other members if it has to. A database goes up at most once per `interval_seconds`, unless a drain or an
offload is waiting for it. Another writer that holds a version steps in if the responsible one has failed to
get it for a long time. An origin without keys asks the responsible writer, which is how it learns of the
copy. New bases of a database, and its pruning, run beside its patches.

A predecessor that has games of its own is uploaded too, also after a later version. A holder without keys
offers it to a writer.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from ringgossip._base.backoff import Backoff
from ringgossip.bucket.rules.access import Access
from ringgossip.bucket.rules.claims import Claims
from ringgossip.bucket.rules.contents import Contents
from ringgossip.bucket.rules.discovery import Discovery
from ringgossip.bucket.rules.gaps import Gaps
from ringgossip.bucket.rules.held_saves import HeldSaves
from ringgossip.bucket.rules.jobs import Failed, FailureSource, Prune, Rebase, Unproven, Upload, Uploaded
from ringgossip.bucket.rules.joint_steps import LONGEST_WAIT, JointSteps
from ringgossip.bucket.rules.next_save import NextSave
from ringgossip.bucket.rules.prune_queue import PruneQueue
from ringgossip.bucket.rules.slots import LARGE, Length, UploadSlots
from ringgossip.bucket.rules.successors import Successors
from ringgossip.config.bucket import Bucket
from ringgossip.content.archive import ArchiveSummary
from ringgossip.content.batches import is_statement
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.shards import index_of, shard_count, shard_names
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS, kinds_by_rank
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.interfaces.bucket import Delay
from ringgossip.protocol.lateness import Timeline
from ringgossip.protocol.replicas.holdings.replica_map import entry_of, version_of
from ringgossip.protocol.timers import Deadlines
from ringgossip.wire.messages import HURRY, STORE, BucketWanted, EarlierOffer

# Seconds per rank; longer than a scan interval, so that missed news cause no takeover.
TAKEOVER: Final = 900.0
_RECHECK: Final = Backoff(15.0, 600.0)
_MAX_DELAY: Final = 60.0  # seconds beyond `interval_seconds` until the bucket counts as behind
_TORN_SAVES: Final = 3  # uploads of one shard that complete no save, until that is reported
_BASES_AT_ONCE: Final = 2
_BASE_RETRY: Final = 600.0
_BATCH: Final = 200
_PAUSE: Final = 0.01

_WriteJob = Upload | Rebase | Prune


@dataclass(slots=True)
class _PendingUpload:
    """An artifact whose current version the bucket lacks."""

    since: float  # when the bucket last received any version of it, or we began to wait
    is_urgent: bool = False
    attempts: int = 0
    not_before: float = -NEVER  # after a failure
    has_missed_turn: bool = False  # It joins none of `JointSteps` until the next decision about it.
    versions: Timeline = field(default_factory=Timeline)

    def back_off(self, now: float) -> float:
        """Count an attempt, and return the time of the next one."""
        self.attempts += 1
        return now + _RECHECK.delay(self.attempts)


def _fault_key(job: _WriteJob) -> bytes:
    """Return the key of a job's fault. Pruning has its own, so that only its success ends the report."""
    return job.record.key.hash + (b"prune" if isinstance(job, Prune) else b"")


class Uploads:
    """The state machine for uploads. It also runs on nodes without keys, for their requests."""

    def __init__(
        self,
        context: Context,
        *,
        settings: Bucket | None,
        contents: Contents,
        access: Access,
        discovery: Discovery,
        claims: Claims,
        is_caught_up: Callable[[], bool],
    ) -> None:
        """`is_caught_up` returns whether our catalog has been compared with another member's."""
        self._settings = settings
        self._me = context.rules.me
        self._name = context.name
        self._catalog = context.catalog
        self._unsent = context.unsent
        self._wants = context.wants
        self._demand = context.demand
        self._versions = context.versions
        self._placement = context.placement
        self._replica_map = context.replica_map
        self._transfer = context.transfer
        self._contents = contents
        self._holders = contents.key_holders
        self._access = access
        self._discovery = discovery
        self._claims = claims
        self._pending: dict[bytes, _PendingUpload] = {}  # by key hash
        self._successors = Successors(
            catalog=context.catalog, contents=contents, is_held=context.placement.holders
        )
        self._saves = HeldSaves(context)
        self._next_save = NextSave(context, self._saves, is_due=self._is_due, is_queued=self._is_queued)
        self._joint = JointSteps(
            context,
            self._saves,
            successors=self._successors,
            is_due=self._may_take_turn,
            is_urgent=self._cannot_wait,
        )
        self._gaps = Gaps(context, successors=self._successors, saves=self._saves)
        self.to_prune = PruneQueue(
            context,
            settings=settings,
            discovery=discovery,
            successors=self._successors,
            is_caught_up=is_caught_up,
        )
        self._deferred: dict[bytes, bool] = {}  # key hash that `_awaits_another` -> whether it is a tombstone
        self._deadlines = Deadlines()
        self._ready: dict[tuple[str, Length], dict[bytes, None]] = {
            (kind, length): {} for kind in kinds_by_rank(context.rules.kinds) for length in Length
        }
        self._slots = UploadSlots()
        self._slot_at = NEVER
        self._running: dict[bytes, _WriteJob] = {}
        self._beside: dict[bytes, _WriteJob] = {}  # jobs that do not hold up a database's uploads
        self._base_at = -NEVER  # the earliest time for a `Rebase`, after one has failed
        self._began: dict[bytes, float] = {}  # database -> when its last upload began; the oldest first
        self._scan: Iterator[Record] | None = None
        self._next_at = -NEVER

    # --- inputs -----------------------------------------------------------------------------------

    def on_artifact_changed(self, record: Record, now: float, urgent: bool = False) -> None:
        """Check an artifact, because its record, our copy or the bucket's has changed."""
        key_hash = record.key.hash
        self._successors.changed(record)
        if self._placement.draining:  # Not for other nodes' new versions, or a drain might never end.
            urgent = urgent or record.origin == self._name or key_hash in self._discovery.damaged
        is_ours = record.origin == self._name or bool(self._versions.predecessors_of(record.key))
        if not self._holders.can_write(record.kind):
            self._forget(record.key)
        elif urgent or is_ours or self._is_writer() or key_hash in self._pending:
            pending = self._pending.setdefault(key_hash, _PendingUpload(now))
            pending.is_urgent |= urgent
            pending.versions.add(record.sequence, now, held=self._contents.sequence(record.key))
            self._deadlines.set(("", key_hash), now)

    def on_stored_version_changed(self, record: Record, now: float) -> None:
        """Handle a change of the bucket's newest version of an artifact."""
        if (pending := self._pending.get(record.key.hash)) is not None:
            pending.since = now
            pending.attempts = 0
        if pending is not None or self._gaps.is_incomplete(record):
            self.on_artifact_changed(record, now)
        for key_hash in reversed(self._worth_rechecking()):
            del self._deferred[key_hash]
            self._deadlines.set(("", key_hash), now)

    def _worth_rechecking(self) -> list[bytes]:
        """Return the deferred artifacts to decide again after an upload. The others have their deadlines."""
        if not self._next_save.is_any_step_held():
            return list(self._deferred)
        # A tombstone waits for a whole step. Checking each after every file is cubic in the number of ranks.
        return [key_hash for key_hash, is_tombstone in self._deferred.items() if not is_tombstone]

    def hurry_if_ours(self, record: Record, now: float) -> bool:
        """Hurry a version if this node has yet to upload it, or may have to; return whether that is so."""
        newest = self._catalog.get(record.key)
        if self._settings is None or not self._settings.write or newest is None:
            return False
        if self._discovery.first_read.is_loading():
            return True
        if self._gaps.lacking(newest) != record or not self._holders.is_ours_to_write(record):
            return False
        self.on_artifact_changed(record, now, urgent=True)
        return self._pending[record.key.hash].not_before == -NEVER  # Give up after a failure.

    def rescan(self) -> None:
        """Check every artifact, because the writers have changed."""
        self._scan = iter(list(self._catalog.records())) if self._holders.ours or self._pending else None

    def drain(self, now: float, origin: str | None = None) -> Out:
        """Hurry everything that we hold and the bucket lacks, or only the artifacts of `origin`."""
        self._next_save.release_step()  # The remaining time belongs to the listed files.
        out: Out = []
        for record in self._versions.all_visible() if self._holders.ours else ():
            is_covered = origin in (None, record.origin)
            if is_covered and self._gaps.is_incomplete(record) and self._holders.can_write(record.kind):
                self._pending.setdefault(record.key.hash, _PendingUpload(now)).is_urgent = True
                out += self._decide(record.key.hash, now)
        return out

    def done(self, job: _WriteJob, result: Uploaded | Unproven | Failed | None, now: float) -> Out:
        """Handle the end of a job."""
        record = job.record
        key_hash = record.key.hash
        del self._lane(job)[key_hash]
        if isinstance(job, Upload):
            self._slots.release(key_hash)
        elif isinstance(job, Prune):
            self.to_prune.done(job, result)
            if job.expired:
                self._contents.outdate(key_hash)
        out: Out = []
        match job, result:
            case _, Failed() as failed:
                out += self._failed(job, failed, now)
            case Upload(is_earlier=True), _:
                out += self._discovery.uploaded_earlier(record)
            case Upload(), Uploaded() as uploaded:
                out += self._uploaded(record, uploaded, now)
            case Rebase(), _:
                self.to_prune.base_added(record)
            case Prune(), _:
                self._access.fixed(_fault_key(job))
                self._access.retry(now)  # A full bucket may have room again.
        self._versions.release(record)
        self.on_artifact_changed(record, now)
        for affected in (key_hash, *self._worth_rechecking()):
            out += self._decide(affected, now)  # at once, so that a drain sees what is left
        return out

    def _uploaded(self, record: Record, result: Uploaded, now: float) -> Out:
        self.to_prune.uploaded(record)
        if result.is_base:
            self.to_prune.base_added(record)
        out = self._discovery.uploaded(record, now)
        out += self._report_torn_saves(record, now)
        if result.kept is not None:
            out += self._discovery.uploaded_earlier(result.kept)
        if result.problem:
            line = f"{result.problem}; {record.key.text}@{record.sequence} was uploaded whole"
            out += self._access.fault(record.key.hash, line, now)
        if result.needs_base and self._may_rebase(record.key.hash, now):
            out += self._run(Rebase(record), now)
        return out

    def _report_torn_saves(self, record: Record, now: float) -> Out:
        """Report a model of which no save could be held until it was stored, as on a full disk."""
        index = index_of(record.name)
        if index is None or not self._writes_all_shards(record, index):  # We know only our own uploads.
            return []
        torn = self.to_prune.uploads_since_whole_save(record)
        if not torn:
            self._access.fixed(index.encode())
        if torn < _TORN_SAVES or record.name == index:
            return []
        line = (
            f"it has no recent whole save of {index}, whose shards change before all are uploaded: "
            "free the disk for a copy of them, save less often, or into a new folder `checkpoint-N` each time"
        )
        return self._access.fault(index.encode(), line, now)

    def _writes_all_shards(self, record: Record, index: str) -> bool:
        names = (index, *shard_names(index, shard_count(record.name)))
        files = (self._catalog.get(record.key._replace(name=name)) for name in names)
        return all(map(self._holders.is_ours_to_write, filter(None, files)))

    def _may_rebase(self, key_hash: bytes, now: float) -> bool:
        """Return whether to begin a new base now. If not, the next patch asks again."""
        if self._placement.draining or now < self._base_at or key_hash in self._beside:
            return False
        return sum(isinstance(job, Rebase) for job in self._beside.values()) < _BASES_AT_ONCE

    def _failed(self, job: _WriteJob, failed: Failed, now: float) -> Out:
        record = job.record
        key_hash = record.key.hash
        self._began.pop(key_hash, None)
        if isinstance(job, Rebase):
            self._base_at = now + _BASE_RETRY
        elif isinstance(job, Upload):
            self.to_prune.interrupted(record)
            if failed.cause is not FailureSource.BUCKET and record == self._saves.version(key_hash):
                self._saves.leave(key_hash)
        if failed.cause is FailureSource.OBJECT:
            return self._discovery.found_damaged(record, failed.reason, now)
        if failed.is_foreign:
            return []  # `Access` reports it.
        if isinstance(job, Upload):
            if failed.cause is FailureSource.BUCKET or self._is_replaced(job):
                return []
            if (pending := self._pending.get(key_hash)) is not None:
                pending.not_before = pending.back_off(now)
        verb = {Upload: "uploaded", Rebase: "uploaded whole", Prune: "pruned"}[type(job)]
        line = f"{record.key.text}@{record.sequence} cannot be {verb}: {failed.reason}"
        return self._access.fault(_fault_key(job), line, now)

    def _is_replaced(self, job: Upload) -> bool:
        """Return whether the user overwrote a file during its upload. That is no fault: the next follows."""
        record = job.record
        if KINDS[record.kind].live and not job.is_urgent:
            return False  # The writer of a database without a snapshot may outrun every attempt.
        return not record.withdrawn and record not in self._versions.claimed_versions(record.key)

    # --- deciding ---------------------------------------------------------------------------------

    def _is_writer(self) -> bool:
        return self._me in self._holders.writers()

    def _is_due(self, record: Record, now: float) -> bool:
        pending = self._pending.get(record.key.hash)
        return pending is not None and now >= pending.not_before and self._holders.is_ours_to_write(record)

    def _may_take_turn(self, record: Record) -> bool:
        pending = self._pending.get(record.key.hash)
        return pending is not None and not pending.has_missed_turn and self._holders.is_ours_to_write(record)

    def _cannot_wait(self, record: Record, now: float) -> bool:
        pending = self._pending[record.key.hash]
        return pending.is_urgent or self._placement.draining or now >= pending.since + LONGEST_WAIT

    def _forget(self, key: ArtifactKey) -> None:
        self._saves.forget(key.hash)
        self._pending.pop(key.hash, None)
        self._deferred.pop(key.hash, None)
        self._unqueue(key)

    def _queue(self, record: Record) -> None:
        """Queue a version. A model keeps its turn, or the file that is saved last might never get one."""
        ready = self._ready[record.kind, self._length(record)]
        keeps_turn = record.kind == "models" and not record.withdrawn and record.key.hash in ready
        if not keeps_turn:
            self._unqueue(record.key)
            ready[record.key.hash] = None
        self._next_save.queued(record)

    def _unqueue(self, key: ArtifactKey) -> None:
        for length in Length:
            self._ready.get((key.kind, length), {}).pop(key.hash, None)

    def _decide(self, key_hash: bytes, now: float) -> Out:
        """Decide about an artifact, and about those whose turn has come meanwhile."""
        woken = self._saves.woken
        out = self._decide_one(key_hash, now)
        while woken:
            out += self._decide_one(next(iter(woken)), now)
        return out

    def _decide_one(self, key_hash: bytes, now: float) -> Out:
        """Queue an artifact for upload, pull it, ask its writer, or set a time to look again."""
        self._saves.update(key_hash)
        out = self._next_action(key_hash, now)
        self._saves.woken.pop(key_hash, None)
        if self._is_queued(key_hash):
            return out
        is_under_way = key_hash in self._running or self._saves.is_waiting(key_hash)
        if self._saves.is_unsent(key_hash) and not is_under_way:
            self._saves.leave(key_hash)
            if key_hash in self._pending:
                self._pending[key_hash].has_missed_turn = True
        return out

    def _is_queued(self, key_hash: bytes) -> bool:
        return any(key_hash in ready for ready in self._ready.values())

    def _next_action(self, key_hash: bytes, now: float) -> Out:
        self._next_save.consider(key_hash, now)
        newest = self._catalog.with_key_hash(key_hash)
        pending = self._pending.get(key_hash)
        if newest is None or pending is None:
            self._pending.pop(key_hash, None)
            return []
        pending.has_missed_turn = False
        lacking = self._gaps.lacking(newest)
        writers = [] if lacking is None else self._holders.ranked(lacking, writes=True)
        if lacking is None or not writers:
            self._forget(newest.key)
            return []
        if key_hash in self._running:
            self._unqueue(newest.key)
            return []
        self._joint.line_up(lacking, now)
        if self._saves.is_waiting(key_hash):
            self._unqueue(newest.key)
            self._deferred.pop(key_hash, None)
            self._deadlines.set(("", key_hash), now + _RECHECK.delay(1))
            return []
        record = self._gaps.uploadable(lacking)
        if self._awaits_another(lacking, record, writers):
            self._unqueue(newest.key)
            self._deferred[key_hash] = lacking.withdrawn
            self._deadlines.set(("", key_hash), now + _RECHECK.delay(1))
            return []
        if record is not None:
            return self._schedule(record, pending, writers, now)
        self._unqueue(newest.key)
        self._deadlines.set(("", key_hash), pending.back_off(now))
        may_pull = pending.is_urgent or not self._placement.draining
        return self._pull(lacking, now) if writers[0] == self._me and may_pull else []

    def _awaits_successors(self, record: Record) -> bool:
        return self._saves.version(record.key.hash) != record and self._successors.are_missing(record)

    def _awaits_another(self, lacking: Record, uploadable: Record | None, writers: list[PeerId]) -> bool:
        """Return whether a tombstone awaits its successor, a pointer its target, or a file a save."""
        if lacking.withdrawn:
            return self._me in writers and self._awaits_successors(lacking)
        return uploadable is None and self._versions.visible_whole(lacking.key) == lacking

    def _schedule(self, record: Record, pending: _PendingUpload, writers: list[PeerId], now: float) -> Out:
        """Decide about a version that we hold and the bucket lacks."""
        key_hash = record.key.hash
        if (
            self._gaps.is_earlier(record)
            and self._contents.described(key_hash) is None
            and not pending.attempts
        ):
            # The bucket usually has it, from the time when it was the newest.
            self._unqueue(record.key)
            self._deadlines.set(("", key_hash), pending.back_off(now))
            return self._discovery.describe(key_hash, now)
        due = self._due(record, pending, writers, now) if self._me in writers else NEVER
        if now >= due and self._claims.claimant(key_hash, now) is None:
            self._queue(record)
            return []
        self._unqueue(record.key)
        if not now < due < NEVER:  # Another member uploads it.
            due = pending.back_off(now)
        self._deadlines.set(("", key_hash), due)
        return self._ask_writer(record, pending, writers)

    def _ask_writer(self, record: Record, pending: _PendingUpload, writers: list[PeerId]) -> Out:
        if self._gaps.is_earlier(record):
            return [] if self._me in writers else self._offer(record, writers)
        if writers[0] == self._me:
            return []
        if pending.is_urgent:
            return self._unsent.say(writers[0], BucketWanted(HURRY, entry_of(record)))
        if record.origin == self._name:
            return self._unsent.say(writers[0], BucketWanted(STORE, entry_of(record)))
        return []

    def _offer(self, record: Record, writers: list[PeerId]) -> Out:
        """Offer an earlier version to the first writer, if there is one."""
        return self._unsent.say(writers[0], EarlierOffer(record.packed, True)) if writers else []

    def _due(self, record: Record, pending: _PendingUpload, writers: list[PeerId], now: float) -> float:
        """Return when we should upload a version that we hold."""
        assert self._settings is not None
        if self._gaps.is_earlier(record):
            rank = 0 if self._placement.draining else writers.index(self._me)
            return max(pending.since + TAKEOVER * rank, pending.not_before)
        changes_often = is_statement(record) or (KINDS[record.kind].live and not record.withdrawn)
        interval = self._settings.interval_seconds if changes_often else 0.0
        if writers[0] == self._me:
            paced = -NEVER if pending.is_urgent else self._began.get(record.key.hash, -NEVER) + interval
            return max(paced, pending.not_before)
        if writers[0] in self._placement.holders(record) and not record.withdrawn:
            return NEVER  # It has the version, and would not advertise itself if the bucket failed it.
        if self._is_catching_up(writers[0], record, now):
            return NEVER  # Our later version would take the place of one in the save that it holds.
        return max(pending.since + interval + TAKEOVER * writers.index(self._me), pending.not_before)

    def _is_catching_up(self, writer: PeerId, record: Record, now: float) -> bool:
        """Return whether a writer is at work, and has a version of this model that is still to go up."""
        if record.kind != "models" or record.withdrawn or not self._claims.is_busy(writer, now):
            return False
        held = self._replica_map.latest_sequences(record.key.hash).get(writer, 0)
        return held > max(self._contents.sequence(record.key), record.attrs.since)

    def _pull(self, record: Record, now: float) -> Out:
        if not self._holders.may_receive(self._me, record):
            return []
        if not self._wants.our_verdict(record):
            self._demand.request(record.key, record.sequence)
        self._demand.request_whole(record, is_backup=True)
        return self._transfer.want(record, now)

    # --- starting jobs ----------------------------------------------------------------------------

    def _start(self, now: float) -> Out:
        """Start uploads while slots are free, checkpoints first."""
        out: Out = []
        if not (self._access.writing.works and self._discovery.first_read.is_loaded):
            return out
        for (kind, length), ready in self._ready.items():
            for _ in range(min(len(ready), _BATCH)):
                if not self._slots.is_free(kind, length, now):
                    break
                key_hash = next(
                    (held for held in self._next_save.first() if held in ready), next(iter(ready))
                )
                del ready[key_hash]
                self._saves.update(key_hash)
                self._next_save.consider(key_hash, now)
                record = self._next_version(key_hash)
                if record is None or key_hash in self._running:
                    out += self._decide(key_hash, now)
                else:
                    self._slots.take(key_hash, kind, length, now)
                    out += self._upload(record, now)
                    self._next_save.started(record)
        return out

    def _start_pruning(self, now: float) -> Out:
        access = self._access
        if not (access.reading.works and self._discovery.first_read.is_loaded):
            return []
        if not access.writing.works and not access.writing.problem:
            return []  # It is not known yet who writes.
        if access.count(lambda job: isinstance(job, Prune)):
            return []
        job = self.to_prune.pop(busy={*self._running, *self._beside, *self._contents.describing})
        return [] if job is None else self._run(job, now)

    def _next_version(self, key_hash: bytes) -> Record | None:
        """Return what to upload of a queued artifact; None if it has ceased to be ready."""
        newest = self._catalog.with_key_hash(key_hash)
        lacking = None if newest is None else self._gaps.lacking(newest)
        if lacking is None or (lacking.withdrawn and self._awaits_successors(lacking)):
            return None
        return self._gaps.uploadable(lacking)

    def _length(self, record: Record) -> Length:
        if record.withdrawn or record.size <= LARGE:
            return Length.SHORT
        if not KINDS[record.kind].live or record.is_folder or self._gaps.is_earlier(record):
            return Length.LONG
        has_base = self._contents.sequence(record.key) > record.attrs.since
        return Length.SHORT if has_base and record.key.hash not in self._discovery.damaged else Length.LONG

    def _upload(self, record: Record, now: float) -> Out:
        assert self._settings is not None
        key_hash = record.key.hash
        certificate = self._catalog.certificate(record.signer)
        assert certificate is not None
        if self._gaps.is_earlier(record):
            return self._run(Upload(record, certificate.der, is_earlier=True), now)
        if KINDS[record.kind].live:
            self._began.pop(key_hash, None)
            self._began[key_hash] = now
            while now > self._began[oldest := next(iter(self._began))] + self._settings.interval_seconds:
                del self._began[oldest]
        is_urgent = self._pending[key_hash].is_urgent or self._placement.draining
        if record == self._catalog.get(record.key):
            self._pending[key_hash].is_urgent = False
        previous = self._contents.newest.get(key_hash, b"")
        repair = key_hash in self._discovery.damaged
        kept = tuple(older.sequence for older in self._versions.predecessors_of(record.key))
        job = Upload(record, certificate.der, previous, repair, kept, is_urgent=is_urgent)
        return self._run(job, now)

    def _lane(self, job: _WriteJob) -> dict[bytes, _WriteJob]:
        """Return the table of running jobs that a job belongs in. An artifact has at most one in each."""
        match job:
            case Rebase():
                return self._beside
            case Prune(expired=False) if KINDS[job.record.kind].live:
                return self._beside
        return self._running

    def _run(self, job: _WriteJob, now: float) -> Out:
        self._lane(job)[job.record.key.hash] = job
        self._versions.retain(job.record)
        return self._access.run(job, now)

    # --- queries and time -------------------------------------------------------------------------

    def awaits_tombstone(self, newest: Record | ArchiveSummary) -> bool:
        """Return whether the bucket has a version of an artifact, but not the withdrawal that follows it."""
        key_hash = newest.key_hash if isinstance(newest, ArchiveSummary) else newest.key.hash
        stored = version_of(self._contents.newest.get(key_hash, b""))[0]
        return newest.withdrawn and 0 < stored < newest.sequence

    def is_uploading(self) -> bool:
        """Return whether we have an upload to finish, which a drain waits for."""
        if any(isinstance(job, Upload) for job in self._running.values()):
            return True
        return any(self._ready.values()) and self._access.writing.is_advertised

    def is_ending(self) -> bool:
        """Return whether we upload tombstones, or are about to. Those that wait or fail do not count."""
        for key_hash, pending in self._pending.items():
            newest = self._catalog.in_memory(key_hash)
            is_held_up = key_hash in self._deferred or self._saves.is_waiting(key_hash)
            if newest is None or is_held_up or pending.not_before != -NEVER:
                continue
            if self.awaits_tombstone(newest) and self._holders.is_ours_to_write(newest):
                return True
        return False

    def waiting(self) -> int:
        """Return how many artifacts that we track are newer than the bucket's."""
        return len(self._pending)

    def delay(self, now: float) -> Delay | None:
        """Return the oldest change that this node has to upload, if it is overdue."""
        if self._settings is None:
            return None
        limit = self._settings.interval_seconds + _MAX_DELAY
        # A checkpoint may have expired since its upload began, and is then no longer pending.
        ages = [
            (now - began, job.record)
            for job, began in self._access.running.values()
            if isinstance(job, Upload)
        ]
        for key_hash, pending in islice(self._pending.items(), _BATCH):  # The oldest come first.
            newest = self._catalog.in_memory(key_hash)
            if newest is not None and self._holders.is_ours_to_write(newest):
                ages.append((pending.versions.age(now, held=self._contents.sequence(newest.key)), newest))
        overdue = (
            Delay(age, record.key.text, self._why_waiting(record.key.hash))
            for age, record in ages
            if age > limit
        )
        return max(overdue, default=None)

    def _why_waiting(self, key_hash: bytes) -> str:
        if key_hash in self._running:
            return "it is still being uploaded"
        if self._access.problem or self._pending[key_hash].not_before != -NEVER:
            return "its upload has failed"
        if self._saves.is_waiting(key_hash):
            return "it waits for the files of other machines, or for the upload of another step"
        if key_hash in self._deferred or self._is_queued(key_hash):
            return "it waits for other uploads"
        return "this node has not received it, or another is uploading it"

    def stuck(self, now: float) -> list[Record]:
        """Return the versions that we should upload, but that no setting or right lets this node receive."""
        old = (
            key_hash
            for key_hash, pending in self._pending.items()
            if pending.attempts and now > pending.since + 60
        )
        records = filter(None, map(self._catalog.with_key_hash, islice(old, _BATCH)))
        return [
            record
            for record in records
            if self._versions.visible_whole(record.key) is None
            and self._holders.is_ours_to_write(record)
            and not self._holders.may_receive(self._me, record)
        ]

    def advance(self, now: float) -> Out:
        """Decide about the artifacts that are due, in batches, and start what can start."""
        out: Out = []
        if now >= self._next_at:
            is_busy = self._scan is not None
            self._continue_scan(now)
            for _ in range(_BATCH):
                name = self._deadlines.pop_due(now)
                if name is None:
                    break
                assert isinstance(name[1], bytes)
                out += self._decide(name[1], now)
            else:
                is_busy = True
            self._next_at = now + _PAUSE if is_busy else now
        if not self._placement.draining:
            out += self._start_pruning(now)  # Or a file whose uploads never pause would never be pruned.
        out += self._start(now) + self._start_pruning(now)
        self._slot_at = self._slots.next_release(now) if any(self._ready.values()) else NEVER
        return out

    def _continue_scan(self, now: float) -> None:
        batch = list(islice(self._scan or (), 5 * _BATCH))
        if not batch:
            self._scan = None
        for record in filter(self._gaps.is_incomplete, batch):
            self.on_artifact_changed(record, now)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if self._scan is not None:
            return self._next_at
        return max(self._next_at, min(self._deadlines.next(), self._slot_at))
