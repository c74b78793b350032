"""The parts of one mirror's tree in the catalog: publish new ones, and end those that are dead.

A part that the newest version no longer uses stays listed until that version is safe on other nodes, because
this machine may be lost first. It then ends into the holders' history, like any file that a mirror deletes.
"""

import math
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.tree_names import INDEX, tree_prefix
from ringgossip.checkpoints.rules.tombstones import Replaced, tombstone_attrs
from ringgossip.config import ShareFolder
from ringgossip.content.record import ArtifactKey, Record, Scalar
from ringgossip.folders.publishing.publisher import Publication, Publisher
from ringgossip.net.thread_pools import Workers
from ringgossip.protocol.replicas.holdings.required_copies import Purpose
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import only, remove
from ringgossip.trees.parts import Parts, pack_key, page_key, parts_of
from ringgossip.trees.rules.format import Index, Part

_MAX_LINGER: Final = 600.0  # for dead parts that a slow reader is still downloading


class OwnParts:
    """Those of this node's mirror with this `number` among the mirrors of its kind."""

    def __init__(
        self, share: ShareFolder, number: int, engine: Engine, publisher: Publisher, threads: Workers
    ) -> None:
        self._share = share
        self._engine = engine
        self._query = engine.core.query
        self._publisher = publisher
        self._threads = threads
        self._parts = Parts(engine)
        self._prefix = tree_prefix(engine.core.name, number)
        self.key = ArtifactKey(share.kind, engine.core.name, self._prefix + INDEX)
        self._safe: Index | None = None  # the last version that was found to be safe
        self._dead_since = math.inf

    def _listed(self) -> Iterator[Record]:
        ours = self._query.authored(self.key.origin).values()
        of_tree = (record for record in ours if record.name.startswith(self._prefix))
        return (
            record for record in of_tree if record.kind == self.key.kind and not self._query.unlisted(record)
        )

    def free_slots(self, what: str, index: Index) -> Iterator[int]:
        """Yield the slots for new pages or packs."""
        used = {record.name for record in self._listed()} | {key.name for key, _ in parts_of(self.key, index)}
        names = ((slot, f"{self._prefix}{what}{slot}") for slot in count())
        unused = ((slot, name) for slot, name in names if name not in used)
        return (slot for slot, name in unused if not self._query.is_signing(self.key._replace(name=name)))

    async def publish(self, what: str, file: Path, metadata: Mapping[str, Scalar] = {}) -> Record:
        """Sign a temporary file, which the store takes over. Raises `OperationFailed`."""
        share = self._share
        publication = Publication(
            share.kind,
            file,
            self._prefix + what,
            {**share.metadata, **metadata},
            inside=share.folder,
            is_temporary=True,
        )
        try:
            return only(await self._publisher.publish([publication], self._threads, math.inf))[0].record
        finally:
            self._threads.submit(partial(remove, file), lambda _: None, lambda _: None)

    async def publish_part(self, what: str, slot: int, file: Path) -> Part:
        record = await self.publish(f"{what}{slot}", file)
        return Part(slot, record.sequence, record.root.hex())

    def lost_packs(self, index: Index) -> set[int]:
        """Return the slots of the packs that neither this node nor any other has."""
        return {
            slot
            for slot, pack in index.packs.items()
            if self._is_lost(pack_key(self.key, pack.part), pack.part)
        }

    def lost_pages(self, index: Index) -> set[Part]:
        return {page.part for page in index.pages if self._is_lost(page_key(self.key, page.part), page.part)}

    def _is_lost(self, key: ArtifactKey, part: Part) -> bool:
        record = self._parts.listed(key, part)
        return record is None or not (self._query.holds(record) or self._query.is_held_elsewhere(record))

    def pack_paths(self, index: Index) -> dict[int, Path]:
        """Return where this node has the packs, by slot."""
        records = (
            (slot, self._parts.listed(pack_key(self.key, pack.part), pack.part))
            for slot, pack in index.packs.items()
        )
        return {slot: path for slot, record in records if record and (path := self._parts.path_of(record))}

    def unsafe(self, index: Index) -> list[Record]:
        """Return the index and the parts of the newest version that could be lost with this machine."""
        parts = (self._parts.listed(*part) for part in parts_of(self.key, index))
        records = filter(None, (self._query.record(self.key), *parts))
        return [record for record in records if not self._query.is_safe(record, Purpose.ROTATION)]

    def last_safe(self, index: Index) -> Index | None:
        """Return the newest version if it is safe, and else the last one that was."""
        if self._safe is not index and not self.unsafe(index):
            self._safe = index
        return index if self._safe is index else index.earlier

    def end_dead(self, index: Index) -> bool:
        """End the parts that no version needs; return whether none but those of `index` are left."""
        in_use = {self.key, *(key for key, _ in parts_of(self.key, index))}
        dead = [record for record in self._listed() if record.key not in in_use]
        now = trio.current_time()
        self._dead_since = min(self._dead_since, now) if dead else math.inf
        if not dead:
            return True
        if now < self._dead_since + _MAX_LINGER and any(
            self._query.is_pulled(record.root) for record in dead
        ):
            return False
        safe = self.last_safe(index)
        needed = {key for key, _ in parts_of(self.key, safe)} if safe else set()
        self.end([record for record in dead if record.key not in needed])
        return False

    def end(self, records: list[Record]) -> list[Record]:
        """End our artifacts into the history; return those that are still listed, for another try."""
        left = [record for record in records if self._query.record(record.key) == record]
        with self._engine.together():
            for record in left:
                ended = tombstone_attrs(record, Replaced.BY_NOTHING, ())
                self._engine.perform(self._engine.core.expire(record, ended, trio.current_time()))
        return left
