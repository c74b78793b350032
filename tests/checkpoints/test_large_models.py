"""A save is encoded once, and written once before it is delivered. Real peers in virtual time."""

import fcntl
import json
import os
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from ringgossip._base.signature import Signature
from ringgossip.storage.upkeep import loans
from ringgossip.storage.upkeep.loans import Loans
from ringgossip.storage.upkeep.packing import Packing
from ringgossip.weights import floats
from tests.helpers.floats import mode_of, trained
from tests.helpers.mirrors.training import MIRROR, PLAYER
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import on

pytestmark = [pytest.mark.slow, pytest.mark.linux]

CHUNKS = 3
SIZE = CHUNKS << 20


def weights(step):
    size = SIZE - 128
    header = json.dumps({"w": {"dtype": "BF16", "shape": [size // 2], "data_offsets": [0, size]}})
    return (120).to_bytes(8, "little") + header.encode().ljust(120) + trained(step, size)


@pytest.fixture(autouse=True)
def _small_models_are_lent(monkeypatch):
    monkeypatch.setattr(loans, "MIN_LENT_BYTES", 1 << 20)


async def save(trainer, name, step):
    path = trainer.work / "models" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_name("new.tmp").write_bytes(weights(step))
    virtual_time.touch(path.with_name("new.tmp"))
    path.with_name("new.tmp").rename(path)
    if name.startswith("checkpoint-"):
        path.with_name("trainer_state.json").write_text("{}")
        virtual_time.touch(path.with_name("trainer_state.json"))
    await virtual_time.next_tick()  # Only an older file is read without hashing.
    await trio.sleep(7)
    await until_quiet(18)
    await trio.sleep(20)  # for the history


def delivered(worker, name="model.safetensors"):
    return worker.work / "models" / name


def replica(worker, name="model.safetensors"):
    return worker.data / "replicas/models/a" / name


def received(worker):
    return worker.peer.status()["counters"]["chunk_bytes_received"]


async def has_version(worker, sequence, step):
    found = await worker.peer.wait_for("models", "model.safetensors", version=sequence)
    return Path(found.path).read_bytes() == weights(step)


def counting_encodings(counts):
    frame = floats._frame

    def counted(chunk, header, *rest):
        counts["alone" if mode_of(header) is floats.Mode.ALONE else "deltas"] += len(chunk) == 1 << 20
        return frame(chunk, header, *rest)

    return patch.object(floats, "_frame", counted)


@pytest.mark.parametrize(
    "name", ["model.safetensors", "step-{}/model.safetensors", "checkpoint-{}/model.safetensors"]
)
def test_author_encodes_a_save_while_it_hashes_it(tmp_path, name):
    @on(a=MIRROR, b=PLAYER)
    async def story(start, a, b):
        await save(a, name.format(0), 0)
        first_copy = received(b)
        await b.stop()
        counts = Counter()
        with counting_encodings(counts), patch.object(Packing, "step", return_value=False):
            await save(a, name.format(1), 1)
            assert counts == {"deltas": CHUNKS}
            await start(b)
            await until_quiet(18)
        assert counts == {"deltas": CHUNKS} and delivered(b, name.format(1)).read_bytes() == weights(1)
        assert received(b) < first_copy / 20

    story(tmp_path)


@on(a={"share": [{"kind": "models", "mirror": True, "commits": True}]}, b=PLAYER)
async def test_commit_is_encoded_against_the_users_file_without_hashing_that(start, a, b):
    await save(a, "step-0/model.safetensors", 0)
    with patch.object(Signature, "is_settled", return_value=True):  # The copy is read within a tick.
        await a.peer.commit(a.work / "models")
    await save(a, "step-1/model.safetensors", 1)
    assert not list(a.data.glob("commits/*/*"))
    await b.stop()
    counts = Counter()
    with counting_encodings(counts), patch.object(Packing, "step", return_value=False):
        await a.peer.commit(a.work / "models")
    assert counts == {"deltas": CHUNKS}


@on(a=MIRROR, b=PLAYER, c=PLAYER)
async def test_save_is_encoded_once_for_all_workers_and_histories(start, a, b, c):
    await save(a, "model.safetensors", 0)
    await c.stop()
    counts = Counter()
    with counting_encodings(counts):
        for step in 1, 2, 3:
            await save(a, "model.safetensors", step)
        await b.stop()
        await start(c)
        await c.peer.wait_for("models", "model.safetensors", newer_than=3, delivered=True)
    assert counts == {"deltas": 3 * CHUNKS}
    assert delivered(c).read_bytes() == weights(3)
    assert received(c) < SIZE / 20
    await start(b)
    assert sum(file.stat().st_size for file in (b.data / "history").iterdir()) < SIZE / 20
    assert await has_version(b, 1, step=0) and not list(b.data.glob("frames/*"))


@pytest.mark.parametrize("name", ["model.safetensors", "checkpoint-1/model.safetensors"])
def test_worker_gets_the_replicas_file_and_the_store_then_a_copy(tmp_path, name):
    @on(a=MIRROR, b=PLAYER)
    async def story(start, a, b):
        with patch.object(Loans, "end_all"):
            await save(a, name, 0)
            assert delivered(b, name).samefile(replica(b, name))
            inode = delivered(b, name).stat().st_ino
        with patch("ringgossip.folders.writing.ownership.has_content", side_effect=AssertionError):
            await trio.sleep(30)
        assert not b.peer.status()["problems"]
        assert delivered(b, name).stat().st_ino == inode
        assert [file.stat().st_nlink for file in (delivered(b, name), replica(b, name))] == [1, 1]
        assert delivered(b, name).read_bytes() == replica(b, name).read_bytes() == weights(0)

    story(tmp_path)


@on(a=MIRROR, b=PLAYER)
async def test_loan_ends_after_a_crash(start, a, b):
    with patch.object(Loans, "end_all"):
        await save(a, "model.safetensors", 0)
        await b.stop()
    await start(b)
    await trio.sleep(10)
    assert replica(b).stat().st_nlink == 1 and replica(b).read_bytes() == weights(0)


@on(a=MIRROR, b=PLAYER)
async def test_writer_waits_until_the_store_has_its_copy(start, a, b):
    with patch.object(Loans, "end_all"):
        await save(a, "model.safetensors", 0)
        printed = Path((await b.peer.wait_for_checkpoint("models")).path)
        os.utime(delivered(b))
        with pytest.raises(BlockingIOError):
            os.open(delivered(b), os.O_WRONLY | os.O_NONBLOCK)
        await a.stop()
    await trio.sleep(5)
    os.close(os.open(delivered(b), os.O_WRONLY | os.O_TRUNC | os.O_NONBLOCK))
    assert printed.read_bytes() == replica(b).read_bytes() == weights(0)


@pytest.mark.parametrize("hides_the_write", [False, True])
def test_write_to_a_lent_file_while_the_peer_is_down_harms_no_version(tmp_path, hides_the_write):
    @on(a=MIRROR, b=PLAYER)
    async def story(start, a, b):
        await save(a, "model.safetensors", 0)
        with patch.object(Loans, "end_all"):
            await save(a, "model.safetensors", 1)
            await b.stop()
        assert delivered(b).stat().st_nlink == 2
        damage(delivered(b), hides_the_write)
        await start(b)
        await trio.sleep(120)
        await a.stop()
        assert await has_version(b, 1, step=0) and await has_version(b, 2, step=1)
        assert b"changed by a program" in delivered(b).read_bytes()

    story(tmp_path)


@on(a=MIRROR, b=PLAYER)
async def test_write_after_the_lease_has_run_out_is_repaired(start, a, b):
    with patch.object(Loans, "end_all", autospec=True) as end_all:
        await save(a, "model.safetensors", 0)
        [lease] = {fd for call in end_all.call_args_list for fd in call.args[0]._leases.values()}
        fcntl.fcntl(lease, fcntl.F_SETLEASE, fcntl.F_UNLCK)  # as the kernel does after 45 seconds
        damage(delivered(b), hides_the_write=True)
    await trio.sleep(60)
    assert replica(b).read_bytes() == weights(0)
    assert b"changed by a program" in delivered(b).read_bytes()


def damage(file, hides_the_write):
    before = file.stat()
    with file.open("r+b") as opened:
        opened.seek(1000)
        opened.write(b"changed by a program")
    if hides_the_write:
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@on(a=MIRROR, b=PLAYER)
async def test_silently_damaged_base_does_not_hold_up_the_next_save(start, a, b):
    await save(a, "model.safetensors", 0)
    damage(replica(b), hides_the_write=True)
    await save(a, "model.safetensors", 1)
    assert delivered(b).read_bytes() == weights(1)


@on(a=MIRROR, b=MIRROR | PLAYER)
async def test_folder_that_a_program_writes_to_gets_no_loan(start, a, b):
    with patch.object(Loans, "end_all"):
        await save(a, "model.safetensors", 0)
        assert delivered(b).stat().st_nlink == 1
