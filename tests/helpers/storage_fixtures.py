"""Fixtures for the tests that use a store or a delivery folder directly. Their `conftest.py` imports them."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from ringgossip.config import PeerConfig
from ringgossip.config.settings import DiskRules
from ringgossip.live.snapshots.helper import SnapshotHelper
from ringgossip.storage.files.private_folders import stated
from ringgossip.storage.files.staging import Staging
from ringgossip.storage.upkeep.probe import PrivateVolumes, VolumeCapabilities
from tests.storage.delivery_site import Site
from tests.storage.helper_forks import ForkServer

__all__ = [
    "_fork_server",
    "_helpers_are_forked",
    "_real_volume_is_private",
    "both_formats",
    "dense",
    "helper",
    "site",
    "staging",
]

# These files test how helpers start, hang and die, or need them in the test's mount namespace.
_WITH_REAL_STARTS = ("test_full_disk", "test_holding", "test_snapshot_locks", "test_snapshots")


@pytest.fixture(scope="session")
def _fork_server() -> Iterator[ForkServer]:
    with closing(ForkServer()) as server:
        yield server


@pytest.fixture(autouse=True, scope="module")
def _helpers_are_forked(request: pytest.FixtureRequest, _fork_server: ForkServer) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if request.path.stem not in _WITH_REAL_STARTS:
            forking = SimpleNamespace(**vars(subprocess) | {"Popen": _fork_server.start_helper})
            patch.setattr("ringgossip.live.snapshots.helper_process.subprocess", forking)
        yield


@pytest.fixture(scope="module")
def helper() -> Iterator[SnapshotHelper]:
    with SnapshotHelper() as one:
        yield one


@pytest.fixture(autouse=True, scope="module")
def _real_volume_is_private() -> Iterator[None]:
    """Let these tests run on a real volume: see `tests/cli/test_moosefs.py`."""
    volume = Path(os.environ.get("VOLUME", ""))
    config = PeerConfig(
        cluster="c", node="a", data=volume, credentials=volume, disk=DiskRules(private="VOLUME" in os.environ)
    )
    with stated(PrivateVolumes(config).folders):
        yield


@pytest.fixture
def dense(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the stores that are opened from now on find that holes cost room."""
    monkeypatch.setattr("ringgossip.runtime.store.is_on_volume", lambda _: True)
    monkeypatch.setattr("ringgossip.runtime.store.probe", lambda _: VolumeCapabilities(has_free_holes=False))


@pytest.fixture(params=["sparse", pytest.param("dense", marks=pytest.mark.release)])
def both_formats(request: pytest.FixtureRequest) -> None:
    """Run a test with each format of delta, redo and undo files."""
    if request.param == "dense":
        request.getfixturevalue("dense")


@pytest.fixture
def site(tmp_path: Path):
    found = Site(tmp_path)
    yield found
    found.files.ledger.close()


@pytest.fixture(params=["in data", "in the folder"])
def staging(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "in the folder":
        monkeypatch.setattr(Staging, "_can_rename", lambda _: False)
    return request.param
