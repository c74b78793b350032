"""Decide which files that were written in place with their old bytes belong to a save.

Such a write looks like a `touch`, which takes no name back from another trainer (`Seen.is_overwritten`).
But trainer A also writes `config.json` and its tokenizer that way when it takes over from trainer B again.
Unless they are published once more, readers get A's new weights beside B's configuration. So such a file is
a *companion* of this node's new weights, and counts as saved, in two cases:

- It was written at about the same time as those weights, whatever it is.
- It is no checkpoint, and was written earlier, as at the start of a run. That does not hold if an old
  checkpoint was touched then or later: that stays the other trainer's, and this file may describe it.

Within one save of a mirror, `SaveStatements` finds the companions first, so that readers wait for them.
"""

import math
from collections import defaultdict
from collections.abc import Callable
from typing import Final, NamedTuple

from ringgossip.config import ShareFolder
from ringgossip.content.kinds.models import has_checkpoint_suffix
from ringgossip.content.record import Record
from ringgossip.protocol.catalog.drafts import takes_name_back

_SAVE_SECONDS: Final = 30.0  # the longest pause between the files of one save; an estimate


class _Weights(NamedTuple):
    """A file with new content, and the times at which scans found it changing."""

    record: Record
    first_changed: float
    last_changed: float

    def was_saved_around(self, time: float) -> bool:
        return self.first_changed - _SAVE_SECONDS <= time <= self.last_changed + _SAVE_SECONDS


class _Rewrite(NamedTuple):
    written_at: float
    is_outranked: bool  # Readers get other bytes under its name. Otherwise it needs no new version.


class Companions:
    """The companions in all `share:` entries of one kind: weights and texts may have an entry each."""

    def __init__(self) -> None:
        self.listeners: dict[ShareFolder, Callable[[], None]] = {}  # called when an entry has some to take
        self._last_weights: _Weights | None = None
        self._waiting: dict[tuple[ShareFolder, str], _Rewrite] = {}  # for the next weights
        self._due: defaultdict[ShareFolder, list[str]] = defaultdict(list)

    def on_same_bytes(
        self, share: ShareFolder, name: str, written_at: float, *, ours: Record, counting: Record
    ) -> None:
        """Note a file that was written with the bytes of `ours`. Readers get the version `counting`."""
        rewrite = _Rewrite(written_at, is_outranked=takes_name_back(ours, counting))
        weights = self._last_weights
        if weights is not None and weights.was_saved_around(written_at):
            other_trainer_saved_since = counting.life.published_at > weights.record.life.published_at
            if not other_trainer_saved_since:
                self._add_companion(share, name, rewrite)
                return
        self._waiting[share, name] = rewrite

    def on_new_weights(self, record: Record, first_changed: float, last_changed: float) -> None:
        """Note that this node has published weights, which a program wrote between these times."""
        weights = _Weights(record, first_changed, last_changed)
        self._last_weights = weights
        waiting = self._waiting
        self._waiting = {}

        last_touch = -math.inf  # of a checkpoint that is not of this save
        for (_, name), rewrite in waiting.items():
            if _is_checkpoint(name) and not weights.was_saved_around(rewrite.written_at):
                last_touch = max(last_touch, rewrite.written_at)

        for (share, name), rewrite in waiting.items():
            follows_last_touch = rewrite.written_at > last_touch + _SAVE_SECONDS
            if follows_last_touch or weights.was_saved_around(rewrite.written_at):
                self._add_companion(share, name, rewrite)

    def take(self, share: ShareFolder) -> list[str]:
        """Return the companions in an entry that need a new version, each of them once."""
        return self._due.pop(share, [])

    def _add_companion(self, share: ShareFolder, name: str, rewrite: _Rewrite) -> None:
        if not rewrite.is_outranked:
            return
        self._due[share].append(name)
        if share in self.listeners:
            self.listeners[share]()


def _is_checkpoint(name: str) -> bool:
    return name.endswith("/") or has_checkpoint_suffix(name)
