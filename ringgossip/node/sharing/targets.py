"""`after:`: find the published file that a pointer file, such as `latest.txt`, refers to.

The target is the newest match that is as old as the pointer. Another `share:` entry of the same folder
publishes it, and the pointer waits for that.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Protocol

from ringgossip.config import ShareFolder
from ringgossip.content.pointers import newest_until
from ringgossip.node.sharing.records import ShareRecords
from ringgossip.node.sharing.scanner import Scanner
from ringgossip.node.sharing.settling import Settling
from ringgossip.storage.disk import Signature


class Sibling(Protocol):
    """A `share:` entry that may publish targets."""

    share: ShareFolder
    scanner: Scanner
    settling: Settling


class Targets:
    """Finds the targets of the pointer files of one `share:` entry."""

    def __init__(
        self, share: ShareFolder, settling: Settling, records: ShareRecords | None, others: Iterable[Sibling]
    ) -> None:
        self._share = share
        self._settling = settling
        self._records = records
        self._others = others

    def find(self, name: str, signature: Signature, now: float) -> bool:
        """Set a pointer's target. If that is not published, return False and try again later."""
        share, seen = self._share, self._settling.seen[name]
        # After a restart, the target of an unchanged pointer may have been deleted or modified.
        records = self._records
        seen.target = None if records is None else records.target_then(share.name_of(name), signature.mtime)
        others = [one for one in self._others if one.share.folder == share.folder]
        others = [one for one in others if one.settling is not self._settling]
        if seen.target is None and all(one.settling.scanned_at >= seen.since for one in others):
            pattern = share.after.removesuffix("/")
            found = {
                path: one
                for one in others
                for path in one.settling.seen
                if fnmatchcase(path.removesuffix("/"), pattern)
            }
            times = {
                path: one.scanner.modified(path, one.settling.seen[path].signature)
                for path, one in found.items()
            }
            newest = newest_until(times, signature.mtime)
            its = None if newest is None else found[newest].settling.seen[newest]
            is_done = its is None or its.done == its.signature
            seen.target = its.content if its is not None and is_done else None
            if seen.target is None and is_done:
                missing = f"no match of `after: {share.after}` is as old as it"
                self._settling.refused[name] = f"its target {newest} is not published" if newest else missing
                seen.done_at = now  # A drain does not wait for it.
        if seen.target is None:
            seen.release()
        return seen.target is not None
