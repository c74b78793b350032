"""A write whose sync has failed stays undone, although its frames were written to the WAL."""

import shutil
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.linux]

# Python's `sqlite3` has no way to inject an error, so this library is preloaded.
FAILING_SYNCS = """
#include <errno.h>
int failures;
int fsync(int fd) { if (failures > 0) { failures--; errno = EIO; return -1; } return 0; }
int fdatasync(int fd) { return fsync(fd); }
"""
PROGRAM = """
import ctypes, os, pathlib, sys
from ringgossip.errors import StoreError
from ringgossip.storage.index.connection import Index

library, path, failures, then = sys.argv[1:]
index = Index.open(pathlib.Path(path), bytes(8))
if then != "read":
    index.ask(lambda database: database.execute("CREATE TABLE names(name)"))
    index.ask(lambda database: database.execute("INSERT INTO names VALUES('accepted')"))
    ctypes.c_int.in_dll(ctypes.CDLL(library), "failures").value = int(failures)
    try:
        index.ask(lambda database: database.execute("INSERT INTO names VALUES('refused')"))
    except StoreError:
        if then == "crash":
            os._exit(0)
    else:
        sys.exit("the write was not refused")
print(*(name for (name,) in index.read(lambda database: database.execute("SELECT * FROM names").fetchall())))
"""


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    compiler = shutil.which("cc") or pytest.skip("needs a C compiler")
    path = tmp_path_factory.mktemp("syncs") / "failing.so"
    subprocess.run(
        [compiler, "-shared", "-fPIC", "-xc", "-", "-o", path], input=FAILING_SYNCS, text=True, check=True
    )
    return path


@pytest.mark.parametrize(
    ("failures", "then"), [(1, "go on"), (2, "go on"), (3, "go on"), (1, "crash"), (2, "crash")]
)
def test_refused_write_never_returns(tmp_path, library, monkeypatch, failures, then):
    monkeypatch.setenv("LD_PRELOAD", str(library))

    def run(then):
        words = [sys.executable, "-c", PROGRAM, library, tmp_path / "index.db", str(failures), then]
        return subprocess.check_output(words, text=True).split()

    assert run(then) == ([] if then == "crash" else ["accepted"])
    assert run("read") == ["accepted"]
