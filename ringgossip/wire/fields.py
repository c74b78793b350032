"""Message field types, annotated with the limits that `codec` enforces."""

from typing import Annotated

from ringgossip._base.frozen import frozen


@frozen
class Bytes:
    """Limits of a bytes field. `multiple` is the item size if the field concatenates fixed-size items."""

    max: int
    min: int = 0
    multiple: int = 1


@frozen
class Text:
    """Limit of a str field, in UTF-8 bytes."""

    max: int


@frozen
class Whole:
    """Limits of an int field."""

    max: int = 2**63 - 1
    min: int = 0


@frozen
class Items:
    """The maximum number of items in a tuple field."""

    max: int


Peer = Annotated[bytes, Bytes(16, 16)]
Hash = Annotated[bytes, Bytes(32, 32)]
ShortId = Annotated[bytes, Bytes(8, 8)]
Count = Annotated[int, Whole()]
Request = Annotated[int, Whole(2**32 - 1)]
Packed = Annotated[bytes, Bytes(1000)]  # one encoded, signed artifact record
PackedMetadata = Annotated[bytes, Bytes(1200)]  # one member's signed node metadata
Certificate = Annotated[bytes, Bytes(1024)]  # DER
Indices = Annotated[tuple[Count, ...], Items(1024)]


@frozen
class Message:
    """The base class of all messages."""
