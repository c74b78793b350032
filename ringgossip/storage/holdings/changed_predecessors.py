"""The files of replaced machines that a program has changed, and that await their repair at their paths.

A leftover (`games/rules/delivery/replaced.py`) is a symlink to `NAME@N`. An exporter opens it, and migrates
its schema. If that file moved to damaged/ at once, its games would leave the user's folder, and on their only
holder they would never return. So it stays, as a changed replica does (`damage.py`).
"""

from threading import Lock

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.storage.files.stored_files import StoredFile


class ChangedPredecessors:
    """A table of such files, by the version that each was. Thread-safe, and does no I/O."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._stored_files: dict[Record, StoredFile] = {}

    def add(self, record: Record, stored: StoredFile) -> None:
        with self._lock:
            self._stored_files[record] = stored

    def discard(self, record: Record) -> None:
        with self._lock:
            self._stored_files.pop(record, None)

    def all(self) -> dict[Record, StoredFile]:
        with self._lock:
            return self._stored_files.copy()

    def of(self, key: ArtifactKey) -> dict[Record, StoredFile]:
        """Return those of one artifact."""
        return {record: stored for record, stored in self.all().items() if record.key == key}
