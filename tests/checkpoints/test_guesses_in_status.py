"""What a mirror without commits guesses is visible in `status`, and the command that it names releases it."""

import os
import re
import shlex

import pytest
import trio

from tests.helpers.layouts.replay import Folder
from tests.helpers.virtual.programs import archive
from tests.helpers.virtual.scenarios import MIRROR, MODELS, on, problems, save

pytestmark = pytest.mark.linux
PLAYER = {"deliver": [MODELS]}


def shown(machine):
    return Folder(machine.work / "models").files


async def follow(machine, advice: str) -> None:
    kind, path, _, name, *meta = shlex.split(re.search("`ringgossip publish (.*?)`", advice)[1])
    metadata = {word.removesuffix("=true"): True for word in meta[1:]}
    await machine.peer.publish(kind, path, name=name, metadata=metadata)
    await trio.sleep(10)


@on(a=MIRROR, b=PLAYER)
async def test_save_without_its_usual_files_is_reported_until_the_next(start, a, b):
    await save(a, "models/w.pt", "models/best.pt", text="1")
    await save(a, "models/w.pt", text="2")
    assert "without its usual best.pt" in problems(a)["save_in_doubt"]
    await save(a, "models/w.pt", "models/best.pt", text="3")
    assert "save_in_doubt" not in problems(a)


@on(a=MIRROR, b=PLAYER)
async def test_model_beside_a_truncated_file_of_another_job_is_released(start, a, b):
    def reasons():
        return {row["path"].rpartition("/")[2]: row["reason"] for row in a.peer.status()["shared"]["files"]}

    (a.work / "models/square.pth").write_bytes(archive("cut", 1000, "")[:900])
    await save(a, "models/hex.pth")
    assert not shown(b)
    await follow(a, reasons()["hex.pth"])
    assert shown(b).keys() == {"hex.pth"} and reasons().keys() == {"square.pth"}


@pytest.mark.slow
@on(a=MIRROR, b=MIRROR, c=PLAYER)
async def test_folder_that_awaits_a_rank_is_released_for_later_versions_too(start, a, b, c):
    await save(a, "models/square8/2p.pth")
    await save(b, "models/square8/4p.pth")
    await save(a, "models/square19/2p.pth")
    await trio.sleep(10)
    assert "square19/2p.pth" not in shown(c)
    await follow(a, " ".join(found["remedy"] for found in a.peer.status()["problems"]))
    assert shown(c) == shown(a)
    await save(a, "models/square19/2p.pth", text="next")
    assert shown(c) == shown(a) and "delivery_incomplete" not in problems(a)


@pytest.mark.slow
@on(a=MIRROR, b=MIRROR, c=PLAYER)
async def test_symlink_to_a_step_of_two_machines_travels_as_a_link(start, a, b, c):
    for step in "step-1", "step-2":
        (a.work / "models/LATEST").unlink(missing_ok=True)
        (a.work / "models/LATEST").symlink_to(step)
        await save(a, f"models/{step}/rank0.pt")
        assert "LATEST/rank0.pt" in shown(c)
        await save(b, f"models/{step}/rank1.pt")
        await trio.sleep(20)
        assert str((c.work / "models/LATEST").readlink()) == step and shown(a) == shown(b) == shown(c)


@on(a=MIRROR, b=PLAYER)
async def test_zeros_with_the_time_of_the_published_model_stay_behind(start, a, b):
    await save(a, "models/best.pth", text="good")
    await a.stop()
    times = (model := a.work / "models/best.pth").stat()
    model.write_bytes(bytes(4))
    os.utime(model, ns=(times.st_atime_ns, times.st_mtime_ns))
    await start(a)
    await trio.sleep(30)
    assert shown(b) == {"best.pth": b"good"} and "only zeros" in problems(a)["not_published"]
