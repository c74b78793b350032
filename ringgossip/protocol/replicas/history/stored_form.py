"""Decide which versions the store may keep as deltas, and which need their whole files.

Only the history may be deltas: the trash, and the undo copies that have no other use. A peer can be served
from a delta. A program, a delivery or a node that relies on our copy needs the file.
"""

from collections.abc import Iterable
from typing import Final

from ringgossip.content.record import Record
from ringgossip.protocol.context import Context
from ringgossip.protocol.replicas.history.trash import Trash
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.removal.guard import Guard

# A request for a version restores its file itself, and only if the requester is on this node.
_READING: Final = Claim.LEASED | Claim.PULLED


class StoredForm:
    """Answers the driver's questions; it has no state."""

    def __init__(self, context: Context, *, guard: Guard, trash: Trash) -> None:
        self._context = context
        self._guard = guard
        self._trash = trash

    def packable(self, undo_copies: Iterable[Record], min_size: int, now: float) -> list[Record]:
        """Return those of the trash and of `undo_copies` that may become deltas, from `min_size` on."""
        trashed = (record for record in self._trash.records() if record.size >= min_size)
        undoable = (record for record in undo_copies if record.size >= min_size)
        return [
            *(record for record in trashed if not self._trash.is_recalled(record)),
            *(record for record in undoable if self._is_idle(record, now)),
        ]

    def needs_file(self, record: Record, now: float) -> bool:
        """Return whether a version that is a delta is no longer mere history, as after a `pin`."""
        return self._context.inventory.holds(record) and bool(self._other_claims(record, now) & ~_READING)

    def _is_idle(self, record: Record, now: float) -> bool:
        if self._context.versions.is_ours(record) or self._other_claims(record, now):
            return False
        visible = self._context.versions.visible(record.key)
        if visible is None or visible == record:
            return True
        # Until the next save is here as a whole, a delivered folder shows this one.
        save = self._context.placement.save_of(visible)
        return not save.missing and all(map(self._context.inventory.holds, save.files.values()))

    def _other_claims(self, record: Record, now: float) -> Claim:
        claims = self._guard.claims(record, now)
        if Claim.SET_ASIDE in claims:
            claims &= ~Claim.NEWEST  # It is the last version of a deleted name.
        return claims & ~(Claim.UNDO | Claim.SET_ASIDE)
