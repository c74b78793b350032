"""Decide whether an expired checkpoint must stay, because this node has no later one yet.

An author expires `step-100.pth` once `step-200.pth` has a copy on some node. It does so under `newest: N`, or
in a mirror. A slow node may still lack `step-200.pth`, and would be left without any checkpoint. So it keeps
the old one (`Claim.LAST_OF_SERIES`) until the new one is here.

The new checkpoint must be complete. Otherwise its small files would displace the old ones while its large
files are still downloading, and leave the node with two halves. That takes two checks:

- We have its whole save, by `attrs.partners`. Readers use the same rule (`content/saves.py`).
- If several machines (ranks) write one step, we have the files of every rank.

A node that skips files asks twice. Its folder drops `step-100/` once `step-200/` has arrived without
`optimizer.pt`. But as a backup, `step-100/` is replaced only by a checkpoint that has the skipped files too.

An author expires a checkpoint with a tombstone that has `attrs.expired`. A name can also expire without one:
by age, or because other authors have published enough later checkpoints.
"""

from collections.abc import Collection
from typing import NamedTuple

from ringgossip.content.markers import is_marker, is_marker_for_data
from ringgossip.content.old_records import may_await_successors
from ringgossip.content.order import is_mirrored, position
from ringgossip.content.parts import is_thinner
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import WholeSaves, partners_of
from ringgossip.content.series import possible_series
from ringgossip.content.sidecars import is_bundle
from ringgossip.kind_names import is_named_kind
from ringgossip.protocol.catalog.rollback import is_ending_by_rollback
from ringgossip.protocol.context import Context


class _SuccessorSearch(NamedTuple):
    """A cached search for the checkpoint that replaces an expired one."""

    inputs: object  # the key of the cache
    files: list[Record]  # some files of that checkpoint; empty if none is here
    is_named_save: bool  # It is the save that the withdrawal names, and not another of the series.


class LastCheckpoints:
    """Read-only queries about the checkpoints of a series that are held here."""

    def __init__(self, context: Context, *, needs_skipped: bool = False) -> None:
        """With `needs_skipped`, a checkpoint is complete only with the files that we store as a backup."""
        self._needs_skipped = needs_skipped
        self._rules = context.rules
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._wants = context.wants
        self._versions = context.versions
        self._last_search: _SuccessorSearch | None = None

    def is_last_of_series(self, record: Record) -> bool:
        """Return whether `newest: N` or a mirror has expired a replica, and nothing here replaces it yet."""
        newest = self._catalog.get(record.key)
        if not record.series or newest is None:
            return False
        if not self._catalog.is_rotated_out(newest):
            return False  # Neither `newest: N` nor a mirror has expired it.
        if 0 < newest.expires_at <= self._catalog.expired_until:
            return False  # It has expired by age as well.
        if newest.attrs.renamed:
            return False  # It lives on under another name.
        if is_bundle(record) or self._versions.is_ours(record):
            return False
        return not self._is_replaced(record, newest)

    def _is_replaced(self, record: Record, newest: Record) -> bool:
        """Return whether we hold a complete checkpoint that replaces `record`.

        `newest` is the newest record of its name, usually the tombstone by which the author expired it. A
        tombstone belongs to no save, and uses `attrs.partners` for the successors of the deleted file
        instead. Those are tried first, but any later checkpoint of the series will do too.
        """
        if is_ending_by_rollback(ending := self._catalog.record_governing_history(newest)):
            newest = ending  # It may be another node's, and names an earlier checkpoint.
        names_successors = newest.withdrawn and newest.attrs.partners
        if names_successors and is_named_kind(record.kind):
            keys = (newest.key._replace(name=name) for name in partners_of(newest))
            return not any(map(self._is_data_on_its_way, keys))
        if names_successors:
            replacements = self._replacements(record, newest)
            if not replacements:
                return False
            if self._leaves_complete_step(record, replacements[0]):
                return True
            # The replacement lacks another rank's files, but a different checkpoint may be complete.
            return self._later_in_series(record, skip=()) is not None
        if self._may_await_successors(record, newest):
            return False
        if self._later_in_series(record, skip=()) is not None:
            return True
        # See `_is_later_save`.
        ended_outside_series = newest.attrs.expired and newest.series != record.series
        if not ended_outside_series:
            return False
        if is_named_kind(record.kind):
            return True  # Data is no checkpoint, and a new file may need its path.
        return any(_is_later_save(record, held) for held in self._inventory.versions())

    def _is_data_on_its_way(self, key: ArtifactKey) -> bool:
        """Data needs no replacement. A deleted shard only waits for the new ones that this node will get."""
        record = self._catalog.get(key)
        if record is None:
            return True
        return not self._catalog.unlisted(record) and self._is_expected(record) and not self._holds(record)

    def _leaves_complete_step(self, record: Record, successor: Record) -> bool:
        """Return False if replacing `record` by `successor` would break up our complete step folder.

        We hold both ranks' files of `step-100/`, but only rank 0's of `step-200/`. Removing rank 0's old file
        would leave no checkpoint that can be loaded. There is no such risk, and the answer is True, if:

        - `successor` is in no step folder, or in the same one as `record`;
        - the folder of `successor` is complete here; or
        - the folder of `record` is incomplete here anyway.
        """
        steps = self._catalog.steps
        step = steps.of(successor)
        if step is None or record.name.startswith(step.folder):
            return True
        if steps.is_whole(successor, self._counts_as_present):
            return True
        return not steps.is_whole(record, self._counts_as_present)

    def _counts_as_present(self, newest: Record) -> bool:
        """Return whether a file counts as present when we check that its step folder is complete.

        It does if we hold it, or are not going to download it: a backup node may get only some of a folder's
        files. A file that has expired or was withdrawn counts only if we still hold a version of it.
        """
        if self._catalog.unlisted(newest):
            return bool(self._copies_of(newest.key))
        is_awaited = self._is_expected(newest) and not self._versions.is_ours(newest)
        return self._holds(newest) or not is_awaited

    def _holds(self, record: Record) -> bool:
        return self._inventory.holds_whole(record) if self._needs_skipped else self._inventory.holds(record)

    def _copies_of(self, key: ArtifactKey) -> list[Record]:
        return list(filter(self._holds, self._versions.claimed_versions(key)))

    def _is_expected(self, record: Record) -> bool:
        """Return whether a version's checkpoint is incomplete here until we have downloaded it."""
        is_skipped = not record.is_folder and self._rules.skips_part_of(record)
        return (self._needs_skipped or not is_skipped) and self._wants.wants_now_or_later(record)

    def _replacements(self, record: Record, withdrawal: Record) -> list[Record]:
        """Return some files of a complete save here that replaces `record`; empty if there is no such save.

        The successors that `withdrawal` names are tried first, then the rest of the series. Checking a
        save visits all its files, and thousands of withdrawals may name it, so the last result is cached.
        """
        names = partners_of(withdrawal)
        successors = [self._catalog.get(withdrawal.key._replace(name=name)) for name in names]
        inputs = (successors, record.series, record.attrs.published_at, self._inventory.additions)
        cached = self._last_search
        if cached is not None and cached.inputs == inputs and self._is_reusable(cached, record):
            return cached.files

        # Each later call checks that the cached files are still here, so keep only a few of a large save.
        files = self._successor_save(withdrawal)[: len(successors)]
        is_named_save = bool(files)
        if not is_named_save:
            later = self._later_in_series(record, skip=names)
            if later is not None:
                files = [later]
        self._last_search = _SuccessorSearch(inputs, files, is_named_save)
        return files

    def _is_reusable(self, search: _SuccessorSearch, record: Record) -> bool:
        """Return whether the result of a search with the same inputs is valid for `record` now."""
        if not all(map(self._holds, search.files)):
            return False
        if search.is_named_save:
            return True
        # `step-1` and `step-2` have the same inputs if they were published and deleted together.
        # `step-2` replaces `step-1`, but not itself.
        return all(self._can_replace(file, record) for file in search.files)

    def _successor_save(self, withdrawal: Record) -> list[Record]:
        """Return the files of the save that a withdrawal names as its successor; none unless all are here."""
        # `save_of` picks a version of the name, and returns it followed by the files that it depends on. It
        # picks the withdrawal only if all its successors are here. Otherwise it picks our old copy, or
        # nothing. So the first item tells whether the new save is complete, and the rest are its files.
        save = self._whole_saves(withdrawal.key).save_of(withdrawal.name)
        if not save or save[0] != withdrawal:
            return []
        return [file for file in save if not file.withdrawn]

    def _later_in_series(self, record: Record, skip: Collection[str]) -> Record | None:
        """Return a later checkpoint whose save and step folder are complete here; None if there is none.

        The author may name `step-200` as the successor while we hold only `step-300`: we missed a save, or
        are a backup node that gets only some. `skip` has the names that the caller has already tried.
        """
        saves_by_author: dict[str, WholeSaves] = {}
        for candidate in self._inventory.of_series(record.series):
            if (
                candidate.name in skip
                or not self._holds(candidate)
                or not self._can_replace(candidate, record)
            ):
                continue
            if not self._leaves_complete_step(record, candidate):
                continue
            if not candidate.attrs.partners:
                return candidate  # Its save needs no other file.
            if candidate.origin not in saves_by_author:
                saves_by_author[candidate.origin] = self._whole_saves(candidate.key)
            if saves_by_author[candidate.origin].choose(candidate.name):
                return candidate  # We hold the rest of its save too.
        return None

    def _may_await_successors(self, record: Record, newest: Record) -> bool:
        """Return whether we may still be downloading what replaces `record`'s deleted folder."""
        arriving = (other for other, _ in self._inventory.partial.values())
        return may_await_successors(record, newest, arriving)

    def _whole_saves(self, like: ArtifactKey) -> WholeSaves:
        """Return a `WholeSaves` that finds complete saves among our copies of `like`'s kind and author."""

        def versions(name: str) -> list[Record] | None:
            """Return a name's withdrawal, if any, and our copies, the latest first.

            Without either, the result tells `WholeSaves` how to treat the missing file:

            - An empty list: we expect to download it, so its save is incomplete until then.
            - None: this node does not want it, so its save can be complete without it.
            """
            key = like._replace(name=name)
            # A trainer that has taken over may go back to a checkpoint of its predecessor.
            newest = self._catalog.get(key) or self._catalog.latest(key.kind, name)
            key = key if newest is None else newest.key
            held = sorted(self._copies_of(key), key=lambda record: -record.sequence)
            if newest is not None and newest.withdrawn:
                return [newest, *held]
            is_expected = newest is None or self._is_expected(newest)
            if not held and not is_expected:
                return None
            return held

        return WholeSaves(versions)

    def has_thinner_successor(self, record: Record) -> bool:
        """Return whether we hold a later checkpoint of the series that lacks some files of this mirrored one.

        Say, `step-200/` has only the weights, but `step-100/` the optimizer too.
        """
        if not is_mirrored(record):
            return False
        series = self._inventory.of_series(record.series)
        return any(is_thinner(other, record) and position(other) > position(record) for other in series)

    def _can_replace(self, other: Record, record: Record) -> bool:
        """Return whether `other` is a later checkpoint of the series that can replace `record`.

        Checkpoints are ordered by `position`: the time of saving, and then the numbers in their names.

        Another file of the same checkpoint cannot replace it, nor can a mirrored save that lacks some of the
        files. Nor can what has no weights: a bundle or a marker.
        """
        if other.key == record.key:
            return other.sequence > record.sequence
        step = self._catalog.steps.of(other)
        is_in_same_step = step is not None and record.name.startswith(step.folder)
        if is_in_same_step and other.origin != record.origin:
            return False  # It is another rank's file.
        if is_bundle(other) or is_marker_for_data(other, record):
            return False  # It has no weights.
        if _may_be_of_one_checkpoint(record, other):
            return False
        if is_mirrored(record) and is_thinner(other, record):
            return False
        if is_mirrored(record) and possible_series(other.name) != possible_series(record.name):
            return False  # `hex8_4p-9.pt` is another model than `hex8_2p-8.pt`.
        # A later publication by the same author replaces `record` even if its file has an older time, unless
        # it is pinned, or has itself expired or been withdrawn.
        is_later_by_same_author = (
            other.origin == record.origin and other.attrs.published_at > record.attrs.published_at
        )
        if is_later_by_same_author and not other.attrs.pinned and not self._catalog.is_unlisted(other.key):
            return True
        return position(other) > position(record)


def _may_be_of_one_checkpoint(record: Record, other: Record) -> bool:
    """Return whether two files of a series may be parts of one checkpoint, and not old and new.

    `step-100/rank-0.pt` and `step-100/rank-1.pt` are of one series and one save, and neither replaces the
    other. But one save may also span `step-100/` and `step-200/`: a user copied a whole run, or an evaluation
    added a file to each. `newest: N` then expires all but the last ones, which must be able to replace the
    others. So outside a mirror, the two files must also have the same top-level folder.
    """
    was_saved_alone = not record.attrs.partners
    if was_saved_alone:
        return False
    if other.attrs.published_at > record.attrs.published_at:
        return False
    return is_mirrored(record) or _top_folder(record) == _top_folder(other)


def _top_folder(record: Record) -> str:
    """Return the first component of a version's name."""
    return record.name.partition("/")[0]


def _is_later_save(old: Record, other: Record) -> bool:
    """Return whether `other` is a later mirrored checkpoint of the same author, with all parts of `old`.

    A withdrawal may be in a series of its own, and not say what replaces the file.
    So we accept a checkpoint of any series.
    """
    if other.kind != old.kind or other.origin != old.origin:
        return False
    if not is_mirrored(other):
        return False
    if is_bundle(other) or is_marker(other):
        return False  # It has no weights.
    return not is_thinner(other, old) and other.attrs.published_at > old.attrs.published_at
