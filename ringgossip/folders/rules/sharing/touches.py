"""Distinguish a `touch` from a write of the same bytes, which takes a name back from another trainer.

Trainer A copies its `config.json` over the same bytes, and then touches it so that a server reloads it. Or a
job touches A's old model against a purge, and a server reads it at once. A file's times show only the last
access, so they mislead in both cases (`folders/sharing/touches.py`). File events show all of them:

| events since the last scan | the change is |
|---|---|
| a write, whatever else | a write |
| only new attributes | a touch |
| none, or some were lost | what the times suggest |
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

_MAX_PATHS: Final = 1 << 16  # noted between two scans, for example while a file server hangs


@dataclass(slots=True)
class _Events:
    """The paths that events have named between two scans."""

    written: set[str] = field(default_factory=set)
    with_new_attributes: set[str] = field(default_factory=set)
    has_gaps: bool = False


class ChangedNames(NamedTuple):
    """Names of files, and of whole folders such as `step-5/`."""

    touched: set[str]  # All that has changed in them was a touch.
    written: set[str]  # An event has shown a write, even if their times have not changed.


class Touches:
    """The recent events of one shared folder. Paths are relative to it."""

    def __init__(self) -> None:
        self._events = _Events()
        # An event may come just after a scan has examined its file, so each counts for two scans.
        self._earlier = _Events()

    def on_write(self, path: str) -> None:
        """Note that a file was written or truncated."""
        self._add(self._events.written, path)

    def on_new_attributes(self, path: str) -> None:
        """Note that a file's times, permissions or owner were set."""
        self._add(self._events.with_new_attributes, path)

    def on_events_lost(self) -> None:
        """Note that a write may have gone unreported."""
        self._events.has_gaps = True

    def _add(self, paths: set[str], path: str) -> None:
        if len(paths) < _MAX_PATHS:
            paths.add(path)
        else:
            self.on_events_lost()

    def on_scan(self, new_mtimes: Mapping[str, Mapping[str, bool]]) -> ChangedNames:
        """Classify what a scan has found, once the events until its end are noted.

        `new_mtimes` has each changed name's files with a new mtime, and whether their times suggest a touch.
        """
        written = self._earlier.written | self._events.written
        with_new_attributes = self._earlier.with_new_attributes | self._events.with_new_attributes
        if self._earlier.has_gaps or self._events.has_gaps:
            with_new_attributes = set()
        self._earlier = self._events
        self._events = _Events()

        def is_touch(path: str, looks_touched: bool) -> bool:
            return path not in written and (path in with_new_attributes or looks_touched)

        touched = {name for name, files in new_mtimes.items() if all(map(is_touch, files, files.values()))}
        return ChangedNames(touched, {name for path in written for name in _names_with(path)})


def _names_with(path: str) -> Iterator[str]:
    """Yield the names under which a file may be published: its own, and those of the folders above it."""
    yield path
    while "/" in path:
        path = path.rpartition("/")[0]
        yield f"{path}/"
