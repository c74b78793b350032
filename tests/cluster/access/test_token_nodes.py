"""Token nodes: machines that were not enrolled beforehand join with a token in the environment."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

import ringgossip
from ringgossip.cli.kept_games import KeptGames
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.identity.authority import GOSSIP_KEYS
from ringgossip.identity.certificate import MAX_GENERATION
from ringgossip.identity.keyring import MAX_KEYS, KeyRing
from tests.helpers import selfplay
from tests.helpers.cluster import Cluster, Node, each, everywhere, free_port
from tests.helpers.facts import says
from tests.helpers.forked import Forked, run_command
from tests.helpers.games import large_games
from tests.helpers.manual import blocks
from tests.helpers.processes import children_of, read_proc
from tests.helpers.waiting import until


class Machine(Node):
    """An autoscaled machine that knows only a token and its own address.

    With `typed`, it runs `join -` and reads the token from standard input.
    """

    def __init__(self, cluster: Cluster, token: str, number: int = 1, typed: bool = False) -> None:
        address = f"{cluster.host}:{free_port(cluster.host)}"
        super().__init__(cluster.folder, f"machine-{number}", address, {"listen": address})
        self.token = token
        self.typed = typed
        cluster.nodes[f"machine-{number}"] = self

    def start(self, **_: object) -> Machine:
        self._starts += 1
        ours = {
            "RINGGOSSIP_JOIN": "" if self.typed else self.token,
            "RINGGOSSIP_DATA": str(self.data),
            "RINGGOSSIP_LISTEN": self.address,
            "RINGGOSSIP_GOSSIP_INTERVAL_SECONDS": "2",
        }
        words, given = ["peer", "--json"], ""
        if self.typed:
            words, given = ["join", "-", "--json"], f"{self.token}\n"
        with patch.dict(os.environ, ours):
            self.process = Forked(
                words, self._log("out"), self._log("err"), cwd=self.folder, constants={}, given=given
            )
        self.ready()
        self.name = self.events("Ready")[0]["name"]
        return self


def command(*words: object) -> dict[str, object]:
    """Run a command as a user does; return its JSON."""
    return json.loads(run_command(*words, "--json").stdout)


def token_of(cluster: Cluster, *seeds: Node, **options: str) -> dict[str, object]:
    given = [word for name, value in options.items() for word in (f"--{name}", value)]
    return command("token", cluster.authority, "--seeds", ",".join(node.address for node in seeds), *given)


def model(folder: Path, name: str) -> Path:
    (folder / name).write_bytes(os.urandom(100_000))
    return folder / name


@pytest.mark.parametrize("has_games", [True, False])
def test_the_manual_revokes_a_token_and_keeps_the_honest_games(
    cluster: Cluster, tmp_path: Path, has_games
) -> None:
    hub = cluster.node("hub", role="training").start()
    token = token_of(cluster, hub, names="spot-*")
    (tmp_path / "stolen.token").write_text(str(token["token"]))
    honest, stolen = (Machine(cluster, str(token["token"]), number).start() for number in (1, 2))
    for number, machine in enumerate((honest, honest, stolen)):  # The second begins a new epoch.
        games, lines = selfplay.Selfplay(tmp_path / f"{number}.db"), tmp_path / f"{number}.jsonl"
        games.play(f"g{number}", number)
        lines.write_text(f'{{"id": {number}}}\n')
        for path in (games.path, lines):
            published = machine.client.publish("games", path, name=f"games{path.suffix}", replace=True)
            everywhere((hub,), published.artifact)
    honest.stop()
    stolen.stop()
    until(lambda: len(hub.client.artifacts()) == 5, "the hub's artifact with the games of the first epoch")
    theirs = sorted(one.text for one in hub.client.artifacts() if one.origin != hub.name)
    hub.client.publish("models", model(tmp_path, "best.pth"))
    for words in (["revoke", cluster.authority], ["retire", tmp_path, "--node"]):
        hidden = command(*words, token["name"], "--dry-run", "--data", hub.data)["hidden"]
        assert [one["artifact"] for one in hidden] == theirs
    assert len(hub.client.artifacts("games")) == 5

    if not has_games:
        hub = cluster.node("admin", role="selfplay").start()
        until(lambda: sum(bool(one.holders) for one in hub.client.artifacts("games")) == 5, "the catalog")
    with pytest.raises(UsageError, match="no node is named spot-typo"):
        KeptGames(tmp_path, token["name"], MAX_GENERATION, "spot-typo").prepare(hub.client)
    if has_games:  # A first run is interrupted just after the revocation.
        KeptGames(cluster.authority, token["name"], MAX_GENERATION, stolen.name).prepare(hub.client)
        command("revoke", cluster.authority, token["name"], "--data", hub.data)
        assert hub.client.gc(force=True)["removed"]
    [script] = [
        text for text in blocks("add-and-remove-machines.md", "bash") if "--keep-games-except" in text
    ]
    script = script.replace("spot-k3v7oxq2mdya", stolen.name)
    script = script.replace("revoke ", f"revoke {cluster.authority} --data {hub.data} ")
    program = f'ringgossip() {{ "$0" -m ringgossip "$@"; }}\n{script}'
    subprocess.run(["bash", "-ec", program, sys.executable], cwd=tmp_path, check=True, timeout=120)
    # That artifact is no longer delivered, but its signer ends it only later.
    kept = [one for one in hub.client.artifacts("games") if ".earlier-" not in one.name]
    assert [one.origin for one in kept] == [hub.name] * 4
    assert not hub.client.status()["pinned"]
    assert all(honest.name in one.name and one.metadata["games_total"] == 1 for one in kept)
    assert not [row for row in hub.client.gc(force=True)["removed"] if honest.name in row["what"]]
    collector = cluster.node("collector", role="training", collect=True).start()
    collected = collector.client.collected("hex8", 2)
    until(lambda: {game.game_id for game in collected.since(0)} == {"g0", "g1"}, "both epochs")


@pytest.mark.parametrize("excepted", ["", "spot-1,", "--dry-run"])
def test_keeping_games_refuses_a_missing_node_name(tmp_path: Path, excepted: str) -> None:
    with pytest.raises(UsageError, match="needs node names or `none`"):
        KeptGames(tmp_path, "token-a", MAX_GENERATION, excepted)


def test_token_admits_machines_until_it_is_revoked(cluster: Cluster, tmp_path: Path) -> None:
    one, two = cluster.start(2)
    token = token_of(cluster, one, names="vast-*", output=str(tmp_path / "token"))
    assert token["token"] is None
    assert (tmp_path / "token").stat().st_mode & 0o777 == 0o600
    token["token"] = (tmp_path / "token").read_text().strip()
    machine = Machine(cluster, str(token["token"])).start()
    assert machine.name.startswith("vast-")
    shown = run_command("members", "--data", machine.data).stdout
    assert f"{socket.gethostname()} ({machine.name})" in shown
    cluster.meet(one, two, machine)

    # It downloads and publishes like any other member.
    everywhere((machine,), one.client.publish("models", model(tmp_path, "best.pth")).artifact)
    games = machine.client.publish("games", large_games(tmp_path / "selfplay.db", 1), copies=2, timeout=60)
    assert games.copies == 2
    everywhere((one, two), games.artifact)

    # But it may not publish models: loading one can run its author's code.
    with pytest.raises(OperationFailed, match=r"only games, npz.*new token"):
        machine.client.publish("models", model(tmp_path, "draft.pth"))

    # A second machine with the same token gets a new name; the first keeps its name on restart.
    other = Machine(cluster, str(token["token"]), 2, typed=True).start()
    assert other.name != machine.name
    name = machine.name
    machine.stop()
    machine.start()
    assert machine.name == name
    cluster.meet(one, two, machine, other)
    assert machine.client.publish("games", tmp_path / "selfplay.db").unchanged
    assert not any(node.counter("protocol_errors") for node in (one, two, machine, other))

    # The token reaches no child process and no log.
    children = children_of(machine.pid)
    assert children, "the one that reads databases"
    assert not any(b"RINGGOSSIP_JOIN" in read_proc(pid, "environ") for pid in children)
    for node in (machine, other):
        assert str(token["token"]) not in node.story("err") + node.story("out")

    command("revoke", cluster.authority, token["name"], "--data", one.data)
    for node in (one, two):
        until(
            lambda node=node: {node.states()[joined.name] for joined in (machine, other)} <= {"left"},
            f"{node.name} to shut both out",
        )
    each((machine, other), lambda node: node.events("CertificateExpires", not_after=0), "to hear of it")
    # With a new token the machine keeps its name and can publish its games again.
    until(lambda: not one.client.artifacts("games"), "the games to be listed no more")
    machine.stop()
    machine.token = str(token_of(cluster, two, names="vast-*")["token"])
    machine.start()
    assert machine.name == name
    cluster.meet(one, two, machine)
    again = machine.client.publish("games", tmp_path / "selfplay.db", copies=2, timeout=60)
    assert (again.copies, again.artifact.sequence) == (2, 2)

    # Revoke a single machine by name.
    command("revoke", cluster.authority, machine.name, "--data", one.data)
    told = until(lambda: machine.events("CertificateExpires", not_after=0), "it to hear that it is out")
    assert says(told[0]["reason"], "`credentials` ... joins anew")
    until(lambda: two.states()[machine.name] == "left", "the others to shut it out")

    late = Machine(cluster, str(token["token"]), 3).start()
    until(
        lambda: late.events("CertificateExpires", not_after=0), "a late machine to hear that its token ended"
    )
    assert late.name not in one.states()


# Shorten the phases of key rotation from a minute to tenths of a second.
HASTY = {"ringgossip.protocol.key_rotation.USE_AFTER": 0.1, "ringgossip.protocol.key_rotation.END_AFTER": 0.1}


def test_token_nodes_survive_any_number_of_key_rotations(cluster: Cluster, tmp_path: Path) -> None:
    one = cluster.node("one").start(constants=HASTY)
    token = str(token_of(cluster, one, may="models")["token"])
    here, away = (Machine(cluster, token, number).start() for number in (1, 2))
    cluster.meet(one, here, away)
    away.stop()
    for _ in range(MAX_KEYS + 1):
        command("rotate-keys", cluster.authority, "--data", one.data)
        new = KeyRing.parse((cluster.authority / GOSSIP_KEYS).read_text()).used.hex()
        until(lambda new=new: one.client.status()["gossip_key"] == new, "it to use the key")
    # Nodes that enroll or join now never saw the key that was current when the token was made.
    late = cluster.node("late").start(constants=HASTY)
    here.stop()
    nodes = (one, late, here.start(), away.start(), Machine(cluster, token, 3).start())
    cluster.meet(*nodes)
    everywhere(nodes, late.client.publish("models", model(tmp_path, "late.pth")).artifact)
    everywhere(nodes, nodes[-1].client.publish("models", model(tmp_path, "new.pth")).artifact)


@pytest.mark.essential
def test_new_token_in_the_file_is_taken_by_the_same_process(cluster: Cluster, tmp_path: Path) -> None:
    one, file = cluster.node("one").start(), tmp_path / "token"
    old = token_of(cluster, one, output=str(file))
    machine = Machine(cluster, f"@{file}").start()
    cluster.meet(one, machine)
    file.write_text(file.read_text()[:100])
    until(lambda: machine.logs("token is missing"), "the warning")
    token_of(cluster, one, output=str(file), may="models")
    until(lambda: len(machine.events("Ready")) == 2, "the peer to rejoin")
    assert machine.alive and machine.events("Ready")[1]["name"] == machine.name
    command("revoke", cluster.authority, old["name"], "--data", one.data)
    with ringgossip.connect(machine.data) as client:
        assert client.publish("models", model(tmp_path, "best.pth"), copies=1, timeout=60).copies == 1
