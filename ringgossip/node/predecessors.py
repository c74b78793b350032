"""Remove kept predecessors of databases (`NAME@N`) whose games are all in versions that stay here.

A predecessor that stays has a witness: one game that no other version has. Later rounds look up only that
game, and only in versions that are new, so a large database is not compared again with every version.

A file that is rotated every hour leaves thousands of predecessors. To keep the work linear, each is compared
only with its neighbours and the oldest, and only the newest few with every new version. Those of JSON Lines
also go when they are older than the artifact's lifetime, which restarts with every version.
"""

import math
import sqlite3
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any, Final

import trio

from ringgossip.collecting.containment import Version, missing_game
from ringgossip.collecting.faults import describe, printable
from ringgossip.content.kinds.jsonl import is_start_of_any
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import OperationFailed
from ringgossip.kinds import KINDS
from ringgossip.node.contents import Contents
from ringgossip.node.engine import Engine

INTERVAL: Final = 10.0
_RETRY_SECONDS: Final = 600.0  # Delay before retrying a comparison that failed.
_MAX_NAMED: Final = 100
_NEIGHBOURS: Final = 4  # on each side


@dataclass(frozen=True, slots=True)
class _Stays:
    """Why a predecessor was not removed."""

    reason: str
    witness: tuple[Any, ...] = ()  # the id of a game that no other version has
    checked: frozenset[int] = frozenset()  # the sequences of the versions known to lack that game
    retry_at: float = 0.0


class Predecessors:
    """Compares the kept predecessors of one peer with its other versions, and removes redundant ones."""

    def __init__(self, engine: Engine, contents: Contents) -> None:
        self._engine = engine
        self._contents = contents
        self._stays: dict[Record, _Stays] = {}

    def _kept(self) -> list[Record]:
        return [record for record in self._engine.core.query.pinned_predecessors() if KINDS[record.kind].live]

    def to_json(self) -> dict[str, Any]:
        """Return the `kept` section of `status`: count, total size, and the largest with why they stay."""
        kept = sorted(self._kept(), key=lambda record: -record.size)
        return {
            "count": len(kept),
            "bytes": sum(record.size for record in kept),
            "versions": [
                {
                    "artifact": f"{record.key.text}@{record.sequence}",
                    "size": record.size,
                    "reason": self._stays.get(record, _Stays("it has not been compared yet")).reason,
                }
                for record in kept[:_MAX_NAMED]
            ],
        }

    async def run(self) -> None:
        """Compare and remove predecessors until cancelled."""
        stop = Event()
        try:
            while True:
                await trio.sleep(INTERVAL)
                kept = self._kept()
                self._stays = {record: self._stays[record] for record in kept if record in self._stays}
                by_key: dict[ArtifactKey, list[Record]] = defaultdict(list)
                for record in kept:
                    by_key[record.key].append(record)
                for records in by_key.values():
                    await self._consider_all(records, stop)
        finally:
            stop.set()

    async def _consider_all(self, records: list[Record], stop: Event) -> None:
        # Try to remove the newest predecessor first. The oldest usually has the most games, so keeping it
        # lets the others go.
        records = sorted(records, key=lambda record: -record.sequence)
        newer: list[Record] = []
        for index, record in enumerate(records, 1):
            near = dict.fromkeys((*newer[-_NEIGHBOURS:], *records[index : index + _NEIGHBOURS], records[-1]))
            await self._consider(record, list(near), len(newer), stop)
            if self._engine.core.query.holds(record):
                newer.append(record)
            if index % 100 == 0:
                await trio.lowlevel.checkpoint()

    async def _consider(self, record: Record, siblings: list[Record], newer: int, stop: Event) -> None:
        """Remove `record` if it is redundant. `newer` is the number of later predecessors."""
        core = self._engine.core
        visible, before = core.query.visible(record.key), self._stays.get(record, _Stays(""))
        if visible is None or trio.current_time() < before.retry_at:
            return
        others = [visible, *(other for other in siblings if other != record and core.query.holds(other))]
        watched = others[1:] if before.witness and newer >= _NEIGHBOURS else others
        if core.query.is_pinned(record.key):
            self._stays[record] = _Stays("the artifact is pinned")
        elif newer + (visible.sequence > record.sequence) < visible.life.versions:
            self._stays[record] = _Stays(f"its author keeps {visible.life.versions} versions")
        elif record.is_jsonl and core.query.is_past_lifetime(record):
            self._remove(record, "it has expired")
        elif new := [other for other in watched if other.sequence not in before.checked]:
            try:
                found = before.witness and await self._missing(record, new, before.witness, stop)
                found = found or await self._missing(record, others, (), stop)
            except _Changed:
                return
            except (sqlite3.Error, OSError, OperationFailed, UnicodeError) as error:
                reason = f"its games cannot be compared: {describe(error)}"
                self._stays[record] = _Stays(reason, retry_at=trio.current_time() + _RETRY_SECONDS)
                return
            if found:
                reason = f"game {printable(found[0])[:100]} is in no other version here"
                reason = "no other version here begins with all its lines" if record.is_jsonl else reason
                self._stays[record] = _Stays(reason, found, frozenset(other.sequence for other in others))
            else:
                self._remove(record, "each of its games is in another version here")

    def _remove(self, record: Record, reason: str) -> None:
        self._stays[record] = _Stays("another node is downloading it, or relies on it for now")
        self._engine.perform(self._engine.core.remove_copy(record, reason, trio.current_time()))

    async def _missing(
        self, record: Record, others: list[Record], only: tuple[Any, ...], stop: Event
    ) -> tuple[Any, ...]:
        """Return the id of a game that `record` has and `others` lack; an empty tuple if there is none.

        Raises `_Changed` if one of the files no longer matches its record.
        """
        engine, paths = self._engine, []
        for each in (record, *others):
            if not await self._contents.verify(each, math.inf):
                raise _Changed
            if (path := engine.store.path_of(each)) is None:
                raise OperationFailed(f"version {each.sequence} is stored as a delta")
            paths.append(path)
        versions = [
            Version(path, other.sequence > record.sequence)
            for path, other in zip(paths[1:], others, strict=True)
        ]
        compare = _missing_lines if record.is_jsonl else missing_game
        found = await engine.pools.copiers.call(partial(compare, paths[0], versions, only, stop.is_set))
        # The result is valid only if the other versions are still here. The first of them may have been
        # superseded meanwhile, because its successor then has its games.
        visible, held = engine.core.query.visible(record.key), engine.core.query.holds
        if visible is None or not all(held(other) for other in others[1:]):
            raise _Changed
        return found or ()


def _missing_lines(
    path: Path, others: Sequence[Version], only: Sequence[Any], stop: Callable[[], bool]
) -> tuple[Any, ...]:
    """Like `missing_game` for JSON Lines, where the whole file is the only witness."""
    return () if is_start_of_any(path, (other.path for other in others), stop) else ("",)


class _Changed(Exception):
    """A version was lost or modified; the next round compares again."""
