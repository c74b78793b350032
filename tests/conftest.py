"""Shared fixtures, the order of tests, and the Hypothesis profile."""

import fcntl
import gc
import os
import shutil
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from trio.testing import MockClock

from ringgossip._base import disks
from ringgossip.identity.authority import create_cluster, enroll
from tests.helpers.cpu_times import CpuTimes

_TESTS = Path(__file__).parent

# Let the processes that tests start cache bytecode: they then start three times faster. Where the user wants
# none beside the sources, it goes to pytest's cache.
if os.environ.pop("PYTHONDONTWRITEBYTECODE", None):
    os.environ.setdefault(
        "PYTHONPYCACHEPREFIX", str(Path(__file__).parents[1] / ".pytest_cache" / "bytecode")
    )

# `pytest &` in a script ignores SIGINT, and commands that tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# No deadline: two cores shared with real processes make single examples slow by chance.
settings.register_profile(
    "ringgossip",
    deadline=None,
    max_examples=50,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
settings.load_profile("ringgossip")
settings.register_profile("random", settings.get_profile("ringgossip"), derandomize=False)

# These folders test whole clusters, so their tests are `slow` without a mark of their own.
_SLOW_FOLDERS = ("cluster", "search")
# The tests in these folders spend most of their time waiting for other processes.
_WAITING_FOLDERS = ("bucket", "cluster", "embedded", "released")


def pytest_configure(config: pytest.Config) -> None:
    """Keep pytest-xdist from overruling our order, and collect garbage as rarely as a peer does."""
    config.option.loadscopereorder = False
    gc.set_threshold(10_000)
    if config.option.durations is not None:
        config.pluginmanager.register(CpuTimes())


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    """Import a test file in one worker at a time: the first compiles it, and the others load its bytecode.

    Otherwise every worker compiles the whole suite in a new checkout.
    """
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as file:
        with suppress(OSError):  # NFS locks only files that are open for writing.
            fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    """Add the marks that follow from a test's folder and from the system, before `-m` selects by them.

    Under pytest-xdist, also order the files.
    """
    is_linux = hasattr(os, "posix_fadvise")  # `tests/portable` removes it, to emulate another system.
    for item in items:
        if _is_under(item, _SLOW_FOLDERS) or item.get_closest_marker("release"):
            item.add_marker(pytest.mark.slow)
        if _needs_s3_server(item):  # Each worker would wait a quarter of a minute for its own.
            item.add_marker(pytest.mark.slow)
        if not is_linux and item.get_closest_marker("linux"):
            item.add_marker(pytest.mark.skip(reason="only Linux can do this"))
    yield
    if hasattr(config, "workerinput"):
        _order_for_workers(items)


def _needs_s3_server(item: pytest.Item) -> bool:
    if not _is_under(item, ("bucket",)):
        return False
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return "server" in item.fixturenames or parameters.get("backend") == "s3"


def _order_for_workers(items: list[pytest.Item]) -> None:
    """Alternate between files that wait and files that compute, so that the cores stay busy.

    In both groups, those with the most slow tests go first, so that the workers finish together.
    """
    slow_tests = Counter(item.path for item in items if item.get_closest_marker("slow"))
    files = {item.path: item for item in items}
    waiting = {path for path, item in files.items() if _is_under(item, _WAITING_FOLDERS)}
    positions = {}
    # Far fewer files wait, so one follows every two others.
    for group, step in (waiting, 2), (files.keys() - waiting, 1):
        longest_first = sorted(group, key=lambda path: (-slow_tests[path], path))
        positions |= {path: step * number for number, path in enumerate(longest_first)}
    items.sort(key=lambda item: (positions[item.path], item.path))


def _is_under(item: pytest.Item, folders: tuple[str, ...]) -> bool:
    return str(item.path).startswith(tuple(f"{_TESTS}/{folder}/" for folder in folders))


def pytest_collection_finish() -> None:
    """Freeze collected objects, so that the garbage collector does not visit them in every test."""
    gc.collect()
    gc.freeze()


class _HalfEmptyDisks(disks.Disks):
    """The disk of the temporary folder seems at most half full. Disks that tests mount stay as they are."""

    def __init__(self) -> None:
        self._total = super().usage(Path(tempfile.gettempdir())).total

    def usage(self, path: Path) -> disks.Usage:
        found = super().usage(path)
        if found.total != self._total:
            return found
        return found._replace(used=min(found.used, found.free))


@pytest.fixture(scope="session", autouse=True)
def half_empty_disk() -> Generator[None]:
    """Keep other programs' files from making the peers of this process refuse games, or give up history."""
    with disks.use(_HalfEmptyDisks()):
        yield


@pytest.fixture(scope="module", autouse=True)
def folders_of_module(request: pytest.FixtureRequest) -> Generator[list[Path]]:
    """Delete the files of a module's tests once all have passed. Those of the whole suite take 14 GB.

    pytest's own `tmp_path_retention_policy` would delete them while the module's cluster still uses them.
    """
    folders: list[Path] = []
    failures = request.session.testsfailed
    yield folders
    if request.session.testsfailed == failures:
        for folder in folders:
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(exist_ok=True)  # pytest would give its name to a later test.


@pytest.fixture
def tmp_path(tmp_path: Path, folders_of_module: list[Path]) -> Path:
    folders_of_module.append(tmp_path)
    return tmp_path


@pytest.fixture
def clock() -> MockClock:
    """Trio's clock at normal speed. Give the code a timeout of hours, then `clock.jump` past it."""
    return MockClock(rate=1.0)


@pytest.fixture
def publishes_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the time that a new, lone peer in this process waits to learn of its earlier publications."""
    monkeypatch.setattr("ringgossip.protocol.catalog.authorship.ALONE", 0.1)


@pytest.fixture
def set_date_ahead(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that moves `time.time` ahead by some seconds, for certificates that expire."""

    def move(seconds: float) -> None:
        now = time.time
        monkeypatch.setattr(time, "time", lambda: now() + seconds)

    return move


@dataclass(frozen=True)
class Folders:
    """Credentials of three nodes of one cluster, and of one of another."""

    alice: Path
    bob: Path
    carol: Path
    mallory: Path


@pytest.fixture(scope="session")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Folders:
    ours = tmp_path_factory.mktemp("ours") / "authority"
    theirs = tmp_path_factory.mktemp("theirs") / "authority"
    create_cluster(ours, "ringrift")
    create_cluster(theirs, "ringrift")
    return Folders(
        enroll(ours, "alice"), enroll(ours, "bob"), enroll(ours, "carol"), enroll(theirs, "mallory")
    )
