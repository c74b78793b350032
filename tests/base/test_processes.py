"""Child processes run this installation's modules."""

import subprocess
from pathlib import Path

from ringgossip._base import processes


def test_child_imports_nothing_from_its_working_directory(tmp_path: Path) -> None:
    (tmp_path / "planted.py").write_text("def main(): pass")
    child = subprocess.run(processes.command("planted"), cwd=tmp_path, capture_output=True, text=True)
    assert "No module named 'planted'" in child.stderr
