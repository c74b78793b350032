"""Delay the SIGTERM of a container's main program until its embedded peers have handed over their data.

Elsewhere a peer outlives its program. But the kernel kills all processes of a container when the first one
ends, so only the program itself can wait.

- Our handler stands in for the default action only. It never replaces a handler, and does nothing if a later
  one calls it.
- After the hand-over it takes that default action, so the program ends as it would have: by the signal, and
  without running its `finally` blocks. Process 1 goes on, because the kernel discards its default SIGTERM.
- Forked children get the default action back.
"""

import contextlib
import os
import signal
import threading
from pathlib import Path
from typing import Final

from ringgossip._base.log import log
from ringgossip.api.connection import SILENCE, Connection
from ringgossip.embedded.attachment import Attachment
from ringgossip.errors import RinggossipError

# These pass SIGTERM on to their one child, and exit with it.
_LAUNCHERS: Final = (b"docker-init", b"podman-init", b"tini", b"dumb-init", b"catatonit", b"uv")

_peers: dict[Attachment, None] = {}
_forking = threading.local()


def hand_over_at_sigterm(peer: Attachment) -> None:
    """Cover an open peer until `forget`, if this program would take it along."""
    if peer.about["standalone"] or not _is_main_program():
        return
    _peers[peer] = None
    if not _has_default_action():
        return
    try:
        signal.signal(signal.SIGTERM, _on_sigterm)
    except ValueError:
        log.warning(
            "stopping this container would kill the peer before it has sent its last files: "
            "open the peer in the main thread, or close it at SIGTERM"
        )


def forget(peer: Attachment) -> None:
    """Stop covering a peer. After the last one, restore the default action."""
    _peers.pop(peer, None)
    if not _peers and _is_installed():
        with contextlib.suppress(ValueError):  # In another thread. Without peers, ours acts as the default.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _is_main_program() -> bool:
    with contextlib.suppress(OSError):
        if os.getppid() == 1:
            return Path("/proc/1/comm").read_bytes().strip() in _LAUNCHERS
    return os.getpid() == 1


def _has_default_action() -> bool:
    # Python does not know of the handlers that C libraries have installed since its start.
    with contextlib.suppress(OSError, IndexError):
        caught = int(Path("/proc/self/status").read_bytes().partition(b"SigCgt:")[2].split()[0], 16)
        if caught & (1 << (signal.SIGTERM - 1)):
            return False
    return signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def _is_installed() -> bool:
    return signal.getsignal(signal.SIGTERM) is _on_sigterm


def _on_sigterm(*_: object) -> None:
    if not _is_installed():
        return
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # A second signal skips the wait.
    try:
        for peer in list(_peers):
            _hand_over(peer.data)
    finally:
        signal.raise_signal(signal.SIGTERM)
        signal.signal(signal.SIGTERM, _on_sigterm)


def _hand_over(data: str) -> None:
    """Use a new connection: the interrupted code may hold any lock of the client."""
    with contextlib.suppress(RinggossipError, OSError), contextlib.closing(Connection(data)) as connection:
        connection.send({"call": "hand_over", "with": {}})
        reply = connection.receive(SILENCE)
        while reply.keys().isdisjoint(("result", "error")):  # a keepalive
            reply = connection.receive(SILENCE)
        for warning in reply.get("result", ()):
            os.write(2, f"ringgossip: {warning}\n".encode(errors="replace"))  # Logging is not reentrant.


# --- forks ----------------------------------------------------------------------------------------


def _before_fork() -> None:
    """Block SIGTERM, because Python discards what its handlers catch in a child's first moments."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]) if _is_installed() else None


def _after_fork() -> None:
    if (mask := getattr(_forking, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _in_child() -> None:
    for peer in list(_peers):
        forget(peer)
    _after_fork()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)
