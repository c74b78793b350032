"""Zones between real peers, beside peers of each release."""

import os
import signal
from pathlib import Path
from urllib.request import urlopen

from tests.helpers.cluster import Cluster, Node, each, everywhere, free_port
from tests.helpers.waiting import TIMEOUT

SIZE = 6 * 2**20


def zones_seen_by(node: Node) -> dict[str, str]:
    return {member.name: member.facts.zone for member in node.client.members()}


def notes_of(node: Node) -> list[str]:
    return [one["code"] for one in node.client.status()["problems"]]


def test_reloaded_zone_ends_the_note_and_crossing_bytes_are_shown(cluster: Cluster, tmp_path: Path) -> None:
    port = f"{cluster.host}:{free_port(cluster.host)}"
    author = cluster.node("author", zone="us", status=port).start()
    other = cluster.node("other", zone="us").start()
    cluster.meet(author, other)
    (tmp_path / "best.pth").write_bytes(os.urandom(SIZE))
    everywhere([other], author.client.publish("models", tmp_path / "best.pth").artifact)
    assert "one_zone" in notes_of(author)
    assert author.client.status()["healthy"]
    assert author.client.status()["bytes_sent_to_other_zones"] == 0

    config = other.folder / "other.yaml"
    config.write_text(config.read_text().replace('zone: "us"', 'zone: "eu"'))
    other.send(signal.SIGHUP)
    each([author], lambda node: zones_seen_by(node)["other"] == "eu", "to learn the new zone")
    each([author], lambda node: "one_zone" not in notes_of(node), "to drop the note")
    (tmp_path / "next.pth").write_bytes(os.urandom(SIZE))
    everywhere([other], author.client.publish("models", tmp_path / "next.pth").artifact)
    each(
        [author], lambda node: node.client.status()["bytes_sent_to_other_zones"] == SIZE, "to count the model"
    )
    with urlopen(f"http://{port}/metrics", timeout=TIMEOUT) as page:
        metrics = dict(line.rsplit(" ", 1) for line in page.read().decode().splitlines() if line[0] != "#")
    assert float(metrics["ringgossip_bytes_sent_to_other_zones_total"]) == SIZE

    def on_page(node: Node) -> tuple[str, int | None]:
        shown = next(one for one in node.client.cluster()["nodes"] if one["name"] == "author")
        return shown["zone"], shown["figures"].get("bytes_sent_to_other_zones")

    each([other], lambda node: on_page(node) == ("us", SIZE), "to show the author's traffic")
