"""A training job that saves on several machines, and its reader."""

import shutil

import trio

from tests.helpers.mirrors.rank_files import write
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, tree

READER = {"deliver": [MODELS]}


class Job:
    """Rank 0 saves the model, and each rank a file of its own. Each machine keeps only its last step."""

    def __init__(self, folder: str = "step-{}") -> None:
        self._folder = folder

    def files(self, step: int, *ranks: int) -> list[str]:
        names = (name for rank in ranks for name in (f"state_{rank}", *["model"] * (rank == 0)))
        return sorted(f"{self._folder.format(step)}/{name}" for name in names)

    async def save(self, step: int, *machines: Machine | None, rest: float | None = None) -> None:
        """`machines` has that of each rank; None for a rank that does not save."""
        for rank, machine in enumerate(machines):
            for name in self.files(step, rank) if machine else ():
                write(machine, name, f"{machine.name} {name} {trio.current_time()}".encode())
            await trio.sleep(0.5)
        for machine in filter(None, machines):
            for earlier in range(step):
                shutil.rmtree(machine.work / "models" / self._folder.format(earlier), ignore_errors=True)
        await (until_quiet(25) if rest is None else trio.sleep(rest))


def models(machine: Machine) -> list[str]:
    return [path.removeprefix("models/") for path in tree(machine) if ".ringgossip" not in path]


async def warnings(machine: Machine, **options) -> str:
    delivered = await machine.peer.wait_for_all("models", **options)
    return " ".join(dict.fromkeys(artifact.warning or "" for artifact in delivered)).strip()
