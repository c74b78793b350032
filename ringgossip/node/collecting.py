"""Keeps the collecting process of a peer running, and tells it which databases are here.

Sources are all replicas of games, and the snapshots of what this node itself publishes. They are only read.
A user's own file is never opened: a reader holds up commits, and keeps games in the `-wal` when it is closed.
"""

import json
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from threading import Event
from typing import Any, Final

import trio

from ringgossip.collecting.reading import FOLDER
from ringgossip.config.settings import Collect
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed
from ringgossip.log import log
from ringgossip.node.engine import Engine
from ringgossip.node.event_listeners import Audience
from ringgossip.processes import command

_LOOK_SECONDS: Final = 2.0  # what no event tells is seen after so long
_PAUSE: Final = 0.2  # events come in swarms
_STOP_SECONDS: Final = 1.0
_FIRST_PAUSE, _LONGEST_PAUSE = 1.0, 60.0  # until a process that ended is started again
_RETRY_SECONDS: Final = 60.0  # after a snapshot could not be made whole
_LINE: Final = 64 * 1024

Row = tuple[str, str, int, str]  # origin, name, version, path


class Collector:
    """The collecting process of one peer, as the peer sees it."""

    def __init__(self, settings: Collect, engine: Engine, audience: Audience) -> None:
        self._settings = settings
        self._engine = engine
        self._audience = audience
        self._told: dict[str, Any] = {}

    def shape(self) -> dict[str, Any]:
        """Return what `status` says of it."""
        return {
            "enabled": self._settings.enabled,
            "folder": str(self._engine.store.data / FOLDER),
            "games": sum(each["games"] for each in self._told.get("databases", ())),
            "databases": [],
            "left_out": {},
            "refused": {},
            "paused": "",
            "behind": 0,
            "troubles": {},
            **self._told,
        }

    async def run(self) -> None:
        """Collect for ever, if this node is to."""
        if self._settings.enabled:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._make_snapshots_whole)
                nursery.start_soon(self._keep_process_running)

    async def _make_snapshots_whole(self) -> None:
        """Turn what was kept as changes before this node collected into files that SQLite can open."""
        store, ended = self._engine.store, Event()
        try:
            while True:
                for record in self._databases():
                    if store.path_of(record) is not None:
                        continue
                    work = partial(store.make_whole, record, lambda: not ended.is_set())
                    try:
                        await self._engine.pools.copiers.call(work)
                    except OperationFailed as problem:
                        self._engine.trouble(f"the games of {record.name} are not collected yet: {problem}")
                await trio.sleep(_RETRY_SECONDS)
        finally:
            ended.set()

    async def _keep_process_running(self) -> None:
        pause = _FIRST_PAUSE
        while True:
            started = trio.current_time()
            code = await self._run_process()
            if trio.current_time() > started + _LONGEST_PAUSE:
                pause = _FIRST_PAUSE
            log.warning(
                "the process that collects games ended with %d; it begins again in %g s, and nothing is lost",
                code,
                pause,
            )
            await trio.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)

    async def _run_process(self) -> int:
        """Run it until it ends by itself; return its exit code."""
        process = await trio.lowlevel.open_process(
            command("ringgossip.collecting.process"), stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd="/"
        )
        assert process.stdin is not None and process.stdout is not None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._tell, process.stdin)
                await self._hear(process.stdout)
                nursery.cancel_scope.cancel()
            return await process.wait()
        finally:
            with trio.CancelScope(shield=True):
                await process.stdin.aclose()
                with trio.move_on_after(_STOP_SECONDS):
                    await process.wait()
                if process.returncode is None:
                    process.kill()
                    await process.wait()
                await process.stdout.aclose()

    async def _tell(self, orders: trio.abc.SendStream) -> None:
        settings = self._settings
        first = {
            "folder": str(self._engine.store.data / FOLDER),
            "min_free_bytes": settings.min_free_bytes,
            "games_at_once": settings.games_at_once,
            "tables": [(table.root, table.by) for table in settings.tables],
        }
        with suppress(trio.BrokenResourceError):  # `_hear` sees its end.
            await orders.send_all(json.dumps(first).encode() + b"\n")
            told: list[Row] | None = None
            while True:
                here = self._sources()
                if here != told:
                    await orders.send_all(json.dumps({"sources": here}).encode() + b"\n")
                    told = here
                await trio.sleep(_PAUSE)
                await self._audience.changed(_LOOK_SECONDS)

    def _databases(self) -> Iterable[Record]:
        found = [record for record in self._engine.core.versions.all_visible() if record.kind == "games"]
        return sorted(found, key=lambda record: (record.origin, record.name))

    def _sources(self) -> list[Row]:
        return [
            (record.origin, record.name, record.sequence, str(path))
            for record in self._databases()
            if (path := self._engine.store.path_of(record)) is not None
        ]

    async def _hear(self, reports: trio.abc.ReceiveStream) -> None:
        """Keep the last thing that was said, until the process ends."""
        rest = b""
        while data := await reports.receive_some(_LINE):
            *lines, rest = (rest + data).split(b"\n")
            if lines:
                paused = self._told.get("paused")
                self._told = json.loads(lines[-1])
                if self._told["paused"] and not paused:
                    self._engine.trouble(self._told["paused"])
