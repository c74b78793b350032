"""Publish a received database that a reader has changed, if it is the last copy of its games.

A player is drained and given back. The trainer's loader then adds an index through the delivered symlink. The
file no longer matches its author's signature, so no node would accept it, and none can repair it. So the
trainer publishes it once under its own name, as `PLAYER/NAME`. It ends that *stand-in* if the intact
version turns up, or the games would be there twice.
"""

import math
from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip._base.polling import next_tick
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.folders.publishing.publisher import Publication, Publisher
from ringgossip.protocol.peer.queries import Queries
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.sqlite_files import is_database_file

_INTERVAL: Final = 5.0
_RETRY_SECONDS: Final = 600.0  # A failed attempt may have read a whole database.
_CHANGED_FROM: Final = "changed_from"  # the metadata key with the sequence of the version that it was


def stand_in_key(engine: Engine, changed: Record) -> ArtifactKey:
    """Return the name under which we publish a changed database."""
    return ArtifactKey(changed.kind, engine.core.name, f"{changed.origin}/{changed.name}")


def has_stand_in(engine: Engine, changed: Record) -> bool:
    """Return whether we list the games of a changed database under our own name."""
    record = engine.core.query.record(stand_in_key(engine, changed))
    return (
        record is not None and _original_of(record) == changed.key and not engine.core.query.unlisted(record)
    )


def is_stood_in_for(query: Queries, key: ArtifactKey) -> bool:
    """Return whether any node lists the games of this artifact under its own name."""
    records = query.named(key.kind, f"{key.origin}/{key.name}")
    return any(_original_of(record) == key and not query.unlisted(record) for record in records)


def _original_of(record: Record) -> ArtifactKey | None:
    if not isinstance(record.metadata.get(_CHANGED_FROM), int):
        return None
    origin, _, name = record.name.partition("/")
    return ArtifactKey(record.kind, origin, name)


class StandIns:
    """Publishes and ends the stand-ins of one peer."""

    def __init__(self, engine: Engine, publisher: Publisher) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._publisher = publisher
        self._stand_ins: set[ArtifactKey] = set()
        self._retry_at: dict[ArtifactKey, float] = {}

    async def run(self) -> None:
        """Check the changed databases until cancelled."""
        ours = self._query.authored(self._engine.core.name).values()
        self._stand_ins = {record.key for record in ours if _original_of(record)}
        while True:
            await next_tick(_INTERVAL)
            for changed in list(self._engine.store.awaiting_repair()):
                if self._needs_stand_in(changed):
                    await self._publish(changed)
            for key in sorted(self._stand_ins):
                self._end_if_needless(key)

    def _needs_stand_in(self, changed: Record) -> bool:
        query, now = self._query, trio.current_time()
        newest = query.record(changed.key)
        if (
            newest is None
            or query.unlisted(newest)
            or query.is_replaced(changed)
            or not query.is_lost(newest)
        ):
            return False
        key = stand_in_key(self._engine, changed)
        if now < self._retry_at.get(key, now) or not query.may_publish(key.kind, key.name):
            return False
        # A player that only reboots must not cause a copy of its whole database.
        return query.is_gone_for_good(changed.origin, now) and not has_stand_in(self._engine, changed)

    async def _publish(self, changed: Record) -> None:
        engine = self._engine
        key, path = stand_in_key(engine, changed), engine.store.changed_file(changed)
        self._retry_at[key] = trio.current_time() + _RETRY_SECONDS
        if path is None or not await engine.pools.chores.call(lambda: is_database_file(path)):
            return
        what = Publication(key.kind, path, key.name, {_CHANGED_FROM: changed.sequence}, replace=True)
        [outcome] = await self._publisher.publish([what], engine.pools.publishers, math.inf)
        if isinstance(outcome, Exception):
            log.warning("the changed last copy of %s is not published: %s", changed.key.text, outcome)
            return
        self._stand_ins.add(key)
        log.info("the last copy of %s was changed here, so it is published as %s", changed.key.text, key.text)

    def _end_if_needless(self, key: ArtifactKey) -> None:
        query = self._query
        record = query.record(key)
        original = None if record is None or query.unlisted(record) else _original_of(record)
        if record is None or original is None:
            self._stand_ins.discard(key)
            return
        intact = query.visible(original)
        is_repaired = intact is not None and intact.sequence >= int(record.metadata[_CHANGED_FROM] or 0)
        newest = query.record(original)
        if is_repaired or query.is_unlisted(original) or (newest is not None and query.is_replaced(newest)):
            self._engine.expire([record])
