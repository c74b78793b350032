"""A trainer that mirrors its checkpoints, and a player."""

from pathlib import Path

from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS

MIRROR = {"share": [MODELS | {"mirror": True}]}
PLAYER = {"deliver": [MODELS]}


def last(machine: Machine) -> Path:
    return machine.work / "models/last"


async def train(trainer: Machine, text: str) -> None:
    last(trainer).write_text(text)
    virtual_time.touch(last(trainer))
    await until_quiet()
