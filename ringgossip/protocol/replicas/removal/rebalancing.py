"""Move old versions from a keeper whose disk is full to nodes with room.

A user turns `keep:` on, one trainer after another. The last three are left with every old game, and get no
new ones. So a node that has stopped receiving offers some of its share to the others that have a limit. They
rank before it (`Census.rank_holders`), so its own copies can then be evicted as usual.

A node takes such a version only if it stays below the level at which a full disk resumes. So nothing moves
back, and nothing moves at all in a cluster that is full.
"""

from collections.abc import Callable, Iterable
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Out
from ringgossip.protocol.policy.wanting import selects
from ringgossip.wire.messages import Offer

_PRIORITY: Final = "background"  # It tells these offers from those of repair.
_MAX_RETURNED: Final = 100_000
_COOLDOWN: Final = 86400.0


class Rebalancing:
    """Makes and judges the offers of versions beyond `keep:`. It has no timers."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._rules = context.rules
        self._placement = context.placement
        self._offered: list[Record] = []  # by us, in the last round
        self._accepted: dict[Record, None] = {}  # by us, and not part of the last reading of the disk
        self._accepted_bytes = 0
        self._freed_bytes = 0  # since that reading
        self._returned: dict[bytes, tuple[int, float]] = {}  # record hash -> how often, and when last

    def disk_measured(self) -> None:
        """Count from a new reading of the disk."""
        wanted = self._context.transfer.wanted
        self._accepted = {record: None for record in self._accepted if wanted(record.key) is not None}
        self._accepted_bytes = sum(record.size for record in self._accepted)
        self._freed_bytes = 0

    def removed(self, record: Record) -> None:
        """Count the room of a copy that is gone."""
        self._freed_bytes += record.size

    def offer(
        self, share: Iterable[Record], would_relieve: Callable[[Record, PeerId], bool], soon_freed: int
    ) -> Out:
        """Offer as much of our share as keeps us from receiving, beyond the bytes that are `soon_freed`.

        `would_relieve` returns whether we could evict a version if that peer held it too.
        """
        if any(self._context.serving.is_pulled(record.root) for record in self._offered):
            return []
        out, leaving, self._offered = Out(), self._freed_bytes + soon_freed, []
        for record in share:
            if self._rules.fits(record.kind, -leaving) or self._context.catalog.get(record.key) != record:
                continue
            targets = [peer for peer in self._with_room(record) if would_relieve(record, peer)]
            if targets:
                # At random: the best in rank may have no room for this version, time after time.
                target = targets[self._context.rng.getrandbits(16) % len(targets)]
                out += self._placement.offer_to(target, record, insist=False, priority=_PRIORITY)
                self._offered.append(record)
                leaving += record.size
        return out

    def _with_room(self, record: Record) -> list[PeerId]:
        """Return the members that lack a version only because of their own `keep:`, and are not crowded."""
        holders = self._placement.confirmed(record)
        return [
            member.peer
            for member in self._placement.receivers(record)
            if record.kind in member.limits and selects(member, record)
            if not member.crowded and member.peer not in holders
        ]

    def accepts(self, record: Record, offer: Offer, now: float) -> bool:
        """Note an offer of a version that we lack; return False if it would only move it to a full disk."""
        is_move = not offer.asked and PRIORITIES[offer.priority] == _PRIORITY
        if is_move and offer.backup and record not in self._accepted:
            if self._rules.is_crowded(self._accepted_bytes + record.size):
                return False
            self._accepted[record] = None
            self._accepted_bytes += record.size
        if offer.backup and self._context.flags.is_evicted(record):
            count, last = self._returned.get(record.hash, (0, now))
            count = count + 1 if now < last + _COOLDOWN else 1
            put_newest(self._returned, record.hash, (count, now), _MAX_RETURNED)
        return True

    def keeps_returning(self, record: Record, now: float) -> bool:
        """Return whether other nodes have twice brought back a version that we had evicted, within a day.

        Its author may have a higher `copies` than we do. Another eviction would only continue the loop.
        """
        count, last = self._returned.get(record.hash, (0, now))
        return count > 1 and now < last + _COOLDOWN
