#!/usr/bin/env python3
"""Measure what a buggy or misconfigured member costs the other members.

python benchmarks/cost_faulty_member.py            two clusters of 10 peers, 10 minutes
python benchmarks/cost_faulty_member.py --quick    two clusters of 3 peers, 2 seconds: a self-check

Both clusters run at once, so they see the same machine load. The last peer of the second cluster is
faulty: it claims to share a disk with the first peer, requests chunks, lists, records and certificates
from every member 50 times a second, and sends records with invalid signatures.
"""

import argparse
import sys
import time
from pathlib import Path
from statistics import median

from _cluster import RunningPeer, cluster, random_file, resident_bytes, scratch, table

FAULTY = """
import os
from ringgossip.protocol.core import LINK, Send
from ringgossip.protocol.peer import PeerCore
from ringgossip.wire.messages import (
    CertificatesWanted, GetChunks, HoldingsWanted, Records, RecordsWanted, SyncWanted
)

os.environ["RINGGOSSIP_STORAGE_GROUP"] = "lab"
wake, next_wakeup, again = PeerCore.wake, PeerCore.next_wakeup, [0.0, 0]

def flood(core, now):
    out = wake(core, now)
    if now < again[0]:
        return out
    again[:] = now + 0.02, again[1] + 1
    records = list(core.machines.catalog.records())[-8:]
    for peer in core.machines.dialing.peers():
        out += [Send(peer, HoldingsWanted(), LINK), Send(peer, SyncWanted(again[1], ""), LINK)]
        out.append(Send(peer, RecordsWanted("models", os.urandom(32 * 1000)), LINK))
        out.append(Send(peer, CertificatesWanted(bytes(peer) * 200), LINK))
        for record in records:
            out.append(Send(peer, GetChunks(again[1], record.root, tuple(range(8)), 0), LINK))
            out.append(Send(peer, Records((record.packed[:-1] + bytes([again[1] % 256]),)), LINK))
    return out

PeerCore.wake = flood
PeerCore.next_wakeup = lambda core: min(next_wakeup(core), again[0])
"""


def disk_bytes(folder: Path) -> int:
    """Return the disk usage of a data folder, ignoring files deleted during the scan."""
    total = 0
    for path in folder.rglob("*"):
        try:
            total += path.stat().st_blocks * 512
        except FileNotFoundError:
            continue
    return total


def measure(
    peers: list[RunningPeer], cpu: list[float], passed: float, folder: Path
) -> list[tuple[float, ...]]:
    """Return CPU, memory, log lines and disk of each honest peer."""
    return [
        (
            100 * (peer.cpu() - before) / passed,
            resident_bytes(peer.process.pid) / 2**20,
            float((folder / f"{peer.name}.log").read_text().count("\n")),
            disk_bytes(peer.data) / 2**20,
        )
        for peer, before in zip(peers[:-1], cpu)
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--peers", type=int)
    parser.add_argument("--seconds", type=float)
    options = parser.parse_args()
    count = options.peers or (3 if options.quick else 10)
    seconds = options.seconds or (2.0 if options.quick else 600.0)
    pause = 0.5 if options.quick else 10.0
    with scratch(None) as folder:
        folders = [folder / "calm", folder / "faulty"]
        for one in folders:
            one.mkdir()
        shares = "storage_group: lab\n"
        with (
            cluster(folders[0], count, only_first=shares) as calm,
            cluster(folders[1], count, only_first=shares, last_program=FAULTY) as faulty,
        ):
            began = time.monotonic()
            cpu = [[peer.cpu() for peer in peers[:-1]] for peers in (calm, faulty)]
            published = 0
            while time.monotonic() < began + seconds:
                name = f"model-{published % 20}.pth"
                random_file(folder / "next", 2**20)
                (folder / "next").replace(folder / name)
                for peers in (calm, faulty):
                    peers[1].client.publish("models", folder / name)
                published += 1
                time.sleep(pause)
            passed = time.monotonic() - began
            rows, complete = [], []
            for what, peers, before, where in zip(("no fault", "faulty"), (calm, faulty), cpu, folders):
                for peer in peers[:-1]:
                    latest = max(one.sequence for one in peers[1].client.artifacts("models", name=name))
                    complete.append(peer.wait_complete("models", "node-1", name, latest, 120.0))
                found = measure(peers, before, passed, where)
                for label, choose in (("median", median), ("worst", max)):
                    cells = [choose([row[column] for row in found]) for column in range(4)]
                    rows.append([f"{what}, {label}", *(f"{cell:.2f}" for cell in cells)])
            limits = faulty[0].client.status()["limits"]
    print(f"{count} peers, {passed:.0f} s, {published} models of 1 MiB: cost per honest peer")
    print(table(["", "% of a core", "resident MiB", "log lines", "disk MiB"], rows))
    for hit in limits:
        print(f"{hit['member']} reached its limit of {hit['limit']}, {hit['times']} times")
    # Every honest peer must have the last model, even the one whose disk the faulty peer claims to share.
    return int(len(complete) != 2 * (count - 1))


if __name__ == "__main__":
    sys.exit(main())
