"""Refuse the names that a disk cannot tell apart, as macOS does with `a.png` and `A.png`. All block."""

import errno
import os
from pathlib import Path
from secrets import token_hex
from unicodedata import normalize

from ringgossip.content.folders import Listing, case_twins


def ignores_case(folder: Path) -> bool:
    """Return whether names in a writable folder that differ only in case are one file."""
    probe = folder / f".ringgossip-probe-{token_hex(4)}.tmp"
    probe.touch()
    try:
        return os.path.lexists(probe.with_name(probe.name.upper()))
    finally:
        probe.unlink()


def require_distinct_entries(folder: Path, listing: Listing) -> None:
    """Raise `OSError` if two entries would be one file in `folder`."""
    twins = case_twins(listing)
    if twins is not None and ignores_case(folder):
        raise OSError(errno.EEXIST, f"{twins[0]!r} and {twins[1]!r} are one file on this disk")


def is_spelled_differently(top: Path, path: Path) -> bool:
    """Return whether `path`, which is below `top`, leads to a file that has another name."""
    if not os.path.lexists(path):
        return False
    while path != top:
        listed = {normalize("NFC", entry.name) for entry in path.parent.iterdir()}  # HFS+ decomposes them.
        if normalize("NFC", path.name) not in listed:
            return True
        path = path.parent
    return False
