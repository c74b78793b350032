"""Learn from what a program does which model replaces which, where their names do not show it.

A program that rotates checkpoints *exchanges* them: it saves one, and deletes one of its kin
(`content/checkpoints.py`). The new name continues the *line* of the old one. One exchange may be a
coincidence, so a line counts from its second. Deleting more names than were just saved is no exchange, so
`rm -rf` and an unmounted disk start no line and continue none.

A lower step never continues a line: a run that has begun again by mistake must not end the trained model.
Nothing here outlives a restart.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from ringgossip.content.checkpoints import Step, kin_of
from ringgossip.content.parts import BULK, is_thinner
from ringgossip.content.record import Record
from ringgossip.protocol.sharing.settling import Seen, Settling

_EXCHANGE_SECONDS: Final = 60.0  # for which a published name counts as just saved
_HABIT: Final = 2  # exchanges
_SLACK_BYTES: Final = 4096


@dataclass(slots=True, eq=False)
class Line:
    """Names that have replaced each other."""

    newest: str  # empty once that is deleted without an exchange
    exchanges: int = 0


def is_equivalent(new: Record, old: Record) -> bool:
    """Return whether two checkpoints may be of one model: those have the same files, and nearly one size."""
    smaller, larger = sorted((new.size, old.size))
    return smaller + _SLACK_BYTES >= BULK * larger and not is_thinner(new, old)


class Rotations:
    """Follows the names that come and go in one mirror of models."""

    def __init__(self) -> None:
        self._before: dict[str, Seen] = {}
        self._fresh: dict[str, Seen] = {}  # new names that have replaced none, the oldest first
        self._lines: dict[str, Line] = {}

    def line_of(self, name: str) -> Line | None:
        """Return the line in which a name was rotated, if that has become a habit."""
        line = self._lines.get(name)
        return line if line is not None and line.exchanges >= _HABIT else None

    def have_rotated(self, records: list[Record]) -> bool:
        """Return whether one of these models has replaced another of them."""
        lines = list(filter(None, (self.line_of(record.name) for record in records)))
        return len(set(lines)) < len(lines)

    def scanned(self, settling: Settling, deleted: Collection[str], now: float) -> None:
        """Process one scan. Of the names that are gone, only the `deleted` ones are remembered."""
        if settling.seen.keys() == self._before.keys():
            return
        self._note_new(settling, now)
        gone: dict[str, list[str]] = {}
        for name in self._before:
            if name not in settling.seen:
                gone.setdefault(kin_of(name), []).append(name)
        saved: dict[str, list[str]] = {}
        for name in self._fresh if gone else ():
            saved.setdefault(kin_of(name), []).append(name)
        for kin, names in gone.items():
            heirs = saved.get(kin, []) if len(saved.get(kin, ())) >= len(names) else []
            for name in names:
                self._note_gone(name, heirs)
        self._before = dict(settling.seen)
        self._lines = {
            name: line for name, line in self._lines.items() if name in deleted or name in self._before
        }

    def _note_new(self, settling: Settling, now: float) -> None:
        for name, seen in settling.seen.items():
            if name not in self._before:
                self._lines.pop(name, None)
                self._fresh[name] = seen
        self._fresh = {
            name: seen
            for name, seen in self._fresh.items()
            if name in settling.seen and not seen.preexisting
            if seen.done is None or now < seen.first_found + _EXCHANGE_SECONDS
        }

    def _note_gone(self, name: str, heirs: list[str]) -> None:
        """Continue a name's line with the likeliest of `heirs`, and take that one out of the list."""
        old = self._before[name]
        later = [heir for heir in heirs if self._fresh[heir].first_found > old.first_found]
        step = Step.of("models", name)
        later = [heir for heir in later if not Step.of("models", heir).goes_back(step)]
        if later:
            heir = min(
                later[::-1], key=lambda heir: abs(self._fresh[heir].signature.size - old.signature.size)
            )
            heirs.remove(heir)
            del self._fresh[heir]
            line = self._lines[heir] = self._lines.setdefault(name, Line(name))
            line.newest = heir
            line.exchanges += 1
        elif name in self._lines:
            self._lines[name].newest = ""
