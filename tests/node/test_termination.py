"""Termination notices, polled from mock metadata services on loopback that follow the providers' docs."""

import json
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest
import trio

from ringgossip.config.settings import Termination
from ringgossip.errors import OperationFailed
from ringgossip.events import Event, TerminationNoticesUnavailable
from ringgossip.node import termination
from ringgossip.node.termination import provider_notices, url_notices, watch_termination
from tests.helpers.waiting import TIMEOUT, until_async


class Metadata(ThreadingHTTPServer):
    """A mock of three providers' metadata services; `said` maps each path to its response."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.said: dict[str, object] = {}
        self.asked: list[str] = []
        self.tokens: set[str | None] = {"TOKEN"}  # what EC2 accepts; None stands for IMDSv1
        self.token_arrives = True

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"


class _Handler(BaseHTTPRequestHandler):
    server: Metadata

    def do_PUT(self) -> None:
        if not self.server.token_arrives:
            self.rfile.read(1)  # until the client gives up
            return
        seconds = int(self.headers.get("X-aws-ec2-metadata-token-ttl-seconds", 0))
        known = self.path == "/latest/api/token" and 1 <= seconds <= 21600
        self._answer(200 if known else 400, "TOKEN")

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        self.server.asked.append(path)
        if (
            path.startswith("/latest/")
            and self.headers.get("X-aws-ec2-metadata-token") not in self.server.tokens
        ):
            self._answer(401)
        elif path.startswith("/computeMetadata/") and self.headers.get("Metadata-Flavor") != "Google":
            self._answer(403)
        elif path.startswith("/metadata/") and (
            self.headers.get("Metadata") != "true" or "api-version=20" not in self.path
        ):
            self._answer(400)
        elif path in self.server.said:
            said = self.server.said[path]
            self._answer(200, said if isinstance(said, str) else json.dumps(said))
        else:
            self._answer(404)

    def _answer(self, status: int, body: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *arguments: object) -> None:
        pass


@pytest.fixture
def metadata() -> Iterator[Metadata]:
    server = Metadata()
    thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    yield server
    server.shutdown()
    thread.join()
    server.server_close()


def test_aws_interruption_is_read_with_a_session_token(metadata: Metadata) -> None:
    assert provider_notices("aws", metadata.url) == []
    metadata.said["/latest/meta-data/spot/instance-action"] = {
        "action": "terminate", "time": "2026-09-18T08:22:00Z"
    }  # fmt: skip
    assert provider_notices("aws", metadata.url + "/") == [("aws: terminate at 2026-09-18T08:22:00Z", 110)]


def test_aws_rebalance_recommendation_is_an_early_notice(metadata: Metadata) -> None:
    metadata.said["/latest/meta-data/events/recommendations/rebalance"] = {"noticeTime": "08:10"}
    assert provider_notices("aws", metadata.url) == [("aws: rebalance recommended at 08:10", 110)]
    metadata.said["/latest/meta-data/spot/instance-action"] = {"action": "stop", "time": "08:22"}
    assert provider_notices("aws", metadata.url) == [("aws: stop at 08:22", 110)]


def test_aws_falls_back_to_imdsv1_or_names_the_hop_limit(
    metadata: Metadata, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = termination._call

    def impatient_for_tokens(url: str, headers: dict[str, str], method: str = "GET") -> str:
        monkeypatch.setattr(termination, "_TIMEOUT", 0.05 if method == "PUT" else TIMEOUT)
        return call(url, headers, method)

    monkeypatch.setattr(termination, "_call", impatient_for_tokens)
    metadata.token_arrives = False
    metadata.said["/latest/meta-data/spot/instance-action"] = {"action": "stop", "time": "08:22"}
    with pytest.raises(OperationFailed, match="--http-put-response-hop-limit 2"):
        provider_notices("aws", metadata.url)
    metadata.tokens.add(None)
    assert provider_notices("aws", metadata.url) == [("aws: stop at 08:22", 110)]


def test_google_answers_in_the_body_and_a_migration_is_no_notice(metadata: Metadata) -> None:
    instance = "/computeMetadata/v1/instance"
    metadata.said = {f"{instance}/preempted": "FALSE", f"{instance}/maintenance-event": "NONE"}
    assert provider_notices("gcp", metadata.url) == []
    metadata.said[f"{instance}/maintenance-event"] = "MIGRATE_ON_HOST_MAINTENANCE"
    assert provider_notices("gcp", metadata.url) == []
    metadata.said[f"{instance}/maintenance-event"] = "TERMINATE_ON_HOST_MAINTENANCE"
    assert provider_notices("gcp", metadata.url) == [("gcp: TERMINATE_ON_HOST_MAINTENANCE", 22)]
    metadata.said[f"{instance}/preempted"] = "TRUE\n"
    assert provider_notices("gcp", metadata.url) == [("gcp: preempted", 22)]


def azure_event(kind: str, *machines: str) -> dict[str, object]:
    return {
        "EventId": f"{kind}-1", "EventType": kind, "ResourceType": "VirtualMachine",
        "Resources": machines, "EventStatus": "Scheduled", "NotBefore": "Mon, 19 Sep 2026 18:29:47 GMT",
    }  # fmt: skip


def test_azure_counts_only_events_that_terminate_this_machine(
    metadata: Metadata,
) -> None:
    events: list[dict[str, object]] = []
    metadata.said["/metadata/scheduledevents"] = {"DocumentIncarnation": 1, "Events": events}
    metadata.said["/metadata/instance/compute/name"] = "gpu_7"
    assert provider_notices("azure", metadata.url) == []
    events += [azure_event("Freeze", "gpu_7"), azure_event("Preempt", "gpu_8")]
    assert provider_notices("azure", metadata.url) == []
    events.append(azure_event("Terminate", "gpu_8", "GPU_7"))
    assert provider_notices("azure", metadata.url) == [("azure: Terminate, event Terminate-1", 22)]
    del metadata.said["/metadata/instance/compute/name"]
    assert provider_notices("azure", metadata.url) == [
        ("azure: Preempt, event Preempt-1", 22),  # Without our name, any event may be ours.
        ("azure: Terminate, event Terminate-1", 22),
    ]


@pytest.mark.parametrize(
    ("provider", "said", "reason"),
    [
        ("aws", {"/latest/meta-data/spot/instance-action": "<html>"}, "as aws documents"),
        ("gcp", {}, "HTTP Error 404: Not Found"),
        ("gcp", {"/computeMetadata/v1/instance/preempted": "<html>"}, "as gcp documents"),
        ("azure", {"/metadata/scheduledevents": ["Events"]}, "as azure documents"),
        ("azure", {"/metadata/scheduledevents": {"Events": ["x"]}}, "as azure documents"),
    ],
)
def test_undocumented_response_is_an_error_not_a_notice(
    metadata: Metadata, provider: str, said: dict[str, object], reason: str
) -> None:
    metadata.said = said
    with pytest.raises(OperationFailed, match=reason):
        provider_notices(provider, metadata.url)


def test_custom_url_gives_notice_with_status_200(metadata: Metadata) -> None:
    assert url_notices(f"{metadata.url}/notice") == []
    metadata.said["/notice"] = ""
    assert url_notices(f"{metadata.url}/notice") == [(f"{metadata.url}/notice", None)]


@pytest.mark.trio
async def test_an_address_that_answers_rubbish_or_not_at_all_gives_no_notice() -> None:
    async def serve(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(b"SSH-2.0-OpenSSH_9.2\r\n\r\n")
        await stream.aclose()

    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, host="127.0.0.1"), serve, 0)
        url = f"http://127.0.0.1:{listener.socket.getsockname()[1]}"
        assert await trio.to_thread.run_sync(url_notices, url) == []
        nursery.cancel_scope.cancel()
    assert url_notices(url) == []
    with pytest.raises(OperationFailed, match=r"^no answer from http://127.0.0.1:\d+: Connection refused$"):
        provider_notices("aws", url)


@pytest.mark.trio
async def test_each_notice_and_an_unavailable_provider_are_reported_once(metadata: Metadata) -> None:
    instance = "/computeMetadata/v1/instance"
    told: list[str | Event] = []

    async def noticed(source: str, seconds: float | None) -> None:
        told.append(source)
        await trio.sleep_forever()  # A long drain must not hide the next notice.

    async def expect(count: int) -> None:
        asked = len(metadata.asked)
        await until_async(lambda: len(told) >= count and len(metadata.asked) >= asked + 5)
        assert len(told) == count

    async with trio.open_nursery() as nursery:
        going = Termination(provider="gcp", endpoint=metadata.url, every_seconds=0.1)
        nursery.start_soon(watch_termination, going, noticed, told.append, 0.0)
        await expect(1)
        metadata.said[f"{instance}/maintenance-event"] = "TERMINATE_ON_HOST_MAINTENANCE"
        metadata.said[f"{instance}/preempted"] = "FALSE"
        await expect(2)
        metadata.said[f"{instance}/preempted"] = "TRUE"
        await expect(3)
        nursery.cancel_scope.cancel()
    assert isinstance(told[0], TerminationNoticesUnavailable)
    assert told[1:] == ["gcp: TERMINATE_ON_HOST_MAINTENANCE", "gcp: preempted"]


@pytest.mark.trio
async def test_watcher_returns_at_once_when_nothing_is_configured() -> None:
    with trio.fail_after(TIMEOUT):
        await watch_termination(Termination(), None, None)  # type: ignore[arg-type]


@pytest.mark.trio
async def test_notice_that_was_cancelled_counts_again(nursery, monkeypatch, tmp_path) -> None:
    answers = [[("going", None)], [("going", None)], [], [("going", None)], [], []]
    monkeypatch.setattr(termination, "_file_notices", lambda _: answers.pop(0) if answers else [])
    texts = []

    async def noticed(text: str, _: float | None) -> None:
        texts.append(text)

    nursery.start_soon(watch_termination, Termination(file=tmp_path, every_seconds=0.1), noticed, print)
    await until_async(lambda: not answers)
    assert texts == ["going", "going"]
