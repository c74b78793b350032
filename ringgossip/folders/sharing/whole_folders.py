"""Scan the subfolders of a shared folder that are published as one version each.

Each is scanned with all its files. It need not settle if it was renamed into place, or if its newest file is
Orbax's commit file or the top-level `.metadata` of torch.distributed.checkpoint. A complete Hugging Face
index or a `.metadata` in a subfolder is not enough: the Trainer writes the optimizer state after them. In a
mirror, a checkpoint need not settle once it has the files of another one, and its last file is the newest.
"""

import os
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from posixpath import basename, dirname

from ringgossip._base.paths import exists
from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.content.checkpoints import ORBAX_COMMIT, ORBAX_FILE, is_step_folder, last_file
from ringgossip.content.folders import Entry
from ringgossip.content.kinds.distcp import FIRST_SHARD, METADATA, may_span_machines
from ringgossip.content.names import check_artifact_name
from ringgossip.content.order import folders_above, pattern_of
from ringgossip.errors import ArtifactRefused
from ringgossip.filters import is_excluded
from ringgossip.folders.rules.sharing.settling import ScannedFolder
from ringgossip.folders.sharing.file_formats import DATABASES, has_checkpoint_format
from ringgossip.folders.sharing.listing import FolderTree
from ringgossip.folders.sharing.scanning import CLOCK_TICK_NS
from ringgossip.folders.sharing.selection import (
    excluded_inside,
    is_one_version,
    leads_to_excluded,
    selection_of,
)
from ringgossip.folders.sharing.skipped import EMPTY_FOLDER, LINKED_FOLDER
from ringgossip.folders.sharing.touches import was_touched
from ringgossip.kinds import KINDS
from ringgossip.storage.files.folders import combine_signatures, excluded_files, list_source, scan
from ringgossip.storage.files.secret_scopes import area_of
from ringgossip.storage.files.sqlite_files import is_database_file


class FoundFolders:
    """The whole subfolders of one `share:`. A scan offers each folder to `take`, and then calls `finish`."""

    def __init__(self, share: ShareFolder, is_delivered: Callable[[Path], bool]) -> None:
        self.found: dict[str, ScannedFolder] = {}  # as of the last scan
        self.in_pieces: Collection[str] = ()  # Folders with files that are listed singly stay that way.
        self.stay_whole: set[str] = set()  # So do folders that are listed whole, and former symlinks.
        self.links: dict[str, str] = {}  # the symlinks that travel as links, each with its latest target
        self.joint_patterns: Collection[str] = ()  # of the steps that several machines save
        self.still_saving: set[str] = set()  # see `ScanFindings.still_saving`
        self._share = share
        self._is_delivered = is_delivered
        self._taken: dict[str, int] = {}  # name -> mtime of its parent
        # For partial scans: the real folders in `found`, those that need no reading, and the paths to check
        # although no event names them, because they are symlinks or could not be read.
        self._last_taken: dict[str, None] = {}
        self._untouched: dict[str, ScannedFolder] = {}
        self._to_retry: list[str] = []
        self._digests: dict[str, int] = {}  # name -> hash of its files' stats
        self._secrets: dict[str, dict[str, str]] = {}  # name -> the files left out of it, with the reasons

    def take(self, top: Path, path: str, changed: int) -> bool:
        """Return whether a folder is one version, so that its files are not listed singly. Blocks."""
        name, real = f"{path}/", top / path
        with suppress(OSError):  # The caller reports an unreadable folder.
            if name in self._digests or (
                is_one_version(self._share, path, lambda: self._has_signs(name, real))
                and (self._share.folders is True or not self._is_in_pieces(name, real))
            ):
                self._taken[name] = changed
        return name in self._taken

    def sort_out(self, listing: FolderTree, paths: Iterable[str]) -> tuple[list[str], list[str]]:
        """Take the whole folders among the changed paths of a partial scan. Blocks.

        Return the paths outside them, and those inside. The folders that no path touches stay as they are.
        """
        outside: list[str] = []
        inside: list[str] = []
        is_whole: dict[str, bool] = {}
        pending = list(dict.fromkeys([*paths, *self._to_retry]))
        for path in pending:
            for name in (*folders_above(path), f"{path}/"):
                if name not in is_whole:
                    is_whole[name] = self._take_listed(listing, name)
                    if is_whole[name] != (name in self._last_taken):
                        pending += listing.walk(name[:-1])  # Its files were listed singly, or are now.
                if is_whole[name]:
                    inside.append(path)
                    break
            else:
                outside.append(path)
        self._untouched = {name: self.found[name] for name in self._last_taken if name not in is_whole}
        return outside, inside

    def _take_listed(self, listing: FolderTree, name: str) -> bool:
        path = name[:-1]
        if not path or not listing.is_open_to(selection_of(self._share), path):
            return False
        with suppress(OSError):
            return self.take(listing.top, path, (listing.top / path).parent.stat().st_mtime_ns)
        return False

    def split(self, name: str) -> None:
        """List the files of a taken folder singly from the next scan on."""
        self.in_pieces = {*self.in_pieces, name}
        self._digests.pop(name, None)
        self._to_retry.append(name.removesuffix("/"))

    def _has_signs(self, name: str, real: Path) -> bool:
        return name in self.stay_whole or _has_format_marker(real)

    def _is_in_pieces(self, name: str, real: Path) -> bool:
        is_delivered = self._is_delivered
        return name in self.in_pieces or (not is_delivered(real) and any(map(is_delivered, real.rglob("*"))))

    def finish(self, top: Path, skipped: dict[str, str], left_out: dict[str, str]) -> dict[str, Signature]:
        """Return the signatures of the taken folders, and of the symlinks to them in `left_out`. Blocks."""
        self.still_saving = set()
        found, self._untouched = self._untouched, {}
        taken, self._taken = self._taken, {}
        unread = []
        for name, changed in taken.items():
            try:
                if why := check_artifact_name(name):
                    skipped[name] = why
                elif folder := self._read(name, top / name, changed):
                    found[name] = folder
                else:
                    left_out[name] = EMPTY_FOLDER
            except (ArtifactRefused, PermissionError) as problem:
                skipped[name] = str(problem)
            except OSError:  # It is being written or renamed; the next scan retries.
                unread.append(name)
                if name in self.found and not os.path.lexists(top / name):
                    # It went after the listing, which may lack its successor. A rotation shows both at once.
                    found[name] = self.found[name]
        self._last_taken = dict.fromkeys(found)
        folder_links = [name for name, why in left_out.items() if why == LINKED_FOLDER]
        unread += (name for name in taken if name not in found)
        self._to_retry = [*folder_links, *(name[:-1] for name in unread)]
        links = {}
        for link in folder_links:
            folder = self._behind_link(top, link, found)
            if signature := self._as_link(top, link, folder):
                del left_out[link]
                links[link] = signature
            elif folder:
                del left_out[link]
                if not self._share.as_:
                    found[f"{link}/"] = folder
                    self.stay_whole.add(f"{link}/")
        self.found, self._digests = found, {one.name: self._digests[one.name] for one in found.values()}
        self.in_pieces = {name for name in self.in_pieces if os.path.lexists(top / name)}
        self._secrets = {name: self._secrets[name] for name in self._secrets.keys() & {*taken, *found}}
        for name, secrets in self._secrets.items():
            left_out |= {name + path: why for path, why in secrets.items()}
        return {name: folder.signature for name, folder in found.items()} | links

    def _as_link(self, top: Path, link: str, folder: ScannedFolder | None) -> Signature | None:
        """Return the signature of a symlink to a step of several machines. A copy would lack shares."""
        with suppress(OSError):
            signature = Signature.of((top / link).lstat())
            target = os.path.relpath(os.path.realpath(top / link), top)
            is_joint = pattern_of(f"{target}/") in self.joint_patterns or bool(
                folder and folder.spans_machines
            )
            is_by_default = self._share.mirrors_models and self._share.folders is None
            if is_by_default and (is_joint or link in self.links):
                self.links[link] = target
                return signature
        return None

    def _behind_link(self, top: Path, link: str, found: dict[str, ScannedFolder]) -> ScannedFolder | None:
        """Return the checkpoint that a symlink names, even one whose own files travel singly."""
        share = self._share
        real = Path(os.path.realpath(top / link))
        target = _target_of(top, link)
        if folder := found.get(target):
            return folder
        was_followed = f"{link}/" in self.stay_whole  # Readers would keep its earlier target.
        if share.folders is not None or leads_to_excluded(share, top / link):
            return None
        if not (was_followed or is_step_folder(real.name)) or not is_one_version(share, link, lambda: True):
            return None
        with suppress(OSError, ArtifactRefused):  # `status` goes on listing the link.
            return self._read(f"{link}/", real, changed=0)
        return None

    def _has_delivered_shards(self, name: str, top: Path, files: Collection[str]) -> bool:
        return any(path.endswith(".distcp") for path in files) and self._is_in_pieces(name, top)

    def _read(self, name: str, top: Path, changed: int) -> ScannedFolder | None:
        """Return a folder's state, or None if it contains no file."""
        state = top.stat()
        excluded = excluded_inside(self._share, top)
        stats = dict(scan(top, excluded))
        entries = frozenset((entry, Signature.of(stat)) for entry, stat in stats.items())
        if not any(entry.is_file for entry, _ in entries):
            return None
        unsent = {path: Signature.of(stat) for path, stat in excluded_files(top, excluded).items()}
        digest = hash((state.st_ino, entries, frozenset(unsent.items())))
        if self._digests.get(name) == digest:
            return self.found[name]  # unchanged, the common case: skip rebuilding the listing
        secrets = self._secrets[name] = {}
        kind = self._share.kind
        area = area_of(kind, self._share.name_of(name), self._share.folder / name)
        listing, signatures = list_source(area, top, KINDS[kind].chunk_size, excluded, secrets)
        if not signatures:
            return None
        files = dict(zip((entry.path for entry in listing.entries if entry.is_file), signatures, strict=True))
        # An excluded file still shows that the save has ended, or that it goes on.
        files |= {path: unsent[path] for path in (last_file(name), self._share.complete) if path in unsent}
        before = self.found[name].excluded if name in self.found else unsent
        if any(_is_saved(top / path) for path, _ in unsent.items() - before.items()):
            self.still_saving.add(name)  # A log would keep it waiting for ever.
        may_lack_shards = _may_lack_shards(top, files)
        spans_machines = self._has_delivered_shards(name, top, files) or (
            may_lack_shards and last_file(name) is None
        )
        self._digests[name], modified = digest, max(file.mtime for file in signatures)
        # It was renamed into place if its ctime follows all writes and matches its parent's mtime.
        renamed = state.st_ctime_ns > max(state.st_mtime_ns, modified, *(file.ctime for file in signatures))
        last = METADATA if any(path.endswith(".distcp") for path in files) else ORBAX_COMMIT
        others = (one.files.keys() for one in self.found.values() if one.name != name)
        if self._share.mirror and files.keys() in others:
            last = last_file(name) or last
        shrinks = name in self.found and files.keys() < self.found[name].files.keys()
        is_marked = (renamed and abs(state.st_ctime_ns - changed) < CLOCK_TICK_NS) or (
            last in files and files[last].mtime >= modified and not shrinks
        )
        signature = combine_signatures(top, listing, signatures)
        newest = (path for path, file in files.items() if file.mtime == modified)
        is_saving = self._share.mirror and any(_is_saved(top / path) for path in newest)
        return ScannedFolder(
            signature,
            files,
            modified,
            is_marked,
            name,
            spans_machines,
            may_lack_shards,
            is_saving,
            self._new_mtimes(name, top, stats),
            unsent,
            tuple(secrets),
        )

    def _new_mtimes(self, name: str, top: Path, stats: Mapping[Entry, os.stat_result]) -> dict[str, bool]:
        """Return `ScannedFolder.new_mtimes`. Each file counts, because a save may end with `touch DONE`."""
        if name not in self.found:
            return {"": False}  # It is new.
        mtimes = {path: file.mtime for path, file in self.found[name].files.items()}
        return {
            entry.path: was_touched(top / entry.path, stat)
            for entry, stat in stats.items()
            if entry.is_file and stat.st_mtime_ns != mtimes.get(entry.path)
            if entry.path not in self._secrets[name]
        }


def excluded_from_checkpoint(share: ShareFolder, file: Path) -> str | None:
    """Return the name of the checkpoint that `exclude:` leaves this file out of. Blocks."""
    top = Path(os.path.realpath(share.folder))
    real = Path(os.path.realpath(file))
    if not real.is_relative_to(top) or not is_excluded(str(real.relative_to(top)), share.exclude):
        return None
    for name in folders_above(str(real.relative_to(top))):
        path = name.removesuffix("/")
        if not is_excluded(path, share.exclude) and is_one_version(
            share, path, partial(_has_format_marker, top / path)
        ):
            return name
    return None


def _target_of(top: Path, link: str) -> str:
    """Return the name of the folder that a symlink leads to, such as `checkpoint-5/`. Blocks."""
    return f"{os.path.relpath(os.path.realpath(top / link), top)}/"


def _has_format_marker(folder: Path) -> bool:
    return exists(folder / ORBAX_FILE) or exists(folder / FIRST_SHARD)


def _is_saved(path: Path) -> bool:
    """Closing a descriptor of a database would drop the locks of a connection in this process."""
    return not (path.suffix in DATABASES or is_database_file(path)) and has_checkpoint_format(path)


def _may_lack_shards(top: Path, files: Collection[str]) -> bool:
    """Return whether a distributed checkpoint in a folder, at any depth, may span machines. Blocks."""
    folders = (dirname(path) for path in files if basename(path) == FIRST_SHARD)
    return any(
        may_span_machines(top / folder, {basename(path) for path in files if dirname(path) == folder})
        for folder in folders
    )
