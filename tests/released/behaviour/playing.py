"""Play a setup of `setups.yaml` on real peers in virtual time, and return what the reader's user sees.

This module also runs with the recorded release, so it may use only what that has.

A step is a list of words. It happens in the folder of `a`, unless it begins with `b:`, or with `c:` for a
second trainer. The peers then get `_STEP_SECONDS`.

| word | the program |
|---|---|
| `NAME` | writes a model or an array, which states the number of its step |
| `NAME=TEXT` | writes that text, which may be empty, or have escaped newlines |
| `NAME+` | appends a line, or adds a game to a database |
| `NAME/` | makes an empty folder |
| `NAME->TARGET` | makes a symlink |
| `NAME=>NEW` | renames |
| `-NAME` | deletes |
| `commit` | commits the folder, after the other words |
| `c: replaced` | loses the machine; a new one takes its name, before the other words |
| `pause` | waits for the time of a further step |
| `b: next` | calls `wait --after` with the path that it got last |
"""

import json
import os
import re
import shutil
import sqlite3
import zipfile
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import trio
import yaml

from ringgossip._base import clock
from ringgossip.config import load_config
from ringgossip.errors import RinggossipError
from ringgossip.identity.authority import create_cluster, enroll
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from tests.helpers.virtual import virtual_time

SETUPS: dict[str, dict[str, Any]] = yaml.safe_load(Path(__file__).with_name("setups.yaml").read_text())[
    "setups"
]

_STEP_SECONDS = 20
_BETWEEN_FILES = 0.01
_NO_FILES = ("commit", "next", "pause", "replaced")
_LOG_NAME = ["sh", "-c", 'echo "$RINGGOSSIP_NAME" >> ../ran']  # what `run: log` stands for
_SSH = '#!/bin/sh\nwhile [ "$1" != localhost ]; do shift; done; shift; cd "${0%/*}/a" && exec sh -c "$*"\n'
_CODES = {"not_published", "mirror_holds_back", "not_delivered", "delivery_incomplete", "command_failed"}

Seen = dict[str, list[str]]


def play(name: str, top: Path) -> Seen:
    """Run one setup in an empty folder."""
    seen: Seen = {}

    async def main() -> None:
        seen.update(await _play(SETUPS[name], top))

    create_cluster(top / "authority", "recorded")
    (top / "ssh").write_text(_SSH)
    (top / "ssh").chmod(0o755)
    with patch.dict(os.environ, PATH=f"{top}:{os.environ['PATH']}"), _instant_processes():
        virtual_time.run(main, 3600)
    without_ids = partial(re.sub, r"(?<=\.earlier-)[0-9a-f]{12}|(?<=\+)[0-9a-f]{8}(?=/)", "ID")
    without_signer = partial(re.sub, r"^[abc](?=/\w+\.earlier-)", "HOLDER")
    return {
        subject: [without_signer(without_ids(line)) for line in lines]
        for subject, lines in seen.items()
        if lines
    }


async def _play(setup: dict[str, Any], top: Path) -> Seen:
    kind = setup.get("kind", "models")
    folders = {"a": top / "a/out", "b": top / "b/in", "c": top / "c/out"}
    steps = [step.rpartition(": ") for step in setup["steps"]]
    seen: Seen = {}
    async with AsyncExitStack() as running:
        peers: dict[str, Peer] = {}
        machines: dict[str, AsyncExitStack] = {}

        async def start(node: str) -> None:
            folders[node].mkdir(parents=True)
            keys = _keys(setup, kind, node) | {"seeds": [str(peer.address) for peer in peers.values()]}
            may = None if node == "b" else setup.get("may")
            machines[node] = await running.enter_async_context(AsyncExitStack())
            peers[node] = await machines[node].enter_async_context(_open_peer(top, node, keys, may))

        for node in sorted({"a", "b", *(node for node, _, _ in steps if node)}):
            await start(node)
        await trio.sleep(2)
        checkpoint = ""
        for number, (node, _, text) in enumerate(steps, 1):
            words = text.split()
            if "replaced" in words:
                await machines[node].aclose()  # Only the peer that was opened last can close early.
                del peers[node]
                shutil.rmtree(top / node)
                await start(node)
                await trio.sleep(_STEP_SECONDS)
            _do([word for word in words if word not in _NO_FILES], folders[node or "a"], number)
            if "commit" in words:
                await peers[node or "a"].commit(folders[node or "a"])
            if "next" in words:
                found = await peers["b"].wait_for_checkpoint(kind, after=checkpoint, timeout=5)
                checkpoint = str(found.path)
                path = checkpoint.removeprefix(f"{folders['b']}/")
                seen[f"{number} wait --after"] = [re.sub(r".*/versions/\w+/\w+/", "VERSION/", path)]
            await trio.sleep(_STEP_SECONDS * (1 + words.count("pause")))
            seen[f"{number} files"] = list(_files(folders["b"]))
            seen[f"{number} listed"] = sorted(map(_listed, peers["b"].artifacts()))
            if any(entry.get("outbox") for entry in setup.get("share", ())):
                seen[f"{number} outbox"] = list(_files(folders["a"]))
            seen[f"{number} run"] = _take_runs(top / "b/ran")
        problems = ((node, found["code"]) for node in peers for found in peers[node].status()["problems"])
        seen["problems"] = sorted({f"{node} {code}" for node, code in problems if code in _CODES})
        return seen | await _answers(peers["b"], kind, folders["b"])


# --- the peers ------------------------------------------------------------------------------------


def _keys(setup: dict[str, Any], kind: str, node: str) -> dict[str, Any]:
    def rules(key: str, default: list[Any], **common: str) -> list[Any]:
        given = [{"kind": kind} | common | rule for rule in setup.get(key, default)]
        return [rule | {"run": _LOG_NAME} if rule.get("run") == "log" else rule for rule in given]

    if node == "b":
        return {"deliver": rules("deliver", [{}], folder="in"), "keep": rules("keep", [])}
    return {"share": rules("share", [{"mirror": True}], folder="out"), "retention": rules("retention", [])}


@asynccontextmanager
async def _open_peer(top: Path, node: str, keys: dict[str, Any], may: Any) -> AsyncIterator[Peer]:
    keys = keys | {
        "cluster": "recorded",
        "node": node,
        "data": "data",
        "credentials": str(enroll(top / "authority", node, top / node / "credentials", may=may)),
        "listen": "127.0.0.1:0",
        "disk": {"min_free_bytes": 0, "floor_bytes": 0},
    }
    (file := top / node / "node.yaml").write_text(json.dumps(keys))
    jobs = virtual_time.Jobs(Random(0))
    async with open_runtime_peer(load_config(file, {}), embedded=False, executor=jobs) as peer:
        try:
            yield peer
        finally:
            await jobs.freeze()
            await peer.close(graceful=False)
            await jobs.close()


@contextmanager
def _instant_processes() -> Iterator[None]:
    """Let rsync and the commands of `run:` take no virtual time. The clock stands while a thread is taken."""
    open_process, run_process = trio.lowlevel.open_process, trio.run_process

    async def run(*arguments: Any, **options: Any) -> Any:
        async with trio.to_thread.current_default_thread_limiter():
            return await run_process(*arguments, **options)

    async def open_(command: list[str], **options: Any) -> trio.Process:
        process = await open_process(command, **options)
        if list(command) == _LOG_NAME:
            async with trio.to_thread.current_default_thread_limiter():
                await process.wait()
        return process

    with patch("trio.run_process", run), patch("trio.lowlevel.open_process", open_):
        yield


# --- the programs ---------------------------------------------------------------------------------


def _do(words: list[str], folder: Path, step: int) -> None:
    for before_now, word in enumerate(words, -len(words)):
        name, action, argument = [*re.split(r"(->|=>|=|\+)", word, maxsplit=1), "", ""][:3]
        path = folder / name.removeprefix("-")
        if name.startswith("-"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        elif word.endswith("/"):
            path.mkdir(parents=True)
        elif action == "=>":
            path.rename(folder / argument)
        else:
            path.parent.mkdir(parents=True, exist_ok=True)
            _write(path, action, argument, f"step {step} wrote {name}")
            os.utime(path, (clock.wall_time() + before_now * _BETWEEN_FILES,) * 2, follow_symlinks=False)


def _write(path: Path, action: str, argument: str, label: str) -> None:
    match action, path.suffix:
        case "->", _:
            path.unlink(missing_ok=True)
            path.symlink_to(argument)
        case "=", _:
            path.write_text(argument.replace(r"\n", "\n"))
        case "+", ".db":
            with closing(sqlite3.connect(path)) as database, database:
                database.execute("CREATE TABLE IF NOT EXISTS games(game_id TEXT)")
                database.execute("INSERT INTO games VALUES(?)", [label])
        case "+", _:
            with path.open("a") as file:
                print(json.dumps({"game_id": label}), file=file)
        case _, ".npz":
            header = repr({"descr": "|u1", "fortran_order": False, "shape": (len(label),)}).ljust(117)
            with zipfile.ZipFile(path, "w") as archive:
                archive.writestr("x.npy", b"\x93NUMPY\1\0\x76\0" + f"{header}\n{label}".encode())
        case _:
            path.write_bytes(label.encode() + Random(label).randbytes(10_000))


# --- what the user sees ---------------------------------------------------------------------------


def _content(path: Path) -> str:
    """Return which steps wrote a file, or else its text."""
    if not path.is_file():
        return "folder" if path.is_dir() else "nothing"
    text = path.read_text("latin-1")
    steps = sorted(re.findall(r"step (\d+) wrote", text))
    return f"from step {'+'.join(steps)}" if steps else repr(text)


def _files(folder: Path, above: str = "") -> Iterator[str]:
    for path in sorted(folder.iterdir()):
        is_backup = path.name.startswith(".ringgossip-backup")
        if path.name.startswith(".ringgossip") and not is_backup:
            continue
        name = above + (path.stem if is_backup else path.name)  # The name of a backup ends in a time.
        if path.is_symlink() or path.is_file() or not any(path.iterdir()):
            yield f"{name}: {'symlink, ' * path.is_symlink()}{_content(path)}"
        if path.is_dir():
            yield from _files(path, f"{name}/")


def _listed(artifact: Any) -> str:
    stated = (
        str(artifact.metadata[key]) for key in ("board_type", "num_players") if key in artifact.metadata
    )
    return " ".join([f"{artifact.origin}/{artifact.name}", *stated])


def _take_runs(log: Path) -> list[str]:
    """Return the names for which `run:` has fired. The manual promises only which of them comes last."""
    names = log.read_text().split() if log.exists() else []
    log.unlink(missing_ok=True)
    return sorted(set(names) - set(names[-1:])) + names[-1:]


async def _answers(reader: Peer, kind: str, folder: Path) -> Seen:
    """Ask only at the end, because `wait` fetches what is missing."""
    seen: Seen = {"versions": [], "wait": []}
    for name in sorted({artifact.name for artifact in reader.artifacts()}):
        if kind == "models" and (count := len(await reader.versions(kind, name))) > 1:
            seen["versions"].append(f"{name}: {count}")
        try:
            found = await reader.wait_for(kind, name, timeout=5, delivered=True)
            seen["wait"].append(os.path.relpath(found.path, folder))
        except RinggossipError as error:
            seen["wait"].append(f"{name}: exit code {error.exit_code}")
    try:
        everything = await reader.wait_for_all(kind, timeout=_STEP_SECONDS)
        return seen | {"wait --all": [os.path.relpath(found.path, folder) for found in everything]}
    except RinggossipError as error:
        return seen | {"wait --all": [f"exit code {error.exit_code}"]}
