"""An embedded peer whose program is the main process of a container."""

import signal

import pytest

from ringgossip.embedded.launching import dies_with_container


@pytest.mark.parametrize(
    ("pid", "handler", "dies"), [(1, signal.SIG_DFL, True), (1, print, False), (7, signal.SIG_DFL, False)]
)
def test_only_a_main_program_without_a_handler_takes_its_peer_along(monkeypatch, pid, handler, dies):
    with monkeypatch.context() as patch:
        patch.setattr("os.getpid", lambda: pid)
        patch.setattr("os.getppid", lambda: pid - 1)
        patch.setattr("signal.getsignal", lambda _: handler)
        assert dies_with_container() == dies
