"""One job saves on two machines, on real peers in virtual time."""

import shutil

import pytest
import trio

from tests.node.test_accidents import MIRROR
from tests.node.test_layouts import METADATA, SHARDS
from tests.search import virtual_time
from tests.search.machine import Machine
from tests.search.test_delivering import MODELS, Start, on, rest, tree

pytestmark = pytest.mark.linux


def write(machine: Machine, name: str, content: bytes = b"") -> None:
    path = machine.work / "models" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content or name.encode() * 10)
    virtual_time.touch(path)


async def rotate(layout: str, step: int, *machines: Machine) -> None:
    for rank, machine in enumerate(machines):
        write(machine, layout.format(step, rank))
        old = machine.work / "models" / layout.format(step - 1, rank).partition("/")[0]
        if old.is_dir():
            shutil.rmtree(old)
        old.unlink(missing_ok=True)
    await rest()


def listed(machine: Machine) -> list[str]:
    return sorted(artifact.name for artifact in machine.peer.artifacts())


async def warnings(machine: Machine) -> str:
    return " ".join(artifact.warning or "" for artifact in await machine.peer.wait_for_all("models"))


@pytest.mark.parametrize("layout", ["step-{}/rank{}", "step{}_rank{}"])
def test_step_stays_whole_until_all_machines_have_sent_the_next(tmp_path, layout):
    @on(a=MIRROR, b=MIRROR, c={"deliver": [MODELS]})
    async def story(start: Start, a, b, c) -> None:
        await rotate(layout, 1, a, b)
        await b.stop()
        await rotate(layout, 2, a, b)
        assert listed(c) == [layout.format(1, 0), layout.format(1, 1), layout.format(2, 0)]
        assert "lacks the files of other machines" in await warnings(c)
        await start(b)
        await rest()
        assert listed(c) == [layout.format(2, 0), layout.format(2, 1)]

    story(tmp_path)


@on(a=MIRROR, b=MIRROR, c={"deliver": [MODELS]})
async def test_wait_brings_back_the_files_of_all_machines(start: Start, a, b, c) -> None:
    await rotate("step-{}/rank{}", 1, a, b)
    await b.stop()
    await rotate("step-{}/rank{}", 2, a)
    await a.peer.wait_for_all("models")
    assert tree(a) == ["models/step-1/rank0", "models/step-1/rank1", "models/step-2/rank0"]


@on(a={"share": MIRROR["share"]}, b={"share": MIRROR["share"]}, c={"deliver": [MODELS]})
async def test_whole_folders_of_one_step_end_together(start: Start, a, b, c) -> None:
    for step in (1, 2):
        await rotate("global_step{}/rank{}", step, a, b)
    await rotate("global_step{}/rank{}", 3, a)
    assert listed(c) == ["global_step2/", "global_step2/", "global_step3/"]
    assert "folders: false" in await warnings(c)


@on(a=MIRROR, b=MIRROR)
async def test_shards_in_a_checkpoint_folder_merge(start: Start, a, b) -> None:
    write(a, f"checkpoint-1/model/{SHARDS[0]}")
    write(b, f"checkpoint-1/model/{SHARDS[1]}")
    write(a, "checkpoint-1/model/.metadata", METADATA)
    await trio.sleep(40)
    assert tree(a) == tree(b) == [f"models/checkpoint-1/model/{file}" for file in (".metadata", *SHARDS)]


@on(a=MIRROR, b=MIRROR)
async def test_wait_warns_of_a_shard_that_missed_a_save(start: Start, a, b) -> None:
    write(a, "last/rank0")
    write(b, "last/rank1")
    await trio.sleep(70)
    assert not (await warnings(a)).strip()
    write(a, "last/rank0", b"the next step")
    await rest()
    assert "rank1 is older" in await warnings(a)
