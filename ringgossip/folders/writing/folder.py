"""Put versions into a user's folder and remove them again, without ever destroying a user's file.

This module wires the parts together. Read `ownership.py` for which paths may be written, and `delivery.py`
for the steps of a delivery.
"""

import contextlib
import errno
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.errors import OperationFailed
from ringgossip.folders.writing.adoption import adopt, ledger_file
from ringgossip.folders.writing.backup_files import BackupFiles
from ringgossip.folders.writing.batch import DeliveryBatch
from ringgossip.folders.writing.consumed_paths import ConsumedPaths
from ringgossip.folders.writing.contents import signature_at
from ringgossip.folders.writing.delivery import Delivery
from ringgossip.folders.writing.labels import MissingLabels
from ringgossip.folders.writing.ledger import Ledger
from ringgossip.folders.writing.old_copies import OldCopies
from ringgossip.folders.writing.order import RACED, Order, Unsettled
from ringgossip.folders.writing.ownership import Ownership
from ringgossip.folders.writing.recovery import Recovery
from ringgossip.folders.writing.removing import Remover
from ringgossip.folders.writing.swapping import swap_in
from ringgossip.protocol.catalog.delivered import Content, DeliveredPath
from ringgossip.storage.files.disk import in_step, sync_folder
from ringgossip.storage.files.staging import Staging
from ringgossip.storage.holdings.appended_lines import WrittenReplicas

_OF_A_FOLDER: Final = Signature(0, 0, 0, 1)  # in the entry of an empty folder, which only has to exist


class DeliveryFolder:
    """One `folder:` of `deliver:`. Methods block and raise `OSError` or `OperationFailed`; use one thread."""

    def __init__(
        self,
        *,
        folder: Path,
        data: Path,
        node: str,
        request_room: Callable[[int], bool] = lambda size: False,
        as_delivered: Callable[[Signature], Signature] = lambda found: found,
    ) -> None:
        """`request_room` is `Space.request` of the data folder, and `as_delivered` that of its `Loans`."""
        self._request_room = request_room
        self.folder = folder
        self.ledger = ledger = Ledger(ledger_file(folder, data))
        self._data = data
        self._staging = Staging(folder, ledger_file(folder, data), node)
        self._ownership = Ownership(folder=folder, ledger=ledger)
        self._ownership.as_delivered = as_delivered
        self._labels = MissingLabels(folder=folder, ledger=ledger, ledger_file=ledger_file(folder, data))
        self._recovery = Recovery(folder=folder, ledger=ledger, staging=self._staging)
        self._remover = Remover(
            folder=folder,
            ledger=ledger,
            ownership=self._ownership,
            staging=self._staging,
            recovery=self._recovery,
        )
        self._consumed = ConsumedPaths(
            folder=folder, ledger=ledger, ownership=self._ownership, remover=self._remover
        )
        with contextlib.suppress(OSError):  # The first delivery reports an unusable folder.
            self._recovery.recover_all()

        self.backups = BackupFiles(folder)
        self.old_copies = OldCopies(self._ownership, self.backups)

        # What one part does alone.
        self.owns = self._ownership.owns
        self.is_whole = self._ownership.is_whole
        self.changed = self._ownership.changed
        self.in_the_way = self._ownership.in_the_way
        self.sharing_journals = self._ownership.sharing_journals
        self.remove = self._remover.remove
        self.is_link_target = self._remover.is_link_target
        self.ousted = self._remover.ousted
        self.note_taken = self._consumed.note_taken
        self.note_deleted = self._consumed.note_deleted
        self.leave = self._consumed.leave

    def adopt(self, retired: Iterable[Mapping[str, DeliveredPath]]) -> None:
        """Fill an empty ledger from the one that this folder had at another path, or in another cluster.

        `retired` has the ledgers that a reload has left open without a rule.
        """
        self._ownership.may_lack_labels = adopt(self.folder, self._data, self.ledger, retired)
        self._labels.add(list(self.ledger.entries))
        self.backups.expect_beside(["", *self.ledger.entries])

    def deliver_all(self, orders: Sequence[Order]) -> list[bool | Exception]:
        """Make each path and its sidecars hold what its order says; return whether that changed anything.

        The paths must be those of one save, or be pairwise `is_independent`. An order that fails
        has its error returned, and does not affect the others.
        """
        with contextlib.suppress(OSError):  # The deliveries report an unusable folder.
            if any(order.link for order in orders) and not self._staging.follows_links():
                orders = [replace(order, link=False) for order in orders]
        batch = DeliveryBatch(
            folder=self.folder,
            data=self._data,
            ledger=self.ledger,
            ownership=self._ownership,
            staging=self._staging,
            recovery=self._recovery,
            remover=self._remover,
        )
        files = [order for order in orders if not marked_folder(order.path)]
        steps = (batch.recovering(order, Delivery(order, batch, self._consumed).run()) for order in files)
        placed = iter(in_step(steps))
        # Empty folders come last, so that a new folder appears with the files of its save.
        outcomes = [
            self._make_folder(order) if marked_folder(order.path) else next(placed) for order in orders
        ]
        self.backups.expect_beside(batch.backed_up)
        sidecars = self.ledger.entries.sidecars
        self._labels.add(path for order in orders for path in (order.path, *sidecars(order.path)))
        with contextlib.suppress(OSError):
            self._ask_for_room(orders, outcomes)
        return outcomes

    def _make_folder(self, order: Order) -> bool | Exception:
        """Deliver an empty folder. No sync is needed: the next check would create it again."""
        folder = self.folder / marked_folder(order.path)
        try:
            is_missing = bool(self._ownership.require_own_parents(order.path))
            folder.mkdir(parents=True, exist_ok=True)
            record = order.source.record
            before = self.ledger.entries.get(order.path, DeliveredPath(record.key))
            self.ledger.put(order.path, before.after_delivery(record, Content.of(record), _OF_A_FOLDER))
            if order.share.mirrored:
                self._ownership.witness(order.path)
        except (OSError, OperationFailed) as error:
            return error
        return is_missing

    def _ask_for_room(self, orders: Sequence[Order], outcomes: Sequence[bool | Exception]) -> None:
        """Let the history make way for the retry of orders that have found its disk full.

        A save needs room for all its files at once, although only one has hit the limit. If that is too much,
        the orders may be independent, and one that can never fit must not hold up the others.
        """
        failed = [
            (order.source.record.size, error)
            for order, error in zip(orders, outcomes)
            if isinstance(error, Exception)
        ]
        refused = [
            size for size, error in failed if getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT)
        ]
        if refused and self.folder.stat().st_dev == self._data.stat().st_dev:
            for needed in (sum(size for size, _ in failed), *refused):
                self._request_room(needed)

    def hand_over(self, path: str, written: WrittenReplicas) -> bool:
        """Replace our symlink by the user's own file, if a program has written a line through it.

        Returns whether the path is still our symlink.
        """
        found, target = self._ownership.inspect(path), self.folder / path
        if found.ours is None or not found.ours.target:
            return False
        self._recovery.recover_all()
        self._staging.choose()
        lane = self._staging.lane(0)

        def put() -> Path:
            self._ownership.require_unchanged(path, found)
            if not swap_in(lane, target, found.signature, signature_at(lane.new), None):
                raise Unsettled(RACED)
            sync_folder(target.parent)
            log.warning("a program has written to the delivered %s, which is now a file of yours", target)
            return target

        try:
            written.hand_over(self.ledger.entries[path].key, lane.new, put)
        finally:
            lane.clear()
        if not target.is_symlink():
            self.forget(path)
        return path in self.ledger.entries

    def forget(self, path: str) -> None:
        """Forget a path that is not ours, and needs no delivery."""
        self.ledger.forget(path)
        self._ownership.forget(path)

    def command_due(self, path: str) -> None:
        """Set `run_due`, so that the command runs again also after a restart."""
        if (entry := self.ledger.entries.get(path)) is not None:
            self.ledger.put(path, entry._replace(run_due=True))

    def command_ran(self, path: str, entry: DeliveredPath) -> None:
        """Clear `run_due`, unless the path was delivered again while the command for `entry` ran."""
        if self.ledger.entries.get(path) is entry:
            self.ledger.put(path, entry._replace(run_due=False))
