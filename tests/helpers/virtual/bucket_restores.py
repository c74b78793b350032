"""Give test machines a bucket, and restore one from it."""

import shutil
from pathlib import Path

from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.scenarios import Start


async def add_bucket(start: Start, machine: Machine, prune: bool = False) -> Path:
    await machine.stop()
    (nas := machine.disk.with_name("bucket")).mkdir()
    machine.settings["bucket"] = {"url": nas.as_uri(), "prune": prune}
    await start(machine)
    return nas


def restore(machine: Machine) -> None:
    shutil.rmtree(machine.data)
    (machine.data / "authority").mkdir(parents=True)
    (machine.data / "join.token").touch()
