"""The files of a mirror that are artifacts of their own. `folders/sharing/` examines only these."""

import math
import os
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import trio

from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.signature import Signature
from ringgossip._base.tree_names import is_tree_part
from ringgossip.content.record import GROWING, Record
from ringgossip.errors import StoreError
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.folders.sharing.listing import subject_of
from ringgossip.folders.sharing.scans import MANY_FILES, Scan
from ringgossip.folders.sharing.selection import Selection
from ringgossip.protocol.peer.queries import Queries
from ringgossip.trees.sending.watching import Watching

_IDLE_SECONDS = 5.0


class Singles:
    """Which paths go singly. A path stays one until it is deleted, so that its readers keep one ledger."""

    def __init__(self, kind: str, query: Queries) -> None:
        self.paths: set[str] = set()
        self.links: set[str] = set()  # those of them that are symlinks
        self.to_examine: dict[str, None] = {}
        self.is_in_scan = False  # Some of those were taken, and `settling` has yet to learn of them.
        self.handed_at = -math.inf
        self.wake: Callable[[], None] = lambda: None
        self.settling: Settling | None = None  # that of the scans which examine them
        self._kind = kind
        self._query = query
        self._listed: dict[str, Record] = {}
        self._listed_root = b""

    def listed(self) -> dict[str, Record]:
        """Return our listed artifacts of this kind, by path."""
        query = self._query
        if (root := query.added_root(self._kind)) != self._listed_root:
            ours = (record for record in query.authored(query.name).values() if record.kind == self._kind)
            files = (record for record in ours if not (is_tree_part(record.name) or query.unlisted(record)))
            self._listed = {marked_folder(record.name) or record.name: record for record in files}
            self._listed_root = root
        return self._listed

    def finished(self) -> list[Record]:
        """Return those that do not grow, the latest last."""
        records = (record for record in self.listed().values() if GROWING not in record.metadata)
        return sorted(records, key=lambda record: record.attrs.published_at)

    def add(self, path: str, *, is_link: bool = False) -> None:
        self.paths.add(path)
        (self.links.add if is_link else self.links.discard)(path)
        self.examine(path)

    def remove(self, path: str) -> None:
        self.paths.discard(path)
        self.links.discard(path)
        self.examine(path)

    def examine(self, path: str) -> None:
        self.to_examine |= dict.fromkeys((path, subject_of(path)))
        self.handed_at = trio.current_time()
        self.wake()

    def has_unsent(self, since: float, until: float, *, counts_truncated: bool) -> bool:
        """Return whether a finished file that changed between these times has yet to be signed."""
        settling = self.settling
        if settling is None or ((self.to_examine or self.is_in_scan) and since <= self.handed_at <= until):
            return True
        names = [name for name, _ in settling.changes()] + (
            list(settling.refused) if counts_truncated else []
        )
        for seen in (settling.seen[name] for name in names if name not in settling.logs):
            is_unsent = seen.is_truncated if seen.done == seen.signature else not seen.is_growing
            if is_unsent and since <= seen.since < until:
                return True
        return False


class _OnDisk:
    """Answers the questions of `Scanner.examine` from the disk, and not from a listing. Methods block."""

    def __init__(self, top: Path, singles: set[str]) -> None:
        self.top = top
        self._singles = singles

    def is_link(self, path: str) -> bool:
        return os.path.islink(self.top / path)  # noqa: PTH114  never raises

    def is_folder(self, path: str) -> bool:
        return os.path.isdir(self.top / path) and not self.is_link(path)  # noqa: PTH112

    def has_file(self, path: str) -> bool:
        is_single = path in self._singles or subject_of(path) in self._singles
        try:
            (self.top / path).lstat()
        except FileNotFoundError, NotADirectoryError:
            return False
        except OSError:
            return is_single  # The examination reports why.
        return is_single and not self.is_folder(path)

    def is_empty_folder(self, path: str) -> bool:
        is_readable = path in self._singles and self.is_folder(path) and not self.error_of(path)
        return is_readable and not any((self.top / path).iterdir())

    def error_of(self, path: str) -> str:
        try:
            if self.is_folder(path):
                os.scandir(self.top / path).close()
        except OSError as error:
            return str(error.strerror)
        return ""

    def is_open_to(self, selection: Selection, folder: str) -> bool:
        is_real = os.path.realpath(self.top / folder) == str(self.top / folder)
        return is_real and not (folder and selection.ignores_any(folder))


class SingleScans:
    """Takes the place of `PartialScans`: the tree's scanner reports the changes."""

    def __init__(
        self, singles: Singles, watching: Watching, attempts: Attempts, wake: Callable[[], None]
    ) -> None:
        self.events = watching.events
        self._singles = singles
        self._watching = watching
        self._attempts = attempts
        self._demanded = 1
        self._skipped: list[str] = []
        self._had_error = False
        singles.wake = wake
        singles.settling = attempts.settling

    def start(self, nursery: trio.Nursery) -> None:
        """The tree's mirror runs its events."""

    def demand_sweep(self) -> int:
        self._demanded = self._watching.demand_sweep()
        return self._demanded

    def idle_seconds(self) -> float:
        return 0.0 if self._singles.to_examine or self._watching.error else _IDLE_SECONDS

    async def scan(self, *, is_first: bool) -> Scan:
        await self._watching.swept(self._demanded)
        attempts, singles = self._attempts, self._singles
        settling, error = attempts.settling, self._watching.error
        names, singles.to_examine = singles.to_examine, {}
        singles.is_in_scan = bool(names)
        if is_first or error or self._had_error:
            names |= dict.fromkeys([*singles.paths, *settling.seen])
        # A file also depends on its writer, and a symlink on its target.
        undecided = [*settling.to_examine(), *settling.open_names()[:MANY_FILES], *attempts.scanner.vanished]
        names |= dict.fromkeys([*undecided, *self._skipped, *singles.links])
        scan = Scan(
            sweep=self._watching.sweeps_done, error=error if not isinstance(error, StoreError) else None
        )
        self._had_error = error is not None
        scan.found, scan.skipped, scan.gone = await attempts.workers.call(partial(self._examine, names))
        self._skipped = list(scan.skipped)[:MANY_FILES]
        return scan

    def _examine(self, names: Iterable[str]) -> tuple[dict[str, Signature], dict[str, str], list[str]]:
        attempts = self._attempts
        disk = _OnDisk(Path(os.path.realpath(attempts.share.folder)), self._singles.paths)
        return attempts.scanner.examine(disk, names, attempts.settling.seen)
