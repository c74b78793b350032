"""Finish uploading a step of a mirror before beginning another, even if its names expire meanwhile.

A mirror ends `step_5/rank0.pt` once any node has step 6. A bucket that is slower than the trainer would get
a few files of each step, and never a whole one. So when an upload begins, the writer *holds* the queued files
of the same step: it keeps their copies, and they go first. `held_saves.py` does that for fixed names,
and `joint_steps.py` for a job on several machines.

Only one step is held, and only files that were listed at the same time. So a wrong guess costs a few uploads,
and the steps in between are still skipped. A mirror whose disk is short releases its copies regardless.
"""

from collections.abc import Collection
from itertools import islice
from typing import Final

from ringgossip.content.order import is_mirrored
from ringgossip.content.record import Record
from ringgossip.protocol.bucket.slots import LARGE
from ringgossip.protocol.context import Context

_MAX_FILES: Final = 256  # Each makes `is_pulled` slower.

_Step = tuple[str | int, ...]  # an author and the time of its save


class HeldStep:
    """The queued files of the step that is being uploaded. It has no timers and no effects."""

    def __init__(self, context: Context) -> None:
        self._catalog = context.catalog
        self._versions = context.versions
        self._placement = context.placement
        self._queued: dict[_Step, dict[bytes, Record]] = {}  # the files of each step, by key hash
        self._step_of: dict[bytes, _Step] = {}
        self._held: dict[bytes, Record] = {}
        self._open_step: _Step = ()  # Its files still join the hold, because none has ended.
        # Small files have slots of their own, so their start does not show that a large one's turn has come.
        self._takes_large = False

    def files(self) -> Collection[bytes]:
        """Return the key hashes of the files that go first."""
        return self._held.keys()

    def version(self, key_hash: bytes) -> Record | None:
        """Return a file's version in the held step, if any."""
        return self._held.get(key_hash)

    def queued(self, record: Record) -> None:
        """Handle a version that waits for a slot. This is repeated when its name ends."""
        key_hash = record.key.hash
        if self._held.get(key_hash) == record:
            if self._catalog.is_unlisted(record.key):
                self._open_step = ()
            return
        self.unqueued(key_hash)
        if step := self._step(record):
            self._step_of[key_hash] = step
            self._queued.setdefault(step, {})[key_hash] = record
            if step == self._open_step:
                self._hold(record)

    def unqueued(self, key_hash: bytes) -> None:
        """Handle a file that no longer waits for a slot."""
        if (record := self._held.pop(key_hash, None)) is not None:
            self._versions.release(record)
        if step := self._step_of.pop(key_hash, ()):
            del self._queued[step][key_hash]
            if not self._queued[step]:
                del self._queued[step]

    def started(self, record: Record) -> None:
        """Handle the start of an upload: hold the rest of its step, unless another one is held."""
        step = self._step_of.get(record.key.hash)
        is_large = record.size > LARGE
        may_begin = not self._held or (is_large and not self._takes_large)
        self.unqueued(record.key.hash)
        if step is None or not may_begin or self._placement.draining:
            return
        self.release()
        self._open_step = step
        self._takes_large = is_large
        for file in islice(self._queued.get(step, {}).values(), _MAX_FILES):
            self._hold(file)

    def release(self) -> None:
        """End the hold."""
        self._open_step = ()
        while self._held:
            self._versions.release(self._held.popitem()[1])

    def _hold(self, record: Record) -> None:
        if len(self._held) >= _MAX_FILES or self._catalog.is_unlisted(record.key):
            return
        if self._takes_large or record.size <= LARGE:
            self._held[record.key.hash] = record
            self._versions.retain(record)

    def _step(self, record: Record) -> _Step:
        """Return what the files of a step share; empty unless this is a mirrored model under a new name."""
        is_new_name = record.sequence == record.life.since + 1 and not record.withdrawn
        if record.kind != "models" or not is_new_name or not is_mirrored(record):
            return ()
        return () if self._catalog.steps.of(record) else (record.origin, record.life.published_at)
