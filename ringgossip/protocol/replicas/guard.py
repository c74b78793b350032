"""The guard: whether a copy, or a user's file, may go.

Rules and commands only propose a removal, with the notice `RemoveCopy`. The guard judges it at the moment
that it is carried out, so whatever happened since the proposal counts. A proposer may also ask beforehand.

| cause | the copy may go if |
|---|---|
| `EXPIRED` | its artifact is expired, and our catalog has been compared since the start |
| `KEEP` | `copies` other disks have pledged it, or its author has ended it |
| `GC` | its artifact is unlisted, and another disk has pledged it |
| `FORCED_GC` | its artifact is unlisted |
| `SOURCE_DELETED` | the version is safe, and another disk has pledged it |
| `CONTAINED` | it is a predecessor whose games are all in versions that are still here |
| `OUTLIVED` | it is a predecessor that is older than its artifact's lifetime |

A pin stops all of them, except the release of a deleted source. A copy that another node is downloading, or
that we have pledged, goes only by expiry or by force. `inventory.py` has the reasons for which a superseded
version stays.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Cause, RemoveCopy
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.inventory import Inventory, Versions
from ringgossip.protocol.replicas.placement import Placement
from ringgossip.protocol.replicas.replica_map import ReplicaMap, entry_of

PINNED: Final = "it is pinned here"
LISTED: Final = "it is listed again"
RELIED_ON: Final = "another node relies on this copy for a few minutes"
NO_HOLDER: Final = "no other living node holds it"
TOO_FEW: Final = "too few other nodes hold it"
UNREAD: Final = "the collector has yet to read it"

_MAX_PLEDGES: Final = 100_000


class Guard:
    """Judges removals, and remembers what this peer has promised about its copies."""

    def __init__(
        self,
        catalog: Catalog,
        rules: Rules,
        flags: PersistedFlags,
        inventory: Inventory,
        versions: Versions,
        replica_map: ReplicaMap,
        placement: Placement,
        is_pulled: Callable[[bytes], bool],
        caught_up: Callable[[], bool],
    ) -> None:
        self._catalog = catalog
        self._rules = rules
        self._flags = flags
        self._inventory = inventory
        self._versions = versions
        self._replica_map = replica_map
        self._placement = placement
        self._is_pulled = is_pulled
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
        if not self._rules.settings.collects or not KINDS[record.kind].live or record in self._collected:
            return False
        return not (record.is_jsonl or self._catalog.is_over(record.key) or self._catalog.unlisted(record))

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
        if cause is Cause.EXPIRED:
            # A newer version may have been published while this peer was down.
            return "" if ended == "expired" and self._caught_up() else LISTED
        if self._pledges.get(entry_of(record), now) > now or self._is_pulled(record.root):
            return RELIED_ON
        if cause in (Cause.CONTAINED, Cause.OUTLIVED):
            return self._predecessor_obstacle(removal)
        if cause is not Cause.GC and self._awaits_collector(record):
            return UNREAD
        return self._too_few_pledges(record, cause, removal.holders)

    def ended(self, record: Record) -> str:
        """Return one word that says how a copy's artifact has ended; empty if it is listed."""
        newest = self._catalog.get(record.key)
        return "" if newest is None else self._catalog.unlisted(newest)

    def _predecessor_obstacle(self, removal: RemoveCopy) -> str:
        # The newest of the compared versions may have been superseded: its successor then has its games.
        has_newest = self._versions.visible(removal.record.key) is not None
        if has_newest and all(map(self._inventory.holds, removal.within[1:])):
            return ""
        return "a version that has its games is gone"

    def _too_few_pledges(self, record: Record, cause: Cause, holders: Collection[PeerId]) -> str:
        if cause is Cause.KEEP:
            newest = self._catalog.get(record.key)
            # Ending a node's credentials says nothing about the value of its data.
            if newest is not None and (newest.withdrawn or self.ended(record) not in ("", "retired")):
                return ""
            return "" if self._placement.enough(record, holders) else TOO_FEW
        if cause is Cause.SOURCE_DELETED and not self._placement.is_safe(record):
            return TOO_FEW
        return "" if holders else NO_HOLDER

    def needs_exact(self, record: Record) -> bool:
        """Return whether only this very version, and no later one, can stand in for our copy."""
        return self._versions.visible(record.key) != record

    def other_holders(self, record: Record) -> list[PeerId]:
        """Return the living members on other disks whose copies could stand in for ours."""
        exact = self.needs_exact(record)
        known = self._replica_map.holders(record) if exact else self._replica_map.confirmed(record)
        mine = self._rules.myself().place
        candidates = map(self._rules.candidate, self._placement.living(known))
        return [each.peer for each in candidates if each is not None and each.place != mine]

    # --- a user's file ----------------------------------------------------------------------------

    def original_obstacle(self, key: ArtifactKey, may_expire: bool) -> str:
        """Return why other nodes could drop their copies of a file that `offload` is to delete."""
        newest = self._catalog.get(key)
        if newest is not None and (why := self._catalog.unlisted(newest)):
            return f"{key.text} is {why}, so no node would keep it: publish it again first"
        if may_expire:
            remedy = "`ringgossip pin` it, or use --force"
            return f"{key.text} will expire, and then no copy would be left: {remedy}"
        return ""
