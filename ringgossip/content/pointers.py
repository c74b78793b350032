"""Pointers: small files, such as `latest`, that are valid only beside one version of another artifact.

A pointer's metadata names that target by kind, name and the start of its root. It names no author, so it also
fits the same content under another author or sequence.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from ringgossip.content.order import position_at
from ringgossip.content.record import Record, Scalar

# Holders keep this many versions, so that one whose downloads lag still has the pointer to what it holds.
KEPT_VERSIONS: Final = 32
MAX_POINTER_BYTES: Final = 1024  # A small file that is overwritten beside a new name may be one too.

# Metadata of a folder that its author has as a symlink, such as `last -> checkpoint-500`.
IS_SYMLINK: Final = "source_is_symlink"

_TARGET: Final = "after_target"
_MARKER: Final = _TARGET.encode()
_ROOT_DIGITS: Final = 24


class Target(NamedTuple):
    """One content of a name."""

    kind: str
    name: str  # without a folder's trailing slash
    root: str  # its first digits, in hex

    @classmethod
    def of(cls, kind: str, name: str, root: str) -> Target:
        """Return the target for a version whose root is given in hex."""
        return cls(kind, name.removesuffix("/"), root[:_ROOT_DIGITS])

    @classmethod
    def parse(cls, text: str) -> Target | None:
        """Read `text`, which may be untrusted."""
        rest, _, root = text.rpartition("@")
        kind, _, name = rest.partition("/")
        return cls(kind, name, root) if name and len(root) == _ROOT_DIGITS else None

    @property
    def text(self) -> str:
        """The target as `kind/name@root`."""
        return f"{self.kind}/{self.name}@{self.root}"

    @property
    def metadata(self) -> dict[str, Scalar]:
        """What a pointer to this target adds to its metadata."""
        return {_TARGET: self.text}


def target_of(record: Record) -> Target | None:
    """Return what a pointer names; None for any other record."""
    if _MARKER not in record.packed_metadata:  # Spares decoding the metadata of nearly all records.
        return None
    return Target.parse(str(record.metadata.get(_TARGET)))


def taken_mark(record: Record) -> str:
    """Return what an inbox remembers of a version: its root and, for a pointer, its target."""
    return record.root.hex() + ("" if (target := target_of(record)) is None else target.text)


def newest_until(modified: Mapping[str, int], limit: int) -> str | None:
    """Return the name with the latest time that is not after `limit`. In a tie `step-10` beats `step-9`."""
    early = (name for name, time in modified.items() if time <= limit)
    return max(early, key=lambda name: position_at(modified[name], name), default=None)


def is_saved_pointer(record: Record) -> bool:
    """Return whether a mirror has taken a small file of a save for a pointer (`save_manifests.py`)."""
    return bool(record.attrs.partners) and record.attrs.versions == KEPT_VERSIONS
