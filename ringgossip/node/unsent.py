"""This node's own data that no other node has yet: unpublished changes in shared folders, unsent versions.

The age of the oldest such change is the node's lag.
"""

from collections.abc import Iterator
from math import inf
from typing import Final, NamedTuple

import trio

from ringgossip._base.batch_text import explain_advice
from ringgossip._base.text import names_text, seconds_text
from ringgossip.content.record import ArtifactKey
from ringgossip.folders.sharing.watcher import SharedFolder
from ringgossip.kinds import KINDS
from ringgossip.node.shares import Shares
from ringgossip.problems import Problem, problem
from ringgossip.runtime.engine import Engine

_MAX_LAG: Final = 60.0  # seconds; a longer lag is a warning
_USUAL_DELAY: Final = 10.0  # seconds within which a running job's next version is published


class _Change(NamedTuple):
    since: float
    kind: str
    name: str  # of a file in `folder`; without one, of an artifact
    folder: SharedFolder | None


def _is_flushed(change: _Change) -> bool:
    settling = None if change.folder is None else change.folder.settling
    return settling is not None and change.name in settling.seen and settling.is_flushed(change.name)


class UnsentData:
    """Reads the core and the shared folders. It does no I/O."""

    def __init__(self, engine: Engine, shares: Shares) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._shares = shares

    def _changes(self) -> Iterator[_Change]:
        for key, since in self._query.unsent_since().items():
            yield _Change(since, key.kind, key.name, None)
        for folder in self._shares.observed():
            for name, since in folder.settling.changes():
                yield _Change(since, folder.share.kind, name, folder)
            names, _, since = folder.tree_changes()
            yield from (_Change(since, folder.share.kind, name, folder) for name in names)

    def _key(self, change: _Change) -> ArtifactKey:
        return ArtifactKey(change.kind, self._engine.core.name, change.name)

    def _label(self, change: _Change) -> str:
        return str(change.folder.share.folder / change.name) if change.folder else self._key(change).text

    def names(self) -> list[str]:
        """Return the unsent artifacts, and the paths of the files with unpublished changes."""
        return sorted(self._label(change) for change in self._changes() if not _is_flushed(change))

    def unpublished(self) -> int:
        """Return how many shared files are queued, refused, held or unreadable."""
        count = 0
        for folder in self._shares.observed():
            settling = folder.settling
            kept = {*settling.refused, *settling.held, *settling.unfinished, *folder.unreadable_files()}
            count += len(kept.union(self._queued(folder))) + folder.tree_changes()[1]
        return count

    def has_queue(self) -> bool:
        """Return whether any of the `unpublished` files is going to be published without the user's help."""
        return any(
            any(self._queued(folder)) or folder.tree_changes()[1] for folder in self._shares.observed()
        )

    def _queued(self, folder: SharedFolder) -> Iterator[str]:
        """Yield the files that are new, or have a change that is overdue.

        A running job nearly always has a game that is a moment old. With those, the count would never be 0.
        """
        overdue, seen = trio.current_time() - _USUAL_DELAY, folder.settling.seen
        return (
            name for name, since in folder.settling.changes() if seen[name].done is None or since < overdue
        )

    def is_scanning(self) -> bool:
        """Return whether a shared folder awaits its first scan, so that `unpublished` is too low."""
        if not self._shares.started.is_set():
            return bool(self._engine.config.share)
        return any(folder.settling.scanned_at == -inf for folder in self._shares.observed())

    def lag(self) -> float:
        """Return the age of the oldest change in seconds; 0 if there is none."""
        now = trio.current_time()
        return now - min((change.since for change in self._changes()), default=now)

    def problems(self) -> list[Problem]:
        """Return what delays our changes."""
        return [*self._lagging(), *self._not_followed(), *self._copied_whole()]

    def _copied_whole(self) -> Iterator[Problem]:
        for (cause, remedy), names in self._engine.store.whole_copies.by_reason().items():
            text = f"{names_text(names)}: each version is copied whole, because {cause}"
            yield problem("copied_whole", text, remedy)

    def _not_followed(self) -> Iterator[Problem]:
        """Yield a note for each reason why large databases are read in full."""
        snapshots = self._engine.store.snapshots
        paths: dict[tuple[str, str], list[str]] = {}
        for path in snapshots.not_followed():
            if reason := snapshots.why_slow(path):
                paths.setdefault(reason, []).append(str(path))
        for (cause, remedy), names in paths.items():
            yield problem("not_followed", f"{names_text(names)}: {cause}", remedy)

    def _lagging(self) -> list[Problem]:
        """Return a warning, with the cause for the oldest change, if the lag is too long."""
        now = trio.current_time()
        oldest = min(self._changes(), key=lambda change: change.since, default=None)
        if oldest is None or now - oldest.since <= _MAX_LAG:
            return []
        cause, remedy = self._why(oldest)
        text = f"{self._label(oldest)} is {seconds_text(now - oldest.since)} ahead of all other nodes"
        return [problem("lagging", f"{text}: {cause}", remedy)]

    def _why(self, change: _Change) -> tuple[str, str]:
        """Return the cause of a change's delay, and the remedy."""
        if not self._query.has_receiver(change.kind):
            return (
                f"no living member or bucket takes {change.kind}",
                "start a node that does, or add a bucket",
            )
        if (folder := change.folder) is None:
            key = self._key(change)
            if any(self._query.is_pulled(record.root) for record in self._query.claimed_versions(key)):
                return "it is still being sent", "if this lasts, check the link and `bandwidth:`"
            return "no node is downloading it", explain_advice(key.text)
        seen = folder.settling.seen[change.name]
        if slow := self._engine.store.snapshots.why_slow(folder.share.folder / change.name):
            return slow
        if seen.failure:
            return seen.failure, "its publication is retried"
        if not seen.busy and trio.current_time() < seen.done_at + self._engine.config.min_interval_seconds:
            return "its next version is not due yet", "lower `min_interval_seconds`"
        pacer = folder.settling.pacers.get(change.name)
        if not seen.busy and pacer is not None and not pacer.may_pass(trio.current_time()):
            return "its next version needs another pass over the whole file", "that starts after a cooldown"
        if seen.busy or KINDS[change.kind].has_games:
            return "reading it takes long", "if this lasts, check the load on its disk"
        return "it does not count as finished", "rename it into place, or lower `settle_seconds`"
