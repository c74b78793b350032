"""When a file of a shared folder has settled, and is published. `test_early_finish.py` has the shortcut."""

import os
import time
from pathlib import Path

import pytest

from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.folders.rules.sharing.settling import ScanFindings, Settling
from ringgossip.folders.sharing.scanner import Scanner
from ringgossip.live.rules.pacing import SnapshotPacer
from ringgossip.storage.files.openers import has_leases
from ringgossip.storage.published.reading import Evidence


def settling_of(kind: str = "models", folder: Path = Path("/shared"), match: str = "*") -> Settling:
    share = ShareFolder(kind=kind, folder=folder, match=match)
    return Settling(share, Scanner(share))


def test_unchanged_file_is_published_after_the_settle_time() -> None:
    settling = settling_of()
    growing, still = {"a.pth": Signature(10, 5, 5, 1)}, {"a.pth": Signature(20, 6, 6, 1)}
    assert settling.process_scan(growing, 0.0) == []
    assert settling.process_scan(still, 4.0) == []
    assert settling.process_scan(still, 8.9) == []
    assert settling.process_scan(still, 9.0) == ["a.pth"]


def test_rename_into_place_skips_the_settle_time_but_chmod_does_not(
    tmp_path: Path,
) -> None:
    settling = settling_of("models", tmp_path, "*.pth")

    def look(now: float) -> list[str]:
        return settling.process_scan(settling.scanner.scan(settling.seen)[0], now)

    (tmp_path / "written.pth").write_bytes(b"half")
    (tmp_path / "whole.tmp").write_bytes(b"all")
    assert look(-0.5) == []
    time.sleep(0.05)
    (tmp_path / "written.pth").chmod(0o640)
    assert look(0.0) == []
    time.sleep(0.05)
    (tmp_path / "whole.tmp").rename(tmp_path / "whole.pth")
    assert look(0.5) == []
    assert look(1.0) == ["whole.pth"]


@pytest.mark.linux
def test_closed_file_that_replaces_another_skips_the_settle_time(tmp_path: Path) -> None:
    settling = settling_of("models", tmp_path, "*.pth")
    path, temporary = tmp_path / "a.pth", tmp_path / "a.tmp"

    def two_scans() -> list[str]:
        # As if the rename had come within the clock tick of the last write: ctime is not after mtime.
        os.utime(path, (2**32, 2**32))
        scans = (settling.scanner.scan(settling.seen)[0] for _ in range(2))
        return [name for found in scans for name in settling.process_scan(found, 0.0)]

    path.write_bytes(b"first")
    assert two_scans() == []
    with temporary.open("wb") as file:
        if not has_leases(file.fileno()):
            pytest.skip("this file system does not know who writes a file")
        temporary.rename(path)
        assert two_scans() == []
    temporary.write_bytes(b"third")
    temporary.rename(path)
    assert two_scans() == ["a.pth"]
    path.write_bytes(b"in place")
    assert two_scans() == []


def test_published_file_is_published_again_only_when_it_changes() -> None:
    settling = settling_of()
    first, second = {"a.pth": Signature(10, 5, 6, 1)}, {"a.pth": Signature(10, 5, 7, 2)}
    settling.process_scan(first, 0.0)
    assert settling.process_scan(first, 5.0) == ["a.pth"]
    settling.seen["a.pth"].done = first["a.pth"]
    assert settling.process_scan(first, 100.0) == []
    assert settling.process_scan(second, 101.0) == []
    assert settling.process_scan(second, 106.0) == ["a.pth"]


def test_a_live_database_is_due_at_once_and_then_when_its_wal_changes() -> None:
    settling = settling_of("games")
    before, after = (
        {"games.db": Signature(10, 5, 5, 1).with_wal(Signature(7, 5, 5, 2))},
        {"games.db": Signature(10, 5, 5, 1).with_wal(Signature(9, 6, 6, 2))},
    )
    assert settling.process_scan(before, 0.0) == ["games.db"]
    settling.seen["games.db"].done = before["games.db"]
    assert settling.process_scan(before, 1.0) == []
    assert settling.process_scan(after, 2.0) == ["games.db"]


@pytest.mark.parametrize("kind", ["models", "files"])
def test_growing_file_is_published_as_files_and_otherwise_reported(kind: str) -> None:
    settling = settling_of(kind)
    ready = [settling.process_scan({"log": Signature(now, now, now, 1)}, float(now)) for now in range(40)]
    assert (ready[-1], list(settling.skipped(9))) == ((["log"], []) if kind == "files" else ([], ["log"]))


def test_file_that_the_store_called_unfinished_is_not_read_again_until_it_changes() -> None:
    settling = settling_of("files")
    rewritten = {"log": Signature(20, 6, 6, 1)}
    settling.process_scan({"log": Signature(10, 5, 5, 1)}, 0.0)
    assert settling.process_scan(rewritten, 10.0) == ["log"]
    settling.seen["log"].rewritten_at = settling.seen["log"].tried_at = 10.0
    assert settling.process_scan(rewritten, 13.0) == []
    assert settling.process_scan({"log": Signature(30, 7, 7, 1)}, 14.0) == ["log"]


@pytest.mark.slow
@pytest.mark.parametrize(("evidence", "passes"), [(Evidence.SAMPLES, 8), (Evidence.SNAPSHOT, 0)])
def test_large_file_that_is_closed_after_each_write_is_rarely_hashed(evidence: Evidence, passes: int) -> None:
    settling, count = Settling(ShareFolder(kind="files", folder=Path("/shared")), ScanFindings()), 0
    settling.scanner.closed = {"log"}
    for now in range(3600):
        if settling.process_scan({"log": Signature(10**9 + now // 10, 0, 0, 1)}, now):
            seen = settling.seen["log"]
            seen.done, seen.evidence = seen.signature, evidence
            if seen.reading.thorough:
                seen.rehashed_at, seen.evidence, count = now, Evidence.HASHES, count + 1
    assert count == passes


def test_voided_pass_is_repeated_once_when_the_writer_pauses() -> None:
    settling = Settling(ShareFolder(kind="games", folder=Path("/games")), ScanFindings())
    pacer = settling.pacers["a.db"] = SnapshotPacer()

    def is_tried(now: float, mtime: int) -> bool:
        return bool(settling.process_scan({"a.db": Signature(1, mtime, mtime, 1)}, now))

    pacer.passed(30.0, 30.0, failed=True)
    pacer.refused()
    assert [is_tried(31, mtime=1), is_tried(36, mtime=2), is_tried(40, mtime=2)] == [False, False, True]
    pacer.passed(70.0, 30.0, failed=True)
    pacer.refused()
    assert not is_tried(80, mtime=2) and pacer.due == pytest.approx(10 * 60 - 60)
