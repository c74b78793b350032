"""Notice that a shared model has gone back to an earlier content, as when its folder is restored.

That may be deliberate, so it is published. But the next save would displace the one undo copy, which is the
newest model. For a week, each version therefore names that model, and holders keep it as a second undo copy
(`checkpoints/rules/copies/undo_copies.py`).

The same holds for a new save on a machine that has started without the newest model: its job has resumed
from an older one, or from nothing.

The author cannot always notice that: its job may save before the first scan, and a restored data folder does
not know what it has lost. So each start begins a *run* of saves (`VersionAttributes.resumed_at`). Holders
silently keep the last version of the latest runs for a week.
"""

from dataclasses import replace
from itertools import groupby, pairwise
from typing import Final

from ringgossip._base.text import rollback_command
from ringgossip.content.parts import is_for_people
from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.problems import Problem, problem
from ringgossip.protocol.catalog.rollback import ROLLBACK_OF
from ringgossip.protocol.core import Draft

_DAY: Final = 86_400_000  # in the milliseconds of `VersionAttributes.published_at`
_WEEK: Final = 7 * _DAY
_MAX_RUNS: Final = 3  # A damaged machine may reboot again before its user notices.
_MIN_BYTES: Final = 1024  # Pointers and flags often return to an earlier value.


def replaces_model(known: Record, draft: Draft) -> bool:
    """Return whether a scan has found other content in place of a model."""
    return draft.scanned and _changes_model(known, draft)


def _changes_model(known: Record, draft: Draft) -> bool:
    if not draft.attrs.undoable or draft.withdrawn or known.withdrawn or known.root == draft.root:
        return False
    return known.size >= _MIN_BYTES and not (is_bundle(known) or is_for_people(known.name))


def _skips(known: Record, draft: Draft, started: float) -> bool:
    """Return whether a save replaces a model from before our start, which its folder has not had since."""
    before = known.attrs
    if draft.follows_ns is None or not _changes_model(known, draft) or before.offloaded:
        return False
    return before.published_at < 1000 * started and draft.follows_ns < before.modified_ns


def with_way_back(known: Record, draft: Draft, *, is_earlier_content: bool, started: float) -> Draft:
    """Name in a draft the version from which its file last went back, if that is still to be kept."""
    before, now = known.attrs, draft.attrs.published_at
    sequence, at = before.went_back_from, before.went_back_at
    goes_back = is_earlier_content and replaces_model(known, draft)
    is_recent = now < at + _WEEK
    is_second_try = is_recent and at == before.published_at  # `known` is itself from a backup.
    is_undone = draft.metadata.get(ROLLBACK_OF) == f"{known.origin}@{sequence}"
    if goes_back:
        sequence, at = sequence if is_second_try else known.sequence, now
    elif _skips(known, draft, started) and now >= at + _DAY:  # A second reboot must not displace that model.
        sequence, at = known.sequence, now
    elif draft.withdrawn or is_undone or not is_recent:
        sequence, at = 0, 0
    return replace(draft, attrs=draft.attrs._replace(went_back_from=sequence, went_back_at=at))


def may_begin_run(known: Record | None, draft: Draft) -> bool:
    """Return whether a draft is a new save. The same content, signed again, stays in its run."""
    if not (draft.has_runs and draft.attrs.undoable):
        return False
    if known is None or known.root != draft.root:
        return True
    return is_bundle(known) and known.metadata != dict(draft.metadata)  # It belongs to a new save.


def last_versions_of_runs(versions: list[Record]) -> list[Record]:
    """Return the last version of each earlier run that is still to be kept. Both lists are newest first."""
    now = versions[0].attrs.published_at
    lasts = [next(run) for _, run in groupby(versions, key=lambda record: record.attrs.resumed_at)]
    return [last for later, last in pairwise(lasts) if now < later.attrs.resumed_at + _WEEK][:_MAX_RUNS]


def warning(record: Record, wall: float) -> Problem | None:
    """Return how to get the newer model back, for a day after a file went back."""
    attrs = record.attrs
    if not attrs.went_back_from or 1000 * wall >= attrs.went_back_at + _DAY:
        return None
    command = rollback_command(*record.key, attrs.went_back_from)
    return problem(
        "model_went_back",
        f"version {attrs.went_back_from} of {record.key.text} was replaced by an older file, or by one that "
        "was saved without it, as after a restore",
        f"if that was a mistake, run `{command}`; "
        "nodes that had that version keep it for a week, if they have room",
    )
