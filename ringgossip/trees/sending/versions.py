"""Make the next version of a tree: pack what has changed, rewrite its pages, and sign the index last.

Packs are published as they fill, so readers download them while the rest is read. Until the index is signed,
they are only dead parts, so a version that fails or is killed leaves nothing behind.
"""

import errno
import os
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import trio

from ringgossip._base.tree_names import INDEX, PACK, PAGE
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused
from ringgossip.net.thread_pools import Workers
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import remove
from ringgossip.trees.parts import for_each
from ringgossip.trees.rules.changes import size_of
from ringgossip.trees.rules.format import MAX_ENTRIES, Entry, Index, PackRef, PageRef, encode_index
from ringgossip.trees.rules.packs import in_packs, packing_order, to_rewrite, without
from ringgossip.trees.rules.tree import Page, Tree
from ringgossip.trees.sending.own_parts import OwnParts
from ringgossip.trees.sending.reading import Read, Reader, copy_entries

TOO_MANY: Final = f"it has over {MAX_ENTRIES:,} small files: split it into several kinds, and restart"
_MAX_UNPAGED: Final = 20_000  # entries that wait for their pages, uncompressed


class NextVersion:
    """One attempt. Methods raise `OSError` or `OperationFailed`."""

    def __init__(self, index: Index, tree: Tree, own: OwnParts, engine: Engine, thread: Workers) -> None:
        record = engine.core.query.record(own.key)
        self.generation = max(index.generation, 0 if record is None else record.sequence) + 1
        self.tree = tree
        self._before = index
        self._old_tree = tree
        self._packs = dict(index.packs)
        self._edits: dict[str, Entry | None] = {}
        self._own = own
        self._store = engine.store
        self._thread = thread
        self._slots = own.free_slots(PACK, index)
        self._writing = trio.Lock()  # One pack is written while those before it are published.

    def set(self, path: str, entry: Entry | None) -> None:
        """Set or remove an entry that has no bytes."""
        self._edits[path] = entry

    async def add_files(
        self, states: Mapping[str, bytes], reader: Reader, on_read: Callable[[Read], None]
    ) -> None:
        """Read these files and symlinks, and pack those that are new."""
        paths = await self._thread.call(partial(sorted, states, key=packing_order))

        async def add(group: list[str]) -> None:
            result = Read()

            def write(slot: int, pack: BinaryIO) -> list[Entry]:
                nonlocal result
                result = reader.read(group, states, slot, pack)
                return result.entries

            await self._add_pack(sum(size_of(states[path]) for path in group), write)
            self._edits |= result.amended
            on_read(result)

        await for_each(in_packs((path, size_of(states[path])) for path in paths), add, at_once=4)

    async def _add_pack(self, max_bytes: int, write: Callable[[int, BinaryIO], list[Entry]]) -> None:
        slot, file = next(self._slots), self._store.temporary_path()
        try:
            async with self._writing:
                entries = await self._thread.call(partial(self._write, file, max_bytes, partial(write, slot)))
            sizes = [entry.size for entry in entries if entry.size]
            if sizes:
                part = await self._own.publish_part(PACK, slot, file)
                self._packs[slot] = PackRef(part, sum(sizes), sum(sizes), len(sizes))
        finally:
            self._thread.submit(partial(remove, file), lambda _: None, lambda _: None)
        self._edits |= {entry.path: entry for entry in entries}
        if len(self._edits) >= _MAX_UNPAGED:
            await self._apply()

    def _write[T](self, file: Path, max_bytes: int, write: Callable[[BinaryIO], T]) -> T:
        if max_bytes > self._store.room():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with file.open("xb", buffering=1 << 20) as opened:
            return write(opened)

    async def _apply(self) -> None:
        async with self._writing:
            edits, self._edits = self._edits, {}
            self.tree, replaced = await self._thread.call(partial(self.tree.edited, edits))
            moved = (old for old in replaced if (new := edits[old.path]) is None or new[7:] != old[7:])
            self._packs = without(self._packs, moved)

    async def _rewrite_packs(self) -> None:
        paths = self._own.pack_paths(self._before)
        slots = to_rewrite([pack for slot, pack in self._packs.items() if slot in paths])
        if not slots:
            return

        def find() -> dict[str, Entry]:
            entries = (entry for entry in self.tree if entry.pack in slots)
            return {
                entry.path: entry for entry in sorted(entries, key=lambda entry: packing_order(entry.path))
            }

        await self.add_copies(await self._thread.call(find), paths)
        await self._apply()

    async def add_copies(self, entries: Mapping[str, Entry], packs: Mapping[int, Path]) -> None:
        """Set entries whose bytes are in other packs, which have these paths."""
        for group in in_packs((path, entry.size) for path, entry in entries.items()):
            moving = [entries[path] for path in group]
            await self._add_pack(sum(entry.size for entry in moving), partial(copy_entries, moving, packs))

    async def finish(
        self, after: Iterable[Record], note_root: Callable[[bytes], None], *, is_forced: bool
    ) -> tuple[Index, Record] | None:
        """Publish the version, unless nothing has changed. `note_root` blocks, and is called before that."""
        await self._apply()
        lost = self._own.lost_pages(self._before)
        if self.tree.pages == self._old_tree.pages and not is_forced:
            return None
        if len(self.tree) > MAX_ENTRIES:
            raise ArtifactRefused(TOO_MANY)
        await self._rewrite_packs()
        await self._publish_pages(
            [page._replace(part=None) if page.part in lost else page for page in self.tree.pages]
        )
        index = Index(
            lineage=self._before.lineage,
            generation=self.generation,
            pages=tuple(
                PageRef(page.part, page.first, page.entries) for page in self.tree.pages if page.part
            ),
            packs=self._packs,
            after=tuple((record.name, record.sequence) for record in after),
            earlier=self._last_safe(),
        )
        data = await self._thread.call(partial(encode_index, index))
        await self._thread.call(partial(note_root, data))
        counts = {"entries": len(self.tree), "bytes": sum(pack.live_bytes for pack in self._packs.values())}
        return index, await self._own.publish(INDEX, await self._file_of(data), counts)

    def _last_safe(self) -> Index | None:
        safe = self._own.last_safe(self._before) if self._before.pages else None
        return None if safe is None else safe._replace(earlier=None)

    async def _publish_pages(self, pages: list[Page]) -> None:
        slots = self._own.free_slots(PAGE, self._before)

        async def publish(number: int) -> None:
            file = await self._file_of(pages[number].data)
            pages[number] = pages[number]._replace(part=await self._own.publish_part(PAGE, next(slots), file))

        await for_each([number for number, page in enumerate(pages) if page.part is None], publish)
        self.tree = Tree(pages)

    async def _file_of(self, data: bytes) -> Path:
        file = self._store.temporary_path()
        await self._thread.call(partial(file.write_bytes, data))
        return file
