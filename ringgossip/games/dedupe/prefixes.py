"""With `dedupe`, count the lines of a file once, although hosts have copies of it at different lengths.

rsync copied the first lines of `job.jsonl` to other hosts, and the job went on. Such a prefix may be
another author's version of that name, or a file in one of our own shared folders:

- A version is not delivered while a longer one of its name is here.
- With `replace`, the user's file becomes a backup.

Any member can publish a longer file, and withdraw it again. So each reader decides this for itself, and no
name ends. A prefix stays listed and repaired, and returns once no listed version continues it.
"""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip.config import DeliverRule
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import JSONL_EPOCH, ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.folders.delivery.orders import Orders
from ringgossip.folders.rules.delivery.planner import Planner
from ringgossip.folders.writing.folder import DeliveryFolder
from ringgossip.folders.writing.order import Blocked, Unsettled
from ringgossip.net.thread_pools import Workers
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.runtime.engine import Engine

_MAX_REMEMBERED: Final = 20_000  # of first lines, and of pairs

_File = tuple[ArtifactKey, str]  # with the epoch, during which JSON Lines only grow


def _file_of(record: Record) -> _File:
    return record.key, str(record.metadata[JSONL_EPOCH])


class Prefixes:
    """The prefixes among the slots of one folder."""

    def __init__(self, *, engine: Engine, planner: Planner, orders: Orders, thread: Workers) -> None:
        self._node = engine.core.name
        self._query = engine.core.query
        self._planner = planner
        self._orders = orders
        self._thread = thread
        self._hidden_by: dict[Slot, ArtifactKey] = {}
        # Forty players write one name. Without these, each of their versions would cost forty reads.
        self._first_lines: dict[_File, bytes] = {}
        self._diverged: dict[frozenset[_File], None] = {}

    # --- comparing --------------------------------------------------------------------------------

    def continues(self, longer: Record, shorter: Record) -> bool:
        """Return whether a version that we hold has all lines of another, and more. Blocks."""
        if longer.size <= shorter.size or not (longer.is_jsonl and shorter.is_jsonl):
            return False
        pair = frozenset(map(_file_of, (longer, shorter)))
        if pair in self._diverged or self._first_line(shorter) not in (None, self._first_line(longer)):
            return False
        with suppress(StoreError):
            if (chunks := self._orders.chunks_of(longer)) is not None:
                if chunks.begin_with(Content.of(shorter)):
                    return True
                put_newest(self._diverged, pair, None, _MAX_REMEMBERED)
        return False

    def _first_line(self, record: Record) -> bytes | None:
        if (file := _file_of(record)) not in self._first_lines:
            with suppress(StoreError):
                if (chunks := self._orders.chunks_of(record)) is not None:
                    line = bytes(chunks.read(0)).partition(b"\n")[0].rstrip()
                    put_newest(self._first_lines, file, hash_bytes(line), _MAX_REMEMBERED)
        return self._first_lines.get(file)

    def _versions(self, slot: Slot) -> list[Record]:
        """Return each author's JSON Lines of this name: the version that is here, or else the listed one.

        A finished file that its author has renamed still counts, under its new name.
        """
        query, found = self._query, []
        ours = query.record(ArtifactKey(slot.kind, self._node, slot.name))
        if not any(
            record and record.is_jsonl
            for record in (ours, *query.versions_by_author(slot._replace(origin="")))
        ):
            return []  # That spares the names of databases a search of the archive.
        for newest in query.named(slot.kind, slot.name):
            twins = query.with_root(slot.kind, newest.root) if newest.attrs.renamed else [newest]
            for twin in twins:
                if twin.origin == newest.origin and twin.is_jsonl and query.is_current_name(twin.key):
                    found.append(query.visible(twin.key) or twin)
                    break
        return found

    async def _continuing(self, shorter: Record, versions: Iterable[Record]) -> list[Record]:
        """Return those of the versions that continue `shorter`, the longest first."""
        longer = [other for other in versions if other.size > shorter.size and other.key != shorter.key]
        if not longer:
            return []
        longer.sort(key=lambda other: -other.size)
        return await self._thread.call(lambda: [other for other in longer if self.continues(other, shorter)])

    # --- other authors' prefixes ------------------------------------------------------------------

    async def longest(self, slot: Slot, chosen: Record) -> Record:
        """Return the longest version that competes for a slot and begins with `chosen`, or else `chosen`.

        Two trainers have published old copies of a player's file. Each would otherwise keep the other's.
        """
        versions = self._query.versions_by_author(slot)
        if all(version.key == chosen.key or version.size == chosen.size for version in versions):
            return chosen
        here = filter(None, (self._query.visible(version.key) for version in versions))
        best = [*await self._continuing(chosen, here), chosen][0]
        self._planner.prefixes[slot] = await self._thread.call(
            lambda: [version.root.hex() for version in versions if self.continues(best, version)]
        )
        return best

    async def longer_file(self, slot: Slot, record: Record) -> Path | None:
        """Return a file at another path than the slot's, in which programs find these lines and more."""
        self._hidden_by.pop(slot, None)
        versions = self._versions(slot) if record.is_jsonl else []
        for longer in await self._continuing(record, versions):
            path = await self._path_of(longer, record.size)
            is_same_slot = longer.origin != self._node and self._planner.slot_of(longer.key) == slot
            if path is not None and not is_same_slot:
                self._hidden_by[slot] = longer.key
                return path
        return None

    async def _path_of(self, record: Record, min_size: int) -> Path | None:
        """Return where programs find the beginning of a version: in our own shared file, or in a delivery."""
        if record.origin == self._node:
            return await self._thread.call(partial(self._orders.shared_source, record))
        slot = self._planner.slot_of(record.key)
        entry = None if slot is None else self._planner.entry(slot)
        if slot is None or entry is None or entry.key != record.key or not entry.contents:
            return None
        return self._orders.real / slot.path if entry.is_link or entry.contents[0].size > min_size else None

    async def checked(self, files: DeliveryFolder, rule: DeliverRule, slot: Slot) -> None:
        """After a slot's check, hide or bring back the prefixes of its name. Raises like a delivery."""
        versions = self._versions(slot)
        if slot.origin:
            await self._schedule_prefixes(slot, versions)
        if rule.replace and versions:
            await self._update_users_file(files, slot, versions)

    async def _schedule_prefixes(self, slot: Slot, versions: list[Record]) -> None:
        longer = next((record for record in versions if record.origin == slot.origin), None)
        others = [record for record in versions if record.origin not in (slot.origin, self._node)]
        continued: list[Record] = []
        if longer is not None and others and await self._path_of(longer, 0):
            continued = await self._thread.call(lambda: list(filter(partial(self.continues, longer), others)))
        for record in others:
            other = slot._replace(origin=record.origin)
            hidden_by = self._hidden_by.get(other)
            must_hide = hidden_by is None and record in continued
            must_return = (
                hidden_by is not None and hidden_by.origin == slot.origin and record not in continued
            )
            if must_hide or must_return:
                self._planner.schedule(other)

    # --- the user's prefix ------------------------------------------------------------------------

    async def _update_users_file(self, files: DeliveryFolder, slot: Slot, versions: list[Record]) -> None:
        own_key = ArtifactKey(slot.kind, self._node, slot.name)
        ours = next((record for record in versions if record.key == own_key), None)
        longer = [] if ours is None else await self._continuing(ours, versions)
        if (
            ours is not None
            and not longer
            and await self._thread.call(partial(self._restore, files, slot, ours))
        ):
            self._planner.schedule(slot)
        if not slot.origin:
            return  # A prefix at the slot's own path gives way in the delivery.
        of_slot = [record for record in versions if record.origin == slot.origin]
        for record in longer[:1] if slot.origin == self._node else of_slot:
            if await self._path_of(record, 0):
                try:
                    await self._thread.call(partial(self._set_aside, files, slot, record))
                except Unsettled:
                    raise
                except Blocked as obstacle:
                    self._planner.notes[slot.path] = str(obstacle)

    def _set_aside(self, files: DeliveryFolder, slot: Slot, longer: Record) -> None:
        for file in self._orders.shared_paths(slot):
            with suppress(StoreError):  # The next version has replaced it, and gets a check of its own.
                if file.is_file() and (lines := self._orders.chunks_of(longer)) is not None:
                    files.old_copies.set_aside(file, lines)

    def _restore(self, files: DeliveryFolder, slot: Slot, ours: Record) -> bool:
        """Give our published prefix its name back; return whether it had given way. Blocks."""
        for file in self._orders.shared_paths(slot):
            if (backup := files.old_copies.backup_with(file, Content.of(ours))) is not None:
                if file == self._orders.real / slot.path and files.owns(slot.path):
                    files.remove(slot.path)
                return files.old_copies.restore(backup, file)
        return False
