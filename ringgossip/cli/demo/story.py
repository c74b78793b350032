"""The demo's steps and checks.

A writer adds to a game database throughout. One peer publishes that database repeatedly; others publish a
checkpoint and an npz. One peer is killed while it downloads the checkpoint, and is restarted. At the end all
peers must hold the same data.
"""

import hashlib
import random
import sqlite3
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ringgossip.cli.demo.cluster import Cluster, Node, wait_until
from ringgossip.cli.demo.data import add_games, create_games_db, read_committed, write_checkpoint, write_npz
from ringgossip.client import Artifact, Receipt
from ringgossip.errors import OperationFailed, RinggossipError, SnapshotPostponed

# --- checks -----------------------------------------------------------------------------------
# Verify that the peers hold what was published. Where possible the checks read the files instead of trusting
# a peer's report: every replica is hashed again, and every database is opened and counted.

Catalog = Mapping[str, Artifact]  # Artifacts, keyed by `kind/origin/name`.


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one check; `detail` is the evidence."""

    name: str
    passed: bool
    detail: str


def catalogs(nodes: Sequence[Node]) -> dict[str, Catalog]:
    """Return each node's catalog."""
    return {node.name: {entry.text: entry for entry in node.client.artifacts()} for node in nodes}


def settled(nodes: Sequence[Node], artifacts: int) -> bool:
    """Return whether all nodes list the same versions of `artifacts` artifacts and hold them all."""
    try:
        views = catalogs(nodes)
    except RinggossipError:
        return False
    said = [{key: entry.sequence for key, entry in view.items()} for view in views.values()]
    whole = all(entry.complete for view in views.values() for entry in view.values())
    return whole and len(said[0]) == artifacts and all(view == said[0] for view in said)


def same_records(views: Mapping[str, Catalog]) -> Check:
    """Check that every peer lists the same versions with the same content."""
    said = {
        name: {
            key: (entry.sequence, entry.root, entry.size, dict(entry.metadata)) for key, entry in view.items()
        }
        for name, view in views.items()
    }
    first = next(iter(said.values()))
    odd = sorted(name for name, view in said.items() if view != first)
    lines = ", ".join(f"{key}@{entry[0]}" for key, entry in sorted(first.items()))
    detail = f"{len(said)} peers agree on {lines}" if not odd else f"{', '.join(odd)} differ from the first"
    return Check("same records everywhere", bool(first) and not odd, detail)


def same_bytes(views: Mapping[str, Catalog], sources: Mapping[str, Path]) -> list[Check]:
    """Check that all replicas of each artifact hash the same, and match its file in `sources`, if any."""
    checks = []
    for key in sorted(next(iter(views.values()))):
        hashes, lacking = {}, []
        for name, view in views.items():
            path = view[key].path if key in view else None
            if path is None or not view[key].complete or not Path(path).is_file():
                lacking.append(name)
            else:
                hashes[name] = file_hash(Path(path))
        if key in sources:
            hashes["the file that was published"] = file_hash(sources[key])
        same = len(set(hashes.values())) == 1 and not lacking
        found = f"{len(views) - len(lacking)} copies, sha256 {next(iter(hashes.values()), '')[:16]}"
        if lacking:
            found = f"no file on {', '.join(lacking)}"
        elif not same:
            found = "; ".join(f"{name}: {value[:16]}" for name, value in hashes.items())
        checks.append(Check(f"byte-identical files: {key}", same, found))
    return checks


def whole_databases(
    views: Mapping[str, Catalog], key: str, committed: Callable[[], Sequence[tuple[int, int]]]
) -> Check:
    """Check that each database replica passes `integrity_check` and has a game count the writer logged."""
    problems, counts = [], set()
    for name, view in views.items():
        path = view[key].path if key in view else None
        if path is None:
            problems.append(f"{name} has none")
            continue
        try:
            result, count = inspect_database(Path(path))
        except sqlite3.Error as error:
            problems.append(f"{name}: {error}")
            continue
        counts.add(count)
        if result != "ok":
            problems.append(f"{name}: {result}")
        elif count not in committed():
            problems.append(f"{name}: {count[0]} games, {count[1]} of them completed, were never committed")
    shown = ", ".join(f"{total} games, {completed} completed" for total, completed in sorted(counts))
    return Check(
        "whole databases with a committed count",
        not problems and bool(counts),
        "; ".join(problems) or f"integrity_check ok on {len(views)} replicas; {shown}",
    )


def all_games_once(
    collected: Path, views: Mapping[str, Catalog], collector: str, published: Mapping[str, Sequence[str]]
) -> Check:
    """Check that the collected database has every published completed game exactly once."""
    name = "one database of all games"
    wanted = {game for games in published.values() for game in games}
    copies = [Path(entry.path) for entry in views[collector].values() if entry.kind == "games" and entry.path]
    for path in copies:
        wanted |= {row[0] for row in _rows(path, "SELECT game_id FROM games WHERE game_status != 'active'")}
    if not collected.exists():
        return Check(name, False, f"{collector} has made none")
    found = [row[0] for row in _rows(collected, "SELECT game_id FROM games")]
    [(moves,)] = _rows(collected, "SELECT count(DISTINCT game_id) FROM game_moves")
    if set(found) != wanted or len(found) != len(wanted) or moves != len(wanted):
        return Check(
            name, False, f"{len(found)} games, {moves} of them with moves, where {len(wanted)} were played"
        )
    return Check(name, True, f"{len(found):,} games of {len(copies)} nodes in one database, none twice")


def _rows(path: Path, query: str) -> list[tuple[Any, ...]]:
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        return database.execute(query).fetchall()


def inspect_database(path: Path) -> tuple[str, tuple[int, int]]:
    """Return the result of `PRAGMA integrity_check`, and (total games, completed games)."""
    # No immutable=1: a replica must be readable by an ordinary SQLite client.
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        [result] = database.execute("PRAGMA integrity_check").fetchone()
        total, completed = database.execute(
            "SELECT count(*), coalesce(sum(game_status IN ('completed', 'finished')), 0) FROM games"
        ).fetchone()
    return str(result), (int(total), int(completed))


def file_hash(path: Path) -> str:
    """Return the SHA-256 of a file, deliberately not the hash function that the peers use."""
    with path.open("rb") as file:
        digest = hashlib.sha256()
        while block := file.read(2**20):
            digest.update(block)
    return digest.hexdigest()


# --- the steps --------------------------------------------------------------------------------

CHECKPOINT = "canonical_hex8_2p.pth"
ARRAYS = "hex8_2p.npz"
GAMES = "selfplay.db"
CHECKPOINT_BYTES = 40_000_000
_NPZ_ROWS = 4000
_GAMES_BEFORE = 2000
_MAX_KILL_ATTEMPTS = 4
_GAMES_SHARED = 50
_GAMES_OF_EACH = 100
_COLLECTED_SECONDS = 30.0
_MIN_PUBLICATIONS = 3  # versions of the live database that must reach every peer
# Seconds to wait for one database version to reach all peers. The limit is generous: on a busy machine, a
# shorter one would let the next version replace this one in transit, and the demo would report a failure.
_GAMES_TIMEOUT = 12.0
_KILLED = "a peer is killed while it pulls, and comes back"


class Story:
    """One run of the demo. `play` runs all steps and returns the result."""

    def __init__(
        self, cluster: Cluster, seconds: float, say: Callable[[str], None], *, stays: bool = False
    ) -> None:
        """With `stays`, the peers keep running after the checks, until `go_on` is interrupted."""
        self._stays = stays
        self._cluster, self._nodes = cluster, cluster.nodes
        self._seconds = seconds
        self._say = say
        self._folder = cluster.folder / "matter"
        self._log = self._folder / "committed.log"
        self._stop = threading.Event()
        self._failures: list[str] = []
        self._publications = 0  # How many times the live database has been published.
        self._copied: dict[str, list[float]] = {}  # kind -> seconds until all peers had a version
        self._received_before_kill = 0
        self._checkpoint_seconds = 0.0  # Seconds from publishing the checkpoint until all peers had it.
        self._restart_seconds = 0.0

    def play(self) -> dict[str, Any]:
        """Run all steps. Raises `OperationFailed` if a step cannot start."""
        began = time.monotonic()
        self._start()
        writer = self._begin_to_write()
        publishing = threading.Thread(target=self._publish_games, name="publish games", daemon=True)
        publishing.start()
        try:
            shared = self._share("a checkpoint of 40 MB reaches all peers", 1, "models", CHECKPOINT)
            checks = [shared, self._kill_while_pulling()]
            checks.append(self._share("an npz reaches all peers", 2, "npz", ARRAYS))
            # Keep writing and publishing the live database until the time is up.
            self._stop.wait(max(0.0, self._seconds - (time.monotonic() - began)))
            wait_until(lambda: len(self._copied.get("games", ())) >= _MIN_PUBLICATIONS, 90.0)
        finally:
            self._stop.set()
            publishing.join(60.0)
        self._say(f"published {GAMES} {self._publications} times while it was written to")
        self._say("comparing every copy, byte for byte")
        checks += self._judge()
        checks.append(self._collect())
        ended = writer.poll()
        said = f"{len(read_committed(self._log))} commits, and still running"
        said = said if ended is None else f"it ended with exit code {ended}"
        checks.append(Check("the writer was never stopped", ended is None, said))
        moved = self._received_before_kill + sum(node.received() for node in self._nodes)
        if not self._stays:
            checks.append(self._goodbye())
        rate = (len(self._nodes) - 1) * CHECKPOINT_BYTES / self._checkpoint_seconds / 1e6
        return {
            "passed": all(check.passed for check in checks),
            "peers": len(self._nodes),
            "page": self._cluster.page,
            "artifacts": 3,
            "bytes_moved": moved,
            "seconds": 0.0,  # The caller fills in the demo's duration.
            "checks": [{"name": one.name, "passed": one.passed, "detail": one.detail} for one in checks],
            "publications": self._publications,
            "checkpoint_seconds": round(self._checkpoint_seconds, 3),
            "checkpoint_megabytes_per_second": round(rate, 1),
            "restart_seconds": round(self._restart_seconds, 3),
            "publish_to_last_copy_seconds": {
                kind: [round(seconds, 3) for seconds in times] for kind, times in self._copied.items()
            },
        }

    def go_on(self) -> None:
        """Publish the live database every 5 seconds until interrupted, so the cluster page shows activity."""
        self._stop.clear()
        publishing = threading.Thread(target=self._publish_games, args=(5.0,), daemon=True)
        publishing.start()
        try:
            publishing.join()
        finally:
            self._stop.set()

    # --- the steps -----------------------------------------------------------------------

    def _start(self) -> None:
        began = time.monotonic()
        self._say(f"starting {len(self._nodes)} peers on this machine, each a process of its own")
        self._folder.mkdir()
        self._cluster.enroll()
        self._cluster.start(lambda node: self._say(f"{node.name} listens at {node.address}"))
        if not wait_until(self._cluster.know_each_other, 20.0):
            raise OperationFailed("the peers do not find each other: see the logs with --keep DIR")
        self._say(f"{len(self._nodes)} peers run and know each other after {time.monotonic() - began:.1f} s")
        self._say(f"watch them in a browser: {self._cluster.page}")

    def _begin_to_write(self) -> Any:
        self._say(f"starting a writer: {_GAMES_BEFORE} games in {GAMES}, and more added continuously")
        path = self._folder / GAMES
        database = create_games_db(path)
        add_games(database, _GAMES_BEFORE, random.Random(7))
        database.close()
        writer = self._cluster.run("ringgossip.cli.demo.data", path, "--log", self._log, "--seconds", 600)
        if not wait_until(lambda: bool(read_committed(self._log)), 20.0):
            raise OperationFailed("the demo's database writer makes no progress")
        self._say(f"a program keeps writing to {GAMES} ({path.stat().st_size / 1e6:.0f} MB)")
        return writer

    def _publish_games(self, pause: float = 0.3) -> None:
        """Publish the live database repeatedly until `_stop` is set."""
        about = {"board_type": "hex8", "num_players": 2}
        while not self._stop.is_set():
            try:
                self._publish(self._nodes[0], "games", GAMES, _GAMES_TIMEOUT, **about)
                self._publications += 1
            except SnapshotPostponed:
                pass  # Expected: a snapshot is postponed when it would block the writer.
            except RinggossipError as error:
                self._failures.append(f"publishing {GAMES}: {error}")
            self._stop.wait(pause)

    def _publish(self, node: Node, kind: str, name: str, timeout: float, **about: Any) -> Receipt:
        """Publish a file, and record how long it took to reach all peers."""
        began = time.monotonic()
        copies = len(self._nodes) - 1
        receipt = node.client.publish(kind, self._folder / name, copies=copies, timeout=timeout, **about)
        if receipt.copies >= copies:
            self._copied.setdefault(kind, []).append(time.monotonic() - began)
        return receipt

    def _share(self, check: str, author: int, kind: str, name: str) -> Check:
        """Write a file and publish it from node number `author`."""
        if kind == "npz":
            write_npz(self._folder / name, _NPZ_ROWS)
        else:
            write_checkpoint(self._folder / name, CHECKPOINT_BYTES)
        size = (self._folder / name).stat().st_size / 1e6
        self._say(f"{self._nodes[author].name} publishes {name} ({size:.0f} MB)")
        began = time.monotonic()
        receipt = self._publish(self._nodes[author], kind, name, timeout=30.0)
        seconds = time.monotonic() - began
        if kind == "models":
            self._checkpoint_seconds = seconds
        rate = receipt.copies * receipt.artifact.size / seconds / 1e6
        self._say(f"{name}: {receipt.copies} verified copies after {seconds:.2f} s, {rate:.0f} MB/s")
        return _received(check, receipt, seconds)

    def _kill_while_pulling(self) -> Check:
        """Kill the last peer with SIGKILL in the middle of a new checkpoint, and start it again."""
        victim = self._nodes[-1]
        answer: list[Receipt] = []

        def publish() -> None:
            # Returns when all peers have this version, including the killed one after its restart.
            copies, path = len(self._nodes) - 1, self._folder / CHECKPOINT
            try:
                answer.append(self._nodes[1].client.publish("models", path, copies=copies, timeout=40.0))
            except RinggossipError as error:
                self._failures.append(f"publishing {CHECKPOINT}: {error}")

        self._say(f"a new {CHECKPOINT}: {victim.name} will be killed while it receives it")
        for _ in range(_MAX_KILL_ATTEMPTS):
            write_checkpoint(self._folder / CHECKPOINT, CHECKPOINT_BYTES)
            before, began = victim.received(), time.monotonic()
            answer.clear()
            publishing = threading.Thread(target=publish, daemon=True)
            publishing.start()
            seen = _catch_in_the_middle(victim, publishing)
            if seen is not None:
                break
            publishing.join(45.0)
        else:
            return Check(_KILLED, False, "never caught it pulling")
        victim.kill()
        with (victim.folder / "node.yaml").open("a") as config:
            config.write("collect: {min_free_bytes: 0}\n")
        self._received_before_kill = before + seen[0]
        at = f"{seen[0] / 1e6:.0f} of {seen[1] / 1e6:.0f} MB"
        self._say(f"{victim.name} killed with SIGKILL when it had {at} of {CHECKPOINT}")
        started = time.monotonic()
        victim.start()
        victim.wait_ready()
        self._restart_seconds = time.monotonic() - started
        self._say(f"{victim.name} runs again after {self._restart_seconds:.1f} s")
        publishing.join(45.0)
        if not answer:
            return Check(_KILLED, False, (self._failures or ["no receipt came"])[-1])
        check = _received(_KILLED, answer[0], time.monotonic() - began)
        return Check(check.name, check.passed, f"SIGKILL at {at}; then {check.detail}")

    # --- final checks -----------------------------------------------------------------------------

    def _judge(self) -> list[Check]:
        began = time.monotonic()
        wait_until(lambda: settled(self._nodes, artifacts=3), 30.0)
        self._say(f"all transfers ended after {time.monotonic() - began:.1f} s; reading every copy again")
        views = catalogs(self._nodes)
        sources: dict[str, Path] = {
            f"models/{self._nodes[1].name}/{CHECKPOINT}": self._folder / CHECKPOINT,
            f"npz/{self._nodes[2].name}/{ARRAYS}": self._folder / ARRAYS,
        }
        known = wait_until(self._cluster.know_each_other, 20.0)
        times = sorted(self._copied.get("games", []))
        middle = f", median {times[len(times) // 2]:.2f} s from publish to last copy" if times else ""
        often = f"{self._publications} versions, {len(times)} of them reached every peer{middle}"
        return [
            Check("all peers see each other", known, f"{len(self._nodes)} peers, each alive to all"),
            same_records(views),
            *same_bytes(views, sources),
            whole_databases(views, f"games/{self._nodes[0].name}/{GAMES}", lambda: read_committed(self._log)),
            Check(
                "the live database is published again and again",
                len(times) >= _MIN_PUBLICATIONS and not self._failures,
                "; ".join(self._failures[:3]) or often,
            ),
        ]

    def _collect(self) -> Check:
        """Publish overlapping game databases from the other nodes; check that the collector merges them."""
        published: dict[str, list[str]] = {}
        for number, node in enumerate(self._nodes[1:], 1):
            path = self._folder / f"selfplay-{number}.db"
            database = create_games_db(path)
            # The fixed seed gives every node the same games, like games imported from a common source.
            add_games(database, _GAMES_SHARED, random.Random(0))
            add_games(database, _GAMES_OF_EACH, random.Random(number))
            published[node.name] = [row[0] for row in database.execute("SELECT game_id FROM games")]
            database.close()
            node.client.publish("games", path, board_type="hex8", num_players=2)
        collector = self._nodes[-1]
        games = collector.client.collected("hex8", 2)

        def verify() -> Check:
            return all_games_once(games.path, catalogs([collector]), collector.name, published)

        wait_until(lambda: verify().passed, _COLLECTED_SECONDS, 0.25)
        check = verify()
        self._say(f"{collector.name} collects: {check.detail}")
        return check

    def _goodbye(self) -> Check:
        began = time.monotonic()
        for node in self._nodes:
            node.leave()
        codes = {node.name: node.ended(max(0.1, 10.0 - (time.monotonic() - began))) for node in self._nodes}
        wrong = [f"{name}: exit {code}" for name, code in codes.items() if code]
        wrong += [f"{name}: still running" for name, code in codes.items() if code is None]
        seconds = time.monotonic() - began
        said = "; ".join(wrong) or f"exit 0 after {seconds:.1f} s"
        return Check("every peer leaves at SIGTERM", not wrong, said)


def _catch_in_the_middle(victim: Node, publishing: threading.Thread) -> tuple[int, int] | None:
    """Wait until `victim` has a quarter of the checkpoint, and return its (done, total) bytes.

    Return None if the download finished first.
    """
    end = time.monotonic() + 30.0
    while publishing.is_alive() and time.monotonic() < end:
        pulled = victim.pulled(CHECKPOINT)
        if pulled is not None and pulled[1] / 4 <= pulled[0] < pulled[1]:
            return pulled
        time.sleep(0.001)
    return None


def _received(name: str, receipt: Receipt, seconds: float) -> Check:
    missing = f"; missing on {', '.join(receipt.missing)}" if receipt.missing else ""
    detail = f"{receipt.copies} of {receipt.wanted} copies {seconds:.2f} s after publish{missing}"
    return Check(name, receipt.copies >= receipt.wanted, detail)
