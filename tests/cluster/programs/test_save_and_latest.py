"""`save` and `latest` on real peers: weights arrive as they were at the call, in order, in the background."""

import asyncio
import json
import os
import re
import subprocess
import sys
import threading
import weakref
from collections import OrderedDict
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

import ringgossip.torch
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.torch import Saving, latest, save
from tests.helpers.cluster import Cluster, Node
from tests.helpers.lazy_torch import needs_torch, torch
from tests.helpers.manual import TEXTS
from tests.helpers.waiting import until

pytestmark = needs_torch


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Node, Node]]:
    """A trainer and an actor."""
    cluster = Cluster(tmp_path_factory.mktemp("saving"))
    try:
        trainer, actor = cluster.start(2)
        yield trainer, actor
    finally:
        assert cluster.close() == []


def test_torch_is_imported_only_when_it_is_used() -> None:
    code = "import ringgossip.torch, sys; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_save_snapshots_the_weights_at_the_call(pair: tuple[Node, Node]) -> None:
    trainer, actor = pair
    model = torch.nn.Linear(300, 300)
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(300)).sum().backward()
    optimizer.step()
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": 1}
    before = model.weight.detach().clone()
    saving = save(trainer.client, state, "runs/policy.pth", board_type="hex8", num_players=2)
    with torch.no_grad():
        model.weight.zero_()
    version = next(latest(actor.client, "runs/policy.pth", timeout=60))
    assert torch.equal(version.state_dict["model"]["weight"], before)
    assert version.state_dict["step"] == 1
    optimizer.load_state_dict(version.state_dict["optimizer"])
    assert version.artifact.metadata["board_type"] == "hex8"
    assert saving.result(60).artifact.sequence == version.artifact.sequence == 1


def test_tensors_that_share_memory_are_saved_once(pair: tuple[Node, Node], tmp_path: Path) -> None:
    big = torch.arange(1_000_000.0)
    state = OrderedDict(tied=big, same=big, part=big[10:20], turned=big.view(1000, 1000).T, parameter=None)
    state["parameter"] = torch.nn.Parameter(torch.ones(3))
    state._metadata = {"": {"version": 1}}  # type: ignore[attr-defined]  # As `state_dict()` has it.
    save(pair[0].client, state, "tied.pth", folder=tmp_path).result(60)
    assert (tmp_path / "tied.pth").stat().st_size < 5_000_000
    loaded = torch.load(tmp_path / "tied.pth", weights_only=True)
    assert list(loaded) == list(state) and loaded._metadata == {"": {"version": 1}}
    assert all(torch.equal(loaded[name], tensor) for name, tensor in state.items())
    loaded["tied"][12] = 0
    assert loaded["part"][2] == 0


def test_the_format_of_safetensors_is_written_and_read(pair: tuple[Node, Node]) -> None:
    pytest.importorskip("safetensors")
    trainer, actor = pair
    save(trainer.client, {"a": torch.arange(5)}, "plain.safetensors").result(60)
    version = next(latest(actor.client, "plain.safetensors", timeout=60))
    assert version.state_dict["a"].tolist() == [0, 1, 2, 3, 4]
    assert Path(str(version.artifact.path)).read_bytes()[8:9] == b"{"


def test_saves_keep_their_order_and_a_busy_reader_gets_the_last(pair: tuple[Node, Node]) -> None:
    trainer, actor = pair
    weights = {"step": torch.zeros(1000)}
    saved = []
    for _ in range(6):
        weights["step"] += 1
        saved.append(save(trainer.client, weights, "ordered.pth"))
    assert [saving.result(60).artifact.sequence for saving in saved] == [1, 2, 3, 4, 5, 6]
    versions = latest(actor.client, "ordered.pth", timeout=60)
    while (found := next(versions)).artifact.sequence < 6:
        assert found.state_dict["step"][0] == found.artifact.sequence
    assert found.state_dict["step"][0] == 6
    now = latest(actor.client, "ordered.pth", timeout=0)
    assert [version.artifact.sequence for version in now] == [6]
    assert list(now) == []
    weights["step"] += 1
    save(trainer.client, weights, "ordered.pth", copies=1).result(60)
    assert [version.artifact.sequence for version in now] == [7]
    # A memory-mapped version stays intact when newer ones arrive.
    assert found.state_dict["step"].sum() == 6000


def test_snapshot_memory_is_freed_once_written(
    pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    written, write = [], ringgossip.torch._write

    def watched(state: dict[str, torch.Tensor], path: Path) -> None:
        written.append(weakref.ref(state["a"]))
        write(state, path)

    monkeypatch.setattr("ringgossip.torch._write", watched)
    saving = save(pair[0].client, {"a": torch.ones(1000)}, "freed.pth", copies=5, timeout=600)
    until(lambda: written and written[0]() is None, "the copy to be let go")
    assert not saving.done()  # It waits for five copies, which never arrive.
    saving.asked = True  # It fails when the peer stops; that must not be raised in another test's `save`.


def test_background_errors_reach_the_caller(pair: tuple[Node, Node], tmp_path: Path) -> None:
    client = pair[0].client
    (tmp_path / "file").touch()
    saving = save(client, {"a": torch.ones(1)}, "bad.pth", folder=tmp_path / "file")
    until(saving.done, "the save to fail")
    with pytest.raises(OSError, match="file"):
        save(client, {"a": torch.ones(1)}, "another.pth", folder=tmp_path)
    saving = save(client, {"a": threading.get_ident}, "bad.pth", folder=tmp_path, quality=7.0)
    with pytest.raises(UsageError, match="quality"):
        saving.result(60)
    # The error is raised only once.
    save(client, {"a": torch.ones(1)}, "bad.pth", folder=tmp_path).result(60)
    assert {path.name for path in tmp_path.iterdir()} == {"file", "bad.pth"}
    for name in ("../up.pth", "folder/"):
        with pytest.raises(UsageError, match="name"):
            save(client, {}, name)
    with pytest.raises(UsageError, match="is not a peer"):
        save(tmp_path, {}, "a.pth")


def test_a_new_name_for_each_step_leaves_no_threads(pair: tuple[Node, Node]) -> None:
    before = set(threading.enumerate())
    for step in range(5):
        save(pair[0].client, {"a": torch.ones(1)}, f"step-{step}.pth").result(60)
    until(lambda: set(threading.enumerate()) <= before, "the threads of saves to end")


def test_a_version_that_holds_code_is_refused_and_the_next_one_comes(
    pair: tuple[Node, Node], tmp_path: Path
) -> None:
    trainer, actor = pair
    torch.save({"run": subprocess.run}, tmp_path / "mixed.pth")
    trainer.client.publish("models", tmp_path / "mixed.pth")
    versions = latest(actor.client, "mixed.pth", timeout=60)
    with pytest.raises(OperationFailed, match=r"mixed.pth, version 1, cannot be loaded: "):
        next(versions)
    save(trainer.client, {"a": torch.ones(1)}, "mixed.pth")
    assert next(versions).state_dict["a"] == 1


def test_the_weights_of_a_trainer_that_takes_over_are_newer(pair: tuple[Node, Node]) -> None:
    first, second = pair
    for number in range(3):
        save(first.client, {"by": torch.tensor([1, number])}, "handed.pth", copies=1).result(60)
    versions = latest(second.client, "handed.pth", timeout=60)
    assert next(versions).artifact.sequence == 3
    save(second.client, {"by": torch.tensor([2, 0])}, "handed.pth").result(60)
    found = next(versions)
    assert (found.artifact.origin, found.artifact.sequence) == ("node-2", 4)
    assert found.state_dict["by"].tolist() == [2, 0]


def test_the_program_of_the_manual_does_what_it_says(pair: tuple[Node, Node]) -> None:
    [program] = [
        text
        for text in re.findall(r"```python\n(.*?)```", TEXTS["python-api.md"], re.DOTALL)
        if "save(" in text
    ]
    environment = os.environ | {"RINGGOSSIP_DATA": str(pair[0].data)}
    run = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=False
    )
    assert (run.stdout, run.returncode) == ("1\nnow with 1\n", 0), run.stderr


def config(cluster: Cluster, name: str) -> Path:
    """Write and return the node.yaml for an embedded peer."""
    path = cluster.folder / f"{name}.yaml"
    path.write_text(json.dumps(cluster.node(name).keys))  # JSON is YAML.
    return path


@pytest.mark.parametrize("way", ["trio", "asyncio", "thread"])
def test_the_last_save_of_a_program_with_its_own_peer_is_published(cluster: Cluster, way: str) -> None:
    [actor] = cluster.start(1)
    node = config(cluster, "trainer")
    weights = {"a": torch.ones(100_000)}
    saved: list[Saving] = []

    async def train() -> None:
        async with ringgossip.open_peer(node) as peer:
            saved.append(save(peer, weights, "own.pth", copies=1))
            with pytest.raises(UsageError, match="async for"):
                iter(latest(peer, "own.pth"))
            async for version in latest(peer, "own.pth", timeout=60):
                assert torch.equal(version.state_dict["a"], torch.ones(100_000))
                break
            saved.append(save(peer, weights | {"b": torch.ones(1)}, "own.pth", copies=1))

    if way == "thread":
        with ringgossip.run_in_thread(node) as peer:
            saved.append(save(peer, weights, "own.pth", copies=1))
            assert torch.equal(next(latest(peer, "own.pth", timeout=60)).state_dict["a"], weights["a"])
            saved.append(save(peer, weights | {"b": torch.ones(1)}, "own.pth", copies=1))
    elif way == "trio":
        trio.run(train)
    else:
        asyncio.run(train())
    assert [saving.result(0).holders for saving in saved] == [("node-1",)] * 2
    assert "b" in next(latest(actor.client, "own.pth", timeout=60)).state_dict


@pytest.mark.parametrize("moment", ["wait_for", "is_zipfile"])
def test_weights_match_their_version_when_a_newer_one_races(pair, monkeypatch, moment):
    (trainer, actor), name = pair, f"overtaken-{moment}.pth"
    owner = type(actor.client) if moment == "wait_for" else ringgossip.torch.zipfile
    real = getattr(owner, moment)

    def overtaken(*given, **named):
        answer = real(*given, **named)
        monkeypatch.undo()
        save(trainer.client, {"step": torch.tensor(2)}, name, copies=1).result(60)
        return answer

    save(trainer.client, {"step": torch.tensor(1)}, name, copies=1).result(60)
    monkeypatch.setattr(owner, moment, overtaken)
    found = next(latest(actor.client, name, timeout=60))
    assert (found.artifact.sequence, found.state_dict["step"]) == (2, 2)
