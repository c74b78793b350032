"""The part of a drain that passes on the last copy outside an author's zone.

A node drains (`drain.py`). If all other copies of one of its versions are in the author's zone, they could
all be lost at once. So we offer ours to a successor: a lasting node outside that zone.

Such a version has enough copies, so it never makes a drain fail. The drain waits for it only while an
eligible node outside that zone has not declined it.
"""

from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Out

_MAX_IN_FLIGHT: Final = 256


@dataclass(slots=True)
class _Copy:
    """A version of which we hold the last copy outside its author's zone."""

    record: Record
    offered_at: dict[PeerId, float] = field(default_factory=dict)
    declined_by: set[PeerId] = field(default_factory=set)

    def last_offer_to(self, peer: PeerId) -> float:
        """Return when a peer last got an offer; `-NEVER` if it has had none."""
        return self.offered_at.get(peer, -NEVER)


class ZoneHandover:
    """Offers these versions to `Offering.successors_outside_zone`, one peer at a time."""

    def __init__(self, context: Context) -> None:
        self._placement = context.placement
        self._offering = context.offering
        self._versions = context.versions
        self._serving = context.serving
        self._timeout = context.settings.replicas.drain_patience
        self._copies: dict[ArtifactKey, _Copy] = {}

    @property
    def is_pending(self) -> bool:
        """Whether a version still waits for its successor."""
        return bool(self._copies)

    def begin(self) -> None:
        """Find the versions that need a successor."""
        self._copies = {}
        for record in self._versions.all_visible():
            if self._versions.visible_whole(record.key) and self._offering.successors_outside_zone(record):
                self._copies[record.key] = _Copy(record)

    def end(self) -> None:
        """Give up on the remaining versions; repair continues with them."""
        self._copies = {}

    def on_offer_declined(self, key: ArtifactKey, peer: PeerId) -> None:
        """Rule out a peer as the successor for an artifact."""
        copy = self._copies.get(key)
        if copy is not None and peer in copy.offered_at:
            copy.declined_by.add(peer)

    def advance(self, now: float) -> tuple[Out, list[ArtifactKey]]:
        """Return the next offers, and the artifacts that have been handed over since the last call.

        With no successor left, because a copy now exists or all have declined, a version is forgotten. It
        counts as handed over if a peer that got an offer holds it.
        """
        offers: Out = []
        handed_over = []
        for key, copy in list(islice(self._copies.items(), _MAX_IN_FLIGHT)):
            successors = self._offering.successors_outside_zone(copy.record)
            willing = [peer for peer in successors if peer not in copy.declined_by]
            if willing:
                offers += self._offer_if_due(copy, willing, now)
                continue
            del self._copies[key]
            if any(holder in copy.offered_at for holder in self._placement.other_holders(copy.record)):
                handed_over.append(key)
        return offers, handed_over

    def _offer_if_due(self, copy: _Copy, successors: list[PeerId], now: float) -> Out:
        """Offer a version to the successor that has gone longest without an offer.

        After an offer, the next one waits for a timeout, and for as long as a peer is downloading.
        """
        last_offer_at = max(copy.last_offer_to(peer) for peer in successors)
        was_offered = last_offer_at > -NEVER
        if was_offered and self._serving.is_pulled(copy.record.root):
            return []
        if now < last_offer_at + self._timeout:
            return []
        successor = min(successors, key=copy.last_offer_to)
        copy.offered_at[successor] = now
        return self._offering.offer_to(successor, copy.record, insist=True)
