"""Path MTU black holes: distinguished from outages by TCP_INFO, and worked around with a small MSS."""

import socket
import sys

import pytest
import trio

from ringgossip.cli.doctor import check_paths
from ringgossip.identity import Address
from ringgossip.net import path
from ringgossip.net.path import BlackHoles, has_small_mss, is_black_hole
from ringgossip.net.routes.direct import DirectRoute
from ringgossip.net.tcp import TcpInfo
from ringgossip.protocol.core import Dial

RETRANSMISSIONS = (0.2, 0.6, 1.4, 3.0, 6.2, 12.6, 25.4)  # seconds after the first loss
NEVER = 1e9


@pytest.mark.trio
@pytest.mark.parametrize(
    ("heard_at", "moves_at", "verdict"),
    [(10.0, NEVER, True), (NEVER, NEVER, False), (10.0, 12.7, False)],
    ids=["keepalives pass", "the peer is gone", "an outage has ended"],
)
async def test_black_hole_is_distinguished_from_an_outage(
    monkeypatch, autojump_clock, heard_at, moves_at, verdict
):
    def info(sock: object) -> TcpInfo:
        now = trio.current_time()
        timeouts = sum(at <= now for at in RETRANSMISSIONS) if now < min(30.0, moves_at) else 0
        return TcpInfo(timeouts, 1448, 0, timeouts, int(now >= moves_at), int(now >= heard_at), 100, 0, 0, 0)

    monkeypatch.setattr(path, "tcp_info", info)
    await trio.sleep(2.0)
    assert await is_black_hole(None, None) is verdict


class Literal:
    async def find(self, address: Address) -> Address:
        return address


@pytest.mark.trio
@pytest.mark.skipif(sys.platform != "linux" or not hasattr(socket, "TCP_INFO"), reason="needs TCP_INFO")
@pytest.mark.parametrize("finder", ["dialler", "acceptor"])
async def test_whichever_side_found_it_new_connections_have_small_packets(finder: str) -> None:
    holes = {"dialler": BlackHoles(), "acceptor": BlackHoles()}
    route = DirectRoute(Literal(), holes["dialler"])
    with socket.create_server(("127.0.0.1", 0)) as server:
        holes["acceptor"].listeners.append(server)
        dial = Dial(Address(*server.getsockname()), None)
        with await route.open(dial) as before, server.accept()[0]:
            assert not has_small_mss(before)
        holes[finder].found("127.0.0.1", trio.current_time())
        with await route.open(dial) as link, server.accept()[0] as accepted:
            assert has_small_mss(link) and has_small_mss(accepted)
            holes["acceptor"].expire(trio.current_time() + 1000)
            with await route.open_parallel(dial, link), server.accept()[0] as bulk:
                assert has_small_mss(bulk)
        with await DirectRoute(Literal()).open(dial) as other:
            assert not has_small_mss(other)


def test_doctor_names_loss_without_bbr_and_black_holes() -> None:
    def findings(**changes: object) -> list:
        link = {"peer": "far", "congestion": "cubic", "no_bbr": "the kernel refuses BBR", "loss": 0.001}
        return check_paths({"links": [link | {"rtt_seconds": 0.1, "mtu_black_hole": False} | changes]})

    [finding] = findings()
    assert finding.ok is False and "far (0.10% at 100 ms)" in finding.text and "tcp_bbr" in finding.do
    assert findings(no_bbr=None) == findings(loss=None) == findings(rtt_seconds=0.002) == []
    [finding] = findings(loss=0.0, mtu_black_hole=True)
    assert "MTU" in finding.text and "tcp_mtu_probing" in finding.text
