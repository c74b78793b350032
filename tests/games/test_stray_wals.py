"""A WAL is read with its renamed database only while nothing else can have written to either."""

import os

import pytest

from ringgossip.games.leaving.stray_wals import HeldWal, StrayWals


@pytest.mark.linux
@pytest.mark.parametrize(
    ("written", "mtime", "is_read"),
    [("a-wal", 30, True), ("b", 30, False), ("b", 5, False), ("b-wal", 30, False), ("a", 30, False)],
    ids=["commit", "checkpoint", "backup", "second writer", "old name taken"],
)
def test_only_a_commit_keeps_the_pair(tmp_path, written, mtime, is_read):
    def write(name, mtime):
        (tmp_path / name).write_bytes(b"pages")
        os.utime(tmp_path / name, (mtime, mtime))
        return HeldWal(tmp_path, tmp_path / name)

    main, unindexed = write("b", 10), StrayWals()
    unindexed.renamed(main, write("a-wal", 20), main.state())
    write(written, mtime)
    unindexed.scanned(tmp_path, {"b": main.state()})
    assert ("b" in unindexed.by_name) == is_read
