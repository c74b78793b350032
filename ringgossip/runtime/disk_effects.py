"""Perform the effects that touch the disk: call the store in a thread, and feed the result to the core.

Every failure is passed to the core as the matching failure input. If the effect has none, a `StorageTrouble`
event is emitted instead.
"""

# Without this import, the annotations of nested functions would be re-evaluated for every file received.
from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Any, Protocol

import trio

from ringgossip._base.disks import threshold
from ringgossip.content.chunks import TINY_BYTES
from ringgossip.content.record import ArtifactKey, Record, verify_record
from ringgossip.errors import ArtifactRefused, PeerMisbehaved
from ringgossip.events import StorageTrouble
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.net.reverse_deltas import OverwrittenPages
from ringgossip.net.thread_pools import Batches, ThreadPools, Workers, one_by_one
from ringgossip.protocol.core import (
    LINK,
    Abandon,
    ArchiveRecords,
    BeginPartial,
    CheckLocation,
    ChooseChunks,
    Drop,
    Effect,
    Emit,
    Evict,
    Finalise,
    FindPages,
    Persist,
    PersistCertificate,
    PersistFlag,
    PersistSpent,
    Reserve,
    Send,
    SendArchived,
    SendLocation,
    SendPages,
    SendPledges,
    TakeOverPreview,
    VerifyCopy,
    VerifyRecords,
)
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.replicas.removal.eviction import pledge_answers
from ringgossip.protocol.upload.compression import answers_to
from ringgossip.runtime.shared_disk import SharedDisk
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import ChunkMissing, store_error
from ringgossip.storage.incoming.spares import SPARE_FROM
from ringgossip.wire.messages import Busy, NoChunks, Page, Records, SharedPath

_MAX_PAGE_READS = 256  # pending manifest pages per peer. A save of small files requests one for each.
_MAX_BATCH = 256  # Most records, and most certificates, written in one index transaction.
_MAX_INLINE_SIGNATURES = 2  # Up to this many signatures are verified inline; a thread would be no faster.
_REHASHED_AT_ONCE = 1 << 25  # bytes per step; other jobs can use the thread between steps


_Queue = Workers | Batches[Callable[[], Any], Any]


class DiskHost(Protocol):
    """The owner of the core: in production, the `Engine`."""

    @property
    def core(self) -> PeerCore: ...

    def perform(self, effects: list[Effect]) -> None: ...

    def next(self, call: Callable[[], None]) -> None: ...

    before_new_file: Callable[[Record, Record, Callable[[], None]], None]


def explain(error: Exception) -> str:
    """Describe an error in one line; use the exception's type name if it has no message."""
    if isinstance(error, OSError):
        error = store_error(error, f"{error.filename or 'a file of the peer'} cannot be used")
    text = " ".join(str(error).split())
    return text or type(error).__name__


class DiskEffects:
    """Performs the storage and signature verification effects."""

    def __init__(
        self, host: DiskHost, store: Store, pools: ThreadPools, cluster: str, shared: SharedDisk
    ) -> None:
        self._host, self._perform = host, host.perform
        self._shared = shared
        self._store = store
        self._pools = pools
        self._cluster = cluster
        self._unwritten: list[Record] = []
        self._unkept: list[bytes] = []  # Certificates that wait to be written to the index.
        self._writing = False
        self._overwritten_pages = OverwrittenPages()
        self._page_reads: dict[PeerId, int] = {}
        self._own = Batches(pools.index, self._persist_own)
        self._tiny_finishing: Batches[tuple[Record, bool, bool], Path] = Batches(
            pools.tiny, lambda versions: store.finalise_all(versions)
        )
        self._tiny_queue: _Queue = Batches(pools.tiny, one_by_one)
        self._queues: dict[bytes, tuple[_Queue, int]] = {}  # by content root: (job queue, pending jobs)
        self._after_jobs: dict[bytes, list[Persist]] = {}  # our records that wait for the jobs of their root
        self._partials: dict[bytes, ArtifactKey] = {}  # the downloads that hold space, by content root
        self.handlers: dict[type, Callable[[Any], None]] = {
            SendPages: self.send_pages,
            VerifyRecords: self.verify,
            Persist: self.persist,
            ArchiveRecords: self.archive,
            SendArchived: self.send_archived,
            PersistCertificate: self.persist_certificate,
            Reserve: self.reserve,
            FindPages: self.find_pages,
            BeginPartial: self.begin_partial,
            ChooseChunks: self.choose_chunks,
            TakeOverPreview: self.take_over_preview,
            Abandon: self.abandon,
            Finalise: self.finalise,
            Drop: self.drop,
            Evict: self.drop,
            VerifyCopy: self.verify_copy,
            SendPledges: self.send_pledges,
            SendLocation: self.send_location,
            CheckLocation: self.check_location,
            PersistFlag: self.remember,
            PersistSpent: self.persist_spent,
        }

    # --- records ------------------------------------------------------------------------

    def verify(self, effect: VerifyRecords) -> None:
        """Verify record signatures (about 150 us each). A few are verified inline, which beats a thread."""
        cluster, records = self._cluster, effect.records

        def check() -> tuple[str | None, ...]:
            return tuple(_fault(record, cluster, der) for record, der in records)

        if len(records) <= _MAX_INLINE_SIGNATURES and not self._pools.signatures.waiting:
            reasons = check()
            core, batch = self._host.core, effect.batch
            self._host.next(lambda: self._perform(core.records_verified(batch, reasons, _now())))
            return
        self._pools.signatures.submit(
            check,
            lambda reasons: self._perform(self._host.core.records_verified(effect.batch, reasons, _now())),
            # Unverified records are not admitted; the next anti-entropy round offers them again.
            lambda error: self._perform(
                self._host.core.records_verified(effect.batch, (explain(error),) * len(records), _now())
            ),
        )

    def persist(self, effect: Persist) -> None:
        """Write a record to the index. Pending records of other nodes share one transaction."""
        record = effect.record
        if effect.is_received or record.store != self._store.restored.store:
            self.adopt(record)
            self._unwritten.append(record)
            self._write_more()
            return

        core = self._host.core
        # Disk jobs for the same content are pending, such as deleting an older version: wait for them.
        # The wait must not be a job itself, or two records of one content would wait for each other for ever.
        if record.root in self._queues:
            self._after_jobs.setdefault(record.root, []).append(effect)
            return
        self._own.submit(
            effect,
            lambda _: self._perform(core.record_persisted(record, _now())),
            lambda error: self._perform(core.persist_failed(record, explain(error), _now())),
        )

    def _persist_own(self, effects: list[Persist]) -> list[Path | Exception | None]:
        """Write our own records (in a thread), then schedule copies of files that will be overwritten."""
        keeping = [effect.record for effect in effects if effect.keep_predecessor]
        results, pools = self._store.persist_all([effect.record for effect in effects], keeping), self._pools
        pools.post(lambda: pools.copiers.submit(self._store.keep_copies, _nothing, self._failed))
        return results

    def _write_more(self) -> None:
        if self._writing or not (self._unwritten or self._unkept):
            return
        self._writing = True
        batch, self._unwritten = self._unwritten[:_MAX_BATCH], self._unwritten[_MAX_BATCH:]
        certificates, self._unkept = self._unkept[:_MAX_BATCH], self._unkept[_MAX_BATCH:]

        def written(_: None) -> None:
            self._writing = False
            for record in batch:
                self._perform(self._host.core.record_persisted(record, _now()))
            self._write_more()

        def failed(error: Exception) -> None:
            self._writing = False
            what = f"{len(batch)} records and {len(certificates)} certificates"
            self._report_error(f"{what} are not on disk: {explain(error)}")
            # The core retries the records. The certificates wait for the next write, to avoid a busy loop.
            self._unkept = certificates + self._unkept
            for record in batch:
                self._perform(self._host.core.persist_failed(record, explain(error), _now()))
            if self._unwritten:
                self._write_more()

        self._pools.index.submit(lambda: self._store.persist_batch(batch, certificates), written, failed)

    def archive(self, effect: ArchiveRecords) -> None:
        """Store ended records so that the core can drop them from memory."""

        def failed(error: Exception) -> None:
            self._report_error(f"{len(effect.entries)} ended records stay in memory: {explain(error)}")
            self._perform(self._host.core.records_archived(None, _now()))

        self._pools.index.submit(
            lambda: self._store.archive.write(effect.entries),
            lambda records: self._perform(self._host.core.records_archived(records, _now())),
            failed,
        )

    def send_archived(self, effect: SendArchived) -> None:
        """Read archived records and send them."""
        self._pools.readers.submit(
            lambda: tuple(record.packed for record in self._store.archive.read_all(effect.hashes)),
            lambda packed: self._perform([Send(effect.peer, Records(packed), LINK)] if packed else []),
            self._failed,
        )

    def persist_certificate(self, effect: PersistCertificate) -> None:
        """Store a certificate, with no reply to the core. Many arrive when we join; they share one fsync."""
        self._unkept.append(effect.certificate)
        self._write_more()

    def remember(self, effect: PersistFlag) -> None:
        """Store a flag that a user set on an artifact, with no reply to the core."""
        self._pools.index.submit(
            lambda: self._store.remember(effect.key, effect.flag, effect.sequence), _nothing, self._failed
        )

    def persist_spent(self, effect: PersistSpent) -> None:
        """Store the bytes charged to the send budgets, with no reply to the core."""
        self._pools.index.submit(lambda: self._store.persist_spent(effect.spent), _nothing, self._failed)

    # --- serving ------------------------------------------------------------------------------

    def send_pages(self, effect: SendPages) -> None:
        """Read pages of a manifest and send them."""
        peer, request, root = effect.peer, effect.request, effect.root
        if not effect.bases and (cached := self._store.cached_pages(root, effect.pages)) is not None:
            self._perform([Send(peer, page, LINK) for page in answers_to(effect, cached, {})])
            return
        reading = self._page_reads.get(peer, 0)
        if reading >= _MAX_PAGE_READS:
            self._perform([Send(peer, Busy(request, 1.0), LINK)])
            return
        count = max(1, len(effect.pages))
        self._page_reads[peer] = reading + count

        def answer(effects: list[Effect]) -> None:
            left = self._page_reads[peer] - count
            if left:
                self._page_reads[peer] = left
            else:
                del self._page_reads[peer]
            self._perform(effects)

        def read() -> list[Page]:
            pages = self._store.pages(root, effect.pages)
            bases = [(*position, hash_) for position, hash_ in zip(effect.pages, effect.bases, strict=False)]
            older = self._store.find_pages(bases, root, effect.related_only) if bases else {}
            if not effect.related_only:
                older = self._overwritten_pages.bases(effect.bases, pages, older)
            return answers_to(effect, pages, older)

        def found(pages: list[Page]) -> None:
            answer([Send(peer, page, LINK) for page in pages])

        def failed(error: Exception) -> None:
            if not isinstance(error, ChunkMissing):
                self._report_error(explain(error))  # only for our own log: the error may reveal local paths
            answer([Send(peer, NoChunks(request, root, (), "no such page here"), LINK)])

        self._pools.readers.submit(read, found, failed)

    # --- receiving ------------------------------------------------------------------------------

    def reserve(self, effect: Reserve) -> None:
        """Reserve disk space for a download."""
        root = effect.record.root
        is_backup = self._host.core.query.is_backup_copy(effect.record)
        # Queue behind an earlier version that is being abandoned, to reuse its chunks and its space.
        for earlier, key in self._partials.items():
            if key == effect.record.key and earlier in self._queues:
                self._queues.setdefault(root, (self._queues[earlier][0], 0))
        if effect.record.size > TINY_BYTES:
            self._partials[root] = effect.record.key

        def refused(reason: str) -> list[Effect]:
            if effect.record.is_preview:
                return self._host.core.rejected(effect.record, reason, False, _now())
            return self._host.core.reserve_refused(root, reason, _now())

        self._submit_in_order(
            root,
            lambda: (self._store.reserve(effect.record, is_backup), self._store.older(effect.record)),
            lambda found: self._host.core.reserved(root, found[0], _now(), found[1]),
            refused,
            effect.record.size <= TINY_BYTES,
        )

    def find_pages(self, effect: FindPages) -> None:
        """Find the manifest pages that are already stored locally."""
        root = effect.root
        self._submit_in_order(
            root,
            lambda: self._store.find_pages(effect.pages),
            lambda found: self._host.core.pages_found(root, found, _now()),
            # Pages that are not found locally are downloaded.
            lambda reason: self._host.core.pages_found(root, {}, _now()),
        )

    def begin_partial(self, effect: BeginPartial) -> None:
        """Open the partial file, then copy into it the chunks that the store already has elsewhere."""
        record, manifest = effect.record, effect.manifest

        def opened(sets: tuple[int, int]) -> list[Effect]:
            have, copying = sets
            effects = self._host.core.partial_ready(record.root, have, copying, _now())
            if copying:
                self._copy(record.root, copying)
            return effects

        self._submit_in_order(
            record.root,
            lambda: self._store.begin_partial(record, manifest, effect.base, effect.skipping),
            opened,
            lambda reason: self._host.core.rejected(record, reason, False, _now()),
            record.size <= TINY_BYTES,
        )

    def choose_chunks(self, effect: ChooseChunks) -> None:
        """Ask the store which chunks of a folder are needed next."""
        record = effect.record
        self._submit_in_order(
            record.root,
            lambda: self._store.still_needed(record.root),
            lambda needed: self._host.core.chunks_chosen(record.root, needed, _now()),
            lambda reason: self._host.core.rejected(record, reason, False, _now()),
        )

    def take_over_preview(self, effect: TakeOverPreview) -> None:
        """Store that a partial file is now that of a signed version."""
        record = effect.record
        self._submit_in_order(
            record.root, lambda: self._store.take_over_preview(record), lambda _: [], self._error_effects
        )

    def _copy(self, root: bytes, copying: int) -> None:
        left = copying
        post = self._pools.post

        def progressed(copied: int, failed: int) -> None:
            nonlocal left
            left &= ~(copied | failed)
            self._perform(self._host.core.chunks_copied(root, copied, failed, _now()))

        def copy() -> None:
            for copied, failed in self._store.copy_local(root):
                post(lambda copied=copied, failed=failed: progressed(copied, failed))  # type: ignore[misc]

        def ended(_: None) -> None:
            # The chunks that were not copied must be downloaded.
            if left:
                progressed(0, left)

        def failed(error: Exception) -> None:
            self._report_error(explain(error))
            ended(None)

        self._pool_for(root, self._pools.copiers).submit(copy, ended, failed)

    def _pool_for(self, root: bytes, for_bulk: Workers) -> Workers:
        return self._pools.updaters if self._host.core.query.is_small_download(root) else for_bulk

    def abandon(self, effect: Abandon) -> None:
        """Stop a download, and keep or delete its partial file."""

        def ended(reason: str | None) -> list[Effect]:
            if effect.root not in self._queues:  # Otherwise it may have been reserved again.
                self._partials.pop(effect.root, None)
            return [] if reason is None else self._error_effects(reason)

        self._submit_in_order(
            effect.root, lambda: self._store.abandon(effect.root, effect.keep), ended, ended
        )

    def finalise(self, effect: Finalise) -> None:
        """Make a completely downloaded version visible."""
        record = effect.record
        changed = (earlier for earlier in self._store.awaiting_repair() if earlier.key == record.key)
        earlier = (
            self._host.core.query.visible(record.key) if effect.keep_predecessor else next(changed, None)
        )
        is_next = earlier is not None and earlier.sequence <= record.sequence
        if earlier is not None and is_next and earlier.attrs.began_at != record.attrs.began_at:
            self._host.before_new_file(earlier, record, lambda: self._finalise(effect))
        else:
            self._finalise(effect)

    def _finalise(self, effect: Finalise) -> None:
        record = effect.record
        self._partials.pop(record.root, None)

        def failed(error: Exception) -> None:
            final = isinstance(error, ArtifactRefused)
            self._perform(self._host.core.rejected(record, explain(error), final, _now()))

        def done(path: Path) -> None:
            self._perform(self._host.core.finalised(record, str(path), _now(), self._store.gaps_of(record)))
            if record.size >= threshold(SPARE_FROM):
                self._pools.copiers.submit(self._store.build_spares, _nothing, self._failed)

        version = record, effect.keep_predecessor, effect.as_predecessor
        if record.size <= TINY_BYTES:
            self._tiny_finishing.submit(version, done, failed)
        else:
            keep_file = self._host.core.query.overwrite_obstacle(record.key, _now())
            finishers = self._pool_for(record.root, self._pools.finishers)
            finishers.submit(lambda: self._store.finalise(*version, keep_file), done, failed)

    def drop(self, effect: Drop | Evict) -> None:
        """Delete a version that is superseded, or not needed here."""
        self._submit_in_order(
            effect.record.root,
            lambda: self._store.drop(
                effect.record, superseded=isinstance(effect, Drop), evicted=isinstance(effect, Evict)
            ),
            lambda _: [],
            self._error_effects,
        )

    def verify_copy(self, effect: VerifyCopy) -> None:
        """Rehash a whole copy, in steps."""
        record = effect.record

        def step(start: int | None) -> None:
            if start is None:
                self._perform(self._host.core.copy_verified(record, True, _now()))
                return
            self._pools.copiers.submit(
                lambda: self._store.rehash(record, start, _REHASHED_AT_ONCE),
                step,
                lambda _: self._perform(self._host.core.copy_verified(record, False, _now())),
            )

        step(0)

    def send_pledges(self, effect: SendPledges) -> None:
        """Check that our copies are intact, and promise the requesting peer to keep those that are."""
        self._pools.readers.submit(
            lambda: [self._store.is_intact(record, effect.binding) for _, record in effect.copies],
            lambda intact: self._perform(pledge_answers(effect, intact)),
            self._failed,  # On an error we send no reply, which the requester treats as a refusal.
        )

    def adopt(self, record: Record) -> None:
        """Hash an untracked file in `replicas/`, and use it as our copy of `record` if it matches.

        A download of the same version waits until this check has finished.
        """
        if self._store.may_adopt(record):
            self._submit_in_order(
                record.root,
                lambda: self._store.adopt(record),
                lambda path: [] if path is None else self._host.core.copy_found(record, _now()),
                self._error_effects,
            )

    # --- shared storage ---------------------------------------------------------------------------

    def send_location(self, effect: SendLocation) -> None:
        """Send a peer the path of our copy on the shared disk."""
        path = None if effect.record is None else self._store.path_of(effect.record)
        relative = self._shared.relative_path(path)
        # A path that is not printable, or too long for a message, is sent as empty.
        sendable = relative.isprintable() and len(relative.encode(errors="replace")) <= 4096
        self._perform([Send(effect.peer, SharedPath(effect.entry, relative if sendable else ""), LINK)])

    def check_location(self, effect: CheckLocation) -> None:
        """Check that another member's file on the shared disk is readable here and matches its record."""
        record = effect.record

        def answer(path: str | None, reason: str) -> None:
            self._perform(self._host.core.location_checked(record, path, reason, _now()))

        self._pools.shared.submit(
            lambda: self._shared.verify(record, effect.place),
            lambda path: answer(str(path), ""),
            lambda error: answer(None, explain(error)),
        )

    # --- common -----------------------------------------------------------------------------------

    def _submit_in_order(
        self,
        root: bytes,
        job: Callable[[], Any],
        done: Callable[[Any], list[Effect]],
        failed: Callable[[str], list[Effect]],
        tiny: bool = False,
    ) -> None:
        """Run `job` in a worker thread, after all earlier jobs for the same content root."""
        queue, jobs = self._queues.get(root, (self._tiny_queue if tiny else self._pools.bookkeeper(root), 0))
        self._queues[root] = queue, jobs + 1

        def ended(answer: Callable[[Any], list[Effect]], result: object) -> None:
            if left := self._queues.pop(root)[1] - 1:
                self._queues[root] = queue, left
            waiting = [] if left else self._after_jobs.pop(root, [])
            try:
                self._perform(answer(result))
            finally:
                for effect in waiting:
                    self.persist(effect)

        queue.submit(job, lambda result: ended(done, result), lambda error: ended(failed, explain(error)))

    def _failed(self, error: Exception) -> None:
        self._report_error(explain(error))

    def _report_error(self, reason: str) -> None:
        self._perform(self._error_effects(reason))

    def _error_effects(self, reason: str) -> list[Effect]:
        return [Emit(StorageTrouble(reason))]


@lru_cache(maxsize=256)
def _certificate(der: bytes) -> NodeCertificate:
    return NodeCertificate.parse(der)


def _fault(record: Record, cluster: str, der: bytes) -> str | None:
    """Return why a record fails verification, or None. The core has already checked the certificate."""
    try:
        return verify_record(record, cluster, _certificate(der))
    except PeerMisbehaved as error:
        return str(error)


def _now() -> float:
    return trio.current_time()


def _nothing(_: object) -> None:
    """Ignore the result."""
