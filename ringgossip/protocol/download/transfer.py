"""The download state machine: which versions to download, from which peers, and how many at once.

Every wanted record waits in the `backlog` until `lifecycle` gives it one of the `slots` and makes it a
`Pull`. `phases` then takes it from reserved space to a visible version. Its chunks are requested from all
peers that have any, rarest first (`request_scheduler`); `replies` and `bodies` handle the answers.

- Priority is evaluated for every request, so a checkpoint never waits behind a database, and a new game
  waits behind neither (`SizeClass` in `policy/download_order.py`). The total bytes in flight are bounded.
- A chunk is requested twice only if there is nothing else to request from that holder.
- A silent holder's requests are reassigned, but its late responses are accepted.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

from ringgossip.content.chunks import chunk_count
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import save_id
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS, kinds_by_rank
from ringgossip.protocol.core import BY_ASKING, LINK, NEVER, Finalise, Out, RandomSource, RouteFailed, Send
from ringgossip.protocol.download.backlog import DownloadBacklog
from ringgossip.protocol.download.bodies import Bodies
from ringgossip.protocol.download.deferrals import Deferrals
from ringgossip.protocol.download.download_queue import DownloadQueue, RetryBackoff
from ringgossip.protocol.download.lifecycle import STALLED, Lifecycle
from ringgossip.protocol.download.phases import Phases
from ringgossip.protocol.download.progress import DownloadProgress
from ringgossip.protocol.download.pull import ALL, ASKING, Phase, Pull
from ringgossip.protocol.download.replies import Replies
from ringgossip.protocol.download.request_scheduler import RequestScheduler
from ringgossip.protocol.download.slots import Slots
from ringgossip.protocol.download.source_availability import BucketSource, SourceAvailability
from ringgossip.protocol.download.sources import HolderSearch
from ringgossip.protocol.interfaces.downloads import TurnRules
from ringgossip.protocol.lag import Lag
from ringgossip.protocol.links.breakers import Breakers
from ringgossip.protocol.policy.download_order import SMALL_BYTES, SizeClass
from ringgossip.protocol.policy.quotas import Quotas
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.protocol.settings import DownloadSettings
from ringgossip.wire.messages import Interest

# Each chunk costs 32 bytes of memory, so limit the count for chunks below 64 KiB.
_SMALL_CHUNK, _MAX_SMALL = 2**16, 2**21


def _has_too_many_chunks(record: Record) -> bool:
    return record.chunk_size < _SMALL_CHUNK and chunk_count(record.size, record.chunk_size) > _MAX_SMALL


class Transfer:
    """Takes what we want, changes of links, and time. Its parts take the other inputs of a download."""

    def __init__(
        self,
        *,
        settings: DownloadSettings,
        me: PeerId,
        inventory: Inventory,
        rules: Rules,
        demand: LocalDemand,
        breakers: Breakers,
        turns: type[TurnRules],
        rng: RandomSource,
        holders: Callable[[Record], Iterable[PeerId]],
        finalising: Callable[[Record], Finalise],
        name_of: Callable[[PeerId], str],
        suspected: Callable[[PeerId], bool],
        now: float,
        tries: Mapping[ArtifactKey, int] | None = None,
        alive: Callable[[PeerId], bool] = lambda peer: True,
        confirmed: Callable[[PeerId, Record], bool] = lambda peer, record: True,
        pullers: Callable[[Record], Sequence[PeerId]] = lambda record: (),
        wanters: Callable[[Record], Sequence[PeerId]] = lambda record: (),
        quotas: Quotas | None = None,
        substitute: Callable[[Record], Record | None] = lambda record: record,
        is_requested: Callable[[Record], bool] = lambda record: False,
        holds_enough: Callable[[Record, float], bool] | None = None,
        bucket: BucketSource | None = None,
        lag: Lag | None = None,
        wall: Callable[[float], float] = lambda now: 0.0,
    ) -> None:
        """`holders` lists the peers that may have a complete copy, linked or not, including the origin.

        `confirmed` returns whether the peer itself said that it holds the record.
        `pullers` lists the members that download a version without being asked to.
        `wanters` lists the members that download each routine version at once.
        `suspected` returns whether a peer is suspected to be down; it is then tried last, not excluded.
        `substitute` maps a version that no living member holds to the one to download instead, if any.
        `is_requested` returns whether a caller needs exactly this version, and no later one.
        `holds_enough` returns whether our copy of a version needs no download; a thin one may.
        """
        self._settings = settings
        self._rules = rules
        self._demand = demand
        self._substitute = substitute
        self.has_thin_copy = demand.has_thin_copy
        self._holds_enough = holds_enough or (lambda record, now: inventory.holds(record))
        lag = lag or Lag()
        queue = DownloadQueue(kinds_by_rank(rules.kinds), rng)
        backoff = RetryBackoff(settings.retry, settings.longest_retry, rng, tries or {})
        self._slots = slots = Slots(settings, queue)
        self.scheduler = scheduler = RequestScheduler(
            settings=settings,
            me=me,
            rules=rules,
            demand=demand,
            pullers=pullers,
            breakers=breakers,
            suspected=suspected,
            rng=rng,
            now=now,
            pulls=slots.by_root,
            lag=lag,
        )
        self._search = search = HolderSearch(
            settings=settings,
            me=me,
            rng=rng,
            holders=holders,
            pullers=pullers,
            wanters=wanters,
            sources=scheduler.sources,
            review=scheduler.zones.review,
            is_inside=rules.is_in_our_zone,
            lag=lag,
        )
        self._availability = availability = SourceAvailability(
            inventory=inventory,
            demand=demand,
            breakers=breakers,
            sources=scheduler.sources,
            bucket=bucket,
            holders=holders,
            confirmed=confirmed,
            alive=alive,
            name_of=name_of,
        )
        self.quotas = quotas or Quotas(rules)
        self._deferrals = deferrals = Deferrals(
            settings=settings,
            rules=rules,
            demand=demand,
            zones=scheduler.zones,
            queue=queue,
            pulls=slots.by_root,
            holders=holders,
        )

        self.turns = turns(
            catalog=rules.catalog,
            wall=wall,
            demand=demand,
            is_active=self.is_active,
            is_requested=is_requested,
            pulled=self._pulled_for_own_use,
        )
        self.backlog = backlog = DownloadBacklog(
            settings=settings,
            demand=demand,
            availability=availability,
            queue=queue,
            backoff=backoff,
            quotas=self.quotas,
            deferrals=deferrals,
            turns=self.turns,
        )
        self.unserved = backlog.unserved
        self._lifecycle = lifecycle = Lifecycle(
            settings=settings,
            inventory=inventory,
            rules=rules,
            demand=demand,
            slots=slots,
            availability=availability,
            backlog=backlog,
            scheduler=scheduler,
            search=search,
            finalising=finalising,
            is_requested=is_requested,
        )
        self.drop_preview = lifecycle.drop_preview
        self.is_content_wanted = backlog.has_content
        self.phases = phases = Phases(
            inventory=inventory,
            slots=slots,
            backlog=backlog,
            lifecycle=lifecycle,
            scheduler=scheduler,
            search=search,
            finalising=finalising,
        )
        self.replies = Replies(
            slots=slots,
            availability=availability,
            lifecycle=lifecycle,
            phases=phases,
            scheduler=scheduler,
            search=search,
            rng=rng,
        )
        self.bodies = Bodies(
            slots=slots, availability=availability, lifecycle=lifecycle, phases=phases, scheduler=scheduler
        )
        self.progress = DownloadProgress(slots=slots, availability=availability, backlog=backlog)

    # --- what we want -------------------------------------------------------------------------------

    def want(self, record: Record, now: float, insist: bool = False) -> Out:
        """Download this version unless it is already stored, in progress, or known to be invalid.

        A version that failed on the local disk waits for its backoff; with `insist` it is retried at once.
        """
        surviving = self._substitute(record)
        if surviving is None:
            return []
        record = surviving
        if record.hash in self.backlog.invalid or self._holds_enough(record, now):
            return []
        if _has_too_many_chunks(record):
            return self.backlog.reject(record, f"it has too many chunks of only {record.chunk_size} bytes")
        pull = self._slots.by_key.get(record.key)
        if pull is not None:
            return self._want_during(pull, record, now)

        queued = self.backlog.queue.get(record.key)
        if queued == record:
            self.backlog.enqueue(record, now)  # Its priority may have changed.
        elif queued is not None and queued.sequence < record.sequence and self._is_rest_of_save(queued):
            self.backlog.queue.put_behind(record)
        elif queued is None or queued.sequence <= record.sequence:
            if self._is_parked(record, insist):
                return []
            if not insist:
                is_parked_again = self.backlog.backoff.park_again(record, now)
                if is_parked_again:
                    return []
            self.backlog.backoff.leave(record.key)
            self.backlog.enqueue(record, now)
        return self._advance_for(record, now)

    def _is_rest_of_save(self, queued: Record) -> bool:
        """Return whether a version waits only for a slot, while other files of its save are downloading."""
        is_of_running_save = save_id(queued) in self._slots.saves and not KINDS[queued.kind].live
        return is_of_running_save and not self.backlog.queue.is_deferred(queued.key)

    def _advance_for(self, record: Record, now: float) -> Out:
        """Start downloads, unless a version that was just queued has to wait anyway."""
        if self._slots.has_room(record.kind) or self._slots.may_share_slot(save_id(record)):
            return self._lifecycle.advance(now)
        return []

    def _want_during(self, pull: Pull, record: Record, now: float) -> Out:
        """Want a version of an artifact that is being downloaded."""
        before = pull.rank
        self._slots.set_rank(pull, self._demand.rank(record, pull.lane))
        # For two records with one sequence, the catalog's latest choice wins.
        newest = pull.newer or pull.record
        if record != pull.record and record.sequence >= newest.sequence:
            pull.newer = record
            # A routine version may be replaced in turn before a search for more holders would end.
            timeout = 0.0 if record.is_routine else self._settings.look_interval
            return self._lifecycle.leave_unserved(pull, now, timeout)
        # If the download's priority rose, sources that serve only critical requests may now be usable.
        return self.scheduler.fill(now) if pull.rank < before else []

    def _is_parked(self, record: Record, insist: bool) -> bool:
        """Return whether this version or a later one waits for a source or a retry, and goes on waiting."""
        unserved = self.unserved.get(record.key)
        if unserved is not None and unserved.record.sequence > record.sequence:
            return True
        if insist:
            return False
        if unserved is not None and unserved.record == record:
            return True
        failed = self.backlog.backoff.get(record.key)
        return failed is not None and (failed == record or failed.sequence > record.sequence)

    def start_preview(self, preview: Record, now: float) -> Out:
        """Download the preview of a file, unless its content or its artifact is under way."""
        if preview.root in self._slots.by_root or self.wanted(preview.key) or _has_too_many_chunks(preview):
            return []
        return self._lifecycle.start(preview, 1.0, now)

    def unwant(self, key: ArtifactKey, now: float, running: bool = True) -> Out:
        """Stop downloading an artifact, keeping its verified chunks.

        With `running=False`, a download that has already reserved its space continues.
        """
        self.backlog.remove(key)
        self.quotas.dequeue(key)
        self.scheduler.limit(key, None)
        pull = self._slots.by_key.get(key)
        if pull is None or (not running and pull.phase is not Phase.RESERVING):
            return []
        pull.newer = None
        if pull.phase is Phase.FINISHING:  # too late to stop it
            return []
        return self._lifecycle.drop(pull, keep=True, now=now)

    def ended(self, key: ArtifactKey, now: float) -> Out:
        """Stop downloading an unlisted artifact, and delete those partial files that count for a quota."""
        return self.unwant(key, now) + self._lifecycle.delete_partials(self.quotas.refund_download(key))

    def discard(self, root: bytes) -> Out:
        """Delete what has arrived of a content, unless it is being downloaded."""
        return self._lifecycle.delete_partials([root])

    def superseded(self, record: Record, now: float) -> Out:
        """Stop downloading older versions, because we published this one ourselves."""
        self.backlog.remove(record.key)  # `want` queues any newer version again.
        pull = self._slots.by_key.get(record.key)
        if pull is None or pull.record.sequence >= record.sequence:
            return []
        if pull.newer is not None and pull.newer.sequence <= record.sequence:
            pull.newer = None
        if pull.phase is Phase.FINISHING:
            return []  # Let the download finish; the store keeps the older version as `<name>@<sequence>`.
        return self._lifecycle.drop(pull, keep=False, now=now)

    def retry(self, now: float, key: ArtifactKey | None = None, fitting: int | None = None) -> Out:
        """Retry at once the versions that failed on the local disk: all, or that of one artifact.

        With `fitting`, retry only those that fit into this many bytes of newly free disk space.
        """
        for record in self.backlog.backoff.take(fitting=fitting, key=key):
            self.backlog.enqueue(record, now)
        return self._lifecycle.advance(now)

    def set_limits(self, total: float | None, now: float) -> Out:
        """Set the total receive rate limit, and reload the per-peer limits from the rules."""
        self.scheduler.set_limits(total, now)
        return self.scheduler.fill(now)

    # --- links and holders --------------------------------------------------------------------------

    def link_opened(self, peer: PeerId, now: float) -> Out:
        """Add a newly linked peer as a source, and resume the versions that wait for it."""
        self.scheduler.link_opened(peer, now)
        out: Out = []
        for pull in self._slots.by_root.values():
            holds = peer in self._availability.holders(pull.record)
            if pull.contacted is not None and (holds or len(pull.contacted) <= pull.reach):
                pull.contacted[peer] = None
                out.append(Send(peer, Interest(pull.root, True), LINK))
            if holds:
                pull.set_holder(peer, ALL)
            if pull.stripes is not None and peer in pull.stripes.importers:
                pull.search_at = now
        self.backlog.resume(peer, now)
        return out + self._lifecycle.advance(now)

    def link_broken(self, peer: PeerId, now: float, replaced: bool = False) -> Out:
        """Reassign a disconnected peer's requests. `replaced` means that a newer link took over."""
        source = self.scheduler.sources.get(peer)
        if source is None:
            return []
        out: Out = []
        if source.chunks and not source.answered_once and not replaced:
            out.append(RouteFailed(peer, BY_ASKING, "the link broke before any request was answered"))
        self.scheduler.link_broken(peer)
        for pull in list(self._slots.by_root.values()):
            pull.drop_holder(peer)
            if pull.contacted is not None:
                pull.contacted.pop(peer, None)
            pull.search_at = now
            out += self._search.add_holders(pull, now)
        return out + self.scheduler.fill(now)

    def heard(self, peer: PeerId, now: float) -> None:
        """Record that something arrived on a peer's link."""
        source = self.scheduler.sources.get(peer)
        if source is not None:
            source.heard_at = now

    def copy_confirmed(self, key: ArtifactKey, peer: PeerId, now: float) -> Out:
        """Handle a peer's confirmation of a copy: requeue the artifact if it is parked or queued."""
        parked = self.unserved.get(key)
        record = self.backlog.queue.get(key) if parked is None else parked.record
        if record is None or not self._availability.confirmed(peer, record):
            return []
        is_awaited = self.backlog.queue.is_deferred(key) and self._rules.is_in_our_zone(peer)
        if parked is None and not is_awaited and self._availability.name_of(peer) != record.origin:
            return []  # only the origin's confirmation changes its position in the queue
        self.backlog.enqueue(record, now)
        return self._advance_for(record, now)

    # --- time ---------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Reassign silent holders' requests, search for new holders, and retry after disk errors."""
        out: Out = []
        for source in self.scheduler.engaged.values():
            if now >= source.busy_until:
                source.busy_until = -NEVER
            if now >= source.spent_until:
                source.spent_until = -NEVER
            if now >= source.stalled_at(self._settings.silence):
                out += self.scheduler.silent(source, now)
        for record in (*self.backlog.backoff.take(due=now), *self.quotas.take_fitting(now)):
            self.backlog.enqueue(record, now)
        for record in self._deferrals.take_due(now):
            self.backlog.enqueue(record, now)
        out += self.backlog.check_sources(now)
        timeout = self._settings.look_interval
        for pull in list(self._slots.by_root.values()):
            if self._slots.by_root.get(pull.root) is pull:
                out += self._lifecycle.park_if_unserved(pull, now, timeout) or self._lifecycle.leave_unserved(
                    pull, now, timeout
                )
            if self._slots.by_root.get(pull.root) is not pull:
                continue
            out += self._search.add_holders(pull, now)
            is_idle = pull.phase in ASKING and now > pull.last_progress + STALLED
            if is_idle and not self.scheduler.awaits_turn(pull, now):
                out += self._availability.report_stall(pull)
                self.turns.check(pull.record)
        self._slots.count_stalled()
        return out + self._lifecycle.advance(now)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        due = min(
            self.scheduler.ask_at, self.unserved.check_at, self.quotas.check_at, self._deferrals.next_wakeup()
        )
        due = min(due, self.turns.next_wakeup())
        if self.backlog.backoff.waiting:
            due = min(due, self.backlog.backoff.next_wakeup())
        if not self._slots.by_root:
            return due  # Without downloads, no request can time out.
        silence, never = self._settings.silence, -NEVER
        for source in self.scheduler.engaged.values():
            if source.chunks and source.last_progress + silence < due:
                due = source.last_progress + silence
            if never < source.busy_until < due:
                due = source.busy_until
            if never < source.spent_until < due:
                due = source.spent_until
        for pull in self._slots.by_root.values():
            if pull.search_at < due and pull.phase in ASKING:
                due = pull.search_at
        return due

    # --- queries ------------------------------------------------------------------------------------

    def pull_of(self, root: bytes) -> Pull | None:
        """Return the active download of a content, if any."""
        return self._slots.by_root.get(root)

    def is_small(self, root: bytes) -> bool:
        """Return whether a download takes little disk work: it is a small file, or a live one's change."""
        pull = self._slots.by_root.get(root)
        if pull is None or pull.lane is SizeClass.BULK:
            return False
        return KINDS[pull.record.kind].live or pull.record.size <= SMALL_BYTES

    def pulls(self) -> list[Pull]:
        """Return the active downloads, from which `PeerCore` builds its views."""
        return list(self._slots.by_key.values())

    def previews(self) -> list[Pull]:
        """Return the downloads of previews, which `pulls` leaves out."""
        return list(self._slots.previews.values())

    def under_way(self, key: ArtifactKey) -> Record | None:
        """Return the version of an artifact that is being downloaded, or waits only for a slot."""
        pull = self._slots.by_key.get(key)
        return self.backlog.queue.get(key) if pull is None else pull.record

    def wanted(self, key: ArtifactKey) -> Record | None:
        """Return the version of an artifact that is under way, or waits for a source or a retry."""
        parked = self.unserved.get(key)
        return (
            self.under_way(key)
            or self.backlog.backoff.get(key)
            or (None if parked is None else parked.record)
        )

    def is_active(self, record: Record) -> bool:
        """Return whether this version is queued, or has a slot and is not reported as stalled."""
        pull = self._slots.by_key.get(record.key)
        if pull is None:
            return self.backlog.queue.get(record.key) == record
        return pull.record == record and not pull.stall_reported

    def _pulled_for_own_use(self, key: ArtifactKey) -> Record | None:
        pull = self._slots.by_key.get(key)
        return None if pull is None or self._demand.is_for_others(pull.record) else pull.record

    def is_progressing(self, record: Record, now: float) -> bool:
        """Return whether this version is being downloaded and is not stalled."""
        pull = self._slots.by_key.get(record.key)
        if pull is None or pull.record != record:
            return False
        return (
            pull.phase not in ASKING
            or now < pull.last_progress + self._settings.look_interval
            or (
                pull.verified
                and any(
                    self._availability.alive(peer) and has & ~pull.have.as_int()
                    for peer, has in pull.holders.items()
                )
            )
        )
