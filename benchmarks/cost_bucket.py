#!/usr/bin/env python3
"""Measure what a bucket costs, with real peers and an S3 server on loopback (SeaweedFS, else moto).

    speed    upload and restore of 1 GiB, beside obstore alone      at most 1.5 times as long
    games    100 more games in a database of 244 MB                 at most 3 MB uploaded
    spread   a model that only the bucket holds, wanted by 9 nodes  at most 1.2 copies downloaded
    idle     three nodes with keys, for 22 minutes                  at most 60 requests an hour each
    memory   peak memory of a peer that uploads 5 GB                at most 150 MB more
    first    a new node waits for best.pth behind 5,000 checkpoints at most 100 requests
             the same with `keep: newest: 2`                        at most 4 checkpoints downloaded
    prune    a growing database through five bases                  at most 5 % downloaded; three bases go

Bytes and requests are counted by a proxy in front of the server, so they include retries. In the last two
rows it delays each request by 50 ms.

    python benchmarks/cost_bucket.py                 all rows; needs 17 GB of disk
    python benchmarks/cost_bucket.py speed games     some rows
    python benchmarks/cost_bucket.py --quick         small sizes, all rows at once: a self-check
"""

import argparse
import filecmp
import json
import os
import random
import shutil
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import NamedTuple

from _cluster import RunningPeer, cluster, random_file, resident_bytes, scratch, table, wait_until
from _games import add_games

from ringgossip.events import ArtifactCompleted, TransferStarted
from ringgossip.protocol.catalog.authorship import ALONE

sys.path.append(str(Path(__file__).parent.parent / "tests" / "helpers"))

import buckets

MB = 1_000_000
_TIMEOUT = 1800.0


class Row(NamedTuple):
    what: str
    figure: float
    unit: str
    limit: float | None = None


@dataclass(frozen=True)
class Run:
    """What one row's function works with."""

    server: buckets.Server
    folder: Path
    quick: bool
    rounds: int
    mebibytes: int
    warm_at: float

    def wait_for_server(self) -> None:
        time.sleep(max(0.0, self.warm_at - time.monotonic()))


def block(bucket: dict[str, str], **more: object) -> str:
    return f"bucket: {json.dumps(bucket | more)}\n"


def stored(peer: RunningPeer, kind: str, path: Path) -> None:
    """Publish a file on a lone peer, and wait until the bucket has it."""
    receipt = peer.client.publish(kind, path, copies=1, timeout=_TIMEOUT)
    assert receipt.holders == ("(bucket)",), receipt


class Cost(NamedTuple):
    seconds: float
    cpu: float  # of the client, without the server


def timed(cpu: Callable[[], float], work: Callable[..., object], *arguments: object) -> Cost:
    before, start = cpu(), time.monotonic()
    work(*arguments)
    return Cost(time.monotonic() - start, cpu() - before)


def obstore_alone(run: Run, source: Path) -> tuple[Cost, Cost]:
    """Return what obstore takes, with its defaults, to upload a file and to download it."""
    from obstore.store import S3Store

    bucket, copy = run.server.new_bucket(), run.folder / "copy"
    name, _, prefix = bucket["url"].removeprefix("s3://").partition("/")
    store = S3Store(
        name,
        prefix=prefix,
        endpoint=bucket["endpoint"],
        region=bucket["region"],
        client_options={"allow_http": True, "timeout": "30m"},
    )

    def download() -> None:
        with copy.open("wb") as file:
            file.writelines(store.get("model").stream())
            file.flush()
            os.fsync(file.fileno())

    up = timed(time.process_time, store.put, "model", source)
    os.sync()  # The server's own writes must not be charged to the download's fsync.
    down = timed(time.process_time, download)
    assert copy.stat().st_size == source.stat().st_size
    copy.unlink()
    return up, down


def through_peers(run: Run, source: Path, number: int) -> tuple[Cost, Cost, Cost]:
    """Return what it takes to publish a file, then to upload it, and to restore it on a new node."""
    settings = block(run.server.new_bucket())
    with cluster(run.folder, 1, settings, prefix=f"author{number}", settle=0) as [author]:
        run.wait_for_server()
        wait_for_access(author)
        time.sleep(max(0.0, author.answered + ALONE - time.monotonic()))  # A new lone node defers publishing.
        publish = timed(author.cpu, author.client.publish, "models", source)
        up = timed(author.cpu, wait_for_upload, author)
    shutil.rmtree(author.data)
    os.sync()
    with cluster(run.folder, 1, settings, prefix=f"new{number}", settle=0) as [new]:
        # A fetch first waits some seconds for a member that holds the version. That is not timed.
        with new.client.listen(_TIMEOUT) as events:

            def wait_for(kind: type) -> None:
                next(event for event in events if isinstance(event, kind))

            wait_for(TransferStarted)
            down = timed(new.cpu, wait_for, ArtifactCompleted)
        require_copy(new, source)
    shutil.rmtree(new.data)
    return publish, up, down


def wait_for_access(peer: RunningPeer) -> None:
    wait_until(lambda: peer.client.status()["bucket"]["access"] == "write", 120, "the bucket to answer")


def wait_for_upload(peer: RunningPeer) -> None:
    wait_until(lambda: "(bucket)" in peer.client.artifacts()[0].holders, _TIMEOUT, "the upload", pause=0.05)


def require_copy(peer: RunningPeer, source: Path) -> None:
    """Wait until the peer holds the cluster's only artifact, and compare it with `source`."""
    wait_until(lambda: bool(peer.client.artifacts(complete=True)), _TIMEOUT, "the download", pause=0.2)
    assert filecmp.cmp(source, peer.client.artifacts()[0].path, shallow=False)


def speed(run: Run) -> list[Row]:
    random_file(source := run.folder / "model.bin", 10 * MB if run.quick else run.mebibytes * 2**20)
    ours, theirs = [], []
    for number in range(run.rounds):
        ours.append(through_peers(run, source, number))
        os.sync()
        theirs.append(obstore_alone(run, source))
    publish, up, down, plain_up, plain_down = (
        Cost(*map(median, zip(*rounds))) for rounds in (*zip(*ours), *zip(*theirs))
    )

    def compared(what: str, ours: float, theirs: float, limit: float | None = None) -> Row:
        return Row(f"{what}: {ours:.2f} s, obstore alone {theirs:.2f} s", ours / theirs, "times", limit)

    both = f"upload and restore of {source.stat().st_size / MB:.0f} MB"
    return [
        compared(both, up.seconds + down.seconds, plain_up.seconds + plain_down.seconds, 1.5),
        compared("  upload", up.seconds, plain_up.seconds),
        compared("  restore", down.seconds, plain_down.seconds),
        compared("  CPU of the upload", up.cpu, plain_up.cpu),
        compared("  CPU of the restore", down.cpu, plain_down.cpu),
        Row("  `publish` before the upload, as without a bucket", publish.seconds, "s"),
    ]


def games(run: Run) -> list[Row]:
    rng, path, sent = random.Random(1), run.folder / "games.db", []
    add_games(path, 200 if run.quick else 10_620, rng)
    size, more = path.stat().st_size, 10 if run.quick else 100
    with buckets.proxy_to(run.server) as proxy:
        settings = block(run.server.new_bucket(), endpoint=proxy.endpoint, interval_seconds=0)
        with cluster(run.folder, 1, settings, settle=0) as [peer]:
            run.wait_for_server()
            stored(peer, "games", path)
            for _ in range(3):
                add_games(path, more, rng)
                proxy.sizes.clear()
                stored(peer, "games", path)
                sent.append(sum(up for up, _ in proxy.sizes))
    return [Row(f"{more} more games in {size / MB:.0f} MB, the largest of 3", max(sent) / MB, "MB", 3)]


def spread(run: Run) -> list[Row]:
    size, count = (2 * MB, 1) if run.quick else (200 * MB, 9)
    random_file(source := run.folder / "model.bin", size)
    bucket = run.server.new_bucket()
    with cluster(run.folder, 1, block(bucket), prefix="author", settle=0) as [author]:
        run.wait_for_server()
        stored(author, "models", source)
    # Every node has keys, so every node could fetch.
    with (
        buckets.proxy_to(run.server) as proxy,
        cluster(run.folder, count, block(bucket, endpoint=proxy.endpoint), settle=0) as peers,
    ):
        for peer in peers:
            require_copy(peer, source)
    copies = sum(down for _, down in proxy.sizes) / size
    return [Row(f"{size / MB:.0f} MB from the bucket to {count} nodes", copies, "copies", 1.2)]


def idle(run: Run) -> list[Row]:
    # A scan is due every 10 to 11 minutes, so this window has at least two of each node.
    seconds, count = (1, 1) if run.quick else (22 * 60, 3)
    random_file(model := run.folder / "model.bin", MB)
    add_games(database := run.folder / "games.db", 20, random.Random(1))
    with buckets.proxy_to(run.server) as proxy:
        settings = block(run.server.new_bucket(), endpoint=proxy.endpoint)
        with cluster(run.folder, count, settings, settle=0) as peers:
            run.wait_for_server()
            for peer in peers:
                for kind, path in (("models", model), ("games", database)):
                    assert "(bucket)" in peer.client.publish(kind, path, copies=count, timeout=120).holders
            time.sleep(0 if run.quick else 30)  # the last scans of nodes that started alone
            before = len(proxy.seen)
            time.sleep(seconds)
            requests = len(proxy.seen) - before
    what = f"{count} idle nodes made {requests} requests in {seconds} s"
    return [Row(what, requests / count * 3600 / seconds, "an hour each", 60)]


def memory(run: Run) -> list[Row]:
    random_file(source := run.folder / "model.bin", size := 10 * MB if run.quick else 5000 * MB)
    with cluster(run.folder, 1, block(run.server.new_bucket()), settle=0) as [peer]:
        run.wait_for_server()
        wait_for_access(peer)
        before = resident_bytes(peer.process.pid)
        stored(peer, "models", source)
        more = peer.peak() - before
    return [Row(f"peak memory while uploading {size / MB:.0f} MB", more / MB, "MB more", 150)]


def delayed(method: str, path: str) -> None:
    time.sleep(0.05)


def first(run: Run) -> list[Row]:
    count, bucket = 5 if run.quick else 5000, run.server.new_bucket()
    (shared := run.folder / "models").mkdir()
    random_file(best := run.folder / "best.pth", MB)
    share = f"share: [{{kind: models, folder: '{shared}', settle_seconds: 1}}]\n"
    with cluster(run.folder, 1, block(bucket) + share, prefix="author", settle=0) as [author]:
        run.wait_for_server()
        stored(author, "models", best)  # It is the oldest, so reading the newest first does not find it.
        for step in range(count):
            (shared / f"step-{step:05}.pth").write_bytes(os.urandom(2000))
        wait_until(lambda: author.client.status()["bucket"]["artifacts"] > count, _TIMEOUT, "uploads", 1.0)

    def new_node(keep: bool) -> Row:
        with buckets.proxy_to(run.server) as proxy:
            proxy.fault = delayed
            settings = block(bucket, endpoint=proxy.endpoint, write=False)
            settings += "keep: [{kind: models, newest: 2}]\n" * keep
            with cluster(run.folder, 1, settings, prefix="keeper" if keep else "new", settle=0) as [new]:
                path = new.client.wait_for("models", "best.pth", timeout=_TIMEOUT).path
                requests = len(proxy.seen)
                assert filecmp.cmp(best, path, shallow=False)
                if not keep:
                    return Row(f"until a new node has best.pth, of {count + 1}", requests, "requests", 100)
                wait_until(lambda: len(new.client.artifacts(complete=True)) > 2, _TIMEOUT, "the newest", 2.0)
                time.sleep(0 if run.quick else 30)  # for downloads that should not happen
            files = {path for _, path in proxy.seen if "/files/" in path.partition("?")[0]}
            return Row("  with `keep: newest: 2`, downloaded, with best.pth", len(files), "checkpoints", 4)

    with ThreadPoolExecutor(2) as pool:
        return list((pool.map if run.quick else map)(new_node, (False, True)))


def prune(run: Run) -> list[Row]:
    rng, path, wanted = random.Random(1), run.folder / "games.db", 3 if run.quick else 5
    # A self-check does not wait until 64 patches make a base due.
    program = "import ringgossip.bucket.upload as upload; upload._MAX_PATCHES = 1" * run.quick
    with buckets.proxy_to(run.server) as proxy:
        proxy.fault = delayed

        def bases(method: str) -> int:
            paths = (path for verb, path in list(proxy.seen) if verb == method)
            return sum("/records/" in path and path.endswith(".file") for path in paths)

        settings = block(run.server.new_bucket(), endpoint=proxy.endpoint, interval_seconds=0, prune=True)
        with cluster(run.folder, 1, settings, settle=0, last_program=program) as [peer]:
            run.wait_for_server()
            while bases("PUT") < wanted:
                add_games(path, 2, rng)
                stored(peer, "games", path)
            wait_until(lambda: bases("DELETE") >= wanted - 2, 120, "the old bases to go", pause=0.2)
    up, down = map(sum, zip(*proxy.sizes))
    what = f"{bases('PUT')} bases and their patches, {up / MB:.0f} MB: downloaded, with listings"
    left = Row(f"  {bases('DELETE')} bases were removed", bases("PUT") - bases("DELETE"), "left", 2)
    return [Row(what, 100 * down / up, "%", 5), left]


ROWS = {row.__name__: row for row in (speed, games, spread, idle, memory, first, prune)}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of {', '.join(ROWS)}; default: all")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--rounds", type=int, default=3, help="of the row `speed`")
    parser.add_argument("--mib", type=int, default=1024, help="size of the row `speed`")
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    given = parser.parse_args()
    if unknown := set(given.rows) - set(ROWS):
        parser.error(f"there is no row {min(unknown)!r}")
    if not (buckets.installed() and find_spec("obstore")):
        print(
            buckets.NO_SERVER if find_spec("obstore") else "obstore is not installed: add the extra [bucket]"
        )
        return 0 if given.quick else 1
    # Peers inherit this environment: they must see dummy keys, and none of the machine's own settings.
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ.update(buckets.KEYS)
    started = time.monotonic()
    server = buckets.shared_server()

    def measure(name: str) -> list[Row]:
        with scratch(given.folder) as folder:
            warm_at = started + buckets.WARM_UP * server.strict
            rounds = 1 if given.quick else given.rounds
            return ROWS[name](Run(server, folder, given.quick, rounds, given.mib, warm_at))

    with ThreadPoolExecutor(len(ROWS)) as pool:
        results = (pool.map if given.quick else map)(measure, given.rows or ROWS)
        rows = [row for result in results for row in result]
    judged = [row._replace(limit=None) for row in rows] if given.quick else rows
    missed = [row for row in judged if row.limit is not None and row.figure > row.limit]
    cells = [
        [row.what, f"{row.figure:.2f} {row.unit}", f"{row.limit or ''}", "MISSED" if row in missed else ""]
        for row in judged
    ]
    print(table(["SeaweedFS" if server.strict else "moto", "result", "at most", ""], cells))
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
