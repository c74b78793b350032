"""The oracle is independent of the code that it judges."""

import subprocess
import sys
from pathlib import Path

import ringgossip.simulation.oracle as oracle


def imported_by(modules: list[str]) -> list[str]:
    """Return every module of the package that a new interpreter loads with these."""
    program = f"import sys, {', '.join(modules)}; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    return [name for name in loaded.stdout.split() if name.startswith("ringgossip.")]


def test_oracle_imports_nothing_from_the_protocol_even_indirectly() -> None:
    modules = [f"{oracle.__name__}.{path.stem}" for path in Path(oracle.__file__).parent.glob("[!_]*.py")]
    loaded = imported_by(modules)
    assert len(modules) >= 3
    assert set(modules) <= set(loaded)
    assert [name for name in loaded if name.startswith("ringgossip.protocol")] == []
