"""Recognise a *pruned* version: what is left of a checkpoint folder after its trainer has deleted a part.

verl deletes `actor/` from `global_step_1/`, and leaves that step's `data.pt`. The folder is one artifact, so
its mirror publishes the rest as the next version (`checkpoints/rules/mirror/mirror.py`). That version is no
new save:

- Its partners are its successors, so a reader keeps the whole version until it has a later checkpoint.
- Holders keep the whole version only within the limits of their history, and not as an undo copy.
- An inbox gets the whole version instead.
"""

from typing import Final

from ringgossip.content.record import Record

PRUNED_FROM: Final = "pruned_from"  # the metadata key, whose value is the sequence of the whole version
_ENCODED_KEY: Final = PRUNED_FROM.encode()


def pruned_from(record: Record) -> int:
    """Return the sequence of the whole version if this one, or the one that it ends, is pruned; else 0."""
    if not record.is_folder or _ENCODED_KEY not in record.packed_metadata:
        return 0
    sequence = record.metadata.get(PRUNED_FROM)
    return sequence if isinstance(sequence, int) else 0
