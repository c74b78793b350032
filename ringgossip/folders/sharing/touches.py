"""Recognise a `touch` by a file's times, where no event shows it (`folders/rules/sharing/touches.py`).

A touch sets a file's access, modification and change times to the present (utimensat(2)), whereas a write
leaves the access time alone. The times show only the last event: a read may hide a touch, which then looks
like a write, and a touch hides a write.
"""

import os
from pathlib import Path

from ringgossip.folders.sharing.preexisting_files import created_ns


def was_touched(path: Path, found: os.stat_result) -> bool:
    """Return whether a file's last change was a `touch`. Take `found` before reading the file. Blocks."""
    if not found.st_atime_ns == found.st_mtime_ns == found.st_ctime_ns:
        return False
    # `rm config.json; cp ...` makes a small file within one clock tick, and ext4 reuses the inode number.
    return created_ns(path) < found.st_mtime_ns
