"""Keep our status report's rows on the checkpoints that this node's folders show."""

import time
from collections.abc import Callable
from typing import Final

import trio

from ringgossip._base.text import printable
from ringgossip.checkpoints.rules.catalog.run import HISTORY_STEP
from ringgossip.checkpoints.rules.machines import recent_checkpoints
from ringgossip.checkpoints.rules.shown import Standing
from ringgossip.checkpoints.workers.folder import WorkerFolder
from ringgossip.events import ArtifactAnnounced, ArtifactDelivered, ArtifactExpired, Event
from ringgossip.protocol.status.reports import Reader
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.tasks import first_result
from ringgossip.wire.messages import HISTORY_POINTS

_MIN_PAUSE: Final = 0.5
_MAX_SHARE: Final = 0.01  # of one core


class Readers:
    """A report is made at any moment, so these rows follow each save. It does no I/O."""

    def __init__(
        self, engine: Engine, getting: Callable[[str], list[WorkerFolder]], delivers: Callable[[], bool]
    ) -> None:
        """`getting` returns the folders into which a kind is delivered, and `delivers` whether any is."""
        self._delivers = delivers
        self._engine = engine
        self._query = engine.core.query
        self._recent = recent_checkpoints(self._query)
        self._getting = getting
        self._peaks: dict[tuple[str, str], dict[int, int]] = {}  # (kind, folder) -> step of time -> seconds
        self._changed = trio.Event()
        engine.events.subscribe(self._hear)

    def _hear(self, event: Event) -> None:
        if not isinstance(event, ArtifactAnnounced | ArtifactDelivered | ArtifactExpired):
            return
        if self._delivers() and event.artifact.partition("/")[0] in self._recent.kinds():
            self._changed.set()

    async def run(self) -> None:
        """Refresh the rows after each change, and for as long as a folder is behind."""
        while True:
            self._changed = trio.Event()
            # No event says that a deleted checkpoint has left a folder, but that ends a batch too.
            changes = [self._changed, *(folder.batch_ended for _, folder in self._folders())]
            began = time.thread_time()
            is_behind = any(row.saves_behind for row in self.refresh())
            await trio.sleep(max(_MIN_PAUSE, (time.thread_time() - began) / _MAX_SHARE))
            if not is_behind:
                await first_result(*(change.wait for change in changes))

    def refresh(self) -> list[Reader]:
        """Give the core a row for each folder and kind with checkpoints, and return those."""
        rows = []
        for kind, folder in self._folders():
            standing = folder.checkpoints.standing(kind)
            if standing.shown is not None or standing.saves_behind:
                rows.append(self._row(kind, printable(str(folder.folder.absolute())), standing))
        self._engine.core.report_readers(rows)
        return rows

    def _folders(self) -> list[tuple[str, WorkerFolder]]:
        """Return each kind that has checkpoints, with each folder that gets it."""
        delivered = {rule.kind for rule in self._engine.config.deliver}
        kinds = filter(delivered.__contains__, self._recent.kinds())
        return [(kind, folder) for kind in kinds for folder in self._getting(kind)]

    def _row(self, kind: str, folder: str, standing: Standing) -> Reader:
        now = trio.current_time()
        shown, saves, since = standing
        seconds = 0.0 if since is None else max(0.0, self._query.wall(now) - since / 1000)
        if shown is None:  # A worker that has just joined is not late for the saves before that.
            seconds = min(seconds, now - self._engine.started_at)
        row = Reader(kind, folder, saves, round(seconds), self._history((kind, folder), round(seconds), now))
        if shown is None:
            return row
        cost_of = self._recent.cost_of
        is_cost_known = cost_of(shown.main) is not None
        return row._replace(
            author=shown.main.origin,
            checkpoint=shown.path or ".",
            version=shown.main.sequence,
            published_at=shown.main.attrs.published_at,
            cost_bytes=sum(cost_of(file) or 0 for file in shown.files) if is_cost_known else None,
        )

    def _history(self, key: tuple[str, str], seconds: int, now: float) -> tuple[int, ...]:
        """Add a sample, and return the greatest of each recent step of time, the newest last."""
        step = int(now // HISTORY_STEP)
        peaks = self._peaks.get(key, {})
        peaks[step] = max(seconds, peaks.get(step, 0))
        steps = range(max(min(peaks), step - HISTORY_POINTS + 1), step + 1)
        self._peaks[key] = {at: peaks.get(at, 0) for at in steps}
        return tuple(self._peaks[key].values())
