"""The five verbs on each backend, where keys come from, and the one line that each failure gives."""

import os
import re
import socket
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from ringgossip._base.backoff import Backoff
from ringgossip.bucket import backend as backends
from ringgossip.bucket.backend import PART_BYTES, Backend, BucketError, Missing, Refused, listing, prefetched
from ringgossip.bucket.folder import FolderBackend
from ringgossip.bucket.layout import ObjectFormat, RecordObject
from ringgossip.bucket.s3 import NO_KEYS, S3Backend, arguments_of, find_keys, proxy_options
from ringgossip.config import PeerConfig, load_config
from ringgossip.errors import ConfigError
from tests.helpers import buckets
from tests.helpers.facts import Saying


def put(backend: Backend, key: str, data: bytes = b"x") -> None:
    backend.put(key, [data], len(data))


@pytest.mark.parametrize("link", ["files", "unfinished"])
def test_symlink_in_a_folder_changes_nothing_outside(tmp_path: Path, link: str) -> None:
    for name in ("bucket", "home"):
        (tmp_path / name).mkdir()
    (mine := tmp_path / "home" / "mine").write_bytes(b"mine")
    os.utime(mine, (0, 0))
    (tmp_path / "bucket" / link).symlink_to(tmp_path / "home")
    backend = FolderBackend(tmp_path / "bucket")
    for change in (lambda: put(backend, "files/mine"), lambda: backend.delete(f"{link}/mine")):
        with pytest.raises(BucketError, match="remove the symlink"):
            change()
    assert mine.read_bytes() == b"mine"


@pytest.mark.slow
def test_objects_are_written_read_and_deleted(backend: Backend) -> None:
    key = "files/a b/100%25 #1?+é~[x]@01/net.pt"
    put(backend, key, b"0123456789")
    put(backend, "files/empty", b"")
    assert [(one.key, one.size) for one in backend.list("files")] == [(key, 10), ("files/empty", 0)]
    assert (backend.size(key), backend.size("files/none")) == (10, None)
    assert [bytes(backend.get(key, *span)) for span in ((2, 3), (8, 100), (10, 1))] == [b"234", b"89", b""]
    assert bytes(backend.get("files/empty", 0, 10)) == b""
    backend.delete(key)
    backend.delete(key)
    with pytest.raises(Missing):
        backend.get(key, 0, 1)


@pytest.mark.slow
def test_large_object_is_whole_or_absent(backend: Backend) -> None:
    piece = os.urandom(2**20)

    def pieces(fail: bool) -> Iterator[bytes]:
        yield from [piece] * 9
        if fail:
            raise LookupError("the source vanished")

    with pytest.raises(LookupError):
        backend.put("files/big", pieces(True), 10 * 2**20)
    assert backend.list("files") == []
    key = "files/a b/100%25 #1?+é~[x]@01/net.pt"
    backend.put(key, pieces(False), 9 * 2**20)
    assert backend.get(key, PART_BYTES, PART_BYTES) == piece


def test_listing_follows_pages_in_key_order(backend: Backend, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("backend", "folder", "s3"):
        monkeypatch.setattr(f"ringgossip.bucket.{module}.PAGE", 4)
    keys = [f"records/{folder}/{number}" for folder in "abc" for number in range(3)]
    for key in keys:
        put(backend, key)
    assert [one.key for one in listing(backend, "records")] == keys
    assert [one.key for one in backend.list("records", "records/a/z")] == keys[3:7]


def test_part_size_grows_so_that_large_objects_fit_the_limit_of_parts() -> None:
    assert backends.part_bytes(2**30) == PART_BYTES
    assert 2**40 / backends.part_bytes(2**40) <= 10_000


def test_prefetching_keeps_order_and_raises_in_the_consumer() -> None:
    results = prefetched(lambda number: 12 // number, [1, 2, 3, 4, 6, 0], 3)
    assert [next(results) for _ in range(5)] == [12, 6, 4, 3, 2]
    with pytest.raises(ZeroDivisionError):
        next(results)


def test_missing_folder_is_not_created(tmp_path: Path) -> None:
    with pytest.raises(BucketError, match="mount its disk"):
        put(FolderBackend(tmp_path / "unmounted"), "files/a")
    assert not (tmp_path / "unmounted").exists()
    (tmp_path / "file").touch()
    with pytest.raises(BucketError, match="not a folder"):
        put(FolderBackend(tmp_path / "file"), "files/a")


# --- settings -------------------------------------------------------------------------------------


def load(tmp_path: Path, block: str) -> PeerConfig:
    (path := tmp_path / "node.yaml").write_text(f"cluster: c\nnode: n\ndata: /d\ncredentials: /c\n{block}\n")
    return load_config(path, {})


def test_block_of_the_manual_is_valid(tmp_path: Path) -> None:
    page = files("ringgossip").joinpath("docs/guides/back-up-to-a-bucket.md").read_text(encoding="utf-8")
    bucket = load(tmp_path, page.split("```yaml\n")[1].partition("```")[0]).bucket
    assert bucket is not None and (bucket.kinds, bucket.write, bucket.prune) == (None, True, False)


@pytest.mark.parametrize(
    "keys",
    [
        "url: 's3://key:hunter2@bucket'",
        "url: 's3://bucket', endpoint: 'https://key:hunter2@host'",
        "url: 's3://bucket', secret_access_key: hunter2",
        "url: 'file://relative'",
        "url: 's3://bucket/../other'",
        "url: 's3://bucket', write: false, prune: true",
        "url: 's3://bucket', endpoint: 'http://127.0.0.1:9', virtual_hosted: true",
        "write: true",
    ],
)
def test_invalid_block_is_refused_without_quoting_a_secret(tmp_path: Path, keys: str) -> None:
    with pytest.raises(ConfigError, match="bucket") as raised:
        load(tmp_path, f"bucket: {{{keys}}}")
    assert "hunter2" not in str(raised.value)


# --- keys -----------------------------------------------------------------------------------------


def test_environment_precedes_the_credentials_file(tmp_path: Path) -> None:
    file = tmp_path / "credentials"
    file.write_text("[other]\naws_access_key_id = K\naws_secret_access_key = 100%\naws_session_token=T\n")
    environment = {"AWS_SHARED_CREDENTIALS_FILE": str(file), "AWS_PROFILE": "other"}
    assert find_keys(environment) == {"access_key_id": "K", "secret_access_key": "100%", "session_token": "T"}
    assert list(find_keys(environment | buckets.KEYS).values()) == [buckets.KEY, buckets.SECRET]


def test_invalid_credentials_file_is_not_quoted(tmp_path: Path) -> None:
    (tmp_path / "credentials").write_text(f"aws_secret_access_key = {buckets.SECRET}\n")
    with pytest.raises(BucketError, match=r"is not a valid credentials file$"):
        find_keys({"AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "credentials")})


def test_client_gets_no_arguments_without_keys_unless_instance_is_asked_for(tmp_path: Path) -> None:
    # Only the arguments are inspected: a client without keys would ask the machine's metadata service.
    empty = {"AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "none"), "AWS_ACCESS_KEY_ID": "half"}
    with pytest.raises(BucketError) as raised:
        arguments_of("s3://b/p", "http://127.0.0.1:9", None, False, empty)
    assert str(raised.value) == NO_KEYS
    assert "access_key_id" not in arguments_of("s3://b/p", "http://127.0.0.1:9", None, True, buckets.KEYS)


def test_renewed_keys_apply_to_an_open_client(
    server: buckets.Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    if not server.strict:
        pytest.skip("moto accepts any keys")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    file, text = (
        tmp_path / "credentials",
        f"[default]\naws_access_key_id={buckets.KEY}\naws_secret_access_key=",
    )
    file.write_text(f"{text}outdated")
    backend = S3Backend(**server.new_bucket(), instance=False)
    with pytest.raises(BucketError, match="its keys are refused"):
        backend.list("records")
    for content in (text + buckets.SECRET, "half writ"):
        file.write_text(content)
        assert backend.list("records") == []


# --- providers ------------------------------------------------------------------------------------


@pytest.mark.parametrize("endpoint", ["https://host.invalid", "https://b-1.host.invalid"])
def test_virtual_hosted_puts_the_name_into_the_endpoint_once(endpoint: str) -> None:
    arguments = arguments_of("s3://b-1/p", endpoint, None, False, buckets.KEYS, virtual_hosted=True)
    assert arguments["virtual_hosted_style_request"] and arguments["endpoint"] == "https://b-1.host.invalid"


@pytest.mark.slow
def test_socks_proxy_is_bypassed(server: buckets.Server, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("ALL_PROXY", socks := f"socks5://127.0.0.1:{closed.getsockname()[1]}")
        backend = S3Backend(**server.new_bucket(), instance=False)
        put(backend, "files/big", bytes(PART_BYTES + 1))
        assert backend.size("files/big") == PART_BYTES + 1
    both = {"ALL_PROXY": socks, "https_proxy": "http://web.invalid", "NO_PROXY": "nas"}
    assert proxy_options(both, None) == {"proxy_url": "http://web.invalid", "proxy_excludes": "nas"}


@pytest.mark.parametrize("foreign", ["records//x", "records/../x", "records/b//x", "records/b/c/./x"])
def test_key_that_the_client_refuses_is_ignored(server: buckets.Server, foreign: str) -> None:
    bucket, keys = server.new_bucket(), [f"records/{folder}/1" for folder in "abc"]
    foreign = f"{bucket['url'].split('/', 3)[3]}/{foreign}"

    def with_foreign(path: str, status: int, body: bytes) -> tuple[int, bytes]:
        query = {name: value for name, [value] in parse_qs(urlsplit(path).query).items()}
        if "delimiter" in query or not foreign.startswith(query.get("prefix", "-")):
            return status, body
        row = f"<Key>{foreign}</Key><Size>1</Size><LastModified>2024-01-01T00:00:00Z</LastModified>"
        row = f"<Contents>{row}</Contents>" * (foreign > query.get("start-after", ""))
        return status, re.sub(rb"(?=<Contents>|</ListBucketResult>)", row.encode(), body, count=1)

    with buckets.proxy_to(server) as proxy:
        backend = S3Backend(bucket["url"], proxy.endpoint, "us-east-1", False)
        for key in keys:
            put(backend, key)
        proxy.rewrite = with_foreign
        assert [one.key for one in listing(backend, "records")] == keys


# --- failures -------------------------------------------------------------------------------------


def test_store_with_unsorted_listings_is_refused(server: buckets.Server) -> None:
    with buckets.proxy_to(server) as proxy:
        backend = S3Backend(server.new_bucket()["url"], proxy.endpoint, "us-east-1", False)
        for sequence in (1, 2):
            put(backend, RecordObject(bytes(32), sequence, bytes(32), ObjectFormat.FILE).key)
        assert len(backend.list("records")) == 2
        two_rows = re.compile(rb"(<Contents>.*?</Contents>)\s*" * 2, re.S)
        proxy.rewrite = lambda path, status, body: (status, two_rows.sub(rb"\2\1", body))
        with pytest.raises(BucketError, match="key order"):
            backend.list("records")


def test_wrong_keys_are_named(server: buckets.Server, monkeypatch: pytest.MonkeyPatch) -> None:
    if not server.strict:
        pytest.skip("moto accepts any keys")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "another-dummy")
    with pytest.raises(BucketError, match=r"its keys are refused.*HTTP 403"):
        S3Backend(**server.new_bucket(), instance=False).list("records")


def test_missing_bucket_is_not_taken_for_a_missing_object(server: buckets.Server) -> None:
    backend = S3Backend("s3://no-such-bucket", server.endpoint, "us-east-1", False)
    for call in (lambda: backend.list("records"), lambda: backend.get("records/a", 0, 1)):
        with pytest.raises(BucketError, match="it does not exist"):
            call()


@pytest.mark.parametrize(
    ("status", "line"),
    [
        (429, "it limits the rate of requests (HTTP 429 InternalError)"),
        (503, "it limits the rate of requests (HTTP 503 SlowDown)"),
        (500, "its server has an error (HTTP 500 InternalError)"),
        (403, "may not write ... policy ... HTTP 403 AccessDenied"),
        (buckets.HANG, "write ... timed out"),
    ],
)
def test_failure_gives_one_line_without_the_key(server: buckets.Server, status: int, line: str) -> None:
    with buckets.proxy_to(server) as proxy:
        proxy.fault = lambda method, path: status
        patience = 0.005 if status == buckets.HANG else 1.0
        backend = S3Backend(server.new_bucket()["url"], proxy.endpoint, "us-east-1", False, patience)
        with pytest.raises(BucketError) as raised:
            put(backend, "files/a")
    assert str(raised.value) == Saying(line)


@pytest.mark.slow
@pytest.mark.parametrize("status", [503, buckets.STALLED])
def test_part_is_retried_without_sending_the_others_again(
    server: buckets.Server, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    monkeypatch.setattr("ringgossip.bucket.s3_multipart._BACKOFF", Backoff(0.001, 0.002))
    refusals = iter([status] * 60)
    with buckets.proxy_to(server) as proxy:
        proxy.fault = lambda method, path: next(refusals, None) if "partNumber=2" in path else None
        backend = S3Backend(server.new_bucket()["url"], proxy.endpoint, "us-east-1", False)
        put(backend, "files/big", bytes(PART_BYTES + 1))
    assert [sum(f"partNumber={part}" in path for _, path in proxy.seen) for part in (1, 2)] == [1, 61]


NO_SUCH_UPLOAD = 404, b"<Error><Code>NoSuchUpload</Code></Error>"


@pytest.mark.slow
def test_upload_succeeds_although_the_reply_to_its_completion_is_lost(
    server: buckets.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringgossip.bucket.s3_multipart._BACKOFF", Backoff(0.001, 0.002))
    replies = iter([(502, b""), NO_SUCH_UPLOAD])  # The second is what MinIO says.
    with buckets.proxy_to(server) as proxy:
        proxy.rewrite = lambda path, status, body: (
            next(replies) if "uploadId" in path and "partNumber" not in path else (status, body)
        )
        backend = S3Backend(server.new_bucket()["url"], proxy.endpoint, "us-east-1", False)
        put(backend, "files/big", bytes(PART_BYTES + 1))
    assert sum("partNumber" in path for _, path in proxy.seen) == 2


@pytest.mark.slow
def test_earlier_object_of_the_same_size_does_not_hide_a_failed_completion(server: buckets.Server) -> None:
    with buckets.proxy_to(server) as proxy:
        backend = S3Backend(server.new_bucket()["url"], proxy.endpoint, "us-east-1", False)
        put(backend, "files/big", bytes(PART_BYTES + 1))
        proxy.fault = lambda method, path: 404 if method == "POST" and "uploadId" in path else None
        with pytest.raises(BucketError):
            put(backend, "files/big", b"\1" * (PART_BYTES + 1))


def test_one_refused_object_is_not_a_failure_of_the_bucket(server: buckets.Server, tmp_path: Path) -> None:
    with buckets.proxy_to(server) as proxy, pytest.raises(Refused, match="HTTP 400"):
        proxy.fault = lambda method, path: 400
        put(S3Backend(server.new_bucket()["url"], proxy.endpoint, "us-east-1", False), "files/a")
    with pytest.raises(Refused, match="too long"):
        put(FolderBackend(tmp_path), "files/" + "a" * 300)


def test_closed_port_is_reported_as_unreachable(server: buckets.Server) -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        backend = S3Backend("s3://b", f"http://127.0.0.1:{bound.getsockname()[1]}", "us-east-1", False)
        with pytest.raises(BucketError, match="it cannot be reached"):
            backend.list("records")
