"""One peer's state machines for checkpoints, as the core sees them (`protocol/interfaces/checkpoints.py`).

The core passes each event about records and copies in one call. Its rules also query some of the machines.
"""

from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any, cast

from ringgossip.checkpoints.rules.catalog.positions import Positions
from ringgossip.checkpoints.rules.catalog.recent import Checkpoints
from ringgossip.checkpoints.rules.catalog.run import checkpoints_to_json, readers_to_json
from ringgossip.checkpoints.rules.catalog.series import Series
from ringgossip.checkpoints.rules.copies.expired_downloads import ExpiredDownloads
from ringgossip.checkpoints.rules.copies.last_checkpoint import LastCheckpoints
from ringgossip.checkpoints.rules.copies.undo_copies import UndoCopies
from ringgossip.content.record import Record
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Out
from ringgossip.protocol.peer.queries import Queries
from ringgossip.protocol.replicas.history.trash import Trash
from ringgossip.protocol.replicas.removal.guard import Guard
from ringgossip.protocol.status.reports import Reader


class CheckpointMachines:
    """Constructs and connects them."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.series = Series(context.catalog)
        self.positions = Positions(name=context.name, catalog=context.catalog, series=self.series)
        self.recent = Checkpoints(context)
        self.last = LastCheckpoints(context)
        self._last_backups = LastCheckpoints(context, needs_skipped=True)
        self.expired_downloads = ExpiredDownloads(
            context.catalog, context.transfer, self.last, self._last_backups, context.placement.save_of
        )
        # These events concern only one of them.
        self.on_artifact_ended = self.expired_downloads.on_artifact_ended
        self.on_record_archived = self.series.on_record_archived
        self.on_downloaded = self.recent.on_downloaded

    def build_undo(self, guard: Guard, trash: Trash) -> UndoCopies:
        """Construct the machine that needs the guard, which in turn needs `last`."""
        self._undo = UndoCopies(self._context, guard=guard, trash=trash, last_backups=self._last_backups)
        return self._undo

    def on_record_admitted(self, record: Record, before: Record | None) -> Out:
        """Index a record that has entered the catalog, where it has replaced `before`."""
        out = self.series.on_record_admitted(record)
        self.recent.on_record_admitted(record, before)
        if before is not None:
            out += self._undo.forget(record.key)
        return out

    def on_copy_added(self, newest_here: Record, now: float) -> None:
        """Handle a new copy, given its artifact's visible version."""
        if newest_here.attrs.undoable:
            self._undo.schedule_check(now)  # The file that this save replaced may now be an undo copy.

    def run_to_json(
        self, readers: Mapping[str, Sequence[Reader]], living: set[str], wall: float
    ) -> dict[str, list[dict[str, Any]]]:
        """Return the sections `checkpoints` and `readers`, given the readers of each node."""
        return {
            "checkpoints": checkpoints_to_json(self.recent, list(chain(*readers.values())), living, wall),
            "readers": readers_to_json(readers, wall),
        }


def recent_checkpoints(query: Queries) -> Checkpoints:
    """Return a peer's index of recent checkpoints, which its core holds but does not use."""
    return cast("CheckpointMachines", query.checkpoints).recent
