"""Upload the steps of a job on several machines one at a time, so that the bucket has at most one in part.

No record names the files of the other machines (`content/steps.py`). If a slow bucket got only rank 0 of two
steps, a cluster that starts from it would take that for a smaller job, and resume from half a step. So the
records of one job take these turns (see `held_saves.py`):

1. the tombstones of its earlier steps, also of one that an outage or a restart has left in part;
2. the files of one step, whose copies are kept even if their names expire meanwhile;
3. the files that were saved with that step, such as `latest`.

A step begins once this node has all of it, and the newest goes first.
"""

from collections.abc import Callable, Iterator
from itertools import filterfalse
from typing import Final

from ringgossip.bucket.rules.contents import contents_of
from ringgossip.bucket.rules.held_saves import HeldSaves
from ringgossip.bucket.rules.successors import Successors
from ringgossip.content.order import is_mirrored, pattern_of
from ringgossip.content.record import Record
from ringgossip.content.saves import partners_of
from ringgossip.content.sidecars import is_bundle
from ringgossip.content.steps import KIND, SAME_STEP, Step
from ringgossip.protocol.context import Context

LONGEST_WAIT: Final = SAME_STEP / 1000  # seconds until a step goes up without the files that it lacks


class JointSteps:
    """Begins the holds of each job, which are named by the pattern of its folders. It has no timers."""

    def __init__(
        self,
        context: Context,
        held: HeldSaves,
        *,
        successors: Successors,
        is_due: Callable[[Record], bool],
        is_urgent: Callable[[Record, float], bool],
    ) -> None:
        """`is_due` returns whether we are to upload an artifact; `is_urgent`, whether it cannot wait."""
        self._me = context.me
        self._catalog = context.catalog
        self._steps = context.catalog.steps
        self._inventory = context.inventory
        self._versions = context.versions
        self._contents = contents_of(context)
        self._holders = self._contents.key_holders
        self._successors = successors
        self._is_due = is_due
        self._is_urgent = is_urgent
        self._held = held

    def line_up(self, lacking: Record, now: float) -> None:
        """Let a record wait unless it is its turn, or it belongs to no such job. This may begin a hold."""
        held, key_hash = self._held, lacking.key.hash
        if self._has_turn(key_hash):
            job = held.name_of(key_hash)
        elif not held.is_missing(lacking) or (step := self._step_of(lacking)) is None:
            return
        elif lacking.withdrawn:
            job = pattern_of(step.folder)
            if held.turns_left(job) != 1:
                return  # Its successor decides. Only `latest` must go between the two.
        elif (job := pattern_of(step.folder)) not in held.names():
            self._begin(job, list(self._steps.like(step.folder).values()), now)
        if key_hash not in held.turn(job):
            held.wait(key_hash, job)

    def _has_turn(self, key_hash: bytes) -> bool:
        return self._held.is_unsent(key_hash) and isinstance(self._held.name_of(key_hash), str)

    def _step_of(self, record: Record) -> Step | None:
        """Return the step with whose turns a record goes, if this node is to upload it."""
        if record.kind != KIND or is_bundle(record) or not self._holders.is_ours_to_write(record):
            return None
        step = self._steps.of(record)
        if record.withdrawn:
            return step if record.attrs.partners else None  # What the user has ended does not wait.
        if not self._inventory.holds_whole(record):
            return None  # The caller pulls it.
        if step is not None:
            is_counting = self._catalog.latest(record.kind, record.name) == record
            return step if is_counting and is_mirrored(record) else None
        partners = (self._catalog.get(record.key._replace(name=name)) for name in partners_of(record))
        steps = dict.fromkeys(self._steps.of(file) for file in partners if file and not file.withdrawn)
        return next((step for step in steps if step and any(map(self._is_unsent, step.files))), None)

    # --- choosing the next turn -------------------------------------------------------------------

    def _begin(self, job: str, steps: list[Step], now: float) -> None:
        ready = [step for step in steps if self._is_ready(step, now)]
        if not ready:
            return
        if tombstones := list(self._tombstones(steps)):
            groups = [tombstones]
        else:
            step = max(ready, key=lambda step: self._priority(step, now))
            groups = [self._sendable(step), list(self._saved_with(step))]
        self._held.hold(job, *groups)
        self._held.woken |= dict.fromkeys(self._held.turn(job))

    def _is_ready(self, step: Step, now: float) -> bool:
        files = self._sendable(step)
        return bool(files) and (self._is_here(step) or any(self._is_urgent(file, now) for file in files))

    def _priority(self, step: Step, now: float) -> tuple[bool, bool, bool, tuple[int, int]]:
        is_begun = any(map(self._contents.has, step.files))
        is_urgent = any(self._is_urgent(file, now) for file in self._sendable(step))
        return self._is_here(step), is_begun, is_urgent, step.time

    def _is_here(self, step: Step) -> bool:
        """Return whether all machines have saved a step, and we have each file that we are to upload."""
        unsent = filter(self._is_unsent, step.saved)
        awaited = (file for file in unsent if self._holders.may_receive(self._me, file))
        return not step.is_partial and all(map(self._inventory.holds_whole, awaited))

    def _sendable(self, step: Step) -> list[Record]:
        return [file for file in step.files if self._is_unsent(file) and self._inventory.holds_whole(file)]

    def _saved_with(self, step: Step) -> Iterator[Record]:
        """Yield the versions outside a step that its files name. `latest` may have a later one by now."""
        named = {
            file.key._replace(name=name): root
            for file in step.files
            for name, root in partners_of(file).items()
            if not name.startswith(step.folder)
        }
        for key, root in named.items():
            for record in self._versions.claimed_versions(key):
                if record.root.startswith(root) and self._is_unsent(record) and not self._steps.of(record):
                    yield record

    def _tombstones(self, steps: list[Step]) -> Iterator[Record]:
        """Yield the tombstones that the bucket lacks, and that need not wait for a successor."""
        for step in steps:
            stored = [one for one in step.ended if one.withdrawn and self._contents.sequence(one.key)]
            if unsent := list(filter(self._is_unsent, stored)):
                is_remnant = self._is_remnant(step, unsent[0], steps)
                yield from unsent if is_remnant else filterfalse(self._successors.are_missing, unsent)

    def _is_remnant(self, step: Step, tombstone: Record, steps: list[Step]) -> bool:
        """Return whether the bucket has a part of a deleted step, and a whole one with more files."""
        if step.files or not all(map(self._holders.is_ours_to_write, step.ended)):
            return False  # The user has kept some of it, or another writer may be uploading the rest.
        has = self._successors.has_content
        if self._steps.is_whole(tombstone, has):
            return False
        count = sum(map(has, step.ended))
        stored = ([*filter(has, other.files), *filter(has, other.ended)] for other in steps)
        return any(len(files) > count and self._steps.is_whole(files[0], has) for files in stored)

    def _is_unsent(self, record: Record) -> bool:
        """Return whether a record is free to join a turn."""
        return self._is_due(record) and self._held.is_missing(record) and not self._has_turn(record.key.hash)
