"""`BucketMachine`: connects the state machines of this package, and routes their jobs and messages.

Without a bucket in the cluster it has no deadline, sends nothing, and draws no random number.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from ringgossip.bucket.rules import jobs
from ringgossip.bucket.rules.access import Access, is_probe
from ringgossip.bucket.rules.audit import Auditor
from ringgossip.bucket.rules.claims import Claims
from ringgossip.bucket.rules.contents import contents_of
from ringgossip.bucket.rules.discovery import Discovery
from ringgossip.bucket.rules.fetches import Fetches
from ringgossip.bucket.rules.first_read import FirstRead
from ringgossip.bucket.rules.kept_versions import KeptVersions
from ringgossip.bucket.rules.key_holders import READS, WRITES, ability, bucket_id
from ringgossip.bucket.rules.uploads import Uploads
from ringgossip.bucket.rules.verification import Verification
from ringgossip.content.archive import ArchiveSummary
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, NEVER, BucketNeeded, BucketProgressed, Out, Send
from ringgossip.protocol.interfaces.bucket import BucketView
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.replica_map import entry_of, key_hash_of
from ringgossip.protocol.replicas.redundancy.older_version_repair import OlderVersionRepair
from ringgossip.wire import messages as wire

_DRAIN_RETRY: Final = 3.0  # the longest pause between the probes of a failing bucket during a drain


class BucketMachine:
    """The bucket, as the rest of the core sees it."""

    def __init__(
        self,
        context: Context,
        older_versions: OlderVersionLookup,
        older_version_repair: OlderVersionRepair,
        *,
        orders: Callable[[], Iterable[bytes]],
        is_held: Callable[[Record], bool],
        is_caught_up: Callable[[], bool],
    ) -> None:
        """The parts describe the callbacks."""
        self._settings = settings = context.settings.rules.bucket  # None if this node has no bucket
        self._name = context.signer.certificate.name
        self._catalog = context.catalog
        self._membership = context.membership
        self._rules = context.rules
        self._placement = context.placement
        self.contents = contents_of(context)
        contents = self.contents
        self._holders = contents.key_holders
        self.access = access = Access(context.rng)
        self._claims = claims = Claims(
            me=context.me, key_holders=self._holders, access=access, unsent=context.unsent
        )
        self._writes = writes = settings is not None and settings.write
        self.first_read = first_read = FirstRead(rules=context.rules, access=access)
        self._transfer = context.transfer
        self.discovery = discovery = Discovery(
            context, writes=writes, contents=contents, access=access, first_read=first_read, orders=orders
        )
        self.uploads = Uploads(
            context,
            settings=settings,
            contents=contents,
            access=access,
            discovery=discovery,
            claims=claims,
            is_caught_up=is_caught_up,
        )
        self.fetches = Fetches(
            context,
            older_versions=older_versions,
            contents=contents,
            access=access,
            discovery=discovery,
            claims=claims,
            is_held=is_held,
        )
        self.kept = KeptVersions(
            context, contents=contents, discovery=discovery, older_version_repair=older_version_repair
        )
        self._auditor = Auditor(context, access=access, discovery=discovery)
        self._verification = Verification(context, access=access, discovery=discovery, uploads=self.uploads)
        self._is_used = False  # whether we have a bucket, or have seen a member that has one
        self._due = NEVER
        self._drained_origin: str | None = None  # whose artifacts the last drain covered; None for all

    def start(self, now: float) -> None:
        """Begin to use the configured bucket, if there is one."""
        if self._settings is not None:
            self._is_used = True
            self.discovery.start(now)
            if self._settings.write:
                self._auditor.start(now)

    def ability(self) -> str:
        """Return the words that advertise our access; empty until the bucket has answered."""
        settings = self._settings
        mode = self.access.mode
        if settings is None or not mode or not self.first_read.is_scanned:
            return ""
        if mode == WRITES and not self.first_read.is_loaded:
            mode = READS  # We can fetch what we have read, but do not know yet what the bucket lacks.
        kinds = settings.stored_kinds
        marker = self.discovery.marker
        others = self._rules.facts().abilities
        return ability(bucket_id(settings.url, self._name, marker), marker, mode, kinds, others)

    def drain(self, now: float, is_brief: bool = False) -> Out:
        """Upload what we hold, or only what we published, at once, and audit what the drain relies on."""
        self._due = now
        if self._settings is not None:
            self._auditor.drain(now)
        if self.access.problem or (self._writes and not self.access.writing.works):
            self.access.retry(now)  # The user may just have fixed it.
            self.contents.is_probed = True
        self._drained_origin = self._name if is_brief else None
        return self.uploads.drain(now, self._drained_origin)

    def _may_recover(self) -> bool:
        """Return whether our access fails, and a drain should wait for it.

        A peer that has just started cannot tell an outage from wrong keys, so it waits for both.
        """
        return bool(self.access.problem) and not self.access.is_foreign and not self.is_read_for_us()

    def _resume_drain(self, now: float) -> Out:
        """Keep a drain waiting through an outage, and hurry its uploads once its probes have ended."""
        if self._placement.draining and self._may_recover():
            self.access.retry(now + _DRAIN_RETRY)
            self.contents.is_probed = True
            return []
        if not self.contents.is_probed or self.is_loading():
            return []
        if self.access.count(is_probe):
            return []
        self.contents.is_probed = False
        return self.uploads.drain(now, self._drained_origin)

    def view(self, now: float) -> BucketView:
        """Return the state of the bucket, for `status`."""
        name_of = self._membership.name_of
        access = self.access
        stuck = [
            f"{record.key.text} cannot be uploaded, because no node that writes to it may receive "
            f"{record.kind}: see `receive:`, `disk:` and the read rights of this node"
            for record in self.uploads.stuck(now)[:1]
        ]
        return BucketView(
            {WRITES: "write", READS: "read"}.get(access.mode if access.reading.works else "", "none"),
            access.problem or access.hanging(now),
            (*stuck, *access.faults(now)),
            tuple(sorted(map(name_of, self._holders.readers()))),
            tuple(sorted(map(name_of, self._holders.writers()))),
            len(self.contents.newest),
            self.uploads.waiting(),
            self.uploads.delay(now),
            dict(self.uploads.to_prune.unproven.values()),
        )

    # --- records and copies -----------------------------------------------------------------------

    def on_record_admitted(self, record: Record, now: float) -> None:
        """Consider uploading a new record, and fetching the older versions that it makes necessary."""
        self.uploads.on_artifact_changed(record, now)
        self.kept.check(record, now)

    def on_copy_added(self, record: Record, now: float) -> None:
        """Handle a version that has become readable here: we can upload it, and need not fetch it."""
        self.uploads.on_artifact_changed(record, now)
        self.contents.check(record.key, now)
        self.kept.check(record, now)

    def on_contents_changed(self, newest: Record, now: float) -> None:
        """Handle a change of what the bucket has of the artifact with this newest record."""
        self.uploads.on_stored_version_changed(newest, now)
        self.contents.check(newest.key, now)
        self.kept.check(newest, now)

    def on_orders_changed(self, now: float) -> None:
        """Schedule the upload of any order that the bucket lacks."""
        self.discovery.orders_changed(now)

    def on_invalid_order(self, now: float) -> Out:
        """Report an object in `orders/` that our authority has not signed."""
        warning = "an object in orders/ is not an order of this cluster's authority; it is ignored"
        return self.access.fault(b"", warning, now)

    def fetch(self, notice: BucketNeeded, now: float) -> Out:
        """Fetch the chunks or the manifest that a download needs."""
        return self.fetches.needed(notice, now)

    def describe(self, key_hash: bytes, now: float) -> Out:
        """Find the records of an artifact's stored versions."""
        return self.discovery.describe(key_hash, now)

    def hurry_if_ours(self, record: Record, now: float) -> bool:
        """Hurry a version if this node may have to upload it; return whether that is so."""
        return self.uploads.hurry_if_ours(record, now)

    def is_uploading(self) -> bool:
        """Return whether we have an upload to finish."""
        return self.uploads.is_uploading()

    def is_ending(self) -> bool:
        """Return whether we upload tombstones, or are about to."""
        return self.uploads.is_ending()

    def awaits_tombstone(self, newest: Record | ArchiveSummary) -> bool:
        """Return whether the bucket has a version of an artifact, but not the withdrawal that follows it."""
        return self.uploads.awaits_tombstone(newest)

    # --- the first read; `BucketProgressed` follows whenever one of these answers may have changed ---

    def prioritise_name(self, kind: str, name: str, now: float) -> Out:
        """Read the records of a name before the others, and fetch it first, because a caller waits for it."""
        if self.first_read.awaited(kind, name):
            self._due = now
            self.fetches.awaited(kind, name, now)
        return []

    def read_progress(self) -> tuple[bool, bool]:
        """Return whether the first read has covered the names that we select by pattern, and all names."""
        return self.first_read.has_read_selected(), self.first_read.is_loaded

    def is_reading(self, kind: str, name: str) -> bool:
        """Return whether the first read may still find a record of this name."""
        return self.first_read.is_reading(kind, name)

    def is_loading(self) -> bool:
        """Return whether the first read is incomplete, and progressing."""
        return self.first_read.is_loading()

    def has_loaded(self) -> bool:
        """Return whether the first read is complete; true also on a node without a bucket."""
        return self._settings is None or self.first_read.is_loaded

    def is_read_for_us(self) -> bool:
        """Return whether we cannot read the bucket, for example without keys, but a member has read it."""
        return bool(self.access.reading.problem and not self.first_read.is_loaded and self._holders.writers())

    def first_read_warning(self, now: float) -> str:
        """Return why callers go on without the first read; empty if they do not, or a member has made it."""
        return "" if self.is_read_for_us() else self.first_read.warning()

    # --- members ----------------------------------------------------------------------------------

    def on_member_up(self, peer: PeerId, now: float) -> None:
        """Handle a member that has joined or restarted."""
        self.discovery.member_changed(peer)
        self.fetches.member_up(now)

    def on_member_down(self, peer: PeerId, now: float) -> None:
        """Handle a member that has left, or was declared dead."""
        self.discovery.member_changed(peer)
        self.discovery.member_down(now)

    def member_changed(self, peer: PeerId, now: float) -> Out | None:
        """Handle new metadata or a new state of a member; return None unless its access has changed."""
        if not self._holders.update(peer):
            return None
        self._is_used = True
        self._due = now
        self._claims.holders_changed(peer, now)
        self.uploads.rescan()
        self.fetches.readers_changed(now)
        self.kept.readers_changed(now)
        return self.discovery.holders_changed(peer, now)

    def link_opened(self, peer: PeerId, now: float) -> Out:
        """Repeat to a member with keys what it may have missed."""
        return self.discovery.holders_changed(peer, now) if peer in self._holders.ours else []

    def receive(self, message: wire.Message, sender: PeerId, now: float) -> Out:
        """Handle a message about the bucket."""
        discovery = self.discovery
        self._due = now
        match message:
            case wire.BucketNews():
                self._verification.news_received(message, sender, now)
                return discovery.news_received(message, sender, now)
            case wire.BucketList():
                return discovery.list_received(message, sender, now)
            case wire.BucketVersions():
                return discovery.versions_received(message, sender)
            case wire.BucketBusy():
                self._claims.received(message, sender, now)
            case wire.BucketListWanted() if discovery.has_keys:
                return discovery.list_wanted(message, sender, now)
            case wire.BucketVersionsWanted() if discovery.has_keys:
                return discovery.versions_wanted(message, sender, now)
            case wire.BucketWanted() if discovery.has_keys:
                discovery.watch(sender)
                return self._wanted(message, sender, now)
        return []

    def _wanted(self, message: wire.BucketWanted, sender: PeerId, now: float) -> Out:
        entry = message.entry
        newest = self._catalog.with_key_hash(key_hash_of(entry))
        if newest is None:
            return []
        stored = self.contents.newest.get(newest.key.hash, b"")
        out: Out = []
        if message.action == wire.FETCH:
            out += self.fetches.requested(entry, sender, now)
        elif message.action == wire.VERIFY:
            if self._membership.name_of(sender) == newest.origin and stored == entry == entry_of(newest):
                out += self._verification.read_back(newest, sender, now)
        elif message.action == wire.HURRY:
            self.uploads.on_artifact_changed(newest, now, urgent=True)
            self.fetches.hurried(newest.key, now)
        # The sender's belief about the bucket may be out of date.
        believes_stored = message.action in (wire.FETCH, wire.VERIFY)
        if believes_stored and stored < entry:
            out.append(Send(sender, wire.BucketNews(stored, entry), LINK))
        elif not believes_stored and stored >= entry:
            out.append(Send(sender, wire.BucketNews(stored, b""), LINK))
        return out

    # --- verification, for `offload` --------------------------------------------------------------

    def verify(self, record: Record, now: float) -> Out:
        """Have our newest version uploaded and read back. The caller repeats this until `is_verified`."""
        return self._verification.request(record, now)

    def is_verified(self, record: Record, now: float) -> bool:
        """Return whether every byte of a version was recently read back from the bucket."""
        return self._verification.is_verified(record, now)

    # --- jobs and time ----------------------------------------------------------------------------

    def done(self, ticket: int, result: Any, now: float) -> Out:
        """Handle the result of a job, whose type `jobs.py` names."""
        if isinstance(result, jobs.JobProgress):
            self._transfer.scheduler.received(result.length, now)
            if not result.length:
                self.first_read.progressed(now)
            return []
        job, _ = self.access.running.pop(ticket)
        was_loading = self.is_loading()
        out = self.access.done(job, result, now)
        if self.access.is_foreign:
            out += self.discovery.found_foreign()
        if was_loading and not self.is_loading():
            out.append(BucketProgressed())
        match job:
            case jobs.ListNames():
                out += self.first_read.listed(job.kind, result, now)
            case jobs.Scan():
                out += self.discovery.scanned(result, now)
                out += self.uploads.to_prune.listed(
                    result.heads if isinstance(result, jobs.Scanned) else (), now
                )
            case jobs.Describe():
                out += self.discovery.described(job, result, now)
            case jobs.Upload() | jobs.Rebase() | jobs.Prune():
                out += self.uploads.done(job, result, now)
                if isinstance(result, jobs.Uploaded):
                    self._auditor.uploaded(job.record)
            case jobs.FetchManifest() | jobs.FetchChunks():
                out += self.fetches.done(job, result, now)
                if result is None:
                    self.kept.fetched(job.record, now)
            case jobs.Audit():
                out += self._auditor.done(job, result, now)
            case jobs.Verify():
                out += self._verification.done(job, result, now)
        self._due = now  # Start more only after the notices in `out` have been handled.
        return out

    def wake(self, now: float) -> Out:
        """Start whatever is due, or has become possible."""
        self._due = NEVER
        out = self.discovery.advance(now) + self._resume_drain(now)
        out += self.uploads.advance(now) + self.fetches.advance(now)
        return out + self.kept.advance(now) + self._auditor.advance(now) + self._claims.advance(now)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if not self._is_used:
            return NEVER
        parts = self.discovery, self.uploads, self.fetches, self.kept, self._auditor, self._claims
        return min(self._due, *(part.next_wakeup() for part in parts))
