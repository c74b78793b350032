"""Remember the folders that a restart has dropped, and report what is not sent or delivered because of that.

Such a restart is usually a mistake: forgotten flags, or relative ones in another working folder. The peer
does not publish from a folder that it was not given, but `status` warns and `drain` fails while one has a
file that no version covers. `_is_remembered` says for how long.

Each training run may have a new folder, with the same names as the last. So while the peer shares something,
a dropped folder without games counts only with the files that were written after it was dropped.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.clock import wall_time
from ringgossip._base.locations import FolderFlag, last_command, last_folder_flags
from ringgossip._base.log import log
from ringgossip._base.text import names_text, quoted
from ringgossip.config import PeerConfig, ShareFolder
from ringgossip.content.record import Record
from ringgossip.errors import UsageError
from ringgossip.filters import globs_of
from ringgossip.folders.sharing.scanning import scan_folder
from ringgossip.folders.sharing.skipped import MAX_LISTED
from ringgossip.identity.files import PUBLIC, write_atomic
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.runtime.engine import Engine
from ringgossip.storage.published.sources import is_missing

SHARED_FOLDERS: Final = "shared_folders.json"  # in the data folder
SCAN_INTERVAL = 5.0
_MAX_SCAN_DUTY: Final = 0.05
_MAX_FOLDERS: Final = 100


class DroppedFolders:
    """The folders that an earlier run had, and this one lacks."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._shares: dict[ShareFolder, int] = {}  # when each was dropped, in Unix milliseconds
        self._deliveries: list[FolderFlag] = []
        self._started_at = int(1000 * wall_time())
        self._unsent: dict[ShareFolder, list[str]] = {}
        self._restart = "restart the peer with its earlier `share:`"

    def load(self) -> None:
        """Compare this run's folders with those of earlier runs, and store both. Blocks."""
        config = self._engine.config
        stored = _stored(config.data)
        remembered = islice((share for share in stored if _is_remembered(share, config)), _MAX_FOLDERS)
        self._shares = {share: stored[share] or self._started_at for share in remembered}
        flags = last_folder_flags(config.data)
        if config.names_folders:
            _store(config.data, [*config.share, *self._shares], self._shares)
            self._restart = "restart the peer with that folder in --share or --mirror"
        elif flags:
            self._restart = f"restart the peer with `{quoted(*last_command(config.data))}`"
            self._deliveries = [flag for flag in flags if flag.key == "deliver"]
        for share in self._shares:
            if not self._may_be_finished(share):
                log.warning("%s is no longer shared: %s", share.folder, self._restart)

    async def run(self) -> None:
        """Keep `problems` current."""
        while self._shares:
            began = trio.current_time()
            await self.scan()
            await trio.sleep(max(SCAN_INTERVAL, (trio.current_time() - began) / _MAX_SCAN_DUTY))

    async def scan(self) -> list[str]:
        """Return the paths of the files that are not published as they are now."""
        for share in self._shares:
            try:
                files = await self._engine.pools.folders.call(partial(_write_times, share))
            except FileNotFoundError:
                self._unsent[share] = []
            except OSError, RuntimeError:  # An unreadable folder may hold anything.
                self._unsent[share] = [] if self._may_be_finished(share) else ["."]
            else:
                if self._may_be_finished(share):
                    files = {name: at for name, at in files.items() if at // 10**6 > self._shares[share]}
                unsent = (name for name in files if not self._is_published(share, name, files[name]))
                self._unsent[share] = sorted(islice(unsent, MAX_LISTED))
        return [str(share.folder / name) for share, names in self._unsent.items() for name in names]

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each folder that had unsent files at the last scan, or misses new ones."""
        for share, names in self._unsent.items():
            if names:
                yield problem(
                    "not_published",
                    f"{share.folder} is no longer shared, and has unsent data in {names_text(names)}",
                    f"{self._restart}; or, to forget the folder, with `share: []` in node.yaml",
                )
        for flag in self._deliveries:
            if self._may_miss_news(flag.kind):
                yield problem(
                    "delivery_incomplete",
                    f"new {flag.kind} are no longer delivered to {flag.folder}: this run names no folder",
                    f"{self._restart}; or, to forget the folder, with `share: []` in node.yaml",
                )

    def _may_be_finished(self, share: ShareFolder) -> bool:
        return bool(self._engine.config.share) and not KINDS[share.kind].has_games

    def _may_miss_news(self, kind: str) -> bool:
        query = self._engine.core.query
        if kind not in query.kinds:  # The user's name went with its folder, so this run hears nothing of it.
            return True
        return any(map(self._is_news, query.listed(kind)))

    def _is_news(self, record: Record) -> bool:
        return record.origin != self._engine.core.name and record.attrs.published_at >= self._started_at

    def _is_published(self, share: ShareFolder, name: str, written_ns: int) -> bool:
        if share.kind not in self._engine.core.query.kinds:
            return False  # The user's name went with its folder, so this run has no records of it.
        folders = [f"{parent}/" for parent in Path(name).parents[:-1]]
        names = [share.as_, f"{share.as_}/"] if share.as_ else [name, *folders]
        records = (record for name in names for record in self._engine.core.query.named(share.kind, name))
        return any(self._covers(record, name, written_ns) for record in records)

    def _covers(self, record: Record, name: str, written_ns: int) -> bool:
        if record.origin != self._engine.core.name:
            return written_ns == record.attrs.modified_ns  # A delivery has the mtime of its source.
        if record.withdrawn:
            return written_ns // 10**6 <= record.attrs.published_at
        if record.name != name or KINDS[record.kind].live:
            return written_ns <= record.attrs.modified_ns  # That is the latest mtime of several files.
        return written_ns == record.attrs.modified_ns


def _is_remembered(earlier: ShareFolder, config: PeerConfig) -> bool:
    """Return whether a run with this configuration may have dropped an earlier folder by accident. Blocks."""
    if config.declares_shares:
        return False
    if not config.share:
        return True
    folder = Path(os.path.realpath(earlier.folder))
    is_in_use = any(Path(os.path.realpath(used)).is_relative_to(folder) for used in config.folders)
    if is_in_use and not KINDS[earlier.kind].has_games:
        return False  # Its new files are deliveries, or belong to a shared subfolder.
    is_shared = any(folder.is_relative_to(os.path.realpath(share.folder)) for share in config.share)
    return not is_shared and not is_missing(str(folder))


def _write_times(share: ShareFolder) -> dict[str, int]:
    """Return when each file, or its WAL, was last written. Blocks."""
    times = {}
    for name, signature in scan_folder(share):
        times[name] = signature.mtime
        with suppress(OSError):
            wal = Path(f"{(share.folder / name).resolve()}-wal").stat()
            if wal.st_size:  # A reader creates an empty one.
                times[name] = max(signature.mtime, wal.st_mtime_ns)
    return times


# --- the file -------------------------------------------------------------------------------------


def _store(data: Path, shares: list[ShareFolder], dropped_at: Mapping[ShareFolder, int]) -> None:
    """Write which files each entry selects. Those of `fetch:` are copies, and sidecars have no records."""
    rows = [
        {
            "kind": share.kind,
            "folder": str(share.folder.absolute()),
            "match": _file_globs(share),
            "exclude": [*share.exclude, *(f"*{suffix}" for suffix in share.sidecars)],
            "as": share.as_.removesuffix("/"),
            "dropped_at": dropped_at.get(share, 0),
        }
        for share in shares
        if not share.fetch
    ]
    file = data.absolute() / SHARED_FOLDERS
    try:
        write_atomic(file, json.dumps(rows).encode(), PUBLIC)
    except OSError as error:  # A full disk must not prevent startup.
        log.warning("%s cannot be written: %s", file, error.strerror)


def _file_globs(share: ShareFolder) -> list[str]:
    """Return globs for all files of an entry, also those inside folders that are one version each."""
    globs = list(globs_of(share.match))
    if share.folders is True:
        return [f"{glob.removesuffix('/')}/*" for glob in globs]
    folders = globs_of(share.folders or share.match) if share.has_folders else ()
    return globs + [f"{glob.removesuffix('/')}/*" for glob in folders]


def _stored(data: Path) -> dict[ShareFolder, int]:
    """Return the folders of earlier runs, and when each was dropped; 0 if the last run had it."""
    try:
        rows = json.loads((data / SHARED_FOLDERS).read_bytes())
    except OSError, ValueError:  # Without that list, the flags of the last run still show the folders.
        flags = last_folder_flags(data)
        rows = [{"kind": flag.kind, "folder": flag.folder} for flag in flags if flag.key == "share"]
    shares = {}
    for row in rows:
        with suppress(UsageError):  # It has a kind that only the earlier program registered.
            share = ShareFolder(
                kind=row["kind"],
                folder=Path(row["folder"]),
                match=tuple(row.get("match", ["*"])),
                exclude=tuple(row.get("exclude", [])),
                as_=row.get("as", ""),
            )
            shares[share] = row.get("dropped_at", 0)
    return shares
