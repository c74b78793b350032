"""Serve a version from the user's file in place of a commit's private copy, and let go of such copies."""

from collections.abc import Set
from functools import partial
from pathlib import Path

from ringgossip._base.signature import Signature
from ringgossip.content.record import Record
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.recently_hashed import mark_fresh, shows_writes
from ringgossip.storage.index import tables
from ringgossip.storage.published.sources import Sources


def move_source(
    holdings: Holdings, sources: Sources, record: Record, copy: Path, path: Path, signature: Signature
) -> bool:
    """Switch from `copy` to the file at `path`; return False unless that is still as it was copied."""
    old = holdings.table.version(record)
    if old is None or old.path != copy or old.size != signature.size:
        return False
    new = StoredFile(StoredFileKind.USER, path, signature, old.root, old.chunk_size, listing=old.listing)
    try:
        found, new.entry_signatures = new.inspect()
    except OSError:
        return False
    if found != signature or not holdings.copies.replace(old, new):
        return False
    if shows_writes(old):
        mark_fresh(new)  # It had no writer when it was copied, so the next save's deltas need not hash it.
    holdings.index.call(
        partial(tables.move_source, kind=record.kind, old=str(copy), new=str(path), state=signature.pack())
    )
    for version in list(new.records):
        holdings.index.call(partial(tables.put_holding, row=holdings.copies.row(version, new)))
        sources.watch(version, str(path))
    return True


def release_sources(holdings: Holdings, kind: str, paths: Set[Path]) -> Set[Path]:
    """Close and forget those of these files that serve no version, and return them for their deletion."""
    in_paths = (stored for stored in holdings.table.all_files() if stored.path in paths)
    stored_files = [stored for stored in in_paths if stored.kind is StoredFileKind.USER]
    unused = paths - {stored.path for stored in stored_files if stored.records}
    for stored in stored_files:
        if stored.path in unused:  # It is only a delta base.
            holdings.files.reopen(stored)
    if unused:  # This also waits for the rows of `move_source`.
        holdings.copies.tidy(partial(tables.drop_sources, kind=kind, paths=list(map(str, unused))))
    return unused
