"""Give an outbox (`queues/`) the listing, events and patterns that every shared folder has."""

from collections.abc import Callable, Iterable, Mapping
from itertools import islice

from ringgossip.config import ShareFolder
from ringgossip.folders.sharing.scanning import reason
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.folders.sharing.skipped import MAX_SKIPPED, UNREADABLE_FOLDER, Skipped
from ringgossip.folders.sharing.tree import Tree


class OutboxWatch:
    """The `FolderWatch` of one `share:` entry. `queues/host.py` describes each method."""

    def __init__(self, share: ShareFolder, tree: Tree, skipped: Skipped) -> None:
        self._share = share
        self._tree = tree
        self._skipped = skipped
        selection = selection_of(share)
        self._subscription = tree.subscribe(selection)
        self.selects = selection.selects
        self.listen = tree.events.listen_in_order
        self.read_events = tree.events.read

    @property
    def is_listed(self) -> bool:
        return self._tree.sweeps_done > 0

    @property
    def is_sweeping(self) -> bool:
        return self._tree.is_demanded

    def begin_scan(self) -> Callable[[], Iterable[str]]:
        reported = self._tree.events.take()

        def changed_paths() -> Iterable[str]:
            self._tree.update(reported)
            return self._subscription.take()

        return changed_paths

    def demand_sweep(self) -> None:
        self._tree.demand_sweep()

    def report(self, reasons: Mapping[str, str]) -> None:
        first = islice(reasons.items(), MAX_SKIPPED)
        self._skipped.update(self, {str(self._share.folder / path): why for path, why in first})

    def why_unreadable(self, error: OSError | RuntimeError) -> str:
        return f"{UNREADABLE_FOLDER}: {reason(error)}"
