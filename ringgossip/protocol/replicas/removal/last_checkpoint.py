"""Decide whether an expired checkpoint must stay, because this node has no later one yet.

`step-100.pth` and `step-200.pth` are of one *series*: checkpoints that replace each other. Their author
expires `step-100.pth` once `step-200.pth` has a copy on some node. It does so under a `newest: N` rule, or
because the trainer deleted the file from a *mirror*, a shared folder whose deletions are replicated. A slow
node may still lack `step-200.pth`, and would be left without any checkpoint. So it keeps the old one
(`Claim.LAST_OF_SERIES`) until the new one is here.

The new checkpoint must be complete. Otherwise its small files would displace the old ones while its large
files are still downloading, and leave the node with two halves. That takes two checks:

- We have its whole *save*: the files that one program wrote together, such as a model and its optimizer. Each
  file's record names others of its save in `life.partners`. Readers use the same rule (`content/saves.py`).
- If several machines (ranks) write one *step folder*, such as `step-200/`, we have the files of every rank.

A name is *unlisted* once the catalog no longer offers it, for any reason. A *withdrawal* is a signed record
without content that unlists a name. An author expires a checkpoint with a withdrawal that has `life.expired`.
A name can also expire without one: by age, or because other authors have published enough later checkpoints.
"""

from collections.abc import Collection
from functools import partial

from ringgossip.content.markers import is_marker, is_marker_for_data
from ringgossip.content.order import is_mirrored, position
from ringgossip.content.parts import is_thinner
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import WholeSaves, partners_of
from ringgossip.content.sidecars import is_bundle
from ringgossip.protocol.context import Context


class LastCheckpoints:
    """Read-only queries about the checkpoints of a series that are held here."""

    def __init__(self, context: Context) -> None:
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._rules = context.rules
        self._versions = context.versions
        # The inputs and the results of the last search in `_replacements`.
        self._cached_for: object = None
        self._named: list[Record] = []  # files of the save that the withdrawal names
        self._later: list[Record] = []  # without that save: another checkpoint of the series

    def is_last_of_series(self, record: Record) -> bool:
        """Return whether `newest: N` or a mirror has expired a replica, and nothing here replaces it yet."""
        newest = self._catalog.get(record.key)
        if not record.series or newest is None or not self._catalog.is_rotated_out(newest):
            return False  # Neither `newest: N` nor a mirror has expired it.
        if 0 < newest.expires_at <= self._catalog.expired_until or newest.life.renamed:
            return False  # It has expired by age as well, or has another name now.
        if is_bundle(record) or self._versions.is_ours(record):
            return False
        return not self._is_replaced(record, newest)

    def _is_replaced(self, record: Record, newest: Record) -> bool:
        """Return whether we hold a complete checkpoint that replaces `record`.

        `newest` is the newest record of its name, usually the withdrawal by which the author expired it. A
        withdrawal belongs to no save, and uses `life.partners` for the *successors* instead: the files that
        replace the deleted one. Those are tried first, but any later checkpoint of the series will do too.
        """
        names_successors = newest.withdrawn and newest.life.partners
        if names_successors:
            replacements = self._replacements(record, newest)
            if not replacements or self._ranks_allow_replacing(record, replacements[0]):
                return bool(replacements)
            # The replacement lacks another rank's files, but a different checkpoint may be complete.
            return bool(self._later_in_series(record, skip=()))
        if self._may_await_successors(record, newest):
            return False
        if self._later_in_series(record, skip=()):
            return True
        ended_outside_series = newest.life.expired and newest.series != record.series  # See `_is_later_save`.
        return ended_outside_series and any(map(partial(_is_later_save, record), self._inventory.versions()))

    def _ranks_allow_replacing(self, record: Record, successor: Record) -> bool:
        """Return False if replacing `record` by `successor` would break up our complete step folder.

        We hold both ranks' files of `step-100/`, but only rank 0's of `step-200/`. Removing rank 0's old file
        would leave no checkpoint that can be loaded. There is no such risk, and the answer is True, if:

        - `successor` is in no step folder, or in the same one as `record`;
        - the folder of `successor` is complete here; or
        - the folder of `record` is incomplete here anyway.
        """
        steps = self._catalog.steps
        step = steps.of(successor)
        if (
            step is None
            or record.name.startswith(step.folder)
            or steps.is_whole(successor, self._counts_as_present)
        ):
            return True
        return not steps.is_whole(record, self._counts_as_present)

    def _counts_as_present(self, newest: Record) -> bool:
        """Return whether a file counts as present when we check that its step folder is complete.

        It does if we hold it, or are not going to download it: a backup node may get only some of a folder's
        files. A file that has expired or was withdrawn counts only if we still hold a version of it.
        """
        if self._catalog.unlisted(newest):
            return bool(self._versions.held(newest.key))
        is_awaited = self._rules.awaits(newest) and not self._versions.is_ours(newest)
        return self._inventory.holds(newest) or not is_awaited

    def _replacements(self, record: Record, withdrawal: Record) -> list[Record]:
        """Return some files of a complete save here that replaces `record`; empty if there is no such save.

        The successors that `withdrawal` names are tried first, then the rest of the series. Checking a
        save visits all its files, and thousands of withdrawals may name it, so the last result is cached.
        """
        successors = [
            self._catalog.get(withdrawal.key._replace(name=name)) for name in partners_of(withdrawal)
        ]
        inputs = (successors, record.series, record.life.published_at, self._inventory.additions)
        is_cached = (
            inputs == self._cached_for
            and all(map(self._inventory.holds, self._named or self._later))
            # `step-1` and `step-2` have the same inputs if they were published and deleted together.
            # `step-2` replaces `step-1`, but not itself.
            and all(self._succeeds(later, record) for later in self._later)
        )
        if not is_cached:
            self._cached_for = inputs
            # Each later call checks that the cached files are still here, so keep only a few of a large save.
            self._named = self._named_save(withdrawal)[: len(successors)]
            self._later = [] if self._named else self._later_in_series(record, skip=partners_of(withdrawal))
        return self._named or self._later

    def _named_save(self, withdrawal: Record) -> list[Record]:
        """Return the files of the save that a withdrawal names as its successor; none unless all are here."""
        # `save_of` picks a version of the name, and returns it followed by the files that it depends on. It
        # picks the withdrawal only if all its successors are here. Otherwise it picks our old copy, or
        # nothing. So the first item tells whether the new save is complete, and the rest are its files.
        save = self._whole_saves(withdrawal.key).save_of(withdrawal.name)
        return [file for file in save if not file.withdrawn] if save[:1] == [withdrawal] else []

    def _later_in_series(self, record: Record, skip: Collection[str]) -> list[Record]:
        """Return a list of one later checkpoint whose save and step folder are complete here; else empty.

        The author may name `step-200` as the successor while we hold only `step-300`: we missed a save, or
        are a backup node that gets only some. `skip` has the names that the caller has already tried.
        """
        choices: dict[str, WholeSaves] = {}  # by author
        for other in self._inventory.of_series(record.series):
            if (
                other.name not in skip
                and self._succeeds(other, record)
                and self._ranks_allow_replacing(record, other)
            ):
                whole = choices.setdefault(other.origin, self._whole_saves(other.key))
                if not other.life.partners or whole.choose(other.name):
                    return [other]
        return []

    def _may_await_successors(self, record: Record, newest: Record) -> bool:
        """Return whether we may still be downloading the checkpoint that replaces `record`'s deleted folder.

        An author on release 0.6.0 names no successors in its withdrawal, `newest`. It only says that a whole
        folder was deleted: `life.folder_length` is then the length of that folder's path, and otherwise 0. So
        we wait while we download any other file that the author published before the withdrawal.
        """
        arriving = (other for other, _ in self._inventory.partial.values() if other.origin == record.origin)
        is_earlier = (
            other.life.published_at < newest.life.published_at for other in arriving if other != record
        )
        return bool(newest.life.folder_length) and any(is_earlier)

    def _whole_saves(self, like: ArtifactKey) -> WholeSaves:
        """Return a `WholeSaves` that finds complete saves among our copies of `like`'s kind and author."""

        def versions(name: str) -> list[Record] | None:
            """Return a name's withdrawal, if any, and our copies, the latest first.

            Without either, the result tells `WholeSaves` how to treat the missing file:

            - An empty list: we expect to download it, so its save is incomplete until then.
            - None: this node does not want it, so its save can be complete without it.
            """
            key = like._replace(name=name)
            newest = self._catalog.get(key)
            held = sorted(self._versions.held(key), key=lambda record: -record.sequence)
            if newest is not None and newest.withdrawn:
                return [newest, *held]
            return held if newest is None or self._rules.awaits(newest) else held or None

        return WholeSaves(versions)

    def has_thinner_successor(self, record: Record) -> bool:
        """Return whether we hold a later checkpoint of the series that lacks some files of this mirrored one.

        Such a checkpoint is *thinner*: `step-200/` has only the weights, but `step-100/` the optimizer too.
        """
        series = self._inventory.of_series(record.series) if is_mirrored(record) else ()
        return any(is_thinner(other, record) and position(other) > position(record) for other in series)

    def _succeeds(self, other: Record, record: Record) -> bool:
        """Return whether `other` is a later checkpoint of the series that can replace `record`.

        Checkpoints are ordered by `position`: the time of saving, and then the numbers in their names.

        Another file of the same checkpoint cannot replace it, nor can a mirrored save that lacks some of the
        files. Nor can what has no weights: a *bundle* of small companions such as `model.pth.sha256`, or a
        *marker* such as an empty `DONE`.
        """
        if other.key == record.key:
            return other.sequence > record.sequence
        step = self._catalog.steps.of(other)
        if step is not None and record.name.startswith(step.folder) and other.origin != record.origin:
            return False  # It is another rank's file in the same step folder.
        if is_bundle(other) or is_marker_for_data(other, record) or _may_be_of_one_checkpoint(record, other):
            return False
        if is_mirrored(record) and is_thinner(other, record):
            return False
        # A later publication by the same author replaces `record` even if its file has an older time, unless
        # it is pinned, or has itself expired or been withdrawn.
        is_later_by_same_author = (
            other.origin == record.origin and other.life.published_at > record.life.published_at
        )
        if is_later_by_same_author and not other.life.pinned and not self._catalog.is_unlisted(other.key):
            return True
        return position(other) > position(record)


def _may_be_of_one_checkpoint(record: Record, other: Record) -> bool:
    """Return whether two files of a series may be parts of one checkpoint, and not old and new.

    `step-100/rank-0.pt` and `step-100/rank-1.pt` are of one series and one save, and neither replaces the
    other. But one save may also span `step-100/` and `step-200/`: a user copied a whole run, or an evaluation
    added a file to each. `newest: N` then expires all but the last ones, which must be able to replace the
    others. So outside a mirror, the two files must also have the same top-level folder.
    """
    if not record.life.partners or other.life.published_at > record.life.published_at:
        return False
    return is_mirrored(record) or record.name.partition("/")[0] == other.name.partition("/")[0]


def _is_later_save(old: Record, other: Record) -> bool:
    """Return whether `other` is a later mirrored checkpoint of the same author, with all parts of `old`.

    If an author on release 0.6.0 sees no obvious successor for a deleted file, it puts the withdrawal in a
    separate series, and does not say what replaces the file. So we accept a checkpoint of any series.
    """
    same_kind_and_author = other.key[:2] == old.key[:2]
    is_sibling = same_kind_and_author and is_mirrored(other) and not (is_bundle(other) or is_marker(other))
    return is_sibling and not is_thinner(other, old) and other.life.published_at > old.life.published_at
