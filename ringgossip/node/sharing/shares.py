"""All `share:` entries of one peer: starts their watchers, which hand their files to the publisher."""

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import trio

from ringgossip.config import ShareFolder
from ringgossip.config.loading import has_folder
from ringgossip.content.record import Record
from ringgossip.folders.mirror.save_report import saves_to_json
from ringgossip.folders.sharing.settling import Settling
from ringgossip.identity.certificate import allows, allows_kind, rights_text
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers
from ringgossip.node.delivery.deliveries import Deliveries
from ringgossip.node.engine import Engine
from ringgossip.node.monitoring.membership_problems import rights_remedy
from ringgossip.node.publisher import Outcome, Publication, Publisher
from ringgossip.node.sharing.backlog import FIRST_PASSES
from ringgossip.node.sharing.dropped import DroppedFolders
from ringgossip.node.sharing.fetching import FetchedFolder
from ringgossip.node.sharing.names import SharedNames
from ringgossip.node.sharing.sidecars import Sidecars
from ringgossip.node.sharing.skipped import Skipped
from ringgossip.node.sharing.unmatched import warn_of_unshared
from ringgossip.node.sharing.watcher import SharedFolder
from ringgossip.problems import Problem, problem
from ringgossip.protocol.core import Tell

_SHARED_TIMEOUT = 3600.0  # Seconds allowed for publishing one file from a shared folder, before a retry.


class Shares:
    """Applies `share:`."""

    def __init__(self, engine: Engine, publisher: Publisher, deliveries: Deliveries) -> None:
        self._engine = engine
        self._publisher = publisher
        self._deliveries = deliveries
        self.skipped = Skipped()  # the files in shared folders that are not published
        self.dropped = DroppedFolders(engine)
        self.started = trio.Event()  # until then, `folders` is empty
        self._names: dict[ShareFolder, SharedNames] = {}
        self._entries: dict[ShareFolder, Settling] = {}
        self._folders: dict[ShareFolder, SharedFolder] = {}

    def folders(self) -> list[SharedFolder]:
        """Return the folders that are being watched."""
        return list(self._folders.values())

    def problems(self) -> list[Problem]:
        """Return the problems of all entries, for `status`."""
        leftovers = (one for names in self._names.values() for one in names.problems())
        deleted = (one for names in self._names.values() for one in names.mirror.problems())
        departed = (found for folder in self.folders() for found in folder.departures.problems())
        return [*self.dropped.problems(), *self.skipped.problems(), *departed, *leftovers, *deleted]

    def saves_to_json(self, now: float) -> list[dict[str, Any]]:
        """Return the `saves` section of `status`: for each mirror, its last save and what waits."""
        return [
            {"folder": str(share.folder), **saves_to_json(folder.saves, self._names[share].records, now)}
            for share, folder in self._folders.items()
            if folder.saves is not None
        ]

    def needs_copy(self, record: Record) -> bool:
        """Return whether a mirror keeps our copy of a deleted file, even though another node has one."""
        return any(record in names.mirror.needed_shares for names in self._names.values())

    def mirrors(self, folder: Path) -> list[SharedNames]:
        """Return the entries that mirror a folder."""
        entries = self._names.items()
        return [names for one, names in entries if one.mirror and has_folder([one], one.kind, folder)]

    async def scan(self, folder: Path) -> None:
        """Bring the entries that share a folder up to date with it."""
        for shared in self.folders():
            if has_folder([shared.share], shared.share.kind, folder):
                await shared.next_scan()

    def not_permitted(self) -> Iterator[Problem]:
        """Yield a problem for each entry of which our certificate lets us publish nothing."""
        core = self._engine.core
        ours = core.query.certificate(core.me)
        assert ours is not None
        for share in self._engine.config.share:
            if allows(ours.may, share.kind, share.as_) if share.as_ else allows_kind(ours.may, share.kind):
                continue
            needed = f"--may {rights_text((*(ours.may or ()), share.kind))}"
            remedy = rights_remedy(ours, needed)
            if all(rule.kind != share.kind for rule in self._engine.config.deliver):
                remedy = f"to receive {share.kind} there, use --deliver instead; to publish them, {remedy}"
            yield problem(
                "share_not_permitted",
                f"nothing in {share.folder} is published: this node may not publish these {share.kind}",
                remedy,
            )

    async def run(self) -> None:
        """Publish the finished files in the shared folders, until cancelled."""
        shares = self._engine.config.share
        self.started.set()  # Waiters resume after the loop below, which has no checkpoint.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.dropped.run)
            for share in shares:
                self._start(share, nursery)
            if shares:
                nursery.start_soon(
                    warn_of_unshared, shares, self._engine.pools.folders, self._deliveries.knows
                )

    def _start(self, share: ShareFolder, nursery: trio.Nursery) -> None:
        engine, keep_running = self._engine, self._engine.faults.keep_running
        names = self._names[share] = SharedNames(share, engine, self._publisher)
        scanners, readers, tiny = engine.pools.for_folder(FIRST_PASSES if KINDS[share.kind].has_games else 0)
        publish_tiny, sidecars = partial(self._publish, tiny, hold=share.hold), None
        if share.sidecars or share.mirrors_models:
            sidecars = Sidecars(share, engine, publish_tiny, scanners, self.skipped, self._deliveries.knows)
            nursery.start_soon(keep_running, f"sidecars in {share.folder}", sidecars.run)
        folder = self._folders[share] = SharedFolder(
            share,
            publish=partial(self._publish, readers, hold=share.hold),
            publish_tiny=publish_tiny,
            workers=scanners,
            tell=lambda event: engine.perform([Tell(event)]),
            min_interval=engine.config.min_interval_seconds,
            names=names,
            contain=engine.contain,
            skipped=self.skipped,
            ended=partial(engine.core.query.retired_certificates, engine.core.name),
            deliveries=self._deliveries,
            sidecars=sidecars,
            others=self._entries.values(),
        )
        self._entries[share] = folder.settling
        nursery.start_soon(keep_running, f"shared folder {share.folder}", folder.run)
        if share.fetch:
            fetched = FetchedFolder(share, engine.config.ssh, scanners, self.skipped)
            nursery.start_soon(keep_running, f"fetching {share.fetch}", fetched.run)

    async def _publish(self, readers: Workers, batch: Sequence[Publication], hold: bool) -> list[Outcome]:
        self._engine.require_open()
        if hold:
            self._engine.store.snapshots.held.update(one.source.absolute() for one in batch)
        return await self._publisher.publish(batch, readers, trio.current_time() + _SHARED_TIMEOUT)
