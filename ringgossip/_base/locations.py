"""Where the local peer's data folder is. Separate from `config`, so that a client need not import that."""

import os
import shlex
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from ringgossip._base.text import quoted

# What `join` and `start` keep in the data folder.
CREDENTIALS = "credentials"
AUTHORITY = "authority"
JOIN_TOKEN = "join.token"
LAST_COMMAND = "last_command"  # how `start`, `join` or `peer` last ran on this folder

ROOT_DATA = Path("/var/lib/ringgossip")
_SCRIPT_DATA = Path(".ringgossip")  # where `kit/rented.sh` keeps its node
_ENABLED_UNIT = Path("/etc/systemd/system/multi-user.target.wants/ringgossip.service")

_MAX_COMMAND_BYTES = 1 << 16


def default_data() -> Path:
    """Return the default data folder of a peer that has no node.yaml."""
    if os.geteuid() == 0:
        return ROOT_DATA
    usual = Path(os.environ.get("XDG_DATA_HOME") or _home() / ".local/share") / "ringgossip"
    # For root, the start script links `ROOT_DATA` to its folder. A home may be shared by many machines.
    if _has_our_node(_SCRIPT_DATA) and not os.path.exists(usual / "index.db"):  # noqa: PTH110
        return _SCRIPT_DATA.absolute()
    return usual


def _has_our_node(data: Path) -> bool:
    try:
        return data.lstat().st_uid in (0, os.geteuid()) and (data / "index.db").stat().st_uid == os.geteuid()
    except OSError:
        return False


def _home() -> Path:
    try:
        return Path.home()
    except RuntimeError:  # A container's user may have neither HOME nor an entry in /etc/passwd.
        return Path("/")  # as a shell reads "$HOME/"


def user_data(user: str) -> Path:
    """Return the usual data folder of another user than root."""
    return Path(os.path.expanduser(f"~{user}/.local/share/ringgossip"))  # noqa: PTH111 (never raises)


def used_data() -> Path | None:
    """Return the default data folder if a peer has run on it."""
    return default_data() if (default_data() / "index.db").exists() else None


def token_copy(data: Path, name: str) -> Path:
    """Return where `ringgossip token` stores a token so that the peer on `data` extends it."""
    return data / f"join.{name}.token"


def last_command(data: Path | str) -> list[str]:
    """Return the words of the command that last ran a peer on this data folder; none if that is unknown."""
    try:
        with Path(data, LAST_COMMAND).open("rb") as file:
            return shlex.split(os.fsdecode(file.read(_MAX_COMMAND_BYTES).replace(b"\0", b"")))
    except OSError, ValueError:
        return []


def last_flag(data: Path | str, flag: str) -> str:
    """Return the value of a flag in `last_command`; empty if it was not given."""
    return dict(pairwise(last_command(data))).get(flag, "")


class FolderFlag(NamedTuple):
    """One flag such as `--share` or `--deliver` of a command, with the other flags that apply to it."""

    option: str
    kind: str
    folder: Path
    exclude: tuple[str, ...] = ()
    replace: bool = False
    by_node: bool = False
    commits: bool = False

    @property
    def key(self) -> str:
        """The key of node.yaml to which it adds an entry."""
        return "deliver" if self.option in ("--deliver", "--inbox") else "share"

    @property
    def once(self) -> bool:
        return self.option == "--inbox"

    @property
    def words(self) -> tuple[str, str]:
        """The flag as it is written."""
        return self.option, f"{self.kind}={self.folder}"


def last_folder_flags(data: Path | str) -> list[FolderFlag]:
    """Return the folders in `last_command`."""
    words = last_command(data)
    exclude = tuple(value for option, value in pairwise(words) if option == "--exclude")
    skip = tuple(value for option, value in pairwise(words) if option == "--skip")
    flags = []
    for option, value in pairwise(words):
        kind, _, folder = value.partition("=")
        if option in ("--share", "--mirror", "--outbox"):
            commits = option == "--mirror" and "--commits" in words
            flags.append(FolderFlag(option, kind, Path(folder), exclude, commits=commits))
        elif option == "--inbox":
            flags.append(FolderFlag(option, kind, Path(folder), skip))
        elif option == "--deliver":
            flags.append(
                FolderFlag(option, kind, Path(folder), skip, "--replace" in words, "--by-node" in words)
            )
    return flags


def start_command(data: Path | str) -> str:
    """Return the command that last ran a peer on this folder, or else the one that fits its contents.

    If an enabled service runs that peer, return the command that starts the service.
    """
    if os.path.realpath(data) in service_folders():
        return "sudo systemctl start ringgossip"
    if words := last_command(data):
        return quoted(*words)
    if not os.path.isdir(f"{data}/{CREDENTIALS}"):  # noqa: PTH112
        return "ringgossip peer --config ..."
    verb = "start" if os.path.isdir(f"{data}/{AUTHORITY}") else "peer"  # noqa: PTH112
    return f"ringgossip {quoted(verb)} --data {quoted(data)} ..."


def service_folders() -> list[str]:
    """Return the folders that the enabled unit of `export systemd` names, among them its data folder."""
    try:
        paths = _ENABLED_UNIT.read_text().partition("\nRequiresMountsFor=")[2].partition("\n")[0]
        return shlex.split(paths.replace("%%", "%"))
    except OSError, ValueError:
        return []
