"""The tree of one mirror: load its last version, and publish the next one whenever changes are due.

One task scans (`watching.py`), and another makes the versions, so logs go on while a data set is packed.
"""

import math
import secrets
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import islice
from typing import Final

import trio

from ringgossip._base.backoff import Backoff
from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.log import log
from ringgossip._base.text import names_text, quoted
from ringgossip.config import ShareFolder
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, OperationFailed, PeerGone
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.sharing.folder_events import FolderEvents
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.problems import Problem, problem
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.runtime.engine import Engine
from ringgossip.trees.known import KnownTrees, Loader
from ringgossip.trees.ledgers import MirrorLedger
from ringgossip.trees.rules.changes import GONE, LONGEST_WAIT, is_file, is_link
from ringgossip.trees.rules.format import MAX_ENTRIES, WHITEOUT, Index
from ringgossip.trees.rules.singles import Limits
from ringgossip.trees.rules.tree import Tree
from ringgossip.trees.sending.own_parts import OwnParts
from ringgossip.trees.sending.rounds import Delivered, Restoring, Round, State
from ringgossip.trees.sending.scanner import FolderScanner
from ringgossip.trees.sending.sorting import Sorting
from ringgossip.trees.sending.versions import TOO_MANY
from ringgossip.trees.sending.watching import Watching

_POLL: Final = 0.1  # while something waits
_DEAD_POLL: Final = 0.5
_IDLE_POLL: Final = 5.0
_LOSS_INTERVAL: Final = 30.0
_RETRY: Final = Backoff(2.0, 120.0)
_MAX_NAMED: Final = 100


class TreeMirror:
    """`known` returns the trees of other authors, and `delivered` what this node has put into the folder."""

    def __init__(
        self,
        share: ShareFolder,
        number: int,
        *,
        engine: Engine,
        publisher: Publisher,
        events: FolderEvents,
        known: Callable[[], KnownTrees],
        delivered: Callable[[], Awaitable[Delivered | None]],
    ) -> None:
        self.share = share
        self._number = number
        self._engine = engine
        self._query = engine.core.query
        self._known = known
        self._delivered = delivered
        scanning, threads, self._thread = engine.pools.for_folder()
        engine.pools.watch(scanning, share.folder, "a scan of")
        self._own = OwnParts(share, number, engine, publisher, threads)
        self.sorting = Sorting(share, engine, lambda path: self._state.tree.get(path) is not None)
        self.watching = Watching(events, scanning, self._on_found)
        self._state = State(Index(0), Tree())
        self._has_seen_folder = False
        self._failure = ""
        self._retry_at = -math.inf
        self._failures = 0
        self._hurried_at = -math.inf
        self._limits = Limits()
        self._checked_at = -math.inf  # the start of the last completed `_step`
        self._loss_check_at = -math.inf
        self._listed: dict[str, Record] = {}  # our singles, as of the last step
        self._wake = trio.Event()
        self._turn = trio.Lock()  # for making a version, or ending parts
        self.on_left_behind: Callable[[], None] = lambda: None  # called when such entries were found

    def _on_found(self, states: dict[str, bytes]) -> None:
        if states and not self._is_too_large:
            self.sorting.note(states)
            self._wake.set()

    @property
    def _is_too_large(self) -> bool:
        return len(self.sorting.changes) > MAX_ENTRIES

    async def run(self) -> None:
        """Scan and publish until cancelled."""
        while not self._query.knows_own_records(trio.current_time()):
            await trio.sleep(_POLL)
        data, kind = self._engine.store.data, self.share.kind
        self._ledger = await self._thread.call(partial(MirrorLedger, data, kind, self._number))
        try:
            await self._thread.call(partial(self._check_ledger, self._listed_index()))
            self._left_singles = set(await self._thread.call(partial(self._ledger.fact, "left singles", [])))
            self._scanner = FolderScanner(
                self.share, self._ledger, self.sorting.changes, self.watching.events
            )
            self._follow_singles()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.watching.run, self._scanner)
                await self._load()
                while True:
                    async with self._turn:
                        wake_at = await self._step()
                    with trio.move_on_at(wake_at):
                        await self._wake.wait()
        finally:
            self._ledger.close()  # Not in the thread: a stopping peer drops its jobs.

    # --- the last version -------------------------------------------------------------------------

    def _listed_index(self) -> Record | None:
        record = self._query.record(self._own.key)
        return None if record is None or self._query.unlisted(record) else record

    def _check_ledger(self, record: Record | None) -> None:
        """Empty a ledger that is of another folder, or of another version of the tree. Blocks."""
        ledger, folder = self._ledger, str(self.share.folder.absolute())
        root = "" if record is None else record.root.hex()
        if root not in ledger.fact("roots", []) or folder != ledger.fact("folder", ""):
            ledger.clear()
            ledger.set_fact("folder", folder)
            ledger.set_fact("roots", [root])

    async def _load(self, timeout: float = LONGEST_WAIT) -> None:
        """Go on from our listed tree. If that is lost, begin a new lineage, which deletes nothing."""
        state = self._state
        state.record, state.index, state.tree = None, Index(secrets.randbelow(2**63 - 1) + 1), Tree()
        state.is_loaded = True
        give_up_at = trio.current_time() + timeout
        while (record := self._listed_index()) is not None:
            state.record = record
            try:
                source = await Loader(self._engine, self._thread).source(record.key, Tree())
            except OperationFailed as error:
                if trio.current_time() < give_up_at:
                    await trio.sleep(_DEAD_POLL)
                    continue
                state.is_loaded = False
                if not timeout:
                    return
                log.warning("%s is published anew: %s", self.share.folder, error)
                await self._forget_states()
            else:
                state.index, state.tree = source.index, source.tree
                if source.record != record or source.is_earlier:
                    state.must_publish = True  # Readers take the listed version again, since we are back.
                    await self._forget_states()
            break
        await self.watching.swept(self.watching.sweeps_done or 1)
        await self._find_unstored_deletions()
        self._doubt_first_deletions()
        await self._find_left_behind()

    async def _forget_states(self) -> None:
        await self._thread.call(self._ledger.clear)
        await self.watching.swept(self.watching.demand_sweep())

    async def _find_unstored_deletions(self) -> None:
        """A kill right after signing leaves entries without rows, whose deletion no scan would show."""
        version = await self._thread.call(partial(self._ledger.fact, "unstored", 0))
        if version and self.watching.error is None:
            missing = await self._thread.call(partial(self._not_in_folder, version))
            self.sorting.note(dict.fromkeys(filter(selection_of(self.share).selects, missing), GONE))

    def _doubt_first_deletions(self) -> None:
        """Call this after the first sweep. A folder that is missing at the start has it once it appears."""
        self._has_seen_folder = self.watching.error is None
        if not self._has_kept_a_file():
            changes = self.sorting.changes
            self.sorting.deletions.in_doubt |= {path for path in changes if changes.state(path) == GONE}

    async def _find_left_behind(self) -> None:
        deletions = self.sorting.deletions
        if not await self._thread.call(partial(self._ledger.fact, "is complete", False)):
            deletions.left_behind |= await self._thread.call(self._not_in_folder)
            self.on_left_behind()

    def _has_kept_a_file(self) -> bool:
        settling = self.sorting.singles.settling
        singles = () if settling is None else settling.seen.values()
        return self._scanner.has_kept_a_file or any(seen.is_original for seen in singles)

    def _not_in_folder(self, version: int | None = None) -> set[str]:
        """Return the entries that this folder is not known to have had. Blocks."""
        entries = (entry for entry in self._state.tree if version in (None, entry.version))
        paths = (entry.path for entry in entries if entry.type != WHITEOUT)
        unseen = (path for path in paths if self.sorting.changes.state(path) is None)
        return {path for path in unseen if self._ledger.state(path) == GONE}

    def missing_at_start(self, names: list[str]) -> None:
        """Note the singles that were deleted while the peer was down."""
        deletions = self.sorting.deletions
        left_behind = self._left_singles.intersection(names)
        self.sorting.note({name: GONE for name in names if name not in left_behind})
        for name in left_behind:
            self.sorting.singles.remove(name)
        deletions.left_behind |= left_behind
        if not self._has_kept_a_file():
            deletions.in_doubt.update(set(names) - left_behind)
        self._wake.set()

    # --- the loop ---------------------------------------------------------------------------------

    async def _step(self) -> float:
        """Do what is due; return the time of the next step."""
        self._wake = trio.Event()
        began = trio.current_time()
        state, changes = self._state, self.sorting.changes
        if self._is_overtaken():
            await self._thread.call(partial(self._check_ledger, self._listed_index()))
            await self.watching.swept(self.watching.demand_sweep())
            await self._load()
        if not self._has_seen_folder and self.watching.error is None:
            await self.watching.swept(self.watching.demand_sweep())
            self._doubt_first_deletions()
        self._follow_singles()
        await self._follow_limits()
        if began >= self._loss_check_at:
            self._loss_check_at = began + _LOSS_INTERVAL
            if not state.is_loaded:
                await self._load(timeout=0)  # Its holder may be back.
            await self._pack_lost_again()
        if began >= self._retry_at and self.watching.error is None:
            await self._publish_if_due(began)
        state.restored_to_end = self._own.end(state.restored_to_end)
        self._checked_at = began
        is_tidy = not state.is_loaded or state.must_publish or self._own.end_dead(state.index)
        if changes:
            due_at = min(changes.quiet_at, changes.overdue_at(self._hurried_at))
            if trio.current_time() >= due_at:
                self.watching.confirm(due_at)
            wake_at = min(due_at, began + _IDLE_POLL)
        else:
            wake_at = began + (_IDLE_POLL if is_tidy else _DEAD_POLL)
        return max(wake_at, trio.current_time() + _POLL)

    def _is_overtaken(self) -> bool:
        """Return whether the catalog has another tree of ours, as after a restore or a `withdraw`."""
        listed, ours = self._listed_index(), self._state.record
        return (listed and listed.root) != (ours and ours.root)

    def _follow_singles(self) -> None:
        """Have each listed single examined, also one that `publish` has made, and drop its entry."""
        singles = self.sorting.singles
        listed, before = singles.listed(), self._listed
        new = [path for path in listed if path not in before] if listed is not before else []
        self._listed = listed
        for path in new:
            if path not in singles.paths and not is_rollback(listed[path]):
                singles.add(path)
        self._state.new_singles.update(new)

    async def _follow_limits(self) -> None:
        """Send singly what a new member may read, although it may not read all."""
        limits = self.sorting.limits()
        if limits == self._limits:
            return
        self._limits = limits

        def find() -> dict[str, bytes]:
            entries = self._state.tree if limits else ()
            covered = (entry.path for entry in entries if limits.cover(self.share.kind, entry.path))
            return {path: state for path in covered if (state := self._ledger.state(path)) != GONE}

        for path, state in (await self._thread.call(find)).items():
            if self.sorting.changes.state(path) is None:
                self.sorting.send_singly(path, state)

    async def _pack_lost_again(self) -> None:
        """While its files are in the folder, a pack is only a cache."""
        state = self._state
        lost = self._own.lost_packs(state.index)
        state.must_publish |= bool(self._own.lost_pages(state.index))

        def find() -> dict[str, bytes]:
            paths = (entry.path for entry in state.tree if entry.pack in lost)
            return {path: known for path in paths if is_file(known := self._ledger.state(path))}

        if lost - state.lost_packs:
            found = await self._thread.call(find)
            changes = self.sorting.changes
            changes.add(
                {path: found[path] for path in found if changes.state(path) is None}, trio.current_time()
            )
        state.lost_packs = lost

    async def _publish_if_due(self, now: float) -> None:
        sorting = self.sorting
        if sorting.changes and self._awaits_singles(now):
            return
        due = sorting.changes.due(now, self.watching.known_until(), self._hurried_at)
        if sorting.changes and not due:
            return
        if not (due or sorting.deletions.held or self._state.new_singles or self._state.must_publish):
            return
        try:
            if self._is_too_large:
                raise ArtifactRefused(TOO_MANY)
            await self._run_round(due)
        except PeerGone:
            await trio.sleep_forever()
        except (OSError, OperationFailed) as error:
            why = (
                f"its small files cannot be packed: {error.strerror}"
                if isinstance(error, OSError)
                else str(error)
            )
            if why != self._failure:
                log.warning("%s is not published: %s", self.share.folder, why)
            self._failure = why
            self._failures += 1
            self._retry_at = trio.current_time() + _RETRY.delay(self._failures)
        else:
            self._failure = ""
            self._failures = 0

    async def _run_round(self, due: dict[str, bytes], restoring: Restoring | None = None) -> None:
        await Round(
            share=self.share,
            engine=self._engine,
            state=self._state,
            sorting=self.sorting,
            own=self._own,
            ledger=self._ledger,
            scanner=self._scanner,
            watching=self.watching,
            thread=self._thread,
            known=self._known,
            delivered=await self._delivered(),
            restoring=restoring,
        ).run(due)

    def _awaits_singles(self, now: float) -> bool:
        """`_SUCCESS` follows the large parts of its save, unless those take over a minute."""
        changes = self.sorting.changes
        since = changes.since - self.share.settle_seconds
        is_overdue = now >= changes.overdue_at(self._hurried_at)
        return not is_overdue and self.sorting.singles.has_unsent(
            since, since + LONGEST_WAIT, counts_truncated=False
        )

    # --- for the folder's singles, for people and for verbs ---------------------------------------

    def stand_ins(self, name: str) -> list[Record] | None:
        """Return what must be safe before a deleted single ends; None while its deletion does not count."""
        return self._state.released.get(marked_folder(name) or name)

    def is_left_behind(self, path: str) -> bool:
        return path in self.sorting.deletions.left_behind

    def is_safe(self) -> bool:
        """Return whether our entries would outlast this machine."""
        return self._own.last_safe(self._state.index) is self._state.index

    def unpublished(self) -> list[str]:
        """Return some of the files and symlinks that wait for the next version."""
        changes = self.sorting.changes
        states = ((path, changes.state(path) or GONE) for path in changes)
        return list(islice((path for path, state in states if is_file(state) or is_link(state)), _MAX_NAMED))

    async def published(self, report: Callable[[str], None], *, hurries: bool = False) -> str:
        """Wait until what the folder holds now is in the tree, or goes singly; return why it cannot be."""
        await self.watching.swept(self.watching.demand_sweep())
        began = trio.current_time()
        if hurries:
            self._hurried_at = began
        self._retry_at = -math.inf
        self._wake.set()
        changes = self.sorting.changes
        while self.watching.error is None and (self._checked_at < began or changes.since <= began):
            if self._failure and self._checked_at >= began:
                return f"its folder: {self._failure}"
            if changes:
                report(
                    f"{next(iter(changes))} is not published yet"
                    + f", and {len(changes) - 1} more wait" * (len(changes) > 1)
                )
            await trio.sleep(_POLL)
        return ""

    def expirable(self) -> list[str]:
        """Return the entries whose files are gone, and that only `expire` removes."""
        deletions, changes = self.sorting.deletions, self.sorting.changes
        gone = [
            *deletions.held,
            *deletions.left_behind,
            *(path for path in changes if changes.state(path) == GONE),
        ]
        return [entry.path for entry in self._state.tree.select(sorted(gone)) if entry.type != WHITEOUT]

    async def expire(self) -> None:
        """Remove those entries. Raises `OperationFailed`."""
        deletions = self.sorting.deletions
        deletions.hold(deletions.left_behind, trio.current_time())
        deletions.is_forced = True
        try:
            if failure := await self.published(lambda _: None, hurries=True):
                raise OperationFailed(f"nothing has expired in {failure}")
        finally:
            deletions.is_forced = False

    async def restore(self, restoring: Restoring) -> Record:
        """Publish earlier entries again, and return the index. The folder stays as it is."""
        if failure := await self.published(lambda _: None):
            raise OperationFailed(f"nothing is rolled back in {failure}")
        async with self._turn:
            await self._run_round({}, restoring)
            await self._thread.call(partial(self._ledger.set_fact, "is complete", False))
            self.sorting.deletions.left_behind |= await self._thread.call(self._not_in_folder)
            self.on_left_behind()
        self._wake.set()
        assert self._state.record is not None
        return self._state.record

    def problems(self) -> Iterator[Problem]:
        folder, state = self.share.folder, self._state
        if self._failure:
            yield problem(
                "not_published",
                f"{folder} is not published: {self._failure}",
                "fix that, and the peer retries",
            )
        if outdated := [path for path in state.outdated if self.sorting.changes.state(path) is None]:
            text = f"{names_text(outdated)} in {folder}: older than what was published under that name"
            yield problem("not_published", text, "touch a file to publish it, or replace it")
        if left := self.sorting.deletions.left_behind:
            text = f"{folder} lacks {names_text(sorted(islice(left, _MAX_NAMED)))}, which other nodes keep"
            yield problem(
                "left_behind",
                text,
                f"to delete them there, run `{quoted('ringgossip', 'expire', str(folder))}`",
            )
