"""Embedding from scripts, notebooks, forks, worker pools and frozen programs."""

import multiprocessing
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import ringgossip
from ringgossip.api.connection import lock_holder
from ringgossip.embedded.launching import find_python, module_path, start_peer
from ringgossip.errors import PeerGone

# No `__main__` guard, as is common: a child that imported the script would start another peer.
SCRIPT = """
import sys, ringgossip
print("begins", flush=True)
with ringgossip.run_in_thread(sys.argv[1]) as peer:
    print(peer.health_check().healthy)
"""

NOTEBOOK = """
import asyncio, sys, ringgossip
async def cells():
    opened = ringgossip.open_peer(sys.argv[1])
    peer = await opened.__aenter__()
    print(peer.health_check().healthy)
    await asyncio.sleep(0)
    await opened.__aexit__(None, None, None)
asyncio.run(cells())
"""

FORKS = """
import os, sys, ringgossip
with ringgossip.run_in_thread(sys.argv[1]) as peer:
    child = os.fork()
    if not child:
        print(peer.health_check().healthy, flush=True)
        sys.exit()
    os.waitpid(child, 0)
    print(peer.health_check().healthy)
"""


# As in web servers: opened at import time and never closed.
MODULE = """
import sys, ringgossip
opened = ringgossip.run_in_thread(sys.argv[1])
print(opened.__enter__().health_check().healthy)
"""

PROGRAMS = {"script": SCRIPT, "notebook": NOTEBOOK, "pre-fork": FORKS, "module": MODULE}


@pytest.mark.slow
@pytest.mark.parametrize("code", PROGRAMS.values(), ids=PROGRAMS)
@pytest.mark.parametrize(
    "as_file", [True, pytest.param(False, marks=pytest.mark.release)], ids=["a file", "python -c"]
)
def test_a_program_has_its_peer(
    code: str, as_file: bool, node: Path, tmp_path: Path, program: Callable[..., Any]
) -> None:
    # A file in the script's folder must not shadow the peer's standard library.
    (tmp_path / "secrets.py").write_text("raise SystemExit('not this one')")
    ran = program(code, node, script=tmp_path / "play.py" if as_file else None)
    status, said = ran.end()
    assert status == 0 and set(said.split()) == {"True"} | ({"begins"} if code is SCRIPT else set())
    assert said.count("begins") <= 1
    assert not lock_holder(str(tmp_path / "data")), "it is still there"


def _healthy(node: Path) -> bool:
    with ringgossip.run_in_thread(node) as peer:
        return bool(peer.health_check().healthy)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", pytest.param("spawn", marks=pytest.mark.release)])
def test_pools_of_workers_share_a_peer(method: str, node: Path) -> None:
    with multiprocessing.get_context(method).Pool(2) as pool:
        assert pool.map(_healthy, [node] * 4) == [True] * 4


def test_frozen_program_runs_the_peer_in_a_thread_and_warns(
    node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.warns(RuntimeWarning, match="up to 200 times slower"), ringgossip.run_in_thread(node) as peer:
        assert peer.status()["pid"] == os.getpid()
        assert peer.health_check().healthy
    with pytest.warns(RuntimeWarning), ringgossip.run_in_thread(node) as peer:
        assert peer.health_check().healthy


def test_embedding_executable_is_not_used_as_the_interpreter(monkeypatch: pytest.MonkeyPatch) -> None:
    ours = find_python()
    monkeypatch.setattr(sys, "executable", "/usr/sbin/uwsgi")
    found = find_python()
    assert found is not None and Path(found).samefile(str(ours))


def test_script_folder_is_last_on_the_module_path(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Path("/srv/training")
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(script / "train.py"), raising=False)
    monkeypatch.setattr(sys, "path", [str(script), "/lib/somewhere"])
    assert module_path() == ["/lib/somewhere", str(script)]


@pytest.mark.release
def test_data_loader_workers_can_use_the_peer(node: Path) -> None:
    data = pytest.importorskip("torch.utils.data")

    class Positions(data.Dataset):
        def __len__(self) -> int:
            return 4

        def __getitem__(self, index: int) -> int:
            return int(_healthy(node))

    loader = data.DataLoader(Positions(), num_workers=2, multiprocessing_context="fork")
    assert sum(int(each.sum()) for each in loader) == 4


@pytest.mark.parametrize("size", [10, 4_000_000], ids=["after the order was sent", "while it is sent"])
def test_interpreter_that_dies_at_its_start_names_its_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\ndd bs=1 count=1; echo 'no libpython' >&2; exit 127\n")
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    cause = ": no libpython" if hasattr(os, "memfd_create") else ""  # Otherwise stderr is not captured.
    with pytest.raises(PeerGone, match=f"exit code 127{cause}"):
        start_peer(None, token="x" * size)
