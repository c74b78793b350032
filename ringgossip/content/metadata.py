"""Validate artifact names and user-supplied metadata.

Client programs import this module too, so keep its imports cheap.
"""

import difflib
import math
import re
from collections.abc import Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Final
from unicodedata import ucd_3_2_0

from ringgossip.errors import UsageError

if TYPE_CHECKING:
    pass

# --- names ------------------------------------------------------------------------------------
# The same rules apply when a name is published and when it is received.
#
# Names become paths in every member's store, so a name must stay inside its folder and mean the same file on
# every file system: relative, '/'-separated and in Unicode NFC. A name that ends in '/' is a folder.
#
# Catalog admission uses these checks, so every peer must get the same result. Python versions ship different
# Unicode tables; NFC is therefore checked with Unicode 3.2, which all of them include. Source: Microsoft,
# "Naming Files, Paths, and Namespaces".

MAX_NAME_BYTES: Final = 255
MAX_COMPONENTS: Final = 8
# A retained version is stored as `<name>@<sequence>`, and file names are limited to 255 bytes.
MAX_COMPONENT_BYTES: Final = 255 - len("@") - len(str(2**53))

_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029]")
_KEPT_VERSION = re.compile(r"@[0-9]+\Z")
_WINDOWS_DEVICE = re.compile(
    r"(?:con|prn|aux|nul|conin\$|conout\$|(?:com|lpt)[0-9¹²³])(?:\.|\Z)", re.IGNORECASE
)


def check_artifact_name(name: str) -> str | None:
    """Return why `name` is not a valid artifact name, or None."""
    # Reject very long names cheaply first: every character takes at least one byte.
    if len(name) > MAX_NAME_BYTES:
        return f"it is longer than {MAX_NAME_BYTES} bytes"
    return _name_problem(name)


@lru_cache(maxsize=4096)  # called at each step of a publication and each scan of a shared folder
def _name_problem(name: str) -> str | None:
    try:
        encoded = name.encode()
    except UnicodeEncodeError:
        return "it is not valid UTF-8"
    if not encoded:
        return "it is empty"
    if len(encoded) > MAX_NAME_BYTES:
        return f"it is longer than {MAX_NAME_BYTES} bytes"
    if _CONTROL.search(name):
        return "it has a control character"
    if "\\" in name:
        return "it has a backslash"
    if name.startswith("/"):
        return "it is absolute"
    if ucd_3_2_0.normalize("NFC", name) != name:
        return "its accents are stored as separate characters, as some Macs do (not Unicode NFC)"
    components = name.removesuffix("/").split("/")
    if len(components) > MAX_COMPONENTS:
        return f"it has more than {MAX_COMPONENTS} components"
    for component in components:
        problem = _component_problem(component)
        if problem is not None:
            return problem
    return None


def _component_problem(component: str) -> str | None:
    if component in ("", ".", ".."):
        return f"it has the component '{component}'"
    if len(component.encode()) > MAX_COMPONENT_BYTES:
        return f"one component is longer than {MAX_COMPONENT_BYTES} bytes"
    if component[-1] in ". ":
        return "a component ends in a dot or a space"
    if _WINDOWS_DEVICE.match(component):
        return f"{component!r} is reserved by Windows"
    if component.casefold().startswith(".ringgossip"):
        return "components that start with '.ringgossip' are reserved"
    if _KEPT_VERSION.search(component):
        return "a component that ends in '@' and digits is reserved for versions that were kept"
    return None


def is_folder_name(name: str) -> bool:
    """Return whether `name` names a folder artifact."""
    return name.endswith("/")


def require_artifact_name(name: str) -> str:
    """Return `name` if it is a valid artifact name, else raise `UsageError` with the reason."""
    problem = check_artifact_name(name)
    if problem is not None:
        shown = name if len(name) <= 80 else name[:77] + "..."
        raise UsageError(f"{shown!r} cannot name an artifact: {problem}; give another one with --name")
    return name


def fold_name(name: str) -> str:
    """Return `name` as a case-insensitive file system compares it."""
    return ucd_3_2_0.normalize("NFC", name.casefold())


# --- metadata ---------------------------------------------------------------------------------
# The author supplies `board_type`, `num_players` and `quality`. The config key `{board_type}_{num_players}p`
# is derived from the first two and never stored.
#
# Boards are a fixed list, because a misspelt board would silently create a configuration that no node trains
# on. To add a board, extend `BOARDS`. Metadata is checked on publication, never on admission, because all
# releases must admit the same records.

BOARDS = ("hex8", "square8", "square19", "hexagonal")
PLAYERS = (2, 3, 4)

# A metadata value. A record's metadata is limited to 512 bytes of msgpack in total.
Value = str | int | float

_CONFIG_KEY = re.compile(r"([a-z0-9]{1,32})_([0-9])p\Z", re.ASCII)


def check_board_type(board_type: str) -> str:
    """Return `board_type` if it is a board we know, else raise `UsageError`."""
    if board_type not in BOARDS:
        raise UsageError(f"{board_type!r} is not a board type{did_you_mean(str(board_type), BOARDS)}")
    return board_type


def check_num_players(num_players: int) -> int:
    """Return `num_players` if it is 2, 3 or 4, else raise `UsageError`."""
    if isinstance(num_players, bool) or not isinstance(num_players, int) or num_players not in PLAYERS:
        raise UsageError(f"{num_players!r} players are not supported: use 2, 3 or 4")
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
) -> dict[str, Value]:
    """Validate the author's metadata and return it as a dict, omitting None values.

    A `config_key` implies a board and a number of players, and must not contradict the other arguments.
    Raises `UsageError`.
    """
    if config_key is not None:
        board, players = parse_config_key(config_key)
        if board_type not in (None, board) or num_players not in (None, players):
            raise UsageError(
                f"config key {config_key!r} contradicts board {board_type!r} or {num_players!r} players: "
                "give only one of them"
            )
        board_type, num_players = board, players
    checked: dict[str, Value] = {}
    if board_type is not None:
        checked["board_type"] = check_board_type(board_type)
    if num_players is not None:
        checked["num_players"] = check_num_players(num_players)
    if quality is not None:
        checked["quality"] = check_quality(quality)
    return checked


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


def did_you_mean(word: str, known: tuple[str, ...]) -> str:
    """Return a suffix for an error message that suggests the closest of `known`, or lists them all."""
    close = difflib.get_close_matches(word[:64].lower(), known, n=1, cutoff=0.6)
    return f", did you mean {close[0]!r}?" if close else f": use one of {', '.join(known)}"
