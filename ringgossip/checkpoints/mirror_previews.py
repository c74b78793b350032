"""Choose the finished files of a save that still waits, which travel as previews (`checkpoints/previews.py`).

A file gets one preview in a save: a program that keeps reopening it must not have it sent again and again.
"""

from collections.abc import Mapping

import trio

from ringgossip._base.signature import Signature
from ringgossip.checkpoints.previews import PreviewOffers
from ringgossip.checkpoints.rules.copies.previews import MAX_PREVIEWS, PREVIEW_FROM
from ringgossip.checkpoints.rules.mirror.saves import Saves
from ringgossip.folders.sharing.attempts import Attempts


class FolderPreviews:
    """The previews of one mirrored folder. Its files are read one at a time."""

    def __init__(self, offers: PreviewOffers) -> None:
        self._offers = offers
        self._reading = trio.StrictFIFOLock()
        self._tried: dict[str, Signature] = {}

    def scanned(self, saves: Saves, attempts: Attempts, nursery: trio.Nursery, now: float) -> None:
        """End the previews of files that were published, changed or held back, and begin new ones."""
        seen = attempts.settling.seen
        for name, signature in list(self._tried.items()):
            is_pending = saves.is_pending(name)
            if not is_pending or seen[name].signature != signature:
                self._offers.end(name)
            if not is_pending:
                del self._tried[name]
        for name in saves.worth_a_preview(now):
            if name not in self._tried and self._has_room_for(name) and _is_newer(name, attempts):
                self._tried[name] = seen[name].signature
                nursery.start_soon(self._offer_while_waiting, name, seen[name].signature, attempts)

    async def before_publishing(self, save: Mapping[str, Signature], attempts: Attempts) -> None:
        """Read and offer the large files of a complete save, except the last.

        A save is signed only when all of it is hashed. The first shard would otherwise wait for the last.
        """
        seen = attempts.settling.seen
        large = [name for name, state in save.items() if state.size >= PREVIEW_FROM]
        for name in large[:-1]:
            is_as_scanned = name in seen and seen[name].signature == save[name] and not seen[name].preexisting
            if is_as_scanned and self._has_room_for(name) and _is_newer(name, attempts):
                self._tried[name] = save[name]
                async with self._reading:
                    await self._offer(name, save[name], attempts)

    def _has_room_for(self, name: str) -> bool:
        return name in self._tried or len(self._tried) < MAX_PREVIEWS

    async def _offer_while_waiting(self, name: str, signature: Signature, attempts: Attempts) -> None:
        async with self._reading:
            seen = attempts.settling.seen.get(name)
            if seen is not None and not seen.busy:
                await self._offer(name, signature, attempts)

    async def _offer(self, name: str, signature: Signature, attempts: Attempts) -> None:
        def is_current() -> bool:
            seen = attempts.settling.seen.get(name)
            return seen is not None and seen.signature == signature == self._tried.get(name)

        if is_current() and name not in self._offers:
            await self._offers.begin(attempts.as_part_of_save(name, signature), is_current)


def _is_newer(name: str, attempts: Attempts) -> bool:
    """Return whether a file was modified after the last publication of its name.

    After a restart, an older file that was hashed and never signed would look like one that was rolled back.
    """
    listed = attempts.records.listed(name)
    modified_ns = attempts.scanner.modified(name, attempts.settling.seen[name].signature)
    return listed is None or listed.attrs.published_at <= modified_ns // 10**6
