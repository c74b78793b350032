"""Any board, any metadata and filtered wants on real peers, also beside the last release."""

import json
import sqlite3
from contextlib import closing

import pytest

from ringgossip.cli import main
from tests.helpers.facts import says
from tests.helpers.waiting import TIMEOUT, until

WANT = [{"kind": "games", "board_type": "go19"}, {"kind": "models", "metadata": {"run": "007"}}]


def database(path, *configs):
    with closing(sqlite3.connect(path)) as made, made:
        made.execute("CREATE TABLE games(board_type, num_players, game_status)")
        made.executemany("INSERT INTO games VALUES(?, ?, 'completed')", configs)


def held(node):
    return {each.name for each in node.catalog().values() if each.complete}


def test_filters_select_by_board_and_metadata(cluster, tmp_path, capsys):
    games = tmp_path / "games"
    games.mkdir()
    database(games / "go.db", ("go19", 2))
    database(games / "mixed.db", ("go19", 7), ("hex8", 2))
    database(games / "hex.db", ("hex8", 2))
    share = [{"kind": "games", "folder": str(games), "settle_seconds": 0.1}]
    author = cluster.node("author", share=share, copies=0).start()
    picky = cluster.node("picky", want=WANT, copies=0).start()
    cluster.meet(author, picky)

    def command(node, *words, code=0):
        assert main([*map(str, words), "--data", str(node.data), "--json"]) == code
        return json.loads(capsys.readouterr().out)

    def listed(*filters):
        return {each["name"] for each in command(picky, "artifacts", *filters)["artifacts"]}

    for name in ("a.bin", "canonical_hex8_2p.bin"):
        (tmp_path / name).write_bytes(name.encode())
    meta = [word for each in ("run=007", "step=7", "best=true", "name=x=y") for word in ("--meta", each)]
    published = command(author, "publish", "models", tmp_path / "a.bin", "--board-type", "go19", *meta)
    stated = {"board_type": "go19", "run": "007", "step": 7, "best": True, "name": "x=y"}
    assert published["artifact"]["metadata"] == stated
    author.client.publish("models", tmp_path / "canonical_hex8_2p.bin", metadata={"step": 8})

    until(lambda: len(picky.catalog()) == 5 and held(picky) >= {"go.db", "mixed.db", "a.bin"})
    assert listed("--board-type", "hex8", "--num-players", 2) == {
        "mixed.db",
        "hex.db",
        "canonical_hex8_2p.bin",
    }
    assert listed("--meta", "config_key=go19_7p") == {"mixed.db"}
    assert listed("--meta", "name=x=y", "--meta", "step=7") == {"a.bin"}
    [member] = [each for each in command(author, "members")["members"] if each["name"] == "picky"]
    assert (member["wants"], member["want_filters"]) == ([], WANT)

    nothing = command(picky, "sync", "models", "--from", "author", "--meta", "step=9", code=1)
    assert says(nothing["details"]["message"], "no artifact ... models ... author ... step=9")
    assert held(picky) == {"go.db", "mixed.db", "a.bin"}
    assert command(picky, "sync", "models", "--from", "author", "--meta", "step=8")["success"]
    assert picky.client.trigger_priority_sync(source_node="author", config_key="hex8_2p", timeout=TIMEOUT)[
        "success"
    ]
    assert len(held(picky)) == 5
    assert not any(node.events("PeerProtocolError") for node in (author, picky))


@pytest.mark.parametrize("words", [["step"], ["=7"], ["a=1", "--meta", "a=2"]])
def test_malformed_meta_is_a_usage_error(capsys, words):
    assert main(["artifacts", "--meta", *words]) == 2
    assert "--meta" in capsys.readouterr().err
