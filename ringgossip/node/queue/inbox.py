"""The inbox of one kind on this node: deliver the items of its batches, and sign what programs have taken.

`folders/queue/inbox.py` has the states of an item. One task does all, and its thread changes those states
only while the task waits for it.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from itertools import accumulate, groupby
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.clock import monotonic
from ringgossip.config import DeliverRule
from ringgossip.content.batches import HEARTBEAT_NAME, Item, Receipt, all_items, batch_id, page_name
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.errors import ArtifactRefused, OperationFailed, StoreError
from ringgossip.events import ArtifactDelivered
from ringgossip.folders.queue.inbox import MEMORY_SECONDS, Entry, InboxItems, Opened, Placement, State
from ringgossip.node.delivery.commands import Commands, Run
from ringgossip.node.engine import Engine
from ringgossip.protocol.core import Emit
from ringgossip.protocol.queues import HEARTBEAT_SECONDS, done_items, heartbeat_draft, page_draft
from ringgossip.results import InboxItem
from ringgossip.storage.files.disk import store_error
from ringgossip.storage.queue.batch_files import has_content, read_items
from ringgossip.storage.queue.inbox_folder import InboxFolder
from ringgossip.storage.queue.inbox_ledger import InboxLedger

_POLL: Final = 0.1  # seconds between checks of the folder, while it has items
_SIGN_INTERVAL: Final = 0.5
_MAX_DUTY: Final = 0.1  # of the time, for each of those two
_STALE_SECONDS: Final = 10.0  # until a page whose batches have all ended is emptied
_CATCH_UP_SECONDS: Final = 10.0
_DETECTION_SECONDS: Final = 30.0  # of a lost member
_AUTHOR_SECONDS: Final = 30.0  # for an absent author to end a batch itself
_MAX_AT_ONCE: Final = 512  # items
_RETRY: Final = 5.0
_IN_THE_WAY: Final = "a file of yours has that path: move it away"


class QueueInbox:
    """Applies the rules with `once` to the batches of one kind."""

    def __init__(self, kind: str, engine: Engine, commands: Commands) -> None:
        self.kind = kind
        self.problems: dict[str, str] = {}  # by absolute path, or by the artifact of a batch
        self._engine = engine
        self._query = engine.core.query
        self._queues = self._query.queues
        self._commands = commands
        self._thread = engine.pools.for_folder()[0]
        self._wake = trio.Event()
        self._placed = trio.Event()
        self._items = InboxItems(())
        self._folders: dict[str, InboxFolder] = {}
        self._listed: dict[bytes, Record] = {}  # by batch id
        self._invalid: set[bytes] = set()
        self._earlier_receipts: dict[Record, dict[str, Receipt]] = {}  # by unopened batch, and then by inbox
        self._done_since: dict[Record, float] = {}  # of batches whose authors are absent
        self._stale_since: dict[str, float] = {}  # by page
        self._poll_at = self._sign_at = self._heartbeat_at = self._retry_at = -math.inf
        self._caught_up_at = math.inf
        self._rounds = 0  # that have polled, placed and signed

    def wake(self) -> None:
        """Note that a batch has arrived."""
        self._wake.set()

    def _rules(self) -> list[DeliverRule]:
        return [
            rule for rule in self._engine.config.deliver if rule.kind == self.kind and rule.keeps_until_taken
        ]

    def _rule_for(self, path: str) -> DeliverRule | None:
        return next((rule for rule in self._rules() if rule.matches(self.kind, path)), None)

    async def run(self) -> None:
        """Deliver until cancelled."""
        self._started_at = self._query.wall(trio.current_time())
        while not self._query.knows_own_records(trio.current_time()):
            await trio.sleep(_POLL)
        heartbeat = ArtifactKey(self.kind, self._engine.core.name, HEARTBEAT_NAME)
        self._had_inbox = self._query.record(heartbeat) is not None
        while True:
            try:
                with ExitStack() as stack:
                    self._ledger = await self._thread.call(
                        partial(InboxLedger, self._engine.store.data, self.kind)
                    )
                    stack.callback(self._ledger.close)  # Not in the thread: a stopping peer drops its jobs.
                    await self._thread.call(self._recover)
                    self.problems.clear()
                    for entries in self._items.waiting.values():
                        entry, batch = next(iter(entries.items()))
                        self._queue_command(batch, entry)  # It may not have run before the peer stopped.
                    await self._deliver()
            except (OSError, OperationFailed) as error:  # All goes on from the stored states.
                why = store_error(error, "it cannot be written") if isinstance(error, OSError) else error
                self.problems = {str(rule.folder): str(why) for rule in self._rules()}
                await trio.sleep(_RETRY)

    async def _deliver(self) -> None:
        while True:
            self._wake = trio.Event()
            now = trio.current_time()
            self._listed = {batch_id(batch): batch for batch in self._queues.batches(self.kind)}
            is_signing = now >= self._sign_at
            if self._items.waiting and (is_signing or now >= self._poll_at):
                seconds = await self._thread.call(self._poll)
                self._poll_at = trio.current_time() + max(_POLL, seconds / _MAX_DUTY)
            await self._open_batches(now)
            await self._place(now)
            if is_signing:
                await self._forget_ended()
                began = monotonic()
                self._sign(trio.current_time())
                self._sign_at = trio.current_time() + max(_SIGN_INTERVAL, (monotonic() - began) / _MAX_DUTY)
                self._rounds += 1
            is_idle = not (self._listed or self._items.waiting or self._stale_since)
            due = min(self._poll_at, self._sign_at) if self._items.waiting else self._sign_at
            with trio.move_on_at(now + _STALE_SECONDS if is_idle else due):
                await self._wake.wait()

    # --- the folders; these methods block ---------------------------------------------------------

    def _folder(self, path: str) -> InboxFolder:
        if path not in self._folders:
            self._folders[path] = InboxFolder(Path(path), self._ledger, self._engine.core.name)
        return self._folders[path]

    def _recover(self) -> None:
        """Load the ledger, and settle the items that were being placed."""
        # A node that has lost its data folder goes on from its own receipts, and inherits no others.
        began = 0 if self._had_inbox else int(1000 * self._started_at)
        self._began = self._ledger.fact("began", began) / 1000
        self._items = InboxItems(self._ledger.stored)
        self._ledger.stored = []
        self._folders = {}
        for rule in self._rules():
            self._folder(str(rule.folder))
        staged: dict[str, set[int]] = {}
        for batch in self._items.batches.values():
            for index, entry in enumerate(batch.entries):
                if entry.state is State.PLACING:
                    if entry.folder not in staged:
                        staged[entry.folder] = self._folder(entry.folder).staged_lanes()
                    was_placed = Placement(batch, index).lane not in staged[entry.folder]
                    self._items.move(batch, entry, State.WAITING if was_placed else State.PENDING)
        self._store(durable=True)
        self._poll()
        for folder in self._folders.values():
            folder.clear_staged()

    def _poll(self) -> float:
        """Find the items that have left the folders; return how many seconds that took."""
        began = monotonic()
        paths: dict[str, list[str]] = {}
        for top, path in self._items.waiting:
            paths.setdefault(top, []).append(path)
        for top, waiting in paths.items():
            folder = self._folder(top)
            missing = folder.missing(waiting)
            is_taken = folder.is_intact()
            for path in missing:
                self._items.vacated(top, path, is_taken=is_taken)
            self._store(durable=not is_taken)
            if folder.folder.exists():
                folder.adopt()
        return monotonic() - began

    def _store(self, *, durable: bool) -> None:
        if self._items.changed:
            self._ledger.write(self._items.changed, durable=durable)
            self._items.changed = {}

    # --- opening batches --------------------------------------------------------------------------

    async def _open_batches(self, now: float) -> None:
        unopened = [
            batch
            for id_, batch in self._listed.items()
            if id_ not in self._items.batches and id_ not in self._invalid
        ]
        self._remember_earlier_receipts(unopened)
        if not unopened or not self._rules() or not self._has_caught_up(now):
            return
        here = set(filter(self._query.holds, unopened))
        obtainable = (batch for batch in unopened if batch in here or not self._query.is_batch_lost(batch))
        ready = {batch for batch in here if self._knows_predecessors(batch, now)}
        if not (due := self._items.to_open(obtainable, ready, now)):
            return
        for batch, items in zip(due, await self._thread.call(lambda: list(map(self._items_in, due)))):
            if items is not None:
                own = self._queues.receipts(batch).get(self._engine.core.name, Receipt())
                entries = [self._entry(batch, item) for item in items]
                self._items.open(batch, entries, own, self._taken_by_predecessors(batch))

    def _remember_earlier_receipts(self, unopened: list[Record]) -> None:
        """Keep the receipts from before our inbox began. Another inbox's next take replaces their page."""
        known = self._earlier_receipts
        self._earlier_receipts = {
            batch: known.get(batch, {}) | self._queues.receipts(batch, before=self._began)
            for batch in unopened
        }

    def _knows_predecessors(self, batch: Record, now: float) -> bool:
        """Return False while an inbox with an earlier receipt may be dead, but still seem alive."""
        if self._query.wall(now) >= self._began + _DETECTION_SECONDS:
            return True
        return not any(self._query.is_living(inbox, now) for inbox in self._earlier_receipts[batch])

    def _taken_by_predecessors(self, batch: Record) -> int:
        """Return the items that were done before our inbox began, or that a gone one had taken by then.

        What only a living inbox has taken is still ours, because that one has another job.
        """
        counting = self._queues.inboxes(self.kind, trio.current_time())
        others = (inbox for inbox in counting if inbox != self._engine.core.name)
        taken = done_items(batch, self._earlier_receipts[batch], others)
        for inbox, receipt in self._earlier_receipts[batch].items():
            if not any(member.name == inbox and member.is_live for member in self._query.members()):
                taken |= receipt.taken
        return taken

    def _has_caught_up(self, now: float) -> bool:
        """Return whether the receipts of earlier inboxes have arrived. They may follow their batches."""
        self._caught_up_at = min(self._caught_up_at, now + _CATCH_UP_SECONDS)
        if not self._query.is_comparing() and not self._query.is_bucket_loading():
            self._caught_up_at = min(self._caught_up_at, now)
        return now >= self._caught_up_at and not self._query.is_bucket_loading()

    def _items_in(self, batch: Record) -> list[Item] | None:
        """Return None if the batch is invalid, or has just been removed. Blocks."""
        try:
            file = self._engine.store.path_of(batch)
            return None if file is None else read_items(file, batch)
        except FileNotFoundError:
            return None
        except ArtifactRefused as error:
            self._invalid.add(batch_id(batch))
            self.problems[batch.key.text] = str(error)
            return None

    def _entry(self, batch: Record, item: Item) -> Entry:
        rule = self._rule_for(item.path)
        if rule is None:
            return Entry(item.id, "", "", State.SKIPPED)
        return Entry(
            item.id, str(rule.folder), f"{batch.origin}/{item.path}" if rule.is_by_node else item.path
        )

    # --- placing items ----------------------------------------------------------------------------

    async def _place(self, now: float) -> None:
        if not self._rules():
            return
        if now >= self._retry_at:
            self._retry_at = now + _RETRY
            self.problems = {key: why for key, why in self.problems.items() if not key.startswith("/")}
        due = []
        for placement in self._items.pending():
            batch = self._listed.get(placement.batch.id)
            if batch is not None and self._query.holds(batch) and _path_of(placement) not in self.problems:
                due.append(placement)
            if len(due) >= _MAX_AT_ONCE:
                self._wake.set()
                break
        placed = await self._thread.call(partial(self._place_all, due)) if due else []
        events = []
        for placement in placed:
            batch = self._listed[placement.batch.id]
            key = self._queue_command(placement.batch, placement.entry)
            events.append(Emit(ArtifactDelivered(key.text, batch.sequence, _path_of(placement))))
        self._engine.perform(events)
        if placed:
            self._placed.set()
            self._placed = trio.Event()

    def _place_all(self, due: list[Placement]) -> list[Placement]:
        """Stage items, store that, and rename them into their folders; return those. Blocks."""
        for top in {placement.entry.folder for placement in due}:
            if not self._folder(top).is_intact():
                self._poll()
            self._folder(top).adopt()
        staged = []
        for batch, placements in groupby(due, lambda placement: placement.batch):
            staged += self._stage(self._listed[batch.id], list(placements))
        self._for_each_folder(staged, lambda folder, some: folder.sync_staged([one.lane for one in some]))
        for placement in staged:
            self._items.move(placement.batch, placement.entry, State.PLACING)
        self._store(durable=True)

        placed = list(filter(self._rename, staged))
        self._for_each_folder(placed, lambda folder, some: folder.sync_placed(one.entry.path for one in some))
        has_failures = len(placed) < len(staged)
        self._store(durable=has_failures)  # Their staged files may go only after that.
        if has_failures or len(staged) < len(due):
            self._for_each_folder(due, lambda folder, _: folder.clear_staged())
        return placed

    def _for_each_folder(
        self, placements: list[Placement], job: Callable[[InboxFolder, list[Placement]], None]
    ) -> None:
        for top in {placement.entry.folder for placement in placements}:
            job(self._folder(top), [placement for placement in placements if placement.entry.folder == top])

    def _stage(self, batch: Record, placements: list[Placement]) -> list[Placement]:
        """Return those of a batch's items that are staged."""
        items = self._items_in(batch)
        file = self._engine.store.path_of(batch)
        if items is None or file is None:
            return []
        offsets = [0, *accumulate(item.size for item in items)]
        staged = []
        with file.open("rb") as opened:
            for placement in placements:
                opened.seek(offsets[placement.position])
                try:
                    if self._is_path_free(placement, items[placement.position]):
                        self._folder(placement.entry.folder).stage(
                            placement.lane, opened, items[placement.position]
                        )
                        staged.append(placement)
                except (OSError, StoreError) as error:
                    self._note_failure(placement, error)
        return staged

    def _is_path_free(self, placement: Placement, item: Item) -> bool:
        """If the item is there already, as after a lost data folder, it counts as delivered."""
        try:
            is_delivered = has_content(Path(_path_of(placement)), item)
        except FileNotFoundError:
            return True
        if is_delivered:
            self._items.move(placement.batch, placement.entry, State.WAITING)
        else:
            self.problems[_path_of(placement)] = _IN_THE_WAY
        return False

    def _rename(self, placement: Placement) -> bool:
        entry = placement.entry
        try:
            is_placed = self._folder(entry.folder).place(placement.lane, entry.path)
        except OSError as error:
            is_placed = False
            self._note_failure(placement, error)
        self._items.move(placement.batch, entry, State.WAITING if is_placed else State.PENDING)
        return is_placed

    def _note_failure(self, placement: Placement, error: Exception) -> None:
        why = store_error(error, "it cannot be written") if isinstance(error, OSError) else error
        self.problems[_path_of(placement)] = str(why)

    def _queue_command(self, batch: Opened, entry: Entry) -> ArtifactKey:
        """Queue the `run:` of an item's rule, if it has one; return the key by which users know it."""
        rules = (rule for rule in self._rules() if str(rule.folder) == entry.folder)
        is_by_node = any(rule.is_by_node for rule in rules)
        key = batch.key._replace(name=entry.path.partition("/")[2] if is_by_node else entry.path)
        if (rule := self._rule_for(key.name)) is not None and rule.run:
            path = Path(entry.folder, entry.path)
            self._commands.add(Run(partial(self._rule_for, key.name), path, key, 1, lambda: None))
        return key

    # --- receipts, and the end of batches ---------------------------------------------------------

    async def _forget_ended(self) -> None:
        wall = self._query.wall(trio.current_time())
        forgotten = []
        for batch in list(self._items.batches.values()):
            if batch.id in self._listed or wall < batch.ended_at + MEMORY_SECONDS:
                continue
            newest = self._query.record(batch.key)
            if newest is None or (newest.root.startswith(batch.id) and not self._query.unlisted(newest)):
                continue  # Our index was lost, and its record has only just come back, or is yet to.
            is_ended_by_author = newest.store == batch.store and (
                newest.attrs.expired or not newest.root.startswith(batch.id)
            )
            if is_ended_by_author or batch.ended_at:
                self._items.forget(batch)
                forgotten.append(batch)
            else:
                self._items.end(batch, wall)
        changed, self._items.changed = self._items.changed, {}
        if changed or forgotten:
            await self._thread.call(partial(self._ledger.write, changed, forgotten, durable=False))

    def _sign(self, now: float) -> None:
        """Sign the pages that have news or are obsolete, a heartbeat, and the cutoffs that are due.

        A new inbox compares a page's time with its own start, to skip what was done before. So a page that is
        still in use is never signed only to drop receipts: its other items would seem to be taken later.
        """
        core = self._engine.core
        signed = self._queues.own_pages(self.kind)
        pages: dict[str, dict[bytes, Receipt]] = {name: {} for name in signed}
        for id_, batch in self._listed.items():
            opened = self._items.batches.get(id_)
            receipt = signed.get(page_name(batch), {}).get(id_) if opened is None else opened.receipt
            if receipt is not None and receipt != Receipt():
                pages.setdefault(page_name(batch), {})[id_] = receipt
        with_news = [name for name in pages if not pages[name].items() <= signed.get(name, {}).items()]
        obsolete = [name for name in pages if not pages[name]]
        self._stale_since = {name: self._stale_since.get(name, now) for name in with_news + obsolete}
        with self._engine.together():
            for name, since in self._stale_since.items():
                has_news = bool(pages[name])
                is_signing = self._query.is_signing(ArtifactKey(self.kind, core.name, name))
                if (has_news or now >= since + _STALE_SECONDS) and not is_signing:
                    self._engine.perform(core.publish(page_draft(self.kind, name, pages[name]), now))
            if self._rules() and now >= self._heartbeat_at:
                self._heartbeat_at = now + HEARTBEAT_SECONDS
                self._engine.perform(core.publish(heartbeat_draft(self.kind), now))
            for batch in self._abandoned(now):
                self._engine.perform(core.expire(batch, VersionAttributes(expired=True), now))

    def _abandoned(self, now: float) -> list[Record]:
        """Return the batches that are done, and that their absent authors have not ended."""
        authors = {batch.origin for batch in self._listed.values()}
        absent = {author for author in authors if not self._query.is_living(author, now)}
        inboxes = self._queues.inboxes(self.kind, now) if absent else []
        self._done_since = {
            batch: self._done_since.get(batch, now)
            for batch in self._listed.values()
            if batch.origin in absent and self._queues.done(batch, inboxes) == all_items(batch)
        }
        due = (batch for batch, since in self._done_since.items() if now >= since + _AUTHOR_SECONDS)
        return [batch for batch in due if self._query.may_publish(batch.kind, batch.name)]

    # --- for the verbs ----------------------------------------------------------------------------

    async def flush(self) -> None:
        """Wait until what programs have taken so far is being signed."""
        goal = self._rounds + 2  # The round under way may have polled already.
        while self._rounds < goal and (self._items.waiting or self._stale_since):
            self._sign_at = -math.inf
            self.wake()
            await trio.sleep(_POLL / 10)

    async def oldest(self, count: int) -> list[InboxItem]:
        """Return at most `count` items that are in the folders now, in the order of arrival."""
        return await self._thread.call(partial(self._oldest, count))

    def _oldest(self, count: int) -> list[InboxItem]:
        found: list[InboxItem] = []
        for (top, path), entries in list(self._items.waiting.items()):
            with suppress(FileNotFoundError):
                status = Path(top, path).lstat()
                node = next(iter(entries.values())).key.origin
                found.append(
                    InboxItem(str(Path(top, path).absolute()), node, status.st_mtime, status.st_ctime)
                )
        return found[:count]

    async def changed(self) -> None:
        """Return when the next items have been placed."""
        await self._placed.wait()

    def untaken(self, batch: Record) -> list[str]:
        """Return the paths of a batch's items that are not yet taken here."""
        opened = self._items.batches.get(batch_id(batch))
        entries = opened.entries if opened else []
        return [f"{entry.folder}/{entry.path}" for entry in entries if entry.state < State.TAKEN]

    def undelivered(self, batches: list[Record]) -> list[Record]:
        """Return those of these batches that are listed, and have items that are yet to be delivered."""

        def is_delivered(batch: Record) -> bool:
            opened = self._items.batches.get(batch_id(batch))
            return opened is not None and all(entry.state > State.PLACING for entry in opened.entries)

        listed = set(map(batch_id, self._queues.batches(self.kind)))
        return [batch for batch in batches if batch_id(batch) in listed and not is_delivered(batch)]

    @property
    def count(self) -> int:
        """The number of items in the folders."""
        return len(self._items.waiting)


def _path_of(placement: Placement) -> str:
    return f"{placement.entry.folder}/{placement.entry.path}"
