"""The in-memory table of places: which versions and contents we hold, and where. It does no I/O.

A delta file stores only the chunks that differ from its base. A base stays in the table while a delta needs
it, even if it is no longer the copy of any version.
"""

import re
from collections.abc import Callable
from threading import RLock
from typing import Final

from ringgossip._base.clock import monotonic
from ringgossip._base.passes import SMALL_BYTES, rest_after
from ringgossip.content.chunks import TINY_BYTES
from ringgossip.content.order import position
from ringgossip.content.record import FILE_EPOCH, ArtifactKey, Record
from ringgossip.kinds import KINDS
from ringgossip.storage.files.places import Place, PlaceKind

_DIGITS: Final = re.compile("[0-9]+")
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


def _save_order(record: Record) -> tuple[int, int]:
    """Sort a series as it was saved. A player that catches up gets step 4 before step 3."""
    return position(record)[0], record.stamp


class PlaceTable:
    """The places by content and by version. Thread-safe."""

    def __init__(self) -> None:
        self._lock = RLock()
        self._contents: dict[bytes, list[Place]] = {}
        self._versions: dict[ArtifactKey, dict[Record, Place]] = {}
        self._large: dict[bytes, None] = {}  # the roots for `large_places`; may include dropped ones
        self._awaited: list[Place] = []  # bases of deltas that are being created
        # The latest records of each series: artifacts whose names differ only in digits, such as checkpoints.
        self._series: dict[ArtifactKey, list[Record]] = {}
        # Places that changed on disk and must be hashed again; some may have been verified or dropped since.
        self._unsure: dict[Place, None] = {}
        self._deltas: list[Place] = []  # the few places that are deltas; may include dropped ones
        # Delta base for each artifact: (root, time superseded).
        self._previous: dict[ArtifactKey, tuple[bytes, float]] = {}
        # Whether a version that is not signed yet will use this place. Must take no lock.
        self.is_prepared: Callable[[Place], bool] = lambda _: False

    def places(self, root: bytes) -> list[Place]:
        """Return the places that store a root, with users' own files last."""
        with self._lock:
            return list(self._contents.get(root, ()))

    def version(self, record: Record) -> Place | None:
        """Return the place of exactly this version."""
        with self._lock:
            return self._versions.get(record.key, {}).get(record)

    def versions(self, key: ArtifactKey) -> list[Place]:
        """Return the places of all versions of an artifact, the newest first."""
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
            if (place := self.version(record)) is not None:
                place.predecessors.add(record)

    def predecessor_deltas(self) -> list[Record]:
        """Return the kept predecessors that are stored as deltas."""
        with self._lock:
            return [
                record for place in self._deltas for record in place.records if record in place.predecessors
            ]

    def relatives(self, record: Record) -> list[Place]:
        """Return our copies of the latest artifacts in this record's series, the best delta base first.

        A series is one author's artifacts whose names differ only in digits, such as numbered checkpoints.
        """
        with self._lock:
            latest = self._series.get(_series_of(record) or record.key, [])
            earlier = [one for one in reversed(latest) if _save_order(one) <= _save_order(record)]
            ranked = earlier + [one for one in latest if one not in earlier]
            return [self._versions[one.key][one] for one in ranked if one.key != record.key]

    def all_places(self) -> list[Place]:
        with self._lock:
            return [place for places in self._contents.values() for place in places]

    def large_places(self) -> list[Place]:
        """Return at least the overlays and the places that are not small, without a pass over many others."""
        with self._lock:
            self._large = {root: None for root in self._large if root in self._contents}
            roots = self._large if rest_after(len(self._contents)) else self._contents
            return [place for root in roots for place in self._contents[root]]

    def link(self, record: Record, place: Place) -> None:
        """Record that this version is stored at `place`."""
        with self._lock:
            if place.size >= SMALL_BYTES or place.source is not None:
                self._large[place.root] = None
            known = self._contents.setdefault(place.root, [])
            if place not in known:
                # A user's file is hashed at every read, so it is tried last.
                known.append(place)
                known.sort(key=lambda candidate: candidate.kind is PlaceKind.USER)
                self._note_delta(place)
            if record not in place.records:
                place.records.append(record)
            place.is_database = is_database(record)
            if place.unsure:
                self._unsure[place] = None
            if (series := _series_of(record)) is not None:
                latest = dict.fromkeys([*self._series.get(series, ()), record])
                self._series[series] = sorted(latest, key=_save_order)[-_SERIES_LENGTH:]
            versions = self._versions.setdefault(record.key, {})
            before = versions.get(record)
            versions[record] = place
            if before is not None and before is not place:
                self._unlink(record, before)

    def unlink(self, record: Record) -> Place | None:
        """Remove a version; return its place if nothing else uses it."""
        with self._lock:
            versions = self._versions.get(record.key, {})
            place = versions.pop(record, None)
            if place is None:
                return None
            if not versions:
                self._versions.pop(record.key, None)
            if (series := _series_of(record)) is not None and record in self._series.get(series, ()):
                self._series[series].remove(record)
                if not self._series[series]:
                    del self._series[series]
            return place if self._unlink(record, place) else None

    def _unlink(self, record: Record, place: Place) -> bool:
        if record in place.records:
            place.records.remove(record)
        if place.records or self._is_base(place.root) or self.is_prepared(place):
            return False
        known = self._contents.get(place.root, [])
        if place in known:
            known.remove(place)
        if not known:
            self._contents.pop(place.root, None)
        return True

    def is_base(self, root: bytes) -> bool:
        """Return whether this content is, or is about to become, a delta base."""
        with self._lock:
            return self._is_base(root)

    def _is_base(self, root: bytes) -> bool:
        kept = (*(base.root for base in self._awaited), *(base for base, _ in self._previous.values()))
        return root in kept or bool(self._deltas_of(root))

    def _deltas_of(self, root: bytes) -> list[Place]:
        self._deltas = [place for place in self._deltas if place in self._contents.get(place.root, ())]
        return [place for place in self._deltas if place.base == root]

    def _note_delta(self, place: Place) -> None:
        if (place.base is not None or place.source is not None) and place not in self._deltas:
            self._deltas.append(place)

    def keys_of(self, root: bytes) -> dict[ArtifactKey, None]:
        """Return the artifacts that have a version with this content."""
        with self._lock:
            return {record.key: None for place in self._contents.get(root, ()) for record in place.records}

    def other_versions(self, root: bytes) -> list[bytes]:
        """Return the roots of similar contents: other versions of the same artifacts, then `relatives`."""
        with self._lock:
            keys = self.keys_of(root)
            records = [record for place in self._contents.get(root, ()) for record in place.records]
            found = [place.root for key in keys for place in self._versions.get(key, {}).values()]
            found += [self._previous[key][0] for key in keys if key in self._previous]
            found += [place.root for record in records[:1] for place in self.relatives(record)]
        return [other for other in dict.fromkeys(found) if other != root]

    def add_copy(self, record: Record, copy: Place) -> bool:
        """Register another copy of a version; return False if the version is gone."""
        with self._lock:
            known = self._contents.get(copy.root, [])
            if self.version(record) in known:
                known.insert(0, copy)
                return True
        return False

    def remove_copy(self, copy: Place) -> bool:
        """Undo `add_copy`; return False if the copy is gone, has taken over, or is the only place left."""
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

    def restore_base(self, base: Place) -> Place:
        """Register a delta base found at startup; return the existing place for its path, or else `base`."""
        with self._lock:
            known = self._contents.setdefault(base.root, [])
            for place in known:
                if place.path == base.path:
                    return place
            known.append(base)
            base.is_database = True
            if base.unsure:
                self._unsure[base] = None
        return base

    def unsure(self) -> list[Place]:
        """Return the places that await `verify`."""
        with self._lock:
            self._unsure = {place: None for place in self._unsure if place.unsure and not place.forgotten}
            return list(self._unsure)

    def take_out(self, place: Place) -> list[tuple[Place, list[Record]]]:
        """Remove a place and the deltas that need it; return them with their versions."""
        with self._lock:
            known = self._contents.get(place.root, [])
            if place not in known:
                return []
            records = list(place.records)
            for record in records:
                self.unlink(record)
            if place in known:
                known.remove(place)
            found = [(place, records)]
            if not known:
                self._contents.pop(place.root, None)
                for other in self._deltas_of(place.root):
                    found += self.take_out(other)
            return found

    def replace(self, old: Place, new: Place) -> bool:
        """Replace a place by one with the same bytes; return False if `old` is gone or needed."""
        with self._lock:
            known = self._contents.get(old.root, [])
            if old not in known or old in self._awaited:
                return False
            # The index records a delta's base by path, and expects a complete file there.
            if self._deltas_of(old.root):
                return False
            known[known.index(old)] = new
            self._note_delta(new)
            new.records = list(old.records)
            new.predecessors = old.predecessors
            new.is_database = old.is_database
            for record in new.records:
                self._versions[record.key][record] = new
        return True

    def hand_over(self, place: Place) -> Place | None:
        """Move the versions of a user's file to our private copy of it, and return that copy, if any."""
        with self._lock:
            known = self._contents.get(place.root, [])
            copy = next((one for one in known if one.kind is PlaceKind.CLONE and not one.records), None)
            if copy is None or place.kind is not PlaceKind.USER or place not in known:
                return None
            # Our copy was never hashed or synced, so it must be verified before use.
            copy.unsure, copy.predecessors = True, set(place.predecessors)
            for record in list(place.records):
                self.link(record, copy)
            return copy

    def take_idle(self, root: bytes) -> list[Place]:
        """Remove and return the places of a content that are neither a version's copy nor a needed base."""
        with self._lock:
            known = self._contents.get(root, [])
            idle = [] if self._is_base(root) else [place for place in known if not place.records]
            idle = [place for place in idle if not self.is_prepared(place)]
            for place in idle:
                known.remove(place)
            if not known:
                self._contents.pop(root, None)
        return idle

    def add_unsure(self, place: Place) -> None:
        with self._lock:
            self._unsure[place] = None

    def deltas_of(self, root: bytes) -> list[Place]:
        with self._lock:
            return self._deltas_of(root)

    def hold_base(self, root: bytes) -> Place | None:
        """Return a verified, full snapshot of `root`, if any, and keep it until `release_base`."""
        with self._lock:
            for place in self._contents.get(root, ()):
                if place.kind is PlaceKind.SNAPSHOT and not place.unsure:
                    self._awaited.append(place)
                    return place
        return None

    def release_base(self, base: Place) -> None:
        with self._lock:
            self._awaited.remove(base)

    def put_previous(self, key: ArtifactKey, root: bytes) -> None:
        with self._lock:
            self._previous[key] = root, monotonic()

    def pop_previous(self, key: ArtifactKey) -> bytes | None:
        with self._lock:
            return self._previous.pop(key, (None,))[0]

    def previous_places(self) -> dict[ArtifactKey, list[Place]]:
        """Return the files that stay only because they are an artifact's previous version."""
        with self._lock:
            return {
                key: [place for place in self.places(root) if not place.records]
                for key, (root, _) in self._previous.items()
                if not self._deltas_of(root)
            }

    def previous_older_than(self, seconds: float) -> list[ArtifactKey]:
        with self._lock:
            return [key for key, (_, since) in self._previous.items() if monotonic() >= since + seconds]
