"""Let a user's file give way to JSON Lines of which it is only the beginning. Everything here blocks."""

import os
import stat
from contextlib import suppress
from pathlib import Path
from secrets import token_hex
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip._base.log import log
from ringgossip.folders.writing.backup_files import BackupFiles
from ringgossip.folders.writing.contents import signature_at
from ringgossip.folders.writing.order import RACED, Blocked, Unsettled
from ringgossip.folders.writing.ownership import Ownership
from ringgossip.folders.writing.swapping import back_up, first_superseded, is_same
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.storage.files.appending import Chunks
from ringgossip.storage.files.disk import rename_if_free
from ringgossip.storage.files.openers import has_writer

OLD_COPY_SECONDS: Final = 5.0  # for which JSON Lines must be unchanged before they count as an old copy


def _is_prefix(file: Path, lines: Chunks) -> bool:
    with suppress(FileNotFoundError):
        state = file.lstat()
        if stat.S_ISREG(state.st_mode) and 0 < state.st_size < lines.manifest.size:
            with open_fd(file, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC) as fd:
                return lines.begin_with_file(fd, state.st_size)
    return False


def is_old_copy(file: Path, lines: Chunks) -> bool:
    """Return whether a file is a non-empty, shorter prefix of a version, and certainly has no writer."""
    return has_writer(file) is False and _is_prefix(file, lines)


def remove_earlier_backup(file: Path, lines: Chunks) -> None:
    """Delete the backup of the last old copy, if this version has all of its bytes.

    A loop of rsync brings a copy each minute, and their backups would fill the disk.
    """
    if is_old_copy(backup := first_superseded(file), lines):
        backup.unlink()


class OldCopies:
    """The old copies that are not at a delivery's own path. Methods raise `OSError`."""

    def __init__(self, ownership: Ownership, backups: BackupFiles) -> None:
        self._backups = backups
        self._ownership = ownership

    def set_aside(self, file: Path, lines: Chunks) -> None:
        """Rename a file to a backup if it is a prefix. Raises `Blocked` if it is one, and must stay."""
        signature = signature_at(file)
        if signature is None or not _is_prefix(file, lines):
            return
        if self._ownership.rest_seconds(str(file), signature) < OLD_COPY_SECONDS:
            raise Unsettled("an old copy has yet to come to rest")
        if has_writer(file) is not False:
            raise Blocked(f"has all lines of {file}, which may have a writer: close that and move it away")
        remove_earlier_backup(file, lines)
        backup = back_up(file, is_superseded=True)
        self._backups.expect_beside([str(file)])
        self._ownership.forget(str(file))
        if not is_same(backup, signature, is_lines=True):
            # A program has opened it meanwhile. If it has also begun a new file, both must be published.
            if not self.restore(backup, file):
                self.restore(backup, file.with_stem(f"{file.stem}-{token_hex(4)}"))
            raise Unsettled(RACED)

    def backup_with(self, file: Path, content: Content) -> Path | None:
        """Return the backup of a file that has given way, if it has this content."""
        backup = first_superseded(file)
        signature = signature_at(backup)
        return backup if signature and self._ownership.has(str(backup), signature, content) else None

    def restore(self, backup: Path, file: Path) -> bool:
        """Give a backup a visible name; return False if that is taken."""
        is_free = rename_if_free(backup, file)
        if is_free:
            log.info("%s is now %s", backup, file.name)
        return is_free
