"""Read a folder that is one artifact, for its publication.

It is served in place, and must have the same files before and after hashing.
"""

import contextlib
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.folders import Listing, read_listing
from ringgossip.content.kinds.folders import inspect_folder
from ringgossip.content.manifest import Manifest
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.filters import InnerExclusions
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import Kind
from ringgossip.storage.files.disk import (
    Signature,
)
from ringgossip.storage.files.folders import (
    FolderFiles,
    combine_signatures,
    list_source,
)
from ringgossip.storage.files.hashing import Hashing, OnChunk
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.secret_scopes import Area
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.recently_hashed import mark_fresh
from ringgossip.storage.index import tables
from ringgossip.storage.published.opening import locate_inside, unreadable
from ringgossip.storage.published.prepared import ProgressCallback, SourceRead, report_hashed
from ringgossip.storage.published.source_rows import SourceRows
from ringgossip.storage.published.unsigned import Unsigned
from ringgossip.weights.save_encoder import SaveEncoder

_MAX_FILES_CHECKED: Final = 1024  # for writers; a folder with more is a data set


class FolderReader:
    """Validates and hashes folders. Thread-safe."""

    def __init__(self, *, holdings: Holdings, rows: SourceRows, unsigned: Unsigned) -> None:
        self._holdings = holdings
        self._rows = rows
        self._unsigned = unsigned

    def read(
        self,
        rules: Kind,
        top: Path,
        area: Area,
        progress: ProgressCallback | None,
        inside: Path | None,
        excluded: InnerExclusions,
        encoder: SaveEncoder | None,
    ) -> SourceRead:
        """Read the files of a folder that have changed since its last publication."""
        if rules.live and not is_named_kind(rules.name):
            raise ArtifactRefused(f"{top} is a folder: for {rules.name}, publish each file separately")
        locate_inside(inside, top)
        list_files = partial(list_source, area, top, rules.chunk_size, excluded, exact=True)
        try:
            listing, signatures = list_files()
            before = combine_signatures(top, listing, signatures)
            known = self._rows.known(rules, top, before.pack())
            stored = None if known is None else self._unsigned.find_and_reserve(known.root, top, before)
            if known is not None and stored is not None:
                return SourceRead(stored, known, known=True)
            unchanged, overwritten = self._unchanged(rules, top, listing, signatures)
            shows_writes = _shows_writes(top, listing, signatures)
            inspection = inspect_folder(rules.name, top, listing, unchanged)
            with contextlib.closing(FolderFiles(top, listing)) as files:
                hashes = hash_folder(files, unchanged, progress, None if encoder is None else encoder.add)
                manifest = Manifest(listing.size, rules.chunk_size, hashes)
                if list_files() != (listing, signatures):
                    raise ArtifactRefused(
                        f"{top} changed while it was read: publish it when its writer is done"
                    )
                self._holdings.manifests.store(manifest)
                if encoder is not None:
                    encoder.finish(manifest.root)
                packed = b"".join(signature.pack() for signature in signatures)
                self._holdings.index.call(
                    lambda database: tables.put_folder(database, manifest.root, listing.packed, packed)
                )
        except NotADirectoryError:
            raise ArtifactRefused(f"{top} is not a folder, but the name given ends in /") from None
        except OSError as problem:
            raise unreadable(Path(problem.filename or top), problem) from None
        stored = StoredFile(
            StoredFileKind.USER, top, before, manifest.root, rules.chunk_size, listing=listing
        )
        with contextlib.suppress(OSError):
            found, stored.entry_signatures = stored.inspect() if shows_writes else (None, b"")
            if found == before:
                mark_fresh(stored)
        with contextlib.suppress(StoreError):
            # Open the files now, so that this version survives their deletion.
            self._holdings.files.get(stored)
        self._unsigned.refresh(stored)
        row = self._rows.remember(rules, top, before.pack(), stored, inspection)
        return SourceRead(stored, row, overwritten=overwritten)

    def _unchanged(
        self, rules: Kind, top: Path, listing: Listing, signatures: list[Signature]
    ) -> tuple[dict[str, bytes], bool]:
        """Return the files unchanged since the folder was last published, as path -> chunk hashes.

        The hashes are those of the whole chunks that the file fills, concatenated. Also return whether a
        large file was rewritten or replaced: a folder's files are opened by name, so either destroys the old
        version.
        """
        before = self._rows.last(rules, top)
        row = None if before is None else self._holdings.index.read(partial(tables.folder, root=before.root))
        manifest = None if before is None else self._holdings.manifests.get(before.root)
        if row is None or manifest is None or manifest.chunk_size != listing.chunk_size:
            return {}, False
        older = read_listing(row[0], manifest.size, manifest.chunk_size)
        there = dict(zip(_files(older), Signature.unpack_all(row[1]), strict=False))
        now = dict(zip(_files(listing), signatures, strict=True))
        chunks = {older.entries[file].path: (first, count) for file, first, count in older.whole_chunks()}
        both = {path: span for path, span in chunks.items() if path in now and path in there}
        unchanged = {
            path: manifest.hashes[first * HASH_BYTES : (first + count) * HASH_BYTES]
            for path, (first, count) in both.items()
            if now[path] == there[path]
        }
        return unchanged, len(unchanged) < len(both)


def _files(listing: Listing) -> list[str]:
    return [entry.path for entry in listing.entries if entry.is_file]


def _shows_writes(top: Path, listing: Listing, signatures: list[Signature]) -> bool:
    """Return whether each later write to a checkpoint's file changes its times; see `recently_hashed.py`."""
    now = time.time_ns()
    if len(signatures) > _MAX_FILES_CHECKED or not all(signature.is_settled(now) for signature in signatures):
        return False
    return all(has_writer(top / path) is False for path in _files(listing))


def hash_folder(
    files: FolderFiles,
    known: Mapping[str, bytes],
    progress: ProgressCallback | None = None,
    on_chunk: OnChunk | None = None,
) -> bytes:
    """Return the concatenated hashes of all chunks, without reading the whole chunks of `known` files."""
    listing = files.listing
    done = 0

    def hash_range(start: int, length: int) -> bytes:
        with Hashing(files.read_at, length, listing.chunk_size, start, on_chunk) as hashing:
            return hashing.result(partial(report_hashed, progress, listing.size))

    hashes = []
    for file, _, count in listing.whole_chunks():
        length = count * listing.chunk_size
        if (there := known.get(listing.entries[file].path)) is not None and len(there) == count * HASH_BYTES:
            hashes.append(there)
        else:
            hashes.append(hash_range(done, length))
        done += length
    hashes.append(hash_range(done, listing.size - done))
    return b"".join(hashes)
