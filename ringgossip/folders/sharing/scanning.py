"""List the files of a shared folder that its `share:` entry selects, without opening them.

Symlinks are followed only within the folder, and the store checks this again when it opens a file
(`storage.inside`).
"""

import math
import os
import stat
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import filterfalse, islice
from pathlib import Path
from typing import Any, Final

from ringgossip._base.descriptors import open_fd
from ringgossip._base.folder_markers import marker_of
from ringgossip._base.paths import is_file
from ringgossip._base.progress import advanced, advancing
from ringgossip.config import ShareFolder
from ringgossip.content.names import check_artifact_name
from ringgossip.folders.sharing.selection import Selection, is_not_the_users, selection_of
from ringgossip.folders.sharing.skipped import DUCKDB_WAL, EMPTY_FOLDER, LINKED_FOLDER, MAX_SKIPPED
from ringgossip.kinds import KINDS
from ringgossip.storage.files.disk import Signature
from ringgossip.storage.files.secret_files import CREDENTIALS
from ringgossip.storage.files.sqlite_files import JOURNALS, first_bytes, is_journal, with_journal

_MAX_LINKED_FOLDERS: Final = 100  # A link may lead to a whole data set.
# A rename sets the entry's ctime and its parent's mtime one after the other, from a clock that ticks every 1
# to 10 ms. Timestamps this close together are taken to come from the same rename.
CLOCK_TICK_NS: Final = 10_000_000


@dataclass(slots=True)
class OddGames:
    """The names in a folder of games that need a decision."""

    empty: dict[str, None] = field(default_factory=dict)
    aliases: dict[str, str] = field(default_factory=dict)  # symlinks, each with its selected target
    lone_wals: dict[str, Signature] = field(default_factory=dict)  # by the name of the missing database


def reason(error: OSError | RuntimeError) -> str:
    return str(getattr(error, "strerror", None) or error)


def shared_as(shares: Iterable[ShareFolder], kind: str, path: Path) -> dict[str, Any]:
    """Return the `path`, `name` and `metadata` that the first matching entry gives a file. Blocks."""
    for share in (one for one in shares if one.kind == kind and one.folders is not True):
        top, selection = Path(os.path.realpath(share.folder)), selection_of(share)
        for real in (Path(os.path.realpath(path.parent), path.name), Path(os.path.realpath(path))):
            name = str(real.relative_to(top)) if real.is_relative_to(top) else ""
            if name and not share.as_ and selection.selects(name):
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
    links: dict[str, str] | None = None,
) -> Iterator[tuple[str, Signature]]:
    """Yield (name, stat signature) for every matching file. Blocks.

    Adds name -> inode to `renamed` for files that were just renamed into place, and name -> reason to
    `skipped` for files and folders that should be published but cannot be. Raises `OSError` if the shared
    folder itself is unreadable. Symlinks that `deliver:` made are ignored. The scan does not enter a folder
    for which `take_whole(top, name, mtime of its parent)` is true. What matches, but is left out on
    purpose, goes to `left_out`, what is unusual among games to `odd`, and the targets of the symlinks
    that travel as such to `links`.
    """
    findings = Findings(
        share=share,
        top=share.folder.resolve(strict=True),
        is_delivered=is_delivered,
        renamed={} if renamed is None else renamed,
        skipped={} if skipped is None else skipped,
        left_out={} if left_out is None else left_out,
        odd=odd,
        links={} if links is None else links,
        max_skipped=MAX_SKIPPED,
    )
    top, selection = findings.top, selection_of(share)
    pending = [""]
    while pending:
        below = pending.pop()
        try:
            # Stat before listing, so that a concurrent rename is recognised by the next scan.
            changed = (top / below).stat().st_mtime_ns
            entries = list(advancing(os.scandir(top / below)))
        except OSError as error:
            if not below:
                raise
            if not isinstance(error, FileNotFoundError | NotADirectoryError):
                findings.skip(below, f"it cannot be read: {error.strerror}")
            continue
        if below and not entries and selection.matches(below):
            if not share.sends_links:
                findings.skip(below, EMPTY_FOLDER)
            elif (signature := findings.examine_empty_folder(below)) is not None:
                yield marker_of(below), signature
        journals = (entry for entry in entries if entry.name.endswith(JOURNALS) and is_journal(entry.path))
        have_journal = {entry.name.rpartition("-")[0] for entry in journals}
        for missing in sorted(have_journal and have_journal.difference(entry.name for entry in entries)):
            findings.note_lone_wal(str(Path(below, missing)))
        for entry in entries:
            name = f"{below}/{entry.name}" if below else entry.name
            if selection.ignores(name):
                continue
            with suppress(OSError):  # `examine` reports the error.
                if entry.is_dir(follow_symlinks=False):
                    if take_whole is None or not take_whole(top, name, changed):
                        pending.append(name)
                    continue
            has_journal = entry.name in have_journal
            signature = findings.examine(
                name, is_link=entry.is_symlink(), has_journal=has_journal, changed=changed
            )
            if signature is not None:
                yield name, signature


@dataclass(kw_only=True)
class Findings:
    """Examines single files for one `share:` entry, and notes what `scan_folder` describes. Methods block."""

    share: ShareFolder
    top: Path
    is_delivered: Callable[[Path], bool] | None
    renamed: dict[str, int]
    skipped: dict[str, str] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    odd: OddGames | None
    links: dict[str, str] = field(default_factory=dict)
    max_skipped: float = math.inf

    def __post_init__(self) -> None:
        self._selection = selection_of(self.share)

    def skip(self, name: str, why: str) -> None:
        names = self.left_out if why in (EMPTY_FOLDER, LINKED_FOLDER) else self.skipped
        if len(names) < self.max_skipped:
            names[name] = why

    def forget(self, name: str) -> None:
        """Drop the notes on a name, before it is examined again."""
        self.skipped.pop(name, None)
        self.left_out.pop(name, None)
        self.links.pop(name, None)
        if self.odd is not None:
            self.odd.empty.pop(name, None)
            self.odd.aliases.pop(name, None)
            self.odd.lone_wals.pop(name, None)

    def examine(
        self, name: str, *, is_link: bool, has_journal: bool, changed: int | None = None
    ) -> Signature | None:
        """Return the signature of a file that the entry publishes. `changed` is its folder's mtime."""
        advanced()
        share, top, path = self.share, self.top, f"{self.top}/{name}"
        matches = self._selection.matches(name) and not is_journal(path)
        if share.folders is True and not (matches and os.path.isdir(path)):  # noqa: PTH112
            return None
        if not matches and not is_link:
            return None
        if (
            is_link
            and self.is_delivered is not None
            and leads_out(path, top)
            and self.is_delivered(top / name)
        ):
            return None  # A link within the folder is a program's, even in the place of a delivery.
        if matches and name in self._selection.credentials:
            self.left_out[name] = CREDENTIALS  # also a link that leads out of the folder
            return None
        if is_link and matches and share.sends_links and (link := self._examine_link(name)):
            return link
        found, why = _examine(path, name, top, matches=matches, is_link=is_link)
        if why is not None:
            self.skip(name, why)
        if found is None:
            return None
        if why := self._why_left_out(name, path, is_link=is_link):
            self.left_out[name] = why
            return None
        if not found.st_size and KINDS[share.kind].has_games:
            if self.odd is not None:
                self.odd.empty[name] = None
            return None
        if self.odd is not None and is_link:
            self.odd.aliases.update(_alias(share, self._selection, top, name))
        signature = Signature.of(found)
        self._note_rename(name, signature, changed)
        return with_journal(signature, path) if has_journal or is_link else signature

    def examine_empty_folder(self, name: str) -> Signature | None:
        """Return the signature of an empty folder's marker."""
        if why := check_artifact_name(marker_of(name)):
            self.skip(marker_of(name), why)
            return None
        with suppress(OSError):
            return Signature.of((self.top / name).lstat())._replace(size=0)
        return None

    def _examine_link(self, name: str) -> Signature | None:
        """Return the signature of a symlink that travels as one, and note its target."""
        try:
            signature = Signature.of((self.top / name).lstat())
            target = _inner_target(self.top, name)
        except OSError:
            return None
        if check_artifact_name(name) or check_artifact_name(target):
            return None
        if is_file(self.top / name) and not self._selection.selects(target):
            return None  # Readers lack that file, so they get its content under the link's name.
        self.links[name] = target
        return signature

    def _why_left_out(self, name: str, path: str, *, is_link: bool) -> str:
        """Return why a file that `match:` selects stays on this machine; empty if it is sent."""
        if is_link and os.path.relpath(os.path.realpath(path), self.top) in self._selection.credentials:
            return CREDENTIALS
        if name.endswith(".wal") and first_bytes(path.removesuffix(".wal"), 12)[8:] == b"DUCK":
            return DUCKDB_WAL
        return ""

    def _note_rename(self, name: str, signature: Signature, changed: int | None) -> None:
        if signature.ctime <= signature.mtime:
            # The file's last change was a write. Forget the rename, so a later chmod is not taken for one.
            self.renamed.pop(name, None)
        elif not KINDS[self.share.kind].has_games:  # Games do not wait until they are finished.
            with suppress(OSError):
                changed = (self.top / name).parent.stat().st_mtime_ns if changed is None else changed
                if abs(signature.ctime - changed) < CLOCK_TICK_NS:
                    self.renamed[name] = signature.inode

    def note_lone_wal(self, name: str) -> None:
        """Note the WAL of a selected database that does not exist, unless that WAL is empty."""
        selection = self._selection
        if (
            self.odd is None
            or not selection.matches(name)
            or any(map(selection.ignores, (name, f"{name}-wal")))
        ):
            return
        with suppress(OSError):
            wal = (self.top / f"{name}-wal").stat()
            if wal.st_size and stat.S_ISREG(wal.st_mode):
                self.odd.lone_wals[name] = Signature.of(wal)


def _alias(share: ShareFolder, selection: Selection, top: Path, link: str) -> Iterator[tuple[str, str]]:
    """Yield a symlink with its target, if that is published under its own name."""
    target = os.path.relpath(os.path.realpath(top / link), top)
    if share.as_ or not selection.matches(target) or selection.ignores_any(target):
        return
    if not check_artifact_name(target):
        yield link, target


def _inner_target(top: Path, link: str) -> str:
    """Return a symlink's target relative to `top`, which begins with `..` if it leads out. Blocks."""
    real = os.path.realpath(top / link)
    if not Path(real).is_relative_to(top):
        return ".."
    # `current -> v2 -> 2027-01` keeps both links, unless only the resolved path stays inside.
    written = os.path.normpath((top / link).parent / (top / link).readlink())
    is_exact = Path(written).is_relative_to(top) and os.path.realpath(written) == real
    return os.path.relpath(written if is_exact else real, top)


def leads_out(link: str, top: Path) -> bool:
    """Return whether a symlink leads out of a folder, whose path is resolved. Blocks."""
    try:  # A trainer's folder has a link for each delivery, and `realpath` takes a call for each component.
        with open_fd(link, os.O_PATH | os.O_CLOEXEC) as fd:
            target = os.readlink(f"/proc/self/fd/{fd}")  # noqa: PTH115
    except OSError, AttributeError:  # The link is broken, or this is not Linux.
        target = os.path.realpath(link)
    return not f"{target}/".startswith(f"{top}/".replace("//", "/"))


def _examine(
    path: str, name: str, top: Path, *, matches: bool, is_link: bool
) -> tuple[os.stat_result | None, str | None]:
    """Return (stat, None) for a publishable file, (None, reason) to skip it, or (None, None) to ignore it."""
    try:
        found = os.stat(path)  # noqa: PTH116  A scan may have 200,000 files.
        is_folder = stat.S_ISDIR(found.st_mode)
        if not is_folder and not (matches and stat.S_ISREG(found.st_mode)):
            return None, None
        if is_link and not Path(path).resolve(strict=True).is_relative_to(top):
            return None, "it is a link that leads out of the shared folder"
    except FileNotFoundError:
        return None, "it is a broken symlink" if matches and is_link else None
    except (OSError, RuntimeError) as error:  # a symlink loop raises RuntimeError
        return None, f"it cannot be read: {reason(error)}" if matches else None
    if is_folder:
        return None, LINKED_FOLDER if matches else None
    why = check_artifact_name(name)
    return (None, why) if why else (found, None)


def ignored_by_all(shares: Collection[ShareFolder]) -> list[Path]:
    """Return some of the files and folders that an entry ignores, and that no other one takes. Blocks."""

    def is_taken(path: Path) -> bool:
        above = (share for share in shares if path.is_relative_to(share.folder))
        names = ((selection_of(share), str(path.relative_to(share.folder))) for share in above)
        return any(
            name == "." or (not selection.ignores_any(name) and (selection.matches(name) or path.is_dir()))
            for selection, name in names
        )

    ignored = (path for share in shares for path in _ignored_by_name(share))
    return list(islice(filterfalse(is_taken, ignored), MAX_SKIPPED))


def _ignored_by_name(share: ShareFolder) -> Iterator[Path]:
    """Yield the files and folders that `match:` may select, but that are excluded or temporary. Blocks."""
    selection = selection_of(share)
    for top, folders, files in advancing(os.walk(share.folder)):
        below = "".join(f"{part}/" for part in Path(top).relative_to(share.folder).parts)
        ignored = {name for name in (*folders, *files) if selection.ignores(below + name)}
        listed = [name for name in files if name in ignored and selection.matches(below + name)]
        listed += [name for name in folders if name in ignored and selection.may_match_below(below + name)]
        yield from (Path(top, name) for name in listed if not is_not_the_users(name))
        folders[:] = [name for name in folders if name not in ignored]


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
