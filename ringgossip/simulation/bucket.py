"""A simulated bucket: an object store in memory, on which nodes run the production code for records.

Content is synthetic, so a version's file is an empty object that stands for it, and a database has no
patches; only the time of its upload depends on what changed. Each version is thus a chain of its own, which
the next one covers if it has all its games. A job takes effect when it ends, unless its node has crashed.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cached_property

from ringgossip._base.bit_set import bits_of
from ringgossip.bucket import layout
from ringgossip.bucket.backend import PAGE, BucketError, Bytes, Counted, Listed, Missing
from ringgossip.bucket.index import Damaged, Index
from ringgossip.bucket.layout import Description, ObjectFormat
from ringgossip.bucket.marker import Marker
from ringgossip.bucket.prune import prune
from ringgossip.bucket.rules import jobs
from ringgossip.bucket.rules.jobs import Failed, FailureSource, Result
from ringgossip.bucket.upload import may_lack_games, stored_tip
from ringgossip.content.manifest import Manifest, changed_chunks
from ringgossip.content.record import Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import NEVER, Effect, UseBucket
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.simulation.disk_effects import DiskEffects


class SimulatedBucket:
    """The objects of one world's bucket. While `outage` is set, every request fails with that reason."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.objects: dict[str, tuple[bytes, float]] = {}  # key -> (content, time of writing)
        self.manifests: dict[bytes, Manifest] = {}  # by root
        self.outage = ""
        self.is_unmounted = False  # Nodes that have used the bucket see an empty one instead.
        self.latency = 0.1  # seconds per job
        self.bytes_per_second = 50e6
        self.uploads: list[tuple[str, Record]] = []  # (node, version) of each completed upload
        self.bytes_downloaded = 0

    def _require_up(self) -> None:
        if self.outage:
            raise BucketError(self.outage)

    def put(self, key: str, data: Iterable[Bytes], size: int) -> None:
        self._require_up()
        self.objects[key] = b"".join(data), self._now()

    def get(self, key: str, start: int, length: int) -> Bytes:
        self._require_up()
        if key not in self.objects:
            raise Missing(f"{key} is missing")
        return self.objects[key][0][start : start + length]

    def size(self, key: str) -> int | None:
        self._require_up()
        return len(self.objects[key][0]) if key in self.objects else None

    def list(self, folder: str, after: str = "") -> list[Listed]:
        self._require_up()
        keys = sorted(key for key in self.objects if key.startswith(f"{folder}/") and key > after)[:PAGE]
        return [Listed(key, len(self.objects[key][0]), self.objects[key][1]) for key in keys]

    def delete(self, key: str) -> None:
        self._require_up()
        self.objects.pop(key, None)

    def has(self, record: Record) -> bool:
        """Return whether the content of a version is stored."""
        return layout.file_key(record) in self.objects


class BucketJobs:
    """Performs `UseBucket` for one run of one peer."""

    def __init__(self, bucket: SimulatedBucket, effects: DiskEffects, core: PeerCore) -> None:
        self._bucket = bucket
        self._effects = effects
        self._disk = effects.disk
        self._core = core
        self.backend = Counted(lambda: bucket)
        self._index = Index(self.backend, effects.signer.verify_record, threads=1)
        self.outage = ""  # like the bucket's, for this node alone

    @cached_property
    def _marker(self) -> Marker:
        """Made at the first job, because a core that runs only membership has no bucket settings."""
        settings = self._core.query.settings.rules.bucket
        writes = settings is not None and settings.write
        return Marker(self._index, b"authority", self._disk, writes, self._disk.store)

    def perform(self, effect: UseBucket) -> None:
        """Start a job."""
        job, length = effect.job, self._length(effect.job)

        def bucket_answered(now: float) -> list[Effect]:
            core, effects = self._core, list[Effect]()
            result = self._result(job, now)
            if isinstance(job, jobs.Upload) and not isinstance(result, Failed):
                effects += core.sent(length, now)
            if isinstance(job, jobs.FetchChunks) and result is None:
                effects += core.chunks_copied(job.record.root, job.chunks, 0, now)
            return effects + core.bucket_done(effect.ticket, result, now)

        moving = 0.0 if self.outage or self._bucket.outage else length / self._bucket.bytes_per_second
        self._effects.later(self._bucket.latency + moving, bucket_answered)

    def _length(self, job: jobs.Job) -> int:
        """Return the bytes of content that a job moves."""
        if isinstance(job, jobs.FetchChunks):
            return min(job.record.size, job.chunks.bit_count() * job.record.chunk_size)
        if not isinstance(job, jobs.Upload | jobs.Verify) or job.record.withdrawn:
            return 0
        record = job.record
        before = self._bucket.manifests.get(job.previous[40:]) if isinstance(job, jobs.Upload) else None
        manifest = self._disk.manifests.get(record.root)
        if before is None or manifest is None or not KINDS[record.kind].live:
            return record.size
        return min(record.size, len(changed_chunks(manifest.hashes, before.hashes)) * record.chunk_size)

    def _result(self, job: jobs.Job, now: float) -> Result:
        if self.outage:
            return Failed(FailureSource.BUCKET, self.outage)
        if (
            isinstance(job, jobs.Upload | jobs.Announce)
            and self._core.query.seconds_until_may_send(now) == NEVER
        ):
            return Failed(FailureSource.BUCKET, "this node's send budget is used up")
        bucket = self._bucket
        mounted = bucket.objects, bucket.uploads
        if bucket.is_unmounted and self._disk.marker_id:
            bucket.objects, bucket.uploads = {}, []
        result = self._marker.guarded(job, lambda: self._run(job))
        bucket.objects, bucket.uploads = mounted
        return result

    def _run(self, job: jobs.Job) -> Result:
        try:
            match job:
                case jobs.Scan():
                    return self._index.scan()
                case jobs.ListNames():
                    return self._index.names(job.kind)
                case jobs.Describe():
                    return self._index.describe(job)
                case jobs.Upload():
                    return self._upload(job)
                case jobs.FetchManifest():
                    return self._manifest(job.record)
                case jobs.FetchChunks():
                    return self._fetch(job)
                case jobs.Audit():
                    self._manifest(job.record)
                    return 3
                case jobs.Announce():
                    self._index.announce(job, self._core.name)
                case jobs.Verify():
                    self._manifest(job.record)
                    self._bucket.bytes_downloaded += job.record.size
                case jobs.Prune():
                    return prune(self._index, job, self._manifest)
        except BucketError as error:
            return Failed(FailureSource.BUCKET, str(error))
        except Damaged as error:
            return Failed(FailureSource.OBJECT, str(error))
        return None

    def _upload(self, job: jobs.Upload) -> Result:
        record, index = job.record, self._index
        description = Description(record, job.certificate)
        if record.withdrawn:
            index.write(description, ObjectFormat.WITHDRAWN)
            return jobs.Uploaded(is_base=False)
        if not self._disk.has(record.root) or self._disk.unreadable:
            return Failed(FailureSource.LOCAL, "it cannot be read")
        tip = stored_tip(index, job)
        if job.is_earlier:
            index.mark(record.key.hash, record.sequence)
        if tip is not None and tip.entry == entry_of(record) and self._bucket.has(record):
            return jobs.Uploaded(is_base=False)
        with suppress(Damaged):
            is_growing = KINDS[record.kind].live and not job.is_earlier
            if tip is not None and tip.form is ObjectFormat.FILE and is_growing:
                description = self._following(index.read(tip)[0], job)
        index.put(layout.file_key(record))
        self._bucket.manifests[record.root] = self._disk.manifests[record.root]
        index.write(description, ObjectFormat.FILE)
        self._bucket.uploads.append((self._core.name, record))
        return jobs.Uploaded(is_base=True)

    def _following(self, tip: Description, job: jobs.Upload) -> Description:
        """Return the description of a database's version that follows the stored `tip`."""
        before, description = tip.record, Description(job.record, job.certificate, tip.kept)
        if may_lack_games(job, before):
            self._index.mark(before.key.hash, before.sequence)
            return description._replace(kept=(*tip.kept, before.sequence)[-layout.MAX_KEPT :])
        had, has = self._disk.games.get(before.root), self._disk.games.get(job.record.root)
        is_covered = had is not None and has is not None and had <= has
        return description._replace(covers=(before.sequence, before.sequence) * is_covered)

    def _manifest(self, record: Record) -> Manifest:
        chain = self._index.chain(entry_of(record))
        if self.backend.size(layout.file_key(record)) is None:
            damage = Damaged(f"{layout.file_key(record)} is missing", chain[-1], layout.file_key(record))
            self._index.condemn(chain, damage)
            raise damage
        return self._bucket.manifests[record.root]

    def _fetch(self, job: jobs.FetchChunks) -> Failed | None:
        record = job.record
        self._manifest(record)
        self._bucket.bytes_downloaded += self._length(job)
        if record.root not in self._disk.partials:
            return Failed(FailureSource.LOCAL, "it is no longer received")
        for index in bits_of(job.chunks):
            if (write_error := self._disk.write(record.root, index)) is not None:
                return Failed(FailureSource.LOCAL, write_error)
        self._effects.sync_soon()
        return None
