"""Scalar parsing and value checks shared by the configuration file formats.

A scalar is a number, a boolean, null or text. The rules are YAML's, without the surprising conversions of
YAML 1.1: `1:30` is text (not base 60), `2024-01-01` is text, `010` is text (it could mean 8 or 10), and `1e9`
is a number.

A check returns the parsed value, or raises `ValueError` with the reason.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

INT = re.compile(r"[-+]?(?:0|[1-9][0-9_]*)\Z")
FLOAT = re.compile(r"[-+]?(?:(?:0|[1-9][0-9_]*)(?:\.[0-9_]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]+)?\Z")
BOOL = re.compile(r"(?:yes|no|true|false|on|off)\Z", re.IGNORECASE)
NULL = re.compile(r"(?:~|null|)\Z", re.IGNORECASE)

_MAX_INT_DIGITS = 30  # Integers with more digits are parsed as floats, to bound the parsing time.

# The units in which sizes may be written, in upper case.
SIZES = {
    "B": 1, "KIB": 2**10, "MIB": 2**20, "GIB": 2**30, "TIB": 2**40,
    "KB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12,
}  # fmt: skip
DURATIONS = {"ms": 0.001, "s": 1.0, "min": 60.0, "m": 60.0, "h": 3600.0, "d": 86400.0, "w": 7 * 86400.0}
_DURATION = rf"([0-9]{{1,12}}(?:\.[0-9]{{1,9}})?) ?({'|'.join(DURATIONS)}) ?"


def read_bool(text: str) -> bool:
    """Parse text that matches `BOOL`."""
    return text.lower() in ("yes", "true", "on")


def read_number(text: str) -> int | float:
    """Parse text that matches `INT` or `FLOAT`."""
    digits = text.replace("_", "")
    return int(digits) if INT.match(text) and len(text) <= _MAX_INT_DIGITS else float(digits)


def unquoted(value: Any) -> Any:
    """Convert a quoted number or boolean to its value; return anything else unchanged.

    For keys that take no text: spreadsheets, templates and shells write `'100'` where 100 is meant.
    """
    if not isinstance(value, str):
        return value
    text = value.strip()
    if BOOL.match(text):
        return read_bool(text)
    return read_number(text) if FLOAT.match(text) else value


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return `; did you mean 'x'?` for the closest match, or an empty string."""
    from difflib import get_close_matches

    close = get_close_matches(str(word)[:100], list(known), n=1)
    return f"; did you mean {close[0]!r}?" if close else ""


def short(value: Any) -> str:
    """Return the `repr` of a value for an error message, cut to 60 characters."""
    shown = repr(value)
    return shown if len(shown) <= 60 else shown[:57] + "..."


def text(value: Any) -> str:
    """Return `value` stripped. Raises `ValueError` unless it is non-empty text."""
    if not isinstance(value, str) or not value.strip():
        raise ValueError(f"must be text, not {value!r}")
    return value.strip()


def truth(value: Any) -> bool:
    """Return `value` as a boolean, or raise `ValueError`."""
    value = unquoted(value)
    if not isinstance(value, bool):
        raise ValueError(f"must be true or false, not {value!r}")
    return value


def read_duration(value: Any) -> Any:
    """Convert a duration (`30d`, `1h30m`) to seconds, whole ones to an int; pass the rest to `unquoted`."""
    if not isinstance(value, str) or not re.fullmatch(f"(?:{_DURATION})+", value.strip()):
        return unquoted(value)
    total = sum(float(number) * DURATIONS[unit] for number, unit in re.findall(_DURATION, value))
    return total if total % 1 else int(total)


def read_size(value: Any) -> Any:
    """Convert a size (`64 MiB`) or rate (`5 MB/s`) to bytes; pass anything else to `unquoted`."""
    if isinstance(value, str):
        value = value.removesuffix("/s")
        number, unit = value.rstrip("BKMGTiIbkmgt").strip(), value.lstrip("0123456789._ ").upper()
        with suppress(KeyError, ValueError):
            return float(number) * SIZES[unit]
    return unquoted(value)
