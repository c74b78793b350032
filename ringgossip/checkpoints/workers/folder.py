"""A delivery folder as workers see it: which checkpoint it shows, and those that its inbox has missed."""

from functools import cached_property

import trio

from ringgossip.checkpoints.rules.shown import ShownCheckpoints
from ringgossip.checkpoints.workers.missed import MissedCheckpoints
from ringgossip.folders.delivery.destination import Destination


class WorkerFolder(Destination):
    """The deliveries into one folder, which may have checkpoints."""

    @cached_property
    def checkpoints(self) -> ShownCheckpoints:
        return ShownCheckpoints(self.planner)

    def _start_tasks(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(MissedCheckpoints(self._engine, self.planner).run)
