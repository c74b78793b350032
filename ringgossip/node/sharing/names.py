"""Carry out what `ShareRecords` decides: compare the first scan with the index, and withdraw old names."""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import OperationFailed, StoreError, TimedOut
from ringgossip.node.engine import Engine
from ringgossip.node.publisher import Publisher
from ringgossip.protocol.sharing.records import ShareRecords
from ringgossip.protocol.sharing.settling import Settling, Source

_BATCH: Final = 256  # Yield to other trio tasks after processing this many files.
_WITHDRAW_TIMEOUT: Final = 60.0


class SharedNames:
    """Connects the records of one `share:` entry with the store and the publisher."""

    def __init__(self, share: ShareFolder, engine: Engine, publisher: Publisher) -> None:
        self.records = ShareRecords(share, engine.core)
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
        if found and not share.as_:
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
        return done

    def scanned(self, settling: Settling, nursery: trio.Nursery) -> None:
        """Withdraw the old names of renamed files, as far as that is safe."""
        for key, new in self.records.renamed_away(settling.renames):
            nursery.start_soon(self._withdraw, key, new)

    async def _withdraw(self, key: ArtifactKey, new: str) -> None:
        try:
            await self._publisher.withdraw(key, trio.current_time() + _WITHDRAW_TIMEOUT, renamed=True)
        except (OperationFailed, StoreError, TimedOut) as error:
            log.warning("%s was renamed to %s, but is still listed: %s", key.text, new, error)
        else:
            log.info("%s is withdrawn: it was renamed to %s", key.text, new)
