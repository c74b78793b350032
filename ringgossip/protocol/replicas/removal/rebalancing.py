"""Move old versions from a keeper whose disk is full to nodes with room.

A user turns `keep:` on, one trainer after another. The last three are left with every old game, and get no
new ones. So a node that has stopped receiving offers some of those games to the others that have a limit.
They rank before it (`Census.rank_holders`), so its own copies can then be evicted as usual.

A node takes such a version only if it stays below the level at which a full disk resumes. So nothing moves
back, and nothing moves at all in a cluster that is full.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Out
from ringgossip.protocol.policy.census import selects
from ringgossip.wire.messages import Offer

_PRIORITY: Final = "background"  # It tells these offers from those of repair.
_MAX_REMEMBERED: Final = 100_000  # versions whose returns are remembered
_MAX_RETURNS: Final = 2  # A version that was brought back this often is not evicted again.
_COOLDOWN: Final = 86400.0  # seconds after a version's last return until its count starts over


class _Returns(NamedTuple):
    """How often other nodes have brought back a version that we had evicted, and when they last did."""

    times: int
    last_at: float


class Rebalancing:
    """Makes and judges the offers of versions beyond `keep:`. It has no timers."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._rules = context.rules
        self._placement = context.placement
        self._offering = context.offering
        self._offered: list[Record] = []  # by us, in the last round
        self._accepted: dict[Record, None] = {}  # by us, and not part of the last reading of the disk
        self._accepted_bytes = 0
        self._freed_bytes = 0  # since that reading
        self._returned: dict[bytes, _Returns] = {}  # by record hash

    def on_disk_measured(self) -> None:
        """Count from a new reading of the disk."""
        wanted = self._context.transfer.wanted
        self._accepted = {record: None for record in self._accepted if wanted(record.key) is not None}
        self._accepted_bytes = sum(record.size for record in self._accepted)
        self._freed_bytes = 0

    def on_copy_dropped(self, record: Record) -> None:
        """Count the room of a copy that is gone."""
        self._freed_bytes += record.size

    def offer(
        self, kept: Iterable[Record], would_relieve: Callable[[Record, PeerId], bool], soon_freed: int
    ) -> Out:
        """Offer versions to other nodes, until evicting them would let our disk receive again.

        `kept` are versions beyond our `keep:` that we hold for the cluster. `would_relieve` returns whether
        we could evict one if that peer held it too. `soon_freed` bytes are about to be evicted anyway.
        """
        if any(self._context.serving.is_pulled(record.root) for record in self._offered):
            return []  # The last round's offers are still being downloaded.
        self._offered = []
        freed_bytes = self._freed_bytes + soon_freed
        out: Out = []
        for record in kept:
            would_receive_again = self._rules.fits(record.kind, growth=-freed_bytes)
            if would_receive_again:
                continue
            if self._context.catalog.get(record.key) != record:
                continue  # Only an artifact's newest version is moved.
            targets = [peer for peer in self._peers_with_room(record) if would_relieve(record, peer)]
            if not targets:
                continue
            # At random: the best in rank may have no room for this version, time after time.
            target = targets[self._context.rng.getrandbits(16) % len(targets)]
            out += self._offering.offer_to(target, record, insist=False, priority=_PRIORITY)
            self._offered.append(record)
            freed_bytes += record.size
        return out

    def _peers_with_room(self, record: Record) -> list[PeerId]:
        """Return the members that lack a version only because of their own `keep:`, and are not crowded."""
        holders = self._placement.other_holders(record)
        peers = []
        for member in self._placement.receivers(record):
            has_reached_limit = record.kind in member.kinds_at_keep_limit
            if not has_reached_limit or not selects(member, record):
                continue
            if not member.crowded and member.peer not in holders:
                peers.append(member.peer)
        return peers

    def try_accept(self, record: Record, offer: Offer, now: float) -> bool:
        """Note an offer of a version that we lack; return False if it would only move it to a full disk."""
        is_rebalancing = not offer.asked and PRIORITIES[offer.priority] == _PRIORITY
        if is_rebalancing and offer.backup and record not in self._accepted:
            if self._rules.is_crowded(self._accepted_bytes + record.size):
                return False
            self._accepted[record] = None
            self._accepted_bytes += record.size
        if offer.backup and self._context.flags.is_evicted(record):
            returns = _Returns(times=self._recent_returns(record, now) + 1, last_at=now)
            put_newest(self._returned, record.hash, returns, _MAX_REMEMBERED)
        return True

    def keeps_returning(self, record: Record, now: float) -> bool:
        """Return whether other nodes have twice brought back a version that we had evicted, within a day.

        Its author may have a higher `copies` than we do. Another eviction would only continue the loop.
        """
        return self._recent_returns(record, now) >= _MAX_RETURNS

    def _recent_returns(self, record: Record, now: float) -> int:
        returns = self._returned.get(record.hash)
        if returns is None or now >= returns.last_at + _COOLDOWN:
            return 0
        return returns.times
