"""Give the files that we store a second name in `versions/`, where a loader can read them undisturbed."""

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip.storage.files.stored_files import StoredFileKind
from ringgossip.storage.holdings import Holdings

VERSIONS: Final = "versions"
_NEVER_REWRITTEN: Final = (StoredFileKind.REPLICA, StoredFileKind.KEPT, StoredFileKind.CLONE)


def link_version(holdings: Holdings, root: bytes, inner: str, target: Path) -> bool:
    """Hard-link `target` to a content's file, or to the file `inner` in it; return whether that worked.

    It does not if we store only a delta or the user's own file, or the disk has no hard links. The store
    never changes a file that has a link.
    """
    for stored in holdings.table.stored_files(root):
        if stored.own is not None or not holdings.reader.is_unchanged(stored):
            continue
        with holdings.renaming, stored.rewriting, suppress(OSError):
            if stored.kind in _NEVER_REWRITTEN and not stored.forgotten:
                os.link(stored.path / inner, target)
                return True
    return False


def count_version_links(data: Path) -> Counter[int]:
    """Return how many names each inode has in `versions/`."""
    return Counter(inode for _, inode in _files(data))


def relink(data: Path, inode: int, file: Path) -> None:
    """Make the names of an inode in `versions/` hard links of `file`, which has the same bytes."""
    temporary = data / VERSIONS / ".link"
    for path, found in list(_files(data)):
        if found == inode:
            with suppress(OSError):  # That version is being deleted.
                temporary.unlink(missing_ok=True)
                os.link(file, temporary)
                temporary.rename(path)
            temporary.unlink(missing_ok=True)


def _files(data: Path) -> Iterator[tuple[Path, int]]:
    for folder, _, names in (data / VERSIONS).walk():
        for name in names:
            with suppress(OSError):
                yield folder / name, (folder / name).lstat().st_ino
