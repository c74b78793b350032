"""Write and read checkpoints that consist of several files."""

import hashlib
from collections.abc import Callable
from pathlib import Path

import trio

from tests.helpers.mirrors.mirror_run import Run
from tests.helpers.virtual import virtual_time

SLOW = {"send_bytes_per_second": 100_000}
LARGE = 3_000_000  # It takes at least 20 seconds, because only its first chunk goes at once.
SHARDS = ("best/model-00001-of-00002.bin", "best/model-00002-of-00002.bin")
INDEX = "best/model.bin.index.json"


async def write(folder: Path, name: str, content: bytes) -> None:
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_bytes(content)
    virtual_time.touch(folder / name)
    await trio.sleep(0.05)


def read(run: Run, name: str) -> bytes:
    path = run.b.inbox / "models" / name
    return path.read_bytes() if path.exists() else b""


async def always(holds: Callable[[], object], seconds: int = 45) -> None:
    for _ in range(4 * seconds):
        assert holds()
        await trio.sleep(0.25)


def checksum(content: bytes) -> bytes:
    return hashlib.sha256(content).hexdigest().encode()


async def save_with_checksum(run: Run, name: str, size: int) -> bytes:
    await run.save(name, size=size, rest=0.1)
    await write(run.folder, f"{name}.sha256", digest := checksum((run.folder / name).read_bytes()))
    return digest


async def save_shards(run: Run, *sizes: int, index: bool = True) -> None:
    for name, size in zip(SHARDS, sizes):
        await run.save(name, size=size - len("weights"), rest=0.1)
    if index:
        await write(run.folder, INDEX, b"{}")


def loaded(run: Run) -> tuple[int, ...] | None:
    return tuple(len(read(run, name)) for name in SHARDS) if read(run, INDEX) else None
