"""`rotate-keys` gives every peer a new gossip key, without restarts or lost members."""

import json
import subprocess
import sys
from pathlib import Path

from ringgossip.identity.authority import GOSSIP_KEYS
from ringgossip.identity.keyring import KeyRing
from tests.helpers.cluster import Cluster, Node, each, everywhere
from tests.helpers.waiting import until

# Shorten the phases of key rotation from a minute to seconds.
HASTY = {"ringgossip.protocol.key_rotation.USE_AFTER": 2.0, "ringgossip.protocol.key_rotation.END_AFTER": 3.0}


def opening(node: Node) -> int:
    """Return how many keys the node accepts for decryption, according to its key file."""
    if not (node.data / "gossip.keys").exists():
        return 0
    ring = KeyRing.parse((node.data / "gossip.keys").read_text().partition("\n")[2])
    return sum(ring.opens(name) for name in ring.ids())


def test_one_command_gives_all_members_a_new_gossip_key(cluster: Cluster, tmp_path: Path) -> None:
    here, there, away = (cluster.node(name).start(constants=HASTY) for name in ("here", "there", "away"))
    cluster.meet(here, there, away)
    old = here.client.status()["gossip_key"]
    away.stop()
    # Pipe the order, as when the authority and the peer are on different machines.
    command = [sys.executable, "-m", "ringgossip", "rotate-keys"]
    piped = [*command, str(cluster.authority), "-o", "-"]
    order = subprocess.run(piped, capture_output=True, text=True, timeout=60, check=True).stdout
    taken = [*command, "-", "--json", "--data", str(here.data)]
    said = subprocess.run(taken, input=order, capture_output=True, text=True, timeout=60)
    assert (said.returncode, json.loads(said.stdout)) == (0, {"waits_for": []}), said.stderr
    new = KeyRing.parse((cluster.authority / GOSSIP_KEYS).read_text())
    assert new.used.hex() != old
    each((here, there), lambda node: node.client.status()["gossip_key"] == new.used.hex(), "to use the key")
    each((here, there), lambda node: opening(node) == 1, "to open nothing sealed with the old one")
    # One node missed the rotation and has only the old key; another is enrolled after it.
    away.start(constants=HASTY)
    late = cluster.node("late").start(constants=HASTY)
    nodes = (here, there, away, late)
    cluster.meet(*nodes)
    each(nodes, lambda node: node.client.status()["gossip_key"] == new.used.hex(), "to use the key")
    until(lambda: opening(away) == opening(late) == 1, "those to open nothing else either")
    # The new key survives a restart, although the credentials hold the old one.
    there.stop()
    there.start()
    assert there.client.status()["gossip_key"] == new.used.hex()
    cluster.meet(*nodes)
    (tmp_path / "best.pth").write_bytes(b"weights" * 1000)
    everywhere(nodes, there.client.publish("models", tmp_path / "best.pth").artifact)
    secret = new.get(new.used)
    assert secret is not None
    assert not [node.name for node in nodes if secret.hex() in node.story("err") + node.story("out")]
    assert (here.data / "gossip.keys").stat().st_mode & 0o077 == 0
