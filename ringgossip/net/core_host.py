"""The interface from the network layer to the driver: the core's inputs, and performing its effects."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Protocol

from ringgossip.protocol.core import Effect

if TYPE_CHECKING:
    from ringgossip.protocol.peer import PeerCore


class CoreHost(Protocol):
    """The driver, which owns the core, feeds it inputs and performs its effects."""

    @property
    def core(self) -> "PeerCore": ...

    @property
    def counters(self) -> dict[str, int]: ...

    def perform(self, effects: Sequence[Effect]) -> None:
        """Perform effects in order, then reschedule the core's next wakeup."""

    def together(self) -> AbstractContextManager[None]:
        """Return a context that batches the messages performed in it; do not `await` inside."""

    def count(self, name: str, amount: int = 1) -> None:
        """Add to a counter that `status` shows."""

    def contain(self, what: str, error: Exception) -> None:
        """Log and count an exception that ended `what`; re-raise it if it came from the core."""
