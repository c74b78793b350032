"""User-defined studies: a story, a parameter sweep, and expected values of its measures.

    study: news
    story: spread.yaml
    runs: 10
    sweep: {network.loss: [0, 0.1]}
    expect:
      - {measure: record_seconds_all, where: {network.loss: 0}, value: 0.021, within: 5%}
      - {measure: record_seconds_all, at_most: 1}

Run number N uses seed N, so `ringgossip simulate` can reproduce it.
"""

import re
from collections.abc import Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import Any

from ringgossip.config.checks import did_you_mean
from ringgossip.config.yaml_nodes import KeyPath, read_document
from ringgossip.errors import ConfigError
from ringgossip.simulation.stories.running import run_story
from ringgossip.simulation.stories.schema import read_varied
from ringgossip.simulation.stories.story import MEASURES
from ringgossip.simulation.truth import Case, Quantity, Reader, Study, folder_of_studies, read_study
from ringgossip.simulation.truth.running import BROKEN

FAMILY = "stories"

_KEYS = ("study", "source", "note", "story", "runs", "quick_runs", "sweep", "expect")
_EXPECTED = ("measure", "where", "value", "within", "at_most", "at_least", "statistic", "note")
_STATISTICS = ("median", "mean", "highest", "lowest")
_TOLERANCE = re.compile(r"[0-9.]+(?:e-?[0-9]+)? *%?\Z")
_MAX_CASES = 1000
_WHICH = "`ringgossip simulate STORY --seeds A..B` shows which seeds broke them."


def run(setup: Mapping[str, Any], seed: str) -> dict[str, float]:
    """Run the story once, and return its measures."""
    result = run_story(setup["story"], int(seed.rpartition("/")[2]))
    broken = sum(each.broken for each in result.promises) + (result.crash is not None)
    return result.measures | {BROKEN: broken}


def read_own(path: Path) -> Study:
    """Read a user-defined study, or one in the built-in format. Raises `ConfigError`."""
    document = read_document(path)
    if document.problems or (isinstance(document.value, dict) and "family" in document.value):
        return read_study(path)
    reader = Reader(path, document)
    whole = reader.table(document.value, (), _KEYS)
    named = reader.text(whole, "story", ())
    story = path.parent / named
    installed = folder_of_studies().parent / f"{named}.yaml"
    if not story.exists() and installed.is_file():
        story = installed
    runs = reader.number(whole, "runs", (), 10, 1)
    varied = {
        key: values if isinstance(values, list) and values else [values]
        for key, values in reader.table(whole.get("sweep") or {}, ("sweep",)).items()
    }
    combinations = [dict(zip(varied, values)) for values in product(*varied.values())]
    if len(combinations) > _MAX_CASES:
        raise reader.refuse(("sweep",), f"has more than {_MAX_CASES} combinations")
    expected = whole.get("expect")
    if not isinstance(expected, list) or not expected:
        raise reader.refuse(("expect",), "must be a list like `- {measure: settle_seconds, at_most: 2}`")
    asked = [_expected(reader, each, ("expect", at), varied) for at, each in enumerate(expected)]
    cases = []
    for values in combinations:
        quantities = [quantity for where, quantity in asked if where.items() <= values.items()]
        if quantities:
            try:
                setup = {"story": read_varied(story, values)}
            except ConfigError as error:
                raise reader.refuse(("story",), str(error)) from None
            name = ", ".join(f"{key}={value}" for key, value in values.items())
            kept = Quantity(BROKEN, "0", "highest", "at_most", note=_WHICH)
            quick = reader.number(whole, "quick_runs", (), -(-runs // 5), 0)
            cases.append(Case(name, setup, runs, quick, (*quantities, kept)))
    said = {key: reader.text(whole, key, (), "") for key in ("study", "source", "note")}
    return Study(said["study"] or path.stem, FAMILY, said["source"], said["note"], 1, tuple(cases))


def _expected(
    reader: Reader, said: Any, at: KeyPath, varied: Mapping[str, Sequence[Any]]
) -> tuple[dict[str, Any], Quantity]:
    """Parse one `expect` entry into its `where` filter and its quantity."""
    table = reader.table(said, at, _EXPECTED)
    measure = reader.text(table, "measure", at)
    if measure not in MEASURES:
        hint = did_you_mean(measure, MEASURES)
        raise reader.refuse((*at, "measure"), f"{measure!r} is not a measure{hint}")
    where = reader.table(table.get("where") or {}, (*at, "where"))
    for key, value in where.items():
        if key not in varied or value not in varied[key]:
            raise reader.refuse((*at, "where", key), f"`sweep` has no {key}={value}")
    judges = [word for word in ("value", "at_most", "at_least") if word in table]
    if len(judges) != 1:
        raise reader.refuse(at, "needs one of value, at_most and at_least")
    [judge] = judges
    figure = table[judge]
    if isinstance(figure, bool) or not isinstance(figure, int | float):
        raise reader.refuse((*at, judge), f"must be a number, not {figure!r}")
    tolerance = str(table.get("within", "")).strip()
    if (judge == "value") != bool(_TOLERANCE.match(tolerance)):
        text = "needs `within`, for example 5% or 0.01" if judge == "value" else "`within` requires `value`"
        raise reader.refuse((*at, "within"), text)
    statistic = reader.word(table, "statistic", at, _STATISTICS, "median")
    note = reader.text(table, "note", at, "")
    rule = "equal" if judge == "value" else judge
    return where, Quantity(measure, str(figure), statistic, rule, note=note, within=tolerance)
