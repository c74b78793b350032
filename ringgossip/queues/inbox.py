"""The inbox of one kind on this node: deliver the items of its batches, and sign what programs have taken.

One task does all. Its thread reads the task's state, but changes none that other tasks read.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.clock import monotonic
from ringgossip.config import DeliverRule
from ringgossip.content.batches import PRESENCE_NAME
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import OperationFailed
from ringgossip.events import ArtifactDelivered
from ringgossip.protocol.core import Emit
from ringgossip.queues.acknowledging import Acknowledger
from ringgossip.queues.deleting import remove_empty_folders
from ringgossip.queues.host import Host
from ringgossip.queues.inbox_folder import InboxFolder
from ringgossip.queues.ledgers import InboxLedger
from ringgossip.queues.opening import Opener
from ringgossip.queues.placing import Placed, Placer, still_staged
from ringgossip.queues.rules.finishing import OVERDUE_SECONDS
from ringgossip.queues.rules.inheritance import Inheritance
from ringgossip.queues.rules.items import numbers_of
from ringgossip.queues.rules.numbers import Block, Marks
from ringgossip.queues.rules.planning import Conditions, Placement, Plan
from ringgossip.queues.rules.received import Entry, Place, Received, State
from ringgossip.queues.stuck_batches import StuckBatches
from ringgossip.results import InboxItem
from ringgossip.storage.files.disk import store_error

_POLL: Final = 0.1  # seconds between checks of the folder, while it has items
_SIGN_INTERVAL: Final = 0.8
_IDLE_INTERVAL: Final = 10.0
_MAX_DUTY: Final = 0.1  # of the time, for each of the first two
_CATCH_UP_SECONDS: Final = 10.0
# A program deletes a folder's files, and then the folder. It would fail if we had removed that in between.
_EMPTY_SECONDS: Final = 5.0
_MAX_AT_ONCE: Final = 512  # files
_RETRY: Final = 5.0

# Queues a rule's `run:`. It takes a call that returns the rule, a path, and the key by which users know it.
RunCommand = Callable[[Callable[[], DeliverRule | None], Path, ArtifactKey], None]


class Inbox:
    """Applies the rules with `once` to the batches of one kind."""

    def __init__(self, kind: str, host: Host, run_command: RunCommand) -> None:
        self.kind = kind
        self._host = host
        self._query = host.core.query
        self._catalog = host.queues
        self._run_command = run_command
        self._thread = host.pools.for_folder()[0]
        self._acknowledger = Acknowledger(kind, host)
        self._stuck = StuckBatches(kind, host, self._thread)
        self._received = Received(())
        self._opener = Opener(kind, host, self._received, self._thread, self._rule_for)
        self._folders: dict[str, InboxFolder] = {}
        self._trouble: dict[str, str] = {}  # by folder, while nothing can be delivered
        self._failures: dict[Place, tuple[str, float]] = {}  # the reason, and when to try again
        self._hindered: dict[Place, tuple[str, float]] = {}  # the reason, and since when
        self._empty_since: dict[Place, float] = {}
        self._poll_at = self._sign_at = -math.inf
        self._caught_up_at = self._begin_by = math.inf
        self._is_plan_stale = True
        self._is_leaving = False
        self._polls_begun = self._polls_done = 0
        self._rounds = 0  # that have polled, placed and signed
        self._wake = trio.Event()
        self._polled = trio.Event()
        self._placed = trio.Event()

    def wake(self) -> None:
        """Note that a batch has arrived."""
        self._wake.set()

    def _rules(self) -> list[DeliverRule]:
        rules = self._host.config.deliver
        return [rule for rule in rules if rule.kind == self.kind and rule.keeps_until_taken]

    def _rule_for(self, path: str) -> DeliverRule | None:
        return next((rule for rule in self._rules() if rule.matches(self.kind, path)), None)

    async def run(self) -> None:
        """Deliver until cancelled."""
        while not self._query.knows_own_records(trio.current_time()):
            await trio.sleep(_POLL)
        had_inbox = self._query.record(ArtifactKey(self.kind, self._query.name, PRESENCE_NAME)) is not None
        self._is_first_run = not had_inbox
        while True:
            try:
                with ExitStack() as stack:
                    self._ledger = await self._thread.call(
                        partial(InboxLedger, self._host.store.data, self.kind)
                    )
                    stack.callback(self._ledger.close)  # Not in the thread: a stopping peer drops its jobs.
                    await self._recover(had_inbox=had_inbox)
                    self._trouble = {}
                    while True:
                        await self._step()
            except (OSError, OperationFailed) as error:  # All goes on from the stored states.
                why = store_error(error, "it cannot be written") if isinstance(error, OSError) else error
                self._trouble = {str(rule.folder): str(why) for rule in self._rules()}
                await trio.sleep(_RETRY)

    async def _step(self) -> None:
        self._wake = trio.Event()
        now = trio.current_time()
        received = self._received
        listed = self._catalog.batches(self.kind)
        is_round = now >= self._sign_at
        if received.waiting and (is_round or now >= self._poll_at):
            await self._poll()
        if self._rules() and await self._has_begun(now):
            self._is_plan_stale |= await self._opener.open_new(listed, now)
            if received.pending and (self._is_plan_stale or is_round):
                await self._place(now)
        if is_round:
            await self._round()
        is_idle = not (listed or received.by_source or received.emptied) and self._acknowledger.is_settled
        due = min(self._poll_at, self._sign_at) if received.waiting else self._sign_at
        with trio.move_on_at(now + _IDLE_INTERVAL if is_idle and not self._is_learning() else due):
            await self._wake.wait()

    async def _round(self) -> None:
        received = self._received
        await self._remove_emptied(trio.current_time())
        await self._stuck.check_one(self._catalog.batches(self.kind), trio.current_time())
        began, now = monotonic(), trio.current_time()
        listed = self._catalog.batches(self.kind)
        self._acknowledger.acknowledge(received, listed, now)
        self._acknowledger.end_abandoned(listed, now, is_leaving=self._is_leaving)
        if self._rules():
            self._acknowledger.state_presence(now)
        forgotten = self._acknowledger.forgettable(received, listed, now)
        for entry in forgotten:
            received.forget(entry)
        if not received.pending:
            self._failures = {}
            self._hindered = {}
        self._sign_at = now + max(_SIGN_INTERVAL, (monotonic() - began) / _MAX_DUTY)
        if forgotten:
            await self._thread.call(partial(self._ledger.delete, forgotten, durable=False))
        self._rounds += 1

    # --- the start --------------------------------------------------------------------------------

    def _folder(self, path: str) -> InboxFolder:
        if path not in self._folders:
            self._folders[path] = InboxFolder(Path(path), self._ledger, self._query.name)
        return self._folders[path]

    async def _recover(self, *, had_inbox: bool) -> None:
        """Go on from the ledger. A node that has lost it has its own statements, and inherits nothing."""
        self._folders = {}
        stored, self._is_new, packed = await self._thread.call(partial(self._load, had_inbox=had_inbox))
        self._inheritance = Inheritance(packed, trio.current_time())
        self._received = Received(stored)
        self._opener = Opener(self.kind, self._host, self._received, self._thread, self._rule_for)
        await self._poll()
        for place, arrival in self._received.arrivals.items():
            self._queue_command(arrival.first, place[1])  # It may not have run before the peer stopped.

    def _load(self, *, had_inbox: bool) -> tuple[list[Entry], bool, bytes]:
        """Return the delivered items, whether the inbox has yet to begin, and its inheritance. Blocks."""
        ledger = self._ledger
        stored, ledger.stored = ledger.stored, []
        waiting = [entry for entry in stored if entry.state is State.WAITING]
        lanes: dict[int, Path] = {}
        for top in {*(str(rule.folder) for rule in self._rules()), *(entry.folder for entry in waiting)}:
            lanes |= self._folder(top).staged_lanes()
        if unplaced := set(still_staged(waiting, lanes)):
            ledger.delete(unplaced, durable=True)
        for folder in self._folders.values():
            folder.clear_staged()
        is_new = bool(ledger.fact("is new", int(not had_inbox)))
        return [entry for entry in stored if entry not in unplaced], is_new, ledger.fact("inheritance", b"")

    def _is_learning(self) -> bool:
        return self._is_new and self._begin_by < math.inf

    async def _has_begun(self, now: float) -> bool:
        """Return whether the statements of earlier inboxes have arrived. They may follow their batches."""
        query = self._query
        if query.is_bucket_loading():
            return False
        self._caught_up_at = min(self._caught_up_at, now + _CATCH_UP_SECONDS if query.is_comparing() else now)
        if self._is_new:
            contacts = query.contacts()
            if len(query.alive()) <= 1 and not contacts.has_read_bucket:
                return True  # Only its own outbox can have items.
            self._begin_by = min(self._begin_by, now + _CATCH_UP_SECONDS)
            is_informed = contacts.is_settled and (contacts.has_compared or contacts.has_read_bucket)
            if not is_informed and now < self._begin_by:
                return False
            self._inheritance.begin(self._catalog, self.kind, now, is_first_run=self._is_first_run)
        if self._is_new or not self._inheritance.is_decided:
            living = {member.name for member in query.members() if member.is_live}
            if self._inheritance.decide(living.__contains__, now) or self._is_new:
                await self._thread.call(partial(self._store_inheritance, self._inheritance.pack()))
                self._is_new = False
                self._is_plan_stale = True
        return now >= self._caught_up_at

    def _store_inheritance(self, packed: bytes) -> None:
        self._ledger.set_fact("inheritance", packed)
        self._ledger.set_fact("is new", 0)

    # --- what programs take -----------------------------------------------------------------------

    async def _poll(self) -> None:
        """Find the items that have left the folders. Unless a program took one, it is delivered again."""
        self._polls_begun += 1
        wall = self._query.wall(trio.current_time())
        taken, lost, seconds = await self._thread.call(partial(self._find_missing, wall))
        for entry in taken:
            entry.changed_at = wall
            self._received.move(entry, State.TAKEN)
        for entry in lost:
            self._received.move(entry, State.PENDING)
        if taken or lost:
            self._is_plan_stale = True
            self._failures = {place: (why, -math.inf) for place, (why, _) in self._failures.items()}
        self._poll_at = trio.current_time() + max(_POLL, seconds / _MAX_DUTY)
        self._polls_done = self._polls_begun
        self._polled.set()
        self._polled = trio.Event()

    def _find_missing(self, wall: float) -> tuple[list[Entry], list[Entry], float]:
        began = monotonic()
        missing: dict[str, list[Entry]] = {}
        for (top, parent), names in self._received.waiting.items():
            entries = missing.setdefault(top, [])
            for name in self._folder(top).missing(parent, names):
                entries += names[name]
        seconds = monotonic() - began
        taken: list[Entry] = []
        lost: list[Entry] = []
        for top, entries in missing.items():
            folder = self._folder(top)
            if not folder.is_intact():
                self._ledger.delete(entries, durable=True)
                lost += entries
            elif entries:
                self._ledger.mark_taken(entries, wall)
                taken += entries
            if folder.folder.exists():
                folder.adopt()
        return taken, lost, seconds

    async def _remove_emptied(self, now: float) -> None:
        """Remove the folders whose files a program has taken. Only then may the next one have that path."""
        emptied = self._received.emptied
        self._empty_since = {place: self._empty_since.get(place, now) for place in emptied}

        def is_removed(place: Place) -> bool:
            path = Path(*place)
            if now >= self._empty_since[place] + _EMPTY_SECONDS:
                remove_empty_folders(path)
                return True
            return not path.exists()

        for place in await self._thread.call(lambda: list(filter(is_removed, emptied))) if emptied else ():
            del emptied[place]
            self._is_plan_stale = True
            self._wake.set()

    # --- placing ----------------------------------------------------------------------------------

    def _done(self, block: Block) -> int:
        """Return the numbers that must not be delivered."""
        catalog = self._catalog
        done = self._inheritance.inherited(block) | catalog.stated_by_author(self.kind, block).taken
        done |= catalog.acknowledged(self.kind, block).get(self._query.name, Marks()).taken
        if not self._query.is_living(block.author, trio.current_time()):
            for batch in filter(catalog.was_ended_by_an_inbox, catalog.unended(self.kind, block.author)):
                if numbers_of(batch).block == block:
                    done |= numbers_of(batch).bits
        return done

    async def _place(self, now: float) -> None:
        conditions = Conditions(
            done=cache(self._done),
            undecided=cache(self._inheritance.undecided),
            is_held=cache(lambda batch: self._query.holds(batch) and not self._query.unlisted(batch)),
            is_lost=cache(lambda batch: bool(self._query.unlisted(batch)) or self._catalog.is_lost(batch)),
            has_failed=lambda place: place in self._failures and now < self._failures[place][1],
        )
        plan = Plan(self._received, conditions, _MAX_AT_ONCE)
        self._is_plan_stale = False
        self._hindered = {
            place: (hindrance.value, self._hindered.get(place, ("", now))[1])
            for place, hindrance in plan.hindered.items()
        }
        failures = {place: failure for place, failure in self._failures.items() if now < failure[1]}
        wall = self._query.wall(now)
        for entry in plan.needless:
            entry.changed_at = wall
            self._received.move(entry, State.TAKEN)
        if plan.needless:
            await self._thread.call(partial(self._ledger.put, plan.needless, durable=False))
        has_moved = bool(plan.needless)
        for top in dict.fromkeys(placement.place[0] for placement in plan.due):
            due = [placement for placement in plan.due if placement.place[0] == top]
            placed = await self._place_in(top, due, wall)
            retry_at = -math.inf if placed.lacks_room else now + _RETRY
            failures |= {place: (why, retry_at) for place, why in placed.failures.items()}
            has_moved |= bool(placed.new or placed.found)
        self._failures = failures  # Only now, or `status` would miss a failure while we try again.
        if has_moved and self._received.pending:
            self._is_plan_stale = True
            self._wake.set()

    async def _place_in(self, top: str, due: list[Placement], wall: float) -> Placed:
        folder = self._folder(top)
        if not await self._thread.call(folder.is_intact):
            await self._poll()
        for placement in due:
            for entry in placement.entries:
                entry.changed_at = wall
        is_empty = not any(place[0] == top for place in self._received.waiting)
        floor_bytes = self._host.config.disk.floor_bytes

        def place() -> Placed:
            folder.adopt()
            return Placer(folder, self._ledger, self._host.store).place(due, floor_bytes, is_empty=is_empty)

        placed = await self._thread.call(place)
        delivered: dict[str, Entry] = {}
        for entry in (*placed.found, *placed.new):
            self._received.move(entry, State.WAITING)
        for entry in placed.new:
            delivered.setdefault(entry.renamed_folder or entry.path, entry)
        events = []
        for path, entry in delivered.items():
            key = self._queue_command(entry, path)
            events.append(Emit(ArtifactDelivered(key.text, entry.copies[0][0].sequence, f"{top}/{path}")))
        self._host.perform(events)
        self._placed.set()
        self._placed = trio.Event()
        return placed

    def _queue_command(self, entry: Entry, path: str) -> ArtifactKey:
        """Queue the `run:` of an item's rule, if it has one; return the key by which users know the item."""
        rules = [rule for rule in self._rules() if str(rule.folder) == entry.folder]
        prefix = f"{entry.block.author}/" if any(rule.is_by_node for rule in rules) else ""
        key = ArtifactKey(self.kind, entry.block.author, path.removeprefix(prefix))
        if any(rule.run for rule in rules):
            rule_of = partial(self._rule_for, entry.path.removeprefix(prefix))
            if (rule := rule_of()) is not None and rule.run:
                self._run_command(rule_of, Path(entry.folder, path), key)
        return key

    # --- for people and verbs ---------------------------------------------------------------------

    @property
    def count(self) -> int:
        """The number of items in the folders."""
        return len(self._received.arrivals)

    @property
    def problems(self) -> dict[str, str]:
        """Why items are not delivered, by their absolute paths."""
        failed = {"/".join(place): why for place, (why, _) in self._failures.items()}
        invalid = {f"items of {batch.origin}": why for batch, why in self._opener.invalid.items()}
        return self._trouble | invalid | failed

    def overdue(self) -> dict[str, str]:
        """Return why items have waited for long, by their absolute paths. That may be no fault."""
        now = trio.current_time()
        hindered = self._hindered.items()
        return {"/".join(place): why for place, (why, since) in hindered if now >= since + OVERDUE_SECONDS}

    async def flush(self) -> None:
        """Wait until what programs have taken so far is signed, and the batches that are done have ended."""
        goal = self._rounds + 2  # The round under way may have polled already.
        self._is_leaving = True
        try:
            while self._received.by_source and not self._trouble:
                if self._rounds >= goal and not self._acknowledger.is_signing:
                    return
                self._sign_at = -math.inf
                self.wake()
                await trio.sleep(_POLL / 10)
        finally:
            self._is_leaving = False

    async def oldest(self, count: int) -> list[InboxItem]:
        """Return at most `count` items that are in the folders now, in the order of arrival."""
        while not self._polls_done:  # The ledger is not loaded yet.
            await self._polled.wait()
        # The poll under way may have begun before a program took its last items.
        goal = self._polls_begun + 1
        while len(self._received.arrivals) >= count and self._polls_done < goal:
            self._poll_at = -math.inf
            self.wake()
            await self._polled.wait()
        return [
            InboxItem(
                str(Path(*place).absolute()),
                arrival.first.block.author,
                arrival.modified_ns / 1e9,
                arrival.arrived_at,
            )
            for place, arrival in islice(self._received.arrivals.items(), count)
        ]

    async def changed(self) -> None:
        """Return when the next items have been placed."""
        await self._placed.wait()

    def _entries_of(self, batch: Record) -> list[Entry | None]:
        block, bits, _ = numbers_of(batch)
        return [self._received.get(block, number) for number in block.numbers(bits)]

    def untaken(self, batch: Record) -> list[str]:
        """Return the absolute paths of a batch's items that are not yet taken here."""
        entries = filter(None, self._entries_of(batch))
        untaken = (entry for entry in entries if entry.state in (State.PENDING, State.WAITING))
        return list(
            dict.fromkeys(f"{entry.folder}/{entry.renamed_folder or entry.path}" for entry in untaken)
        )

    def undelivered(self, batches: list[Record]) -> list[Record]:
        """Return the listed batches that have items of these batches which are yet to be delivered."""

        def is_delivered(entry: Entry | None) -> bool:
            if entry is None or entry.state is not State.PENDING:
                return entry is not None
            originals = self._received.originals(entry)
            return entry.spans == [] or any(original.state is State.WAITING for original in originals)

        wanted: dict[Block, int] = {}
        for block, bits, _ in map(numbers_of, batches):
            wanted[block] = wanted.get(block, 0) | bits
        listed = self._catalog.batches(self.kind)
        overlapping = (
            batch for batch in listed if numbers_of(batch).bits & wanted.get(numbers_of(batch).block, 0)
        )
        return [batch for batch in overlapping if not all(map(is_delivered, self._entries_of(batch)))]
