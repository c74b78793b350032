"""The Merkle digests by which two catalogs are compared.

Records and certificates are grouped into sets, each with its own Merkle digest. `root` covers the sets that
every member has. The other sets are compared one by one (`added_root`), so that members with different kinds
agree on the sets they share. These are: kinds added later; the certificates and built-in kinds of token nodes
(`JOINED`); the folders of each kind (`folders_of`); and games in JSON Lines (`JSONL_GAMES`, `NDJSON_GAMES`).
Only the first need to be apart, but the stored archive expects this split.
"""

from typing import Final

from ringgossip.content.chunks import hash_tagged
from ringgossip.content.digest import ROOT_WIRE_BYTES, Digest
from ringgossip.kinds import FIRST_KINDS

CERTIFICATES: Final = "certificates"
# The sets that every release compares and `Catalog.root` covers. Certificates come first, because records are
# verified against them.
SETS: Final = (CERTIFICATES, *FIRST_KINDS)
# The corresponding sets for token nodes.
JOINED: Final = {set_: f"joined/{set_}" for set_ in SETS}
JSONL_GAMES: Final = "jsonl/games"
NDJSON_GAMES: Final = "ndjson/games"
_FOLDERS: Final = "folders/"
_ROOT_CONTEXT: Final = "ringgossip catalog root"


def folders_of(kind: str) -> str:
    """Return the name of the catalog set that holds the folders of `kind`."""
    return _FOLDERS + kind


def kind_of(set_: str) -> str:
    """Return the kind of the records in a set of the catalog."""
    return set_.rpartition("/")[2]


class Sets:
    """The digest of each set of one catalog."""

    def __init__(self, kinds: tuple[str, ...]) -> None:
        sets = (CERTIFICATES, *kinds, *JOINED.values(), *map(folders_of, kinds))
        self._digests = {set_: Digest() for set_ in (*sets, JSONL_GAMES, NDJSON_GAMES)}
        self._root: bytes | None = None  # Cache of `root`; None after a digest changed.

    @property
    def root(self) -> bytes:
        """The 8-byte hash over all `SETS`, which is piggybacked on probes."""
        if self._root is None:
            roots = [self._digests[set_].whole_root for set_ in SETS]
            self._root = hash_tagged(_ROOT_CONTEXT, *roots)[:ROOT_WIRE_BYTES]
        return self._root

    def added_root(self, set_: str) -> bytes:
        """Return the 8-byte root hash of a set that `root` does not cover."""
        return self._digests[set_].root

    def has_set(self, set_: str) -> bool:
        """Return whether this catalog has a set with this name."""
        return set_ in self._digests

    def digest(self, set_: str) -> Digest:
        """Return the digest of a set. The caller must not modify it."""
        return self._digests[set_]

    def changing(self, set_: str) -> Digest:
        """Return the digest of a set, for the caller to modify."""
        self._root = None
        return self._digests[set_]

    def copy_certificates(self, other: Sets) -> None:
        """Take over another catalog's digests of the certificates."""
        self._root = None
        for set_ in (CERTIFICATES, JOINED[CERTIFICATES]):
            self._digests[set_] = other._digests[set_].copy()
