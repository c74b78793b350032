"""What a delivery folder remembers of a path, and the rules that depend on nothing else."""

from typing import Final, Protocol

from ringgossip.content.order import Stamped
from ringgossip.content.pointers import target_of
from ringgossip.content.record import FILE_EPOCH, Record
from ringgossip.kinds import KINDS

_MAX_TAKEN: Final = 100  # contents that are remembered for one path of an inbox


class Delivered(Stamped, Protocol):
    """The version that was last delivered to a path."""

    @property
    def is_link(self) -> bool: ...

    @property
    def taken(self) -> tuple[str, ...]:
        """The `taken_mark` of each version that a program moved, changed or deleted there."""

    @property
    def epoch(self) -> str:
        """Its `epoch_of`."""


def with_taken(taken: tuple[str, ...], mark: str) -> tuple[str, ...]:
    """Return an inbox's memory after a program took the version with this `taken_mark`."""
    return (*without_taken(taken, mark), mark)[-_MAX_TAKEN:]


def without_taken(taken: tuple[str, ...], mark: str) -> tuple[str, ...]:
    """Return an inbox's memory after the version with this `taken_mark` was delivered."""
    return tuple(one for one in taken if one != mark)


def epoch_of(record: Record) -> str:
    """Return what the versions of a file share while it only grows; empty if it is never appended to."""
    may_grow = KINDS[record.kind].appends and target_of(record) is None
    return str(record.metadata.get(FILE_EPOCH, "")) if may_grow else ""


def may_append(delivered: Delivered, record: Record, once: bool) -> bool:
    """Return whether `record` may extend the delivered file in place, instead of replacing it."""
    epoch = epoch_of(record)
    return bool(epoch) and not once and (delivered.key, delivered.epoch) == (record.key, epoch)
