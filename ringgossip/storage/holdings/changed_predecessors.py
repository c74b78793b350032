"""The files of replaced machines that a program has changed, and that await their repair at their paths.

A second path (`folders/delivery/replaced.py`) is a symlink to `NAME@N`. An exporter opens it, and migrates
its schema. If that file moved to damaged/ at once, its games would leave the user's folder, and on their only
holder they would never return. So it stays, as a changed replica does (`damage.py`).
"""

from threading import Lock

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.storage.files.places import Place


class ChangedPredecessors:
    """A table of such files, by the version that each was. Thread-safe, and does no I/O."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._places: dict[Record, Place] = {}

    def add(self, record: Record, place: Place) -> None:
        with self._lock:
            self._places[record] = place

    def discard(self, record: Record) -> None:
        with self._lock:
            self._places.pop(record, None)

    def all(self) -> dict[Record, Place]:
        with self._lock:
            return self._places.copy()

    def of(self, key: ArtifactKey) -> dict[Record, Place]:
        """Return those of one artifact."""
        return {record: place for record, place in self.all().items() if record.key == key}
