"""The guard: the one check on whether a copy, or a user's file, may be removed or overwritten.

A `keep:` rule decides to evict `step-100`, and a user pins it before the file is deleted. To be safe against
such races, rules and commands only propose a removal (`RemoveCopy`). The guard judges it at the moment that
it is carried out. A proposer may also ask beforehand.

A removal has a cause, such as expiry. `Guard.obstacle` looks for two sorts of obstacle, in this order:

1. A `Claim` that this cause may not override. `claim_finder.py` finds the claims, and `holdings/claims.py`
   says which cause overrides which.
2. An `Unmet` condition: the cause is not true, or no longer (`removal_conditions.py`).
"""

from collections.abc import Callable, Iterable
from typing import Final

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.authorship import Authorship
from ringgossip.protocol.catalog.version_choice import Choice
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Cause, RemoveCopy
from ringgossip.protocol.interfaces.retention import LastCheckpointRules
from ringgossip.protocol.replicas.holdings.claims import NEEDS_OWN_FILE, Claim, blocking, claims_text
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.replicas.holdings.required_copies import READABLE_BUCKET
from ringgossip.protocol.replicas.removal.claim_finder import ClaimFinder
from ringgossip.protocol.replicas.removal.removal_conditions import Causes, Unmet

_MAX_PLEDGES: Final = 100_000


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


class Guard:
    """Judges removals, and remembers what this peer has promised about its copies."""

    def __init__(
        self,
        context: Context,
        *,
        last_checkpoints: LastCheckpointRules,
        authorship: Authorship,
        choice: Choice,
        needs_successor: Callable[[ArtifactKey], bool],
    ) -> None:
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._versions = context.versions
        self._ended_versions = context.ended_versions
        self._placement = context.placement
        self._claim_finder = ClaimFinder(
            context, last_checkpoints=last_checkpoints, authorship=authorship, needs_successor=needs_successor
        )
        self.causes = Causes(context, choice)
        self._pledges: dict[bytes, float] = {}  # entry -> when our pledge expires, earliest first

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
        """Set the versions that the local collector has read, which no longer have to stay for it."""
        self._claim_finder.on_collector_read(records)

    # --- why a copy stays -------------------------------------------------------------------------

    def claims(self, record: Record, now: float) -> Claim:
        """Return every reason for which this node holds a copy."""
        return self._claim_finder.claims(record, is_pledged=self.is_pledged(record, now))

    def is_pledged(self, record: Record, now: float) -> bool:
        """Return whether another node relies on this copy."""
        until = self._pledges.get(entry_of(record))
        return until is not None and now < until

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
        return self.causes.unmet_condition(removal, claims)

    def may_drop_as_superseded(self, record: Record, now: float) -> bool:
        """Return whether a superseded version may be dropped: no claim keeps it any more."""
        return not self.obstacle(RemoveCopy(record, Cause.SUPERSEDED, "it is superseded"), now)

    # --- files that change in place ---------------------------------------------------------------

    def may_be_overlay(self, record: Record, uploads: bool, now: float) -> bool:
        """Return whether our snapshot may be an *overlay*: only what differs from the user's live file.

        That saves space, but is no independent copy. So a lasting node must hold the version, and it must not
        be pinned, pledged or leased. If we write this kind to the bucket (`uploads`), it must be there too.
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
        if Claim.PINNED in claims or record.attrs.pinned:
            return "it is pinned; unpin it, or free some space"
        if claims:
            return f"{claims_text(claims)}; wait, or free some space"
        return ""

    # --- what other nodes can stand in for --------------------------------------------------------

    def needs_exact_version(self, record: Record) -> bool:
        """Return whether only this very version, and no later one, can stand in for our copy."""
        if self._versions.visible(record.key) != record:
            return True  # It is an older version, which we keep beside the visible one.
        if self._versions.is_marked_to_keep(record):
            return True  # It is about to become such a version.
        return record.attrs.offloaded or self._placement.is_irreplaceable(record)

    def irreplaceable_copies(self) -> list[tuple[Record, Record]]:
        """Return (our copy, the artifact's newest record) for each copy with data that the newest may lack.

        We hold version 3 of a database, and version 4 has deleted some games. Copies of 4 on other nodes
        would not save those games if this machine were lost. Versions that have ended are left out.
        """
        copies = list(self._versions.predecessors())
        copies += [held for held in self._versions.all_visible() if self._placement.is_irreplaceable(held)]
        pairs = []
        for held in copies:
            newest = self._catalog.get(held.key)
            if newest is None or self._catalog.unlisted(newest):
                continue
            is_past_lifetime = self._ended_versions.is_expired_earlier_file(held)
            if not is_past_lifetime:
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

    def offload_obstacle(self, key: ArtifactKey, may_expire: bool, root: bytes | None = None) -> str:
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
