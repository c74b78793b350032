"""Deliver the shards of a model together (`content/shards.py`).

A folder gets the newest save of which this node has the index and all shards. The shards are staged in one
batch. Then the index is removed, they are renamed into place, and the index is delivered. A program that
begins to load in that moment, or after a crash in it, finds no model instead of a mixture.

If the newest versions make no save, because a save or its upload was interrupted, a folder without the model
gets the last whole save from the previous versions that other nodes keep.
"""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from ringgossip._base.backoff import Backoff
from ringgossip.content.order import is_mirrored, is_older, precedence
from ringgossip.content.record import Record
from ringgossip.content.shards import Save, index_of, save_of, shard_names, shards_of
from ringgossip.protocol.catalog.choice import Slot
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.delivering_versions import FolderVersions, Swap
from ringgossip.protocol.peer.queries import Queries

_SEARCH: Final = Backoff(5.0, 600.0)  # A search may cost requests to the bucket.


class _Change(NamedTuple):
    """What a folder should have of one model."""

    newest: list[Slot]  # the shards and the index of its newest save
    wanted: dict[Slot, Record]  # those of the save to deliver; empty if this node has no whole one
    due: tuple[Slot, ...] = ()  # the wanted shards that the folder lacks
    is_behind: bool = False  # The newest save is not whole on this node.


class _Search(NamedTuple):
    tries: int = 0
    due: float = 0.0


_UNBOUND: Final = _Change(newest=[], wanted={})


class Shards:
    """Chooses the versions of the shards and indexes in one delivery folder."""

    def __init__(self, *, query: Queries, versions: FolderVersions) -> None:
        self._query = query
        self._versions = versions
        self._folder = versions.folder
        self._changing: dict[Slot, _Change] = {}  # by index: the state on which a decision was based
        self._outliving: dict[Slot, dict[Slot, None]] = {}  # by index: ended shards that are still needed
        self._searches: dict[Slot, _Search] = {}  # by index
        self._early: dict[Slot, dict[Slot, None]] = {}  # by index: shards that wait for its first record

    def has_index(self, slot: Slot) -> bool:
        """Return whether a slot belongs to a model whose index names its save."""
        index = _index_slot(slot)
        return index is not None and any(map(save_of, self._query.rivals(index)))

    def is_behind(self, slot: Slot) -> bool:
        """Return whether a slot's model lacks a shard of its newest save, as of the last decision."""
        return self._changing.get(_index_slot(slot) or slot, _UNBOUND).is_behind

    def choose(self, slot: Slot, record: Record, now: float) -> tuple[Record | None, Swap]:
        """Return the version to deliver in place of `record`, or None if the slot has to wait."""
        index = _index_slot(slot)
        if index is None:
            return record, Swap()
        change = self._advance(index, now)
        if self._is_unheard_of(index) and is_mirrored(record) and self._would_replace(slot, record):
            self._early.setdefault(index, {})[slot] = None
            return None, Swap()
        if slot in change.due:
            return change.wanted[slot], Swap(
                change.due, index.path if self._versions.is_delivered(index) else ""
            )
        if slot == index and change.due:
            return None, Swap()
        if slot in change.wanted:
            return change.wanted[slot], Swap()
        is_harmless = slot not in change.newest or self._folder.has(slot, record.root.hex())
        return record if is_harmless else None, Swap()

    def _is_unheard_of(self, index: Slot) -> bool:
        """Return whether the catalog lacks a delivered index, as just after the loss of the data folder."""
        return self._versions.is_delivered(index) and not self._query.named(index.kind, index.name)

    def _would_replace(self, slot: Slot, record: Record) -> bool:
        return self._versions.is_delivered(slot) and self._versions.lacks(slot, record)

    def outlives_its_name(self, slot: Slot, now: float) -> bool:
        """Return whether an ended shard stays, because a save with another number of them is on its way."""
        index = _index_slot(slot)
        if index is None:
            return False
        self._advance(index, now)
        if index not in self._changing or slot in _shard_slots(index, self._versions.counting(index)):
            return False
        self._outliving.setdefault(index, {})[slot] = None
        return True

    def checked(self, slot: Slot, now: float) -> None:
        """Go on with the other files of a slot's model."""
        index = _index_slot(slot)
        if index is not None and index in self._changing:
            self._advance(index, now)

    def check_all(self, now: float) -> None:
        """Like `checked`, for the changes that wait for the record of a name that is not delivered here."""
        for index in [*self._changing, *self._early]:
            self._advance(index, now)

    def _advance(self, index: Slot, now: float) -> _Change:
        """Return a model's state, and mark its slots if that has changed."""
        if index in self._early and not self._is_unheard_of(index):
            for slot in self._early.pop(index):
                self._folder.mark(slot)
        change = self._change(index, now)
        before = self._changing.pop(index, _UNBOUND)
        if change.due or change.is_behind:
            self._changing[index] = change
        if self._changing.get(index, _UNBOUND) != before:
            for slot in (*change.wanted, *change.newest, *before.newest, *self._outliving.pop(index, ())):
                self._folder.mark(slot)
        return change

    # --- which save -------------------------------------------------------------------------------

    def _change(self, index: Slot, now: float) -> _Change:
        record = self._versions.local(index, now) or self._versions.counting(index)
        shards = _shard_slots(index, record)
        if record is None or not shards or self._is_chosen_by_hand(index, shards):
            return _UNBOUND
        newest = [*shards, index]
        at_hand = [version for shard in shards if (version := self._versions.at_hand(shard, now))]
        is_taken_over = len(at_hand) == len(shards) and _replace_without_index(at_hand, record)
        is_behind = Save.of_versions(at_hand) != save_of(record) and not is_taken_over
        if not is_behind:
            wanted = dict(zip(newest, [*at_hand, record], strict=True))
        elif any(map(self._versions.is_saved_here, [*at_hand, record])):
            wanted = {}  # An earlier save must not replace the files of our own program.
        else:
            wanted = self._last_whole(index, self._versions.held)
        due = tuple(
            slot for slot, version in wanted.items() if slot != index and self._versions.lacks(slot, version)
        )
        return _Change(newest=newest, wanted=wanted, due=due, is_behind=is_behind)

    def _is_chosen_by_hand(self, index: Slot, shards: list[Slot]) -> bool:
        """Return whether the model's last change was the rollback of a single shard."""
        record = self._versions.counting(index)
        if record is None or is_rollback(record):
            return False
        versions = [record, *filter(None, map(self._versions.counting, shards))]
        return is_rollback(max(versions, key=lambda version: version.life.published_at))

    def _last_whole(self, index: Slot, versions: Callable[[Slot], list[Record]]) -> dict[Slot, Record]:
        """Return the newest save that `versions` has in full, unless the folder has a later one."""
        delivered = self._folder.entry(index)
        for record in sorted(versions(index), key=precedence):
            if delivered is not None and is_older(record, delivered):
                continue
            if shards := shards_of(record, lambda name: versions(index._replace(name=name))):
                return {index._replace(name=version.name): version for version in (*shards, record)}
        return {}

    # --- an earlier save from other nodes ---------------------------------------------------------

    def to_search(self, now: float) -> Iterator[Slot]:
        """Yield the slots whose earlier versions other nodes are to be asked for."""
        stranded = filter(self._is_stranded, self._changing)
        self._searches = {index: self._searches.get(index, _Search()) for index in stranded}
        for index, (tries, due) in self._searches.items():
            if now >= due:
                self._searches[index] = _Search(tries + 1, now + _SEARCH.delay(tries))
                yield index
                for record in self._versions.obtainable(index):
                    yield from _shard_slots(index, record)

    def _is_stranded(self, index: Slot) -> bool:
        """Return whether the folder lacks a model, and the downloads of what counts will not bring one."""
        record = self._versions.counting(index)
        if record is None or self._changing[index].wanted or self._folder.rule_for(index) is None:
            return False
        if self._versions.is_delivered(index) or self._versions.is_saved_here(record):
            return False
        counting = filter(None, map(self._versions.counting, _shard_slots(index, record)))
        return Save.of_versions(counting) != save_of(record)

    def is_sought(self, slot: Slot) -> bool:
        """Return whether an earlier save of a slot's model is being searched for."""
        return _index_slot(slot) in self._searches

    def to_fetch(self, slot: Slot) -> Record | None:
        """Return a slot's version in the last whole save that the cluster is known to have."""
        return self._last_whole(_index_slot(slot) or slot, self._versions.obtainable).get(slot)


def _replace_without_index(shards: list[Record], index: Record) -> bool:
    """Return whether an older release has replaced these shards, and may never publish their index.

    Up to 0.5.0, a trainer skips an index with the bytes that were delivered. No version of it is `undoable`.
    """
    authors = {shard.origin for shard in shards}
    if len(authors) > 1 or any(shard.life.undoable for shard in shards):
        return False
    if index.origin in authors and not index.life.undoable:
        return False  # Its author has not gone back, but has `versions: 1`.
    return all(shard.life.published_at > index.life.published_at for shard in shards)


def _index_slot(slot: Slot) -> Slot | None:
    name = index_of(slot.name) if slot.kind == "models" else None
    return None if name is None else slot._replace(name=name)


def _shard_slots(index: Slot, record: Record | None) -> list[Slot]:
    save = None if record is None else save_of(record)
    return (
        [] if save is None else [index._replace(name=name) for name in shard_names(index.name, save.shards)]
    )
