"""Warn of a shared or delivered folder that does not answer, such as an NFS mount whose server is away.

Each folder has a thread of its own, so the others go on, and its job resumes when the folder does. Meanwhile
a model may be here without reaching its program, and nothing else would report that.
"""

from pathlib import Path

from ringgossip._base.log import log
from ringgossip._base.polling import next_tick
from ringgossip._base.text import seconds_text
from ringgossip.net.thread_pools import ThreadPools
from ringgossip.problems import Problem, problem

STALL_SECONDS = 60.0
CHECK_INTERVAL = 10.0


class StalledFolders:
    """Reads the progress of the folders' threads."""

    def __init__(self, pools: ThreadPools) -> None:
        self._pools = pools

    def problems(self) -> list[Problem]:
        """Return a warning for each folder in which a job has long made no progress."""
        return list(self._stalled().values())

    def _stalled(self) -> dict[Path, Problem]:
        found = {}
        for folder, activity, progress in self._pools.watched:
            seconds = progress.idle_seconds()
            if seconds >= STALL_SECONDS:
                text = f"{activity} {folder.absolute()} has made no progress for {seconds_text(seconds)}"
                remedy = "check its disk or file server; the peer goes on when that answers"
                found[folder.absolute()] = problem("folder_stalled", text, remedy)
        return found

    async def run(self) -> None:
        """Log the beginning and the end of each stall, until cancelled."""
        logged: dict[Path, Problem] = {}
        while True:
            await next_tick(CHECK_INTERVAL)
            stalled = self._stalled()
            for folder in stalled.keys() - logged.keys():
                log.warning("%s", stalled[folder].message)
            for folder in logged.keys() - stalled.keys():
                log.warning("%s answers again", folder)  # The peer's log omits lower levels.
            logged = stalled
