"""Feeds the wall clock and the date to the core."""

from collections.abc import Callable

import trio

from ringgossip._base.clock import wall_time
from ringgossip.protocol.core import Effect
from ringgossip.protocol.peer import PeerCore

_CALENDAR_INTERVAL = 30.0  # Poll instead of sleeping until midnight: clocks get set, and machines suspend.
_DAY = 86400


def today() -> int:
    """Return the days since 1970-01-01 UTC."""
    return int(wall_time()) // _DAY


async def watch_calendar(core: PeerCore, perform: Callable[[list[Effect]], None]) -> None:
    """Periodically pass the wall clock time and the date to the core."""
    while True:
        perform(core.clock_read(wall_time(), trio.current_time()))
        perform(core.day_changed(today(), trio.current_time()))
        await trio.sleep(_CALENDAR_INTERVAL)
