#!/usr/bin/env python3
"""Measure one incompressible file over every route to a peer, and with the usual tool for that route.

"Ours" runs from the `publish` call until the copy is verified, synced and visible at the other peer.
The tools write a file and sync it. Runs alternate, because machine load varies: compare ratios, not
seconds. Over ssh our bytes are encrypted twice. Both sides use the same small Python proxy. "Files" is
curl against a peer's own HTTPS port. Needs OpenSSH's server, rsync and curl.

    python benchmarks/transfer_routes.py              200 MB, 5 rounds
    python benchmarks/transfer_routes.py --quick
        10 MB, 1 round: a self-check; skipped without OpenSSH's server
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from _cluster import free_port, random_file, scratch, table

sys.path.insert(0, str(Path(__file__).parent.parent / "tests" / "helpers"))

from peers import PeerProcess, make_cluster, write_config
from socks import SocksProxy
from sshd import AVAILABLE, Sshd, there
from waiting import until

# Loopback addresses without a listener: advertising them forces an indirect route.
GIVER, TAKER = "127.77.0.1", "127.77.0.2"

# The http.server command supports TLS only from Python 3.14.
TLS_SERVER = """
import functools, http.server, ssl, sys
folder, port, certificate, key = sys.argv[1:]
handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=folder)
server = http.server.ThreadingHTTPServer(("127.0.0.1", int(port)), handler)
context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
context.load_cert_chain(certificate, key)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"""


@contextmanager
def pair(folder: Path, way: str, port: int, seed: str, **more: Any) -> Iterator[Callable[[Path], None]]:
    """Run two peers connected only by the route `way`; yield a function that transfers a file.

    For `relay` and `https` they join through a third peer at `seed`. For `https`, `port` is the sender's
    HTTPS port.
    """
    folder.mkdir()
    make_cluster(folder, "giver", "taker", "third")
    ports = {"giver": free_port() if way == "https" else port, "taker": free_port()}
    peers = []
    if meet := way in ("relay", "https"):
        third = {"listen": seed, "want": [], "receive": [], "forward": way == "relay"}
        peers.append(PeerProcess(write_config(folder, "third", **third), fork=False))
    for name, host in (("giver", GIVER), ("taker", TAKER)):
        keys = {"listen": f"127.0.0.1:{ports[name]}", "advertise": [f"{host}:{ports[name]}"]}
        if name == "giver" and way == "https":
            keys |= {"chunks": f"{host}:{port}"}
        if name == "taker" or meet:
            keys |= {"seeds": [seed], **more}
        peers.append(PeerProcess(write_config(folder, name, **keys), fork=False))
    giver, taker = peers[-2:]
    try:
        for peer in peers:
            peer.ready()
        until(lambda: way in [link["route"] for peer in peers for link in peer.client.status()["links"]])

        def move(file: Path) -> None:
            giver.client.publish("models", file)
            taker.client.wait_for("models", file.name, timeout=120)

        yield move
    finally:
        for peer in peers:
            peer.kill()


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mb", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    if options.quick:
        options.mb, options.rounds = 10, 1
    if not AVAILABLE:
        print("OpenSSH's server is not installed: nothing is measured")
        return
    with scratch(None) as folder, ExitStack() as stack:
        sshd = Sshd(folder / "sshd")
        stack.callback(sshd.close)
        os.environ["PATH"] = f"{sshd.bin}:{os.environ['PATH']}"
        proxy = stack.enter_context(SocksProxy({GIVER: "127.0.0.1"}))
        ports = {
            way: free_port()
            for way in ("direct", "https", "proxy", "ssh", "relay", "third", "other", "web", "tls", "closed")
        }
        web = [sys.executable, "-m", "http.server", str(ports["web"]), "--bind", "127.0.0.1"]
        server = subprocess.Popen([*web, "--directory", folder], stdout=-3, stderr=-3)
        stack.callback(server.wait)
        stack.callback(server.kill)
        login = {"node": "giver", "host": "127.0.0.1", "port": sshd.port, "key": str(sshd.key)}
        login |= {"command": there(), "data": str(folder / "ssh" / "giver-data")}

        def ours(way: str, seed: str, **more: Any) -> Callable[[Path], None]:
            return stack.enter_context(pair(folder / way, way, ports[way], seed, **more))

        by_https = ours("https", f"127.0.0.1:{ports['other']}")
        pem = folder / "https" / "giver-data" / "https"
        tls = [sys.executable, "-c", TLS_SERVER, folder, str(ports["tls"])]
        server = subprocess.Popen([*tls, pem / "certificate.pem", pem / "key.pem"], stdout=-3, stderr=-3)
        stack.callback(server.wait)
        stack.callback(server.kill)
        curl = ("curl", "-sSf", "--cacert", pem / "certificate.pem", "-o")
        token = (pem / "token").read_text().strip()

        got = folder / "got"

        ours_at = f"https://{GIVER}:{ports['https']}/models/giver"
        shell = f"ssh -p {sshd.port} -i {sshd.key}"
        ways: dict[str, Callable[[Path], None]] = {
            "direct": ours("direct", f"127.0.0.1:{ports['direct']}"),
            "direct: curl": lambda file: run(
                "curl", "-sfo", got, f"http://127.0.0.1:{ports['web']}/{file.name}"
            ),
            "https": by_https,
            "https: curl": lambda file: run(*curl, got, f"https://localhost:{ports['tls']}/{file.name}"),
            "files": lambda file: run(*curl, got, "-u", f":{token}", f"{ours_at}/{file.name}"),
            "proxy": ours("proxy", f"{GIVER}:{ports['proxy']}", proxy=f"socks5://127.0.0.1:{proxy.port}"),
            "proxy: curl": lambda file: run(
                *("curl", "-sfo", got, "--socks5", f"127.0.0.1:{proxy.port}"),
                f"http://{GIVER}:{ports['web']}/{file.name}",
            ),
            "ssh": ours("ssh", f"127.0.0.1:{ports['closed']}", ssh=[login]),
            "ssh: scp": lambda file: run(
                *("scp", "-O", "-q", "-S", sshd.bin / "ssh", "-P", str(sshd.port), "-i", sshd.key),
                *(f"127.0.0.1:{file}", got),
            ),
            "ssh: rsync": lambda file: run("rsync", "-W", "-e", shell, f"127.0.0.1:{file}", got),
        }
        ways["relay"] = ours("relay", f"127.0.0.1:{ports['third']}")
        before = {"files": by_https}  # Publish beforehand, to time only the download.
        taken: dict[str, list[float]] = {way: [] for way in ways}
        for number in range(options.rounds):
            for way, move in ways.items():
                file = folder / f"model-{number}-{way.replace(': ', '-')}.pth"
                random_file(file, options.mb * 10**6)
                before.get(way, lambda _: None)(file)
                began = time.monotonic()
                move(file)
                if got.exists():
                    run("sync", got)
                taken[way].append(time.monotonic() - began)
                if got.exists():
                    assert got.stat().st_size == file.stat().st_size
                    got.unlink()
                file.unlink()
        rows = []
        for way, seconds in taken.items():
            rate = options.mb / median(seconds)
            rows.append((way, f"{median(seconds):.2f} s", f"{min(seconds):.2f} s", f"{rate:.0f} MB/s"))
        print(table((f"{options.mb} MB", "median", "best", "rate"), rows))
        tools = [(tool.partition(": ")[0], tool) for tool in taken if ": " in tool]
        for way, tool in [*tools, ("relay", "proxy: curl"), ("files", "https: curl")]:
            ratios = [one / other for one, other in zip(taken[way], taken[tool], strict=True)]
            print(f"{way} took {median(ratios):.2f} times as long as {tool}")


if __name__ == "__main__":
    main()
