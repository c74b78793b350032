"""Fault isolation: find the games that make a batch fail, and describe the error."""

import sqlite3
from collections.abc import Callable, Sequence
from typing import Final

from ringgossip._base.sqlite_errors import SQLITE_DAMAGE, sqlite_code
from ringgossip.content.kinds.games import schema_too_new
from ringgossip.errors import OperationFailed

SKIPPED: Final = "skipped: "  # Prefix of the reason given for a game whose own data caused an error.
# SQLite result codes that depend on the machine or on other programs, so that a retry may succeed.
_TRANSIENT: Final = frozenset(
    {
        "SQLITE_BUSY",
        "SQLITE_CANTOPEN",
        "SQLITE_FULL",
        "SQLITE_IOERR",
        "SQLITE_LOCKED",
        "SQLITE_NOMEM",
        "SQLITE_PERM",
        "SQLITE_PROTOCOL",
        "SQLITE_READONLY",
    }
)


class TooLarge(Exception):
    """The games being read exceed `Rules.max_game_bytes` together."""


def is_transient(error: Exception) -> bool:
    """Return whether an error is unrelated to the data, so that no game may be skipped because of it."""
    return isinstance(error, OSError | OperationFailed | MemoryError) or sqlite_code(error) in _TRANSIENT


def is_corruption(error: Exception) -> bool:
    """Return whether SQLite found a file damaged."""
    return sqlite_code(error) in SQLITE_DAMAGE and not schema_too_new(error)


def describe(error: Exception) -> str:
    """Return the cause of an error in one short, printable line."""
    if isinstance(error, TooLarge) or sqlite_code(error) == "SQLITE_TOOBIG":
        return "it is larger than `collect.max_game_bytes`"
    if isinstance(error, sqlite3.IntegrityError):
        text = f"its rows do not fit: {error}"
    elif isinstance(error, sqlite3.Error | OSError | OperationFailed):
        text = schema_too_new(error) or str(error)
    else:
        text = f"{type(error).__name__}: {error}"
    return printable(text)[:300]


def printable(value: object) -> str:
    """Return a value as text that can be stored and printed; invalid UTF-8 is escaped."""
    return " ".join(str(value).encode("utf-8", "backslashreplace").decode().split())


def isolate[T](work: Callable[[Sequence[T]], None], items: Sequence[T]) -> list[tuple[T, str]]:
    """Run `work` on all items, bisecting on failure; return the items that fail alone, with the reason.

    `work` must have no effect when it raises. Transient errors propagate. So does an error that also occurs
    with no item at all: it concerns the whole database.
    """

    def attempt(some: Sequence[T]) -> list[tuple[T, str]]:
        try:
            work(some)
            return []
        except Exception as error:
            if is_transient(error) or not some:
                raise
            reason = SKIPPED + describe(error)
        if some is items:
            work(())
        if len(some) == 1:
            return [(some[0], reason)]
        return attempt(some[: len(some) // 2]) + attempt(some[len(some) // 2 :])

    return attempt(items)
