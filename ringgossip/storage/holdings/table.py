"""The in-memory table of stored files: which versions and contents we hold, and where. It does no I/O.

A delta file stores only the chunks that differ from its base. A base stays in the table while a delta needs
it, even if it is no longer the copy of any version.
"""

import re
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable
from itertools import islice
from threading import RLock
from typing import Final

from ringgossip._base.clock import monotonic
from ringgossip._base.disks import threshold
from ringgossip._base.passes import SMALL_BYTES, rest_after
from ringgossip.content.chunks import TINY_BYTES
from ringgossip.content.order import position
from ringgossip.content.record import FILE_EPOCH, ArtifactKey, Record
from ringgossip.content.series import numbering_of, possible_series
from ringgossip.kinds import KINDS
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind

_DIGITS: Final = re.compile("[0-9]+")
_MAX_BASES: Final = 64  # versions of a name that are tried for each chunk; a history may have thousands
_SERIES_LENGTH: Final = 4  # how many of the latest versions of a series are remembered


def is_database(record: Record) -> bool:
    """Return whether this is a version of an SQLite database."""
    kind = KINDS[record.kind]
    return kind.has_games or (kind.appends and record.metadata.get(FILE_EPOCH) == "")


def _series_of(record: Record) -> ArtifactKey | None:
    """Return the key shared by names that differ only in digits; None if cross-name deltas do not apply."""
    if record.size <= TINY_BYTES or is_database(record):
        return None
    name, numbers = _DIGITS.subn("0", record.name)
    return record.key._replace(name=name) if numbers else None


def lineage_name(name: str) -> str:
    """Return what a file's counterparts in the other checkpoints share, such as those of one rank."""
    inside = name.removeprefix(numbering_of(name).checkpoint)
    return f"{possible_series(name)}\0{inside}"


def lineage_of(record: Record) -> ArtifactKey:
    """Return the key shared by one author's versions with the same `lineage_name`."""
    return record.key._replace(name=lineage_name(record.name))


def may_have_weights(record: Record) -> bool:
    """Return whether a version is a finished file that is large enough to look for its lineage."""
    return record.size >= threshold(SMALL_BYTES) and not KINDS[record.kind].live


def _save_order(record: Record) -> tuple[int, int]:
    """Sort a series as it was saved. A player that catches up gets step 4 before step 3."""
    return position(record)[0], record.stamp


class StoredFiles:
    """The stored files by content and by version. Thread-safe."""

    def __init__(self) -> None:
        self._lock = RLock()
        self._contents: dict[bytes, list[StoredFile]] = {}
        self._versions: dict[ArtifactKey, dict[Record, StoredFile]] = {}
        self._large: dict[bytes, None] = {}  # the roots for `large_files`; may include dropped ones
        self._awaited: list[StoredFile] = []  # bases of deltas that are being created
        # The latest records of each series: artifacts whose names differ only in digits, such as checkpoints.
        self._series: dict[ArtifactKey, list[Record]] = {}
        self._lineages: dict[ArtifactKey, list[Record]] = {}  # all that `may_have_weights`, in `_save_order`
        # Files that changed on disk and must be hashed again; some may have been verified or dropped since.
        self._unsure: dict[StoredFile, None] = {}
        self._deltas: list[StoredFile] = []  # the few files that are deltas; may include dropped ones
        # Delta base for each artifact: (root, time superseded).
        self._previous: dict[ArtifactKey, tuple[bytes, float]] = {}
        self._previews: dict[Record, StoredFile] = {}  # ours, which peers may read before they are signed
        # Whether a version that is not signed yet will use this file. Must take no lock.
        self.is_prepared: Callable[[StoredFile], bool] = lambda _: False

    def stored_files(self, root: bytes) -> list[StoredFile]:
        """Return the files that store a root, with users' own files last."""
        with self._lock:
            if root not in self._contents:
                return [stored for stored in self._previews.values() if stored.root == root]
            return list(self._contents[root])

    def add_preview(self, preview: Record, stored: StoredFile) -> None:
        """Make prepared content readable, although no version holds it."""
        with self._lock:
            self._previews[preview] = stored

    def remove_previews(self, like: Record) -> bool:
        """Undo `add_preview` for this artifact and content; return whether there was one."""
        with self._lock:
            found = [
                preview for preview in self._previews if (preview.key, preview.root) == (like.key, like.root)
            ]
            for preview in found:
                del self._previews[preview]
        return bool(found)

    def records_with(self, root: bytes) -> list[Record]:
        """Return the versions with this content, or else its previews."""
        with self._lock:
            held = [record for stored in self._contents.get(root, ()) for record in stored.records]
            return held or [preview for preview in self._previews if preview.root == root]

    def version(self, record: Record) -> StoredFile | None:
        """Return the file of exactly this version."""
        with self._lock:
            return self._versions.get(record.key, {}).get(record)

    def versions(self, key: ArtifactKey) -> list[StoredFile]:
        """Return the stored files of all versions of an artifact, the newest first."""
        with self._lock:
            known = self._versions.get(key)
            if not known:
                return []
            newest_first = sorted(known, key=lambda record: record.sequence, reverse=True)
            return list(dict.fromkeys(known[record] for record in newest_first))

    def before(self, record: Record) -> Record | None:
        """Return the newest version of this artifact that is held, if `record` is newer still."""
        with self._lock:
            newest = max(self._versions.get(record.key, ()), key=lambda held: held.sequence, default=None)
        return newest if newest is not None and newest.sequence < record.sequence else None

    def keep_as_predecessor(self, record: Record) -> None:
        """Mark a held version as a kept predecessor."""
        with self._lock:
            if (stored := self.version(record)) is not None:
                stored.predecessors.add(record)

    def predecessor_deltas(self) -> list[Record]:
        """Return the kept predecessors that are stored as deltas."""
        with self._lock:
            return [record for one in self._deltas for record in one.records if record in one.predecessors]

    def relatives(self, record: Record) -> list[StoredFile]:
        """Return our copies of the latest artifacts in this record's series, the best delta base first.

        A series is one author's artifacts whose names differ only in digits, such as numbered checkpoints.
        Those that differ only in their step come first.
        """
        with self._lock:
            lineage = self._lineage(record)
            end = bisect_right(lineage, _save_order(record), key=_save_order)
            ranked = lineage[max(0, end - _SERIES_LENGTH) : end][::-1] + lineage[end : end + _SERIES_LENGTH]
            latest = self._series.get(_series_of(record) or record.key, [])
            ranked += [one for one in reversed(latest) if _save_order(one) <= _save_order(record)]
            ranked += latest
            return [self._versions[one.key][one] for one in dict.fromkeys(ranked) if one.key != record.key]

    def neighbour(self, record: Record, *, later: bool) -> Record | None:
        """Return the nearest save with other content: of the same name, or else of the same lineage."""
        with self._lock:
            by_sequence = sorted(self._versions.get(record.key, ()), key=lambda held: held.sequence)
            lineage = self._lineage(record)
            position = bisect_left(lineage, _save_order(record), key=_save_order)
            if later:
                same_name = [held for held in by_sequence if held.sequence > record.sequence]
                others = lineage[position : position + _SERIES_LENGTH]
            else:
                same_name = [held for held in reversed(by_sequence) if held.sequence < record.sequence]
                others = lineage[max(0, position - _SERIES_LENGTH) : position][::-1]
        candidates = (*same_name, *(other for other in others if other.key != record.key))
        return next((held for held in candidates if held.root != record.root), None)

    def _lineage(self, record: Record) -> list[Record]:
        return self._lineages.get(lineage_of(record), []) if may_have_weights(record) else []

    def all_files(self) -> list[StoredFile]:
        with self._lock:
            return [stored for stored_files in self._contents.values() for stored in stored_files]

    def large_files(self) -> list[StoredFile]:
        """Return at least the overlays and the files that are not small, without a pass over many others."""
        with self._lock:
            self._large = {root: None for root in self._large if root in self._contents}
            roots = self._large if rest_after(len(self._contents)) else self._contents
            return [stored for root in roots for stored in self._contents[root]]

    def link(self, record: Record, stored: StoredFile) -> None:
        """Record that this version is stored at `stored`."""
        with self._lock:
            if stored.size >= SMALL_BYTES or stored.source is not None:
                self._large[stored.root] = None
            known = self._contents.setdefault(stored.root, [])
            if stored not in known:
                # A user's file is hashed at every read, so it is tried last.
                known.append(stored)
                known.sort(key=lambda candidate: candidate.kind is StoredFileKind.USER)
                self._note_delta(stored)
            if record not in stored.records:
                stored.records.append(record)
            stored.is_database = is_database(record)
            if stored.unsure:
                self._unsure[stored] = None
            if (series := _series_of(record)) is not None:
                latest = dict.fromkeys([*self._series.get(series, ()), record])
                self._series[series] = sorted(latest, key=_save_order)[-_SERIES_LENGTH:]
            versions = self._versions.setdefault(record.key, {})
            before = versions.get(record)
            versions[record] = stored
            if before is None and may_have_weights(record):
                insort(self._lineages.setdefault(lineage_of(record), []), record, key=_save_order)
            if before is not None and before is not stored:
                self._unlink(record, before)

    def unlink(self, record: Record) -> StoredFile | None:
        """Remove a version; return its file if nothing else uses it."""
        with self._lock:
            versions = self._versions.get(record.key, {})
            stored = versions.pop(record, None)
            if stored is None:
                return None
            if not versions:
                self._versions.pop(record.key, None)
            if (series := _series_of(record)) is not None and record in self._series.get(series, ()):
                self._series[series].remove(record)
                if not self._series[series]:
                    del self._series[series]
            if lineage := self._lineage(record):
                del lineage[lineage.index(record, bisect_left(lineage, _save_order(record), key=_save_order))]
                if not lineage:
                    del self._lineages[lineage_of(record)]
            return stored if self._unlink(record, stored) else None

    def _unlink(self, record: Record, stored: StoredFile) -> bool:
        if record in stored.records:
            stored.records.remove(record)
        if stored.records or self.is_base(stored.root) or self.is_prepared(stored):
            return False
        known = self._contents.get(stored.root, [])
        if stored in known:
            known.remove(stored)
        if not known:
            self._contents.pop(stored.root, None)
        return True

    def is_base(self, root: bytes) -> bool:
        """Return whether this content is, or is about to become, a delta base."""
        with self._lock:
            kept = (*(base.root for base in self._awaited), *(base for base, _ in self._previous.values()))
            return root in kept or bool(self.deltas_of(root))

    def _note_delta(self, stored: StoredFile) -> None:
        if (stored.base is not None or stored.source is not None) and stored not in self._deltas:
            self._deltas.append(stored)

    def keys_of(self, root: bytes) -> dict[ArtifactKey, None]:
        """Return the artifacts that have a version with this content."""
        with self._lock:
            return {record.key: None for record in self.records_with(root)}

    def other_versions(self, root: bytes) -> list[bytes]:
        """Return the roots of similar contents: other versions of the same artifacts, then `relatives`."""
        with self._lock:
            keys = self.keys_of(root)
            records = self.records_with(root)
            latest = (islice(reversed(self._versions.get(key, {}).values()), _MAX_BASES) for key in keys)
            found = [stored.root for stored_files in latest for stored in stored_files]
            found += [self._previous[key][0] for key in keys if key in self._previous]
            found += [stored.root for record in records[:1] for stored in self.relatives(record)]
        return [other for other in dict.fromkeys(found) if other != root]

    def add_copy(self, record: Record, copy: StoredFile) -> bool:
        """Register another copy of a version; return False if the version is gone."""
        with self._lock:
            known = self._contents.get(copy.root, [])
            if self.version(record) in known:
                known.insert(0, copy)
                return True
        return False

    def remove_copy(self, copy: StoredFile) -> bool:
        """Undo `add_copy`; return False if the copy is gone, has taken over, or is the only file left."""
        with self._lock:
            known = self._contents.get(copy.root, [])
            if copy.records or copy not in known or len(known) == 1:
                return False
            known.remove(copy)
        return True

    def is_previous(self, record: Record) -> bool:
        """Return whether this dropped version is still kept as a delta base."""
        with self._lock:
            return self._previous.get(record.key, (b"",))[0] == record.root

    def restore_base(self, base: StoredFile) -> StoredFile:
        """Register a delta base found at startup; return the existing file for its path, or else `base`."""
        with self._lock:
            known = self._contents.setdefault(base.root, [])
            for stored in known:
                if stored.path == base.path:
                    return stored
            known.append(base)
            base.is_database = True
            if base.unsure:
                self._unsure[base] = None
        return base

    def unsure(self) -> list[StoredFile]:
        """Return the stored files that await `verify`."""
        with self._lock:
            self._unsure = {stored: None for stored in self._unsure if stored.unsure and not stored.forgotten}
            return list(self._unsure)

    def take_out(self, stored: StoredFile) -> list[tuple[StoredFile, list[Record]]]:
        """Remove a stored file and the deltas that need it; return them with their versions."""
        with self._lock:
            known = self._contents.get(stored.root, [])
            if stored not in known:
                return []
            records = list(stored.records)
            for record in records:
                self.unlink(record)
            if stored in known:
                known.remove(stored)
            found = [(stored, records)]
            if not known:
                self._contents.pop(stored.root, None)
                for other in self.deltas_of(stored.root):
                    found += self.take_out(other)
            return found

    def replace(self, old: StoredFile, new: StoredFile) -> bool:
        """Replace a stored file by one with the same bytes; return False if `old` is gone or needed."""
        with self._lock:
            known = self._contents.get(old.root, [])
            if old not in known or old in self._awaited:
                return False
            # The index records a delta's base by path, and expects a complete file there.
            if self.deltas_of(old.root):
                return False
            known[known.index(old)] = new
            self._note_delta(new)
            new.records = list(old.records)
            new.predecessors = old.predecessors
            new.is_database = old.is_database
            for record in new.records:
                self._versions[record.key][record] = new
        return True

    def hand_over(self, stored: StoredFile) -> StoredFile | None:
        """Move the versions of a user's file to our private copy of it, and return that copy, if any."""
        with self._lock:
            known = self._contents.get(stored.root, [])
            copy = next((one for one in known if one.kind is StoredFileKind.CLONE and not one.records), None)
            if copy is None or stored.kind is not StoredFileKind.USER or stored not in known:
                return None
            # Our copy was never hashed or synced, so it must be verified before use.
            copy.unsure, copy.predecessors = True, set(stored.predecessors)
            for record in list(stored.records):
                self.link(record, copy)
            return copy

    def take_idle(self, root: bytes) -> list[StoredFile]:
        """Remove and return the files of a content that are neither a version's copy nor a needed base."""
        with self._lock:
            known = self._contents.get(root, [])
            idle = [] if self.is_base(root) else [stored for stored in known if not stored.records]
            idle = [stored for stored in idle if not self.is_prepared(stored)]
            for stored in idle:
                known.remove(stored)
            if not known:
                self._contents.pop(root, None)
        return idle

    def add_unsure(self, stored: StoredFile) -> None:
        with self._lock:
            self._unsure[stored] = None

    def deltas_of(self, root: bytes) -> list[StoredFile]:
        with self._lock:
            self._deltas = [delta for delta in self._deltas if delta in self._contents.get(delta.root, ())]
            return [delta for delta in self._deltas if delta.base == root]

    def hold_base(self, root: bytes) -> StoredFile | None:
        """Return a verified, full snapshot of `root`, if any, and keep it until `release_base`."""
        with self._lock:
            for stored in self._contents.get(root, ()):
                if stored.kind is StoredFileKind.SNAPSHOT and not stored.unsure:
                    self._awaited.append(stored)
                    return stored
        return None

    def release_base(self, base: StoredFile) -> None:
        with self._lock:
            self._awaited.remove(base)

    def put_previous(self, key: ArtifactKey, root: bytes) -> None:
        with self._lock:
            self._previous[key] = root, monotonic()

    def pop_previous(self, key: ArtifactKey) -> bytes | None:
        with self._lock:
            return self._previous.pop(key, (None,))[0]

    def previous_files(self) -> dict[ArtifactKey, list[StoredFile]]:
        """Return the files that stay only because they are an artifact's previous version."""
        with self._lock:
            return {
                key: [stored for stored in self.stored_files(root) if not stored.records]
                for key, (root, _) in self._previous.items()
                if not self.deltas_of(root)
            }

    def previous_older_than(self, seconds: float) -> list[ArtifactKey]:
        with self._lock:
            return [key for key, (_, since) in self._previous.items() if monotonic() >= since + seconds]
