"""Scan the folder of one `share:` entry, and note the signs that a writer has finished a file.

A file is marked as finished when it was renamed into place after its last write, or when its writer has gone
on to its sidecars. File times cannot show a rename within the clock tick of that write, so a file without a
writer also counts as renamed if inotify says so, or if it has replaced another. A file that may be finished
early is read once two scans have found it the same, and it has no writer.
"""

import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from heapq import nlargest
from itertools import islice
from pathlib import Path
from posixpath import basename, dirname
from typing import Final

from ringgossip._base.folder_markers import marked_folder, marker_of
from ringgossip.config import ShareFolder
from ringgossip.content.order import folders_above
from ringgossip.folders.rules.sharing.early import Completeness, is_candidate, is_log
from ringgossip.folders.rules.sharing.settling import ScanFindings, Seen
from ringgossip.folders.sharing.file_formats import DATABASES, has_checkpoint_format, read_form
from ringgossip.folders.sharing.interfaces import DeliveredFiles
from ringgossip.folders.sharing.listing import FolderTree, Listed, parent_of
from ringgossip.folders.sharing.scanning import Findings, OddGames, scan_folder
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.folders.sharing.sidecars import Sidecars
from ringgossip.folders.sharing.skipped import EMPTY_FOLDER
from ringgossip.folders.sharing.touches import was_touched
from ringgossip.folders.sharing.whole_folders import FoundFolders
from ringgossip.kinds import KINDS
from ringgossip.live.snapshots.file_events import file_events
from ringgossip.storage.files.disk import Signature
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.sqlite_files import JOURNALS, is_database_file, is_journal, is_open_database

_MAX_CANDIDATES: Final = 64  # Thousands of new files settle, so that reading them delays no scan.
_MAX_ACTIVE_FOLDERS: Final = 16  # Each takes an inotify watch.
_MAX_PROBED: Final = 1024  # A larger save waits for the settle time.


class Scanner(ScanFindings):
    """Lists the files and folders that one `share:` entry selects."""

    def __init__(
        self, share: ShareFolder, deliveries: DeliveredFiles | None = None, sidecars: Sidecars | None = None
    ) -> None:
        self.top = share.folder  # with symlinks resolved, as of the last scan
        self.selection = selection_of(share)
        self._share = share
        self._is_delivered = (lambda _: False) if deliveries is None else deliveries.knows
        self._is_delivery = (lambda *_: False) if deliveries is None else deliveries.is_as_delivered
        self._sidecars = sidecars
        self._live = KINDS[share.kind].has_games
        self.folders = FoundFolders(share, self._is_delivered)
        self.left_out: dict[str, str] = {}  # such as empty folders and credentials, each with the reason
        self.odd = OddGames()
        # Listed files that `examine` did not find. If their folder was only moved away for a moment, the
        # listing never sees a change, so the next scan has to examine them unprompted.
        self.vanished: list[str] = []
        self.active_folders: list[str] = []  # where models were last saved, the latest first
        self.new_mtimes: dict[str, dict[str, bool]] = {}  # of the last scan; see `Touches.on_scan`
        self._renamed: dict[str, int] = {}  # inodes of the files that were renamed into place, by name
        self._replaced: dict[str, Signature] = {}  # renamed files whose times do not show it
        self._described: set[str] = set()  # unpublished files whose writer has gone on to their sidecars
        self.links: dict[str, str] = {}  # with `sends_links`: the symlinks, each with its target
        self._kept = Findings(
            share=share,
            top=self.top,
            is_delivered=self._is_delivered,
            renamed=self._renamed,
            odd=self.odd if self._live else None,
        )

    def scan(self, known: Mapping[str, Seen]) -> tuple[dict[str, Signature], dict[str, str]]:
        """Scan the whole folder; return (name -> stat signature, skipped name -> reason). Blocks."""
        skipped: dict[str, str] = {}
        self.top = self._share.folder.resolve()
        self.left_out, take = {}, self.folders.take if self._share.has_folders else None
        self.odd = OddGames()
        odd = self.odd if self._live else None
        links: dict[str, str] = {}
        notes = self.left_out, odd, links
        scan = scan_folder(self._share, self._renamed, skipped, self._is_delivered, take, *notes)
        found = {name: signature for name, signature in scan if not name.endswith(self._share.sidecars)}
        self.links = links
        return self._finish(found, skipped, known), skipped

    def _finish(
        self, found: dict[str, Signature], skipped: dict[str, str], known: Mapping[str, Seen]
    ) -> dict[str, Signature]:
        """Add the whole folders to the files of a scan, and note the signs of their writers."""
        self._note_marks(found, known)
        for name in found.keys() & self.folders.links.keys():
            del self.folders.links[name]  # It is a file now.
        if self._share.has_folders:
            found |= self.folders.finish(self.top, skipped, self.left_out)
        self.still_saving = self.folders.still_saving
        self._note_touches(found, known)
        if self._share.sends_saves:
            self._note_unpublished(found, known)
        return found

    def examine(
        self, listing: Listed, names: Iterable[str], known: Mapping[str, Seen]
    ) -> tuple[dict[str, Signature], dict[str, str], list[str]]:
        """Like `scan`, for only these names of a kept listing; also return the known ones that are gone.

        The skipped names are still all. Blocks.
        """
        findings, selection = self._kept, self.selection
        self.top = findings.top = listing.top
        self.left_out = findings.left_out
        self.links = findings.links
        self.vanished = []
        names = list(names)
        paths = [name for name in names if not marked_folder(name)]
        if self._share.has_folders and isinstance(listing, FolderTree):
            paths, inside = self.folders.sort_out(listing, (name.removesuffix("/") for name in names))
            names += [*paths, *inside, *self.folders.found]
            for path in inside:
                findings.forget(path)
        found = {}
        for name in paths:
            findings.forget(name)
            is_relevant = selection.matches(name) or listing.is_link(name) or listing.error_of(name)
            if name and is_relevant and listing.is_open_to(selection, parent_of(name)):
                signature = None if selection.ignores(name) else self._examine(listing, name)
                if signature is not None and not name.endswith(self._share.sidecars):
                    found[name] = signature
        if self._share.sends_links:
            folders = [marked_folder(name) or name for name in names]
            names += (marker for marker in map(marker_of, folders) if marker in known)
            found |= self._empty_folders(listing, folders)
        skipped = dict(findings.skipped)
        if self._share.has_folders:
            self.left_out = dict(findings.left_out)  # `finish` edits it for this scan only.
        found = self._finish(found, skipped, known)
        return found, skipped, [name for name in dict.fromkeys(names) if name not in found and name in known]

    def _empty_folders(self, listing: Listed, paths: Iterable[str]) -> dict[str, Signature]:
        """Return the markers of the selected empty folders among these paths."""
        found = {}
        for path in filter(None, paths):
            self._kept.skipped.pop(marker_of(path), None)
            is_open = listing.is_empty_folder(path) and listing.is_open_to(self.selection, path)
            if is_open and self.selection.matches(path) and (state := self._kept.examine_empty_folder(path)):
                found[marker_of(path)] = state
        return found

    def _examine(self, listing: Listed, name: str) -> Signature | None:
        journals = (name + suffix for suffix in JOURNALS if listing.has_file(name + suffix))
        has_journal = any(is_journal(f"{self.top}/{journal}") for journal in journals)
        if listing.has_file(name):
            is_link = listing.is_link(name)
            signature = self._kept.examine(name, is_link=is_link, has_journal=has_journal)
            is_explained = is_link or any(
                name in notes for notes in (self._kept.skipped, self.left_out, self.odd.empty)
            )
            if signature is None and not is_explained and not is_journal(f"{self.top}/{name}"):
                self.vanished.append(name)
            return signature
        if error := listing.error_of(name):
            self._kept.skip(name, f"it cannot be read: {error}")
        elif listing.is_empty_folder(name) and not self._share.sends_links:
            self._kept.skip(name, EMPTY_FOLDER)
        elif has_journal and not listing.is_folder(name):
            self._kept.note_lone_wal(name)
        return None

    def _note_marks(self, found: Mapping[str, Signature], known: Mapping[str, Seen]) -> None:
        if not self._live:
            self._note_renames(found, known)
        if self._share.sends_renamed_folders:
            self._note_renamed_folders(found, known)
        states = {name: seen for name in found if (seen := known.get(name)) is not None}
        at_rest = (name for name, seen in states.items() if seen.is_in_doubt and seen.done == found[name])
        self.closed = {name for name in at_rest if _is_closed(self.top / name)}
        if self._share.finishes_early and not self._share.sends_saves:
            self._note_candidates(found, known)
        if self._sidecars is not None:
            waiting = (name for name, seen in states.items() if seen.done != found[name])
            self._described = {name for name in waiting if self._sidecars.follow(name, found[name])}

    def _note_touches(self, found: Mapping[str, Signature], known: Mapping[str, Seen]) -> None:
        """Note whether the times of the changed files suggest a `touch`. Call this before they are read."""
        if KINDS[self._share.kind].live:
            return  # Equal bytes never make a version of those.
        originals = (name for name in found if name in known and known[name].is_original)
        changed = (name for name in originals if known[name].signature != found[name])
        self.new_mtimes = {name: self._new_mtimes(name) for name in changed}

    def _new_mtimes(self, name: str) -> dict[str, bool]:
        if folder := self.folders.found.get(name):
            return {folder.name + path: looks_touched for path, looks_touched in folder.new_mtimes.items()}
        try:
            return {name: was_touched(self.top / name, (self.top / name).stat())}
        except OSError:
            return {name: False}

    def latest_folders(self, found: Mapping[str, Signature], count: int) -> list[str]:
        """Return the subfolders with the most recently modified files of a scan, the latest first."""
        latest: dict[str, int] = {}
        for name, signature in found.items():
            modified = self.modified(name, signature)
            for path in self.paths_of(name):
                folder = path.rpartition("/")[0]
                if modified >= latest.get(folder, modified):
                    latest[folder] = modified
        latest.pop("", None)
        return nlargest(count, latest, key=latest.__getitem__)

    def _note_candidates(self, found: Mapping[str, Signature], known: Mapping[str, Seen]) -> None:
        unpublished = (name for name in found if name in known and known[name].done != found[name])
        at_rest = [name for name in unpublished if known[name].signature == found[name]]
        if self._share.kind == "models":
            models = islice((name for name in at_rest if not is_log(basename(name))), _MAX_CANDIDATES)
            self.being_written = {name for name in models if has_writer(self.top / name)}
        candidates = list(islice(filter(is_candidate, at_rest), _MAX_CANDIDATES))
        forms: dict[str, Completeness] = {}
        for name in candidates:
            if has_writer(self.top / name) is False:
                forms[name] = self.forms.get(name) or read_form(self.top / name, found[name])
        self.forms = forms
        self._note_active(candidates)

    def _note_unpublished(self, found: Mapping[str, Signature], known: Mapping[str, Seen]) -> None:
        """Find out what `checkpoints/rules/mirror/saves.py` needs to know of a mirror's changed files."""
        changed = [name for name in found if name not in known or known[name].done != found[name]]
        self.deliveries = {name for name in changed if self._is_delivery(self.top / name, found[name])}
        own = [name for name in changed if name not in self.deliveries]
        own.sort(key=lambda name: -self.modified(name, found[name]))
        # Closing a descriptor of a database would drop the locks of a connection in this process.
        databases = {name for name in own if name.endswith(DATABASES)} | (known.keys() & self.databases)
        unknown = (name for name in own[:_MAX_PROBED] if name not in databases)
        self.databases = databases | {name for name in unknown if is_database_file(self.top / name)}
        saved = [name for name in own if name not in self.databases]
        writers = {name: self._has_writer(name) for name in saved[:_MAX_PROBED]}
        self.being_written = {name for name in writers if writers[name]}
        self.without_writer = {name for name in writers if writers[name] is False}
        growing = (name for name in writers if writers[name] or _has_grown(found[name], known.get(name)))
        were_logs = (name for name in self.may_be_logs if name in writers)
        candidates = (name for name in {*growing, *were_logs} if not name.endswith("/"))
        self.may_be_logs = {name for name in candidates if not has_checkpoint_format(self.top / name)}
        self._note_active(saved[:_MAX_ACTIVE_FOLDERS])

    def _has_writer(self, name: str) -> bool | None:
        if name in self.folders.links:
            return False
        paths = self.paths_of(name)
        if len(paths) > _MAX_PROBED or any(path.endswith(DATABASES) for path in paths):
            return None
        answers = {has_writer(self.top / path) for path in paths}
        return True in answers or (None if None in answers else False)

    def _note_active(self, names: Iterable[str]) -> None:
        folders = dict.fromkeys([*map(dirname, names), *self.active_folders])
        self.active_folders = list(filter(None, folders))[:_MAX_ACTIVE_FOLDERS]

    def paths_of(self, name: str) -> list[str]:
        folder = self.folders.found.get(name)
        return [name] if folder is None else [name + path for path in folder.files]

    def secrets_of(self, name: str) -> list[str]:
        folder = self.folders.found.get(name)
        return [] if folder is None else [name + path for path in folder.secrets]

    def is_linked(self, name: str) -> bool:
        return any(folder.name == name != link for link, folder in self.folders.found.items())

    def _note_renames(self, found: Mapping[str, Signature], known: Mapping[str, Seen]) -> None:
        file_events().take_rename(self.top)
        for name, signature in found.items():
            if name not in known or known[name].signature.inode != signature.inode:
                path = self.top / name
                is_renamed = file_events().take_rename(path.parent, path.name)
                # A commit to a WAL also alters the inode of a signature.
                is_renamed = is_renamed or (name in known and not is_database_file(path))
                if is_renamed and not path.is_symlink() and has_writer(path) is False:
                    self._replaced[name] = signature

    def _note_renamed_folders(self, found: Mapping[str, Signature], known: Mapping[str, Seen]) -> None:
        """Note the new files that were complete when a folder above them was renamed into place."""
        renamed_at = cache(self._renamed_at)
        files = {}
        for name, signature in found.items():
            is_new = name not in known or known[name].signature.inode != signature.inode
            if is_new and not name.endswith(DATABASES):
                folders = (folder for folder in folders_above(name) if renamed_at(folder) >= signature.ctime)
                if folder := next(folders, ""):
                    files[name] = folder
        self.in_renamed_folders = files

    def _renamed_at(self, folder: str) -> float:
        """Return a folder's ctime if its last change was a rename, and not one of its entries."""
        path = self.top / folder
        with suppress(OSError):
            status = path.stat()
            if file_events().take_rename(path.parent, path.name) or status.st_ctime_ns > status.st_mtime_ns:
                return status.st_ctime_ns
        return -math.inf

    def is_marked(self, name: str, signature: Signature) -> bool:
        if folder := self.folders.found.get(name):
            return folder.is_marked and folder.signature == signature
        # A rename leaves ctime later than mtime. If they are equal, the file was written after the rename.
        renamed = signature.ctime > signature.mtime and self._renamed.get(name) == signature.inode
        return renamed or self._replaced.get(name) == signature or name in self._described

    def modified(self, name: str, signature: Signature) -> int:
        if folder := self.folders.found.get(name):
            return folder.modified
        return 0 if name.endswith("/") else signature.mtime

    def file_id(self, name: str, signature: Signature) -> int:
        if folder := self.folders.found.get(name):
            return hash(frozenset(file.inode for file in folder.files.values()))
        return signature.inode

    def forget(self, name: str) -> None:
        self._renamed.pop(name, None)
        self._replaced.pop(name, None)


def _has_grown(signature: Signature, before: Seen | None) -> bool:
    return before is not None and signature.has_grown_from(before.signature)


def _is_closed(path: Path) -> bool:
    return not is_open_database(path) and has_writer(path) is False
