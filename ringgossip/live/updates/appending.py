"""Extend the replica of a growing file in place, so that a version costs only its appended bytes.

The download borrows the replica's whole chunks, and fetches the rest into its partial file. Then:

    1. point the partial file's index row at the replica's inode, which announces the append
    2. give the old version a private hard link, through which it is read as a prefix
    3. append the verified bytes, and fsync
    4. record the new version instead of the old one in the index

After a crash between 1 and 4, `undo_appends` truncates the replica to the old version. A replica that must
not change is replaced as usual, by a partial file into which the borrowed chunks are copied first.
"""

import contextlib
import errno
import os
import sqlite3
from secrets import token_hex

from ringgossip._base.bit_set import BitSet, full_set
from ringgossip._base.durable import sync_file
from ringgossip._base.log import log
from ringgossip.content.chunks import chunk_count
from ringgossip.content.descent import is_overwritten
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import FILE_EPOCH, Record
from ringgossip.errors import StoreError
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.delivered import Content, epoch_of
from ringgossip.storage.files.appending import Chunks, append
from ringgossip.storage.files.disk import Signature, remove, set_mtime, store_error
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.incoming.partial import ChunkDonor, Partial
from ringgossip.storage.incoming.spares import same_chunks
from ringgossip.storage.index import tables
from ringgossip.storage.layout import Space

_APPEND = os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


def _grows(record: Record) -> bool:
    if is_named_kind(record.kind):
        return FILE_EPOCH in record.metadata  # Otherwise a program has registered that kind, in another run.
    return KINDS[record.kind].appends


def _extendable(holdings: Holdings, record: Record) -> StoredFile | None:
    """Return the replica that `record` may extend, provided that it begins with the same bytes."""
    before = holdings.table.before(record) if _grows(record) else None
    if before is None or record.attrs.versions > 1 or is_overwritten(before, record):
        return None
    stored, *older = holdings.table.versions(record.key)
    if stored.kind is not StoredFileKind.REPLICA or stored.predecessors or record.size <= stored.size:
        return None
    if not _is_same_log(before, record) and not _is_cheaper(stored, record):
        return None
    return stored if holdings.reader.is_unchanged(stored) and not _has_users_link(stored, older) else None


def _is_same_log(before: Record, record: Record) -> bool:
    """Return whether the author has only appended. A program may follow the replica, like `tail -f`."""
    return bool(epoch_of(record)) and epoch_of(before) == epoch_of(record)


def _is_cheaper(stored: StoredFile, record: Record) -> bool:
    # Appended bytes are written twice, so a file that more than doubles is cheaper to copy.
    return record.chunk_size == stored.chunk_size <= stored.size and record.size <= 2 * stored.size


def _has_users_link(stored: StoredFile, older: list[StoredFile]) -> bool:
    prefixes = [other for other in older if other.kind is StoredFileKind.PREFIX]
    ours = sum(prefix.signature.inode == stored.signature.inode for prefix in prefixes)
    try:
        return stored.path.lstat().st_nlink != 1 + ours
    except OSError:
        return True


def _continues(chunks: Chunks, old: StoredFile) -> bool:
    if old.chunk_size == chunks.manifest.chunk_size:
        return chunks.begin_with(Content(old.root.hex(), old.size, old.chunk_size))
    try:  # The log has outgrown its chunk size, so the hashes cannot be compared.
        with old.path.open("rb", buffering=0) as file:
            return chunks.begin_with_file(file.fileno(), old.size)
    except OSError:
        return False


def find_prefix(holdings: Holdings, record: Record, manifest: Manifest) -> ChunkDonor | None:
    """Open the replica whose whole chunks a download can borrow, if there is one."""
    stored = _extendable(holdings, record)
    theirs = None if stored is None else holdings.manifests.get(stored.root)
    if stored is None or theirs is None or stored.chunk_size != record.chunk_size:
        return None
    count = stored.size // stored.chunk_size
    if not count or full_set(count) & ~same_chunks(manifest, theirs).as_int():
        return None
    try:
        return ChunkDonor(stored.open(), full_set(count))
    except OSError:
        return None


def extend(holdings: Holdings, record: Record, partial: Partial, space: Space) -> StoredFile | None:
    """Append a complete download to the replica; return the new file, or None if it must be replaced.

    Raises `StoreError`, and the replica is then the old version.
    """

    def read(index: int) -> memoryview:
        view = memoryview(bytearray(partial.length(index)))
        partial.read(index, view)
        return view

    old = _extendable(holdings, record)
    if old is None:
        return None
    partial.verify()
    chunks = Chunks(partial.manifest, read)
    if not _continues(chunks, old):
        return None
    path = old.path
    link = holdings.layout.partial / f"{token_hex(8)}.prefix"
    with contextlib.ExitStack() as stack:
        try:
            # The download reserved the whole size, of which it has not used the borrowed part.
            if record.size - old.size > space.room() + partial.borrowed.bit_count() * record.chunk_size:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            stack.callback(os.close, fd := os.open(path, _APPEND))
            intent = tables.PartialRow(record, old.signature.inode, BitSet(partial.written.length).packed())
            holdings.index.ask(lambda database: tables.put_partial(database, intent))
            with holdings.renaming, old.rewriting:
                if old.unsure or not Signature.of(os.fstat(fd)).same_file(old.signature):
                    return None
                os.link(path, link, follow_symlinks=False)
                old.path, old.kind = link, StoredFileKind.PREFIX
        except OSError as problem:
            log.info("%s is copied: %s", path, store_error(problem, "it cannot be extended in place"))
            return None
        try:
            append(fd, chunks, old.size)
            set_mtime(fd, record.attrs.modified_ns)
            sync_file(fd)
            signature = Signature.of(os.fstat(fd))
            new = StoredFile(StoredFileKind.REPLICA, path, signature, record.root, record.chunk_size)
            if new.size != record.size:
                raise StoreError(f"{path} was changed by another program")
            _commit(holdings, record, old, new)
        except (OSError, StoreError) as problem:
            with holdings.renaming, old.rewriting, contextlib.suppress(OSError):
                old.path, old.kind = path, StoredFileKind.REPLICA
                remove(path if old.forgotten else link)
                _truncate_back(fd, old.signature)
            if isinstance(problem, OSError):
                raise store_error(problem, f"{path} cannot be extended") from None
            raise
    return new


def _commit(holdings: Holdings, record: Record, old: StoredFile, new: StoredFile) -> None:
    """Record the new version. The old one stays readable until it is dropped, or the process ends."""
    # What an earlier process wrote is still hashed before it is sent, unless `_continues` has just done so.
    if old.verified is not None and old.chunk_size == new.chunk_size:
        whole = full_set(old.size // old.chunk_size)
        new.verified = BitSet.of(chunk_count(new.size, new.chunk_size), old.hashed & whole)
    row, outgrown = holdings.copies.row(record, new), list(old.records)

    def work(database: sqlite3.Connection) -> None:
        holdings.manifests.ensure(database, record.root)
        tables.drop_partial(database, record.root)
        tables.put_holding(database, row)
        for held in outgrown:
            tables.drop_holding(database, held)

    holdings.index.ask(work)
    holdings.table.link(record, new)


def _truncate_back(fd: int, signature: Signature) -> None:
    os.ftruncate(fd, signature.size)
    set_mtime(fd, signature.mtime)
    sync_file(fd)


def undo_appends(holdings: Holdings) -> None:
    """At startup, truncate each replica whose append was interrupted to the version in the index."""
    intents = {(row.record.key, row.inode): row.record for row in holdings.index.ask(tables.partials)}
    for row in holdings.index.ask(lambda database: list(tables.holdings(database))) if intents else ():
        longer = intents.get((row.record.key, row.signature.inode))
        if longer is None or row.stored_as != StoredFileKind.REPLICA or not _grows(longer):
            continue
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:  # It then counts as damaged.
            stack.callback(os.close, fd := os.open(holdings.layout.found(row.path), _APPEND))
            if row.record.size < os.fstat(fd).st_size <= longer.size:
                _truncate_back(fd, row.signature)
