"""Read an SQLite database for its publication.

Only the snapshot helper opens a live database, and the snapshot is what gets shared.
"""

import contextlib
from functools import partial
from pathlib import Path
from time import time, time_ns

from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.content.kinds import Inspection, inspect_source
from ringgossip.content.kinds.games import size_with_wal
from ringgossip.content.record import FILE_EPOCH, Record
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.kinds import Kind
from ringgossip.live.keeping import SnapshotReader
from ringgossip.live.snapshots.helper import is_large
from ringgossip.live.snapshots.samples import Sample
from ringgossip.storage.files.sqlite_files import journal_state
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.index import tables
from ringgossip.storage.published.opening import locate_inside, require_inode, unreadable
from ringgossip.storage.published.prepared import ProgressCallback, SourceRead
from ringgossip.storage.published.reading import Evidence, PassNotDue, Reading

_FINISHED_SECONDS = 7 * 86400.0  # A database that is older is not worth the memory for its hashes.


class DatabaseReader(SnapshotReader):
    """Takes snapshots, and compares them with the last version. Thread-safe."""

    def read(
        self,
        rules: Kind,
        path: Path,
        name: str,
        progress: ProgressCallback | None,
        inside: Path | None,
        recycle: bool,
        reading: Reading,
    ) -> SourceRead:
        """Take a snapshot, unless the database is known to be unchanged."""
        if not reading.may_pass and not self._live.helper.may_be_followed(path):
            raise PassNotDue(f"{path} is not followed")  # before an old file is given up for recycling
        location = locate_inside(inside, path)
        require_inode(path, reading.inode)
        readable = Path(reading.moved_to or path)
        is_plain = rules.has_games and not (reading.moved_to or reading.stray_wal)
        state = _settled_state(path) if is_plain else None
        fingerprint = self._live.helper.fingerprint(readable)
        known = None if reading.stray_wal else self._rows.known(rules, path, fingerprint)
        last = self._holdings.index.read(partial(tables.last_published, kind=rules.name, name=name))
        earlier = b"" if last is None or not rules.has_games else self._sample_of(last)
        # Other content than the last version's must be compared with it, which takes a snapshot.
        if known is not None and (last is None or last.root == known.root):
            stored = self._unsigned.find_and_reserve(known.root, path, None)
            if stored is not None:
                self._live.open_source(stored)
                self._rows.remember_state(rules, path, fingerprint, state)
                if rules.live and not reading.moved_to:
                    self._resume_following(path, stored, fingerprint)
                return SourceRead(stored, known, Evidence.SNAPSHOT, known=True)
        if last is not None and self._holdings.index.read(partial(tables.has_outdated_sample, record=last)):
            earlier = self._sampled_again(last, earlier)
        if progress is not None:
            # The helper reports no intermediate progress, only start and end.
            progress("snapshot", 0, _whole_size(path))

        def still() -> None:
            require_inode(path, reading.inode)
            if locate_inside(inside, path) != location:
                raise ArtifactRefused(f"{path} was moved while it was read: it is not published")

        # A database among `files` continues no earlier bytes. Kinds that are not live have no deltas on disk.
        inspection = Inspection({FILE_EPOCH: ""}) if rules.live else inspect_source(rules.name, path)
        before = self._rows.last(rules, path) if rules.live else None
        root = None if before is None else before.root
        write = partial(self._live.helper.snapshot, readable, earlier=earlier, may_pass=reading.may_pass)
        write = partial(write, version=(name, 0 if last is None else last.sequence))
        write = partial(write, stray_wal=reading.stray_wal)
        try:
            snapshot = self._live.take(
                (rules.name, name),
                None if reading.moved_to else path,
                write,
                _whole_size(readable),
                rules.chunk_size,
                root,
                still,
                recycle,
            )
        except StoreError:
            still()  # The disk is not to blame for a file that has left.
            raise
        stored = self._keep(snapshot, path, root, progress)
        taken = snapshot.taken
        inspection = taken.inspection() if rules.has_games else inspection
        row = self._rows.remember(rules, path, taken.source_signature, stored, inspection)
        self._rows.remember_state(rules, path, taken.source_signature, state)
        recreated = taken.recreated and last is not None and last.root != stored.root
        read = SourceRead(
            stored,
            row,
            Evidence.SNAPSHOT,
            writer_stall=taken.writer_stall,
            seconds=taken.seconds,
            cost=taken.cost,
            full_pass=taken.full_pass,
            deletion=taken.deletion,
        )
        if not rules.has_games:
            return read
        begins_anew = recreated and taken.begins_anew and not self._is_still_shared(earlier, path, reading)
        return read._replace(sample=taken.sample, recreated=recreated, begins_anew=begins_anew)

    def _is_still_shared(self, sample: bytes, path: Path, reading: Reading) -> bool:
        """Return whether the file that had this path was renamed within the shared folders.

        A recorder renames `selfplay.db` to `monday.db`, and begins the next. Readers get the old games under
        the new name, so the next file can have the old one's path.
        """
        paths = map(Path, reading.shared_paths(Sample.unpack(sample).inode))
        return any(self._live.helper.is_sampled_file(other, sample) for other in paths if other != path)

    def _resume_following(self, path: Path, stored: StoredFile, fingerprint: bytes) -> None:
        """Spare a large database that has not changed since our last run the pass for its next game."""
        if not is_large(stored.size) or self._live.helper.has_followed(path):
            return
        try:
            is_finished = path.stat().st_mtime < time() - _FINISHED_SECONDS
            if not is_finished and (manifest := self._holdings.manifests.get(stored.root)) is not None:
                self._live.helper.resume(path, fingerprint, manifest.hashes, manifest.chunk_size)
        except (OSError, ArtifactRefused, StoreError) as problem:
            log.info("the next snapshot of %s reads all of it: %s", path, problem)

    def _sample_of(self, record: Record) -> bytes:
        """Return a sample of the games of our own version; empty if it had no games.

        If none is stored, as after a rollback, its copy is sampled. If that is gone too, the result
        is a sample that no database continues.
        """
        holdings = self._holdings
        if (packed := holdings.index.read(partial(tables.sample, record=record))) is not None:
            return packed
        if record.metadata.get("games_total") == 0 or record.is_jsonl:
            return b""
        for stored in holdings.table.stored_files(record.root):
            # A delta cannot be opened. Its base is an earlier version with mostly the same pages.
            for whole in holdings.table.stored_files(stored.base or stored.root):
                if whole.own is None:
                    with contextlib.suppress(StoreError):
                        sample = self._live.helper.sample(whole.path)
                        holdings.index.call(partial(tables.put_sample, record=record, sample=sample))
                        return sample
        return Sample().pack()

    def _sampled_again(self, record: Record, old_sample: bytes) -> bytes:
        """Replace an outdated sample, which shows fewer deletions, if we have a full copy."""
        for stored in self._holdings.table.stored_files(record.root):
            if stored.own is None and stored.kind is not StoredFileKind.USER:
                with contextlib.suppress(StoreError, ArtifactRefused):
                    sample = Sample.unpack(self._live.helper.examine(stored.path))
                    file = Sample.unpack(old_sample).file
                    for table in (sample, *(sample.tables or sample.others)):
                        table.file = file
                    self._holdings.index.call(partial(tables.put_sample, record=record, sample=sample.pack()))
                    return sample.pack()
        return old_sample


def _settled_state(path: Path) -> Signature | None:
    """Return the signature that a scan finds for a database, if any later commit is certain to change it."""
    with contextlib.suppress(OSError):
        now = time_ns()
        main, journal = Signature.of(path.stat()), journal_state(str(path))
        if main.is_settled(now) and (journal is None or journal.is_settled(now)):
            return main if journal is None else main.with_wal(journal)
    return None


def _whole_size(path: Path) -> int:
    try:
        return size_with_wal(path)
    except OSError as problem:
        raise unreadable(path, problem) from None
