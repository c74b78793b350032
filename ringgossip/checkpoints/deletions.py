"""Carry out what `Mirror` decides about the files that were deleted from a shared folder."""

import math
import os
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from stat import S_ISDIR
from typing import Final

import trio

from ringgossip._base import disks
from ringgossip.checkpoints.rules.mirror.mirror import Mirror
from ringgossip.checkpoints.rules.mirror.saves import Saves
from ringgossip.config import ShareFolder
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.folders.rules.sharing.records import ShareRecords
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.sharing.names import selected_names
from ringgossip.net.thread_pools import Workers
from ringgossip.runtime.engine import Engine
from ringgossip.storage.published.sources import is_missing

_SURVEY_SECONDS: Final = 10.0  # between two searches for names that were left behind
_MAX_SURVEY_DUTY: Final = 0.01


class Deletions:
    """Connects the mirror rules of one `share:` entry with the store and the core."""

    def __init__(self, share: ShareFolder, engine: Engine, records: ShareRecords) -> None:
        self.mirror = Mirror(share, core=engine.core, listed=records.listed)
        self.absences = self.mirror.absences
        self._engine = engine
        self._survey_at = -math.inf
        self._tight: list[Path] = []  # our folder, while the store keeps none of its files open

    async def follow(
        self,
        settling: Settling,
        absent: list[str],
        workers: Workers,
        saves: Saves | None,
        found: Iterable[str],
    ) -> None:
        """Check which of the names that a scan lacks are deleted, and carry out what the mirror decides."""
        engine = self._engine
        share = settling.share
        missing: list[str] = []
        free = math.inf
        if absent or self.mirror.may_hold_space or settling.share.mirrors_models:
            missing, free = await workers.call(
                partial(_missing_and_free, share.folder, absent, is_tree=share.sends_links)
            )
        now = trio.current_time()
        decisions = self.mirror.scanned(
            settling, missing, now, free, None if saves is None else saves.current, found
        )
        with engine.together():
            for record, tombstone in decisions.ends:
                engine.perform(engine.core.expire(record, tombstone, now))
            for record in decisions.releases:
                engine.perform(engine.core.release_rotated(record, now))
        for record in filter(engine.store.is_users_file, self.mirror.stranded):
            await workers.call(partial(engine.store.rescue, record))
        if self.mirror.is_tight != bool(self._tight):
            await workers.call(partial(self._set_tight, settling.share.folder, self.mirror.is_tight))
        if settling.share.mirror and not settling.share.as_ and now >= self._survey_at:
            await self._survey(settling, workers)

    def _set_tight(self, folder: Path, is_tight: bool) -> None:
        """Blocks, because closing a deleted file frees its space."""
        paths = [folder.absolute(), Path(os.path.realpath(folder))] if is_tight else self._tight
        for path in paths:
            self._engine.store.set_tight(path, is_tight)
        self._tight = paths if is_tight else []

    async def _survey(self, settling: Settling, workers: Workers) -> None:
        """Find the names that were left behind. Their records may arrive at any time."""
        began = trio.current_time()
        self.absences.reclaim(settling)
        records = self.absences.unaccounted(settling, began)
        with suppress(StoreError):
            left = await workers.call(partial(self._in_no_folder, settling.share, records)) if records else []
            self.absences.left_behind(left)
        self._survey_at = began + max(_SURVEY_SECONDS, (trio.current_time() - began) / _MAX_SURVEY_DUTY)

    def _in_no_folder(self, share: ShareFolder, records: list[Record]) -> list[Record]:
        """Return the records that an entry selects, and that belong to none of our folders. Blocks."""
        folders = {entry.folder.absolute() for entry in self._engine.config.share if entry.kind == share.kind}
        selected = set(selected_names(share, (record.name for record in records)))
        left = []
        for record in records:
            paths = [str(folder / record.name) for folder in folders]
            if record.name not in selected or not all(map(is_missing, paths)):
                continue
            if self._engine.store.source_of(record.kind, record.name) not in paths:  # It may be unmounted.
                left.append(record)
        return left


def _missing_and_free(folder: Path, names: list[str], *, is_tree: bool = False) -> tuple[list[str], float]:
    """Return which of the names do not exist, and the free bytes of the folder's disk. Blocks."""

    def has_become_a_folder(name: str) -> bool:
        with suppress(OSError):
            return is_tree and not name.endswith("/") and S_ISDIR((folder / name).lstat().st_mode)
        return False

    missing = [name for name in names if is_missing(f"{folder}/{name}") or has_become_a_folder(name)]
    if missing and is_missing(str(folder)):
        return [], math.inf  # The folder itself has gone since the scan, which says nothing about its files.
    try:
        usage = disks.usage(folder)
    except OSError:
        return missing, math.inf
    return missing, usage.free if usage.total else math.inf  # Some FUSE file systems report only zeros.
