"""Write a test as a story of a trainer that mirrors a folder and a player that gets it, in virtual time."""

import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Any

import trio

from ringgossip.identity.authority import create_cluster
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.history import History
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet

REST = 18  # seconds in which a file settles and arrives, and a deletion takes effect or is reported


class Run:
    """A trainer that mirrors a folder, and a player that gets it."""

    nursery: trio.Nursery

    def __init__(self, top: Path, kind: str, keys: dict[str, Any]) -> None:
        create_cluster(top / "authority", "search")
        trainer = {"name": "a", "share": [{"kind": kind, "mirror": True}]} | keys
        self.a = Machine(top, trainer, History(), Random(0))
        player = {"name": "b", "deliver": [{"kind": kind}], "seeds": [str(self.a.ports.address)]}
        self.b = Machine(top, player, History(), Random(0))
        self.folder = self.a.work / kind

    async def save(self, *names: str, delete: str = "", size: int = 100, rest: float | None = None) -> None:
        """Write and delete files. Then wait for `rest` seconds, or by default until the peers are quiet."""
        for name in names:
            (path := self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(b"weights" + Random(name).randbytes(size))
            virtual_time.touch(path)
        for path in map(self.folder.joinpath, delete.split()):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        await (until_quiet(REST) if rest is None else trio.sleep(rest))

    def listed(self) -> set[str]:
        return {one.name for one in self.a.peer.artifacts()}

    def delivered(self) -> set[str]:
        return {path.name for path in self.b.inbox.glob("*/[!.]*")}

    def problem(self, code: str = "mirror_holds_back") -> str:
        problems = self.a.peer.status()["problems"]
        return " ".join(one["text"] + one["remedy"] for one in problems if one["code"] == code)


def on_peers(
    kind: str = "models", *, has_trash: bool = True, **keys: Any
) -> Callable[..., Callable[[Path], None]]:
    """Turn a coroutine function that takes a `Run` into a test. `keys` configure the trainer."""

    def decorate(story: Callable[[Run], Awaitable[None]]) -> Callable[[Path], None]:
        def test(tmp_path: Path) -> None:
            run = Run(tmp_path, kind, keys)
            if not has_trash:
                run.b.settings["disk"] = {"history_bytes": 0}

            async def main() -> None:
                async with trio.open_nursery() as run.nursery:
                    for machine in (run.a, run.b):
                        await run.nursery.start(machine.run)
                    try:
                        await trio.sleep(2)
                        await story(run)
                    finally:
                        for machine in (run.a, run.b):
                            await machine.stop()
                            machine.ports.close()

            virtual_time.run(main, 3600)

        return test

    return decorate


def full(folder: str) -> tuple[str, str]:
    return f"{folder}/weights", f"{folder}/optimizer"


def files(run: Run) -> set[str]:
    top = run.b.inbox / "models"
    return {str(path.relative_to(top)) for path in top.rglob("[!.]*") if path.is_file()}


async def write(run: Run, name: str, content: bytes) -> None:
    (run.folder / name).write_bytes(content)
    virtual_time.touch(run.folder / name)
    await until_quiet(REST)


async def restart(run: Run) -> None:
    await run.nursery.start(run.a.run)
    await until_quiet(REST)
