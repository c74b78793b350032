"""Read when machines come and go from a table that people export from their provider or scheduler."""

from collections.abc import Sequence
from datetime import UTC, datetime
from math import inf
from pathlib import Path

from ringgossip.errors import ConfigError, UsageError
from ringgossip.identity.names import check_node_name
from ringgossip.simulation.csv_table import Row, read_table

Stay = tuple[float, float | None]  # seconds of the story; None: until its end

Spans = dict[str, list[tuple[float, float]]]  # from when until when, by machine

_STAYS, _EVENTS = ("start", "end"), ("time", "state")
_COLUMNS = (_STAYS, _EVENTS)
# What clouds say of instances; of `compute.instances.preempted` the last word counts.
_COMES = ("running", "start", "started", "insert", "created")
_GOES = (
    "stopping", "stopped", "stop", "shutting-down", "terminated", "preempted", "interrupted", "delete",
    "deleted",
)  # fmt: skip
_NEITHER = ("pending",)
_STILL_THERE = ("", "unknown", "none", "null", "-")  # as schedulers and providers say it
_MOMENT = 1.0  # seconds: who is away for less stays
_UNIX = 1e8  # seconds: larger numbers are dates


def read_arrivals(path: Path, until: float, speed: float = 1.0) -> dict[str, tuple[Stay, ...]]:
    """Return when each machine of a file is there before `until`; raises `ConfigError`.

    There is a row for each stay, with the columns `start` and `end`, or one for each event, with `time`
    and `state`. The first other column names the machine. Times are seconds, or dates, which count from
    the first one of the file. `speed` seconds pass in one.
    """
    head, *rows = read_table(path)
    titles = [cell.lower() for cell in head.cells]
    columns = next((pair for pair in _COLUMNS if set(pair) <= set(titles)), None)
    if columns is None or len(titles) < 3:
        raise head.wrong(0, "the first line must be like `name,start,end` or `time,name,state`")
    places = titles.index(columns[0]), titles.index(columns[1])
    named = next(place for place in range(len(titles)) if place not in places)
    clock = _Clock()
    found = _spans(rows, named, places, clock) if columns == _STAYS else _lives(rows, named, places, clock)
    known = [time for each in found.values() for span in each for time in span if abs(time) != inf]
    first = min(known, default=0.0) if clock.dated else 0.0
    stays = {name: _stays(each, first, speed, until) for name, each in found.items()}
    there = {name: each for name, each in stays.items() if each}
    if not there:
        raise ConfigError(f"{path}: nobody is there in the first {until:g} seconds")
    return there


class _Clock:
    """Reads times, and sees to it that one file has seconds or dates, not both."""

    def __init__(self) -> None:
        self.dated: bool | None = None

    def read(self, row: Row, column: int) -> float | None:
        time, is_date = _time(row, column)
        if time is None:
            return None
        if self.dated not in (None, is_date):
            raise row.wrong(column, "seconds and dates stand in one file: use one of them")
        self.dated = is_date
        return time


def _name(row: Row, column: int) -> str:
    try:
        return check_node_name(row.cell(column))
    except UsageError as error:
        raise row.wrong(column, str(error)) from None


def _spans(rows: Sequence[Row], named: int, places: tuple[int, int], clock: _Clock) -> Spans:
    """Return when each machine was there, of rows that say from when until when."""
    found: Spans = {}
    for row in rows:
        name = _name(row, named)
        start, end = (clock.read(row, place) for place in places)
        span = -inf if start is None else start, inf if end is None else end
        if span[1] <= span[0]:
            raise row.wrong(places[1], f"{name} ends before it starts")
        found.setdefault(name, []).append(span)
    return found


def _lives(rows: Sequence[Row], named: int, places: tuple[int, int], clock: _Clock) -> Spans:
    """Return the same of rows that say what happened to a machine; they may stand in any order."""
    events: dict[str, list[tuple[float, bool]]] = {}
    for row in rows:
        time = clock.read(row, places[0])
        if time is None:
            raise row.wrong(places[0], "a time is missing")
        word = row.cell(places[1]).lower().rpartition(".")[2]
        if word in _COMES or word in _GOES:
            events.setdefault(_name(row, named), []).append((time, word in _COMES))
        elif word not in _NEITHER:
            known = ", ".join((*_COMES, *_GOES))
            raise row.wrong(
                places[1], f"{row.cell(places[1])[:40]!r} says neither that it comes nor goes: use {known}"
            )
    found: Spans = {}
    for name, happened in events.items():
        happened.sort()
        # Whose first event is its end was there from the beginning.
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


def _stays(spans: list[tuple[float, float]], first: float, speed: float, until: float) -> tuple[Stay, ...]:
    """Return these times in seconds of the story; rows that overlap or touch are one stay."""
    stays: list[tuple[float, float]] = []
    for start, end in sorted(spans):
        start, end = max(0.0, (start - first) / speed), (end - first) / speed
        if stays and start <= stays[-1][1] + _MOMENT:
            stays[-1] = stays[-1][0], max(end, stays[-1][1])
        elif start < until and end > 0:
            stays.append((start, end))
    return tuple((round(start, 6), round(end, 6) if end < until else None) for start, end in stays)


def _time(row: Row, column: int) -> tuple[float | None, bool]:
    """Return the time in a cell, and whether it is a date."""
    said = row.cell(column)
    if said.lower() in _STILL_THERE:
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
    raise row.wrong(column, f"{said[:40]!r} is no time: write seconds, or a date like 2026-03-01T14:05:00Z")
