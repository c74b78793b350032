"""The download state machine: which versions to download, from which peers, and how many at once.

Every wanted record becomes a `Pull`. Space is reserved, the manifest is fetched and verified page by page,
and chunks that are already in our store are copied. The rest is requested from all peers that have any of it,
rarest first. Priority is evaluated for every request, so a checkpoint never waits behind a database. The
total bytes in flight are bounded.

- Downloads start by their rank in `rules`, then scarcest first, then by a lottery weighted with the drain
  urgency of their sources. `active` limits how many run at once.
- A version that no peer serves is parked (`unserved`): it holds no slot and no reserved space, keeps its
  verified chunks, and is queued again when a source appears.
- A chunk is requested twice only if there is nothing else to request from that holder.
- A silent holder's requests are reassigned, but its late responses are accepted.
- A version that is superseded during its download is finished as long as a peer serves it. Of the versions
  published meanwhile, only the newest is queued.
- A version that would exceed its origin's quota waits in `quotas`.
- An origin with read restrictions must prove that it has the content. It could otherwise publish the root of
  an artifact that it may not read, have us complete that from our own or other copies, and read it back as
  its own. So the manifest's top page, which the root does not reveal, must come from the origin, or from a
  peer that holds that very version.
- Local disk errors are retried with backoff. Content that is invalid for its kind is never retried.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from math import ceil

from ringgossip._base.bit_set import full_set
from ringgossip._base.text import bytes_text, estimate_text, names_text
from ringgossip.content.chunks import TINY_BYTES, chunk_count
from ringgossip.content.manifest import Manifest, ManifestBuilder, changed_page
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import ArtifactRejected, BadChunk, TransferStalled, TransferStarted
from ringgossip.identity import Address, PeerId
from ringgossip.kinds import files_text, kinds_by_rank
from ringgossip.protocol.breakers import Breakers
from ringgossip.protocol.core import (
    BY_ASKING,
    BY_DIALLING,
    LINK,
    NEVER,
    Abandon,
    AcceptBody,
    BeginPartial,
    BucketNeeded,
    DiscardBody,
    Draw,
    Finalise,
    FindPages,
    LinkId,
    NeedLink,
    Out,
    Reserve,
    RouteFailed,
    Send,
    Tell,
)
from ringgossip.protocol.download.download_queue import DownloadQueue, Entry, RetryBackoff
from ringgossip.protocol.download.pull import ALL, ASKING, Phase, Pull
from ringgossip.protocol.download.request_scheduler import RequestScheduler
from ringgossip.protocol.download.sources import HolderSearch, Source
from ringgossip.protocol.download.unserved import Unserved
from ringgossip.protocol.policy.eligibility import No
from ringgossip.protocol.policy.quotas import Quotas
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.rate_limits import TokenBucket
from ringgossip.protocol.replicas.inventory import Inventory
from ringgossip.protocol.settings import DownloadSettings
from ringgossip.wire.messages import (
    EXCLUDED_FROM,
    Busy,
    Have,
    HaveMore,
    Interest,
    Message,
    NoChunks,
    Page,
)

NO_HOLDER = "no holder is reachable"

_ENOUGH_HOLDERS = 8  # With this many known holders, a version no longer counts as scarce.
_OVERTAKING = 4  # extra slots beyond `active` for downloads more urgent than a running one
# Each chunk costs 32 bytes of memory, so limit the count for chunks below 64 KiB.
_SMALL_CHUNK, _MAX_SMALL = 2**16, 2**21
_BACKLOG = 32  # queue length above which tiny downloads share slots
# Up to this multiple of the `active` setting may hold reserved disk space, counting stalled downloads.
_ROOM = 4
_WITHHELD = 60.0  # seconds until a peer that excludes us from a kind is asked for it again
STALLED = 30.0  # seconds without progress until a download is reported as stalled


class Transfer:
    """The state machine for downloads: schedules them, and handles holders' messages and chunks."""

    def __init__(
        self,
        settings: DownloadSettings,
        me: PeerId,
        inventory: Inventory,
        rules: Rules,
        breakers: Breakers,
        rng: Draw,
        holders: Callable[[Record], Iterable[PeerId]],
        finalising: Callable[[Record], Finalise],
        name_of: Callable[[PeerId], str],
        suspected: Callable[[PeerId], bool],
        now: float,
        tries: Mapping[ArtifactKey, int] | None = None,
        alive: Callable[[PeerId], bool] = lambda peer: True,
        confirmed: Callable[[PeerId, Record], bool] = lambda peer, record: True,
        quotas: Quotas | None = None,
    ) -> None:
        """`holders` lists the peers that may have a complete copy, linked or not, including the origin.

        `confirmed` returns whether the peer itself said that it holds the record.
        `suspected` returns whether a peer is suspected to be down; it is then tried last, not excluded.
        """
        self._settings = settings
        self._rng = rng
        self._rules = rules
        self._inventory = inventory
        self._holders = holders
        self._alive = alive
        self._confirmed = confirmed
        self._breakers = breakers
        self._finalising = finalising
        self._name_of = name_of
        self._pulls: dict[bytes, Pull] = {}  # active downloads, by content root hash
        self._keys: dict[ArtifactKey, Pull] = {}
        self.scheduler = RequestScheduler(settings, me, rules, breakers, suspected, rng, now, self._pulls)
        self._search = HolderSearch(settings, me, rng, holders, rules.pullers, self.scheduler.sources)
        self._kinds = kinds_by_rank()
        self._queued = DownloadQueue(self._kinds, rng)
        self._backoff = RetryBackoff(settings.retry, settings.longest_retry, rng, tries or {})
        self.unserved = Unserved()
        self.quotas = quotas or Quotas(rules)
        # Maps a version that no living member holds to the one to download instead (see `survivors`).
        self.substitute: Callable[[Record], Record | None] = lambda record: record
        # Whether to fetch a version from the bucket, and the trigger of that decision (`bucket/fetches.py`).
        self.from_bucket: Callable[[Record], bool] = lambda record: False
        self.in_bucket: Callable[[Record], bool] = lambda record: False
        self.on_unserved: Callable[[ArtifactKey, float], None] = lambda key, now: None
        self._hopeless: dict[bytes, str] = {}  # record hash -> why its content was rejected
        self._active: dict[str, int] = {}
        self._ranks: Counter[int] = Counter()  # active downloads per rank
        self._tiny = 0  # number of active tiny downloads
        self._stalled = 0  # number of stalled downloads at the last wakeup
        self.chunk_bytes_wasted = 0
        self.chunk_bytes_not_received = 0  # download bytes saved by compression and deltas

    # --- what we want -----------------------------------------------------------

    def want(self, record: Record, now: float, insist: bool = False) -> Out:
        """Download this version unless it is already stored, in progress, or known to be invalid.

        A version that failed on the local disk waits for its backoff; with `insist` it is retried at once.
        """
        surviving = self.substitute(record)
        if surviving is None:
            return []
        record = surviving
        if record.hash in self._hopeless or self._inventory.holds(record):
            return []
        if record.chunk_size < _SMALL_CHUNK and chunk_count(record.size, record.chunk_size) > _MAX_SMALL:
            return self._reject(record, f"it has too many chunks of only {record.chunk_size} bytes")
        pull = self._keys.get(record.key)
        if pull is not None:
            before, pull.rank = pull.rank, self._rules.rank(record)
            self._ranks[before] -= 1
            self._ranks[pull.rank] += 1
            # For two records with one sequence, the catalog's latest choice wins.
            newest = pull.newer or pull.record
            if record != pull.record and record.sequence >= newest.sequence:
                pull.newer = record
                return self._leave_unserved(pull, now, patience=self._settings.look_interval)
            # If the download's priority rose, sources that serve only critical requests may now be usable.
            return self.scheduler.fill(now) if pull.rank < before else []
        waiting = self._queued.get(record.key)
        if waiting is not None and (waiting == record or waiting.sequence > record.sequence):
            if waiting == record:
                self._enqueue(waiting, now)  # Its priority may have changed.
            return self._advance(now) if self._has_slot(record.kind) else []
        parked = self.unserved.get(record.key)
        if parked is not None and parked.record.sequence > record.sequence:
            return []
        if parked is not None and parked.record == record and not insist:
            return []
        refused = self._backoff.get(record.key)
        if refused is not None and not insist and (refused == record or refused.sequence > record.sequence):
            return []
        if not insist and self._backoff.park_again(record, now):
            return []
        self._backoff.leave(record.key)
        self._enqueue(record, now)
        return self._advance(now) if self._has_slot(record.kind) else []

    def limit(self, key: ArtifactKey, bucket: TokenBucket | None) -> None:
        """Limit this artifact's download rate until it completes; None removes the limit."""
        self.scheduler.limit(key, bucket)

    def unwant(self, key: ArtifactKey, now: float, running: bool = True) -> Out:
        """Stop downloading an artifact, keeping its verified chunks.

        With `running=False`, a download that has already reserved its space continues.
        """
        self._queued.leave(key)
        self._backoff.leave(key)
        self.unserved.pop(key)
        self.quotas.leave(key)
        self.scheduler.limit(key, None)
        pull = self._keys.get(key)
        if pull is None or (not running and pull.phase is not Phase.RESERVING):
            return []
        pull.newer = None
        if pull.phase is Phase.FINISHING:  # too late to stop it
            return []
        return self._drop(pull, keep=True, now=now)

    def ended(self, key: ArtifactKey, now: float) -> Out:
        """Stop downloading an unlisted artifact, and delete those partial files that count for a quota."""
        return self.unwant(key, now) + self._delete_partials(self.quotas.discard(key))

    def _delete_partials(self, roots: list[bytes]) -> Out:
        return [Abandon(root, keep=False) for root in roots if root not in self._pulls]

    def superseded(self, record: Record, now: float) -> Out:
        """Stop downloading older versions, because we published this one ourselves."""
        self._queued.leave(record.key)  # `want` queues any newer version again.
        self._backoff.leave(record.key)
        self.unserved.pop(record.key)
        pull = self._keys.get(record.key)
        if pull is None or pull.record.sequence >= record.sequence:
            return []
        if pull.newer is not None and pull.newer.sequence <= record.sequence:
            pull.newer = None
        if pull.phase is Phase.FINISHING:
            return []  # Let the download finish; the store keeps the older version as `<name>@<sequence>`.
        return self._drop(pull, keep=False, now=now)

    def _leave_unserved(self, pull: Pull, now: float, patience: float) -> Out:
        """Switch to the waiting newer version if no peer serves the missing part of this one."""
        if pull.newer is None or pull.phase not in ASKING or pull.copying:
            return []
        waited = now - pull.last_progress
        # Abandon the older version after `patience` seconds without progress if no peer offers it, or after
        # `silence` seconds even if one does.
        if (waited < patience or pull.offered()) and waited < self._settings.silence:
            return []
        return self._drop(pull, keep=True, now=now)

    def _sources(self, record: Record) -> list[PeerId]:
        """Return the peers to try. If the bucket has the version, a linked origin without it is not one."""
        holders = list(self._holders(record))
        return (
            [peer for peer in holders if self._is_likely(peer, record)] if self.in_bucket(record) else holders
        )

    def _enqueue(self, record: Record, now: float) -> None:
        self.quotas.leave(record.key)
        holders = self._sources(record)
        if not self._is_served(record, holders, now):
            self._queued.leave(record.key)
            self._await_source(record, holders, now)
            return
        self.unserved.pop(record.key)
        # A linked origin that has not confirmed its copy has probably deleted it: those go last.
        likely = not holders or any(self._is_likely(peer, record) for peer in holders)
        scarcity = min(_ENOUGH_HOLDERS, len(holders)) if likely else _ENOUGH_HOLDERS + 1
        self._queued.put(
            record, self._rules.rank(record), scarcity, self._rules.urgency(record, holders, now)
        )

    def _has_slot(self, kind: str) -> bool:
        most, taken = self._settings.active, len(self._pulls)
        room = _ROOM * most + _OVERTAKING
        if self._tiny and (self._tiny > most + _OVERTAKING or len(self._queued) > _BACKLOG):
            sharing = self._settings.tiny_per_place
            taken -= self._tiny - ceil(self._tiny / sharing)
            room += min(self._tiny, (sharing - 1) * most)
        if len(self._pulls) >= room:
            return False
        moving = taken - self._stalled
        if moving < most or moving >= most + _OVERTAKING or (first := self._queued.first_rank(kind)) is None:
            return moving < most
        # A download gets an extra slot if none of its kind is running, or if it is more urgent than one that
        # is.
        return not self._active.get(kind) or any(
            count and rank > first for rank, count in self._ranks.items()
        )

    def _advance(self, now: float) -> Out:
        """Start downloads while slots are free, then fill the request windows."""
        out: Out = []
        for kind in self._kinds if self._queued else ():
            postponed: list[Entry] = []
            while self._queued.first_rank(kind) is not None and self._has_slot(kind) and len(postponed) < 64:
                entry = self._queued.take(kind)
                record = entry[-1]
                if not self._is_served(record, holders := self._sources(record), now):
                    self._await_source(record, holders, now)
                    continue
                if isinstance(full := self.quotas.verdict(record), No):
                    if self.quotas.hold(record, now):
                        out.append(Tell(TransferStalled(record.key.text, record.sequence, full.sentence)))
                    continue
                rival = self._pulls.get(record.root)
                if rival is not None and not self._gives_way(rival, record, now):
                    postponed.append(entry)  # The same content is being downloaded under another name.
                    continue
                if rival is not None:
                    out += self._stop(rival, True, now)
                    self._enqueue(rival.record, now)
                verdict = self._rules.may_receive(record)
                if verdict:
                    out += self._start(record, entry[4], now)
                elif isinstance(verdict, No):
                    # The policy refuses this version for now, and calls `want` again once it is allowed.
                    out.append(Tell(TransferStalled(record.key.text, record.sequence, verdict.sentence)))
            for entry in postponed:
                self._queued.put_back(entry)
        return out + self.scheduler.fill(now)

    def _start(self, record: Record, urgency: float, now: float) -> Out:
        pull = Pull(record, self._rules.rank(record), now, urgency, last_progress=now)
        pull.from_bucket = self.from_bucket(record)
        self._pulls[record.root] = pull
        self._keys[record.key] = pull
        self._ranks[pull.rank] += 1
        self._tiny += record.size <= TINY_BYTES
        self._active[record.kind] = self._active.get(record.kind, 0) + 1
        if self._inventory.holds_content(record):
            # Only the metadata is new, so no chunk is transferred or copied.
            pull.phase = Phase.FINISHING
            return [self._finalising(record)]
        if self._needs_proof(record):
            pull.vouches = lambda peer: self._name_of(peer) == record.origin or self._confirmed(peer, record)
        return [*self._delete_partials(self.quotas.begin(record)), Reserve(record)]

    def _needs_proof(self, record: Record) -> bool:
        """Return whether a record's root might be that of content which its origin may not read."""
        reader = self._rules.reader(record.signer)
        if reader is None or record.signer == self._rules.me:
            return False
        return not any(reader.may_read(*held.key) for held in self._inventory.with_content(record.root))

    def _end(self, pull: Pull) -> None:
        del self._pulls[pull.root]
        del self._keys[pull.record.key]
        self._ranks[pull.rank] -= 1
        self._tiny -= pull.record.size <= TINY_BYTES
        self._active[pull.record.kind] -= 1
        self._stalled -= pull.stall_told and self._stalled > 0
        self._inventory.partial.pop(pull.root, None)
        self._inventory.elsewhere.pop(pull.root, None)
        self.scheduler.forget(pull.root)

    def _gives_way(self, pull: Pull, record: Record, now: float) -> bool:
        """Return whether a download yields to another record that claims a different size for its root.

        A root commits to size and chunk size, so one record is false. They alternate until a page verifies.
        A record whose origin does not prove that it has the content yields too.
        """
        same = (pull.record.size, pull.record.chunk_size) == (record.size, record.chunk_size)
        if same and pull.vouches is None:
            return False
        unverified = pull.phase is Phase.MANIFEST and pull.awaits_top_page
        return unverified and now >= pull.last_progress + self._settings.look_interval

    def _drop(self, pull: Pull, keep: bool, now: float) -> Out:
        return self._stop(pull, keep, now) + self._advance(now)

    def _stop(self, pull: Pull, keep: bool, now: float) -> Out:
        out: Out = [Abandon(pull.root, keep)]
        out += self._search.withdraw_interest(pull)
        out += self.scheduler.cancel(pull.root)
        self._end(pull)
        if pull.newer is not None:
            self._enqueue(pull.newer, now)
        return out

    # --- versions that no peer serves ------------------------------------------------

    def _is_served(self, record: Record, holders: list[PeerId], now: float) -> bool:
        """Return whether a download could make progress now."""
        if self.from_bucket(record) or any(self._may_serve(peer, now, record) for peer in holders):
            return True
        return not record.size or self._inventory.complete(record.root) is not None

    def _may_serve(self, peer: PeerId, now: float, record: Record | None = None) -> bool:
        """Return whether a peer can be sent requests, or is worth dialling. A full queue is no refusal."""
        source = self.scheduler.sources.get(peer)
        if source is None:
            return self._alive(peer) and now >= self._breakers.held_until(peer, BY_DIALLING, now)
        if now < self._breakers.held_until(peer, BY_ASKING, now):
            return False
        if record is not None and source.withholds(record.kind, now):
            return False
        if not source.busy_because:
            return True
        critical = record is not None and self._rules.priority_of(record) == "critical"
        return now >= source.busy_until and (critical or now >= source.spent_until)

    def _is_likely(self, peer: PeerId, record: Record) -> bool:
        """Return whether a source may hold the version; a linked peer would have confirmed it."""
        return peer not in self.scheduler.sources or self._confirmed(peer, record)

    def _await_source(self, record: Record, holders: list[PeerId], now: float, since: float = NEVER) -> None:
        """Park a version until one of `holders` serves again, or any peer confirms a copy."""
        before = self.unserved.get(record.key)
        since = min(since, now if before is None else before.since)
        names = [self._name_of(peer) for peer in holders]
        if record.origin not in map(self._name_of, self._holders(record)):
            names.append(record.origin)  # Wait for the origin too, although it is not a known member yet.
        self.unserved.put(record, since, names, self._refusals(holders, record))
        self.on_unserved(record.key, now)
        for peer in holders:
            if peer in self.scheduler.sources or self._alive(peer):
                self.unserved.watch(peer, now + self._settings.look_interval)

    def _park_if_unserved(self, pull: Pull, now: float, patience: float) -> Out:
        """Free the slot and space of a pull that no peer serves; after `patience` if others are queued."""
        if pull.phase not in ASKING or pull.asked or pull.pages_asked or pull.copying or pull.newer:
            return []
        record = pull.record
        excluded = self._exclusions(self._holders(record), record)
        if now < pull.last_progress + (patience if self._queued or excluded else STALLED):
            return []
        for peer, chunks in pull.holders.items():
            useful = chunks & pull.needed if pull.verified else pull.takes_pages_from(peer)
            if useful and self._may_serve(peer, now, record):
                return []
        holders = [peer for peer in self._holders(record) if self._is_likely(peer, record)]
        # A peer that is being dialled, or refers us to others, gets the whole timeout.
        if now < pull.last_progress + STALLED and any(self._may_serve(peer, now, record) for peer in holders):
            return []
        # Only a request shows whether a linked holder serves again. Until another download needs the slot or
        # the space, keeping the pull is cheaper than reopening its file for every retry.
        sources = filter(None, map(self.scheduler.sources.get, holders))
        linked = any(not source.withholds(record.kind, now) for source in sources)
        if linked and not self._queued and not self._backoff:
            return []
        out = self._report_stall(pull) + self._stop(pull, True, now)
        self._await_source(record, holders, now, since=pull.last_progress)
        return out + self._advance(now)

    def _resume(self, peer: PeerId, now: float) -> None:
        """Requeue the parked versions that this peer could serve."""
        for record in self.unserved.waiting_for(self._name_of(peer)):
            self._enqueue(record, now)

    def _check_sources(self, now: float) -> Out:
        """Dial the living peers that parked versions wait for; resume with those that serve again."""
        out: Out = []
        for peer in self.unserved.take_watched(now):
            linked = peer in self.scheduler.sources
            if not self.unserved.awaits(self._name_of(peer)) or not (linked or self._alive(peer)):
                continue
            self.unserved.watch(peer, now + self._settings.look_interval)
            if not linked:
                out.append(NeedLink(peer))
            elif self._may_serve(peer, now):
                self._resume(peer, now)
        return out

    def member_up(self, peer: PeerId, now: float) -> None:
        """Handle a member joining or coming back."""
        if self.unserved.awaits(self._name_of(peer)):
            self.unserved.watch(peer, now)

    def copy_confirmed(self, key: ArtifactKey, peer: PeerId, now: float) -> Out:
        """Handle a peer's confirmation of a copy: requeue the artifact if it is parked or queued."""
        parked = self.unserved.get(key)
        record = self._queued.get(key) if parked is None else parked.record
        if record is None or not self._confirmed(peer, record):
            return []
        if parked is None and self._name_of(peer) != record.origin:
            return []  # only the origin's confirmation changes its position in the queue
        self._enqueue(record, now)
        return self._advance(now) if self._has_slot(record.kind) else []

    # --- results from the local store -------------------------------------------------------------

    def reserved(
        self, root: bytes, manifest: Manifest | None, now: float, base: Manifest | None = None
    ) -> Out:
        """Handle a successful space reservation.

        `manifest` is given if it is already stored. `base` is the manifest of a local older version.
        """
        pull = self._pulls.get(root)
        if pull is None or pull.phase is not Phase.RESERVING:
            return []
        record = pull.record
        if base is not None and base.chunk_size == record.chunk_size and base.root != root:
            pull.base = base
        if manifest is not None and (manifest.size, manifest.chunk_size) != (record.size, record.chunk_size):
            return self._refuse(pull, "its size does not match its root hash", True, now)
        if manifest is not None and pull.vouches is None:
            return self._prepare(pull, manifest)
        if pull.from_bucket and record.size:
            return [BucketNeeded(record, 0)]
        pull.builder = ManifestBuilder(record.root, record.size, record.chunk_size)
        if pull.builder.complete:  # an empty file has no pages
            return self._prepare(pull, pull.builder.build())
        pull.phase = Phase.MANIFEST
        out = self._search.tell(pull)
        return out + self._search.look(pull, now) + self.scheduler.fill(now)

    def reserve_refused(self, root: bytes, reason: str, now: float) -> Out:
        """Handle a failed space reservation by scheduling a retry."""
        pull = self._pulls.get(root)
        return [] if pull is None else self._park(pull, reason, now)

    def bucket_manifest(self, record: Record, manifest: Manifest, now: float) -> Out:
        """Handle a manifest from the bucket. It is stored with this very record, which is proof enough."""
        if (pull := self._pulls.get(record.root)) is not None and pull.record == record:
            pull.vouches = None
        return self.reserved(record.root, manifest, now)

    def bucket_failed(self, record: Record, now: float) -> Out:
        """Stop a fetch from the bucket, keep its chunks, and let it wait for any source."""
        pull = self._keys.get(record.key)
        if pull is None or pull.record != record or not pull.from_bucket or pull.phase is Phase.FINISHING:
            return []
        pull.newer = pull.newer or record
        return self._drop(pull, keep=True, now=now)

    def _park(self, pull: Pull, reason: str, now: float) -> Out:
        key, record = pull.record.key, pull.newer or pull.record
        pull.newer = None
        out: Out = [
            Tell(TransferStalled(key.text, record.sequence, reason)),
            *self._backoff.park(record, now, reason),
        ]
        return out + self._drop(pull, keep=True, now=now)

    def pages_found(self, root: bytes, found: dict[bytes, bytes], now: float) -> Out:
        """Add the manifest pages that were found locally, in other versions."""
        pull = self._pulls.get(root)
        if pull is None or pull.builder is None:
            return []
        for page in pull.builder.wanted(len(found) + 4096):
            data = found.get(page.hash)
            if data is not None:
                pull.builder.add(page.level, page.index, data)
        return self._manifest_progress(pull, now, searched=True)

    def partial_ready(self, root: bytes, have: int, copying: int, now: float) -> Out:
        """Start requesting chunks, now that the partial file is open."""
        pull = self._pulls.get(root)
        if pull is None or pull.phase is not Phase.PREPARING:
            return []
        pull.begin(have, copying, now)
        record = pull.record
        self._inventory.partial[root] = (record, pull.have)
        self._inventory.elsewhere[root] = pull.holders
        missing = pull.count - pull.have.count
        out: Out = [Tell(TransferStarted(record.key.text, record.sequence, record.size, missing))]
        if pull.from_bucket and pull.needed:
            out.append(BucketNeeded(record, pull.needed))
            pull.copying, pull.needed = pull.copying | pull.needed, 0
        elif not pull.complete:
            # Now that we can track which chunks each holder has, ask the holders for their chunk sets.
            pull.search_at = now
            out += self._search.tell(pull)
        return out + self._continue(pull, now)

    def chunks_copied(self, root: bytes, copied: int, failed: int, now: float) -> Out:
        """Handle progress in copying chunks from the local store."""
        pull = self._pulls.get(root)
        if pull is None or pull.phase is not Phase.PULLING:
            return []
        pull.copied(copied, failed, now)
        if pull.from_bucket and pull.needed and not pull.copying:  # A local copy has failed.
            pull.copying, pull.needed = pull.needed, 0
            return [BucketNeeded(pull.record, pull.copying)]
        return self._continue(pull, now)

    def _continue(self, pull: Pull, now: float) -> Out:
        if pull.complete:
            pull.phase = Phase.FINISHING
            return [self._finalising(pull.record), *self.scheduler.fill(now)]
        return self._search.look(pull, now) + self.scheduler.fill(now)

    def finalised(self, record: Record, now: float) -> Out:
        """Free the slot of a version that is now visible."""
        pull = self._keys.get(record.key)
        if pull is None or pull.record != record:
            return []
        out = self._search.withdraw_interest(pull)
        out += self._backoff.over(record.key)
        self.scheduler.limit(record.key, None)
        newer = pull.newer
        self._end(pull)
        if newer is not None:
            self._enqueue(newer, now)
        return out + self._advance(now)

    def rejected(self, record: Record, reason: str, final: bool, now: float) -> Out:
        """Handle a failure to finalise; `final` means that the content is invalid, so there is no retry."""
        pull = self._keys.get(record.key)
        if pull is None or pull.record != record:
            return []
        return self._refuse(pull, reason, False, now) if final else self._park(pull, reason, now)

    def _refuse(self, pull: Pull, reason: str, keep: bool, now: float) -> Out:
        over = self._backoff.over(pull.record.key) + self._delete_partials(
            self.quotas.discard(pull.record.key)
        )
        return [*over, *self._reject(pull.record, reason), *self._drop(pull, keep, now)]

    def _reject(self, record: Record, reason: str) -> Out:
        """Mark a record's content as invalid, so that it is never tried again."""
        if len(self._hopeless) >= 10_000:
            self._hopeless.pop(next(iter(self._hopeless)))
        self._hopeless[record.hash] = reason
        return [Tell(ArtifactRejected(record.key.text, record.sequence, reason))]

    def retry(self, now: float) -> Out:
        """Retry at once all versions that failed on the local disk."""
        for record in self._backoff.take():
            self._enqueue(record, now)
        return self._advance(now)

    def _manifest_progress(self, pull: Pull, now: float, searched: bool) -> Out:
        builder = pull.builder
        assert builder is not None
        if builder.complete:
            return self._prepare(pull, builder.build())
        if not searched:
            # An inner page lists child pages, which an older local version may already have.
            pull.phase = Phase.FINDING_PAGES
            wanted = builder.wanted(4096, pull.pages_asked)
            return [FindPages(pull.root, tuple((page.level, page.index, page.hash) for page in wanted))]
        pull.phase = Phase.MANIFEST
        return self.scheduler.fill(now)

    def _prepare(self, pull: Pull, manifest: Manifest) -> Out:
        pull.builder = None
        pull.manifest = manifest
        pull.phase = Phase.PREPARING
        return [BeginPartial(pull.record, manifest, b"" if pull.base is None else pull.base.root)]

    # --- links and holders -----------------------------------------------------------

    def link_opened(self, peer: PeerId, now: float) -> Out:
        """Add a newly linked peer as a source, and resume the versions that wait for it."""
        self.scheduler.link_opened(peer, now)
        out: Out = []
        for pull in self._pulls.values():
            holds = peer in self._holders(pull.record)
            if pull.told is not None and (holds or len(pull.told) <= pull.reach):
                pull.told[peer] = None
                out.append(Send(peer, Interest(pull.root, True), LINK))
            if holds:
                pull.set_holder(peer, ALL)
        self._resume(peer, now)
        return out + self._advance(now)

    def link_broken(self, peer: PeerId, now: float, replaced: bool = False) -> Out:
        """Reassign a disconnected peer's requests. `replaced` means that a newer link took over."""
        source = self.scheduler.sources.get(peer)
        if source is None:
            return []
        out: Out = []
        if source.chunks and not source.answered_once and not replaced:
            out.append(RouteFailed(peer, BY_ASKING, "the link broke before any request was answered"))
        self.scheduler.link_broken(peer)
        for pull in list(self._pulls.values()):
            pull.drop_holder(peer)
            if pull.told is not None:
                pull.told.pop(peer, None)
            pull.search_at = now
            out += self._search.look(pull, now)
        return out + self.scheduler.fill(now)

    def heard(self, peer: PeerId, now: float) -> None:
        """Record that something arrived on a peer's link."""
        source = self.scheduler.sources.get(peer)
        if source is not None:
            source.heard_at = now

    def holder_known(self, root: bytes, peer: PeerId, now: float) -> Out:
        """Handle a peer's announcement of a complete copy."""
        pull = self._pulls.get(root)
        if pull is None:
            return []
        source = self.scheduler.sources.get(peer)
        if source is not None:
            if not self._search.is_welcome(pull, peer):
                return []
            pull.set_holder(peer, ALL)
            return self._has_more(source, pull, now)
        pull.search_at = now
        return self._search.look(pull, now)

    # --- messages -------------------------------------------------------------------

    def receive(self, message: Message, sender: PeerId, source: Address | LinkId, now: float) -> Out:
        """Handle a message from a holder."""
        giver = self.scheduler.sources.get(sender)
        if giver is None:
            return []
        match message:
            case Have():
                return self._heard_have(giver, message, now)
            case HaveMore():
                pull = self._pulls.get(message.root)
                if pull is not None:
                    pull.add_to_holder(sender, message.indices)
                    return self._has_more(giver, pull, now)
            case Page():
                return self._heard_page(giver, message, now)
            case Busy():
                ask = giver.asks.get(message.request)
                if ask is not None:
                    pause = min(max(message.retry_after, 0.05), 60.0)
                    until = now + pause * (1 + 0.5 * self._rng.random())
                    giver.refuses(message.reason, now)
                    if message.reason and not ask.critical:
                        giver.spent_until = until
                    else:
                        giver.busy_until = until
                    self.scheduler.refused(giver, ask)
                    pull = self._pulls.get(ask.root)
                    if message.reason and pull is not None:
                        return (
                            self.scheduler.answered(giver)
                            + self.scheduler.fill(now)
                            + self._if_stalled(pull, now)
                        )
                return self.scheduler.answered(giver) + self.scheduler.fill(now)
            case NoChunks():
                return self.scheduler.answered(giver) + self._heard_no(giver, message, now)
        return []

    def _if_stalled(self, pull: Pull, now: float) -> Out:
        """After a refusal with a reason, report the stall at once if no other holder is available."""
        others = any(
            peer in self.scheduler.sources and self.scheduler.sources[peer].may_be_asked(now)
            for peer in pull.holders
        )
        return [] if others or pull.asked else self._report_stall(pull)

    def _report_stall(self, pull: Pull) -> Out:
        if pull.stall_told or (pull.from_bucket and pull.copying):  # The bucket has its own timeouts.
            return []
        pull.stall_told = True
        return [Tell(TransferStalled(pull.record.key.text, pull.record.sequence, self._why_stalled(pull)))]

    def _why_stalled(self, pull: Pull) -> str:
        if not pull.holders:
            return self._exclusions(self._holders(pull.record), pull.record) or NO_HOLDER
        return self.refusals(pull) or "no holder answers"

    def _heard_have(self, giver: Source, message: Have, now: float) -> Out:
        pull = self._pulls.get(message.root)
        if pull is None:
            return []
        if message.state == 2:
            pull.set_holder(giver.peer, ALL)
        elif message.state == 0:
            pull.drop_holder(giver.peer)
            return self._declined(pull, now)
        elif not pull.verified:
            pull.hear_some(giver.peer, 0)
        elif message.offset % 8 == 0 and message.offset < pull.count:
            chunks = int.from_bytes(message.bitmap, "little") << message.offset
            pull.hear_some(giver.peer, chunks & full_set(pull.count))
        return self._has_more(giver, pull, now)

    def _has_more(self, source: Source, pull: Pull, now: float) -> Out:
        """Send requests to a source that has announced more chunks.

        If every chunk is already requested, it can only get hedges, so other sources need no rescheduling.
        """
        self.scheduler.schedule_hedge_scan(pull, now)
        return self.scheduler.refill(source, now, alone=pull.verified and not pull.needed)

    def _heard_page(self, giver: Source, message: Page, now: float) -> Out:
        ask = giver.asks.get(message.request)
        place = (message.level, message.index)
        if ask is None or place not in ask.pages:
            return []
        giver.progressed(ask, now)
        giver.answered(ask, ask.pages.index(place))
        out = self.scheduler.answered(giver)
        pull = self._pulls.get(ask.root)
        if pull is None or pull.builder is None:
            return out + self.scheduler.fill(now)
        if pull.pages_asked.get(place) == giver.peer:
            del pull.pages_asked[place]
        data: bytes | None = message.data
        if message.changes:
            before = None if pull.base is None else pull.base.find_page(*place)
            data = None if before is None else changed_page(before, message.data)
        if data is None or not pull.builder.add(message.level, message.index, data):
            # Until the top page verifies, the record may be at fault rather than the sender.
            if pull.builder.begun or giver.peer in self._holders(pull.record):
                giver.lied(now)
            pull.drop_holder(giver.peer)
            return out + self.scheduler.fill(now)
        pull.last_progress = now
        return out + self._manifest_progress(pull, now, searched=message.level == 0)

    def _heard_no(self, giver: Source, message: NoChunks, now: float) -> Out:
        ask = giver.asks.get(message.request)
        pull = self._pulls.get(message.root)
        if ask is not None and ask.root == message.root:
            if message.indices and not ask.pages:
                lost = [index for index in message.indices if index in ask.waiting]
                self.scheduler.refund(giver, ask.root, sum(ask.waiting[index] for index in lost))
                for index in message.indices:
                    giver.answered(ask, index)
                if pull is not None:
                    pull.give_back(lost)
            else:
                self.scheduler.give_back(giver, ask)
        if pull is None:
            return self.scheduler.fill(now)
        if message.reason == EXCLUDED_FROM + pull.record.kind:
            if pull.record.kind in giver.withheld and pull.awaits_top_page:
                pull.stall_told = True  # Report the exclusion once, not at every retry.
            giver.withheld[pull.record.kind] = now + _WITHHELD
        pull.remove_from_holder(giver.peer, message.indices)
        if message.others:
            out = self._search.ask_others(pull, giver.peer, _ids(message.others), now)
            return out + self.scheduler.fill(now)
        # Search again soon, backing off the longer there is no progress.
        pull.search_at = min(pull.search_at, now + 1.0 + 0.1 * max(0.0, now - pull.last_progress))
        return self._declined(pull, now)

    def _declined(self, pull: Pull, now: float) -> Out:
        """Continue with other peers, or another version, after a peer turned out not to have the data."""
        out = self.scheduler.fill(now)
        return out + (self._park_if_unserved(pull, now, 0.0) or self._leave_unserved(pull, now, 0.0))

    # --- bodies -------------------------------------------------------------------------

    def body_arrives(self, peer: PeerId, request: int, index: int, length: int, now: float) -> Out:
        """Return `AcceptBody` or `DiscardBody` for a chunk whose first bytes have arrived."""
        source = self.scheduler.sources.get(peer)
        ask = source.asks.get(request) if source is not None else None
        if source is not None and ask is not None and not ask.pages and index not in ask.begun:
            expected = ask.waiting.get(index, ask.late.get(index))
            pull = self._pulls.get(ask.root)
            if expected is not None and (length == expected or (ask.compressed and length < expected)):
                source.progressed(ask, now)
                if source.cancelled and source.cancelled.pop((request, index), None) is not None:
                    self.scheduler.charge(source, ask.root, expected, now)
                self.scheduler.refund(source, ask.root, expected - length)
                if (
                    pull is not None
                    and pull.verified
                    and pull.manifest is not None
                    and index not in pull.have
                ):
                    hash_ = pull.manifest.chunk_hash(index)
                    others = self.scheduler.begins(source, ask, index, pull, now)
                    return [AcceptBody(peer, request, ask.root, index, length, hash_), *others]
                source.answered(ask, index)
            elif expected is not None:
                # A wrong length counts the same as a wrong hash.
                self.chunk_bytes_wasted += length
                discard = DiscardBody(peer, request, index, length)
                return [discard, *self.chunk_bad(peer, request, ask.root, index, "wrong length", now)]
        self.chunk_bytes_wasted += length
        if ask is not None and (pull := self._pulls.get(ask.root)) is not None:
            pull.bytes_twice += length
        if source is not None and (came := source.cancelled.pop((request, index), None)) is not None:
            self.scheduler.charge(source, came, length, now)
            if (pull := self._pulls.get(came)) is not None:
                pull.bytes_wasted += length
        return [DiscardBody(peer, request, index, length)]

    def chunk_stored(
        self, peer: PeerId, request: int, root: bytes, index: int, length: int, now: float
    ) -> Out:
        """Handle a verified and written chunk; `length` is its size on the wire."""
        pull = self._pulls.get(root)
        whole = length if pull is None or index >= pull.count else pull.length(index)
        self.chunk_bytes_not_received += whole - length
        source = self.scheduler.sources.get(peer)
        ask = source.asks.get(request) if source is not None else None
        begun: float | None = None
        late = True  # also if its request was dropped and the chunk was reassigned
        out: Out = []
        if source is not None and ask is not None:
            begun = ask.begun.get(index)
            late = not source.answered(ask, index)
            source.received(whole, now)
            if source.withheld and pull is not None:
                source.withheld.pop(pull.record.kind, None)
            out += self.scheduler.answered(source)
        if pull is None:
            return out + self.scheduler.refill(source, now)
        if begun is not None:
            pull.took(now - begun)
        twice = late or pull.asked.get(index, 0) > 1
        stored = pull.stored(index, whole, now)
        pull.bytes_spared += stored * (whole - length)
        if not stored:
            self.chunk_bytes_wasted += length
            pull.bytes_twice += length
        elif twice:
            out += self.scheduler.cancel_others(root, index)
        if pull.complete:
            return out + self._continue(pull, now)
        return out + self.scheduler.refill(source, now)

    def chunk_bad(self, peer: PeerId, request: int, root: bytes, index: int, reason: str, now: float) -> Out:
        """Handle a chunk that failed verification: it is not stored, and its sender is tried last."""
        out: Out = []
        self.scheduler.failed(peer, request, root, index)
        source = self.scheduler.sources.get(peer)
        if source is not None:
            source.lied(now)
        pull = self._pulls.get(root)
        if pull is not None:
            pull.remove_from_holder(peer, (index,))
            out.append(Tell(BadChunk(self._name_of(peer), pull.record.key.text, index)))
        return out + self.scheduler.fill(now)

    def chunk_unstored(
        self, peer: PeerId, request: int, root: bytes, index: int, reason: str, now: float
    ) -> Out:
        """Handle a chunk that could not be written to the local disk."""
        self.scheduler.failed(peer, request, root, index)
        pull = self._pulls.get(root)
        # Ignore a duplicate chunk that arrives while the version is being finalised.
        return [] if pull is None or pull.phase is Phase.FINISHING else self._park(pull, reason, now)

    def base_lost(self, peer: PeerId, request: int, root: bytes, index: int, now: float) -> Out:
        """Handle an unreadable delta base: request the chunk again, and stop using deltas."""
        self.scheduler.failed(peer, request, root, index)
        pull = self._pulls.get(root)
        if pull is not None:
            pull.base = None
        return self.scheduler.fill(now)

    def room_made(self, freed: int, now: float) -> Out:
        """Retry at once the failed versions that fit into `freed` bytes of newly free disk space."""
        for record in self._backoff.take(fitting=freed):
            self._enqueue(record, now)
        return self._advance(now)

    # --- time --------------------------------------------------------------------------------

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
        for record in (*self._backoff.take(due=now), *self.quotas.take_fitting(now)):
            self._enqueue(record, now)
        out += self._check_sources(now)
        patience = self._settings.look_interval
        for pull in list(self._pulls.values()):
            if self._pulls.get(pull.root) is pull:
                out += self._park_if_unserved(pull, now, patience) or self._leave_unserved(
                    pull, now, patience
                )
            if self._pulls.get(pull.root) is not pull:
                continue
            out += self._search.look(pull, now)
            if pull.phase in ASKING and now > pull.last_progress + STALLED:
                out += self._report_stall(pull)
        self._stalled = sum(pull.stall_told for pull in self._pulls.values())
        return out + self._advance(now)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        due = min(self.scheduler.ask_at, self.unserved.check_at, self.quotas.check_at)
        if self._backoff.waiting:
            due = min(due, self._backoff.next_wakeup())
        if not self._pulls:
            return due  # Without downloads, no request can time out.
        silence, never = self._settings.silence, -NEVER
        for source in self.scheduler.engaged.values():
            if source.chunks and source.last_progress + silence < due:
                due = source.last_progress + silence
            if never < source.busy_until < due:
                due = source.busy_until
            if never < source.spent_until < due:
                due = source.spent_until
        for pull in self._pulls.values():
            if pull.search_at < due and pull.phase in ASKING:
                due = pull.search_at
        return due

    # --- status -----------------------------------------------------------------------------------

    def pulls(self) -> list[Pull]:
        """Return the active downloads, from which `PeerCore` builds its views."""
        return list(self._pulls.values())

    def under_way(self, key: ArtifactKey) -> Record | None:
        """Return the version of an artifact that is being downloaded, or waits only for a slot."""
        pull = self._keys.get(key)
        return self._queued.get(key) if pull is None else pull.record

    def wanted(self, key: ArtifactKey) -> Record | None:
        """Return the version of an artifact that is under way, or waits for a source or a retry."""
        parked = self.unserved.get(key)
        return self.under_way(key) or self._backoff.get(key) or (None if parked is None else parked.record)

    def is_progressing(self, record: Record, now: float) -> bool:
        """Return whether this version is being downloaded and is not stalled."""
        pull = self._keys.get(record.key)
        if pull is None or pull.record != record:
            return False
        return (
            pull.phase not in ASKING
            or now < pull.last_progress + self._settings.look_interval
            or (
                pull.verified
                and any(self._alive(peer) and has & ~pull.have.as_int() for peer, has in pull.holders.items())
            )
        )

    def flowing(self) -> list[str]:
        """Return the artifacts that are receiving chunks, whose earlier errors are therefore obsolete."""
        return [
            pull.record.key.text
            for pull in self._pulls.values()
            if pull.phase is Phase.PULLING and pull.bytes_received and not pull.stall_told
        ]

    def missing(self) -> int:
        """Return how many wanted versions are not complete here."""
        return len(self._pulls) + self.waiting()

    def waiting(self) -> int:
        """Return how many wanted versions have no download slot."""
        return len(self._queued) + len(self._backoff) + len(self.unserved)

    def blocked(self) -> tuple[int, Pull] | None:
        """Return how many versions are queued while every slot is stalled, and the oldest of those pulls."""
        if self._queued and self._pulls and all(pull.stall_told for pull in self._pulls.values()):
            return len(self._queued), next(iter(self._pulls.values()))
        return None

    def refused(self) -> list[tuple[float, Record, str]]:
        """Return (retry time, version, reason) for each version that failed on the local disk."""
        return self._backoff.listed()

    def queued(self) -> list[Record]:
        """Return the versions that wait for a slot."""
        return self._queued.records()

    def lacked(self) -> Iterator[tuple[Record, int]]:
        """Yield every wanted version that is incomplete, with its remaining bytes."""
        for pull in self._pulls.values():
            yield pull.record, pull.record.size - pull.bytes_done()
        for record in (*self._queued.records(), *self._backoff.records(), *self.quotas.waiting()):
            yield record, record.size
        for parked in self.unserved:
            yield parked.record, parked.record.size

    def bytes_done(self, key: ArtifactKey) -> int:
        """Return the bytes stored so far of this artifact's active download."""
        pull = self._keys.get(key)
        return 0 if pull is None else pull.bytes_done()

    def progress_of(self, key: ArtifactKey, now: float) -> str:
        """Describe a wanted artifact's progress and estimated time; empty if it is not wanted."""
        pull = self._keys.get(key)
        if pull is not None:
            names = "the bucket" if pull.from_bucket else names_text(sorted(map(self._name_of, pull.holders)))
            share = 100 * pull.bytes_done() // max(pull.record.size, 1)
            done = f"{bytes_text(pull.bytes_done())} of {bytes_text(pull.record.size)} ({share} %) are here"
            refused = f" But {self.refusals(pull)}." if self.refusals(pull) else ""
            if not names:
                return f"{done}, but no peer that has the rest is reachable."
            left = _time_left(pull.record.size - pull.bytes_done(), pull.meter.rate)
            return f"It is coming from {names}{left}: {done}.{refused}"
        parked = self.unserved.get(key)
        if parked is not None:
            return f"It waits for a source: {parked.refusals or NO_HOLDER}."
        record = self._queued.get(key)
        if record is None:
            refusal = self._backoff.refusal(key)
            if refusal is None:
                return ""
            again = f"it is tried again in {max(0.0, refusal[0] - now):.0f} s"
            return f"It could not be stored here ({refusal[1]}); {again}."
        pulls = [pull for pull in self._pulls.values() if not pull.stall_told]
        before = [*(pull.record for pull in pulls), *self._queued.before(key)]
        size = record.size + sum(each.size for each in before) - sum(pull.bytes_done() for pull in pulls)
        turn = f"after {files_text(each.kind for each in before)}" if before else "next"
        return f"It comes {turn}{_time_left(size, sum(pull.meter.rate for pull in pulls))}."

    def refusals(self, pull: Pull) -> str:
        """Describe which holders are refusing to serve, and their reasons."""
        return self._refusals(pull.holders, pull.record)

    def _exclusions(self, peers: Iterable[PeerId], record: Record) -> str:
        sources = filter(None, map(self.scheduler.sources.get, peers))
        names = sorted(self._name_of(source.peer) for source in sources if record.kind in source.withheld)
        return f"`exclude:` on {names_text(names)} keeps {record.kind} from this node" if names else ""

    def _refusals(self, peers: Collection[PeerId], record: Record) -> str:
        sources = self.scheduler.sources
        found = [(self._name_of(peer), sources[peer].busy_because) for peer in peers if peer in sources]
        said = [f"{name}: {reason}" for name, reason in sorted(found) if reason]
        return "; ".join(filter(None, [*said, self._exclusions(peers, record)]))

    def set_limits(self, total: float | None, now: float) -> Out:
        """Set the total receive rate limit, and reload the per-peer limits from the rules."""
        self.scheduler.set_limits(total, now)
        return self.scheduler.fill(now)


def _time_left(size: int, rate: float) -> str:
    """Describe how long `size` bytes take at this rate; empty if the rate is 0."""
    return f", in {estimate_text(size / rate)}" if rate > 0 else ""


def _ids(joined: bytes) -> list[PeerId]:
    return [PeerId(joined[start : start + 16]) for start in range(0, len(joined), 16)]
