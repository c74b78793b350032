"""Give the files that we store a second name in `versions/`, where a loader can read them undisturbed."""

import os
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip.storage.files.stored_files import StoredFileKind
from ringgossip.storage.holdings import Holdings

VERSIONS: Final = "versions"
_NEVER_REWRITTEN: Final = (StoredFileKind.REPLICA, StoredFileKind.KEPT, StoredFileKind.CLONE)


def lend(holdings: Holdings, root: bytes, inner: str, target: Path) -> bool:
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


def lent_files(data: Path) -> Counter[int]:
    """Return how many names each inode has in `versions/`."""
    counts = Counter[int]()
    for folder, _, names in os.walk(data / VERSIONS):
        for name in names:
            with suppress(OSError):
                counts[Path(folder, name).lstat().st_ino] += 1
    return counts
