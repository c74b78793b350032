"""Find files under other names that may make a kept old version redundant.

When a file of games is replaced by other content, holders keep a predecessor. But a log rotation moves
`g.jsonl` to `g.jsonl.1`, then to `g.jsonl.2`, and so on, and thus replaces the content of every name. Without
this search, a holder would keep the same games once for each of those names.
"""

from bisect import bisect_left
from functools import cached_property
from itertools import islice
from typing import Final

from ringgossip.content.record import Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.replicas.holdings.inventory import Inventory, Versions
from ringgossip.protocol.replicas.removal.guard import Guard

_MAX_COMPARED: Final = 4  # files that `longer_jsonl_files` returns
_MAX_VISITED: Final = 64  # files that it considers


def _modified_ns(record: Record) -> int:
    return record.attrs.modified_ns


def _expires_sooner(record: Record, *, than: Record) -> bool:
    """Return whether `record` expires before the other version. An `expires_at` of 0 means never."""
    if not record.expires_at:
        return False
    return not than.expires_at or record.expires_at < than.expires_at


class RotatedFiles:
    """Searches the versions on this node. It caches their list, so make a new one for each round."""

    def __init__(self, inventory: Inventory, versions: Versions, guard: Guard) -> None:
        self._inventory = inventory
        self._versions = versions
        self._guard = guard

    def identical_file(self, predecessor: Record) -> Record | None:
        """Return a version with the same content that can take a predecessor's place."""
        for twin in self._inventory.with_content(predecessor.root):
            if self._can_stand_in(twin, predecessor):
                return twin
        return None

    def longer_jsonl_files(self, predecessor: Record) -> list[Record]:
        """Return a few larger JSON Lines files of the same author that may begin with the predecessor.

        We received `g.jsonl` with 90 lines. It got 10 more and was rotated, so `g.jsonl.1` has all its games
        but another hash. The files that were modified soonest after it come first. The caller compares the
        bytes.
        """
        if not predecessor.is_jsonl:
            return []
        files = self._jsonl_by_author.get(predecessor.origin, [])
        first = bisect_left(files, _modified_ns(predecessor), key=_modified_ns)
        by_content: dict[bytes, Record] = {}
        for file in files[first : first + _MAX_VISITED]:
            if file.size > predecessor.size and self._can_stand_in(file, predecessor):
                by_content[file.root] = file
        return list(islice(by_content.values(), _MAX_COMPARED))

    @cached_property
    def _jsonl_by_author(self) -> dict[str, list[Record]]:
        """The JSON Lines versions on this node, by author, sorted by modification time."""
        by_author: dict[str, list[Record]] = {}
        jsonl_files = [held for held in self._inventory.versions() if held.is_jsonl]
        for record in sorted(jsonl_files, key=_modified_ns):
            by_author.setdefault(record.origin, []).append(record)
        return by_author

    def _can_stand_in(self, other: Record, predecessor: Record) -> bool:
        """Return whether we could rely on `other` in place of the predecessor, if it has the same games.

        `other` must have the same author and kind but another name, and expire no sooner. It must also be a
        replica that will stay: the newest version of its name here, or a predecessor published later.
        """
        if other.kind != predecessor.kind or other.origin != predecessor.origin:
            return False
        if other.name == predecessor.name or not KINDS[other.kind].has_games:
            return False
        if self._versions.is_ours(other):
            return False  # Our copy may be the user's file, which the next rotation deletes.
        if _expires_sooner(other, than=predecessor):
            return False
        # Only the later of two predecessors can replace the other, so that every holder keeps the same one.
        is_later = other.attrs.published_at > predecessor.attrs.published_at
        is_later_predecessor = self._versions.is_predecessor(other) and is_later
        will_stay = is_later_predecessor or self._versions.visible(other.key) == other
        return will_stay and self._guard.causes.can_stand_in(other, predecessor)
