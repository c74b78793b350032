"""A model leaves when it is saved: real peers, files and inotify, in virtual time."""

import errno
import json
import os
from unittest.mock import patch

import pytest
import trio

from ringgossip.folders.sharing import scanner, watcher
from ringgossip.folders.sharing.tree import Tree
from ringgossip.net.thread_pools import Workers
from ringgossip.storage.files import inotify
from ringgossip.storage.files.openers import has_writer
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.programs import archive
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, Start, on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
alone = on(a={"share": [MODELS]})
mirroring = on(a={"share": [MODELS | {"mirror": True}]})
MODEL = archive("model", 100, "at once")
SOON = 3.0  # less than the settle time


@pytest.fixture(autouse=True)
def _needs_leases(tmp_path) -> None:
    (tmp_path / "probe").touch()
    if has_writer(tmp_path / "probe") is None:
        pytest.skip("this file system does not know who writes a file")


def safetensors_header(size: int) -> bytes:
    header = json.dumps({"weight": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}).encode()
    return len(header).to_bytes(8, "little") + header


def write(machine: Machine, name: str, data: bytes, hole: int = 0) -> None:
    path = machine.work / "models" / name
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(data)
    os.truncate(path, len(data) + hole)


async def published_soon(machine: Machine) -> set[str]:
    await trio.sleep(SOON)
    return {artifact.name for artifact in machine.peer.artifacts()}


@alone
async def test_closing_a_model_publishes_it_without_a_poll(start: Start, a) -> None:
    write(a, "run/step-1.pth", MODEL)
    await until_quiet()
    with patch.object(watcher, "POLL_INTERVAL", 3600):
        await until_quiet()
        write(a, "run/step-2.pth", MODEL)
        assert "run/step-2.pth" in await published_soon(a)
        write(a, "best.safetensors", safetensors_header(3) + b"abc")
        assert "best.safetensors" in await published_soon(a)


@mirroring
async def test_closing_the_last_file_of_a_save_publishes_it_without_a_poll(start: Start, a) -> None:
    write(a, "run/step-1", b"any format")
    await until_quiet()
    with patch.object(watcher, "POLL_INTERVAL", 3600):
        await until_quiet()
        write(a, "run/step-2", b"any other")
        assert "run/step-2" in await published_soon(a)


@mirroring
async def test_log_that_is_reopened_for_each_line_starts_no_scan(start: Start, a) -> None:
    async def append(lines: int) -> None:
        for _ in range(lines):
            with (a.work / "models/progress").open("a") as file:
                file.write("a line\n")
            await trio.sleep(1)

    await append(10)
    with patch.object(watcher, "POLL_INTERVAL", 3600):
        await append(2)
        with patch.object(scanner, "scan_folder", wraps=scanner.scan_folder) as scan:
            await append(5)
    assert not scan.called


@alone
async def test_whole_model_waits_for_its_writer(start: Start, a) -> None:
    await until_quiet()
    with (a.work / "models/best.pth").open("wb", buffering=0) as file:
        file.write(MODEL)
        assert not await published_soon(a)


@alone
async def test_model_settles_if_writers_are_unknown(start: Start, a) -> None:
    await until_quiet()
    with patch.object(scanner, "has_writer", return_value=None):
        write(a, "best.pth", MODEL)
        assert not await published_soon(a)


@alone
async def test_incomplete_file_holds_back_the_rest_of_its_save(start: Start, a) -> None:
    interrupted = archive("model", 100, "until Ctrl-C")
    incomplete = [(interrupted, 0), (MODEL[:-1], 0), (safetensors_header(2**23), 2**23), (b"other", 0)]
    for letter, (data, hole) in zip("abcd", incomplete, strict=True):
        await until_quiet()
        write(a, f"critic-{letter}.pth", data, hole)
        write(a, f"actor-{letter}.pth", MODEL)
        assert not {f"actor-{letter}.pth", f"critic-{letter}.pth"} & await published_soon(a)


@alone
async def test_scan_whose_result_is_handled_late_causes_no_pause(start: Start, a) -> None:
    call = Workers.call

    async def call_on_a_busy_loop(*arguments, **keywords):
        result = await call(*arguments, **keywords)
        await trio.sleep(5)
        return result

    with patch.object(Workers, "call", call_on_a_busy_loop):
        await until_quiet()
    write(a, "best.pth", MODEL)
    await until_quiet()
    assert await published_soon(a) == {"best.pth"}


@alone
async def test_storm_of_other_events_starts_no_scan(start: Start, a) -> None:
    with patch.object(watcher, "POLL_INTERVAL", 3600):
        await until_quiet()
        with patch.object(Tree, "update", autospec=True, side_effect=Tree.update) as scan:
            for name in 4500 * (
                "train.log",
                "games.db",
                "games.db-wal",
                "best.pth.tmp",
            ):  # overflows the queue
                os.close(os.open(a.work / "models" / name, os.O_WRONLY | os.O_CREAT))
            await until_quiet()
            assert not scan.called
        write(a, "best.pth", MODEL)
        assert "best.pth" in await published_soon(a)


@alone
async def test_polls_find_a_model_when_a_limit_of_inotify_is_reached(start: Start, a) -> None:
    for call, code in ("open_instance", errno.EMFILE), ("add_watch", errno.ENOSPC):
        await a.stop(cleanly=True)
        with patch.object(inotify, call, side_effect=OSError(code, "a limit")):
            await start(a)
            await until_quiet()
            write(a, f"{call}.pth", MODEL)
            assert f"{call}.pth" in await published_soon(a)
