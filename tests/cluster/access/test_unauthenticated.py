"""Unauthenticated peers are refused, counted and logged once, with no other effect (promise S7).

Also covers a modified member that publishes names which would escape the store.
"""

import contextlib
import random
import shutil
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ringgossip.cli.demo.data import write_npz
from ringgossip.identity.authority import enroll
from ringgossip.identity.certificate import AuthorityCertificate
from ringgossip.identity.credentials import ALPN, name_key, server_name
from ringgossip.identity.files import first_pem
from tests.helpers.cluster import Cluster, Node, Program, each, probe_rounds
from tests.helpers.waiting import TIMEOUT, until

# A modified peer without name validation.
ROGUE: Program = (
    "-c",
    """
import ringgossip.content.record as record
import ringgossip.folders.publishing.publisher as publisher
import ringgossip.storage.published.publishing as publishing
record.check_artifact_name = lambda name: None
publisher.require_artifact_name = publishing.require_artifact_name = lambda name: name
from ringgossip.cli import main
main()
""",
)
HOSTILE = [
    "../../../../escaped.npz",
    "/tmp/ringgossip-escaped.npz",
    "a/../../../b.npz",
    "nul\0byte.npz",
    "n" * 254 + ".npz",
    ".ringgossip/x.npz",
]


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster) -> Iterator[list[Node]]:
    yield shared_cluster.start(3)


@pytest.fixture(autouse=True)
def they_go_on(nodes: list[Node], tmp_path: Path) -> Iterator[None]:
    """After each test, check that all members see each other and still replicate."""
    yield
    each(nodes, lambda node: node.sees(other.name for other in nodes), "to see all others")
    name = f"after-{random.getrandbits(40):x}.npz"
    write_npz(tmp_path / name, 10)
    assert nodes[0].client.publish("npz", tmp_path / name, copies=2, timeout=TIMEOUT).fulfilled


def refused(node: Node, reason: str) -> list[str]:
    """Return the node's log lines about unauthenticated peers refused for this reason."""
    told = ("refused an unauthenticated peer at", "refused unauthenticated peers, ")
    return [line for line in node.lines if any(words in line for words in told) and reason in line]


def address_of(node: Node) -> tuple[str, int]:
    host, _, port = node.address.rpartition(":")
    return host, int(port)


def test_plain_text_is_refused_in_one_line_however_often_it_comes(nodes: list[Node]) -> None:
    node = nodes[0]
    before = node.counter("strangers_refused")
    for _ in range(8):
        with socket.create_connection(address_of(node), timeout=TIMEOUT) as stranger:
            stranger.sendall(b"hello, is anybody there?\r\n\r\n" * 10)
            with contextlib.suppress(OSError):
                stranger.recv(100)
    until(lambda: node.counter("strangers_refused") >= before + 8, "all of them to be counted")
    until(lambda: refused(node, "plain text"), "the line")
    assert len(refused(node, "plain text")) == 1


def test_idle_connections_time_out_and_do_not_block_members(nodes: list[Node], tmp_path: Path) -> None:
    node = nodes[1]
    with contextlib.ExitStack() as stack:
        silent = [
            stack.enter_context(socket.create_connection(address_of(node), timeout=TIMEOUT))
            for _ in range(40)
        ]
        nodes[2].kill()
        nodes[2].start()
        until(lambda: node.sees(["node-3"]), "a member to come in beside silent strangers")
        write_npz(tmp_path / "beside.npz", 10)
        assert nodes[2].client.publish("npz", tmp_path / "beside.npz", copies=2, timeout=TIMEOUT).fulfilled
        for stranger in silent[:8]:
            stranger.settimeout(TIMEOUT)
            with contextlib.suppress(ConnectionError):
                assert stranger.recv(1) == b""


def test_random_datagrams_are_counted_and_logged_once(nodes: list[Node]) -> None:
    node = nodes[0]
    before = node.counter("strangers_refused")
    rng = random.Random(1)
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        # In bursts that fit the kernel's buffer, so that none is dropped.
        for sent in range(20, 1001, 20):
            for _ in range(20):
                sender.sendto(rng.randbytes(rng.randrange(1, 1500)), address_of(node))
            until(lambda sent=sent: node.counter("strangers_refused") >= before + sent, "them to be counted")
    lines = [line for line in node.lines if "refused an unauthenticated peer" in line]
    # One line for each kind of malformed datagram.
    assert len(lines) <= 10
    assert all(len(line) < 200 and line.isprintable() for line in lines)


def test_expired_certificate_is_refused_and_logged(
    nodes: list[Node], shared_cluster: Cluster, tmp_path: Path
) -> None:
    folder = enroll(
        shared_cluster.authority,
        "late",
        tmp_path / "late",
        not_before=time.time() - 20 * 86400,
        validity=-86400,
    )
    authority = AuthorityCertificate.parse(first_pem((folder / "authority.crt").read_bytes()))
    shown = server_name(name_key(authority.public_key_bytes), time.time())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(cafile=str(folder / "authority.crt"))
    context.load_cert_chain(folder / "node.crt", folder / "node.key")
    context.set_alpn_protocols([ALPN])
    with (
        pytest.raises((ssl.SSLError, ConnectionError)),
        socket.create_connection(address_of(nodes[0]), timeout=TIMEOUT) as plain,
        context.wrap_socket(plain, server_hostname=shown) as tls,
    ):
        tls.sendall(b"\0\0\0\1x")
        assert tls.recv(1000) == b""
        raise ConnectionError("it was closed")
    until(lambda: refused(nodes[0], "its certificate has expired"), "the line")
    assert "late" not in nodes[0].states()


@pytest.mark.parametrize("name", ["ringrift", "elsewhere"])
def test_peer_of_another_cluster_is_refused(
    nodes: list[Node], second_cluster: Callable[..., Cluster], name: str
) -> None:
    foreign = second_cluster(name)
    stranger = foreign.node(f"stranger-{name}", seeds=[nodes[0].address]).start()
    before = nodes[0].counter("strangers_refused")
    until(lambda: nodes[0].counter("strangers_refused") >= before + 3, "it to be counted")
    until(lambda: refused(nodes[0], ""), "a line here")
    until(lambda: stranger.lines, "a line there")
    each(nodes, lambda node: stranger.name not in node.states(), "to know it not")
    assert list(stranger.states()) == [stranger.name]
    probe_rounds(nodes, 2)
    # Logging stays bounded across transports, directions and reasons.
    assert len(stranger.lines) <= 6
    assert len([line for line in nodes[0].lines if "refused an unauthenticated peer" in line]) <= 20
    assert not stranger.client.artifacts()
    assert stranger.client.status()["healthy"], "its gossip key is not what is wrong"
    stranger.stop()


def test_a_wrong_gossip_key_is_refused_counted_and_named(
    nodes: list[Node], shared_cluster: Cluster, second_cluster: Callable[..., Cluster]
) -> None:
    wrong = shared_cluster.node("wrong-key")
    credentials = Path(wrong.keys["credentials"])
    shutil.copy(second_cluster().authority / "gossip.keys", credentials / "gossip.keys")
    before = nodes[0].counter("strangers_refused")
    wrong.start()
    until(lambda: nodes[0].counter("strangers_refused") >= before + 2, "it to be counted, again and again")
    until(lambda: refused(nodes[0], "gossip keys"), "a line here")
    until(lambda: [line for line in wrong.lines if "copy gossip.keys from" in line], "a line there")
    # The peer is isolated in both directions, and reports that itself.
    assert list(wrong.states()) == ["wrong-key"]
    each(nodes, lambda node: "wrong-key" not in node.states(), "to know it not")
    status = wrong.client.status()
    assert not status["healthy"]
    worst = status["problems"][0]
    assert worst["code"] == "gossip_key_refused" and "node-1" in worst["text"]
    assert len(refused(nodes[0], "gossip keys")) <= 4
    # Following the advice fixes the problem.
    wrong.stop()
    shutil.copy(shared_cluster.authority / "gossip.keys", credentials / "gossip.keys")
    wrong.start()
    shared_cluster.meet(*nodes, wrong)
    wrong.stop()
    del shared_cluster.nodes["wrong-key"]


@pytest.mark.parametrize("name", HOSTILE, ids=range(len(HOSTILE)))
def test_hostile_names_are_refused_on_publish(nodes: list[Node], tmp_path: Path, name: str) -> None:
    from ringgossip.errors import UsageError

    write_npz(tmp_path / "innocent.npz", 10)
    with pytest.raises(UsageError) as refusal:
        nodes[0].client.publish("npz", tmp_path / "innocent.npz", name=name)
    assert "cannot name an artifact" in str(refusal.value)
    assert str(refusal.value).isprintable()


def test_hostile_names_are_refused_on_receipt(
    nodes: list[Node], shared_cluster: Cluster, tmp_path: Path
) -> None:
    rogue = shared_cluster.node("rogue").start(program=ROGUE)
    shared_cluster.meet(*nodes, rogue)
    before = [node.counter("protocol_errors") for node in nodes]
    for number, name in enumerate(HOSTILE):
        write_npz(tmp_path / f"evil-{number}.npz", 10)
        with contextlib.suppress(Exception):
            rogue.client.publish("npz", tmp_path / f"evil-{number}.npz", name=name, timeout=5)
    assert rogue.catalog(), "the rogue could publish nothing: nothing was shown"
    heard = [node for node, count in zip(nodes, before)]
    until(
        lambda: any(node.counter("protocol_errors") > count for node, count in zip(heard, before)), "a count"
    )
    until(lambda: any("rogue broke the protocol" in line for node in nodes for line in node.lines), "a line")
    probe_rounds(nodes, 2)
    for node in nodes:
        assert not [text for text in node.catalog() if text.startswith("npz/rogue/")]
        assert not (node.data / "replicas/npz/rogue").exists()
        assert len([line for line in node.lines if "rogue broke the protocol" in line]) <= 3
    assert not list(shared_cluster.folder.rglob("escaped.npz"))
    assert not Path("/tmp/ringgossip-escaped.npz").exists()
    rogue.kill()
    del shared_cluster.nodes["rogue"]
