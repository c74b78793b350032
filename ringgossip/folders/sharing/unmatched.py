"""Warn about files in a shared folder that fit no `match:`.

A typo in a pattern would otherwise be noticed only after the machine is gone.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import filterfalse
from pathlib import Path

import trio

from ringgossip._base.log import log
from ringgossip.config import ShareFolder
from ringgossip.filters import fits
from ringgossip.folders.sharing.listing import MAX_UNMATCHED, FolderTree
from ringgossip.folders.sharing.scanning import Findings, scan_folder
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.net.thread_pools import Workers
from ringgossip.storage.files.disk import Signature

_UNSHARED_INTERVAL = 60.0
_FIRST_DELAY = 2.0  # for the first listing


class Unshared:
    """Finds the files in one folder that fit none of its `share:` rules.

    The folder is scanned once a minute, unless a kept `listing` names the candidates. Files that are
    unchanged between two scans are counted, and a new
    warning is logged each time their number has doubled.
    """

    def __init__(
        self,
        shares: list[ShareFolder],
        is_delivered: Callable[[Path], bool],
        listing: FolderTree | None,
        others: Iterable[ShareFolder] = (),
    ) -> None:
        """The entries of `others` may share the same files, from a folder above or below."""
        self._others = list(others)
        self._listing = listing
        self._is_delivered = is_delivered
        self._shares = shares
        self._before: dict[str, Signature] = {}
        self._logged = 0

    def scan(self) -> str | None:
        """Scan the folder; return a warning to log, or None. Blocks; raises `OSError`."""
        excluded = tuple(pattern for share in self._shares for pattern in share.exclude)
        everything = replace(self._shares[0], match="*", exclude=excluded)
        found: dict[str, Signature] = {}
        top = everything.folder.resolve()
        sidecars = tuple(suffix for share in self._shares for suffix in share.sidecars)
        for name, signature in self._files(everything):
            last = name.rpartition("/")[2]
            marks = (
                last.startswith(".")
                or last.endswith((".writing", *sidecars))
                or self._is_delivered(top / name)
            )
            if not marks and not any(fits(name, share.match) for share in self._shares):
                found[name] = signature
                if len(found) >= MAX_UNMATCHED:
                    break
        for other in self._others:
            above, selection = f"{other.folder.resolve()}/", selection_of(other)
            paths = {name: f"{top}/{name}" for name in found if f"{top}/{name}".startswith(above)}
            for name, path in paths.items():
                if selection.matches(path[len(above) :]) and not selection.ignores_any(path[len(above) :]):
                    del found[name]
        still = [name for name, signature in found.items() if self._before.get(name) == signature]
        self._before = found
        if not still:
            self._logged = 0
        if not still or len(still) < 2 * self._logged:
            return None
        self._logged = len(still)
        files = f"{len(still)} files fit" if len(still) > 1 else "1 file fits"
        return (
            f"not published from {self._shares[0].folder}: {files} no `match:` of `share:`, "
            f"for example {min(still)}"
        )

    def _files(self, everything: ShareFolder) -> Iterator[tuple[str, Signature]]:
        if self._listing is None:
            yield from scan_folder(everything)
            return
        findings = Findings(share=everything, top=self._listing.top, is_delivered=None, renamed={}, odd=None)
        for name in filterfalse(selection_of(everything).ignores_any, self._listing.unmatched.copy()):
            if (signature := findings.examine(name, is_link=False, has_journal=False)) is not None:
                yield name, signature


def by_folder(
    shares: Iterable[ShareFolder],
    is_delivered: Callable[[Path], bool] = lambda _: False,
    listings: Mapping[Path, FolderTree] = {},
) -> list[Unshared]:
    """Group `shares` by folder, and return one `Unshared` per folder."""
    folders: dict[Path, list[ShareFolder]] = {}
    for share in shares:
        folders.setdefault(share.folder, []).append(share)
    entries = [share for rules in folders.values() for share in rules]
    for folder in [folder for folder, rules in folders.items() if any(rule.folders for rule in rules)]:
        del folders[folder]  # Other files are expected next to folder artifacts.
    return [Unshared(rules, is_delivered, listings.get(folder), entries) for folder, rules in folders.items()]


async def warn_of_unshared(
    shares: Iterable[ShareFolder],
    workers: Workers,
    is_delivered: Callable[[Path], bool],
    listings: Mapping[Path, FolderTree],
) -> None:
    """Periodically log a warning about files that fit no `match:`."""
    folders = by_folder(shares, is_delivered, listings)
    await trio.sleep(_FIRST_DELAY)
    while True:
        for folder in folders:
            try:
                warning = await workers.call(folder.scan)
            except OSError, RuntimeError:
                continue  # `SharedFolder` reports errors of the folder itself
            if warning is not None:
                log.warning("%s", warning)
        await trio.sleep(_UNSHARED_INTERVAL)
