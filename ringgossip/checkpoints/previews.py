"""Hash files that cannot be published yet, and offer them as previews (`rules/copies/previews.py`).

The store retains what it has prepared, so the publication of an unchanged file does not hash it again.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from ringgossip.content.record import Record, VersionAttributes
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.folders.publishing.publisher import Publication, Publisher
from ringgossip.net.thread_pools import Workers
from ringgossip.protocol.core import Draft
from ringgossip.runtime.engine import Engine
from ringgossip.storage.published.prepared import Prepared


class PreviewOffers:
    """The previews of one mirrored folder, or of one commit. Files are read in `readers`."""

    def __init__(self, engine: Engine, publisher: Publisher, readers: Workers) -> None:
        self._engine = engine
        self._publisher = publisher
        self._readers = readers
        self._offered: dict[str, Record] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._offered

    async def begin(self, what: Publication, is_current: Callable[[], bool] = lambda: True) -> None:
        """Read a file, and offer it if it `is_current` afterwards.

        Errors are ignored. The publication of this file will meet them too, and report them.
        """
        with suppress(OperationFailed, UsageError):
            [prepared] = await self._publisher.check([what], self._readers, ending=())
            if isinstance(prepared, Prepared) and not (is_current() and self._offer(prepared)):
                self._publisher.discard([prepared])

    def _offer(self, file: Prepared) -> bool:
        """Offer a prepared file; return False if it does not fit into a record."""
        engine, now = self._engine, trio.current_time()
        attrs = VersionAttributes(modified_ns=file.modified_ns)
        draft = Draft(
            0, file.kind, file.name, file.size, file.chunk_size, file.root, file.metadata, attrs=attrs
        )
        try:
            preview = self._offered[file.name] = engine.core.preview_of(draft, now)
        except UsageError:
            return False
        engine.store.serve_preview(preview)
        engine.perform(engine.core.offer_preview(preview, now))
        return True

    def end(self, name: str) -> None:
        """Stop offering a name, if we do. Unless it has been published, its readers delete what they have."""
        engine = self._engine
        if (preview := self._offered.pop(name, None)) is not None:
            engine.perform(engine.core.end_preview(preview, trio.current_time()))
            job = partial(engine.store.end_preview, preview)
            engine.pools.publishers.submit(job, lambda _: None, lambda _: None)

    def close(self) -> None:
        """End all previews."""
        for name in list(self._offered):
            self.end(name)
