"""Carry out the decisions of `folders/rules/delivery/planner.py` in one delivery folder.

One task handles the slots that events have marked as dirty, in order, in the folder's own thread: a file
server that hangs holds up nothing else. Small files go in batches, which share the waits for the disk. When
nothing happens, the only work is a sweep that checks a fixed number of delivered paths per interval, and so
finds those that another program deleted or modified. A start checks every path, but plans no delivery for a
link that is unchanged and up to date.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ringgossip._base.backoff import Backoff
from ringgossip._base.clock import wall_time
from ringgossip._base.log import log
from ringgossip._base.passes import Rounds
from ringgossip.config import DeliverRule
from ringgossip.content.pointers import Target, target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import OperationFailed, RinggossipError
from ringgossip.events import ArtifactDelivered
from ringgossip.folders.delivery.commands import Announcer, Commands
from ringgossip.folders.delivery.interfaces import GameSteps
from ringgossip.folders.delivery.orders import Job, Orders
from ringgossip.folders.rules.delivery.links import may_link
from ringgossip.folders.rules.delivery.parts import PlannerParts, inbox_identity
from ringgossip.folders.rules.delivery.planner import Planner, PutVersion, identity
from ringgossip.folders.writing.folder import DeliveryFolder
from ringgossip.folders.writing.order import Blocked, Order, SourceChanged, Unsettled, is_independent
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers, one_by_one
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot, WhenMissing
from ringgossip.protocol.core import Emit
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.tasks import InTurns
from ringgossip.storage.files.disk import ChunkMissing, store_error
from ringgossip.storage.layout import SNAPSHOTS

SWEEP_SECONDS = 5.0
_SWEEP_PATHS: Final = 250
_SMALL_PER_SWEEP: Final = 100
_SMALL_BYTES: Final = 1 << 20  # A larger file goes alone, or it would delay the others of its batch.
_MAX_SMALL_FILES: Final = 64  # in one batch, unless they are one save
# Each file that arrives has its whole save looked up again. A pause after each such lookup bounds their share
# of the time, which would otherwise grow with the square of the files.
_PAUSE_FACTOR: Final = 4
_MIN_PAUSE: Final = 0.05
_MAX_PAUSE: Final = 1.0
_OLDER_SECONDS: Final = 2.0  # between two searches for earlier versions of the pointers that wait
OPEN_SECONDS: Final = 30.0
_RETRY: Final = Backoff(1.0, 30.0)
_RETRIES_PER_SECOND: Final = 20  # With thousands of problems, each is retried less often.
MAX_LISTED: Final = 100  # Max number of problems listed in `status` and in the log.


class _Retry(NamedTuple):
    """A slot that is tried again."""

    due: float
    failures: int = 0


class _Waiter(NamedTuple):
    """A caller of `watch`."""

    checks: trio.MemorySendChannel[Path | None]
    recalls: bool


@dataclass(slots=True, eq=False)
class _Turn:
    """One attempt to bring a slot up to date."""

    slot: Slot
    pending: _Retry | None  # what earlier attempts left
    before: DeliveredPath | None
    waiters: list[_Waiter]
    rule: DeliverRule | None
    record: Record | None = None  # the version to deliver
    job: Job | None = None
    swap: tuple[Slot, ...] = ()  # those that share its batch, whatever their size
    error: Exception | None = None

    @property
    def goes_alone(self) -> bool:
        """Whether it may not share a batch. A pointer and its target each depend on what the other holds."""
        record = self.record
        return record is not None and bool(self.swap or record.size > _SMALL_BYTES or target_of(record))


class Destination:
    """The deliveries into one folder, for all rules that name it."""

    def __init__(
        self,
        folder: Path,
        engine: Engine,
        commands: Commands,
        all_: Callable[[], Iterable[Destination]],
        parts: PlannerParts,
        games: Callable[[Planner, Orders, Workers], GameSteps],
    ) -> None:
        """`all_` returns the destinations of this peer: a pointer and its target may be in different ones."""
        self._all = all_
        self.folder = folder
        self.problems: dict[str, str] = {}  # path below the folder -> why it is not delivered
        self.planner = Planner(
            engine.core.query,
            parts,
            lambda: [one.planner for one in all_()],
            self._wake_up,
            engine.store.held_listing,
        )
        self.planner.shared_kinds = {share.kind for share in engine.config.share if share.folder == folder}
        self.batch_ended = trio.Event()  # It is replaced after each batch.
        self._engine = engine
        self.thread = engine.pools.for_folder()[0]
        engine.pools.watch(self.thread, folder, "a delivery into")
        self._orders = Orders(folder, engine)
        self.overlapping_shares = self._orders.overlapping_shares
        # By kind: returns whether a tree has a slot's path. It may hand the path over instead.
        self.trees: dict[str, Callable[[DeliveryFolder, Slot], Awaitable[bool]]] = {}
        self._games = games(self.planner, self._orders, self.thread)
        self._announcer = Announcer(self.planner, commands, self.thread, self.problems)
        self._files: DeliveryFolder | None = None
        self._open_by = trio.current_time() + OPEN_SECONDS
        self._pending: dict[Slot, _Retry] = {}
        self._rounds = Rounds(lambda: list(self.planner.entries), self._is_small, _SMALL_PER_SWEEP)
        self._warned: set[str] = set()  # paths delivered while the bucket was unread
        self._waiters: dict[Slot, list[_Waiter]] = {}
        self.links_to_snapshots: dict[str, None] = {}  # the paths that lead to another member's snapshot
        self._is_laid_out = False  # whether the ledger's paths were compared with the rules in effect
        self._wake = trio.Event()
        self._has_searches = trio.Event()
        self._planned_in_vain = 0.0  # seconds, in this batch

    # --- queries ----------------------------------------------------------------------------------

    @property
    def count(self) -> int:
        """The number of delivered files and folders, sidecars included."""
        return self.planner.entries.present

    def backups(self) -> dict[str, int]:
        """Return the size of each file that a delivery has set aside."""
        return {} if self._files is None else self._files.backups.sizes.copy()

    def sharing_journals(self) -> list[Path]:
        """Return the copies of databases that are replaced although their readers use a WAL."""
        return [] if self._files is None else [self.folder / path for path in self._files.sharing_journals()]

    def relative(self, path: Path) -> str:
        """Return a path below this folder without that; any other as it is."""
        return str(path).removeprefix(f"{self._orders.real}/").removeprefix(f"{self.folder}/")

    def entry_above(self, real: Path) -> str | None:
        """Return the delivered path that `real` is, or is inside of. Thread-safe, and does no I/O."""
        path = self.relative(real)
        while path and not path.startswith("/"):
            if (entry := self.planner.entries.get(path)) is not None and (entry.contents or entry.additions):
                return path
            path = path.rpartition("/")[0]
        return None

    def entry_at(self, real: Path) -> DeliveredPath | None:
        """Return the entry of exactly this resolved path."""
        return self.planner.entries.get(self.relative(real))

    def content_at(self, real: Path) -> Target | None:
        """Return what was delivered to exactly this resolved path."""
        entry = self.entry_at(real)
        if entry is None or not entry.contents:
            return None
        return Target.of(entry.key.kind, entry.key.name, entry.contents[-1].root)

    def lacks_skipped(self, real: Path, files: Iterable[str]) -> bool:
        """Return whether a folder was delivered without some files, and `files` still has none of those."""
        entry = self.entry_at(real)
        if entry is None or not any(content.part for content in entry.contents):
            return False
        rule = self.planner.rule_for(entry.key)
        return rule is None or not any(map(rule.excluded_inside(entry.key.name).has, files))

    async def owns(self, real: Path) -> bool:
        """Return whether `real` is an unmodified delivery, or inside a delivered folder."""
        # A folder on a file server that hangs must not stop the publications from other folders.
        deadline = math.inf if real.is_relative_to(self.folder) else self._open_by
        if trio.current_time() < deadline:
            with trio.move_on_at(deadline):
                await self.open()
        files, path = self._files, self.entry_above(real)
        if files is None or path is None or (entry := self.planner.entries.get(path)) is None:
            return False
        is_inside = path != self.relative(real) and bool(entry.contents) and not entry.is_away
        return is_inside or await self.thread.call(partial(files.owns, path))

    async def open(self) -> DeliveryFolder:
        """Load the ledger, unless that is done. Raises `StoreError`."""
        return self._files or await self.thread.call(self._open)

    def _open(self) -> DeliveryFolder:
        if self._files is None:
            self._orders.locate()
            files = DeliveryFolder(
                folder=self.folder,
                data=self._engine.store.data,
                node=self._engine.core.name,
                request_room=self._engine.store.request_room,
                as_delivered=self._engine.store.loans.as_delivered,
            )
            files.adopt(one.planner.entries for one in self._all() if not one.planner.rules)
            self.planner.entries, self._files = files.ledger.entries, files
        return self._files

    def _is_opening(self) -> bool:
        return self._files is None and trio.current_time() < self._open_by

    def close(self) -> None:
        """Close the ledger after the job in progress."""
        if self._files is not None:
            self.thread.submit(self._files.ledger.close, lambda _: None, lambda _: None)

    # --- inputs -----------------------------------------------------------------------------------

    def mark(self, key: ArtifactKey) -> None:
        """Schedule a check of an artifact's slot."""
        self.planner.mark_artifact(key)

    async def hand_over(self, key: ArtifactKey) -> bool:
        """Make a written link at a shared path the user's file; return whether such a link is left."""
        files = await self.open()
        for slot in (Slot.of(key, by_node=False), Slot.of(key, by_node=True)):
            entry = self.planner.entry(slot)
            if entry is not None and entry.key == key and entry.is_link and self._orders.is_published(slot):
                written = self._engine.store.written_replicas
                if await self.thread.call(partial(files.hand_over, slot.path, written)):
                    return True
                self.mark(key)
        return False

    async def fix_links(self, key: ArtifactKey) -> None:
        """Wait until the path of an artifact was checked, before another file takes its replica's place."""
        await self.open()
        slot = self.planner.slot_of(key)
        if slot is not None and (entry := self.planner.entry(slot)) is not None and entry.is_link:
            with self.watch(slot, recalls=False) as checks:
                await checks.receive()

    def _wake_up(self) -> None:
        self._wake.set()

    async def mark_all(self, left_out: Container[ArtifactKey] = ()) -> None:
        """Schedule a check of all slots: after startup, a reload, or missed events."""
        self._is_laid_out = False
        self._announcer.newest.clear()
        self.planner.notes.clear()
        self._wake.set()
        for slot in self._pending:
            self.planner.mark(slot)
        async for key in InTurns(self.planner.all_keys(left_out)):
            self.mark(key)

    def _links_to_replicas(self, files: DeliveryFolder) -> dict[ArtifactKey, str]:
        """Return the paths of the links to games in this data folder, by the ledger."""
        ours = f"{self._engine.store.data}/"
        return {
            entry.key: path
            for path, entry in list(files.ledger.entries.items())
            if entry.is_link
            and KINDS[entry.key.kind].has_games
            and entry.contents[-1].target.startswith(ours)
        }

    async def _mark_outdated(self, files: DeliveryFolder, links: dict[ArtifactKey, str]) -> None:
        """After startup, schedule a check of those links that need one. New files are delivered meanwhile."""
        remaining = iter(links.items())
        while batch := list(islice(remaining, _SWEEP_PATHS)):
            changed = set(await self.thread.call(partial(files.changed, [path for _, path in batch])))
            for key, path in batch:
                slot = self.planner.slot_of(key)
                if (
                    slot is not None
                    and slot.path == path
                    and path not in changed
                    and self._is_up_to_date(slot)
                ):
                    self._note_for_keep(slot, self.planner.rule_for(slot))
                else:
                    self.mark(key)
        links.clear()

    def _is_up_to_date(self, slot: Slot) -> bool:
        is_being_checked = (
            slot in self.planner.dirty or slot in self._pending or slot in self._announcer.in_progress
        )
        if is_being_checked:
            return False
        return self.planner.is_up_to_date(slot, trio.current_time(), self._orders.is_mirrored(slot))

    @contextlib.contextmanager
    def watch(self, slot: Slot, recalls: bool) -> Iterator[trio.MemoryReceiveChannel[Path | None]]:
        """Check a slot at once; after this and each later check, send where its file is, if that is whole.

        With `recalls`, what a program deleted from a mirrored folder is delivered again.
        """
        send, receive = trio.open_memory_channel[Path | None](math.inf)
        self._waiters.setdefault(slot, []).append(waiter := _Waiter(send, recalls))
        self.planner.mark(slot)
        self.planner.dirty.move_to_end(slot, last=False)
        try:
            yield receive
        finally:
            self._waiters[slot].remove(waiter)
            if not self._waiters[slot]:
                del self._waiters[slot]

    # --- the loop ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Deliver until cancelled."""
        files = await self._open_eventually()
        links = self._links_to_replicas(files)
        await self.mark_all(left_out=links)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._mark_outdated, files, links)
            nursery.start_soon(self._fetch_older_versions)
            self._start_tasks(nursery)
            await self._deliver(files)

    def _start_tasks(self, nursery: trio.Nursery) -> None:
        """For a subclass: the ledger is loaded, and deliveries begin."""

    async def _deliver(self, files: DeliveryFolder) -> None:
        sweep_at, retry_at = trio.current_time() + SWEEP_SECONDS, math.inf
        while True:
            now = trio.current_time()
            if not self._is_laid_out:
                self._is_laid_out = True
                await self._note_rules(files)
                await self._remove_misplaced(files)
                await self._games.rules_applied(partial(self._report, ""))
            if now >= sweep_at:
                await self._sweep(files)
                sweep_at = now + SWEEP_SECONDS
            if now >= retry_at:
                self.planner.dirty |= {slot: None for slot, one in self._pending.items() if one.due <= now}
                later = (one.due for one in self._pending.values() if one.due > now)
                retry_at = max(min(later, default=math.inf), now + 0.5)
            if self.planner.may_have_older:
                self._has_searches.set()
            if self.planner.dirty:
                retry_at = min(retry_at, await self._deliver_batch(files))
                pause, self._planned_in_vain = min(_MAX_PAUSE, _PAUSE_FACTOR * self._planned_in_vain), 0.0
                await trio.sleep(pause if pause > _MIN_PAUSE else 0)
            elif self._is_laid_out:
                self._wake = trio.Event()
                with trio.move_on_at(min(sweep_at, retry_at)):
                    await self._wake.wait()

    async def _open_eventually(self) -> DeliveryFolder:
        while True:
            try:
                files = await self.open()
            except OperationFailed as error:
                self._report("", str(error))
                await trio.sleep(SWEEP_SECONDS)
            else:
                self._report("", "")
                return files

    async def _note_rules(self, files: DeliveryFolder) -> None:
        rules = list(map(identity, self.planner.rules))
        rules += [inbox_identity(rule) for rule in self.planner.rules if rule.keeps_until_taken]
        try:
            self.planner.began = await self.thread.call(partial(files.ledger.apply_rules, rules, wall_time()))
        except OperationFailed as error:
            log.warning("%s; `keep:` may withhold what was published before this start", error)

    async def _remove_misplaced(self, files: DeliveryFolder) -> None:
        """Remove what was delivered by other rules, or programs would find it twice."""
        async for path, entry in InTurns(list(files.ledger.entries.items())):
            if not entry.subject and self._is_misplaced(path, entry):
                try:
                    await self.thread.call(partial(files.remove, path))
                except (OSError, OperationFailed) as error:
                    log.warning("%s cannot be removed after its rule changed: %s", self.folder / path, error)

    def _is_misplaced(self, path: str, entry: DeliveredPath) -> bool:
        """Return whether `by_node` has changed, or this link is now excluded, or elsewhere with `dedupe`."""
        if (slot := self.planner.slot_of(entry.key)) is not None:
            return slot.path != path and (
                slot.kind != "games" or self.planner.replaced.is_misplaced(path, entry)
            )
        rules = (other.planner.rule_for(entry.key) for other in self._all())
        has_moved = any(rule is not None and rule.dedupes_games for rule in rules)
        is_unwanted = has_moved or self.planner.is_excluded(entry.key)
        return entry.is_link and is_unwanted and not self._has_writer(entry)

    def _is_small(self, path: str) -> bool:
        entry = self.planner.entries.get(path)
        record = None if entry is None else self.planner.query.visible(entry.key)
        return record is None or record.size <= _SMALL_BYTES

    async def _sweep(self, files: DeliveryFolder) -> None:
        await self.thread.call(self._orders.locate)
        entries = files.ledger.entries
        batch = list(islice(self._rounds.turn(), _SWEEP_PATHS))
        for path in await self.thread.call(partial(files.changed, batch)) if batch else ():
            entry = entries.get(path)
            if entry is not None and (slot := self.planner.slot_of(entry.key)) and slot not in self._pending:
                self.mark(entry.key)
        if files.backups.needs_polls:
            await self.thread.call(files.backups.poll)
        await self._games.sweep()
        query = self.planner.query
        for slot in self._waiters:  # No event reports a loss from before this node joined.
            is_lost = query.winning_version(query.versions_by_author(slot)) is None
            if is_lost or not self.planner.is_in_use(slot):
                self.planner.mark(slot)
        self.planner.check_authors(trio.current_time())

    async def _deliver_batch(self, files: DeliveryFolder) -> float:
        """Handle the first dirty slots; return when the first of them is to be tried again."""
        slots = self._announcer.in_progress = []
        batch = await self._gather(files)
        jobs = [turn.job for turn in batch if turn.job is not None]
        try:
            outcomes = await self.thread.call(partial(self._carry_out, files, jobs)) if jobs else []
        except Exception as error:
            outcomes = [error] * len(jobs)
        async for turn, outcome in InTurns(zip(batch, outcomes, strict=True)):
            self._note_outcome(turn, outcome)
        async for turn in InTurns(batch):
            await self._end(files, turn)
        self._announcer.in_progress = []
        self.batch_ended.set()
        self.batch_ended = trio.Event()
        while files.ousted:
            self.mark(files.ousted.popleft())
        retries = map(self._pending.get, slots)
        return min((retry.due for retry in retries if retry is not None), default=math.inf)

    async def _gather(self, files: DeliveryFolder) -> list[_Turn]:
        """Begin the turns of the first dirty slots; return those with a job, and end the others."""
        batch: dict[str, _Turn] = {}
        for slot in self.planner.dirty.pick(_MAX_SMALL_FILES):
            if not is_independent(slot.path, batch):
                continue
            turn = await self._begin(files, slot)
            if turn.job is None:
                await self._end(files, turn)
            elif not turn.goes_alone:
                batch[slot.path] = turn
            elif not batch:
                turns = [turn, *await self._rest_of_swap(files, turn)]
                order = {other: at for at, other in enumerate(turn.swap)}
                return sorted(turns, key=lambda other: order.get(other.slot, len(order)))
            else:  # It is planned afresh after this batch, which may change its plan.
                self.planner.mark(slot)
                self.planner.dirty.move_to_end(slot, last=False)
                if turn.pending is not None:
                    self._pending[slot] = turn.pending
                break
        return list(batch.values())

    async def _rest_of_swap(self, files: DeliveryFolder, first: _Turn) -> list[_Turn]:
        turns = []
        with self.planner.planning_swap():
            async for slot in InTurns(other for other in first.swap if other != first.slot):
                self.planner.schedule(slot)
                turn = await self._begin(files, slot)
                if turn.job is None:
                    await self._end(files, turn)
                else:
                    turns.append(turn)
        return turns

    async def _begin(self, files: DeliveryFolder, slot: Slot) -> _Turn:
        """Take a dirty slot, and plan it."""
        rule = self.planner.begin(slot)
        self._games.begin(slot)
        waiters = list(self._waiters.get(slot, ()))
        turn = _Turn(slot, self._pending.pop(slot, None), self.planner.entry(slot), waiters, rule)
        self._announcer.in_progress.append(slot)
        try:
            await self._plan(files, turn)
        except Exception as error:
            turn.error = error
        return turn

    async def _end(self, files: DeliveryFolder, turn: _Turn) -> None:
        """Do what follows a delivery, or schedule the slot's retry if the turn has failed."""
        slot = turn.slot
        if turn.rule is not None:
            self._games.ended(turn.rule, slot, turn.before)
        if turn.error is None and turn.rule is not None and slot not in self._pending:
            try:
                self.planner.checked(slot, turn.before, trio.current_time())
                await self._announcer.queue(files, turn.rule, slot)
                await self._games.succeeded(files, turn.rule, slot)
            except Exception as error:
                turn.error = error
        if turn.error is None:
            self._report(slot.path, "")
        elif turn.job and isinstance(turn.error, Blocked) and await self._remove_ended(files, slot):
            self._pending[slot] = _Retry(trio.current_time())
        else:
            await self._note_failure(slot, turn.pending or _Retry(0.0), turn.error)
        self._note_link(slot)
        self._note_for_keep(slot, turn.rule)
        is_due = turn.waiters and slot not in self._pending
        found = await self.thread.call(partial(self._find, files, slot)) if is_due else None
        for waiter in turn.waiters:
            waiter.checks.send_nowait(found)

    def _note_for_keep(self, slot: Slot, rule: DeliverRule | None) -> None:
        """Report what a slot holds to the core, so that `keep:` does not evict what the folder needs."""
        engine = self._engine
        planner = self.planner
        if engine.config.keep and rule is not None and rule in planner.rules:
            links = may_link(rule, self._orders.is_mirrored(slot))
            now = trio.current_time()
            engine.perform(
                engine.core.delivery_checked(planner, slot, planner.entry(slot), links, planner.is_there, now)
            )

    def _note_link(self, slot: Slot) -> None:
        """Note whether a slot is a symlink to a file that its author deletes with its next version."""
        entry = self.planner.entry(slot) if self._engine.config.storage_group else None
        target = Path(entry.contents[-1].target) if entry is not None and entry.is_link else None
        if (
            target is not None
            and target.parent.name == SNAPSHOTS
            and target.parent.parent != self._engine.store.data
        ):
            self.links_to_snapshots[slot.path] = None
        else:
            self.links_to_snapshots.pop(slot.path, None)

    def _find(self, files: DeliveryFolder, slot: Slot) -> Path | None:
        with contextlib.suppress(OSError, OperationFailed):
            if stand_in := self._games.stand_in(slot):
                return stand_in
            if files.is_whole(slot.path):
                return self.folder / slot.path
            origin = (own := self.planner.users.get(slot.path)) and self._orders.original(slot, own)
            return origin if origin and origin.exists() else None
        return None

    async def _remove_ended(self, files: DeliveryFolder, slot: Slot) -> bool:
        """Remove unlisted artifacts of the slot's kind above or below its path; return whether any were."""
        removed = False
        with contextlib.suppress(OSError, OperationFailed):  # The slot is then reported as blocked.
            for path in await self.thread.call(partial(files.in_the_way, slot.path)):
                entry = files.ledger.entries.get(path)
                if entry is None or path == slot.path or entry.key.kind != slot.kind:
                    continue
                if self._engine.core.query.is_unlisted(entry.key):
                    if await self.thread.call(partial(files.remove, path)):
                        log.info("%s is removed: it has ended, and its path is needed", self.folder / path)
                    removed = True
        return removed

    async def _note_failure(self, slot: Slot, before: _Retry, error: Exception) -> None:
        if isinstance(error, Unsettled):
            self._pending[slot] = before._replace(due=trio.current_time() + _RETRY.first)
        elif isinstance(error, OSError | OperationFailed):
            if isinstance(error, SourceChanged):
                await self._engine.copies.verify(error.record, math.inf)  # starts a repair if it is damaged
                if (entry := self.planner.entry(slot)) and entry.key != error.record.key:
                    # Another author's version may have replaced our source while it counted.
                    await self._engine.copies.rehash_users_file(error.record)
            why = store_error(error, "it cannot be written") if isinstance(error, OSError) else error
            # A version is often superseded while it is being copied, which is no problem yet.
            if before.failures or not isinstance(error, SourceChanged | ChunkMissing):
                self._report(slot.path, str(why))
            delay = max(_RETRY.delay(before.failures + 1), len(self._pending) / _RETRIES_PER_SECOND)
            self._pending[slot] = _Retry(trio.current_time() + delay, before.failures + 1)
        else:  # A bug must not keep the other slots from being delivered.
            self._engine.contain(f"the delivery of {self.folder / slot.path}", error)
            self._report(slot.path, "a bug in ringgossip; the log has the traceback")

    def _report(self, path: str, why: str) -> None:
        if not why:
            self.problems.pop(path, None)
        elif self.problems.get(path) != why:
            self.problems[path] = why
            if path in islice(self.problems, MAX_LISTED):
                log.warning("%s is not delivered: %s", self.folder / path, why)

    # --- one slot ---------------------------------------------------------------------------------

    async def _plan(self, files: DeliveryFolder, turn: _Turn) -> None:
        """Decide what the slot should hold. A removal happens at once; a delivery becomes the turn's job."""
        slot, rule, path = turn.slot, turn.rule, turn.slot.path
        if rule is None:
            return
        if slot.kind in self.trees and await self.trees[slot.kind](files, slot):
            self.planner.left_to_tree(slot, trio.current_time())
            return
        mirrored = self._orders.is_mirrored(slot)
        if turn.before is not None and rule.once:
            await self.thread.call(partial(files.note_taken, path))
        elif turn.before is not None and self._is_restored_original(turn.before):
            await self.thread.call(partial(files.remove, path))  # An original is only forgotten.
        elif turn.before is not None and (mirrored or turn.before.is_away):
            is_recalled = any(waiter.recalls for waiter in turn.waiters)
            await self.thread.call(partial(files.note_deleted, path, mirrored and not is_recalled))
        now = trio.current_time()
        match self.planner.decide(slot, rule, now, mirrored):
            case WhenMissing.HELD:
                self._planned_in_vain += trio.current_time() - now
            case WhenMissing.LATER:
                raise Unsettled
            case WhenMissing.REMOVE if any(one._is_opening() for one in self._all()):
                raise Unsettled  # The ledger of another folder may have a pointer to this file.
            case WhenMissing.REMOVE if turn.before and self.planner.replaced.is_leftover(path, turn.before):
                await self._games.remove_leftover(files, self.folder, slot, turn.before)
            case WhenMissing.REMOVE if self._leads_to_database(turn.before):
                raise Unsettled  # It is being repaired or deleted. A reader would create an empty file.
            case WhenMissing.REMOVE if self._has_writer(turn.before):
                raise Unsettled  # The same; and in a shared folder, the link is about to become the user's.
            case WhenMissing.REMOVE:
                if slot.kind == "models" and await self.thread.call(partial(files.is_link_target, path)):
                    raise Unsettled
                if turn.before is not None and turn.before.prefixes:
                    self.planner.schedule(slot)  # One of those may take the path now.
                if await self.thread.call(partial(files.remove, path)):
                    log.info("%s is removed: it has ended, or its replica is gone", self.folder / path)
            case PutVersion(not_before=due) if now < due:
                self._pending[slot] = _Retry(due)
            case PutVersion() as put:
                put = put._replace(record=await self._games.choose(rule, slot, put.record))
                await self._engine.copies.make_whole(put.record)
                turn.record = put.record
                turn.swap = put.swap.slots
                turn.job = self._orders.job(files, rule, slot, put, awaited=bool(turn.waiters))
                turn.job = await self._games.amend(files, rule, slot, put.record, turn.job)

    def _is_restored_original(self, entry: DeliveredPath) -> bool:
        """Return whether the file that stood in for our version has turned out to be an earlier one."""
        return not entry.contents and self._engine.core.query.is_overtaken(entry.key)

    def _leads_to_database(self, entry: DeliveredPath | None) -> bool:
        """Return whether this is the link to a listed database whose file is still there."""
        if entry is None or not entry.is_link or not self._engine.store.is_linked(entry.key):
            return False
        return self._engine.core.query.is_current_name(entry.key)

    def _has_writer(self, entry: DeliveredPath | None) -> bool:
        """Return whether this is the link to listed JSON Lines to which a program writes."""
        if entry is None or not entry.is_link or entry.key not in self._engine.store.written_replicas:
            return False
        return self._engine.core.query.is_current_name(entry.key)

    def _carry_out(self, files: DeliveryFolder, jobs: Sequence[Job]) -> list[bool | Exception]:
        """Deliver the orders of these jobs together; return for each whether it changed anything. Blocks."""
        self._orders.locate()
        try:
            orders = one_by_one(list(jobs))
            outcomes = iter(files.deliver_all([one for one in orders if isinstance(one, Order)]))
        finally:
            self._games.batch_done()
        return [next(outcomes) if isinstance(one, Order) else one or False for one in orders]

    def _note_outcome(self, turn: _Turn, outcome: bool | Exception) -> None:
        record, path = turn.record, turn.slot.path
        assert record is not None
        if isinstance(outcome, Exception):
            turn.error = outcome
            self.planner.not_placed(turn.slot)
            return
        self.planner.placed(turn.slot, record)
        if outcome:
            warning = self._engine.core.query.first_read_warning(trio.current_time())
            if warning and path not in self._warned:
                self._warned.add(path)
                log.warning("%s is delivered; %s", self.folder / path, warning)
            event = ArtifactDelivered(record.key.text, record.sequence, str(self.folder / path))
            self._engine.perform([Emit(event)])
            self._announcer.announced.pop(path, None)

    async def _fetch_older_versions(self) -> None:
        """Get the missed versions of pointers, sidecars and saves that fit what is here."""
        while True:
            while not self.planner.may_have_older:
                self._has_searches = trio.Event()
                await self._has_searches.wait()
            await trio.sleep(_OLDER_SECONDS)
            for slot, search in self.planner.take_searches().items():
                try:
                    found = await self._engine.request(search)
                    if request := self.planner.older_version(slot, found, trio.current_time()):
                        await self._engine.request(request)
                        self.planner.mark(slot)
                except RinggossipError:
                    self.planner.may_have_older[slot] = None
