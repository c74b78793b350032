"""Fixtures for the embedding tests: a node.yaml, and host programs that embed its peer."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import ringgossip
from tests.helpers.peers import make_cluster, write_config


@pytest.fixture(scope="session")
def enrolled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("embedded")
    make_cluster(folder, "host", "other")
    return folder


@pytest.fixture
def node(enrolled: Path, tmp_path: Path) -> Path:
    """A node.yaml, with a data folder of its own."""
    return write_config(enrolled, "host", data=str(tmp_path / "data")).rename(tmp_path / "node.yaml")


class Program:
    """A user's program in a separate process, controlled through standard input and output."""

    def __init__(self, code: str, *arguments: object, script: Path | None = None) -> None:
        if script is None:
            command = [sys.executable, "-c", code]
        else:
            script.write_text(code)
            command = [sys.executable, str(script)]
        self.process = subprocess.Popen(
            [*command, *map(str, arguments)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"PYTHONPATH": str(Path(ringgossip.__file__).parent.parent)},
        )

    def hear(self) -> str:
        """Return the next line."""
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def go_on(self) -> None:
        """Let its next `input()` return."""
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def end(self) -> tuple[int, str]:
        """Wait for the program to exit; return its exit code and remaining output."""
        said, _ = self.process.communicate(timeout=60)
        return self.process.returncode, said.strip()


@pytest.fixture
def program() -> Iterator[Callable[..., Program]]:
    made: list[Program] = []

    def run(*arguments: Any, **options: Any) -> Program:
        made.append(Program(*arguments, **options))
        return made[-1]

    yield run
    for each in made:
        each.process.kill()
        each.process.communicate()
