"""The reserve: spares, delta bases and unfinished downloads, which only make later transfers cheaper.

It is given up first when a download needs room, or when other programs have filled the disk.
"""

from collections.abc import Callable

from ringgossip._base.disks import threshold
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.copies import PREVIOUS_SECONDS
from ringgossip.storage.incoming.spares import SPARE_FROM, Spares
from ringgossip.storage.layout import Space, allocated


class Reserve:
    """Decides when the reserve of one store goes. Thread-safe; methods block, and raise `StoreError`."""

    def __init__(
        self, *, holdings: Holdings, space: Space, spares: Spares, release_copy: Callable[[], bool]
    ) -> None:
        """`release_copy` deletes a copy that may become a delta base, and returns whether there was one."""
        self._release_copy = release_copy
        self._holdings = holdings
        self._space = space
        self._spares = spares

    def make_room(self, wanted: Record) -> bool:
        """Delete something to make room for a download; return False if nothing is left."""
        return (
            self._release_names(at_once=True)
            or self._spares.evict(wanted)
            or self._holdings.frames.release()
            or self._release_copy()
            or self._holdings.history.release_sent()
            or self._release_base(0)
            or self._holdings.old_folders.delete_due(at_once=True)
            or self._holdings.damage.clear_slot(wanted)
        )

    def release_if_short(self) -> None:
        """Delete spares and then delta bases, until the disk has room for what is left of them."""
        self._release_names(at_once=False)
        self._spares.evict_beyond_surplus()
        while not self._space.allows_reserve():
            # A small base saves more than it takes.
            is_released = (
                self._holdings.frames.release()
                or self._release_copy()
                or self._holdings.history.release_sent()
                or self._release_base(threshold(SPARE_FROM))
            )
            if not is_released:
                return

    def expire(self) -> None:
        """Delete what has not been needed for a while."""
        is_plenty = self._space.is_plenty()
        self._holdings.copies.forget_all_previous(PREVIOUS_SECONDS if is_plenty else 0.0)
        self._holdings.old_folders.delete_due(is_room=is_plenty)
        self._spares.expire()
        self.release_if_short()

    def _release_names(self, *, at_once: bool) -> bool:
        released = [
            self._spares.release_names(key, at_once=at_once) for key in self._holdings.links.pending()
        ]
        return any(released)

    def _release_base(self, min_bytes: int) -> bool:
        """Release the largest delta base; return False if none is larger than `min_bytes`."""
        sizes: dict[ArtifactKey, int] = {}
        for key, stored_files in self._holdings.table.previous_files().items():
            sizes[key] = sum(allocated(stored.path) for stored in stored_files)
        largest = max(sizes, key=sizes.__getitem__, default=None)
        if largest is None or sizes[largest] <= min_bytes:
            return False
        self._holdings.copies.forget_previous(largest)
        return True
