"""All `share:` entries of one peer: starts their watchers, which hand their files to the publisher."""

import math
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import trio

from ringgossip._base.text import names_text
from ringgossip.checkpoints.commits.copies import of_other_entries
from ringgossip.checkpoints.commits.folder import CommittedFolder
from ringgossip.checkpoints.commits.listing import scope_of
from ringgossip.checkpoints.mirror_previews import FolderPreviews
from ringgossip.checkpoints.previews import PreviewOffers
from ringgossip.checkpoints.rules.mirror.save_report import guesses, saves_to_json
from ringgossip.config import ShareFolder
from ringgossip.config.folder_flags import has_folder
from ringgossip.content.record import ArtifactKey, Record, Scalar
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.events import ArtifactAnnounced, Event
from ringgossip.folders.publishing.publisher import Outcome, Publication, Publisher
from ringgossip.folders.sharing.backlog import FIRST_PASSES
from ringgossip.folders.sharing.fetching import FetchedFolder
from ringgossip.folders.sharing.folder_events import WatchBudget
from ringgossip.folders.sharing.former_folders import DroppedFolders
from ringgossip.folders.sharing.outbox_watch import OutboxWatch
from ringgossip.folders.sharing.scanning import ignored_by_all
from ringgossip.folders.sharing.sidecars import Sidecars
from ringgossip.folders.sharing.skipped import MAX_SKIPPED, Skipped
from ringgossip.folders.sharing.tree import Tree
from ringgossip.folders.sharing.unmatched import warn_of_unshared
from ringgossip.games.dedupe.shared import SharedCopies
from ringgossip.games.leaving.renamed_games import RenamedGames
from ringgossip.games.leaving.unsent_games import UnsentGames
from ringgossip.identity.certificate import allows, allows_kind, rights_text
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers
from ringgossip.node.delivery.deliveries import Deliveries
from ringgossip.node.monitoring.membership_problems import rights_remedy
from ringgossip.node.sharing.names import SharedNames
from ringgossip.node.sharing.scans import may_keep_listing, needs_whole_scans
from ringgossip.node.sharing.watcher import SharedFolder
from ringgossip.problems import Problem, problem
from ringgossip.queues import Outbox
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import only

_SHARED_TIMEOUT = 3600.0  # Seconds allowed for publishing one file from a shared folder, before a retry.
_UNATTENDED_POLL = 30.0
_MIN_CHECK_SECONDS = 0.5  # for the replicas, even if the folders have used up a flush

AnyFolder = SharedFolder | CommittedFolder  # Both have the methods that `drain`, `wait` and `expire` need.


class Shares:
    """Applies `share:`."""

    def __init__(self, engine: Engine, publisher: Publisher, deliveries: Deliveries) -> None:
        self._engine = engine
        self._publisher = publisher
        self._deliveries = deliveries
        self.skipped = Skipped()  # the files in shared folders that are not published
        self.dropped = DroppedFolders(engine)
        self.unsent = UnsentGames(engine)
        self.started = trio.Event()  # until then, `folders` is empty
        self._names: dict[ShareFolder, SharedNames] = {}
        self._folders: dict[ShareFolder, SharedFolder] = {}
        self._trees: dict[Path, tuple[Tree, Workers]] = {}  # each with the thread that scans it
        self._renames: dict[str, RenamedGames] = {}  # by kind
        self._watches = WatchBudget()
        self._committed: list[CommittedFolder] = []
        self.outboxes: list[Outbox] = []
        self._unattended: list[Path] = []

    def observed(self) -> list[SharedFolder]:
        """Return the folders without commits."""
        return list(self._folders.values())

    def folders(self) -> list[AnyFolder]:
        """Return the folders of all entries."""
        return [*self._folders.values(), *self._committed]

    def problems(self) -> list[Problem]:
        """Return the problems of all entries, for `status`."""
        found = [*self.dropped.problems(), *self.skipped.problems(), *self.unsent.problems()]
        for share, folder in self._folders.items():
            names = self._names[share]
            outdated = [*names.records.problems(), *names.records.overruled.problems(folder.settling)]
            # After a restart, a file that was rolled back is a leftover too.
            found += [*dict.fromkeys(outdated), *names.mirror.problems()]
            if folder.copies is not None:
                found += folder.copies.problems(folder.settling)
            found += () if folder.saves is None else guesses(share, folder.saves)
        for renames in self._renames.values():
            found += renames.problems()
        for mirror in self._committed:
            found += mirror.report.problems(trio.current_time())
        for path in self._unattended:
            text = f"{path} has copies of the commits of a folder that no longer has --commits"
            found.append(
                problem("left_behind", text, "restart with that flag, or delete them if you have the files")
            )
        return found

    def saves_to_json(self, now: float) -> list[dict[str, Any]]:
        """Return the `saves` section of `status`: for each mirror, its last save and what waits."""
        observed = [
            {
                "folder": str(share.folder),
                **saves_to_json(share, folder.saves, self._names[share].records, now),
            }
            for share, folder in self._folders.items()
            if folder.saves is not None
        ]
        return observed + [
            {"folder": str(mirror.share.folder), **mirror.report.to_json(now)} for mirror in self._committed
        ]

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
        call = self._engine.pools.folders.call
        scopes = [(mirror, await call(partial(scope_of, mirror.share, path))) for mirror in self._committed]
        if not (found := [(mirror, scope) for mirror, scope in scopes if scope is not None]):
            folders = names_text(sorted({str(mirror.share.folder) for mirror in self._committed}))
            remedy = (
                f"name {folders}, or a subfolder that is not excluded"
                if scopes
                else "start the peer with --mirror KIND=DIR --commits"
            )
            raise UsageError(f"{path} is not in a mirror with commits: {remedy}")
        if not await call(partial(os.path.isdir, path)):
            raise UsageError(f"{path} is not a folder: commit the folder that it is or was in")
        return found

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

    async def note_stop(self) -> None:
        """Store which files of games are finished, before the peer stops."""
        for folder in self._folders.values():
            folder.departures.note_stop()
        with suppress(OperationFailed):
            await self._engine.pools.index.call(self._engine.store.unsent_rows.commit)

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
            nursery.start_soon(self._watch_unattended)
            if shares:
                listings = {folder: tree.listing for folder, (tree, _) in self._trees.items()}
                nursery.start_soon(
                    warn_of_unshared, shares, self._engine.pools.folders, self._deliveries.knows, listings
                )

    async def _watch_unattended(self) -> None:
        ours = [mirror.sender.copies.folder for mirror in self._committed]
        find = partial(of_other_entries, self._engine.store.data, ours)
        with suppress(OSError, OperationFailed):
            while found := await self._engine.pools.folders.call(find):
                self._unattended = found
                await trio.sleep(_UNATTENDED_POLL)
        self._unattended = []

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
        self._committed.append(folder)
        nursery.start_soon(engine.faults.keep_running, f"commits of {share.folder}", folder.run)

    def _start(self, share: ShareFolder, nursery: trio.Nursery) -> None:
        engine, keep_running = self._engine, self._engine.faults.keep_running
        names = self._names[share] = SharedNames(share, engine, self._publisher)
        engine.events.subscribe(names.hear)
        scanners, readers, tiny = engine.pools.for_folder(
            0 if share.mirror and not KINDS[share.kind].has_games else FIRST_PASSES
        )
        engine.pools.watch(scanners, share.folder, "a scan of")
        publish_tiny, sidecars = partial(self._publish, tiny, share=share), None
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
        folder = self._folders[share] = SharedFolder(
            share,
            engine=engine,
            publish=partial(self._publish, readers, share=share),
            publish_tiny=publish_tiny,
            workers=scanners,
            names=names,
            skipped=self.skipped,
            deliveries=self._deliveries,
            sidecars=sidecars,
            tree=tree,
            new_tree=partial(self._new_tree, share.folder, nursery)
            if may_keep_listing(share, engine.config.share)
            else None,
            previews=None
            if KINDS[share.kind].live
            else FolderPreviews(PreviewOffers(engine, self._publisher, readers)),
            renames=self._renames_of(share, nursery),
            unsent=self.unsent,
            copies=SharedCopies(share, engine, self._deliveries.local_games) if share.dedupe else None,
        )
        self._deliveries.shared_entries[share] = folder.settling
        if KINDS[share.kind].has_games and not share.as_:
            engine.events.subscribe(partial(self._publish_if_restored, folder))
        nursery.start_soon(keep_running, f"shared folder {share.folder}", folder.run)
        if share.fetch:
            fetched = FetchedFolder(share, engine.config.ssh, scanners, self.skipped)
            nursery.start_soon(keep_running, f"fetching {share.fetch}", fetched.run)

    def _publish_if_restored(self, folder: SharedFolder, event: Event) -> None:
        """Claim an unchanged file anew if we hear of a later version of it, and our programs read games.

        A holder then decides which games only that version has, and those are delivered here.
        """
        core, kind = self._engine.core, folder.share.kind
        if not isinstance(event, ArtifactAnnounced) or not event.artifact.startswith(f"{kind}/{core.name}/"):
            return
        record = core.query.record(ArtifactKey.of_text(event.artifact))
        if record is None or not core.query.is_from_earlier_data_folder(record):
            return
        if any(rule.matches(kind, record.name) for rule in self._engine.config.deliver):
            folder.publish_again(record.name)

    def _renames_of(self, share: ShareFolder, nursery: trio.Nursery) -> RenamedGames | None:
        """Return what follows an entry's files of games. A file may move from one entry to another."""
        if not KINDS[share.kind].has_games or share.as_:
            return None
        if share.kind not in self._renames:
            renames = self._renames[share.kind] = RenamedGames(share.kind, self._engine, self._publisher)
            nursery.start_soon(self._engine.faults.keep_running, f"renames of {share.kind}", renames.run)
        return self._renames[share.kind]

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

    async def _publish(
        self, readers: Workers, batch: Sequence[Publication], share: ShareFolder
    ) -> list[Outcome]:
        self._engine.require_open()
        if share.hold:
            self._engine.store.snapshots.held.update(one.source.absolute() for one in batch)
        publish = partial(self._publisher.publish, batch, readers, trio.current_time() + _SHARED_TIMEOUT)
        if (renames := self._folders[share].renames) is None:
            return await publish()
        earlier = [renames.current(what.name) for what in batch]
        outcomes = await publish()
        for before, outcome in zip(earlier, outcomes, strict=True):
            if not isinstance(outcome, Exception):
                renames.published(share, before, outcome[0].record)
        return outcomes


async def flush_all(folders: Iterable[AnyFolder | Outbox], deadline: float) -> list[str]:
    """Flush these folders concurrently; return the paths that are still unpublished at `deadline`."""
    unpublished: list[Path] = []

    async def flush(folder: AnyFolder | Outbox) -> None:
        unpublished.extend(await folder.flush(deadline))

    async with trio.open_nursery() as nursery:
        for folder in folders:
            nursery.start_soon(flush, folder)
    return sorted(map(str, unpublished))[:MAX_SKIPPED]
