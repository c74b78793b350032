"""Copy finished files from a machine without a peer into a shared folder, which publishes them.

They are published under this node's name, because the remote machine signs nothing. Each poll lists the
remote folder, and downloads what is new into a staging folder. A file, or with `folders: true` a whole
folder, moves into the shared folder when the next poll lists it unchanged. What has vanished by then is
deleted from the staging folder.
"""

import os
import posixpath
import stat
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import contains
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.backoff import Backoff
from ringgossip._base.durable import sync_file
from ringgossip.config import ShareFolder
from ringgossip.config.settings import SshHost
from ringgossip.content.checkpoints import ORBAX_FILE
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.names import check_artifact_name
from ringgossip.errors import OperationFailed
from ringgossip.folders.sharing.rsync import Remote, Rsync, Tree, parse_listing
from ringgossip.folders.sharing.selection import RESERVED, is_one_version, selection_of
from ringgossip.folders.sharing.skipped import MAX_SKIPPED, Skipped
from ringgossip.net.thread_pools import Workers
from ringgossip.storage.files.disk import exchange
from ringgossip.storage.files.folders import remove_all

FETCHING: Final = f"{RESERVED}-fetching"  # holds one staging folder for each `fetch:` entry
POLL_SECONDS = 30.0
# A listing shows whole seconds. After this pause, a further write gives a file another mtime than it listed.
MTIME_SECONDS = 1.0
_MAX_BACKOFF: Final = 900.0
_ABANDONED_SECONDS: Final = 7 * 86400  # A staging folder that is unused this long belongs to a removed entry.
_MAX_LINK_DEPTH: Final = 8

# What is published as one version, by path: a file or a folder, with its files by their paths.
Items = dict[str, dict[str, Remote]]


def select(share: ShareFolder, tree: Tree, errors: Sequence[str]) -> tuple[Items, dict[str, str]]:
    """Return what `share` selects from a listing, and path -> reason for what cannot be fetched."""
    selection, items, refused = selection_of(share), Items(), dict[str, str]()

    def item_of(path: str) -> str | None:
        steps = path.split("/")
        for count in range(1, len(steps)) if share.has_folders else ():
            if steps[count - 1].startswith("."):
                return None
            item = "/".join(steps[:count])
            if is_one_version(share, item, partial(contains, tree.files, f"{item}/{ORBAX_FILE}")):
                return None if selection.ignores_any(item) else item
        is_single = share.folders is not True and not steps[-1].startswith(".") and selection.matches(path)
        return path if is_single and not selection.ignores_any(path) else None

    for path in (*tree.files, *tree.links):
        main = _main_file(share, path)
        if (item := item_of(main)) is None or (main not in tree.files and main not in tree.links):
            continue
        item = path if item == main else item
        target = _resolve(tree, path)
        if target in tree.files:
            items.setdefault(item, {})[path] = tree.files[target]
        elif item != path or target not in tree.folders:
            refused[item] = f"{path} is a link that leads to no file in the fetched folder"
    for item, files in items.items():
        if why := check_artifact_name(item):
            refused[item] = why
        elif any(step in ("", ".", "..") for path in files for step in path.split("/")):
            refused[item] = "rsync lists a path that leaves it"
        elif item not in files and (error := next((one for one in errors if _names(one, item)), None)):
            refused[item] = error  # The listing may lack some of its files.
    return {item: files for item, files in items.items() if item not in refused}, refused


def _main_file(share: ShareFolder, path: str) -> str:
    """Return the file that `path` is a sidecar of; otherwise `path`."""
    return next((path.removesuffix(suffix) for suffix in share.sidecars if path.endswith(suffix)), path)


def _names(error: str, folder: str) -> bool:
    """Return whether an error of rsync names a path in this folder."""
    return any(f"{before}{folder}{after}" in error for before in '/"' for after in '/"')


def _resolve(tree: Tree, path: str) -> str:
    """Follow symlinks within a listing; the result is no path of the listing if they lead elsewhere."""
    for _ in range(_MAX_LINK_DEPTH):
        target = tree.links.get(path)
        if target is None:
            break
        if not target.startswith("/"):
            path = posixpath.normpath(posixpath.join(posixpath.dirname(path), target))
            continue
        # The remote folder's real path is unknown, so take the longest ending that is listed. If that is
        # wrong, the download differs from the listing and is not used.
        steps = posixpath.normpath(target).split("/")
        tails = ("/".join(steps[first:]) for first in range(1, len(steps)))
        listed = (tail for tail in tails if tail in tree.files or tail in tree.links or tail in tree.folders)
        path = next(listed, "")
    return path


def _holds(folder: Path, files: Mapping[str, Remote]) -> bool:
    """Return whether `folder` has all these files, with their sizes and mtimes."""
    for path, remote in files.items():
        try:
            found = (folder / path).lstat()
        except OSError:
            return False
        if not stat.S_ISREG(found.st_mode) or (found.st_size, found.st_mtime_ns // 10**9) != remote:
            return False
    return True


class Staging:
    """The downloads of one `fetch:` entry that are not known to be finished. All methods block."""

    def __init__(self, share: ShareFolder) -> None:
        self._share = share
        self.folder = share.folder.absolute()
        entry = repr((share.kind, share.fetch, share.match, share.exclude, share.folders or False))
        self.path = self.folder / FETCHING / hash_bytes(os.fsencode(entry)).hex()[:16]
        self._before: Items = {}

    def advance(self, items: Items, refused: dict[str, str]) -> list[str]:
        """Process one listing; return the files to download. Adds errors of single items to `refused`."""
        self.path.mkdir(parents=True, exist_ok=True)
        new = {item: files for item, files in items.items() if not _holds(self.folder, files)}
        self._prune({path for files in new.values() for path in files})
        before, self._before = self._before, new
        wanted: list[str] = []
        # Oldest first, which is the order in which `as:` publishes them. A sidecar follows its file.
        for item in sorted(new, key=lambda item: (max(one.mtime for one in new[item].values()), item)):
            files, main = new[item], _main_file(self._share, item)
            if before.get(item) != files or not _holds(self.path, files):
                wanted += files
                continue
            if main != item and (main not in items or not _holds(self.folder, items[main])):
                continue
            try:
                self._move_in(item, files)
            except OSError as error:
                refused[item] = f"{self.folder / item} cannot be written: {error.strerror}"
        return wanted

    def _prune(self, keep: set[str]) -> None:
        """Delete all staged files but these, and abandoned staging folders."""
        for folder, _, names in os.walk(self.path, topdown=False):
            below = Path(folder).relative_to(self.path)
            for name in names:
                if str(below / name) not in keep:
                    (self.path / below / name).unlink()
            if below.parts:
                with suppress(OSError):  # It is not empty.
                    Path(folder).rmdir()
        os.utime(self.path)
        for other in self.path.parent.iterdir():
            with suppress(OSError):
                if other.lstat().st_ctime < time.time() - _ABANDONED_SECONDS:
                    remove_all(other)

    def _move_in(self, item: str, files: Mapping[str, Remote]) -> None:
        staged, target = self.path / item, self.folder / item
        for path in files:  # After a power failure, size and mtime must not vouch for lost data.
            with (self.path / path).open("rb") as file:
                sync_file(file.fileno())
        target.parent.mkdir(parents=True, exist_ok=True)
        if not (staged.is_dir() and target.is_dir()):
            staged.replace(target)
        elif exchange(staged, target):
            remove_all(staged)
        else:
            old = target.rename(self.path / f"{RESERVED}-old")
            staged.rename(target)
            remove_all(old)


class FetchedFolder:
    """Polls the remote folder of one `share:` entry with `fetch:`."""

    def __init__(
        self, share: ShareFolder, hosts: Sequence[SshHost], workers: Workers, skipped: Skipped
    ) -> None:
        """Fetch failures are recorded in `skipped`."""
        self._share = share
        self._rsync = Rsync(share.fetch, hosts)
        self._staging = Staging(share)
        self._workers = workers
        self._skipped = skipped

    async def run(self) -> None:
        """Poll until cancelled. Backs off only while rsync fails as a whole."""
        backoff = Backoff(2 * POLL_SECONDS, _MAX_BACKOFF)
        while True:
            try:
                problems, pause = await self.poll(), POLL_SECONDS
                backoff.reset()
            except (OperationFailed, OSError) as error:
                problems, pause = {self._share.fetch: f"it cannot be fetched: {error}"}, backoff.failed()
            self._skipped.update(self, problems)
            await trio.sleep(pause)

    async def poll(self) -> dict[str, str]:
        """List, move in what is finished and download the rest; return source -> reason for each problem."""
        share, staging = self._share, self._staging
        output, errors = await self._rsync.list(hidden=share.has_folders)
        items, refused = await self._workers.call(lambda: select(share, parse_listing(output), errors))
        wanted = await self._workers.call(lambda: staging.advance(items, refused))
        if wanted:
            await trio.sleep(MTIME_SECONDS)
            failed = await self._rsync.download(wanted, staging.path, staging.folder)
            # A file that vanished since the listing is no problem.
            errors = [*errors, *(one for one in failed if "No such file or directory" not in one)]
        problems = {share.fetch: errors[0]} if errors else {}
        for item in sorted(refused)[:MAX_SKIPPED]:
            problems[f"{share.fetch.rstrip('/')}/{item}"] = refused[item]
        if len(errors) > 1:
            problems[share.fetch] += f"; and {len(errors) - 1} more"
        return {source: f"it cannot be fetched: {why}" for source, why in problems.items()}
