"""Stories of hosts with the entries of `config import --folders`: `dedupe`, trainers that play, and renames.

Their oracle counts the id of each game in a trainer's folders. Each must be found once. Only the games of a
file that rsync has copied may be found once for each copy to which a program has appended since.

Trainers also merge games, which no other host may get, and take turns to save a model that all had before.
Each host must end with the last save, and with a hidden backup of no published save.
"""

import json
import shutil
import sqlite3
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual.commands import ImportedMachine
from tests.helpers.virtual.history import Finding
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.virtual_time import next_tick, touch
from tests.search.oracle import Oracle
from tests.search.steps import Steps

COMMON = "selfplay/gumbel.jsonl"  # A program appends to this path on every host.
MERGED = "games/canonical_x.db"
MODEL = "models/best.pth"
TRAINER, PLAYER = ({"command": "import", "role": role} for role in ("training", "selfplay"))


def add_games(path: Path, *ids: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".jsonl":
        with path.open("a") as file:
            file.writelines(f'{{"id": "{game}"}}\n' for game in ids)
    else:
        with closing(sqlite3.connect(path)) as database, database:
            database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS games(game_id TEXT)")
            database.executemany("INSERT INTO games VALUES(?)", [(game,) for game in ids])
    touch(path)
    return path


def count_games(machine: ImportedMachine) -> Counter[str]:
    """Count what a program finds that searches all folders of games."""
    found: Counter[str] = Counter()
    for path in filter(Path.exists, machine.games.rglob("*.jsonl")):
        found.update(json.loads(line)["id"] for line in path.read_text().splitlines())
    for path in filter(Path.exists, machine.games.rglob("*.db")):
        with closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as database:
            found.update(game for (game,) in database.execute("SELECT game_id FROM games"))
    return found


class HostSteps(Steps):
    """Adds the programs of such hosts. Paths are relative to their folder `data`."""

    async def append(self, machine: ImportedMachine, keys: Data) -> None:
        """Add one game to a file."""
        await next_tick()
        path, game = machine.games / keys["path"], f"{machine.name} {len(machine.played)}"
        machine.played.add(game)
        if keys["path"] == COMMON and path.exists():
            machine.played.update(json.loads(line)["id"] for line in path.read_text().splitlines())
        add_games(path, game)

    async def merge(self, machine: ImportedMachine, keys: Data) -> None:
        add_games(machine.games / MERGED, f"merged by {machine.name}")

    async def promote(self, machine: ImportedMachine, keys: Data) -> None:
        """Save the model with this `label`."""
        await next_tick()
        (staged := machine.work / f"{MODEL}.tmp").parent.mkdir(exist_ok=True)
        staged.write_text(keys["label"])
        touch(staged)
        staged.rename(machine.work / MODEL)
        machine.models.append((keys["at"], keys["label"]))

    async def rsync(self, machine: ImportedMachine, keys: Data) -> None:
        """Copy a file of the host `origin` to the same path."""
        source, target = (host.games / keys["path"] for host in (self._machines[keys["origin"]], machine))
        if source.exists() and not target.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(source, target)

    async def move(self, machine: ImportedMachine, keys: Data) -> None:
        """Rename a folder or, as between two disks, copy and delete it."""
        await next_tick()
        old, new = machine.games / keys["path"], machine.games / keys["to"]
        if old.exists() and keys.get("by_copying"):
            shutil.copytree(old, new, dirs_exist_ok=True)
            shutil.rmtree(old)
        elif old.exists():
            old.rename(new)


class HostOracle(Oracle):
    def read(self, machine: Machine) -> list[Finding]:
        return []

    def judge(self) -> Iterator[Finding]:
        allowed = sum((Counter(machine.played) for machine in self._machines), Counter())
        played = {game for machine in self.living for game in machine.played}
        for trainer in (machine for machine in self.living if machine.settings["role"] == "training"):
            found = count_games(trainer)
            for game in sorted(played):
                if not 1 <= found[game] <= allowed[game]:
                    yield Finding("found twice" if found[game] else "not delivered", trainer.name, game)
            for game in found.keys() - {f"merged by {trainer.name}"}:
                if game.startswith("merged"):
                    yield Finding("merged database delivered", trainer.name, game)
        yield from self._judge_models()

    def _judge_models(self) -> Iterator[Finding]:
        labels = [label for _, label in sorted(save for host in self._machines for save in host.models)]
        for host in self.living if labels else ():
            model = host.work / MODEL
            if not model.exists() or model.read_text() != labels[-1]:
                yield Finding("not delivered", host.name, labels[-1])
            for backup in model.parent.glob(".ringgossip-backup*"):
                if backup.read_text() != labels[0]:
                    yield Finding("backup of a published save", host.name, backup.read_text())


def draw_hosts(seed: int) -> Data:
    random, steps = Random(seed), []

    def step(word: str, at: float, by: str, **keys: object) -> None:
        steps.append({word: {"at": round(at, 2), "by": by} | keys})

    roles = {"a": PLAYER, "b": TRAINER, "c": random.choice((PLAYER, TRAINER))}
    for at in 0.1, 0.3, 0.5:
        step("append", at, "a", path=COMMON)
    for host in roles:
        if host != "a" and random.random() < 0.7:
            step("rsync", random.choice((0.2, 0.4, 0.6)), host, origin="a", path=COMMON)
        step("join", random.uniform(1, 20), host)
        for _ in range(random.choice((0, 1, 6))):
            step("append", random.uniform(1, 90), host, path=COMMON)
        run, at = f"selfplay/{host}", random.uniform(1, 25)
        jobs = [f"{job}/games.{random.choice(('db', 'jsonl'))}" for job in range(random.choice((1, 4)))]
        for move in range(random.choice((1, 2, 3))):
            for job in random.sample(jobs, random.randint(1, len(jobs))):
                step("append", at, host, path=f"{run}/{job}")
            at += random.choice((1, 5, 20))
            # A copy counts twice if its peer is killed between publishing and comparing it. So does a
            # copy of a file whose earlier name has yet to end, because it stands for only one name.
            by_copying = random.random() < 0.3
            at += 25 * by_copying
            if at > 25 and random.random() < 0.6:
                offset = -0.5 if by_copying else random.choice((-0.5, 0.5))
                step(random.choice(("crash", "restart")), at + offset, host, seconds=8)
            step("move", at, host, path=run, to=(run := f"{run}{move}"), by_copying=by_copying)
            at += 25 if by_copying else random.choice((0.1, 15))
    trainers = [host for host, role in roles.items() if role is TRAINER]
    for host in roles:
        step("promote", 0.1, host, label="old")
    for host in trainers:
        step("merge", random.uniform(0, 60), host)
    last_step = max(keys["at"] for drawn in steps for keys in drawn.values())
    for turn in range(1, random.choice((1, 3, 5))):
        step("promote", last_step + 20 * turn, random.choice(trainers), label=f"save {turn}")
    steps.sort(key=lambda step: [keys["at"] for keys in step.values()])
    return {"peers": [{"name": name} | role for name, role in roles.items()], "workload": steps, "faults": []}
