"""The backend for `s3://bucket/prefix`, on obstore, and the search for its keys.

obstore's async calls need asyncio, so only the blocking ones are used. Its error messages quote the server's
reply, which may repeat the access key: they are never passed on, only classified.
"""

import builtins
import configparser
import contextlib
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from ringgossip.bucket.backend import PAGE, BucketError, Bytes, Listed, Missing, Refused, part_bytes
from ringgossip.bucket.layout import RecordObject
from ringgossip.config.proxy import is_socks

if TYPE_CHECKING:
    from ringgossip.bucket.s3_multipart import MultipartUploader

NO_KEYS: Final = (
    "this node has no keys: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, write ~/.aws/credentials, "
    "or set `credentials: instance`"
)
_NO_CLIENT: Final = "its client is not installed: run pip install '.[bucket]' in a checkout of ringgossip"

_SMALL_BYTES: Final = 256 * 1024
_SMALL_TIMEOUT: Final = 30.0  # seconds for a whole request with a small body
_LARGE_TIMEOUT: Final = 900.0  # enough for four requests of 8 MiB at 40 kB/s
_SILENCE: Final = 60.0  # seconds without a byte until a download fails
_RETRIES: Final = 2  # The core retries a failed job with backoff.
_EVERY_HOST: Final = "*,0.0.0.0/0,::/0"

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


class NoKeys(BucketError):
    """This node has no keys for the bucket."""


def find_keys(environment: Mapping[str, str]) -> dict[str, str]:
    """Return obstore's arguments for the keys in the environment or the credentials file, else raise."""
    names = ("access_key_id", "secret_access_key", "session_token")
    keys = {name: environment.get(f"AWS_{name.upper()}", "") for name in names}
    if not (keys["access_key_id"] and keys["secret_access_key"]):
        path = Path(environment.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials")
        profile, parser = environment.get("AWS_PROFILE") or "default", configparser.RawConfigParser()
        try:
            parser.read_string(path.expanduser().read_text(encoding="utf-8"))
        except FileNotFoundError, NotADirectoryError, RuntimeError:  # RuntimeError: no home folder
            pass
        except OSError as error:
            raise BucketError(f"{path} cannot be read: {error.strerror}") from None
        except configparser.Error, UnicodeError:  # Their messages quote the file.
            raise BucketError(f"{path} is not a valid credentials file") from None
        keys = {name: parser.get(profile, f"aws_{name}", fallback="") for name in names}
    if not (keys["access_key_id"] and keys["secret_access_key"]):
        raise NoKeys(NO_KEYS)
    if not all(value.isascii() and value.isprintable() for value in keys.values()):
        raise BucketError("its keys contain a line break or another invalid character: set them again")
    return {name: value for name, value in keys.items() if value}


def _renewed_keys(environment: Mapping[str, str]) -> Callable[[], dict[str, str]]:
    """Return a function that reads the keys again at each call. Raises like `find_keys`."""
    keys = find_keys(environment)

    def read() -> dict[str, str]:
        nonlocal keys
        with contextlib.suppress(BucketError):  # The file may be half written.
            keys = find_keys(environment)
        return keys

    return read


def _renewing(environment: Mapping[str, str]) -> Callable[[], dict[str, Any]]:
    """Return a credential provider for obstore that has the current keys. Raises like `find_keys`."""
    keys = _renewed_keys(environment)

    def provide() -> dict[str, Any]:
        found = {("token" if name == "session_token" else name): value for name, value in keys().items()}
        return {"token": None, **found, "expires_at": datetime.now(UTC)}

    return provide


def proxy_options(environment: Mapping[str, str], endpoint: str | None) -> dict[str, str]:
    """Return the client options that make obstore ignore a SOCKS proxy, which it cannot use.

    Naming a proxy turns off those from the environment. It is the HTTP proxy if there is one, and otherwise
    one that no host uses.
    """
    scheme = "http" if (endpoint or "").startswith("http:") else "https"
    own, general, excluded = (
        environment.get(name.upper()) or environment.get(name, "")
        for name in (f"{scheme}_proxy", "all_proxy", "no_proxy")
    )
    usable = next((one for one in (own, general) if one and not is_socks(one)), "")
    if not (is_socks(own) or is_socks(general)):
        return {}
    if usable:
        return {"proxy_url": usable, "proxy_excludes": excluded}
    return {"proxy_url": "http://unused.invalid", "proxy_excludes": _EVERY_HOST}


def arguments_of(
    url: str,
    endpoint: str | None,
    region: str | None,
    instance: bool,
    environment: Mapping[str, str],
    virtual_hosted: bool = False,
) -> dict[str, Any]:
    """Return the arguments of `S3Store`. Without keys it would ask the machine's metadata service."""
    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    arguments: dict[str, Any] = {"bucket": bucket, "prefix": prefix.strip("/") or None}
    arguments["disable_bulk_delete"] = True  # Not every provider has it.
    if virtual_hosted:
        arguments["virtual_hosted_style_request"] = True
        if endpoint and f"://{bucket}." not in endpoint:  # obstore expects the name in the endpoint.
            endpoint = endpoint.replace("://", f"://{bucket}.", 1)
    if endpoint:  # Set both, or AWS_ENDPOINT_URL_S3 would override the configuration.
        arguments |= {"endpoint": endpoint, "aws_endpoint_url_s3": endpoint}
    if region:
        arguments["region"] = region
    if instance:
        return arguments
    if environment.get("AWS_ACCESS_KEY_ID") and environment.get("AWS_SECRET_ACCESS_KEY"):
        return arguments | find_keys(environment)
    return arguments | {"credential_provider": _renewing(environment)}


def _multipart_uploader(
    arguments: Mapping[str, Any], instance: bool, timeout_scale: float
) -> "MultipartUploader":
    """Return the uploader for the bucket that `arguments_of` describes."""
    from urllib.request import getproxies, proxy_bypass

    try:
        from ringgossip.bucket.s3_multipart import MultipartUploader
    except ImportError:
        raise BucketError(_NO_CLIENT) from None
    environment = os.environ
    bucket = arguments["bucket"]
    virtual_hosted = "virtual_hosted_style_request" in arguments
    endpoint = arguments.get("endpoint")
    if endpoint and virtual_hosted:
        endpoint = endpoint.replace(f"://{bucket}.", "://", 1)  # botocore adds the name itself.
    url = urlsplit(endpoint or "https://s3.amazonaws.com")
    proxies = getproxies()
    usable = (
        proxies[name] for name in (url.scheme, "all") if name in proxies and not is_socks(proxies[name])
    )
    region = arguments.get("region") or environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION")
    return MultipartUploader(
        bucket,
        dict if instance else _renewed_keys(environment),
        endpoint=endpoint,
        region=region or "us-east-1",
        virtual_hosted=virtual_hosted,
        proxy="" if proxy_bypass(url.netloc) else next(usable, ""),
        timeout_scale=timeout_scale,
    )


class _InvalidKey(BucketError):
    """A page of a listing has a key that obstore refuses, such as `a//b`, so it returns none of the page."""

    def __init__(self, key: str) -> None:
        super().__init__(f"its client cannot list objects beside the key {key[:200]!r}: delete that object")
        self.key = key


class S3Backend:
    """An S3-compatible bucket. `timeout_scale` scales every timeout."""

    def __init__(
        self,
        url: str,
        endpoint: str | None,
        region: str | None,
        instance: bool,
        timeout_scale: float = 1.0,
        virtual_hosted: bool = False,
    ) -> None:
        arguments = arguments_of(url, endpoint, region, instance, os.environ, virtual_hosted)
        try:
            from obstore.exceptions import BaseError
            from obstore.store import S3Store
        except ImportError:
            raise BucketError(_NO_CLIENT) from None
        self._errors = (BaseError, OSError, ValueError)
        self._prefix = f"{arguments['prefix']}/" if arguments["prefix"] else ""

        def client(**timeouts: float) -> Any:
            options: Any = {name: timedelta(seconds=timeout_scale * each) for name, each in timeouts.items()}
            # A request that timed out is not repeated here, so that `status` reports it at once.
            window = min(timedelta(seconds=240), *(each / 2 for each in options.values()))
            retry: Any = {"max_retries": _RETRIES, "retry_timeout": window}
            options["allow_http"] = True  # only has an effect if the user named an http:// endpoint
            options |= proxy_options(os.environ, endpoint)
            return S3Store(**arguments, client_options=options, retry_config=retry)

        self._multipart = cache(partial(_multipart_uploader, arguments, instance, timeout_scale))
        try:
            self._small = client(timeout=_SMALL_TIMEOUT)
            self._downloads = client(timeout=_LARGE_TIMEOUT, read_timeout=_SILENCE)
            self._uploads = client(timeout=_LARGE_TIMEOUT)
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
            if found := re.match(
                r'Encountered object with invalid path: .*?Path "(.*?)"[ :]', str(error), re.S
            ):
                raise _InvalidKey(found[1].removeprefix(self._prefix)) from None
            line = describe(str(error), verb)
            if "InvalidObjectState" in line:
                raise Missing(f"{key} is in an archive storage class, and must be restored first") from None
            is_object = verb == "write" and re.match(r"it refuses to write .*HTTP 4(00|1[134])", line)
            raise (Refused if is_object else BucketError)(line) from None

    def put(self, key: str, data: Iterable[Bytes], size: int) -> None:
        part = part_bytes(size)
        if size <= part:
            body = b"".join(data)
            with self._using("write", key):
                (self._small if size <= _SMALL_BYTES else self._uploads).put(key, body, use_multipart=False)
            return
        raised: list[Exception] = []  # An error of the source must not pass for one of the bucket.

        def watched() -> Iterator[Bytes]:
            try:
                yield from data
            except Exception as error:
                raised.append(error)
                raise

        try:
            with self._using("write", key):
                self._multipart().put(self._prefix + key, watched(), part)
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
        try:
            # obstore follows continuation tokens until it has `PAGE` objects, so only the last page is short.
            with self._using("list", folder):
                page = next(iter(self._small.list(folder, offset=after or None, chunk_size=PAGE)), ())
            return _require_sorted([_listed(one) for one in page])
        except _InvalidKey as invalid:
            first = invalid.key.removeprefix(f"{folder}/").partition("/")[0]
            if first in ("", ".", "..") and after < f"{folder}/0":  # These sort before all of our keys.
                return self.list(folder, f"{folder}/0")
            if not first.isprintable():
                raise
            return self._list_around(folder, after, f"{folder}/{first}")

    def _list_around(self, folder: str, after: str, spoiled: str) -> builtins.list[Listed]:
        """List the subfolders up to `spoiled`, which has an invalid key, one by one; then the rest."""
        with self._using("list", folder):
            level = self._small.list_with_delimiter(folder)
        end = f"{spoiled}/\U0010ffff"
        page = [one for one in map(_listed, level["objects"]) if after < one.key < end]
        for inner in level["common_prefixes"]:
            if inner != folder and after < f"{inner}/\U0010ffff" <= end:
                page += self.list(inner, after if after.startswith(f"{inner}/") else "")
        return sorted(page + (self.list(folder, end) if len(page) < PAGE and after < end else []))[:PAGE]

    def delete(self, key: str) -> None:
        with self._using("delete", key), contextlib.suppress(FileNotFoundError):
            self._small.delete(key)


def _require_sorted(page: list[Listed]) -> list[Listed]:
    """Return a page, or raise `BucketError` if an old version would pass for the newest.

    Only record objects are compared, because stores differ in where they sort a folder among longer names.
    """
    records = filter(None, (RecordObject.parse(listed.key) for listed in page))
    order = [(stored.key_hash, -stored.sequence) for stored in records]
    if order != sorted(order):
        raise BucketError("it does not list objects in key order: turn on sorted listings, or use another")
    return page


def _listed(found: Mapping[str, Any]) -> Listed:
    return Listed(found["path"], found["size"], found["last_modified"].timestamp())


def describe(error: str, verb: str) -> str:
    """Turn a client's error into one line that quotes only the HTTP status and S3's error code."""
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
    elif status >= 500:
        what = "its server has an error"
    elif code == "RequestTimeout":
        what = f"a request to {verb} objects timed out"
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
