"""Deliver a large model without waiting for a copy: lend the replica's file, and copy it afterwards.

A worker would otherwise write and sync each save twice before it can load it. The delivery makes a hard link
instead. A few seconds later we copy the file, and the copy becomes the replica.

Until then we hold a read lease (fcntl(2)), so a program that opens the file for writing waits for our copy.
The kernel lets it in after 45 seconds, or when the peer ends. It can then damage only this version, which is
downloaded again: the history never depends on a file that is lent.

Nothing records a loan. After a start, each large model that has a hard link outside the store counts as lent.
"""

import errno
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic
from ringgossip._base.descriptors import open_fd
from ringgossip._base.disks import threshold
from ringgossip._base.durable import sync_file
from ringgossip._base.log import log
from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.kinds.models import has_checkpoint_suffix
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.storage.files.disk import (
    Signature,
    clone,
    copy_for_sync,
    remove,
    set_mtime,
    set_room_aside,
    sync_folder,
)
from ringgossip.storage.files.openers import admit_writers, has_waiting_writer, hold_off_writers
from ringgossip.storage.files.stored_files import StoredFile
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.table import may_have_weights
from ringgossip.storage.holdings.version_links import count_version_links, relink
from ringgossip.storage.layout import Space

MIN_LENT_BYTES: Final = 32 << 20  # A smaller file is copied and synced in a tenth of a second.
_RETRY_SECONDS: Final = 10.0
_MAX_CTIMES: Final = 4096


class Loans:
    """The replicas' files that a delivered path shares. Thread-safe; methods block."""

    def __init__(self, *, holdings: Holdings, space: Space, is_private: bool) -> None:
        """Unless `is_private`, other machines read our replicas, so none is lent."""
        self._holdings = holdings
        self._space = space
        self._is_private = is_private
        self._lent = holdings.on_loan
        self._leases: dict[tuple[bytes, str], int] = {}  # descriptors; changed only under `renaming`
        self._retry_at = 0.0
        self._is_restored = not is_private
        self._is_open = True
        self._ctimes: dict[Signature, int] = {}  # of a delivered file, before the replica's name left it

    def close(self) -> None:
        """Let a running copy end without changing anything."""
        with self._holdings.renaming:
            self._is_open = False
            while self._leases:
                admit_writers(self._leases.popitem()[1])

    def lend(self, record: Record, inner: str, target: Path) -> bytes | None:
        """Make `target` a hard link of a version's file, or of the file `inner` in its folder.

        Returns the hashes of that file's chunks, or None if the caller has to copy it.
        """
        holdings = self._holdings
        stored = holdings.table.version(record)
        if stored is None or not self._may_lend(record, stored, inner):
            return None
        hashes = self._hashes_of(stored, inner)
        path = stored.path / inner
        with holdings.renaming, suppress(OSError):
            is_alone = path.lstat().st_nlink == 1 and not holdings.history.is_base(stored.root)
            is_untouched = not stored.forgotten and (bool(inner) or stored.has_own_ctime())
            if hashes and is_alone and is_untouched and self._lease(stored, inner):
                os.link(path, target)
                return hashes
        return None

    def _lease(self, stored: StoredFile, inner: str) -> bool:
        """Begin a loan, unless writers cannot be kept out. Raises `OSError`."""
        if (stored.root, inner) not in self._leases:
            self._holdings.files.reopen(stored)  # The download's descriptor is open for writing.
            descriptor = hold_off_writers(stored.path / inner) if self._is_open else None
            if descriptor is None:
                return False
            self._leases[stored.root, inner] = descriptor
        self._lent.setdefault(stored.root, set()).add(inner)
        return True

    def _may_lend(self, record: Record, stored: StoredFile, inner: str) -> bool:
        name = inner or record.name
        # `onnx.load` refuses a file that has several hard links.
        if not (self._is_private and may_have_weights(record) and has_checkpoint_suffix(name)):
            return False
        if name.endswith(".onnx") or inner not in _large_files(stored):
            return False
        if not stored.kind.is_received or stored.own is not None or stored.verified is not None:
            return False  # We have not hashed all of it since our start.
        return self._holdings.reader.is_unchanged(stored)

    def _hashes_of(self, stored: StoredFile, inner: str) -> bytes:
        """Return those of a file's chunks; in a folder, only of the chunks that it fills."""
        manifest = self._holdings.manifests.get(stored.root)
        if manifest is None or stored.listing is None:
            return b"" if manifest is None else bytes(manifest.hashes)
        for file, first, count in stored.listing.whole_chunks():
            if stored.listing.entries[file].path == inner:
                return bytes(manifest.hashes[first * HASH_BYTES : (first + count) * HASH_BYTES])
        return b""

    def as_delivered(self, signature: Signature) -> Signature:
        """Undo the change of a file's ctime that the end of its loan has caused. Never blocks."""
        return signature._replace(ctime=self._ctimes.get(signature, signature.ctime))

    # --- ending them ------------------------------------------------------------------------------

    def has_work(self) -> bool:
        """Return whether `end_all` may find a loan. Never blocks."""
        return not self._is_restored or (bool(self._lent) and monotonic() >= self._retry_at)

    def end_all(self) -> None:
        """Give each replica that is lent a file of its own."""
        if not self._is_restored:
            self._restore()
        if monotonic() < self._retry_at:
            return
        with self._holdings.renaming:
            loans = [(root, inner) for root, names in self._lent.items() for inner in names]
        while loans:
            loan = next(filter(self._has_waiting_writer, loans), loans[0])
            loans.remove(loan)
            try:
                self._end(*loan)
            except (OSError, StoreError, ArtifactRefused) as problem:
                log.debug("a replica still shares its file with a delivery: %s", problem)
                self._retry_at = monotonic() + _RETRY_SECONDS

    def _has_waiting_writer(self, loan: tuple[bytes, str]) -> bool:
        with self._holdings.renaming:
            return loan in self._leases and has_waiting_writer(self._leases[loan])

    def _has_kept_writers_out(self, loan: tuple[bytes, str]) -> bool:
        """Return whether a file has had our lease since it was lent, and no program has asked to write."""
        with self._holdings.renaming:
            return loan in self._leases and not has_waiting_writer(self._leases[loan])

    def _restore(self) -> None:
        self._is_restored = True
        found = list(self._linked_files())
        ours = Counter(state.st_ino for _, _, state in found)  # The versions of a folder share files.
        ours.update(count_version_links(self._holdings.layout.data) if found else {})
        with self._holdings.renaming:
            for root, inner, state in found:
                if state.st_nlink > ours[state.st_ino]:
                    self._lent.setdefault(root, set()).add(inner)

    def _linked_files(self) -> Iterator[tuple[bytes, str, os.stat_result]]:
        for stored in self._holdings.table.large_files():
            is_model = stored.kind.is_received and any(map(may_have_weights, list(stored.records)))
            for inner in _large_files(stored) if is_model and stored.own is None else ():
                with suppress(OSError):
                    if (state := (stored.path / inner).lstat()).st_nlink > 1:
                        yield stored.root, inner, state

    def _end(self, root: bytes, inner: str) -> None:
        holdings = self._holdings
        for stored in holdings.table.stored_files(root):
            if not stored.kind.is_received or stored.own is not None:
                continue
            state = (stored.path / inner).lstat()
            if state.st_nlink > 1 + count_version_links(holdings.layout.data)[state.st_ino]:
                self._replace_by_copy(stored, inner, state)
        with holdings.renaming:
            if (descriptor := self._leases.pop((root, inner), None)) is not None:
                admit_writers(descriptor)
            self._lent.get(root, set()).discard(inner)
            if not self._lent.get(root):
                self._lent.pop(root, None)

    def _replace_by_copy(self, stored: StoredFile, inner: str, state: os.stat_result) -> None:
        holdings = self._holdings
        temporary = holdings.history.temporary_path()
        try:
            with open_fd(stored.path / inner, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW) as lent:
                self._copy(lent, temporary, state)
                if not self._has_kept_writers_out((stored.root, inner)):
                    stored.unverified().unsure = True  # The scrubber hashes it, and reports any damage.
                    holdings.table.add_unsure(stored)
                with holdings.reader.touching([stored]), stored.rewriting:
                    before = Signature.of(os.fstat(lent))
                    path = stored.path / inner  # The next version may have renamed it.
                    is_there = not stored.forgotten and path.lstat().st_ino == state.st_ino
                    if not (self._is_open and is_there):
                        return
                    temporary.rename(path)
                    relink(holdings.layout.data, state.st_ino, path)
                    put_newest(self._ctimes, Signature.of(os.fstat(lent)), before.ctime, _MAX_CTIMES)
                    holdings.files.reopen(stored)
                    if not inner:
                        stored.note_own_ctime()
                sync_folder(path.parent)
        finally:
            remove(temporary)

    def _copy(self, source: int, target: Path, state: os.stat_result) -> None:
        """Make a durable copy."""
        size = state.st_size
        with open_fd(target, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666) as copy:
            if not clone(source, copy):
                self._copy_bytes(source, copy, size)
            set_mtime(copy, state.st_mtime_ns)
            sync_file(copy)

    def _copy_bytes(self, source: int, copy: int, size: int) -> None:
        if self._space.room() < size:
            self._space.request(size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        set_room_aside(copy, size)
        copy_for_sync(source, size, copy, self._require_open)

    def _require_open(self) -> None:
        if not self._is_open:
            raise StoreError("the peer is stopping")


def _large_files(stored: StoredFile) -> list[str]:
    """Return the paths in a folder's replica that are worth lending; "" stands for a plain file."""
    limit = threshold(MIN_LENT_BYTES)
    if stored.listing is None:
        return [""] * (stored.size >= limit)
    return [entry.path for entry in stored.listing.entries if entry.size >= limit and not entry.executable]
