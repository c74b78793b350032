"""`ringgossip link`: relay standard input and output to the local peer's port.

A remote peer runs this command through ssh when it has no other route to this machine. The command only
copies bytes; the two peers authenticate each other as on any connection.
"""

import os
import socket
import threading
from contextlib import suppress
from pathlib import Path

import click

from ringgossip.cli.options import data_option, local_client
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.identity import Address
from ringgossip.wire.control import LINK_GREETING

_BLOCK = 256 * 1024
_CLOSE_TIMEOUT = 10.0  # seconds to wait for the peer to close its side after we closed ours


@click.command("link")
@data_option
def link_command(data: Path | None) -> None:
    """Connect standard input and output to the local peer. Remote peers run this through ssh."""
    if os.isatty(0) or os.isatty(1):
        raise UsageError(
            "`link` is for peers, which run it through ssh: see `ringgossip help connect-through-firewalls`"
        )
    with local_client(data) as client:
        listening = Address.parse(client.status()["address"])
    host = "127.0.0.1" if listening.host in ("0.0.0.0", "::") else listening.host
    try:
        peer = socket.create_connection((host, listening.port), timeout=5)
    except OSError as error:
        raise OperationFailed(f"the peer does not answer at {listening}: {error.strerror or error}") from None
    with peer:
        peer.settimeout(None)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        os.write(1, LINK_GREETING)
        leaving = threading.Thread(target=_copy_out, args=(peer,), daemon=True)
        leaving.start()
        _copy_in(peer)
        leaving.join(_CLOSE_TIMEOUT)


def _copy_in(peer: socket.socket) -> None:
    with suppress(OSError):  # The peer closed the connection; `_copy_out` still forwards its last bytes.
        while data := os.read(0, _BLOCK):
            peer.sendall(data)
        peer.shutdown(socket.SHUT_WR)


def _copy_out(peer: socket.socket) -> None:
    """Copy the peer's bytes to standard output, and exit the process at end of stream."""
    buffer = memoryview(bytearray(_BLOCK))
    with suppress(OSError):
        while count := peer.recv_into(buffer):
            rest = buffer[:count]
            while rest:
                rest = rest[os.write(1, rest) :]
    os._exit(0)
