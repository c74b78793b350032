"""Find the ledger of a delivery folder, also after the folder or the data folder has moved."""

import contextlib
import os
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import Final

from ringgossip.content.chunks import hash_bytes
from ringgossip.protocol.catalog.delivered import Entry
from ringgossip.storage.delivery.contents import (
    signature_at,
)
from ringgossip.storage.delivery.ledger import Ledger, read_entries

LEDGERS: Final = "delivered"  # the subfolder of the data folder that holds the ledgers
_LEDGER_XATTR: Final = "user.ringgossip.ledger"  # on a delivery folder: the path of its ledger


def ledger_file(folder: Path, data: Path) -> Path:
    """Return the path of this folder's ledger in the data folder."""
    return data / LEDGERS / f"{hash_bytes(os.fsencode(folder))[:8].hex()}.db"


def name_ledger(folder: Path, data: Path) -> None:
    """Note on the folder where its ledger is, for a peer with another data folder."""
    with contextlib.suppress(OSError, AttributeError):  # The deliveries then end with the data folder.
        os.setxattr(folder, _LEDGER_XATTR, os.fsencode(ledger_file(folder, data).absolute()))


def adopt(folder: Path, data: Path, ledger: Ledger, retired: Iterable[Mapping[str, Entry]]) -> None:
    """Fill an empty ledger from the one that this folder had at another path, or in another cluster."""
    if not ledger.entries:
        for entries in chain(retired, _stored_ledgers(folder, data)):
            if _describes(entries, folder):
                ledger.put_all(entries, durable=True)
                break
    name_ledger(folder, data)


def _stored_ledgers(folder: Path, data: Path) -> Iterator[Mapping[str, Entry]]:
    yield from map(read_entries, data.glob(f"{LEDGERS}/*.db"))
    foreign = list(data.glob(f"{LEDGERS}.before/*.db"))
    with contextlib.suppress(OSError, AttributeError):  # macOS has no `getxattr`.
        foreign.append(Path(os.fsdecode(os.getxattr(folder, _LEDGER_XATTR))))
    for file in foreign:
        # The version numbers of another cluster mean nothing in this one.
        yield {path: entry._replace(sequence=0, stamp=-1) for path, entry in read_entries(file).items()}


def _describes(entries: Mapping[str, Entry], folder: Path) -> bool:
    """Return whether one of these deliveries is in the folder, judging by its size and mtime."""
    for path, entry in list(entries.items()):
        if entry.contents and entry.signature:
            with contextlib.suppress(OSError):
                found = signature_at(folder / path, entry.contents[-1].files)
                if found and (found.size, found.mtime) == (entry.signature.size, entry.signature.mtime):
                    return True
    return False
