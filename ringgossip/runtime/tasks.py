"""Helpers for trio tasks: long loops that let others run, and waits that compete."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import trio

_PER_TURN: Final = 250  # items that are handled before other tasks run


class InTurns[T]:
    """Iterates, and lets other tasks run in between. Without that, the members would take us for lost."""

    def __init__(self, items: Iterable[T]) -> None:
        self._items = enumerate(items, 1)

    def __aiter__(self) -> InTurns[T]:
        return self

    async def __anext__(self) -> T:
        for number, item in self._items:
            if number % _PER_TURN == 0:
                await trio.lowlevel.checkpoint()
            return item
        raise StopAsyncIteration


async def first_result[T](*waits: Callable[[], Awaitable[T]]) -> T:
    """Run these waits side by side; return the result of the first that ends, or raise its error."""
    outcomes: list[T | Exception] = []

    async def compete(wait: Callable[[], Awaitable[T]]) -> None:
        try:
            outcomes.append(await wait())
        except Exception as error:  # The nursery would wrap it in a group.
            outcomes.append(error)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for wait in waits:
            nursery.start_soon(compete, wait)
    if isinstance(outcomes[0], Exception):
        raise outcomes[0]
    return outcomes[0]
