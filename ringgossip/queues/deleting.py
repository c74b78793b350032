"""Delete the files of an outbox that are done, and never unsent bytes. Functions block, and raise `OSError`.

A file is deleted once it is known to be closed: by a lease, a close event, or a rename into place. Any other
stays until it has been unchanged for an hour.

A program may open or replace the file between our check and the deletion. So the file first gets a hidden
name, and is checked again there. After a kill, the next call finds it under that name.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum, auto
from itertools import count
from pathlib import Path

from ringgossip.queues.rules.items import NO_TEXT
from ringgossip.queues.rules.sent import FileState, Sent
from ringgossip.queues.rules.writers import History, Writer, Writers
from ringgossip.queues.sources import copy_hashed, crc_of, has_journal, signature_of, writer_of
from ringgossip.storage.files.disk import remove, rename_if_free, sync_folder
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.sqlite_files import journals_of


class Outcome(Enum):
    DELETED = auto()
    MISSING = auto()
    DIFFERENT = auto()  # It has other bytes than its size and time suggest, so it has to be sent anew.
    HIDDEN = auto()  # Only events can show a program that has just opened it. Call again once they are read.
    CHANGED = auto()
    OPEN = auto()
    UNKNOWN = auto()  # whether it is open


def delete_file(outbox: Path, sent: Sent, writers: Writers, *, is_quiet: bool) -> Outcome:
    """Delete the file of an item that is done. `is_quiet` says that the hour has passed."""
    path = outbox / sent.source
    hidden_name = f".ringgossip-{sent.item.first_id.hex()}.old"
    hidden = path.with_name(hidden_name)
    try:
        if os.path.lexists(hidden):
            history = writers.of(sent.source.removesuffix(path.name) + hidden_name)
            return _delete_hidden(hidden, path, sent, _obstacle(hidden, sent, history, is_quiet=is_quiet))
        history = writers.of(sent.source)
        signature = signature_of(path, path.lstat(), with_journal=has_journal(path))
        if FileState.of(signature) != sent.state:
            return Outcome.CHANGED
        if (obstacle := _obstacle(path, sent, history, is_quiet=is_quiet)) is not None:
            return obstacle
        if sent.is_snapshot:  # SQLite finds a journal by its name, so a database must not be renamed.
            for file in (path, *journals_of(path)):
                remove(file)
            return Outcome.DELETED
        path.rename(hidden)
        is_open = has_writer(hidden)
        if is_open is None:
            return Outcome.HIDDEN
        return _delete_hidden(hidden, path, sent, Outcome.OPEN if is_open else None)
    except FileNotFoundError, NotADirectoryError:
        return Outcome.MISSING


def _obstacle(file: Path, sent: Sent, history: History, *, is_quiet: bool) -> Outcome | None:
    """Return why a file may not be closed; None if it is."""
    # For a deletion, each program that has opened the file counts, although it may only read.
    evidence = History(history.openers) if history.openers else history
    match writer_of(file, evidence, with_journal=sent.is_snapshot):
        case Writer.CERTAIN:
            return Outcome.OPEN
        case Writer.LIKELY if not is_quiet:
            return Outcome.OPEN
        case Writer.UNKNOWN if not (is_quiet or sent.is_renamed):
            return Outcome.UNKNOWN
    return None


def _delete_hidden(hidden: Path, path: Path, sent: Sent, obstacle: Outcome | None) -> Outcome:
    obstacle = obstacle or _difference(hidden, sent)
    if obstacle is None:
        hidden.unlink()
        return Outcome.DELETED
    # If a program has used the name again meanwhile, the file gets a number, and is sent under that.
    if not rename_if_free(hidden, path):
        names = (path.with_name(f"{path.stem}.{number}{path.suffix}") for number in count(1))
        next(name for name in names if rename_if_free(hidden, name))
    return obstacle


def _difference(file: Path, sent: Sent) -> Outcome | None:
    item = sent.item
    with file.open("rb", buffering=0) as source:
        status = os.fstat(source.fileno())
        if FileState(status.st_size, status.st_mtime_ns) != sent.state:
            return Outcome.CHANGED
        if copy_hashed(source, item.start, item.size) != item.digest:
            return Outcome.DIFFERENT
        has_earlier_lines = item.start and item.crc != NO_TEXT
        if has_earlier_lines and crc_of(source, 0, item.start) != item.crc_before:
            return Outcome.DIFFERENT
    return None


def remove_empty_folders(top: Path) -> bool:
    """Remove a folder and those in it, as far as they have no files; return whether it is gone."""
    for folder, _, _ in os.walk(top, topdown=False):
        with suppress(OSError):
            os.rmdir(folder)  # noqa: PTH106
    return not os.path.lexists(top)


def sync_parents(top: Path, paths: Iterable[str]) -> None:
    """Make it durable that these paths were deleted or renamed into place."""
    for parent in {path.rpartition("/")[0] for path in paths}:
        with suppress(FileNotFoundError, NotADirectoryError):
            sync_folder(top / parent)
