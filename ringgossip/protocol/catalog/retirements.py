"""Report the artifacts that a retirement has ended, a batch at a time.

An order unlists a node's artifacts at once, for every query. Cancelling their downloads and repairs takes
longer: `retire --gone-for` may end 50,000 with one message, while probes have to be answered.
"""

from ringgossip._base.passes import Worklist
from ringgossip.content.catalog import Catalog, Unlisted
from ringgossip.protocol.core import NEVER, Out, Retired
from ringgossip.protocol.settings import ReplicaSettings


class Retirements:
    """The state machine that emits `Retired` for each artifact of a retired node or token."""

    def __init__(self, catalog: Catalog, timing: ReplicaSettings) -> None:
        self._catalog = catalog
        self._timing = timing
        self._ahead = Worklist[bytes]()
        self._due = -NEVER

    def retired(self, name: str, now: float) -> Out:
        """Handle the order that retires a node or a token."""
        for author in self._catalog.nodes_of(name):
            self._ahead.extend(self._catalog.authored(author))
        return self.wake(now)

    def wake(self, now: float) -> Out:
        """Report the next batch."""
        if now < self.next_wakeup():
            return []
        self._due = now + self._timing.scan_pause
        records = filter(None, map(self._catalog.in_memory, self._ahead.take(self._timing.scan_batch)))
        return [Retired(record) for record in records if self._catalog.unlisted(record) is Unlisted.RETIRED]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due if self._ahead else NEVER
