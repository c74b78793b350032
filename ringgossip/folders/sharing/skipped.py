"""Track the shared files that are not published, for the log and for `status`."""

from collections.abc import Hashable, Mapping
from itertools import islice
from typing import Any

from ringgossip._base.log import log
from ringgossip.problems import Problem, problem
from ringgossip.queues import NO_ROOM

MAX_SKIPPED = 1000  # Most skipped files that are tracked for one `share:` entry.
MAX_LISTED = 100  # Most skipped files that are listed in `status` and in the log.
UNREADABLE_FOLDER = "the folder cannot be read"
# These hold no data and are common, so `status` lists them without a warning.
EMPTY_FOLDER = "it is an empty folder, and travels only inside one that `folders:` selects"
LINKED_FOLDER = "it is a link to a folder that `folders:` of the same entry does not select"
# DuckDB deletes this file when it closes the database. A reader would keep its copy, and fail to replay it.
DUCKDB_WAL = "it is DuckDB's write-ahead log, whose rows are sent once DuckDB has closed the database"


class Skipped:
    """The files that a peer skips in its shared folders. Each is logged once, and listed in `status`.

    Both lists are bounded, because a misconfigured folder can hold millions of files.
    """

    def __init__(self) -> None:
        self._found: dict[Hashable, Mapping[str, str]] = {}  # by `share:`; path -> reason
        self.left_out: dict[Hashable, Mapping[str, str]] = {}  # the same, for what needs no warning
        self._logged: dict[str, str] = {}
        self._more = False  # whether the "more than N files" warning was logged

    def update(self, share: Hashable, found: Mapping[str, str]) -> None:
        """Replace the skipped files (path -> reason) of one `share:`, and log the new ones."""
        if found == self._found.get(share, {}):
            return
        self._found[share] = found
        now = self.files()
        self._logged = {path: why for path, why in self._logged.items() if path in now}
        if not now:
            self._more = False
        for path, why in now.items():
            if self._logged.get(path) == why:
                continue
            if path not in self._logged and len(self._logged) >= MAX_LISTED:
                if not self._more:
                    log.warning(
                        "more than %d shared files are not published: see `ringgossip status`", MAX_LISTED
                    )
                self._more = True
                return
            self._logged[path] = why
            log.warning("%s is not published: %s", path, why)

    def files(self) -> dict[str, str]:
        """Return path -> reason for all currently skipped files."""
        return {path: why for found in self._found.values() for path, why in found.items()}

    def problems(self) -> list[Problem]:
        """Return one problem that names the first skipped file, and counts the others."""
        if not (files := self.files()):
            return []
        path, why = next(iter(files.items()))
        more = f" (and {len(files) - 1} more)" if len(files) > 1 else ""
        remedy = "correct or move the file, or list it in `exclude:` of its share"
        if why.endswith(NO_ROOM):
            remedy = "free some space"
        if why.startswith(UNREADABLE_FOLDER):
            remedy = "create it or make it readable; if it has moved, restart the peer with its new path"
        remedy += "; `ringgossip status` on that node names all" if more else ""
        return [problem("not_published", f"{path}{more} is not published: {why}", remedy)]

    def shape(self) -> dict[str, Any]:
        """Return the `shared` section of `status`: the number of skipped files, and the first few."""
        files = self.files()
        everything = files | {path: why for found in self.left_out.values() for path, why in found.items()}
        listed = [{"path": path, "reason": why} for path, why in islice(everything.items(), MAX_LISTED)]
        return {"skipped": len(files), "files": listed}
