"""Publish rights are enforced by receivers, and a change of author is reported."""

import json
import os
from pathlib import Path

import pytest

from ringgossip.errors import OperationFailed
from ringgossip.identity.authority import enroll
from tests.helpers.cluster import Cluster, Node, Program, each, everywhere
from tests.helpers.forked import run_command
from tests.helpers.waiting import until

NAME = "canonical_hex8_2p.pth"
# A modified peer that skips the check of its own rights.
HOSTILE: Program = (
    "-c",
    """
import ringgossip.protocol.catalog.authorship as authorship
from ringgossip.cli import main
authorship.allows = lambda rights, kind, name: True
main()
""",
)


def model(folder: Path, name: str = NAME) -> Path:
    """Write a file of random bytes."""
    folder.mkdir(exist_ok=True)
    (folder / name).write_bytes(os.urandom(100_000))
    return folder / name


@pytest.fixture
def nodes(cluster: Cluster) -> list[Node]:
    """A trainer, a reader, and a self-play node that may publish games and drafts."""
    found = [cluster.node(name) for name in ("trainer", "reader", "selfplay")]
    enroll(cluster.authority, "selfplay", Path(found[2].keys["credentials"]), may=("games", "models:draft-*"))
    for node in found:
        node.start()
    cluster.meet(*found)
    return found


def test_no_node_replaces_a_model_that_it_may_not_publish(
    cluster: Cluster, nodes: list[Node], tmp_path: Path
) -> None:
    trainer, reader, selfplay = nodes
    real = trainer.client.publish("models", model(tmp_path / "a"), copies=2, timeout=60).artifact
    with pytest.raises(OperationFailed, match=r"selfplay may publish only games, models:draft-\*"):
        selfplay.client.publish("models", model(tmp_path / "b"))
    everywhere(nodes, selfplay.client.publish("models", model(tmp_path, "draft-1.pth")).artifact)
    selfplay.stop()
    selfplay.start(program=HOSTILE)
    cluster.meet(*nodes)
    false = selfplay.client.publish("models", model(tmp_path / "b")).artifact
    until(lambda: reader.events("ArtifactNotPermitted", artifact=false.text), "the reader to say so")
    # The event and the log line can appear in either order.
    said = "is not listed: its author may not publish it"
    until(lambda: any(said in line for line in reader.lines), "the log to say so")
    assert reader.client.wait_for("models", NAME).root == real.root
    assert false.text not in reader.catalog()
    [shown] = [one for one in reader.client.artifacts(unlisted=True) if one.text == false.text]
    assert (shown.unlisted, shown.path) == ("not_permitted", None)


def test_author_change_is_reported_and_both_versions_are_available(
    cluster: Cluster, nodes: list[Node], tmp_path: Path
) -> None:
    trainer, reader, _ = nodes
    second = cluster.node("second").start()
    cluster.meet(*nodes, second)
    first = trainer.client.publish("models", model(tmp_path / "a"), copies=3, timeout=60).artifact
    later = second.client.publish("models", model(tmp_path / "b"), copies=3, timeout=60).artifact
    change = {"kind": "models", "name": NAME, "origin": "second", "before": "trainer"}
    each([trainer, reader], lambda node: node.events("AuthorChanged", **change), "to say who is the author")
    until(lambda: any(" and came from " in line for line in reader.lines), "the log to say so")
    assert reader.client.wait_for("models", NAME).root == later.root
    assert reader.client.wait_for("models", NAME, origin="trainer").root == first.root
    assert reader.catalog()[first.text].newer_by == "second"
    assert reader.catalog()[later.text].newer_by == ""
    said = run_command("artifacts", "models", "--data", reader.data, "--json")
    assert {one["newer_by"] for one in json.loads(said.stdout)["artifacts"]} == {"", "second"}
    # A new version by the same author is no change of author; one by the first author is.
    second.client.publish("models", model(tmp_path / "b"), copies=3, timeout=60)
    trainer.client.publish("models", model(tmp_path / "a"), copies=3, timeout=60)
    back = {"origin": "trainer", "before": "second"}
    until(lambda: reader.events("AuthorChanged", **back), "the author to change back")
    assert len(reader.events("AuthorChanged")) == 2
