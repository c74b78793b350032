"""Free the disk space of the models that a program has deleted from a mirrored folder.

A trainer deletes `step-5.pt` to make room. We still have our copy, usually an open descriptor, so the space
is not freed. We release the copy once it is *idle*: a successor such as `step-6.pt` exists, and no node or
bucket is receiving `step-5.pt`, or a delta against it.

If the disk has no room for the next checkpoint, we release all these copies at once. Even that is too late
for a trainer that deletes and saves between two scans. So while `lacks_room_for_a_save` is true, the peer
keeps no model open in the first place.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from ringgossip.checkpoints.rules.mirror.absences import GRACE, Absences
from ringgossip.checkpoints.rules.mirror.deletion_policy import DeletionPolicy
from ringgossip.checkpoints.rules.mirror.replacing import Replacement, ReplacementState
from ringgossip.checkpoints.rules.mirror.save import by_quiet_moments
from ringgossip.config import ShareFolder
from ringgossip.content.record import Record
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.protocol.peer.queries import Queries

_GROWTH: Final = 1.25  # The next save may be this much larger than the last ones.


class OwnCopies:
    """Our copies of what was deleted from one mirrored folder."""

    def __init__(
        self, share: ShareFolder, query: Queries, absences: Absences, policy: DeletionPolicy
    ) -> None:
        self._share = share
        self._query = query
        self._absences = absences
        self._policy = policy
        # Versions whose names have expired, but which we still hold, as we do while a node downloads them.
        self.ending: dict[Record, None] = {}

    def note_ended(self, records: Iterable[Record]) -> None:
        """Follow the copies of these versions after their names have expired."""
        self.ending |= dict.fromkeys(records)

    def forget_released(self) -> None:
        """Stop following the ended versions that we no longer hold."""
        self.ending = dict.fromkeys(filter(self._query.holds, self.ending))

    def note_use(self, verdict: Replacement, now: float) -> None:
        """Restart the idle time of the copies that have a use.

        A copy has a use while it is being downloaded, while nothing replaces it, or while its successor is
        being downloaded and may be sent as a delta against it.
        """
        is_successor_arriving = any(self._query.is_pulled(record.root) for record in verdict.successors)
        for record in verdict.records:
            # Only a receiver that has the old version can use a delta, so that must have a copy elsewhere.
            is_delta_base = is_successor_arriving and self._policy.is_copied(record)
            is_last_whole = verdict.state is ReplacementState.NO_SUCCESSOR
            if is_last_whole or is_delta_base or self._query.is_pulled(record.root):
                self._absences.deleted[record.name].used_at = now

    def is_idle(self, verdict: Replacement, now: float) -> bool:
        """Return whether our copies of these files have had no use for a while."""
        return all(now >= self._absences.deleted[record.name].used_at + GRACE for record in verdict.records)

    def releasable(
        self, settling: Settling, deleted: list[Record], idle: list[Record], free: float
    ) -> list[Record]:
        """Return the versions of which to release our copy now.

        These are the `idle` ones or, if `free` bytes are too few for the next save, all deleted and expired
        ones. Renamed files stay, because they take no extra space.
        """
        if self._share.kind != "models":
            return []  # A later checkpoint makes an earlier one redundant, but a later data file does not.
        all_copies = [*deleted, *self.ending]
        records = all_copies if free < _GROWTH * _largest_save(all_copies) else idle
        held = filter(self._query.holds, dict.fromkeys(filter(self._query.is_ours, records)))
        return [record for record in held if record.name not in settling.renames.pending]


def lacks_room_for_a_save(settling: Settling, free: float) -> bool:
    """Return whether the folder's largest save would not fit again."""
    if free >= _GROWTH * sum(seen.signature.size for seen in settling.seen.values()):
        return False
    # Group the folder's files into saves: a gap of `GRACE` seconds between mtimes begins a new one.
    saves = by_quiet_moments({name: settling.modified(name) for name in settling.seen}, GRACE)
    sizes = (sum(settling.seen[name].signature.size for name in names) for names in saves)
    return free < _GROWTH * max(sizes, default=0)


def _largest_save(records: Iterable[Record]) -> int:
    """Return the bytes of the largest group of records that were published at the same time."""
    sizes: Counter[int] = Counter()
    for record in dict.fromkeys(records):
        sizes[record.attrs.published_at] += record.size
    return max(sizes.values(), default=0)
