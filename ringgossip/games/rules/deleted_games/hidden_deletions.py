"""Decide whether to keep the old version of a database when new rows hide that others were deleted.

A program deletes its 100 oldest games and adds 100 new ones. The total has not fallen, so only the author's
signed count of deletions (`deleted_between`) shows this clean-up. A rolling window does that in every
version, so such a version is treated as continuing the one before it (`content/descent.py`), and is sent and
applied as cheaply as any other.

The download then replaces the holder's visible version, and the 100 games would be lost. Just before that,
the holder decides whether to keep the replaced version as a predecessor, which may become an extract:

| situation | the replaced version |
|---|---|
| a predecessor here has the deleted games | is removed, so a rolling window costs one copy per full turn |
| there is room, or an extract will make room | stays as a predecessor |
| new games would not fit, or copies pile up faster than they are extracted | is removed, with a warning |
| a program has written to it | is no longer the signed version: see `live/updates/changed_replicas.py` |

On the author's own machine, the user deletes games in order to free disk space. So the author keeps a version
only if its deleted games have reached no other node, only well below the disk's limits, and only until
`redundancy/older_version_repair.py` has sent it.

`missed_games.py` tracks the games that were deleted before they reached us, and words the warning.
"""

from collections.abc import Callable
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip._base.text import bytes_text
from ringgossip.content.descent import deleted_between, deleted_share, descent, has_deleted_games_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.games.rules.deleted_games.extraction import MIN_BYTES
from ringgossip.games.rules.deleted_games.missed_games import (
    Loss,
    MissedGames,
    Obstacle,
    has_missed_games,
    warning_about,
)
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Finalise, Out, Persist
from ringgossip.protocol.interfaces.games import ExtractionRules
from ringgossip.protocol.policy.quotas import Quotas
from ringgossip.protocol.replicas.holdings.unsent_versions import UnsentVersions

_MAX_WASTED_COPIES: Final = 8  # whole copies that a database's predecessors may waste
_MAX_WASTED_SMALL_COPIES: Final = 64  # the same for databases that are too small to be extracted
_MAX_EXTRACTED_SHARE: Final = 0.25  # If a larger share of the games was deleted, an extract saves too little.
# The share of the disk to leave unused. On a disk that is filled to its limit, the next checkpoint would stop
# all downloads of games.
_HEADROOM: Final = 0.1
# An *overdraft* is a predecessor that is kept beyond the `disk:` limits, because its extract will soon
# replace it. Downloads of new games pause until then.
_MAX_OVERDRAFTS: Final = 4  # per database and hour
_NEARLY_FULL: Final = 2**29  # If a copy would leave this many bytes free, it did not fail for lack of space.
_HOUR: Final = 3_600_000  # in the milliseconds of `VersionAttributes.published_at`
_WARNING_TIME: Final = 24 * _HOUR
_MAX_DATABASES: Final = 10_000
_ACCEPT: Final = ""  # the answer to an offer that has no code of refusal


_OVER_QUOTA: Final = Obstacle("another copy would exceed its quota", "raise `quota:`")
_TOO_OFTEN: Final = Obstacle(
    "recent games are deleted too often to keep a copy each time",
    "delete the oldest games first, or in larger batches",
)


class _Database:
    """What has recently happened to one database. Times are `attrs.published_at` values, not our clock's."""

    def __init__(self) -> None:
        self.keeping: Record | None = None  # the version that the last decision kept
        self.damaged: Record | None = None  # a formerly visible version, until the next download replaces it
        self.failed_at: int | None = None  # when the store last failed to keep a predecessor
        self.overdrafts: list[int] = []  # when copies went beyond the disk's limits
        self.not_kept: Loss | None = None  # the last one
        self.missed = MissedGames()


class HiddenDeletions:
    """The state machine that decides which versions stay for the games of hidden clean-ups."""

    def __init__(
        self,
        context: Context,
        *,
        extraction: ExtractionRules,
        quotas: Quotas,
        unsent_versions: UnsentVersions,
        hand_over: Callable[[Record], Out],
    ) -> None:
        self._rules = context.rules
        self._versions = context.versions
        self._extraction = extraction
        self._quotas = quotas
        self._unsent_versions = unsent_versions
        self._hand_over = hand_over
        self._databases: dict[ArtifactKey, _Database] = {}

    def finalise_download(self, record: Record) -> Finalise:
        """Return the effect that installs the complete download `record`.

        First decide whether the visible version stays as a predecessor; a failed install takes that back.
        Also note the gap that this version opens or fills, for `problems`.
        """
        visible = self._versions.visible(record.key)
        if visible is None:
            self._cover_deletions_since_damage(record)
        elif deleted_between(visible, record) and not self._versions.keeps_visible_as_predecessor(record):
            self._keep_if_needed(visible, record)
        self._update_gaps(visible, record)
        return self._versions.finalise_effect(record)

    def _update_gaps(self, visible: Record | None, arrived: Record) -> None:
        """Note the gap that a download opens, or else narrow the gaps into which it falls."""
        if visible is not None and has_missed_games(visible, arrived) and self._rules.takes(arrived):
            self._database(arrived.key).missed.open_gap(visible, arrived)
        elif arrived.key in self._databases:
            self._databases[arrived.key].missed.narrow_gaps(arrived)

    def persist_own_version(self, record: Record) -> Out:
        """Return the effects that store our own new version `record`.

        If games were deleted since the visible version, first decide whether that stays as a predecessor.
        """
        visible = self._versions.visible(record.key)
        if visible is None:
            return [Persist(record)]
        out: Out = []
        if deleted_between(visible, record):
            out += self._keep_unsent(visible, record)
        out.append(Persist(record, keep_predecessor=self._versions.is_marked_to_keep(visible)))
        return out

    def _keep_unsent(self, replaced: Record, successor: Record) -> Out:
        """Keep our visible version, if it fits, for the deleted games that no other node has received.

        A program writes games during a network outage, and deletes them before it is over. Our snapshot is
        then their only copy. Returns the effects that queue it for being sent.
        """
        # Every version from the sequence `deleted_since` up to `replaced` has all the deleted games.
        if self._unsent_versions.is_sent(successor.key, successor.attrs.deleted_since):
            return []  # Another node has received one of those versions, and keeps the games.
        if self._versions.keeps_visible_as_predecessor(successor):
            return self._hand_over(replaced)
        is_covered = self._rely_on_predecessor(replaced, successor)
        if is_covered:
            return []
        database = self._database(successor.key)
        obstacle = self._obstacle_to_keeping(database, replaced, successor)
        if obstacle is not None:
            database.not_kept = Loss(successor, obstacle)
            return []
        self._versions.keep_when_superseded(replaced)
        return self._hand_over(replaced)

    def consider_offer(self, offered: Record, newest: Record) -> str:
        """Return the code with which a collector declines another holder's predecessor; empty to accept it.

        Holders of a rolling window keep different versions for the same games, so most offers add nothing. A
        collector needs one only if it missed games while it was offline, and accepts none that would take the
        room for new games.

        Also sets or clears the warning that the offered games were not kept for lack of room.
        """
        if descent(offered, newest).is_separate:
            return _ACCEPT  # This is no clean-up: the offer is of an earlier file with the same name.
        if not _may_add_games(offered, [*self._versions.claimed_versions(offered.key), newest]):
            return "not_wanted"
        obstacle = self._obstacle_to_offer(offered)
        if obstacle is not None:
            self._database(offered.key).not_kept = Loss(offered, obstacle)
            return "disk"
        self._clear_warning_about(offered)
        return _ACCEPT

    def _obstacle_to_offer(self, offered: Record) -> Obstacle | None:
        """Return why we have no room for another holder's predecessor; None if we have."""
        if self._quotas.lacks_room(offered):
            return _OVER_QUOTA
        if not self._rules.fits(offered.kind, offered.size + self._headroom(offered)):
            return self._no_room_obstacle(offered)
        return None

    def _clear_warning_about(self, record: Record) -> None:
        database = self._databases.get(record.key)
        if database is None or database.not_kept is None:
            return
        if database.not_kept.record == record:
            database.not_kept = None

    def on_copy_damaged(self, record: Record) -> None:
        """Remember a visible database that is damaged, so that the next download can be compared with it.

        Call this before the copy is removed from the inventory.
        """
        if KINDS[record.kind].has_games and self._versions.visible(record.key) == record:
            self._database(record.key).damaged = record

    def _cover_deletions_since_damage(self, record: Record) -> None:
        """Handle a download that follows a damaged version, if one was noted.

        The damaged version cannot be kept. But a predecessor may have the games that were deleted since, and
        must then be marked as needed.
        """
        database = self._databases.get(record.key)
        if database is None or database.damaged is None:
            return
        damaged = database.damaged
        database.damaged = None
        if deleted_between(damaged, record) and not descent(damaged, record).may_lack_data:
            self._rely_on_predecessor(damaged, record)

    def _database(self, key: ArtifactKey) -> _Database:
        """Return the state of a database, creating it if needed. The least recently used is forgotten."""
        database = self._databases.get(key)
        if database is None:
            database = _Database()
        put_newest(self._databases, key, database, _MAX_DATABASES)
        return database

    def _rely_on_predecessor(self, replaced: Record, successor: Record) -> bool:
        """Return whether a predecessor has the games deleted since `replaced`; if so, mark it as needed."""
        for kept in sorted(self._versions.predecessors_of(successor.key), key=lambda held: held.sequence):
            if (
                has_deleted_games_of(kept.sequence, replaced, successor)
                and descent(kept, replaced).is_same_file
            ):
                self._versions.rely_on(kept, replaced)
                return True
        return False

    def _keep_if_needed(self, replaced: Record, successor: Record) -> None:
        """Keep `replaced` for the games that the download `successor` lacks, as the module's table says."""
        is_covered = self._rely_on_predecessor(replaced, successor)
        if is_covered:
            return
        database = self._database(successor.key)
        database.overdrafts = [
            time for time in database.overdrafts if _is_published_within(_HOUR, time, successor)
        ]
        obstacle = self._obstacle_to_keeping(database, replaced, successor)
        if obstacle is not None:
            database.not_kept = Loss(successor, obstacle)
            return
        if not self._rules.fits(successor.kind, successor.size):
            database.overdrafts.append(successor.attrs.published_at)
        database.keeping = replaced
        self._versions.keep_when_superseded(replaced)

    def _obstacle_to_keeping(
        self, database: _Database, replaced: Record, successor: Record
    ) -> Obstacle | None:
        """Return why `replaced` cannot be kept beside `successor`; None if it can."""
        if successor.size >= MIN_BYTES:
            max_wasted = _MAX_WASTED_COPIES
        else:
            max_wasted = _MAX_WASTED_SMALL_COPIES
        if self._extraction.wasted_copies(successor) >= max_wasted:
            return _TOO_OFTEN
        if self._quotas.lacks_room(replaced):
            return _OVER_QUOTA
        if not self._has_room(database, replaced, successor):
            return self._no_room_obstacle(successor)
        return None

    def _no_room_obstacle(self, record: Record) -> Obstacle:
        return Obstacle(
            "the disk has no room for another copy",
            f"make room for {bytes_text(record.size + self._headroom(record))} more within `disk:`",
        )

    def _has_room(self, database: _Database, replaced: Record, successor: Record) -> bool:
        """Return whether the disk can take one more copy of this database.

        A database that needs headroom must stay that far below the `disk:` limits. Any other may reach
        them, or even exceed them as an overdraft.
        """
        disk = self._rules.disk
        failed_at = database.failed_at
        has_just_failed = failed_at is not None and _is_published_within(_HOUR, failed_at, successor)
        is_nearly_full = disk is not None and disk.free < successor.size + _NEARLY_FULL
        if has_just_failed and is_nearly_full:
            # Trust the store's recent failure over our estimate. Only the store knows how much space its
            # reserve and its spare files leave.
            return False
        headroom = self._headroom(successor)
        needs_headroom = headroom != 0
        if needs_headroom:
            return self._rules.fits(successor.kind, successor.size + headroom)
        if self._rules.fits(successor.kind, successor.size):
            return True
        return self._may_overdraw(database, replaced, successor)

    def _may_overdraw(self, database: _Database, replaced: Record, successor: Record) -> bool:
        """Return whether `replaced` may exceed the `disk:` limits, because a small extract will follow."""
        if len(database.overdrafts) >= _MAX_OVERDRAFTS:
            return False
        is_extract_small = deleted_share(replaced, successor) <= _MAX_EXTRACTED_SHARE
        return is_extract_small and self._extraction.could_extract(replaced)

    def _headroom(self, record: Record) -> int:
        """Return how many bytes must remain below the disk's limits after another copy is kept.

        That is a tenth of the disk for our own database, or if a predecessor has lost too many games for an
        extract to save much. Otherwise it is 0, and `_has_room` then also considers an overdraft.
        """
        disk = self._rules.disk
        if disk is None:
            return 0
        shares = (deleted_share(kept, record) for kept in self._versions.predecessors_of(record.key))
        is_extract_large = max(shares, default=0.0) > _MAX_EXTRACTED_SHARE
        if is_extract_large or self._versions.is_ours(record):
            return int(_HEADROOM * (disk.used + disk.free))
        return 0

    def on_download_rejected(self, record: Record) -> None:
        """Undo the decision about the visible version, because the store could not install `record`."""
        visible = self._versions.visible(record.key)
        if visible is None:
            return
        self._versions.cancel_reliance(visible)
        database = self._databases.get(record.key)
        if database is not None and database.keeping == visible:
            database.keeping = None
            database.failed_at = record.attrs.published_at
            self._versions.cancel_keeping(visible)

    def problems(self) -> list[Problem]:
        """Return a warning about the last database whose deleted games were not kept."""
        for key, database in reversed(self._databases.items()):
            visible = self._versions.visible(key)
            loss = database.missed.latest_loss(database.not_kept)
            if visible is None or loss is None:
                continue
            if _is_published_within(_WARNING_TIME, loss.record.attrs.published_at, visible):
                return [warning_about(key, loss)]
        return []


def _may_add_games(record: Record, others: list[Record]) -> bool:
    """Return whether `record` may have games that its older and newer neighbours among `others` lack."""
    by_sequence = sorted(others, key=lambda other: other.sequence)
    successor = next((other for other in by_sequence if other.sequence > record.sequence), None)
    if successor is None or not descent(record, successor).is_same_file:
        return True
    if not deleted_between(record, successor):
        return descent(record, successor).may_lack_data
    # The successor has deleted some of its games, but an older version may have all of those.
    for other in by_sequence:
        if has_deleted_games_of(other.sequence, record, successor) and descent(other, record).is_same_file:
            return False
    return True


def _is_published_within(span: int, time: int, record: Record) -> bool:
    """Return whether `record` was published less than `span` milliseconds before or after `time`."""
    return abs(record.attrs.published_at - time) < span
