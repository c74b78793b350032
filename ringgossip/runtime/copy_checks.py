"""Check for the core, and for callers, whether one of our copies is intact."""

from contextlib import suppress
from functools import partial
from threading import Event

import trio

from ringgossip._base.text import printable
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed, StoreError
from ringgossip.net.thread_pools import ThreadPools
from ringgossip.protocol.core import CheckCopy
from ringgossip.runtime.disk_effects import DiskHost
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import ChunkChanged, ChunkMissing

_HASHED_AT_ONCE = 1 << 25  # Bytes hashed in one step. This is a multiple of every chunk size.


class CopyChecks:
    """Performs `CheckCopy`."""

    def __init__(self, host: DiskHost, store: Store, pools: ThreadPools) -> None:
        self._host = host
        self._store = store
        self._pools = pools
        self.stop = Event()  # interrupts the comparisons of games when the peer stops

    async def verify(self, record: Record, deadline: float) -> bool:
        """Return whether our copy has the published bytes; False also if hashing it outlasts `deadline`."""
        step = partial(self._store.verify, record, _HASHED_AT_ONCE)
        while (intact := await self._pools.readers.call(step)) is None:
            if trio.current_time() >= deadline:
                return False
        if not intact and self._store.is_users_file(record):
            # Our copy was the user's own file, which has been deleted. Report that to the core now, so that
            # the caller's request downloads the artifact from another node.
            self._host.perform(self._host.core.source_deleted(record, trio.current_time()))
        return intact

    async def rehash_users_file(self, record: Record) -> None:
        """Hash the user's file that is our copy, which `verify` does not. A mismatch starts a repair."""
        if not self._store.is_users_file(record):
            return
        await self._pools.readers.call(partial(self._store.reopen, record))
        chunk: int | None = 0
        with suppress(StoreError):
            while chunk is not None:
                chunk = await self._pools.readers.call(
                    partial(self._store.rehash, record, chunk, _HASHED_AT_ONCE)
                )

    async def make_whole(self, record: Record) -> None:
        """Restore the file of a version from the history, or keep it whole. Raises `StoreError`."""
        if self._store.packing.request(record):
            await self._pools.copiers.call(partial(self._store.packing.make_whole, record))

    async def check(self, effect: CheckCopy) -> None:
        """Verify a copy that a request is about to return."""
        result: bool | OperationFailed
        try:
            await self.make_whole(effect.record)
            result = await self.verify(effect.record, trio.current_time() + effect.seconds)
            if result and self._store.path_of(effect.record) is None:
                await self._pools.copiers.call(partial(self._store.overlays.expand, effect.record))
        except ChunkChanged, ChunkMissing:
            result = False  # Its delta is damaged. The request goes on, and downloads the version.
        except (OperationFailed, OSError) as error:
            result = OperationFailed(
                f"{effect.record.key.text} cannot be checked: {printable(str(error))[:300]}"
            )
        self._host.perform(self._host.core.copy_checked(effect.ticket, result, trio.current_time()))
