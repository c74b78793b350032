"""The paths of a delivery folder that a round has left undone, why, and since when."""

from collections.abc import Container, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.folders.delivery.destination import MAX_LISTED
from ringgossip.trees.delivery.planning import Action, Failure
from ringgossip.trees.rules.verdicts import Use, Verdict

_REPLACE_SECONDS: Final = 2.0  # for which a user's file must be unchanged before it gets a backup
_PUBLISH_SECONDS: Final = 120.0  # more, in a shared folder, where it may be a new save


class _Blocked(NamedTuple):
    name: str
    signature: Signature | None = None  # of the user's file that is in the way
    since: float = 0.0


class Obstacles:
    """Their names are tried again and again."""

    def __init__(self, folder: Path) -> None:
        self.problems: dict[str, str] = {}  # path -> why it is not delivered; "" is the whole folder
        self._folder = folder
        self._blocked: dict[str, _Blocked] = {}  # by path
        self._waiting: dict[str, _Blocked] = {}  # likewise, of the round under way

    def __len__(self) -> int:
        return len(self._blocked)

    def names(self) -> set[str]:
        return {blocked.name for blocked in self._blocked.values()}

    def begin_round(self) -> None:
        self._waiting = {}

    def must_wait(self, action: Action, failures: dict[str, Failure], now: float, *, is_shared: bool) -> bool:
        """Return whether a user's file stays in the way of an action. Add that to `failures` if it lasts."""
        if action.verdict not in (Verdict.BLOCKED, Verdict.BACK_UP) or action.found is None:
            return False
        before = self._blocked.get(action.path)
        since = before.since if before is not None and before.signature == action.found.signature else now
        has_settled = now >= since + _PUBLISH_SECONDS * is_shared + _REPLACE_SECONDS * action.rule.replace
        if has_settled and action.verdict is Verdict.BACK_UP:
            return False
        self._waiting[action.path] = _Blocked(action.name, action.found.signature, since)
        if has_settled:
            failures[action.path] = Failure(action.name, _why_blocked(action))
        return True

    def end_round(self, rechecked: Container[str], failures: Mapping[str, Failure]) -> None:
        for path in [path for path, blocked in self._blocked.items() if blocked.name in rechecked]:
            del self._blocked[path]
            if path not in failures:
                self.report(path, "")
        self._blocked |= {path: _Blocked(failure.name) for path, failure in failures.items()} | self._waiting
        for path, failure in failures.items():
            self.report(path, failure.why)

    def report(self, path: str, why: str) -> None:
        if not why:
            self.problems.pop(path, None)
        elif self.problems.get(path) != why:
            self.problems[path] = why
            if len(self.problems) <= MAX_LISTED:
                log.warning("%s is not delivered: %s", self._folder / path, why)

    def text(self, name: str | None = None) -> str:
        """Return what keeps a name, or any, from its path."""
        paths = [path for path, blocked in self._blocked.items() if name in (None, blocked.name)]
        for path in sorted(["", *paths], key=lambda path: path not in self.problems):
            if path or path in self.problems:
                return (
                    f"{self._folder / path} is missing: {self.problems.get(path, 'a file of yours is there')}"
                )
        return f"the files of {self._folder} are still being downloaded or written"


def _why_blocked(action: Action) -> str:
    why = (
        "was not put there by ringgossip"
        if action.row is None or action.row.use == Use.USERS
        else "was modified after its delivery"
    )
    remedy = "the next version replaces it" if action.rule.replace else "set `replace: true`"
    return f"it {why}; move it away, or {remedy}"
