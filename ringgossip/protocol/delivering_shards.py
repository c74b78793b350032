"""Deliver the shards of a model together (`content/shards.py`).

No shard changes until all shards of one save are on this node. Then the index is removed, the shards are
replaced, and the index is delivered. A program that begins to load meanwhile, or after a crash in between,
finds no model instead of a mixture.
"""

from enum import Enum, auto
from typing import NamedTuple, Protocol

from ringgossip.config.settings import DeliverRule
from ringgossip.content.pointers import Target
from ringgossip.content.record import Record
from ringgossip.content.shards import Save, index_of, save_of, shard_names
from ringgossip.protocol.catalog.choice import Otherwise, Slot
from ringgossip.protocol.catalog.delivered import Entry
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.peer.queries import Queries


class _Folder(Protocol):
    """What this module needs of a `Planner`."""

    def rule_for(self, name: Slot) -> DeliverRule | None: ...

    def entry(self, slot: Slot) -> Entry | None: ...

    def has(self, slot: Slot, root: str) -> bool: ...

    def mark(self, slot: Slot) -> None: ...


class _Phase(Enum):
    INCOMPLETE = auto()  # The shards on this node are not those of one save.
    REMOVING_INDEX = auto()
    REPLACING_SHARDS = auto()
    FREE = auto()  # No delivered shard is of another save.


class _Change(NamedTuple):
    phase: _Phase
    shards: list[Slot]


class Shards:
    """Holds back the shards and indexes of one delivery folder."""

    def __init__(self, *, query: Queries, folder: _Folder) -> None:
        self._query = query
        self._folder = folder
        self._changing: dict[Slot, _Change] = {}  # by index: the state on which a decision was based

    def has_index(self, slot: Slot) -> bool:
        """Return whether a slot belongs to a model whose index names its save."""
        index = _index_slot(slot)
        return index is not None and any(map(save_of, self._query.rivals(index)))

    def instead_of(self, slot: Slot, record: Record, now: float) -> Otherwise | None:
        """Return what to do instead of delivering a version; None if it may be delivered."""
        index = _index_slot(slot)
        if index is None:
            return None
        change = self._change(index, now)
        if change.phase is _Phase.FREE or (slot != index and slot not in change.shards):
            return None
        self._advance(index, change)
        if slot == index and change.phase is _Phase.REMOVING_INDEX:
            return Otherwise.REMOVE
        if slot != index and change.phase is _Phase.REPLACING_SHARDS:
            return None
        return None if self._folder.has(slot, record.root.hex()) else Otherwise.HELD

    def checked(self, slot: Slot, now: float) -> None:
        """Go on with the next phase, if this slot has completed one."""
        index = _index_slot(slot)
        if index is not None and index in self._changing:
            self._advance(index, self._change(index, now))

    def check_all(self, now: float) -> None:
        """Like `checked`, for the changes that wait for the record of a name that is not delivered here."""
        for index in list(self._changing):
            self.checked(index, now)

    def _advance(self, index: Slot, change: _Change) -> None:
        before = self._changing.pop(index, None)
        if change.phase is not _Phase.FREE:
            self._changing[index] = change
        if change != before:
            for slot in (*change.shards, *(before.shards if before else ()), index):
                self._folder.mark(slot)

    def _change(self, index: Slot, now: float) -> _Change:
        record = self._local(index, now) or self._counting(index)
        save = None if record is None else save_of(record)
        if save is None:
            return _Change(_Phase.FREE, [])
        shards = [index._replace(name=name) for name in shard_names(index.name, save.shards)]
        return _Change(self._phase(index, save, shards, now), shards)

    def _phase(self, index: Slot, save: Save, shards: list[Slot], now: float) -> _Phase:
        records = [record for shard in shards if (record := self._at_hand(shard, now))]
        if any(map(is_rollback, records)):
            return _Phase.FREE  # The user chooses the shards, one by one.
        if Save.of([Target.of(record.kind, record.name, record.root.hex()) for record in records]) != save:
            return _Phase.INCOMPLETE
        outdated = (
            self._is_delivered(shard) and not self._folder.has(shard, record.root.hex())
            for shard, record in zip(shards, records, strict=True)
            if not self._query.is_ours(record)  # Our own program may have saved it over the delivery.
        )
        if not any(outdated):
            return _Phase.FREE
        return _Phase.REMOVING_INDEX if self._is_delivered(index) else _Phase.REPLACING_SHARDS

    def _at_hand(self, shard: Slot, now: float) -> Record | None:
        """Return the version of a shard that counts, unless the folder still needs its download."""
        counting = self._counting(shard)
        if self._folder.rule_for(shard) is None:
            return counting
        if counting is not None and self._folder.has(shard, counting.root.hex()):
            return counting  # `keep:` may have evicted its replica.
        return self._local(shard, now)

    def _counting(self, slot: Slot) -> Record | None:
        return self._query.counting_of(self._query.rivals(slot))

    def _local(self, slot: Slot, now: float) -> Record | None:
        chosen = self._query.delivery(slot, None, now)
        return chosen if isinstance(chosen, Record) else None

    def _is_delivered(self, slot: Slot) -> bool:
        entry = self._folder.entry(slot)
        is_there = entry is not None and bool(entry.contents) and not entry.is_away
        return is_there and self._folder.rule_for(slot) is not None


def _index_slot(slot: Slot) -> Slot | None:
    name = index_of(slot.name) if slot.kind == "models" else None
    return None if name is None else slot._replace(name=name)
