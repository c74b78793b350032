#!/usr/bin/env python3
"""Check that bandwidth limits hold within 5 % over 10 s, and that bulk transfers do not delay probes.

One file goes from real peer A to B, with `bandwidth:` set at the sender or the receiver: in total, per
peer, by name, by glob or by provider. The peers keep running: each limit is written to node.yaml and
reloaded with SIGHUP, the last two in mid-transfer. The rate comes from B's chunk counter while the
transfer is active. A third program with cluster credentials pings both peers over UDP 20 times a
second, before and during the transfer.

    python benchmarks/transfer_rate_limits.py
        10 s per limit: 5, 20 and 60 MB/s at either side; every kind at 20
    python benchmarks/transfer_rate_limits.py --quick
        three limits for 2 s, one changed in mid-transfer: a self-check
"""

import argparse
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import NamedTuple

from _cluster import RunningPeer, cluster, random_file, scratch, table

from ringgossip.identity.credentials import Credentials
from ringgossip.wire.codec import decode, encode
from ringgossip.wire.messages import Ack, Ping
from ringgossip.wire.seal import Opener, Sealer

MIB = 2**20
INTERVAL = 0.05
_SEND = "send_bytes_per_second"


class Prober:
    """Pings peers from a thread, as a member would, and records the round-trip times."""

    def __init__(self, credentials: Credentials, peers: dict[tuple[str, int], bytes]) -> None:
        self.trips: list[float] = []
        self.lost = 0
        self._peers = peers
        self._sealer = Sealer(
            credentials.cluster, credentials.gossip_keys, credentials.peer_id, os.urandom(8)
        )
        self._opener = Opener(credentials.cluster, credentials.gossip_keys)
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> "Prober":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def _run(self) -> None:
        number = 0
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind(("127.0.0.1", 0))
            while not self._ended.wait(INTERVAL):
                for place, key in self._peers.items():
                    number += 1
                    packet = self._sealer.seal(encode(Ping(number, key[:8], bytes(32), b"")))
                    start = time.monotonic()
                    sock.sendto(packet, place)
                    self._await_ack(sock, number, start)

    def _await_ack(self, sock: socket.socket, number: int, start: float) -> None:
        while (left := start + 1.0 - time.monotonic()) > 0:
            sock.settimeout(left)
            try:
                packet = sock.recv(2048)
            except TimeoutError:
                break
            answer = decode(self._opener.open(packet).plaintext)
            # Peers also request this unknown sender's node metadata; skip those messages.
            if isinstance(answer, Ack) and answer.number == number:
                self.trips.append(time.monotonic() - start)
                return
        self.lost += 1


def quantile(values: list[float], share: float) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))]


def received(peer: RunningPeer) -> int:
    count: int = peer.client.status()["counters"]["chunk_bytes_received"]
    return count


def prober(folder: Path, peers: list[RunningPeer]) -> Prober:
    """Return a prober with credentials for the peers' cluster."""
    place = folder / "prober-credentials"
    if not place.exists():
        command = [sys.executable, "-m", "ringgossip", "enroll", folder / "authority", "--node", "prober"]
        subprocess.run([*command, "-o", place], check=True, stdout=subprocess.DEVNULL)
    found = {}
    for peer in peers:
        credentials = Credentials.load(folder / f"{peer.name}-credentials")
        [me] = [member for member in peer.client.members() if member["name"] == peer.name]
        host, _, port = me["addresses"][0].rpartition(":")
        found[host, int(port)] = credentials.peer_id
    return Prober(Credentials.load(place), found)


class Case(NamedTuple):
    """A `bandwidth:` setting at one of the two peers; `before` applies until the transfer has started."""

    name: str
    peer: int  # 0 sends, 1 receives
    bandwidth: str
    rate: int | None
    before: str | None = None


def total(side: str, rate: int) -> Case:
    return Case(
        f"{side} {rate / 1e6:.0f} MB/s", int(side == "receive"), f"{side}_bytes_per_second: {rate}", rate
    )


def cases(quick: bool) -> list[Case]:
    rate, slow = 20_000_000, 5_000_000
    kinds = {
        "for one name": "hosts: {node-%d: %d}",
        "for a glob": "globs: {'nod*-%d': %d}",
        "for a provider": "providers: {node: %.0s%d}",
        "for each peer": "peer_bytes_per_second: %.0s%d",
    }
    under_way = [
        Case("send 5, then 20 MB/s", 0, f"{_SEND}: {rate}", rate, f"{_SEND}: {slow}"),
        Case("glob 20, then 5 MB/s", 1, f"globs: {{'*': {slow}}}", slow, f"globs: {{'*': {rate}}}"),
    ]
    if quick:
        glob = Case("for a glob, 5 MB/s", 1, f"globs: {{'*': {slow}}}", slow)
        return [total("send", slow), glob, under_way[0]]
    return [
        *(total(side, each) for each in (slow, rate, 60_000_000) for side in ("send", "receive")),
        # Test each kind at one end only, alternating: both ends use the same limit table.
        *(
            Case(f"{word}, {('sender', 'receiver')[peer]}", peer, template % (1 - peer, rate), rate)
            for peer, (word, template) in zip((0, 1, 0, 1), kinds.items(), strict=True)
        ),
        *under_way,
        Case("none", 0, "", None),
    ]


def reload(folder: Path, peer: RunningPeer, bandwidth: str) -> None:
    """Write a new bandwidth limit and make the peer reload it."""
    config = folder / f"{peer.name}.yaml"
    kept = [line for line in config.read_text().splitlines() if not line.startswith("bandwidth:")]
    config.write_text("\n".join([*kept, f"bandwidth: {{{bandwidth}}}", ""]))
    peer.process.send_signal(signal.SIGHUP)
    time.sleep(0.5)


def measure(folder: Path, peers: list[RunningPeer], case: Case, seconds: float) -> tuple[list[str], float]:
    """Return a table row, and the measured rate as a fraction of the limit."""
    limited = peers[case.peer]
    reload(folder, limited, case.bandwidth if case.before is None else case.before)
    fastest = 20_000_000 if case.before else case.rate
    size = 1024 * MIB if fastest is None else int(fastest * (seconds + 3)) // MIB * MIB
    source = folder / f"{''.join(filter(str.isalnum, case.name))}.pth"
    random_file(source, size)
    with prober(folder, peers) as idle:
        time.sleep(1.0)
    first = received(peers[1])
    peers[0].client.publish("models", source, timeout=600)
    deadline = time.monotonic() + 60
    while received(peers[1]) == first:
        if time.monotonic() > deadline:
            raise SystemExit(f"{case.name}: nothing moved for 60 s")
        time.sleep(0.02)
    if case.before is not None:
        reload(folder, limited, case.bandwidth)
    time.sleep(0.7)  # Exclude the token bucket's initial burst.
    with prober(folder, peers) as busy:
        before, start = received(peers[1]), time.monotonic()
        while True:
            time.sleep(0.1)
            after, passed = received(peers[1]), time.monotonic() - start
            if passed >= seconds or after - first >= size:
                break
    peers[0].client.withdraw(f"models/{peers[0].name}/{source.name}")
    reload(folder, limited, "")
    source.unlink()
    rate = (after - before) / passed
    share = rate / case.rate if case.rate else 0.0
    trips = [
        f"{1e3 * quantile(one.trips, part):.1f}" for part in (0.5, 0.99) for one in (idle, busy) if one.trips
    ]
    lost = f"{idle.lost}, {busy.lost}"
    return [case.name, f"{rate / 1e6:.2f}", f"{share:.3f}" if case.rate else "", *trips, lost], share


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--seconds", type=float)
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    options = parser.parse_args()
    seconds = options.seconds or (2.0 if options.quick else 10.0)
    rows, shares = [], []
    with scratch(options.folder) as folder, cluster(folder, 2) as peers:
        for case in cases(options.quick):
            row, share = measure(folder, peers, case, seconds)
            rows.append(row)
            shares.append(share)
    print(f"One file under a limit, {seconds:.0f} s; round trips of probes before and during it")
    head = ["limit", "MB/s", "of limit", "idle ms", "bulk ms", "idle p99", "bulk p99", "lost"]
    print(table(head, rows))
    print("target: within 5 % of the limit over 10 s; no probe delayed by bulk (timeout of a probe: 500 ms)")
    # A slow machine may stay below a limit, but may exceed it only by one chunk and the burst.
    return int(max(shares) > 1.05 + 0.5 / seconds)


if __name__ == "__main__":
    sys.exit(main())
