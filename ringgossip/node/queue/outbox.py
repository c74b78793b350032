"""One `share:` entry with `outbox: true`: publish its finished files in batches, and delete done ones.

The batches in the store are its only state: each says which files it has. `folders/queue/outbox.py` decides
what is packed, and `protocol/queues.py` what is done.
"""

import math
import os
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.signature import Signature
from ringgossip._base.text import bytes_text
from ringgossip.config import ShareFolder
from ringgossip.content.batches import (
    Item,
    all_items,
    batch_metadata,
    batch_name,
    is_batch,
    number_of,
    slot_of,
)
from ringgossip.content.order import folders_above
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, OperationFailed, StoreError
from ringgossip.folders.queue.outbox import Found, OutboxFiles
from ringgossip.node.engine import Engine
from ringgossip.node.publisher import Publication, Publisher
from ringgossip.node.sharing.folder_events import Reported
from ringgossip.node.sharing.scanning import reason
from ringgossip.node.sharing.selection import selection_of
from ringgossip.node.sharing.skipped import MAX_SKIPPED, UNREADABLE_FOLDER, Skipped
from ringgossip.node.sharing.tree import Tree
from ringgossip.storage.files import inotify
from ringgossip.storage.files.disk import only, remove
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.sqlite_files import is_journal, is_open_database
from ringgossip.storage.queue.batch_files import pack, read_items
from ringgossip.storage.queue.outbox_folder import delete_item, sync_deletions

_POLL: Final = 0.5  # seconds between checks of the receipts
_FLUSH_POLL: Final = 0.05
_POLL_PER_BATCH: Final = 0.0002  # Each check visits all batches.
_REUSE_SECONDS: Final = 1.0  # If a new batch takes a slot in this time, the old one needs no tombstone.
_LOST_SECONDS: Final = 60.0  # for a holder of a batch to make itself known
_RETRY: Final = 5.0
_WRITTEN: Final = inotify.MODIFY | inotify.CLOSE_WRITE | inotify.CREATE


@dataclass(slots=True)
class _Batch:
    """A listed batch of ours."""

    record: Record
    items: list[Item]  # empty if we have no copy, as after a lost data folder
    deleted: int = 0  # the bit set of the items that are done, and whose files are dealt with
    free_since: float = math.inf  # when that became true of all
    lost_since: float = math.inf  # since when no inbox has it, and none that counts is absent


class Outbox:
    """The folder of one such entry."""

    def __init__(
        self, share: ShareFolder, *, engine: Engine, publisher: Publisher, tree: Tree, skipped: Skipped
    ) -> None:
        self.share = share
        self._engine = engine
        self._query = engine.core.query
        self._publisher = publisher
        self._skipped = skipped
        self._thread, self._readers, _ = engine.pools.for_folder()
        engine.pools.watch(self._thread, share.folder, "a scan of")
        self._selection = selection_of(share)
        self._tree = tree
        self._subscription = tree.subscribe(self._selection)
        tree.events.mask_listeners.append(self._on_event)
        self._files = OutboxFiles(share.settle_seconds)
        self._events: dict[str, bool] = {}  # since the last scan, by path: whether the last one was a rename
        self._batches: dict[int, _Batch] = {}  # by slot
        self._number = 0
        self._problems: dict[str, str] = {}  # by path; "" is the folder itself
        self._secret_reasons: set[str] = set()
        self._is_restored = False
        self._is_scanning = False
        self._check_at = -math.inf
        self._wake = trio.Event()

    def _on_event(self, path: str, mask: int) -> None:
        if mask & (_WRITTEN | inotify.MOVED_TO):
            self._events[path] = bool(mask & inotify.MOVED_TO)
        self._wake.set()

    async def run(self) -> None:
        """Send and delete files, until cancelled."""
        while not self._query.knows_own_records(trio.current_time()):
            await trio.sleep(_FLUSH_POLL)
        if not self._is_restored:
            await self._restore()
        while True:
            self._wake = trio.Event()
            try:
                await self._step()
                self._problems.pop("", None)
                due = min(self._files.next_wakeup(len(self._batches)), trio.current_time() + _POLL)
            except (OSError, RuntimeError) as error:  # A symlink loop raises `RuntimeError`.
                self._problems[""] = f"{UNREADABLE_FOLDER}: {reason(error)}"
                due = trio.current_time() + _RETRY
            except OperationFailed as error:
                self._problems[""] = str(error)
                due = trio.current_time() + _RETRY
            self._report()
            if self._problems.get(""):
                await trio.sleep_until(due)
            elif not self._tree.is_demanded:
                with trio.move_on_at(due):
                    await self._wake.wait()

    async def _step(self) -> None:
        await self._scan()
        if trio.current_time() >= self._check_at:
            listed = self._query.queues.batches(self.share.kind)
            await self._follow_catalog(listed)
            await self._delete_done()
            self._files.authors = len({batch.origin for batch in listed})
            self._check_at = trio.current_time() + _POLL + _POLL_PER_BATCH * len(listed)
        if files := self._files.next_batch(len(self._batches), trio.current_time()):
            await self._publish(files)
            self._wake.set()  # The next batch may be full.

    def _report(self) -> None:
        problems = islice((self._problems | self._files.refusals()).items(), MAX_SKIPPED)
        self._skipped.update(self, {str(self.share.folder / path): why for path, why in problems})

    async def _restore(self) -> None:
        """Load our batches, also those that an inbox has ended while we were away."""
        authored = self._query.authored(self._engine.core.name).values()
        ours = (record for record in authored if record.kind == self.share.kind and is_batch(record.name))
        for record in sorted(ours, key=number_of):
            self._number = max(self._number, number_of(record))
            if not record.withdrawn:
                await self._adopt(record)
        self._is_restored = True

    async def _adopt(self, batch: Record) -> None:
        items = await self._thread.call(partial(self._items_in, batch))
        self._batches[slot_of(batch)] = _Batch(batch, items)
        self._files.restore(items)

    async def _follow_catalog(self, listed: list[Record]) -> None:
        """Make our batches those of the catalog. The records of a lost data folder may come back late."""
        for slot, batch in list(self._batches.items()):
            newest = self._query.record(batch.record.key) or batch.record
            if newest.root == batch.record.root:  # A pin or a tombstone keeps the root.
                batch.record = newest
            else:
                self._forget(slot)
        for record in listed:
            if record.origin == self._engine.core.name and slot_of(record) not in self._batches:
                await self._adopt(record)

    def _items_in(self, batch: Record) -> list[Item]:
        with suppress(OSError, ArtifactRefused):
            if (file := self._engine.store.path_of(batch)) is not None:
                return read_items(file, batch)
        return []

    # --- finding finished files -------------------------------------------------------------------

    async def _scan(self) -> None:
        reported = self._tree.events.take()
        events, self._events = self._events, {}
        self._is_scanning = True
        try:
            due = self._files.to_check(trio.current_time())
            found = await self._thread.call(partial(self._examine, reported, due, events))
            self._files.found(found, trio.current_time())
        finally:
            self._is_scanning = False

    def _examine(self, reported: Reported, due: Iterable[str], events: dict[str, bool]) -> dict[str, Found]:
        """Return the files whose state is new. Blocks; the event loop does not use `_files` meanwhile."""
        self._tree.update(reported)
        found = {}
        # A scan may see a renamed file before or after its event.
        for path in self._subscription.take() | dict.fromkeys([*due, *events]):
            file = self.share.folder / path
            try:
                status = file.lstat()
            except FileNotFoundError, NotADirectoryError:
                status = None
            if status is None or stat.S_ISDIR(status.st_mode) or not self._is_selected(path):
                self._files.gone(path)
            elif not stat.S_ISREG(status.st_mode):
                self._files.refuse(path, Signature.of(status), "an outbox sends only regular files")
            elif self._files.is_known(path, signature := Signature.of(status)):
                self._files.unchanged(path)
            else:
                is_renamed = any(map(events.get, (path, *(above[:-1] for above in folders_above(path)))))
                seems_renamed = path not in events and signature.ctime > signature.mtime
                is_open = is_open_database(file) or bool(has_writer(file))
                found[path] = Found(signature, is_renamed, seems_renamed, is_open)
        return found

    def _is_selected(self, path: str) -> bool:
        return self._selection.selects(path) and not is_journal(f"{self.share.folder}/{path}")

    # --- publishing -------------------------------------------------------------------------------

    async def _publish(self, files: dict[str, Signature]) -> None:
        """Pack and sign a batch. Raises `OperationFailed`."""
        store, share = self._engine.store, self.share
        size = sum(signature.size for signature in files.values())
        # The program's files stay too, so our copies may take only half of what is left.
        needed = size + sum(batch.record.size for batch in self._batches.values())
        if needed > await self._thread.call(store.room):
            raise StoreError(f"{store.data} has no room for more items: {bytes_text(needed)} wait there")
        temporary = store.temporary_path()
        try:
            earlier = self._files.latest(files)
            is_gossip_key = self._engine.is_gossip_key
            packed = await self._thread.call(
                partial(pack, temporary, self._number + 1, share.folder, files, earlier, is_gossip_key)
            )
            self._secret_reasons |= packed.secret_reasons
            for path in packed.changed:
                self._files.gone(path)
                self._subscription.paths[path] = None
            for path, why in packed.refused.items():
                self._files.refuse(path, files[path], why)
            if packed.items:
                await self._sign(temporary, packed.items)
        except BaseException:
            self._thread.submit(partial(remove, temporary), lambda _: None, lambda _: None)
            raise
        if not packed.items:
            await self._thread.call(partial(remove, temporary))

    async def _sign(self, file: Path, items: list[Item]) -> None:
        slot = next(
            slot for slot in count() if slot not in self._batches or self._batches[slot].free_since < math.inf
        )
        metadata = {**self.share.metadata, **batch_metadata(self._number + 1, len(items))}
        name = batch_name(self._engine.core.name, slot)
        what = Publication(self.share.kind, file, name, metadata, is_temporary=True)
        published, _ = only(await self._publisher.publish([what], self._readers, math.inf))
        self._number += 1
        self._batches[slot] = _Batch(published.record, items)
        self._files.packed(items, trio.current_time())

    # --- deleting ---------------------------------------------------------------------------------

    async def _delete_done(self) -> None:
        """Delete the files that are done, and end the batches that have no other."""
        queues, now = self._query.queues, trio.current_time()
        inboxes = queues.inboxes(self.share.kind, now)
        without_copy = []
        due: dict[int, int] = {}
        for slot, batch in list(self._batches.items()):
            record = batch.record
            if queues.was_ended_by_an_inbox(record):
                done = all_items(record)
            elif self._query.unlisted(record):  # It is done, or the user has withdrawn it.
                self._forget(slot)
                continue
            else:
                done = queues.done(record, inboxes)
            if not batch.items:
                without_copy.append((batch, done == all_items(record)))
            elif done & ~batch.deleted:
                due[slot] = done & ~batch.deleted
            elif now >= batch.free_since + _REUSE_SECONDS:
                self._engine.expire([record])
        if without_copy and self._tree.sweeps_done:
            self._end_without_copy(without_copy, inboxes, now)
        if due:
            await self._thread.call(partial(self._delete, due))
        for batch in map(self._batches.__getitem__, due):
            if batch.deleted == all_items(batch.record):
                batch.free_since = now

    def _end_without_copy(self, batches: list[tuple[_Batch, bool]], inboxes: list[str], now: float) -> None:
        """End batches whose items we do not know, if they are lost or done, which each pair says.

        Their files were sent again. An inbox may forget a batch that we end, so those must be done first.
        """
        oldest = self._files.oldest_change()
        are_all_here = all(self._query.is_living(inbox, now) for inbox in inboxes)
        for batch, is_done in batches:
            is_lost = are_all_here and self._query.is_batch_lost(batch.record)
            batch.lost_since = min(batch.lost_since, now) if is_lost else math.inf
            is_resent = oldest > batch.record.attrs.published_at / 1000
            if is_resent and (is_done or now >= batch.lost_since + _LOST_SECONDS):
                self._engine.expire([batch.record])

    def _forget(self, slot: int) -> None:
        """Drop a batch that has ended. Those of its files that are still there are sent again."""
        batch = self._batches.pop(slot)
        for index, item in enumerate(batch.items):
            if not batch.deleted >> index & 1:
                self._files.forget(item)
                self._subscription.paths[item.path] = None

    def _delete(self, due: dict[int, int]) -> None:
        """Delete the files of these items, given as a bit set for each slot. Blocks."""
        deleted = []
        marks = {}
        for slot, items in due.items():
            batch = self._batches[slot]
            for index, item in enumerate(batch.items):
                if items >> index & 1 and not self._is_disposed_of(item):
                    items &= ~(1 << index)
                elif items >> index & 1:
                    deleted.append(item)
            marks[slot] = items
        sync_deletions(self.share.folder, deleted)
        for slot, items in marks.items():
            self._batches[slot].deleted |= items

    def _is_disposed_of(self, item: Item) -> bool:
        self._problems.pop(item.path, None)
        try:
            if self._files.is_latest(item) and not delete_item(self.share.folder, item):
                return False
        except OSError as error:
            self._problems[item.path] = f"it was sent and taken, but cannot be deleted: {reason(error)}"
            return False
        self._files.forget(item)
        self._subscription.paths[item.path] = None  # A file that has changed is a new item.
        return True

    # --- for the verbs ----------------------------------------------------------------------------

    async def flush(self, deadline: float) -> list[Path]:
        """Publish what programs have written; return the paths that are unpublished at `deadline`."""
        sweep = self._tree.demand_sweep()
        self._wake.set()
        with trio.move_on_at(deadline):
            while self._is_scanning or not (self._problems.get("") or self._is_flushed(sweep)):
                await trio.sleep(_FLUSH_POLL)
        unknown = [""] if self._tree.sweeps_done < sweep and os.path.lexists(self.share.folder) else []
        paths = [*unknown, *self._files.unsent(), *self._files.refusals()]
        return [self.share.folder / path for path in paths]

    def untaken(self, batch: Record) -> list[str]:
        """Return the paths of a batch's items that are not yet done."""
        ours = self._batches.get(slot_of(batch))
        if ours is None or ours.record.root != batch.root:
            return []
        items = (item for index, item in enumerate(ours.items) if not ours.deleted >> index & 1)
        return [str(self.share.folder.absolute() / item.path) for item in items]

    async def all_published(self, report: Callable[[str], None]) -> str:
        """Like `SharedFolder.all_published`."""
        sweep = self._tree.demand_sweep()
        self._wake.set()
        unsent = None
        while unsent != set():
            await trio.sleep(_FLUSH_POLL)
            if why := self._problems.get(""):
                return f"its folder: {why}"
            if self._tree.sweeps_done >= sweep and not self._is_scanning:
                unsent = set(self._files.unsent()) if unsent is None else unsent & set(self._files.unsent())
                report(f"{min(unsent, default='')} is not finished or not sent yet")
        refusals = self._files.refusals().items()
        return next((f"{path}: {why}" for path, why in refusals if why not in self._secret_reasons), "")

    def _is_flushed(self, sweep: int) -> bool:
        return self._tree.sweeps_done >= sweep and not self._files.unsent()
