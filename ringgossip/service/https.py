"""Give files by HTTPS: to members by their certificate, to everybody else by the token.

The token is the password of HTTP's Basic scheme, which browsers ask for, or a Bearer token (RFC 7617, 6750).
"""

import base64
import hmac

import h11
import trio

from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import Address
from ringgossip.net.https import HttpsPort
from ringgossip.net.tls import TlsStream
from ringgossip.node.contents import Contents
from ringgossip.service.files import Files
from ringgossip.service.http import Download, Page, converse, text_page

MOST_CONNECTIONS = 64
_CONNECTION_SECONDS = 3600.0  # then no further request is answered on it


class HttpsFiles:
    """Speaks HTTP at the HTTPS port of one peer."""

    def __init__(self, contents: Contents, port: HttpsPort) -> None:
        self._contents = contents
        self._files = Files(contents)
        self._port = port
        self._busy = 0

    async def serve(self, stream: TlsStream, address: Address) -> None:
        """Answer one connection until its end."""
        self._busy += 1
        try:
            allowed, refusal = self._judge(stream)

            async def answer(request: h11.Request) -> Page | Download:
                if not allowed:
                    page = refusal or self._check_token(request)
                    if page is not None:
                        self._contents.count_refused()
                        return page
                return await self._files.answer(request)

            await converse(_Stream(stream), answer, trio.current_time() + _CONNECTION_SECONDS, _nothing)
        finally:
            self._busy -= 1

    def _judge(self, stream: TlsStream) -> tuple[bool, Page | None]:
        """Tell whether a certificate lets in whoever is there, or what to answer; None: the token decides."""
        if self._busy > MOST_CONNECTIONS:
            return False, text_page("too many connections: try again soon", 503)
        try:
            member = self._port.member(stream)
        except PeerMisbehaved as error:
            return False, text_page(f"your certificate is of no use here: {error}", 403)
        if member is not None and self._contents.ended(member):
            return False, text_page(f"the certificate of {member.name} was replaced or retired", 403)
        return member is not None, None

    def _check_token(self, request: h11.Request) -> Page | None:
        """Return what to answer to somebody without the right token."""
        said = next((value for name, value in request.headers if name == b"authorization"), b"")
        shown = _token_in(said)
        if self._port.token and hmac.compare_digest(shown, self._port.token.encode()):
            return None
        if not self._port.token:
            return text_page("show a certificate of this cluster: there is no token", 403)
        why = (
            "this token is wrong" if shown else "show a certificate of this cluster, or the token as password"
        )
        challenge = ("www-authenticate", 'Basic realm="ringgossip", charset="UTF-8"')
        return Page(401, "text/plain; charset=utf-8", f"{why}\n".encode(), (challenge,))


def _nothing() -> None:
    """Nobody else wants this place."""


def _token_in(said: bytes) -> bytes:
    scheme, _, rest = said.strip().partition(b" ")
    if scheme.lower() == b"bearer":
        return rest.strip()
    if scheme.lower() == b"basic":
        try:
            return base64.b64decode(rest.strip(), validate=True).partition(b":")[2]
        except ValueError:
            pass
    return b""


class _Stream:
    """A TLS connection as trio's streams are: one end at a time, and errors of theirs."""

    def __init__(self, stream: TlsStream) -> None:
        self._stream = stream

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return what comes next; nothing at the end."""
        buffer = bytearray(max_bytes)
        try:
            return bytes(buffer[: await self._stream.receive_into(memoryview(buffer))])
        except OSError as error:
            raise trio.BrokenResourceError from error

    async def send_all(self, data: bytes | memoryview) -> None:
        """Hand all bytes to the kernel."""
        try:
            await self._stream.send_all(data)
        except OSError as error:
            raise trio.BrokenResourceError from error
