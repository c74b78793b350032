"""The call `stop` of a standalone peer's control socket.

It has the effect of SIGTERM, and also works where a signal does not, such as from another container. The
control socket closes before the store and the ports do. A caller who got the answer then might start the next
peer too early, so each caller's connection is kept, and answered once the peer has closed.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import trio

from ringgossip.service.calls import Conversation, Handler
from ringgossip.wire.control import pack

if TYPE_CHECKING:
    from ringgossip.node.peer import Peer

_SEND_TIMEOUT = 1.0  # seconds


class StopRequests:
    """The callers that wait for this peer to stop."""

    def __init__(self, request_stop: Callable[[], None]) -> None:
        self._request_stop = request_stop
        self._callers: list[trio.socket.SocketType] = []

    @property
    def calls(self) -> Mapping[str, Handler]:
        """The control socket calls that this class handles."""
        return {"stop": Handler(self._stop, waits=True)}

    async def _stop(self, peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> None:
        self._callers.append(talk.socket.dup())
        self._request_stop()
        await trio.sleep_forever()  # The caller gets keepalives until the control socket closes.

    async def answer(self, report: Mapping[str, Any]) -> None:
        """Send `report` to all callers, and hang up. Call it after the peer has closed."""
        line = pack({"result": report})
        while self._callers:
            # A caller may have been interrupted, or suspended with Ctrl-Z.
            with (
                self._callers.pop() as caller,
                suppress(trio.BrokenResourceError, OSError),
                trio.move_on_after(_SEND_TIMEOUT),
            ):
                await trio.SocketStream(caller).send_all(line)
