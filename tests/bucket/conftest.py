"""Backends for the bucket's tests. No test sees the machine's own AWS settings."""

import os
from pathlib import Path

import pytest

from ringgossip.bucket.backend import Backend
from ringgossip.bucket.worker import open_backend
from tests.helpers import buckets


@pytest.fixture(autouse=True)
def dummy_keys(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in buckets.KEYS.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))


@pytest.fixture
def server() -> buckets.Server:
    pytest.importorskip("obstore")
    if not buckets.installed():
        pytest.skip(buckets.NO_SERVER)
    return buckets.shared_server()


@pytest.fixture(params=["file", "s3"])
def backend(request: pytest.FixtureRequest, tmp_path: Path) -> Backend:
    """An empty bucket of each type."""
    if request.param == "s3":
        return open_backend(**request.getfixturevalue("server").new_bucket(), instance=False)
    (tmp_path / "bucket").mkdir()
    return open_backend(f"file://{tmp_path}/bucket", None, None, False)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The folder of an empty bucket."""
    (tmp_path / "bucket").mkdir()
    return tmp_path / "bucket"
