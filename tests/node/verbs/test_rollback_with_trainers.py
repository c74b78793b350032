"""One rollback undoes a bad model although several trainers have saved it, and says where to resume."""

import json
import time
from pathlib import Path

import pytest
import trio

from ringgossip.cli.history import _rollback_text
from ringgossip.protocol.peer.verbs.rollback import checkpoint_to_resume
from ringgossip.results import Receipt
from tests.helpers.mirrors.committing import PLAYER, commit, delete, pair, shown, write
from tests.helpers.virtual.scenarios import MIRROR, MODELS, on

pytestmark = [pytest.mark.linux, pytest.mark.slow]
TRAINER = {"share": [MODELS], "deliver": [MODELS | {"replace": True}]}
GOOD, BAD, WORSE = (word * 1000 for word in (b"good", b"bad", b"worse"))


async def promote(trainer, content, name="model.pth", *, link=""):
    time.sleep(0.03)  # until a new file has another time
    (top := trainer.work / "models").mkdir(exist_ok=True)
    (top / ".new").write_bytes(content)
    (top / ".new").rename(top / name)
    if link:
        (top / ".link").symlink_to(name)
        (top / ".link").rename(top / link)
    await trio.sleep(30)


def loaded(machine, name="model.pth"):
    return (machine.work / "models" / name).read_bytes()


@on(a=MIRROR, b=MIRROR)
async def test_trainer_that_rolls_its_own_model_back_gets_the_next_of_another(start, a, b):
    await promote(a, GOOD)
    await promote(b, BAD)
    await b.peer.rollback("models", "model.pth", 1, origin="a")
    await trio.sleep(30)
    await promote(a, WORSE)
    assert loaded(b) == WORSE


@on(a=TRAINER, b=TRAINER, c=PLAYER)
async def test_restored_model_can_be_promoted_again(start, a, b, c):
    await promote(a, GOOD)
    await promote(b, BAD)
    await a.peer.rollback("models", "model.pth", 1)
    await trio.sleep(30)
    await promote(b, WORSE)
    await a.stop()
    await start(a)
    await trio.sleep(30)
    assert loaded(c) == WORSE
    await promote(a, GOOD)
    assert loaded(b) == loaded(c) == GOOD


@on(a=TRAINER, b=TRAINER, c=PLAYER)
async def test_link_of_a_lost_trainer_goes_back_too(start, a, b, c):
    await promote(a, GOOD, link="best.pth")
    await promote(b, BAD, link="best.pth")
    await b.stop()
    receipt = await a.peer.rollback("models", "model.pth", 1)
    await trio.sleep(30)
    assert loaded(a, "best.pth") == loaded(c, "best.pth") == GOOD
    assert receipt.restored == ("best.pth", "model.pth") and not receipt.warnings
    assert "Also restored: best.pth" in _rollback_text(receipt, 1)


@on(a=TRAINER, b=TRAINER, c=PLAYER)
async def test_link_that_has_only_had_the_bad_model_is_named(start, a, b, c):
    await promote(a, GOOD)
    await promote(b, BAD, link="best.pth")
    [note] = (await a.peer.rollback("models", "model.pth", 1)).warnings
    assert "best.pth" in note


@on(a={"share": [MODELS | {"mirror": True}]}, b={"share": [MODELS]}, c=PLAYER)
async def test_copy_of_an_ended_step_goes_back_too(start, a, b, c):
    for step, content in enumerate([GOOD, BAD], 1):
        await promote(a, content, f"step-{step}.pth")
        await promote(b, content, "best.pth")
    await a.peer.rollback("models", "step-1.pth", 1, save=True)
    await trio.sleep(30)
    assert shown(c) == {"step-1.pth": GOOD, "best.pth": GOOD}


@on(a={"share": [MODELS]}, b={"deliver": [MODELS | {"once": True}]})
async def test_inbox_gets_the_restored_model_once_more(start, a, b):
    file = b.work / "models/model.pth"
    for content in GOOD, BAD:
        await promote(a, content)
        assert loaded(b) == content
        file.unlink()
    await a.peer.rollback("models", "model.pth", 1)
    await b.peer.wait_for("models", "model.pth", newer_than=2, delivered=True)
    assert loaded(b) == GOOD

    file.unlink()
    await trio.sleep(30)
    await a.peer.pin("models/a/model.pth")
    await b.stop()
    await start(b)
    await trio.sleep(30)
    assert not file.exists()


@pair
async def test_output_ends_with_the_folder_of_a_step_that_the_trainer_has_deleted(start, a, b):
    await commit(a, "step-1/model", "step-1/state/optimizer")
    good = shown(a)
    delete(a, "step-1")
    await commit(a, "step-2/model", "step-2/state/optimizer", rest=20)
    receipt = await a.peer.rollback("models", "step-1/model", 1, save=True)
    receipt = Receipt.read(receipt.as_dict())
    folder = Path(_rollback_text(receipt, 1).splitlines()[-1].removeprefix("Resume from "))
    assert {name: (folder.parent / name).read_bytes() for name in good} == good
    assert receipt.restored == tuple(sorted(good))


@pair
async def test_files_that_are_not_beside_the_restored_ones_are_named(start, a, b):
    await commit(a, "policy/config.json")
    for _ in range(2):
        await commit(a, "policy/model", "policy/optimizer")
    receipt = await a.peer.rollback("models", "policy/model", 1, save=True)
    [note] = receipt.warnings
    assert "policy/config.json" in note and Path(receipt.resume_from, "model").exists()


@pair
async def test_trainer_resumes_beside_the_restored_shards_and_not_beside_its_own_index(start, a, b):
    index, shard = "model.safetensors.index.json", "model-00001-of-00001.safetensors"
    for weights in GOOD, BAD:
        tensor = {"dtype": "U8", "shape": [len(weights)], "data_offsets": [0, len(weights)]}
        header = json.dumps({"w": tensor})
        write(a, shard, content=len(header).to_bytes(8, "little") + header.encode() + weights)
        write(a, index, content=json.dumps({"weight_map": {"w": shard}}).encode())
        await commit(a)
    receipt = await a.peer.rollback("models", index, 1)
    assert Path(receipt.resume_from, shard).read_bytes().endswith(GOOD)


@pytest.mark.parametrize(
    ("name", "others", "checkpoint"),
    [
        ("model.pth", ["optimizer.pth"], "model.pth"),
        ("boards/hex.pth", [], "boards/hex.pth"),
        ("checkpoint-5/", ["latest"], "checkpoint-5/"),
        ("step-5/actor/model.pth", ["step-5/critic/model.pth"], "step-5/"),
        ("policy/model.pth", ["policy/config.json"], "policy/"),
        ("policy/model.safetensors.index.json", [], "policy/"),
        ("model.safetensors.index.json", [], ""),
        ("model-00001-of-00002.safetensors", ["model.safetensors.index.json"], ""),
    ],
)
def test_checkpoint_to_resume(name, others, checkpoint):
    assert checkpoint_to_resume(name, [name, *others]) == checkpoint
