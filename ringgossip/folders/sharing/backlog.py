"""Queue the finished files of a shared folder for publication, in order.

Files that finish in one scan are read concurrently, but signed in the order of their modification times; with
`as:`, they go one at a time. Tiny files go in batches through a queue of their own, so that they never wait
behind large ones. The files of a save are one batch. Under a user's own kind name, all finished files take
one queue, and none overtakes another.

New goes before old. Old files have queues and threads of their own, so both make progress:

| files | which are old | their order |
|---|---|---|
| games | of those that one scan finds, all but the latest few | the latest first, in batches |
| others, except in a mirror and with `as:` | those that were there at the start | the oldest first |

An old file that changes is taken back, and comes again as a new one. The first pass over a large database
has its own queue too.

With `dedupe`, old files wait for this node's turn (`games/rules/turns.py`). Each node takes its old games
in an order of its own, so that turns which overlap publish few files twice.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from itertools import count
from typing import NamedTuple

import trio

from ringgossip._base.signature import Signature
from ringgossip.content.chunks import TINY_BYTES, hash_bytes
from ringgossip.folders.rules.sharing.saves import SaveBatch, takes_a_turn
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.sharing.interfaces import CopyFinder
from ringgossip.kinds import KINDS
from ringgossip.live.snapshots.helper import is_large

_MAX_PUBLICATIONS = 8  # Most publications in progress at once; more than the store has threads.
FIRST_PASSES = 3  # Most large databases that are read for the first time at once.
_TINY_BATCH = 64  # Most tiny files that are published in one batch.
_ORDERED_BATCH = 256  # The same where no new file may overtake them. Fewer commits write fewer pages.
_TINY_BATCHES = 2  # Concurrent batches of tiny files: one is read while the other waits for the disk.
_BATCH_BYTES = 1 << 20  # of old games. A file that changes while its batch is read has to wait for it.
_MAX_PAUSE = 5.0  # seconds after a batch of old games
_PAUSE_POLL = 0.1
_SIGNING_GAP = 0.002  # seconds; a record has its time in milliseconds
_OLDEST_TURN = 4  # Each fourth batch of games takes the oldest, or a flood of new files would starve them.


# For the files of one save: the names of those that were sent before. Otherwise None.
_Earlier = Collection[str] | None
_Publish = Callable[[Mapping[str, Signature], trio.Event | None, trio.Event, _Earlier, bool], Awaitable[None]]


class PublishBacklog:
    """The files of one `share:` entry that wait for publication."""

    def __init__(
        self,
        settling: Settling,
        nursery: trio.Nursery,
        publish: _Publish,
        is_far_ahead: Callable[[], bool],
        copies: CopyFinder | None = None,
    ) -> None:
        self._settling = settling
        self._usual = _Queue(nursery, publish, 1 if settling.share.as_ else _MAX_PUBLICATIONS, 1)
        self._databases = _Queue(nursery, publish, _MAX_PUBLICATIONS, 1)
        self._first_passes = _Queue(nursery, publish, FIRST_PASSES, 1)
        self._tiny = _Queue(nursery, publish, _TINY_BATCHES, _TINY_BATCH)
        self._ordered = _OrderedQueue(nursery, publish, _MAX_PUBLICATIONS, _ORDERED_BATCH)
        self._old_usual = _Queue(nursery, publish, FIRST_PASSES, 1)
        self._old_tiny = _Queue(nursery, publish, _TINY_BATCHES, _TINY_BATCH)
        self._old_games = _OldGames(nursery, publish, is_far_ahead)
        self._copies = copies
        self._held: dict[str, SaveBatch] = {}  # until it is our turn
        if copies is not None:
            nursery.start_soon(copies.take_turn, settling, self._release_held)

    def _release_held(self) -> None:
        held, self._held = self._held, {}
        self.add(list(held.values()))

    def _hold_back(self, batches: list[SaveBatch], copies: CopyFinder) -> list[SaveBatch]:
        """Keep the files that cannot be judged yet, and return the others."""
        for batch in batches:
            [name] = batch.names
            if copies.must_wait(name, self._settling.seen[name]):
                self._settling.seen[name].busy = True
                self._held[name] = batch
        return [batch for batch in batches if batch.names[0] not in self._held]

    def take_back(self, found: Mapping[str, Signature], gone: Iterable[str]) -> None:
        """Take the old files that have changed or gone out of their queues, before a scan is judged."""
        seen = self._settling.seen
        changed = (name for name in found if name in seen and seen[name].signature != found[name])
        queues = self._old_games, self._old_tiny, self._old_usual
        for name in (*changed, *gone):
            if self._held.pop(name, None) or any(queue.remove(name) for queue in queues):
                seen[name].busy = False

    def add(self, batches: list[SaveBatch]) -> None:
        """Queue the finished saves of one scan. Each is signed after the one before it in its queue."""
        begun: set[_Queue] = set()
        if self._copies is not None:
            batches = self._hold_back(batches, self._copies)
        old_games = self._old_among(batches)
        for names, earlier in batches:
            files = {name: self._settling.seen[name].signature for name in names}
            for name in names:
                self._settling.seen[name].busy = True
            first, *others = names
            if first in old_games:
                continue
            if self._settling.is_database(first):
                is_first_pass = self._settling.seen[first].done is None and is_large(files[first].size)
                (self._first_passes if is_first_pass else self._databases).add(files, False, None)
            else:
                is_save = bool(others or earlier)
                queue = self._queue_for(first, is_save=is_save)
                is_tiny = all(map(self._is_tiny, names))
                queue.add(files, queue in begun, earlier if is_save else None, is_tiny=is_tiny)
                begun.add(queue)
        self._old_games.add(old_games)

    def _old_among(self, batches: list[SaveBatch]) -> dict[str, Signature]:
        """Return the files of games that go in batches, the first to go last."""
        share = self._settling.share
        if not KINDS[share.kind].has_games or share.mirror or share.as_:
            return {}
        states = ((name, self._settling.seen[name]) for batch in batches for name in batch.names)
        files = [
            (name, seen.signature)
            for name, seen in states
            if not (seen.is_active or is_large(seen.signature.size))
        ]
        files.sort(key=lambda file: file[1].mtime)
        old = files[:-_MAX_PUBLICATIONS]
        if (copies := self._copies) is not None:
            old.sort(key=lambda file: hash_bytes(f"{copies.node}/{file[0]}".encode(errors="replace")))
        return dict(old)

    def _is_tiny(self, name: str) -> bool:
        share = self._settling.share
        return not (share.as_ or share.has_folders) and self._settling.seen[name].signature.size <= TINY_BYTES

    def _queue_for(self, name: str, *, is_save: bool) -> _Queue:
        share = self._settling.share
        if share.keeps_order and takes_a_turn(self._settling.seen[name]):
            return self._ordered
        is_old = self._settling.seen[name].preexisting and not (share.mirror or share.as_)
        if not is_save and self._is_tiny(name):
            return self._old_tiny if is_old else self._tiny
        return self._old_usual if is_old else self._usual


class _WaitingFile(NamedTuple):
    files: Mapping[str, Signature]
    follows: bool
    earlier: _Earlier
    is_tiny: bool


class _Queue:
    """A publication queue with a bounded number of tasks: a task each for 20,000 files would take 100 MB."""

    def __init__(self, nursery: trio.Nursery, publish: _Publish, tasks: int, batch: int) -> None:
        self._batch = batch
        self._nursery = nursery
        self._publish = publish
        self._free = tasks
        self._waiting: OrderedDict[str, _WaitingFile] = OrderedDict()  # by the first name
        self._signed: trio.Event | None = None  # of the batch that began last

    def add(
        self, files: Mapping[str, Signature], follows: bool, earlier: _Earlier, *, is_tiny: bool = False
    ) -> None:
        self._waiting[next(iter(files))] = _WaitingFile(files, follows, earlier, is_tiny)
        if self._free:
            self._free -= 1
            self._nursery.start_soon(self._work)

    def remove(self, name: str) -> bool:
        """Drop a file whose turn has not come; return whether there was one."""
        return self._waiting.pop(name, None) is not None

    def _may_follow_in_batch(self, earlier: _WaitingFile, later: _WaitingFile) -> bool:
        return True

    def _next_turn(self, follows: bool) -> tuple[trio.Event | None, trio.Event]:
        """Return the event after which the next batch is signed, and the one that it sets then."""
        after = self._signed if follows else None
        self._signed = trio.Event()
        return after, self._signed

    async def _work(self) -> None:
        while self._waiting:
            batch = [self._waiting.popitem(last=False)[1]]
            while self._waiting and len(batch) < self._batch:
                if not self._may_follow_in_batch(batch[-1], next(iter(self._waiting.values()))):
                    break
                batch.append(self._waiting.popitem(last=False)[1])
            _, follows, earlier, is_tiny = batch[0]
            after, signed = self._next_turn(follows)
            files = {name: signature for save in batch for name, signature in save.files.items()}
            await self._publish(files, after, signed, earlier, is_tiny)
            if after is not None:
                await after.wait()
            signed.set()  # also if nothing was signed
        self._free += 1


class _OrderedQueue(_Queue):
    """Signs all files in order, and so that their records show it (`folders/rules/delivery/order.py`).

    Each batch gets a later millisecond. Within one, the files' times and sizes must give the order.
    """

    def _may_follow_in_batch(self, earlier: _WaitingFile, later: _WaitingFile) -> bool:
        if not all(file.is_tiny and file.earlier is None for file in (earlier, later)):
            return False
        [first], [second] = earlier.files.values(), later.files.values()
        return (first.mtime, -first.size) <= (second.mtime, -second.size)

    def _next_turn(self, follows: bool) -> tuple[trio.Event | None, trio.Event]:
        after, passed = super()._next_turn(follows=True)
        signed = trio.Event()

        async def pass_on() -> None:
            await signed.wait()
            await trio.sleep(_SIGNING_GAP)
            passed.set()

        self._nursery.start_soon(pass_on)
        return after, signed


class _OldGames:
    """Publishes files of games in batches. Their order does not matter to readers.

    Forty players can sign records much faster than a trainer can fetch their files, and a new game would wait
    behind those records. So batches slow down while `is_far_ahead`, but they never stop.
    """

    def __init__(self, nursery: trio.Nursery, publish: _Publish, is_far_ahead: Callable[[], bool]) -> None:
        self._is_far_ahead = is_far_ahead
        self._nursery = nursery
        self._publish = publish
        self._free = _TINY_BATCHES
        self._waiting: OrderedDict[str, Signature] = OrderedDict()  # the latest last
        self._turns = count(1)

    def add(self, files: Mapping[str, Signature]) -> None:
        self._waiting.update(files)
        while files and self._free:
            self._free -= 1
            self._nursery.start_soon(self._work)

    def remove(self, name: str) -> bool:
        """Drop a file whose turn has not come; return whether there was one."""
        return self._waiting.pop(name, None) is not None

    async def _work(self) -> None:
        while self._waiting:
            takes_latest = next(self._turns) % _OLDEST_TURN > 0
            batch: dict[str, Signature] = {}
            size = 0
            while self._waiting and len(batch) < _TINY_BATCH and size < _BATCH_BYTES:
                name, signature = self._waiting.popitem(last=takes_latest)
                batch[name] = signature
                size += signature.size
            await self._publish(batch, None, trio.Event(), None, True)
            with trio.move_on_after(_MAX_PAUSE):
                while self._waiting and self._is_far_ahead():
                    await trio.sleep(_PAUSE_POLL)
        self._free += 1
