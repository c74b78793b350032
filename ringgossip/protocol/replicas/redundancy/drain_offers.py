"""Find new holders for the versions that a drain (`drain.py`) must secure before this node leaves.

Each version is offered to one peer after another, until it has enough holders. Only a window of versions is
on offer at a time, so that a slow uplink carries the most endangered data first.
"""

from typing import Final

from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import BucketVersionsNeeded, Out
from ringgossip.protocol.policy.receiving_rules import Candidate
from ringgossip.protocol.replicas.redundancy.drain_state import DrainItem, DrainRun, OfferState, by_risk
from ringgossip.protocol.replicas.redundancy.older_version_repair import is_replicated_when_old
from ringgossip.wire.messages import EarlierOffer

# Limits on the versions and bytes in flight.
_WINDOW_ITEMS: Final = 256
_WINDOW_BYTES: Final = 2 * 2**20


class DrainOffers:
    """Sends the offers for the items in `DrainRun.to_offer`."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._settings = context.settings.replicas
        self._placement = context.placement
        self._offering = context.offering

    def offer_window(self, run: DrainRun, now: float) -> Out:
        """Refill the window, give its uploads priority, and offer each item that is due for an offer."""
        # Refill only a half-empty window: sorting is costly, and exact order gains little.
        if _occupied_slots(run) < _WINDOW_ITEMS // 2:
            _refill_window(run)
        window = by_risk(run, run.window)
        timeout = self._settings.drain_patience
        out: Out = []
        out += self._context.serving.give_first([item.record.root for item in window], now)
        for item in window:
            if item.is_older_version(self._context.catalog) and self._context.serving.is_pulled(
                item.record.root
            ):
                continue  # A peer is downloading it. Any further receiver would keep a needless copy forever.
            if now >= item.offered_at + timeout:
                out += self._offer_or_start_over(item)
                item.offered_at = now
                if item.is_older_version(self._context.catalog) and self._placement.bucket.is_source_of(
                    item.record.key
                ):
                    out.append(BucketVersionsNeeded(item.record.key))
            run.wake_at = min(run.wake_at, item.offered_at + timeout)
        return out

    def _offer_or_start_over(self, item: DrainItem) -> Out:
        """Offer a version to the next peer. After the last, begin a new round: one may have space by now."""
        offers = self.offer(item)
        if offers:
            return offers
        item.offers.clear()
        return self.offer(item)

    def offer(self, item: DrainItem) -> Out:
        """Offer a version to its `_next_receiver`; return [] if there is none."""
        record = item.record
        peer = self._next_receiver(item)
        if peer is None:
            return []
        item.offers[peer] = OfferState.SENT
        if not item.is_older_version(self._context.catalog):
            return self._offering.offer_to(peer, record, insist=True, priority="critical")
        out: Out = []
        if not is_replicated_when_old(record):
            # A peer keeps an old version of a model only if it also holds the newest, so offer that first.
            newest = self._context.catalog.get(record.key)
            if newest is not None:
                out += self._offering.offer_to(peer, newest, insist=True)
        out += self._context.unsent.say(peer, EarlierOffer(record.packed, needed=True))
        return out

    def _next_receiver(self, item: DrainItem) -> PeerId | None:
        """Return the best peer that has had no offer of a version in this round; None if there is none.

        Skips the disks of holders that have pledged the version, or still have time to.
        """
        holders = self._placement.staying_members(item.pledged_holders() + item.unanswered_holders())
        disks_with_copy = {holder.failure_domain for holder in holders}
        untried = [
            member
            for member in self.receivers(item)
            if member.peer not in item.offers and member.failure_domain not in disks_with_copy
        ]
        if not untried:
            return None
        return self._offering.in_order_of_offers(item.record, untried)[0]

    def receivers(self, item: DrainItem) -> list[Candidate]:
        """Return the members that may take a version.

        The first of these that applies:

        1. The eligible members that are not leaving.
        2. The author, if it has offloaded the version and would take it back.
        3. The leaving members, if no running node has a copy. That is better than no other copy at all.
        4. The leaving members that lack the version and can write it to the bucket.
        """
        record = item.record
        placement = self._placement
        eligible = placement.receivers(record)
        staying = [member for member in eligible if not member.leaving]
        if staying:
            return staying
        author = placement.author_as_last_resort(record)
        if author is not None:
            return [author]
        if item.is_exact:
            holders = self._context.replica_map.holders(record)
        else:
            holders = placement.other_holders(record)
        if not placement.live_peers(holders):
            return eligible
        writers = placement.bucket.key_holders.ranked(record, writes=True)
        return [member for member in eligible if member.peer in writers and member.peer not in holders]


def _occupied_slots(run: DrainRun) -> int:
    """Return how many of the window's slots are taken.

    While versions with no other copy are waiting, slots whose version has a copy are treated as empty.
    """
    if run.sole_copy_waits:
        return sum(1 for item in run.window if item.expected_copies == 0)
    return len(run.window)


def _refill_window(run: DrainRun) -> None:
    """Fill the window with the most endangered items. Only those without a copy count toward its bytes."""
    # A version with one copy can spread from there, so it yields its slot to those with none.
    run.window = {item: None for item in run.window if item.expected_copies == 0}
    run.sole_copy_waits = False
    window_bytes = sum(item.record.size for item in run.window)
    waiting = (item for item in run.to_offer if item not in run.window)
    for item in by_risk(run, waiting):
        is_sole_copy = item.expected_copies == 0
        if len(run.window) >= _WINDOW_ITEMS or window_bytes >= _WINDOW_BYTES:
            run.sole_copy_waits = is_sole_copy
            return
        run.window[item] = None
        if is_sole_copy:
            window_bytes += item.record.size
