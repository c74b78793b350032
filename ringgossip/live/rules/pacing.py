"""Decide how often a shared database is read for a new version.

A snapshot is cheap if the peer has followed which pages changed, and reads only those. Otherwise it takes a
*pass* over the whole file. A database that changes all the time would keep the disk busy with passes, so each
pass incurs a cooldown of nine times its duration.

Part of a cooldown can be deferred, so that a brief stall of the disk does not delay new rows for ten times
its length. A pass of 2 s incurs 18 s: the next pass may start after about 3 s, and the other 15 s stay owed.
"""

import math

SHARE_OF_TIME = 0.1  # Passes over one database occupy a core or the disk for at most 10 % of the time.
# A cooldown of up to this many seconds is taken at once; the excess is spread over later passes.
_SHORT_COOLDOWN = 2.5
_INSTALMENTS = 50  # Each cooldown is extended by 1/50 of the total cooldown that is still outstanding.
MAX_DEFERRED = 60.0  # maximum deferred cooldown, in seconds


class SnapshotPacer:
    """Limits passes over one database to a tenth of the time in the long run.

    A cheap snapshot never waits for the cooldown of a pass, but only the store knows whether the next one
    will be cheap. So the caller starts an attempt when `allowed`, and gives the store the result of
    `may_pass`. It then reports the outcome by calling `followed`, `passed` or `refused`.
    """

    __slots__ = ("_free_pass_at", "_is_early", "_may_go_early", "_pass_due", "_rested_at", "_was_long", "due")

    def __init__(self) -> None:
        self.due = -math.inf  # when the next attempt may start
        self._pass_due = -math.inf  # when the next pass may start
        self._rested_at = -math.inf  # when all cooldowns would have ended, had none been deferred
        self._free_pass_at = -math.inf  # when a long pass may next have its cooldown waived
        self._was_long = False  # The last snapshot was a pass with a cooldown above `MAX_DEFERRED`.
        self._may_go_early = False  # The last pass failed, and had not itself started early.
        self._is_early = False  # `came_to_rest` has let the next pass start before the cooldown is over.

    def allowed(self, now: float) -> bool:
        """Return whether an attempt may start."""
        return now >= self.due

    def may_pass(self, now: float) -> bool:
        """Return whether an attempt that starts now may read the whole database."""
        return now >= self._pass_due

    def refused(self) -> None:
        """Note that the next version needs a pass, and postpone the next attempt until one is allowed."""
        self.due = self._pass_due

    def came_to_rest(self, now: float) -> None:
        """Note that the writer has paused. If the last pass failed, allow another at once.

        A write can invalidate a running pass, so a pause is the best time to retry. The skipped cooldown is
        added to that of the new pass.
        """
        if self._may_go_early and now < self._pass_due:
            self._is_early = True
            self.due = self._pass_due = now

    def followed(self, now: float, seconds: float) -> None:
        """Note that a snapshot of only the changes ended `now` and took `seconds`."""
        self._was_long = False
        # One helper process takes the snapshots of all databases, so leave it time for the others.
        self.due = now + min(seconds, _SHORT_COOLDOWN)

    def passed(self, now: float, seconds: float, *, failed: bool = False) -> None:
        """Note that a pass, or a `failed` attempt at one, ended `now` and cost `seconds`.

        This sets when the next pass may start. A short cooldown is taken at once. Of a longer one, up to
        `MAX_DEFERRED` seconds are spread over later passes.
        """
        cooldown = seconds / SHARE_OF_TIME - seconds
        is_long = cooldown > MAX_DEFERRED
        is_waived = is_long and not failed and not self._was_long and now >= self._free_pass_at
        if is_waived:
            # An isolated long pass is normal: the first one, or one after the peer lost track of the changed
            # pages. If the peer then needs one more, new rows must not wait for minutes.
            self._free_pass_at = now + cooldown
        else:
            self._rested_at = max(self._rested_at, now - seconds) + seconds + cooldown
        self._was_long = is_long
        self._may_go_early = failed and not self._is_early
        self._is_early = False
        owed = self._rested_at - now
        instalment = min(owed, _SHORT_COOLDOWN + owed / _INSTALMENTS)
        not_deferrable = owed - MAX_DEFERRED
        self._pass_due = now + max(instalment, not_deferrable)
