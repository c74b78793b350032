"""Keeps the collecting process of a peer running, and tells it which databases are here.

Sources are all replicas of games, and what this node itself publishes. They are only read.
"""

import json
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio

from ringgossip.collecting.reading import FOLDER
from ringgossip.config.settings import Collect
from ringgossip.content.record import Record
from ringgossip.log import log
from ringgossip.node.engine import Engine
from ringgossip.node.event_listeners import Audience
from ringgossip.processes import command

_LOOK_SECONDS: Final = 2.0  # what no event tells is seen after so long
_PAUSE: Final = 0.2  # events come in swarms
_STOP_SECONDS: Final = 1.0
_FIRST_PAUSE, _LONGEST_PAUSE = 1.0, 60.0  # until a process that ended is started again
_LINE: Final = 64 * 1024

Row = tuple[str, str, int, str, bool]  # origin, name, version, path, and whether nobody writes it


class Collector:
    """The collecting process of one peer, as the peer sees it."""

    def __init__(self, settings: Collect, engine: Engine, audience: Audience) -> None:
        self._settings = settings
        self._engine = engine
        self._audience = audience
        self._told: dict[str, Any] = {}
        self._live: dict[str, str | None] = {}  # where our own live databases lie, by name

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
        pause = _FIRST_PAUSE
        while self._settings.enabled:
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
                here = [row for record in self._databases() if (row := await self._row(record)) is not None]
                if here != told:
                    await orders.send_all(json.dumps({"sources": here}).encode() + b"\n")
                    told = here
                await trio.sleep(_PAUSE)
                await self._audience.changed(_LOOK_SECONDS)

    def _databases(self) -> Iterable[Record]:
        found = [record for record in self._engine.core.versions.all_visible() if record.kind == "games"]
        return sorted(found, key=lambda record: (record.origin, record.name))

    async def _row(self, record: Record) -> Row | None:
        store = self._engine.store
        path = store.path_of(record)
        if path is None and record.origin == self._engine.core.name:
            # Of a large live database only changes are kept here: it is read where it lies.
            if record.name not in self._live:
                ask = lambda: store.source_of("games", record.name)  # noqa: E731
                self._live[record.name] = await self._engine.pools.index.call(ask)
            told = self._live[record.name]
            path = None if told is None else Path(told)
        if path is None:
            return None
        return record.origin, record.name, record.sequence, str(path), path.is_relative_to(store.data)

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
