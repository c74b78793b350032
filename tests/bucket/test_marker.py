"""Which buckets a node adopts, which it refuses, and how the user accepts a change."""

import os
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from ringgossip.bucket.backend import Backend, BucketError, listing
from ringgossip.bucket.index import Index
from ringgossip.bucket.layout import Description, ObjectFormat
from ringgossip.bucket.marker import FileMemory, Marker
from ringgossip.bucket.rules.jobs import Audit, Prune, Rebase, Result, Scan, Scanned, Upload, Uploaded
from tests.helpers.artifacts import Origin
from tests.helpers.stores import manifest_of

ALICE = Origin()
RECORD = ALICE.record(manifest_of(b"model", 65536), "best.pt", "models")
UPLOAD = Upload(RECORD, ALICE.signer.certificate.der)


def node(backend: Backend, folder: Path, ours: bool = True, writes: bool = True) -> Marker:
    index = Index(backend, ALICE.signer.verify_record if ours else lambda *_: "not ours", 1)
    return Marker(index, b"ours" if ours else b"theirs", FileMemory(folder, "url"), writes, os.urandom(16))


def scan(marker: Marker) -> Result:
    return marker.guarded(Scan(), lambda: Scanned((), (), (), 3))


def markers(backend: Backend) -> list[str]:
    return [one.key for one in listing(backend, "identity")]


def unmark(backend: Backend) -> None:
    for key in markers(backend):
        backend.delete(key)


def accept(backend: Backend, refusal: Result) -> None:
    assert refusal.is_foreign
    backend.put(re.search(r"identity/\S+", refusal.reason)[0], [], 0)


@pytest.mark.slow
def test_vanished_marker_stops_every_write_and_count(backend: Backend, tmp_path: Path) -> None:
    marker, run = node(backend, tmp_path / "a"), Mock()
    scan(marker)
    assert marker.guarded(UPLOAD, lambda: unmark(backend) or Uploaded(True)).is_foreign
    assert marker.guarded(Audit(RECORD), lambda: 3).is_foreign
    assert all(marker.guarded(job, run).is_foreign for job in (UPLOAD, Rebase(RECORD), Prune(RECORD, True)))
    assert scan(node(backend, tmp_path / "a")).is_foreign
    assert not run.called and not markers(backend)


@pytest.mark.slow
def test_one_file_accepts_a_change_for_all_nodes_and_only_once(backend: Backend, tmp_path: Path) -> None:
    a, b = node(backend, tmp_path / "a"), node(backend, tmp_path / "b")
    assert (before := scan(a).marker) == scan(b).marker
    unmark(backend)
    accept(backend, scan(a))
    assert scan(a).marker == scan(b).marker != before
    assert a.guarded(UPLOAD, lambda: Uploaded(True)) == Uploaded(True)
    unmark(backend)
    assert scan(node(backend, tmp_path / "new")).marker
    assert "not the one" in scan(a).reason


def test_unmarked_bucket_belongs_to_the_cluster_that_signed_it(backend: Backend, tmp_path: Path) -> None:
    Index(backend, Mock(), 1).write(Description(RECORD, UPLOAD.certificate), ObjectFormat.FILE)
    stranger = node(backend, tmp_path / "x", ours=False)
    assert "none of its records" in scan(stranger).reason and not markers(backend)
    assert scan(node(backend, tmp_path / "a")).marker
    assert "another cluster's" in scan(stranger).reason
    accept(backend, scan(stranger))
    assert scan(stranger).marker and scan(node(backend, tmp_path / "a")).marker


def test_nodes_that_race_agree_without_conditional_writes(backend: Backend, tmp_path: Path) -> None:
    a, slow = node(backend, tmp_path / "a"), Mock(wraps=backend)
    slow.put = lambda *given: scan(a) and backend.put(*given)
    assert scan(node(slow, tmp_path / "b")).marker == scan(a).marker
    assert len(markers(backend)) == 2


def test_reader_needs_no_marker_but_an_upload_does(backend: Backend, tmp_path: Path) -> None:
    assert scan(node(backend, tmp_path / "a", writes=False)).marker == ""
    marker = node(Mock(wraps=backend, put=Mock(side_effect=BucketError("read-only"))), tmp_path / "b")
    assert scan(marker).marker == ""
    assert marker.guarded(UPLOAD, pytest.fail).reason == "read-only"


def test_upgraded_uploader_does_not_adopt_an_empty_bucket(backend: Backend, tmp_path: Path) -> None:
    (tmp_path / "00.hashes").touch()
    accept(backend, scan(node(backend, tmp_path)))
    assert scan(node(backend, tmp_path)).marker
