"""What this node's settings and a member's metadata say about that member: its zone, rights and limits."""

from collections.abc import Callable

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import Limit, peer_limit, provider_of
from ringgossip.content.record import Record
from ringgossip.filters import filters_of
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.member import Member
from ringgossip.identity.readers import Reader
from ringgossip.kind_names import all_kinds
from ringgossip.protocol.membership.node_metadata import (
    CROWDED,
    JOINED,
    LEAVING,
    LIMITS,
    RANKS,
    MemberMetadata,
    kinds_of,
    unknown_kinds,
)
from ringgossip.protocol.policy.outranked_versions import RANKED_KINDS
from ringgossip.protocol.policy.receiving_rules import Candidate
from ringgossip.protocol.settings import RuleSettings

_MAX_CANDIDATES = 64  # in the cache
_MAX_USED_SHARE = 0.99  # A share of 1 would divide by zero in `_advertised_disk`.


def _advertised_disk(facts: MemberMetadata) -> DiskUse | None:
    """Return a member's disk usage in bytes, if known. Its metadata has the used share and the free bytes."""
    if facts.disk_used is None or facts.disk_free is None:
        return None
    used_share = min(facts.disk_used, _MAX_USED_SHARE)
    used_bytes = round(facts.disk_free * used_share / (1 - used_share))
    return DiskUse(used_bytes, facts.disk_free)


class Members:
    """Describes other members to the policy. `settings` and `facts` return this node's current ones."""

    def __init__(
        self,
        *,
        member: Callable[[PeerId], Member | None],
        certificate: Callable[[PeerId], NodeCertificate | None],
        settings: Callable[[], RuleSettings],
        facts: Callable[[], MemberMetadata],
    ) -> None:
        self._member = member
        self._certificate = certificate
        self._settings = settings
        self._facts = facts
        self._candidates: dict[PeerId, tuple[Member, Candidate]] = {}  # cache of recent lookups

    def clear_cache(self) -> None:
        """Forget the cached descriptions, because settings, certificates or metadata have changed."""
        self._candidates.clear()

    def candidate(self, peer: PeerId) -> Candidate | None:
        """Return a member as a `Candidate` built from its metadata, or None if it is unknown."""
        member = self._member(peer)
        if member is None:
            return None
        if peer in self._candidates:
            cached_member, cached_candidate = self._candidates[peer]
            if cached_member is member:
                return cached_candidate
        candidate = self._candidate_from_metadata(member)
        self._candidates[peer] = member, candidate
        if len(self._candidates) > _MAX_CANDIDATES:
            oldest = next(iter(self._candidates))
            del self._candidates[oldest]
        return candidate

    def _candidate_from_metadata(self, member: Member) -> Candidate:
        """Build a `Candidate` from a member's metadata.

        `facts.abilities` is a set of words that the member advertises, such as `leaving` or `ranks:models`.
        `membership/node_metadata.py` lists them.
        """
        peer = member.peer
        facts = member.facts
        kinds = all_kinds(kinds_of(self._facts().abilities))
        return Candidate(
            member.name,
            peer,
            role=facts.role,
            state=facts.state,
            ephemeral=facts.ephemeral,
            training=facts.training,
            priority=member.name in self._settings().priority_nodes,
            provider=facts.provider or provider_of(member.name),
            storage_group=facts.storage_group,
            disk=_advertised_disk(facts),
            want=facts.wants,
            filters=filters_of(facts.abilities),
            reader=self.reader(peer),
            refuses=dict(facts.refuses) | unknown_kinds(facts.abilities, kinds),
            zone=facts.zone,
            leaving=LEAVING in facts.abilities,
            enrolled=JOINED not in facts.abilities,  # `JOINED` marks a node that joined with a token.
            # The kinds of which it may not want a version that other authors' versions have outranked.
            ranked_kinds=tuple(kind for kind in RANKED_KINDS if RANKS + kind in facts.abilities),
            # The kinds for which it has reached a limit of its `keep:` setting.
            kinds_at_keep_limit=tuple(kind for kind in kinds if LIMITS + kind in facts.abilities),
            # It has `keep:`, and a disk so full that other holders should keep the older versions.
            crowded=CROWDED in facts.abilities,
        )

    def is_in_our_zone(self, peer: PeerId) -> bool:
        """Return whether a member is in our zone."""
        our_zone = self._facts().zone
        if not our_zone:
            return False
        member = self._member(peer)
        return member is not None and member.facts.zone == our_zone

    def is_in_other_zone(self, peer: PeerId) -> bool:
        """Return whether a member is in another zone; never if it, or this node, has no zone."""
        our_zone = self._facts().zone
        if not our_zone:
            return False
        member = self._member(peer)
        if member is None or not member.facts.zone:
            return False
        return member.facts.zone != our_zone

    def reader_of(self, certificate: NodeCertificate) -> Reader | None:
        """Return what restricts the reads of a certificate's holder; None if it may read everything."""
        settings = self._settings()
        excluded = settings.excluded(certificate.name) if settings.exclude else ()
        if certificate.reads is None and not excluded:
            return None
        return Reader(certificate.name, certificate.reads, excluded)

    def reader(self, peer: PeerId) -> Reader | None:
        """Like `reader_of`, for a member. None also if its certificate is unknown."""
        certificate = self._certificate(peer)
        if certificate is None:
            return None
        return self.reader_of(certificate)

    def read_refusal(self, peer: PeerId, record: Record) -> str:
        """Return the reason code why a member may not read a version; empty if it may."""
        reader = self.reader(peer)
        if reader is None:
            return ""
        if reader.name == record.origin:
            return ""  # An author may always read its own versions.
        return reader.refusal(record.kind, record.name)

    def may_request_deltas(self, peer: PeerId, record: Record) -> bool:
        """Return whether we may ask a member to send a version as deltas against chunks that we have.

        Such a request carries the hashes of those chunks, which could identify data that it may not read.
        """
        reader = self.reader(peer)
        return reader is None or reader.may_use_deltas(record.kind, record.origin)

    def bandwidth_limit_of(self, peer: PeerId) -> Limit:
        """Return the bandwidth limit for a peer, which applies in each direction."""
        member = self._member(peer)
        if member is None:
            name = ""
            provider = provider_of(name)
        else:
            name = member.name
            provider = member.facts.provider or provider_of(name)
        return peer_limit(name, provider, self._settings().bandwidth)

    def rate_limit_of(self, peer: PeerId) -> float | None:
        """Return the bytes per second of `bandwidth_limit_of`; None if there is no limit."""
        return self.bandwidth_limit_of(peer).rate

    def is_expected_to_stay(self, peer: PeerId) -> bool:
        """Return whether a member is neither ephemeral nor leaving."""
        candidate = self.candidate(peer)
        return candidate is not None and not candidate.ephemeral and not candidate.leaving
