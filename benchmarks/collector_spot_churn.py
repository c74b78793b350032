#!/usr/bin/env python3
"""Kill spot nodes without notice, and check that a trainer joining later collects all surviving games.

python benchmarks/collector_spot_churn.py            100 deaths
python benchmarks/collector_spot_churn.py --quick    4 deaths: a self-check

Real peers. Spot nodes join with a token, publish a growing database over a slow uplink, and get
SIGKILL, mostly in mid-transfer; their disks are deleted. Two permanent nodes replicate all games.
The trainer then starts with `collect: true`. Exits 1 unless it collects every game that reached a
permanent node, and all three nodes end up healthy.
"""

import argparse
import contextlib
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from _cluster import RunningPeer, _connect, cluster, free_port, resident_bytes, scratch, table, wait_until

from ringgossip.cli.demo.data import add_games, create_games_db
from ringgossip.identity.authority import enroll
from ringgossip.identity.tokens import make_token

TIMEOUT = 300.0
UPLINK = 200_000  # bytes per second: slow enough that kills interrupt transfers


@contextlib.contextmanager
def peer(folder: Path, name: str, **keys: object) -> Iterator[RunningPeer]:
    """Run a peer configured by environment variables; kill its process group on exit."""
    keys |= {"data": folder / name, "listen": f"127.0.0.1:{free_port()}"}
    environment = os.environ | {f"RINGGOSSIP_{key.upper()}": str(value) for key, value in keys.items()}
    with (folder / f"{name}.log").open("wb") as log:
        command = [sys.executable, "-m", "ringgossip", "peer"]
        process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)
    try:
        yield _connect(name, folder, process, TIMEOUT)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def live_and_die(folder: Path, token: str, archive: RunningPeer, number: int) -> None:
    """Run a spot node until the archive has some versions; kill it soon after it announces another."""
    rng, home = random.Random(number), folder / f"spot-{number}"
    home.mkdir()
    path, limit = home / "selfplay.db", f"{{send_bytes_per_second: {UPLINK}}}"
    with (
        contextlib.closing(create_games_db(path)) as database,
        peer(home, "peer", join=token, ephemeral="true", bandwidth=limit) as spot,
    ):
        for _ in range(rng.randint(1, 2)):
            add_games(database, 20, rng)
            artifact = spot.client.publish("games", path, timeout=TIMEOUT).artifact
            archive.wait_complete("games", artifact.origin, artifact.name, artifact.sequence, TIMEOUT)
        add_games(database, 300, rng)
        spot.client.publish("games", path, timeout=TIMEOUT)
        time.sleep(rng.uniform(0.1, 6.0))
    shutil.rmtree(home)


def games_in(paths: Iterator[Path]) -> set[str]:
    """Return the ids of the finished games in these databases."""
    found: set[str] = set()
    for path in paths:
        with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
            query = "SELECT game_id FROM games WHERE game_status IN ('completed', 'finished')"
            found.update(game for (game,) in database.execute(query))
    return found


def settled(condition: Callable[[], bool]) -> float | None:
    """Return the seconds until a condition holds, or None on timeout."""
    start = time.monotonic()
    while not condition():
        if time.monotonic() - start > TIMEOUT:
            return None
        time.sleep(0.25)
    return time.monotonic() - start


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--deaths", type=int)
    parser.add_argument("--at-once", type=int, default=4, help="spots that run at the same time")
    options = parser.parse_args()
    deaths = options.deaths or (4 if options.quick else 100)
    with scratch(None) as folder, cluster(folder, 2, "role: training\ncopies: 2\n", settle=0.0) as archives:
        seeds = tuple(archive.client.status()["address"] for archive in archives)
        token = make_token(folder / "authority", "spot-*", seeds=seeds, ephemeral=True).text()
        memory = resident_bytes(archives[0].process.pid)
        with ThreadPoolExecutor(options.at_once) as spots:
            list(spots.map(partial(live_and_die, folder, token, archives[0]), range(deaths)))
        wait_until(
            lambda: all(one.client.status()["members"]["alive"] == 2 for one in archives),
            TIMEOUT,
            "the deaths",
        )
        # Read the disks directly instead of trusting the peers' reports.
        survived = games_in(folder.glob("node-*/replicas/games/*/selfplay.db"))

        credentials = enroll(folder / "authority", "trainer", folder / "trainer-credentials")
        keys = {"cluster": "bench", "node": "trainer", "role": "training", "collect": "true", "copies": 2}
        with peer(folder, "trainer", credentials=credentials, seeds=",".join(seeds), **keys) as trainer:

            def collected() -> set[str]:
                return games_in((trainer.data / "collected").glob("*.db"))

            def verdicts() -> list[dict[str, str]]:
                return [one.client.health_check() for one in (*archives, trainer)]

            complete = settled(lambda: survived <= collected())
            healthy = settled(lambda: all(verdict["status"] == "healthy" for verdict in verdicts()))
            rows = [
                ["deaths", str(deaths)],
                [
                    "of them in mid-transfer",
                    str(sum(not one.complete for one in archives[0].client.artifacts("games"))),
                ],
                ["games that reached a permanent node", str(len(survived))],
                ["of them collected by the late trainer", str(len(survived & collected()))],
                ["seconds from its start", "never" if complete is None else f"{complete:.1f}"],
                ["MiB of an archive, before", f"{memory / 2**20:.0f}"],
                ["and after", f"{resident_bytes(archives[0].process.pid) / 2**20:.0f}"],
            ]
            print(table(["what", "result"], rows), *(verdict["message"] for verdict in verdicts()), sep="\n")
    return int(not survived or complete is None or healthy is None)


if __name__ == "__main__":
    sys.exit(main())
