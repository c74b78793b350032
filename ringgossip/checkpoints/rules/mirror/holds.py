"""Keep the rest of an interrupted save on its machine: rule 3 of `mirror-rules.md`.

A trainer writes `model.pt`, and is killed while it writes `optimizer.pt`. That file is truncated, fails its
format check and is not sent. Sending `model.pt` alone would give readers new weights beside an old optimizer.
So the files that are usually saved with a truncated one are *held* back too.

A model that lacks a shard, or has yet to be renamed (`unfinished_models.py`), is treated like a truncated
file. It also holds what was saved with it into its folder, because a step without it is of no use.

Earlier saves show which files are usual. Names change from save to save, so their shapes are compared.
`expected <= shape` means that `shape` has enough files of each pattern for a complete save.
"""

from collections.abc import Mapping
from itertools import filterfalse
from posixpath import dirname

from ringgossip._base.bounded import put_newest
from ringgossip.checkpoints.rules.mirror.changes import FileChanges
from ringgossip.checkpoints.rules.mirror.expected_files import MAX_PATTERNS, Shape, last_part, total
from ringgossip.checkpoints.rules.mirror.save import Save
from ringgossip.checkpoints.rules.mirror.save_examples import Learner
from ringgossip.checkpoints.rules.mirror.unsent import Unsent
from ringgossip.content.counted import checkpoint_folder
from ringgossip.content.order import pattern_of
from ringgossip.folders.rules.sharing.settling import Settling


class Holds:
    """Finds the files of one mirror that were saved with a truncated one."""

    def __init__(self, settling: Settling, changes: FileChanges, unsent: Unsent, learner: Learner) -> None:
        self._settling = settling
        self._changes = changes
        self._unsent = unsent
        self._learner = learner
        self._expected = learner.expected
        # For each pattern whose partners are unknown: the first save in which such a file was truncated.
        self._first_truncated: dict[str, Save] = {}

    def update(self, now: float) -> None:
        """Note the truncated files of the last scan, and replace `unsent.held` with their partners."""
        held: dict[str, str] = {}
        for truncated in filter(self._unsent.failed_check, self._unsent.saves):
            save = self._unsent.saves[truncated]
            if truncated in save.files:
                self._note_truncated(truncated, save)
                partners = [*self._partners_of(truncated, save), *self._rest_of_step(truncated, save)]
                held |= dict.fromkeys(filterfalse(self._unsent.failed_check, partners), truncated)
        self._unsent.hold(held, now)

    def reasons(self, now: float) -> dict[str, str]:
        """Return name -> reason for the held files, for `status`."""
        flaws = ((name, other, self._flaw_of(other, now)) for name, other in self._unsent.held.items())
        return {name: f"it was saved with {other}, which is {flaw}" for name, other, flaw in flaws if flaw}

    def _flaw_of(self, name: str, now: float) -> str:
        """Return what is wrong with a file that holds others; "" while its writer may still go on."""
        if name in self._settling.unfinished_models:
            return "part of an unfinished model" if self._settling.is_abandoned(name) else ""
        return "truncated" if self._changes.has_settled(self._settling.file(name), now) else ""

    def _rest_of_step(self, name: str, save: Save) -> list[str]:
        """Return the unsent files of a save that are in the step or folder of an unfinished model's file."""
        if name not in self._settling.unfinished_models or name.endswith("/"):
            return []
        unsent = (other for other in save.files if self._unsent.saves.get(other) is save)
        if step := checkpoint_folder(name):
            return [other for other in unsent if other.startswith(step)]
        return [other for other in unsent if dirname(other) == dirname(name) and not other.endswith("/")]

    def _note_truncated(self, name: str, save: Save) -> None:
        """Mark a file of `save` as truncated, and update `_first_truncated` if its partners are unknown."""
        save.truncated.add(name)
        # After a restart, only the published records show what is usual.
        self._learner.catch_up()
        if not self._expected.expected_with(save.files[name]):
            first = self._first_truncated.get(pattern_of(name), save)
            put_newest(self._first_truncated, pattern_of(name), first, MAX_PATTERNS)

    def _partners_of(self, truncated: str, save: Save) -> list[str]:
        """Return the unsent files that a truncated file holds back.

        These are the files of its save that usually come with it. If no earlier save shows which those are,
        it holds all of its save, but only the first time: a file may fail its check in every save, and
        nothing would ever be sent.
        """
        if expected := self._expected.expected_with(save.files[truncated]):
            intact = {name: save.files[name] for name in filterfalse(self._unsent.failed_check, save.files)}
            # There are enough intact files for a whole save, so several saves have run together.
            if expected <= total(intact.values()):
                return self._left_over_before(truncated, intact, expected)
            return self._unsent_beside(truncated, expected)
        pattern = pattern_of(truncated)
        is_first = self._first_truncated[pattern] is save
        partners = self._unsent_beside(truncated, save.shape) if is_first else []
        # A name with a final slash is a folder that is sent as a unit, and is a whole checkpoint. So a
        # truncated `checkpoint-3/` does not hold `checkpoint-2/`.
        return [name for name in partners if not (name.endswith("/") and pattern_of(name) == pattern)]

    def _unsent_beside(self, truncated: str, patterns: Shape) -> list[str]:
        """Return the unsent files with one of these patterns, from every save that includes `truncated`.

        That may be an earlier save too, if the program overwrote that file before the save was sent.
        """
        return [
            name
            for name, save in self._unsent.saves.items()
            if truncated in save.files and not patterns.keys().isdisjoint(save.files.get(name, ()))
        ]

    def _left_over_before(self, truncated: str, intact: Mapping[str, Shape], expected: Shape) -> list[str]:
        """Return a truncated file's partners among the `intact` files of several saves taken for one.

        A program saves step 2, is killed while it writes `optimizer-3`, restarts and saves step 4, all with
        no long pause. Steps 2 and 4 must be sent. Only `model-3`, written just before the kill, must stay.
        """
        modified = self._settling.modified
        in_folder = (name for name in intact if name in self._changes.states)
        older = [name for name in in_folder if modified(name) <= modified(truncated)]
        # Divide them into saves of the usual shape, and take the last if it is incomplete. Of `model-2`,
        # `optimizer-2` and `model-3`, that is `model-3`.
        left_over = last_part({name: intact[name] for name in sorted(older, key=modified)}, expected)
        # Hold it only if the other files make a whole save without it. Otherwise it is part of the only whole
        # save here, which must be sent.
        others = total(shape for name, shape in intact.items() if name not in left_over)
        return [name for name in left_over if name in self._unsent.saves] if expected <= others else []
