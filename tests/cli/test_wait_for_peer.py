"""`wait` outlasts the start and the restart of its peer."""

import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from ringgossip.api.connection import Broken, PeerNotRunning
from ringgossip.cli import main, wait
from ringgossip.cli.options import NoDataFolder
from ringgossip.results import Artifact

FOUND = Artifact("models", "a", "step-1.pt", 1, 1, "", {}, "/out/step-1.pt", True, ())


def test_wait_goes_on_while_the_peer_starts_and_restarts(monkeypatch, capsys):
    before_connecting = [NoDataFolder("which peer?"), PeerNotRunning("no peer runs")]
    timeouts = []

    def wait_for_checkpoint(kind, name, *, after, timeout):
        timeouts.append(timeout)
        if len(timeouts) == 1:
            raise Broken("the peer has ended")
        return FOUND._replace(name=name).noted(identity="ab", step=1)

    def local_client(data):
        if before_connecting:
            raise before_connecting.pop(0)
        return nullcontext(SimpleNamespace(wait_for_checkpoint=wait_for_checkpoint))

    monkeypatch.setattr(wait, "local_client", local_client)
    assert main(["wait", "models", "actor", "--after", "", "--timeout", "100", "--json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["artifact"].items() >= {"name": "actor", "step": 1, "identity": "ab"}.items()
    assert err == "waiting for the peer: which peer?\n"
    assert 100 > timeouts[0] > timeouts[1]


def test_failed_wait_prints_the_last_path_again(tmp_path, capsys):
    assert main(["wait", "models", "--after", "out/policy", "--timeout", "0", "--data", str(tmp_path)]) == 1
    assert capsys.readouterr().out == "out/policy\n"


@pytest.mark.parametrize("what", ["net.pt", "--after=", "--items=1", "--all --delivered"])
def test_wait_without_a_peer_fails_at_its_timeout_and_says_how_to_start_one(what, tmp_path, capsys):
    assert main(["wait", "models", *what.split(), "--timeout", "1", "--data", str(tmp_path)]) == 1
    assert "start it with" in capsys.readouterr().err.splitlines()[-1]
