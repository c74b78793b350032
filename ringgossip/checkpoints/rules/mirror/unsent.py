"""The changed files of a mirror that have yet to be sent, each with its save.

If one file of a save is truncated, those that belong with it stay on this machine too (`holds.py`).
"""

import math

from ringgossip.checkpoints.rules.mirror.save import Save
from ringgossip.content.shards import shard_set
from ringgossip.folders.rules.sharing.settling import Settling


class Unsent:
    """The current save of one mirrored folder, its unsent files, and which of those are held."""

    def __init__(self, settling: Settling) -> None:
        self._settling = settling
        self.current = Save()
        self.saves: dict[str, Save] = {}  # by the name of each changed file
        self.held: dict[str, str] = {}  # name -> the truncated file that keeps it on this machine
        self.released_at = -math.inf  # when a file last ceased to be held

    def begin(self, save: Save) -> None:
        """Make `save` the current one, and assign its files to it."""
        self.current = save
        self.saves |= dict.fromkeys(save.files, save)

    def hold(self, held: dict[str, str], now: float) -> None:
        """Replace the held files."""
        if self.held.keys() - held.keys():
            self.released_at = now
        self.held = held

    def is_due(self, name: str) -> bool:
        """Return whether a file is still to be published as it is, and nothing keeps it on this machine."""
        seen = self._settling.seen[name]
        is_kept = name in self.held or name in self._settling.unfinished
        return seen.done != seen.signature and not is_kept

    def awaits_other_shards(self, name: str) -> bool:
        """Return whether a file is a shard of the current save, and waits for the rest of its model."""
        is_current = self.saves.get(name) is self.current
        return is_current and name in self._settling.unfinished and shard_set(name) is not None

    def was_sent(self, name: str) -> bool:
        """Return whether a file was sent: it is published, and has not changed since."""
        seen = self._settling.seen.get(name)
        return seen is not None and seen.done == seen.signature and name not in self._settling.refused

    def was_refused(self, name: str) -> bool:
        """Return whether the publication of a file was refused, and it has not changed since.

        For example, its name conflicts with a published one, or this node lacks the right or a token to
        publish it. The file is retried on its own, so that it does not delay others.
        """
        seen = self._settling.seen[name]
        return name in self._settling.refused and seen.refused == seen.signature

    def failed_check(self, name: str) -> bool:
        """Return whether a file is truncated: it fails its format check, or is an unfinished checkpoint."""
        seen = self._settling.seen.get(name)
        is_refused = seen is not None and seen.failed_check and seen.done == seen.signature
        return is_refused or name in self._settling.unfinished
