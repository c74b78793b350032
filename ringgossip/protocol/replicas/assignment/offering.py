"""Choose the peers that are offered another copy of a version, and send those offers.

A trainer publishes `step-100` under `copies: 2`. Its chosen holders (`Wants.chosen_holder_ids`) download it
unasked. If copies are still missing, repair or a drain invites other peers to download it, by an *offer*.

`copy_counts.py` says which peers could take a missing copy, and this module puts them in order.
"""

from collections.abc import Collection, Container, Iterable
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import Out, RandomSource
from ringgossip.protocol.links.connections import Dialing, Unsent
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.policy.census import selects
from ringgossip.protocol.policy.receiving_rules import Candidate
from ringgossip.protocol.policy.rendezvous_hashing import rendezvous
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.policy.weighted_sampling import sample
from ringgossip.protocol.policy.weights import push_weight
from ringgossip.protocol.replicas.assignment.copy_counts import CopyCounts, one_per_domain
from ringgossip.protocol.replicas.assignment.wants import Wants
from ringgossip.protocol.replicas.holdings.placement import Placement
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.wire.messages import News, Offer

_MAX_DECLINED: Final = 10_000
_DRAW_BITS: Final = 16  # random bits with which `offer_outside` draws its receiver


class Offering:
    """Sends offers, and remembers which peers had no room for one."""

    def __init__(
        self,
        *,
        membership: Membership,
        dialing: Dialing,
        unsent: Unsent,
        rules: Rules,
        placement: Placement,
        wants: Wants,
        copy_counts: CopyCounts,
        rng: RandomSource,
    ) -> None:
        self._me = membership.me
        self._catalog = rules.catalog
        self._dialing = dialing
        self._outbox = unsent
        self._rules = rules
        self._placement = placement
        self._wants = wants
        self._copy_counts = copy_counts
        self._rng = rng
        self._declined: dict[tuple[ArtifactKey, PeerId], None] = {}  # offers for which a peer had no room

    def offer(
        self,
        record: Record,
        count: int,
        tried: dict[PeerId, None],
        insist: bool,
        linked: bool = False,
        backup: bool = True,
    ) -> Out:
        """Offer a version to up to `count` peers that lack it and are not in `tried`; add them to `tried`.

        `insist`: also offer it to peers that the placement rules did not choose, at high priority.
        `linked`: offer it only to peers with an open link, which can download it immediately.
        """
        chosen = self._wants.chosen_holder_ids(record)
        pool: dict[PeerId, Candidate] = {}
        for receiver in self._copy_counts.receivers(record):
            if receiver.peer in tried:
                continue
            if not insist and receiver.peer not in chosen:
                continue
            if linked and not self._dialing.linked(receiver.peer):
                continue
            pool[receiver.peer] = receiver

        priority = self._offer_priority(insist)
        ranked = [pool[peer] for peer in self._rank_receivers(record, pool.values(), insist)]
        out: Out = []
        for receiver in one_per_domain(ranked, count):
            tried[receiver.peer] = None
            out += self.offer_to(receiver.peer, record, insist, priority, backup)
        return out

    def _offer_priority(self, insist: bool) -> str:
        if not insist:
            return "normal"
        return "critical" if self._placement.draining else "high"

    def _rank_receivers(self, record: Record, receivers: Collection[Candidate], insist: bool) -> list[PeerId]:
        """Return the receivers in the order in which `offer` tries them."""
        drawn_order = self.in_order_of_offers(record, receivers)
        if insist:
            return drawn_order
        census = self._rules.census_beyond_keep(record)
        members_that_would_evict = census.releasing
        if not members_that_would_evict:
            return drawn_order
        # Use a fixed order: the next cycle must choose the same node, which may still be downloading.
        return [member.peer for member in census.rank_holders(record.key.hash, record.origin, receivers)]

    def in_order_of_offers(self, record: Record, receivers: Iterable[Candidate]) -> list[PeerId]:
        """Order the receivers, the best holder first; equal ones by a weighted draw."""
        pool = {member.peer: member for member in receivers}
        chosen = self._wants.chosen_holder_ids(record)

        def drawbacks(peer: PeerId) -> tuple[bool, ...]:
            """Return the sort key: what speaks against this receiver, the gravest first."""
            member = pool[peer]
            return (
                (record.key, peer) in self._declined,
                member.leaving,
                member.name == record.origin,
                member.ephemeral,
                peer not in chosen,
                not selects(member, record),
                member.crowded,
            )

        weights = {peer: push_weight(member).value for peer, member in pool.items()}
        shuffled = sample(weights, len(pool), self._rng)
        return sorted(shuffled, key=drawbacks)

    def in_fixed_order(
        self, record: Record, receivers: Iterable[Candidate], under_way: Container[PeerId]
    ) -> list[Candidate]:
        """Order the receivers of an older version, the best holder first.

        Nothing is drawn. Each new holder may take the repair over, and must then choose the same nodes: a
        needless copy of an older version would stay for good. `under_way` have had our offer already.
        """

        def drawbacks(member: Candidate) -> tuple[bool, bool, bool, bool, float]:
            return (
                member.peer not in under_way,
                member.ephemeral,
                member.crowded,
                not selects(member, record),
                -rendezvous(record.key.hash, member.peer, 1.0),
            )

        return sorted(receivers, key=drawbacks)

    def offer_to(
        self, peer: PeerId, record: Record, insist: bool, priority: str = "normal", backup: bool = True
    ) -> Out:
        """Offer a version to one peer. `insist`: it takes the version even if it was not chosen.

        Without `backup`, the peer keeps its copy like one that a user has requested there.
        """
        offer = Offer(entry_of(record), PRIORITIES.index(priority), asked=insist, rate=0, backup=backup)
        return self._outbox.say(peer, News((record.packed,))) + self._outbox.say(peer, offer)

    def offer_to_skipped(self, record: Record, copies: int, tried: dict[PeerId, None]) -> Out:
        """Offer a version to the nodes that repair skips, because a caller waits for `copies`.

        Repair skips the chosen spots (`Placement.skips_spots`), and the nodes that would replace an offline
        holder that is expected back. Only as many get an offer as the other chosen holders fall short of
        `copies`. Peers in `tried` get none, and those that get one are added to it.
        """
        chosen = self._wants.holders_without_waiting(record)
        alive = self._placement.live_peers(member.peer for member in chosen if member.peer != self._me)
        downloading_unasked = self._wants.chosen_holder_ids(record)
        untried = (peer for peer in alive if peer not in tried)
        skipped = [
            peer
            for peer in untried
            if peer not in downloading_unasked or self._placement.is_spot(peer, record.kind)
        ]
        out: Out = []
        expected_copies = len(alive) - len(skipped)
        shortfall = max(0, copies - expected_copies)
        for peer in skipped[:shortfall]:
            tried[peer] = None
            out += self.offer_to(peer, record, insist=True)
        return out

    def on_offer_declined_for_size(self, key: ArtifactKey, peer: PeerId) -> None:
        """Note that a peer declined an offer for its size, so that others get the next ones."""
        put_newest(self._declined, (key, peer), None, _MAX_DECLINED)

    # --- the copy outside the author's zone ---------------------------------------------------------

    def outside_receivers(self, record: Record) -> list[PeerId]:
        """Return the `CopyCounts.outside_receivers` of a current version, if its repair is our task."""
        receivers = self._copy_counts.outside_receivers(record)
        if not receivers or not self._placement.is_responsible_for(record):
            return []
        return [member.peer for member in receivers]

    def offer_outside(self, record: Record, insist: bool) -> Out:
        """Offer a version to one of `outside_receivers`, preferring a chosen holder unless `insist`."""
        receivers = self.outside_receivers(record)
        chosen = self._wants.chosen_holder_ids(record)
        if not receivers:
            return []
        chosen_receivers = [peer for peer in receivers if peer in chosen]
        if chosen_receivers and not insist:
            receivers = chosen_receivers
        peer = receivers[self._rng.getrandbits(_DRAW_BITS) % len(receivers)]
        return self.offer_to(peer, record, insist=peer not in chosen)

    def successors_outside_zone(self, record: Record) -> list[PeerId]:
        """Return the lasting nodes that could take over our copy if it is the last outside the author's zone.

        The chosen holders come first.
        """
        me = self._rules.myself()
        copies = self._rules.settings.copies_of(record.kind)
        if not me.zone or not copies or self._catalog.is_unlisted(record.key):
            return []
        others = self._placement.staying_members(self._placement.other_holders(record))
        author_zone = self._placement.author_zone(record, others)
        if not me.is_outside(author_zone):
            return []
        for holder in others:
            is_as_durable_as_ours = me.ephemeral or not holder.ephemeral
            if is_as_durable_as_ours and holder.is_outside(author_zone):
                return []
        lasting = self._placement.staying_members(
            member.peer for member in self._placement.receivers(record) if not member.ephemeral
        )
        chosen = self._wants.chosen_holder_ids(record)
        outside = [member.peer for member in lasting if member.is_outside(author_zone)]
        return sorted(outside, key=lambda peer: peer not in chosen)
