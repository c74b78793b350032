"""Remember what each path that `wait --after` has printed stands for, also across restarts.

A worker passes back only a path. A trainer that was rolled back saves `step-6/` a second time, so the path
alone cannot say which weights the worker has. The file is a JSON array, the latest entry last.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from ringgossip._base.bounded import put_newest
from ringgossip._base.replacing import replacing

_MAX_PATHS: Final = 256


class Printed(msgspec.Struct, frozen=True):
    """One result of `wait --after`."""

    path: str  # absolute
    identity: str
    model_path: str  # below the delivery folder
    series: str  # the one that the worker follows
    chosen: str  # the NAME of the call
    origin: str  # of the main file
    name: str
    root: str  # in hex


class PrintedPaths:
    """The latest results for one kind. Methods block, and raise no `OSError`."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._by_path: dict[str, Printed] = {}
        # Without the file, a worker's series is found from its path.
        with suppress(OSError, msgspec.DecodeError):
            entries = msgspec.json.decode(file.read_bytes(), type=list[Printed])
            self._by_path = {entry.path: entry for entry in entries}

    def get(self, path: str) -> Printed | None:
        """Return what a path stands for. Never blocks."""
        return self._by_path.get(path)

    def latest_first(self) -> list[Printed]:
        """Return all entries. Never blocks."""
        return list(self._by_path.values())[::-1]

    def add(self, printed: Printed) -> None:
        """Note a result, which is then the latest."""
        if self.latest_first()[:1] == [printed]:
            return
        put_newest(self._by_path, printed.path, printed, _MAX_PATHS)
        with suppress(OSError):  # On a full disk, the entry lasts until the peer stops.
            self._file.parent.mkdir(parents=True, exist_ok=True)
            with replacing(self._file, sync=False) as temporary:
                temporary.write_bytes(msgspec.json.encode(list(self._by_path.values())))
