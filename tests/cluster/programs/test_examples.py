"""Run the examples that need no framework, as the manual says."""

import subprocess
import sys
from importlib.resources import files

import pytest

from tests.helpers.cluster import _environment
from tests.helpers.manual import TEXTS
from tests.helpers.waiting import TIMEOUT, until


def start(cluster, folder, *words, **variables):
    folder.mkdir(exist_ok=True)
    command = [sys.executable, "-m", *map(str, words)]
    environment = _environment() | variables
    cluster.others.append(
        subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True)
    )
    return cluster.others[-1]


def output(process):
    text = process.communicate(timeout=TIMEOUT)[0]
    assert process.returncode == 0
    return text


def test_manual_links_to_each_example():
    names = {file.name for file in files("ringgossip.examples").iterdir() if file.name[0] != "_"}
    assert names and [name for name in names if f"examples/{name})" not in "".join(TEXTS.values())] == []


def test_embedded_worker_plays_with_what_the_trainer_has_learnt_from_it(cluster, tmp_path):
    node, home = cluster.node("trainer").start(), tmp_path / "worker"
    output(
        start(cluster, home, "ringgossip", "token", cluster.authority, "--seeds", node.address, "-o", "token")
    )
    trainer = start(
        cluster,
        tmp_path,
        "ringgossip.examples.embedded_trainer",
        2,
        RINGGOSSIP_CONFIG=str(node.folder / "trainer.yaml"),
    )
    own_peer = {"RINGGOSSIP_DATA": str(home / "data"), "RINGGOSSIP_LISTEN": "127.0.0.1:0"}
    worker = start(cluster, home, "ringgossip.examples.embedded_worker", "--join", "@token", 2, **own_peer)
    rounds = output(worker).splitlines()
    assert rounds[-1] == "played with version 2" and "version 2 has learnt" in output(trainer)
    [games] = node.client.artifacts("games", complete=True)
    assert games.metadata["games_total"] == 200 * len(rounds)


@pytest.mark.parametrize("flags", [(), pytest.param(("--parquet",), marks=pytest.mark.release)])
def test_trainer_reads_the_rollouts_of_each_worker(cluster, tmp_path, flags):
    if flags:
        pytest.importorskip("pyarrow")
    program, inbox = "ringgossip.examples.rollouts", tmp_path / "rollouts"
    cluster.node("trainer", deliver=[{"kind": "rollouts", "folder": str(inbox), "by_node": True}]).start()
    for batches, name in enumerate(("one", "two"), 1):
        output(start(cluster, home := tmp_path / f"{name}-home", program, "write", batches, *flags))
        cluster.node(name, share=[{"kind": "rollouts", "folder": str(home / "rollouts")}]).start()
    until(lambda: len(list(inbox.glob("*/batch-*"))) == 3, "all batches")
    assert output(start(cluster, tmp_path, program, "read")) == "one 100\ntwo 200\n"
