"""Find one file of a tree, also in the versions that holders keep in their history, and read its bytes."""

import math
import os
from bisect import bisect_right
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from ringgossip._base.clock import wall_time
from ringgossip._base.descriptors import open_fd
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import OperationFailed, StoreError
from ringgossip.protocol.requests.answers import HistoryRequest, KeptVersion
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import read_bytes, set_mtime, store_error
from ringgossip.storage.files.folders import remove_all
from ringgossip.trees.known import KnownTrees
from ringgossip.trees.ledgers import TREES
from ringgossip.trees.parts import for_each, pack_key
from ringgossip.trees.rules.format import EXECUTABLE, WHITEOUT, Entry, content_root, decode_index
from ringgossip.trees.rules.offers import Offer, Source
from ringgossip.trees.rules.tree import Tree
from ringgossip.trees.sending.rounds import Restoring

_KEPT_SECONDS: Final = 24 * 3600  # for a file that `wait` has handed out
_MAX_SEARCHED: Final = 100  # versions of a tree, for `versions`
_TIDY_INTERVAL: Final = 3600


class FileVersion(NamedTuple):
    """One version of a file, and the newest version of its tree that has it."""

    offer: Offer
    kept: KeptVersion


class TreeFiles:
    """The files of one kind. Methods raise `OperationFailed`."""

    def __init__(self, known: KnownTrees, engine: Engine) -> None:
        self._known = known
        self._engine = engine
        self._folder = engine.store.data / TREES / "files"
        self._tidy_at = 0.0

    async def versions(self, name: str, origin: str | None, only: int | None = None) -> list[FileVersion]:
        """Return the versions of a file that living nodes have, each author's newest first, or `only` one."""
        found: list[FileVersion] = []
        for record in self._known.listed():
            if origin in (None, record.origin):
                found += await self._versions_in(record.key, name, only)
        return found

    async def _versions_in(self, key: ArtifactKey, name: str, only: int | None) -> list[FileVersion]:
        kept: list[KeptVersion] = await self._engine.request(HistoryRequest(key.kind, key.name, key.origin))
        if only is not None:
            # A file's version is a generation of its tree, and stays in the later ones until it changes.
            for version in sorted(
                (version for version in kept if version.sequence >= only),
                key=lambda version: version.sequence,
            ):
                with suppress(OperationFailed):
                    offer = await self._offer_in(version, name)
                    return [FileVersion(offer, version)] if offer and offer.entry.version == only else []
            return []
        found: list[FileVersion] = []
        for version in sorted(kept, key=lambda version: -version.sequence)[:_MAX_SEARCHED]:
            if not found or version.sequence < found[-1].offer.entry.version:
                with suppress(OperationFailed):
                    if offer := await self._offer_in(version, name):
                        found.append(FileVersion(offer, version))
        return found

    async def _offer_in(self, version: KeptVersion, name: str) -> Offer | None:
        """Only the page with that name is loaded."""
        loader, key = self._known.loader, version.key
        if (arrived := await loader.parts.request(key, version.sequence)) is None:
            raise OperationFailed(f"version {version.sequence} of {key.text} has not arrived")
        index = await loader.read(*arrived, decode_index)
        number = bisect_right([page.first for page in index.pages], name) - 1
        tree = Tree([await loader.page(key, index.pages[number], index, None)] if number >= 0 else [])
        entry = tree.get(name)
        if entry is None or entry.type == WHITEOUT:
            return None
        return Offer(key.origin, entry, Source(arrived[0], index, tree))

    async def earlier_entries(self, key: ArtifactKey, version: int, folder: str) -> Restoring:
        """Return the entries in a folder, or all, that a version of a tree had and its newest lacks."""
        loader = self._known.loader
        if (arrived := await loader.parts.request(key, version)) is None:
            raise OperationFailed(
                f"no living node has version {version} of {key.text}: see `ringgossip versions`"
            )
        index = await loader.read(*arrived, decode_index)
        newest = self._known.sources[key].tree if key in self._known.sources else Tree()
        tree = await loader.tree(key, index, newest)

        def differing() -> list[Entry]:
            entries = (entry for entry in (tree.below(folder) if folder else tree) if entry.type != WHITEOUT)
            return [entry for entry in entries if (newest.get(entry.path) or ())[:3] != entry[:3]]

        packs: dict[int, Path] = {}
        restoring = Restoring(await self._engine.pools.copiers.call(differing), packs)

        async def fetch(slot: int) -> None:
            part = index.packs[slot].part
            packs[slot] = (await loader.parts.fetch(pack_key(key, part), part))[1]

        await for_each({entry.pack for entry in restoring.entries if entry.size}, fetch)
        return restoring

    async def content(self, offer: Offer) -> bytes:
        """Return the bytes of a file."""
        entry, source = offer.entry, offer.source
        if not entry.size or source is None:
            return b""
        if (pack := source.index.packs.get(entry.pack)) is None:
            raise OperationFailed(f"the tree of {offer.origin} lacks the pack of {entry.path}")
        record, path = await self._known.loader.parts.fetch(pack_key(source.record.key, pack.part), pack.part)
        data = await self._engine.pools.copiers.call(partial(_read, path, entry))
        if content_root(data) != entry.content:
            await self._engine.copies.verify(record, math.inf)  # It starts a repair.
            raise StoreError(f"this node's copy of {entry.path} is damaged: try again")
        return data

    async def path_of(self, offer: Offer) -> Path:
        """Return a copy of a file in the data folder, which stays for a day."""
        return await self._engine.pools.copiers.call(
            partial(self._write, offer.entry, await self.content(offer))
        )

    def _write(self, entry: Entry, data: bytes) -> Path:
        folder = self._folder / f"{entry.content[:32]}{entry.type}"
        file = folder / entry.path.rpartition("/")[2]
        try:
            self._tidy()
            folder.mkdir(parents=True, exist_ok=True)
            new = self._engine.store.temporary_path()
            new.touch(0o777 if entry.type == EXECUTABLE else 0o666)
            new.write_bytes(data)
            set_mtime(new, entry.modified_ns)
            new.replace(file)  # A program may have changed the last copy.
        except OSError as error:
            raise store_error(error, f"{file} cannot be written") from None
        return file

    def _tidy(self) -> None:
        now = wall_time()
        if now >= self._tidy_at and self._folder.exists():
            self._tidy_at = now + _TIDY_INTERVAL
            for folder in self._folder.iterdir():
                with suppress(FileNotFoundError):
                    if folder.stat().st_mtime < now - _KEPT_SECONDS:
                        remove_all(folder)


def _read(pack: Path, entry: Entry) -> bytes:
    with suppress(OSError), open_fd(pack, os.O_RDONLY | os.O_CLOEXEC) as fd:
        return read_bytes(fd, entry.size, entry.offset)
    return b""
