"""Download the checkpoints of a series in turns, the newest first.

A worker's link carries one checkpoint in the time of three saves. If it fetched them in order, or all at
once, it would fall ever further behind. So one checkpoint of a series has the turn, with all its files. When
that has arrived, the newest one that waits gets the next turn. Each series has its own turns.

- An older checkpoint may be *needed*: a caller waits for it, or it was saved with the only `config.json`.
  Those get every other turn.
- A turn includes what its save has overwritten, such as `last.pt`, so that the next turn and the next version
  of that file are of one save.
- While turns are short, each has twice the checkpoints of the last, so that round trips do not limit the
  download of thousands of small ones.
- A node that catches up learns of old checkpoints in any order. It waits a moment for the newest.

Backup copies have turns of their own (`Turns`). So the next weights never wait for an `optimizer.pt` that we
skip, and the rest of the link goes to one such backup at a time, instead of to ten that never finish.
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.chunks import TINY_BYTES
from ringgossip.content.order import Position, position
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import partners_of
from ringgossip.content.series import numbering_of, possible_series, series_of
from ringgossip.content.steps import KIND
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand

_SHORT_TURN: Final = 1.0  # seconds
_MAX_PER_TURN: Final = 64  # checkpoints
_OLD: Final = 5.0  # seconds since its publication, after which a record is no longer just gossip
_CATCH_UP_DELAY: Final = 0.5

_Group = tuple[object, ...]  # identifies files that must arrive together
_Files = dict[ArtifactKey, Record]


@dataclass(slots=True)
class _Series:
    """The wanted checkpoints of one series."""

    waiting: list[tuple[Position, str]] = field(default_factory=list)  # each with its author; the newest last
    # Those of `waiting` that may be needed, each with whether a caller waits for it.
    needed: dict[Record, bool] = field(default_factory=dict)
    turn: dict[_Group, None] = field(default_factory=dict)
    partners: dict[ArtifactKey, None] = field(default_factory=dict)  # the turn's files without a step
    turn_began_at: float = -NEVER
    per_turn: int = 1
    was_newest: bool = False  # The last turn went to the newest checkpoint.


class CheckpointTurns:
    """Holds back the wanted checkpoints whose series is busy with another."""

    def __init__(
        self,
        *,
        catalog: Catalog,
        wall: Callable[[float], float],
        is_active: Callable[[Record], bool],
        is_urgent: Callable[[Record], bool],
        pulled: Callable[[ArtifactKey], Record | None],
    ) -> None:
        """`is_active` returns whether a version has a slot and is not stalled, or waits for a slot.

        A version that `is_urgent` needs no turn. `pulled` returns an artifact's running download.
        """
        self._catalog = catalog
        self._wall = wall
        self._is_active = is_active
        self._is_urgent = is_urgent
        self._pulled = pulled
        self._series: dict[str, _Series] = {}
        self._waiting: _Files = {}
        self._waiting_by_group: dict[_Group, _Files] = {}
        self._under_way: dict[_Group, _Files] = {}
        self._series_by_group: dict[_Group, dict[str, None]] = {}  # of those under way
        self._series_by_partner: dict[ArtifactKey, dict[str, None]] = {}  # see `_Series.partners`
        self._to_check: dict[str, None] = {}  # series that may be free for a turn
        self._catching_up: dict[str, float] = {}  # series with the time of their first turn, in that order

    def __contains__(self, key: ArtifactKey) -> bool:
        return key in self._waiting

    def defers(self, record: Record, now: float) -> bool:
        """Return whether a version that is about to be queued must wait for `take_due`."""
        name = _series_name(record)
        needs_turn = name is not None and not self._is_urgent(record)
        if needs_turn and self._waiting.get(record.key) == record:
            return True
        self.remove(record.key)
        if name is None or not needs_turn:
            return False
        is_first = name not in self._series
        series = self._series.setdefault(name, _Series())
        if any(group in self._under_way for group in _groups(record)):
            self._add_to_turn(record)
            return False

        self._waiting[record.key] = record
        insort(series.waiting, (position(record), record.origin))
        for group in _groups(record):
            self._waiting_by_group.setdefault(group, {})[record.key] = record
        if self._has_lasting_partner(record):
            series.needed[record] = False
        is_old = record.attrs.published_at / 1000 + _OLD < self._wall(now)
        if is_first and is_old:
            self._catching_up[name] = now + _CATCH_UP_DELAY
        self._to_check[name] = None
        return True

    def hurry(self, record: Record) -> None:
        """Note that a caller waits for this version."""
        if self._waiting.get(record.key) == record and (name := _series_name(record)):
            self._series[name].needed[record] = True

    def remove(self, key: ArtifactKey) -> None:
        """Forget an artifact that waits for a turn."""
        record = self._waiting.pop(key, None)
        if record is None or (name := _series_name(record)) is None:
            return
        series = self._series[name]
        del series.waiting[bisect_left(series.waiting, (position(record), record.origin))]
        series.needed.pop(record, None)
        if not series.waiting:
            self._to_check[name] = None  # so that it is forgotten
        for group in _groups(record):
            del self._waiting_by_group[group][key]
            if not self._waiting_by_group[group]:
                del self._waiting_by_group[group]

    def check(self, record: Record) -> None:
        """Note that a version may no longer be active, which may end a turn."""
        for group in _groups(record) if self._under_way else ():
            self._to_check |= self._series_by_group.get(group, {})
        self._to_check |= self._series_by_partner.get(record.key, {})

    def has_turn(self, record: Record) -> bool:
        """Return whether a version is part of a turn."""
        return bool(self._under_way) and self._under_way.get(_groups(record)[0], {}).get(record.key) == record

    def take_due(self, now: float) -> list[Record]:
        """Begin the turns that are due, and return their versions, which the caller queues again."""
        for name in list(takewhile(lambda name: self._catching_up[name] <= now, self._catching_up)):
            del self._catching_up[name]
            self._to_check[name] = None
        records = []
        while self._to_check:
            name, _ = self._to_check.popitem()
            series = self._series.get(name)
            if series is None or name in self._catching_up or self._is_busy(series):
                continue
            self._end_turn(name, now)
            records += self._begin_turn(series, now)
            if not series.turn:
                del self._series[name]
        return records

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return -NEVER if self._to_check else next(iter(self._catching_up.values()), NEVER)

    def _is_busy(self, series: _Series) -> bool:
        for group in series.turn:
            files = self._under_way.get(group, {})
            if any(map(self._is_active, reversed(files.values()))):
                return True
        return any(map(self._is_overwritten_and_arriving, series.partners))

    def _is_overwritten_and_arriving(self, key: ArtifactKey) -> bool:
        pulled, newest = self._pulled(key), self._catalog.get(key)
        if pulled is None or newest is None or not newest.is_overwritten:
            return False
        return self._is_active(pulled)

    def _end_turn(self, name: str, now: float) -> None:
        series = self._series[name]
        is_short = now < series.turn_began_at + _SHORT_TURN
        series.per_turn = min(2 * series.per_turn, _MAX_PER_TURN) if is_short else 1
        for group in series.turn:
            self._under_way.pop(group, None)
            self._to_check |= self._series_by_group.pop(group, {})
        for key in series.partners:
            del self._series_by_partner[key][name]
            if not self._series_by_partner[key]:
                del self._series_by_partner[key]
        series.turn = {}
        series.partners = {}

    def _begin_turn(self, series: _Series, now: float) -> list[Record]:
        series.turn_began_at = now
        records: list[Record] = []
        for _ in range(series.per_turn):
            if series.waiting:
                records += self._take_checkpoint(self._next(series))
        return records

    def _next(self, series: _Series) -> Record:
        """Return a file of the checkpoint that goes next."""
        needed = self._first_needed(series) if series.was_newest else None
        (*_, name), origin = series.waiting[-1]
        newest = self._waiting[ArtifactKey(KIND, origin, name)]
        series.was_newest = needed is None or _groups(needed)[0] == _groups(newest)[0]
        return needed or newest

    def _first_needed(self, series: _Series) -> Record | None:
        while series.needed:
            record, is_awaited = next(iter(series.needed.items()))
            if is_awaited or self._has_lasting_partner(record):
                return record
            del series.needed[record]
        return None

    def _has_lasting_partner(self, record: Record) -> bool:
        """Return whether a version was saved with a file without a step, which no later save has changed."""
        for name, root in partners_of(record).items():
            if not numbering_of(name).step:
                partner = self._catalog.get(record.key._replace(name=name))
                if partner is None or (partner.root.startswith(root) and not partner.withdrawn):
                    return True
        return False

    def _take_checkpoint(self, first: Record) -> list[Record]:
        """Give the turn to a version and to all that must arrive with it."""
        records = [first]
        self.remove(first.key)
        for record in records:
            self._add_to_turn(record)
            for group in _groups(record):
                for other in list(self._waiting_by_group.get(group, {}).values()):
                    self.remove(other.key)
                    records.append(other)
        return records

    def _add_to_turn(self, record: Record) -> None:
        name = _series_name(record)
        assert name is not None
        for group in _groups(record):
            self._series[name].turn[group] = None
            self._under_way.setdefault(group, {})[record.key] = record
            self._series_by_group.setdefault(group, {})[name] = None
        for partner in partners_of(record):
            if not numbering_of(partner).step:
                key = record.key._replace(name=partner)
                self._series[name].partners[key] = None
                self._series_by_partner.setdefault(key, {})[name] = None


class Turns:
    """The turns of the checkpoints that this node uses, and those of its backup copies."""

    def __init__(
        self,
        *,
        catalog: Catalog,
        wall: Callable[[float], float],
        demand: LocalDemand,
        is_active: Callable[[Record], bool],
        is_requested: Callable[[Record], bool],
        pulled: Callable[[ArtifactKey], Record | None],
    ) -> None:
        """`Transfer` and `CheckpointTurns` describe the callbacks."""

        def is_urgent(record: Record) -> bool:
            return is_requested(record) or demand.priority_of(record) == "critical"

        self.own = CheckpointTurns(
            catalog=catalog,
            wall=wall,
            # A thin copy has arrived, as far as readers here are concerned. If a user requests the rest, that
            # takes no turn from the next checkpoint.
            is_active=lambda record: is_active(record) and not demand.has_thin_copy(record),
            is_urgent=lambda record: is_urgent(record) or demand.has_thin_copy(record),
            pulled=pulled,
        )
        self.backups = CheckpointTurns(
            catalog=catalog,
            wall=wall,
            is_active=is_active,
            is_urgent=is_urgent,
            pulled=lambda key: None,  # No reader here waits for an overwritten file of such a save.
        )
        self._is_backup = demand.is_for_others

    def __contains__(self, key: ArtifactKey) -> bool:
        return key in self.own or key in self.backups

    def defers(self, record: Record, now: float) -> bool:
        """Return whether a version that is about to be queued must wait for `take_due`."""
        if _series_name(record) is not None and self._is_backup(record):
            self.own.remove(record.key)
            return self.backups.defers(record, now)
        self.backups.remove(record.key)
        return self.own.defers(record, now)

    def hurry(self, record: Record) -> None:
        """Note that a caller waits for this version."""
        self.own.hurry(record)
        self.backups.hurry(record)

    def remove(self, key: ArtifactKey) -> None:
        """Forget an artifact that waits for a turn."""
        self.own.remove(key)
        self.backups.remove(key)

    def check(self, record: Record) -> None:
        """Note that a version may no longer be active, which may end a turn."""
        self.own.check(record)
        self.backups.check(record)

    def take_due(self, now: float) -> list[Record]:
        """Begin the turns that are due, and return their versions, which the caller queues again."""
        return self.own.take_due(now) + self.backups.take_due(now)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min(self.own.next_wakeup(), self.backups.next_wakeup())


def _series_name(record: Record) -> str | None:
    """Return the series in whose turns a version is downloaded; None if it needs no turn."""
    if record.kind != "models" or record.size <= TINY_BYTES:
        return None
    numbering = numbering_of(record.name)
    if record.is_overwritten and not numbering.is_labelled:
        return None  # `board_8.pt` and `board_19.pt` are no steps.
    if numbering.step:
        return series_of(numbering.checkpoint)
    if (series := possible_series(record.name)) != record.name:
        # If `net5.pt` and `net6.pt` are two models after all, a small one must not wait for a large one.
        return f"{series}/{record.size.bit_length()}"
    return None


def _groups(record: Record) -> list[_Group]:
    """Return a version's checkpoint, and then its save, in which readers deliver several checkpoints at once.

    A checkpoint is a folder, which several machines may fill, or the files of one save with the same step.
    """
    numbering = numbering_of(record.name)
    path = numbering.checkpoint
    while (inner := numbering_of(record.name.removeprefix(path))).is_labelled:
        path += inner.checkpoint  # `epoch_2/` may have many steps.
    save = record.origin, record.attrs.published_at if record.attrs.partners else record.name
    checkpoint = (path,) if path.endswith("/") else (*save, numbering.step)
    return [checkpoint, (*save, _series_name(record))]
