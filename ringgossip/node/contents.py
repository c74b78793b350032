"""Read local artifacts for HTTPS clients. Every chunk is verified, and this node's send limits apply."""

import hashlib
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from functools import partial

import trio

from ringgossip._base.bounded import put_newest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import OperationFailed
from ringgossip.identity.certificate import NodeCertificate, expired
from ringgossip.identity.readers import Reader
from ringgossip.net.tls import HttpsPort
from ringgossip.protocol.core import NEVER
from ringgossip.runtime.engine import Engine

Spans = Sequence[tuple[int, int]]
_Reading = trio.MemoryReceiveChannel[memoryview | Exception]

_HASHED_AT_ONCE = 1 << 25  # Bytes hashed in one step. This is a multiple of every chunk size.
_MAX_CACHED_HASHES = 1000
_READ_BYTES = 1 << 20  # Bytes read from disk per call, rounded to whole chunks.


class Contents:
    """Read access to this node's complete versions, and the checks that the HTTPS port needs."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._started = int(time.time())
        self._hashes: dict[tuple[bytes, tuple[tuple[int, int], ...]], str] = {}
        self._hashing = trio.Lock()
        self._folder: tuple[bytes, Mapping[str, Spans]] | None = None  # cache of the last folder listing

    @property
    def port(self) -> HttpsPort | None:
        """The HTTPS port, if there is one."""
        return self._engine.web

    def all(self) -> list[Record]:
        """Return the newest complete local version of every listed artifact."""
        return [record for record in self._engine.core.query.all_visible() if self._is_listed(record)]

    def key_of(self, path: str) -> ArtifactKey:
        """Parse `kind/origin/name`. Raises `UsageError`."""
        return ArtifactKey.parse(path, self._engine.core.query.kinds)

    def find(self, key: ArtifactKey) -> Record | None:
        """Return the newest complete local version of an artifact; None if it is missing or unlisted."""
        record = self._engine.core.query.visible(key)
        return record if record is not None and self._is_listed(record) else None

    def _is_listed(self, record: Record) -> bool:
        query = self._engine.core.query
        return not query.unlisted(record) and not query.is_unlisted(record.key)

    def published_at(self, record: Record) -> int:
        """Return when a version was published, in Unix seconds; if it has no time, our copy's mtime."""
        if record.attrs.published_at:
            return record.attrs.published_at // 1000
        signature = None if record.is_folder else self._engine.store.signature_of(record)
        return self._started if signature is None else signature.mtime // 10**9

    def holders(self, key: ArtifactKey) -> tuple[str, ...]:
        """Return the other nodes that hold an artifact's newest version; empty if unknown or unlisted."""
        core = self._engine.core
        record = core.query.record(key)
        if record is None or core.query.unlisted(record):
            return ()
        return core.query.artifact_view(record).holders

    def why_refused(self, certificate: NodeCertificate) -> str | None:
        """Return why the holder of a verified certificate is no member now; None if it is one."""
        query = self._engine.core.query
        if query.revocation(certificate) is not None:
            return f"the certificate of {certificate.name} was replaced or retired"
        if expired(query.extended(certificate), time.time()):
            return f"the certificate of {certificate.name} has expired, or is not valid yet"
        return None

    def reader_of(self, certificate: NodeCertificate) -> Reader | None:
        """Return what restricts the reads of a member; None if it may read everything."""
        return self._engine.core.query.reader_of(certificate)

    def count_refused(self) -> None:
        """Count a request without the right certificate or token."""
        self._engine.count("https_refused")

    def is_budget_spent(self) -> bool:
        """Return whether this node's send budget is exhausted."""
        return self._engine.core.query.seconds_until_may_send(trio.current_time()) == NEVER

    async def files_of(self, record: Record) -> Mapping[str, Spans]:
        """Return the files of a folder artifact, as path -> byte spans in its content."""
        if self._folder is None or self._folder[0] != record.root:
            store = self._engine.store

            def list_files() -> dict[str, Spans]:
                listing = store.listing(record)
                if listing is None:
                    return {}
                ranges = zip(listing.entries, listing.entry_ranges(), strict=True)
                return {entry.path: spans for entry, spans in ranges if entry.is_file}

            self._folder = record.root, await self._engine.pools.index.call(list_files)
        return self._folder[1]

    async def sha256(self, record: Record, spans: Spans) -> str:
        """Return the SHA-256 of the given spans, as `sha256sum` would. Raises `StoreError`."""
        key = (record.root, tuple(spans))
        async with self._hashing:  # one at a time: a large file takes minutes
            if key not in self._hashes:
                found = hashlib.sha256()
                for start, stop in spans:
                    for first in range(start - start % record.chunk_size, stop, _HASHED_AT_ONCE):
                        part = max(start, first), min(stop, first + _HASHED_AT_ONCE)
                        await self._engine.pools.downloads.call(partial(self._hash, record, found, *part))
                put_newest(self._hashes, key, found.hexdigest(), _MAX_CACHED_HASHES)
            return self._hashes[key]

    def _hash(self, record: Record, found: hashlib._Hash, start: int, stop: int) -> None:
        size = record.chunk_size
        buffer = memoryview(bytearray(size))
        for index in range(start // size, -(-stop // size)):
            chunk = self._engine.store.read_chunk(record.root, index, buffer)
            found.update(chunk[max(0, start - index * size) : stop - index * size])

    async def read(self, record: Record, spans: Spans) -> AsyncGenerator[memoryview]:
        """Yield the bytes of a version in the given (start, stop) spans.

        Raises `StoreError` if the copy is gone or damaged, and `OperationFailed` if the send budget runs out.
        """
        for start, stop in spans:
            async with aclosing(self._read(record, start, stop)) as pieces:
                async for piece in pieces:
                    yield piece

    async def _read(self, record: Record, start: int, stop: int) -> AsyncGenerator[memoryview]:
        engine, size = self._engine, record.chunk_size
        step = max(1, _READ_BYTES // size)
        firsts = range(start // size, -(-stop // size), step)
        # Double buffering: read into one buffer while the other is sent.
        buffers = [memoryview(bytearray(step * size)) for _ in firsts[:2]]

        def begin(number: int) -> _Reading | None:
            if number >= len(firsts):
                return None
            chunks = range(firsts[number], min(firsts[number] + step, firsts.stop))
            return _begin_reading(engine, record, chunks, buffers[number % 2])

        pending = begin(0)
        for number, first in enumerate(firsts):
            assert pending is not None
            data = await pending.receive()
            if isinstance(data, Exception):
                raise data
            pending = begin(number + 1)
            piece = data[max(0, start - first * size) : stop - first * size]
            wait = engine.core.query.seconds_until_may_send(trio.current_time())
            if wait == NEVER:
                raise OperationFailed("the budget of this node is spent")
            await trio.sleep(wait)
            yield piece
            engine.perform(engine.core.sent(len(piece), trio.current_time()))
            engine.count("https_bytes_sent", len(piece))


def _begin_reading(engine: Engine, record: Record, chunks: range, buffer: memoryview) -> _Reading:
    """Read chunks into a buffer in a worker thread; the channel then has their bytes, or the error."""

    def read() -> memoryview:
        done = 0
        for index in chunks:
            done += len(engine.store.read_chunk(record.root, index, buffer[done:]))
        return buffer[:done]

    send, receive = trio.open_memory_channel[memoryview | Exception](1)
    engine.pools.downloads.submit(read, send.send_nowait, send.send_nowait)
    return receive
