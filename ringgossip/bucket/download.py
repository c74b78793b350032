"""Read one version from a bucket: its manifest, then any of its chunks.

The manifest is verified against the signed record, and each chunk against the manifest. For a database, the
patches are first applied to a sparse temporary file, which is then laid over the base chunk by chunk. If this
node holds a version in the middle of the chain, that version takes the place of the base.
"""

import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import islice, takewhile
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from ringgossip.bucket import layout
from ringgossip.bucket.backend import PART_BYTES, Bytes, Missing, listing, prefetched
from ringgossip.bucket.index import Damaged, Index, Throttle, unthrottled
from ringgossip.bucket.layout import Description, ObjectFormat, RecordObject
from ringgossip.bucket.patches import PAGE_BYTES, read_patch
from ringgossip.content.chunks import HASH_BYTES, chunk_count, chunk_length, hash_bytes
from ringgossip.content.folders import MAX_LISTING_BYTES, TRAILER_BYTES, Listing, read_listing
from ringgossip.content.manifest import HASHES_PER_PAGE, Manifest
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, PeerMisbehaved, StoreError
from ringgossip.protocol.replicas.holdings.replica_map import entry_of

CHANGE_BYTES: Final = 4 + HASH_BYTES  # one (index, hash) in the record object of a patch
_PARTS_AT_ONCE: Final = 4
_PROBED_FILES: Final = 16  # of a folder. Lifecycle rules select by age and size, so these are the largest.


class Content(Protocol):
    """The part of the local store that reads content. Both methods raise `StoreError`."""

    def pages(self, root: bytes, positions: Iterable[tuple[int, int]]) -> list[bytes]: ...

    def read_chunk(self, root: bytes, index: int) -> memoryview: ...


def local_manifest(content: Content, record: Record) -> Manifest:
    """Return the manifest of a version from the local store."""
    pages = range(-(-chunk_count(record.size, record.chunk_size) // HASHES_PER_PAGE))
    hashes = b"".join(content.pages(record.root, [(0, page) for page in pages]))
    return Manifest(record.size, record.chunk_size, hashes)


class Link(NamedTuple):
    """A verified record object of a chain, with its manifest or the changes to its parent's."""

    stored: RecordObject
    description: Description
    manifest: bytes


class _Range(NamedTuple):
    link: Link
    key: str  # empty for a range of a folder's listing
    start: int
    length: int


class Download:
    """One version in the bucket. Any method may raise `Damaged`, after the index has learned of it."""

    def __init__(self, index: Index, record: Record, scratch: Path, content: Content | None = None) -> None:
        """Read the manifest. Without `content`, everything comes from the bucket."""
        self.record = record
        self._index = index
        self._scratch = scratch
        self._content: Content | None = None  # set if a local version serves as the base
        self._throttle: Throttle = unthrottled
        self.listing: Listing | None = None
        self.chain = index.chain(entry_of(record))
        try:
            self.links = self._read_links(content)
            self._base_manifest, self.manifest = self._assemble()
        except Damaged as damage:
            index.condemn(self.chain, damage)
            raise

    # --- the manifest -----------------------------------------------------------------------------

    def _read_links(self, content: Content | None) -> list[Link]:
        """Return the base and then the patches, oldest first."""
        links = []
        # An `ObjectFormat.SAME` version has the content of an older one, so it adds no data to read.
        needed = [stored for stored in self.chain if stored.form is not ObjectFormat.SAME]
        for link in prefetched(self._read_link, needed, self._index.threads):
            if content is not None and (local := _held(content, link.description.record)) is not None:
                self._content = content
                links.append(link._replace(manifest=local.hashes))
                break
            links.append(link)
        return links[::-1]

    def _read_link(self, stored: RecordObject) -> Link:
        description, start, first = self._index.read(stored)
        record, length = description.record, description.manifest_bytes
        most = chunk_count(record.size, record.chunk_size) * CHANGE_BYTES
        too_long = length > most + (MAX_LISTING_BYTES + TRAILER_BYTES) * record.is_folder
        if too_long or (stored.form is ObjectFormat.PATCH and record.is_folder):
            raise Damaged(f"{stored.key} has an invalid manifest", stored)
        link = Link(stored, description, b"")
        rest = map(self._get, _ranges(link, stored.key, start + len(first), length - len(first)))
        return link._replace(manifest=b"".join((first[:length], *rest)))

    def _assemble(self) -> tuple[Manifest, Manifest]:
        """Return the manifests of the base and of the version."""
        base, *patches = self.links
        record = base.description.record
        end = chunk_count(record.size, record.chunk_size) * HASH_BYTES
        first = _verified(base, base.manifest[:end])
        if record.is_folder and self._content is None:
            try:
                self.listing = read_listing(base.manifest[end:], record.size, record.chunk_size)
            except ArtifactRefused as error:
                raise Damaged(f"{base.stored.key} is invalid: {error}", base.stored) from None
        last = first
        if patches:
            try:
                last = _verified(patches[-1], _changed(first.hashes, patches))
            except Damaged:
                hashes = first.hashes
                for patch in patches:  # Verify every step, to find the first wrong one.
                    hashes = _verified(patch, _changed(hashes, [patch])).hashes
                raise
        if last.root != self.record.root:
            raise Damaged(f"{self.chain[0].key} builds on other content", self.chain[0])
        return first, last

    # --- the content ------------------------------------------------------------------------------

    def verify(self, throttle: Throttle) -> None:
        """Download everything and check every byte."""
        self.fetch(range(self.manifest.chunk_count), self._matches, throttle)

    def _matches(self, index: int, chunk: memoryview) -> bool:
        return hash_bytes(chunk) == self.manifest.chunk_hash(index)

    def fetch(
        self, indices: Iterable[int], accept: Callable[[int, memoryview], object], throttle: Throttle
    ) -> None:
        """Pass these chunks, in ascending order, to `accept`, which returns whether a chunk is right."""
        record, self._throttle = self.record, throttle
        try:
            with ExitStack() as stack:
                overlay = None
                if len(self.links) > 1:
                    self._scratch.mkdir(exist_ok=True)
                    file = stack.enter_context(tempfile.TemporaryFile(dir=self._scratch, buffering=0))
                    overlay = _Overlay(file.fileno(), record.size)
                    self._apply_patches(overlay)
                for index, old in self._base_chunks(list(indices)):
                    length = chunk_length(index, record.size, record.chunk_size)
                    chunk = old if overlay is None else overlay.apply(old, index * record.chunk_size, length)
                    if not accept(index, chunk):
                        raise self._blame(index, old)
        except Damaged as damage:
            self._index.condemn(self.chain, damage)
            raise

    def _blame(self, index: int, old: memoryview) -> Damaged:
        """Return the error for a chunk that failed verification."""
        base, manifest = self.links[0], self._base_manifest
        if len(self.links) > 1 and (not old or hash_bytes(old) == manifest.chunk_hash(index)):
            return Damaged(
                f"the patches up to {_patch_key(self.links[-1])} give wrong bytes", self.links[-1].stored
            )
        record = base.description.record
        where = layout.files_of(record) if record.is_folder else layout.file_key(record)
        return Damaged(f"{where} is damaged: chunk {index} is not what was signed", base.stored)

    def _apply_patches(self, overlay: _Overlay) -> None:
        plans = [list(_ranges(link, _patch_key(link), 0, self._patch_bytes(link))) for link in self.links[1:]]
        pieces = prefetched(self._get, (one for plan in plans for one in plan), _PARTS_AT_ONCE)
        for link, plan in zip(self.links[1:], plans):
            try:
                for offset, data in read_patch(_Pieces(pieces, len(plan)), link.description.record.size):
                    overlay.write(offset, data)
            except PeerMisbehaved as error:
                raise Damaged(f"{_patch_key(link)} is damaged: {error}", link.stored) from None

    def _patch_bytes(self, link: Link) -> int:
        if link.description.patch_bytes > 2 * link.description.record.size + PAGE_BYTES:
            raise Damaged(f"{link.stored.key} names a patch that is too large", link.stored)
        return link.description.patch_bytes

    def _base_chunks(self, indices: list[int]) -> Iterator[tuple[int, memoryview]]:
        """Yield the base's chunk for each index; an empty one past its end."""
        base, manifest = self.links[0], self._base_manifest
        step, count = manifest.chunk_size, manifest.chunk_count
        inside = [index for index in indices if index < count]
        if self._content is not None:
            yield from ((index, self._content.read_chunk(manifest.root, index)) for index in inside)
        else:
            groups = _chunk_spans(inside, max(1, PART_BYTES // step))
            spans = [(first * step, min(manifest.size, end * step) - first * step) for first, end in groups]
            ranges = (one for span in spans for one in self._file_ranges(base, *span))
            pieces = prefetched(self._get, ranges, _PARTS_AT_ONCE)
            for start, length in spans:
                parts = []
                while length:
                    parts.append(next(pieces))
                    length -= len(parts[-1])
                data = memoryview(parts[0] if len(parts) == 1 else b"".join(parts))
                yield from (((start + at) // step, data[at : at + step]) for at in range(0, len(data), step))
        yield from ((index, memoryview(b"")) for index in indices[len(inside) :])

    def _file_ranges(self, base: Link, start: int, length: int) -> Iterator[_Range]:
        record = base.description.record
        if self.listing is None:
            yield _Range(base, layout.file_key(record), start, length)
            return
        for part in self.listing.parts(start, length):
            key = "" if part.file < 0 else layout.file_key(record, self.listing.entries[part.file].path)
            yield _Range(base, key, part.offset, part.length)

    def _get(self, wanted: _Range) -> Bytes:
        if not wanted.key:
            assert self.listing is not None
            return self.listing.packed[wanted.start : wanted.start + wanted.length]
        parts, at, end = [], wanted.start, wanted.start + wanted.length
        while at < end:
            length = self._throttle(end - at)
            parts.append(_read(self._index, wanted.link.stored, wanted.key, at, length))
            if len(parts[-1]) != length:
                raise Damaged(f"{wanted.key} is truncated", wanted.link.stored)
            at += length
        return parts[0] if len(parts) == 1 else b"".join(parts)


def _read(index: Index, stored: RecordObject, key: str, start: int, length: int) -> Bytes:
    try:
        return index.backend.get(key, start, length)
    except Missing as error:
        raise Damaged(str(error), stored, key) from None


def require_present(index: Index, record: Record) -> list[int]:
    """Check that every object of a version exists, and return the sizes of its patches. Raises `Damaged`.

    An object in an archive class is listed but cannot be read, so one byte of the base and of the oldest
    patch is read. The rest comes from listings: a chain of 10,000 patches takes about 20 requests.
    """
    backend, chain = index.backend, index.chain(entry_of(record))
    oldest_first = (one for one in reversed(chain) if one.form is ObjectFormat.PATCH)
    patches = {layout.patch_key(record.key, patch): patch for patch in oldest_first}
    try:
        base = index.read(chain[-1])[0].record
        sizes = {layout.file_key(base): base.size}
        if base.is_folder and (folder := Download(index, base, Path()).listing) is not None:
            sizes = {layout.file_key(base, one.path): one.size for one in folder.entries if one.is_file}
            found = {one.key: one.size for one in listing(backend, layout.files_of(base))}
            for key, size in sizes.items():
                if key not in found:
                    raise Damaged(f"{key} is missing", chain[-1], key)
                if found[key] != size:
                    raise Damaged(f"{key} has {found[key]} bytes, not {size}", chain[-1])
        largest = sorted(sizes.items(), key=lambda file: -file[1])[:_PROBED_FILES]
        list(prefetched(partial(_probe, index, chain[-1]), largest, min(len(largest), index.threads)))
        if patches:
            # Start before the first patch's folder: SeaweedFS skips a folder that is named as the start.
            after, last = min(patches).rpartition("/")[0][:-1], max(patches)
            listed = takewhile(lambda one: one.key <= last, listing(backend, after.rpartition("/")[0], after))
            sizes = {one.key: one.size for one in listed}
        for key, stored in patches.items():
            if key not in sizes:
                raise Damaged(f"{key} is missing", stored, key)
        for key, stored in islice(patches.items(), 1):
            _read(index, stored, key, 0, 1)
    except Damaged as damage:
        index.condemn(chain, damage)
        raise
    return [sizes[key] for key in patches]


def _probe(index: Index, stored: RecordObject, file: tuple[str, int]) -> None:
    """Read the last byte of a (key, size), which also shows that the object ends there."""
    key, size = file
    if len(_read(index, stored, key, max(0, size - 1), 2)) != min(1, size):
        raise Damaged(f"{key} does not have {size} bytes", stored)


def _held(content: Content, record: Record) -> Manifest | None:
    """Return the manifest of a version that the local store can read, else None."""
    try:
        content.read_chunk(record.root, 0)
        return local_manifest(content, record)
    except StoreError:
        return None


def _patch_key(link: Link) -> str:
    return layout.patch_key(link.description.record.key, link.stored)


def _ranges(link: Link, key: str, start: int, length: int) -> Iterator[_Range]:
    for at in range(start, start + length, PART_BYTES):
        yield _Range(link, key, at, min(PART_BYTES, start + length - at))


def _chunk_spans(indices: list[int], longest: int) -> list[tuple[int, int]]:
    """Group ascending indices into (first, end) spans of at most `longest`."""
    chunk_spans: list[tuple[int, int]] = []
    for index in indices:
        if chunk_spans and chunk_spans[-1][1] == index and index - chunk_spans[-1][0] < longest:
            chunk_spans[-1] = chunk_spans[-1][0], index + 1
        else:
            chunk_spans.append((index, index + 1))
    return chunk_spans


def _verified(link: Link, hashes: bytes) -> Manifest:
    record = link.description.record
    if len(hashes) == chunk_count(record.size, record.chunk_size) * HASH_BYTES:
        manifest = Manifest(record.size, record.chunk_size, hashes)
        if manifest.root == record.root:
            return manifest
    raise Damaged(f"the manifest in {link.stored.key} is not what was signed", link.stored)


def _changed(before: bytes, patches: list[Link]) -> bytes:
    """Apply the patches' changes to concatenated chunk hashes. The result is not verified."""
    hashes = bytearray(before)
    for patch in patches:
        record, changes = patch.description.record, patch.manifest
        for at in range(0, len(changes), CHANGE_BYTES):
            start = int.from_bytes(changes[at : at + 4], "big") * HASH_BYTES
            hashes[start : start + HASH_BYTES] = changes[at + 4 : at + CHANGE_BYTES]  # appends past the end
        del hashes[chunk_count(record.size, record.chunk_size) * HASH_BYTES :]
    return bytes(hashes)


class _Pieces:
    """A readable file made of the next `count` pieces of an iterator."""

    def __init__(self, pieces: Iterator[Bytes], count: int) -> None:
        self._pieces = pieces
        self._count = count
        self._rest = memoryview(b"")

    def read(self, length: int) -> bytes:
        data = b""
        while len(data) < length and (self._rest or self._count):
            if not self._rest:
                self._rest, self._count = memoryview(next(self._pieces)), self._count - 1
            taken = length - len(data)
            data, self._rest = data + self._rest[:taken], self._rest[taken:]
        return data


class _Overlay:
    """The newest content of each page that any patch changed, at its own offset in a sparse file."""

    def __init__(self, descriptor: int, size: int) -> None:
        self._descriptor = descriptor
        self._size = size
        self._written = bytearray(-(-size // PAGE_BYTES))

    def write(self, offset: int, data: bytes) -> None:
        rest = memoryview(data)[: max(0, self._size - offset)]
        first, count = offset // PAGE_BYTES, -(-len(rest) // PAGE_BYTES)
        self._written[first : first + count] = b"\1" * count
        while rest:  # A short write means a full disk, which the next write reports.
            written = os.pwrite(self._descriptor, rest, offset)
            rest, offset = rest[written:], offset + written

    def apply(self, old: memoryview, offset: int, length: int) -> memoryview:
        """Return `length` bytes at `offset`: the changed pages laid over `old`."""
        pages = self._written[offset // PAGE_BYTES : -(-(offset + length) // PAGE_BYTES)]
        if len(old) == length and not any(pages):
            return old
        chunk = bytearray(old[:length]).ljust(length, b"\0")
        for at in (page * PAGE_BYTES for page, written in enumerate(pages) if written):
            data = os.pread(self._descriptor, min(PAGE_BYTES, length - at), offset + at)
            chunk[at : at + len(data)] = data
        return memoryview(chunk)
