"""Rollback records: a new version whose content is that of an older one.

Records name content by its root, so any node with the right to a name can sign one without having the
bytes. Nodes that hold the older version complete the new one from their own disk, and the others, the
author included, download it from them. To a peer of any release it is an ordinary publication.
"""

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes, series_id
from ringgossip.protocol.core import Draft

ROLLBACK_OF = "rollback_of"  # in metadata: the version that has this content, as `origin@sequence`
# Metadata key for the content hash prefix of the author's own file, which the rollback overrides.
ROLLBACK_OVER = "rollback_over"
FROM_TREE = "from_tree"  # That version was an entry of a tree, so the signer has brought its bytes.
_MARKER = ROLLBACK_OF.encode()


def rollback_draft(
    ticket: int, target: Record, current: Record, own: Record | None, wall: float, partners: bytes = b""
) -> Draft:
    """Return the draft that makes the content of `target` current again, replacing `current`.

    `own` is our newest record of that name; `wall` is the time in Unix seconds.
    """
    metadata = target.metadata
    metadata.pop(ROLLBACK_OVER, None)
    metadata.pop(FROM_TREE, None)
    metadata[ROLLBACK_OF] = f"{target.origin}@{target.sequence}"
    if own is not None:
        replaced = saved_root(own)
        metadata |= {ROLLBACK_OVER: replaced} if replaced else {}
    # Keep the current retention settings: with the defaults, holders would delete the older versions that the
    # next rollback needs.
    terms = current.attrs
    attrs = VersionAttributes(
        modified_ns=int(wall * 1e9), versions=terms.versions, lifetime=terms.lifetime, undoable=terms.undoable
    )
    attrs = attrs._replace(
        partners=partners,
        history_from=terms.history_from,
        one_version=terms.one_version,
        lifetime_from=terms.lifetime_from if current == own else 0,
    )
    content = (target.size, target.chunk_size, target.root, metadata)
    return Draft(ticket, target.kind, target.name, *content, attrs=attrs)


def source_of(record: Record) -> ArtifactKey | None:
    """Return the artifact that a rollback took its content from; None for any other record."""
    if _MARKER not in record.packed_metadata:  # Spares decoding the metadata of nearly all records.
        return None
    origin = str(record.metadata.get(ROLLBACK_OF)).rpartition("@")[0]
    return record.key._replace(origin=origin) if origin else None


def source_sequence(rollback: Record) -> int:
    """Return the sequence of the version that a rollback took its content from; 0 if it names none."""
    digits = str(rollback.metadata.get(ROLLBACK_OF)).rpartition("@")[2]
    return int(digits) if digits.isdecimal() else 0


def is_rollback(record: Record) -> bool:
    """Return whether a rollback made this version."""
    return source_of(record) is not None


def was_rolled_back(known: Record, root: bytes) -> bool:
    """Return whether `known` rolled back this content, which a scan therefore must not publish again."""
    return is_rollback(known) and known.metadata.get(ROLLBACK_OVER) == _prefix(root)


def rolled_back_series(kind: str, name: str) -> int:
    """Return the series of the tombstone by which `rollback --save` ends a later file.

    The name is alone in it, so no later deletion releases its copies. It also shows a restarted trainer that
    the file, which is still in its folder, must not be published again.
    """
    return series_id(kind, f"\0{ROLLBACK_OF}\0{name}")


def is_ending_by_rollback(tombstone: Record) -> bool:
    """Return whether `rollback --save` has signed a tombstone, for its node's own file or another trainer's.

    The latter is a cutoff (`content/cutoffs.py`). It needs the series of the file, and no other cutoff names
    successors.
    """
    if tombstone.attrs.cutoff:
        return tombstone.withdrawn and bool(tombstone.attrs.partners)
    return tombstone.series == rolled_back_series(tombstone.kind, tombstone.name)


def is_cut_off_by_rotation(catalog: Catalog, record: Record) -> bool:
    """Return whether another node has ended a version, other than by a rollback.

    That node took the author for gone, so a mirror that still has the file publishes it again. It must not
    bring back a step that the user has rejected.
    """
    if not catalog.cutoffs.is_cut_off(record):
        return False
    return not is_ending_by_rollback(catalog.record_governing_history(record))


def saved_root(own: Record) -> str:
    """Return the start of the hash, in hex, of the author's last published file; empty if it had none."""
    if is_rollback(own):
        return str(own.metadata.get(ROLLBACK_OVER, ""))
    return _prefix(own.root)


def _prefix(root: bytes) -> str:
    return root[:8].hex()
