"""Search all shared folders of a kind for the successors of the names of games that have lost their files.

`games/rules/successors.py` has the rule. A search begins when a scan misses a file, or finds another in
its place, and at a start for each listed name that no entry has found. The index knows the inode from which
the name's last version was read, so it makes no difference whether the peer has seen the rename.

A file with that inode is tried first, and then the new files with a common fingerprint. Both are only
candidates, which `same_games.py` compares once they are published. `old_names.py` then ends the name.
"""

import math
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.bounded import put_newest
from ringgossip._base.signature import Signature
from ringgossip._base.text import quoted
from ringgossip.config import ShareFolder
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.games.leaving.game_files import Inodes, Loss, inodes_in, loss_of
from ringgossip.games.leaving.lost_files import LostFile, LostFiles
from ringgossip.games.leaving.old_names import OldNames, Rename
from ringgossip.games.leaving.same_games import compare, fingerprints
from ringgossip.games.rules.successors import (
    NEW_SECONDS,
    Comparison,
    Ending,
    NewFiles,
    Period,
    begins_file,
    ending,
    may_be_same_file,
)
from ringgossip.net.thread_pools import Workers
from ringgossip.problems import Problem, problem
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.tasks import InTurns

_POLL_INTERVAL: Final = 0.5
_POLLED_PER_SECOND: Final = 5000
_FLUSH_POLL: Final = 0.05
_FLUSH_SECONDS: Final = 3.0  # A stop waits this long at most: the next start goes on with the rest.
_MAX_SEARCH_SECONDS: Final = 3600.0  # A file that might be a successor may never become publishable.
_MAX_CANDIDATES: Final = 8  # for one name; thousands of results may begin with the same line
_MAX_WARNINGS: Final = 5
_BATCH: Final = 256


@dataclass(slots=True)
class _RenameSearch:
    """One name that may have lost its file."""

    lost: Period | None  # None if that was long ago, so that no file is new
    began: float
    known_copies: Sequence[str] = ()  # the names of a successor that an earlier search has found
    loss: Loss | None = None  # None until the disk has confirmed it
    fingerprints: Sequence[Hashable] | None = None
    ruled_out: dict[str, bytes] = field(default_factory=dict)  # the candidates, each with its compared root


class RenamedGames:
    """Follows the files of all `share:` entries of one kind."""

    def __init__(self, kind: str, engine: Engine, publisher: Publisher) -> None:
        self._kind = kind
        self._engine = engine
        self._query = engine.core.query
        self._rows = LostFiles(engine.store.index)
        self._thread = engine.pools.for_folder()[0]
        self._old_names = OldNames(engine, publisher, self._search)
        self._entries: dict[ShareFolder, Settling] = {}
        self._inodes: dict[ShareFolder, Inodes] = {}  # of the entries that have had their first scan
        self._new = NewFiles()
        self._may_have_returned: dict[Record, int | None] = {}  # new files, each with its inode
        self._searches: dict[str, _RenameSearch] = {}
        self._doubts: dict[Record, str] = {}  # the last version of an old name -> the new name
        self._has_checked_start = False
        self._has_news = False  # since the last round began
        self._is_searching = False
        self._wake = trio.Event()

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each rename that could not be verified."""
        for before, new in self._doubts.items():
            if self.current(before.name) == before and self.current(new) is not None:
                yield problem(
                    "games_continued",
                    f"{before.key.text} appears to have been renamed to {new}, but that could not be "
                    "verified: its games may count twice",
                    f"if {new} has all the games that you need of that name, `ringgossip withdraw "
                    f"{quoted(before.key.text)}`, and delete its delivered files",
                )

    def current(self, name: str) -> Record | None:
        """Return our version of a name that readers get."""
        key = ArtifactKey(self._kind, self._engine.core.name, name)
        return self._query.record(key) if self._query.is_current_name(key) else None

    def shared_paths(self, inode: int | None) -> list[str]:
        """Return the paths at which the scans have found an inode. Any thread may call this."""
        entries = list(self._inodes.items())
        return [str(share.folder / name) for share, inodes in entries for name in inodes.names_of(inode)]

    # --- inputs -----------------------------------------------------------------------------------

    def add_entry(self, settling: Settling) -> None:
        """Follow an entry, before its first scan."""
        self._entries[settling.share] = settling

    async def scanned(
        self, settling: Settling, found: Mapping[str, Signature], gone: Collection[str], workers: Workers
    ) -> None:
        """Process a scan, which may be partial, before `settling` does."""
        share, seen = settling.share, settling.seen
        known = self._inodes.get(share, Inodes())
        # The signature of a database with a WAL has no real inode.
        changed = [
            name
            for name, signature in found.items()
            if name not in known or name not in seen or seen[name].signature.inode != signature.inode
        ]
        inodes = await workers.call(partial(inodes_in, share.folder, changed)) if changed else {}
        back = [name for name in inodes if name not in known and self._is_followed(name)]
        for name in (*known.update(inodes, gone), *back):
            self._search(name)
        if share not in self._inodes:
            self._inodes[share] = known
            self._note_news()

    def published(self, share: ShareFolder, before: Record | None, record: Record) -> None:
        """Note that a file was read. `before` was `current` then, and is `record` if nothing has changed."""
        name, now = record.name, trio.current_time()
        seen = self._entries[share].seen.get(name)
        if before == record:
            if seen is not None and seen.done is None:  # It may be back, as after its disk was unmounted.
                self._store(partial(self._rows.forget, self._kind, [name]))
        elif begins_file(before, record):
            self._new.add(name, Period(now if seen is None else seen.changed_at, now))
            self._may_have_returned[record] = self._inodes[share].of(name)
        else:
            self._new.grown(name)
        if self._searches or self._new:
            self._note_news()

    def _search(self, name: str) -> None:
        now = trio.current_time()
        earlier = self._searches.get(name)
        start = earlier.lost.start if earlier is not None and earlier.lost and earlier.loss else now
        verified = self._old_names.pending.pop(name, None)
        # The successor may have been rotated too, while the old name waited for another node to hold it.
        known_copies = () if verified is None else (verified.after.name, *self._names_of(verified.inode))
        self._searches[name] = _RenameSearch(Period(start, now), now, known_copies)
        self._note_news()

    def _is_followed(self, name: str) -> bool:
        return name in self._searches or name in self._old_names.pending

    def _note_news(self) -> None:
        self._has_news = True
        self._wake.set()

    async def flush(self) -> None:
        """Wait briefly until the old names have ended. A job often renames its file just before it stops."""
        self._old_names.stopping_until = trio.current_time() + _FLUSH_SECONDS
        with trio.move_on_after(_FLUSH_SECONDS):
            while self._old_names.pending or self._is_searching or (self._searches and self._has_news):
                await trio.sleep(_FLUSH_POLL)

    # --- the rounds -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Search, and end names, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._old_names.run)
            while True:
                if not (self._has_news or self._searches or self._new):
                    self._wake = trio.Event()
                    await self._wake.wait()
                self._has_news, self._is_searching = False, True
                await self._round()
                self._is_searching = False
                await trio.sleep(max(_POLL_INTERVAL, len(self._searches) / _POLLED_PER_SECOND))

    async def _round(self) -> None:
        if not self._has_checked_start and len(self._inodes) == len(self._entries):
            await self._search_since_last_run()
            self._has_checked_start = True
        await self._search_for_returned()
        published_until = self._published_until() if self._searches else -math.inf
        searches = await self._confirm_losses()
        # A renamed file is claimed by its own old name before an equal, deleted one can claim it.
        for attempt in (self._try_same_file, self._try_copies):
            async for search, loss in InTurns(searches):
                if self._searches.get(loss.record.name) is search:
                    await attempt(search, loss)
        self._give_up(searches, published_until)
        if self._has_checked_start:
            starts = (search.lost.start for search in self._searches.values() if search.lost)
            self._new.expire(min(starts, default=trio.current_time()))

    def _published_until(self) -> float:
        """Return the time up to which all files that the scans have found are published."""
        waiting = (since for settling in self._entries.values() for _, since in settling.changes())
        return min(waiting, default=trio.current_time())

    async def _search_since_last_run(self) -> None:
        """Begin a search for each listed name that no entry has found, unless it was deleted earlier."""
        rows: dict[str, LostFile] = {}
        with suppress(StoreError):
            rows = await self._thread.call(partial(self._rows.of_kind, self._kind))
        now = trio.current_time()
        async for record in InTurns(list(self._query.listed(self._kind))):
            name = record.name
            if record.origin != self._engine.core.name or record.attrs.renamed or self._path_of(name):
                continue
            row = rows.pop(name, None)
            if row is None or row.successor or row.root != record.root:
                known_copies = [row.successor, *self._names_of(row.inode)] if row and row.successor else []
                self._searches.setdefault(name, _RenameSearch(Period(-math.inf, now), now, known_copies))
        if rows:
            self._store(partial(self._rows.forget, self._kind, rows))

    async def _search_for_returned(self) -> None:
        """A file may return under another name long after it has left, or be found late by a slow poll."""
        files, self._may_have_returned = self._may_have_returned, {}
        with suppress(StoreError):
            for name in await self._thread.call(partial(self._rows.earlier_names, files)) if files else ():
                if not self._is_followed(name):
                    self._searches[name] = _RenameSearch(None, trio.current_time())

    async def _confirm_losses(self) -> list[tuple[_RenameSearch, Loss]]:
        """Drop the searches of names that have their files; return those of the others that can go on."""
        ready, unconfirmed = [], {}
        async for name, search in InTurns(list(self._searches.items())):
            # A file may be rotated between its snapshot and the signing, which waits after a start.
            if self._searches.get(name) is not search or self._is_being_published(name):
                continue
            if (record := self.current(name)) is None:
                del self._searches[name]
            elif search.loss is not None and search.loss.record == record:
                ready.append((search, search.loss))
            else:
                unconfirmed[record] = search
        check = partial(loss_of, shares=self._engine.config.share, store=self._engine.store)
        for record, loss in (await self._for_each(check, list(unconfirmed))).items():
            search = unconfirmed[record]
            search.loss, search.fingerprints, search.ruled_out = loss, None, {}
            if loss is not None:
                ready.append((search, loss))
            elif self._searches.get(record.name) is search:
                del self._searches[record.name]
        return ready

    def _is_being_published(self, name: str) -> bool:
        entries = self._entries.values()
        if any(name in entry.departing for entry in entries):
            return True
        return any(name in entry.seen and entry.seen[name].busy for entry in entries)

    def _give_up(self, searches: list[tuple[_RenameSearch, Loss]], published_until: float) -> None:
        """Take those files as deleted for which all possible successors have been tried."""
        horizon = max(published_until - NEW_SECONDS, trio.current_time() - _MAX_SEARCH_SECONDS)
        deleted = {}
        for search, loss in searches:
            if search.began < horizon and self._searches.get(loss.record.name) is search:
                del self._searches[loss.record.name]
                # A file that is only excluded may get another name from the next change of settings.
                if not loss.is_in_place:
                    deleted[loss.record] = loss.inode
        if deleted:
            self._store(partial(self._rows.put, deleted))

    # --- candidates -------------------------------------------------------------------------------

    async def _try_same_file(self, search: _RenameSearch, loss: Loss) -> None:
        for name in self._names_of(loss.inode):
            after = self._untried(search, name)
            if after is not None and await self._is_same_file(loss, after):
                await self._try(search, loss.record, after, is_same_file=True)

    async def _is_same_file(self, loss: Loss, after: Record) -> bool:
        """Return whether `after` was read from the lost file, under another name."""
        before = loss.record
        if after.name == before.name or after.name not in self._names_of(loss.inode):
            return False
        if not may_be_same_file(before, after, modified_ns=self._modified_ns(after.name)):
            return False
        # After `mv games.1 games.2`, the version of `games.2` is at first that of the replaced file.
        inode_of = partial(self._engine.store.source_inode, after)
        return after.root == before.root or await self._thread.call(inode_of) == loss.inode

    async def _try_copies(self, search: _RenameSearch, loss: Loss) -> None:
        before = loss.record
        names = [name for name in search.known_copies if name != before.name]
        if search.lost and self._new and not loss.is_in_place and not before.attrs.has_offloaded_games:
            read = partial(fingerprints, store=self._engine.store)
            if search.fingerprints is None:
                search.fingerprints = await self._thread.call(partial(read, before))
            unread, self._new.unread = list(filter(None, map(self.current, self._new.unread))), {}
            for record, found in (await self._for_each(read, unread)).items():
                self._new.set_fingerprints(record.name, found)
            names += islice(
                self._new.candidates(before.name, search.lost, search.fingerprints), _MAX_CANDIDATES
            )
        for name in names:
            if (after := self._untried(search, name)) is not None:
                # The renamed file itself may have been published only after `_try_same_file`.
                is_same_file = await self._is_same_file(loss, after)
                await self._try(search, before, after, is_same_file=is_same_file)

    def _untried(self, search: _RenameSearch, name: str) -> Record | None:
        record = self.current(name)
        return None if record is None or search.ruled_out.get(name) == record.root else record

    async def _try(self, search: _RenameSearch, before: Record, after: Record, *, is_same_file: bool) -> None:
        """Compare a candidate, and end the search if it may be the successor."""
        file = self._path_of(after.name)
        if file is None or self._searches.get(before.name) is not search:
            return
        inode = self._inode_of(after.name)
        outcome = ending(await self._verify(before, after, file), is_same_file=is_same_file)
        if self._searches.get(before.name) is not search:
            return  # The name has changed again meanwhile.
        if outcome in (Ending.NONE, Ending.WARN):
            search.ruled_out[after.name] = after.root
            if outcome is Ending.WARN:
                put_newest(self._doubts, before, after.name, _MAX_WARNINGS)
            return
        del self._searches[before.name]
        if is_same_file:
            self._new.renamed(before.name, after.name)
        else:
            self._new.discard(after.name)
            self._store(partial(self._rows.put, {before: inode}, after.name))
        may_withdraw = outcome is Ending.WITHDRAW and self._path_of(before.name) is None
        self._old_names.add(Rename(before, after, inode, may_withdraw, trio.current_time()))

    async def _verify(self, before: Record, after: Record, file: Path) -> Comparison:
        if before.root == after.root:
            return Comparison.HAS_ALL_GAMES
        engine = self._engine
        job = partial(compare, before, after, file=file, store=engine.store, stop=engine.copies.stop.is_set)
        return await engine.pools.copiers.call(job)

    def _path_of(self, name: str) -> Path | None:
        """Return the file that the scans have found for a name."""
        return next((share.folder / name for share, inodes in self._inodes.items() if name in inodes), None)

    def _modified_ns(self, name: str) -> int | None:
        states = (entry.seen[name].signature for entry in self._entries.values() if name in entry.seen)
        return next((state.mtime for state in states), None)

    def _inode_of(self, name: str) -> int | None:
        return next((inodes.of(name) for inodes in self._inodes.values() if name in inodes), None)

    def _names_of(self, inode: int | None) -> list[str]:
        return [name for inodes in self._inodes.values() for name in inodes.names_of(inode)]

    async def _for_each[T](self, read: Callable[[Record], T], records: list[Record]) -> dict[Record, T]:
        """Call a blocking function for each version, in jobs that are short enough for a stop."""
        results: list[T] = []
        for start in range(0, len(records), _BATCH):
            results += await self._thread.call(partial(list, map(read, records[start : start + _BATCH])))
        return dict(zip(records, results, strict=True))

    def _store(self, write: Callable[[], None]) -> None:
        """A lost row only means that the name is searched for again after a restart."""
        self._engine.pools.index.submit(write, lambda _: None, lambda _: None)
