"""A node's lag: the age of its oldest unsent change, or of the oldest version that is wanted and late."""

from typing import Final

import trio

from ringgossip._base.text import count_text, seconds_text
from ringgossip.node.unsent import UnsentData
from ringgossip.problems import Problem, problem
from ringgossip.protocol.lateness import Late, Lateness
from ringgossip.runtime.engine import Engine

_MAX_LAG: Final = 60.0  # seconds; a longer lag is a warning
_SLOW_SYNC: Final = 0.05  # seconds; an idle hard disk takes less
_SLOW_DOWNLOAD: Final = 2.0  # seconds; a download that is younger does not show a busy disk
_SPARE_THE_DISK: Final = "if this lasts, reduce the load on that disk, or put `data:` on another"


class NodeLag:
    """Joins `UnsentData` and `Lateness`. It does no I/O."""

    def __init__(self, engine: Engine, unsent: UnsentData) -> None:
        self._me = engine.core.me
        self._query = engine.core.query
        self._sync_seconds = engine.store.sync_seconds
        self._unsent = unsent
        self._lateness = Lateness(self._query.missing_versions)

    def sample(self) -> None:
        """Note which versions are late now. Call it every few seconds."""
        self._lateness.sample(trio.current_time())

    def seconds(self) -> float:
        """Return the lag; 0 if nothing is unsent or late."""
        late = self._lateness.worst(trio.current_time())
        return max(self._unsent.lag(), 0.0 if late is None else late.seconds)

    def problems(self) -> list[Problem]:
        """Return a warning for each direction in which the lag is too long, and a note on a busy disk."""
        return [*self._warnings(), *self._busy_disk()]

    def _busy_disk(self) -> list[Problem]:
        began_by = trio.current_time() - _SLOW_DOWNLOAD
        waiting = [pull for pull in self._query.pulls() if pull.awaits_disk]
        if self._sync_seconds() < _SLOW_SYNC or not any(pull.started_at <= began_by for pull in waiting):
            return []
        downloads = count_text(len(waiting), "download waits", "downloads wait")
        return [problem("disk_busy", f"{downloads} for this node's disk{self._sync_text()}", _SPARE_THE_DISK)]

    def _sync_text(self) -> str:
        return f", where a sync takes {seconds_text(self._sync_seconds())}"

    def _warnings(self) -> list[Problem]:
        found = self._unsent.problems()
        late = self._lateness.worst(trio.current_time())
        if late is None or late.seconds <= _MAX_LAG:
            return found
        if late.missing.peer == self._me:
            return [*found, self._late_here(late)]
        return found or [self._late_there(late)]

    def _late_here(self, late: Late) -> Problem:
        record = late.missing.record
        cause = self._query.why_not_here(record, trio.current_time())
        text = f"{record.key.text} is {seconds_text(late.seconds)} late here: {cause}"
        if self._query.missing_versions.lacks_room(record):
            return problem("lagging", text, "free some space on this disk")
        if self._query.awaits_disk(record.key) and self._sync_seconds() >= _SLOW_SYNC:
            return problem("lagging", text + self._sync_text(), _SPARE_THE_DISK)
        if self._query.timer_lag.is_overloaded:
            return problem("lagging", text, "this peer gets too little CPU time: check the machine's load")
        return problem(
            "lagging", text, "if this lasts, check `ringgossip transfers`, the link and `bandwidth:`"
        )

    def _late_there(self, late: Late) -> Problem:
        key = late.missing.record.key
        node = self._query.name_of(late.missing.peer)
        text = f"{key.text} is {seconds_text(late.seconds)} late on {node}, which wants it"
        if not any(member.is_live and member.peer == late.missing.peer for member in self._query.members()):
            return problem(
                "lagging",
                f"{text}: it is stopped or unreachable",
                f"start the peer on {node}, or another node that wants {key.kind}",
            )
        is_pulled = any(self._query.is_pulled(record.root) for record in self._query.claimed_versions(key))
        cause = "it is still being sent" if is_pulled else "no node is downloading it from here"
        return problem("lagging", f"{text}: {cause}", f"`ringgossip status` on {node} says more")
