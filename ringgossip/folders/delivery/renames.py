"""Keep the old path of a renamed file until the file is delivered under its new name.

A player renames `current.db` to `done-1.db`. The end of the old name may arrive long before the new file. If
the old path were removed at once, a trainer would find those games under neither name.
"""

from posixpath import basename

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.folders.delivery.folder import Folder
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.choice import Otherwise, Slot
from ringgossip.protocol.catalog.delivered import Entry


class Renames:
    """The old paths of renamed files in one delivery folder."""

    def __init__(self, folder: Folder) -> None:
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
        for old in self._old_names.pop(rename_key, ()):
            self._folder.mark(old)

    def decide(self, slot: Slot, entry: Entry) -> Otherwise:
        """Decide whether to remove the old path of a file that its author has renamed.

        Return `REMOVE` if the file is delivered under its new name. Otherwise return `RENAMED`, which keeps
        the old path, and have `placed` mark this slot when the new name arrives.
        """
        renamed = self._query.record(entry.key)
        root = "" if renamed is None else renamed.root.hex()
        if any(self._query.is_current_name(other.key) for other in self._folder.entries.with_root(root)):
            return Otherwise.REMOVE
        # A file of *games* (training data in SQLite or JSON Lines) may have grown since the rename, and then
        # has another root. Its author has verified that the new name has all games of the old one.
        has_games = KINDS[slot.kind].has_games
        if has_games and any(
            self._may_continue(entry, other) for other in list(self._folder.entries.values())
        ):
            return Otherwise.REMOVE
        # A trainer's `canonical.db` has become `games/canonical.db`, which this folder will never get.
        moved = self._excluded.get(entry.key._replace(name=basename(entry.key.name)))
        if moved is not None and self._folder.is_excluded(moved) and self._query.is_current_name(moved):
            return Otherwise.REMOVE
        self._old_names.setdefault(entry.key.origin if has_games else root, {})[slot] = None
        return Otherwise.RENAMED

    def _may_continue(self, old: Entry, other: Entry) -> bool:
        """Return whether `other` may be `old` renamed: a current file of its author, and no older."""
        is_sibling = (other.key.kind, other.key.origin) == (old.key.kind, old.key.origin)
        return is_sibling and other.saved_ns >= old.saved_ns and self._query.is_current_name(other.key)
