"""How often a shared database is read."""

SHARE_OF_TIME = 0.1  # Snapshots of one source take at most 10 % of the time.
# A cooldown of up to this many seconds is taken at once; the excess is spread over later snapshots.
_SHORT_COOLDOWN = 2.5
_INSTALMENTS = 50  # Each cooldown is extended by 1/50 of the total cooldown that is still outstanding.
MAX_DEFERRED = 60.0  # maximum deferred cooldown, in seconds
# Once in this many seconds, a snapshot whose cooldown would exceed `MAX_DEFERRED` gets none. That covers the
# first pass over a large database, which would otherwise delay its games by minutes. If quick snapshots
# follow, as after a single miss, the next pass is free as soon as that cooldown would have ended.
_FREE_PASS_SECONDS = 1800.0


class SnapshotPacer:
    """Limits snapshots of one source to a tenth of the time in the long run.

    The cooldown after a slow snapshot is spread over the following ones. Otherwise a brief disk stall would
    delay new games for ten times its length.
    """

    __slots__ = ("_free_pass_at", "_pass_rested_at", "_rested_at", "due")

    def __init__(self) -> None:
        self.due = self._rested_at = self._free_pass_at = self._pass_rested_at = float("-inf")

    def allowed(self, now: float) -> bool:
        """Return whether a snapshot may start."""
        return now >= self.due

    def finished(self, now: float, seconds: float, failed: bool = False) -> None:
        """Note that a snapshot, or a `failed` attempt at one, ended `now` and took `seconds`."""
        cooldown = seconds / SHARE_OF_TIME - seconds
        if not failed and cooldown <= _SHORT_COOLDOWN:
            self._free_pass_at = min(self._free_pass_at, self._pass_rested_at)
        elif not failed and cooldown > MAX_DEFERRED and now >= self._free_pass_at:
            self._free_pass_at, self._pass_rested_at, seconds = now + _FREE_PASS_SECONDS, now + cooldown, 0.0
        self._rested_at = max(self._rested_at, now - seconds) + seconds / SHARE_OF_TIME
        owed = self._rested_at - now
        self.due = now + max(min(owed, _SHORT_COOLDOWN + owed / _INSTALMENTS), owed - MAX_DEFERRED)
