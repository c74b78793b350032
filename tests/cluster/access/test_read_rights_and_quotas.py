"""Token nodes with read rights, and quotas, with real processes."""

import os
import signal
from pathlib import Path

from ringgossip.identity.tokens import join, make_token
from tests.helpers.cluster import Cluster, everywhere
from tests.helpers.games import large_games
from tests.helpers.waiting import TIMEOUT, until


def model(folder: Path, name: str, size: int = 100_000) -> Path:
    (folder / name).write_bytes(os.urandom(size))
    return folder / name


def test_token_node_is_held_to_its_read_rights(cluster: Cluster, tmp_path: Path) -> None:
    owner, rented = cluster.node("owner"), cluster.node("rented")
    token = make_token(cluster.authority, seeds=(owner.address,), reads=("models",))
    rented.name = join(token, tmp_path / "joined").name
    rented.keys |= {"node": rented.name, "credentials": str(tmp_path / "joined")}
    owner.start(wait=False)
    rented.start()
    cluster.meet(owner.ready(), rented)
    for node in (owner, rented):
        large_games(tmp_path / f"{node.name}.db", 1)
    secret = owner.client.publish("games", tmp_path / "owner.db", timeout=TIMEOUT).artifact
    until(lambda: secret.text in rented.catalog(), "the record to arrive")
    everywhere((owner, rented), owner.client.publish("models", model(tmp_path, "best.pth")).artifact)
    everywhere((owner, rented), rented.client.publish("games", tmp_path / f"{rented.name}.db").artifact)
    assert not rented.holds(secret) and rented.counter("chunk_bytes_received") == 100_000
    assert [node.counter("protocol_errors") for node in (owner, rented)] == [0, 0]


def test_status_names_the_origin_at_its_quota_until_the_quota_is_raised(
    cluster: Cluster, tmp_path: Path
) -> None:
    hub = cluster.node("hub", quota={"bytes_per_origin": "150 kB"})
    nodes = [hub, cluster.node("greedy", want=[]), cluster.node("modest", want=[])]
    for node in nodes:
        node.start(wait=False)
    cluster.meet(*(node.ready() for node in nodes))
    _, greedy, modest = nodes
    everywhere([hub], greedy.client.publish("models", model(tmp_path, "a.pth"), timeout=TIMEOUT).artifact)
    waiting = greedy.client.publish("models", model(tmp_path, "b.pth")).artifact
    [full] = until(lambda: hub.client.status()["quotas"], "the quota to be reached")
    assert (full["name"], full["used"], full["limit"], full["waiting"]) == ("greedy", 100_000, 150_000, 1)
    worst = hub.client.status()["problems"][0]
    assert worst["code"] == "quota_reached" and "greedy" in worst["text"] and "97.7 KiB" in worst["text"]
    everywhere([hub], modest.client.publish("models", model(tmp_path, "c.pth"), timeout=TIMEOUT).artifact)
    assert not hub.holds(waiting)

    config = cluster.folder / "hub.yaml"
    config.write_text(config.read_text().replace("150 kB", "1 MB"))
    hub.send(signal.SIGHUP)
    everywhere([hub], waiting)
    assert hub.client.status()["quotas"] == []
