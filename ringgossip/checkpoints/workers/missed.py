"""Fetch the checkpoints that an inbox has missed from the history of other nodes.

`checkpoints/rules/delivery/inbox.py` chooses them. Each file is requested as by `wait --version`, which also
keeps it here for long enough to be delivered.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final, cast

import trio

from ringgossip._base.backoff import Backoff
from ringgossip._base.log import log
from ringgossip.checkpoints.rules.delivery.inbox import Inbox
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import bundle_key
from ringgossip.errors import RinggossipError
from ringgossip.folders.rules.delivery.planner import Planner
from ringgossip.protocol.requests.answers import HistoryRequest, KeptVersion, WaitRequest
from ringgossip.runtime.engine import Engine

_SEARCH: Final = Backoff(5.0, 600.0)  # The only holder may be away.
_PAUSE: Final = 1.0  # seconds for the other tombstones of a rotation, and for holders to hear of them
_ROUND_SECONDS: Final = 120.0  # A fetched file is kept for ten minutes, unless it is requested again.
_MAX_REQUESTS: Final = 16


class MissedCheckpoints:
    """The task that completes the inboxes of one folder."""

    def __init__(self, engine: Engine, planner: Planner) -> None:
        self._engine = engine
        self._planner = planner
        self._has_missed = trio.Event()
        self._incomplete: set[ArtifactKey] = set()  # fetched in vain, as their checkpoint lacks a file
        self._inbox = cast("Inbox", planner.inbox)
        self._inbox.on_missed = lambda: self._has_missed.set()

    async def run(self) -> None:
        """Search after each missed name, and then ever more rarely, until cancelled."""
        searches = 0
        while True:
            with trio.move_on_after(_SEARCH.delay(searches)):
                await self._has_missed.wait()
                searches = 0
            await trio.sleep(_PAUSE)
            self._has_missed = trio.Event()
            searches += 1
            kinds = dict.fromkeys(rule.kind for rule in self._planner.rules if rule.keeps_until_taken)
            for kind in kinds:
                with suppress(RinggossipError):
                    await self._search(kind)
            if kinds and searches > 1:
                self._inbox.forget_old(trio.current_time())

    async def _search(self, kind: str) -> None:
        inbox = self._inbox
        history = await self._engine.request(HistoryRequest(kind))
        known = {version.key for version in history}
        self._incomplete = {key for key in self._incomplete if key in known or key.kind != kind}
        for versions in inbox.missed(history, trio.current_time()):
            keys = [version.key for version in versions]
            if self._incomplete.issuperset(keys):
                continue
            files = await self._fetch([*versions, *await self._sidecars_of(versions)])
            if files is not None and not inbox.deliver([files[key] for key in keys]):
                log.warning("an inbox misses %s: the history has only a part of its save", keys[0].text)
                self._incomplete.update(keys)

    async def _sidecars_of(self, versions: list[KeptVersion]) -> list[KeptVersion]:
        bundles = []
        for key in (bundle_key(version.key) for version in versions):
            if self._engine.core.query.record(key) is not None:
                found = await self._engine.request(HistoryRequest(key.kind, key.name, key.origin))
                bundles += found[:1]
        return bundles

    async def _fetch(self, versions: list[KeptVersion]) -> dict[ArtifactKey, Record] | None:
        """Download these versions; return None if a round ends while none of them is being received."""
        query = self._engine.core.query
        while True:
            files: dict[ArtifactKey, Record] = {}
            remaining = iter(versions)
            with trio.move_on_after(_ROUND_SECONDS):
                async with trio.open_nursery() as nursery:
                    for _ in versions[:_MAX_REQUESTS]:
                        nursery.start_soon(self._request, remaining, files)
            if len(files) == len(versions):
                return files
            receiving = {pull.record.key for pull in query.pulls()}
            if receiving.isdisjoint(version.key for version in versions):
                return None

    async def _request(self, versions: Iterator[KeptVersion], files: dict[ArtifactKey, Record]) -> None:
        for version in versions:
            kind, origin, name = version.key
            request = WaitRequest(kind, name, origin, version=version.sequence, timeout=_ROUND_SECONDS)
            with suppress(RinggossipError):
                files[version.key] = (await self._engine.request(request)).record
