#!/usr/bin/env python3
"""Time a mirrored data set of many small files, beside `rsync -a` over ssh.

Both run on this machine. rsync's time includes a final `sync`. Ours ends when the reader's folder has all
files, synced, and leaves out the settle time. CPU time is that of both peers.

python benchmarks/transfer_data_set.py                      200,000 files of 2 KB: 6 minutes
python benchmarks/transfer_data_set.py --files 1000000
python benchmarks/transfer_data_set.py --source FOLDER      a real data set, which is not changed
python benchmarks/transfer_data_set.py --quick              2,000 files: a self-check
"""

import argparse
import os
import shutil
import statistics
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

from _cluster import (
    RunningPeer,
    cluster,
    enter_namespace,
    loopback_bytes,
    resident_bytes,
    scratch,
    wait_until,
)
from _report import progress, skipped, table
from _rsync import ssh_server

TIMEOUT = 3600.0
SETTLE = 2.0
FILE_BYTES = 2048
FILES_PER_FOLDER = 1000
MIB = 2**20


def fill(folder: Path, files: int) -> None:
    for number in range(files):
        if number % FILES_PER_FOLDER == 0:
            (subfolder := folder / f"class-{number // FILES_PER_FOLDER}").mkdir(parents=True)
        (subfolder / f"{number}.bin").write_bytes(os.urandom(FILE_BYTES))


def rsync(ssh: str, source: Path, target: Path) -> float:
    os.sync()
    began = time.monotonic()
    subprocess.run(["rsync", "-a", "-e", ssh, f"127.0.0.1:{source}/", target], check=True)
    os.sync()
    return time.monotonic() - began


def is_scanning(peer: RunningPeer) -> bool:
    return "scanning" in peer.client.health_check()["message"]


def cpu_of(*peers: RunningPeer) -> float:
    return sum(peer.cpu() for peer in peers)


def measure(work: Path, files: int, source: Path | None, changes: int, ssh: str) -> None:
    staged, data, inbox = work / "staged", work / "data", work / "inbox"
    if source is None:
        fill(staged, files)
    else:
        shutil.copytree(source, staged)
    names = sorted(
        str(Path(top, name).relative_to(staged)) for top, _, found in os.walk(staged) for name in found
    )
    theirs = rsync(ssh, staged, work / "rsync")
    progress(f"rsync's first copy: {theirs:.1f} s")
    mirrors = f"share: [{{kind: dataset, folder: {data}, mirror: true, settle_seconds: {SETTLE}}}]\n"
    delivers = f"deliver: [{{kind: dataset, folder: {inbox}}}]\n"
    rows = []

    def row(what: str, ours: float, theirs: float, cpu: float, more: str) -> None:
        rows.append([what, f"{ours:.2f}", f"{theirs:.2f}", f"{ours / theirs:.2f}", f"{cpu:.1f}", more])
        progress(" | ".join(rows[-1]))

    with ExitStack() as stack:
        (reader,) = stack.enter_context(cluster(work, 1, delivers, prefix="reader", want="", settle=0))
        port = int(reader.client.status()["address"].rpartition(":")[2])
        joining = {"seed": port, "want": "", "waits_for_members": False, "timeout": TIMEOUT}
        (idle,) = stack.enter_context(cluster(work, 1, prefix="idle", **joining))
        data.mkdir()
        with cluster(work, 1, mirrors, prefix="author", **joining) as (author,):
            cpu, idle_cpu, began = cpu_of(author, reader), idle.cpu(), time.monotonic()
            staged.replace(data)
            wait_until(
                lambda: reader.client.status()["delivered"]["count"] >= len(names), TIMEOUT, "the copy", 0.25
            )
            ours, cpu = time.monotonic() - began - SETTLE, cpu_of(author, reader) - cpu
            row("first copy", ours, theirs, cpu, f"{1000 * cpu / len(names):.2f} ms of CPU a file")
            time.sleep(5)
            samples = [
                change(data / name, inbox / name, [author, reader], ssh, work)
                for name in names[:: len(names) // changes][:changes]
            ]
            ours, theirs, cpu, sent = map(statistics.median, zip(*samples, strict=True))
            row("one changed file", ours, theirs, cpu, f"{sent / 1e6:.2f} MB sent")
            memory = [
                [name, f"{peer.peak() / MIB:.0f}", f"{resident_bytes(peer.process.pid) / MIB:.0f}"]
                for name, peer in {
                    "author": author,
                    "reader": reader,
                    "a member without this kind": idle,
                }.items()
            ]
            idle_cpu = idle.cpu() - idle_cpu
        theirs, began = rsync(ssh, data, work / "rsync"), time.monotonic()
        with cluster(work, 1, mirrors, prefix="author", again=True, settle=0, **joining) as (author,):
            started = time.monotonic() - began
            wait_until(lambda: not is_scanning(author), TIMEOUT, "the first scan", 0.1)
            row(
                "the author's restart",
                time.monotonic() - began,
                theirs,
                author.cpu(),
                f"its process answers after {started:.1f} s",
            )
    began = time.monotonic()
    with cluster(work, 1, delivers, prefix="reader", want="", settle=0, again=True, timeout=TIMEOUT) as (
        reader,
    ):
        started = time.monotonic() - began
        wait_until(
            lambda: reader.client.status()["delivered"]["count"] >= len(names), TIMEOUT, "the check", 0.1
        )
        row(
            "the reader's restart",
            time.monotonic() - began,
            theirs,
            reader.cpu(),
            f"its process answers after {started:.1f} s",
        )
    subprocess.run(["diff", "-rq", data, inbox], check=True)
    print(table([f"{len(names):,} files", "ours, s", "rsync, s", "ratio", "CPU, s", ""], rows))
    print(f"\n{table(['memory, MiB', 'peak', 'afterwards'], memory)}")
    print(f"\nThe member without this kind used {idle_cpu:.1f} s of CPU meanwhile.")


def change(
    source: Path, copy: Path, peers: list[RunningPeer], ssh: str, work: Path
) -> tuple[float, float, float, float]:
    """Return our seconds, rsync's, our CPU seconds and our bytes for one changed file."""
    content = source.read_bytes()[:-4] + os.urandom(4)
    cpu, sent, began = cpu_of(*peers), loopback_bytes(), time.monotonic()
    source.write_bytes(content)
    wait_until(lambda: copy.read_bytes() == content, TIMEOUT, "the change")
    ours = time.monotonic() - began - SETTLE
    time.sleep(1)
    cpu, sent = cpu_of(*peers) - cpu, loopback_bytes() - sent
    return ours, rsync(ssh, work / "data", work / "rsync"), cpu, sent


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--files", type=int, default=200_000)
    parser.add_argument("--source", type=Path, help="a folder to copy, instead of random files")
    parser.add_argument("--folder", help="where the scratch files go")
    options = parser.parse_args()
    enter_namespace()
    with scratch(options.folder) as work, ssh_server(work) as ssh:
        if not ssh:
            skipped("it needs sshd and rsync")
        elif options.quick:
            measure(work, 2000, None, 1, ssh)
        else:
            measure(work, options.files, options.source, 5, ssh)


if __name__ == "__main__":
    main()
