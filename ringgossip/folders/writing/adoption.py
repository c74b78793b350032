"""Find the ledger of a delivery folder, also after the folder or the data folder has moved, or was lost."""

import contextlib
import os
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import Final

from ringgossip.content.chunks import hash_bytes
from ringgossip.folders.writing.contents import signature_at
from ringgossip.folders.writing.labels import labelled_entries
from ringgossip.folders.writing.ledger import Ledger, read_entries
from ringgossip.protocol.catalog.delivered import DeliveredPath

LEDGERS: Final = "delivered"  # the subfolder of the data folder that holds the ledgers
_LEDGER_XATTR: Final = "user.ringgossip.ledger"  # on a delivery folder: the path of its ledger


def ledger_file(folder: Path, data: Path) -> Path:
    """Return the path of this folder's ledger in the data folder."""
    return data / LEDGERS / f"{hash_bytes(os.fsencode(folder))[:8].hex()}.db"


def name_ledger(folder: Path, data: Path) -> bool:
    """Note on the folder where its ledger is, for another data folder; return whether that worked."""
    with contextlib.suppress(OSError, AttributeError):
        os.setxattr(folder, _LEDGER_XATTR, os.fsencode(ledger_file(folder, data).absolute()))
        return True
    return False


def adopt(folder: Path, data: Path, ledger: Ledger, retired: Iterable[Mapping[str, DeliveredPath]]) -> bool:
    """Fill an empty ledger from one that this folder had before, or else from the labels of its files.

    Return whether the folder may have deliveries without labels: it names a ledger, but has no label.
    """
    named = _named_ledger(folder)
    may_lack_labels = False
    if not ledger.entries:
        earlier = chain(retired, _stored_ledgers(data, named))
        entries = next((entries for entries in earlier if _describes(entries, folder)), {})
        has_attributes = name_ledger(folder, data) if named is None else True
        is_first_use = named is None and has_attributes
        if not entries and not is_first_use:
            ours = ledger_file(folder, data)
            entries = _unnumbered(labelled_entries(folder, {named or ours, ours}))
            may_lack_labels = named is not None and all(entry.is_link for entry in entries.values())
        ledger.put_all(entries, durable=True)
    name_ledger(folder, data)
    return may_lack_labels


def _named_ledger(folder: Path) -> Path | None:
    with contextlib.suppress(OSError, AttributeError):  # macOS has no `getxattr`.
        return Path(os.fsdecode(os.getxattr(folder, _LEDGER_XATTR)))
    return None


def _stored_ledgers(data: Path, named: Path | None) -> Iterator[Mapping[str, DeliveredPath]]:
    yield from map(read_entries, data.glob(f"{LEDGERS}/*.db"))
    for file in filter(None, (*data.glob(f"{LEDGERS}.before/*.db"), named)):
        yield _unnumbered(read_entries(file))


def _unnumbered(entries: Mapping[str, DeliveredPath]) -> dict[str, DeliveredPath]:
    """The entries may be of another cluster, whose version numbers mean nothing in this one."""
    return {path: entry._replace(sequence=0, stamp=-1) for path, entry in entries.items()}


def _describes(entries: Mapping[str, DeliveredPath], folder: Path) -> bool:
    """Return whether one of these deliveries is in the folder, judging by its size and mtime."""
    for path, entry in list(entries.items()):
        if entry.contents and entry.signature:
            with contextlib.suppress(OSError):
                found = signature_at(folder / path, entry.contents[-1].files)
                if found and (found.size, found.mtime) == (entry.signature.size, entry.signature.mtime):
                    return True
    return False
