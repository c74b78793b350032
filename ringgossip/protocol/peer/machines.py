"""The state machines of one peer, and their wiring.

Each state machine handles one subject. It receives the machines that it queries in its constructor, and
returns effects for the driver and notices for other machines. All of a peer's state is reachable from here.
"""

from functools import lru_cache, partial

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey
from ringgossip.content.sets import JOINED, JSONL_GAMES, NDJSON_GAMES, SETS, folders_of
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.member import MemberState
from ringgossip.identity.readers import Reader
from ringgossip.kinds import FIRST_KINDS
from ringgossip.protocol import flag_rows
from ringgossip.protocol.bucket.bucket import BucketMachine
from ringgossip.protocol.bucket.pending_fetches import PendingFetches
from ringgossip.protocol.catalog.admission import Admission
from ringgossip.protocol.catalog.anti_entropy import AntiEntropy
from ringgossip.protocol.catalog.archiving import Archiving
from ringgossip.protocol.catalog.authorship import Authorship
from ringgossip.protocol.catalog.choice import Choice
from ringgossip.protocol.catalog.retention_rules import RetentionRules
from ringgossip.protocol.catalog.retirements import Retirements
from ringgossip.protocol.catalog.rumors import Rumors
from ringgossip.protocol.catalog.series import Series
from ringgossip.protocol.cluster_clock import ClusterClock
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import BY_DIALLING, NEVER, Choose, Draw, LinkId, Machine, Restored, Signer
from ringgossip.protocol.download.transfer import Transfer
from ringgossip.protocol.event_throttle import EventThrottle, LimitsHit, RefusalSummary
from ringgossip.protocol.key_rotation import KeyRotation
from ringgossip.protocol.links.breakers import Breakers
from ringgossip.protocol.links.connections import Dialing, Overlay, Unsent
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.membership.node_metadata import (
    MemberFacts,
    kinds_of,
)
from ringgossip.protocol.membership.remembered import RememberedMembers
from ringgossip.protocol.membership.token_admission import TokenAdmission
from ringgossip.protocol.peer.schedule import Schedule
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.policy.quotas import Quotas
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.reachability import Reachability
from ringgossip.protocol.replicas.deleted_games.extraction import Extraction
from ringgossip.protocol.replicas.deleted_games.hidden_deletions import HiddenDeletions
from ringgossip.protocol.replicas.deleted_games.redundant_predecessors import RedundantPredecessors
from ringgossip.protocol.replicas.history.expired_downloads import ExpiredDownloads
from ringgossip.protocol.replicas.history.expiry import Expiry
from ringgossip.protocol.replicas.history.trash import Trash, disk_at_start
from ringgossip.protocol.replicas.history.trash_queries import TrashQueries
from ringgossip.protocol.replicas.history.undo_copies import UndoCopies
from ringgossip.protocol.replicas.holdings.departed_holders import DepartedHolders
from ringgossip.protocol.replicas.holdings.ended_versions import EndedVersions
from ringgossip.protocol.replicas.holdings.inventory import Inventory, Versions
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.placement import Placement
from ringgossip.protocol.replicas.holdings.relayed_receipts import RelayedReceipts
from ringgossip.protocol.replicas.holdings.replica_map import ReplicaMap, entry_of
from ringgossip.protocol.replicas.holdings.shared_storage import SharedStorage
from ringgossip.protocol.replicas.holdings.unsent_versions import UnsentVersions
from ringgossip.protocol.replicas.redundancy.absent_holders import AbsentHolders
from ringgossip.protocol.replicas.redundancy.backup_copies import BackupCopies
from ringgossip.protocol.replicas.redundancy.drain import Drain
from ringgossip.protocol.replicas.redundancy.lost_versions import LostVersions, Substitution
from ringgossip.protocol.replicas.redundancy.older_version_repair import OlderVersionRepair
from ringgossip.protocol.replicas.redundancy.repair import Pushes, Repair
from ringgossip.protocol.replicas.removal.delivery_needs import DeliveryNeeds
from ringgossip.protocol.replicas.removal.eviction import Eviction
from ringgossip.protocol.replicas.removal.growing_files import GrowingFiles
from ringgossip.protocol.replicas.removal.guard import Guard
from ringgossip.protocol.replicas.removal.keep_rules import KeepRules
from ringgossip.protocol.replicas.removal.last_checkpoint import LastCheckpoints
from ringgossip.protocol.replicas.removal.offload_verification import OffloadVerification
from ringgossip.protocol.replicas.removal.rebalancing import Rebalancing
from ringgossip.protocol.requests.offers import Fetching, Offers, PendingOffers
from ringgossip.protocol.requests.requests import Requests, Signals
from ringgossip.protocol.requests.tasks import Tasks
from ringgossip.protocol.routine.announcing import Announcing
from ringgossip.protocol.routine.audience import Audience
from ringgossip.protocol.routine.batches import Batches
from ringgossip.protocol.routine.outline import Outline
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
        facts: MemberFacts,
        seeds: tuple[Address, ...],
        settings: ProtocolSettings,
        boot: int,
        nonce: bytes,
        restored: Restored,
        rng: Draw,
        now: float,
        choose: Choose | None = None,
    ) -> None:
        self.me = signer.certificate.peer_id
        self.name = name = signer.certificate.name
        self.counters: dict[str, int] = {}
        self.signer = signer
        self.settings = settings
        self.boot = boot
        self.nonce = nonce
        self.started_at = now
        self.was_caught_up = False  # whether a request has seen our catalog agree with a member's
        self.event_throttle = EventThrottle()
        self.limits_hit = LimitsHit()
        self.refusal_summary = RefusalSummary()
        self.asked_certificates: dict[PeerId, float] = {}
        # Links that refused members have opened, until their first message: see `on_links`.
        self.links_on_hold: dict[LinkId, tuple[PeerId, NodeCertificate, Address]] = {}

        # The catalog, local copies, and per-artifact flags.
        self.catalog = catalog = Catalog(cluster, kinds=kinds_of(facts.abilities), store=restored.archive)
        self.outline: Outline = Outline(catalog)
        self.inventory = inventory = Inventory(on_change=lambda *change: self.quotas.held(*change))
        self.flags = flags = PersistedFlags(restored.flags)

        self.extensions = TokenExtensions(
            signer=signer,
            flags=restored.flags,
            links=lambda: self.dialing.peers(),
        )

        # Membership and policy. They depend on each other, so some callbacks are late-bound through `self`.
        self.rules = rules = Rules(
            settings=settings.rules,
            timing=settings.replicas,
            facts=facts,
            me=self.me,
            name=name,
            rng=rng,
            catalog=catalog,
            flags=flags,
            member=lambda peer: self.membership.member(peer),
            alive=lambda: self.membership.alive(),
            held_sequence=lambda key: self.placement.held_sequence(key),
            is_unreadable=lambda record, asked: self.shared_storage.is_unreadable(record, asked),
            now=now,
            disk=disk_at_start(restored),
            visible=lambda key: self.versions.visible(key),
            current=lambda newest: self.placement.current(newest),
            is_downloading=lambda key: self.transfer.wanted(key) is not None,
            is_spared=lambda peer, record: self.placement.is_spared(peer, record),
            would_evict=lambda record: self.keep.skip_if_evictable(record),
            is_needed=lambda record: self.needs.is_needed(record),
            incumbents=lambda record: self.placement.incumbents(record),
            awaited=lambda record: self.awaiting.holders(self.placement.current(record) or record),
            keys_of=lambda peer: self.placement.keys_of(peer),
            is_unplaced=lambda record: self.placement.is_unplaced(record),
            may_volunteer=lambda record: self.backups.may_volunteer(record),
            has_room=lambda record: self.backups.ask_for_room(record),
            choose=choose,
        )
        self.ranking = rules.ranking
        self.membership = membership = Membership(
            cluster=cluster,
            signer=signer,
            facts=rules.facts(),
            seeds=seeds,
            boot=boot,
            nonce=nonce,
            settings=settings.membership,
            gossip=settings.gossip,
            rng=rng,
            certificates=catalog.certificate,
            ended=catalog.revocation,
            extended=self.extensions.extended,
            catalog_root=self.outline.root,
            choose=choose,
        )

        # The state machines that open and maintain links to other peers.
        self.breakers = breakers = Breakers(settings.breakers, rng, membership.name_of)
        self.dialing = dialing = Dialing(
            settings=settings.links,
            me=self.me,
            rng=rng,
            addresses=membership.addresses,
            held_until=self._not_dialled_until,
            tried=lambda peer, now: breakers.tried(peer, BY_DIALLING, now),
        )
        self.overlay = Overlay(
            settings=settings.links,
            me=self.me,
            rng=rng,
            alive=membership.alive,
            linked=dialing.linked,
            now=now,
            boot=boot,
            is_inside=rules.is_inside,
        )
        unsent = self.unsent = Unsent(dialing.linked)
        self.reachability = Reachability(me=self.me, membership=membership, dialing=dialing, rng=rng)
        self.clock = ClusterClock(signer.certificate.grant is None, membership, dialing)

        # Local and remote copies.
        self.serving = serving = Serving(
            settings=settings.upload,
            inventory=inventory,
            rng=rng,
            now=now,
            limit_of=lambda peer: rules.limit_of(peer).rate,
            weight_of=rules.weights.partner,
            budget=settings.rules.budget,
            spent=restored.spent,
            rate=settings.rules.bandwidth.send_bytes_per_second,
            reader_of=self._reader_on_link,
            accepts_planes=rules.accepts_planes,
            is_wanted_by=rules.is_wanted_by,
            is_lasting=rules.is_lasting,
            is_inside=rules.is_inside,
            is_outside=rules.is_outside,
            has_late_holders=lambda record: self.announcing.has_late_holders(record),
            lag=membership.lag,
        )
        self.forwarding = Forwarding(settings.rules.forward, now)
        self.versions = versions = Versions(inventory, serving.is_pulled, restored.store)
        self.endings = EndedVersions(catalog, flags, versions, self._has_compared)
        self.replica_map = replica_map = ReplicaMap(
            inventory,
            rng,
            settings.replicas.compare_interval,
            is_ahead=lambda record: self.batches.is_ahead_of_holdings(record),
        )
        self.placement = placement = Placement(
            name=name,
            catalog=catalog,
            membership=membership,
            dialing=dialing,
            unsent=unsent,
            rules=rules,
            versions=versions,
            replica_map=replica_map,
            rng=rng,
            older=lambda key: self.older_versions.known(key).values(),
        )
        self.quotas = Quotas(rules, versions.replaced_by)
        self.pending_fetches = PendingFetches(placement.bucket)
        self.transfer = transfer = Transfer(
            settings=settings.download,
            me=self.me,
            inventory=inventory,
            rules=rules,
            breakers=breakers,
            rng=rng,
            holders=placement.sources,
            finalising=lambda record: self.clean_ups.finalising(record),
            name_of=membership.name_of,
            suspected=membership.suspected,
            now=now,
            tries=flag_rows.failed_tries(restored.flags),
            alive=lambda peer: peer in membership.alive(),
            confirmed=replica_map.has_copy,
            wanters=lambda record: self.audience.wanters(record),
            quotas=self.quotas,
            substitute=Substitution(catalog, flags, versions, placement).substitute,
            is_requested=lambda record: self.older_versions.is_fetching(record),
            bucket=self.pending_fetches,
            lag=membership.lag,
        )
        self.context = Context(
            cluster, self.me, name, signer, now, settings, rng,
            membership, breakers, dialing, unsent, self.clock,
            catalog, flags, rules,
            inventory, versions, self.endings, replica_map, placement, serving, transfer,
        )  # fmt: skip
        self._build_catalog(self.context, restored)
        self._build_replicas(self.context, restored)
        self._build_requests(self.context, restored)
        self._build_upkeep(self.context, restored)
        self.schedule = self._schedule()
        self._restore(restored)

    def _build_catalog(self, context: Context, restored: Restored) -> None:
        """Construct the machines that spread and publish records."""
        self.rumors = Rumors(
            settings=self.settings.rumors,
            rng=context.rng,
            partners=self.rules.partners,
            route=self._route,
            members=lambda: len(self.membership.alive()),
            knows=self.knows_set,
            set_of=self.catalog.set_of,
        )
        self.anti_entropy = AntiEntropy(
            settings=self.settings.anti_entropy,
            catalog=self.catalog,
            rng=context.rng,
            now=self.started_at,
            shared=self._shared_sets,
            unverified=lambda: self.admission.waiting(),
            outline=self.outline,
        )
        self.audience: Audience = Audience(context)
        self.retirements = Retirements(self.catalog, self.settings.replicas)
        self.announcing = Announcing(context, audience=self.audience, knows_set=self.knows_set)
        self.batches: Batches = Batches(
            context,
            audience=self.audience,
            outline=self.outline,
            knows_set=self.knows_set,
            unverified=lambda: self.admission.waiting(),
            recount=lambda record, now: self.survivors.copy_dropped(entry_of(record), now),
        )
        self.older_versions: OlderVersionLookup = OlderVersionLookup(context, self.placement.bucket)
        self.admission = Admission(
            self.catalog,
            lambda one: (
                self.older_versions.awaits(one) or self.earlier.awaits(one) or self.authorship.has_passed(one)
            ),
        )
        self.authorship = Authorship(
            context,
            store=restored.store,
            fresh=restored.fresh,
            persisting=lambda record: self.clean_ups.persisting(record),
            with_terms=lambda draft: self.retention_rules.applied(draft),
            is_reading=lambda kind, name, now: self.bucket.is_reading(kind, name, now),
            has_token_expired=self._has_token_expired,
            may_be_routine=self.announcing.may_be_routine,
        )

    def _build_replicas(self, context: Context, restored: Restored) -> None:
        """Construct the machines that repair, retain and verify copies, and the bucket."""
        self.awaiting: AbsentHolders = AbsentHolders(context)
        self.departed = DepartedHolders(context)
        self.shared_storage = SharedStorage(context)
        self.growing = GrowingFiles(context)
        self.keep = KeepRules(context, self.growing)
        self.last_checkpoints = LastCheckpoints(context)
        self.guard: Guard = Guard(
            context,
            last_checkpoints=self.last_checkpoints,
            needs_successor=lambda key: self.extraction.needs_successor(key),
            is_set_aside=lambda key: self.undo.is_set_aside(key),
            is_undelivered=lambda record: self.needs.is_needed(record),
            is_being_signed=lambda record: self.authorship.is_signing_content_of(record),
            is_readable=lambda record: self.choice.readable(record) == record,
        )
        self.undo: UndoCopies = UndoCopies(context, guard=self.guard, keep=self.keep)
        self.trash: Trash = Trash(context, restored.disk)
        self.recall = TrashQueries(context, self.trash)
        self.expiry = Expiry(
            context,
            guard=self.guard,
            last_checkpoints=self.last_checkpoints,
            undo=self.undo,
            caught_up=self._has_compared,
        )
        self.predecessors = RedundantPredecessors(context, self.guard)
        self.stragglers = ExpiredDownloads(
            self.catalog, self.transfer, self.last_checkpoints, self.placement.save_of
        )
        self.series = Series(self.catalog)
        self.retention_rules: RetentionRules = RetentionRules(
            context, series=self.series, authorship=self.authorship
        )
        self.extraction: Extraction = Extraction(
            context,
            guard=self.guard,
            may_publish=self.authorship.may_publish,
            end=self.retention_rules.expire,
            caught_up=self._has_compared,
        )
        self.clean_ups: HiddenDeletions = HiddenDeletions(
            context,
            extraction=self.extraction,
            is_quota_short=self.quotas.is_short,
            is_sent=lambda key, sequence: self.unsent_versions.is_sent(key, sequence),
            hand_over=lambda record: self.earlier.hand_over(record),
        )
        self.rebalancing = Rebalancing(context)
        self.eviction = Eviction(
            context, keep=self.keep, guard=self.guard, rebalancing=self.rebalancing, growing=self.growing
        )
        self.backups: BackupCopies = BackupCopies(context, guard=self.guard, eviction=self.eviction)
        self.earlier: OlderVersionRepair = OlderVersionRepair(
            context,
            older_versions=self.older_versions,
            guard=self.guard,
            eviction=self.eviction,
            awaiting=self.awaiting,
            flags=restored.flags,
        )
        self.repair = Repair(context, due_at_backups=self.announcing.due_at_backups)
        self.unsent_versions: UnsentVersions = UnsentVersions(
            context, lambda: not self.remembered.all_failed()
        )
        self.drain = Drain(
            context,
            guard=self.guard,
            older_versions=self.older_versions,
            repair=self.repair,
            unsent=self.unsent_versions,
            is_uploading=lambda: self.bucket.uploads.is_uploading(),
        )
        self.verification = OffloadVerification(context, self.eviction)
        self.survivors = LostVersions(context, self.older_versions, self.repair, self.earlier)
        self.relaying = RelayedReceipts(
            context,
            self.valid_certificate,
            lambda holder: self.replica_map.booked(holder, partial(self.catalog.is_by, self.name)),
            lambda: self.replica_map.counted(self.catalog.authored(self.name).keys()),
        )

        self.bucket: BucketMachine = BucketMachine(
            context,
            self.settings.rules.bucket,
            self.pending_fetches,
            self.older_versions,
            self.earlier,
            orders=self._orders,
            is_held=self.survivors.is_held_by_member,
            is_caught_up=lambda: self.anti_entropy.exchanges > 0 or not self.membership.seeds(),
        )
        self.archiving = Archiving(
            self.catalog,
            is_needed=lambda record: (
                bool(self.versions.claims(record.key)) or self.bucket.uploads.awaits_end(record)
            ),
            is_busy=lambda key: self.authorship.is_busy(key) or self.stragglers.is_finishing(key),
        )

    def _build_requests(self, context: Context, restored: Restored) -> None:
        """Construct the machines that answer users and other nodes."""
        self.tasks = Tasks()
        self.choice = Choice(
            context,
            older_versions=self.older_versions,
            shared_storage=self.shared_storage,
            last_checkpoints=self.last_checkpoints,
            undo=self.undo,
            is_reading=self.bucket.is_reading,
        )
        self.needs: DeliveryNeeds = DeliveryNeeds(context, self.choice, self.growing)
        self.explainer = Explainer(context, self.shared_storage, self.guard, self.awaiting)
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
        self.reports = Reports(
            context,
            lambda: (
                self.counters.get("chunk_bytes_received", 0),
                self.counters.get("chunk_bytes_sent", 0),
            ),
        )

    def _build_upkeep(self, context: Context, restored: Restored) -> None:
        """Construct the machines that keep gossip keys and known members across restarts."""
        self.key_rotation = KeyRotation(
            signer=self.signer,
            kept=restored.keys,
            links=self.dialing.peers,
            hears=self._hears_keys,
            now=self.started_at,
        )

        self.remembered: RememberedMembers = RememberedMembers(
            membership=self.membership,
            is_revoked=self._is_revoked,
            wall=self.clock.wall,
            flags=restored.flags,
            now=self.started_at,
        )

    def _schedule(self) -> Schedule:
        """Order the state machines that have timers as they are woken. Membership runs first."""
        timed: tuple[Machine, ...] = (
            self.breakers, self.dialing, self.overlay, self.rules, self.serving, self.replica_map,
            self.transfer, self.rumors, self.anti_entropy, self.authorship, self.requests, self.pushes,
            self.repair, self.eviction, self.relaying, self.shared_storage, self.key_rotation, self.expiry,
            self.retention_rules, self.refusal_summary, self.older_versions, self.survivors, self.bucket,
            self.undo, self.remembered, self.predecessors, self.stragglers, self.earlier, self.archiving,
            self.drain, self.announcing, self.batches, self.backups, self.awaiting, self.trash, self.ranking,
            self.retirements, self.departed, self.keep,
        )  # fmt: skip
        of_transfers = (self.breakers, self.dialing, self.serving, self.transfer, self.survivors, self.bucket)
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
        for own in (one for one in self.versions.all_visible() if one.origin == self.name):
            self.unsent_versions.published(own, self.context.started_at)
        self.replica_map.restore()
        self.expiry.restore(restored.flags)
        self.undo.restore(restored.flags)
        self.series.restore()
        for record in self.catalog.records():
            self.authorship.note_going_back(record)
            self.outline.update(record)
            self.ranking.restore(record, self.started_at)
        self.keep.restore(restored.flags, holdings)
        self.membership.catalog_changed()
        for key, sequence, priority in self.flags.asked():
            self.rules.ask(key, sequence, priority)

    def count(self, name: str, amount: int = 1) -> None:
        """Add to a counter."""
        self.counters[name] = self.counters.get(name, 0) + amount

    # --- questions that need several state machines -----------------------------------------------

    def _has_compared(self) -> bool:
        """Return whether our catalog has been compared with a member's since the start."""
        return self.anti_entropy.exchanges > 0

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
        return None if certificate is None or self.catalog.revocation(certificate) else certificate

    def _is_revoked(self, peer: PeerId) -> bool:
        certificate = self.catalog.certificate(peer)
        return certificate is not None and self.catalog.revocation(certificate) is not None

    def _reader_on_link(self, peer: PeerId) -> Reader | None:
        """Return what a linked peer may read: nothing, should its certificate be unknown."""
        return self.rules.reader(peer) if self.catalog.certificate(peer) else Reader("", reads=())

    def _orders(self) -> list[bytes]:
        """Return the orders that end or extend credentials. Those that rotate the gossip key are secret."""
        ending = [one.der for one in self.catalog.certificates() if one.retires or one.generation > 1]
        return [*ending, *self.extensions.orders()]

    def _shared_sets(self, peer: PeerId) -> list[str]:
        """Return the optional catalog sets that both this node and the member support."""
        member = self.membership.member(peer)
        if member is None:
            return []
        return _sets_known(member.facts.abilities, tuple(self.catalog.kinds))

    def knows_set(self, peer: PeerId, set_: str) -> bool:
        """Return whether a member supports this set of the catalog."""
        return set_ in SETS or set_ in self._shared_sets(peer)

    def _hears_keys(self, peer: PeerId) -> bool:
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
        if now < until and self._is_awaited(peer):
            longest = self.settings.links.longest_retry
            until = self.breakers.held_until(peer, BY_DIALLING, now, longest)
        return until if now < until and self.is_alive(peer) else now

    def _is_receiving(self, node: str, key: ArtifactKey, since: float) -> bool:
        """Return whether a node is downloading some version of an artifact, and got chunks from us lately."""
        peer = self.membership.peer_named(node)
        roots = (held.root for held in self.versions.claims(key))
        return peer is not None and any(self.serving.is_sending(peer, root, since) for root in roots)

    def _has_token_expired(self, now: float) -> bool:
        ours = self.extensions.extended(self.signer.certificate)
        return ours.grant is not None and self.clock.wall(now) > ours.not_after

    def _is_awaited(self, peer: PeerId) -> bool:
        """Return whether the peer holds a version that we want and that no linked peer can serve."""
        return self.transfer.unserved.awaits(self.membership.name_of(peer)) or any(
            not pull.holders and peer in self.placement.sources(pull.record) for pull in self.transfer.pulls()
        )


@lru_cache(maxsize=64)  # members have few distinct sets of abilities
def _sets_known(abilities: frozenset[str], ours: tuple[str, ...]) -> list[str]:
    """Return the optional catalog sets, for our kinds, that a member with these abilities supports."""
    known = kinds_of(abilities)
    kinds = [kind for kind in ours if kind in known]
    added = (kind for kind in kinds if kind not in FIRST_KINDS)
    return [*JOINED.values(), *added, *map(folders_of, kinds), JSONL_GAMES, NDJSON_GAMES]
