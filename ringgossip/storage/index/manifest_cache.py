"""Cache the manifests of index.db in memory."""

import sqlite3
from collections import OrderedDict
from functools import partial
from itertools import islice
from pathlib import Path
from threading import RLock
from typing import Final
from weakref import WeakValueDictionary

from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.manifest import HASHES_PER_PAGE, Manifest
from ringgossip.storage.index import manifests
from ringgossip.storage.index.connection import Index, IndexBroken

_CACHE_BYTES: Final = 32 * 2**20
_MIN_CACHED: Final = 3  # Each version of a database needs its own, its predecessor's and its spare's.
_MAX_CACHED: Final = 4096  # Otherwise those of 60,000 small files would stay, long after they have ended.
_MANIFEST_BYTES: Final = 512  # memory overhead per manifest; dominates for small files
_AT_ONCE: Final = 4096  # Manifests with more chunks are indexed one page at a time.


class ManifestCache:
    """An LRU cache of manifests, limited to 32 MiB or three larger manifests. Thread-safe."""

    def __init__(self, index: Index, path: Path) -> None:
        self._index = index
        self._path = path
        self._known: OrderedDict[bytes, Manifest] = OrderedDict()
        # Manifests that were evicted from the cache but are still referenced elsewhere.
        self._in_use: WeakValueDictionary[bytes, Manifest] = WeakValueDictionary()
        self._bytes = 0
        self._lock = RLock()

    def cached(self, root: bytes) -> Manifest | None:
        """Return a manifest if it is in memory; does no I/O."""
        with self._lock:
            manifest = self._known.get(root)
            if manifest is not None:
                self._known.move_to_end(root)
            return manifest or self._in_use.get(root)

    def recent(self) -> list[Manifest]:
        """Return the few manifests that were used last."""
        with self._lock:
            return list(islice(reversed(self._known.values()), _MIN_CACHED))

    def has_chunk(self, root: bytes, index: int, hash_: bytes) -> bool:
        """Return whether chunk `index` of a content has this hash; reads one page of a large manifest.

        The manifests of several 50 GB files do not fit in the cache, and would evict each other at every
        chunk.
        """
        page, position = divmod(index, HASHES_PER_PAGE)
        manifest = self.cached(root)
        if manifest is None and self._index.read(partial(manifests.length, root=root)) <= _CACHE_BYTES // 4:
            manifest = self.get(root)
        if manifest is not None:
            return manifest.hashes.startswith(hash_, index * HASH_BYTES)
        hashes = self._index.read(lambda database: manifests.page_of(database, root, 0, page))
        return hashes is not None and hashes.startswith(hash_, position * HASH_BYTES)

    def get(self, root: bytes, *, stale: bool = False) -> Manifest | None:
        """Return a manifest, or None. With `stale`, one that was stored a moment ago may be missed."""
        if (manifest := self.cached(root)) is not None:
            return manifest
        manifest = self._index.read(lambda database: manifests.get(database, root), stale=stale)
        if manifest is not None:
            if manifest.root != root:
                # Using this manifest would make intact files appear damaged.
                raise IndexBroken(
                    f"{self._path} is damaged: the manifest of {root.hex()[:16]} is not what was signed; "
                    "stop the peer, move that file away and start it again: replicas/ is used as it is"
                )
            self.put(manifest)
        return manifest

    def put(self, manifest: Manifest) -> None:
        with self._lock:
            if manifest.root in self._known:
                return
            self._known[manifest.root] = manifest
            self._bytes += len(manifest.hashes) + _MANIFEST_BYTES
            while len(self._known) > (_MIN_CACHED if self._bytes > _CACHE_BYTES else _MAX_CACHED):
                root, oldest = self._known.popitem(last=False)
                self._in_use[root] = oldest
                self._bytes -= len(oldest.hashes) + _MANIFEST_BYTES

    def store(self, manifest: Manifest, like: bytes = b"") -> None:
        """Write a manifest to the index; later index operations see it.

        `like` is the root of an earlier version, used as the delta base for its pages.
        """
        older = self.cached(like)
        self.put(manifest)
        index = self._index
        if manifest.chunk_count <= _AT_ONCE:
            index.call(lambda database: _store_small(database, manifest))
            return
        # One page at a time, so that other users of the index are not blocked for long.
        for page in index.ask(lambda database: manifests.put(database, manifest, older)):
            index.call(partial(manifests.put_chunks, page=page))

    def ensure(self, database: sqlite3.Connection, root: bytes) -> None:
        """Within an index operation, rewrite a manifest whose asynchronous `store` hit a full disk."""
        if not manifests.has(database, root) and (manifest := self.cached(root)) is not None:
            _store_small(database, manifest)


def _store_small(database: sqlite3.Connection, manifest: Manifest) -> None:
    for page in manifests.put(database, manifest):
        if not manifest.is_tiny:  # A tiny file is found by its root.
            manifests.put_chunks(database, page)
