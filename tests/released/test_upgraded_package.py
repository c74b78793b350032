"""`pip install --upgrade` replaces the package while a program or a peer runs."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import ringgossip
from tests.helpers.releases import NEWEST, python_of
from tests.helpers.waiting import TIMEOUT, until
from tests.released.contents import play, save
from tests.released.sandbox import HERE, Sandbox, configure

pytestmark = pytest.mark.slow

OURS = Path(ringgossip.__file__).parent
FIRST_USES = ["data folder", "node.yaml", "facade"]

# A program that runs a peer in its own process must be stopped for an upgrade.
TO_RUN_A_PEER = ["ringgossip._base.inherited_signals", "ringgossip.embedded.serving", "ringgossip.service"]
# Only the start of a peer reads its whole configuration. If these do not fit, the facade raises `PeerGone`.
TO_START_A_PEER = [
    "ringgossip.config.hosts_file",
    "ringgossip.identity.credentials",
    "ringgossip.identity.tokens",
    "ringgossip.node.joining",
]


@pytest.fixture(scope="module")  # So it comes before `sandbox`, which clears the variables.
def release() -> tuple[str, Path]:
    """Return the interpreter and the package of the last release."""
    python = python_of(NEWEST)
    command = [python, "-I", "-c", "import ringgossip; print(*ringgossip.__path__)"]
    return python, Path(subprocess.check_output(command, text=True, timeout=TIMEOUT).strip())


@pytest.fixture
def later(tmp_path: Path) -> Path:
    """Return the package of a later release, which has none of our modules."""
    save(tmp_path / "__init__.py", b'__version__ = "99.0.0"\n')
    return tmp_path


def point(link: Path, target: Path) -> None:
    link.parent.mkdir(parents=True, exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(target)


def install(sandbox: Sandbox, package: Path) -> None:
    link = sandbox.root / "site/ringgossip"
    point(link, package)
    # This cache is keyed by path, so each process would compile the whole package again under its new one.
    if cache := os.environ.get("PYTHONPYCACHEPREFIX"):
        point(Path(f"{cache}{link}"), Path(f"{cache}{package}"))


# --- programs -------------------------------------------------------------------------------------


def run_programs(sandbox: Sandbox, python: str, first: Path, then: Path, spared: list[str]) -> None:
    sandbox.run("init", "authority", "--cluster", "t")
    sandbox.start("a", *configure(sandbox, "a"))
    configure(sandbox, "b")
    (sandbox.root / "b").mkdir()
    for how in FIRST_USES:
        install(sandbox, first)
        command = [python, "-B", HERE / "upgraded_program.py", how, then, *spared]
        subprocess.run(command, cwd=sandbox.root, check=True, timeout=TIMEOUT)


def test_program_of_a_release_survives_this_version(release: tuple[str, Path], sandbox: Sandbox) -> None:
    """If this fails, a module that is loaded late needs a new name of an old one: move that name."""
    run_programs(sandbox, *release, OURS, TO_RUN_A_PEER)


def test_program_survives_any_later_version(sandbox: Sandbox, later: Path) -> None:
    """If this fails, add the missing module to `api/preloading.py`, or import it at the top of its user."""
    run_programs(sandbox, sys.executable, OURS, later, TO_RUN_A_PEER + TO_START_A_PEER)


# --- peers ----------------------------------------------------------------------------------------


@contextmanager
def running_peer(sandbox: Sandbox, python: str, package: Path) -> Iterator[Path]:
    """Run a peer that shares the folder `games`, and yield its log."""
    sandbox.run("init", "authority", "--cluster", "t")
    (sandbox.root / "games").mkdir()
    words = configure(sandbox, "a", share=[{"kind": "games", "folder": "games"}])
    install(sandbox, package)
    environment = os.environ | {"PYTHONPATH": str(sandbox.root / "site")}
    log = sandbox.root / "peer.log"
    with log.open("wb") as output:
        command = [python, "-B", "-m", "ringgossip", *words, "--json"]
        peer = subprocess.Popen(command, cwd=sandbox.root, env=environment, stdout=output, stderr=output)
    try:
        until(lambda: '"Ready"' in log.read_text())
        status(sandbox)  # By its answer, the tasks that it starts last have imported their modules.
        yield log
    finally:
        peer.kill()
        peer.wait()
        print(log.read_text())


def status(sandbox: Sandbox) -> Any:
    with ringgossip.connect(sandbox.root / "a") as client:
        return client.status()


def codes(sandbox: Sandbox) -> set[str]:
    return {problem["code"] for problem in status(sandbox)["problems"]}


def test_peer_of_a_release_names_the_upgrade_and_no_disk(release: tuple[str, Path], sandbox: Sandbox) -> None:
    with running_peer(sandbox, *release) as log:
        install(sandbox, OURS)
        play(sandbox.root / "games/selfplay.db", range(3))
        until(lambda: f"ringgossip {ringgossip.__version__} was installed" in log.read_text())
        assert not codes(sandbox) & {"disk_error", "disk_failed"}


@pytest.mark.parametrize("work", ["snapshot", "reload"])
def test_peer_names_a_later_version_and_no_disk(sandbox: Sandbox, later: Path, work: str) -> None:
    """A snapshot starts a helper process, and the first reload imports modules."""
    with running_peer(sandbox, sys.executable, OURS) as log:
        install(sandbox, later)
        if work == "snapshot":
            play(sandbox.root / "games/selfplay.db", range(3))
        else:
            os.kill(status(sandbox)["pid"], signal.SIGHUP)
        until(lambda: "ringgossip 99.0.0 was installed" in log.read_text())
        assert codes(sandbox) == {"package_replaced"}
        assert "Traceback" not in log.read_text()
