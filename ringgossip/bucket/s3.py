"""The backend for `s3://bucket/prefix`, on obstore, and the search for its keys.

obstore's async calls need asyncio, so only the blocking ones are used. Its error messages quote the server's
reply, which may repeat the access key: they are never passed on, only classified.
"""

import configparser
import contextlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

from ringgossip.bucket.backend import PAGE, BucketError, Bytes, Listed, Missing, Refused, part_bytes

NO_KEYS: Final = (
    "this node has no keys: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, write ~/.aws/credentials, "
    "or set `credentials: instance`"
)

_SMALL_BYTES: Final = 256 * 1024
_SMALL_TIMEOUT: Final = 30.0  # seconds for a whole request with a small body
_LARGE_TIMEOUT: Final = 900.0  # enough for `_PARTS_AT_ONCE` parts of 8 MiB at 40 kB/s
_SILENCE: Final = 60.0  # seconds without a byte until a download fails
_PARTS_AT_ONCE: Final = 4
# The core retries a failed job with backoff, but obstore cannot resume an upload, so its parts try harder.
_RETRIES, _RETRIES_OF_PARTS = 2, 8

_WRONG_KEYS: Final = "its keys are refused: check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
_WRONG_REGION: Final = "it is in another region: set `bucket.region`"
_BY_CODE: Final = {
    "NoSuchBucket": "it does not exist: create it, or correct `bucket.url`",
    "InvalidAccessKeyId": _WRONG_KEYS,
    "SignatureDoesNotMatch": _WRONG_KEYS,
    "ExpiredToken": "its session token has expired: renew AWS_SESSION_TOKEN or ~/.aws/credentials",
    "RequestTimeTooSkewed": "it refuses requests because this machine's clock is wrong: set the clock",
    "PermanentRedirect": _WRONG_REGION,
    "AuthorizationHeaderMalformed": _WRONG_REGION,
}


def find_keys(environment: Mapping[str, str]) -> dict[str, str]:
    """Return obstore's arguments for the keys in the environment or the credentials file, else raise."""
    names = ("access_key_id", "secret_access_key", "session_token")
    keys = {name: environment.get(f"AWS_{name.upper()}", "") for name in names}
    if not (keys["access_key_id"] and keys["secret_access_key"]):
        path = Path(environment.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials")
        profile, parser = environment.get("AWS_PROFILE") or "default", configparser.RawConfigParser()
        try:
            parser.read_string(path.expanduser().read_text(encoding="utf-8"))
        except (FileNotFoundError, NotADirectoryError, RuntimeError):  # RuntimeError: no home folder
            pass
        except OSError as error:
            raise BucketError(f"{path} cannot be read: {error.strerror}") from None
        except (configparser.Error, UnicodeError):  # Their messages quote the file.
            raise BucketError(f"{path} is not a valid credentials file") from None
        keys = {name: parser.get(profile, f"aws_{name}", fallback="") for name in names}
    if not (keys["access_key_id"] and keys["secret_access_key"]):
        raise BucketError(NO_KEYS)
    if not all(value.isascii() and value.isprintable() for value in keys.values()):
        raise BucketError("its keys contain a line break or another invalid character: set them again")
    return {name: value for name, value in keys.items() if value}


def arguments_of(
    url: str, endpoint: str | None, region: str | None, instance: bool, environment: Mapping[str, str]
) -> dict[str, Any]:
    """Return the arguments of `S3Store`. Without keys it would ask the machine's metadata service."""
    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    arguments: dict[str, Any] = {"bucket": bucket, "prefix": prefix.strip("/") or None}
    arguments["disable_bulk_delete"] = True  # Not every provider has it.
    if endpoint:  # Set both, or AWS_ENDPOINT_URL_S3 would override the configuration.
        arguments |= {"endpoint": endpoint, "aws_endpoint_url_s3": endpoint}
    if region:
        arguments["region"] = region
    return arguments if instance else arguments | find_keys(environment)


class S3Backend:
    """An S3-compatible bucket. `patience` scales every timeout."""

    def __init__(
        self, url: str, endpoint: str | None, region: str | None, instance: bool, patience: float = 1.0
    ) -> None:
        arguments = arguments_of(url, endpoint, region, instance, os.environ)
        try:
            from obstore.exceptions import BaseError
            from obstore.store import S3Store
        except ImportError:
            raise BucketError("its client is not installed: pip install 'ringgossip[bucket]'") from None
        self._errors = (BaseError, OSError, ValueError)

        def client(retries: int, **timeouts: float) -> Any:
            options: Any = {name: timedelta(seconds=patience * each) for name, each in timeouts.items()}
            options["allow_http"] = True  # only has an effect if the user named an http:// endpoint
            # A request that timed out is not repeated here, so that `status` reports it at once.
            window = min(timedelta(seconds=240), *(options[name] / 2 for name in timeouts))
            retry: Any = {"max_retries": retries, "retry_timeout": window}
            return S3Store(**arguments, client_options=options, retry_config=retry)

        try:
            self._small = client(_RETRIES, timeout=_SMALL_TIMEOUT)
            self._downloads = client(_RETRIES, timeout=_LARGE_TIMEOUT, read_timeout=_SILENCE)
            self._uploads = client(_RETRIES_OF_PARTS, timeout=_LARGE_TIMEOUT)
        except self._errors:
            raise BucketError(
                "its client refuses the settings: check `bucket:` and AWS_* variables"
            ) from None

    @contextlib.contextmanager
    def _using(self, verb: str, key: str) -> Iterator[None]:
        try:
            yield
        except self._errors as error:
            if isinstance(error, FileNotFoundError) and verb == "read" and "NoSuchBucket" not in str(error):
                raise Missing(f"{key} is missing") from None
            line = describe(str(error), verb)
            if "InvalidObjectState" in line:
                raise Missing(f"{key} is in an archive storage class, and must be restored first") from None
            is_object = verb == "write" and re.match(
                r"it refuses to write .*HTTP 4(00|1[134]) (?!RequestT)", line
            )
            raise (Refused if is_object else BucketError)(line) from None

    def put(self, key: str, data: Iterable[Bytes], size: int) -> None:
        part = part_bytes(size)
        if size <= part:
            body = b"".join(data)
            with self._using("write", key):
                (self._small if size <= _SMALL_BYTES else self._uploads).put(key, body, use_multipart=False)
            return
        raised: list[Exception] = []  # obstore replaces an exception from the iterator with its own

        def watched() -> Iterator[Bytes]:
            try:
                yield from data
            except Exception as error:
                raised.append(error)
                raise

        try:
            with self._using("write", key):
                self._uploads.put(key, watched(), chunk_size=part, max_concurrency=_PARTS_AT_ONCE)
        except Exception as error:
            raise (raised[0] if raised else error) from None

    def get(self, key: str, start: int, length: int) -> Bytes:
        client = self._small if length <= _SMALL_BYTES else self._downloads
        try:
            with self._using("read", key):
                return memoryview(client.get_range(key, start=start, length=length))
        except BucketError as error:
            if "HTTP 416" in str(error):  # The range starts past the end.
                return b""
            raise

    def size(self, key: str) -> int | None:
        with contextlib.suppress(Missing), self._using("read", key):
            return int(self._small.head(key)["size"])
        return None

    def list(self, folder: str, after: str = "") -> list[Listed]:
        # obstore follows continuation tokens until it has `PAGE` objects, so only the last page is short.
        with self._using("list", folder):
            page = next(iter(self._small.list(folder, offset=after or None, chunk_size=PAGE)), ())
        return [Listed(one["path"], one["size"], one["last_modified"].timestamp()) for one in page]

    def delete(self, key: str) -> None:
        with self._using("delete", key), contextlib.suppress(FileNotFoundError):
            self._small.delete(key)


def describe(error: str, verb: str) -> str:
    """Turn an error of obstore into one line that quotes only the HTTP status and S3's error code."""
    code = found[1] if (found := re.search(r"<Code>([A-Za-z]{1,40})</Code>", error)) else ""
    status = int(found[1]) if (found := re.search(r"status(?: code)?:? (\d{3})\b", error)) else 0
    answer = " ".join(filter(None, (f"HTTP {status}" if status else "", code)))
    lowered = error.lower()
    if code in _BY_CODE:
        what = _BY_CODE[code]
    elif status in (401, 403):
        what = f"the keys may not {verb} objects: check them, and the bucket's policy"
    elif status == 429 or code == "SlowDown":
        what = "it limits the rate of requests"
    elif status >= 500 or (status == 200 and code):  # The end of a multipart upload can fail with HTTP 200.
        what = "its server has an error"
    elif status == 301 or "redirect" in lowered:
        what = _WRONG_REGION
    elif status or code:
        what = f"it refuses to {verb} objects"
    elif "timedout" in lowered or "timed out" in lowered:
        what = f"a request to {verb} objects timed out"
    elif "certificate" in lowered:
        what = "its TLS certificate is not trusted: check `bucket.endpoint`, or set SSL_CERT_FILE"
    elif "dns error" in lowered:
        what = "its host name cannot be resolved: check `bucket.endpoint` and `bucket.region`"
    elif "error sending request" in lowered or "connect" in lowered:
        what = "it cannot be reached: check `bucket.endpoint` and the network"
    else:
        what = f"its reply to a request to {verb} objects is invalid: check `bucket.endpoint`"
    return f"{what} ({answer})" if answer else what
