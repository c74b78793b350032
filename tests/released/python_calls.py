"""Call the Python API as the manual does, in the folder of a running cluster, and print the lost facts.

A program of its own, since the facade keeps global state. The argument is the name of the token node.
"""

import asyncio
import io
import json
import os
import pickle
import runpy
import sys
from contextlib import redirect_stdout
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import trio

import ringgossip
from ringgossip import facade
from ringgossip.errors import TimedOut
from tests.helpers.waiting import TIMEOUT, until
from tests.released.contents import model, save
from tests.released.surface import Facts

AWAITED = {
    "publish",
    "wait_for",
    "versions",
    "rollback",
    "pin",
    "unpin",
    "gc",
    "sync",
    "cluster",
    "withdraw",
    "drain",
}
BOARD = {"board_type": "hex8", "num_players": 2}
SPREAD = Path(__file__).with_name("examples") / "spread.yaml"


async def use(facts: Facts, opener: str, peer: Any) -> None:
    """Check the methods of the peer that the function `opener` returned."""

    async def call(method: str, *arguments: object, **options: object) -> Any:
        answer, subject = getattr(peer, method)(*arguments, **options), f"{opener}.{method}()"
        if opener == "open_peer" and method in AWAITED:
            answer = await answer
        if f"what to do with {subject}" in facts.recorded:
            facts.uses(f"what to do with {subject}", answer)
        return facts.answer(subject, answer)

    for subject in facts.recorded:
        if subject.startswith(f"{opener}.") and "(" not in subject:
            facts.name(subject, getattr(peer, subject.partition(".")[2]))
    name, node = f"{opener}.pth", peer.status()["node"]
    file, text = save(Path(name).resolve(), model(len(opener), 0)), f"models/{node}/{name}"
    options = {"quality": 0.5, "metadata": {"run": "a7"}, "keep_versions": 2, "expires": 86400} | BOARD
    await call("publish", "models", file, name=name, replace=True, copies=0, timeout=TIMEOUT, **options)
    await call("wait_for", "games", "selfplay.db", origin="a", newer_than=0, timeout=TIMEOUT, delivered=False)
    assert await call("signed_by", node, generation=None)
    await call("artifact", "models", node, name)
    assert await call("versions", "models", name, origin=node)
    await call("rollback", "models", name, 1, origin=node, copies=0, timeout=TIMEOUT)
    await call("pin", text)
    await call("unpin", text)
    await call("gc", dry_run=True, force=False)
    attributes = ("name", "address", "data", "counters", "missing", "listed_here")
    facts.answer(f"the attributes of {opener}", {one: getattr(peer, one) for one in attributes})
    assert await call("artifacts", "models", board_type="hex8")
    await call("explain", text, node)
    options = {"bandwidth_limit": 1e9, "exclude_nodes": [], "prefer_ephemeral": False, "reason": "a check"}
    await call("sync", "games", [node], priority="high", timeout=TIMEOUT, **BOARD, **options)
    peer.notify("TRAINING_COMPLETED", node_id=node)
    assert await call("members")
    until(lambda: peer.status()["collected"]["databases"])
    for method in ("transfers", "uploads", "breakers", "status", "health_check", "cluster"):
        await call(method)
    await call("collected", **BOARD)
    await call("withdraw", text, up_to=None)
    await call("drain", 0.1)
    for method, order in (
        ("extend", "extend.order"),
        ("retire", "retire.hex"),
        ("new_gossip_key", "key.order"),
    ):
        await call(method, bytes.fromhex(Path(order).read_text()))


def is_completion(event: Any) -> bool:
    return type(event).__name__ == "DataSyncCompleted" and event.event_type == "DATA_SYNC_COMPLETED"


def use_client(facts: Facts) -> None:
    with patch.dict(os.environ, RINGGOSSIP_CONFIG="a.yaml"), ringgossip.connect() as configured:
        assert configured.name == "a"
    with ringgossip.connect(Path("a").resolve()) as peer:
        asyncio.run(use(facts, "connect", pickle.loads(pickle.dumps(peer))))
        assert facts.answer("connect.collected().since()", list(peer.collected(**BOARD).since(0)))
        delivered = peer.wait_for("models", "best.pth", delivered=True, timeout=TIMEOUT)
        assert Path(delivered.path) == Path.cwd() / "delivered/best.pth"
        checkpoint = peer.wait_for_checkpoint("models", after="", timeout=TIMEOUT)
        facts.answer("connect.wait_for_checkpoint()", checkpoint)
        facts.uses("what to do with connect.wait_for_checkpoint()", checkpoint)
        models = facts.answer("connect.wait_for_all()", peer.wait_for_all("models", timeout=TIMEOUT))
        facts.uses("what to do with connect.wait_for_all()", models)
        facts.answer("connect.expire(dry_run=True)", peer.expire(Path("mirrored").resolve(), dry_run=True))
        facts.answer("connect.expire()", peer.expire(Path("mirrored").resolve()))
        save(Path("committed/train.log"), b"a line\n")
        receipt = facts.answer("connect.commit()", peer.commit("committed", copies=0, timeout=TIMEOUT))
        facts.uses("what to do with connect.commit()", receipt)
        events = peer.listen(timeout=TIMEOUT)
        peer.sync("games", ["a"])
        facts.answer("connect.listen()", next(filter(is_completion, events)))
        with pytest.raises(TimedOut):
            peer.wait_for("models", "none", timeout=0)
        with pytest.raises(ValueError):
            peer.artifacts("none")


def use_pickled(facts: Facts, opener: str, peer: Any) -> None:
    """An embedded peer arrives in another process as a client."""
    with pickle.loads(pickle.dumps(peer)) as client:
        works = type(client.members()) is list and client.status()["node"] == peer.name
    facts.among(f"a pickled {opener}", ["blocks, and answers for its node"] if works else [])


async def use_open_peer(facts: Facts, calls_all: bool) -> None:
    async with ringgossip.open_peer("c.yaml") as peer:
        if calls_all:
            await use(facts, "open_peer", peer)
            use_pickled(facts, "open_peer", peer)
        peer.blocking().status()
        async with peer.listen() as events:
            await peer.sync("games", ["c"])
            async for event in events:
                if is_completion(event):
                    facts.answer("open_peer.listen()", event)
                    break


def use_run_peer(facts: Facts) -> None:
    assert ringgossip.run_in_thread is ringgossip.run_peer  # So one check serves both names.
    keys = {
        "DATA": "d",
        "LISTEN": "127.0.0.1:0",
        "ROLE": "training",
        "COLLECT": "true",
        "DRAIN_SECONDS": "0.1",
    }
    keys["DISK"] = "{min_free_bytes: 0, floor_bytes: 0}"
    os.environ.update({f"RINGGOSSIP_{key}": value for key, value in keys.items()})
    with ringgossip.run_peer(join="@token") as peer:
        asyncio.run(use(facts, "run_peer", peer))
        use_pickled(facts, "run_peer", peer)
        with peer.listen() as events:
            peer.sync("games", [peer.name])
            facts.answer("run_peer.listen()", next(filter(is_completion, events)))
        peer.publish("models", save(Path("left.pth").resolve(), model(3, 0)))  # for `use_gone_nodes`
        with ringgossip.connect(Path("a").resolve()) as other:
            until(lambda: other.artifacts("models", name="left.pth"))


def use_gone_nodes(facts: Facts) -> None:
    with ringgossip.connect(Path("a").resolve()) as peer:
        gone = facts.answer("connect.gone_nodes()", until(peer.gone_nodes))
    facts.uses("what to do with connect.gone_nodes()", gone)


def use_facade(facts: Facts, other: str) -> None:
    os.environ["RINGGOSSIP_DATA"] = "a"
    heard: list[tuple[str, Any]] = []
    subscription = facade.subscribe(lambda event, payload: heard.append((event, payload)))

    def sync() -> list[Any]:
        answer = asyncio.run(facade.sync("games", targets=["a"], board_type="hex8", priority="high"))
        facts.answer("facade.sync()", answer)
        return [
            one for event, one in heard if event == "DATA_SYNC_COMPLETED" and one["sync_type"] != "download"
        ]

    facts.answer("facade.subscribe()", until(sync, "the subscription's first event")[0])
    subscription.close()
    facts.answer("facade.schedule_sync()", asyncio.run(facade.SyncScheduler().schedule_sync(["a"])))
    urgent = facade.SyncFacade(data=Path("a")).trigger_priority_sync(source_node=other)
    facts.answer("facade.trigger_priority_sync()", asyncio.run(urgent))
    wanted = facade.SyncFacade(data=Path("a")).trigger_priority_sync(data_type="npz")
    facts.answer("facade.trigger_priority_sync() without a source", asyncio.run(wanted))
    facts.answer("facade.health_check()", facade.AutoSyncDaemon.get_instance().health_check())
    use_coordinator(facts)
    games = Path("selfplay.db").resolve()
    assert facade.check_sqlite_integrity(games) and facade.is_database_safe_to_sync(games)
    too_few = facade.verify_game_count(games, 99)
    assert facade.verify_game_count(games, 12) and not too_few and too_few.reason


def use_facade_errors(facts: Facts) -> None:
    """The facade's errors are also built-in ones, even after a pool has pickled them."""
    Path("no-peer").mkdir()
    for subject, data, kind in (("without a peer", "no-peer", "games"), ("for an unknown kind", "a", "none")):
        with pytest.raises(ringgossip.RinggossipError) as raised:
            asyncio.run(facade.SyncFacade(data=Path(data)).sync(kind, ["a"]))
        error = pickle.loads(pickle.dumps(raised.value))
        facts.name(f"the error of the facade {subject}", type(error))


def use_coordinator(facts: Facts) -> None:
    coordinator = facade.SyncCoordinator.get_instance()
    for call in (
        coordinator.sync_games(sources=None, board_types=["hex8"]),
        facade.sync_models(model_ids=["best.pth"]),
        facade.sync_training_data(max_age_hours=1),
        facade.full_cluster_sync([facade.SyncCategory.TRAINING]),
    ):
        facts.answer(f"facade.{call.__name__}()", asyncio.run(call))
    facts.answer("SyncCoordinator.get_status()", coordinator.get_status())
    facts.answer("SyncCoordinator.health_check()", coordinator.health_check())
    handlers: dict[str, object] = {}
    facade.get_sync_router().wire_to_event_router(SimpleNamespace(subscribe=handlers.setdefault))
    facts.among("the events that wire_to_event_router takes", handlers)


def use_examples(facts: Facts) -> None:
    """Run the programs that need no framework. The others must only exist."""

    def holds(command: str, fact: str) -> bool:
        module, *words = command.replace("SPREAD", str(SPREAD)).split()
        if fact == "is there":
            return find_spec(module) is not None
        code = None
        with patch.object(sys, "argv", [module, *words]), redirect_stdout(io.StringIO()):
            try:
                runpy.run_module(module, run_name="__main__")
            except SystemExit as end:
                code = end.code
        return fact == f"ends with {code or 0}"

    # In reverse order, `rollouts write` comes before `rollouts read`.
    for subject in sorted(facts.recorded, reverse=True):
        if subject.startswith("python -m "):
            facts.check(subject, partial(holds, subject.removeprefix("python -m ")))


def main() -> None:
    facts = Facts()
    use_client(facts)
    trio.run(use_open_peer, facts, True)
    asyncio.run(use_open_peer(facts, False))
    use_run_peer(facts)
    use_gone_nodes(facts)
    use_facade(facts, sys.argv[1])
    use_facade_errors(facts)
    use_examples(facts)
    print(json.dumps(facts.lost))


if __name__ == "__main__":
    main()
