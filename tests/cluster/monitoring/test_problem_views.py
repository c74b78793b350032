"""Every view of real peers shows the same problems and the same verdict, also beside the last release."""

import json
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from ringgossip.cli import main
from tests.helpers.cluster import Cluster, Node, free_port
from tests.helpers.releases import NEWEST, python_of
from tests.helpers.waiting import TIMEOUT, until


class Commands:
    """Runs this release's command line against a peer."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    def text(self, command: str, node: Node, *more: str, code: int = 0) -> str:
        assert main([command, "--data", str(node.data), *more]) in (code, code or None)
        return self._capsys.readouterr().out

    def json(self, command: str, node: Node, code: int = 0) -> Any:
        return json.loads(self.text(command, node, "--json", code=code))


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Commands:
    monkeypatch.chdir(tmp_path)  # `doctor` reads a node.yaml in the working directory.
    return Commands(capsys)


def share_with_a_stray_file(folder: Path) -> list[dict[str, Any]]:
    folder.mkdir()
    (folder / "notes.txt").write_text("no database")
    return [{"kind": "games", "folder": str(folder), "settle_seconds": 0.1}]


def reported(viewer: Node, name: str) -> list[tuple[str, str]]:
    return [
        (one["code"], one["severity"]) for one in viewer.client.cluster()["problems"] if name in one["nodes"]
    ]


def test_stray_file_is_a_warning_in_every_view(cluster: Cluster, run: Commands, tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port('127.0.0.1')}"
    node = cluster.node("a", status=address, share=share_with_a_stray_file(tmp_path / "games")).start()
    other = cluster.node("b").start()
    cluster.meet(node, other)
    [stray] = until(lambda: node.client.status()["problems"])
    assert (stray["code"], stray["severity"]) == ("not_published", "warning") and "notes.txt" in stray["text"]
    until(lambda: reported(other, "a"))

    with urllib.request.urlopen(f"http://{address}/health", timeout=TIMEOUT) as page:
        health = json.load(page)
    for view in (health, run.json("status", node)):
        assert (view["healthy"], view.get("status", "healthy"), view["problems"]) == (
            True,
            "healthy",
            [stray],
        )
    for viewer in (node, other):
        top = run.json("top", viewer)
        assert (top["status"], top["mood"], top["trouble"]) == ("healthy", "good", [])
        assert top["problems"] == [stray | {"nodes": ["a"]}]
    doctor = run.json("doctor", node, code=1)
    assert doctor["problems"] == [stray]
    assert [one["name"] for one in doctor["checks"] if one["ok"] is False] == ["shared folders"]
    for command, code in (("status", 0), ("doctor", 1), ("top", 0)):
        assert stray["text"] in run.text(command, node, code=code)


def test_text_views_show_deliveries_lifetimes_and_sidecars(
    cluster: Cluster, run: Commands, tmp_path: Path
) -> None:
    for folder in ("out", "bucket"):
        (tmp_path / folder).mkdir()
    for name in ("best.bin", "best.bin.sha256"):
        (tmp_path / "out" / name).write_text(name)
    node = cluster.node(
        "a",
        share=[
            {
                "kind": "models",
                "folder": str(tmp_path / "out"),
                "settle_seconds": 0.1,
                "sidecars": [".sha256"],
            }
        ],
        deliver=[{"kind": "models", "folder": str(tmp_path / "in"), "run": ["false"]}],
        retention=[{"kind": "models", "versions": 3, "seconds": 86400}],
        bucket={"url": (tmp_path / "bucket").as_uri()},
    ).start()
    until(lambda: ("command_failed", "error") in reported(node, "a") and len(node.client.artifacts()) == 2)
    assert [one["code"] for one in run.json("doctor", node, code=1)["checks"] if one["ok"] is False] == [
        "command_failed"
    ]
    top = run.json("top", node)
    [models] = top["kinds"]
    assert [models[key] for key in ("count", "sidecars", "expiring", "versioned")] == [1, 1, 1, 1]
    assert (top["mood"], top["artifacts"][0]["count"]) == ("trouble", 2)

    node.client.pin("models/a/best.bin")
    shown = run.text("top", node)
    assert all(word in shown for word in ((tmp_path / "bucket").as_uri(), "delivered", "pins", "pinned"))
    assert "next in" not in shown  # The pin has emptied that column.
    assert any(line.startswith("delivered ") for line in run.text("status", node).splitlines())
    listing = run.text("artifacts", node)
    assert "best.bin.sidecars" not in listing and "sidecars" in listing
    assert len(run.json("artifacts", node)["artifacts"]) == 2


def test_commands_work_on_a_running_peer_of_the_last_release(
    cluster: Cluster, run: Commands, tmp_path: Path
) -> None:
    old = cluster.node("old", share=share_with_a_stray_file(tmp_path / "games"))
    old.start(python=python_of(NEWEST))
    until(lambda: "notes.txt" in run.text("status", old))
    assert "notes.txt" in run.text("top", old)
    assert "not_published" in [found["code"] for found in run.json("doctor", old, code=1)["problems"]]
    assert run.json("drain", old, code=1)["unpublished"]
