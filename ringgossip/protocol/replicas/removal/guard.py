"""The guard: the one check on whether a copy, or a user's file, may be removed.

A `keep:` rule decides to evict `step-100`, and a user pins it before the file is deleted. To be safe against
such races, rules and commands only propose a removal (`RemoveCopy`). The guard judges it at the moment that
it is carried out. A proposer may also ask beforehand.

A removal has a *cause*, such as expiry. A copy has *claims*: reasons to keep it, such as a pin. The copy is
removed only if the cause may override each claim (`holdings/claims.py` has that table), and the cause is
still true (`Guard._unmet_condition` has that one). Most causes rest on one of two facts:

- The artifact has *ended*, or is *unlisted*: it has expired, was withdrawn, or its author was retired.
- Other holders have *pledged* their copies: promised to keep them for ten minutes, so that we can remove
  ours. `holdings/required_copies.py` says how many must, and when one must be *lasting*: not ephemeral like a
  spot instance. The *bucket*, the cluster's optional object storage, can count as a copy too.

An artifact's newest complete version on this node is its *visible* one. An older version may still have data
that must not be lost. If a user deletes rows (*games*) from a database, the version before stays as a
*predecessor*, or is reduced to an *extract*, a small database of only the deleted rows. And the author of an
*offloaded* version has deleted its own file, and relies on the cluster to keep it.
"""

from collections.abc import Callable, Iterable
from enum import Enum
from typing import Final

from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import descent
from ringgossip.content.extracts import is_extract
from ringgossip.content.order import is_older
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import is_bundle, subject_of
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.authorship import Authorship
from ringgossip.protocol.catalog.choice import Choice
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Cause, RemoveCopy
from ringgossip.protocol.replicas.holdings.claims import NEEDS_OWN_FILE, Claim, blocking, claims_text
from ringgossip.protocol.replicas.holdings.ended_versions import SUPERSEDED
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.replicas.holdings.required_copies import (
    READABLE_BUCKET,
    Purpose,
    Shortfall,
    are_enough,
    shortfall,
)
from ringgossip.protocol.replicas.removal.last_checkpoint import LastCheckpoints

_MAX_PLEDGES: Final = 100_000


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


# Why a copy stays: the claims that a cause may not override or, if there are none, why the cause is not true.
Obstacle = Claim | Unmet

LACKS_HOLDERS: Final = (
    Unmet.NO_HOLDER,
    Unmet.TOO_FEW,
    Unmet.ONLY_EPHEMERAL,
    Unmet.LAST_OUTSIDE,
    Unmet.ONLY_TOKEN_NODES,
)


def obstacle_text(obstacle: Obstacle) -> str:
    """Return an obstacle as a clause for people. No code may compare it."""
    if isinstance(obstacle, Claim):
        return claims_text(obstacle)
    return obstacle.value


def _require(condition: bool, *, otherwise: Unmet) -> Unmet | None:
    """Return None if a cause's condition holds, and `otherwise` if it does not."""
    return None if condition else otherwise


class Guard:
    """Judges removals, and remembers what this peer has promised about its copies."""

    def __init__(
        self,
        context: Context,
        *,
        last_checkpoints: LastCheckpoints,
        authorship: Authorship,
        choice: Choice,
        needs_successor: Callable[[ArtifactKey], bool],
    ) -> None:
        self._name = context.name
        self._catalog = context.catalog
        self._rules = context.rules
        self._flags = context.flags
        self._inventory = context.inventory
        self._versions = context.versions
        self._endings = context.endings
        self._placement = context.placement
        self._last_checkpoints = last_checkpoints
        self._needs_successor = needs_successor
        self._demand = context.demand
        self._authorship = authorship
        self._choice = choice
        self._pledges: dict[bytes, float] = {}  # entry -> when our pledge expires, earliest first
        self._collected: dict[Record, None] = {}  # databases that the local collector has read

    # --- inputs -----------------------------------------------------------------------------------

    def pledge(self, record: Record, until: float, now: float) -> bool:
        """Promise to keep a copy; return False if too many promises are open."""
        entry = entry_of(record)
        self._pledges.pop(entry, None)  # A renewed pledge moves to the end, which keeps the order of expiry.
        self._forget_expired_pledges(now)
        if len(self._pledges) >= _MAX_PLEDGES:
            return False
        self._pledges[entry] = until
        return True

    def _forget_expired_pledges(self, now: float) -> None:
        while self._pledges:
            earliest = next(iter(self._pledges))
            if self._pledges[earliest] > now:
                return
            del self._pledges[earliest]

    def end_pledge(self, record: Record) -> None:
        """Forget our pledge of a copy, because a removal has overridden it."""
        self._pledges.pop(entry_of(record), None)

    def on_collector_read(self, records: Iterable[Record]) -> None:
        """Set the versions that the local collector has read."""
        self._collected = dict.fromkeys(records)

    # --- why a copy stays -------------------------------------------------------------------------

    def claims(self, record: Record, now: float) -> Claim:
        """Return every reason for which this node holds a copy."""
        is_visible = self._versions.visible(record.key) == record
        claims = self._versions.claims_on(record)
        for claim, applies in (
            (Claim.PINNED, self._flags.is_pinned(record.key)),
            (Claim.REVOKED_GAMES, self._is_republished_by_us(record)),
            (Claim.OTHERS_GAMES, self._is_extract_of_listed(record)),
            (Claim.OFFLOADED, self._is_offloaded(record)),
            (Claim.RENAMED, self._is_history_of_renamed(record)),
            (Claim.LAST_OF_SERIES, self._last_checkpoints.is_last_of_series(record)),
            (Claim.SIDECARS, self._is_sidecar_of_held_file(record)),
            (Claim.PLEDGED, self.is_pledged(record, now)),
            (
                Claim.PULLED,
                self._versions.is_pulled(record) or self._authorship.is_signing_content_of(record),
            ),
            (Claim.UNDELIVERED, self._awaits_delivery(record)),
            (Claim.UNCOLLECTED, self._awaits_collector(record)),
            (Claim.UNCOMPARED, is_visible and self._needs_successor(record.key)),
            (Claim.EARLIER_ARRIVING, self._versions.awaits_earlier(record)),
            (Claim.SET_ASIDE, is_visible and self._endings.is_set_aside(record.key)),
            (Claim.SET_ASIDE, not is_visible and self._is_requested_after_deletion(record)),
        ):
            if applies:
                claims |= claim
        return claims

    def is_pledged(self, record: Record, now: float) -> bool:
        """Return whether another node relies on this copy."""
        until = self._pledges.get(entry_of(record))
        return until is not None and now < until

    def _is_requested_after_deletion(self, record: Record) -> bool:
        """Return whether a user has just requested this old version of a file deleted from a mirror.

        A mirror is a shared folder whose deletions are replicated. `rollback` can undo such a deletion.
        """
        if not self._versions.is_leased(record):
            return False
        newest = self._catalog.get(record.key)
        return newest is not None and self._catalog.has_ended_with_history(newest)

    def _is_republished_by_us(self, record: Record) -> bool:
        """Return whether these are a revoked node's games that we have published again as our own.

        `revoke --keep-games-except` (`cli/kept_games.py`) publishes node A's `games.db` as our `A/games.db`,
        or with its sequence as `A/7/games.db`. A's version stays here while ours is listed.
        """
        if not KINDS[record.kind].has_games or self._endings.end_reason(record) is not Unlisted.RETIRED:
            return False
        names = (f"{record.origin}/{record.name}", f"{record.origin}/{record.sequence}/{record.name}")
        for name in names:
            republished = self._catalog.get(ArtifactKey(record.kind, self._name, name))
            if republished is not None and not self._catalog.unlisted(republished):
                return True
        return False

    def _is_extract_of_listed(self, record: Record) -> bool:
        """Return whether a copy is an extract that has ended only because its holder was retired.

        Node B made an extract of the rows that were deleted from A's database, and was then retired. While
        A's database is listed, those rows are still wanted.
        """
        if not is_extract(record.key) or self._endings.end_reason(record) is not Unlisted.RETIRED:
            return False
        return not self._endings.is_given_up(record) and not self._endings.source_end_reason(record)

    def _is_offloaded(self, record: Record) -> bool:
        """Return whether a version was offloaded and has not ended itself, even if its name has expired."""
        if not record.life.offloaded:
            return False
        return not self._endings.end_reason(record) or self._endings.outlasts_its_name(record)

    def _is_history_of_renamed(self, record: Record) -> bool:
        """Return whether `versions: N` keeps this version under a name whose file was renamed."""
        if record.life.versions <= 1:
            return False
        newest = self._catalog.get(record.key)
        return newest is not None and self._catalog.is_renamed(newest)

    def _is_sidecar_of_held_file(self, record: Record) -> bool:
        """Return whether these are the expired sidecars of a checkpoint that is here, or still arriving.

        Sidecars are small files that accompany a checkpoint, published as one *bundle*. They stay with it if
        later checkpoints made them expire (`is_rotated_out`), but not if they expired by age.
        """
        if not is_bundle(record):
            return False
        newest = self._catalog.get(record.key)
        if newest is None or not self._catalog.is_rotated_out(newest):
            return False
        checkpoint = record.key._replace(name=subject_of(record.name))
        is_arriving = any(partial.key == checkpoint for partial, _ in self._inventory.partial.values())
        return is_arriving or self._versions.visible(checkpoint) is not None

    def _awaits_delivery(self, record: Record) -> bool:
        """Return whether a `deliver:` folder still needs this copy of a listed artifact.

        The folder learns that an artifact has ended only once our copy is removed. If it could claim that
        copy, each would wait for the other.
        """
        return self._demand.is_undelivered(record) and not self._catalog.is_unlisted(record.key)

    def _awaits_collector(self, record: Record) -> bool:
        """Return whether this node merges databases (`collect:`), and has yet to read this listed one."""
        if not self._rules.settings.collects:
            return False
        if not KINDS[record.kind].has_games or record.is_jsonl:
            return False  # The collector reads only databases.
        if record in self._collected:
            return False
        has_ended = self._catalog.is_unlisted(record.key) or self._catalog.unlisted(record)
        return not has_ended

    # --- whether it may go ------------------------------------------------------------------------

    def obstacle(self, removal: RemoveCopy, now: float) -> Obstacle | None:
        """Return why a copy must stay; None if it may go.

        The answer is the claims that the removal's cause may not override or, if there are none, the
        condition of the cause that is unmet. `removal.holders` are the peers that have pledged their copies.
        """
        if not self._inventory.holds(removal.record):
            return Unmet.NOT_HERE
        claims = self.claims(removal.record, now)
        blocking_claims = blocking(claims, removal.cause)
        if blocking_claims:
            return blocking_claims
        return self._unmet_condition(removal, claims)

    def is_superseded(self, record: Record, now: float) -> bool:
        """Return whether nothing keeps a version any more."""
        return not self.obstacle(RemoveCopy(record, Cause.SUPERSEDED, "it is superseded"), now)

    def _unmet_condition(self, removal: RemoveCopy, claims: Claim) -> Unmet | None:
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
        | either, if outranked | see `_missing_for_outranked` |
        | `SOURCE_DELETED` | the version is safe elsewhere: see `_missing_for_deleted_source` |
        | `ROTATED` | we published the version; `folders/mirror/own_copies.py` checks the other conditions |
        | `REDUNDANT` | the versions in which its rows were found are still here, and have not ended |
        | `UNDO_OVER` | it is the previous version of a model, or has expired (`history/undo_copies.py`) |
        """
        record = removal.record
        match removal.cause:
            case Cause.SUPERSEDED:
                return None
            case Cause.EXPIRED:
                return _require(self._endings.is_surely_expired(record), otherwise=Unmet.LISTED)
            case Cause.OUTLIVED:
                return _require(self._endings.is_outlived(record), otherwise=Unmet.LISTED)
            case Cause.GC | Cause.FORCED_GC:
                return self._missing_for_gc(removal)
            case Cause.KEEP:
                return self.missing_for_keep(removal)
            case Cause.SURPLUS | Cause.NO_ROOM:
                return self._missing_for_unwanted_copy(removal, claims)
            case Cause.SOURCE_DELETED:
                return self._missing_for_deleted_source(removal)
            case Cause.ROTATED:
                return _require(self._versions.is_ours(record), otherwise=Unmet.NOT_OURS)
            case Cause.REDUNDANT:
                return _require(self._is_still_contained(removal), otherwise=Unmet.NOT_CONTAINED)
            case Cause.UNDO_OVER:
                if Claim.UNDO in claims:
                    return None
                return _require(self._endings.is_surely_expired(record), otherwise=Unmet.LISTED)

    def _missing_for_gc(self, removal: RemoveCopy) -> Unmet | None:
        """Return why `gc`, with or without `--force`, may not remove a copy; None if it may."""
        ending = self._endings.end_reason(removal.record)
        if not ending:
            return Unmet.LISTED
        if removal.cause is Cause.FORCED_GC or ending == SUPERSEDED:
            return None
        return self._missing_pledges(Purpose.RELEASE, removal)

    def _missing_for_unwanted_copy(self, removal: RemoveCopy, claims: Claim) -> Unmet | None:
        """Return why a copy may not go as `SURPLUS` or for `NO_ROOM`; None if it may."""
        record = removal.record
        if not self.is_held_for_others(record):
            return Unmet.WANTED_HERE
        if self._rules.is_outranked_for(self._rules.me, record):
            return self._missing_for_outranked(removal)
        if removal.cause is Cause.SURPLUS:
            return self._missing_for_eviction(Purpose.SURPLUS, removal)
        if Claim.OTHERS_GAMES not in claims and self._is_of_retired_node(record):
            return None  # No node wants it any more, so none could pledge it once `gc` has run there.
        return self._missing_for_eviction(Purpose.NO_ROOM, removal)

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
        if held.key == predecessor.key and self._endings.end_reason(predecessor):
            return True
        return not self._endings.end_reason(held)

    def is_held_for_others(self, record: Record) -> bool:
        """Return whether we hold a copy only for the cluster's sake, and no user or rule here wants it.

        That is so for a *backup copy*, which only makes up the number of copies. It is also so for a
        predecessor of our own database, whose games our user has deleted, unless this node wants those games,
        a program or job is using the version, or a pin or `versions: N` keeps it.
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
        if newest.life.pinned or newest.life.versions > 1:
            return False
        return self._versions.is_predecessor(record) and record not in self._inventory.retained

    def _is_of_retired_node(self, record: Record) -> bool:
        """Return whether a version is retired, and its author had not asked to keep it."""
        newest = self._catalog.get(record.key) or record
        is_to_keep = record.life.offloaded or newest.life.has_offloaded_games or newest.life.pinned
        return self._endings.end_reason(record) is Unlisted.RETIRED and not is_to_keep

    def missing_for_keep(self, removal: RemoveCopy) -> Unmet | None:
        """Return why `removal.holders` are not enough for `keep:`, whatever claims our copy has."""
        if KINDS[removal.record.kind].has_games:
            return self._missing_for_eviction(Purpose.EVICTION_OF_GAMES, removal)
        return self._missing_for_eviction(Purpose.EVICTION, removal)

    def _missing_for_eviction(self, purpose: Purpose, removal: RemoveCopy) -> Unmet | None:
        """Return why the copies elsewhere are not enough for us to evict ours; None if they are.

        A version that its author has withdrawn or let expire needs no other copy, unless it was offloaded.
        Any other needs the pledges for `purpose`. Also, ours must not be the last lasting copy outside the
        author's zone (a group of nodes that may fail together).
        """
        record = removal.record
        if self._endings.is_given_up(record) and not record.life.offloaded:
            return None
        missing = self._missing_pledges(purpose, removal)
        if missing in (Unmet.NO_HOLDER, Unmet.TOO_FEW):
            return missing
        staying = [holder.peer for holder in self._placement.staying_members(removal.holders)]
        if self._placement.is_last_outside(record, staying):
            return Unmet.LAST_OUTSIDE
        return missing

    def has_later_step_back(self, record: Record) -> bool:
        """Return whether a version is outranked here by a winner that we have, and by one to go back to.

        Two trainers promote the same bad model, so the next version with other content may be a third
        trainer's of last month. That is no substitute for the good model that the bad one has replaced.
        """
        if not self._rules.is_outranked_for(self._rules.me, record):
            return False
        winner, *runners_up = self._rules.ranking.leading_versions(record)
        if not runners_up:
            return False
        return is_older(record, runners_up[0]) and self._choice.is_readable(winner)

    def _missing_for_outranked(self, removal: RemoveCopy) -> Unmet | None:
        """Return why we must keep a version that other authors have outranked; None if we need not.

        The winner must be here. A full disk may keep it out, so the next version will do then. All `copies`
        are needed in either case: the other nodes that deliver this name have no use for the version either.

        Two token nodes can outrank any npz, confirm its copies, and vanish. So an enrolled node also needs a
        replica on another enrolled node, or in a trusted bucket. The author's copy is no replica: its user
        may delete that file.
        """
        record = removal.record
        is_disk_full = removal.cause is Cause.NO_ROOM
        purpose = Purpose.EVICTION if is_disk_full else Purpose.SURPLUS
        missing = self._missing_for_eviction(purpose, removal)
        if missing is not None:
            return missing

        enrolled = (holder for holder in self._placement.staying_members(removal.holders) if holder.enrolled)
        has_trusted_copy = are_enough(Purpose.TRUST, self._placement.copies_with_bucket(record, enrolled))
        if self._rules.myself().enrolled and not has_trusted_copy:
            return Unmet.ONLY_TOKEN_NODES

        replacements = self._rules.ranking.leading_versions(record)
        if not is_disk_full:
            replacements = replacements[:1]  # Only the winner will do.
        if not any(self._choice.is_readable(replacement) for replacement in replacements):
            return Unmet.WINNER_MISSING

        # Its undo copies would go with it, and may be the only step back. `history/undo_copies.py` decides
        # about them first.
        if any(Claim.UNDO in claims for claims in self._versions.held_with_claims(record.key).values()):
            return Unmet.WANTED_HERE
        return None

    def _missing_for_deleted_source(self, removal: RemoveCopy) -> Unmet | None:
        """Return why we must keep our copy of a file that our user has deleted; None if we need not.

        The version must be *safe*: apart from its author, a lasting node, any two nodes or the bucket have
        it. Another disk must also have pledged it; for a finished file, such as a model, the bucket will do.
        """
        if not self._placement.is_safe(removal.record):
            return Unmet.TOO_FEW
        changes_in_place = KINDS[removal.record.kind].live
        if changes_in_place:
            return self._missing_pledges(Purpose.RELEASE, removal)
        return self._missing_pledges(Purpose.DELETED_FILE, removal)

    def _missing_pledges(self, purpose: Purpose, removal: RemoveCopy) -> Unmet | None:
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

    # --- files that change in place ---------------------------------------------------------------

    def may_be_overlay(self, record: Record, uploads: bool, now: float) -> bool:
        """Return whether our snapshot may be an *overlay*: only what differs from the user's live file.

        That saves space, but is no independent copy. So a lasting node must hold the version, and it must not
        be pinned, pledged or leased (recently requested by a program). If we write this kind to the bucket
        (`uploads`), the version must be there too.
        """
        if self._versions.visible(record.key) != record:
            return False
        if self.claims(record, now) & NEEDS_OWN_FILE:
            return False
        is_ours_to_upload = uploads and self._placement.bucket.takes(record.kind)
        if is_ours_to_upload and not self._placement.bucket_evidence(record) & READABLE_BUCKET:
            return False
        return any(self._placement.is_lasting(holder) for holder in self.other_holders(record))

    def overwrite_obstacle(self, key: ArtifactKey, now: float) -> str:
        """Return why the visible version's file must not be updated in place; empty if it may be.

        An update in place needs no room for a second copy, but destroys the old version. A pin, a pledge or a
        lease forbids that. The text is for people, in the form "cause; remedy".
        """
        record = self._versions.visible(key)
        if record is None:
            return ""
        claims = self.claims(record, now) & NEEDS_OWN_FILE
        if Claim.PINNED in claims or record.life.pinned:
            return "it is pinned; unpin it, or free some space"
        if claims:
            return f"{claims_text(claims)}; wait, or free some space"
        return ""

    # --- what other nodes can stand in for --------------------------------------------------------

    def needs_exact_version(self, record: Record) -> bool:
        """Return whether only this very version, and no later one, can stand in for our copy."""
        if self._versions.visible(record.key) != record:
            return True  # It is an older version, which we keep beside the visible one.
        if self._versions.is_kept_when_superseded(record):
            return True  # It is about to become such a version.
        return record.life.offloaded or self._placement.is_irreplaceable(record)

    def irreplaceable_copies(self) -> list[tuple[Record, Record]]:
        """Return (our copy, the artifact's newest record) for each copy with data that the newest may lack.

        We hold version 3 of a database, and version 4 has deleted some games. Copies of 4 on other nodes
        would not save those games if this machine were lost. Unlisted and outlived versions are left out.
        """
        copies = list(self._versions.predecessors())
        copies += [held for held in self._versions.all_visible() if self._placement.is_irreplaceable(held)]
        pairs = []
        for held in copies:
            newest = self._catalog.get(held.key)
            if newest is None or self._catalog.unlisted(newest):
                continue
            if not self._endings.is_outlived(held):
                pairs.append((held, newest))
        return pairs

    def other_holders(self, record: Record) -> list[PeerId]:
        """Return the living members on other disks, not leaving, known to have our copy's data."""
        # A damaged database is not visible until it is repaired, so `needs_exact_version` mistakes it for an
        # older version. A later version with its games can still stand in for it.
        awaits_repair = KINDS[record.kind].has_games and not self._inventory.holds(record)
        is_exact = self.needs_exact_version(record) and not awaits_repair
        stand_ins = self._placement.stand_ins(record, is_exact)
        return [peer for peer, stand_in in stand_ins.items() if stand_in.is_known]

    # --- a user's file ----------------------------------------------------------------------------

    def original_obstacle(self, key: ArtifactKey, may_expire: bool, root: bytes | None = None) -> str:
        """Return why `offload` must not delete the user's file; empty if the cluster would keep its content.

        `root` is the file's hash, if known. `may_expire` says that the artifact is going to expire. The
        copies are not counted here.
        """
        newest = self._catalog.get(key)
        if newest is not None:
            ending = self._catalog.unlisted(newest)
            if ending:
                return f"{key.text} is {ending}, so no node would keep it: publish it again first"
            if root is not None and root != newest.root:
                return (
                    f"{key.text} was rolled back to other content, so no node would verify this file: "
                    "offload it under another name with --name"
                )
        if may_expire:
            remedy = "`ringgossip pin` it, or use --force"
            return f"{key.text} will expire, and then no copy would be left: {remedy}"
        return ""
