"""A mirror under a custom kind, as the rest of the peer sees it: its tree, and its singles."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path

import trio

from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.signature import Signature
from ringgossip.checkpoints.observed_folder import ObservedFolder
from ringgossip.checkpoints.previews import PreviewOffers
from ringgossip.config import ShareFolder
from ringgossip.folders.sharing.scans import Scan
from ringgossip.folders.sharing.watcher import FolderParts
from ringgossip.problems import Problem
from ringgossip.trees.sending.mirror import TreeMirror
from ringgossip.trees.sending.singles import SingleScans


class TreeFolder(ObservedFolder):
    """What it inherits applies to the singles."""

    def __init__(
        self, share: ShareFolder, parts: FolderParts, offers: PreviewOffers, tree: TreeMirror
    ) -> None:
        super().__init__(
            share, parts._replace(scans=partial(SingleScans, tree.sorting.singles, tree.watching)), offers
        )
        self.tree = tree
        self.mirror.follow_tree(tree.stand_ins)
        self._missing: list[str] = []

    def _missing_at_start(self, names: Iterable[str]) -> None:
        self._missing = list(names)
        super()._missing_at_start(self._missing)

    async def _first_scan(self, found: Mapping[str, Signature], now: float) -> None:
        await super()._first_scan(found, now)
        paths = (marked_folder(name) or name for name in self._missing if name not in found)
        self.tree.missing_at_start([path for path in paths if self.tree.sorting.changes.state(path) is None])

    async def _follow_up(self, scan: Scan, nursery: trio.Nursery) -> None:
        self.tree.sorting.singles.is_in_scan = False
        await super()._follow_up(scan, nursery)

    def problems(self) -> Iterator[Problem]:
        yield from super().problems()
        yield from self.tree.problems()

    def tree_changes(self) -> tuple[list[str], int, float]:
        changes = self.tree.sorting.changes
        names = self.tree.unpublished()
        return names, len(changes) if names else 0, changes.since

    async def flush(self, deadline: float) -> list[Path]:
        is_known = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().flush, deadline)  # The tree may wait for them.
            with trio.move_on_at(deadline):
                await self.tree.published(lambda _: None, hurries=True)
                is_known = True
        unpublished = self.tree.unpublished() or ([] if is_known else [""])
        return [*await super().flush(deadline), *(self.share.folder / name for name in unpublished)]

    async def all_published(self, report: Callable[[str], None]) -> str:
        return await self.tree.published(report) or await super().all_published(report)

    async def expire_entries(self, *, dry_run: bool) -> list[str]:
        paths = self.tree.expirable()
        if paths and not dry_run:
            await self.tree.expire()
        return paths
