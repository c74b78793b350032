"""The ledger of one delivery folder: which of its paths ringgossip put there, and with what content.

It also notes since when each rule applies. It is an SQLite file in the data folder, mirrored in memory. One
thread writes it; any thread may read `entries`.
"""

import json
import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ringgossip._base.durable import SQLITE_FULL_SYNC
from ringgossip._base.log import log
from ringgossip.content.pointers import Target, target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.protocol.catalog.delivered import epoch_of
from ringgossip.storage.delivery.contents import Content
from ringgossip.storage.files.disk import Signature, remove


class Entry(NamedTuple):
    """One delivered path."""

    key: ArtifactKey
    sequence: int = 0  # 0 until the first delivery is complete
    stamp: int = -1
    # What the path holds. During a replacement both the old and the new content are listed. Empty for a
    # user's file that happens to be this version: it is watched, but not ours.
    contents: tuple[Content, ...] = ()
    signature: Signature | None = None  # Saves hashing an untouched file; None during a replacement.
    subject: str = ""  # for a sidecar: the path of its file
    run_due: bool = False  # The rule's command has not run to its end since this delivery.
    saved_ns: int = 0  # when the source was modified, but no later than its publication
    taken: tuple[str, ...] = ()  # With `once`: each root (and `target`) that a program took from here.
    placing: int = 0  # With `once`, during a replacement: the inode of the staged content.
    target: str = ""  # for a pointer: `Target.text`
    epoch: str = ""  # of a file that may be appended to
    appending: int = 0  # During an append, from the first to the last of `contents`: the file's inode.

    @classmethod
    def of(cls, record: Record) -> "Entry":
        """Return the entry of a version, without any content."""
        life = record.life
        saved_ns = min(life.modified_ns, (life.published_at + 1) * 10**6) if life.published_at else 0
        target = "" if (named := target_of(record)) is None else named.text
        epoch = epoch_of(record)
        return cls(record.key, record.sequence, record.stamp, saved_ns=saved_ns, target=target, epoch=epoch)

    def is_of(self, kind: str, name: str) -> bool:
        """Return whether this is the entry of a file or folder with this name, by any author."""
        ours = (self.key.kind, self.key.name.removesuffix("/"))
        return not self.subject and ours == (kind, name.removesuffix("/"))

    @property
    def is_link(self) -> bool:
        """Whether the path is, or is about to be, a symlink."""
        return any(content.target for content in self.contents)


class Ledger:
    """The entries of one folder, by relative path. Methods block, and raise `StoreError`."""

    def __init__(self, file: Path) -> None:
        """Open or create the ledger. A damaged one is started afresh, so its files count as the user's."""
        self._file = file
        self.entries: dict[str, Entry] = {}
        self._sidecars: dict[str, set[str]] = {}
        self._pointers: dict[str, tuple[str, ...]] = {}  # target -> the paths of the pointers that name it
        try:
            file.parent.mkdir(mode=0o700, exist_ok=True)
            try:
                self._open()
            except sqlite3.OperationalError:
                raise  # a full or failing disk
            except (sqlite3.DatabaseError, TypeError, ValueError) as error:
                log.warning("%s is damaged (%s): earlier deliveries now count as your own files", file, error)
                self.entries, self._sidecars, self._pointers = {}, {}, {}
                file.replace(file.with_suffix(".damaged"))
                remove(Path(f"{file}-wal"))
                self._open()
        except (OSError, sqlite3.Error) as error:
            raise StoreError(f"{file} cannot be opened: {error}") from None

    def _open(self) -> None:
        self._database = sqlite3.connect(self._file, isolation_level=None, check_same_thread=False)
        try:
            self._database.execute(SQLITE_FULL_SYNC)
            # With exclusive locking, WAL mode needs no shared memory and so works on file servers.
            self._database.executescript(
                "PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode=WAL;"
                "CREATE TABLE IF NOT EXISTS delivered (path TEXT PRIMARY KEY, entry TEXT) WITHOUT ROWID"
            )
            for path, text in self._database.execute("SELECT path, entry FROM delivered"):
                self._remember(path, _parse(text))
        except BaseException:
            self._database.close()
            raise

    def sidecars(self, path: str) -> list[str]:
        """Return the paths of the sidecars that were delivered with `path`."""
        return sorted(self._sidecars.get(path, ()))

    def pointers(self, target: Target) -> list[Entry]:
        """Return the entries of the pointers that name `target`. Thread-safe."""
        return [entry for path in self._pointers.get(target.text, ()) if (entry := self.entries.get(path))]

    def _retarget(self, path: str, target: str) -> None:
        before = self.entries[path].target if path in self.entries else ""
        if before and before != target:
            self._pointers[before] = tuple(one for one in self._pointers[before] if one != path)
            if not self._pointers[before]:
                del self._pointers[before]
        if target and target != before:
            self._pointers[target] = (*self._pointers.get(target, ()), path)

    def put(self, path: str, entry: Entry, *, durable: bool = False) -> None:
        """Store an entry. Unless `durable`, it survives a killed process but maybe not a power failure."""
        self.put_all({path: entry}, durable=durable)

    def put_all(self, entries: Mapping[str, Entry], *, durable: bool = False) -> None:
        """Like `put`, for several entries in one transaction."""
        changed = {path: entry for path, entry in entries.items() if self.entries.get(path) != entry}
        if changed:
            rows = [(path, json.dumps(entry)) for path, entry in changed.items()]
            self._write("REPLACE INTO delivered VALUES (?, ?)", rows, durable)
        for path, entry in changed.items():
            self._remember(path, entry)

    def forget(self, path: str) -> None:
        """Remove an entry, if there is one."""
        if path in self.entries:
            self._write("DELETE FROM delivered WHERE path = ?", [(path,)], False)
            self._retarget(path, "")
            subject = self.entries.pop(path).subject
            self._sidecars.get(subject, set()).discard(path)
            if not self._sidecars.get(subject, True):
                del self._sidecars[subject]

    def apply_rules(self, rules: Iterable[str], now: float) -> dict[str, float]:
        """Store the rules in effect; return the Unix time since which each has applied without a break."""
        try:
            self._database.execute("CREATE TABLE IF NOT EXISTS rules (rule TEXT PRIMARY KEY, since REAL)")
            stored = dict(self._database.execute("SELECT rule, since FROM rules"))
        except sqlite3.Error as error:
            raise StoreError(f"{self._file} cannot be written: {error}") from None
        since = {rule: stored.get(rule, now) for rule in rules}
        if since != stored:
            self._write("DELETE FROM rules WHERE rule = ?", [(one,) for one in stored.keys() - since], True)
            self._write("REPLACE INTO rules VALUES (?, ?)", list(since.items()), True)
        return since

    def _remember(self, path: str, entry: Entry) -> None:
        self._retarget(path, entry.target)
        self.entries[path] = entry
        if entry.subject:
            self._sidecars.setdefault(entry.subject, set()).add(path)

    def _write(self, statement: str, rows: Sequence[tuple[object, ...]], durable: bool) -> None:
        try:
            self._database.execute(f"PRAGMA synchronous={'FULL' if durable else 'NORMAL'}")
            with self._database:  # commits, or rolls back after an error
                self._database.execute("BEGIN")
                self._database.executemany(statement, rows)
        except sqlite3.Error as error:
            raise StoreError(f"{self._file} cannot be written: {error}") from None

    def close(self) -> None:
        self._database.close()


def _parse(text: str) -> Entry:
    key, sequence, stamp, contents, signature, subject, run_due, *more = json.loads(text)
    contents = tuple(Content(*content[: len(Content._fields)]) for content in contents)
    signature = signature and Signature(*signature)
    more = [tuple(value) if isinstance(value, list) else value for value in more]
    fields: tuple[Any, ...] = (
        ArtifactKey(*key),
        sequence,
        stamp,
        contents,
        signature,
        subject,
        run_due,
        *more,
    )
    return Entry(*fields[: len(Entry._fields)])
