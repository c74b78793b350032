"""What a rollback journal says about its database, whose writer may hold its lock for minutes.

SQLite saves a page in the journal, and gives that a valid header, before it overwrites the page in the main
file. The transaction ends when the header is deleted, truncated or zeroed. Each header has a random nonce.

| the journal that a writer uses | the last commit is |
|---|---|
| has no valid header | the main file |
| keeps one header meanwhile | a copy of the main file, rolled back with a later copy of the journal |

Source: SQLite, "Database File Format", section 3, and "Atomic Commit In SQLite", sections 3, 5, 6.3 and 7.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip.storage.files.disk import bypass_cache, read_bytes
from ringgossip.storage.files.openers import has_private_events, is_local

_MAGIC: Final = bytes.fromhex("d9d505f920a163d7")
_HEADER_BYTES: Final = 28
_PAGES_BEFORE: Final = slice(16, 20)


def open_transaction(database: Path) -> bytes:
    """Return the header of a journal with which a copy can be rolled back; empty if there is none."""
    flags = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC
    with suppress(OSError), open_fd(Path(f"{database}-journal"), flags) as fd:
        bypass_cache(fd)
        header = read_bytes(fd, _HEADER_BYTES, 0)
        if not header.startswith(_MAGIC) or not any(header[_PAGES_BEFORE]):
            return b""
        if not is_local(fd) and not has_private_events(fd):
            return b""  # Caches may show the writes of another machine out of order.
        if read_bytes(fd, len(_MAGIC), os.fstat(fd).st_size - len(_MAGIC)) == _MAGIC:
            return b""  # Several databases are being committed, and another file decides the outcome.
        return header
    return b""
