"""Run queries through SQLite's C library, because Python's `sqlite3` module cannot register a VFS.

The library is the one behind that module, if its symbols can be reached. A Python with the module built in,
as uv installs it, may hide them; the system's library is used then. Two copies of SQLite in one process can
drop each other's locks, but these connections take none.

Source: SQLite, "An Introduction To The SQLite C/C++ Interface".
"""

import _sqlite3
import ctypes
import sqlite3
from collections.abc import Iterator, Sequence
from ctypes import byref, c_char_p, c_double, c_int64, c_void_p
from typing import Any, Final

from ringgossip._base.bounded import put_newest
from ringgossip._base.sqlite_errors import SQLITE_DAMAGE

_MAX_RESULTS: Final = 256
_SYSTEM_LIBRARIES: Final = ("libsqlite3.so.0", "libsqlite3.dylib")
_MIN_VERSION: Final = (3, 37)  # An older library cannot parse STRICT tables, which Python's own may.
_OPEN_READONLY, _OPEN_URI = 0x1, 0x40
_INTEGER, _FLOAT, _TEXT, _BLOB = 1, 2, 3, 4
_TRANSIENT: Final = c_void_p(-1)  # makes SQLite copy a bound value
_OK, _ROW, _DONE = 0, 100, 101
# The primary result codes that callers tell apart with `sqlite_code`.
_ERROR_NAMES: Final = {
    1: "SQLITE_ERROR",
    3: "SQLITE_PERM",
    5: "SQLITE_BUSY",
    6: "SQLITE_LOCKED",
    7: "SQLITE_NOMEM",
    8: "SQLITE_READONLY",
    9: "SQLITE_INTERRUPT",
    10: "SQLITE_IOERR",
    11: "SQLITE_CORRUPT",
    13: "SQLITE_FULL",
    14: "SQLITE_CANTOPEN",
    15: "SQLITE_PROTOCOL",
    18: "SQLITE_TOOBIG",
    26: "SQLITE_NOTADB",
}


def load_library() -> ctypes.CDLL | None:
    """Return a usable SQLite library, or None."""
    # None stands for the interpreter. Symbol lookup also searches the libraries that a file links to.
    for name in (getattr(_sqlite3, "__file__", None), *_SYSTEM_LIBRARIES):
        try:
            library = ctypes.CDLL(name)
            version = divmod(library.sqlite3_libversion_number() // 1000, 1000)
        except OSError, AttributeError:
            continue
        if version >= min(_MIN_VERSION, sqlite3.sqlite_version_info[:2]):
            library.sqlite3_errmsg.restype = c_char_p
            library.sqlite3_column_int64.restype = c_int64
            library.sqlite3_column_double.restype = c_double
            library.sqlite3_column_text.restype = c_void_p
            library.sqlite3_column_blob.restype = c_void_p
            return library
    return None


class Rows:
    """The result of a query, with the reading methods of `sqlite3.Cursor`."""

    def __init__(self, rows: list[tuple[Any, ...]]) -> None:
        self._rows = iter(rows)

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        return self._rows

    def fetchone(self) -> tuple[Any, ...] | None:
        return next(self._rows, None)

    def fetchall(self) -> list[tuple[Any, ...]]:
        return list(self._rows)


class LibraryConnection:
    """A short-lived connection to an immutable database, with the values and errors of `sqlite3`."""

    def __init__(self, library: ctypes.CDLL, uri: bytes, vfs: bytes | None) -> None:
        self._library = library
        self._results: dict[tuple[str, str], list[tuple[Any, ...]]] = {}
        self._statements: dict[str, c_void_p] = {}
        self._handle = c_void_p()
        try:
            self._check(library.sqlite3_open_v2(uri, byref(self._handle), _OPEN_READONLY | _OPEN_URI, vfs))
        except sqlite3.Error:
            self.close()
            raise

    def execute(self, query: str, parameters: Sequence[Any] = (), /) -> Rows:
        """Run a query to its end. Each value takes several foreign calls, so recent results are reused."""
        key = query, repr(tuple(parameters))  # 1 and 1.0 are equal only in Python.
        if key not in self._results:
            put_newest(self._results, key, self._run(query, parameters), _MAX_RESULTS)
        return Rows(self._results[key])

    def _run(self, query: str, parameters: Sequence[Any]) -> list[tuple[Any, ...]]:
        library = self._library
        statement = self._prepared(query)
        try:
            for position, value in enumerate(parameters, 1):
                self._check(self._bind(statement, position, value))
            rows: list[tuple[Any, ...]] = []
            while True:
                code = library.sqlite3_step(statement)
                if code != _ROW:
                    self._check(code)
                    return rows
                columns = range(library.sqlite3_column_count(statement))
                rows.append(tuple(self._value(statement, column) for column in columns))
        finally:
            library.sqlite3_reset(statement)

    def _prepared(self, query: str) -> c_void_p:
        """A sample runs the same few queries for each game, and compiling one costs more than running it."""
        if query not in self._statements:
            if len(self._statements) == _MAX_RESULTS:
                self._finalize()
            statement = c_void_p()
            self._check(
                self._library.sqlite3_prepare_v2(self._handle, query.encode(), -1, byref(statement), None)
            )
            self._statements[query] = statement
        return self._statements[query]

    def _finalize(self) -> None:
        while self._statements:
            self._library.sqlite3_finalize(self._statements.popitem()[1])

    def close(self) -> None:
        self._finalize()
        self._library.sqlite3_close(self._handle)
        self._handle = c_void_p()

    def _bind(self, statement: c_void_p, position: int, value: float | str | bytes | None) -> int:
        library = self._library
        match value:
            case None:
                code = library.sqlite3_bind_null(statement, position)
            case int():
                code = library.sqlite3_bind_int64(statement, position, c_int64(value))
            case float():
                code = library.sqlite3_bind_double(statement, position, c_double(value))
            case str():
                text = value.encode()
                code = library.sqlite3_bind_text(statement, position, text, len(text), _TRANSIENT)
            case _:
                code = library.sqlite3_bind_blob(statement, position, value, len(value), _TRANSIENT)
        return int(code)

    def _value(self, statement: c_void_p, column: int) -> Any:
        library = self._library
        kind = library.sqlite3_column_type(statement, column)
        if kind == _INTEGER:
            return library.sqlite3_column_int64(statement, column)
        if kind == _FLOAT:
            return library.sqlite3_column_double(statement, column)
        if kind not in (_TEXT, _BLOB):
            return None
        read = library.sqlite3_column_text if kind == _TEXT else library.sqlite3_column_blob
        address = read(statement, column)
        data = ctypes.string_at(address, library.sqlite3_column_bytes(statement, column)) if address else b""
        try:
            return data.decode() if kind == _TEXT else data
        except UnicodeDecodeError:
            raise sqlite3.OperationalError("a text is not valid UTF-8") from None

    def _check(self, code: int) -> None:
        if code in (_OK, _DONE):
            return
        message = self._library.sqlite3_errmsg(self._handle).decode(errors="replace")
        name = _ERROR_NAMES.get(code, "")
        error = sqlite3.DatabaseError(message) if name in SQLITE_DAMAGE else sqlite3.OperationalError(message)
        vars(error).update(sqlite_errorname=name)
        raise error
