"""Find the delivered folders that others can enter, although they cannot follow the symlinks in them.

A team shares `games/` through its group, but the replicas are in a home folder with mode 700. Or `games/` is
on NFS, and the data folder is on this host's own disk. A teammate then lists the games, and can open none.
"""

import grp
import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from ringgossip._base.progress import advancing
from ringgossip.config import PeerConfig
from ringgossip.folders.rules.delivery.links import may_link
from ringgossip.storage.files.openers import is_on_volume

_MAX_PATHS: Final = 1000  # searched for a delivered symlink
_ENTER: Final = stat.S_IXOTH
_READ: Final = stat.S_IROTH


def unfollowable_links(config: PeerConfig) -> Iterator[str]:
    """Yield a sentence for each such folder. Blocks."""
    for folder in dict.fromkeys(rule.folder for rule in config.deliver if may_link(rule)):
        with suppress(OSError):  # It does not exist yet, or the peer reports it.
            yield from _obstacles(folder, config)


def _obstacles(folder: Path, config: PeerConfig) -> Iterator[str]:
    data = config.data.resolve()
    if is_on_volume(folder) and not config.disk.private and data.exists() and not is_on_volume(data):
        yield f"other hosts that mount {folder} cannot follow its symlinks, which lead to this host's {data}"
    folder = folder.resolve(strict=True)
    target = _first_target(folder, data) or data / "replicas"
    for group, who in _audiences(folder).items():
        barrier = _barrier(target, group)
        if barrier is not None and _barrier(folder, group) is None:
            yield f"{who} can enter {folder}, but cannot follow its symlinks: {barrier} is closed to them"
            return


def _first_target(folder: Path, data: Path) -> Path | None:
    paths = (Path(top, name) for top, _, names in os.walk(folder) for name in names)
    targets = (
        Path(os.path.realpath(path)) for path in advancing(islice(paths, _MAX_PATHS)) if path.is_symlink()
    )
    return next((target for target in targets if target.is_relative_to(data)), None)


def _audiences(folder: Path) -> dict[int | None, str]:
    """Return the folder's group, and None for all other accounts, each with its name for a message."""
    found = folder.stat()
    audiences: dict[int | None, str] = {None: "other accounts"}
    with suppress(KeyError):  # A container may know neither name.
        group = grp.getgrgid(found.st_gid)
        if group.gr_name == pwd.getpwuid(found.st_uid).pw_name and not group.gr_mem:
            return audiences  # Many systems give each user a group of their own.
    return audiences | {found.st_gid: "the members of its group"}


def _barrier(path: Path, group: int | None) -> Path | None:
    """Return the first folder or file on a path that an account in only this group may not use."""
    for step in (*reversed(path.parents), path):
        found = step.stat()
        mode = found.st_mode >> 3 if found.st_gid == group else found.st_mode
        needed = _ENTER if stat.S_ISDIR(found.st_mode) else _READ
        if not mode & needed and not _has_acl(step):
            return step
    return None


def _has_acl(path: Path) -> bool:
    """Return whether a path may admit accounts that its mode does not."""
    with suppress(OSError, AttributeError):  # macOS has no `listxattr`.
        return "system.posix_acl_access" in os.listxattr(path)
    return False
