"""Store which files of games programs are writing, so that a start after a crash notices if one is gone."""

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Final

from ringgossip._base.signature import Signature
from ringgossip.errors import StoreError
from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.games.leaving.followed_files import FollowedFiles, GameFile
from ringgossip.games.leaving.unsent_rows import UnsentRows
from ringgossip.runtime.engine import Engine

NOT_RUNNING: Final = "the peer was not running"


class ActiveFiles:
    """The rows of one `share:` entry in the table `active_games`."""

    def __init__(self, attempts: Attempts, engine: Engine, files: FollowedFiles, rows: UnsentRows) -> None:
        self._attempts = attempts
        self._settling = attempts.settling
        self._folder = attempts.share.folder.absolute()
        self._pool = engine.pools.index
        self._files = files
        self._rows = rows
        self._active: dict[str, int] = {}  # their inodes

    async def restore(self) -> None:
        """Expect the files that programs were writing when the last run ended without a stop."""
        with suppress(StoreError):
            read = partial(self._rows.active_below, self._folder)
            states = await self._pool.call(read)
            selects = self._attempts.scanner.selection.selects
            states = {name: state for name, state in states.items() if selects(name)}
            self._files.restore(states, NOT_RUNNING)
            self._active = {name: state.inode for name, state in states.items()}

    def note_followed(self, followed: dict[str, GameFile], released: Collection[str]) -> None:
        """Store which of the files that a scan has found changed are being written."""
        states: dict[str, Signature | None] = {name: None for name in released if name in self._active}
        for name in released:
            self._active.pop(name, None)
        for name, file in followed.items():
            if file.is_active and self._active.get(name) != file.inode:
                self._active[name] = file.inode
                states[name] = file.signature._replace(inode=file.inode)
            elif not file.is_active and self._active.pop(name, None) is not None:
                states[name] = None
        self._store_active(states)

    def _store_active(self, states: dict[str, Signature | None]) -> None:
        if states:
            write = partial(self._rows.change_active, self._folder, states)
            self._pool.submit(write, lambda _: None, lambda _: None)

    def note_stop(self) -> None:
        """Let the next start take the published files for finished, unless a program has them open.

        The user has stopped the peer on purpose, and may well clean up before starting it again.
        """
        finished = [name for name in self._active if self._is_finished(name)]
        for name in finished:
            del self._active[name]
        self._store_active(dict.fromkeys(finished))

    def _is_finished(self, name: str) -> bool:
        seen, file = self._settling.seen.get(name), self._files.files.get(name)
        if seen is None or file is None:
            return True  # It is empty.
        is_open = (file.wal is not None and file.wal_size > 0) or seen.is_in_doubt
        return not is_open and (seen.done == seen.signature or self._settling.is_flushed(name))
