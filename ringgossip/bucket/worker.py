"""Run the core's jobs against a bucket, and turn every expected error into `Failed`."""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import unquote

from ringgossip._base.bit_set import bits_of, set_of
from ringgossip._base.log import log
from ringgossip.bucket import layout
from ringgossip.bucket.backend import PAGE, PART_BYTES, Backend, BucketError
from ringgossip.bucket.download import Content, Download, require_present
from ringgossip.bucket.folder import FolderBackend
from ringgossip.bucket.index import Damaged, Index, Throttle, unthrottled
from ringgossip.bucket.patches import remove_unused_digests
from ringgossip.bucket.prune import prune
from ringgossip.bucket.rules.jobs import (
    Announce,
    Audit,
    Describe,
    Failed,
    FailureSource,
    FetchChunks,
    FetchManifest,
    Job,
    ListNames,
    Prune,
    Rebase,
    Result,
    Scan,
    Upload,
    Verify,
)
from ringgossip.bucket.s3 import S3Backend
from ringgossip.bucket.upload import Ledger, Uploader
from ringgossip.config.bucket import Bucket
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed

_SMALL_REQUESTS_AT_ONCE: Final = 8
_MAX_PLANNED: Final = 16


def open_backend(
    url: str, endpoint: str | None, region: str | None, instance: bool, virtual_hosted: bool = False
) -> Backend:
    """Return the backend for a URL; no request is made yet. Raises `BucketError`."""
    if url.startswith("file://"):
        return FolderBackend(Path(unquote(url.removeprefix("file://"))))
    return S3Backend(url, endpoint, region, instance, virtual_hosted=virtual_hosted)


def open_bucket(settings: Bucket | None) -> Backend:
    """Return the backend for the `bucket:` block of node.yaml. Raises `BucketError`."""
    assert settings is not None
    instance = settings.credentials == "instance"
    return open_backend(settings.url, settings.endpoint, settings.region, instance, settings.virtual_hosted)


class LocalStore(Content, Protocol):
    """The part of the local store that the bucket's jobs use."""

    def verify_and_write(self, root: bytes, index: int, data: memoryview, hash_: None) -> bool | None: ...


class Worker:
    """Runs jobs in the caller's threads. The core gives it one upload at a time per artifact."""

    def __init__(
        self,
        backend: Backend,
        name: str,
        store: LocalStore,
        folder: Path,
        verify: Callable[[Record, bytes], str | None],
        ledger: Ledger | None = None,
    ) -> None:
        """`name` is this node's, and `folder` is for caches. See `Index` and `Uploader` for the rest."""
        self._name = name
        self._store = store
        self._folder = folder
        self._index = Index(backend, verify, _SMALL_REQUESTS_AT_ONCE)
        self._uploader = Uploader(self._index, store, folder, ledger)
        self._planned: dict[Record, Download] = {}  # between `FetchManifest` and `FetchChunks`

    def run(
        self, job: Job, copied: Callable[[int], None] = lambda chunks: None, throttle: Throttle = unthrottled
    ) -> Result:
        """Run a job. `copied` receives the bit sets of the chunks that `FetchChunks` has written."""
        try:
            return self._run(job, copied, throttle)
        except BucketError as error:
            return Failed(FailureSource.BUCKET, str(error))
        except Damaged as error:
            return Failed(FailureSource.OBJECT, str(error))
        except OperationFailed as error:
            return Failed(FailureSource.LOCAL, str(error))
        except OSError as error:
            why = os.strerror(error.errno or 0)
            return Failed(FailureSource.LOCAL, f"{self._folder} cannot be used: {why}")

    def _run(self, job: Job, copied: Callable[[int], None], throttle: Throttle) -> Result:
        match job:
            case Scan():
                remove_unused_digests(self._folder)
                return self._index.scan(throttle)
            case ListNames():
                return self._index.names(job.kind, throttle)
            case Describe():
                return self._index.describe(job, throttle)
            case Upload():
                return self._uploader.upload(job)
            case FetchManifest():
                if len(self._planned) >= _MAX_PLANNED:
                    self._planned.clear()
                download = self._planned[job.record] = self._download(job.record)
                return download.manifest
            case Audit():
                patches = len(require_present(self._index, job.record))
                return 3 + 2 * bool(patches) + 2 * (patches // PAGE)
            case FetchChunks():
                self._fetch(job, copied, throttle)
            case Announce():
                self._index.announce(job, self._name)
                if job.meta:
                    self._put_script()
            case Verify():
                Download(self._index, job.record, self._folder).verify(throttle)
            case Prune():
                if job.expired or job.is_abandoned:
                    self._uploader.forget(job.record)
                return prune(self._index, job, partial(require_present, self._index))
            case Rebase():
                self._uploader.rebase(job)
        return None

    def _put_script(self) -> None:
        """Store the restore script. The package has it too, so a failure must not stop uploads."""
        script = Path(__file__).with_name(layout.SCRIPT).read_bytes()
        with suppress(OperationFailed):  # Keys for one prefix may get 403 for a missing object.
            if self._index.backend.size(layout.SCRIPT) == len(script):
                return
        try:
            self._index.put(layout.SCRIPT, script)
        except OperationFailed as error:
            log.warning("the bucket does not take %s, so use the package's: %s", layout.SCRIPT, error)

    def _download(self, record: Record) -> Download:
        return Download(self._index, record, self._folder, self._store)

    def _fetch(self, job: FetchChunks, copied: Callable[[int], None], throttle: Throttle) -> None:
        record, written = job.record, list[int]()

        def accept(index: int, chunk: memoryview) -> bool:
            if not self._store.verify_and_write(record.root, index, chunk, None):
                return False
            written.append(index)
            if len(written) * record.chunk_size >= PART_BYTES:
                copied(set_of(written))
                written.clear()
            return True

        download = self._planned.pop(record, None) or self._download(record)
        download.fetch(bits_of(job.chunks), accept, throttle)
        if written:
            copied(set_of(written))
