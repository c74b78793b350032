"""Run a bundled study with fewer runs and a changed setup, but the same pass criteria."""

from dataclasses import replace
from typing import Any

from ringgossip.simulation.truth import read_studies
from ringgossip.simulation.truth.running import Row, run_truth


def verdicts(study: str, case: str, runs: int, **setup: Any) -> dict[str, Row]:
    """Run one case of a study `runs` times, some of its setup changed, and return its rows by quantity."""
    (whole,) = read_studies([study])
    (found,) = [each for each in whole.cases if each.name == case]
    small = replace(found, runs=runs, setup={**found.setup, **setup})
    table = run_truth([replace(whole, cases=(small,))])
    return {row.quantity.removeprefix(f"{case}: "): row for row in table.rows}
