"""A trainer that commits its saves, and a player that reads them."""

import shutil
from random import Random

import trio

from tests.helpers.layouts.replay import Folder
from tests.helpers.virtual.scenarios import MODELS, on
from tests.helpers.virtual.virtual_time import touch

SHARE = MODELS | {"mirror": True, "commits": True}
TRAINER, PLAYER = {"share": [SHARE]}, {"deliver": [MODELS]}
pair = on(a=TRAINER, b=PLAYER)


def write(machine, *names, content=None, size=100, kind="models"):
    for name in names:
        (path := machine.work / kind / name).parent.mkdir(parents=True, exist_ok=True)
        fresh = b"weights" + Random(f"{name} {trio.current_time()}").randbytes(size)
        path.write_bytes(fresh if content is None else content)
        touch(path)


def delete(machine, *names):
    for path in (machine.work / "models" / name for name in names):
        shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()


def shown(machine, kind="models"):
    return Folder(machine.work / kind).files


async def commit(machine, *names, below="", rest=3, size=100, **keys):
    write(machine, *names, size=size)
    receipt = await machine.peer.commit(machine.work / "models" / below, **keys)
    await trio.sleep(rest)
    return receipt
