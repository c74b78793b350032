"""`core.query`: everything that other packages may read of a peer.

A query moves no deadline and causes no effect, and its caller must not modify the result. Most queries are a
state machine's own method, which has the signature and the documentation; adding one takes one line.
Such an alias may say more than the method's name, which relies on its owner: `trash.budget` is
`trash_budget`. Aliases and methods are grouped by subject.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from functools import partial
from itertools import starmap
from typing import Any

from ringgossip._base.disk_use import DiskUse
from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import epoch_start
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.member import Member
from ringgossip.identity.renewals import Renewals
from ringgossip.problems import Problem
from ringgossip.protocol.catalog.catch_up import Contacts
from ringgossip.protocol.catalog.pointer_rules import PointerRules
from ringgossip.protocol.catalog.rollback import is_cut_off_by_rotation
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.lateness import MissingVersions
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.membership.node_metadata import LEAF, max_streams
from ringgossip.protocol.membership.releases import too_old
from ringgossip.protocol.membership.remembered import HEAD_START_IN_COMPANY
from ringgossip.protocol.peer import on_certificates
from ringgossip.protocol.peer.bounds import Bounds
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.verbs import offload
from ringgossip.protocol.policy.census import inbox_filter
from ringgossip.protocol.policy.persisted_flags import PINNED
from ringgossip.protocol.reachability import DialBackResults
from ringgossip.protocol.replicas.holdings.replica_map import entry_of, version_of
from ringgossip.protocol.replicas.holdings.required_copies import Purpose, are_enough
from ringgossip.protocol.replicas.redundancy.repair import MAX_WORST, Shortage
from ringgossip.protocol.requests.answers import SyncProgress, UnderReplicated
from ringgossip.protocol.settings import RuleSettings
from ringgossip.protocol.status.explaining import Waiting
from ringgossip.protocol.status.overview import Overview, overview
from ringgossip.protocol.status.reports import Reader
from ringgossip.protocol.status.views import Search, Views

_LONG_GONE = 3600.0  # seconds after which lists of members fold an absent one into a line
_ANY_ARTIFACT: None = None  # instead of a list of artifacts: the caller must check them all


class MemberQueries:
    """The queries about members, which the simulator's membership-only peers answer too."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.member = membership.member
        self.members = membership.members
        self.alive = membership.alive
        self.name_of = membership.name_of
        self.peer_named = membership.peer_named
        self.seeds = membership.seeds

    def own_meta(self) -> bytes:
        """Return our signed node metadata."""
        return self._membership.own_meta

    def member_digest(self) -> bytes:
        """Return the digest of the member list, which is equal on peers that agree."""
        return self._membership.state_digest


class Queries(MemberQueries):
    """The read-only interface of one peer."""

    def __init__(self, m: Machines) -> None:
        super().__init__(m.membership)
        self._m = m
        context = m.context
        views = Views(context, m.shared_storage)
        self._views = views
        explainer = m.explainer
        pointer_rules = PointerRules(context, choice=m.choice)
        waiting = Waiting(context)
        search = Search(context, views)

        self.cluster = m.catalog.cluster
        self.kinds = m.catalog.kinds
        self.settings = m.settings  # as at the start; `rule_settings` follows reloads
        self.timer_lag = m.membership.lag
        self.bounds = Bounds(m)
        self.wall = m.clock.wall  # Unix seconds, as in our records

        # Members; see also `MemberQueries`.
        self.recent_members = m.lost_versions.recent_members
        self.token_nodes = m.membership.token_nodes
        self.refused_members = m.membership.refused
        self.usurper = m.membership.usurper  # another member that answers at our address
        self.is_suspected = m.membership.suspected
        self.is_living = m.choice.is_living
        self.latest_limits_hit = m.limits_hit.latest

        # Certificates, and the orders that revoke or extend them.
        self.certificate = m.catalog.certificate
        self.revocation = m.catalog.revocation  # the order or newer certificate that ends a certificate
        self.retired_generation = m.catalog.retired
        self.retired_certificates = m.catalog.retired_certificates
        self.extended = m.leases.extended  # a certificate with the expiry that is in force
        self.lease_of = m.leases.end_of
        self.extension_of = m.extensions.extension_of
        self.extension_orders = m.extensions.orders
        self.reader_of = m.rules.reader_of

        # The catalog: the newest record of each artifact.
        self.record = m.catalog.get
        self.records = m.catalog.records  # without the archived ones
        self.authored = m.catalog.authored  # likewise
        self.with_archived = m.catalog.with_archived
        self.listed = m.catalog.listed
        self.signed_by = m.catalog.signed_by
        self.named = m.catalog.named
        self.namesakes = m.catalog.unarchived_records_named  # `named`, in no order and without the archive
        self.successions = m.catalog.successions
        self.is_by_worker = m.catalog.is_by_worker
        self.by_precedence = m.catalog.by_precedence  # `named`, without archived records that hide nothing
        self.with_root = m.catalog.with_root
        self.latest = m.catalog.latest
        self.catalog_size = m.catalog.__len__
        self.added_root = m.catalog.added_root

        # Whether an artifact has ended.
        self.unlisted = m.catalog.unlisted  # why a record is not listed; empty if it is
        self.is_unlisted = m.catalog.is_unlisted  # the same as a bool, given only a key
        self.version_state = context.ended_versions.version_state  # also of an older one that has ended alone
        self.source_state = context.ended_versions.source_state  # of an extract or a remainder
        self.is_replaced = m.choice.is_replaced
        self.is_cut_off = partial(is_cut_off_by_rotation, m.catalog)
        self.is_rotated_out = m.catalog.is_rotated_out  # by a mirror, or by `newest`
        self.has_ended_with_history = m.catalog.has_ended_with_history
        self.is_current_name = m.choice.is_current_name
        self.is_beyond_count = m.retention_rules.is_beyond_count

        # What this node publishes.
        self.may_publish = m.authorship.may_publish
        self.is_signing = m.authorship.is_busy
        self.knows_own_records = m.retention_rules.knows_own_records
        self.dropped_protections = m.authorship.dropped_protections
        self.is_ours = m.versions.is_ours
        self.is_detached = m.flags.is_detached
        self.is_from_earlier_data_folder = m.choice.is_from_earlier_data_folder
        self.is_overtaken = m.flags.is_overtaken  # a file that is outdated since this disk was restored
        self.has_other_trainer = m.undo.has_other_trainer
        self.may_be_overlay = m.guard.may_be_overlay  # a snapshot of only what differs from the live file

        # Which version of a name counts, and belongs in a delivered folder.
        self.winning_version = m.choice.winning_version
        self.records_of = m.choice.records  # of a slot, listed or not
        self.versions_by_author = m.choice.versions_by_author
        self.obtainable_versions = m.choice.obtainable
        self.awaited_versions = m.awaited_versions.all  # Their only holders are away, and may return.
        self.is_wanted_by = m.rules.is_wanted_by
        self.delivery_candidates = m.choice.candidates
        self.delivery = pointer_rules.delivery  # the version that belongs at a path
        self.authors_left_out = m.choice.left_out
        self.sidecars = m.choice.sidecars
        self.steps = m.catalog.steps
        self.is_from_present_run = m.choice.is_from_present_run

        # Pointers, such as `latest`, and their targets.
        self.pointers = m.checkpoints.series.pointers
        self.named_paths = m.checkpoints.series.named_paths
        self.target_slots = pointer_rules.target_slots
        self.is_target_there = pointer_rules.is_target_there

        # The copies on this node. An artifact's newest one is the visible one.
        self.holds = m.inventory.holds
        self.gaps_of = m.inventory.gaps_of
        self.visible = m.versions.visible
        self.all_visible = m.versions.all_visible
        self.claimed_versions = m.versions.claimed_versions
        self.available_chunks = m.inventory.available_chunks
        self.inventory_versions = m.inventory.versions
        self.inventory_databases = m.inventory.databases
        self.inventory_count = m.inventory.count
        self.bytes_by_kind = m.inventory.bytes_by_kind
        self.is_readable_here = views.is_readable_here
        self.shared_copy = m.shared_storage.shared_copy  # a file that another node put on our shared disk
        self.has_shared_copy = m.shared_storage.has_shared_copy

        # Why a copy stays on this node.
        self.is_pinned = m.flags.is_pinned
        self.is_pulled = m.serving.is_pulled
        self.is_backup_copy = m.demand.is_backup_copy
        self.is_keeper_beyond_limits = m.eviction.is_keeper_beyond_limits
        self.overwrite_obstacle = m.guard.overwrite_obstacle

        # Older versions on this node. A predecessor has data that the next version may lack.
        self.kept_older_versions = m.versions.kept_older_versions
        self.predecessors = m.versions.predecessors
        self.kept_predecessors = m.predecessors.kept_with_reasons
        self.extraction_candidates = m.extraction.candidates
        self.undo_copies = m.undo.copies
        self.trash_records = m.trash.records
        self.packable_versions = m.stored_form.packable
        self.needs_whole_file = m.stored_form.needs_file
        self.trash_budget = m.trash.budget

        # Copies on other nodes.
        self.holders_of_this_or_later = m.replica_map.holders_of_this_or_later
        self.other_holders = m.guard.other_holders
        self.receipt = views.receipt
        self.has_kept_versions = m.replica_map.has_kept_versions
        self.is_safe = m.placement.is_safe  # has enough copies to replace something else
        self.is_original_confirmed = m.drain.is_original_confirmed

        # Artifacts with too few copies.
        self.name = m.name
        self.without_holder = m.lost_versions.without_holder
        self.lost_count = m.lost_versions.lost_count
        self.shortage_ages = m.repair.shortage_ages
        self.longest_shortage = m.repair.longest_shortage
        self.count_under_replicated = m.repair.count_under_replicated
        self.count_repairable_older_versions = m.older_version_repair.repairable_count

        # Our versions that have yet to reach another node.
        self.unsent_since = m.unsent_versions.unsent_since
        self.has_more_under_way = m.unsent_versions.has_more_under_way
        self.has_receiver = m.unsent_versions.has_receiver
        self.has_inbox_for = m.unsent_versions.has_inbox_for
        self.expects_receiver = m.unsent_versions.expects_receiver

        self.checkpoints = m.checkpoints

        # The bucket.
        self.bucket_evidence = m.placement.bucket_evidence
        self.bucket_view = m.bucket.view
        self.is_bucket_loading = m.bucket.is_loading
        self.first_read_warning = m.bucket.first_read_warning

        # Policy: what a node wants, and how ours spreads its versions.
        self.our_verdict = m.wants.our_verdict
        self.verdict_for = m.wants.verdict_for
        self.wants_now_or_later = m.wants.wants_now_or_later
        self.has_only_skipping_holders = m.wants.has_only_skipping_holders
        self.full_quotas = m.quotas.full_accounts
        self.fits = m.rules.fits  # whether our disk would go on receiving with more bytes
        self.push_plan = m.rules.plan
        self.facts = m.rules.facts  # the metadata that we advertise

        # Downloads.
        self.pulls = m.transfer.pulls
        self.transfers = views.transfers
        self.flowing_downloads = m.transfer.progress.flowing
        self.is_small_download = m.transfer.is_small
        self.awaits_disk = m.transfer.progress.awaits_disk
        self.failed_tries = m.transfer.backlog.backoff.tries
        self.refused_downloads = m.transfer.progress.refused
        self.bytes_in_flight = m.transfer.scheduler.bytes_in_flight
        self.first_waiting_downloads = waiting.first
        self.waiting_download_count = waiting.count
        self.missing_versions = MissingVersions(context, wanters=m.audience.wanters)

        # Uploads, bandwidth limits and routes.
        self.uploads = views.uploads
        self.backlog = m.serving.backlog
        self.seconds_until_may_receive = m.transfer.scheduler.may_receive
        self.seconds_until_may_send = m.serving.may_send
        self.budget_spent_until = m.serving.account.spent_until
        self.can_use_relay = m.is_alive  # see `wire/messages.py`
        self.breaker_views = views.breaker_views
        self.dial_back_reply = m.reachability.dial_back_reply

        # Listings and explanations for the user.
        self.artifact_view = views.artifact_view
        self.artifacts = views.artifacts
        self.find = search.find
        self.explain = explainer.explain
        self.why_not_here = explainer.why_not_here
        self.stall_cause = explainer.stall_cause

        # Status reports.
        self.reports_awaited = m.reports.awaited
        self.listed_amounts = m.reports.listed.at
        self.last_day_hours = m.reports.last_day.hours

    # --- this node ----------------------------------------------------------------------------------

    def rule_settings(self) -> RuleSettings:
        """Return the rules of node.yaml that are in effect."""
        return self._m.rules.settings

    def is_draining(self) -> bool:
        """Return whether a drain is running, also that of a stop."""
        return self._m.placement.draining

    def is_drained(self) -> bool:
        """Return whether this node has announced that it will not return."""
        return self._m.rules.is_drained

    def disk(self) -> DiskUse | None:
        """Return the last disk usage reading; None if there is none."""
        return self._m.rules.disk

    def replica_bytes(self) -> Counter[str]:
        """Return the size of our copies of other nodes' artifacts, by kind."""
        return self.bytes_by_kind() - self._m.inventory.bytes_of(self._m.name)

    def trash_bytes(self) -> int:
        """Return the size of the trash. Thread-safe."""
        return self._m.trash.size

    def history_bytes(self) -> int:
        """Return what the trash and the undo copies take on disk."""
        return self._m.trash.size + sum(map(self._m.trash.bytes_on_disk, self.undo_copies()))

    def pins(self) -> list[ArtifactKey]:
        """Return the artifacts that are pinned on this node."""
        return [key for key, _ in self._m.flags.entries_of(PINNED)]

    # --- members ------------------------------------------------------------------------------------

    def contacts(self) -> Contacts:
        """Return from whom this node has learned what exists, since the start."""
        m = self._m
        return Contacts(
            has_read_bucket=m.rules.settings.bucket is not None and m.bucket.has_loaded(),
            has_compared=m.anti_entropy.exchanges > 0,
            is_settled=not self.is_comparing(),
            may_be_founder=m.signer.certificate.grant is None and m.membership.seeds_answered(),
            abilities={other.peer: other.facts.abilities for other in self.members() if other.peer != m.me},
            in_step=m.anti_entropy.in_step(),
        )

    def is_comparing(self) -> bool:
        """Return whether a comparison of catalogs is running, or its records are not all admitted."""
        return not self._m.anti_entropy.is_settled() or bool(self._m.admission.waiting())

    def is_learning_catalog(self) -> bool:
        """Return whether records may be on their way from a member or the bucket."""
        return (self.is_comparing() and len(self.alive()) > 1) or self.is_bucket_loading()

    def awaits_first_exchange(self) -> bool:
        """Return whether this new data folder signs nothing yet, since it may learn of earlier records."""
        return not self._m.authorship.ready

    def may_be_outdated(self) -> bool:
        """Return whether this node remembers members, but has heard no member or bucket since its start."""
        contacts = self.contacts()
        if contacts.has_compared or contacts.has_read_bucket:
            return False
        return not self._m.remembered.is_empty()

    def join_failed(self) -> bool:
        """Return whether every seed and every remembered member was dialled in vain."""
        return self._m.membership.seeds_failed() and self._m.remembered.all_failed()

    def is_gone_for_good(self, name: str, now: float) -> bool:
        """Return whether a node is down, and was drained, is ephemeral, or has been away for too long."""
        m = self._m
        peer = self.peer_named(name)
        if peer is not None and m.is_alive(peer):
            return False
        if peer is not None and not m.absent_holders.may_return(peer):
            return True
        gone_since = NEVER if peer is None else m.membership.gone_since(peer)
        absent_since = m.started_at if gone_since == NEVER else gone_since
        return now > absent_since + m.rules.settings.repair_after_seconds

    def may_read_kind(self, peer: PeerId, kind: str) -> bool:
        """Return whether a node's certificate lets it read any artifact of a kind."""
        reader = self._m.rules.reader(peer)
        return reader is None or reader.may_read_kind(kind)

    def has_inbox(self, peer: PeerId, kind: str) -> bool:
        """Return whether a member has a rule with `once` for a kind that it may read."""
        candidate = self._m.rules.candidate(peer)
        if candidate is None or inbox_filter(candidate.filters, kind) is None:
            return False
        return candidate.reader is None or candidate.reader.may_read_kind(kind)

    def long_gone_members(self, now: float) -> set[str]:
        """Return the members that died or left over an hour ago. Refused ones wait for their upgrade."""
        gone_since = self._m.membership.gone_since
        names = {member.name for member in self.members() if gone_since(member.peer) + _LONG_GONE < now}
        return names - {member.name for member in self.refused_members()}

    def token_expiry(self, token: str) -> int:
        """Return when a token ends, in Unix seconds; 0 if no node is known to have used it."""
        for certificate in self._m.catalog.certificates():
            if certificate.grant and certificate.grant.token == token:
                return self._m.extensions.extended(certificate).not_after
        return 0

    def retirement_orders(self) -> list[NodeCertificate]:
        """Return the authority's orders that retire a node or revoke a token."""
        return [certificate for certificate in self._m.catalog.certificates() if certificate.retires]

    def renewals(self) -> Renewals | None:
        """Return the authority's latest list of renewed tokens, if there is one."""
        return self._m.extensions.renewals

    # --- the catalog --------------------------------------------------------------------------------

    def catalog_root(self) -> bytes:
        """Return the digest of the sets that every catalog has; `added_root` gives the others."""
        return self._m.catalog.root

    def winning_version_at(self, slot: Slot) -> Record | None:
        """Return the version that counts for a name, which `wait` aims at."""
        return self._m.choice.winning_version(self._m.choice.listed(slot))

    def artifacts_affected_by_retiring(self, name: str) -> list[ArtifactKey] | None:
        """Return the artifacts to check again after a node or token was retired, or `_ANY_ARTIFACT` (None).

        Usually those are its own. But a trainer's rotation or rename may have hidden other authors' versions,
        which now count again.
        """
        catalog = self._m.catalog
        nodes = catalog.nodes_of(name)
        if catalog.may_hide_others(set(nodes)):
            return _ANY_ARTIFACT
        keys: list[ArtifactKey] = []
        for node in nodes:
            keys += [record.key for record in catalog.authored(node).values()]
        return keys

    def has_unsent_tombstones(self) -> bool:
        """Return whether a record that ends a name may still await its signature, gossip or upload."""
        m = self._m
        return m.authorship.is_signing() or m.rumors.has_unsent_tombstone() or m.bucket.is_ending()

    def expired_until(self) -> int:
        """Return the Unix time up to which lifetimes have ended, as far as members confirm our clock."""
        return self._m.catalog.expired_until

    def is_restorable(self, key: ArtifactKey) -> bool:
        """Return whether this is an expired artifact of ours, which a pin brings back from its file."""
        newest = self.record(key)
        if key.origin != self._m.name or newest is None:
            return False
        return self.unlisted(newest) is Unlisted.EXPIRED

    # --- copies in the cluster ----------------------------------------------------------------------

    def is_held_elsewhere(self, record: Record) -> bool:
        """Return whether a staying member or the bucket is known to have this version's data."""
        return bool(self._m.guard.other_holders(record) or self._m.placement.bucket_evidence(record))

    def has_copy_that_outlasts_us(self, record: Record) -> bool:
        """Return whether the bucket has a version, or a staying member that is linked and not suspected."""
        m = self._m
        reachable = (
            peer
            for peer in m.guard.other_holders(record)
            if m.dialing.linked(peer) and not m.membership.suspected(peer)
        )
        holders = m.placement.staying_members(reachable)
        return are_enough(Purpose.STOP, m.placement.copies_with_bucket(record, holders))

    def holders_of_all(self, records: Iterable[Record]) -> list[str]:
        """Return the other nodes, and the bucket, that each have all these versions or later ones."""
        holder_sets = [set(self.receipt(record).holders) for record in records]
        if not holder_sets:
            return []
        return sorted(set.intersection(*holder_sets))

    def earlier_files_elsewhere(self, key: ArtifactKey) -> set[bytes]:
        """Return the entries of the versions from before a name was recreated, which only others hold."""
        m = self._m
        newest = m.catalog.get(key)
        if newest is None:
            return set()
        first_valid_sequence = newest.attrs.since + 1  # Earlier versions were withdrawn, or have expired.
        first_of_present_file = epoch_start(newest)
        earlier_sequences = range(first_valid_sequence, first_of_present_file)
        held_by_others: set[bytes] = set()
        for entry, holders in m.replica_map.versions_of(key.hash).items():
            sequence, _root = version_of(entry)
            if sequence in earlier_sequences and m.placement.live_peers(holders):
                held_by_others.add(entry)
        held_here = [entry_of(record) for record in m.versions.claimed_versions(key)]
        return held_by_others.difference(held_here)

    def living_holders(self, record: Record) -> list[PeerId]:
        """Return the other living members that hold exactly this version."""
        return list(self._m.placement.live_peers(self._m.replica_map.holders(record)))

    def offload_plan(self, key: ArtifactKey, copies: int, force: bool) -> list[str]:
        """Return who could verify a copy for `offload`. Raises `OperationFailed` if the file must stay."""
        return offload.plan(self._m, key, copies, force)

    def is_lost(self, record: Record) -> bool:
        """Return whether no living member has a version, and the bucket, even a failing one, lists none."""
        return self.winning_version([record]) is None and not self._m.placement.bucket_evidence(record)

    def fallbacks(self) -> Mapping[ArtifactKey, Record | None]:
        """Return the artifacts whose newest version is lost, each with the version that survives, if any."""
        return self._m.placement.fallbacks

    def under_replicated(self, now: float) -> list[UnderReplicated]:
        """Return the under-replicated versions that this peer repairs, the most endangered first."""
        return [*self._m.repair.under_replicated(now), *self._m.older_version_repair.under_replicated()]

    def shortage(self, now: float) -> Shortage:
        """Return a summary of `under_replicated`, which is cheap even if every artifact lacks a copy."""
        of_newest = self._m.repair.shortage(now)
        older_versions = self._m.older_version_repair.under_replicated()
        ages = [of_newest.oldest, *(short.age for short in older_versions)]
        worst = [*of_newest.worst, *older_versions]
        return Shortage(of_newest.artifacts + len(older_versions), max(ages), worst[:MAX_WORST])

    # --- progress and problems ----------------------------------------------------------------------

    def missing_version_count(self) -> int:
        """Return how many wanted versions are not complete here."""
        return self._m.transfer.progress.missing() + self._m.older_version_repair.queued_count()

    def pending_offer_count(self) -> int:
        """Return how many offers wait for nodes that are offline."""
        return len(self._m.pending_offers)

    def sync_progress(self, ticket: int) -> SyncProgress | None:
        """Return the progress of a sync, or None if it has ended."""
        return self._m.requests.progress(ticket, self._views.arrived)

    def overview(self, now: float) -> Overview:
        """Return the state of the cluster, from the latest status reports."""
        m = self._m
        in_doubt = m.lost_versions.authors_in_doubt()
        is_waiting = bool(m.lost_versions.authors_being_checked() or m.awaited_versions.all(now))
        members, long_gone = self.shown_members(now), self.long_gone_members(now)
        return overview(members, m.reports, now, in_doubt, long_gone, is_waiting=is_waiting)

    def run(self, now: float, *, of_all: bool) -> dict[str, list[dict[str, Any]]]:
        """Return `checkpoints` and `readers`. With `of_all`, the readers of all recent reports."""
        m = self._m
        living = {member.peer: member.name for member in self.members() if member.is_live}
        readers = {m.name: m.reports.readers}
        for peer, report in m.reports.known(now).items() if of_all else ():
            if peer in living:
                readers[living[peer]] = tuple(starmap(Reader, report.readers))
        return m.checkpoints.run_to_json(readers, set(living.values()), self.wall(now))

    def shown_members(self, now: float) -> list[Member]:
        """Return `recent_members` and `unseen_members`, for people."""
        return [*self.recent_members(now), *self.unseen_members(now)]

    def unseen_members(self, now: float) -> list[Member]:
        """Return the members from before our start of which we have heard nothing since."""

        def name_of(peer: PeerId) -> str:
            certificate = self._m.valid_certificate(peer)
            return "" if certificate is None else certificate.name

        return self._m.remembered.unseen(name_of, now)

    def problems(self, now: float) -> list[Problem]:
        """Return the problems that the state machines know of."""
        m = self._m
        return [
            *on_certificates.problems(m),
            *(
                too_old(member.name, member.facts.host, member.facts.software)
                for member in self.refused_members()
            ),
            *m.explainer.problems(now),
            *m.quotas.problems(),
            *m.token_admission.problems(self._tokens_in_use),
            *m.leases.problems(self.alive(), lambda name: self._is_down(name, now), now),
            *m.repair.problems(now),
            *m.absent_holders.problems(now),
            *m.drain.problems(now),
            *m.eviction.problems(),
            *m.eviction.notes(now),
            *m.growing.notes(),
            *m.growing.excess(m.keep, now),
            *m.backups.problems(),
            *m.extraction.problems(),
            *m.hidden_deletions.problems(),
            *m.delivery_needs.problems(),
            *m.retention_rules.problems(now),
            *m.expiry.problems(now),
            *m.authorship.problems(),
            *m.authorship.models_gone_back(now),
        ]

    def _is_down(self, name: str, now: float) -> bool:
        """Return whether a node is not live. One that we have not met since our start gets time to answer."""
        peer = self.peer_named(name)
        if peer is None:
            return now >= self._m.started_at + HEAD_START_IN_COMPANY
        return not self._m.membership.is_live(peer)

    def _tokens_in_use(self) -> set[str]:
        """Return the tokens with which the living members have joined."""
        tokens: set[str] = set()
        for peer in self.alive():
            certificate = self.certificate(peer)
            if certificate is not None and certificate.grant:
                tokens.add(certificate.grant.token)
        return tokens

    # --- links and relays -------------------------------------------------------------------------

    def dial_backs(self) -> list[DialBackResults]:
        """Return the answers to the current dial-back test so far."""
        return self._m.reachability.results

    def max_streams(self, peer: PeerId) -> int:
        """Return a member's limit of bulk connections; 1 for an unknown member."""
        member = self.member(peer)
        if member is None:
            return 1
        return max_streams(member.facts.abilities)

    def is_relay(self, peer: PeerId) -> bool:
        """Return whether a member is alive and acts as a relay for others."""
        member = self.member(peer)
        if member is None or not self.can_use_relay(peer):
            return False
        return LEAF not in member.facts.abilities

    def seconds_until_may_relay(self, now: float) -> float:
        """Return the seconds until we may relay more traffic; `NEVER` if the budget is used up."""
        return max(self._m.forwarding.ready(now), self.seconds_until_may_send(now))

    def forwarded_today(self) -> int:
        """Return the bytes that we have relayed today."""
        return self._m.forwarding.today
