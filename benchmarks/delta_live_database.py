#!/usr/bin/env python3
"""Measure one large live game database on its way from a worker to a trainer, through an ordinary day.

The worker commits a game of 24 KB, then pauses for 0.5 s. A phase ends when its games have arrived.

    first            both programs start, and the whole database is copied; always runs
    early            the versions right after that
    steady           the worker keeps its connection
    reader           the trainer keeps each version that it opens for 15 s
    batches          256 games in one commit, every 10 s
    closing          the worker connects anew for each game
    recorder         it also connects to read before each game, and to truncate the WAL after it
    moves            the same, with a connection for each of 40 moves
    trainer_restart  the trainer's program restarts
    worker_restart   the worker's program restarts
    preempted        the worker commits 20 games and exits; its program gets SIGTERM, and SIGKILL 10 s later

The contestants run one after the other. Those that are not on the PATH are skipped.

    ringgossip       two peers on loopback, with `share:` and `deliver:`
    hold             the same with `hold: true`; only the phases in which the worker closes its connection
    litestream       `replicate` to a local folder and `restore -f`, at their default intervals; no network
    idle             no replication, only an idle connection: how many games the worker writes undisturbed

Lag is the time from a commit until the trainer can read that game. For each side, with its child processes,
the benchmark counts CPU seconds, MB read and written by system calls, and the peak size of its own folder in
multiples of the database. `--json` has all of these, and `misses`: how often the worker's peer lost track of
the changes. The exit code is 1 if ringgossip leaves a game missing. Allow six times the size on disk.

    python benchmarks/delta_live_database.py                                2 GB, the main phases: 11 minutes
    python benchmarks/delta_live_database.py --gb 5 --database /data/5gb    keeps the database for later runs
    python benchmarks/delta_live_database.py --contestants hold,idle --only recorder,moves --busy
    python benchmarks/delta_live_database.py --quick                        10 MB, four phases: a self-check
"""

import argparse
import contextlib
import http.client
import json
import random
import re
import shutil
import sqlite3
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

from _cluster import allocated_bytes, cpu_seconds, free_port, io_bytes, scratch
from _games import MOVES, build, insert_game
from _report import progress, skipped, table

from ringgossip.identity.authority import create_cluster, enroll

Row = dict[str, float]
SIDES = ("worker", "trainer")
_POLL = 0.1
_GRACE = 10.0  # Between SIGTERM and SIGKILL, as with `docker stop`.


@dataclass(frozen=True)
class Phase:
    """What the worker, the trainer and their programs do."""

    games: int = 1  # per commit
    pause: float = 0.5
    once: bool = False
    closes: bool = False
    truncates: bool = False
    moves: int = 0
    reads_for: float = 0.0
    restarts: str | None = None
    preempts: bool = False


PHASES = {
    "first": Phase(once=True),
    "early": Phase(),
    "steady": Phase(),
    "reader": Phase(reads_for=15.0),
    "batches": Phase(games=256, pause=10.0),
    "closing": Phase(closes=True),
    "recorder": Phase(closes=True, truncates=True),
    "moves": Phase(closes=True, truncates=True, moves=MOVES),
    "trainer_restart": Phase(restarts="trainer"),
    "worker_restart": Phase(restarts="worker"),
    "preempted": Phase(games=20, once=True, closes=True, preempts=True),
}
MAIN_PHASES = ("early", "steady", "batches", "recorder", "moves", "worker_restart")
OURS = ("ringgossip", "hold")


# --- the users' programs --------------------------------------------------------------------------


class Worker:
    """Writes games as a self-play program does."""

    def __init__(self, source: Path) -> None:
        self._source = source
        self._connection: sqlite3.Connection | None = None
        self._rng = random.Random()  # Not seeded: a reused database needs new keys.
        self._stall = 0.0
        self.interrupted = threading.Event()

    def play(self, phase: Phase, seconds: float, commits: deque[tuple[int, float]]) -> Row:
        """Play for `seconds`, and append the last rowid and the time of each commit to `commits`."""
        deadline, games, self._stall = time.monotonic() + seconds, 0, 0.0
        while True:
            if phase.truncates:
                self._run(phase, "PRAGMA table_info(games)")
            for _ in range(phase.moves):
                newest = "SELECT max(rowid) FROM games"
                self._run(phase, f"UPDATE games SET total_moves = total_moves + 1 WHERE rowid = ({newest})")
            with self._connected(phase) as database:
                database.executescript("PRAGMA synchronous=NORMAL; PRAGMA wal_autocheckpoint=100")
                database.execute("BEGIN IMMEDIATE")
                for _ in range(phase.games):
                    insert_game(database, self._rng)
                database.execute("COMMIT")
                commits.append((last_game(database), time.monotonic()))
            if phase.truncates:
                self._run(phase, "PRAGMA wal_checkpoint(TRUNCATE)")
            games += phase.games
            if phase.once or self.interrupted.wait(phase.pause) or time.monotonic() >= deadline:
                return {"games": games, "stall": self._stall}

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _run(self, phase: Phase, statement: str) -> None:
        with self._connected(phase, timeout=10.0) as database:
            database.executescript(f"PRAGMA journal_mode=WAL; {statement}")

    @contextlib.contextmanager
    def _connected(self, phase: Phase, timeout: float = 30.0) -> Iterator[sqlite3.Connection]:
        start = time.monotonic()
        self._connection = self._connection or sqlite3.connect(
            self._source, timeout=timeout, isolation_level=None, check_same_thread=False
        )
        yield self._connection
        if phase.closes:
            self.close()
        self._stall = max(self._stall, time.monotonic() - start)


def reading(path: Path) -> contextlib.closing[sqlite3.Connection]:
    return contextlib.closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True))


def last_game(database: sqlite3.Connection) -> int:
    return int(database.execute("SELECT max(rowid) FROM games").fetchone()[0])


# --- the contestants ------------------------------------------------------------------------------


class Pair:
    """A program beside the worker and one beside the trainer, each with its folder in `work`."""

    def __init__(self, work: Path, replica: Path, commands: dict[str, Sequence[str | Path]]) -> None:
        self.work, self.replica, self._commands = work, replica, commands
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def can_start(self, side: str) -> bool:
        return True

    def misses(self) -> Row:
        return {}

    def keep_running(self, side: str) -> None:
        """Start the program of `side` unless it runs; exit if it has failed."""
        log = self.work / f"{side}.log"
        if side in self._processes:
            if self._processes[side].poll() is not None:
                raise SystemExit(f"the {side}'s program has exited:\n{log.read_text()[-4000:]}")
        elif self.can_start(side):
            with log.open("ab") as file:
                self._processes[side] = subprocess.Popen(self._commands[side], stdout=file, stderr=file)

    def stop(self, side: str, grace: float) -> None:
        if process := self._processes.pop(side, None):
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(grace)
            process.kill()
            process.wait()

    def close(self) -> None:
        for side in SIDES:
            self.stop(side, _GRACE)

    def counters(self) -> Row:
        """Return what the running programs have used since they started."""
        counted = self.misses() if "worker" in self._processes else {}
        for side, process in self._processes.items():
            read, written = io_bytes(process.pid)
            counted[f"{side}_cpu"] = cpu_seconds(process.pid)
            counted[f"{side}_read"], counted[f"{side}_written"] = read / 1e6, written / 1e6
        return counted

    def arrived(self) -> int:
        """Return the rowid of the last game that the trainer can read."""
        with contextlib.suppress(sqlite3.Error), reading(self.replica) as database:
            return last_game(database)
        return 0


class Ringgossip(Pair):
    def __init__(self, work: Path, source: Path, hold: bool, collect: bool) -> None:
        self._status_port = free_port()
        addresses = {side: f"127.0.0.1:{free_port()}" for side in SIDES}
        delivered = work / "trainer/delivered"
        own = {
            "worker": {
                "role": "selfplay",
                "ephemeral": True,
                "status": f"127.0.0.1:{self._status_port}",
                "share": [{"kind": "games", "folder": source.parent} | ({"hold": True} if hold else {})],
            },
            "trainer": {
                "role": "training",
                "collect": collect,
                "deliver": [{"kind": "games", "folder": delivered}],
            },
        }
        create_cluster(work / "authority", "bench")
        for side in SIDES:
            enroll(work / "authority", side, work / f"{side}-credentials")
            common = {
                "cluster": "bench",
                "node": side,
                "data": work / side / "data",
                "credentials": work / f"{side}-credentials",
                "listen": addresses[side],
                "seeds": list(addresses.values()),
                "disk": {"min_free_bytes": "3 GB"},
            }
            (work / f"{side}.yaml").write_text(json.dumps(common | own[side], default=str))
        peer = [sys.executable, "-m", "ringgossip", "peer", "--config"]
        commands = {side: [*peer, work / f"{side}.yaml"] for side in SIDES}
        super().__init__(work, delivered / "worker" / source.name, commands)

    def misses(self) -> Row:
        connection = http.client.HTTPConnection("127.0.0.1", self._status_port, timeout=60)
        with contextlib.closing(connection):
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read().decode()
        values = re.findall(r"(?m)^ringgossip_database_misses_total\b.* (\S+)$", metrics)
        return {"misses": sum(map(float, values))} if values else {}


class Litestream(Pair):
    def __init__(self, work: Path, source: Path) -> None:
        self._source, self._backup = source, work / "worker/backup"
        config, replica = work / "litestream.yaml", work / "trainer" / source.name
        replica.parent.mkdir()
        entry = {"path": source, "meta-path": work / "worker/meta", "replica": {"path": self._backup}}
        no_listeners = {"addr": "", "mcp-addr": "", "socket": {"enabled": False}}
        config.write_text(json.dumps(no_listeners | {"dbs": [entry]}, default=str))
        commands = {
            "worker": ["litestream", "replicate", "-config", config],
            "trainer": ["litestream", "restore", "-f", "-o", replica, self._backup.as_uri()],
        }
        super().__init__(work, replica, commands)

    def can_start(self, side: str) -> bool:
        return side == "worker" or any(self._backup.rglob("*.ltx"))  # `restore` fails without a backup.

    def stop(self, side: str, grace: float) -> None:
        super().stop(side, grace)
        if side == "trainer":  # 0.5.10 refuses to resume beyond its last snapshot, and asks for this.
            for path in self.replica.parent.iterdir():
                path.unlink()

    def close(self) -> None:
        super().close()
        with contextlib.closing(sqlite3.connect(self._source)) as database:
            for name in ("_litestream_seq", "_litestream_lock"):
                database.execute(f"DROP TABLE IF EXISTS {name}")


@contextlib.contextmanager
def background(code: str, *arguments: Path) -> Iterator[None]:
    """Run Python code in another process; enter when it has printed a line."""
    command = [sys.executable, "-uc", code, *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None and process.stdout.readline()
            yield
        finally:
            process.kill()


_IDLE = (
    "import sqlite3, sys\nc = sqlite3.connect(sys.argv[1])\nprint(*c.execute('PRAGMA user_version'))\ninput()"
)
_BUSY = "import os\nprint(parent := os.getppid())\nwhile os.getppid() == parent: sum(range(10**6))"


# --- measuring ------------------------------------------------------------------------------------


def run_phase(pair: Pair, worker: Worker, phase: Phase, seconds: float, size: int) -> Row:
    """Play one phase, and wait until its games have arrived or a timeout for `size` bytes has passed."""
    if phase.restarts:
        pair.stop(phase.restarts, 30.0)
    before, start = pair.counters(), time.monotonic()
    deadline = start + (60.0 if phase.preempts else seconds + 120.0 + 90.0 * size / 1e9)
    commits: deque[tuple[int, float]] = deque()
    lags: list[float] = []
    peaks, reopen_at = dict.fromkeys(SIDES, 0), start
    with ThreadPoolExecutor() as threads, contextlib.ExitStack() as reader:
        played = threads.submit(worker.play, phase, seconds, commits)
        try:
            if phase.preempts:
                played.result()
                threads.submit(pair.stop, "worker", _GRACE)
            while not played.done() or (commits and time.monotonic() < deadline):
                time.sleep(_POLL)
                arrived = pair.arrived()
                while commits and commits[0][0] <= arrived:
                    lags.append(time.monotonic() - commits.popleft()[1])
                if phase.reads_for and time.monotonic() >= reopen_at:
                    reader.close()
                    with contextlib.suppress(sqlite3.Error):
                        last_game(reader.enter_context(reading(pair.replica)))
                        reopen_at = time.monotonic() + phase.reads_for
                for side in SIDES:
                    peaks[side] = max(peaks[side], allocated_bytes(pair.work / side))
                    if not phase.preempts:
                        pair.keep_running(side)
        except BaseException:
            worker.interrupted.set()
            raise
    end = time.monotonic()
    lags += [end - committed for _, committed in commits]
    return {
        "seconds": end - start,
        **played.result(),
        "missing": len(commits) * phase.games,
        "lag": median(lags),
        "max_lag": max(lags),
        **{key: value - before.get(key, 0) for key, value in pair.counters().items()},
        **{f"{side}_disk": peak / size for side, peak in peaks.items()},
    }


def run_day(name: str, source: Path, work: Path, options: argparse.Namespace) -> Iterator[tuple[str, Row]]:
    """Yield the title and the row of each phase of one contestant."""
    chosen = [title for title in options.only if name != "hold" or PHASES[title].closes]
    titles = [title for title in PHASES if title == "first" or title in chosen]
    # Every contestant starts with the database synced, and in the page cache as far as it fits.
    subprocess.run(["sync", source], check=True)
    subprocess.run(["cat", source], stdout=subprocess.DEVNULL, check=True)
    if name == "idle":
        with background(_IDLE, source), contextlib.closing(Worker(source)) as worker:
            for title in titles:
                if not PHASES[title].once:
                    yield title, worker.play(PHASES[title], options.seconds, deque())
        with contextlib.closing(sqlite3.connect(source)) as database:
            last_game(database)  # The last connection removes the WAL.
    else:
        hold = name == "hold"
        pair = Ringgossip(work, source, hold, options.collect) if name in OURS else Litestream(work, source)
        with contextlib.closing(pair), contextlib.closing(Worker(source)) as worker:
            for title in titles:
                yield title, run_phase(pair, worker, PHASES[title], options.seconds, source.stat().st_size)


# key of a row -> the title of its column, and its decimals
_COLUMNS = {
    "games": ("games", 0),
    "lag": ("median lag, s", 1),
    "max_lag": ("worst lag, s", 1),
    "stall": ("writer's longest wait, s", 2),
    "worker_cpu": ("worker's CPU, s", 1),
    "worker_read": ("it reads, MB", 0),
    "trainer_cpu": ("trainer's CPU, s", 1),
}


def report(results: dict[str, dict[str, Row]]) -> str:
    """Return a table in which the contestants of each phase are adjacent, and then their totals."""
    rows = [
        [
            f"`{title}`",
            name,
            *(
                f"{day[title][key]:.{places}f}" if key in day[title] else ""
                for key, (_, places) in _COLUMNS.items()
            ),
        ]
        for title in PHASES
        for name, day in results.items()
        if title in day
    ]
    totals = []
    for name, day in results.items():
        if name != "idle":
            worker, trainer = (max(row[f"{side}_disk"] for row in day.values()) for side in SIDES)
            totals.append(
                [name, str(sum(row["missing"] for row in day.values())), f"{worker:.1f}", f"{trainer:.1f}"]
            )
    head = ["phase", "program", *(title for title, _ in _COLUMNS.values())]
    totals_head = [
        "program",
        "games that a phase left missing",
        "worker's peak disk, in databases",
        "trainer's",
    ]
    return f"{table(head, rows)}\n\n{table(totals_head, totals)}"


def some_of(known: Collection[str], text: str) -> list[str]:
    if unknown := set(text.split(",")).difference(known):
        raise argparse.ArgumentTypeError(f"unknown: {', '.join(unknown)}; choose from {', '.join(known)}")
    return text.split(",")


def parse_options() -> argparse.Namespace:
    contestants = (*OURS, "litestream", "idle")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--gb", type=float, default=2.0, help="the size of a new database")
    parser.add_argument("--seconds", type=float, default=30.0, help="of play in each phase")
    parser.add_argument("--only", type=partial(some_of, PHASES), default=MAIN_PHASES, metavar="PHASE,...")
    parser.add_argument("--contestants", type=partial(some_of, contestants), default=contestants[:-1])
    parser.add_argument("--collect", action="store_true", help="the trainer also collects")
    parser.add_argument("--busy", action="store_true", help="run beside two busy loops")
    parser.add_argument("--database", type=Path, help="a folder that keeps the database for later runs")
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    parser.add_argument("--json", type=Path, help="also write the rows to this file")
    if parser.parse_args().quick:
        parser.set_defaults(gb=0.01, seconds=1.0, only=["reader", "moves", "preempted"])
    return parser.parse_args()


def main() -> int:
    options = parse_options()
    results: dict[str, dict[str, Row]] = {}
    with contextlib.ExitStack() as stack:
        source = (options.database or stack.enter_context(scratch(options.folder))).resolve() / "selfplay.db"
        if not source.exists():
            source.parent.mkdir(parents=True, exist_ok=True)
            build(source, int(options.gb * 1e9))
        for _ in range(2 if options.busy else 0):
            stack.enter_context(background(_BUSY))
        for name in options.contestants:
            if name == "litestream" and not shutil.which(name):
                skipped("the baseline needs `litestream`")
                continue
            with scratch(options.folder) as work:
                for title, row in run_day(name, source, work.resolve(), options):
                    progress(
                        f"{name}, {title}: " + ", ".join(f"{key} {value:.4g}" for key, value in row.items())
                    )
                    results.setdefault(name, {})[title] = row
                    if options.json:
                        options.json.write_text(json.dumps(results, indent=1))
    print(report(results))
    if "litestream" in results:
        version = subprocess.check_output(["litestream", "version"], text=True)
        print(f"\nLitestream is {version.strip()}.")
    return 1 if any(row["missing"] for name in OURS for row in results.get(name, {}).values()) else 0


if __name__ == "__main__":
    sys.exit(main())
