"""Judge a user's file at the path of an order by its content and its age. Everything here blocks.

These rules are for folders that another tool has filled before ringgossip came.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip._base.clock import wall_time
from ringgossip._base.text import quoted
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.storage.files.folders import scan

_CLOCK_SLACK: Final = 60.0  # seconds by which a file server's clock may be ahead of ours


def would_go_back(file: Path, record: Record) -> bool:
    """Return whether a version is a file that its author found at its start, and older than the user's.

    The first trainer to get a peer has missed a promotion, so its model is a month older than a player's.
    A time in the future says nothing about a file's age.
    """
    attrs = record.attrs
    if not attrs.preexisting or not attrs.modified_ns or KINDS[record.kind].live or is_rollback(record):
        return False
    with suppress(OSError, ArtifactRefused):  # a dangling link, or a folder that no artifact can be
        states = [state for entry, state in scan(file) if entry.is_file] if file.is_dir() else [file.stat()]
        modified_ms = max((state.st_mtime_ns for state in states), default=0) // 10**6
        return attrs.saved_at < modified_ms <= 1000 * (wall_time() + _CLOCK_SLACK)
    return False


def going_back_text(file: Path, record: Record, *, may_publish: bool) -> str:
    """Return the reason and the remedies for `would_go_back`.

    Moving the file comes first: a model from `git clone` only looks newer, and should not spread.
    """
    text = f"it is newer than the file that {record.origin} found at its start; move it away to get that one"
    publish = quoted("ringgossip", "publish", record.kind, file, "--name", record.name)
    return f"{text}, or run `{publish}` if yours is the later model" if may_publish else text
