"""The guard: whether a copy, or a user's file, may go.

Rules and commands only propose a removal, with the notice `RemoveCopy`. The guard judges it at the moment
that it is carried out, so whatever happened since the proposal counts. A proposer may also ask beforehand.

| cause | the copy may go if |
|---|---|
| `EXPIRED` | its artifact is expired, and our catalog has been compared since the start |
| `KEEP` | `copies` other disks have pledged it, or its author has ended it |
| `GC` | its artifact has ended, and another disk has pledged it; or it is a superseded model |
| `FORCED_GC` | its artifact has ended |
| `SOURCE_DELETED` | the version is safe, and another disk has pledged it |
| `CONTAINED` | it is a predecessor whose games are all in versions that are still here |
| `OUTLIVED` | it is an earlier epoch whose last version is older than the artifact's lifetime |

- A pledge is for the same content, or for a later version that has all its games. A lasting node needs one
  from a lasting node, unless the bucket has the version.
- An offloaded version stays when a later file of its name expires or is renamed.
- `keep:` leaves the last lasting copy outside the author's zone.
- After an expiry by count, the newest checkpoint of a series that we hold stays, and so does one that a peer
  is downloading. Sidecars stay with their file.

A pin stops all of them, except the release of a deleted source. A copy that another node is downloading, or
that we have pledged, goes only by an expiry or by force. `inventory.py` has the reasons for which a
superseded version stays.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import Descent, descent, outlasts_expiry
from ringgossip.content.order import position
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import is_bundle, subject_of
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Cause, RemoveCopy
from ringgossip.protocol.replicas.inventory import Reason
from ringgossip.protocol.replicas.replica_map import entry_of

PINNED: Final = "it is pinned here"
LISTED: Final = "it is listed again"
RELIED_ON: Final = "another node relies on this copy for a few minutes"
NO_HOLDER: Final = "no other living node holds it and stays"
TOO_FEW: Final = "too few other nodes hold it"
ONLY_EPHEMERAL: Final = "all its other holders are ephemeral"
LAST_OUTSIDE: Final = "no other lasting node outside its author's zone holds it"
LAST_OF_SERIES: Final = "it is the newest checkpoint of its series on this node"
WITH_SUBJECT: Final = "the file of these sidecars is still here"
RENAMED: Final = "its file was renamed, and `versions` keeps the history"
OFFLOADED: Final = "it was offloaded, and only a later file of its name has ended"
UNREAD: Final = "the collector has yet to read it"

_MAX_PLEDGES: Final = 100_000


class Guard:
    """Judges removals, and remembers what this peer has promised about its copies."""

    def __init__(self, context: Context, caught_up: Callable[[], bool]) -> None:
        self._catalog = context.catalog
        self._rules = context.rules
        self._flags = context.flags
        self._inventory = context.inventory
        self._versions = context.versions
        self._placement = context.placement
        self._is_pulled = context.serving.is_pulled
        self._caught_up = caught_up
        self._pledges: dict[bytes, float] = {}  # entry -> when our pledge expires, earliest first
        self._collected: dict[Record, None] = {}  # databases that the local collector has read

    # --- what this peer has promised --------------------------------------------------------------

    def pledge(self, record: Record, until: float, now: float) -> bool:
        """Promise to keep a copy; return False if too many promises are open."""
        pledges = self._pledges
        pledges.pop(entry_of(record), None)
        while pledges and next(iter(pledges.values())) <= now:
            del pledges[next(iter(pledges))]
        if len(pledges) >= _MAX_PLEDGES:
            return False
        pledges[entry_of(record)] = until
        return True

    def collector_read(self, records: Iterable[Record]) -> None:
        """Set the versions that the local collector has read."""
        self._collected = dict.fromkeys(records)

    def _awaits_collector(self, record: Record) -> bool:
        if not self._rules.settings.collects or not KINDS[record.kind].has_games or record in self._collected:
            return False
        return not (
            record.is_jsonl or self._catalog.is_unlisted(record.key) or self._catalog.unlisted(record)
        )

    # --- copies -----------------------------------------------------------------------------------

    def obstacle(self, removal: RemoveCopy, now: float) -> str:
        """Return why a copy must stay; empty if it may go."""
        record, cause = removal.record, removal.cause
        if not self._inventory.holds(record):
            return "it is not here"
        ended = self.ended(record)
        if cause in (Cause.GC, Cause.FORCED_GC, Cause.EXPIRED) and not ended:
            return LISTED
        if self._flags.is_pinned(record.key) and cause is not Cause.SOURCE_DELETED:
            return PINNED
        if cause is Cause.FORCED_GC:
            return ""
        if cause in (Cause.EXPIRED, Cause.GC) and self._outlasts_its_name(record):
            return OFFLOADED
        if cause in (Cause.EXPIRED, Cause.GC) and self.is_last_of_series(record):
            return LAST_OF_SERIES
        if cause is Cause.GC and self._is_history_of_renamed(record):
            return RENAMED
        if cause is Cause.EXPIRED:
            # A newer version may have been published while this peer was down.
            return (
                self._expiry_obstacle(record) if ended is Unlisted.EXPIRED and self._caught_up() else LISTED
            )
        if cause is Cause.OUTLIVED:
            return "" if self.is_outlived(record) else LISTED
        if self._pledges.get(entry_of(record), now) > now or self._is_pulled(record.root):
            return RELIED_ON
        if cause is Cause.CONTAINED:
            return self._predecessor_obstacle(removal)
        if cause is not Cause.GC and self._awaits_collector(record):
            return UNREAD
        return self._too_few_pledges(record, cause, removal.holders)

    def may_be_overlay(self, record: Record, uploads: bool, now: float) -> bool:
        """Return whether our version may rely on the user's file. `uploads`: we write to the bucket."""
        if self._versions.visible(record.key) != record or self._flags.is_pinned(record.key):
            return False
        if self._pledges.get(entry_of(record), now) > now:
            return False
        if uploads and self._placement.bucket.takes(record.kind) and not self._placement.is_backed_up(record):
            return False
        return any(map(self._placement.is_lasting, self.other_holders(record)))

    def overwrite_obstacle(self, key: ArtifactKey, now: float) -> str:
        """Return "cause; remedy" if the next version must leave the visible one's file alone; else empty."""
        if (record := self._versions.visible(key)) is None:
            return ""
        if self._flags.is_pinned(key) or record.life.pinned:
            return "it is pinned; unpin it, or free some space"
        if self._pledges.get(entry_of(record), now) > now:
            return f"{RELIED_ON}; wait, or free some space"
        if self._versions.is_leased(record):
            return "a program requested this very version in the last minutes; wait, or free some space"
        return ""

    def ended(self, record: Record) -> str:
        """Return one word that says how a copy has ended; empty if it has not."""
        newest = self._catalog.get(record.key)
        if newest is None or newest is record or self._catalog.unlisted(newest):
            return "" if newest is None else self._catalog.unlisted(newest)
        if self._versions.reason(record) is not Reason.PREDECESSOR:
            return ""
        if not KINDS[record.kind].live and not record.life.offloaded:
            return "superseded"
        return Unlisted.WITHDRAWN if record.sequence <= newest.life.since else ""

    def is_last_of_series(self, record: Record) -> bool:
        """Return whether a checkpoint that expired by count is the newest that we have of a wanted series."""
        newest = self._catalog.get(record.key)
        if not record.series or newest is None or not self._catalog.is_counted_out(newest):
            return False
        if 0 < newest.expires_at <= self._catalog.expired_until or newest.life.renamed:
            return False  # It has expired by age as well, or has another name now.
        if is_bundle(record) or self._versions.is_ours(record) or not self._rules.takes(record):
            return False
        for other in self._inventory.of_series(record.series):
            if other.key == record.key:
                if other.sequence > record.sequence:
                    return False
            elif not is_bundle(other):
                # What its author has published since, and still lists, replaces it whatever the files' times.
                is_since = (
                    other.origin == record.origin and other.life.published_at > record.life.published_at
                )
                is_current = is_since and not (other.life.pinned or self._catalog.is_unlisted(other.key))
                if is_current or position(other) > position(record):
                    return False
        return True

    def _outlasts_its_name(self, record: Record) -> bool:
        newest = self._catalog.get(record.key)
        if newest is None or not outlasts_expiry(record, newest):
            return False
        return self._catalog.is_renamed(newest) or self._catalog.unlisted(newest) is Unlisted.EXPIRED

    def _is_history_of_renamed(self, record: Record) -> bool:
        newest = self._catalog.get(record.key)
        return newest is not None and self._catalog.is_renamed(newest) and record.life.versions > 1

    def _expiry_obstacle(self, record: Record) -> str:
        newest = self._catalog.get(record.key)
        if newest is None or not self._catalog.is_counted_out(newest):
            return ""
        if is_bundle(record):
            subject = record.key._replace(name=subject_of(record.name))
            is_coming = any(one.key == subject for one, _ in self._inventory.partial.values())
            return WITH_SUBJECT if is_coming or self._versions.visible(subject) else ""
        return RELIED_ON if self._is_pulled(record.root) or record in self._inventory.retained else ""

    def is_outlived(self, record: Record) -> bool:
        """Return whether an earlier epoch, or an earlier JSON Lines file, has passed the lifetime."""
        newest = self._catalog.get(record.key)
        if newest is None or not newest.expires_at or not self._caught_up():
            return False
        last = record
        if not record.is_jsonl:
            if not descent(record, newest).is_separate or outlasts_expiry(record, newest):
                return False
            epoch = (one for one in self._versions.held(record.key) if not descent(record, one).is_separate)
            last = max([record, *epoch], key=lambda one: one.sequence)
        ends_at = newest.life._replace(published_at=last.life.published_at).expires_at
        return 0 < ends_at <= self._catalog.expired_until

    def _predecessor_obstacle(self, removal: RemoveCopy) -> str:
        record = removal.record
        # The newest of the compared versions may have been superseded by one that has its games.
        compared, *others = removal.within
        visible = self._versions.visible(record.key)
        has_newest = self._inventory.holds(compared) or (
            visible and descent(compared, visible) is Descent.CONTINUES
        )
        return (
            ""
            if has_newest and all(map(self._inventory.holds, others))
            else "a version with its games is gone"
        )

    def _too_few_pledges(self, record: Record, cause: Cause, holders: Collection[PeerId]) -> str:
        newest, ended = self._catalog.get(record.key), self.ended(record)
        if cause is Cause.GC and ended == "superseded":
            return ""
        # Ending a node's credentials says nothing about the value of its data.
        is_given_up = newest is not None and (newest.withdrawn or ended not in ("", "retired", "superseded"))
        if cause is Cause.KEEP and is_given_up and not record.life.offloaded:
            return ""
        if not (holders := [one.peer for one in self._placement.staying(holders)]):
            return NO_HOLDER
        if cause is Cause.KEEP and not self._placement.enough(record, holders):
            return TOO_FEW
        if cause is Cause.KEEP and self._placement.is_last_outside(record, holders):
            return LAST_OUTSIDE
        if cause is Cause.SOURCE_DELETED:
            if not self._placement.is_safe(record):
                return TOO_FEW
            if not KINDS[record.kind].live:
                return ""  # The user has deleted a finished file, and expects its space back.
        is_lasting = any(map(self._placement.is_lasting, holders)) or self._placement.in_bucket(record)
        return "" if is_lasting or self._rules.myself().ephemeral else ONLY_EPHEMERAL

    def needs_exact(self, record: Record) -> bool:
        """Return whether only this very version, and no later one, can stand in for our copy."""
        is_older = self._versions.visible(record.key) != record or self._versions.is_to_keep(record)
        return is_older or record.life.offloaded or self._placement.is_irreplaceable(record)

    def irreplaceable(self) -> list[tuple[Record, Record]]:
        """Return our copies whose data their listed artifact's newest record may lack, with that record.

        Beside the newest versions, these are what would be lost with this machine.
        """
        outdated = filter(self._placement.is_irreplaceable, self._versions.all_visible())
        pairs = ((one, self._catalog.get(one.key)) for one in (*self._versions.predecessors(), *outdated))
        return [
            (record, newest)
            for record, newest in pairs
            if newest is not None and not self._catalog.unlisted(newest) and not self.is_outlived(record)
        ]

    def other_holders(self, record: Record) -> list[PeerId]:
        """Return the staying members whose copies could stand in for ours."""
        return list(self._placement.stand_ins(record, self.needs_exact(record)))

    # --- a user's file ----------------------------------------------------------------------------

    def original_obstacle(self, key: ArtifactKey, may_expire: bool, root: bytes | None = None) -> str:
        """Return why a file that `offload` is to delete would not stay available. `root` is the file's."""
        newest = self._catalog.get(key)
        if newest is not None and (why := self._catalog.unlisted(newest)):
            return f"{key.text} is {why}, so no node would keep it: publish it again first"
        if newest is not None and root not in (None, newest.root):
            return (
                f"{key.text} was rolled back to other content, so no node would verify this file: "
                "offload it under another name with --name"
            )
        if may_expire:
            remedy = "`ringgossip pin` it, or use --force"
            return f"{key.text} will expire, and then no copy would be left: {remedy}"
        return ""
