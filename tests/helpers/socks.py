"""A SOCKS5 proxy on loopback that maps any name or address, including Tailscale's, to a test host."""

import contextlib
import selectors
import socket
import threading
from collections.abc import Mapping

_BLOCK = 256 * 1024


class SocksProxy:
    """Connects `name` to `hosts[name]` and refuses other targets; `asked` lists all requested targets."""

    def __init__(
        self,
        hosts: Mapping[str, str],
        login: tuple[str, str] | None = None,
        listen: tuple[str, int] = ("127.0.0.1", 0),
        source: str = "",
    ) -> None:
        """`source` is the IPv4 address that the proxy says it connects from."""
        self._source = b"\1" + socket.inet_aton(source) if source else b"\3\4here"
        self.asked: list[tuple[str, int]] = []
        self._hosts = hosts
        self._login = login
        self._sock = socket.create_server(listen)
        self._open = True
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    @property
    def port(self) -> int:
        return int(self._sock.getsockname()[1])

    def __enter__(self) -> SocksProxy:
        return self

    def __exit__(self, *_: object) -> None:
        """Stop the proxy and close its connections."""
        self._open = False
        self._thread.join()
        self._sock.close()

    def _accept(self) -> None:
        self._sock.settimeout(0.1)
        while self._open:
            with contextlib.suppress(OSError):
                near, _ = self._sock.accept()
                threading.Thread(target=self._serve, args=(near,), daemon=True).start()

    def _serve(self, near: socket.socket) -> None:
        near.settimeout(10)
        with near, contextlib.suppress(OSError, EOFError):
            if not self._greet(near):
                return
            host, port = self._target(near)
            self.asked.append((host, port))
            if host not in self._hosts:
                near.sendall(bytes([5, 4, 0, 1]) + bytes(6))
                return
            try:
                far = socket.create_connection((self._hosts[host], port), timeout=5)
            except OSError:
                near.sendall(bytes([5, 5, 0, 1]) + bytes(6))
                return
            with far:
                near.sendall(bytes([5, 0, 0]) + self._source + bytes(2))
                self._forward(near, far)

    def _greet(self, near: socket.socket) -> bool:
        methods = _read(near, _read(near, 2)[1])
        if self._login is None:
            near.sendall(bytes([5, 0]))
            return True
        if 2 not in methods:
            near.sendall(bytes([5, 0xFF]))
            return False
        near.sendall(bytes([5, 2]))
        user = _read(near, _read(near, 2)[1])
        password = _read(near, _read(near, 1)[0])
        good = (user.decode(), password.decode()) == self._login
        near.sendall(bytes([1, not good]))
        return good

    def _target(self, near: socket.socket) -> tuple[str, int]:
        kind = _read(near, 4)[3]
        if kind == 3:
            host = _read(near, _read(near, 1)[0]).decode()
        else:
            family, length = (socket.AF_INET, 4) if kind == 1 else (socket.AF_INET6, 16)
            host = socket.inet_ntop(family, _read(near, length))
        return host, int.from_bytes(_read(near, 2), "big")

    def _forward(self, near: socket.socket, far: socket.socket) -> None:
        selector = selectors.DefaultSelector()
        selector.register(near, selectors.EVENT_READ, far)
        selector.register(far, selectors.EVENT_READ, near)
        while self._open:
            for key, _ in selector.select(0.1):
                assert isinstance(key.fileobj, socket.socket)
                data = key.fileobj.recv(_BLOCK)
                if not data:
                    return
                key.data.sendall(data)


def _read(sock: socket.socket, length: int) -> bytes:
    data = b""
    while len(data) < length:
        more = sock.recv(length - len(data))
        if not more:
            raise EOFError
        data += more
    return data
