"""The manual's machines, as folders on this one, and the blocks that run on them."""

import os
import random
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.helpers.cluster import free_port
from tests.helpers.games import add_games, create_games_db
from tests.helpers.manual import REPOSITORY, TEXTS, blocks_of
from tests.helpers.waiting import until

DATA = "/var/lib/ringgossip"
ROOTS = ("/srv/", DATA)
PAGES = {name: blocks_of(text, name) for name, text in TEXTS.items()}
SCP = """#!/bin/bash
target=${!#}
exec cp "${@:1:$#-1}" "${target#*:}"
"""


class Machines:
    """The manual's machines: a folder each, the same PATH, ports of 127.0.0.1."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # Override the default listen address, to keep test traffic on loopback.
        self.listen = {"A": f"127.0.0.1:{free_port('127.0.0.1')}"}
        self.addresses = {"10.0.0.1:7946": self.listen["A"]}
        self.running: list[subprocess.Popen[bytes]] = []
        tools = folder / "bin"
        tools.mkdir()
        ringgossip = f'#!/bin/sh\nexec "{sys.executable}" -m ringgossip "$@"\n'
        for name, text in (("scp", SCP), ("ringgossip", ringgossip)):
            (tools / name).write_text(text)
            (tools / name).chmod(0o755)

    def here(self, machine: str) -> Path:
        """Return the folder in which this machine's commands run."""
        home = self.folder / machine / "home"
        home.mkdir(parents=True, exist_ok=True)
        return home

    def translate(self, machine: str, text: str) -> str:
        """Substitute this machine's folders and ports."""
        for theirs, ours in self.addresses.items():
            text = text.replace(theirs, ours)
        for start in ROOTS:
            text = text.replace(start, f"{self.folder / machine}{start}")
        return self.with_homes(text)

    def with_homes(self, text: str) -> str:
        """Make `scp FILE HOST:` copy to that machine's folder."""
        return re.sub(r"(?m)\b(scp .* ([\w-]+):)$", lambda found: f"{found[1]}{self.here(found[2])}", text)

    def settings(self, machine: str) -> dict[str, str]:
        """Return the variables that stand in for this machine's own port, disk and host name."""
        return {
            "RINGGOSSIP_LISTEN": self.listen.get(machine, "127.0.0.1:0"),
            "RINGGOSSIP_DATA": self.translate(machine, DATA),
        } | ({"RINGGOSSIP_NODE": "A"} if machine == "A" else {})

    def environment(self, machine: str) -> dict[str, str]:
        kept = {name: value for name, value in os.environ.items() if not name.startswith("RING")}
        kept |= {
            "PATH": f"{self.folder / 'bin'}:{Path(sys.executable).parent}:{kept['PATH']}",
            "PYTHONPATH": str(REPOSITORY),
            "TMPDIR": str(self.folder),
        }
        return kept | self.settings(machine)

    def within(self, machine: str) -> Sequence[str]:
        """Return the command prefix that runs a program on this machine."""
        return ()

    def write(self, machine: str, path: str, text: str) -> None:
        target = self.here(machine) / self.translate(machine, path)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(self.translate(machine, text))

    def run(self, machine: str, command: Sequence[str], location: str) -> str:
        done = subprocess.run(
            [*self.within(machine), *command],
            cwd=self.here(machine),
            env=self.environment(machine),
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, f"{location}: exit {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def script(self, machine: str, text: str) -> list[str]:
        return ["bash", "-euo", "pipefail", "-c", self.translate(machine, text)]

    def begin(self, machine: str, text: str, location: str) -> None:
        """Start a background command and wait until it reports that it is ready."""
        said = self.folder / f"{machine}.out"
        with said.open("wb") as out:
            process = subprocess.Popen(
                [*self.within(machine), "bash", "-c", f"exec {self.translate(machine, text)}"],
                cwd=self.here(machine),
                env=self.environment(machine),
                stdout=out,
                stderr=subprocess.STDOUT,
            )
        self.running.append(process)
        until(lambda: "ready: " in said.read_text() or process.poll() is not None, location)
        assert process.poll() is None, f"{location}: {said.read_text()}"

    def end(self) -> None:
        for process in self.running:
            process.send_signal(signal.SIGTERM)
        for process in self.running:
            try:
                assert process.wait(timeout=30) == 0
            finally:
                if process.poll() is None:
                    process.kill()


def make_games(path: Path) -> None:
    database = create_games_db(path)
    add_games(database, 20, random.Random(1))
    database.close()
