"""What the bucket lacks of an artifact, and which of the versions that we hold goes up next.

The bucket should have the current version or the withdrawal, and each older version that no later one
replaces. These are queries only; `uploads.py` decides who uploads, and when.
"""

from ringgossip.bucket.rules.contents import contents_of
from ringgossip.bucket.rules.held_saves import HeldSaves
from ringgossip.bucket.rules.successors import Presence, Successors
from ringgossip.content.batches import states_items
from ringgossip.content.descent import descent
from ringgossip.content.record import Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.redundancy.older_version_repair import is_replicated_when_old


class Gaps:
    """Compares the bucket's contents with the catalog and with our copies."""

    def __init__(self, context: Context, *, successors: Successors, saves: HeldSaves) -> None:
        self._me = context.me
        self._catalog = context.catalog
        self._rules = context.rules
        self._versions = context.versions
        self._placement = context.placement
        self._contents = contents_of(context)
        self._successors = successors
        self._saves = saves
        self._inventory = context.inventory

    def lacking(self, newest: Record) -> Record | None:
        """Return the version or withdrawal that the bucket should have and lacks, if any."""
        stored = self._contents.sequence(newest.key)
        if self._catalog.unlisted(newest):
            if (of_held_step := self._held_before(newest)) is not None:
                return of_held_step
            # Without the withdrawal, a cluster that starts from the bucket would list the artifact again.
            # A cutoff ends other authors' names, so it is needed even if this artifact was never stored.
            # So are receipts, or a trainer that starts from the bucket would get taken items again.
            is_needed = newest.withdrawn and (stored > 0 or newest.attrs.cutoff > 0 or states_items(newest))
            return newest if is_needed and stored < newest.sequence else None
        current = self._placement.current_version(newest)
        if current is None or stored > current.sequence or self._contents.has(current):
            return self._lacking_earlier(newest)
        return current

    def is_incomplete(self, record: Record) -> bool:
        """Return whether the bucket lacks this version, or a kept one of the same artifact."""
        newest = self._catalog.get(record.key) or record
        return not self._contents.has(record) or self._lacking_earlier(newest) is not None

    def is_earlier(self, record: Record) -> bool:
        """Return whether a version would be stored behind one that the bucket has."""
        is_behind = record.sequence <= self._contents.sequence(record.key)
        return is_behind and record != self._catalog.get(record.key)

    def uploadable(self, lacking: Record) -> Record | None:
        """Return the version that we can upload next. Kept versions go first."""
        newest = self._catalog.get(lacking.key) or lacking
        if lacking.withdrawn or lacking == self._held_before(newest):
            return lacking
        held = self._kept(newest)
        if (latest := self._latest_usable(lacking)) is not None:
            held.append(latest)
        after = max(self._contents.sequence(lacking.key), lacking.attrs.since)
        needed = [record for record in held if record.sequence > after or record == lacking]
        return min(needed, key=lambda record: record.sequence, default=None)

    def _held_before(self, newest: Record) -> Record | None:
        """Return the version that is still to be uploaded although this record has unlisted it, if any."""
        record = self._saves.version(newest.key.hash)
        if record is None or newest.sequence != record.sequence + 1:
            return None
        if not (newest.withdrawn and self._catalog.is_rotated_out(newest)) or newest.attrs.renamed:
            return None  # It was not rotated away.
        is_missing = self._contents.sequence(record.key) < record.sequence
        return record if is_missing and self._inventory.holds_whole(record) else None

    def _latest_usable(self, lacking: Record) -> Record | None:
        held_version = self._saves.version(lacking.key.hash)
        if held_version is not None and not held_version.withdrawn:
            return held_version
        visible = self._versions.visible_whole(lacking.key)
        if visible is None or self._successors.target(visible) is not Presence.AWAITED:
            return visible
        # A bucket that never catches up gets the pointer to the checkpoint that it has.
        held = self._versions.claimed_versions(lacking.key)
        usable = [pointer for pointer in held if self._successors.target(pointer) is Presence.STORED]
        return max(usable, key=lambda pointer: pointer.sequence, default=None)

    def _lacking_earlier(self, newest: Record) -> Record | None:
        """Return a kept version that the bucket is not known to have."""
        for record in self._kept(newest):
            if record.sequence > newest.attrs.since and not self._contents.has_exactly(record):
                return record
        return None

    def _kept(self, newest: Record) -> list[Record]:
        """Return the older versions that we hold, and that no later one replaces in the bucket."""
        held = self._versions.predecessors_of(newest.key)
        visible = self._versions.visible_whole(newest.key)
        if visible is not None and descent(visible, newest).may_lack_data:
            held = [*held, visible]
        kept = list(filter(is_replicated_when_old, held))
        if self._rules.is_leaving and self._me in self._contents.key_holders.writers():
            # Uploads skip superseded versions, so the history may exist only on nodes that are leaving.
            kept += self._history(newest)
        return kept

    def _history(self, newest: Record) -> list[Record]:
        """Return the versions that we hold for `versions`, unless the bucket has enough later ones."""
        if KINDS[newest.kind].live:
            return []
        held = self._versions.held_with_claims(newest.key)
        known = (*held, *self._contents.records(newest.key))
        history = []
        for record, claims in held.items():
            later = {other.root for other in known if other.sequence > record.sequence}
            is_history = Claim.LAST_VERSIONS in claims and Claim.PREDECESSOR not in claims
            if is_history and self._inventory.holds_whole(record) and len(later) < newest.attrs.versions:
                history.append(record)
        return history
