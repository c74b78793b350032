"""A key is one field: its checks, its variable, its reloading and its way to the core follow from it."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import ringgossip
from ringgossip.config import PeerConfig, ShareFolder
from ringgossip.config.model import block, key, keys_of, list_of, section
from ringgossip.config.settings import DiskRules, Policy
from ringgossip.config.values import PATH, SWITCH, size
from ringgossip.errors import UsageError
from ringgossip.identity import Address
from tests.helpers.facts import Saying

NEW_KEY = '    burst: int = key(whole(1, 9), "a key for this test", default=2, reload=True)\n'
PROGRAM = """
import sys, trio
from pathlib import Path
from ringgossip.config import PeerConfig, key_descriptions, load_config
from ringgossip.errors import UsageError
from ringgossip.node.opening import open_runtime_peer

def load(line, **variables):
    Path("node.yaml").write_text(f"{line}\\ncluster: ringrift\\nlisten: 127.0.0.1:0")
    return load_config("node.yaml", variables, node="alice", data="d", credentials=sys.argv[1])

for attempt in (
    lambda: load("burst: 10"),
    lambda: load("", RINGGOSSIP_BURST="x"),
    lambda: PeerConfig(cluster="c", node="n", data="d", credentials="c", burst=0),
):
    try:
        attempt()
    except UsageError as error:
        print(error)
print([key.default for key in key_descriptions() if key.key == "burst"])

async def main():
    async with open_runtime_peer(load("", RINGGOSSIP_BURST="3")) as peer:
        print(repr(peer._engine.core.machines.rules.settings.burst))
        print(peer.reload(load("burst: '4'")))
        print(repr(peer._engine.core.machines.rules.settings.burst))

trio.run(main)
"""


@pytest.mark.slow
def test_new_key_is_checked_reloaded_and_delivered_to_the_core(nodes, tmp_path: Path) -> None:
    package = tmp_path / "ringgossip"
    shutil.copytree(Path(ringgossip.__file__).parent, package, symlinks=True)
    settings = package / "config/settings.py"
    before, copies, after = settings.read_text().partition("    copies: int")
    settings.write_text(before + NEW_KEY + copies + after)
    command = [sys.executable, "-c", PROGRAM, str(nodes.alice)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.splitlines() == [
        Saying("node.yaml:1:8: burst: ... 9, not 10"),
        Saying("environment RINGGOSSIP_BURST: burst: ... whole number ... 'x'"),
        Saying("burst: ... 1, not 0"),
        "[2]",
        "3",
        "(('burst',), ())",
        "4",
    ], done.stderr


def test_every_key_of_the_core_is_reloaded() -> None:
    assert [each.name for each in keys_of(Policy) if not each.reload] == []


def test_constructor_takes_what_the_file_takes() -> None:
    config = PeerConfig(
        cluster="c", node="n", data="/d", credentials=Path("c"), seeds="a, b:1", want=["model"],
        disk={"floor_bytes": "1 GB"}, share=[{"kind": "npz", "folder": "/s"}], copies_per_kind={"npz": 1},
    )  # fmt: skip
    assert config == PeerConfig(
        cluster="c", node="n", data=Path("/d"), credentials=Path("c"), want=("models",),
        seeds=(Address("a", 7946), Address("b", 1)), disk=DiskRules(floor_bytes=10**9),
        share=(ShareFolder(kind="npz", folder=Path("/s")),), copies_per_kind=(("npz", 1),),
    )  # fmt: skip


@section
class Rule:
    folder: Path = key(PATH, "a folder")
    max_bytes: int | None = key(size(), "a limit", default=None)


@section
class Inner:
    enabled: bool = key(SWITCH, "a switch", default=False)
    rules: tuple[Rule, ...] = key(list_of(block(Rule)), "rules", default=())


@section
class Outer:
    inner: Inner | None = key(block(Inner), "an optional block", default=None)


def test_sections_nest_and_report_every_mistake_with_its_path() -> None:
    read = block(Outer).read
    assert read({}, Path("/etc")).inner is None
    assert read({"inner": True}, Path("/etc")).inner == Inner(enabled=True)
    found = read({"inner": {"rules": {"folder": "x", "max_bytes": "1 KB"}}}, Path("/etc"))
    assert found.inner == Inner(enabled=True, rules=(Rule(folder=Path("/etc/x"), max_bytes=1000),))
    with pytest.raises(UsageError) as refusal:
        Outer(inner={"folder": "x", "rules": [{"folder": "/"}, {"max_byte": 1}]})
    assert str(refusal.value).splitlines() == [
        "inner.rules[1].folder: is missing",
        Saying("inner.rules[1].max_byte: ... 'max_bytes'"),
        "inner.folder: belongs below `rules:`, indented",
    ]
