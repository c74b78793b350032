"""Give a complete version its path below `replicas/`, and move the previous one to `<name>@<sequence>`.

The visible sequence never decreases. A file that the index does not know is moved to `damaged/`, never
overwritten. The caller updates the index.
"""

import contextlib
import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import (
    ChunkChanged,
    Signature,
    Steps,
    exchange,
    remove,
    rename_into,
    sync_folder,
)
from ringgossip.storage.files.folders import folder_signature, rename_folder
from ringgossip.storage.files.sqlite_files import are_unused, provide_wal_files, read_header, remove_journals
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.damage import damaged_slot
from ringgossip.storage.holdings.table import is_database
from ringgossip.storage.incoming.live_updates import ChangedFiles
from ringgossip.storage.incoming.partial import Partial
from ringgossip.storage.incoming.reuse import twin
from ringgossip.storage.layout import Layout, ReplicaFolders


class Renamed(NamedTuple):
    """The stored files whose paths have changed."""

    new: StoredFile
    previous: StoredFile | None = None  # of the version that was visible


def is_newest(holdings: Holdings, record: Record) -> bool:
    """Return whether no later version of this artifact is visible."""
    return not any(
        stored.kind not in (StoredFileKind.KEPT, StoredFileKind.PACKED)
        and held.key == record.key
        and held.sequence > record.sequence
        for stored in holdings.table.versions(record.key)
        for held in stored.records
    )


def orphan_of(holdings: Holdings, record: Record) -> Path | None:
    """Return the replica's path if it holds a file unknown to the index, as after the index was lost."""
    path = holdings.layout.replica_path(*record.key)
    if any(stored.path == path for stored in holdings.table.versions(record.key)):
        return None
    if holdings.damage.damaged(record.key) is not None:
        return None
    return path if path.is_file() and not path.is_symlink() else None


def point_symlink(layout: Layout, record: Record, stored: StoredFile) -> None:
    """Atomically point the symlink `<name>` at this version of a folder.

    No symlink is created if the file system does not support it, or another artifact uses that path.
    """
    path = layout.replica_path(*record.key)
    link = path.with_name(f".{path.name}.link")
    try:
        if path.is_symlink() or not os.path.lexists(path):
            remove(link)
            path.parent.mkdir(parents=True, exist_ok=True)  # It is gone if the version was displaced.
            link.symlink_to(os.path.relpath(stored.path, path.parent))
            link.rename(path)
    except OSError:
        return  # The symlink is optional: the API returns the real path.


class ReplicaNames:
    """The renames of one store. Methods raise `OSError` or `StoreError`."""

    def __init__(
        self,
        *,
        holdings: Holdings,
        changed: ChangedFiles,
        downloads: Callable[[], list[Partial]],
        discard: Callable[[bytes], None],
        on_problem: Callable[[str], None],
    ) -> None:
        """`discard` ends the download of a root, and deletes its partial file."""
        self._holdings = holdings
        self._layout = holdings.layout
        self._changed = changed
        self._downloads = downloads
        self._discard = discard
        self._on_problem = on_problem

    def make_visible(
        self, record: Record, partial: Partial, folders: ReplicaFolders, is_late: bool
    ) -> Steps[Renamed]:
        """Rename a download to its final path. If it `is_late`, it replaces no other version."""
        self._layout.require_own_path(record.key)
        if partial.folder is not None:
            return self._make_folder_visible(record, partial, is_late)
        return (yield from self._make_file_visible(record, partial, folders, is_late))

    def make_visible_again(self, record: Record, stored: StoredFile) -> StoredFile | None:
        """Make a kept version visible again, because the newest version has the same content.

        Returns the file that was visible. After a crash before the index is updated, the file is found at
        the replica's path, verified and reused.
        """
        if stored.listing is not None:
            return self._make_newest(record, stored)
        path = self._layout.replica_path(*record.key)
        with self._layout.replica_folder(*record.key, create=True) as (folder, base):
            before = self._retire_visible(record, None, path, folder)
            remove_journals(
                self._holdings.copies.journals(record, path)
                + self._holdings.copies.journals(record, stored.path)
            )
            with self._holdings.renaming, stored.rewriting:
                os.rename(stored.path, base, dst_dir_fd=folder)
                stored.path = path
                stored.kind = StoredFileKind.REPLICA
            self._holdings.links.follow(record.key)
            sync_folder(folder)
        return before

    # --- files ------------------------------------------------------------------------------------

    def _make_file_visible(
        self, record: Record, partial: Partial, folders: ReplicaFolders, is_late: bool
    ) -> Steps[Renamed]:
        path = self._layout.replica_path(*record.key)
        folder = folders.of(*record.key)
        visible = self._stored_at(record, path)
        was_untouched = visible is not None and visible.has_own_ctime()
        previous = None
        in_wal_mode = False
        is_next = not is_late and is_newest(self._holdings, record) and not self._repairs_predecessor(record)
        if is_next or self._repairs_own_earlier(record):
            kind = StoredFileKind.REPLICA
            header = read_header(path) if is_database(record) else b""
            in_wal_mode = self._holdings.links.stays_in_wal_mode(record.key, record.size, header)
            if in_wal_mode:
                partial.set_wal_mode()
            previous = self._retire_visible(record, partial, path, folder)
        else:
            kind = StoredFileKind.KEPT
            path = self._layout.replica_path(*record.key, kept=record.sequence)
            self._set_aside_predecessors(record, path)
        signature = partial.signature  # A reader may write to the file as soon as it is visible.
        assert signature is not None
        self._clear_journals(record, path, in_wal_mode)
        rename_into(folder, path.name, partial.path)
        self._clear_journals(record, path, in_wal_mode)  # A reader of the old file may have been quicker.
        self._holdings.links.follow(record.key)
        found = Signature.of(os.stat(path.name, dir_fd=folder, follow_symlinks=False))
        if previous is not None and was_untouched:
            previous.note_own_ctime()
        yield
        folders.sync(folder)
        if found.inode != partial.inode:  # It was copied to another file system.
            copy = StoredFile(kind, path, found, record.root, record.chunk_size)
            return Renamed(copy.unverified(), previous)
        stored = StoredFile(kind, path, signature, record.root, record.chunk_size, own_ctime=found.ctime)
        return Renamed(stored.with_changed_header() if in_wal_mode else stored, previous)

    def _repairs_predecessor(self, record: Record) -> bool:
        """Return whether a download replaces a changed predecessor, while a later replica awaits repair too.

        An exporter has migrated both files. No later version is intact, but one has the replica's path.
        """
        damaged = self._holdings.damage.damaged(record.key)
        if damaged is None or damaged[0].sequence <= record.sequence:
            return False
        return record in self._holdings.copies.changed_predecessors.of(record.key)

    def _repairs_own_earlier(self, record: Record) -> bool:
        """Return whether a download replaces a changed replica that only a version of our own has passed.

        We have replaced a machine of our name. Its file is at the replica's path, to which a link leads.
        """
        damaged = self._holdings.damage.damaged(record.key)
        if damaged is None or damaged[0] != record:
            return False
        return not is_newest(self._holdings, record)

    def _set_aside_predecessors(self, record: Record, path: Path) -> None:
        """Move to damaged/ the changed predecessors that a download repairs, or whose path it needs."""
        copies = self._holdings.copies
        for changed, stored in copies.changed_predecessors.of(record.key).items():
            slot = damaged_slot(changed, record)
            if slot is None and stored.path != path:
                continue
            if os.path.lexists(stored.path):
                copies.written.watch_if_written(changed, stored)
                self._keep_changed(stored.path, changed, record, in_place=stored.path == path)
                remove_journals(copies.journals(changed, stored.path))
            copies.changed_predecessors.discard(changed)
            if changed != record:
                copies.forget(changed)

    def _keep_changed(self, path: Path, changed: Record, replacement: Record, *, in_place: bool) -> None:
        """Put a changed file into damaged/. It overwrites another only if its replacement has its data."""
        mode = path.lstat().st_mode
        # A folder at the replica's path belongs to the user, so it is never overwritten in damaged/.
        slot = None if stat.S_ISDIR(mode) else damaged_slot(changed, replacement)
        moved = self._layout.set_aside(path, slot, in_place=in_place)
        if slot is not None:
            self._changed.keep_if_needed(moved, changed, replacement)
        elif is_database(replacement) and stat.S_ISREG(mode):
            self._changed.mark_for_reporting(moved, changed, replacement)

    def _clear_journals(self, record: Record, path: Path, in_wal_mode: bool) -> None:
        journals = self._holdings.copies.journals(record, path)
        # A reader of the link may switch any version to WAL mode; other accounts then need the empty ones.
        if record.key not in self._holdings.links or not are_unused(journals):
            remove_journals(journals)
        if in_wal_mode:
            provide_wal_files(path)

    def _stored_at(self, record: Record, path: Path) -> StoredFile | None:
        return next(
            (stored for stored in self._holdings.table.versions(record.key) if stored.path == path), None
        )

    def _retire_visible(
        self, record: Record, partial: Partial | None, path: Path, folder: int
    ) -> StoredFile | None:
        """Link the visible version to `<name>@<sequence>` and return its file; move unknown files aside."""
        try:
            found = os.stat(path.name, dir_fd=folder, follow_symlinks=False)
        except FileNotFoundError:
            for missing in self._holdings.table.versions(record.key):
                # Mark the missing copy as lost, or dropping it later would delete the new file at its path.
                self._holdings.reader.is_unchanged(missing)
            return None
        if stat.S_ISDIR(found.st_mode) and self._has_replicas_in(path):
            raise StoreError(f"{path} is a folder: another artifact's name begins with {record.name!r}")
        if (stored := self._stored_at(record, path)) is not None:
            with self._holdings.renaming, stored.rewriting, contextlib.suppress(ChunkChanged):
                self._holdings.reader.inspect(stored)
                older = max(held.sequence for held in stored.records if held.key == record.key)
                kept = path.with_name(f"{path.name}@{older}")
                self._give_name(path, folder, path.name, kept.name, found.st_ino)
                stored.path = kept
                stored.kind = StoredFileKind.KEPT
                return stored
        self._set_aside(record, partial, path, found)
        return None

    def _set_aside(self, record: Record, partial: Partial | None, path: Path, found: os.stat_result) -> None:
        """Keep the damaged or unknown file at the replica's path in damaged/, if it has data of its own."""
        if stat.S_ISREG(found.st_mode) and not found.st_size:
            return  # SQLite creates an empty file when a reader opens a deleted replica.
        damaged = self._holdings.damage.damaged(record.key)
        if damaged is not None:
            self._holdings.copies.written.watch_if_written(*damaged)
            self._keep_changed(path, damaged[0], record, in_place=True)
        elif partial is None or found.st_ino != self._identical_inode(record, partial):
            moved = self._layout.set_aside(path, in_place=True)
            self._on_problem(f"{path} was unknown to the index: moved to {moved}")

    def _identical_inode(self, record: Record, partial: Partial) -> int | None:
        # An unindexed file at the path may be identical even if the chunks were copied from elsewhere.
        return partial.orphan_inode or twin(orphan_of(self._holdings, record), partial)

    def _has_replicas_in(self, folder: Path) -> bool:
        """Return whether any stored or incoming replica has its path below `folder`."""
        coming = [self._layout.replica_path(*partial.record.key) for partial in self._downloads()]
        held = [stored.path for stored in self._holdings.table.all_files()]
        return any(path.is_relative_to(folder) for path in held) or any(
            folder in path.parents for path in coming
        )

    def _give_name(self, path: Path, folder: int, base: str, kept: str, inode: int) -> None:
        with contextlib.suppress(FileNotFoundError):
            if os.stat(kept, dir_fd=folder, follow_symlinks=False).st_ino == inode:
                return  # `Store.name_as_kept` has linked it, or a crash has left it.
            self._layout.set_aside(path.with_name(kept))
        try:
            os.link(base, kept, src_dir_fd=folder, dst_dir_fd=folder, follow_symlinks=False)
        except OSError:
            # Without hard links, the path is briefly missing.
            os.rename(base, kept, src_dir_fd=folder, dst_dir_fd=folder)

    # --- folders ----------------------------------------------------------------------------------

    def _make_folder_visible(self, record: Record, partial: Partial, is_late: bool) -> Renamed:
        """Atomically rename a folder to `<name>@<sequence>`.

        The folder keeps that name, so a reader that opens its files one by one sees a single version.
        `<name>` is a symlink to the newest version (`point_symlink`).
        """
        assert partial.folder is not None and partial.folder.files is not None
        path = self._layout.replica_path(*record.key, kept=record.sequence)
        for other in self._holdings.table.versions(record.key):
            if other.path == path:
                # It is thin, or the origin signed two contents for one sequence.
                for held in list(other.records):
                    self._holdings.copies.drop(held, force=True)
        # A thin copy of this version may be in the folder of an earlier one with the same content.
        self._holdings.copies.drop(record, force=True)
        with self._layout.replica_folder(*record.key, create=True) as (folder, _):
            self._holdings.old_folders.delete(path)  # An earlier copy of this version may await deletion.
            listing = partial.folder.files.listing
            signature = folder_signature(partial.path, listing)
            if signature is None:
                self._discard(record.root)
            if signature is None or partial.signature is None or not signature.same_file(partial.signature):
                raise StoreError(f"{partial.path} was changed by another program")
            is_exchanged = self._exchange_folder(record, path, partial)
            if not is_exchanged:
                rename_folder(partial.path, path)
            sync_folder(folder)
        stored = StoredFile(StoredFileKind.KEPT, path, signature, record.root, record.chunk_size)
        if Signature.of(path.lstat()).inode != signature.inode:  # It was copied to another file system.
            stored.unverified().signature = folder_signature(path, listing) or signature
        stored.listing = listing
        if is_late or not is_newest(self._holdings, record):
            return Renamed(stored)
        return Renamed(stored, self._make_newest(record, stored))

    def _exchange_folder(self, record: Record, path: Path, partial: Partial) -> bool:
        """Move what is at `path` to damaged/; return whether the new folder took its place atomically."""
        assert partial.folder is not None and partial.folder.files is not None
        if not os.path.lexists(path):
            return False
        self._holdings.old_folders.rescue(path, partial.folder.files.listing)
        damaged = self._holdings.damage.damaged(record.key)
        slot = damaged_slot(damaged[0], record) if damaged and damaged[1].path == path else None
        exchanged = exchange(partial.path, path)
        moved = self._layout.set_aside(partial.path if exchanged else path, slot)
        if slot is None:
            self._on_problem(f"{path} was unknown to the index: moved to {moved}")
        return exchanged

    def _make_newest(self, record: Record, stored: StoredFile) -> StoredFile | None:
        """Mark this folder as the newest version; return the file of the previous newest."""
        others = self._holdings.table.versions(record.key)
        before = next((other for other in others if other.kind is StoredFileKind.REPLICA), None)
        if before is not None:
            before.kind = StoredFileKind.KEPT
        stored.kind = StoredFileKind.REPLICA
        return before
