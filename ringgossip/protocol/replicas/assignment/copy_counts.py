"""Count the copies of a version for repair, and find the nodes that could hold a missing one.

A holder is lost. `redundancy/repair.py` then checks the current version of each artifact, and
`redundancy/older_version_repair.py` the older versions with data of their own. Both ask here, and
`offering.py` puts the receivers in order.

Copies are counted by failure domain, without ours. One copy should be outside the author's zone, on a lasting
node. Where the two sorts of version differ:

                              current version                  older version
    a holder has              it, or a later one               it, an extract, or its games in other versions
    a holder just lost        counts for a grace period        does not count
    the author's disk         does not count                   counts if another node there holds it
    the bucket                counts if it lists the version   counts if a member can read the version
    with `copies: 0`          only urgent copies are wanted    one copy is wanted: its author removes its own
"""

from collections.abc import Collection, Hashable, Iterable, Iterator
from typing import NamedTuple

from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.policy.receiving_rules import Candidate
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.assignment.wants import Wants
from ringgossip.protocol.replicas.holdings.absent_holders import AbsentHolders
from ringgossip.protocol.replicas.holdings.bucket_holder import BUCKET
from ringgossip.protocol.replicas.holdings.placement import Placement
from ringgossip.protocol.replicas.holdings.replica_map import ReplicaMap
from ringgossip.protocol.replicas.holdings.required_copies import Copy, Holder, Purpose, useful_domains


class Older(NamedTuple):
    """What else there is to know about a version that is not the current one."""

    newest: Record  # of the same artifact
    covered_by: Collection[PeerId]  # They have answered that they hold its games in other versions.


class CopyCounts:
    """The rules of repair. Each method is about a current version, unless it gets `older`."""

    def __init__(
        self,
        *,
        membership: Membership,
        rules: Rules,
        replica_map: ReplicaMap,
        placement: Placement,
        absent_holders: AbsentHolders,
        wants: Wants,
    ) -> None:
        self._me = membership.me
        self._membership = membership
        self._rules = rules
        self._replica_map = replica_map
        self._placement = placement
        self._absent_holders = absent_holders
        self._wants = wants

    # --- the copies that exist --------------------------------------------------------------------

    def count(self, record: Record, older: Older | None = None) -> int:
        """Return the number of `domains`."""
        return len(self.domains(record, older))

    def domains(self, record: Record, older: Older | None = None) -> set[Hashable]:
        """Return the other failure domains that have a version's data. The bucket is one, too."""
        holders = self._present(self._holders(record, older), older)
        if older is None:
            copies = self._placement.copies_on_nodes(record, holders)
            in_bucket = self._placement.bucket.has(record)
        else:
            replicas = [holder for holder in holders if holder.name != record.origin]
            copies = self._placement.copies_on_nodes(record, replicas, as_ours=True)
            in_bucket = self._placement.bucket.serves(record)
        if in_bucket:
            copies.append(Copy(BUCKET, Holder.BUCKET_LISTED))
        return useful_domains(Purpose.REPAIR, copies) - {self._rules.myself().failure_domain}

    def _holders(self, record: Record, older: Older | None) -> list[PeerId]:
        """Return the other peers that have a version's data, whether or not they are alive."""
        if older is None:
            return self._replica_map.holders_of_this_or_later(record)
        exact = self._replica_map.holders(record)
        return [*exact, *self._placement.peers_with_extract(record), *older.covered_by]

    def _present(self, holders: Iterable[PeerId], older: Older | None) -> Iterator[Candidate]:
        """Yield the holders that are alive. For a current version, those that were just lost count too."""
        alive = self._membership.alive()
        has_grace = older is None
        present = (
            peer for peer in holders if peer in alive or (has_grace and self._rules.is_in_grace_period(peer))
        )
        return self._placement.known_members(present)

    def awaited(self, record: Record, older: Older | None = None) -> int:
        """Return how many copies `count` leaves out because their holders are offline, but expected back."""
        holders = self._awaited_holders(record, older)
        if older is None:
            holders = [peer for peer in holders if not self._rules.is_in_grace_period(peer)]
        return len(holders)

    def _awaited_holders(self, record: Record, older: Older | None) -> list[PeerId]:
        if older is None:
            return self._wants.awaited_holders(record)
        return self._absent_holders.awaited_holders_of_earlier(record)

    # --- the copies that should exist -------------------------------------------------------------

    def wanted(self, record: Record, older: Older | None = None) -> int:
        """Return the target number of copies in other failure domains."""
        if self._rules.catalog.successions.is_continued(record):
            return 0  # The copies of its heir have these games.
        our_name = self._rules.myself().name
        copies = self._rules.copies_for(record, is_own=record.origin == our_name and older is None)
        if older is not None:
            copies = max(1, copies)
        if record.origin != our_name:
            copies = max(0, copies - 1)  # Our own copy counts toward the target, unless we are the author.
        if older is not None or not self._placement.skips_spots(record):
            return copies
        # Copies that only ephemeral nodes could hold are not missing. The census counts the possible holders.
        return self._rules.census_of(record).cap_at_non_spots(copies, (our_name, record.origin))

    def attainable(self, record: Record) -> int:
        """Return how many of the wanted copies are possible with the members that are alive now."""
        domains = self.domains(record)
        domains.update(receiver.failure_domain for receiver in self._placement.receivers(record))
        if self._placement.bucket.takes(record.kind) or self._placement.bucket.serves(record):
            domains.add(BUCKET)
        return min(self.wanted(record), len(domains))

    def could_have_more(self, record: Record, older: Older) -> bool:
        """Return whether an older version lacks a wanted copy, and a member that could hold it is known.

        As in the alarms of current versions, that member may be offline, or have a full disk.
        """
        domains = self.domains(record, older)
        if len(domains) >= self.wanted(record, older):
            return False
        members = self._placement.possible_holders(record.kind)
        takers = self._placement.members_that_may_take(older.newest, members)
        return any(member.failure_domain not in domains for member in takers)

    # --- receivers --------------------------------------------------------------------------------

    def receivers(self, record: Record, older: Older | None = None) -> list[Candidate]:
        """Return the live peers that may get a version, and whose failure domains lack it."""
        domains = self.domains(record, older)
        return [member for member in self._eligible(record, older) if member.failure_domain not in domains]

    def _eligible(self, record: Record, older: Older | None) -> list[Candidate]:
        """Return the live peers that may get a version. An older one follows the rules of the newest."""
        return self._placement.receivers(record if older is None else older.newest)

    def outside_receivers(self, record: Record, older: Older | None = None) -> list[Candidate]:
        """Return the lasting nodes that could hold the missing copy outside the author's zone.

        Empty if that copy exists, or is not wanted.
        """
        author = self._placement.author_of(record)
        if author is None or not author.zone or not self._rules.settings.copies_of(record.kind):
            return []
        is_kind_repaired = self._rules.plan(record.kind).interval != NEVER
        if not is_kind_repaired or self._has_copy_outside(record, older, author.zone):
            return []
        if self._rules.census_of(record).has_no_holder_outside(author.zone):
            return []  # Spares a cluster with one zone the search below, for every version in every cycle.
        outside = [member for member in self._eligible(record, older) if member.is_outside(author.zone)]
        return [member for member in outside if not member.ephemeral]

    def _has_copy_outside(self, record: Record, older: Older | None, zone: str) -> bool:
        """Return whether a holder outside `zone` is `_present`, or expected back."""
        holders = (
            self._placement.holders(record) if older is None else [*self._holders(record, older), self._me]
        )
        awaited = self._placement.known_members(self._awaited_holders(record, older))
        return any(member.is_outside(zone) for member in (*self._present(holders, older), *awaited))


def one_per_domain(receivers: Iterable[Candidate], count: int) -> list[Candidate]:
    """Return the first `count` receivers, skipping each that shares its disk with an earlier one."""
    first_by_domain: dict[Hashable, Candidate] = {}
    for receiver in receivers:
        first_by_domain.setdefault(receiver.failure_domain, receiver)
    return list(first_by_domain.values())[: max(0, count)]
