"""Which version of each artifact survives: the newest, an older one (the fallback), or none (lost).

A trainer announces version 8 of a model, and its machine vanishes before any node has downloaded it. Readers
should then get version 7, and not wait for ever.

The version that downloads, repair and `wait` use is the *current* one. That is the newest in the catalog, as
long as a living member or the *bucket* (optional object storage) has it. When none does, the artifact is a
*suspect* for `GRACE` seconds. After that, the newest version that can still be downloaded becomes current:
the *fallback*. If there is none, the artifact is *lost*. `holdings/older_version_lookup.py` supplies their records
(their signed descriptions), but never any from before a withdrawal or an expiry.

The result is `Placement.fallbacks`. It maps an artifact to its fallback, or to None if it is lost. An
artifact whose newest version is current is absent from it.

That table is derived from the replica map and the member list, so nothing is stored or sent. It is recomputed
for one artifact when its copies change, and in batches for those of a member that comes or goes. An idle
cluster causes no work, however many artifacts are lost.
"""

from itertools import islice, takewhile

from ringgossip._base.passes import Worklist
from ringgossip.content.catalog import Catalog
from ringgossip.content.descent import descent
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import ArtifactLost, VersionLost
from ringgossip.identity import PeerId
from ringgossip.identity.member import Member
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Out, SurvivorChanged, Tell, WantChanged
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.replicas.holdings.inventory import Versions
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.placement import Placement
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
        self, catalog: Catalog, flags: PersistedFlags, versions: Versions, placement: Placement
    ) -> None:
        self._catalog = catalog
        self._flags = flags
        self._versions = versions
        self._placement = placement
        self._fallbacks = placement.fallbacks

    def substitute(self, record: Record) -> Record | None:
        """Return the version to download when `record` is wanted: itself, or its fallback.

        Returns None if there is nothing to get: the artifact is lost, or we already hold or have evicted the
        fallback. Also returns None if the download would destroy data in our copy.
        """
        held = self._versions.visible(record.key)
        if held is not None and held.sequence == record.sequence and descent(held, record).may_lack_data:
            # The author signed two versions with one sequence. This one would overwrite our copy, and may
            # lack some of its data. Wait until `older_version_repair.py` has made the author renumber its version.
            return None
        if record.key not in self._fallbacks or self._catalog.get(record.key) != record:
            return record
        fallback = self._fallbacks[record.key]
        if fallback is None or self._flags.is_evicted(fallback):
            return None
        return fallback if self._placement.held_sequence(record.key) < fallback.sequence else None


class LostVersions:
    """The state machine that detects when a version loses its last live holder, and when one returns."""

    def __init__(
        self,
        context: Context,
        older_versions: OlderVersionLookup,
        repair: Repair,
        earlier: OlderVersionRepair,
    ) -> None:
        self._catalog = context.catalog
        self._membership = context.membership
        self._dialing = context.dialing
        self._rules = context.rules
        self._inventory = context.inventory
        self._versions = context.versions
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._older_versions = older_versions
        self._transfer = context.transfer
        self._repair = repair
        self._earlier = earlier
        self._fallbacks = context.placement.fallbacks
        # Artifacts that may have lost their last holder -> end of the grace period, earliest first.
        self._suspects: dict[ArtifactKey, float] = {}
        self._queried: set[ArtifactKey] = set()  # suspects whose older records have been requested
        # Key hashes of the artifacts that we have seen with a holder or a living author. Only their loss is
        # reported, so that a node that has just joined does not log the cluster's past losses.
        self._seen: set[bytes] = set()
        self._ahead = Worklist[bytes]()  # the key hashes that the running scan has yet to visit
        self._changed: dict[PeerId | None, None] = {}  # the members of the next scan; None: all records
        # Key hashes of the listed rollbacks. A member may hold their content under another author's name.
        self._rollbacks: dict[bytes, None] = {}
        self._awaits_members = False  # Decisions were left out, because we had not joined yet.
        self._scan_at = self._rescan_at = NEVER  # when to continue the running scan, and to begin a new one
        self._decide_at = -NEVER
        self._gone_at: dict[PeerId, float] = {}  # members that left or died in the last hour

    # --- queries ----------------------------------------------------------------------------------

    def lost(self) -> int:
        """Return how many listed artifacts no living member holds."""
        return sum(map(self._placement.is_lost, self._fallbacks))

    def recent_members(self, now: float) -> list[Member]:
        """Return all members, except ephemeral ones that departed over an hour ago or before we started."""
        return [
            member
            for member in self._membership.members()
            if member.is_live
            or not member.facts.ephemeral
            or now < self._gone_at.get(member.peer, -NEVER) + FORGET_EPHEMERAL
        ]

    # --- inputs -----------------------------------------------------------------------------------

    def member_changed(self, peer: PeerId, now: float) -> None:
        """Schedule a scan of a member's artifacts: it joined or departed, or its link opened or broke."""
        self._schedule(None if self._awaits_members else peer, now)

    def check_all(self, now: float) -> None:
        """Schedule a scan of the whole catalog."""
        self._schedule(None, now)

    def _schedule(self, peer: PeerId | None, now: float) -> None:
        self._awaits_members = False
        if len(self._catalog):
            self._changed[peer] = None
            self._rescan_at = min(self._rescan_at, now + _SCAN_DELAY)

    def member_down(self, peer: PeerId, now: float) -> None:
        """Handle a member that left or was declared dead."""
        self._gone_at = {one: at for one, at in self._gone_at.items() if now < at + FORGET_EPHEMERAL}
        self._gone_at[peer] = now
        self.member_changed(peer, now)

    def admitted(self, record: Record, now: float) -> None:
        """Handle a new listed record: discard any decision about the version before it."""
        self._reset(record.key)
        if self._membership.peer_named(record.origin) in self._membership.alive():
            self._seen.add(record.key.hash)
        self._suspect(record, now)

    def ended(self, key: ArtifactKey) -> None:
        """Forget an artifact that is no longer listed."""
        self._reset(key)
        self._seen.discard(key.hash)
        self._rollbacks.pop(key.hash, None)

    def _reset(self, key: ArtifactKey) -> None:
        self._fallbacks.pop(key, None)
        self._suspects.pop(key, None)
        self._queried.discard(key)

    def copy_dropped(self, entry: bytes, now: float) -> None:
        """Handle a member, or this peer, dropping a version: if it was current, check that it survives."""
        newest = self._catalog.with_key_hash(key_hash_of(entry))
        if newest is None:
            return
        current = self._placement.current(newest)
        if current is not None and entry_of(current) == entry:
            self._suspect(newest, now)
        _, root = version_of(entry)
        for record in self._catalog.namesakes(newest.kind, newest.name):
            # A rollback publishes an older version's content (`root`) again. Until some node has completed
            # it, the copies of that older version are its only source, and this may have been the last.
            if record.root == root and is_rollback(record) and not self._catalog.unlisted(record):
                self._suspect(record, now)

    def copy_found(self, key: ArtifactKey, now: float) -> Out:
        """Handle a member, or this peer, gaining a version: reconsider the artifact's fallback or loss."""
        return self._decide(key, now) if key in self._fallbacks else []

    def older_version_known(self, key: ArtifactKey, now: float) -> Out:
        """Handle the arrival of an older version's record."""
        return self._decide(key, now) if key in self._fallbacks or key in self._suspects else []

    # --- deciding ---------------------------------------------------------------------------------

    def is_held_by_member(self, record: Record) -> bool:
        """Return whether a living member holds, or may hold, this very version."""
        if self._catalog.get(record.key) == record:
            return self._member_has(record)
        return bool(self._placement.living(self._replica_map.holders(record)))

    def _is_held(self, record: Record) -> bool:
        return self._placement.bucket.serves(record) or self._member_has(record)

    def _member_has(self, record: Record) -> bool:
        """Return whether a living member holds, or may hold, this or a later version.

        An author that is alive but has no link to us may hold it: it has had no chance to announce its copy.
        An empty file needs no holder.
        """
        if not record.size or self._inventory.complete(record.root) is not None:
            return True
        alive = self._membership.alive()
        if any(peer in alive for peer in self._replica_map.confirmed(record)):
            return True
        if any(peer in alive for peer in self._placement.rollback_sources(record)):
            return True
        origin = self._membership.peer_named(record.origin)
        if origin is None or origin == self._membership.me:
            return False
        return origin in alive and not self._dialing.linked(origin)

    def _suspect(self, record: Record, now: float) -> None:
        """Start the grace period of a version, unless a living member or the bucket has it."""
        if is_rollback(record):
            self._rollbacks[record.key.hash] = None
        if self._is_held(record):
            self._seen.add(record.key.hash)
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
            self.ended(key)
            return []
        before = self._placement.current(newest)
        if self._is_held(newest):
            self._seen.add(key.hash)
            self._reset(key)
            return [] if before == newest else self._announce(newest, now) + self._want(newest, now)
        in_bucket = self._placement.bucket.is_source_of(key)
        is_joining = self._membership.seeds() and len(self._membership.members()) == 1
        if is_joining and not in_bucket:
            self._awaits_members = True
            return []  # We have not joined yet, so we know nothing about holders.
        out: Out = []
        fallback = None
        if in_bucket or self._has_any_holder(key):
            if key not in self._queried:
                out += self._older_versions.request(key, now)
            fallback = next((record for record, _ in self._older_versions.available(key)), None)
        awaits_bucket = (
            in_bucket and key not in self._queried and self._placement.bucket.described(key.hash) is None
        )
        # Wait for another grace period if the bucket or a peer has yet to supply older records, which may
        # give a better fallback. Also wait while the newest version is arriving: several peers' partial
        # copies may add up to a whole one.
        if (
            awaits_bucket
            or self._older_versions.is_pending(key)
            or self._transfer.is_progressing(newest, now)
        ):
            self._queried.add(key)
            self._suspects.setdefault(key, now + GRACE)
            return out
        self._queried.discard(key)
        if fallback == before:
            return out
        self._fallbacks[key] = fallback
        out += self._announce(newest, now)
        # If `optimizer` falls back, readers also need the previous `model`, which was saved together with it.
        self._earlier.changed(now)
        if fallback is None:
            return out + self._give_up(newest, now)
        return out + self._fall_back(newest, before, fallback, now)

    def _announce(self, newest: Record, now: float) -> Out:
        """Rank the name again at once, since `_want` depends on that, and notify the other machines."""
        return [*self._rules.ranking.changed(newest, now), SurvivorChanged(newest)]

    def _give_up(self, newest: Record, now: float) -> Out:
        """Stop downloading an artifact of which no version can be had, and report its loss once."""
        key = newest.key
        out: Out = []
        # If the bucket has a version (its `sequence` is not 0), the artifact is only out of reach for now.
        if (
            key.hash in self._seen
            and self._placement.is_lost(key)
            and not self._placement.bucket.sequence(key)
        ):
            self._seen.remove(key.hash)
            out.append(Tell(ArtifactLost(key.text, newest.sequence)))
        return out + self._transfer.unwant(key, now)

    def _fall_back(self, newest: Record, before: Record | None, fallback: Record, now: float) -> Out:
        """Download and repair `fallback` in place of the version that was current `before`."""
        key = newest.key
        out: Out = []
        # An author whose release we refuse as too old is still running, and can return after an upgrade.
        may_report = key.hash in self._seen and not self._membership.is_running_refused(key.origin)
        if may_report and before is not None and before.sequence > fallback.sequence:
            out.append(Tell(VersionLost(key.text, before.sequence, fallback.sequence)))
        self._seen.add(key.hash)
        pending = self._transfer.wanted(key)
        if pending is not None and pending.sequence > fallback.sequence:
            out += self._transfer.unwant(key, now)
        return out + self._want(newest, now) + self._repair.published(fallback, now)

    def _has_any_holder(self, key: ArtifactKey) -> bool:
        """Return whether we or a living member hold any version of an artifact."""
        holders = self._replica_map.latest_held(key.hash)
        return bool(self._placement.held_sequence(key) or self._placement.living(holders))

    def _want(self, newest: Record, now: float) -> Out:
        """Request a download if we want the artifact. `Substitution` swaps in the fallback, if any."""
        return [WantChanged(newest, wanted=True)] if self._rules.wants_now(newest, now) else []

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Decide about suspects whose grace period is over; scan the next batch of the catalog."""
        out: Out = []
        if now >= self._decide_at:
            due = takewhile(lambda suspect: suspect[1] <= now, self._suspects.items())
            for key, _ in list(islice(due, _BATCH)):
                self._suspects.pop(key, None)
                out += self._decide(key, now)
                self._decide_at = now + _PAUSE
        if not self._ahead and now >= self._rescan_at:
            self._begin_scan(now)
        if self._ahead and now >= self._scan_at:
            self._scan_at = now + _PAUSE
            for record in filter(None, map(self._catalog.in_memory, self._ahead.take(_BATCH))):
                if record.key in self._fallbacks:
                    out += self._decide(record.key, now)
                elif not self._catalog.unlisted(record):
                    self._suspect(record, now)
        return out

    def _begin_scan(self, now: float) -> None:
        changed, self._changed, self._scan_at, self._rescan_at = self._changed, {}, now, NEVER
        if None in changed:
            self._ahead.extend(self._catalog.key_hashes())
            return
        self._ahead.extend(self._rollbacks)
        for peer in filter(None, changed):
            self._ahead.extend(self._placement.keys_of(peer))

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        due = self._scan_at if self._ahead else self._rescan_at
        if not self._suspects:
            return due
        return min(due, max(self._decide_at, next(iter(self._suspects.values()))))
