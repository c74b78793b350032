"""The default places of a peer's configuration and data."""

import os
from pathlib import Path

from ringgossip.errors import UsageError

# Where the manual has credentials copied to.
USUAL_CREDENTIALS = Path("/etc/ringgossip")


def existing_config(path: Path | None) -> Path | None:
    """Return the file to read: `path`, or the node.yaml of this folder; None if neither is there.

    Raises `UsageError` if `path` was named and there is no such file.
    """
    if path is None:
        here = Path("node.yaml")
        return here if here.exists() else None
    if not path.exists():
        raise UsageError(f"there is no file {path}: write it, or name the right one with --config FILE")
    return path


def default_data() -> Path:
    """Return where a peer without a node.yaml keeps its data unless told otherwise."""
    if os.geteuid() == 0:
        return Path("/var/lib/ringgossip")
    return Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share") / "ringgossip"


def local_data() -> Path | None:
    """Return the data folder of this machine's peer: RINGGOSSIP_DATA, or the default if a peer was there."""
    named = os.environ.get("RINGGOSSIP_DATA", "").strip()
    if named:
        return Path(named)
    return default_data() if (default_data() / "index.db").exists() else None
