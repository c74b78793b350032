"""Leave further seeds, sizes and variants of a test to `.ci/run release`."""

import pytest


def at_release(*cases: object) -> list[object]:
    """Return these cases of `parametrize`, marked `release`. A tuple holds the values of one case."""
    rows = (case if isinstance(case, tuple) else (case,) for case in cases)
    return [pytest.param(*row, marks=pytest.mark.release) for row in rows]


def seed_cases(count: int, *, in_gate: int) -> list[object]:
    """Return the seeds below `count`, of which the gate runs the first `in_gate`."""
    return [*range(min(in_gate, count)), *at_release(*range(in_gate, count))]
