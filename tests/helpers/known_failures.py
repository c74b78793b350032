"""Stories that are known to fail. Each is a strict expected failure, so a fix must move or delete its file.

A file begins with these comments, and can be run like any other story:

    # seed: 17
    # guarantee: the one that it breaks
    # fault: what the oracle reports
    # cause: why, and where
"""

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml


class StillFails(Exception):
    """A story has its known fault, and no other."""


class KnownFailure(NamedTuple):
    name: str
    story: dict[str, Any]
    seed: int
    guarantee: str
    fault: str
    cause: str

    def judge(self, faults: Collection[str]) -> None:
        assert set(faults) <= {self.fault}
        if faults:
            raise StillFails(self.fault)


def header_of(path: Path) -> dict[str, str]:
    """Return the comments of the form `# key: value`. An indented comment continues the one before."""
    return dict(re.findall(r"^# ([a-z]+): (.+)", path.read_text().replace("\n#   ", " "), re.MULTILINE))


def known_failures(folder: Path) -> list[KnownFailure]:
    found = []
    for path in sorted(folder.glob("*.yaml")):
        header = header_of(path)
        found.append(
            KnownFailure(path.stem, yaml.safe_load(path.read_text()), int(header.pop("seed")), **header)
        )
    return found


def expected_to_fail(known: KnownFailure) -> Any:
    """Return the parameter of a test that calls `known.judge`."""
    mark = pytest.mark.xfail(strict=True, raises=StillFails, reason=f"{known.guarantee}: {known.cause}")
    return pytest.param(known, id=known.name, marks=mark)
