"""Several trainers have, and take turns to save, the same names: real peers in virtual time."""

import os
import re
from pathlib import Path

import pytest
import trio
import yaml
from waiting import until_async

import ringgossip
from tests.search.scenarios import MODELS, on

pytestmark = pytest.mark.linux
NAME = "model.pth"
SIZE = 200_000
READER = {"deliver": [MODELS], "copies": 1}
WRITER = {"share": [MODELS], "copies": 1}


def path_of(machine, name=NAME):
    return machine.work / ("npz" if name.endswith(".npz") else "models") / name


def write(machine, content, name=NAME):
    (path := path_of(machine, name)).parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".tmp").write_bytes(content)
    return path.with_suffix(".tmp").rename(path)


def has(machine, content, name=NAME):
    return path_of(machine, name).exists() and path_of(machine, name).read_bytes() == content


async def promote(trainer, *readers, name=NAME):
    write(trainer, content := os.urandom(SIZE), name)
    await until_async(lambda: all(has(reader, content, name) for reader in readers))
    return content


def query(machine):
    return machine.peer._engine.core.query


def listed(machine, kind="models"):
    return sorted(f"{record.origin}/{record.name}" for record in query(machine).listed(kind))


def stored(folder):
    return [path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.stat().st_size == SIZE]


# --- outranked versions ---------------------------------------------------------------------------


@on(a=WRITER, b=WRITER, c=WRITER, p=READER)
async def test_outranked_version_leaves_a_reader_and_its_undo_copy_stays_in_the_history(start, a, b, c, p):
    undone, outranked, *leading = [await promote(trainer, p) for trainer in (a, a, b, c)]
    await trio.sleep(60)
    assert sorted(stored(p.data)) == sorted([undone, *leading])
    for sequence, content in (1, undone), (2, outranked):
        await p.stop(cleanly=True)
        await start(p)
        await p.peer.rollback("models", NAME, to=sequence)
        await until_async(lambda content=content: has(p, content))


def rule_of_the_guide():
    guide = (Path(ringgossip.__file__).parent / "docs/retention.md").read_text()
    return yaml.safe_load(re.search(r"## A trainer that is often replaced.*?```yaml(.*?)```", guide, re.S)[1])


RENTED = {"share": [MODELS]} | rule_of_the_guide()


@on(a=RENTED, b=RENTED, c=RENTED, p={"deliver": [MODELS]})
async def test_rule_of_the_guide_ends_only_that_model_of_replaced_trainers(start, a, b, c, p):
    other = await promote(a, p, name="other.pth")
    for trainer in a, b, c:
        await trainer.stop(cleanly=True)
    for trainer in a, b, c:
        await start(trainer)
        await trio.sleep(5)
        previous, last = [await promote(trainer, p) for _ in range(2)]
        await trio.sleep(30)
        await trainer.stop()
    await trio.sleep(180)
    assert listed(p) == ["a/other.pth", "c/model.pth"] and has(p, last)
    assert sorted(stored(p.data)) == sorted([other, previous, last])
