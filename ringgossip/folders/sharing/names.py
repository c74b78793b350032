"""Carry out what `ShareRecords` decides: compare the first scan with the index, and end names."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.config.folder_flags import has_folder
from ringgossip.content.record import ArtifactKey, VersionAttributes
from ringgossip.errors import OperationFailed, StoreError, TimedOut
from ringgossip.events import ArtifactAnnounced, Event
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.rules.sharing.records import ShareRecords
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.sharing.preexisting_files import undated
from ringgossip.folders.sharing.renamed import WITHDRAW_TIMEOUT, withdraw_renamed
from ringgossip.folders.sharing.selection import is_one_version, selection_of
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.tasks import InTurns
from ringgossip.storage.files.folders import folder_signature
from ringgossip.storage.published.reading import PublishedFile

_RETRY: Final = 0.5


class SharedNames:
    """Connects the records of one `share:` entry with the store and the publisher."""

    def __init__(self, share: ShareFolder, engine: Engine, publisher: Publisher) -> None:
        self.records = ShareRecords(share, engine.core)
        self._kind = share.kind
        self._engine = engine
        self._publisher = publisher
        self._merging: list[str] = []

    def hear(self, event: Event) -> None:
        """Note a new version of our kind, which may be a rollback."""
        if isinstance(event, ArtifactAnnounced):
            kind, _, name = event.artifact.split("/", 2)
            if kind == self._kind:
                self.records.overruled.check(name)

    async def first_scan(
        self,
        settling: Settling,
        found: Mapping[str, Signature],
        now: float,
        on_missing: Callable[[Iterable[str]], None] = lambda _: None,
    ) -> dict[str, Signature]:
        """Note the files that exist at startup, and return those that need no publication.

        After a restart, 20,000 unchanged files are compared with the index in one query, and none
        is opened. A file that differs in any point is published like a new one. `on_missing` gets the names
        that earlier runs have published from this folder, and that are changed or gone.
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
            settling.note_original(name)
        on_missing(selected_names(share, (name for name in sources if name not in done)))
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


def selected_names(share: ShareFolder, names: Iterable[str]) -> list[str]:
    """Return the names that an entry would publish, if its folder had them."""
    selection = selection_of(share)
    selected = []
    for name in names:
        path = name.removesuffix("/")
        is_whole_folder = name != path and is_one_version(share, path, lambda: True)
        if (is_whole_folder or selection.matches(path)) and not selection.ignores_any(path):
            selected.append(name)
    return selected
