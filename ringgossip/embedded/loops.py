"""Helpers that hide the differences between trio and asyncio."""

import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from math import inf
from typing import Any, Protocol

from ringgossip.api.client import Client
from ringgossip.api.declaring import Call
from ringgossip.errors import TimedOut


class _HasDescriptor(Protocol):
    def fileno(self) -> int: ...


def in_trio() -> bool:
    """Return whether the caller runs under trio rather than asyncio, without importing either."""
    trio = sys.modules.get("trio")
    return trio is not None and bool(trio.lowlevel.in_trio_task())


async def sleep(seconds: float) -> None:
    """Sleep under trio or asyncio."""
    await sys.modules["trio" if in_trio() else "asyncio"].sleep(seconds)


async def readable(connection: _HasDescriptor, timeout: float = inf) -> bool:
    """Wait until `connection` is readable; return False after `timeout` seconds."""
    if in_trio():
        import trio

        with trio.move_on_after(timeout) as scope:
            await trio.lowlevel.wait_readable(connection.fileno())
        return not scope.cancelled_caught
    import asyncio

    loop, descriptor = asyncio.get_running_loop(), connection.fileno()
    ready = loop.create_future()

    def wake() -> None:
        if not ready.done():
            ready.set_result(None)

    loop.add_reader(descriptor, wake)
    try:
        await asyncio.wait([ready], timeout=None if timeout == inf else timeout)
    finally:
        loop.remove_reader(descriptor)
    return ready.done()


async def converse(client: Client, call: Call, timeout: float = inf) -> Any:
    """Make a call without blocking the loop; raise `TimedOut` after `timeout` seconds of silence."""
    conversation = client.converse(call)
    try:
        while True:
            connection = next(conversation)
            # Check once more: the program itself may have blocked its loop for that long.
            if not await readable(connection, timeout) and not await readable(connection, 1.0):
                raise TimedOut(f"the peer on {client.data} has not answered for {timeout:g} s: is it paused?")
    except StopIteration as done:
        return done.value
    finally:
        conversation.close()


async def in_thread[T](work: Callable[[], T], *, shielded: bool = False) -> T:
    """Run blocking `work` in a thread. With `shielded`, wait for it even if the task is cancelled."""
    if in_trio():
        import trio

        with trio.CancelScope(shield=shielded):
            return await trio.to_thread.run_sync(work, abandon_on_cancel=not shielded)
    import asyncio

    if not shielded:
        return await asyncio.to_thread(work)
    running = asyncio.ensure_future(asyncio.to_thread(work))
    cancelled: asyncio.CancelledError | None = None
    while not running.done():
        try:
            await asyncio.wait([running])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled from running.exception()
    return running.result()


@asynccontextmanager
async def cancellable() -> AsyncIterator[Callable[[], None]]:
    """Yield a thread-safe function that cancels the `async with` block. The cancellation is not re-raised."""
    if in_trio():
        import trio

        token = trio.lowlevel.current_trio_token()
        with trio.CancelScope() as scope:
            yield lambda: token.run_sync_soon(scope.cancel)
        return
    import asyncio

    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    running, requested, before = True, False, task.cancelling()

    def cancel() -> None:
        nonlocal requested
        if running and not requested:
            requested = True
            task.cancel()

    def cancel_soon() -> None:
        loop.call_soon_threadsafe(cancel)

    try:
        yield cancel_soon
    except asyncio.CancelledError:
        # As in `asyncio.timeout`: re-raise if other code has cancelled the task too.
        if not requested or task.uncancel() > before:
            raise
    finally:
        running = False
