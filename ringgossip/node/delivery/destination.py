"""Keep one delivery folder in step with the versions that count.

Events mark slots as dirty, and one task handles the dirty slots in order, in the folder's own thread: a file
server that hangs holds up nothing else. Small files go in batches, which share the waits for the disk. When
nothing happens, the only work is a sweep that checks a fixed number of delivered paths per interval, and so
finds those that another program deleted or modified.
"""

import contextlib
import json
import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ringgossip._base.backoff import Backoff
from ringgossip._base.clock import wall_time
from ringgossip._base.log import log
from ringgossip._base.text import names_text
from ringgossip.config import DeliverRule, ShareFolder
from ringgossip.content.order import is_older
from ringgossip.content.pointers import Target, target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import belongs_to
from ringgossip.errors import OperationFailed, RinggossipError
from ringgossip.events import ArtifactDelivered
from ringgossip.filters import fits
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import one_by_one
from ringgossip.node.delivery.commands import Commands, Run
from ringgossip.node.engine import Engine
from ringgossip.protocol.catalog.choice import Otherwise, Slot
from ringgossip.protocol.catalog.pointing import first_usable
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.core import Tell
from ringgossip.protocol.requests.answers import VersionsRequest, WaitRequest
from ringgossip.storage.delivery.appending import Chunks
from ringgossip.storage.delivery.folder import (
    Blocked,
    DeliveryFolder,
    Order,
    Source,
    SourceChanged,
    Unsettled,
    is_independent,
)
from ringgossip.storage.delivery.ledger import Entry
from ringgossip.storage.delivery.staging import LANES
from ringgossip.storage.files.disk import ChunkMissing, store_error

SWEEP_SECONDS = 5.0
_SWEEP_PATHS: Final = 250
_SMALL_BYTES: Final = 1 << 20  # A larger file goes alone, or it would delay the others of its batch.
# How long a new version waits for sidecars: if their record has arrived, and if the last version had some.
_BUNDLE_SECONDS, _SIDECAR_SECONDS = 30.0, 3.0
# How long a user's file must be unchanged before `replace:` renames it, so that its writer is done and the
# record of the new version's sidecars has arrived.
_REPLACE_SECONDS = 2.0
# In a shared folder the file gets this long, beyond `settle_seconds`, to be published first.
_PUBLISH_SECONDS = 120.0
_OLDER_SECONDS: Final = 2.0  # between two searches for earlier versions of the pointers that wait
_OPEN_SECONDS: Final = 30.0
_RETRY: Final = Backoff(1.0, 30.0)
_RETRIES_PER_SECOND: Final = 20  # With thousands of problems, each is retried less often.
# The newest match's command waits at most this long for older matches. After later ones it runs again.
_LAST_SECONDS: Final = 30.0
MAX_LISTED: Final = 100  # Max number of problems listed in `status` and in the log.


class _Pending(NamedTuple):
    """A slot that is tried again."""

    due: float
    failures: int = 0
    since: float = math.inf  # when it began to wait for sidecars


@dataclass(slots=True, eq=False)
class _Waiter:
    """A caller that waits until a slot has this version or, unless `exactly`, a later one."""

    record: Record
    exactly: bool
    done: trio.Event = field(default_factory=trio.Event)


@dataclass(slots=True, eq=False)
class _Turn:
    """One attempt to bring a slot up to date."""

    slot: Slot
    pending: _Pending | None  # what earlier attempts left
    before: Entry | None
    waiters: list[_Waiter]
    rule: DeliverRule | None = None  # None: the turn ends without pointers, notes or commands
    record: Record | None = None  # the version to deliver
    job: Callable[[], Order | None] | None = None  # blocks; None from it: there is nothing to copy
    error: Exception | None = None

    @property
    def goes_alone(self) -> bool:
        """Whether it may not share a batch. A pointer and its target each depend on what the other holds."""
        record = self.record
        return record is not None and (record.size > _SMALL_BYTES or target_of(record) is not None)


class Destination:
    """The deliveries into one folder, for all rules that name it."""

    def __init__(
        self, folder: Path, engine: Engine, commands: Commands, all_: Callable[[], Iterable["Destination"]]
    ) -> None:
        """`all_` returns the destinations of this peer: a pointer and its target may be in different ones."""
        self._all = all_
        self.folder = folder
        self.real = folder  # with symlinks resolved, once it is open
        self.problems: dict[str, str] = {}  # path below the folder -> why it is not delivered
        self.notes: dict[str, str] = {}  # path below the folder -> a warning about what it holds
        self._engine = engine
        self._commands = commands
        self._thread = engine.pools.for_folder()[0]
        self._files: DeliveryFolder | None = None
        self._open_by = trio.current_time() + _OPEN_SECONDS
        self._shares: list[tuple[Path, ShareFolder]] = []  # each with its resolved folder
        self._dirty: dict[Slot, None] = {}
        # For rules with `run:`, the slots that await their first version: its time, and until when to wait.
        self._coming: dict[Slot, tuple[int, float]] = {}
        self._turns: list[_Turn] = []  # those of the batch in progress
        self._pending: dict[Slot, _Pending] = {}
        self._unswept: list[str] = []
        self._announced: dict[str, object] = {}  # path -> a token for its last queued command
        self._newest: dict[DeliverRule, str] = {}  # the path with the newest source, for rules with `run:`
        self._users: dict[str, Record] = {}  # paths at which the user's own file is the version that counts
        self._contested: dict[Slot, list[str]] = {}  # the authors of slots that have several
        self._living: dict[str, bool] = {}  # of those authors, at the last sweep
        self._awaiting: dict[Slot, list[Target]] = {}  # pointers, with the targets that are missing
        self._may_have_older: dict[Slot, None] = {}  # those for which other nodes have yet to be asked
        self._waiters: dict[Slot, list[_Waiter]] = {}
        self._since: dict[str, float] = {}  # the Unix time at which each rule first applied, by `_identity`
        self._is_laid_out = False  # whether the ledger's paths were compared with the rules in effect
        self._wake = trio.Event()

    # --- queries ----------------------------------------------------------------------------------

    def rule_for(self, slot: Slot) -> DeliverRule | None:
        """Return the first rule of this folder that matches."""
        rules = (rule for rule in self._engine.config.deliver if rule.folder == self.folder)
        return next((rule for rule in rules if rule.matches(slot.kind, slot.name)), None)

    def slot_of(self, key: ArtifactKey) -> Slot | None:
        """Return the slot in which an artifact is delivered here; None if no rule matches."""
        rule = self.rule_for(Slot(*key))
        return None if rule is None else Slot.of(key, rule.by_node)

    @property
    def count(self) -> int:
        """The number of delivered files and folders, sidecars included."""
        entries = [] if self._files is None else list(self._files.ledger.entries.values())
        return sum(1 for entry in entries if entry.contents or not entry.taken)

    def entry_above(self, real: Path) -> str | None:
        """Return the delivered path that `real` is, or is inside of. Thread-safe, and does no I/O."""
        path = str(real).removeprefix(f"{self.real}/")
        while self._files is not None and path and not path.startswith("/"):
            if (entry := self._files.ledger.entries.get(path)) is not None and entry.contents:
                return path
            path = path.rpartition("/")[0]
        return None

    async def owns(self, real: Path) -> bool:
        """Return whether `real` is an unmodified delivery, or inside a delivered folder."""
        # A folder on a file server that hangs must not stop the publications from other folders.
        deadline = math.inf if real.is_relative_to(self.folder) else self._open_by
        if trio.current_time() < deadline:
            with trio.move_on_at(deadline):
                await self.open()
        files, path = self._files, self.entry_above(real)
        if files is None or path is None or self.real / path != real:
            return path is not None
        return await self._thread.call(partial(files.owns, path))

    async def open(self) -> DeliveryFolder:
        """Load the ledger, unless that is done. Raises `StoreError`."""
        return self._files or await self._thread.call(self._open)

    def _open(self) -> DeliveryFolder:
        if self._files is None:
            self.real = _resolved(self.folder)
            self._shares = [(_resolved(share.folder), share) for share in self._engine.config.share]
            self._files = DeliveryFolder(self.folder, self._engine.store.data, self._engine.core.name)
        return self._files

    def close(self) -> None:
        """Close the ledger after the job in progress."""
        if self._files is not None:
            self._thread.submit(self._files.ledger.close, lambda _: None, lambda _: None)

    # --- inputs -----------------------------------------------------------------------------------

    def mark(self, key: ArtifactKey) -> None:
        """Schedule a check of an artifact's slot."""
        if (slot := self.slot_of(key)) is not None:
            self._mark(slot)

    def _mark(self, slot: Slot) -> None:
        self._dirty[slot] = None
        self._wake.set()

    async def mark_all(self) -> None:
        """Schedule a check of all slots: after startup, a reload, or missed events."""
        self._is_laid_out = False
        self._newest.clear()
        self.notes.clear()
        self._wake.set()
        for slot in (*self._pending, *self._contested):
            self._mark(slot)
        # An ended record may be archived, while what was delivered of it has yet to be removed.
        delivered = [] if self._files is None else list(self._files.ledger.entries.values())
        keys = [entry.key for entry in delivered if entry.contents and not entry.subject]
        for number, key in enumerate([record.key for record in self._engine.core.query.records()] + keys):
            self.mark(key)
            if number % 1000 == 999:
                await trio.lowlevel.checkpoint()

    async def delivered(self, slot: Slot, record: Record, exactly: bool) -> None:
        """Return once the slot's path was checked, and has this version or, unless `exactly`, a later one."""
        waiter = _Waiter(record, exactly)
        self._waiters.setdefault(slot, []).append(waiter)
        self._dirty = {slot: None} | self._dirty
        self._wake.set()
        try:
            await waiter.done.wait()
        finally:
            self._waiters[slot].remove(waiter)
            if not self._waiters[slot]:
                del self._waiters[slot]

    def _entry(self, slot: Slot) -> Entry | None:
        entry = None if self._files is None else self._files.ledger.entries.get(slot.path)
        return entry if entry is not None and entry.is_of(slot.kind, slot.name) else None

    def has(self, slot: Slot, root: str) -> bool:
        """Return whether a content whose root begins like this, in hex, was put into a slot."""
        entry, own = self._entry(slot), self._users.get(slot.path)
        roots = [own.root.hex()] if own is not None and own.kind == slot.kind else []
        if entry is not None:
            roots += [*entry.taken, *(content.root for content in entry.contents if entry.signature)]
        return any(one.startswith(root) for one in roots)

    def since(self, slot: Slot) -> float:
        """Return the Unix time at which a slot's rule first applied, also in an earlier run; else inf."""
        rule = self.rule_for(slot)
        return math.inf if rule is None else self._since.get(_identity(rule), math.inf)

    def _satisfies(self, slot: Slot, waiter: _Waiter) -> bool:
        shown = self._users.get(slot.path) or self._entry(slot)
        if shown is None or slot in self._pending:
            return False
        if target_of(waiter.record) and is_older(shown, waiter.record) and slot in self._awaiting:
            return False  # An earlier version of a marker has the same content.
        is_comparable = shown.key == waiter.record.key or not KINDS[slot.kind].live
        is_later = not waiter.exactly and is_comparable and is_older(waiter.record, shown)
        return is_later or self.has(slot, waiter.record.root.hex())

    # --- the loop ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Deliver until cancelled."""
        files = await self._open_eventually()
        await self.mark_all()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._fetch_older_pointers)
            await self._deliver(files)

    async def _deliver(self, files: DeliveryFolder) -> None:
        sweep_at, retry_at = trio.current_time() + SWEEP_SECONDS, math.inf
        while True:
            now = trio.current_time()
            if not self._is_laid_out:
                self._is_laid_out = True
                await self._note_rules(files)
                await self._remove_misplaced(files)
            if now >= sweep_at:
                await self._sweep(files)
                sweep_at = now + SWEEP_SECONDS
            if now >= retry_at:
                self._dirty |= {slot: None for slot, one in self._pending.items() if one.due <= now}
                later = (one.due for one in self._pending.values() if one.due > now)
                retry_at = max(min(later, default=math.inf), now + 0.5)
            if self._dirty:
                retry_at = min(retry_at, await self._deliver_batch(files))
                await trio.lowlevel.checkpoint()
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
        rules = [_identity(rule) for rule in self._engine.config.deliver if rule.folder == self.folder]
        try:
            self._since = await self._thread.call(partial(files.ledger.apply_rules, rules, wall_time()))
        except OperationFailed as error:
            log.warning("%s; `keep:` may withhold what was published before this start", error)

    async def _remove_misplaced(self, files: DeliveryFolder) -> None:
        """Remove what was delivered with another `by_node`, or programs would find it twice."""
        for number, (path, entry) in enumerate(list(files.ledger.entries.items())):
            slot = None if entry.subject else self.slot_of(entry.key)
            if slot is not None and slot.path != path:
                try:
                    await self._thread.call(partial(files.remove, path))
                except (OSError, OperationFailed) as error:
                    log.warning("%s cannot be removed after `by_node` changed: %s", self.folder / path, error)
            elif number % 1000 == 999:
                await trio.lowlevel.checkpoint()

    async def _sweep(self, files: DeliveryFolder) -> None:
        entries = files.ledger.entries
        self._unswept = self._unswept or list(entries)
        batch = self._unswept[-_SWEEP_PATHS:]
        del self._unswept[-_SWEEP_PATHS:]
        for path in await self._thread.call(partial(files.changed, batch)) if batch else ():
            entry = entries.get(path)
            if entry is not None and (slot := self.slot_of(entry.key)) and slot not in self._pending:
                self._mark(slot)
        authors = {author for authors in self._contested.values() for author in authors}
        living = {one: self._engine.core.query.is_living(one, trio.current_time()) for one in authors}
        changed = {author for author, _ in living.items() - self._living.items()}
        self._living = living
        for slot, rivals in self._contested.items():
            if not changed.isdisjoint(rivals):
                self._mark(slot)

    async def _deliver_batch(self, files: DeliveryFolder) -> float:
        """Handle the first dirty slots; return when the first of them is to be tried again."""
        self._turns = []
        batch = await self._gather(files)
        jobs = [turn.job for turn in batch if turn.job is not None]
        try:
            outcomes = await self._thread.call(partial(_carry_out, files, jobs)) if jobs else []
        except Exception as error:
            outcomes = [error] * len(jobs)
        for turn, outcome in zip(batch, outcomes, strict=True):
            self._note_outcome(turn, outcome)
        for turn in batch:
            await self._end(files, turn)
        turns, self._turns = self._turns, []
        while files.ousted:
            self.mark(files.ousted.popleft())
        retries = (self._pending.get(turn.slot) for turn in turns)
        return min((retry.due for retry in retries if retry is not None), default=math.inf)

    async def _gather(self, files: DeliveryFolder) -> list[_Turn]:
        """Begin the turns of the first dirty slots; return those with a job, and end the others."""
        batch: dict[str, _Turn] = {}
        for slot in list(islice(self._dirty, LANES)):
            if not is_independent(slot.path, batch):
                continue
            del self._dirty[slot]
            waiters = list(self._waiters.get(slot, ()))
            turn = _Turn(slot, self._pending.pop(slot, None), self._entry(slot), waiters)
            self._turns.append(turn)
            try:
                await self._plan(files, turn)
            except Exception as error:
                turn.error = error
            if turn.job is None:
                await self._end(files, turn)
            elif not turn.goes_alone:
                batch[slot.path] = turn
            elif not batch:
                return [turn]
            else:  # It is planned afresh after this batch, which may change its plan.
                self._dirty = {slot: None} | self._dirty
                if turn.pending is not None:
                    self._pending[slot] = turn.pending
                break
        return list(batch.values())

    async def _end(self, files: DeliveryFolder, turn: _Turn) -> None:
        """Do what follows a delivery, or schedule the slot's retry if the turn has failed."""
        slot = turn.slot
        if turn.error is None and turn.rule is not None:
            try:
                self._follow_pointers(slot, turn.before)
                self._note_rivals(slot)
                await self._queue_commands(files, turn.rule, slot)
            except Exception as error:
                turn.error = error
        if turn.error is None:
            self._report(slot.path, "")
        elif turn.job and isinstance(turn.error, Blocked) and await self._remove_ended(files, slot):
            self._pending[slot] = _Pending(trio.current_time())
        else:
            await self._note_failure(slot, turn.pending or _Pending(0.0), turn.error)
        engine, rule = self._engine, self.rule_for(slot)
        if engine.config.keep and rule is not None and bool(slot.origin) == rule.is_by_node:
            entry, now = self._entry(slot), trio.current_time()
            engine.perform(engine.core.delivery_checked(self, slot, entry, rule.links, self._is_there, now))
        for waiter in turn.waiters:
            if self._satisfies(slot, waiter):
                waiter.done.set()

    async def _remove_ended(self, files: DeliveryFolder, slot: Slot) -> bool:
        """Remove unlisted artifacts of the slot's kind above or below its path; return whether any were."""
        removed = False
        with contextlib.suppress(OSError, OperationFailed):  # The slot is then reported as blocked.
            for path in await self._thread.call(partial(files.in_the_way, slot.path)):
                entry = files.ledger.entries.get(path)
                if entry is None or path == slot.path or entry.key.kind != slot.kind:
                    continue
                if self._engine.core.query.is_unlisted(entry.key):
                    if await self._thread.call(partial(files.remove, path)):
                        log.info("%s is removed: it has ended, and its path is needed", self.folder / path)
                    removed = True
        return removed

    async def _note_failure(self, slot: Slot, before: _Pending, error: Exception) -> None:
        if isinstance(error, Unsettled):
            self._pending[slot] = before._replace(due=trio.current_time() + _RETRY.first)
        elif isinstance(error, OSError | OperationFailed):
            if isinstance(error, SourceChanged):
                await self._engine.copies.verify(error.record, math.inf)  # starts a repair if it is damaged
            why = store_error(error, "it cannot be written") if isinstance(error, OSError) else error
            # A version is often superseded while it is being copied, which is no problem yet.
            if before.failures or not isinstance(error, SourceChanged | ChunkMissing):
                self._report(slot.path, str(why))
            delay = max(_RETRY.delay(before.failures + 1), len(self._pending) / _RETRIES_PER_SECOND)
            self._pending[slot] = _Pending(trio.current_time() + delay, before.failures + 1, before.since)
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
        slot, waiting_since = turn.slot, math.inf if turn.pending is None else turn.pending.since
        core, rule, path = self._engine.core, self.rule_for(slot), slot.path
        self._contested.pop(slot, None)
        awaited = self._awaiting.pop(slot, None)
        self.notes.pop(path, None)
        if rule is None or bool(slot.origin) != rule.is_by_node:
            return
        if rule.once and turn.before is not None:
            await self._thread.call(partial(files.note_taken, path))
        entry = self._entry(slot)
        record = self._choose(slot, rule, entry)
        if slot in self._awaiting and self._awaiting[slot] != awaited:
            self._may_have_older[slot] = None
        # The ledger of another folder may have a pointer to this file.
        if record is Otherwise.REMOVE and any(one._is_opening() for one in self._all()):
            raise Unsettled
        if record is Otherwise.LATER:
            raise Unsettled
        if record is Otherwise.REMOVE:
            self._users.pop(path, None)
            if await self._thread.call(partial(files.remove, path)):
                log.info("%s is removed: it has expired, or its replica is gone", self.folder / path)
        elif isinstance(record, Record):
            newest, bundle = core.query.sidecars(record)
            if newest is not None and bundle is None and not _is_delivered(record, entry):
                now = trio.current_time()
                since = min(waiting_since, now)
                due = since + (_BUNDLE_SECONDS if belongs_to(newest, record) else _SIDECAR_SECONDS)
                if now < due:
                    self._pending[slot] = _Pending(due, since=since)
                    return
            turn.record, turn.job = record, self._job(files, rule, path, record, bundle)
            self._users.pop(path, None)
        turn.rule = rule

    def _note_outcome(self, turn: _Turn, outcome: bool | Exception) -> None:
        record, path = turn.record, turn.slot.path
        assert record is not None
        if isinstance(outcome, Exception):
            turn.error = outcome
            return
        if not _is_delivered(record, self._entry(turn.slot)):
            self._users[path] = record
        if outcome:
            if warning := self._engine.core.query.first_read_warning(trio.current_time()):
                log.warning("%s is delivered; %s", self.folder / path, warning)
            event = ArtifactDelivered(record.key.text, record.sequence, str(self.folder / path))
            self._engine.perform([Tell(event)])
            self._announced.pop(path, None)

    def _choose(self, slot: Slot, rule: DeliverRule, entry: Entry | None) -> Record | Otherwise:
        missing: list[Target] = []

        def is_there(target: Target) -> bool:
            if not (found := self._is_there(target)):
                missing.append(target)
            return found

        roots = [] if entry is None else [content.root for content in entry.contents]
        pointers = [one for root in roots for one in self._pointers_to(slot, root)]
        chosen = self._engine.core.query.delivery(
            slot, entry, trio.current_time(), once=rule.once, is_there=is_there, pointers=pointers
        )
        if missing:
            self._awaiting[slot] = missing
            self.notes[slot.path] = f"waits until its target {missing[0].name} is delivered"
        elif (
            chosen is Otherwise.HELD
            and entry is not None
            and not self._engine.core.query.is_unlisted(entry.key)
        ):
            self.notes[slot.path] = (
                f"keeps version {entry.sequence} until {pointers[0].key.name} names another"
            )
        return chosen

    def _note_rivals(self, slot: Slot) -> None:
        query, shown = self._engine.core.query, self._users.get(slot.path) or self._entry(slot)
        if len(rivals := query.rivals(slot)) < 2:
            return
        self._contested[slot] = [record.origin for record in rivals]
        if shown is not None and (others := query.left_out(slot, shown.key, trio.current_time())):
            self.notes[slot.path] = (
                f"is from {shown.key.origin}, and leaves out the file of {names_text(others)}: "
                "set `by_node: true` to get all"
            )

    def _job(
        self, files: DeliveryFolder, rule: DeliverRule, path: str, record: Record, bundle: Record | None
    ) -> Callable[[], Order | None] | None:
        """Return the blocking work that makes a version's order; None if it has no file of its own."""
        core, store, target = self._engine.core, self._engine.store, self.real / path
        source, bundle_path = self._path_of(record), bundle and self._path_of(bundle)
        appends = KINDS[record.kind].appends
        if source is None and not appends:
            return None
        shares = [
            share
            for top, share in self._shares
            if target.is_relative_to(top) and fits(str(target.relative_to(top)), share.match)
        ]
        settle = [share.settle_seconds + _PUBLISH_SECONDS for share in shares]
        own = core.query.record(ArtifactKey(record.kind, core.name, record.name)) if settle else None
        published_here = record.origin == core.name and not is_rollback(record)
        # A replica changes under its link before we could remove the old sidecars, and heeds no pointer.
        is_bound = bundle or target_of(record) or self._pointers_to(Slot(*record.key), record.root.hex())
        # Renaming a live file of ours would take it away from its writer, and end its replication.
        replaces = rule.replace and not (KINDS[record.kind].live and own and not core.query.unlisted(own))
        links = rule.links and not is_bound and source is not None

        def work() -> Order | None:
            origin = store.source_of(record.kind, record.name) if published_here else None
            if (
                origin
                and _resolved(Path(origin).parent) / Path(origin).name == target
                and not files.owns(path)
            ):
                # The user's own file is the version that counts.
                if rule.once:
                    files.leave(path, record)
                else:
                    files.remove(path)  # only forgets the path
                return None
            # Our own snapshot of a large file may be a delta, which has no path.
            manifest = store.manifest_of(record) if appends else None
            chunks = None if manifest is None else Chunks(manifest, partial(store.read_chunk, record.root))
            if source is None and chunks is None:
                raise Unsettled
            return Order(
                path,
                Source(record, source or store.data, store.listing(record), store.header_of(record), chunks),
                Source(bundle, bundle_path) if bundle and bundle_path else None,
                link=links,
                run=bool(rule.run),
                replace=replaces,
                settle=_REPLACE_SECONDS if rule.replace else 0.0,
                grace=max(settle, default=0.0),
                published=own,
                suffixes=tuple(suffix for share in shares for suffix in share.sidecars),
                once=rule.once,
            )

        return work

    def _path_of(self, record: Record) -> Path | None:
        shown = self._engine.core.query.shared_copy(record.key)
        on_shared_disk = Path(shown.path) if shown is not None and shown.record == record else None
        return self._engine.store.path_of(record) or on_shared_disk

    # --- pointers ---------------------------------------------------------------------------------

    def _is_opening(self) -> bool:
        return self._files is None and trio.current_time() < self._open_by

    def content_at(self, real: Path) -> Target | None:
        """Return what was delivered to exactly this resolved path."""
        path = str(real).removeprefix(f"{self.real}/")
        entry = None if self._files is None else self._files.ledger.entries.get(path)
        if entry is None or not entry.contents:
            return None
        return Target.of(entry.key.kind, entry.key.name, entry.contents[-1].root)

    def _is_there(self, target: Target) -> bool:
        return self._engine.core.query.is_target_there(self, self._all(), target)

    def _pointers_to(self, slot: Slot, root: str) -> list[Entry]:
        target = Target.of(slot.kind, slot.name, root)
        return [entry for one in self._all() if one._files for entry in one._files.ledger.pointers(target)]

    def _follow_pointers(self, slot: Slot, before: Entry | None) -> None:
        """Schedule the pointers that wait for this slot and, if it is a pointer, its old and new target."""
        after = self._entry(slot)
        has_changed = after != before
        named = {Target.parse(entry.target) for entry in (before, after) if entry is not None}
        for one in self._all():
            for pointer, missing in one._awaiting.items():
                if any(
                    it[:2] == (slot.kind, slot.name) and self.has(slot, it.root) and one._is_there(it)
                    for it in missing
                ):
                    one._mark(pointer)
                elif has_changed and missing[0].kind == slot.kind:
                    one._may_have_older[pointer] = None
            for target in filter(None, named):
                for its in self._engine.core.query.target_slots(one, target) - {slot}:
                    # Two pointers that name each other must not wake each other for ever.
                    if has_changed or not ((entry := one._entry(its)) and entry.target):
                        one._mark(its)

    async def _fetch_older_pointers(self) -> None:
        """Get the versions of waiting pointers that this node has missed, if their targets are here."""
        while True:
            await trio.sleep(_OLDER_SECONDS)
            due, self._may_have_older = self._may_have_older, {}
            for slot in (one for one in due if one in self._awaiting):
                try:
                    await self._fetch_older_pointer(slot)
                except RinggossipError:
                    self._may_have_older[slot] = None

    async def _fetch_older_pointer(self, slot: Slot) -> None:
        engine, rivals = self._engine, self._engine.core.query.rivals(slot)
        if len(rivals) == 1 and rivals[0].sequence == 1:
            return
        found = await engine.request(VersionsRequest(slot.kind, slot.name, slot.origin or None))
        entry = self._entry(slot)
        record = first_usable((version for version, _ in found), entry, self._is_there)
        if record is not None and (entry is None or is_older(entry, record)):
            await engine.request(
                WaitRequest(slot.kind, slot.name, record.origin, None, record.sequence, 10.0)
            )
            self._mark(slot)

    # --- commands ---------------------------------------------------------------------------------

    async def _queue_commands(self, files: DeliveryFolder, rule: DeliverRule, slot: Slot) -> None:
        """Queue the slot's command if it is due, and after it that of a newer match, which must come last."""
        entries, path, entry = files.ledger.entries, slot.path, self._entry(slot)
        coming = self._coming.pop(slot, (0, trio.current_time() + _LAST_SECONDS))
        listed = self._engine.core.query.rivals(slot) if entry is None and rule.run else []
        if listed and path not in self._users:
            self._coming[slot] = Entry.of(listed[0]).saved_ns, coming[1]
        if entry is None or not (rule.run and entry.run_due and entry.signature) or path in self._announced:
            return
        self._queue(files, rule, path, entry)
        if KINDS[slot.kind].has_games or not entry.saved_ns:
            return
        known = self._newest.get(rule, "")
        if known == path or known not in entries or not entries[known].contents:
            present = [(one, its) for one, its in list(entries.items()) if its.contents and not its.subject]
            matches = [(one, its) for one, its in present if self.rule_for(Slot(*its.key)) == rule]
        else:
            matches = [(known, entries[known])]
        newest = self._newest[rule] = max([(path, entry), *matches], key=lambda match: _age(*match))[0]
        if newest != path:
            await self._thread.call(partial(files.command_due, newest))
            self._queue(files, rule, newest, entries[newest])

    def _expects_older(self, rule: DeliverRule, entry: Entry) -> bool:
        """Return whether a match that may be older than `entry` is on its way here for the first time."""
        now = trio.current_time()
        older = (
            one
            for one, (saved_ns, until) in self._coming.items()
            if saved_ns <= entry.saved_ns and now < until
        )
        slots = chain(older, self._dirty, (turn.slot for turn in self._turns))
        return any(self._is_unannounced(slot) and self.rule_for(slot) == rule for slot in slots)

    def _is_unannounced(self, slot: Slot) -> bool:
        # The folder's thread writes an entry some time before its command is queued.
        entry = self._entry(slot)
        is_due = entry is None or (entry.run_due and slot.path not in self._announced)
        return is_due and slot.path not in self.problems

    def _queue(self, files: DeliveryFolder, rule: DeliverRule, path: str, entry: Entry) -> None:
        deadline = trio.current_time() + _LAST_SECONDS
        turn = self._announced[path] = object()

        def ended() -> None:
            if self._announced.get(path) is turn:
                # Do not wait for the folder's thread, which may be busy with a large copy.
                self._thread.submit(partial(files.command_ran, path, entry), forget, forget)

        def forget(_: object) -> None:
            if self._announced.get(path) is turn:
                del self._announced[path]

        def is_early() -> bool:
            is_newest = self._newest.get(rule) == path
            return is_newest and trio.current_time() < deadline and self._expects_older(rule, entry)

        current, age = partial(self.rule_for, Slot(*entry.key)), _age(path, entry)
        self._commands.add(Run(current, self.folder / path, entry.key, entry.sequence, ended, age, is_early))


def _carry_out(files: DeliveryFolder, jobs: Sequence[Callable[[], Order | None]]) -> list[bool | Exception]:
    """Deliver the orders of these jobs together; return for each whether it changed anything. Blocks."""
    orders = one_by_one(list(jobs))
    outcomes = iter(files.deliver_all([one for one in orders if isinstance(one, Order)]))
    return [next(outcomes) if isinstance(one, Order) else one or False for one in orders]


def _identity(rule: DeliverRule) -> str:
    """Return what decides which names a rule needs. If that changes, the rule counts as a new one."""
    return json.dumps([rule.kind, rule.match, rule.links])


def _age(path: str, entry: Entry) -> tuple[int, int, str]:
    """Return a key that sorts by the source's time, and `step-9` before `step-10`."""
    return entry.saved_ns, len(path), path


def _is_delivered(record: Record, entry: Entry | None) -> bool:
    return entry is not None and any(content.root == record.root.hex() for content in entry.contents)


def _resolved(path: Path) -> Path:
    with suppress(OSError, RuntimeError):  # A symlink loop is reported by the first delivery.
        return path.resolve()
    return path
