"""Withdraw the old name of a file of games that was renamed in its shared folder, so that they count once.

Programs write their last games just before the rename, so only the inode is the same, and a new file often
gets the inode of a deleted one. The inode therefore only names a candidate. The old name is withdrawn once a
version of the new name is verified to have all its games, and a node that stays holds that version.
"""

import sqlite3
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.collecting.containment import Version, missing_game
from ringgossip.collecting.faults import describe
from ringgossip.config import ShareFolder
from ringgossip.content.descent import descent, has_fewer_games
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import OperationFailed, StoreError
from ringgossip.net.thread_pools import Workers
from ringgossip.node.engine import Engine
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.protocol.replicas.copies import Purpose
from ringgossip.protocol.sharing.records import ShareRecords
from ringgossip.protocol.sharing.renames import InodeRenames, has_earlier_files
from ringgossip.storage.delivery.contents import begins_with
from ringgossip.storage.published.sources import is_missing
from ringgossip.storage.store import Store

_POLL_INTERVAL: Final = 0.5


class RenamedGames:
    """Follows the files of one `share:` entry of games by their inodes."""

    def __init__(
        self,
        *,
        share: ShareFolder,
        engine: Engine,
        records: ShareRecords,
        withdraw: Callable[[ArtifactKey, str], Awaitable[None]],
    ) -> None:
        self._share = share
        self._engine = engine
        self._records = records
        self._withdraw = withdraw
        self._renames = InodeRenames()
        self._scanned: Mapping[str, Signature] | None = None
        self._following: set[str] = set()
        self._comparing = trio.Lock()

    async def scanned(self, found: Mapping[str, Signature], workers: Workers, nursery: trio.Nursery) -> None:
        """Process a scan, before its files are published."""
        before = self._scanned or {}
        # The signature of a database with a WAL has no real inode.
        changed = [name for name in found if name not in before or before[name].inode != found[name].inode]
        inodes = await workers.call(partial(_inodes, self._share.folder, changed)) if changed else {}
        if self._scanned is None:
            await self._note_renames_before_start(found, inodes, workers)
        self._scanned = found
        self._renames.scanned(found, inodes)
        for old in sorted(self._renames.pending.keys() - self._following):
            self._following.add(old)
            nursery.start_soon(self._follow, old)

    async def _note_renames_before_start(
        self, found: Mapping[str, Signature], inodes: Mapping[str, int], workers: Workers
    ) -> None:
        """No inode is stored, so take the file that has the mtime of a missing one."""
        by_mtime = {found[name].mtime: inode for name, inode in inodes.items()}
        for record in list(self._engine.core.query.listed(self._share.kind)):
            inode = by_mtime.get(record.life.modified_ns)
            if inode is None or record.origin != self._engine.core.name or record.name in found:
                continue
            if await workers.call(partial(self._has_left_folder, record.name)):
                self._renames.had_inode(record.name, inode)

    def _has_left_folder(self, name: str) -> bool:
        path = str(self._share.folder.absolute() / name)
        with suppress(StoreError):
            return self._engine.store.source_of(self._share.kind, name) == path and is_missing(path)
        return False

    async def _follow(self, old: str) -> None:
        try:
            is_decided = await self._try_to_withdraw(old)
            if is_decided and old in self._renames.pending:
                self._renames.forget(old)
        finally:
            self._following.remove(old)

    async def _try_to_withdraw(self, old: str) -> bool:
        """Return False if the next scan should try again."""
        new = self._renames.pending.get(old, "")
        before = self._records.listed(old)
        after = self._records.listed(new)
        if after is None:
            return False
        if before is None:
            return True
        if after.life.published_at < before.life.published_at:
            return False  # That version is of the file which the rename replaced.
        if not await self._verify(before, after):
            return True
        query = self._engine.core.query
        while self._is_current(before, after):
            # What a holder keeps beside the last version may be an earlier file that we have forgotten.
            if query.is_safe(after, Purpose.DELETED_FILE) and not query.has_kept_versions(before.key.hash):
                await self._withdraw(before.key, new)
                return True
            await trio.sleep(_POLL_INTERVAL)
        return False

    def _is_current(self, before: Record, after: Record) -> bool:
        """Return whether the comparison of these versions still holds for their names."""
        if (
            self._renames.pending.get(before.name) != after.name
            or self._records.listed(before.name) != before
        ):
            return False
        newest = self._records.listed(after.name)
        return newest is not None and not descent(after, newest).may_lack_data

    async def _verify(self, before: Record, after: Record) -> bool:
        """Return whether `after` has everything that the old name stands for."""
        if has_fewer_games(before, after):
            return False  # It is a new file.
        why = "its name also stands for earlier files"
        if not has_earlier_files(before, self._engine.core.query.held_of(before.key)):
            compare = partial(self._contains, before, after)
            try:
                async with self._comparing:
                    return before.root == after.root or await self._engine.pools.copiers.call(compare)
            except (sqlite3.Error, OSError, OperationFailed, UnicodeError) as error:
                why = f"the two cannot be compared ({describe(error)})"
        log.warning(
            "%s may have been renamed to %s, but stays listed, because %s: its games may be delivered twice",
            before.key.text,
            after.name,
            why,
        )
        return False

    def _contains(self, before: Record, after: Record) -> bool:
        """Compare the contents. Blocks."""
        if before.is_jsonl:
            file = self._share.folder / after.name
            return before.size <= after.size and all(
                begins_with(file, Content.of(record)) for record in (before, after)
            )
        stop = self._engine.copies.stop.is_set
        old, new = (_whole_file(self._engine.store, record, stop) for record in (before, after))
        return missing_game(old, [Version(new, is_newer=True)], stop=stop) is None


def _whole_file(store: Store, record: Record, stop: Callable[[], bool]) -> Path:
    store.expand_delta(record, lambda: not stop())
    path = store.path_of(record)
    if path is None:
        raise StoreError(f"there is no whole snapshot of {record.name}")
    return path


def _inodes(folder: Path, names: Iterable[str]) -> dict[str, int]:
    inodes = {}
    for name in names:
        with suppress(OSError):
            inodes[name] = (folder / name).lstat().st_ino
    return inodes
