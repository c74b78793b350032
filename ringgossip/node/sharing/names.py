"""Carry out what `ShareRecords` and `Mirror` decide: compare the first scan with the index, and end names."""

import math
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from stat import S_ISDIR
from typing import Final

import trio

from ringgossip._base import disks
from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.mirror.mirror import Mirror
from ringgossip.checkpoints.rules.mirror.saves import Saves
from ringgossip.config import ShareFolder
from ringgossip.config.folder_flags import has_folder
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.errors import OperationFailed, StoreError, TimedOut
from ringgossip.events import ArtifactAnnounced, Event
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.rules.sharing.records import ShareRecords
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.sharing.preexisting_files import undated
from ringgossip.folders.sharing.renamed import WITHDRAW_TIMEOUT, withdraw_renamed
from ringgossip.folders.sharing.selection import is_one_version, selection_of
from ringgossip.net.thread_pools import Workers
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.tasks import InTurns
from ringgossip.storage.files.folders import folder_signature
from ringgossip.storage.published.reading import PublishedFile
from ringgossip.storage.published.sources import is_missing

_RETRY: Final = 0.5
_SURVEY_SECONDS: Final = 10.0  # between two searches for names that were left behind
_MAX_SURVEY_DUTY: Final = 0.01


class SharedNames:
    """Connects the records of one `share:` entry with the store and the publisher."""

    def __init__(self, share: ShareFolder, engine: Engine, publisher: Publisher) -> None:
        self.records = ShareRecords(share, engine.core)
        self.mirror = Mirror(share, core=engine.core, listed=self.records.listed)
        self.absences = self.mirror.absences
        self._kind = share.kind
        self._engine = engine
        self._publisher = publisher
        self._survey_at = -math.inf
        self._merging: list[str] = []
        self._tight: list[Path] = []  # our folder, while the store keeps none of its files open

    def hear(self, event: Event) -> None:
        """Note a new version of our kind, which may be a rollback."""
        if isinstance(event, ArtifactAnnounced):
            kind, _, name = event.artifact.split("/", 2)
            if kind == self._kind:
                self.records.overruled.check(name)

    async def first_scan(
        self, settling: Settling, found: Mapping[str, Signature], now: float
    ) -> dict[str, Signature]:
        """Note the files that exist at startup, and return those that need no publication.

        After a restart, 20,000 unchanged files are compared with the index in one query, and none
        is opened. A file that differs in any point is published like a new one.
        """
        share, store, index = settling.share, self._engine.store, self._engine.pools.index
        folder, sources, done = share.folder.absolute(), dict[str, PublishedFile](), {}
        await index.call(partial(store.note_shared, folder))
        if not share.as_:
            await self._end_lone_metadata(found)
            with suppress(StoreError):  # Then every file is read and published as usual.
                sources = await index.call(partial(store.published_sources, share.kind, folder))
        async for name, source in InTurns(sources.items()):
            signature = found.get(name)
            if signature and (
                signature == source.signature or await self._lacks_only_excluded(settling, name, source)
            ):
                serves = partial(store.serves, path=folder / name, signature=source.signature)
                if self.records.adopt_if_published(
                    name, source, settling.scanner.modified(name, signature), serves
                ):
                    done[name] = signature
        if share.mirrors_models and has_folder(self._engine.config.deliver, share.kind, folder):
            self.records.undated = await index.call(partial(undated, folder, found.keys() - sources.keys()))
        self.records.first_scan(settling, found, sources, done, now)
        for name in done:
            settling.seen[name].is_original = True
        self.absences.restore(_selected(share, (name for name in sources if name not in done)))
        return done

    async def _lacks_only_excluded(self, settling: Settling, name: str, source: PublishedFile) -> bool:
        """Return whether a folder is as it was published, before a pattern excluded some of its files.

        It keeps that version. Another one would reach every inbox and `run:` again.
        """
        record = self.records.listed(name)
        if record is None or not record.is_folder or not settling.share.exclude:
            return False
        listing = self._engine.store.held_listing(record)
        if listing is None:
            return False
        published = {name + entry.path for entry in listing.published}
        if not published.issuperset(settling.scanner.paths_of(name)):
            return False
        read = partial(folder_signature, settling.share.folder / name, listing)
        return await self._engine.pools.index.call(read) == source.signature

    async def first_scan_of_games(
        self, settling: Settling, found: Mapping[str, Signature], now: float
    ) -> None:
        """Note the files of games whose state shows that they are published, so that none is opened."""
        share, store = settling.share, self._engine.store
        sources: dict[str, PublishedFile] = {}
        if found and not (share.as_ or share.sidecars or share.hold):
            with suppress(StoreError):  # Then every file is compared as usual.
                find = partial(store.unchanged_games, share.kind, share.folder.absolute(), found)
                sources = await self._engine.pools.index.call(find)
        async for name, source in InTurns(sources.items()):
            self.records.found_unchanged(settling, name, source, store.has_small_snapshot, now)

    async def _end_lone_metadata(self, found: Mapping[str, Signature]) -> None:
        """Make way for the whole folders. If that takes too long, their files travel singly."""
        lone = [record for folder, record in self.records.lone_metadata().items() if folder in found]
        with trio.move_on_after(WITHDRAW_TIMEOUT):
            while lone := [record for record in lone if self.records.listed(record.name) == record]:
                self._engine.expire(lone)
                await trio.sleep(_RETRY)

    def make_way_for_files(self, folder: str) -> None:
        """End our version of a folder whose files are going to travel singly."""
        self._merging.append(folder)

    def scanned(self, settling: Settling, nursery: trio.Nursery) -> None:
        """Withdraw the old names of renamed files, as far as that is safe, and end the folders that merge."""
        engine = self._engine
        self._merging = [folder for folder in self._merging if self.records.listed(folder)]
        for record in filter(None, map(self.records.listed, self._merging)):
            tombstone = VersionAttributes(
                expired=True, modified_ns=record.attrs.modified_ns, file_names=record.attrs.file_names
            )
            engine.perform(engine.core.expire(record, tombstone, trio.current_time()))
        self.records.accept_overrides(settling)
        self.records.forget_changed_leftovers(settling)
        for key, new in self.records.take_renamed(settling.renames):
            nursery.start_soon(withdraw_renamed, self._publisher, key, new)

    def withdraw_markers(self, gone: Iterable[str], nursery: trio.Nursery) -> None:
        """Withdraw a share's empty folders that are gone or filled, so that a file can take such a name."""

        async def withdraw(key: ArtifactKey) -> None:
            with suppress(OperationFailed, StoreError, TimedOut):
                await self._publisher.withdraw(key, trio.current_time() + WITHDRAW_TIMEOUT)

        for record in filter(None, map(self.records.listed, filter(marked_folder, gone))):
            nursery.start_soon(withdraw, record.key)

    async def follow_deletions(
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
                partial(_missing_and_free, share.folder, absent, is_tree=share.sends_tree)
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
        selected = set(_selected(share, (record.name for record in records)))
        left = []
        for record in records:
            paths = [str(folder / record.name) for folder in folders]
            if record.name not in selected or not all(map(is_missing, paths)):
                continue
            if self._engine.store.source_of(record.kind, record.name) not in paths:  # It may be unmounted.
                left.append(record)
        return left


def _selected(share: ShareFolder, names: Iterable[str]) -> list[str]:
    """Return the names that an entry would publish, if its folder had them."""
    selection = selection_of(share)
    selected = []
    for name in names:
        path = name.removesuffix("/")
        is_whole_folder = name != path and is_one_version(share, path, lambda: True)
        if (is_whole_folder or selection.matches(path)) and not selection.ignores_any(path):
            selected.append(name)
    return selected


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
