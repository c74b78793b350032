"""All `share:` entries of one peer: builds the folder of each from the capabilities, and starts it."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import trio

from ringgossip.checkpoints.commits.entries import CommittedFolders
from ringgossip.checkpoints.commits.folder import CommittedFolder
from ringgossip.checkpoints.observed_folder import AnyFolder, ObservedFolder
from ringgossip.checkpoints.previews import PreviewOffers
from ringgossip.config import ShareFolder
from ringgossip.config.folder_flags import has_folder
from ringgossip.content.record import Record, Scalar
from ringgossip.errors import OperationFailed
from ringgossip.folders.publishing.publisher import Outcome, Publication, Publisher
from ringgossip.folders.sharing.attempts import Publish
from ringgossip.folders.sharing.backlog import FIRST_PASSES
from ringgossip.folders.sharing.fetching import FetchedFolder
from ringgossip.folders.sharing.folder_events import CHANGES, FolderEvents, WatchBudget
from ringgossip.folders.sharing.former_folders import DroppedFolders
from ringgossip.folders.sharing.names import SharedNames
from ringgossip.folders.sharing.outbox_watch import OutboxWatch
from ringgossip.folders.sharing.scanning import ignored_by_all
from ringgossip.folders.sharing.scans import may_keep_listing, needs_whole_scans
from ringgossip.folders.sharing.sidecars import Sidecars
from ringgossip.folders.sharing.skipped import MAX_SKIPPED, Skipped
from ringgossip.folders.sharing.tree import Tree
from ringgossip.folders.sharing.unmatched import warn_of_unshared
from ringgossip.folders.sharing.watcher import FolderParts
from ringgossip.games.dedupe.shared import SharedCopies
from ringgossip.games.shared_games import SharedGames
from ringgossip.identity.certificate import allows, allows_kind, rights_text
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers
from ringgossip.node.deliveries import Deliveries
from ringgossip.node.monitoring.membership_problems import rights_remedy
from ringgossip.problems import Problem, problem
from ringgossip.queues import Outbox
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import only
from ringgossip.trees.sending.folder import TreeFolder
from ringgossip.trees.sending.mirror import TreeMirror

_SHARED_TIMEOUT = 3600.0  # Seconds allowed for publishing one file from a shared folder, before a retry.
_MIN_CHECK_SECONDS = 0.5  # for the replicas, even if the folders have used up a flush


class Shares:
    """Applies `share:`."""

    def __init__(self, engine: Engine, publisher: Publisher, deliveries: Deliveries) -> None:
        self._engine = engine
        self._publisher = publisher
        self._deliveries = deliveries
        self.skipped = Skipped()  # the files in shared folders that are not published
        self.dropped = DroppedFolders(engine)
        self._games = SharedGames(engine, publisher)
        self.unsent = self._games.unsent
        self.note_stop = self._games.note_stop
        self.started = trio.Event()  # until then, `folders` is empty
        self._folders: dict[ShareFolder, ObservedFolder] = {}
        self._trees: dict[Path, tuple[Tree, Workers]] = {}  # each with the thread that scans it
        self._watches = WatchBudget()
        self._committed = CommittedFolders(engine)
        self.outboxes: list[Outbox] = []

    def observed(self) -> list[ObservedFolder]:
        """Return the folders without commits."""
        return list(self._folders.values())

    def folders(self) -> list[AnyFolder]:
        """Return the folders of all entries."""
        return [*self._folders.values(), *self._committed.all]

    def problems(self) -> list[Problem]:
        """Return the problems of all entries, for `status`."""
        found = [*self.dropped.problems(), *self.skipped.problems(), *self.unsent.problems()]
        for folder in self._folders.values():
            found += folder.problems()
        return [*found, *self._games.rename_problems(), *self._committed.problems()]

    def saves_to_json(self, now: float) -> list[dict[str, Any]]:
        """Return the `saves` section of `status`: for each mirror, its last save and what waits."""
        rows = [(share, folder.saves_to_json(now)) for share, folder in self._folders.items()]
        rows += [(mirror.share, mirror.report.to_json(now)) for mirror in self._committed.all]
        return [{"folder": str(share.folder), **row} for share, row in rows if row is not None]

    def needs_copy(self, record: Record) -> bool:
        """Return whether a mirror keeps our copy of a deleted file, even though another node has one."""
        return any(folder.needs_copy(record) for folder in self.folders())

    def mirrors(self, path: Path) -> list[AnyFolder]:
        """Return the entries that mirror a folder."""
        mirrors = (folder for folder in self.folders() if folder.share.mirror)
        return [mirror for mirror in mirrors if has_folder([mirror.share], mirror.share.kind, path)]

    async def committing(self, path: Path) -> list[tuple[CommittedFolder, str]]:
        """Return the entries in which a folder can be committed, each with its scope. Raises `UsageError`."""
        await self.started.wait()
        return await self._committed.committing(path)

    def not_permitted(self) -> Iterator[Problem]:
        """Yield a problem for each entry of which our certificate lets us publish nothing."""
        ours = self._engine.certificate
        for share in self._engine.config.share:
            if allows(ours.may, share.kind, share.as_) if share.as_ else allows_kind(ours.may, share.kind):
                continue
            needed = rights_text((*(ours.may or ()), share.kind))
            remedy = rights_remedy(ours, "--may", needed)
            if all(rule.kind != share.kind for rule in self._engine.config.deliver):
                remedy = f"to receive {share.kind} there, use --deliver instead; to publish them, {remedy}"
            yield problem(
                "share_not_permitted",
                f"nothing in {share.folder} is published: this node may not publish these {share.kind}",
                remedy,
            )

    async def flush(self, deadline: float) -> list[str]:
        """Publish all that programs have written; return the paths that are unpublished at `deadline`."""
        folders: list[AnyFolder | Outbox] = [*self.folders(), *self.outboxes]
        unpublished = await flush_all(folders, deadline)
        await self._deliveries.flush_receipts(deadline)
        written = self._deliveries.written_links
        check_by = max(deadline, trio.current_time() + _MIN_CHECK_SECONDS)
        with trio.move_on_at(check_by), suppress(OperationFailed):
            if await written.flush(check_by):
                unpublished = await flush_all(folders, deadline)
        return unpublished + written.unpublished() + self.unsent.paths(fails_stop=True)

    async def left_out(self, deadline: float) -> list[str]:
        """Return the files and folders that stay here because of their names, or because they are secret."""
        found = {path for folder in self.folders() for path in folder.left_out()}
        shares = self._engine.config.share
        with trio.move_on_at(max(deadline, trio.current_time() + _MIN_CHECK_SECONDS)):
            found.update(await self._engine.pools.folders.call(partial(ignored_by_all, shares)))
        return sorted(map(str, found))[:MAX_SKIPPED]

    def rejected_copies(self) -> list[str]:
        """Return the copies of withdrawn models and npz that a drain has left unpublished."""
        return sorted(
            str(share.folder / name)
            for share, folder in self._folders.items()
            if folder.copies is not None
            for name in folder.copies.rejected & folder.settling.seen.keys()
        )

    async def run(self) -> None:
        """Publish the finished files in the shared folders, until cancelled."""
        shares = self._engine.config.share
        self.started.set()  # Waiters resume after the loop below, which has no checkpoint.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._engine.faults.keep_running, "scans of former folders", self.dropped.run)
            for share in shares:
                if share.outbox:
                    self._start_outbox(share, nursery)
                elif share.commits:
                    self._start_commits(share, nursery)
                else:
                    self._start(share, nursery)
            nursery.start_soon(self._committed.watch_unattended)
            if shares:
                listings = {folder: tree.listing for folder, (tree, _) in self._trees.items()}
                nursery.start_soon(
                    warn_of_unshared, shares, self._engine.pools.folders, self._deliveries.knows, listings
                )

    def _start_outbox(self, share: ShareFolder, nursery: trio.Nursery) -> None:
        engine, tree = self._engine, self._new_tree(share.folder, nursery)
        readers = engine.pools.for_folder()[1]

        async def publish(file: Path, name: str, metadata: Mapping[str, Scalar]) -> Record:
            batch = Publication(share.kind, file, name, metadata, is_temporary=True)
            published, _ = only(await self._publisher.publish([batch], readers, math.inf))
            return published.record

        outbox = Outbox(share, engine, OutboxWatch(share, tree, self.skipped), publish)
        self.outboxes.append(outbox)
        nursery.start_soon(engine.faults.keep_running, f"outbox {share.folder}", outbox.run)

    def _start_commits(self, share: ShareFolder, nursery: trio.Nursery) -> None:
        engine = self._engine
        folder = CommittedFolder(
            share, engine=engine, publisher=self._publisher, deliveries=self._deliveries, skipped=self.skipped
        )
        self._committed.all.append(folder)
        nursery.start_soon(engine.faults.keep_running, f"commits of {share.folder}", folder.run)

    def _start(self, share: ShareFolder, nursery: trio.Nursery) -> None:
        engine, keep_running = self._engine, self._engine.faults.keep_running
        names = SharedNames(share, engine, self._publisher)
        engine.events.subscribe(names.hear)
        scanners, readers, tiny = engine.pools.for_folder(
            0 if share.mirror and not KINDS[share.kind].has_games else FIRST_PASSES
        )
        engine.pools.watch(scanners, share.folder, "a scan of")
        publish_tiny, sidecars = self._publish_for(share, tiny), None
        if share.sidecars or share.mirrors_models:
            sidecars = Sidecars(
                share, engine, publish_tiny, scanners, self.skipped, self._deliveries.is_as_delivered
            )
            nursery.start_soon(keep_running, f"sidecars in {share.folder}", sidecars.run)
        tree = None
        if not needs_whole_scans(share, engine.config.share):
            tree, scanners = self._tree_of(share.folder, scanners, nursery)
            if sidecars is not None:
                sidecars.listen_to(tree)
        keeps_listing = not share.has_tree and may_keep_listing(share, engine.config.share)
        parts = FolderParts(
            engine=engine,
            names=names,
            publish=self._publish_for(share, readers),
            publish_tiny=publish_tiny,
            workers=scanners,
            tree=tree,
            new_tree=partial(self._new_tree, share.folder, nursery) if keeps_listing else None,
            entries=self._deliveries.shared_entries.values(),
            deliveries=self._deliveries,
            skipped=self.skipped,
            sidecars=sidecars,
            copies=SharedCopies(share, engine, self._deliveries.local_games) if share.dedupe else None,
            follower=partial(self._games.follower, nursery),
        )
        offers = PreviewOffers(engine, self._publisher, readers)
        folder = self._folders[share] = (
            TreeFolder(share, parts, offers, self._start_tree(share, nursery))
            if share.has_tree
            else ObservedFolder(share, parts, offers)
        )
        self._deliveries.shared_entries[share] = folder.settling
        self._games.watch_restores(folder)
        nursery.start_soon(keep_running, f"shared folder {share.folder}", folder.run)
        if share.fetch:
            fetched = FetchedFolder(share, engine.config.ssh, scanners, self.skipped)
            nursery.start_soon(keep_running, f"fetching {share.fetch}", fetched.run)

    def _start_tree(self, share: ShareFolder, nursery: trio.Nursery) -> TreeMirror:
        events = FolderEvents(CHANGES, self._watches)
        events.open(share.folder)
        nursery.start_soon(events.run)
        mirror = self._deliveries.trees.add_mirror(share, self._publisher, events, self._deliveries.knows)
        nursery.start_soon(self._engine.faults.keep_running, f"the tree of {share.folder}", mirror.run)
        return mirror

    def _tree_of(self, folder: Path, thread: Workers, nursery: trio.Nursery) -> tuple[Tree, Workers]:
        """Return the tree of a folder and its thread, which is that of the folder's first entry."""
        if folder not in self._trees:
            self._trees[folder] = self._new_tree(folder, nursery), thread
        return self._trees[folder]

    def _new_tree(self, folder: Path, nursery: trio.Nursery) -> Tree:
        tree = Tree(folder, self._watches)
        tree.events.open(folder)
        nursery.start_soon(tree.events.run)
        return tree

    def _publish_for(self, share: ShareFolder, readers: Workers) -> Publish:
        async def publish(batch: Sequence[Publication]) -> list[Outcome]:
            self._engine.require_open()
            if share.hold:
                self._engine.store.snapshots.held.update(what.source.absolute() for what in batch)
            return await self._publisher.publish(batch, readers, trio.current_time() + _SHARED_TIMEOUT)

        return partial(self._games.publish, share, publish)


async def flush_all(folders: Iterable[AnyFolder | Outbox], deadline: float) -> list[str]:
    """Flush these folders concurrently; return the paths that are still unpublished at `deadline`."""
    unpublished: list[Path] = []

    async def flush(folder: AnyFolder | Outbox) -> None:
        unpublished.extend(await folder.flush(deadline))

    async with trio.open_nursery() as nursery:
        for folder in folders:
            nursery.start_soon(flush, folder)
    return sorted(map(str, unpublished))[:MAX_SKIPPED]
