"""Build the parts through which the store publishes live files, and updates their replicas."""

from functools import partial

from ringgossip.live.databases import DatabaseReader
from ringgossip.live.growing import GrowingReader
from ringgossip.live.snapshots.snapshot_store import LiveDatabases
from ringgossip.live.updates.appending import extend, find_prefix, undo_appends
from ringgossip.live.updates.in_place import InPlace, redo_updates
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.incoming.live_updates import LiveUpdates
from ringgossip.storage.layout import Space
from ringgossip.storage.published.live_sources import LiveSources
from ringgossip.storage.published.source_rows import SourceRows
from ringgossip.storage.published.unsigned import Unsigned


def live_sources(
    holdings: Holdings, live: LiveDatabases, rows: SourceRows, unsigned: Unsigned
) -> LiveSources:
    """Return what `Publishing` needs from this package."""
    return LiveSources(
        read_database=DatabaseReader(holdings=holdings, live=live, rows=rows, unsigned=unsigned).read,
        read_growing=GrowingReader(holdings=holdings, live=live, rows=rows, unsigned=unsigned).read,
        is_lines=live.helper.is_lines,
        sync=live.sync,
        settled=live.settled,
    )


def live_updates(holdings: Holdings, space: Space, databases: InPlace) -> LiveUpdates:
    """Return what `Receiving` needs from this package."""

    def recover() -> None:
        undo_appends(holdings)
        redo_updates(holdings)

    return LiveUpdates(
        databases=databases,
        find_prefix=partial(find_prefix, holdings),
        extend=partial(extend, holdings, space=space),
        recover=recover,
    )
