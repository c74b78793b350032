"""What `status` says about the saves of one mirror.

The mirror infers each save from what earlier ones usually had, so it can be wrong. Truncated files, and those
held back with them, are not reported here but among the skipped files.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from ringgossip._base.text import command_for, names_text
from ringgossip.checkpoints.rules.mirror.saves import Saves
from ringgossip.config import ShareFolder
from ringgossip.folders.rules.sharing.advice import publish_command
from ringgossip.folders.rules.sharing.records import ShareRecords
from ringgossip.kind_names import is_named_kind
from ringgossip.problems import Problem, problem

_MAX_NAMES: Final = 20


def guesses(share: ShareFolder, saves: Saves) -> Iterator[Problem]:
    """Yield a warning if the last save was sent without some of its usual files."""
    save = saves.last_published
    what = f"the last save in {share.folder}"
    # `lacking` counts the missing files by pattern, such as `rank#.pt`, and `shape` those that it has.
    if save.lacking and save.sent and not is_named_kind(share.kind):  # A data set changes in any part.
        name = next(iter(save.sent))
        how = "with fewer than" if any(pattern in save.shape for pattern in save.lacking) else "without"
        yield problem(
            "save_in_doubt",
            f"{what}, with {name}, was sent {how} its usual {names_text(sorted(save.lacking))}",
            f"if it was interrupted, save again, or find the one before with "
            f"`{command_for('versions', share.kind, name)}`; with --commits nothing is guessed",
        )


def saves_to_json(share: ShareFolder, saves: Saves, records: ShareRecords, now: float) -> dict[str, Any]:
    """Return the last save that was sent since the start, and the one that waits. Each may be None."""
    waiting = None
    if saves.waiting:
        names = list(islice(saves.waiting, _MAX_NAMES))
        waiting = {"files": len(saves.waiting), "names": names, "reason": saves.waiting[names[0]]}
        waiting["command"] = publish_command(share, names[0])
    last = None
    save = saves.last_published
    if published := list(filter(None, map(records.listed, save.sent))):
        last = {
            "files": len(published),
            "names": [record.name for record in published[:_MAX_NAMES]],
            "size": sum(record.size for record in published),
            "age_seconds": round(now - save.changed_at, 1),
            "holders": records.holders_of_all(published),
        }
    # `uncommitted` is filled only for a mirror with `--commits`, whose report has the same keys.
    return {"last": last, "waiting": waiting, "uncommitted": None}
