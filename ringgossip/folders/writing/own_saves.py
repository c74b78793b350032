"""`dedupe` for models and npz: keep a displaced save in the data folder, instead of as a hidden backup.

Trainers take turns to save `best.pth`, so each one's file is replaced by the next one's. A backup each time
would fill the folder for good. The save is a published version, so the store can hold it like any other.
"""

from contextlib import suppress

from ringgossip.content.record import Record
from ringgossip.content.sidecars import unpack
from ringgossip.errors import ArtifactRefused
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.runtime.store import Store


def keep_in_store(store: Store, save: Record, bundle: Record | None) -> dict[str, bytes] | None:
    """Have the store hold a save without the user's file; return None if it cannot. Blocks.

    Otherwise return the sidecars that the store holds with it, by suffix.
    """
    if not store.secure(save):
        return None
    if bundle is not None and (path := store.path_of(bundle)) is not None:
        with suppress(OSError, ArtifactRefused):
            packed = path.read_bytes()
            if Content.of_bytes(packed, bundle.chunk_size) == Content.of(bundle):
                return unpack(packed)
    return {}
