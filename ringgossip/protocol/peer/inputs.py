"""`PeerCore` and its inputs: everything that can change the state of a peer.

An input returns a list of effects; `protocol/core.py` describes both. The few that cannot cause an effect
return None. Nothing here raises because of what another peer sent: a protocol violation becomes a counter and
an event.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

from ringgossip._base.disk_use import DiskUse
from ringgossip._base.passes import SMALL_BYTES, rest_after
from ringgossip.content.folders import Gaps
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.errors import OperationFailed, PeerMisbehaved, UsageError
from ringgossip.events import SIGNALS, BulkConnectionFailed, GossipKeysRefused, Signal
from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.extension import Extension
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.pointer_rules import FolderRules, IsThere
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.core import (
    BY_BULK,
    LINK,
    Cause,
    Choose,
    Draft,
    Effect,
    Emit,
    GameId,
    LinkId,
    NeedLink,
    Out,
    PersistCertificate,
    RandomSource,
    RemoveCopy,
    Restored,
    RouteFailed,
    RouteWorked,
    Send,
    Signer,
    Source,
)
from ringgossip.protocol.interfaces.games import ExtractJob
from ringgossip.protocol.membership.node_metadata import MemberMetadata, NodeMetadata
from ringgossip.protocol.peer import (
    dispatch,
    on_bucket,
    on_certificates,
    on_copies,
    on_links,
    on_members,
    on_own_records,
    on_records,
)
from ringgossip.protocol.peer.capabilities import Capabilities
from ringgossip.protocol.peer.dispatch import finish
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.queries import Queries
from ringgossip.protocol.peer.schedule import ALL, TRANSFERS
from ringgossip.protocol.peer.verbs.table import TASKS
from ringgossip.protocol.requests.answers import Request, SyncRequest
from ringgossip.protocol.settings import ProtocolSettings, RuleSettings
from ringgossip.protocol.status.reports import Reader
from ringgossip.wire.messages import Message, SignalForwarded


class PeerCore:
    """The inputs through which a driver runs the state machines of one peer."""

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
        """`choose` picks the gossip partners, for experiments. Anti-entropy still repairs what it misses."""
        # Only this package and its tests use `machines`; `tests/test_architecture.py` enforces that.
        self.machines = Machines(
            cluster=cluster, signer=signer, facts=facts, seeds=seeds, settings=settings, boot=boot,
            nonce=nonce, restored=restored, rng=rng, now=now, capabilities=capabilities, choose=choose,
        )  # fmt: skip
        self.query = Queries(self.machines)
        self.me = self.machines.me
        self.name = self.machines.name
        self.counters = self.machines.counters

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> list[Effect]:
        """Run the timers that are due."""
        m = self.machines
        m.membership.measure_lag(now)
        if m.tasks.next_wakeup() <= now:
            effects = finish(m, m.tasks.wake(now), now)
            # Only events are news to the tasks; their other effects must not resume them for ever.
            m.tasks.changed = any(type(effect) is Emit for effect in effects)
            return effects
        due, scope = m.schedule.to_wake(now)
        effects = []
        # Each timer is finished before the next one runs. One timer may cancel a download that another would
        # announce to neighbours. Finished together, they would send the cancellation before the announcement,
        # and the neighbours would keep their copies for a download that no longer exists.
        for machine in due:
            effects += finish(m, machine.wake(now), now, scope)
        out: Out = []
        if scope is ALL:
            out += on_copies.drop_superseded(m, now)
            out += on_records.resume_publishing(m, now)
        return effects + finish(m, out, now, scope)

    def next_wakeup(self) -> float:
        """Return when `wake` must be called at the latest."""
        return self.machines.schedule.next_wakeup()

    # --- this node --------------------------------------------------------------------------------

    def start(self, now: float) -> list[Effect]:
        """Join the cluster, and start downloading the wanted versions that we lack."""
        m = self.machines
        m.retention_rules.schedule_pass(None, now)
        m.bucket.start(now)
        m.batches.start(now)
        m.older_version_repair.schedule_round(now)
        out: Out = []
        revocation = m.catalog.revocation(m.signer.certificate)
        if revocation is not None:
            out += on_certificates.on_own_revocation(m, revocation)
        out.append(PersistCertificate(m.signer.certificate.der))
        out += m.membership.start(now)
        m.lost_versions.schedule_full_scan(now)
        out += self._scan_restored_catalog(now)
        return finish(m, out, now)

    def _scan_restored_catalog(self, now: float) -> Out:
        """Start the downloads that need not wait for the first rescan, and have ended records archived."""
        m = self.machines
        out: Out = []
        pause_between_passes = rest_after(len(m.catalog))
        is_large_catalog = pause_between_passes > 0
        for record in m.catalog.records():
            if m.catalog.unlisted(record):
                m.archiving.schedule_check(record, now)
                continue
            # Many small files would delay our first answer. The first rescan finds them, in batches.
            can_wait = is_large_catalog and record.size <= SMALL_BYTES and not KINDS[record.kind].essential
            if can_wait or m.wants.holds_enough(record, now):
                continue
            if m.demand.is_backup_copy(record) and not m.demand.is_requested(record):
                continue  # Backup holders are chosen by the rescan that follows once membership has settled.
            if m.wants.wants_now(record, now):
                out += m.transfer.want(record, now)
        return out

    def leave(self, now: float) -> list[Effect]:
        """Announce that this node is leaving. The driver stops soon afterwards."""
        m = self.machines
        out = m.rumors.broadcast_own()  # Of several records in a row, only the first was sent at once.
        out += m.replica_map.send_updates(now)  # Repair waits for us only if our copies are known.
        out += m.remembered.store(now)
        out += m.membership.leave(now)
        out += m.serving.account.close()
        return finish(m, out, now)

    def set_seeds(self, source: str, addresses: Iterable[Address], now: float) -> list[Effect]:
        """Replace the seeds that `source` supplies, and dial the new ones. Call it only after `start`."""
        m = self.machines
        return finish(m, m.membership.set_seeds(source, addresses, now), now)

    def change_metadata(self, facts: MemberMetadata, now: float) -> list[Effect]:
        """Update this node's metadata, and re-evaluate the policy."""
        m = self.machines
        old_metadata = m.rules.facts()
        m.rules.change_metadata(facts)
        return finish(m, on_members.advertise_if_changed(m, old_metadata, now), now)

    def change_rules(self, settings: RuleSettings, now: float) -> list[Effect]:
        """Apply a reloaded configuration. With `keep:`, call `delivery_checked` for every path again."""
        m = self.machines
        m.delivery_needs.clear()
        old_metadata = m.rules.facts()
        old_keep = m.rules.settings.keep
        out = m.rules.change_settings(settings, now)
        if settings.keep != old_keep:
            m.eviction.on_keep_reloaded(now)
        m.keep.tick(now)
        m.retention_rules.schedule_pass(None, now)
        m.trash.on_limits_changed(now)
        out += m.serving.set_limits(settings.bandwidth.send_bytes_per_second, settings.budget, now)
        m.forwarding.change(settings.forward, now)
        out += m.transfer.set_limits(settings.bandwidth.receive_bytes_per_second, now)
        out += on_members.advertise_if_changed(m, old_metadata, now)
        return finish(m, out, now)

    def delivery_checked(
        self,
        folder: FolderRules,
        slot: Slot,
        has: DeliveredPath | None,
        links: bool,
        is_there: IsThere,
        now: float,
    ) -> list[Effect]:
        """Note what a path of `deliver:` holds after each attempt to update it. Needed only with `keep:`."""
        m = self.machines
        return finish(m, m.delivery_needs.on_path_checked(folder, slot, has, links, is_there, now), now)

    def fetch_earlier(self, record: Record, now: float) -> list[Effect]:
        """Download a verified earlier version and keep it, unless this node has removed it before."""
        m = self.machines
        out: Out = []
        if m.older_version_repair.wants(record) and m.demand.may_receive(record):
            out += m.older_version_repair.fetch(record, now)
        return finish(m, out, now)

    def give_up_versions(self, records: Iterable[Record]) -> None:
        """Let `wait` accept older versions, although the holders of these may yet return."""
        self.machines.awaited_versions.give_up(records)

    def retain(self, record: Record, *, is_retained: bool) -> None:
        """Keep a version whatever would remove it, or end that. Calls nest."""
        if is_retained:
            self.machines.versions.retain(record)
        else:
            self.machines.versions.release(record)

    def day_changed(self, day: int, now: float) -> list[Effect]:
        """Set the current day, in days since 1970-01-01, which resets the byte budgets."""
        m = self.machines
        m.forwarding.day_changed(day)
        return finish(m, m.serving.account.day_changed(day), now)

    def clock_read(self, wall: float, now: float) -> list[Effect]:
        """Take a wall-clock reading in Unix seconds, and check certificates and artifacts for expiry."""
        m = self.machines
        m.reports.count_traffic(now)
        out = m.leases.clock_read(wall, m.membership.alive(), m.dialing.peers(), now)
        out += m.membership.clock_read(int(wall), now)
        out += m.clock.read(wall, now)
        m.remembered.clock_read(now)
        m.keep.tick(now)
        out += m.expiry.on_clock_changed(now)
        return finish(m, out, now)

    def history_packed(self, sizes: Mapping[Record, int], now: float) -> list[Effect]:
        """Take the bytes on disk of all versions that the store keeps as deltas."""
        self.machines.trash.on_packed(sizes, now)
        return finish(self.machines, [], now)

    def disk_changed(self, disk: DiskUse | None, now: float) -> list[Effect]:
        """Apply a new disk usage reading; None means unknown."""
        m = self.machines
        old_metadata = m.rules.facts()
        old_disk = m.rules.disk
        m.trash.on_disk_measured(disk, now)
        new_disk = m.trash.disk_without_trash(disk)  # The policy counts the trash as free space.
        out = m.rules.on_disk_measured(new_disk, now)
        m.undo.on_disk_measured(now)
        m.eviction.on_disk_measured(now)
        out += m.backups.on_disk_measured(now)
        for record in m.growing.on_disk_measured():
            out += m.flags.forget_eviction(record.key)
            if m.wants.wants_now(record, now):
                out += m.transfer.want(record, now)
        if new_disk is not None and old_disk is not None:
            freed_bytes = new_disk.free - old_disk.free
            if freed_bytes > 0:
                out += m.transfer.retry(now, fitting=freed_bytes)
        out += on_members.advertise_if_changed(m, old_metadata, now)
        return finish(m, out, now)

    def acquaint(self, metas: tuple[NodeMetadata, ...], now: float) -> None:
        """Load these members as alive without a join, for simulations that start with a formed cluster."""
        m = self.machines
        m.membership.acquaint(metas)
        m.anti_entropy.acquainted(now)
        m.membership.catalog_changed()
        m.rules.on_members_changed(now)

    def preload_certificates(self, source: PeerCore | Iterable[NodeCertificate]) -> None:
        """Before `acquaint`, load the members' certificates, or share another core's to save memory."""
        m = self.machines
        if isinstance(source, PeerCore):
            m.catalog.share_certificates(source.machines.catalog)
        else:
            for certificate in source:
                m.catalog.add_certificate(certificate)

    def report(self, problems: Iterable[Problem], figures: Mapping[str, int]) -> None:
        """Set the problems and figures that our status report shows to operators."""
        self.machines.reports.describe(problems, figures)

    def report_readers(self, readers: Iterable[Reader]) -> None:
        """Set what our status report says of the checkpoints in our delivery folders."""
        self.machines.reports.describe_readers(readers)

    def backdate(self, record: Record, since: float) -> None:
        """Set when a shared file first had the changes that we published as `record`, for the lag."""
        self.machines.unsent_versions.backdate(record, since)

    def collector_read(self, records: Iterable[Record]) -> None:
        """Set the versions that the local collector has read; `keep:` evicts no other listed database."""
        self.machines.guard.on_collector_read(records)

    # --- user requests ----------------------------------------------------------------------------

    def request(self, ticket: int, request: Request, now: float) -> list[Effect]:
        """Start a request of `protocol/requests/answers.py`; `Answered` ends it. `ticket` is positive."""
        m = self.machines
        create_task = TASKS[type(request)]
        m.tasks.start(ticket, create_task(m, ticket, request), now)
        return self.wake(now)

    def cancel(self, ticket: int) -> None:
        """Stop tracking a request. The transfers and offers that it started continue."""
        self.machines.tasks.cancel(ticket)

    def copy_checked(self, ticket: int, intact: bool | OperationFailed, now: float) -> list[Effect]:
        """Handle the result of `CheckCopy`."""
        self.machines.tasks.resume(ticket, intact, now)
        return self.wake(now)

    def games_compared(self, missing: GameId | None, problem: str, now: float) -> list[Effect]:
        """Handle the result of `CompareGames`."""
        m = self.machines
        return finish(m, m.predecessors.on_games_compared(missing, problem, now), now)

    def begin_extraction(
        self, has_file: Callable[[Record], bool], reserved: int, now: float
    ) -> ExtractJob | None:
        """Return the predecessor to extract next, if any. Then call `extracted` or `extraction_failed`."""
        return self.machines.extraction.begin(has_file, reserved, now)

    def extracted(self, job: ExtractJob, extract: Record | None, now: float) -> list[Effect]:
        """Remove a predecessor whose extract is published; None: its successor has all its rows."""
        return finish(self.machines, self.machines.extraction.on_job_succeeded(job, extract, now), now)

    def extraction_failed(self, job: ExtractJob, reason: str, now: float, *, is_final: bool) -> None:
        """Keep a predecessor whole, and report why."""
        self.machines.extraction.on_job_failed(job, reason, now, is_final=is_final)

    def end_outdated_extracts(self, now: float) -> list[Effect]:
        """End those of our extracts whose source has ended."""
        return finish(self.machines, self.machines.extraction.end_outdated_extracts(now), now)

    def need_copies(self, record: Record, copies: int, tried: dict[PeerId, None], now: float) -> list[Effect]:
        """Offer our version to more nodes for a caller that awaits `copies`; `tried` tracks those asked."""
        m = self.machines
        out = m.announcing.notify_all(record.key)
        out += m.offering.offer_to_skipped(record, copies, tried)
        return finish(m, out, now)

    def bucket_done(self, ticket: int, result: object, now: float) -> list[Effect]:
        """Handle the result of `UseBucket`."""
        m = self.machines
        effects = finish(m, on_bucket.on_job_done(m, ticket, result, now), now)
        return effects + finish(m, m.drain.wake(now), now)  # The copies are counted by now.

    def copy_verified(self, record: Record, intact: bool, now: float) -> list[Effect]:
        """Handle the result of `VerifyCopy`."""
        m = self.machines
        return finish(m, m.verification.on_copy_hashed(record, intact, now), now)

    def poll_reports(self, now: float) -> list[Effect]:
        """Poll the other members for status reports, for the cluster overview."""
        m = self.machines
        return finish(m, m.reports.poll(now), now)

    def sync(self, ticket: int, asked: SyncRequest, now: float) -> list[Effect]:
        """Start copying artifacts to nodes; `SyncAnswered` reports each outcome."""
        m = self.machines
        return finish(m, m.requests.sync(ticket, asked, now), now)

    def cancel_sync(self, ticket: int) -> None:
        """Stop tracking a sync. The transfers and offers that it started continue."""
        m = self.machines
        m.requests.cancel(ticket)
        m.schedule.touch(ALL)

    def drain(
        self,
        ticket: int,
        seconds: float,
        now: float,
        awaits_more: bool = False,
        is_stop: bool = False,
        is_brief: bool = False,
        is_last: bool = False,
    ) -> list[Effect]:
        """Replicate our data for up to `seconds`; `DrainAnswered` lists what still lacks copies.

        `awaits_more` keeps the drain open while the driver publishes. It then repeats the call without it.
        See `replicas/redundancy/drain.py` for `is_stop` and `is_brief`. After a stop the others await this
        node, unless `is_last` says that its machine may not return.
        """
        m = self.machines
        m.announcing.check_now(now)
        out = m.drain.set_leaving(True, now, will_return=is_stop and not is_last)
        out += m.bucket.drain(now, is_brief)
        out += m.drain.begin(ticket, seconds, now, awaits_more, is_stop, is_brief)
        return finish(m, out, now)

    def drain_relies_on(self, originals: Iterable[Record], now: float) -> list[Effect]:
        """Have the running drain confirm these other authors' versions; see `query.is_original_confirmed`."""
        self.machines.drain.rely_on(originals, now)
        return finish(self.machines, [], now)

    def signal(self, event: Signal, now: float) -> list[Effect]:
        """Handle an application's signal about a node, and forward it to that node."""
        m = self.machines
        out = on_members.on_signal(m, event, now)
        if event.node_id == self.name:
            return finish(m, out, now)
        peer = m.membership.peer_named(event.node_id)
        if peer is not None:
            signal_name = next(name for name, kind in SIGNALS.items() if type(event) is kind)
            out += m.unsent_messages.say(peer, SignalForwarded(signal_name, event.node_id, event.config_key))
        return finish(m, out, now)

    # --- links ------------------------------------------------------------------------------------

    def link_opened(
        self,
        link: LinkId,
        peer: PeerId,
        certificate: NodeCertificate,
        address: Address,
        dialled: bool,
        now: float,
    ) -> list[Effect]:
        """Handle a newly opened, mutually authenticated link."""
        m = self.machines
        return finish(m, on_links.on_link_opened(m, link, peer, certificate, address, dialled, now), now)

    def link_broken(self, link: LinkId, reason: str, now: float) -> list[Effect]:
        """Handle a link that closed or broke."""
        m = self.machines
        m.links_on_hold.pop(link, None)
        peer = m.dialing.link_broken(link, now)
        if peer is None:
            return finish(m, [], now)
        return finish(m, on_members.on_link_gone(m, peer, now), now)

    def dial_failed(self, address: Address, peer: PeerId | None, reason: str, now: float) -> list[Effect]:
        """Handle a dial that got no answer or reached the wrong peer."""
        m = self.machines
        out = m.dialing.dial_failed(address, peer, reason, now)
        if peer is None:
            out += m.remembered.dial_failed(address)
        out += m.membership.dial_failed(address, peer, now)
        return finish(m, out, now)

    def ask_reachability(self, again: bool, now: float) -> list[Effect]:
        """Start a dial-back test or, with `again`, resend its missing echoes; see `reachability.py`."""
        m = self.machines
        if again:
            return finish(m, m.reachability.ask_again(), now)
        return finish(m, m.reachability.ask(), now)

    def dialled_back(self, peer: PeerId, request: int, reason: str, clock: int, now: float) -> list[Effect]:
        """Handle the result of a dial-back that `peer` requested; `reason` is empty on success."""
        m = self.machines
        return finish(m, m.reachability.dialled_back(peer, request, reason, clock), now)

    def may_open_bulk(self, peer: PeerId, now: float) -> bool:
        """Return whether to try a bulk connection to this peer. True counts as its breaker's trial."""
        m = self.machines
        if now < m.breakers.held_until(peer, BY_BULK, now):
            return False
        m.breakers.tried(peer, BY_BULK, now)
        m.schedule.touch(TRANSFERS)
        return True

    def link_measured(self, peer: PeerId, rtt: float, now: float) -> None:
        """Record the round-trip time of a peer's current link, in seconds."""
        m = self.machines
        source = m.transfer.scheduler.sources.get(peer)
        if source is not None:
            source.rtt = rtt
        m.serving.link_measured(peer, rtt)

    def forwarded(self, length: int, now: float) -> list[Effect]:
        """Charge `length` relayed bytes to both the relay budget and the send budget."""
        self.machines.forwarding.passed(length, now)
        return self.sent(length, now)

    def sent(self, length: int, now: float) -> list[Effect]:
        """Charge `length` bytes of non-chunk traffic to the send budget."""
        m = self.machines
        return finish(m, m.serving.sent(length, now), now)

    def bulk_opened(self, peer: PeerId, now: float) -> list[Effect]:
        """Record that a bulk connection has carried chunks for a while, which closes its breaker."""
        return finish(self.machines, [RouteWorked(peer, BY_BULK)], now)

    def bulk_failed(self, peer: PeerId, reason: str, in_use: bool, now: float) -> list[Effect]:
        """Handle a bulk connection that failed to open or broke while `in_use`; chunks use the link."""
        m = self.machines
        out: Out = []
        if not m.breakers.has_failures(peer, BY_BULK):
            out.append(Emit(BulkConnectionFailed(m.membership.name_of(peer), reason)))
        out.append(RouteFailed(peer, BY_BULK, reason, in_use))
        return finish(m, out, now)

    # --- messages ---------------------------------------------------------------------------------

    def receive(self, message: Message, sender: PeerId, source: Source, now: float) -> list[Effect]:
        """Handle a message from a verified member."""
        return dispatch.receive(self.machines, message, sender, source, now)

    def send_or_dial(self, peer: PeerId, message: Message, now: float) -> list[Effect]:
        """Send a message of the driver's. Without a link, dial instead; the caller then sends it again."""
        m = self.machines
        return finish(m, [Send(peer, message, LINK) if m.dialing.linked(peer) else NeedLink(peer)], now)

    # --- refusals and protocol violations ---------------------------------------------------------

    def packet_refused(self, address: str, reason: str, now: float) -> list[Effect]:
        """Record that a datagram or connection from an unauthenticated peer was refused."""
        m = self.machines
        m.count("strangers_refused")
        return finish(m, m.refusal_summary.refused(address, reason, now), now)

    def outsider_refused(self, address: str, reason: str, now: float) -> list[Effect]:
        """Record the refusal of a non-member that we dialled, or that was a member until recently."""
        m = self.machines
        return finish(m, on_links.on_outsider_refused(m, address, reason, now), now)

    def keys_refused(self, address: str, name: str, reason: str, now: float) -> list[Effect]:
        """Report that a member that we dialled accepts none of our gossip keys."""
        m = self.machines
        m.count("strangers_refused")
        if m.remembered.is_guess(address) and m.catalog.newest(name) is None:
            return []  # Another cluster has taken over the address of a former member.
        event = GossipKeysRefused(name, address, reason)
        return finish(m, m.event_throttle.emit(name, event, now), now)

    def misbehaved(self, sender: PeerId, reason: str, now: float) -> list[Effect]:
        """Count a member's protocol violation, and emit a rate-limited event."""
        m = self.machines
        return finish(m, on_members.on_protocol_violation(m, sender, reason, now), now)

    # --- records ----------------------------------------------------------------------------------

    def records_verified(self, batch: int, reasons: tuple[str | None, ...], now: float) -> list[Effect]:
        """Handle the result of `VerifyRecords`."""
        m = self.machines
        return finish(m, on_records.on_records_verified(m, batch, reasons, now), now)

    def publish(self, draft: Draft, now: float) -> list[Effect]:
        """Publish content that the store has prepared; `Published` or `PublishRefused` answers."""
        m = self.machines
        out: Out = []
        if m.bucket.is_loading():
            out += m.bucket.prioritise_name(draft.kind, draft.name, now)
        if not draft.scanned:  # A scan may have published the same content just before.
            out += m.announcing.notify_all(ArtifactKey(draft.kind, m.name, draft.name))
        out += m.authorship.publish(draft, now)
        return finish(m, out, now)

    def preview_of(self, draft: Draft, now: float) -> Record:
        """Return the unsigned record for `offer_preview`. Raises `UsageError`."""
        return self.machines.previews.record_of(draft, now)

    def offer_preview(self, preview: Record, now: float) -> list[Effect]:
        """Let readers download content that the store has prepared, before it is published."""
        return finish(self.machines, self.machines.previews.offer(preview), now)

    def end_preview(self, preview: Record, now: float) -> list[Effect]:
        """Undo `offer_preview`, whether or not its content was published."""
        return finish(self.machines, self.machines.previews.end(preview, now), now)

    def withdraw(
        self, ticket: int, key: ArtifactKey, now: float, renamed: bool = False, up_to: int | None = None
    ) -> list[Effect]:
        """Withdraw one of our artifacts; `Published` (with the withdrawal) or `PublishRefused` answers.

        With `up_to`, withdraw only its older versions, up to that sequence.
        """
        m = self.machines
        if up_to is not None:
            return finish(m, m.authorship.end_older(ticket, key, up_to, now), now)
        history_from = 0  # the first sequence that holders may keep in their trash; 0 for none
        if renamed:  # The old name keeps its history.
            newest = m.catalog.get(key)
            if newest is not None:
                history_from = newest.attrs.history_from
        attrs = VersionAttributes(renamed=renamed, history_from=history_from)
        return finish(m, m.authorship.withdraw(ticket, key, now, attrs), now)

    def mark_renamed(self, record: Record, now: float) -> list[Effect]:
        """End the deliveries of a name that stays listed, unless `record` is outdated. Nothing answers."""
        m = self.machines
        return finish(m, m.authorship.mark_renamed(record, now), now)

    def expire(self, record: Record, attrs: VersionAttributes, now: float) -> list[Effect]:
        """End a name that a mirror has given up, unless `record` is outdated. Nothing answers."""
        m = self.machines
        return finish(m, m.retention_rules.expire(record, attrs, now), now)

    def pin(self, ticket: int, key: ArtifactKey, pinned: bool, now: float) -> list[Effect]:
        """Set or clear a pin; `Published` or `PublishRefused` answers. An author signs it for all nodes."""
        m = self.machines
        return finish(m, on_own_records.pin(m, ticket, key, pinned, now), now)

    def order(self, der: bytes, now: float) -> tuple[NodeCertificate, list[Effect]]:
        """Apply the authority's order to retire a name. The order spreads like a certificate.

        Raise `UsageError` if it is not a retirement order from our cluster's authority.
        """
        m = self.machines
        try:
            order = m.signer.read_certificate(der)
        except PeerMisbehaved as error:
            raise UsageError(f"this is not an order of the cluster's authority: {error}") from None
        if not order.retires:
            raise UsageError(f"this is a certificate of {order.name}, not a retirement order")
        return order, finish(m, on_certificates.store_certificate(m, order, now), now)

    def new_gossip_key(self, order: bytes, now: float) -> list[Effect]:
        """Start a gossip key rotation.

        Raise `UsageError` if the order is not from our cluster's authority.
        """
        m = self.machines
        try:
            out = m.key_rotation.ordered(order, None, now)
        except PeerMisbehaved as error:
            raise UsageError(str(error)) from None
        return finish(m, out, now)

    def extend(self, order: bytes, now: float) -> tuple[Extension, list[Effect]]:
        """Apply and spread the authority's order to extend a token.

        Raise `UsageError` if the order is not from our cluster's authority, or if the token was revoked.
        """
        m = self.machines
        try:
            extension = m.signer.read_extension(order)
        except PeerMisbehaved as error:
            raise UsageError(str(error)) from None
        if m.catalog.retired(extension.token):
            raise UsageError(f"{extension.token} was revoked, and cannot be extended: make a new token")
        return extension, self.extension_found(order, now)

    def extension_found(self, order: bytes, now: float) -> list[Effect]:
        """Apply and spread an extension or a renewal list. An invalid one is ignored."""
        m = self.machines
        out, _fault = on_certificates.apply_order(m, order, now)
        return finish(m, out, now)

    def record_persisted(self, record: Record, now: float) -> list[Effect]:
        """Handle a persisted record. If it is our own, admit and announce it."""
        m = self.machines
        return finish(m, on_own_records.on_record_persisted(m, record, now), now)

    def records_archived(self, records: Sequence[Record] | None, now: float) -> list[Effect]:
        """Handle the records of `ArchiveRecords` that were stored; None if the write failed."""
        on_records.on_records_archived(self.machines, records, now)
        return finish(self.machines, [], now)

    def persist_failed(self, record: Record, reason: str, now: float) -> list[Effect]:
        """Handle a record that could not be written to disk."""
        m = self.machines
        return finish(m, m.authorship.persist_failed(record, reason), now)

    # --- disk and chunks --------------------------------------------------------------------------

    def finalised(self, record: Record, path: str, now: float, gaps: Gaps | None = None) -> list[Effect]:
        """Handle a downloaded copy that is now verified and visible. It has `gaps` if it is thin."""
        m = self.machines
        m.inventory.set_gaps(record, gaps)
        return finish(m, on_copies.on_download_finalised(m, record, path, now), now)

    def rejected(self, record: Record, reason: str, final: bool, now: float) -> list[Effect]:
        """Handle a download that could not be finalised."""
        m = self.machines
        m.hidden_deletions.on_download_rejected(record)
        return finish(m, m.transfer.phases.rejected(record, reason, final, now), now)

    def replica_closed(self, key: ArtifactKey, now: float) -> list[Effect]:
        """Retry an update that had to wait, because a program kept the artifact's replica open."""
        return finish(self.machines, self.machines.transfer.retry(now, key), now)

    def copy_lost(self, record: Record, reason: str, now: float, deleted: bool = False) -> list[Effect]:
        """Stop serving a damaged or modified copy, and pull it again if we want it.

        With `deleted`, the user removed the source of our own version; it is then pulled only on request.
        """
        m = self.machines
        return finish(m, on_copies.on_copy_lost(m, record, reason, now, deleted), now)

    def listen_to_records(self, listener: Callable[[Record, float], None]) -> None:
        """Pass each record that enters the catalog, and the time, to `listener`. It may only query."""
        self.machines.record_listeners.append(listener)

    def copy_found(self, record: Record, now: float) -> list[Effect]:
        """Handle an unindexed file that the store verified to be a copy of this version."""
        m = self.machines
        return finish(m, on_copies.on_copy_found(m, record, now), now)

    def source_deleted(self, record: Record, now: float) -> list[Effect]:
        """Release our copy of a version whose source the user deleted, once the version is safe."""
        m = self.machines
        if m.bucket.hurry_if_ours(record, now):
            return finish(m, [], now)  # Otherwise we would download it again, to upload it.
        removal = RemoveCopy(record, Cause.SOURCE_DELETED, "its source was deleted")
        return finish(m, m.eviction.release(removal, now), now)

    def release_rotated(self, record: Record, now: float) -> list[Effect]:
        """Release our copy of a checkpoint that was deleted from a mirrored folder, even the only one."""
        removal = RemoveCopy(record, Cause.ROTATED, "it was deleted from its mirrored folder")
        return finish(self.machines, [removal], now)

    def location_checked(self, record: Record, path: str | None, reason: str, now: float) -> list[Effect]:
        """Handle the result of `CheckLocation`, a check of a file on the shared disk."""
        m = self.machines
        return finish(m, m.shared_storage.on_location_checked(record, path, reason, now), now)

    def reserved(
        self, root: bytes, manifest: Manifest | None, now: float, base: Manifest | None = None
    ) -> list[Effect]:
        """Handle a successful `Reserve`. `base` is the manifest of an older version that we hold."""
        m = self.machines
        return finish(m, m.transfer.phases.reserved(root, manifest, now, base), now, TRANSFERS)

    def reserve_refused(self, root: bytes, reason: str, now: float) -> list[Effect]:
        """Handle a failed `Reserve`."""
        m = self.machines
        m.trash.on_limits_changed(now)
        return finish(m, m.transfer.phases.reserve_refused(root, reason, now), now)

    def pages_found(self, root: bytes, found: dict[bytes, bytes], now: float) -> list[Effect]:
        """Handle the result of `FindPages`: the manifest pages that we already have."""
        m = self.machines
        return finish(m, m.transfer.phases.pages_found(root, found, now), now, TRANSFERS)

    def partial_ready(self, root: bytes, have: int, copying: int, now: float) -> list[Effect]:
        """Handle the result of `BeginPartial`: the partial file is open."""
        m = self.machines
        return finish(m, m.transfer.phases.partial_ready(root, have, copying, now), now)

    def chunks_copied(self, root: bytes, copied: int, failed: int, now: float) -> list[Effect]:
        """Record which chunks were, or could not be, copied from elsewhere in our store."""
        m = self.machines
        return finish(m, m.transfer.phases.chunks_copied(root, copied, failed, now), now, TRANSFERS)

    def chunks_chosen(self, root: bytes, needed: int, now: float) -> list[Effect]:
        """Handle the result of `ChooseChunks`."""
        m = self.machines
        return finish(m, m.transfer.phases.chunks_chosen(root, needed, now), now, TRANSFERS)

    def body_arrives(self, peer: PeerId, request: int, index: int, length: int, now: float) -> list[Effect]:
        """Return exactly one `AcceptBody` or `DiscardBody` for an incoming chunk."""
        m = self.machines
        return finish(m, m.transfer.bodies.body_arrives(peer, request, index, length, now), now, TRANSFERS)

    def chunk_stored(
        self, peer: PeerId, request: int, root: bytes, index: int, length: int, now: float
    ) -> list[Effect]:
        """Handle a chunk or a span that was verified and written."""
        m = self.machines
        m.count("chunk_bytes_received", length)
        bodies = m.transfer.bodies
        not_received_before = bodies.chunk_bytes_not_received
        chunks = bodies.chunks_in(root, index, length)
        out = bodies.chunk_stored(peer, request, root, index, length, now)
        m.count("chunk_bytes_not_received", bodies.chunk_bytes_not_received - not_received_before)
        for chunk in chunks:
            m.serving.chunk_held(root, chunk, now)
        return finish(m, out, now, TRANSFERS)

    def chunk_bad(
        self, peer: PeerId, request: int, root: bytes, index: int, reason: str, now: float
    ) -> list[Effect]:
        """Handle a chunk that failed verification."""
        m = self.machines
        m.count("bad_chunks")
        return finish(m, m.transfer.bodies.chunk_bad(peer, request, root, index, reason, now), now)

    def chunk_unstored(
        self, peer: PeerId, request: int, root: bytes, index: int, reason: str, now: float
    ) -> list[Effect]:
        """Handle a chunk that could not be written to our disk."""
        m = self.machines
        return finish(m, m.transfer.bodies.chunk_unstored(peer, request, root, index, reason, now), now)

    def base_lost(self, peer: PeerId, request: int, root: bytes, index: int, now: float) -> list[Effect]:
        """Handle a delta chunk whose base is no longer readable here."""
        m = self.machines
        return finish(m, m.transfer.bodies.base_lost(peer, request, root, index, now), now)

    def chunk_sent(
        self, peer: PeerId, request: int, index: int, length: int, now: float, seconds: float = 0.0
    ) -> list[Effect]:
        """Record that a chunk was sent, and that sending it took `seconds`."""
        m = self.machines
        m.count("chunk_bytes_sent", length)
        if m.rules.is_in_other_zone(peer):
            m.count("bytes_sent_to_other_zones", length)
        not_sent_before = m.serving.chunk_bytes_not_sent
        out = m.serving.chunk_sent(peer, request, index, length, now, seconds)
        m.count("chunk_bytes_not_sent", m.serving.chunk_bytes_not_sent - not_sent_before)
        return finish(m, out, now, TRANSFERS)

    def chunk_unreadable(
        self, peer: PeerId, request: int, root: bytes, index: int, now: float, count: int = 1
    ) -> list[Effect]:
        """Handle a requested chunk, or a span of `count`, that could not be read from our disk."""
        m = self.machines
        out = m.serving.chunk_unreadable(peer, request, root, index, now, count)
        return finish(m, out, now)
