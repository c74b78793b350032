"""Keep only some of what happens in a run: what was asked for, or what concerns somebody or something last.

trace = Selection(["peer=trainer-0", "kind=GetChunks", "time=10..20"], story.names)
run_story(story, seed=7, trace=trace)
"""

from collections import deque
from collections.abc import Iterable, Sequence

from ringgossip.config.checks import did_you_mean
from ringgossip.errors import UsageError
from ringgossip.simulation.kernel import FAULT, KIND_NAMES, NOBODY, TOLD, VERB, Trace, TraceLine
from ringgossip.simulation.stories.promises import EVENT_NAMES
from ringgossip.wire.messages import TAGS

KEYS = ("peer", "kind", "time")


class Selection(Trace):
    """Keeps the events of some peers, of some kinds, or of some time."""

    def __init__(self, asked: Iterable[str], names: Sequence[str]) -> None:
        """Each of `asked` is `peer=NAME`, `kind=WORD` or `time=FROM..UNTIL`. Raises `UsageError`."""
        super().__init__()
        self._peers: set[int] = set()
        self._kinds: set[int] = set()
        self._words: list[str] = []  # messages and events by their names
        self._from, self._until = 0.0, float("inf")
        for said in asked:
            key, _, value = said.partition("=")
            if key not in KEYS or not value:
                raise UsageError(f"{said!r}: write peer=NAME, kind=WORD or time=FROM..UNTIL")
            if key == "peer":
                self._peers.add(_peer(value, names))
            elif key == "time":
                self._from, self._until = _times(value)
            elif value in KIND_NAMES:
                self._kinds.add(KIND_NAMES.index(value))
            else:
                self._words.append(_word(value))

    def wants(self, when: float, owner: int, kind: int) -> bool:
        """Tell whether such an event of this peer may be wanted now."""
        return (
            self._from <= when <= self._until
            and (not self._peers or owner in self._peers)
            and (bool(self._words) or not self._kinds or kind in self._kinds)
        )

    def append(self, line: TraceLine) -> None:
        """Keep an event if it was asked for."""
        when, owner, kind, _, text = line
        if self.wants(when, owner, kind) and (
            not (self._kinds or self._words)
            or kind in self._kinds
            or any(word in text for word in self._words)
        ):
            super().append(line)


def _peer(value: str, names: Sequence[str]) -> int:
    if value in names:
        return names.index(value)
    raise UsageError(f"there is no peer {value!r}{did_you_mean(value, names)}")


def _times(value: str) -> tuple[float, float]:
    begin, dots, end = value.partition("..")
    try:
        found = float(begin or 0), float(end or "inf") if dots else float(begin)
    except ValueError:
        found = 1.0, 0.0
    if not found[0] <= found[1]:
        raise UsageError(f"time={value}: write seconds, for example time=10..20")
    return found


def _word(value: str) -> str:
    known = [*KIND_NAMES, *(kind.__name__ for kind in TAGS), *EVENT_NAMES]
    if value not in known:
        close = (
            did_you_mean(value, known) or f"; use {', '.join(KIND_NAMES)}, or the name of a message or event"
        )
        raise UsageError(f"kind={value}: there is no such event{close}")
    return f"{value}("


class Concerning(Trace):
    """Keeps the last events until a moment that concern some peers and artifacts, or have some names."""

    def __init__(
        self,
        peers: Sequence[str],
        artifacts: Sequence[str],
        words: Sequence[str],
        names: Sequence[str],
        until: float,
        most: int,
    ) -> None:
        super().__init__()
        self._owners = {names.index(name): name for name in peers}
        self._peers, self._until = peers, until
        self._others = [*artifacts, *(f"{word}(" for word in words)]
        self._told_only = bool(words)
        self._last: deque[TraceLine] = deque(maxlen=most)
        self._faults: deque[TraceLine] = deque(maxlen=most)

    def wants(self, when: float, owner: int, kind: int) -> bool:
        """Tell whether such an event of this peer may be wanted now."""
        return (
            when <= self._until
            and (owner == NOBODY or not self._owners or owner in self._owners)
            and (kind in (TOLD, FAULT, VERB) or not self._told_only)
        )

    def append(self, line: TraceLine) -> None:
        """Keep an event in the place of the oldest, if it concerns them."""
        when, owner, kind, _, text = line
        if not text or not self.wants(when, owner, kind):
            return
        others = self._others or [name for name in self._peers if name != self._owners.get(owner)]
        if kind == FAULT:
            self._faults.append(line)
        elif kind == VERB or not others or any(other in text for other in others):
            self._last.append(line)

    def lines(self) -> list[TraceLine]:
        """Return what was kept, the oldest first, and the last faults in any case."""
        return sorted([*self._faults, *self._last], key=lambda line: line[0])
