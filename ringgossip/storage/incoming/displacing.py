"""Move the replicas of an ended name out of the way of a newer name above or below it.

A withdrawal deletes nothing, but its author may then publish `run/log/0.txt` where `run/log` was a file, or
the reverse. No author lists both at once, so the older name has ended, even if that news is still to come.

A restored author reuses sequences, so a kept version also makes way for another one with its number.
"""

import contextlib
from pathlib import PurePosixPath

from ringgossip._base.log import log
from ringgossip.content.record import Record
from ringgossip.storage.files.disk import remove, sync_folder
from ringgossip.storage.files.sqlite_files import remove_journals
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings


def make_way(holdings: Holdings, record: Record) -> None:
    """Move the replicas that block this version's path to `Layout.displaced_path`. Raises `OSError`."""
    for stored in _above_or_below(holdings, record):
        held = _newest_version(stored)
        if held is None or not stored.kind.is_received:
            continue
        # Stamps order only the versions of one name. Both times are from the same author's clock.
        if held.attrs.published_at < record.attrs.published_at:
            _move(holdings, held, stored)
    numbered = f"{holdings.layout.replica_path(*record.key).name}@{record.sequence}"
    for stored in holdings.table.versions(record.key):
        if stored.kind is StoredFileKind.KEPT and stored.path.name == numbered and stored.root != record.root:
            _move(holdings, _newest_version(stored) or record, stored)


def _above_or_below(holdings: Holdings, record: Record) -> list[StoredFile]:
    """Return the copies of the author's other names that conflict with this one."""
    name = record.name.removesuffix("/")
    stems = (name, *map(str, PurePosixPath(name).parents[:-1]))
    stored_files = []
    for conflicting in {stem + slash for stem in stems for slash in ("", "/")} - {record.name}:
        stored_files += holdings.table.versions(record.key._replace(name=conflicting))
    path = holdings.layout.replica_path(*record.key)
    if path.is_dir() and not path.is_symlink():
        stored_files += [stored for stored in holdings.table.all_files() if path in stored.path.parents]
    return stored_files


def _newest_version(stored: StoredFile) -> Record | None:
    return max(stored.records, key=lambda held: held.sequence, default=None)


def _move(holdings: Holdings, record: Record, stored: StoredFile) -> None:
    layout = holdings.layout
    before, after = stored.path, layout.displaced_path(record)
    with holdings.renaming, stored.rewriting, contextlib.suppress(FileNotFoundError):
        if before != after:
            remove_journals(holdings.copies.journals(record, before))
            before.rename(after)
            stored.path, stored.kind = after, StoredFileKind.KEPT
            holdings.files.reopen(stored)
            sync_folder(after.parent)
            holdings.copies.recognise(stored)
            log.info("%s is now %s: a newer artifact needs its path", before, after)
    holdings.links.forget_if_gone(record.key)
    if record.is_folder and (link := layout.replica_path(*record.key)).is_symlink() and not link.exists():
        remove(link)
    layout.remove_empty(layout.replica_path(*record.key).parent)
