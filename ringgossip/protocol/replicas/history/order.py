"""Decide which saves of the history go when a limit is reached. File names play no part.

A save goes whole, the costliest first: bytes * time in the history / time for which it was current. So a
model that stood for a month outlasts a thousand checkpoints that stood for minutes.

An author signs those times itself. So the saves of an author that may not publish models, such as a rented
player, go before all others, whatever they cost. So do the undo copies from before a trainer's restarts.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from ringgossip.content.record import Record

ENDED_TOGETHER: Final = 2000  # milliseconds within which an author signs the tombstones of one deletion
_MIN_BYTES: Final = 4096  # Even an empty file takes room, and is one of the trash's 10,000 files at most.
_MIN_CURRENT_MS: Final = 1000  # Signed times may be equal, or even out of order.


@dataclass(slots=True, eq=False)
class EndedSave:
    """Files of one author and kind that were saved together, and overwritten or deleted at once."""

    ended_at: int  # Unix milliseconds, as signed by the author
    files: dict[Record, int] = field(default_factory=dict)  # with their bytes on disk
    size: int = 0  # as whole files
    on_disk: int = 0
    saved_at: int = 0  # Unix milliseconds at which the last of the files was published
    expires_at: float = inf  # Unix seconds at which the first of their lifetimes runs out; inf: none has one
    is_needed: bool = False  # Readers may need it as the last whole save, so its week does not end.

    @property
    def sample(self) -> Record:
        """Any of the files."""
        return next(iter(self.files))

    def add(self, record: Record, on_disk: int) -> None:
        """Add a file."""
        self.files[record] = on_disk
        self.on_disk += on_disk
        self.size += record.size
        self.saved_at = max(self.saved_at, record.attrs.published_at)
        if record.expires_at:
            self.expires_at = min(self.expires_at, record.expires_at)

    def resize(self, record: Record, on_disk: int) -> None:
        """Note that a file takes another amount of room."""
        self.on_disk += on_disk - self.files[record]
        self.files[record] = on_disk

    def remove(self, record: Record) -> None:
        """Remove a file."""
        self.on_disk -= self.files.pop(record)
        self.size -= record.size

    def cost(self, wall: float) -> float:
        """Return bytes * time since the save ended / time for which it was current, at Unix second `wall`."""
        size = max(self.size, _MIN_BYTES * len(self.files))
        ms_since_end = max(1.0, 1000 * wall - self.ended_at)
        ms_current = max(_MIN_CURRENT_MS, self.ended_at - self.saved_at)
        return size * ms_since_end / ms_current


@dataclass(slots=True)
class SizeLimit:
    """A limit on bytes or files: the weights of all saves may add up to at most `room`.

    `weigh` returns a save's weight in the limit's unit, such as bytes or files; 0 if the save is exempt.
    """

    reason: str
    room: float
    weigh: Callable[[EndedSave], int]


@dataclass(slots=True)
class AgeLimit:
    """A limit on age: every save that `is_too_old` is deleted."""

    reason: str
    is_too_old: Callable[[EndedSave], bool]


Limit = SizeLimit | AgeLimit


def saves_to_delete(
    limits: Iterable[Limit], saves: Iterable[EndedSave], wall: float, goes_first: Callable[[EndedSave], bool]
) -> dict[EndedSave, str]:
    """Return the saves to delete so that all limits are met, each with the reason of its limit.

    The limits are applied in order, each to the saves that still remain. Of the saves that count toward a
    limit, those that `goes_first` selects and then the costliest are deleted until the rest fit. `wall` is
    the time in Unix seconds.
    """
    remaining = list(saves)
    reasons: dict[EndedSave, str] = {}
    for limit in limits:
        surplus = _saves_beyond(limit, remaining, wall, goes_first)
        if surplus:
            reasons |= dict.fromkeys(surplus, limit.reason)
            remaining = [save for save in remaining if save not in reasons]
    return reasons


def in_order_of_deletion(
    saves: Iterable[EndedSave], wall: float, goes_first: Callable[[EndedSave], bool]
) -> list[EndedSave]:
    """Return the saves that `goes_first` selects, and then the others; of each, the costliest first."""
    return sorted(saves, key=lambda save: (goes_first(save), save.cost(wall)), reverse=True)


def _saves_beyond(
    limit: Limit, saves: list[EndedSave], wall: float, goes_first: Callable[[EndedSave], bool]
) -> list[EndedSave]:
    """Return the saves to delete so that one limit is met, in the order of deletion."""
    if isinstance(limit, AgeLimit):
        return in_order_of_deletion(filter(limit.is_too_old, saves), wall, goes_first)

    room = limit.room
    weights: dict[EndedSave, int] = {}
    for save in saves:
        weight = limit.weigh(save)
        if weight:
            weights[save] = weight
    excess = sum(weights.values()) - room
    if excess <= 0:
        return []

    ordered = in_order_of_deletion(weights, wall, goes_first)
    # A save that cannot fit even alone goes before all, so that it displaces no other.
    ordered.sort(key=lambda save: weights[save] <= room)
    surplus = []
    for save in ordered:
        surplus.append(save)
        excess -= weights[save]
        if excess <= 0:
            break
    return surplus
