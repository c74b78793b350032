"""The verbs that publish a version, or change how long one stays."""

import os
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import trio

from ringgossip.checkpoints.observed_folder import ObservedFolder
from ringgossip.checkpoints.resuming.resume_path import resume_path
from ringgossip.config.settings import check_terms
from ringgossip.content.names import is_folder_name
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.user_metadata import describe
from ringgossip.errors import SnapshotPostponed, TimedOut, UsageError
from ringgossip.folders.publishing.publisher import Publication, Publisher
from ringgossip.folders.sharing.scanning import shared_as
from ringgossip.identity import PeerId
from ringgossip.node.shares import Shares
from ringgossip.node.verbs.gc import collect_garbage
from ringgossip.node.verbs.lookup import artifact_key, local_artifact
from ringgossip.node.verbs.offload import offload
from ringgossip.node.verbs.versions import VersionVerbs
from ringgossip.protocol.core import Published
from ringgossip.protocol.requests.answers import RollbackRequest, RolledBack
from ringgossip.results import Artifact, CommitReceipt, Receipt
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import only
from ringgossip.storage.published.prepared import ProgressCallback

_COPIES_POLL = 0.5  # Seconds between recounts of the copies, to catch changes that emit no event.


class PublishingVerbs:
    """Checks the arguments, hands the work to the publisher, and waits for the copies that were asked for."""

    def __init__(self, engine: Engine, publisher: Publisher, versions: VersionVerbs, shares: Shares) -> None:
        self._engine = engine
        self._publisher = publisher
        self._versions = versions
        self._shares = shares

    async def publish(
        self,
        kind: str,
        path: str | os.PathLike[str],
        *,
        board_type: str | None = None,
        num_players: int | None = None,
        quality: float | None = None,
        metadata: Mapping[str, Any] | None = None,
        name: str | None = None,
        replace: bool = False,
        copies: int = 0,
        timeout: float = 60.0,
        progress: ProgressCallback | None = None,
        keep_versions: int | None = None,
        expires: float | None = None,
    ) -> Receipt:
        """Publish a file, or a folder as one version, and wait until `copies` other peers hold it."""
        self._engine.require_open()
        source = Path(os.path.abspath(path))  # noqa: PTH100  Symlinks keep their own name.
        metadata = describe(board_type, num_players, quality, metadata=metadata)
        check_terms(keep_versions, expires)
        name = source.name if name is None else name
        if not is_folder_name(name) and await self._engine.pools.publishers.call(source.is_dir):
            name += "/"
        what = Publication(
            *(self._engine.kind_of(kind), source, name, metadata, replace, progress),
            versions=keep_versions or 0,
            lifetime=round(expires or 0),
        )
        deadline = trio.current_time() + timeout
        while True:
            started = trio.current_time()
            try:
                return await self._publish_once(what, copies, deadline)
            except SnapshotPostponed:
                # Back off for as long as the attempt took, since it may have read a lot of data.
                now = trio.current_time()
                pause = max(1.0, now - started)
                if now + pause >= deadline:
                    raise
                await trio.sleep(pause)

    async def _publish_once(self, what: Publication, copies: int, deadline: float) -> Receipt:
        self._engine.require_open()
        readers = self._engine.pools.publishers
        answer, prepared = only(await self._publisher.publish([what], readers, deadline))
        await self._await_copies(lambda: [answer.record], copies, deadline, what.progress)
        warnings = prepared.warnings
        if self._engine.core.query.is_beyond_count(answer.record):
            warnings += ("its file is older than those that `newest` keeps, so it expires at once: `pin` it",)
        return self._receipt(answer, copies, warnings, prepared.snapshot_seconds)

    async def shared_as(self, kind: str, path: str | os.PathLike[str]) -> dict[str, Any]:
        """Return the `path`, `name` and `metadata` that `share:` gives a file; empty if it is not shared."""
        self._engine.require_open()
        find = partial(shared_as, self._engine.config.share, self._engine.kind_of(kind), Path(path))
        return await self._engine.pools.publishers.call(find)

    async def rollback(
        self,
        kind: str,
        name: str,
        to: int,
        *,
        origin: str | None = None,
        save: bool = False,
        copies: int = 0,
        timeout: float = 60.0,
    ) -> Receipt:
        """Republish the content of version `to` as the next version; wait for `copies` as `publish` does."""
        self._engine.require_open()
        deadline = trio.current_time() + timeout
        answer = await self._versions.rollback(RollbackRequest(kind, name, to, origin, timeout, save))
        await self._await_copies(lambda: [answer.record], copies, deadline, None)
        path, notes = resume_path(self._engine, answer)
        receipt = self._receipt(answer, copies, answer.warnings + notes)
        restored = tuple(sorted(record.name for record in answer.restored))
        return receipt.noted(restored=restored, resume_from=path)

    async def commit(
        self,
        path: str | os.PathLike[str] = ".",
        *,
        copies: int = 0,
        timeout: float = 60.0,
        progress: ProgressCallback | None = None,
    ) -> CommitReceipt:
        """Commit a folder in each entry that mirrors it, and wait until `copies` other peers hold it all."""
        self._engine.require_open()
        folder = Path(os.path.abspath(path))  # noqa: PTH100
        deadline = trio.current_time() + timeout
        saves = [
            await mirror.commit(scope, deadline) for mirror, scope in await self._shares.committing(folder)
        ]

        def records() -> list[Record]:
            parts = [save.records() for save in saves]
            return [] if None in parts else [record for part in parts for record in part or ()]

        holders = await self._await_copies(records, copies, deadline, progress)
        files = {name: file for save in saves for name, file in save.commit.files.items()}
        deleted = sorted(name for save in saves for name in save.commit.deleted)
        return CommitReceipt(
            folder=str(folder),
            files=tuple(files),
            deleted=tuple(deleted),
            size=sum(file.signature.size for file in files.values()),
            copies=len(holders),
            wanted=copies,
            holders=tuple(holders),
            missing=self._others_than(holders),
            unchanged=not (files or deleted),
            warnings=tuple(warning for save in saves for warning in save.warnings),
        )

    async def _await_copies(
        self,
        records: Callable[[], list[Record]],
        copies: int,
        deadline: float,
        progress: ProgressCallback | None,
    ) -> list[str]:
        """Wait until `copies` other nodes each hold all `records()`, and return those that do."""
        core, tried = self._engine.core, dict[Record, dict[PeerId, None]]()
        while True:
            wanted = records()
            holders = core.query.holders_of_all(wanted)
            if progress is not None and copies:
                progress("copies", len(holders), copies)
            if len(holders) >= copies or self._engine.closed:
                return holders
            for record in wanted:
                self._engine.perform(
                    core.need_copies(record, copies, tried.setdefault(record, {}), trio.current_time())
                )
            left = deadline - trio.current_time()
            if left <= 0:
                return holders
            await self._engine.events.changed(min(left, _COPIES_POLL))
            await trio.sleep(
                len(wanted) // 10 / 100
            )  # Each file has events, and each count visits all files.

    def _others_than(self, holders: Iterable[str]) -> tuple[str, ...]:
        core = self._engine.core
        return tuple(
            sorted({member.name for member in core.query.members() if member.is_live} - {*holders, core.name})
        )

    def _receipt(
        self,
        answer: Published | RolledBack,
        copies: int,
        warnings: tuple[str, ...],
        snapshot_seconds: float = 0.0,
    ) -> Receipt:
        core = self._engine.core
        record = answer.record
        if dropped := core.query.dropped_protections(record.key):
            warnings += (dropped.message,)
        holders = core.query.receipt(record).holders
        return Receipt(
            *(
                local_artifact(self._engine, record),
                len(holders),
                copies,
                holders,
                self._others_than(holders),
            ),
            unchanged=answer.unchanged,
            warnings=warnings,
            snapshot_seconds=snapshot_seconds,
        )

    async def withdraw(self, artifact: str, *, up_to: int | None = None, timeout: float = 60.0) -> Artifact:
        """Unlist one of this node's artifacts (`kind/origin/name`) and stop replicating it."""
        self._engine.require_open()
        key = artifact_key(self._engine.core, artifact)
        await self._versions.in_trees.require_no_entry(key, "delete it from its folder instead")
        return local_artifact(
            self._engine, await self._publisher.withdraw(key, trio.current_time() + timeout, up_to=up_to)
        )

    async def expire(
        self, path: str | os.PathLike[str], *, dry_run: bool = False, timeout: float = 60.0
    ) -> dict[str, Any]:
        """Expire what was deleted from a mirrored folder, without waiting for successors."""
        self._engine.require_open()
        if not (mirrors := self._shares.mirrors(Path(path))):
            raise UsageError(f"{path} is not mirrored: name a folder of --mirror, or with `mirror: true`")
        with trio.move_on_after(timeout):
            for mirror in mirrors:  # The user may have deleted the files a moment ago.
                await mirror.next_scan()
            engine = self._engine
            records = {record for mirror in mirrors for record in mirror.expirable()}
            entries = [
                ArtifactKey(mirror.share.kind, engine.core.name, name).text
                for mirror in mirrors
                if isinstance(mirror, ObservedFolder)
                for name in await mirror.expire_entries(dry_run=dry_run)
            ]
            if dry_run:
                return {
                    "expired": [],
                    "would_expire": sorted({*entries, *(record.key.text for record in records)}),
                }
            while left := [
                record for mirror in mirrors for record in mirror.expirable() if record in records
            ]:
                engine.expire(left)
                await trio.sleep(_COPIES_POLL)
            ended = (old.key.text for old in records if engine.core.query.is_unlisted(old.key))
            return {"expired": sorted({*entries, *ended})}
        raise TimedOut(f"not all deleted names of {path} have expired yet: see `ringgossip status`")

    async def pin(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """Exempt an artifact from expiry and `keep:` on this node."""
        return await self._pin(artifact, True, timeout)

    async def unpin(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """Undo `pin`. An artifact whose lifetime has ended meanwhile expires at once."""
        return await self._pin(artifact, False, timeout)

    async def _pin(self, artifact: str, pinned: bool, timeout: float) -> Artifact:
        self._engine.require_open()
        key = artifact_key(self._engine.core, artifact)
        await self._versions.in_trees.require_no_entry(key, "`ringgossip publish` it first, on its author")
        return local_artifact(
            self._engine, await self._publisher.pin(key, pinned, trio.current_time() + timeout)
        )

    async def offload(
        self,
        kind: str,
        path: str | os.PathLike[str],
        *,
        copies: int = 2,
        name: str | None = None,
        force: bool = False,
        dry_run: bool = False,
        timeout: float = 3600.0,
    ) -> dict[str, Any]:
        """Publish a file or folder, wait until `copies` non-ephemeral nodes verify it, then delete it."""
        self._engine.require_open()
        source = Path(os.path.abspath(path))  # noqa: PTH100
        what = (self._engine, self._publisher, self._engine.kind_of(kind), source)
        with self._engine.store.snapshots.without_hold(source):
            return await offload(
                *what, name=name, copies=copies, force=force, dry_run=dry_run, timeout=timeout
            )

    async def gc(self, *, dry_run: bool = False, force: bool = False) -> dict[str, Any]:
        """Report disk usage, delete local copies of unlisted artifacts, and empty `damaged/`."""
        self._engine.require_open()
        return await collect_garbage(self._engine, dry_run=dry_run, force=force)
