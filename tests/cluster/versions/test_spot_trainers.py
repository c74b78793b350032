"""The manual's rules for trainers that replace each other, beside a peer that knows no cutoffs."""

import os
import re
from pathlib import Path

import yaml

from tests.helpers.cluster import Cluster, Node, each
from tests.helpers.manual import TEXTS
from tests.helpers.waiting import until

[RULES] = re.findall(
    r"<!-- file: spot-trainer.yaml -->\n```yaml\n(.*?)```", TEXTS["add-a-second-trainer.md"], re.DOTALL
)


def held(node: Node) -> set[str]:
    return {path.name.partition("@")[0] for path in node.data.glob("replicas/models/*/checkpoint-*@*")}


def listed(node: Node) -> set[str]:
    return {one.name for one in node.catalog().values() if one.complete}


def test_successor_continues_and_expires_its_predecessors_checkpoints(
    cluster: Cluster, tmp_path: Path
) -> None:
    def trainer(name: str) -> tuple[Node, Path]:
        (run := tmp_path / f"{name}-run").mkdir()
        rules = yaml.safe_load(RULES.replace("./checkpoints", str(run)))
        rules["share"][0]["settle_seconds"] = 0.2
        return cluster.node(name, ephemeral=True, **rules).start(), run

    def save(run: Path, step: int, *holders: Node) -> None:
        (tmp_path / "saving").mkdir()
        (tmp_path / "saving/weights.bin").write_bytes(os.urandom(100_000))
        (tmp_path / "saving").rename(run / f"checkpoint-{step}")
        each(holders, lambda node: f"checkpoint-{step}/" in listed(node), f"to hold checkpoint {step}")

    store = cluster.node("store").start()
    first, run = trainer("first")
    for step in (1, 2):
        save(run, step, store)
    first.kill()
    second, run = trainer("second")
    until((run / "checkpoint-2/weights.bin").exists, "the checkpoint to continue from")
    for step in (3, 4):
        save(run, step, store)
    each(
        (store, second),
        lambda node: listed(node) == {"checkpoint-3/", "checkpoint-4/"},
        "to list the last two",
    )
    until(lambda: {path.name for path in run.glob("checkpoint-*")} == {"checkpoint-3", "checkpoint-4"})
    assert [node.client.health_check().status for node in (store, second)] == ["healthy"] * 2
