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
from ringgossip.storage.files.places import Place, PlaceKind
from ringgossip.storage.files.sqlite_files import remove_journals
from ringgossip.storage.holdings import Holdings


def make_way(holdings: Holdings, record: Record) -> None:
    """Move the replicas that block this version's path to `Layout.displaced_path`. Raises `OSError`."""
    for place in _above_or_below(holdings, record):
        held = _newest_version(place)
        if held is None or place.kind not in (PlaceKind.REPLICA, PlaceKind.KEPT):
            continue
        # Stamps order only the versions of one name. Both times are from the same author's clock.
        if held.life.published_at < record.life.published_at:
            _move(holdings, held, place)
    numbered = f"{holdings.layout.replica_path(*record.key).name}@{record.sequence}"
    for place in holdings.table.versions(record.key):
        if place.kind is PlaceKind.KEPT and place.path.name == numbered and place.root != record.root:
            _move(holdings, _newest_version(place) or record, place)


def _above_or_below(holdings: Holdings, record: Record) -> list[Place]:
    """Return the copies of the author's other names that conflict with this one."""
    name = record.name.removesuffix("/")
    stems = (name, *map(str, PurePosixPath(name).parents[:-1]))
    places = []
    for rival in {stem + end for stem in stems for end in ("", "/")} - {record.name}:
        places += holdings.table.versions(record.key._replace(name=rival))
    path = holdings.layout.replica_path(*record.key)
    if path.is_dir() and not path.is_symlink():
        places += [place for place in holdings.table.all_places() if path in place.path.parents]
    return places


def _newest_version(place: Place) -> Record | None:
    return max(place.records, key=lambda held: held.sequence, default=None)


def _move(holdings: Holdings, record: Record, place: Place) -> None:
    layout = holdings.layout
    before, after = place.path, layout.displaced_path(record)
    with holdings.renaming, contextlib.suppress(FileNotFoundError):
        if before != after:
            remove_journals(holdings.copies.journals(record, before))
            before.rename(after)
            place.path, place.kind = after, PlaceKind.KEPT
            holdings.files.reopen(place)
            sync_folder(after.parent)
            holdings.copies.recognise(place)
            log.info("%s is now %s: a newer artifact needs its path", before, after)
    holdings.links.forget_if_gone(record.key)
    if record.is_folder and (link := layout.replica_path(*record.key)).is_symlink() and not link.exists():
        remove(link)
    layout.remove_empty(layout.replica_path(*record.key).parent)
