"""Keep delivered links from following a replica when the file of a new data folder takes its place."""

import math
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed
from ringgossip.folders.delivery.destination import Destination
from ringgossip.games.succession.succession import Succession
from ringgossip.runtime.engine import Engine

_HANDOVER_SECONDS: Final = 60.0  # A delivery folder that hangs must not block a download for ever.


class Handovers:
    """Holds up the end of such a download until the links lead to the earlier file's new path."""

    def __init__(
        self, engine: Engine, succession: Succession, all_: Callable[[], Collection[Destination]]
    ) -> None:
        self._engine = engine
        self._succession = succession
        self._all = all_
        send, self._handovers = trio.open_memory_channel[tuple[Record, Record, Callable[[], None]]](math.inf)
        engine.before_new_file = lambda *handover: send.send_nowait(handover)

    async def run(self) -> None:
        """Hand replicas over until cancelled."""

        async def hand_over(earlier: Record, heir: Record, resume: Callable[[], None]) -> None:
            remainder = await self._succession.save_changed(earlier, heir)
            with trio.move_on_after(_HANDOVER_SECONDS), suppress(OSError, OperationFailed):
                if self._all():
                    await self._engine.pools.chores.call(partial(self._engine.store.name_as_kept, earlier))
                for destination in self._all():
                    for key in filter(None, (earlier.key, remainder)):
                        await destination.fix_links(key)
            resume()

        async with trio.open_nursery() as nursery:
            async for handover in self._handovers:
                nursery.start_soon(hand_over, *handover)
