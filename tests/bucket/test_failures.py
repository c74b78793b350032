"""A failing bucket as its user sees it: real peers, a real server behind a faulty proxy, and the commands."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest

from ringgossip.cli import main
from ringgossip.cli.demo.data import write_checkpoint
from tests.helpers import buckets
from tests.helpers.cluster import Cluster, Node, everywhere
from tests.helpers.facts import Saying
from tests.helpers.waiting import until

pytestmark = pytest.mark.slow

MIB = 2**20
Command = Callable[..., str]


IMPATIENT = {"ringgossip.bucket.s3._SMALL_TIMEOUT": 1}
HASTY = {"ringgossip.bucket.s3_multipart._RETRY_SECONDS": 1}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path)
    yield made
    assert made.close() == []


@pytest.fixture
def command(capsys: pytest.CaptureFixture[str]) -> Command:
    def run(node: Node, *words: str) -> str:
        config = node.folder / f"{node.name}.yaml"
        where = ("--data", node.data) if words[0] == "status" else ("--config", config)
        main([*words, *map(str, where)])
        return "".join(capsys.readouterr())

    return run


def checkpoint(path: Path, size: int = MIB) -> Path:
    write_checkpoint(path, size)
    return path


def bucket_of(node: Node) -> dict[str, Any]:
    return node.client.status()["bucket"] or {}


def diagnosis(command: Command, node: Node) -> list[tuple[bool | None, str]]:
    """Return doctor's findings about the bucket, and any other failed check that mentions it."""
    checks = json.loads(command(node, "doctor", "--json"))["checks"]
    return [
        (one["ok"], one["text"])
        for one in checks
        if one["name"] == "bucket" or (one["ok"] is False and "s3://" in one["text"])
    ]


def test_each_failure_is_one_line_and_peers_still_replicate(
    cluster: Cluster,
    server: buckets.Server,
    command: Command,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    lines = {
        "throttled": "it limits the rate of requests (HTTP 429",
        "broken": "its server has an error (HTTP 500",
        "hung": "a request to list objects timed out",
        "missing": "it does not exist: create it",
        "wrong": "its keys are refused" if server.strict else "the keys may not list objects",
    }
    statuses = {
        "throttled": 429,
        "broken": 500,
        "hung": buckets.HANG,
        "wrong": None if server.strict else 403,
    }
    keys, token = tmp_path / "credentials", "dummy-session-token"

    def write_keys(secret: str) -> None:
        keys.write_text(f"[default]\naws_access_key_id = {buckets.KEY}\naws_secret_access_key = {secret}\n")

    with ExitStack() as stack:
        proxies = {name: stack.enter_context(buckets.proxy_to(server)) for name in lines}
        nodes = {}
        for name, proxy in proxies.items():
            proxy.fault = lambda method, path, name=name: statuses.get(name)
            bucket = server.new_bucket() | {"endpoint": proxy.endpoint}
            nodes[name] = cluster.node(
                name, bucket=bucket | ({"url": "s3://absent"} if name == "missing" else {})
            )
            with monkeypatch.context() as patch:
                if name == "wrong":
                    write_keys("dummy-wrong-secret")
                    patch.delenv("AWS_SECRET_ACCESS_KEY")
                elif name == "hung":
                    patch.setenv("AWS_SESSION_TOKEN", token)
                nodes[name].start(wait=False, constants=IMPATIENT if name == "hung" else None)
        cluster.meet(*(node.ready() for node in nodes.values()))

        for node in nodes.values():
            receipt = node.client.publish("models", checkpoint(tmp_path / f"{node.name}.pt"), copies=4)
            assert sorted(receipt.holders) == sorted(nodes.keys() - {node.name})
        said = ""
        for name, node in nodes.items():
            until(lambda: lines[name] in (bucket_of(node)["problem"] or ""), f"{name} to report")  # noqa: B023
            status = command(node, "status")
            assert " ".join(status.split()).count(lines[name]) == 1, status
            [(ok, text)] = diagnosis(command, node)
            assert ok is False and lines[name] in text and "\n" not in text
            # However often it is retried, the log has the line once.
            assert len(node.logs(lines[name])) == 1
            said += status + command(node, "doctor") + command(node, "config", "show")
            said += json.dumps([node.client.status(), node.client.members(), node.client.cluster()])

        # A request that times out is reported before it is repeated, and only then retried with backoff.
        assert len(proxies["hung"].seen) <= bucket_of(nodes["hung"])["requests"]["list"]

        # The retries end the failure without a restart, and the uploads catch up.
        write_keys(buckets.SECRET)
        for name in ("wrong", "throttled"):
            proxies[name].fault = lambda method, path: None
        for node in (nodes["wrong"], nodes["throttled"]):
            node.event("BucketRecovered")
            until(lambda: bucket_of(node)["artifacts"] == len(nodes), "the uploads")  # noqa: B023
            assert [ok for ok, _ in diagnosis(command, node)] == [True]
        nodes["hung"].stop()

    written = [path for path in tmp_path.rglob("*") if path.is_file() and path != keys]
    everything = said.encode() + b"".join(path.read_bytes() for path in written if ".tmp" not in path.name)
    for secret in (buckets.KEY, buckets.SECRET, "dummy-wrong-secret", token):
        assert secret.encode() not in everything


def short_pages() -> buckets.Rewrite:
    """Split each listing into an empty page and pages of two objects, as S3 may."""
    rests: list[tuple[bytes, list[bytes]]] = []

    def rewrite(path: str, status: int, body: bytes) -> tuple[int, bytes]:
        query = parse_qs(urlsplit(path).query)
        if "list-type" not in query:
            return status, body
        if "continuation-token" in query:
            head, objects = rests[int(query["continuation-token"][0])]
            page, objects = objects[:2], objects[2:]
        else:
            head, page, objects = (
                b"<ListBucketResult>",
                [],
                re.findall(rb"<Contents>.*?</Contents>", body, re.S),
            )
        more = b"<IsTruncated>true</IsTruncated><NextContinuationToken>%d</NextContinuationToken>" % len(
            rests
        )
        rests.append((head, objects))
        return 200, head + b"".join(page) + (more if objects else b"") + b"</ListBucketResult>"

    return rewrite


def test_upload_and_restore_through_short_pages_and_errors(
    cluster: Cluster, server: buckets.Server, command: Command, tmp_path: Path
) -> None:
    with buckets.proxy_to(server) as proxy:
        bucket = server.new_bucket() | {"endpoint": proxy.endpoint}
        author = cluster.node("author", bucket=bucket).start(constants=HASTY)
        # S3 can answer the last request of a multipart upload with 200 and an error.
        proxy.fault = lambda method, path: 200 if method == "POST" and "uploadId" in path else None
        large = checkpoint(tmp_path / "large.pt", 17 * MIB)
        author.client.publish("models", large)
        assert author.event("BucketTrouble")["reason"] == "its server has an error (HTTP 500 InternalError)"
        assert "(bucket)" not in author.client.artifacts()[0].holders
        proxy.fault = lambda method, path: None
        paths = [large, *(checkpoint(tmp_path / f"{number}.pt", 65536) for number in range(4))]
        for path in paths:
            assert author.client.publish("models", path, copies=1, timeout=120).holders == ("(bucket)",)
        artifacts = author.client.artifacts()
        author.kill()
        assert diagnosis(command, author) == [(True, Saying(f"{bucket['url']} ... listed ... not tried"))]
        proxy.fault = lambda method, path: 403
        assert "the keys may not list objects" in diagnosis(command, author)[0][1]

        proxy.rewrite = short_pages()
        proxy.fault = lambda method, path: 503 if "/files/" in path and "large" in path else None
        new = cluster.node("new", bucket=bucket, seeds=[]).start()
        assert "HTTP 503" in new.event("BucketTrouble")["reason"]
        proxy.fault = lambda method, path: None
        for artifact in artifacts:
            everywhere([new], artifact)
        assert Path(new.client.artifacts(name="large.pt")[0].path).read_bytes() == large.read_bytes()
        assert any("continuation-token" in path for _, path in proxy.seen)


def test_uploads_wait_for_the_bandwidth_limit(cluster: Cluster, tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    node = cluster.node("slow", bucket={"url": f"file://{disk}"}, bandwidth={"send_bytes_per_second": 20_000})
    node.start().client.publish("models", checkpoint(tmp_path / "a.pt", 8 * MIB))  # 7 minutes at that rate
    until(lambda: bucket_of(node)["bytes_uploaded"] > 65536, "the upload to begin")
    assert node.client.publish("models", tmp_path / "a.pt", copies=1, timeout=2).holders == ()
    assert bucket_of(node)["bytes_uploaded"] < 4 * MIB and not bucket_of(node)["problem"]
    node.stop()  # A waiting upload does not delay the exit.
    assert not list(disk.rglob("a.pt"))


def test_downloads_wait_for_the_bandwidth_limit(cluster: Cluster, tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    bucket = {"url": f"file://{disk}"}
    author = cluster.node("author", bucket=bucket).start()
    author.client.publish("models", checkpoint(tmp_path / "a.pt", 8 * MIB), copies=1, timeout=60)
    author.kill()
    limit = {"receive_bytes_per_second": 20_000}  # 7 minutes for that file
    new = cluster.node("new", bucket=bucket, seeds=[], bandwidth=limit)
    new.start(constants={"ringgossip.bucket.rules.fetches.GRACE": 0})
    until(lambda: bucket_of(new)["bytes_downloaded"] > 30_000, "the download to begin")
    assert bucket_of(new)["bytes_downloaded"] < 4 * MIB
    new.stop()
