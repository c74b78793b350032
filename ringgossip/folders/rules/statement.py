"""What the record of a file states about the save that it belongs to."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from ringgossip.content.record import Scalar


class Statement(NamedTuple):
    """The fields that a file's record gets because of the other files of its save."""

    partners: bytes = b""  # their names and roots, packed by `pack_save`
    versions: int = 0  # how many versions of the file other nodes keep; 0 leaves the default
    label: Mapping[str, Scalar] = {}  # metadata to add; empty unless the file is a shard index
    # Publish the file even if these bytes were rolled back. Otherwise the save after a rollback would lack
    # its index, whose bytes are those of the rejected save.
    revives: bool = False


NO_STATEMENT: Final = Statement()
