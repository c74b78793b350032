"""Deliver the sidecars of a file. The old ones go before it is replaced, and the new ones follow it."""

import contextlib
import os
from collections.abc import Iterable
from pathlib import PurePosixPath

from ringgossip.content.sidecars import CHECKSUMS, MAX_BUNDLE_BYTES, unpack
from ringgossip.errors import ArtifactRefused
from ringgossip.folders.writing.batch import DeliveredFile, DeliveryBatch
from ringgossip.folders.writing.contents import signature_at, write_file
from ringgossip.folders.writing.order import Blocked, Order, SourceChanged
from ringgossip.folders.writing.swapping import back_up
from ringgossip.protocol.catalog.delivered import Content, DeliveredPath
from ringgossip.storage.files.disk import Steps


class Sidecars:
    """The sidecars of one order. Call `read` first. Methods block."""

    def __init__(self, order: Order, batch: DeliveryBatch) -> None:
        self._order = order
        self._batch = batch
        self._folder = batch.folder
        self._ledger = batch.ledger
        self._ownership = batch.ownership
        self._remover = batch.remover
        self._new: dict[str, bytes] = {}  # by path
        self.in_store: dict[str, bytes] = {}  # by suffix: those of the user's save that need no backup

    def read(self) -> None:
        """Load and verify the order's bundle, if it has one."""
        bundle = self._order.bundle
        if bundle is None:
            return
        if bundle.record.size > MAX_BUNDLE_BYTES:
            raise ArtifactRefused("its bundle of sidecars is too large")
        packed = b""
        with contextlib.suppress(FileNotFoundError), bundle.path.open("rb") as file:
            packed = file.read(bundle.record.size)
        if Content.of_bytes(packed, bundle.record.chunk_size) != Content.of(bundle.record):
            raise SourceChanged(bundle.record, bundle.path)
        self._new = {self._order.path + suffix: data for suffix, data in unpack(packed).items()}

    def any_differs(self) -> bool:
        """Return whether a sidecar in the folder differs from the bundle's, and is no symlink.

        With `replace`, a checksum file that the bundle lacks counts too, as in `outdated`.
        """
        checksums = (
            [self._order.path + suffix for suffix in CHECKSUMS] if self._order.users_file.replace else []
        )
        return any(map(self._differs, filter(self._is_free, [*self._new, *checksums])))

    def _differs(self, path: str) -> bool:
        file = self._folder / path
        if file.is_symlink() or (signature := signature_at(file)) is None:
            return False
        data = self._new.get(path)
        return data is None or not self._ownership.has(path, signature, Content.of_bytes(data))

    def outdated(self, is_new: bool, is_superseded: bool, *, is_users: bool = False) -> list[str]:
        """Return the sidecars that must go before a new file is placed; raise `Blocked` if one may not.

        With `is_users`, a user's file is set aside. The checksums of such a model go with it, also if the new
        version has none: a loader would reject that version for them.
        """
        order = self._order
        checksums = (
            CHECKSUMS
            if is_users and order.users_file.replace and order.source.record.kind == "models"
            else ()
        )
        by_suffix = [order.path + suffix for suffix in (*order.share.suffixes, *checksums)]
        known = dict.fromkeys([*self._ledger.entries.sidecars(order.path), *self._new, *by_suffix])
        for path in self._new:
            with contextlib.suppress(Blocked):  # `place` reports it.
                self._remover.claim(path, order.source.record.kind)
        paths = list(filter(self._is_free, known))
        if is_superseded:
            return paths  # The user's sidecars give way with their file.
        for path in paths:
            if users := self._ownership.inspect(path).users:
                self._ownership.require_replaceable(path, users, order, is_new)
        return paths

    def _is_free(self, path: str) -> bool:
        """Return False if `path` was delivered as an artifact of its own, or with another file."""
        order = self._order
        entry = self._ledger.entries.get(path)
        if entry is None or entry.subject == order.path:
            return True
        # A mirror sends a checksum file both ways, and it follows its model as soon as a bundle has it.
        is_checksum = path in self._new and path.endswith(CHECKSUMS)
        return (
            is_checksum
            and not entry.subject
            and entry.key.kind == order.source.record.kind
            and not order.once
        )

    def vacate(self, paths: Iterable[str], is_superseded: bool) -> None:
        """Delete those of the `outdated` sidecars that are ours, and rename the others to backups."""
        for path in paths:
            if (data := self.in_store.get(path.removeprefix(self._order.path))) is not None:
                self._adopt(path, Content.of_bytes(data))
            is_deleted = self._remover.remove_one(path)
            if not is_deleted and os.path.lexists(self._folder / path):
                back_up(self._folder / path, is_superseded=is_superseded)
                self._batch.backed_up.append(path)

    def _adopt(self, path: str, content: Content) -> None:
        """Make a user's sidecar ours, if it has this content."""
        if (users := self._ownership.inspect(path).users) and self._ownership.has(path, users, content):
            key = self._order.source.record.key
            self._ledger.put(path, DeliveredPath(key, contents=(content,), subject=self._order.path))

    def place(self) -> Steps[bool]:
        """Make the delivered sidecars equal the bundle; return whether that changed anything."""
        order = self._order
        if order.bundle is None:
            return False
        changed = False
        subject = self._ledger.entries[order.path]
        for path in self._ledger.entries.sidecars(order.path):
            if path not in self._new:
                changed |= self._remover.remove_one(path)
        for path in self._new:
            try:
                self._remover.claim(path, subject.key.kind)
            except Blocked as error:
                raise Blocked(f"its sidecar {PurePosixPath(path).name} is left out: {error}") from None
            changed |= yield from self._place_one(path, subject, order.bundle.record.attrs.modified_ns)
        return changed

    def _place_one(self, path: str, subject: DeliveredPath, modified_ns: int) -> Steps[bool]:
        if not self._is_free(path):
            return False
        order = self._order
        wanted = Content.of_bytes(self._new[path])
        if self._ownership.is_unlabelled_delivery(path, wanted, modified_ns, order):
            self._ledger.put(path, DeliveredPath(subject.key, contents=(wanted,), subject=order.path))
        found = self._ownership.inspect(path)
        old = self._ledger.entries.get(path, DeliveredPath(subject.key))
        entry = DeliveredPath(subject.key, contents=old.contents, signature=old.signature, subject=order.path)
        if order.once and found.ours is None and entry.signature and wanted in entry.contents:
            return False  # A program took it from the inbox.
        if found.users:
            if self._ownership.has(path, found.users, wanted):
                return False  # It stays the user's.
            self._ownership.require_replaceable(path, found.users, order, wanted not in entry.contents)
        placed = DeliveredFile(found.signature)
        if found.ours != wanted:
            lane = self._batch.lane(order)
            write_file(lane.new, self._new[path], modified_ns)
            self._batch.label(lane.new, path, entry._replace(contents=(wanted,)))
            self._ledger.put(order.path, subject._replace(run_due=order.run))
            intent = entry._replace(contents=found.until_replaced_by(wanted), signature=None)
            yield from self._batch.rounds.commit([lane.new], path, intent, durable=True)
            placed = self._batch.place(lane, path, found, wanted, is_database=False)
        yield from self._batch.conclude(order, path, entry._replace(contents=(wanted,)), found, placed)
        return found.ours != wanted
