"""Rollback records: a new version whose content is that of an older one.

Records name content by its root, so any node with the right to a name can sign one without having the
bytes. Nodes that hold the older version complete the new one from their own disk, and the others, the
author included, download it from them. To a peer of any release it is an ordinary publication.
"""

from ringgossip.content.record import ArtifactKey, Life, Record
from ringgossip.protocol.core import Draft

ROLLBACK_OF = "rollback_of"  # in metadata: the version that has this content, as `origin@sequence`
# Metadata key for the content hash prefix of the author's own file, which the rollback overrides.
ROLLBACK_OVER = "rollback_over"
_MARKER = ROLLBACK_OF.encode()


def rollback_draft(
    ticket: int, target: Record, current: Record, own: Record | None, wall: float, partners: bytes = b""
) -> Draft:
    """Return the draft that makes the content of `target` current again, replacing `current`.

    `own` is our newest record of that name; `wall` is the time in Unix seconds.
    """
    metadata = target.metadata
    metadata.pop(ROLLBACK_OVER, None)
    metadata[ROLLBACK_OF] = f"{target.origin}@{target.sequence}"
    if own is not None:
        replaced = own.metadata.get(ROLLBACK_OVER) if is_rollback(own) else _prefix(own.root)
        metadata |= {} if replaced is None else {ROLLBACK_OVER: replaced}
    # Keep the current retention settings: with the defaults, holders would delete the older versions that the
    # next rollback needs.
    terms = current.life
    life = Life(
        modified_ns=int(wall * 1e9), versions=terms.versions, lifetime=terms.lifetime, undoable=terms.undoable
    )
    life = life._replace(
        partners=partners,
        history_from=terms.history_from,
        one_version=terms.one_version,
        lifetime_from=terms.lifetime_from if current == own else 0,
    )
    content = (target.size, target.chunk_size, target.root, metadata)
    return Draft(ticket, target.kind, target.name, *content, life=life)


def source_of(record: Record) -> ArtifactKey | None:
    """Return the artifact that a rollback took its content from; None for any other record."""
    if _MARKER not in record.packed_metadata:  # Spares decoding the metadata of nearly all records.
        return None
    origin = str(record.metadata.get(ROLLBACK_OF)).rpartition("@")[0]
    return record.key._replace(origin=origin) if origin else None


def is_rollback(record: Record) -> bool:
    """Return whether a rollback made this version."""
    return source_of(record) is not None


def was_rolled_back(known: Record, root: bytes) -> bool:
    """Return whether `known` rolled back this content, which a scan therefore must not publish again."""
    return is_rollback(known) and known.metadata.get(ROLLBACK_OVER) == _prefix(root)


def _prefix(root: bytes) -> str:
    return root[:8].hex()
