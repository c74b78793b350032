"""Tell SQLite's errors apart by their result codes."""

from typing import Final

SQLITE_DAMAGE: Final = ("SQLITE_CORRUPT", "SQLITE_NOTADB")


def sqlite_code(error: BaseException) -> str:
    """Return the name of an error's primary result code, such as `SQLITE_IOERR`; empty if it has none."""
    extended: str = getattr(error, "sqlite_errorname", "")
    return "_".join(extended.split("_")[:2])
