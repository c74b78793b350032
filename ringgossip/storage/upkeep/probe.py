"""Try out what a volume supports among the programs of one mount.

A probe uses a file under two names. Some FUSE file systems give each name an inode of its own, and then
neither a lease nor a watch sees a program that uses the other. It writes no data, so that it also works when
the quota is used up.
"""

import fcntl
import math
import os
from contextlib import ExitStack, suppress
from pathlib import Path
from secrets import token_hex
from threading import Lock
from typing import Final, NamedTuple

from ringgossip._base.clock import monotonic
from ringgossip._base.descriptors import open_fd
from ringgossip._base.log import log
from ringgossip.config import PeerConfig
from ringgossip.storage.files import inotify
from ringgossip.storage.files.disk import remove
from ringgossip.storage.files.openers import is_on_volume, refuses_lease
from ringgossip.storage.files.private_folders import PrivateFolder
from ringgossip.storage.files.sqlite_locks import SHARED, lock_owner, try_lock, unlock

_FLAGS: Final = os.O_RDWR | os.O_CLOEXEC
_HOLE_BYTES: Final = 1 << 20
_RETRY_SECONDS: Final = 600.0


class VolumeCapabilities(NamedTuple):
    """What works on a volume."""

    has_leases: bool = False
    has_events: bool = False  # and the locks, without which a WAL cannot be followed
    has_free_holes: bool = False


def probe(folder: Path) -> VolumeCapabilities | None:
    """Return what works in a folder on a volume; None if no file can be made there."""
    path = folder / f".ringgossip-probe-{token_hex(4)}.tmp"
    link = path.with_suffix(".link")
    with suppress(OSError), ExitStack() as stack:
        stack.callback(remove, path)
        stack.callback(remove, link)
        fd = stack.enter_context(open_fd(path, _FLAGS | os.O_CREAT | os.O_EXCL, 0o600))
        has_events = _has_events(path, link) and _has_locks(fd, path)
        return VolumeCapabilities(_has_leases(fd, path, link), has_events, _has_free_holes(fd))
    return None


def _has_events(path: Path, link: Path) -> bool:
    """Return whether each event is queued when its system call returns."""
    with suppress(OSError), ExitStack() as stack:
        stack.callback(os.close, events := inotify.open_instance())
        inotify.add_watch(events, path, inotify.MODIFY | inotify.CLOSE_WRITE)
        inotify.add_watch(events, path.parent, inotify.CREATE | inotify.DELETE)
        os.link(path, link)
        with open_fd(link, _FLAGS) as fd:
            os.ftruncate(fd, 0)
        link.unlink()
        found = inotify.parse_events(os.read(events, 1 << 16))
        masks = [mask for _, mask, name in found if name in (b"", os.fsencode(link.name))]
        return masks == [inotify.CREATE, inotify.MODIFY, inotify.CLOSE_WRITE, inotify.DELETE]
    return False


def _has_locks(fd: int, path: Path) -> bool:
    with suppress(OSError), open_fd(path, _FLAGS) as other:
        is_seen = try_lock(other, SHARED, fcntl.F_WRLCK) and lock_owner(fd, SHARED) is not None
        excludes = not try_lock(fd, SHARED)
        unlock(other)
        return is_seen and excludes and lock_owner(fd, SHARED) is None
    return False


def _has_leases(fd: int, path: Path, link: Path) -> bool:
    with suppress(OSError):
        remove(link)
        os.link(path, link)
        with open_fd(link, os.O_RDONLY | os.O_CLOEXEC):
            sees_reader = refuses_lease(fd, fcntl.F_WRLCK)
        return sees_reader and not refuses_lease(fd, fcntl.F_WRLCK)
    return False


def _has_free_holes(fd: int) -> bool:
    with suppress(OSError):
        os.ftruncate(fd, _HOLE_BYTES)
        return 512 * os.fstat(fd).st_blocks < _HOLE_BYTES // 2
    return False


class PrivateVolumes:
    """Probes the volumes of one peer's private folders. Thread-safe."""

    def __init__(self, config: PeerConfig) -> None:
        self.configure(config)
        self._capabilities: dict[int, VolumeCapabilities] = {}  # by device
        # Each result with the time until which it holds; None for a folder on a local disk.
        self._found: dict[Path, tuple[PrivateFolder | None, float]] = {}
        self._lock = Lock()

    def configure(self, config: PeerConfig) -> None:
        """Apply `disk: {private}` to the data folder and the shared and delivered ones. Does not block."""
        folders = (config.data, *config.folders) if config.disk.private else ()
        self._stated = [folder.absolute() for folder in folders]

    def folders(self) -> list[PrivateFolder]:
        """Return the private folders that exist and are on volumes. Blocks."""
        with self._lock:
            return list(filter(None, map(self._look_up, self._stated)))

    def _look_up(self, folder: Path) -> PrivateFolder | None:
        if folder not in self._found or monotonic() >= self._found[folder][1]:
            try:
                self._found[folder] = self._examine(folder)
            except OSError:  # The user's program may create it later.
                return None
        return self._found[folder][0]

    def _examine(self, folder: Path) -> tuple[PrivateFolder | None, float]:
        path, device = os.path.realpath(folder), folder.stat().st_dev
        if not is_on_volume(folder):
            return None, math.inf
        found = self._capabilities.get(device) or probe(folder) or VolumeCapabilities()
        result = PrivateFolder(path, device, found.has_leases, found.has_events)
        if found.has_leases and found.has_events:
            self._capabilities[device] = found
            return result, math.inf
        if folder not in self._found:
            works = {"leases": found.has_leases, "inotify with locks": found.has_events}
            failed = " and ".join(name for name in works if not works[name])
            log.warning("%s is private, but %s failed a probe there: whole files are copied", folder, failed)
        return result, monotonic() + _RETRY_SECONDS  # A limit of inotify or of the quota may pass.
