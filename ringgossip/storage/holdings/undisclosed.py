"""The backup copies on a volume whose paths this peer has never handed out.

A lease there does not see the readers on other machines. But those have no reason to open a file of which
they were never told, so such a copy may be updated in place without `disk: {private: true}`.

A copy counts from its first download until a command, an event or a delivery names its path. The list is a
file in `partial/`. Losing it costs only speed, and a release that does not maintain it deletes it.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Lock

from ringgossip.content.record import ArtifactKey
from ringgossip.storage.files.disk import remove


class UndisclosedCopies:
    """A set of artifacts, which stays empty unless it `is_enabled`. Thread-safe."""

    def __init__(self, path: Path, *, is_enabled: bool) -> None:
        self._path = path
        self.is_enabled = is_enabled
        self.on_change: Callable[[], None] = lambda: None  # has `save` called soon
        self._hashes: set[str] = set()  # of the artifacts' keys
        self._lock = Lock()
        try:
            self._hashes.update(path.read_text("ascii").split() if is_enabled else ())
        except OSError, ValueError:
            self._hashes.clear()
        self._saved = self._hashes.copy()
        if not self._saved:
            self._delete_list()

    def __contains__(self, key: ArtifactKey) -> bool:
        return bool(self._hashes) and key.hash.hex() in self._hashes

    def add(self, key: ArtifactKey) -> None:
        """Note a backup copy that has no file yet."""
        if self.is_enabled:
            with self._lock:
                self._hashes.add(key.hash.hex())
            self.on_change()

    def discard(self, key: ArtifactKey) -> None:
        """Note that a copy's path is about to be handed out, or that the copy is gone.

        The stored list is deleted at once, in case we are killed before `save`. So a listing of many
        artifacts costs one system call, and the next listing none.
        """
        if key in self:
            with self._lock:
                self._hashes.discard(key.hash.hex())
                if key.hash.hex() in self._saved:
                    self._delete_list()
            self.on_change()

    def _delete_list(self) -> None:
        with suppress(OSError):  # `save` then replaces it.
            remove(self._path)
            self._saved = set()

    def save(self) -> None:
        """Store the list if it has changed. Blocks; for one caller at a time."""
        with self._lock:
            hashes = self._hashes.copy()
        if hashes == self._saved:
            return
        temporary = self._path.with_suffix(".tmp")
        with suppress(OSError):  # The next call retries.
            temporary.write_text("\n".join(hashes), "ascii")
            with self._lock:
                if hashes <= self._hashes:
                    temporary.rename(self._path)
                    self._saved = hashes
