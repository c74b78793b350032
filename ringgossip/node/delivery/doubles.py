"""Keep the games of a replaced machine from being found twice: at a second path, and in another file.

A version gets no second path if another file has any of its games, and loses it before such a file is
delivered. The files that count are those of its author, for which any folder of this peer has a rule. So do
the files of other authors that its first path had kept away, because rsync may have made them from it.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.bounded import put_newest
from ringgossip._base.log import log
from ringgossip.content.descent import descent
from ringgossip.content.extracts import is_extract
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.folders.delivery.planner import Planner
from ringgossip.node.delivery.overlaps import UNREADABLE, Games, games_in, games_of, overlap
from ringgossip.node.engine import Engine

_MAX_REMEMBERED: Final = 20_000  # files whose marks are cached
# A sample finds a twelfth of a file's games. A growing file is compared again once it may have gained those.
_SAMPLED_SHARE: Final = 12


@dataclass(slots=True, eq=False)
class SecondFile:
    """The file that is at a second path, or is about to be."""

    path: Path
    key: ArtifactKey
    root: str  # in hex
    size: int
    is_jsonl: bool
    yields_to_name: bool  # Other authors' files of its name count too.
    remove: Callable[[str], Awaitable[None]]  # takes the reason
    marks: frozenset[int] | None = None  # sampled when they are first needed
    lacks_line: bytes = b""  # the last `Games.probe` that it was searched for

    def yields_to(self, record: Record) -> bool:
        """Return whether this file must go if that version has any of its games."""
        if record.kind != self.key.kind or is_extract(record.key):
            return False
        if record.origin == self.key.origin or record.root.hex() == self.root:
            return True
        return self.yields_to_name and record.name == self.key.name


def _labels(key: ArtifactKey, root: str) -> tuple[tuple[str, str], ...]:
    return ("author", key.origin), ("root", root), ("name", key.name)


class Doubles:
    """The second files of all delivery folders of one peer, and their comparisons with other files."""

    def __init__(self, engine: Engine, planners: Callable[[], Iterable[Planner]]) -> None:
        self._query = engine.core.query
        self._name = engine.core.name
        self._store = engine.store
        self._thread = engine.pools.for_folder()[0]
        self._planners = planners
        self._by_label: dict[tuple[str, str], dict[SecondFile, None]] = {}
        self._own_files: dict[ArtifactKey, None] = {}  # those of this data folder that a rule matches
        self._marks: dict[bytes, tuple[int, ...]] = {}  # by root
        self._compared: dict[ArtifactKey, Record] = {}  # the last version that `make_way` has read

    def add(self, second: SecondFile) -> None:
        """Have `make_way` watch a file."""
        for label in _labels(second.key, second.root):
            self._by_label.setdefault(label, {})[second] = None

    def discard(self, second: SecondFile) -> None:
        """Undo `add`."""
        for label in _labels(second.key, second.root):
            self._by_label.get(label, {}).pop(second, None)
            if not self._by_label.get(label):
                self._by_label.pop(label, None)

    def note_own_file(self, key: ArtifactKey) -> bool:
        """Note a file that this data folder has published; return whether a second file may have to go."""
        self._own_files[key] = None
        return bool(self._by_label)

    # --- before a second path gets its file -------------------------------------------------------

    async def is_double(self, second: SecondFile, record: Record) -> bool:
        """Return whether another file has games of `record`, which `second` describes; True in doubt.

        Raises one of `UNREADABLE`. Call `add` before the next checkpoint, so that no file arrives unnoticed.
        """
        games = await self._games_of(record)
        second.marks = games.marks
        if not games.marks:
            return True
        if any(other.path != second.path for other in self._by_label.get(("root", second.root), ())):
            return True
        for other in list(self._by_label.get(("name", record.name), ())):
            is_sibling = other.key == record.key and other.path != second.path
            if is_sibling and await self._has_games_of(other, games, is_same_name=True):
                return True
        checked: set[ArtifactKey] = set()
        while unchecked := [key for key in self._preferred_files(second, record) if key not in checked]:
            for key in unchecked:  # More may arrive while we read.
                checked.add(key)
                preferred = self._query.visible(key)
                if preferred is not None and await self._shares_games(record, games, preferred):
                    return True
                await trio.lowlevel.checkpoint()
        return False

    def _preferred_files(self, second: SecondFile, record: Record) -> Iterator[ArtifactKey]:
        """Yield the files that programs find here, or soon will, and to which a second file yields."""
        query = self._query
        if record.origin == self._name:
            of_author = [record.key, *self._own_files]  # Most other names are of earlier data folders.
        else:
            of_author = [newest.key for newest in query.authored(record.origin).values()]
        same_root = query.with_root(record.kind, record.root)
        others = (*same_root, *query.by_precedence(record.kind, record.name))
        for visible in filter(None, map(query.visible, (*of_author, *(other.key for other in others)))):
            is_itself = visible.key == record.key and visible.store == record.store
            if not is_itself and second.yields_to(visible) and self._is_found(visible):
                yield visible.key

    def _is_found(self, record: Record) -> bool:
        if record.origin == self._name and self._query.is_from_earlier_data_folder(record):
            return False  # It has no first path.
        is_current = self._query.is_current_name(record.key)
        slots = ((planner, planner.slot_of(record.key)) for planner in self._planners())
        return any(slot is not None and (is_current or planner.entry(slot)) for planner, slot in slots)

    async def _shares_games(self, record: Record, games: Games, preferred: Record) -> bool:
        if preferred.root == record.root:
            return True
        is_same_name = preferred.name == record.name
        marks = self._marks.get(preferred.root)
        if marks is not None and not is_same_name and games.marks.isdisjoint(marks):
            return False
        other = await self._games_of(preferred)
        return await self._thread.call(partial(overlap, games, other, is_same_name=is_same_name))

    async def _games_of(self, record: Record) -> Games:
        is_ours = record.origin == self._name and not self._query.is_from_earlier_data_folder(record)
        games = await self._thread.call(partial(games_of, record, self._store, is_ours=is_ours))
        put_newest(self._marks, record.root, tuple(games.all_marks), _MAX_REMEMBERED)
        return games

    # --- before another file is delivered ---------------------------------------------------------

    async def make_way(self, record: Record) -> None:
        """Remove the second files of which a version has any game."""
        related = (self._by_label.get(label, ()) for label in _labels(record.key, record.root.hex()))
        seconds = {second: None for some in related for second in some if second.yields_to(record)}
        if not seconds or not self._is_worth_comparing(record, min(second.size for second in seconds)):
            return
        try:
            games = await self._games_of(record)
        except FileNotFoundError:
            return  # It was superseded meanwhile, and its successor is compared next.
        except UNREADABLE as error:
            log.warning("%s cannot be compared with a replaced machine's games: %s", record.key.text, error)
            games = Games(None, frozenset())
        for second in seconds:
            is_equal = second.root == record.root.hex()
            if is_equal or await self._has_games_of(
                second, games, is_same_name=second.key.name == record.name
            ):
                await second.remove(f"{record.key.text} has its games")
        put_newest(self._compared, record.key, record, _MAX_REMEMBERED)

    def _is_worth_comparing(self, record: Record, smallest: int) -> bool:
        last = self._compared.get(record.key)
        if last is None or not descent(last, record).is_same_file:
            return True
        return last.root != record.root and record.size - last.size >= smallest // _SAMPLED_SHARE

    async def _has_games_of(self, second: SecondFile, other: Games, *, is_same_name: bool) -> bool:
        """Return whether a second file and another file are known to have a game in common."""
        searches = is_same_name and not (second.is_jsonl and second.lacks_line == other.probe)
        if second.marks is not None and not searches and second.marks.isdisjoint(other.all_marks):
            return False
        held = (
            record for record in self._query.claimed_versions(second.key) if record.root.hex() == second.root
        )
        file = next(map(self._store.path_of, held), None) or second.path  # A copy outlives its replica.
        try:
            games = await self._thread.call(partial(games_in, file, is_jsonl=second.is_jsonl))
            second.marks = games.marks
            found = await self._thread.call(partial(overlap, games, other, is_same_name=searches))
        except UNREADABLE:
            return False  # One of the two has just been replaced, and is about to be checked again.
        if searches:
            second.lacks_line = other.probe
        return found
