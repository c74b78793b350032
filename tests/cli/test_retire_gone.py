"""`retire --gone-for` on a real peer ends the games of nodes that are gone, as `status` advises."""

import json
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from ringgossip.cli import main
from tests.helpers.forked import FOUNDER
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.waiting import TIMEOUT, until

QUICK = {"ringgossip.node.gone_nodes.INTERVAL": 0.1, "ringgossip.protocol.membership.absences.REJOINING": 0}


@pytest.mark.slow
def test_games_of_a_gone_player_end_and_others_are_named(tmp_path: Path, capsys, monkeypatch) -> None:
    monkeypatch.setattr("tests.helpers.peers.FOUNDER", FOUNDER | QUICK)
    gone = ("player", "pinned", "replaced")
    make_cluster(tmp_path, "trainer", *gone)
    authority = tmp_path / "authority"
    (games := tmp_path / "a.jsonl").write_text("{}\n")
    settings = write_config(
        tmp_path, "trainer", want=["games"], retention=[{"kind": "games", "seconds": "30d"}]
    )
    with ExitStack() as stack:

        def start(config: Path) -> PeerProcess:
            peer = PeerProcess(config)
            stack.callback(peer.kill)
            return peer.ready()

        def run(*words: object):
            assert main([*map(str, words), "--data", str(trainer.data), "--json"]) == 0
            return json.loads(capsys.readouterr().out)

        trainer = start(settings)
        for name in gone:
            peer = start(write_config(tmp_path, name, seeds=[trainer.address], drain_seconds=0))
            peer.client.publish("games", games, copies=1, timeout=TIMEOUT)
            peer.send(signal.SIGTERM)
        run("pin", "games/pinned/a.jsonl")
        run("enroll", authority, "--node", "replaced", "-o", tmp_path / "replacement")
        stored = trainer.data / "absences.json"
        until(lambda: stored.exists() and len(json.loads(stored.read_text())) == 3)
        assert run("retire", authority, "--gone-for", "30d")["nodes"] == []

        trainer.kill()
        stored.write_text(
            json.dumps({name: [31 * 86400, at] for name, (_, at) in json.loads(stored.read_text()).items()})
        )
        trainer = start(settings)
        until(lambda: any("--gone-for 30d" in found["remedy"] for found in run("status")["problems"]))
        preview = run("retire", authority, "--gone-for", "30d", "--dry-run")
        assert (preview["nodes"], sorted(preview["skipped"])) == (["player"], ["pinned", "replaced"])
        assert len(trainer.client.artifacts()) == 3
        assert run("retire", authority, "--gone-for", "30d") == preview | {"handed": True}
        run("gc", "--force")
        until(
            lambda: (
                {path.parent.name for path in trainer.data.glob("replicas/games/*/*")}
                == {"pinned", "replaced"}
            )
        )


@pytest.mark.parametrize("words", ["30", "0d", "30d --node a", "30d -o order", "30d"])
def test_unclear_request_is_a_usage_error(tmp_path: Path, words: str) -> None:
    make_cluster(tmp_path, "a")
    folder = tmp_path / ("typo" if words == "30d" else "authority")
    assert main(["retire", str(folder), "--data", str(tmp_path), "--gone-for", *words.split()]) == 2
