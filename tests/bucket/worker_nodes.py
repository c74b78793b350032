"""Bucket workers on stores in memory."""

import random
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

from ringgossip.bucket.backend import Backend, Counted, listing
from ringgossip.bucket.folder import FolderBackend
from ringgossip.bucket.rules import jobs
from ringgossip.bucket.rules.jobs import Failed, Uploaded
from ringgossip.bucket.worker import Worker
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.games.collecting.ledger import GameLedger
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from tests.helpers.artifacts import Origin
from tests.helpers.stores import manifest_of

CHUNK = 65536
ALICE = Origin()


class Node:
    """A worker on a store in memory that holds only the newest version, as a real one soon does."""

    def __init__(self, backend: Backend, folder: Path) -> None:
        self.backend = Counted(lambda: backend)
        self._folder = folder
        ledger = GameLedger(folder, self._path_of, lambda record: self._content(record.root)[1])
        self.worker = Worker(self.backend, "alice", self, folder, ALICE.signer.verify_record, ledger)
        self.rebases = True  # whether `publish` stores a new base when one is due
        self.is_urgent = False
        self.held: dict[bytes, tuple[bytes, Manifest]] = {}
        self.last: Record | None = None
        self._partial: tuple[bytearray, Manifest]

    def _content(self, root: bytes) -> tuple[bytes, Manifest]:
        if root not in self.held:
            raise StoreError("not here")
        return self.held[root]

    def _path_of(self, record: Record) -> Path:
        self._folder.mkdir(exist_ok=True)
        (path := self._folder / f"{record.root.hex()}.db").write_bytes(self._content(record.root)[0])
        return path

    def pages(self, root: bytes, positions: Iterable[tuple[int, int]]) -> list[bytes]:
        return [self._content(root)[1].page(*position) for position in positions]

    def read_chunk(self, root: bytes, index: int) -> memoryview:
        return memoryview(self._content(root)[0])[index * CHUNK : (index + 1) * CHUNK]

    def verify_and_write(self, root: bytes, index: int, data: memoryview, hash_: None) -> bool:
        self._partial[0][index * CHUNK : index * CHUNK + len(data)] = data
        return hash_bytes(data) == self._partial[1].chunk_hash(index)

    def publish(self, data: bytes, name: str = "games.db", kind: str = "games", **more: Any) -> Record:
        manifest, before = manifest_of(data, CHUNK), self.last
        self.held = {manifest.root: (data, manifest)}
        self.last = ALICE.record(manifest, name, kind, sequence=before.sequence + 1 if before else 1, **more)
        previous = entry_of(before) if before else b""
        self.result = self.worker.run(
            jobs.Upload(self.last, ALICE.signer.certificate.der, previous, is_urgent=self.is_urgent)
        )
        assert isinstance(self.result, Uploaded), self.result
        if self.result.needs_base and self.rebases:
            assert self.worker.run(jobs.Rebase(self.last)) is None
        return self.last

    def bases(self) -> list[int]:
        return [int(key.split("@")[1][:16]) for key in self.keys("files")]

    def fetch(self, record: Record) -> bytes | Failed:
        manifest = self.worker.run(jobs.FetchManifest(record))
        if not isinstance(manifest, Manifest):
            return manifest
        self._partial, copied = (bytearray(record.size), manifest), []
        failed = self.worker.run(jobs.FetchChunks(record, 2**manifest.chunk_count - 1), copied.append)
        assert failed or sum(copied) == 2**manifest.chunk_count - 1
        return failed or bytes(self._partial[0])

    def newest(self, record: Record, history: bool = False):
        return self.worker.run(jobs.Describe((record.key.hash,), history)).artifacts[0]

    def keys(self, folder: str) -> list[str]:
        return [one.key for one in listing(self.backend, folder)]


def pair(backend: Backend | Path, tmp_path: Path) -> tuple[Node, Node]:
    backend = FolderBackend(backend) if isinstance(backend, Path) else backend
    return Node(backend, tmp_path / "writer"), Node(backend, tmp_path / "reader")


def history(writer: Node, path: Path, *changes: str) -> None:
    """Publish a version after each change."""
    for change in changes:
        with closing(sqlite3.connect(path)) as database:
            database.executescript(f"{change}; PRAGMA user_version = {random.getrandbits(30)}")
            [[total]] = database.execute("SELECT count(*) FROM games")
        # The ledger gets the count, but the records show no loss.
        writer.publish(path.read_bytes(), metadata={"games_total": total, "games_completed": 0})


def kept(reader: Node, newest: Record) -> list[int]:
    return sorted(one.sequence for one in reader.newest(newest, history=True).records[1:])
