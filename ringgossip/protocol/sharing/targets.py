"""`after:`: find the published file that a pointer file, such as `latest.txt`, refers to.

The target is the newest match that is as old as the pointer. Another `share:` entry of the same folder
publishes it, and the pointer waits for that.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase

from ringgossip._base.signature import Signature
from ringgossip.content.pointers import Target, newest_until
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
    share = settling.share
    seen = settling.seen[name]
    # After a restart, the target of an unchanged pointer may have been deleted or modified.
    seen.target = None if records is None else records.target_then(share.name_of(name), signature.mtime)
    others = [entry for entry in entries if entry.share.folder == share.folder and entry is not settling]
    if seen.target is None and all(entry.scanned_at >= seen.since for entry in others):
        seen.target, refusal = _search(share.after, signature.mtime, others)
        if refusal:
            settling.refused[name] = refusal
            seen.done_at = now  # A drain does not wait for it.
    if seen.target is None:
        seen.busy = False
    return seen.target is not None


def _search(after: str, written_ns: int, entries: list[Settling]) -> tuple[Target | None, str]:
    """Return a pointer's target, or why it has none. Return neither while the target awaits publication."""
    pattern = after.removesuffix("/")
    matches = {
        path: entry
        for entry in entries
        for path in entry.seen
        if fnmatchcase(path.removesuffix("/"), pattern)
    }
    newest = newest_until({path: entry.modified(path) for path, entry in matches.items()}, written_ns)
    if newest is None:
        return None, f"no match of `after: {after}` is as old as it"
    seen = matches[newest].seen[newest]
    if seen.done != seen.signature:
        return None, ""
    if seen.content is None:
        return None, f"its target {newest} is not published"
    return seen.content, ""
