"""One `share:` entry with `outbox: true`: number and publish its finished files, and delete done ones.

One task does all. Its thread reads the task's state, but changes none of it.
"""

import math
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ringgossip.config import ShareFolder
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import OperationFailed, StoreError
from ringgossip.queues.deleting import Outcome, delete_file, remove_empty_folders, sync_parents
from ringgossip.queues.host import FolderWatch, Host, Publish
from ringgossip.queues.ledgers import OutboxLedger
from ringgossip.queues.own_batches import OwnBatches
from ringgossip.queues.reading import Read, Reader, Refused
from ringgossip.queues.rules.batching import FULL_BYTES, FULL_ITEMS, MAX_WAIT, pause
from ringgossip.queues.rules.finishing import HALF_LINE, OVERDUE_SECONDS, QUIET_SECONDS, Finishing, Ready
from ringgossip.queues.rules.items import Folder, is_json_lines, numbers_of
from ringgossip.queues.rules.numbers import STREAM_BYTES, Marks
from ringgossip.queues.rules.sent import Sent, SentItems
from ringgossip.queues.rules.statements import DONE, OwnStatements
from ringgossip.queues.scanning import Scanner

_POLL: Final = 0.5  # seconds between checks of what is done
_POLL_PER_BATCH: Final = 0.0002  # Each check visits all batches.
_ROUNDS_PER_RESERVE: Final = 100
_ARRIVAL_POLL: Final = 0.1
_FLUSH_POLL: Final = 0.05
_RETRY: Final = 5.0
_MAX_DELETE_PAUSE: Final = 30.0  # between tries to delete a file that has to stay
_MAX_NAMED: Final = 1000  # items
_LOST: Final = "its file was deleted or rewritten, and this node's copy is damaged"


class _Staying(NamedTuple):
    """A file that is done, and was not deleted."""

    outcome: Outcome | None  # None after an error
    retry_at: float
    pause: float


class Outbox:
    """The folder of one such entry."""

    def __init__(self, share: ShareFolder, host: Host, watch: FolderWatch, publish: Publish) -> None:
        self.share = share
        self._host = host
        self._query = host.core.query
        self._watch = watch
        self._thread = host.pools.for_folder()[0]
        host.pools.watch(self._thread, share.folder, "a scan of")
        self._finishing = Finishing(share.settle_seconds)
        self._items = SentItems(self._query.name, os.urandom(STREAM_BYTES))
        self._scanner = Scanner(share.folder, watch, self._finishing, self._items, self._wake_up)
        self._reader = Reader(share.folder, host.store.temporary_path, host.is_gossip_key)
        self._batches = OwnBatches(
            share, host, self._items, thread=self._thread, publish=publish, send_anew=self._scanner.check
        )
        self._statements = OwnStatements(share.kind, DONE)
        self._ledger: OutboxLedger | None = None
        self._staying: dict[Sent, _Staying] = {}
        self._problems: dict[str, str] = {}  # by path; "" is the folder itself
        self._secret_reasons: set[str] = set()
        # The files of the first scan, until they are done. A lost data folder may have sent them before.
        self._leftovers: dict[str, Sent | None] | None = None
        self._authors = 0  # that have listed batches of this kind
        self._packed_at = self._check_at = -math.inf
        self._full_since = math.inf
        self._rounds = 0  # that have scanned, and checked what is done
        self._wake = trio.Event()

    def _wake_up(self) -> None:
        self._wake.set()

    async def run(self) -> None:
        """Send and delete files, until cancelled."""
        while not self._query.knows_own_records(trio.current_time()):
            await trio.sleep(_FLUSH_POLL)
        try:
            while True:
                self._wake = trio.Event()
                try:
                    await self._step()
                    self._problems.pop("", None)
                except (OSError, RuntimeError) as error:  # A symlink loop raises `RuntimeError`.
                    self._problems[""] = self._watch.why_unreadable(error)
                except OperationFailed as error:
                    self._problems[""] = str(error)
                if "" in self._problems:
                    self._report()
                    await trio.sleep(_RETRY)
                elif not self._watch.is_sweeping:
                    with trio.move_on_at(self._next_wakeup()):
                        await self._wake.wait()
        finally:
            if self._ledger is not None:
                self._ledger.close()  # Not in the thread: a stopping peer drops its jobs.
                self._ledger = None

    def _next_wakeup(self) -> float:
        is_waiting = not self._batches.lacking and next(self._finishing.ready(), None) is not None
        return min(self._check_at, self._finishing.next_check(), self._batch_at() if is_waiting else math.inf)

    def _batch_at(self) -> float:
        at = self._packed_at + pause(self._authors, len(self._batches))
        if self._batches.is_last_under_way():
            return max(at, min(self._packed_at + MAX_WAIT, trio.current_time() + _ARRIVAL_POLL))
        return at

    async def _step(self) -> None:
        if self._ledger is None:
            await self._open_ledger()
        is_round = trio.current_time() >= self._check_at
        if is_round:
            await self._batches.follow_catalog()
        await self._scan()
        if is_round:
            await self._finish_done()
        try:
            await self._send()
        finally:
            await self._store()
        if is_round:
            if self._rounds % _ROUNDS_PER_RESERVE == 0:
                await self._batches.keep_reserve()
            self._rounds += 1
            self._report()

    async def _open_ledger(self) -> None:
        kind, data = self.share.kind, self._host.store.data
        ledger = await self._thread.call(partial(OutboxLedger, data, kind, self._query.name))
        if not self._rounds and not self._items.next_number:
            for sent in ledger.stored:
                self._items.add(sent)
            self._items.changed = {}
            self._items.closed = await self._thread.call(ledger.closed)
            await self._batches.follow_catalog()
            self._scanner.note_sent(self._items.paths())
            self._scanner.depths = set(await self._thread.call(partial(ledger.fact, "depths", b"")))
        ledger.stored = []
        self._ledger = ledger

    async def _store(self) -> None:
        """A full disk must not stop the deletions that empty it, so a failure only postpones this."""
        if self._ledger is not None and self._items.changed:
            with suppress(StoreError):
                await self._thread.call(partial(self._write, self._ledger))
                self._items.changed = {}

    def _write(self, ledger: OutboxLedger) -> None:
        ledger.write(self._items.changed, self._items.closed)
        ledger.set_fact("depths", bytes(sorted(depth for depth in self._scanner.depths if depth < 256)))

    # --- sending ----------------------------------------------------------------------------------

    async def _scan(self) -> None:
        scan = await self._thread.call(self._scanner.begin(trio.current_time()))
        for old, new in scan.moved.items():
            if self._items.latest(old) is not None:
                self._items.move_file(old, new)
        for path in scan.settled:
            self._finishing.gone(path)
        for path, signature in scan.special.items():
            self._finishing.refuse(path, signature, "an outbox sends only regular files")
        for folder in scan.folders:
            self._finishing.add_folder(folder)
        self._finishing.found(scan.found, trio.current_time())
        if self._leftovers is None and self._watch.is_listed:
            self._leftovers = dict.fromkeys(self._finishing.unsent())

    async def _send(self) -> None:
        """Publish one batch, if one is due. Raises `OperationFailed`."""
        in_memory: dict[Sent, bytes] = {}
        if not self._batches.to_pack(trio.current_time()):
            in_memory = await self._number(self._due())
        while items := self._batches.to_pack(trio.current_time()):
            if not await self._batches.pack(items, in_memory):
                self._full_since = min(self._full_since, trio.current_time())
                return
            self._packed_at = trio.current_time()
            self._wake.set()  # The next batch may be full.
            if all(sent.was_packed or sent.is_done for sent in in_memory):
                break
        self._full_since = math.inf

    def _due(self) -> list[Ready]:
        """Return the files to read now."""
        due: list[Ready] = []
        size = count = 0
        for ready in self._finishing.ready():
            size += sum(found.signature.size for found in ready.files.values())
            count += len(ready.files)
            if due and (size > FULL_BYTES or count > FULL_ITEMS):
                return due
            due.append(ready)
        paths = (path for ready in due for path in ready.files)
        # The program may soon replace such a file again.
        is_reused = any(self._finishing.is_busy_name(path) or self._items.latest(path) for path in paths)
        return due if is_reused or trio.current_time() >= self._batch_at() else []

    async def _number(self, due: list[Ready]) -> dict[Sent, bytes]:
        """Read files, and give each a number. Return the bytes of as many as one batch takes."""
        if not due:
            return {}
        outcomes = await self._thread.call(partial(self._read, due))
        now = trio.current_time()
        in_memory = {}
        for ready in due:
            if self._holds_back_folder(ready, outcomes):
                continue
            reads = {
                path: outcomes[path] for path in ready.files if self._is_sendable(path, ready, outcomes[path])
            }
            first = self._items.take_numbers(len(reads))
            folder = None
            if ready.folder is not None:
                folder = Folder(ready.folder.path, first, first + len(reads) - 1, ready.folder.is_renamed)
            for number, (path, read) in enumerate(reads.items(), first):
                assert isinstance(read, Read) and read.item is not None
                item = read.item._replace(number=number, folder=folder)
                sent = Sent(
                    self._items.block_of(number), item, number, path, read.state, self._query.wall(now)
                )
                sent.is_renamed = ready.files[path].is_renamed
                sent.is_snapshot = read.is_snapshot
                sent.inode = item.inode
                self._items.add(sent)
                self._batches.note_new(sent)
                if self._leftovers and self._leftovers.get(path, sent) is None:
                    self._leftovers[path] = sent
                if read.content is not None:
                    in_memory[sent] = read.content
        return in_memory

    def _read(self, due: list[Ready]) -> dict[str, Read | Refused | None]:
        outcomes: dict[str, Read | Refused | None] = {}
        size = 0
        for ready in due:
            for path, found in ready.files.items():
                size += found.signature.size
                earlier = self._items.latest(path)
                try:
                    outcomes[path] = self._reader.read(path, found, earlier, keep=size <= FULL_BYTES)
                except OSError as error:
                    outcomes[path] = Refused(f"it cannot be read: {error.strerror}")
        return outcomes

    def _holds_back_folder(self, ready: Ready, outcomes: dict[str, Read | Refused | None]) -> bool:
        """A trainer could not tell that an episode lacks its truncated frame. Only secrets are left out."""
        if ready.folder is None or not ready.folder.is_renamed:
            return False
        is_whole = True
        for path, found in ready.files.items():
            outcome = outcomes[path]
            if outcome is None:
                self._finishing.hold_back(path, found.signature, "")
                self._scanner.check(path)
                is_whole = False
            elif isinstance(outcome, Refused) and not outcome.is_secret:
                why = f"{outcome.why}, and the rest of its folder waits for it"
                self._finishing.hold_back(path, found.signature, why)
                is_whole = False
        return not is_whole

    def _is_sendable(self, path: str, ready: Ready, outcome: Read | Refused | None) -> bool:
        """Note what reading a file has shown; return whether it makes an item."""
        self._finishing.gone(path)
        if outcome is None:
            self._scanner.check(path)
            return False
        if isinstance(outcome, Refused):
            self._finishing.refuse(path, ready.files[path].signature, outcome.why)
            if outcome.is_secret:
                self._secret_reasons.add(outcome.why)
            return False
        if outcome.state is None and ready.files[path].signature.size:
            self._finishing.keep_half_line(path, trio.current_time())
        if outcome.item is None and (latest := self._items.latest(path)) is not None:
            self._items.set_state(latest, outcome.state)
            self._staying.pop(latest, None)
        return outcome.item is not None

    # --- what is done -----------------------------------------------------------------------------

    async def _finish_done(self) -> None:
        """Delete the files that are done, sign that, and end the batches that have no other."""
        queues, kind, now = self._host.queues, self.share.kind, trio.current_time()
        listed = queues.batches(kind)
        self._authors = len({batch.origin for batch in listed})
        self._check_at = now + _POLL + _POLL_PER_BATCH * len(listed)
        inboxes = queues.inboxes(kind, now)
        for block, bits in list(self._items.open.items()):
            self._items.close(block, bits & queues.done(kind, block, inboxes))
        for block, bits in self._batches.ended_by_an_inbox():
            self._items.close(block, bits)
        await self._store()
        await self._delete(now)
        self._batches.refresh()
        is_resending = self._is_resending()
        self._sign(is_resending=is_resending)
        await self._batches.tidy(inboxes, is_resending=is_resending)

    def _is_resending(self) -> bool:
        if self._leftovers is None:
            return True
        if self._leftovers:
            unsent = set(self._finishing.unsent())
            self._leftovers = {
                path: sent
                for path, sent in self._leftovers.items()
                if (path in unsent if sent is None else not sent.is_done)
            }
        return bool(self._leftovers)

    def _sign(self, *, is_resending: bool) -> None:
        core, kind, now = self._host.core, self.share.kind, trio.current_time()
        signed = self._host.queues.own_statements(kind, of_done=True)
        wanted = self._items.statements(self._batches.partly_done())
        for blocks in signed.values() if is_resending else ():
            for block, before in blocks.items():
                if before.left:
                    marks = wanted.get(block, Marks())
                    wanted[block] = Marks(marks.taken | before.taken, marks.left | before.left)
        with self._host.together():
            for draft in self._statements.due(wanted, signed, now):
                if not self._query.is_signing(ArtifactKey(kind, core.name, draft.name)):
                    self._host.perform(core.publish(draft, now))

    async def _delete(self, now: float) -> None:
        deletable = self._items.deletable()
        self._staying = {sent: self._staying[sent] for sent in deletable if sent in self._staying}
        due = [sent for sent in deletable if sent not in self._staying or self._is_worth_a_try(sent, now)]
        self._problems = {
            path: why for path, why in self._problems.items() if self._items.latest(path) or not path
        }
        if not due:
            return
        self._watch.read_events()
        outcomes = await self._thread.call(partial(self._delete_files, due, self._query.wall(now)))
        for sent, outcome in outcomes.items():
            path, before = sent.source, self._staying.get(sent)
            self._problems.pop(path, None)
            if isinstance(outcome, OSError):
                self._problems[path] = f"it was sent and taken, but cannot be deleted: {outcome.strerror}"
            # A missing file of lines may have been renamed, which only the next scan shows.
            is_gone = outcome is Outcome.MISSING and (before is not None or not is_json_lines(path))
            if is_gone or outcome in (Outcome.DELETED, Outcome.DIFFERENT):
                self._items.release_file(path)
                if outcome is not Outcome.DELETED:
                    self._scanner.check(path)
                continue
            is_urgent = before is None or outcome is Outcome.HIDDEN
            wait = _POLL if is_urgent or before is None else min(_MAX_DELETE_PAUSE, 2 * before.pause)
            self._staying[sent] = _Staying(
                None if isinstance(outcome, OSError) else outcome, now + wait, wait
            )

    def _is_worth_a_try(self, sent: Sent, now: float) -> bool:
        staying = self._staying[sent]
        history = self._scanner.writers.of(sent.source)
        was_closed = history.is_closed and not history.openers
        return now >= staying.retry_at or (was_closed and staying.outcome in (Outcome.OPEN, Outcome.UNKNOWN))

    def _delete_files(self, due: list[Sent], wall: float) -> dict[Sent, Outcome | OSError]:
        top = self.share.folder
        outcomes: dict[Sent, Outcome | OSError] = {}
        for sent in due:
            try:
                is_quiet = wall >= sent.read_at + QUIET_SECONDS
                outcomes[sent] = delete_file(top, sent, self._scanner.writers, is_quiet=is_quiet)
            except OSError as error:
                outcomes[sent] = error
        gone = [sent for sent in due if outcomes[sent] in (Outcome.DELETED, Outcome.MISSING)]
        # A file that returned after a power failure, when its batch had ended, would be sent again.
        sync_parents(top, (sent.source for sent in gone))
        folders = (sent.item.folder for sent in gone if not self._items.is_folder_open(sent))
        for path in {folder.path for folder in folders if folder is not None and folder.is_renamed}:
            remove_empty_folders(top / path)
        return outcomes

    # --- for people and verbs ---------------------------------------------------------------------

    def _report(self) -> None:
        now = trio.current_time()
        reasons = self._problems | self._finishing.refusals() | self._finishing.overdue(now)
        for sent in self._batches.unpacked():
            if self._batches.is_unreadable(sent):
                reasons[sent.item.path] = _LOST
            elif self._batches.no_room and now >= self._full_since + OVERDUE_SECONDS:
                reasons[sent.item.path] = self._batches.no_room
        self._watch.report(reasons | self._unwanted(now))

    def _unwanted(self, now: float) -> dict[str, str]:
        """Return the first items that have waited for long because no inbox wants them."""
        queues, kind = self._host.queues, self.share.kind
        inboxes = queues.inboxes(kind, now) if self._items.open else []
        why = "the `match` of no inbox selects it" if inboxes else f"no node has an inbox for {kind}"
        old = self._query.wall(now) - OVERDUE_SECONDS
        unwanted = (
            sent
            for block in self._items.open
            for sent in self._items.items(block, queues.unwanted(kind, block, inboxes))
            if sent.read_at <= old
        )
        return {sent.item.path: why for sent in islice(unwanted, _MAX_NAMED)}

    def _unsent(self) -> list[str]:
        """Return the files that are yet to be published, and can be."""
        unpacked = (sent for sent in self._batches.unpacked() if not self._batches.is_unreadable(sent))
        return [*self._finishing.unsent(), *(sent.item.path for sent in unpacked)]

    async def _next_round(self) -> None:
        """Wait until a whole round has begun and ended, and a demanded sweep with it."""
        goal = self._rounds + 2
        while "" not in self._problems and (self._rounds < goal or self._watch.is_sweeping):
            self._check_at = -math.inf
            self._wake.set()
            await trio.sleep(_FLUSH_POLL)

    async def flush(self, deadline: float) -> list[Path]:
        """Publish what programs have written; return the paths that are unpublished at `deadline`."""
        self._watch.demand_sweep()
        is_known = False
        with trio.move_on_at(deadline):
            await self._next_round()
            is_known = not self._watch.is_sweeping
            await self._batches.verify()
            await self._next_round()
            while self._unsent() and "" not in self._problems:
                await trio.sleep(_FLUSH_POLL)
            self._batches.end_obsolete()
        unknown = [""] if not is_known and os.path.lexists(self.share.folder) else []
        held = [*self._finishing.refusals(), *self._finishing.half_lines()]
        unpacked = (sent.item.path for sent in self._batches.unpacked())
        return self._absolute([*unknown, *self._finishing.unsent(), *unpacked, *held])

    def overlooked(self) -> list[Path]:
        """Return the items whose batch was lost since `flush`, and that no other node has."""
        return self._absolute(sent.item.path for sent in self._batches.overlooked())

    def _absolute(self, paths: Iterable[str]) -> list[Path]:
        return [self.share.folder / path for path in dict.fromkeys(paths)]

    async def all_published(self, report: Callable[[str], None]) -> str:
        """Wait until the files that are in the outbox now are published; return why one cannot be, or ""."""
        self._watch.demand_sweep()
        await self._next_round()
        unsent = set(self._unsent())
        while unsent and "" not in self._problems:
            report(f"{min(unsent)} is not finished or not sent yet")
            await trio.sleep(_FLUSH_POLL)
            unsent &= set(self._unsent())
        if why := self._problems.get(""):
            return f"its folder: {why}"
        refusals = self._finishing.refusals() | dict.fromkeys(self._finishing.half_lines(), HALF_LINE)
        return next(
            (f"{path}: {why}" for path, why in refusals.items() if why not in self._secret_reasons), ""
        )

    def untaken(self, batch: Record) -> list[str]:
        """Return the absolute paths of a batch's items that are not done."""
        block, bits, _ = numbers_of(batch)
        return list(map(str, self._absolute(sent.item.path for sent in self._items.items(block, bits))))
