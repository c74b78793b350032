"""Route fallback: when one route between two machines is blocked, data takes the next.

Each peer is a real process in its own network namespace, where nftables blocks one route after another.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.helpers.netns import Lan, missing
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.sshd import AVAILABLE, Sshd, there
from tests.helpers.waiting import TIMEOUT, until

WHY_NOT = "OpenSSH is not installed" if not AVAILABLE else missing()
pytestmark = [pytest.mark.linux, pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT)]

PORT, WEB, SOCKS = 7946, 443, 1080
PROXY = """
import sys, time
sys.path.insert(0, sys.argv[1])
from tests.helpers.socks import SocksProxy
SocksProxy({sys.argv[2]: sys.argv[2]}, listen=(sys.argv[3], int(sys.argv[4])))
print("ready", flush=True)
time.sleep(10_000)
"""


@pytest.fixture
def lan() -> Iterator[Lan]:
    made = Lan("giver", "taker", "third")
    try:
        yield made
    finally:
        made.close()


def test_each_blocked_route_falls_back_to_the_next(
    lan: Lan, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_cluster(tmp_path, *lan.address)
    giver_at, third_at = lan.address["giver"], lan.address["third"]
    with ExitStack() as stack:
        sshd = Sshd(tmp_path / "sshd", giver_at, lan.within("giver"))
        stack.callback(sshd.close)
        monkeypatch.setenv("PATH", f"{sshd.bin}:{os.environ['PATH']}")
        proxy = subprocess.Popen(
            [
                *(*lan.within("third"), sys.executable, "-c", PROXY),
                *(str(Path(__file__).parents[3]), giver_at, third_at, str(SOCKS)),
            ],
            stdout=subprocess.PIPE,
        )
        stack.callback(proxy.wait)
        stack.callback(proxy.kill)
        assert proxy.stdout is not None and proxy.stdout.readline() == b"ready\n"
        stack.callback(proxy.stdout.close)

        seeds = [f"{third_at}:{PORT}"]
        login = {"node": "giver", "host": giver_at, "port": sshd.port, "key": str(sshd.key)}
        login |= {"command": there(), "data": str(tmp_path / "giver-data")}
        said: dict[str, dict[str, object]] = {
            "third": {"want": [], "receive": [], "forward": False},
            "giver": {"seeds": seeds, "want": [], "chunks": f"{giver_at}:{WEB}"},
            "taker": {"seeds": seeds, "ssh": [login], "proxy": f"socks5://{third_at}:{SOCKS}"},
        }
        # The receiver accepts no connections from the sender, as behind NAT; UDP is blocked both ways.
        lan.block("taker", "giver", f"tcp dport {PORT}")
        lan.block("taker", "giver", "meta l4proto udp")
        lan.block("giver", "taker", "meta l4proto udp")
        peers = {}
        for name, more in said.items():
            config = write_config(tmp_path, name, listen=f"{lan.address[name]}:{PORT}", **more)
            peers[name] = PeerProcess(config, within=lan.within(name))
            stack.callback(peers[name].kill)
        for peer in peers.values():
            peer.ready()
        giver, taker, third = peers["giver"], peers["taker"], peers["third"]

        def way() -> str | None:
            links = [link for link in taker.client.status()["links"] if link["peer"] == "giver"]
            return links[-1]["route"] if links else None

        def arrives_by(expected: str) -> None:
            until(lambda: way() == expected)
            file = tmp_path / f"{expected}.pth"
            file.write_bytes(os.urandom(5_000_000))
            giver.client.publish("models", file)
            got = taker.client.wait_for("models", file.name, timeout=TIMEOUT)
            assert Path(got.path).read_bytes() == file.read_bytes()
            assert way() == expected

        arrives_by("direct")
        lan.block("giver", "taker", f"tcp dport {PORT}")
        arrives_by("https")
        lan.block("giver", "taker", f"tcp dport {WEB}")
        arrives_by("proxy")
        proxy.kill()
        arrives_by("ssh")
        lan.block("giver", "taker", f"tcp dport {sshd.port}")
        # Only a relay through the third peer remains, which is off until its node.yaml enables it.
        file = tmp_path / "late.pth"
        file.write_bytes(os.urandom(1_000_000))
        giver.client.publish("models", file)
        [waiting] = until(lambda: taker.client.status()["queue"]["first"])
        assert waiting["artifact"] == "models/giver/late.pth"
        assert waiting["reason"].startswith("giver cannot be reached")
        write_config(tmp_path, "third", listen=f"{third_at}:{PORT}", **said["third"] | {"forward": True})
        third.send(signal.SIGHUP)
        taker.client.wait_for("models", "late.pth", timeout=TIMEOUT)
        assert third.client.status()["forwarding"]["bytes_today"] > 1_000_000
        # Either side may have dialled, or both. Each lists its failed routes, even if that dial skipped them.
        routes = {"taker": {"direct", "https", "proxy", "proxy-https", "ssh"}, "giver": {"direct"}}
        failed = {
            name: set(link["failed"])
            for name in routes
            for link in peers[name].client.status()["links"]
            if link["route"] == "relay"
        }
        assert failed and failed == {name: routes[name] for name in failed}
        # The direct route is used again once it is unblocked.
        lan.open("giver")
        until(lambda: way() == "direct")
