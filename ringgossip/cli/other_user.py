"""Keep a node with its user when a peer is restarted with `sudo`, or without it.

Root has another default data folder, so the machine would become a second node and send its games twice. On
the user's own data folder, root would leave files that the user's peer cannot replace. So under `sudo` the
peer goes on as that user. The other direction is impossible, and is refused.
"""

import ctypes
import os
import pwd
import sys
from collections.abc import Set
from contextlib import suppress
from pathlib import Path

from ringgossip._base.locations import LAST_COMMAND, ROOT_DATA, default_data, last_folder_flags, user_data
from ringgossip._base.text import quoted
from ringgossip.config.environment import local_data
from ringgossip.errors import RinggossipError, UsageError

_PR_SET_DUMPABLE = 4


def data_of_sudo_user(data: str | None, config: Path | None, folders: Set[Path]) -> Path | None:
    """Return the data folder if this command runs under `sudo`, and its node last ran without.

    The arguments are those of the command line. Raises `UsageError` if root has run the node, and we are not.
    """
    try:
        chosen = Path(os.path.expanduser(data)) if data else local_data(config)  # noqa: PTH111 (never raises)
    except RinggossipError:
        return None  # Loading the configuration reports that.
    if os.geteuid() != 0:
        if chosen is None and _has_used(ROOT_DATA, folders):
            raise UsageError(
                f"these folders belong to the node in {ROOT_DATA}, and a second node would send them again: "
                f"run this command as root; for a second node, add --data {quoted(default_data())}"
            )
        return None
    if not (sudo_user := os.environ.get("SUDO_USER")):
        return None
    if chosen is None and (not folders or _has_used(user_data(sudo_user), folders)):
        chosen = user_data(sudo_user)
    return chosen if chosen is not None and _ran_without_sudo(chosen) else None


def become_sudo_user() -> str:
    """Give up root for the user who ran `sudo`, and return their name."""
    name, uid = os.environ["SUDO_USER"], int(os.environ["SUDO_UID"])
    try:
        account = pwd.getpwuid(uid)
    except KeyError:
        raise UsageError(
            f"this node belongs to {name}, who has no account here: run it without sudo"
        ) from None
    os.initgroups(account.pw_name, account.pw_gid)
    os.setgid(account.pw_gid)
    os.setuid(uid)
    os.environ.update(HOME=account.pw_dir, USER=account.pw_name, LOGNAME=account.pw_name)
    if sys.platform == "linux":
        # After a change of user, /proc/self belongs to root, and the peer reads it. See prctl(2).
        ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    return account.pw_name


def _has_used(data: Path, folders: Set[Path]) -> bool:
    return any(flag.folder in folders for flag in last_folder_flags(data))


def _ran_without_sudo(data: Path) -> bool:
    """Each start replaces `last_command`, so its owner is the user of the last start."""
    with suppress(OSError):
        owner = (data / LAST_COMMAND).stat().st_uid
        return owner != 0 and str(owner) == os.environ.get("SUDO_UID")
    return False
