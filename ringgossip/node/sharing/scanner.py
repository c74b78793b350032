"""Scan the folder of one `share:` entry, and note the signs that a writer has finished a file.

A file is marked as finished when it was renamed into place after its last write, or when its writer has gone
on to its sidecars. File times cannot show a rename within the clock tick of that write, so a file that has
replaced another and has no writer counts as renamed too.
"""

from collections.abc import Mapping
from typing import Protocol

from ringgossip.config import ShareFolder
from ringgossip.kinds import KINDS
from ringgossip.node.delivery.deliveries import Deliveries
from ringgossip.node.sharing.scanning import has_no_writer, scan_folder
from ringgossip.node.sharing.sidecars import Sidecars
from ringgossip.node.sharing.whole_folders import FoundFolders
from ringgossip.storage.files.disk import Signature


class Known(Protocol):
    """What earlier scans and publications have established about a file."""

    signature: Signature
    done: Signature | None


class Scanner:
    """Lists the files and folders that one `share:` entry selects."""

    def __init__(
        self, share: ShareFolder, deliveries: Deliveries | None = None, sidecars: Sidecars | None = None
    ) -> None:
        self.top = share.folder  # with symlinks resolved, as of the last scan
        self._share = share
        self._is_delivered = (lambda _: False) if deliveries is None else deliveries.knows
        self._sidecars = sidecars
        self._live = KINDS[share.kind].has_games
        self.folders = FoundFolders(share, self._is_delivered)
        self.left_out: dict[str, str] = {}  # empty folders and symlinks to folders, each with the reason
        self._renamed: dict[str, int] = {}  # inodes of the files that were renamed into place, by name
        self._replaced: dict[str, Signature] = {}  # files that replaced another one, and had no writer
        self._described: set[str] = set()  # unpublished files whose writer has gone on to their sidecars

    def scan(self, known: Mapping[str, Known]) -> tuple[dict[str, Signature], dict[str, str]]:
        """Scan the folder; return (name -> stat signature, skipped name -> reason). Blocks."""
        skipped: dict[str, str] = {}
        self.top = self._share.folder.resolve()
        self.left_out, take = {}, self.folders.take if self._share.has_folders else None
        scan = scan_folder(self._share, self._renamed, skipped, self._is_delivered, take, self.left_out)
        found = {name: signature for name, signature in scan if not name.endswith(self._share.sidecars)}
        for name, signature in found.items() if not self._live else ():
            seen = known.get(name)
            if (
                seen is not None
                and seen.signature.inode != signature.inode
                and has_no_writer(self.top / name)
            ):
                self._replaced[name] = signature
        if self._sidecars is not None:
            waiting = (name for name in found if name in known and known[name].done != found[name])
            self._described = {name for name in waiting if self._sidecars.follow(name, found[name])}
        return found | self.folders.finish(self.top, skipped, self.left_out), skipped

    def is_marked(self, name: str, signature: Signature) -> bool:
        """Return whether the writer has shown that this state of the file is final."""
        if folder := self.folders.found.get(name):
            return folder.is_marked and folder.signature == signature
        # A rename leaves ctime later than mtime. If they are equal, the file was written after the rename.
        renamed = signature.ctime > signature.mtime and self._renamed.get(name) == signature.inode
        return renamed or self._replaced.get(name) == signature or name in self._described

    def modified(self, name: str, signature: Signature) -> int:
        """Return the mtime of a file, or of a folder's newest file."""
        if folder := self.folders.found.get(name):
            return folder.modified
        return 0 if name.endswith("/") else signature.mtime

    def forget(self, name: str) -> None:
        """Drop the marks of a file that is gone."""
        self._renamed.pop(name, None)
        self._replaced.pop(name, None)
