"""Run the programs of the recipes page unmodified, with real torch."""

import random
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from importlib.resources import files
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ringgossip.torch import latest
from tests.helpers.cluster import Cluster, Node, _environment
from tests.helpers.games import add_games, create_games_db
from tests.helpers.layouts.replay import Folder
from tests.helpers.lazy_torch import needs_torch, torch
from tests.helpers.manual import TEXTS
from tests.helpers.waiting import TIMEOUT, until

pytestmark = needs_torch

EXAMPLES = files("ringgossip.examples")
PROGRAMS = {
    name: text
    for text, name in re.findall(r"```python\n(# (\w+)\.py.*?)```", TEXTS["example-programs.md"], re.DOTALL)
}


class Programs:
    """Starts the page's programs next to nodes, and kills them on close."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._running: list[subprocess.Popen[bytes]] = []

    def start(self, name: str, node: Node, *arguments: object) -> subprocess.Popen[bytes]:
        """Start the program `name`, connected to `node`."""
        folder = self._folder / f"{node.name}-{name}-{len(self._running)}"
        folder.mkdir()
        environment = {"RINGGOSSIP_DATA": str(node.data), "HF_HUB_OFFLINE": "1"}
        with (folder / "out").open("wb") as out:
            process = subprocess.Popen(
                [sys.executable, "-m", f"ringgossip.examples.{name}", *map(str, arguments)],
                cwd=folder, stdout=out, stderr=out, env=_environment() | environment,
            )  # fmt: skip
        self._running.append(process)
        return process

    def said(self, name: str) -> str:
        """Return what all programs of this name have printed."""
        return "".join(path.read_text() for path in sorted(self._folder.glob(f"*-{name}-*/out")))

    def close(self) -> None:
        for process in self._running:
            process.kill()
            process.wait()


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    folder = tmp_path / "programs"
    folder.mkdir()
    running = Programs(folder)
    yield running
    running.close()


@pytest.mark.release
def test_workers_play_with_each_checkpoint_of_a_trainer(cluster: Cluster, programs: Programs) -> None:
    trainer, player = cluster.start(2)
    spawned = programs.start("selfplay", player, "spawn", 1, 1)
    forked = programs.start("selfplay", player, "fork", 2, 1)
    training = programs.start("train", trainer, 3)
    assert training.wait(180) == 0, programs.said("train")
    assert spawned.wait(180) == forked.wait(180) == 0, programs.said("selfplay")
    assert "epoch 2: loss" in programs.said("train") and "version 3" in programs.said("train")
    assert len(re.findall(r"worker \d plays with version [123]\n", programs.said("selfplay"))) == 3


def test_a_spot_instance_ends_only_when_its_last_checkpoint_is_elsewhere(
    cluster: Cluster, programs: Programs, tmp_path: Path
) -> None:
    notice = tmp_path / "going"
    safe = cluster.node("safe").start()
    spot = cluster.node("spot", termination={"file": str(notice), "every_seconds": 0.2}).start()
    until(lambda: safe.sees(["spot"]) and spot.sees(["safe"]), "both to see each other")
    process = programs.start("spot", spot)
    until(lambda: "training" in programs.said("spot") or process.poll() is not None, "the program to train")
    assert process.poll() is None, programs.said("spot")
    notice.touch()
    assert process.wait(TIMEOUT) == 0, programs.said("spot")
    assert re.search(r"\d+ steps are safe on safe\n", programs.said("spot"))
    assert safe.catalog()["models/spot/last.pth"].complete


def test_a_trainer_learns_from_each_game_that_arrives(
    cluster: Cluster, programs: Programs, tmp_path: Path
) -> None:
    trainer = cluster.node("trainer", role="training", collect=True).start()
    player = cluster.node("player").start()
    learning = programs.start("learn", trainer, 30)
    generator = random.Random(3)
    with closing(create_games_db(tmp_path / "selfplay.db")) as database:
        for new, total in ((20, 20), (10, 30)):
            add_games(database, new, generator)
            player.client.publish("games", tmp_path / "selfplay.db", board_type="hex8", num_players=2)
            line = f"{total} games\n"
            until(lambda line=line: line in programs.said("learn") or learning.poll() is not None, line)
    assert learning.wait(TIMEOUT) == 0, programs.said("learn")


@pytest.mark.release
def test_an_actor_plays_with_the_last_weights_of_a_learner(cluster: Cluster, programs: Programs) -> None:
    learner, player = cluster.start(2)
    actor = programs.start("actor", player, 20)
    assert programs.start("learner", learner, 20).wait(180) == 0, programs.said("learner")
    assert actor.wait(180) == 0, programs.said("actor")
    assert programs.said("actor").endswith("plays with version 20\n")


# The frameworks are large: `pip install -e '.[recipes]'` brings them.


@pytest.mark.release
def test_what_lightning_saves_is_published(cluster: Cluster, programs: Programs) -> None:
    pytest.importorskip("lightning")
    trainer, player = cluster.start(2)
    training = programs.start("lightning_train", trainer, 3)
    assert training.wait(300) == 0, programs.said("lightning_train")
    assert "epoch=2.ckpt is version 3" in programs.said("lightning_train")
    versions = latest(player.client, "lightning.ckpt", timeout=60)
    while (found := next(versions)).artifact.sequence < 3:
        pass
    assert found.state_dict["epoch"] == 2
    assert found.state_dict["state_dict"]["layer.weight"].shape == (8, 64)


@pytest.mark.release
def test_what_the_trainer_of_hugging_face_saves_is_published(cluster: Cluster, programs: Programs) -> None:
    pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    trainer, player = cluster.start(2)
    training = programs.start("huggingface_train", trainer, 4)
    assert training.wait(300) == 0, programs.said("huggingface_train")
    assert "run/checkpoint-4 is version 2" in programs.said("huggingface_train")
    player.client.wait_for("models", "llama/", newer_than=1, timeout=60)
    assert programs.start("huggingface_load", player).wait(300) == 0, programs.said("huggingface_load")
    assert re.search(r"version 2 has \d+ parameters", programs.said("huggingface_load"))


@pytest.mark.release
def test_the_callback_for_ray_publishes_a_checkpoint(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Use Ray's classes without starting Ray, whose processes probe external network routes."""
    train = pytest.importorskip("ray.train")
    trainer, player = cluster.start(2)
    monkeypatch.setenv("RINGGOSSIP_DATA", str(trainer.data))
    space: dict[str, Any] = {}
    exec(PROGRAMS["ray_callback"], space)
    [callback] = space["run_config"].callbacks
    (tmp_path / "checkpoint").mkdir()
    torch.save({"a": torch.ones(3)}, tmp_path / "checkpoint" / "model.pt")
    callback.after_report(None, [{}], None)
    callback.after_report(None, [{}], train.Checkpoint.from_directory(tmp_path / "checkpoint"))
    [artifact] = player.client.artifacts("models")
    assert torch.load(Path(str(artifact.path), "model.pt"), weights_only=True)["a"].tolist() == [1, 1, 1]


COMMITTING = {
    "torch": "import torch, commit_loop; net = torch.nn.Linear(2, 2)\n"
    "commit_loop.save(net, torch.optim.Adam(net.parameters()), 'checkpoints')",
    "transformers": "from commit_huggingface import Commit\n"
    + (EXAMPLES / "huggingface_train.py")
    .read_text()
    .replace("[Publish()]", "[Commit()]")
    .replace('"run"', '"checkpoints", save_total_limit=1'),
    "lightning": "from commit_lightning import Committed\n"
    + (EXAMPLES / "lightning_train.py")
    .read_text()
    .replace("[Published()]", "[]")
    .replace("[ModelCheckpoint(", "[Committed(save_last=True, "),
}


@pytest.mark.release
@pytest.mark.parametrize("framework", COMMITTING)
def test_reader_gets_the_committed_folder_and_training_outlasts_the_peer(cluster, tmp_path, framework):
    pytest.importorskip(framework)
    (saved := tmp_path / "checkpoints").mkdir()
    share = {"kind": "models", "folder": str(saved), "mirror": True, "commits": True}
    trainer = cluster.node("trainer", share=[share]).start()
    cluster.node("player", deliver=[{"kind": "models", "folder": str(tmp_path / "in")}]).start()
    for name, text in PROGRAMS.items():
        (tmp_path / f"{name}.py").write_text(text)

    def train() -> str:
        environment = _environment() | {"RINGGOSSIP_DATA": str(trainer.data), "HF_HUB_OFFLINE": "1"}
        command = [sys.executable, "-c", COMMITTING[framework], "4"]
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True
        ).stderr

    assert "not committed" not in train() and Folder(saved).files
    until(lambda: Folder(tmp_path / "in").files == Folder(saved).files, "the last commit")
    trainer.stop()
    assert "not committed" in train()


def recipe(
    name: str, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> tuple[dict[str, Any], list[list[str]]]:
    """Return the names that a recipe defines, and a list that gets the folder's entries at each commit."""
    commits, space = [], {"__name__": __name__}

    def commit(path: str) -> None:
        assert Path(path) == folder
        commits.append(sorted(entry.name for entry in folder.iterdir()))

    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setitem(sys.modules, "committing", SimpleNamespace(commit=commit))
    exec(PROGRAMS[name], space)
    return space, commits


LIGHTNING_SAVES = {  # options of the callback and of the trainer, and the commits of two epochs of four steps
    "epochs": ({}, {}, [["step=4.ckpt"], ["step=8.ckpt"]]),
    "steps": ({"every_n_train_steps": 5, "save_last": True}, {}, [["last.ckpt", "step=5.ckpt"]]),
    "validations": ({}, {"val_check_interval": 3}, [["step=3.ckpt"], ["step=7.ckpt"]]),
    "end": ({"every_n_train_steps": 99, "save_last": True}, {}, [["last.ckpt"]]),
    "exception": ({"save_on_exception": True}, {}, [["step=2.ckpt"]]),
    "by hand": ({"save_top_k": 0}, {}, [["own.ckpt"]]),
}


@pytest.mark.release
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("way", LIGHTNING_SAVES)
def test_each_save_of_lightning_is_one_commit(way, tmp_path, monkeypatch):
    lightning = pytest.importorskip("lightning")
    from lightning.pytorch.demos.boring_classes import BoringModel

    class Model(BoringModel):
        def on_train_batch_start(self, batch, index):
            if self.global_step == 2 and way == "by hand":
                self.trainer.save_checkpoint(tmp_path / "own.ckpt", weights_only=True)
            if self.global_step == 2 and way == "exception":
                raise MemoryError

    space, commits = recipe("commit_lightning", tmp_path, monkeypatch)
    saving, training, expected = LIGHTNING_SAVES[way]
    callback = space["Committed"](dirpath=tmp_path, filename="{step}", **saving)
    limits = {"max_epochs": 2, "limit_train_batches": 4, "limit_val_batches": 1}
    with suppress(MemoryError):
        lightning.Trainer(accelerator="cpu", logger=False, callbacks=[callback], **limits, **training).fit(
            Model()
        )
    assert commits == expected
    assert callback.state_key == space["ModelCheckpoint"](**saving).state_key


@pytest.mark.release
@pytest.mark.filterwarnings("ignore")
def test_saves_of_the_trainer_without_on_save_are_committed(tmp_path, monkeypatch):
    transformers = pytest.importorskip("transformers")
    space, commits = recipe("commit_huggingface", tmp_path, monkeypatch)
    config = transformers.LlamaConfig(
        vocab_size=16, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2
    )
    trainer = space["CommittingTrainer"](
        transformers.AutoModelForCausalLM.from_config(config),
        transformers.TrainingArguments(
            str(tmp_path), max_steps=9, use_cpu=True, report_to="none", enable_jit_checkpoint=True
        ),
        train_dataset=[{"input_ids": torch.arange(16), "labels": torch.arange(16)}] * 64,
        callbacks=[space["Commit"]()],
    )
    [jit] = [callback for callback in trainer.callback_handler.callbacks if hasattr(callback, "jit_manager")]
    jit.jit_manager.is_checkpoint_requested = True  # as three seconds after SIGTERM
    trainer.train()
    assert commits == [["checkpoint-0"]]
    trainer.save_model()
    assert "model.safetensors" in commits[1]
