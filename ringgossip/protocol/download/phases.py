"""The phases of a download, each ended by a result from the local store.

Space is reserved, the manifest is fetched and verified page by page, and chunks that are already in our store
are copied. When peers or the bucket have supplied the rest, the version is finalised.
"""

from collections.abc import Callable

from ringgossip._base.bit_set import without
from ringgossip.content.manifest import Manifest, ManifestBuilder
from ringgossip.content.record import Record
from ringgossip.protocol.core import (
    NEVER,
    BeginPartial,
    BucketNeeded,
    ChooseChunks,
    Emit,
    Finalise,
    FindPages,
    Out,
    Reserve,
)
from ringgossip.protocol.download.backlog import DownloadBacklog
from ringgossip.protocol.download.lifecycle import Lifecycle
from ringgossip.protocol.download.pull import Phase, Pull
from ringgossip.protocol.download.request_scheduler import RequestScheduler
from ringgossip.protocol.download.slots import Slots
from ringgossip.protocol.download.sources import HolderSearch
from ringgossip.protocol.replicas.holdings.inventory import Inventory


class Phases:
    """Takes each active download from one `Phase` to the next."""

    def __init__(
        self,
        *,
        inventory: Inventory,
        slots: Slots,
        backlog: DownloadBacklog,
        lifecycle: Lifecycle,
        scheduler: RequestScheduler,
        search: HolderSearch,
        finalising: Callable[[Record], Finalise],
    ) -> None:
        self._inventory = inventory
        self._slots = slots
        self._backlog = backlog
        self._lifecycle = lifecycle
        self._scheduler = scheduler
        self._search = search
        self._finalising = finalising

    def reserved(
        self, root: bytes, manifest: Manifest | None, now: float, base: Manifest | None = None
    ) -> Out:
        """Handle a successful space reservation.

        `manifest` is given if it is already stored. `base` is the manifest of a local older version.
        """
        pull = self._slots.by_root.get(root)
        if pull is None or pull.phase is not Phase.RESERVING:
            return []
        is_resumed = manifest is not None
        if not is_resumed and self._lifecycle.may_move(pull):
            return self._lifecycle.move(pull, now)
        record = pull.record
        pull.last_progress = now  # The holders are not to blame for the wait for our disk.
        if base is not None and base.chunk_size == record.chunk_size and base.root != root:
            pull.base = base
        if manifest is not None and (manifest.size, manifest.chunk_size) != (record.size, record.chunk_size):
            return self._lifecycle.refuse(pull, "its size does not match its root hash", True, now)
        if manifest is not None and pull.vouches is None:
            return self._prepare(pull, manifest)
        if pull.from_bucket and record.size:
            return [BucketNeeded(record, 0)]
        pull.builder = ManifestBuilder(record.root, record.size, record.chunk_size)
        if pull.builder.complete:  # an empty file has no pages
            return self._prepare(pull, pull.builder.build())
        pull.phase = Phase.MANIFEST
        out = self._search.send_interest(pull, now)
        return out + self._search.add_holders(pull, now) + self._scheduler.fill(now)

    def reserve_refused(self, root: bytes, reason: str, now: float) -> Out:
        """Handle a failed space reservation by scheduling a retry, for which the previews make room."""
        pull = self._slots.by_root.get(root)
        if pull is None:
            return []
        out: Out = []
        for preview in list(self._slots.previews.values()):
            out += self._lifecycle.drop_preview(preview, now)
        return out if pull.record.is_preview else out + self._lifecycle.retry_later(pull, reason, now)

    def bucket_manifest(self, record: Record, manifest: Manifest, now: float) -> Out:
        """Handle a manifest from the bucket. It is stored with this very record, which is proof enough."""
        if (pull := self._slots.by_root.get(record.root)) is not None and pull.record == record:
            pull.vouches = None
        return self.reserved(record.root, manifest, now)

    def bucket_failed(self, record: Record, now: float) -> Out:
        """Stop a fetch from the bucket, keep its chunks, and let it wait for any source."""
        pull = self._slots.by_key.get(record.key)
        if pull is None or pull.record != record or not pull.from_bucket or pull.phase is Phase.FINISHING:
            return []
        pull.newer = pull.newer or record
        return self._lifecycle.drop(pull, keep=True, now=now)

    def pages_found(self, root: bytes, found: dict[bytes, bytes], now: float) -> Out:
        """Add the manifest pages that were found locally, in other versions."""
        pull = self._slots.by_root.get(root)
        if pull is None or pull.builder is None:
            return []
        pull.last_progress = now
        for page in pull.builder.wanted(len(found) + 4096):
            data = found.get(page.hash)
            if data is not None:
                pull.builder.add(page.level, page.index, data)
        return self.manifest_progress(pull, now, searched=True)

    def manifest_progress(self, pull: Pull, now: float, searched: bool) -> Out:
        """Take the next step after new pages; `searched` means that no local search is needed."""
        builder = pull.builder
        assert builder is not None
        if builder.complete:
            return self._prepare(pull, builder.build())
        if not searched:
            # An inner page lists child pages, which an older local version may already have.
            pull.phase = Phase.FINDING_PAGES
            wanted = builder.wanted(4096, pull.pages_asked)
            return [FindPages(pull.root, tuple((page.level, page.index, page.hash) for page in wanted))]
        pull.phase = Phase.MANIFEST
        return self._scheduler.fill(now)

    def _prepare(self, pull: Pull, manifest: Manifest) -> Out:
        pull.builder = None
        pull.manifest = manifest
        pull.phase = Phase.PREPARING
        base = b"" if pull.base is None else pull.base.root
        return [BeginPartial(pull.record, manifest, base, pull.skipping)]

    def partial_ready(self, root: bytes, have: int, copying: int, now: float) -> Out:
        """Start requesting chunks, now that the partial file is open."""
        pull = self._slots.by_root.get(root)
        if pull is None or pull.phase is not Phase.PREPARING:
            return []
        pull.begin(have, copying, now)
        self._lifecycle.settle_lane(pull)
        record = pull.record
        self._inventory.partial[root] = (record, pull.have)
        self._inventory.chunks_at_peers[root] = pull.holders
        out: Out = [] if record.is_preview else [Emit(pull.started_event())]
        if pull.from_bucket:
            out += self._fetch_from_bucket(pull)
        elif not pull.complete or pull.skipped:
            # Now that we can track which chunks each holder has, ask the holders for their chunk sets.
            pull.search_at = now
            out += self._search.send_interest(pull, now)
        return out + self.proceed(pull, now)

    def _fetch_from_bucket(self, pull: Pull) -> Out:
        needed, pull.needed = pull.needed, 0
        pull.copying |= needed
        return [BucketNeeded(pull.record, needed)] if needed else []

    def chunks_chosen(self, root: bytes, needed: int, now: float) -> Out:
        """Request the chunks that the store needs next of a folder; finalise a thin copy if it needs none."""
        pull = self._slots.by_root.get(root)
        if pull is None or not pull.is_choosing:
            return []
        pull.is_choosing = False
        pull.last_progress = now
        pull.needed |= needed & pull.skipped
        pull.skipped = without(pull.skipped, needed)
        if pull.complete:
            return self._finalise(pull, now)
        out = self._fetch_from_bucket(pull) if pull.from_bucket else []
        return out + self.proceed(pull, now)

    def chunks_copied(self, root: bytes, copied: int, failed: int, now: float) -> Out:
        """Handle progress in copying chunks from the local store."""
        pull = self._slots.by_root.get(root)
        if pull is None or pull.phase is not Phase.PULLING:
            return []
        pull.copied(copied, failed, now)
        if pull.from_bucket and pull.needed and not pull.copying:  # A local copy has failed.
            return self._fetch_from_bucket(pull)
        return self.proceed(pull, now)

    def proceed(self, pull: Pull, now: float) -> Out:
        """Finalise a complete download, or request more of it."""
        if not pull.complete or pull.is_choosing:
            return self._search.add_holders(pull, now) + self._scheduler.fill(now)
        if pull.skipped:
            pull.is_choosing = True
            return [ChooseChunks(pull.record), *self._scheduler.fill(now)]
        return self._finalise(pull, now)

    def _finalise(self, pull: Pull, now: float) -> Out:
        if pull.record.is_preview:
            pull.search_at = NEVER
            return self._scheduler.fill(now)  # It stays open, and serves other readers.
        pull.phase = Phase.FINISHING
        return [self._finalising(pull.record), *self._scheduler.fill(now)]

    def finalised(self, record: Record, now: float) -> Out:
        """Free the slot of a version that is now visible."""
        pull = self._slots.by_key.get(record.key)
        if pull is None or pull.record != record:
            return []
        out = self._search.withdraw_interest(pull)
        out += self._backlog.backoff.clear(record.key)
        self._scheduler.limit(record.key, None)
        newer = pull.newer
        self._lifecycle.end(pull)
        if newer is not None:
            self._backlog.enqueue(newer, now)
        return out + self._lifecycle.advance(now)

    def rejected(self, record: Record, reason: str, final: bool, now: float) -> Out:
        """Handle a failure to finalise; `final` means that the content is invalid, so there is no retry."""
        if record.is_preview:
            return self._preview_failed(record, reason, now)
        pull = self._slots.by_key.get(record.key)
        if pull is None or pull.record != record:
            return []
        return (
            self._lifecycle.refuse(pull, reason, False, now)
            if final
            else self._lifecycle.retry_later(pull, reason, now)
        )

    def _preview_failed(self, preview: Record, reason: str, now: float) -> Out:
        """Handle the store's refusal of a preview, whose signed version may have taken over meanwhile."""
        pull = self._slots.by_root.get(preview.root)
        if pull is None or pull.phase is Phase.FINISHING:
            return []
        if pull.phase is Phase.RESERVING and pull.record != preview:
            return [Reserve(pull.record)]  # It may use space that a preview may not.
        return self._lifecycle.retry_later(pull, reason, now)
