"""A drain publishes and copies what shared folders hold at that moment."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.config import ShareFolder
from ringgossip.folders.sharing.scanning import selected_among
from ringgossip.service.host import open_peer
from tests.helpers.peer_configs import config as config
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.trio


@pytest.mark.essential
@pytest.mark.slow
async def test_drain_copies_the_last_games_files_and_sidecars(config, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("ringgossip.protocol.catalog.authorship.ALONE", 0.1)
    folder = tmp_path / "shared"
    folder.mkdir()
    share = (
        ShareFolder(kind="games", folder=folder, match="*.db"),
        ShareFolder(kind="games", folder=folder, match="*.jsonl"),
        ShareFolder(kind="models", folder=folder, match="*.bin", settle_seconds=0.3, sidecars=(".sha256",)),
        ShareFolder(kind="models", folder=folder, match="*.slow", settle_seconds=3600),
    )
    with closing(sqlite3.connect(folder / "own.db", isolation_level=None)) as games:
        games.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games(game_id INTEGER PRIMARY KEY)")
        games.execute("INSERT INTO games VALUES (1)")
        (folder / "own.jsonl").write_text('{"game_id": 1}\n')
        async with (
            open_peer(config("alice", want=())) as stays,
            open_peer(config("bob", stays.address, share=share, min_interval_seconds=3600)) as leaves,
        ):
            await until_async(lambda: len(stays.artifacts("games")) == 2, "the first versions")
            games.execute("INSERT INTO games VALUES (2)")
            with (folder / "own.jsonl").open("a") as lines:
                lines.write('{"game_id": 2}\n')
            (folder / "last.bin").write_bytes(b"weights")
            (folder / "last.bin.sha256").write_text("hash")
            (folder / "torn.slow").write_bytes(b"half")

            result = await leaves.drain(TIMEOUT)

            held = {one.name: Path(one.path) for one in stays.artifacts(complete=True)}
            assert held.keys() == {"own.db", "own.jsonl", "last.bin", "last.bin.sidecars"}
            with closing(sqlite3.connect(f"file:{held['own.db']}?immutable=1", uri=True)) as copy:
                assert copy.execute("SELECT count(*) FROM games").fetchone() == (2,)
            assert held["own.jsonl"].read_text().count("\n") == 2
            assert (result.complete, result.unpublished) == (False, (str(folder / "torn.slow"),))
            assert "torn.slow could be published" in caplog.text


@pytest.mark.slow
async def test_sidecar_of_a_model_that_is_copied_back_is_no_problem(config, tmp_path, publishes_at_once):
    (folder := tmp_path / "shared").mkdir()
    (folder / "net.bin").write_bytes(b"weights")
    (folder / "net.bin.sha256").write_text("hash")
    share = ShareFolder(
        kind="models", folder=folder, match="*.bin", settle_seconds=0.3, sidecars=(".sha256",)
    )
    async with (
        open_peer(config("alice", want=("models",))) as stays,
        open_peer(config("bob", stays.address, share=(share,))) as leaves,
    ):
        await until_async(lambda: len(stays.artifacts(complete=True)) == 2, "the model and its sidecar")
        (folder / "net.bin").unlink()
        (folder / "net.bin").write_bytes(b"weights")
        assert (await leaves.drain(TIMEOUT)).complete
        assert "older than" not in str(leaves.status()["shared"])


async def test_drain_is_incomplete_while_a_shared_file_is_refused(config, tmp_path, publishes_at_once):
    folder = tmp_path / "shared"
    folder.mkdir()
    (folder / "damaged.npz").write_bytes(b"no archive")
    (folder / "withdrawn.bin").write_bytes(b"weights")
    (folder / "outside.bin").symlink_to(__file__)
    share = (
        ShareFolder(kind="npz", folder=folder, match="*.npz", settle_seconds=0),
        ShareFolder(kind="models", folder=folder, match="*.bin", settle_seconds=0),
        ShareFolder(kind="games", folder=tmp_path / "never-created"),
    )
    settings, skipped = (
        config("alice", share=share, copies=0),
        [folder / "damaged.npz", folder / "outside.bin"],
    )
    async with open_peer(settings) as peer:
        result = await peer.drain(TIMEOUT)
        assert (result.complete, result.unpublished) == (False, tuple(map(str, skipped)))
        await peer.withdraw("models/alice/withdrawn.bin")
        (folder / "withdrawn.bin").touch()
        for path in skipped:
            path.unlink()
        assert (await peer.drain(TIMEOUT)).complete


@pytest.mark.parametrize(("hidden", "is_complete"), [("train.csv", True), ("best.pth", False)])
async def test_link_fails_a_drain_only_if_it_hides_a_selected_file(config, tmp_path, hidden, is_complete):
    folder, outside = tmp_path / "shared", tmp_path / "outside"
    folder.mkdir(), outside.mkdir()
    (outside / hidden).touch()
    (folder / "data").symlink_to(outside)
    share = ShareFolder(kind="models", folder=folder, match="*.pth")
    async with open_peer(config("alice", share=(share,))) as peer:
        assert (await peer.drain(TIMEOUT)).complete == is_complete


async def test_unreadable_folder_matters_only_if_it_could_hold_a_selected_file(tmp_path):
    names = ["lost+found", "private", "run-1"]
    for name in names:
        (tmp_path / name).mkdir()
    for match, expected in (("run-*/*.pth", ["run-1"]), ("*.pth", ["private", "run-1"])):
        assert selected_among(ShareFolder(kind="models", folder=tmp_path, match=match), names) == expected


async def test_drain_names_collected_games_and_the_authority(config):
    settings = config("alice")
    files = [settings.data / "collected/hex8_2p.db", settings.data / "authority/key"]
    files.append(settings.data / "former.ringrift.1/index.db")
    async with open_peer(settings) as peer:
        assert (await peer.drain(TIMEOUT)).not_covered == ()
        for file in files:
            file.parent.mkdir(exist_ok=True)
            file.touch()
        result = await peer.drain(TIMEOUT)
        assert (result.complete, result.not_covered) == (True, tuple(str(file.parent) for file in files))


@pytest.mark.parametrize("is_reused_first", [True, False])
async def test_offloaded_model_outlives_its_last_holder_and_its_name(
    config, tmp_path, publishes_at_once, is_reused_first
):
    path = tmp_path / "final.bin"
    path.write_bytes(b"offloaded")
    trainer_config = config("alice")

    async def reuse_name():
        path.write_bytes(b"the next run")
        await trainer.publish("models", path)

    async with open_peer(trainer_config) as trainer:
        async with open_peer(config("bob", trainer.address, want=("models",))) as player:
            await trainer.publish("models", path, copies=1, timeout=TIMEOUT)
            sequence = (await trainer.offload("models", path, copies=1, timeout=TIMEOUT))["sequence"]
            await until_async(lambda: player.artifacts()[0].holders == ("bob",), "the trainer to let go")
            if is_reused_first:
                await reuse_name()
                await player.wait_for("models", path.name, version=sequence + 1, timeout=TIMEOUT)
            assert (await player.drain(TIMEOUT)).complete
        if not is_reused_first:
            assert not path.exists()
            await reuse_name()
    async with open_peer(trainer_config) as trainer:
        found = await trainer.wait_for("models", path.name, version=sequence, timeout=TIMEOUT)
        assert Path(found.path).read_bytes() == b"offloaded"
