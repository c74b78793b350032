"""Peer names, ids and addresses.

A peer is identified by its certificate, never by its address: `PeerId` is the first half of the certificate's
SHA-256 fingerprint (openssl prints the whole fingerprint). Users refer to a peer by its name.

This module is cheap to import. Most other modules in this package import `cryptography`.
"""

import re
from typing import NamedTuple, NewType

from ringgossip.errors import UsageError

# 16 bytes: long enough that finding a second certificate with the same prefix is infeasible.
PeerId = NewType("PeerId", bytes)

PEER_ID_BYTES = 16

_NODE_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,62}[A-Za-z0-9])?\Z")


def check_node_name(name: str, of: str = "node") -> str:
    """Return `name` if it is a valid node name, else raise `UsageError`.

    A name has 1 to 64 letters, digits, `.`, `_` or `-`, and starts and ends with a letter or digit, because
    every node uses origin names as folder names.
    """
    if not _NODE_NAME.match(name) or ".." in name:
        raise UsageError(
            f"{name!r} is not a {of} name: use 1 to 64 letters, digits, '.', '_' or '-', "
            "with a letter or digit at both ends and no '..'"
        )
    return name


def check_cluster_name(name: str) -> str:
    """Return `name` if it is a valid cluster name, else raise `UsageError`.

    The rules are those for node names. The cluster name appears in certificates and in signed data.
    """
    return check_node_name(name, "cluster")


class Address(NamedTuple):
    """A host (name or IP literal) and a port, used for both UDP and TCP.

    A tuple, so that the address lookup for every packet is cheap.
    """

    host: str
    port: int

    @classmethod
    def parse(cls, text: str, default_port: int | None = None) -> Address:
        """Parse `host:port`, `[v6]:port` or, given a default port, a bare host.

        Raises `UsageError` for a malformed address.
        """
        host, colon, port = text.rpartition(":")
        if text.startswith("["):
            literal, bracket, rest = text[1:].partition("]")
            if not bracket or (rest and not rest.startswith(":")):
                raise UsageError(f"{text!r} is not an address: write [IPv6]:port")
            host, port, colon = literal, rest[1:], ":" if rest else ""
        elif text.count(":") > 1:
            raise UsageError(f"{text!r} is not an address: put an IPv6 address in brackets, [::1]:7946")
        if not colon:
            host, port = (host or text) if text.startswith("[") else text, ""
        if not port and default_port is not None:
            port = str(default_port)
        if (
            not host
            or len(host) > 255
            or any(map(str.isspace, text))
            or not port.isdecimal()
            or not 0 <= int(port) <= 65535
        ):
            raise UsageError(f"{text!r} is not an address: write host:port, for example 10.0.0.7:7946")
        return cls(host, int(port))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"
