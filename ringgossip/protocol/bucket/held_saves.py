"""Upload all files of one save before any of a later one.

A trainer may overwrite its shards, or its weights and optimizer state, faster than they go up. If each file
sent its newest version, the bucket would never have one whole save. So the writer *holds* a save: it keeps
those versions until they are stored, and then skips to the newest save.

A hold ends early when it cannot be completed now, so that one bad file never stops the others.
"""

from collections.abc import Callable

from ringgossip.content.pointers import is_saved_pointer
from ringgossip.content.record import Record
from ringgossip.content.saves import partners_of
from ringgossip.content.shards import index_of, shards_of
from ringgossip.protocol.context import Context

_Save = dict[bytes, Record]  # by key hash


class HeldSaves:
    """The saves that are being uploaded. It has no timers and no effects."""

    def __init__(self, context: Context, *, is_due: Callable[[Record, float], bool]) -> None:
        """`is_due(record, now)` returns whether this node is to upload an artifact, and may try now."""
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._versions = context.versions
        self._contents = context.placement.bucket
        self._is_due = is_due
        self._saves: dict[bytes, _Save] = {}  # by the key hash of each file

    def version(self, key_hash: bytes) -> Record | None:
        """Return a file's version in the held save, if any. No later one may go up yet."""
        return self._saves.get(key_hash, {}).get(key_hash)

    def update(self, key_hash: bytes, now: float) -> None:
        """End the hold on a file if it is over, and begin the next."""
        save = self._saves.get(key_hash)
        if save is None:
            self._hold(key_hash, now)
        elif not self._is_under_way(save, now):
            self.release(key_hash)
            for file in save:
                self._hold(file, now)

    def release(self, key_hash: bytes) -> None:
        """End the hold on a file's save."""
        for file, record in self._saves.get(key_hash, {}).items():
            del self._saves[file]
            self._versions.release(record)

    def is_unsent(self, key_hash: bytes) -> bool:
        """Return whether a hold waits for this file."""
        record = self.version(key_hash)
        return record is not None and self._is_missing(record)

    def _hold(self, key_hash: bytes, now: float) -> None:
        if key_hash in self._saves:
            return
        save = {record.key.hash: record for record in self._visible_save(key_hash)}
        if all(record.sequence == 1 or is_saved_pointer(record) for record in save.values()):
            # These names may never be reused. Holding each step would defeat a mirror's rotation. And each
            # version of `latest` must go up, because any step may be the one that the bucket gets whole.
            return
        if any(map(self._catalog.steps.of, save.values())):
            return  # `joint_steps.py` holds it together with the files of the other machines.
        if any(self.version(file) not in (None, record) for file, record in save.items()):
            return
        if not self._is_under_way(save, now):
            return
        for file, record in list(save.items()):
            if file in self._saves:
                save |= self._saves[file]  # A record has room only for its largest partners.
            else:
                self._versions.retain(record)
        self._saves |= dict.fromkeys(save, save)

    def _visible_save(self, key_hash: bytes) -> list[Record]:
        """Return our newest versions of the files that were saved with this one, if they make one save."""
        newest = self._catalog.in_memory(key_hash)
        record = None if newest is None else self._versions.visible(newest.key)
        if record is None:
            return []

        def visible(name: str) -> list[Record]:
            return list(filter(None, [self._versions.visible(record.key._replace(name=name))]))

        if (index_name := index_of(record.name)) is not None:
            index = visible(index_name)
            shards = shards_of(index[0], visible) if index else []
            return [*shards, *index] if shards else []
        roots = partners_of(record)
        partners = [file for name in roots for file in visible(name) if file.root.startswith(roots[name])]
        return [record, *partners] if roots and len(partners) == len(roots) else []

    def _is_under_way(self, save: _Save, now: float) -> bool:
        missing = list(filter(self._is_missing, save.values()))
        return bool(missing) and all(self._can_upload(record, now) for record in missing)

    def _is_missing(self, record: Record) -> bool:
        return self._contents.sequence(record.key) < record.sequence

    def _can_upload(self, record: Record, now: float) -> bool:
        newest = self._catalog.get(record.key)
        if newest is None or self._catalog.unlisted(newest) or record.sequence <= newest.life.since:
            return False
        return self._inventory.holds(record) and self._is_due(record, now)
