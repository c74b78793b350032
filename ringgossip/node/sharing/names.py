"""Carry out what `ShareRecords` and `Mirror` decide: compare the first scan with the index, and end names."""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.content.record import ArtifactKey, Life
from ringgossip.errors import OperationFailed, StoreError, TimedOut
from ringgossip.net.thread_pools import Workers
from ringgossip.node.engine import Engine
from ringgossip.node.publisher import Publisher
from ringgossip.node.sharing.renamed_games import RenamedGames
from ringgossip.node.sharing.scanning import selection_of
from ringgossip.protocol.sharing.folders import is_one_version
from ringgossip.protocol.sharing.records import ShareRecords
from ringgossip.protocol.sharing.settling import Settling, Source
from ringgossip.storage.published.sources import is_missing

_BATCH: Final = 256  # Yield to other trio tasks after processing this many files.
_WITHDRAW_TIMEOUT: Final = 60.0
_RETRY: Final = 0.5


class SharedNames:
    """Connects the records of one `share:` entry with the store and the publisher."""

    def __init__(self, share: ShareFolder, engine: Engine, publisher: Publisher) -> None:
        self.records = ShareRecords(share, engine.core)
        self.mirror = self.records.mirror
        self.renamed_games = RenamedGames(
            share=share, engine=engine, records=self.records, withdraw=self._withdraw
        )
        self._engine = engine
        self._publisher = publisher

    async def first_scan(
        self, settling: Settling, found: Mapping[str, Signature], now: float
    ) -> dict[str, Signature]:
        """Note the files that exist at startup, and return those that need no publication.

        After a restart, 20,000 unchanged files are compared with the index in one query, and none
        is opened. A file that differs in any point is published like a new one.
        """
        share, store, index = settling.share, self._engine.store, self._engine.pools.index
        folder, sources, done = share.folder.absolute(), dict[str, Source](), {}
        if not share.as_:
            with suppress(StoreError):  # Then every file is read and published as usual.
                sources = await index.call(partial(store.published_sources, share.kind, folder))
        for number, (name, source) in enumerate(sources.items(), 1):
            if number % _BATCH == 0:
                await trio.lowlevel.checkpoint()
            if (signature := source.signature) == found.get(name):
                serves = partial(store.serves, path=folder / name, signature=signature)
                if self.records.is_published(
                    name, source, settling.scanner.modified(name, signature), serves
                ):
                    done[name] = signature
        self.records.first_scan(settling, found, sources, done, now)
        selection = selection_of(share)
        paths = ((name, name.removesuffix("/")) for name in sources if name not in done)
        self.mirror.restore(
            name
            for name, at in paths
            if (selection.matches(at) or (name != at and is_one_version(share, at, lambda: True)))
            and not selection.ignores_any(at)
            and not self.records.is_rolled_back(name)  # That has undone its deletion.
        )
        return done

    def scanned(self, settling: Settling, nursery: trio.Nursery) -> None:
        """Withdraw the old names of renamed files, as far as that is safe."""
        for key, new in self.records.renamed_away(settling.renames):
            nursery.start_soon(self._withdraw, key, new)

    async def follow_deletions(self, settling: Settling, absent: list[str], workers: Workers) -> None:
        """Check which of the names that a scan lacks are deleted, and end those that the mirror gives up."""
        engine, folder = self._engine, settling.share.folder
        missing = absent and await workers.call(
            lambda: [one for one in absent if is_missing(f"{folder}/{one}")]
        )
        with engine.together():
            for record, end in self.mirror.scanned(settling, missing, now := trio.current_time()):
                engine.perform(engine.core.expire(record, end, now))

    async def expire_deleted(self) -> list[str]:
        """End the deleted names without waiting for successors, and return them."""
        engine, records = self._engine, set(self.mirror.deleted())
        while left := [one for one in self.mirror.deleted() if one in records]:
            with engine.together():
                for record in left:  # Without a series, holders do not keep the last one.
                    engine.perform(engine.core.expire(record, Life(expired=True), trio.current_time()))
            await trio.sleep(_RETRY)
        return [one.key.text for one in records if engine.core.query.is_unlisted(one.key)]

    async def _withdraw(self, key: ArtifactKey, new: str) -> None:
        try:
            await self._publisher.withdraw(key, trio.current_time() + _WITHDRAW_TIMEOUT, renamed=True)
        except (OperationFailed, StoreError, TimedOut) as error:
            log.warning("%s was renamed to %s, but is still listed: %s", key.text, new, error)
        else:
            log.info("%s is withdrawn: it was renamed to %s", key.text, new)
