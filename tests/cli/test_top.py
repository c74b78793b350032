"""`top` fits the cluster into the terminal's height, living nodes first."""

import io
from typing import Any

from rich.console import Console

from ringgossip._base.node_labels import short_labels, with_labels
from ringgossip.cli import members
from ringgossip.cli.top import _screen, said, sections

MB = 2**20


def node(name: str, state: str = "alive", lacked: int = 0, **more: Any) -> dict[str, Any]:
    return {
        "name": name,
        "state": state,
        "role": "selfplay",
        "reported": state == "alive",
        "lacked": [{"kind": "games", "count": 1, "bytes": lacked}] if lacked else [],
        "held": [{"kind": "games", "count": 2, "bytes": 3 * MB}],
        "seconds_left": None,
        "receive_bytes_per_second": 0,
        "send_bytes_per_second": 2_500_000,
        "disk_used": 0.5,
        "software": "ringgossip 0.2.0",
        "abilities": [],
        **more,
    }


def error(name: str, text: str) -> dict[str, Any]:
    return {"severity": "error", "text": text, "nodes": [name]}


def seen(*nodes: dict[str, Any], transfers: int = 0) -> dict[str, Any]:
    one = {"artifact": "games/a/games.db", "from": ["a", "b"], "to": "c", "done": MB, "total": 4 * MB,
           "bytes_per_second": 1_000_000, "seconds_left": 3.1}  # fmt: skip
    return {
        "verdict": "3 nodes; b\u202e is lost",
        "problems": [error("b", "is lost: start it again")],
        "more_problems": 0,
        "kinds": [],
        "checkpoints": [],
        "readers": [],
        "queues": [],
        "nodes": list(nodes),
        "more_nodes": 0,
        "transfers": [one] * transfers,
        "more_transfers": 0,
    }


def test_living_nodes_come_first_led_by_those_that_lack_data() -> None:
    trouble, nodes = sections(seen(node("a"), node("c", lacked=MB), node("b", "dead"), node("d", "left")))
    assert trouble.splitlines()[1].split(maxsplit=2) == ["b", "error", "is lost: start it again"]
    rows = [line.split() for line in nodes.splitlines()]
    assert [row[0] for row in rows] == ["node", "c", "a", "b", "d"]
    assert rows[1][1:6] == ["alive", "1.0", "MiB", "of", "games"]
    assert rows[2][2:] == ["nothing", "3.0", "MiB", "2.5", "MB/s", "50%", "0.2.0"]


def test_top_and_members_lead_with_the_host_and_fold_the_long_gone() -> None:
    more = {"addresses": [], "breakers": {}}
    nodes = [
        node("node-1", "dead", host="apple", **more),
        node("node-2", host="pear", **more),
        node("node-3", host="fig", **more),
        node("node-4", "left", host="old", long_gone=True, **more),
        node("older", "dead", long_gone=True, **more),
    ]
    for text in (sections(seen(*nodes))[-1], members._table(nodes)):
        *rows, folded = text.splitlines()[1:]
        assert [row.split("  ")[0] for row in rows] == ["fig (node-3)", "pear (node-2)", "apple (node-1)"]
        assert folded.startswith("gone for over an hour: old (node-4)") and folded.endswith("older")


def test_host_stands_for_a_node_only_if_it_identifies_it() -> None:
    hosts = {"a": "gpu-1", "b": "pod", "c": "pod", "d": "trainer", "trainer": ""}
    nodes = [node(name, host=host) for name, host in hosts.items()]
    assert short_labels(nodes) == {"a": "gpu-1"}
    sentence = "a lacks games/a/x.db; run `ringgossip retire a` (a)"
    assert (
        with_labels(sentence, {"a": "gpu-1"}) == "gpu-1 lacks games/a/x.db; run `ringgossip retire a` (gpu-1)"
    )
    assert sections(seen(*nodes, transfers=1))[1].splitlines()[1].split()[1] == "gpu-1"


def test_rows_that_do_not_fit_are_counted() -> None:
    cluster = seen(*[node(f"n{number}") for number in range(50)], transfers=30)
    for lines in (16, 24, 40):
        parts = sections(cluster, lines)
        assert sum(part.count("\n") + 2 for part in parts) <= lines
        hidden = [int(part.splitlines()[-1].split()[1]) for part in parts[1:]]
        shown = [len(part.splitlines()) - 2 for part in parts[1:]]
        assert [shown[0] + hidden[0], shown[1] + hidden[1]] == [30, 50]
    assert [len(part.splitlines()) - 1 for part in sections(cluster)] == [1, 30, 50]


def test_advice_is_whole_on_a_narrow_terminal(monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("LINES", "24")
    advice = " ".join(f"word-{number}" for number in range(25))
    cluster = seen(node("a")) | {"mood": "trouble", "problems": [error("a", advice)] * 3}
    console = Console(width=80, file=io.StringIO())
    console.print(_screen(cluster, ""))
    shown = " ".join(console.file.getvalue().split())
    assert shown.count(advice) == 1 and "and 2 more" in shown


def test_verdict_escapes_control_characters() -> None:
    assert said(seen()) == "3 nodes; b\\u202e is lost"


def test_zones_are_shown_if_a_node_has_one() -> None:
    rows = [
        line.split() for line in sections(seen(node("a", zone="eu"), node("b", zone="")))[-1].splitlines()
    ]
    assert [row[2] for row in rows] == ["zone", "eu", "-"]


def test_bucket_without_a_writer_does_not_seem_complete() -> None:
    bucket = {"url": "file:///b", "artifacts": 7, "writers": []}
    row = sections(seen(node("a", figures={"bucket_waiting": 0})) | {"bucket": bucket})[1].splitlines()[1]
    assert row.split()[1:3] == ["7", "unknown"]


def test_readers_come_first_led_by_the_slowest_and_the_others_share_a_row() -> None:
    def reader(name: str, step: int, seconds: int = 0) -> dict[str, Any]:
        behind = {"saves_behind": 9 - step, "seconds_behind": seconds}
        return {"node": name, "kind": "models", "checkpoint": f"step-{step}", "version": 1} | behind

    readers = [*(reader(f"n{number}", 9) for number in range(30)), reader("slow", 6, 30)]
    _, slow, others = sections(seen(node("a")) | {"readers": readers})[0].splitlines()
    assert slow.split(maxsplit=3) == ["slow", "models", "step-6", "3 saves and 30 s behind"]
    assert "27 more" in others and others.endswith("up to date")


def test_nodes_stay_in_view_below_a_run() -> None:
    newest = {"kind": "models", "node": "a", "checkpoint": "step-9", "version": 1, "age_seconds": 3}
    workers = [{"node": f"n{number}", "waiting": 1, "items_per_second": 1.0} for number in range(30)]
    cluster = seen(*(node(worker["node"]) for worker in workers), transfers=30) | {
        "checkpoints": [newest | {"size": MB, "cost_bytes": None}],
        "readers": [newest | {"saves_behind": number, "seconds_behind": number} for number in range(30)],
        "queues": [
            {"kind": "rollouts", "waiting": 30, "oldest_seconds": 5, "inboxes": [], "workers": workers}
        ],
    }
    for lines in (22, 30, 50):
        assert sum(part.count("\n") + 2 for part in sections(cluster, lines)) <= lines
