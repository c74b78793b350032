"""Refuse to run a peer with `sudo` if it ran without, or the other way round.

Root has another default data folder, so the machine would become a second node and send its games twice. On
the user's own data folder, root would leave files that the user's peer cannot replace.
"""

import os
import shlex
from collections.abc import Set
from contextlib import suppress
from pathlib import Path

from ringgossip._base.locations import LAST_COMMAND, ROOT_DATA, default_data, last_folder_flags, user_data
from ringgossip.config.environment import local_data
from ringgossip.errors import RinggossipError, UsageError


def check_user(data: str | None, config: Path | None, folders: Set[Path]) -> None:
    """Raise `UsageError` if another user ran this peer. The arguments are those of the command line."""
    try:
        chosen = Path(os.path.expanduser(data)) if data else local_data(config)  # noqa: PTH111 (never raises)
    except RinggossipError:
        return  # Loading the configuration reports that.
    sudo_user = os.environ.get("SUDO_USER", "") if os.geteuid() == 0 else ""
    if chosen is None:
        _check_unused(user_data(sudo_user) if sudo_user else ROOT_DATA, folders)
    elif sudo_user and _ran_without_sudo(chosen):
        raise UsageError(
            f"the peer on {chosen} belongs to {sudo_user}, who could not replace root's files: run it "
            f"without sudo, or make root its owner with `chown -R root {shlex.quote(str(chosen))}`"
        )


def _check_unused(other_data: Path, folders: Set[Path]) -> None:
    if other_data != default_data() and any(flag.folder in folders for flag in last_folder_flags(other_data)):
        remedy = "without sudo" if os.geteuid() == 0 else "as root"
        raise UsageError(
            f"these folders belong to the node in {other_data}, and a second node would send them again: "
            f"run this command {remedy}; for a second node, add --data {default_data()}"
        )


def _ran_without_sudo(data: Path) -> bool:
    """Each run replaces `last_command`, so its owner is the user of the last run."""
    with suppress(OSError):
        owner = (data / LAST_COMMAND).stat().st_uid
        return owner != 0 and str(owner) == os.environ.get("SUDO_UID")
    return False
