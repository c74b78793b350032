"""The status HTTP server: valid and malformed requests, connection limits, Host checks and feeds."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
import trio.testing

from ringgossip.errors import OperationFailed
from ringgossip.identity import Address
from ringgossip.service.http import (
    MAX_CONNECTIONS,
    Feed,
    HostCheck,
    Page,
    Query,
    json_page,
    serving_pages,
    status_port,
    text_page,
)
from tests.helpers.waiting import TIMEOUT

pytestmark = pytest.mark.trio

ANY = Address("127.0.0.1", 0)
EVERYWHERE = Address("0.0.0.0", 0)


def always(page: Page) -> Callable[[Query], Awaitable[Page]]:
    async def answer(query: Query) -> Page:
        return page

    return answer


@asynccontextmanager
async def served(where: Address = ANY, **options: Any) -> AsyncIterator[Address]:
    pages = {"/health": always(json_page({"healthy": True})), "/broken": always(text_page("ill", 503))}
    async with trio.open_nursery() as nursery:
        async with status_port(where) as port, serving_pages(port, pages, nursery, **options) as address:
            yield Address("127.0.0.1", address.port)
        nursery.cancel_scope.cancel()


async def ask(address: Address, sent: bytes) -> bytes:
    """Send bytes and return everything that comes until the other side hangs up."""
    with trio.fail_after(TIMEOUT):
        async with await trio.open_tcp_stream(address.host, address.port) as stream:
            await stream.send_all(sent)
            await stream.send_eof()
            answer = b""
            async for data in stream:
                answer += data
            return answer


def get(path: str, method: str = "GET", more: str = "") -> bytes:
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{more}\r\n".encode()


async def test_get_returns_the_page() -> None:
    async with served() as address:
        answer = await ask(address, get("/health?x=1"))
    head, _, body = answer.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200")
    assert b"content-type: application/json" in head.lower()
    assert body == b'{"healthy": true}\n'


async def test_the_status_of_a_page_is_the_status_of_the_answer() -> None:
    async with served() as address:
        assert (await ask(address, get("/broken"))).startswith(b"HTTP/1.1 503")


async def test_head_says_the_length_and_sends_nothing() -> None:
    async with served() as address:
        answer = await ask(address, get("/health", "HEAD"))
    head, _, body = answer.partition(b"\r\n\r\n")
    assert b"content-length: 18" in head.lower()
    assert body == b""


async def test_no_page_is_404_also_for_other_methods() -> None:
    async with served() as address:
        assert (await ask(address, get("/etc/passwd"))).startswith(b"HTTP/1.1 404")
        assert (await ask(address, get("/etc/passwd", "POST"))).startswith(b"HTTP/1.1 404")


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS"])
async def test_write_methods_get_405(method: str) -> None:
    async with served() as address:
        answer = await ask(address, get("/health", method, "Content-Length: 0\r\n"))
    assert answer.startswith(b"HTTP/1.1 405")
    assert b"allow: get, head" in answer.lower()


async def test_one_connection_serves_pipelined_requests() -> None:
    async with served() as address:
        answer = await ask(address, get("/health") * 3)
    assert answer.count(b"HTTP/1.1 200") == 3


@pytest.mark.parametrize(
    "sent",
    [
        b"hello\r\n\r\n",
        b"\x16\x03\x01\x00\xff" * 10,
        get("/health", more="X: " + "y" * 40_000 + "\r\n"),
        get("/health", more="Content-Length: 100000\r\n") + b"x" * 100_000,
        get("/health", "POST", "Content-Length: 10000000\r\n") + b"x" * 100_000,
    ],
    ids=["words", "tls", "long head", "long body", "endless body"],
)
async def test_malformed_request_does_not_affect_others(sent: bytes) -> None:
    async with served() as address:
        try:
            answer = await ask(address, sent)
        except trio.BrokenResourceError:
            answer = b""
        assert answer[:10] in (b"", b"HTTP/1.1 4")
        assert b"200 " in await ask(address, get("/health"))


async def test_idle_connection_times_out(autojump_clock: trio.testing.MockClock) -> None:
    async with served() as address, await trio.open_tcp_stream(address.host, address.port) as stream:
        await stream.send_all(b"GET /hea")
        before = trio.current_time()
        try:
            assert await stream.receive_some() == b""
        except trio.BrokenResourceError:
            pass
        assert trio.current_time() - before <= 11.0


async def test_connection_limit_evicts_the_longest_idle() -> None:
    async with served() as address:
        silent = [await trio.open_tcp_stream(address.host, address.port) for _ in range(MAX_CONNECTIONS)]
        await trio.testing.wait_all_tasks_blocked(0.05)
        for _ in range(3):
            assert b"200 " in await ask(address, get("/health"))
        # The longest-idle connection was closed; the newest was not.
        with trio.fail_after(TIMEOUT):
            assert await silent[0].receive_some(1) == b""
            await silent[-1].send_all(get("/health"))
            assert b"200 " in await silent[-1].receive_some(1000)
        for stream in silent:
            await stream.aclose()


async def test_active_connection_is_not_evicted() -> None:
    async with served() as address:
        busy = await trio.open_tcp_stream(address.host, address.port)
        others = []
        for _ in range(2 * MAX_CONNECTIONS):
            others.append(await trio.open_tcp_stream(address.host, address.port))
            await busy.send_all(get("/health"))
            assert b"200 " in await busy.receive_some(1000)
        for stream in (busy, *others):
            await stream.aclose()


async def test_a_page_with_a_bug_in_it_ends_one_request_and_not_the_peer(caplog) -> None:
    async def buggy(query: Query) -> Page:
        raise KeyError("sync")

    pages = {"/status": buggy, "/health": always(text_page("well"))}
    async with trio.open_nursery() as nursery:
        async with status_port(ANY) as port, serving_pages(port, pages, nursery) as at:
            assert (await ask(at, get("/status"))).startswith(b"HTTP/1.1 500")
            assert (await ask(at, get("/health"))).startswith(b"HTTP/1.1 200")
        nursery.cancel_scope.cancel()
    assert "KeyError" in caplog.text


async def test_a_port_in_use_is_one_line_that_says_what_to_do() -> None:
    async with served() as address, trio.open_nursery() as nursery:
        with pytest.raises(OperationFailed, match=r"status: cannot listen on .*choose another `status:`"):
            async with status_port(address) as port, serving_pages(port, {}, nursery):
                pass


def named(host: str, more: str = "") -> bytes:
    return f"GET /health HTTP/1.1\r\nHost: {host}\r\n{more}\r\n".encode()


LOCAL = ["localhost", "LOCALHOST:8790", "localhost.", "127.0.0.1:1", "127.1.2.3", "[::1]", "[::1]:8790"]
NO_NAMES = ["evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "evil.example:8790",
            "user@localhost", "localhost/x", "[::1].evil.example", ""]  # fmt: skip


@pytest.mark.parametrize("host", LOCAL)
async def test_a_local_address_answers_under_local_names(host: str) -> None:
    async with served() as address:
        assert b"200 " in await ask(address, named(host))


@pytest.mark.parametrize("host", [*NO_NAMES, "10.0.0.7:8790", "[2001:db8::1]", "gpu-1"])
async def test_loopback_refuses_other_host_names_against_dns_rebinding(host: str) -> None:
    async with served(outside=["gpu-1"]) as address:
        head, _, body = (await ask(address, named(host))).partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 421 ")
    assert b"`status_names:` in node.yaml" in body and body.count(b"\n") == 1


async def test_public_address_serves_monitors_and_warns() -> None:
    said = []
    async with served(EVERYWHERE, names=["status.example"], outside=["gpu-1"], warn=said.append) as address:
        for host in (*LOCAL, "10.0.0.7:8790", "[2001:db8::1]", "gpu-1:8790", "Status.Example"):
            assert b" 503 " in await ask(address, named(host).replace(b"/health", b"/broken")), host
        for host in NO_NAMES:
            assert b"200 " in await ask(address, named(host)), host
            assert b" 421 " in await ask(address, named(host).replace(b"/health", b"/broken")), host
    [warning] = said
    assert warning.code == "status_port_open"


@pytest.mark.parametrize(
    ("path", "headers", "expected"),
    [
        ("/metrics", {b"host": b"any.example"}, None),
        ("/cluster", {b"host": b"Status.Example:8790"}, None),
        ("/cluster", {b"host": b"status.example", b"origin": b"https://other.example"}, 403),
        ("/cluster", {b"host": b"10.0.0.7:8790"}, 403),
        ("/cluster", {b"host": b"gpu-1"}, 403),
        ("/cluster", {b"host": b"localhost"}, 403),
        ("/cluster", {}, 403),
        ("/cluster", {b"host": b"10.0.0.7:8790", b"user-agent": b"kube-probe/1.33"}, 403),
        ("/status", {b"host": b"10.0.0.7:8790"}, 403),
        ("/status", {b"host": b"10.0.0.7:8790", b"user-agent": b"kube-probe/1.33"}, 200),
    ],
)
async def test_other_machines_need_a_listed_name(path: str, headers: dict, expected: int | None) -> None:
    check = HostCheck(local=False, listed=["status.example"], ours=["gpu-1"])
    instead = check.refusal(path, list(headers.items()), is_remote=True)
    assert (instead and instead.status) == expected


async def test_a_configured_name_holds_for_a_local_address_too() -> None:
    said: list[str] = []
    async with served(names=["status.example"], warn=said.append) as address:
        assert b"200 " in await ask(address, named("status.example"))
    assert said == []


async def test_cross_origin_request_is_refused() -> None:
    async with served() as address:
        for origin in ("https://evil.example", "null", "http://10.0.0.7"):
            assert b" 403 " in await ask(address, named("localhost", f"Origin: {origin}\r\n"))
        assert b"200 " in await ask(address, named("localhost", "Origin: http://127.0.0.1:3000\r\n"))


async def test_request_without_host_header_is_served() -> None:
    async with served() as address:
        assert b"200 " in await ask(address, b"GET /health HTTP/1.0\r\n\r\n")


# --- feeds -----------------------------------------------------------------------------------


async def test_feed_sends_each_change_once_and_then_keepalives(
    autojump_clock: trio.testing.MockClock,
) -> None:
    said = iter([b"1", b"1", b"2", *[b"3"] * 10_000])

    async def latest() -> bytes:
        return next(said)

    async def feed(query: Query) -> Feed:
        return Feed(latest)

    async with trio.open_nursery() as nursery:
        async with status_port(ANY) as port, serving_pages(port, {"/live": feed}, nursery) as at:
            stream = await trio.open_tcp_stream(at.host, at.port)
            await stream.send_all(get("/live"))
            answer = b""
            # The feed ends cleanly, so that a browser reconnects without an error.
            while not answer.endswith(b"0\r\n\r\n"):
                answer += await stream.receive_some()
            await stream.aclose()
        nursery.cancel_scope.cancel()
    head, _, told = answer.partition(b"\r\n\r\n")
    assert b"text/event-stream" in head and b"no-store" in head
    assert [told.count(b"data: %d\n\n" % number) for number in (1, 2, 3)] == [1, 1, 1]
    assert told.count(b"event: unchanged") > 5


async def test_page_receives_the_decoded_query() -> None:
    async def echo(query: Query) -> Page:
        return json_page(dict(query))

    async with trio.open_nursery() as nursery:
        async with status_port(ANY) as port, serving_pages(port, {"/echo": echo}, nursery) as at:
            assert (await ask(at, get("/echo?text=a%2Fb+c&x=%FF&x"))).endswith(
                b'{"text": "a/b c", "x": "\\ufffd"}\n'
            )
        nursery.cancel_scope.cancel()
