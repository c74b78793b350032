"""The limits on the trash: a week, `keep:`, `quota:`, its budget, a number of files, and the disk's room.

Under `keep:` and `quota:`, the trash gets only what the other replicas leave. A limit judges whole saves.
`trash_order.py` chooses those that go, and `trash.py` deletes them.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from math import inf
from typing import Final

from ringgossip._base.disk_use import DiskUse
from ringgossip.content.counted import checkpoint_of
from ringgossip.content.record import Record
from ringgossip.protocol.context import Context
from ringgossip.protocol.policy.quotas import Account, charge_of
from ringgossip.protocol.replicas.history.trash_order import (
    AgeLimit,
    EndedSave,
    Limit,
    SizeLimit,
)
from ringgossip.protocol.replicas.history.undo_copies import WEEK, time_for_ageing
from ringgossip.protocol.replicas.removal.keep_window import counts_toward_newest

_FREE_SHARE: Final = 0.2  # the share of the disk that the trash leaves free
_EXEMPT: Final = 0  # the weight of a save to which a limit does not apply


class TrashLimits:
    """The limits at one moment. `size_at_reading` is the size that the trash had when `disk` was measured."""

    def __init__(
        self,
        context: Context,
        saves: Collection[EndedSave],
        trashed: Collection[Record],
        disk: DiskUse | None,
        size_at_reading: int,
    ) -> None:
        self._context = context
        self._rules = context.rules
        self._saves = saves
        self._trashed = trashed
        self._disk = disk
        self._size_at_reading = size_at_reading

    def in_order(
        self, now: float, *, budget: int, in_budget: Callable[[EndedSave], int], max_files: int
    ) -> Iterator[Limit]:
        """Yield the limits on the trash, in the order in which they are applied."""
        wall = time_for_ageing(self._context.clock, now)
        yield AgeLimit("its time in the history has passed", partial(_has_timed_out, wall))
        yield from self._limits_of_keep(wall)
        yield from self._limits_of_quotas()
        yield SizeLimit("the history's budget is used up", budget, in_budget)
        yield SizeLimit("the history has too many files", max_files, lambda save: len(save.files))
        yield SizeLimit("the disk is short of space", self.room_on_disk(), lambda save: save.on_disk)

    def room_on_disk(self) -> float:
        """Return how many bytes the trash may take without crowding out local writers or downloads."""
        disk = self._disk
        if disk is None:
            return inf
        allowed_growth = min(_spare_after_writers(disk), self._spare_after_downloads(disk))
        return max(0.0, self._size_at_reading + allowed_growth)

    def _spare_after_downloads(self, disk: DiskUse) -> int:
        """Return the bytes that the largest refused download would leave above `floor_bytes`.

        The result is negative if the trash has to shrink for that download.
        """
        refused_downloads = self._context.transfer.progress.refused()
        largest_refused = max((record.size for _, record, _ in refused_downloads), default=0)
        return disk.free - self._rules.settings.disk.floor_bytes - largest_refused

    def _limits_of_keep(self, wall: float) -> Iterator[Limit]:
        """Yield the room that the other replicas leave under each `keep:` rule of node.yaml.

        With `newest: 5` and three checkpoints in the inventory, the trash may have two more.
        """
        reason = "`keep:` leaves no room for it"
        kinds_in_trash = {record.kind for record in self._trashed}
        for rule in self._rules.settings.keep:
            if rule.kind not in kinds_in_trash:
                continue
            held = self._replicas_outside_trash(rule.kind)
            if rule.newest is not None:
                room = rule.newest - _checkpoints(filter(counts_toward_newest, held))
                yield SizeLimit(reason, max(0, room), partial(_checkpoints_of_kind, rule.kind))
            if rule.bytes is not None:
                room = rule.bytes - sum(record.size for record in held)
                yield SizeLimit(reason, max(0, room), partial(_bytes_of_kind, rule.kind))
            if rule.seconds is not None:
                cutoff = wall - rule.seconds
                yield AgeLimit(reason, partial(_was_published_by, rule.kind, cutoff))

    def _replicas_outside_trash(self, kind: str) -> list[Record]:
        """Return the other authors' versions of a kind in our inventory, except the recalled ones."""
        return [
            record
            for record in self._context.inventory.versions()
            if record.kind == kind and record not in self._trashed and record.origin != self._context.name
        ]

    def _limits_of_quotas(self) -> Iterator[Limit]:
        """Yield the room left in each `quota:` account, for the saves of the authors that share it."""
        authors: dict[tuple[Account, int], set[str]] = {}  # by account and its room
        sample_by_author = {save.sample.origin: save.sample for save in self._saves}
        for record in sample_by_author.values():
            for account_and_room in self._context.transfer.quotas.room_by_account(record):
                authors.setdefault(account_and_room, set()).add(record.origin)
        for (_, room), origins in authors.items():
            yield SizeLimit("`quota:` leaves no room for it", room, partial(_charge_of_authors, origins))


def _spare_after_writers(disk: DiskUse) -> float:
    """Return the free bytes beyond those left for local programs; negative if the trash has to shrink.

    They get a fifth of the disk, or more if a writer, such as a commit, has requested that (`disk.wanted`).
    """
    reserved = max(disk.wanted, _FREE_SHARE * (disk.used + disk.free))
    unoccupied = disk.free - disk.evictable  # `free` includes optional files that we have yet to delete.
    return unoccupied - reserved


# --- how each limit judges a save -------------------------------------------------------------------


def _has_timed_out(wall: float, save: EndedSave) -> bool:
    """Return whether a save ended a week ago, or the lifetime of one of its files has passed."""
    week_ends_at = save.ended_at / 1000 + WEEK
    return wall >= min(week_ends_at, save.expires_at)


def _was_published_by(kind: str, cutoff: float, save: EndedSave) -> bool:
    """Return whether a save has this kind, and was published by Unix second `cutoff`."""
    return save.sample.kind == kind and save.saved_at / 1000 <= cutoff


def _checkpoints_of_kind(kind: str, save: EndedSave) -> int:
    if save.sample.kind != kind:
        return _EXEMPT
    return _checkpoints(save.files)


def _checkpoints(files: Iterable[Record]) -> int:
    return len(set(map(checkpoint_of, files)))


def _bytes_of_kind(kind: str, save: EndedSave) -> int:
    if save.sample.kind != kind:
        return _EXEMPT
    return save.size


def _charge_of_authors(origins: set[str], save: EndedSave) -> int:
    if save.sample.origin not in origins:
        return _EXEMPT
    return sum(charge_of(record) for record in save.files)
