"""The types of single configuration values: numbers with ranges, sizes, words, paths and addresses.

`model` combines them into blocks, lists and maps. `TYPE.then(check)` adds a check to a type.
"""

import math
import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from ringgossip.config.checks import did_you_mean, read_duration, read_size, short, unquoted
from ringgossip.config.model import Type, list_of
from ringgossip.identity import Address, check_node_name
from ringgossip.kind_names import kind_or_name
from ringgossip.kinds import KINDS

DAY = 86400
DEFAULT_PORT = 7946

_ANY_INTERFACE = ("0.0.0.0", "::")
_WINDOWS_PATH = r"[A-Za-z]:[\\/]"
_VARIABLE = r"\$(?:\w+|\{\w+\})"


def plain(check: Callable[[Any], Any], unit: str = "", *, is_yaml: bool = False) -> Type:
    """The type that `check` defines: it returns the checked value, or raises `ValueError`."""
    return Type(lambda value, folder: check(value), unit, is_yaml)


# --- text -------------------------------------------------------------------------------------


def _text(value: Any) -> str:
    if isinstance(value, list | dict):
        raise ValueError(f"must be a single string, not {short(value)}")
    if not isinstance(value, str):
        raise ValueError(f"must be text, not {short(value)}; put it in quotes")
    if not value.strip():
        raise ValueError("is empty")
    return value


TEXT = plain(_text)
NODE = TEXT.then(check_node_name)
KIND = TEXT.then(kind_or_name)  # `check_kinds` refuses a name that no folder has.


def _globs(patterns: tuple[str, ...]) -> str | tuple[str, ...]:
    if not patterns:
        raise ValueError('is empty: list patterns such as "*.pth", or write "*" for everything')
    return patterns[0] if len(set(patterns)) == 1 else unique(patterns)


_GLOB_LIST = list_of(TEXT, 100, split=False).then(_globs)
# A `match:`. A single pattern stays a string, also if it is written as a list.
GLOBS = plain(lambda value: _GLOB_LIST.parse(value) if isinstance(value, list | tuple) else _text(value))


def one_of(words: Iterable[str] | Callable[[], Iterable[str]]) -> Type:
    """One of `words`, in any case. Pass a function if programs can register more words."""

    def check(value: Any) -> str:
        allowed, word = tuple(words() if callable(words) else words), value
        word = word if isinstance(word, str) and word in allowed else str(word).lower()
        if word not in allowed:
            raise ValueError(f"{short(value)} is none of {', '.join(allowed)}{did_you_mean(word, allowed)}")
        return word

    return plain(check)


class AllKinds(tuple[str, ...]):
    """The kinds for which the user has written `all`. `PeerConfig` adds its named kinds to them."""

    __slots__ = ()


def _kinds(value: Any) -> tuple[str, ...]:
    if isinstance(value, AllKinds):
        return value
    words = [word.strip() for word in value.split(",") if word.strip()] if isinstance(value, str) else value
    if not isinstance(words, list | tuple | set | frozenset) or (isinstance(value, str) and not words):
        raise ValueError("must be a list of kinds, for example [models, npz]")
    return AllKinds(KINDS) if "all" in words else unique(kind_or_name(_text(word)) for word in words)


KIND_LIST = plain(_kinds)


def unique(entries: Iterable[Any]) -> tuple[Any, ...]:
    """Return the entries without repetitions, in their order."""
    return tuple(dict.fromkeys(entries))


# --- switches and numbers ---------------------------------------------------------------------


def _switch(value: Any) -> bool:
    found = unquoted(value)
    if not isinstance(found, bool):
        raise ValueError(f"must be true or false, not {short(found)}")
    return found


SWITCH = plain(_switch)
SWITCH_OR_GLOBS = plain(lambda value: (SWITCH if isinstance(unquoted(value), bool) else GLOBS).parse(value))


def _within(value: float, low: float, high: float, above: bool = False) -> None:
    if value < low or (above and value == low):
        raise ValueError(f"must be greater than {'' if above else 'or equal to '}{low:.15g}, not {value!r}")
    if value > high:
        raise ValueError(f"must be less than or equal to {high:.15g}, not {value!r}")


def whole(low: int, high: int, unit: str = "") -> Type:
    """An integer from `low` to `high`."""

    def check(value: Any) -> int:
        found = unquoted(value)
        if isinstance(found, bool) or not isinstance(found, int):
            raise ValueError(f"must be a whole number, not {short(found)}")
        _within(found, low, high)
        return found

    return plain(check, unit)


def number(low: float, high: float, unit: str = "", *, above: bool = False) -> Type:
    """A float from `low` to `high`. With `above`, `low` itself is not allowed."""

    def check(value: Any) -> float:
        found = unquoted(value)
        if isinstance(found, bool) or not isinstance(found, int | float):
            raise ValueError(f"must be a number, not {short(found)}")
        if isinstance(found, float) and not math.isfinite(found):
            raise ValueError(f"must be a finite number, not {found!r}")
        _within(found, low, high, above)
        return float(found)

    return plain(check, unit)


def duration(amount: Type) -> Type:
    """A number of seconds of the type `amount`, which may also be written with a unit: `30d`."""

    def check(value: Any) -> Any:
        if isinstance(found := read_duration(value), str):
            raise ValueError(
                f"must be a number of seconds, or a time such as 5m, 12h or 30d, not {short(found)}"
            )
        return amount.parse(found)

    return plain(check, "seconds")


def seconds(low: float | None = None, high: float = 30 * DAY) -> Type:
    """A duration; by default above 0."""
    return duration(number(low or 0, high, above=low is None))


PERCENT = number(0, 100, "%")


def _bytes(value: Any) -> float:
    found = read_size(value)
    if isinstance(found, bool) or not isinstance(found, int | float) or not 1 <= found < 2**63:
        raise ValueError(
            f"must be a number of bytes above 0, for example 67108864 or 64 MiB, not {short(found)}"
        )
    return found


RATE = plain(_bytes, "bytes/second")  # such as `5 MB/s`


def size(low: int = 1, high: int = 2**63, unit: str = "bytes") -> Type:
    """A whole number of bytes, or a size such as `64 MiB`."""

    def check(value: Any) -> int:
        zero = low == 0 and read_size(value) == 0 and not isinstance(unquoted(value), bool)
        found = 0 if zero else int(_bytes(value))
        _within(found, low, high)
        return found

    return plain(check, unit)


# --- paths and addresses ----------------------------------------------------------------------


def _path(value: Any, folder: Path) -> Path:
    if isinstance(value, os.PathLike):
        return Path(value)
    text = _text(value)
    if "\0" in text:
        raise ValueError("a path must not contain NUL")
    if re.match(_WINDOWS_PATH, text):
        raise ValueError(
            f"{text!r} is a Windows path: write a path on this machine, for example /data/ringgossip"
        )
    text = os.path.expandvars(text)
    if unset := re.search(_VARIABLE, text):
        raise ValueError(f"the environment variable {unset[0]} is not set: write the path itself")
    try:
        return (folder / Path(text).expanduser()).absolute()
    except RuntimeError as error:
        raise ValueError(str(error)) from None


PATH = Type(_path)  # Text is expanded, and resolved from the file's folder. A `Path` is used as it is.


def _remote_path(value: Any) -> Path:
    path = Path(value if isinstance(value, os.PathLike) else _text(value))
    if not path.is_absolute():
        raise ValueError(f"must be an absolute path, for example /data/ringgossip, not {str(path)!r}")
    return path


REMOTE_PATH = plain(_remote_path)  # a path on another machine


def address(default_port: int = DEFAULT_PORT, *, listens: bool = False) -> Type:
    """A `HOST:PORT`. Only an address that `listens` may have port 0 or a wildcard host."""

    def check(value: Any) -> Address:
        if isinstance(value, int) or (isinstance(value, str) and (value.isdecimal() or "://" in value)):
            raise ValueError(f"{value!r} is not an address: write host:port, for example 10.0.0.7:7946")
        text = str(value) if isinstance(value, Address) else _text(value)
        found = Address.parse(text, default_port)
        # Programs pass a local peer's `address` as a seed, and its wildcard host reaches this machine.
        wildcard = found.host in _ANY_INTERFACE and not isinstance(value, Address)
        if not listens and (found.port == 0 or wildcard):
            raise ValueError(f"{text!r} cannot be reached from outside: write a real host and port")
        return found

    return plain(check)


# --- artifact metadata ------------------------------------------------------------------------

_NUMBERS = ("num_players", "quality")  # the numeric keys of the standard artifact metadata


def _metadata(value: Any) -> dict[str, str | int | float | bool]:
    if not isinstance(value, Mapping):
        raise ValueError("must be keys and values, for example {board_type: hex8, num_players: 2}")
    found = {key: unquoted(entry) if key in _NUMBERS else entry for key, entry in value.items()}
    for key, entry in found.items():
        if not (isinstance(entry, str | int) or (isinstance(entry, float) and math.isfinite(entry))):
            raise ValueError(f"{key!r} must be text, a finite number, true or false")
    return found


METADATA = plain(_metadata, is_yaml=True)
