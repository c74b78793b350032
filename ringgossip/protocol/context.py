"""What nearly every state machine above membership and transfers needs, as one constructor argument."""

from dataclasses import dataclass

from ringgossip.content.catalog import Catalog
from ringgossip.identity import PeerId
from ringgossip.protocol.cluster_clock import ClusterClock
from ringgossip.protocol.core import RandomSource, Signer
from ringgossip.protocol.download.transfer import Transfer
from ringgossip.protocol.links.breakers import Breakers
from ringgossip.protocol.links.connections import Dialing, Unsent
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.assignment.copy_counts import CopyCounts
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.replicas.assignment.offering import Offering
from ringgossip.protocol.replicas.assignment.wants import Wants
from ringgossip.protocol.replicas.holdings.ended_versions import EndedVersions
from ringgossip.protocol.replicas.holdings.inventory import Inventory, Versions
from ringgossip.protocol.replicas.holdings.older_records import OlderRecords
from ringgossip.protocol.replicas.holdings.placement import Placement
from ringgossip.protocol.replicas.holdings.replica_map import ReplicaMap
from ringgossip.protocol.settings import ProtocolSettings
from ringgossip.protocol.upload.serving import Serving


@dataclass(frozen=True, slots=True)
class Context:
    """This peer's identity, and the state machines that the others build on.

    A state machine keeps the fields that it uses, so the first lines of its constructor list its
    dependencies. The machines in here are constructed first, and take theirs one by one.
    """

    cluster: str
    me: PeerId
    name: str
    signer: Signer
    started_at: float
    settings: ProtocolSettings  # as at the start; `rules.settings` follows reloads
    rng: RandomSource

    # Members and links.
    membership: Membership
    breakers: Breakers
    dialing: Dialing
    unsent: Unsent
    clock: ClusterClock

    # Records, and the policy for them.
    catalog: Catalog
    flags: PersistedFlags
    rules: Rules

    # Copies: ours, those of others, and those on their way.
    inventory: Inventory
    versions: Versions
    ended_versions: EndedVersions
    replica_map: ReplicaMap
    older_records: OlderRecords
    placement: Placement
    demand: LocalDemand
    wants: Wants
    copy_counts: CopyCounts
    offering: Offering
    serving: Serving
    transfer: Transfer
