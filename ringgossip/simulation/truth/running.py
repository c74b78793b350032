"""Run studies on one or more processes, and compare the results with the published values.

A run's seed depends only on its study, case and number, so the table does not depend on scheduling.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future, as_completed
from dataclasses import dataclass
from decimal import Decimal
from importlib import import_module
from math import isnan, sqrt
from statistics import mean, median, stdev
from textwrap import wrap
from typing import Any

from ringgossip.errors import ConfigError
from ringgossip.simulation.stories.story import MEASURES
from ringgossip.simulation.sweep import Here
from ringgossip.simulation.truth import Case, Quantity, Study

# --- the table ------------------------------------------------------------------------------------
# A row is within tolerance if |measured - published| is at most half of the last printed digit, plus three
# standard errors, plus 3 % of the published value. Bounds get no tolerance. Residues under 1e-4 are printed
# but not judged, because 200 runs of 1,000 sites cannot resolve them.

Sample = float | Sequence[float]

# The name of the quantity that counts broken promises per run. Its row is shown only if a promise broke.
BROKEN = "broken promises"

_STANDARD_ERRORS = 3.0
_RELATIVE_TOLERANCE = 0.03
_TOO_RARE = 1e-4
_WIDTH = 110


@dataclass(frozen=True, slots=True)
class Row:
    """A published value beside our measurement."""

    study: str
    quantity: str
    published: str
    theory: float | None
    measured: float
    standard_error: float
    within: bool | None  # Whether the measurement is within tolerance; None if it is not judged.
    notes: tuple[str, ...] = ()

    def as_json(self) -> dict[str, Any]:
        """Return the row as JSON-compatible data."""
        return {
            "study": self.study,
            "quantity": self.quantity,
            "published": float(self.published),
            "theory": self.theory,
            "measured": None if isnan(self.measured) else self.measured,
            "standard_error": self.standard_error,
            "within": self.within,
            "note": " ".join(self.notes),
        }


@dataclass(frozen=True, slots=True)
class Table:
    """All rows of a run."""

    rows: tuple[Row, ...]
    cases: int = 0  # The number of cases that were requested.
    cases_done: int = 0
    interrupted: bool = False

    @property
    def passed(self) -> bool:
        """Whether all cases ran, and every judged row is within tolerance."""
        return not self.interrupted and all(row.within is not False for row in self.rows)

    def as_json(self) -> dict[str, Any]:
        """Return the table as JSON-compatible data."""
        return {
            "passed": self.passed,
            "cases": self.cases,
            "cases_done": self.cases_done,
            "rows": [row.as_json() for row in self.rows],
        }

    def text(self, expected: str = "published") -> str:
        """Format the table as text, followed by its notes and a verdict."""
        head = ("study", "quantity", expected, "theory", "measured", "std.err", "within")
        cells = [head]
        notes: dict[str, int] = {}
        for row in self.rows:
            verdict = "not judged" if row.within is None else "yes" if row.within else "NO"
            verdict += "".join(f" [{notes.setdefault(note, len(notes) + 1)}]" for note in row.notes)
            theory = "" if row.theory is None else _short(row.theory)
            cells.append(
                (row.study, row.quantity, row.published, theory, _short(row.measured),
                 _short(row.standard_error), verdict)
            )  # fmt: skip
        widths = [max(len(line[column]) for line in cells) for column in range(len(head))]
        lines = [
            "  ".join(
                cell.rjust(width) if 2 <= column <= 5 else cell.ljust(width)
                for column, (cell, width) in enumerate(zip(line, widths))
            ).rstrip()
            for line in cells
        ]
        for note, number in notes.items():
            lines += ["", *wrap(f"[{number}] {note}", _WIDTH, subsequent_indent="    ")]
        judged = [row for row in self.rows if row.within is not None]
        outside = [row for row in judged if not row.within]
        lines += ["", f"{len(judged) - len(outside)} of {len(judged)} judged rows are within"]
        return "\n".join(lines)


def _short(value: float) -> str:
    return f"{value:.2e}" if 0 < abs(value) < 0.001 else f"{value:.4g}"


def half_digit(printed: str) -> float:
    """Return half a unit of the last digit that was printed: 0.05 for "1.7", 0.00005 for "5.8e-3"."""
    exponent = Decimal(printed).as_tuple().exponent
    assert isinstance(exponent, int)
    return 0.5 * float(Decimal(10) ** exponent)


def is_within(
    printed: str, measured: float, standard_error: float, judge: str = "equal", tolerance: str = ""
) -> bool:
    """Return whether a measurement passes. `tolerance`, such as 5% or 0.01, overrides the default rule."""
    published = float(printed)
    if judge == "at_most":
        return measured <= published
    if judge == "at_least":
        return measured >= published
    if tolerance:
        share = float(tolerance.rstrip("% "))
        return abs(measured - published) <= (share * abs(published) / 100 if "%" in tolerance else share)
    allowed = half_digit(printed) + _STANDARD_ERRORS * standard_error + _RELATIVE_TOLERANCE * abs(published)
    return abs(measured - published) <= allowed


def summarise(samples: Sequence[Sample], statistic: str) -> tuple[float, float]:
    """Return a statistic of the runs' samples, and its standard error across runs.

    A sample is a number or a list. Lists are pooled across runs, except that for `ratio` each is a
    (numerator, denominator) pair.
    """
    if statistic == "ratio":
        pairs = [(each[0], each[1]) for each in samples if not isinstance(each, int | float)]
        lower = sum(low for _, low in pairs)
        if not lower:
            return 0.0, 0.0
        ratio = sum(high for high, _ in pairs) / lower
        # First-order jackknife: how much each run's residual moves the ratio.
        residuals = [high - ratio * low for high, low in pairs]
        return ratio, sqrt(sum(each * each for each in residuals)) / lower
    groups = [[float(each)] if isinstance(each, int | float) else list(each) for each in samples]
    groups = [group for group in groups if group]
    values = [value for group in groups for value in group]
    if not values:
        return float("nan"), 0.0
    if statistic == "highest":
        return max(values), 0.0
    if statistic == "lowest":
        return min(values), 0.0
    middle = median if statistic == "median" else mean
    error = stdev(middle(group) for group in groups) / sqrt(len(groups)) if len(groups) > 1 else 0.0
    return middle(values), error


def judge(
    study: str, case: str, quantity: Quantity, samples: Sequence[Sample], theory: float | None, note: str = ""
) -> Row:
    """Build the row for one quantity from a case's samples."""
    measured, error = summarise(samples, quantity.statistic)
    name = f"{case}: {quantity.name}" if case else quantity.name
    within: bool | None = is_within(
        quantity.bound or quantity.published, measured, error, quantity.judge, quantity.within
    )
    bound = f"Judged: {quantity.judge.replace('_', ' ')} {quantity.bound}." if quantity.bound else ""
    none = "" if samples else "No run had this measure."
    notes = [text for text in (note, quantity.note, bound, none) if text]
    if quantity.name == "residue" and float(quantity.published) < _TOO_RARE:
        within = None
        notes.append("Too rare to be judged.")
    return Row(study, name, quantity.published, theory, measured, error, within, tuple(notes))


def columns(results: Sequence[Mapping[str, Sample]], name: str) -> list[Sample]:
    """Return every run's sample of one quantity."""
    return [result[name] for result in results if name in result]


# --- the runs -------------------------------------------------------------------------------------

Result = dict[str, Sample]


@dataclass(frozen=True, slots=True)
class Progress:
    """Progress of one study and overall, reported after each batch of runs."""

    study: str
    runs_done: int
    runs: int
    all_done: int
    all_runs: int


def run_batch(family: str, setup: Mapping[str, Any], seeds: Sequence[str]) -> list[Result]:
    """Run one setup once per seed. This is the workers' entry point."""
    run: Callable[[Mapping[str, Any], str], Result] = import_module(f"{__package__}.{family}").run
    return [run(setup, seed) for seed in seeds]


def _theory(study: Study, case: Case, results: Sequence[Result]) -> Mapping[str, float]:
    theory = getattr(import_module(f"{__package__}.{study.family}"), "theory", None)
    means: dict[str, float] = {}
    for name in results[0]:
        values = [value for value in columns(results, name) if isinstance(value, int | float)]
        if values:
            means[name] = sum(values) / len(values)
    return theory(case.setup, means) if theory else {}


def _rows(study: Study, case: Case, results: Sequence[Result]) -> list[Row]:
    theory = _theory(study, case, results)
    rows = []
    for quantity in case.quantities:
        samples = columns(results, quantity.name)
        if quantity.name == BROKEN and not any(samples):
            continue
        if not samples and quantity.name not in MEASURES:
            raise ConfigError(f"study {study.name!r} asks for {quantity.name!r}, which no run yields")
        rows.append(judge(study.name, case.name, quantity, samples, theory.get(quantity.name), study.note))
    return rows


def _batches(studies: Sequence[Study], quick: bool) -> Iterator[tuple[int, int, list[str]]]:
    """Yield worker jobs as (study index, case index, seeds)."""
    for at, study in enumerate(studies):
        for number, case in enumerate(study.cases):
            runs = case.quick_runs if quick else case.runs
            seeds = [f"{study.name}/{case.name}/{run}" for run in range(runs)]
            for first in range(0, runs, study.batch):
                yield at, number, seeds[first : first + study.batch]


def run_truth(
    studies: Sequence[Study],
    quick: bool = False,
    executor: Executor | None = None,
    heard: Callable[[Progress], None] = lambda progress: None,
) -> Table:
    """Run these studies and return the table. On Ctrl-C, return only the finished cases.

    Raises `ConfigError` if a study lists a quantity that its runs do not produce.
    """
    workers = executor if executor is not None else Here()
    batches = list(_batches(studies, quick))
    runs = Counter[int]()
    asked = Counter[tuple[int, int]]()
    for at, number, seeds in batches:
        runs[at] += len(seeds)
        asked[at, number] += 1
    done = Counter[int]()
    waiting: dict[Future[list[Result]], int] = {}
    found: dict[tuple[int, int], dict[int, list[Result]]] = {}

    def take(future: Future[list[Result]]) -> None:
        batch = waiting.pop(future)
        at, number, seeds = batches[batch]
        found.setdefault((at, number), {})[batch] = future.result()
        done[at] += len(seeds)
        heard(Progress(studies[at].name, done[at], runs[at], done.total(), runs.total()))

    interrupted = False
    try:
        for batch, (at, number, seeds) in enumerate(batches):
            study = studies[at]
            future = workers.submit(run_batch, study.family, dict(study.cases[number].setup), seeds)
            waiting[future] = batch
            if future.done():
                take(future)
        for future in as_completed(list(waiting)):
            take(future)
    except KeyboardInterrupt:
        interrupted = True
    finally:
        for future in waiting:
            future.cancel()
    rows: list[Row] = []
    finished = [each for each in asked if len(found.get(each, ())) == asked[each]]
    for at, number in finished:
        found_here = found[at, number]
        results = [result for batch in sorted(found_here) for result in found_here[batch]]
        rows += _rows(studies[at], studies[at].cases[number], results)
    return Table(tuple(rows), len(asked), len(finished), interrupted)
