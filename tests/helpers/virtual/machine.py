"""One machine: its disk, its programs, and a real peer that can be stopped and started again."""

import json
import math
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from random import Random

import trio

from ringgossip._base.log import log
from ringgossip.config import PeerConfig, load_config
from ringgossip.content.record import Record
from ringgossip.events import ArtifactExpired
from ringgossip.identity import Address
from ringgossip.identity.authority import enroll
from ringgossip.net.ports import Ports, open_tcp
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual.disks import default_limits
from tests.helpers.virtual.files import JOURNALS, bytes_in, labels_in
from tests.helpers.virtual.history import History
from tests.helpers.virtual.programs import Programs
from tests.helpers.virtual.virtual_time import OWN_CLOCK, Jobs, WallClock

KINDS = ("models", "games", "files", "logs")
_STARTED = trio.lowlevel.RunVar[list["Machine"]]("started machines")


def started_machines() -> list[Machine]:
    """Return the machines whose peers have run in this event loop. The list grows as more of them start."""
    if _STARTED.get(None) is None:
        _STARTED.set([])
    return _STARTED.get()


class ReservedPorts:
    """A port that stays bound while its peer is down, so that no other process gets its traffic."""

    def __init__(self) -> None:
        while True:
            self._tcp, self._udp = socket.socket(), socket.socket(type=socket.SOCK_DGRAM)
            self._tcp.bind(("127.0.0.1", 0))
            with suppress(OSError):
                self._udp.bind(self._tcp.getsockname())
                break
            self.close()
        # This socket never listens, so Linux lets the peer's share its port, and else refuses connections.
        self._tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._udp.setblocking(False)
        self.address = Address(*self._tcp.getsockname())

    def open(self) -> Ports:
        with suppress(BlockingIOError):
            while True:
                self._udp.recv(1)  # It was sent while the peer was down.
        return Ports(open_tcp(self.address, "listen"), self._udp.dup(), self.address)

    def close(self) -> None:
        self._tcp.close()
        self._udp.close()


class Machine:
    """An enrolled node that runs `ringgossip peer`. `commands.py` has those of `start` and `join`."""

    def __init__(self, top: Path, settings: Data, history: History, random: Random) -> None:
        """`settings` has the keys of node.yaml, without paths and addresses."""
        self.settings = dict(settings)
        self.name: str = self.settings.pop("name")
        self.settings.pop("command", None)
        self.is_on_volume = self.settings.pop("volume", False)
        history.reached["on a network volume"] += self.is_on_volume
        self.clock = WallClock(self.settings.pop("clock", 0.0))
        self.node = self.name  # A token gives the node another name than its machine's.
        self.disk = top / self.name
        self.data, self.work, self.inbox = (self.disk / name for name in ("data", "work", "in"))
        if any(rule.get("folder") == "work" for rule in self.settings.get("deliver", ())):
            self.inbox = self.work
        # An entry with `after:` has only the pointer, and says nothing about the checkpoints.
        self.is_mirror = any(
            entry.get("mirror") for entry in self.settings.get("share", ()) if "after" not in entry
        )
        self.programs = Programs(self.name, self.work, history)
        self.peer: Peer | None = None
        self.jobs = Jobs(random)
        self.exists = False
        self.starts = 0
        self.started_at = 0.0
        self.data_folder_since = 0.0
        self.is_leaving = False
        self.has_run_gc = False
        self.was_filled = False  # The story has filled its disk, at any time.
        self.losses = 0  # of the data folder
        self.unindexed_bytes = 0  # of the copies that a lost index knew; they may be the last ones
        self.taken: set[str] = set()  # the labels that a program took out of the inbox
        self.rotated: set[str] = set()  # the labels of own checkpoints that made room for newer ones
        self.pinned: set[str] = set()  # the artifacts that were ever pinned here
        self.events = 0  # that its peers have emitted
        self.expiries: Counter[str] = Counter()  # by artifact, as the peer's events reported them
        self.writing = trio.StrictFIFOLock()  # One program at a time changes `work`.
        self.operating = trio.StrictFIFOLock()  # One step at a time stops or starts the peer.
        self.ports = ReservedPorts()
        self._history, self._random = history, random

    @cached_property
    def _credentials(self) -> Path:
        return enroll(self.disk.with_name("authority"), self.name)

    def config(self) -> PeerConfig:
        keys = self.settings | {
            "disk": default_limits() | self.settings.get("disk", {}),
            "cluster": "search",
            "node": self.name,
            "data": self.data,
            "credentials": self._credentials,
            "listen": str(self.ports.address),
        }
        keys |= self.entries()
        if "bucket" in keys:
            keys["bucket"] = keys["bucket"] | {"url": self.disk.with_name("bucket").as_uri()}
        (self.disk / "node.yaml").write_text(json.dumps(keys, default=str))
        return load_config(self.disk / "node.yaml", {})

    def entries(self) -> Data:
        """Return `share:` and `deliver:`, with their folders."""
        return {
            key: [entry | {"folder": top / entry["kind"]} for entry in self.settings.get(key, ())]
            for key, top in (("share", self.work), ("deliver", self.inbox))
        }

    def opened(self, peer: Peer) -> None:
        """Do what the command does once its peer runs."""

    def lose_index(self) -> None:
        self.losses += 1
        self.unindexed_bytes += sum(bytes_in(self.data / name) for name in ("replicas", "damaged"))
        for file in self.data.glob("index.db*"):
            file.unlink()

    def delivers(self, kind: str) -> bool:
        return any(rule["kind"] == kind for rule in self.settings.get("deliver", ()))

    def shared(self) -> list[Path]:
        """Return the files and checkpoint folders that `share:` selects."""
        return [
            path
            for entry in self.settings.get("share", ())
            for path in (self.work / entry["kind"]).glob(entry.get("match", "*"))
            if not path.name.startswith(".ringgossip")
            if path.suffix != ".tmp" and (path.is_dir() or entry.get("folders") is not True)
            if not path.name.endswith(JOURNALS) and self.is_own(path)
        ]

    def is_own(self, path: Path) -> bool:
        """Return whether a path in `work` is no delivery. A replaced machine gets its old files delivered."""
        return self.inbox != self.work or bool(labels_in(path) & self.programs.labels)

    def note_deletions(self) -> None:
        if self.is_mirror and self.exists:
            present = {path.name for path in (self.work / "models").iterdir()}
            self._history.apply_mirror(self.name, present, self.taken)

    def listed_labels(self) -> set[str]:
        """Return what the peer holds of listed artifacts."""
        assert self.peer is not None
        return labels_in(*(Path(one.path) for one in self.peer.artifacts() if one.path))

    def trash(self) -> list[Record]:
        return self.peer._engine.core.query.trash_records()

    def reported_last_copies(self) -> list[Path]:
        """Return the changed databases in damaged/ that `status` asks the user to rescue."""
        problems = self.peer.status()["problems"] if self.peer else ()
        said = " ".join(found["text"] for found in problems if found["code"] == "replica_written")
        return [path for path in self.data.glob("damaged/*") if str(path) in said]

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Run the peer until `stop` is called."""
        OWN_CLOCK.set(self.clock)
        for kind in KINDS:
            (self.work / kind).mkdir(parents=True, exist_ok=True)
        if not self.data.exists():
            self.data_folder_since = trio.current_time()
        self.starts += 1
        if self.starts == 1:
            started_machines().append(self)
        self.exists, self.jobs, self._stopped = True, Jobs(self._random), trio.Event()
        config, ports = self.config(), self.ports.open()
        async with open_runtime_peer(config, embedded=False, ports=ports, executor=self.jobs) as peer:
            self._is_clean = False
            try:
                async with trio.open_nursery() as self._commands:
                    self.peer, self.node = peer, peer.name
                    self._history.stopped_at[self.node] = math.inf
                    self.started_at = trio.current_time()
                    if self.is_mirror:
                        recent = set().union(*self._history.commits[self._history.last_returned :])
                        self._history.unnoticed |= {
                            name for name in recent if not (self.work / "models" / name).exists()
                        }
                    self.opened(peer)
                    task_status.started()
                    async with peer.listen_for_log() as events:
                        async for event in events:
                            log.info("%s: %s", self.name, event)
                            self.events += 1
                            if isinstance(event, ArtifactExpired):
                                self.expiries[event.artifact] += 1
            finally:
                self.peer = None
                self._history.stopped_at[self.node] = trio.current_time()
                if not self._is_clean:
                    await self.jobs.freeze()
                    await peer.close(graceful=False)
                await self.jobs.close()  # Later jobs close files, which the kernel does after a crash.
                await peer.close()
        self._stopped.set()

    def command(self, call: Callable[[Peer], Awaitable[None]]) -> None:
        """Start a command if the peer runs. It ends with the peer."""
        if self.peer is not None:
            self._commands.start_soon(call, self.peer)

    async def stop(self, *, cleanly: bool = False) -> None:
        if self.peer is not None:
            self.peer, self._is_clean = None, cleanly
            self._commands.cancel_scope.cancel()
            await self._stopped.wait()
