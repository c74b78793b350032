"""Private copies of published sources that an open descriptor cannot protect from the next save.

| the source | its copy goes |
|---|---|
| is overwritten in place | with its version, or once that is no delta base any more |
| may be overwritten in place by its second save | also after a day, or if room is short |
| is a new checkpoint in a subfolder on NFS, so we must close it | also when unread, if the source is intact |
| is deleted, and our descriptor is its last copy | with its version |
| is about to be displaced by a delivery | with its version |

A copy is read in preference to its source, and takes over the version when that is gone. Making one may
fail: slow receivers then get a later version instead.

Copies are made once their version is signed, so that they delay no reader. But signing 200 shards takes
seconds, in which the next save may overwrite them. So a small overwritten file is copied when it is read.
"""

import contextlib
import os
from collections import deque
from collections.abc import Callable, Collection
from enum import Enum, auto
from pathlib import Path
from threading import Lock
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic
from ringgossip._base.durable import sync_file
from ringgossip._base.log import log
from ringgossip.content.folders import Listing
from ringgossip.content.record import Record
from ringgossip.content.series import numbering_of
from ringgossip.errors import StoreError
from ringgossip.kinds import KINDS
from ringgossip.storage.files.disk import ChunkChanged, Signature, copy_range, sync_folder
from ringgossip.storage.files.folders import copy_folder, folder_signature, remove_all
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.table import may_have_weights
from ringgossip.storage.layout import Space

UNREAD_SECONDS: Final = 600.0
_PRECAUTION_SECONDS: Final = 86400.0
_NEW_FOR: Final = 3_600_000  # milliseconds. A folder of older checkpoints is not being rotated quickly.
_MAX_QUEUED: Final = 4096
_MAX_EARLY_BYTES: Final = 16 << 20  # Copying a larger file before it is signed would delay its readers.


class _Reason(Enum):
    OVERWRITTEN = auto()
    CLOSED = auto()
    # Only its second save shows whether a program overwrites, and then the first is gone. Also a commit's
    # own copy, once it is sent.
    PRECAUTION = auto()


class PrivateCopies:
    """Makes the copies, and finds those that are no longer needed. Thread-safe."""

    def __init__(self, *, holdings: Holdings, space: Space, temporary_path: Callable[[], Path]) -> None:
        self._holdings = holdings
        self._space = space
        self._temporary_path = temporary_path
        self._queue: deque[tuple[Record, _Reason]] = deque(maxlen=_MAX_QUEUED)
        self._unpublished: dict[Path, bytes] = {}  # the roots for `is_overwritten`
        self._lock = Lock()
        self._optional: dict[StoredFile, tuple[StoredFile, _Reason]] = {}  # those that go, with their sources

    def is_overwritten(self, source: StoredFile, *, has_changed_in_place: bool) -> bool:
        """Return whether a content that was just read has overwritten another in place.

        A save is read again if one of its files was still being written. The others have not changed since
        the first attempt, so remember them until they are published.
        """
        with self._lock:
            if has_changed_in_place:
                put_newest(self._unpublished, source.path, source.root, _MAX_QUEUED)
            return self._unpublished.get(source.path) == source.root

    def copy_early(self, source: StoredFile) -> StoredFile | None:
        """Copy a small overwritten file that is not signed yet; None if that is not possible. Blocks.

        The caller passes the copy to `published`, or deletes its file.
        """
        is_small_file = source.listing is None and source.size <= _MAX_EARLY_BYTES
        if source.kind is not StoredFileKind.USER or not is_small_file or not self._space.is_plenty():
            return None
        return self._copy(source, outlasts_restart=True)

    def published(
        self,
        record: Record,
        source: StoredFile,
        *,
        is_overwritten: bool,
        is_first: bool,
        early_copy: StoredFile | None = None,
    ) -> None:
        """Register the result of `copy_early` for a version of ours, or else queue it if it needs a copy."""
        with self._lock:
            self._unpublished.pop(source.path, None)
        if early_copy is not None:
            self._register(record, early_copy)
            return
        # A slow reader can use the weights only with the small files of their save, such as `step.json`.
        is_worth_copying = may_have_weights(record) or bool(record.attrs.partners)
        may_be_saved_again = is_first and is_worth_copying and not numbering_of(record.name).step
        if is_overwritten:
            self._queue.append((record, _Reason.OVERWRITTEN))
        elif is_new_model(record) and source.blocks_removal:
            self._queue.append((record, _Reason.CLOSED))
        elif is_new_model(record) and may_be_saved_again:
            self._queue.append((record, _Reason.PRECAUTION))

    def keep_from_commit(self, record: Record, path: Path) -> None:
        """Take over a commit's copy at `path`, of a version that the user's file serves from now on. Blocks.

        The next save will overwrite that file, perhaps before we could copy it again as a delta base.
        """
        source = self._holdings.table.version(record)
        has_copy = len(self._holdings.table.stored_files(record.root)) > 1
        if source is None or has_copy or not self._space.allows_reserve(source.size):
            return
        target = self._temporary_path().with_suffix(".copy")
        with contextlib.suppress(OSError, StoreError):
            path.rename(target)
            copy = _stored_copy(source, target, source.signature)
            copy.signature = copy.inspect()[0] or copy.signature
            if self._register(record, copy):
                self._note_optional(copy, source, _Reason.PRECAUTION)

    def make_queued(self) -> None:
        """Copy the queued versions, the latest first. Blocks."""
        while self._queue:
            record, reason = self._queue.pop()
            source = self._holdings.table.version(record)
            if source is None or source.kind is not StoredFileKind.USER:
                continue
            if reason is _Reason.OVERWRITTEN:
                self._make(record, source, outlasts_restart=True)
            elif reason is _Reason.PRECAUTION:
                if self._space.allows_reserve(2 * source.size):  # The next save needs its room too.
                    self._make_optional(record, source, reason)
            elif self._space.allows_reserve(source.size):
                self._make_optional(record, source, reason)
            else:
                log.warning("the data folder has no room to copy %s: keep it until it is sent", source.path)

    def _make_optional(self, record: Record, source: StoredFile, reason: _Reason) -> None:
        if (copy := self._make(record, source)) is not None:
            self._note_optional(copy, source, reason)

    def _note_optional(self, copy: StoredFile, source: StoredFile, reason: _Reason) -> None:
        copy.read_at = monotonic()
        self._optional[copy] = source, reason

    def rescue(self, record: Record) -> None:
        """Move a deleted file's version from our descriptor to a copy, if that fits. Blocks."""
        source = self._holdings.table.version(record)
        if source is None or source.kind is not StoredFileKind.USER or record.is_folder:
            return
        if self._space.allows_reserve(source.size) and self._make(record, source) is not None:
            with contextlib.suppress(ChunkChanged):  # The copy takes over.
                self._holdings.damage.lose(source, f"{source.path} is gone")

    def secure(self, record: Record) -> bool:
        """Make a version independent of the user's file; return whether it now is, durably. Blocks.

        The caller is about to replace that file, so the copy needs its room only for a moment.
        """
        holdings = self._holdings
        with contextlib.suppress(OSError, StoreError):
            stored = holdings.table.version(record)
            if stored is not None and stored.kind is StoredFileKind.USER:
                stored = self._hand_over(record, stored)
            if stored is not None and stored.kind is not StoredFileKind.USER:
                with stored.path.open("rb") as file:
                    sync_file(file.fileno())
                sync_folder(stored.path.parent)
                holdings.reader.verify(stored)  # For a new copy, this also waits for its row.
                return not (stored.unsure or stored.forgotten)
        return False

    def _hand_over(self, record: Record, source: StoredFile) -> StoredFile | None:
        stored_files = self._holdings.table.stored_files(record.root)
        has_copy = any(stored.kind is StoredFileKind.CLONE and not stored.records for stored in stored_files)
        # The delivery that follows needs as much room again.
        if has_copy or (self._space.room() >= 2 * source.size and self._make(record, source)):
            with contextlib.suppress(ChunkChanged):
                self._holdings.damage.lose(source, f"{source.path} is being replaced")
        return self._holdings.table.version(record)

    def unread(self) -> list[StoredFile]:
        """Return the copies that have no reader, and whose source can serve the version. Blocks."""
        found = []
        for copy, (source, reason) in list(self._optional.items()):
            seconds = _PRECAUTION_SECONDS if reason is _Reason.PRECAUTION else UNREAD_SECONDS
            if copy.forgotten or copy.records:
                self._optional.pop(copy, None)
            elif monotonic() >= copy.read_at + seconds and _is_intact(source):
                found.append(copy)
        return found

    def precautions(self) -> list[StoredFile]:
        """Return the copies that are only a precaution. Never blocks."""
        optional = list(self._optional.items())
        copies = (copy for copy, (_, reason) in optional if reason is _Reason.PRECAUTION)
        return [copy for copy in copies if not copy.forgotten and not copy.records]

    def _make(
        self, record: Record, source: StoredFile, *, outlasts_restart: bool = False
    ) -> StoredFile | None:
        """Copy a source and register the copy, unless the source changes meanwhile."""
        copy = self._copy(source, outlasts_restart=outlasts_restart)
        return copy if copy is not None and self._register(record, copy) else None

    def _register(self, record: Record, copy: StoredFile) -> bool:
        """Add a copy to its version, or delete it if that is gone; return whether it was added."""
        if self._holdings.table.add_copy(record, copy):
            return True
        with contextlib.suppress(OSError):
            remove_all(copy.path)
        return False

    def _copy(self, source: StoredFile, *, outlasts_restart: bool) -> StoredFile | None:
        temporary = self._temporary_path()
        if outlasts_restart:
            temporary = temporary.with_stem(f"{source.root.hex()}-{temporary.stem}")
        path = temporary
        with contextlib.suppress(OSError, StoreError):
            if source.listing is not None:
                signature = _copy_folder(source, source.listing, path)
            else:
                path = temporary.with_suffix(".copy")  # The suffix marks the copy as complete.
                signature = self._copy_file(source, temporary, path)
            if signature is not None:
                return _stored_copy(source, path, signature)
        with contextlib.suppress(OSError):
            remove_all(temporary)
            remove_all(path)
        return None

    def _copy_file(self, source: StoredFile, temporary: Path, path: Path) -> Signature | None:
        with self._holdings.files.get(source) as fd, temporary.open("xb") as target:
            assert isinstance(fd, int)
            copy_range(fd, 0, source.size, target.fileno(), 0)
            if not Signature.of(os.fstat(fd)).same_file(source.signature):
                return None
        return Signature.of(temporary.rename(path).lstat())


def is_new_model(record: Record) -> bool:
    """Return whether a version is a model that was saved just before its publication."""
    saved_at = record.attrs.modified_ns // 10**6
    return KINDS[record.kind].has_checkpoints and record.attrs.published_at < saved_at + _NEW_FOR


def restore_private_copies(holdings: Holdings, stored_files: Collection[StoredFile]) -> None:
    """At a start, register the copies of those `stored_files` that their program overwrites. Blocks.

    Otherwise the next `torch.save` would destroy its own delta base. A copy has no row in the index; its name
    begins with its root. It was never synced, so each chunk is hashed before it is used.
    """
    by_root = {path.name.partition("-")[0]: path for path in holdings.layout.published.glob("*-*")}
    indexed = {stored.path for stored in stored_files if stored.kind is StoredFileKind.CLONE}
    sources = (stored for stored in stored_files if stored.kind is StoredFileKind.USER and stored.records)
    for source in sources:
        path = by_root.pop(source.root.hex(), None)
        if path is None or path in indexed:
            continue
        copy = _stored_copy(source, path, source.signature)
        with contextlib.suppress(OSError, StoreError):
            signature, _ = copy.inspect()
            if signature is not None and signature.size == source.size:
                copy.signature = signature
                holdings.table.add_copy(source.records[-1], copy)


def _stored_copy(source: StoredFile, path: Path, signature: Signature) -> StoredFile:
    kind = StoredFileKind.CLONE
    copy = StoredFile(kind, path, signature, source.root, source.chunk_size, listing=source.listing)
    return copy.unverified()


def _copy_folder(source: StoredFile, listing: Listing, path: Path) -> Signature | None:
    copy_folder(source.path, path, listing)
    is_unchanged = folder_signature(source.path, listing) == source.signature
    return folder_signature(path, listing) if is_unchanged else None


def _is_intact(source: StoredFile) -> bool:
    with contextlib.suppress(OSError):
        return source.is_unmodified(None)
    return False
