"""What the users of a story know: what they wrote, what they ended, and what commands vouched for."""

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

import trio

from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual.files import number

# A lifetime that is raised later than this many seconds before its end may have ended on other nodes.
_NOTICE = 8.0
_SETTLING = 6.0  # seconds until a finished file is published
EXTRACTION = "extraction"  # Vouches like a command, and also for deleted games.


class Finding(NamedTuple):
    fault: str
    machine: str
    name: str  # of the file or checkpoint folder
    detail: str = ""
    is_guess: bool = False  # A mirror without commits has grouped or held files wrongly, and lost nothing.


@dataclass
class Item:
    """One game, log line or checkpoint file."""

    kind: str
    saved_at: float
    names: set[tuple[str, str]]  # each (machine, name) that it has had
    written_at: float = math.inf  # when a program last finished writing its file
    is_finished: bool = False
    is_overwritten: bool = False
    is_ended: bool = False  # The user withdrew it.
    is_deleted: bool = False  # The user deleted this game from its database.
    is_for_good: bool = False  # It was offloaded without `--force` or a pin, so no rule may end it.
    is_rotated: bool = False  # It was deleted from a mirror that has a higher checkpoint.
    expires_at: float = math.inf  # by `publish --expires`
    rule_expires_at: float = math.inf  # by `retention:`
    series: list[Data] = field(default_factory=list)  # the `newest` rules that have applied to it
    vouchers: set[tuple[str, str]] = field(default_factory=set)  # (command, machine)

    def may_be_newer(self, other: Item) -> bool:
        """Return whether this was saved later, or has a higher number and was found together with `other`."""
        is_higher = any(
            here == there and number(name) > number(its) > 0
            for here, name in self.names
            for there, its in other.names
        )
        return self.written_at >= other.saved_at - (_SETTLING if is_higher else 0)


@dataclass
class Game:
    """One game with an id, in the stories of `tests/search/replacements.py`."""

    host: str
    path: str
    played_at: float
    superseded_at: float = math.inf  # when a later machine of that name began the file again
    is_deleted: bool = False  # by a clean-up
    may_be_lost: bool = False  # Its machine was lost before it had to be sent.

    @property
    def file(self) -> str:
        return f"{self.host}/{self.path}"


class History:
    def __init__(self) -> None:
        self.items: dict[str, Item] = {}  # by label
        self.games: dict[str, Game] = {}  # by id
        self.states: set[bytes] = set()  # each finished state of each file
        self.truncated: set[bytes] = set()  # what Ctrl-C left of a file
        self.logs: set[bytes] = set()  # the states of files that grow byte by byte
        self.handled: set[str] = set()  # the names that a user has withdrawn, pinned or offloaded
        self.results: set[Path] = set()  # the files that readers have added, and not deleted
        self.left_a_mirror: set[str] = set()  # the names that were deleted from one, or renamed
        # By machine, data folder and name: the size of a file with each oldest label that it has had.
        self.sizes: dict[tuple[str, int, str], dict[str, int]] = {}
        self.stopped_at: dict[str, float] = {}  # by node; infinite while its peer runs
        self.commits: list[dict[str, bytes]] = [{}]  # the trainer's folder at each call of `commit`
        self.last_returned = 0  # the last of them that has succeeded
        self.unnoticed: set[str] = set()  # deleted before a start, and after the last such commit
        self.findings: list[Finding] = []
        self.reached: Counter[str] = Counter()

    def label(self, machine: str, kind: str, name: str) -> str:
        """Return the label of a new item."""
        label = f"<{machine}:{name}:{len(self.items) + 1}>"
        self.items[label] = Item(kind, trio.current_time(), {(machine, name)})
        return label

    def named(self, name: str, machine: str | None = None) -> dict[str, Item]:
        """Return the items that have had this name, on one machine or on any."""
        return {
            label: item
            for label, item in self.items.items()
            if any(had == name and machine in (None, where) for where, had in item.names)
        }

    def overwrite(self, machine: str | None, name: str, but: Iterable[str] = ()) -> None:
        """Note that a name gets other content. That never ends a game."""
        for label, item in self.named(name, machine).items():
            if label not in but:
                item.is_overwritten = item.kind != "games"
                if any(command == "offload" for command, _ in item.vouchers):
                    self.reached["name reused after offload"] += 1

    def apply_retention(self, machine: str, rules: list[Data], *, may_extend: bool = False) -> None:
        """Note the earliest end that these rules allow for each item of a machine."""
        for item in self.items.values():
            for name in (name for where, name in item.names if where == machine):
                ours = [
                    one for one in rules if one["kind"] == item.kind and fnmatch(name, one.get("match", "*"))
                ]
                item.series += [one for one in ours if "newest" in one and one not in item.series]
                end = item.saved_at + next((one["seconds"] for one in ours if "seconds" in one), math.inf)
                is_in_time = len(item.names) == 1 and item.rule_expires_at > trio.current_time() + _NOTICE
                item.rule_expires_at = end if may_extend and is_in_time else min(end, item.rule_expires_at)

    def apply_mirror(self, machine: str, present: set[str], deleted_deliveries: set[str]) -> None:
        """Note that a checkpoint may end once its author's folder lacks it, and has a higher or later one.

        So may one that a trainer has taken over from a lost author, and then rotated away.
        """
        highest = max(map(number, present), default=0)
        saved = (item for name in present if number(name) for item in self.named(name, machine).values())
        latest = max((item.saved_at for item in saved if item.is_finished), default=-math.inf)
        for label, item in self.items.items():
            names = {name for where, name in item.names if where == machine or label in deleted_deliveries}
            self.left_a_mirror |= names - present if item.kind == "models" else set()
            steps = [step for step in map(number, names) if step]
            if steps and not names & present and (min(steps) < highest or item.saved_at < latest):
                item.is_rotated = True

    def vouch(self, command: str, machine: str, labels: Iterable[str]) -> None:
        self.reached[f"{command} vouched"] += bool(labels)
        for label in labels:
            self.items[label].vouchers.add((command, machine))

    def counts(self, item: Item) -> bool:
        """Return whether nothing that the user did or configured may have ended an item."""
        is_gone = item.is_ended or item.is_deleted or item.is_overwritten
        return item.is_finished and not (is_gone or self._may_have_expired(item))

    def is_owed(self, item: Item) -> bool:
        """Return whether an item must be obtainable, because a command vouched for it."""
        commands = {command for command, _ in item.vouchers}
        if item.is_deleted and EXTRACTION not in commands:
            return False
        if not commands or item.is_ended or (item.is_overwritten and "offload" not in commands):
            return False
        return item.is_finished and (
            "pin" in commands or item.is_for_good or not self._may_have_expired(item)
        )

    def was_removed_on_purpose(self, item: Item) -> bool:
        """Return whether a command or a configured rule may have ended an item, or a later version of it."""
        versions = [version for _, name in item.names for version in self.named(name).values()]
        return any(version.is_ended or self._is_past_its_lifetime(version) for version in versions)

    def _may_have_expired(self, item: Item) -> bool:
        return item.is_rotated or self._is_past_its_lifetime(item)

    def _is_past_its_lifetime(self, item: Item) -> bool:
        if min(item.expires_at, item.rule_expires_at) <= trio.current_time():
            return True
        for rule in item.series:
            later = {
                (where, name)
                for other in self.items.values()
                if other.kind == item.kind and other.may_be_newer(item)
                for where, name in other.names - item.names
                if fnmatch(name, rule.get("match", "*"))
                if rule.get("authors") == "all" or where in dict(item.names)
            }
            if len(later) >= rule["newest"]:
                return True
        return False
