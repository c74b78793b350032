"""Read user-supplied CSV files. Errors name the file, line and column."""

import csv
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ringgossip.config.yaml_nodes import decoded
from ringgossip.errors import ConfigError

_SEPARATORS = ",;\t"  # spreadsheets write semicolons in decimal-comma locales, and tabs to the clipboard
_DECLARATION = re.compile(r'"?sep=([,;\t|])"?[,;\t ]*', re.IGNORECASE)
_MAX_TITLE_ROWS = 20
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
        separator = re.escape(self.separator)
        # A quoted cell may hold separators.
        begins = [
            0,
            *(m.end() for m in re.finditer(rf'(?:"[^"]*"|[^"{separator}])*{separator}', self.text)),
        ]
        column = begins[number] if number < len(begins) else len(self.text)
        return ConfigError(f"{self.file}:{self.line}:{column + 1}: {text}")


def read_table(path: Path, is_head: Callable[[Row, Row], bool]) -> list[Row]:
    """Return the head and the rows of a comma-, semicolon- or tab-separated file. Raises `ConfigError`.

    Blank lines and comments are skipped, and so are title rows above the head: the first row for which
    `is_head(row, next row)` holds. If none does, the first row is the head. Excel's `sep=` line is honoured.
    """
    try:
        if path.stat().st_size > _MAX_FILE_BYTES:
            raise ConfigError(f"{path}: is larger than {_MAX_FILE_BYTES} bytes; is it a table?")
        text = decoded(path.read_bytes(), path)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror or error}") from None
    lines = [
        (number, line)
        for number, line in enumerate(text.splitlines(), 1)
        if line.strip(" ,;\t") and not line.startswith("#")
    ]
    declared = _DECLARATION.fullmatch(lines[0][1]) if lines else None
    lines = lines[1:] if declared else lines
    if not lines:
        raise ConfigError(f"{path}:1:1: is empty")

    def rows(first: int, end: int | None = None) -> list[Row]:
        head = lines[first][1] + _SEPARATORS
        separator = declared[1] if declared else min(_SEPARATORS, key=head.index)
        return [_row(path, number, line, separator) for number, line in lines[first:end]]

    for first in range(min(_MAX_TITLE_ROWS + 1, len(lines) - 1)):
        try:
            found = is_head(*rows(first, first + 2))
        except ConfigError:  # A title may contain a single quotation mark.
            continue
        if found:
            return rows(first)
    return rows(0)


def _row(path: Path, number: int, line: str, separator: str) -> Row:
    try:
        [cells] = csv.reader([line], delimiter=separator, strict=True, skipinitialspace=True)
    except csv.Error, ValueError:
        raise ConfigError(f"{path}:{number}:1: a quotation mark is opened and not closed") from None
    return Row(str(path), number, [cell.strip() for cell in cells], line, separator)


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
