"""An OpenSSH server on a loopback port with throwaway keys, and an `ssh` wrapper that trusts only it."""

import os
import pwd
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import ringgossip
from tests.helpers.cluster import free_port
from tests.helpers.waiting import TIMEOUT, until

SSHD = shutil.which("sshd", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/local/sbin")


def _may_log_in() -> bool:
    """Return False for a service account, and for a container's user without an account."""
    try:
        return Path(pwd.getpwuid(os.geteuid()).pw_shell).name not in ("nologin", "false")
    except KeyError:
        return False


AVAILABLE = bool(SSHD and shutil.which("ssh") and shutil.which("ssh-keygen") and _may_log_in())

# As root, sshd needs its privilege separation directory, which the system service normally creates.
_EMPTY = Path("/run/sshd")


def there(*, package: Path = Path(ringgossip.__file__).parent.parent) -> str:
    """Return the shell command that runs the ringgossip under test."""
    return f"env PYTHONPATH={package} {sys.executable} -m ringgossip"


class Sshd:
    """A server for the current user. Put `bin` first on PATH to use the matching `ssh` wrapper."""

    def __init__(self, folder: Path, host: str = "127.0.0.1", within: Sequence[str] = ()) -> None:
        """`within` is a command prefix, for example to enter a network namespace with the address `host`."""
        assert SSHD is not None
        self.host = host
        folder.mkdir(parents=True)
        if os.geteuid() == 0:
            _EMPTY.mkdir(mode=0o755, exist_ok=True)
        self.key, self.known, self.bin = folder / "key", folder / "known_hosts", folder / "bin"
        self.host_key = folder / "host_key"
        self.make_key(self.key)
        self.make_key(self.host_key)
        self.port = free_port("127.0.0.1")
        self.trust(self.host_key)
        (folder / "sshd_config").write_text(
            f"ListenAddress {host}\nPort {self.port}\nHostKey {self.host_key}\n"
            f"AuthorizedKeysFile {self.key}.pub\nPidFile none\nStrictModes no\nPasswordAuthentication no\n"
            "KbdInteractiveAuthentication no\nPermitRootLogin yes\nMaxStartups 100\n"
        )
        # Configure ssh as a user would, with strict host key checking.
        (folder / "ssh_config").write_text(
            f"Host *\n  UserKnownHostsFile {self.known}\n  GlobalKnownHostsFile /dev/null\n"
            "  StrictHostKeyChecking yes\n  IdentitiesOnly yes\n  IdentityFile none\n"
        )
        self.bin.mkdir()
        (self.bin / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/ssh_config "$@"\n')
        (self.bin / "ssh").chmod(0o755)
        self._log = folder / "log"
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [*within, SSHD, "-D", "-e", "-f", str(folder / "sshd_config")],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._wait()

    def make_key(self, path: Path) -> None:
        path.unlink(missing_ok=True)
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(path)], check=True)

    def trust(self, key: Path) -> None:
        """Record `key` as this server's host key in known_hosts."""
        kind, text, *_ = key.with_name(f"{key.name}.pub").read_text().split()
        self.known.write_text(f"[{self.host}]:{self.port} {kind} {text}\n")

    def _wait(self) -> None:
        until(lambda: "Server listening" in self.log or self._process.poll() is not None, "sshd to listen")
        assert self._process.poll() is None, self.log

    @property
    def log(self) -> str:
        return self._log.read_text()

    def close(self) -> None:
        """Stop the server."""
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGTERM)
        self._process.wait(TIMEOUT)
