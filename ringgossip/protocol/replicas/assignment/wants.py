"""Decide which members should download a version, and whether this node does so now.

The census (`policy/census.py`) chooses holders from node metadata. This module tells it who has a copy
already, and which absent holders are expected back. All peers know that, so they agree on the result
(`verdict_for`). For this node, `our_verdict` adds what only it knows: its users' requests, `keep:` and its
disk.

Kinds that our role wants are pulled immediately. Artifacts that we were chosen to hold wait until membership
is stable: a node that has just started sees no peers, and would choose itself for everything.
"""

from collections.abc import Callable
from dataclasses import replace

from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.identity.member import MemberState
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Out
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.policy.census import (
    WantedBecause,
    first_match,
    refusal_code,
    skips_part_of,
    wanted_by_filter,
)
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.policy.receiving_rules import CODES, Candidate, Eligibility, Refusal
from ringgossip.protocol.policy.rules import OVERDUE, Rules
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.replicas.holdings.absent_holders import AbsentHolders
from ringgossip.protocol.replicas.holdings.inventory import Inventory, Versions
from ringgossip.protocol.replicas.holdings.placement import Placement


class Wants:
    """Gives the verdict on a version, with its reason, for this node or another member."""

    def __init__(
        self,
        *,
        rules: Rules,
        membership: Membership,
        flags: PersistedFlags,
        inventory: Inventory,
        versions: Versions,
        placement: Placement,
        absent_holders: AbsentHolders,
        demand: LocalDemand,
        is_unreadable: Callable[[Record, bool], bool],
        would_evict: Callable[[Record], bool],
        may_volunteer: Callable[[Record], Eligibility],
    ) -> None:
        """The callbacks go to state machines that need our verdicts in turn.

        `is_unreadable(record, asked)` returns whether to give up reading a version on our shared disk.
        `would_evict` returns whether `keep:` would evict a version as soon as it arrived.
        `may_volunteer` decides whether to take, without an offer, a backup copy for which we are chosen.
        """
        self._me = rules.me
        self._name = rules.name
        self._catalog = rules.catalog
        self._rules = rules
        self._membership = membership
        self._flags = flags
        self._inventory = inventory
        self._versions = versions
        self._placement = placement
        self._absent_holders = absent_holders
        self._demand = demand
        self._is_unreadable = is_unreadable
        self._would_evict = would_evict
        self._may_volunteer = may_volunteer

    # --- any member ---------------------------------------------------------------------------------

    def chosen_holders(self, record: Record) -> list[Candidate]:
        """Return the members that pull a version without being asked to."""
        census = self._rules.census_of(record)
        incumbents = self._placement.holders_with_sequences(record)
        return census.holders(record.key.hash, record.origin, incumbents, self.awaited_holders(record))

    def holders_without_waiting(self, record: Record) -> list[Candidate]:
        """Like `chosen_holders`, as if no absent holder were expected back."""
        census = self._rules.census_of(record)
        return census.holders(record.key.hash, record.origin, self._placement.holders_with_sequences(record))

    def chosen_holder_ids(self, record: Record) -> list[PeerId]:
        """Return the ids of `chosen_holders`."""
        return [candidate.peer for candidate in self.chosen_holders(record)]

    def has_only_skipping_holders(self, record: Record) -> bool:
        """Return whether a model's only full copies will be backups on readers that skip files of it."""
        if not KINDS[record.kind].has_checkpoints or self._placement.bucket.takes(record.kind):
            return False
        holders = [holder for holder in self.chosen_holders(record) if holder.name != record.origin]
        return bool(holders) and all(skips_part_of(holder, record) for holder in holders)

    def awaited_holders(self, record: Record) -> list[PeerId]:
        """Return the absent holders of an artifact that are expected back, and so are not replaced yet."""
        current = self._placement.current_version(record)
        return self._absent_holders.awaited_holders(current or record)

    def verdict_for(self, peer: PeerId, record: Record, asked: bool = False) -> WantedBecause | Eligibility:
        """Return why a member wants a version, or why not, using only what all peers know."""
        unlisted = self._catalog.unlisted(record)
        if unlisted:
            return Refusal(unlisted.value, f"{record.key.text}: {CODES[unlisted]}")
        member = self._membership.member(peer)
        if member is None:
            return Refusal("status", "it is not a known member")
        if member.state is MemberState.LEFT:
            return Refusal("status", f"{member.name} has left")
        if not member.is_live and not self._rules.is_in_grace_period(peer):
            return Refusal("status", f"{member.name} is lost")

        census = self._rules.census_of(record, peer)
        incumbents = self._placement.holders_with_sequences(record)
        verdict = census.verdict_for(
            peer, record.key.hash, record.origin, asked, incumbents, self.awaited_holders(record)
        )
        if isinstance(verdict, Refusal):
            if verdict.code == "not_wanted" and self._rules.is_outranked_for(peer, record):
                winner = self._rules.ranking.leading_versions(record)[0]
                reason = f"the version of {winner.origin} outranks it, so {verdict.sentence}"
                return Refusal("not_wanted", reason)
        elif _is_chosen_as_holder(verdict) and self._placement.is_skipped_spot(peer, record):
            return Refusal("not_wanted", f"{member.name} is ephemeral, and a lasting node holds these games")
        elif _is_chosen_as_holder(verdict) and self._catalog.successions.rotated_by(record) == member.name:
            return Refusal("not_wanted", f"{member.name} has rotated these games away")
        return verdict

    # --- this node ----------------------------------------------------------------------------------

    def our_verdict(self, record: Record) -> WantedBecause | Eligibility:
        """Return why we want a version, or why not."""
        asked = self._demand.is_requested(record)
        if not asked:
            if not self._catalog.unlisted(record) and self._is_beyond_keep(record):
                return Refusal("evicted", f"{self._name}: {CODES['evicted']}")
            if self._rules.has_unconfirmed_expiry(record) and self._lacks(record):
                return Refusal("expired", f"{self._name}: {OVERDUE}")

        verdict = self.verdict_for(self._me, record, asked)
        if refusal_code(verdict) == "storage_group" and self._is_unreadable(record, asked):
            verdict = self._wanting_without_shared_disk(record, asked)
            if isinstance(verdict, WantedBecause):
                return verdict

        if _is_chosen_as_holder(verdict) and self._demand.is_backup_copy(record):
            permission = self._may_volunteer(record)
            if not permission:
                return permission

        # The census knows only those of our filters that fit in our metadata. Try the others too.
        is_unwanted = refusal_code(verdict) in ("not_wanted", "no_inbox")
        if is_unwanted and not self._rules.is_outranked_for(self._me, record):
            matched = first_match(self._rules.settings.want_filters, record)
            if matched is not None:
                return wanted_by_filter(self._name, matched)
        return verdict

    def _wanting_without_shared_disk(self, record: Record, asked: bool) -> WantedBecause | Eligibility:
        """Judge a version that another node should have put on our shared disk, but that we cannot read."""
        if asked:
            return WantedBecause("asked", f"{self._name} asked for it, and cannot read it on its shared disk")
        census = self._rules.census_without_shared_disk(record)
        verdict = census.verdict_for(self._me, record.key.hash, record.origin)
        if isinstance(verdict, WantedBecause):
            return replace(verdict, sentence=f"{verdict.sentence}, and cannot read it on its shared disk")
        return verdict

    def wants_now_or_later(self, record: Record) -> bool:
        """Return whether we want a version, or will once our disk has room and this node is ready.

        The other files of its save wait for it then. A full disk must not let the small ones go ahead.
        """
        verdict = self.our_verdict(record)
        is_postponed = refusal_code(verdict) in ("disk", "status")
        if is_postponed:
            return self._rules.takes(record)
        return bool(verdict)

    def wants_now(self, record: Record, now: float) -> bool:
        """Return whether to pull now. If membership has to settle first, judge the version again then."""
        verdict = self.our_verdict(record)
        is_settling = now < self._rules.rescans.settled_at
        if is_settling and self._depends_on_members(verdict) and self._rules.skipping(record) is None:
            self._rules.rescan_artifact(record, now)
            return False
        return bool(verdict)

    def holds_enough(self, record: Record, now: float) -> bool:
        """Return whether a version needs no download: our copy is whole, or thin and all that we need."""
        if not self._inventory.is_thin(record):
            return self._inventory.holds(record)
        if self._demand.lacks_needed_files(record):
            return False
        if now < self._rules.rescans.settled_at:
            self._rules.rescan_artifact(record, now)
            return True
        return not _is_chosen_as_holder(self.verdict_for(self._me, record))

    def _depends_on_members(self, verdict: WantedBecause | Eligibility) -> bool:
        """Return whether we were chosen by hash: as a holder, or to download for our storage group."""
        if not isinstance(verdict, WantedBecause):
            return False
        if verdict.why == "role":
            return self._rules.storage_group is not None
        return verdict.why == "holder"

    def _lacks(self, record: Record) -> bool:
        """Return whether we hold neither this version nor a later one."""
        return self._versions.held_sequence(record.key) < record.sequence

    # --- keep: --------------------------------------------------------------------------------------

    def want_despite_keep(self, record: Record) -> Out:
        """Want an under-replicated version even though `keep:` evicted it, or would evict it."""
        if self._would_evict(record):
            self._demand.exempt_from_keep(record)
        return self._flags.forget_eviction(record.key)

    def _is_beyond_keep(self, record: Record) -> bool:
        """Return whether to skip a version because `keep:` has evicted it, or would at once."""
        if self._demand.is_undelivered(record) or self._renews_our_copy(record):
            return False
        if self._flags.is_evicted(record):
            return True
        if not self._rules.settings.keep or self._demand.is_exempt_from_keep(record):
            return False
        return self._lacks(record) and self._would_evict(record)

    def _renews_our_copy(self, record: Record) -> bool:
        """Return whether a later record has the content of our copy, so that taking it needs no room.

        A replaced player gets a `retention:` rule, and signs its old jobs again without having them. If their
        keepers skipped those records, no node would hold them: they would seem lost, and never be repaired.
        """
        held = self._versions.visible(record.key)
        return held is not None and held.sequence < record.sequence and held.root == record.root


def _is_chosen_as_holder(verdict: WantedBecause | Eligibility) -> bool:
    return isinstance(verdict, WantedBecause) and verdict.why == "holder"
