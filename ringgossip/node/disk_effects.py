"""Perform every effect that touches the disk: call the store in a thread, and give the core the result.

All of it runs in threads; a failure of any kind becomes the input that says so,
and, where there is none, a `StorageTrouble`.
"""

# Else the annotations of inner functions are worked out anew for every file that comes.
from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Any, Protocol

import trio

from ringgossip.content.chunks import TINY_BYTES
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record, verify_record
from ringgossip.errors import ArtifactRefused, PeerMisbehaved
from ringgossip.events import StorageTrouble
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.net.thread_pools import Batches, ThreadPools, Workers, one_by_one
from ringgossip.node.shared_disk import SharedDisk
from ringgossip.protocol.core import (
    LINK,
    Abandon,
    BeginPartial,
    Drop,
    Effect,
    Evict,
    Finalise,
    FindPages,
    LookAt,
    Persist,
    PersistCertificate,
    PersistSpent,
    Remember,
    Reserve,
    Send,
    SendPages,
    SendPledges,
    Tell,
    TellPlace,
    VerifyCopy,
    VerifyRecords,
)
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.replicas.retention import pledge_answers
from ringgossip.protocol.upload.compression import answers_to
from ringgossip.storage.disk import trouble
from ringgossip.storage.store import ChunkMissing, Store
from ringgossip.wire.messages import Busy, NoChunks, Page, Placed

_MOST_PAGE_READS = 16  # questions for pages that one peer may have waiting
_MOST_PERSISTED = 256  # records, and certificates, written in one transaction
_VERIFIED_HERE = 2  # so many signatures are no more work than to ask a thread
_REHASHED_AT_ONCE = 1 << 25  # bytes; other work gets the thread in between


_Keeper = Workers | Batches[Callable[[], Any], Any]


class DiskHost(Protocol):
    """Whoever holds the core."""

    @property
    def core(self) -> PeerCore: ...

    def perform(self, effects: list[Effect]) -> None: ...

    def next(self, call: Callable[[], None]) -> None: ...


def explain(error: Exception) -> str:
    """Return an error in one line; one that nobody foresaw says what it is."""
    if isinstance(error, OSError):
        error = trouble(error, f"{error.filename or 'a file of the peer'} cannot be used")
    text = " ".join(str(error).split())
    return text or type(error).__name__


class DiskEffects:
    """Performs the effects of storage and of signatures."""

    def __init__(
        self, host: DiskHost, store: Store, pools: ThreadPools, cluster: str, shared: SharedDisk
    ) -> None:
        self._host = host
        self._shared = shared
        self._store = store
        self._pools = pools
        self._cluster = cluster
        self._unwritten: list[Record] = []
        self._unkept: list[bytes] = []  # certificates
        self._writing = False
        self._page_reads: dict[PeerId, int] = {}
        self._own = Batches(pools.index, self._persist_own)
        self._tiny_finishing: Batches[tuple[Record, bool], Path] = Batches(
            pools.tiny, lambda versions: store.finalise_all(versions)
        )
        self._tiny_books: _Keeper = Batches(pools.tiny, one_by_one)
        self._keepers: dict[bytes, tuple[_Keeper, int]] = {}  # who works on a content, and on how many jobs

    # --- records ------------------------------------------------------------------------

    def verify(self, effect: VerifyRecords) -> None:
        """Check signatures, about 150 us each: a few right here, since a thread answers later than that."""
        cluster, records = self._cluster, effect.records

        def check() -> tuple[str | None, ...]:
            return tuple(_fault(record, cluster, der) for record, der in records)

        if len(records) <= _VERIFIED_HERE and not self._pools.signatures.waiting:
            reasons = check()
            core, batch = self._host.core, effect.batch
            self._host.next(lambda: self._told(core.records_verified(batch, reasons, _now())))
            return
        self._pools.signatures.submit(
            check,
            lambda reasons: self._told(self._host.core.records_verified(effect.batch, reasons, _now())),
            # Not verified is not admitted; the next comparison offers them again.
            lambda error: self._told(
                self._host.core.records_verified(effect.batch, (explain(error),) * len(records), _now())
            ),
        )

    def persist(self, effect: Persist) -> None:
        """Write a record; those of others together, in one transaction for as many as wait."""
        record = effect.record
        if record.store != self._store.restored.store:
            self.adopt(record)
            self._unwritten.append(record)
            self._write_more()
            return

        core = self._host.core
        if record.root in self._keepers:  # after an older version with this content is dropped
            self._keep_books(record.root, lambda: None, lambda _: [effect], lambda _: [effect])
            return
        self._own.submit(
            record,
            lambda _: self._told(core.record_persisted(record, _now())),
            lambda error: self._told(core.persist_failed(record, explain(error), _now())),
        )

    def _persist_own(self, records: list[Record]) -> list[Path | Exception | None]:
        """In a thread: write records of ours, and have copies kept of what will be written over."""
        results, pools = self._store.persist_all(records), self._pools
        pools.post(lambda: pools.copiers.submit(self._store.keep_copies, _nothing, self._failed))
        return results

    def _write_more(self) -> None:
        if self._writing or not (self._unwritten or self._unkept):
            return
        self._writing = True
        batch, self._unwritten = self._unwritten[:_MOST_PERSISTED], self._unwritten[_MOST_PERSISTED:]
        certificates, self._unkept = self._unkept[:_MOST_PERSISTED], self._unkept[_MOST_PERSISTED:]

        def written(_: None) -> None:
            self._writing = False
            for record in batch:
                self._told(self._host.core.record_persisted(record, _now()))
            self._write_more()

        def failed(error: Exception) -> None:
            self._writing = False
            what = f"{len(batch)} records and {len(certificates)} certificates"
            self._trouble(f"{what} are not on disk: {explain(error)}")
            # The core tries records again; certificates go with what is written next, not at once for ever.
            self._unkept = certificates + self._unkept
            for record in batch:
                self._told(self._host.core.persist_failed(record, explain(error), _now()))
            if self._unwritten:
                self._write_more()

        self._pools.index.submit(lambda: self._store.persist_batch(batch, certificates), written, failed)

    def persist_certificate(self, effect: PersistCertificate) -> None:
        """Keep a certificate; nothing comes back. Many come at once when we join, and share a sync."""
        self._unkept.append(effect.certificate)
        self._write_more()

    def remember(self, effect: Remember) -> None:
        """Keep what a user decided; nothing comes back."""
        self._pools.index.submit(
            lambda: self._store.remember(effect.key, effect.flag, effect.sequence), _nothing, self._failed
        )

    def persist_spent(self, effect: PersistSpent) -> None:
        """Keep what has left of the byte budgets; nothing comes back."""
        self._pools.index.submit(lambda: self._store.persist_spent(effect.spent), _nothing, self._failed)

    # --- serving ------------------------------------------------------------------------------

    def send_pages(self, effect: SendPages) -> None:
        """Read pages of a manifest and send them."""
        peer, request, root = effect.peer, effect.request, effect.root
        if not effect.bases and (cached := self._store.cached_pages(root, effect.pages)) is not None:
            self._told([Send(peer, page, LINK) for page in answers_to(effect, cached, {})])
            return
        reading = self._page_reads.get(peer, 0)
        if reading >= _MOST_PAGE_READS:
            self._told([Send(peer, Busy(request, 1.0), LINK)])
            return
        self._page_reads[peer] = reading + 1

        def answer(effects: list[Effect]) -> None:
            left = self._page_reads[peer] - 1
            if left:
                self._page_reads[peer] = left
            else:
                del self._page_reads[peer]
            self._told(effects)

        def read() -> list[Page]:
            pages = self._store.pages(root, effect.pages)
            bases = [(*place, hash_) for place, hash_ in zip(effect.pages, effect.bases, strict=False)]
            older = self._store.find_pages(bases, root) if bases else {}
            return answers_to(effect, pages, older)

        def found(pages: list[Page]) -> None:
            answer([Send(peer, page, LINK) for page in pages])

        def failed(error: Exception) -> None:
            if not isinstance(error, ChunkMissing):
                self._trouble(explain(error))  # it may name our paths: for our own log
            answer([Send(peer, NoChunks(request, root, (), "no such page here"), LINK)])

        self._pools.readers.submit(read, found, failed)

    # --- receiving ------------------------------------------------------------------------------

    def reserve(self, effect: Reserve) -> None:
        """Set space aside."""
        root = effect.record.root
        self._keep_books(
            root,
            lambda: (self._store.reserve(effect.record), self._store.older(effect.record)),
            lambda found: self._host.core.reserved(root, found[0], _now(), found[1]),
            lambda reason: self._host.core.reserve_refused(root, reason, _now()),
            effect.record.size <= TINY_BYTES,
        )

    def find_pages(self, effect: FindPages) -> None:
        """Look for manifest pages that are here."""
        root = effect.root
        self._keep_books(
            root,
            lambda: self._store.find_pages(effect.pages),
            lambda found: self._host.core.pages_found(root, found, _now()),
            # What is not found is fetched.
            lambda reason: self._host.core.pages_found(root, {}, _now()),
        )

    def begin_partial(self, effect: BeginPartial) -> None:
        """Open the partial file, then copy what lies elsewhere in the store."""
        record, manifest = effect.record, effect.manifest

        def opened(sets: tuple[int, int]) -> list[Effect]:
            have, copying = sets
            effects = self._host.core.partial_ready(record.root, have, copying, _now())
            if copying:
                self._copy(record, manifest, copying)
            return effects

        self._keep_books(
            record.root,
            lambda: self._store.begin_partial(record, manifest, effect.base),
            opened,
            lambda reason: self._host.core.rejected(record, reason, False, _now()),
            record.size <= TINY_BYTES,
        )

    def _copy(self, record: Record, manifest: Manifest, copying: int) -> None:
        root, left = record.root, copying
        post = self._pools.post

        def progressed(copied: int, failed: int) -> None:
            nonlocal left
            left &= ~(copied | failed)
            self._told(self._host.core.chunks_copied(root, copied, failed, _now()))

        def copy() -> None:
            for copied, failed in self._store.copy_local(root):
                post(lambda copied=copied, failed=failed: progressed(copied, failed))  # type: ignore[misc]

        def ended(_: None) -> None:
            # Whatever was not copied has to be fetched.
            if left:
                progressed(0, left)

        def failed(error: Exception) -> None:
            self._trouble(explain(error))
            ended(None)

        self._pools.copiers.submit(copy, ended, failed)

    def abandon(self, effect: Abandon) -> None:
        """Stop receiving."""
        self._keep_books(
            effect.root,
            lambda: self._store.abandon(effect.root, effect.keep),
            lambda _: [],
            self._tell_trouble,
        )

    def finalise(self, effect: Finalise) -> None:
        """Make a whole version visible."""
        record = effect.record

        def failed(error: Exception) -> None:
            final = isinstance(error, ArtifactRefused)
            self._told(self._host.core.rejected(record, explain(error), final, _now()))

        def done(path: Path) -> None:
            self._told(self._host.core.finalised(record, str(path), _now()))

        version = record, effect.keep_predecessor
        if record.size <= TINY_BYTES:
            self._tiny_finishing.submit(version, done, failed)
        else:
            self._pools.finishers.submit(lambda: self._store.finalise(*version), done, failed)

    def drop(self, effect: Drop | Evict) -> None:
        """Delete a version that is superseded, or not needed here."""
        self._keep_books(
            effect.record.root,
            lambda: self._store.drop(
                effect.record, superseded=isinstance(effect, Drop), evicted=isinstance(effect, Evict)
            ),
            lambda _: [],
            self._tell_trouble,
        )

    def verify_copy(self, effect: VerifyCopy) -> None:
        """Hash all of a copy, part by part."""
        record = effect.record

        def step(start: int | None) -> None:
            if start is None:
                self._told(self._host.core.copy_verified(record, True, _now()))
                return
            self._pools.copiers.submit(
                lambda: self._store.rehash(record, start, _REHASHED_AT_ONCE),
                step,
                lambda _: self._told(self._host.core.copy_verified(record, False, _now())),
            )

        step(0)

    def send_pledges(self, effect: SendPledges) -> None:
        """Check the files, then pledge those that are intact."""
        self._pools.readers.submit(
            lambda: [self._store.is_intact(record) for _, record in effect.copies],
            lambda intact: self._told(pledge_answers(effect, intact)),
            self._failed,  # No answer counts as a refusal.
        )

    def adopt(self, record: Record) -> None:
        """Hash an unknown file that may be this version. Its download, if one begins, waits for that."""
        if self._store.may_adopt(record):
            self._keep_books(
                record.root,
                lambda: self._store.adopt(record),
                lambda path: [] if path is None else self._host.core.copy_found(record, _now()),
                self._tell_trouble,
            )

    # --- the disk that others share ------------------------------------------------------------

    def tell_place(self, effect: TellPlace) -> None:
        """Say where on the shared disk our copy lies."""
        path = None if effect.record is None else self._store.path_of(effect.record)
        place = self._shared.place_of(path)
        # What is no text, or too long for a message, others cannot be told.
        sayable = place.isprintable() and len(place.encode(errors="replace")) <= 4096
        self._told([Send(effect.peer, Placed(effect.entry, place if sayable else ""), LINK)])

    def look_at(self, effect: LookAt) -> None:
        """Look whether another member's file can be read here, and is what was signed."""
        record = effect.record

        def answer(path: str | None, reason: str) -> None:
            self._told(self._host.core.looked(record, path, reason, _now()))

        self._pools.shared.submit(
            lambda: self._shared.look(record, effect.place),
            lambda path: answer(str(path), ""),
            lambda error: answer(None, explain(error)),
        )

    # --- common -----------------------------------------------------------------------------------

    def _keep_books(
        self,
        root: bytes,
        job: Callable[[], Any],
        done: Callable[[Any], list[Effect]],
        failed: Callable[[str], list[Effect]],
        tiny: bool = False,
    ) -> None:
        """Do a job after all others of the same content."""
        keeper, jobs = self._keepers.get(
            root, (self._tiny_books if tiny else self._pools.bookkeeper(root), 0)
        )
        self._keepers[root] = keeper, jobs + 1

        def ended(answer: Callable[[Any], list[Effect]], result: object) -> None:
            if left := self._keepers.pop(root)[1] - 1:
                self._keepers[root] = keeper, left
            self._told(answer(result))

        keeper.submit(job, lambda result: ended(done, result), lambda error: ended(failed, explain(error)))

    def _told(self, effects: list[Effect]) -> None:
        self._host.perform(effects)

    def _failed(self, error: Exception) -> None:
        self._trouble(explain(error))

    def _trouble(self, reason: str) -> None:
        self._told(self._tell_trouble(reason))

    def _tell_trouble(self, reason: str) -> list[Effect]:
        return [Tell(StorageTrouble(reason))]


@lru_cache(maxsize=256)
def _certificate(der: bytes) -> NodeCertificate:
    return NodeCertificate.parse(der)


def _fault(record: Record, cluster: str, der: bytes) -> str | None:
    """Return why a record is not its author's, or None. The certificate was checked by the core."""
    try:
        return verify_record(record, cluster, _certificate(der))
    except PeerMisbehaved as error:
        return str(error)


def _now() -> float:
    return trio.current_time()


def _nothing(_: object) -> None:
    """Nobody waits for it."""
