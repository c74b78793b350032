"""The limits on the history. Each judges whole saves, and `order.py` chooses those that go.

| limit | the trash | undo copies |
|---|---|---|
| a week, or a shorter lifetime | yes | yes |
| the room that other replicas leave under `keep:` and `quota:` | yes | yes, before the trash gets any |
| the budget, and a number of files | yes | no |
| the disk | a fifth stays free | the next save must fit |

`trash.py` and `undo_copies.py` apply them to their saves.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from math import inf
from posixpath import dirname
from typing import Final

from ringgossip._base.disk_use import DiskUse
from ringgossip.content.counted import checkpoint_of, folders_of, has_weights, may_be_companion
from ringgossip.content.record import Record
from ringgossip.protocol.context import Context
from ringgossip.protocol.policy.quotas import Account, charge_of
from ringgossip.protocol.policy.receiving_rules import disk_stops
from ringgossip.protocol.replicas.history.order import AgeLimit, EndedSave, Limit, SizeLimit
from ringgossip.protocol.replicas.removal.keep_window import counts_toward_newest

WEEK: Final = 7 * 86400.0
_FREE_SHARE: Final = 0.2  # the share of the disk that the trash leaves free
_COPIES_OF_NEXT_SAVE: Final = 2  # The next save needs room for a replica and for a delivered copy.
_EXEMPT: Final = 0  # the weight of a save to which a limit does not apply


def shared_limits(
    context: Context,
    saves: Collection[EndedSave],
    others: Callable[[], Iterable[Record]],
    now: float,
    *,
    is_charged: bool,
) -> Iterator[Limit]:
    """Yield the limits of age, `keep:` and `quota:`, in the order in which they are applied.

    `others` returns the replicas that get their room first. `is_charged`: the quotas count `saves` as used.
    """
    wall = time_for_ageing(context, now)
    yield AgeLimit("its time in the history has passed", partial(_has_timed_out, wall))
    yield from _limits_of_keep(context, saves, others, wall)
    yield from _limits_of_quotas(context, saves, is_charged=is_charged)


def time_for_ageing(context: Context, now: float) -> float:
    """Return the Unix seconds against which the age of a copy is measured.

    That is our clock's time if the members confirm it, or if none has sent a clock to compare it with.
    Otherwise it is 0, at which nothing is too old: a wrong clock must not delete copies.
    """
    return context.clock.confirmed(now) or context.clock.uncontested(now)


def _has_timed_out(wall: float, save: EndedSave) -> bool:
    """Return whether a save ended a week ago, or the lifetime of one of its files has passed."""
    week_ends_at = save.ended_at / 1000 + WEEK
    return wall >= min(week_ends_at, save.expires_at) and not save.is_needed


# --- `keep:` and `quota:` ---------------------------------------------------------------------------


def _limits_of_keep(
    context: Context, saves: Collection[EndedSave], others: Callable[[], Iterable[Record]], wall: float
) -> Iterator[Limit]:
    """With `newest: 5` and three current checkpoints, the history may have two more."""
    reason = "`keep:` leaves no room for it"
    kinds = {save.sample.kind for save in saves}

    def counted(kind: str, files: Iterable[Record]) -> list[Record]:
        foreign = (file for file in files if file.kind == kind and file.origin != context.name)
        return [file for file in foreign if not context.flags.is_pinned(file.key)]

    def weigh(kind: str, measure: Callable[[list[Record]], int], save: EndedSave) -> int:
        return measure(counted(kind, save.files))

    for rule in context.rules.settings.keep:
        if rule.kind not in kinds:
            continue
        held = counted(rule.kind, others())
        for limit, measure in ((rule.newest, _checkpoints), (rule.bytes, _bytes)):
            if limit is not None:
                yield SizeLimit(reason, max(0, limit - measure(held)), partial(weigh, rule.kind, measure))
        if rule.seconds is not None:
            yield AgeLimit(reason, partial(_was_published_by, rule.kind, wall - rule.seconds))


def _checkpoints(files: list[Record]) -> int:
    """Count checkpoints. A `config.json` that was saved only with the first of them is no further one."""
    with_weights = {folder for file in files if has_weights(file) for folder in folders_of(file.name)}

    def is_companion(file: Record) -> bool:
        folder = dirname(file.name)
        return may_be_companion(file) and (f"{folder}/" if folder else "") in with_weights

    counting = (file for file in files if counts_toward_newest(file) and not is_companion(file))
    return len(set(map(checkpoint_of, counting)))


def _bytes(files: list[Record]) -> int:
    return sum(file.size for file in files)


def _was_published_by(kind: str, cutoff: float, save: EndedSave) -> bool:
    """Return whether a save has this kind, and was published by Unix second `cutoff`."""
    return save.sample.kind == kind and save.saved_at / 1000 <= cutoff


def _limits_of_quotas(context: Context, saves: Collection[EndedSave], *, is_charged: bool) -> Iterator[Limit]:
    """Yield the room left in each `quota:` account, for the saves of the authors that share it."""
    quotas = context.transfer.quotas
    authors: dict[tuple[Account, int], set[str]] = {}  # by account and its room
    sample_by_author = {save.sample.origin: save.sample for save in saves}
    for record in sample_by_author.values():
        for account_and_room in quotas.room_by_account(record):
            authors.setdefault(account_and_room, set()).add(record.origin)
    for (account, room), origins in authors.items():
        weigh = partial(_charge_of_authors, origins)
        if is_charged:
            # Such saves would hold the next one up, so they also leave room for that.
            charges = list(map(weigh, saves))
            room += sum(charges) - max(*charges, quotas.largest_waiting(account))
        yield SizeLimit("`quota:` leaves no room for it", max(0, room), weigh)


def _charge_of_authors(origins: set[str], save: EndedSave) -> int:
    if save.sample.origin not in origins:
        return _EXEMPT
    return sum(charge_of(record) for record in save.files)


# --- the disk ---------------------------------------------------------------------------------------


def room_for_trash(context: Context, disk: DiskUse | None, size_at_reading: int) -> float:
    """Return how many bytes the trash may take without crowding out local writers or downloads.

    Writers get a fifth of the disk, or more if one, such as a commit, has requested that (`disk.wanted`).
    `size_at_reading` is the size that the trash had when `disk` was measured.
    """
    if disk is None:
        return inf
    for_writers = max(disk.wanted, _FREE_SHARE * (disk.used + disk.free))
    unoccupied = disk.free - disk.evictable  # `free` includes optional files that we have yet to delete.
    for_downloads = context.rules.settings.disk.floor_bytes + largest_refused(context)
    allowed_growth = min(unoccupied - for_writers, disk.free - for_downloads)
    return max(0.0, size_at_reading + allowed_growth)


def largest_refused(context: Context) -> int:
    """Return the bytes of the largest download that has found no room."""
    return max((record.size for _, record, _ in context.transfer.progress.refused()), default=0)


def room_for_next(save: EndedSave) -> int:
    """Return the bytes that another save like this one needs on the disk."""
    return _COPIES_OF_NEXT_SAVE * save.size


def are_undo_copies_in_the_way(context: Context, growth: int, undo_bytes: int) -> bool:
    """Return whether undo copies must go so that the disk can take `growth` more bytes than measured.

    `undo_bytes` of the measured use are undo copies. A filling disk reaches two limits:

    - At the first (`disk_stops`), the node accepts only models. Undo copies are removed to avoid that,
      unless the disk would be at this limit even without them.
    - Below `floor_bytes` of free space, it accepts nothing. They are always removed to avoid that.
    """
    me = context.rules.myself()
    limits = context.rules.settings.disk
    if me.disk is None:
        return False
    after_growth = _grown(me.disk, growth)
    if after_growth.free < limits.floor_bytes:
        return True  # Not even a model would arrive.
    without_undo_copies = _grown(me.disk, -undo_bytes)
    if disk_stops(me.disk_stopped, without_undo_copies, limits):
        return False  # Other kinds are refused anyway.
    return disk_stops(me.disk_stopped, after_growth, limits)


def _grown(disk: DiskUse, growth: int) -> DiskUse:
    """Return a reading with `growth` more bytes in use. Unlike `DiskUse.grown`, it leaves out the inodes."""
    return DiskUse(disk.used + growth, disk.free - growth)
