"""Run an embedded peer until no program is attached to it any more.

This runs in the process that `attachment.py` starts. On the socket to its parent it
answers once: where the data folder is, or why there is no peer. Everything else
goes over the control socket, as with every peer.
"""

import contextlib
import fcntl
import os
import pickle
import signal
import socket
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from ringgossip.client.connection import Connection, who_has
from ringgossip.config import PeerConfig, load_config
from ringgossip.config.loading import load_config_apart
from ringgossip.errors import ConfigError, OperationFailed, PeerGone, RinggossipError
from ringgossip.log import log
from ringgossip.node.joining import Joining
from ringgossip.scheduling import tune_for_peer
from ringgossip.service.control_socket import Attachments, LogRecords
from ringgossip.service.host import open_peer
from ringgossip.wire.control import pack, pack_error

if TYPE_CHECKING:
    from ringgossip.node.peer import Peer


_PATIENCE = 60.0  # seconds that the previous peer on this folder may take to drain and end
_LOOK = 0.05


def serve(
    order: Mapping[str, Any],
    parent: socket.socket,
    begun: Callable[[], PeerConfig] | None = None,
    *,
    own_process: bool = True,
) -> None:
    """Run the peer that `order` describes; `parent` is a socket to the program that wants it.

    `begun` returns the configuration if it is being read already. Without `own_process` this
    is a thread of that program, and its signals and its log are left alone.
    """
    records = _collect_log(order["level"]) if own_process else None
    attachments, turn = Attachments(records, order["version"]), ExitStack()
    try:
        settings, load = _settings(order, begun, own_process)
        _wait_for_turn(settings, turn)
        if _is_served(settings.data):
            _answer(parent, _opened(settings, joined=True))
            return
        if own_process:
            _leave_core_of_parent()
            tune_for_peer()
        trio.run(_live, settings, load, order, parent, attachments, own_process, turn)
    except RinggossipError as error:
        _refuse(parent, records, error)
    except Exception as error:
        log.exception("a bug of ringgossip stopped the embedded peer")
        _refuse(parent, records, OperationFailed(f"a bug of ringgossip stopped the embedded peer: {error!r}"))
    finally:
        turn.close()
        attachments.end()


def _settings(
    order: Mapping[str, Any], begun: Callable[[], PeerConfig] | None, own_process: bool
) -> tuple[PeerConfig, Callable[[], PeerConfig] | None]:
    """Return the configuration, and what reads it again, unless the program has made it."""
    if order["settings"]:
        return pickle.loads(b64decode(order["settings"])), None
    joining = Joining(order["token"], Path(order["config"]) if order["config"] else None)
    load = partial(joining.load, load_config)
    if begun is not None:
        with contextlib.suppress(ConfigError):  # perhaps a token let this machine in before
            return begun(), load
    # Only a process of its own has no threads yet, and may fork to read it.
    return joining.load(load_config_apart if own_process else load_config), load


def _opened(settings: PeerConfig, joined: bool) -> Mapping[str, Any]:
    """Return the answer that there is a peer; `joined`: another process runs it."""
    data, packed = str(settings.data.absolute()), b64encode(pickle.dumps(settings)).decode()
    return {"result": {"data": data, "joined": joined, "settings": packed}}


def _collect_log(level: int) -> LogRecords:
    records = LogRecords()
    log.addHandler(records)
    log.setLevel(level)
    log.propagate = False
    return records


def _refuse(parent: socket.socket, records: LogRecords | None, error: RinggossipError) -> None:
    """Tell the parent why there is no peer. It does not listen any more if there was one."""
    while records is not None and (some := records.take()):
        _answer(parent, {"part": some})
    _answer(parent, {"error": pack_error(error)})


def _answer(parent: socket.socket, message: Mapping[str, Any]) -> None:
    with contextlib.suppress(OSError):
        parent.sendall(pack(message))


def _leave_core_of_parent() -> None:
    """Use the other cores if our parent was bound to a single one: workers often are, each to its own.

    A choice of several cores holds for us too.
    """
    with contextlib.suppress(AttributeError, OSError):
        bound = os.sched_getaffinity(0)
        if len(bound) == 1:
            os.sched_setaffinity(0, set(range(os.cpu_count() or 1)) - bound)


# --- one peer for many programs ---------------------------------------------------------


def _wait_for_turn(settings: PeerConfig, turn: ExitStack) -> None:
    """Wait until nobody else is opening this peer; the next one waits until `turn` is closed.

    The lock is on the folder of credentials, since the data folder need not exist yet.
    """
    # If that folder is missing, opening the peer says so in better words.
    with contextlib.suppress(OSError):
        folder = os.open(settings.credentials, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        turn.callback(os.close, folder)
        fcntl.flock(folder, fcntl.LOCK_EX)


def _is_served(data: Path) -> bool:
    """Return whether a peer answers here; wait for one that is starting or ending."""
    folder, end = str(data.absolute()), time.monotonic() + _PATIENCE
    while True:
        try:
            Connection(folder).close()
            return True
        except PeerGone:
            if not who_has(folder) or time.monotonic() > end:
                return False
        time.sleep(_LOOK)


# --- the peer's life --------------------------------------------------------------------


async def _live(
    settings: PeerConfig,
    load: Callable[[], PeerConfig] | None,
    order: Mapping[str, Any],
    parent: socket.socket,
    attachments: Attachments,
    own_process: bool,
    turn: ExitStack,
) -> None:
    attachments.attach(order["program"])
    async with open_peer(settings, embedded=not own_process, attachments=attachments) as peer:
        turn.close()
        _answer(parent, _opened(settings, joined=False))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_wait_for_parent, parent, attachments, order["program"])
            if own_process:
                nursery.start_soon(_hear_signals, peer, load, attachments)
            await attachments.all_detached.wait()
            nursery.cancel_scope.cancel()
        if settings.ephemeral:
            await peer.drain()


async def _wait_for_parent(parent: socket.socket, attachments: Attachments, program: str) -> None:
    """Count the parent as attached until it has attached itself, or has hung up."""
    await trio.lowlevel.wait_readable(parent)
    attachments.detach(program)


async def _hear_signals(
    peer: "Peer", load: Callable[[], PeerConfig] | None, attachments: Attachments
) -> None:
    """Ignore the first SIGTERM: it often goes to all processes of a service, and programs end first."""
    asked = False
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        async for number in signals:
            if number == signal.SIGHUP:
                await _reload(peer, load)
            elif asked:
                attachments.all_detached.set()
            else:
                asked = True
                log.warning("the embedded peer ends with the programs that use it; asked again, it ends now")


async def _reload(peer: "Peer", load: Callable[[], PeerConfig] | None) -> None:
    """Read the configuration again; a mistake in it leaves the old one in force."""
    if load is None:
        log.warning("not reloaded: the program gave this peer its configuration, and no file")
        return
    try:
        changed, waiting = peer.reload(await trio.to_thread.run_sync(load))
    except RinggossipError as error:
        log.warning("not reloaded: %s", error)
        return
    log.info("reloaded: %s", ", ".join(changed) or "nothing has changed")
    if waiting:
        log.warning("after a restart only: %s", ", ".join(waiting))
