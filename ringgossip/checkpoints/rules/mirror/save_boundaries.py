"""Find the boundaries between saves in a folder whose program saves without a long pause.

Normally a save is over when the folder has been quiet for some seconds, and the mirror then learns its shape.
If a program saves more often, its folder is never quiet, so nothing would ever be learned.

But if the same files are overwritten again and again, or deleted for new ones, the longest pauses are those
between the saves. New names alone show nothing: thirty shards, written three seconds apart, look like thirty
saves. Only a folder that is one artifact is known to be a save of its own. The time that it takes to write a
file is no pause.
"""

import math
from collections import deque
from collections.abc import Container
from itertools import islice
from typing import Final

from ringgossip.checkpoints.rules.mirror.expected_files import Shape, total

_REMEMBERED: Final = 256  # scans that found a change
_BETWEEN_SAVES: Final = 0.7  # A pause of at least this fraction of the longest one separates two saves.

Files = dict[str, Shape]


class SaveBoundaries:
    """The recent writes and pauses of one unsent save, which may turn out to be several saves."""

    def __init__(self) -> None:
        self._changes: deque[tuple[float, Files]] = deque(maxlen=_REMEMBERED)  # each with the pause before it
        self._active_at = -math.inf

    def closed(self, now: float) -> None:
        """Note that a writer has just closed a file, so that the next pause is measured from now."""
        self._active_at = now

    def note(self, written: Files, now: float) -> None:
        """Note the files that a scan has found changed."""
        if written:
            self._changes.append((now - self._active_at, written))
            self._active_at = now

    def forget(self, names: set[str]) -> None:
        """Clear the history if its last change was to one of these names."""
        if self._changes:
            _pause, last_written = self._changes[-1]
            if not names.isdisjoint(last_written):
                self._changes.clear()

    def split(self, present: Container[str]) -> tuple[Shape, Files] | None:
        """Return the shape of a save that has repeated itself, and the files written since; else None.

        The changes are divided at their longest pauses. The two groups before the current one must have the
        same shape, and show that they are separate saves: the second overwrote the first, the first is no
        longer `present` in the folder, or the second consists of new checkpoint folders.
        """
        longest = max((pause for pause, _ in islice(self._changes, 1, None)), default=0.0)
        saves: list[Files] = []
        for pause, written in self._changes:
            if not saves or pause >= _BETWEEN_SAVES * longest > 0:
                saves.append({})
            saves[-1] |= written
        if len(saves) < 3:
            return None
        first, second, current = saves[-3:]
        shape = total(second.values())
        # One file that is rewritten all the time is no save. It may be the heartbeat beside one.
        is_overwritten = len(second) > 1 and not first.keys().isdisjoint(second)
        is_rotated = not any(name in present for name in first)
        # A name with a final slash is a folder that is sent as a unit, such as `checkpoint-5/`.
        are_checkpoints = first.keys().isdisjoint(second) and all(name.endswith("/") for name in second)
        is_repeated = shape == total(first.values()) and (is_overwritten or is_rotated or are_checkpoints)
        return (shape, current) if is_repeated else None
