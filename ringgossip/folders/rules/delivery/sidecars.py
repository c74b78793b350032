"""Deliver a model together with its sidecars, such as `model.pt.sha256`.

Their bundle may arrive before or after the model. A new version waits briefly for it, so that a reader finds
the checksum that fits.
"""

from typing import NamedTuple

from ringgossip.content.record import Record
from ringgossip.content.sidecars import CHECKSUMS, belongs_to
from ringgossip.folders.rules.delivery.folder import FolderInterface
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot

_BUNDLE_SECONDS = 30.0  # how long a new version waits for sidecars that are being downloaded or searched for
_SIDECAR_SECONDS = 3.0  # how long it waits if we only know that another version has sidecars


class LastCheck(NamedTuple):
    """What the previous check of a slot found out about its sidecars."""

    searched_for: Record | None  # the version whose bundle other nodes were asked for
    waiting_since: float


def _is_of_later_version(bundle: Record, record: Record) -> bool:
    """Return whether a bundle belongs to a later version than `record`.

    The small checksum of version 8 arrives before the model itself, whose upload may never complete.
    """
    return not belongs_to(bundle, record) and bundle.attrs.published_at > record.attrs.published_at


class SidecarDeliveries:
    """Chooses the sidecars of the versions in one delivery folder."""

    def __init__(self, folder: FolderInterface) -> None:
        self._folder = folder
        self._query = folder.query
        # Slot -> its chosen version, if the catalog has only the sidecars of a later version.
        self._behind_bundle: dict[Slot, Record] = {}
        self._waiting_since: dict[Slot, float] = {}  # for slots whose new version lacks them

    def take_last_check(self, slot: Slot, now: float) -> LastCheck:
        """Return and forget what a slot waited for. `choose` notes it again if it still does."""
        return LastCheck(self._behind_bundle.pop(slot, None), self._waiting_since.pop(slot, now))

    def choose(
        self, slot: Slot, record: Record, entry: DeliveredPath | None, last: LastCheck, now: float
    ) -> tuple[Record | None, float]:
        """Return the bundle to deliver with a version, and until when to wait if it is missing."""
        # The latest bundle in the catalog, and the one on this node that was saved with `record`.
        newest_bundle, bundle = self._query.sidecars(record)
        if newest_bundle is None or bundle is not None:
            return bundle, now
        is_delivered = entry is not None and entry.holds(record)
        if _is_of_later_version(newest_bundle, record):
            self._behind_bundle[slot] = record
            is_complete = is_delivered and self._folder.entries.sidecars(slot.path)
            # Another node may still keep this version's bundle. Search once for each version.
            if record != last.searched_for and not is_complete:
                self._folder.may_have_older[slot] = None
        if is_delivered:
            return None, now
        self._waiting_since[slot] = last.waiting_since
        # Wait longer if the right bundle is published, or if an empty slot is searching for it.
        is_coming = belongs_to(newest_bundle, record) or (entry is None and slot in self._behind_bundle)
        return None, last.waiting_since + (_BUNDLE_SECONDS if is_coming else _SIDECAR_SECONDS)

    def placed(self, slot: Slot) -> None:
        """End the wait of a slot that has got its version."""
        self._waiting_since.pop(slot, None)

    def version_without_bundle(self, slot: Slot) -> Record | None:
        """Return a slot's chosen version if the catalog has only the sidecars of a later one."""
        return self._behind_bundle.get(slot)

    def model_of_checksum(self, slot: Slot) -> Slot | None:
        """Return the slot of `model.pt`, if this slot holds its sidecar `model.pt.sha256`; otherwise None."""
        entry = self._folder.entries.get(slot.path) if slot.name.endswith(CHECKSUMS) else None
        # Only the entry of a sidecar has a `subject`, and its `key` is that of the model.
        return (
            self._folder.slot_of(entry.key)
            if entry and entry.subject and entry.key.kind == slot.kind
            else None
        )

    def mark_checksums(self, slot: Slot, before: DeliveredPath | None) -> None:
        """Mark the slot of `model.pt.sha256` after a check of `model.pt`.

        A checksum file can be both a sidecar and an artifact with a slot of its own.
        """
        for path in self._folder.entries.sidecars(slot.path):
            if path.endswith(CHECKSUMS):  # A caller may be waiting for it.
                self._folder.mark(slot._replace(name=slot.name + path.removeprefix(slot.path)))
        after = self._folder.entry(slot)
        if slot.kind != "models" or before is None or after is None or after == before:
            return
        # The model was replaced, which removed its old sidecar. The new checksum may exist
        # only as an artifact, in no bundle, so the checksum's own slot must deliver it.
        for suffix in CHECKSUMS:
            checksum = self._query.record(after.key._replace(name=slot.name + suffix))
            if checksum is not None and checksum.attrs.modified_ns >= after.saved_ns:
                self._folder.mark(slot._replace(name=checksum.name))
