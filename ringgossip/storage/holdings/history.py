"""The folder `history/`: earlier saves as reverse deltas, each against its successor, as in RCS.

A worker has version 8 of a model, and keeps 7, 6 and 5 for `rollback`. Only 8 is a whole file. Reading a
chunk of 5 follows the *chain* of entries (`files/history_entries.py`) to it. `upkeep/packing.py` writes them.

| file | is | goes |
|---|---|---|
| `RECORD.version` | the entry of a version that we hold | with the version |
| `ROOT.whole`, `ID.base` | a dropped version's file, folder or entry that others need | when none does |
| `ID.sent` | the entry of an earlier save of ours, for workers that still have that one | see `prune` |

The chain of a version consists of files that this store has received. Only that of a sent save ends in the
user's file: if it breaks, a worker merely gets more bytes.
"""

import contextlib
import errno
import os
import re
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from threading import RLock
from typing import Final

from ringgossip._base.clock import monotonic
from ringgossip._base.descriptors import open_fd
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.folders import Listing
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.storage.files.disk import (
    AnyFile,
    ChunkMissing,
    read_bytes,
    remove,
    store_error,
    sync_folder,
)
from ringgossip.storage.files.folders import FolderFiles, list_folder, remove_all, scan
from ringgossip.storage.files.history_entries import READ_FLAGS, Entry, EntryDamaged, read_entry
from ringgossip.storage.files.stored_files import OpenFiles, StoredFile, StoredFileKind
from ringgossip.storage.holdings.old_folders import OldFolders
from ringgossip.storage.holdings.table import StoredFiles, lineage_of
from ringgossip.weights import frames

MAX_CHAIN: Final = 32  # links
SHIFTED_LINKS: Final = 4  # what a shifted entry counts, because each one widens the read by a chunk
_SENT_SECONDS: Final = 86400.0
_OUR_NAMES: Final = re.compile(r"[0-9a-f]+\.(version|whole|base|sent|tmp)")
_ATTEMPTS: Final = 3

_Chunks = dict[int, bytes | memoryview]


@dataclass(frozen=True, slots=True)
class _Sent:
    manifest: Manifest
    lineage: ArtifactKey
    since: float = field(default_factory=monotonic)


class History:
    """The files in `history/`, and which depends on which. Thread-safe."""

    def __init__(self, folder: Path, table: StoredFiles, files: OpenFiles, old_folders: OldFolders) -> None:
        self.folder = folder
        self._old_folders = old_folders
        self._table = table
        self._files = files
        self.lock = RLock()  # Held while a content moves between the table and this folder.
        self.changes = 0
        self._by_root: dict[bytes, list[Entry]] = {}
        self._by_base: dict[bytes, list[Entry]] = {}
        self._versions: dict[Entry, StoredFile] = {}
        self._dropped: dict[Entry, None] = {}
        self._sent: dict[Entry, _Sent] = {}  # the oldest first
        self._sent_by_lineage: dict[ArtifactKey, list[Entry]] = {}
        self._wholes: dict[bytes, tuple[Path, int]] = {}  # by root, with their sizes
        self.suspects: dict[StoredFile, int] = {}  # versions of which this chunk could not be read

    def __len__(self) -> int:
        return len(self._by_root) + len(self._wholes)

    # --- reading ----------------------------------------------------------------------------------

    def read(self, source: bytes | Entry, manifest: Manifest, index: int) -> memoryview:
        """Return a verified chunk of an entry, or of any file with this root. Declares nothing as lost.

        Raises `EntryDamaged` if the bytes are wrong, and another `StoreError` if they cannot be read now.
        """
        problem: StoreError = ChunkMissing("not here")
        for _ in range(_ATTEMPTS):  # A file of the chain may be renamed or encoded again meanwhile.
            try:
                chunk = self._decode(source, manifest.chunk_size, index)
                if hash_bytes(chunk) == manifest.chunk_hash(index):
                    return memoryview(chunk)
                problem = EntryDamaged(f"chunk {index} of an earlier version is not what was signed")
            except FileNotFoundError as error:
                problem = EntryDamaged(f"{error.filename} is gone")
            except ArtifactRefused as error:
                problem = EntryDamaged(str(error))
            except OSError as error:
                problem = store_error(error, f"{error.filename or self.folder} cannot be read")
                if error.errno == errno.EIO:  # a bad sector
                    problem = EntryDamaged(str(problem))
            except StoreError as error:
                problem = error
        if isinstance(problem, EntryDamaged):
            problem.chunk = index
        raise problem

    def hashes_in_chain(self, entry: Entry, index: int) -> dict[Entry, bytes]:
        """Return the hash of chunk `index` in an entry, and in each that had to be decoded for it.

        It leaves out those that cannot be decoded. `read` gives the reason.
        """
        hashes = {}
        with contextlib.suppress(OSError, StoreError, ArtifactRefused):
            for link, chunks in self._decode_links(entry, entry.chunk_size, index):
                if link is not None and index in chunks:
                    hashes[link] = hash_bytes(chunks[index])
        return hashes

    def _decode(self, source: bytes | Entry, chunk_size: int, index: int) -> bytes | memoryview:
        [(_, chunks)] = deque(self._decode_links(source, chunk_size, index), maxlen=1)
        return chunks.get(index, b"")

    def _decode_links(
        self, source: bytes | Entry, chunk_size: int, index: int
    ) -> Iterator[tuple[Entry | None, _Chunks]]:
        """Read the frames down the chain, and yield the chunks on the way back: first the whole file's."""
        links: list[tuple[Entry, dict[int, bytes]]] = []
        wanted = {index}
        file = source if isinstance(source, Entry) else self._file_of(source)
        while isinstance(file, Entry) and wanted:
            if len(links) > 2 * MAX_CHAIN:
                raise EntryDamaged(f"{file.path} depends on itself")
            read = file.frames(wanted)
            links.append((file, read))
            wanted = {needed for at, frame in read.items() for needed in file.needs(at, frame)}
            if wanted:
                file = self._file_of(file.base)
        chunks = {} if isinstance(file, Entry) else self._read_whole(file, chunk_size, wanted)
        yield None, chunks
        for entry, read in reversed(links):
            chunks = {at: _decode_one(entry, at, frame, chunks) for at, frame in read.items()}
            yield entry, chunks

    def _read_whole(self, file: StoredFile | Path, chunk_size: int, indices: Iterable[int]) -> _Chunks:
        fd: AnyFile
        with _open_dropped(file, chunk_size) if isinstance(file, Path) else self._files.get(file) as fd:
            return {index: read_bytes(fd, chunk_size, index * chunk_size) for index in indices if index >= 0}

    def _file_of(self, root: bytes) -> StoredFile | Path | Entry:
        """Return the file from which a content is read. A user's may have been overwritten, so it is last."""
        with self.lock:
            wholes = [stored for stored in self._table.stored_files(root) if _is_whole(stored)]
            entries = self._by_root.get(root, ())
            found: list[StoredFile | Path | Entry] = [stored for stored in wholes if _is_replica(stored)]
            if root in self._wholes:
                found.append(self._wholes[root][0])
            found += (entry for entry in entries if entry not in self._sent)
            found += (stored for stored in wholes if stored.kind.is_received)
            found += [*entries, *wholes]
        if not found:
            raise ChunkMissing("the version on which it depends is not here")
        return found[0]

    def _sent_with(self, records: Iterable[Record], index: int, hash_: bytes) -> list[tuple[Entry, Manifest]]:
        with self.lock:
            lineages = map(lineage_of, records) if self._sent else ()
            entries = [entry for lineage in lineages for entry in self._sent_by_lineage.get(lineage, ())]
            saves = [(entry, self._sent[entry].manifest) for entry in reversed(entries)]
        return [
            (entry, manifest)
            for entry, manifest in saves
            if 0 <= index < manifest.chunk_count and manifest.chunk_hash(index) == hash_
        ]

    def sent_with(self, records: Iterable[Record], index: int, hash_: bytes) -> list[Entry]:
        """Return the earlier saves of these files that have this hash at `index`, the latest first."""
        return [entry for entry, _ in self._sent_with(records, index, hash_)]

    def find_sent(
        self, records: Iterable[Record], index: int, hash_: bytes, distance: int
    ) -> memoryview | None:
        """Return chunk `index + distance` of an earlier save of these files that has this hash at `index`."""
        for entry, manifest in self._sent_with(records, index, hash_):
            if 0 <= index + distance < manifest.chunk_count:
                with contextlib.suppress(StoreError):
                    return self.read(entry, manifest, index + distance)
        return None

    def forward_frame(self, entry: Entry, root: bytes, index: int, length: int) -> bytes | None:
        """Return an unverified frame that makes a chunk of the later save `root` from that of `entry`.

        It is the reverse of the frames between the two, if those can be added. The chunk has `length` bytes.
        Raises `OSError`, `EntryDamaged` and `PeerMisbehaved`.
        """
        steps = []
        for _ in range(MAX_CHAIN):
            if min(entry.chunk_size, entry.size - index * entry.chunk_size) != length:
                return None
            if frame := entry.frames([index])[index]:
                steps.append(frame)
            if entry.base == root:
                backward = None if length in map(len, steps) else frames.combine(steps, length)
                return backward and frames.reverse(backward)
            with self.lock:
                later = self._by_root.get(entry.base, [])[-1:]
            if not later:
                return None
            [entry] = later
        return None

    # --- chains -----------------------------------------------------------------------------------

    def may_depend(self, root: bytes, base: bytes) -> bool:
        """Return whether an entry of `root` with this base would keep all chains short, and form no cycle."""
        with self.lock:
            below = self._links_from(base, self._by_root, "base")
            above = self._links_from(root, self._by_base, "root")
        return root not in below and max(below.values()) + max(above.values()) + SHIFTED_LINKS <= MAX_CHAIN

    def _links_from(self, start: bytes, entries: dict[bytes, list[Entry]], end: str) -> dict[bytes, int]:
        """Return the roots that chains connect to `start` in one direction, with the longest distances."""
        links = {start: 0}
        pending = [start]
        while pending:
            root = pending.pop()
            for entry in entries.get(root, ()):
                other = getattr(entry, end)
                count = links[root] + (SHIFTED_LINKS if entry.is_shifted else 1)
                if other and links.get(other, -1) < count <= 2 * MAX_CHAIN:
                    links[other] = count
                    pending.append(other)
        return links

    def foundation(self, entry: Entry) -> StoredFile | None:
        """Return the file of a version in which a chain ends, if it does. Raises `ChunkMissing` if broken."""
        file: StoredFile | Path | Entry = entry
        for _ in range(2 * MAX_CHAIN):
            if isinstance(file, Entry) and file.base:
                file = self._file_of(file.base)
        return file if isinstance(file, StoredFile) else None

    def is_base(self, root: bytes) -> bool:
        """Return whether an entry depends on this content. Never blocks."""
        return root in self._by_base

    def has_base(self, entry: Entry) -> bool:
        """Return whether the next file of its chain is here."""
        with self.lock:
            return not entry.base or entry.base in self._wholes or self._is_stored(entry.base)

    def _is_stored(self, root: bytes) -> bool:
        return root in self._by_root or bool(self._table.stored_files(root))

    def _is_held(self, root: bytes) -> bool:
        """Return whether a replica or the entry of a version has this content.

        A file that was restored for `wait --version` does not count: the user may move it away.
        """
        stored_files = self._table.stored_files(root)
        return any(_is_replica(stored) or stored.entry is not None for stored in stored_files)

    def _is_needed(self, root: bytes) -> bool:
        """Return whether the chain of a version would break without a dropped file of this content."""
        has_dependants = any(entry not in self._sent for entry in self._by_base.get(root, ()))
        return has_dependants and not self._is_held(root)

    def versions(self) -> list[StoredFile]:
        """Return the versions that are stored as entries."""
        with self.lock:
            return list(self._versions.values())

    def records(self) -> list[Record]:
        """Return their records. Never blocks."""
        return [record for stored in list(self._versions.values()) for record in stored.records[:1]]

    def on_dropped_bases(self) -> list[StoredFile]:
        """Return the versions that have to be encoded again, so that a dropped one can go."""
        with self.lock:
            return [stored for entry, stored in self._versions.items() if self._dropped_bytes(entry.base)]

    def _dropped_bytes(self, root: bytes) -> int:
        if root not in self._wholes and any(one.kind.is_received for one in self._table.stored_files(root)):
            return 0  # That version is restored, and will be an entry again.
        entries = (entry for entry in self._by_root.get(root, ()) if entry in self._dropped)
        return sum(entry.length for entry in entries) + self._wholes.get(root, (None, 0))[1]

    def sizes(self) -> dict[Record, int]:
        """Return the bytes on disk of each version that is an entry, with those of a dropped base."""
        with self.lock:
            return {
                record: entry.length + self._dropped_bytes(entry.base)
                for entry, stored in self._versions.items()
                for record in list(stored.records)
            }

    def sent_bytes(self) -> int:
        """Return the bytes of our earlier saves. Never blocks."""
        return sum(entry.length for entry in list(self._sent))

    # --- adding -----------------------------------------------------------------------------------

    def version_path(self, record: Record) -> Path:
        """Return the path of a version's entry."""
        return self.folder / f"{record.hash.hex()}.version"

    def temporary_path(self) -> Path:
        """Return an unused path, which the next start clears. Raises `OSError`."""
        with contextlib.suppress(FileExistsError):
            self.folder.mkdir(mode=0o700)
            sync_folder(self.folder.parent)
        return self.folder / f"{os.urandom(8).hex()}.tmp"

    def add_version(self, stored: StoredFile) -> None:
        """Register the entry of a stored file."""
        assert stored.entry is not None
        with self.lock:
            self._versions[stored.entry] = stored
            self._add(stored.entry)

    def add_sent(self, entry: Entry, manifest: Manifest, record: Record) -> None:
        """Keep the temporary entry of an earlier save of ours. Raises `OSError`."""
        with self.lock:
            entry.path = entry.path.rename(entry.path.with_suffix(".sent"))
            self._sent[entry] = _Sent(manifest, lineage_of(record))
            self._sent_by_lineage.setdefault(lineage_of(record), []).append(entry)
            self._add(entry)

    def make_way_for_sent(self, root: bytes, base: bytes) -> bool:
        """Delete the oldest sent saves until `may_depend(root, base)`; return whether that has sufficed."""
        with self.lock:
            while not self.may_depend(root, base):
                above = self._links_from(root, self._by_base, "root")
                oldest = next((entry for entry in self._sent if entry.root in above), None)
                if oldest is None:
                    return False
                self._delete(oldest)
        return True

    def _add(self, entry: Entry) -> None:
        self._by_root.setdefault(entry.root, []).append(entry)
        self._by_base.setdefault(entry.base, []).append(entry)
        self.changes += 1

    # --- removing ---------------------------------------------------------------------------------

    def take(self, dropped: StoredFile) -> bool:
        """Take a file that has left the table, if it is an entry or a base; return whether it was.

        Hold `lock` from before it leaves, so that no reader finds a gap in a chain.
        """
        with self.lock:
            if dropped.entry is not None:
                self._take_entry(dropped.entry)
            elif not dropped.kind.is_received or not self._take_whole(dropped):
                return False
            self.changes += 1
            self._delete_unneeded()
        return True

    def _take_entry(self, entry: Entry) -> None:
        if self._versions.pop(entry, None) is None:
            return
        with contextlib.suppress(OSError):
            if self._is_needed(entry.root):
                entry.path = entry.path.rename(self.folder / f"{os.urandom(8).hex()}.base")
                self._dropped[entry] = None
                sync_folder(self.folder)
                return
        self._delete(entry)

    def _take_whole(self, dropped: StoredFile) -> bool:
        if not _is_whole(dropped) or dropped.root in self._wholes or not self._is_needed(dropped.root):
            return False
        try:
            if dropped.listing is not None:
                self._old_folders.rescue(dropped.path, dropped.listing)
            path = dropped.path.rename(self.folder / f"{dropped.root.hex()}.whole")
        except OSError:
            return False
        if dropped.listing is not None:
            self._old_folders.remove(dropped.path, dropped.listing)  # Only its symlink is left.
        self._wholes[dropped.root] = path, dropped.size
        with contextlib.suppress(OSError):
            sync_folder(self.folder)
        return True

    def forget(self, entry: Entry) -> None:
        """Unregister a version's entry, whose file has been replaced or deleted."""
        with self.lock:
            self._versions.pop(entry, None)
            for index, key in ((self._by_root, entry.root), (self._by_base, entry.base)):
                if entry in index.get(key, ()):
                    index[key].remove(entry)
                    if not index[key]:
                        del index[key]
            self.changes += 1

    def _delete(self, entry: Entry) -> None:
        self.forget(entry)
        self._dropped.pop(entry, None)
        if (sent := self._sent.pop(entry, None)) is not None:
            self._sent_by_lineage[sent.lineage].remove(entry)
            if not self._sent_by_lineage[sent.lineage]:
                del self._sent_by_lineage[sent.lineage]
        with contextlib.suppress(OSError):  # The next start tries again.
            remove(entry.path)

    def _delete_unneeded(self) -> None:
        """Delete the dropped files on which no version depends any more."""
        while unneeded := [entry for entry in self._dropped if not self._is_needed(entry.root)]:
            for entry in unneeded:
                self._delete(entry)
        for root in [root for root in self._wholes if not self._is_needed(root)]:
            path, _ = self._wholes.pop(root)
            self.changes += 1
            with contextlib.suppress(OSError):
                remove_all(path)

    def prune(self) -> None:
        """Delete what is no longer needed.

        A sent save goes after a day, when its base has gone, or when it and the later ones exceed the file.
        """
        with self.lock:
            for entry, stored in list(self._versions.items()):
                if stored not in self._table.stored_files(entry.root):  # A download has replaced it.
                    self._take_entry(entry)
            self._delete_unneeded()
            for entries in list(self._sent_by_lineage.values()):
                total = 0
                for entry in entries[::-1]:
                    total += entry.length
                    is_old = monotonic() >= self._sent[entry].since + _SENT_SECONDS
                    if is_old or total > entry.size or not self.has_base(entry):
                        self._delete(entry)

    def release_sent(self) -> bool:
        """Delete the oldest sent save, to make room; return whether there was one."""
        with self.lock:
            oldest = next(iter(self._sent), None)
            if oldest is not None:
                self._delete(oldest)
        return oldest is not None

    # --- at a start -------------------------------------------------------------------------------

    def paths(self) -> list[Path]:
        """Return our files in the folder. Raises `OSError`."""
        try:
            return [path for path in self.folder.iterdir() if _OUR_NAMES.fullmatch(path.name)]
        except FileNotFoundError, NotADirectoryError:
            return []

    def restore_bases(self) -> None:
        """Register the dropped files, and delete the leftovers. Call this after `add_version` for all."""
        of_versions = {entry.path for entry in self._versions}
        for path in self.paths():
            with contextlib.suppress(OSError, ValueError, ArtifactRefused):
                if path in of_versions:
                    continue
                if path.suffix == ".whole":
                    self._wholes[bytes.fromhex(path.stem)] = path, _size_of(path)
                elif path.suffix == ".base" and (entry := read_entry(path)) is not None:
                    self._dropped[entry] = None
                    self._add(entry)
                else:
                    remove_all(path)
        self._delete_unneeded()


def _size_of(dropped: Path) -> int:
    return sum(entry.size for entry, _ in scan(dropped)) if dropped.is_dir() else dropped.lstat().st_size


def _open_dropped(path: Path, chunk_size: int) -> contextlib.AbstractContextManager[AnyFile]:
    if path.is_dir():
        return contextlib.closing(FolderFiles(path, _listing_of(path, chunk_size)))
    return open_fd(path, READ_FLAGS)


@lru_cache(maxsize=4)
def _listing_of(dropped: Path, chunk_size: int) -> Listing:
    """The index has forgotten a dropped folder. Its path has its root, so its listing never changes."""
    return list_folder(dropped, chunk_size)[0]


def _is_replica(stored: StoredFile) -> bool:
    return stored.kind is StoredFileKind.REPLICA


def _is_whole(stored: StoredFile) -> bool:
    return stored.own is None and stored.gaps is None


def _decode_one(entry: Entry, index: int, frame: bytes, base: _Chunks) -> bytes | memoryview:
    return entry.decode(index, frame, lambda distance: base.get(index + distance, b""))
