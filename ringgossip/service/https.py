"""Serve files over HTTPS. Members authenticate with their certificate, and other clients with the token.

The token is sent as the HTTP Basic password, for which browsers prompt, or as a Bearer token (RFC 7617,
6750).
"""

import base64
import hmac
import html
import json
import re
from collections import OrderedDict
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from email.utils import formatdate
from urllib.parse import parse_qs, quote, unquote

import h11
import trio

from ringgossip._base.log import log
from ringgossip._base.text import bytes_text, names_text
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import PeerMisbehaved, RinggossipError, UsageError
from ringgossip.identity import Address
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.readers import Reader
from ringgossip.net.tls import HttpsPort, TlsStream
from ringgossip.node.contents import Contents, Spans
from ringgossip.service.http import BrokenOff, Download, Page, converse, text_page

# --- serving files --------------------------------------------------------------------------------
# Answer an HTTPS request for `/KIND/ORIGIN/NAME`, either the whole file or a byte range.
#
# A file's ETag is the Merkle root of its content, which its origin signed. All data is verified against that
# root before it is sent, so a client that resumes with `If-Range` never mixes two versions. Range and
# conditional requests follow RFC 9110, sections 13 and 14. A request for several ranges gets the whole file,
# as the RFC allows.
#
# Mirroring programs such as rclone compare only size and `Last-Modified`, and delete what a listing lacks or
# `HEAD` fails for. So each version gets a date of its own, listings are complete, and `HEAD` needs no budget.

_MAX_DATES = 100_000  # artifacts whose last `Last-Modified` is remembered
_MAX_DATE = 253_402_300_799  # the end of the year 9999
_ROWS_AT_ONCE = 1000  # A listing yields to other tasks after this many entries.
_RANGE = re.compile(r"bytes=\s*(\d{0,18})-(\d{0,18})\s*")
_SAFE = (("x-content-type-options", "nosniff"), ("referrer-policy", "no-referrer"))
_POLICY = ("content-security-policy", "default-src 'none'; base-uri 'none'; frame-ancestors 'none'")


@dataclass(frozen=True, slots=True)
class _ServedFile:
    """A downloadable file: a whole artifact, or the byte spans of one file within a folder artifact."""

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
        """Map the byte range [`first`, `end`) of this file to spans of the artifact's content."""
        found, done = [], 0
        for start, stop in self.spans:
            here, there = max(start, start + first - done), min(stop, start + end - done)
            if here < there:
                found.append((here, there))
            done += stop - start
        return found


class Files:
    """Serves the files that this node holds."""

    def __init__(self, contents: Contents) -> None:
        self._contents = contents
        self._dates = OrderedDict[ArtifactKey, tuple[bytes, int]]()  # the root last served, and its date

    async def answer(self, request: h11.Request, reader: Reader | None = None) -> Page | Download:
        """Return a file, a folder listing, or a one-line error. `reader` restricts what exists for it."""
        if request.method not in (b"GET", b"HEAD"):
            return text_page("only GET and HEAD", 405)
        target, _, query = request.target.decode("ascii", "replace").partition("?")
        path = unquote(target).replace("/./", "/").removeprefix("/")  # rclone writes ./ before a colon.
        headers = {name.decode(): value.decode("latin-1").strip() for name, value in request.headers}
        if not path or path.endswith("/"):
            return await self._list(path, headers, reader)
        file = await self._find(path, reader)
        if file is None and await self._below(f"{path}/", reader):
            return Page(301, "text/plain", b"", (("location", f"/{quote(path)}/"),))
        if file is None:
            return self._missing(path, reader)
        params = parse_qs(query, keep_blank_values=True)
        wanted = params.get("root", [""])[0]
        if wanted and wanted != file.root:
            return text_page(f"{path} is now version {file.record.sequence}, {file.root}", 410)
        if "sha256" in params:
            return await self._sum(file)
        return self._serve_file(file, headers, request.method == b"HEAD")

    async def _sum(self, file: _ServedFile) -> Page:
        """Return the file's checksum in the format of `sha256sum`."""
        try:
            found = await self._contents.sha256(file.record, file.spans)
        except RinggossipError as error:
            return text_page(f"{file.path} cannot be read: {error}", 503)
        return text_page(f"{found}  {file.path.rpartition('/')[2]}")

    async def _find(self, path: str, reader: Reader | None) -> _ServedFile | None:
        """Return the file at `path`: an artifact, or a file inside a folder artifact."""
        with suppress(UsageError):
            record = self._contents.find(self._contents.key_of(path))
            if record is not None and _may_read(reader, record.key):
                return _ServedFile(path, record, [(0, record.size)])
        steps = path.split("/")
        for count in range(3, len(steps)):
            with suppress(UsageError):
                folder = self._contents.find(self._contents.key_of("/".join(steps[:count]) + "/"))
                if folder is not None and _may_read(reader, folder.key):
                    spans = (await self._contents.files_of(folder)).get("/".join(steps[count:]))
                    return None if spans is None else _ServedFile(path, folder, spans)
        return None

    def _missing(self, path: str, reader: Reader | None) -> Page:
        with suppress(UsageError):
            if reader is not None and not reader.may_read(*self._contents.key_of(path)):
                self._contents.count_refused()
                return text_page(f"{reader.name} may not read {path[:300]!a}: see `ringgossip explain`", 403)
            if holders := self._contents.holders(self._contents.key_of(path)):
                return text_page(f"{path} is not on this node, but on {names_text(holders)}", 404)
        return text_page(f"there is no {path[:300]!a} here: GET / lists the available files", 404)

    # --- one file ---------------------------------------------------------------------------

    def _last_modified(self, record: Record) -> str:
        """Return the time of publication, but later than that of another content served under this name.

        HTTP dates have whole seconds, and two versions can be published within one.
        """
        root, before = self._dates.pop(record.key, (b"", 0))
        seconds = before if root == record.root else max(before + 1, self._contents.published_at(record))
        self._dates[record.key] = record.root, seconds
        if len(self._dates) > _MAX_DATES:
            self._dates.popitem(last=False)
        return formatdate(min(seconds, _MAX_DATE), usegmt=True)

    def _serve_file(self, file: _ServedFile, headers: Mapping[str, str], head: bool) -> Page | Download:
        tag, size, modified = f'"{file.root}"', file.size, self._last_modified(file.record)
        about: tuple[tuple[str, str], ...] = (
            ("etag", tag),
            ("last-modified", modified),
            ("accept-ranges", "bytes"),
            ("cache-control", "private, no-cache"),  # cacheable, but revalidated on every use
            ("content-type", "application/octet-stream"),
            # No filename: the URL ends in it, and recent rclone would take it for the file's whole path.
            ("content-disposition", "attachment"),
            *_SAFE,
        )
        if "if-match" in headers and not _etag_matches(tag, headers["if-match"], weak=False):
            return text_page(f"it is now version {file.record.sequence}, {file.root}", 412)
        if "if-none-match" in headers:
            unchanged = _etag_matches(tag, headers["if-none-match"], weak=True)
        else:  # Only our own date counts: a version can arrive here long after it was published.
            unchanged = headers.get("if-modified-since") == modified
        if unchanged:
            return Page(304, "", b"", (("etag", tag), ("cache-control", "private, no-cache")))
        start, stop, status = 0, size, 200
        if "range" in headers and headers.get("if-range", tag) in (tag, modified):
            found = _range_of(headers["range"], size)
            if found is not None:
                start, stop = found
                if start >= stop:
                    text = f"the range {headers['range'][:100]!a} is not in this file of {size} bytes"
                    return replace(text_page(text, 416), headers=(("content-range", f"bytes */{size}"),))
                status = 206
                about = (("content-range", f"bytes {start}-{stop - 1}/{size}"), *about)
        if not head and self._contents.is_budget_spent():
            return text_page("the budget of this node is spent: ask another, or tomorrow", 503)
        spans = file.part(start, stop)
        return Download(status, about, stop - start, lambda: self._read(file, spans))

    async def _read(self, file: _ServedFile, spans: Spans) -> AsyncGenerator[memoryview]:
        try:
            async with aclosing(self._contents.read(file.record, spans)) as pieces:
                async for piece in pieces:
                    yield piece
        except RinggossipError as error:
            log.warning("https: %s was not sent completely: %s", file.path, error)
            raise BrokenOff(f"{file.path} cannot be read: {error}") from error

    # --- a folder --------------------------------------------------------------------------------

    async def _below(self, folder: str, reader: Reader | None) -> list[_ServedFile]:
        """Return all files under `folder`.

        A folder artifact is expanded into its files only if `folder` is that artifact or a folder inside it.
        """
        found = []
        for record in self._contents.all():
            if not _may_read(reader, record.key):
                continue
            text = record.key.text
            if text.endswith("/") and (text.startswith(folder) or folder.startswith(text)):
                files = (await self._contents.files_of(record)) if folder.startswith(text) else {"": []}
                listed = (_ServedFile(text + path, record, spans) for path, spans in files.items())
                found += [file for file in listed if file.path.startswith(folder)]
            elif text.startswith(folder):
                found.append(_ServedFile(text, record, [(0, record.size)]))
        return sorted(found, key=lambda file: file.path)

    async def _list(self, folder: str, headers: Mapping[str, str], reader: Reader | None) -> Page | Download:
        """List a folder: its direct children as HTML, or all paths under it if the client accepts JSON."""
        found = await self._below(folder, reader)
        if folder and not found:
            return self._missing(folder.rstrip("/"), reader)
        if "application/json" in headers.get("accept", ""):
            entries = [json.dumps(_about(file)) async for file in _paced(found)]
            return _listing("application/json", f"[{', '.join(entries)}]\n")
        rows: dict[str, str] = {}
        async for file in _paced(found):
            step, slash, _ = file.path.removeprefix(folder).partition("/")
            if step + slash not in rows:
                link = f'<a href="{quote(step)}{slash}">{html.escape(step)}{slash}</a>'
                rows[step + slash] = f"<tr><td>{link}</td>{'' if slash else _row(file, step)}</tr>"
        title = html.escape(f"/{folder}")
        up = '<p><a href="../">..</a></p>' if folder else ""
        text = (
            f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{title}</title><h1>{title}</h1>{up}'
            f'<table cellpadding="4">{"".join(rows.values())}</table></html>\n'
        )
        return _listing("text/html; charset=utf-8", text)


def _may_read(reader: Reader | None, key: ArtifactKey) -> bool:
    return reader is None or reader.may_read(*key)


async def _paced(files: list[_ServedFile]) -> AsyncGenerator[_ServedFile]:
    for number, file in enumerate(files, 1):
        if number % _ROWS_AT_ONCE == 0:
            await trio.lowlevel.checkpoint()
        yield file


def _listing(content_type: str, text: str) -> Download:
    """Return a listing as a download, which may take longer to send than a page."""
    body = memoryview(text.encode())

    async def pieces() -> AsyncGenerator[memoryview]:
        yield body

    headers = (("content-type", content_type), ("cache-control", "no-store"), _POLICY, *_SAFE)
    return Download(200, headers, len(body), pieces)


def _row(file: _ServedFile, step: str) -> str:
    return (
        f"<td>{bytes_text(file.size)}</td><td>version {file.record.sequence}</td>"
        f'<td><code>{file.root}</code></td><td><a href="{quote(step)}?sha256">sha256</a></td>'
    )


def _about(file: _ServedFile) -> dict[str, object]:
    """Return a file's entry in a JSON listing. An unexpanded folder artifact is a single entry."""
    return {
        "artifact": file.record.key.text,
        "version": file.record.sequence,
        "size": file.size or file.record.size,
        "root": file.root,
        "path": f"/{quote(file.path)}",
    }


def _etag_matches(tag: str, text: str, weak: bool) -> bool:
    """Return whether a header's list of entity tags contains `tag`; with `weak`, ignore `W/` prefixes."""
    tags = [each.strip() for each in text.split(",")]
    return text == "*" or tag in [each.removeprefix("W/") if weak else each for each in tags]


def _range_of(text: str, size: int) -> tuple[int, int] | None:
    """Parse a `Range` header into (start, stop): empty if unsatisfiable, None to ignore the header."""
    found = _RANGE.fullmatch(text)
    if found is None or found[1] == found[2] == "":
        return None
    if not found[1]:
        return max(0, size - int(found[2])), size
    start, last = int(found[1]), int(found[2] or size)
    return None if found[2] and last < start else (start, min(last + 1, size))


# --- authentication -------------------------------------------------------------------------------

MAX_CONNECTIONS = 64
_RECHECK_SECONDS = 1.0
_CONNECTION_SECONDS = 3600.0  # A connection older than this accepts no further requests.


class HttpsFiles:
    """Serves HTTP requests on a peer's HTTPS port."""

    def __init__(self, contents: Contents, port: HttpsPort) -> None:
        self._contents = contents
        self._files = Files(contents)
        self._port = port
        self._busy = 0

    async def serve(self, stream: TlsStream, address: Address) -> None:
        """Serve one connection until it closes."""
        self._busy += 1
        try:
            member, refusal = self._check_certificate(stream)

            async def answer(request: h11.Request) -> Page | Download:
                page = refusal or (
                    self._check_token(request) if member is None else self._check_member(member)
                )
                if page is not None:
                    self._contents.count_refused()
                    return page
                return await self._files.answer(
                    request, None if member is None else self._contents.reader_of(member)
                )

            async with trio.open_nursery() as nursery:
                if member is not None:
                    nursery.start_soon(self._close_when_refused, member, nursery.cancel_scope)
                await converse(_Stream(stream), answer, trio.current_time() + _CONNECTION_SECONDS, _nothing)
                nursery.cancel_scope.cancel()
        finally:
            self._busy -= 1

    async def _close_when_refused(self, member: NodeCertificate, connection: trio.CancelScope) -> None:
        """End a connection, even in the middle of a download, once its client is revoked or expires."""
        while self._contents.why_refused(member) is None:
            await trio.sleep(_RECHECK_SECONDS)
        connection.cancel()

    def _check_member(self, member: NodeCertificate) -> Page | None:
        """Return an error page unless the holder of this certificate is a member now."""
        reason = self._contents.why_refused(member)
        return None if reason is None else text_page(reason, 403)

    def _check_certificate(self, stream: TlsStream) -> tuple[NodeCertificate | None, Page | None]:
        """Check the client's certificate, and return (the member, error page).

        (None, None) means that the client must authenticate with the token instead.
        """
        if self._busy > MAX_CONNECTIONS:
            return None, text_page("too many connections: try again soon", 503)
        try:
            member = self._port.member(stream)
        except PeerMisbehaved as error:
            return None, text_page(f"your certificate is not accepted: {error}", 403)
        if member is not None and (page := self._check_member(member)) is not None:
            return None, page
        return member, None

    def _check_token(self, request: h11.Request) -> Page | None:
        """Return an error page unless the request carries the correct token."""
        text = next((value for name, value in request.headers if name == b"authorization"), b"")
        shown = _token_in(text)
        if self._port.token and hmac.compare_digest(shown, self._port.token.encode()):
            return None
        if not self._port.token:
            return text_page("present a certificate of this cluster: this port has no token", 403)
        why = (
            "this token is wrong"
            if shown
            else "present a certificate of this cluster, or the token as password"
        )
        challenge = ("www-authenticate", 'Basic realm="ringgossip", charset="UTF-8"')
        return Page(401, "text/plain; charset=utf-8", f"{why}\n".encode(), (challenge,))


def _nothing() -> None:
    """Do nothing: this port does not evict idle connections."""


def _token_in(text: bytes) -> bytes:
    scheme, _, rest = text.strip().partition(b" ")
    if scheme.lower() == b"bearer":
        return rest.strip()
    if scheme.lower() == b"basic":
        try:
            return base64.b64decode(rest.strip(), validate=True).partition(b":")[2]
        except ValueError:
            pass
    return b""


class _Stream:
    """Adapts a `TlsStream` to the interface and exceptions of trio's streams."""

    def __init__(self, stream: TlsStream) -> None:
        self._stream = stream

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return the next bytes; empty at EOF."""
        buffer = bytearray(max_bytes)
        try:
            return bytes(buffer[: await self._stream.receive_into(memoryview(buffer))])
        except OSError as error:
            raise trio.BrokenResourceError from error

    async def send_all(self, data: bytes | memoryview) -> None:
        """Write all of `data` to the socket."""
        try:
            await self._stream.send_all(data)
        except OSError as error:
            raise trio.BrokenResourceError from error
