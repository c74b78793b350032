"""The interface from the network layer to the driver: the core's inputs, and performing its effects."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.extension import Extension
from ringgossip.protocol.core import Effect, LinkId
from ringgossip.wire.messages import Message


class LinkQueries(Protocol):
    """The queries of `PeerCore` that links use."""

    def hides_names(self) -> bool: ...

    def extended(self, certificate: NodeCertificate) -> NodeCertificate: ...

    def extension_of(self, certificate: NodeCertificate) -> Extension | None: ...

    def max_streams(self, peer: PeerId) -> int: ...

    def backlog(self, peer: PeerId) -> int: ...

    def can_use_relay(self, peer: PeerId) -> bool: ...

    def may_forward(self, now: float) -> float: ...

    def dial_back_reply(self, token: bytes) -> bytes: ...


class LinkInputs(Protocol):
    """The inputs of `PeerCore` that links and datagrams feed."""

    @property
    def query(self) -> LinkQueries: ...

    def extension_found(self, order: bytes, now: float) -> list[Effect]: ...

    def link_opened(
        self,
        link: LinkId,
        peer: PeerId,
        certificate: NodeCertificate,
        address: Address,
        dialled: bool,
        now: float,
    ) -> list[Effect]: ...

    def dial_failed(self, address: Address, peer: PeerId | None, reason: str, now: float) -> list[Effect]: ...

    def may_open_bulk(self, peer: PeerId, now: float) -> bool: ...

    def link_measured(self, peer: PeerId, rtt: float, now: float) -> None: ...

    def sent(self, length: int, now: float) -> list[Effect]: ...

    def bulk_opened(self, peer: PeerId, now: float) -> list[Effect]: ...

    def bulk_failed(self, peer: PeerId, reason: str, in_use: bool, now: float) -> list[Effect]: ...

    def link_broken(self, link: LinkId, reason: str, now: float) -> list[Effect]: ...

    def packet_refused(self, address: str, reason: str, now: float) -> list[Effect]: ...

    def outsider_refused(self, address: str, reason: str, now: float) -> list[Effect]: ...

    def keys_refused(self, address: str, name: str, reason: str, now: float) -> list[Effect]: ...

    def forwarded(self, length: int, now: float) -> list[Effect]: ...

    def misbehaved(self, sender: PeerId, reason: str, now: float) -> list[Effect]: ...

    def receive(
        self, message: Message, sender: PeerId, source: Address | LinkId, now: float
    ) -> list[Effect]: ...

    def body_arrives(
        self, peer: PeerId, request: int, index: int, length: int, now: float
    ) -> list[Effect]: ...

    def chunk_sent(
        self, peer: PeerId, request: int, index: int, length: int, now: float, seconds: float = 0.0
    ) -> list[Effect]: ...

    def chunk_unreadable(
        self, peer: PeerId, request: int, root: bytes, index: int, now: float
    ) -> list[Effect]: ...

    def knocked(self, peer: PeerId, request: int, reason: str, clock: int, now: float) -> list[Effect]: ...

    def chunk_stored(
        self, peer: PeerId, request: int, root: bytes, index: int, length: int, now: float
    ) -> list[Effect]: ...

    def chunk_bad(
        self, peer: PeerId, request: int, root: bytes, index: int, reason: str, now: float
    ) -> list[Effect]: ...

    def base_lost(self, peer: PeerId, request: int, root: bytes, index: int, now: float) -> list[Effect]: ...

    def chunk_unstored(
        self, peer: PeerId, request: int, root: bytes, index: int, reason: str, now: float
    ) -> list[Effect]: ...


class CoreHost(Protocol):
    """The driver, which owns the core, feeds it inputs and performs its effects."""

    @property
    def core(self) -> LinkInputs: ...

    @property
    def counters(self) -> dict[str, int]: ...

    def perform(self, effects: Sequence[Effect]) -> None:
        """Perform effects in order, then reschedule the core's next wakeup."""
        ...

    def together(self) -> AbstractContextManager[None]:
        """Return a context that batches the messages performed in it; do not `await` inside."""
        ...

    def count(self, name: str, amount: int = 1) -> None:
        """Add to a counter that `status` shows."""
        ...

    def contain(self, what: str, error: Exception) -> None:
        """Log and count an exception that ended `what`; re-raise it if it came from the core."""
        ...
