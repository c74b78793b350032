"""All shared folders with `commits: true` of one peer, and the copies that former ones have left."""

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from ringgossip._base.text import names_text
from ringgossip.checkpoints.commits.copies import of_other_entries
from ringgossip.checkpoints.commits.folder import CommittedFolder
from ringgossip.checkpoints.commits.listing import scope_of
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.problems import Problem, problem
from ringgossip.runtime.engine import Engine

_UNATTENDED_POLL = 30.0


class CommittedFolders:
    """Finds the entry for a `commit`, and reports for all."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.all: list[CommittedFolder] = []
        self._unattended: list[Path] = []

    async def committing(self, path: Path) -> list[tuple[CommittedFolder, str]]:
        """Return the entries in which a folder can be committed, each with its scope. Raises `UsageError`."""
        call = self._engine.pools.folders.call
        scopes = [(mirror, await call(partial(scope_of, mirror.share, path))) for mirror in self.all]
        if not (found := [(mirror, scope) for mirror, scope in scopes if scope is not None]):
            folders = names_text(sorted({str(mirror.share.folder) for mirror in self.all}))
            remedy = (
                f"name {folders}, or a subfolder that is not excluded"
                if scopes
                else "start the peer with --mirror KIND=DIR --commits"
            )
            raise UsageError(f"{path} is not in a mirror with commits: {remedy}")
        if not await call(partial(os.path.isdir, path)):
            raise UsageError(f"{path} is not a folder: commit the folder that it is or was in")
        return found

    async def watch_unattended(self) -> None:
        """Follow the copies of folders that no longer have commits, until none is left."""
        ours = [mirror.sender.copies.folder for mirror in self.all]
        find = partial(of_other_entries, self._engine.store.data, ours)
        with suppress(OSError, OperationFailed):
            while found := await self._engine.pools.folders.call(find):
                self._unattended = found
                await trio.sleep(_UNATTENDED_POLL)
        self._unattended = []

    def problems(self) -> Iterator[Problem]:
        """Yield the problems of these folders, for `status`."""
        for mirror in self.all:
            yield from mirror.report.problems(trio.current_time())
        for path in self._unattended:
            text = f"{path} has copies of the commits of a folder that no longer has --commits"
            remedy = "restart with that flag, or delete them if you have the files"
            yield problem("left_behind", text, remedy)
