"""Machines that come and go: each has a peer and a folder `checkpoints`, and can be lost with both."""

import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType

import yaml
from _cluster import RunningPeer, cluster, wait_until


class Machine:
    """A node that gets all checkpoints. A trainer also mirrors its folder."""

    def __init__(self, top: Path, name: str, *, trains: bool, seed: int) -> None:
        self.folder = top / f"{name}-work" / "checkpoints"
        self.folder.mkdir(parents=True)
        entry = f"kind: models, folder: {self.folder}"
        keys = f"deliver: [{{{entry}}}]\n" + f"share: [{{{entry}, mirror: true}}]\n" * trains
        self._stack = ExitStack()
        running = cluster(top, 1, keys, prefix=name, seed=seed, settle=0, waits_for_members=False)
        self.peer: RunningPeer = self._stack.enter_context(running)[0]
        self.port = int(yaml.safe_load((top / f"{name}-0.yaml").read_text())["listen"].partition(":")[2])
        wait_until(lambda: not seed or len(self.peer.client.members()) > 1, 60, f"{name} to join")

    def wait(self, *flags: str) -> subprocess.Popen[str]:
        """Start what a start script runs before the training program."""
        words = [
            "wait",
            "models",
            "--all",
            "--delivered",
            *flags,
            "--timeout",
            "180",
            "--data",
            self.peer.data,
        ]
        command = [sys.executable, "-m", "ringgossip", *map(str, words)]
        return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)

    def lose(self) -> None:
        """Kill the peer, and delete the disk."""
        self.peer.process.kill()
        self.close()
        shutil.rmtree(self.folder.parent, ignore_errors=True)
        shutil.rmtree(self.peer.data, ignore_errors=True)

    def close(self) -> None:
        self._stack.close()


class Machines:
    """One player that stays, and the trainers that have joined it."""

    def __init__(self, top: Path) -> None:
        self._top = top
        self.player = Machine(top, "player", trains=False, seed=0)
        self._all = [self.player]

    def rent(self) -> Machine:
        """Return a new trainer, with a name of its own."""
        self._all.append(Machine(self._top, f"trainer{len(self._all)}", trains=True, seed=self.player.port))
        return self._all[-1]

    def __enter__(self) -> Machines:
        return self

    def __exit__(self, kind: object, error: object, traceback: TracebackType | None) -> None:
        for machine in reversed(self._all):
            machine.close()
