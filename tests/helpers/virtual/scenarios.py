"""Write a test as a story on real peers in virtual time, each of which delivers into its shared folder."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random

import trio

from ringgossip.identity.authority import create_cluster
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.commands import MACHINES
from tests.helpers.virtual.disks import network_volumes
from tests.helpers.virtual.history import History
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet

Start = Callable[[Machine], Awaitable[None]]
MODELS, FILES = {"kind": "models"}, {"kind": "files"}
MIRROR = {"share": [MODELS | {"mirror": True}], "deliver": [MODELS]}


def on(**nodes: dict) -> Callable[[Callable[..., Awaitable[None]]], Callable[[Path], None]]:
    """Make a test of a story, which gets a function that starts a machine, and the running machines."""

    def decorate(story: Callable[..., Awaitable[None]]) -> Callable[[Path], None]:
        async def play(machines: list[Machine]) -> None:
            async with trio.open_nursery() as peers:
                for one in machines:
                    one.inbox = one.work
                    seeds = [other for other in machines if other is not one] or [one]
                    one.settings["seeds"] = [str(seed.ports.address) for seed in seeds]
                    await peers.start(one.run)
                await story(lambda machine: peers.start(machine.run), *machines)
                for one in machines:
                    await one.stop()

        def test(tmp_path: Path) -> None:
            create_cluster(tmp_path / "authority", "search")
            machines = [
                MACHINES[keys.get("command", "peer")](tmp_path, keys | {"name": name}, History(), Random(0))
                for name, keys in nodes.items()
            ]
            try:
                with network_volumes([machine.disk for machine in machines if machine.is_on_volume]):
                    virtual_time.run(lambda: play(machines), 3600.0)
            finally:
                for one in machines:
                    one.ports.close()

        return test

    return decorate


async def save(machine: Machine, *paths: str, text: str = "") -> None:
    for path in paths:
        (machine.work / path).parent.mkdir(exist_ok=True)
        (machine.work / path).write_text(text or f"{machine.name} {path}")
    await until_quiet()


def tree(machine: Machine) -> list[str]:
    return sorted(str(one.relative_to(machine.work)) for one in machine.work.rglob("*") if one.is_file())


async def everything(machine: Machine) -> list[str]:
    return [Path(one.path).name for one in await machine.peer.wait_for_all("models")]


def problems(machine: Machine) -> dict[str, str]:
    return {found["code"]: found["text"] for found in machine.peer.status()["problems"]}
