"""Select artifacts by name and metadata: the one rule behind `want:`, `deliver:`, `sync` and `artifacts`.

An artifact's board and player count come from the first of these that states them: its metadata `board_type`
and `num_players`, or `config_key`; `board_configs`, which lists those of a database's games; its name
(`best_hex8_2p.pth`).
Names are read when a filter is applied, so they also work for artifacts without metadata.

Client programs import this module too, so keep its imports cheap.
"""

import json
import re
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase, translate
from functools import lru_cache
from typing import Any, Final, NamedTuple

from ringgossip._base.remainder_names import source_name

Value = str | int | float | bool
Conditions = tuple[tuple[str, Value], ...]  # metadata that must be equal, as sorted (key, value) pairs
Globs = str | tuple[str, ...]  # a `match:`: one pattern, or several of which any may fit
Config = tuple[str | None, int | None]  # a board and a number of players; None: unknown

# The metadata key that lists a database's configs, such as `hex8_2p,square8_4p`.
CONFIGS = "board_configs"
ANY_CONFIG = "*"  # its value if the list is too long for a record; every board and player count matches
BOARD_ALIASES = {"hex": "hexagonal", "sq8": "square8", "sq19": "square19"}

_LISTED = re.compile(r"(.*?)(?:_([0-9]{1,9})p)?", re.DOTALL)
_PLAYERS = re.compile(r"([1-9][0-9]{0,8})p")


def globs_of(match: Globs) -> tuple[str, ...]:
    """Return the patterns of a `match:`."""
    return (match,) if isinstance(match, str) else match


def fits(name: str, match: Globs) -> bool:
    """Return whether a name fits any pattern of a `match:`. A folder's trailing `/` does not matter."""
    if match == "*":  # the default, which every record meets several times
        return True
    return any(fnmatchcase(name.removesuffix("/"), glob.removesuffix("/")) for glob in globs_of(match))


_METRIC: Final = r"(loss|acc|accuracy|ppl|wer|elo|reward|score)"
SCORED_FOLDER: Final = re.compile(
    rf"best([-_](model|val|eval|{_METRIC}))*[-_=]+\d+\.\d+"
    rf"|((model|checkpoint|val|eval)[-_])+{_METRIC}[-_=]+\d+\.\d+"
    r"|\D*\d+\.\d+\.ckpt"  # Lightning's sharded strategies
)


def may_fit_inside(name: str, match: Globs) -> bool:
    """Return whether a `match:` may mean a file in a checkpoint folder that is named after its score.

    `*.pt` delivers `best-0.9/` if that has `model.pt`. A name does not show this: the caller must check it.
    """
    folder = name.removesuffix("/")
    if SCORED_FOLDER.fullmatch(folder.rpartition("/")[2]) is None:
        return False
    return any(fits(f"{folder}/{glob.rpartition('/')[2]}", glob) for glob in globs_of(match))


class Filter(NamedTuple):
    """The artifacts of one kind whose name matches a glob and whose metadata meets all conditions."""

    kind: str
    match: str = "*"
    conditions: Conditions = ()
    exclude: tuple[str, ...] = ()
    delivers: bool = False  # It stands for a rule of `deliver:`, whose patterns also apply inside folders.
    is_inbox: bool = False  # That rule must also get the checkpoints that a rotation ends.

    def matches(self, kind: str, name: str, metadata: Mapping[str, object]) -> bool:
        """Return whether an artifact passes. A folder's name matches with or without its trailing `/`."""
        name = source_name(name) if kind == "games" else name
        if kind != self.kind or is_excluded(name, self.exclude):
            return False
        looks_inside = self.delivers and kind == "models" and name.endswith("/")
        is_named = fits(name, self.match) or (looks_inside and may_fit_inside(name, self.match))
        return is_named and meets(name, metadata, dict(self.conditions))

    def may_skip_inside(self, folder: str) -> bool:
        """Return whether it may leave out files of a folder, whose name ends in a slash."""
        return self.delivers and any(_may_fit_below(glob, folder) for glob in self.exclude)

    def as_dict(self) -> dict[str, Any]:
        """Return the filter as node.yaml writes it."""
        others = dict(self.conditions)
        found: dict[str, Any] = {"kind": self.kind} | ({} if self.match == "*" else {"match": self.match})
        found |= {key: others.pop(key) for key in ("board_type", "num_players") if key in others}
        found |= {"exclude": list(self.exclude)} if self.exclude else {}
        return found | ({"metadata": others} if others else {})

    def __str__(self) -> str:
        name = "" if self.match == "*" else f" named {self.match}"
        name += f" except {', '.join(self.exclude)}" if self.exclude else ""
        return (
            self.kind + name + (f" with {conditions_text(dict(self.conditions))}" if self.conditions else "")
        )


def conditions_text(conditions: Mapping[str, object]) -> str:
    """Format conditions as `board_type=hex8, run=7`."""
    return ", ".join(
        f"{key}={str(value).lower() if isinstance(value, bool) else value}"
        for key, value in conditions.items()
    )


def meets(name: str, metadata: Mapping[str, object], conditions: Mapping[str, object]) -> bool:
    """Return whether an artifact meets all conditions. Never raises, whatever its metadata is.

    `board_type` and `num_players` must hold for the same games of a database; `config_key` states both.
    """
    others = {key: value for key, value in conditions.items() if value is not None}
    board, players = others.pop("board_type", None), others.pop("num_players", None)
    if "config_key" in others:
        board_of_key, players_of_key = read_configs(str(others.pop("config_key")))[0]
        named = {"board_type": board_of_key or "", "num_players": players_of_key or 0}
        if not meets(name, metadata, named):
            return False
    if not all(_same(metadata.get(key), value) for key, value in others.items()):
        return False
    if board is None and players is None:
        return True
    unlisted = metadata.get(CONFIGS) == ANY_CONFIG
    return any(
        (board is None or (unlisted and has_board is None) or _board(has_board) == _board(board))
        and (players is None or (unlisted and has_players is None) or _same(has_players, players))
        for has_board, has_players in configs_of(name, metadata)
    )


def configs_of(name: str, metadata: Mapping[str, object]) -> list[Config]:
    """Return the boards and player counts that an artifact may have, the likeliest first; at least one."""
    # The `metadata:` of a shared folder is published as written, so it may have a config key or a number.
    listed = metadata.get("config_key", metadata.get(CONFIGS))
    found: list[Config] = []
    if not isinstance(listed, str):
        found = _configs_in_name(name)
    elif listed != ANY_CONFIG:
        found = read_configs(listed)
    board, players = _text(metadata.get("board_type")), metadata.get("num_players")
    return [
        (board if isinstance(board, str) else has_board, players if type(players) is int else has_players)
        for has_board, has_players in found or [(None, None)]
    ]


def read_configs(text: str) -> list[Config]:
    """Parse the value of `board_configs`."""
    found = (_LISTED.fullmatch(word) for word in text.split(","))
    return [(each[1] or None, int(each[2]) if each[2] else None) for each in found if each is not None]


def write_configs(configs: list[Config]) -> str:
    """Return the value of `board_configs`."""
    return ",".join(
        sorted({f"{board or ''}{f'_{players}p' if players else ''}" for board, players in configs})
    )


def _configs_in_name(name: str) -> list[Config]:
    """Return the readings of `BOARD_Np` in a name. A board may have several words: `tic_tac_toe_2p`."""
    found: list[Config] = []
    for part in reversed(re.split(r"[^A-Za-z0-9_]+", name)):
        words = part.split("_")
        for end, word in enumerate(words):
            if players := _PLAYERS.fullmatch(word):
                found += [("_".join(words[start:end]), int(players[1])) for start in reversed(range(end))]
    return found


def _text(board: object) -> object:
    return str(board) if type(board) is int else board


def _board(board: object) -> object:
    board = _text(board)
    return BOARD_ALIASES.get(board, board) if isinstance(board, str) else board


def _same(one: object, other: object) -> bool:
    """Compare two values. Text equals the number or boolean that it spells, as on a command line."""
    if isinstance(one, str) == isinstance(other, str):
        return one == other and isinstance(one, bool) == isinstance(other, bool)
    text, value = (one, other) if isinstance(one, str) else (other, one)
    if isinstance(value, bool):
        return str(text).lower() == str(value).lower()
    try:
        return isinstance(value, int | float) and type(value)(str(text)) == value
    except ValueError:
        return False


# --- filters in node metadata -----------------------------------------------------------------
# Each filter is one ability, `want:[KIND,GLOB,{KEY:VALUE},EXCLUDE...]` in JSON; that of a `deliver:` rule
# begins with `take:`, and that of an inbox with `inbox:`. A peer that does not see a filter does not count
# that node's copy, and chooses one more holder. So a filter that is too long to advertise costs an extra
# copy, never a missing one.

_WANT, _TAKE, _INBOX = "want:", "take:", "inbox:"
_PREFIXES = (_WANT, _TAKE, _INBOX)
_MAX_WORD = 128  # the limit of every text in node metadata
_MAX_BYTES = 400  # for all filters together: a third of the metadata's size limit


def with_filters(abilities: frozenset[str], filters: Iterable[Filter]) -> frozenset[str]:
    """Return `abilities` with those of `filters` that fit, in place of any earlier ones."""
    ours: set[str] = set()
    for wanted in filters:
        fields = [wanted.kind, wanted.match, dict(wanted.conditions), *wanted.exclude]
        prefix = _INBOX if wanted.is_inbox else _TAKE if wanted.delivers else _WANT
        word = prefix + json.dumps(fields, separators=(",", ":"))
        is_valid = len(word) <= _MAX_WORD and word.isprintable()
        if is_valid and len("  ".join({*ours, word})) <= _MAX_BYTES:
            ours.add(word)
    return frozenset(word for word in abilities if not word.startswith(_PREFIXES)) | ours


@lru_cache(maxsize=256)
def filters_of(abilities: frozenset[str]) -> tuple[Filter, ...]:
    """Return the filters that a member advertises, ignoring those that we cannot read."""
    words = sorted(word for word in abilities if word.startswith(_PREFIXES))
    return tuple(filter(None, map(_read_word, words)))


def _read_word(word: str) -> Filter | None:
    try:
        fields = json.loads(word.partition(":")[2])
    except ValueError:
        return None
    match fields:
        case [str(kind), str(glob), dict(given), *exclude]:
            are_values = all(isinstance(value, Value) for value in given.values())
            if are_values and all(isinstance(pattern, str) for pattern in exclude):
                wanted = Filter(kind, glob, tuple(sorted(given.items())), tuple(exclude))
                return wanted._replace(delivers=not word.startswith(_WANT), is_inbox=word.startswith(_INBOX))
    return None


class Exclusions:
    """The globs of an `exclude:`. One with a slash fits a whole path; others fit a name at any depth."""

    def __init__(self, patterns: Iterable[str]) -> None:
        globs = [pattern.removesuffix("/") for pattern in patterns]
        # As in rsync and git, a leading `**/` also stands for no folder at all.
        globs += [glob.removeprefix("**") for glob in globs if glob.startswith("**/")]
        self._by_name = _any_of(glob for glob in globs if "/" not in glob)
        self._by_path = _any_of(glob.removeprefix("/") for glob in globs if "/" in glob)

    def has(self, path: str) -> bool:
        """Return whether this file or folder is excluded. Does not check the folders above it."""
        return bool(self._by_name.match(path.rpartition("/")[2]) or self._by_path.match(path))

    def covers(self, path: str, below: str = "") -> bool:
        """Return whether this file or folder is excluded, or a folder between it and the one `below`."""
        while len(path) > len(below) and not self.has(path):
            path = path.rpartition("/")[0]
        return len(path) > len(below)


def _may_fit_below(glob: str, folder: str) -> bool:
    """Return whether a pattern of `exclude:` may fit an entry of a folder, judging by its literal start."""
    glob = glob.removesuffix("/")
    if "/" not in glob:
        return True
    literal, *wild = re.split(r"[*?[]", glob.removeprefix("/"), maxsplit=1)
    return literal.startswith(folder) or (bool(wild) and folder.startswith(literal))


def _any_of(globs: Iterable[str]) -> re.Pattern[str]:
    return re.compile("|".join(map(translate, globs)) or "(?!)")


_exclusions: Final = lru_cache(maxsize=256)(Exclusions)


def is_excluded(name: str, exclude: tuple[str, ...]) -> bool:
    """Return whether an `exclude:` covers an artifact's name or, as `/*/*` does, all that a folder has."""
    any_entry = "\0" if name.endswith("/") else ""
    return bool(exclude) and _exclusions(exclude).covers(name + any_entry)


class InnerExclusions(NamedTuple):
    """An `exclude:`, applied to the entries of one folder that travels as a whole."""

    exclude: tuple[str, ...] = ()
    folders: tuple[str, ...] = ()  # its paths, without the last slash: a symlink also has its target's

    def has(self, path: str) -> bool:
        """Return whether the entry at this path inside the folder is left out."""
        return any(_exclusions(self.exclude).covers(f"{top}/{path}", below=top) for top in self.folders)


NOTHING_EXCLUDED: Final = InnerExclusions()


class Skipping(NamedTuple):
    """The files of a folder that a reader does not download: those that each of its rules excludes."""

    rules: tuple[InnerExclusions, ...]

    def has(self, path: str) -> bool:
        return all(rule.has(path) for rule in self.rules)
