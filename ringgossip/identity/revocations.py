"""The revocations that are in force, stored beside the authority's key so that its backup has them.

`revocations.pem` in the authority's folder has the retirement orders as PEM certificates. Only a peer writes
it, once it has applied an order. An order that was merely signed, by a dry run or for `-o`, must not
take effect at the next start.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ringgossip.errors import CredentialsError, PeerMisbehaved
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.files import PRIVATE, pem_of, single_pem, write_atomic

REVOCATIONS = "revocations.pem"
_BLOCK = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")


def read_revocations(authority: Path) -> list[bytes]:
    """Return the stored orders in DER, unverified; none if there is no file. Raises `CredentialsError`."""
    file = authority / REVOCATIONS
    try:
        content = file.read_bytes()
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError as error:
        raise CredentialsError(f"cannot read {file} ({error.strerror}): check its owner and disk") from None
    orders = []
    for block in _BLOCK.findall(content):
        with suppress(ValueError):  # The peer stores a damaged order again, from its index or from a member.
            orders.append(single_pem(block))
    return orders


def revoked_names(authority: Path) -> set[str]:
    """Return the tokens and nodes that the stored orders name. Raises `CredentialsError`."""
    names = set()
    for der in read_revocations(authority):
        with suppress(PeerMisbehaved):
            if (order := NodeCertificate.parse(der)).retires:
                names.add(order.name)
    return names


def write_revocations(authority: Path, orders: Iterable[bytes]) -> None:
    """Replace the stored orders. Raises `CredentialsError`."""
    file = authority / REVOCATIONS
    try:
        write_atomic(file, b"".join(map(pem_of, orders)), PRIVATE, authority)
    except OSError as error:
        raise CredentialsError(
            f"cannot write {file} ({error.strerror}), so a backup of the keys would lack a revocation: "
            "make that folder writable"
        ) from None
