"""Debug a failed simulation: filter its trace, compare it with another run, or shrink its faults."""

import json
import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from copy import deepcopy
from dataclasses import MISSING, dataclass, fields, replace
from itertools import takewhile, zip_longest
from operator import eq
from pathlib import Path
from time import monotonic
from typing import Any

from ringgossip.config.checks import did_you_mean
from ringgossip.errors import UsageError
from ringgossip.simulation.checks.invariants import MAKES_TRUE
from ringgossip.simulation.faults import Fault
from ringgossip.simulation.faults.plans import plan_text
from ringgossip.simulation.kernel import EVENT, FAULT, KIND_NAMES, NOBODY, VERB, Trace, TraceLine
from ringgossip.simulation.stories.running import Progress, Promise, Run, run_story
from ringgossip.simulation.stories.schema import files_of, read_story
from ringgossip.simulation.stories.story import EVENT_NAMES, Story
from ringgossip.wire.messages import TAGS

# --- traces -----------------------------------------------------------------------------------
# Trace filters keep only some events of a run:
#
#     trace = Selection(["peer=trainer-0", "kind=GetChunks", "time=10..20"], story.names)
#     run_story(story, seed=7, trace=trace)

KEYS = ("peer", "kind", "time")


class Selection(Trace):
    """A trace filtered by peer, event kind and time range."""

    def __init__(self, asked: Iterable[str], names: Sequence[str]) -> None:
        """Each of `asked` is `peer=NAME`, `kind=WORD` or `time=FROM..UNTIL`. Raises `UsageError`."""
        super().__init__()
        self._peers: set[int] = set()
        self._kinds: set[int] = set()
        self._words: list[str] = []  # message and event names
        self._from, self._until = 0.0, float("inf")
        for said in asked:
            key, _, value = said.partition("=")
            if key not in KEYS or not value:
                raise UsageError(f"{said!r}: write peer=NAME, kind=WORD or time=FROM..UNTIL")
            if key == "peer":
                if value not in names:
                    raise UsageError(f"there is no peer {value!r}{did_you_mean(value, names)}")
                self._peers.add(names.index(value))
            elif key == "time":
                self._from, self._until = _times(value)
            elif value in KIND_NAMES:
                self._kinds.add(KIND_NAMES.index(value))
            else:
                self._words.append(_word(value))

    def wants(self, when: float, owner: int, kind: int) -> bool:
        """Return whether an event with this time, peer and kind can pass the filter."""
        return (
            self._from <= when <= self._until
            and (not self._peers or owner in self._peers)
            and (bool(self._words) or not self._kinds or kind in self._kinds)
        )

    def append(self, line: TraceLine) -> None:
        """Keep the event if it passes the filter."""
        when, owner, kind, _, text = line
        if self.wants(when, owner, kind) and (
            not (self._kinds or self._words)
            or kind in self._kinds
            or any(word in text for word in self._words)
        ):
            super().append(line)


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
    """A trace of the last `most` events before `until` that involve given peers, artifacts or names."""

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
        self._events_only = bool(words)
        self._last: deque[TraceLine] = deque(maxlen=most)
        self._faults: deque[TraceLine] = deque(maxlen=most)

    def wants(self, when: float, owner: int, kind: int) -> bool:
        """Return whether an event with this time, peer and kind can pass the filter."""
        return (
            when <= self._until
            and (owner == NOBODY or not self._owners or owner in self._owners)
            and (kind in (EVENT, FAULT, VERB) or not self._events_only)
        )

    def append(self, line: TraceLine) -> None:
        """Keep the event if it is relevant, evicting the oldest one."""
        when, owner, kind, _, text = line
        if not text or not self.wants(when, owner, kind):
            return
        others = self._others or [name for name in self._peers if name != self._owners.get(owner)]
        if kind == FAULT:
            self._faults.append(line)
        elif kind == VERB or not others or any(other in text for other in others):
            self._last.append(line)

    def lines(self) -> list[TraceLine]:
        """Return the kept events in time order. The most recent faults are always included."""
        return sorted([*self._faults, *self._last], key=lambda line: line[0])


# --- explaining a promise -------------------------------------------------------------------------
# Show why a promise broke, or when it became true, from the last events of the peers and artifacts that it
# names. The seed runs twice: first to see what broke, then to trace the events that led there.

MAX_LINES = 25

# The event that each measure counts.
_COUNTS = {
    "suspicions": "PeerSuspected", "false_suspicions": "PeerSuspected",
    "false_deaths": "PeerLost", "deaths_across_walls": "PeerLost",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Explanation:
    """A promise, the peers, artifacts and events that it names, and their last trace lines."""

    promise: Promise
    about: tuple[str, ...]
    events: list[TraceLine]


def explain(story: Story, seed: int, name: str, progress: Progress | None = None) -> Explanation:
    """Explain one promise for one seed. Raises `UsageError` if the story has no such promise."""
    run = run_story(story, seed, progress=progress)
    known = {each.name: each for each in run.promises}
    if name not in known:
        close = did_you_mean(name, known) or f"; it has {', '.join(known)}"
        raise UsageError(f"{story.name} has no promise {name!r}{close}")
    promise = known[name]
    peers, artifacts, words = _named(run, promise, story.names)
    if promise.passed is not False and not (peers or artifacts or words):
        return Explanation(promise, (), [])
    until = float("inf") if promise.seconds is None else story.safety + promise.seconds
    trace = Concerning(peers, artifacts, words, story.names, until, MAX_LINES)
    run_story(story, seed, trace=trace, progress=progress)
    return Explanation(promise, (*peers, *artifacts, *words), trace.lines())


def _named(run: Run, promise: Promise, names: Sequence[str]) -> tuple[list[str], list[str], list[str]]:
    """Return the peers, the artifacts and the events that a promise is about."""
    if promise.kind == "eventually" and promise.passed:
        return [], [], [event.__name__ for event, promises in MAKES_TRUE.items() if promise.name in promises]
    if promise.name in EVENT_NAMES or promise.name in _COUNTS:
        return [], [], [_COUNTS.get(promise.name, promise.name)]
    detail = promise.detail.partition("; faults then: ")[0]
    if promise.kind == "limit" and run.outcome is not None:
        detail = run.outcome.slowest
    # Extract the names from the failure message.
    said = dict.fromkeys(word.strip(".:") for word in re.findall(r"[\w./:-]+", detail))
    files = {copy.artifact for copy in (*run.history.records, *run.history.copies)}
    return [word for word in said if word in names], [word for word in said if word in files], []


# --- comparing two runs ---------------------------------------------------------------------------
# A trace holds the time, peer, kind and detail of every event, and the effects of each input. It can be
# saved, to compare runs across Python versions or machines.

_PRIOR_EVENTS = 5
_MAX_LINE_LENGTH = 400
_CONTEXT = 40  # characters shown before the first difference
_NO_TRACE = "is not a trace; `ringgossip simulate STORY --trace FILE` writes one"


@dataclass(frozen=True, slots=True)
class Difference:
    """The first event in which two runs differ. `one` or `other` is None if that run had ended."""

    number: int
    before: tuple[str, ...]  # the last events common to both runs
    one: str | None
    other: str | None


def line_text(line: TraceLine, shared: int = 0, names: Sequence[str] = ()) -> str:
    """Format an event for display. `shared` is the length of its common prefix with another event."""
    when, owner, kind, detail, text = line
    who = names[owner] if owner < len(names) else "world" if owner == NOBODY else f"peer {owner}"
    if shared > _MAX_LINE_LENGTH // 2:
        # Shorten the common prefix, so that the difference is visible.
        text = f"{text[: _MAX_LINE_LENGTH // 4]} ... {text[shared - _CONTEXT :]}"
    return f"{when:.6f} s  {who}  {KIND_NAMES[kind]} {detail}  {text}"[:_MAX_LINE_LENGTH]


def first_difference(
    one: Sequence[TraceLine], other: Sequence[TraceLine], names: Sequence[str] = ()
) -> Difference | None:
    """Return the first event in which two traces differ; None if they are the same."""
    for number, (left, right) in enumerate(zip_longest(one, other)):
        if left != right:
            before = tuple(line_text(line, 0, names) for line in one[max(0, number - _PRIOR_EVENTS) : number])
            shared = sum(takewhile(bool, map(eq, left[4], right[4]))) if left and right else 0
            return Difference(
                number,
                before,
                None if left is None else line_text(left, shared, names),
                None if right is None else line_text(right, shared, names),
            )
    return None


def save_trace(path: Path, trace: Sequence[TraceLine], names: Sequence[str] = ()) -> None:
    """Write a trace as JSON Lines, one object per event."""
    with path.open("w", encoding="utf-8") as file:
        for when, owner, kind, detail, text in trace:
            who = names[owner] if owner < len(names) else None
            said = {"time": when, "peer": who, "kind": KIND_NAMES[kind], "text": text}
            file.write(json.dumps(said | {"number": owner, "detail": detail}, ensure_ascii=False) + "\n")


def load_trace(path: Path) -> list[TraceLine]:
    """Read a trace. Raises `UsageError` if the file is not a trace."""
    lines: list[TraceLine] = []
    try:
        with path.open(encoding="utf-8") as file:
            for number, text in enumerate(file, 1):
                line = json.loads(text)
                if isinstance(line, dict):
                    line["kind"] = KIND_NAMES.index(line["kind"])
                    line = [line[key] for key in ("time", "number", "kind", "detail", "text")]
                when, owner, kind, detail, said = line  # older versions wrote lists, not objects
                if not 0 <= kind < len(KIND_NAMES):
                    raise ValueError(number)
                lines.append((float(when), int(owner), int(kind), int(detail), str(said)))
    except ValueError, TypeError, KeyError:
        lines = []
    if not lines:
        raise UsageError(f"{path}: {_NO_TRACE}")
    return lines


# --- shrinking --------------------------------------------------------------------------------
# Find the fewest and simplest faults that still break a promise, and write them as a story.
#
# This works because each source of randomness has its own generator, so removing a fault does not change the
# other random draws. Source: the ddmin algorithm of delta debugging (Zeller and Hildebrandt 2002).

Fails = Callable[[Sequence[Fault]], bool]


class Budget:
    """Limits the attempts and seconds spent on shrinking. Ctrl-C exhausts it."""

    def __init__(self, tries: int = 400, seconds: float = 300.0) -> None:
        self.tries = tries
        self.used = 0
        self.interrupted = False
        self._end = monotonic() + seconds

    def spent(self) -> bool:
        """Return whether the budget is exhausted."""
        return self.interrupted or self.used >= self.tries or monotonic() > self._end


def shrink(plan: Sequence[Fault], fails: Fails, budget: Budget | None = None) -> list[Fault]:
    """Return the smallest failing plan found. `plan` itself must fail.

    Removing any single fault from the result makes the failure disappear, unless the budget ran out first.
    """
    budget = budget or Budget()
    known: dict[str, bool] = {}

    def tried(candidate: Sequence[Fault]) -> bool:
        key = repr(candidate)
        if key not in known:
            if budget.spent():
                return False
            budget.used += 1
            try:
                known[key] = fails(candidate)
            except KeyboardInterrupt:
                # Stop, but keep the smallest plan found so far.
                budget.interrupted = True
                return False
        return known[key]

    if tried([]):
        return []
    least = fewer(list(plan), tried)
    for index in range(len(least)):
        least = _simpler(least, index, tried)
    # Simplifying one fault may have made another unnecessary.
    return fewer(least, tried)


def fewer[T](plan: list[T], fails: Callable[[Sequence[T]], bool]) -> list[T]:
    """Return a part of a failing list that still fails, and from which no single entry can be removed."""
    parts = 2
    while len(plan) >= 2:
        size = -(-len(plan) // parts)
        pieces = [plan[start : start + size] for start in range(0, len(plan), size)]
        for number, piece in enumerate(pieces):
            rest = [fault for other, each in enumerate(pieces) if other != number for fault in each]
            if len(pieces) > 2 and fails(rest):
                plan, parts = rest, max(2, parts - 1)
                break
            if fails(piece):
                plan, parts = piece, 2
                break
        else:
            if parts >= len(plan):
                break
            parts = min(len(plan), 2 * parts)
    return plan


def _simpler(plan: list[Fault], index: int, fails: Fails) -> list[Fault]:
    while True:
        for simpler in _simplifications(plan[index]):
            candidate = [*plan[:index], simpler, *plan[index + 1 :]]
            if fails(candidate):
                plan = candidate
                break
        else:
            return plan


def _simplifications(fault: Fault) -> list[Fault]:
    """Return simpler variants of a fault: defaults, round numbers, shorter times, fewer peers."""
    found: list[Fault] = []
    for field in fields(fault):
        value: Any = getattr(fault, field.name)
        if field.default is not MISSING and value != field.default and not isinstance(value, float):
            found.append(replace(fault, **{field.name: field.default}))
        if isinstance(value, float):
            for simpler in (float(round(value)), round(value, 1), round(value / 2, 1)):
                shorter = field.name not in ("at",) or simpler == round(value) or simpler == round(value, 1)
                if simpler != value and shorter and (simpler > 0 or value < 0):
                    found.append(replace(fault, **{field.name: simpler}))
        if isinstance(value, tuple) and len(value) > 1:
            for number in range(len(value)):
                rest: Any = value[:number] + value[number + 1 :]
                found.append(replace(fault, **{field.name: rest}))
    return found


def story_text(path: Path, plan: Sequence[Fault], story: Story, seed: int, failure: str) -> str:
    """Return a complete story with these faults and no swarm, which replays identically with `seed`."""
    import yaml

    said: dict[str, Any] = deepcopy(dict(story.said))
    said.pop("faults", None)
    said.pop("swarm", None)
    nodes = "" if len(story.specs) == len(read_story(path).specs) else f" --nodes {len(story.specs)}"
    # The new story has no random faults (`swarm`), so its name does not affect any random draw.
    does = "Crashes" if failure == "crash" else f"Breaks {failure}"
    said["about"] = f"{does} with --seed {seed}{nodes}. {said.get('about') or ''}".strip()
    said.setdefault("story", story.name)
    # Make paths absolute, because the new story may be saved in another folder.
    for block, key, file in files_of(said, path):
        block[key] = str(file.resolve())
    text = yaml.safe_dump(said, sort_keys=False, allow_unicode=True, width=100, default_flow_style=None)
    return f"{text}{plan_text(plan)}\n"
