"""Run an embedded peer until the last program detaches from it.

This code runs in the process that `launching.py` starts. It sends one result on the
socket to its parent: the data folder, or the startup error. All later traffic uses
the control socket, as with a standalone peer.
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

from ringgossip._base.log import log
from ringgossip._base.scheduling import tune_for_peer
from ringgossip.api.connection import Connection, lock_holder
from ringgossip.config import PeerConfig, load_config
from ringgossip.config.loading import load_config_apart
from ringgossip.errors import OperationFailed, PeerGone, RinggossipError
from ringgossip.node.joining import Joining
from ringgossip.service.attachments import Attachments
from ringgossip.service.host import open_peer
from ringgossip.service.log_records import LogRecords
from ringgossip.wire.control import Ending, pack, pack_error

if TYPE_CHECKING:
    from ringgossip.node.peer import Peer


_HANDOVER_TIMEOUT = 60.0  # seconds that the previous peer on this folder may take to drain and exit
_POLL_INTERVAL = 0.05


def serve(
    order: Mapping[str, Any],
    parent: socket.socket,
    begun: Callable[[], PeerConfig] | None = None,
    *,
    own_process: bool = True,
) -> None:
    """Run the peer described by the start request `order`; `parent` is a socket to the parent program.

    `begun` returns the configuration, if loading has already started. With `own_process=False` this
    runs in a thread of the program, and does not touch the program's signal handlers or logging.
    """
    records = _collect_log(order["level"]) if own_process else None
    attachments, turn = Attachments(records, order["version"]), ExitStack()
    ending = Ending.CRASHED
    try:
        settings, joining = _settings(order, begun, own_process)
        _wait_for_turn(settings, turn)
        if _is_served(settings.data):
            _answer(parent, _opened(settings, joined=True))
            return
        if own_process:
            _leave_core_of_parent()
            tune_for_peer()
        ending = trio.run(_run_peer, settings, joining, order, parent, attachments, own_process, turn)
    except RinggossipError as error:
        _fail(parent, records, error)
    except Exception as error:
        log.exception("a bug in ringgossip stopped the embedded peer")
        _fail(parent, records, OperationFailed(f"a bug in ringgossip stopped the embedded peer: {error!r}"))
    finally:
        turn.close()
        attachments.end(ending)


def _settings(
    order: Mapping[str, Any], begun: Callable[[], PeerConfig] | None, own_process: bool
) -> tuple[PeerConfig, Joining | None]:
    """Return the configuration and what reloads it (None if the program passed a `PeerConfig`)."""
    if order["settings"]:
        return pickle.loads(b64decode(order["settings"])), None
    joining = Joining(order["token"], Path(order["config"]) if order["config"] else None)
    # Loading in a forked child is safe only in our own process, which has no threads yet.
    return joining.load(load_config_apart if own_process else load_config, begun), joining


def _opened(settings: PeerConfig, joined: bool) -> Mapping[str, Any]:
    """Return the success reply for the parent. `joined` means that another process already runs the peer."""
    data, packed = str(settings.data.absolute()), b64encode(pickle.dumps(settings)).decode()
    return {"result": {"data": data, "joined": joined, "settings": packed}}


def _collect_log(level: int) -> LogRecords:
    records = LogRecords()
    log.addHandler(records)
    log.setLevel(level)
    log.propagate = False
    return records


def _fail(parent: socket.socket, records: LogRecords | None, error: RinggossipError) -> None:
    """Send pending log records and `error` to the parent, which ignores them after a successful start."""
    while records is not None and (some := records.take()):
        _answer(parent, {"part": some})
    _answer(parent, {"error": pack_error(error)})


def _answer(parent: socket.socket, message: Mapping[str, Any]) -> None:
    with contextlib.suppress(OSError):
        parent.sendall(pack(message))


def _leave_core_of_parent() -> None:
    """Move to the other cores if the parent is pinned to a single core, as workers often are.

    An affinity mask with several cores is left unchanged.
    """
    with contextlib.suppress(AttributeError, OSError):
        bound = os.sched_getaffinity(0)
        if len(bound) == 1:
            os.sched_setaffinity(0, set(range(os.cpu_count() or 1)) - bound)


# --- one peer for many programs ---------------------------------------------------------


def _wait_for_turn(settings: PeerConfig, turn: ExitStack) -> None:
    """Take the startup lock, so that only one process opens this peer at a time. Closing `turn` releases it.

    The lock is on the credentials folder, because the data folder may not exist yet.
    """
    # Ignore a missing credentials folder here: opening the peer reports it with a clearer error.
    with contextlib.suppress(OSError):
        folder = os.open(settings.credentials, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        turn.callback(os.close, folder)
        fcntl.flock(folder, fcntl.LOCK_EX)


def _is_served(data: Path) -> bool:
    """Return whether a peer is listening on this data folder; wait for one that is starting or stopping."""
    folder, end = str(data.absolute()), time.monotonic() + _HANDOVER_TIMEOUT
    while True:
        try:
            Connection(folder).close()
            return True
        except PeerGone:
            if not lock_holder(folder) or time.monotonic() > end:
                return False
        time.sleep(_POLL_INTERVAL)


# --- the running peer -----------------------------------------------------------------------------


async def _run_peer(
    settings: PeerConfig,
    joining: Joining | None,
    order: Mapping[str, Any],
    parent: socket.socket,
    attachments: Attachments,
    own_process: bool,
    turn: ExitStack,
) -> Ending:
    load = None if joining is None else partial(joining.load, load_config)

    async def await_token(joining: Joining) -> None:
        log.info("rejoining with the new token %s", await joining.new_token(peer.orders))
        if not attachments.all_detached.is_set():
            nursery.cancel_scope.cancel()

    attachments.attach(order["program"])
    async with open_peer(settings, embedded=not own_process, attachments=attachments) as peer:
        turn.close()
        _answer(parent, _opened(settings, joined=False))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_wait_for_parent, parent, attachments, order["program"])
            if own_process:
                nursery.start_soon(_handle_signals, peer, load, attachments, nursery.cancel_scope)
            if own_process and joining is not None:
                nursery.start_soon(await_token, joining)
            await attachments.all_detached.wait()
            await peer.hand_over()
            nursery.cancel_scope.cancel()
        attachments.is_restarting = not attachments.all_detached.is_set()
        return Ending.NEW_TOKEN if attachments.is_restarting else Ending.STOPPED


async def _wait_for_parent(parent: socket.socket, attachments: Attachments, program: str) -> None:
    """Drop the parent's placeholder attachment when the parent closes the startup socket."""
    await trio.lowlevel.wait_readable(parent)
    attachments.detach(program)


async def _handle_signals(
    peer: "Peer", load: Callable[[], PeerConfig] | None, attachments: Attachments, wait: trio.CancelScope
) -> None:
    """Reload on SIGHUP, and stop on the second SIGTERM or SIGINT; if already stopping, cancel the `wait`.

    The first is ignored: it often goes to all processes of a service, and the programs should exit first.
    """
    signalled = False
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        async for number in signals:
            if number == signal.SIGHUP:
                await _reload(peer, load)
            elif signalled and attachments.all_detached.is_set():
                wait.cancel()
            elif signalled:
                attachments.all_detached.set()
            else:
                signalled = True
                log.warning("signal ignored: an embedded peer stops with its programs, or on a second signal")


async def _reload(peer: "Peer", load: Callable[[], PeerConfig] | None) -> None:
    """Reload the configuration. If the new one is invalid, keep the old one."""
    if load is None:
        log.warning("not reloaded: this peer was configured with a PeerConfig, not a file")
        return
    try:
        changed, waiting = peer.reload(await trio.to_thread.run_sync(load))
    except RinggossipError as error:
        log.warning("not reloaded: %s", error)
        return
    log.info("reloaded: %s", ", ".join(changed) or "no reloadable key has changed")
    if waiting:
        log.warning("restart required for: %s", ", ".join(waiting))
