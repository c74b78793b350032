"""Follow a file of games that was renamed in its shared folder, so that its games are delivered once.

Programs write their last games just before the rename, so only the inode is the same, and a new file often
gets the inode of a deleted one. The inode therefore only names a candidate, which `same_games.py` verifies.
A rotation may also copy JSON Lines and then truncate them, as logrotate's `copytruncate` does. So JSON Lines
to which no inode leads are looked for by their bytes. Once another node holds the new name, the old name

- is withdrawn, if that node stays, and the new name has every game that the old one ever stood for;
- else stays listed, so that its games keep their copies, and is marked as renamed. That ends only its
  deliveries, until it gets a new version.

If the comparison leaves a doubt, both names are delivered, and `status` warns.
"""

import math
import os
import shlex
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from heapq import nlargest
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.bounded import put_newest
from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.content.descent import descent
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.folders.sharing.records import ShareRecords
from ringgossip.folders.sharing.renames import InodeRenames, has_earlier_files, likely_files
from ringgossip.folders.sharing.settling import Settling
from ringgossip.net.thread_pools import Workers
from ringgossip.node.engine import Engine
from ringgossip.node.sharing.same_games import Verdict, compare, find_lines
from ringgossip.problems import Problem, problem
from ringgossip.protocol.replicas.copies import Purpose
from ringgossip.storage.published.sources import is_missing

_POLL_INTERVAL: Final = 0.5
_PASSING_SECONDS: Final = 10.0  # A holder also keeps a superseded version while a peer downloads it.
_FLUSH_SECONDS: Final = 3.0  # A stop waits this long at most: no data depends on it.
_MAX_GROWN: Final = 32  # Only the files published last may have been written while no peer ran.
_MAX_TRIED: Final = 1024  # files whose first chunk one scan reads, in search of copies
_MAX_WARNINGS: Final = 5


class RenamedGames:
    """Follows the files of one `share:` entry of games by their inodes."""

    def __init__(
        self,
        *,
        share: ShareFolder,
        engine: Engine,
        records: ShareRecords,
        withdraw: Callable[[ArtifactKey, str], Awaitable[None]],
    ) -> None:
        self._share = share
        self._engine = engine
        self._records = records
        self._withdraw = withdraw
        self._renames = InodeRenames()
        self._found: dict[str, Signature] = {}
        self._recent: dict[str, None] = {}  # the files that changed last: a copy is among them
        self.is_of_another_entry: Callable[[str], bool] = lambda _: False  # The file exists, unselected.
        self._is_first_scan = True
        self._doubts: dict[Record, str] = {}  # the last version of an old name -> the new name
        self._following: set[str] = set()
        self._flush_until = -math.inf
        self._comparing = trio.Lock()

    async def scanned(
        self,
        found: Mapping[str, Signature],
        gone: Collection[str],
        settling: Settling,
        workers: Workers,
        nursery: trio.Nursery,
    ) -> None:
        """Process a scan, which may be partial, before its files are published."""
        before = self._found
        # The signature of a database with a WAL has no real inode.
        changed = [name for name in found if name not in before or before[name].inode != found[name].inode]
        inodes = await workers.call(partial(_inodes, self._share.folder, changed)) if changed else {}
        if self._is_first_scan:
            self._is_first_scan = False
            gone = await self._note_renames_before_start(found, inodes, workers)
        written = (name for name in found if before.get(name) != found[name])
        for name in reversed(nlargest(_MAX_TRIED, written, key=lambda name: found[name].ctime)):
            put_newest(self._recent, name, None, _MAX_TRIED)
        self._found.update(found)
        for name in gone:
            self._found.pop(name, None)
            self._recent.pop(name, None)
        # A file may be rotated between its snapshot and the signing, which waits for seconds after a start.
        # Only then is the last version of its old name known.
        publishing = settling.busy_and_gone(found, gone)
        self._renames.scanned(gone, inodes, publishing)
        await self._follow_copies(self._found, settling.refused, workers)
        for old in sorted(self._renames.pending.keys() - self._following - publishing):
            self._following.add(old)
            nursery.start_soon(self._follow, old)

    @property
    def needs_scans(self) -> bool:
        """Whether an old name has yet to end, or its file to be found."""
        return self._renames.is_following

    async def _follow_copies(
        self, found: Mapping[str, Signature], refused: Collection[str], workers: Workers
    ) -> None:
        for old, new in list(self._renames.pending.items()):
            if new in refused and (record := self._records.listed(old)) and record.is_jsonl:
                self._renames.rule_out(old)  # It was compressed, or another file has got the inode.
        gone = (self._records.listed(old) for old in self._renames.without_successor() if old not in found)
        lost = [record for record in gone if record and record.is_jsonl and not record.life.renamed]
        lost = [record for record in lost if not record.life.has_offloaded_games]
        if not lost:
            return
        lost = nlargest(_MAX_TRIED, lost, key=lambda record: record.life.modified_ns)
        listed = {name: self._records.listed(name) for name in self._recent if name not in refused}
        files = {name: found[name] for name, record in listed.items() if record is None or record.is_jsonl}
        unpublished = {name for name in files if listed[name] is None}
        find = partial(
            find_lines, unpublished=unpublished, folder=self._share.folder, store=self._engine.store
        )
        for record in lost:
            names = likely_files(record, files, max(1, _MAX_TRIED // len(lost)))
            if names and (copy := await workers.call(partial(find, record, names))):
                self._renames.copied(record.name, copy)

    async def flush(self, scan_now: Callable[[], None]) -> None:
        """Wait briefly until the old names have ended. A job often renames its file just before it stops."""
        self._flush_until = trio.current_time() + _FLUSH_SECONDS
        with trio.move_on_at(self._flush_until):
            while self._renames.pending:
                scan_now()
                await trio.sleep(_POLL_INTERVAL)

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each rename that could not be verified."""
        for before, new in self._doubts.items():
            if self._records.listed(before.name) == before and self._records.listed(new) is not None:
                yield problem(
                    "games_continued",
                    f"{before.key.text} appears to have been renamed to {new}, but that could not be "
                    "verified: its games may count twice",
                    f"if {new} has all the games that you need of that name, `ringgossip withdraw "
                    f"{shlex.quote(before.key.text)}`, and delete its delivered files",
                )

    async def _note_renames_before_start(
        self, found: Mapping[str, Signature], inodes: Mapping[str, int], workers: Workers
    ) -> list[str]:
        """Return our missing files, and find the inode that each had. Only that of a database is stored."""
        core = self._engine.core
        ours = [record for record in core.query.listed(self._share.kind) if record.origin == core.name]
        unfound = (
            record
            for record in ours
            if record.name not in found and not self.is_of_another_entry(record.name)
        )
        missing = [record for record in unfound if not record.life.renamed]
        missing.sort(key=lambda record: -record.life.published_at)
        by_mtime: dict[int, dict[str, Signature]] = {}  # Files of one clock tick share it.
        for name, file in found.items():
            by_mtime.setdefault(file.mtime, {})[name] = file
        for number, record in enumerate(missing):
            is_recent = number < _MAX_GROWN
            files = found if is_recent and record.is_jsonl else by_mtime.get(record.life.modified_ns, {})
            inode = next(map(inodes.get, likely_files(record, files, 1)), None)
            if is_recent and not record.is_jsonl:
                with suppress(StoreError):
                    sample = await workers.call(partial(self._engine.store.sample_of, record))
                    inode = sample.inode if sample.inode in inodes.values() else inode
            if inode is not None and await workers.call(partial(self._has_left_folder, record.name)):
                self._renames.had_inode(record.name, inode)
        return [record.name for record in missing]

    def _has_left_folder(self, name: str) -> bool:
        path = str(self._share.folder.absolute() / name)
        with suppress(StoreError):
            return self._engine.store.source_of(self._share.kind, name) == path and _is_missing_or_empty(path)
        return False

    async def _follow(self, old: str) -> None:
        try:
            new = self._renames.pending.get(old)
            is_decided = new is not None and await self._try_to_end(old, new)
            if is_decided and self._renames.pending.get(old) == new:  # The name may have rotated again.
                self._renames.forget(old)
        finally:
            self._following.remove(old)

    async def _try_to_end(self, old: str, new: str) -> bool:
        """Return False if the next scan should try again."""
        before = self._records.listed(old)
        after = self._records.listed(new)
        if before is None or before.life.renamed:
            return True
        if after is None or after.life.renamed:
            return False
        is_earlier = after.life.published_at < before.life.published_at
        if is_earlier and after.life.modified_ns <= before.life.modified_ns and after.root != before.root:
            # Either `before` is of the next file already, or `after` of the file which the rename replaced.
            return self._is_reused(old) and before.life.modified_ns > self._found[new].mtime
        match verdict := await self._verify(before, after):
            case Verdict.OTHER_FILE:
                if self._is_current(before, after):
                    self._renames.rule_out(old)
                return False
            case Verdict.UNKNOWN:
                put_newest(self._doubts, before, new, _MAX_WARNINGS)
                return self._is_current(before, after)
            case _:
                return await self._end_when_safe(before, after, verdict)

    async def _end_when_safe(self, before: Record, after: Record, verdict: Verdict) -> bool:
        """Return False if the comparison became outdated first."""
        query = self._engine.core.query
        passing_until = trio.current_time() + _PASSING_SECONDS
        while self._is_current(before, after):
            is_safe = query.is_safe(after, Purpose.DELETED_FILE)
            may_withdraw = verdict is Verdict.HAS_ALL_GAMES and not self._has_other_files(before)
            # What a holder keeps beside the last version may be an earlier file that we have forgotten.
            if is_safe and may_withdraw and not query.has_kept_versions(before.key.hash):
                await self._withdraw(before.key, after.name)
                return True
            # The mark removes no copy, so a holder that is leaving will do. It may be the trainer.
            is_held = is_safe or bool(query.confirmed_holders(after))
            is_overdue = trio.current_time() >= passing_until or trio.current_time() < self._flush_until
            if is_held and (is_overdue or not may_withdraw):
                self._engine.perform(self._engine.core.mark_renamed(before, trio.current_time()))
            await trio.sleep(_POLL_INTERVAL)
        is_ended = not query.is_current_name(before.key)
        if is_ended:
            log.info("%s is no longer delivered: it was renamed to %s", before.key.text, after.name)
        return is_ended

    def _is_reused(self, name: str) -> bool:
        return name in self._found

    def _has_other_files(self, record: Record) -> bool:
        held = self._engine.core.query.held_of(record.key)
        return self._is_reused(record.name) or has_earlier_files(record, held)

    def _is_current(self, before: Record, after: Record) -> bool:
        """Return whether the comparison of these versions still holds for their names."""
        if (
            self._renames.pending.get(before.name) != after.name
            or self._records.listed(before.name) != before
        ):
            return False
        newest = self._records.listed(after.name)
        return newest is not None and not newest.life.renamed and not descent(after, newest).may_lack_data

    async def _verify(self, before: Record, after: Record) -> Verdict:
        engine = self._engine
        stop = engine.copies.stop.is_set
        job = partial(compare, before, after, folder=self._share.folder, store=engine.store, stop=stop)
        async with self._comparing:
            return await engine.pools.copiers.call(job)


def _is_missing_or_empty(path: str) -> bool:
    with suppress(OSError):
        return not Path(path).stat().st_size
    return is_missing(path)


def _inodes(folder: Path, names: Iterable[str]) -> dict[str, int]:
    inodes = {}
    for name in names:
        with suppress(OSError):
            inodes[name] = os.lstat(f"{folder}/{name}").st_ino
    return inodes
