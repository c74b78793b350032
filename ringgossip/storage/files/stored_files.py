"""The files and folders that store contents, and the cache of their descriptors."""

import math
import os
import resource
import stat
from collections import OrderedDict
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import takewhile
from pathlib import Path
from threading import Lock, RLock
from typing import Final

from ringgossip._base.bit_set import BitSet
from ringgossip._base.clock import monotonic
from ringgossip.content.chunks import chunk_count
from ringgossip.content.folders import Gaps, Listing
from ringgossip.content.record import Record
from ringgossip.storage.files.dense import DENSE_SUFFIX, DenseFile
from ringgossip.storage.files.disk import SIGNATURE_BYTES, AnyFile, ChunkChanged, Handle, Signature
from ringgossip.storage.files.folders import FolderFiles, combine_signatures, folder_signature, survey
from ringgossip.storage.files.history_entries import Entry
from ringgossip.storage.files.openers import hides_open_files

MAX_OPEN: Final = 256  # descriptors cached for serving chunks
# After this, a replica is closed. Each new backup holder reads some databases of gone authors, once.
IDLE_SECONDS: Final = 10.0
_SHARE: Final = 4  # Use at most 1/4 of RLIMIT_NOFILE; connections and databases need the rest.


class StoredFileKind(StrEnum):
    """Whose file it is, and what may be done with it."""

    USER = "user"  # The user's file, served in place; never changed, moved or deleted.
    CLONE = "clone"  # Our reflink or copy of a user's file.
    SNAPSHOT = "snapshot"  # Our snapshot of a live database.
    CHANGES = "changes"  # Our delta file: the chunks that differ from a base snapshot, or from a `LIVE` file.
    LIVE = "live"  # The user's changing file below an overlay; never in the table or the index.
    REPLICA = "replica"  # A downloaded copy, visible to users.
    KEPT = "kept"  # A formerly visible version, at `<name>@<sequence>`.
    PACKED = "packed"  # A received version that is now an entry of the history (`holdings/history.py`).
    PREFIX = "prefix"  # The start of a replica that has grown since, at a private hard link; never indexed.
    UNDO = "undo"  # The `own` chunks that updates in place have overwritten in a replica; never indexed.

    @property
    def is_received(self) -> bool:
        return self in (StoredFileKind.REPLICA, StoredFileKind.KEPT)


@dataclass(slots=True, eq=False)
class StoredFile:
    """A file that stores the content `root`, and the versions (`records`) that it is the copy of.

    `verified` holds the chunks that are served without hashing; None means all, because this process
    wrote or hashed them. A user's file and a prefix are hashed at every verified read. A stored file with
    `base` is a delta file: it stores only its `own` chunks, and the others come from the content `base`. With
    `source` instead, it is an overlay, and they come from the user's file (`snapshots/overlays.py`).

    `unsure`: the file has the right size, but its mtime or inode changed since it was last verified. Another
    program wrote to it, or the data folder was moved or restored. The scrubber hashes it soon.
    """

    kind: StoredFileKind
    path: Path
    signature: Signature
    root: bytes
    chunk_size: int
    predecessors: set[Record] = field(default_factory=set)  # those of `records` that are kept predecessors
    records: list[Record] = field(default_factory=list)
    verified: BitSet | None = None
    own: BitSet | None = None
    base: bytes | None = None
    source: StoredFile | None = None
    entry: Entry | None = None  # of a `PACKED` file, which has no `own` chunks
    stays_whole: bool = False  # An entry would not be much smaller.
    overwritten_at: float = math.inf  # when `source` first lacked a chunk, on the monotonic clock
    unsure: bool = False
    complained: bool = False  # A read error was already reported.
    forgotten: bool = False  # Set once the file is dropped, after which its handles must not be cached.
    listing: Listing | None = None  # set for a folder
    entry_signatures: bytes = b""  # packed; set for a folder that has been inspected
    is_database: bool = False
    deleted: bool = False  # The user deleted the file, so it exists only while we hold it open.
    blocks_removal: bool = False  # While it is open, the user cannot remove its folder.
    descriptors: int = 1  # file descriptors held by its open handle
    used_as_base: float = -math.inf  # when we last made a delta from it, on the monotonic clock
    read_at: float = -math.inf  # when its cached handle was last used, likewise
    fresh_until: float = -math.inf  # see `holdings/recently_hashed.py`; on the monotonic clock
    patched: bool = False  # It was downloaded as deltas of the previous version.
    own_ctime: int = 0  # The ctime that our own last change left; any other means a foreign change.
    # Held to open the file, to update it in place, and to change its `path`: a thread that opens the old path
    # would find no file there, or the next version. Take `renaming` first.
    rewriting: RLock = field(default_factory=RLock)

    @property
    def size(self) -> int:
        return self.signature.size

    @property
    def gaps(self) -> Gaps | None:
        """What it lacks, if it is a thin copy of a folder."""
        return None if self.listing is None else self.listing.gaps

    def lacks(self, index: int) -> bool:
        """Return whether a thin copy has skipped this chunk."""
        return self.gaps is not None and bool(self.gaps.chunks >> index & 1)

    def stores(self, index: int) -> bool:
        """Return whether a chunk is in this very file, and neither in its base nor skipped."""
        return (self.own is None or index in self.own) and not self.lacks(index)

    @property
    def is_dense(self) -> bool:
        """Whether its `own` chunks are in a dense file. Its `signature` then has the size of the content."""
        return self.own is not None and self.path.suffix == DENSE_SUFFIX

    def chunks_in(self, fd: int) -> AnyFile:
        """Return the open file as one that has each chunk at its offset."""
        return DenseFile(fd, self.chunk_size) if self.is_dense else fd

    def unverified(self) -> StoredFile:
        """Mark all chunks as unverified, as for files written by an earlier process."""
        self.verified = BitSet(chunk_count(self.size, self.chunk_size))
        return self

    def with_changed_header(self) -> StoredFile:
        """Mark all chunks as verified but the first, so that reading it restores the published header."""
        count = chunk_count(self.size, self.chunk_size)
        self.verified = BitSet.of(count, (1 << count) - 2)
        return self

    def has_own_ctime(self) -> bool:
        """Return whether no other program has changed the file, not even with its mtime restored."""
        return self._ctime() == self.own_ctime != 0

    def note_own_ctime(self) -> None:
        """Record the ctime after we linked or renamed a file for which `has_own_ctime` held."""
        self.own_ctime = self._ctime()

    def _ctime(self) -> int:
        try:
            return Signature.of(self.path.lstat()).ctime
        except OSError:
            return 0

    def is_verified(self, index: int) -> bool:
        if self.kind in (StoredFileKind.USER, StoredFileKind.PREFIX, StoredFileKind.UNDO):
            return False
        return self.verified is None or (index in self.verified and not (index == 0 and self.is_database))

    @property
    def hashed(self) -> int:
        """The chunks whose stored bytes are verified, as a bit set.

        A reader may have changed the header of a database, which `Holdings.matches` tolerates.
        """
        if self.verified is None:
            return (1 << chunk_count(self.size, self.chunk_size)) - 1
        return self.verified.as_int() & ~int(self.is_database)

    def inspect(self) -> tuple[Signature | None, bytes]:
        """Return the current signature, and for a folder its entries' packed signatures. Raises `OSError`.

        The signature is None if the file has the wrong type, or the folder does not match its listing.
        """
        if self.listing is None:
            found = self.path.stat() if self.kind is StoredFileKind.USER else self.path.lstat()
            signature = Signature.of(found)
            if self.is_dense or self.entry is not None:
                signature = signature._replace(size=self.size)
            return signature if stat.S_ISREG(found.st_mode) else None, b""
        self.path.stat()
        signatures = survey(self.path, self.listing)
        if signatures is None:
            return None, b""
        files = [one for one, entry in zip(signatures, self.listing.entries, strict=True) if entry.is_file]
        return combine_signatures(self.path, self.listing, files), b"".join(one.pack() for one in signatures)

    def is_unmodified(self, chunk: int | None) -> bool:
        """Return whether the file's signature is unchanged. Raises `OSError`.

        For a folder, only the files that `chunk` covers are checked, or all files if it is None.
        """
        if self.listing is None or chunk is None:
            found, _ = self.inspect()
            return found is not None and found.same_file(self.signature)
        signatures, step = self.entry_signatures, SIGNATURE_BYTES
        return bool(signatures) and all(
            Signature.of(os.lstat(f"{self.path}/{self.listing.entries[file].path}")).same_file(
                Signature.unpack(signatures[file * step : (file + 1) * step])
            )
            for file, _, _ in self.listing.parts(chunk * self.chunk_size, self.chunk_size)
            if file >= 0
        )

    def open(self) -> Handle[AnyFile]:
        """Open the file; raise `ChunkChanged` when a user's file is no longer the one that was published."""
        if self.listing is not None:
            files = FolderFiles(self.path, self.listing)
            if self.kind is StoredFileKind.USER:
                there = folder_signature(self.path, self.listing)
                if there is None or not there.same_file(self.signature):
                    raise ChunkChanged(f"{self.path} was changed or replaced")
                self.descriptors = max(1, files.hold_open(descriptor_limit() // _SHARE).held_open)
            return Handle(files)
        flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK
        is_users = self.kind in (StoredFileKind.USER, StoredFileKind.LIVE)
        with self.rewriting:
            fd = os.open(self.path, flags if is_users else flags | os.O_NOFOLLOW)
        found = Signature.of(os.fstat(fd))
        if self.kind is StoredFileKind.USER and not found.same_file(self.signature):
            os.close(fd)
            raise ChunkChanged(f"{self.path} was changed or replaced")
        return Handle(self.chunks_in(fd))


def live_source(path: Path) -> StoredFile:
    """Return the `source` of an overlay on the user's file at `path`."""
    return StoredFile(StoredFileKind.LIVE, path, Signature(0, 0, 0, 0), b"", 0)


def packed_file(entry: Entry, signature: Signature) -> StoredFile:
    """Return the stored file of an entry, whose own file has this signature."""
    signature = signature._replace(size=entry.size)
    own = BitSet(chunk_count(entry.size, entry.chunk_size))
    return StoredFile(
        StoredFileKind.PACKED, entry.path, signature, entry.root, entry.chunk_size, own=own, entry=entry
    )


def descriptor_limit() -> int:
    """Return the maximum number of descriptors that all open files may hold."""
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return MAX_OPEN if allowed < 0 else min(MAX_OPEN, allowed // _SHARE)  # below 0: no limit


class _OpenWhileUsed(Handle[AnyFile]):
    """A handle on a user's file or folder that holds no descriptor between uses."""

    def __init__(self, stored: StoredFile) -> None:
        super().__init__(-1)
        self._stored = stored
        self._opened = ExitStack()

    def __enter__(self) -> AnyFile:
        stored = self._stored
        with self._lock:
            if not self._users:
                # A folder is not surveyed for each chunk: the chunks of a user's files are always hashed.
                handle = (
                    stored.open()
                    if stored.listing is None
                    else Handle[AnyFile](FolderFiles(stored.path, stored.listing))
                )
                self._opened.callback(handle.close)
                self._fd = self._opened.enter_context(handle)
            self._users += 1
            return self._fd

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._users -= 1
            if not self._users:
                self._opened.close()

    def close(self) -> None:
        """Do nothing, because the last user closes it."""


class OpenFiles:
    """An LRU cache of open files: 256 descriptors, or fewer under a low ulimit. Thread-safe."""

    def __init__(self) -> None:
        self._limit = descriptor_limit()
        self._handles: OrderedDict[StoredFile, Handle[AnyFile]] = OrderedDict()
        self._lock = Lock()
        self._tight: list[Path] = []  # once for each entry that shares it
        self._shared: frozenset[Path] = frozenset()

    def note_shared(self, folder: Path) -> None:
        """Note a shared folder, whose subfolders a trainer may remove at any time. Blocks."""
        paths = {folder.absolute(), Path(os.path.realpath(folder))}
        with self._lock:
            self._shared |= paths
            cached = list(self._handles)
        for stored in filter(self._blocks_removal, cached):  # It was opened at the start.
            self.reopen(stored)

    def _blocks_removal(self, stored: StoredFile) -> bool:
        """Return whether an open descriptor would make the user's `rmtree` fail, as on NFS. Blocks."""
        if stored.kind is not StoredFileKind.USER:
            return False
        is_in_folder = stored.listing is not None or not self._shared.isdisjoint(stored.path.parent.parents)
        return is_in_folder and hides_open_files(stored.path.parent)

    def set_tight(self, folder: Path, is_tight: bool) -> None:
        """Begin or end keeping none of the user's files below a folder open, so that deletions free space."""
        with self._lock:
            (self._tight.append if is_tight else self._tight.remove)(folder)
            cached = list(filter(self._is_tight, self._handles))
        for stored in cached:
            self.reopen(stored)

    def _is_tight(self, stored: StoredFile) -> bool:
        return stored.kind is StoredFileKind.USER and any(map(stored.path.is_relative_to, self._tight))

    def get(self, stored: StoredFile) -> Handle[AnyFile]:
        """Return a handle on the file, opened if need be. Raises what `StoredFile.open` raises."""
        with self._lock:
            handle = self._handles.get(stored)
            if handle is not None:
                self._handles.move_to_end(stored)
                stored.read_at = monotonic()
                return handle
            if stored.blocks_removal or self._is_tight(stored):
                return _OpenWhileUsed(stored)
        return self.put(stored, stored.open())

    def put(self, stored: StoredFile, handle: Handle[AnyFile]) -> Handle[AnyFile]:
        """Cache an open handle; if two threads opened the file at once, the first handle wins."""
        evicted = []
        stored.blocks_removal = self._blocks_removal(stored)
        with self._lock:
            known = self._handles.get(stored)
            if stored.forgotten:
                # Dropped while being opened. An open handle would keep its disk space allocated.
                evicted.append(handle)
            elif stored.blocks_removal or self._is_tight(stored):
                evicted.append(handle)
                known = _OpenWhileUsed(stored)
            elif known is None:
                stored.read_at = monotonic()
                evicted += map(self._handles.pop, self._idle_replicas(stored.read_at))
                self._handles[stored] = handle
                held = sum([one.descriptors for one in self._handles])
                while held > self._limit:
                    closable = (one for one in self._handles if not (one.deleted or one is stored))
                    oldest = next(closable, next(iter(self._handles)))
                    held -= oldest.descriptors
                    evicted.append(self._handles.pop(oldest))
            else:
                evicted.append(handle)
        for old in evicted:
            old.close()
        return known or handle

    def _idle_replicas(self, now: float) -> list[StoredFile]:
        """Return the files to close. Others stay open, because their paths may not lead to them again."""
        idle = takewhile(lambda stored: now >= stored.read_at + IDLE_SECONDS, self._handles)
        return [stored for stored in idle if stored.kind is StoredFileKind.REPLICA and not stored.deleted]

    def reopen(self, stored: StoredFile) -> None:
        """Close the cached handle, so that the next reader opens the path again."""
        with self._lock:
            handle = self._handles.pop(stored, None)
        if handle is not None:
            handle.close()

    def forget(self, stored: StoredFile) -> None:
        """Close the file when its last reader is done."""
        with self._lock:
            stored.forgotten = True
        self.reopen(stored)
        if stored.source is not None:
            self.forget(stored.source)

    def close(self) -> None:
        with self._lock:
            handles, self._handles = self._handles, OrderedDict()
        for handle in handles.values():
            handle.close()

    def __len__(self) -> int:
        return len(self._handles)
