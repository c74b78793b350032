"""The disk space that many trainers cost each host, if they all have and save the same names.

    python benchmarks/cost_many_trainers.py [--trainers 15] [--mb 4] [--quick]

Real peers on loopback have the entries of `config import --folders`, and start together. A player and all
trainers have the same three models and old jobs; the trainers also have the same npz. Once every file is
published or known to be a copy, each trainer in turn saves one of the models, then the npz, and then the
model again. All hosts are rolled back to the first version of each round, and a new player joins.

Sizes are the allocated MB of a data folder, once no peer's holdings have changed for 25 s. The figure in
brackets adds the host's own folders.
"""

import argparse
import io
import json
import os
import shutil
import time
import zipfile
from pathlib import Path
from statistics import mean

from _cluster import RunningPeer, allocated_bytes, cluster, scratch, wait_until
from _report import progress, table

from ringgossip.config.hosts_file.folders import suggest_deliver, suggest_share, suggest_want
from ringgossip.config.hosts_file.rules import ClusterRules, HostRules

MODEL, ARRAYS = "models/hex.pth", "data/training/hex.npz"
ROUNDS = {
    "each trainer has saved the model": MODEL,
    "each has saved the npz": ARRAYS,
    "each has saved the model again": MODEL,
}
TIMEOUT = 600.0


def save(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".tmp").write_bytes(content)
    path.with_suffix(".tmp").rename(path)


def new_content(name: str, size: int) -> bytes:
    if name != ARRAYS:
        return b"weights " + os.urandom(size)
    with zipfile.ZipFile(packed := io.BytesIO(), "w") as archive:
        archive.writestr("features", os.urandom(size))
    return packed.getvalue()


def settings(tree: Path, role: str) -> str:
    """Make a host's folders, and return its part of node.yaml."""
    for folder in "models", "data/games", "data/selfplay", "data/training":
        (tree / folder).mkdir(parents=True, exist_ok=True)
    rules, host = ClusterRules(file=""), HostRules(name=tree.name, role=role, path=str(tree))
    keys = {"role": role, "share": suggest_share(host), "deliver": suggest_deliver(rules, host)}
    keys["want"] = suggest_want(rules, host) or ["models"]
    return "".join(f"{key}: {json.dumps(value)}\n" for key, value in keys.items())


def megabytes(folder: Path) -> float:
    return allocated_bytes(folder) / 1e6


def wait_for_file(trees: list[Path], name: str, content: bytes) -> None:
    for path in (tree / name for tree in trees):
        wait_until(lambda path=path: path.exists() and path.read_bytes() == content, TIMEOUT, str(path), 0.2)


def take_turns(trainers: list[Path], name: str, size: int) -> bytes:
    """Let each trainer save a name; return the first one's content."""
    contents = [new_content(name, size) for _ in trainers]
    for tree, content in zip(trainers, contents):
        save(tree / name, content)
        wait_for_file(trainers, name, content)
    return contents[0]


def settle(peers: list[RunningPeer], seconds: float) -> None:
    held: list[list[int]] = [[]]

    def is_at_rest() -> bool:
        states = [peer.client.status()["sync"] for peer in peers]
        held.append([state["held"] for state in states])
        return held[-1] == held[-2] and not any(state["unpublished"] for state in states)

    wait_until(is_at_rest, TIMEOUT, "the cluster to come to rest", seconds)


def measure(top: Path, count: int, size: int, rest: float) -> None:
    player, *trainers = trees = [top / f"tree-{number}" for number in range(count + 1)]
    for name in MODEL, "models/square.pth", "models/large.pth":
        save(player / name, new_content(name, size))
    for job in range(100):
        save(player / f"data/selfplay/job-{job}/games.jsonl", b'{"id": %d}\n' % job)
    arrays = new_content(ARRAYS, size)
    for tree in trainers:
        shutil.copytree(player, tree)
        save(tree / ARRAYS, arrays)
    for path in top.rglob("*"):
        os.utime(path, (time.time() - 86400,) * 2)
    own = [settings(tree, "selfplay" if tree == player else "training") for tree in trees]
    rows, firsts = [], []
    with cluster(top, len(trees), own=own, want="") as peers:
        client = peers[1].client

        def end_phase(phase: str) -> None:
            settle(peers, rest)
            data = [megabytes(peer.data) for peer in peers]
            both = [used + megabytes(tree) for used, tree in zip(data, trees)]
            player_mb, trainer_mb = (
                f"{data[0]:.0f} ({both[0]:.0f})",
                f"{mean(data[1:]):.0f} ({mean(both[1:]):.0f})",
            )
            rows.append([phase, str(len(client.artifacts())), player_mb, trainer_mb, f"{max(data[1:]):.0f}"])
            progress(", ".join(rows[-1]))

        end_phase("the start")
        for phase, name in ROUNDS.items():
            sequence = max(version.sequence for version in client.versions("models", Path(MODEL).name)) + 1
            content = take_turns(trainers, name, size)
            firsts += [(sequence, content)] if name == MODEL else []
            end_phase(phase)
        for sequence, content in firsts:
            peers[-1].client.rollback("models", Path(MODEL).name, sequence)
            wait_for_file(trees, MODEL, content)
        end_phase("two rollbacks")
        print(
            table(
                ["after", "artifacts listed", "the player", "a trainer, on average", "the fullest trainer"],
                rows,
            )
        )
        seed = int(client.members()[0]["addresses"][0].rpartition(":")[2])
        own = [settings(top / "tree-new", "selfplay")]
        with cluster(top, 1, own=own, want="", prefix="new", seed=seed, waits_for_members=False) as [new]:
            wait_for_file([top / "tree-new"], MODEL, content)
            settle([new], rest)
            received = new.client.status()["counters"]["chunk_bytes_received"] / 1e6
            print(f"\nA new player then receives {received:.0f} MB, and stores {megabytes(new.data):.0f}.")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--trainers", type=int, default=15)
    parser.add_argument("--mb", type=float, default=4, help="the size of each model, and of the npz")
    parser.add_argument("--quick", action="store_true", help="only check that the script works")
    given = parser.parse_args()
    with scratch(None) as top:
        if given.quick:
            measure(top, 2, 100_000, rest=1.0)
        else:
            measure(top, given.trainers, int(given.mb * 1e6), rest=25.0)


if __name__ == "__main__":
    main()
