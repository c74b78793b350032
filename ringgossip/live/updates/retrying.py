"""Apply an update as soon as its reader closes the database.

Without room for a second copy, a replica is updated in place, which no program may have open meanwhile. The
download then fails, and its retries back off to minutes. So the replica is polled until it is free.
"""

from functools import partial
from typing import Final

import trio

from ringgossip._base.polling import next_tick
from ringgossip.live.host import Host

_POLL_SECONDS: Final = 0.2
_IDLE_SECONDS: Final = 1.0


async def retry_when_closed(engine: Host) -> None:
    """Retry the updates whose readers have gone, until cancelled."""
    core, store = engine.core, engine.store
    while True:
        waiting = [record for _, record, _ in core.query.refused_downloads() if store.is_kept_open(record)]
        if not waiting:
            await next_tick(_IDLE_SECONDS)
            continue
        for key in await engine.pools.updaters.call(partial(store.take_closed, waiting)):
            engine.perform(core.replica_closed(key, trio.current_time()))
        await trio.sleep(_POLL_SECONDS)
