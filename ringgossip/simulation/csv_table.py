"""Read user-supplied CSV files. Errors name the file, line and column."""

import csv
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from ringgossip.config.yaml_nodes import decoded
from ringgossip.errors import ConfigError

_SEPARATORS = ",;\t"  # spreadsheets write semicolons in decimal-comma locales, and tabs to the clipboard
_MAX_FILE_BYTES = 256 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Row:
    """One line of a table."""

    file: str
    line: int  # 1-based
    cells: list[str]
    text: str
    separator: str

    def cell(self, number: int) -> str:
        """Return the cell in a 0-based column, or "" if the row is shorter."""
        return self.cells[number] if number < len(self.cells) else ""

    def wrong(self, number: int, text: str) -> ConfigError:
        """Return an error that points at one cell."""
        # A quoted cell may hold separators.
        begins = [
            0,
            *(m.end() for m in re.finditer(rf'(?:"[^"]*"|[^"{self.separator}])*{self.separator}', self.text)),
        ]
        column = begins[number] if number < len(begins) else len(self.text)
        return ConfigError(f"{self.file}:{self.line}:{column + 1}: {text}")


def read_table(path: Path) -> Iterator[Row]:
    """Yield the rows of a comma-, semicolon- or tab-separated file, skipping blanks and comments.

    Raises `ConfigError` during iteration.
    """
    try:
        if path.stat().st_size > _MAX_FILE_BYTES:
            raise ConfigError(f"{path}: is larger than {_MAX_FILE_BYTES} bytes; is it a table?")
        text = decoded(path.read_bytes(), path)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror or error}") from None
    separator = ""
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip(" ,;\t") or line.startswith("#"):
            continue
        separator = separator or min(_SEPARATORS, key=lambda each: (line + _SEPARATORS).index(each))
        try:
            [cells] = csv.reader([line], delimiter=separator, strict=True, skipinitialspace=True)
        except (csv.Error, ValueError):
            raise ConfigError(f"{path}:{number}:1: a quotation mark is opened and not closed") from None
        yield Row(str(path), number, [cell.strip() for cell in cells], line, separator)
    if not separator:
        raise ConfigError(f"{path}:1:1: is empty")


def number_of(row: Row, column: int) -> float | None:
    """Return the number in a cell, or None if it is empty. Raises `ConfigError`."""
    said = row.cell(column)
    if not said:
        return None
    try:
        # Accept a decimal comma (12,5) unless the comma is the separator.
        value = float(said.replace(",", ".") if row.separator != "," else said)
    except ValueError:
        raise row.wrong(column, f"{said[:40]!r} is not a number") from None
    if not 0 <= value < float("inf"):
        raise row.wrong(column, f"must be a non-negative number, not {said}")
    return value
