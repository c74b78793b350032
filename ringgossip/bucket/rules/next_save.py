"""Choose which save of one machine the bucket's writer holds (see `held_saves.py`).

- A save that overwrites its files is held as soon as it is whole on this node.
- A mirror's step under new names is held when one of its uploads begins, and its files then go first. Holding
  each step would defeat the rotation, so only one is held at a time, and the steps in between are skipped.
  A mirror whose disk is short releases its copies regardless.
"""

from collections.abc import Callable, Collection
from typing import Final

from ringgossip.bucket.rules.held_saves import HeldSaves
from ringgossip.bucket.rules.slots import LARGE
from ringgossip.content.order import is_mirrored
from ringgossip.content.pointers import is_saved_pointer
from ringgossip.content.record import Record
from ringgossip.content.saves import members_of
from ringgossip.protocol.context import Context

_STEP: Final = ("step",)  # The name of that one hold. An overwriting save is named by one of its records.


class NextSave:
    """Begins those holds. It has no timers and no effects."""

    def __init__(
        self,
        context: Context,
        held: HeldSaves,
        *,
        is_due: Callable[[Record, float], bool],
        is_queued: Callable[[bytes], bool],
    ) -> None:
        """`is_due(record, now)` returns whether this node is to upload an artifact, and may try now."""
        self._catalog = context.catalog
        self._versions = context.versions
        self._placement = context.placement
        self._held = held
        self._is_due = is_due
        self._is_queued = is_queued
        self._step: set[Record] = set()  # These join the hold when they arrive, until one of them ends.
        # Small files have slots of their own, so their start does not show that a large one's turn has come.
        self._takes_large = False

    # --- saves that overwrite their files ---------------------------------------------------------

    def consider(self, key_hash: bytes, now: float) -> None:
        """Hold the newest save of a file, if it overwrites earlier ones and can be uploaded whole."""
        held = self._held
        newest = self._catalog.in_memory(key_hash)
        record = (
            None if newest is None or held.version(key_hash) else self._versions.visible_whole(newest.key)
        )
        # Each version of `latest` must go up, because any step may be the one that the bucket gets whole.
        if record is None or record.sequence == 1 or is_saved_pointer(record):
            return
        save = self._visible_save(record)
        if any(map(self._catalog.steps.of, save)):
            return  # `joint_steps.py` holds it together with the files of the other machines.
        if any(held.version(file.key.hash) not in (None, file) for file in save):
            return
        missing = list(filter(held.is_missing, save))
        if missing and all(self._can_upload(file, now) for file in missing):
            # A program may add files to a save that has left already.
            names = (held.name_of(file.key.hash) for file in save)
            held.hold(next((name for name in names if isinstance(name, Record)), record), save)

    def _visible_save(self, record: Record) -> list[Record]:
        """Return the files of a version's save, if all of them are our newest versions."""

        def visible(name: str) -> list[Record]:
            return list(filter(None, [self._versions.visible_whole(record.key._replace(name=name))]))

        save = members_of(record, visible)
        return [] if save.missing or len(save.files) == 1 else list(save.files.values())

    def _can_upload(self, record: Record, now: float) -> bool:
        newest = self._catalog.get(record.key)
        if newest is None or self._catalog.unlisted(newest) or record.sequence <= newest.attrs.since:
            return False
        return self._is_due(record, now)

    # --- steps under new names --------------------------------------------------------------------

    def first(self) -> Collection[bytes]:
        """Return the key hashes of the files that go before all others."""
        return self._held.turn(_STEP)

    def is_any_step_held(self) -> bool:
        """Return whether a step of one or of several machines is going up."""
        return not all(isinstance(name, Record) for name in self._held.names())

    def started(self, record: Record) -> None:
        """Handle the start of an upload: hold the rest of its step, unless another one is held."""
        is_large = record.size > LARGE
        may_begin = not self.first() or (is_large and not self._takes_large)
        if record.key.hash in self.first():
            self._held.leave(record.key.hash)  # The job keeps it now, and the next step may begin beside it.
        if not may_begin or not self._is_of_step(record) or self._placement.draining:
            return
        self.release_step()
        self._takes_large = is_large
        files = list(filter(self._is_of_step, self._placement.save_of(record).files.values()))
        self._step = {file for file in files if is_large or file.size <= LARGE}
        for file in files:
            if self._is_queued(file.key.hash) and self._versions.visible_whole(file.key) == file:
                self.queued(file)

    def queued(self, record: Record) -> None:
        """Handle a version that waits for a slot. This is repeated when its name ends."""
        if record not in self._step:
            return
        if self._catalog.is_unlisted(record.key):
            self._step = set()
        elif self._held.version(record.key.hash) is None:
            self._held.hold(_STEP, [record])

    def release_step(self) -> None:
        """End the hold on a step."""
        self._step = set()
        self._held.release(_STEP)

    def _is_of_step(self, record: Record) -> bool:
        """Return whether this is a model that the mirror of a single machine has saved under a new name."""
        is_new_name = record.sequence == record.attrs.since + 1 and not record.withdrawn
        return (
            record.kind == "models"
            and is_new_name
            and is_mirrored(record)
            and not self._catalog.steps.of(record)
        )
