"""Fork snapshot helpers from a server that has imported their code. This file is also that server.

Starting Python takes more CPU than the snapshots of most tests. A forked helper is still a new process with
its own state and locks, but it is no child of the test, and it has the server's environment. So tests of how
helpers start, hang and die use none.
"""

import os
import select
import signal
import socket
import subprocess
import sys
import threading
import traceback
from contextlib import suppress
from pathlib import Path

from ringgossip.live.snapshots import process


class ForkedHelper:
    """The part of `subprocess.Popen` that `HelperProcess` uses. The exit code is always 0."""

    def __init__(self, pid: int, stdin: int, stdout: int) -> None:
        self.pid = pid
        self.stdin = os.fdopen(stdin, "wb")
        self.stdout = os.fdopen(stdout, "rb")

    def poll(self) -> int | None:
        return 0 if self._ends_within(0.0) else None

    def wait(self, timeout: float) -> int:
        if not self._ends_within(timeout):
            raise subprocess.TimeoutExpired("snapshot helper", timeout)
        return 0

    def kill(self) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def _ends_within(self, seconds: float) -> bool:
        if self.stdout.closed:
            return True
        hangup = select.poll()
        hangup.register(self.stdout, select.POLLHUP)
        return bool(hangup.poll(1000 * seconds))


class ForkServer:
    """The test's end of the server."""

    def __init__(self) -> None:
        self._owner = os.getpid()
        self._turn = threading.Lock()
        self._socket, theirs = socket.socketpair()
        with theirs:
            self._server = subprocess.Popen(
                [sys.executable, "-m", __name__], stdin=theirs, cwd=Path(__file__).parents[2]
            )

    def start_helper(self, command: list[str], **options) -> ForkedHelper | subprocess.Popen:
        """Stand in for `subprocess.Popen`."""
        if command[0] != sys.executable:  # The test wraps Python, for example to drop its rights.
            return subprocess.Popen(command, **options)
        if os.getpid() != self._owner:
            # A test kills its forked children at any time, which could leave a reply on the shared socket.
            return subprocess.Popen(command, **options)
        with self._turn:
            self._socket.send(b".")
            pid, pipes, _, _ = socket.recv_fds(self._socket, 32, 2)
        return ForkedHelper(int(pid), *pipes)

    def close(self) -> None:
        self._socket.close()
        self._server.kill()
        self._server.wait()


def _serve() -> None:
    os.chdir("/")
    # Reap the helpers instead of ignoring the signal, so that their CPU time is counted.
    signal.signal(signal.SIGCHLD, _reap)
    with socket.socket(fileno=0) as client:
        while client.recv(1):
            helper_stdin, requests = os.pipe()
            replies, helper_stdout = os.pipe()
            pid = os.fork()
            if pid:
                socket.send_fds(client, [b"%d" % pid], [requests, replies])
            else:
                os.dup2(helper_stdin, 0)
                os.dup2(helper_stdout, 1)
            for descriptor in helper_stdin, requests, replies, helper_stdout:
                os.close(descriptor)
            if not pid:
                _run_helper()


def _run_helper() -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    try:
        process.main()
    finally:
        traceback.print_exc()  # `main` ends the process, unless it raises.
        os._exit(1)


def _reap(*_: object) -> None:
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


if __name__ == "__main__":
    _serve()
