"""Which version of each artifact survives: the newest, an older one (the fallback), or none (lost).

A trainer announces version 8 of a model, and its machine vanishes before any node has downloaded it. Readers
should then get version 7, and not wait for ever.

Downloads, repair and `wait` use the current version. That is the newest in the catalog, as long as a living
member or the bucket has it. When none does, the artifact is a suspect for `GRACE` seconds. After that, the
newest version that can still be downloaded becomes current: the fallback. If there is none, the artifact is
lost. `holdings/older_version_lookup.py` supplies the records of older versions, but never any from before a
withdrawal or an expiry.

The result is `Placement.fallbacks`. It maps an artifact to its fallback, or to None if it is lost. An
artifact whose newest version is current is absent from it.

That table is derived from the replica map and the member list, so nothing is stored or sent. It is recomputed
for one artifact when its copies change, and in batches for those of a member that comes or goes. An idle
cluster causes no work, however many artifacts are lost.
"""

from itertools import islice

from ringgossip._base.passes import Worklist
from ringgossip.content.catalog import Catalog
from ringgossip.content.descent import descent
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import ArtifactLost, VersionLost
from ringgossip.identity import PeerId
from ringgossip.identity.member import Member
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Emit, Out, SurvivorChanged, WantChanged
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.replicas.holdings.fallback_table import Fallbacks
from ringgossip.protocol.replicas.holdings.inventory import Versions
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.replica_map import entry_of, key_hash_of, version_of
from ringgossip.protocol.replicas.redundancy.older_version_repair import OlderVersionRepair
from ringgossip.protocol.replicas.redundancy.repair import Repair

GRACE = 6.0  # seconds for links to open and holdings to arrive before a version counts as gone
FORGET_EPHEMERAL = 3600.0  # seconds until a departed ephemeral node is left out of health and metrics
_SCAN_DELAY = 1.0  # Changes of membership within this time share one scan.
_BATCH = 500
_PAUSE = 0.01  # seconds between two batches


class Substitution:
    """Applies the decisions of `LostVersions` to downloads."""

    def __init__(
        self, catalog: Catalog, flags: PersistedFlags, versions: Versions, fallbacks: Fallbacks
    ) -> None:
        self._catalog = catalog
        self._flags = flags
        self._versions = versions
        self._fallbacks = fallbacks

    def substitute(self, record: Record) -> Record | None:
        """Return the version to download when `record` is wanted: itself, or its fallback.

        Returns None if there is nothing to get: the artifact is lost, or we already hold or have evicted the
        fallback. Also returns None if the download would destroy data in our copy.
        """
        held = self._versions.visible(record.key)
        if held is not None and held.sequence == record.sequence and descent(held, record).may_lack_data:
            # The author signed two versions with one sequence. This one would overwrite our copy, and may
            # lack some of its data. Wait until `older_version_repair.py` has made the author renumber it.
            return None
        if record.key not in self._fallbacks:
            return record
        if self._catalog.get(record.key) != record:
            return record  # A fallback replaces only the newest version.
        fallback = self._fallbacks[record.key]
        if fallback is None or self._flags.is_evicted(fallback):
            return None
        if self._versions.held_sequence(record.key) >= fallback.sequence:
            return None
        return fallback


class LostVersions:
    """The state machine that detects when a version loses its last live holder, and when one returns."""

    def __init__(
        self,
        context: Context,
        older_versions: OlderVersionLookup,
        repair: Repair,
        older_version_repair: OlderVersionRepair,
    ) -> None:
        self._catalog = context.catalog
        self._membership = context.membership
        self._dialing = context.dialing
        self._rules = context.rules
        self._wants = context.wants
        self._inventory = context.inventory
        self._versions = context.versions
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._older_versions = older_versions
        self._transfer = context.transfer
        self._repair = repair
        self._older_version_repair = older_version_repair
        self._fallbacks = context.placement.fallbacks
        # Artifacts that may have lost their last holder -> end of the grace period, earliest first.
        self._suspects: dict[ArtifactKey, float] = {}
        self._queried: set[ArtifactKey] = set()  # suspects whose older records have been requested
        # Key hashes of the artifacts that we have seen with a holder or a living author. Only their loss is
        # reported, so that a node that has just joined does not log the cluster's past losses.
        self._once_available: set[bytes] = set()
        self._left_to_scan = Worklist[bytes]()  # the key hashes that the running scan has yet to visit
        self._changed_members: dict[PeerId, None] = {}  # The next scan visits their artifacts.
        self._needs_full_scan = False  # The next scan visits the whole catalog.
        # Key hashes of the listed rollbacks. A member may hold their content under another author's name.
        self._rollbacks: dict[bytes, None] = {}
        self._awaits_members = False  # Decisions were left out, because we had not joined yet.
        self._next_batch_at = NEVER  # of the running scan
        self._next_scan_at = NEVER
        self._decide_at = -NEVER  # the end of the pause after a batch of suspects
        self._gone_at: dict[PeerId, float] = {}  # members that left or died in the last hour

    # --- queries ----------------------------------------------------------------------------------

    def lost_count(self) -> int:
        """Return how many listed artifacts no living member holds."""
        return sum(1 for key in self._fallbacks if self._placement.is_lost(key))

    def without_holder(self) -> list[ArtifactKey]:
        """Return the listed artifacts whose newest version no living member holds."""
        return [key for key, older in self._fallbacks.items() if older or self._placement.is_lost(key)]

    def authors_in_doubt(self) -> set[str]:
        """Return the authors of `without_holder`, and those whose files we are still checking."""
        return {key.origin for key in self.without_holder()} | self.authors_being_checked()

    def authors_being_checked(self) -> set[str]:
        """Return the authors of the versions that may just have lost their last living holder."""
        alive = self._membership.alive()
        departed = (self._membership.member(peer) for peer in self._changed_members if peer not in alive)
        suspects = filter(None, map(self._catalog.get, self._suspects))
        return {
            *(record.origin for record in suspects if not self._is_available(record)),
            *(member.name for member in departed if member and self._catalog.authored(member.name)),
        }

    def recent_members(self, now: float) -> list[Member]:
        """Return all members, except ephemeral ones that departed over an hour ago or before we started."""
        return [member for member in self._membership.members() if self._is_recent(member, now)]

    def _is_recent(self, member: Member, now: float) -> bool:
        if member.is_live or not member.facts.ephemeral:
            return True
        gone_at = self._gone_at.get(member.peer)
        return gone_at is not None and now < gone_at + FORGET_EPHEMERAL

    # --- inputs -----------------------------------------------------------------------------------

    def on_member_changed(self, peer: PeerId, now: float) -> None:
        """Schedule a scan of a member's artifacts: it joined or departed, or its link opened or broke."""
        if self._awaits_members:
            self.schedule_full_scan(now)  # Make up for the decisions that were left out.
        elif len(self._catalog) > 0:
            self._changed_members[peer] = None
            self._schedule_scan(now)

    def schedule_full_scan(self, now: float) -> None:
        """Schedule a scan of the whole catalog."""
        self._awaits_members = False
        if len(self._catalog) > 0:
            self._needs_full_scan = True
            self._schedule_scan(now)

    def _schedule_scan(self, now: float) -> None:
        self._next_scan_at = min(self._next_scan_at, now + _SCAN_DELAY)

    def on_member_down(self, peer: PeerId, now: float) -> None:
        """Handle a member that left or was declared dead."""
        self._gone_at = {
            member: gone_at for member, gone_at in self._gone_at.items() if now < gone_at + FORGET_EPHEMERAL
        }
        self._gone_at[peer] = now
        self.on_member_changed(peer, now)

    def on_record_admitted(self, record: Record, now: float) -> None:
        """Handle a new listed record: discard any decision about the version before it."""
        self._forget_decision(record.key)
        author = self._membership.peer_named(record.origin)
        if author in self._membership.alive():
            self._once_available.add(record.key.hash)
        self._suspect_if_unavailable(record, now)

    def on_artifact_ended(self, key: ArtifactKey) -> None:
        """Forget an artifact that is no longer listed."""
        self._forget_decision(key)
        self._once_available.discard(key.hash)
        self._rollbacks.pop(key.hash, None)

    def _forget_decision(self, key: ArtifactKey) -> None:
        self._fallbacks.pop(key, None)
        self._suspects.pop(key, None)
        self._queried.discard(key)

    def on_copy_dropped(self, entry: bytes, now: float) -> None:
        """Handle a member, or this peer, dropping a version: if it was current, check that it survives."""
        newest = self._catalog.with_key_hash(key_hash_of(entry))
        if newest is None:
            return
        current = self._placement.current_version(newest)
        if current is not None and entry_of(current) == entry:
            self._suspect_if_unavailable(newest, now)
        _, root = version_of(entry)
        for record in self._catalog.unarchived_records_named(newest.kind, newest.name):
            # A rollback publishes an older version's content (`root`) again. Until some node has completed
            # it, the copies of that older version are its only source, and this may have been the last.
            if record.root == root and is_rollback(record) and not self._catalog.unlisted(record):
                self._suspect_if_unavailable(record, now)

    def on_copy_found(self, key: ArtifactKey, now: float) -> Out:
        """Handle a member, or this peer, gaining a version: reconsider the artifact's fallback or loss."""
        if key in self._fallbacks:
            return self._decide(key, now)
        return []

    def on_older_version_known(self, key: ArtifactKey, now: float) -> Out:
        """Handle the arrival of an older version's record, which may give a better fallback."""
        if key in self._fallbacks or key in self._suspects:
            return self._decide(key, now)
        return []

    # --- deciding ---------------------------------------------------------------------------------

    def is_held_by_member(self, record: Record) -> bool:
        """Return whether a living member holds, or may hold, this very version."""
        if self._catalog.get(record.key) == record:
            return self._member_may_have(record)
        return bool(self._placement.live_peers(self._replica_map.holders(record)))

    def _is_available(self, record: Record) -> bool:
        """Return whether the bucket has a version, or a living member may have it."""
        return self._placement.bucket.serves(record) or self._member_may_have(record)

    def _member_may_have(self, record: Record) -> bool:
        """Return whether a living member holds, or may hold, this or a later version."""
        if record.size == 0:
            return True  # An empty file needs no holder.
        if self._inventory.complete_record(record.root) is not None:
            return True  # We have its content ourselves.
        alive = self._membership.alive()
        if any(peer in alive for peer in self._replica_map.holders_of_this_or_later(record)):
            return True
        if any(peer in alive for peer in self._placement.rollback_sources(record)):
            return True
        author = self._membership.peer_named(record.origin)
        if author is None or author == self._membership.me:
            return False
        # An author with no link to us has had no chance to announce its copy.
        return author in alive and not self._dialing.linked(author)

    def _suspect_if_unavailable(self, record: Record, now: float) -> None:
        """Start the grace period of a version, unless a living member or the bucket has it."""
        if is_rollback(record):
            self._rollbacks[record.key.hash] = None
        if self._is_available(record):
            self._once_available.add(record.key.hash)
        else:
            self._suspects.setdefault(record.key, now + GRACE)

    def _decide(self, key: ArtifactKey, now: float) -> Out:
        """Choose the current version of an artifact, and act if it changed.

        That is the newest version if it is held, else the newest older one that is; with neither, the
        artifact is lost. The decision is put off while older records are being requested, or the newest is
        still arriving.
        """
        newest = self._catalog.get(key)
        if newest is None or self._catalog.unlisted(newest):
            self.on_artifact_ended(key)
            return []
        before = self._placement.current_version(newest)
        if not self._is_available(newest):
            return self._choose_fallback(newest, before, now)
        self._once_available.add(key.hash)
        self._forget_decision(key)
        if before == newest:
            return []
        return self._on_current_changed(newest, now) + self._download_if_wanted(newest, now)

    def _choose_fallback(self, newest: Record, before: Record | None, now: float) -> Out:
        """Replace the unavailable `newest` by an older version. `before` was current; None if none was."""
        key = newest.key
        in_bucket = self._placement.bucket.is_source_of(key)
        if self._is_joining() and not in_bucket:
            self._awaits_members = True
            return []  # We know nothing about holders yet.
        out: Out = []
        fallback = None
        if in_bucket or self._has_any_holder(key):
            if key not in self._queried:
                out += self._older_versions.request_missing_records(key, now)
            available = (record for record, _ in self._older_versions.available_versions(key))
            fallback = next(available, None)
        if self._should_extend_grace(newest, now, in_bucket=in_bucket):
            self._queried.add(key)
            self._suspects.setdefault(key, now + GRACE)
            return out
        self._queried.discard(key)
        if fallback != before:
            out += self._set_fallback(newest, before, fallback, now)
        return out

    def _is_joining(self) -> bool:
        """Return whether we have seeds, but know no other member yet."""
        return bool(self._membership.seeds()) and len(self._membership.members()) == 1

    def _should_extend_grace(self, newest: Record, now: float, *, in_bucket: bool) -> bool:
        """Return whether another grace period may give a better fallback, or the newest version itself."""
        key = newest.key
        was_bucket_just_asked = in_bucket and key not in self._queried
        if was_bucket_just_asked and self._placement.bucket.described(key.hash) is None:
            return True  # The bucket has yet to supply its older records.
        if self._older_versions.is_pending(key):
            return True  # A peer has yet to supply them.
        # Several peers' partial copies may add up to a whole one.
        return self._transfer.is_progressing(newest, now)

    def _set_fallback(
        self, newest: Record, before: Record | None, fallback: Record | None, now: float
    ) -> Out:
        """Make `fallback` current in place of `before`. With None, declare the artifact lost."""
        self._fallbacks[newest.key] = fallback
        out = self._on_current_changed(newest, now)
        # If `optimizer` falls back, readers also need the previous `model`, which was saved together with it.
        self._older_version_repair.schedule_round(now)
        if fallback is None:
            return out + self._on_artifact_lost(newest, now)
        return out + self._fall_back(newest, before, fallback, now)

    def _on_current_changed(self, newest: Record, now: float) -> Out:
        """Rank the authors of this name again, and notify the other state machines.

        The ranking cannot wait for that notice, because `_download_if_wanted` depends on it.
        """
        return [*self._rules.ranking.on_artifact_changed(newest, now), SurvivorChanged(newest)]

    def _on_artifact_lost(self, newest: Record, now: float) -> Out:
        """Stop downloading an artifact of which no version can be had, and report its loss once."""
        key = newest.key
        out: Out = []
        is_newly_lost = key.hash in self._once_available and self._placement.is_lost(key)
        # If the bucket has a version (its `sequence` is not 0), the artifact is only out of reach for now.
        if is_newly_lost and not self._placement.bucket.sequence(key):
            self._once_available.remove(key.hash)
            out.append(Emit(ArtifactLost(key.text, newest.sequence)))
        return out + self._transfer.unwant(key, now)

    def _fall_back(self, newest: Record, before: Record | None, fallback: Record, now: float) -> Out:
        """Download and repair `fallback` in place of the version that was current `before`."""
        key = newest.key
        out: Out = []
        # An author whose release we refuse as too old is still running, and can return after an upgrade.
        may_report = key.hash in self._once_available and not self._membership.is_running_refused(key.origin)
        if may_report and before is not None and before.sequence > fallback.sequence:
            out.append(Emit(VersionLost(key.text, before.sequence, fallback.sequence)))
        self._once_available.add(key.hash)
        downloading = self._transfer.wanted(key)
        if downloading is not None and downloading.sequence > fallback.sequence:
            out += self._transfer.unwant(key, now)
        out += self._download_if_wanted(newest, now)
        out += self._repair.on_new_current_version(fallback, now)
        return out

    def _has_any_holder(self, key: ArtifactKey) -> bool:
        """Return whether we or a living member hold any version of an artifact."""
        holders = self._replica_map.latest_sequences(key.hash)
        return bool(self._versions.whole_sequence(key) or self._placement.live_peers(holders))

    def _download_if_wanted(self, newest: Record, now: float) -> Out:
        """Request a download if we want the artifact. `Substitution` swaps in the fallback, if any."""
        if self._wants.wants_now(newest, now):
            return [WantChanged(newest, wanted=True)]
        return []

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Decide about suspects whose grace period is over; scan the next batch of the catalog."""
        out: Out = []
        if now >= self._decide_at:
            out += self._decide_due_suspects(now)
        if not self._left_to_scan and now >= self._next_scan_at:
            self._begin_scan(now)
        if self._left_to_scan and now >= self._next_batch_at:
            out += self._scan_batch(now)
        return out

    def _decide_due_suspects(self, now: float) -> Out:
        """Decide about one batch of the suspects whose grace period is over."""
        due = []
        for key, grace_ends_at in islice(self._suspects.items(), _BATCH):
            if now < grace_ends_at:
                break
            due.append(key)
        out: Out = []
        for key in due:
            self._suspects.pop(key, None)
            out += self._decide(key, now)
            self._decide_at = now + _PAUSE
        return out

    def _begin_scan(self, now: float) -> None:
        """List the artifacts that the changes since the last scan may have affected."""
        if self._needs_full_scan:
            self._left_to_scan.extend(self._catalog.key_hashes())
        else:
            self._left_to_scan.extend(self._rollbacks)
            for peer in self._changed_members:
                self._left_to_scan.extend(self._placement.key_hashes_of(peer))
        self._needs_full_scan = False
        self._changed_members = {}
        self._next_batch_at = now
        self._next_scan_at = NEVER

    def _scan_batch(self, now: float) -> Out:
        """Check the next artifacts of the running scan for a lost or a returned holder."""
        self._next_batch_at = now + _PAUSE
        out: Out = []
        for key_hash in self._left_to_scan.take(_BATCH):
            record = self._catalog.in_memory(key_hash)
            if record is None:
                continue
            if record.key in self._fallbacks:
                out += self._decide(record.key, now)
            elif not self._catalog.unlisted(record):
                self._suspect_if_unavailable(record, now)
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        scan_at = self._next_batch_at if self._left_to_scan else self._next_scan_at
        if not self._suspects:
            return scan_at
        first_grace_ends_at = next(iter(self._suspects.values()))
        decide_at = max(self._decide_at, first_grace_ends_at)
        return min(scan_at, decide_at)
