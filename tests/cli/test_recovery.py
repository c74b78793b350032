"""The guide `recovery`: its commands, run in folders that stand for machines."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from ringgossip import connect
from ringgossip._base.locations import default_data
from ringgossip.cli.earlier_cluster import check_replacement
from ringgossip.config import ShareFolder
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import UsageError
from ringgossip.folders.writing.ledger import Ledger, read_entries
from ringgossip.identity.authority import create_cluster, enroll
from ringgossip.identity.tokens import make_token
from ringgossip.protocol.catalog.delivered import DeliveredPath
from tests.helpers.forked import Forked
from tests.helpers.manual import DATA_FOLDER, REPOSITORY, blocks
from tests.helpers.waiting import until

LINES = "".join(blocks("back-up-keys-and-recover.md", "bash")).splitlines()
[BACK_UP], [UNPACK], [RESTORE, START], [MOVE] = (
    [line for line in LINES if words in line]
    for words in ("tar czf", "tar xzf", "ringgossip start", "--move")
)


class Machine:
    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder, self.data, self.model = folder, folder / "data", folder / "checkpoints/model.pth"
        self.process: Forked | None = None

    def run(self, line: str) -> None:
        line = line.replace(DATA_FOLDER, "data").replace("~", str(self.folder))
        subprocess.run(["sh", "-c", line], cwd=self.folder, check=True)

    def start(self, line: str) -> None:
        log = self.folder / "log"
        words = [*line.removeprefix("ringgossip ").split(), "--data", "data", "--listen", "127.0.0.1:0"]
        process = self.process = Forked(words, log, log, cwd=self.folder, constants={})
        until(lambda: "ready: " in log.read_text() or process.poll() is not None)
        assert process.poll() is None, log.read_text()

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Machine]]:
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY), prepend=os.pathsep)
    made = [Machine(tmp_path / name) for name in ("first", "player", "second", "third")]
    yield made
    for machine in made:
        machine.kill()


def exchange(trainer: Machine, player: Machine) -> None:
    """Wait until a new checkpoint has reached the player, and its games the trainer."""
    content = os.urandom(1000)
    trainer.model.with_suffix(".tmp").write_bytes(content)
    trainer.model.with_suffix(".tmp").rename(trainer.model)
    until(lambda: player.model.exists() and player.model.read_bytes() == content)
    until(lambda: list(trainer.folder.glob("games/*/selfplay.jsonl")))


@pytest.mark.slow
def test_player_follows_a_restored_trainer_and_then_a_new_cluster(machines: list[Machine]) -> None:
    first, player, second, third = machines
    # The token's own end passes at once, as in a backup that is older than 30 days.
    create_cluster(first.data / "authority", "ringrift")
    enroll(first.data / "authority", "a", first.data / "credentials")
    token = make_token(first.data / "authority", validity=0.1, seeds=("127.0.0.1:1",))
    (first.data / "join.token").write_text(token.text())
    first.start(START)
    shutil.copy(first.data / "join.token", player.folder)
    (player.folder / "node.yaml").write_text("deliver: [{kind: models, folder: linked, link: true}]")
    linked = player.folder / "linked/model.pth"
    player.start(MOVE.replace("--move", ""))
    (player.folder / "games/selfplay.jsonl").write_text('{"winner": 1}\n')
    exchange(first, player)
    first.run(BACK_UP)
    first.kill()

    shutil.copy(first.folder / "cluster.tgz", second.folder)
    second.run(UNPACK)
    second.start(RESTORE)
    shutil.copy(second.data / "join.token", player.folder)
    exchange(second, player)
    until(lambda: linked.exists() and linked.read_bytes() == second.model.read_bytes())
    second.kill()

    third.start(START)
    player.kill()
    shutil.copy(third.data / "join.token", player.folder)
    orphan = player.data / "replicas/games/gone/old.jsonl"
    orphan.parent.mkdir(parents=True)
    orphan.write_text("{}\n")
    player.start(MOVE)
    [replica] = player.data.glob("former.*/models/a/model.pth")
    assert replica.read_bytes() == player.model.read_bytes() == second.model.read_bytes()
    assert linked.is_symlink() and linked.read_bytes() == replica.read_bytes()
    exchange(third, player)
    until(lambda: linked.read_bytes() == third.model.read_bytes())
    assert "was lost" not in (player.folder / "log").read_text()
    with connect(player.data) as client:
        assert [short["artifact"] for short in client.drain(60).below] == ["games/gone/old.jsonl"]
        orphan.unlink()
        assert client.drain(60).complete


def test_several_folders_read_a_former_ledger_at_once(tmp_path: Path) -> None:
    file = tmp_path / "ledger.db"
    with closing(Ledger(file)) as ledger:
        ledger.put("model.pth", DeliveredPath(ArtifactKey("models", "a", "model.pth"), 1, 1))
    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(read_entries, [file] * 100))


def test_backup_names_the_default_data_folder_of_a_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 4242)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    assert DATA_FOLDER in BACK_UP
    assert Path(DATA_FOLDER).expanduser() == default_data()


def test_backup_is_private(tmp_path: Path) -> None:
    machine = Machine(tmp_path / "a")
    for name in ("authority", "credentials", "join.token"):
        (machine.data / name).mkdir(parents=True)
    machine.run(BACK_UP)
    assert (machine.folder / "cluster.tgz").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("case", ["new time", "old time", "only the index is lost", "first start"])
def test_replacement_refuses_models_of_unknown_age(tmp_path: Path, case: str) -> None:
    model = tmp_path / "checkpoints/model.pth"
    model.parent.mkdir()
    model.write_text("old")
    if case != "first start":
        (tmp_path / "join.token").touch()
    if case == "old time":
        os.utime(model, (1, 1))
    if case == "only the index is lost":
        (tmp_path / "replicas").mkdir()
    share = ShareFolder(kind="models", folder=model.parent, mirror=True)
    with pytest.raises(UsageError, match="old copy") if case == "new time" else nullcontext():
        check_replacement(SimpleNamespace(data=tmp_path, share=[share]))
