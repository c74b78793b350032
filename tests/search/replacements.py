"""Stories of hosts that are replaced or rotate their files, of keepers that are lost in turn, of busy disks.

Their oracle counts the id of each game. A trainer's programs find none twice, and each game that was sent:

- also if a new machine has since begun that file again, or its machine has gone back to a snapshot;
- also if its file was offloaded, or was a database that has begun anew, right after its last game;
- also if the trainer has joined only afterwards, or its own predecessor has played it.

With `keep:`, a trainer's folders lack old games. Each must then have its copies in the data folders, also if
a clean-up has deleted it. No check depends on the path at which a game is found.

While a trainer's disk is busy, each growing file must keep advancing in its folders.
"""

import json
import math
import shutil
import sqlite3
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import trio

from ringgossip.bucket.restore import SQLITE
from ringgossip.errors import RinggossipError
from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual.commands import ImportedMachine
from tests.helpers.virtual.files import files_in
from tests.helpers.virtual.history import Finding, Game
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.programs import remove
from tests.helpers.virtual.virtual_time import next_tick, touch
from tests.search.hosts import COMMON, PLAYER, TRAINER, HostSteps, add_games, count_games
from tests.search.oracle import Oracle

DATABASE = "games/selfplay.db"  # Every host records into this path.
ROTATIONS = ("offload", "delete", "archive", "rename", "copy", "checkout")
_SENDING = 20  # seconds in which a game reaches the trainers that run
_JOINING = 30  # seconds in which a new data folder gets the cluster's games
_EVICTING = 100  # seconds in which `keep:` evicts what it may
_REPAIRING = 120  # seconds in which a lost keeper is noticed and replaced
_STANDSTILL, _SYNCS_PER_FILE = (
    10,
    6,
)  # A growing file may wait for these seconds, and for these syncs of each.
# In place of the imported entries: those of the README's flags, without `dedupe`.
_SHARE = [{"kind": "games", "folder": "work/data/games"}]
_DELIVER = [{"kind": "games", "folder": "work/data/training"}]


def _ids_in(path: Path) -> list[str]:
    """Return the games in a file of a data folder, whatever its name. It may vanish meanwhile."""
    with suppress(FileNotFoundError, sqlite3.Error, ValueError):
        if not (data := path.read_bytes()).startswith(SQLITE):
            return [json.loads(line)["id"] for line in data.splitlines()]
        with closing(sqlite3.connect(f"{path.as_uri()}?immutable=1", uri=True)) as database:
            return [game for (game,) in database.execute("SELECT game_id FROM games")]
    return []


def _stored_games(machine: Machine) -> set[str]:
    """Return the games in a node's replicas, predecessors and extracts."""
    folders = (machine.data / "replicas/games", machine.data / "published")
    return {game for folder in folders for path in files_in(folder) for game in _ids_in(path)}


class ReplacementSteps(HostSteps):
    """Adds programs whose games the history follows one by one."""

    async def record(self, machine: ImportedMachine, keys: Data) -> None:
        """Add `games` to the file `name`: once, or `every` so many seconds `until` a time."""
        await self._record_once(machine, keys)
        while trio.current_time() < keys.get("until", 0):
            await trio.sleep(keys["every"])
            await self._record_once(machine, keys)

    async def _record_once(self, machine: ImportedMachine, keys: Data) -> None:
        await next_tick()
        if not machine.exists:
            return
        path, games, now = machine.games / keys["name"], self._history.games, trio.current_time()
        for game in games.values() if not path.exists() else ():
            if (game.host, game.path) == (machine.name, keys["name"]):
                self._reached["file recreated by a replacement"] += 1
                game.superseded_at = min(game.superseded_at, now)
        ids = [f"{machine.name} {len(games) + number}" for number in range(keys["games"])]
        games.update({game_id: Game(machine.name, keys["name"], now) for game_id in ids})
        add_games(path, *ids)

    async def clean_up(self, machine: ImportedMachine, keys: Data) -> None:
        """Delete all but the last game of the database `name`."""
        await next_tick()
        if not (path := machine.games / keys["name"]).exists():
            return
        with closing(sqlite3.connect(path)) as database, database:
            rows = database.execute("SELECT game_id FROM games ORDER BY rowid").fetchall()[:-1]
            database.executemany("DELETE FROM games WHERE game_id = ?", rows)
        touch(path)
        for (game_id,) in rows:
            self._history.games[game_id].is_deleted = True

    async def begin_anew(self, machine: ImportedMachine, keys: Data) -> None:
        """Record a last game into the file `name`, and make way for the next file, as `how` says."""
        path, how = machine.games / keys["name"], keys["how"]
        if machine.peer is None or not path.exists():
            return
        self._reached[f"file rotated by {how}"] += 1
        if how == "checkout":
            await trio.sleep(_SENDING / 2)
            await machine.stop(cleanly=True)
            path.unlink()
            await self._start(machine, {})
            return
        await self._record_once(machine, keys | {"games": 1})
        dated = f"day-{round(trio.current_time())}{path.suffix}"
        if how == "offload":
            with suppress(RinggossipError):
                await machine.peer.offload("games", path, copies=1, timeout=_SENDING / 2)
        elif how == "copy":
            shutil.copy(path, path.with_name(dated))
            path.unlink()
        elif how == "rename":
            path.rename(path.with_name(dated))
        elif how == "archive":
            path.rename(machine.disk / dated)
        else:
            path.unlink()

    async def mount_late(self, machine: ImportedMachine, keys: Data) -> None:
        """Start with a new data folder, and get the machine's own files back only after `seconds`."""
        self._reached["volume mounted late"] += 1
        await machine.stop()
        own = {
            machine.games / game.path for game in self._history.games.values() if game.host == machine.name
        }
        hidden = {path: machine.disk / f"unmounted-{n}" for n, path in enumerate(filter(Path.exists, own))}
        for path, aside in hidden.items():
            path.rename(aside)
        machine.losses += 1
        remove(machine.data)
        await self._start(machine, {})
        await trio.sleep(keys["seconds"])
        for path, aside in hidden.items():
            aside.rename(path)

    async def busy_disk(self, machine: ImportedMachine, keys: Data) -> None:
        """Let each sync take `sync` seconds, and check meanwhile that no file's new games wait too long."""
        machine.jobs.sync_delay = keys.get("sync", 0)
        began, counts, advanced_at = trio.current_time(), Counter(), {}
        while (now := trio.current_time()) < began + keys["seconds"]:
            games, before = self._history.games, counts
            played = Counter(game.file for game in games.values())
            counts = Counter(games[game_id].file for game_id in count_games(machine))
            bound = _STANDSTILL + machine.jobs.sync_delay * _SYNCS_PER_FILE * len(played)
            for file in played:
                if counts[file] > before[file] or counts[file] == played[file]:
                    advanced_at[file] = now
                elif now > advanced_at.setdefault(file, now) + bound:
                    self._history.findings.append(Finding("growing file stood still", machine.name, file))
            await trio.sleep(1)
        machine.jobs.sync_delay = 0.0

    def _wipe(self, machine: Machine, *, keep_files: bool = False) -> None:
        super()._wipe(machine, keep_files=keep_files)
        for game in self._history.games.values():
            if game.host == machine.name and trio.current_time() < game.played_at + _SENDING:
                game.may_be_lost = True


class ReplacementOracle(Oracle):
    def read(self, machine: Machine) -> list[Finding]:
        return []

    def judge(self) -> Iterator[Finding]:
        trainers = [machine for machine in self.living if machine.settings["role"] == "training"]
        for trainer in trainers:
            yield from self._judge_folders(trainer)
        if any("keep" in trainer.settings for trainer in trainers):
            yield from self._judge_copies(trainers)

    def _judge_folders(self, trainer: ImportedMachine) -> Iterator[Finding]:
        found = count_games(trainer)
        for game_id, game in self._history.games.items():
            if found[game_id] > 1:
                yield Finding("found twice", trainer.name, game.file, game_id)
            elif not found[game_id] and self._is_due(game, trainer):
                fault = "not delivered" if game.superseded_at == math.inf else "hidden by a replacement"
                yield Finding(fault, trainer.name, game.file, game_id)

    def _is_due(self, game: Game, trainer: Machine) -> bool:
        return not (game.may_be_lost or game.is_deleted or "keep" in trainer.settings)

    def _judge_copies(self, trainers: list[Machine]) -> Iterator[Finding]:
        wanted = min(trainers[0].settings.get("copies", 3), len(trainers))
        copies = Counter(game_id for trainer in trainers for game_id in _stored_games(trainer))
        for game_id, game in self._history.games.items():
            if copies[game_id] < wanted and not game.may_be_lost:
                fault = "too few copies" if copies[game_id] else "lost with its keepers"
                yield Finding(fault, "", game.file, game_id)


class _Drawing:
    """One story in the making. Its steps follow each other, at the time `_now`."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._choice = self._random.choice
        self._steps: list[Data] = []
        self._now = 1.0
        self._jobs = 0
        self._is_imported = self._chance(0.5)
        self._lines = COMMON if self._is_imported else "games/gumbel.jsonl"

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _step(self, word: str, by: str, **keys: object) -> None:
        self._steps.append({word: {"at": round(self._now, 2), "by": by} | keys})

    def _host(self, name: str, role: Data) -> Data:
        if self._is_imported:
            return {"name": name} | role
        return {"name": name} | role | {"share": _SHARE, "deliver": _DELIVER if role is TRAINER else []}

    def _finish_job(self, host: str) -> None:
        self._jobs += 1
        folder = "selfplay" if self._is_imported else "games"
        name = f"{folder}/job-{self._jobs}/games.{self._choice(('db', 'jsonl'))}"
        self._step("record", host, name=name, games=2)

    def _play(self, host: str) -> None:
        for name in DATABASE, self._lines:
            if self._chance(0.75):
                self._step("record", host, name=name, games=self._choice((1, 3, 6)))
        if self._chance(0.3):
            self._finish_job(host)

    def replacements(self) -> Data:
        """Replace or restore hosts, or lose their data folders. The file names stay the same."""
        roles = {"a": TRAINER, "b": self._choice((PLAYER, TRAINER)), "c": self._choice((PLAYER, TRAINER))}
        for host in roles:
            self._play(host)
        for _ in range(self._choice((1, 2, 3))):
            self._now += _JOINING + 5
            host = self._choice("abbc")
            fault = self._choice(("replace", "replace", "lose_data", "restore"))
            if fault == "restore":
                self._step("back_up", host, seconds=1)
                self._now += 10
                self._play(host)
                self._now += _SENDING + 5
            if self._chance(0.3):
                self._play(host)
                self._now += self._choice((0.5, 3))
            self._step(fault, host, seconds=self._choice((1, 8)))
            self._now += self._choice((9, 12, _JOINING + 15))
            if self._chance(0.8):
                self._play(host)
            if self._chance(0.3):
                self._now += self._choice((1, 10))
                self._step(self._choice(("crash", "restart")), self._choice("abc"), seconds=1)
                self._now += 10
                self._play(host)
        if self._chance(0.3):
            self._now += _JOINING + 5
            self._step("mount_late", self._choice("abc"), seconds=self._choice((5, 40)))
        if self._chance(0.25):
            self._restore_after_rotation(self._choice("bc"))
        return self._story([self._host(name, role) for name, role in roles.items()])

    def _restore_after_rotation(self, host: str) -> None:
        path = Path(self._choice((DATABASE, self._lines))).with_stem("rotated")
        record = "record", {"name": str(path), "games": 40}
        rotation = "move", {"path": str(path), "to": str(path.with_stem("done"))}
        back_up, restore = ((word, {"seconds": 1}) for word in ("back_up", "restore"))
        self._now += _JOINING
        for word, keys in record, back_up, record, rotation, record, restore, record:
            self._now += _SENDING + 5
            self._step(word, host, **keys)

    def rotations(self) -> Data:
        """Let two hosts rotate their files, while trainers restart, are away, or are replaced."""
        roles = {"a": TRAINER, "b": self._choice((PLAYER, TRAINER)), "c": PLAYER, "d": TRAINER}
        for _ in range(self._choice((2, 3, 4))):
            for host in "bc":
                self._step("record", host, name=DATABASE, games=self._choice((1, 6, 30)))
                self._step("record", host, name=self._lines, games=self._choice((1, 6)))
            self._now += self._choice((4, 10, 30))
            if self._chance(0.3):
                self._step(
                    self._choice(("crash", "restart")), self._choice("ad"), seconds=self._choice((1, 60))
                )
            hows = [self._choice(ROTATIONS) for _ in "bc"]
            for host, how in zip("bc", hows, strict=True):
                name = self._lines if how == "offload" and self._chance(0.4) else DATABASE
                self._step("begin_anew", host, name=name, how=how)
            self._now += _SENDING if {"offload", "checkout"} & set(hows) else self._choice((0.1, 2))
        for host in "bc":
            self._step("record", host, name=DATABASE, games=2)
        if self._chance(0.4):
            self._now += _REPAIRING
            self._step(self._choice(("replace", "lose_data")), host := self._choice("acd"))
            self._now += _JOINING
            self._play(host)
        return self._story([self._host(name, role) for name, role in roles.items()])

    def keepers(self) -> Data:
        """Let three trainers share a player's old games, and lose two of them in turn."""
        self._step("record", "p", name=DATABASE, games=6)
        self._now += _SENDING + 5
        if self._chance(0.7):
            self._step("clean_up", "p", name=DATABASE)
        for _ in range(3):
            self._now += 8
            self._finish_job("p")
        self._now += _EVICTING
        if self._chance(0.5):
            self._step(self._choice(("replace", "replace", "lose_data")), "p")
            self._now += 15
            if self._chance(0.5):
                self._step("record", "p", name=DATABASE, games=2)
            if self._chance(0.7):
                self._step("change", "p", retention=[{"kind": "games", "seconds": 86400}])
            self._now += _SENDING + 5
        for trainer in self._random.sample("abc", 2):
            self._step(self._choice(("terminate", "terminate", "replace")), trainer)
            self._now += _REPAIRING
        keep = {"keep": [{"kind": "games", "newest": 1}]}
        peers = [*(self._host(name, TRAINER) | keep for name in "abc"), self._host("p", PLAYER)]
        return self._story([peer | {"copies": 2, "repair_after_seconds": 0} for peer in peers])

    def busy_disk(self) -> Data:
        """Let a player's files grow, while a trainer's disk is slower than their versions come."""
        names = [DATABASE, self._lines, "games/second.db"][: self._choice((2, 3))]
        sync = self._choice((1.5, 2.5))
        seconds = _STANDSTILL + sync * _SYNCS_PER_FILE * len(names) + 20
        for name in names:
            self._step("record", "p", name=name, games=1, every=1, until=15 + seconds)
        self._now = 15
        self._step("busy_disk", "a", sync=sync, seconds=seconds)
        return self._story([self._host("a", TRAINER), self._host("p", PLAYER)])

    def _story(self, peers: list[Data]) -> Data:
        return {"peers": peers, "workload": self._steps, "faults": []}


def draw_replacements(seed: int) -> Data:
    return _Drawing(seed).replacements()


def draw_rotations(seed: int) -> Data:
    return _Drawing(seed).rotations()


def draw_busy_disk(seed: int) -> Data:
    return _Drawing(seed).busy_disk()


def draw_keepers(seed: int) -> Data:
    return _Drawing(seed).keepers()
