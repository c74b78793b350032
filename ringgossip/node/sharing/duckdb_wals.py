"""Warn when the write-ahead log of a DuckDB database is published like any other file.

DuckDB deletes `batch.duckdb.wal` when it closes `batch.duckdb`. Readers keep their copy of that log, and
DuckDB then fails to replay it there. So the warning lasts for as long as the log is listed, not only while
its file exists.
"""

from pathlib import PurePosixPath
from typing import Final

from ringgossip._base.log import log
from ringgossip._base.text import quoted
from ringgossip.content.record import ArtifactKey
from ringgossip.events import ArtifactAnnounced, Event
from ringgossip.kinds import KINDS
from ringgossip.node.engine import Engine
from ringgossip.node.sharing.selection import selection_of
from ringgossip.problems import Problem, problem

_SUFFIXES: Final = (".duckdb.wal", ".ddb.wal", ".db.wal")  # SQLite's ends in `-wal`.


class DuckDbWals:
    """Follows this node's listed names that end like such a log."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._kinds = {share.kind for share in engine.config.share if not KINDS[share.kind].has_games}
        self._keys: set[ArtifactKey] = set()
        self._is_logged = False

    def start(self) -> None:
        """Find the logs that earlier runs have published, and listen for new ones."""
        for kind in sorted(self._kinds):
            for record in self._query.listed(kind):
                self._note(record.key)
        self._engine.events.subscribe(self._hear)

    def _hear(self, event: Event) -> None:
        if isinstance(event, ArtifactAnnounced) and event.artifact.endswith(_SUFFIXES):
            self._note(ArtifactKey.of_text(event.artifact))

    def _note(self, key: ArtifactKey) -> None:
        is_ours = key.origin == self._engine.core.name and key.kind in self._kinds
        if not (is_ours and key.name.endswith(_SUFFIXES)):
            return
        self._keys.add(key)
        if not self._is_logged:  # A worker may write a database for each batch.
            self._is_logged = True
            log.warning("%s", self._warning(key, others=0).message)

    def problems(self) -> list[Problem]:
        """Return one warning for all the logs that are still listed."""
        self._keys = {key for key in self._keys if not self._query.is_unlisted(key)}
        if not self._keys:
            return []
        return [self._warning(min(self._keys), others=len(self._keys) - 1)]

    def _warning(self, key: ArtifactKey, *, others: int) -> Problem:
        more = f" (and {others:,} more)" if others else ""
        text = (
            f"{key.name}{more} looks like DuckDB's write-ahead log: it stays on readers, "
            "which may then be unable to open the database"
        )
        remedy = f"run `ringgossip withdraw {quoted(key.text)}`, and delete that file on the readers"
        shares = (share for share in self._engine.config.share if share.kind == key.kind)
        if any(selection_of(share).selects(key.name) for share in shares):
            database_suffix = PurePosixPath(key.name.removesuffix(".wal")).suffix
            remedy = f"restart with --exclude {quoted(f'*{database_suffix}.wal')}, {remedy}"
        return problem("duckdb_wal_shared", text, remedy)
