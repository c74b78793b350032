"""Play one story on real peers, and collect the oracle's findings."""

import logging
import tempfile
import traceback
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import patch

import trio

from ringgossip._base import disks
from ringgossip._base.clock import monotonic
from ringgossip._base.log import log
from ringgossip.folders.rules.sharing.early import EarlyFinish
from ringgossip.identity.authority import create_cluster
from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.commands import MACHINES, ImportedMachine
from tests.helpers.virtual.disks import SmallDisks, network_volumes
from tests.helpers.virtual.files import MEMORY
from tests.helpers.virtual.history import Finding, History
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.programs import ACCIDENTS
from tests.helpers.virtual.queues import folder, is_worker
from tests.helpers.virtual.quiet import is_busy
from tests.search.commits import CommitOracle
from tests.search.extracts import DeletedGames, Extractions, UnsentGames
from tests.search.going_back import EarlierModels
from tests.search.hosts import HostOracle
from tests.search.oracle import Oracle
from tests.search.queue_oracle import QueueOracle
from tests.search.queue_programs import QueuePrograms
from tests.search.queue_steps import QueueSteps
from tests.search.replacements import ReplacementOracle
from tests.search.reserves import LastCheckpoints
from tests.search.seeding import seeded
from tests.search.series import SeriesOracle

_READ_INTERVAL = 1.0
_QUIET = 30  # seconds after the last step in which a late deletion can still happen
_JUDGE_INTERVAL = 15
_MAX_SILENCE = 90  # seconds in which `status` must show that a delivery is missing
_DEADLINE = 240
_COLLECTOR_POLLS = 60  # The collector is a process, so it needs real time: half a second for each poll.


def _counting_early_finishes(history: History) -> AbstractContextManager[object]:
    """No file or command shows whether a model has skipped its settle time."""
    finished = EarlyFinish.process_scan

    def counted(*arguments: object) -> set[str]:
        names = finished(*arguments)
        history.reached["model finished early"] += len(names)
        return names

    return patch.object(EarlyFinish, "process_scan", counted)


async def _on_own_clock(step: Callable[..., Awaitable[None]], machine: Machine, keys: Data) -> None:
    virtual_time.OWN_CLOCK.set(machine.clock)
    await step(machine, keys)


class Play(logging.Handler):
    """One run of a story. An exception that a peer logs is a finding too."""

    def __init__(self, story: Data, seed: int = 0, *, sought: str = "") -> None:
        """Once the fault `sought` has been found, the run does not wait for the peers to recover."""
        super().__init__()
        self._sought = sought
        self.story, self.history = story, History()
        self.lines: list[str] = []  # what was logged
        self._seed, self._random = seed, Random(seed)
        self._findings = self.history.findings
        self._queue = QueuePrograms(self.history)

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(f"{monotonic():7.2f} {record.getMessage()}")
        if record.exc_info:
            self._findings.append(Finding("exception", "", "", self.format(record)))

    def run(self) -> list[Finding]:
        """Return one finding for each fault and name."""
        log.addHandler(self)
        with tempfile.TemporaryDirectory(prefix="ringgossip-search-", dir=MEMORY) as name, seeded(self._seed):
            top = Path(name).resolve()
            create_cluster(top / "authority", "search")
            self._bucket = top / "bucket"
            self._bucket.mkdir()
            machines = [
                MACHINES[settings.get("command", "peer")](top, settings, self.history, self._random)
                for settings in self.story["peers"]
            ]
            # Peers dial in the order of addresses, which the kernel draws.
            ports = sorted(
                (machine.ports for machine in machines), key=lambda reserved: reserved.address.port
            )
            for machine, reserved in zip(machines, ports, strict=True):
                machine.ports = reserved
            self._machines = {machine.name: machine for machine in machines}
            self._oracle = self._oracle_class()(machines, self._bucket, self.history)
            self._checkpoints = LastCheckpoints(machines, self.history)
            self._unsent_games = UnsentGames(self.history)
            self._deleted_games = DeletedGames(self.history)
            self._extractions = Extractions(self.history)
            self._earlier_models = EarlierModels(self.story, self.history)
            volumes = [machine.disk for machine in machines if machine.is_on_volume]
            self._disks = SmallDisks(top, volumes)
            try:
                with (
                    disks.use(self._disks),
                    network_volumes(volumes),
                    _counting_early_finishes(self.history),
                    virtual_time.without_threads(),
                ):
                    virtual_time.run(self._play, self._clock_offset())
            except Exception:
                self._findings.append(Finding("exception", "", "", traceback.format_exc()))
            finally:
                log.removeHandler(self)
                self._queue.close()
                for machine in machines:
                    machine.ports.close()
                    machine.programs.recorders.close()
        return list({(one.fault, one.name, one.is_guess): one for one in reversed(self._findings)}.values())

    def _oracle_class(self) -> Callable[[list[Machine], Path, History], Oracle]:
        words = {word for step in self.story["workload"] for word in step}
        if "commit" in words:
            return CommitOracle
        if "save_series" in words:
            return SeriesOracle
        if words & {"send", "send_lines", "send_folder"}:
            return partial(QueueOracle, programs=self._queue)
        if "record" in words:
            return ReplacementOracle
        if any(isinstance(host, ImportedMachine) for host in self._machines.values()):
            return HostOracle
        return Oracle

    def _clock_offset(self) -> float:
        """Return how far the virtual wall clock is ahead of the kernel's.

        A file's ctime cannot be set, and a peer takes one after the mtime as the sign of a rename. So only a
        clock that is behind shows renames, and only one that is ahead suits programs that write in pieces.
        """
        ways = {keys.get("how") for step in self.story["workload"] for keys in step.values()}
        return 3600.0 if ways & {"slowly", *ACCIDENTS} else -3600.0

    async def _play(self) -> None:
        script = [item for step in self.story["workload"] + self.story["faults"] for item in step.items()]
        latecomers = {keys["by"] if word == "join" else keys.get("successor") for word, keys in script}
        async with trio.open_nursery() as peers:
            for machine in self._machines.values():
                if type(machine) in (Machine, ImportedMachine):  # The others have only their token.
                    machine.settings["seeds"] = [str(one.ports.address) for one in self._machines.values()]
                if is_worker(machine):
                    folder(machine).mkdir(parents=True)
                if machine.name not in latecomers:
                    await peers.start(machine.run)
            peers.start_soon(self._read)
            steps = QueueSteps(self._machines, self._bucket, self._disks, self.history, peers, self._queue)
            async with trio.open_nursery() as users:
                for word, keys in sorted(script, key=lambda step: step[1]["at"]):
                    await trio.sleep_until(max(keys["at"], trio.current_time() + 0.001))
                    log.info("step: %s %s", word, keys)
                    for machine in self._machines.values():
                        if keys["by"] in (machine.name, "all"):
                            users.start_soon(_on_own_clock, getattr(steps, word), machine, keys)
            await self._await_rest()
            self._findings += await self._earlier_models.check(self._oracle.living)
            for machine in self._oracle.living:
                log.info(
                    "%s at the end: %s %s",
                    machine.name,
                    machine.peer.artifacts(unlisted=True),
                    [machine.peer.status()[key] for key in ("problems", "shared", "delivered", "collected")],
                )
                await machine.stop()
            peers.cancel_scope.cancel()

    async def _read(self) -> None:
        while True:
            await trio.sleep(_READ_INTERVAL)
            for machine in self._machines.values():
                machine.note_deletions()
                self._extractions.observe(machine)
                self._earlier_models.observe(machine)
                self._findings += self._deleted_games.check(machine)
                self._findings += self._unsent_games.check(machine)
                self._findings += self._oracle.read(machine)
                self._findings += self._checkpoints.check(machine)

    def _has_found_sought(self) -> bool:
        return any(finding.fault == self._sought and not finding.is_guess for finding in self._findings)

    async def _await_rest(self) -> None:
        end, polls = trio.current_time() + _DEADLINE, 0
        silent_since: dict[Finding, float] = {}
        if not self._has_found_sought():
            await trio.sleep(_QUIET)
        while not self._has_found_sought():
            wrong, now = list(self._oracle.judge()), trio.current_time()
            is_silent = not any(map(is_busy, self._oracle.living))
            overdue = [
                one for one, since in silent_since.items() if now - since > _MAX_SILENCE and one not in wrong
            ]
            self._findings += [one._replace(fault="late, and status was silent") for one in overdue]
            silent_since = {
                one: silent_since.get(one, now) for one in wrong if is_silent and one.fault == "not delivered"
            }
            if now >= end or not wrong:
                self._findings += wrong
                return
            if (
                any(one.fault == "not collected" for one in wrong)
                and (polls := polls + 1) <= _COLLECTOR_POLLS
            ):
                await virtual_time.real_sleep(0.5)
            else:
                await trio.sleep(_JUDGE_INTERVAL)
