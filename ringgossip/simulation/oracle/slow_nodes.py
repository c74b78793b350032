"""The guarantee for downloads: of those that an expiry by count interrupts, one must complete."""

from ringgossip.config.settings import RetentionRule
from ringgossip.content.record import Record
from ringgossip.filters import Globs
from ringgossip.simulation.oracle.ledger import Machine, matching
from ringgossip.simulation.oracle.safety import Oracle, Violation, label

_PROGRESS_SECONDS = 5.0  # A download that began a chunk this recently is progressing.


class Downloads:
    """The downloads of one run of one peer."""

    def __init__(self, oracle: Oracle, name: str) -> None:
        self._oracle = oracle
        self._name = name
        self._under_way: dict[Record, float] = {}  # -> when its last chunk began to arrive
        self._owed: dict[Globs, tuple[float, set[Record]]] = {}  # series -> since when, and one of which

    def note(self, record: Record, last_chunk_at: float = 0.0) -> None:
        """Note that a download has begun, or progresses."""
        self._under_way[record] = last_chunk_at

    def ended(self, record: Record, *, completed: bool) -> None:
        """Judge the end of a download. The oracle must have observed the present state."""
        ledger, here = self._oracle.ledger, self._oracle.machines[self._name]
        was_progressing = self._under_way.pop(record, 0.0) >= ledger.now - _PROGRESS_SECONDS
        if (series := ledger.version_of[record].series) is None:
            return
        members = {one for one in self._under_way if matching([series], one.key)}
        since, owed = self._owed.pop(series.match, (ledger.now, members | {record}))
        is_undisturbed = since >= self._oracle.disturbed_at + _PROGRESS_SECONDS
        if completed or not is_undisturbed or not self._was_needed(here, record, series):
            return
        if owed == {record} and was_progressing:
            fault = "expiry cancelled every download of a series"
            raise Violation("slow_served", fault, f"{self._name} gave up {label(record)}")
        if owed - {record}:
            self._owed[series.match] = since, owed - {record}

    def _was_needed(self, here: Machine, record: Record, series: RetentionRule) -> bool:
        """Return whether only an expiry by count ended a version, and the node has nothing as good."""
        ledger = self._oracle.ledger
        if here.state(record) != "expired" or ledger.may_be_aged(record) or not here.wants_all(record.kind):
            return False
        if not all(one.withdrawn for one in ledger.since(record) if one != record):
            return False
        position = ledger.version_of[record].position - ledger.slack
        members = (one for one in here.held if matching([series], one.key))
        return all(here.state(one) and ledger.version_of[one].position < position for one in members)
