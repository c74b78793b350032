"""Judge a queue as its programs would.

1. Each inbox gets each file, line and folder once, with its bytes and its name. Lines keep their order.
2. No trainer sees half a line or a part of a folder, and no worker loses a file that it is still writing.
3. A new inbox gets nothing that was done before its start, and all that is written 30 seconds after it.
4. The lines of an open file leave within the settle time, and a worker below its disk's floor still sends.
5. An inbox below its disk's floor gets one item at a time.
6. A taken folder leaves no empty folder. In the end, no outbox, inbox or data folder holds an item.

The programs in `queue_programs.py` report most of 1 to 3 as they go. Steps in `queue_steps.py` check 4 and 5.
"""

from collections.abc import Iterator
from pathlib import Path

import trio

from tests.helpers.virtual.history import Finding, History
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.queues import folder, is_trainer, paths, stored_bytes
from tests.search.oracle import Oracle
from tests.search.queue_programs import QueuePrograms, files_below

_TIDYING = 15  # seconds in which a running peer removes an empty folder


class QueueOracle(Oracle):
    def __init__(
        self, machines: list[Machine], bucket: Path, history: History, *, programs: QueuePrograms
    ) -> None:
        super().__init__(machines, bucket, history)
        self._programs = programs
        self._empty_since: dict[Path, float] = {}
        self._is_ending = False  # The workers have finished, and the trainers take whatever arrives.

    def read(self, machine: Machine) -> Iterator[Finding]:
        if is_trainer(machine):
            taken = self._programs.inboxes[machine.name].taken
            for label, path in self._folders(machine):
                if label not in taken:
                    self._programs.is_whole(machine, path)
            if self._is_ending:
                self._programs.take(machine)
        now = trio.current_time()
        for path in self._empty_folders(machine) if machine.peer else ():
            since = max(self._empty_since.setdefault(path, now), machine.started_at)
            if now > since + _TIDYING:
                yield Finding("an empty folder stays", machine.name, machine.name, path.name)

    def judge(self) -> Iterator[Finding]:
        self._is_ending = True
        self._programs.finish_lines()
        for machine in self.living:
            if is_trainer(machine):
                self._programs.take(machine)
                if missing := self._programs.missing(machine):
                    detail = f"{len(missing)} items: {' '.join(missing[:10])}"
                    yield Finding("an item never arrived", machine.name, missing[0], detail)
            if left := paths(machine) or [artifact.name for artifact in machine.peer.artifacts()]:
                yield Finding("an item has not ended", machine.name, left[0])
            elif (size := stored_bytes(machine)) > machine.unindexed_bytes:
                yield Finding("a batch stays on disk", machine.name, machine.name, f"{size} bytes")
            for path in self._empty_folders(machine):
                yield Finding("an empty folder stays", machine.name, machine.name, path.name)

    def _folders(self, machine: Machine) -> Iterator[tuple[str, Path]]:
        """Yield the label and path of each folder item that exists on a machine, with or without files."""
        top = folder(machine)
        for name, label in self._programs.folders.items():
            path = top / self._programs.items[label].worker / name if is_trainer(machine) else top / name
            if path.exists():
                yield label, path

    def _empty_folders(self, machine: Machine) -> Iterator[Path]:
        for label, path in self._folders(machine):
            if not self._programs.items[label].may_leave_folder and not files_below(path):
                yield path
