"""The part of a drain that passes on the last copy outside an author's zone.

A *drain* hands a node's data over before its machine is shut down. A *zone* is a group of nodes that may fail
together, such as a data centre. If all other copies of a version are in its author's zone, they could all be
lost at once. So we offer ours to a *successor*: a non-ephemeral node outside that zone.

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
    record: Record
    offered: dict[PeerId, float] = field(default_factory=dict)  # when each peer last got an offer
    declined: set[PeerId] = field(default_factory=set)


class ZoneHandover:
    """The state machine that offers these versions to `Placement.successors`, one peer at a time."""

    def __init__(self, context: Context) -> None:
        self._placement = context.placement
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
        found = filter(self._placement.successors, self._versions.all_visible())
        self._copies = {record.key: _Copy(record) for record in found}

    def end(self) -> None:
        """Give up on the remaining versions; repair continues with them."""
        self._copies = {}

    def refused(self, key: ArtifactKey, peer: PeerId) -> None:
        """Note that a peer declined our offer."""
        if (copy := self._copies.get(key)) is not None and peer in copy.offered:
            copy.declined.add(peer)

    def advance(self, now: float) -> tuple[Out, list[ArtifactKey]]:
        """Return the next offers, and the artifacts that have been handed over since the last call.

        A version is offered to the successor that has gone longest without an offer. The next offer follows
        after a timeout, unless a peer is downloading it. With no successor left, because a copy now exists or
        all have declined, the version is forgotten. It counts as handed over if a peer that got an offer
        holds it.
        """
        out: Out = []
        done = []
        for key, copy in list(islice(self._copies.items(), _MAX_IN_FLIGHT)):
            record, offered = copy.record, copy.offered
            pool = [peer for peer in self._placement.successors(record) if peer not in copy.declined]
            if not pool:
                del self._copies[key]
                done += [key] if offered.keys() & self._placement.confirmed(record) else []
                continue
            latest = max(offered.get(peer, -NEVER) for peer in pool)
            is_pulled = latest > -NEVER and self._serving.is_pulled(record.root)
            if now >= latest + self._timeout and not is_pulled:
                peer = min(pool, key=lambda one: offered.get(one, -NEVER))
                offered[peer] = now
                out += self._placement.offer_to(peer, record, insist=True)
        return out, done
