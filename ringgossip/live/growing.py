"""Read a growing file for its publication: JSON Lines, or a file of the kind `files`."""

import os
from pathlib import Path

from ringgossip.content.kinds import Inspection
from ringgossip.kinds import Kind
from ringgossip.live.keeping import SnapshotReader
from ringgossip.live.snapshots.jsonl import GrowingSource, JsonlSource, Previous
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.published.opening import open_source, require_inode
from ringgossip.storage.published.prepared import ProgressCallback, SourceRead
from ringgossip.storage.published.reading import Evidence, PassNotDue, Reading
from ringgossip.storage.published.source_rows import to_store


class GrowingReader(SnapshotReader):
    """Takes snapshots of files that their writers append to. Thread-safe."""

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
        """Take a snapshot, unless the file has no new line."""
        if not reading.may_pass:
            raise PassNotDue(f"{path} has no WAL to follow")
        before = self._rows.last(rules, path)
        root = None if before is None else before.root
        manifest = None if root is None else self._holdings.manifests.get(root)
        previous = None if before is None or manifest is None else Previous(before, manifest)
        fd, found = open_source(Path(reading.moved_to or path), inside)
        try:
            require_inode(path, reading.inode)
            # A version in doubt is read again once its file is closed, which then frees the snapshot.
            is_provisional = reading.finished_only
            evidence = Evidence.TIMES if is_provisional or has_writer(path) else Evidence.HASHES
            reader = GrowingSource if rules.appends else JsonlSource
            source = reader(path, fd=fd, found=found, chunk_size=rules.chunk_size, last=previous, how=reading)
            evidence = Evidence.SAMPLES if source.is_sampled else evidence
            state = to_store(found, evidence)
            stored = (
                self._unsigned.find_and_reserve(before.root, path, None)
                if before and source.has_no_new_line
                else None
            )
            if before and stored:
                if state != before.signature:
                    self._rows.remember(rules, path, state, stored, Inspection(before.facts))
                return SourceRead(stored, before, evidence, known=True)
            if progress is not None:
                progress("snapshot", 0, source.size)
            snapshot = self._live.take(
                (rules.name, name),
                None if reading.moved_to else path,
                source.snapshot,
                source.size,
                rules.chunk_size,
                root,
                lambda: None,
                recycle,
            )
        finally:
            os.close(fd)
        stored = self._keep(snapshot, path, root, progress)
        row = self._rows.remember(rules, path, state, stored, Inspection(source.facts(stored.root)))
        taken = snapshot.taken
        return SourceRead(stored, row, evidence, seconds=taken.seconds, cost=taken.cost, full_pass=True)
