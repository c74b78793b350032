"""Delete the files of an outbox that are done, and never one that is open or has changed. Functions block."""

import os
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path

from ringgossip._base.signature import Signature
from ringgossip.content.batches import Item
from ringgossip.storage.files.disk import rename_if_free, sync_folder
from ringgossip.storage.files.openers import has_opener, has_writer
from ringgossip.storage.files.sqlite_files import is_open_database
from ringgossip.storage.queue.batch_files import has_content


def delete_item(outbox: Path, item: Item) -> bool:
    """Delete an item's file if it is unchanged. Raises `OSError`.

    Return False if the item is still needed: a program has the file open, or has appended to it, and the
    next item has to know what was sent.

    A program may replace the file between our check and the deletion. So the file first gets a hidden name,
    and is checked there. After a kill, the next call finds it under that name.
    """
    path = outbox / item.path
    hidden = path.with_name(f".ringgossip-{item.id.hex()}.old")
    with suppress(FileNotFoundError, NotADirectoryError):
        if not os.path.lexists(hidden):
            found = path.lstat()
            if (found.st_size, found.st_mtime_ns) != (item.file_size, item.modified_ns):
                return Signature.of(found).inode != item.inode or found.st_size <= item.file_size
            if has_opener(path) or is_open_database(path):
                return False
            path.rename(hidden)
        is_open = bool(has_writer(hidden))
        if is_open or not has_content(hidden, item, item.start):
            _put_back(hidden, path)
            return not is_open
        hidden.unlink()
    return True


def _put_back(hidden: Path, path: Path) -> None:
    """If a program has used the name again meanwhile, the file gets a number, and is sent under that."""
    if not rename_if_free(hidden, path):
        names = (path.with_name(f"{path.stem}.{number}{path.suffix}") for number in count(1))
        next(name for name in names if rename_if_free(hidden, name))


def sync_deletions(outbox: Path, items: Iterable[Item]) -> None:
    """Make deletions durable. A file that returned after its batch had ended would be sent again."""
    for folder in {(outbox / item.path).parent for item in items}:
        with suppress(FileNotFoundError, NotADirectoryError):
            sync_folder(folder)
