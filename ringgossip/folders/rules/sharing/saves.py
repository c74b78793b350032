"""Decide which finished files of a share go together, and which must not overtake others.

A mirror observes whole saves (`checkpoints/rules/mirror/saves.py`). A share waits for no quiet moment, and
knows only two things:

- A program fills `tmp-export/`, and renames it to `export/`. The files in it are one save.
- A job writes its parts, and then `_SUCCESS`. Under a user's own kind name, a finished file waits while an
  earlier one still settles. They are signed in that order, which readers keep (`delivery/order.py`).
"""

from collections.abc import Collection
from typing import NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.folders.rules.sharing.settling import Seen, Settling


class SaveBatch(NamedTuple):
    """Files that are published together."""

    names: list[str]  # the oldest first
    earlier: Collection[str] = ()  # the files of their save that were sent before them


class _Member(NamedTuple):
    """A file as it was when its folder was renamed into place."""

    folder: str
    signature: Signature


def takes_a_turn(seen: Seen) -> bool:
    """Return whether a file is ready because it is finished, and not as a log that has grown."""
    return seen.reading.finished is not None and seen.done != seen.signature


class ShareSaves:
    """Turns the ready files of one `share:` entry without `mirror` into batches."""

    def __init__(self, settling: Settling) -> None:
        self._settling = settling
        self._members: dict[str, _Member] = {}

    def scanned(self, ready: list[str]) -> list[SaveBatch]:
        """Return the batches to publish now. The next scan finds the other files ready again."""
        folders = self._renamed_folders()
        is_ready = set(ready).__contains__
        finished = {folder for folder, names in folders.items() if all(map(is_ready, names))}
        batches = []
        for name in ready:
            member = self._members.get(name)
            if member is None:
                batches.append(SaveBatch([name]))
            elif member.folder in finished:
                finished.remove(member.folder)
                batches.append(SaveBatch(sorted(folders[member.folder], key=self._settling.modified)))
        if self._settling.share.keeps_order and batches:
            batches = self._in_order(batches)
        for name in (name for batch in batches for name in batch.names):
            self._members.pop(name, None)  # If one of them is refused, the others follow singly.
        return batches

    def _renamed_folders(self) -> dict[str, list[str]]:
        """Return the unpublished files of each such folder, except those that have changed since."""
        settling = self._settling
        for name, folder in settling.scanner.in_renamed_folders.items():
            if name in settling.seen and not settling.seen[name].preexisting:
                self._members[name] = _Member(folder, settling.seen[name].signature)
        folders: dict[str, list[str]] = {}
        for name, member in list(self._members.items()):
            seen = settling.seen.get(name)
            if seen is None or seen.signature != member.signature or not self._is_awaited(name, seen):
                del self._members[name]
            else:
                folders.setdefault(member.folder, []).append(name)
        return folders

    def _in_order(self, batches: list[SaveBatch]) -> list[SaveBatch]:
        """Sort the finished files, and leave out those that would overtake a file that is not ready."""
        seen = self._settling.seen
        names = {name for batch in batches for name in batch.names if takes_a_turn(seen[name])}
        others = (name for name in self._settling.open_names() if name not in names)
        earliest = min(
            (self._turn(name) for name in others if self._is_awaited(name, seen[name])), default=None
        )
        turns = [(max(map(self._turn, batch.names)), batch) for batch in batches]
        return [
            batch
            for turn, batch in sorted(turns, key=lambda pair: pair[0])
            if earliest is None or turn <= earliest or batch.names[0] not in names
        ]

    def _is_awaited(self, name: str, seen: Seen) -> bool:
        """Return whether a file's present state is going to be published, and is not yet queued as final."""
        if (
            seen.done == seen.signature
            or name in self._settling.unfinished
            or self._settling.is_database(name)
        ):
            return False
        if seen.busy:
            return seen.reading.finished != (seen.signature.size, seen.signature.mtime)
        was_tried_as_finished = seen.reading.finished is not None and seen.tried_at >= seen.since
        return not (was_tried_as_finished and seen.failure)

    def _turn(self, name: str) -> tuple[bool, int, int]:
        """Return when a file was last written or renamed. Within a clock tick, a marker is the smallest."""
        seen = self._settling.seen[name]
        time = self._settling.modified(name) if seen.preexisting else seen.signature.ctime
        return not seen.preexisting, time, -seen.signature.size
