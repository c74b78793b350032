"""An embedded peer whose program is the main process of a container."""

import faulthandler
import signal
import sys
from unittest.mock import Mock

import pytest

from ringgossip.embedded import container

PEER = Mock(data="data", about={"standalone": False})
PROGRAM = """
import os, signal, sys, ringgossip
from ringgossip.embedded import container
container._is_main_program = lambda: True
os.dup2(1, 2)
with ringgossip.run_peer(sys.argv[1]) as peer:
    if not (child := os.fork()):
        os._exit(signal.getsignal(15) != signal.SIG_DFL or 15 in signal.pthread_sigmask(signal.SIG_BLOCK, []))
    assert os.waitpid(child, 0)[1] == 0
    peer.publish("games", sys.argv[2], copies=0)
    try:
        signal.raise_signal(signal.SIGTERM)
    finally:
        print("unwound", flush=True)
"""


def test_program_dies_of_sigterm_only_after_the_hand_over(program, node, tmp_path):
    (games := tmp_path / "last.jsonl").write_text("{}\n")
    code, said = program(PROGRAM, node, games).end()
    assert code == -signal.SIGTERM and "games/host/last.jsonl" in said and "unwound" not in said


@pytest.fixture
def steps(monkeypatch):
    """Make this process a main program, and record what our handler does."""
    taken = []
    monkeypatch.setattr(container, "_is_main_program", lambda: True)
    monkeypatch.setattr(container, "_hand_over", lambda *_: taken.append("hand over"))
    monkeypatch.setattr(signal, "raise_signal", lambda number: taken.append(signal.getsignal(number)))
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield taken
    container.forget(PEER)
    signal.signal(signal.SIGTERM, before)


def test_keepalives_do_not_end_the_wait(monkeypatch, capfd):
    connection = Mock(receive=Mock(side_effect=[{}, {}, {"result": ["left behind"]}]))
    monkeypatch.setattr(container, "Connection", lambda _: connection)
    container._hand_over("data")
    assert "left behind" in capfd.readouterr().err


def test_process_that_survives_the_default_action_hands_over_again(steps):
    container.hand_over_at_sigterm(PEER)
    for _ in range(2):
        signal.getsignal(signal.SIGTERM)()
    assert steps == 2 * ["hand over", signal.SIG_DFL]
    container.forget(PEER)
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


@pytest.mark.parametrize("handler", [print, signal.SIG_IGN])
def test_earlier_handler_stays(steps, handler):
    signal.signal(signal.SIGTERM, handler)
    container.hand_over_at_sigterm(PEER)
    assert signal.getsignal(signal.SIGTERM) == handler


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_handler_of_a_c_library_stays(steps):
    faulthandler.register(signal.SIGTERM, 2)
    container.hand_over_at_sigterm(PEER)
    faulthandler.unregister(signal.SIGTERM)
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def test_later_handler_stays_and_may_call_ours(steps):
    container.hand_over_at_sigterm(PEER)
    signal.signal(signal.SIGTERM, print)()
    container.forget(PEER)
    assert not steps and signal.getsignal(signal.SIGTERM) is print


@pytest.mark.parametrize(("pid", "is_main"), [(1, True), (7, False)])
def test_other_programs_are_left_alone(monkeypatch, pid, is_main):
    with monkeypatch.context() as patch:
        patch.setattr("os.getpid", lambda: pid)
        patch.setattr("os.getppid", lambda: pid - 1)
        assert container._is_main_program() == is_main
