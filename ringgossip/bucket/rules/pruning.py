"""The rule of `prune: true`: which chains of an artifact may be deleted from the bucket.

A chain is a base with the versions that build on it. A database's chain goes only if the writer of a later
base noted that it had seen each version of the chain, and that each of their games is in that base or in a
later version. The newest chains always stay, so by induction every game remains in some version.
"""

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from ringgossip._base.tree_names import is_tree_part
from ringgossip.content.batches import is_batch
from ringgossip.content.descent import Descent, descent, outlasts_expiry
from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.kinds import KINDS

MIN_BASES: Final = 2  # whole copies of an artifact that pruning leaves
_MIN_BUNDLES: Final = 32  # Sidecars are small, so they may be many versions ahead of their model.


class Chain(NamedTuple):
    """A chain, by the sequences of its base and of its last version."""

    first: int
    last: int
    is_linear: bool = True  # Each version builds on the one before, so no second writer has added any.
    covers: tuple[int, ...] = ()  # the note in its base: (first, last) of an earlier chain

    def has_any(self, sequences: Collection[int]) -> bool:
        """Return whether one of these versions is in the chain."""
        return any(self.first <= sequence <= self.last for sequence in sequences)

    def vouches_for(self, other: Chain) -> bool:
        """Return whether the note in this chain's base covers all versions of another chain."""
        if len(self.covers) != 2 or not other.is_linear or other.first >= self.first:
            return False
        return other.first == self.covers[0] and other.last <= self.covers[1]


def bases_to_leave(newest: Record) -> int:
    """Return how many chains of a listed artifact always stay."""
    return max(_MIN_BUNDLES if is_bundle(newest) else MIN_BASES, newest.attrs.versions)


def goes_at_expiry(kind: str) -> bool:
    """Return whether an expired artifact is deleted. Games are not: no version would have them."""
    return not KINDS[kind].live or KINDS[kind].appends


def is_spared(record: Record, newest: Record, expired: bool) -> bool:
    """Return whether a version's chain must stay: it was offloaded, or an older model has replaced it."""
    if expired:
        return outlasts_expiry(record, newest)
    if record.sequence == newest.attrs.went_back_from:
        return True
    return descent(record, newest) is Descent.OFFLOADED and record.sequence > newest.attrs.since


def removable(newest: Record, expired: bool, chains: Sequence[Chain], kept: Collection[int]) -> list[int]:
    """Return the indices of the chains that may go, the oldest first. `chains` starts with the newest.

    `kept` has the sequences of the last versions of earlier epochs, and of those before a database shrank.
    """
    older = range(0 if expired else bases_to_leave(newest), len(chains))[::-1]
    if not KINDS[newest.kind].live or is_batch(newest.name) or is_tree_part(newest.name):
        return list(older)
    if expired:
        return list(older) if goes_at_expiry(newest.kind) else []
    return [
        index
        for index in older
        if any(later.vouches_for(chains[index]) for later in chains[:index])
        and not chains[index].has_any(kept)
    ]


def count_unproven(newest: Record, chains: Sequence[Chain], kept: Collection[int]) -> int:
    """Return how many chains of a listed artifact stay only because no later base vouches for them."""
    superseded = [chain for chain in chains[bases_to_leave(newest) :] if not chain.has_any(kept)]
    return len(superseded) - len(removable(newest, False, chains, kept))
