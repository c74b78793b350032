"""Read when machines start and stop, from a table that a cloud provider or a scheduler exported."""

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from math import inf
from pathlib import Path

from ringgossip.errors import ConfigError, UsageError
from ringgossip.identity import check_node_name
from ringgossip.simulation.csv_table import Row, read_table

# When a machine exists: (start, end) in story seconds. An end of None means until the story ends.
Span = tuple[float, float | None]

Spans = dict[str, list[tuple[float, float]]]  # machine -> (start, end) intervals

_STAYS, _EVENTS = ("start", "end"), ("time", "state")
_COLUMNS = (_STAYS, _EVENTS)
# Instance states that cloud providers report. Of a dotted name such as `compute.instances.preempted`, only
# the last part is used.
_COMES = ("running", "start", "started", "insert", "created")
_GOES = (
    "stopping", "stopped", "stop", "shutting-down", "terminated", "preempted", "interrupted", "delete",
    "deleted",
)  # fmt: skip
# Column titles that name machines, best first; in lower case, without punctuation.
_ID_TITLES = ("(instance|machine|node|host|vm|pod|worker)(id|name|list)?|name|id", ".*id")
_NEITHER = ("pending",)
_NO_TIME = ("", "unknown", "none", "null", "-")  # how schedulers and providers write "no time"
_MIN_ABSENCE = 1.0  # seconds; shorter absences are ignored
_UNIX = 1e8  # A time in the file that is larger than this is read as a Unix timestamp.


def read_arrivals(path: Path, until: float, speed: float = 1.0) -> dict[str, tuple[Span, ...]]:
    """Return each machine's intervals of presence before `until`. Raises `ConfigError`.

    The file has one row per interval (columns `start` and `end`) or one per event (`time` and `state`). The
    other column that looks most like an id names the machine. Times are seconds, or dates, which count from
    the earliest date in the file. One story second stands for `speed` seconds in the file.
    """
    head, *rows = read_table(path, lambda row, _: _columns(row) is not None)
    titles = [cell.lower() for cell in head.cells]
    columns = _columns(head)
    if columns is None or len(titles) < 3:
        raise head.wrong(0, "the first line must be like `name,start,end` or `time,name,state`")
    pair = titles.index(columns[0]), titles.index(columns[1])
    others = [column for column in range(len(titles)) if column not in pair]
    filled = [column for column in others if any(row.cell(column) for row in rows)]
    named = min(filled or others, key=lambda column: _id_rank(titles[column]))
    clock = _Clock()
    found = _spans(rows, named, pair, clock) if columns == _STAYS else _lives(rows, named, pair, clock)
    known = [time for each in found.values() for span in each for time in span if abs(time) != inf]
    first = min(known, default=0.0) if clock.dated else 0.0
    stays = {name: _stays(each, first, speed, until) for name, each in found.items()}
    there = {name: each for name, each in stays.items() if each}
    if not there:
        raise ConfigError(f"{path}: no machine is running in the first {until:g} seconds")
    return there


def _columns(head: Row) -> tuple[str, str] | None:
    titles = {cell.lower() for cell in head.cells}
    return next((pair for pair in _COLUMNS if set(pair) <= titles), None)


def _id_rank(title: str) -> int:
    """Rank a column as the source of machine names; the lowest rank wins, then the leftmost column."""
    word = re.sub(r"[^a-z]", "", title)
    return next((rank for rank, title in enumerate(_ID_TITLES) if re.fullmatch(title, word)), len(_ID_TITLES))


class _Clock:
    """Parses times, and rejects a file that mixes seconds and dates."""

    def __init__(self) -> None:
        self.dated: bool | None = None

    def read(self, row: Row, column: int) -> float | None:
        time, is_date = _time(row, column)
        if time is None:
            return None
        if self.dated not in (None, is_date):
            raise row.wrong(column, "the file mixes seconds and dates: use one of them")
        self.dated = is_date
        return time


def _name(row: Row, column: int) -> str:
    try:
        return check_node_name(row.cell(column))
    except UsageError as error:
        raise row.wrong(column, str(error)) from None


def _spans(rows: Sequence[Row], named: int, pair: tuple[int, int], clock: _Clock) -> Spans:
    """Return each machine's intervals from rows with a start and an end."""
    stays = []
    for row in rows:
        name = _name(row, named)
        start, end = (clock.read(row, column) for column in pair)
        span = -inf if start is None else start, inf if end is None else end
        if span[1] <= span[0]:
            raise row.wrong(pair[1], f"{name} ends before it starts")
        stays.append((name, span, row))
    found: Spans = {}
    lines: dict[str, int] = {}
    for name, span, row in sorted(stays, key=lambda stay: stay[1]):
        if name in found and span[0] < found[name][-1][1]:
            problem = f"{name} already runs in line {lines[name]}"
            raise row.wrong(named, f"{problem}: give each machine its own name, in a column titled `name`")
        found.setdefault(name, []).append(span)
        lines[name] = row.line
    return {name: found[name] for name, _, _ in stays}  # in the order of the file


def _lives(rows: Sequence[Row], named: int, pair: tuple[int, int], clock: _Clock) -> Spans:
    """Return each machine's intervals from event rows, which may be in any order."""
    events: dict[str, list[tuple[float, bool]]] = {}
    for row in rows:
        time = clock.read(row, pair[0])
        if time is None:
            raise row.wrong(pair[0], "a time is missing")
        word = row.cell(pair[1]).lower().rpartition(".")[2]
        if word in _COMES or word in _GOES:
            events.setdefault(_name(row, named), []).append((time, word in _COMES))
        elif word not in _NEITHER:
            known = ", ".join((*_COMES, *_GOES))
            raise row.wrong(pair[1], f"{row.cell(pair[1])[:40]!r} is not a known state: use {known}")
    found: Spans = {}
    for name, happened in events.items():
        happened.sort()
        # A machine whose first event is a stop has been running from the beginning.
        since: float | None = None if happened[0][1] else -inf
        for time, comes in happened:
            if comes and since is None:
                since = time
            elif not comes and since is not None:
                found.setdefault(name, []).append((since, time))
                since = None
        if since is not None:
            found.setdefault(name, []).append((since, inf))
    return found


def _stays(spans: list[tuple[float, float]], first: float, speed: float, until: float) -> tuple[Span, ...]:
    """Convert intervals to story seconds, merging those that touch."""
    stays: list[tuple[float, float]] = []
    for start, end in sorted(spans):
        start, end = max(0.0, (start - first) / speed), (end - first) / speed
        if stays and start <= stays[-1][1] + _MIN_ABSENCE:
            stays[-1] = stays[-1][0], max(end, stays[-1][1])
        elif start < until and end > 0:
            stays.append((start, end))
    return tuple((round(start, 6), round(end, 6) if end < until else None) for start, end in stays)


def _time(row: Row, column: int) -> tuple[float | None, bool]:
    """Return the time in a cell, and whether it is a date."""
    said = row.cell(column)
    if said.lower() in _NO_TIME:
        return None, False
    try:
        number = float(said)
        if 0 <= number < inf:
            return number, number >= _UNIX
    except ValueError:
        try:
            date = datetime.fromisoformat(said)
            return (date if date.tzinfo else date.replace(tzinfo=UTC)).timestamp(), True
        except ValueError:
            pass
    raise row.wrong(column, f"{said[:40]!r} is not a time: use seconds, or a date like 2026-03-01T14:05:00Z")
