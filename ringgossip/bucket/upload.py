"""Write one version to a bucket: its content first, then its record object.

An upload that is interrupted leaves no record object, so readers never see it. A database goes up as a patch
to the newest stored version if the chain below it is still complete. When the chain has become long, a
separate job stores that same version whole, so that patches never wait for a base.
"""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import lru_cache, partial
from itertools import takewhile
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from ringgossip._base.clock import monotonic
from ringgossip.bucket import layout
from ringgossip.bucket.backend import PART_BYTES, Bytes, prefetched
from ringgossip.bucket.download import Content, Download, local_manifest, require_present
from ringgossip.bucket.index import Damaged, Index
from ringgossip.bucket.layout import Description, ObjectFormat, RecordObject, short
from ringgossip.bucket.patches import DigestCache, PatchWriter, page_digests
from ringgossip.bucket.rules.jobs import Rebase, Upload, Uploaded
from ringgossip.content.descent import Descent, deleted_between, descent, has_deleted_games_of
from ringgossip.content.folders import TRAILER_BYTES, Listing, listing_start, read_listing
from ringgossip.content.manifest import Manifest, changed_chunks
from ringgossip.content.record import EPOCH, Record
from ringgossip.errors import ArtifactRefused
from ringgossip.kinds import KINDS
from ringgossip.protocol.replicas.holdings.replica_map import entry_of

# A new base is due when restoring the patches would cost more than downloading it. Each patch costs its bytes
# and two requests, which take about as long as `_PATCH_OVERHEAD` bytes.
_PATCH_OVERHEAD: Final = 256 * 1024
_MIN_CHAIN_COST: Final = 16 * 2**20
_MAX_PATCHES: Final = 10_000
_RECHECK: Final = 3600.0  # seconds between checks that no object of a growing chain has been deleted
_MAX_TIPS: Final = 4096
_PIECE: Final = 2**20


class Ledger(Protocol):
    """Learns the games of the versions that are uploaded. See `games/collecting/ledger.py`."""

    def forget(self, record: Record) -> None: ...

    def add(self, record: Record, stored: int, is_urgent: bool) -> int: ...

    def covered(self, record: Record) -> set[bytes]: ...


class _Tip(NamedTuple):
    """The newest stored version of an artifact."""

    record: Record
    kept: tuple[int, ...]
    patches: int
    cost: int
    checked_at: float
    is_complete: bool = True

    @property
    def needs_base(self) -> bool:
        return self.patches >= _MAX_PATCHES or self.cost > max(_MIN_CHAIN_COST, self.record.size)


class Uploader:
    """Uploads versions from the local store, one at a time per artifact."""

    def __init__(self, index: Index, content: Content, folder: Path, ledger: Ledger | None) -> None:
        """`folder` holds the digest caches and temporary files."""
        self._ledger = ledger
        self._rebased: set[bytes] = set()  # the key hashes whose tip counts patches that no longer matter
        self._index = index
        self._content = content
        self._folder = folder
        self._tips: dict[bytes, _Tip] = {}  # of databases, by key hash
        self._sent: dict[bytes, set[str]] = {}  # entry -> the files of a folder that an attempt uploaded

    def upload(self, job: Upload) -> Uploaded:
        """Store a version. Raises `BucketError`, `StoreError`, `ArtifactRefused` or `OSError`."""
        record, index = job.record, self._index
        description = Description(record, job.certificate)
        if record.withdrawn:
            self._tips.pop(record.key.hash, None)
            index.write(description, ObjectFormat.WITHDRAWN)
            return Uploaded(is_base=False)
        if job.is_earlier:
            return self._put_earlier(description)
        if KINDS[record.kind].live and not record.is_folder:
            return self._put_database(job, description)
        tip, problem = self._tip(job, is_live=False)
        if tip is None or not tip.is_complete or job.repair:
            self._put_whole(description)
            return Uploaded(True, problem)
        if tip.record.sequence != record.sequence:
            index.write(description, ObjectFormat.SAME)
        return Uploaded(False, problem)

    def forget(self, record: Record) -> None:
        """Build on nothing that is cached of an artifact, because its objects are about to be deleted."""
        self._sent.pop(entry_of(record), None)
        self._tips.pop(record.key.hash, None)

    def _put_database(self, job: Upload, description: Description) -> Uploaded:
        record, key_hash = job.record, job.record.key.hash
        tip, problem = self._tip(job, is_live=True)
        shrank = tip is not None and may_lack_games(job, tip.record)
        to_keep, kept = self._to_keep(job, tip, shrank), None
        if tip is not None:
            description = description._replace(kept=tip.kept)
            if to_keep and to_keep not in tip.kept:
                self._index.mark(key_hash, to_keep)
                description = description._replace(kept=(*tip.kept, to_keep)[-layout.MAX_KEPT :])
                kept = tip.record if to_keep == tip.record.sequence and not shrank else None
        if tip is not None and not _may_build_on(job, tip):
            tip = None
        if tip is not None and tip.record.root == record.root:
            if tip.record.sequence != record.sequence:
                self._index.write(description, ObjectFormat.SAME)
            new: _Tip | None = tip._replace(record=record)
        else:
            new = None if tip is None else self._put_patch(description, tip, job.is_urgent)
        if is_base := new is None:
            if tip is not None and not job.is_urgent:
                description = self._noted(description, tip.record, self._covered(record))
            self._put_whole(description, remember=True)
        new = (new or _Tip(record, (), 0, 0, monotonic()))._replace(kept=description.kept)
        self._tips.pop(key_hash, None)
        self._tips[key_hash] = new
        if len(self._tips) > _MAX_TIPS:
            self._tips.pop(next(iter(self._tips)), None)
        return Uploaded(is_base, problem, new.needs_base, kept)

    def _to_keep(self, job: Upload, tip: _Tip | None, shrank: bool) -> int:
        """Show a version to the ledger. Return the latest sequence that has games of its own, or 0."""
        stored, lost = 0 if tip is None else tip.record.sequence, 0
        if self._ledger is not None and not _is_not_sqlite(job.record):
            if tip is None or (shrank and not descent(tip.record, job.record).is_same_file):
                self._ledger.forget(job.record)
            lost = self._ledger.add(job.record, stored, job.is_urgent)
        if not lost and tip is not None and _hides_clean_up(tip, job.record):
            return stored  # The ledger does not see a version that is held as a delta.
        return stored if shrank else lost

    def _put_earlier(self, description: Description) -> Uploaded:
        """Store a kept version unless it is intact in the bucket, and mark it so that readers find it."""
        try:
            require_present(self._index, description.record)
        except Damaged:
            self._put_whole(description)
        self._index.mark(description.record.key.hash, description.record.sequence)
        return Uploaded(is_base=False)

    def rebase(self, job: Rebase) -> None:
        """Begin a new chain with a stored version. Raises like `upload`, and `Damaged`."""
        record, index = job.record, self._index
        # A base that was completed during this version's upload has shortened the chain already.
        if record.key.hash not in self._rebased:
            # First, because a superseded version soon has no file of its own.
            covered = self._covered(record)
            description = index.read(index.chain(entry_of(record))[0])[0]
            self._put_whole(self._noted(description._replace(patch_bytes=0), record, covered))
            self._rebased.add(record.key.hash)

    def _covered(self, record: Record) -> set[bytes]:
        return set() if self._ledger is None or _is_not_sqlite(record) else self._ledger.covered(record)

    def _noted(self, description: Description, tip: Record, covered: set[bytes]) -> Description:
        """Add the note to a base's description if no game of the chain that ends in `tip` is lost."""
        with suppress(Damaged):
            chain = self._index.chain(entry_of(tip))
            if _is_not_sqlite(description.record):
                # Within an epoch, each version begins with the one before.
                base = self._index.read(chain[-1])[0].record
                is_covered = descent(base, description.record) is Descent.CONTINUES
            else:
                is_covered = all(one.root in covered for one in chain)
            return description._replace(covers=(chain[-1].sequence, tip.sequence) * is_covered)
        return description

    def _tip(self, job: Upload, is_live: bool) -> tuple[_Tip | None, str]:
        """Return the stored version to build on, if any, and the damage that was found in it."""
        record, index, now = job.record, self._index, monotonic()
        tip = self._tips.get(record.key.hash)
        if record.key.hash in self._rebased:
            self._rebased.discard(record.key.hash)
        elif tip is not None and entry_of(tip.record) == job.previous and now < tip.checked_at + _RECHECK:
            return tip, ""
        stored = stored_tip(index, job)
        if stored is None or stored.form is ObjectFormat.WITHDRAWN:
            return None, ""
        if not is_live and stored.root != record.root:
            return None, ""
        tip = None
        try:
            description = index.read(stored)[0]
            tip = _Tip(description.record, description.kept, 0, 0, now, is_complete=False)
            sizes = require_present(index, description.record)
        except Damaged as damage:
            index.condemn([stored], damage)
            return tip, str(damage)
        return _Tip(tip.record, tip.kept, len(sizes), sum(sizes) + len(sizes) * _PATCH_OVERHEAD, now), ""

    # --- patches ----------------------------------------------------------------------------------

    def _put_patch(self, description: Description, tip: _Tip, is_urgent: bool) -> _Tip | None:
        """Store the version as a patch and return the new tip; return None if a base is the better choice."""
        record, parent = description.record, tip.record
        if parent.chunk_size != record.chunk_size or parent.sequence == record.sequence:
            return None
        manifest = local_manifest(self._content, record)
        with closing(DigestCache(self._folder, record)) as cache:
            cached = cache.manifest(parent)
            try:
                before = cached or Download(self._index, parent, self._folder).manifest
            except Damaged:
                return None
            changed, digests = changed_chunks(manifest.hashes, before.hashes), []
            if _is_recreated(parent, record) and 2 * len(changed) > manifest.chunk_count:
                return None  # A patch would save a drain little, and tie this epoch to the earlier one.
            with tempfile.TemporaryFile(dir=self._folder) as file:
                with closing(PatchWriter(file, record.size)) as writer:
                    for at in changed:
                        chunk = self._content.read_chunk(record.root, at)
                        digests.append(page_digests(chunk))
                        old = cache.digests(at, before.chunk_hash(at)) if at < before.chunk_count else b""
                        writer.add(at * record.chunk_size, chunk, digests[-1], old)
                        if file.tell() > max(_MIN_CHAIN_COST, record.size if is_urgent else record.size // 2):
                            return None
                size = file.tell()
                file.seek(0)
                parent_id = short(parent.root)
                patch = RecordObject(b"", record.sequence, record.root, ObjectFormat.PATCH, parent_id)
                key = layout.patch_key(record.key, patch)
                self._index.backend.put(key, iter(partial(file.read, _PIECE), b""), size)
            changes = b"".join(at.to_bytes(4, "big") + manifest.chunk_hash(at) for at in changed)
            self._index.write(description._replace(patch_bytes=size), ObjectFormat.PATCH, parent_id, changes)
            for at, new in zip(changed, digests):
                cache.put(at, manifest.chunk_hash(at), new)
            if cached is None:
                self._fill(cache, manifest)
        return tip._replace(record=record, patches=tip.patches + 1, cost=tip.cost + size + _PATCH_OVERHEAD)

    def _fill(self, cache: DigestCache, manifest: Manifest) -> None:
        """Complete the cache after taking over another uploader's chain, so that later patches are small."""
        cache.put_manifest(manifest)
        for at in range(manifest.chunk_count):
            if not cache.digests(at, manifest.chunk_hash(at)):
                cache.put(
                    at, manifest.chunk_hash(at), page_digests(self._content.read_chunk(manifest.root, at))
                )

    # --- whole files ------------------------------------------------------------------------------

    def _put_whole(self, description: Description, remember: bool = False) -> None:
        """With `remember`, the next patch builds on this version, so its page digests are cached."""
        record = description.record
        manifest, listing = local_manifest(self._content, record), b""
        if record.is_folder:
            listing = self._put_folder(record).packed
        elif remember:
            with closing(DigestCache(self._folder, record)) as cache:
                self._index.backend.put(
                    layout.file_key(record), self._remembered(manifest, cache), record.size
                )
        else:
            self._index.backend.put(
                layout.file_key(record), self._read(record, [(0, record.size)]), record.size
            )
        self._index.write(description, ObjectFormat.FILE, "", manifest.hashes, listing)
        self._sent.pop(entry_of(record), None)

    def _remembered(self, manifest: Manifest, cache: DigestCache) -> Iterator[Bytes]:
        """Yield a database in pieces, and remember its page digests."""
        step = max(1, _PIECE // manifest.chunk_size)
        for first in range(0, manifest.chunk_count, step):
            chunks = []
            for at in range(first, min(first + step, manifest.chunk_count)):
                chunks.append(self._content.read_chunk(manifest.root, at))
                cache.put(at, manifest.chunk_hash(at), page_digests(chunks[-1]))
            yield b"".join(chunks)

    def _read(self, record: Record, ranges: list[tuple[int, int]]) -> Iterator[Bytes]:
        return _slices(partial(self._content.read_chunk, record.root), record.chunk_size, ranges)

    def _put_folder(self, record: Record) -> Listing:
        trailer = b"".join(self._read(record, [(max(0, record.size - TRAILER_BYTES), record.size)]))
        packed = b"".join(self._read(record, [(listing_start(trailer, record.size), record.size)]))
        listing = read_listing(packed, record.size, record.chunk_size)
        files = [
            (layout.file_key(record, entry.path), entry.size, ranges)
            for entry, ranges in zip(listing.entries, listing.entry_ranges())
            if entry.is_file
        ]
        for key, _, _ in files:
            if len(key.encode()) > layout.MAX_KEY_BYTES - 128:  # leaves room for the prefix in the URL
                raise ArtifactRefused(f"the path ...{key[-60:]!r} is too long for a bucket")
        if len(self._sent) > 16:
            self._sent.clear()
        sent = self._sent.setdefault(entry_of(record), set())
        chunk = lru_cache(8)(partial(self._content.read_chunk, record.root))  # Small files share chunks.

        def put(file: tuple[str, int, list[tuple[int, int]]]) -> None:
            key, size, ranges = file
            if key not in sent:
                self._index.backend.put(key, _slices(chunk, record.chunk_size, ranges), size)
                sent.add(key)

        # A large file is already uploaded in parallel parts.
        for _ in prefetched(put, (file for file in files if file[1] <= PART_BYTES), self._index.threads):
            pass
        for file in files:
            put(file)
        return listing


def stored_tip(index: Index, job: Upload) -> RecordObject | None:
    """Return the newest stored version up to the job's. Of two with one sequence, prefer a known one."""
    versions = index.versions(job.record.key.hash, job.record.sequence)
    if (first := next(versions, None)) is None:
        return None
    same = [first, *takewhile(lambda one: one.sequence == first.sequence, versions)]
    return min(same, key=lambda one: (one.root != job.record.root, one.entry != job.previous))


def _is_not_sqlite(record: Record) -> bool:
    """Return whether a version of a live kind is no SQLite database."""
    return record.is_jsonl or KINDS[record.kind].appends


def _is_recreated(before: Record, record: Record) -> bool:
    return before.store != record.store or before.metadata.get(EPOCH) != record.metadata.get(EPOCH)


def _hides_clean_up(tip: _Tip, record: Record) -> bool:
    """Return whether the author has deleted games of the stored version that no kept one has."""
    is_covered = any(has_deleted_games_of(sequence, tip.record, record) for sequence in tip.kept)
    return deleted_between(tip.record, record) > 0 and not is_covered


def _may_build_on(job: Upload, tip: _Tip) -> bool:
    """Return whether the version of a job may go up as a patch to the stored one."""
    if job.repair or not tip.is_complete:
        return False
    if job.is_urgent or not may_lack_games(job, tip.record):
        return True
    return descent(tip.record, job.record).is_same_file


def may_lack_games(job: Upload, tip: Record) -> bool:
    """Return whether the version of a job may lack games of the stored one, which must then be kept."""
    if tip.root == job.record.root:
        return False
    return tip.sequence in (job.record.sequence, *job.kept) or descent(tip, job.record).may_lack_data


def _slices(chunk: Callable[[int], memoryview], step: int, ranges: list[tuple[int, int]]) -> Iterator[Bytes]:
    """Yield the bytes of these (start, end) ranges of a content whose chunks have `step` bytes."""
    for start, end in ranges:
        for index in range(start // step, -(-end // step)):
            yield chunk(index)[max(0, start - index * step) : end - index * step]
