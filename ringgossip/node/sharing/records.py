"""What the catalog and the store know about the files of one shared folder.

The watcher (`watcher.py`) sees only files. It asks this module what is already published, when
the old name of a renamed file can be withdrawn, and which files are leftovers: files that were there at
startup and are older than the current version of their name.
"""

from collections.abc import Mapping
from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip.config import ShareFolder
from ringgossip.content.metadata import with_facts
from ringgossip.content.pointers import Target, target_of
from ringgossip.content.record import ArtifactKey, Record, without_epoch
from ringgossip.errors import OperationFailed, StoreError, TimedOut
from ringgossip.node.engine import Engine
from ringgossip.node.publisher import Publisher
from ringgossip.node.sharing.renames import Renames
from ringgossip.problems import Problem, problem
from ringgossip.protocol.catalog.authorship import LEFTOVER_STAMP
from ringgossip.storage.disk import Signature

_BATCH: Final = 256  # Yield to other trio tasks after processing this many files.
_WITHDRAW_TIMEOUT: Final = 60.0
_MAX_WARNINGS: Final = 5


class ShareRecords:
    """Our records of the files of one `share:`."""

    def __init__(self, share: ShareFolder, engine: Engine, publisher: Publisher) -> None:
        self._share = share
        self._engine = engine
        self._query = engine.core.query
        self._publisher = publisher
        # Outdated files found at startup: artifact name -> (file name, our record at that time).
        self._leftovers: dict[str, tuple[str, Record]] = {}

    def _record(self, name: str) -> Record | None:
        return self._query.record(ArtifactKey(self._share.kind, self._engine.core.name, name))

    async def first_scan(
        self, found: Mapping[str, Signature], modified: Mapping[str, int], renames: Renames
    ) -> list[str]:
        """Return the names in `found` that need no publication; note renames since the last run.

        After a restart, 20,000 unchanged files are compared with the index in one query, and none
        is opened. A file that differs in any point is published like a new one.
        """
        share, store = self._share, self._engine.store
        folder = share.folder.absolute()
        sources = await self._engine.pools.index.call(lambda: store.published_sources(share.kind, folder))
        ctimes = {signature.ctime for signature in found.values()}
        names = []
        for number, (name, source) in enumerate(sources.items()):
            if number % _BATCH == _BATCH - 1:
                await trio.lowlevel.checkpoint()
            key = ArtifactKey(share.kind, self._engine.core.name, name)
            if self._query.is_unlisted(key) or (record := self._query.record(key)) is None:
                continue
            if name not in found:
                # If a scanned file still has this ctime, only a symlink to it was deleted. A rename would
                # have changed the ctime.
                if share.folders or source.signature.ctime not in ctimes:
                    renames.disappeared(name, source.signature)
            elif source.signature != found[name]:
                continue
            elif source.root != record.root:
                # The version is newer than the file, so it came from a rollback on this node: keep it.
                if record.life.published_at > modified[name] // 10**6:
                    names.append(name)
                    self._leftovers[name] = name, record
            elif without_epoch(record.metadata) == without_epoch(
                with_facts(share.metadata, source.facts)
            ) and store.serves(record, folder / name, source.signature):
                names.append(name)
                self.published(name, record)
        return names

    def target_then(self, name: str, modified_ns: int) -> Target | None:
        """Return the target with which this state of a pointer file was published before."""
        record = self._record(name)
        return target_of(record) if record is not None and record.life.modified_ns == modified_ns else None

    def as_target(self, name: str) -> Target | None:
        """Return our version of a name."""
        record = self._record(name)
        return None if record is None else Target.of(record.kind, name, record.root.hex())

    def is_superseded(self, name: str, modified_ns: int) -> bool:
        """Return whether our version of `name` came from a source modified after this time."""
        record = self._record(name)
        if record is None:
            return False
        # Cap the source's mtime at its publication time. Otherwise a file dated in the future would make
        # every later file look outdated.
        return modified_ns < min(record.life.modified_ns, record.life.published_at * 10**6)

    def published(self, file: str, record: Record, is_leftover: bool = False) -> None:
        """Note the record that a file was published with or, if `is_leftover`, that it did not displace."""
        if is_leftover or record.stamp == LEFTOVER_STAMP:
            self._leftovers[record.name] = file, record

    def backdate(self, record: Record, since: float) -> None:
        """Carry the age of a file's oldest change over to the version that publishes it."""
        self._engine.core.backdate(record, since)

    def problems(self) -> list[Problem]:
        """Return a warning for each outdated file from startup that differs from the current version."""
        lines = []
        for name, (file, record) in list(self._leftovers.items()):
            current = self._query.latest(record.kind, name)
            if self._record(name) != record or self._query.unlisted(record):
                del self._leftovers[name]
            elif current is not None and (current.root != record.root or record.stamp != LEFTOVER_STAMP):
                lines.append(
                    f"{self._share.folder / file} is a leftover: it is older than version {current.sequence} "
                    f"of {current.key.text}, which still counts"
                )
        if len(lines) > _MAX_WARNINGS:
            lines[_MAX_WARNINGS:] = [f"{self._share.folder} has {len(lines) - _MAX_WARNINGS} more leftovers"]
        return [problem("leftover_file", line, "`ringgossip publish` it to make it count") for line in lines]

    def withdraw_renamed(self, renames: Renames, nursery: trio.Nursery) -> None:
        """Withdraw each old name whose content another node holds under the new name.

        A name with an earlier offloaded version stays, because only listed names are repaired.
        """
        core = self._engine.core
        for old, new in renames.pending.items():
            before, after = self._record(old), self._record(new)
            if before is None or self._query.unlisted(before) or before.life.last_offloaded:
                renames.forget(old)
            elif after is not None and after.root == before.root and not self._query.unlisted(after):
                alive = core.query.alive()
                if any(peer in alive for peer in core.query.confirmed_holders(after) if peer != core.me):
                    renames.forget(old)
                    nursery.start_soon(self._withdraw, before.key, new)

    async def _withdraw(self, key: ArtifactKey, new: str) -> None:
        try:
            await self._publisher.withdraw(key, trio.current_time() + _WITHDRAW_TIMEOUT, renamed=True)
        except (OperationFailed, StoreError, TimedOut) as error:
            log.warning("%s was renamed to %s, but is still listed: %s", key.text, new, error)
        else:
            log.info("%s is withdrawn: it was renamed to %s", key.text, new)
