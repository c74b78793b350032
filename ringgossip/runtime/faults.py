"""Fault isolation: a bug fails only the task in which it occurs.

An unexpected exception in one link, publication, folder or background task aborts only that.
Its traceback is logged, and `status` counts it. Only an exception from the protocol
core stops the peer, because the core's state may then be inconsistent.

After `pip install --upgrade`, a module that the peer imports for the first time may not fit those in memory.
That is no bug, so the log then names the upgrade.
"""

from collections.abc import Awaitable, Callable

import trio

from ringgossip._base.backoff import Backoff
from ringgossip._base.installation import replacement
from ringgossip._base.log import log
from ringgossip.errors import PeerGone

_PROTOCOL = "ringgossip.protocol."
# A failed background task restarts with exponential backoff, in seconds.
_MIN_BACKOFF, _MAX_BACKOFF = 1.0, 60.0


class Faults:
    """Logs and counts the unexpected exceptions of one peer."""

    def __init__(self) -> None:
        self.count = 0
        self.last: str | None = None
        self.replacement = ""  # what had become of the package at the last fault, if it was replaced

    def contain(self, what: str, error: Exception) -> None:
        """Log and count the `error` that aborted `what`, or re-raise it if it came from the protocol core.

        `PeerGone` is no bug: a task may wake up after the peer has closed, and before it is cancelled.
        """
        if out_of_protocol(error):
            raise error
        if not _is_from_closing(error):
            self.note(what, error)

    def note(self, what: str, error: Exception) -> None:
        """Log and count the `error` that aborted `what`. Never raises."""
        self.count += 1
        self.last = f"{what}: {first_of(error)!r}"
        self.replacement = replacement()
        if self.replacement:
            log.error("%s while this peer was running: restart the peer (%s)", self.replacement, self.last)
        else:
            log.error("a bug in ringgossip ended %s", what, exc_info=error)

    async def keep_running(self, what: str, work: Callable[[], Awaitable[None]]) -> None:
        """Run a long-lived background task, and restart it with backoff when it fails."""
        backoff = Backoff(_MIN_BACKOFF, _MAX_BACKOFF)
        while True:
            started = trio.current_time()
            try:
                await work()
                return
            except Exception as error:
                self.contain(what, error)
            if trio.current_time() > started + _MAX_BACKOFF:
                backoff.reset()
            await trio.sleep(backoff.failed())


def first_of(error: BaseException) -> BaseException:
    """Return the first exception inside any nested exception groups."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _is_from_closing(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_from_closing, error.exceptions))
    return isinstance(error, PeerGone)


def out_of_protocol(error: BaseException) -> bool:
    """Return whether `error`, or any exception in its group, passed through `ringgossip.protocol`."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(out_of_protocol, error.exceptions))
    trace = error.__traceback__
    while trace is not None:
        if trace.tb_frame.f_globals.get("__name__", "").startswith(_PROTOCOL):
            return True
        trace = trace.tb_next
    return False
