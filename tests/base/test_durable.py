"""Where the system has F_FULLFSYNC, as macOS does, every flush uses it. `tests/portable` emulates it."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[2]
# Runs WORK, and prints the calls that it made. F_FULLFSYNC fails with the error in the first argument.
PROGRAM = """
import errno, fcntl, json, os, pathlib, sys
calls, control, sync = [], fcntl.fcntl, os.fsync
def full(fd, command, *more):
    if command == fcntl.F_FULLFSYNC:
        calls.append("full")
        if sys.argv[1]:
            raise OSError(getattr(errno, sys.argv[1]), "injected")
    return control(fd, command, *more)
fcntl.fcntl, os.fsync = full, lambda fd: calls.append("plain") or sync(fd)
try:
    WORK
except OSError as error:
    calls.append(errno.errorcode[error.errno])
print(json.dumps(calls))
"""
WRITE = "from ringgossip.identity.files import write_atomic; write_atomic(pathlib.Path('key'), b'x', 0o600)"


def calls_of(work: str, folder: Path, error: str = "") -> list[object]:
    environment = os.environ | {"PYTHONPATH": f"{REPOSITORY / 'tests' / 'portable'}:{REPOSITORY}"}
    command = [sys.executable, "-c", PROGRAM.replace("WORK", work), error]
    return list(json.loads(subprocess.check_output(command, cwd=folder, env=environment)))


@pytest.mark.parametrize(
    ("error", "expected"),
    [("", ["full", "full"]), ("ENOTSUP", ["full", "plain", "full", "plain"]), ("EIO", ["full", "EIO"])],
)
def test_full_sync_falls_back_only_where_it_is_unsupported(
    tmp_path: Path, error: str, expected: list[str]
) -> None:
    assert calls_of(WRITE, tmp_path, error) == expected


@pytest.mark.slow
def test_data_and_the_index_are_fully_synced(tmp_path: Path) -> None:
    work = (
        "from ringgossip._base.durable import sync_data; sync_data(os.open('.', os.O_RDONLY)); "
        "from ringgossip.storage.index.connection import Index; "
        "index = Index.open(pathlib.Path('index.db'), bytes(8)); "
        "calls += index.ask(lambda database: database.execute('PRAGMA fullfsync').fetchone()); index.close()"
    )
    assert calls_of(work, tmp_path) == ["full", 1]


def test_no_other_module_calls_fsync() -> None:
    modules = (REPOSITORY / "ringgossip").rglob("*.py")
    assert [path.name for path in modules if re.search(r"os\.f(data)?sync", path.read_text())] == [
        "durable.py"
    ]
