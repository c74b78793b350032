"""Compare the traces of two runs and show the first event that differs.

A trace is what the kernel notes: time, peer, kind and detail of every event,
and what each input made its peer do. It can be saved, to compare runs of
two Pythons or two machines.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path

from ringgossip.errors import UsageError
from ringgossip.simulation.kernel import KIND_NAMES, NOBODY, TraceLine

_BEFORE = 5
_LONGEST = 400
_CONTEXT = 40  # characters shown before the first that differs
_NO_TRACE = "is no trace; `ringgossip simulate STORY --trace FILE` writes one"


@dataclass(frozen=True, slots=True)
class Difference:
    """The first event in which two runs differ; None: that run was over."""

    number: int
    before: tuple[str, ...]  # the last events that both had
    one: str | None
    other: str | None


def line_text(line: TraceLine, shared: int = 0, names: Sequence[str] = ()) -> str:
    """Return an event as a person reads it; `shared` letters of its text are those of another event."""
    when, owner, kind, detail, text = line
    who = names[owner] if owner < len(names) else "world" if owner == NOBODY else f"peer {owner}"
    if shared > _LONGEST // 2:
        # Shorten what both have in common, so that the difference is visible.
        text = f"{text[: _LONGEST // 4]} ... {text[shared - _CONTEXT :]}"
    return f"{when:.6f} s  {who}  {KIND_NAMES[kind]} {detail}  {text}"[:_LONGEST]


def _shared(left: TraceLine | None, right: TraceLine | None) -> int:
    """Return how many letters the texts of two events have in common at their beginning."""
    if left is None or right is None:
        return 0
    pairs = enumerate(zip(left[4], right[4], strict=False))
    return next((place for place, (one, other) in pairs if one != other), min(len(left[4]), len(right[4])))


def first_difference(
    one: Sequence[TraceLine], other: Sequence[TraceLine], names: Sequence[str] = ()
) -> Difference | None:
    """Return the first event in which two traces differ; None if they are the same."""
    for number, (left, right) in enumerate(zip_longest(one, other)):
        if left != right:
            before = tuple(line_text(line, 0, names) for line in one[max(0, number - _BEFORE) : number])
            shared = _shared(left, right)
            return Difference(
                number,
                before,
                None if left is None else line_text(left, shared, names),
                None if right is None else line_text(right, shared, names),
            )
    return None


def save_trace(path: Path, trace: Sequence[TraceLine], names: Sequence[str] = ()) -> None:
    """Write a trace, one JSON object a line for each event."""
    with path.open("w", encoding="utf-8") as file:
        for when, owner, kind, detail, text in trace:
            who = names[owner] if owner < len(names) else None
            said = {"time": when, "peer": who, "kind": KIND_NAMES[kind], "text": text}
            file.write(json.dumps(said | {"number": owner, "detail": detail}, ensure_ascii=False) + "\n")


def load_trace(path: Path) -> list[TraceLine]:
    """Read a trace. Raises `UsageError` for a file that is none."""
    lines = list(_lines(path))
    if not lines:
        raise UsageError(f"{path}: {_NO_TRACE}")
    return lines


def _lines(path: Path) -> Iterator[TraceLine]:
    try:
        with path.open(encoding="utf-8") as file:
            for number, text in enumerate(file, 1):
                line = json.loads(text)
                if isinstance(line, dict):
                    line["kind"] = KIND_NAMES.index(line["kind"])
                    line = [line[key] for key in ("time", "number", "kind", "detail", "text")]
                when, owner, kind, detail, said = line  # a list in traces of older versions
                if not 0 <= kind < len(KIND_NAMES):
                    raise ValueError(number)
                yield (float(when), int(owner), int(kind), int(detail), str(said))
    except (ValueError, TypeError, KeyError):
        raise UsageError(f"{path}: {_NO_TRACE}") from None
