"""Leave the import of a small content to one node of our zone, and download it from there.

The other nodes defer the version until a neighbour confirms a copy. It takes no download slot meanwhile:
otherwise two nodes could fill their slots with versions that each expects from the other.

The wait is short, but it starts only when our own imports of that time are done, because the importer has as
many. A late importer is passed over for the next in line, and after that we use any source.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.download.download_queue import DownloadQueue
from ringgossip.protocol.download.pull import Pull
from ringgossip.protocol.download.zones import SMALL, TRIES, Zones
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.settings import DownloadSettings

_LONGEST: Final = 120.0  # seconds for which our own backlog, or a slow link, can extend a wait


@dataclass(slots=True)
class _Wait:
    importer: PeerId
    since: float
    due: float
    tries: int = 0
    was_busy: bool = False  # at the previous check


class Deferrals:
    """The queued versions that wait for a neighbour."""

    def __init__(
        self,
        *,
        settings: DownloadSettings,
        rules: Rules,
        demand: LocalDemand,
        zones: Zones,
        queue: DownloadQueue,
        pulls: Mapping[bytes, Pull],
        holders: Callable[[Record], Iterable[PeerId]],
    ) -> None:
        self._seconds = settings.zone_wait
        self._rules = rules
        self._demand = demand
        self._zones = zones
        self._queue = queue
        self._pulls = pulls
        self._holders = holders
        self._waits: dict[ArtifactKey, _Wait] = {}  # the earliest `due` first

    def defers(self, record: Record, holders: list[PeerId], now: float) -> bool:
        """Return whether a version that is about to be queued must wait for a neighbour."""
        zones, key = self._zones, record.key
        if not zones.applies(record):
            return False
        if not self._queue.is_deferred(key) and self._queue.get(key) != record:
            self._waits.pop(key, None)
        wait = self._waits.get(key)
        if record.size > SMALL or (wait is not None and wait.tries >= TRIES):
            return False
        if not any(map(self._rules.is_in_other_zone, holders)):
            return False
        if any(zones.is_reliable(peer, record, now) for peer in holders):
            return False
        importer = next(
            (peer for peer in zones.importers(record) if zones.can_import(peer, record, now)), None
        )
        if importer is None or importer == self._rules.me:
            return False
        if wait is None or wait.importer != importer:
            self._waits.pop(key, None)
            self._waits[key] = _Wait(importer, now, now + self._seconds, wait.tries if wait else 0)
        return True

    def importer_of(self, key: ArtifactKey) -> PeerId | None:
        """Return the neighbour that a deferred artifact waits for."""
        wait = self._waits.get(key)
        return wait.importer if wait and self._queue.is_deferred(key) else None

    def take_due(self, now: float) -> list[Record]:
        """Return the versions whose importer has failed; the caller queues them again."""
        failed = []
        while now >= self.next_wakeup():
            key = next(iter(self._waits))
            wait, record = self._waits.pop(key), self._queue.get(key)
            if record is None:
                continue
            self._waits[key], wait.due = wait, now + self._seconds
            if not self._queue.is_deferred(key):
                continue
            if self._zones.can_import(wait.importer, record, now):
                was_busy, wait.was_busy = wait.was_busy, self._is_too_early(record, wait, now)
                if (was_busy or wait.was_busy) and now < wait.since + _LONGEST:
                    continue
                self._zones.pass_over(wait.importer, now)
            wait.tries += 1
            failed.append(record)
        return failed

    def _is_too_early(self, record: Record, wait: _Wait, now: float) -> bool:
        """Return whether we would not have the version yet either, were we its importer."""
        rank, first = self._demand.rank(record), self._queue.first_rank(record.kind)
        if first is not None and first <= rank:
            return True
        ours = (
            pull for pull in self._pulls.values() if pull.record.size <= SMALL and not pull.stall_reported
        )
        of_that_time = wait.since + self._seconds / 2
        if any(pull.rank <= rank and pull.started_at <= of_that_time for pull in ours):
            return True
        rate = self._zones.outside_rate(self._holders(record))
        return bool(rate) and now < wait.since + record.size / rate

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return next(iter(self._waits.values())).due if self._waits else NEVER
