"""A truncated file never replaces a whole one. Real peers with default settings, in virtual time."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
import trio

from ringgossip.checkpoints.truncated_models import check_save
from ringgossip.folders.publishing.save_checks import Expectation
from tests.helpers.formats import written
from tests.helpers.mirrors.mirror_run import REST, Run, on_peers, restart, write
from tests.helpers.virtual.quiet import until_quiet

pytestmark = [pytest.mark.slow, pytest.mark.release]

SHARED = [{"kind": "dataset"}]


def delivered(run: Run, name: str) -> bytes | None:
    path = run.b.inbox / run.folder.name / name
    return path.read_bytes() if path.exists() else None


def skipped(run: Run) -> set[str]:
    return {Path(file["path"]).name for file in run.a.peer.status()["shared"]["files"]}


def sample(run: Run, name: str) -> bytes:
    run.folder.mkdir(exist_ok=True)
    return written(run.a.work, name)


async def overwrite_with_a_part(run: Run) -> None:
    for name in ("table.parquet", "model.onnx", "model.gguf", "arrays.npz"):
        whole = sample(run, name)
        await write(run, name, whole)
        for length in (len(whole) // 2, 0):
            await write(run, name, whole[:length])
            await trio.sleep(120)
            assert delivered(run, name) == whole and skipped(run) == {name}
        await write(run, name, later := sample(run, "model.safetensors"))
        await trio.sleep(60)
        assert delivered(run, name) == later and not skipped(run)


test_truncated_model_leaves_the_whole_one = on_peers()(overwrite_with_a_part)
test_truncated_file_of_a_data_set_too = on_peers("dataset", share=SHARED)(overwrite_with_a_part)
test_truncated_file_of_a_mirrored_data_set_too = on_peers("dataset")(overwrite_with_a_part)


@on_peers("dataset")
async def test_truncated_file_holds_back_only_itself(run: Run) -> None:
    whole = sample(run, "arrays.npz")
    for step, content in enumerate([whole, whole, whole[:1000]]):
        (run.folder / f"labels-{step}.txt").write_text("labels")
        await write(run, f"part-{step}.npz", content)
    assert delivered(run, "labels-2.txt") == b"labels"
    assert delivered(run, "part-2.npz") is None and skipped(run) == {"part-2.npz"}


async def grow_side_by_side(run: Run) -> None:
    archive = sample(run, "shard.tar")
    logs = {"train.log": b"loss 1\n", "rows.json": b'1}\n{"loss": ', "events.out.tfevents": bytes(8) + b"{"}
    (run.folder / "rows.json").write_bytes(b'{"loss": ')
    with closing(sqlite3.connect(run.folder / "study.db", isolation_level=None)) as database:
        database.execute("CREATE TABLE trials(value)")
        for offset in range(0, 300 * 50, 300):
            database.execute("INSERT INTO trials VALUES (1)")
            for name, more in (logs | {"shard.tar": archive[offset : offset + 300]}).items():
                with (run.folder / name).open("ab") as file:
                    file.write(more)
            await trio.sleep(2)
        assert run.listed() == {*logs, "study.db"} and not skipped(run)
    await write(run, "shard.tar", archive)
    assert delivered(run, "shard.tar") == archive


test_logs_travel_while_an_archive_waits_for_its_end = on_peers("dataset", share=SHARED)(grow_side_by_side)
test_logs_of_a_mirror_do_too = on_peers("dataset")(grow_side_by_side)


@on_peers("dataset", share=SHARED)
async def test_publish_overrides_the_verdict_for_good(run: Run) -> None:
    await write(run, "arrays.npz", part := sample(run, "arrays.npz")[:1000])
    await run.a.peer.publish("dataset", run.folder / "arrays.npz")
    await until_quiet(REST)
    assert delivered(run, "arrays.npz") == part and not skipped(run)
    await run.a.stop()
    await restart(run)
    assert not skipped(run)


@on_peers("files")
async def test_files_are_sent_unchecked(run: Run) -> None:
    await write(run, "arrays.npz", part := sample(run, "arrays.npz")[:1000])
    assert delivered(run, "arrays.npz") == part


@on_peers("npz", share=[{"kind": "npz", "folders": True}])
async def test_folder_of_arrays_stays_with_a_truncated_file(run: Run) -> None:
    (run.folder / "set").mkdir(parents=True)
    await write(run, "set/array.npy", whole := sample(run, "array.npy"))
    await write(run, "set/array.npy", whole[:1000])
    await trio.sleep(60)
    assert delivered(run, "set/array.npy") == whole and skipped(run) == {"set"}


def test_one_value_anywhere_makes_a_file_not_blank(tmp_path: Path) -> None:
    def parts(content: bytes) -> bytes:
        (tmp_path / "weights").write_bytes(content)
        return check_save(tmp_path, Expectation("step-1/", None, is_checkpoint=True))[0]

    assert parts(bytes(1 << 20)) != parts(bytes(300_000) + b"\1" + bytes(300_000)) == parts(b"\1")
