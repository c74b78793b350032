"""Recognise the files of a mirror that keep changing without being part of a checkpoint.

A mirror takes a save for finished once nothing has changed for the settle time. Two kinds of file would
prevent that for ever, so they do not count:

- A log has no checkpoint format, has only grown, and has stayed open or kept growing for the settle time.
- A *restless* file, such as a heartbeat, is rewritten again and again without being sent as part of a save.

Both are known by what happens to them, and not by their names.
"""

import math
from dataclasses import dataclass
from typing import Final

from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.kinds import KINDS

_MAX_LOG_RATE: Final = 1e6  # bytes per second. A checkpoint in an unknown format grows faster.
_APPENDS: Final = 3  # A log is reopened for each line; a checkpoint may pause once or twice.
# Seconds for which a rewritten file must grow to count as a log. Most such files are overwritten checkpoints.
_AFTER_REWRITE: Final = 60.0
_REWRITES: Final = 4  # A program may write a file such as `latest` two or three times in one save.


@dataclass(slots=True)
class ChangeHistory:
    """What has happened to one file since it was found."""

    first: Signature  # its size, times and inode at `grows_since`
    grows_since: float
    changed_at: float = -math.inf
    was_rewritten: bool = False
    appends: int = 0
    rewrites: int = 0  # since it was last sent, or was unchanged for the settle time
    rewritten_since: float = math.inf
    is_log: bool = False
    is_restless: bool = False

    def changed(self, old: Signature, new: Signature, now: float, settle: float, *, was_closed: bool) -> None:
        """Count a change from `old` to `new` as an append or a rewrite, and update `is_restless`.

        A pause of `settle` seconds resets both counts. A rewrite is counted only if `was_closed`: as far as
        we know, no writer had the old state open.
        """
        if now - self.changed_at >= settle:
            self.rewrites = 0
            self.is_restless = False
            # A file that each save overwrites with a longer one seems to grow too, but only now and then.
            self.first, self.grows_since, self.appends = old, now, 0
        self.changed_at = now
        if new.has_grown_from(old):
            self.appends += 1
            return
        self.first, self.grows_since, self.appends = new, now, 0
        self.was_rewritten, self.is_log = True, False
        if was_closed:
            self.rewritten_since = self.rewritten_since if self.rewrites else now
            self.rewrites += 1
            self.is_restless |= self.rewrites >= _REWRITES and now >= self.rewritten_since + settle

    def looks_like_a_log(self, current: Signature, now: float, share: ShareFolder, *, is_open: bool) -> bool:
        """Return whether the file has only grown, slowly and for long enough, and is still in use.

        In use means open for writing, or appended to several times. The caller checks that the file has no
        checkpoint format.
        """
        age = now - self.grows_since
        # For a kind whose files are published while they grow, the store itself detects a rewrite. Neither
        # the longer wait nor the limit on growth is needed then.
        store_checks = KINDS[share.kind].appends
        settle = max(share.settle_seconds, _AFTER_REWRITE if self.was_rewritten and not store_checks else 0.0)
        is_slow = store_checks or current.size - self.first.size <= _MAX_LOG_RATE * age
        is_in_use = is_open or (self.appends >= _APPENDS and self.changed_at >= self.grows_since + settle)
        return age >= settle and is_slow and is_in_use
