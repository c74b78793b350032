"""List the files of a shared folder that its `share:` entry selects, without opening them.

Symlinks are followed only within the folder, and the store checks this again when it opens a file
(`storage.inside`).
"""

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Any, Final

from ringgossip.config import ShareFolder
from ringgossip.content.metadata import check_artifact_name
from ringgossip.filters import Globs
from ringgossip.kinds import KINDS
from ringgossip.node.sharing.selection import Selection
from ringgossip.node.sharing.skipped import EMPTY_FOLDER, LINKED_FOLDER, MAX_SKIPPED
from ringgossip.storage.files.disk import Signature
from ringgossip.storage.files.sqlite_files import JOURNAL_SUFFIXES

_JOURNALS: Final = ("-wal", "-journal")  # A commit ends with a change to one of these.
_MAX_LINKED_FOLDERS: Final = 100  # A link may lead to a whole data set.
# A rename sets the entry's ctime and its parent's mtime one after the other, from a clock that ticks every 1
# to 10 ms. Timestamps this close together are taken to come from the same rename.
CLOCK_TICK_NS: Final = 10_000_000


@dataclass(slots=True)
class OddGames:
    """The names in a folder of games that need a decision, or a watch."""

    folders: list[str] = field(default_factory=list)  # all that were listed
    empty: list[str] = field(default_factory=list)
    aliases: dict[str, str] = field(default_factory=dict)  # symlinks, each with its selected target
    lone_wals: dict[str, Signature] = field(default_factory=dict)  # by the name of the missing database


def reason(error: OSError | RuntimeError) -> str:
    return str(getattr(error, "strerror", None) or error)


def selection_of(share: ShareFolder) -> Selection:
    """Return the compiled patterns of a `share:` entry."""
    return _compiled(share.match, share.exclude)


@lru_cache(maxsize=256)  # Each scan needs them, and compiling takes longer than scanning a small folder.
def _compiled(match: Globs, exclude: tuple[str, ...]) -> Selection:
    return Selection(match, exclude)


def shared_as(shares: Iterable[ShareFolder], kind: str, path: Path) -> dict[str, Any]:
    """Return the `path`, `name` and `metadata` that the first matching entry gives a file. Blocks."""
    for share in (one for one in shares if one.kind == kind and one.folders is not True):
        top, selection = Path(os.path.realpath(share.folder)), selection_of(share)
        for real in (Path(os.path.realpath(path.parent), path.name), Path(os.path.realpath(path))):
            name = str(real.relative_to(top)) if real.is_relative_to(top) else ""
            if name and not share.as_ and selection.matches(name) and not selection.ignores_any(name):
                return {"path": str(share.folder / name), "name": name, "metadata": dict(share.metadata)}
    return {}


def scan_folder(
    share: ShareFolder,
    renamed: dict[str, int] | None = None,
    skipped: dict[str, str] | None = None,
    is_delivered: Callable[[Path], bool] | None = None,
    take_whole: Callable[[Path, str, int], bool] | None = None,
    left_out: dict[str, str] | None = None,
    odd: OddGames | None = None,
) -> Iterator[tuple[str, Signature]]:
    """Yield (name, stat signature) for every matching file. Blocks.

    Adds name -> inode to `renamed` for files that were just renamed into place, and name -> reason to
    `skipped` for files and folders that should be published but cannot be. Raises `OSError` if the shared
    folder itself is unreadable. Symlinks that `deliver:` made are ignored. The scan does not enter a folder
    for which `take_whole(top, name, mtime of its parent)` is true. Matching folders that are empty or
    symlinks go to `left_out`, and what is unusual among games to `odd`.
    """
    top = share.folder.resolve(strict=True)
    selection = selection_of(share)
    pending = [""]

    def skip(name: str, why: str) -> None:
        names = left_out if why in (EMPTY_FOLDER, LINKED_FOLDER) else skipped
        if names is not None and len(names) < MAX_SKIPPED:
            names[name] = why

    while pending:
        below = pending.pop()
        try:
            # Stat before listing, so that a concurrent rename is recognised by the next scan.
            changed = (top / below).stat().st_mtime_ns
            entries = list(os.scandir(top / below))
        except OSError as error:
            if not below:
                raise
            if not isinstance(error, FileNotFoundError | NotADirectoryError):
                skip(below, f"it cannot be read: {error.strerror}")
            continue
        if odd is not None:
            odd.folders.append(below)
        if below and not entries and selection.matches(below):
            skip(below, EMPTY_FOLDER)
        have_journal = {entry.name.rpartition("-")[0] for entry in entries if entry.name.endswith(_JOURNALS)}
        if odd is not None and have_journal:
            missing = have_journal.difference(entry.name for entry in entries)
            odd.lone_wals.update(_lone_wals(selection, top, (str(Path(below, name)) for name in missing)))
        for entry in entries:
            name = f"{below}/{entry.name}" if below else entry.name
            if selection.ignores(name):
                continue
            with suppress(OSError):  # `_examine` reports the error below.
                if entry.is_dir(follow_symlinks=False):
                    if take_whole is None or not take_whole(top, name, changed):
                        pending.append(name)
                    continue
            matches = not entry.name.endswith(JOURNAL_SUFFIXES) and selection.matches(name)
            if share.folders is True and not (matches and os.path.isdir(entry)):  # noqa: PTH112
                continue
            if not matches and not entry.is_symlink():
                continue
            if is_delivered is not None and _leads_out(entry, top) and is_delivered(top / name):
                continue  # A link within the folder is a program's, even in the place of a delivery.
            found, why = _examine(entry, name, top, matches)
            if why is not None:
                skip(name, why)
            elif found is not None and not found.st_size and KINDS[share.kind].has_games:
                if odd is not None:
                    odd.empty.append(name)
            elif found is not None:
                if odd is not None and entry.is_symlink():
                    odd.aliases.update(_alias(share, selection, top, name))
                signature = Signature.of(found)
                if renamed is None:
                    pass
                elif signature.ctime <= signature.mtime:
                    # The file's last change was a write. Forget the rename, so a later chmod is not taken for
                    # one.
                    renamed.pop(name, None)
                elif abs(signature.ctime - changed) < CLOCK_TICK_NS:
                    renamed[name] = signature.inode
                may_have_journal = entry.name in have_journal or entry.is_symlink()
                yield name, _with_journal(signature, entry.path) if may_have_journal else signature


def _alias(share: ShareFolder, selection: Selection, top: Path, link: str) -> Iterator[tuple[str, str]]:
    """Yield a symlink with its target, if that is published under its own name."""
    target = os.path.relpath(os.path.realpath(top / link), top)
    if share.as_ or not selection.matches(target) or selection.ignores_any(target):
        return
    if not check_artifact_name(target):
        yield link, target


def _lone_wals(selection: Selection, top: Path, missing: Iterable[str]) -> Iterator[tuple[str, Signature]]:
    for name in sorted(missing):
        with suppress(OSError):
            wal = Signature.of((top / f"{name}-wal").stat())
            if (
                wal.size
                and selection.matches(name)
                and not any(map(selection.ignores, (name, f"{name}-wal")))
            ):
                yield name, wal


def _leads_out(entry: "os.DirEntry[str]", top: Path) -> bool:
    return entry.is_symlink() and not Path(os.path.realpath(entry)).is_relative_to(top)


def _examine(
    entry: "os.DirEntry[str]", name: str, top: Path, matches: bool
) -> tuple[os.stat_result | None, str | None]:
    """Return (stat, None) for a publishable file, (None, reason) to skip it, or (None, None) to ignore it."""
    try:
        found = entry.stat()
        is_folder = stat.S_ISDIR(found.st_mode)
        if not is_folder and not (matches and stat.S_ISREG(found.st_mode)):
            return None, None
        if entry.is_symlink() and not Path(entry.path).resolve(strict=True).is_relative_to(top):
            return None, "it is a link that leads out of the shared folder"
    except FileNotFoundError:
        return None, "it is a broken symlink" if matches and entry.is_symlink() else None
    except (OSError, RuntimeError) as error:  # a symlink loop raises RuntimeError
        return None, f"it cannot be read: {reason(error)}" if matches else None
    if is_folder:
        return None, LINKED_FOLDER if matches else None
    why = check_artifact_name(name)
    return (None, why) if why else (found, None)


def selected_among(share: ShareFolder, skipped: Iterable[str]) -> list[str]:
    """Return the skipped names, without the folders and links that hide nothing that is selected. Blocks."""
    selection = selection_of(share)

    def hides_files(name: str) -> bool:
        if not (share.folder / name).is_symlink():
            return name != "lost+found" and selection.may_match_below(name)  # It cannot be read.
        folders = islice(os.walk(share.folder / name), _MAX_LINKED_FOLDERS)
        paths = (f"{Path(top).relative_to(share.folder)}/{one}" for top, _, files in folders for one in files)
        return any(selection.matches(path) and not selection.ignores_any(path) for path in paths)

    return [
        name
        for name in skipped
        if name[-1:] in ("", "/") or not os.path.isdir(share.folder / name) or hides_files(name)  # noqa: PTH112
    ]


def _with_journal(database: Signature, path: str) -> Signature:
    real = os.path.realpath(path)  # Journals are next to the real file, not next to a symlink to it.
    for suffix in _JOURNALS:
        with suppress(OSError):
            return database.with_wal(Signature.of(Path(f"{real}{suffix}").stat()))
    return database
