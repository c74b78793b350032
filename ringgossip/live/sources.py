"""Build the readers through which the store publishes live files."""

from ringgossip.live.databases import DatabaseReader
from ringgossip.live.growing import GrowingReader
from ringgossip.live.snapshots.snapshot_store import LiveDatabases
from ringgossip.storage.holdings import Holdings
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
