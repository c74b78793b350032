"""The HTTPS file port: downloads with curl and browsers, ranges, ETags and authentication."""

import base64
import hashlib
import json
import os
import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import Callable
from email.utils import parsedate_to_datetime
from functools import partial
from http.client import HTTPResponse, HTTPSConnection, IncompleteRead
from pathlib import Path
from typing import Any

import pytest
import trio

from ringgossip.config import PeerConfig
from ringgossip.config.settings import Budget
from ringgossip.errors import CredentialsError
from ringgossip.identity import Address
from ringgossip.identity.authority import create_cluster, enroll, retire
from ringgossip.node.peer import Peer
from ringgossip.service.host import open_peer
from tests.helpers.browser import browsing
from tests.helpers.peers import CLUSTER
from tests.helpers.waiting import until

pytestmark = [pytest.mark.trio, pytest.mark.usefixtures("publishes_at_once")]

Make = Callable[..., PeerConfig]
ANY = Address("127.0.0.1", 0)
SIZE = 5_000_000


class Visitor:
    """An HTTPS client that trusts the port's certificate and can present the token or a node certificate."""

    def __init__(self, peer: Peer) -> None:
        assert peer.contents.port is not None
        self.port = peer.contents.port.address.port
        self.folder = peer.config.data / "https"
        self.token = (self.folder / "token").read_text().strip()

    def _context(self, member: Path | None) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=str(self.folder / "certificate.pem"))
        if member is not None:
            context.load_cert_chain(member / "node.crt", member / "node.key")
        return context

    def open(
        self, path: str, headers: dict[str, str], member: Path | None = None, method: str = "GET"
    ) -> HTTPResponse:
        connection = HTTPSConnection("localhost", self.port, timeout=60, context=self._context(member))
        connection.request(method, path, headers=headers)
        return connection.getresponse()

    async def ask(self, path: str, member: Path | None = None, method: str = "GET", **headers: str) -> Any:
        """Return status, headers and body. The token is sent unless `member` or an auth header is given."""
        said = {name.replace("_", "-"): value for name, value in headers.items()}
        if member is None:
            said.setdefault("authorization", f"Bearer {self.token}")

        def work() -> tuple[int, dict[str, str], bytes]:
            with self.open(path, said, member, method) as answer:
                return (
                    answer.status,
                    {name.lower(): value for name, value in answer.getheaders()},
                    answer.read(),
                )

        return await trio.to_thread.run_sync(work)


@pytest.fixture
async def published(config: Make, tmp_path: Path) -> Any:
    file = tmp_path / "model.pth"
    file.write_bytes(os.urandom(SIZE))
    async with open_peer(config(chunks=ANY)) as peer:
        receipt = await peer.publish("models", file)
        yield Visitor(peer), file, receipt.artifact
        await peer.close()


def basic(token: str) -> str:
    return f"Basic {base64.b64encode(f'anybody:{token}'.encode()).decode()}"


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
async def test_curl_downloads_and_resumes(published, tmp_path: Path) -> None:
    visitor, file, artifact = published
    got = tmp_path / "got"
    url = f"https://localhost:{visitor.port}/models/alice/model.pth"
    curl = [
        "curl",
        "-sSf",
        "--cacert",
        visitor.folder / "certificate.pem",
        "-u",
        f":{visitor.token}",
        "-o",
        got,
    ]

    async def fetch(*options: str) -> str:
        done = await trio.run_process([*curl, *options, "-D", "-", url], capture_stdout=True)
        return done.stdout.decode()

    head = await fetch()
    assert got.read_bytes() == file.read_bytes()
    assert f'etag: "{artifact.root}"' in head
    with got.open("r+b") as part:
        part.truncate(1_234_567)
    assert f"content-range: bytes 1234567-{SIZE - 1}/{SIZE}" in await fetch("-C", "-")
    assert got.read_bytes() == file.read_bytes()


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("chromedriver") is None, reason="chromium and its driver are not installed")
async def test_a_browser_finds_a_file_and_downloads_it(published, tmp_path: Path) -> None:
    visitor, file, artifact = published
    there = tmp_path / "downloads"

    def visit() -> None:
        with browsing(tmp_path / "profile") as browser:
            allowed = {"behavior": "allow", "downloadPath": str(there)}
            browser.devtools("Browser.setDownloadBehavior", allowed)
            url = f"https://me:{visitor.token}@localhost:{visitor.port}/"
            browser.post("/url", {"url": url})
            for step in ("models/", "alice/"):
                browser.run(f"document.querySelector('a[href=\"{step}\"]').click()")
                until(lambda step=step: browser.run("return document.title").endswith(step))
            assert artifact.root in browser.run("return document.body.innerText")
            browser.run("document.querySelector('a[href=\"model.pth\"]').click()")
            until(lambda: (there / "model.pth").exists())
            assert (there / "model.pth").read_bytes() == file.read_bytes()

    await trio.to_thread.run_sync(visit)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("rclone") is None, reason="rclone is not installed")
async def test_rclone_sync_mirrors_a_node(config: Make, tmp_path: Path, monkeypatch) -> None:
    source, mirror = tmp_path / "source", tmp_path / "mirror"
    files = {
        "a:b #?%é.pth": b"one",
        "sub/c.pth": b"c",
        "run 1/empty": b"",
        "run 1/shards/a.bin": b"a",
        "run 1/b.json": b"{}",
    }
    for name, content in files.items():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_bytes(content)
    # All versions are published within the same second.
    monkeypatch.setattr("ringgossip.node.contents.Contents.published_at", lambda *_: 1_700_000_000)
    async with open_peer(config(chunks=ANY)) as peer:
        visitor = Visitor(peer)

        async def sync(remote: str = "") -> dict[str, bytes]:
            url = f"https://me:{visitor.token}@localhost:{visitor.port}/"
            options = ["--config", "", "--ca-cert", visitor.folder / "certificate.pem", "--http-url", url]
            command = ["rclone", "sync", *options, f":http:{remote}", mirror / remote]
            await trio.run_process(command, env={"PATH": os.environ["PATH"], "HOME": str(tmp_path)})
            top = mirror / "models" / "alice"
            return {
                str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()
            }

        for name in ("a:b #?%é.pth", "sub/c.pth"):
            await peer.publish("models", source / name, name=name)
        await peer.publish("models", source / "run 1")
        assert await sync() == files
        for remote, content in (("", b"two"), ("models", b"six"), ("models/alice", b"ten")):
            files["a:b #?%é.pth"] = content
            (source / "a:b #?%é.pth").write_bytes(content)
            await peer.publish("models", source / "a:b #?%é.pth")
            assert await sync(remote) == files
        await peer.withdraw("models/alice/sub/c.pth")
        del files["sub/c.pth"]
        # Nothing is downloaded again, and nothing else is deleted, also when the budget is spent.
        monkeypatch.setattr(peer.contents, "is_budget_spent", lambda: True)
        assert await sync() == files


async def test_last_modified_is_the_time_of_publication(published) -> None:
    visitor, *_ = published
    ask = partial(visitor.ask, "/models/alice/model.pth")
    date = (await ask(method="HEAD"))[1]["last-modified"]
    assert abs(parsedate_to_datetime(date).timestamp() - time.time()) < 3600
    assert (await ask(if_modified_since=date))[0] == 304
    assert (await ask(if_modified_since=date, if_none_match='"old"'))[0] == 200
    assert (await ask(if_modified_since="Fri, 01 Jan 2100 00:00:00 GMT"))[0] == 200
    assert (await ask(range="bytes=-7", if_range=date))[0] == 206


@pytest.mark.slow
async def test_range_requests_return_the_requested_bytes(published) -> None:
    visitor, file, artifact = published
    data, tag = file.read_bytes(), f'"{artifact.root}"'
    ask = partial(visitor.ask, "/models/alice/model.pth")
    for said, expected in (
        ("bytes=0-0", data[:1]),
        ("bytes=1048575-1048576", data[1048575:1048577]),
        ("bytes=4999990-", data[-10:]),
        ("bytes=-7", data[-7:]),
        ("bytes=4999999-99999999999", data[-1:]),
        ("bytes=100-4000000", data[100:4000001]),
    ):
        status, headers, body = await ask(range=said)
        assert (status, body) == (206, expected), said
        assert headers["content-range"].endswith(f"/{SIZE}") and headers["etag"] == tag
    # An invalid range, or one for another version, gets the whole file.
    for more in ({"range": "bytes=5-1"}, {"range": "lines=1-2"}, {"range": "bytes=1-2,5-6"}):
        assert (await ask(**more))[::2] == (200, data)
    assert (await ask(range="bytes=5-", if_range='"of another version"'))[::2] == (200, data)
    assert (await ask(range="bytes=-7", if_range=tag))[::2] == (206, data[-7:])
    status, headers, body = await ask(method="HEAD")
    assert (status, headers["content-length"], headers["accept-ranges"], body) == (
        200,
        str(SIZE),
        "bytes",
        b"",
    )


async def test_errors_have_a_status_code_and_one_line(published) -> None:
    visitor, _, artifact = published
    path, root = "/models/alice/model.pth", artifact.root
    for where, more, status, words in (
        (path, {"range": f"bytes={SIZE}-"}, 416, f"is not in this file of {SIZE} bytes"),
        (path, {"range": "bytes=-0"}, 416, "is not in this file"),
        (path, {"if_match": '"old"'}, 412, f"it is now version 1, {root}"),
        (f"{path}?root={'0' * 64}", {}, 410, f"is now version 1, {root}"),
        ("/models/alice/none.pth", {}, 404, "there is no 'models/alice/none.pth' here"),
        ("/../../etc/passwd", {}, 404, "there is no"),
        (path, {"method": "PUT"}, 405, "only GET and HEAD"),
        (path, {"authorization": "Bearer wrong"}, 401, "this token is wrong"),
        (path, {"authorization": basic("wrong")}, 401, "this token is wrong"),
        (path, {"authorization": "Basic !"}, 401, "present a certificate of this cluster, or the token"),
        (path, {"authorization": ""}, 401, "present a certificate of this cluster, or the token"),
    ):
        found, headers, body = await visitor.ask(where, **more)
        assert found == status and words in body.decode(), (where, more, body)
        assert body.count(b"\n") == 1
        assert status != 416 or headers["content-range"] == f"bytes */{SIZE}"
        assert status != 401 or headers["www-authenticate"].startswith("Basic ")
    assert (await visitor.ask(path, if_none_match=f'W/"{root}"'))[::2] == (304, b"")
    assert (await visitor.ask(f"{path}?root={root}", range="bytes=0-3"))[0] == 206
    assert (await visitor.ask(path, authorization=basic(visitor.token), method="HEAD"))[0] == 200


async def test_sha256_query_returns_sha256sum_format(published, tmp_path: Path) -> None:
    visitor, file, _ = published
    expected = f"{hashlib.sha256(file.read_bytes()).hexdigest()}  model.pth\n".encode()
    for _ in range(2):
        assert (await visitor.ask("/models/alice/model.pth?sha256"))[::2] == (200, expected)


async def test_members_need_no_token_and_others_no_certificate(
    published, enrolled: Path, tmp_path: Path
) -> None:
    visitor, file, _ = published
    path = "/models/alice/model.pth"
    assert (await visitor.ask(path, enrolled / "bob"))[::2] == (200, file.read_bytes())
    create_cluster(tmp_path / "other", CLUSTER)
    enroll(tmp_path / "other", "bob", tmp_path / "bob")
    with pytest.raises(ssl.SSLError):
        await visitor.ask(path, tmp_path / "bob")
    assert (await visitor.ask(path))[0] == 200


async def test_refused_client_gets_the_tls_alert_even_if_it_sends_late(published, tmp_path: Path) -> None:
    visitor, *_ = published
    create_cluster(tmp_path / "other", CLUSTER)
    member = enroll(tmp_path / "other", "bob", tmp_path / "bob")

    def speak_late() -> None:
        with (
            socket.create_connection(("localhost", visitor.port), 60) as plain,
            visitor._context(member).wrap_socket(plain, server_hostname="localhost") as stream,
        ):
            time.sleep(0.2)  # The port has refused us by now.
            stream.sendall(b"GET / HTTP/1.1\r\n\r\n")
            stream.recv(1)

    with pytest.raises(ssl.SSLError, match=r"(?i)unknown.ca|decrypt.error|bad.certificate"):
        await trio.to_thread.run_sync(speak_late)


async def test_folders_are_listed_as_html_and_json(published) -> None:
    visitor, _, artifact = published
    status, headers, body = await visitor.ask("/")
    assert status == 200 and b'<a href="models/">' in body
    assert headers["content-security-policy"].startswith("default-src 'none'")
    assert (await visitor.ask("/models/alice"))[1]["location"] == "/models/alice/"
    assert artifact.root.encode() in (await visitor.ask("/models/alice/"))[2]
    [found] = json.loads((await visitor.ask("/", accept="application/json"))[2])
    assert (found["artifact"], found["root"], found["size"]) == (
        "models/alice/model.pth",
        artifact.root,
        SIZE,
    )


@pytest.mark.slow
async def test_a_folder_is_served_file_by_file(config: Make, tmp_path: Path) -> None:
    folder = tmp_path / "run 1"
    data = {
        "shards/a.bin": os.urandom(3_456_789),
        "shards/b.bin": os.urandom(2_097_152),
        "config.json": b"{}",
    }
    for name, content in data.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    async with open_peer(config(chunks=ANY)) as peer:
        await peer.publish("models", folder)
        visitor = Visitor(peer)
        for name, content in data.items():
            path = f"/models/alice/run%201/{name}"
            assert (await visitor.ask(path))[::2] == (200, content)
            assert hashlib.sha256(content).hexdigest().encode() in (await visitor.ask(f"{path}?sha256"))[2]
            cut = len(content) // 3
            for said, expected in ((f"bytes={cut}-", content[cut:]), (f"bytes=0-{cut}", content[: cut + 1])):
                assert (await visitor.ask(path, range=said))[::2] == (206, expected), (name, said)
        assert (await visitor.ask("/models/alice/run%201"))[1]["location"] == "/models/alice/run%201/"
        assert b'<a href="run%201/">' in (await visitor.ask("/models/alice/"))[2]
        listed = (await visitor.ask("/models/alice/run%201/"))[2]
        assert b'<a href="config.json">' in listed and b'<a href="shards/">' in listed
        found = json.loads((await visitor.ask("/models/alice/run%201/shards/", accept="application/json"))[2])
        assert [entry["size"] for entry in found] == [3_456_789, 2_097_152]
        assert (await visitor.ask("/models/alice/run%201/none"))[0] == 404
        assert (await visitor.ask("/models/alice/run%201/none/"))[0] == 404


@pytest.mark.slow
async def test_file_changed_during_download_is_truncated_not_corrupted(config: Make, tmp_path: Path) -> None:
    file = tmp_path / "model.pth"
    data = os.urandom(48_000_000)  # more than two sockets and the buffers between them hold
    file.write_bytes(data)
    async with open_peer(config(chunks=ANY)) as peer:
        before = (await peer.publish("models", file)).artifact
        visitor = Visitor(peer)
        headers = {"authorization": f"Bearer {visitor.token}"}
        path = "/models/alice/model.pth"
        answer = await trio.to_thread.run_sync(visitor.open, path, headers)
        begun = await trio.to_thread.run_sync(answer.read, 1000)
        copy = peer.config.data / "replicas" / "models" / "alice" / "model.pth"
        for stored in {file, copy if copy.exists() else file}:
            with stored.open("r+b") as written:
                written.write(bytes(len(data)))
        with pytest.raises(IncompleteRead) as broken:
            await trio.to_thread.run_sync(answer.read)
        got = begun + broken.value.partial
        assert 0 < len(got) < len(data) and data.startswith(got)
        answer.close()
        new = os.urandom(1_000_000)
        file.write_bytes(new)
        await peer.publish("models", file)
        resumed = await visitor.ask(path, range=f"bytes={len(got)}-", if_range=f'"{before.root}"')
        assert resumed[::2] == (200, new)


async def test_https_traffic_counts_against_the_budget(config: Make, tmp_path: Path) -> None:
    file = tmp_path / "model.pth"
    file.write_bytes(os.urandom(SIZE))
    async with open_peer(config(chunks=ANY, budget=Budget(send_bytes_per_day=SIZE // 2))) as peer:
        await peer.publish("models", file)
        visitor = Visitor(peer)
        with pytest.raises(IncompleteRead):
            await visitor.ask("/models/alice/model.pth")
        status, _, body = await visitor.ask("/models/alice/model.pth")
        assert status == 503 and b"the budget of this node is spent" in body


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
async def test_custom_certificate_is_not_replaced(config: Make) -> None:
    settings = config(chunks=ANY)
    folder = settings.data / "https"
    async with open_peer(settings):
        pass
    theirs = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost"]
    theirs += ["-keyout", str(folder / "key.pem"), "-out", str(folder / "certificate.pem")]
    await trio.run_process(theirs, stderr=subprocess.DEVNULL)
    own = (folder / "certificate.pem").read_bytes()
    async with open_peer(settings):
        assert (folder / "certificate.pem").read_bytes() == own


async def test_generated_certificate_keeps_its_key(config: Make) -> None:
    settings = config(chunks=ANY)
    folder = settings.data / "https"
    async with open_peer(settings):
        key, made = (folder / "key.pem").read_bytes(), (folder / "certificate.pem").read_bytes()
    async with open_peer(config(chunks=ANY, advertise=(Address("gpu-1.example", 7946),))):
        assert (folder / "key.pem").read_bytes() == key
        assert (folder / "certificate.pem").read_bytes() != made
    (folder / "token").write_text("short\n")
    with pytest.raises(CredentialsError, match=r"token .*16 or more"):
        async with open_peer(settings):
            pass
    (folder / "token").write_text("")
    (folder / "certificate.pem").write_text("nothing")
    with pytest.raises(CredentialsError, match=r"certificate.pem and key.pem cannot be loaded"):
        async with open_peer(settings):
            pass


async def test_without_a_token_only_members_are_let_in(config: Make, enrolled: Path) -> None:
    settings = config(chunks=ANY)
    (settings.data / "https").mkdir(parents=True)
    (settings.data / "https" / "token").touch(0o600)
    async with open_peer(settings) as peer:
        visitor = Visitor(peer)
        status, _, body = await visitor.ask("/")
        assert (status, body) == (403, b"present a certificate of this cluster: this port has no token\n")
        assert (await visitor.ask("/", enrolled / "bob"))[0] == 200


async def test_connection_limit_returns_503(config: Make, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.service.https.MAX_CONNECTIONS", 0)
    async with open_peer(config(chunks=ANY)) as peer:
        status, _, body = await Visitor(peer).ask("/")
        assert (status, body) == (503, b"too many connections: try again soon\n")


async def test_taken_port_is_a_warning(config: Make) -> None:
    async with open_peer(config(chunks=ANY)) as peer:
        taken = Address("127.0.0.1", Visitor(peer).port)
        async with open_peer(config("bob", chunks=taken)) as bob:
            [warning] = bob.status()["problems"]
            assert warning["code"] == "https_port_closed" and str(taken) in warning["text"]
            assert bob.status()["https"] is None


async def test_out_of_date_certificate_gets_nothing(config: Make, tmp_path: Path) -> None:
    authority = tmp_path / "authority"
    create_cluster(authority, CLUSTER)
    async with open_peer(config(chunks=ANY, credentials=enroll(authority, "alice"))) as peer:
        for name, dates in (("late", {"validity": -60.0}), ("early", {"not_before": time.time() + 864e3})):
            status, _, body = await Visitor(peer).ask("/", enroll(authority, name, **dates))
            assert status == 403 and b"has expired, or is not valid yet" in body


async def test_a_node_that_was_retired_gets_nothing_more(config: Make, tmp_path: Path) -> None:
    create_cluster(tmp_path / "authority", CLUSTER)
    alice, bob = (enroll(tmp_path / "authority", name) for name in ("alice", "bob"))
    async with open_peer(config(chunks=ANY, credentials=alice)) as peer:
        visitor = Visitor(peer)
        assert (await visitor.ask("/", bob))[0] == 200
        peer.retire(retire(tmp_path / "authority", "bob")[0])
        status, _, body = await visitor.ask("/", bob)
        assert (status, body) == (403, b"the certificate of bob was replaced or retired\n")
        assert peer.status()["counters"]["https_refused"] == 1
