"""Use rsync to copy finished files from a machine without a peer into a shared folder, which publishes them.

They are published under this node's name, because the remote machine signs nothing. From then on they are
verified like any other artifact. A file counts as finished when two consecutive rsync runs leave it
unchanged; until then it stays in a staging folder.
"""

import os
import shlex
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import trio

from ringgossip.config import ShareFolder
from ringgossip.config.settings import SshHost
from ringgossip.net.routes.ssh import complaint, login_of
from ringgossip.net.thread_pools import Workers
from ringgossip.node.sharing.scanning import FETCHING
from ringgossip.node.sharing.skipped import Skipped
from ringgossip.storage.disk import Signature

POLL_SECONDS = 30.0  # Delay between two rsync runs.
_MAX_BACKOFF = 900.0  # Longest delay, in seconds, before a failed rsync run is retried.
_PARTIAL = ".rsync-partial"  # holds interrupted transfers, which the next run resumes
_SOME_FAILED = (23, 24)  # rsync exit codes: some files were unreadable, or vanished
_NOISE = (
    "rsync error:",
    "rsync: connection unexpectedly closed",
    "rsync: [Receiver] write error: Broken pipe",
)


def command_of(share: ShareFolder, hosts: Sequence[SshHost]) -> list[str]:
    """Return the rsync command. The login comes from `hosts`, or else from the user's ssh configuration."""
    name, _, there = share.fetch.partition(":")
    host = next((each for each in hosts if each.node == name), None) or SshHost(node=name)
    # Let rsync filter by `match:` only if the pattern has no slash, because only then does rsync interpret it
    # as we do. Otherwise fetch all files.
    only = (
        [f"--include={share.match}", "--exclude=*"] if share.match != "*" and "/" not in share.match else []
    )
    return [
        *("rsync", "--recursive", "--times", "--secluded-args", f"--partial-dir={_PARTIAL}", "--timeout=60"),
        *("--rsh", shlex.join(login_of(host)), f"--compare-dest={share.folder.absolute()}"),
        *("--exclude=.*", "--include=*/", *only, "--prune-empty-dirs"),
        *(f"{host.host or name}:{there.rstrip('/')}/", f"{share.folder.absolute() / FETCHING}/"),
    ]


class FetchedFolder:
    """Runs rsync for one `share:` entry with `fetch:`."""

    def __init__(
        self, share: ShareFolder, hosts: Sequence[SshHost], workers: Workers, skipped: Skipped
    ) -> None:
        """Fetch failures are recorded in `skipped`."""
        self._share = share
        self._command = command_of(share, hosts)
        self._workers = workers
        self._skipped = skipped
        self._before: dict[Path, Signature] = {}

    async def run(self) -> None:
        """Fetch new files until cancelled, with exponential backoff after failures."""
        pause = POLL_SECONDS
        while True:
            why = await self._fetch()
            pause = min(2 * pause, _MAX_BACKOFF) if why else POLL_SECONDS
            self._skipped.update(self, {self._share.fetch: f"it cannot be fetched: {why}"} if why else {})
            await trio.sleep(pause)

    async def _fetch(self) -> str:
        """Run rsync once; return the error, or an empty string on success."""
        staging = self._share.folder / FETCHING
        try:
            await self._workers.call(lambda: staging.mkdir(parents=True, exist_ok=True))
            done = await trio.run_process(
                self._command, check=False, capture_stderr=True, stdout=subprocess.DEVNULL
            )
        except OSError as error:
            return f"{error.filename or 'rsync'}: {error.strerror or error}"
        why = complaint(done.stderr, _NOISE) or f"rsync ended with code {done.returncode}"
        if done.returncode in (0, *_SOME_FAILED):
            try:
                await self._workers.call(self._take)
            except OSError as error:
                return f"{error.filename}: {error.strerror or error}"
        return why if done.returncode else ""

    def _take(self) -> None:
        """Move the staged files that the last rsync run left unchanged into the shared folder. Blocks."""
        staging = self._share.folder / FETCHING
        found = {}
        for folder, _, names in os.walk(staging, topdown=False):
            for name in names if Path(folder).name != _PARTIAL else ():
                path = Path(folder, name)
                found[path] = Signature.of(path.stat())
                if self._before.get(path) == found[path]:
                    place = self._share.folder / path.relative_to(staging)
                    place.parent.mkdir(parents=True, exist_ok=True)
                    path.replace(place)
                    del found[path]
            with suppress(OSError):  # fails if the folder is not empty
                Path(folder).rmdir()
        self._before = found
