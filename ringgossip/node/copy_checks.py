"""Read our copies for the core: whether one is intact, and whether others have all its games."""

import math
import sqlite3
from contextlib import suppress
from functools import partial
from threading import Event

import trio

from ringgossip._base.text import names_text, printable
from ringgossip.collecting.containment import OtherVersion, dropped_columns, missing_game
from ringgossip.collecting.faults import describe
from ringgossip.content.kinds.jsonl import is_start_of_any
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed, StoreError
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import ThreadPools
from ringgossip.node.disk_effects import DiskHost
from ringgossip.protocol.core import CheckCopy, CompareGames, GameId
from ringgossip.storage.files.disk import ChunkChanged, ChunkMissing
from ringgossip.storage.snapshots.samples import has_rows_of_its_own
from ringgossip.storage.store import Store

_HASHED_AT_ONCE = 1 << 25  # Bytes hashed in one step. This is a multiple of every chunk size.


class CopyChecks:
    """Performs `CheckCopy` and `CompareGames`."""

    def __init__(self, host: DiskHost, store: Store, pools: ThreadPools) -> None:
        self._host = host
        self._store = store
        self._pools = pools
        self.stop = Event()  # interrupts a comparison

    async def verify(self, record: Record, deadline: float) -> bool:
        """Return whether our copy has the published bytes; False also if hashing it outlasts `deadline`."""
        step = partial(self._store.verify, record, _HASHED_AT_ONCE)
        while (intact := await self._pools.readers.call(step)) is None:
            if trio.current_time() >= deadline:
                return False
        if not intact and self._store.is_users_file(record):
            # Our copy was the user's own file, which has been deleted. Report that to the core now, so that
            # the caller's request downloads the artifact from another node.
            self._host.perform(self._host.core.source_deleted(record, trio.current_time()))
        return intact

    async def rehash_users_file(self, record: Record) -> None:
        """Hash the user's file that is our copy, which `verify` does not. A mismatch starts a repair."""
        if not self._store.is_users_file(record):
            return
        await self._pools.readers.call(partial(self._store.reopen, record))
        chunk: int | None = 0
        with suppress(StoreError):
            while chunk is not None:
                chunk = await self._pools.readers.call(
                    partial(self._store.rehash, record, chunk, _HASHED_AT_ONCE)
                )

    async def make_whole(self, record: Record) -> None:
        """Restore the file of a version from the history, or keep it whole. Raises `StoreError`."""
        if self._store.packing.request(record):
            await self._pools.copiers.call(partial(self._store.packing.make_whole, record))

    async def check(self, effect: CheckCopy) -> None:
        """Verify a copy that a request is about to return."""
        result: bool | OperationFailed
        try:
            await self.make_whole(effect.record)
            result = await self.verify(effect.record, trio.current_time() + effect.seconds)
            if result and self._store.path_of(effect.record) is None:
                await self._pools.copiers.call(partial(self._store.overlays.expand, effect.record))
        except ChunkChanged, ChunkMissing:
            result = False  # Its delta is damaged. The request goes on, and downloads the version.
        except (OperationFailed, OSError) as error:
            result = OperationFailed(f"{effect.record.key.text} cannot be checked: {describe(error)}")
        self._host.perform(self._host.core.copy_checked(effect.ticket, result, trio.current_time()))

    async def compare(self, effect: CompareGames) -> None:
        """Look for a game of a predecessor that the other versions lack."""
        try:
            missing = await self._missing(effect)
            problem = await self._dropped_columns(effect, missing) if missing else ""
        except (sqlite3.Error, OSError, OperationFailed, UnicodeError) as error:
            missing, problem = None, describe(error)
        self._host.perform(self._host.core.games_compared(missing, problem, trio.current_time()))

    async def _missing(self, effect: CompareGames) -> GameId | None:
        record, paths = effect.record, []
        for each in (record, *effect.others):
            if not await self.verify(each, math.inf):
                return None
            if (path := self._store.path_of(each)) is None:
                if each == record:
                    return None  # It is being made whole; the next round tries again.
                raise OperationFailed(f"version {each.sequence} is stored as a delta")
            paths.append(path)
        if record.is_jsonl or not KINDS[record.kind].has_games:  # The whole file is the only witness.
            is_start = await self._pools.copiers.call(
                partial(is_start_of_any, paths[0], paths[1:], self.stop.is_set)
            )
            # After a rotation, a version is kept under another path, and we may have read the next file.
            now_at = map(self._store.path_of, effect.others)
            if any(path not in (None, compared) for path, compared in zip(now_at, paths[1:], strict=True)):
                return None
            return () if is_start else ("",)
        pairs = zip(paths[1:], effect.others, strict=True)
        versions = [OtherVersion(path, other.sequence > record.sequence) for path, other in pairs]
        compare = partial(missing_game, paths[0], versions, effect.witness, self.stop.is_set)
        if missing := await self._pools.copiers.call(compare):
            return missing
        # A table may hold the data of games without naming them.
        has_own_rows = await self._pools.copiers.call(
            partial(has_rows_of_its_own, paths[0], paths[1:], self.stop.is_set)
        )
        return ("",) if has_own_rows else ()

    async def _dropped_columns(self, effect: CompareGames, missing: GameId) -> str:
        """Return a sentence if a game counts as missing only because a migration has dropped a column."""
        record = effect.record
        path = self._store.path_of(record)
        if path is None or missing == ("",):
            return ""
        versions = []
        for other in effect.others:
            if other_path := self._store.path_of(other):
                versions.append(OtherVersion(other_path, other.sequence > record.sequence))
        try:
            columns = await self._pools.copiers.call(
                partial(dropped_columns, path, versions, missing[0], self.stop.is_set)
            )
        except sqlite3.Error, OSError, OperationFailed, UnicodeError:
            return ""  # The other version was replaced meanwhile. The result of the comparison stands.
        if not columns:
            return ""
        noun = "column" if len(columns) == 1 else "columns"
        names = names_text([printable(column)[:100] for column in columns])
        return f"it has the {noun} {names}, which the other versions of its games here lack"
