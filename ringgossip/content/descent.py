"""Descent: whether a later version of an artifact has all that an earlier one had, judged by their records.

Holders, the bucket and the collector all call `descent`. A later version replaces an earlier one only if the
answer is `CONTINUES`. Otherwise the earlier one stays as a predecessor: until a comparison of the files
shows that it is redundant, or until the user ends it. `protocol/replicas/holdings/required_copies.py` has the
other half of the rules that delete: how many copies must exist elsewhere before a node gives up its own.

- A finished file, such as a model, is meant to be replaced by its next version, whatever that contains.
- A log (the kind `files`) may be truncated by its own machine, but not by a restored or replaced one.
- Games must never be lost, also when their file is recreated under its old name, which starts a new epoch.
- A version that has gained as many games as it lost continues the earlier one. `deleted_between` shows such a
  clean-up, and `has_deleted_games_of` whether a version that is kept already makes up for it.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from ringgossip._base.tree_names import is_tree_part
from ringgossip.content.batches import is_batch
from ringgossip.content.record import EPOCH, FILE_EPOCH, Record
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS

ROWS: Final = "rows_estimate"  # the metadata key for the largest table of a database without games


class Descent(Enum):
    """How a later version relates to an earlier one."""

    CONTINUES = auto()  # The later version replaces the earlier one.
    OFFLOADED = auto()  # The author deleted the earlier file, and relies on the cluster to keep it.
    NEW_EPOCH = auto()  # The file of games was recreated.
    FORKED = auto()  # The games continue a backup from before the earlier version, unknown to their author.
    RESTORED = auto()  # The same, after the author has noticed it and begun a new epoch.
    OTHER_FOLDER = auto()  # It comes from another data folder, which may never have had the earlier version.
    OLDER_FILE = auto()  # Another data folder found a file at its start that predates the earlier version.
    FEWER_GAMES = auto()
    UNKNOWN = auto()  # The author has restarted too often since to rule out a restore.

    @property
    def may_lack_data(self) -> bool:
        """Whether the earlier version must be kept."""
        return self is not Descent.CONTINUES

    @property
    def is_separate(self) -> bool:
        """Whether the versions are separate files of one name, so that each needs its own copies."""
        return self in (Descent.OFFLOADED, Descent.NEW_EPOCH, Descent.FORKED, Descent.RESTORED)

    @property
    def is_same_file(self) -> bool:
        """Whether the later version is known to be a later state of the file, perhaps with games deleted."""
        return self in (Descent.CONTINUES, Descent.FEWER_GAMES)


def descent(earlier: Record, later: Record) -> Descent:
    """Return how `later` relates to `earlier`. Both are versions of one artifact."""
    is_same_content = earlier.root == later.root
    # An amendment, such as a pin, carries the mark of an offload on.
    if earlier.attrs.offloaded and not (is_same_content and later.attrs.offloaded):
        return Descent.OFFLOADED
    if is_same_content:
        return Descent.CONTINUES
    kind = KINDS[later.kind]
    if kind.has_games:
        return _descent_of_games(earlier, later)
    if is_batch(later.name):  # Its author keeps track of the items, so no holder keeps an earlier batch.
        return Descent.CONTINUES
    if is_tree_part(later.name):  # Its author ends the parts that it no longer needs.
        return Descent.CONTINUES
    if kind.live:
        return Descent.OTHER_FOLDER if _is_from_other_folder(earlier, later) else Descent.CONTINUES
    return _descent_of_finished_file(earlier, later)


def _descent_of_games(earlier: Record, later: Record) -> Descent:
    is_new_epoch = _is_new_epoch(earlier, later)
    if _continues_backup(earlier, later):
        return Descent.RESTORED if is_new_epoch else Descent.FORKED
    if is_new_epoch:
        return Descent.NEW_EPOCH
    if _is_from_other_folder(earlier, later):
        return Descent.OTHER_FOLDER
    if _lost_games(earlier, later):
        return Descent.FEWER_GAMES
    oldest_known_restart, _ = later.attrs.runs[-1]
    if later.attrs.earlier_runs and earlier.sequence <= oldest_known_restart:
        return Descent.UNKNOWN
    return Descent.CONTINUES


def _descent_of_finished_file(earlier: Record, later: Record) -> Descent:
    keeps_history = max(earlier.attrs.versions, later.attrs.versions) > 1
    # Holders keep the last model of a run, which a restored author's version of that number would overwrite.
    is_later_run = earlier.store == later.store and earlier.attrs.resumed_at < later.attrs.resumed_at
    if (keeps_history or is_later_run) and earlier.sequence == later.sequence:
        return Descent.OTHER_FOLDER
    # An old record may be a leftover, published over its author's version from another data folder.
    is_leftover = later.attrs.preexisting and later.attrs.saved_at < earlier.attrs.saved_at
    if is_leftover and _is_from_other_folder(earlier, later):
        return Descent.OLDER_FILE
    if _lost_games(earlier, later):
        return Descent.FEWER_GAMES  # A publisher may count games in the metadata of any kind.
    return Descent.CONTINUES


def _is_new_epoch(earlier: Record, later: Record) -> bool:
    return earlier.metadata.get(EPOCH) != later.metadata.get(EPOCH)


def _is_from_other_folder(earlier: Record, later: Record) -> bool:
    """Return whether the author's data folder was replaced or restored between the two versions."""
    reuses_sequence = earlier.sequence == later.sequence
    return earlier.store != later.store or reuses_sequence or _continues_backup(earlier, later)


def _continues_backup(earlier: Record, later: Record) -> bool:
    """Return whether the history of `later` got the sequence of `earlier` from another run of the author."""
    for resumed_from, resumed_at in later.attrs.runs:
        if resumed_from < earlier.sequence <= later.sequence:
            return resumed_at not in (0, earlier.attrs.resumed_at)  # 0: the run has no time.
    return False


class _LostGames(NamedTuple):
    label: str
    had: int
    has: int | None  # None: the later record has no count


def _lost_games(earlier: Record, later: Record) -> _LostGames | None:
    """Compare the numbers of completed games, or of all games if the database marks none as completed."""
    for fact, label in (("games_completed", "completed games"), ("games_total", "games")):
        had = earlier.metadata.get(fact)
        if not isinstance(had, int):
            continue
        has = later.metadata.get(fact)
        if not isinstance(has, int):
            return _LostGames(label, had, None)
        return _LostGames(label, had, has) if has < had else None
    return None


# --- deleted games, whatever the count ------------------------------------------------------------


class Deletion(NamedTuple):
    """The finished games that a snapshot lacks of its author's last version."""

    games: int
    since: int  # Every version from this sequence to that last one has them all.

    def combined(self, other: Deletion) -> Deletion:
        """Merge two findings, which may be about the same games."""
        return Deletion(max(self.games, other.games), max(self.since, other.since))


NO_DELETION: Final = Deletion(0, 0)


def deleted_between(earlier: Record, later: Record) -> int:
    """Return how many finished games the author saw deleted."""
    if earlier.root == later.root or earlier.sequence >= later.sequence:
        return 0
    if _is_counted_anew(earlier, later):
        return max(1, later.attrs.deleted_games)
    return later.attrs.deleted_games - earlier.attrs.deleted_games


def _is_counted_anew(earlier: Record, later: Record) -> bool:
    """Return whether the author has lost its count between the two."""
    before, after = earlier.attrs, later.attrs
    if after.deleted_games == before.deleted_games:
        return after.deleted_since != before.deleted_since
    return after.deleted_games < before.deleted_games


def deleted_share(earlier: Record, later: Record) -> float:
    """Return `deleted_between` as a multiple of the games of `earlier`."""
    games = earlier.metadata.get("games_completed") or earlier.metadata.get("games_total")
    games = games or earlier.metadata.get(ROWS)
    return deleted_between(earlier, later) / games if isinstance(games, int) and games > 0 else 0.0


def has_deleted_games_of(sequence: int, earlier: Record, later: Record) -> bool:
    """Return whether version `sequence` of the same file has each game of `earlier` that `later` lacks."""
    since = earlier.sequence if _is_counted_anew(earlier, later) else later.attrs.deleted_since
    return since <= sequence <= earlier.sequence


# --- what follows from the answer -----------------------------------------------------------------


def is_overwritten(earlier: Record, later: Record) -> bool:
    """Return whether `earlier` belongs in the history, because `later` is no later state of the same file.

    A database always is one, and so is every version of the kind `files`.
    """
    if not KINDS[earlier.kind].live or earlier.is_folder or is_tree_part(earlier.name):
        return True
    return is_named_kind(earlier.kind) and earlier.metadata.get(FILE_EPOCH) != later.metadata.get(FILE_EPOCH)


def epoch_start(record: Record) -> int:
    """Return the sequence with which a file of games was recreated; 0 if none is known."""
    epoch = record.metadata.get(EPOCH)
    if isinstance(epoch, str):  # JSON Lines: see `with_epoch` in `protocol/catalog/drafts.py`.
        _, _, sequence = epoch.partition("+")
        return int(sequence) if sequence.isdecimal() else 0
    return epoch if type(epoch) is int else 0


def has_fewer_games(earlier: Record, other: Record) -> bool:
    """Return whether the counts rule out that another artifact has all games of `earlier`."""
    return _lost_games(earlier, other) is not None


def outlasts_expiry(earlier: Record, expired: Record) -> bool:
    """Return whether a version was offloaded for good, and the record that expired is of a later file."""
    return earlier.attrs.is_offloaded_for_good and earlier.root != expired.root


def is_overtaken(arriving: Record, held: Record) -> bool:
    """Return whether a download must be kept as a predecessor, because a new data folder has passed it.

    That author may publish while it is finalising the older version, so the store applies this rule too.
    """
    is_from_new_folder = held.sequence > arriving.sequence and held.store != arriving.store
    return is_from_new_folder and descent(arriving, held).is_separate


def descent_text(earlier: Record, later: Record) -> str:
    """Return, for people, why `later` may lack data of `earlier`; empty if it continues it."""
    match descent(earlier, later):
        case Descent.CONTINUES:
            return ""
        case Descent.OFFLOADED:
            return "the earlier file was offloaded"
        case Descent.NEW_EPOCH if not _is_from_other_folder(earlier, later):
            return "its file was truncated, replaced or rewritten"
        case Descent.OLDER_FILE:
            return "its origin published an older file from another data folder"
        case Descent.FEWER_GAMES:
            lost = _lost_games(earlier, later)
            assert lost is not None
            count = "an unknown number of" if lost.has is None else lost.has
            return f"it has {count} {lost.label}, not {lost.had}"
        case Descent.UNKNOWN:
            return "its origin has restarted too often since to rule out a restore"
        case _:
            return "its origin published it from another data folder"
