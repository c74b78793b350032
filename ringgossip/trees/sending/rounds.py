"""One round of a mirror: make the tree's next version from the changes that are due."""

import math
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ringgossip._base.bounded import put_newest
from ringgossip._base.log import log
from ringgossip._base.text import names_text, rollback_command
from ringgossip.config import ShareFolder
from ringgossip.content.batches import CHUNK_BYTES
from ringgossip.content.record import Record
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.net.thread_pools import Workers
from ringgossip.protocol.catalog.rollback import FROM_TREE
from ringgossip.runtime.engine import Engine
from ringgossip.trees.known import KnownTrees
from ringgossip.trees.ledgers import MirrorLedger
from ringgossip.trees.rules.changes import (
    EMPTY_FOLDER,
    FILLED_FOLDER,
    GONE,
    LONGEST_WAIT,
    UNKNOWN,
    is_file,
    is_folder,
    is_link,
    signature_of,
    size_of,
)
from ringgossip.trees.rules.format import FOLDER, WHITEOUT, Entry, Index, content_root, is_valid_path
from ringgossip.trees.rules.offers import Source
from ringgossip.trees.rules.packs import PACK_BYTES
from ringgossip.trees.rules.tree import Tree
from ringgossip.trees.sending.own_parts import OwnParts
from ringgossip.trees.sending.reading import Read, Reader
from ringgossip.trees.sending.scanner import FolderScanner
from ringgossip.trees.sending.sorting import Sorting
from ringgossip.trees.sending.versions import NextVersion
from ringgossip.trees.sending.watching import Watching

_MAX_AFTER: Final = 256  # singles that an index names
_MAX_OUTDATED: Final = 100
_MAX_WITHOUT_ROOM: Final = 20_000  # files that go singly, because those are served in place
_JUDGING_SECONDS: Final = 5.0  # in which the scans of singles take up a file
_COARSEST_TICK: Final = 2.0  # of a file system's clock, in seconds


class Delivered(NamedTuple):
    """What this node has delivered into a mirrored folder. Both take a path below it, and block."""

    is_single: Callable[[str], bool]
    content_at: Callable[[str], str]


class Restoring(NamedTuple):
    """Entries of an earlier version that come back, and the paths of their packs by slot."""

    entries: list[Entry]
    packs: Mapping[int, Path]


@dataclass(slots=True)
class State:
    """A mirror's last version, and what the next one has to take into account."""

    index: Index
    tree: Tree
    record: Record | None = None
    is_loaded: bool = False  # False if the listed index is lost, so that its parts must stay.
    new_singles: set[str] = field(default_factory=set)
    lost_packs: set[int] = field(default_factory=set)
    must_publish: bool = False  # The listed index names a page that is lost.
    outdated: dict[str, None] = field(default_factory=dict)
    restored_to_end: list[Record] = field(default_factory=list)  # rollbacks, which no scan of singles knows
    released: dict[str, list[Record]] = field(default_factory=dict)  # see `TreeMirror.stand_ins`


@dataclass(kw_only=True)
class Round:
    """Raises `OSError` or `OperationFailed`, and then changes nothing."""

    share: ShareFolder
    engine: Engine
    state: State
    sorting: Sorting
    own: OwnParts
    ledger: MirrorLedger
    scanner: FolderScanner
    watching: Watching
    thread: Workers
    known: Callable[[], KnownTrees]
    delivered: Delivered | None
    restoring: Restoring | None = None

    async def run(self, due: dict[str, bytes]) -> None:
        """`due` has the states to publish. It loses those that turn out to be for later."""
        state, sorting = self.state, self.sorting
        began, since = trio.current_time(), min(sorting.changes.since, sorting.deletions.since)
        self._due = sorting.without_singles(due)
        self._version = NextVersion(state.index, state.tree, self.own, self.engine, self.thread)
        self._published_at = int(1000 * self.engine.core.query.wall(began))
        self._written: dict[str, int] = {}  # mtimes by path, while deletions are in doubt
        await self._add_files()
        deleted, left_behind = await self._choose_deletions(since)
        if self.restoring is not None:
            await self._restore(self.restoring)
        listed = sorting.singles.listed()
        new_singles = list(state.new_singles)
        signed_at = {path: listed[path].attrs.published_at for path in new_singles if path in listed}
        others = await self._lost_authors() if deleted else []
        await self.thread.call(partial(self._edit, deleted, signed_at, others))
        after = sorting.singles.finished()[-_MAX_AFTER:]
        before = state.record
        if published := await self._version.finish(after, self._note_root, is_forced=state.must_publish):
            state.index, state.record = published
            state.tree = self._version.tree
            state.is_loaded = True
            if before is not None and self._deleted_files:
                self._log_deletion(before)
        state.new_singles.difference_update(new_singles)
        state.must_publish = False
        self._release(deleted, since)
        handled = (path for path, known in self._due.items() if known in (GONE, EMPTY_FOLDER))
        sorting.deletions.carried_out(handled, left_behind)
        left = sorting.deletions.left_behind
        await self.thread.call(
            partial(self._store_states, not left, [path for path in listed if path in left])
        )
        sorting.changes.done(self._due.items(), began)

    async def _add_files(self) -> None:
        files = {path: state for path, state in self._due.items() if is_file(state) or is_link(state)}
        size = sum(map(size_of, files.values()))
        if (
            size > PACK_BYTES
            and len(files) <= _MAX_WITHOUT_ROOM
            and not self.engine.core.query.fits(self.share.kind, size)
        ):
            self._on_read(Read(singles=list(files)))
            return
        self._reader = Reader(
            share=self.share,
            top=self.scanner.top,
            tree=self.state.tree,
            version=self._version.generation,
            published_at=self._published_at,
            lost_packs=self.state.lost_packs,
            logs_left=self.sorting.logs_left,
            was_seen=lambda path: self.ledger.state(path) != GONE,
            is_gossip_key=self.engine.is_gossip_key,
            is_single_delivery=self.delivered and self.delivered.is_single,
            delivered_content=self.delivered and self.delivered.content_at,
        )
        await self._version.add_files(files, self._reader, self._on_read)
        self.sorting.logs_left = min(self.sorting.logs_left, self._reader.logs_left)

    def _on_read(self, read: Read) -> None:
        sorting = self.sorting
        for path in read.singles:
            state = self._due.pop(path)
            if sorting.changes.state(path) == state:
                sorting.send_singly(path, state)
        self.watching.check(read.changed)
        for path in read.changed:  # Whatever the check finds differs from this state.
            if sorting.changes.state(path) == self._due.pop(path):
                sorting.changes.set_aside(path, UNKNOWN)
        for path in read.outdated:
            put_newest(self.state.outdated, path, None, _MAX_OUTDATED)
        for entry in read.entries if self.state.outdated or sorting.deletions.in_doubt else ():
            self.state.outdated.pop(entry.path, None)
            self._written[entry.path] = entry.modified_ns

    async def _restore(self, restoring: Restoring) -> None:
        stamp = self._version.generation, self._published_at
        entries = [Entry(*entry[:5], *stamp, *entry[7:]) for entry in restoring.entries]
        for entry in entries:
            if not entry.size:
                self._version.set(entry.path, entry)
        await self._version.add_copies(
            {entry.path: entry for entry in entries if entry.size}, restoring.packs
        )

    # --- deletions --------------------------------------------------------------------------------

    async def _choose_deletions(self, since: float) -> tuple[list[str], list[str]]:
        """Return the paths that leave the tree now, and those that are left behind. Hold back the others."""
        deletions, singles, due = self.sorting.deletions, self.sorting.singles, self._due
        gone = [path for path, state in due.items() if state == GONE]
        if not (gone or deletions.held):
            return [], []
        has_a_file = await self.thread.call(self.scanner.has_a_file)
        # A small file turns out to be truncated only in the round that reads it, however long that takes.
        until = min(deletions.until, max(since + LONGEST_WAIT, trio.current_time() + _JUDGING_SECONDS))
        is_unfinished = singles.has_unsent(since - self.share.settle_seconds, until, counts_truncated=True)
        if deletions.until == math.inf and any(path not in due for path in self.sorting.changes):
            is_unfinished = True  # The folder is not quiet, and the next round reads its latest files.
            until += LONGEST_WAIT
        if not deletions.may_go(has_a_file=has_a_file, has_unfinished_file=is_unfinished):
            for path in [path for path, state in due.items() if state in (GONE, EMPTY_FOLDER)]:
                if self.sorting.changes.state(path) == (state := due.pop(path)):
                    self.sorting.changes.set_aside(path, state)
                    deletions.hold([path], since, until)
            return [], []
        due |= {path: self.sorting.changes.state(path) or GONE for path in deletions.held}
        gone = [path for path, state in due.items() if state == GONE]
        in_doubt = sorted(deletions.in_doubt.intersection(gone))
        left_behind = (
            await self.thread.call(partial(self._doubtful, in_doubt, singles.listed())) if in_doubt else set()
        )
        return [path for path in gone if path not in left_behind], list(left_behind)

    def _doubtful(self, paths: list[str], listed: Mapping[str, Record]) -> set[str]:
        started_at = 1000 * self.engine.core.query.wall(self.engine.started_at)
        modified = {
            entry.path: entry.modified_ns for entry in self.state.tree.select(paths) if entry.type != FOLDER
        }
        modified |= {path: listed[path].attrs.modified_ns for path in paths if path in listed}
        singles = {
            path: record.attrs.modified_ns
            for path, record in listed.items()
            if record.attrs.published_at >= started_at
        }
        return self.sorting.deletions.doubtful(modified, self._written | singles)

    async def _lost_authors(self) -> list[Source]:
        """Return the trees of lost authors, whose files this folder may have been given."""
        if self.delivered is None:
            return []
        query, known = self.engine.core.query, self.known()
        others = (source for source in known.sources.values() if source.record.origin != query.name)
        return [source for source in others if not query.is_living(source.record.origin, trio.current_time())]

    def _edit(
        self, deleted: list[str], new_singles: Mapping[str, int], lost_authors: Iterable[Source]
    ) -> None:
        """Make the edits that need no file. `new_singles` has their times of publication. Blocks."""
        version, tree, selection = self._version, self.state.tree, selection_of(self.share)
        new = partial(Entry, version=version.generation, published_at=self._published_at)
        filled = [path for path, state in self._due.items() if state == FILLED_FOLDER]
        for entry in tree.select(sorted(new_singles)):
            # A single that an empty folder has replaced is still listed for a while.
            if entry.type != FOLDER or entry.published_at < new_singles[entry.path]:
                version.set(entry.path, None)
        for entry in tree.select(sorted([*deleted, *filled])):
            if entry.type != WHITEOUT:
                version.set(entry.path, None)
        self._deleted_files = [entry.path for entry in tree.select(sorted(deleted)) if entry.is_file]
        for source in lost_authors:
            for entry in source.tree.select(sorted(deleted)):
                version.set(entry.path, new(entry.path, WHITEOUT))
        for path in sorted(path for path, state in self._due.items() if state == EMPTY_FOLDER):
            is_there = (before := tree.get(path)) is not None and before.type == FOLDER
            is_delivered = self.delivered is not None and self.delivered.content_at(path)
            if not (is_there or is_delivered) and is_valid_path(path) and selection.matches(path):
                version.set(path, new(path, FOLDER))

    def _log_deletion(self, before: Record) -> None:
        undo = rollback_command(before.kind, before.origin, before.name, before.sequence)
        names = names_text(self._deleted_files)
        log.info("readers of %s delete %s; to undo that, run `%s`", self.share.folder, names, undo)

    def _release(self, deleted: list[str], since: float) -> None:
        """Let the deleted singles end, once what was written with their deletion is safe."""
        state, singles = self.state, self.sorting.singles
        listed = singles.listed()
        ending = [*deleted, *(path for path, known in self._due.items() if is_folder(known))]
        seen_at = 1000 * self.engine.core.query.wall(since)
        restored = (listed[path] for path in ending if path in listed and FROM_TREE in listed[path].metadata)
        state.restored_to_end += (record for record in restored if record.attrs.published_at <= seen_at)
        state.released = {
            path: state.released[path]
            for path in state.released
            if path in listed and path not in singles.paths
        }
        if ending := [path for path in ending if path in listed or self.delivered is not None]:
            written_at = 1000 * self.engine.core.query.wall(since - self.share.settle_seconds)
            written = [
                record
                for record in singles.finished()
                if record.attrs.published_at >= written_at and record.name in singles.paths
            ]
            written += self.own.unsafe(state.index)
            state.released |= dict.fromkeys(ending, written)

    # --- the ledger -------------------------------------------------------------------------------

    def _note_root(self, index: bytes) -> None:
        """The ledger is right for both the last version and the next. Blocks."""
        self.ledger.set_fact("unstored", self._version.generation)  # until it has the new files
        last = "" if self.state.record is None else self.state.record.root.hex()
        self.ledger.set_fact("roots", [last, content_root(index, CHUNK_BYTES)], durable=True)

    def _store_states(self, is_complete: bool, left_singles: list[str]) -> None:
        """Blocks. A state is not kept if a write within its clock tick could leave it as it is."""
        states = [(path, state) for path, state in self._due.items() if is_valid_path(path)]
        if self.share.settle_seconds < _COARSEST_TICK:
            now = time.time_ns()
            states = [
                (path, UNKNOWN if is_file(state) and not signature_of(state).is_settled(now) else state)
                for path, state in states
            ]
        self.ledger.put(sorted(states))
        self.ledger.set_fact("is complete", is_complete)
        self.ledger.set_fact("unstored", 0)
        self.ledger.set_fact("left singles", left_singles)
