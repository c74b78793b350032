"""What a peer's first start would publish, and how much of the disk that takes."""

import os
from typing import Final, NamedTuple

from ringgossip._base.disk_use import DiskUse
from ringgossip._base.text import bytes_text, count_text
from ringgossip.config import ShareFolder
from ringgossip.filters import globs_of
from ringgossip.folders.sharing.scanning import scan_folder
from ringgossip.kinds import KINDS

_BYTES_PER_FILE: Final = 8192  # its rows in the index, and the rest of its last block; an estimate


class SelectedFiles(NamedTuple):
    """The files that one `share:` entry selects."""

    share: ShareFolder
    files: int
    bytes: int

    @property
    def stored_bytes(self) -> int:
        """What the data folder needs for them. Live files get a snapshot; others are read where they are."""
        is_copied = KINDS[self.share.kind].live or self.share.commits
        return self.files * _BYTES_PER_FILE + (self.bytes if is_copied else 0)

    @property
    def text(self) -> str:
        share = self.share
        amount = f"{count_text(self.files, 'file', 'files')}, {bytes_text(self.bytes)}"
        if share.commits:
            amount += ", at the first commit"
        elif share.dedupe and self.files:
            amount += f", less the copies of other nodes' {share.kind}"
        return f"{share.kind} {' '.join(globs_of(share.match))} in {share.folder}: {amount}"


def backlog_of(share: ShareFolder) -> SelectedFiles:
    """Count the files of an entry, without opening any. Raises `OSError` if its folder cannot be read."""
    if not os.path.lexists(share.folder):
        return SelectedFiles(share, 0, 0)  # A program may create it later.
    sizes = [state.size for name, state in scan_folder(share) if not name.endswith(share.sidecars)]
    return SelectedFiles(share, len(sizes), sum(sizes))


def after_storing(use: DiskUse, size: int) -> DiskUse:
    """Return a disk's usage with `size` more bytes on it."""
    taken = min(size, use.free)
    return DiskUse(use.used + taken, use.free - taken)
