"""Queue the finished files of a shared folder for publication, in order.

Files that finish in one scan are read concurrently, but signed in the order of their modification times; with
`as:`, they go one at a time. Tiny files go in batches through a queue of their own, so that they never wait
behind large ones. The files of a save are one batch. The first pass over a large database has its own queue
too, which leaves some of the folder's threads to new games.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping

import trio

from ringgossip._base.signature import Signature
from ringgossip.content.chunks import TINY_BYTES
from ringgossip.folders.mirror.save import Batch
from ringgossip.folders.sharing.settling import Settling
from ringgossip.storage.snapshots.helper import is_large

_MAX_PUBLICATIONS = 8  # Most publications in progress at once; more than the store has threads.
FIRST_PASSES = 3  # Most large databases that are read for the first time at once.
_TINY_BATCH = 64  # Most tiny files that are published in one batch.
_TINY_BATCHES = 2  # Concurrent batches of tiny files: one is read while the other waits for the disk.


# For the files of one save: the names of those that have left before. Otherwise None.
_Earlier = Collection[str] | None
_Publish = Callable[[Mapping[str, Signature], trio.Event | None, trio.Event, _Earlier], Awaitable[None]]


def is_tiny(settling: Settling, name: str, signature: Signature) -> bool:
    """Return whether a file may be published in a batch with others."""
    share = settling.share
    return not (settling.is_database(name) or share.as_ or share.has_folders) and signature.size <= TINY_BYTES


class Backlog:
    """The files of one `share:` entry that wait for publication."""

    def __init__(self, settling: Settling, nursery: trio.Nursery, publish: _Publish) -> None:
        self._settling = settling
        self._usual = _Queue(nursery, publish, 1 if settling.share.as_ else _MAX_PUBLICATIONS, 1)
        self._databases = _Queue(nursery, publish, _MAX_PUBLICATIONS, 1)
        self._first_passes = _Queue(nursery, publish, FIRST_PASSES, 1)
        self._tiny = _Queue(nursery, publish, _TINY_BATCHES, _TINY_BATCH)

    def add(self, batches: list[Batch]) -> None:
        """Queue the finished saves of one scan. Each is signed after the one before it in its queue."""
        begun: set[_Queue] = set()
        for names, earlier, left_at in batches:
            files = {name: self._settling.seen[name].signature for name in names}
            for name in names:
                self._settling.seen[name].busy = True
                self._settling.seen[name].left_at = left_at
            first, *others = names
            is_save = bool(others or earlier)
            queue = (
                self._tiny if not is_save and is_tiny(self._settling, first, files[first]) else self._usual
            )
            if self._settling.is_database(first):
                is_first_pass = self._settling.seen[first].done is None and is_large(files[first].size)
                (self._first_passes if is_first_pass else self._databases).add(files, False, None)
            else:
                queue.add(files, queue in begun, earlier if is_save else None)
                begun.add(queue)


class _Queue:
    """A publication queue with a bounded number of tasks: a task each for 20,000 files would take 100 MB."""

    def __init__(self, nursery: trio.Nursery, publish: _Publish, tasks: int, batch: int) -> None:
        self._batch = batch
        self._nursery = nursery
        self._publish = publish
        self._free = tasks
        self._waiting: deque[tuple[Mapping[str, Signature], bool, _Earlier]] = deque()
        self._signed: trio.Event | None = None  # of the batch that began last

    def add(self, files: Mapping[str, Signature], follows: bool, earlier: _Earlier) -> None:
        self._waiting.append((files, follows, earlier))
        if self._free:
            self._free -= 1
            self._nursery.start_soon(self._work)

    async def _work(self) -> None:
        while self._waiting:
            batch = [self._waiting.popleft() for _ in range(min(self._batch, len(self._waiting)))]
            _, follows, earlier = batch[0]
            after = self._signed if follows else None
            signed = self._signed = trio.Event()
            files = {name: signature for save, _, _ in batch for name, signature in save.items()}
            await self._publish(files, after, signed, earlier)
            signed.set()  # also if nothing was signed
        self._free += 1
