"""A CPU-bound host program does not block its peer, and killing either leaves nothing behind."""

import os
import random
import signal
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import ringgossip
from ringgossip.api.connection import lock_holder
from tests.helpers.peers import PeerProcess, pid_of_peer, write_config
from tests.helpers.processes import processes_of
from tests.helpers.waiting import TIMEOUT, until

BUSY = """
import sys, threading, ringgossip
def play():
    while True:
        x = 0
        for i in range(2000): x = (x * 31 + i) % 1000003
for _ in range(3):
    threading.Thread(target=play, daemon=True).start()
with ringgossip.run_in_thread(sys.argv[1]) as peer:
    print(*peer.publish("models", sys.argv[2], copies=1, timeout=30).holders)
"""

STUCK = """
import ctypes, sys, ringgossip
with ringgossip.run_in_thread(sys.argv[1]) as peer:
    print("stuck", flush=True)
    ctypes.PyDLL(None).getchar()  # a C call that holds the GIL until the test writes a line
    print(peer.health_check().healthy)
"""

KEEN = """
import select, sys, ringgossip
done = more = 0
with ringgossip.run_in_thread(sys.argv[1]) as peer:
    print("runs", flush=True)
    while more < 10:  # Publish until the test writes a line, then ten more.
        try:
            peer.publish("models", sys.argv[2], name=f"{done}.pth")
            done += 1
            more += bool(select.select([sys.stdin], [], [], 0)[0])
        except ringgossip.errors.PeerGone as error:
            assert "the next call starts it again" in str(error), error
    print(done - len(peer.artifacts("models")), "lost")
"""


PUBLISHES = """
import sys, ringgossip
with ringgossip.run_in_thread(sys.argv[1]) as peer:
    peer.publish("models", sys.argv[2])
    print("published", flush=True)
    input()
"""


@pytest.fixture
def other(node: Path, enrolled: Path, tmp_path: Path) -> Iterator[PeerProcess]:
    """Another node, configured as the embedded peer's seed."""
    peer = PeerProcess(write_config(enrolled, "other", data=str(tmp_path / "other"))).ready()
    node.write_text(node.read_text() + f'seeds: ["{peer.address}"]\n')
    yield peer
    peer.kill()


@pytest.mark.essential
def test_what_a_killed_program_has_published_still_reaches_others(
    node: Path, other: PeerProcess, tmp_path: Path, program: Callable[..., Any]
) -> None:
    node.write_text(node.read_text() + "ephemeral: true\n")
    model = tmp_path / "a.safetensors"
    model.write_bytes(os.urandom(10_000_000))
    host = program(PUBLISHES, node, model)
    assert host.hear() == "published"
    host.process.kill()
    with ringgossip.connect(tmp_path / "other") as client:
        assert client.wait_for("models", "a.safetensors", timeout=TIMEOUT).complete


@pytest.mark.release
def test_three_busy_threads_publish_to_another_node(
    node: Path, other: PeerProcess, tmp_path: Path, program: Callable[..., Any]
) -> None:
    model = tmp_path / "a.safetensors"
    model.write_bytes(os.urandom(10_000_000))
    assert program(BUSY, node, model).end() == (0, "other")


def test_a_peer_answers_while_its_program_is_stuck_in_a_c_extension(
    node: Path, tmp_path: Path, program: Callable[..., Any]
) -> None:
    host = program(STUCK, node)
    assert host.hear() == "stuck"
    with ringgossip.connect(node.parent / "data") as client:
        assert client.health_check()["healthy"]
        assert client.members()[0]["patience"] == 0.0, "nobody need wait longer for it than for others"
    host.go_on()
    assert host.end() == (0, "True")


def test_a_peer_that_is_killed_again_and_again_loses_no_publication(
    node: Path, tmp_path: Path, program: Callable[..., Any]
) -> None:
    model, chance = tmp_path / "a.pth", random.Random(12)
    model.write_bytes(b"weights")
    host = program(KEEN, node, model)
    assert host.hear() == "runs"
    pid = 0
    for _ in range(3):
        pid = until(partial(pid_of_peer, tmp_path / "data", but=pid), "the next peer")
        with ringgossip.connect(tmp_path / "data") as client:
            # Two more are listed only after the program got the receipt for one, which could then be lost.
            goal = len(client.artifacts("models")) + 2
            until(lambda goal=goal: len(client.artifacts("models")) >= goal, "its publications")
        time.sleep(chance.random() / 20)
        os.kill(pid, signal.SIGKILL)
    host.go_on()
    assert host.end() == (0, "0 lost")


def test_programs_killed_at_any_instant_leave_no_process(
    node: Path, tmp_path: Path, program: Callable[..., Any]
) -> None:
    chance = random.Random(12)
    hosts = [program(BUSY, node, tmp_path / "none.pth") for _ in range(4)]
    for host in hosts:
        time.sleep(chance.random())
        host.process.kill()
    until(lambda: not processes_of(node))
    # An exiting process loses its command line before its locks.
    until(lambda: not lock_holder(str(tmp_path / "data")))


pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not Path("/proc/self").exists(), reason="looks for processes in /proc"),
]
