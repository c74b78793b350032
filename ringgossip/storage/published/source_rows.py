"""What the index remembers of each source, so that an unchanged one is not hashed again."""

from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

from ringgossip.content.kinds import Inspection
from ringgossip.kinds import Kind
from ringgossip.storage.files.disk import Signature
from ringgossip.storage.files.stored_files import StoredFile
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.index import tables
from ringgossip.storage.index.connection import Pending
from ringgossip.storage.index.tables import SourceRow
from ringgossip.storage.published.reading import Evidence


class SourceRows:
    """The state of each source when it was last read. Thread-safe."""

    def __init__(self, holdings: Holdings) -> None:
        self._holdings = holdings
        self._unwritten: WeakValueDictionary[str, Pending[None]] = WeakValueDictionary()

    def last(self, rules: Kind, path: Path) -> SourceRow | None:
        """Return the row of a source, whatever has happened to it since."""
        # Wait only for this source's own queued row; other sources' rows can stay batched.
        written = self._unwritten.get(str(path))
        stale = written is None or written.done
        return self._holdings.index.read(partial(tables.source, kind=rules.name, path=str(path)), stale=stale)

    def known(self, rules: Kind, path: Path, signature: bytes) -> SourceRow | None:
        """Return the row of a source that still has this signature."""
        row = self.last(rules, path)
        return row if row is not None and row.signature == signature else None

    def remember(
        self, rules: Kind, path: Path, state: bytes, stored: StoredFile, found: Inspection
    ) -> SourceRow:
        """Queue the row of a source that was just read, and return it."""
        row = SourceRow(state, stored.root, dict(found.facts), found.warnings)
        put = partial(tables.put_source, kind=rules.name, path=str(path), row=row)
        self._unwritten[str(path)] = self._holdings.index.call(put)
        return row

    def remember_state(self, rules: Kind, path: Path, fingerprint: bytes, state: Signature | None) -> None:
        """Queue the state that a database had before it was found to have this fingerprint."""
        if state is not None:
            put = partial(tables.put_source_state, fingerprint=fingerprint, state=state)
            self._holdings.index.call(partial(put, kind=rules.name, path=str(path)))


def to_store(signature: Signature, evidence: Evidence) -> bytes:
    """Pack a source's signature. In doubt drop the ctime, so that it proves nothing, even after a restart."""
    return (signature if evidence is Evidence.HASHES else signature.without_ctime()).pack()
