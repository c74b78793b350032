"""`prune: true`: the only code that deletes in a bucket.

It removes the content of expired artifacts, and bases with their patches once newer ones are complete. A
chain of a database is removed only after its first and last version were downloaded and each of their games
was found in the newest version. An expired database has no remaining version, so it stays.

Content is deleted before record objects, so an interrupted run is finished by the next one.
"""

import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip.bucket import layout
from ringgossip.bucket.backend import listing, prefetched
from ringgossip.bucket.download import Content, Download, require_present
from ringgossip.bucket.index import Damaged, Index
from ringgossip.bucket.layout import Form, Stored, short
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.kinds import KINDS
from ringgossip.protocol.bucket.jobs import MIN_BASES, Prune

_SPARE_BYTES: Final = 2**30  # free disk space that a comparison must leave


class Pruner:
    """Prunes one artifact at a time."""

    def __init__(
        self, index: Index, content: Content, folder: Path, contains: Callable[[Path, Path], bool]
    ) -> None:
        """`contains(newer, older)` returns whether one database file has every game of another."""
        self._index = index
        self._content = content
        self._folder = folder
        self._contains = contains
        self._copies = folder / "compared"
        shutil.rmtree(self._copies, ignore_errors=True)

    def prune(self, job: Prune) -> None:
        """Delete what is no longer needed of one artifact. Raises `Damaged` if the newest version is."""
        record, is_live = job.record, KINDS[job.record.kind].live
        chains = _chains(list(self._index.versions(record.key.hash, record.sequence)))
        if job.expired:
            for chain in () if is_live else chains:
                self._delete(chain)
            return
        older = chains[max(MIN_BASES, record.life.versions) :]
        older = [chain for chain in older if not self._verdict(chain).exists()]
        if not older:
            return
        require_present(self._index, record)
        try:
            for chain in older:
                if is_live and not self._is_redundant(chain, record):
                    self._verdict(chain).touch()
                else:
                    self._delete(chain)
        finally:
            shutil.rmtree(self._copies, ignore_errors=True)

    def _verdict(self, chain: list[Stored]) -> Path:
        """Return the file that marks a chain as kept, so that it is not downloaded again after a restart."""
        return self._folder / f"{chain[0].key_hash.hex()}-{chain[-1].sequence}-{short(chain[-1].root)}.kept"

    def _is_redundant(self, chain: list[Stored], newest: Record) -> bool:
        self._copies.mkdir(parents=True, exist_ok=True)
        new, old = self._copies / "new.db", self._copies / "old.db"
        if not new.exists():
            self._save(newest, new, None)  # Our own copy does not show that the bucket's is intact.
        try:
            base = self._index.read(chain[0])[0].record
            if self._index.backend.size(layout.file_key(base)) is None:
                return True  # An earlier run was interrupted, and patches alone restore nothing.
            for stored in dict.fromkeys((chain[-1], chain[0])):
                self._save(self._index.read(stored)[0].record, old, self._content)
                if not self._contains(new, old):
                    return False
        except Damaged:
            return False
        return True

    def _save(self, record: Record, path: Path, content: Content | None) -> None:
        path.unlink(missing_ok=True)
        if shutil.disk_usage(self._copies).free < 2 * record.size + _SPARE_BYTES:
            raise StoreError(f"{self._folder} has no room to compare two versions of it")
        Download(self._index, record, self._folder, content).save(path)

    def _delete(self, chain: list[Stored]) -> None:
        index, backend = self._index, self._index.backend

        def delete_content(stored: Stored) -> None:
            with suppress(Damaged):  # Only a verified record may name what is deleted.
                record = index.read(stored)[0].record
                if stored.form is Form.PATCH:
                    backend.delete(layout.patch_key(record.key, stored))
                elif stored.form is Form.FILE:
                    for one in list(listing(backend, layout.files_of(record))):
                        backend.delete(one.key)

        delete_content(chain[0])
        list(prefetched(delete_content, chain[1:], index.threads))
        for stored in reversed(chain):  # Newest first, so that the rest remains one chain.
            backend.delete(stored.key)


def _chains(newest_first: list[Stored]) -> list[list[Stored]]:
    """Group versions by their base. Each group starts with its base; the most recently used comes first."""
    chains: list[list[Stored]] = []
    by_content: dict[str, list[Stored]] = {}
    for stored in reversed(newest_first):
        if stored.form is Form.FILE:
            chains.append([stored])
            by_content[short(stored.root)] = chains[-1]
        elif stored.form is not Form.WITHDRAWN and (
            chain := by_content.get(stored.parent or short(stored.root))
        ):
            chain.append(stored)
            by_content[short(stored.root)] = chain
    return sorted(chains, key=lambda chain: (-chain[-1].sequence, -chain[0].sequence))
