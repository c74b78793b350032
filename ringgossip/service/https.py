"""Give files by HTTPS: to members by their certificate, to everybody else by the token.

The token is the password of HTTP's Basic scheme, which browsers ask for, or a Bearer token (RFC 7617, 6750).
"""

import base64
import hmac
import html
import re
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from urllib.parse import parse_qs, quote, unquote

import h11
import trio

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import PeerMisbehaved, RinggossipError, UsageError
from ringgossip.identity import Address
from ringgossip.log import log
from ringgossip.net.tls import HttpsPort, TlsStream
from ringgossip.node.contents import Contents, Spans
from ringgossip.service.http import BrokenOff, Download, Page, converse, json_page, text_page
from ringgossip.text import bytes_text, names_text

# --- which file -------------------------------------------------------------------------------
#
# Answer an HTTPS request for a file: `/KIND/ORIGIN/NAME`, whole or from a byte on.
#
# The ETag of a file is the root of its content, the hash that its origin signed. What is sent was compared
# with it, so whoever goes on with a file after a break (`If-Range`) gets a whole one of one version. Ranges
# and conditions are those of RFC 9110, sections 13 and 14; of several ranges at once none is used, as it
# allows.

_MOST_LISTED = 10_000
_RANGE = re.compile(r"bytes=\s*(\d{0,18})-(\d{0,18})\s*")
_SAFE = (("x-content-type-options", "nosniff"), ("referrer-policy", "no-referrer"))
_POLICY = ("content-security-policy", "default-src 'none'; base-uri 'none'; frame-ancestors 'none'")


@dataclass(frozen=True, slots=True)
class _File:
    """One file: a whole content, or what of a folder's content is this file."""

    path: str
    record: Record
    spans: Spans

    @property
    def size(self) -> int:
        return sum(stop - start for start, stop in self.spans)

    @property
    def root(self) -> str:
        return self.record.root.hex()

    def part(self, first: int, end: int) -> Spans:
        """Return where the bytes from `first` to `end` of this file stand in the content."""
        found, done = [], 0
        for start, stop in self.spans:
            here, there = max(start, start + first - done), min(stop, start + end - done)
            if here < there:
                found.append((here, there))
            done += stop - start
        return found


class Files:
    """Answers for the files that lie here."""

    def __init__(self, contents: Contents) -> None:
        self._contents = contents

    async def answer(self, request: h11.Request) -> Page | Download:
        """Return a file, the list of a folder, or one line that says what is wrong."""
        if request.method not in (b"GET", b"HEAD"):
            return text_page("only GET and HEAD", 405)
        target, _, query = request.target.decode("ascii", "replace").partition("?")
        path = unquote(target).removeprefix("/")
        headers = {name.decode(): value.decode("latin-1").strip() for name, value in request.headers}
        if not path or path.endswith("/"):
            return await self._list(path, headers)
        file = await self._find(path)
        if file is None and await self._below(f"{path}/"):
            return Page(301, "text/plain", b"", (("location", f"/{quote(path)}/"),))
        if file is None:
            return self._missing(path)
        asked = parse_qs(query, keep_blank_values=True)
        wanted = asked.get("root", [""])[0]
        if wanted and wanted != file.root:
            return text_page(f"{path} is version {file.record.sequence} by now, {file.root}", 410)
        if "sha256" in asked:
            return await self._sum(file)
        return self._give(file, headers)

    async def _sum(self, file: _File) -> Page:
        """Return the line that `sha256sum -c` reads."""
        try:
            found = await self._contents.sha256(file.record, file.spans)
        except RinggossipError as error:
            return text_page(f"{file.path} cannot be read: {error}", 503)
        return text_page(f"{found}  {file.path.rpartition('/')[2]}")

    async def _find(self, path: str) -> _File | None:
        """Return the file at this path: an artifact, or one in a folder that is an artifact."""
        with suppress(UsageError):
            record = self._contents.find(ArtifactKey.parse(path))
            if record is not None:
                return _File(path, record, [(0, record.size)])
        steps = path.split("/")
        for count in range(3, len(steps)):
            with suppress(UsageError):
                folder = self._contents.find(ArtifactKey.parse("/".join(steps[:count]) + "/"))
                if folder is not None:
                    spans = (await self._contents.files_of(folder)).get("/".join(steps[count:]))
                    return None if spans is None else _File(path, folder, spans)
        return None

    def _missing(self, path: str) -> Page:
        with suppress(UsageError):
            if holders := self._contents.holders(ArtifactKey.parse(path)):
                return text_page(f"{path} is not on this node, but on {names_text(holders)}", 404)
        return text_page(f"there is no {path[:300]!a} here: / lists what there is", 404)

    # --- one file ---------------------------------------------------------------------------

    def _give(self, file: _File, headers: Mapping[str, str]) -> Page | Download:
        tag, size = f'"{file.root}"', file.size
        name = file.path.rpartition("/")[2]
        about: tuple[tuple[str, str], ...] = (
            ("etag", tag),
            ("accept-ranges", "bytes"),
            ("cache-control", "private, no-cache"),  # kept, but asked about each time
            ("content-type", "application/octet-stream"),
            ("content-disposition", f"attachment; filename*=UTF-8''{quote(name, safe='')}"),
            *_SAFE,
        )
        if "if-match" in headers and not _is_named(tag, headers["if-match"], weak=False):
            return text_page(f"it is version {file.record.sequence} by now, {file.root}", 412)
        if "if-none-match" in headers and _is_named(tag, headers["if-none-match"], weak=True):
            return Page(304, "", b"", (("etag", tag), ("cache-control", "private, no-cache")))
        start, stop, status = 0, size, 200
        if "range" in headers and headers.get("if-range", tag) == tag:
            found = _range_of(headers["range"], size)
            if found is not None:
                start, stop = found
                if start >= stop:
                    said = f"the range {headers['range'][:100]!a} is not in this file of {size} bytes"
                    return replace(text_page(said, 416), headers=(("content-range", f"bytes */{size}"),))
                status = 206
                about = (("content-range", f"bytes {start}-{stop - 1}/{size}"), *about)
        if self._contents.is_budget_spent():
            return text_page("the budget of this node is spent: ask another, or tomorrow", 503)
        spans = file.part(start, stop)
        return Download(status, about, stop - start, lambda: self._read(file, spans))

    async def _read(self, file: _File, spans: Spans) -> AsyncGenerator[memoryview, None]:
        try:
            async with aclosing(self._contents.read(file.record, spans)) as pieces:
                async for piece in pieces:
                    yield piece
        except RinggossipError as error:
            log.warning("https: %s was not sent to its end: %s", file.path, error)
            raise BrokenOff(f"{file.path} cannot be read: {error}") from error

    # --- a folder --------------------------------------------------------------------------------

    async def _below(self, folder: str) -> list[_File]:
        """Return every file below a path; of a folder that is an artifact, its files."""
        found = []
        for record in self._contents.all():
            text = record.key.text
            if text.endswith("/") and (text.startswith(folder) or folder.startswith(text)):
                files = (await self._contents.files_of(record)) if folder.startswith(text) else {"": []}
                listed = (_File(text + path, record, spans) for path, spans in files.items())
                found += [file for file in listed if file.path.startswith(folder)]
            elif text.startswith(folder):
                found.append(_File(text, record, [(0, record.size)]))
        return sorted(found, key=lambda file: file.path)

    async def _list(self, folder: str, headers: Mapping[str, str]) -> Page:
        """Return what lies in a folder, the next step of each path; for programs all paths below it."""
        found = await self._below(folder)
        if folder and not found:
            return self._missing(folder.rstrip("/"))
        if "application/json" in headers.get("accept", ""):
            return json_page([_about(file) for file in found[:_MOST_LISTED]])
        rows: dict[str, str] = {}
        for file in found:
            step, slash, _ = file.path.removeprefix(folder).partition("/")
            rows.setdefault(step + slash, "" if slash else _row(file, step))
        shown = [
            f'<tr><td><a href="{quote(step)}">{html.escape(step)}</a></td>{about}</tr>'
            for step, about in list(rows.items())[:_MOST_LISTED]
        ]
        if len(rows) > _MOST_LISTED:
            shown.append(f"<tr><td>and {len(rows) - _MOST_LISTED} more</td></tr>")
        title = html.escape(f"/{folder}")
        up = '<p><a href="../">..</a></p>' if folder else ""
        text = (
            f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{title}</title><h1>{title}</h1>{up}'
            f'<table cellpadding="4">{"".join(shown)}</table></html>\n'
        )
        return Page(200, "text/html; charset=utf-8", text.encode(), (_POLICY, _SAFE[1]))


def _row(file: _File, step: str) -> str:
    return (
        f"<td>{bytes_text(file.size)}</td><td>version {file.record.sequence}</td>"
        f'<td><code>{file.root}</code></td><td><a href="{quote(step)}?sha256">sha256</a></td>'
    )


def _about(file: _File) -> dict[str, object]:
    """Return what programs are told; of a folder in a list of more than it only the folder."""
    return {
        "artifact": file.record.key.text,
        "version": file.record.sequence,
        "size": file.size or file.record.size,
        "root": file.root,
        "path": f"/{quote(file.path)}",
    }


def _is_named(tag: str, said: str, weak: bool) -> bool:
    """Tell whether a list of entity tags holds this one; `weak`: also as one that is only alike."""
    tags = [each.strip() for each in said.split(",")]
    return said == "*" or tag in [each.removeprefix("W/") if weak else each for each in tags]


def _range_of(said: str, size: int) -> tuple[int, int] | None:
    """Return from where to where is asked for, nothing if there is no such part; None: ignore it."""
    found = _RANGE.fullmatch(said)
    if found is None or found[1] == found[2] == "":
        return None
    if not found[1]:
        return max(0, size - int(found[2])), size
    start, last = int(found[1]), int(found[2] or size)
    return None if found[2] and last < start else (start, min(last + 1, size))


# --- who gets it ------------------------------------------------------------------------------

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
