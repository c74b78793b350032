"""Token extensions: the authority's order that moves the end of a join token to a later date.

The token and its nodes' certificates stay as they are, so no machine has to be touched. Members apply the
order wherever they check expiry. An order is public, and the one with the latest end wins: it never shortens
a token's life, and has no effect on a revocation.

    msgpack [token name, new end in Unix seconds, signature, ...]

The signature covers a domain tag, the cluster, the token's name and the end. Later versions may append to the
array.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

import msgpack

from ringgossip.errors import PeerMisbehaved
from ringgossip.identity.certificate import NodeCertificate

MAX_EXTENSION_BYTES = 256
_MAX_END = 253_402_300_799  # the end of the year 9999, as in X.509
_DOMAIN = b"ringgossip token extension 1\0"


@dataclass(frozen=True, slots=True)
class Extension:
    """A signed extension order: its fields and its wire encoding (`packed`)."""

    token: str
    not_after: int
    packed: bytes = field(repr=False)

    @classmethod
    def sign(cls, cluster: str, token: str, not_after: int, sign: Callable[[bytes], bytes]) -> Extension:
        """Create an order, signed with the authority's `sign` function."""
        signature = sign(_signed_bytes(cluster, token, not_after))
        return cls(token, not_after, msgpack.packb([token, not_after, signature]))

    @classmethod
    def read(cls, packed: bytes, cluster: str, verify: Callable[[bytes, bytes], bool]) -> Extension:
        """Decode and verify an order. Raises `PeerMisbehaved`.

        `verify(signature, data)` returns whether the authority signed `data`.
        """
        token, not_after, signature = _fields(packed)
        if not verify(signature, _signed_bytes(cluster, token, not_after)):
            raise PeerMisbehaved("an order to extend a token is not signed by the cluster's authority")
        return cls(token, not_after, packed)


def claimed_by(packed: bytes) -> tuple[str, int]:
    """Return an order's token and end without verifying it. Raises `PeerMisbehaved` if it is malformed."""
    return _fields(packed)[:2]


def extended(certificate: NodeCertificate, extension: Extension | None) -> NodeCertificate:
    """Return `certificate` with the later end that `extension` gives it, if the order names its token."""
    grant = certificate.grant
    if extension is None or grant is None or grant.token != extension.token:
        return certificate
    return replace(certificate, not_after=max(certificate.not_after, extension.not_after))


def _fields(packed: bytes) -> tuple[str, int, bytes]:
    damaged = PeerMisbehaved("an order to extend a token is damaged")
    if len(packed) > MAX_EXTENSION_BYTES:
        raise damaged
    try:
        token, not_after, signature, *_ = msgpack.unpackb(packed, use_list=False)
    except ValueError, TypeError, msgpack.UnpackException:
        raise damaged from None
    if type(token) is not str or type(signature) is not bytes:
        raise damaged
    if type(not_after) is not int or not 0 < not_after <= _MAX_END:
        raise damaged
    return token, not_after, signature


def _signed_bytes(cluster: str, token: str, not_after: int) -> bytes:
    return _DOMAIN + cluster.encode() + b"\0" + not_after.to_bytes(8, "big") + token.encode()
