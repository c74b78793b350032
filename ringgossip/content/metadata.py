"""Check what an author says of an artifact: its name and its metadata.

Programs import this too: keep it light.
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
#
# Check the name of an artifact, by the same rules when it is published and when it is received.
#
# Names become paths below every member's store, so a name must stay inside its folder and mean the same file
# on every file system: relative, separated by '/', in composed form (NFC). A name that ends in '/' is that of
# a whole folder. The answer must not depend on who asks: admission to the catalog uses it. Python versions
# carry different Unicode tables, therefore the composed form is judged by the one table that is in all of
# them (Unicode 3.2). Source: design sections 4 and 7; Microsoft, "Naming Files, Paths, and Namespaces".

MAX_NAME_BYTES: Final = 255
MAX_COMPONENTS: Final = 8
# A kept version is stored as `<name>@<sequence>`, and file systems end at 255 bytes.
MAX_COMPONENT_BYTES: Final = 255 - len("@") - len(str(2**53))

_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029]")
_KEPT_VERSION = re.compile(r"@[0-9]+\Z")
_WINDOWS_DEVICE = re.compile(
    r"(?:con|prn|aux|nul|conin\$|conout\$|(?:com|lpt)[0-9¹²³])(?:\.|\Z)", re.IGNORECASE
)


def check_artifact_name(name: str) -> str | None:
    """Return why `name` may not name an artifact, or None when it may."""
    # Before anything that costs time: a character has at least one byte.
    if len(name) > MAX_NAME_BYTES:
        return f"it is longer than {MAX_NAME_BYTES} bytes"
    return _name_problem(name)


@lru_cache(maxsize=4096)  # asked at each step of a publication, and at each look through a shared folder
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
    """Tell whether a whole folder is published under this name, and not a file."""
    return name.endswith("/")


def require_artifact_name(name: str) -> str:
    """Return `name` if it may name an artifact, else raise `UsageError` with the reason."""
    problem = check_artifact_name(name)
    if problem is not None:
        shown = name if len(name) <= 80 else name[:77] + "..."
        raise UsageError(f"{shown!r} cannot name an artifact: {problem}; give another one with --name")
    return name


def fold_name(name: str) -> str:
    """Return what a file system that ignores case makes of `name`."""
    return ucd_3_2_0.normalize("NFC", name.casefold())


# --- metadata ---------------------------------------------------------------------------------
#
# Check the metadata that an author gives to an artifact, and derive its config key.
#
# `board_type`, `num_players` and `quality` are told by the author; the config key
# `{board_type}_{num_players}p` is derived from the first two and never stored.
#
# The boards are a closed list, because a misspelt board would silently make a configuration of its own that
# nobody trains; a new board is one word below. This is checked where an artifact is published, never when a
# record is admitted: what one peer admits every peer admits, whatever its version. Source: field notes,
# section 1 (config key).

BOARDS = ("hex8", "square8", "square19", "hexagonal")
PLAYERS = (2, 3, 4)

# A metadata value; the record limits the whole to 512 packed bytes.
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
        raise UsageError(f"{num_players!r} players is not possible: use 2, 3 or 4")
    return num_players


def check_quality(quality: float) -> float:
    """Return `quality` as a float if it lies in 0..1, else raise `UsageError`."""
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
    """Return the metadata an author gives, checked; what is None is left out.

    A `config_key` stands for a board and a number of players and must not
    contradict them. Raises `UsageError`.
    """
    if config_key is not None:
        board, players = parse_config_key(config_key)
        if board_type not in (None, board) or num_players not in (None, players):
            raise UsageError(
                f"config key {config_key!r} contradicts board {board_type!r} or {num_players!r} players: "
                "give only one of them"
            )
        board_type, num_players = board, players
    told: dict[str, Value] = {}
    if board_type is not None:
        told["board_type"] = check_board_type(board_type)
    if num_players is not None:
        told["num_players"] = check_num_players(num_players)
    if quality is not None:
        told["quality"] = check_quality(quality)
    return told


def make_config_key(board_type: str, num_players: int) -> str:
    """Return for example `hex8_2p`. Raises `UsageError` for no board or an odd number of players."""
    return f"{check_board_type(board_type)}_{check_num_players(num_players)}p"


def parse_config_key(config_key: str) -> tuple[str, int]:
    """Return the board and the number of players of, for example, `hex8_2p`; else raise `UsageError`."""
    match = _CONFIG_KEY.match(config_key)
    if not match:
        raise UsageError(f"{config_key!r} is not a config key: write BOARD_Np, for example hex8_2p")
    return check_board_type(match[1]), check_num_players(int(match[2]))


def config_key_of(metadata: Mapping[str, object]) -> str | None:
    """Return the config key of somebody's metadata, or None if it names none we know. Never raises."""
    board, players = metadata.get("board_type"), metadata.get("num_players")
    if not isinstance(board, str) or not isinstance(players, int):
        return None
    try:
        return make_config_key(board, players)
    except UsageError:
        return None


def did_you_mean(word: str, known: tuple[str, ...]) -> str:
    """Return the end of an error line: the closest of `known`, or all of them."""
    close = difflib.get_close_matches(word[:64].lower(), known, n=1, cutoff=0.6)
    return f", did you mean {close[0]!r}?" if close else f": use one of {', '.join(known)}"
