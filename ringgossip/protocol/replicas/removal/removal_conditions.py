"""Check that the cause of a removal, such as expiry or `keep:`, is true at this moment.

This is the second half of the check in `guard.py`. `Causes.unmet_condition` has the table of all causes. Most
rest on one of two facts:

- The version has ended.
- Other holders (`RemoveCopy.holders`) have pledged their copies. `holdings/required_copies.py` says how many
  must, and when one must be lasting. The bucket can count as a copy too.

Five enums take part. Suppose that `step-100.pth` exceeds `keep:`, with `copies: 2`, and one peer has pledged:

| enum | answers | here |
|---|---|---|
| `Cause` | Why should our copy go? | `KEEP` |
| `Claim` | Why do we hold it? | `NEWEST`, which `KEEP` overrides; at a pin, `guard.py` would have refused |
| `Purpose` | Which rule counts the other copies? | `EVICTION`, which needs `copies` replicas |
| `Shortfall` | What does that count lack? | `TOO_FEW` |
| `Unmet` | Why does the copy stay, in words for the user? | `TOO_FEW`; without any pledge, `NO_HOLDER` |
"""

from collections.abc import Iterable
from enum import Enum

from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import descent
from ringgossip.content.record import Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.version_choice import Choice
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Cause, RemoveCopy
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.holdings.ended_versions import SUPERSEDED
from ringgossip.protocol.replicas.holdings.required_copies import Purpose, Shortfall, are_enough, shortfall


class Unmet(Enum):
    """The condition of a cause that does not hold. The values are for people."""

    NOT_HERE = "it is not here"
    LISTED = "it is listed again"
    NOT_OURS = "another data folder published it"
    WANTED_HERE = "it is wanted here"
    NOT_CONTAINED = "a version with its games is gone"
    NO_HOLDER = "no other living node holds it and stays"
    TOO_FEW = "too few other nodes hold it"
    ONLY_EPHEMERAL = "all its other replicas are on ephemeral nodes"
    LAST_OUTSIDE = "no other lasting node outside its author's zone holds it"
    ONLY_TOKEN_NODES = "all its other replicas are on token nodes"
    WINNER_MISSING = "the version that outranks it is not here yet"


def _require(condition: bool, *, otherwise: Unmet) -> Unmet | None:
    """Return None if a cause's condition holds, and `otherwise` if it does not."""
    return None if condition else otherwise


class Causes:
    """Read-only queries. Each `unmet_` method returns the condition that fails, or None if all hold."""

    def __init__(self, context: Context, choice: Choice) -> None:
        self._catalog = context.catalog
        self._rules = context.rules
        self._inventory = context.inventory
        self._versions = context.versions
        self._ended_versions = context.ended_versions
        self._placement = context.placement
        self._demand = context.demand
        self._choice = choice

    def unmet_condition(self, removal: RemoveCopy, claims: Claim) -> Unmet | None:
        """Return why the cause of a removal is not true; None if it is true.

        | cause | is true if |
        |---|---|
        | `SUPERSEDED` | always: a version with a successor needs a claim to stay |
        | `EXPIRED` | the artifact has expired, and we ended it or have synced our catalog since our start |
        | `OUTLIVED` | the file was recreated, and the old file's last version has passed the lifetime |
        | `GC` | the version has ended, and another disk has pledged it; or it is a superseded model |
        | `FORCED_GC` | the version has ended |
        | `KEEP` | enough other disks have pledged the version, or its author has ended it |
        | `SURPLUS` | as for `KEEP`, and no user or rule here wants the copy (`is_held_for_others`) |
        | `NO_ROOM` | as for `SURPLUS`, but a retired author's version usually needs no pledges |
        | `SURPLUS` or `NO_ROOM` of an outranked version | stricter rules hold: see `_unmet_for_outranked` |
        | `SOURCE_DELETED` | the version is safe elsewhere: see `_unmet_for_deleted_source` |
        | `ROTATED` | we published the version; `checkpoints/rules/mirror/own_copies.py` checks the rest |
        | `REDUNDANT` | the versions in which its rows were found are still here, and have not ended |
        | `UNDO_OVER` | it is the previous version of a model, or has expired (`undo_copies.py`) |
        """
        record = removal.record
        match removal.cause:
            case Cause.SUPERSEDED:
                return None
            case Cause.EXPIRED:
                return _require(self._ended_versions.is_surely_expired(record), otherwise=Unmet.LISTED)
            case Cause.OUTLIVED:
                is_past_lifetime = self._ended_versions.is_expired_earlier_file(record)
                return _require(is_past_lifetime, otherwise=Unmet.LISTED)
            case Cause.GC | Cause.FORCED_GC:
                return self._unmet_for_gc(removal)
            case Cause.KEEP:
                return self.unmet_for_keep(removal)
            case Cause.SURPLUS | Cause.NO_ROOM:
                return self._unmet_for_unwanted_copy(removal, claims)
            case Cause.SOURCE_DELETED:
                return self._unmet_for_deleted_source(removal)
            case Cause.ROTATED:
                return _require(self._versions.is_ours(record), otherwise=Unmet.NOT_OURS)
            case Cause.REDUNDANT:
                return _require(self._is_still_contained(removal), otherwise=Unmet.NOT_CONTAINED)
            case Cause.UNDO_OVER:
                if Claim.UNDO in claims:
                    return None
                return _require(self._ended_versions.is_surely_expired(record), otherwise=Unmet.LISTED)

    # --- ended versions, and deleted files ----------------------------------------------------------

    def _unmet_for_gc(self, removal: RemoveCopy) -> Unmet | None:
        """Return why `gc`, with or without `--force`, may not remove a copy; None if it may."""
        ending = self._ended_versions.unlisted_reason(removal.record)
        if not ending:
            return Unmet.LISTED
        if removal.cause is Cause.FORCED_GC or ending == SUPERSEDED:
            return None
        return self._unmet_for_pledges(Purpose.RELEASE, removal)

    def _unmet_for_deleted_source(self, removal: RemoveCopy) -> Unmet | None:
        """Return why we must keep our copy of a file that our user has deleted; None if we need not.

        The version must be safe, or in the bucket. Another disk must also have pledged it; for a finished
        file, such as a model, the bucket will do.
        """
        if not self._placement.is_safe(removal.record):
            return Unmet.TOO_FEW
        changes_in_place = KINDS[removal.record.kind].live
        if changes_in_place:
            return self._unmet_for_pledges(Purpose.RELEASE, removal)
        return self._unmet_for_pledges(Purpose.DELETED_FILE, removal)

    # --- predecessors whose rows are in other versions ----------------------------------------------

    def _is_still_contained(self, removal: RemoveCopy) -> bool:
        """Return whether the versions in which a comparison found a predecessor's rows can be relied on.

        A comparison of large files takes a while. Meanwhile one of those versions (`removal.within`) may have
        been removed or withdrawn, or been replaced by one that lacks some of the rows.
        """
        predecessor = removal.record
        newest, *others = removal.within
        if self._versions.is_comparison_stale(predecessor, newest):
            return False
        if not self._inventory.holds(newest):
            # A database in use is often superseded during the comparison, by a version that has its games.
            visible = self._versions.visible(newest.key)
            if visible is None or descent(newest, visible).may_lack_data:
                return False
            newest = visible
        return all(self.can_stand_in(held, predecessor) for held in (newest, *others))

    def can_stand_in(self, held: Record, predecessor: Record) -> bool:
        """Return whether we may rely on `held` to keep the rows that it shares with a predecessor.

        It must be here and not have ended, unless both are ended versions of one artifact. After
        `withdraw --up-to 3`, version 3 may have all rows of predecessor 5. But `gc --force` will remove 3, so
        5 stays.
        """
        if not self._inventory.holds(held):
            return False
        if held.key == predecessor.key and self._ended_versions.unlisted_reason(predecessor):
            return True
        return not self._ended_versions.unlisted_reason(held)

    # --- copies that we hold only for others --------------------------------------------------------

    def _unmet_for_unwanted_copy(self, removal: RemoveCopy, claims: Claim) -> Unmet | None:
        """Return why a copy may not go as `SURPLUS` or for `NO_ROOM`; None if it may."""
        record = removal.record
        if not self.is_held_for_others(record):
            return Unmet.WANTED_HERE
        if self._rules.is_outranked_for(self._rules.me, record):
            return self._unmet_for_outranked(removal)
        if removal.cause is Cause.SURPLUS:
            return self._unmet_for_eviction(Purpose.SURPLUS, removal)
        if Claim.OTHERS_GAMES not in claims and self._is_retired_and_unprotected(record):
            return None  # No node wants it any more, so none could pledge it once `gc` has run there.
        return self._unmet_for_eviction(Purpose.NO_ROOM, removal)

    def is_held_for_others(self, record: Record) -> bool:
        """Return whether we hold a copy only for the cluster's sake, and no user or rule here wants it.

        That is so for a backup copy, and for a predecessor of our own database, whose games our user has
        deleted, unless this node wants those games, a program or job is using the version, or a pin or
        `versions: N` keeps it.
        """
        if self._demand.is_backup_copy(record):
            return True
        if not KINDS[record.kind].has_games or not self._versions.is_ours(record):
            return False
        newest = self._catalog.get(record.key) or record
        if self._rules.takes(record):
            return False  # This node wants the deleted games.
        if self._versions.is_leased(record):
            return False  # A program has just requested this version.
        if newest.attrs.pinned or newest.attrs.versions > 1:
            return False
        return self._versions.is_predecessor(record) and record not in self._inventory.retained

    def _is_retired_and_unprotected(self, record: Record) -> bool:
        """Return whether a version is retired, and its author had neither pinned nor offloaded it."""
        newest = self._catalog.get(record.key) or record
        is_protected = record.attrs.offloaded or newest.attrs.has_offloaded_games or newest.attrs.pinned
        return self._ended_versions.unlisted_reason(record) is Unlisted.RETIRED and not is_protected

    def _unmet_for_outranked(self, removal: RemoveCopy) -> Unmet | None:
        """Return why we must keep a version that other authors have outranked; None if we need not.

        The winner must be here. A full disk may keep it out, so the next version will do then. All `copies`
        are needed in either case: the other nodes that deliver this name have no use for the version either.

        Token nodes are trusted less than enrolled ones: two of them can outrank any npz, confirm its copies,
        and vanish. So an enrolled node also needs a replica on another enrolled node, or in a trusted bucket.
        The author's copy is no replica: its user may delete that file.
        """
        record = removal.record
        is_disk_full = removal.cause is Cause.NO_ROOM
        # A full disk usually counts by `Purpose.NO_ROOM`, for which one node that wants the data is enough.
        # Such a node may drop an outranked version too, so use `EVICTION`: the same rule without that clause.
        purpose = Purpose.EVICTION if is_disk_full else Purpose.SURPLUS
        unmet = self._unmet_for_eviction(purpose, removal)
        if unmet is not None:
            return unmet

        enrolled = (holder for holder in self._placement.staying_members(removal.holders) if holder.enrolled)
        has_trusted_copy = are_enough(Purpose.TRUST, self._placement.copies_with_bucket(record, enrolled))
        if self._rules.myself().enrolled and not has_trusted_copy:
            return Unmet.ONLY_TOKEN_NODES

        replacements = self._rules.ranking.leading_versions(record)
        if not is_disk_full:
            replacements = replacements[:1]  # Only the winner will do.
        if not self.is_any_readable(replacements):
            return Unmet.WINNER_MISSING

        # Its undo copies would go with it, and may be all that `rollback` has. `undo_copies.py`
        # decides about them first.
        if any(Claim.UNDO in claims for claims in self._versions.held_with_claims(record.key).values()):
            return Unmet.WANTED_HERE
        return None

    def is_any_readable(self, replacements: Iterable[Record]) -> bool:
        """Return whether readers on this node can use one of the versions that have outranked another."""
        return any(self._choice.is_readable(replacement) for replacement in replacements)

    # --- enough copies elsewhere --------------------------------------------------------------------

    def unmet_for_keep(self, removal: RemoveCopy) -> Unmet | None:
        """Return why `removal.holders` are not enough for `keep:`, whatever claims our copy has."""
        if KINDS[removal.record.kind].has_games:
            return self._unmet_for_eviction(Purpose.EVICTION_OF_GAMES, removal)
        return self._unmet_for_eviction(Purpose.EVICTION, removal)

    def _unmet_for_eviction(self, purpose: Purpose, removal: RemoveCopy) -> Unmet | None:
        """Return why the copies elsewhere are not enough for us to evict ours; None if they are.

        A withdrawn or expired version needs no other copy, unless it was offloaded. Any other needs the
        pledges for `purpose`. Also, ours must not be the last lasting copy outside the author's zone.

        If several conditions fail, the first of these is returned: too few copies (`NO_HOLDER`, `TOO_FEW`),
        `LAST_OUTSIDE`, `ONLY_EPHEMERAL`.
        """
        record = removal.record
        is_withdrawn_or_expired = self._ended_versions.is_withdrawn_or_expired(record)
        if is_withdrawn_or_expired and not record.attrs.offloaded:
            return None
        unmet = self._unmet_for_pledges(purpose, removal)
        if unmet in (Unmet.NO_HOLDER, Unmet.TOO_FEW):
            return unmet
        staying = [holder.peer for holder in self._placement.staying_members(removal.holders)]
        if self._placement.is_last_copy_outside_zone(record, staying):
            return Unmet.LAST_OUTSIDE
        return unmet  # `ONLY_EPHEMERAL`, or None

    def _unmet_for_pledges(self, purpose: Purpose, removal: RemoveCopy) -> Unmet | None:
        """Return why the pledged copies and the bucket's are not enough for `purpose`; None if they are."""
        record = removal.record
        holders = self._placement.staying_members(removal.holders)
        lack = shortfall(
            purpose,
            self._placement.copies_with_bucket(record, holders),
            target=self._rules.settings.copies_of(record.kind),
            is_ephemeral=self._rules.myself().ephemeral,
        )
        match lack:
            case Shortfall.TOO_FEW:
                return Unmet.TOO_FEW if holders else Unmet.NO_HOLDER
            case Shortfall.ONLY_EPHEMERAL:
                return Unmet.ONLY_EPHEMERAL
            case Shortfall.NONE:
                return None
