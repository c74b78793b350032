"""Validate user-supplied metadata.

Client programs import this module too, so keep its imports cheap.
"""

import math
import re
from collections.abc import Mapping
from typing import Any, Final

from ringgossip.errors import UsageError
from ringgossip.filters import ANY_CONFIG, CONFIGS, read_configs

# The author supplies any keys. `board_type`, `num_players` and `quality` have a meaning here, and so a type.
# The config key `{board_type}_{num_players}p` is derived from the first two and never stored.
#
# Metadata is checked on publication, never on admission, because all releases must admit the same records.

Value = str | int | float

MAX_METADATA_BYTES: Final = 512  # of msgpack, in a record
_FACTS_BYTES = 48  # room for the game counts, which a database's metadata gets later
# Boards that are read from a database are added only up to this size, at which most names fit a record.
_MAX_WITH_CONFIGS = 400
_MAX_BOARD_LENGTH = 64
_MAX_PLAYERS = 10**9 - 1

_SURROGATE = re.compile("[\ud800-\udfff]")  # how Python passes on the invalid bytes of an argument
_CONFIG_KEY = re.compile(r"(.+)_([0-9]{1,9})p\Z")


def check_board_type(board_type: str) -> str:
    """Return `board_type` if it is a short printable text, else raise `UsageError`."""
    if not (
        isinstance(board_type, str)
        and 0 < len(board_type) <= _MAX_BOARD_LENGTH
        and board_type.isprintable()
        and board_type == board_type.strip()
    ):
        raise UsageError(
            f"{board_type!r:.80} is not a board type: use a name of at most {_MAX_BOARD_LENGTH} characters, "
            "such as hex8 or go19"
        )
    return board_type


def check_num_players(num_players: int) -> int:
    """Return `num_players` if it is a positive integer, else raise `UsageError`."""
    if (
        isinstance(num_players, bool)
        or not isinstance(num_players, int)
        or not 0 < num_players <= _MAX_PLAYERS
    ):
        raise UsageError(f"{num_players!r:.80} is not a number of players: use a whole number from 1")
    return num_players


def check_quality(quality: float) -> float:
    """Return `quality` as a float if it is between 0 and 1, else raise `UsageError`."""
    if isinstance(quality, bool) or not isinstance(quality, int | float) or not math.isfinite(quality):
        raise UsageError(f"quality {quality!r} is not a number: use 0 to 1")
    if not 0.0 <= quality <= 1.0:
        raise UsageError(f"quality {quality!r} is out of range: use 0 to 1")
    return float(quality)


def describe(
    board_type: str | None = None,
    num_players: int | None = None,
    quality: float | None = None,
    config_key: str | None = None,
    metadata: Mapping[str, Any] | None = None,
) -> dict[str, Value]:
    """Validate the author's metadata, or the conditions of a filter, and return them without None values.

    `metadata` may have any keys, also those of the other arguments. A `config_key` implies a board and a
    number of players. Raises `UsageError`, also if two arguments contradict each other.
    """
    if not isinstance(metadata, Mapping | None):
        raise UsageError(f"metadata must be keys and values, not {metadata!r:.80}")
    named = {
        "board_type": board_type,
        "num_players": num_players,
        "quality": quality,
        "config_key": config_key,
    }
    checked: dict[str, Value] = {}
    for given, entry in (*named.items(), *(metadata or {}).items()):
        if entry is None:
            continue
        pairs = [(given, entry)]
        if given == "config_key":
            pairs = list(zip(("board_type", "num_players"), parse_config_key(str(entry)), strict=True))
        for key, value in pairs:
            if checked.setdefault(key, _checked(key, value)) != value:
                raise UsageError(f"{given} {entry!r:.80} contradicts {key} {checked[key]!r}: give only one")
    size, limit = _size(checked), MAX_METADATA_BYTES - _FACTS_BYTES
    if size > limit:
        raise UsageError(f"the metadata takes {size} bytes, at most {limit} are allowed: shorten it")
    return checked


def _checked(key: str, value: Any) -> Value:
    if not isinstance(key, str) or not key or not key.isprintable() or "=" in key:
        raise UsageError(f"{key!r:.80} is not a metadata key: use printable text without '='")
    if key == "board_type":
        return check_board_type(value)
    if key == "num_players":
        return check_num_players(value)
    if key == "quality":
        return check_quality(value)
    if isinstance(value, str) and _SURROGATE.search(value):
        raise UsageError(f"metadata {key!r} is not valid UTF-8: check the encoding of {value!r:.80}")
    if isinstance(value, str) or (isinstance(value, int) and -(2**63) <= value < 2**64):
        return value
    if isinstance(value, float) and math.isfinite(value):
        return value
    raise UsageError(
        f"metadata {key!r} must be text, a finite 64-bit number, true or false, not {value!r:.80}"
    )


def _size(metadata: Mapping[str, object]) -> int:
    """Return an upper bound of the size of this metadata in msgpack."""
    entries = (entry for pair in metadata.items() for entry in pair)
    sizes = (len(each.encode(errors="replace")) if isinstance(each, str) else None for each in entries)
    return 3 + sum(9 if size is None else size + (1 if size < 32 else 3) for size in sizes)


def with_facts(metadata: Mapping[str, Any], facts: Mapping[str, Any]) -> dict[str, Any]:
    """Return a record's metadata: the author's, and the facts that were read from the file.

    A database with one board and player count gets them as `board_type` and `num_players`, and a mixed one
    lists them in `board_configs`. What the author states has precedence.
    """
    found = {**metadata, **{key: value for key, value in facts.items() if key != CONFIGS}}
    if CONFIGS not in facts or ("board_type" in metadata and "num_players" in metadata):
        return found
    added = {CONFIGS: facts[CONFIGS]}
    if len(configs := read_configs(facts[CONFIGS])) == 1 and facts[CONFIGS] != ANY_CONFIG:
        named = zip(("board_type", "num_players"), configs[0], strict=True)
        added = {key: value for key, value in named if value is not None}
    fitting = (each | found for each in (added, {CONFIGS: ANY_CONFIG}))
    return next((each for each in fitting if _size(each) <= _MAX_WITH_CONFIGS), found)


def with_optional(metadata: Mapping[str, Any], key: str, value: str) -> Mapping[str, Any]:
    """Add a key, unless the author has set it, or has left no room for it."""
    extended = {key: value, **metadata}
    return extended if _size(extended) <= _MAX_WITH_CONFIGS else metadata


def make_config_key(board_type: str, num_players: int) -> str:
    """Return a config key such as `hex8_2p`. Raises `UsageError` for an invalid board or player count."""
    return f"{check_board_type(board_type)}_{check_num_players(num_players)}p"


def parse_config_key(config_key: str) -> tuple[str, int]:
    """Split a config key such as `hex8_2p` into board and player count. Raises `UsageError`."""
    match = _CONFIG_KEY.match(config_key)
    if not match:
        raise UsageError(f"{config_key!r} is not a config key: write BOARD_Np, for example hex8_2p")
    return check_board_type(match[1]), check_num_players(int(match[2]))


def config_key_of(metadata: Mapping[str, object]) -> str | None:
    """Return the config key of untrusted metadata, or None if it has no valid one. Never raises."""
    board, players = metadata.get("board_type"), metadata.get("num_players")
    if not isinstance(board, str) or not isinstance(players, int):
        return None
    try:
        return make_config_key(board, players)
    except UsageError:
        return None
