"""Notify systemd that the peer is ready or stopping.

Each notification is one best-effort datagram to the socket named by `NOTIFY_SOCKET`. See sd_notify(3).
"""

import os
import socket


class ServiceManager:
    """Sends sd_notify messages; does nothing unless a service manager started this process."""

    def __init__(self) -> None:
        # Unset the variable so that child processes cannot send notifications as this service.
        self._address = os.environ.pop("NOTIFY_SOCKET", "")

    def notify(self, *words: str) -> None:
        """Send assignments such as `READY=1`."""
        if not self._address:
            return
        # A leading @ stands for the NUL byte of an abstract socket address.
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.sendto("\n".join(words).encode(), address)
        except OSError:
            pass  # Best effort: the peer does not depend on the notification.
