"""The state machines of one peer, and their wiring.

Each state machine handles one subject. It receives the machines that it queries in its constructor, and
returns effects for the driver and notices for other machines. All of a peer's state is reachable from here.

They are built in layers, each from those before it. Where two machines query each other, the earlier one gets
a callback, and a comment says why the later one cannot come first. Some constructors draw random numbers, so
a change of their order changes every simulated run.
"""

from collections.abc import Callable
from functools import lru_cache

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sets import JOINED, JSONL_GAMES, NDJSON_GAMES, SETS, folders_of
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.member import MemberState
from ringgossip.identity.readers import Reader
from ringgossip.kinds import FIRST_KINDS
from ringgossip.protocol import flag_rows
from ringgossip.protocol.catalog.admission import Admission
from ringgossip.protocol.catalog.anti_entropy import AntiEntropy
from ringgossip.protocol.catalog.authorship import Authorship
from ringgossip.protocol.catalog.ended_records import Archiving
from ringgossip.protocol.catalog.retention_rules import RetentionRules
from ringgossip.protocol.catalog.retirements import Retirements
from ringgossip.protocol.catalog.rumors import Rumors
from ringgossip.protocol.catalog.version_choice import Choice
from ringgossip.protocol.cluster_clock import ClusterClock
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import (
    BY_DIALLING,
    NEVER,
    Choose,
    LinkId,
    Machine,
    RandomSource,
    Restored,
    Signer,
)
from ringgossip.protocol.download.transfer import Transfer
from ringgossip.protocol.event_throttle import EventThrottle, LimitsHit, RefusalSummary
from ringgossip.protocol.interfaces.games import ExtractionRules, HiddenDeletionRules
from ringgossip.protocol.interfaces.live import AnnouncingRules, BatchRules
from ringgossip.protocol.key_rotation import KeyRotation
from ringgossip.protocol.links.breakers import Breakers
from ringgossip.protocol.links.connections import Dialing, Overlay, Unsent
from ringgossip.protocol.membership.leases import Leases
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.membership.node_metadata import MemberMetadata, kinds_of
from ringgossip.protocol.membership.remembered import RememberedMembers
from ringgossip.protocol.membership.token_admission import TokenAdmission
from ringgossip.protocol.peer.capabilities import Capabilities
from ringgossip.protocol.peer.schedule import Schedule
from ringgossip.protocol.policy.outranked_versions import Ranking
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.policy.quotas import Quotas
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.policy.target_selection import TargetSelection
from ringgossip.protocol.reachability import Reachability
from ringgossip.protocol.replicas.assignment.copy_counts import CopyCounts
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.replicas.assignment.offering import Offering
from ringgossip.protocol.replicas.assignment.rescanner import Rescanner
from ringgossip.protocol.replicas.assignment.wants import Wants
from ringgossip.protocol.replicas.history.expiry import Expiry
from ringgossip.protocol.replicas.history.stored_form import StoredForm
from ringgossip.protocol.replicas.history.trash import Trash, disk_at_start
from ringgossip.protocol.replicas.history.trash_queries import TrashQueries
from ringgossip.protocol.replicas.holdings.absent_holders import AbsentHolders
from ringgossip.protocol.replicas.holdings.departed_holders import DepartedHolders
from ringgossip.protocol.replicas.holdings.ended_versions import EndedVersions
from ringgossip.protocol.replicas.holdings.fallback_table import Fallbacks
from ringgossip.protocol.replicas.holdings.inventory import Inventory, Versions
from ringgossip.protocol.replicas.holdings.older_records import OlderRecords
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.placement import Placement
from ringgossip.protocol.replicas.holdings.relayed_receipts import RelayedReceipts
from ringgossip.protocol.replicas.holdings.replica_map import ReplicaMap
from ringgossip.protocol.replicas.holdings.shared_storage import SharedStorage
from ringgossip.protocol.replicas.holdings.unsent_versions import UnsentVersions
from ringgossip.protocol.replicas.redundancy.awaited_versions import AwaitedVersions
from ringgossip.protocol.replicas.redundancy.backup_copies import BackupCopies
from ringgossip.protocol.replicas.redundancy.drain import Drain
from ringgossip.protocol.replicas.redundancy.lost_versions import LostVersions, Substitution
from ringgossip.protocol.replicas.redundancy.older_version_repair import OlderVersionRepair
from ringgossip.protocol.replicas.redundancy.pushes import Pushes
from ringgossip.protocol.replicas.redundancy.repair import Repair
from ringgossip.protocol.replicas.removal.delivery_needs import DeliveryNeeds
from ringgossip.protocol.replicas.removal.eviction import Eviction
from ringgossip.protocol.replicas.removal.guard import Guard
from ringgossip.protocol.replicas.removal.keep_limits import KeepRules
from ringgossip.protocol.replicas.removal.offload_verification import OffloadVerification
from ringgossip.protocol.replicas.removal.rebalancing import Rebalancing
from ringgossip.protocol.requests.offers import Fetching, Offers, PendingOffers
from ringgossip.protocol.requests.requests import Requests, Signals
from ringgossip.protocol.requests.tasks import Tasks
from ringgossip.protocol.settings import ProtocolSettings
from ringgossip.protocol.status.explaining import Explainer
from ringgossip.protocol.status.reports import Reports
from ringgossip.protocol.token_extensions import TokenExtensions
from ringgossip.protocol.upload.budget import Forwarding
from ringgossip.protocol.upload.serving import Serving


class Machines:
    """Constructs the state machines, connects them, and loads the restored state."""

    def __init__(
        self,
        *,
        cluster: str,
        signer: Signer,
        facts: MemberMetadata,
        seeds: tuple[Address, ...],
        settings: ProtocolSettings,
        boot: int,
        nonce: bytes,
        restored: Restored,
        rng: RandomSource,
        now: float,
        capabilities: Capabilities,
        choose: Choose | None = None,
    ) -> None:
        self.me = signer.certificate.peer_id
        self.name = signer.certificate.name
        self.counters: dict[str, int] = {}
        self.signer = signer
        self.settings = settings
        self.boot = boot
        self.nonce = nonce
        self.started_at = now
        self._rng = rng
        self._capabilities = capabilities
        self.was_caught_up = False  # whether a request has seen our catalog agree with a member's
        self.event_throttle = EventThrottle()
        self.limits_hit = LimitsHit()
        self.refusal_summary = RefusalSummary()
        self.asked_certificates: dict[PeerId, float] = {}
        # Links that refused members have opened, until their first message: see `on_links`.
        self.links_on_hold: dict[LinkId, tuple[PeerId, NodeCertificate, Address]] = {}

        self._build_records(cluster, facts, restored)
        self._build_members(cluster, facts, seeds, restored, choose)
        self._build_links()
        self._build_comparisons()
        self._build_holdings(restored)
        self._build_assignment(choose)
        self._build_downloads(restored)
        self.context = Context(
            cluster=cluster,
            me=self.me,
            name=self.name,
            signer=signer,
            started_at=now,
            settings=settings,
            rng=rng,
            membership=self.membership,
            breakers=self.breakers,
            dialing=self.dialing,
            unsent=self.unsent_messages,
            clock=self.clock,
            catalog=self.catalog,
            flags=self.flags,
            rules=self.rules,
            inventory=self.inventory,
            versions=self.versions,
            ended_versions=self.ended_versions,
            replica_map=self.replica_map,
            older_records=self.older_records,
            placement=self.placement,
            demand=self.demand,
            wants=self.wants,
            copy_counts=self.copy_counts,
            offering=self.offering,
            serving=self.serving,
            transfer=self.transfer,
        )
        self.checkpoints = capabilities.checkpoints(self.context)
        self._build_upkeep(restored)
        self._build_publishing(self.context, restored)
        self._build_removal(self.context)
        self._build_history(self.context, restored)
        self._build_redundancy(self.context, restored)
        self._build_deleted_games(self.context)
        self._build_requests(self.context, restored)
        self.schedule = self._build_schedule()
        self._restore(restored)

    # --- the layers that `Context` has --------------------------------------------------------------

    def _build_records(self, cluster: str, facts: MemberMetadata, restored: Restored) -> None:
        """Construct the catalog, and what else is kept for each artifact."""
        self.catalog = Catalog(cluster, kinds=kinds_of(facts.abilities), store=restored.archive)
        self.outline = self._capabilities.outline(self.catalog)
        self.retirements = Retirements(self.catalog, self.settings.replicas)
        self.flags = PersistedFlags(restored.flags)
        self.fallbacks = Fallbacks()
        self.ranking = Ranking(self.catalog, self.fallbacks.current_version)

    def _build_members(
        self,
        cluster: str,
        facts: MemberMetadata,
        seeds: tuple[Address, ...],
        restored: Restored,
        choose: Choose | None,
    ) -> None:
        """Construct membership, and the policy's view of the members."""
        self.extensions = TokenExtensions(signer=self.signer, flags=restored.flags)
        self.leases = Leases(
            me=self.me,
            extensions=self.extensions,
            certificate_of=self.catalog.certificate,
            flags=restored.flags,
        )
        self.rules = Rules(
            settings=self.settings.rules,
            timing=self.settings.replicas,
            facts=facts,
            me=self.me,
            name=self.name,
            catalog=self.catalog,
            ranking=self.ranking,
            now=self.started_at,
            disk=disk_at_start(restored),
            # Membership starts with our metadata, which these rules compute.
            member=lambda peer: self.membership.member(peer),
            alive=lambda: self.membership.alive(),
        )
        self.membership: Membership = Membership(
            cluster=cluster,
            signer=self.signer,
            facts=self.rules.facts(),
            seeds=seeds,
            boot=self.boot,
            nonce=self.nonce,
            settings=self.settings.membership,
            gossip=self.settings.gossip,
            rng=self._rng,
            certificates=self.catalog.certificate,
            ended=self.catalog.revocation,
            extended=self.leases.extended,
            catalog_root=self.outline.root,
            choose=choose,
        )
        self.audience = self._capabilities.audience(self.membership, self.rules)

    def _build_links(self) -> None:
        """Construct the machines that open and maintain links to other peers."""
        self.breakers = Breakers(self.settings.breakers, self._rng, self.membership.name_of)
        self.dialing = Dialing(
            settings=self.settings.links,
            me=self.me,
            rng=self._rng,
            addresses=self.membership.addresses,
            # This queries `transfer`: downloads need links, and a download without a source hastens a dial.
            held_until=self._not_dialled_until,
            # `Dialing` also runs without breakers, in simulations of membership alone.
            tried=lambda peer, now: self.breakers.tried(peer, BY_DIALLING, now),
        )
        self.overlay = Overlay(
            settings=self.settings.links,
            me=self.me,
            rng=self._rng,
            alive=self.membership.alive,
            linked=self.dialing.linked,
            now=self.started_at,
            boot=self.boot,
            is_inside=self.rules.is_in_our_zone,
        )
        self.unsent_messages = Unsent(self.dialing.linked)
        self.reachability = Reachability(
            me=self.me, membership=self.membership, dialing=self.dialing, rng=self._rng
        )
        is_enrolled = self.signer.certificate.grant is None
        self.clock = ClusterClock(is_enrolled, self.membership, self.dialing)

    def _build_comparisons(self) -> None:
        """Construct the machines that bring other nodes' records into the catalog."""
        self.admission = Admission(
            self.catalog,
            # The machines that wait for an outdated record all build on the admitted ones.
            is_awaited=lambda record: (
                self.older_versions.awaits(record)
                or self.older_version_repair.awaits_verification(record)
                or self.authorship.has_passed(record)
            ),
        )
        self.anti_entropy = AntiEntropy(
            settings=self.settings.anti_entropy,
            catalog=self.catalog,
            rng=self._rng,
            now=self.started_at,
            shared=self._shared_sets,
            unverified=self.admission.waiting,
            outline=self.outline,
        )

    def _build_holdings(self, restored: Restored) -> None:
        """Construct the tables of our copies and those of others, and the uploads from ours."""
        # Quotas count every held version, and ask `versions` what a download would replace.
        self.inventory = Inventory(
            on_change=lambda record, is_held: self.quotas.on_holding_changed(record, is_held)
        )
        self.serving = Serving(
            settings=self.settings.upload,
            inventory=self.inventory,
            rng=self._rng,
            now=self.started_at,
            limit_of=self.rules.rate_limit_of,
            weight_of=self.rules.weights.partner_weight,
            budget=self.settings.rules.budget,
            spent=restored.spent,
            rate=self.settings.rules.bandwidth.send_bytes_per_second,
            reader_of=self._reader_on_link,
            is_wanted_by=self.rules.is_wanted_by,
            is_lasting=self.rules.is_expected_to_stay,
            is_inside=self.rules.is_in_our_zone,
            is_outside=self.rules.is_in_other_zone,
            lag=self.membership.lag,
            # `announcing` needs the held versions, which in turn stay while they are being served.
            has_late_holders=lambda record: self.announcing.has_late_holders(record),
        )
        self.forwarding = Forwarding(self.settings.rules.forward, self.started_at)
        self.versions = Versions(
            self.inventory, self.serving.is_pulled, restored.store, self.serving.is_save_pulled
        )
        self.quotas: Quotas = Quotas(self.rules, self.versions.replaced_by)
        self.ended_versions = EndedVersions(self.catalog, self.flags, self.versions, self._has_compared)
        self.replica_map = ReplicaMap(
            self.inventory,
            self._rng,
            self.settings.replicas.compare_interval,
            # `batches` uses this map, and knows which of its records precede their authors' announcements.
            is_ahead=lambda record: self.batches.is_ahead_of_holdings(record),
        )
        self._bucket_table = bucket_contents = self._capabilities.bucket_table(
            self.catalog,
            self.membership,
            # `wants` needs placement, which counts the bucket's copy only while a member has its keys.
            wanting_of=lambda peer, record, asked: self.wants.verdict_for(peer, record, asked),
        )
        self.older_records = OlderRecords(self.catalog, self.versions, self.replica_map, bucket_contents)
        self.placement = Placement(
            name=self.name,
            catalog=self.catalog,
            membership=self.membership,
            dialing=self.dialing,
            rules=self.rules,
            versions=self.versions,
            replica_map=self.replica_map,
            older_records=self.older_records,
            fallbacks=self.fallbacks,
            bucket=bucket_contents,
        )
        self.absent_holders = AbsentHolders(
            membership=self.membership,
            dialing=self.dialing,
            clock=self.clock,
            rules=self.rules,
            inventory=self.inventory,
            versions=self.versions,
            replica_map=self.replica_map,
            placement=self.placement,
            settings=self.settings.routine,
            now=self.started_at,
        )

    def _build_assignment(self, choose: Choose | None) -> None:
        """Construct the machines that decide which node gets a version."""
        self.demand = LocalDemand(
            gaps_of=self.inventory.gaps_of,
            rules=self.rules,
            flags=self.flags,
            versions=self.versions,
            # The room depends on the running downloads, which this object ranks.
            room_for_backup=lambda record: self.backups.ask_for_room(record),
        )
        self.wants: Wants = Wants(
            inventory=self.inventory,
            rules=self.rules,
            membership=self.membership,
            flags=self.flags,
            versions=self.versions,
            placement=self.placement,
            demand=self.demand,
            absent_holders=self.absent_holders,
            # `shared_storage` looks up the versions that we want; if that fails, we want our own copy.
            is_unreadable=lambda record, asked: self.shared_storage.must_download_instead(record, asked),
            # `keep` cancels the downloads that we no longer want, so it needs both `wants` and `transfer`.
            would_evict=lambda record: self.keep.skip_or_postpone(record),
            # `backups` needs the chosen holders, to remove a copy for which we are no longer chosen.
            may_volunteer=lambda record: self.backups.may_volunteer(record),
        )
        self.copy_counts = CopyCounts(
            membership=self.membership,
            rules=self.rules,
            replica_map=self.replica_map,
            placement=self.placement,
            absent_holders=self.absent_holders,
            wants=self.wants,
        )
        self.offering = Offering(
            membership=self.membership,
            dialing=self.dialing,
            unsent=self.unsent_messages,
            rules=self.rules,
            placement=self.placement,
            wants=self.wants,
            copy_counts=self.copy_counts,
            rng=self._rng,
        )
        self.target_selection = TargetSelection(
            self.rules,
            holders=self.wants.chosen_holders,
            member=self.membership.member,
            alive=self.membership.alive,
            rng=self._rng,
            choose=choose,
        )

    def _build_downloads(self, restored: Restored) -> None:
        """Construct the machine that downloads, from peers or from the bucket."""
        self.transfer = Transfer(
            holds_enough=self.wants.holds_enough,
            settings=self.settings.download,
            me=self.me,
            inventory=self.inventory,
            rules=self.rules,
            demand=self.demand,
            breakers=self.breakers,
            quotas=self.quotas,
            rng=self._rng,
            holders=self.placement.sources,
            name_of=self.membership.name_of,
            suspected=self.membership.suspected,
            now=self.started_at,
            tries=flag_rows.failed_tries(restored.flags),
            alive=self.membership.is_live,
            confirmed=self.replica_map.has_copy,
            pullers=self.wants.chosen_holder_ids,
            wanters=self.audience.wanters,
            substitute=Substitution(self.catalog, self.flags, self.versions, self.fallbacks).substitute,
            bucket=self._bucket_table,
            turns=self._capabilities.turns,
            lag=self.membership.lag,
            wall=self.clock.wall,
            # Whether the replaced version stays depends on the guard and on repair, which need downloads.
            finalising=lambda record: self.hidden_deletions.finalise_download(record),
            # `older_versions` starts the downloads of exact versions, which must not move on to a later one.
            is_requested=lambda record: self.older_versions.is_fetching(record),
        )

    # --- the layers above it ------------------------------------------------------------------------

    def _build_upkeep(self, restored: Restored) -> None:
        """Construct the machines that keep gossip keys and known members across restarts."""
        self.key_rotation = KeyRotation(
            signer=self.signer,
            kept=restored.keys,
            links=self.dialing.peers,
            hears=self._may_get_gossip_key,
            now=self.started_at,
        )

        self.remembered = RememberedMembers(
            membership=self.membership,
            is_revoked=lambda peer: self.revocation_of(peer) is not None,
            wall=self.clock.wall,
            flags=restored.flags,
            now=self.started_at,
        )

    def _build_publishing(self, context: Context, restored: Restored) -> None:
        """Construct the machines that sign and spread records."""
        self.rumors = Rumors(
            settings=self.settings.rumors,
            rng=self._rng,
            partners=self.target_selection.partners,
            route=self._route,
            members=self.membership.live_count,
            knows=self.knows_set,
            set_of=self.catalog.set_of,
        )
        self.announcing: AnnouncingRules = self._capabilities.announcing(
            context, audience=self.audience, knows_set=self.knows_set
        )
        self.authorship: Authorship = Authorship(
            context,
            store=restored.store,
            fresh=restored.fresh,
            is_reading=self._is_bucket_reading,
            has_token_expired=self._has_token_expired,
            may_be_routine=self.announcing.may_be_routine,
            # Whether our previous version stays depends on extraction, which publishes too.
            persisting=lambda record: self.hidden_deletions.persist_own_version(record),
            # `retention_rules` gives each draft its lifetime, and later publishes its tombstone.
            with_terms=lambda draft: self.retention_rules.applied(draft),
        )
        self.retention_rules: RetentionRules = RetentionRules(
            context,
            series=self.checkpoints.series,
            positions=self.checkpoints.positions,
            authorship=self.authorship,
        )
        self.unsent_versions = UnsentVersions(context, self.remembered)
        self.previews = self._capabilities.previews(context, restored.store)
        self.record_listeners: list[Callable[[Record, float], None]] = []

    def _build_removal(self, context: Context) -> None:
        """Construct the machines that know what readers need, and those that remove other copies."""
        self.older_versions: OlderVersionLookup = OlderVersionLookup(context)
        self.shared_storage: SharedStorage = SharedStorage(context)
        self.choice = Choice(
            context,
            older_versions=self.older_versions,
            shared_storage=self.shared_storage,
            last_checkpoints=self.checkpoints.last,
            is_reading=self._is_bucket_reading,
        )
        self.growing = self._capabilities.growth(context)
        self.delivery_needs = DeliveryNeeds(context, self.choice, self.growing)
        self.keep: KeepRules = KeepRules(context, self.growing, self._capabilities.checkpoint_window)
        self.guard = Guard(
            context,
            last_checkpoints=self.checkpoints.last,
            authorship=self.authorship,
            choice=self.choice,
            # `extraction` needs the next version to stay, and removes the old one through this guard.
            needs_successor=lambda key: self.extraction.needs_successor(key),
        )
        self.rebalancing = Rebalancing(context)
        self.eviction = Eviction(
            context,
            keep=self.keep,
            guard=self.guard,
            rebalancing=self.rebalancing,
            growing=self.growing,
        )
        self.verification = OffloadVerification(context, self.eviction)

    def _build_history(self, context: Context, restored: Restored) -> None:
        """Construct the machines for expired, overwritten and deleted files."""
        self.trash = Trash(context, restored.disk, restored.packed)
        self.undo = self.checkpoints.build_undo(self.guard, self.trash)
        self.stored_form = StoredForm(context, guard=self.guard, trash=self.trash)
        self.trash_queries = TrashQueries(context, self.trash)
        self.expiry = Expiry(
            context,
            guard=self.guard,
            last_checkpoints=self.checkpoints.last,
            undo=self.undo,
            caught_up=self._has_compared,
        )

    def _build_redundancy(self, context: Context, restored: Restored) -> None:
        """Construct the machines that follow the holders and keep enough copies, also in the bucket."""
        self.rescanner = Rescanner(context)
        self.departed_holders = DepartedHolders(context)
        self.relayed_receipts = RelayedReceipts(context, self.valid_certificate)
        self.backups: BackupCopies = BackupCopies(context, guard=self.guard, eviction=self.eviction)
        self.older_version_repair: OlderVersionRepair = OlderVersionRepair(
            context,
            older_versions=self.older_versions,
            guard=self.guard,
            eviction=self.eviction,
            flags=restored.flags,
        )
        self.repair = Repair(context, due_at_backups=self.announcing.due_at_backups)
        self.lost_versions = LostVersions(
            context, self.older_versions, self.repair, self.older_version_repair
        )
        self.awaited_versions = AwaitedVersions(context, self.absent_holders)
        self.batches: BatchRules = self._capabilities.batches(
            context,
            audience=self.audience,
            outline=self.outline,
            knows_set=self.knows_set,
            unverified=self.admission.waiting,
            lost_versions=self.lost_versions,
        )
        self.live = self._capabilities.spreading(
            me=self.me,
            outline=self.outline,
            audience=self.audience,
            announcing=self.announcing,
            batches=self.batches,
        )
        self.bucket = self._capabilities.bucket(
            context,
            self.older_versions,
            self.older_version_repair,
            orders=self._credential_orders,
            is_held=self.lost_versions.is_held_by_member,
            is_caught_up=self._has_compared_or_has_no_seeds,
        )
        self.drain = Drain(
            context,
            guard=self.guard,
            older_versions=self.older_versions,
            repair=self.repair,
            unsent=self.unsent_versions,
            is_uploading=self.bucket.is_uploading,
        )
        self.archiving = Archiving(
            self.catalog, is_needed=self._is_record_needed, is_busy=self._is_artifact_busy
        )

    def _build_deleted_games(self, context: Context) -> None:
        """Construct the machines that keep the games which a program has deleted."""
        self.predecessors = self._capabilities.predecessors(context, self.guard)
        self.extraction: ExtractionRules = self._capabilities.extraction(
            context,
            guard=self.guard,
            may_publish=self.authorship.may_publish,
            end_artifact=self.retention_rules.expire,
            caught_up=self._has_compared,
        )
        self.hidden_deletions: HiddenDeletionRules = self._capabilities.hidden_deletions(
            context,
            extraction=self.extraction,
            quotas=self.quotas,
            unsent_versions=self.unsent_versions,
            hand_over=self.older_version_repair.hand_over,
        )

    def _build_requests(self, context: Context, restored: Restored) -> None:
        """Construct the machines that answer users and other nodes."""
        self.tasks = Tasks()
        self.explainer = Explainer(context, self.shared_storage, self.guard, self.absent_holders)
        self.fetching = Fetching(context, self.shared_storage)
        self.pending_offers = PendingOffers(restored.flags)
        self.offers = Offers(
            context=context,
            authorship=self.authorship,
            fetching=self.fetching,
            pending_offers=self.pending_offers,
            rebalancing=self.rebalancing,
        )
        self.requests = Requests(
            context, fetching=self.fetching, pending_offers=self.pending_offers, batches=self.batches
        )
        self.pushes = Pushes(self.name, self.settings.replicas.spread_within, self._is_receiving)
        self.token_admission = TokenAdmission(
            catalog=self.catalog,
            linked=self.dialing.peers,
            max_links=self.settings.links.most_links,
            at_once=self.settings.membership.joined_at_once,
        )
        self.signals = Signals(context, self.anti_entropy, self.requests)
        self.reports = Reports(context, self.counters)

    # --- the start ----------------------------------------------------------------------------------

    def _build_schedule(self) -> Schedule:
        """Order the state machines that have timers as they are woken. Membership runs first."""
        timed: tuple[Machine, ...] = (
            self.breakers,
            self.dialing,
            self.overlay,
            self.rules,
            self.rescanner,
            self.serving,
            self.replica_map,
            self.transfer,
            self.rumors,
            self.anti_entropy,
            self.authorship,
            self.requests,
            self.pushes,
            self.repair,
            self.eviction,
            self.relayed_receipts,
            self.shared_storage,
            self.key_rotation,
            self.expiry,
            self.retention_rules,
            self.refusal_summary,
            self.older_versions,
            self.lost_versions,
            self.bucket,
            self.undo,
            self.remembered,
            self.predecessors,
            self.checkpoints.expired_downloads,
            self.older_version_repair,
            self.archiving,
            self.drain,
            self.announcing,
            self.batches,
            self.backups,
            self.absent_holders,
            self.trash,
            self.ranking,
            self.retirements,
            self.departed_holders,
            self.keep,
            self.previews,
        )
        of_transfers = (
            self.breakers,
            self.dialing,
            self.serving,
            self.transfer,
            self.lost_versions,
            self.bucket,
        )
        return Schedule(
            membership=self.membership,
            timed=timed,
            of_transfers=of_transfers,
            extra=self.versions.next_wakeup,
            tasks=self.tasks,
        )

    def _restore(self, restored: Restored) -> None:
        """Load the state that was restored from disk."""
        self.catalog.add_certificate(self.signer.certificate)
        for der in restored.certificates:
            try:
                self.catalog.add_certificate(self.signer.read_certificate(der))
            except PeerMisbehaved:
                self.count("certificates_not_restored")
        self.catalog.restore_archive(() if restored.archive is None else restored.archive.entries())
        for record in restored.records:
            self.catalog.admit(record)
        holdings = self.trash.restore(restored.holdings, restored.flags)
        self.versions.restore(holdings, restored.history)
        for record, gaps in restored.gaps.items():
            self.inventory.set_gaps(record, gaps)
        for record in self.versions.all_visible():
            # This start may lack the folder that named the kind. No peer is sent such a version.
            if record.origin == self.name and record.kind in self.catalog.kinds:
                self.unsent_versions.on_version_published(record, self.started_at)
        self.replica_map.restore()
        self.expiry.restore(restored.flags)
        self.undo.restore(restored.flags)
        self.checkpoints.series.restore()
        for record in self.catalog.records():
            self.authorship.note_going_back(record)
            self.outline.update(record)
            self.ranking.restore(record, self.started_at)
        self.keep.restore(restored.flags, holdings)
        self.membership.catalog_changed()
        for key, sequence, priority in self.flags.requests():
            self.demand.request(key, sequence, priority)

    def count(self, name: str, amount: int = 1) -> None:
        """Add to a counter."""
        self.counters[name] = self.counters.get(name, 0) + amount

    # --- questions that need several state machines -----------------------------------------------

    def _has_compared(self) -> bool:
        """Return whether our catalog has been compared with a member's since the start."""
        return self.anti_entropy.exchanges > 0

    def _has_compared_or_has_no_seeds(self) -> bool:
        return self._has_compared() or not self.membership.seeds()

    def _is_bucket_reading(self, kind: str, name: str) -> bool:
        return self.bucket.is_reading(kind, name)  # It is built after the machines that need this.

    def _is_record_needed(self, record: Record) -> bool:
        """Return whether we hold a version of an ended artifact, or the bucket awaits its tombstone."""
        is_held = bool(self.versions.held_with_claims(record.key))
        return is_held or self.bucket.awaits_tombstone(record)

    def _is_artifact_busy(self, key: ArtifactKey) -> bool:
        """Return whether we are publishing an artifact, or finishing its download after its expiry."""
        return self.authorship.is_busy(key) or self.checkpoints.expired_downloads.is_finishing(key)

    def knows_catalog(self) -> bool:
        """Return whether we have read the bucket or, without one, another member's catalog."""
        if self.rules.settings.bucket is not None and not self.bucket.is_read_for_us():
            return self.bucket.has_loaded()
        return self.anti_entropy.is_settled() and not self.admission.waiting()

    def _route(self, peer: PeerId) -> Address | bool | None:
        """Return True if the peer is linked, otherwise its datagram address or None."""
        if self.dialing.linked(peer):
            return True
        return self.membership.datagram_address(peer)

    def valid_certificate(self, peer: PeerId) -> NodeCertificate | None:
        """Return the certificate of a peer, unless it is unknown or revoked."""
        certificate = self.catalog.certificate(peer)
        if certificate is None or self.catalog.revocation(certificate):
            return None
        return certificate

    def revocation_of(self, peer: PeerId) -> NodeCertificate | None:
        """Return the proof that a peer's certificate is revoked; None if we have none."""
        certificate = self.catalog.certificate(peer)
        if certificate is None:
            return None
        return self.catalog.revocation(certificate)

    def _reader_on_link(self, peer: PeerId) -> Reader | None:
        """Return what a linked peer may read: nothing, should its certificate be unknown."""
        if self.catalog.certificate(peer) is None:
            return Reader("", reads=())
        return self.rules.reader(peer)

    def _credential_orders(self) -> list[bytes]:
        """Return the orders that end or extend credentials. Those that rotate the gossip key are secret."""
        ending = [
            certificate.der
            for certificate in self.catalog.certificates()
            if certificate.retires or certificate.generation > 1
        ]
        orders = [*ending, *self.extensions.orders()]
        if renewals := self.extensions.packed_renewals():
            orders.append(renewals)
        return orders

    def _shared_sets(self, peer: PeerId) -> list[str]:
        """Return the optional catalog sets that both this node and the member support."""
        member = self.membership.member(peer)
        if member is None:
            return []
        return _sets_known(member.facts.abilities, tuple(self.catalog.kinds))

    def knows_set(self, peer: PeerId, set_: str) -> bool:
        """Return whether a member supports this set of the catalog."""
        return set_ in SETS or set_ in self._shared_sets(peer)

    def _may_get_gossip_key(self, peer: PeerId) -> bool:
        """Return whether a member may be sent a new gossip key. Token nodes use different keys."""
        certificate = self.valid_certificate(peer)
        # Before its hello, a linked peer may still turn out to be too old.
        return certificate is not None and certificate.grant is None and peer in self.membership.alive()

    def is_alive(self, peer: PeerId) -> bool:
        """Return whether a peer is a member that is neither suspected nor gone."""
        member = self.membership.member(peer)
        return member is not None and member.state is MemberState.ALIVE

    def _not_dialled_until(self, peer: PeerId, now: float) -> float:
        """Return when a peer may next be dialled. Its breaker does not apply if it is suspect or dead."""
        if self.membership.is_refused(peer):
            return NEVER  # For example, it is the author of a version that we want.
        until = self.breakers.held_until(peer, BY_DIALLING, now)
        if now < until and self._is_needed_as_source(peer):
            longest = self.settings.links.longest_retry
            until = self.breakers.held_until(peer, BY_DIALLING, now, longest)
        if now < until and self.is_alive(peer):
            return until
        return now

    def _is_receiving(self, node: str, key: ArtifactKey, since: float) -> bool:
        """Return whether a node is downloading some version of an artifact, and got chunks from us lately."""
        peer = self.membership.peer_named(node)
        roots = (held.root for held in self.versions.held_with_claims(key))
        return peer is not None and any(self.serving.is_sending(peer, root, since) for root in roots)

    def _has_token_expired(self, now: float) -> bool:
        ours = self.leases.extended(self.signer.certificate)
        return ours.grant is not None and self.clock.wall(now) > ours.not_after

    def _is_needed_as_source(self, peer: PeerId) -> bool:
        """Return whether the peer holds a version that we want and that no linked peer can serve."""
        if self.transfer.unserved.awaits(self.membership.name_of(peer)):
            return True
        without_source = (pull.record for pull in self.transfer.pulls() if not pull.holders)
        return any(peer in self.placement.sources(record) for record in without_source)


@lru_cache(maxsize=64)  # members have few distinct sets of abilities
def _sets_known(abilities: frozenset[str], ours: tuple[str, ...]) -> list[str]:
    """Return the optional catalog sets, for our kinds, that a member with these abilities supports."""
    known = kinds_of(abilities)
    kinds = [kind for kind in ours if kind in known]
    added = (kind for kind in kinds if kind not in FIRST_KINDS)
    return [*JOINED.values(), *added, *map(folders_of, kinds), JSONL_GAMES, NDJSON_GAMES]
