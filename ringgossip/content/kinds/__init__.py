"""Run the checks of a kind: of a source before it is published, and of a file that arrived.

What kinds there are says `ringgossip/kinds.py`. The module that a row names in
`checks` has two functions, `inspect_source(path)` and `check_arrival(path)`; those of
games, models and npz are in this folder.

A source is inspected once, where it is published, as thoroughly as its kind
allows; what arrives was proven chunk by chunk against the signed root, so only
its structure is looked at. No check unpickles, and none needs memory that grows
with the file.
"""

from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from ringgossip.content.kinds.sources import Inspection
from ringgossip.errors import ArtifactRefused
from ringgossip.kinds import KINDS

__all__ = ["Inspection", "check_arrival", "inspect_source"]

_checks = cache(import_module)


def inspect_source(kind: str, path: Path) -> Inspection:
    """Check a file that nobody writes any more, whole; raises `ArtifactRefused`."""
    found = _run(kind, "inspect_source", path)
    return Inspection() if found is None else found


def check_arrival(kind: str, path: Path) -> str | None:
    """Return the reason why a file that has arrived must not become visible, or None."""
    reason: str | None = _run(kind, "check_arrival", path)
    return reason


def _run(kind: str, check: str, path: Path) -> Any:
    module = KINDS[kind].checks
    if not module:
        return None
    try:
        return getattr(_checks(module), check)(path)
    except (ArtifactRefused, OSError):
        raise
    except Exception as problem:
        if module.startswith(f"{__name__}."):
            raise
        # Somebody else's code: its faults refuse a file, and never end a peer.
        raise ArtifactRefused(
            f"{path} cannot be checked: {check} of {module} raised {type(problem).__name__}: {problem}"
        ) from problem
