"""Find the files of replaced machines that no folder here shows. Fetch those that are due, and name the rest.

The catalog lists only the newest version of a name. So a trainer that joins after a replacement, or that
missed the old machine's last games, knows of that file only because other members announce their copies. It
requests those records, and then judges them like the versions that it holds.

The games that a machine has lost by going back to a snapshot are only named.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from ringgossip._base.text import command_for, names_text
from ringgossip.content.descent import epoch_start
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import RinggossipError
from ringgossip.folders.delivery.replaced import Fork, forks, left_by_replaced
from ringgossip.kinds import KINDS
from ringgossip.node.delivery.overlaps import UNREADABLE, games_of
from ringgossip.node.delivery.second_paths import SecondPaths
from ringgossip.node.engine import Engine
from ringgossip.node.polling import next_tick
from ringgossip.problems import Problem, problem
from ringgossip.protocol.replicas.deleted_games.redundant_predecessors import NOT_COMPARED
from ringgossip.protocol.requests.answers import VersionsRequest

_INTERVAL: Final = 10.0


class HiddenGames:
    """Follows the names of games that were recreated, for all delivery folders of one peer."""

    def __init__(self, engine: Engine, folders: Callable[[], Iterable[SecondPaths]]) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._folders = folders
        # For each name: the entries of its earlier files that only other members held at the last lookup.
        self._looked_up: dict[ArtifactKey, set[bytes]] = {}
        self._elsewhere: dict[ArtifactKey, list[Record]] = {}  # those of them that replaced machines left
        self._is_restore: dict[Record, bool] = {}  # for `Fork.left`, once it was compared

    def changed(self, key: ArtifactKey) -> None:
        """Note an artifact whose delivery is being checked."""
        newest = self._query.record(key) if KINDS[key.kind].has_games else None
        if newest is not None and epoch_start(newest):
            self._looked_up.setdefault(key, set())

    async def run(self) -> None:
        """Look up and fetch until cancelled."""
        while True:
            await next_tick(_INTERVAL)
            for key in list(self._looked_up):
                with suppress(RinggossipError):  # The next round tries again.
                    await self._look_up(key)
                for record in self._elsewhere.get(key, ()):
                    if any(folder.is_due(record) for folder in self._folders()):
                        self._engine.perform(self._engine.core.fetch_earlier(record, trio.current_time()))
                await trio.lowlevel.checkpoint()
            await self._find_restores()

    async def _find_restores(self) -> None:
        """Compare each new fork: a restored file begins with the same game, unlike a recreated one."""
        keys = {record.key for record in self._query.predecessors() if KINDS[record.kind].has_games}
        delivered = (key for key in keys if any(folder.has_rule(key) for folder in self._folders()))
        found = {}
        for fork in [fork for key in sorted(delivered) for fork in forks(self._query, key)]:
            if fork.left in self._is_restore:
                found[fork.left] = self._is_restore[fork.left]
            elif fork.is_known_restore:
                found[fork.left] = True
            else:
                with suppress(*UNREADABLE, RinggossipError):  # The next round tries again.
                    found[fork.left] = await self._engine.pools.chores.call(partial(self._begins_alike, fork))
        self._is_restore = found

    def _begins_alike(self, fork: Fork) -> bool:
        left, successor = (
            games_of(record, self._engine.store, is_ours=self._query.is_ours(record)) for record in fork
        )
        return not left.oldest.isdisjoint(successor.oldest)

    async def _look_up(self, key: ArtifactKey) -> None:
        if self._query.is_unlisted(key) or not any(folder.has_rule(key) for folder in self._folders()):
            del self._looked_up[key]
            self._elsewhere.pop(key, None)
            return
        entries = self._query.earlier_files_elsewhere(key)
        if entries == self._looked_up[key]:
            return
        found = await self._engine.request(VersionsRequest(key.kind, key.name, key.origin)) if entries else []
        records = [record for record, _ in found if not self._query.holds(record)]
        self._elsewhere[key] = [
            left for left in left_by_replaced(self._query, key, records) if left in records
        ]
        if records or not entries:
            self._looked_up[key] = entries

    def problems(self) -> list[Problem]:
        """Return notes that name the hidden files, each with the command that reads the first."""
        # One that has yet to be compared may turn out to have no game of its own.
        kept = {record for record, stays in self._query.kept_predecessors() if stays is not NOT_COMPARED}
        found = []
        if hidden := self._hidden([*self._left_here(kept), *self._left_elsewhere()]):
            text = f"games of replaced machines are not delivered here: {_versions_text(hidden)}"
            found.append(problem("games_hidden", text, f"`{_wait_command(hidden[0])}` prints a path to read"))
        if hidden := self._hidden(
            left for left, is_restore in self._is_restore.items() if is_restore and left in kept
        ):
            names = _versions_text(hidden)
            text = f"the current files lack data of {names}, as after a restore from a snapshot, or a rewrite"
            remedy = f"`{_wait_command(hidden[0])}` prints a path to read; that file has the older games too"
            found.append(problem("games_hidden", text, remedy))
        return found

    def _hidden(self, records: Iterable[Record]) -> list[Record]:
        """Return the versions that a folder has a rule for, but that none shows."""
        return [
            record
            for record in dict.fromkeys(records)
            if any(folder.has_rule(record.key) for folder in self._folders())
            if not any(folder.shows(record) for folder in self._folders())
        ]

    def _left_here(self, kept: set[Record]) -> list[Record]:
        keys = sorted({record.key for record in kept if KINDS[record.kind].has_games})
        return [record for key in keys for record in left_by_replaced(self._query, key) if record in kept]

    def _left_elsewhere(self) -> list[Record]:
        left = (record for records in self._elsewhere.values() for record in records)
        return [record for record in left if not self._query.has_data_of(record)]


def _versions_text(records: list[Record]) -> str:
    return names_text([f"{record.key.text}@{record.sequence}" for record in records])


def _wait_command(record: Record) -> str:
    return command_for(
        "wait", record.kind, record.name, "--origin", record.origin, "--version", record.sequence
    )
