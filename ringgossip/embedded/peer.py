"""The public API of an embedded peer: `open_peer`, `run_peer`, and the objects that they yield.

The peer runs in its own process. Programs on one machine that open the same data
folder share one peer, which stops when the last of them detaches.

`Peer` (trio and asyncio) and `BackgroundPeer` (blocking) inherit their methods from `api/verbs.py`.
Queries that the peer can answer immediately are synchronous in both, and take a fraction of a
millisecond. Their answers reflect every call that has completed.
"""

import os
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from functools import cached_property, partial
from pathlib import Path
from typing import Any, cast

from ringgossip.api.client import Client
from ringgossip.api.client import Listener as ClientListener
from ringgossip.api.connection import Broken, PeerNotRunning
from ringgossip.api.declaring import Awaiting, Call
from ringgossip.api.verbs import Verbs
from ringgossip.config import PeerConfig, load_config
from ringgossip.config.environment import token_in_environment
from ringgossip.embedded import container
from ringgossip.embedded.attachment import Attachment
from ringgossip.embedded.loops import cancellable, converse, in_thread, readable
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.events import Event
from ringgossip.identity import Address


class _Embedded(Verbs):
    """Base class of `Peer` and `BackgroundPeer`."""

    def __init__(self, attachment: Attachment) -> None:
        self._attachment = attachment

    def __reduce__(self) -> tuple[type[Client], tuple[str]]:
        """Arrive in another process, such as a pool's worker, as a client of the data folder."""
        return Client, (self._attachment.data,)

    def __copy__(self) -> _Embedded:
        """Stay a peer within this process; `copy` would otherwise use `__reduce__`."""
        return type(self)(self._attachment)

    @property
    def name(self) -> str:
        """This node's name."""
        return str(self._attachment.about["name"])

    @property
    def address(self) -> Address:
        """The address on which the peer listens, for both TCP and UDP."""
        return Address.parse(self._attachment.about["address"])

    @cached_property
    def config(self) -> PeerConfig:
        """The configuration with which this peer started."""
        return self._attachment.settings()

    @property
    def data(self) -> Path:
        """The data folder."""
        return Path(self._attachment.data)

    def finish_first(self, work: Future[Any]) -> None:
        """Delay the peer's shutdown until `work` is done."""
        self._attachment.finish_first(work)

    @property
    def closed(self) -> bool:
        """Whether the peer was closed or has stopped."""
        attachment = self._attachment
        return attachment.closed or attachment.peer_closed or bool(attachment.stop_reason)

    def _call(self, call: Call) -> Any:
        return self._alive(lambda: self._attachment.client._call(call))

    def _alive[T](self, work: Callable[[], T]) -> T:
        """Run `work`. If the peer has died, restart it and retry once."""
        generation = self._attachment.generation
        try:
            try:
                return work()
            except PeerNotRunning:
                self._attachment.restart(generation)
                return work()
        except Broken as error:
            raise self._attachment.explain(error) from None


class BackgroundPeer(_Embedded):
    """An embedded peer with blocking methods that any thread may call."""

    def listen(self, timeout: float | None = None, *, opening: bool = False) -> ClientListener:
        """Return an iterator over future events; see `Client.listen`."""
        listener = self._alive(lambda: self._attachment.client.listen(timeout, opening=opening))
        listener.explain = self._attachment.explain
        return listener

    def close(self) -> None:
        """Leave the cluster and stop."""
        self._attachment.close_peer()


class Peer(_Embedded, Awaiting):
    """An embedded peer, for trio and asyncio."""

    def blocking(self) -> BackgroundPeer:
        """Return a view of this peer with blocking methods, for use in other threads."""
        return BackgroundPeer(self._attachment)

    async def _await(self, call: Call) -> Any:
        generation = self._attachment.generation
        try:
            try:
                return await converse(self._attachment.client, call)
            except PeerNotRunning:
                await in_thread(partial(self._attachment.restart, generation), shielded=True)
                return await converse(self._attachment.client, call)
        except Broken as error:
            raise await in_thread(partial(self._attachment.explain, error)) from None

    @asynccontextmanager
    async def listen(self, *, opening: bool = False) -> AsyncIterator[Listener]:
        """Iterate over future events. A slow listener loses the oldest ones and gets an event with the count.

        With `opening`, also yield the events emitted during startup, if the peer has only just started.
        """
        with await in_thread(partial(self.blocking().listen, opening=opening), shielded=True) as listener:
            yield Listener(listener, self._attachment)

    async def close(self, graceful: bool = True) -> None:
        """Leave the cluster and stop: within 2 seconds if `graceful`, otherwise immediately."""
        await in_thread(lambda: self._attachment.close_peer(graceful), shielded=True)


class Listener:
    """An async iterator of events. It ends when the peer stops."""

    def __init__(self, listener: ClientListener, attachment: Attachment) -> None:
        self._listener = listener
        self._attachment = attachment

    def __aiter__(self) -> Listener:
        return self

    async def __anext__(self) -> Event:
        while True:
            try:
                event = self._listener.next_here()
            except StopIteration:
                raise StopAsyncIteration from None
            if event is not None:
                return event
            await readable(self._listener)
            try:
                self._listener.fill()
            except Broken as error:
                raise await in_thread(partial(self._attachment.explain, error)) from None

    def close(self) -> None:
        """Stop listening, and wake any task that is waiting for an event."""
        self._listener.hang_up()


# --- opening a peer -------------------------------------------------------------------------------

__all__ = ["BackgroundPeer", "Peer", "open_peer", "run_in_thread", "run_peer"]


@asynccontextmanager
async def open_peer(
    config: PeerConfig | str | Path | None = None, *, join: str | None = None, embedded: bool = True
) -> AsyncIterator[Peer]:
    """Run a peer for the duration of the block, under trio or asyncio. On exit it leaves the cluster.

    `config` is a `PeerConfig` or the path of a node.yaml; the default is the configuration that `ringgossip
    peer` would use here. `join` is a token or `@FILE`, and defaults to RINGGOSSIP_JOIN. With `embedded=False`
    the peer runs in this process, which suits trio programs that do nothing else.

    Raises `ConfigError`, `CredentialsError`, `StoreError`, `UsageError` or `OperationFailed`, each with a
    one-line message. If the peer stops on an error, the block is cancelled and the error is raised.
    """
    where, token = _locate(config, join)
    if not embedded:
        from ringgossip.node.joining import Joining
        from ringgossip.service import host

        settings = where if isinstance(where, PeerConfig) else Joining(token, where).load(load_config)
        async with host.open_peer(settings, embedded=False) as peer:
            try:
                yield cast(Peer, peer)  # It implements every verb; `tests/api/` checks the signatures.
            finally:
                await peer.hand_over()
        return
    async with cancellable() as cancel:
        attachment = Attachment(where, token, cancel)
        try:
            await in_thread(attachment.open, shielded=True)
            container.hand_over_at_sigterm(attachment)
            yield Peer(attachment)
        finally:
            try:
                await in_thread(attachment.close, shielded=True)
            finally:
                container.forget(attachment)
    _raise_stop_reason(attachment)


@contextmanager
def run_peer(
    config: PeerConfig | str | Path | None = None, *, join: str | None = None
) -> Iterator[BackgroundPeer]:
    """Run a peer for the duration of the block, with blocking methods that any thread may call.

    Arguments and errors are as for `open_peer`. If the peer stops on an error, that error is raised when the
    block exits.
    """
    attachment = Attachment(*_locate(config, join))
    try:
        attachment.open()
        container.hand_over_at_sigterm(attachment)
        yield BackgroundPeer(attachment)
    finally:
        attachment.close()
        container.forget(attachment)
    _raise_stop_reason(attachment)


run_in_thread = run_peer  # The manual shows this name too.


def _locate(config: PeerConfig | str | Path | None, join: str | None) -> tuple[PeerConfig | Path | None, str]:
    """Resolve the configuration and the join token (empty if none) from the arguments and the environment."""
    if isinstance(config, PeerConfig):
        if join is not None:
            raise UsageError(
                "a PeerConfig has its own credentials, so it cannot use a token: pass a node.yaml or None"
            )
        return config, ""
    config = config or os.environ.get("RINGGOSSIP_CONFIG") or None
    return None if config is None else Path(config), join.strip() if join else token_in_environment()


def _raise_stop_reason(attachment: Attachment) -> None:
    if attachment.stop_reason:
        raise OperationFailed(attachment.stop_reason)
