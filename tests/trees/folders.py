"""What the stories about trees share."""

import os
from pathlib import Path

import trio

from ringgossip._base.tree_names import is_pack, is_tree_part
from tests.helpers.virtual import virtual_time

DATA = {"kind": "dataset"}
AUTHOR = {"share": [DATA | {"mirror": True}]}
READER = {"deliver": [DATA]}


def reader(**keys):
    return {"deliver": [DATA | keys]}


def top(machine) -> Path:
    return machine.work / "dataset"


def write(machine, name, content=b""):
    (file := top(machine) / name).parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content or b"\0" + name.encode())
    virtual_time.touch(file)
    return file


def described(path: Path):
    if path.is_symlink():
        return f"-> {path.readlink()}"
    return "folder" if path.is_dir() else (path.read_bytes(), os.access(path, os.X_OK))


def tree(machine):
    paths = (Path(above, name) for above, folders, files in os.walk(top(machine)) for name in folders + files)
    return {str(path.relative_to(top(machine))): described(path) for path in paths}


def files(machine):
    return {name: found[0] for name, found in tree(machine).items() if isinstance(found, tuple)}


async def until_is(found, expected, seconds=90):
    """Wait until `found()` returns what `expected()` does."""
    for _ in range(seconds):
        await trio.sleep(1)
        try:
            if found() == expected():
                return
        except FileNotFoundError:  # The peer has just deleted it.
            pass
    assert found() == expected(), _differences(found(), expected())


def _differences(found, expected):
    if not isinstance(found, dict):
        return found, expected
    names = (name for name in found.keys() | expected.keys() if found.get(name) != expected.get(name))
    return sorted((name, str(found.get(name))[:30], str(expected.get(name))[:30]) for name in names)[:10]


async def are_equal(a, b):
    await until_is(lambda: tree(b), lambda: tree(a))


async def has_files(machine, expected):
    await until_is(lambda: files(machine), lambda: expected)


def listed(machine):
    return list(machine.peer._engine.core.query.listed("dataset"))


def singles(machine):
    return {record.name for record in listed(machine) if not is_tree_part(record.name)}


def packs(machine):
    return [record for record in listed(machine) if is_pack(record.name)]


def held_packs(machine):
    return list(filter(machine.peer._engine.core.query.holds, packs(machine)))
