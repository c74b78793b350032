"""Reproduce published experiments with the production protocol code, and compare the results.

This module reads the study files, `simulations/truth/*.yaml`, which hold each setup and its published
results. `running` runs the studies, compares the results and prints the table.

Each family of experiments is a module that applies the paper's parameters: `epidemics` (Demers) drives the
rumor state machine, `swim` and `lifeguard` drive membership, and `broadcast` drives chunk transfer. `stories`
handles user-defined studies, which check a story's measures against expected values.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import Path
from typing import Any

import ringgossip
from ringgossip.config.yaml_nodes import Document, KeyPath, Problem, dotted, read_document
from ringgossip.errors import ConfigError, UsageError

# --- reading studies --------------------------------------------------------------------------
# A file holds one study: its family (the module that runs it), its source, the `setup` common to all cases,
# and the cases. Each case lists its quantities and their values exactly as the paper prints them.

# Each family is a module in this package with `run(setup, seed)`, which returns one run's measurements by
# name, and `theory(setup, means)` if it has formulas. To add a study, put its YAML file in
# `simulations/truth/`; if it needs a new module, list that module here.
FAMILIES = (
    "epidemics",
    "swim",
    "lifeguard",
    "broadcast",
)  # fmt: skip
STATISTICS = ("mean", "median", "ratio", "highest", "lowest")
JUDGEMENTS = ("equal", "at_most", "at_least")

_STUDY = ("study", "family", "source", "note", "setup", "runs", "quick_runs", "batch", "cases")
_CASE = ("case", "setup", "runs", "quick_runs", "note", "quantities")
_QUANTITY = ("published", "statistic", "judge", "bound", "note")


@dataclass(frozen=True, slots=True)
class Quantity:
    """A quantity to compare: its published value as printed, our statistic, and the comparison rule."""

    name: str
    published: str
    statistic: str = "mean"
    judge: str = "equal"
    bound: str = ""  # threshold for `at_most` and `at_least`; empty: the published value
    note: str = ""
    within: str = ""  # tolerance, such as 5% or 0.01; empty: the default rule in `running`


@dataclass(frozen=True, slots=True)
class Case:
    """One setup, repeated `runs` times."""

    name: str
    setup: Mapping[str, Any]
    runs: int
    quick_runs: int  # The number of runs in quick mode; 0 skips the case there.
    quantities: tuple[Quantity, ...]


@dataclass(frozen=True, slots=True)
class Study:
    """The contents of one study file."""

    name: str
    family: str
    source: str
    note: str
    batch: int  # runs per worker job
    cases: tuple[Case, ...]


class Reader:
    """Validates one study file. Each error is one line that includes its position in the file."""

    def __init__(self, path: Path, document: Document) -> None:
        self._path = path
        self._document = document

    def refuse(self, at: KeyPath, text: str) -> ConfigError:
        position = self._document.keys.get(at, self._document.position_of(at))
        problem = Problem(position, dotted(at), text)
        return ConfigError(problem.line(str(self._path)))

    def table(self, value: Any, at: KeyPath, keys: Sequence[str] | None = None) -> dict[str, Any]:
        if not isinstance(value, dict):
            raise self.refuse(at, "must hold keys and values")
        for key in value:
            if keys is not None and key not in keys:
                raise self.refuse((*at, key), f"is not a key here; known are {', '.join(keys)}")
        return value

    def text(self, table: Mapping[str, Any], key: str, at: KeyPath, default: str | None = None) -> str:
        value = table.get(key, default)
        if not isinstance(value, str):
            raise self.refuse((*at, key), "must be text")
        return " ".join(value.split())

    def number(self, table: Mapping[str, Any], key: str, at: KeyPath, default: int, least: int) -> int:
        value = table.get(key, default)
        if type(value) is not int or value < least:
            raise self.refuse((*at, key), f"must be a whole number from {least} on")
        return value

    def word(
        self, table: Mapping[str, Any], key: str, at: KeyPath, known: Sequence[str], default: str = ""
    ) -> str:
        value = self.text(table, key, at, default)
        if value not in known:
            raise self.refuse((*at, key), f"must be one of {', '.join(known)}")
        return value

    def study(self) -> Study:
        whole = self.table(self._document.value, (), _STUDY)
        common = self.table(whole.get("setup", {}), ("setup",))
        runs = self.number(whole, "runs", (), 1, 1)
        quick = self.number(whole, "quick_runs", (), 1, 0)
        cases = whole.get("cases")
        if not isinstance(cases, list) or not cases:
            raise self.refuse(("cases",), "must be a list of cases")
        return Study(
            self.text(whole, "study", ()),
            self.word(whole, "family", (), FAMILIES),
            self.text(whole, "source", ()),
            self.text(whole, "note", (), ""),
            self.number(whole, "batch", (), 1, 1),
            tuple(self.case(case, ("cases", at), common, runs, quick) for at, case in enumerate(cases)),
        )

    def case(self, value: Any, at: KeyPath, common: Mapping[str, Any], runs: int, quick: int) -> Case:
        table = self.table(value, at, _CASE)
        setup = {**common, **self.table(table.get("setup", {}), (*at, "setup"))}
        quantities = self.table(table.get("quantities"), (*at, "quantities"))
        note = self.text(table, "note", at, "")
        return Case(
            self.text(table, "case", at, ""),
            setup,
            self.number(table, "runs", at, runs, 1),
            self.number(table, "quick_runs", at, quick, 0),
            tuple(
                self.quantity(name, said, (*at, "quantities", name), note)
                for name, said in quantities.items()
            ),
        )

    def quantity(self, name: str, said: Any, at: KeyPath, note: str) -> Quantity:
        if isinstance(said, str):
            said = {"published": said}
        table = self.table(said, at, _QUANTITY)
        published = self.text(table, "published", at)
        bound = self.text(table, "bound", at, "")
        for printed in (published, bound or published):
            try:
                float(printed)
            except ValueError:
                raise self.refuse(at, f"{printed!r} is not a number") from None
        return Quantity(
            name,
            published,
            self.word(table, "statistic", at, STATISTICS, "mean"),
            self.word(table, "judge", at, JUDGEMENTS, "equal"),
            bound,
            self.text(table, "note", at, note),
        )


def read_study(path: Path) -> Study:
    """Read a study file. Raises `ConfigError` for the first problem in it."""
    document = read_document(path)
    if document.problems:
        raise ConfigError(sorted(document.problems, key=lambda problem: problem.position)[0].line(str(path)))
    return Reader(path, document).study()


def folder_of_studies() -> Path:
    """Return the folder of the studies, which are installed with the package."""
    return Path(ringgossip.__file__).parent / "stories" / "truth"


def read_studies(names: Iterable[str] = (), folder: Path | None = None) -> list[Study]:
    """Read all studies, or those named (also by their family). Raises `UsageError` for an unknown name."""
    folder = folder if folder is not None else folder_of_studies()
    if not folder.is_dir():
        raise UsageError(f"there are no studies in {folder}: run from a checkout of ringgossip")
    studies = [read_study(path) for path in sorted(folder.glob("*.yaml"))]
    wanted = list(names)
    known = list(dict.fromkeys(name for study in studies for name in (study.name, study.family)))
    for name in wanted:
        if name not in known:
            close = get_close_matches(name, known, n=1)
            hint = f"did you mean {close[0]!r}?" if close else f"known are {', '.join(known)}"
            raise UsageError(f"there is no study {name!r}; {hint}")
    return [study for study in studies if not wanted or study.name in wanted or study.family in wanted]
