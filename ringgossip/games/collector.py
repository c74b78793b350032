"""Supervise the collecting process, which merges games, and send it the list of local source databases.

The sources are all replicas of listed games, including kept versions, and the snapshots of this node's own
databases. They are only read. A user's own file is never opened, because a reader can block commits, and
leaves games in the `-wal` file when the writer closes the database.
"""

import json
import subprocess
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from threading import Event
from typing import Any, Final

import trio

from ringgossip import problems
from ringgossip._base.backoff import Backoff
from ringgossip._base.log import log
from ringgossip._base.processes import command
from ringgossip.config.settings import Collect
from ringgossip.content.descent import Descent, descent
from ringgossip.content.extracts import extracted_from, is_extract
from ringgossip.content.record import JSONL_EPOCH, Record
from ringgossip.errors import OperationFailed
from ringgossip.runtime.engine import Engine
from ringgossip.storage.layout import COLLECTED

_POLL_SECONDS: Final = 2.0  # How often to check for changes that emit no event.
_DEBOUNCE: Final = 0.2  # Seconds to wait after an event, so that a burst of events is handled once.
_STOP_SECONDS: Final = 1.0
# Range of the delay, in seconds, before the collecting process is restarted.
_MIN_BACKOFF, _MAX_BACKOFF = 1.0, 60.0
_RETRY_SECONDS: Final = 60.0  # Delay before retrying a snapshot that could not be rebuilt from its delta.
# A source that was being read during two consecutive crashes is skipped for this long.
_QUARANTINE_SECONDS: Final = 600.0
_LINE: Final = 64 * 1024

SourceEntry = tuple[str | int, ...]  # origin, name, version, epoch, path; size and mtime if it is verified


def _epoch(record: Record) -> str:
    """Return what the versions of one database have in common; empty for the first under its name."""
    epoch = record.metadata.get(JSONL_EPOCH)
    return "" if epoch is None else f"{record.store.hex()} {epoch}"


class Collector:
    """The peer's handle on its collecting process."""

    def __init__(self, settings: Collect, engine: Engine) -> None:
        self._settings = settings
        self._engine = engine
        self._progress: dict[str, Any] = {}
        self._reading = ""  # the source that the process is reading
        self._fatal = ""  # the fatal error that the process reported, if any
        self._crash = ""  # why the last process exited; cleared when its successor has caught up
        self._quarantined: dict[str, tuple[float, str]] = {}  # source -> (until when, reason)
        self._unreadable: dict[str, str] = {}  # snapshots that could not be rebuilt from their deltas

    def shape(self) -> dict[str, Any]:
        """Return the `collected` section of `status`."""
        return {
            "enabled": self._settings.enabled,
            "folder": str(self._engine.store.data / COLLECTED),
            "games": sum(each["games"] for each in self._progress.get("databases", ())),
            "databases": [],
            "left_out": {},
            "refused": {},
            "paused": "",
            "behind": 0,
            "skipped": [],
            **self._progress,
            "troubles": self._errors(),
        }

    def _errors(self) -> dict[str, str]:
        quarantined = {key: why for key, (_, why) in self._quarantined.items()}
        crash = {"the collecting process": self._crash} if self._crash else {}
        return {**crash, **self._progress.get("troubles", {}), **quarantined, **self._unreadable}

    def problems(self) -> list[problems.Problem]:
        """Return why games are not being collected."""
        if self._progress.get("paused"):
            text, remedy = str(self._progress["paused"]), "free space, or lower `collect: {min_free_bytes}`"
        elif errors := self._errors():
            what, why = next(iter(errors.items()))
            more = f" (and {len(errors) - 1} more)" if len(errors) > 1 else ""
            text, remedy = (
                f"collecting fails: {what}: {why}{more}",
                "`ringgossip collected` names all causes",
            )
        else:
            return []
        return [problems.problem("collecting_fails", text, remedy)]

    async def run(self) -> None:
        """Collect until cancelled; return at once if `collect:` is off."""
        if self._settings.enabled:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._make_snapshots_whole)
                nursery.start_soon(self._keep_process_running)

    async def _make_snapshots_whole(self) -> None:
        """Rebuild full SQLite files from snapshots that were stored as deltas before collecting was on."""
        store, ended = self._engine.store, Event()
        try:
            while True:
                unreadable = {}
                for origin, name, record in self._databases():
                    if store.path_of(record) is not None:
                        continue
                    work = partial(store.expand_delta, record, lambda: not ended.is_set())
                    try:
                        await self._engine.pools.copiers.call(work)
                    except OperationFailed as problem:
                        self._engine.report_storage_error(
                            f"the games of {record.name} are not collected yet: {problem}"
                        )
                        unreadable[f"{origin}/{name}"] = str(problem)
                self._unreadable = unreadable
                await trio.sleep(_RETRY_SECONDS)
        finally:
            ended.set()

    async def _keep_process_running(self) -> None:
        backoff, suspect = Backoff(_MIN_BACKOFF, _MAX_BACKOFF), ""
        while True:
            started = trio.current_time()
            self._reading = self._fatal = ""
            try:
                code = await self._run_process()
                cause = self._fatal or (f"signal {-code}" if code < 0 else f"exit code {code}")
            except OSError as error:
                cause = str(error)
            self._crash = f"it ended ({cause})"
            if self._reading and self._reading == suspect:
                why = f"the collecting process ended twice while reading it ({cause})"
                self._quarantined[suspect] = (trio.current_time() + _QUARANTINE_SECONDS, why)
                backoff.reset()
            suspect = self._reading
            if trio.current_time() > started + _MAX_BACKOFF:
                backoff.reset()
            pause = backoff.failed()
            log.warning(
                "the process that collects games ended (%s); it restarts in %g s, and nothing is lost",
                cause,
                pause,
            )
            await trio.sleep(pause)

    async def _run_process(self) -> int:
        """Run the process until it exits; return its exit code."""
        process = await trio.lowlevel.open_process(
            command("ringgossip.games.collecting.process"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd="/",
        )
        assert process.stdin is not None and process.stdout is not None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_orders, process.stdin)
                await self._read_reports(process.stdout)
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

    async def _send_orders(self, orders: trio.abc.SendStream) -> None:
        settings = self._settings
        first = {
            "folder": str(self._engine.store.data / COLLECTED),
            "min_free_bytes": settings.min_free_bytes,
            "size_bytes": self._engine.config.disk.size_bytes,
            "folders": [str(folder) for folder in (self._engine.config.data, *self._engine.config.folders)],
            "games_at_once": settings.games_at_once,
            "max_game_bytes": settings.max_game_bytes,
            "max_databases": settings.max_databases,
            "tables": [(table.root, table.by) for table in settings.tables],
        }
        with suppress(trio.BrokenResourceError):  # `_read_reports` detects the exit.
            await orders.send_all(json.dumps(first).encode() + b"\n")
            sent: list[SourceEntry] | None = None
            while True:
                here = self._sources()
                if here != sent:
                    await orders.send_all(json.dumps({"sources": here}).encode() + b"\n")
                    sent = here
                if self._progress.get("paused"):
                    await self._ask_for_room()
                await trio.sleep(_DEBOUNCE)
                await self._engine.events.changed(_POLL_SECONDS)

    async def _ask_for_room(self) -> None:
        request = partial(self._engine.store.request_free, self._settings.min_free_bytes)
        with suppress(OSError, OperationFailed):
            await self._engine.pools.copiers.call(request)

    def _databases(self) -> list[tuple[str, str, Record]]:
        """Return (origin, name, record) for each source database.

        Kept older versions come last, because the merge uses the first copy of a game that it sees.
        """
        core = self._engine.core

        def listed(records: Iterable[Record]) -> list[Record]:
            found = [
                record
                for record in records
                if record.kind == "games"
                and not record.is_jsonl
                and not core.query.is_unlisted(record.key)
                and not core.query.unlisted(record)
            ]
            return sorted(found, key=lambda record: (record.origin, record.name, -record.sequence))

        visible = listed(
            held for held in core.query.inventory_databases() if core.query.visible(held.key) == held
        )
        found = [(record.origin, record.name, record) for record in visible if not is_extract(record.key)]
        kept = listed(core.query.kept_older_versions())
        twins = Counter((one.key, one.sequence) for one in kept)
        for one in kept:  # A restored author reuses sequences, and progress is stored by name.
            newest = core.query.record(one.key) or one
            is_restored = descent(one, newest) in (Descent.FORKED, Descent.RESTORED)
            is_reused = is_restored or twins[one.key, one.sequence] > 1
            name = f"{one.name}.{one.hash[:8].hex()}" if is_reused else one.name
            found.append((one.origin, f"{name}@{one.sequence}", one))
        return found + [self._as_kept(record) for record in visible if is_extract(record.key)]

    def _as_kept(self, extract: Record) -> tuple[str, str, Record]:
        """Name an extract like a kept version. Only for our own do we know whose games it has."""
        source = extracted_from(extract) if extract.origin == self._engine.core.name else None
        origin = extract.origin if source is None else source.key.origin
        return origin, f"{extract.name}.{extract.origin}@{extract.sequence}", extract

    def _sources(self) -> list[SourceEntry]:
        now = trio.current_time()
        self._quarantined = {key: each for key, each in self._quarantined.items() if each[0] > now}
        store, rows = self._engine.store, list[SourceEntry]()
        for origin, name, record in self._databases():
            path, verified = store.path_of(record), store.signature_of(record)
            if path is not None and f"{origin}/{name}" not in self._quarantined:
                stamp = () if verified is None else (verified.size, verified.mtime)
                rows.append((origin, name, record.sequence, _epoch(record), str(path), *stamp))
        return rows

    async def _read_reports(self, reports: trio.abc.ReceiveStream) -> None:
        """Handle the messages of the process until it exits."""
        rest = b""
        while data := await reports.receive_some(_LINE):
            *lines, rest = (rest + data).split(b"\n")
            for message in map(json.loads, lines):
                if "reading" in message:
                    self._reading = message["reading"]
                elif "read" in message:
                    self._take_read({(key, version) for key, version in message["read"]})
                elif "fatal" in message:
                    self._fatal = message["fatal"]
                else:
                    self._take_report(message)

    def _take_read(self, read: set[tuple[str, int]]) -> None:
        self._engine.core.collector_read(
            record
            for origin, name, record in self._databases()
            if (f"{origin}/{name}", record.sequence) in read
        )

    def _take_report(self, report: dict[str, Any]) -> None:
        before, self._progress = self._progress, report
        if not report["behind"]:
            self._crash = ""
        if report["paused"] and not before.get("paused"):
            self._engine.report_storage_error(report["paused"])
        for source, reason in report["troubles"].items():
            if before.get("troubles", {}).get(source) != reason:
                log.warning("collecting fails: %s: %s", source, reason)
        for game in report["skipped"]:
            if game not in before.get("skipped", ()):
                log.warning("game %s of %s is skipped: %s", game["game_id"], game["source"], game["reason"])
