"""Find a user's file that has games of a replaced machine, so that no second path doubles them.

A user has copied the old machine's `selfplay.db` into a delivery folder, as `rescued/old.db`. No record
describes that file. So the folders of games are listed, and each file that is no delivery is sampled once for
each of its states. Only the marks of its first and last game are kept (`overlaps.py`), and only a file that
shares one with a version is compared with it. The cost does not depend on the size of a file.

Nothing is listed or read on a node that has no second path to deliver.
"""

import math
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from ringgossip._base import clock
from ringgossip.content.record import Record
from ringgossip.kinds import KINDS
from ringgossip.node.delivery.overlaps import UNREADABLE, Games, games_in, games_in_users_file, overlap
from ringgossip.node.engine import Engine
from ringgossip.node.sharing.selection import Selection, selection_of
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.storage.files.sqlite_files import is_journal

_MAX_LISTING_DUTY: Final = 0.01
_MAX_REST: Final = 600.0  # A sample may have waited for the snapshot of a large database.
_FINISHED: Final = Selection("*")


class _Sampled(NamedTuple):
    state: int  # a hash, because there may be 200,000
    ends: tuple[int, ...]


class Search(NamedTuple):
    """The outcome of `UsersGames.search`."""

    marks: frozenset[int]  # of the version
    delivered: Record | None  # the version, if its second path exists: see `_may_replace`
    candidates: frozenset[str]  # the files that shared one of them
    found: str | None


class UsersGames:
    """The user's files in the delivered and shared folders of games. All state belongs to one thread."""

    def __init__(self, engine: Engine, entries_at: Callable[[Path], Iterable[DeliveredPath | None]]) -> None:
        """`entries_at` returns each delivery folder's entry for a resolved path, and is thread-safe."""
        self._engine = engine
        self._entries_at = entries_at
        self._thread = engine.pools.for_folder()[0]  # The first listing may take minutes.
        self._sampled: dict[str, _Sampled] = {}
        self._by_mark: dict[int, list[str]] = {}
        self._listing_due = -math.inf

    async def search(self, record: Record, replica: Path, *, is_delivered: bool) -> Search:
        """Look for a user's file with any game of a version. Raises like `games_in_users_file`."""
        return await self._thread.call(partial(self._search, record, replica, is_delivered))

    async def outdated(self, searches: dict[str, Search]) -> list[str]:
        """Return the keys of the searches whose candidates have changed since."""

        def compare() -> list[str]:
            self._list_if_due()
            return [
                key
                for key, last in searches.items()
                if self._candidates(last.marks, last.delivered) != last.candidates
            ]

        return await self._thread.call(compare)

    def _search(self, record: Record, replica: Path, is_delivered: bool) -> Search:
        self._list_if_due()
        games = games_in(replica, is_jsonl=record.is_jsonl)
        delivered = record if is_delivered else None
        candidates = self._candidates(games.marks, delivered)
        found = next(filter(partial(self._has_any_of, games), candidates), None)
        return Search(games.marks, delivered, candidates, found)

    def _candidates(self, marks: Iterable[int], delivered: Record | None) -> frozenset[str]:
        paths = [path for mark in marks for path in self._by_mark.get(mark, ())]
        if delivered is not None:
            paths = [path for path in paths if _may_replace(Path(path), delivered)]
        # A folder's ledger may have been loaded after the listing.
        return frozenset(path for path in paths if not self._is_delivery(path, Path(path).is_symlink()))

    def _has_any_of(self, games: Games, path: str) -> bool:
        return overlap(games, games_in_users_file(Path(path), self._engine.store), is_same_name=False)

    def _is_delivery(self, path: str, is_link: bool) -> bool:
        entries = filter(None, self._entries_at(Path(path)))
        return any(entry.contents and entry.is_link == is_link for entry in entries)

    # --- listing ----------------------------------------------------------------------------------

    def _list_if_due(self) -> None:
        if (began := clock.monotonic()) < self._listing_due:
            return
        states = dict(self._users_files())
        for path in self._sampled.keys() - states.keys():
            self._forget(path)
        for path in [path for path, sampled in self._sampled.items() if sampled.state != states[path]]:
            self._sample(path, states[path])
        rest = (clock.monotonic() - began) / _MAX_LISTING_DUTY  # New files cost their time only once.
        for path in states.keys() - self._sampled.keys():
            self._sample(path, states[path])
        self._listing_due = began + min(rest, _MAX_REST)

    def _sample(self, path: str, state: int) -> None:
        """Index a file. If it cannot be read now, as during a checkpoint, its earlier marks stay."""
        try:
            ends = tuple(games_in_users_file(Path(path), self._engine.store).ends)
        except UNREADABLE:
            ends = self._sampled[path].ends if path in self._sampled else ()
        self._forget(path)
        self._sampled[path] = _Sampled(state, ends)
        for mark in ends:
            self._by_mark.setdefault(mark, []).append(path)

    def _forget(self, path: str) -> None:
        sampled = self._sampled.pop(path, None)
        for mark in sampled.ends if sampled else ():
            self._by_mark[mark].remove(path)
            if not self._by_mark[mark]:
                del self._by_mark[mark]

    def _users_files(self) -> Iterator[tuple[str, int]]:
        """Yield the path and the state of each file that programs may take for games."""
        config = self._engine.config
        delivered = {_resolved(rule.folder) for rule in config.deliver if KINDS[rule.kind].has_games}
        tops = [(top, _FINISHED) for top in delivered]
        for share in config.share:
            if KINDS[share.kind].has_games and _resolved(share.folder) not in delivered:
                tops.append((_resolved(share.folder), selection_of(share)))
        data = _resolved(self._engine.store.data)
        for top, selection in tops:
            for child, wal in _walk(top, selection, skipped=data):
                with suppress(OSError):
                    if not self._is_or_leads_to_delivery(child):
                        yield child.path, hash((_state(child), wal and _state(wal)))

    def _is_or_leads_to_delivery(self, child: os.DirEntry[str]) -> bool:
        """A user's `latest.db` may point at a second path, and would dangle if that gave way."""
        if self._is_delivery(child.path, child.is_symlink()):
            return True
        if not child.is_symlink():
            return False
        target = Path(child.path).parent / Path(child.path).readlink()
        return self._is_delivery(f"{_resolved(target.parent)}/{target.name}", target.is_symlink())


def _may_replace(file: Path, delivered: Record) -> bool:
    """Return whether programs may find all games of a second path in a user's file.

    A user takes three games out as `holdout.db`, or makes a backup, `old.db.bak`. The second path must stay.
    """
    with suppress(OSError):
        return file.suffix == Path(delivered.name).suffix and file.stat().st_size >= delivered.size
    return False


def _walk(
    top: str, selection: Selection, *, skipped: str
) -> Iterator[tuple[os.DirEntry[str], os.DirEntry[str] | None]]:
    """Yield the selected files below a folder, each with its WAL."""
    pending = [""]
    while pending:
        parent = pending.pop()
        children: dict[str, os.DirEntry[str]] = {}
        with suppress(OSError), os.scandir(f"{top}/{parent}") as listing:
            children = {child.name: child for child in listing}
        for name, child in children.items():
            path = parent + name
            if selection.ignores(path) or is_journal(child.path) or child.path == skipped:
                continue
            with suppress(OSError):
                if child.is_dir(follow_symlinks=False):
                    pending += [f"{path}/"] if selection.may_match_below(path) else []
                elif selection.matches(path) and child.is_file():
                    yield child, children.get(f"{name}-wal")


def _state(file: os.DirEntry[str]) -> tuple[int, int, int]:
    found = file.stat()
    return found.st_size, found.st_ctime_ns, found.st_ino


def _resolved(path: Path) -> str:
    return os.path.realpath(path)
