"""Query a live database through SQLite without any lock, using our own copy of its WAL.

An ordinary reader holds a lock that stops the last connection from checkpointing when it closes. The main
file would then lack the newest games until it is opened again, or permanently if it is renamed first.

SQLite accesses files through a VFS. Ours is SQLite's lock-free "unix-none" with two changes: it opens the
database file and our copy of the WAL, both read-only, and it never deletes a file.

Source: SQLite, "The OS Interface or VFS", and sqlite3.h for `sqlite3_vfs`.
"""

import _sqlite3
import ctypes
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

_NAME = b"ringgossip-snapshot"
_OPEN_READONLY, _OPEN_MAIN, _OPEN_WAL = 0x1, 0x100, 0x80000
_OK = 0

_Open = ctypes.CFUNCTYPE(
    ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int, ctypes.c_void_p
)
_Delete = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int)


class _Vfs(ctypes.Structure):
    """`sqlite3_vfs`, versions 1 to 3."""

    _fields_ = (
        ("version", ctypes.c_int),
        ("file_size", ctypes.c_int),
        ("longest_path", ctypes.c_int),
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("data", ctypes.c_void_p),
        ("open", ctypes.c_void_p),
        ("delete", ctypes.c_void_p),
        ("others", ctypes.c_void_p * 14),
    )


class _Reader:
    """Our VFS, registered on first use. Supports one connection at a time."""

    def __init__(self) -> None:
        # Symbol lookup also searches the libraries that the module links to.
        sqlite = ctypes.CDLL(_sqlite3.__file__)
        sqlite.sqlite3_vfs_find.restype = ctypes.POINTER(_Vfs)
        found = sqlite.sqlite3_vfs_find(b"unix-none")
        if not found or not 1 <= found.contents.version <= 3:
            raise AttributeError("unix-none")
        self._original = found
        self._open_original = _Open(found.contents.open)
        self._names: dict[int, ctypes.Array[ctypes.c_char]] = {}
        # SQLite keeps pointers to these for the life of the process.
        self._open = _Open(self._open_file)
        self._delete = _Delete(lambda *_: _OK)
        self._vfs = _Vfs()
        ctypes.memmove(ctypes.byref(self._vfs), found, _size(found.contents.version))
        self._vfs.name = _NAME
        self._vfs.open = ctypes.cast(self._open, ctypes.c_void_p)
        self._vfs.delete = ctypes.cast(self._delete, ctypes.c_void_p)
        if sqlite.sqlite3_vfs_register(ctypes.byref(self._vfs), 0) != _OK:
            raise AttributeError("sqlite3_vfs_register")

    def _open_file(self, _vfs: int, name: int, file: int, flags: int, out_flags: int) -> int:
        for kind, ours in self._names.items():
            if flags & kind:
                name, flags = ctypes.addressof(ours), kind | _OPEN_READONLY
        return int(
            self._open_original(ctypes.addressof(self._original.contents), name, file, flags, out_flags)
        )

    def connect(self, database: Path, wal_copy: Path) -> sqlite3.Connection:
        self._names = {
            _OPEN_MAIN: ctypes.create_string_buffer(os.fsencode(database)),
            _OPEN_WAL: ctypes.create_string_buffer(os.fsencode(wal_copy)),
        }
        uri = f"file:///database?mode=ro&vfs={_NAME.decode()}"
        return sqlite3.connect(uri, uri=True, isolation_level=None)


def _size(version: int) -> int:
    """Return the size of `sqlite3_vfs`, to which each version appended functions."""
    return _Vfs.others.offset + ctypes.sizeof(ctypes.c_void_p) * {1: 10, 2: 11, 3: 14}[version]


_reader: _Reader | None = None


def can_read() -> bool:
    """Return whether our VFS can be registered; it may fail if SQLite is built into the interpreter."""
    global _reader
    try:
        _reader = _reader or _Reader()
    except (AttributeError, OSError):
        return False
    return True


@contextmanager
def reading(database: Path, wal_copy: Path) -> Iterator[sqlite3.Connection]:
    """Yield a connection that sees `database` together with this copy of its WAL, which may be empty.

    The database file must not be written meanwhile; the caller checks for that.
    """
    assert can_read() and _reader is not None
    with closing(_reader.connect(database, wal_copy)) as connection:
        # In this mode SQLite keeps the WAL index in memory and needs no `-shm`.
        connection.execute("PRAGMA locking_mode=EXCLUSIVE")
        yield connection
