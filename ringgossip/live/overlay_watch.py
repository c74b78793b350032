"""Free the snapshots that a tight disk can spare, and report versions that can no longer be served.

`live/snapshots/overlays.py` explains overlays. The guard decides which snapshots may become one.
"""

from contextlib import suppress
from pathlib import Path

import trio

from ringgossip._base.clock import monotonic
from ringgossip._base.polling import Poll
from ringgossip._base.text import bytes_text, names_text
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed
from ringgossip.live.host import Host
from ringgossip.problems import Problem, problem
from ringgossip.storage.files.stored_files import StoredFile

INTERVAL = 10.0
OVERWRITTEN_SECONDS = 30.0  # A shared folder normally publishes the next version sooner.


class OverlayWatch:
    """The periodic check of one peer's large snapshots and overlays."""

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._stored_files: dict[Record, StoredFile] = {}
        for record, stored in engine.store.overlays.survey().items():
            if stored.source is not None:
                self._allow(record)  # The first version after a restart comes before any holder is known.

    @property
    def _uploads(self) -> bool:
        bucket = self._engine.config.bucket
        return bucket is not None and bucket.write

    def _allow(self, record: Record) -> None:
        """Let the versions after this one be overlays, unless they are needed as snapshots."""
        if self._uploads:
            return  # A new base in the bucket needs a version that outlasts its upload.
        if not self._engine.core.query.is_pinned(record.key):
            self._engine.store.overlays.allow(record.key)

    async def run(self) -> None:
        """Check until cancelled."""
        engine = self._engine
        poll = Poll(INTERVAL, max_factor=2)
        while True:
            await poll.wait(has_work=bool(self._stored_files))
            with suppress(OperationFailed):  # Disk errors are reported elsewhere.
                self._stored_files = await engine.pools.chores.call(engine.store.overlays.survey)
                for record, stored in self._stored_files.items():
                    await self._check(record, stored)

    async def _check(self, record: Record, stored: StoredFile) -> None:
        engine, store, now = self._engine, self._engine.store, trio.current_time()
        if stored.source is not None and record in stored.predecessors:
            # Its file was replaced or rewritten, and our descriptor may be all that keeps the space in use.
            engine.perform(engine.core.source_deleted(record, now))
        if stored.source is not None and engine.core.query.is_pulled(record.root):
            self._allow(record)  # A receiver may be a version behind at every check.
        if not engine.core.query.may_be_overlay(record, self._uploads, now):
            return
        self._allow(record)
        if stored.source is not None or engine.core.query.is_pulled(record.root):
            return

        def shed() -> None:
            if (source := store.source_of(record.kind, record.name)) is not None:
                store.overlays.shed(record, Path(source), lambda: store.overlays.shedding is record)

        store.overlays.shedding = record
        try:
            await engine.pools.copiers.call(shed)
        finally:
            store.overlays.shedding = None

    def problems(self) -> list[Problem]:
        """Return an error if a newest version was overwritten before any other node had it."""
        query = self._engine.core.query
        stuck = [
            record
            for record, stored in self._stored_files.items()
            if monotonic() >= stored.overwritten_at + OVERWRITTEN_SECONDS
            if query.visible(record.key) == record and not query.is_unlisted(record.key)
            if not query.other_holders(record)
        ]
        if not stuck:
            return []
        names, size = names_text([one.name for one in stuck]), bytes_text(sum(one.size for one in stuck))
        text = f"{names} changed before another node had a copy, and this disk has no room for a snapshot"
        remedy = f"free {size} and publish it again, or see `hold` in `ringgossip help share-live-databases`"
        return [problem("source_overwritten", text, remedy)]
