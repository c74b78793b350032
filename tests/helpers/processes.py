"""Inspect processes through Linux's /proc, where any entry may vanish between listing and reading it."""

from contextlib import suppress
from pathlib import Path


def read_proc(pid: int, name: str) -> bytes:
    """Return a file of /proc/PID; empty if the process is gone."""
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return b""


def _read_all(name: str) -> dict[int, bytes]:
    found = {}
    for path in Path("/proc").iterdir():
        if path.name.isdigit():
            with suppress(PermissionError):  # /proc may hide the processes of other users.
                found[int(path.name)] = read_proc(int(path.name), name)
    return found


def children_of(parent: int) -> list[int]:
    # The `children` files would miss a child while the thread that started it ends.
    return [pid for pid, status in _read_all("status").items() if b"\nPPid:\t%d\n" % parent in status]


def processes_of(path: Path) -> list[int]:
    """Return the processes whose command line names `path`."""
    return [pid for pid, command in _read_all("cmdline").items() if bytes(path) in command]


def open_files(under: Path, pid: int | str = "self") -> list[Path]:
    """Return the file of each descriptor that a process has open at or below `under`."""
    found = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            found.append(descriptor.readlink())
    return sorted(path for path in found if path.is_relative_to(under.resolve()))
