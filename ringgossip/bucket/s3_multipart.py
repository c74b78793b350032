"""Upload a large object to S3 in parts, with botocore, and repeat only the parts that fail.

A rented machine's link stalls for 20 seconds, and S3 answers one part with `400 RequestTimeout`. obstore
would give up the whole upload, and has no call for a single part. It still makes all other requests, since
it needs less CPU and memory. So botocore is imported only for the first large object.
"""

import contextlib
import os
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import botocore.session
from botocore import exceptions
from botocore.config import Config

from ringgossip._base.backoff import Backoff
from ringgossip.bucket.backend import Bytes, prefetched

_PARTS_AT_ONCE: Final = 4
_SEND_TIMEOUT: Final = 60.0  # seconds without progress
_REPLY_TIMEOUT: Final = 900.0  # A slow link still empties its buffers, or the server joins the parts.
_RETRY_SECONDS: Final = 720.0
_MARK: Final = "upload"  # the name of the metadata that identifies one upload
_BACKOFF: Final = Backoff(0.5, 15.0)
# `bucket:` and `s3.py` decide everything, so the AWS CLI's files must not change the endpoint or the keys.
_WITHOUT_FILES: Final = {
    "profile": (None, None, None, None),
    "config_file": (None, None, os.devnull, None),
    "credentials_file": (None, None, os.devnull, None),
}
_NETWORK_ERRORS: Final = (exceptions.ConnectionError, exceptions.HTTPClientError)


class MultipartUploader:
    """Uploads to one bucket. `keys` returns the current keys, or none for the role of the machine."""

    def __init__(
        self,
        bucket: str,
        keys: Callable[[], Mapping[str, str]],
        *,
        endpoint: str | None,
        region: str,
        virtual_hosted: bool,
        proxy: str,
        timeout_scale: float,
    ) -> None:
        self._bucket = bucket
        self._keys = keys
        self._endpoint = endpoint
        self._retry_seconds = timeout_scale * _RETRY_SECONDS
        self._config = Config(
            region_name=region,
            s3={"addressing_style": "virtual" if virtual_hosted else "path", "payload_signing_enabled": True},
            request_checksum_calculation="when_required",  # Several providers refuse checksum trailers.
            retries={"total_max_attempts": 1},
            connect_timeout=timeout_scale * _SEND_TIMEOUT,
            read_timeout=timeout_scale * _REPLY_TIMEOUT,
            proxies={"http": proxy, "https": proxy} if proxy else {},
        )
        self._session = botocore.session.Session(session_vars=_WITHOUT_FILES)
        self._lock = threading.Lock()  # Clients are thread-safe, but sessions are not.
        self._cached: tuple[Mapping[str, str], Any] | None = None

    def put(self, key: str, data: Iterable[Bytes], part_bytes: int) -> None:
        """Write an object atomically. A failed request raises `OSError`, with a text for `s3.describe`."""
        mark = os.urandom(16).hex()
        upload_id = self._request("create_multipart_upload", Key=key, Metadata={_MARK: mark})["UploadId"]
        upload = {"Key": key, "UploadId": upload_id}
        has_ended = threading.Event()

        def send(numbered: tuple[int, bytes]) -> dict[str, Any]:
            number, body = numbered
            reply = self._repeat("upload_part", has_ended, **upload, PartNumber=number, Body=body)
            return {"PartNumber": number, "ETag": reply["ETag"]}

        try:
            parts = list(prefetched(send, enumerate(_parts(data, part_bytes), 1), _PARTS_AT_ONCE))
            self._complete(upload, parts, mark, has_ended)
        except Exception:
            has_ended.set()
            with contextlib.suppress(OSError):  # The bucket's lifecycle rule removes what remains.
                self._request("abort_multipart_upload", **upload)
            raise

    def _complete(
        self, upload: Mapping[str, str], parts: list[dict[str, Any]], mark: str, has_ended: threading.Event
    ) -> None:
        """Join the parts into the object.

        The server may have joined them although its reply was lost. MinIO then refuses the repeated request
        with `NoSuchUpload`, as it does for an upload that was aborted. Only the object can tell them apart.
        """
        try:
            self._repeat("complete_multipart_upload", has_ended, **upload, MultipartUpload={"Parts": parts})
        except _Transient:
            raise
        except OSError:
            if not self._has_mark(upload["Key"], mark, has_ended):
                raise

    def _has_mark(self, key: str, mark: str, has_ended: threading.Event) -> bool:
        """Return whether this very upload has made the object, and not an earlier one of the same key."""
        try:
            metadata = self._repeat("head_object", has_ended, Key=key).get("Metadata", {})
        except OSError:
            return False
        return mark in metadata.values()  # Servers differ in the case of the name.

    def _repeat(self, operation: str, has_ended: threading.Event, **arguments: Any) -> Any:
        """Make a request until it succeeds or fails permanently, or the upload has ended."""
        deadline = time.monotonic() + self._retry_seconds
        failures = 0
        while True:
            try:
                return self._request(operation, **arguments)
            except _Transient:
                failures += 1
                if time.monotonic() > deadline or has_ended.wait(_BACKOFF.delay(failures)):
                    raise

    def _request(self, operation: str, **arguments: Any) -> Any:
        try:
            return getattr(self._client(), operation)(Bucket=self._bucket, **arguments)
        except exceptions.ClientError as error:
            status = error.response["ResponseMetadata"]["HTTPStatusCode"]
            code = error.response.get("Error", {}).get("Code", "")
            is_transient = status >= 500 or status in (408, 429) or code == "RequestTimeout"
            raise (_Transient if is_transient else OSError)(f"status {status}: <Code>{code}</Code>") from None
        except exceptions.ConnectTimeoutError, exceptions.ReadTimeoutError:
            raise _Transient("timed out") from None
        except _NETWORK_ERRORS as error:
            raise _Transient(f"error sending request: {error}") from None
        except exceptions.BotoCoreError as error:
            raise OSError(str(error)) from None

    def _client(self) -> Any:
        """Return a client with the current keys, which may be renewed during an upload."""
        keys = self._keys()
        with self._lock:
            if self._cached is None or self._cached[0] != keys:
                client = self._session.create_client(
                    "s3",
                    endpoint_url=self._endpoint,
                    config=self._config,
                    verify=ssl.get_default_verify_paths().cafile,  # the system's, or SSL_CERT_FILE
                    **{f"aws_{name}": value for name, value in keys.items()},
                )
                self._cached = keys, client
            return self._cached[1]


class _Transient(OSError):
    """The same request may succeed if it is repeated."""


def _parts(data: Iterable[Bytes], size: int) -> Iterator[bytes]:
    """Yield `data` in parts of exactly this size, as R2 demands, and then the rest."""
    pieces: list[memoryview] = []
    room = size
    for whole in data:
        piece = memoryview(whole)
        while len(piece) >= room:
            yield b"".join([*pieces, piece[:room]])
            piece = piece[room:]
            pieces = []
            room = size
        if piece:
            pieces.append(piece)
            room -= len(piece)
    if pieces:
        yield b"".join(pieces)
