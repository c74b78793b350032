"""The `bucket:` block of node.yaml. It never holds keys; `bucket/s3.py` finds those."""

import re
from dataclasses import replace

from ringgossip.config.model import key, section
from ringgossip.config.values import DAY, KIND_LIST, SWITCH, TEXT, one_of, seconds
from ringgossip.errors import UsageError
from ringgossip.kinds import KINDS


def check_url(url: str) -> str:
    """Return a valid `bucket.url`, else raise `ValueError`."""
    if not re.fullmatch(r"s3://[\w.-]{3,255}(/[^/\\?#]+)*/?|file:///.+", url) or "/../" in f"{url}/":
        # The URL is not repeated, because it may contain keys.
        raise ValueError("write it as s3://BUCKET, s3://BUCKET/PREFIX or file:///FOLDER, without keys")
    return url


def _endpoint(url: str) -> str:
    if not re.fullmatch(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?(/[\w./-]*)?", url):
        raise ValueError("write it as https://HOST or http://HOST:PORT, without keys")
    return url.rstrip("/")


@section
class Bucket:
    """An object store that keeps a copy of everything, and through which nodes find each other."""

    url: str = key(TEXT.then(check_url), "s3://BUCKET/PREFIX or file:///FOLDER")
    endpoint: str | None = key(TEXT.then(_endpoint), "the server's URL; none: Amazon S3", default=None)
    region: str | None = key(TEXT, "none: AWS_REGION, else us-east-1", default=None)
    virtual_hosted: bool = key(SWITCH, "put the bucket's name into the host name", default=False)
    credentials: str = key(
        one_of(("keys", "instance")),
        "keys: from AWS_* or ~/.aws; instance: the machine's role",
        default="keys",
    )
    kinds: tuple[str, ...] | None = key(KIND_LIST, "kinds to upload and fetch; none: all", default=None)
    write: bool = key(SWITCH, "upload; false: only read", default=True)
    interval_seconds: float = key(
        seconds(0, DAY), "shortest time between uploads of a database", default=60.0
    )
    prune: bool = key(SWITCH, "delete expired artifacts and superseded bases", default=False)

    @property
    def stored_kinds(self) -> tuple[str, ...]:
        """`kinds`, or all built-in and registered ones."""
        return tuple(KINDS) if self.kinds is None else self.kinds

    def with_names(self, named_kinds: tuple[str, ...]) -> Bucket:
        """Return the settings of a node whose folders have these names of the user's own."""
        return self if self.kinds is not None else replace(self, kinds=(*KINDS, *named_kinds))

    def __post_init__(self) -> None:
        if self.prune and not self.write:
            raise UsageError("prune: deleting needs `write: true`")
        if self.virtual_hosted and re.match(r"https?://(\[|[\d.]+(:|/|$))", self.endpoint or ""):
            raise UsageError("virtual_hosted: `endpoint` is an IP address: give the provider's host name")
