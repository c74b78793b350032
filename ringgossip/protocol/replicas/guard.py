"""The guard: whether a copy, or a user's file, may go.

Rules and commands only propose a removal, with the notice `RemoveCopy`. The guard judges it at the moment
that it is carried out, so whatever happened since the proposal counts. A proposer may also ask beforehand.

| cause | the copy may go if |
|---|---|
| `EXPIRED` | its artifact is expired, and we ended it or have compared our catalog since the start |
| `KEEP` | enough other disks have pledged it, or its author has ended it |
| `SURPLUS` | the same, and it is still a backup copy |
| `NO_ROOM` | as for `SURPLUS`, also for our own predecessor; or a backup copy's author is retired |
| `GC` | its artifact has ended, and another disk has pledged it; or it is a superseded model |
| `FORCED_GC` | its artifact has ended |
| `SOURCE_DELETED` | the version is safe, and another disk has pledged it |
| `UNDO_OVER` | it is kept only to undo a step (`undo.py`), and no program has just requested it |
| `ROTATED` | we published it, and have not pledged it; `sharing/mirror.py` weighs the rest |
| `CONTAINED` | it is a predecessor whose games are all in versions that are still here |
| `EXTRACTED` | it is a predecessor whose rows are all in a later version and a listed extract, both here |
| `OUTLIVED` | it is an earlier epoch whose last version is older than the artifact's lifetime |

- `copies.py` says how many pledges are enough, and from whom.
- An offloaded version stays when a later file of its name expires or is renamed.
- The extract of a retired holder stays, even by force, until its source has ended too.
- So do the games that `revoke` kept, while we list them: they are our source files, and are delivered.
- An eviction leaves the last lasting copy outside the author's zone.
- After an expiry by count, the newest checkpoint of a series that we hold stays, and so does one that a peer
  is downloading. Sidecars stay with their file.

A pin stops all of them, except the release of a deleted source. A copy that another node is downloading, or
that we have pledged, goes only by an expiry or by force. `inventory.py` has the reasons for which a
superseded version stays.
"""

from collections.abc import Callable, Iterable
from typing import Final

from ringgossip.content.catalog import Unlisted
from ringgossip.content.checkpoints import kin_series
from ringgossip.content.descent import descent, outlasts_expiry
from ringgossip.content.extracts import extracted_from, is_extract
from ringgossip.content.order import is_mirrored, position
from ringgossip.content.parts import is_thinner
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import is_bundle, subject_of
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Cause, RemoveCopy
from ringgossip.protocol.replicas.copies import READABLE_BUCKET, Purpose, Shortfall, shortfall
from ringgossip.protocol.replicas.inventory import Reason
from ringgossip.protocol.replicas.pieces import has_kin_folder, has_later_folder
from ringgossip.protocol.replicas.replica_map import entry_of

NOT_HERE: Final = "it is not here"
NOT_CONTAINED: Final = "a version with its games is gone"
WANTED_HERE: Final = "it is wanted here"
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
LEASED: Final = "a program requested this very version in the last minutes"
MORE_COMING: Final = "more earlier versions of it are arriving"
UNCOMPARED: Final = "its predecessor has yet to be compared with it"
OTHERS_GAMES: Final = "it has the deleted games of another node's database, which is still listed"
KEPT_GAMES: Final = "`revoke` kept these games as this node's own; `withdraw` those first"
UNREAD: Final = "the collector has yet to read it"

_SUPERSEDED: Final = "superseded"  # how a kept model has ended, beside the words of `Unlisted`
_MAX_PLEDGES: Final = 100_000


class Guard:
    """Judges removals, and remembers what this peer has promised about its copies."""

    def __init__(
        self,
        context: Context,
        *,
        caught_up: Callable[[], bool],
        needs_successor: Callable[[ArtifactKey], bool],
    ) -> None:
        self._name = context.name
        self._catalog = context.catalog
        self._rules = context.rules
        self._flags = context.flags
        self._inventory = context.inventory
        self._versions = context.versions
        self._placement = context.placement
        self._is_pulled = context.serving.is_pulled
        self._caught_up = caught_up
        self._needs_successor = needs_successor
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

    def _is_pledged(self, record: Record, now: float) -> bool:
        return self._pledges.get(entry_of(record), now) > now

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
            return NOT_HERE
        if cause in (Cause.GC, Cause.FORCED_GC, Cause.EXPIRED) and not self.ended(record):
            return LISTED
        if self._flags.is_pinned(record.key) and cause is not Cause.SOURCE_DELETED:
            return PINNED
        if cause in (Cause.GC, Cause.FORCED_GC) and self._has_games_of_listed(record):
            return OTHERS_GAMES
        if cause in (Cause.GC, Cause.FORCED_GC) and self._is_kept_as_own(record):
            return KEPT_GAMES
        match cause:
            case Cause.FORCED_GC:
                return ""
            case Cause.EXPIRED:
                return self._outlasts_end(record) or self._expiry_obstacle(record)
            case Cause.UNDO_OVER:
                return self._undo_obstacle(record, now)
            case Cause.OUTLIVED:
                return "" if self.is_outlived(record) else LISTED
            case Cause.GC:
                return self._outlasts_end(record) or self._gc_obstacle(removal, now)
            case Cause.CONTAINED:
                return self._relied_on(record, now) or self._predecessor_obstacle(removal)
            case Cause.EXTRACTED:
                return self._relied_on(record, now) or self._extracted_obstacle(removal)
            case Cause.KEEP:
                return self._in_use(record, now) or self._eviction_obstacle(Purpose.EVICTION, removal)
            case Cause.ROTATED:
                is_ours_alone = self._versions.is_ours(record) and not self._is_pledged(record, now)
                return "" if is_ours_alone else RELIED_ON
            case Cause.SURPLUS:
                return self._in_use(record, now) or self._backup_obstacle(Purpose.SURPLUS, removal)
            case Cause.NO_ROOM:
                return self._in_use(record, now) or self._backup_obstacle(Purpose.NO_ROOM, removal)
            case Cause.SOURCE_DELETED:
                return self._in_use(record, now) or self._deleted_source_obstacle(removal)

    def _relied_on(self, record: Record, now: float) -> str:
        return RELIED_ON if self._is_pledged(record, now) or self._is_pulled(record.root) else ""

    def _in_use(self, record: Record, now: float) -> str:
        return self._relied_on(record, now) or (UNREAD if self._awaits_collector(record) else "")

    def _outlasts_end(self, record: Record) -> str:
        """Return why a copy stays although its artifact has ended."""
        if self._outlasts_its_name(record):
            return OFFLOADED
        return LAST_OF_SERIES if self.is_last_of_series(record) else ""

    def _expiry_obstacle(self, record: Record) -> str:
        newest = self._catalog.get(record.key)
        # A newer version may have been published while this peer was down, but not of a name that we ended.
        is_own_end = newest is not None and newest.withdrawn and self._versions.is_ours(newest)
        is_certain = self._caught_up() or (is_own_end and self._versions.is_ours(record))
        if self.ended(record) is not Unlisted.EXPIRED or not is_certain:
            return LISTED
        if newest is None or not self._catalog.is_counted_out(newest):
            return ""
        if is_bundle(record):
            subject = record.key._replace(name=subject_of(record.name))
            is_coming = any(partial.key == subject for partial, _ in self._inventory.partial.values())
            return WITH_SUBJECT if is_coming or self._versions.visible(subject) else ""
        return RELIED_ON if self._is_pulled(record.root) or record in self._inventory.retained else ""

    def _undo_obstacle(self, record: Record, now: float) -> str:
        if self._versions.is_leased(record):
            return LEASED
        if self._versions.reason(record) is Reason.UNDO:
            return self._relied_on(record, now)
        return self._expiry_obstacle(record)  # It had a successor here when it was set aside.

    def _gc_obstacle(self, removal: RemoveCopy, now: float) -> str:
        record = removal.record
        if self._is_history_of_renamed(record):
            return RENAMED
        if self._relied_on(record, now):
            return RELIED_ON
        if self.ended(record) == _SUPERSEDED:
            return ""
        return self._missing_pledges(Purpose.RELEASE, removal)

    def _predecessor_obstacle(self, removal: RemoveCopy) -> str:
        newest, *others = removal.within
        if self._versions.is_comparison_stale(removal.record, newest):
            return NOT_CONTAINED
        if not all(map(self._inventory.holds, others)):
            return NOT_CONTAINED
        if self._inventory.holds(newest):
            return ""
        # It may have been superseded since the comparison, by a version that has its games.
        visible = self._versions.visible(newest.key)
        return NOT_CONTAINED if visible is None or descent(newest, visible).may_lack_data else ""

    def _extracted_obstacle(self, removal: RemoveCopy) -> str:
        if self._versions.is_requested(removal.record):
            return LEASED
        if self._versions.awaits_neighbour(removal.record):
            return MORE_COMING  # A nearer successor gives a smaller extract.
        if removal.record in self._inventory.retained:
            return RELIED_ON
        if self._versions.is_comparison_stale(removal.record, removal.within[0]):
            return NOT_CONTAINED
        are_here = all(self._inventory.holds(held) and not self.ended(held) for held in removal.within)
        return "" if are_here else NOT_CONTAINED

    def is_held_for_others(self, record: Record) -> bool:
        """Return whether a copy is a backup copy, or has only stayed for games that our own user deleted."""
        if self._rules.is_backup_copy(record):
            return True
        if not KINDS[record.kind].has_games or not self._versions.is_ours(record):
            return False
        life = (self._catalog.get(record.key) or record).life
        if self._rules.takes(record) or self._versions.is_leased(record) or life.pinned or life.versions > 1:
            return False
        return self._versions.reason(record) is Reason.PREDECESSOR and record not in self._inventory.retained

    def _backup_obstacle(self, purpose: Purpose, removal: RemoveCopy) -> str:
        if not self.is_held_for_others(removal.record):
            return WANTED_HERE
        if purpose is Purpose.NO_ROOM and self._is_of_retired_node(removal.record):
            return ""  # No node wants it any more, so none could pledge it once `gc` has run there.
        key = removal.record.key
        if (
            purpose is Purpose.NO_ROOM
            and self._versions.visible(key) == removal.record
            and self._needs_successor(key)
        ):
            return UNCOMPARED  # Without it, the predecessor would stay whole.
        return self._eviction_obstacle(purpose, removal)

    def _is_of_retired_node(self, record: Record) -> bool:
        """Return whether a version is retired, and its author had not asked to keep it."""
        if self._has_games_of_listed(record):
            return False
        newest = self._catalog.get(record.key) or record
        is_to_keep = record.life.offloaded or newest.life.has_offloaded_games or newest.life.pinned
        return self.ended(record) is Unlisted.RETIRED and not is_to_keep

    def _eviction_obstacle(self, purpose: Purpose, removal: RemoveCopy) -> str:
        record = removal.record
        if self._is_given_up(record) and not record.life.offloaded:
            return ""
        missing = self._missing_pledges(purpose, removal)
        if missing in (NO_HOLDER, TOO_FEW):
            return missing
        staying = [holder.peer for holder in self._placement.staying(removal.holders)]
        return LAST_OUTSIDE if self._placement.is_last_outside(record, staying) else missing

    def _is_given_up(self, record: Record) -> bool:
        """Return whether the author has ended a version. Retiring a node says nothing about its data."""
        newest = self._catalog.get(record.key)
        is_withdrawn = newest is not None and newest.withdrawn
        return is_withdrawn or self.ended(record) not in (Unlisted.NO, Unlisted.RETIRED, _SUPERSEDED)

    def _deleted_source_obstacle(self, removal: RemoveCopy) -> str:
        if not self._placement.is_safe(removal.record):
            return TOO_FEW
        is_live = KINDS[removal.record.kind].live
        return self._missing_pledges(Purpose.RELEASE if is_live else Purpose.DELETED_FILE, removal)

    def _missing_pledges(self, purpose: Purpose, removal: RemoveCopy) -> str:
        record = removal.record
        holders = self._placement.staying(removal.holders)
        match shortfall(
            purpose,
            self._placement.with_bucket(record, holders),
            target=self._rules.settings.copies_of(record.kind),
            is_ephemeral=self._rules.myself().ephemeral,
        ):
            case Shortfall.TOO_FEW:
                return TOO_FEW if holders else NO_HOLDER
            case Shortfall.ONLY_EPHEMERAL:
                return ONLY_EPHEMERAL
            case Shortfall.NONE:
                return ""

    # --- files that change in place ---------------------------------------------------------------

    def may_be_overlay(self, record: Record, uploads: bool, now: float) -> bool:
        """Return whether our version may rely on the user's file. `uploads`: we write to the bucket."""
        if self._versions.visible(record.key) != record or self._flags.is_pinned(record.key):
            return False
        if self._is_pledged(record, now):
            return False
        is_ours_to_upload = uploads and self._placement.bucket.takes(record.kind)
        if is_ours_to_upload and not self._placement.in_bucket(record) & READABLE_BUCKET:
            return False
        return any(map(self._placement.is_lasting, self.other_holders(record)))

    def overwrite_obstacle(self, key: ArtifactKey, now: float) -> str:
        """Return "cause; remedy" if the next version must leave the visible one's file alone; else empty."""
        if (record := self._versions.visible(key)) is None:
            return ""
        if self._flags.is_pinned(key) or record.life.pinned:
            return "it is pinned; unpin it, or free some space"
        if self._is_pledged(record, now):
            return f"{RELIED_ON}; wait, or free some space"
        if self._versions.is_leased(record):
            return f"{LEASED}; wait, or free some space"
        return ""

    # --- what has ended, and what still matters ---------------------------------------------------

    def ended(self, record: Record) -> str:
        """Return one word that says how a copy has ended; empty if it has not."""
        newest = self._catalog.get(record.key)
        if newest is None:
            return ""
        if unlisted := self._catalog.unlisted(newest):
            return unlisted
        if newest is record or self._versions.reason(record) is not Reason.PREDECESSOR:
            return ""
        if not KINDS[record.kind].live and not record.life.offloaded:
            return _SUPERSEDED
        return Unlisted.WITHDRAWN if record.sequence <= newest.life.since else ""

    def source_ended(self, extract: Record) -> Unlisted:
        """Return how the version has ended whose rows an extract has. An unknown one has not."""
        source = extracted_from(extract)
        newest = None if source is None else self._catalog.get(source.key)
        if source is None or newest is None:
            return Unlisted.NO
        if any(map(self._flags.is_pinned, (extract.key, source.key))):
            return Unlisted.NO
        if source.sequence <= newest.life.since:
            return Unlisted.WITHDRAWN
        return Unlisted.NO if self._catalog.is_renamed(newest) else self._catalog.unlisted(newest)

    def _has_games_of_listed(self, record: Record) -> bool:
        """Return whether a copy is an extract that has ended only because its holder was retired."""
        if not is_extract(record.key) or self.ended(record) is not Unlisted.RETIRED:
            return False
        return not self._is_given_up(record) and not self.source_ended(record)

    def _is_kept_as_own(self, record: Record) -> bool:
        """Return whether we list a revoked node's games again, under a name from `cli/kept_games.py`."""
        if not KINDS[record.kind].has_games or self.ended(record) is not Unlisted.RETIRED:
            return False
        names = (f"{record.origin}/{record.name}", f"{record.origin}/{record.sequence}/{record.name}")
        ours = (self._catalog.get(record.key._replace(origin=self._name, name=name)) for name in names)
        return any(kept is not None and not self._catalog.unlisted(kept) for kept in ours)

    def is_last_of_series(self, record: Record) -> bool:
        """Return whether a checkpoint that expired by count is the newest that we have of its series."""
        newest = self._catalog.get(record.key)
        if not record.series or newest is None or not self._catalog.is_counted_out(newest):
            return False
        if 0 < newest.expires_at <= self._catalog.expired_until or newest.life.renamed:
            return False  # It has expired by age as well, or has another name now.
        if is_bundle(record) or self._versions.is_ours(record):
            return False
        if newest.series == kin_series(record):
            return not self._has_kin_instead(record, newest)
        later = (other for other in self._inventory.of_series(record.series) if self._succeeds(other, record))
        if folder := record.name[: newest.life.folder_length]:
            return not has_later_folder(self._inventory, folder, list(later))
        return not any(later)

    def _has_kin_instead(self, record: Record, end: Record) -> bool:
        """Return whether we hold what replaces a model that `sharing/rotations.py` has ended."""
        kin = self._inventory.of_series(kin_series(record))
        later = [other for other in kin if self._succeeds(other, record)]
        folder = record.name[: end.life.folder_length]
        if not folder:
            return bool(later)
        ends = filter(None, (self._catalog.get(file.key) for file in self._inventory.in_folder(folder)))
        files = [file for file in ends if file.life.folder_length or not file.withdrawn]
        return has_kin_folder(self._inventory, files, later)

    def has_thinner_successor(self, record: Record) -> bool:
        """Return whether we hold a later checkpoint of the series that lacks some files of this one."""
        series = self._inventory.of_series(record.series) if is_mirrored(record) else ()
        return any(is_thinner(other, record) and position(other) > position(record) for other in series)

    def _succeeds(self, other: Record, record: Record) -> bool:
        """Return whether `other` comes after `record` in their series."""
        if other.key == record.key:
            return other.sequence > record.sequence
        if is_bundle(other):
            return False
        if is_mirrored(record) and is_thinner(other, record):
            return False
        # What its author has published since, and still lists, replaces it whatever the files' times.
        is_since = other.origin == record.origin and other.life.published_at > record.life.published_at
        if is_since and not other.life.pinned and not self._catalog.is_unlisted(other.key):
            return True
        return position(other) > position(record)

    def _outlasts_its_name(self, record: Record) -> bool:
        newest = self._catalog.get(record.key)
        if newest is None or not outlasts_expiry(record, newest):
            return False
        return self._catalog.is_renamed(newest) or self._catalog.unlisted(newest) is Unlisted.EXPIRED

    def _is_history_of_renamed(self, record: Record) -> bool:
        newest = self._catalog.get(record.key)
        return newest is not None and self._catalog.is_renamed(newest) and record.life.versions > 1

    def is_outlived(self, record: Record) -> bool:
        """Return whether an earlier epoch, or an earlier JSON Lines file, has passed the lifetime."""
        newest = self._catalog.get(record.key)
        if newest is None or not newest.expires_at or not self._caught_up():
            return False
        last = record
        if not record.is_jsonl:
            if not descent(record, newest).is_separate or outlasts_expiry(record, newest):
                return False
            epoch = (
                held for held in self._versions.held(record.key) if not descent(record, held).is_separate
            )
            last = max([record, *epoch], key=lambda held: held.sequence)
        ends_at = newest.life._replace(published_at=last.life.published_at).expires_at
        return 0 < ends_at <= self._catalog.expired_until

    def needs_exact(self, record: Record) -> bool:
        """Return whether only this very version, and no later one, can stand in for our copy."""
        is_older = self._versions.visible(record.key) != record or self._versions.is_to_keep(record)
        return is_older or record.life.offloaded or self._placement.is_irreplaceable(record)

    def irreplaceable(self) -> list[tuple[Record, Record]]:
        """Return our copies whose data their listed artifact's newest record may lack, with that record.

        Beside the newest versions, these are what would be lost with this machine.
        """
        outdated = filter(self._placement.is_irreplaceable, self._versions.all_visible())
        pairs = ((held, self._catalog.get(held.key)) for held in (*self._versions.predecessors(), *outdated))
        return [
            (record, newest)
            for record, newest in pairs
            if newest is not None and not self._catalog.unlisted(newest) and not self.is_outlived(record)
        ]

    def other_holders(self, record: Record) -> list[PeerId]:
        """Return the staying members whose copies are known to stand in for ours."""
        # A database that awaits its repair is not visible, but is no earlier version either.
        awaits_repair = KINDS[record.kind].has_games and not self._inventory.holds(record)
        stand_ins = self._placement.stand_ins(record, self.needs_exact(record) and not awaits_repair)
        return [peer for peer, stand_in in stand_ins.items() if stand_in.is_known]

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
