"""Keep the old path of a renamed file until the file is delivered under its new name.

A player renames `current.db` to `done-1.db`. The tombstone of the old name may arrive long before the new
file. If the old path were removed at once, a trainer would find those games under neither name.
"""

from collections.abc import Callable, Iterable, Iterator
from posixpath import basename, splitext

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.folders.rules.delivery.folder import FolderInterface
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot, WhenMissing


class Renames:
    """The old paths of renamed files in one delivery folder."""

    def __init__(self, folder: FolderInterface, all_: Callable[[], Iterable[Renames]]) -> None:
        """`all_` returns those of all folders of this peer: another rule may deliver the new name."""
        self._all = all_
        self._folder = folder
        self._query = folder.query
        # The old slots of renamed files, until the new name is delivered. The key is the file's root or, for
        # a file that may have grown since, its author: see `decide`.
        self._old_names: dict[str, dict[Slot, None]] = {}
        # The games for which `is_excluded` holds, by their keys without subfolders: see `decide`.
        self._excluded: dict[ArtifactKey, ArtifactKey] = {}

    def note_if_excluded(self, key: ArtifactKey) -> None:
        """Handle a name without a slot. If `exclude` keeps it out, old paths need not wait for it."""
        if KINDS[key.kind].has_games and self._folder.is_excluded(key):
            self._excluded[key._replace(name=basename(key.name))] = key
            for old in self._old_names.pop(key.origin, ()):
                self._folder.mark(old)

    def placed(self, slot: Slot, record: Record) -> None:
        """Mark the old paths that may have waited for this delivery."""
        rename_key = record.origin if KINDS[slot.kind].has_games else record.root.hex()
        for renames in self._all() if self._dedupes(record.key) else [self]:
            for old in renames._old_names.pop(rename_key, ()):
                renames._folder.mark(old)

    def decide(self, slot: Slot, entry: DeliveredPath) -> WhenMissing:
        """Decide whether to remove the old path of a file that its author has renamed.

        Return `REMOVE` if the file is delivered under its new name. Otherwise return `RENAMED`, which keeps
        the old path, and have `placed` mark this slot when the new name arrives.
        """
        renamed = self._query.record(entry.key)
        root = "" if renamed is None else renamed.root.hex()
        if any(self._successors(entry, root)) or self._is_in_other_folder(entry, root):
            return WhenMissing.REMOVE
        # A trainer's `canonical.db` has become `games/canonical.db`, which this folder will never get.
        moved = self._excluded.get(entry.key._replace(name=basename(entry.key.name)))
        if moved is not None and self._folder.is_excluded(moved) and self._query.is_current_name(moved):
            return WhenMissing.REMOVE
        self._old_names.setdefault(entry.key.origin if KINDS[slot.kind].has_games else root, {})[slot] = None
        return WhenMissing.RENAMED

    def _is_in_other_folder(self, old: DeliveredPath, root: str) -> bool:
        """Return whether another folder may have these renamed games, with `dedupe` in both rules.

        `top.jsonl` has become `done/top.jsonl`, which another rule delivers. Programs search both folders.
        """
        suffix = splitext(old.key.name)[1]  # A busy database says nothing about the arrival of JSON Lines.
        return self._dedupes(old.key) and any(
            splitext(other.key.name)[1] == suffix and renames._dedupes(other.key)
            for renames in self._all()
            if renames is not self
            for other in renames._successors(old, root)
        )

    def _dedupes(self, key: ArtifactKey) -> bool:
        rule = self._folder.rule_for(key)
        return rule is not None and rule.dedupes_games

    def _successors(self, old: DeliveredPath, root: str) -> Iterator[DeliveredPath]:
        """Yield the deliveries in this folder that may be `old` under its new name."""
        entries = self._folder.entries
        yield from (other for other in entries.with_root(root) if self._query.is_current_name(other.key))
        # A file of games may have grown since the rename, and then has another root. Its author has verified
        # that the new name has all games of the old one.
        if KINDS[old.key.kind].has_games:
            yield from (other for other in list(entries.values()) if self._may_continue(old, other))

    def _may_continue(self, old: DeliveredPath, other: DeliveredPath) -> bool:
        """Return whether `other` may be `old` renamed: a current file of its author, and no older."""
        is_sibling = (other.key.kind, other.key.origin) == (old.key.kind, old.key.origin)
        return is_sibling and other.saved_ns >= old.saved_ns and self._query.is_current_name(other.key)
