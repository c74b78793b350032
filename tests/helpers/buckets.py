"""S3 servers on loopback, with dummy keys: SeaweedFS, else moto; and a proxy that makes requests fail."""

import atexit
import contextlib
import datetime
import hashlib
import hmac
import http.client
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path

from tests.helpers.cluster import free_port

KEY, SECRET = "DUMMYKEYFORTESTS", "dummy-secret-for-tests"
KEYS = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
WARM_UP = 16.0
NO_SERVER = "no S3 server is installed: put SeaweedFS's `weed` or `moto_server` on PATH"


def _program(name: str, variable: str) -> str | None:
    path = os.pathsep.join((os.environ.get("PATH", ""), str(Path(sys.executable).parent)))
    return os.environ.get(variable) or shutil.which(name, path=path)


def _programs() -> tuple[str | None, str | None]:
    """Return the paths of SeaweedFS and moto. `.ci/run` sets the first variable."""
    return _program("weed", "WEED_PROGRAM"), _program("moto_server", "MOTO_PROGRAM")


def installed() -> bool:
    """Whether any server can be started."""
    return any(_programs())


class PortTaken(RuntimeError):
    """Another process bound one of the server's ports before the server did."""


class Server:
    """A running server. `strict` means that it checks signatures, which moto does not.

    SeaweedFS 4.18 delays every write but the first until `WARM_UP` seconds after its start.
    """

    def __init__(self) -> None:
        self._folder = Path(tempfile.mkdtemp(prefix="s3-"))
        self.port, *others = (free_port("127.0.0.1") for _ in range(8))
        self.endpoint = f"http://127.0.0.1:{self.port}"
        self._numbers = count()
        self._ports = others
        weed, moto = _programs()
        self.strict = bool(weed)
        command = [moto or "", "-H", "127.0.0.1", "-p", str(self.port)]
        if weed:
            flags = [f"{part}.port{grpc}" for part in ("master", "volume", "filer") for grpc in ("", ".grpc")]
            command = [weed, "server", f"-dir={self._folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
            command += ["-master.telemetry=false", "-master.volumeSizeLimitMB=1024", "-volume.max=2000"]
            command += [
                "-master.peers=none",
                "-volume.preStopSeconds=0",
                "-s3",
                f"-s3.port={self.port}",
                "-s3.port.iceberg=0",
            ]
            command += [f"-{name}.localSocket={self._folder}/{name}.sock" for name in ("filer", "s3")]
            command += [
                f"-{flag}={port}" for flag, port in zip(["s3.port.grpc", *flags], others, strict=True)
            ]
        with (self._folder / "log").open("wb") as log:
            environment = {"PATH": os.environ.get("PATH", ""), "HOME": str(self._folder), **KEYS}
            self._process = subprocess.Popen(
                command, stdout=log, stderr=log, env=environment, cwd=self._folder
            )
        atexit.register(self.close)
        for _ in range(1200):
            with contextlib.suppress(OSError):
                if (
                    self._request("PUT", "/ready") in (200, 409)
                    and self._request("PUT", "/ready/probe") == 200
                ):
                    return
            if self._process.poll() is not None:
                break
            time.sleep(0.1)
        said = (self._folder / "log").read_text()
        self.close()
        error = PortTaken if "address already in use" in said.lower() else RuntimeError
        raise error(f"{command[0]} did not start:\n{said[-2000:]}")

    def _request(self, method: str, path: str) -> int:
        """Send a request without a body, signed with AWS Signature Version 4; obstore cannot make buckets."""
        stamp = datetime.datetime.now(datetime.UTC).strftime("%Y%m%dT%H%M%SZ")
        empty, scope = hashlib.sha256().hexdigest(), f"{stamp[:8]}/us-east-1/s3/aws4_request"
        headers = {"host": f"127.0.0.1:{self.port}", "x-amz-content-sha256": empty, "x-amz-date": stamp}
        lines = [method, path, "", *(f"{name}:{value}" for name, value in headers.items()), ""]
        request = hashlib.sha256("\n".join([*lines, ";".join(headers), empty]).encode()).hexdigest()
        key = f"AWS4{SECRET}".encode()
        for part in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{request}"):
            key = hmac.digest(key, part.encode(), "sha256")
        signed = f"Credential={KEY}/{scope}, SignedHeaders={';'.join(headers)}, Signature={key.hex()}"
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request(
                method, path, headers=headers | {"authorization": f"AWS4-HMAC-SHA256 {signed}"}
            )
            return connection.getresponse().status

    def new_bucket(self) -> dict[str, str]:
        """Return the `bucket:` block for an empty prefix. One bucket is shared, since each costs a volume."""
        return {
            "url": f"s3://ready/test {next(self._numbers)}",
            "endpoint": self.endpoint,
            "region": "us-east-1",
        }

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        shutil.rmtree(self._folder, ignore_errors=True)
        while self._ports:  # SeaweedFS has no flag for the folder of these sockets.
            for path in Path("/tmp").glob(f"seaweedfs-*-grpc-{self._ports.pop()}.sock"):
                path.unlink(missing_ok=True)


@cache
def shared_server() -> Server:
    """The one server of this process, started at first use."""
    for _ in range(3):
        # SeaweedFS binds some of its eight ports only seconds after we found them free.
        with contextlib.suppress(PortTaken):
            return Server()
    return Server()


Fault = Callable[[str, str], int | None]  # (method, path) -> a status to answer with, `HANG`, or None
Rewrite = Callable[[str, int, bytes], tuple[int, bytes]]  # (path, status, body) -> (status, body)
HANG = -1
STALLED = -2  # answers as S3 does after a request's body has stopped arriving


class Proxy(ThreadingHTTPServer):
    """Forwards requests to a server, except those for which `fault` returns a status.

    `rewrite` may change the server's reply.
    """

    daemon_threads = True

    def __init__(self, server: Server) -> None:
        super().__init__(("127.0.0.1", 0), _Forwarder)
        self.target = server.port
        self.endpoint = f"http://127.0.0.1:{self.server_address[1]}"
        self.fault: Fault = lambda method, path: None
        self.rewrite: Rewrite = lambda path, status, body: (status, body)
        self.seen: list[tuple[str, str]] = []
        self.sizes: list[tuple[int, int]] = []  # of each answered request: (its body, the reply's body)
        self.closed = threading.Event()

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore clients that hang up."""


class _Forwarder(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Proxy

    def forward(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.seen.append((self.command, self.path))
        status = self.server.fault(self.command, self.path)
        if status == HANG:
            self.server.closed.wait()
            self.close_connection = True
            return
        if status is not None:
            # Like S3, repeat the access key in the error.
            code = {503: "SlowDown", 403: "AccessDenied", STALLED: "RequestTimeout"}.get(
                status, "InternalError"
            )
            status = 400 if status == STALLED else status
            data = f"<Error><Code>{code}</Code><AWSAccessKeyId>{KEY}</AWSAccessKeyId></Error>".encode()
            headers = {"content-length": str(len(data))}
        else:
            with contextlib.closing(
                http.client.HTTPConnection("127.0.0.1", self.server.target)
            ) as connection:
                connection.request(self.command, self.path, body, dict(self.headers))
                answer = connection.getresponse()
                status, data = self.server.rewrite(self.path, answer.status, answer.read())
            headers = {name.lower(): value for name, value in answer.getheaders()}
            headers.pop("transfer-encoding", None)
            if self.command != "HEAD" or "content-length" not in headers:
                headers["content-length"] = str(len(data))
        self.server.sizes.append((len(body), len(data)))
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else data)

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = forward

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing."""


@contextlib.contextmanager
def proxy_to(server: Server) -> Iterator[Proxy]:
    """Run a `Proxy` for the duration of the block."""
    with Proxy(server) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.closed.set()
            proxy.shutdown()
