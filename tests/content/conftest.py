"""Records and certificates for the content tests, signed with real keys."""

from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ringgossip.content.chunks import chunk_count, hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record, make_record
from ringgossip.identity import PeerId

CLUSTER = "ringrift"


@dataclass(frozen=True)
class Author:
    """A node with a key; stands in for a `NodeCertificate`."""

    name: str
    generation: int = 1
    cluster: str = CLUSTER
    retires: bool = False  # a retirement order from the authority, not a node
    token: str = ""  # the join token; empty for an enrolled node
    may: tuple[str, ...] | None = None

    @property
    def grant(self) -> Any:
        return SimpleNamespace(token=self.token) if self.token else None

    @property
    def _key(self) -> Ed25519PrivateKey:
        return Ed25519PrivateKey.from_private_bytes(hash_bytes(self.der))

    @property
    def der(self) -> bytes:
        how = " retired" * self.retires + self.token
        return f"{self.cluster} {self.name} {self.generation}{how}".encode()

    @property
    def peer_id(self) -> PeerId:
        return PeerId(hash_bytes(self.der)[:16])

    @property
    def public_key_bytes(self) -> bytes:
        return self._key.public_key().public_bytes_raw()

    def sign(self, data: bytes) -> bytes:
        return self._key.sign(data)

    def verify_signature(self, signature: bytes, data: bytes) -> bool:
        try:
            self._key.public_key().verify(signature, data)
        except InvalidSignature:
            return False
        return True

    def record(self, name: str = "canonical_hex8_2p.pth", **changes: Any) -> Record:
        """Return a valid record by this author, with `changes` applied."""
        size, chunk_size = changes.get("size", 100_000), changes.get("chunk_size", 65536)
        content = changes.pop("content", b"")
        hashes = hash_bytes(content) * chunk_count(size, chunk_size)
        fields: dict[str, Any] = {
            "kind": "models",
            "origin": self.name,
            "name": name,
            "sequence": 1,
            "stamp": 1,
            "store": bytes(8),
            "size": size,
            "chunk_size": chunk_size,
            "root": Manifest(size, chunk_size, hashes).root,
            "metadata": {"board_type": "hex8", "num_players": 2},
            "signer": self.peer_id,
            "cluster": CLUSTER,
            "sign": self.sign,
        }
        return make_record(**{**fields, **changes})


@pytest.fixture(scope="session")
def author() -> Callable[..., Author]:
    """Make an author: `author("node-1")`; a higher `generation` has another key under the same name."""
    return Author


@pytest.fixture
def alice() -> Author:
    return Author("alice")
