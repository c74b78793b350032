"""`after:`: find the published file that a pointer file, such as `latest.txt`, refers to.

The target is the newest match that is as old as the pointer. Another `share:` entry of the same folder
publishes it, and the pointer waits for that.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase

from ringgossip._base.signature import Signature
from ringgossip.content.pointers import newest_until
from ringgossip.protocol.sharing.records import ShareRecords
from ringgossip.protocol.sharing.settling import Settling


def find_target(
    name: str,
    signature: Signature,
    settling: Settling,
    entries: Iterable[Settling],
    records: ShareRecords | None,
    now: float,
) -> bool:
    """Set a pointer's target from the other `entries`. Return False while it is not published."""
    share, seen = settling.share, settling.seen[name]
    # After a restart, the target of an unchanged pointer may have been deleted or modified.
    seen.target = None if records is None else records.target_then(share.name_of(name), signature.mtime)
    others = [one for one in entries if one.share.folder == share.folder and one is not settling]
    if seen.target is None and all(one.scanned_at >= seen.since for one in others):
        pattern = share.after.removesuffix("/")
        found = {
            path: one for one in others for path in one.seen if fnmatchcase(path.removesuffix("/"), pattern)
        }
        times = {path: one.scanner.modified(path, one.seen[path].signature) for path, one in found.items()}
        newest = newest_until(times, signature.mtime)
        its = None if newest is None else found[newest].seen[newest]
        is_done = its is None or its.done == its.signature
        seen.target = its.content if its is not None and is_done else None
        if seen.target is None and is_done:
            missing = f"no match of `after: {share.after}` is as old as it"
            settling.refused[name] = f"its target {newest} is not published" if newest else missing
            seen.done_at = now  # A drain does not wait for it.
    seen.busy = seen.busy and seen.target is not None
    return seen.target is not None
