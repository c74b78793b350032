"""`after:`: find the published file that a pointer file, such as `latest.txt`, refers to.

The target is the newest match that is as old as the pointer. Another `share:` entry of the same folder
publishes it, and the pointer waits for that. The program may delete the target, or save it again, while the
pointer settles. So it is noted at once, as a `PointerTarget`: an older checkpoint must not replace it.

Each `Settling` has the scanned files of one entry, each as a `Seen`.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase

from ringgossip._base.signature import Signature
from ringgossip.content.kinds.models import has_checkpoint_suffix
from ringgossip.content.markers import is_marker_file
from ringgossip.content.pointers import Target, newest_until
from ringgossip.folders.rules.sharing.records import ShareRecords
from ringgossip.folders.rules.sharing.settling import PointerTarget, Settling


def note_targets(settling: Settling, entries: Iterable[Settling]) -> None:
    """Note the newest match for each pointer that awaits publication. Call this after each scan."""
    others = _others(settling, entries)
    for entry in others:
        # A mirror reads `sighted`, so as not to end a deleted checkpoint that an unpublished pointer names.
        entry.sighted[settling.share] = {}
    for name, _ in settling.changes():
        seen = settling.seen[name]
        if seen.pointer_target is None or seen.pointer_target.pointer != seen.signature:
            # A scan from before the pointer changed may lack its target.
            if any(entry.scanned_at < seen.since for entry in others):
                continue
            times = _times(settling.share.after, others)
            newest = newest_until(times, seen.signature.mtime) or ""
            seen.pointer_target = PointerTarget(seen.signature, newest, times.get(newest, 0))
        for entry in others:
            if (match := entry.seen.get(seen.pointer_target.path)) and match.content:
                seen.pointer_target = seen.pointer_target._replace(content=match.content)
            if seen.pointer_target.content and seen.pointer_target.content.kind == entry.share.kind:
                entry.sighted[settling.share][name] = seen.pointer_target.content


def assign_target(
    name: str,
    signature: Signature,
    settling: Settling,
    entries: Iterable[Settling],
    records: ShareRecords,
    now: float,
) -> bool:
    """Set `seen.target` of the pointer `name` from the other `entries`; return whether it has one.

    Without one, the pointer cannot be published yet, and stops being `busy`. Unless its target is only
    waiting for publication, the reason goes into `settling.refused`.
    """
    share = settling.share
    seen = settling.seen[name]
    # After a restart, the target of an unchanged pointer may have been deleted or modified.
    seen.target = records.target_then(share.name_of(name), signature.mtime)
    others = _others(settling, entries)
    if seen.target is None and all(entry.scanned_at >= seen.since for entry in others):
        noted = seen.pointer_target
        pointer_target = noted if noted and noted.pointer == signature else PointerTarget(signature)
        seen.target, refusal = _search(share.after, pointer_target, others)
        if refusal:
            settling.refused[name] = refusal
            seen.done_at = now  # A drain does not wait for it.
    if seen.target is None:
        seen.busy = False
    return seen.target is not None


def _others(settling: Settling, entries: Iterable[Settling]) -> list[Settling]:
    """Return the other `share:` entries of the same folder."""
    return [
        entry for entry in entries if entry.share.folder == settling.share.folder and entry is not settling
    ]


def _times(after: str, entries: list[Settling]) -> dict[str, int]:
    """Return when each match was modified. Markers are targets only if nothing else matches."""
    pattern = after.removesuffix("/")
    checkpoints: dict[str, int] = {}
    markers: dict[str, int] = {}
    for entry in entries:
        for path, seen in entry.seen.items():
            if fnmatchcase(path.removesuffix("/"), pattern):
                # An empty `step-5.pt` is no marker, but a killed save. Its pointer must wait for it.
                is_empty = is_marker_file(entry.share.kind, seen.signature.size)
                is_marker = is_empty and not (seen.failed_check or has_checkpoint_suffix(path))
                times = markers if is_marker else checkpoints
                times[path] = entry.modified(path)
    return checkpoints or markers


def _search(after: str, pointer_target: PointerTarget, entries: list[Settling]) -> tuple[Target | None, str]:
    """Return a pointer's target, or why it has none. Return neither while the target awaits publication."""
    times = _times(after, entries)
    newest = newest_until(times, pointer_target.pointer.mtime)
    if newest is None:
        return None, f"no match of `after: {after}` is as old as it"
    if pointer_target.path in times or pointer_target.content:
        # A checkpoint that was renamed into place after its pointer still wins.
        candidates = {newest: times[newest], pointer_target.path: pointer_target.modified}
        newest = newest_until(candidates, pointer_target.pointer.mtime) or newest
    if newest not in times:
        # The noted target was published, and has been deleted since.
        return pointer_target.content, ""
    seen = next(entry.seen[newest] for entry in reversed(entries) if newest in entry.seen)
    if seen.done != seen.signature:
        return None, ""
    if seen.content is None:
        return None, f"its target {newest} is not published"
    return seen.content, ""
