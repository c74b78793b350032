"""A program keeps the library of the last release, while the peer beside it is upgraded."""

import base64
import json
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
import trio

from ringgossip import events
from ringgossip.api.event_messages import events_in, pack_event
from ringgossip.config import load_config
from ringgossip.service.host import open_peer
from tests.helpers.cluster import _environment
from tests.helpers.releases import NEWEST, python_of
from tests.helpers.waiting import TIMEOUT
from tests.released.sandbox import HERE, Sandbox, configure

EVERY_EVENT = {
    name: kind(**{field.name: f"the {field.name}" for field in fields(kind)})
    for name, kind in vars(events).items()
    if isinstance(kind, type) and issubclass(kind, events.Event)
}


@pytest.fixture(scope="module")  # So it comes before `sandbox`, which clears the variables.
def python() -> str:
    return python_of(NEWEST)


def run(python: str, folder: Path, *arguments: str) -> Any:
    command = [python, HERE / "older_program.py", *arguments]
    return json.loads(
        subprocess.check_output(command, cwd=folder, env=_environment(ours=False), timeout=TIMEOUT)
    )


def write_orders(sandbox: Sandbox, seed: str) -> None:
    configure(sandbox, "gone")
    sandbox.run("revoke", "authority", "gone", "-o", "retire.order")
    order = base64.b64decode("".join((sandbox.root / "retire.order").read_text().splitlines()[1:-1]))
    (sandbox.root / "retire.hex").write_text(order.hex())
    sandbox.run("token", "authority", "--seeds", seed, "--expires", "1d", "-o", "token")
    sandbox.run("extend", "authority", "@token", "--expires", "7d", "-o", "extend.order")
    sandbox.run("rotate-keys", "authority", "-o", "key.order")


@pytest.mark.slow
def test_every_call_works(sandbox: Sandbox, python: str) -> None:
    sandbox.run("init", "authority", "--cluster", "t")
    (sandbox.root / "committed").mkdir()
    share = {"kind": "files", "folder": "committed", "mirror": True, "commits": True}
    seed = sandbox.start("b", *configure(sandbox, "b"))["address"]
    command = configure(
        sandbox,
        "a",
        seeds=[seed],
        share=[share],
        deliver=[{"kind": "npz", "folder": "delivered"}],
        collect={"min_free_bytes": 0},
        retention=[{"kind": "npz", "versions": 3}],
        keep=[{"kind": "npz", "newest": 3}],
    )
    sandbox.start("a", *command)
    write_orders(sandbox, seed)
    assert run(python, sandbox.root, "calls") == []


@pytest.mark.slow
def test_every_event_arrives_once_with_its_fields(sandbox: Sandbox, python: str) -> None:
    sandbox.run("init", "authority", "--cluster", "t")
    configure(sandbox, "a")

    @asynccontextmanager
    async def emit_all(opening: bool = False) -> AsyncIterator[Any]:
        sender, receiver = trio.open_memory_channel(len(EVERY_EVENT))
        with sender:
            for event in EVERY_EVENT.values():
                sender.send_nowait(event)
        yield receiver

    async def serve() -> Any:
        async with open_peer(load_config(sandbox.root / "a.yaml")) as peer:
            peer.listen = emit_all
            return await trio.to_thread.run_sync(run, python, sandbox.root, "events", "a")

    seen = trio.run(serve)
    assert {event["event"]: event for event in seen["heard"]} == {
        name: {"event": name} | {field: f"the {field}" for field in known}
        for name, known in seen["known"].items()
    }
    assert len(seen["heard"]) == len(seen["known"]) > 40


def test_this_library_gets_all_fields_and_ignores_later_ones() -> None:
    for event in EVERY_EVENT.values():
        message = pack_event(event)
        message["part"][0]["of_a_later_release"] = 1
        assert events_in(message) == [event]
