"""Nodes that deliver into the folder that they share, as real peers in virtual time."""

import shutil
from pathlib import Path
from random import Random

import pytest
import trio

from ringgossip.errors import OperationFailed, TimedOut
from ringgossip.runtime.engine import Engine
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import FILES, MODELS, Start, everything, on, save, tree
from tests.helpers.virtual.scenarios import MIRROR as SPOT

pytestmark = pytest.mark.slow

TRAINER = {"share": [MODELS | {"mirror": True, "folders": True}], "deliver": [MODELS]}


def authors(machine: Machine) -> set[str]:
    return {one.origin for one in machine.peer.artifacts(unlisted=True)}


@on(a=TRAINER, b=TRAINER)
async def test_checkpoint_deleted_file_by_file_stays_away_until_it_is_asked_for(start: Start, a, b) -> None:
    await save(a, "models/c-1/x", "models/c-1/y", "models/c-2/x")
    (b.work / "models/c-1/x").unlink()
    await until_quiet()
    shutil.rmtree(b.work / "models/c-1")
    await until_quiet()
    await b.stop()
    await start(b)
    assert await everything(b) == ["c-2"] and tree(b) == ["models/c-2/x"]
    assert await everything(a) == ["c-1", "c-2"] and authors(a) == {"a"}
    await b.peer.wait_for("models", "c-1", delivered=True)
    assert tree(b) == tree(a)


@pytest.mark.essential
@on(a=TRAINER, b=TRAINER)
async def test_deletion_that_was_not_seen_is_undone(start: Start, a, b) -> None:
    await save(a, "models/c-1/x", "models/c-1/y", "models/c-2/x")
    await b.stop()
    (b.work / "models/c-1/x").unlink()
    shutil.rmtree(b.work / "models/c-2")
    await start(b)
    await until_quiet()
    assert tree(b) == tree(a)


@on(a=TRAINER, b=TRAINER)
async def test_wait_for_all_refills_an_emptied_folder_except_for_what_the_program_deleted(
    start: Start, a, b
) -> None:
    await save(a, "models/c-1/x", "models/c-2/x", "models/c-3/x")
    shutil.rmtree(a.work / "models/c-3")
    await until_quiet()
    await a.stop()
    shutil.rmtree(a.work)
    await start(a)
    assert await everything(a) == ["c-1", "c-2"] and tree(a) == ["models/c-1/x", "models/c-2/x"]


@on(a={"share": [MODELS]}, b={"deliver": [MODELS], "bandwidth": {"receive_bytes_per_second": 20_000}})
async def test_wait_for_all_fails_on_what_is_lost(start: Start, a, b) -> None:
    (a.work / "models/large").write_bytes(Random(0).randbytes(5_000_000))
    await until_quiet()
    with pytest.raises(TimedOut, match="large is missing: it has not arrived"):
        await b.peer.wait_for_all("models", timeout=2)
    await a.stop()
    with pytest.raises(OperationFailed, match="large is missing: no living node holds it"):
        await b.peer.wait_for_all("models", timeout=300)


@on(a={"share": [MODELS]}, b={"deliver": [MODELS | {"once": True, "link": True}]})
async def test_inbox_gets_copies_instead_of_links(start: Start, a, b) -> None:
    await save(a, "models/candidate", text="judged")
    accepted = (b.work / "models/candidate").rename(b.work / "accepted")
    await save(a, "models/candidate", text="never judged")
    assert accepted.read_text() == "judged"


@on(a={"share": [FILES], "deliver": [FILES | {"by_node": True}]}, b={"share": [FILES]})
async def test_own_file_is_not_delivered_beside_its_original(start: Start, a, b) -> None:
    await save(a, "files/ours")
    await save(b, "files/theirs")
    assert tree(a) == ["files/b/theirs", "files/ours"]
    assert (await a.peer.wait_for("files", "ours", delivered=True)).path == str(a.work / "files/ours")


@on(a={"deliver": [FILES]}, b={"share": [FILES]}, c={"share": [FILES]})
async def test_log_does_not_fall_back_to_its_beginning(start: Start, a, b, c) -> None:
    await save(b, "files/log", text="1\n")
    await b.stop(cleanly=True)
    await save(c, "files/log", text="1\n2\n")
    await start(b)
    await c.stop(cleanly=True)
    await until_quiet()
    assert (a.work / "files/log").read_text() == "1\n2\n"
    with (b.work / "files/log").open("a") as log:
        log.write("other\n")
    await until_quiet()
    assert (a.work / "files/log").read_text() == "1\nother\n"


@on(a={"share": [FILES]}, b={"deliver": [FILES]})
async def test_longer_file_of_a_restored_machine_replaces_only_what_it_continues(start: Start, a, b) -> None:
    await save(a, "files/forked", "files/continued", text="1\n")
    await a.stop(cleanly=True)
    backup = shutil.copytree(a.data, a.disk / "backup")
    await start(a)
    await save(a, "files/forked", "files/continued", text="1\n2\n")
    await a.stop()
    shutil.rmtree(a.data)
    backup.rename(a.data)
    await save(a, "files/forked", text="1\n3\n4\n")
    await save(a, "files/continued", text="1\n2\n3\n")
    for name in tree(a):
        virtual_time.touch(a.work / name)
    await start(a)
    await until_quiet()
    await until_quiet()
    assert [(b.work / one).read_text() for one in tree(b)] == ["1\n2\n3\n", "1\n3\n4\n"]
    [kept] = b.peer.status()["kept"]["versions"]
    assert "/forked@" in kept["artifact"] and "restored" in kept["reason"]
    assert (b.data / "replicas" / kept["artifact"]).read_text() == "1\n2\n"


@on(a={"share": [FILES | {"settle_seconds": 0}]}, b={"deliver": [FILES]})
async def test_restored_log_is_a_leftover_although_the_catalog_roots_agree(start: Start, a, b) -> None:
    await save(a, "files/log", text="1\n")
    await a.stop(cleanly=True)
    backup = shutil.copytree(a.disk, a.disk.with_name("backup"))
    await start(a)
    await save(a, "files/log", text="1\n2\n")
    await a.stop(cleanly=True)
    shutil.rmtree(a.disk)
    backup.rename(a.disk)
    await start(a)
    await until_quiet()
    assert "is a leftover" in str(a.peer.status()["problems"])
    assert (b.work / "files/log").read_text() == "1\n2\n"
    (a.work / "files/log").unlink()
    await until_quiet()
    assert "is a leftover" not in str(a.peer.status()["problems"])


@on(a={"share": [MODELS]}, b={"share": [MODELS | {"settle_seconds": 0}], "deliver": [MODELS]})
async def test_deliveries_are_not_published_after_their_folder_has_moved(start: Start, a, b) -> None:
    await save(a, "models/best", text="one")
    shutil.copytree(b.work / "models", b.disk / "larger")
    shutil.rmtree(b.work / "models")
    (b.work / "models").symlink_to(b.disk / "larger")
    await trio.sleep(90)  # The scanner follows the link before the next delivery does.
    await save(a, "models/best", text="two")
    await until_quiet()
    assert (b.disk / "larger/best").read_text() == "two" and authors(a) == {"a"}


@on(a={"retention": [MODELS | {"versions": 1}], "share": [MODELS]}, b={})
async def test_wait_returns_the_next_version_if_its_own_was_just_replaced(start: Start, a, b) -> None:
    await save(a, "models/best", text="one")
    request = Engine.request

    async def overtaken(engine, asked):
        patch.undo()
        arrived = await request(engine, asked)
        await save(a, "models/best", text="two")
        return arrived

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Engine, "request", overtaken)
        found = await b.peer.wait_for("models", "best")
    assert (found.sequence, Path(found.path).read_text()) == (2, "two")


@on(
    a={},
    b={"share": [MODELS | {"match": "step-*"}, MODELS | {"match": "latest", "after": "step-*"}]},
    c={"deliver": [MODELS]},
)
async def test_pointer_holds_another_authors_content_under_the_name_of_its_target(
    start: Start, a, b, c
) -> None:
    await save(b, "models/step-1", "models/latest")
    await save(a, "models/step-1")
    await a.peer.publish("models", a.work / "models/step-1", expires=60)
    await until_quiet()
    await b.peer.withdraw("models/b/step-1")
    await trio.sleep(200)
    assert c.peer.artifact("models", "a", "step-1").unlisted == "expired"
    assert tree(c) == ["models/latest", "models/step-1"]


@on(
    a={"share": [MODELS | {"match": "net"}, MODELS | {"match": "latest", "after": "net"}]},
    b={"deliver": [MODELS]},
)
async def test_wait_for_all_accepts_the_version_that_a_pointer_holds(start: Start, a, b) -> None:
    await save(a, "models/net", "models/latest")
    await save(a, "models/net", text="without a pointer")
    assert "keeps version 1" in "".join(one.warning for one in await b.peer.wait_for_all("models"))


STEPS, LATEST = MODELS | {"match": "step-*"}, MODELS | {"match": "latest", "after": "step-*"}


async def write(machine: Machine, name: str, text: str) -> None:
    (machine.work / "models" / name).write_text(text)
    virtual_time.touch(machine.work / "models" / name)
    await trio.sleep(2)


@on(a={"share": [STEPS | {"mirror": True}, LATEST]}, b={"deliver": [MODELS]})
async def test_pointer_keeps_a_target_that_was_deleted_while_it_settled(start: Start, a, b) -> None:
    await write(a, "step-1", "1")
    await write(a, "step-2", "2")
    await until_quiet()
    await write(a, "latest", "step-2")
    (a.work / "models/step-2").unlink()
    await write(a, "step-3", "3")
    await trio.sleep(30)
    assert tree(b) == ["models/latest", "models/step-1", "models/step-2", "models/step-3"]


@on(a={"share": [STEPS, LATEST]}, b={"deliver": [MODELS]})
async def test_pointer_waits_for_a_target_that_was_saved_again_while_it_settled(start: Start, a, b) -> None:
    await write(a, "step-1", "1")
    await until_quiet()
    await write(a, "step-2", "2")
    await write(a, "latest", "step-2")
    for again in range(5):
        await write(a, "step-2", f"again {again}")
        assert "models/latest" not in tree(b) or "models/step-2" in tree(b)
    await until_quiet()
    assert tree(b) == ["models/latest", "models/step-1", "models/step-2"]


@on(**dict.fromkeys("ab", TRAINER | {"share": [MODELS | {"mirror": True}]}))
async def test_own_published_file_in_a_mirror_gives_way_to_the_next_trainers(start: Start, a, b) -> None:
    for turn, (writer, reader) in enumerate([(a, b), (b, a), (a, b)]):
        await save(writer, "models/last", text=f"turn {turn}")
        await until_quiet()
        assert (reader.work / "models/last").read_text() == f"turn {turn}"
        assert tree(reader) == ["models/.ringgossip-backup.last.superseded"] * bool(turn) + ["models/last"]
    assert Path((await a.peer.wait_for("models", "last", origin="b")).path).read_text() == "turn 1"


@on(a=SPOT, b=SPOT)
async def test_fail_back_keeps_a_backup_of_each_original(start: Start, a, b) -> None:
    for turn, trainer in enumerate((a, b, a, b), 1):
        await save(trainer, "models/last", "models/checkpoint_0/weights", text=f"turn {turn}")
    assert {path: (a.work / path).read_text() for path in tree(a)} == {
        "models/last": "turn 4",
        "models/checkpoint_0/weights": "turn 4",
        "models/.ringgossip-backup.last.superseded": "turn 1",
        "models/.ringgossip-backup.last.superseded.1": "turn 3",
        "models/.ringgossip-backup.checkpoint_0.superseded/weights": "turn 1",
        "models/.ringgossip-backup.checkpoint_0.superseded.1/weights": "turn 3",
    }


@on(a=SPOT, b=SPOT, c={"deliver": [MODELS]}, d={"deliver": [MODELS | {"match": ["*1-of-*", "*.sha256"]}]})
async def test_shards_and_checksums_follow_each_trainer_that_takes_over(start: Start, a, b, c, d) -> None:
    names = [
        "models/m-00001-of-00002.bin",
        "models/m-00002-of-00002.bin",
        "models/last",
        "models/last.sha256",
    ]
    index = "models/m.bin.index.json"
    for turn, trainer in enumerate((a, b, a), 1):
        for name in (*names, index):
            (trainer.work / name).write_text("{}" if name == index else f"turn {turn}")
            virtual_time.touch(trainer.work / name)
            await trio.sleep(0.1)
        await until_quiet()
        for machine in (a, b, c):
            assert {(machine.work / name).read_text() for name in (*names, index)} == {f"turn {turn}", "{}"}
            assert len(await everything(machine)) == 5
        assert [(d.work / name).read_text() for name in tree(d)] == [f"turn {turn}"] * 2


@on(
    a=SPOT | {"bandwidth": {"send_bytes_per_second": 20_000}},
    b={"deliver": [MODELS]},
    c={"deliver": [MODELS]},
)
async def test_model_gets_its_own_sidecars_if_those_of_a_lost_upload_are_newer(start: Start, a, b, c) -> None:
    await c.stop()
    for size in (100, 5_000_000):
        for name, content in (("best", Random(0).randbytes(size)), ("best.sha256", b"of %d" % size)):
            (a.work / "models" / name).write_bytes(content)
            virtual_time.touch(a.work / "models" / name)
            await trio.sleep(0.1)
        await until_quiet()
    await a.stop()
    await start(c)
    await trio.sleep(150)
    assert (c.work / "models/best").stat().st_size == 100
    assert (c.work / "models/best.sha256").read_text() == "of 100"


@on(a=TRAINER, b=TRAINER, c=TRAINER)
async def test_node_that_missed_the_full_successor_reports_what_it_keeps(
    start: Start, a: Machine, b: Machine, c: Machine
) -> None:
    await save(a, "models/step-1/model.bin", "models/step-1/ema.json", text="1")
    await b.stop()
    await save(a, "models/step-2/model.bin", "models/step-2/ema.json", text="2")
    shutil.rmtree(a.work / "models/step-1")
    await save(a, "models/step-3/model.bin", text="3" * 1000)
    await a.peer.withdraw("models/a/step-2/")
    await start(b)
    await trio.sleep(120)

    def notes() -> list[str]:
        return [found["text"] for found in b.peer.status()["problems"] if found["code"] == "left_behind"]

    assert (b.work / "models/step-1/ema.json").exists()
    assert notes() == ["deleted checkpoints stay here, as no later one has all their files: step-1/"]
    await b.peer.gc(force=True)
    await until_quiet()
    assert not (b.work / "models/step-1").exists() and notes() == []


@on(a=SPOT, b={"share": SPOT["share"]}, c={"deliver": [MODELS]})
async def test_first_shard_of_another_trainer_waits_for_the_rest(start: Start, a, b, c) -> None:
    shards = ["models/m-00001-of-00002.bin", "models/m-00002-of-00002.bin"]
    index = "models/m.bin.index.json"

    async def write(trainer: Machine, *names: str) -> list[str]:
        for name in names:
            (trainer.work / name).write_text("{}" if name == index else trainer.name)
            virtual_time.touch(trainer.work / name)
            await trio.sleep(0.1)
        await until_quiet()
        return [(c.work / name).read_text() for name in (*shards, index)]

    assert await write(a, *shards, index) == ["a", "a", "{}"]
    await a.stop()
    assert await write(b, shards[0]) == ["a", "a", "{}"]
    assert await write(b, shards[1], index) == ["b", "b", "{}"]


@on(
    a={"share": SPOT["share"], "bandwidth": {"send_bytes_per_second": 150_000}},
    b={"deliver": [MODELS]},
    c={"want": ["models"]},
)
async def test_reader_with_a_full_disk_keeps_its_last_whole_save(start: Start, a, b, c) -> None:
    await c.stop()
    await save(a, "models/same", text="step-2")  # So the next small files need not queue behind the net.
    await save(a, "models/step-1/net", "models/step-1/config", "models/latest", text="step-1")
    whole = tree(b)
    shutil.rmtree(a.work / "models/step-1")
    (a.work / "models/step-2").mkdir()
    (a.work / "models/step-2/net").write_bytes(Random(0).randbytes(4_000_000))
    for name in ("step-2/config", "latest"):
        (a.work / "models" / name).write_text("step-2")
    while not any(found.path for found in b.peer.artifacts() if found.sequence == 2):
        await trio.sleep(0.5)
    await b.stop()
    b.settings["disk"] = {"floor_bytes": 2**60}
    await start(b)
    await start(c)
    await trio.sleep(60)
    assert b.peer.artifact("models", "a", "step-1/net").unlisted
    assert tree(b) == whole and (b.work / "models/latest").read_text() == "step-1"
