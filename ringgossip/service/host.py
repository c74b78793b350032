"""A peer in this very process with its doors open: its control socket and, if asked for, its pages over HTTP.

`ringgossip peer` is this and nothing else; so is the process that serves a
program in which a peer is embedded (`embedded/serving.py`).
"""

import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import trio

from ringgossip.config import PeerConfig
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from ringgossip.service.calls import CALLS
from ringgossip.service.control_socket import Attachments, control_socket, standalone
from ringgossip.service.health import Watch


@asynccontextmanager
async def open_peer(
    config: PeerConfig | str | Path, *, embedded: bool = True, attachments: Attachments | None = None
) -> AsyncIterator[Peer]:
    """Run a peer while the block runs; `config` is a `PeerConfig` or the path of a node.yaml.

    `embedded`: it lives in a program that may stall now and then, and tells
    others to be patient. `attachments`: for whom it runs; None: for itself, whoever uses it too.
    Raises `ConfigError`, `CredentialsError`, `StoreError` or `OperationFailed`,
    one line each; at the block's end the peer leaves.
    """
    try:
        async with AsyncExitStack() as stack:
            peer = await stack.enter_async_context(open_runtime_peer(config, embedded=embedded))
            watch = Watch(peer)
            nursery = await stack.enter_async_context(trio.open_nursery())
            stack.callback(nursery.cancel_scope.cancel)
            await nursery.start(watch.run)
            peer.judge = watch.health
            nursery.start_soon(watch.report)
            calls = {**CALLS, **(attachments or standalone()).calls}
            await stack.enter_async_context(control_socket(peer, peer.config.data, nursery, calls))
            if peer.config.status is not None:
                from ringgossip.service.http import serving_pages
                from ringgossip.service.pages import pages_of

                await stack.enter_async_context(
                    serving_pages(
                        peer.config.status,
                        pages_of(peer, watch),
                        nursery,
                        peer.note_fault,
                        names=peer.config.status_names,
                        outside=_names_outside(peer.config),
                        warn=peer.warn,
                    )
                )
            if peer.contents.port is not None:
                from ringgossip.service.https import HttpsFiles

                peer.contents.port.serve = HttpsFiles(peer.contents, peer.contents.port).serve
            yield peer
    except BaseExceptionGroup as group:
        # The nursery is ours alone: whoever opened a peer sees their own exception.
        if len(group.exceptions) == 1:
            raise group.exceptions[0] from group.exceptions[0].__cause__
        raise


def _names_outside(config: PeerConfig) -> list[str]:
    """Return what other machines call this one, as far as its configuration and its system say."""
    addresses = [config.status] if config.status is not None else []
    hosts = [address.host for address in (*addresses, *config.advertise)]
    return [*hosts, config.node, socket.gethostname()]
