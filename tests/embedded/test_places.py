"""Programs embed a peer in many places: each of these once hung, was refused or started itself again."""

import multiprocessing
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import ringgossip
from ringgossip.client.connection import lock_holder
from ringgossip.embedded.attachment import find_python, module_path

# Without a guard, as many write them: a child that imported it would start one more.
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


# As web servers do it: opened with the module, and closed by nobody.
MODULE = """
import sys, ringgossip
opened = ringgossip.run_in_thread(sys.argv[1])
print(opened.__enter__().health_check().healthy)
"""

PROGRAMS = {"script": SCRIPT, "notebook": NOTEBOOK, "pre-fork": FORKS, "module": MODULE}


@pytest.mark.parametrize("code", PROGRAMS.values(), ids=PROGRAMS)
@pytest.mark.parametrize("as_file", [True, False], ids=["a file", "python -c"])
def test_a_program_has_its_peer(
    code: str, as_file: bool, node: Path, tmp_path: Path, program: Callable[..., Any]
) -> None:
    # Names of the standard library in the script's own folder are the script's alone.
    (tmp_path / "secrets.py").write_text("raise SystemExit('not this one')")
    ran = program(code, node, script=tmp_path / "play.py" if as_file else None)
    status, said = ran.end()
    assert status == 0 and set(said.split()) == {"True"} | ({"begins"} if code is SCRIPT else set())
    assert said.count("begins") <= 1
    assert not lock_holder(str(tmp_path / "data")), "it is still there"


def _healthy(node: Path) -> bool:
    with ringgossip.run_in_thread(node) as peer:
        return bool(peer.health_check().healthy)


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_pools_of_workers_share_a_peer(method: str, node: Path) -> None:
    with multiprocessing.get_context(method).Pool(2) as pool:
        assert pool.map(_healthy, [node] * 4) == [True] * 4


def test_a_frozen_program_has_it_in_a_thread_and_is_told_what_that_costs(
    node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.warns(RuntimeWarning, match="up to 200 times slower"), ringgossip.run_in_thread(node) as peer:
        assert peer.status()["pid"] == os.getpid()
        assert peer.health_check().healthy
    with pytest.warns(RuntimeWarning), ringgossip.run_in_thread(node) as peer:
        assert peer.health_check().healthy


def test_a_program_with_python_inside_is_not_started_as_python(monkeypatch: pytest.MonkeyPatch) -> None:
    ours = find_python()
    monkeypatch.setattr(sys, "executable", "/usr/sbin/uwsgi")
    found = find_python()
    assert found is not None and Path(found).samefile(str(ours))


def test_the_folder_of_the_script_is_looked_through_last(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Path("/srv/training")
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(script / "train.py"), raising=False)
    monkeypatch.setattr(sys, "path", [str(script), "/lib/somewhere"])
    assert module_path() == ["/lib/somewhere", str(script)]


def test_workers_of_a_data_loader_have_it(node: Path) -> None:
    data = pytest.importorskip("torch.utils.data")

    class Positions(data.Dataset):
        def __len__(self) -> int:
            return 4

        def __getitem__(self, index: int) -> int:
            return int(_healthy(node))

    assert sum(int(each.sum()) for each in data.DataLoader(Positions(), num_workers=2)) == 4
