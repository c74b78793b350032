"""Every verb has one signature and one result type, through `connect`, `open_peer` and `run_peer`."""

import inspect
import json
import re
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args, get_origin
from unittest.mock import MagicMock

import pytest
import trio

import ringgossip
from ringgossip.api.arguments import without_none
from ringgossip.api.declaring import immediate
from ringgossip.api.verbs import VERBS, Verbs
from ringgossip.cli import main
from ringgossip.cli.app import COMMANDS
from ringgossip.client import Client
from ringgossip.config import load_config
from ringgossip.embedded.peer import BackgroundPeer, Peer
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.identity.authority import extend_token, order_gossip_key, retire
from ringgossip.identity.tokens import make_token
from ringgossip.node.peer import Peer as Implementation
from tests.helpers.manual import TEXTS, blocks
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.releases import NEWEST, python_of
from tests.helpers.waiting import TIMEOUT, until

NAMES = [name for name in vars(Verbs) if not name.startswith("_")]
METHODS = [name for name in NAMES if not isinstance(vars(Verbs)[name], property)]


def parameters(method: Any) -> list[tuple[str, Any, Any]]:
    found = inspect.signature(method).parameters.values()
    return [(each.name, each.kind, each.default) for each in found if each.name != "self"]


@pytest.mark.parametrize("name", METHODS)
def test_every_entry_point_and_the_implementation_have_the_declared_signature(name: str) -> None:
    declared, waits = parameters(getattr(Verbs, name)), name in VERBS and VERBS[name].waits
    for kind in (Client, BackgroundPeer, Peer):
        method = getattr(kind, name)
        assert parameters(method) == declared and method.__doc__
        assert inspect.iscoroutinefunction(method) == (waits and kind is Peer)
    # The implementation may have further parameters for callers inside the peer.
    implementation = getattr(Implementation(*[MagicMock()] * 7), name)
    assert parameters(implementation)[: len(declared)] == declared
    assert inspect.iscoroutinefunction(implementation) == waits


def test_defaults_are_not_sent_and_paths_become_absolute() -> None:
    call = VERBS["publish"].call(("models", "a.pth"), {"copies": 0, "timeout": None, "replace": True})
    assert call.arguments == {"kind": "models", "path": str(Path("a.pth").absolute()), "replace": True}
    assert VERBS["sync"].call(("games", "gpu-1"), {}).arguments["targets"] == ["gpu-1"]
    assert VERBS["notify"].call(("A",), {"name": "b"}).arguments == {"name": "A", "fields": {"name": "b"}}


def test_a_wrong_call_is_a_type_error_before_anything_is_sent(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match=r"publish\(\) got an unexpected keyword argument 'copys'"):
        Client(tmp_path).publish("models", "a.pth", copys=1)


def test_a_parameter_type_that_cannot_be_sent_fails_at_the_declaration() -> None:
    def turn(self: object, by: complex) -> None: ...

    with pytest.raises(TypeError, match=r"cannot take .*complex"):
        immediate()(turn)


# --- a running peer -------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def alice(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    folder = tmp_path_factory.mktemp("verbs")
    make_cluster(folder, "alice", "gone")
    peer = PeerProcess(write_config(folder, "alice", collect=True))
    try:
        yield peer.ready()
    finally:
        peer.kill()


def extension_of(authority: Path) -> bytes:
    return extend_token(authority, make_token(authority, seeds=("10.0.0.1:1",)).grant.token, 60.0).packed


def arguments_of(name: str, alice: PeerProcess, entry: str) -> tuple[Any, ...]:
    """Publish two versions of a file for this test alone; return the arguments that a verb requires."""
    folder = alice.config.parent
    file = folder / f"{entry}-{name}.bin"
    for content in (b"one", b"two"):
        file.write_bytes(content)
        text = alice.client.publish("models", file, keep_versions=2).artifact.text
    special = {
        "rollback": lambda: ("models", file.name, 2),
        "collected": lambda: ("hex8", 2),
        "notify": lambda: ("TRAINING_COMPLETED",),
        "retire": lambda: (retire(folder / "authority", "gone")[0],),
        "extend": lambda: (extension_of(folder / "authority"),),
        "new_gossip_key": lambda: (order_gossip_key(folder / "authority").packed,),
        "reload": lambda: (load_config(alice.config),),
        "drain": lambda: (0.01,),
        "wait_for_items": lambda: ("rollouts", 1),
    }
    if name in special:
        return special[name]()
    # A new verb needs no entry above if its required parameters have these names.
    usual = {
        "kind": "models",
        "name": file.name,
        "path": file,
        "artifact": text,
        "origin": "alice",
        "node": "alice",
    }
    required = [
        parameter
        for parameter, kind, default in (parameters(getattr(Verbs, name)) if name in METHODS else ())
        if default is inspect.Parameter.empty and kind is not inspect.Parameter.VAR_KEYWORD
    ]
    assert usual.keys() >= set(required), f"add the arguments of {name} to `special`"
    return tuple(usual[parameter] for parameter in required)


KEYWORDS = {"notify": {"node_id": "alice"}, "offload": {"copies": 1, "timeout": 0.1}}


def is_of(value: Any, annotation: Any) -> bool:
    if isinstance(annotation, str):
        return type(value).__name__ == annotation
    if value is None:
        return annotation is None or without_none(annotation) != annotation
    annotation = without_none(annotation)
    origin, inner = get_origin(annotation), get_args(annotation)
    if origin in (list, tuple):
        kinds = inner if origin is tuple and inner[-1] is not ... else [inner[0]] * len(value)
        return type(value) is origin and len(kinds) == len(value) and all(map(is_of, value, kinds))
    return type(value) is (origin or annotation)


@pytest.mark.parametrize("entry", ["connect", "run_peer", "open_peer"])
@pytest.mark.parametrize("name", NAMES)
def test_every_verb_through_every_entry_point(name: str, entry: str, alice: PeerProcess) -> None:
    arguments = arguments_of(name, alice, entry)

    def use(peer: Any) -> Any:
        found = getattr(peer, name)
        return found(*arguments, **KEYWORDS.get(name, {})) if name in METHODS else found

    async def use_async() -> Any:
        async with ringgossip.open_peer(load_config(alice.config)) as peer:
            result = use(peer)
            return await result if inspect.iscoroutine(result) else result

    def run() -> Any:
        if entry == "open_peer":
            return trio.run(use_async)
        with (
            ringgossip.connect(alice.data)
            if entry == "connect"
            else ringgossip.run_peer(load_config(alice.config))
        ) as peer:
            assert (peer.name, str(peer.address), peer.data) == ("alice", alice.address, alice.data)
            return use(peer)

    if name == "expire":  # `tests/checkpoints/test_mirror.py` has the successful case.
        with pytest.raises(UsageError, match="not mirrored"):
            run()
        return
    if name == "commit":  # `tests/checkpoints/test_commits.py` has the successful case.
        with pytest.raises(UsageError, match="not in a mirror with commits"):
            run()
        return
    if name in ("wait_for_all", "wait_for_checkpoint"):  # `tests/node/` has the successful cases.
        with pytest.raises(UsageError, match="no rule of `deliver:`"):
            run()
        return
    if name == "wait_for_items":  # `tests/cli/test_wait_items.py` has the successful cases.
        with pytest.raises(UsageError, match="no inbox for items of rollouts"):
            run()
        return
    if name == "offload":  # A single node must refuse; `tests/cluster/` has the successful case.
        with pytest.raises(OperationFailed, match="1 "):
            run()
        return
    result = run()
    declared = vars(Verbs)[name]
    returns = getattr(declared, "fget", declared).__annotations__["return"]
    assert is_of(result, returns), result
    if name == "artifact":
        assert (result.name, result.sequence) == (arguments[2], 2)
    if name == "retire":
        assert result == {"node": "gone", "generation": 1}
        assert (result.node, result.generation) == ("gone", 1)


def test_a_command_follows_from_the_declaration(
    alice: PeerProcess, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments_of("versions", alice, "command")
    for name in ("versions", "gc"):
        monkeypatch.setitem(COMMANDS, name, ("ringgossip.cli.verb", ""))
    monkeypatch.setenv("RINGGOSSIP_DATA", str(alice.data))
    assert main(["versions", "models", "--name", "command-versions.bin", "--origin", "alice"]) == 0
    assert capsys.readouterr().out.startswith("versions:\n  - origin: alice\n    sequence: 2\n")
    assert main(["gc", "--dry-run", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["dry_run"] is True
    assert main(["reachability", "--timeout", "0.5", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"reachability": []}
    assert main(["reachability", "--timeout", "soon"]) == 2


def test_reload_applies_a_configuration_object(alice: PeerProcess) -> None:
    config = load_config(alice.config)
    with ringgossip.run_peer(config) as peer:
        assert peer.reload(replace(config, strategy="broadcast")) == (("strategy",), ())
        assert peer.status()["sync"]["strategy"] == "broadcast"
        peer.reload(config)


def test_reload_refuses_a_configuration_with_other_keys(
    alice: PeerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = load_config(alice.config)
    fewer_values = config.disk.__getstate__()[:-1]
    monkeypatch.setattr(type(config.disk), "__getstate__", lambda self: fewer_values)
    with pytest.raises(UsageError, match="restart your program"):
        alice.client.reload(config)


@pytest.mark.trio
async def test_in_process_peer_has_data_and_a_blocking_view(tmp_path: Path) -> None:
    make_cluster(tmp_path, "bob")
    async with ringgossip.open_peer(write_config(tmp_path, "bob"), embedded=False) as peer:
        assert [name for name in dir(Peer) if name[0] != "_" and not hasattr(peer, name)] == ["finish_first"]
        assert peer.data == tmp_path / "bob-data"
        assert await trio.to_thread.run_sync(peer.blocking().members) == peer.members()


# --- the last release -----------------------------------------------------------------------------

USE_CLIENT = """
import json, sys, ringgossip
client = ringgossip.connect(sys.argv[1])
name = client.publish("models", sys.argv[2]).artifact.name
client.notify("TRAINING_COMPLETED", node_id=client.status()["node"])
print(json.dumps([
    client.wait_for("models", name).size,
    [each.name for each in client.artifacts("models", name=name)],
    [row["outcome"] for row in client.sync("models", [client.members()[0]["name"]])["details"]["items"]][:1],
    len(client.drain(0.01)["below"]) > 0,
    client.health_check()["healthy"] in (True, False),
    client.transfers(),
]))
"""


@pytest.fixture
def released(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The data folder of a running peer of the last release."""
    folder = tmp_path_factory.mktemp("released")
    make_cluster(folder, "old")
    command = [python_of(NEWEST), "-m", "ringgossip", "peer", "--config", write_config(folder, "old")]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as old:
        yield folder / "old-data"
        old.kill()


@pytest.mark.slow
def test_released_client_gets_the_same_answers_from_our_peer(
    alice: PeerProcess, released: Path, tmp_path: Path
) -> None:
    file = tmp_path / "released.bin"
    file.write_bytes(b"weights")

    def use(data: Path) -> Any:
        command = [python_of(NEWEST), "-c", USE_CLIENT, data, file]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    until((released / "socket").exists)
    assert use(alice.data) == use(released)


# --- type checkers --------------------------------------------------------------------------------

SAMPLE = """
from typing import assert_type

import ringgossip
from ringgossip.results import LocalArtifact, Receipt


async def main() -> None:
    client = ringgossip.connect()
    assert_type(client.publish("models", "a.pth", copies=2), Receipt)
    assert_type(client.health_check().message, str)
    assert_type(client.missing, int)
    client.publish("models", "a.pth", copies="two")  # type: ignore[arg-type]
    client.explain("models/a/b")  # type: ignore[call-arg]
    with ringgossip.run_peer() as blocking:
        assert_type(blocking.sync().nodes_synced, tuple[str, ...])
    async with ringgossip.open_peer() as peer:
        assert_type(await peer.wait_for("models", "a.pth"), LocalArtifact)
        assert_type(client.wait_for("models", "a.pth").path, str)
        assert_type(peer.members()[0].facts.role, str)
        await peer.pin("models/a/b", timout=3)  # type: ignore[call-arg]
"""


@pytest.mark.slow
def test_mypy_sees_the_real_signatures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mypy = pytest.importorskip("mypy.api")
    # Run in the repository, to share its mypy cache. `--strict` reports unused ignores.
    monkeypatch.chdir(Path(ringgossip.__file__).parent.parent)
    (tmp_path / "sample.py").write_text(SAMPLE)
    report, errors, _ = mypy.run(["--strict", str(tmp_path / "sample.py")])
    assert [line for line in report.splitlines() if "sample.py" in line] == [] and not errors
    assert "1 source file" in report


@pytest.mark.slow
def test_examples_of_the_manual_pass_mypy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mypy = pytest.importorskip("mypy.api")
    monkeypatch.chdir(Path(ringgossip.__file__).parent.parent)
    # Examples need no annotations, but the bodies of their functions are checked.
    header = "# mypy: allow-untyped-defs, allow-untyped-calls, allow-subclassing-any\n"
    for page in TEXTS:
        for at, text in enumerate(blocks(page, "python")):
            imported = re.match(r"# (game|committing)\.py", text)
            name = imported[1] if imported else f"{Path(page).stem}_{at}"
            (tmp_path / f"{name}.py").write_text(header + text)
    report, errors, _ = mypy.run(["--strict", str(tmp_path)])
    assert [line for line in report.splitlines() if tmp_path.name in line] == [] and not errors
    assert f"{len(list(tmp_path.iterdir()))} source files" in report
