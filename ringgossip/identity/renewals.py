"""The renewal list: the authority's signed statement of the tokens that its peer extends every day.

The peer that has the key signs a new list daily, and whenever a token is added or removed. The latest list
replaces all others, so members can tell a token that was given up from one whose key is gone
(`protocol/membership/leases.py`).

    msgpack [time of signing, the peer's name, {token name without its prefix: end}, signature, ...]

Times are Unix seconds. The signature covers a domain tag, the cluster and the first three fields. Later
versions may append to the array.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgpack

from ringgossip.errors import PeerMisbehaved
from ringgossip.identity.certificate import TOKEN_NAMES

MAX_RENEWED_TOKENS = 200
MAX_RENEWALS_BYTES = 4096  # The limit of an order in a bucket.
_DOMAIN = b"ringgossip renewal list 1\0"


@dataclass(frozen=True, slots=True)
class Renewals:
    """A signed renewal list: its fields and its wire encoding (`packed`)."""

    signed_at: int
    node: str  # the peer that has the key
    ends: Mapping[str, int]  # token -> its end when the list was signed
    packed: bytes = field(repr=False)

    @classmethod
    def sign(
        cls, cluster: str, signed_at: int, node: str, ends: Mapping[str, int], sign: Callable[[bytes], bytes]
    ) -> Renewals:
        """Create a list, signed with the authority's `sign` function."""
        fields = [signed_at, node, {token.removeprefix(TOKEN_NAMES): end for token, end in ends.items()}]
        signature = sign(_signed_bytes(cluster, fields))
        return cls(signed_at, node, dict(ends), msgpack.packb([*fields, signature]))

    @classmethod
    def read(cls, packed: bytes, cluster: str, verify: Callable[[bytes, bytes], bool]) -> Renewals:
        """Decode and verify a list. Raises `PeerMisbehaved`.

        `verify(signature, data)` returns whether the authority signed `data`.
        """
        fields = _fields(packed)
        if fields is None:
            raise PeerMisbehaved("a list of renewed tokens is damaged")
        signed_at, node, ends, signature = fields
        if not verify(signature, _signed_bytes(cluster, [signed_at, node, ends])):
            raise PeerMisbehaved("a list of renewed tokens is not signed by the cluster's authority")
        return cls(signed_at, node, {TOKEN_NAMES + name: end for name, end in ends.items()}, packed)


def claimed_time(packed: bytes) -> int | None:
    """Return when a list says that it was signed, without verifying it; None if `packed` is no list."""
    fields = _fields(packed)
    return None if fields is None else fields[0]


def _fields(packed: bytes) -> tuple[int, str, dict[str, int], bytes] | None:
    if len(packed) > MAX_RENEWALS_BYTES:
        return None
    try:
        signed_at, node, ends, signature, *_ = msgpack.unpackb(packed, use_list=False)
    except ValueError, TypeError, msgpack.UnpackException:
        return None
    if (type(signed_at), type(node), type(ends), type(signature)) != (int, str, dict, bytes):
        return None
    if not all(type(name) is str and type(end) is int for name, end in ends.items()):
        return None
    return signed_at, node, ends, signature


def _signed_bytes(cluster: str, fields: list[Any]) -> bytes:
    body: bytes = msgpack.packb(fields)
    return _DOMAIN + cluster.encode() + b"\0" + body
