"""Run a peer in this process, with its control socket and, if configured, its status and HTTPS ports.

Both `ringgossip peer` and the process of an embedded peer (`embedded/serving.py`) use this.
"""

import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import trio

from ringgossip.config import PeerConfig, load_config
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from ringgossip.service.attachments import Attachments, standalone
from ringgossip.service.calls import CALLS, Handler
from ringgossip.service.control_socket import control_socket


@asynccontextmanager
async def open_peer(
    config: PeerConfig | str | Path,
    *,
    embedded: bool = True,
    attachments: Attachments | None = None,
    more_calls: Mapping[str, Handler] = {},
) -> AsyncIterator[Peer]:
    """Run a peer for the duration of the block; on exit it leaves the cluster.

    `config` is a `PeerConfig` or the path of a node.yaml. `embedded` means that the peer shares its process
    with a program that may stall, so it asks other members for a longer failure detection timeout.
    `attachments` tracks the programs that keep the peer alive; None means a standalone peer. The control
    socket also serves `more_calls`.

    Raises `ConfigError`, `CredentialsError`, `StoreError` or `OperationFailed`, each with a one-line message.
    """
    try:
        async with AsyncExitStack() as stack:
            config = config if isinstance(config, PeerConfig) else load_config(Path(config))
            port = None
            if config.status is not None:
                from ringgossip.service.http import status_port

                # Bind first: a peer that fails after it has joined would stay in the cluster as a lost node.
                port = await stack.enter_async_context(status_port(config.status))
            peer = await stack.enter_async_context(open_runtime_peer(config, embedded=embedded))
            nursery = await stack.enter_async_context(trio.open_nursery())
            stack.callback(nursery.cancel_scope.cancel)
            calls = {**CALLS, **(attachments or standalone()).calls, **more_calls}
            await stack.enter_async_context(control_socket(peer, peer.config.data, nursery, calls))
            if port is not None:
                from ringgossip.service.http import serving_pages
                from ringgossip.service.pages import pages_of

                await stack.enter_async_context(
                    serving_pages(
                        port,
                        pages_of(peer),
                        nursery,
                        peer.note_fault,
                        names=peer.config.status_names,
                        outside=_external_names(peer.config),
                        warn=peer.monitor.warn,
                    )
                )
            if peer.contents.port is not None:
                from ringgossip.service.https import HttpsFiles

                peer.contents.port.serve = HttpsFiles(peer.contents, peer.contents.port).serve
            yield peer
    except BaseExceptionGroup as group:
        # The nursery is an implementation detail: give the caller the plain exception.
        if len(group.exceptions) == 1:
            raise group.exceptions[0] from group.exceptions[0].__cause__
        raise


def _external_names(config: PeerConfig) -> list[str]:
    """Return the host names that other machines may use for this one, from the configuration and the OS."""
    addresses = [config.status] if config.status is not None else []
    hosts = [address.host for address in (*addresses, *config.advertise)]
    return [*hosts, config.node, socket.gethostname()]
