"""The requests that the core has yet to answer. A ticket ties each answer to its request."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from typing import Any

import trio

from ringgossip.errors import PeerGone, RinggossipError


@dataclass
class Reply:
    """The future answer to one request."""

    ticket: int
    on_answer: Callable[[Any], None] | None
    done: trio.Event = field(default_factory=trio.Event)
    result: Any = None

    async def wait(self) -> Any:
        """Return the answer, or raise it if it is an error. Raises `PeerGone` if the peer stops first."""
        await self.done.wait()
        if isinstance(self.result, RinggossipError):
            raise self.result
        return self.result


class PendingRequests:
    """Hands out tickets, and passes each answer to the caller that holds its ticket."""

    def __init__(self) -> None:
        self._tickets = count(1)
        self._replies: dict[int, Reply] = {}
        self._closed = False

    def add(self, on_answer: Callable[[Any], None] | None = None) -> int:
        """Return a new ticket. `on_answer` gets its answer, even after the caller has stopped waiting."""
        ticket = next(self._tickets)
        self._replies[ticket] = Reply(ticket, on_answer)
        return ticket

    @contextmanager
    def expect(self) -> Iterator[Reply]:
        """Yield the reply to a new ticket. An answer that arrives after this block is dropped."""
        if self._closed:
            raise PeerGone("this peer was closed")
        ticket = self.add()
        try:
            yield self._replies[ticket]
        finally:
            self._replies.pop(ticket, None)

    def answer(self, ticket: int, result: object) -> None:
        """End a request with the core's answer."""
        if (reply := self._replies.pop(ticket, None)) is not None:
            reply.result = result
            reply.done.set()
            if reply.on_answer is not None:
                reply.on_answer(result)

    def close(self) -> None:
        """Fail every `Reply.wait`, and every later `expect`."""
        self._closed = True
        for reply in self._replies.values():
            reply.result = PeerGone("this peer was closed")
            reply.done.set()
