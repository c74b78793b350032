"""Where the control socket is, and how programs find it.

The file `<data>/socket` holds the socket's path, normally `<data>/control.sock`. If that
path exceeds the kernel's limit of 107 bytes, or the filesystem does not support sockets,
the socket goes into a private temporary folder. If the file exists but nothing listens,
the peer was killed. If the disk is too full to write the file, clients fall back to
`<data>/control.sock`, which is then the socket or a symlink to it. So do clients that
see the folder under another path than the peer does.
"""

import errno
import os
import socket
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ringgossip.errors import StoreError

NAMING_FILE = "socket"
_SOCKET_NAME = "control.sock"
_MAX_PATH_BYTES = 107
_BACKLOG = 64


@contextmanager
def bound_socket(data: Path) -> Iterator[socket.socket]:
    """Yield a listening socket that only this user can reach, and record its path in `data`.

    Both are removed on exit. The caller must hold the lock of `data`, because this replaces the leftovers of
    an earlier peer.
    """
    data = data.absolute()
    naming = data / NAMING_FILE
    _remove_leftovers(naming)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        path = _bind(listener, data)
        try:
            try:
                _restrict(path)
                listener.listen(_BACKLOG)
                _name(naming, path)
            except OSError as error:
                raise StoreError(
                    f"{naming} cannot be written ({error.strerror or error}): programs of this machine would "
                    "not find the peer; free some space, or check the folder's owner and mode"
                ) from error
            yield listener
        finally:
            naming.unlink(missing_ok=True)
            naming.with_name(_SOCKET_NAME).unlink(missing_ok=True)
            _remove(path)


def _bind(listener: socket.socket, data: Path) -> Path:
    # No client can connect before `listen`, so it is safe to set the mode after `bind`.
    beside = data / _SOCKET_NAME
    if len(os.fsencode(beside)) <= _MAX_PATH_BYTES:
        try:
            listener.bind(str(beside))
            return beside
        except OSError:
            # Some network and container filesystems do not support Unix sockets.
            pass
    try:
        path = Path(tempfile.mkdtemp(prefix="ringgossip-", dir=_runtime_folder())) / _SOCKET_NAME
        listener.bind(str(path))
        return path
    except OSError as error:
        raise StoreError(f"cannot make a control socket for {data}: {error.strerror or error}") from error


def _restrict(path: Path) -> None:
    try:
        path.chmod(0o600)
    except OSError:
        # Some volumes refuse chmod. That is safe where the server checks each client's user.
        if not hasattr(socket, "SO_PEERCRED"):
            raise


def _runtime_folder() -> str | None:
    folder = os.environ.get("XDG_RUNTIME_DIR", "")
    return folder if 0 < len(folder) <= 60 and os.access(folder, os.W_OK) else None


def _name(naming: Path, path: Path) -> None:
    """Write the socket's path to the file `naming`; on a full disk, fall back to a symlink."""
    temporary = naming.with_name(f".{naming.name}.{os.getpid()}")
    try:
        temporary.touch(0o600)
        temporary.write_text(f"{path}\n")
        temporary.rename(naming)
    except OSError as error:
        temporary.unlink(missing_ok=True)
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        if path.parent != naming.parent:
            naming.with_name(_SOCKET_NAME).symlink_to(path)  # a short symlink needs no data block


def _remove_leftovers(naming: Path) -> None:
    beside = naming.with_name(_SOCKET_NAME)
    try:
        path = beside.readlink() if beside.is_symlink() else Path(naming.read_text().strip())
    except OSError, UnicodeDecodeError:
        path = beside
    beside.unlink(missing_ok=True)
    if path.name == _SOCKET_NAME and path.parent.name.startswith("ringgossip-") and path.is_socket():
        _remove(path)


def _remove(path: Path) -> None:
    path.unlink(missing_ok=True)
    if path.parent.name.startswith("ringgossip-") and path.parent != path.parent.parent:
        try:
            path.parent.rmdir()
        except OSError:
            # This is expected if the socket was in a data folder whose name looks like our temporary folders.
            # A data folder is never empty, so `rmdir` cannot remove it.
            pass
