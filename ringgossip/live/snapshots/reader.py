"""Query a `CommittedState` through SQLite, without any lock on the user's files.

An ordinary reader holds a lock that stops the last connection from checkpointing when it closes. The main
file would then lack the newest games until it is opened again, or permanently if it is renamed first.

SQLite accesses files through a VFS. Ours presents the state as an immutable database file, and leaves
temporary files and everything else to the default VFS.

Source: SQLite, "The OS Interface or VFS", and sqlite3.h for `sqlite3_vfs` and `sqlite3_io_methods`.
"""

import ctypes
from collections.abc import Iterator
from contextlib import closing, contextmanager
from ctypes import CFUNCTYPE, c_char_p, c_int, c_int64, c_void_p
from typing import Final

from ringgossip.live.snapshots.library import LibraryConnection, load_library
from ringgossip.live.snapshots.state import CommittedState

_NAME: Final = b"ringgossip-snapshot"
_OPEN_MAIN: Final = 0x100
_SECTOR_BYTES: Final = 4096
SQLITE_OK, SQLITE_READONLY, SQLITE_NOTFOUND, SQLITE_IOERR_READ, SQLITE_IOERR_SHORT_READ = 0, 8, 12, 266, 522

_Open = CFUNCTYPE(c_int, c_void_p, c_void_p, c_void_p, c_int, c_void_p)
_Transfer = CFUNCTYPE(c_int, c_void_p, c_void_p, c_int, c_int64)
_Truncate = CFUNCTYPE(c_int, c_void_p, c_int64)
_Control = CFUNCTYPE(c_int, c_void_p, c_int, c_void_p)
_Plain = CFUNCTYPE(c_int, c_void_p)
_WithFlags = CFUNCTYPE(c_int, c_void_p, c_int)
_WithResult = CFUNCTYPE(c_int, c_void_p, c_void_p)


class _Vfs(ctypes.Structure):
    """`sqlite3_vfs`, version 1."""

    _fields_ = (
        ("version", c_int),
        ("file_size", c_int),
        ("longest_path", c_int),
        ("next", c_void_p),
        ("name", c_char_p),
        ("data", c_void_p),
        ("open", _Open),
        ("others", c_void_p * 11),
    )


class _FileMethods(ctypes.Structure):
    """`sqlite3_io_methods`, version 1."""

    _fields_ = (
        ("version", c_int),
        ("close", _Plain),
        ("read", _Transfer),
        ("write", _Transfer),
        ("truncate", _Truncate),
        ("sync", _WithFlags),
        ("size", _WithResult),
        ("lock", _WithFlags),
        ("unlock", _WithFlags),
        ("is_reserved", _WithResult),
        ("control", _Control),
        ("sector_size", _Plain),
        ("characteristics", _Plain),
    )


class _Reader:
    """Our VFS, for one connection at a time. SQLite keeps pointers into it for the life of the process."""

    _state: CommittedState  # of the current connection

    def __init__(self, library: ctypes.CDLL) -> None:
        self._library = library
        self._failures: list[Exception] = []  # An exception cannot pass through C.
        self._methods = _FileMethods(
            version=1,
            close=_Plain(lambda *_: SQLITE_OK),
            read=_Transfer(self._read),
            write=_Transfer(lambda *_: SQLITE_READONLY),
            truncate=_Truncate(lambda *_: SQLITE_READONLY),
            sync=_WithFlags(lambda *_: SQLITE_OK),
            size=_WithResult(lambda _, result: _answer(c_int64, result, self._state.size)),
            lock=_WithFlags(lambda *_: SQLITE_OK),
            unlock=_WithFlags(lambda *_: SQLITE_OK),
            is_reserved=_WithResult(lambda _, result: _answer(c_int, result, 0)),
            control=_Control(lambda *_: SQLITE_NOTFOUND),
            sector_size=_Plain(lambda *_: _SECTOR_BYTES),
            characteristics=_Plain(lambda *_: 0),
        )
        library.sqlite3_vfs_find.restype = ctypes.POINTER(_Vfs)
        self._default = library.sqlite3_vfs_find(None).contents
        self._vfs = _Vfs.from_buffer_copy(self._default)
        self._vfs.version = 1
        self._vfs.name = _NAME
        self._vfs.open = _Open(self._open)
        library.sqlite3_vfs_register(ctypes.byref(self._vfs), 0)

    @contextmanager
    def connect(self, state: CommittedState) -> Iterator[LibraryConnection]:
        self._state = state
        self._failures = []
        try:
            with closing(LibraryConnection(self._library, b"file:/state?immutable=1", _NAME)) as connection:
                yield connection
        finally:
            del self._state
            if self._failures:
                raise self._failures[0]

    def _open(self, _vfs: int, name: int | None, file: int, flags: int, out_flags: int | None) -> int:
        if not flags & _OPEN_MAIN:
            return int(self._default.open(ctypes.addressof(self._default), name, file, flags, out_flags))
        if out_flags is not None:
            _answer(c_int, out_flags, flags)
        return _answer(c_void_p, file, ctypes.addressof(self._methods))

    def _read(self, _file: int, buffer: int, length: int, offset: int) -> int:
        preceding, start = divmod(offset, self._state.page_size)  # SQLite never reads across pages.
        try:
            data = self._state.read_page(preceding + 1, start + length)[start:]
        except Exception as failure:
            self._failures.append(failure)
            return SQLITE_IOERR_READ
        memoryview((ctypes.c_char * length).from_address(buffer)).cast("B")[:] = data.ljust(length, b"\0")
        return SQLITE_OK if len(data) == length else SQLITE_IOERR_SHORT_READ


def _answer(kind: type[c_int | c_int64 | c_void_p], address: int, value: int) -> int:
    """Store a callback's result where SQLite expects it."""
    kind.from_address(address).value = value
    return SQLITE_OK


_reader: _Reader | None = None


def can_read() -> bool:
    """Return whether there is an SQLite library with which our VFS can be registered."""
    global _reader
    if _reader is None:  # The user may have installed one since the last call.
        library = load_library()
        _reader = None if library is None else _Reader(library)
    return _reader is not None


@contextmanager
def reading(state: CommittedState) -> Iterator[LibraryConnection]:
    """Yield a connection to `state`. Requires `can_read()`; raises `OSError` at the end if a read failed."""
    assert _reader is not None
    with _reader.connect(state) as connection:
        yield connection
