"""The baselines of the transfer benchmarks: rsync over ssh, and from a daemon, which encrypts nothing."""

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from _cluster import free_port, wait_until

sys.path.append(str(Path(__file__).resolve().parents[1]))  # Last, so that an installed release comes first.
from tests.helpers.sshd import AVAILABLE, Sshd

# Root's daemon would become `nobody`, and that of another user fails if these are set.
_ACCOUNT = "uid = 0\ngid = 0\n" if os.getuid() == 0 else ""


@contextlib.contextmanager
def ssh_server(folder: Path) -> Iterator[str]:
    """Run OpenSSH on loopback; yield the command for `rsync -e`, or "" if that is not possible."""
    if not AVAILABLE:
        yield ""
        return
    with contextlib.closing(Sshd(folder / "sshd")) as server:
        yield f"{server.bin}/ssh -p {server.port} -i {server.key}"


@contextlib.contextmanager
def rsync_daemon(folder: Path) -> Iterator[tuple[int, str]]:
    """Serve a folder; yield the daemon's process id, and the folder's URL with a final slash."""
    port = free_port()
    config = folder / "rsyncd.conf"
    config.write_text(
        f"port = {port}\naddress = 127.0.0.1\nuse chroot = no\nlog file = /dev/null\n"
        f"[files]\npath = {folder}\nread only = yes\n{_ACCOUNT}"
    )

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = ["rsync", "--daemon", "--no-detach", f"--config={config}"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as daemon:
        try:
            wait_until(is_listening, 60, "the rsync daemon")
            yield daemon.pid, f"rsync://127.0.0.1:{port}/files/"
        finally:
            daemon.terminate()
