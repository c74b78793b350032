"""Extracts: small databases with the rows of a predecessor that its successor lacks.

A holder publishes an extract as games of its own, so repair, drains and the bucket treat it
like any other database. Its name begins with that of its source, which keeps it under the same read rights,
and does not end in `.db`. `games/rules/deleted_games/extraction.py` decides when one is made.
"""

import re
from typing import Final, NamedTuple

from ringgossip._base.remainder_names import source_name
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.successions import decision_in

SOURCE_ORIGIN: Final = "deleted_from"  # the metadata key that names the predecessor's author
_SUFFIX: Final = ".deleted"
_NAME: Final = re.compile(r"(.+)\.([0-9]{1,16})-[0-9a-f]{12}\.deleted")


class ExtractedFrom(NamedTuple):
    """The version whose rows an extract has."""

    key: ArtifactKey
    sequence: int


def extract_name(predecessor: Record) -> str:
    """Return the name that every holder gives to its extract of a version."""
    return extract_name_for(predecessor.key, predecessor.sequence, predecessor.root)


def extract_name_for(key: ArtifactKey, sequence: int, root: bytes) -> str:
    """Like `extract_name`, for a version whose record is gone."""
    return f"{key.name}.{sequence}-{hash_bytes(key.hash + root)[:6].hex()}{_SUFFIX}"


def is_extract(key: ArtifactKey) -> bool:
    """Return whether an artifact has the name of an extract."""
    return key.kind == "games" and key.name.endswith(_SUFFIX) and _NAME.fullmatch(key.name) is not None


def extracted_from(record: Record) -> ExtractedFrom | None:
    """Return the source that the author of an extract or a remainder states; None for any other record."""
    if decision := decision_in(record):
        source = ArtifactKey(record.kind, decision.origin, source_name(record.name))
        return ExtractedFrom(source, decision.sequence)
    parts = _NAME.fullmatch(record.name) if is_extract(record.key) else None
    if parts is None:
        return None
    origin = record.metadata.get(SOURCE_ORIGIN)
    if not isinstance(origin, str):
        return None
    return ExtractedFrom(ArtifactKey(record.kind, origin, parts[1]), int(parts[2]))
