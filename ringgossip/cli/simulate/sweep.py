"""Parameter sweeps: run a story over a grid of values and seeds; output a table, a CSV file and a plot."""

import csv
import hashlib
import json
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from importlib.util import find_spec
from itertools import product
from math import inf, prod
from pathlib import Path
from typing import IO, Any

import ringgossip
from ringgossip._base.replacing import replacing
from ringgossip.cli.output import emit, note, table
from ringgossip.cli.simulate.seeds import INTERRUPTED, ProgressPrinter
from ringgossip.config.checks import did_you_mean
from ringgossip.config.yaml_nodes import read_text
from ringgossip.errors import ConfigError, UsageError
from ringgossip.simulation.stories.measures import percentile
from ringgossip.simulation.stories.schema import files_of, read_story, suppose
from ringgossip.simulation.stories.story import MEASURES, Story
from ringgossip.simulation.sweep import Batch, Outcome, engine, sweep_stories

# Default measures: time for records and files to spread, time to converge, and gossip traffic.
USUAL = ("record_seconds_99", "copy_seconds_last", "settle_seconds", "datagrams_per_peer_second")
_MAX_CASES = 10_000
_ABOUT_RUN = ("setup", "seed", "passed", "failure", "hash")

Row = dict[str, str]  # One row of the CSV file: column name -> value.


@dataclass(frozen=True, slots=True)
class Case:
    """A story with one value for each key that is varied."""

    values: tuple[Any, ...]
    story: Story


def read_settings(settings: Sequence[str]) -> dict[str, list[Any]]:
    """Parse `KEY=VALUE,VALUE` arguments into the values of each key; raises `UsageError`."""
    found: dict[str, list[Any]] = {}
    for said in settings:
        key, equals, listed = said.partition("=")
        if not equals or not key.strip() or not listed.strip():
            raise UsageError(f"--sweep {said}: write for example --sweep network.loss=0,0.1,0.3")
        if key in found:
            raise UsageError(f"--sweep {key} is given twice: list all its values in one --sweep")
        try:
            document = read_text(f"[{listed}]", f"--sweep {key}")
        except ConfigError as error:
            raise UsageError(str(error)) from None
        if document.problems:
            raise UsageError(document.problems[0].line(f"--sweep {key}"))
        # Drop duplicate values.
        found[key] = list({str(value): value for value in document.value}.values())
    if prod(map(len, found.values())) > _MAX_CASES:
        raise UsageError(f"--sweep gives more than {_MAX_CASES} combinations")
    return found


def read_cases(
    path: Path, varied: Mapping[str, list[Any]], nodes: int | None, supposed: Sequence[str]
) -> list[Case]:
    """Return a case for every combination of values; raises `ConfigError` if one is invalid."""
    cases = []
    for values in product(*varied.values()):
        changes = dict(zip(varied, values))
        peers = changes.pop("peers", nodes)
        if peers is not None and (type(peers) is not int or not 1 <= peers <= 10_000):
            raise UsageError(f"--sweep peers={peers}: must be numbers from 1 to 10000")
        story = read_story(path, changes)
        if peers is not None:
            story = story.scaled(peers)
        for each in supposed:
            story = suppose(story, each)
        cases.append(Case(values, story))
    return cases


def column_of(key: str) -> str:
    """Return the CSV column of a story key, prefixed if the name is taken (`copies` is also a measure)."""
    return f"story.{key}" if key in MEASURES or key in _ABOUT_RUN else key


class Results:
    """One row per run, appended to the CSV file (if any) as each run finishes."""

    def __init__(self, path: Path | None, varied: Sequence[str], setup: str) -> None:
        """Load the rows already in the file. Raises `UsageError` if they belong to a different sweep."""
        self._rows: dict[tuple[str, ...], list[Row]] = {}  # keyed by the swept values
        self._path, self._setup = path, setup
        self._varied = [column_of(key) for key in varied]
        self._columns = [*self._varied, *_ABOUT_RUN, *MEASURES]
        self._file: IO[str] | None = None
        if path is None:
            return
        if path.exists() and path.stat().st_size:
            with path.open(encoding="utf-8", newline="") as file:
                reader = csv.DictReader(file)
                same = reader.fieldnames == self._columns
                # Drop a row that a crash left incomplete.
                rows = [row for row in reader if None not in row.values()]
            if not same or any(row["setup"] != setup for row in rows):
                raise UsageError(f"--csv {path}: contains runs of a different sweep; name a new file")
            for row in rows:
                self._keep(row)
        self._write(path)

    def _keep(self, row: Row) -> None:
        self._rows.setdefault(tuple(row[key] for key in self._varied), []).append(row)

    def _write(self, path: Path) -> None:
        """Rewrite the file with all rows sorted, and reopen it for appending."""
        rows = [row for values in sorted(self._rows, key=_order) for row in self.of(values)]
        with replacing(path, sync=False) as new, new.open("w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, self._columns)
            writer.writeheader()
            writer.writerows(rows)
        self._file = path.open("a", encoding="utf-8", newline="")

    def add(self, values: Sequence[Any], outcome: Outcome) -> None:
        """Record one run."""
        run_values = (self._setup, outcome.seed, outcome.passed, outcome.failure, outcome.hash)
        row = dict(zip(self._varied, map(str, values))) | dict(zip(_ABOUT_RUN, map(str, run_values)))
        row |= {name: str(outcome.measures.get(name, "")) for name in MEASURES}
        self._keep(row)
        if self._file is not None:
            csv.DictWriter(self._file, self._columns).writerow(row)
            self._file.flush()

    def close(self) -> None:
        """Sort and close the file; rows were appended in the order in which runs finished."""
        if self._path is not None and self._file is not None:
            self._file.close()
            self._write(self._path)
            self._file.close()

    def of(self, values: Sequence[Any]) -> list[Row]:
        """Return the runs with these values, sorted by seed."""
        rows = self._rows.get(tuple(map(str, values)), [])
        rows.sort(key=lambda row: int(row["seed"]))
        return rows


def _order(values: tuple[str, ...]) -> list[tuple[float, str]]:
    """Return a sort key that orders numbers numerically, and before other strings."""

    def size(text: str) -> float:
        try:
            return float(text)
        except ValueError:
            return inf

    return [(size(text), text) for text in values]


def spread(rows: Sequence[Row], measure: str) -> tuple[float, float, float] | None:
    """Return the 10th, 50th and 90th percentile of a measure; None if no run has it."""
    values = sorted(float(row[measure]) for row in rows if row[measure])
    if not values:
        return None
    low, middle, high = (percentile(values, share) for share in (0.1, 0.5, 0.9))
    return low, middle, high


def run(
    settings: Sequence[str],
    seeds: Sequence[int],
    *,
    path: Path,
    nodes: int | None,
    supposed: Sequence[str],
    measures: Sequence[str],
    as_json: bool,
    jobs: int,
    engine_name: str,
    scheduler: str | None,
    csv_path: Path | None,
    plot_path: Path | None,
) -> int:
    """Run every combination with every seed."""
    varied = read_settings(settings)
    for name in measures:
        if name not in MEASURES:
            raise UsageError(
                f"--measure {name}: no such measure{did_you_mean(name, MEASURES) or '; a run shows all'}"
            )
    if plot_path is not None:
        check(plot_path, varied)
    cases = read_cases(path, varied, nodes, supposed)
    # Hash the story's data files into the sweep's identity, so that results from different data never mix.
    files = {
        str(file): hashlib.blake2b(file.read_bytes(), digest_size=8).hexdigest()
        for case in cases
        for _, _, file in files_of(case.story.said, path)
    }
    words = [ringgossip.__version__, read_story(path).said, nodes, list(supposed), *sorted(files.items())]
    setup = hashlib.blake2b(json.dumps(words, default=str).encode(), digest_size=4).hexdigest()
    with closing(Results(csv_path, list(varied), setup)) as results:
        finished = {
            (number, int(row["seed"])) for number, case in enumerate(cases) for row in results.of(case.values)
        }
        finished &= set(product(range(len(cases)), seeds))
        if finished:
            note(f"{len(finished)} of {len(cases) * len(seeds)} runs are in {csv_path} already")
        teller = ProgressPrinter(len(cases) * len(seeds) - len(finished), "", "runs")

        def heard(batch: Batch, outcome: Outcome) -> None:
            results.add(cases[batch.number].values, outcome)
            teller.heard(batch, outcome)

        with engine(engine_name, jobs, scheduler) as executor:
            batches = sweep_stories(
                [case.story for case in cases], seeds, executor,
                jobs=jobs, done=finished, heard=heard, waiting=lambda known: teller.waiting(*known),
                progress=teller,
            )  # fmt: skip
        teller.finish()
    # Report only the requested seeds: the CSV file may also hold rows for other seeds.
    rows = [row for case in cases for row in results.of(case.values) if int(row["seed"]) in seeds]
    said = {
        "story": cases[0].story.name,
        "runs": [_plain(row, varied) for row in rows],
        "failed": sum(row["passed"] != "True" for row in rows),
        "differing": [
            dict(zip(varied, cases[batch.number].values)) | {"seed": seed}
            for batch in batches
            for seed in batch.differing
        ],
    }
    emit(said, as_json, lambda: _text(results, cases, list(varied), measures))
    stopped = next((batch for batch in batches if batch.interrupted or batch.broken), None)
    if stopped is not None:
        why = (
            f"a worker was killed (too little memory for {jobs} at a time?)" if stopped.broken else "stopped"
        )
        more = "repeat the command to resume" if csv_path is not None else "use --csv FILE to allow resuming"
        note(f"{why}; {len(rows)} of {len(cases) * len(seeds)} runs are finished: {more}")
    if plot_path is not None and rows:
        panels = {name: _curves(results, cases, list(varied), name) for name in measures}
        draw(plot_path, panels, next(iter(varied)), f"{cases[0].story.name}, {len(seeds)} seeds")
        note(f"plot: {plot_path}")
    if stopped is not None:
        return INTERRUPTED if stopped.interrupted else 1
    return 1 if said["failed"] or said["differing"] else 0


def _curves(
    results: Results, cases: Sequence[Case], varied: Sequence[str], measure: str
) -> dict[str, list[tuple[Any, float, float, float]]]:
    """Return one curve over the first swept key for each combination of the other keys."""
    curves: dict[str, list[tuple[Any, float, float, float]]] = {}
    for case in cases:
        first, *others = case.values
        found = spread(results.of(case.values), measure)
        if found is not None:
            name = ", ".join(f"{key} {value}" for key, value in zip(varied[1:], others))
            curves.setdefault(name, []).append((first, *found))
    return curves


def _plain(row: Row, varied: Mapping[str, list[Any]]) -> dict[str, Any]:
    """Convert a CSV row to the `--json` form."""
    values = {
        key: next(value for value in known if str(value) == row[column_of(key)])
        for key, known in varied.items()
    }
    measures = {name: float(row[name]) for name in MEASURES if row[name]}
    return {
        "values": values, "seed": int(row["seed"]), "passed": row["passed"] == "True",
        "failure": row["failure"], "hash": row["hash"], "measures": measures,
    }  # fmt: skip


def _text(results: Results, cases: Sequence[Case], varied: Sequence[str], measures: Sequence[str]) -> str:
    """Return a table with each measure's median and its 10th to 90th percentile range."""
    lines = []
    for case in cases:
        rows = results.of(case.values)
        cells: list[object] = [*case.values, len(rows), sum(row["passed"] != "True" for row in rows)]
        for name in measures:
            found = spread(rows, name)
            cells.append("" if found is None else "{1:.4g} ({0:.4g} to {2:.4g})".format(*found))
        lines.append(cells)
    head = table((*varied, "runs", "failed", *measures), lines, right={"runs", "failed"})
    return f"{head}\n\nMedians over the seeds, with the 10th to 90th percentile in parentheses."


# --- the plot -------------------------------------------------------------------------------------

Curve = Sequence[tuple[Any, float, float, float]]  # (x, 10th, 50th, 90th percentile)

_ENDINGS = (".svg", ".png", ".pdf")


def check(path: Path, varied: Mapping[str, list[Any]]) -> None:
    """Raise `UsageError` before the runs start if the plot could not be drawn."""
    if find_spec("matplotlib") is None:
        raise UsageError("--plot needs matplotlib: pip install matplotlib")
    if path.suffix.lower() not in _ENDINGS:
        raise UsageError(f"--plot {path}: must end in {', '.join(_ENDINGS)}")
    if not varied:
        raise UsageError("--plot needs a swept key: give --sweep KEY=VALUE,VALUE too")


def draw(path: Path, panels: Mapping[str, Mapping[str, Curve]], key: str, title: str) -> None:
    """Draw one panel per measure, with `key` on the x axis."""
    # Avoid pyplot: it keeps figures in memory and may try to open a display.
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 3.2 * len(panels)), layout="constrained")
    figure.suptitle(title)
    for axes, (measure, curves) in zip(figure.subplots(len(panels), squeeze=False)[:, 0], panels.items()):
        values = [point[0] for curve in curves.values() for point in curve]
        numbers = all(isinstance(value, int | float) and not isinstance(value, bool) for value in values)
        for name, curve in curves.items():
            at = [point[0] if numbers else str(point[0]) for point in curve]
            low, middle, high = ([point[index] for point in curve] for index in (1, 2, 3))
            [line] = axes.plot(at, middle, marker="o", label=name or "median")
            axes.fill_between(at, low, high, color=line.get_color(), alpha=0.2, linewidth=0)
        if numbers and values and min(values) > 0 and max(values) >= 10 * min(values):
            axes.set_xscale("log")
            axes.set_xticks(sorted(set(values)), [f"{value:g}" for value in sorted(set(values))])
            axes.minorticks_off()
        axes.set_ylim(bottom=0)
        axes.set_xlabel(key)
        axes.set_ylabel(measure.replace("_", " "))
        axes.set_title(MEASURES[measure], fontsize="small")
        axes.grid(alpha=0.3)
        if len(curves) > 1:
            axes.legend(fontsize="small")
    # A fixed salt and no date make the SVG reproducible.
    with rc_context({"svg.hashsalt": "ringgossip"}):
        figure.savefig(path, metadata={"Date": None} if path.suffix.lower() == ".svg" else None)
