"""What `status` says about the saves of one mirror. Cut and held files are among those that are skipped."""

from itertools import islice
from typing import Any, Final

from ringgossip.folders.mirror.saves import Saves
from ringgossip.folders.sharing.records import ShareRecords

_MAX_NAMES: Final = 20


def saves_to_json(saves: Saves, records: ShareRecords, now: float) -> dict[str, Any]:
    """Return the last save that has left since the start, and the one that waits. Each may be None."""
    waiting = None
    if saves.waiting:
        names = list(islice(saves.waiting, _MAX_NAMES))
        waiting = {"files": len(saves.waiting), "names": names, "reason": saves.waiting[names[0]]}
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
    return {"last": last, "waiting": waiting}
