"""Reconstruct the saves that a program has made while the peer was down, from the times of their files.

At startup the peer finds `model-5.pt`, `optimizer-5.pt` and `model-6.pt`. Readers must get the first two
together, because they are one save. A running peer sees the pauses between saves, but now it has only the
gaps between mtimes, and the files that earlier saves usually had (`expected_files.py`).
"""

import math
from collections.abc import Mapping
from functools import partial

from ringgossip.checkpoints.rules.mirror.changes import FileChanges, shape_in
from ringgossip.checkpoints.rules.mirror.expected_files import Shape, total
from ringgossip.checkpoints.rules.mirror.save import LONGEST_WAIT, Save, by_quiet_moments
from ringgossip.checkpoints.rules.mirror.save_examples import Learner
from ringgossip.checkpoints.rules.mirror.unsent import Unsent
from ringgossip.folders.rules.sharing.settling import Settling


class EarlierSaves:
    """The saves of one mirror from before the start."""

    def __init__(self, settling: Settling, changes: FileChanges, unsent: Unsent, learner: Learner) -> None:
        self._settling = settling
        self._shape = partial(shape_in, settling.scanner)
        self._settle = settling.share.settle_seconds
        self._changes = changes
        self._unsent = unsent
        self._learner = learner
        self._expected = learner.expected

    def reconstruct(self, names: list[str]) -> None:
        """Group the files that were found at startup into saves, and add the unpublished ones to `unsent`.

        If the peer published some files of a save before it stopped, those go into `Save.sent`.
        """
        seen = self._settling.seen
        if all(seen[name].done is not None for name in names):
            return
        # No save has been observed yet, so learn the usual files from the published records.
        self._learner.read_catalog()
        self._learner.expect_records()  # Read them again later: some may not have arrived yet.
        for together in self._saves_among(names):
            files = {name: self._shape([name]) for name in together if seen[name].done is None}
            sent = {name: Shape() for name in together if name not in files}  # by the last run of the peer
            self._unsent.saves |= dict.fromkeys(files, Save(files=files, sent=sent, is_preexisting=True))

    def _saves_among(self, names: list[str]) -> list[list[str]]:
        """Group files into saves at the gaps between their mtimes, the oldest first.

        A gap splits no save if the files after it are the usual ones that it lacks: a large optimizer state
        may be finished long after its model.
        """
        saves: list[list[str]] = []
        for later in by_quiet_moments({name: self._settling.modified(name) for name in names}, self._settle):
            shape = self._shape(saves[-1] if saves else ())
            lacking = (self._expected.missing_from(shape)).keys()
            patterns = self._shape(later).keys()
            # The later files supply a missing pattern, and repeat none of which the save already has enough.
            supplied, repeated = patterns & lacking, patterns & shape.keys()
            if supplied and repeated <= lacking:
                saves[-1] += later
            else:
                saves.append(later)
        return saves

    def take_over_recent(self, written: Mapping[str, Shape]) -> None:
        """Move unsent files from just before startup into the current save.

        `written` are the files that this scan has found changed. The peer starts after `model-5.pt` was
        written, and then sees `optimizer-5.pt` appear. An mtime does not show how long a write took, so the
        model joins that save if it is less than a minute older. If the peer sees `model-6.pt` instead, the
        repeated pattern shows that a new save has begun.
        """
        modified = self._settling.modified
        # One minute before the newest write, in nanoseconds.
        since = max(map(modified, written), default=math.inf) - LONGEST_WAIT * 1e9
        # A file that was open in the previous scan is being continued, and not written anew.
        begun = total(shape for name, shape in written.items() if name not in self._changes.was_open)
        recent = (
            save
            for name, save in self._unsent.saves.items()
            if save.is_preexisting and modified(name) > since
        )
        for save in list(dict.fromkeys(recent))[::-1]:
            # Merged or not, its files are now sent in the batch of the current save.
            save.is_preexisting = False
            unsent = {
                name: shape for name, shape in save.files.items() if self._unsent.saves.get(name) is save
            }
            if begun.keys().isdisjoint(save.shape):
                self._unsent.current.files = unsent | self._unsent.current.files
                self._unsent.saves |= dict.fromkeys(unsent, self._unsent.current)
                begun += save.shape
