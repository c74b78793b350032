"""Follow the manual's page on the sync daemon as written, from the hosts file to a replicated game and model.

Each block that names this file as its checker starts with a comment that says which machine runs it.
"""

import hashlib
import os
import random
import re
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
import yaml

from tests.helpers.games import create_games_db
from tests.helpers.waiting import until
from tests.manual_machines import PAGES, Machines, make_games


class Hosts(Machines):
    """Machines whose commands find the data folder in their node.yaml."""

    def settings(self, machine: str) -> dict[str, str]:
        return {"RINGGOSSIP_LISTEN": self.listen.get(machine, "127.0.0.1:0")}


@pytest.mark.slow
def test_migration_page_leads_to_a_replicated_game_and_model(tmp_path: Path) -> None:
    machines, net = Hosts(tmp_path), f"127.{random.randrange(1, 255)}.{random.randrange(1, 255)}"
    machines.addresses = {"10.0.0.4": f"{net}.1", "10.0.0.5": f"{net}.2"}
    machines.listen = {"gpu-1": f"{net}.1:7946", "gpu-2": f"{net}.2:7946"}
    player, trainer = (tmp_path / name / "srv/ringrift/ai-service" for name in machines.listen)
    # What the programs and the sync daemon have left on the two machines.
    for service in (player, trainer):
        for folder in ("data/games/synced", "data/selfplay", "data/training", "models"):
            (service / folder).mkdir(parents=True)
        create_games_db(service / "data/games/synced/by_rsync.db").close()
    make_games(player / "data/games/selfplay.db")
    (player / "data/selfplay/games.jsonl").write_text('{"winner": 1}\n{"win')
    models = {player: os.urandom(1000), trainer: os.urandom(1000)}
    for service, weights in models.items():
        (service / "models/best.pth").write_bytes(weights)
        (service / "models/best.pth.sha256").write_text(hashlib.sha256(weights).hexdigest())
    try:
        for block in PAGES["migrate-from-the-sync-daemon.md"]:
            if block.marks.get("checked by") != "tests/test_migration.py":
                continue
            where, _, text = block.text.partition("\n")
            if where.endswith("for all hosts"):
                continue
            for machine in re.findall(r"laptop|gpu-\d", where):
                if "file" in block.marks:
                    machines.write(machine, block.marks["file"], text)
                elif text.startswith("ringgossip peer"):
                    machines.begin(machine, text, block.location)
                else:
                    machines.run(
                        machine,
                        machines.script(machine, text.replace("$(hostname)", machine)),
                        block.location,
                    )
        synced = trainer / "data/games/synced"
        with closing(sqlite3.connect(f"file:{synced}/gpu-1/selfplay.db?mode=ro", uri=True)) as database:
            assert database.execute("SELECT count(*) FROM games").fetchone() == (20,)
        until((lines := trainer / "data/selfplay/cluster_jsonl/gpu-1/games.jsonl").exists)
        assert lines.read_text() == '{"winner": 1}\n'
        assert sorted(path.name for path in (synced / "gpu-1").iterdir()) == ["selfplay.db"]

        def delivered() -> dict[str, bytes]:
            return {path.name: path.read_bytes() for path in (player / "models").glob("best*")}

        checksum = hashlib.sha256(models[trainer]).hexdigest().encode()
        until(lambda: delivered() == {"best.pth": models[trainer], "best.pth.sha256": checksum})
        assert models[player] in [
            path.read_bytes() for path in (player / "models").glob(".ringgossip-backup*")
        ]
    finally:
        machines.end()


# Runs a command in the home folder of the host with this address.
SSH = """#!/bin/bash
address=${@: -2:1}
export HOME=$TMPDIR/$address/home RINGGOSSIP_LISTEN=$address:7946
export PATH=$HOME/bin:$PATH
cd "$HOME" && exec bash -c "${!#}"
"""


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.linux
def test_loop_moves_the_ready_hosts_and_each_database_is_found_once(tmp_path: Path) -> None:
    machines, net = Hosts(tmp_path), f"127.{random.randrange(1, 255)}.{random.randrange(1, 255)}"
    (tmp_path / "bin/ssh").write_text(SSH)
    (tmp_path / "bin/ssh").chmod(0o755)
    hosts = {
        "trainer": {"tailscale_ip": f"{net}.1", "role": "gpu_training", "ssh_user": "ubuntu"}
        | {"ringrift_path": "~/Ann's runs/ai-service"},
        "down": {"tailscale_ip": f"{net}.3", "role": "gpu_selfplay"},
        "player": {"tailscale_ip": f"{net}.2", "role": "gpu_selfplay"},
        "mac": {"tailscale_ip": f"{net}.5", "role": "coordinator"},
        "retired": {"tailscale_ip": f"{net}.4", "role": "gpu_selfplay", "status": "retired"},
    }
    trainer = machines.here(f"{net}.1") / "Ann's runs/ai-service/data"
    player = machines.here(f"{net}.2") / "ringrift/ai-service/data"
    names = ["games/twice.db", "selfplay/twice.db", "selfplay/job/games.db", "games/quarantine/bad.db"]
    for name in names:
        (player / name).parent.mkdir(parents=True, exist_ok=True)
        with closing(sqlite3.connect(player / name)) as database:
            database.execute(f"CREATE TABLE games AS SELECT '{name}' AS game_id")
    (trainer / "games/fetched").mkdir(parents=True)
    (trainer / "games/fetched/job.db").write_bytes((player / "selfplay/job/games.db").read_bytes())
    (trainer / "games/synced").mkdir()
    (trainer / "games/synced/twice.db").write_bytes((player / "games/twice.db").read_bytes())
    mac = machines.here(f"{net}.5")
    (mac / "bin").mkdir()
    (mac / "bin/uname").write_text("#!/bin/sh\necho Darwin\n")
    (mac / "bin/uname").chmod(0o755)
    [script] = [
        block
        for block in PAGES["migrate-from-the-sync-daemon.md"]
        if block.marks.get("file") == "move-host.sh"
    ]
    [loop] = [block for block in PAGES["migrate-from-the-sync-daemon.md"] if "for all hosts" in block.text]
    machines.write("laptop", "distributed_hosts.yaml", yaml.safe_dump({"hosts": hosts}, sort_keys=False))
    machines.write("laptop", "move-host.sh", script.text.replace("/run/systemd/system", "no-systemd"))
    machines.write("laptop", loop.marks["file"], loop.text)
    machines.run("laptop", ["ringgossip", "init", "authority", "--cluster", "ringrift"], loop.location)
    try:
        said = machines.run("laptop", ["bash", "move-all.sh"], loop.location)
        assert re.findall("(?m)^(?:moved|FAILED|left out): [a-z]*", said) == [
            "FAILED: down",
            "moved: player",
            "left out: mac",
            "moved: trainer",
        ]
        assert (mac / "credentials").is_dir() and not (mac / "node.yaml").exists()
        assert f"games *.db in {player}/games: 1 file, 8.0 KiB" in said and "the disk suffices" in said
        for name in "twice.db", "selfplay/twice.db", "job/games.db":
            machines.run("laptop", ["ssh", f"{net}.1", f"ringgossip wait games {name} --delivered"], name)

        def databases() -> list[str]:
            paths = (str(path.relative_to(trainer / "games")) for path in trainer.rglob("*.db"))
            return sorted(re.sub(r"earlier/[\d-]+", "earlier/RUN", path) for path in paths)

        moved = ["synced/earlier/RUN/fetched/job.db", "synced/earlier/RUN/pushed/twice.db"]
        assert databases() == [*moved, "synced/player/selfplay/twice.db"]

        (trainer / "games/fetched").mkdir()  # rsync has gone on.
        (trainer / "games/fetched/job.db").write_bytes((player / "selfplay/job/games.db").read_bytes())
        assert "moved: trainer" in machines.run("laptop", ["bash", "move-all.sh"], loop.location)
        assert [path for path in databases() if "fetched" in path] == [moved[0], moved[0]]
    finally:
        for n in 2, 1:
            subprocess.run(
                ["ssh", f"{net}.{n}", "ringgossip stop"], env=machines.environment("laptop"), timeout=60
            )
