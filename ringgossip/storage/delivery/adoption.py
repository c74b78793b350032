"""Find the ledger of a delivery folder, also after the folder or the data folder has moved, or was lost."""

import contextlib
import errno
import os
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import Final

from ringgossip._base.log import log
from ringgossip.content.chunks import hash_bytes
from ringgossip.protocol.catalog.delivered import Entry
from ringgossip.storage.delivery.contents import signature_at
from ringgossip.storage.delivery.labels import labelled_entries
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
    """Fill an empty ledger from one that this folder had before, or else from the labels of its files."""
    named = _named_ledger(folder)
    if not ledger.entries:
        earlier = chain(retired, _stored_ledgers(data, named))
        entries = next((entries for entries in earlier if _describes(entries, folder)), {})
        if not entries and named is not None:
            entries = _unnumbered(labelled_entries(folder, {named, ledger_file(folder, data)}))
        ledger.put_all(entries, durable=True)
    name_ledger(folder, data)


def _named_ledger(folder: Path) -> Path | None:
    try:
        return Path(os.fsdecode(os.getxattr(folder, _LEDGER_XATTR)))
    except AttributeError:  # macOS has no `getxattr`.
        return None
    except OSError as error:
        if error.errno == errno.ENOTSUP:
            log.warning(
                "%s has no extended attributes: if the data folder is lost, old deliveries block new ones",
                folder,
            )
        return None


def _stored_ledgers(data: Path, named: Path | None) -> Iterator[Mapping[str, Entry]]:
    yield from map(read_entries, data.glob(f"{LEDGERS}/*.db"))
    for file in filter(None, (*data.glob(f"{LEDGERS}.before/*.db"), named)):
        yield _unnumbered(read_entries(file))


def _unnumbered(entries: Mapping[str, Entry]) -> dict[str, Entry]:
    """The entries may be of another cluster, whose version numbers mean nothing in this one."""
    return {path: entry._replace(sequence=0, stamp=-1) for path, entry in entries.items()}


def _describes(entries: Mapping[str, Entry], folder: Path) -> bool:
    """Return whether one of these deliveries is in the folder, judging by its size and mtime."""
    for path, entry in list(entries.items()):
        if entry.contents and entry.signature:
            with contextlib.suppress(OSError):
                found = signature_at(folder / path, entry.contents[-1].files)
                if found and (found.size, found.mtime) == (entry.signature.size, entry.signature.mtime):
                    return True
    return False
