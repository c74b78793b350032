"""Give an inbox every checkpoint, whatever its trainer rotates away.

An evaluator scores each checkpoint, and is slower than a trainer that keeps only its last. So a delivery
stays until a program takes it. What the trainer deleted before it arrived is fetched from the history of
other nodes (`checkpoints/workers/missed.py`), and delivered once all its files are here. An inbox begins with
what the trainer's folder has when its rule first applies. A checkpoint that was pruned since then counts as
deleted, so the inbox gets the whole version and never the rest (`content/pruned.py`).
"""

import math
from collections.abc import Callable, Iterable
from typing import Final

from ringgossip.content.counted import checkpoint_folder
from ringgossip.content.pruned import pruned_from
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import partners_of, writing_order
from ringgossip.content.sidecars import CHECKSUMS, bundle_key
from ringgossip.folders.rules.delivery.folder import FolderInterface
from ringgossip.folders.rules.delivery.parts import Swap, inbox_identity
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot, WhenMissing
from ringgossip.protocol.requests.answers import KeptVersion

# As long as the history keeps a deleted file, the inbox must remember that a program has taken it.
_MEMORY_SECONDS: Final = 7 * 86400


class Inbox:
    """Decides about the names in one folder that a rotation has ended, under rules that keep them."""

    def __init__(self, folder: FolderInterface) -> None:
        self._folder = folder
        self._query = folder.query
        self.on_missed: Callable[[], None] = lambda: None  # called for a name that has ended undelivered
        self._fetched: dict[Slot, tuple[Record, Swap]] = {}

    def choose(self, slot: Slot, now: float) -> tuple[Record, Swap] | WhenMissing | None:
        """Return what a slot should hold if its name has ended into the history; None for any other slot."""
        fetched = self._fetched.get(slot)
        ended = self._ended(slot)
        if ended is None or not (pruned_from(ended) or self._query.has_ended_with_history(ended)):
            self._fetched.pop(slot, None)
            return None
        if fetched is not None and self._query.holds(fetched[0]) and not self._has(fetched[0]):
            return fetched
        self._fetched.pop(slot, None)
        entry = self._folder.entry(slot)
        if self._is_missed(ended, now):
            self.on_missed()
        elif entry is not None and not entry.contents and not self._is_recent(ended, now):
            return WhenMissing.REMOVE  # Only the entry is left.
        return WhenMissing.LEAVE

    def keeps(self, slot: Slot, entry: DeliveredPath | None) -> bool:
        """Return whether a delivery that has expired stays, because only a rotation has ended it."""
        return entry is not None and bool(entry.contents) and self._ended(slot) is not None

    def leaves_out(self, slot: Slot, record: Record) -> bool:
        """Return whether a version is the rest of a pruned checkpoint, which this slot does not get."""
        return bool(pruned_from(record)) and self._ended(slot) == record

    def forget_old(self, now: float) -> None:
        """Schedule the paths whose taken files have left the history, so that their entries go."""
        for entry in list(self._folder.entries.values()):
            if entry.contents or not entry.taken or (slot := self._folder.slot_of(entry.key)) is None:
                continue
            if (ended := self._ended(slot)) is not None and not self._is_recent(ended, now):
                self._folder.schedule(slot)

    def missed(self, history: Iterable[KeptVersion], now: float) -> list[list[KeptVersion]]:
        """Return the checkpoints in the cluster's history that this folder never got, the oldest first."""
        last: dict[ArtifactKey, KeptVersion] = {}
        for version in sorted(history, key=lambda version: version.sequence):
            newest = self._query.record(version.key)
            if newest is None or pruned_from(newest) in (0, version.sequence):
                last[version.key] = version
        checkpoints: dict[object, list[KeptVersion]] = {}
        for version in sorted(last.values(), key=lambda version: version.published_at):
            slot = self._folder.slot_of(version.key)
            ended = None if slot is None else self._ended(slot)
            if ended is not None and self._is_missed(ended, now):
                save = version.key.origin, version.published_at
                checkpoints.setdefault(checkpoint_folder(version.key.name) or save, []).append(version)
        return list(checkpoints.values())

    def deliver(self, files: list[Record]) -> bool:
        """Have the fetched files of a missed checkpoint delivered together; False if one is lacking."""
        names = {file.name for file in files}
        for file in files:
            folder = checkpoint_folder(file.name)
            others = (name for name in partners_of(file) if name.startswith(folder) and name not in names)
            records = filter(None, (self._query.record(file.key._replace(name=name)) for name in others))
            if any(self._query.unlisted(record) and self._lacks(record) for record in records):
                return False
        slots = {self._folder.slot_of(file.key): file for file in sorted(files, key=writing_order)}
        swap = Swap(tuple(filter(None, slots)))
        for slot in swap.slots:
            self._fetched[slot] = slots[slot], swap
            self._folder.schedule(slot)
        return True

    def _ended(self, slot: Slot) -> Record | None:
        """Return the record that has rotated or pruned a slot's name, if its rule keeps such files."""
        rule = self._folder.rule_for(slot)
        if rule is None or not rule.keeps_until_taken:
            return None
        if listed := self._query.versions_by_author(slot):
            began = self._folder.began.get(inbox_identity(rule), math.inf)
            is_pruned_since = pruned_from(listed[0]) and listed[0].attrs.published_at >= 1000 * began
            return listed[0] if is_pruned_since else None
        rotated = filter(self._query.is_rotated_out, self._query.records_of(slot))
        ended = max(rotated, key=lambda record: record.attrs.published_at, default=None)
        return None if ended is None or ended.attrs.renamed else ended

    def _is_missed(self, ended: Record, now: float) -> bool:
        rule = self._folder.rule_for(ended.key)
        began = None if rule is None else self._folder.began.get(inbox_identity(rule))
        if began is None or ended.attrs.published_at < 1000 * began or not self._is_recent(ended, now):
            return False
        return ended.origin != self._query.name and self._lacks(ended)

    def _is_recent(self, ended: Record, now: float) -> bool:
        return ended.attrs.published_at > 1000 * (self._query.wall(now) - _MEMORY_SECONDS)

    def _lacks(self, record: Record) -> bool:
        """Return whether a name's last content, which its tombstone repeats, is due here as a file."""
        if record.name.endswith(CHECKSUMS):
            model = record.key._replace(name=record.name.rpartition(".")[0])
            if self._query.record(bundle_key(model)) is not None:
                return False  # It comes as a sidecar.
        return self._folder.slot_of(record.key) is not None and not self._has(record)

    def _has(self, record: Record) -> bool:
        slot = self._folder.slot_of(record.key)
        if slot is None:
            return False
        entry = self._folder.entry(slot)
        if entry is not None and entry.key == record.key and 0 < pruned_from(record) <= entry.sequence:
            return True
        return self._folder.has(slot, record.root.hex())
