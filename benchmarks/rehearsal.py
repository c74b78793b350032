#!/usr/bin/env python3
"""An hour in a small self-play cluster, with everything at once.

Two trainers, a coordinator and four players are set up from a `distributed_hosts.yaml`, as the migration
guide says, with the last release. One player is on a real MooseFS, and one behind a link of 20 Mbit/s.

games    Each player has three databases of 20 MB, and adds a game to one of them every 2 s. One database of
         the first player has 2 GB. The first trainer reads them all twice a second, which gives the lags.
models   That trainer has twelve of 100 MB, each with a checksum file and a symlink, and overwrites each once.
arrays   It also exports three compressed npz of 500 MB, with a read transaction open on the large database.
bucket   Both trainers write to one folder, and prune it.
events   An upgrade node by node, a reboot of that trainer, a mistaken `rm`, and two preemptions with 30 s of
         notice. Their replacements join with a token and the README's flags. The upgrade pauses for six
         minutes, in which each release has a trainer and two players, and the new one refuses the old.

It fails unless both trainers and the bucket get every game, every model loads everywhere, and the deleted one
comes back. It lists each lag over 10 s, and after the upgrade began, each new copy of a database and each
burst of games, which would show a database that is sent again. Needs root, MooseFS, torch and 90 GB of disk.

    python benchmarks/rehearsal.py --released OLD/bin/python
    python benchmarks/rehearsal.py --quick      a hundredth of the sizes, for two minutes: a self-check
"""

import argparse
import contextlib
import filecmp
import hashlib
import itertools
import json
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median
from threading import Event, Lock

import _games
import yaml
from _arrays import save_compressed
from _cluster import scratch, wait_until
from _hosts import Host
from _report import table

from ringgossip.bucket import restore

sys.path.append(str(Path(__file__).resolve().parents[1]))  # Last, so that an installed release comes first.
from tests.helpers import moosefs

ROLES = {"trainer-1": "gpu_training", "trainer-2": "gpu_training", "coordinator": "coordinator"}
PLAYERS = ("large", "volume", "slow", "spot")
UPGRADED_FIRST = ("spot", "trainer-2", "volume")
UPGRADED_LAST = ("trainer-1", "slow", "coordinator", "large")
BOARDS = ("hex8", "square8", "square19", "hexagonal")
MODELS = [f"canonical_{board}_{players}p.pth" for board in BOARDS for players in (2, 3, 4)]
_LONG_LAG = 10.0
_BURST = 8e6  # bytes in 5 s: below half a database, and below what the slow link carries
_CATCH_UP = 180.0  # seconds after the last game


def read(path: Path) -> contextlib.closing[sqlite3.Connection]:
    return contextlib.closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True))


def games_in(path: Path, how: str = "max(rowid)") -> int:
    if not path.exists():
        return 0
    with read(path) as database:
        return database.execute(f"SELECT {how} FROM games").fetchone()[0]


def checksum(path: Path) -> str:
    with path.open("rb") as file:
        digest = hashlib.sha256()
        while block := file.read(2**20):
            digest.update(block)
    return digest.hexdigest()


@dataclass
class Database:
    host: Host
    name: str
    games: int
    unread: deque[tuple[int, float]] = field(default_factory=deque)  # each game's number, and its time
    lags: list[tuple[float, float]] = field(default_factory=list)  # each game's time, and its lag

    @property
    def artifact(self) -> str:
        return f"games/{self.host.node}/{self.name}"

    def on(self, trainer: Host) -> Path:
        return trainer.games / "synced" / self.host.node / self.name


class Rehearsal:
    def __init__(self, top: Path, logs: Path, *, seconds: float, scale: float, released: str) -> None:
        self._top, self._logs, self._seconds, self._scale = top, logs, seconds, scale
        self._hosts: dict[str, Host] = {}
        self._gone: list[Host] = []
        self._databases: list[Database] = []
        self._checksums: dict[str, str] = {}
        self._bucket = top / "bucket"
        self._playing = Lock()  # held to add a game, and to take a player away
        self._is_over = Event()
        self._began = self._upgrade_began = self._upgraded = time.time()
        for name in (*ROLES, *PLAYERS):
            self._rent(name, released)
        self._trainer = self._hosts["trainer-1"]

    def _say(self, text: str) -> None:
        print(f"{time.time() - self._began:6.0f} s  {text}", flush=True)

    # --- the setup --------------------------------------------------------------------------------

    def _rent(self, name: str, python: str) -> Host:
        home = Path(os.environ["VOLUME"] if name == "volume" else self._top, name)
        number = 1 + len(self._hosts) + len(self._gone)
        host = self._hosts[name] = Host(name, number, home, self._logs / f"{name}.log", python)
        host.plug_in(20 if name == "slow" else 0)
        return host

    def _create_databases(self, host: Host) -> None:
        for board in BOARDS[:3]:
            path = self._top / f"selfplay_{board}.db"
            if (host.name, board) == ("large", BOARDS[0]):
                _games.build(path, int(2e9 * self._scale))
            else:
                _games.add_games(path, int(830 * self._scale), random.Random())
            with contextlib.closing(sqlite3.connect(path)) as database:
                (games,) = database.execute("SELECT count(*) FROM games").fetchone()
            shutil.move(path, host.games)
            self._databases.append(Database(host, path.name, games))

    def set_up(self) -> None:
        entries = {
            name: {
                "tailscale_ip": host.address,
                "role": ROLES.get(name, "gpu_selfplay"),
                "ringrift_path": str(host.home),
            }
            for name, host in self._hosts.items()
        }
        (hosts_file := self._top / "distributed_hosts.yaml").write_text(yaml.dump({"hosts": entries}))
        self._trainer.type("init", self._top / "authority", "--cluster", "ringrift")
        for name in MODELS:
            self._save(name)
            (self._trainer.models / name.replace("canonical", "ringrift_best")).symlink_to(name)
        for name in PLAYERS:
            self._create_databases(self._hosts[name])
        for name, host in self._hosts.items():
            host.type("enroll", self._top / "authority", "--node", name, "-o", "credentials")
            paths = "--data", host.home / "ringgossip-data", "--credentials", host.home / "credentials"
            settings = host.type("config", "import", hosts_file, "--node", name, "--folders", *paths)
            host.settings = yaml.safe_load(settings)
        self._hosts["volume"].settings["receive"] = ["models"]  # as the page `volumes` advises
        self._bucket.mkdir()
        bucket = {"url": self._bucket.as_uri(), "prune": True, "interval_seconds": self._seconds / 60}
        for name in ("trainer-1", "trainer-2"):
            self._hosts[name].settings["bucket"] = bucket
        for host in self._hosts.values():
            host.start()

    # --- the programs -----------------------------------------------------------------------------

    def _play(self) -> None:
        rng = random.Random()
        for turn in itertools.count():
            if self._is_over.wait(2):
                return
            with self._playing:
                for database in self._databases[turn % 3 :: 3]:
                    if database.host not in self._gone:
                        _games.add_games(database.host.games / database.name, 1, rng)
                        database.games += 1
                        database.unread.append((database.games, time.time()))

    def _read_once(self) -> None:
        for database in self._databases:
            games = games_in(database.on(self._trainer)) if database.unread else 0
            while database.unread and database.unread[0][0] <= games:
                _, played = database.unread.popleft()
                database.lags.append((played, time.time() - played))

    def _read(self) -> None:
        while not self._is_over.wait(0.5):
            self._read_once()

    def _meter(self) -> None:
        while not self._is_over.wait(5):
            for host in list(self._hosts.values()):
                host.note_received()

    def _save(self, name: str) -> None:
        import torch

        torch.save(
            {"weights": 0.02 * torch.randn(int(25e6 * self._scale))}, path := self._trainer.models / name
        )
        self._checksums[name] = checksum(path)
        Path(f"{path}.sha256").write_text(f"{self._checksums[name]}  {name}\n")

    def _export(self, number: int) -> None:
        with read(self._databases[0].on(self._trainer)) as database:
            database.execute("BEGIN")
            database.execute("SELECT sum(length(move_probs)) FROM game_moves").fetchone()
            save_compressed(self._trainer.arrays / f"hex8_{number}p.npz", int(5e8 * self._scale), seed=number)

    # --- the events -------------------------------------------------------------------------------

    def _begin_upgrade(self, names: tuple[str, ...]) -> None:
        self._upgrade_began = time.time()
        self._hosts["volume"].disk["size_bytes"] = "30 GB"
        self._upgrade(names)

    def _finish_upgrade(self, names: tuple[str, ...]) -> None:
        for name in UPGRADED_FIRST:
            wait_until(partial(self._refuses, name), _CATCH_UP, f"{name} to refuse the old nodes", 0.5)
        self._upgrade(names)
        self._upgraded = time.time()

    def _upgrade(self, names: tuple[str, ...]) -> None:
        for name in names:
            self._say(f"  {name}")
            host = self._hosts[name]
            host.stop()
            host.python = sys.executable
            time.sleep(self._seconds / 360)
            host.start()

    def _refuses(self, name: str) -> bool:
        status = json.loads(self._hosts[name].type("status", "--json", check=False))
        return any(problem["code"] == "peer_too_old" for problem in status["problems"])

    def _reboot(self, name: str) -> None:
        self._hosts[name].stop(notice=0)
        time.sleep(self._seconds / 40)
        self._hosts[name].start()
        self._say("  it is back")

    def _preempt(self, name: str) -> None:
        with self._playing:
            self._gone.append(old := self._hosts.pop(name))
        old.stop()
        shutil.rmtree(old.home)
        new = self._rent(f"spot-{len(self._gone) + 1}", sys.executable)
        seed = f"{self._hosts['coordinator'].address}:7946"
        self._trainer.type("token", self._top / "authority", "--seeds", seed, "-o", new.home / "join.token")
        new.verb = ["join", "@join.token", "--deliver", "models=./models", "--share", "games=./data/games"]
        new.start()
        self._create_databases(new)

    def _delete(self, name: str) -> None:
        (self._trainer.models / name).unlink()

    def _bring_back(self, name: str) -> None:
        shutil.copyfile(self._trainer.type("wait", "models", name).strip(), self._trainer.models / name)

    def _script(self) -> list[tuple[float, Callable, object]]:
        """Return the steps, each with its minute of the hour."""
        steps = [
            (12, self._begin_upgrade, UPGRADED_FIRST),
            (18, self._finish_upgrade, UPGRADED_LAST),
            (26, self._reboot, "trainer-1"),
            (34, self._preempt, "spot"),
            (40, self._delete, MODELS[0]),
            (46, self._bring_back, MODELS[0]),
            (50, self._preempt, "spot-2"),
            *((9 + 4 * number, self._save, name) for number, name in enumerate(MODELS)),
            *((19 + 12 * number, self._export, 2 + number) for number in range(3)),
        ]
        return sorted(steps, key=lambda step: step[0])

    def run(self) -> None:
        self._began = time.time()
        with ThreadPoolExecutor() as pool:
            programs = [pool.submit(program) for program in (self._play, self._read, self._meter)]
            try:
                for minute, step, argument in self._script():
                    time.sleep(max(0, self._began + minute / 60 * self._seconds - time.time()))
                    self._say(f"{step.__name__.replace('_', ' ').strip()} {argument}")
                    step(argument)
                    if any(program.done() for program in programs):
                        break
                else:
                    time.sleep(max(0, self._began + self._seconds - time.time()))
            finally:
                self._is_over.set()
            for program in programs:
                program.result()
        deadline = time.time() + _CATCH_UP
        while any(database.unread for database in self._databases) and time.time() < deadline:
            time.sleep(0.5)
            self._read_once()

    # --- the result -------------------------------------------------------------------------------

    def faults(self) -> Iterator[str]:
        import torch

        second = self._hosts["trainer-2"]
        for host in self._hosts.values():
            for kind in {"coordinator": (), second.name: ("games", "models", "npz")}.get(
                host.name, ["models"]
            ):
                host.type("wait", kind, "--all", "--delivered", "--timeout", _CATCH_UP, check=False)
        for trainer, database in itertools.product((self._trainer, second), self._databases):
            if (found := games_in(database.on(trainer), "count(*)")) != database.games:
                yield f"{database.on(trainer)} has {found} of {database.games} games"
        deadline = time.time() + _CATCH_UP
        for database in self._databases:
            while (found := self._games_in_bucket(database)) != database.games and time.time() < deadline:
                time.sleep(2)
            if found != database.games:
                yield f"the bucket has {found} of {database.games} games of {database.artifact}"
        yield from (f"{name} still refuses a member" for name in self._hosts if self._refuses(name))
        for host, name in itertools.product(self._hosts.values(), MODELS):
            if host.name == "coordinator":
                continue
            model, link = host.models / name, host.models / name.replace("canonical", "ringrift_best")
            try:
                torch.load(model, mmap=True)
                stated = Path(f"{model}.sha256").read_text().split()[0]
                if {checksum(model), checksum(link), stated} != {self._checksums[name]}:
                    yield f"{model}, its link or its checksum file is outdated"
            except (OSError, RuntimeError) as error:
                yield f"{model} does not load: {error}"
        names = [path.name for path in self._trainer.arrays.glob("*.npz")]
        _, different, missing = filecmp.cmpfiles(self._trainer.arrays, second.arrays, names, shallow=False)
        yield from (f"{second.name} lacks {name}" for name in different + missing)

    def _games_in_bucket(self, database: Database) -> int:
        (restored := self._top / "restored.db").unlink(missing_ok=True)
        with contextlib.redirect_stdout(None), contextlib.suppress(OSError):  # It was pruned meanwhile.
            restore.main([str(self._bucket), database.artifact, str(restored)])
        return games_in(restored, "count(*)")

    def report(self) -> None:
        rows, late = [], []
        for database in self._databases:
            title = f"{database.host.name}/{database.name}"
            if lags := [lag for played, lag in database.lags if played > self._upgraded]:
                rows.append([title, str(len(lags)), f"{median(lags):.1f}", f"{max(lags):.1f}"])
            for is_late, games in itertools.groupby(database.lags, lambda game: game[1] > _LONG_LAG):
                times, lags = zip(*games)
                if is_late:
                    late.append((times[0], f"{title}: {len(lags)} games were up to {max(lags):.0f} s late"))
        print(table(["after the upgrade", "games", "median lag", "worst"], rows))
        for at, text in sorted([*late, *self._new_copies(), *self._bursts()]):
            print(f"{at - self._began:6.0f} s  {text}")
        for host in self._hosts.values():
            status = json.loads(host.type("status", "--json", check=False))
            received = status["counters"]["chunk_bytes_received"] / 1e6
            print(
                f"{host.name} has received {received:.0f} MB since its start: {status['verdict']}", flush=True
            )

    def _new_copies(self) -> Iterator[tuple[float, str]]:
        for host in (*self._hosts.values(), *self._gone):
            held = set()
            for event in host.events():
                name = event.get("artifact", "")
                if event.get("event") == "ArtifactEvicted":
                    held.discard(name)
                elif (
                    event.get("event") == "TransferStarted" and name.startswith("games/") and name not in held
                ):
                    held.add(name)
                    if (at := event["time"]) > self._upgrade_began:
                        yield at, f"{host.name} fetches {name}, {event['size'] / 1e6:.0f} MB"

    def _bursts(self) -> Iterator[tuple[float, str]]:
        """Yield the bursts of received bytes beyond the models and arrays that were being fetched."""
        for host in (*self._hosts.values(), *self._gone):
            started, files = {}, []
            for event in host.events():
                name = event.get("artifact", "")
                if event.get("event") == "TransferStarted" and not name.startswith("games/"):
                    started.setdefault(name, event["time"])
                elif event.get("event") == "ArtifactCompleted" and name in started:
                    files.append((started.pop(name), event["time"], event["size"]))
            for (begin, before), (end, after) in itertools.pairwise(host.received):
                other = sum(size for start, finish, size in files if start < end and finish > begin)
                if end > self._upgrade_began and (games := after - before - other) > _BURST:
                    yield (
                        end,
                        f"{host.name} has received {games / 1e6:.0f} MB of games in {end - begin:.0f} s",
                    )


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--minutes", type=float)
    parser.add_argument(
        "--released",
        default=os.environ.get("RINGGOSSIP_RELEASED_0_13"),
        help="a Python with the last release",
    )
    parser.add_argument("--logs", type=Path, help="keep the peers' logs in this new folder")
    options = parser.parse_args()
    if not (options.released and moosefs.is_available()):
        print("skipped: it needs --released, root, /dev/fuse and MooseFS")
        return 0
    if not moosefs.is_inside():
        with scratch(None) as top:  # It is removed once all peers have ended with their namespaces.
            command = [sys.executable, moosefs.__file__, sys.executable, *sys.argv]
            return subprocess.call(command, env=os.environ | {"TMPDIR": str(top)})
    top = Path(os.environ["TMPDIR"])
    (logs := options.logs or top / "logs").mkdir()
    minutes, scale = (2, 0.01) if options.quick else (60, 1)
    seconds, released = 60 * (options.minutes or minutes), str(Path(options.released).absolute())
    rehearsal = Rehearsal(top, logs, seconds=seconds, scale=scale, released=released)
    rehearsal.set_up()
    try:
        rehearsal.run()
    finally:
        rehearsal.report()
    faults = list(rehearsal.faults())
    print("\n".join(faults) or "Every game has arrived, every model loads, and the deleted one is back.")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
