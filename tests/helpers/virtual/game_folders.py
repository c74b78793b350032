"""Write and count games with known ids, in the folders of scenarios with `dedupe`."""

import json
import shutil
import sqlite3
import time
from collections import Counter
from contextlib import closing

GAMES = {"kind": "games", "dedupe": True}
FLAT = GAMES | {"match": "*.jsonl", "by_node": False, "replace": True}
PLAYER = {"share": [GAMES]}
PLAIN_PLAYER = {"share": [{"kind": "games"}]}
TRAINER = {"role": "training", "share": [GAMES], "deliver": [FLAT, GAMES]}


def play(machine, name, *games):
    (path := machine.work / "games" / name).parent.mkdir(parents=True, exist_ok=True)
    if name.endswith(".jsonl"):
        with path.open("a") as file:
            file.writelines(f'{{"id": "{game}"}}\n' for game in games)
    else:
        with closing(sqlite3.connect(path)) as database, database:
            database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS games(game_id TEXT)")
            database.executemany("INSERT INTO games VALUES(?)", [(str(game),) for game in games])
    return path


def rsync(source, machine, name=None):
    target = machine.work / "games" / (name or source.name)
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy2(source, target.with_suffix(".tmp")).rename(target)
    time.sleep(0.03)  # until the file's times prove its content
    return target


def files(machine):
    top = machine.work / "games"
    return sorted(
        str(path.relative_to(top)) for path in top.rglob("[!.]*") if path.suffix in (".db", ".jsonl")
    )


def games_in(path):
    if path.suffix == ".jsonl":
        return [json.loads(line)["id"] for line in path.read_text().splitlines()]
    with closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as database:
        return [game for (game,) in database.execute("SELECT game_id FROM games")]


def games(machine):
    return Counter(game for name in files(machine) for game in games_in(machine.work / "games" / name))


def listed(machine):
    return sorted(
        f"{record.origin}/{record.name}" for record in machine.peer._engine.core.query.listed("games")
    )
