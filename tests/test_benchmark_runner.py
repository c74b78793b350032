"""`benchmarks/run.py` fills the tables of Measurements, in a repository whose benchmarks only print."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.manual import REPOSITORY, TEXTS

pytestmark = [pytest.mark.slow, pytest.mark.linux]

PAGE = """# Measurements

<!-- output of: benchmarks/first.py -->
old figures of first
<!-- end of output -->

Prose between.

<!-- output of: benchmarks/second.py -->
old figures of second
<!-- end of output -->
"""


class Clone:
    def __init__(self, top: Path) -> None:
        self.top = top
        self.page = top / "ringgossip/docs/internals/measurements.md"
        self.page.parent.mkdir(parents=True)
        self.page.write_text(PAGE)
        (top / "benchmarks").mkdir()
        (top / ".gitignore").write_text("__pycache__\n")
        for name in "run.py", "_report.py":
            shutil.copy(REPOSITORY / "benchmarks" / name, top / "benchmarks")
        for name in "first", "second":
            # A file of the benchmark's name holds what it does after printing its table.
            (top / name).touch()
            script = f"print('| {name} | 1.5 |')\nexec(open('{name}').read())\n"
            (top / f"benchmarks/{name}.py").write_text(script)
        self.git("init")
        self.commit()

    def git(self, *arguments: str) -> str:
        identity = "-c", "user.name=test", "-c", "user.email=test@localhost"
        return subprocess.check_output(["git", *identity, *arguments], cwd=self.top, text=True)

    def commit(self) -> None:
        self.git("add", ".")
        self.git("commit", "--no-gpg-sign", "-m", "change")

    def run(self, *names: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "benchmarks/run.py", *names]
        return subprocess.run(command, cwd=self.top, capture_output=True, text=True, check=False)

    def measured(self, *names: str) -> list[str]:
        """Run the benchmarks, and return those that printed their table."""
        return re.findall(r"^\| (\w+)", self.run(*names).stdout, re.MULTILINE)


@pytest.fixture
def clone(tmp_path):
    return Clone(tmp_path)


def test_tables_are_written_with_the_commit_and_the_processor(clone):
    assert clone.run().returncode == 0
    commit, page = clone.git("rev-parse", "HEAD")[:8], clone.page.read_text()
    for name in "first", "second":
        assert re.search(rf"\| {name} \| 1.5 \|\n\n.*{name}.py` at commit {commit}, on \d+ cores of \w", page)
    assert "old figures" not in page and "Prose between." in page


@pytest.mark.parametrize("ending", ["raise SystemExit(3)", "print('skipped: no litestream')"])
def test_incomplete_benchmark_keeps_its_figures_and_is_the_only_one_to_run_again(clone, ending):
    (clone.top / "first").write_text(ending)
    assert clone.run().returncode == 1
    assert re.findall(r"old figures of (\w+)", clone.page.read_text()) == ["first"]
    assert clone.measured() == ["first"]


def test_only_a_commit_of_code_outdates_the_figures(clone):
    clone.run()
    clone.commit()
    assert clone.measured() == []
    (clone.top / "ringgossip/peer.py").touch()
    clone.commit()
    assert clone.measured() == ["first", "second"]


def test_named_benchmark_runs_although_it_is_up_to_date(clone):
    clone.run()
    assert clone.measured("benchmarks/second.py") == ["second"]


def test_uncommitted_code_is_not_measured(clone):
    (clone.top / "ringgossip/peer.py").touch()
    assert "ringgossip/peer.py has changed" in clone.run().stderr
    assert clone.page.read_text() == PAGE


def test_readme_repeats_only_figures_of_the_page():
    number = r"\d[\d,]*(?:\.\d+)?"
    outputs = re.findall(r"<!-- output of: .*?-->(.*?)Measured by", TEXTS["measurements.md"], re.DOTALL)
    section = TEXTS["README.md"].partition("\n## Figures\n")[2].partition("\n## ")[0]
    # The first column describes the setup.
    results = [row.split("|", 2)[2] for row in section.splitlines() if row.startswith("|")]
    stated = set(re.findall(number, " ".join(results)))
    assert stated
    assert stated <= set(re.findall(number, " ".join(outputs)))
