"""The route through ssh: `ssh HOST ringgossip link --data DIR` connects its stdio to the peer on HOST.

It runs the user's own ssh, with the user's configuration, keys and known hosts, in batch mode: anything that
would prompt fails. The route costs a process on both sides and encrypts twice, and repeated failed logins can
get us locked out. So it ranks after all routes but the relay, and has a cooldown after a failure.
"""

import socket
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from ringgossip._base.log import log
from ringgossip._base.text import quoted
from ringgossip.config.settings import SshHost
from ringgossip.identity import PeerId
from ringgossip.net.routes import MAX_COOLDOWN, RouteDown
from ringgossip.protocol.core import Dial
from ringgossip.wire.control import LINK_GREETING

GREETING_TIMEOUT = 25.0  # seconds to wait for the greeting; logins are slow at some providers
_GRACE = 1.0  # seconds for ssh to flush our last data
_AT_ONCE = 4  # concurrent logins
_MAX_OUTPUT = 64 * 1024
_OPTIONS = (
    *("-T", "-a", "-x"),
    *("-o", "BatchMode=yes"),
    *("-o", "ConnectTimeout=10"),
    *("-o", "ServerAliveInterval=10"),
    *("-o", "ServerAliveCountMax=3"),
    *("-o", "ClearAllForwardings=yes"),
    *("-o", "ControlMaster=no"),  # Reuse the user's master connection, but do not create one.
)


def login_of(host: SshHost) -> list[str]:
    """Return the ssh command line up to, but excluding, the host."""
    login = ["ssh", *_OPTIONS]
    if host.port is not None:
        login += ["-p", str(host.port)]
    if host.user:
        login += ["-l", host.user]
    if host.key is not None:
        login += ["-i", str(host.key)]
    return login


def command_of(host: SshHost, data: Path) -> list[str]:
    """Return the full command; our own `data` folder is the default for the remote one."""
    there = f"{host.command} link --data {quoted(host.data or data)}"
    return [*login_of(host), "--", host.host or host.node, there]


class SshRoute:
    """Reaches a peer by logging in to its machine."""

    name = "ssh"
    rests = True
    max_cooldown = MAX_COOLDOWN

    def __init__(
        self,
        hosts: Sequence[SshHost],
        data: Path,
        name_of: Callable[[PeerId], str],
        is_linked: Callable[[str], bool],
        nursery: trio.Nursery,
    ) -> None:
        self._hosts = {host.node: host for host in hosts}
        self._data = data
        self._name_of = name_of
        self._is_linked = is_linked
        self._nursery = nursery
        self._few = trio.CapacityLimiter(_AT_ONCE)
        self._failures: dict[str, str] = {}  # node -> why its last login failed

    def _host(self, dial: Dial) -> SshHost | None:
        if dial.peer is not None:
            return self._hosts.get(self._name_of(dial.peer))
        # For a seed we know only the address. At some providers many nodes share one, on different ports.
        there = [host for host in self._hosts.values() if host.host == dial.address.host]
        return next((host for host in there if not self._is_linked(host.node)), None)

    def rank(self, dial: Dial) -> int | None:
        """Rank after the direct and proxy routes; for a known peer, only as a last resort."""
        too_early = dial.peer is not None and not dial.last_resort
        return None if too_early or self._host(dial) is None else 30

    def target(self, dial: Dial) -> str:
        """Track failures per node, whatever its advertised address."""
        host = self._host(dial)
        return dial.address.host if host is None else host.node

    async def open(self, dial: Dial) -> socket.socket:
        """Start ssh, and wait for the remote side's greeting."""
        host = self._host(dial)
        if host is None or self._is_linked(host.node):
            raise OSError("a link to it is already open")
        try:
            connection = await self._log_in(host)
        except OSError as error:
            # `status` lists the routes of members only, and a seed that was never reached is none.
            if self._failures.get(host.node) != str(error):
                self._failures[host.node] = str(error)
                log.warning("cannot reach %s over ssh: %s; check its entry in `ssh:`", host.node, error)
            raise
        self._failures.pop(host.node, None)
        return connection

    async def _log_in(self, host: SshHost) -> socket.socket:
        async with self._few:
            ours, theirs = socket.socketpair()
            ours.setblocking(False)
            try:
                with theirs:
                    process = await self._start(command_of(host, self._data), theirs)
                ssh = _Process(process)
                self._nursery.start_soon(ssh.attend)
                try:
                    with trio.fail_after(GREETING_TIMEOUT):
                        greeted = await _greeted(ours)
                        if not greeted:
                            await ssh.ended.wait()
                except trio.TooSlowError:
                    ssh.end()
                    raise OSError("the ssh login timed out") from None
                if not greeted:
                    raise OSError(ssh.why())
            except BaseException:
                ours.close()
                raise
            return ours

    async def _start(self, command: list[str], end: socket.socket) -> trio.Process:
        try:
            # A new session has no terminal to prompt on, and does not receive our Ctrl-C.
            return await trio.lowlevel.open_process(
                command, stdin=end, stdout=end, stderr=subprocess.PIPE, start_new_session=True
            )
        except OSError as error:
            raise RouteDown(f"cannot start ssh: {error.strerror or error}") from None

    async def open_parallel(self, dial: Dial, first: socket.socket) -> None:
        """Return None: ssh would encrypt a bulk connection again, so it gains nothing."""
        return


class _Process:
    """One ssh child process."""

    def __init__(self, process: trio.Process) -> None:
        self._process = process
        self._said = b""
        self.ended = trio.Event()

    async def attend(self) -> None:
        """Collect ssh's stderr and reap it; it exits when our end of its socket is closed."""
        process = self._process
        assert process.stderr is not None
        try:
            async with process.stderr:
                async for text in process.stderr:
                    self._said = (self._said + text)[-_MAX_OUTPUT:]
            await process.wait()
        finally:
            with trio.move_on_after(_GRACE, shield=True):
                await process.wait()
            self.end()
            with trio.CancelScope(shield=True):
                await process.wait()
            self.ended.set()

    def end(self) -> None:
        """Kill the process if it is still running."""
        if self._process.returncode is None:
            self._process.kill()

    def why(self) -> str:
        """Return the line that says why it failed."""
        return complaint(self._said) or f"ssh ended with code {self._process.returncode}"


def complaint(said: bytes, noise: tuple[str, ...] = ()) -> str:
    """Extract the error line from ssh's stderr, ignoring lines that start with a `noise` prefix."""
    text = said.decode(errors="replace")
    if "HOST IDENTIFICATION HAS CHANGED" in text:
        return "its host key has changed: see `ssh-keygen -R`, if you know why"
    lines = [line for each in text.splitlines() if (line := each.strip()) and not line.startswith(noise)]
    return lines[-1].removeprefix("error: ")[:300] if lines else ""


async def _greeted(sock: socket.socket) -> bool:
    """Skip any shell output before the greeting; return False if the stream ends first."""
    heard = b""
    while not heard.endswith(LINK_GREETING):
        try:
            more = sock.recv(4096)
        except BlockingIOError:
            await trio.lowlevel.wait_readable(sock)
            continue
        except ConnectionError:
            more = b""
        if not more:
            return False
        heard = (heard + more)[-len(LINK_GREETING) :]
    return True
