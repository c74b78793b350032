"""The trash: keep the overwritten and deleted files of shared folders for a week, within one budget.

A trainer saves `step-300.pth` and deletes `step-100.pth` from its mirror. Readers no longer see the file, but
the user may want it back tomorrow. So our replica comes here instead of being deleted, once it has no claim
left. So does an overwritten version of `best.pth`.

The contract:

- Before the caller deletes a copy, it asks `would_accept`. If that is true, it calls `put` instead.
- `records` lists what can be brought back. `forget` takes a version out, and deletes nothing.
- `wake` deletes whole saves, and only because of their age or a limit (`limits.py`). `order.py` says which
  go first. The only other deletion is that of versions which their author no longer lets us keep
  (`VersionAttributes.history_from`).

There is one timer, for the next check of the limits. It is due shortly after a change, and otherwise every
30 seconds while the trash has files. All else below handles two complications.

First, the store makes deltas of large files after they have come here. Until it has had time for that, their
bytes push no other version out of the budget (`_packing_until`).

Second, a claim may keep one file of a save outside, or a request may need it again. A version in the trash
keeps its file and its row in the index, but leaves the inventory. So it is not announced, served, delivered,
repaired, uploaded or counted, and ten thousand of them slow no other rule down. When a user requests one, it
is recalled (`trash_queries.py`): for a lease of ten minutes, it is both in the trash and in the inventory.

| state of an overwritten or deleted version | in the inventory | in the trash | next |
|---|---|---|---|
| still claimed | yes | no | trashed by `put`; barred if its save exceeds the budget |
| trashed | no | yes | recalled, or deleted at a limit (`limits.py`) |
| recalled | yes | yes | trashed when its lease ends; barred if `delete` comes first |
| barred | yes | no, and may not enter | deleted when its last claim ends |
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip._base.disk_use import DiskUse
from ringgossip._base.disks import threshold
from ringgossip._base.passes import SMALL_BYTES, rest_after
from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import is_overwritten
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import members_of
from ringgossip.events import ArtifactEvicted
from ringgossip.kinds import KINDS
from ringgossip.protocol import flag_rows
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Emit, Evict, Out, Restored
from ringgossip.protocol.replicas.history.limits import room_for_trash, shared_limits
from ringgossip.protocol.replicas.history.order import (
    ENDED_TOGETHER,
    EndedSave,
    Limit,
    SizeLimit,
    saves_to_delete,
)

MAX_FILES: Final = 10_000
_MAX_BYTES: Final = 20 * 10**9  # the cap on the default budget
_DISK_SHARE: Final = 0.1  # the default budget, as a share of the disk
_DELAY: Final = 0.5  # seconds to wait, so that one check handles all files of a save
_INTERVAL: Final = 30.0  # seconds between routine checks
_PACKING_SECONDS: Final = 60.0  # for the store to make a delta of a version, plus its bytes at this rate
_PACKING_RATE: Final = 25e6
_BATCH: Final = 1000  # files deleted per check
_BATCH_PAUSE: Final = _DELAY / 10  # seconds until the next check, if more files have to go
_DELETE_ROW: Final = 0  # stored in place of a time, it deletes the version's row of flags
_EARLIEST_STORABLE_TIME: Final = _DELETE_ROW + 1


def disk_at_start(restored: Restored) -> DiskUse | None:
    """Return the first reading of the disk, with the restored trash as free space."""
    if restored.disk is None:
        return None
    trashed = flag_rows.trashed(restored.flags)
    records = (record for record in restored.holdings if (record.key, record.sequence) in trashed)
    return restored.disk.without(sum(restored.packed.get(record, record.size) for record in records))


class Trash:
    """The state machine that keeps these versions, and deletes them when a limit is reached."""

    def __init__(self, context: Context, disk: DiskUse | None, packed: Mapping[Record, int]) -> None:
        self._packed = packed  # the bytes on disk of the versions that are deltas
        self._context = context
        self._catalog = context.catalog
        self._rules = context.rules
        self._versions = context.versions
        self._disk = disk
        self._saves: dict[EndedSave, None] = {}
        self._save_of: dict[Record, EndedSave] = {}
        self._by_key: dict[ArtifactKey, dict[bytes, Record]] = {}  # by root: a content is kept once
        self._ungrouped: dict[Record, None] = {}  # new in the trash, and not yet joined with their saves
        # These two are about overwritten or deleted versions that a claim still keeps out of the trash.
        self._unlisted_times: dict[Record, int] = {}  # see `ended_at`
        self._barred: dict[Record, None] = {}  # Their save exceeds the budget, or was deleted meanwhile.
        # Whole files that may soon be deltas. Until this time, they push no other version out of the budget.
        self._packing_until: dict[Record, float] = {}
        self.size = 0  # on disk
        self._size_at_reading = 0  # `size` when `_disk` was measured
        self._due = NEVER

    def restore(self, holdings: Iterable[Record], flags: flag_rows.FlagRows) -> tuple[Record, ...]:
        """Take those of the store's versions that were in the trash, and return the others."""
        ended_at = flag_rows.trashed(flags)
        others = []
        for record in holdings:
            if (record.key, record.sequence) in ended_at:
                self._add(record, ended_at[record.key, record.sequence], self._context.started_at)
            else:
                others.append(record)
        self._size_at_reading = self.size
        return tuple(others)

    # --- queries ----------------------------------------------------------------------------------

    def __contains__(self, record: Record) -> bool:
        return record in self._save_of

    def records(self, key: ArtifactKey | None = None) -> list[Record]:
        """Return the versions in the trash: all, or those of one artifact."""
        if key is None:
            return list(self._save_of)
        return list(self._by_key.get(key, {}).values())

    def is_recalled(self, trashed: Record) -> bool:
        """Return whether a request has put a version of the trash back into the inventory, for a lease."""
        return self._context.inventory.holds(trashed)

    def bytes_on_disk(self, record: Record) -> int:
        """Return the size of a version's file, which may be a delta."""
        return self._packed.get(record, record.size)

    def budget(self) -> int:
        """Return the most bytes that the trash may take.

        That is `disk: {history_bytes}` if set. Otherwise it is a tenth of the disk and at most 20 GB, or 0 if
        the volume reports no plausible size.
        """
        configured = self._rules.settings.disk.history_bytes
        if configured is not None:
            return configured
        disk = self._disk
        if disk is None:
            return _MAX_BYTES
        if not disk.is_plausible:
            return 0  # We could not notice that the volume is filling up.
        return min(_MAX_BYTES, int(_DISK_SHARE * (disk.used + disk.free)))

    def disk_without_trash(self, disk: DiskUse | None) -> DiskUse | None:
        """Return a reading of the disk in which the trash counts as free space."""
        if disk is None:
            return None
        return disk.without(self.size)

    def ended_at(self, record: Record) -> int:
        """Return when a version that we hold was overwritten or deleted, in its author's Unix milliseconds.

        Its week in the trash runs from then. The source of the time depends on the version's state:

        1. In the trash, its save has the time, which `put` took from 2 or 3 and stored on disk.
        2. While it is still claimed, we have noted in memory when its successor was published.
        3. Without that note, estimate it: the earliest publication of a later record that we know.
        """
        if record in self._save_of:
            return self._save_of[record].ended_at
        if record in self._unlisted_times:
            return self._unlisted_times[record]
        return self._estimated_unlisted_at(record)

    def _estimated_unlisted_at(self, record: Record) -> int:
        """Return the end time of a version that ended before our restart, or before we received it."""
        newest = self._catalog.get(record.key) or record
        later = [
            held for held in self._versions.held_with_claims(record.key) if held.sequence > record.sequence
        ]
        # This is `newest`, or another trainer's expiry of it.
        latest_change = self._catalog.record_governing_history(newest)
        later.append(latest_change)
        return min(version.attrs.published_at for version in later)

    def would_accept(self, record: Record) -> bool:
        """Return whether a version that is about to be removed goes into the trash instead.

        It must be a replica that fits the budget, and that its author allows holders to keep. Content that
        stays anyway, as a later version or under a new name, is not taken.
        """
        newest = self._catalog.get(record.key)
        if newest is None or self._versions.is_ours(record) or record in self._barred:
            return False
        if self._context.inventory.is_thin(record):
            return False  # No rollback could use it.
        budget = self.budget()
        if budget == 0 or record.size > budget:
            return False
        author_allows_keeping = self._catalog.is_in_history(record, newest)
        if not author_allows_keeping:
            return False
        if record in self._save_of:
            return True  # It was recalled.
        held = self._versions.held_with_claims(record.key)
        if any(other.root == record.root and other.sequence > record.sequence for other in held):
            return False  # A pin or a rollback has published the same content as a later version.
        if newest.attrs.renamed and newest.root == record.root:
            return False  # It lives on under its new name.
        later = (other for other in held if other.sequence > record.sequence)
        successor = min(later, key=lambda other: other.sequence, default=newest)
        if not is_overwritten(record, successor) or (KINDS[record.kind].live and successor.withdrawn):
            # Such a file is published again and again as it grows, like a log. One version is enough.
            return self._is_last_before_deletion(record, newest, held)
        is_superseded = record != newest
        return is_superseded or bool(self._catalog.unlisted(newest))

    def _is_last_before_deletion(self, record: Record, newest: Record, held: Iterable[Record]) -> bool:
        """Return whether a version's file was deleted, and none in `held` is closer to that deletion."""
        if self._catalog.unlisted(newest):
            deletion_sequence = newest.sequence
        else:
            # The name may be in use again. Its records then have the sequence of the last deletion.
            deletion_sequence = newest.attrs.since
        if record.sequence > deletion_sequence:
            return False
        return not any(record.sequence < other.sequence <= deletion_sequence for other in held)

    # --- inputs -----------------------------------------------------------------------------------

    def put(self, record: Record, now: float) -> Out:
        """Keep a version that `would_accept` has accepted, and that has left the inventory."""
        if record in self._save_of:
            return []
        ended_at = max(_EARLIEST_STORABLE_TIME, self.ended_at(record))
        self._unlisted_times.pop(record, None)
        out = self._drop_duplicate(record)
        self._add(record, ended_at, now)
        return [*out, flag_rows.store_trashed(record.key, record.sequence, ended_at)]

    def _add(self, record: Record, ended_at: int, now: float) -> None:
        """Add a version as a save of its own. The next check joins it with its other files."""
        save = EndedSave(ended_at)
        save.add(record, self.bytes_on_disk(record))
        self._save_of[record] = save
        self._saves[save] = None
        self._ungrouped[record] = None
        self._by_key.setdefault(record.key, {})[record.root] = record
        self.size += save.on_disk
        self._schedule_check_after_arrival(now)
        if (
            record not in self._packed
            and record.size >= threshold(SMALL_BYTES)
            and not KINDS[record.kind].live
        ):
            self._await_packing(record, now)

    def _await_packing(self, record: Record, now: float) -> None:
        self._packing_until[record] = now + _PACKING_SECONDS + record.size / _PACKING_RATE

    def _bytes_in_budget(self, save: EndedSave) -> int:
        return sum(on_disk for record, on_disk in save.files.items() if record not in self._packing_until)

    def forget(self, record: Record) -> Out:
        """Take a version out of the trash, but delete nothing: its file is gone, or in use again."""
        self._unlisted_times.pop(record, None)
        self._barred.pop(record, None)
        save = self._save_of.pop(record, None)
        if save is None:
            return []
        self.size -= save.files[record]
        save.remove(record)
        if not save.files:
            del self._saves[save]
        by_root = self._by_key.get(record.key, {})
        by_root.pop(record.root, None)
        if not by_root:
            self._by_key.pop(record.key, None)
        self._ungrouped.pop(record, None)
        return [flag_rows.store_trashed(record.key, record.sequence, _DELETE_ROW)]

    def on_version_completed(self, record: Record, now: float) -> Out:
        """Handle a version that is now complete here: take it, or one with its content, out of the trash.

        Also schedule a check, because the new version leaves the trash less room under `keep:` and `quota:`.
        """
        if self._saves:
            self._schedule_check_after_arrival(now)
        if record in self._save_of:
            return self.forget(record)
        return self._drop_duplicate(record)

    def _drop_duplicate(self, record: Record) -> Out:
        """Remove from the trash the version of this artifact that has the same content, if there is one.

        A rollback publishes the bytes of version 3 as version 9. The store keeps one file for both and gives
        it to the later version, so 3 is no longer kept separately.
        """
        duplicate = self._by_key.get(record.key, {}).get(record.root)
        if duplicate is None:
            return []
        ended_at = self.ended_at(duplicate)
        was_recalled = self.is_recalled(duplicate)
        out = self.forget(duplicate)
        if not was_recalled:
            return [*out, Evict(duplicate)]
        # The duplicate is recalled, so it stays in the inventory until its lease ends.
        put_newest(self._unlisted_times, duplicate, ended_at, MAX_FILES)
        return out

    def on_record_superseded(self, newest: Record, before: Record | None) -> Out:
        """Handle the catalog replacing `before` by `newest`, which is a new version or a tombstone.

        Note when our copy ceased to be current, and delete the artifact's versions in the trash that may no
        longer be kept. A `withdraw` by the user deletes them; a deletion from a mirror does not.
        """
        self._note_unlisted_at(newest)
        unlisted = self._catalog.unlisted(newest)
        has_same_history = before is not None and before.attrs.history_from == newest.attrs.history_from
        if not unlisted and has_same_history:
            return []  # An ordinary new version: the author lets us keep the same old ones as before.
        if unlisted is Unlisted.RETIRED:
            return []  # Retiring a node deletes nothing.
        disallowed = [
            record for record in self.records(newest.key) if not self._catalog.is_in_history(record, newest)
        ]
        return self.delete(disallowed, "its name was ended")

    def _note_unlisted_at(self, newest: Record) -> None:
        """Remember when `newest` overwrote or deleted our copy, if that copy may enter the trash later."""
        # This is `newest`, or the record with which another trainer has expired the name.
        change = self._catalog.record_governing_history(newest)
        our_copy = self._versions.visible(newest.key)
        if our_copy is None:
            return
        author_allows_history = change.attrs.history_from != 0
        if not author_allows_history:
            return
        if not change.withdrawn:
            if our_copy.root == newest.root:
                return  # Our copy still has the current content.
            if not is_overwritten(our_copy, newest):
                return  # A growing file, such as a log, is kept only when it is deleted.
        if our_copy not in self._unlisted_times:
            put_newest(self._unlisted_times, our_copy, change.attrs.published_at, MAX_FILES)

    def on_disk_measured(self, disk: DiskUse | None, now: float) -> None:
        """Handle a new reading of the disk."""
        self._disk = disk
        self._size_at_reading = self.size
        if self._saves and self.size > self._room_on_disk():
            self._due = now

    def on_packed(self, packed: Mapping[Record, int], now: float) -> None:
        """Take the bytes on disk of all versions that are deltas. One that is whole again takes more room."""
        for record in (*self._packed, *packed):
            if (save := self._save_of.get(record)) is not None:
                self.size -= save.on_disk
                save.resize(record, packed.get(record, record.size))
                self.size += save.on_disk
                if record not in packed:
                    self._await_packing(record, now)
        self._packed = packed
        self.on_limits_changed(now)

    def _schedule_check_after_arrival(self, now: float) -> None:
        """A check walks through whole saves, and the thousands of files of one arrive for a minute."""
        self._due = min(self._due, now + _DELAY + rest_after(len(self._save_of)))

    def on_limits_changed(self, now: float) -> None:
        """Check soon, because of a reload, or because a download has found no room."""
        if self._saves:
            self._due = min(self._due, now + _DELAY)

    # --- what goes --------------------------------------------------------------------------------

    def delete(self, records: Iterable[Record], reason: str) -> Out:
        """Delete versions from the trash.

        A recalled version keeps its file until its lease ends. It does not return to the trash then, or a
        member could keep it for ever by recalling it again.
        """
        out: Out = []
        for record in records:
            if self.is_recalled(record):
                out += self.forget(record)
                self._barred[record] = None
            else:
                out.append(Evict(record))
                out.append(Emit(ArtifactEvicted(record.key.text, record.sequence, reason, ())))
                out += self.forget(record)
        return out

    def wake(self, now: float) -> Out:
        """Delete the saves that are too old, or beyond a limit."""
        out = self._group_and_delete_oversized()
        wall = self._context.clock.wall(now)
        for record, until in list(self._packing_until.items()):
            if record in self._save_of and self.is_recalled(record):
                self._await_packing(record, now)
            elif now >= until or record in self._packed or record not in self._save_of:
                del self._packing_until[record]
        limits = self._limits(now)
        to_delete = saves_to_delete(limits, self._saves, wall, goes_first=self._is_by_restricted_author)
        will_be_empty = len(to_delete) == len(self._saves)
        self._due = NEVER if will_be_empty else now + _INTERVAL
        deleted_files = 0
        for save, reason in to_delete.items():
            if deleted_files >= _BATCH:
                self._due = now + _BATCH_PAUSE
                break
            deleted_files += len(save.files)
            out += self.delete(list(save.files), reason)
        return out

    def _limits(self, now: float) -> Iterator[Limit]:
        yield from shared_limits(self._context, self._saves, self._other_replicas, now, is_charged=False)
        yield SizeLimit("the history's budget is used up", self.budget(), self._bytes_in_budget)
        yield SizeLimit("the history has too many files", MAX_FILES, lambda save: len(save.files))
        yield SizeLimit("the disk is short of space", self._room_on_disk(), lambda save: save.on_disk)

    def _other_replicas(self) -> Iterator[Record]:
        return (record for record in self._context.inventory.versions() if record not in self)

    def _room_on_disk(self) -> float:
        return room_for_trash(self._context, self._disk, self._size_at_reading)

    def _is_by_restricted_author(self, save: EndedSave) -> bool:
        """Return whether a save's author may not publish models, and so must not displace them."""
        return self._catalog.is_by_worker(save.sample)

    def _group_and_delete_oversized(self) -> Out:
        """Join the new files with the others of their saves, and delete the saves that exceed the budget."""
        out: Out = []
        while self._ungrouped:
            record, _ = self._ungrouped.popitem()
            save = self._save_of[record]
            still_claimed = self._gather_files(record, into=save)
            whole_size = save.on_disk + sum(file.size for file in still_claimed)
            if whole_size > self.budget():
                self._barred |= dict.fromkeys(still_claimed)
                out += self.delete(list(save.files), "its save exceeds the history's budget")
        return out

    def _gather_files(self, record: Record, *, into: EndedSave) -> list[Record]:
        """Merge the trashed files that were saved with `record`; return those that are not in the trash."""
        files = members_of(record, partial(self._versions_ended_with, into)).files.values()
        # A claim, such as a slow peer's download, may keep a part of the save out of the trash for now.
        still_claimed = []
        for file in files:
            self._ungrouped.pop(file, None)
            save_of_file = self._save_of.get(file)
            if save_of_file is None:
                still_claimed.append(file)
            elif save_of_file is not into:
                self._merge(save_of_file, into=into)
        return still_claimed

    def _versions_ended_with(self, save: EndedSave, name: str) -> Iterator[Record]:
        """Yield the versions of a name, in the trash or the inventory, that ended when `save` did."""
        key = save.sample.key._replace(name=name)
        current = None
        if not self._catalog.is_unlisted(key):
            current = self._catalog.get(key)
        for record in (*self.records(key), *self._versions.held_with_claims(key)):
            ms_apart = abs(self.ended_at(record) - save.ended_at)
            if ms_apart <= ENDED_TOGETHER and record != current:
                yield record

    def _merge(self, other: EndedSave, *, into: EndedSave) -> None:
        del self._saves[other]
        for record, on_disk in other.files.items():
            into.add(record, on_disk)
            self._save_of[record] = into

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due
