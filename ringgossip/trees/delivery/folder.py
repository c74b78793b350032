"""The trees of one kind in one delivery folder: one task brings their paths up to date, round by round.

A round takes the names that differ between the trees that it last delivered and those that are loaded now.
The first round after a start takes all names. It runs its jobs in the thread of `folders/delivery/`, which
delivers the singles of the same folder, so that a path can pass from one to the other.
"""

import math
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.backoff import Backoff
from ringgossip.config import DeliverRule
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import OperationFailed, PeerGone
from ringgossip.events import ArtifactDelivered
from ringgossip.folders.delivery.commands import Commands, Run
from ringgossip.folders.delivery.destination import Destination
from ringgossip.folders.writing.folder import DeliveryFolder
from ringgossip.folders.writing.order import Unsettled
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.core import Emit
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.staging import Staging
from ringgossip.trees.delivery.disk import Disk
from ringgossip.trees.delivery.obstacles import Obstacles
from ringgossip.trees.delivery.placing import NoRoom, Placing, recover
from ringgossip.trees.delivery.planning import BATCH, Action, Failure, OwnMirror, Planning
from ringgossip.trees.delivery.rows import hand_over, update_rows
from ringgossip.trees.delivery.supplying import Supplying
from ringgossip.trees.known import KnownTrees
from ringgossip.trees.ledgers import DeliveryLedger
from ringgossip.trees.parts import PartLost
from ringgossip.trees.rules.changes import LONGEST_WAIT
from ringgossip.trees.rules.format import FOLDER
from ringgossip.trees.rules.offers import Offers, Source
from ringgossip.trees.rules.tree import Tree
from ringgossip.trees.rules.verdicts import Row, Use, Verdict
from ringgossip.trees.sending.mirror import TreeMirror

SWEEP_SECONDS = 5.0
_SWEEP_PATHS: Final = 250
_RETRIES_PER_SECOND: Final = 200
_RETRY: Final = Backoff(1.0, 30.0)
_PLACED: Final = (Verdict.PUT, Verdict.BACK_UP, Verdict.SUPERSEDE)


class DeliveredTrees:
    """`mirrors` returns this node's own."""

    def __init__(
        self,
        known: KnownTrees,
        destination: Destination,
        engine: Engine,
        commands: Commands,
        mirrors: Callable[[], Iterable[TreeMirror]],
    ) -> None:
        self.kind = known.kind
        self.folder = destination.folder
        self.obstacles = Obstacles(self.folder)
        self.problems = self.obstacles.problems
        self.count = 0  # of the delivered paths
        self.ledger: DeliveryLedger | None = None  # until there is a tree, it has no file
        self._known = known
        self._destination = destination
        self._thread = destination.thread
        self._engine = engine
        self._query = engine.core.query
        self._commands = commands
        self._mirrors = mirrors
        self._ledger_file = DeliveryLedger.file_of(engine.store.data, self.kind, self.folder)
        self._staging = Staging(self.folder, self._ledger_file, f"{engine.core.name}/{self.kind}")
        self._delivered: dict[ArtifactKey, Source] = {}
        self._dirty: set[str] = set()
        self._recalled: set[str] = set()
        self._copied_links: set[str] = set()
        self._is_all_dirty = True
        self._checks_all = False
        self._has_failed = False
        self._folder_inode: int | None = None  # as of the last round
        self._swept: Row | None = None
        self._lost_since = math.inf
        self._rounds_begun = self._rounds_done = 0
        self._opened = trio.Event()
        self._wake = trio.Event()
        self._ended = trio.Event()
        known.listeners.append(self.wake)

    @property
    def rules(self) -> list[DeliverRule]:
        return [rule for rule in self._destination.planner.rules if rule.kind == self.kind]

    # --- inputs -----------------------------------------------------------------------------------

    def wake(self) -> None:
        self._wake.set()

    def mark_all(self) -> None:
        self._is_all_dirty = True
        self.wake()

    def on_single(self, name: str, *, is_link: bool) -> None:
        """Note that a single has changed, which may take or free a path, or be behind a symlink."""
        if self.ledger is not None or is_link or self._copied_links:
            self._dirty.add(name)
            self.wake()

    async def keeps(self, files: DeliveryFolder, slot: Slot) -> bool:
        """Return whether a tree has a single's path. If the single outranks that tree, hand the path over."""
        await self._opened.wait()
        if (
            self.ledger is None
            or (row := await self._thread.call(partial(self.ledger.at, slot.path))) is None
        ):
            return False
        if not self._rounds_begun:
            raise Unsettled  # The trees are still being loaded.
        planning = await self._planning(files, self._known.offers())
        return not await self._thread.call(partial(hand_over, planning, files, row))

    # --- the loop ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Deliver until cancelled."""
        failures, sweep_at, retry_at = 0, trio.current_time() + SWEEP_SECONDS, -math.inf
        try:
            while True:
                self._wake = trio.Event()
                now = trio.current_time()
                try:
                    files = await self._begin()
                    self._rounds_begun += 1
                    if now >= sweep_at:
                        sweep_at = now + SWEEP_SECONDS
                        self._dirty.update(await self._thread.call(self._sweep) if self.ledger else ())
                    if now >= retry_at:
                        self._dirty.update(self.obstacles.names())
                    await self._round(files)
                except PeerGone:
                    return
                except (OSError, OperationFailed) as error:
                    failures += 1
                    self._on_failure(error, failures)
                    self._end_round(has_failed=True)
                    with trio.move_on_after(_RETRY.delay(failures)):
                        await self._wake.wait()
                    continue
                failures = 0
                self.obstacles.report("", "")
                self._end_round(has_failed=False)
                if now >= retry_at:
                    retry_at = trio.current_time() + max(
                        _RETRY.first, len(self.obstacles) / _RETRIES_PER_SECOND
                    )
                with trio.move_on_at(
                    min(sweep_at if self.ledger else math.inf, retry_at if self.obstacles else math.inf)
                ):
                    await self._wake.wait()
        finally:
            if self._opened.is_set():
                self._opened = trio.Event()
            if self.ledger is not None:
                self.ledger.close()  # Not in the thread: a stopping peer drops its jobs.
                self.ledger = None

    def _on_failure(self, error: OSError | OperationFailed, failures: int) -> None:
        if isinstance(error, NoRoom):
            self._thread.submit(
                partial(self._engine.store.request_room, error.needed), lambda _: None, lambda _: None
            )
        if failures > 1:  # A version is often superseded while it is delivered, which is no problem yet.
            self.obstacles.report(
                "", f"it cannot be written: {error.strerror}" if isinstance(error, OSError) else str(error)
            )

    def _end_round(self, *, has_failed: bool) -> None:
        self._has_failed = has_failed
        self._rounds_done = self._rounds_begun
        self._ended.set()
        self._ended = trio.Event()

    async def _begin(self) -> DeliveryFolder:
        if not self._opened.is_set():
            if await self._thread.call(self._ledger_file.exists):
                await self._open_ledger()
            self._opened.set()  # Not before, or a mirror here would take our deliveries for new files.
        if not self._rounds_begun:
            await self._known.current()  # A path must not go to one author while another is being loaded.
        return await self._destination.open()

    async def _open_ledger(self) -> DeliveryLedger:
        if self.ledger is None:
            ledger = await self._thread.call(partial(DeliveryLedger, self._ledger_file))
            try:
                await self._thread.call(partial(recover, self.folder, ledger, self._staging))
                self._queue_commands(await self._thread.call(ledger.with_run_due))
            except BaseException:
                ledger.close()
                raise
            self.ledger = ledger
        return self.ledger

    async def opened(self) -> None:
        """Wait until `content_at` knows what earlier runs have delivered."""
        await self._opened.wait()

    def _sweep(self) -> list[str]:
        """Return some names whose paths a program has deleted or changed. Blocks."""
        assert self.ledger is not None
        rows = self.ledger.following(self._swept, _SWEEP_PATHS)
        self._swept = rows[-1] if len(rows) == _SWEEP_PATHS else None
        return _changed(rows, Disk(self.folder))

    def _changed_anywhere(self) -> list[str]:
        assert self.ledger is not None
        names, last, disk = [], None, Disk(self.folder)
        while rows := self.ledger.following(last, BATCH):
            names += _changed(rows, disk)
            last = rows[-1]
        return names

    # --- one round --------------------------------------------------------------------------------

    async def _planning(self, files: DeliveryFolder, offers: Offers) -> Planning:
        query, ledger = self._query, await self._open_ledger()
        real, inode = await self._thread.call(partial(_locate, self.folder))
        shares = await self._thread.call(self._destination.overlapping_shares)
        mirrors = [
            mirror for mirror in self._mirrors() if mirror.share in shares and mirror.share.kind == self.kind
        ]
        own = next((mirror for mirror in mirrors if shares[mirror.share] == real), None)
        if mirrors and own is None:  # Our files are already in this folder, at other paths.
            offers = offers.without(query.name)
        return Planning(
            folder=self.folder,
            kind=self.kind,
            node=query.name,
            rules=self.rules,
            offers=offers,
            trainers={record.origin for record in offers.by_each_signer if not query.is_by_worker(record)},
            ledger=ledger,
            is_single=lambda path: path in files.ledger.entries and files.owns(path),
            is_shared=bool(shares),
            deletions_stay=inode is not None
            and inode == self._folder_inode
            and any(share.mirror for share in shares),
            recalled=set(self._recalled),
            blocked_names=self.obstacles.names(),
            own=None if own is None else OwnMirror(own.is_left_behind, own.is_safe()),
            shares_kind=self.kind in self._destination.planner.shared_kinds,
        )

    async def _round(self, files: DeliveryFolder) -> None:
        sources = dict(self._known.sources)
        is_new = any(self._delivered.get(key) is not source for key, source in sources.items())
        if not (is_new or self._dirty or self._is_all_dirty or self._checks_all) or not self.rules:
            return
        if self._has_failed and self.ledger is not None:  # Its rows may name files that were not placed.
            await self._thread.call(partial(recover, self.folder, self.ledger, self._staging))
        offers = self._known.offers()
        if self.ledger is None and not sources and not self._may_copy_links(offers):
            self._dirty, self._is_all_dirty, self._checks_all = set(), False, False
            return
        planning = await self._planning(files, offers)
        if self._folder_inode is None and await self._thread.call(partial(_is_as_delivered, planning)):
            self._delivered, self._is_all_dirty, self._checks_all = sources, False, True
        dirty, is_all, checks_all = self._dirty, self._is_all_dirty, self._checks_all
        self._dirty, self._is_all_dirty, self._checks_all = set(), False, False
        try:
            if checks_all and not is_all:
                dirty.update(await self._thread.call(self._changed_anywhere))
            names = planning.all_names() if is_all else self._names(sources, dirty | self._copied_links)
            actions: list[Action] = []
            while (planned := await self._thread.call(partial(_plan_next, planning, names))) is not None:
                actions += planned
            await self._carry_out(files, planning, actions)
        except BaseException:
            self._dirty |= dirty
            self._is_all_dirty |= is_all
            self._checks_all |= checks_all
            raise
        if is_new or is_all or actions or self.obstacles:
            await self._thread.call(
                partial(planning.ledger.set_fact, "complete for", None if self.obstacles else planning.inputs)
            )
        if actions or is_all or checks_all:
            self.count = await self._thread.call(planning.ledger.count)
        self._delivered = sources
        self._copied_links = planning.copied_links
        self._recalled.difference_update(planning.recalled)
        self._folder_inode = (await self._thread.call(partial(_locate, self.folder)))[1]

    def _may_copy_links(self, offers: Offers) -> bool:
        return any(rule.match != "*" or rule.exclude for rule in self.rules) and bool(offers.single_links())

    def _names(self, sources: dict[ArtifactKey, Source], dirty: set[str]) -> Iterator[Sequence[str]]:
        """Yield the names to check, in sorted batches. Blocks."""
        for key, source in sources.items():
            before = self._delivered.get(key)
            if before is not source:
                dirty.update(source.tree.changed_since(Tree() if before is None else before.tree))
        names = sorted(dirty)
        dirty.clear()
        yield from batched(names, BATCH, strict=False)

    async def _carry_out(self, files: DeliveryFolder, planning: Planning, actions: list[Action]) -> None:
        obstacles, now = self.obstacles, trio.current_time()
        obstacles.begin_round()
        waits = partial(
            obstacles.must_wait, failures=planning.failures, now=now, is_shared=planning.is_shared
        )
        placed = [action for action in actions if not waits(action) and action.verdict in _PLACED]
        removed = [action for action in actions if action.verdict is Verdict.REMOVE]
        if actions:
            await self._thread.call(partial(planning.ledger.set_fact, "complete for", None))
        await self._thread.call(partial(update_rows, planning, files, actions))
        if placed or removed:
            await self._place(files, planning, placed, removed)
        obstacles.end_round(planning.rechecked, planning.failures)
        for action in actions:  # The planner of singles may wait for these paths.
            for record in planning.offers.singles.get(action.name, ()):
                self._destination.mark(record.key)

    async def _place(
        self, files: DeliveryFolder, planning: Planning, placed: list[Action], removed: list[Action]
    ) -> None:
        engine = self._engine
        placing = Placing(
            self.folder, planning.ledger, self._staging, engine.config.disk.floor_bytes, planning.failures
        )
        supplying = Supplying(engine, self._known, self._destination, placing, planning.failures)
        await self._thread.call(partial(placing.begin, placed))
        try:
            await supplying.stage(
                placed, goes_without_lost=trio.current_time() >= self._lost_since + LONGEST_WAIT
            )
        except PartLost:
            self._lost_since = min(self._lost_since, trio.current_time())
            raise
        if not supplying.has_losses:
            self._lost_since = math.inf
        changed = [
            source
            for source in planning.offers.sources
            if self._delivered.get(source.record.key) is not source
        ]
        await supplying.until_singles_are_delivered(changed)
        finish = partial(placing.finish, [] if supplying.has_losses else removed, files.forget)
        self._queue_commands(await self._thread.call(finish))
        if supplying.has_losses:
            planning.failures |= {
                action.path: Failure(action.name, "its replacement is lost") for action in removed
            }
        for source in changed if placing.has_changed else ():
            engine.perform(
                [Emit(ArtifactDelivered(source.record.key.text, source.record.sequence, str(self.folder)))]
            )

    def _queue_commands(self, rows: Iterable[Row]) -> None:
        for row in rows:
            if row.type != FOLDER:
                key = ArtifactKey(self.kind, row.origin, row.name)
                run = Run(
                    partial(self._rule_for, row.name),
                    self.folder / row.path,
                    key,
                    row.version,
                    partial(self._command_ran, row),
                )
                self._commands.add(run)

    def _rule_for(self, name: str) -> DeliverRule | None:
        return next((rule for rule in self.rules if rule.matches(self.kind, name)), None)

    def _command_ran(self, row: Row) -> None:
        if self.ledger is not None:
            self._thread.submit(partial(self.ledger.command_ran, row), lambda _: None, lambda _: None)

    # --- for shared folders and verbs -------------------------------------------------------------

    def row_at(self, path: str) -> Row | None:
        """Return the row of a path that we have put there. Thread-safe, and blocks."""
        ledger = self.ledger
        row = None if ledger is None else ledger.at(path)
        return row if row is not None and row.use == Use.OURS else None

    def owns(self, path: str) -> bool:
        """Return whether a path is an unmodified delivery. Thread-safe, and blocks."""
        row = self.row_at(path)
        if row is None:
            return False
        found = Disk(self.folder).found_at(path, [(row.content, row.size)])
        return found is not None and found.content == row.content

    async def check(self, name: str | None) -> None:
        """Wait for a round that begins now, and checks one name or all on the disk."""
        if name is None:
            self._checks_all = True
            self._dirty.update(self.obstacles.names())
        else:
            self._dirty.add(name)
            self._recalled.add(name)
        goal = self._rounds_begun + 1
        self.wake()
        while self._rounds_done < goal:
            await self._ended.wait()

    def is_settled(self, name: str | None) -> bool:
        """Return whether the last round has left nothing to do for a name, or for any."""
        is_blocked = bool(self.obstacles) if name is None else name in self.obstacles.names()
        return not (is_blocked or self._has_failed)

    def has_a_file(self) -> bool:
        """Return whether a tree has a file for this folder, as far as that is known."""
        listed = [record for record in self._known.listed() if record.metadata.get("bytes")]
        takes_all = any(rule.match == "*" and not rule.exclude for rule in self.rules)
        return self.count > 0 or any(takes_all or record.origin == self._query.name for record in listed)

    async def rows(self, name: str | None, count: int) -> list[Row]:
        """Return the first rows of one name, or of all."""
        if self.ledger is None:
            return []
        read = (
            partial(self.ledger.following, None, count)
            if name is None
            else partial(self.ledger.named, [name])
        )
        return await self._thread.call(read)


def _locate(folder: Path) -> tuple[Path, int | None]:
    real = Path(os.path.realpath(folder))
    return real, real.stat().st_ino if real.exists() else None


def _is_as_delivered(planning: Planning) -> bool:
    """Return whether the last run has delivered exactly these trees, so that only the disk can differ."""
    return planning.inputs is not None and bool(planning.ledger.fact("complete for", None) == planning.inputs)


def _changed(rows: Iterable[Row], disk: Disk) -> list[str]:
    return [row.name for row in rows if row.use != Use.AWAY and not disk.looks_as_placed(row)]


def _plan_next(planning: Planning, names: Iterator[Sequence[str]]) -> list[Action] | None:
    batch = next(names, None)
    return None if batch is None else planning.plan(batch)
